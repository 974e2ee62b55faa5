//! Range reads: which keys, in which order, how many.
//!
//! A scan walks the index in steps, so that the caller can release the index lock between them.
//! This is safe because later writes do not change the versions that are visible at the scan's
//! revision. But a compaction may remove these versions meanwhile. So the caller checks twice that
//! the revision is readable ([`super::MvccState::readable`]): before the first step, and after it
//! has fetched the last value.
//!
//! As in etcd, the limit is applied after sorting if the request has a sort order or a filter, and
//! before sorting otherwise. `count` ignores both the limit and the filters.

use bytes::Bytes;

use super::index::KeyIndex;
use super::key_range::KeyRange;
use super::types::{Key, ValueLost, ValueReader, Version, VersionId};
use crate::command::{Range, SortOrder, SortTarget};

/// One key of a result. Its value is in the store, at `version.at`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundKey {
    pub key: Key,
    pub version: Version,
}

/// The result of a range read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeResult {
    pub found: Vec<FoundKey>,
    pub more: bool,
    /// The number of live keys in the range, whatever the limit and the filters.
    pub count: i64,
}

/// A range read in progress.
#[derive(Debug)]
pub struct RangeScan {
    request: Range,
    range: KeyRange,
    bound: VersionId,
    count: Option<u64>,
    /// Where the next step begins; `None` before the first.
    next: Option<Key>,
    started: bool,
    walked: u64,
    found: Vec<FoundKey>,
}

impl RangeScan {
    /// Begins a read of the versions visible at `bound`. The scan ignores `request.revision`, so
    /// the caller must pass the revision to read as `bound` (see [`VersionId::end_of`]).
    pub fn new(request: Range, bound: VersionId) -> RangeScan {
        let range = KeyRange::new(request.key.clone(), request.range_end.clone());
        RangeScan {
            request,
            range,
            bound,
            count: None,
            next: None,
            started: false,
            walked: 0,
            found: Vec::new(),
        }
    }

    /// Sets the exact number of live keys in the range, if the caller knows it. The walk can then
    /// stop at the limit.
    pub fn with_count(mut self, count: u64) -> RangeScan {
        self.count = Some(count);
        self
    }

    /// Visits up to `steps` keys. Returns whether the read is complete.
    pub fn step(&mut self, index: &KeyIndex, steps: usize) -> bool {
        if !self.started {
            self.started = true;
            self.count = self
                .count
                .or_else(|| index.count_at(&self.range, self.bound));
            if let Some(count) = self.count
                && !self.request.count_only
                && !self.request.has_filters()
            {
                // Reserve the whole capacity now, so that `found_bytes` returns the final size from
                // the first step on.
                self.found
                    .reserve_exact(self.keys_needed().min(count as usize));
            }
        }
        if self.request.count_only && self.count.is_some() {
            return true;
        }
        let keys_needed = self.keys_needed();
        let RangeScan {
            request,
            count,
            walked,
            found,
            ..
        } = self;
        let counted = count.is_some();
        let mut on_key = |key: &Key, version: &Version| {
            *walked += 1;
            if !request.count_only && found.len() < keys_needed && passes_filters(request, version)
            {
                found.push(FoundKey {
                    key: key.clone(),
                    version: *version,
                });
            }
            // Returning `false` stops the walk. Stop once enough keys are found, but only if the
            // count is known. Otherwise, the walk must visit the remaining keys in order to count
            // them.
            !(counted && found.len() >= keys_needed)
        };
        self.next = index.walk(
            &self.range,
            self.bound,
            self.next.as_ref(),
            steps,
            &mut on_key,
        );
        self.next.is_none()
    }

    /// Bytes of memory that the list of found keys takes.
    pub fn found_bytes(&self) -> usize {
        self.found.capacity() * size_of::<FoundKey>()
    }

    /// Bytes of values that [`RangeScan::finish`] will read.
    pub fn value_bytes(&self) -> usize {
        match self.request.sort_target {
            SortTarget::Value => self
                .found
                .iter()
                .map(|found| found.version.size as usize)
                .sum(),
            _ => 0,
        }
    }

    /// The places of the next values that [`RangeScan::finish`] needs for a sort by value. `read`
    /// is the number of values that the caller has already fetched. Returns at most `rows_max`
    /// places, and stops as soon as their values add up to `bytes_max` bytes. Empty if no more
    /// values are needed.
    pub fn values_to_sort(&self, read: usize, rows_max: usize, bytes_max: usize) -> Vec<VersionId> {
        if self.request.sort_target != SortTarget::Value {
            return Vec::new();
        }
        let mut bytes = 0;
        let next = self
            .found
            .iter()
            .skip(read)
            .take(rows_max)
            .take_while(|found| {
                let fits = bytes < bytes_max;
                bytes += found.version.size as usize;
                fits
            });
        next.map(|found| found.version.at).collect()
    }

    /// Sorts the keys and applies the limit. Reads `values` only for a sort by value.
    pub fn finish(self, values: &dyn ValueReader) -> Result<RangeResult, ValueLost> {
        let RangeScan {
            request,
            count,
            walked,
            mut found,
            ..
        } = self;
        let count = count.unwrap_or(walked) as i64;
        if request.count_only {
            return Ok(RangeResult {
                count,
                ..RangeResult::default()
            });
        }
        let descends = request.sort_order == SortOrder::Descend;
        match request.sort_target {
            SortTarget::Version => sort_by(&mut found, descends, |found| found.version.version),
            SortTarget::Create => sort_by(&mut found, descends, |found| found.version.create),
            SortTarget::Mod => sort_by(&mut found, descends, |found| found.version.at.main),
            SortTarget::Value => sort_by_value(&mut found, descends, values)?,
            SortTarget::Key | SortTarget::Unknown if descends => found.reverse(),
            SortTarget::Key | SortTarget::Unknown => {}
        }
        let limit = usize::try_from(request.limit).unwrap_or(0);
        let more = limit > 0 && found.len() > limit;
        if more {
            found.truncate(limit);
        }
        Ok(RangeResult { found, more, count })
    }

    /// Runs all steps at once.
    pub fn run(
        mut self,
        index: &KeyIndex,
        values: &dyn ValueReader,
    ) -> Result<RangeResult, ValueLost> {
        while !self.step(index, usize::MAX) {}
        self.finish(values)
    }

    /// Number of keys that the walk must collect. If the limit applies before sorting, this is the
    /// limit plus one, and the extra key shows whether there are more. Otherwise, the walk collects
    /// all keys.
    fn keys_needed(&self) -> usize {
        let request = &self.request;
        let by_key = matches!(request.sort_target, SortTarget::Key | SortTarget::Unknown);
        let in_key_order = match request.sort_order {
            SortOrder::None | SortOrder::Unknown => true,
            SortOrder::Ascend => request.sort_target == SortTarget::Key,
            SortOrder::Descend => false,
        };
        match usize::try_from(request.limit) {
            // The walk itself applies the filters. So a filter forces a full walk only if the
            // result is then sorted by something other than the key.
            Ok(limit @ 1..) if in_key_order && (by_key || !request.has_filters()) => {
                limit.saturating_add(1)
            }
            _ => usize::MAX,
        }
    }
}

fn passes_filters(request: &Range, version: &Version) -> bool {
    let within = |n: i64, min: i64, max: i64| (min == 0 || n >= min) && (max == 0 || n <= max);
    within(
        version.at.main,
        request.mod_revision_min,
        request.mod_revision_max,
    ) && within(
        version.create,
        request.create_revision_min,
        request.create_revision_max,
    )
}

/// A stable sort: equal items stay in key order in both directions, because etcd does the same for
/// small results.
fn sort_by<T, K: Ord>(found: &mut [T], descends: bool, by: impl Fn(&T) -> K) {
    if descends {
        found.sort_by_key(|one| std::cmp::Reverse(by(one)))
    } else {
        found.sort_by_key(by)
    }
}

fn sort_by_value(
    found: &mut Vec<FoundKey>,
    descends: bool,
    values: &dyn ValueReader,
) -> Result<(), ValueLost> {
    let places: Vec<VersionId> = found.iter().map(|found| found.version.at).collect();
    let values = values.values(&places)?;
    let mut pairs: Vec<(Bytes, FoundKey)> = values.into_iter().zip(found.drain(..)).collect();
    // Use the slice's own method, because this module's `sort_by` needs an owned sort key, and so
    // would clone the values for each comparison.
    if descends {
        pairs.sort_by(|a, b| a.0.cmp(&b.0).reverse())
    } else {
        pairs.sort_by(|a, b| a.0.cmp(&b.0))
    }
    found.extend(pairs.into_iter().map(|(_, found)| found));
    Ok(())
}
