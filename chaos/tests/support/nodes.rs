//! Helpers for the tests of clusters.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use journal_client::transport::{Connector, Io};
use journal_client::{
    AdminClient, ClientSettings, Journal, ReadJournal, RecordedMemberChange, RemoteJournal,
    TailSourceNode, TcpConnector,
};
use local_cluster::check::history::History;
use local_cluster::check::traffic::{Load, Traffic, read_all, read_to};
use local_cluster::check::{Verdict, check};
use local_cluster::{Cluster, Options, Timers, eventually};
use proto::{JournalId, NodeId, Position};
use tokio::net::TcpSocket;

/// A cluster with a journal under load.
pub struct ClusterTest {
    pub cluster: Cluster,
    pub journal: Arc<RemoteJournal>,
    traffic: Option<Traffic>,
}

impl ClusterTest {
    /// Three nodes with the default load.
    pub async fn begin() -> ClusterTest {
        ClusterTest::begin_with(Options::default()).await
    }

    pub async fn begin_with(options: Options) -> ClusterTest {
        ClusterTest::begin_with_load(options, Load::default()).await
    }

    pub async fn begin_with_load(options: Options, load: Load) -> ClusterTest {
        let cluster = Cluster::start(options).await.unwrap();
        let journal = Arc::new(cluster.journal("test").await.unwrap());
        let traffic = Some(Traffic::start(journal.clone(), load, 1));
        let test = ClusterTest {
            cluster,
            journal,
            traffic,
        };
        test.wait_for_appends().await;
        test
    }

    /// The number of the node that leads the journal.
    pub async fn leader(&self) -> usize {
        self.cluster.leader_of(self.journal.id()).await.unwrap()
    }

    /// The number of a follower.
    pub async fn follower(&self) -> usize {
        let leader = self.leader().await;
        self.cluster
            .others(leader)
            .map(|(number, _)| number)
            .next()
            .unwrap()
    }

    /// Waits until the load has appended 200 more entries.
    pub async fn wait_for_appends(&self) {
        let first = std::cell::Cell::new(None);
        eventually("the load has appended more", async || {
            let Ok(checked) = self.journal.check_tail().await else {
                return false;
            };
            first.set(first.get().or(Some(checked.tail.0)));
            first
                .get()
                .is_some_and(|first| checked.tail.0 > first + 200)
        })
        .await
        .unwrap();
    }

    /// Waits until another node than `old` leads the journal.
    pub async fn wait_for_other_leader(&self, old: usize) {
        eventually("another node leads", async || self.leader().await != old)
            .await
            .unwrap();
    }

    /// Stops the load, reads the whole journal, and checks it against the answers that clients got.
    pub async fn end(&mut self) -> (History, Verdict) {
        let history = self
            .traffic
            .take()
            .expect("the load was already stopped")
            .stop()
            .await;
        let entries = read_all(self.journal.as_ref()).await.unwrap();
        let verdict = match check(&history, &entries) {
            Ok(verdict) => verdict,
            Err(violations) => panic!("the journal violated its contract: {violations:#?}"),
        };
        assert!(
            verdict.outcomes.committed > 100,
            "too few appends: {verdict}"
        );
        println!("    {verdict}");
        (history, verdict)
    }

    /// Checks that a node serves the same entries as the leader.
    pub async fn assert_same_entries_on(&self, number: usize) {
        let tail = self.journal.check_tail().await.unwrap();
        let address = self.cluster.node(number).endpoint().to_string();
        let connector = Arc::new(OnlyTo {
            address: address.clone(),
            connector: self.cluster.connector().unwrap(),
        });
        let client = journal_client::Cluster::new(
            vec![address.clone()],
            connector,
            Timers::Calm.client_settings(),
        )
        .unwrap();
        let journal = client.journal_with_id(self.journal.id());
        let on_node = journal
            .tail_at(tail.start, TailSourceNode::Node(address))
            .await
            .unwrap();
        let on_node = read_to(on_node, tail.tail).await.unwrap();
        let leader = read_to(self.journal.tail(tail.start).await.unwrap(), tail.tail)
            .await
            .unwrap();
        assert!(
            on_node == leader,
            "{} serves other entries than the leader",
            self.cluster.node(number).name()
        );
    }
}

/// Connects to one node only, so that a reader cannot fail over to another.
struct OnlyTo {
    address: String,
    connector: TcpConnector,
}

#[async_trait]
impl Connector for OnlyTo {
    async fn connect(&self, address: &str) -> io::Result<Box<dyn Io>> {
        if address != self.address {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        self.connector.connect(address).await
    }
}

/// Starts three nodes that connect through proxies, and creates a journal with one entry, which all
/// nodes have. Also returns the number of the journal's leader.
pub async fn start_with_proxies(name: &str, timers: Timers) -> (Cluster, RemoteJournal, usize) {
    let cluster = Cluster::start(Options {
        links: true,
        timers,
        ..Options::default()
    })
    .await
    .unwrap();
    let journal = cluster.journal(name).await.unwrap();
    let first = append(&journal, "first").await.unwrap();
    for number in 0..3 {
        eventually("the node has the first entry", async || {
            cluster
                .status(number)
                .await
                .is_ok_and(|it| it.group(journal.id()).is_some_and(|it| it.tail > first.0))
        })
        .await
        .unwrap();
    }
    let leader = cluster.leader_of(journal.id()).await.unwrap();
    (cluster, journal, leader)
}

/// Waits until a membership change is complete.
pub async fn wait_for_change(admin: &AdminClient, change: &RecordedMemberChange) {
    let done = async || matches!(admin.remaining(change).await, Ok(None));
    eventually(&change.message, done).await.unwrap();
}

pub use local_cluster::skipped;

/// A client that knows only these nodes, without certificates.
pub fn client_of(
    endpoints: impl IntoIterator<Item = String>,
    settings: ClientSettings,
) -> journal_client::Cluster {
    let connector = Arc::new(TcpConnector::new(None, false).unwrap());
    journal_client::Cluster::new(endpoints, connector, settings).unwrap()
}

/// Connects from a different address than all other clients of a test. Without TLS, a node
/// identifies clients by address, so clients with the same address would share one client's limits.
pub struct FromAnotherAddress;

#[async_trait]
impl Connector for FromAnotherAddress {
    async fn connect(&self, address: &str) -> io::Result<Box<dyn Io>> {
        let socket = TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, 2], 0).into())?;
        Ok(Box::new(
            socket
                .connect(address.parse().map_err(io::Error::other)?)
                .await?,
        ))
    }
}

pub async fn append(
    journal: &RemoteJournal,
    text: &str,
) -> Result<Position, journal_client::AppendError> {
    journal
        .append(journal_client::Entry::new(text.to_owned()))
        .await
}

/// Lets nothing commit until the cluster is healed. One follower is killed, so that the other
/// cannot replace the leader.
pub fn stall(cluster: &Cluster, leader: usize) {
    cluster.others(leader).next().unwrap().1.kill9();
    cluster.isolate(leader);
}

/// Makes this node the leader of a journal.
pub async fn give_leadership(cluster: &Cluster, journal: JournalId, number: usize) {
    let admin = cluster.client().unwrap().admin();
    let id = NodeId(cluster.status(number).await.unwrap().node_id);
    eventually("the node leads", async || {
        let _ = admin.transfer_leader(journal, Some(id)).await;
        cluster
            .status(number)
            .await
            .is_ok_and(|status| status.group(journal).is_some_and(|group| group.leads()))
    })
    .await
    .unwrap();
}
