//! Deletes the objects that only moments before the retention period need (`--keep`).

use std::time::Duration;

use super::branches::{have_same_nodes, replaces};
use super::moment::{Moment, last_part};
use super::store::{Archive, ListedTimeline, ListingDetail, Timeline, TimelineContents};
use crate::metrics::now_ms;

/// The first moment that must stay restorable, in milliseconds since 1970.
///
/// The period counts back from the newest archived entry or from the local time, whichever is
/// earlier, so that one fast clock cannot cause early deletion.
pub fn oldest_kept_ms(contents: &TimelineContents, keep: Duration) -> u64 {
    let newest = contents.timed_parts().next_back();
    let newest_ms = newest.map_or(0, |part| part.time_ms).min(now_ms());
    newest_ms.saturating_sub(keep.as_millis() as u64)
}

/// Deletes old objects of a timeline, but keeps enough to restore every moment from `oldest_ms` on.
pub async fn delete_old(
    archive: &Archive,
    timeline: Timeline,
    contents: &TimelineContents,
    oldest_ms: u64,
) -> anyhow::Result<()> {
    // Find the last part before the period, and keep everything from the last checkpoint before
    // that part. `last_part` weighs the timestamps of all parts, so a few wrong timestamps cannot
    // mislead it. The checkpoint is chosen by its position, because its timestamp comes from a
    // single clock, which may be wrong.
    let Some(needed) = last_part(contents, Moment::Time(oldest_ms))? else {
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

/// Deletes the old moments of the timelines that `own` has replaced. It must be the archive's only
/// branch, so that all of these have ended.
///
/// A timeline that only seems to have ended may be production, whose archiver is down, and `own` a
/// drill. So it stays whole until its replacement has run for the whole period, and its last moment
/// stays for good.
pub async fn delete_replaced(
    archive: &Archive,
    own: Timeline,
    oldest_ms: u64,
) -> anyhow::Result<()> {
    let timelines = archive.timelines().await?;
    let Some(own) = timelines.iter().find(|(timeline, _)| *timeline == own) else {
        return Ok(());
    };
    for old in timelines.iter().filter(|it| replaces(own, it)) {
        let contents = archive.contents_in(ListingDetail::Outline, old.0).await?;
        let last = contents.timed_parts().next_back();
        let is_old = |time_ms: u64| time_ms < oldest_ms;
        let replacements = Vec::from_iter(timelines.iter().filter(|it| replaces(it, old)));
        let is_outlasted = replacements.iter().any(|it| is_old(it.0.generation));
        let is_proven = has_surely_ended(archive, old, &replacements).await?;
        if is_proven && is_outlasted && last.is_none_or(|part| is_old(part.time_ms)) {
            archive.delete_timeline(old.0).await?;
            tracing::info!(timeline = %old.0, "a replaced timeline is deleted from the archive");
        } else if is_proven || is_outlasted {
            delete_old(archive, old.0, &contents, oldest_ms).await?;
        }
    }
    Ok(())
}

/// Whether the timeline's own nodes have closed it, or a recovery has heard from all its adapters.
async fn has_surely_ended(
    archive: &Archive,
    old: &ListedTimeline,
    replacements: &[&ListedTimeline],
) -> anyhow::Result<bool> {
    for later in replacements {
        if have_same_nodes(old, later) {
            return Ok(true);
        }
        let is_source = later.1.as_ref().and_then(|it| it.source) == Some(old.0.key);
        if is_source
            && archive
                .report(later.0)
                .await?
                .is_some_and(|it| !it.is_lossy)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use journal_client::{CheckpointContentHash, ReadJournal, RegisteredCheckpoint};
    use proto::Position;

    use super::*;
    use crate::archive::branches::tests::{MINUTE_MS, archive_life};
    use crate::archive::moment::end_in_archive;
    use crate::archive::moment::tests::written;
    use crate::archive::store::ArchivedRecoveryReport;

    #[tokio::test]
    async fn a_replaced_timeline_goes_once_its_replacement_has_outlasted_the_period() {
        let archive = Archive::open("memory:///kept").unwrap();
        let old = archive_life(&archive, "prod", 0..=5).await;
        let new = archive_life(&archive, "prod", 10..=30).await;
        for (oldest_minute, expected) in [(8, vec![old, new]), (11, vec![new])] {
            let deleted = delete_replaced(&archive, new, oldest_minute * MINUTE_MS);
            deleted.await.unwrap();
            let timelines = archive.timelines().await.unwrap();
            assert_eq!(Vec::from_iter(timelines.iter().map(|it| it.0)), expected);
        }
    }

    #[tokio::test]
    async fn a_timeline_of_other_nodes_goes_only_after_a_complete_recovery() {
        let archive = Archive::open("memory:///kept").unwrap();
        let old = archive_life(&archive, "old", 0..=5).await;
        let new = archive_life(&archive, "new", 10..=30).await;
        let is_kept = async || {
            let deleted = delete_replaced(&archive, new, 20 * MINUTE_MS);
            deleted.await.unwrap();
            archive.contents(old).await.unwrap().end().is_some()
        };
        assert!(is_kept().await);
        for is_lossy in [true, false] {
            let lines = Vec::new();
            let report = ArchivedRecoveryReport { is_lossy, lines };
            archive.keep_report(new, &report).await.unwrap();
            assert_eq!(is_kept().await, is_lossy);
        }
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
            let hash = CheckpointContentHash(0);
            let checkpoint = RegisteredCheckpoint {
                position,
                end: Position(1),
                bytes: 0,
                hash,
                registered_ms,
                tail_bytes: 0,
            };
            archive.register(timeline, checkpoint).await.unwrap();
        }
        let contents = archive.contents(timeline).await.unwrap();
        let oldest_ms = oldest_kept_ms(&contents, Duration::from_millis(KEPT * HOUR_MS));
        delete_old(&archive, timeline, &contents, oldest_ms)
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
