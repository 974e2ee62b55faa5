//! The types of the storage engine: log ids, votes, entries, versions, holes, errors. They are
//! plain values; only the `format` module knows how they are encoded on disk.

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use proto::ENTRY_OVERHEAD_BYTES;
use xxhash_rust::xxh3::xxh3_64;

/// Identity of a log entry. If two logs hold the same id, they hold the same entry at that
/// position, and the same entries at all lower positions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    pub term: u64,
    pub position: u64,
}

impl LogId {
    pub const fn new(term: u64, position: u64) -> Self {
        LogId { term, position }
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.position, self.term)
    }
}

/// Formats an optional id for a message: the id, or "none".
pub(crate) fn id_or_none(id: Option<LogId>) -> String {
    id.map_or_else(|| "none".to_owned(), |id| id.to_string())
}

/// The position after `last`, or 0 if `last` is `None`.
pub(crate) fn next_position(last: Option<LogId>) -> u64 {
    last.map_or(0, |id| id.position + 1)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Vote {
    pub term: u64,
    pub node: u64,
    pub committed: bool,
}

/// The type of an entry. The numbers are on disk and on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum EntryKind {
    Blank = 0,
    Entry = 1,
    Urgent = 2,
    Control = 3,
    Membership = 4,
}

impl EntryKind {
    pub fn from_u8(byte: u8) -> Option<EntryKind> {
        Some(match byte {
            0 => EntryKind::Blank,
            1 => EntryKind::Entry,
            2 => EntryKind::Urgent,
            3 => EntryKind::Control,
            4 => EntryKind::Membership,
            _ => return None,
        })
    }
}

/// When a leader admitted a client's entry, and which client appended it. Entries that no client
/// appended have the default stamp.
///
/// The leader chooses the time. No decision of the log depends on it, because it may run backward
/// from one entry to the next. `writer` is the name in the client's certificate, and is empty
/// without TLS.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EntryStamp {
    time_ms: u64,
    writer: Arc<str>,
}

impl EntryStamp {
    /// The latest time that fits into the six bytes on disk: about 8,900 years after 1970.
    pub const TIME_MS_MAX: u64 = (1 << 48) - 1;
    /// Maximum length of a writer's name in bytes, because the length is stored in one byte.
    pub const WRITER_BYTES_MAX: usize = u8::MAX as usize;

    /// Creates a stamp that fits the format: clamps the time to `TIME_MS_MAX` and truncates the
    /// name to `WRITER_BYTES_MAX`.
    pub fn new(time_ms: u64, writer: Arc<str>) -> EntryStamp {
        let end = writer.floor_char_boundary(Self::WRITER_BYTES_MAX);
        let writer = if end < writer.len() {
            writer[..end].into()
        } else {
            writer
        };
        EntryStamp {
            time_ms: time_ms.min(Self::TIME_MS_MAX),
            writer,
        }
    }

    /// Milliseconds since 1970.
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    pub fn writer(&self) -> &Arc<str> {
        &self.writer
    }
}

/// The distinct writers (client names) of a list of entries. Each entry refers to its writer by a
/// small number: 0 means no writer, and `n` means the name at index `n - 1`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriterNameTable(Vec<Arc<str>>);

impl WriterNameTable {
    pub fn number_of(&mut self, writer: &Arc<str>) -> u32 {
        if writer.is_empty() {
            return 0;
        }
        // Search from the end and compare pointers first, because consecutive entries usually share
        // the same `Arc`.
        let known = self
            .0
            .iter()
            .rposition(|known| Arc::ptr_eq(known, writer) || known == writer);
        let index = known.unwrap_or_else(|| {
            self.0.push(writer.clone());
            self.0.len() - 1
        });
        index as u32 + 1
    }

    /// `None` if the table has no such number.
    pub fn writer(&self, number: u32) -> Option<Arc<str>> {
        match number.checked_sub(1) {
            None => Some(Arc::default()),
            Some(index) => self.0.get(index as usize).cloned(),
        }
    }

    pub fn names(&self) -> &[Arc<str>] {
        &self.0
    }
}

impl<T: Into<Arc<str>>> FromIterator<T> for WriterNameTable {
    fn from_iter<I: IntoIterator<Item = T>>(names: I) -> WriterNameTable {
        WriterNameTable(names.into_iter().map(Into::into).collect())
    }
}

/// One entry of the log. `crc` is the CRC-32 (IEEE) of `body`; the code that creates the body
/// computes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    pub id: LogId,
    pub kind: EntryKind,
    pub crc: u32,
    pub stamp: EntryStamp,
    pub body: Bytes,
}

impl LogEntry {
    pub fn new(id: LogId, kind: EntryKind, body: impl Into<Bytes>) -> Self {
        let body = body.into();
        LogEntry {
            id,
            kind,
            crc: crc32fast::hash(&body),
            stamp: EntryStamp::default(),
            body,
        }
    }

    pub fn stamped(self, stamp: EntryStamp) -> Self {
        LogEntry { stamp, ..self }
    }

    /// Whether a client appended the entry. Readers of a journal see no other entries.
    pub fn is_from_client(&self) -> bool {
        matches!(self.kind, EntryKind::Entry | EntryKind::Urgent)
    }

    /// The size of the entry as all byte limits count it: the body plus a fixed overhead.
    pub fn weight(&self) -> usize {
        self.body.len() + ENTRY_OVERHEAD_BYTES
    }
}

/// Extends the checksum `chain` by one entry. The result depends only on the entries up to `id`, so
/// all nodes compute the same checksum for the same log id. The chain of a new, empty log is 0.
pub fn chain_next(chain: u64, id: LogId, kind: EntryKind, crc: u32, stamp: &EntryStamp) -> u64 {
    const FIXED_BYTES: usize = 37;
    let writer = stamp.writer.as_bytes();
    let mut bytes = [0u8; FIXED_BYTES + EntryStamp::WRITER_BYTES_MAX];
    bytes[0..8].copy_from_slice(&chain.to_le_bytes());
    bytes[8..16].copy_from_slice(&id.position.to_le_bytes());
    bytes[16..24].copy_from_slice(&id.term.to_le_bytes());
    bytes[24] = kind as u8;
    bytes[25..29].copy_from_slice(&crc.to_le_bytes());
    bytes[29..FIXED_BYTES].copy_from_slice(&stamp.time_ms.to_le_bytes());
    let end = FIXED_BYTES + writer.len();
    bytes[FIXED_BYTES..end].copy_from_slice(writer);
    xxh3_64(&bytes[..end])
}

/// The chain checksum at a purge mark that lies beyond the log's last entry. This log never held
/// all entries up to such a mark, so it cannot compute their checksum, and starts a new chain at
/// the mark.
pub(crate) fn chain_of_mark(mark: LogId) -> u64 {
    chain_next(0, mark, EntryKind::Blank, 0, &EntryStamp::default())
}

/// One version of the replicated state and membership, in force from `at` on. The log does not
/// interpret the bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicatedStateRecord {
    pub at: LogId,
    pub bytes: Bytes,
}

/// The owner of the segments. Frames of other clusters, nodes or groups are never accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnerIds {
    pub cluster: u128,
    pub node: u64,
    pub group: u64,
}

#[derive(Debug, Clone)]
pub struct LogOptions {
    /// Size in bytes to which a segment is preallocated. A segment grows beyond it if a frame does
    /// not fit.
    pub segment_bytes: u64,
    /// Preallocate the next segment, once the log holds a quarter of a segment. If false, writes
    /// take longer, but the log uses only the disk space of its frames.
    pub preallocate: bool,
    /// Nothing is preallocated while recent write batches have more than this many bytes on
    /// average. Preallocation saves each sync a small write of metadata, but makes the disk write
    /// every byte twice, so it pays only for small batches.
    pub preallocate_batch_bytes: u64,
    /// Bytes of synced entries kept in memory for readers. Entries that are not synced are kept in
    /// any case.
    pub ring_bytes: usize,
    /// Limits the entries that several logs together keep in memory. It applies in addition to
    /// `ring_bytes`.
    pub ring_budget: Arc<RingBudget>,
    /// Maximum number of bytes that one sync covers (a single append may exceed it).
    pub batch_bytes: usize,
    pub batch_entries: usize,
    /// Maximum number of bytes of entries in one frame (a single entry may exceed it).
    pub frame_bytes: usize,
    /// Distance in bytes between the frames that the sparse index points to.
    pub index_step_bytes: u64,
    /// Create the log if it does not exist. If false, opening a log that has no readable segment
    /// fails with `Error::Lost`.
    pub create: bool,
    /// Read every segment frame by frame at startup. If false, recovery reads only a sealed
    /// segment's footer where that is enough.
    pub read_all: bool,
    /// Bytes that one scrubber step reads.
    pub scrub_step_bytes: u64,
    /// Observes every write batch, and every sync that the writer waits for.
    pub sync_watch: Option<Arc<dyn SyncWatch>>,
    /// Is offered each segment that the log is about to delete.
    pub purged_segments: Option<Arc<dyn PurgedSegmentTaker>>,
    /// The value of the label `journal` in the log's metrics; `None` uses the group id. Short-lived
    /// logs share one value, because the metrics recorder keeps every label value for ever.
    pub metrics_label: Option<&'static str>,
    /// The journal's name in log lines.
    pub name: Arc<str>,
}

impl LogOptions {
    /// Whether a log with this many written bytes should have a preallocated segment. A smaller log
    /// gets none, so that a quiet journal takes only the space of its frames. That slows no write,
    /// because the keeper still has three quarters of a segment's time to prepare the next one.
    /// Neither durability nor votes depend on it: the writer begins an empty file whenever no
    /// preallocated segment is ready, and the first segment of every log is such a file.
    pub(crate) fn preallocates_at(&self, written_bytes: u64) -> bool {
        self.preallocate && written_bytes > self.segment_bytes / 4
    }
}

/// A memory budget that several logs share for their recent entries. Each log evicts entries until
/// it holds no more bytes than the budget has free. So the largest logs evict first, and busy logs
/// converge to equal shares. An idle log frees its memory, so it does not reduce the shares of the
/// busy ones.
#[derive(Debug)]
pub struct RingBudget {
    bytes_max: usize,
    held: AtomicUsize,
}

impl RingBudget {
    pub fn new(bytes_max: usize) -> RingBudget {
        RingBudget {
            bytes_max,
            held: AtomicUsize::new(0),
        }
    }

    /// The bytes by which the logs exceed the budget. They can exceed it because a log never evicts
    /// an unsynced entry.
    pub fn excess(&self) -> usize {
        self.held
            .load(Ordering::Relaxed)
            .saturating_sub(self.bytes_max)
    }

    pub(crate) fn free(&self) -> usize {
        self.bytes_max
            .saturating_sub(self.held.load(Ordering::Relaxed))
    }

    pub(crate) fn charge(&self, bytes: usize) {
        self.held.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn give_back(&self, bytes: usize) {
        self.held.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Default for RingBudget {
    /// An unlimited budget: only each log's own limit applies.
    fn default() -> Self {
        RingBudget::new(usize::MAX)
    }
}

/// Measures syncs and write batches while they run, so that a stalled disk is detected before the
/// call returns.
pub trait SyncWatch: fmt::Debug + Send + Sync {
    /// Runs one sync.
    fn watch(&self, sync: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()>;
    /// Begins a sync in simulated time. The sync ends when the returned value is dropped.
    fn begins(&self) -> Box<dyn Send>;
    /// Begins a write batch. The batch ends when the returned value is dropped. The whole batch is
    /// watched, because a frozen file system blocks the writes, and the batch then never reaches
    /// its sync.
    fn batch_begins(&self) -> Box<dyn Send + Sync> {
        Box::new(())
    }
}

/// A segment's file, with all that is needed to read it apart from its log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentFileInfo {
    pub path: PathBuf,
    /// The positions that the log took from this segment. The file may hold later ones, but a
    /// truncation in a later segment has removed those.
    pub positions: Range<u64>,
    /// The offset at which the synced frames end.
    pub frames_end: u64,
}

/// May keep the segments that a log no longer needs.
pub trait PurgedSegmentTaker: fmt::Debug + Send + Sync {
    /// Called on the keeper's thread, for a segment whose entries are all durably purged, and
    /// therefore committed. The log deletes the file unless this call moves it away.
    fn offer(&self, segment: &SegmentFileInfo);
}

impl Default for LogOptions {
    fn default() -> Self {
        LogOptions {
            segment_bytes: 64 << 20,
            preallocate: true,
            preallocate_batch_bytes: 16 << 10,
            ring_bytes: 16 << 20,
            ring_budget: Arc::default(),
            batch_bytes: 4 << 20,
            batch_entries: 4096,
            frame_bytes: 1 << 20,
            index_step_bytes: 64 << 10,
            create: true,
            read_all: false,
            scrub_step_bytes: 1 << 20,
            sync_watch: None,
            purged_segments: None,
            metrics_label: None,
            name: "".into(),
        }
    }
}

/// The completion callback of a request, called once. The exception is [`crate::Log::append`]: if
/// one sync covers several appends, only the newest append's callback is called, and the others are
/// dropped.
pub type DoneCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Positions that were synced on this node and cannot be read any more.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hole {
    /// The first damaged position.
    pub first: u64,
    /// The last damaged position.
    pub last: u64,
    /// The ids at these positions, if a readable header still records them.
    pub identities: Option<Vec<LogId>>,
    /// The id just before `first`, if there is one.
    pub before: Option<LogId>,
    /// The chain checksum at `before`, if it is known.
    pub chain_before: Option<u64>,
    /// The id at position `last`.
    pub after: LogId,
    /// The chain checksum at `after`, if it is known. The entries that repair the hole must
    /// reproduce it.
    pub chain_after: Option<u64>,
    /// The number of the damaged segment. The damage lies in its bytes `offset..end`.
    pub segment: u64,
    pub offset: u64,
    pub end: u64,
}

impl fmt::Display for Hole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "positions {}..={} (segment {}, bytes {}..{})",
            self.first, self.last, self.segment, self.offset, self.end
        )
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{what}: {source}")]
    Io { what: String, source: io::Error },
    /// The files are inconsistent, and cannot be repaired.
    #[error("{}: {why}", path.display())]
    Invalid { path: PathBuf, why: String },
    /// Segments that must exist are missing at this path, so entries and votes of this node are
    /// lost.
    #[error("{}: missing, so this node has lost entries and votes: it must be replaced", .0.display())]
    Lost(PathBuf),
    #[error("damaged: {hole}")]
    Damaged { hole: Box<Hole> },
    /// The position was purged; `first` is the lowest one that may be asked for.
    #[error("the entries below position {first} were purged from this node's log")]
    Purged { first: u64 },
    /// A repair does not fit the log, for example because a peer offered other entries. Nothing was
    /// changed.
    #[error("refused: {why}")]
    Refused { why: String },
    /// A write or a sync failed earlier. This error is final.
    #[error("the disk failed: {0}")]
    Failed(String),
}

impl Error {
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Error {
        let what = what.into();
        move |source| Error::Io { what, source }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Io { what, source } => {
                io::Error::new(source.kind(), format!("{what}: {source}"))
            }
            Error::Damaged { .. } | Error::Invalid { .. } => {
                io::Error::new(io::ErrorKind::InvalidData, error)
            }
            Error::Lost(_) => io::Error::new(io::ErrorKind::NotFound, error),
            other => io::Error::other(other),
        }
    }
}
