//! The sources of a point-in-time restore: an archive, and a running or closed journal.

use std::sync::Arc;

use anyhow::{Context, ensure};
use etcd_replica::env::AdapterEnv;
use journal_client::{Cluster, Error, JournalDescription, ReadJournal};
use proto::tool::TOOL;
use proto::{JournalName, Position};

use super::{named_or_chosen, restore};
use crate::archive::as_of::JournalAsOf;
use crate::archive::journal::ArchivedJournal;
use crate::archive::moment::{Moment, RestoreEnd, end_in_archive, end_in_journal, time};
use crate::archive::store::{Archive, TimelineContents};
use crate::foreign;
use crate::transfer::ClusterContent;

/// A journal that ends at a moment.
pub struct PointInTimeJournal {
    pub journal: Arc<dyn ReadJournal>,
    pub end: RestoreEnd,
    /// The journal's description, with its checkpoints. Whenever a replay reaches the position of
    /// one of these checkpoints, the replayed state is compared with that checkpoint.
    pub history: JournalDescription,
    /// The highest generation in the archive, or the journal's own.
    generation_max: u64,
}

impl PointInTimeJournal {
    pub async fn of_journal(
        cluster: &Cluster,
        name: &JournalName,
        moment: Moment,
    ) -> anyhow::Result<PointInTimeJournal> {
        let opened = async {
            let running = cluster.journal(name).await?;
            foreign::check(&running, &running.describe().await?).await?;
            let running: Arc<dyn ReadJournal> = match moment {
                Moment::Newest => Arc::new(running),
                Moment::Position(_) | Moment::Time(_) => Arc::new(running.with_history()),
            };
            anyhow::Ok((end_in_journal(&*running, moment).await?, running))
        };
        let (end, running) = opened.await.map_err(|error| match error.downcast_ref() {
            Some(Error::Unavailable(_)) => error.context(
                format!("no quorum of the source's nodes answers. If they use TLS, pass the --journal-*-file flags. If the \
                 quorum is lost for good, run `{TOOL} recover` (see troubleshooting/quorum-loss.md)"),
            ),
            _ => error,
        })?;
        let journal = JournalAsOf::new(running, end.until).await?;
        let history = journal.describe().await?;
        Ok(PointInTimeJournal {
            journal: Arc::new(journal),
            end,
            generation_max: history.generation,
            history,
        })
    }

    /// Without a `timeline`, takes the one that [`choose`](super::choose) finds for the journal
    /// `name`.
    pub async fn of_archive(
        archive: &Archive,
        timeline: Option<&str>,
        name: Option<&str>,
        moment: Moment,
    ) -> anyhow::Result<PointInTimeJournal> {
        let timelines: Vec<_> = archive
            .timelines()
            .await?
            .into_iter()
            .map(|(timeline, _)| timeline)
            .collect();
        let (timeline, contents) = named_or_chosen(archive, timeline, name, moment).await?;
        let opened = async {
            let end = end_in_archive(archive, &contents, moment).await?;
            check_reaches(&contents, moment)?;
            anyhow::Ok((
                end,
                ArchivedJournal::open(archive, timeline, end.until).await?,
            ))
        };
        let advice = || {
            format!(
                "cannot restore {moment} of the timeline {timeline} (--timeline chooses another)"
            )
        };
        let (end, (journal, history)) = opened.await.with_context(advice)?;
        // Any other replay begins with a checkpoint, and fails unless an adapter wrote that.
        if history.start <= Position(1) {
            foreign::check(&journal, &history).await?;
        }
        let generation_max = timelines
            .iter()
            .map(|timeline| timeline.generation)
            .max()
            .unwrap_or_default();
        Ok(PointInTimeJournal {
            journal: Arc::new(journal),
            end,
            history,
            generation_max,
        })
    }

    /// The state at that moment.
    pub async fn replay(self, env: &AdapterEnv) -> anyhow::Result<ClusterContent> {
        let mut content = restore(self.journal, &self.history, env).await?;
        content.generation_above = self.generation_max;
        Ok(content)
    }
}

/// Fails if the archive ends before a time, because the journal may have had more writes until
/// then. The search for a time would silently end at the last entry.
fn check_reaches(contents: &TimelineContents, moment: Moment) -> anyhow::Result<()> {
    if let Moment::Time(time_ms) = moment {
        let times = contents.timed_parts().map(|part| part.time_ms);
        let last_ms = times.max().unwrap_or(0);
        ensure!(
            time_ms <= last_ms,
            "the timeline ends at {} UTC. If the backup still runs, try again in a minute. \
             Otherwise name an earlier time, or take the newest moment by leaving out --at",
            time(last_ms)
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::moment::tests::written;

    #[tokio::test]
    async fn a_time_beyond_the_end_of_an_archive_is_refused() {
        let (_, archive, _) = written((1..=20).map(|minute| 60_000 * minute)).await;
        let is_beyond = async |time_ms: u64| {
            let opened =
                PointInTimeJournal::of_archive(&archive, None, None, Moment::Time(time_ms)).await;
            opened.is_err_and(|error| format!("{error:#}").contains("the timeline ends at"))
        };
        assert!(!is_beyond(60_000 * 20).await);
        assert!(is_beyond(60_000 * 20 + 1).await);
    }
}
