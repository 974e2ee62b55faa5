//! A rehearsal: replays an archive or a running journal with this release, and discards the result.
//! It shows whether this release computes the states that the running release has reported. The
//! archiver's trial restore is the same replay.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use etcd_replica::boot::replay::{ReplayFindings, replay_once};
use etcd_replica::config::ReplicaConfig;
use etcd_replica::divergence::history::ReplayEvidenceTally;
use etcd_replica::env::AdapterEnv;
use journal_client::{JournalDescription, ReadJournal};
use proto::Position;
use tokio::time::{sleep, timeout};

use crate::archive::as_of::JournalAsOf;
use crate::archive::branches::choose_in;
use crate::archive::copy::ArchiveCopier;
use crate::archive::journal::{ArchivedJournal, bounds};
use crate::archive::moment::{Moment, end_in_archive, end_in_journal};
use crate::archive::store::{Archive, ListingDetail, Timeline};
use crate::metrics::now_ms;
use crate::restore::env;
use crate::work::WorkDir;

/// Before the first trial restore, the archiver lists the archive repeatedly, until the archive
/// holds enough for a restore. This is the shortest time between two such listings. The limit
/// exists because object stores charge for each request.
const LIST_EVERY_MIN: Duration = Duration::from_secs(1);

/// Replays a timeline to its end, from the last checkpoint before `since`.
pub async fn of_archive(
    archive: &Archive,
    timeline: Timeline,
    since: Option<Moment>,
    env: &AdapterEnv,
) -> anyhow::Result<ReplayFindings> {
    let detail = match since {
        Some(_) => ListingDetail::EveryPart,
        None => ListingDetail::Outline,
    };
    let contents = archive.contents_in(detail, timeline).await?;
    let end = contents.end().context("the archive is empty")?;
    let since = match since {
        Some(moment) => Some(end_in_archive(archive, &contents, moment).await?.until),
        None => None,
    };
    let base = base(contents.bases_before(end).collect(), since)?;
    let (journal, history) =
        ArchivedJournal::after(archive, timeline, base..base.next(), end).await?;
    replay(Arc::new(journal), &history, env).await
}

/// Does a trial restore of the newest state. The replay starts at the second-newest checkpoint, if
/// possible, so that the replayed state can be compared with the newest checkpoint. Returns the
/// positions between which the archive was replayed.
pub async fn verify(
    archive: &Archive,
    timeline: Timeline,
    env: &AdapterEnv,
) -> anyhow::Result<(Position, Position)> {
    let findings = of_archive(archive, timeline, None, env).await?;
    Ok((Position(findings.from.0.saturating_sub(1)), findings.to))
}

/// The archiver's trial restores of the timeline that `copier` writes. Returns only if
/// `verify_every` is zero.
pub async fn verify_repeatedly(
    copier: &ArchiveCopier,
    verify_every: Duration,
    work: impl Fn() -> anyhow::Result<WorkDir>,
) {
    let ArchiveCopier {
        archive, metrics, ..
    } = copier;
    if verify_every.is_zero() {
        return;
    }
    loop {
        // Run the first trial as soon as the archive can be restored, because an archiver that is
        // restarted often may never run for a whole `verify_every`. Later trials wait too, because
        // a new timeline may have just begun. If the wait times out, run the trial anyway: it
        // fails, and logs why nothing can be restored.
        let _ = timeout(verify_every, until_restorable(copier)).await;
        let verified = async {
            let timeline = timeline_of(copier).await?;
            let work = work()?;
            verify(archive, timeline, &env(work.path())).await
        };
        match verified.await {
            Ok((base, end)) => {
                metrics
                    .last_verified
                    .store(now_ms() / 1000, Ordering::Relaxed);
                tracing::info!(%base, %end, "the archive restores the right state");
            }
            Err(error) => {
                metrics.verify_failures.fetch_add(1, Ordering::Relaxed);
                tracing::error!("a trial restore of the archive failed: {error:#}");
            }
        }
        sleep(verify_every).await;
    }
}

/// The timeline that a copier writes, because another one may be a drill's. A copier that has not
/// found its journal writes none.
async fn timeline_of(copier: &ArchiveCopier) -> anyhow::Result<Timeline> {
    let own = copier.metrics.restorable.lock().timeline();
    if let Some(own) = own {
        return Ok(own);
    }
    let name = Some(copier.name.as_str());
    let chosen = choose_in(
        ListingDetail::Outline,
        &copier.archive,
        name,
        Moment::Newest,
    );
    Ok(chosen.await?.0)
}

/// Waits until the copier's timeline can be replayed up to its end. Checking more often than the
/// copier writes would find nothing new.
async fn until_restorable(copier: &ArchiveCopier) {
    loop {
        sleep(copier.every.max(LIST_EVERY_MIN)).await;
        if let Ok(timeline) = timeline_of(copier).await
            && let Ok(contents) = copier
                .archive
                .contents_in(ListingDetail::Outline, timeline)
                .await
            && let Some(end) = contents.end()
            && contents.bases_before(end).next().is_some()
        {
            return;
        }
    }
}

/// Replays a running journal to its present tail, from the last checkpoint before `since`. It only
/// reads.
pub async fn of_journal(
    journal: Arc<dyn ReadJournal>,
    since: Option<Moment>,
    env: &AdapterEnv,
) -> anyhow::Result<ReplayFindings> {
    let since = match since {
        Some(moment) => Some(end_in_journal(&*journal, moment).await?.until),
        None => None,
    };
    let history = journal.describe().await?;
    let range = bounds(&*journal).await?;
    let checkpoints = history
        .checkpoints
        .iter()
        .filter_map(|checkpoint| Some(checkpoint.registered?.position));
    let bases = checkpoints
        .chain([Position::NONE])
        .filter(|base| base.next() >= range.start);
    let base = base(bases.collect(), since)?;
    let past = JournalAsOf::new(journal.clone(), range.tail)
        .await?
        .with_base(base);
    let replayed = replay(Arc::new(past), &history, env).await;
    if replayed.is_err()
        && bounds(&*journal)
            .await
            .is_ok_and(|now| now.start > base.next())
    {
        return replayed
            .context("the journal was trimmed during the replay: try again, or use the archive");
    }
    replayed
}

/// Chooses the position after which the replay begins. Without `since`, this is the second-newest
/// base, so that the replay can be compared with the newest checkpoint.
fn base(mut bases: Vec<Position>, since: Option<Position>) -> anyhow::Result<Position> {
    bases.sort();
    let newest_first = bases.into_iter().rev();
    match since {
        None => newest_first.take(2).min().context("there is no checkpoint from which the newest entry can be reached"),
        Some(since) => newest_first.filter(|base| *base < since).max().with_context(|| {
            format!("there is no checkpoint before position {since} from which the end can be reached")
        }),
    }
}

async fn replay(
    journal: Arc<dyn ReadJournal>,
    history: &JournalDescription,
    env: &AdapterEnv,
) -> anyhow::Result<ReplayFindings> {
    let (_, _, findings) = replay_once(&ReplicaConfig::for_replay(), env, journal, history).await?;
    Ok(findings)
}

/// Fails unless the evidence is in favour of this release.
///
/// A restore accepts a dispute that has ended, because it needs only the last state. A release must
/// not cause one at all, because its clients would have seen the other states.
pub fn judge(
    ReplayEvidenceTally {
        agreed,
        differed,
        first_dispute,
    }: ReplayEvidenceTally,
) -> anyhow::Result<()> {
    if let Some(dispute) = first_dispute {
        bail!("{dispute}");
    }
    ensure!(agreed > 0 || differed > 0, "no status report was compared");
    // A dispute needs a majority of the live adapters, which does not form while most of them are
    // silent.
    ensure!(
        agreed > differed,
        "the replayed state differs from {differed} of the status reports, and agrees with only {agreed}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use etcd_replica::divergence::history::ReplayDispute;

    use super::*;

    #[test]
    fn only_agreeing_reports_without_any_dispute_say_yes() {
        let is_yes = |agreed, differed, first_dispute| {
            judge(ReplayEvidenceTally {
                agreed,
                differed,
                first_dispute,
            })
            .is_ok()
        };
        assert!(is_yes(1, 0, None));
        assert!(
            is_yes(100, 5, None),
            "one adapter may have had a wrong state"
        );
        assert!(!is_yes(0, 0, None));
        assert!(!is_yes(0, 1, None));
        assert!(!is_yes(100, 4, Some(ReplayDispute::default())));
    }

    #[test]
    fn the_replay_covers_everything_since_the_moment_or_fails() {
        let base = |since: Option<u64>| {
            base([30, 10, 20].map(Position).into(), since.map(Position))
                .ok()
                .map(|it| it.0)
        };
        assert_eq!(
            [None, Some(31), Some(20), Some(10)].map(base),
            [Some(20), Some(30), Some(10), None]
        );
    }
}
