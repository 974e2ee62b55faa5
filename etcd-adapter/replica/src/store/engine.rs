//! The interface of a storage engine, and its errors.

use std::sync::Arc;

use bytes::Bytes;

use super::regions::row_bytes;
use super::sweep::{IndexedRows, SweepState};
use etcd_state::command::wire::MalformedBytes;
use etcd_state::mvcc::{Key, MvccState, Revision, Row, RowRef, UnusableState, VersionId};

/// A failure of the store. The process must end. [`StoreError::is_damage`] tells whether the store
/// should be deleted and filled anew.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("the store's engine failed: {0}")]
    Engine(String),
    /// An I/O error while the engine opened its files. This includes the case that the store is
    /// still open elsewhere, so that its files are locked.
    #[error("the store's files cannot be opened: {0}")]
    Open(String),
    #[error("the store's files cannot be changed: {0}")]
    Files(#[from] std::io::Error),
    /// The file that holds the served position cannot be written. The engine is not involved.
    #[error("the served position cannot be saved: {0}")]
    ServedPosition(std::io::Error),
    #[error("the store's files are damaged: {0}")]
    Damaged(String),
    #[error("the row {0} is missing")]
    Missing(VersionId),
    #[error("the row {at} is malformed: {why}")]
    Row { at: VersionId, why: MalformedBytes },
    #[error("a record is malformed: {0}")]
    Record(MalformedBytes),
    #[error(transparent)]
    Unusable(#[from] UnusableState),
}

impl StoreError {
    /// Whether the stored data is wrong (corruption), rather than a read or write having failed.
    pub fn is_damage(&self) -> bool {
        !matches!(
            self,
            StoreError::Engine(_)
                | StoreError::Open(_)
                | StoreError::Files(_)
                | StoreError::ServedPosition(_)
        )
    }
}

/// Maximum number of keys that are visited under one hold of the index lock. Small, because apply
/// waits for that lock.
const KEYS_AT_ONCE: usize = 256;

impl IndexedRows for parking_lot::RwLock<MvccState> {
    fn each(&self, visitor: &mut dyn FnMut(VersionId, u64)) {
        let mut versions = Vec::new();
        let mut next = Some(Key::from([]));
        while let Some(from) = next {
            // With a floor of 0, the content includes the compacted versions that are not forgotten
            // yet.
            next = self.read().index().content(
                &from,
                0,
                VersionId::end_of(Revision::MAX),
                KEYS_AT_ONCE,
                &mut |key, it| {
                    versions.push((it.at, row_bytes(key.len(), it.size as usize)));
                },
            );
            versions
                .drain(..)
                .for_each(|(at, bytes)| visitor(at, bytes));
        }
    }
}

/// A snapshot of the engine's content, which later writes and compactions do not change.
pub trait EngineSnapshot: Send {
    fn records(&mut self) -> Result<Vec<(Vec<u8>, Bytes)>, StoreError>;
    /// The next rows in their order, at most `rows_max` and of about `bytes_max` bytes. Empty after
    /// the last row.
    fn rows(&mut self, rows_max: usize, bytes_max: usize) -> Result<Vec<Row>, StoreError>;
}

/// A change to `meta`, the table of records: the key of a record, and its new content. `None`
/// deletes the record.
pub type MetaChange = (Vec<u8>, Option<Vec<u8>>);

/// One storage engine. All methods may be called from any thread, but only one thread writes at a
/// time.
pub(super) trait StorageEngine: Send + Sync {
    fn write(&self, rows: &[Row], records: &[MetaChange]) -> Result<(), StoreError>;
    /// Bulk load: writes `rows`, which must be sorted by place and come after all stored rows.
    fn append(&self, rows: Vec<Row>) -> Result<(), StoreError> {
        self.write(&rows, &[])
    }
    /// Calls `visitor(i, row)` with the row at `places[i]`, for each `i`, in any order. A missing
    /// row is an error. Before an error, `visitor` may have been called for some of the rows.
    fn visit(
        &self,
        places: &[VersionId],
        visitor: &mut dyn FnMut(usize, RowRef<'_>),
    ) -> Result<(), StoreError>;
    fn scan(
        &self,
        from: VersionId,
        to: VersionId,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Row>, StoreError>;
    /// How many threads may share one long read. With 1, no thread is started for a read, as the
    /// simulation requires.
    fn read_threads(&self) -> usize {
        1
    }
    fn records(&self) -> Result<Vec<(Vec<u8>, Bytes)>, StoreError>;
    /// Takes a snapshot, which lasts until the returned value is dropped. The caller must ensure
    /// that nothing is written during the call.
    fn hold(self: Arc<Self>) -> Result<Box<dyn EngineSnapshot>, StoreError>;
    /// The record as it would be found after a crash of this process.
    fn flushed_record(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError>;
    fn flush(&self) -> Result<(), StoreError>;
    fn flush_slowly(&self) -> Result<(), StoreError> {
        self.flush()
    }
    fn unflushed_bytes(&self) -> u64;
    /// Does at most one merge of small files. An engine without files has nothing to do.
    fn merge_files(&self) -> Result<(), StoreError> {
        Ok(())
    }
    /// Tells the engine that the index is attached to the store, so the engine may drop rows from
    /// now on.
    fn attached(&self);
    /// A sweep drops obsolete rows by compacting one range of revisions (a piece) at a time.
    /// Returns where the piece that begins at `from` should end, so that it is small enough for one
    /// compaction. The result is at most `end`.
    fn piece_end(&self, from: Revision, end: Revision) -> Revision;
    /// Drops those rows of `[from, to)` that `sweeps` allows to be dropped. Returns `false` if the
    /// compaction failed, for example for lack of space; the rows are still there then.
    fn compact(
        &self,
        from: VersionId,
        to: VersionId,
        sweeps: &SweepState,
    ) -> Result<bool, StoreError>;
    /// See [`Store::set_urgent`](super::Store::set_urgent). An engine without files has no pace.
    fn set_urgent(&self, _is_urgent: bool) {}
}
