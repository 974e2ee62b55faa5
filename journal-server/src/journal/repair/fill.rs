//! Repairs a running log while it is in use: holes are filled from the other members. If that takes
//! too long, the group stops on this node, because a replica that cannot read its log must not
//! continue to lead or vote.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use journal_client::Backoff;
use proto::Trouble;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::ask::{self, RepairSource};
use crate::journal::SharedGroupResources;
use crate::journal::repair::registry::{RepairRegistryGuard, RepairRegistryLog};
use crate::raft::progress::CommitProgressTracker;
use crate::raft::reading::READ_TIMEOUT;
use crate::raft::{RaftReplica, RaftRole};
use journal_log::{Error, Hole, Log, LogEntry};

/// Interval at which the damaged frames are read from the disk again, in case they have become
/// readable.
const RECHECK: Duration = Duration::from_secs(3);

/// Fills the holes of one running log.
pub struct HoleFiller {
    shared: Arc<SharedGroupResources>,
    group: u64,
    log: Log,
    progress: Arc<CommitProgressTracker>,
    /// The group's replica. Not set while Raft starts.
    replica: OnceLock<Arc<RaftReplica>>,
    /// Set once the damage for which the group was stopped is repaired.
    recovered: AtomicBool,
}

impl HoleFiller {
    pub fn new(
        shared: &Arc<SharedGroupResources>,
        group: u64,
        log: Log,
        progress: Arc<CommitProgressTracker>,
    ) -> Arc<HoleFiller> {
        Arc::new(HoleFiller {
            shared: shared.clone(),
            group,
            log,
            progress,
            replica: OnceLock::new(),
            recovered: AtomicBool::new(false),
        })
    }

    /// Sets the replica that is stopped if a hole cannot be filled in time.
    pub fn set_replica(&self, replica: Arc<RaftReplica>) {
        // Cannot fail, because the group calls this only once.
        let _ = self.replica.set(replica);
    }

    /// Whether the group was stopped for damage that is repaired now, so that it may be opened
    /// again.
    pub fn recovered(&self) -> bool {
        self.recovered.load(Ordering::Acquire)
    }

    pub fn run(self: Arc<Self>, stop: CancellationToken) -> impl Future<Output = ()> + Send {
        // Register the log before the task is first polled, so that peers can ask for entries at
        // once.
        let registration = self
            .shared
            .repairs
            .register(self.group, RepairRegistryLog::Running(self.log.clone()));
        async move {
            let _: &RepairRegistryGuard = &registration;
            stop.run_until_cancelled(self.keep_filling()).await;
        }
    }

    async fn keep_filling(&self) {
        let mut holes = self.log.watch_holes();
        loop {
            if holes.wait_for(|count| *count > 0).await.is_err() {
                return;
            }
            if self.fill_all().await {
                break;
            }
        }
        self.recovered.store(true, Ordering::Release);
        self.shared.recheck_groups.notify_one();
    }

    /// Fills holes until there are none. Returns true if the repair took so long that the group
    /// stopped meanwhile.
    async fn fill_all(&self) -> bool {
        let journal = self.log.name();
        let check = self.shared.health.check(format!("entries of {journal}"));
        let mut deadline = Instant::now() + READ_TIMEOUT;
        let mut stopped = false;
        let mut backoff = Backoff::CALL;
        let mut checked = Instant::now();
        let mut why = String::new();
        loop {
            if !self.is_needed() {
                deadline = Instant::now() + READ_TIMEOUT;
            }
            if stopped {
                why = self.round().await
            } else {
                match tokio::time::timeout_at(deadline, self.round()).await {
                    Ok(waits) => why = waits,
                    // A peer took longer to answer than readers may wait.
                    Err(_) if why.is_empty() => why = self.describe_unanswered(),
                    Err(_) => {}
                }
            }
            if self.log.holes().is_empty() {
                // Check the replica, too: a read that waited for the hole may have timed out just
                // before the repair, which also stops the replica.
                return stopped
                    || self
                        .replica
                        .get()
                        .is_some_and(|replica| replica.status().role == RaftRole::Stopped);
            }
            if Instant::now() >= deadline && !stopped && self.is_needed() {
                stopped = true;
                tracing::error!(
                    trouble = %Trouble::DAMAGED,
                    journal,
                    "stopped: damage that no other node has repaired: {why}"
                );
                if let Some(replica) = self.replica.get() {
                    replica.shutdown().await;
                }
            }
            if stopped {
                check.not_ready(
                    Trouble::DAMAGED,
                    format!("{journal}: stopped, and waiting for peers: {why}"),
                )
            } else {
                check.degraded(
                    Trouble::DAMAGED,
                    format!("{journal}: being repaired: {why}"),
                )
            }
            let wake = Instant::now() + backoff.next_delay();
            tokio::time::sleep_until(if stopped { wake } else { wake.min(deadline) }).await;
            if checked.elapsed() >= RECHECK {
                self.recheck().await;
                checked = Instant::now();
            }
        }
    }

    /// Whether the entries of any hole may still be read. Only such a hole stops the group. On a
    /// follower, a hole below the journal's start does not count. The other members cannot fill it,
    /// because they have purged those entries. But the next trim removes the hole, provided that
    /// the log is undamaged at that trim's position. On a leader every hole counts, because a
    /// leader may have to send even trimmed entries to a follower that is far behind. That read
    /// would fail, and would stop the replica without reporting the damage as the cause.
    fn is_needed(&self) -> bool {
        let start = self.progress.get().start;
        let follows = self
            .replica
            .get()
            .is_some_and(|replica| replica.status().role != RaftRole::Leader);
        !follows || self.log.holes().iter().any(|hole| hole.last >= start)
    }

    /// Asks all members once for all missing entries. Returns which holes are still open, and why.
    async fn round(&self) -> String {
        // Wait until the log's writer has finished its queued work (a barrier), because a hole in
        // the newest segment can be repaired only after the writer has moved on to a new segment.
        // Ignore the barrier's result, because the node exits anyway if the writer has failed.
        let (done, written) = oneshot::channel();
        self.log
            .after_durable(Box::new(move |result| drop(done.send(result))));
        let _ = written.await;
        let mut sources = self.sources();
        let mut waits = Vec::new();
        for hole in self.log.holes() {
            if let Some(why) = self.fill(&hole, &mut sources).await {
                waits.push(why);
            }
        }
        waits.join("; ")
    }

    fn describe_unanswered(&self) -> String {
        let holes: Vec<String> = self
            .log
            .holes()
            .iter()
            .map(|hole| format!("{hole} (no member has answered)"))
            .collect();
        holes.join("; ")
    }

    async fn recheck(&self) {
        let log = self.log.clone();
        let recheck = move || log.recheck_blocking().map_err(io::Error::other);
        if let Err(error) = self.shared.offload().run(recheck).await {
            tracing::warn!(
                journal = self.log.name(),
                "rechecking the damage failed: {error}"
            );
        }
    }

    /// Fills a hole from the other members. Returns why it is still open, or None if it is filled.
    async fn fill(&self, hole: &Hole, sources: &mut [RepairSource]) -> Option<String> {
        let mut answers = Vec::new();
        let mut filled = false;
        for source in sources.iter() {
            let offer = |entries: Vec<LogEntry>| {
                let log = self.log.clone();
                async move {
                    let patch = move || match log.patch_blocking(&entries) {
                        Err(Error::Refused { why }) => {
                            Ok(Err(format!("returned entries that do not match: {why}")))
                        }
                        done => done.map(Ok).map_err(io::Error::other),
                    };
                    self.shared
                        .offload()
                        .run(patch)
                        .await
                        .map_err(|error| error.to_string())?
                }
            };
            let answer = ask::ask(&self.shared, self.group, source, hole, offer).await;
            if let Ok(Some((at, chain))) = answer.state.as_ref().map(|state| state.cut)
                && (hole.first..=hole.last).contains(&at.position)
            {
                self.log.note_chain(at, chain);
            }
            answers.push(answer);
            let open = |known: &Hole| (known.segment, known.offset) == (hole.segment, hole.offset);
            filled = !self.log.holes().iter().any(open);
            if filled {
                break;
            }
        }
        ask::move_silent_last(sources, &answers);
        (!filled).then(|| ask::describe_all(&answers, hole))
    }

    /// The members to ask. Once Raft has started, these are the group's current members. Before
    /// that, they are the members in the node file.
    fn sources(&self) -> Vec<RepairSource> {
        let nodes = self
            .replica
            .get()
            .map(|replica| replica.status().nodes)
            .unwrap_or_default();
        let own = self.shared.node();
        let source = |(node, member): (u64, crate::state::GroupMember)| RepairSource {
            node,
            name: member.name,
            address: member.address,
        };
        let sources: Vec<RepairSource> = nodes
            .into_iter()
            .filter(|(node, _)| *node != own)
            .map(source)
            .collect();
        if sources.is_empty() {
            ask::sources(&self.shared, self.group)
        } else {
            sources
        }
    }
}
