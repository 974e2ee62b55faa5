//! Raft: the only module that names openraft. All other code uses a [`RaftReplica`].
//!
//! openraft runs the protocol; this module gives it a log (`log_store`, over `journal-log`), a
//! state machine (`state_machine`, over `state/`), a network (`network`, `peers`, `ingress`) and a
//! runtime. Many of openraft's defaults do not suit this server. `traps.rs` lists these pitfalls
//! and their tests.

/// True if the simulation has planted this bug of `flaw.rs`. Without the feature `testing` it is
/// the constant `false`, so no shipped program contains the bug.
macro_rules! is_planted {
    ($flaw:ident) => {{
        #[cfg(feature = "testing")]
        let is_planted = $crate::raft::PlantedFlaw::$flaw.is_planted();
        #[cfg(not(feature = "testing"))]
        let is_planted = false;
        is_planted
    }};
}
pub(crate) use is_planted;

mod acknowledged;
mod confirm;
mod election_timer;
mod errors;
#[cfg(test)]
pub(crate) mod fake_peer;
mod feed;
mod first_election;
#[cfg(feature = "testing")]
mod flaw;
mod follower_tail;
pub mod forks;
#[cfg(feature = "testing")]
pub mod fuzz;
mod ingress;
pub(crate) mod leader_contact;
mod log_store;
mod network;
mod notices;
pub mod outcomes;
mod peer_channel;
mod peers;
pub mod progress;
pub(crate) mod quarantine;
mod quorum_loss;
pub mod reading;
mod responder;
mod runtime;
mod state_machine;
mod suspicion;
pub mod terms;
mod traps;
mod types;

pub use crate::raft::quarantine::QuarantinedNodes;
pub use acknowledged::AcknowledgedByFollowers;
pub use errors::{CallError, PeerRequestError};
#[cfg(feature = "testing")]
pub use flaw::{PlantedFlaw, suspect_at_random};
pub use ingress::ReplicationAdmission;
pub use peers::{MESSAGE_BYTES_MAX, PeerConnection, PeerConnections, PeerDialer, SenderIdentity};
pub use runtime::seed_thread;
pub use state_machine::begin_log;
pub use types::{MalformedMessage, is_majority, log_entry_in, log_entry_out, writers_out};

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use journal_client::assert_promise;
use openraft::Instant as _;
use openraft::errors::{ClientWriteError, InitializeError, RaftError};
use openraft::metrics::RaftServerMetrics;
use openraft::raft::Precondition;
use openraft::type_config::async_runtime::WatchReceiver;
use openraft::{ChangeMembers, EntryPayload, ServerState, SnapshotPolicy};
use proto::Trouble;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use self::confirm::LeaderToConfirm;
use self::election_timer::VoteSaves;
use self::log_store::LogStore;
use self::network::PeerLinkFactory;
use self::notices::SyncNoticeContext;
use self::responder::{AppendResponder, forwarded};
use self::state_machine::StateMachine;
pub use self::types::EntryContent;
use self::types::TypeConfig;
use crate::process::offload::BlockingOffload;
use crate::raft::leader_contact::LeaderContact;
use crate::raft::outcomes::AppendOutcomeQueue;
use crate::raft::progress::CommitProgressTracker;
use crate::refusal::{self, Refusal, RefusalReason};
use crate::state::{
    self, CommandOutcome, ControlCommand, GroupMember, GroupMembershipView, GroupState, MemberStep,
};
use journal_log::{EntryKind, EntryStamp, Log, LogEntry, ReplicatedStateRecord};

type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// An entry for [`RaftReplica::propose`].
pub struct ProposedEntry {
    /// The entry's slot in the outcomes of its stream.
    pub slot: u64,
    pub data: EntryContent,
}

/// The shortest lease. It outlasts the pauses of a starved machine, and round trips of a second.
/// Most failovers do not wait for it (`suspicion.rs`).
const LEASE_MIN: Duration = Duration::from_secs(4);

/// How long a follower refuses other candidates after its leader's last request, and how long a
/// leader serves after a majority's last answer. No guarantee depends on it.
pub fn lease(election_max: Duration) -> Duration {
    LEASE_MIN.max(election_max)
}

/// Raft's timings. A voter without a leader calls an election after a random time between the two
/// limits, once the lease has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftTiming {
    pub heartbeat_ms: u64,
    pub election_ms_min: u64,
    pub election_ms_max: u64,
}

impl RaftTiming {
    pub fn lease_ms(self) -> u64 {
        lease(Duration::from_millis(self.election_ms_max)).as_millis() as u64
    }
}

/// The parts that a group's replica is built from.
pub struct ReplicaParts {
    pub group: u64,
    pub node: u64,
    pub log: Log,
    pub progress: Arc<CommitProgressTracker>,
    pub offload: BlockingOffload,
    pub peers: Arc<PeerConnections>,
    pub genesis: GroupState,
    pub timing: RaftTiming,
    /// The replica sends into this channel the ids of followers that lost entries they had
    /// acknowledged.
    pub lost: mpsc::Sender<u64>,
}

/// One group's Raft on this node.
pub struct RaftReplica {
    group: u64,
    node: u64,
    raft: Raft,
    log: Log,
    progress: Arc<CommitProgressTracker>,
    offload: BlockingOffload,
    state: watch::Receiver<Arc<GroupState>>,
    frozen: watch::Receiver<Option<String>>,
    acknowledged: Arc<AcknowledgedByFollowers>,
    peers: Arc<PeerConnections>,
    contact: Arc<LeaderContact>,
    notices: Arc<SyncNoticeContext>,
    /// Each tail reader holds a clone.
    readers: Arc<()>,
    vote_saves: Arc<VoteSaves>,
    status_changes: ReplicaStatusWatch,
    /// The shortest election timeout.
    election_min: Duration,
    /// The longest election timeout, which also scales the times of the suspicion.
    election_timeout: Duration,
    lease: Duration,
    heartbeat: Duration,
}

/// The answer to a tail check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConfirmedTail {
    pub start: u64,
    pub tail: u64,
    pub term: u64,
}

/// The state of a replica at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaStatus {
    pub role: RaftRole,
    pub term: u64,
    /// The leader, with the address at which this node calls it.
    pub leader: Option<(u64, GroupMember)>,
    /// How long ago a majority last answered, in milliseconds; only for a leader.
    pub quorum_age_ms: Option<u64>,
    pub configs: Vec<BTreeSet<u64>>,
    pub nodes: BTreeMap<u64, GroupMember>,
    /// The log position of the membership in `configs` and `nodes`. A membership is in force even
    /// before it is committed.
    pub members_at: Option<u64>,
    /// The last position that each follower is known to hold; only for a leader.
    pub matched: BTreeMap<u64, u64>,
    pub initialized: bool,
    /// Why Raft stopped, if it did.
    pub fatal: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RaftRole {
    Leader,
    #[default]
    Follower,
    Candidate,
    Learner,
    Stopped,
}

impl RaftRole {
    pub fn as_str(self) -> &'static str {
        match self {
            RaftRole::Leader => "leader",
            RaftRole::Follower => "follower",
            RaftRole::Candidate => "candidate",
            RaftRole::Learner => "learner",
            RaftRole::Stopped => "stopped",
        }
    }
}

impl RaftReplica {
    /// Starts the group from what its log holds.
    pub async fn start(parts: ReplicaParts) -> anyhow::Result<RaftReplica> {
        let ReplicaParts {
            group,
            node,
            log,
            progress,
            offload,
            peers,
            genesis,
            timing,
            lost,
        } = parts;
        progress.terms.load(&log, offload).await;
        let machine = StateMachine::recover(log.clone(), progress.clone(), offload, genesis)?;
        let state = machine.watch();
        let frozen = machine.watch_frozen();
        let is_catalogue = matches!(**state.borrow(), GroupState::Catalogue(_));
        if is_catalogue {
            peers.quarantined().follow(state.clone());
        }
        let acknowledged = Arc::new(AcknowledgedByFollowers::new(peers.quarantined().clone()));
        let notices = Arc::new(SyncNoticeContext::default());
        let network = PeerLinkFactory {
            group,
            log: log.clone(),
            progress: progress.clone(),
            peers: peers.clone(),
            acknowledged: acknowledged.clone(),
            notices: notices.clone(),
            lost,
        };
        let store = LogStore::new(log.clone(), progress.clone(), notices.clone(), offload);
        let vote_saves = store.vote_saves.clone();
        let raft = Raft::new(
            node,
            Arc::new(config(group, timing)?),
            network,
            store,
            machine,
        )
        .await?;
        if !is_catalogue {
            notices.enable(raft.server_metrics());
        }
        let election_timeout = Duration::from_millis(timing.election_ms_max);
        let contact = Arc::new(LeaderContact::new(2 * election_timeout));
        let status_changes = ReplicaStatusWatch::start(raft.server_metrics());
        Ok(RaftReplica {
            group,
            node,
            raft,
            log,
            progress,
            offload,
            state,
            frozen,
            acknowledged,
            peers,
            contact,
            notices,
            readers: Arc::default(),
            vote_saves,
            status_changes,
            election_min: Duration::from_millis(timing.election_ms_min),
            election_timeout,
            lease: lease(election_timeout),
            heartbeat: Duration::from_millis(timing.heartbeat_ms),
        })
    }

    /// Initialises the group with exactly these voters. Each of these voters may call this, also
    /// repeatedly.
    pub async fn initialize(&self, voters: BTreeMap<u64, GroupMember>) -> anyhow::Result<()> {
        match self.raft.initialize(voters).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Proposes entries to Raft, in order, under the leadership of `term`. If that leadership is
    /// over, they are rejected before they enter the log.
    ///
    /// Each entry enters Raft's queue within one poll of this future, and nothing is awaited after
    /// the last one.
    pub async fn propose(
        &self,
        term: u64,
        entries: impl IntoIterator<Item = ProposedEntry>,
        outcomes: &Arc<AppendOutcomeQueue>,
    ) {
        let leader = types::CommittedLeaderId::new(term);
        for ProposedEntry { slot, data } in entries {
            let write = self.raft.write(data);
            let write = write
                .with_leader(leader)
                .responder(AppendResponder::new(outcomes.clone(), slot));
            // A failure drops the responder, which answers `Unknown`.
            if let Err(fatal) = write.await {
                tracing::debug!(journal = self.log.name(), "raft stopped: {fatal}");
            }
        }
    }

    /// Waits until Raft has worked off its queue, so that every entry that was proposed before this
    /// call is in the log or is rejected. Waits for neither the disk nor another node.
    pub async fn flush_proposals(&self) -> Result<(), Refusal> {
        let last = self
            .raft
            .with_raft_state(|state| state.log_ids.last().map(types::stored_id))
            .await;
        // openraft gives entries to the log before it takes the next message from its queue, but
        // does not promise that.
        if self.log.last() < last.map_err(|_| refusal::shutting_down())? {
            return Err(Refusal::new(
                RefusalReason::NotReady,
                "the log has not received the newest entries yet",
            ));
        }
        Ok(())
    }

    /// Executes a command through the log and returns the outcome of applying it.
    pub async fn command(
        &self,
        command: &ControlCommand,
    ) -> Result<CommandOutcome, RaftCommandError> {
        let body = state::encode_command(command);
        let data = EntryContent {
            kind: EntryKind::Control,
            crc: crc32fast::hash(&body),
            stamp: EntryStamp::default(),
            body,
        };
        match self.raft.client_write(data).await {
            Ok(response) => Ok(response.data),
            Err(error) => Err(command_error(error)),
        }
    }

    /// Returns the linearizable tail (ReadIndex). First a majority confirms this node's leadership,
    /// which proves that no later leader committed anything before this call. Then this node's
    /// committed tail is returned. If that needs a follower's sync, waits for at most `sync_wait`.
    pub async fn check_tail(&self, sync_wait: Duration) -> Result<ConfirmedTail, Refusal> {
        let status = self.status();
        if status.role != RaftRole::Leader {
            return Err(refusal::not_leader(
                status.leader.map(|(_, member)| member.address),
            ));
        }
        // A new leader may not know how much earlier leaders have committed. All of it lies below
        // the first entry of this term, so the tail is sure to include it once an entry of this
        // term is committed. That entry must also be applied, because only then does this node know
        // whether an earlier leader has closed the journal.
        if self.progress.get().applied_term != status.term {
            return Err(refusal::nothing_committed());
        }
        self.notices.check_lag(&status)?;
        let claim = LeaderToConfirm {
            group: self.group,
            node: self.node,
            peers: &self.peers,
            acknowledged: &self.acknowledged,
            timeout: journal_client::LONG_DEADLINE,
        };
        // A follower may have delivered what this leader has announced: see `notices.rs`. Later
        // notices concern no caller of this round, and waiting for them would add a round trip
        // under load.
        let announced_tail = self.notices.announced_tail(status.term);
        claim.confirm(&status, || self.own_term()).await?;
        let is_ignored = is_planted!(AnnouncedIgnored);
        let skips_wait = is_ignored || is_planted!(AnnouncedAnswered);
        if self.progress.get().tail < announced_tail && !skips_wait {
            let settled = self.notices.wait_for_announced_entries(
                status.term,
                announced_tail,
                &self.progress,
            );
            let why = "no follower has synced the newest entries, and one that is silent may have delivered them";
            let settled = tokio::time::timeout(sync_wait, settled).await;
            settled.map_err(|_| Refusal::new(RefusalReason::Syncing, why))?;
        }
        // Read the tail only after the confirmation. More entries may have been committed
        // meanwhile, and a follower may already have reported that higher tail to a client, who
        // must never see the tail go back.
        let progress = self.progress.get();
        if progress.tail_term != status.term {
            return Err(refusal::not_leader(None));
        }
        let mut tail = progress.tail;
        if is_planted!(AnnouncedAnswered) {
            tail = tail.max(announced_tail);
        }
        assert_promise!(tail <= progress.tail, "the tail {tail} is above the commit");
        // Notices to a full follower may have been withdrawn meanwhile. None has been sent since
        // the wait, because Raft has one thread, and nothing in between yields.
        assert_promise!(
            tail >= announced_tail || tail >= self.notices.announced_tail(status.term),
            "the tail {tail} misses entries that were announced"
        );
        Ok(ConfirmedTail {
            start: progress.start,
            tail,
            term: status.term,
        })
    }

    /// The latest term in which this node has voted or followed.
    fn own_term(&self) -> u64 {
        self.log.vote().map_or(0, |vote| vote.term)
    }

    /// Counts as a tail reader for as long as the result lives. A follower with readers learns of
    /// commits earlier.
    pub fn add_reader(&self) -> Arc<()> {
        self.readers.clone()
    }

    pub fn node(&self) -> u64 {
        self.node
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    pub fn state(&self) -> Arc<GroupState> {
        self.state.borrow().clone()
    }

    pub fn watch_state(&self) -> watch::Receiver<Arc<GroupState>> {
        self.state.clone()
    }

    /// Why the replicated state is frozen (stopped at a control entry that this build cannot
    /// decode), if it is.
    pub fn frozen(&self) -> Option<String> {
        self.frozen.borrow().clone()
    }

    pub fn acknowledged(&self) -> &AcknowledgedByFollowers {
        &self.acknowledged
    }

    /// Why this node, as a follower in `term`, is out of date: its leader is silent or far ahead.
    /// `None` if it is up to date.
    pub fn follower_trouble(&self, term: u64) -> Option<(Trouble, String)> {
        self.contact
            .trouble(term, self.progress.get().tail, Instant::now())
    }

    pub fn status(&self) -> ReplicaStatus {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let nodes: BTreeMap<u64, GroupMember> =
            membership.nodes().map(|(id, m)| (*id, m.clone())).collect();
        let role = match metrics.state {
            _ if metrics.running_state.is_err() => RaftRole::Stopped,
            ServerState::Leader => RaftRole::Leader,
            ServerState::Follower => RaftRole::Follower,
            ServerState::Candidate => RaftRole::Candidate,
            ServerState::Learner => RaftRole::Learner,
            ServerState::Shutdown => RaftRole::Stopped,
        };
        let leader = metrics
            .current_leader
            .and_then(|id| Some((id, self.peers.located(id, nodes.get(&id)?.clone()))));
        let matched = metrics.replication.iter().flatten();
        let matched = matched
            .filter_map(|(id, log_id)| Some((*id, log_id.as_ref()?.index())))
            .collect();
        // openraft computes the age of the quorum from the answers of other nodes. A leader that is
        // the only voter is a majority by itself, so report an age of 0 for it.
        let alone = role == RaftRole::Leader
            && membership
                .get_joint_config()
                .iter()
                .flatten()
                .all(|id| *id == metrics.id);
        let quorum_age_ms = metrics
            .last_quorum_acked
            .map(|at| at.elapsed().as_millis() as u64);
        ReplicaStatus {
            role,
            term: metrics.current_term,
            leader,
            quorum_age_ms: if alone { Some(0) } else { quorum_age_ms },
            configs: membership.get_joint_config().clone(),
            initialized: !nodes.is_empty(),
            nodes,
            members_at: metrics
                .membership_config
                .log_id()
                .as_ref()
                .map(|id| id.index()),
            matched,
            fatal: metrics
                .running_state
                .as_ref()
                .err()
                .map(ToString::to_string),
        }
    }

    /// Follows changes of the role, the term, the leader and the membership.
    pub fn watch_status(&self) -> ReplicaStatusWatch {
        self.status_changes.clone()
    }

    /// This group as the membership reconciler sees it. Only a leader's view means anything.
    pub fn view(&self) -> GroupMembershipView {
        let status = self.status();
        let tail = self.progress.get().tail;
        let caught_up = status
            .matched
            .iter()
            .filter(|(_, matched)| is_lag_small(&self.log, **matched + 1, tail));
        let caught_up = caught_up.map(|(id, _)| *id);
        // A node counts as caught up only if it also answers, because it may have died after it
        // received the log.
        let answering = self.answering(&status);
        let caught_up = caught_up
            .filter(|node| answering.contains(node))
            .chain([self.node])
            .collect();
        GroupMembershipView {
            is_committed: status.members_at < Some(tail) || is_planted!(UncommittedDone),
            configs: status.configs,
            nodes: status.nodes,
            caught_up,
            answering,
        }
    }

    /// The members that have answered this leader recently. openraft's own record does not serve,
    /// because it also counts `Heard`, and a change of members must not rely on a hung disk.
    fn answering(&self, status: &ReplicaStatus) -> BTreeSet<u64> {
        let mut answering = self.acknowledged.answered_within(2 * self.election_timeout);
        answering.retain(|node| status.nodes.contains_key(node));
        answering
    }

    /// Takes one step of a change of members, and waits until it is committed. Refuses if the
    /// leadership of `term` is over, because a later leader may know a later change. If a step is
    /// abandoned half-way, the next one continues from the membership that it has left behind.
    pub async fn take_step(&self, term: u64, step: MemberStep) -> Result<(), RaftCommandError> {
        let leads = Precondition::CommittedLeaderId {
            committed_leader_id: types::CommittedLeaderId::new(term),
        };
        let change = match step {
            MemberStep::Done | MemberStep::WaitFor(_) | MemberStep::WaitForCommit => return Ok(()),
            MemberStep::AddVoterSet(voters) => return self.add_voter_set(voters, leads).await,
            MemberStep::AddLearner { node, member } => {
                ChangeMembers::AddNodes([(node, member)].into())
            }
            MemberStep::SetAddress { node, member } => {
                ChangeMembers::SetNodes([(node, member)].into())
            }
            MemberStep::SetVoters(voters) => ChangeMembers::ReplaceAllVoters(voters),
            MemberStep::RemoveLearner { node } => ChangeMembers::RemoveNodes([node].into()),
        };
        let changed = self.raft.change_membership_if(change, false, [leads]).await;
        changed.map(drop).map_err(command_error)
    }

    /// Enters a joint configuration, and stays in it.
    async fn add_voter_set(
        &self,
        voters: BTreeSet<u64>,
        leads: Precondition<TypeConfig>,
    ) -> Result<(), RaftCommandError> {
        let now = self
            .raft
            .metrics()
            .borrow_watched()
            .membership_config
            .clone();
        let mut configs = now.membership().get_joint_config().clone();
        configs.retain(|set| *set != voters);
        configs.push(voters);
        let nodes = now.membership().nodes().map(|(id, it)| (*id, it.clone()));
        let joint = types::Membership::new(configs, nodes.collect::<BTreeMap<_, _>>())
            .map_err(|error| Refusal::new(RefusalReason::ChangeUnderWay, error.to_string()))?;
        let is_unchanged = Precondition::LastMembershipLogId {
            last_membership_log_id: *now.log_id(),
        };
        let preconditions = [leads, is_unchanged];
        let appended = self
            .raft
            .append_membership(joint, EntryPayload::Blank, preconditions);
        appended.await.map(drop).map_err(command_error)
    }

    /// Asks a follower to become the leader at once. [`RaftReplica::status`] shows whether it did.
    pub async fn transfer_to(&self, node: u64) -> anyhow::Result<()> {
        Ok(self.raft.trigger().transfer_leader(node).await?)
    }

    /// Makes Raft's snapshot at the last trimmed position (`start - 1`, called the cut), and purges
    /// the log up to there.
    pub async fn purge_below(&self, start: u64) -> anyhow::Result<()> {
        let Some(cut) = start.checked_sub(1).filter(|cut| *cut > 0) else {
            return Ok(());
        };
        if self
            .log
            .purged()
            .is_some_and(|purged| purged.position >= cut)
        {
            return Ok(());
        }
        // The snapshot includes the chain checksum at the cut. Check first that this checksum can
        // be read, because an error while openraft builds the snapshot would stop this replica. An
        // error here only delays the purge, until the damage is repaired from a peer or a later
        // trim removes the damaged entries.
        state_machine::chain_at(&self.log, self.offload, cut).await?;
        self.raft.trigger().snapshot().await?;
        let mut built = self.raft.watch_snapshot_progress();
        let cut_id = self.log.log_id_at(cut).map(types::log_id);
        let wait = built.wait_until_ge(&cut_id);
        tokio::time::timeout(Duration::from_secs(5), wait).await??;
        Ok(self.raft.trigger().purge_log(cut).await?)
    }

    pub async fn shutdown(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(
                journal = self.log.name(),
                "raft did not stop cleanly: {error}"
            );
        }
    }
}

/// A learner counts as caught up only if it lacks at most this many committed entries. It receives
/// them while it is being promoted.
const CAUGHT_UP_LAG: u64 = 4096;
/// The entries that a caught-up learner lacks must also fit in this many bytes, which is twice what
/// may be in flight to the learner.
const CAUGHT_UP_BYTES: usize = 8 << 20;

/// Whether the entries in `[from, tail)` are within `CAUGHT_UP_LAG` and `CAUGHT_UP_BYTES`. False if
/// some of the entries are no longer in the leader's memory.
fn is_lag_small(log: &Log, from: u64, tail: u64) -> bool {
    let lag = tail.saturating_sub(from);
    let cached = || {
        log.read_cached(from, tail, CAUGHT_UP_BYTES)
            .map_or(0, |entries| entries.len() as u64)
    };
    lag == 0 || (lag <= CAUGHT_UP_LAG && cached() == lag)
}

#[derive(Clone)]
pub struct ReplicaStatusWatch(watch::Receiver<Option<RaftServerMetrics<TypeConfig>>>);

impl ReplicaStatusWatch {
    /// Follows openraft's metrics until Raft stops. It leaves out the time of the last contact,
    /// which would wake every watcher at every request of the leader.
    fn start(mut metrics: types::RaftRoleReceiver) -> Self {
        let (changes, receiver) = watch::channel(None);
        tokio::spawn(async move {
            while metrics.changed().await.is_ok() {
                let mut now = metrics.borrow_watched().clone();
                now.last_leader_contact = None;
                if changes.borrow().as_ref() != Some(&now) {
                    changes.send_replace(Some(now));
                }
            }
        });
        ReplicaStatusWatch(receiver)
    }

    /// False when Raft has stopped.
    pub async fn changed(&mut self) -> bool {
        self.0.changed().await.is_ok()
    }
}

/// Why a command or a change of membership did not succeed on this node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RaftCommandError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The command may or may not have been executed.
    #[error("outcome unknown: {0}")]
    Unknown(String),
}

/// Finds the last membership below `position`, whether or not it is committed, and returns its
/// voter sets (several during a joint consensus). The result is empty if no membership is known. Used
/// while a log is damaged and its group cannot run yet. `versions` are the log's stored copies of
/// the state and the membership; the search begins at the last one below `position`. `read(from)`
/// returns the next entries starting at `from`, and a list of unreadable positions.
pub fn voters_below(
    position: u64,
    versions: &[ReplicatedStateRecord],
    read: impl Fn(u64) -> (Vec<LogEntry>, Vec<u64>),
) -> io::Result<Vec<BTreeSet<u64>>> {
    let version = versions
        .iter()
        .rev()
        .find(|version| version.at.position < position);
    let mut voters = match version {
        Some(version) => state_machine::voters_of(&version.bytes)?,
        None => Vec::new(),
    };
    let mut at = version.map_or(0, |version| version.at.position + 1);
    while at < position {
        let (entries, unread) = read(at);
        if let Some(unread) = unread.first() {
            return Err(io::Error::other(format!(
                "the entry at {unread} cannot be read"
            )));
        }
        let Some(last) = entries.last() else { break };
        at = last.id.position + 1;
        for entry in entries
            .into_iter()
            .filter(|entry| entry.kind == EntryKind::Membership)
        {
            if let EntryPayload::Membership(membership) = types::entry(entry)?.payload {
                voters = membership.get_joint_config().clone();
            }
        }
    }
    Ok(voters)
}

fn command_error(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> RaftCommandError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            forwarded(&forward).into()
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            Refusal::new(RefusalReason::ChangeUnderWay, error.to_string()).into()
        }
        RaftError::APIError(ClientWriteError::PreconditionFailed(error)) => {
            Refusal::new(RefusalReason::ChangeUnderWay, error.to_string()).into()
        }
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(why)) => {
            RaftCommandError::Unknown(why.to_string())
        }
        RaftError::Fatal(fatal) => RaftCommandError::Unknown(fatal.to_string()),
    }
}

/// Overrides every openraft setting whose default is wrong for this server, each with its reason.
fn config(group: u64, timing: RaftTiming) -> anyhow::Result<openraft::Config> {
    // Raft's timers fire only at ticks, and a tick may come a little early or late. Shorten the
    // interval by a fifth of a tick, so that a heartbeat is already due at an early tick, and need
    // not wait for the next one.
    let heartbeat = timing.heartbeat_ms - crate::config::TICK.as_millis() as u64 / 5;
    let config = openraft::Config {
        cluster_name: format!("journal-{group}"),
        heartbeat_interval: heartbeat,
        // openraft takes the longest timeout for its lease, too. Its timer would therefore make
        // every start and every split vote take seconds, so `election_timer.rs` replaces it.
        enable_elect: false,
        election_timeout_min: timing.lease_ms() - 1,
        election_timeout_max: timing.lease_ms(),
        // Skip the heartbeat after recent replication, because replication also shows that the
        // leader is alive.
        heartbeat_min_interval: Some(heartbeat),
        // A node that was cut off must not depose the leader when it returns.
        enable_pre_vote: Some(true),
        // Followers learn of entries at once, not at the end of openraft's event loop iteration.
        broadcast_submitted_on_append: Some(true),
        // openraft never purges by itself. The log is purged only after a trim.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1,
        // The log store also limits each request by bytes.
        max_payload_entries: 4096,
        backoff: Some("10ms 20ms ...500ms".to_owned()),
        ..openraft::Config::default()
    };
    Ok(config.validate()?)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use journal_log::disk::fault::FaultDisk;
    use journal_log::{self, LogEntry, LogId, LogOptions, OpenedLog, OwnerIds};

    #[test]
    fn lag_is_measured_in_bytes_and_entries() {
        let ids = OwnerIds {
            cluster: 1,
            node: 1,
            group: 1,
        };
        let opened = journal_log::open(
            FaultDisk::new(7).mount(),
            Path::new("/1"),
            ids,
            LogOptions::default(),
        );
        let Ok(OpenedLog::Ready { log, .. }) = opened else {
            panic!("an empty disk is not damaged")
        };
        let entry = |at| {
            LogEntry::new(
                LogId::new(1, at),
                EntryKind::Entry,
                vec![7; CAUGHT_UP_BYTES / 9],
            )
        };
        log.append((0..10).map(entry).collect(), Box::new(|_| ()));
        let little = |from| is_lag_small(&log, from, 10);
        assert_eq!(
            [11, 10, 9, 2, 1].map(little),
            [true, true, true, true, false]
        );
        assert!(!is_lag_small(&log, 0, CAUGHT_UP_LAG + 1));
    }

    #[test]
    fn openraft_settings_with_unsuitable_defaults_are_set() {
        let timing = RaftTiming {
            heartbeat_ms: 200,
            election_ms_min: 500,
            election_ms_max: 1000,
        };
        let config = config(1, timing).unwrap();
        assert_eq!(
            config.quorum_loss_probe_interval, None,
            "a follower that returns would wait for its entries"
        );
        assert!(!config.enable_elect, "two timers would call elections");
        assert_eq!(config.election_timeout_max, 4000, "this is the lease");
        assert_eq!(
            config.enable_pre_vote,
            Some(true),
            "without it, a node that was cut off deposes the leader"
        );
        assert_eq!(
            config.broadcast_submitted_on_append,
            Some(true),
            "followers would receive entries late"
        );
        assert!(
            matches!(config.snapshot_policy, SnapshotPolicy::Never),
            "openraft would purge untrimmed entries"
        );
        assert!(
            config.heartbeat_interval < timing.heartbeat_ms,
            "a heartbeat could miss its tick"
        );
    }
}
