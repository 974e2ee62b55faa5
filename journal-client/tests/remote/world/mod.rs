//! A cluster of scripted nodes: real gRPC over in-memory pipes, and one log that all nodes share.
//! The nodes behave normally unless a test scripts a failure.

mod node;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream;
use journal_client::transport::Io;
use journal_client::{
    AppendError, ClientSettings, Cluster, Connector, Entry, RefusalReason, RemoteJournal,
};
use parking_lot::Mutex;
use proto::journal as wire;
use proto::{JournalId, Position};
use tokio::io::DuplexStream;
use tokio::sync::{mpsc, watch};
use tonic::service::interceptor::InterceptedService;

pub const JOURNAL: JournalId = JournalId(7);
pub const NAME: &str = "seven";

/// The cluster. Clones are handles to the same one.
#[derive(Clone)]
pub struct World(Arc<Inner>);

struct Inner {
    nodes: Vec<Node>,
    log: Mutex<Log>,
    /// Incremented with every change of the log, the leadership or a script.
    changed: watch::Sender<u64>,
}

pub struct Log {
    pub entries: BTreeMap<u64, (Bytes, bool)>,
    pub start: u64,
    pub tail: u64,
    pub term: u64,
    pub leader: Option<usize>,
    /// The members as the nodes report them.
    pub members: Vec<usize>,
    pub created: Vec<String>,
    pub deleted: Vec<String>,
}

struct Node {
    address: String,
    network: watch::Sender<Network>,
    incoming: mpsc::Sender<DuplexStream>,
    script: Mutex<Script>,
    counts: Counts,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Network {
    Up,
    /// Connections are refused, and existing ones are closed.
    Down,
    /// Connections stay open, but no bytes arrive.
    Frozen,
    /// Existing connections are closed, but new ones are accepted. The number counts consecutive
    /// cuts.
    Cut(u64),
}

/// Deviations of one node from normal behaviour.
#[derive(Default)]
pub struct Script {
    /// What the node does with the next append messages, one item for each message that has
    /// entries.
    pub appends: VecDeque<OnAppend>,
    /// Names this address as the leader.
    pub hint: Option<String>,
    /// Believes that it leads this term, whatever the other nodes know.
    pub deposed: Option<u64>,
    /// Is a candidate in this term and gets no votes.
    pub candidate: Option<u64>,
    /// Belongs to another cluster, and has taken over this address.
    pub cluster: Option<&'static str>,
    /// Does not check which cluster a call is meant for, like an old version.
    pub ignores_cluster: bool,
    /// Does not know conditional appends, like an old version.
    pub ignores_at: bool,
    /// Refuses calls for the journal with `NotReady` while this is set.
    pub unready: bool,
    /// Delays the answers to CheckTail while this is set.
    pub hold_checks: bool,
    /// Refuses CheckTail with `Syncing` while this is set.
    pub syncing: bool,
    /// How long each answer to Describe or CheckTail takes.
    pub answer_takes: Duration,
    /// Answers CheckTail with this tail.
    pub false_tail: Option<u64>,
    /// Behaviour for the next tail streams, one item per stream.
    pub tails: VecDeque<OnTail>,
    /// How long each run takes to arrive.
    pub run_takes: Option<Duration>,
    /// Behaviour for the next calls of the catalogue.
    pub catalogue: VecDeque<OnCall>,
    pub inflight_bytes_max: Option<u64>,
    pub entry_bytes_max: Option<u64>,
    /// Maps each term in which this node gave up the leadership to the node that took over.
    moved: BTreeMap<u64, usize>,
}

#[derive(Debug, Clone)]
pub enum OnAppend {
    /// Commits the first `commit` entries and rejects the rest.
    Reject {
        commit: usize,
        reason: RefusalReason,
    },
    /// Commits the entries, and closes the connection before it answers.
    TakeAndCut,
    /// Closes the connection without committing anything.
    Cut,
    /// Commits the entries, and answers that their outcome is unknown.
    TakeAndReplyUnknown,
    /// Never answers, and commits nothing.
    Hang,
    /// Never answers these entries, and reads the next message.
    Ignore,
    /// Handles the entries after this delay.
    Delay(Duration),
    /// Commits the entries, but reports one more entry as committed than it received.
    Overanswer,
    /// Commits the first `commit` entries and moves the leadership to the node `to`.
    Move { commit: usize, to: usize },
}

#[derive(Debug, Clone)]
pub enum OnTail {
    Reply(wire::TailReply),
    Behind,
    /// Serves nothing, and sends nothing.
    Silence,
    /// Serves that many runs of one entry each, then ends the stream.
    EndAfter(usize),
}

#[derive(Debug, Clone, Copy)]
pub enum OnCall {
    /// Executes the call, and closes the connection before it answers.
    DoAndCut,
}

#[derive(Default)]
pub struct Counts {
    pub append_streams: AtomicUsize,
    pub open_streams: AtomicUsize,
    pub messages: AtomicUsize,
    pub entries: AtomicUsize,
    pub largest_message: AtomicUsize,
    pub most_unanswered: AtomicUsize,
    pub checks: AtomicUsize,
    pub describes: AtomicUsize,
    pub tails: AtomicUsize,
    pub tail_bytes: AtomicUsize,
}

fn add(count: &AtomicUsize, n: usize) -> usize {
    count.fetch_add(n, Ordering::SeqCst) + n
}

pub fn read(count: &AtomicUsize) -> usize {
    count.load(Ordering::SeqCst)
}

impl World {
    /// A cluster whose nodes are all up, led by the first one in term 1.
    pub fn new(nodes: usize) -> World {
        let mut listeners = Vec::new();
        let members = (0..nodes).collect();
        let nodes = (0..nodes).map(|number| {
            let (incoming, accepted) = mpsc::channel(64);
            listeners.push(accepted);
            Node {
                address: format!("node-{number}:1"),
                network: watch::Sender::new(Network::Up),
                incoming,
                script: Mutex::default(),
                counts: Counts::default(),
            }
        });
        let world = World(Arc::new(Inner {
            nodes: nodes.collect(),
            log: Mutex::new(Log {
                entries: BTreeMap::new(),
                start: 1,
                tail: 2,
                term: 1,
                leader: Some(0),
                members,
                created: vec![NAME.into()],
                deleted: vec![],
            }),
            changed: watch::Sender::new(0),
        }));
        for (number, accepted) in listeners.into_iter().enumerate() {
            let service = node::Service {
                world: world.clone(),
                number,
            };
            let incoming = stream::unfold(accepted, |mut accepted| async {
                accepted
                    .recv()
                    .await
                    .map(|io| (Ok::<_, io::Error>(io), accepted))
            });
            let journal = wire::journal_server::JournalServer::new(service.clone())
                .max_decoding_message_size(8 << 20);
            let server = tonic::transport::Server::builder()
                .add_service(InterceptedService::new(journal, service.clone()))
                .add_service(wire::catalogue_server::CatalogueServer::new(service));
            tokio::spawn(server.serve_with_incoming(incoming));
        }
        world
    }

    pub fn cluster(&self, settings: ClientSettings) -> Cluster {
        let endpoints = self.0.nodes.iter().map(|node| node.address.clone());
        Cluster::new(endpoints, Arc::new(self.clone()), settings).unwrap()
    }

    pub fn journal(&self) -> RemoteJournal {
        self.journal_with(test_settings())
    }

    pub fn journal_with(&self, settings: ClientSettings) -> RemoteJournal {
        self.cluster(settings).journal_with_id(JOURNAL)
    }

    pub fn address(&self, node: usize) -> String {
        self.0.nodes[node].address.clone()
    }

    pub fn script<T>(&self, node: usize, edit: impl FnOnce(&mut Script) -> T) -> T {
        let edited = edit(&mut self.0.nodes[node].script.lock());
        self.wake();
        edited
    }

    pub fn on_append(&self, node: usize, steps: impl IntoIterator<Item = OnAppend>) {
        self.script(node, |script| script.appends.extend(steps));
    }

    pub fn counts(&self, node: usize) -> &Counts {
        &self.0.nodes[node].counts
    }

    pub fn with_log<T>(&self, inspect: impl FnOnce(&Log) -> T) -> T {
        inspect(&self.0.log.lock())
    }

    pub fn change<T>(&self, edit: impl FnOnce(&mut Log) -> T) -> T {
        let edited = edit(&mut self.0.log.lock());
        self.wake();
        edited
    }

    /// Adds an entry to the journal directly, without a node.
    pub fn write(&self, text: &str) {
        self.change(|log| {
            log.entries
                .insert(log.tail, (Bytes::copy_from_slice(text.as_bytes()), false));
            log.tail += 1;
        });
    }

    /// The entries of the journal, as text.
    pub fn texts(&self) -> Vec<String> {
        let text = |(payload, _): &(Bytes, bool)| String::from_utf8(payload.to_vec()).unwrap();
        self.with_log(|log| log.entries.values().map(text).collect())
    }

    /// Begins a new term with this leader, or without a leader. The term's first position holds no
    /// entry.
    pub fn elect(&self, leader: Option<usize>) {
        self.change(|log| {
            log.leader = leader;
            log.term += 1;
            log.tail += 1;
        });
    }

    pub fn kill(&self, node: usize) {
        self.0.nodes[node].network.send_replace(Network::Down);
    }

    pub fn revive(&self, node: usize) {
        self.0.nodes[node].network.send_replace(Network::Up);
    }

    pub fn freeze(&self, node: usize) {
        self.0.nodes[node].network.send_replace(Network::Frozen);
    }

    /// Closes all connections to the node, which stays up.
    pub fn cut(&self, node: usize) {
        self.0.nodes[node].network.send_modify(|network| {
            *network = match *network {
                Network::Cut(n) => Network::Cut(n + 1),
                _ => Network::Cut(0),
            }
        });
    }

    /// Returns once the condition holds.
    pub async fn until(&self, mut is_true: impl FnMut(&World) -> bool) {
        let waiting = async {
            while !is_true(self) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), waiting)
            .await
            .expect("the condition was never met");
    }

    fn wake(&self) {
        self.0.changed.send_modify(|n| *n += 1);
    }
}

/// The settings of most tests.
pub fn test_settings() -> ClientSettings {
    ClientSettings {
        leader_timeout: Duration::from_secs(5),
        ..ClientSettings::default()
    }
}

pub fn with_leader_timeout(leader_timeout: Duration) -> ClientSettings {
    ClientSettings {
        leader_timeout,
        ..test_settings()
    }
}

pub fn entry(text: impl Into<String>) -> Entry {
    Entry::new(text.into())
}

#[track_caller]
pub fn assert_unknown(outcome: &Result<Position, AppendError>) {
    assert!(
        matches!(outcome, Err(AppendError::Unknown(_))),
        "expected unknown, got: {outcome:?}"
    );
}

#[track_caller]
pub fn assert_rejected(outcome: &Result<Position, AppendError>, reason: RefusalReason) {
    match outcome {
        Err(AppendError::Rejected(refusal)) if refusal.reason == reason => {}
        other => panic!("expected {reason:?}, got {other:?}"),
    }
}

// ---- the network ---------------------------------------------------------------------------

#[async_trait]
impl Connector for World {
    async fn connect(&self, address: &str) -> io::Result<Box<dyn Io>> {
        let node = self.0.nodes.iter().find(|node| node.address == address);
        let refused = || io::Error::new(io::ErrorKind::ConnectionRefused, "refused");
        let node = node.ok_or_else(refused)?;
        let mut network = node.network.subscribe();
        let now = *network.borrow_and_update();
        match now {
            Network::Down => return Err(refused()),
            Network::Frozen => std::future::pending::<()>().await,
            Network::Up | Network::Cut(_) => {}
        }
        let (client, mut outer) = tokio::io::duplex(64 << 10);
        let (mut inner, server) = tokio::io::duplex(64 << 10);
        node.incoming.send(server).await.map_err(|_| refused())?;
        tokio::spawn(async move {
            let changed = tokio::select! {
                biased;
                _ = tokio::io::copy_bidirectional(&mut outer, &mut inner) => false,
                changed = network.changed() => changed.is_ok(),
            };
            if changed && *network.borrow() == Network::Frozen {
                let _ = network
                    .wait_for(|network| *network != Network::Frozen)
                    .await;
            }
        });
        Ok(Box::new(client))
    }
}
