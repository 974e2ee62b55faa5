//! Liveness: whether this process makes progress. The supervisor kills a process that does not.
//!
//! A thread that runs a loop is alive if the loop keeps iterating, or if a long computation on the
//! thread reports progress ([`advanced`]). The apply task, which executes the journal's entries, is
//! alive as long as it keeps processing the keys of its current entry ([`ApplyWorkTracker`]). An
//! entry has no time limit, because a restart would not help: the new process would have to apply
//! the same entry again. But apply counts as stuck if it finishes no key of the entry for 300 s
//! (`HUNG` in `replica/src/readiness.rs`). A journal outage affects none of these signals.

use std::cell::RefCell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use proto::Position;
use tokio::time::Instant;

/// Interval between checks of all loops. Also the longest interval between two iterations of a
/// healthy loop.
pub const EVERY: Duration = Duration::from_secs(1);
/// Consecutive checks without progress after which a loop counts as stuck. The limit counts checks
/// instead of seconds, so that a pause of the whole machine does not make the loops look stuck:
/// such a pause stops the checks, too.
const STUCK_CHECKS: u32 = 10;

/// The watched loops of a process, and the progress of apply. Cheap to clone.
#[derive(Clone, Default)]
pub struct ProcessLivenessMonitor {
    loops: Arc<Mutex<Vec<WatchedTask>>>,
    pub work: ApplyWorkTracker,
}

struct WatchedTask {
    one: Weak<Loop>,
    still: u32,
}

struct Loop {
    name: String,
    moved: AtomicBool,
}

thread_local! {
    /// The loop that this thread runs.
    static CURRENT_LOOP: RefCell<Weak<Loop>> = const { RefCell::new(Weak::new()) };
}

/// Reports progress from a long computation on this thread. This is needed because the thread's
/// loop cannot iterate during the computation.
pub fn advanced() {
    if let Some(current) = CURRENT_LOOP.with_borrow(Weak::upgrade) {
        current.moved.store(true, Ordering::Relaxed);
    }
}

impl ProcessLivenessMonitor {
    /// Registers the calling thread's loop for the checks of
    /// [`ProcessLivenessMonitor::find_stuck`]. The future never completes. It reports progress each
    /// time that the loop polls it, and the checks end when it is dropped. `name` is for logs.
    pub async fn watch(self, name: String) {
        let own = Arc::new(Loop {
            name,
            moved: AtomicBool::new(true),
        });
        self.loops.lock().push(WatchedTask {
            one: Arc::downgrade(&own),
            still: 0,
        });
        CURRENT_LOOP.set(Arc::downgrade(&own));
        loop {
            own.moved.store(true, Ordering::Relaxed);
            tokio::time::sleep(EVERY).await;
        }
    }

    /// Checks all loops. To be called every [`EVERY`]. Returns the name of a stuck loop, if there
    /// is one.
    pub fn find_stuck(&self) -> Option<String> {
        let mut stuck = None;
        self.loops.lock().retain_mut(|watched| {
            let Some(one) = watched.one.upgrade() else {
                return false;
            };
            watched.still = if one.moved.swap(false, Ordering::Relaxed) {
                0
            } else {
                watched.still + 1
            };
            if watched.still >= STUCK_CHECKS {
                stuck = Some(one.name.clone());
            }
            true
        });
        stuck
    }
}

/// The entry that apply is working on. Cheap to clone.
#[derive(Clone, Default)]
pub struct ApplyWorkTracker(Arc<Mutex<Option<Progress>>>);

/// The progress of apply within an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    pub position: Position,
    /// Number of keys processed so far. A key counts once when it is changed or deleted in the
    /// state, and again when that change is written to the store.
    pub keys: u64,
    /// When apply began the entry.
    pub since: Instant,
    /// When apply last reported progress within the entry.
    pub advanced: Instant,
}

impl ApplyWorkTracker {
    /// Records that apply has started the entry at this position.
    pub fn enter(&self, position: Position) {
        let now = Instant::now();
        *self.0.lock() = Some(Progress {
            position,
            keys: 0,
            since: now,
            advanced: now,
        });
    }

    /// Records that `keys` more keys are done.
    pub fn advance(&self, keys: usize) {
        if let Some(progress) = &mut *self.0.lock() {
            progress.keys += keys as u64;
            progress.advanced = Instant::now();
        }
    }

    /// Records that apply is waiting for entries.
    pub fn rest(&self) {
        *self.0.lock() = None;
    }

    /// `None` if apply waits for entries.
    pub fn progress(&self) -> Option<Progress> {
        *self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stuck_loop_is_reported_by_name() {
        let liveness = ProcessLivenessMonitor::default();
        let moving = tokio::spawn(liveness.clone().watch("moving".into()));
        for _ in 0..3 * STUCK_CHECKS {
            tokio::time::sleep(EVERY).await;
            assert_eq!(liveness.find_stuck(), None);
        }
        let still = Arc::new(Loop {
            name: "still".into(),
            moved: AtomicBool::new(false),
        });
        liveness.loops.lock().push(WatchedTask {
            one: Arc::downgrade(&still),
            still: 0,
        });
        let mut checks = 1;
        while liveness.find_stuck().is_none() {
            tokio::time::sleep(EVERY).await;
            checks += 1;
        }
        assert_eq!(
            (checks, liveness.find_stuck()),
            (STUCK_CHECKS, Some("still".into()))
        );
        drop(still);
        assert_eq!(
            liveness.find_stuck(),
            None,
            "a loop that has ended is not stuck"
        );
        moving.abort();
    }

    /// The test stops yielding, so the watched loop cannot iterate, as during a long computation.
    /// Only the calls of `advanced` show that the loop is alive.
    #[tokio::test(start_paused = true)]
    async fn long_work_that_reports_progress_is_alive() {
        let liveness = ProcessLivenessMonitor::default();
        let _moving = tokio::spawn(liveness.clone().watch("reading".into()));
        tokio::task::yield_now().await;
        for _ in 0..3 * STUCK_CHECKS {
            advanced();
            assert_eq!(liveness.find_stuck(), None);
        }
        assert!((0..STUCK_CHECKS).any(|_| liveness.find_stuck().is_some()));
    }
}
