//! The adapter's store (MVCC storage) has two tables. `log` holds the versions of all keys by their
//! place (revision and sub-revision). `meta` holds the records of the state: leases, members and
//! everything else that has no revisions.
//!
//! A batch holds the rows and records that some entries changed. It takes effect when its records
//! are written. They are written atomically, and never before the rows. The journal serves as the
//! write-ahead log: when the process dies, the writes that were not flushed are lost, and the
//! entries are replayed from the journal. The lost writes are always the most recent ones, and
//! `log` and `meta` are cut at the same point. If a batch's rows survive without its records, the
//! rows lie above the revision in `meta`, so loading ignores them, and the replay writes them
//! again.
//!
//! The index, which is in memory, lists the places of each key's versions. Values are read by
//! place, so the store must hold every version that the index knows. At a restart, the index is
//! rebuilt from `log`.
//!
//! Rows that the index no longer knows are dropped when the engine compacts. A tombstone is kept
//! until a full sweep (a compaction of `log` from its start) has dropped the older versions of its
//! key, because a rebuilt index would otherwise contain the deleted key again ([`Store::sweep`]).
//!
//! This module is the only place that calls RocksDB. A store error ends the process, and never
//! becomes the result of a command.

mod engine;
#[cfg(test)]
mod exit_tests;
mod load;
mod memory;
mod merge;
mod pace;
mod rate_limiter;
mod regions;
mod rocks;
mod row;
mod sweep;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use proto::Position;

pub use engine::{EngineSnapshot, StoreError};
pub use memory::MemoryEngine;
pub use regions::{SweepDepth, row_bytes};
pub use rocks::{RocksEngine, RocksOptions};
pub use sweep::IndexedRows;

use crate::divergence::history::ReplayDispute;
use engine::{MetaChange, StorageEngine};
use etcd_state::command::wire::{FieldReader, MalformedBytes, put_uint};
use etcd_state::mvcc::{
    MetaKey, MvccState, Revision, Row, RowRef, StateRestorer, ValueLost, ValueReader, VersionId,
};
use regions::GarbageRevisionRegions;
use sweep::SweepState;

/// Which journal a store was filled from, and up to which entry. Both are checked when the store is
/// reopened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreJournalPosition {
    /// The hash that identifies the journal: [`crate::boot::journal_key`].
    pub journal: u64,
    /// The position of the last entry applied.
    pub entry: Position,
    /// The checksum of that entry's payload.
    pub checksum: u32,
    /// Set if the store was filled by a disputed replay: one whose state differs from the state
    /// that most adapters reported for the same entries. Holds the positions between which the
    /// difference began.
    pub dispute: Option<ReplayDispute>,
}

/// The position and compact revision that the store would have after a crash of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flushed {
    /// The next position to apply.
    pub applied: Position,
    pub compact_revision: Revision,
}

/// Maximum number of rows in one write. Limited because readers may have to wait for a write.
const PART_ROWS: usize = 10_000;

/// Key of the record in `meta` that holds the [`StoreJournalPosition`]. All other records belong to
/// the replicated [`MvccState`].
const ORIGIN: &[u8] = b"j";

/// The store of one adapter, on either engine. Clones share it.
#[derive(Clone)]
pub struct Store {
    engine: Arc<dyn StorageEngine>,
    sweeps: Arc<SweepState>,
}

/// The changes of some entries that are not written yet (a write batch).
#[derive(Debug, Default)]
pub struct StoreBatch {
    rows: Vec<Row>,
    /// Total length of keys and values.
    bytes: usize,
    /// The records that these entries changed.
    dirty: BTreeSet<MetaKey>,
}

/// A batch, encoded for the engine. Its records show the state after the batch's last entry.
#[derive(Debug)]
pub struct EncodedBatch {
    rows: Vec<Row>,
    records: Vec<MetaChange>,
}

/// The part of a batch that goes into one write to the engine.
#[derive(Clone, Copy, Debug)]
pub struct Part<'a> {
    pub rows: &'a [Row],
    records: &'a [MetaChange],
}

impl StoreBatch {
    /// A batch that has no rows and only writes these records. Their content is taken from the
    /// state in [`StoreBatch::seal`].
    pub fn of_records(records: BTreeSet<MetaKey>) -> StoreBatch {
        StoreBatch {
            dirty: records,
            ..StoreBatch::default()
        }
    }

    /// Adds the changes of one entry, and the records that it changed. Entries must be added in
    /// their order.
    pub fn add(&mut self, changes: Vec<Row>, dirty: &BTreeSet<MetaKey>) {
        if let (Some(last), Some(next)) = (self.rows.last(), changes.first()) {
            debug_assert!(last.at < next.at, "entries are added in their order");
        }
        self.bytes += changes
            .iter()
            .map(|row| row.key.len() + row.value.len())
            .sum::<usize>();
        if self.rows.is_empty() {
            self.rows = changes;
        } else {
            self.rows.extend(changes);
        }
        self.dirty.extend(dirty);
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.dirty.is_empty()
    }

    /// Approximate size of the batch in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Encodes the batch. `state` must be the state right after the batch's last entry.
    pub fn seal(self, state: &MvccState, origin: StoreJournalPosition) -> EncodedBatch {
        debug_assert!(state.is_whole(), "a batch ends between two entries");
        let keys = self.dirty.into_iter().chain([MetaKey::Scalars]);
        let mut records: Vec<_> = keys
            .map(|key| (key.to_bytes(), state.record(key)))
            .collect();
        records.push((ORIGIN.to_vec(), Some(origin_record(origin))));
        EncodedBatch {
            rows: self.rows,
            records,
        }
    }
}

impl EncodedBatch {
    /// Splits the batch into parts to be written in order. The records are in the last part.
    pub fn parts(&self) -> impl Iterator<Item = Part<'_>> {
        let first = self.rows.len().saturating_sub(1) / PART_ROWS * PART_ROWS;
        let (first, last) = self.rows.split_at(first);
        let first = first
            .chunks(PART_ROWS)
            .map(|rows| Part { rows, records: &[] });
        first.chain([Part {
            rows: last,
            records: &self.records,
        }])
    }

    pub fn into_rows(self) -> Vec<Row> {
        self.rows
    }
}

impl Store {
    /// A store in memory: for simulation, tests and ephemeral adapters.
    pub fn memory(engine: Arc<MemoryEngine>) -> Store {
        Store {
            sweeps: Arc::new(SweepState::default()),
            engine,
        }
    }

    /// A store in a directory, which should be on tmpfs.
    pub fn rocks(dir: &std::path::Path, options: &RocksOptions) -> Result<Store, StoreError> {
        let sweeps = Arc::new(SweepState::default());
        Ok(Store {
            engine: Arc::new(RocksEngine::open(dir, options, sweeps.clone())?),
            sweeps,
        })
    }

    /// A store in a directory that no adapter uses. Nothing there is changed.
    pub fn rocks_read_only(dir: &std::path::Path) -> Result<Store, StoreError> {
        Ok(Store {
            engine: Arc::new(RocksEngine::open_read_only(dir)?),
            sweeps: Arc::new(SweepState::default()),
        })
    }

    /// Rebuilds the state that was last flushed (or last written, if this process wrote it). `None`
    /// if the store is empty.
    pub fn load(&self) -> Result<Option<(StoreJournalPosition, MvccState)>, StoreError> {
        let records = self.engine.records()?;
        if records.is_empty() {
            return Ok(None);
        }
        let (origin, records) = read_records(records)?;
        let mut restore = StateRestorer::new();
        for (key, value) in records {
            restore.record(key, value)?;
        }
        // Skip the rows above the revision that the records name. They belong to a batch whose
        // records were lost, so that batch never took effect.
        let pieces = load::pieces(&*self.engine, restore.revision());
        let mut regions = GarbageRevisionRegions::default();
        load::each_version(
            &*self.engine,
            &pieces,
            self.read_threads(),
            |key, version| {
                regions.count_row(
                    version.at.main,
                    row_bytes(key.len(), version.size as usize),
                    version.is_tombstone(),
                );
                Ok(restore.version(key, version)?)
            },
        )?;
        self.sweeps.loaded(regions);
        Ok(Some((origin, restore.finish()?)))
    }

    /// Lets the engine drop what `index` no longer knows. Before this call the engine drops
    /// nothing, because only the fully rebuilt index can tell which rows are still needed.
    pub fn attach(&self, index: Arc<dyn IndexedRows>) {
        self.sweeps.attach(index);
        self.engine.attached();
    }

    /// Writes all parts of a batch.
    pub fn write(&self, sealed: &EncodedBatch) -> Result<(), StoreError> {
        sealed.parts().try_for_each(|part| self.write_part(part))
    }

    /// Writes a part of a batch atomically. Do not hold the state's lock meanwhile, because a write
    /// may have to wait for a compaction.
    pub fn write_part(&self, part: Part<'_>) -> Result<(), StoreError> {
        self.sweeps.written(part.rows);
        self.engine.write(part.rows, part.records)
    }

    /// Writes rows in bulk. They must be sorted by place, and come after all stored rows. Only for
    /// a store that is not in use yet.
    pub fn append(&self, rows: Vec<Row>) -> Result<(), StoreError> {
        self.sweeps.written(&rows);
        if rows.is_empty() {
            Ok(())
        } else {
            self.engine.append(rows)
        }
    }

    /// The rows at these places, in this order. All of them must be there.
    pub fn rows(&self, places: &[VersionId]) -> Result<Vec<Row>, StoreError> {
        let mut rows = vec![None; places.len()];
        self.visit(places, &mut |i, row| rows[i] = Some(row.to_row(places[i])))?;
        Ok(rows.into_iter().flatten().collect())
    }

    /// Calls `visitor(i, row)` with the row at `places[i]`, for each `i`, in any order and without
    /// copying. All of the rows must be there.
    pub fn visit(
        &self,
        places: &[VersionId],
        visitor: &mut dyn FnMut(usize, RowRef<'_>),
    ) -> Result<(), StoreError> {
        self.engine.visit(places, visitor)
    }

    /// The first rows of `[from, to)`, in order. Stops at `rows_max` rows or about `bytes_max`
    /// bytes, but returns at least one row if there is any. At or above the compact revision no row
    /// is missing; below it, the result lacks the rows that were dropped already.
    pub fn scan(
        &self,
        from: VersionId,
        to: VersionId,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Row>, StoreError> {
        self.engine.scan(from, to, rows_max, bytes_max)
    }

    /// How many threads may share one long read. It is 1 for a store in memory, so the simulation
    /// stays deterministic.
    pub fn read_threads(&self) -> usize {
        self.engine.read_threads()
    }

    /// A snapshot of the present content, which later writes and compactions do not change. It
    /// lasts until the returned value is dropped. Nothing may be written during this call.
    pub fn hold(&self) -> Result<Box<dyn EngineSnapshot>, StoreError> {
        self.engine.clone().hold()
    }

    /// Flushes all writes so far, so that they survive a crash of the process.
    pub fn flush(&self) -> Result<(), StoreError> {
        self.engine.flush()
    }

    /// Like [`Store::flush`], for a flush that nothing waits for. It leaves the disk time for the
    /// log.
    pub fn flush_slowly(&self) -> Result<(), StoreError> {
        self.engine.flush_slowly()
    }

    /// Merges some small files into one, if there are enough of them. Call it after each flush, so
    /// that the number of files follows the size of the data, and not its age.
    pub fn merge_files(&self) -> Result<(), StoreError> {
        self.engine.merge_files()
    }

    /// The position and compact revision that the store would have if the process died now. `None`
    /// if the store would be empty.
    pub fn flushed(&self) -> Result<Option<Flushed>, StoreError> {
        let Some(record) = self.engine.flushed_record(&MetaKey::Scalars.to_bytes())? else {
            return Ok(None);
        };
        let (applied, compact_revision) = etcd_state::mvcc::read_scalars(record)?;
        Ok(Some(Flushed {
            applied,
            compact_revision,
        }))
    }

    /// The [`StoreJournalPosition`] that would be found if the process died now.
    pub fn origin(&self) -> Result<Option<StoreJournalPosition>, StoreError> {
        let record = self.engine.flushed_record(ORIGIN)?;
        record
            .map(read_origin)
            .transpose()
            .map_err(StoreError::Record)
    }

    /// Approximate number of bytes that are written and not flushed yet.
    pub fn unflushed_bytes(&self) -> u64 {
        self.engine.unflushed_bytes()
    }

    /// Compacts `[from, to)` of `log` now. The engine may do the same by itself at any time.
    pub fn compact(&self, from: VersionId, to: VersionId) -> Result<(), StoreError> {
        self.engine.compact(from, to, &self.sweeps).map(drop)
    }

    /// Allows the engine to drop the rows up to `floor` that the index has forgotten (no longer
    /// knows) by now. The engine drops them whenever it compacts. The permission lasts until the
    /// next sweep begins or ends.
    pub fn forgot(&self, floor: Revision) {
        self.sweeps.forgot(std::iter::once(0..floor + 1).collect());
    }

    /// Does one step of a sweep, which compacts parts of `log` up to `floor`, piece by piece, to
    /// drop the forgotten rows. Begins a sweep if none is running. Returns whether there is more to
    /// do. When a sweep begins, the index must already have forgotten all obsolete versions up to
    /// `floor`. Another floor or depth that is passed during a sweep takes effect only in the next
    /// sweep. If a piece cannot be compacted, the sweep stops there, and a later call tries that
    /// piece again.
    pub fn sweep(&self, floor: Revision, depth: SweepDepth) -> Result<bool, StoreError> {
        let Some(piece) = self
            .sweeps
            .next(floor, depth, |from, end| self.engine.piece_end(from, end))
        else {
            return Ok(false);
        };
        if !self.engine.compact(piece.from, piece.to, &self.sweeps)? {
            tracing::warn!("the store could not be compacted: obsolete rows still take space");
            return Ok(false);
        }
        self.sweeps.finish_piece(piece);
        Ok(self.sweeps.is_due(floor, depth))
    }

    /// Says whether something waits for the end of a sweep. Files are then written at full speed,
    /// also by a piece that has begun already. Otherwise they are paced, so that no write waits.
    pub fn set_urgent(&self, is_urgent: bool) {
        self.engine.set_urgent(is_urgent);
    }

    /// The floor of the last sweep that has ended. That sweep may have left some garbage: see
    /// [`SweepDepth`].
    pub fn swept(&self) -> Revision {
        self.sweeps.swept()
    }

    /// The floor of the last sweep that skipped nothing. Up to this revision, that sweep has
    /// dropped all values that the index had forgotten before the sweep began.
    pub fn fully_swept(&self) -> Revision {
        self.sweeps.fully_swept()
    }

    /// Asks for a full sweep, as soon as the index has forgotten the versions up to this compact
    /// revision.
    pub fn request_full_sweep(&self, revision: Revision) {
        self.sweeps.request_full(revision);
    }

    /// The highest revision up to which a full sweep was requested, or 0.
    pub fn requested_sweep(&self) -> Revision {
        self.sweeps.requested()
    }

    /// Whether a full sweep up to `floor` would fulfil a request that is still open.
    pub fn is_full_sweep_requested(&self, floor: Revision) -> bool {
        self.sweeps.is_full_requested(floor)
    }

    /// Number of rows that sweeps and the engine's own compactions have read, to copy or to drop
    /// them.
    pub fn examined_rows(&self) -> u64 {
        self.sweeps.examined()
    }
}

/// The written rows together with those of a batch that is not written yet. Apply reads these
/// values to compute the outcome of a command.
pub struct StoreWithBatch<'a> {
    pub store: &'a Store,
    pub batch: &'a StoreBatch,
}

impl StoreWithBatch<'_> {
    fn staged(&self, at: VersionId) -> Option<&Bytes> {
        let i = self
            .batch
            .rows
            .binary_search_by_key(&at, |row| row.at)
            .ok()?;
        Some(&self.batch.rows[i].value)
    }
}

impl ValueReader for StoreWithBatch<'_> {
    fn values(&self, places: &[VersionId]) -> Result<Vec<Bytes>, ValueLost> {
        let value = |at: &VersionId| {
            self.staged(*at)
                .map_or_else(|| one(self.store, *at), |value| Ok(value.clone()))
        };
        places.iter().map(value).collect()
    }

    fn for_each_value(
        &self,
        places: &[VersionId],
        visitor: &mut dyn FnMut(&[u8]),
    ) -> Result<(), ValueLost> {
        let mut written = Vec::new();
        for at in places {
            match self.staged(*at) {
                Some(value) => visitor(value),
                None => written.push(*at),
            }
        }
        self.store.for_each_value(&written, visitor)
    }
}

fn one(store: &Store, at: VersionId) -> Result<Bytes, ValueLost> {
    let mut values = store.values(&[at])?;
    values.pop().ok_or_else(|| ValueLost {
        at,
        why: "the store answered with nothing".to_owned(),
    })
}

impl ValueReader for Store {
    fn values(&self, places: &[VersionId]) -> Result<Vec<Bytes>, ValueLost> {
        let mut values = vec![Bytes::new(); places.len()];
        self.visit(places, &mut |i, row| {
            values[i] = Bytes::copy_from_slice(row.value)
        })
        .map_err(lost(places))?;
        Ok(values)
    }

    fn for_each_value(
        &self,
        places: &[VersionId],
        visitor: &mut dyn FnMut(&[u8]),
    ) -> Result<(), ValueLost> {
        self.visit(places, &mut |_, row| visitor(row.value))
            .map_err(lost(places))
    }
}

fn lost(places: &[VersionId]) -> impl FnOnce(StoreError) -> ValueLost {
    let at = places.first().copied().unwrap_or_default();
    move |error| ValueLost {
        at,
        why: error.to_string(),
    }
}

/// Separates the store's own record in `meta` from those of the state.
pub fn read_records(
    records: Vec<(Vec<u8>, Bytes)>,
) -> Result<(StoreJournalPosition, Vec<(MetaKey, Bytes)>), StoreError> {
    let mut origin = None;
    let mut of_state = Vec::with_capacity(records.len());
    for (key, value) in records {
        match &key[..] {
            ORIGIN => origin = Some(read_origin(value).map_err(StoreError::Record)?),
            _ => of_state.push((
                MetaKey::from_bytes(&key).map_err(StoreError::Record)?,
                value,
            )),
        }
    }
    Ok((
        origin.ok_or(StoreError::Record(MalformedBytes::Short))?,
        of_state,
    ))
}

/// The [`StoreJournalPosition`] among the records of a store. `None` if it is missing or malformed.
pub fn origin_among(records: &[(Vec<u8>, Bytes)]) -> Option<StoreJournalPosition> {
    let (_, record) = records.iter().find(|(key, _)| key == ORIGIN)?;
    read_origin(record.clone()).ok()
}

fn origin_record(origin: StoreJournalPosition) -> Vec<u8> {
    let mut out = vec![1];
    put_uint(&mut out, origin.journal);
    put_uint(&mut out, origin.entry.0);
    put_uint(&mut out, origin.checksum.into());
    let ReplayDispute {
        agreed,
        differs,
        past,
    } = origin.dispute.unwrap_or_default();
    put_uint(&mut out, agreed.0);
    put_uint(&mut out, differs.0);
    out.push(past.into());
    out
}

fn read_origin(record: Bytes) -> Result<StoreJournalPosition, MalformedBytes> {
    let mut reader = FieldReader::new(record);
    if reader.byte()? != 1 {
        return Err(MalformedBytes::Unknown("format"));
    }
    let origin = StoreJournalPosition {
        journal: reader.uint()?,
        entry: Position(reader.uint()?),
        checksum: reader.u32()?,
        dispute: Some(ReplayDispute {
            agreed: Position(reader.uint()?),
            differs: Position(reader.uint()?),
            past: reader.bool()?,
        })
        .filter(|dispute| *dispute != ReplayDispute::default()),
    };
    reader.end()?;
    Ok(origin)
}
