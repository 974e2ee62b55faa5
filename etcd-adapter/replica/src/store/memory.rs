//! The in-memory engine: two ordered maps. It is made for simulation, so it starts no thread, and
//! it can undo the writes that a crash would lose.

use std::collections::{BTreeMap, btree_map};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;

use super::engine::{EngineSnapshot, MetaChange, StorageEngine, StoreError};
use super::sweep::SweepState;
use etcd_state::mvcc::{Revision, Row, RowRef, VersionId};

/// A sweep drops obsolete rows one piece at a time. A piece has at most this many rows, because all
/// reads and writes wait while it is swept. A single revision with more rows is still one piece.
const PIECE_ROWS: usize = 1 << 16;

/// A store's content in memory.
#[derive(Debug, Default)]
pub struct MemoryEngine {
    content: RwLock<Content>,
}

#[derive(Debug, Default)]
struct Content {
    log: BTreeMap<VersionId, Row>,
    meta: BTreeMap<Vec<u8>, Bytes>,
    /// How to undo what was written since the last flush, oldest first.
    undo: Vec<Undo>,
    unflushed_bytes: u64,
}

#[derive(Debug, Clone)]
enum Undo {
    Row(VersionId),
    Record(Vec<u8>, Option<Bytes>),
}

impl MemoryEngine {
    pub fn new() -> MemoryEngine {
        MemoryEngine::default()
    }

    /// Simulates a crash of the process: undoes what was not flushed.
    pub fn crash(&self) {
        let mut content = self.content.write();
        while let Some(undo) = content.undo.pop() {
            match undo {
                Undo::Row(at) => drop(content.log.remove(&at)),
                Undo::Record(key, Some(value)) => drop(content.meta.insert(key, value)),
                Undo::Record(key, None) => drop(content.meta.remove(&key)),
            }
        }
        content.unflushed_bytes = 0;
    }

    /// An independent copy of the content.
    pub fn copy(&self) -> MemoryEngine {
        let content = self.content.read();
        let content = Content {
            log: content.log.clone(),
            meta: content.meta.clone(),
            undo: content.undo.clone(),
            unflushed_bytes: content.unflushed_bytes,
        };
        MemoryEngine {
            content: RwLock::new(content),
        }
    }

    /// Simulates a fault: removes a row, even if the index still refers to it.
    pub fn lose(&self, at: VersionId) {
        self.content.write().log.remove(&at);
    }

    /// Blocks all reads and writes until the returned value is dropped.
    pub fn stall(&self) -> impl Drop + '_ {
        self.content.write()
    }

    /// Number of rows, including those that the index has forgotten.
    pub fn len(&self) -> usize {
        self.content.read().log.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl StorageEngine for MemoryEngine {
    fn write(&self, rows: &[Row], records: &[MetaChange]) -> Result<(), StoreError> {
        let mut content = self.content.write();
        for row in rows {
            content.unflushed_bytes += (row.key.len() + row.value.len()) as u64;
            content.undo.push(Undo::Row(row.at));
            content.log.insert(row.at, row.clone());
        }
        for (key, value) in records {
            let before = match value {
                Some(value) => content
                    .meta
                    .insert(key.clone(), Bytes::copy_from_slice(value)),
                None => content.meta.remove(key),
            };
            content.undo.push(Undo::Record(key.clone(), before));
        }
        Ok(())
    }

    fn visit(
        &self,
        places: &[VersionId],
        visitor: &mut dyn FnMut(usize, RowRef<'_>),
    ) -> Result<(), StoreError> {
        let content = self.content.read();
        for (i, at) in places.iter().enumerate() {
            let Row {
                key,
                value,
                create,
                version,
                lease,
                ..
            } = content.log.get(at).ok_or(StoreError::Missing(*at))?;
            visitor(
                i,
                RowRef {
                    key,
                    value,
                    create: *create,
                    version: *version,
                    lease: *lease,
                },
            );
        }
        Ok(())
    }

    fn scan(
        &self,
        from: VersionId,
        to: VersionId,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Row>, StoreError> {
        let content = self.content.read();
        let mut rows = Vec::new();
        let mut bytes = 0;
        if from < to {
            for row in content.log.range(from..to).map(|(_, row)| row) {
                if !rows.is_empty() && (rows.len() >= rows_max || bytes >= bytes_max) {
                    break;
                }
                bytes += row.key.len() + row.value.len();
                rows.push(row.clone());
            }
        }
        Ok(rows)
    }

    fn records(&self) -> Result<Vec<(Vec<u8>, Bytes)>, StoreError> {
        Ok(self
            .content
            .read()
            .meta
            .iter()
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect())
    }

    fn hold(self: Arc<Self>) -> Result<Box<dyn EngineSnapshot>, StoreError> {
        let rows = self.content.read().log.clone().into_values();
        Ok(Box::new(MemorySnapshot {
            records: self.records()?,
            rows,
        }))
    }

    fn flushed_record(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let content = self.content.read();
        // The oldest `Undo` of a key holds the value from before its first unflushed write, which
        // is the flushed value. If the key has no `Undo`, its present value is flushed.
        let undone = content.undo.iter().find_map(|undo| match undo {
            Undo::Record(other, before) if other == key => Some(before.clone()),
            _ => None,
        });
        Ok(undone.unwrap_or_else(|| content.meta.get(key).cloned()))
    }

    fn flush(&self) -> Result<(), StoreError> {
        let mut content = self.content.write();
        content.undo.clear();
        content.unflushed_bytes = 0;
        Ok(())
    }

    fn unflushed_bytes(&self) -> u64 {
        self.content.read().unflushed_bytes
    }

    fn attached(&self) {}

    fn piece_end(&self, from: Revision, end: Revision) -> Revision {
        let content = self.content.read();
        let next = content
            .log
            .range(VersionId::start_of(from)..VersionId::start_of(end))
            .nth(PIECE_ROWS);
        next.map_or(end, |(at, _)| at.main.max(from + 1))
    }

    fn compact(
        &self,
        from: VersionId,
        to: VersionId,
        sweeps: &SweepState,
    ) -> Result<bool, StoreError> {
        let mut content = self.content.write();
        let rows = content.log.range(from..to);
        let dropped: Vec<VersionId> = rows
            .filter(|(at, row)| sweeps.may_drop(**at, row.is_tombstone()))
            .map(|(at, _)| *at)
            .collect();
        for at in dropped {
            content.log.remove(&at);
        }
        Ok(true)
    }
}

/// A snapshot of the maps. It is a copy, because the maps change.
struct MemorySnapshot {
    records: Vec<(Vec<u8>, Bytes)>,
    rows: btree_map::IntoValues<VersionId, Row>,
}

impl EngineSnapshot for MemorySnapshot {
    fn records(&mut self) -> Result<Vec<(Vec<u8>, Bytes)>, StoreError> {
        Ok(self.records.clone())
    }

    fn rows(&mut self, rows_max: usize, bytes_max: usize) -> Result<Vec<Row>, StoreError> {
        let mut rows = Vec::new();
        let mut bytes = 0;
        while rows.len() < rows_max && bytes < bytes_max {
            let Some(row) = self.rows.next() else { break };
            bytes += row.key.len() + row.value.len();
            rows.push(row);
        }
        Ok(rows)
    }
}
