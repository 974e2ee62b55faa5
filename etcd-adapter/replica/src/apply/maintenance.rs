//! Maintenance between entries: apply flushes the store, opens snapshots, and drops compacted
//! versions.
//!
//! A compaction frees nothing at once. Its versions are dropped in two steps:
//!
//! 1. The index forgets them, which frees memory. This begins 10 s after the compaction
//!    (`FORGET_AFTER` in `config.rs`), so that reads under way can finish, and only once the
//!    compaction is flushed. Forgetting pauses while another task reads through the whole index,
//!    for a snapshot or a content hash. Defragment skips the 10 s.
//! 2. A sweep deletes their rows, which frees space in the store. It skips the parts of the store
//!    that hold little garbage, unless the store is short of space or a client has called
//!    Defragment.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use journal_client::assert_promise;
use parking_lot::RwLock;
use proto::Position;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{Applier, ApplierContext, STARVED_AFTER, SharedApplyStatus};
use crate::end::AdapterEndReason;
use crate::env::BlockingMode;
use crate::metrics::AdapterMetrics;
use crate::process::store_space::StoreSpace;
use crate::snapshot::SnapshotRegistry;
use crate::store::{StoreError, SweepDepth};
use crate::view::{ReadError, ReadView};
use etcd_state::mvcc::{MvccState, Revision};

/// The store is flushed when more than this many bytes are unflushed.
const FLUSH_BYTES: u64 = 64 << 20;
/// The store is also flushed when the last flush is longer ago than this.
const FLUSH_EVERY: Duration = Duration::from_secs(60);
/// Maximum number of keys that forgetting visits before it releases the index lock. Each visit (a
/// step) forgets about one version.
pub(super) const FORGET_STEPS: usize = 256;
/// Interval between two rounds of background maintenance, while compacted versions wait to be
/// dropped.
pub(super) const FORGET_EVERY: Duration = Duration::from_millis(20);
/// Forgetting takes at most `1 / FORGET_SHARE` of the apply task's time.
const FORGET_SHARE: u32 = 8;
/// Time limit for one round of forgetting while no entries arrive. While entries arrive, a round
/// locks the index only once. Without entries there is no write to delay, so a round locks the
/// index repeatedly until this time is up.
const FORGET_AT_ONCE: Duration = Duration::from_millis(2);
/// During a replay, compacted data is dropped each time that the store has grown by this many bytes
/// and also by half of its size. The second condition makes drops rarer in a large store, because
/// each drop walks the whole index. While the free space is below the reserve, the data is dropped
/// after every compaction.
const GROWN_BYTES: u64 = 64 << 20;
/// Shortest pause between two pieces of a sweep.
pub(super) const REST_MIN: Duration = Duration::from_millis(1);
/// Longest pause between two pieces of a sweep, or between two rounds of forgetting. Each pause is
/// proportional to the duration of the work before it. Without this limit, work that was slow for
/// an unrelated reason would cause a very long pause.
const REST_MAX: Duration = Duration::from_secs(1);

impl Applier {
    /// When the next round of maintenance is due. Each batch of entries and each request for a
    /// snapshot causes a round, too. So without compacted versions, a round is needed only to
    /// notice that no entries arrive.
    pub(super) fn next_round(&self) -> Instant {
        let pause = if self.garbage.has_work() {
            FORGET_EVERY
        } else {
            STARVED_AFTER / 4
        };
        Instant::now() + pause
    }

    /// Background maintenance in small steps: flushes, forgets and sweeps.
    pub(super) fn maintain(&mut self) -> Result<(), AdapterEndReason> {
        if let Some(why) = self.view.broken() {
            // The store failed in another task: one that answers a client, flushes or sweeps.
            return Err(AdapterEndReason::Failed(anyhow::anyhow!(
                "the store failed: {why}"
            )));
        }
        self.flusher
            .flush_if_due(&self.view, &self.apply_status, &self.metrics);
        // There are no subscribers until the adapter serves clients. Until then, `clear` does the
        // forgetting and sweeping.
        if self.subscribers.is_none() {
            return Ok(());
        }
        // Open requested snapshots here, because a snapshot needs a store that holds everything
        // that was applied, which is true between two batches.
        debug_assert_eq!(self.state.read().applied(), self.view.applied());
        self.snapshots.serve(None, &self.view)?;
        if self.snapshots.may_forget() {
            let is_quiet = self.apply_status.lock().since.elapsed() >= FORGET_EVERY;
            self.garbage.forget(&mut self.flusher, is_quiet)?;
        }
        self.garbage.sweep_if_due(&self.flusher, &self.snapshots);
        Ok(())
    }
}

/// Flushes the store in the background, one flush at a time, and merges small files after each.
pub(super) struct StoreFlusher {
    blocking_mode: BlockingMode,
    last_flush: Instant,
    flushing: Arc<AtomicBool>,
}

impl StoreFlusher {
    pub(super) fn new(blocking_mode: BlockingMode) -> StoreFlusher {
        StoreFlusher {
            blocking_mode,
            last_flush: Instant::now(),
            flushing: Arc::default(),
        }
    }

    fn flush_if_due(
        &mut self,
        view: &ReadView,
        apply_status: &SharedApplyStatus,
        metrics: &Arc<AdapterMetrics>,
    ) {
        let due =
            view.store().unflushed_bytes() > FLUSH_BYTES || self.last_flush.elapsed() > FLUSH_EVERY;
        if due && !self.flushing.swap(true, Ordering::AcqRel) {
            self.last_flush = Instant::now();
            let store = view.store().clone();
            let apply_status = apply_status.clone();
            let flushing = self.flushing.clone();
            let view = view.clone();
            let metrics = metrics.clone();
            // Flush in the background, because apply must not wait for it.
            self.blocking_mode.begin(move || {
                let began = Instant::now();
                let flushed = store.flush_slowly().and_then(|()| store.flushed());
                metrics.flush.observe(began.elapsed());
                if let Ok(flushed) = view.record_failure(flushed.map_err(ReadError::from)) {
                    apply_status.lock().flushed =
                        flushed.map_or(Position::NONE.next(), |flushed| flushed.applied);
                    let _ = view.record_failure(store.merge_files().map_err(ReadError::from));
                }
                flushing.store(false, Ordering::Release);
            });
        }
    }

    /// Backdates the last flush, so that the next round flushes.
    fn flush_soon(&mut self) {
        if let Some(earlier) = self.last_flush.checked_sub(FLUSH_EVERY) {
            self.last_flush = earlier;
        }
    }
}

/// A compaction whose versions are not all dropped yet.
#[derive(Clone, Copy)]
struct Compaction {
    /// The compaction's revision.
    floor: Revision,
    /// When the compaction was applied, or else when the work of dropping its versions began.
    since: Instant,
}

impl Compaction {
    fn now(floor: Revision) -> Compaction {
        Compaction {
            floor,
            since: Instant::now(),
        }
    }
}

/// Garbage collection: drops the versions that compactions have made unreadable.
pub struct MvccGarbageCollector {
    state: Arc<RwLock<MvccState>>,
    view: ReadView,
    blocking_mode: BlockingMode,
    metrics: Arc<AdapterMetrics>,
    pub(super) forget_after: Duration,
    /// Compactions whose old versions are still in the index.
    compactions: VecDeque<Compaction>,
    /// The compaction whose versions the index is forgetting now.
    forgetting: Option<Compaction>,
    /// Earliest time of the next step of forgetting.
    forget_next: Instant,
    /// A compaction whose versions the index has forgotten, and whose rows still wait for a sweep.
    forgotten: Option<Compaction>,
    /// The running sweep. Aborted when the applier is dropped, because the sweep holds the store
    /// open.
    sweep: Option<AbortOnDropHandle<()>>,
    /// The floor of the last sweep that began with [`SweepDepth::Full`].
    full_sweep_floor: Revision,
    /// The state's logical size in bytes after the last [`MvccGarbageCollector::clear`].
    cleared: u64,
    /// The disk space of the store. `None` if the store is not in a data directory.
    pub(super) store_space: Option<StoreSpace>,
}

impl Drop for MvccGarbageCollector {
    /// A stop waits for the piece that a sweep has begun.
    fn drop(&mut self) {
        if self.is_sweeping() {
            self.view.store().set_urgent(true);
        }
    }
}

impl MvccGarbageCollector {
    pub(super) fn new(
        state: Arc<RwLock<MvccState>>,
        view: ReadView,
        blocking_mode: BlockingMode,
        options: &ApplierContext,
    ) -> MvccGarbageCollector {
        let mut compactions = VecDeque::new();
        if view.compact_revision() > 0 {
            compactions.push_back(Compaction::now(view.compact_revision()));
        }
        MvccGarbageCollector {
            cleared: view.logical_bytes(),
            state,
            view,
            blocking_mode,
            metrics: options.metrics.clone(),
            forget_after: options.forget_after,
            compactions,
            forgetting: None,
            forget_next: Instant::now(),
            forgotten: None,
            sweep: None,
            full_sweep_floor: 0,
            store_space: options.store_space.clone(),
        }
    }

    pub(super) fn on_compaction(&mut self, floor: Revision) {
        debug_assert!(self.compactions.back().is_none_or(|it| it.floor < floor));
        self.compactions.push_back(Compaction::now(floor));
    }

    /// Immediately forgets and sweeps the data that compactions made unreadable. Call only before
    /// the adapter serves clients, because afterwards a client might still be reading that data.
    pub async fn clear(&mut self) -> Result<(), AdapterEndReason> {
        debug_assert!(
            self.forgetting.is_none() && self.sweep.is_none(),
            "the adapter serves no clients yet"
        );
        let Some(Compaction { floor, .. }) = self.compactions.drain(..).next_back() else {
            return Ok(());
        };
        let state = self.state.clone();
        let store = self.view.store().clone();
        let metrics = self.metrics.clone();
        let depth = if self.is_short_of_space() {
            SweepDepth::Full
        } else {
            SweepDepth::Normal
        };
        self.view.will_forget(floor);
        let cleared = self.blocking_mode.run(move || {
            // Flush first, so that the compaction is durable before its rows are deleted. Otherwise
            // a crash could undo the compaction, and leave revisions readable whose rows are gone.
            store.flush()?;
            metrics
                .forgotten
                .add(state.write().forget(floor, usize::MAX) as u64);
            store.set_urgent(true);
            while store.sweep(floor, depth)? {}
            store.set_urgent(false);
            Ok::<_, StoreError>(())
        });
        cleared.await.unwrap_or(Ok(()))?;
        self.cleared = self.view.with_state(MvccState::logical_bytes);
        Ok(())
    }

    /// Whether a replay should call [`MvccGarbageCollector::clear`] now. Nothing else drops
    /// compacted data until the adapter serves clients, so a long replay could otherwise fill the
    /// disk.
    pub(super) fn needs_clearing(&self) -> bool {
        let grown = self.view.logical_bytes().saturating_sub(self.cleared);
        !self.compactions.is_empty()
            && (grown > GROWN_BYTES.max(self.cleared / 2) || self.is_short_of_space())
    }

    fn is_short_of_space(&self) -> bool {
        self.store_space
            .as_ref()
            .is_some_and(|space| space.falls_short(1).unwrap_or(false))
    }

    fn has_work(&self) -> bool {
        !self.compactions.is_empty()
            || self.forgetting.is_some()
            || self.forgotten.is_some()
            || self.is_sweeping()
    }

    fn is_sweeping(&self) -> bool {
        self.sweep.as_ref().is_some_and(|it| !it.is_finished())
    }

    /// Only one sweep runs at a time. Versions that the index forgets during a sweep wait for the
    /// next one.
    fn sweep_if_due(&mut self, flusher: &StoreFlusher, snapshots: &SnapshotRegistry) {
        if !self.is_sweeping()
            && let Some((compaction, depth)) = self.next_sweep(snapshots)
        {
            let sweep = sweep(
                self.view.clone(),
                compaction,
                depth,
                flusher.flushing.clone(),
                self.metrics.clone(),
                self.blocking_mode,
            );
            self.sweep = Some(AbortOnDropHandle::new(tokio::spawn(sweep)));
        }
        let is_urgent = self.is_sweeping() && !self.may_pace_sweep();
        self.view.store().set_urgent(is_urgent);
    }

    /// A paced sweep leaves garbage for longer. That pays only if it protects the syncs of a log on
    /// the same disk, so never on a tmpfs of the adapter's own.
    fn may_pace_sweep(&self) -> bool {
        let space = self.store_space.as_ref();
        space.is_some_and(StoreSpace::is_shared) && !self.is_space_awaited(Revision::MAX)
    }

    /// Whether the store is short of space, or a client waits for Defragment up to `floor`.
    fn is_space_awaited(&self, floor: Revision) -> bool {
        let space = self.store_space.as_ref();
        space.is_some_and(StoreSpace::is_below_reserve)
            || self.view.store().is_full_sweep_requested(floor)
    }

    /// The sweep that should begin now, if any.
    fn next_sweep(&mut self, snapshots: &SnapshotRegistry) -> Option<(Compaction, SweepDepth)> {
        let floor = self
            .forgotten
            .map_or(self.view.store().swept(), |it| it.floor);
        let depth = if snapshots.any_open() {
            SweepDepth::Shallow
        } else if self.is_space_awaited(floor) {
            SweepDepth::Full
        } else {
            SweepDepth::Normal
        };
        // A full sweep does not wait for the next compaction to drop the garbage that earlier
        // sweeps have skipped. It is tried once for each floor, because it may fail for lack of
        // space.
        let repeats = depth == SweepDepth::Full
            && floor > self.view.store().fully_swept().max(self.full_sweep_floor);
        let compaction = self
            .forgotten
            .take()
            .or_else(|| repeats.then(|| Compaction::now(floor)))?;
        if depth == SweepDepth::Full {
            self.full_sweep_floor = floor;
        }
        Some((compaction, depth))
    }

    /// Lets the index forget some of the revisions that a compaction made unreadable.
    /// `is_quiet` says that no entries arrive.
    fn forget(
        &mut self,
        flusher: &mut StoreFlusher,
        is_quiet: bool,
    ) -> Result<(), AdapterEndReason> {
        let after = self.forget_after;
        let requested = self.view.store().requested_sweep();
        let is_due = |it: &Compaction| it.since.elapsed() >= after || it.floor <= requested;
        if self.forgetting.is_none() && self.compactions.front().is_some_and(is_due) {
            // A compaction is ready only once it is flushed. Otherwise a crash could undo the
            // compaction, and leave revisions readable whose rows are gone.
            let flushed = self
                .view
                .store()
                .flushed()?
                .map_or(0, |flushed| flushed.compact_revision);
            let ready = self
                .compactions
                .partition_point(|compaction| is_due(compaction) && compaction.floor <= flushed);
            // Take only the newest ready compaction, because it covers all earlier ones. If none is
            // ready, the oldest one is due but not flushed yet.
            match self.compactions.drain(..ready).next_back() {
                Some(newest) => self.forgetting = Some(Compaction::now(newest.floor)),
                None => flusher.flush_soon(),
            }
        }
        let began = Instant::now();
        let Some(Compaction { floor, .. }) = self.forgetting.filter(|_| began >= self.forget_next)
        else {
            return Ok(());
        };
        assert_promise!(
            floor <= self.view.compact_revision(),
            "revision {floor} is not compacted, so readers need the versions below it"
        );
        self.view.will_forget(floor);
        loop {
            let forgotten = self.state.write().forget(floor, FORGET_STEPS);
            self.metrics.forgotten.add(forgotten as u64);
            if forgotten < FORGET_STEPS {
                self.forgotten = self.forgetting.take();
                break;
            }
            if !is_quiet || began.elapsed() >= FORGET_AT_ONCE {
                break;
            }
        }
        self.forget_next = began + (began.elapsed() * FORGET_SHARE).min(REST_MAX);
        self.metrics
            .compaction_pause
            .observe_millis(began.elapsed());
        Ok(())
    }
}

/// Deletes compacted rows from the store, piece by piece. After each piece it pauses for as long as
/// the piece took. It starts no piece during a flush, because the piece would slow the flush down,
/// and writes may be waiting for the flush.
async fn sweep(
    view: ReadView,
    Compaction { floor, since }: Compaction,
    depth: SweepDepth,
    flushing: Arc<AtomicBool>,
    metrics: Arc<AdapterMetrics>,
    blocking_mode: BlockingMode,
) {
    loop {
        while flushing.load(Ordering::Acquire) {
            sleep(FORGET_EVERY).await;
        }
        let began = Instant::now();
        let piece = view.store().clone();
        let swept = blocking_mode.run(move || piece.sweep(floor, depth)).await;
        metrics.compaction_pause.observe_millis(began.elapsed());
        match swept {
            // At least `REST_MIN`, because a sleep of zero would be no pause.
            Some(Ok(true)) => sleep(began.elapsed().clamp(REST_MIN, REST_MAX)).await,
            Some(Ok(false)) if view.store().swept() >= floor => {
                return metrics.compacted(since.elapsed());
            }
            Some(Err(error)) => {
                let _ = view.record_failure::<()>(Err(error.into()));
                return;
            }
            // The sweep stopped before it reached `floor`. The sweep after the next compaction
            // deletes the remaining rows.
            Some(Ok(false)) | None => return,
        }
    }
}
