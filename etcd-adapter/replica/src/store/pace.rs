//! Adaptive rate limit (the *pace*) for RocksDB's background writes: flushes and compactions
//! (ADR 49).
//!
//! A member's store shares its disk with the log, and all members flush at the same moment. At the
//! disk's full speed, a flush would make every client's write queue behind it.
//!
//! Apply does not wait for the pace, because that is a multiple of the load: a memtable is flushed
//! long before the next one is full. Sweeps and other compactions share the pace, but give way to a
//! flush. There is no limit while a caller waits for the files.

use std::time::Instant;

use parking_lot::Mutex;
use rocksdb::Options;

use super::rate_limiter::RocksDbRateLimiter;

/// The lowest pace, in bytes a second. It is a fifth of what a cloud's default volume writes.
const SLOWEST: u64 = 25_000_000;
/// A pace that the one thread of a flush does not reach.
const FULL_SPEED: u64 = 2_000_000_000;
/// The pace is this many times the load.
const LOAD_FACTOR: f64 = 3.0;
/// The load is measured this many times for each memtable. So the pace has followed a sudden load
/// when two such parts are written.
const SAMPLES_PER_MEMTABLE: usize = 16;

pub(super) struct FlushPace {
    limiter: RocksDbRateLimiter,
    sample_bytes: usize,
    demand: Mutex<Demand>,
}

struct Demand {
    /// The bytes a second that were written into memtables during the last sample.
    load: f64,
    /// The bytes of the present sample, and when it began.
    bytes: usize,
    since: Instant,
    /// The number of callers that wait for files.
    waiting: usize,
    /// Whether something waits for the end of a sweep.
    is_urgent: bool,
}

impl Demand {
    fn pace(&self) -> u64 {
        if self.waiting > 0 || self.is_urgent {
            return FULL_SPEED;
        }
        let pace = (LOAD_FACTOR * self.load) as u64;
        pace.clamp(SLOWEST, FULL_SPEED)
    }
}

impl FlushPace {
    /// Paces the database that is opened with these options.
    pub fn attach(options: &mut Options, memtable_bytes: usize) -> FlushPace {
        let demand = Demand {
            load: 0.0,
            bytes: 0,
            since: Instant::now(),
            waiting: 0,
            is_urgent: false,
        };
        FlushPace {
            limiter: RocksDbRateLimiter::attach(options, demand.pace()),
            sample_bytes: memtable_bytes / SAMPLES_PER_MEMTABLE,
            demand: Mutex::new(demand),
        }
    }

    /// Call this before each write into the memtables.
    pub fn on_write(&self, bytes: usize, now: Instant) {
        self.change(|demand| {
            demand.bytes += bytes;
            if demand.bytes > self.sample_bytes {
                demand.load = demand.bytes as f64 / (now - demand.since).as_secs_f64();
                demand.bytes = 0;
                demand.since = now;
            }
        });
    }

    /// Lifts the limit during `work`, also for a flush that has begun already.
    pub fn at_full_speed<T>(&self, work: impl FnOnce() -> T) -> T {
        self.lift();
        let result = work();
        self.change(|demand| demand.waiting -= 1);
        result
    }

    /// Lifts the limit for a sweep, or puts it back.
    pub fn set_urgent(&self, is_urgent: bool) {
        self.change(|demand| demand.is_urgent = is_urgent);
    }

    /// Lifts the limit for good.
    pub fn lift(&self) {
        self.change(|demand| demand.waiting += 1);
    }

    fn change(&self, change: impl FnOnce(&mut Demand)) {
        let mut demand = self.demand.lock();
        let before = demand.pace();
        change(&mut demand);
        if demand.pace() != before {
            self.limiter.set(demand.pace());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const MEMTABLE_BYTES: usize = 64_000_000;

    #[test]
    fn the_pace_follows_the_load_within_a_quarter_of_a_memtable() {
        let pace = FlushPace::attach(&mut Options::default(), MEMTABLE_BYTES);
        let mut now = Instant::now() + Duration::from_secs(3600);
        for (load, expected) in [(500, 1500), (1, 25), (20, 60)] {
            for _ in 0..MEMTABLE_BYTES / 4 / 1_000_000 {
                now += Duration::from_secs(1) / load;
                pace.on_write(1_000_000, now);
            }
            let found = pace.demand.lock().pace();
            assert!(found.abs_diff(expected * 1_000_000) < 1000, "{found}");
        }
    }

    #[test]
    fn the_limit_is_lifted_until_the_last_caller_has_its_files() {
        let pace = FlushPace::attach(&mut Options::default(), MEMTABLE_BYTES);
        pace.at_full_speed(|| {
            pace.at_full_speed(|| ());
            assert_eq!(pace.demand.lock().pace(), FULL_SPEED);
        });
        assert_eq!(pace.demand.lock().pace(), SLOWEST);
    }
}
