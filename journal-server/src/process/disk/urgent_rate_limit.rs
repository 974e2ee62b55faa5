//! Rate limit for urgent entries while ordinary entries are refused for lack of disk space (a token
//! bucket).
//!
//! This module does no I/O. Urgent entries are those needed to recover from a full disk: deletes,
//! compactions, checkpoints, and the status reports of the adapters that propose these commands.
//! Urgent entries are few and small. But a client could mark all its entries as urgent, and so use
//! up the space that recovery needs. To prevent that, the size of each urgent entry is deducted
//! from an allowance that is refilled at a fixed rate. The limit does not apply while ordinary
//! entries are admitted, because urgency then has no effect.

use std::time::Duration;

use tokio::time::Instant;

/// Growth of the allowance, in bytes per second. Enough for one status report per second from every
/// adapter, and for as many deletes as compactions can keep up with.
pub const BYTES_PER_SECOND: u64 = 1 << 20;
/// Largest allowance, in bytes. It is smaller than the distance between any two default thresholds
/// of free space, so a burst of urgent entries cannot skip a space level.
pub const BYTES_MAX: u64 = 8 << 20;
/// Bytes added to the cost of each entry, because an entry takes more disk space than its payload.
const ENTRY_OVERHEAD: u64 = 256;

/// One node's allowance.
#[derive(Debug, Clone, Copy)]
pub struct UrgentRateLimit {
    bytes: u64,
    /// The time up to which `bytes` has been refilled.
    at: Instant,
}

impl UrgentRateLimit {
    /// A full allowance.
    pub fn new(now: Instant) -> UrgentRateLimit {
        UrgentRateLimit {
            bytes: BYTES_MAX,
            at: now,
        }
    }

    /// Deducts the entry's size from the allowance, or returns how long the entry has to wait. An
    /// entry larger than the whole allowance takes all of it.
    pub fn pay(&mut self, entry_bytes: usize, now: Instant) -> Result<(), Duration> {
        self.grow(now);
        let cost = (entry_bytes as u64 + ENTRY_OVERHEAD).min(BYTES_MAX);
        match self.bytes.checked_sub(cost) {
            Some(left) => {
                self.bytes = left;
                Ok(())
            }
            None => Err(Duration::from_micros(
                (cost - self.bytes) * 1_000_000 / BYTES_PER_SECOND + 1,
            )),
        }
    }

    fn grow(&mut self, now: Instant) {
        const NANOS: u128 = 1_000_000_000;
        let elapsed = now.saturating_duration_since(self.at).as_nanos();
        let grown = elapsed * u128::from(BYTES_PER_SECOND) / NANOS;
        if grown >= u128::from(BYTES_MAX) {
            (self.bytes, self.at) = (BYTES_MAX, now);
            return;
        }
        // Advance `at` only by the time that produced whole bytes, so that fractions of a byte are
        // not lost.
        let counted = (grown * NANOS).div_ceil(u128::from(BYTES_PER_SECOND));
        self.bytes = (self.bytes + grown as u64).min(BYTES_MAX);
        self.at += Duration::from_nanos(counted as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(start: Instant, millis: u64) -> Instant {
        start + Duration::from_millis(millis)
    }

    /// The bytes that are admitted in this many seconds if `entry_bytes` are offered every
    /// millisecond.
    fn flood(entry_bytes: usize, seconds: u64) -> u64 {
        let start = Instant::now();
        let mut urgent_rate_limit = UrgentRateLimit::new(start);
        let paid = (0..seconds * 1000)
            .filter(|ms| {
                urgent_rate_limit
                    .pay(entry_bytes, after(start, *ms))
                    .is_ok()
            })
            .count();
        paid as u64 * entry_bytes as u64
    }

    #[test]
    fn a_flood_of_urgent_entries_is_rate_limited() {
        for entry_bytes in [100, 4096, 256 << 10, 4 << 20] {
            let bound = BYTES_MAX + 60 * BYTES_PER_SECOND;
            let written = flood(entry_bytes, 60);
            assert!(written <= bound, "{written} bytes of {entry_bytes} each");
        }
        // A flood still gets at least the configured rate.
        assert!(flood(256 << 10, 60) > 60 * BYTES_PER_SECOND);
    }

    #[test]
    fn reports_and_deletes_of_a_hundred_clients_never_wait() {
        let start = Instant::now();
        let mut urgent_rate_limit = UrgentRateLimit::new(start);
        for second in 0..600 {
            for _ in 0..100 {
                urgent_rate_limit
                    .pay(4096, after(start, second * 1000))
                    .unwrap();
            }
        }
    }

    #[test]
    fn the_largest_entry_gets_through_once_the_allowance_is_full() {
        let start = Instant::now();
        let mut urgent_rate_limit = UrgentRateLimit::new(start);
        urgent_rate_limit.pay(16 << 20, start).unwrap();
        let wait = urgent_rate_limit.pay(16 << 20, start).unwrap_err();
        assert_eq!(wait.as_secs(), 8);
        assert!(
            urgent_rate_limit
                .pay(16 << 20, start + wait - Duration::from_millis(1))
                .is_err()
        );
        urgent_rate_limit.pay(16 << 20, start + wait).unwrap();
    }

    #[test]
    fn frequent_refills_do_not_lose_fractions_of_a_byte() {
        let start = Instant::now();
        let mut urgent_rate_limit = UrgentRateLimit::new(start);
        urgent_rate_limit.pay(16 << 20, start).unwrap();
        let mut now = start;
        for _ in 0..1_000_000 {
            now += Duration::from_nanos(1_000);
            urgent_rate_limit.grow(now);
        }
        assert!(
            urgent_rate_limit.bytes > BYTES_PER_SECOND * 99 / 100,
            "{} of {BYTES_PER_SECOND}",
            urgent_rate_limit.bytes
        );
    }
}
