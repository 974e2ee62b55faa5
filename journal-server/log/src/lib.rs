//! The storage engine: one journal's log (WAL) as a single ordered stream of checksummed frames in
//! numbered segment files. This crate owns these files and their format. It may not know openraft,
//! the network, or what a payload means.
//!
//! [`open`] runs crash recovery and returns three things. The [`Log`] is a handle that queues
//! changes and reads entries; it can be cloned freely. The [`Writer`] writes and syncs the queued
//! changes, and one thread or task must drive it. The [`Keeper`] preallocates and deletes files in
//! the background.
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
pub use crate::read::scrub::{Scrubbed, Scrubber};
pub use crate::recover::Report;
pub use crate::recover::replay::Finding;
pub use crate::repair::damaged::Damaged;
pub use crate::write::drive::{drive_writer, spawn_writer_thread};
pub use crate::write::keeper::{Keeper, drive_keeper, spawn_keeper_thread};
pub use crate::write::{Step, WriteBatch, Writer};
pub use format::{FrameHeader, FrameKind, NUMBERS_END, is_segment};
pub use log::Log;
pub use open::{Opened, open};
pub use types::{
    Done, Error, Hole, Ids, Kind, LogEntry, LogId, Options, PurgedSegments, RingBudget,
    SegmentFile, Stamp, SyncWatch, Version, Vote, WriterTable, chain_next,
};
