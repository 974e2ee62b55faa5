//! Lays out the next frames of the log, and tracks the state at the end of the log. Performs no
//! writes.
//!
//! **The order of writes makes this crash-safe.** Frames are laid out in the order of the requests,
//! at increasing offsets, and one write batch is performed and synced before the next one is laid
//! out. So a crash can only lose a part of the last batch. Each frame header records, in
//! `synced_upto`, the offset up to which earlier batches are durable. A segment is sealed and
//! synced before the first write to the next one, so any write in a segment proves that the whole
//! previous segment was durable.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use super::ops::{DiskOpBatch, IndexEffect, WritePart};
use crate::disk::File;
use crate::format::outline::{LogIdOutline, ReplicatedStateVersions};
use crate::format::{
    BLOCK, DATA_START, DOUBLE_PAYLOAD_MAX, ENTRY_RECORD_BYTES, FRAME_HEADER_BYTES,
    FRAME_WRITERS_MAX, FrameHeader, FrameHeaderLogState, FrameKind, NOT_TRUNCATED, RaftHints,
    SUB_BATCH_END, SUB_DROPPED, SealIndex, SegmentHeader, SparseIndexItem, TRAILER_BYTES, align_up,
    align8, encode_table, encode_trailer, encode_versions, second_copy_offset,
};
use crate::shared::index::Segment;
use crate::shared::preallocated::SegmentPreallocator;
use crate::types::{
    Error, LogEntry, LogId, LogOptions, OwnerIds, ReplicatedStateRecord, Vote, WriterNameTable,
    chain_next, chain_of_mark, next_position,
};

/// Largest body in bytes that is copied into the staging buffer, because copying so few bytes is
/// cheaper than adding a slice to the write call.
const COPY_BODY_MAX: usize = 2048;
/// Number of the newest entries whose chain checksums are kept in memory, so that a truncation or a
/// purge near the end of the log needs no read from disk.
const RECENT_CHAINS: usize = 8192;

/// The state of the log at one point: everything except the entries themselves.
#[derive(Debug, Clone, Default)]
pub(crate) struct LogRegisters {
    pub outline: LogIdOutline,
    /// The chain checksum at the last id.
    pub chain: u64,
    /// The chain checksum at the purge mark, where known. 0 if the log was never purged.
    pub chain_at_purge: Option<u64>,
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    pub applied: Option<LogId>,
    pub versions: ReplicatedStateVersions,
}

impl LogRegisters {
    pub(crate) fn hint(&mut self, hints: RaftHints) {
        self.committed = hints.committed.or(self.committed);
        self.applied = hints.applied.or(self.applied);
    }
}

/// The segment being written.
#[derive(Debug)]
pub(crate) struct ActiveSegment {
    pub number: u64,
    pub file: Arc<dyn File>,
    pub file_bytes: u64,
    /// Offset of the next frame.
    pub offset: u64,
    /// All bytes below this offset are synced.
    pub synced: u64,
    pub truncations: u32,
    pub truncated_low: u64,
    pub versions: u32,
    pub index: SealIndex,
    /// The next Entries frame must get a place in the sparse index, even within `index_step_bytes`
    /// of the last place.
    pub place_due: bool,
    /// End offset of the segment's opening State frame. While the segment holds only this frame, it
    /// accepts a frame of any size, because a new segment would have no more room.
    pub opened_upto: u64,
}

impl ActiveSegment {
    /// A segment without frames.
    pub(crate) fn new(number: u64, file: Arc<dyn File>, file_bytes: u64) -> ActiveSegment {
        ActiveSegment {
            number,
            file,
            file_bytes,
            offset: DATA_START,
            synced: DATA_START,
            truncations: 0,
            truncated_low: NOT_TRUNCATED,
            versions: 0,
            index: SealIndex::default(),
            place_due: true,
            opened_upto: 0,
        }
    }
}

/// Looks up the chain checksum of a position that is no longer in `FrameLayoutPlanner::recent`.
pub(crate) type ChainChecksumLookupFn = Box<dyn Fn(u64) -> Result<u64, Error> + Send>;

pub(crate) struct FrameLayoutPlanner {
    ids: OwnerIds,
    incarnation: u32,
    segment_bytes: u64,
    frame_bytes: usize,
    index_step_bytes: u64,
    pub registers: LogRegisters,
    pub active: ActiveSegment,
    preallocator: Arc<SegmentPreallocator>,
    chain_lookup: ChainChecksumLookupFn,
    /// Chain checksums of the newest entries, up to the last one.
    recent: VecDeque<u64>,
    /// Entries that are not in a frame yet.
    pending: Vec<LogEntry>,
    pending_weight: usize,
    pending_writers: WriterNameTable,
    /// True until an idle or a stopping writer adds the Mark that proves the last batch's sync.
    pub is_mark_due: bool,
    /// True in a repair, whose file joins the log only after it is synced. Each frame then states
    /// that all earlier frames are synced. Without this proof, recovery would take damage in them
    /// for a torn write, and cut the log.
    pub is_synced_before_use: bool,
}

/// What a frame header states about the log before the frame.
#[derive(Clone, Copy)]
struct Before {
    last: Option<LogId>,
    chain: u64,
}

impl FrameLayoutPlanner {
    pub(crate) fn new(
        ids: OwnerIds,
        incarnation: u32,
        options: &LogOptions,
        registers: LogRegisters,
        active: ActiveSegment,
        preallocator: Arc<SegmentPreallocator>,
        chain_lookup: ChainChecksumLookupFn,
    ) -> Self {
        FrameLayoutPlanner {
            ids,
            incarnation,
            segment_bytes: options.segment_bytes,
            frame_bytes: options.frame_bytes,
            index_step_bytes: options.index_step_bytes,
            registers,
            active,
            preallocator,
            chain_lookup,
            recent: VecDeque::new(),
            pending: Vec::new(),
            pending_weight: 0,
            pending_writers: WriterNameTable::default(),
            is_mark_due: false,
            is_synced_before_use: false,
        }
    }

    /// Begins a segment: either the first segment of the log, or the successor of the sealed
    /// segment `previous`.
    pub(crate) fn open_segment(
        &mut self,
        ops: &mut DiskOpBatch,
        number: u64,
        previous: PreviousSegment,
    ) -> io::Result<()> {
        let next = self.preallocator.take_segment_file(number)?;
        self.active = ActiveSegment::new(number, next.file.clone(), next.file_bytes);
        let header = SegmentHeader {
            ids: self.ids,
            number,
            incarnation: self.incarnation,
            previous_end: previous.end,
            previous_last: self.registers.outline.last(),
            previous_chain: self.registers.chain,
            previous_truncations: previous.truncations,
            previous_truncated_low: previous.truncated_low,
            previous_versions: previous.versions,
        };
        let mut bytes = Vec::with_capacity(DATA_START as usize);
        header.encode(&mut bytes);
        ops.begin_at(0);
        ops.stage(&bytes);
        ops.effects.push(IndexEffect::Opened(Segment {
            number,
            path: next.path,
            file: next.file,
            end: DATA_START,
            file_bytes: next.file_bytes,
            sealed: false,
        }));
        self.put_state(ops, 0)?;
        self.active.opened_upto = self.active.offset;
        Ok(())
    }

    pub(crate) fn state(&mut self, ops: &mut DiskOpBatch, sub: u8) -> io::Result<()> {
        self.flush(ops)?;
        let bytes: usize = self
            .registers
            .versions
            .as_slice()
            .iter()
            .map(|v| v.bytes.len() + 24)
            .sum();
        self.rotate_if_full(ops, double_len(bytes + 8))?;
        self.put_state(ops, sub)
    }

    fn put_state(&mut self, ops: &mut DiskOpBatch, sub: u8) -> io::Result<()> {
        let mut payload = Vec::new();
        encode_versions(self.registers.versions.as_slice(), &mut payload);
        let aux = self.registers.chain_at_purge;
        let before = self.before();
        self.put_frame(ops, FrameKind::State, sub, None, aux, before, &payload);
        Ok(())
    }

    pub(crate) fn push(&mut self, ops: &mut DiskOpBatch, entry: LogEntry) -> io::Result<()> {
        if let Some(last) = self.pending.last()
            && (last.id.term != entry.id.term
                || last.id.position + 1 != entry.id.position
                || self.pending_weight + entry.weight() > self.frame_bytes
                || self.pending_writers.names().len() == FRAME_WRITERS_MAX)
        {
            self.flush(ops)?;
        }
        self.pending_weight += entry.weight();
        self.pending_writers.number_of(entry.stamp.writer());
        self.pending.push(entry);
        Ok(())
    }

    /// Makes one frame of the pending entries.
    pub(crate) fn flush(&mut self, ops: &mut DiskOpBatch) -> io::Result<()> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let count = self.pending.len();
        let mut table = Vec::with_capacity((count + 1) * ENTRY_RECORD_BYTES);
        encode_table(&self.pending, &mut table);
        let payload_len = table.len()
            + self
                .pending
                .iter()
                .map(|entry| entry.body.len())
                .sum::<usize>();
        let own = align8((FRAME_HEADER_BYTES + payload_len) as u64);
        self.rotate_if_full(ops, own)?;
        let first = self.pending[0].id;
        let before = self.before();
        self.note_place(ops, first);

        ops.begin_at(self.active.offset);
        ops.entries += count;
        let head = ops.staged.len();
        ops.stage_zeros(FRAME_HEADER_BYTES);
        let table_from = ops.staged.len();
        ops.staged.extend_from_slice(&table);
        let mut chain = self.registers.chain;
        for entry in &self.pending {
            chain = chain_next(chain, entry.id, entry.kind, entry.crc, &entry.stamp);
            self.recent.push_back(chain);
        }
        let mut staged_from = table_from;
        for entry in self.pending.drain(..) {
            if entry.body.len() <= COPY_BODY_MAX || !ops.has_spare_slices() {
                ops.staged.extend_from_slice(&entry.body);
            } else {
                ops.note_staged(staged_from);
                staged_from = ops.staged.len();
                ops.bytes += entry.body.len() as u64;
                ops.parts.push(WritePart::Body(entry.body));
            }
        }
        let padding = own as usize - FRAME_HEADER_BYTES - payload_len;
        ops.staged.resize(ops.staged.len() + padding, 0);
        ops.note_staged(staged_from);
        self.pending_weight = 0;
        self.pending_writers = WriterNameTable::default();

        let header = FrameHeader {
            at: Some(first),
            count: count as u32,
            frame_len: own as u32,
            payload_len: payload_len as u32,
            payload_crc: crc32fast::hash(&table),
            aux: Some(table.len() as u64),
            ..self.header(FrameKind::Entries, before)
        };
        header.encode(&self.ids, &mut ops.staged[head..head + FRAME_HEADER_BYTES]);
        self.registers.outline.push(first, count as u64);
        self.registers.chain = chain;
        self.active.offset += own;
        self.is_mark_due = true;
        Ok(())
    }

    fn note_place(&mut self, ops: &mut DiskOpBatch, first: LogId) {
        let active = &mut self.active;
        let far = active
            .index
            .places
            .last()
            .is_none_or(|place| active.offset - place.offset >= self.index_step_bytes);
        if far || active.place_due {
            let place = SparseIndexItem {
                position: first.position,
                offset: active.offset,
            };
            active.index.places.push(place);
            active.place_due = false;
            ops.effects.push(IndexEffect::Place {
                segment: active.number,
                place,
            });
        }
        if active
            .index
            .term_starts
            .last()
            .is_none_or(|start| start.term != first.term)
        {
            active.index.term_starts.push(first);
        }
    }

    pub(crate) fn vote(&mut self, ops: &mut DiskOpBatch, vote: Vote) -> io::Result<()> {
        self.flush(ops)?;
        self.rotate_if_full(ops, double_len(0))?;
        self.registers.vote = Some(vote);
        let before = self.before();
        self.put_frame(ops, FrameKind::Vote, 0, None, None, before, &[]);
        Ok(())
    }

    pub(crate) fn truncate(
        &mut self,
        ops: &mut DiskOpBatch,
        last: Option<LogId>,
    ) -> io::Result<()> {
        self.flush(ops)?;
        let first_removed = next_position(last);
        if first_removed >= next_position(self.registers.outline.last()) {
            return Ok(());
        }
        let chain = match last {
            Some(last) => self.chain_at(last.position)?,
            None => 0,
        };
        self.truncate_to(ops, last, chain)
    }

    /// Removes everything after `last`, whose chain checksum is `chain`.
    pub(crate) fn truncate_to(
        &mut self,
        ops: &mut DiskOpBatch,
        last: Option<LogId>,
        chain: u64,
    ) -> io::Result<()> {
        let first_removed = next_position(last);
        self.rotate_if_full(ops, double_len(0))?;
        let before = self.before();
        self.put_frame(ops, FrameKind::Truncate, 0, last, Some(chain), before, &[]);
        self.registers.outline.cut(first_removed);
        self.registers.versions.cut(first_removed);
        self.registers.chain = chain;
        let remaining = self.recent.len().saturating_sub(
            usize::try_from(next_position(before.last) - first_removed).unwrap_or(usize::MAX),
        );
        self.recent.truncate(remaining);
        self.note_cut(ops, first_removed);
        Ok(())
    }

    fn note_cut(&mut self, ops: &mut DiskOpBatch, first_removed: u64) {
        let active = &mut self.active;
        active.truncations += 1;
        active.truncated_low = active.truncated_low.min(first_removed);
        active
            .index
            .places
            .retain(|place| place.position < first_removed);
        active
            .index
            .term_starts
            .retain(|start| start.position < first_removed);
        active.place_due = true;
        ops.effects.push(IndexEffect::Cut { first_removed });
    }

    fn drop_log(&mut self, ops: &mut DiskOpBatch, mark: LogId, chain: u64) {
        self.registers.outline.reset(Some(mark));
        self.registers.chain = chain;
        self.registers.chain_at_purge = Some(chain);
        self.recent.clear();
        self.note_cut(ops, 0);
    }

    pub(crate) fn purge(&mut self, ops: &mut DiskOpBatch, upto: LogId) -> io::Result<()> {
        self.flush(ops)?;
        if upto.position < next_position(self.registers.outline.purged()) {
            return Ok(());
        }
        self.rotate_if_full(ops, double_len(0))?;
        let before = self.before();
        if self.registers.outline.contains(upto) {
            // The chain checksum at `upto` is unreadable if that entry lies in a hole. Purge
            // without the checksum then, because a purge must not wait for a repair.
            let chain = self.chain_at(upto.position).ok();
            self.registers.outline.purge(upto);
            self.registers.chain_at_purge = chain;
            self.registers.versions.purge(upto);
            self.put_frame(
                ops,
                FrameKind::Purge,
                0,
                self.base(upto),
                chain,
                before,
                &[],
            );
        } else {
            let chain = chain_of_mark(upto);
            self.registers.outline.reset(Some(upto));
            self.registers.versions.purge(upto);
            self.put_frame(
                ops,
                FrameKind::Purge,
                SUB_DROPPED,
                self.base(upto),
                Some(chain),
                before,
                &[],
            );
            self.drop_log(ops, upto, chain);
        }
        Ok(())
    }

    /// The id of the version in force at the purge mark.
    fn base(&self, mark: LogId) -> Option<LogId> {
        let versions = &self.registers.versions;
        versions.base(mark).map(|base| versions.as_slice()[base].at)
    }

    pub(crate) fn version(
        &mut self,
        ops: &mut DiskOpBatch,
        version: ReplicatedStateRecord,
    ) -> io::Result<()> {
        self.flush(ops)?;
        self.rotate_if_full(ops, double_len(version.bytes.len()))?;
        let before = self.before();
        self.put_frame(
            ops,
            FrameKind::Version,
            0,
            Some(version.at),
            None,
            before,
            &version.bytes,
        );
        self.active.versions += 1;
        self.registers.versions.save(version);
        Ok(())
    }

    pub(crate) fn snapshot(
        &mut self,
        ops: &mut DiskOpBatch,
        version: ReplicatedStateRecord,
        chain: u64,
        kept: bool,
    ) -> io::Result<()> {
        self.flush(ops)?;
        self.rotate_if_full(ops, double_len(version.bytes.len()))?;
        let before = self.before();
        let at = version.at;
        if kept {
            let own = self.chain_at(at.position).unwrap_or(chain);
            self.registers.outline.purge(at);
            self.registers.chain_at_purge = Some(own);
            self.put_frame(
                ops,
                FrameKind::Snapshot,
                0,
                Some(at),
                Some(own),
                before,
                &version.bytes,
            );
            self.registers.versions.install(version);
        } else {
            self.registers.outline.reset(Some(at));
            self.put_frame(
                ops,
                FrameKind::Snapshot,
                SUB_DROPPED,
                Some(at),
                Some(chain),
                before,
                &version.bytes,
            );
            self.drop_log(ops, at, chain);
            self.registers.versions = ReplicatedStateVersions::new(vec![version]);
        }
        self.active.versions += 1;
        Ok(())
    }

    /// Adds a Mark with two copies, which proves that all earlier batches are synced.
    pub(crate) fn mark(&mut self, ops: &mut DiskOpBatch, sub: u8) -> io::Result<()> {
        self.flush(ops)?;
        self.rotate_if_full(ops, double_len(0))?;
        let before = self.before();
        self.put_frame(ops, FrameKind::Mark, sub, None, None, before, &[]);
        self.is_mark_due = false;
        Ok(())
    }

    /// Adds the Mark that ends a batch, in the same write and before the same sync. It shows
    /// recovery that the write did not stop early, and its header tells what a damaged frame before
    /// it held. `rotate_if_full` has left room for it.
    pub(crate) fn mark_batch_end(&mut self, ops: &mut DiskOpBatch) -> io::Result<()> {
        self.flush(ops)?;
        if !ops.is_empty() {
            let before = self.before();
            self.put_frame(ops, FrameKind::Mark, SUB_BATCH_END, None, None, before, &[]);
        }
        Ok(())
    }

    /// Ends a write batch: one write for the pending bytes, and one sync.
    pub(crate) fn finish(&mut self, ops: &mut DiskOpBatch) -> io::Result<()> {
        self.flush(ops)?;
        let excess = self.recent.len().saturating_sub(RECENT_CHAINS);
        self.recent.drain(..excess);
        if ops.is_empty() {
            return Ok(());
        }
        self.fill_block(ops);
        ops.close_write(&self.active.file);
        ops.sync(&self.active.file);
        let ActiveSegment { synced, offset, .. } = self.active;
        assert!(
            offset >= synced,
            "a segment's synced offset must not go back: {offset} after {synced}"
        );
        self.active.synced = offset;
        self.active.file_bytes = self.active.file_bytes.max(self.active.offset);
        ops.effects.push(IndexEffect::End {
            segment: self.active.number,
            end: self.active.offset,
            file_bytes: self.active.file_bytes,
        });
        Ok(())
    }

    /// Pads the write to the end of its block with zeros, which the file holds there anyway. To
    /// write only a part of a block, the kernel would first have to read that block from disk,
    /// unless it is in the page cache.
    fn fill_block(&self, ops: &mut DiskOpBatch) {
        let end = align_up(self.active.offset, BLOCK);
        if ops.open.is_some() && end <= self.active.file_bytes {
            ops.stage_zeros((end - self.active.offset) as usize);
        }
    }

    pub(crate) fn shrink(&mut self) {
        self.recent.clear();
        self.recent.shrink_to_fit();
        self.pending.shrink_to_fit();
    }

    fn before(&self) -> Before {
        Before {
            last: self.registers.outline.last(),
            chain: self.registers.chain,
        }
    }

    /// The chain checksum at a position of the log, including frames that are laid out but not
    /// written yet.
    fn chain_at(&self, position: u64) -> Result<u64, Error> {
        let outline = &self.registers.outline;
        let last = next_position(outline.last());
        if position + 1 == last {
            return Ok(self.registers.chain);
        }
        let back = usize::try_from(last - 1 - position).unwrap_or(usize::MAX);
        if back < self.recent.len() {
            return Ok(self.recent[self.recent.len() - 1 - back]);
        }
        if outline
            .purged()
            .is_some_and(|mark| mark.position == position)
            && let Some(chain) = self.registers.chain_at_purge
        {
            return Ok(chain);
        }
        (self.chain_lookup)(position)
    }

    fn synced_upto(&self) -> u64 {
        if self.is_synced_before_use {
            self.active.offset
        } else {
            self.active.synced
        }
    }

    fn header(&self, kind: FrameKind, before: Before) -> FrameHeader {
        FrameHeader {
            segment: self.active.number,
            offset: self.active.offset,
            incarnation: self.incarnation,
            kind,
            sub: 0,
            copy: false,
            doubled: false,
            frame_len: 0,
            payload_len: 0,
            payload_crc: 0,
            count: 0,
            truncations: self.active.truncations,
            truncated_low: self.active.truncated_low,
            versions: self.active.versions,
            synced_upto: self.synced_upto(),
            twin: 0,
            last: before.last,
            chain: before.chain,
            vote: self.registers.vote,
            purged: self.registers.outline.purged(),
            committed: self.registers.committed,
            applied: self.registers.applied,
            at: None,
            aux: None,
        }
    }

    #[expect(clippy::too_many_arguments, reason = "each call fits on one line")]
    fn put_frame(
        &mut self,
        ops: &mut DiskOpBatch,
        kind: FrameKind,
        sub: u8,
        at: Option<LogId>,
        aux: Option<u64>,
        before: Before,
        payload: &[u8],
    ) {
        let header = FrameHeader {
            sub,
            at,
            aux,
            payload_len: payload.len() as u32,
            payload_crc: crc32fast::hash(payload),
            ..self.header(kind, before)
        };
        ops.begin_at(self.active.offset);
        let from = ops.staged.len();
        let end = encode_frame(&self.ids, header, payload, &mut ops.staged);
        ops.note_staged(from);
        self.active.offset = end;
        self.is_mark_due = true;
    }

    /// Makes sure that a frame of `len` bytes fits, and moves on to the next segment if it does
    /// not.
    fn rotate_if_full(&mut self, ops: &mut DiskOpBatch, len: u64) -> io::Result<()> {
        let active = &self.active;
        // The Seal frame, which ends the segment and holds its index, must still fit after the new
        // frame. The 32 bytes are for the place and the term that the new frame may add to that
        // index.
        let seal = (FRAME_HEADER_BYTES + active.index.encoded_len() + 32) as u64;
        let batch_end = FRAME_HEADER_BYTES as u64;
        let needed = active.offset + len + batch_end + align8(seal) + TRAILER_BYTES;
        if needed <= self.segment_bytes || active.offset <= active.opened_upto {
            return Ok(());
        }
        self.rotate(ops)
    }

    /// Moves on to another segment, if `number` is still being written.
    pub(crate) fn end_segment(&mut self, ops: &mut DiskOpBatch, number: u64) -> io::Result<()> {
        self.flush(ops)?;
        if self.active.number == number {
            self.rotate(ops)
        } else {
            Ok(())
        }
    }

    /// Seals the segment, syncs it, and only then begins the next one.
    fn rotate(&mut self, ops: &mut DiskOpBatch) -> io::Result<()> {
        let file = self.active.file.clone();
        let seal_offset = self.put_seal(ops);
        let active = &self.active;
        let trailer_offset = active
            .offset
            .max(active.file_bytes.saturating_sub(TRAILER_BYTES));
        ops.close_write(&file);
        ops.write_apart(
            &file,
            trailer_offset,
            &encode_trailer(&self.ids, active.number, seal_offset),
        );
        ops.sync(&file);
        ops.rotations += 1;
        ops.effects.push(IndexEffect::Sealed {
            segment: active.number,
            end: active.offset,
            file_bytes: trailer_offset + TRAILER_BYTES,
        });
        let previous = PreviousSegment {
            end: seal_offset,
            truncations: active.truncations,
            truncated_low: active.truncated_low,
            versions: active.versions,
        };
        let number = active.number + 1;
        assert!(
            ops.ends_synced(),
            "a segment must be synced before the next one is written"
        );
        self.open_segment(ops, number, previous)
    }

    /// Writes the Seal frame and returns its offset.
    pub(crate) fn put_seal(&mut self, ops: &mut DiskOpBatch) -> u64 {
        let offset = self.active.offset;
        let mut payload = Vec::with_capacity(self.active.index.encoded_len());
        self.active.index.encode(&mut payload);
        let before = self.before();
        self.put_frame(ops, FrameKind::Seal, 0, None, None, before, &payload);
        offset
    }

    /// During a repair, copies a good frame from the old file of this segment. Does not update
    /// `registers`, so call [`FrameLayoutPlanner::continue_from`] before laying out a new frame.
    pub(crate) fn copy(
        &mut self,
        ops: &mut DiskOpBatch,
        header: &FrameHeader,
        payload: &[u8],
    ) -> io::Result<()> {
        self.flush(ops)?;
        match header.kind {
            FrameKind::Entries => self.note_place(ops, header.first()),
            FrameKind::Truncate => self.note_cut(ops, next_position(header.at)),
            FrameKind::Purge | FrameKind::Snapshot if header.sub == SUB_DROPPED => {
                self.note_cut(ops, 0)
            }
            _ => {}
        }
        let offset = self.active.offset;
        ops.begin_at(offset);
        let from = ops.staged.len();
        let header = FrameHeader {
            offset,
            synced_upto: self.synced_upto(),
            twin: 0,
            ..header.clone()
        };
        self.active.offset = encode_frame(&self.ids, header, payload, &mut ops.staged);
        ops.note_staged(from);
        Ok(())
    }

    /// The state at the end of the log, in the form that a frame header records.
    pub(crate) fn header_state(&self) -> FrameHeaderLogState {
        FrameHeaderLogState::of(&self.header(FrameKind::Mark, self.before()))
    }

    /// Sets the state for the next frame, regardless of the frames written before: the next frame
    /// follows `last`, whose chain checksum is `chain`.
    pub(crate) fn continue_from(
        &mut self,
        ops: &mut DiskOpBatch,
        last: Option<LogId>,
        chain: u64,
        header_state: &FrameHeaderLogState,
    ) -> io::Result<()> {
        self.flush(ops)?;
        let FrameHeaderLogState {
            incarnation,
            truncations,
            truncated_low,
            versions,
            vote,
            purged,
            hints,
        } = *header_state;
        self.incarnation = incarnation;
        self.registers.outline = LogIdOutline::unknown_upto(last, purged);
        self.registers.chain = chain;
        self.registers.vote = vote;
        self.registers.committed = hints.committed;
        self.registers.applied = hints.applied;
        self.active.truncations = truncations;
        self.active.truncated_low = truncated_low;
        self.active.versions = versions;
        Ok(())
    }
}

/// What a segment header states about the previous segment, besides the last id and the chain.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PreviousSegment {
    pub end: u64,
    pub truncations: u32,
    pub truncated_low: u64,
    pub versions: u32,
}

impl PreviousSegment {
    pub(crate) const NONE: PreviousSegment = PreviousSegment {
        end: 0,
        truncations: 0,
        truncated_low: NOT_TRUNCATED,
        versions: 0,
    };
}

/// An upper bound for the bytes of a frame with two copies, including the padding that puts them in
/// different blocks.
fn double_len(payload: usize) -> u64 {
    2 * align8((FRAME_HEADER_BYTES + payload) as u64) + BLOCK
}

/// Appends a frame, and its second copy if its kind needs one. Fills in the lengths and flags of
/// the header. Returns the offset after the frame.
pub(crate) fn encode_frame(
    ids: &OwnerIds,
    mut header: FrameHeader,
    payload: &[u8],
    out: &mut Vec<u8>,
) -> u64 {
    let own = header.own_len();
    let offset = header.offset;
    header.doubled = header.kind.is_double(header.sub) && payload.len() <= DOUBLE_PAYLOAD_MAX;
    header.copy = false;
    if !header.doubled {
        header.frame_len = own as u32;
        put_copy(ids, &header, payload, out);
        return offset + own;
    }
    let second = second_copy_offset(offset, own);
    header.frame_len = (second + own - offset) as u32;
    put_copy(ids, &header, payload, out);
    out.resize(out.len() + (second - offset - own) as usize, 0);
    let copy = FrameHeader {
        copy: true,
        doubled: false,
        twin: offset,
        offset: second,
        frame_len: own as u32,
        ..header
    };
    put_copy(ids, &copy, payload, out);
    second + own
}

fn put_copy(ids: &OwnerIds, header: &FrameHeader, payload: &[u8], out: &mut Vec<u8>) {
    let from = out.len();
    out.resize(from + FRAME_HEADER_BYTES, 0);
    header.encode(ids, &mut out[from..]);
    out.extend_from_slice(payload);
    out.resize(from + header.own_len() as usize, 0);
}
