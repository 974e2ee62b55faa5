//! When a checkpoint is due, and when this adapter begins it.
//!
//! A checkpoint is due when the entries after the last checkpoint take twice as many bytes as that
//! checkpoint, and at least `--checkpoint-tail-bytes`. With this rule, checkpoints of a state that
//! has stopped growing write half as many bytes as clients do, and the journal's disk usage stays
//! within a fixed multiple of the state's size. A checkpoint is also due when replaying these
//! entries at a start would take long, because many small entries take little space but much time
//! to apply.
//!
//! An idle cluster takes weeks to meet either rule, so a checkpoint is also due at a certain age of
//! the last one. Otherwise an archive would depend on objects that are weeks old, and could not
//! delete old values.
//!
//! While the journal refuses writes for lack of space, the entries after the last checkpoint hardly
//! grow, so those rules may never apply. A checkpoint is then also due if it would free space, as
//! it does after data has been deleted and compacted.
//!
//! After a checkpoint has been uploaded, the next one waits three times as long as the upload took,
//! and five minutes at most. Each new checkpoint lets the journal be trimmed further. So without
//! the pause, a starting adapter might load a checkpoint and then find the entries after it
//! trimmed. The pause avoids having to track which adapters are loading. There is no pause while
//! the journal's disks are full.
//!
//! Waiting times are measured by this adapter, because clocks may be wrong. Only at its first check
//! does an adapter use the nodes' timestamps, to count the time before its start. Otherwise
//! adapters that restart every minute would never finish a wait. A wrong clock thus costs at most
//! one checkpoint for each start.
//!
//! This module does no I/O and reads no clock: the checkpoint task passes in the journal's
//! description and the time.

use std::time::Duration;

use journal_client::{Backoff, Checkpoint, JournalDescription};
use proto::{JournalId, Position};
use tokio::time::Instant;

use crate::config::CHECKPOINT_AGE_MAX;

/// A checkpoint is due once the entries after the last one take this many times its bytes. A higher
/// factor writes less, but lengthens a start, and needs more disk space (`partitions/tier.rs`).
const TAIL_FACTOR: u64 = 2;
/// A checkpoint is due once replaying the entries after the last checkpoint would take longer than
/// this, and also longer than loading that checkpoint.
const REPLAY_MAX: Duration = Duration::from_secs(30);
/// Assumed replay speed in entries a second. Used if this adapter has not measured its own speed.
pub const ENTRIES_PER_SECOND: f64 = 50_000.0;
/// Assumed speed of loading a checkpoint, in compressed bytes a second.
const LOAD_PER_SECOND: f64 = 50e6;
/// While the journal is full, a checkpoint must free at least this part of its own size, because
/// that size is only an estimate. After an attempt has failed, the state must shrink by this part
/// for the next attempt to begin at once.
const FULL_PART: u64 = 8;
/// It must also free this many bytes, so that status reports alone do not make one checkpoint due
/// after another.
const FREED_BYTES_MIN: u64 = 1 << 20;
/// The pause after an upload, or after an attempt that failed, in multiples of its duration.
const PAUSE_FACTOR: u32 = 3;
/// Upper limit on the upload duration from which the pause is computed, because the journal grows
/// during the pause. A large checkpoint needs no longer pause, because it is loaded faster than the
/// next one is uploaded.
const UPLOAD_MAX: Duration = Duration::from_secs(100);
/// An old unfinished checkpoint that an adapter finds at its start needs to be idle for only this
/// part of the usual time. That is still longer than a writer's rest between two pieces.
const OLD_IDLE_PART: u32 = 3;

/// The newest registered checkpoint, and the size of the journal after it. Without a checkpoint,
/// the size is that of the whole journal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SinceCheckpoint {
    newest: Option<JournalId>,
    unfinished: Option<JournalId>,
    checkpoint_bytes: u64,
    /// How long the checkpoint took to write, by the clocks of the nodes.
    upload: Duration,
    /// The time since the newest checkpoint was registered, and since the unfinished one was begun.
    /// Each compares a node's clock with this adapter's.
    newest_age: Duration,
    unfinished_age: Duration,
    bytes: u64,
    entries: u64,
    /// The estimated size of a checkpoint of the present state. Known only while the journal is
    /// full.
    pub next_bytes: Option<u64>,
}

impl SinceCheckpoint {
    pub fn of(journal: &JournalDescription, now_ms: u64) -> SinceCheckpoint {
        let newest = journal
            .checkpoints
            .iter()
            .rev()
            .find_map(|it| Some((it, it.registered?)));
        let age = |time_ms: u64| Duration::from_millis(now_ms.saturating_sub(time_ms));
        let unfinished = journal
            .checkpoints
            .iter()
            .find(|it| it.registered.is_none());
        let unfinished_age = unfinished.map_or(Duration::ZERO, |it| age(it.begun_ms));
        let unfinished = unfinished.map(|it| it.id);
        let Some((Checkpoint { id, begun_ms, .. }, registered)) = newest else {
            let entries = journal.tail.0.saturating_sub(journal.start.0);
            return SinceCheckpoint {
                unfinished,
                unfinished_age,
                bytes: journal.disk_bytes,
                entries,
                ..SinceCheckpoint::default()
            };
        };
        SinceCheckpoint {
            newest: Some(*id),
            unfinished,
            checkpoint_bytes: registered.bytes,
            upload: Duration::from_millis(registered.registered_ms.saturating_sub(*begun_ms))
                .min(UPLOAD_MAX),
            newest_age: age(registered.registered_ms),
            unfinished_age,
            bytes: registered.tail_bytes,
            entries: journal.tail.0.saturating_sub(registered.position.0 + 1),
            next_bytes: None,
        }
    }

    /// Whether enough was written since the last checkpoint to make the next one due. Ignores the
    /// pause after an upload.
    fn is_long(&self, bytes_min: u64, entries_per_second: f64) -> bool {
        let replay = self.entries as f64 / entries_per_second;
        let load = self.checkpoint_bytes as f64 / LOAD_PER_SECOND;
        let due_bytes = self.checkpoint_bytes.saturating_mul(TAIL_FACTOR);
        self.bytes >= due_bytes.max(bytes_min) || replay > REPLAY_MAX.as_secs_f64().max(load)
    }

    /// Whether the next checkpoint is clearly smaller than the checkpoint and the entries that it
    /// would replace. It may not fit on the disks. The nodes then discard it.
    fn frees_space(&self) -> bool {
        self.next_bytes.is_some_and(|next| {
            let freed = self
                .checkpoint_bytes
                .saturating_add(self.bytes)
                .saturating_sub(next);
            freed >= (next / FULL_PART).max(FREED_BYTES_MIN)
        })
    }
}

/// The state that this adapter keeps between two checks of the journal.
#[derive(Debug)]
pub struct CheckpointSchedule {
    /// Minimum bytes of entries after the last checkpoint that make the next one due. With fewer
    /// bytes, a checkpoint is due only if their replay would take long.
    bytes_min: u64,
    entries_per_second: f64,
    /// Time without a new piece after which an unfinished checkpoint is replaced.
    idle_max: Duration,
    /// The age of the newest checkpoint at which the next one is due.
    age_max: Duration,
    /// When the newest checkpoint reaches that age. Without a checkpoint, the age counts from the
    /// first check.
    aged: Option<Instant>,
    /// When this adapter last checked the journal.
    last_check: Option<Instant>,
    /// The last unfinished checkpoint that this adapter has seen, and the time of the last check
    /// before it appeared. Its upload began after that time, which gives an upper limit for the
    /// upload's duration.
    begun: Option<(JournalId, Option<Instant>)>,
    /// The newest registered checkpoint, and until when the next one must wait.
    newest: Option<(JournalId, Instant)>,
    /// The progress of the unfinished checkpoint: its id, the tail of the journal that stores its
    /// pieces, and when that tail last changed.
    unfinished: Option<(JournalId, Position, Instant)>,
    /// The unfinished checkpoint that was older than `idle_max` already at the first check.
    old: Option<JournalId>,
    /// The unfinished checkpoint that this adapter gave up. It may be replaced at once.
    given_up: Option<JournalId>,
    backoff: Backoff,
    /// No attempt begins before this time.
    pause_until: Option<Instant>,
    /// The size of the state when this adapter began its last attempt.
    attempt_bytes: u64,
}

impl CheckpointSchedule {
    pub fn new(bytes_min: u64, entries_per_second: f64, idle_max: Duration) -> CheckpointSchedule {
        CheckpointSchedule {
            bytes_min,
            entries_per_second,
            idle_max,
            age_max: CHECKPOINT_AGE_MAX,
            aged: None,
            last_check: None,
            begun: None,
            newest: None,
            unfinished: None,
            old: None,
            given_up: None,
            backoff: Backoff::UPLOAD,
            pause_until: None,
            attempt_bytes: 0,
        }
    }

    pub fn with_age_max(self, age_max: Duration) -> CheckpointSchedule {
        CheckpointSchedule { age_max, ..self }
    }

    /// Whether a checkpoint is due. Call this at each check of the journal, because it measures how
    /// long an upload took. `is_full` means that the journal refuses writes for lack of space. In
    /// that case the pause after the last upload is skipped, because only a checkpoint frees space.
    pub fn is_due(&mut self, since: &SinceCheckpoint, is_full: bool, now: Instant) -> bool {
        if let Some(newest) = since.newest
            && self.newest.is_none_or(|(known, _)| known != newest)
        {
            let before = match self.begun {
                Some((begun, before)) if begun == newest => before,
                _ => self.last_check,
            };
            // `since.upload` comes from the clocks of two nodes, which may differ by hours. So cap
            // the duration at the time since `before`, this adapter's last check before the upload
            // began.
            let upload = before.map_or(since.upload, |before| since.upload.min(now - before));
            let passed = if self.last_check.is_none() {
                since.newest_age
            } else {
                Duration::ZERO
            };
            self.newest = Some((newest, now + (PAUSE_FACTOR * upload).saturating_sub(passed)));
            self.aged = Some(now + self.age_max.saturating_sub(passed));
        }
        if self.last_check.is_none() && since.unfinished_age >= self.idle_max {
            self.old = since.unfinished;
        }
        if let Some(unfinished) = since.unfinished
            && self.begun.is_none_or(|(known, _)| known != unfinished)
        {
            self.begun = Some((unfinished, self.last_check));
        }
        self.last_check = Some(now);
        let may_begin = is_full || self.newest.is_none_or(|(_, until)| until <= now);
        // A checkpoint that frees no space would not fit on full disks.
        let is_old = *self.aged.get_or_insert(now + self.age_max) <= now && !is_full;
        let is_long = since.is_long(self.bytes_min, self.entries_per_second);
        may_begin && (is_long || is_old || since.frees_space())
    }

    /// Whether the pause after this adapter's last failed attempt is over.
    pub fn is_ready(&self, now: Instant) -> bool {
        self.pause_until.is_none_or(|until| until <= now)
    }

    /// Records that this adapter begins an attempt, with a state of this size.
    pub fn begins(&mut self, state_bytes: u64) {
        self.attempt_bytes = state_bytes;
    }

    /// Whether the state is clearly smaller than at the last attempt. A checkpoint that did not fit
    /// then may fit now.
    pub fn has_shrunk(&self, state_bytes: u64) -> bool {
        state_bytes < self.attempt_bytes - self.attempt_bytes / FULL_PART
    }

    /// Whether an unfinished checkpoint may be replaced. `tail` is the tail of the checkpoint's
    /// journal, if known. Call this at each check of the journal, because it tracks whether that
    /// tail grows.
    pub fn is_abandoned(
        &mut self,
        unfinished: JournalId,
        tail: Option<Position>,
        now: Instant,
    ) -> bool {
        let (last_tail, since) = match self.unfinished {
            Some((id, last_tail, since)) if id == unfinished => (last_tail, since),
            _ => (Position::NONE, now),
        };
        let tail = tail.unwrap_or(last_tail);
        let since = if tail == last_tail { since } else { now };
        self.unfinished = Some((unfinished, tail, since));
        let idle_max = if self.old == Some(unfinished) {
            self.idle_max / OLD_IDLE_PART
        } else {
            self.idle_max
        };
        self.given_up == Some(unfinished) || now - since >= idle_max
    }

    /// An attempt of this adapter has registered its checkpoint.
    pub fn succeeded(&mut self) {
        self.backoff.reset();
        self.pause_until = None;
        self.given_up = None;
    }

    /// Records that an attempt of this adapter has failed after running for `took`.
    pub fn failed(&mut self, checkpoint: JournalId, took: Duration, now: Instant) {
        let pause = self
            .backoff
            .next_delay()
            .max(PAUSE_FACTOR * took.min(UPLOAD_MAX));
        self.pause_until = Some(now + pause);
        self.given_up = Some(checkpoint);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_checkpoint_is_due_when_the_tail_is_long_or_slow() {
        for (checkpoint, tail, entries, due) in [
            (0, 0, 0, false),
            (0, 63 * MIB, 1000, false),
            (0, 64 * MIB, 1000, true),
            (1 << 30, 2047 * MIB, 1000, false),
            (1 << 30, 2 << 30, 1000, true),
            // 29 and 31 seconds of replay.
            (0, MIB, 29 * 50_000, false),
            (0, MIB, 31 * 50_000, true),
            // Loading this large checkpoint takes about 215 seconds, so only a longer replay makes
            // the next one due.
            (10 << 30, MIB, 31 * 50_000, false),
            (10 << 30, MIB, 300 * 50_000, true),
        ] {
            let length = SinceCheckpoint {
                checkpoint_bytes: checkpoint,
                bytes: tail,
                entries,
                ..SinceCheckpoint::default()
            };
            assert_eq!(
                length.is_long(64 * MIB, ENTRIES_PER_SECOND),
                due,
                "{length:?}"
            );
        }
    }

    #[test]
    fn a_full_journal_gets_a_checkpoint_that_frees_space() {
        for (checkpoint, tail, next, due) in [
            (100 * MIB, 0, 10 * MIB, true),
            (100 * MIB, 0, 95 * MIB, false),
            // The entries only overwrote keys, or they all added keys.
            (100 * MIB, 40 * MIB, 105 * MIB, true),
            (100 * MIB, 40 * MIB, 140 * MIB, false),
            // There is no checkpoint yet, or only a tiny one.
            (0, 40 * MIB, 10 * MIB, true),
            (0, 40 * MIB, 39 * MIB, false),
            (1000, 40 * MIB, 10 * MIB, true),
            (1000, 5000, 100, false),
        ] {
            let checkpoint_bytes = checkpoint;
            let next_bytes = Some(next);
            let since = SinceCheckpoint {
                checkpoint_bytes,
                bytes: tail,
                next_bytes,
                ..SinceCheckpoint::default()
            };
            let mut schedule =
                CheckpointSchedule::new(64 * MIB, ENTRIES_PER_SECOND, Duration::from_secs(60));
            assert_eq!(
                schedule.is_due(&since, true, Instant::now()),
                due,
                "{since:?}"
            );
        }
    }

    #[test]
    fn an_idle_journal_gets_a_checkpoint_every_six_hours() {
        const HOUR: Duration = Duration::from_secs(3600);
        let began = Instant::now();
        let new = || CheckpointSchedule::new(64 * MIB, ENTRIES_PER_SECOND, Duration::from_secs(60));
        let due_hours = |mut schedule: CheckpointSchedule, since: SinceCheckpoint| {
            (0..).find(|hour| *hour == 24 || schedule.is_due(&since, false, began + HOUR * *hour))
        };
        assert_eq!(due_hours(new(), SinceCheckpoint::default()), Some(6));
        let before_the_start = SinceCheckpoint {
            newest: Some(JournalId(1)),
            newest_age: HOUR * 4,
            ..SinceCheckpoint::default()
        };
        assert_eq!(due_hours(new(), before_the_start), Some(2));
    }

    /// The pause after an upload gives a starting adapter time to load that checkpoint before the
    /// entries after it are trimmed.
    #[tokio::test(start_paused = true)]
    async fn uploads_take_at_most_a_quarter_of_the_time() {
        let mut schedule = CheckpointSchedule::new(1, ENTRIES_PER_SECOND, Duration::from_secs(60));
        let tail = |id, seconds| SinceCheckpoint {
            newest: Some(JournalId(id)),
            upload: Duration::from_secs(seconds),
            bytes: 100,
            ..SinceCheckpoint::default()
        };
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        let mut is_due =
            |id, upload, seconds| schedule.is_due(&tail(id, upload), false, at(seconds));
        assert_eq!(
            [is_due(1, 10, 0), is_due(1, 10, 29), is_due(1, 10, 30)],
            [false, false, true]
        );
        assert_eq!([is_due(2, 1, 40), is_due(2, 1, 43)], [false, true]);
        assert!(
            !is_due(3, 10, 50) && schedule.is_due(&tail(3, 10), true, at(51)),
            "the disks are full"
        );
    }

    /// The catalogue's leader records when an upload begins and when it ends. If the leader changes
    /// in between, the two times come from different clocks, and the recorded duration may be far
    /// too long.
    #[tokio::test(start_paused = true)]
    async fn wrong_clocks_do_not_delay_the_next_checkpoint() {
        let mut schedule = CheckpointSchedule::new(1, ENTRIES_PER_SECOND, Duration::from_secs(60));
        let began = Instant::now();
        let mut is_due = |newest: u64, unfinished: Option<u64>, seconds| {
            let newest = Some(JournalId(newest));
            let unfinished = unfinished.map(JournalId);
            let tail = SinceCheckpoint {
                newest,
                unfinished,
                upload: UPLOAD_MAX,
                bytes: 100,
                ..SinceCheckpoint::default()
            };
            schedule.is_due(&tail, false, began + Duration::from_secs(seconds))
        };
        assert!(
            !is_due(1, None, 0) && !is_due(1, None, 200),
            "only UPLOAD_MAX limits the first pause"
        );
        // Checkpoint 2 began after the check at 200 s and was registered by 220 s. So its upload
        // took at most 20 s, and the pause is 60 s.
        assert!(!is_due(1, Some(2), 205) && !is_due(1, Some(2), 210) && !is_due(2, None, 220));
        assert!(!is_due(2, None, 279) && is_due(2, None, 280));
        // Checkpoint 3 began and was registered between two checks that are 5 s apart, so the pause
        // is 15 s.
        assert!(!is_due(3, None, 285) && !is_due(3, None, 299) && is_due(3, None, 300));
    }

    #[tokio::test(start_paused = true)]
    async fn a_checkpoint_without_progress_is_replaced_after_a_minute() {
        let mut schedule = CheckpointSchedule::new(1, ENTRIES_PER_SECOND, Duration::from_secs(60));
        let began = Instant::now();
        let mut is_abandoned = |id, tail: Option<u64>, seconds| {
            schedule.is_abandoned(
                JournalId(id),
                tail.map(Position),
                began + Duration::from_secs(seconds),
            )
        };
        assert!(
            !is_abandoned(7, Some(5), 0)
                && !is_abandoned(7, Some(5), 59)
                && is_abandoned(7, Some(5), 60)
        );
        assert!(
            !is_abandoned(7, Some(6), 61)
                && !is_abandoned(7, None, 120)
                && is_abandoned(7, None, 121),
            "an unknown tail is no progress"
        );
        assert!(
            !is_abandoned(8, Some(6), 122),
            "another checkpoint has a timeout of its own"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_attempt_is_replaced_after_a_pause() {
        let mut schedule = CheckpointSchedule::new(1, ENTRIES_PER_SECOND, Duration::from_secs(60));
        let now = Instant::now();
        let mut pauses = Vec::new();
        for (id, took) in [(1, 1), (2, 1), (3, 100)] {
            schedule.failed(JournalId(id), Duration::from_secs(took), now);
            pauses.push((schedule.pause_until.unwrap() - now).as_secs());
            assert!(
                !schedule.is_ready(now)
                    && schedule.is_abandoned(JournalId(id), Some(Position(1)), now)
            );
        }
        assert_eq!(pauses, [10, 20, 300]);
        schedule.succeeded();
        assert!(
            schedule.is_ready(now) && !schedule.is_abandoned(JournalId(4), Some(Position(1)), now)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_before_a_start_counts_towards_the_pause() {
        let upload = Duration::from_secs(100);
        let newest_age = Duration::from_secs(290);
        let since = SinceCheckpoint {
            newest: Some(JournalId(1)),
            upload,
            newest_age,
            bytes: 9,
            ..Default::default()
        };
        let mut schedule = CheckpointSchedule::new(1, ENTRIES_PER_SECOND, Duration::from_secs(60));
        let now = Instant::now();
        assert!(
            !schedule.is_due(&since, false, now)
                && schedule.is_due(&since, false, now + Duration::from_secs(10))
        );
    }
}
