//! State shared by the log, its writer, its keeper and its repair: the state of the log including
//! all queued requests, the writer's queue, and the index.

pub(crate) mod index;
pub(crate) mod open_hole;
pub(crate) mod preallocated;
pub(crate) mod ring;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::index::SparseIndex;
use self::open_hole::OpenHole;
use self::preallocated::SegmentPreallocator;
use self::ring::EntryRing;
use crate::format::RaftHints;
use crate::format::outline::{LogIdOutline, ReplicatedStateVersions};
use crate::metrics::LogMetrics;
use crate::types::{
    DoneCallback, Error, LogEntry, LogId, LogOptions, OwnerIds, ReplicatedStateRecord, Vote,
    next_position,
};

/// One request to the writer.
pub(crate) enum WriterQueueItem {
    Entries {
        entries: Vec<LogEntry>,
        done: DoneCallback,
        requested: Instant,
    },
    Vote {
        vote: Vote,
        done: DoneCallback,
    },
    Truncate(Option<LogId>),
    Purge(LogId),
    Version(ReplicatedStateRecord),
    Snapshot {
        version: ReplicatedStateRecord,
        chain: u64,
        kept: bool,
        done: DoneCallback,
    },
    /// Hints that take effect after the requests before them in the queue.
    Hints(RaftHints),
    /// Moves on to a new segment, if the segment with this number is still being written.
    EndSegment(u64),
    /// Writes nothing. Answered when everything before it is durable.
    Barrier(DoneCallback),
}

pub(crate) struct LockedLogState {
    pub outline: LogIdOutline,
    pub vote: Option<Vote>,
    pub versions: ReplicatedStateVersions,
    /// Hints for the headers of the next frames. A hint is stored here if the queue is empty when
    /// it arrives. Otherwise it waits in the queue, as a `WriterQueueItem::Hints`.
    pub hints: RaftHints,
    pub queue: VecDeque<WriterQueueItem>,
    /// Number of truncations, purges and snapshots in the queue. While it is 0, `settle_durable`
    /// need not search the queue for requests that remove entries.
    pub rewinds_queued: usize,
    pub ring: EntryRing,
    pub durable: Option<LogId>,
    /// The last id as of the newest sync; later requests do not change it.
    pub written: Option<LogId>,
    pub purged_durable: Option<LogId>,
    /// The purge mark and its chain checksum. `None` if there is no mark, or if the checksum is not
    /// known.
    pub purged_chain: Option<(LogId, u64)>,
    /// Chain checksums from other nodes, for positions whose frames are damaged here. Only the
    /// newest few are kept. That is enough, because each node reports just one checksum: the one at
    /// its own purge mark.
    pub reported_chains: VecDeque<(LogId, u64)>,
    pub recovered_commit: Option<LogId>,
    pub recovered_applied: Option<LogId>,
    pub failed: Option<Arc<str>>,
    pub closing: bool,
    /// The thread or task that runs the writer is waiting for work.
    pub parked: bool,
}

impl LockedLogState {
    pub(crate) fn has_work(&self) -> bool {
        !self.queue.is_empty() || self.closing || self.failed.is_some()
    }

    /// Updates the last durable id after a sync. Entries that a queued truncation or snapshot
    /// removes do not count as durable.
    pub(crate) fn settle_durable(&mut self, written: Option<LogId>) {
        self.written = written;
        let mut durable = written;
        if self.rewinds_queued > 0 {
            for item in &self.queue {
                match item {
                    WriterQueueItem::Truncate(last)
                        if next_position(*last) < next_position(durable) =>
                    {
                        durable = *last;
                    }
                    WriterQueueItem::Snapshot { kept: false, .. } => durable = None,
                    _ => {}
                }
            }
        }
        self.durable = durable;
        self.ring.evict(durable.map(|id| id.position));
    }

    /// Checks, in debug builds, what must hold after each sync.
    pub(crate) fn assert_invariants(&self) {
        // A failure drops the queued requests.
        if self.failed.is_some() {
            return;
        }
        if self.queue.is_empty() {
            debug_assert_eq!(self.rewinds_queued, 0);
            debug_assert_eq!(
                self.outline.last(),
                self.written,
                "the views of the handle and the writer differ"
            );
        }
        let first_unsynced = next_position(self.durable).max(self.outline.first_position());
        if first_unsynced < next_position(self.outline.last()) {
            debug_assert!(
                self.ring.first().is_some_and(|it| it <= first_unsynced),
                "the unsynced entry at {first_unsynced} is not in the ring"
            );
        }
    }
}

/// State shared by the log, its writer and its keeper.
pub(crate) struct LogShared {
    pub ids: OwnerIds,
    pub options: LogOptions,
    pub state: Mutex<LockedLogState>,
    pub wake: Condvar,
    pub notify: Notify,
    pub index: RwLock<SparseIndex>,
    pub preallocator: Arc<SegmentPreallocator>,
    pub queued_bytes: AtomicUsize,
    pub keeper: KeeperWakeup,
    pub holes: Mutex<Vec<OpenHole>>,
    /// Becomes true when `state.failed` is set.
    pub has_failed: watch::Sender<bool>,
    /// Held while a segment is inspected or repaired, or its file removed.
    pub patching: Mutex<()>,
    pub holes_count: watch::Sender<usize>,
    /// Number of holes that were repaired since the process started, including those repaired
    /// before the log was ready.
    pub repaired: AtomicU64,
    pub metrics: LogMetrics,
}

impl LogShared {
    /// Unlocks the state, and then wakes the thread or task that runs the writer, if it is waiting.
    ///
    /// The order matters for latency. A thread that is notified under the lock is queued for the
    /// lock, and `parking_lot` then often hands the lock directly to it. The writer would own the
    /// lock while it is still waking up, and would block the runtime's thread, which needs the lock
    /// again to send the same entries to the followers.
    pub(crate) fn wake_writer(&self, mut state: MutexGuard<'_, LockedLogState>) {
        let was_parked = std::mem::take(&mut state.parked);
        drop(state);
        if was_parked {
            self.wake.notify_one();
            self.notify.notify_one();
        }
    }

    /// Makes the writer move on to a new segment if it still writes to segment `number`.
    pub(crate) fn end_segment(&self, number: u64) {
        let mut state = self.state.lock();
        if state.failed.is_none() && !state.closing {
            state.queue.push_back(WriterQueueItem::EndSegment(number));
            self.wake_writer(state);
        }
    }

    /// Stops the log with a fatal error: all open requests are answered with it, and nothing is
    /// ever written again. A failed write must not be retried, because after a failed sync the
    /// kernel may mark pages as clean although they never reached the disk.
    pub(crate) fn fail(&self, why: &str) {
        let mut waiters: Vec<DoneCallback> = Vec::new();
        {
            let mut state = self.state.lock();
            if state.failed.is_none() {
                state.failed = Some(why.into());
                self.has_failed.send_replace(true);
            }
            for item in state.queue.drain(..) {
                match item {
                    WriterQueueItem::Entries { done, .. }
                    | WriterQueueItem::Vote { done, .. }
                    | WriterQueueItem::Snapshot { done, .. }
                    | WriterQueueItem::Barrier(done) => waiters.push(done),
                    WriterQueueItem::Truncate(_)
                    | WriterQueueItem::Purge(_)
                    | WriterQueueItem::Version(_)
                    | WriterQueueItem::EndSegment(_)
                    | WriterQueueItem::Hints(_) => {}
                }
            }
            state.rewinds_queued = 0;
            self.queued_bytes.store(0, Ordering::Relaxed);
            self.wake_writer(state);
        }
        for done in waiters {
            done(Err(failed_error(why)));
        }
    }
}

pub(crate) fn failed_error(why: &str) -> io::Error {
    io::Error::other(Error::Failed(why.to_string()))
}

/// Wakes the keeper.
#[derive(Default)]
pub(crate) struct KeeperWakeup {
    pub state: Mutex<Wakeup>,
    pub wake: Condvar,
    pub notify: Notify,
    /// True if the keeper's last step failed, so that it pauses before it retries. While a
    /// preallocated segment is due, the writer normally wakes the keeper for every piece. It must
    /// not do so during this pause, because each wakeup would cause a retry, which creates a file
    /// and logs a line.
    pub retries: AtomicBool,
    /// True while write batches are too large for preallocation: see
    /// `LogOptions::preallocate_batch_bytes`. Durability does not depend on this, because the
    /// writer begins an empty file whenever no preallocated segment is ready.
    pub is_flooded: AtomicBool,
}

#[derive(Default)]
pub(crate) struct Wakeup {
    pub requested: bool,
    pub stop: bool,
}

impl KeeperWakeup {
    pub(crate) fn wake(&self) {
        // Unlock before notifying, for the reason given at `LogShared::wake_writer`.
        let was_requested = std::mem::replace(&mut self.state.lock().requested, true);
        if !was_requested {
            self.wake.notify_one();
            self.notify.notify_one();
        }
    }

    pub(crate) fn stop(&self) {
        self.state.lock().stop = true;
        self.wake();
    }
}
