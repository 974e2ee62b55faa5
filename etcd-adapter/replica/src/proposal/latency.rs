//! Load shedding by time: decides whether a command can still be answered before its deadline.
//!
//! Under overload, the oldest waiting command is always close to its deadline. If it were sent, the
//! journal and apply would work only on commands whose callers get a timeout. So such a command is
//! refused, and a younger one takes its place.
//!
//! Slow machines alone must cause no refusal. So the estimate is the *fastest* of the last entries,
//! which one stall does not raise. And a command is always sent in the first half of its request
//! timeout, because the slowness may just have ended.

use std::time::Duration;

/// Number of remembered entries. It is twice as many as can be in flight during one stall.
const SAMPLES: usize = 4;

/// How long this adapter's last entries took from being sent to being applied.
#[derive(Default)]
pub struct SendToApplyLatency([Duration; SAMPLES]);

impl SendToApplyLatency {
    pub fn observe(&mut self, latency: Duration) {
        self.0.rotate_left(1);
        self.0[SAMPLES - 1] = latency;
    }

    /// The time that a command must have left, if it needs this many entries one after the other.
    /// `timeout` is the request timeout.
    pub fn of_entries(&self, entries: u32, timeout: Duration) -> Duration {
        let fastest = self.0.into_iter().min().unwrap_or_default();
        (fastest * entries).min(timeout / 2)
    }
}
