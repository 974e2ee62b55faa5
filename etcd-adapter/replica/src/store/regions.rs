//! Bookkeeping of where the garbage in `log` is, so that a sweep can leave the rest alone.
//!
//! `log` is divided into regions: ranges of revisions with about the same number of bytes. A
//! region's garbage is the difference between the bytes that were written to it and the bytes that
//! the index still knows of it. These numbers only choose what a sweep rewrites. They never decide
//! whether a row may be dropped, so a wrong number can waste time or space, but cannot lose data.
//! They are not stored, because loading a store reads all rows anyway.

use std::ops::Range;

use etcd_state::mvcc::{Revision, Row};

/// A region ends once its rows have this many bytes before compression. Smaller regions would gain
/// nothing, because the engine rewrites whole files.
const REGION_BYTES: u64 = 64 << 20;
/// Bytes that a row counts beside its key and value, so that empty rows count too.
const ROW_BYTES: u64 = 32;
/// A region is rewritten once this percentage of it is garbage. So a sweep copies at most four live
/// bytes for each byte that it frees, and leaves less than a fifth of the store as garbage.
/// Tombstones have the same limit.
const GARBAGE_PERCENT: u64 = 20;
/// Replaces [`GARBAGE_PERCENT`] for [`SweepDepth::Shallow`]. The copies then take at most a third
/// of the garbage's space.
const SHALLOW_PERCENT: u64 = 75;

/// How much of `log` a sweep rewrites.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SweepDepth {
    /// Only the regions that are mostly garbage. For sweeps beside an open snapshot: the snapshot
    /// keeps the old files, so every live row that is copied takes its space twice.
    Shallow,
    /// The regions with enough garbage to be worth it, or everything if many tombstones wait for a
    /// full sweep.
    Normal,
    /// Everything up to the floor. For a store that is short of space, and for Defragment.
    Full,
}

/// The bytes that a row counts.
pub fn row_bytes(key_bytes: usize, value_bytes: usize) -> u64 {
    ROW_BYTES + key_bytes as u64 + value_bytes as u64
}

#[derive(Clone, Copy, Debug, Default)]
struct Region {
    /// The region reaches from this revision to the next region.
    first: Revision,
    /// Bytes written, minus the garbage that sweeps have found.
    bytes: u64,
    /// Bytes of the tombstones that are still stored. They are counted separately, because a sweep
    /// that finds them forgotten may have to keep them.
    tombstones: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct GarbageRevisionRegions {
    /// In the order of revisions. The first one begins at revision 0.
    all: Vec<Region>,
    /// The revision after the newest row.
    end: Revision,
    /// Whether the next revision begins a new region.
    is_sealed: bool,
}

/// What one sweep rewrites.
#[derive(Debug, Default)]
pub(super) struct SweepRevisionRanges {
    /// Sorted, not adjacent, and not above the floor.
    pub ranges: Vec<Range<Revision>>,
    /// The first revision and the garbage of each selected region that lies wholly at or below the
    /// floor.
    garbage: Vec<(Revision, u64)>,
}

impl GarbageRevisionRegions {
    /// Counts rows that were written. They must not be older than those counted before.
    pub fn add(&mut self, rows: &[Row]) {
        for row in rows {
            self.count_row(
                row.at.main,
                row_bytes(row.key.len(), row.value.len()),
                row.is_tombstone(),
            );
        }
    }

    /// Counts one row, which has these [`row_bytes`].
    pub fn count_row(&mut self, revision: Revision, bytes: u64, is_tombstone: bool) {
        let begins =
            |last: &Region| revision >= self.end && (self.is_sealed || last.bytes >= REGION_BYTES);
        if self.all.last().is_none_or(begins) {
            self.all.push(Region {
                first: self.end,
                ..Region::default()
            });
            self.is_sealed = false;
        }
        self.end = self.end.max(revision.saturating_add(1));
        let Some(last) = self.all.last_mut() else {
            return;
        };
        last.bytes += bytes;
        last.tombstones += if is_tombstone { bytes } else { 0 };
    }

    /// Ends the last region, and returns a copy that later writes do not change.
    pub fn seal(&mut self) -> GarbageRevisionRegions {
        self.is_sealed = true;
        self.clone()
    }

    pub fn count(&self) -> usize {
        self.all.len()
    }

    /// The number of the region that holds a revision.
    pub fn number_of(&self, revision: Revision) -> Option<usize> {
        let after = self.all.partition_point(|region| region.first <= revision);
        after.checked_sub(1).filter(|_| revision < self.end)
    }

    fn end_of(&self, number: usize) -> Revision {
        self.all.get(number + 1).map_or(self.end, |next| next.first)
    }

    /// Chooses what a sweep up to `floor` rewrites. `known` has, for each region, the bytes that
    /// the index knows.
    pub fn select(&self, known: &[u64], floor: Revision, depth: SweepDepth) -> SweepRevisionRanges {
        let is_below = |number: usize| self.end_of(number) <= floor + 1;
        let tombstones: u64 = (0..self.count())
            .filter(|n| is_below(*n))
            .map(|n| self.all[n].tombstones)
            .sum();
        let is_much =
            |part: u64, whole: u64, percent: u64| part > 0 && part * 100 >= whole * percent;
        let many_tombstones = is_much(
            tombstones,
            tombstones + known.iter().sum::<u64>(),
            GARBAGE_PERCENT,
        );
        let is_full = depth == SweepDepth::Full || (depth == SweepDepth::Normal && many_tombstones);
        let percent = if depth == SweepDepth::Shallow {
            SHALLOW_PERCENT
        } else {
            GARBAGE_PERCENT
        };
        let mut selection = SweepRevisionRanges::default();
        for (number, (region, known)) in self.all.iter().zip(known).enumerate() {
            let garbage = region.bytes.saturating_sub(*known);
            // Tombstones that an earlier sweep had to keep no longer count in `bytes`, but would be
            // copied again.
            let size = region.bytes.max(region.tombstones);
            if region.first > floor || !(is_full || is_much(garbage, size, percent)) {
                continue;
            }
            // The last region is extended to the floor, which changes nothing, because no rows lie
            // between.
            let end = if number + 1 == self.count() {
                floor + 1
            } else {
                self.end_of(number).min(floor + 1)
            };
            match selection
                .ranges
                .last_mut()
                .filter(|last| last.end == region.first)
            {
                Some(last) => last.end = end,
                None => selection.ranges.push(region.first..end),
            }
            // A region that reaches above the floor keeps its count, because some of its garbage
            // may lie there.
            if is_below(number) {
                selection.garbage.push((region.first, garbage));
            }
        }
        if is_full {
            selection.ranges = std::iter::once(0..floor + 1).collect();
        }
        selection
    }

    /// Records that a sweep up to `floor` has rewritten `selection`, and could drop tombstones up
    /// to `tombstones_to`.
    pub fn swept(
        &mut self,
        selection: &SweepRevisionRanges,
        floor: Revision,
        tombstones_to: Revision,
    ) {
        for (first, garbage) in &selection.garbage {
            let Some(number) = self.number_of(*first) else {
                continue;
            };
            let end = self.end_of(number);
            let region = &mut self.all[number];
            region.bytes = region.bytes.saturating_sub(*garbage);
            if end <= tombstones_to + 1 {
                region.tombstones = 0;
            }
        }
        // Merge small neighbours below the floor, so that the number of regions depends on the
        // store's size and not on its age. Tombstones that the next sweep may drop stay apart from
        // those that it must keep.
        let below = (0..self.count())
            .take_while(|number| self.end_of(*number) <= floor + 1)
            .count();
        let above = self.all.split_off(below);
        self.all.dedup_by(|right, left| {
            let are_alike = left.first > tombstones_to || left.tombstones + right.tombstones == 0;
            let merges = are_alike && left.bytes + right.bytes <= REGION_BYTES;
            if merges {
                left.bytes += right.bytes;
                left.tombstones += right.tombstones;
            }
            merges
        });
        self.all.extend(above);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use etcd_state::mvcc::VersionId;

    use super::*;

    fn row(main: Revision, value: &Bytes) -> Row {
        Row {
            at: VersionId::start_of(main),
            key: [].into(),
            value: value.clone(),
            create: 1,
            version: 1,
            lease: 0,
        }
    }

    #[test]
    fn the_depth_decides_which_regions_are_rewritten() {
        let value = Bytes::from(vec![0; (REGION_BYTES / 16 - ROW_BYTES) as usize]);
        let mut regions = GarbageRevisionRegions::default();
        regions.add(&(1..=80).map(|main| row(main, &value)).collect::<Vec<_>>());
        let known = [16, 12, 2, 15, 0].map(|rows| rows * REGION_BYTES / 16);
        let ranges = |depth| {
            let ranges = regions.select(&known, 70, depth).ranges;
            ranges
                .into_iter()
                .map(|range| (range.start, range.end))
                .collect::<Vec<_>>()
        };
        assert_eq!(ranges(SweepDepth::Shallow), [(33, 49), (65, 71)]);
        assert_eq!(ranges(SweepDepth::Normal), [(17, 49), (65, 71)]);
        assert_eq!(ranges(SweepDepth::Full), [(0, 71)]);
    }

    #[test]
    fn regions_do_not_pile_up_with_the_number_of_sweeps() {
        let mut regions = GarbageRevisionRegions::default();
        for main in 1..1000 {
            regions.add(&[row(main, &Bytes::new())]);
            let selection =
                regions
                    .seal()
                    .select(&vec![0; regions.count()], main, SweepDepth::Normal);
            regions.swept(&selection, main, 0);
        }
        assert_eq!(regions.count(), 1);
    }
}
