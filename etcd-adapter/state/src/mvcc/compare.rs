//! The comparisons of a Txn: versions, revisions and leases come from the index, and values from
//! the store.

use std::cmp::Ordering;

use super::hash;
use super::index::KeyIndex;
use super::key_range::KeyRange;
use super::types::{Key, Version, VersionId};
use crate::command::{Compare, CompareResult, CompareTarget};

/// A comparison in progress. It walks the index in steps. The values that a step needs are
/// requested in one batch after that step, so that a reader does not hold the index lock while it
/// reads values. The index holds the size and digest of each value. If these already show that the
/// value differs, a comparison for equality or inequality does not request the value.
#[derive(Debug)]
pub struct ComparisonScan<'a> {
    compare: &'a Compare,
    range: KeyRange,
    bound: VersionId,
    /// Digest of the value to compare with, or 0 if the target is a number.
    digest: u64,
    /// Where the next step begins; `None` before the first.
    next: Option<Key>,
    /// The places of the values that must still be read from the store.
    places: Vec<VersionId>,
    /// Number of keys visited so far.
    keys: u64,
    /// Whether the comparison has held for all keys so far.
    all: bool,
}

impl<'a> ComparisonScan<'a> {
    /// Begins to compare the versions visible at `bound`.
    pub fn new(compare: &'a Compare, bound: VersionId) -> ComparisonScan<'a> {
        let range = KeyRange::new(compare.key.clone(), compare.range_end.clone());
        let digest = if let CompareTarget::Value(value) = &compare.target {
            hash::of_value(value)
        } else {
            0
        };
        ComparisonScan {
            compare,
            range,
            bound,
            digest,
            next: None,
            places: Vec::new(),
            keys: 0,
            all: true,
        }
    }

    /// Visits up to `steps` keys. Returns true if no further step is needed.
    pub fn step(&mut self, index: &KeyIndex, steps: usize) -> bool {
        let ComparisonScan {
            compare,
            range,
            bound,
            digest,
            next,
            places,
            keys,
            all,
        } = self;
        let mut visit = |version: &Version| {
            *keys += 1;
            match &compare.target {
                CompareTarget::Value(value) => {
                    let differs = version.size as usize != value.len() || version.digest != *digest;
                    match compare.result {
                        CompareResult::Equal if differs => *all = false,
                        CompareResult::NotEqual if differs => {}
                        _ => places.push(version.at),
                    }
                }
                target => *all = verdict(compare.result, compare_numbers(version, target)),
            }
            *all
        };
        if range.is_single() {
            if let Some(version) = index
                .at(range.from(), *bound)
                .filter(|version| !version.is_tombstone())
            {
                visit(version);
            }
            return true;
        }
        *next = index.walk(range, *bound, next.as_ref(), steps, &mut |_, version| {
            visit(version)
        });
        next.is_none()
    }

    /// The places of the values to pass to [`ComparisonScan::compare_value`] before the next step.
    /// Empty if the comparison has failed.
    pub fn wanted(&mut self) -> Vec<VersionId> {
        if self.all {
            std::mem::take(&mut self.places)
        } else {
            Vec::new()
        }
    }

    /// Compares one of the values requested by [`ComparisonScan::wanted`] with the target.
    pub fn compare_value(&mut self, value: &[u8]) {
        if let CompareTarget::Value(target) = &self.compare.target {
            self.all &= verdict(self.compare.result, value.cmp(target));
        }
    }

    /// Whether the comparison is false for a key already visited. The other keys do not matter
    /// then.
    pub fn has_failed(&self) -> bool {
        !self.all
    }

    /// Whether the comparison holds. Call it after all steps, or once it has failed.
    pub fn holds(&self) -> bool {
        if self.keys > 0 {
            self.all
        } else {
            holds_for_missing_key(self.compare)
        }
    }
}

/// The result for a missing key: its numbers compare as zero, and a comparison of its value is
/// always false.
fn holds_for_missing_key(compare: &Compare) -> bool {
    const MISSING: Version = Version {
        at: VersionId { main: 0, sub: 0 },
        create: 0,
        version: 0,
        lease: 0,
        size: 0,
        digest: 0,
    };
    match &compare.target {
        CompareTarget::Value(_) => false,
        target => verdict(compare.result, compare_numbers(&MISSING, target)),
    }
}

fn compare_numbers(version: &Version, target: &CompareTarget) -> Ordering {
    match target {
        CompareTarget::Version(n) => version.version.cmp(n),
        CompareTarget::Create(n) => version.create.cmp(n),
        CompareTarget::Mod(n) => version.at.main.cmp(n),
        CompareTarget::Lease(n) => version.lease.cmp(n),
        CompareTarget::Value(_) | CompareTarget::Unknown => Ordering::Equal,
    }
}

fn verdict(result: CompareResult, order: Ordering) -> bool {
    match result {
        CompareResult::Equal => order.is_eq(),
        CompareResult::NotEqual => order.is_ne(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
        CompareResult::Unknown => true,
    }
}
