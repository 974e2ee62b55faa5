//! Whether this node leads the group and may serve clients as its leader.
//!
//! Being Raft's leader is not enough. Until an entry of its own term is committed and applied, a
//! leader knows neither the tail nor whether the journal is closed. And a leader that has not heard
//! from a majority during its lease may be deposed already. An append stream ends as soon as the
//! state is no longer `Leading` with the term in which the stream was opened.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::process::metrics;
use crate::raft::progress::CommitProgressTracker;
use crate::raft::{RaftReplica, RaftRole, RaftTiming, ReplicaStatus};
use crate::refusal::{self, Refusal};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leadership {
    Leading {
        term: u64,
    },
    /// Leading, and about to transfer the leadership: nothing more is given to Raft.
    Transferring(Refusal),
    Not(Refusal),
}

pub(super) struct LeadershipHandle {
    leadership: watch::Receiver<Leadership>,
    transfer: Arc<watch::Sender<Option<Refusal>>>,
}

/// While this guard lives, the group takes no entries.
pub(super) struct TransferGuard(Arc<watch::Sender<Option<Refusal>>>);

impl Drop for TransferGuard {
    fn drop(&mut self) {
        self.0.send_replace(None);
    }
}

impl LeadershipHandle {
    pub fn get(&self) -> Leadership {
        self.leadership.borrow().clone()
    }

    pub fn watch(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Stops the group from taking entries until the returned guard is dropped. Returns None if a
    /// transfer is already under way. Only one transfer may run at a time, because otherwise the
    /// first to end would let entries in again while the second still runs.
    pub fn begin_transfer(&self, why: Refusal) -> Option<TransferGuard> {
        let begun = self.transfer.send_if_modified(|transfer| {
            let free = transfer.is_none();
            if free {
                *transfer = Some(why);
            }
            free
        });
        begun.then(|| TransferGuard(self.transfer.clone()))
    }
}

pub(super) fn new(
    metrics_label: String,
    replica: Arc<RaftReplica>,
    progress: Arc<CommitProgressTracker>,
    timing: RaftTiming,
    stop: CancellationToken,
) -> (LeadershipHandle, impl Future<Output = ()> + Send) {
    let (publish, leadership) = watch::channel(Leadership::Not(refusal::not_leader(None)));
    let transfer = Arc::new(watch::Sender::new(None));
    let changes = metrics::journal_leader_changes_total.series([&metrics_label]);
    let task = follow(
        replica,
        progress,
        timing,
        stop,
        publish,
        transfer.subscribe(),
        changes,
    );
    (
        LeadershipHandle {
            leadership,
            transfer,
        },
        task,
    )
}

async fn follow(
    replica: Arc<RaftReplica>,
    progress: Arc<CommitProgressTracker>,
    timing: RaftTiming,
    stop: CancellationToken,
    publish: watch::Sender<Leadership>,
    mut transfer: watch::Receiver<Option<Refusal>>,
    changes: metrics::Counter,
) {
    let mut last_led = 0;
    let mut status_changes = replica.watch_status();
    let mut progress_changes = progress.watch();
    loop {
        let status = replica.status();
        let now = decide(
            &status,
            replica.frozen(),
            &progress,
            timing,
            transfer.borrow_and_update().clone(),
        );
        let leads = status.role == RaftRole::Leader;
        if status.leader.is_some() && status.term > last_led {
            last_led = status.term;
            changes.increment(1);
        }
        let is_serving = matches!(now, Leadership::Leading { .. });
        publish.send_if_modified(|leadership| {
            let changed = *leadership != now;
            *leadership = now;
            changed
        });
        // A follower waits only for events. A leader also waits for the moment at which it might
        // have lost its quorum.
        let lost = async {
            if leads {
                tokio::time::sleep(until_lost(status.quorum_age_ms, timing)).await
            } else {
                std::future::pending().await
            }
        };
        // A new leader also waits until its first entry is committed and applied.
        let committed = async {
            if leads && !is_serving {
                drop(progress_changes.changed().await)
            } else {
                std::future::pending().await
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => break,
            alive = status_changes.changed() => if !alive { break },
            _ = transfer.changed() => {}
            () = committed => {}
            () = lost => {}
        }
    }
    publish.send_replace(Leadership::Not(refusal::shutting_down()));
}

/// The time until the leader counts its quorum as lost, which happens once the last answer of a
/// majority (`quorum_age_ms`) is older than the lease. If the quorum is lost
/// already, returns the time until the next check. Never zero, because the caller's loop would then
/// starve the other tasks.
fn until_lost(quorum_age_ms: Option<u64>, timing: RaftTiming) -> Duration {
    let left = quorum_age_ms.and_then(|age| (timing.lease_ms() + 1).checked_sub(age));
    Duration::from_millis(left.filter(|left| *left > 0).unwrap_or(timing.heartbeat_ms))
}

fn decide(
    status: &ReplicaStatus,
    frozen: Option<String>,
    progress: &CommitProgressTracker,
    timing: RaftTiming,
    transfer: Option<Refusal>,
) -> Leadership {
    if status.role != RaftRole::Leader {
        let leader = status
            .leader
            .as_ref()
            .map(|(_, member)| member.address.clone());
        return Leadership::Not(refusal::not_leader(leader));
    }
    if let Some(frozen) = frozen {
        // An entry above this node's feature level has frozen the replicated state here. All that
        // this leader can do is transfer its leadership, because a successor may support that
        // level.
        let not_ready = || Leadership::Not(Refusal::new(refusal::RefusalReason::NotReady, frozen));
        return transfer.map_or_else(not_ready, Leadership::Transferring);
    }
    let quorum_age_ms = status.quorum_age_ms.unwrap_or(u64::MAX);
    if progress.get().applied_term != status.term {
        return Leadership::Not(refusal::nothing_committed());
    }
    if quorum_age_ms > timing.lease_ms() {
        return Leadership::Not(refusal::no_quorum());
    }
    match transfer {
        Some(why) => Leadership::Transferring(why),
        None => Leadership::Leading { term: status.term },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use journal_log::LogId;

    #[test]
    fn a_frozen_leader_serves_no_client_and_can_hand_over() {
        let timing = RaftTiming {
            heartbeat_ms: 200,
            election_ms_min: 500,
            election_ms_max: 1000,
        };
        let status = ReplicaStatus {
            role: RaftRole::Leader,
            term: 3,
            quorum_age_ms: Some(0),
            ..ReplicaStatus::default()
        };
        let progress = CommitProgressTracker::new(1);
        progress.committed(LogId::new(3, 7));
        let decide =
            |frozen: Option<String>, transfer| decide(&status, frozen, &progress, timing, transfer);
        let frozen = Some("it needs another level".to_owned());
        let moved = refusal::moved(None);
        assert!(
            matches!(decide(None, None), Leadership::Not(_)),
            "an unapplied entry may close the journal"
        );
        progress.applied(
            LogId::new(3, 7),
            &crate::state::GroupState::Journal(Default::default()),
        );
        assert_eq!(decide(None, None), Leadership::Leading { term: 3 });
        assert!(
            matches!(decide(frozen.clone(), None), Leadership::Not(why) if why.reason == refusal::RefusalReason::NotReady)
        );
        assert_eq!(
            decide(frozen, Some(moved.clone())),
            Leadership::Transferring(moved)
        );
    }

    #[test]
    fn a_second_transfer_does_not_end_the_protection_of_the_first() {
        let (_, leadership) = watch::channel(Leadership::Leading { term: 3 });
        let handle = LeadershipHandle {
            leadership,
            transfer: Arc::default(),
        };
        let first = handle.begin_transfer(refusal::moved(None));
        assert!(first.is_some());
        assert!(handle.begin_transfer(refusal::moved(None)).is_none());
        assert!(
            handle.transfer.borrow().is_some(),
            "the first transfer must still block entries"
        );
        drop(first);
        assert!(handle.transfer.borrow().is_none());
        assert!(handle.begin_transfer(refusal::moved(None)).is_some());
    }

    #[test]
    fn the_leader_sleeps_until_its_quorum_may_be_lost() {
        let timing = RaftTiming {
            heartbeat_ms: 100,
            election_ms_min: 400,
            election_ms_max: 800,
        };
        let rest = |age| until_lost(age, timing).as_millis();
        assert_eq!(
            (rest(Some(0)), rest(Some(300)), rest(Some(4000))),
            (4001, 3701, 1)
        );
        assert_eq!(
            (rest(Some(4001)), rest(Some(5000)), rest(None)),
            (100, 100, 100),
            "a lost quorum is rechecked"
        );
    }
}
