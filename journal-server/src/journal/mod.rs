//! One group on this node: a journal, or the catalogue. Combines the group's log with its Raft
//! replica, and offers the client operations: append, tail, check the tail, trim, close.
//!
//! Owns the group's tasks; holds no state of its own beyond handles. Nothing here depends on the
//! wire protocol.

mod append;
mod check;
mod closing;
mod condition;
mod engine;
mod intake;
pub(crate) mod leadership;
mod marks;
mod read_from;
pub mod repair;
mod shared;
pub(crate) mod successor;
mod tail;
#[cfg(test)]
pub(crate) mod test_group;

pub use append::{AppendStream, ClientEntry};
pub use intake::IntakePolicy;
pub use leadership::Leadership;
pub use read_from::ReadStartPoint;
pub use repair::ScrubPace;
pub use shared::{
    GroupLimits, NODE_INFLIGHT_BYTES, NodeAdmission, RINGS_MAX, SharedGroupResources,
};
pub use tail::{CommittedRun, TailCursor, TailEnd};

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use journal_client::Backoff;
use parking_lot::Mutex;
use proto::{JournalId, NodeId};
use tokio::sync::{RwLock, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::identity;
use crate::journal::engine::LogWithWorkers;
use crate::journal::repair::HoleFiller;
use crate::journal::successor::SuccessorCandidates;
use crate::process::fatal::{ExitReason, FatalCause};
use crate::raft::progress::{CommitProgressTracker, ReadablePositions};
use crate::raft::{
    self, ConfirmedTail, RaftCommandError, RaftReplica, RaftRole, ReplicaParts, ReplicaStatus,
};
use crate::refusal::{self, Refusal, RefusalReason};
use crate::state::{CommandOutcome, ControlCommand, GroupMember, GroupState};
use journal_log::{self, Log, LogOptions, LogWriter, OpenedLog, OwnerIds, SegmentKeeper};

pub struct RaftGroup {
    id: u64,
    replica: Arc<RaftReplica>,
    progress: Arc<CommitProgressTracker>,
    shared: Arc<SharedGroupResources>,
    leadership: leadership::LeadershipHandle,
    checks: check::QuorumTailCheckHandle,
    follower_checks: check::QuorumTailCheckHandle,
    /// These have rounds of their own, because those of `checks` may all be waiting for a disk.
    no_wait_checks: check::QuorumTailCheckHandle,
    intake: Mutex<IntakePolicy>,
    /// The label `journal` of the group's metrics.
    metrics_label: String,
    /// Number of client messages that have at least one entry which Raft has received but not
    /// decided yet.
    undecided: Arc<AtomicU64>,
    /// Keeps client entries from following the closing entry: see `closing.rs`.
    proposals: Arc<RwLock<()>>,
    /// Orders conditional appends against all others: see `condition.rs`.
    activity: Mutex<condition::AppendConflictCounters>,
    /// When this node last gave client entries to Raft.
    appended: Mutex<Option<Instant>>,
    stages: append::AppendStageTimers,
    /// Cancelled when this group is closed or the node stops.
    stop: CancellationToken,
    engine: LogWithWorkers,
    hole_filler: Arc<HoleFiller>,
}

/// Those parts of a group that can fail to start.
struct Running {
    replica: Arc<RaftReplica>,
    progress: Arc<CommitProgressTracker>,
    hole_filler: Arc<HoleFiller>,
}

/// Lets the caller of [`RaftGroup::open`] cancel the call, and learn what the call is waiting for.
pub struct GroupOpenControl<'a> {
    /// Cancels the call while it waits for a repair.
    pub give_up: &'a CancellationToken,
    /// Called with the reason why the call waits.
    pub on_wait: &'a repair::WaitReasonCallback,
}

impl RaftGroup {
    /// Opens the group from its directory, which is created if it does not exist. If the group is
    /// new and this node is among `voters`, this node initialises the group with these voters.
    /// Members that join later never initialise it. A damaged log is repaired first, however long
    /// that takes. After an error no task of the group is left running. `options` configures the
    /// group's log, and `genesis` is the replicated state of a new group. `lost` receives the ids
    /// of followers that lost entries which they had acknowledged.
    pub async fn open(
        shared: Arc<SharedGroupResources>,
        id: u64,
        mut options: LogOptions,
        genesis: GroupState,
        voters: BTreeMap<u64, GroupMember>,
        lost: mpsc::Sender<u64>,
        opening: GroupOpenControl<'_>,
    ) -> anyhow::Result<Arc<RaftGroup>> {
        loop {
            let (log, writer, keeper) = open_log(&shared, id, &options, &opening).await?;
            // Record the group in the node file. If the group's directory is missing at a later
            // start, the node then knows that the log was lost, and that the group is not new.
            shared.identity.note_opened(JournalId(id)).await?;
            let engine = LogWithWorkers::start(&shared, id, log, writer, keeper).await?;
            let stop = shared.stop.child_token();
            let genesis = genesis.clone();
            let voters = voters.clone();
            let lost = lost.clone();
            match RaftGroup::run(&shared, id, genesis, voters, lost, &engine, stop.clone()).await {
                Ok(running) => {
                    let label = options
                        .metrics_label
                        .map_or_else(|| id.to_string(), str::to_owned);
                    return Ok(RaftGroup::assemble(
                        shared, id, label, running, engine, stop,
                    ));
                }
                Err(error) => {
                    let damaged = !engine.log.holes().is_empty();
                    stop.cancel();
                    engine.close().await;
                    // When a log is opened, recovery may trust a segment's footer and skip its
                    // frames. Raft is then the first to find damage in that segment, and fails to
                    // start. If no peer can repair the damaged frame, the log may have to be
                    // truncated there, and only the repair in `open_log` can do that. So open the
                    // log again and read every frame, so that `open_log` finds the damage.
                    if !damaged || options.read_all {
                        return Err(error);
                    }
                    let journal = &*options.name;
                    tracing::warn!(
                        journal,
                        "Raft found damage at its start, reopening with a full scan: {error:#}"
                    );
                    options.read_all = true;
                }
            }
        }
    }

    async fn run(
        shared: &Arc<SharedGroupResources>,
        id: u64,
        genesis: GroupState,
        voters: BTreeMap<u64, GroupMember>,
        lost: mpsc::Sender<u64>,
        engine: &LogWithWorkers,
        stop: CancellationToken,
    ) -> anyhow::Result<Running> {
        let log = engine.log.clone();
        let progress = Arc::new(CommitProgressTracker::new(genesis.start()));
        let is_founder =
            log.last().is_none() && log.vote().is_none() && voters.contains_key(&shared.node());
        let begins_later = genesis.start() > 1;
        if is_founder && begins_later {
            raft::begin_log(&log, &genesis, &voters).await?;
        }
        let parts = ReplicaParts {
            group: id,
            node: shared.node(),
            log: log.clone(),
            progress: progress.clone(),
            offload: shared.offload(),
            peers: shared.peers.clone(),
            genesis,
            timing: shared.timing,
            lost,
        };
        // Start the hole filler before Raft, because a read that meets a hole waits until the hole
        // is filled, and Raft reads the log while it starts.
        let hole_filler = HoleFiller::new(shared, id, log, progress.clone());
        shared.tasks.spawn(hole_filler.clone().run(stop));
        let replica = Arc::new(RaftReplica::start(parts).await?);
        hole_filler.set_replica(replica.clone());
        shared.peers.forks().add(&replica);
        if is_founder
            && !begins_later
            && let Err(error) = replica.initialize(voters).await
        {
            replica.shutdown().await;
            return Err(error);
        }
        Ok(Running {
            replica,
            progress,
            hole_filler,
        })
    }

    fn assemble(
        shared: Arc<SharedGroupResources>,
        id: u64,
        metrics_label: String,
        running: Running,
        engine: LogWithWorkers,
        stop: CancellationToken,
    ) -> Arc<RaftGroup> {
        let Running {
            replica,
            progress,
            hole_filler,
        } = running;
        let (leadership, leadership_task) = leadership::new(
            metrics_label.clone(),
            replica.clone(),
            progress.clone(),
            shared.timing,
            stop.clone(),
        );
        let (checks, check_task) = check::new(
            replica.clone(),
            // Give up before the client discards its call, so that it keeps this leader.
            |it| async move { it.check_tail(journal_client::LONG_DEADLINE * 3 / 4).await },
            stop.clone(),
        );
        let (no_wait_checks, no_wait_check_task) = check::new(
            replica.clone(),
            |it| async move { it.check_tail(Duration::ZERO).await },
            stop.clone(),
        );
        let (follower_checks, follower_check_task) = check::new(
            replica.clone(),
            |it| async move { it.check_tail_as_follower().await },
            stop.clone(),
        );
        shared.tasks.spawn(leadership_task);
        shared.tasks.spawn(check_task);
        shared.tasks.spawn(follower_check_task);
        shared.tasks.spawn(no_wait_check_task);
        let watched = replica.clone();
        let admission = shared.admission.clone();
        let watch_leader = async move {
            let reluctance = || admission.reluctance();
            tokio::join!(
                biased;
                watched.elect_first_leader(reluctance),
                watched.watch_leader(reluctance),
                watched.run_election_timer(),
                watched.pause_heartbeats_without_quorum(),
            );
        };
        shared
            .tasks
            .spawn(stop.clone().run_until_cancelled_owned(watch_leader));
        shared.tasks.spawn(follow_trims(
            replica.clone(),
            progress.clone(),
            stop.clone(),
        ));
        shared.tasks.spawn(note_members(
            shared.clone(),
            id,
            replica.clone(),
            progress.clone(),
            stop.clone(),
        ));
        shared.tasks.spawn(repair::scrub(
            shared.clone(),
            engine.log.clone(),
            stop.clone(),
        ));
        shared.tasks.spawn(report_failure(
            engine.log.clone(),
            shared.failed.clone(),
            stop.clone(),
        ));
        shared
            .tasks
            .spawn(report_stop(shared.clone(), replica.clone(), stop.clone()));
        Arc::new(RaftGroup {
            id,
            replica,
            progress,
            leadership,
            checks,
            follower_checks,
            no_wait_checks,
            intake: Mutex::default(),
            undecided: Arc::new(AtomicU64::new(0)),
            proposals: Arc::default(),
            activity: Mutex::default(),
            appended: Mutex::default(),
            stages: append::AppendStageTimers::of(&metrics_label),
            metrics_label,
            shared,
            stop,
            engine,
            hole_filler,
        })
    }

    pub fn id(&self) -> u64 {
        self.id
    }

    /// The journal's name in log lines.
    pub fn name(&self) -> &str {
        self.engine.log.name()
    }

    pub fn replica(&self) -> &Arc<RaftReplica> {
        &self.replica
    }

    pub fn progress(&self) -> ReadablePositions {
        self.progress.get()
    }

    pub fn status(&self) -> ReplicaStatus {
        self.replica.status()
    }

    /// Whether this node leads, and may serve appends and tail checks.
    pub fn leadership(&self) -> Leadership {
        self.leadership.get()
    }

    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.watch()
    }

    /// The current term, if this node leads and can transfer its leadership. This includes a leader
    /// whose replicated state is frozen, because it met an entry above its feature level. Such a
    /// leader serves no clients, but can still transfer.
    pub fn transferable_term(&self) -> Option<u64> {
        match self.leadership() {
            Leadership::Leading { term } => Some(term),
            Leadership::Not(_) if self.replica.frozen().is_some() => Some(self.status())
                .filter(|status| status.role == RaftRole::Leader)
                .map(|status| status.term),
            Leadership::Transferring(_) | Leadership::Not(_) => None,
        }
    }

    pub fn limits(&self) -> GroupLimits {
        self.shared.limits
    }

    /// Whether the replica stopped by itself and may be opened again. This is true in two cases.
    /// Either damage stopped the replica, and the damage is repaired now. Or the replica stopped
    /// because reads failed for too long, although the log has no holes. In both cases no known
    /// damage is left, so the reopened replica is expected to keep running. After a failed write,
    /// the process must be restarted instead.
    pub fn is_to_be_reopened(&self) -> bool {
        let log = self.replica.log();
        let stopped = self.replica.status().role == RaftRole::Stopped && !self.stop.is_cancelled();
        self.hole_filler.recovered()
            || (stopped && log.holes().is_empty() && log.failed().is_none())
    }

    pub fn set_intake(&self, intake: IntakePolicy) {
        *self.intake.lock() = intake;
    }

    pub fn intake(&self) -> IntakePolicy {
        *self.intake.lock()
    }

    pub fn metrics_label(&self) -> &str {
        &self.metrics_label
    }

    /// Whether this node has admitted an entry in the last minute. `journal delete` takes that as a
    /// sign of use.
    pub fn appended_recently(&self) -> bool {
        self.appended_ago()
            .is_some_and(|ago| ago < Duration::from_secs(60))
    }

    /// The time since this node last admitted an entry.
    pub fn appended_ago(&self) -> Option<Duration> {
        self.appended.lock().map(|at| at.elapsed())
    }

    /// The linearizable tail (ReadIndex). Concurrent callers share one quorum round.
    pub async fn check_tail(&self) -> Result<ConfirmedTail, Refusal> {
        self.check_tail_by(&self.checks).await
    }

    /// Like [`RaftGroup::check_tail`], but refuses with `Syncing` instead of waiting for a disk.
    pub async fn check_tail_without_waiting(&self) -> Result<ConfirmedTail, Refusal> {
        self.check_tail_by(&self.no_wait_checks).await
    }

    async fn check_tail_by(
        &self,
        checks: &check::QuorumTailCheckHandle,
    ) -> Result<ConfirmedTail, Refusal> {
        drop(self.hold_open()?);
        if let Leadership::Not(refusal) | Leadership::Transferring(refusal) = self.leadership() {
            return Err(refusal);
        }
        let tail = checks.check_tail().await?;
        drop(self.hold_open()?);
        Ok(tail)
    }

    /// Like [`RaftGroup::check_tail`], but a follower answers, too, if it and the leader are a
    /// majority.
    pub async fn check_tail_anywhere(&self) -> Result<ConfirmedTail, Refusal> {
        match self.check_tail().await {
            Err(refusal) if refusal.reason == RefusalReason::NotLeader => {
                self.follower_checks.check_tail().await
            }
            answer => answer,
        }
    }

    /// The leader's half of a follower's tail check.
    pub fn tail_for(
        &self,
        follower: u64,
    ) -> Result<proto::peer::LeaderTailReply, raft::PeerRequestError> {
        // While the guard lives, the closing entry is not in the log, so it is below neither tail
        // of the reply.
        let _open = self.hold_open()?;
        match self.leadership() {
            Leadership::Leading { .. } => self.replica.tail_for(follower),
            Leadership::Not(refusal) | Leadership::Transferring(refusal) => Err(refusal.into()),
        }
    }

    /// Executes a control command as the leader.
    pub async fn command(
        &self,
        command: &ControlCommand,
    ) -> Result<CommandOutcome, RaftCommandError> {
        if let Leadership::Not(refusal) = self.leadership() {
            return Err(refusal.into());
        }
        let needed = command.level();
        let level = self.shared.level.load(Ordering::Relaxed);
        if needed > level {
            // A member that does not know the command would stop applying entries.
            let message = format!(
                "this needs feature level {needed}, and the cluster is at {level}: upgrade all nodes"
            );
            return Err(Refusal::new(RefusalReason::NotReady, message).into());
        }
        let outcome = self.replica.command(command).await?;
        if let (CommandOutcome::Refused(_), Some(frozen)) = (&outcome, self.replica.frozen()) {
            // This node has met an entry above its feature level, and executes no commands any more
            // (its state is frozen). So its refusal is not the real outcome: the other members may
            // execute the command.
            return Err(RaftCommandError::Unknown(frozen));
        }
        match outcome {
            CommandOutcome::Refused(refused) => {
                let reason = match &refused {
                    crate::state::CommandRefused::NoSuchJournal => RefusalReason::NoSuchJournal,
                    crate::state::CommandRefused::Exists
                    | crate::state::CommandRefused::OtherHolder => RefusalReason::Exists,
                    crate::state::CommandRefused::Closed => RefusalReason::Closed,
                    crate::state::CommandRefused::ChangeUnderWay(_)
                    | crate::state::CommandRefused::OtherCheckpoint(_) => {
                        RefusalReason::ChangeUnderWay
                    }
                    crate::state::CommandRefused::OtherMembers => RefusalReason::NotReady,
                    crate::state::CommandRefused::Invalid(_) => RefusalReason::Invalid,
                };
                Err(Refusal::new(reason, refused.to_string()).into())
            }
            outcome => Ok(outcome),
        }
    }

    /// Whether the quota or the disks refuse ordinary entries.
    fn is_full(&self) -> bool {
        let written_bytes = || self.replica.log().written_bytes();
        self.intake().is_over_quota(written_bytes) || self.shared.admission.admit(false, 0).is_err()
    }

    /// Trims the entries below `before`. Returns the new start.
    pub async fn trim(&self, before: u64) -> Result<u64, RaftCommandError> {
        let ConfirmedTail { start, tail, .. } = self.check_tail().await?;
        if before > tail {
            let message = format!("cannot trim before {before}: the tail is {tail}");
            return Err(Refusal::new(RefusalReason::Invalid, message).into());
        }
        // A trim must work on a full journal, so it needs no admission. But each one is an entry,
        // so trims that delete nothing would pass the quota and fill the disk.
        if before <= start && self.is_full() {
            return Ok(start);
        }
        match self.command(&ControlCommand::Trim { before }).await? {
            CommandOutcome::Trimmed { start } => Ok(start),
            other => Err(RaftCommandError::Unknown(format!(
                "unexpected result of the trim: {other:?}"
            ))),
        }
    }

    /// Transfers the leadership to `to`, or to the follower that holds most of the log. The target
    /// must pass `may_lead` and hold enough of the log. This node stops proposing entries, waits
    /// until all proposed entries are committed, then asks the target to take over. Meanwhile new
    /// entries are refused with `Moved`. Returns the new leader, which may be another node if the
    /// target did not take over within a heartbeat interval.
    pub async fn transfer(
        &self,
        to: Option<u64>,
        may_lead: impl Fn(u64) -> bool,
    ) -> Result<u64, Refusal> {
        let status = self.status();
        let Some(term) = self.transferable_term() else {
            return Err(refusal::not_leader(
                status.leader.map(|(_, member)| member.address),
            ));
        };
        let mut voters = status.configs.last().cloned().unwrap_or_default();
        voters.retain(|id| {
            *id != self.shared.node() && !self.replica.acknowledged().is_quarantined(*id)
        });
        let last = self.replica.log().last().map_or(0, |last| last.position);
        let candidates = SuccessorCandidates {
            voters,
            matched: status.matched.clone(),
            last,
        };
        let is_preferred = |node| may_lead(node) && !self.shared.admission.leads_last(node);
        let target = candidates
            .successor(to, is_preferred)
            .or_else(|_| candidates.successor(to, &may_lead))?;
        let address = status
            .nodes
            .get(&target)
            .map(|member| self.shared.peers.located(target, member.clone()).address);

        let Some(_transfer) = self.leadership.begin_transfer(refusal::moved(address)) else {
            return Err(Refusal::new(
                RefusalReason::NotReady,
                "another transfer of this leadership is under way",
            ));
        };
        let drained = async {
            let mut progress_changes = self.progress.watch();
            while self.undecided.load(Ordering::Acquire) > 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            let last = self.replica.log().last().map_or(0, |last| last.position);
            drop(
                progress_changes
                    .wait_for(|progress| progress.tail > last)
                    .await,
            );
        };
        if tokio::time::timeout(Duration::from_secs(2), drained)
            .await
            .is_err()
        {
            return Err(refusal::no_quorum());
        }
        let mut changes = self.replica.watch_status();
        let moved = async {
            loop {
                let now = self.status();
                if now.term > term && now.role != RaftRole::Leader && now.leader.is_some() {
                    return now.leader.map(|(id, _)| id);
                }
                if !changes.changed().await {
                    return None;
                }
            }
        };
        // openraft cannot cancel a transfer: from here on this leader accepts no entries and sends
        // no heartbeats. So if the target is down or refuses, ask the other voters to take over.
        // One of them would win the next election anyway, and asking is faster.
        let ask_all = async {
            for node in [target]
                .into_iter()
                .chain(candidates.fallbacks(target, &may_lead))
            {
                let now = self.status();
                if now.term > term || self.replica.transfer_to(node).await.is_err() {
                    break;
                }
                // A candidate asks for votes only after its own is synced. On slow disks, a second
                // candidate would begin before that, and split the vote.
                let interval = Duration::from_millis(self.shared.timing.heartbeat_ms);
                let next = tokio::time::Instant::now() + interval;
                tokio::time::sleep(interval / 4).await;
                if self.replica.has_voted_after(node, term).await {
                    break;
                }
                tokio::time::sleep_until(next).await;
            }
            tokio::time::sleep(Duration::from_secs(3)).await;
        };
        tokio::select! {
            biased;
            Some(leader) = moved => Ok(leader),
            () = ask_all => Err(Refusal::new(RefusalReason::NotReady, "no other node took over in time")),
        }
    }

    /// Stops the group on this node. Its files stay. Once this returns, no task or thread of the
    /// group uses them any more, and the log's writer has recorded in the log that it stopped
    /// cleanly (unless the disk failed).
    pub async fn close(&self) {
        self.stop.cancel();
        self.replica.shutdown().await;
        self.engine.close().await;
    }
}

/// Opens the log in the group's directory, and repairs it first if it is damaged.
async fn open_log(
    shared: &Arc<SharedGroupResources>,
    id: u64,
    options: &LogOptions,
    opening: &GroupOpenControl<'_>,
) -> anyhow::Result<(Log, LogWriter, SegmentKeeper)> {
    let dir = shared.identity.group_dir(JournalId(id));
    let ids = OwnerIds {
        cluster: shared.cluster(),
        node: shared.node(),
        group: id,
    };
    // If a journal that was opened here before has no log, its disk was lost. Never replace the
    // lost log with a new one, because a voter with an empty log would have forgotten its votes and
    // acknowledgements.
    let create = !shared.identity.file().groups.contains_key(&JournalId(id));
    let fs = shared.env.fs.clone();
    let options = LogOptions {
        create,
        ..options.clone()
    };
    let open = move || journal_log::open(fs, &dir, ids, options).map_err(std::io::Error::from);
    let mut opened = shared.offload().run(open).await?;
    loop {
        match opened {
            OpenedLog::Ready {
                log,
                writer,
                keeper,
                ..
            } => return Ok((log, writer, keeper)),
            OpenedLog::Damaged(damaged) => {
                opened =
                    repair::before_start(shared, id, damaged, opening.give_up, opening.on_wait)
                        .await?;
            }
        }
    }
}

/// Applies trims to this node's log. Whenever a trim moves the journal's start, this task takes a
/// Raft snapshot there and purges the entries below the start.
async fn follow_trims(
    replica: Arc<RaftReplica>,
    progress: Arc<CommitProgressTracker>,
    stop: CancellationToken,
) {
    let mut progress_changes = progress.watch();
    let mut done = 0;
    // Log the same error only once, because a failed purge is retried every second, and damage at
    // the trim point can make it fail until the next trim.
    let mut last_error = String::new();
    loop {
        let start = progress_changes.borrow_and_update().start;
        if start > done {
            match replica.purge_below(start).await {
                Ok(()) => done = start,
                Err(error) if error.to_string() == last_error => {}
                Err(error) => {
                    tracing::warn!(
                        journal = replica.log().name(),
                        "purge delayed: snapshot at the trim point not available yet: {error}"
                    );
                    last_error = error.to_string();
                }
            }
        }
        let trimmed = async {
            if start > done {
                tokio::time::sleep(Duration::from_secs(1)).await
            } else {
                drop(
                    progress_changes
                        .wait_for(|progress| progress.start > done)
                        .await,
                )
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            () = trimmed => {}
        }
    }
}

/// Writes the group's committed members into the node file whenever they change. A damaged log is
/// repaired before the group runs, when Raft cannot name the members yet. So the repair reads from
/// the node file whom to ask for entries.
async fn note_members(
    shared: Arc<SharedGroupResources>,
    id: u64,
    replica: Arc<RaftReplica>,
    progress: Arc<CommitProgressTracker>,
    stop: CancellationToken,
) {
    let mut changes = replica.watch_status();
    let mut progress_changes = progress.watch();
    let mut backoff = Backoff::RESTART;
    let mut pause = Duration::ZERO;
    loop {
        let status = replica.status();
        let committed = async {
            // Wait until this membership is committed, because `status` shows a membership as soon
            // as it is in the log.
            if let Some(at) = status.members_at {
                drop(
                    progress_changes
                        .wait_for(|progress| progress.tail > at)
                        .await,
                );
            }
            tokio::time::sleep(pause).await;
        };
        let changed = tokio::select! {
            biased;
            () = stop.cancelled() => return,
            changed = changes.changed() => Some(changed),
            () = committed => None,
        };
        match changed {
            Some(true) => continue,
            Some(false) => return,
            None => {}
        }
        let voters = |node: &u64| status.configs.iter().any(|config| config.contains(node));
        let member = |(node, member): (&u64, &GroupMember)| identity::NodeFileMember {
            node_id: NodeId(*node),
            name: member.name.clone(),
            address: member.address.clone(),
            voter: voters(node),
            kind: member.kind,
        };
        let members: Vec<identity::NodeFileMember> = status.nodes.iter().map(member).collect();
        if !members.is_empty()
            && let Err(error) = shared.identity.note_members(JournalId(id), members).await
        {
            let journal = replica.log().name();
            tracing::warn!(
                journal,
                "the members could not be noted in the node file: {error}"
            );
            pause = backoff.next_delay();
            continue;
        }
        backoff.reset();
        pause = Duration::ZERO;
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            changed = changes.changed() => if !changed { return },
        }
    }
}

/// Reports a failed write or sync of the log, which makes the whole node exit.
async fn report_failure(
    log: journal_log::Log,
    failed: mpsc::Sender<FatalCause>,
    stop: CancellationToken,
) {
    if let Some(why) = stop.run_until_cancelled(log.failure()).await {
        drop(failed.try_send(FatalCause {
            exit: ExitReason::FailedDisk,
            why,
        }));
    }
}

/// Waits until this replica has stopped by itself. Then makes the node recheck its groups, so that
/// the node can open the group again.
async fn report_stop(
    shared: Arc<SharedGroupResources>,
    replica: Arc<RaftReplica>,
    stop: CancellationToken,
) {
    let mut changes = replica.watch_status();
    let stopped =
        async { while replica.status().role != RaftRole::Stopped && changes.changed().await {} };
    if stop.run_until_cancelled(stopped).await.is_some() {
        shared.recheck_groups.notify_one();
    }
}
