//! The writer: takes queued requests, lays them out as a write batch, performs it, and reports the
//! outcome. It is a plain state machine, which `drive.rs` runs.
//!
//! Group commit: while one batch is being synced, requests for the next batch accumulate. At most
//! one batch is being written at any time, so a crash loses at most a part of one batch.
//!
//! A failed write or sync is fatal: the writer reports it to all callers and never retries, because
//! after a failed sync it is unknown which bytes are on disk.

pub(crate) mod drive;
pub(crate) mod keeper;
pub(crate) mod layout;
pub(crate) mod ops;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::format::{SUB_IDLE, SUB_STOP};
use super::types::{DoneCallback, LogEntry, LogId, next_position};
use crate::shared::{LogShared, WriterQueueItem, failed_error};
use crate::write::layout::FrameLayoutPlanner;
use crate::write::ops::{DiskOpBatch, apply_effect};

/// Maximum number of bytes of staging memory that are kept from one batch to the next. A larger
/// buffer is freed.
const KEEP_STAGED_BYTES: usize = 1 << 20;

/// After this time without requests, the writer frees its buffers, so that idle journals use little
/// memory. It also writes a Mark frame, which proves that the last batch was synced. This mark has
/// a second copy in another block. A shorter time would waste disk space, because each such mark
/// uses up to a block.
const IDLE_AFTER: Duration = Duration::from_secs(2);

/// The average size of write batches follows about this many of the latest ones, so that one large
/// entry is no flood.
const AVERAGED_BATCHES: u64 = 64;

/// The writer's next step.
#[expect(
    clippy::large_enum_variant,
    reason = "the large variant is the common one"
)]
pub enum WriterStep {
    /// Perform this batch, then report with [`LogWriter::report_synced_or_failed`].
    Write(WriteBatch),
    /// Nothing is queued. If that lasts, write the batch that [`LogWriter::prove_last_sync`]
    /// returns.
    Idle,
    /// The log was closed or has failed. Nothing will ever be written again.
    Closed,
}

/// One write batch: its writes and one sync (two syncs if a segment ends in the batch).
pub struct WriteBatch {
    ops: DiskOpBatch,
    /// The error, if laying out the batch failed.
    error: Option<io::Error>,
    answers: Vec<Answer>,
    weight: usize,
    /// The log's last id and purge mark once this batch is synced.
    last: Option<LogId>,
    purged: Option<LogId>,
    closes: bool,
    /// When the oldest entry of this batch was requested.
    oldest: Option<Instant>,
    /// The guard from `SyncWatch::batch_begins`. Dropping it ends the measurement of this batch.
    _watched: Option<Box<dyn Send + Sync>>,
}

enum Answer {
    Append(DoneCallback),
    Other(DoneCallback),
}

impl WriteBatch {
    /// Bytes to be written.
    pub fn bytes(&self) -> u64 {
        self.ops.bytes
    }

    pub fn entries(&self) -> usize {
        self.ops.entries
    }
}

pub struct LogWriter {
    pub(crate) shared: Arc<LogShared>,
    layout: FrameLayoutPlanner,
    /// Memory of the last batch, reused for the next one.
    recycled: Option<DiskOpBatch>,
    /// A moving average of the bytes of the batches that hold entries.
    batch_bytes: u64,
    /// How far the current segment was written after the last batch, in halves of the keeper's piece.
    half_pieces: u64,
    /// A batch is laid out, and its outcome is not reported yet.
    is_writing: bool,
    ended: bool,
}

impl LogWriter {
    pub(crate) fn new(shared: Arc<LogShared>, layout: FrameLayoutPlanner) -> Self {
        LogWriter {
            shared,
            layout,
            recycled: None,
            batch_bytes: 0,
            half_pieces: 0,
            is_writing: false,
            ended: false,
        }
    }

    /// Takes queued requests, up to the batch limits, and lays them out as one batch.
    pub fn next_batch(&mut self) -> WriterStep {
        if self.ended {
            return WriterStep::Closed;
        }
        let mut items = Vec::new();
        let mut weight = 0;
        {
            let mut state = self.shared.state.lock();
            if state.failed.is_some() {
                self.ended = true;
                return WriterStep::Closed;
            }
            self.layout.registers.hint(std::mem::take(&mut state.hints));
            let mut entries = 0;
            while let Some(item) = state.queue.front() {
                let (item_entries, item_weight) = measure(item);
                let options = &self.shared.options;
                if !items.is_empty()
                    && (entries + item_entries > options.batch_entries
                        || weight + item_weight > options.batch_bytes)
                {
                    break;
                }
                entries += item_entries;
                weight += item_weight;
                let item = state.queue.pop_front().expect("there is a front item");
                if matches!(
                    item,
                    WriterQueueItem::Truncate(_)
                        | WriterQueueItem::Purge(_)
                        | WriterQueueItem::Snapshot { .. }
                ) {
                    state.rewinds_queued -= 1;
                }
                items.push(item);
            }
            if items.is_empty() && !state.closing {
                return WriterStep::Idle;
            }
        }
        let closes = items.is_empty();
        let batch = self.lay_out(items, weight, closes);
        WriterStep::Write(batch)
    }

    /// Lays out a Mark frame, which proves that the last batch was synced. It has two copies, so it
    /// survives the loss of a block. Returns `None` if the log already ends with such a mark, or if
    /// a request has been queued in the meantime.
    pub fn prove_last_sync(&mut self) -> Option<WriteBatch> {
        if !self.layout.is_mark_due {
            return None;
        }
        {
            let mut state = self.shared.state.lock();
            if !state.queue.is_empty() || state.failed.is_some() || state.closing {
                return None;
            }
            self.layout.registers.hint(std::mem::take(&mut state.hints));
        }
        let mut batch = self.empty_batch(0);
        let laid_out = self.layout.mark(&mut batch.ops, SUB_IDLE);
        self.finish_batch(&mut batch, laid_out);
        Some(batch)
    }

    /// Performs the writes and syncs of a batch. Blocks for as long as the disk takes.
    pub fn perform(&self, batch: &WriteBatch) -> io::Result<()> {
        if let Some(error) = &batch.error {
            return Err(io::Error::new(error.kind(), error.to_string()));
        }
        let started = Instant::now();
        let mut syncing = Duration::ZERO;
        batch.ops.perform(|file| {
            let at = Instant::now();
            let result = match &self.shared.options.sync_watch {
                Some(watch) => watch.watch(&mut || file.sync()),
                None => file.sync(),
            };
            let took = at.elapsed();
            syncing += took;
            self.shared.metrics.sync_seconds.record(took.as_secs_f64());
            result
        })?;
        if !batch.ops.is_empty() {
            let writing = started.elapsed().saturating_sub(syncing);
            self.shared
                .metrics
                .write_seconds
                .record(writing.as_secs_f64());
        }
        Ok(())
    }

    /// Reports the outcome of a batch: either its entries are durable, or the log has failed
    /// permanently.
    pub fn report_synced_or_failed(&mut self, batch: WriteBatch, result: io::Result<()>) {
        self.is_writing = false;
        // After any failure, even one outside this batch, nothing may be reported as durable.
        let failed_before = self.shared.state.lock().failed.clone();
        let result = match failed_before {
            Some(why) => Err(io::Error::other(why.to_string())),
            None => result,
        };
        if let Err(error) = result {
            let why = error.to_string();
            tracing::error!(
                journal = &*self.shared.options.name,
                error = why,
                "writing a segment failed"
            );
            self.ended = true;
            self.shared.fail(&why);
            for answer in batch.answers {
                let (Answer::Append(done) | Answer::Other(done)) = answer;
                done(Err(failed_error(&why)));
            }
            return;
        }
        let WriteBatch {
            mut ops,
            answers,
            weight,
            last,
            purged,
            closes,
            oldest,
            ..
        } = batch;
        assert!(
            ops.ends_synced(),
            "an unsynced write would count as durable"
        );
        self.count(&ops);
        if ops.entries > 0 {
            self.batch_bytes =
                (self.batch_bytes * (AVERAGED_BATCHES - 1) + ops.bytes) / AVERAGED_BATCHES;
            let is_flooded = self.batch_bytes > self.shared.options.preallocate_batch_bytes;
            self.shared
                .keeper
                .is_flooded
                .store(is_flooded, Ordering::Relaxed);
        }
        if let Some(oldest) = oldest {
            self.shared
                .metrics
                .durable_seconds
                .record(oldest.elapsed().as_secs_f64());
        }
        let rotated = ops.rotations > 0;
        if !ops.effects.is_empty() {
            let mut index = self.shared.index.write();
            for effect in ops.effects.drain(..) {
                apply_effect(&mut index, effect);
            }
            index.set_written(purged, last);
        }
        let purge_moved = {
            let mut state = self.shared.state.lock();
            state.settle_durable(last);
            state.assert_invariants();
            let first = next_position(purged);
            let before = next_position(state.purged_durable);
            assert!(
                first >= before,
                "the log's first position must not go back: {first} after {before}"
            );
            let moved = state.purged_durable != purged;
            state.purged_durable = purged;
            let registers = &self.layout.registers;
            state.purged_chain = registers.outline.purged().zip(registers.chain_at_purge);
            moved
        };
        self.shared
            .queued_bytes
            .fetch_sub(weight, Ordering::Relaxed);
        if purge_moved || rotated || self.take_piece_due() {
            self.shared.keeper.wake();
        }
        let newest_append = answers
            .iter()
            .rposition(|answer| matches!(answer, Answer::Append(_)));
        for (i, answer) in answers.into_iter().enumerate() {
            match answer {
                Answer::Append(done) if Some(i) == newest_append => done(Ok(())),
                Answer::Append(_) => {}
                Answer::Other(done) => done(Ok(())),
            }
        }
        ops.recycle(KEEP_STAGED_BYTES);
        self.recycled = Some(ops);
        if closes {
            self.ended = true;
        }
    }

    fn lay_out(&mut self, items: Vec<WriterQueueItem>, weight: usize, closes: bool) -> WriteBatch {
        let mut batch = self.empty_batch(weight);
        batch.closes = closes;
        let mut oldest: Option<Instant> = None;
        let mut laid_out = Ok(());
        for item in items {
            // After a failure nothing more is laid out, but every caller must still get the error.
            let layout = laid_out.is_ok().then_some(&mut self.layout);
            let ops = &mut batch.ops;
            let step = match item {
                WriterQueueItem::Entries {
                    entries,
                    done,
                    requested,
                } => {
                    oldest.get_or_insert(requested);
                    batch.answers.push(Answer::Append(done));
                    layout.map(|layout| {
                        entries
                            .into_iter()
                            .try_for_each(|entry| layout.push(ops, entry))
                    })
                }
                WriterQueueItem::Vote { vote, done } => {
                    batch.answers.push(Answer::Other(done));
                    layout.map(|layout| layout.vote(ops, vote))
                }
                WriterQueueItem::Truncate(last) => layout.map(|layout| layout.truncate(ops, last)),
                WriterQueueItem::Purge(upto) => layout.map(|layout| layout.purge(ops, upto)),
                WriterQueueItem::Version(version) => {
                    layout.map(|layout| layout.version(ops, version))
                }
                WriterQueueItem::Snapshot {
                    version,
                    chain,
                    kept,
                    done,
                } => {
                    batch.answers.push(Answer::Other(done));
                    layout.map(|layout| layout.snapshot(ops, version, chain, kept))
                }
                WriterQueueItem::EndSegment(number) => {
                    layout.map(|layout| layout.end_segment(ops, number))
                }
                WriterQueueItem::Hints(hints) => layout.map(|layout| {
                    layout.registers.hint(hints);
                    Ok(())
                }),
                WriterQueueItem::Barrier(done) => {
                    batch.answers.push(Answer::Other(done));
                    None
                }
            };
            if let Some(Err(error)) = step {
                laid_out = Err(error);
            }
        }
        if laid_out.is_ok() {
            laid_out = if closes {
                self.layout.mark(&mut batch.ops, SUB_STOP)
            } else {
                self.layout.mark_batch_end(&mut batch.ops)
            };
        }
        batch.oldest = oldest;
        if let Some(oldest) = oldest {
            self.shared
                .metrics
                .queue_age_seconds
                .record(oldest.elapsed().as_secs_f64());
        }
        self.finish_batch(&mut batch, laid_out);
        batch
    }

    fn empty_batch(&mut self, weight: usize) -> WriteBatch {
        // The frames of this batch state that all earlier batches are synced.
        assert!(!self.is_writing, "the previous batch is not synced yet");
        self.is_writing = true;
        WriteBatch {
            ops: self.recycled.take().unwrap_or_default(),
            error: None,
            answers: Vec::new(),
            weight,
            last: None,
            purged: None,
            closes: false,
            oldest: None,
            _watched: self
                .shared
                .options
                .sync_watch
                .as_ref()
                .map(|watch| watch.batch_begins()),
        }
    }

    fn finish_batch(&mut self, batch: &mut WriteBatch, laid_out: io::Result<()>) {
        let finished = laid_out.and_then(|()| self.layout.finish(&mut batch.ops));
        batch.error = finished.err();
        batch.last = self.layout.registers.outline.last();
        batch.purged = self.layout.registers.outline.purged();
    }

    fn count(&self, ops: &DiskOpBatch) {
        let metrics = &self.shared.metrics;
        if ops.entries > 0 {
            metrics.batch_entries.record(ops.entries as f64);
            metrics.batch_bytes.record(ops.bytes as f64);
        }
        metrics.rotations.increment(u64::from(ops.rotations));
    }

    /// Whether the writer should wake the keeper after this batch, so that the keeper
    /// zeroes one more piece of the next segment. From a quarter of the current segment on, that is
    /// so each time that half a piece is written. The next segment is then ready at three quarters.
    ///
    /// But false while the keeper's last step has failed, because the keeper then retries on its own
    /// timer. Also false during a flood of large batches, in which nothing is preallocated.
    fn take_piece_due(&mut self) -> bool {
        let LogShared {
            options,
            preallocator,
            keeper,
            ..
        } = &*self.shared;
        let offset = self.layout.active.offset;
        let half_pieces = offset / (preallocator.piece_bytes() / 2);
        std::mem::replace(&mut self.half_pieces, half_pieces) != half_pieces
            && options.preallocates_at(offset)
            && !keeper.retries.load(Ordering::Relaxed)
            && !keeper.is_flooded.load(Ordering::Relaxed)
            && !preallocator.is_ready()
    }

    /// How long to wait for new requests before `LogWriter::on_idle` runs, which writes a mark and
    /// frees memory.
    pub(crate) fn idle_timeout(&self) -> Option<Duration> {
        let has_work = self.layout.is_mark_due || !self.shared.state.lock().ring.is_empty();
        has_work.then_some(IDLE_AFTER)
    }

    /// Runs when no request came within `LogWriter::idle_timeout`.
    pub(crate) fn on_idle(&mut self) -> Option<WriteBatch> {
        self.free_memory();
        self.prove_last_sync()
    }

    /// Frees the cache of recent entries (the ring) and the buffers of the last batch. Readers then
    /// read the recent entries from disk.
    fn free_memory(&mut self) {
        let mut state = self.shared.state.lock();
        if !state.queue.is_empty() {
            return;
        }
        let durable = state.durable.map(|id| id.position);
        state.ring.shrink(durable);
        state.queue.shrink_to_fit();
        drop(state);
        self.layout.shrink();
        self.recycled = None;
    }
}

fn measure(item: &WriterQueueItem) -> (usize, usize) {
    match item {
        WriterQueueItem::Entries { entries, .. } => {
            (entries.len(), entries.iter().map(LogEntry::weight).sum())
        }
        WriterQueueItem::Version(version) | WriterQueueItem::Snapshot { version, .. } => {
            (0, version.bytes.len())
        }
        _ => (0, 0),
    }
}
