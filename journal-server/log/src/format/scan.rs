//! Reads one segment file frame by frame and reports what it finds at each offset: a good frame, or
//! a bad frame with its header if that is readable. Does not interpret the frames, and changes
//! nothing.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::{
    BLOCK, DOUBLE_PAYLOAD_MAX, EntryTableRow, FRAME_HEADER_BYTES, FRAME_MAGIC, FrameHeader,
    FrameKind, decode_table, second_copy_offset,
};
use crate::disk::File;
use crate::types::{LogEntry, LogId, OwnerIds};

/// A buffered reader of a file.
///
/// Blocks that the device cannot read are returned as zeros and remembered. A frame that touches
/// such a block fails its checksums, so bad blocks are handled like any other damage.
pub(crate) struct FileReadWindow {
    file: Arc<dyn File>,
    /// The offset at which reading stops (exclusive).
    end: u64,
    piece_bytes: u64,
    at: u64,
    piece: Bytes,
    /// Offsets of the unreadable blocks.
    unreadable: BTreeSet<u64>,
}

impl FileReadWindow {
    pub(crate) fn new(file: Arc<dyn File>, end: u64, piece_bytes: u64) -> Self {
        FileReadWindow {
            file,
            end,
            piece_bytes,
            at: 0,
            piece: Bytes::new(),
            unreadable: BTreeSet::new(),
        }
    }

    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    /// Returns the bytes at `[offset, offset + len)`, or fewer where the file ends.
    pub(crate) fn get(&mut self, offset: u64, len: u64) -> io::Result<Bytes> {
        let len = len.min(self.end.saturating_sub(offset));
        let is_buffered = offset >= self.at && offset + len <= self.at + self.piece.len() as u64;
        if !is_buffered {
            let want = len
                .max(self.piece_bytes)
                .min(self.end.saturating_sub(offset));
            let mut piece = vec![0u8; want as usize];
            if let Err(error) = self.file.read_exact_at(&mut piece, offset) {
                self.read_around(&mut piece, offset, error)?;
            }
            self.at = offset;
            self.piece = Bytes::from(piece);
        }
        let from = (offset - self.at) as usize;
        Ok(self.piece.slice(from..from + len as usize))
    }

    /// Offsets of the blocks that could not be read, beginning with the block of `offset`.
    pub(crate) fn unreadable_from(&self, offset: u64) -> impl Iterator<Item = u64> {
        self.unreadable.range(offset / BLOCK * BLOCK..).copied()
    }

    /// After a read of `piece` has failed with `error`, reads the piece block by block and skips
    /// the bad blocks. If every block is unreadable, the cause may be an outage of the whole
    /// device, perhaps a brief one, and not damage. To tell the two apart, this function reads the
    /// first block of the file. If that read fails too, it assumes an outage and returns `error`.
    fn read_around(&mut self, piece: &mut [u8], offset: u64, error: io::Error) -> io::Result<()> {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            return Err(error);
        }
        let blocks = (offset + piece.len() as u64).div_ceil(BLOCK) - offset / BLOCK;
        let mut unreadable = self.read_blocks(piece, offset);
        if unreadable.len() as u64 == blocks && piece.len() as u64 > BLOCK {
            if !self.is_beginning_readable() {
                return Err(error);
            }
            // The device works now. Either the whole piece is bad, or the device has just recovered
            // from an outage. Read the piece again to find out which.
            unreadable = self.read_blocks(piece, offset);
        }
        self.unreadable.extend(unreadable);
        Ok(())
    }

    /// Reads a piece block by block. Returns the offsets of unreadable blocks, which are zeros in
    /// the piece.
    fn read_blocks(&self, piece: &mut [u8], offset: u64) -> Vec<u64> {
        let end = offset + piece.len() as u64;
        let mut at = offset;
        let mut unreadable = Vec::new();
        while at < end {
            let block = at / BLOCK * BLOCK;
            let next = (block + BLOCK).min(end);
            let part = &mut piece[(at - offset) as usize..(next - offset) as usize];
            if self.file.read_exact_at(part, at).is_err() {
                part.fill(0);
                unreadable.push(block);
            }
            at = next;
        }
        unreadable
    }

    /// True if the device itself, and not only the page cache, can return the first block of the
    /// file.
    fn is_beginning_readable(&self) -> bool {
        let mut block = [0; BLOCK as usize];
        self.file
            .drop_cache()
            .and_then(|()| self.file.read_exact_at(&mut block, 0))
            .is_ok()
    }
}

/// An Entries frame whose header and table (one record for each entry) have passed their checksums.
/// The bodies of the entries are not verified yet.
pub(crate) struct EntriesFrame {
    pub header: FrameHeader,
    pub records: Vec<EntryTableRow>,
    pub payload: Bytes,
}

impl EntriesFrame {
    /// The entries at `[from, to)`, each with a verified body. `Err` holds the position of a
    /// damaged entry.
    pub(crate) fn entries(
        &self,
        from: u64,
        to: u64,
    ) -> impl Iterator<Item = Result<LogEntry, u64>> + '_ {
        let first = self.header.first();
        let mut at = self.header.table_bytes();
        self.records
            .iter()
            .enumerate()
            .filter_map(move |(i, record)| {
                let start = at;
                at += record.len as usize;
                let id = LogId::new(first.term, first.position + i as u64);
                if id.position < from || id.position >= to {
                    return None;
                }
                let body = self.payload.slice(start..at);
                let whole = crc32fast::hash(&body) == record.crc;
                let EntryTableRow {
                    kind,
                    crc,
                    ref stamp,
                    ..
                } = *record;
                Some(if whole {
                    Ok(LogEntry {
                        id,
                        kind,
                        crc,
                        stamp: stamp.clone(),
                        body,
                    })
                } else {
                    Err(id.position)
                })
            })
    }

    /// Positions whose bodies are damaged.
    pub(crate) fn bad_bodies(&self) -> Vec<u64> {
        self.entries(0, u64::MAX).filter_map(Result::err).collect()
    }
}

/// The result of reading at an offset where a frame should begin.
pub(crate) enum FrameRead {
    /// Header and table are good. The caller verifies the bodies.
    Entries(EntriesFrame),
    /// A good frame of any other kind, with its payload. If the frame is stored twice, only this
    /// copy was read.
    Other(FrameHeader, Bytes),
    /// The header is good, but the payload is not.
    BadPayload(FrameHeader),
    /// There is no valid header, or the frame would end beyond the readable range.
    NoFrame,
}

impl FrameRead {
    /// The ranges of the file that fail their checksums, in the frame that was read at `offset`.
    pub(crate) fn bad_bytes(&self, offset: u64) -> Vec<Range<u64>> {
        let payload = offset + FRAME_HEADER_BYTES as u64;
        let mut ranges = Vec::new();
        match self {
            FrameRead::Other(..) => {}
            FrameRead::NoFrame => ranges.push(offset..payload),
            FrameRead::BadPayload(header) if header.kind == FrameKind::Entries => {
                ranges.push(payload..payload + header.table_bytes() as u64);
            }
            FrameRead::BadPayload(header) => {
                ranges.push(payload..payload + u64::from(header.payload_len));
            }
            FrameRead::Entries(frame) => {
                let mut start = payload + frame.header.table_bytes() as u64;
                for (record, entry) in frame.records.iter().zip(frame.entries(0, u64::MAX)) {
                    let end = start + u64::from(record.len);
                    if entry.is_err() {
                        ranges.push(start..end);
                    }
                    start = end;
                }
            }
        }
        ranges
    }
}

/// The frame header at `offset`, if there is one. Ignores a header from an incarnation before
/// `incarnation`, because such a header is a leftover of an earlier opening of the log.
pub(crate) fn header_at(
    window: &mut FileReadWindow,
    ids: &OwnerIds,
    segment: u64,
    offset: u64,
    incarnation: u32,
) -> io::Result<Option<FrameHeader>> {
    let head = window.get(offset, FRAME_HEADER_BYTES as u64)?;
    Ok(FrameHeader::decode(&head, ids, segment, offset)
        .filter(|header| header.incarnation >= incarnation))
}

/// Reads the frame at `offset`.
pub(crate) fn read_frame(
    window: &mut FileReadWindow,
    ids: &OwnerIds,
    segment: u64,
    offset: u64,
    incarnation: u32,
) -> io::Result<FrameRead> {
    let header = header_at(window, ids, segment, offset, incarnation)?;
    let Some(header) = header.filter(|header| header.end() <= window.end()) else {
        return Ok(FrameRead::NoFrame);
    };
    let payload = window.get(
        offset + FRAME_HEADER_BYTES as u64,
        u64::from(header.payload_len),
    )?;
    if payload.len() != header.payload_len as usize {
        return Ok(FrameRead::BadPayload(header));
    }
    Ok(match header.kind {
        FrameKind::Entries => match decode_table(&header, &payload) {
            Some(records) => FrameRead::Entries(EntriesFrame {
                header,
                records,
                payload,
            }),
            None => FrameRead::BadPayload(header),
        },
        _ if crc32fast::hash(&payload) == header.payload_crc => FrameRead::Other(header, payload),
        _ => FrameRead::BadPayload(header),
    })
}

/// Some kinds of frames are stored twice. If the copy at `offset` is damaged, this finds the second
/// copy. The returned header has the offset of the second copy, so its `end()` is the offset of the
/// next frame.
pub(crate) fn second_copy(
    window: &mut FileReadWindow,
    ids: &OwnerIds,
    segment: u64,
    offset: u64,
    incarnation: u32,
) -> io::Result<Option<(FrameHeader, Bytes)>> {
    let reach = offset + 2 * BLOCK + DOUBLE_PAYLOAD_MAX as u64;
    let mut at = second_copy_offset(offset, FRAME_HEADER_BYTES as u64);
    while at < reach {
        let head = window.get(at, FRAME_HEADER_BYTES as u64)?;
        if head.len() < FRAME_HEADER_BYTES {
            return Ok(None);
        }
        let header = FrameHeader::decode(&head, ids, segment, at);
        if header.is_some_and(|header| header.copy && header.twin == offset) {
            return Ok(match read_frame(window, ids, segment, at, incarnation)? {
                FrameRead::Other(header, payload) => Some((header, payload)),
                _ => None,
            });
        }
        at += BLOCK;
    }
    Ok(None)
}

/// Finds the first readable frame header at or after `from`. Skips headers from incarnations before
/// `incarnation`.
pub(crate) fn next_header(
    window: &mut FileReadWindow,
    ids: &OwnerIds,
    segment: u64,
    from: u64,
    incarnation: u32,
) -> io::Result<Option<FrameHeader>> {
    const STEP: u64 = 64 << 10;
    let magic = FRAME_MAGIC.to_le_bytes();
    let mut at = from;
    while at + FRAME_HEADER_BYTES as u64 <= window.end() {
        let piece = window.get(at, STEP)?;
        if !is_zero(&piece) {
            for start in (0..piece.len()).step_by(8) {
                if piece.len() - start < 4 || piece[start..start + 4] != magic {
                    continue;
                }
                let offset = at + start as u64;
                let head = window.get(offset, FRAME_HEADER_BYTES as u64)?;
                let header = FrameHeader::decode(&head, ids, segment, offset);
                if let Some(header) = header.filter(|header| header.incarnation >= incarnation) {
                    return Ok(Some(header));
                }
            }
        }
        at += STEP;
    }
    Ok(None)
}

/// The offset after the last non-zero byte at or after `from`, or `from` if there is no such byte.
pub(crate) fn dirty_end(window: &mut FileReadWindow, from: u64) -> io::Result<u64> {
    const STEP: u64 = 64 << 10;
    let mut at = from;
    let mut end = from;
    while at < window.end() {
        let piece = window.get(at, STEP)?;
        if !is_zero(&piece)
            && let Some(last) = piece.iter().rposition(|byte| *byte != 0)
        {
            end = at + last as u64 + 1;
        }
        at += piece.len() as u64;
    }
    Ok(end)
}

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    // A comparison of slices is a `memcmp`, which is fast even in a build that is hardly optimised.
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes
        .chunks(ZEROS.len())
        .all(|chunk| *chunk == ZEROS[..chunk.len()])
}
