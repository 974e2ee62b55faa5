//! Continuously copies a journal and its checkpoints to an archive.
//!
//! The copier keeps no state of its own: after an interruption it lists the archive and continues
//! where the archive ends. If the journal was trimmed beyond that point meanwhile, the archive has
//! a gap, and restores are possible again from the oldest checkpoint that the journal still has.
//! The copier reads the journal with its history. So a gap arises only if the copier is down for
//! longer than the history reaches back.
//!
//! The copier goes on only with a journal of the cluster that the archive holds. Each replacement
//! becomes a new timeline. A journal that was merely created under the same name is refused, because
//! its empty cluster would become the newest moment, and hide the last copy of the real one. An
//! original is still archived after a drill has restored it elsewhere, and both are
//! [mod@branches] then.
//!
//! The journal must also hold the branch of the archive's last run (ADR 40). Otherwise nothing
//! more is written to that timeline, and nothing is deleted from it.
//!
//! Storage loses objects, and a bucket's rules expire them. So the copier lists the archive now and
//! then. The journal always has a checkpoint and all later entries, and the copier writes again what
//! the archive lacks of these.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::mem::take;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context;
use etcd_replica::env::OwnClusterIdGetter;
use etcd_replica::record::JournalForked;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use journal_client::{
    AdminClient, ArchiveReport, CheckedTail, Cluster, EntryRun, Error, JournalDescription,
    ReadJournal, RefusalReason, RegisteredCheckpoint, TailError,
};
use object_store::path::Path;
use proto::tool::TOOL;
use proto::{JournalId, JournalName, Position, Trouble};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::archive::branches::{self, are_related, branches_in};
use crate::archive::journal::bounds;
use crate::archive::moment::Moment;
use crate::archive::prune;
use crate::archive::store::ListingDetail::Outline;
use crate::archive::store::{
    Archive, ArchivePart, ArchiveReadError, ArchivedJournalRecord, Timeline, TimelineContents,
    holes,
};
use crate::foreign;
use crate::metrics::ArchiverMetrics;

/// A part (one object in the archive) is written as soon as its payloads reach this many bytes. A
/// failed write begins anew, so a larger part would waste more of a slow link.
const PART_BYTES: usize = 8 << 20;
/// The archive is listed after this many times [`ArchiveCopier::every`], because object stores
/// charge for each request. By default that is ten minutes, which is also the most.
const CHECK_FACTOR: u32 = 20;
const CHECK_EVERY_MAX: Duration = Duration::from_secs(600);
/// Longest interval between two checks for a new checkpoint.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Limits on the pause after a failure, and between two checks for a replacement of the journal.
/// Between them, the pause is [`ArchiveCopier::every`].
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
pub type JournalOpener = Arc<
    dyn Fn(Option<(Timeline, JournalId)>) -> BoxFuture<'static, Result<JournalToArchive, CopyError>>
        + Send
        + Sync,
>;

pub struct JournalToArchive {
    pub journal: Arc<dyn ReadJournal>,
    pub description: JournalDescription,
    /// The journal on the same nodes that has the id of the archived journal. It may not exist, or
    /// be another journal.
    pub earlier: Option<Arc<dyn ReadJournal>>,
}

impl JournalToArchive {
    /// A journal that has no earlier one beside it.
    pub async fn of(journal: impl ReadJournal) -> Result<JournalToArchive, CopyError> {
        Ok(JournalToArchive {
            description: journal.describe().await?,
            journal: Arc::new(journal),
            earlier: None,
        })
    }
}

pub struct ArchiveCopier {
    pub open: JournalOpener,
    pub name: JournalName,
    pub archive: Archive,
    /// Longest time that an entry waits to be archived, provided that the archive is reachable.
    pub every: Duration,
    /// Time between two archived checkpoints. A restore replays the entries after the last
    /// checkpoint.
    pub checkpoint_every: Duration,
    /// Time between two listings of the archive, which find lost objects and other branches.
    pub check_every: Duration,
    /// The retention period: how far back in time a restore can go. With `None`, nothing is
    /// deleted.
    pub keep: Option<Duration>,
    pub metrics: Arc<ArchiverMetrics>,
}

/// The runs that were received but are not archived yet. They outlive the stream that delivered
/// them, because the journal may be gone when that stream fails.
#[derive(Default)]
struct Received {
    timeline: Option<Timeline>,
    runs: Vec<EntryRun>,
    bytes: usize,
}

/// A timeline, as a listing has found it.
struct Listing {
    timeline: Timeline,
    contents: TimelineContents,
    /// The position that its entries should reach.
    end: Position,
    /// Whether it has its object `journal`.
    has_record: bool,
    /// Whether all other timelines of its cluster have ended.
    is_only_branch: bool,
}

/// What the last listing has found, so that each loss is reported once.
struct Noticed {
    /// The first positions of the holes.
    holes: BTreeSet<Position>,
    checkpoint: Option<Position>,
}

/// Why copying has failed.
///
/// This is no [`std::error::Error`], so that `?` cannot hide a fork in an [`anyhow::Error`].
#[derive(Debug)]
pub enum CopyError {
    /// The journal has another branch than its timeline in the archive.
    Forked(JournalForked),
    /// The journal is of another cluster than this archived timeline.
    Foreign(Timeline),
    /// The archive has another key or a later format, or the journal belongs to another program. No
    /// retry helps.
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
        match JournalForked::of(&error) {
            Some(fork) => CopyError::Forked(fork),
            None => CopyError::Failed(error.into()),
        }
    }
}

impl From<TailError> for CopyError {
    fn from(error: TailError) -> CopyError {
        match error {
            TailError::Failed(error) => error.into(),
            _ => CopyError::Failed(error.into()),
        }
    }
}

impl ArchiveCopier {
    /// A copier with the defaults of `archive run`.
    pub fn new(cluster: Cluster, name: JournalName, archive: Archive) -> ArchiveCopier {
        ArchiveCopier::in_cluster(cluster, None, name, archive)
    }

    /// Like [`ArchiveCopier::new`]. With `own_cluster`, the journals of other clusters do not
    /// count.
    pub fn in_cluster(
        cluster: Cluster,
        own_cluster: Option<OwnClusterIdGetter>,
        name: JournalName,
        archive: Archive,
    ) -> ArchiveCopier {
        let wanted = name.clone();
        let open: JournalOpener = Arc::new(move |archived| {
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
                Ok(JournalToArchive {
                    journal: Arc::new(journal.with_history()),
                    description,
                    earlier,
                })
            }
            .boxed()
        });
        let every = Duration::from_secs(30);
        let checkpoint_every = Duration::from_secs(6 * 3600);
        ArchiveCopier {
            open,
            name,
            archive,
            every,
            checkpoint_every,
            check_every: CHECK_EVERY_MAX,
            keep: None,
            metrics: Arc::default(),
        }
    }

    /// Sets [`ArchiveCopier::every`], and the time between two listings with it.
    pub fn with_interval(self, every: Duration) -> ArchiveCopier {
        let check_every = every.saturating_mul(CHECK_FACTOR);
        ArchiveCopier {
            every,
            check_every: check_every.clamp(RETRY_MIN, CHECK_EVERY_MAX),
            ..self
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
    pub async fn keep_reporting(&self, nodes: AdminClient) {
        loop {
            // Wait first, because a copier that has just started has not listed the archive yet.
            sleep(self.every.clamp(RETRY_MIN, RETRY_MAX)).await;
            let report = ArchiveReport {
                restorable_ms: self.metrics.restorable.lock().time_ms(),
                is_forked: self.metrics.is_forked(),
            };
            nodes.report_archived(&self.name, report).await;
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

    /// The timelines of this name in the archive, oldest generation first.
    async fn archived(&self) -> Result<Vec<(Timeline, ArchivedJournalRecord)>, CopyError> {
        let timelines = self
            .archive
            .timelines()
            .await
            .map_err(|error| match error {
                ArchiveReadError::WrongKey { .. } | ArchiveReadError::UnknownFormat { .. } => {
                    CopyError::Unsuitable(error.into())
                }
                ArchiveReadError::Missing(error)
                | ArchiveReadError::Unavailable(error)
                | ArchiveReadError::Damaged(error) => CopyError::Failed(error),
            })?;
        let recorded = timelines.into_iter();
        let mut named = Vec::from_iter(recorded.filter_map(|(it, record)| Some((it, record?))));
        named.retain(|(_, record)| record.name == self.name.as_str());
        named.sort_by_key(|(timeline, _)| timeline.generation);
        Ok(named)
    }

    /// Finds the journal that has the name now. `known` is a timeline of the archive.
    async fn find(
        &self,
        known: Option<&(Timeline, ArchivedJournalRecord)>,
    ) -> Result<JournalToArchive, CopyError> {
        let known = known.map(|(timeline, record)| (*timeline, JournalId(record.id)));
        (self.open)(known).await.map_err(|error| match error {
            CopyError::Failed(error) => error.context("cannot open the journal").into(),
            error => error,
        })
    }

    /// The archive records the name in use, because a journal is renamed when it is replaced.
    fn with_own_name(&self, description: JournalDescription) -> JournalDescription {
        JournalDescription {
            name: self.name.to_string(),
            ..description
        }
    }

    /// Finds the journal to go on with, and copies it until another journal has its name.
    async fn follow(&self, received: &mut Received) -> Result<(), CopyError> {
        self.write_received(received).await?;
        let archived = self.archived().await?;
        let JournalToArchive {
            journal,
            description,
            ..
        } = self.find(archived.last()).await?;
        let timeline = Timeline::of(&description);
        let id = description.id;
        let description = self.with_own_name(description);
        let own = (timeline, Some(ArchivedJournalRecord::of(&description)));
        if let Some((latest, record)) = archived.last()
            && !are_related(&own, &(*latest, Some(record.clone())))
        {
            return Err(CopyError::Foreign(*latest));
        }
        // Drain before the new timeline begins, so that a restarted copier resumes the drain.
        let nodes = &description.cluster_id;
        let before = archived.iter().rfind(|it| it.1.cluster_id == *nodes);
        if let Some((old, _)) = before
            && old.generation < timeline.generation
            && let Some(earlier) = self.find(before).await?.earlier
        {
            self.drain(*old, &*earlier, received).await;
            self.write_received(received).await?;
        }
        self.archive.begin(&description).await?;
        self.metrics.restorable.lock().follow(timeline);
        let has_gap = Notify::new();
        let entries = async {
            loop {
                let copied = self.copy_entries(timeline, &*journal, received, &has_gap);
                let copied = copied.await.and(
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
        let upkeep = async {
            let mut noticed = None;
            loop {
                let kept = self.keep_whole(timeline, &*journal, &mut noticed, &has_gap);
                let Err(error) = kept.await;
                self.pause_after("checkpoints", Err(error)).await;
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
            never = upkeep => never,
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
                self.copy_entries(timeline, earlier, received, &Notify::new())
                    .await?;
                let mut contents = self.archive.contents_in(Outline, timeline).await?;
                contents.parts = self.archive.without_unreadable_end(contents.parts).await?;
                let listing = Listing {
                    timeline,
                    end: contents.end().unwrap_or_default(),
                    contents,
                    // The object `journal` must not expire before the last entries.
                    has_record: false,
                    is_only_branch: false,
                };
                self.complete(&listing, earlier).await.map(drop)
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
        parts: &[ArchivePart],
        journal: &dyn ReadJournal,
        bounds: CheckedTail,
    ) -> Result<(), CopyError> {
        let end = parts.iter().map(|part| part.to).max().unwrap_or_default();
        let tail = bounds.tail;
        if end > tail {
            return Err(CopyError::Forked(JournalForked(format!(
                "it ends at {tail}, and the archive at {end}"
            ))));
        }
        let mut latest: Vec<&ArchivePart> = parts.iter().collect();
        latest.sort_by_key(|part| part.to);
        let mut archived = Vec::new();
        for part in latest.into_iter().rev().take(PARTS_COMPARED) {
            archived = match self.archive.read(part).await {
                Ok(runs) => runs,
                Err(ArchiveReadError::Missing(error) | ArchiveReadError::Unavailable(error)) => {
                    return Err(CopyError::Failed(error));
                }
                // A damaged part proves nothing, and must not stop the archiving. A trial restore
                // reports the damage.
                Err(
                    ArchiveReadError::WrongKey { .. }
                    | ArchiveReadError::UnknownFormat { .. }
                    | ArchiveReadError::Damaged(_),
                ) => Vec::new(),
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
                    return Err(CopyError::Forked(JournalForked(differs)));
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
        has_gap: &Notify,
    ) -> Result<(), CopyError> {
        self.write_received(received).await?;
        received.timeline = Some(timeline);
        // List the archive first, so that another copier cannot have taken it beyond this tail.
        let parts = self.archive.outline(timeline).await?;
        let parts = self.archive.without_unreadable_end(parts).await?;
        let bounds = bounds(journal).await?;
        self.compare(&parts, journal, bounds).await?;
        self.metrics.refuses.store(0, Ordering::Relaxed);
        self.metrics.forked.store(0, Ordering::Relaxed);
        let archived = parts.iter().map(|part| part.to).max();
        let start = bounds.start;
        if let Some(end) = archived.filter(|end| *end < start) {
            self.metrics.gaps.fetch_add(1, Ordering::Relaxed);
            has_gap.notify_one();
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
                        if refusal.reason == RefusalReason::Closed =>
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
        let Some(timeline) = received.timeline.filter(|_| !received.runs.is_empty()) else {
            return Ok(());
        };
        let entries = self.archive.entries(timeline);
        let part = self.write(&entries, received.runs.clone()).await?;
        received.runs = Vec::new();
        received.bytes = 0;
        self.metrics.restorable.lock().on_written(timeline, part);
        Ok(())
    }

    async fn write(&self, directory: &Path, runs: Vec<EntryRun>) -> anyhow::Result<ArchivePart> {
        let part = self.archive.write(directory, runs).await?;
        self.metrics.bytes.fetch_add(part.bytes, Ordering::Relaxed);
        Ok(part)
    }

    /// Lists the archive, completes the timeline, and deletes old objects. Does so again whenever a
    /// listing or a checkpoint is due.
    async fn keep_whole(
        &self,
        timeline: Timeline,
        journal: &dyn ReadJournal,
        noticed: &mut Option<Noticed>,
        has_gap: &Notify,
    ) -> Result<Infallible, CopyError> {
        loop {
            let began = Instant::now();
            let mut listing = self.list(timeline, noticed).await?;
            // An archive without `--keep` grows for ever, and so does the time of a listing.
            let pause = self.check_every.max(began.elapsed() * 4);
            // A checkpoint may take hours on a slow link.
            let listing_meanwhile = async {
                loop {
                    sleep(pause).await;
                    let _ = self.list(timeline, noticed).await;
                }
            };
            let has_written = tokio::select! {
                biased;
                completed = self.complete(&listing, journal) => completed?,
                never = listing_meanwhile => never,
            };
            if has_written {
                listing = self.list(timeline, noticed).await?;
            }
            // A bucket may refuse every deletion for years, so this is not tried again at once.
            if let Err(error) = self.delete_old(&listing).await {
                self.metrics.failures.fetch_add(1, Ordering::Relaxed);
                tracing::warn!("old objects stay in the archive: {error:#}");
            }
            let last = listing.contents.checkpoints.last().copied();
            drop(listing);
            tokio::select! {
                biased;
                () = has_gap.notified() => {}
                () = sleep(pause) => {}
                due = self.until_checkpoint_is_due(journal, last) => due?,
            }
        }
    }

    /// Lists the archive, and reports what it can restore, and what it has lost.
    async fn list(
        &self,
        timeline: Timeline,
        noticed: &mut Option<Noticed>,
    ) -> Result<Listing, CopyError> {
        self.metrics.restorable.lock().begin_listing();
        let name = Some(self.name.as_str());
        let branches = branches_in(Outline, &self.archive, name, Moment::Newest).await?;
        let has_branches = branches.len() > 1;
        let had_branches = self
            .metrics
            .has_branches
            .swap(has_branches, Ordering::Relaxed);
        if has_branches && !had_branches {
            tracing::error!(
                trouble = %Trouble::FORKED,
                "{} This cluster writes {timeline}. No restore or recovery chooses between them, until you move \
                 the other's folder out of the archive",
                branches::describe(&branches)
            );
        }
        let own = branches.into_iter().find(|it| it.timeline == timeline);
        let is_only_branch = own.is_some() && !has_branches;
        let mut contents = match own {
            Some(own) => own.contents,
            None => self.archive.contents_in(Outline, timeline).await?,
        };
        contents.parts = self.archive.without_unreadable_end(contents.parts).await?;
        let has_record = match self.archive.record(timeline).await {
            Ok(_) => true,
            Err(ArchiveReadError::Unavailable(error)) => return Err(error.into()),
            Err(error @ ArchiveReadError::UnknownFormat { .. }) => {
                return Err(CopyError::Unsuitable(error.into()));
            }
            Err(_) => false,
        };
        let restorable = &self.metrics.restorable;
        let end = restorable.lock().on_listed(&mut contents, has_record);
        let listing = Listing {
            timeline,
            contents,
            end,
            has_record,
            is_only_branch,
        };
        self.report_losses(&listing, noticed);
        Ok(listing)
    }

    /// Reports the objects that have vanished since the last listing. The oldest ones do not count,
    /// because `--keep` and the bucket's rules delete those.
    fn report_losses(&self, listing: &Listing, noticed: &mut Option<Noticed>) {
        let Listing { contents, end, .. } = listing;
        let first = contents.bases().next().map_or(*end, Position::next);
        let first = first.max(contents.parts.first().map_or(first, |part| part.from));
        let holes = holes(&contents.parts, first..*end);
        let checkpoint = contents.checkpoints.last();
        let registered = checkpoint.map_or(0, |it| it.registered_ms / 1000);
        self.metrics
            .last_checkpoint
            .store(registered, Ordering::Relaxed);
        let now = Noticed {
            holes: holes.iter().map(|hole| hole.start).collect(),
            checkpoint: checkpoint.map(|it| it.position),
        };
        let is_checkpoint_lost = |it: &Position| Some(*it) > checkpoint.map(|it| it.position);
        let Some(before) = noticed.replace(now) else {
            return;
        };
        let new_holes = holes.iter().filter(|it| !before.holes.contains(&it.start));
        let lost_checkpoint = before.checkpoint.filter(is_checkpoint_lost);
        let lost = new_holes
            .map(|hole| format!("the entries from {} to {}", hole.start, hole.end))
            .chain(lost_checkpoint.map(|position| format!("the checkpoint at {position}")))
            .chain((!listing.has_record).then(|| "the object `journal`".to_owned()));
        for what in lost {
            self.metrics.gaps.fetch_add(1, Ordering::Relaxed);
            tracing::error!("the archive has a gap: it lacks {what}");
        }
    }

    /// Whether to copy this checkpoint, if the archive has the `last` one.
    fn is_due(
        &self,
        checkpoint: &RegisteredCheckpoint,
        last: Option<RegisteredCheckpoint>,
    ) -> bool {
        last.is_none_or(|last| {
            // Use the absolute difference, because different nodes may have stamped the two
            // checkpoints, so the newer checkpoint may have the earlier time.
            let apart_ms = checkpoint.registered_ms.abs_diff(last.registered_ms);
            checkpoint.position > last.position
                && Duration::from_millis(apart_ms) >= self.checkpoint_every
        })
    }

    async fn until_checkpoint_is_due(
        &self,
        journal: &dyn ReadJournal,
        last: Option<RegisteredCheckpoint>,
    ) -> Result<(), CopyError> {
        loop {
            sleep(POLL_INTERVAL.min(self.checkpoint_every)).await;
            let newest = registered(&journal.describe().await?).pop();
            if newest.is_some_and(|(_, it)| self.is_due(&it, last)) {
                return Ok(());
            }
        }
    }

    /// Copies the newest checkpoint if one is due, and whatever else a restore of the newest moment
    /// lacks. Returns whether it has written anything.
    async fn complete(
        &self,
        listing: &Listing,
        journal: &dyn ReadJournal,
    ) -> Result<bool, CopyError> {
        let Listing {
            timeline, contents, ..
        } = listing;
        let bounds = bounds(journal).await?;
        let described = journal.describe().await?;
        let end = listing.end.max(bounds.start);
        let archived = contents.checkpoints.last().copied();
        // A replay cannot cross a hole, so a hole after the last checkpoint makes the next one due.
        let usable = archived.filter(|it| contents.end_from(it.position.next()) >= end);
        let mut older = registered(&described);
        let newest = older.pop();
        let base = archived.or(newest.map(|(_, it)| it));
        let from = base.map_or(bounds.start, |it| it.position.next());
        let holes = holes(&contents.parts, from.max(bounds.start)..end);
        let due = newest.filter(|(_, it)| self.is_due(it, usable));
        if due.is_none() && holes.is_empty() && listing.has_record {
            return Ok(false);
        }
        // Put nothing of another branch into this timeline.
        self.compare(&contents.parts, journal, bounds).await?;
        if let Some((id, newest)) = due {
            if described.start > Position(1) && usable.is_none() {
                // The entries before the newest checkpoint need one, too.
                let first = contents.parts.first().map_or(Position::NONE, |it| it.from);
                older.retain(|(_, it)| {
                    it.position.next() >= first
                        && Some(it.position) > archived.map(|it| it.position)
                });
                self.copy_oldest(*timeline, journal, &older).await?;
            }
            self.copy_checkpoint(*timeline, &*journal.read_checkpoint(id), newest)
                .await?;
        }
        self.archive.begin(&self.with_own_name(described)).await?;
        let entries = self.archive.entries(*timeline);
        for hole in holes {
            self.copy_range(journal, hole, &entries).await?;
        }
        Ok(true)
    }

    async fn delete_old(&self, listing: &Listing) -> anyhow::Result<()> {
        let Listing {
            timeline, contents, ..
        } = listing;
        let is_forked = self.metrics.forked.load(Ordering::Relaxed) > 0;
        // Older moments may be the last ones that can be restored.
        let is_whole = contents.bases_before(listing.end).next_back().is_some();
        let Some(keep) = self.keep.filter(|_| is_whole && !is_forked) else {
            return Ok(());
        };
        let oldest_ms = prune::oldest_kept_ms(contents, keep);
        if listing.is_only_branch {
            prune::delete_replaced(&self.archive, *timeline, oldest_ms).await?;
        }
        prune::delete_old(&self.archive, *timeline, contents, oldest_ms).await
    }

    /// Copies the first of these checkpoints that the nodes do not delete meanwhile.
    async fn copy_oldest(
        &self,
        timeline: Timeline,
        journal: &dyn ReadJournal,
        checkpoints: &[(JournalId, RegisteredCheckpoint)],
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
        it: RegisteredCheckpoint,
    ) -> Result<(), CopyError> {
        let directory = self.archive.checkpoint(timeline, it.position);
        // An earlier attempt or another copier may have written some pieces.
        let written = self.archive.parts(&directory).await?;
        for hole in holes(&written, Position(1)..it.end) {
            self.copy_range(pieces, hole, &directory).await?;
        }
        self.archive.register(timeline, it).await?;
        tracing::info!(position = %it.position, bytes = it.bytes, "a checkpoint is archived");
        Ok(())
    }

    /// Copies at least these positions of a journal, which must have them already.
    async fn copy_range(
        &self,
        journal: &dyn ReadJournal,
        range: Range<Position>,
        directory: &Path,
    ) -> Result<(), CopyError> {
        let mut runs = journal.tail(range.start).await?;
        let mut part = Vec::new();
        let mut part_bytes = 0;
        let mut next = range.start;
        while next < range.end {
            let run = runs.next().await;
            let run = run.context("the stream of the journal's entries ended early")??;
            next = run.to;
            part_bytes += bytes_of(&run);
            part.push(run);
            if part_bytes >= PART_BYTES || next >= range.end {
                self.write(directory, take(&mut part)).await?;
                part_bytes = 0;
            }
        }
        Ok(())
    }
}

/// The complete checkpoints of a journal with their ids, oldest first.
fn registered(journal: &JournalDescription) -> Vec<(JournalId, RegisteredCheckpoint)> {
    let checkpoints = journal.checkpoints.iter();
    Vec::from_iter(checkpoints.filter_map(|it| Some((it.id, it.registered?))))
}

fn bytes_of(run: &EntryRun) -> usize {
    run.entries.iter().map(|entry| entry.payload.len()).sum()
}

#[cfg(test)]
mod tests {
    use journal_client::{CheckpointContentHash, Entry, Journal, MemoryJournal};

    use super::*;
    use crate::archive::branches::tests::archive_life;
    use crate::archive::moment::tests::written;

    /// A journal with two entries, and a copier that archives later ones only after an hour.
    async fn slow_copier() -> (MemoryJournal, ArchiveCopier, Timeline) {
        let journal = MemoryJournal::new("copied");
        for payload in ["one", "two"] {
            journal.append(Entry::new(payload)).await.unwrap();
        }
        let timeline = Timeline::of(&journal.describe().await.unwrap());
        // The journal can be opened only at the start, so the copier cannot read the entries a
        // second time.
        let opened = journal.clone();
        let began = Instant::now();
        let open: JournalOpener = Arc::new(move |_| {
            let opened = began.elapsed().is_zero().then(|| opened.clone());
            async {
                JournalToArchive::of(
                    opened.ok_or_else(|| Error::Unavailable("the journal is gone".into()))?,
                )
                .await
            }
            .boxed()
        });
        let archive = Archive::open("memory:///copied").unwrap();
        let every = Duration::from_secs(3600);
        let name = "copied".parse().unwrap();
        let metrics = Arc::default();
        let copier = ArchiveCopier {
            open,
            name,
            archive,
            every,
            checkpoint_every: every,
            check_every: CHECK_EVERY_MAX,
            keep: None,
            metrics,
        };
        (journal, copier, timeline)
    }

    /// Appends a third entry, which a running slow copier receives, and keeps in memory.
    async fn append_unarchived(
        journal: &MemoryJournal,
        copier: &ArchiveCopier,
        timeline: Timeline,
    ) {
        sleep(Duration::from_secs(1)).await;
        journal.append(Entry::new("three")).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let contents = copier.archive.contents(timeline).await.unwrap();
        assert_eq!(contents.end(), Some(Position(3)));
    }

    /// Appends an entry, and returns the position of a checkpoint after it.
    async fn write_checkpoint(journal: &MemoryJournal, state: &'static str) -> Position {
        let position = journal.append(Entry::new(state)).await.unwrap();
        let id = journal.begin_checkpoint(None, 1 << 20).await.unwrap();
        let piece = journal.checkpoint(id).append(Entry::new(state)).await;
        let checkpoint = RegisteredCheckpoint {
            position,
            end: piece.unwrap().next(),
            bytes: 6,
            hash: CheckpointContentHash(0),
            registered_ms: 0,
            tail_bytes: 0,
        };
        journal.finish_checkpoint(id, checkpoint).await.unwrap();
        position
    }

    #[tokio::test(start_paused = true)]
    async fn a_replacement_is_archived_within_the_usual_interval() {
        let (journal, copier, _) = slow_copier().await;
        let mut replacement = journal.describe().await.unwrap();
        replacement.generation += 1;
        let began = Instant::now();
        let open: JournalOpener = Arc::new(move |_| {
            let is_replaced = !began.elapsed().is_zero();
            let found = JournalToArchive::of(journal.clone());
            Box::pin(async move {
                let mut found = found.await?;
                found.description.generation += u64::from(is_replaced);
                Ok(found)
            })
        });
        let copier = ArchiveCopier {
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
            positions.push(write_checkpoint(&journal, state).await);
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
            let copier = ArchiveCopier {
                open: Arc::new(move |_| JournalToArchive::of(reset.clone()).boxed()),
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
        let copier = ArchiveCopier {
            open: Arc::new(move |_| JournalToArchive::of(journal.clone()).boxed()),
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
        let copier = ArchiveCopier {
            open: Arc::new(move |_| JournalToArchive::of(journal.clone()).boxed()),
            archive,
            ..copier
        };
        copier.run(sleep(Duration::from_secs(1))).await.unwrap();
        assert_eq!(copier.metrics.restorable.lock().time_ms(), Some(7000));
    }

    /// A copier with the default times, for a journal that can always be opened.
    async fn usual_copier(journal: &MemoryJournal) -> ArchiveCopier {
        let journal = journal.clone();
        let (_, copier, _) = slow_copier().await;
        let copier = ArchiveCopier {
            open: Arc::new(move |_| JournalToArchive::of(journal.clone()).boxed()),
            name: "prod".parse().unwrap(),
            ..copier
        };
        copier.with_interval(Duration::from_secs(30))
    }

    /// Appends an entry in each of these minutes, and waits until the last one is archived.
    async fn write_minutes(journal: &MemoryJournal, minutes: Range<u64>) {
        for minute in minutes {
            journal.set_clock(move || minute * 60_000);
            journal.append(Entry::new("x")).await.unwrap();
            sleep(Duration::from_secs(60)).await;
        }
    }

    /// The journal has its checkpoint at position 4, and no entry before that.
    async fn trimmed_journal() -> MemoryJournal {
        let journal = MemoryJournal::new("prod");
        write_minutes(&journal, 1..4).await;
        let position = write_checkpoint(&journal, "state").await;
        journal.trim(position.next()).await.unwrap();
        journal
    }

    #[tokio::test(start_paused = true)]
    async fn a_lost_object_is_noticed_and_written_again() {
        let part = |from: u64| format!("entries/{from:020}");
        let piece = format!("checkpoints/{:020}/0", 4);
        for lost in [&part(6), &part(8), &piece, "/registered", "/journal", "/"] {
            let journal = trimmed_journal().await;
            let copier = usual_copier(&journal).await;
            let archive = &copier.archive;
            let losing = async {
                write_minutes(&journal, 5..9).await;
                archive.lose(|name| name.contains(lost)).await;
                sleep(CHECK_EVERY_MAX).await;
            };
            copier.run(losing).await.unwrap();
            let chosen = branches::choose(archive, None, Moment::Newest).await;
            let (timeline, contents) = chosen.unwrap();
            let bases = Vec::from_iter(contents.bases_before(Position(9)));
            assert_eq!(bases, [Position(4)], "{lost}");
            archive.record(timeline).await.unwrap();
            let metrics = &copier.metrics;
            assert_ne!(metrics.gaps.load(Ordering::Relaxed), 0, "{lost}");
            assert_eq!(metrics.restorable.lock().time_ms(), Some(8 * 60_000));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_restorable_moment_ends_at_a_hole_that_cannot_be_filled() {
        let journal = MemoryJournal::new("prod");
        let copier = usual_copier(&journal).await;
        let losing = async {
            write_minutes(&journal, 1..6).await;
            journal.trim(Position(6)).await.unwrap();
            let third = format!("entries/{:020}", 3);
            copier.archive.lose(|name| name.contains(&third)).await;
            write_minutes(&journal, 6..20).await;
        };
        copier.run(losing).await.unwrap();
        assert_eq!(copier.metrics.restorable.lock().time_ms(), Some(2 * 60_000));
    }

    /// The drill has the higher generation, and both keep only a minute.
    #[tokio::test(start_paused = true)]
    async fn an_original_is_archived_and_reported_beside_a_drill() {
        let journal = MemoryJournal::new("prod");
        let copier = ArchiveCopier {
            keep: Some(Duration::from_secs(60)),
            ..usual_copier(&journal).await
        };
        let archive = &copier.archive;
        let drill = archive_life(archive, "drill", 3..=5).await;
        copier.run(write_minutes(&journal, 1..15)).await.unwrap();
        assert!(copier.metrics.is_forked());
        assert_eq!(
            copier.metrics.restorable.lock().time_ms(),
            Some(14 * 60_000)
        );
        assert_eq!(archive.contents(drill).await.unwrap().parts.len(), 3);

        archive.delete_timeline(drill).await.unwrap();
        copier.run(sleep(Duration::from_secs(1))).await.unwrap();
        assert!(!copier.metrics.is_forked());
    }
}
