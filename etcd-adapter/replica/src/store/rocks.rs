//! The production engine: RocksDB, on a tmpfs, or on the disk of a member's log.
//!
//! There are two column families: `log` for rows and `meta` for records. `log` is written in the
//! order of its RocksDB keys (the places), and its rows never change, so the key ranges of its
//! memtables and files hardly overlap. `meta` is small, and its records are overwritten often.
//! There is no write-ahead log; `atomic_flush` makes both column families survive a crash together
//! or not at all. Files are read through mmap, because on tmpfs they are in memory already, and
//! mmap avoids a copy.
//!
//! RocksDB's own snapshots are never used. Ordinary reads need none, because rows do not change.
//! [`StorageEngine::hold`] cannot use one, because the compaction filter drops rows even if a
//! snapshot includes them. It uses iterators instead, because RocksDB keeps the files that an open
//! iterator reads.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::compaction_filter::Decision;
use rocksdb::{
    BlockBasedOptions, BottommostLevelCompaction, ColumnFamily, ColumnFamilyDescriptor,
    CompactOptions, DB, DBCompressionType, DBRawIterator, FlushOptions, IngestExternalFileOptions,
    IteratorMode, LogLevel, Options, Range, ReadOptions, ReadTier, SstFileWriter, WriteBatch,
    WriteOptions,
};
use rustix::fs::{FlockOperation, fcntl_lock, statvfs};
use rustix::process::{Resource, getrlimit};

use super::engine::{EngineSnapshot, MetaChange, StorageEngine, StoreError};
use super::merge::neighbours_to_merge;
use super::pace::FlushPace;
use super::row::{nearest_place, put_place, put_row, read_place, read_row};
use super::sweep::SweepState;
use etcd_state::mvcc::{Revision, Row, RowRef, VersionId};

/// Settings for operators.
#[derive(Clone, Copy, Debug)]
pub struct RocksOptions {
    /// Size of a memtable of `log` in bytes: how much is gathered before it is flushed.
    pub memtable_bytes: usize,
    /// Threads for flushes and compactions.
    pub background_jobs: u8,
}

impl Default for RocksOptions {
    fn default() -> Self {
        RocksOptions {
            memtable_bytes: 64 << 20,
            background_jobs: 2,
        }
    }
}

const LOG: &str = "log";
const META: &str = "meta";
/// A sweep drops obsolete rows by compacting `log` in pieces of at most this many bytes, or of one
/// revision. This limits the extra space of a sweep, because a compaction deletes its input files
/// only at its end. It also lets other work get its turn between two pieces. The size is about that
/// of a file, because a compaction rewrites whole files: smaller pieces would rewrite the same file
/// several times.
const PIECE_BYTES: u64 = 64 << 20;
/// If the places that one read asks for are on average at most this many revisions apart, they are
/// read with one iterator, because skipping a few rows costs less than a lookup for each place. A
/// revision may have any number of rows, though. So once the iterator has skipped `2 * DENSE` rows,
/// it seeks directly to the next wanted place.
const DENSE: usize = 4;
/// Maximum number of rows in one lookup, because all of them are in memory at once. RocksDB uses
/// the same batch size internally.
const LOOKUPS: usize = 32;
/// Bytes of a block in the files of `log`, before compression. Every lookup decompresses one block.
/// LZ4 needs blocks of this size to make files about as small as Zstd does with 4 KiB, and is then
/// still as fast.
const BLOCK_BYTES: usize = 16 << 10;
/// A flush or a compaction writes this many bytes, and then waits until the disk has the bytes
/// before them. A member's log shares that disk, and all members flush at the same moment. So a
/// file that was synced at once would stop all writes for as long as the disk needs for it.
const WRITE_STEP_BYTES: usize = 256 << 10;
/// The most bytes that a row or a record takes in a batch, beside its key and its value.
const FRAMING_BYTES: usize = 64;
/// Maximum number of threads that share one long read. More would gain little, because one thread
/// must still take all their results, and encode them or insert them into the index.
const READ_THREADS_MAX: usize = 4;
/// Limit on the files that are open and mapped. The kernel allows a process 65,530 mappings, and a
/// store of 100 GB has about half as many files as this.
const OPEN_FILES_MAX: u64 = 4096;
/// RocksDB begins a new MANIFEST, or a new file for its warnings, at this many bytes. By default,
/// each flush would add to the first until it has 1 GiB, and the second would have no limit.
const BOOKKEEPING_BYTES: usize = 1 << 20;
/// A merge takes at most the free space divided by this number. The adapter keeps four times its
/// largest file free, so the merged file stops no writes.
const MERGE_SHARE: u64 = 8;

pub struct RocksEngine {
    db: DB,
    pace: FlushPace,
    /// Held during a sweep's piece and during a merge. A merge moves files to lower levels, where a
    /// piece that has begun already would not look for them.
    compacting: Mutex<()>,
    /// The lock file of a store that is opened read-only.
    _lock: Option<File>,
}

impl Drop for RocksEngine {
    /// The database flushes when it closes.
    fn drop(&mut self) {
        self.pace.lift();
    }
}

impl RocksEngine {
    pub(super) fn open(
        dir: &Path,
        options: &RocksOptions,
        sweeps: Arc<SweepState>,
    ) -> Result<RocksEngine, StoreError> {
        let families = [
            ColumnFamilyDescriptor::new(LOG, log_options(options, sweeps)),
            ColumnFamilyDescriptor::new(META, meta_options()),
            ColumnFamilyDescriptor::new("default", meta_options()),
        ];
        let mut db_options = db_options(options)?;
        let pace = FlushPace::attach(&mut db_options, options.memtable_bytes);
        match DB::open_cf_descriptors(&db_options, dir, families) {
            Ok(db) => Ok(RocksEngine {
                db,
                pace,
                compacting: Mutex::default(),
                _lock: None,
            }),
            Err(error) if error.kind() == rocksdb::ErrorKind::IOError => {
                Err(StoreError::Open(error.to_string()))
            }
            Err(error) => Err(engine(error)),
        }
    }

    pub(super) fn open_read_only(dir: &Path) -> Result<RocksEngine, StoreError> {
        // RocksDB takes no lock for reading. So take a shared one on the file that it locks for
        // writing.
        let lock = File::open(dir.join("LOCK")).ok();
        if lock
            .as_ref()
            .is_some_and(|lock| fcntl_lock(lock, FlockOperation::NonBlockingLockShared).is_err())
        {
            return Err(StoreError::Open(
                "an adapter runs on them: stop it, or read from its address".into(),
            ));
        }
        let families = [
            ColumnFamilyDescriptor::new(LOG, log_files()),
            ColumnFamilyDescriptor::new(META, meta_options()),
            ColumnFamilyDescriptor::new("default", meta_options()),
        ];
        let mut options = db_options(&RocksOptions::default())?;
        options.create_if_missing(false);
        let pace = FlushPace::attach(&mut options, RocksOptions::default().memtable_bytes);
        let db =
            DB::open_cf_descriptors_read_only(&options, dir, families, false).map_err(engine)?;
        Ok(RocksEngine {
            db,
            pace,
            compacting: Mutex::default(),
            _lock: lock,
        })
    }

    fn family(&self, name: &str) -> &ColumnFamily {
        self.db
            .cf_handle(name)
            .expect("both families are opened with the database")
    }

    fn log(&self) -> &ColumnFamily {
        self.family(LOG)
    }

    fn meta(&self) -> &ColumnFamily {
        self.family(META)
    }

    /// Rewrites the files of `log` that overlap these keys, on all levels.
    fn rewrite(&self, first: &[u8], last: &[u8]) {
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        self.db
            .compact_range_cf_opt(self.log(), Some(first), Some(last), &options);
    }

    /// An iterator over `[from, to)`, at its first row.
    fn cursor(&self, from: VersionId, to: VersionId) -> DBRawIterator<'_> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(put_place(to));
        let mut cursor = self.db.raw_iterator_cf_opt(self.log(), options);
        cursor.seek(put_place(from));
        cursor
    }

    /// Visits places with one iterator. If the places lie close together, skipping the rows between
    /// them is cheaper than a lookup for each. `order` holds the indices of `places`, sorted by
    /// place.
    fn walk(
        &self,
        places: &[VersionId],
        order: &[usize],
        visitor: &mut dyn FnMut(usize, RowRef<'_>),
    ) -> Result<(), StoreError> {
        let (Some(first), Some(last)) = (order.first(), order.last()) else {
            return Ok(());
        };
        let mut cursor = self.cursor(places[*first], VersionId::end_of(places[*last].main));
        for i in order {
            let place = places[*i];
            let mut skipped = 0;
            while current_row(&cursor)?.is_some_and(|(at, _)| at < place) {
                if skipped < 2 * DENSE {
                    cursor.next()
                } else {
                    cursor.seek(put_place(place))
                }
                skipped += 1;
            }
            let value = current_row(&cursor)?
                .filter(|(at, _)| *at == place)
                .map(|(_, value)| value);
            visitor(*i, read(place, value)?);
        }
        Ok(())
    }

    /// Visits places with a lookup for each, for places that lie far apart.
    fn look_up(
        &self,
        places: &[VersionId],
        order: &[usize],
        visitor: &mut dyn FnMut(usize, RowRef<'_>),
    ) -> Result<(), StoreError> {
        for order in order.chunks(LOOKUPS) {
            let keys: Vec<_> = order.iter().map(|i| put_place(places[*i])).collect();
            let values =
                self.db
                    .batched_multi_get_cf(self.log(), keys.iter().map(|key| &key[..]), true);
            for (i, value) in order.iter().zip(values) {
                visitor(*i, read(places[*i], value.map_err(engine)?.as_deref())?);
            }
        }
        Ok(())
    }
}

/// The row at the cursor, or `None` at its end.
fn current_row<'a>(
    cursor: &'a DBRawIterator<'_>,
) -> Result<Option<(VersionId, &'a [u8])>, StoreError> {
    match cursor.item() {
        Some((place, value)) => {
            let at = read_place(place).map_err(|why| StoreError::Row {
                at: nearest_place(place),
                why,
            })?;
            Ok(Some((at, value)))
        }
        None => cursor.status().map(|()| None).map_err(engine),
    }
}

fn read(at: VersionId, value: Option<&[u8]>) -> Result<RowRef<'_>, StoreError> {
    read_row(value.ok_or(StoreError::Missing(at))?).map_err(|why| StoreError::Row { at, why })
}

fn db_options(options: &RocksOptions) -> Result<Options, StoreError> {
    // The crate has no method for `strict_bytes_per_sync`.
    let in_steps = format!(
        "bytes_per_sync={WRITE_STEP_BYTES};writable_file_max_buffer_size={WRITE_STEP_BYTES};\
         strict_bytes_per_sync=true"
    );
    let mut db = Options::default()
        .get_options_from_string(in_steps)
        .map_err(engine)?;
    db.create_if_missing(true);
    db.create_missing_column_families(true);
    db.set_atomic_flush(true);
    db.set_allow_mmap_reads(true);
    db.set_max_background_jobs(options.background_jobs.max(2).into());
    db.set_max_open_files(open_files_max());
    // Each shard rounds its part of that limit up.
    db.set_table_cache_num_shard_bits(3);
    db.set_max_manifest_file_size(BOOKKEEPING_BYTES);
    db.set_manifest_preallocation_size(BOOKKEEPING_BYTES / 16);
    db.set_max_log_file_size(BOOKKEEPING_BYTES);
    db.set_keep_log_file_num(2);
    db.set_log_level(LogLevel::Warn);
    db.set_stats_dump_period_sec(0);
    // Concurrent memtable writes would gain nothing, because only one task writes, and readers
    // never wait for it.
    db.set_allow_concurrent_memtable_write(false);
    Ok(db)
}

/// The store takes at most an eighth of the descriptors, because clients may take three quarters.
fn open_files_max() -> i32 {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (limit / 8).min(OPEN_FILES_MAX) as i32
}

fn table() -> BlockBasedOptions {
    let mut table = BlockBasedOptions::default();
    // No block cache, because the files are in memory already (tmpfs).
    table.disable_cache();
    table.set_format_version(5);
    table
}

fn log_options(options: &RocksOptions, sweeps: Arc<SweepState>) -> Options {
    let mut log = log_files();
    log.set_write_buffer_size(options.memtable_bytes);
    log.set_max_write_buffer_number(4);
    // No compaction before the index is rebuilt, because the compaction filter needs the index.
    // [`StorageEngine::attached`] turns compactions on.
    log.set_disable_auto_compactions(true);
    log.set_compaction_filter("what-the-index-forgot", move |_level, place, value| {
        let (Ok(at), Ok(row)) = (read_place(place), read_row(value)) else {
            return Decision::Keep;
        };
        if sweeps.may_drop(at, row.is_tombstone()) {
            Decision::Remove
        } else {
            Decision::Keep
        }
    });
    log
}

/// How the files of `log` are written. All levels use the same compression, because RocksDB then
/// moves a file down without rewriting it.
fn log_files() -> Options {
    let mut log = Options::default();
    let mut table = table();
    table.set_block_size(BLOCK_BYTES);
    log.set_block_based_table_factory(&table);
    log.set_compression_type(DBCompressionType::Lz4);
    // A negative level is LZ4's acceleration. With 4, a start from a checkpoint is a fifth shorter
    // and the files are 1 % larger. Higher values only make the files larger.
    log.set_compression_options(-14, -4, 0, 0);
    log
}

fn meta_options() -> Options {
    let mut meta = Options::default();
    meta.set_write_buffer_size(16 << 20);
    meta.set_block_based_table_factory(&table());
    meta.set_compression_type(DBCompressionType::None);
    meta
}

fn engine(error: rocksdb::Error) -> StoreError {
    match error.kind() {
        rocksdb::ErrorKind::Corruption => StoreError::Damaged(error.to_string()),
        _ => StoreError::Engine(error.to_string()),
    }
}

impl StorageEngine for RocksEngine {
    fn write(&self, rows: &[Row], records: &[MetaChange]) -> Result<(), StoreError> {
        // A batch that grew with each row would copy the values once more.
        let row_bytes = |row: &Row| FRAMING_BYTES + row.key.len() + row.value.len();
        let record_bytes = |(key, record): &MetaChange| {
            FRAMING_BYTES + key.len() + record.as_ref().map_or(0, |it| it.len())
        };
        let sizes = rows
            .iter()
            .map(row_bytes)
            .chain(records.iter().map(record_bytes));
        let mut batch = WriteBatch::with_capacity_bytes(sizes.sum());
        let log = self.log();
        let meta = self.meta();
        let mut value = Vec::new();
        for row in rows {
            put_row(&mut value, row);
            batch.put_cf(log, put_place(row.at), &value);
        }
        for (key, record) in records {
            match record {
                Some(record) => batch.put_cf(meta, key, record),
                None => batch.delete_cf(meta, key),
            }
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.pace.on_write(batch.size_in_bytes(), Instant::now());
        self.db.write_opt(batch, &options).map_err(engine)
    }

    /// Writes the rows into a new file and adds that file to the last level, so that it needs no
    /// further compaction.
    fn append(&self, rows: Vec<Row>) -> Result<(), StoreError> {
        let path = self.db.path().join("appended.sst");
        let options = log_files();
        let mut file = SstFileWriter::create(&options);
        file.open(&path).map_err(engine)?;
        let mut value = Vec::new();
        for row in &rows {
            put_row(&mut value, row);
            file.put(put_place(row.at), &value).map_err(engine)?;
        }
        file.finish().map_err(engine)?;
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        self.db
            .ingest_external_file_cf_opts(self.log(), &options, vec![path])
            .map_err(engine)
    }

    fn visit(
        &self,
        places: &[VersionId],
        visitor: &mut dyn FnMut(usize, RowRef<'_>),
    ) -> Result<(), StoreError> {
        if let [at] = places {
            let value = self
                .db
                .get_pinned_cf(self.log(), put_place(*at))
                .map_err(engine)?;
            visitor(0, read(*at, value.as_deref())?);
            return Ok(());
        }
        let mut order: Vec<usize> = (0..places.len()).collect();
        order.sort_unstable_by_key(|i| places[*i]);
        let (Some(first), Some(last)) = (order.first(), order.last()) else {
            return Ok(());
        };
        let first = places[*first];
        let last = places[*last];
        if (last.main - first.main) as usize <= places.len() * DENSE {
            self.walk(places, &order, visitor)
        } else {
            self.look_up(places, &order, visitor)
        }
    }

    fn scan(
        &self,
        from: VersionId,
        to: VersionId,
        rows_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<Row>, StoreError> {
        if from >= to {
            return Ok(Vec::new());
        }
        read_rows(&mut self.cursor(from, to), rows_max, bytes_max)
    }

    fn read_threads(&self) -> usize {
        std::thread::available_parallelism()
            .map_or(1, usize::from)
            .min(READ_THREADS_MAX)
    }

    fn records(&self) -> Result<Vec<(Vec<u8>, Bytes)>, StoreError> {
        let items = self.db.iterator_cf(self.meta(), IteratorMode::Start);
        items
            .map(|item| {
                item.map(|(key, value)| (key.into_vec(), value.into()))
                    .map_err(engine)
            })
            .collect()
    }

    /// The snapshot is a pair of iterators. They borrow the database, so one struct cannot own both
    /// them and the database handle. Instead, a new thread keeps all three on its stack, and reads
    /// on request. The thread ends when the returned value is dropped.
    fn hold(self: Arc<Self>) -> Result<Box<dyn EngineSnapshot>, StoreError> {
        let failed = |error: &dyn std::fmt::Display| {
            StoreError::Engine(format!("cannot open a snapshot: {error}"))
        };
        let (requests, inbox) = mpsc::sync_channel(0);
        let (opened, is_open) = mpsc::sync_channel(1);
        let thread = std::thread::Builder::new().name("snapshot".into());
        thread
            .spawn(move || self.serve_held(&opened, &inbox))
            .map_err(|error| failed(&error))?;
        is_open.recv().map_err(|error| failed(&error))?;
        Ok(Box::new(Iterators { requests }))
    }

    fn flushed_record(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::Persisted);
        Ok(self
            .db
            .get_cf_opt(self.meta(), key, &options)
            .map_err(engine)?
            .map(Bytes::from))
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.pace.at_full_speed(|| self.flush_slowly())
    }

    fn flush_slowly(&self) -> Result<(), StoreError> {
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.db
            .flush_cfs_opt(&[&self.log(), &self.meta()], &options)
            .map_err(engine)
    }

    fn unflushed_bytes(&self) -> u64 {
        let bytes = self
            .db
            .property_int_value_cf(self.log(), rocksdb::properties::CUR_SIZE_ALL_MEM_TABLES);
        bytes.ok().flatten().unwrap_or(0)
    }

    /// A merge that fails leaves the files as they are, and the next call tries it again.
    fn merge_files(&self) -> Result<(), StoreError> {
        let _only_one = self.compacting.lock();
        let mut files = self.db.live_files().map_err(engine)?;
        files.retain(|file| file.column_family_name == LOG);
        files.sort_unstable_by(|one, other| one.start_key.cmp(&other.start_key));
        let sizes: Vec<u64> = files.iter().map(|file| file.size as u64).collect();
        let space = statvfs(self.db.path()).map_err(std::io::Error::from)?;
        let bytes_max = PIECE_BYTES.min(space.f_bavail * space.f_frsize / MERGE_SHARE);
        if let Some(merge) = neighbours_to_merge(&sizes, bytes_max)
            && let Some(first) = &files[merge.start].start_key
            && let Some(last) = &files[merge.end - 1].end_key
        {
            self.rewrite(first, last);
        }
        Ok(())
    }

    fn attached(&self) {
        // By default, RocksDB also rewrites each file after 30 days. That gains nothing here, and a
        // step of the clock would rewrite all files at once.
        let options = [
            ("disable_auto_compactions", "false"),
            ("ttl", "0"),
            ("periodic_compaction_seconds", "0"),
        ];
        // If this fails, the store still works, but it is compacted only by sweeps and merges.
        let _ = self.db.set_options_cf(self.log(), &options);
    }

    fn piece_end(&self, from: Revision, end: Revision) -> Revision {
        let place = |revision| put_place(VersionId::start_of(revision));
        let is_small = |to: Revision| {
            let sizes = self
                .db
                .get_approximate_sizes_cf(self.log(), &[Range::new(&place(from), &place(to))]);
            sizes.first().is_some_and(|bytes| *bytes <= PIECE_BYTES)
        };
        // Binary search for the last end that keeps the piece small.
        let mut low = from + 1;
        let mut high = end;
        while low < high {
            let middle = high - (high - low) / 2;
            if is_small(middle) {
                low = middle
            } else {
                high = middle - 1
            }
        }
        low.min(end)
    }

    fn compact(
        &self,
        from: VersionId,
        to: VersionId,
        _sweeps: &SweepState,
    ) -> Result<bool, StoreError> {
        // `compact_range` does not report failures, so compare RocksDB's count of background errors
        // before and after it. An unrelated error in that time also makes the compaction count as
        // failed.
        let failures = || {
            self.db
                .property_int_value(rocksdb::properties::BACKGROUND_ERRORS)
                .map_err(engine)
        };
        let before = failures()?;
        let _only_one = self.compacting.lock();
        self.rewrite(&put_place(from), &put_place(to));
        Ok(failures()? == before)
    }

    fn set_urgent(&self, is_urgent: bool) {
        self.pace.set_urgent(is_urgent);
    }
}

type Records = Vec<(Vec<u8>, Bytes)>;

/// A request to the thread that owns the iterators.
enum IteratorRequest {
    Records(SyncSender<Result<Records, StoreError>>),
    Rows(usize, usize, SyncSender<Result<Vec<Row>, StoreError>>),
}

/// The sender to the thread that owns the iterators. The thread ends when this is dropped.
struct Iterators {
    requests: SyncSender<IteratorRequest>,
}

impl Iterators {
    fn ask<T>(
        &self,
        ask: impl FnOnce(SyncSender<Result<T, StoreError>>) -> IteratorRequest,
    ) -> Result<T, StoreError> {
        let (answer, answered) = mpsc::sync_channel(1);
        let ended = || StoreError::Engine("the thread that owns the iterators ended".into());
        self.requests.send(ask(answer)).map_err(|_| ended())?;
        answered.recv().map_err(|_| ended())?
    }
}

impl EngineSnapshot for Iterators {
    fn records(&mut self) -> Result<Records, StoreError> {
        self.ask(IteratorRequest::Records)
    }

    fn rows(&mut self, rows_max: usize, bytes_max: usize) -> Result<Vec<Row>, StoreError> {
        self.ask(|answer| IteratorRequest::Rows(rows_max, bytes_max, answer))
    }
}

impl RocksEngine {
    fn serve_held(&self, opened: &SyncSender<()>, requests: &Receiver<IteratorRequest>) {
        let mut records = self.db.raw_iterator_cf(self.meta());
        let mut log = self.cursor(VersionId::default(), VersionId::end_of(Revision::MAX));
        let _ = opened.send(());
        while let Ok(request) = requests.recv() {
            // Sending fails if the requester is gone, which is no error.
            match request {
                IteratorRequest::Records(answer) => drop(answer.send(read_records(&mut records))),
                IteratorRequest::Rows(rows_max, bytes_max, answer) => {
                    drop(answer.send(read_rows(&mut log, rows_max, bytes_max)));
                }
            }
        }
    }
}

fn read_records(records: &mut DBRawIterator<'_>) -> Result<Records, StoreError> {
    let mut all = Vec::new();
    records.seek_to_first();
    while let Some((key, record)) = records.item() {
        all.push((key.to_vec(), Bytes::copy_from_slice(record)));
        records.next();
    }
    records.status().map(|()| all).map_err(engine)
}

/// Reads rows from the cursor on, and leaves the cursor after the last of them.
fn read_rows(
    cursor: &mut DBRawIterator<'_>,
    rows_max: usize,
    bytes_max: usize,
) -> Result<Vec<Row>, StoreError> {
    let mut rows = Vec::new();
    let mut bytes = 0;
    while rows.len() < rows_max && bytes < bytes_max {
        let Some((at, value)) = current_row(cursor)? else {
            break;
        };
        bytes += value.len();
        rows.push(read(at, Some(value))?.to_row(at));
        cursor.next();
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In an old store, most revisions have no rows left. If pieces had a fixed number of
    /// revisions, one file would span very many pieces, and a sweep would rewrite the file for each
    /// of them.
    #[test]
    fn a_sparse_range_is_one_piece_of_a_sweep() {
        let dir = tempfile::tempdir().unwrap();
        let rocks =
            RocksEngine::open(dir.path(), &RocksOptions::default(), Arc::default()).unwrap();
        let row = |main: Revision, bytes| Row {
            at: VersionId::start_of(main),
            key: "k".as_bytes().into(),
            value: (0..bytes)
                .map(|i: usize| (i.wrapping_mul(main as usize + 7) >> 3) as u8)
                .collect::<Vec<_>>()
                .into(),
            create: main,
            version: 1,
            lease: 0,
        };
        let end = 100_000_000;
        rocks
            .write(
                &(1..100)
                    .map(|n| row(n * 1_000_000, 1000))
                    .collect::<Vec<_>>(),
                &[],
            )
            .unwrap();
        rocks.flush().unwrap();
        assert_eq!(rocks.piece_end(0, end), end);
        assert_eq!(rocks.piece_end(0, 5), 5);
    }

    /// A compaction needs as much extra space as its piece has, so a few revisions with large
    /// values must not be one piece.
    #[test]
    fn a_piece_of_a_sweep_is_limited_in_bytes() {
        const VALUE_BYTES: u64 = 4 << 20;
        let dir = tempfile::tempdir().unwrap();
        let rocks =
            RocksEngine::open(dir.path(), &RocksOptions::default(), Arc::default()).unwrap();
        let noise = (0..VALUE_BYTES / 8)
            .flat_map(|n| xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()).to_le_bytes());
        let value: Bytes = noise.collect();
        let revisions = (PIECE_BYTES / VALUE_BYTES) as Revision;
        let end = 2 * revisions;
        for main in 1..end {
            let at = VersionId::start_of(main);
            let key = "k".as_bytes().into();
            rocks
                .write(
                    &[Row {
                        at,
                        key,
                        value: value.clone(),
                        create: main,
                        version: 1,
                        lease: 0,
                    }],
                    &[],
                )
                .unwrap();
        }
        rocks.flush().unwrap();
        let length = rocks.piece_end(1, end) - 1;
        assert!(
            (revisions / 2..=revisions).contains(&length),
            "{length} revisions"
        );
    }

    /// At the disk's full speed, a sweep would delay the syncs of the log on the same disk.
    #[test]
    fn a_sweep_writes_no_faster_than_the_pace() {
        let dir = tempfile::tempdir().unwrap();
        let rocks = open_attached(dir.path());
        // 32 MB, because the limiter may have 16 MB left of what it has granted at full speed.
        let noise = (0..4_000_000u64)
            .flat_map(|n| xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()).to_le_bytes());
        let row = Row {
            at: VersionId::start_of(1),
            key: "k".as_bytes().into(),
            value: noise.collect(),
            create: 1,
            version: 1,
            lease: 0,
        };
        // Without a load, the pace is the slowest one.
        rocks.write(&[row], &[]).unwrap();
        let much_later = Instant::now() + std::time::Duration::from_secs(3600);
        rocks.pace.on_write(8_000_000, much_later);
        rocks.flush().unwrap();
        let began = Instant::now();
        let end = VersionId::end_of(1);
        let swept = rocks.compact(VersionId::default(), end, &SweepState::default());
        assert!(swept.unwrap());
        assert!(began.elapsed().as_millis() > 200, "{:?}", began.elapsed());
    }

    /// Writes one row, and flushes it into a file of its own.
    fn pass_minute(rocks: &RocksEngine, main: Revision) {
        let row = Row {
            at: VersionId::start_of(main),
            key: "k".as_bytes().into(),
            value: Bytes::from_static(b"v"),
            create: 1,
            version: main,
            lease: 0,
        };
        let record = (b"r".to_vec(), Some(main.to_be_bytes().to_vec()));
        rocks.write(&[row], &[record]).unwrap();
        rocks.flush().unwrap();
    }

    /// The files of `log`, after a check that they hold one row for each of these minutes.
    fn files_after(rocks: &RocksEngine, minutes: Revision) -> usize {
        let rows = rocks.scan(
            VersionId::default(),
            VersionId::end_of(minutes),
            usize::MAX,
            usize::MAX,
        );
        let revisions = rows.unwrap().into_iter().map(|row| row.at.main);
        assert!(revisions.eq(1..=minutes));
        let files = rocks.db.live_files().unwrap().into_iter();
        files.filter(|file| file.column_family_name == LOG).count()
    }

    fn open_attached(dir: &Path) -> RocksEngine {
        let rocks = RocksEngine::open(dir, &RocksOptions::default(), Arc::default()).unwrap();
        rocks.attached();
        rocks
    }

    #[test]
    fn the_files_do_not_grow_with_the_flushes() {
        const MINUTES: Revision = 100;
        let dir = tempfile::tempdir().unwrap();
        let rocks = open_attached(dir.path());
        for main in 1..=MINUTES {
            pass_minute(&rocks, main);
            rocks.merge_files().unwrap();
        }
        let files = files_after(&rocks, MINUTES);
        assert!(files < 32, "{files} files");
    }

    #[test]
    fn a_store_with_too_many_files_heals() {
        const MINUTES: Revision = 50;
        let dir = tempfile::tempdir().unwrap();
        let aged = open_attached(dir.path());
        (1..=MINUTES).for_each(|main| pass_minute(&aged, main));
        assert_eq!(files_after(&aged, MINUTES), MINUTES as usize);
        drop(aged);
        let rocks = open_attached(dir.path());
        rocks.merge_files().unwrap();
        let files = files_after(&rocks, MINUTES);
        assert!(files < 16, "{files} files");
    }

    #[test]
    fn damage_is_reported_with_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let rocks =
            RocksEngine::open(dir.path(), &RocksOptions::default(), Arc::default()).unwrap();
        let torn = put_place(VersionId { main: 7, sub: 9 });
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        rocks
            .db
            .put_cf_opt(rocks.log(), &torn[..11], b"row", &options)
            .unwrap();
        let damage = rocks
            .scan(VersionId::default(), VersionId::end_of(100), 10, 1000)
            .unwrap_err();
        assert!(damage.is_damage());
        assert_eq!(
            damage.to_string(),
            "the row 7.0 is malformed: a number has the wrong length or is out of range"
        );
    }
}
