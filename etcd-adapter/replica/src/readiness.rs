//! Readiness and liveness: whether this adapter should serve clients, and whether apply is stuck.

use std::time::Duration;

use super::Replica;
use crate::failover::supervisor_stats;

/// If the journal has not answered for this long, this adapter stops being ready, because other
/// adapters may still reach the journal. The limit is longer than an election of the journal's
/// leader, because during an election no adapter gets answers, so clients would gain nothing by
/// moving. The same limit applies to the disk of the served position.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// If apply has been behind the journal for this long, this adapter stops being ready.
const BEHIND_MAX: Duration = Duration::from_secs(5);
/// Apply counts as stuck if it waits this long for entries that the journal is known to have.
const STALLED: Duration = Duration::from_secs(10);
/// Apply counts as stuck if it works on one entry and reports no progress for this long. The limit
/// is far above [`STALLED`], because apply reports no progress while it evaluates a command, even
/// one over millions of keys. A stuck adapter is restarted, which would not help with a slow
/// command, because the new process must evaluate the same command again.
const HUNG: Duration = Duration::from_secs(300);

impl Replica {
    /// Whether this adapter is ready, which means that its clients would gain nothing by moving to
    /// another adapter. A learner can be ready although it refuses most calls. Its clients then
    /// stay here and get errors that explain the refusal.
    pub fn is_ready(&self) -> bool {
        let apply_status = *self.apply_status.lock();
        self.reads
            .last_answer()
            .is_some_and(|answer| answer.at.elapsed() < SILENCE_MAX)
            && !self.is_behind()
            && apply_status.stopped_by_level.is_none()
            && !(apply_status.doubtful && apply_status.disagrees.is_some())
            && self.view.broken().is_none()
            && !self.fails_over_for_space()
    }

    /// Whether a lack of disk space sends this adapter's clients to a standby adapter. Another
    /// program may have filled the disk, so the other adapters may have space. Without a
    /// standby adapter, this one stays ready, because it still serves reads and deletes.
    pub fn fails_over_for_space(&self) -> bool {
        self.is_below_reserve() && supervisor_stats::has_standby()
    }

    /// Whether apply lags behind the journal. Time spent applying the current entry does not count,
    /// because every other adapter has to apply the same entry.
    pub fn is_behind(&self) -> bool {
        let lag = self.reads.behind_for().unwrap_or_default();
        lag.saturating_sub(self.inside_for()) >= BEHIND_MAX || self.is_disk_hanging()
    }

    /// The write of the served position is not synced, so only a disk that hangs holds it this long.
    /// Unlike a long entry, that holds up no other adapter.
    fn is_disk_hanging(&self) -> bool {
        let recording_since = self.apply_status.lock().recording_since;
        recording_since.is_some_and(|since| since.elapsed() >= SILENCE_MAX)
    }

    /// How long apply has been working on the current entry. Zero if apply is idle or has stalled.
    fn inside_for(&self) -> Duration {
        let progress = self
            .work
            .progress()
            .filter(|progress| progress.advanced.elapsed() < STALLED);
        progress.map_or(Duration::ZERO, |progress| progress.since.elapsed())
    }

    /// How long apply has made no progress although there are entries to apply. `None` unless apply
    /// counts as stuck.
    pub fn stuck_for(&self) -> Option<Duration> {
        if let Some(progress) = self.work.progress() {
            return Some(progress.advanced.elapsed()).filter(|stalled_for| *stalled_for > HUNG);
        }
        let apply_status = *self.apply_status.lock();
        // Apply does not count as stuck while the journal has no leader, because no entries arrive
        // then, and restarting the adapter would not help.
        let behind = self.has_leader()
            && self
                .reads
                .behind_for()
                .is_some_and(|behind| behind > STALLED);
        let stalled_for = apply_status.since.elapsed();
        // Stopping at an entry that needs a higher feature level does not count as stuck, because
        // apply would stop there again after a restart.
        (behind && apply_status.stopped_by_level.is_none() && stalled_for > STALLED)
            .then_some(stalled_for)
    }
}
