//! A leader that has lost its quorum pauses its heartbeats. Otherwise, in a partial partition, the
//! followers that still hear it would vote for no other node.
//!
//! openraft's own pause also holds entries back. A follower that returned meanwhile could neither
//! get the entries that it lacks nor win an election without them, so the outage would last up to
//! ten seconds longer.
//!
//! Safety depends on none of this, because any message may be lost.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::runtime::on_grid;
use super::{RaftReplica, RaftRole};

impl RaftReplica {
    /// Turns the heartbeats off and on, until Raft stops.
    pub async fn pause_heartbeats_without_quorum(&self) {
        let mut changes = self.watch_status();
        let mut changed_at = Instant::now();
        let mut was_paused = false;
        loop {
            let status = self.status();
            let leads = status.role == RaftRole::Leader;
            let quorum_age = status.quorum_age_ms.map(Duration::from_millis);
            let silence = quorum_age.unwrap_or(changed_at.elapsed());
            let is_paused = leads && is_pause(silence, self.lease);
            if is_paused != was_paused {
                self.raft.runtime_config().heartbeat(!is_paused);
                was_paused = is_paused;
            }
            let wait = self.lease.saturating_sub(silence).max(self.heartbeat / 2);
            tokio::select! {
                biased;
                runs = changes.changed() => {
                    if !runs {
                        return;
                    }
                    changed_at = Instant::now();
                }
                () = sleep_until(on_grid(Instant::now() + wait)), if leads => {}
            }
        }
    }
}

/// After the lease, pauses alternate with times of heartbeats. A pause covers a follower's lease,
/// its election timeout, and the tick that notices it.
fn is_pause(silence: Duration, lease: Duration) -> bool {
    let Some(overdue) = silence.checked_sub(lease) else {
        return false;
    };
    let pause = lease * 5 / 2;
    (overdue.as_millis() / pause.as_millis()).is_multiple_of(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_the_lease_pauses_alternate_with_heartbeats() {
        let is_paused = |seconds| is_pause(Duration::from_secs(seconds), Duration::from_secs(4));
        assert_eq!([0, 3, 14, 23].map(is_paused), [false; 4]);
        assert_eq!([4, 13, 24].map(is_paused), [true; 3]);
    }
}
