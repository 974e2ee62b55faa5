//! Continuously copies a journal and its checkpoints to an archive.
//!
//! The copier keeps no state of its own: after an interruption it lists the archive and continues where the archive
//! ends. If the journal was trimmed beyond that point meanwhile, the archive has a gap, and restores are possible again
//! from the next checkpoint that is copied. The journal keeps its two newest checkpoints and all entries after the
//! older one. So a gap arises only if the adapters make two more checkpoints while the copier is down.

use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context;
use futures::StreamExt;
use futures::future::BoxFuture;
use journal_client::{Error, Journal, Registered, Run};
use object_store::path::Path;
use proto::Position;
use tokio::time::{Instant, sleep, timeout_at};

use crate::metrics::{Metrics, now_ms};
use crate::moment::{Moment, last_part};
use crate::store::{Archive, Timeline};

/// A part (one object in the archive) is written as soon as its payloads reach this many bytes.
const PART_BYTES: usize = 48 << 20;
/// Interval between two checks for a new checkpoint.
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Pause after a failure.
const RETRY: Duration = Duration::from_secs(5);

/// Opens the journal. The copier calls this again after each failure, because the journal may have been restored
/// meanwhile. A restored journal is archived separately, as a new [`Timeline`].
pub type Open = Arc<dyn Fn() -> BoxFuture<'static, Result<Arc<dyn Journal>, Error>> + Send + Sync>;

pub struct Copier {
    pub open: Open,
    pub archive: Archive,
    /// Longest time that an entry waits to be archived, provided that the archive is reachable.
    pub every: Duration,
    /// Time between two archived checkpoints. A restore replays the entries after the last checkpoint.
    pub checkpoint_every: Duration,
    /// The retention period: how far back in time a restore can go. With `None`, nothing is deleted.
    pub keep: Option<Duration>,
    pub metrics: Arc<Metrics>,
}

impl Copier {
    /// Runs until the future is dropped.
    pub async fn run(&self) {
        tokio::join!(
            self.repeat("entries", || self.copy_entries()),
            self.repeat("checkpoints", || self.copy_checkpoints())
        );
    }

    async fn repeat<F: Future<Output = anyhow::Result<()>>>(&self, what: &str, copy: impl Fn() -> F) {
        loop {
            if let Err(error) = copy().await {
                self.metrics.failures.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(%what, "archiving failed, trying again: {error:#}");
            }
            sleep(RETRY).await;
        }
    }

    /// Follows the journal from where the archive ends.
    async fn copy_entries(&self) -> anyhow::Result<()> {
        let journal = (self.open)().await.context("cannot open the journal")?;
        let timeline = self.archive.begin(&journal.describe().await?).await?;
        let directory = self.archive.entries(timeline);
        let archived = self.archive.parts(&directory).await?.iter().map(|part| part.to).max();
        let start = journal.check_tail().await?.start;
        if let Some(end) = archived.filter(|end| *end < start) {
            self.metrics.gaps.fetch_add(1, Ordering::Relaxed);
            tracing::error!(
                "the archive has a gap: the entries from {end} to {start} were trimmed before they were archived"
            );
        }
        let from = archived.unwrap_or(start).max(start);
        tracing::info!(%timeline, %from, "archiving");
        let mut runs = journal.tail(from).await?;
        let (mut part, mut part_bytes, mut due) = (Vec::new(), 0, None);
        loop {
            let next = match due {
                None => Ok(runs.next().await),
                Some(due) => timeout_at(due, runs.next()).await,
            };
            if let Ok(run) = next {
                let run = run.context("the stream of the journal's entries ended early")??;
                if run.from == run.to {
                    continue;
                }
                part_bytes += bytes_of(&run);
                part.push(run);
                due.get_or_insert(Instant::now() + self.every);
                if part_bytes < PART_BYTES {
                    continue;
                }
            }
            let time_ms = self.write(&directory, take(&mut part)).await?;
            if time_ms > 0 {
                // An entry's time comes from the clock of the journal's leader. Store it even if it is below the
                // metric's present value, because that value may come from an earlier leader with a fast clock.
                self.metrics.last_entry.store(time_ms / 1000, Ordering::Relaxed);
            }
            (part_bytes, due) = (0, None);
        }
    }

    async fn write(&self, directory: &Path, runs: Vec<Run>) -> anyhow::Result<u64> {
        let part = self.archive.write(directory, runs).await?;
        self.metrics.bytes.fetch_add(part.bytes, Ordering::Relaxed);
        Ok(part.time_ms)
    }

    /// Copies the newest checkpoint when one is due.
    async fn copy_checkpoints(&self) -> anyhow::Result<()> {
        let journal = (self.open)().await.context("cannot open the journal")?;
        let timeline = Timeline::of(&journal.describe().await?);
        let (contents, start) = (self.archive.contents(timeline).await?, journal.check_tail().await?.start);
        // `last` is the last archived checkpoint. It is `None` if the archive has a gap after that checkpoint, because
        // a replay cannot cross a gap to reach newer entries. With `None`, a checkpoint is due at once. A gap that
        // appears later raises `metrics.gaps`, which also makes a checkpoint due.
        let reaches_end =
            |it: &Registered| contents.end_from(it.position.next()) >= contents.end().unwrap_or(start).max(start);
        let mut last = contents.checkpoints.last().copied().filter(reaches_end);
        let mut gaps = self.metrics.gaps.load(Ordering::Relaxed);
        loop {
            let described = journal.describe().await?.checkpoints;
            let newest = described.into_iter().filter_map(|it| Some((it.id, it.registered?))).next_back();
            let every = self.checkpoint_every.as_millis() as u64;
            let new_gaps = self.metrics.gaps.load(Ordering::Relaxed);
            let is_due = |newest: &Registered| {
                last.is_none_or(|last| {
                    newest.position > last.position
                        // Use the absolute difference, because different nodes may have stamped the two checkpoints, so
                        // the newer checkpoint may have the earlier time.
                        && (new_gaps > gaps || newest.registered_ms.abs_diff(last.registered_ms) >= every)
                })
            };
            if let Some((id, newest)) = newest.filter(|(_, newest)| is_due(newest)) {
                self.copy_checkpoint(timeline, &*journal.checkpoint(id), newest).await?;
                (last, gaps) = (Some(newest), new_gaps);
                self.metrics.last_checkpoint.store(newest.registered_ms / 1000, Ordering::Relaxed);
                if let Some(keep) = self.keep {
                    delete_old(&self.archive, timeline, keep).await?;
                }
            }
            sleep(CHECKPOINT_POLL_INTERVAL.min(self.checkpoint_every)).await;
        }
    }

    async fn copy_checkpoint(&self, timeline: Timeline, pieces: &dyn Journal, it: Registered) -> anyhow::Result<()> {
        let directory = self.archive.checkpoint(timeline, it.position);
        let mut runs = pieces.tail(Position::NONE.next()).await?;
        let (mut part, mut part_bytes, mut next) = (Vec::new(), 0, Position::NONE);
        while next < it.end {
            let run = runs.next().await.context("the stream of the checkpoint's pieces ended early")??;
            next = run.to;
            part_bytes += bytes_of(&run);
            part.push(run);
            if part_bytes >= PART_BYTES || next >= it.end {
                self.write(&directory, take(&mut part)).await?;
                part_bytes = 0;
            }
        }
        self.archive.register(timeline, it).await?;
        tracing::info!(position = %it.position, bytes = it.bytes, "a checkpoint is archived");
        Ok(())
    }
}

/// Deletes old objects, but keeps enough to restore every moment of the retention period `keep`.
async fn delete_old(archive: &Archive, timeline: Timeline, keep: Duration) -> anyhow::Result<()> {
    let contents = archive.contents(timeline).await?;
    // The period counts back from now. As "now", use the time of the newest archived entry or the local time, whichever
    // is earlier, so that one fast clock cannot cause early deletion.
    let newest_ms = contents.timed_parts().next_back().map_or(0, |part| part.time_ms);
    let oldest = Moment::Time(newest_ms.min(now_ms()).saturating_sub(keep.as_millis() as u64));
    // Find the last part before the period, and keep everything from the last checkpoint before that part. `last_part`
    // weighs the timestamps of all parts, so a few wrong timestamps cannot mislead it. The checkpoint is chosen by its
    // position, because its timestamp comes from a single clock, which may be wrong.
    let Some(needed) = last_part(&contents, oldest)? else { return Ok(()) };
    let Some(base) = contents.checkpoints.iter().rfind(|it| it.position < needed) else { return Ok(()) };
    let deleted = archive.delete_before(timeline, base.position).await?;
    if deleted > 0 {
        tracing::info!(deleted, before = %base.position, "old objects are deleted from the archive");
    }
    Ok(())
}

fn bytes_of(run: &Run) -> usize {
    run.entries.iter().map(|entry| entry.payload.len()).sum()
}

#[cfg(test)]
mod tests {
    use journal_client::ContentHash;

    use super::*;
    use crate::moment::end_in_archive;
    use crate::moment::tests::written;

    /// The journal has one entry per hour for 40 days. Its clock begins in 1970, decades behind the local clock. So all
    /// entries would be too old to keep if retention used only the local clock.
    #[tokio::test]
    async fn retention_keeps_every_moment_of_its_period() {
        const HOUR_MS: u64 = 3_600_000;
        const HOURS: u64 = 40 * 24;
        const KEPT: u64 = 14 * 24;
        let (journal, archive, _) = written((1..=HOURS).map(|hour| hour * HOUR_MS)).await;
        let timeline = Timeline::of(&journal.describe().await.unwrap());
        for hour in (6..HOURS).step_by(6) {
            let (position, registered_ms, hash) = (Position(hour), hour * HOUR_MS, ContentHash(0));
            let checkpoint = Registered { position, end: Position(1), bytes: 0, hash, registered_ms, tail_bytes: 0 };
            archive.register(timeline, checkpoint).await.unwrap();
        }
        delete_old(&archive, timeline, Duration::from_millis(KEPT * HOUR_MS)).await.unwrap();

        let contents = archive.contents(timeline).await.unwrap();
        for hour in HOURS - KEPT..=HOURS {
            let end = end_in_archive(&archive, &contents, Moment::Time(hour * HOUR_MS)).await.unwrap();
            assert_eq!(end.until, Position(hour + 1));
            assert!(contents.bases_before(end.until).next().is_some(), "hour {hour} cannot be restored");
        }
        // The entry of hour N is at position N, and each part holds ten entries. Hour 624 is the oldest hour to keep.
        // The last part that lies entirely before that hour begins at position 611. The last checkpoint before that
        // part is at position 606. The entries after that checkpoint start in the part that begins at 601.
        assert_eq!((contents.checkpoints[0].position, contents.parts[0].from), (Position(606), Position(601)));
    }
}
