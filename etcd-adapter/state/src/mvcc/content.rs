//! The content hash: a checksum over all versions in a checkpoint. These are the versions that a
//! read at or above the compact revision can see, and the tombstones that a watch from there on
//! reports.
//!
//! The content hash shows whether a copy of the state has the complete history. The state hash
//! cannot show that: it covers the history only by a running sum over all changes ever made, and a
//! copy cannot recompute that sum, because it lacks the compacted changes. The content hash is
//! instead computed on demand, by a walk of the index, so a state that was rebuilt from rows
//! ([`super::StateRestorer`]) gives the same result as the original. The result does not depend on
//! how far an adapter's garbage collection has progressed.

use super::hash;
use super::index::KeyIndex;
use super::state::MvccState;
use super::types::{CommandRefusal, Key, Revision, Row, Version, VersionId};

/// A content hash in progress. It walks the index in steps, and apply may continue between them.
#[derive(Debug)]
pub struct ContentHasher {
    floor: Revision,
    bound: VersionId,
    /// Where the next step begins; `None` before the first.
    next: Option<Key>,
    sum: u128,
}

impl ContentHasher {
    /// Begins a hash of the present content of the state.
    pub fn new(state: &MvccState) -> ContentHasher {
        ContentHasher {
            floor: state.compact_revision(),
            bound: VersionId::end_of(state.revision()),
            next: None,
            sum: 0,
        }
    }

    /// Visits up to `steps` keys. Returns true if all keys are visited. Fails if the state was
    /// compacted after [`ContentHasher::new`], and the index has begun to forget versions that
    /// belong to the hash.
    pub fn step(&mut self, index: &KeyIndex, steps: usize) -> Result<bool, CommandRefusal> {
        if index.floor() > self.floor.max(0) {
            return Err(CommandRefusal::Compacted);
        }
        let ContentHasher {
            floor,
            bound,
            next,
            sum,
        } = self;
        let mut visit =
            |key: &Key, version: &_| *sum = sum.wrapping_add(hash::of_version(key, version));
        *next = index.content(
            next.as_deref().unwrap_or_default(),
            *floor,
            *bound,
            steps,
            &mut visit,
        );
        Ok(next.is_none())
    }

    /// The hash. Call it after the last step.
    pub fn finish(self) -> u128 {
        assert!(self.next.is_none(), "some keys were not visited");
        self.sum
    }

    /// The contribution of one row to the sum, computed from the bytes of the row and not from the
    /// index.
    pub fn of_row(row: &Row) -> u128 {
        hash::of_version(&row.key, &Version::of(row))
    }

    /// Computes the whole hash in one step.
    pub fn of(state: &MvccState) -> u128 {
        let mut hash = ContentHasher::new(state);
        hash.step(state.index(), usize::MAX)
            .expect("the index forgets nothing above the compact revision");
        hash.finish()
    }
}
