//! The storage engine: one journal's log (WAL) as a single ordered stream of checksummed frames in
//! numbered segment files. This crate owns these files and their format. It may not know openraft,
//! the network, or what a payload means.
//!
//! [`open`] runs crash recovery and returns three things. The [`Log`] is a handle that queues
//! changes and reads entries; it can be cloned freely. The [`LogWriter`] writes and syncs the
//! queued changes, and one thread or task must drive it. The [`SegmentKeeper`] preallocates and
//! deletes files in the background.
//!
//! Each module imports only from the modules to its left: `types`, `disk` ← `format` ← `shared` ←
//! `write` ← `recover` ← `repair` ← `read` ← `log` ← `open`.

pub mod disk;
mod format;
#[cfg(feature = "testing")]
pub mod fuzz;
pub mod inspect;
mod log;
mod metrics;
mod open;
pub(crate) mod read;
pub(crate) mod recover;
mod repair;
mod shared;
mod types;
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
    PurgedSegmentTaker, ReplicatedStateRecord, RingBudget, SegmentFileInfo, SyncWatch, Vote,
    WriterNameTable, chain_next,
};
