//! The interface of a storage engine, and its errors.

use std::sync::Arc;

use bytes::Bytes;

use super::sweep::Sweeps;
use etcd_state::command::wire::Malformed;
use etcd_state::mvcc::{At, Key, Revision, Row, RowRef, State, Unusable};

/// A failure of the store. The process must end. [`StoreError::is_damage`] tells whether the store should be deleted
/// and filled anew.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("the store's engine failed: {0}")]
    Engine(String),
    /// An I/O error while the engine opened its files. A store that another user still holds is reported this way.
    #[error("the store's files cannot be opened: {0}")]
    Open(String),
    #[error("the store's files cannot be changed: {0}")]
    Files(#[from] std::io::Error),
    #[error("the store's files are damaged: {0}")]
    Damaged(String),
    #[error("the row {0} is missing")]
    Missing(At),
    #[error("the row {at} is malformed: {why}")]
    Row { at: At, why: Malformed },
    #[error("a record is malformed: {0}")]
    Record(Malformed),
    #[error(transparent)]
    Unusable(#[from] Unusable),
}

impl StoreError {
    /// Whether the stored data is wrong (corruption), rather than a read or write having failed.
    pub fn is_damage(&self) -> bool {
        !matches!(self, StoreError::Engine(_) | StoreError::Open(_) | StoreError::Files(_))
    }
}

/// Maximum number of keys that are visited under one hold of the index lock. Small, because apply waits for that
/// lock.
const KEYS_AT_ONCE: usize = 256;

/// The store's view of the index: which rows must not be dropped.
pub trait KnownRows: Send + Sync {
    /// The places (revision and sub-revision) of all versions in the index up to `floor`, in any order. This set never
    /// grows, because versions are only added at newer places.
    fn known(&self, floor: Revision) -> Vec<At>;
}

impl KnownRows for parking_lot::RwLock<State> {
    fn known(&self, floor: Revision) -> Vec<At> {
        let mut places = Vec::new();
        let mut next = Some(Key::from([]));
        while let Some(from) = next {
            next = self.read().index().known(&from, floor, KEYS_AT_ONCE, &mut places);
        }
        places
    }
}

/// A snapshot of the engine's content, which later writes and compactions do not change.
pub trait EngineSnapshot: Send {
    fn records(&mut self) -> Result<Vec<(Vec<u8>, Bytes)>, StoreError>;
    /// The next rows in their order, at most `rows_max` and of about `bytes_max` bytes. Empty after the last row.
    fn rows(&mut self, rows_max: usize, bytes_max: usize) -> Result<Vec<Row>, StoreError>;
}

/// The key of a record in `meta`, and its new content. `None` deletes it.
pub type Record = (Vec<u8>, Option<Vec<u8>>);

/// One storage engine. All methods may be called from any thread, but only one thread writes at a time.
pub(super) trait Engine: Send + Sync {
    fn write(&self, rows: &[Row], records: &[Record]) -> Result<(), StoreError>;
    /// Writes rows that come after all others, in their order (bulk load).
    fn append(&self, rows: Vec<Row>) -> Result<(), StoreError> {
        self.write(&rows, &[])
    }
    /// Calls `visitor` with the row at each of these places and the index of the place, in any order. All rows must be
    /// there. Before an error, `visitor` may have been called for some of them.
    fn visit(&self, places: &[At], visitor: &mut dyn FnMut(usize, RowRef<'_>)) -> Result<(), StoreError>;
    fn scan(&self, from: At, to: At, rows_max: usize, bytes_max: usize) -> Result<Vec<Row>, StoreError>;
    fn records(&self) -> Result<Vec<(Vec<u8>, Bytes)>, StoreError>;
    /// Takes a snapshot, which lasts until the returned value is dropped. Nothing is written during the call.
    fn hold(self: Arc<Self>) -> Result<Box<dyn EngineSnapshot>, StoreError>;
    /// The record as it would be found after a crash of this process.
    fn flushed_record(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;
    fn flush(&self) -> Result<(), StoreError>;
    fn unflushed_bytes(&self) -> u64;
    /// Allows the engine to drop rows from now on.
    fn attached(&self);
    /// Chooses the end of the sweep's piece that begins at `from`, so that the piece can be compacted in one call. The
    /// result is at most `end`.
    fn piece_end(&self, from: Revision, end: Revision) -> Revision;
    /// Drops those rows of `[from, to)` that `sweeps` allows to be dropped. Returns `false` if the compaction failed,
    /// for example for lack of space; the rows are still there then.
    fn compact(&self, from: At, to: At, sweeps: &Sweeps) -> Result<bool, StoreError>;
}
