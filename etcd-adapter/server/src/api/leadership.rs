//! Leadership: the errors for clients that require a leader, when the journal has none.

use std::time::Duration;

use tonic::Status;

use super::{SharedApiState, status};

/// Lower bound of the interval between checks for a journal leader, because each stream has a timer
/// of its own.
const LEADER_EVERY_MIN: Duration = Duration::from_millis(50);
/// If this many checks in a row find no journal leader, the adapter ends the streams that require a
/// leader.
const LEADERLESS_CHECKS: u32 = 3;

impl SharedApiState {
    /// The error for a client that requires a leader when the journal has none. During a failover
    /// this is `status::elsewhere`, which makes the client retry on a standby adapter. Otherwise it
    /// is `NO_LEADER`.
    pub(super) fn no_leader(&self) -> Status {
        if self.replica.proposer.is_failed_over() {
            status::elsewhere()
        } else {
            status::NO_LEADER.into()
        }
    }

    /// Returns once the journal has had no leader for several checks in a row. The caller then ends
    /// its stream, if the client requires a leader. One check is not enough, because a process that
    /// has just resumed from a pause has no recent answer from the journal yet.
    pub(super) async fn leader_lost(&self) {
        // A check does not count as failed during a failover, because the failover's drain already
        // ends the streams, and does so gradually instead of all at once.
        let passes = || self.replica.has_leader() || self.replica.proposer.is_failed_over();
        until_checks_fail(self.config.limits.election_timeout, passes).await;
    }
}

/// Checks twice in each election timeout.
async fn until_checks_fail(election_timeout: Duration, passes: impl Fn() -> bool) {
    let mut checks = tokio::time::interval((election_timeout / 2).max(LEADER_EVERY_MIN));
    checks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut failed_checks = 0;
    while failed_checks < LEADERLESS_CHECKS {
        checks.tick().await;
        failed_checks = if passes() { 0 } else { failed_checks + 1 };
    }
}

/// Whether the caller wants its stream to end when the journal has no leader.
pub(super) fn require_leader<T>(request: &tonic::Request<T>) -> bool {
    request
        .metadata()
        .get_all("hasleader")
        .iter()
        .any(|value| value == "true")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn streams_outlive_the_leader_by_one_election_timeout() {
        for election_timeout in [100, 1000, 5000].map(Duration::from_millis) {
            let began = tokio::time::Instant::now();
            until_checks_fail(election_timeout, || false).await;
            assert_eq!(began.elapsed(), election_timeout);
        }
    }
}
