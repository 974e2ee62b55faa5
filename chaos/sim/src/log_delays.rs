//! Delays of single logs on one disk. Each log has a writer of its own, so a real node may sync a
//! late entry of one group long before an early entry of another.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::Instant;

#[derive(Debug, Default)]
pub struct LogDelays {
    seed: u64,
    longest: Duration,
    /// No write to a group's log ends before this time.
    stalled_until: BTreeMap<u64, Instant>,
}

impl LogDelays {
    /// Gives every log, also a future one, a lasting delay of its own.
    pub fn vary(&mut self, seed: u64, longest: Duration) {
        (self.seed, self.longest) = (seed, longest);
    }

    pub fn stall(&mut self, group: u64, time: Duration) {
        self.stalled_until.insert(group, Instant::now() + time);
    }

    /// What the group's next write takes longer than the disk needs.
    pub fn of(&self, group: u64) -> Duration {
        let until = self.stalled_until.get(&group);
        let stall = until.map_or(Duration::ZERO, |it| it.duration_since(Instant::now()));
        if self.longest.is_zero() {
            return stall;
        }
        let delays = [Duration::ZERO, self.longest / 10, self.longest];
        let lasting = delays.choose(&mut StdRng::seed_from_u64(self.seed ^ group));
        stall.max(*lasting.expect("not empty"))
    }
}
