//! Offloads the leader: a client reads a busy journal from one follower alone, its own node, so
//! that the leader need not send each entry to this client as well (ADR 37).
//!
//! Only speed depends on this choice, because every node delivers only committed entries. The
//! client hears of the journal's tail from the answers to its own appends and tail checks. So it
//! notices a slow node whenever one of its callers waits for an entry.
//!
//! This module does no I/O and reads no clock.

use std::time::Duration;

use proto::Position;
use tokio::time::Instant;

use crate::journal::EntryRun;

/// The default for [`OwnNode::busy_bytes_per_second`]. It is about a tenth of what a leader's
/// thread can pass on. Below that, the second copy costs little, and hides every stall of the node.
const BUSY_BYTES_PER_SECOND: u64 = 5_000_000;
/// The rate of bytes is averaged over at least this time.
const RATE_PERIOD: Duration = Duration::from_secs(1);
/// The interval of the checks. The node is late at a check if it has not delivered an entry of which
/// the client had heard at an earlier one.
const CHECK_EVERY: Duration = Duration::from_millis(10);
/// The node has fallen behind once its late checks outnumber the others by this many. That takes a
/// stall of 100 ms, or a steady lag of over 20 ms.
const LATE_CHECKS_MAX: u32 = 10;
/// After the node has fallen behind, the reader stays with the leader for this time. So a node
/// that remains slow delays the reader for less than a hundredth of the time.
const PAUSE: Duration = Duration::from_secs(30);

/// The node from which a client reads a busy journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnNode {
    /// The node on the client's machine. Without one, the client takes the nearest follower,
    /// unless that is farther than the leader.
    pub address: Option<String>,
    /// From this rate of payloads on, the journal is busy. It is quiet again below half of it.
    pub busy_bytes_per_second: u64,
}

impl OwnNode {
    pub fn at(address: Option<String>) -> OwnNode {
        OwnNode {
            address,
            busy_bytes_per_second: BUSY_BYTES_PER_SECOND,
        }
    }
}

/// Decides whether one reader needs the leader's stream.
pub(super) struct LeaderOffload {
    node: OwnNode,
    state: State,
    /// The payload bytes that the reader has received since `counted_since`.
    bytes: u64,
    counted_since: Instant,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    WithLeader {
        at_least_until: Instant,
    },
    /// At `check_at`, the reader should have reached `due`.
    Alone {
        address: String,
        check_at: Instant,
        due: Position,
        late_checks: u32,
    },
}

impl LeaderOffload {
    pub fn new(node: OwnNode, now: Instant) -> LeaderOffload {
        LeaderOffload {
            node,
            state: State::WithLeader {
                at_least_until: now,
            },
            bytes: 0,
            counted_since: now,
        }
    }

    /// The node's address, while the reader needs no other stream.
    pub fn alone(&self) -> Option<&str> {
        match &self.state {
            State::WithLeader { .. } => None,
            State::Alone { address, .. } => Some(address),
        }
    }

    /// When to call [`LeaderOffload::check`].
    pub fn check_at(&self) -> Option<Instant> {
        match self.state {
            State::WithLeader { .. } => None,
            State::Alone { check_at, .. } => Some(check_at),
        }
    }

    /// Counts a run that the reader's caller gets. The two functions return the addresses of the
    /// leader and of the nearest follower.
    pub fn on_run(
        &mut self,
        run: &EntryRun,
        leader: impl FnOnce() -> Option<String>,
        follower: impl FnOnce() -> Option<String>,
        now: Instant,
    ) {
        let bytes: usize = run.entries.iter().map(|entry| entry.payload.len()).sum();
        self.bytes += bytes as u64;
        let State::WithLeader { at_least_until } = self.state else {
            return;
        };
        let is_busy = self.take_load(now).is_some_and(|load| load >= 1.0);
        let has_caught_up = run.to >= run.watermark;
        if is_busy
            && has_caught_up
            && now >= at_least_until
            && let Some(address) = self.node.address.clone().or_else(follower)
            && leader().is_some_and(|leader| leader != address)
        {
            self.state = State::Alone {
                address,
                check_at: now + CHECK_EVERY,
                due: run.to,
                late_checks: 0,
            };
        }
    }

    /// Call this only while the node has nothing to deliver, so that a slow caller is not taken
    /// for a slow node. The reader is at `next`, and the client has heard of `tail`.
    pub fn check(&mut self, next: Position, tail: Position, now: Instant) {
        let State::Alone {
            check_at,
            due,
            late_checks,
            ..
        } = &mut self.state
        else {
            return;
        };
        *check_at = now + CHECK_EVERY;
        if next < *due {
            *late_checks += 1;
        } else {
            *late_checks = late_checks.saturating_sub(1);
            *due = tail;
        }
        if *late_checks >= LATE_CHECKS_MAX {
            self.on_failure(now);
        } else if self.take_load(now).is_some_and(|load| load < 0.5) {
            self.state = State::WithLeader {
                at_least_until: now,
            };
        }
    }

    /// The node has fallen behind, or its stream has ended.
    pub fn on_failure(&mut self, now: Instant) {
        self.state = State::WithLeader {
            at_least_until: now + PAUSE,
        };
    }

    /// If a period is over, begins the next, and returns its rate relative to a busy journal's.
    fn take_load(&mut self, now: Instant) -> Option<f64> {
        let period = now - self.counted_since;
        if period < RATE_PERIOD {
            return None;
        }
        self.counted_since = now;
        let rate = std::mem::take(&mut self.bytes) as f64 / period.as_secs_f64();
        Some(rate / self.node.busy_bytes_per_second as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A journal gets an entry each millisecond, which the node delivers `lag_ms` later. Returns
    /// whether the reader is still with that node alone after 0.9 s.
    fn stays_with_lag(lag_ms: u64) -> bool {
        let began = Instant::now();
        let mut offload = LeaderOffload::new(OwnNode::at(None), began);
        offload.state = State::Alone {
            address: "follower".into(),
            check_at: began,
            due: Position(0),
            late_checks: 0,
        };
        for ms in (0..900).step_by(CHECK_EVERY.as_millis() as usize) {
            let tail = 1000 + ms;
            let now = began + Duration::from_millis(ms);
            offload.check(Position(tail - lag_ms), Position(tail), now);
        }
        offload.alone().is_some()
    }

    #[test]
    fn a_node_that_lags_steadily_is_left() {
        assert!(stays_with_lag(20));
        assert!(!stays_with_lag(25));
        assert!(!stays_with_lag(90));
    }
}
