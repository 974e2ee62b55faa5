//! Continuously copies a journal and its checkpoints to an archive.
//!
//! The copier keeps no state of its own: after an interruption it lists the archive and continues
//! where the archive ends. If the journal was trimmed beyond that point meanwhile, the archive has
//! a gap, and restores are possible again from the oldest checkpoint that the journal still has.
//! The copier reads the journal with its history. So a gap arises only if the copier is down for
//! longer than the history reaches back.
//!
//! The copier follows the rule of the adapters: it goes on only with the journal that the archive
//! holds, or with a later replacement of it, which becomes a new timeline. A journal that was
//! merely created under the same name is refused, because its empty cluster would become the newest
//! moment, and hide the last copy of the real one.
//!
//! The journal must also hold the branch of the archive's last run (ADR 40). Otherwise nothing
//! more is written to that timeline, and nothing is deleted from it.

use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context;
use etcd_replica::env::OwnCluster;
use etcd_replica::record::Forked;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use journal_client::{
    Admin, Cluster, Description, Error, ReadJournal, Reason, Registered, Run, Tail, TailError,
};
use object_store::path::Path;
use proto::tool::TOOL;
use proto::{JournalId, JournalName, Position, Trouble};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::archive::journal::bounds;
use crate::archive::moment::{Moment, last_part};
use crate::archive::store::{Archive, Part, ReadError, Timeline};
use crate::foreign;
use crate::metrics::{Metrics, now_ms};

/// A part (one object in the archive) is written as soon as its payloads reach this many bytes.
const PART_BYTES: usize = 48 << 20;
/// Longest interval between two checks for a new checkpoint.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Limits on the pause after a failure, and between two checks for a replacement of the journal.
/// Between them, the pause is [`Copier::every`].
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// Limits on the attempts to archive the rest of a replaced journal, and on the time for each. They
/// exist because the replacement is not archived meanwhile.
const DRAIN_TRIES: u32 = 3;
const DRAIN_MAX: Duration = Duration::from_secs(120);
/// Number of parts, from the end of the archive, in which the copier looks for an undamaged run to
/// compare.
const PARTS_COMPARED: usize = 8;
/// Time limit for the last write after a stop. It is below the 30 s after which Kubernetes kills a
/// process.
pub const LAST_WRITE_MAX: Duration = Duration::from_secs(20);

/// Finds the journal that has the name now. The argument is the journal that the archive holds, if
/// it holds one.
pub type Open = Arc<
    dyn Fn(Option<(Timeline, JournalId)>) -> BoxFuture<'static, Result<Found, CopyError>>
        + Send
        + Sync,
>;

pub struct Found {
    pub journal: Arc<dyn ReadJournal>,
    pub description: Description,
    /// The journal on the same nodes that has the id of the archived journal. It may not exist, or
    /// be another journal.
    pub earlier: Option<Arc<dyn ReadJournal>>,
}

impl Found {
    /// A journal that has no earlier one beside it.
    pub async fn of(journal: impl ReadJournal) -> Result<Found, CopyError> {
        Ok(Found {
            description: journal.describe().await?,
            journal: Arc::new(journal),
            earlier: None,
        })
    }
}

pub struct Copier {
    pub open: Open,
    pub name: JournalName,
    pub archive: Archive,
    /// Longest time that an entry waits to be archived, provided that the archive is reachable.
    pub every: Duration,
    /// Time between two archived checkpoints. A restore replays the entries after the last
    /// checkpoint.
    pub checkpoint_every: Duration,
    /// The retention period: how far back in time a restore can go. With `None`, nothing is
    /// deleted.
    pub keep: Option<Duration>,
    pub metrics: Arc<Metrics>,
}

/// The runs that were received but are not archived yet. They outlive the stream that delivered
/// them, because the journal may be gone when that stream fails.
#[derive(Default)]
struct Received {
    directory: Path,
    runs: Vec<Run>,
    bytes: usize,
}

/// Why copying has failed.
///
/// This is no [`std::error::Error`], so that `?` cannot hide a fork in an [`anyhow::Error`].
#[derive(Debug)]
pub enum CopyError {
    /// The journal has another branch than its timeline in the archive.
    Forked(Forked),
    /// The journal is no replacement of this archived timeline.
    Foreign(Timeline),
    /// The archive has another key, or the journal belongs to another program. No retry helps.
    Unsuitable(anyhow::Error),
    Failed(anyhow::Error),
}

impl From<anyhow::Error> for CopyError {
    fn from(error: anyhow::Error) -> CopyError {
        CopyError::Failed(error)
    }
}

impl From<Error> for CopyError {
    fn from(error: Error) -> CopyError {
        match Forked::of(&error) {
            Some(fork) => CopyError::Forked(fork),
            None => CopyError::Failed(error.into()),
        }
    }
}

impl From<TailError> for CopyError {
    fn from(error: TailError) -> CopyError {
        match error {
            TailError::Failed(error) => error.into(),
            TailError::Gap { .. } | TailError::Broken { .. } => CopyError::Failed(error.into()),
        }
    }
}

impl Copier {
    /// A copier with the defaults of `archive run`.
    pub fn new(cluster: Cluster, name: JournalName, archive: Archive) -> Copier {
        Copier::in_cluster(cluster, None, name, archive)
    }

    /// Like [`Copier::new`]. With `own_cluster`, the journals of other clusters do not count.
    pub fn in_cluster(
        cluster: Cluster,
        own_cluster: Option<OwnCluster>,
        name: JournalName,
        archive: Archive,
    ) -> Copier {
        let wanted = name.clone();
        let open: Open = Arc::new(move |archived| {
            let cluster = cluster.clone();
            let name = wanted.clone();
            let own_cluster = own_cluster.as_ref().and_then(|id| id());
            async move {
                let own = archived.map(|(timeline, _)| timeline.identity());
                let (journal, description) = cluster
                    .latest_in(own_cluster.as_deref(), &name, own.as_ref())
                    .await?;
                // Once the archive holds a journal, `follow` accepts only that journal and its
                // replacements.
                if archived.is_none() {
                    let checked = foreign::check(&journal, &description).await;
                    checked.map_err(|other| CopyError::Unsuitable(other.into()))?;
                }
                let earlier = archived.filter(|_| own != Some(description.identity()));
                let earlier = earlier.map(|(_, id)| {
                    let earlier = journal.cluster().journal_with_id(id);
                    Arc::new(earlier.with_history()) as Arc<dyn ReadJournal>
                });
                Ok(Found {
                    journal: Arc::new(journal.with_history()),
                    description,
                    earlier,
                })
            }
            .boxed()
        });
        let every = Duration::from_secs(30);
        let checkpoint_every = Duration::from_secs(6 * 3600);
        Copier {
            open,
            name,
            archive,
            every,
            checkpoint_every,
            keep: None,
            metrics: Arc::default(),
        }
    }

    /// Copies until `stop` completes, then archives the entries that it has received. Returns the
    /// output of `stop`. Fails at once if the archive has another key, or if the journal belongs to
    /// another program.
    pub async fn run<T>(&self, stop: impl Future<Output = T>) -> anyhow::Result<T> {
        let mut received = Received::default();
        let following = async {
            loop {
                match self.follow(&mut received).await {
                    Err(CopyError::Unsuitable(error)) => return error,
                    followed => self.pause_after("journal", followed).await,
                }
            }
        };
        let stopped = tokio::select! {
            biased;
            stopped = stop => stopped,
            error = following => return Err(error),
        };
        let written = timeout(LAST_WRITE_MAX, self.write_received(&mut received)).await;
        written
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .context("the last entries are not archived")?;
        Ok(stopped)
    }

    /// Tells the nodes again and again how far the archive reaches, because `status` shows the
    /// archive's age without access to the archive. Never returns.
    pub async fn keep_reporting(&self, nodes: Admin) {
        loop {
            // Wait first, because a copier that has just started has not listed the archive yet.
            sleep(self.every.clamp(RETRY_MIN, RETRY_MAX)).await;
            nodes
                .report_archived(
                    &self.name,
                    self.metrics.last_entry.load(Ordering::Relaxed) * 1000,
                )
                .await;
        }
    }

    async fn pause_after(&self, what: &str, copied: Result<(), CopyError>) {
        match copied {
            Ok(()) => {}
            Err(CopyError::Forked(error)) => {
                if self.metrics.forked.swap(1, Ordering::Relaxed) == 0 {
                    tracing::error!(
                        trouble = %Trouble::FORKED,
                        "the journal has another branch than the archive: {error}. The archive may hold the only copy \
                         of acknowledged writes: do not wipe it. Run `{TOOL} recover` (troubleshooting/quorum-loss.md)"
                    );
                }
            }
            Err(CopyError::Foreign(old)) => {
                if self.metrics.refuses.swap(1, Ordering::Relaxed) == 0 {
                    let error = format!("it is no replacement of the archived timeline {old}");
                    tracing::error!(
                        "the journal is not archived, because {error}. To archive it, choose another --to or \
                         ETCD_ARCHIVE. Only to give up its data for the archived cluster, run restore --replace"
                    );
                }
            }
            Err(CopyError::Unsuitable(error) | CopyError::Failed(error)) => {
                self.metrics.failures.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(%what, "archiving failed, trying again: {error:#}");
            }
        }
        sleep(self.every.clamp(RETRY_MIN, RETRY_MAX)).await;
    }

    /// The latest timeline of this name in the archive, with the id of its journal.
    async fn archived(&self) -> Result<Option<(Timeline, JournalId)>, CopyError> {
        let timelines = self
            .archive
            .timelines()
            .await
            .map_err(|error| match error {
                ReadError::WrongKey { .. } => CopyError::Unsuitable(error.into()),
                ReadError::Missing(error)
                | ReadError::Unavailable(error)
                | ReadError::Damaged(error) => CopyError::Failed(error),
            })?;
        let named = timelines.into_iter().filter_map(|(timeline, record)| {
            record
                .filter(|record| record.name == self.name.as_str())
                .map(|record| (timeline, JournalId(record.id)))
        });
        Ok(named.max_by_key(|(timeline, _)| timeline.generation))
    }

    /// Finds the journal to go on with, and copies it until another journal has its name.
    async fn follow(&self, received: &mut Received) -> Result<(), CopyError> {
        self.write_received(received).await?;
        let archived = self.archived().await?;
        let Found {
            journal,
            description,
            earlier,
        } = match (self.open)(archived).await {
            Err(CopyError::Failed(error)) => {
                return Err(CopyError::Failed(error.context("cannot open the journal")));
            }
            opened => opened?,
        };
        if let Some((old, _)) = archived.filter(|(old, _)| *old != Timeline::of(&description)) {
            if !description.is_replacement_of(&old.identity()) {
                return Err(CopyError::Foreign(old));
            }
            // Drain before the new timeline begins, so that a restarted copier resumes the drain.
            if let Some(earlier) = earlier {
                self.drain(old, &*earlier, received).await;
                self.write_received(received).await?;
            }
        }
        // Record the name in use, because a journal is renamed when it is replaced.
        let id = description.id;
        let timeline = self
            .archive
            .begin(&Description {
                name: self.name.to_string(),
                ..description
            })
            .await?;
        let entries = async {
            loop {
                let copied = self.copy_entries(timeline, &*journal, received).await;
                let copied = copied.and(
                    self.write_received(received)
                        .await
                        .map_err(CopyError::Failed),
                );
                if copied.is_ok() {
                    tracing::info!(%timeline, "the journal is closed, and archived to its end");
                    return std::future::pending().await;
                }
                self.pause_after("entries", copied).await;
            }
        };
        let checkpoints = async {
            loop {
                self.pause_after(
                    "checkpoints",
                    self.copy_checkpoints(timeline, &*journal, true).await,
                )
                .await;
            }
        };
        // Keep asking, because the streams of lost nodes never say that new nodes have a
        // replacement.
        let replaced = async {
            loop {
                sleep(self.every.clamp(RETRY_MIN, RETRY_MAX)).await;
                let found = (self.open)(Some((timeline, id))).await;
                if found.is_ok_and(|found| Timeline::of(&found.description) != timeline) {
                    return Ok(());
                }
            }
        };
        tokio::select! {
            biased;
            replaced = replaced => replaced,
            never = entries => never,
            never = checkpoints => never,
        }
    }

    /// Archives the rest of a replaced journal, if `earlier` is that journal.
    async fn drain(&self, timeline: Timeline, earlier: &dyn ReadJournal, received: &mut Received) {
        for _ in 0..DRAIN_TRIES {
            let drained = timeout(DRAIN_MAX, async {
                match earlier.describe().await {
                    Ok(description) if Timeline::of(&description) == timeline => {}
                    // The journal was deleted, or was on other nodes.
                    Ok(_) | Err(Error::Refused(_)) => return Ok(()),
                    Err(error) => return Err(error.into()),
                }
                self.copy_entries(timeline, earlier, received).await?;
                self.copy_checkpoints(timeline, earlier, false).await
            });
            match drained
                .await
                .unwrap_or_else(|elapsed| Err(CopyError::Failed(elapsed.into())))
            {
                Ok(()) | Err(CopyError::Forked(_)) => return,
                failed @ Err(
                    CopyError::Foreign(_) | CopyError::Unsuitable(_) | CopyError::Failed(_),
                ) => {
                    self.pause_after("replaced journal", failed).await;
                }
            }
        }
    }

    /// Fails unless the journal continues the archived parts. The timeline alone does not prove
    /// this, because all of the nodes' disks may have been reset to an earlier state.
    async fn compare(
        &self,
        parts: &[Part],
        journal: &dyn ReadJournal,
        bounds: Tail,
    ) -> Result<(), CopyError> {
        let end = parts.iter().map(|part| part.to).max().unwrap_or_default();
        let tail = bounds.tail;
        if end > tail {
            return Err(CopyError::Forked(Forked(format!(
                "it ends at {tail}, and the archive at {end}"
            ))));
        }
        let mut latest: Vec<&Part> = parts.iter().collect();
        latest.sort_by_key(|part| part.to);
        let mut archived = Vec::new();
        for part in latest.into_iter().rev().take(PARTS_COMPARED) {
            archived = match self.archive.read(part).await {
                Ok(runs) => runs,
                Err(ReadError::Missing(error) | ReadError::Unavailable(error)) => {
                    return Err(CopyError::Failed(error));
                }
                // A damaged part proves nothing, and must not stop the archiving. A trial restore
                // reports the damage.
                Err(ReadError::WrongKey { .. } | ReadError::Damaged(_)) => Vec::new(),
            };
            if let Some(mark) = archived.last().and_then(|run| run.mark) {
                // Every later call compares the mark, too.
                journal.remember(mark);
                return match journal.tail(mark.position).await?.next().await {
                    Some(Err(TailError::Failed(error))) if error.is_fork() => Err(error.into()),
                    _ => Ok(()),
                };
            }
            if archived.iter().any(|run| !run.entries.is_empty()) {
                break;
            }
        }
        // Without a mark, only an entry that the journal still has can be compared.
        let last = archived.into_iter().flat_map(|run| run.entries).next_back();
        let Some(last) = last.filter(|last| last.position >= bounds.start) else {
            return Ok(());
        };
        let mut runs = journal.tail(last.position).await?;
        loop {
            let run = runs
                .next()
                .await
                .context("the stream of the journal's entries ended early")??;
            if run.to > last.position {
                if run.entries.first() != Some(&last) {
                    let differs = format!(
                        "its entry at {} differs from the archived one",
                        last.position
                    );
                    return Err(CopyError::Forked(Forked(differs)));
                }
                return Ok(());
            }
        }
    }

    /// Follows the journal from where the archive ends. Succeeds at the end of a closed journal.
    async fn copy_entries(
        &self,
        timeline: Timeline,
        journal: &dyn ReadJournal,
        received: &mut Received,
    ) -> Result<(), CopyError> {
        self.write_received(received).await?;
        received.directory = self.archive.entries(timeline);
        // List the archive first, so that another copier cannot have taken it beyond this tail.
        let parts = self.archive.parts(&received.directory).await?;
        let parts = self.archive.without_unreadable_end(parts).await?;
        let bounds = bounds(journal).await?;
        self.compare(&parts, journal, bounds).await?;
        self.metrics.refuses.store(0, Ordering::Relaxed);
        self.metrics.forked.store(0, Ordering::Relaxed);
        if let Some(last) = parts.iter().rfind(|part| part.time_ms > 0) {
            let seconds = last.time_ms / 1000;
            self.metrics.last_entry.store(seconds, Ordering::Relaxed);
        }
        let archived = parts.iter().map(|part| part.to).max();
        let start = bounds.start;
        if let Some(end) = archived.filter(|end| *end < start) {
            self.metrics.gaps.fetch_add(1, Ordering::Relaxed);
            tracing::error!(
                "the archive has a gap: the entries from {end} to {start} were trimmed before they were archived"
            );
        }
        let from = archived.unwrap_or(start).max(start);
        tracing::info!(%timeline, %from, encrypted = self.archive.has_key(), "archiving");
        let mut runs = journal.tail(from).await?;
        let mut due = None;
        // The entries up to this tail have waited already, and a timeline without a part cannot be
        // restored. So the part that reaches it is written at once.
        let mut first_tail = Some(bounds.tail);
        loop {
            let next = match due {
                None => Ok(runs.next().await),
                Some(due) => timeout_at(due, runs.next()).await,
            };
            if let Ok(run) = next {
                let run = match run.context("the stream of the journal's entries ended early")? {
                    Err(TailError::Failed(Error::Refused(refusal)))
                        if refusal.reason == Reason::Closed =>
                    {
                        return Ok(self.write_received(received).await?);
                    }
                    run => run?,
                };
                if run.from == run.to {
                    continue;
                }
                let has_caught_up = first_tail.take_if(|tail| run.to >= *tail).is_some();
                received.bytes += bytes_of(&run);
                received.runs.push(run);
                due.get_or_insert(Instant::now() + self.every);
                if received.bytes < PART_BYTES && !has_caught_up {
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
        let time_ms = self
            .write(&received.directory, received.runs.clone())
            .await?;
        received.runs = Vec::new();
        received.bytes = 0;
        if time_ms > 0 {
            // An entry's time comes from the clock of the journal's leader. Store it even if it is
            // below the metric's present value, because that value may come from an earlier leader
            // with a fast clock.
            self.metrics
                .last_entry
                .store(time_ms / 1000, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn write(&self, directory: &Path, runs: Vec<Run>) -> anyhow::Result<u64> {
        let part = self.archive.write(directory, runs).await?;
        self.metrics.bytes.fetch_add(part.bytes, Ordering::Relaxed);
        Ok(part.time_ms)
    }

    /// Copies the newest checkpoint when one is due. If the archived entries have no checkpoint
    /// before them, first copies the oldest one. Looks only once, unless `repeat` is set.
    async fn copy_checkpoints(
        &self,
        timeline: Timeline,
        journal: &dyn ReadJournal,
        repeat: bool,
    ) -> Result<(), CopyError> {
        let mut contents = self.archive.contents(timeline).await?;
        contents.parts = self.archive.without_unreadable_end(contents.parts).await?;
        let start = bounds(journal).await?.start;
        // `last` is the last archived checkpoint. It is `None` if the archive has a gap after that
        // checkpoint, because a replay cannot cross a gap to reach newer entries. With `None`, a
        // checkpoint is due at once. A gap that appears later raises `metrics.gaps`, which also
        // makes a checkpoint due.
        let reaches_end = |it: &Registered| {
            contents.end_from(it.position.next()) >= contents.end().unwrap_or(start).max(start)
        };
        let mut last = contents.checkpoints.last().copied().filter(reaches_end);
        let mut gaps = self.metrics.gaps.load(Ordering::Relaxed);
        loop {
            let described = journal.describe().await?;
            let mut older: Vec<(JournalId, Registered)> = described
                .checkpoints
                .iter()
                .filter_map(|it| Some((it.id, it.registered?)))
                .collect();
            let newest = older.pop();
            let every = self.checkpoint_every.as_millis() as u64;
            let new_gaps = self.metrics.gaps.load(Ordering::Relaxed);
            let is_due = |newest: &Registered| {
                last.is_none_or(|last| {
                    newest.position > last.position
                        // Use the absolute difference, because different nodes may have stamped the
                        // two checkpoints, so the newer checkpoint may have the earlier time.
                        && (new_gaps > gaps || newest.registered_ms.abs_diff(last.registered_ms) >= every)
                })
            };
            if let Some((id, newest)) = newest.filter(|(_, newest)| is_due(newest)) {
                // Do not put another branch's checkpoint into this timeline, nor delete anything
                // because of it.
                self.compare(&contents.parts, journal, bounds(journal).await?)
                    .await?;
                if described.start > Position(1) && (last.is_none() || new_gaps > gaps) {
                    older.retain(|(_, it)| is_due(it));
                    self.copy_oldest(timeline, journal, &older).await?;
                }
                self.copy_checkpoint(timeline, &*journal.read_checkpoint(id), newest)
                    .await?;
                last = Some(newest);
                gaps = new_gaps;
                self.metrics
                    .last_checkpoint
                    .store(newest.registered_ms / 1000, Ordering::Relaxed);
                if let Some(keep) = self.keep {
                    delete_old(&self.archive, timeline, keep).await?;
                }
            }
            if !repeat {
                return Ok(());
            }
            sleep(POLL_INTERVAL.min(self.checkpoint_every)).await;
        }
    }

    /// Copies the first of these checkpoints that the nodes do not delete meanwhile.
    async fn copy_oldest(
        &self,
        timeline: Timeline,
        journal: &dyn ReadJournal,
        checkpoints: &[(JournalId, Registered)],
    ) -> Result<(), CopyError> {
        for &(id, checkpoint) in checkpoints {
            let pieces = journal.read_checkpoint(id);
            let Err(error) = self.copy_checkpoint(timeline, &*pieces, checkpoint).await else {
                break;
            };
            let listed = journal.describe().await?.checkpoints;
            if listed.iter().any(|it| it.id == id) {
                return Err(error);
            }
        }
        Ok(())
    }

    async fn copy_checkpoint(
        &self,
        timeline: Timeline,
        pieces: &dyn ReadJournal,
        it: Registered,
    ) -> Result<(), CopyError> {
        let directory = self.archive.checkpoint(timeline, it.position);
        let mut runs = pieces.tail(Position::NONE.next()).await?;
        let mut part = Vec::new();
        let mut part_bytes = 0;
        let mut next = Position::NONE;
        while next < it.end {
            let run = runs
                .next()
                .await
                .context("the stream of the checkpoint's pieces ended early")??;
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
    // The period counts back from now. As "now", use the time of the newest archived entry or the
    // local time, whichever is earlier, so that one fast clock cannot cause early deletion.
    let newest_ms = contents
        .timed_parts()
        .next_back()
        .map_or(0, |part| part.time_ms);
    let oldest = Moment::Time(
        newest_ms
            .min(now_ms())
            .saturating_sub(keep.as_millis() as u64),
    );
    // Find the last part before the period, and keep everything from the last checkpoint before
    // that part. `last_part` weighs the timestamps of all parts, so a few wrong timestamps cannot
    // mislead it. The checkpoint is chosen by its position, because its timestamp comes from a
    // single clock, which may be wrong.
    let Some(needed) = last_part(&contents, oldest)? else {
        return Ok(());
    };
    let Some(base) = contents.checkpoints.iter().rfind(|it| it.position < needed) else {
        return Ok(());
    };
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
    use journal_client::{ContentHash, Entry, Journal, MemoryJournal};

    use super::*;
    use crate::archive::moment::end_in_archive;
    use crate::archive::moment::tests::written;

    /// A journal with two entries, and a copier that archives later ones only after an hour.
    async fn slow_copier() -> (MemoryJournal, Copier, Timeline) {
        let journal = MemoryJournal::new("copied");
        for payload in ["one", "two"] {
            journal.append(Entry::new(payload)).await.unwrap();
        }
        let timeline = Timeline::of(&journal.describe().await.unwrap());
        // The journal can be opened only at the start, so the copier cannot read the entries a
        // second time.
        let opened = journal.clone();
        let began = Instant::now();
        let open: Open = Arc::new(move |_| {
            let opened = began.elapsed().is_zero().then(|| opened.clone());
            async {
                Found::of(opened.ok_or_else(|| Error::Unavailable("the journal is gone".into()))?)
                    .await
            }
            .boxed()
        });
        let archive = Archive::open("memory:///copied").unwrap();
        let every = Duration::from_secs(3600);
        let name = "copied".parse().unwrap();
        let metrics = Arc::default();
        let copier = Copier {
            open,
            name,
            archive,
            every,
            checkpoint_every: every,
            keep: None,
            metrics,
        };
        (journal, copier, timeline)
    }

    /// Appends a third entry, which a running slow copier receives, and keeps in memory.
    async fn append_unarchived(journal: &MemoryJournal, copier: &Copier, timeline: Timeline) {
        sleep(Duration::from_secs(1)).await;
        journal.append(Entry::new("three")).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let contents = copier.archive.contents(timeline).await.unwrap();
        assert_eq!(contents.end(), Some(Position(3)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_replacement_is_archived_within_the_usual_interval() {
        let (journal, copier, _) = slow_copier().await;
        let mut replacement = journal.describe().await.unwrap();
        replacement.generation += 1;
        let began = Instant::now();
        let open: Open = Arc::new(move |_| {
            let is_replaced = !began.elapsed().is_zero();
            let found = Found::of(journal.clone());
            Box::pin(async move {
                let mut found = found.await?;
                found.description.generation += u64::from(is_replaced);
                Ok(found)
            })
        });
        let copier = Copier {
            open,
            every: Duration::from_secs(30),
            ..copier
        };
        let archived = copier.run(async {
            sleep(copier.every).await;
            copier.archive.contents(Timeline::of(&replacement)).await
        });
        assert_eq!(archived.await.unwrap().unwrap().end(), Some(Position(3)));
    }

    #[tokio::test(start_paused = true)]
    async fn received_entries_are_archived_at_a_stop() {
        let (journal, copier, timeline) = slow_copier().await;
        let stop = append_unarchived(&journal, &copier, timeline);
        copier.run(stop).await.unwrap();
        assert_eq!(
            copier.archive.contents(timeline).await.unwrap().end(),
            Some(Position(4))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn received_entries_are_archived_when_the_stream_fails() {
        let (journal, copier, timeline) = slow_copier().await;
        let archived = copier.run(async {
            append_unarchived(&journal, &copier, timeline).await;
            // The copier does not run between these two calls, so its stream fails with a gap.
            journal
                .append(Entry::new("four"))
                .now_or_never()
                .unwrap()
                .unwrap();
            journal.trim(Position(5)).now_or_never().unwrap().unwrap();
            sleep(Duration::from_secs(1)).await;
            copier.archive.contents(timeline).await.unwrap().end()
        });
        assert_eq!(archived.await.unwrap(), Some(Position(4)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_archiver_keeps_every_moment_of_the_journal() {
        let (journal, copier, timeline) = slow_copier().await;
        let mut positions = Vec::new();
        for state in ["oldest", "older", "newest"] {
            let position = journal.append(Entry::new(state)).await.unwrap();
            let id = journal.begin_checkpoint(None, 1 << 20).await.unwrap();
            let piece = journal.checkpoint(id).append(Entry::new(state)).await;
            let checkpoint = Registered {
                position,
                end: piece.unwrap().next(),
                bytes: 6,
                hash: ContentHash(0),
                registered_ms: 0,
                tail_bytes: 0,
            };
            journal.finish_checkpoint(id, checkpoint).await.unwrap();
            positions.push(position);
        }
        copier.run(sleep(Duration::from_secs(1))).await.unwrap();
        let contents = copier.archive.contents(timeline).await.unwrap();
        let bases: Vec<Position> = contents.bases_before(contents.end().unwrap()).collect();
        assert_eq!(bases, positions[1..]);
    }

    /// The second journal has the identity of the first, as if the disks of all nodes had been
    /// reset.
    #[tokio::test(start_paused = true)]
    async fn another_branch_is_not_appended_to_a_timeline() {
        for other in [&["one"][..], &["one", "other", "three"]] {
            let (_journal, copier, timeline) = slow_copier().await;
            copier.run(sleep(Duration::from_secs(1))).await.unwrap();
            let reset = MemoryJournal::new("copied");
            for payload in other {
                reset.append(Entry::new(*payload)).await.unwrap();
            }
            assert_eq!(Timeline::of(&reset.describe().await.unwrap()), timeline);
            let copier = Copier {
                open: Arc::new(move |_| Found::of(reset.clone()).boxed()),
                ..copier
            };
            copier.run(sleep(Duration::from_secs(1))).await.unwrap();
            assert_eq!(
                copier.metrics.forked.load(Ordering::Relaxed),
                1,
                "{other:?}"
            );
            assert_eq!(
                copier.archive.contents(timeline).await.unwrap().end(),
                Some(Position(3))
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_forged_part_beyond_the_tail_stops_no_copier() {
        let (journal, copier, timeline) = slow_copier().await;
        copier.run(sleep(Duration::from_secs(1))).await.unwrap();
        copier.archive.forge_part(timeline, 3, 1_000_000_000).await;
        journal.append(Entry::new("three")).await.unwrap();
        let copier = Copier {
            open: Arc::new(move |_| Found::of(journal.clone()).boxed()),
            ..copier
        };
        copier.run(sleep(Duration::from_secs(1))).await.unwrap();
        assert_eq!(copier.metrics.forked.load(Ordering::Relaxed), 0);
        let parts = copier.archive.contents(timeline).await.unwrap().parts;
        let ends: Vec<u64> = parts.iter().map(|part| part.to.0).collect();
        assert_eq!(ends, [3, 4, 1_000_000_000]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_restarted_copier_knows_the_age_of_the_archive() {
        let (journal, archive, _) = written([5000, 7000].into_iter()).await;
        let (_, copier, _) = slow_copier().await;
        let copier = Copier {
            open: Arc::new(move |_| Found::of(journal.clone()).boxed()),
            archive,
            ..copier
        };
        copier.run(sleep(Duration::from_secs(1))).await.unwrap();
        assert_eq!(copier.metrics.last_entry.load(Ordering::Relaxed), 7);
    }

    /// The journal has one entry per hour for 40 days. Its clock begins in 1970, decades behind the
    /// local clock. So all entries would be too old to keep if retention used only the local clock.
    #[tokio::test]
    async fn retention_keeps_every_moment_of_its_period() {
        const HOUR_MS: u64 = 3_600_000;
        const HOURS: u64 = 40 * 24;
        const KEPT: u64 = 14 * 24;
        let (journal, archive, _) = written((1..=HOURS).map(|hour| hour * HOUR_MS)).await;
        let timeline = Timeline::of(&journal.describe().await.unwrap());
        for hour in (6..HOURS).step_by(6) {
            let position = Position(hour);
            let registered_ms = hour * HOUR_MS;
            let hash = ContentHash(0);
            let checkpoint = Registered {
                position,
                end: Position(1),
                bytes: 0,
                hash,
                registered_ms,
                tail_bytes: 0,
            };
            archive.register(timeline, checkpoint).await.unwrap();
        }
        delete_old(&archive, timeline, Duration::from_millis(KEPT * HOUR_MS))
            .await
            .unwrap();

        let contents = archive.contents(timeline).await.unwrap();
        for hour in HOURS - KEPT..=HOURS {
            let end = end_in_archive(&archive, &contents, Moment::Time(hour * HOUR_MS))
                .await
                .unwrap();
            assert_eq!(end.until, Position(hour + 1));
            assert!(
                contents.bases_before(end.until).next().is_some(),
                "hour {hour} cannot be restored"
            );
        }
        // The entry of hour N is at position N, and each part holds ten entries. Hour 624 is the
        // oldest hour to keep. The last part that lies entirely before that hour begins at
        // position 611. The last checkpoint before that part is at position 606. The entries after
        // that checkpoint start in the part that begins at 601.
        assert_eq!(
            (contents.checkpoints[0].position, contents.parts[0].from),
            (Position(606), Position(601))
        );
    }
}
