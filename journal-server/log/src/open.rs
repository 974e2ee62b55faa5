//! Opens a log: runs crash recovery, then builds the log, its writer and its keeper. If recovery
//! finds damage, returns a [`DamagedLog`] instead, which waits for repair.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{Condvar, Mutex, RwLock};
use tokio::sync::{Notify, watch};

use crate::disk::Fs;
use crate::format::SUB_INCARNATION;
use crate::log::Log;
use crate::metrics::LogMetrics;
use crate::read::chain_at;
use crate::recover::continuation::{LogOpenContext, WriterContinuation};
use crate::recover::replay::SegmentReplayer;
use crate::recover::{LogRecoveryReport, recover};
use crate::repair::damaged::DamagedLog;
use crate::shared::preallocated::PreallocatedSegment;
use crate::shared::ring::EntryRing;
use crate::shared::{KeeperWakeup, LockedLogState, LogShared};
use crate::types::{Error, LogOptions, OwnerIds};
use crate::write::LogWriter;
use crate::write::keeper::SegmentKeeper;
use crate::write::layout::FrameLayoutPlanner;
use crate::write::ops::DiskOpBatch;

/// An opened journal: ready, or damaged and in need of repair from its peers.
#[expect(clippy::large_enum_variant, reason = "a journal is opened once")]
pub enum OpenedLog {
    Ready {
        log: Log,
        writer: LogWriter,
        keeper: SegmentKeeper,
        report: LogRecoveryReport,
    },
    Damaged(DamagedLog),
}

/// Opens the journal in `dir`. Creates it if it does not exist and [`LogOptions::create`] allows
/// that.
pub fn open(
    fs: Arc<dyn Fs>,
    dir: &Path,
    ids: OwnerIds,
    options: LogOptions,
) -> Result<OpenedLog, Error> {
    open_at(LogOpenContext {
        fs,
        dir: dir.to_owned(),
        ids,
        options,
        repaired: 0,
    })
}

fn open_at(location: LogOpenContext) -> Result<OpenedLog, Error> {
    let (replay, unused) = recover(&location)?;
    if !replay.open_holes.is_empty() || replay.state_lost {
        return Ok(OpenedLog::Damaged(DamagedLog::new(
            location, replay, unused,
        )));
    }
    start(location, replay, unused)
}

impl DamagedLog {
    /// Runs crash recovery again, and opens the log.
    pub fn reopen(self) -> Result<OpenedLog, Error> {
        open_at(self.location)
    }
}

/// Writes the start of a new incarnation to disk, and builds the log.
fn start(
    location: LogOpenContext,
    mut replay: SegmentReplayer,
    unused: Option<(u64, PreallocatedSegment)>,
) -> Result<OpenedLog, Error> {
    let recovered: Arc<OnceLock<Weak<LogShared>>> = Arc::default();
    let lookup = {
        let recovered = recovered.clone();
        Box::new(
            move |position| match recovered.get().and_then(Weak::upgrade) {
                Some(shared) => chain_at(&shared, position),
                None => Err(Error::Refused {
                    why: "the journal is still being opened".into(),
                }),
            },
        )
    };
    let mut continuation = WriterContinuation::on(&location, &mut replay, unused, lookup, true);
    // Begin the new incarnation with a State frame. (If `opened` is true, a new segment was just
    // begun, and already starts with such a frame.) The frame records the recovered state, so the
    // next recovery cannot bring back what this recovery has dropped. The frame also proves that
    // all earlier frames were synced.
    let begin_incarnation =
        |layout: &mut FrameLayoutPlanner, ops: &mut DiskOpBatch, opened: bool| {
            if opened {
                Ok(())
            } else {
                layout.state(ops, SUB_INCARNATION)
            }
        };
    continuation
        .write(begin_incarnation)
        .map_err(location.writing())?;
    let WriterContinuation {
        layout,
        preallocator,
        mut index,
        ..
    } = continuation;
    index.set_written(
        layout.registers.outline.purged(),
        layout.registers.outline.last(),
    );

    let registers = &layout.registers;
    let last = registers.outline.last();
    let state = LockedLogState {
        outline: registers.outline.clone(),
        vote: registers.vote,
        versions: registers.versions.clone(),
        hints: Default::default(),
        queue: Default::default(),
        rewinds_queued: 0,
        ring: EntryRing::new(
            location.options.ring_bytes,
            location.options.ring_budget.clone(),
        ),
        durable: last,
        written: last,
        purged_durable: registers.outline.purged(),
        purged_chain: registers.outline.purged().zip(registers.chain_at_purge),
        reported_chains: VecDeque::new(),
        recovered_commit: registers.committed,
        recovered_applied: registers.applied,
        failed: None,
        closing: false,
        parked: false,
    };
    let report = replay.report;
    let shared = Arc::new(LogShared {
        ids: location.ids,
        metrics: LogMetrics::new(&location.ids, &location.options),
        options: location.options,
        state: Mutex::new(state),
        wake: Condvar::new(),
        notify: Notify::new(),
        index: RwLock::new(index),
        preallocator,
        queued_bytes: Default::default(),
        keeper: KeeperWakeup::default(),
        holes: Mutex::default(),
        has_failed: watch::Sender::new(false),
        patching: Mutex::default(),
        holes_count: watch::Sender::new(0),
        repaired: AtomicU64::new(location.repaired),
    });
    shared.metrics.torn_frames.increment(report.torn_frames);
    shared
        .metrics
        .damaged_frames
        .increment(report.damaged_frames);
    // `set` cannot fail, because this is the only place that sets the cell.
    let _ = recovered.set(Arc::downgrade(&shared));
    let log = Log {
        shared: shared.clone(),
    };
    let keeper = SegmentKeeper::new(shared.clone());
    Ok(OpenedLog::Ready {
        log,
        writer: LogWriter::new(shared, layout),
        keeper,
        report,
    })
}
