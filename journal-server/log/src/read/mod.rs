//! Reads entries from synced segments and verifies their checksums. A reader looks up an offset in
//! the sparse index, and scans the frames from there. The reader fetches large pieces of the file,
//! and entry bodies are slices of those pieces.

pub(crate) mod purged;
pub(crate) mod scrub;

use std::io;
use std::ops::Range;

use super::format::{FrameKind, chain_after, file_name};
use super::repair::inspect;
use super::types::{Error, LogEntry, OwnerIds, next_position};
use crate::format::scan::{EntriesFrame, FileReadWindow, FrameRead, read_frame, second_copy};
use crate::shared::LogShared;
use crate::shared::index::{Segment, SegmentStretch};

/// Largest read-ahead of one scan, in bytes. A larger frame is still read at once.
const PIECE_BYTES: u64 = 256 << 10;

/// Why a read failed.
enum ReadFailure {
    /// An unreadable frame, which may hold the requested entry.
    Damage {
        segment: u64,
    },
    Error(Error),
}

impl From<Error> for ReadFailure {
    fn from(error: Error) -> ReadFailure {
        ReadFailure::Error(error)
    }
}

/// A scan over the Entries frames of a segment, starting at an offset from the sparse index.
struct SegmentScan<'a> {
    ids: &'a OwnerIds,
    segment: Segment,
    window: FileReadWindow,
    offset: u64,
}

impl<'a> SegmentScan<'a> {
    fn new(ids: &'a OwnerIds, segment: Segment, offset: u64, piece_bytes: u64) -> Self {
        let window = FileReadWindow::new(segment.file.clone(), segment.end, piece_bytes);
        SegmentScan {
            ids,
            segment,
            window,
            offset,
        }
    }

    /// Returns the next Entries frame, without verifying its bodies. `position` is the next entry
    /// that the reader wants. An unreadable frame is skipped if it is known to hold no entry at or
    /// after `position`.
    fn next(&mut self, position: u64) -> Result<Option<EntriesFrame>, ReadFailure> {
        while self.offset < self.segment.end {
            let ids = self.ids;
            let number = self.segment.number;
            let reading = |error| reading(&self.segment, error);
            match read_frame(&mut self.window, ids, number, self.offset, 0).map_err(reading)? {
                FrameRead::Entries(frame) => {
                    self.offset = frame.header.end();
                    return Ok(Some(frame));
                }
                FrameRead::Other(header, _) => self.offset = header.end(),
                // Skip the damaged frame, because it holds no entry at or after `position`.
                FrameRead::BadPayload(header)
                    if header.kind != FrameKind::Entries || header.last_position() < position =>
                {
                    self.offset = header.end();
                }
                FrameRead::BadPayload(_) => return Err(ReadFailure::Damage { segment: number }),
                FrameRead::NoFrame => {
                    match second_copy(&mut self.window, ids, number, self.offset, 0)
                        .map_err(reading)?
                    {
                        Some((header, _)) => self.offset = header.end(),
                        None => return Err(ReadFailure::Damage { segment: number }),
                    }
                }
            }
        }
        Ok(None)
    }
}

/// Runs `read` for `position`. If the read hits damage, the segment is inspected once. If the
/// inspection finds a hole at `position`, returns that hole as an error. If it finds no hole there,
/// the entry itself is readable, so `read` runs again. The second read avoids the damage: either
/// the inspection has added an offset after the damage to the index, or a repair has replaced the
/// file in the meantime.
fn read_at<T>(
    shared: &LogShared,
    position: u64,
    mut read: impl FnMut() -> Result<T, ReadFailure>,
) -> Result<T, Error> {
    let segment = match read() {
        Ok(value) => return Ok(value),
        Err(ReadFailure::Error(error)) => return Err(error),
        Err(ReadFailure::Damage { segment }) => segment,
    };
    if let Some(hole) = inspect(shared, segment, position)? {
        return Err(Error::Damaged {
            hole: Box::new(hole),
        });
    }
    read().map_err(|stop| match stop {
        ReadFailure::Error(error) => error,
        ReadFailure::Damage { segment } => Error::Invalid {
            path: shared.preallocator.dir.join(file_name(segment)),
            why: format!("position {position} cannot be read, although no hole covers it"),
        },
    })
}

fn reading(segment: &Segment, error: io::Error) -> Error {
    Error::Io {
        what: format!("reading {}", segment.path.display()),
        source: error,
    }
}

pub(crate) fn read_blocking(
    shared: &LogShared,
    from: u64,
    to: u64,
    max_bytes: usize,
) -> Result<Vec<LogEntry>, Error> {
    let mut out: Vec<LogEntry> = Vec::new();
    let mut bytes = 0usize;
    let mut at = from;
    loop {
        let stop = {
            let state = shared.state.lock();
            let first = next_position(state.outline.purged());
            if at < first {
                if out.is_empty() {
                    return Err(Error::Purged { first });
                }
                return Ok(out);
            }
            let stop = to.min(next_position(state.outline.last()));
            if at >= stop || state.ring.read(at, stop, max_bytes, &mut bytes, &mut out) {
                return Ok(out);
            }
            state.ring.first().map_or(stop, |first| first.min(stop))
        };
        let before = out.len();
        match read_at(shared, at, || {
            read_disk(shared, at, stop, max_bytes, &mut bytes, &mut out)
        }) {
            Ok(full) if full => return Ok(out),
            Ok(_) => {}
            // Return the entries before the hole. The caller gets the error when its next read
            // begins in the hole.
            Err(Error::Damaged { .. }) if !out.is_empty() => return Ok(out),
            Err(error) => {
                if purged_meanwhile(shared, at).is_some() {
                    continue;
                }
                return Err(error);
            }
        }
        if out.len() == before {
            if purged_meanwhile(shared, at).is_some() {
                continue;
            }
            return Err(Error::Invalid {
                path: shared.preallocator.dir.clone(),
                why: format!("position {at} is in the log, but no segment holds it"),
            });
        }
        at += (out.len() - before) as u64;
    }
}

fn purged_meanwhile(shared: &LogShared, position: u64) -> Option<u64> {
    let first = next_position(shared.state.lock().outline.purged());
    (position < first).then_some(first)
}

/// Finds the stretch that holds `from`, and reads it with `read_stretch`.
fn read_disk(
    shared: &LogShared,
    from: u64,
    to: u64,
    max_bytes: usize,
    bytes: &mut usize,
    out: &mut Vec<LogEntry>,
) -> Result<bool, ReadFailure> {
    let Some(stretch) = shared.index.read().find(from) else {
        return Ok(false);
    };
    let step_bytes = shared.options.index_step_bytes;
    read_stretch(
        &shared.ids,
        step_bytes,
        stretch,
        from..to,
        max_bytes,
        bytes,
        out,
    )
}

/// Reads the entries at `positions`, but only within one `SegmentStretch`: the part of a segment
/// between two offsets of the index, which are about `step_bytes` apart. If there is damage after
/// the first entry, stops before the damage. Returns true if `max_bytes` is reached.
fn read_stretch(
    ids: &OwnerIds,
    step_bytes: u64,
    stretch: SegmentStretch,
    positions: Range<u64>,
    max_bytes: usize,
    bytes: &mut usize,
    out: &mut Vec<LogEntry>,
) -> Result<bool, ReadFailure> {
    let SegmentStretch {
        segment,
        offset,
        limit,
    } = stretch;
    let from = positions.start;
    let stop = positions.end.min(limit);
    let mut at = from;
    let budget = (max_bytes.saturating_sub(*bytes) as u64).saturating_add(step_bytes);
    let mut walk = SegmentScan::new(ids, segment, offset, budget.clamp(16 << 10, PIECE_BYTES));
    while at < stop {
        let frame = match walk.next(at) {
            Err(ReadFailure::Damage { .. }) if at > from => return Ok(false),
            frame => frame?,
        };
        let Some(frame) = frame else { break };
        for entry in frame.entries(at, stop) {
            let Ok(entry) = entry else {
                return if at > from {
                    Ok(false)
                } else {
                    Err(ReadFailure::Damage {
                        segment: walk.segment.number,
                    })
                };
            };
            if entry.id.position != at {
                return Err(reading(
                    &walk.segment,
                    io::Error::other(format!("expected position {at}, found {}", entry.id)),
                )
                .into());
            }
            if !out.is_empty() && *bytes + entry.weight() > max_bytes {
                return Ok(true);
            }
            *bytes += entry.weight();
            at += 1;
            out.push(entry);
        }
    }
    Ok(*bytes >= max_bytes)
}

/// The chain checksum at a position. The chain at the purge mark and the chains that other nodes
/// have reported are in memory. Any other chain is computed from the frame that holds the position.
pub(crate) fn chain_at(shared: &LogShared, position: u64) -> Result<u64, Error> {
    {
        let state = shared.state.lock();
        let mut chains = state.purged_chain.iter().chain(&state.reported_chains);
        if let Some((_, chain)) = chains.find(|(at, _)| at.position == position) {
            return Ok(*chain);
        }
    }
    read_at(shared, position, || chain_on_disk(shared, position))
}

fn chain_on_disk(shared: &LogShared, position: u64) -> Result<u64, ReadFailure> {
    let not_there = || {
        ReadFailure::Error(Error::Refused {
            why: format!("position {position} is not in a segment"),
        })
    };
    let found = shared
        .index
        .read()
        .find(position)
        .filter(|stretch| position < stretch.limit);
    let Some(SegmentStretch {
        segment, offset, ..
    }) = found
    else {
        return Err(not_there());
    };
    let mut walk = SegmentScan::new(&shared.ids, segment, offset, 64 << 10);
    while let Some(frame) = walk.next(position)? {
        let first = frame.header.first();
        if position >= first.position && position <= frame.header.last_position() {
            let count = (position - first.position + 1) as usize;
            return Ok(chain_after(&frame.header, &frame.records[..count]));
        }
    }
    Err(not_there())
}
