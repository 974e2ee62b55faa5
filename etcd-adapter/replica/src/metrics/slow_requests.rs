//! Logs slow requests as etcd does, because operators search the log for these lines first.
//!
//! The log has a rate limit of one line per second, because slow requests usually come in large
//! numbers. Each line reports how many slow requests were left out since the previous line.

use std::fmt::Debug;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use etcd_state::command::{Command, Op};

/// Requests that take at least this long are logged, unless the operator sets another threshold. It
/// is etcd's default.
pub const TOO_LONG: Duration = Duration::from_millis(300);
const LOG_EVERY: Duration = Duration::from_secs(1);
/// Bytes of a key that a log line shows.
const KEY_BYTES: usize = 256;

pub struct SlowRequestLog {
    from: Duration,
    limit: Mutex<LogLineRateLimiter>,
}

/// A rate limit of one log line per second.
#[derive(Default)]
pub struct LogLineRateLimiter {
    last: Option<Instant>,
    /// Number of requests since the last log line.
    unlogged: u64,
}

impl SlowRequestLog {
    /// Creates a log for the requests that take at least the time `from`.
    pub fn new(from: Duration) -> SlowRequestLog {
        SlowRequestLog {
            from,
            limit: Mutex::default(),
        }
    }

    /// Logs a finished request if it was slow. `key` is the first key in the request.
    pub fn ended(&self, kind: impl Debug, done: bool, took: Duration, key: &[u8]) {
        if took < self.from {
            return;
        }
        if let Some(others) = self.limit.lock().due(Instant::now()) {
            let key = key[..key.len().min(KEY_BYTES)].escape_ascii();
            tracing::warn!(?kind, %key, ?took, done, others, "a request took too long");
        }
    }
}

impl LogLineRateLimiter {
    /// If the rate limit allows a line now, returns the number of requests that were skipped since
    /// the last line. Otherwise returns `None`.
    pub fn due(&mut self, now: Instant) -> Option<u64> {
        if self.last.is_some_and(|last| now - last < LOG_EVERY) {
            self.unlogged += 1;
            return None;
        }
        self.last = Some(now);
        Some(std::mem::take(&mut self.unlogged))
    }
}

/// A key that represents the command in the log of slow requests. It may be empty.
pub fn key(command: &Command) -> Bytes {
    let of_op = |op: &Op| match op {
        Op::Range(range) => range.key.clone(),
        Op::Put(put) => put.key.clone(),
        Op::DeleteRange(range) => range.key.clone(),
        Op::Txn(_) | Op::Empty => Bytes::new(),
    };
    match command {
        Command::Put(put) => put.key.clone(),
        Command::DeleteRange(range) => range.key.clone(),
        Command::Txn(txn) => match txn.compare.first() {
            Some(compare) => compare.key.clone(),
            None => txn.success.first().map(of_op).unwrap_or_default(),
        },
        _ => Bytes::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_requests_are_logged_once_a_second_with_a_count() {
        let mut limit = LogLineRateLimiter::default();
        let began = Instant::now();
        let mut at = |millis| limit.due(began + Duration::from_millis(millis));
        assert_eq!(
            [at(0), at(10), at(999), at(1000), at(2500)],
            [Some(0), None, None, Some(2), Some(0)]
        );
    }
}
