//! The on-disk format: segment header, frame header, payloads. This module only encodes and
//! decodes; it opens no files. `docs/internals/formats.md` describes every byte, and must
//! change together with this module.
//!
//! A segment is `[header][header copy][frame][frame]...[seal]......[trailer]`. The seal is the last
//! frame of a full segment, and the trailer points to it. Together they are called the footer. A
//! frame is a header of [`FRAME_HEADER_BYTES`] and a payload. Every frame header repeats all the
//! small state of the log at that point (vote, purge mark, hints, last id, chain), so if a frame is
//! lost, recovery takes that state from any later frame. Only what a payload holds can be lost with
//! a frame: entries, and versions (copies of the Raft group's replicated state).
//!
//! All numbers are little-endian; frames begin at multiples of 8.

pub(crate) mod outline;
pub(crate) mod scan;
mod segment;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

pub use segment::is_segment;
pub(crate) use segment::{
    BadHeader, SegmentHeader, decode_trailer, encode_trailer, file_name, number_of,
};

use super::types::{
    EntryKind, EntryStamp, LogEntry, LogId, OwnerIds, ReplicatedStateRecord, Vote, WriterNameTable,
    chain_next,
};

/// A newer format may be written only from the feature level that brings it, because a node must be
/// able to go back to the previous release until the level rises.
pub(crate) const FORMAT_VERSION: u32 = 1;
/// The unit, in bytes, that a disk is assumed to lose or keep as a whole. Some kinds of frame are
/// written twice, and their two copies never share a block.
pub(crate) const BLOCK: u64 = 4096;
/// Offset of the first frame. Before it lie the segment header and its copy, one block each.
pub(crate) const DATA_START: u64 = 2 * BLOCK;
pub(crate) const FRAME_HEADER_BYTES: usize = 192;
pub(crate) const ENTRY_RECORD_BYTES: usize = 16;
/// Maximum number of distinct writers (clients) among the entries of one frame, because the frame's
/// table identifies each entry's writer by one byte.
pub(crate) const FRAME_WRITERS_MAX: usize = u8::MAX as usize;
pub(crate) const TRAILER_BYTES: u64 = 64;
/// Largest payload, in bytes, of a frame that is written twice. A frame with a larger payload is
/// written only once, even if its kind normally has two copies (see [`FrameKind::is_double`]).
pub(crate) const DOUBLE_PAYLOAD_MAX: usize = 1 << 20;

pub(crate) const FRAME_MAGIC: u32 = u32::from_le_bytes(*b"JfRm");

pub(crate) const fn align_up(value: u64, to: u64) -> u64 {
    value.div_ceil(to) * to
}

pub(crate) const fn align8(value: u64) -> u64 {
    align_up(value, 8)
}

/// The type of a frame. The numbers are stored on disk. `at`, `aux` and `sub` are fields of
/// [`FrameHeader`] whose meaning depends on the type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum FrameKind {
    /// The whole state of the log at this point, without entries. It is the first frame of each
    /// segment, and of each incarnation (opening of the log) within a segment. Payload: the
    /// versions of the replicated state. `aux`: the chain at the purge mark.
    State = 1,
    /// Consecutive entries of one term. `at`: the first entry's id. Payload: a table with one row
    /// per entry, then the entries' bodies. `aux`: the length of the table in bytes.
    Entries = 2,
    /// A new vote. There is no payload, because the header holds the vote.
    Vote = 3,
    /// Removes all entries after `at`, or all entries if `at` is absent. `aux`: the chain at `at`.
    Truncate = 4,
    /// A new purge mark, which the header holds. `aux`: the chain at the mark. `sub` is 1 if all
    /// entries were dropped.
    Purge = 5,
    /// A version of the replicated state, which is in force from the entry `at` on. Payload: the
    /// version's bytes.
    Version = 6,
    /// An installed snapshot: the log begins after `at`. `sub` is 1 if all entries were dropped,
    /// and 0 if the entries after `at` are kept. `aux`: the chain at `at`.
    Snapshot = 7,
    /// Carries no data. Its header describes the frames before it, in case they are damaged. `sub`
    /// says why it was written: 1 to end a write batch, 2 at a clean stop, 3 in an idle log.
    Mark = 8,
    /// The last frame of a segment. Payload: the segment's index (`SealIndex`).
    Seal = 9,
}

impl FrameKind {
    fn from_u8(byte: u8) -> Option<FrameKind> {
        use FrameKind::*;
        [
            State, Entries, Vote, Truncate, Purge, Version, Snapshot, Mark, Seal,
        ]
        .into_iter()
        .find(|kind| *kind as u8 == byte)
    }

    /// True if the frame is written twice, in two different blocks, before the same sync. One good
    /// copy is enough.
    ///
    /// A Mark frame proves that the frames before it are synced, but it may share a block with
    /// them. If that block were lost, the proof would be lost too, and recovery would mistake the
    /// damage for the end of the log. So a Mark frame has a second copy. The exception is the mark
    /// that ends a write batch (`SUB_BATCH_END`), because such a mark may follow every entry,
    /// and each second copy costs up to a block of disk space.
    pub(crate) fn is_double(self, sub: u8) -> bool {
        use FrameKind::*;
        matches!(self, State | Vote | Truncate | Purge | Version | Snapshot)
            || (self == Mark && sub != SUB_BATCH_END)
    }
}

pub(crate) const SUB_DROPPED: u8 = 1;
pub(crate) const SUB_BATCH_END: u8 = 1;
pub(crate) const SUB_STOP: u8 = 2;
pub(crate) const SUB_IDLE: u8 = 3;
pub(crate) const SUB_INCARNATION: u8 = 1;

/// The value of `truncated_low` in a segment without truncations.
pub(crate) const NOT_TRUNCATED: u64 = u64::MAX;
/// Exclusive upper limit for terms and positions. No log reaches it, so a header with a number at
/// or above it is invalid. The limit ensures that arithmetic on valid numbers cannot overflow.
pub const NUMBERS_END: u64 = 1 << 62;
/// Like [`NUMBERS_END`], but for a header's `incarnation`, `truncations` and `versions`.
const COUNTS_END: u32 = 1 << 31;

fn is_possible(id: LogId) -> bool {
    id.term < NUMBERS_END && id.position < NUMBERS_END
}

/// The header of a frame. The vote, purge mark and hints include the effect of this frame; `last`,
/// `chain`, `truncations`, `truncated_low` and `versions` describe the log *before* this frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FrameHeader {
    pub segment: u64,
    pub offset: u64,
    /// The incarnation that wrote the frame. It never decreases within a segment.
    pub incarnation: u32,
    pub kind: FrameKind,
    pub sub: u8,
    /// True if this frame is the second of two copies. `twin` is then the offset of the first.
    pub copy: bool,
    /// True if this frame is the first of two copies.
    pub doubled: bool,
    /// Distance in bytes to the next frame. In the first of two copies, the distance also spans the
    /// second copy.
    pub frame_len: u32,
    pub payload_len: u32,
    /// CRC-32 of the payload. In an Entries frame it covers only the table, because each body has
    /// its own CRC.
    pub payload_crc: u32,
    pub count: u32,
    /// Number of truncations in this segment before this frame. Dropping all entries counts as a
    /// truncation.
    pub truncations: u32,
    /// The lowest position that those truncations removed, or `NOT_TRUNCATED` if there were none.
    pub truncated_low: u64,
    /// Number of Version and Snapshot frames in this segment before this frame.
    pub versions: u32,
    /// Everything in this segment below this offset, and all segments before it, are known to be
    /// synced.
    pub synced_upto: u64,
    pub twin: u64,
    pub last: Option<LogId>,
    pub chain: u64,
    pub vote: Option<Vote>,
    pub purged: Option<LogId>,
    pub committed: Option<LogId>,
    pub applied: Option<LogId>,
    pub at: Option<LogId>,
    pub aux: Option<u64>,
}

/// The newest hints from Raft: what is committed, and what has been applied.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RaftHints {
    pub committed: Option<LogId>,
    pub applied: Option<LogId>,
}

/// The log state that a frame header records: the counters of its segment, the vote, the purge mark
/// and the hints.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FrameHeaderLogState {
    pub incarnation: u32,
    pub truncations: u32,
    pub truncated_low: u64,
    pub versions: u32,
    pub vote: Option<Vote>,
    pub purged: Option<LogId>,
    pub hints: RaftHints,
}

impl FrameHeaderLogState {
    /// The state of an empty segment.
    pub(crate) fn new(incarnation: u32) -> FrameHeaderLogState {
        FrameHeaderLogState {
            incarnation,
            truncations: 0,
            truncated_low: NOT_TRUNCATED,
            versions: 0,
            vote: None,
            purged: None,
            hints: RaftHints::default(),
        }
    }

    pub(crate) fn of(header: &FrameHeader) -> FrameHeaderLogState {
        FrameHeaderLogState {
            incarnation: header.incarnation,
            truncations: header.truncations,
            truncated_low: header.truncated_low,
            versions: header.versions,
            vote: header.vote,
            purged: header.purged,
            hints: RaftHints {
                committed: header.committed,
                applied: header.applied,
            },
        }
    }
}

const PRESENT_LAST: u16 = 1;
const PRESENT_VOTE: u16 = 2;
const VOTE_COMMITTED: u16 = 4;
const PRESENT_PURGED: u16 = 8;
const PRESENT_COMMITTED: u16 = 16;
const PRESENT_APPLIED: u16 = 32;
const PRESENT_AT: u16 = 64;
const PRESENT_AUX: u16 = 128;
const PRESENT_ALL: u16 = 255;
const FLAG_COPY: u8 = 1;
const FLAG_DOUBLED: u8 = 2;

/// A hash of the log's ids, the segment number and the incarnation. Every frame header stores it,
/// so that `decode` can refuse an otherwise valid frame that was written for another log or
/// segment.
fn salt(ids: &OwnerIds, segment: u64, incarnation: u32) -> u64 {
    let mut bytes = [0u8; 44];
    bytes[0..16].copy_from_slice(&ids.cluster.to_le_bytes());
    bytes[16..24].copy_from_slice(&ids.node.to_le_bytes());
    bytes[24..32].copy_from_slice(&ids.group.to_le_bytes());
    bytes[32..40].copy_from_slice(&segment.to_le_bytes());
    bytes[40..44].copy_from_slice(&incarnation.to_le_bytes());
    xxh3_64(&bytes)
}

struct FieldWriter<'a>(&'a mut [u8]);

impl FieldWriter<'_> {
    fn u16(&mut self, at: usize, value: u16) {
        self.0[at..at + 2].copy_from_slice(&value.to_le_bytes());
    }
    fn u32(&mut self, at: usize, value: u32) {
        self.0[at..at + 4].copy_from_slice(&value.to_le_bytes());
    }
    fn u64(&mut self, at: usize, value: u64) {
        self.0[at..at + 8].copy_from_slice(&value.to_le_bytes());
    }
    fn id(&mut self, at: usize, value: Option<LogId>) {
        let id = value.unwrap_or(LogId::new(0, 0));
        self.u64(at, id.term);
        self.u64(at + 8, id.position);
    }
}

fn get_u16(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(bytes[at..at + 2].try_into().expect("two bytes"))
}
pub(crate) fn get_u32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}
pub(crate) fn get_u64(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
fn get_id(bytes: &[u8], at: usize, present: bool) -> Option<LogId> {
    present.then(|| LogId::new(get_u64(bytes, at), get_u64(bytes, at + 8)))
}

/// True if the bytes begin with an undamaged frame header that was written for this log, segment
/// and offset.
fn is_intact(bytes: &[u8], ids: &OwnerIds, segment: u64, offset: u64) -> bool {
    bytes.len() >= FRAME_HEADER_BYTES
        && get_u32(bytes, 0) == FRAME_MAGIC
        && crc32fast::hash(&bytes[8..FRAME_HEADER_BYTES]) == get_u32(bytes, 4)
        && get_u64(bytes, 8) == salt(ids, segment, get_u32(bytes, 24))
        && get_u64(bytes, 16) == offset
}

/// The kind of the frame with this intact header. `None` if this build does not know the kind, its
/// subtype or one of the flags.
fn known_kind(header: &[u8]) -> Option<FrameKind> {
    use FrameKind::*;
    let kind = FrameKind::from_u8(header[28])?;
    let sub_max = match kind {
        State => SUB_INCARNATION,
        Purge | Snapshot => SUB_DROPPED,
        Mark => SUB_IDLE,
        Entries | Vote | Truncate | Version | Seal => 0,
    };
    let is_known = header[47] <= sub_max
        && header[29] & !(FLAG_COPY | FLAG_DOUBLED) == 0
        && get_u16(header, 30) & !PRESENT_ALL == 0;
    is_known.then_some(kind)
}

/// True if the bytes begin with a frame header that is intact, but that this build cannot read.
pub(crate) fn is_of_later_release(bytes: &[u8], ids: &OwnerIds, segment: u64, offset: u64) -> bool {
    is_intact(bytes, ids, segment, offset) && known_kind(bytes).is_none()
}

impl FrameHeader {
    pub(crate) fn encode(&self, ids: &OwnerIds, out: &mut [u8]) {
        debug_assert_eq!(out.len(), FRAME_HEADER_BYTES);
        out.fill(0);
        let present = self.last.map_or(0, |_| PRESENT_LAST)
            | self.vote.map_or(0, |v| {
                PRESENT_VOTE | if v.committed { VOTE_COMMITTED } else { 0 }
            })
            | self.purged.map_or(0, |_| PRESENT_PURGED)
            | self.committed.map_or(0, |_| PRESENT_COMMITTED)
            | self.applied.map_or(0, |_| PRESENT_APPLIED)
            | self.at.map_or(0, |_| PRESENT_AT)
            | self.aux.map_or(0, |_| PRESENT_AUX);
        let mut put = FieldWriter(out);
        put.u32(0, FRAME_MAGIC);
        put.u64(8, salt(ids, self.segment, self.incarnation));
        put.u64(16, self.offset);
        put.u32(24, self.incarnation);
        put.0[28] = self.kind as u8;
        put.0[29] =
            if self.copy { FLAG_COPY } else { 0 } | if self.doubled { FLAG_DOUBLED } else { 0 };
        put.u16(30, present);
        put.u32(32, self.payload_len);
        put.u32(36, self.payload_crc);
        put.u32(40, self.frame_len);
        put.u32(44, self.count);
        put.u32(48, self.truncations);
        put.u32(52, self.versions);
        put.u64(56, self.truncated_low);
        put.u64(64, self.synced_upto);
        put.u64(72, self.twin);
        put.id(80, self.last);
        put.u64(96, self.chain);
        put.u64(104, self.vote.map_or(0, |v| v.term));
        put.u64(112, self.vote.map_or(0, |v| v.node));
        put.id(120, self.purged);
        put.id(136, self.committed);
        put.id(152, self.applied);
        put.id(168, self.at);
        put.u64(184, self.aux.unwrap_or(0));
        // `count` needs only three of its four bytes, so `sub` overwrites the fourth.
        put.0[47] = self.sub;
        let crc = crc32fast::hash(&out[8..]);
        out[4..8].copy_from_slice(&crc.to_le_bytes());
    }

    /// Decodes the header at this offset. `None` for garbage and for a frame of another log,
    /// segment or offset.
    pub(crate) fn decode(
        bytes: &[u8],
        ids: &OwnerIds,
        segment: u64,
        offset: u64,
    ) -> Option<FrameHeader> {
        if !is_intact(bytes, ids, segment, offset) {
            return None;
        }
        let kind = known_kind(bytes)?;
        let incarnation = get_u32(bytes, 24);
        let flags = bytes[29];
        let present = get_u16(bytes, 30);
        let header = FrameHeader {
            segment,
            offset,
            incarnation,
            kind,
            sub: bytes[47],
            copy: flags & FLAG_COPY != 0,
            doubled: flags & FLAG_DOUBLED != 0,
            payload_len: get_u32(bytes, 32),
            payload_crc: get_u32(bytes, 36),
            frame_len: get_u32(bytes, 40),
            count: get_u32(bytes, 44) & 0x00ff_ffff,
            truncations: get_u32(bytes, 48),
            versions: get_u32(bytes, 52),
            truncated_low: get_u64(bytes, 56),
            synced_upto: get_u64(bytes, 64),
            twin: get_u64(bytes, 72),
            last: get_id(bytes, 80, present & PRESENT_LAST != 0),
            chain: get_u64(bytes, 96),
            vote: (present & PRESENT_VOTE != 0).then(|| Vote {
                term: get_u64(bytes, 104),
                node: get_u64(bytes, 112),
                committed: present & VOTE_COMMITTED != 0,
            }),
            purged: get_id(bytes, 120, present & PRESENT_PURGED != 0),
            committed: get_id(bytes, 136, present & PRESENT_COMMITTED != 0),
            applied: get_id(bytes, 152, present & PRESENT_APPLIED != 0),
            at: get_id(bytes, 168, present & PRESENT_AT != 0),
            aux: (present & PRESENT_AUX != 0).then(|| get_u64(bytes, 184)),
        };
        header.is_sane().then_some(header)
    }

    fn is_sane(&self) -> bool {
        let mut ids = [
            self.last,
            self.purged,
            self.committed,
            self.applied,
            self.at,
        ]
        .into_iter()
        .flatten();
        ids.all(is_possible)
            && self.vote.is_none_or(|vote| vote.term < NUMBERS_END)
            && [self.incarnation, self.truncations, self.versions]
                .iter()
                .all(|count| *count < COUNTS_END)
            && (self.doubled || u64::from(self.frame_len) == self.own_len())
            && self.frame_len.is_multiple_of(8)
            && self.offset.is_multiple_of(8)
            && self.synced_upto <= self.offset
            && (!self.copy || self.twin < self.offset)
            && !(self.copy && self.doubled)
            && (!self.doubled || u64::from(self.frame_len) >= 2 * self.own_len())
            && match self.kind {
                FrameKind::Entries => {
                    let table = self.aux.unwrap_or(0);
                    let rows = u64::from(self.count) * ENTRY_RECORD_BYTES as u64;
                    self.at.is_some()
                        && self.count > 0
                        && (rows..=u64::from(self.payload_len)).contains(&table)
                        && table.is_multiple_of(8)
                }
                FrameKind::Version | FrameKind::Snapshot => self.at.is_some(),
                _ => true,
            }
    }

    /// Length of one copy, header and payload.
    pub(crate) fn own_len(&self) -> u64 {
        align8(FRAME_HEADER_BYTES as u64 + u64::from(self.payload_len))
    }

    pub(crate) fn end(&self) -> u64 {
        self.offset + u64::from(self.frame_len)
    }

    /// Offset of the second copy, if this is the first of two.
    pub(crate) fn twin_offset(&self) -> Option<u64> {
        self.doubled.then(|| self.end() - self.own_len())
    }

    /// The first id of an Entries frame.
    pub(crate) fn first(&self) -> LogId {
        self.at.expect("a valid Entries header has a first id")
    }

    /// Offset of the bodies in the payload of an Entries frame.
    pub(crate) fn table_bytes(&self) -> usize {
        self.aux
            .expect("a valid Entries header has the length of its table") as usize
    }

    /// The last position of an Entries frame.
    pub(crate) fn last_position(&self) -> u64 {
        self.first().position + u64::from(self.count) - 1
    }
}

/// Offset of the second copy of a frame whose first copy lies at `offset`. The second copy begins
/// at the next block boundary after the first copy, so that the two share no block.
pub(crate) fn second_copy_offset(offset: u64, own_len: u64) -> u64 {
    align_up(offset + own_len, BLOCK)
}

/// The row of one entry in the table of an Entries frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EntryTableRow {
    pub len: u32,
    pub crc: u32,
    pub kind: EntryKind,
    pub stamp: EntryStamp,
}

impl EntryTableRow {
    fn decode(row: &[u8], writers: &WriterNameTable) -> Option<EntryTableRow> {
        let writer = writers.writer(row[9].into())?;
        // The low two bytes hold the kind and the writer.
        let time_ms = get_u64(row, 8) >> 16;
        let stamp = EntryStamp::new(time_ms, writer);
        Some(EntryTableRow {
            len: get_u32(row, 0),
            crc: get_u32(row, 4),
            kind: EntryKind::from_u8(row[8])?,
            stamp,
        })
    }
}

/// Appends the table of an Entries frame: a row for each entry, the names of their writers, and
/// padding.
pub(crate) fn encode_table<'a>(entries: impl IntoIterator<Item = &'a LogEntry>, out: &mut Vec<u8>) {
    let from = out.len();
    let mut writers = WriterNameTable::default();
    for entry in entries {
        let writer = writers.number_of(entry.stamp.writer());
        assert!(
            writer as usize <= FRAME_WRITERS_MAX,
            "too many distinct writers in one frame"
        );
        out.extend_from_slice(&(entry.body.len() as u32).to_le_bytes());
        out.extend_from_slice(&entry.crc.to_le_bytes());
        out.extend_from_slice(&[entry.kind as u8, writer as u8]);
        out.extend_from_slice(&entry.stamp.time_ms().to_le_bytes()[..6]);
    }
    for name in writers.names() {
        out.push(name.len() as u8);
        out.extend_from_slice(name.as_bytes());
    }
    out.resize(from + (out.len() - from).next_multiple_of(8), 0);
}

/// Decodes the writers' names, which follow the rows of a table. Every name has at least one byte,
/// so a length of 0 marks the start of the padding.
fn decode_writers(mut bytes: &[u8]) -> Option<WriterNameTable> {
    let mut names = Vec::new();
    while let Some((len, rest)) = bytes.split_first().filter(|(len, _)| **len > 0) {
        let (name, rest) = rest.split_at_checked((*len).into())?;
        names.push(std::str::from_utf8(name).ok()?);
        bytes = rest;
    }
    Some(names.into_iter().collect())
}

/// Decodes the table of an Entries frame. `None` if it is damaged.
pub(crate) fn decode_table(header: &FrameHeader, payload: &[u8]) -> Option<Vec<EntryTableRow>> {
    let table = payload.get(..header.table_bytes())?;
    if crc32fast::hash(table) != header.payload_crc {
        return None;
    }
    let (rows, names) = table.split_at_checked(header.count as usize * ENTRY_RECORD_BYTES)?;
    let writers = decode_writers(names)?;
    let (rows, _) = rows.as_chunks::<ENTRY_RECORD_BYTES>();
    let records = rows
        .iter()
        .map(|row| EntryTableRow::decode(row, &writers))
        .collect::<Option<Vec<_>>>()?;
    let bodies: u64 = records.iter().map(|record| u64::from(record.len)).sum();
    (table.len() as u64 + bodies == u64::from(header.payload_len)).then_some(records)
}

/// The chain checksum after the given entries of a frame.
pub(crate) fn chain_after(header: &FrameHeader, records: &[EntryTableRow]) -> u64 {
    let mut id = header.first();
    let mut chain = header.chain;
    for record in records {
        chain = chain_next(chain, id, record.kind, record.crc, &record.stamp);
        id.position += 1;
    }
    chain
}

pub(crate) fn record_of(entry: &LogEntry) -> EntryTableRow {
    EntryTableRow {
        len: entry.body.len() as u32,
        crc: entry.crc,
        kind: entry.kind,
        stamp: entry.stamp.clone(),
    }
}

/// The payload of a State frame.
pub(crate) fn encode_versions(versions: &[ReplicatedStateRecord], out: &mut Vec<u8>) {
    out.extend_from_slice(&(versions.len() as u32).to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    for version in versions {
        out.extend_from_slice(&version.at.term.to_le_bytes());
        out.extend_from_slice(&version.at.position.to_le_bytes());
        out.extend_from_slice(&(version.bytes.len() as u64).to_le_bytes());
        out.extend_from_slice(&version.bytes);
    }
}

pub(crate) fn decode_versions(payload: &Bytes) -> Option<Vec<ReplicatedStateRecord>> {
    let count = get_u32(payload.get(..8)?, 0);
    let mut at = 8;
    let mut versions = Vec::new();
    for _ in 0..count {
        let head = payload.get(at..at + 24)?;
        let id = LogId::new(get_u64(head, 0), get_u64(head, 8));
        let len = usize::try_from(get_u64(head, 16)).ok()?;
        let end = (at + 24).checked_add(len)?;
        if end > payload.len() {
            return None;
        }
        versions.push(ReplicatedStateRecord {
            at: id,
            bytes: payload.slice(at + 24..end),
        });
        at = end;
    }
    (at == payload.len()).then_some(versions)
}

/// An item of a segment's sparse index, which lists only some of the entries. The frame at `offset`
/// holds the entry at `position`, so a scan for that entry or a later one can start there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SparseIndexItem {
    pub position: u64,
    pub offset: u64,
}

/// The payload of a Seal frame.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SealIndex {
    /// The sparse index of this segment, sorted by position, without the places of truncated
    /// entries.
    pub places: Vec<SparseIndexItem>,
    /// For each term, the id of its first entry in this segment. Truncated entries do not count.
    pub term_starts: Vec<LogId>,
}

impl SealIndex {
    pub(crate) fn encoded_len(&self) -> usize {
        8 + (self.places.len() + self.term_starts.len()) * 16
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&(self.places.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.term_starts.len() as u32).to_le_bytes());
        for place in &self.places {
            out.extend_from_slice(&place.position.to_le_bytes());
            out.extend_from_slice(&place.offset.to_le_bytes());
        }
        for id in &self.term_starts {
            out.extend_from_slice(&id.term.to_le_bytes());
            out.extend_from_slice(&id.position.to_le_bytes());
        }
    }

    pub(crate) fn decode(payload: &[u8]) -> Option<SealIndex> {
        let head = payload.get(..8)?;
        let places = get_u32(head, 0) as usize;
        let terms = get_u32(head, 4) as usize;
        if payload.len() != 8 + (places.checked_add(terms)?).checked_mul(16)? {
            return None;
        }
        let (pairs, _) = payload[8..].as_chunks::<16>();
        let mut pairs = pairs
            .iter()
            .map(|pair| (get_u64(pair, 0), get_u64(pair, 8)));
        let places: Vec<SparseIndexItem> = pairs
            .by_ref()
            .take(places)
            .map(|(position, offset)| SparseIndexItem { position, offset })
            .collect();
        let term_starts: Vec<LogId> = pairs
            .map(|(term, position)| LogId { term, position })
            .collect();
        let rise = places.is_sorted_by(|a, b| a.position < b.position && a.offset < b.offset)
            && term_starts.is_sorted_by(|a, b| a.term < b.term && a.position < b.position);
        rise.then_some(SealIndex {
            places,
            term_starts,
        })
    }
}

/// Recomputes checksums after a fuzzer changed the bytes, because the decoders would otherwise
/// reject the input before they parse anything else.
#[cfg(feature = "testing")]
pub(crate) mod reseal {
    use super::segment::SEGMENT_HEADER_BYTES;
    use super::*;

    pub(crate) fn segment_header(block: &mut [u8]) {
        let crc = crc32fast::hash(&block[..SEGMENT_HEADER_BYTES - 4]);
        block[SEGMENT_HEADER_BYTES - 4..SEGMENT_HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    }

    /// Sets the checksum, the salt and the offset of a frame header. Does not change the payload's
    /// checksum.
    pub(crate) fn frame_header(header: &mut [u8], ids: &OwnerIds, segment: u64, offset: u64) {
        let incarnation = get_u32(header, 24);
        let mut put = FieldWriter(header);
        put.u32(0, FRAME_MAGIC);
        put.u64(8, salt(ids, segment, incarnation));
        put.u64(16, offset);
        let crc = crc32fast::hash(&header[8..FRAME_HEADER_BYTES]);
        header[4..8].copy_from_slice(&crc.to_le_bytes());
    }
}
