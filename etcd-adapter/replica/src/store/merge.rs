//! Size-tiered compaction: chooses which small RocksDB files of the table `log` are merged into
//! one.
//!
//! Each flush leaves a file. Rows come in ascending order, so these files do not overlap, and
//! RocksDB only moves them down its levels. A sweep merges files, but only where there is garbage.
//! So without merges, one write a minute would leave half a million files a year.
//!
//! The merges are size-tiered. The number of files follows the size of the data, and each row is
//! rewritten only a few times.

use std::ops::Range;

/// The fewest files that are worth a merge. Under Kubernetes, sweeps rewrite the newest files
/// before there are that many.
const FILES_MIN: usize = 16;

/// Takes the sizes of all files in the order of their rows, and returns the neighbours to merge.
///
/// Together they have at most `bytes_max`. None has more than half of their bytes, so a row is only
/// ever rewritten into a file of at least twice the size.
pub(super) fn neighbours_to_merge(sizes: &[u64], bytes_max: u64) -> Option<Range<usize>> {
    (0..sizes.len()).find_map(|first| {
        let count = longest_merge(&sizes[first..], bytes_max)?;
        Some(first..first + count)
    })
}

/// The number of files in the longest merge that begins with the first of these.
fn longest_merge(sizes: &[u64], bytes_max: u64) -> Option<usize> {
    let mut longest = None;
    let mut total = 0;
    let mut largest = 0;
    for (count, size) in (1..).zip(sizes) {
        total += size;
        largest = largest.max(*size);
        if total > bytes_max {
            break;
        }
        if count >= FILES_MIN && 2 * largest <= total {
            longest = Some(count);
        }
    }
    longest
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES_MAX: u64 = 64 << 20;
    const MINUTES_PER_YEAR: u64 = 525_600;

    /// Flushes a file each minute, and merges once after each. Returns the most files that there
    /// were, and how often each byte was rewritten on average.
    fn after(minutes: u64, flushed_bytes: impl Fn(u64) -> u64) -> (usize, u64) {
        let mut sizes = Vec::new();
        let mut most = 0;
        let mut rewritten = 0;
        for minute in 0..minutes {
            sizes.push(flushed_bytes(minute));
            most = most.max(sizes.len());
            if let Some(merge) = neighbours_to_merge(&sizes, BYTES_MAX) {
                let bytes: u64 = sizes[merge.clone()].iter().sum();
                assert!(bytes <= BYTES_MAX);
                rewritten += bytes;
                sizes.splice(merge, [bytes]);
            }
        }
        (most, rewritten / sizes.iter().sum::<u64>())
    }

    #[test]
    fn a_trickle_leaves_few_files_and_is_seldom_rewritten() {
        let (files, rewrites) = after(MINUTES_PER_YEAR / 12, |_| 1500);
        assert!(files < 32, "{files} files");
        assert!(rewrites < 16, "{rewrites} rewrites");
    }

    #[test]
    fn a_regular_large_flush_stops_no_merge() {
        for period in [2, 15, 16, 17, 60] {
            let is_large = |minute| minute % period == 0;
            let (files, _) = after(2000, |minute| if is_large(minute) { 50_000 } else { 1000 });
            assert!(files < 64, "{files} files with the period {period}");
        }
    }

    #[test]
    fn large_files_are_left_alone() {
        assert_eq!(neighbours_to_merge(&[5 << 20; 100], BYTES_MAX), None);
    }
}
