//! Journals of a cluster, over gRPC.
//!
//! The client finds the leader, follows it from node to node, and never reports an uncertain append
//! as committed or rejected. It retries reads freely, but retries an append only after a leader has
//! reported that the entry is not in the journal and never will be. Any other retry is the caller's
//! decision.

mod admin;
mod appender;
mod builder;
mod check_tail;
mod describe;
mod filling;
mod history;
mod latest;
mod leader;
mod marks;
mod near;
mod nodes;
mod own;
mod probes;
mod queue;
mod retired;
mod run;
mod stream;
mod survey;
mod tail;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use proto::journal as wire;
use proto::journal::describe_request::Which;
use proto::{BranchMark, JournalId, JournalName, Position};

use admin::journal_info;
pub use admin::{
    AdminClient, ArchiveReport, JournalInfo, JournalStage, MembershipChange, NewJournal,
    NodeStatus, RecordedMemberChange,
};
use appender::{AppenderBounds, OwnAppender, SharedAppender};
pub use builder::{BuildError, ClusterBuilder};
use check_tail::LinearizableTailFetcher;
use describe::first_to_describe;
pub use filling::{FillingJournal, FillingPublishOutcome, JournalFillingKind, NewFillingJournal};
pub use history::JournalWithHistory;
use leader::LeaderTracker;
use nodes::NodeConnections;
pub use own::OwnNode;
pub use retired::{RetiredJournal, RetiredLogReader};
pub use run::TailRunVerifier;
pub use survey::NodeSurvey;
pub use tail::TailSourceNode;

use crate::backoff::Backoff;
use crate::checkpoint::{Checkpoint, RegisteredCheckpoint};
use crate::error::{AppendError, Error, RefusalReason};
use crate::journal::{
    Appender, CheckedTail, Entry, Journal, JournalDescription, ReadJournal, TailStream, TrimPolicy,
};
use crate::metrics::ClientMetrics;
use crate::transport::{ChannelOptions, Connector, InvalidAddress};

/// Client settings. The defaults are for a cluster within one region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientSettings {
    /// How long to keep retrying after transient refusals, or while nodes do not answer. An unsent
    /// entry or an unanswered tail check then fails. Other calls first finish their
    /// attempt, which may take ten seconds.
    pub leader_timeout: Duration,
    /// How long to wait for one node's answer before another node is asked. A call to the leader
    /// goes on meanwhile.
    pub attempt_timeout: Duration,
    /// Like `attempt_timeout`, for calls that change the cluster.
    pub admin_timeout: Duration,
    /// The node from which tail streams read.
    pub tail_from: TailSourceNode,
    /// Waiting entries are packed into messages of about this many bytes.
    pub message_bytes_max: usize,
    /// Limit on the bytes of unanswered entries in one appender. At this limit, callers wait
    /// (backpressure).
    pub unanswered_bytes_max: usize,
    #[doc(hidden)]
    pub channel: ChannelOptions,
}

impl Default for ClientSettings {
    fn default() -> Self {
        ClientSettings {
            leader_timeout: Duration::from_secs(5),
            attempt_timeout: Duration::from_secs(1),
            admin_timeout: Duration::from_secs(10),
            tail_from: TailSourceNode::default(),
            message_bytes_max: 256 << 10,
            unanswered_bytes_max: 16 << 20,
            channel: ChannelOptions::default(),
        }
    }
}

/// A cluster of journal nodes. Connections are opened on first use. Once a journal has been opened,
/// those to all nodes are kept open.
#[derive(Clone)]
pub struct Cluster {
    nodes: Arc<NodeConnections>,
    settings: ClientSettings,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster")
            .field("nodes", &self.nodes.addresses())
            .finish_non_exhaustive()
    }
}

impl Cluster {
    /// Like [`Cluster::builder`], for a caller that makes its own connections.
    #[doc(hidden)]
    pub fn new(
        endpoints: impl IntoIterator<Item = impl Into<String>>,
        connector: Arc<dyn Connector>,
        settings: ClientSettings,
    ) -> Result<Self, InvalidAddress> {
        let endpoints = endpoints.into_iter().map(Into::into).collect();
        let nodes = Arc::new(NodeConnections::new(
            endpoints,
            connector,
            settings.channel.clone(),
        )?);
        Ok(Cluster { nodes, settings })
    }

    /// A client of the same endpoints that is not bound to a cluster yet.
    #[doc(hidden)]
    pub fn fresh(&self) -> Cluster {
        Cluster {
            nodes: Arc::new(self.nodes.fresh()),
            settings: self.settings.clone(),
        }
    }

    /// A new client that stays with the cluster of this id, and also knows these addresses of its
    /// nodes.
    #[doc(hidden)]
    pub fn within(
        &self,
        cluster_id: &str,
        addresses: &[impl AsRef<str>],
    ) -> Result<Cluster, Error> {
        let cluster = self.fresh();
        cluster.nodes.check_cluster(cluster_id)?;
        let member = |address: &str| wire::NodeAddress {
            node_id: 0,
            address: address.to_owned(),
        };
        cluster.nodes.update_members(
            &addresses
                .iter()
                .map(|it| member(it.as_ref()))
                .collect::<Vec<_>>(),
        );
        Ok(cluster)
    }

    /// The journal with that name.
    pub async fn journal(&self, name: &JournalName) -> Result<RemoteJournal, Error> {
        let which = Which::Name(name.as_str().to_owned());
        let begun = tokio::time::Instant::now();
        let deadline = begun + self.settings.leader_timeout;
        let mut backoff = Backoff::LEADER;
        loop {
            let first = first_to_describe(&self.nodes, which.clone(), &self.settings);
            let error = match first.await {
                // A closed journal has its name only until its replacement is published, and the
                // node that answered may not have applied that yet.
                Ok(reply)
                    if is_being_replaced(&reply)
                        && begun.elapsed() < self.settings.attempt_timeout =>
                {
                    tokio::time::sleep(backoff.next_delay()).await;
                    continue;
                }
                Ok(reply) => {
                    let id = description(reply)?.id;
                    return Ok(self.journal_with_id(id));
                }
                Err(error) => error,
            };
            let wait = backoff.next_delay();
            let is_transient = matches!(error, Error::Unavailable(_));
            if !is_transient || tokio::time::Instant::now() + wait >= deadline {
                return Err(error);
            }
            tokio::time::sleep(wait).await;
        }
    }

    /// The journal with that name, which is created if it does not exist. Not for a program that
    /// must notice the loss of its journal, because such a program would continue on an empty one.
    pub async fn journal_or_create(
        &self,
        name: &JournalName,
        policy: TrimPolicy,
        quota_bytes: u64,
    ) -> Result<RemoteJournal, Error> {
        match self.journal(name).await {
            Err(Error::Refused(refusal)) if refusal.reason == RefusalReason::NoSuchJournal => {}
            other => return other,
        }
        let (journal, _) = self.admin().create(name, policy, quota_bytes).await?;
        Ok(self.journal_with_id(journal.id))
    }

    /// The journal with that id, without checking that it exists. Must be called within a runtime.
    pub fn journal_with_id(&self, id: JournalId) -> RemoteJournal {
        self.open(id, id.to_string())
    }

    fn open(&self, id: JournalId, metrics_label: String) -> RemoteJournal {
        self.nodes.keep_open();
        let settings = self.settings.clone();
        let metrics = ClientMetrics::of(metrics_label);
        let attempt = settings.attempt_timeout;
        let leader = settings.leader_timeout;
        let leader = Arc::new(LeaderTracker::new(
            self.nodes.clone(),
            id,
            metrics,
            attempt,
            leader,
        ));
        let bounds = AppenderBounds {
            message: settings.message_bytes_max,
            unanswered: settings.unanswered_bytes_max,
        };
        let near = near::SharedNearNode::default();
        RemoteJournal {
            shared: SharedAppender::start(leader.clone(), bounds),
            check_tail: LinearizableTailFetcher::new(leader.clone(), near.clone()),
            near,
            leader,
            settings,
            bounds,
        }
    }

    /// The operator's calls.
    pub fn admin(&self) -> AdminClient {
        AdminClient::new(self.nodes.clone(), self.settings.clone())
    }
}

/// A journal of a cluster.
pub struct RemoteJournal {
    leader: Arc<LeaderTracker>,
    shared: SharedAppender,
    check_tail: Arc<LinearizableTailFetcher>,
    near: near::SharedNearNode,
    settings: ClientSettings,
    bounds: AppenderBounds,
}

impl fmt::Debug for RemoteJournal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RemoteJournal")
            .field("id", &self.id())
            .finish_non_exhaustive()
    }
}

impl RemoteJournal {
    pub fn id(&self) -> JournalId {
        self.leader.id
    }

    /// The cluster that holds this journal.
    pub fn cluster(&self) -> Cluster {
        Cluster {
            nodes: self.leader.nodes.clone(),
            settings: self.settings.clone(),
        }
    }

    /// Like [`ReadJournal::tail`], but `prefer` chooses the node to read from, instead of
    /// [`ClientSettings::tail_from`].
    #[doc(hidden)]
    pub async fn tail_at(
        &self,
        from: Position,
        prefer: TailSourceNode,
    ) -> Result<TailStream, Error> {
        let leader = self.leader.clone();
        match prefer {
            TailSourceNode::Nearest => near::tail(leader, self.near.clone(), None, from).await,
            TailSourceNode::Own(node) => {
                near::tail(leader, self.near.clone(), Some(node), from).await
            }
            prefer => tail::tail(leader, prefer, from).await,
        }
    }
}

#[async_trait]
impl ReadJournal for RemoteJournal {
    async fn tail(&self, from: Position) -> Result<TailStream, Error> {
        self.tail_at(from, self.settings.tail_from.clone()).await
    }

    async fn check_tail(&self) -> Result<CheckedTail, Error> {
        self.check_tail.ask().await
    }

    async fn describe(&self) -> Result<JournalDescription, Error> {
        let which = Which::Id(self.leader.id.0);
        let reply = first_to_describe(&self.leader.nodes, which, &self.settings).await?;
        description(reply)
    }

    fn read_checkpoint(&self, id: JournalId) -> Arc<dyn ReadJournal> {
        self.checkpoint(id)
    }

    fn remember(&self, mark: BranchMark) {
        self.leader.marks.remember(mark);
    }
}

#[async_trait]
impl Journal for RemoteJournal {
    async fn append(&self, entry: Entry) -> Result<Position, AppendError> {
        self.shared.append(entry).await
    }

    async fn appender(&self) -> Result<Box<dyn Appender>, Error> {
        Ok(Box::new(
            OwnAppender::open(self.leader.clone(), self.bounds, None).await?,
        ))
    }

    async fn appender_at(&self, at: Position) -> Result<Box<dyn Appender>, Error> {
        Ok(Box::new(
            OwnAppender::open(self.leader.clone(), self.bounds, Some(at)).await?,
        ))
    }

    async fn check_leader(&self) -> Result<(), Error> {
        self.check_tail.check_leader().await
    }

    async fn trim(&self, before: Position) -> Result<Position, Error> {
        // Trimming is idempotent, so this call may be repeated.
        let request = wire::TrimRequest {
            journal_id: self.leader.id.0,
            before: before.0,
        };
        let trimmed = self
            .leader
            .ask(|mut client| async move { client.trim(request).await })
            .await?;
        Ok(Position(trimmed.start))
    }

    async fn begin_checkpoint(
        &self,
        replaces: Option<JournalId>,
        bytes_max: u64,
    ) -> Result<JournalId, Error> {
        self.cluster()
            .admin()
            .begin_checkpoint(self.id(), replaces, bytes_max)
            .await
    }

    async fn finish_checkpoint(
        &self,
        id: JournalId,
        checkpoint: RegisteredCheckpoint,
    ) -> Result<(), Error> {
        self.cluster()
            .admin()
            .finish_checkpoint(self.id(), id, checkpoint)
            .await
    }

    fn checkpoint(&self, id: JournalId) -> Arc<dyn Journal> {
        // A journal's metrics are normally labelled with its id, but all checkpoints share one
        // label. Otherwise the labels would pile up, because there is a new checkpoint every few
        // minutes and a metrics recorder never drops a label.
        Arc::new(self.cluster().open(id, "checkpoints".to_owned()))
    }
}

fn is_being_replaced(reply: &wire::DescribeReply) -> bool {
    reply.closed
        && reply
            .journal
            .as_ref()
            .is_some_and(|journal| journal.stage() == wire::Stage::Published)
}

/// Converts a description from the wire and checks it.
fn description(reply: wire::DescribeReply) -> Result<JournalDescription, Error> {
    let journal = journal_info(reply.journal)?;
    if reply.start > reply.tail {
        let start = reply.start;
        let tail = reply.tail;
        return Err(Error::Protocol(format!(
            "the journal's start {start} is above its tail {tail}"
        )));
    }
    Ok(JournalDescription {
        id: journal.id,
        name: journal.name,
        policy: journal.policy,
        lineage: journal.lineage,
        generation: journal.generation,
        replaces: journal.replaces,
        filled_from: journal.filled_from,
        closed: reply.closed,
        start: Position(reply.start),
        tail: Position(reply.tail),
        term: reply.term,
        leader: reply
            .leader
            .map(|node| node.address)
            .filter(|address| !address.is_empty()),
        cluster_id: reply.cluster_id,
        nodes: reply.nodes.into_iter().map(|node| node.address).collect(),
        entry_bytes_max: reply.entry_bytes_max,
        disk_bytes: reply.disk_bytes,
        checkpoints: reply
            .checkpoints
            .into_iter()
            .map(Checkpoint::from_wire)
            .collect::<Result<_, _>>()?,
    })
}
