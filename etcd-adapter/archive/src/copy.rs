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
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::metrics::{Metrics, now_ms};
use crate::moment::{Moment, last_part};
use crate::store::{Archive, Timeline};

/// A part (one object in the archive) is written as soon as its payloads reach this many bytes.
const PART_BYTES: usize = 48 << 20;
/// Interval between two checks for a new checkpoint.
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Pause after a failure.
const RETRY: Duration = Duration::from_secs(5);
/// Time limit for the last write after a stop. It is below the 30 s after which Kubernetes kills a process.
const LAST_WRITE_MAX: Duration = Duration::from_secs(20);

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

/// The runs that were received but are not archived yet. They outlive the stream that delivered them, because the
/// journal may be gone when that stream fails.
#[derive(Default)]
struct Received {
    directory: Path,
    runs: Vec<Run>,
    bytes: usize,
}

impl Copier {
    /// Copies until `stop` completes, then archives the entries that it has received. Returns the output of `stop`.
    pub async fn run<T>(&self, stop: impl Future<Output = T>) -> anyhow::Result<T> {
        let mut received = Received::default();
        let entries = async {
            loop {
                let copied = self.copy_entries(&mut received).await;
                let written = self.write_received(&mut received).await;
                self.pause_after("entries", copied.and(written)).await;
            }
        };
        let checkpoints = async {
            loop {
                self.pause_after("checkpoints", self.copy_checkpoints().await).await;
            }
        };
        let stopped = tokio::select! {
            stopped = stop => stopped,
            never = entries => never,
            never = checkpoints => never,
        };
        let written = timeout(LAST_WRITE_MAX, self.write_received(&mut received)).await;
        written.unwrap_or_else(|elapsed| Err(elapsed.into())).context("the last entries are not archived")?;
        Ok(stopped)
    }

    async fn pause_after(&self, what: &str, copied: anyhow::Result<()>) {
        if let Err(error) = copied {
            self.metrics.failures.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(%what, "archiving failed, trying again: {error:#}");
        }
        sleep(RETRY).await;
    }

    /// Follows the journal from where the archive ends.
    async fn copy_entries(&self, received: &mut Received) -> anyhow::Result<()> {
        self.write_received(received).await?;
        let journal = (self.open)().await.context("cannot open the journal")?;
        let timeline = self.archive.begin(&journal.describe().await?).await?;
        received.directory = self.archive.entries(timeline);
        let archived = self.archive.parts(&received.directory).await?.iter().map(|part| part.to).max();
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
        let mut due = None;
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
                received.bytes += bytes_of(&run);
                received.runs.push(run);
                due.get_or_insert(Instant::now() + self.every);
                if received.bytes < PART_BYTES {
                    continue;
                }
            }
            self.write_received(received).await?;
            due = None;
        }
    }

    /// Writes the received runs as one part. Keeps them if the write fails or is cancelled.
    async fn write_received(&self, received: &mut Received) -> anyhow::Result<()> {
        if received.runs.is_empty() {
            return Ok(());
        }
        let time_ms = self.write(&received.directory, received.runs.clone()).await?;
        (received.runs, received.bytes) = (Vec::new(), 0);
        if time_ms > 0 {
            // An entry's time comes from the clock of the journal's leader. Store it even if it is below the metric's
            // present value, because that value may come from an earlier leader with a fast clock.
            self.metrics.last_entry.store(time_ms / 1000, Ordering::Relaxed);
        }
        Ok(())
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
    use futures::FutureExt;
    use journal_client::{ContentHash, Entry, MemoryJournal};

    use super::*;
    use crate::moment::end_in_archive;
    use crate::moment::tests::written;

    /// A journal with two entries, and a copier that would archive them only after an hour.
    async fn slow_copier() -> (MemoryJournal, Copier, Timeline) {
        let journal = MemoryJournal::new("copied");
        for payload in ["one", "two"] {
            journal.append(Entry::new(payload)).await.unwrap();
        }
        let timeline = Timeline::of(&journal.describe().await.unwrap());
        // The journal can be opened only at the start, so the copier cannot read the entries a second time.
        let (opened, began) = (Arc::new(journal.clone()) as Arc<dyn Journal>, Instant::now());
        let open: Open = Arc::new(move || {
            let opened = began.elapsed().is_zero().then(|| opened.clone());
            async { opened.ok_or_else(|| Error::Unavailable("the journal is gone".into())) }.boxed()
        });
        let (archive, every) = (Archive::open("memory:///copied").unwrap(), Duration::from_secs(3600));
        let copier = Copier { open, archive, every, checkpoint_every: every, keep: None, metrics: Arc::default() };
        (journal, copier, timeline)
    }

    #[tokio::test(start_paused = true)]
    async fn received_entries_are_archived_at_a_stop() {
        let (_journal, copier, timeline) = slow_copier().await;
        copier.run(sleep(Duration::from_secs(1))).await.unwrap();
        assert_eq!(copier.archive.contents(timeline).await.unwrap().end(), Some(Position(3)));
    }

    #[tokio::test(start_paused = true)]
    async fn received_entries_are_archived_when_the_stream_fails() {
        let (journal, copier, timeline) = slow_copier().await;
        let archived = copier.run(async {
            sleep(Duration::from_secs(1)).await;
            // The copier does not run between these two calls, so its stream fails with a gap.
            journal.append(Entry::new("three")).now_or_never().unwrap().unwrap();
            journal.trim(Position(4)).now_or_never().unwrap().unwrap();
            sleep(Duration::from_secs(1)).await;
            copier.archive.contents(timeline).await.unwrap().end()
        });
        assert_eq!(archived.await.unwrap(), Some(Position(3)));
    }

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
