//! Garbage collection of `log`: which rows may be dropped, and the sweeps that drop them.
//!
//! A sweep compacts parts of `log` piece by piece, up to a revision called the floor. It begins
//! after the index has forgotten (removed) all obsolete versions up to that floor. It rewrites only
//! the ranges of revisions that hold much garbage ([`super::regions`]), so its cost follows the
//! changes and not the size of the store. The sweep asks the index once for all places in these
//! ranges that the index still knows. Every other row in them may be dropped. The engine's
//! compaction threads check rows against this list of places. They never read the index itself,
//! because a thread that is preempted while it holds the index lock would block apply.
//!
//! # Safety
//!
//! After a crash at any moment, the index that is rebuilt from `log` must answer as before.
//!
//! - No row that a read needs is dropped. The list covers exactly the ranges in which rows are
//!   dropped. These end at the floor, and the index gains versions only above the floor.
//! - A forgotten value may be dropped at once, or stay for any time. It was forgotten because a
//!   later row of its key lies at or below a flushed compact revision. The last such row is still
//!   stored, so a rebuilt index forgets the value again.
//! - That last row may be a forgotten tombstone. If it were dropped while a value that it hides is
//!   still in some file, the deleted key would return. So a tombstone is kept until a *full* sweep,
//!   one that skipped nothing from revision 0 on, has passed it. That sweep began after the index
//!   forgot the values that the tombstone hides. A sweep that skips anything proves nothing about
//!   tombstones, and neither does a sweep before the last start.
//! - An open snapshot is not affected, because the engine keeps the snapshot's files
//!   (`StorageEngine::hold`).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use journal_client::assert_promise;
use parking_lot::{Mutex, RwLock};

use super::regions::{GarbageRevisionRegions, SweepDepth, SweepRevisionRanges};
use etcd_state::mvcc::{Revision, Row, VersionId};

/// The store's view of the index, which lists the versions of each key. The store must keep every
/// row that the index knows.
pub trait IndexedRows: Send + Sync {
    /// Calls `visitor` for each version in the index, in any order, with its place (revision and
    /// sub-revision) and its [`row_bytes`](super::row_bytes). Versions that are added or forgotten
    /// during the call may be left out.
    fn each(&self, visitor: &mut dyn FnMut(VersionId, u64));
}

#[derive(Default)]
pub(super) struct SweepState {
    index: RwLock<Option<Arc<dyn IndexedRows>>>,
    /// Every write locks this, so it is never held for long.
    regions: Mutex<GarbageRevisionRegions>,
    /// Set by [`SweepState::forgot`], and cleared at the end of a sweep.
    known: RwLock<Option<Known>>,
    /// The floor of the last sweep that has ended.
    swept: AtomicI64,
    /// The floor of the last full sweep. Forgotten tombstones up to this revision may be dropped,
    /// because that sweep has dropped the values that they hid.
    fully_swept: AtomicI64,
    /// A full sweep is requested up to this revision.
    requested: AtomicI64,
    /// Number of sweeps that have begun.
    begun: AtomicU64,
    /// Number of rows that the engine's compactions have read.
    examined: AtomicU64,
    running: Mutex<Option<Sweep>>,
}

/// The places that the index knows in `ranges`. Both lists are sorted.
struct Known {
    ranges: Vec<Range<Revision>>,
    places: Vec<VersionId>,
}

struct Sweep {
    number: u64,
    floor: Revision,
    selection: SweepRevisionRanges,
    /// The first revision that is not swept yet.
    next: Revision,
    /// End of the piece that begins at `next`. Equal to `next` until a caller asks for that piece.
    to: Revision,
}

/// One piece of one sweep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    sweep: u64,
    pub from: VersionId,
    pub to: VersionId,
}

impl Sweep {
    fn piece(&self) -> Piece {
        Piece {
            sweep: self.number,
            from: VersionId::start_of(self.next),
            to: VersionId::start_of(self.to),
        }
    }

    /// The part of the first range that is not swept yet.
    fn rest(&self) -> Option<Range<Revision>> {
        let range = self
            .selection
            .ranges
            .iter()
            .find(|range| range.end > self.next)?;
        Some(range.start.max(self.next)..range.end)
    }
}

fn contains(ranges: &[Range<Revision>], revision: Revision) -> bool {
    let first = ranges.partition_point(|range| range.end <= revision);
    ranges
        .get(first)
        .is_some_and(|range| range.start <= revision)
}

impl SweepState {
    pub fn attach(&self, index: Arc<dyn IndexedRows>) {
        *self.index.write() = Some(index);
    }

    /// Counts rows that were written.
    pub fn written(&self, rows: &[Row]) {
        self.regions.lock().add(rows);
    }

    /// Replaces the counts with those of all rows in the store.
    pub fn loaded(&self, regions: GarbageRevisionRegions) {
        *self.regions.lock() = regions;
    }

    /// Records which places in `ranges` the index still knows. This allows the engine to drop the
    /// other rows there.
    pub fn forgot(&self, ranges: Vec<Range<Revision>>) {
        let Some(index) = self.index.read().clone() else {
            return;
        };
        debug_assert!(ranges.is_sorted_by(|one, other| one.end <= other.start));
        let mut places = Vec::new();
        if !ranges.is_empty() {
            index.each(&mut |at, _| {
                if contains(&ranges, at.main) {
                    places.push(at);
                }
            });
        }
        places.sort_unstable();
        *self.known.write() = Some(Known { ranges, places });
    }

    /// Whether a row may be dropped.
    pub fn may_drop(&self, at: VersionId, tombstone: bool) -> bool {
        self.examined.fetch_add(1, Ordering::Relaxed);
        let known = self.known.read();
        let Some(Known { ranges, places }) = &*known else {
            return false;
        };
        let may_hide_a_value = tombstone && at.main > self.fully_swept();
        !may_hide_a_value && contains(ranges, at.main) && places.binary_search(&at).is_err()
    }

    /// Whether a sweep with this floor and depth is still to be done.
    pub fn is_due(&self, floor: Revision, depth: SweepDepth) -> bool {
        floor
            > if depth == SweepDepth::Full {
                self.fully_swept()
            } else {
                self.swept()
            }
    }

    /// The next piece of the running sweep, or of a new one up to `floor`. All callers get the same
    /// piece until it is done. `piece_end(from, end)` returns where the piece that begins at `from`
    /// ends, which is `end` at the latest.
    ///
    /// Pieces vary in their number of revisions, because old revisions have few rows left, and a
    /// piece of a fixed length would be almost empty there.
    pub fn next(
        &self,
        floor: Revision,
        depth: SweepDepth,
        piece_end: impl Fn(Revision, Revision) -> Revision,
    ) -> Option<Piece> {
        let mut running = self.running.lock();
        if running.is_none() && self.is_due(floor, depth) {
            *running = self.begin(floor, depth);
        }
        let sweep = running.as_mut()?;
        let Some(rest) = sweep.rest() else {
            self.end(&mut running);
            return None;
        };
        if sweep.to == sweep.next {
            sweep.next = rest.start;
            sweep.to = piece_end(rest.start, rest.end);
        }
        Some(sweep.piece())
    }

    /// Chooses the ranges of a new sweep. `None` if no index is attached.
    fn begin(&self, floor: Revision, depth: SweepDepth) -> Option<Sweep> {
        let index = self.index.read().clone()?;
        let regions = self.regions.lock().seal();
        let mut known = vec![0; regions.count()];
        index.each(&mut |at, bytes| {
            if let Some(number) = regions.number_of(at.main) {
                known[number] += bytes;
            }
        });
        let selection = regions.select(&known, floor, depth);
        assert_promise!(
            selection.ranges.iter().all(|range| range.end <= floor + 1),
            "a sweep stays below its floor"
        );
        self.forgot(selection.ranges.clone());
        Some(Sweep {
            number: self.begun.fetch_add(1, Ordering::Relaxed),
            floor,
            selection,
            next: 0,
            to: 0,
        })
    }

    /// Ends a sweep whose pieces are all done.
    fn end(&self, running: &mut Option<Sweep>) {
        let Some(Sweep {
            floor, selection, ..
        }) = running.take()
        else {
            return;
        };
        *self.known.write() = None;
        self.regions
            .lock()
            .swept(&selection, floor, self.fully_swept());
        // Only the ranges that were really compacted count here, whatever the reason for which they
        // were chosen.
        if selection.ranges.first() == Some(&(0..floor + 1)) {
            self.fully_swept.fetch_max(floor, Ordering::AcqRel);
        }
        self.swept.fetch_max(floor, Ordering::AcqRel);
        debug_assert!(self.fully_swept() <= self.swept());
    }

    /// The floor of the last sweep that has ended.
    pub fn swept(&self) -> Revision {
        self.swept.load(Ordering::Acquire)
    }

    /// The floor of the last full sweep. Up to this revision, that sweep has dropped all values
    /// that the index had forgotten before the sweep began.
    pub fn fully_swept(&self) -> Revision {
        self.fully_swept.load(Ordering::Acquire)
    }

    pub fn request_full(&self, revision: Revision) {
        self.requested.fetch_max(revision, Ordering::Relaxed);
    }

    pub fn requested(&self) -> Revision {
        self.requested.load(Ordering::Relaxed)
    }

    pub fn is_full_requested(&self, floor: Revision) -> bool {
        let requested = self.requested();
        self.fully_swept() < requested && requested <= floor
    }

    pub fn examined(&self) -> u64 {
        self.examined.load(Ordering::Relaxed)
    }

    /// Marks a piece as done. Ignores any piece but the current one of the running sweep, because
    /// two tasks may get the same piece, and the slower task reports it after the sweep has moved
    /// on.
    pub fn finish_piece(&self, piece: Piece) {
        let mut running = self.running.lock();
        let Some(sweep) = running.as_mut().filter(|sweep| sweep.piece() == piece) else {
            return;
        };
        sweep.next = piece.to.main;
        if sweep.rest().is_none() {
            self.end(&mut running);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Nothing;

    impl IndexedRows for Nothing {
        fn each(&self, _visitor: &mut dyn FnMut(VersionId, u64)) {}
    }

    /// Two tasks get the same piece, and one reports it late. If that report advanced the sweep,
    /// another piece could be skipped. A tombstone would then be dropped while the values that it
    /// hides remain in the skipped piece.
    #[test]
    fn a_late_piece_counts_once_and_only_for_its_sweep() {
        let sweeps = SweepState::default();
        sweeps.attach(Arc::new(Nothing));
        let piece_end = |from: Revision, end: Revision| (from + 100).min(end);
        let next = |floor| sweeps.next(floor, SweepDepth::Full, piece_end);
        let floor = 200;
        let higher = 400;
        let first = next(floor).unwrap();
        let late = next(floor).unwrap();
        assert_eq!(first, late);
        sweeps.finish_piece(first);
        let second = next(floor).unwrap();
        sweeps.finish_piece(late);
        assert_eq!(next(floor), Some(second));
        while let Some(piece) = next(floor) {
            sweeps.finish_piece(piece);
        }
        assert_eq!(sweeps.fully_swept(), floor);

        let first = next(higher).unwrap();
        for old in [late, second] {
            sweeps.finish_piece(old);
            assert_eq!((next(higher), sweeps.fully_swept()), (Some(first), floor));
        }
    }
}
