//! Leadership: whether this adapter leads the adapters, whether the journal has a leader, and the errors for clients
//! that require a leader.

use std::time::Duration;

use tonic::Status;

use super::{Shared, status};

/// The journal's leader counts as lost if it has not answered for this many election timeouts.
const LEADER_LOST_AFTER: u32 = 3;
/// Interval between checks for a journal leader.
const LEADER_EVERY: Duration = Duration::from_millis(500);
/// If this many checks in a row find no journal leader, the adapter ends the streams that require a leader.
const LEADERLESS_CHECKS: u32 = 5;

impl Shared {
    /// Whether this adapter is the leader of the adapters, which does the work that exactly one adapter must do.
    pub fn leads(&self) -> bool {
        self.view.with_state(|state| Some(&state.leader()) == self.member_id.get())
    }

    /// Whether the journal answered recently, which means that it has a leader.
    pub fn has_leader(&self) -> bool {
        let lost_after = self.config.limits.election_timeout.max(Duration::from_secs(1)) * LEADER_LOST_AFTER;
        self.reads.last_answer().is_some_and(|answer| answer.at.elapsed() < lost_after)
    }

    /// The error for a client that requires a leader when the journal has none. During a failover this is
    /// `status::elsewhere`, which makes the client retry on a standby adapter. Otherwise it is `NO_LEADER`.
    pub(super) fn no_leader(&self) -> Status {
        if self.proposer.is_failed_over() { status::elsewhere() } else { status::NO_LEADER.into() }
    }

    /// Returns once the journal has had no leader for several checks in a row. The caller then ends its stream, if the
    /// client requires a leader. One check is not enough, because a process that has just resumed from a pause has no
    /// recent answer from the journal yet.
    pub(super) async fn leader_lost(&self) {
        let mut checks = tokio::time::interval(LEADER_EVERY);
        checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut failed_checks = 0;
        while failed_checks < LEADERLESS_CHECKS {
            checks.tick().await;
            // A check does not count as failed during a failover, because the failover's drain already ends the
            // streams, and does so gradually instead of all at once.
            failed_checks = if self.has_leader() || self.proposer.is_failed_over() { 0 } else { failed_checks + 1 };
        }
    }
}

/// Whether the caller wants its stream to end when the journal has no leader.
pub(super) fn require_leader<T>(request: &tonic::Request<T>) -> bool {
    request.metadata().get_all("hasleader").iter().any(|value| value == "true")
}
