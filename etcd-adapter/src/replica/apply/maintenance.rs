//! Maintenance between entries: apply flushes the store, opens snapshots, and drops compacted versions.
//!
//! A compaction frees nothing at once. Its versions are dropped in two steps:
//!
//! 1. The index forgets them, which frees memory. This begins 10 s after the compaction (`FORGET_AFTER` in `config/`),
//!    so that reads under way can finish, and only once the compaction is flushed. It pauses while a snapshot or a
//!    content hash walks the index.
//! 2. A sweep deletes their rows, which frees space in the store. No sweep begins while a snapshot is open, so a
//!    checkpoint or a backup delays this step until it ends.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use proto::Position;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{Applier, Fatal};
use crate::metrics::Metrics;
use crate::replica::env::Drive;
use crate::replica::store::StoreError;
use crate::replica::view::{ReadError, View};
use etcd_state::mvcc::State;

/// Unflushed bytes, and time since the last flush, after which the store is flushed.
const FLUSH_BYTES: u64 = 64 << 20;
const FLUSH_EVERY: Duration = Duration::from_secs(60);
/// Maximum steps of forgetting each time that the index is locked. One step forgets about one version.
pub(super) const FORGET_STEPS: usize = 256;
/// Interval between two rounds of background maintenance.
pub(super) const FORGET_EVERY: Duration = Duration::from_millis(20);
/// Forgetting takes at most `1 / FORGET_SHARE` of the apply task's time.
const FORGET_SHARE: u32 = 8;
/// Time limit for one round of forgetting while no entries arrive. Such a round may lock the index repeatedly, because
/// it delays no write.
const FORGET_AT_ONCE: Duration = Duration::from_millis(2);
/// Bytes by which the store must grow during a replay before compacted data is dropped again. The store must also grow
/// by half of its size, because dropping takes a pass over the whole store.
const GROWN_BYTES: u64 = 64 << 20;
/// Shortest and longest pause between two pieces of a sweep. `REST_MAX` also limits the pause between two steps of
/// forgetting. A pause grows with the duration of the work before it, and needs a limit because that work may have been
/// slow for unrelated reasons.
pub(super) const REST_MIN: Duration = Duration::from_millis(1);
const REST_MAX: Duration = Duration::from_secs(1);

impl Applier {
    /// Immediately drops all data that compactions made unreadable. Call only before the adapter serves clients,
    /// because afterwards a client might still be reading that data.
    pub async fn clear(&mut self) -> Result<(), Fatal> {
        let Some((_, floor)) = self.compactions.drain(..).next_back() else { return Ok(()) };
        let (state, store, metrics) = (self.state.clone(), self.store.clone(), self.metrics.clone());
        self.view.will_forget(floor);
        let cleared = self.drive.run(move || {
            // Flush first, because a crash undoes everything that is not flushed, including the compaction.
            store.flush()?;
            metrics.forgotten.add(state.write().forget(floor, usize::MAX) as u64);
            while store.sweep(floor)? {}
            Ok::<_, StoreError>(())
        });
        cleared.await.unwrap_or(Ok(()))?;
        self.cleared = self.view.with_state(State::logical_bytes);
        Ok(())
    }

    /// Whether the store has grown so much during a replay that compacted data could fill the store.
    pub(super) fn needs_clearing(&self) -> bool {
        let grown = self.view.logical_bytes().saturating_sub(self.cleared);
        self.subscribers.is_none() && grown > GROWN_BYTES.max(self.cleared / 2)
    }

    /// Background maintenance in small steps: flushes, forgets and sweeps.
    pub(super) fn maintain(&mut self) -> Result<(), Fatal> {
        if let Some(why) = self.view.broken() {
            return Err(Fatal::Broken(why));
        }
        let due = self.store.unflushed_bytes() > FLUSH_BYTES || self.last_flush.elapsed() > FLUSH_EVERY;
        if due && !self.flushing.swap(true, Ordering::AcqRel) {
            self.last_flush = Instant::now();
            let (store, apply_status) = (self.store.clone(), self.apply_status.clone());
            let (flushing, view) = (self.flushing.clone(), self.view.clone());
            let metrics = self.metrics.clone();
            // Flush in the background, because apply must not wait for it.
            self.drive.begin(move || {
                let began = Instant::now();
                let flushed = store.flush().and_then(|()| store.flushed());
                metrics.flush.observe(began.elapsed());
                if let Ok(flushed) = view.record_failure(flushed.map_err(ReadError::from)) {
                    apply_status.lock().flushed = flushed.map_or(Position::NONE.next(), |flushed| flushed.applied);
                }
                flushing.store(false, Ordering::Release);
            });
        }
        // Before the adapter serves clients, `clear` does the forgetting and sweeping instead.
        if self.subscribers.is_none() {
            return Ok(());
        }
        // Open requested snapshots here, because everything that was applied is written to the store at this point.
        self.snapshots.serve(None, &self.view)?;
        if self.snapshots.may_forget() {
            self.forget()?;
        }
        // Only one sweep runs at a time. The next sweep drops the versions that the index forgets meanwhile.
        if self.sweep.as_ref().is_none_or(|sweep| sweep.is_finished())
            && self.snapshots.may_sweep()
            && let Some((since, floor)) = self.forgotten.take()
        {
            let sweep = sweep(self.view.clone(), floor, since, self.flushing.clone(), self.metrics.clone(), self.drive);
            self.sweep = Some(AbortOnDropHandle::new(tokio::spawn(sweep)));
        }
        Ok(())
    }

    /// Lets the index forget some of the revisions that a compaction made unreadable.
    fn forget(&mut self) -> Result<(), Fatal> {
        let after = self.forget_after;
        let is_due = |applied: &Instant| applied.elapsed() >= after;
        if self.forgetting.is_none() && self.compactions.front().is_some_and(|(applied, _)| is_due(applied)) {
            // Only flushed compactions are ready, because a crash undoes everything that is not flushed.
            let flushed = self.store.flushed()?.map_or(0, |flushed| flushed.compact_revision);
            let ready = self.compactions.partition_point(|(applied, floor)| is_due(applied) && *floor <= flushed);
            // The newest compaction covers all earlier ones.
            match self.compactions.drain(..ready).next_back() {
                Some((_, floor)) => self.forgetting = Some((Instant::now(), floor)),
                None => self.last_flush = self.last_flush.checked_sub(FLUSH_EVERY).unwrap_or(self.last_flush),
            }
        }
        let began = Instant::now();
        let Some((_, floor)) = self.forgetting.filter(|_| began >= self.forget_next) else { return Ok(()) };
        self.view.will_forget(floor);
        let is_quiet = self.apply_status.lock().since.elapsed() >= FORGET_EVERY;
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
        self.metrics.compaction_pause.observe_millis(began.elapsed());
        Ok(())
    }
}

/// Deletes compacted rows from the store, piece by piece. After each piece it pauses for as long as the piece took. It
/// also waits for a running flush to end, because writes may have to wait for that flush.
async fn sweep(view: View, floor: i64, since: Instant, flushing: Arc<AtomicBool>, metrics: Arc<Metrics>, drive: Drive) {
    loop {
        while flushing.load(Ordering::Acquire) {
            sleep(FORGET_EVERY).await;
        }
        let began = Instant::now();
        let piece = view.store().clone();
        let swept = drive.run(move || piece.sweep(floor)).await;
        metrics.compaction_pause.observe_millis(began.elapsed());
        match swept {
            // At least `REST_MIN`, because a sleep of zero would be no pause.
            Some(Ok(true)) => sleep(began.elapsed().clamp(REST_MIN, REST_MAX)).await,
            Some(Ok(false)) if view.store().swept() >= floor => return metrics.compacted(since.elapsed()),
            Some(Err(error)) => {
                let _ = view.record_failure::<()>(Err(error.into()));
                return;
            }
            // The next compaction begins a sweep again.
            Some(Ok(false)) | None => return,
        }
    }
}
