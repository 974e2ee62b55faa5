//! The scrubber: slowly reads all sealed segments (those that the writer has finished). Damage must
//! be found while other nodes still have the lost entries, and clients read old segments too rarely
//! to find it. `HoleFiller` fills the holes that the scrubber finds.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::journal::{ScrubPace, SharedGroupResources};
use crate::process::offload::BlockingOffload;
use journal_log::{Log, ScrubOutcome, Scrubber};

/// Pause after a disk error.
const PAUSE: Duration = Duration::from_secs(60);
/// Shortest pause between two passes, because a pass over an empty log takes no time.
const REST_MIN: Duration = Duration::from_secs(1);

/// Reads the sealed segments of a log, pass after pass, until `stop`.
pub async fn scrub(shared: Arc<SharedGroupResources>, log: Log, stop: CancellationToken) {
    if shared.scrub.bytes_per_second == 0 {
        return;
    }
    let mut scrubber = log.scrubber();
    stop.run_until_cancelled(async {
        loop {
            let begun = Instant::now();
            scrubber = pass(&shared.scrub, shared.offload(), log.name(), scrubber).await;
            let rest = shared
                .scrub
                .every
                .saturating_sub(begun.elapsed())
                .max(REST_MIN);
            scrubber.free_buffer();
            tokio::time::sleep(rest).await;
        }
    })
    .await;
}

async fn pass(
    pace: &ScrubPace,
    offload: BlockingOffload,
    journal: &str,
    mut scrubber: Scrubber,
) -> Scrubber {
    loop {
        let turn = pace.turn.lock().await;
        let begun = Instant::now();
        let step = move || {
            let result = scrubber.step_blocking();
            Ok((scrubber, result))
        };
        let stepped = match offload.run(step).await {
            Ok((back, result)) => {
                scrubber = back;
                result
            }
            // The offloaded step was cancelled because the runtime is shutting down, or it
            // panicked, which ends the process. In both cases this task ends, too.
            Err(_) => return std::future::pending().await,
        };
        match stepped {
            Ok(ScrubOutcome::Bytes(bytes)) => {
                let takes = Duration::from_secs_f64(bytes as f64 / pace.bytes_per_second as f64);
                tokio::time::sleep(takes.saturating_sub(begun.elapsed())).await;
            }
            Ok(ScrubOutcome::PassDone) => return scrubber,
            Err(error) => {
                drop(turn);
                tracing::warn!(journal, "scrubbing failed, trying again: {error}");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use futures::future::join_all;
    use journal_log::disk::fault::FaultDisk;
    use journal_log::{EntryKind, LogEntry, LogId, LogOptions, OpenedLog, OwnerIds, WriterStep};

    use super::*;

    /// A log with sealed segments that hold a little more than a MiB.
    fn log(group: u64) -> Log {
        let ids = OwnerIds {
            cluster: 1,
            node: 1,
            group,
        };
        let options = LogOptions {
            segment_bytes: 64 << 10,
            ..LogOptions::default()
        };
        let opened =
            journal_log::open(FaultDisk::new(group).mount(), Path::new("/1"), ids, options);
        let Ok(OpenedLog::Ready {
            log, mut writer, ..
        }) = opened
        else {
            panic!("an empty disk is not damaged")
        };
        for position in 0..120 {
            let entry = LogEntry::new(LogId::new(1, position), EntryKind::Entry, vec![7; 10_000]);
            log.append(vec![entry], Box::new(|_| ()));
            let WriterStep::Write(plan) = writer.next_batch() else {
                panic!("there is something to write")
            };
            let result = writer.perform(&plan);
            writer.report_synced_or_failed(plan, result);
        }
        log
    }

    #[tokio::test(start_paused = true)]
    async fn all_journals_share_one_scrub_rate() {
        const JOURNALS: u64 = 10;
        let pace = ScrubPace::new(1 << 20, Duration::ZERO);
        let begun = Instant::now();
        let pass = |group| pass(&pace, BlockingOffload::Inline, "a", log(group).scrubber());
        join_all((1..=JOURNALS).map(pass)).await;
        let took = begun.elapsed();
        assert!(
            (JOURNALS..2 * JOURNALS).contains(&took.as_secs()),
            "{took:?}"
        );
    }
}
