//! Garbage collection of `log`: which rows may be dropped, and the sweeps that drop them.
//!
//! A sweep compacts `log` piece by piece, from its start up to a revision called the floor. It begins after the index
//! has forgotten (removed) all obsolete versions up to that floor. The sweep asks the index once for all places up to
//! the floor that the index still knows. Every other row up to the floor may be dropped. The engine's compaction
//! threads check rows against this list of places. They never read the index itself, because a thread that is preempted
//! while it holds the index lock would block apply.
//!
//! The row of a value may be dropped at once. A tombstone may not: if it were dropped while a value that it hides is
//! still in some file, an index rebuilt from `log` would show the deleted key again. So a forgotten tombstone is kept
//! until a whole sweep has passed over the part of `log` below the tombstone. That sweep must have begun after the
//! index forgot the values that the tombstone hides.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use parking_lot::{Mutex, RwLock};

use super::engine::KnownRows;
use etcd_state::mvcc::{At, Revision};

pub(super) struct Sweeps {
    index: RwLock<Option<Arc<dyn KnownRows>>>,
    /// Set by [`Sweeps::forgot`], and cleared at the end of a sweep.
    known: RwLock<Option<Known>>,
    /// The floor of the last complete sweep. Forgotten tombstones up to this revision may be dropped, because that
    /// sweep has dropped the values that they hid.
    swept: AtomicI64,
    running: Mutex<Option<Sweep>>,
}

/// The places that the index knows, up to `floor`, sorted. The list stays safe to use while apply continues, because
/// new versions are added only above `floor`.
struct Known {
    floor: Revision,
    places: Vec<At>,
}

#[derive(Clone, Copy)]
struct Sweep {
    floor: Revision,
    /// The first revision that is not swept yet.
    next: Revision,
    /// End of the piece that begins at `next`. Equal to `next` until a caller asks for that piece.
    to: Revision,
}

/// One piece of one sweep. `floor` identifies the sweep, because every sweep has a higher floor than the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    floor: Revision,
    pub from: At,
    pub to: At,
}

impl Sweep {
    fn piece(&self) -> Piece {
        Piece { floor: self.floor, from: At::start_of(self.next), to: At::start_of(self.to) }
    }
}

impl Sweeps {
    pub fn new() -> Sweeps {
        Sweeps {
            index: RwLock::new(None),
            known: RwLock::new(None),
            swept: AtomicI64::new(0),
            running: Mutex::new(None),
        }
    }

    pub fn attach(&self, index: Arc<dyn KnownRows>) {
        *self.index.write() = Some(index);
    }

    /// Records which places up to `floor` the index still knows. This allows the engine to drop the other rows up to
    /// `floor`. Returns `false` if no index is attached.
    pub fn forgot(&self, floor: Revision) -> bool {
        let Some(index) = self.index.read().clone() else { return false };
        let mut places = index.known(floor);
        places.sort_unstable();
        *self.known.write() = Some(Known { floor, places });
        true
    }

    /// Whether a row may be dropped.
    pub fn drops(&self, at: At, tombstone: bool) -> bool {
        let known = self.known.read();
        let Some(Known { floor, places }) = &*known else { return false };
        let swept = if tombstone { self.swept.load(Ordering::Acquire) } else { Revision::MAX };
        at.main <= swept.min(*floor) && places.binary_search(&at).is_err()
    }

    /// The next piece of the running sweep, or of a new one up to `floor`. All callers get the same piece until it is
    /// done. `piece_end(from, end)` returns where the piece that begins at `from` ends, which is `end` at the latest.
    ///
    /// Pieces vary in their number of revisions, because old revisions have few rows left, and a piece of a fixed
    /// length would be almost empty there.
    pub fn next(&self, floor: Revision, piece_end: impl Fn(Revision, Revision) -> Revision) -> Option<Piece> {
        let mut running = self.running.lock();
        if running.is_none() && floor > self.swept.load(Ordering::Acquire) && self.forgot(floor) {
            *running = Some(Sweep { floor, next: 0, to: 0 });
        }
        let sweep = running.as_mut()?;
        if sweep.to == sweep.next {
            sweep.to = piece_end(sweep.next, sweep.floor + 1);
        }
        Some(sweep.piece())
    }

    /// The floor of the last complete sweep. Up to this revision, that sweep has dropped all values that the index had
    /// forgotten before the sweep began.
    pub fn swept(&self) -> Revision {
        self.swept.load(Ordering::Acquire)
    }

    /// Marks a piece as done. Ignores any piece but the current one of the running sweep, because two tasks may get the
    /// same piece, and the slower task reports it after the sweep has moved on.
    pub fn done(&self, piece: Piece) {
        let mut running = self.running.lock();
        let Some(sweep) = running.as_mut().filter(|sweep| sweep.piece() == piece) else { return };
        sweep.next = piece.to.main;
        if sweep.next > sweep.floor {
            self.swept.store(sweep.floor, Ordering::Release);
            *self.known.write() = None;
            *running = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Nothing;

    impl KnownRows for Nothing {
        fn known(&self, _floor: Revision) -> Vec<At> {
            Vec::new()
        }
    }

    /// Two tasks get the same piece, and one reports it late. If that report advanced the sweep, another piece could be
    /// skipped. A tombstone would then be dropped while the values that it hides remain in the skipped piece.
    #[test]
    fn a_late_piece_counts_once_and_only_for_its_sweep() {
        let sweeps = Sweeps::new();
        sweeps.attach(Arc::new(Nothing));
        let piece_end = |from: Revision, end: Revision| (from + 100).min(end);
        let next = |floor| sweeps.next(floor, piece_end);
        let (floor, higher) = (200, 400);
        let (first, late) = (next(floor).unwrap(), next(floor).unwrap());
        assert_eq!(first, late);
        sweeps.done(first);
        let second = next(floor).unwrap();
        sweeps.done(late);
        assert_eq!(next(floor), Some(second));
        while let Some(piece) = next(floor) {
            sweeps.done(piece);
        }
        assert_eq!(sweeps.swept(), floor);

        let first = next(higher).unwrap();
        for old in [late, second] {
            sweeps.done(old);
            assert_eq!((next(higher), sweeps.swept()), (Some(first), floor));
        }
    }
}
