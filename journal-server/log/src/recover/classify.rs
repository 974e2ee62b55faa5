//! The central decision of crash recovery: is an unreadable frame a torn write, or data corruption?
//!
//! A frame is torn only if nothing proves that it was synced, and it also looks torn.
//!
//! # Proofs of a sync
//!
//! - The writer syncs one write batch before it lays out the next, and every frame header records
//!   in `synced_upto` how far the segment was synced. So each batch proves all earlier ones. After
//!   two idle seconds, and at a clean stop, the writer adds a Mark frame to prove the last batch.
//! - A segment is sealed and synced before the first write to the next segment.
//! - A segment is deleted only after a purge mark that covers it is synced. So if segments are gone
//!   and no earlier frame holds such a purge mark, then this frame or a later one was synced.
//!
//! # What a torn frame looks like
//!
//! The writer writes only over zeros, or beyond the end of the file. It hands each batch to the
//! kernel in one call for each segment, and a device writes a sector completely or not at all. So
//! there are two ways to tear a frame:
//!
//! 1. The write stops at some byte, because the process dies or the disk is full, or a power cut
//!    takes the file's new length. Then only zeros follow the frame.
//! 2. A power cut takes some sectors. Then the frame begins with a zero, or a whole sector of zeros
//!    reaches into bytes that fail their checksum.
//!
//! A synced frame with a flipped bit looks like neither. It is followed by the Mark that ends every
//! batch, and its first byte has three bits set. The exception is an entry that itself holds a
//! whole sector of zeros. ADR 3 lists what remains.

use std::io;
use std::ops::Range;

use crate::format::scan::{FileReadWindow, FrameRead, dirty_end, is_zero};
use crate::format::{FRAME_HEADER_BYTES, FrameHeader};

/// The bytes that every device writes completely or not at all.
const SECTOR: u64 = 512;

/// The cause of an unreadable frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BadFrame {
    /// A torn write: a crash interrupted it before it was acknowledged. Recovery cuts the frame and
    /// everything after it, without asking other nodes.
    Torn,
    /// Corruption of a frame that may have been synced. Never cut it, because its entries may have
    /// been acknowledged.
    Damaged,
}

/// Classifies the unreadable frame at `at`, which nothing proves to be synced. `header` is its
/// header, if that is readable.
pub(crate) fn classify_unproven(
    window: &mut FileReadWindow,
    at: u64,
    header: Option<&FrameHeader>,
    unread: &FrameRead,
) -> io::Result<BadFrame> {
    if is_zero(&window.get(at, 1)?) {
        return Ok(BadFrame::Torn);
    }
    let end = header.map_or(at + FRAME_HEADER_BYTES as u64, FrameHeader::end);
    if dirty_end(window, end)? == end {
        return Ok(BadFrame::Torn);
    }
    for bytes in unread.bad_bytes(at) {
        if touches_blank_sector(window, bytes)? {
            return Ok(BadFrame::Torn);
        }
    }
    Ok(BadFrame::Damaged)
}

fn touches_blank_sector(window: &mut FileReadWindow, bytes: Range<u64>) -> io::Result<bool> {
    for sector in bytes.start / SECTOR..bytes.end.div_ceil(SECTOR) {
        if is_zero(&window.get(sector * SECTOR, SECTOR)?) {
            return Ok(true);
        }
    }
    Ok(false)
}
