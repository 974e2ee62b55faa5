//! Retention: the leader of a journal trims it to its limits by age and by size (ADR 44).
//!
//! The catalogue stores the limits, and nothing else is remembered, so any leader can continue. A
//! limit says what may be deleted, and the trim may come later. Entries are trimmed in steps,
//! because each trim is itself an entry.
//!
//! **No recent entry is deleted.** The leader trims only up to an entry that is old by the clocks
//! of a majority (`clocks.rs`). The entries below that one were admitted before it, so they are old
//! too, whatever their times say.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::time::{Instant, sleep, timeout};

use crate::journal::{Leadership, RaftGroup};
use crate::node::LocalNode;
use crate::node::catalogue::RaftGroups;
use crate::node::clocks::ClockReading;
use crate::node::membership::catalogue_tail;
use crate::raft::reading::read;
use crate::state::Retention;

/// The lowest limit by size, in bytes. The log's index knows sizes only in steps of 64 KiB.
pub const BYTES_MIN: u64 = 1 << 20;
/// Interval at which the sizes of the journals are compared with their limits.
const INTERVAL: Duration = Duration::from_secs(1);
/// The leader searches for old entries this many times within the age limit, but at least once in
/// `SEARCH_INTERVAL_MAX`. It does not search in every round, because a search reads from the disk
/// about thirty times.
const SEARCHES: u32 = 64;
const SEARCH_INTERVAL_MAX: Duration = Duration::from_secs(3600);
/// Longest time for the search and the trim of one journal, because the other journals wait
/// meanwhile.
const STEP_MAX: Duration = Duration::from_secs(20);
/// After this many failures in a row, the leader warns. A few are normal during an election.
const FAILURES_QUIET: u32 = 60;
/// Bytes that one read of a search asks for. The search needs only the first entry.
const PROBE_BYTES: usize = 4096;

/// The size at which a journal with this limit is trimmed back to the limit.
pub fn trimmed_at(limit_bytes: u64) -> u64 {
    limit_bytes.saturating_add(limit_bytes / 16)
}

/// Trims the journals that this node leads to their limits. Never returns.
pub async fn run(node: Arc<LocalNode>, groups: Arc<RaftGroups>) {
    // For each journal, the limits of its last search for old entries, and when the next search is
    // due.
    let mut searches: BTreeMap<u64, (Retention, Instant)> = BTreeMap::new();
    let mut failures: BTreeMap<u64, u32> = BTreeMap::new();
    loop {
        sleep(INTERVAL).await;
        let failed_before = std::mem::take(&mut failures);
        searches.retain(|id, (limits, due)| {
            *limits == limits_of(&groups, *id) && Instant::now() < *due
        });
        for journal in groups.all() {
            let id = journal.id();
            let limits = limits_of(&groups, journal.id());
            let leads = matches!(journal.leadership(), Leadership::Leading { .. });
            if !limits.has_limit() || !leads || journal.progress().closed_at.is_some() {
                continue;
            }
            let step = timeout(
                STEP_MAX,
                trim(
                    &node,
                    &groups,
                    &journal,
                    limits,
                    !searches.contains_key(&id),
                ),
            )
            .await;
            match step.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(()) => {
                    let pause = (Duration::from_secs(limits.age_seconds) / SEARCHES)
                        .min(SEARCH_INTERVAL_MAX);
                    searches
                        .entry(id)
                        .or_insert((limits, Instant::now() + pause));
                }
                Err(error) => {
                    let count = failed_before
                        .get(&id)
                        .map_or(1, |count| count.wrapping_add(1));
                    failures.insert(id, count);
                    if count.is_multiple_of(FAILURES_QUIET) {
                        tracing::warn!(
                            journal = journal.name(),
                            "journal not trimmed to its limit: {error:#}"
                        );
                    }
                }
            }
        }
    }
}

fn limits_of(groups: &RaftGroups, id: u64) -> Retention {
    groups.with_catalogue(|catalogue| {
        catalogue
            .journals
            .get(&id)
            .map(|record| record.retention)
            .unwrap_or_default()
    })
}

async fn trim(
    node: &LocalNode,
    groups: &RaftGroups,
    journal: &RaftGroup,
    limits: Retention,
    by_age: bool,
) -> anyhow::Result<()> {
    let progress = journal.progress();
    let log = journal.replica().log();
    let mut before = progress.start;
    if limits.bytes > 0 && log.bytes_above(before.saturating_sub(1)) > trimmed_at(limits.bytes) {
        // `bytes_above` errs on the low side, so at least the limit stays.
        let surplus =
            |rest: Range<u64>| (log.bytes_above(rest.start) >= limits.bytes).then_some(rest.start);
        before = bisect(before..progress.tail, |rest| {
            std::future::ready(Ok(surplus(rest)))
        })
        .await?;
    }
    let now = ClockReading::of(&groups.shared().env.wall_clock);
    let age_ms = limits.age_seconds.saturating_mul(1000);
    let old_below = node.clocks.lock().old_below(now, age_ms);
    let by_age = by_age && age_ms > 0;
    let searched = match old_below.filter(|_| by_age) {
        Some(time_ms) => find_time(groups, journal, before..progress.tail, time_ms).await,
        None => Ok(before),
    };
    // The limit by size still applies if the search has failed.
    let before = *searched.as_ref().unwrap_or(&before);
    if before > progress.start {
        // This node's copy of the catalogue may still have a limit that an operator has raised or
        // removed long ago.
        let tail = catalogue_tail(groups).await?;
        let tail = tail.context("the catalogue has no leader")?;
        groups.applied(tail).await;
        groups.syncs.up_to(tail).await;
        ensure!(
            limits_of(groups, journal.id()) == limits,
            "its limits have changed"
        );
        let start = journal.trim(before).await?;
        tracing::info!(
            journal = journal.name(),
            start,
            "journal trimmed to its limit"
        );
    }
    ensure!(
        old_below.is_some() || !by_age,
        "the clocks of a majority are not known"
    );
    searched.map(drop)
}

/// Finds the position in `range` at which the times of the entries reach `time_ms`. The result is
/// the start of `range`, or directly follows an older entry.
pub async fn find_time(
    groups: &RaftGroups,
    journal: &RaftGroup,
    range: Range<u64>,
    time_ms: u64,
) -> anyhow::Result<u64> {
    bisect(range, |rest| {
        first_if_before(groups, journal, rest, time_ms)
    })
    .await
}

/// The position of the first client entry in `range`, if its time is before `time_ms`.
async fn first_if_before(
    groups: &RaftGroups,
    journal: &RaftGroup,
    mut range: Range<u64>,
    time_ms: u64,
) -> anyhow::Result<Option<u64>> {
    let log = journal.replica().log();
    let offload = groups.shared().offload();
    while !range.is_empty() {
        let entries = read(log, offload, range.start, range.end, PROBE_BYTES).await?;
        range.start = entries
            .last()
            .context("the log ends before its tail")?
            .id
            .position
            + 1;
        if let Some(entry) = entries
            .into_iter()
            .find(journal_log::LogEntry::is_from_client)
        {
            return Ok((entry.stamp.time_ms() < time_ms).then_some(entry.id.position));
        }
    }
    Ok(None)
}

/// Finds a boundary in `range` by binary search. `probe` gets the upper half of what remains. It
/// returns a position in that half which lies below the boundary, or `None` if the half begins
/// above it. The result is the start of `range`, or directly follows a position that `probe` has
/// returned, even if its answers contradict each other.
pub async fn bisect<Answer: Future<Output = anyhow::Result<Option<u64>>>>(
    mut range: Range<u64>,
    probe: impl Fn(Range<u64>) -> Answer,
) -> anyhow::Result<u64> {
    while !range.is_empty() {
        let middle = range.start + (range.end - range.start) / 2;
        match probe(middle..range.end).await? {
            Some(below) => range.start = below + 1,
            None => range.end = middle,
        }
    }
    Ok(range.start)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use proptest::prelude::*;

    use super::*;

    /// Each position holds no entry, an old one (`true`), or one that seems recent.
    fn boundary(log: &[Option<bool>]) -> usize {
        let first_if_old = |mut rest: Range<u64>| {
            let first = rest.find(|position| log[*position as usize].is_some());
            std::future::ready(Ok(
                first.filter(|position| log[*position as usize] == Some(true))
            ))
        };
        bisect(0..log.len() as u64, first_if_old)
            .now_or_never()
            .unwrap()
            .unwrap() as usize
    }

    proptest! {
        #[test]
        fn a_trim_ends_at_an_old_entry_in_any_order(log in prop::collection::vec(any::<Option<bool>>(), 0..40)) {
            prop_assert!(boundary(&log).checked_sub(1).is_none_or(|last| log[last] == Some(true)));
        }

        #[test]
        fn rising_times_yield_all_old_entries(old in 0..40usize, held in prop::collection::vec(any::<bool>(), 0..40)) {
            let log: Vec<_> = held.iter().enumerate().map(|(position, held)| held.then_some(position < old)).collect();
            prop_assert_eq!(boundary(&log), log.iter().rposition(|it| *it == Some(true)).map_or(0, |last| last + 1));
        }
    }
}
