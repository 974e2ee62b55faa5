//! Reads earlier states for `history` and `undelete`, by replaying a running journal or an archive.

use std::sync::Arc;

use anyhow::{Context, ensure};
use etcd_replica::env::AdapterEnv;
use futures::StreamExt;
use journal_client::{JournalDescription, ReadJournal, TailError};
use proto::Position;

use crate::archive::as_of::JournalAsOf;
use crate::archive::journal::{ArchivedJournal, bounds};
use crate::archive::moment::{Moment, RestoreEnd, end_in_archive, end_in_journal, time};
use crate::archive::store::{Archive, Timeline, TimelineContents};
use crate::restore::{named_or_chosen, restore};
use crate::transfer::ClusterContent;

/// How often a journal is opened. Each failed try gives up at least one checkpoint of its history.
const OPEN_TRIES: u32 = 30;

/// One journal's past, as it was when the source was opened.
pub struct HistorySource {
    kept: Kept,
    pub description: JournalDescription,
    /// The positions after which a replay can begin and reach `end`, oldest first.
    bases: Vec<Position>,
    pub end: RestoreEnd,
    /// The periods whose moments can be read, in milliseconds since 1970. An archive with gaps has
    /// several.
    periods: Vec<(u64, u64)>,
}

enum Kept {
    Journal(Arc<dyn ReadJournal>),
    Archive(Archive, Timeline, TimelineContents),
}

/// The part of a source that a replay shows.
#[derive(Clone, Copy)]
pub struct ReplayWindow {
    base: Position,
    /// The time at which the replay begins, unless it begins with the journal's first entry.
    pub(super) base_ms: Option<u64>,
    /// Where the changes of interest begin. The replay may begin earlier.
    pub start: RestoreEnd,
}

impl HistorySource {
    /// The oldest entries may be damaged, or be deleted just now. The journal then begins later, and
    /// that must not keep the operator from its other moments.
    pub async fn of_journal(journal: Arc<dyn ReadJournal>) -> anyhow::Result<HistorySource> {
        let is_gap = |error: &anyhow::Error| {
            matches!(
                error.downcast_ref::<TailError>(),
                Some(TailError::Gap { .. })
            )
        };
        let mut tries = 1;
        loop {
            match HistorySource::from_present_start(journal.clone()).await {
                Err(error) if is_gap(&error) && tries < OPEN_TRIES => tries += 1,
                opened => return opened,
            }
        }
    }

    async fn from_present_start(journal: Arc<dyn ReadJournal>) -> anyhow::Result<HistorySource> {
        let end = end_in_journal(&*journal, Moment::Newest).await?;
        let description = journal.describe().await?;
        let start = bounds(&*journal).await?.start;
        let checkpoints = description
            .checkpoints
            .iter()
            .filter_map(|it| Some(it.registered?.position));
        let mut bases: Vec<_> = checkpoints.chain([Position::NONE]).collect();
        bases.retain(|base| (start..=end.until).contains(&base.next()));
        bases.sort();
        let oldest = bases
            .first()
            .context("the journal has no checkpoint from which its entries can be replayed")?;
        let periods = time_at(&*journal, oldest.next(), end.until)
            .await?
            .zip(end.time_ms)
            .into_iter()
            .collect();
        Ok(HistorySource {
            kept: Kept::Journal(journal),
            description,
            bases,
            end,
            periods,
        })
    }

    /// Without a `timeline`, takes the one that a restore of the journal `name` at this moment
    /// would take.
    pub async fn of_archive(
        archive: Archive,
        timeline: Option<&str>,
        name: Option<&str>,
        moment: Moment,
    ) -> anyhow::Result<HistorySource> {
        let (timeline, contents) = named_or_chosen(&archive, timeline, name, moment).await?;
        let end = end_in_archive(&archive, &contents, Moment::Newest).await?;
        let (_, description) =
            ArchivedJournal::after(&archive, timeline, end.until..end.until, end.until).await?;
        let bases = contents.bases_before(end.until).collect();
        let periods = contents
            .stretches()
            .iter()
            .map(|stretch| (stretch.from_ms, stretch.to_ms))
            .collect();
        Ok(HistorySource {
            kept: Kept::Archive(archive, timeline, contents),
            description,
            bases,
            end,
            periods,
        })
    }

    /// The timeline of an archive. A position means a moment only together with it.
    pub fn timeline(&self) -> Option<Timeline> {
        if let Kept::Archive(_, timeline, _) = &self.kept {
            Some(*timeline)
        } else {
            None
        }
    }

    /// Says how far back this source goes, and where else to look.
    pub fn reach(&self) -> String {
        let periods: Vec<_> = self
            .periods
            .iter()
            .map(|(from, to)| format!("{} to {}", time(*from), time(*to)))
            .collect();
        let periods = if periods.is_empty() {
            "no moment".into()
        } else {
            format!("{} UTC", periods.join(", and "))
        };
        let is_restored = self.description.generation > 0;
        let (source, advice) = match (&self.kept, is_restored) {
            (Kept::Journal(_), false) => (
                "journal",
                " For earlier moments, name an archive with --from.",
            ),
            (Kept::Journal(_), true) => (
                "journal",
                " For earlier moments, name an archive with --from, or the journal that a restore has closed, as \
                 `--from journal:NAME`.",
            ),
            (Kept::Archive(..), false) => ("archive", ""),
            (Kept::Archive(..), true) => (
                "archive",
                " For moments before its restore, pass --timeline.",
            ),
        };
        format!(
            "The {source} holds {periods}, up to position {}.{advice}",
            self.end.until
        )
    }

    /// Finds a moment, and fails unless the state at exactly that moment can be read.
    pub async fn find(&self, moment: Moment) -> anyhow::Result<RestoreEnd> {
        let lacks = || {
            format!(
                "{moment} is too old, in a gap, or not recorded yet. {}",
                self.reach()
            )
        };
        // The search for a time would silently end at the last entry before a gap, or at the last
        // entry of all.
        let is_held = match moment {
            Moment::Time(time_ms) => self
                .periods
                .iter()
                .any(|(from, to)| (*from..=*to).contains(&time_ms)),
            Moment::Position(position) => self.has_base_for(position) && position <= self.end.until,
            Moment::Newest => true,
        };
        ensure!(is_held, lacks());
        let end = self.search(moment).await.with_context(lacks)?;
        ensure!(self.has_base_for(end.until), lacks());
        Ok(end)
    }

    /// Whether this source no longer holds a moment that lies before its end.
    pub fn has_lost(&self, moment: Moment) -> bool {
        match moment {
            Moment::Time(time_ms) => self.periods.first().is_some_and(|it| time_ms < it.0),
            Moment::Position(position) => position < self.end.until && !self.has_base_for(position),
            Moment::Newest => false,
        }
    }

    fn has_base_for(&self, until: Position) -> bool {
        match &self.kept {
            Kept::Journal(_) => self.bases.iter().any(|base| *base < until),
            Kept::Archive(_, _, contents) => contents.bases_before(until).next().is_some(),
        }
    }

    async fn search(&self, moment: Moment) -> anyhow::Result<RestoreEnd> {
        match &self.kept {
            Kept::Journal(journal) => end_in_journal(&**journal, moment).await,
            Kept::Archive(archive, _, contents) => end_in_archive(archive, contents, moment).await,
        }
    }

    /// The changes from `since` to the end, or as many of them as follow each other without a gap.
    /// The default is all of a journal, and an archive since its second-newest checkpoint, because
    /// an archive may hold weeks.
    pub async fn window(&self, since: Option<Moment>) -> anyhow::Result<ReplayWindow> {
        let lacks = || {
            format!(
                "the newest entries have no checkpoint before them yet. {}",
                self.reach()
            )
        };
        let oldest = *self.bases.first().with_context(lacks)?;
        let earliest_ms = self.periods.last().map_or(u64::MAX, |(from, _)| *from);
        let start = match since {
            None if self.timeline().is_some() => {
                self.bases.iter().rev().nth(1).unwrap_or(&oldest).next()
            }
            Some(Moment::Position(position)) => position.min(self.end.until),
            Some(Moment::Time(time_ms)) if time_ms > earliest_ms => {
                self.search(Moment::Time(time_ms)).await?.until
            }
            _ => oldest.next(),
        };
        let until = start.max(oldest.next());
        let base = self
            .bases
            .iter()
            .copied()
            .rfind(|base| *base < until)
            .unwrap_or(oldest);
        let entries = self.cut(Some(base), self.end.until).await?;
        let time_ms = time_at(&*entries, until, self.end.until).await?;
        let base_ms = time_at(&*entries, base.next(), self.end.until)
            .await?
            .filter(|_| base != Position::NONE);
        Ok(ReplayWindow {
            base,
            base_ms,
            start: RestoreEnd { until, time_ms },
        })
    }

    /// Replays up to a moment from its newest checkpoint.
    pub(super) async fn state_at(
        &self,
        end: RestoreEnd,
        env: &AdapterEnv,
    ) -> anyhow::Result<ClusterContent> {
        self.replay(None, end.until, env).await
    }

    /// Replays a window, and returns the state at the source's end.
    pub(super) async fn replay_window(
        &self,
        window: ReplayWindow,
        env: &AdapterEnv,
    ) -> anyhow::Result<ClusterContent> {
        self.replay(Some(window.base), self.end.until, env).await
    }

    /// Replays up to `until`, from a checkpoint that is early enough to show all changes since
    /// `at`.
    pub(super) async fn replay_across(
        &self,
        at: Position,
        until: Position,
        env: &AdapterEnv,
    ) -> anyhow::Result<ClusterContent> {
        let (base, end) = self.stretch_around(at)?;
        ensure!(
            until <= end,
            "the source has a gap after position {end}: pass that position as --until"
        );
        self.replay(Some(base), until, env).await
    }

    /// The first entry that is more than `span_ms` younger than the entry at `at`. If the source
    /// ends sooner, or has a gap, returns that position without a time.
    pub(super) async fn end_after(&self, at: Position, span_ms: u64) -> anyhow::Result<RestoreEnd> {
        let (base, until) = self.stretch_around(at)?;
        let entries = self.cut(Some(base), until).await?;
        let mut runs = entries.tail(at).await?;
        let mut first_ms = None;
        let mut next = at;
        while next < until {
            let run = runs
                .next()
                .await
                .context("the stream of the journal's entries ended early")??;
            for entry in run.entries.iter().filter(|entry| entry.position < until) {
                if entry
                    .time_ms
                    .saturating_sub(*first_ms.get_or_insert(entry.time_ms))
                    > span_ms
                {
                    return Ok(RestoreEnd {
                        until: entry.position,
                        time_ms: Some(entry.time_ms),
                    });
                }
            }
            next = run.to;
        }
        Ok(RestoreEnd {
            until,
            time_ms: None,
        })
    }

    /// The newest base before `at`, and the position up to which the entries follow without a gap.
    fn stretch_around(&self, at: Position) -> anyhow::Result<(Position, Position)> {
        let (base, end) = match &self.kept {
            Kept::Journal(_) => (
                self.bases.iter().copied().rfind(|base| *base < at),
                self.end.until,
            ),
            Kept::Archive(_, _, contents) => {
                (contents.bases_before(at).next_back(), contents.end_from(at))
            }
        };
        let base = base.with_context(|| format!("position {at} has no checkpoint before it"))?;
        Ok((base, end))
    }

    async fn replay(
        &self,
        base: Option<Position>,
        until: Position,
        env: &AdapterEnv,
    ) -> anyhow::Result<ClusterContent> {
        let replayed = restore(self.cut(base, until).await?, &self.description, env).await;
        if let (Err(_), Kept::Journal(journal)) = (&replayed, &self.kept)
            && bounds(&**journal)
                .await
                .is_ok_and(|now| self.bases.first().is_some_and(|it| now.start > it.next()))
        {
            return replayed.context(
                "a part of the nodes' history was deleted during the replay, or is damaged: try again, choose a later \
                 --since or --at, or use an archive",
            );
        }
        replayed
    }

    /// The entries before `until`, as a journal whose replay begins after `base`.
    async fn cut(
        &self,
        base: Option<Position>,
        until: Position,
    ) -> anyhow::Result<Arc<dyn ReadJournal>> {
        Ok(match (&self.kept, base) {
            (Kept::Journal(journal), _) => Arc::new(
                JournalAsOf::new(journal.clone(), until)
                    .await?
                    .with_base(base.unwrap_or(until)),
            ),
            (Kept::Archive(archive, timeline, contents), Some(base)) => {
                // An older checkpoint serves if the one at `base` is damaged.
                let oldest = contents.bases_before(until).next().unwrap_or(base);
                let bases = oldest..base.next();
                Arc::new(
                    ArchivedJournal::after(archive, *timeline, bases, until)
                        .await?
                        .0,
                )
            }
            (Kept::Archive(archive, timeline, _), None) => {
                Arc::new(ArchivedJournal::open(archive, *timeline, until).await?.0)
            }
        })
    }
}

/// The time of the first entry at or after `from`, unless there is none before `until`.
async fn time_at(
    journal: &dyn ReadJournal,
    mut from: Position,
    until: Position,
) -> anyhow::Result<Option<u64>> {
    let mut runs = journal.tail(from).await?;
    while from < until {
        let run = runs
            .next()
            .await
            .context("the stream of the journal's entries ended early")??;
        if let Some(entry) = run.entries.first() {
            return Ok(Some(entry.time_ms));
        }
        from = run.to;
    }
    Ok(None)
}
