//! The source files of `journal-log`, compiled with the locks of `shuttle` in the place of those of
//! `parking_lot`. This crate owns only those locks and the tests. It may not know anything above
//! the storage engine.
//!
//! `shuttle` decides at each lock which thread runs next, so `tests/schedules.rs` can try thousands
//! of interleavings, and replay one that fails. A Cargo feature of `journal-log` could swap the
//! locks too, but would swap them for every user of `journal-log` in the workspace. So this is a
//! crate of its own.

// Compile nothing in a test build of this crate, because the included files contain `journal-log`'s
// own tests. Those tests use real threads, on which these locks do not work.
#![cfg(not(any(test, doctest)))]

extern crate self as parking_lot;

mod locks;
pub use locks::{Condvar, Mutex, MutexGuard, RwLock};

// The rest repeats journal-server/log/src/lib.rs.
#[path = "../../../journal-server/log/src/disk/mod.rs"]
pub mod disk;
#[path = "../../../journal-server/log/src/format/mod.rs"]
mod format;
#[path = "../../../journal-server/log/src/fuzz.rs"]
pub mod fuzz;
#[path = "../../../journal-server/log/src/inspect/mod.rs"]
pub mod inspect;
#[path = "../../../journal-server/log/src/log.rs"]
mod log;
#[path = "../../../journal-server/log/src/metrics.rs"]
mod metrics;
#[path = "../../../journal-server/log/src/open.rs"]
mod open;
#[path = "../../../journal-server/log/src/read/mod.rs"]
pub(crate) mod read;
#[path = "../../../journal-server/log/src/recover/mod.rs"]
pub(crate) mod recover;
#[path = "../../../journal-server/log/src/repair/mod.rs"]
mod repair;
#[path = "../../../journal-server/log/src/shared/mod.rs"]
mod shared;
#[path = "../../../journal-server/log/src/types.rs"]
mod types;
#[path = "../../../journal-server/log/src/write/mod.rs"]
pub(crate) mod write;

pub use crate::metrics::METRICS;
pub use crate::read::scrub::{ScrubOutcome, Scrubber};
pub use crate::recover::LogRecoveryReport;
pub use crate::recover::replay::SegmentFinding;
pub use crate::repair::damaged::DamagedLog;
pub use crate::write::drive::{drive_writer, spawn_writer_thread};
pub use crate::write::keeper::{SegmentKeeper, drive_keeper, spawn_keeper_thread};
pub use crate::write::{LogWriter, WriteBatch, WriterStep};
pub use format::{FrameHeader, FrameKind, NUMBERS_END, is_segment};
pub use log::Log;
pub use open::{OpenedLog, open};
pub use types::{
    DoneCallback, EntryKind, EntryStamp, Error, Hole, LogEntry, LogId, LogOptions, OwnerIds,
    ReplicatedStateRecord, RingBudget, SyncWatch, Vote, WriterNameTable, chain_next,
};
