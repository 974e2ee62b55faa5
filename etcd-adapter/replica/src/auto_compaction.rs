//! Auto-compaction: when an adapter compacts by itself, and to which revision, in etcd's two modes.
//!
//! Periodic: the schedule samples the revision every tenth of the retention. Once an hour, or once
//! per retention period if that is shorter, it compacts to the newest sample that is at least as
//! old as the retention. By revision: every five minutes, it compacts to a fixed number of
//! revisions below the current one.
//!
//! This module reads no clock: the caller passes in the time. The caller decides whether this
//! adapter is the one to propose the compaction.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::AutoCompaction;
use etcd_state::mvcc::Revision;

/// Longest interval between two periodic compactions.
const EVERY_MAX: Duration = Duration::from_secs(3600);
/// Interval between two compactions by revision.
const EVERY_BY_REVISION: Duration = Duration::from_secs(300);
/// How often the revision is sampled in one retention period. A compaction can only go to a sampled
/// revision, so with ten samples it keeps up to a tenth more history than the retention requires.
const SAMPLES_PER_RETENTION: u32 = 10;

/// The samples of the revision, and when the last compaction was due.
pub struct CompactionSchedule {
    mode: AutoCompaction,
    samples: VecDeque<(Instant, Revision)>,
    last: Instant,
}

impl CompactionSchedule {
    pub fn new(mode: AutoCompaction, now: Instant) -> CompactionSchedule {
        CompactionSchedule {
            mode,
            samples: VecDeque::new(),
            last: now,
        }
    }

    /// The revision to compact to, if it is time.
    pub fn due(&mut self, now: Instant, revision: Revision) -> Option<Revision> {
        let since = |at: Instant| now.saturating_duration_since(at);
        let target = match self.mode {
            AutoCompaction::Off => return None,
            AutoCompaction::Revisions(keep) => {
                if since(self.last) < EVERY_BY_REVISION {
                    return None;
                }
                revision - keep
            }
            AutoCompaction::Periodic(retention) => {
                if self
                    .samples
                    .back()
                    .is_none_or(|(at, _)| since(*at) >= retention / SAMPLES_PER_RETENTION)
                {
                    self.samples.push_back((now, revision));
                }
                if since(self.last) < retention.min(EVERY_MAX) {
                    return None;
                }
                let old = self
                    .samples
                    .iter()
                    .take_while(|(at, _)| since(*at) >= retention)
                    .count();
                self.samples.drain(..old).next_back()?.1
            }
        };
        self.last = now;
        (target > 0).then_some(target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Asks the schedule at intervals of `every` seconds, while the revision rises by one a second.
    /// Returns the second and the target revision of each compaction that was due.
    fn compactions_due(mode: AutoCompaction, every: u64, until: u64) -> Vec<(u64, Revision)> {
        let begin = Instant::now();
        let mut schedule = CompactionSchedule::new(mode, begin);
        let mut due = Vec::new();
        for second in (0..=until).step_by(every as usize) {
            let target = schedule.due(begin + Duration::from_secs(second), 1000 + second as i64);
            due.extend(target.map(|target| (second, target)));
        }
        due
    }

    #[test]
    fn kv_c5_a_retention_below_an_hour_is_kept_to_within_a_tenth() {
        let due = compactions_due(AutoCompaction::Periodic(Duration::from_secs(600)), 1, 2000);
        assert_eq!(due, [(600, 1000), (1200, 1600), (1800, 2200)]);
        for (at, target) in due {
            let age = 1000 + at as i64 - target;
            assert!(
                (600..=660).contains(&age),
                "revision {target} was {age} s old"
            );
        }
    }

    #[test]
    fn kv_c5_a_retention_of_days_compacts_every_hour_what_is_older() {
        let hour = 3600;
        let due = compactions_due(
            AutoCompaction::Periodic(Duration::from_secs(10 * hour)),
            60,
            13 * hour,
        );
        let hours: Vec<_> = due.iter().map(|(at, _)| at / hour).collect();
        assert_eq!(hours, [10, 11, 12, 13]);
        for (at, target) in due {
            let age = 1000 + at as i64 - target;
            assert!(
                (36_000..=39_600).contains(&age),
                "revision {target} was {age} s old at {at}"
            );
        }
    }

    #[test]
    fn kv_c5_revision_mode_keeps_a_number_and_runs_every_5_min() {
        let due = compactions_due(AutoCompaction::Revisions(1100), 1, 900);
        assert_eq!(due, [(300, 200), (600, 500), (900, 800)]);
        assert_eq!(
            compactions_due(AutoCompaction::Revisions(5000), 1, 900),
            [],
            "fewer revisions exist than are to be kept"
        );
        assert_eq!(compactions_due(AutoCompaction::Off, 1, 900), []);
    }
}
