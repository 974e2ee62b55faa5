//! Leadership: the errors for clients that require a leader, when the journal has none.

use std::time::Duration;

use tonic::Status;

use super::{Shared, status};

/// Interval between checks for a journal leader.
const LEADER_EVERY: Duration = Duration::from_millis(500);
/// If this many checks in a row find no journal leader, the adapter ends the streams that require a leader.
const LEADERLESS_CHECKS: u32 = 5;

impl Shared {
    /// The error for a client that requires a leader when the journal has none. During a failover this is
    /// `status::elsewhere`, which makes the client retry on a standby adapter. Otherwise it is `NO_LEADER`.
    pub(super) fn no_leader(&self) -> Status {
        if self.replica.proposer.is_failed_over() { status::elsewhere() } else { status::NO_LEADER.into() }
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
            failed_checks =
                if self.replica.has_leader() || self.replica.proposer.is_failed_over() { 0 } else { failed_checks + 1 };
        }
    }
}

/// Whether the caller wants its stream to end when the journal has no leader.
pub(super) fn require_leader<T>(request: &tonic::Request<T>) -> bool {
    request.metadata().get_all("hasleader").iter().any(|value| value == "true")
}
