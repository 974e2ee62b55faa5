//! What archivers have reported about their archives. It is only shown in the status, so it is kept
//! in memory.

use std::time::Duration;

use journal_client::ArchiveReport;
use tokio::time::Instant;

/// Time after which a report gives way to one with an earlier moment. Each archiver repeats its
/// report every few seconds.
const OUTDATED: Duration = Duration::from_secs(30);

/// The best recent report about the archive of one journal.
///
/// Several members write one archive, and one of them may be unable to reach it. So the latest
/// moment counts. But an archive can lose objects, so that moment must be confirmed again and again.
#[derive(Debug, Clone, Copy)]
pub struct BestArchiveReport {
    pub restorable_ms: u64,
    pub is_forked: bool,
    confirmed: Instant,
}

impl BestArchiveReport {
    pub fn after(
        known: Option<BestArchiveReport>,
        report: ArchiveReport,
        now: Instant,
    ) -> BestArchiveReport {
        let reported = BestArchiveReport {
            restorable_ms: report.restorable_ms.unwrap_or(0),
            is_forked: report.is_forked,
            confirmed: now,
        };
        let Some(known) = known else { return reported };
        let is_better = reported.restorable_ms >= known.restorable_ms;
        let is_outdated = now - known.confirmed >= OUTDATED;
        // An archiver that has just restarted knows nothing yet.
        if report.restorable_ms.is_some() && (is_better || is_outdated) {
            reported
        } else {
            known
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_moment_falls_once_no_archiver_confirms_it() {
        let began = Instant::now();
        let mut known = None;
        let mut shown_after = |second: u64, restorable_ms: Option<u64>| {
            let report = ArchiveReport {
                restorable_ms,
                is_forked: false,
            };
            let now = began + Duration::from_secs(second);
            let shown = BestArchiveReport::after(known, report, now);
            known = Some(shown);
            shown.restorable_ms
        };
        assert_eq!(shown_after(0, Some(500)), 500);
        assert_eq!(shown_after(20, Some(500)), 500);
        assert_eq!(shown_after(40, Some(100)), 500, "another member lags");
        assert_eq!(shown_after(60, None), 500, "an archiver has restarted");
        assert_eq!(shown_after(60, Some(100)), 100, "an object is lost");
    }
}
