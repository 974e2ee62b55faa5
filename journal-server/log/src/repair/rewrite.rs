//! Repairs a damaged segment by rewriting it: copies the readable frames of the old file, and adds
//! the entries from peers.
//!
//! The new file replaces the old one by a rename, so a crash leaves either the old file or the new
//! one. Running readers keep their handle to the old file. Before the rename, the recovery code
//! reads the new file back, and compares its chain checksum with the header of the next segment.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use crate::disk::File;
use crate::format::scan::{
    EntriesFrame, FileReadWindow, FrameRead, header_at, next_header, read_frame, second_copy,
};
use crate::format::{
    DATA_START, FrameHeader, FrameHeaderLogState, FrameKind, SUB_IDLE, SegmentHeader,
    TRAILER_BYTES, encode_trailer, record_of,
};
use crate::recover::read_header;
use crate::recover::replay::{SegmentReplayer, SegmentWithHeader};
use crate::shared::index::Segment;
use crate::shared::open_hole::OpenHole;
use crate::shared::preallocated::SegmentPreallocator;
use crate::types::{Error, LogId, LogOptions, OwnerIds, next_position};
use crate::write::layout::{ActiveSegment, FrameLayoutPlanner, LogRegisters};
use crate::write::ops::DiskOpBatch;

/// Bytes that a repair writes before each sync. This limits the memory of a repair. It also keeps
/// each sync short, which matters because the writer's own syncs wait behind those of the repair.
const STEP_BYTES: u64 = 4 << 20;

/// During a repair, the size limit of a frame is raised to at least this many bytes, several times
/// the normal limit. The reason is that a repair is refused if the new segment is longer than the
/// original. Each extra frame adds bytes, because it repeats the names of the clients that wrote
/// its entries. With the higher limit, the repair needs no more frames than were lost.
const FRAME_BYTES_MIN: usize = 4 << 20;

/// A repair starts only if `segment_bytes / KEPT_FREE_PART` bytes stay free after it has written
/// the new file. This space is kept for votes, because failing to write a vote is fatal for the
/// log. With the default segment size, 8 MiB stay free, enough for a thousand votes.
const KEPT_FREE_PART: u64 = 8;

/// The log that the segment belongs to.
pub(crate) struct RepairContext<'a> {
    pub ids: &'a OwnerIds,
    pub options: &'a LogOptions,
    pub preallocator: &'a Arc<SegmentPreallocator>,
    /// Positions that must be readable in the new file, besides those of the holes.
    pub required: Range<u64>,
}

/// The state at the end of the segment.
pub(crate) enum SegmentEndState {
    /// Another segment follows, and its header records that state.
    Followed(SegmentHeader),
    /// The log ends in this segment. `last` is the log's last id and its chain checksum. It is
    /// `None` if the newest entries are in a hole. Both values then come from the last entry that
    /// the peers supply.
    Last {
        last: Option<(Option<LogId>, u64)>,
        header_state: FrameHeaderLogState,
    },
}

/// Rewrites the segment with the entries offered for `open_holes`, and replaces the old file. Every
/// hole must have all its entries. Returns the replay of the new segment, whose index has the new
/// file and places. The new segment may still have holes, but all entries at the positions of
/// `open_holes` and `context.required` are readable.
pub(crate) fn rewrite(
    context: &RepairContext<'_>,
    old: &Segment,
    end: &SegmentEndState,
    open_holes: &[&OpenHole],
) -> Result<SegmentReplayer, Error> {
    let path = old.path.with_extension("tmp");
    let fs = &context.preallocator.fs;
    // An earlier, failed attempt may have left the file behind.
    let _ = fs.unlink(&path);
    let space_check = context
        .preallocator
        .check_free_space(old.end, context.options.segment_bytes / KEPT_FREE_PART);
    space_check.map_err(Error::io(format!("repairing {}", old.path.display())))?;
    let result = fs
        .create(&path)
        .map_err(Error::io(format!("creating {}", path.display())))
        .and_then(|file| {
            let replay = write(context, old, end, open_holes, &path, file)?;
            let renaming = Error::io(format!("replacing {}", old.path.display()));
            fs.rename(&path, &old.path)
                .and_then(|()| context.preallocator.sync_names())
                .map_err(renaming)?;
            Ok(replay)
        });
    result.inspect_err(|_| drop(fs.unlink(&path)))
}

fn write(
    context: &RepairContext<'_>,
    old: &Segment,
    end: &SegmentEndState,
    open_holes: &[&OpenHole],
    path: &Path,
    file: Arc<dyn File>,
) -> Result<SegmentReplayer, Error> {
    let writing = || Error::io(format!("writing {}", path.display()));
    // The read error may be temporary, and a new file without a header would keep the log from ever
    // opening again.
    let Ok(header) = read_header(&old.file, old.file_bytes) else {
        return Err(Error::Refused {
            why: format!("the header of segment {} cannot be read", old.number),
        });
    };
    let mut copy = SegmentCopy::new(context, old.number, file.clone());
    copy.open(&header);
    let is_sealed = copy.frames(old, end, open_holes)?;
    copy.end(end, is_sealed).map_err(writing())?;
    if let (Some(seal), SegmentEndState::Followed(next)) = (copy.seal, end)
        && seal > next.previous_end
    {
        // The next segment's header records where this segment's frames end (`previous_end`).
        // Recovery would ignore the frames beyond that offset as leftovers, so the new file must
        // not be longer.
        return Err(Error::Refused {
            why:
                "the repaired segment would be longer than the original: this node must be replaced"
                    .into(),
        });
    }

    // Read from the device and not from the page cache.
    file.drop_cache().map_err(writing())?;
    let number = old.number;
    let offset = copy.layout.active.offset;
    let next = match end {
        SegmentEndState::Followed(next) => Some(next),
        SegmentEndState::Last { .. } => None,
    };
    let begun = SegmentWithHeader {
        number,
        path: old.path.clone(),
        file: file.clone(),
        file_bytes: offset,
        header,
    };
    let mut replay =
        SegmentReplayer::for_inspection(*context.ids, context.options.index_step_bytes);
    replay.inspect(&begun, next)?;
    let filled = open_holes
        .iter()
        .map(|open_hole| open_hole.hole.first..open_hole.hole.last + 1);
    for positions in filled.chain([context.required.clone()]) {
        if let Some(left) = replay
            .open_holes
            .iter()
            .find(|left| left.has_damage_in(&positions))
        {
            let why = format!(
                "entries cannot be read back from the new file ({})",
                left.hole
            );
            return Err(Error::Refused { why });
        }
    }
    // The new segment may still have holes, in trimmed or truncated entries. Write the trailer only
    // if it has none. With a trailer, recovery reads only the footer (the Seal frame and the
    // trailer), which does not record holes. Without a trailer, recovery reads the segment frame by
    // frame.
    if let Some(seal) = copy.seal.filter(|_| replay.open_holes.is_empty()) {
        let trailer = encode_trailer(context.ids, number, seal);
        file.write_all_at(&[std::io::IoSlice::new(&trailer)], offset)
            .and_then(|()| file.sync())
            .map_err(writing())?;
        if let Some(segment) = replay.index.segment_mut(number) {
            segment.file_bytes = offset + TRAILER_BYTES;
        }
    }
    Ok(replay)
}

/// The new file while it is being written.
struct SegmentCopy<'a> {
    context: &'a RepairContext<'a>,
    layout: FrameLayoutPlanner,
    ops: DiskOpBatch,
    /// The state in the newest header that was read.
    header_state: Option<FrameHeaderLogState>,
    /// The offset of the Seal frame.
    seal: Option<u64>,
}

impl<'a> SegmentCopy<'a> {
    fn new(context: &'a RepairContext<'a>, number: u64, file: Arc<dyn File>) -> Self {
        // `FrameLayoutPlanner` requires a function that looks up chain checksums. A repair never
        // calls that function, so a stub that returns an error is enough.
        let lookup = Box::new(|position| {
            Err(Error::Refused {
                why: format!("{position} is being repaired"),
            })
        });
        // Use few, large frames, so that the repaired entries need no more bytes than the lost
        // ones. Also lift the size limit of the segment, so that the layout never begins another
        // one.
        let frame_bytes = context.options.frame_bytes.max(FRAME_BYTES_MIN);
        let options = LogOptions {
            segment_bytes: u64::MAX,
            frame_bytes,
            ..context.options.clone()
        };
        let active = ActiveSegment::new(number, file, 0);
        let registers = LogRegisters::default();
        let mut layout = FrameLayoutPlanner::new(
            *context.ids,
            0,
            &options,
            registers,
            active,
            context.preallocator.clone(),
            lookup,
        );
        layout.is_synced_before_use = true;
        SegmentCopy {
            context,
            layout,
            ops: DiskOpBatch::default(),
            header_state: None,
            seal: None,
        }
    }

    fn open(&mut self, header: &SegmentHeader) {
        let mut bytes = Vec::with_capacity(DATA_START as usize);
        header.encode(&mut bytes);
        self.ops.begin_at(0);
        self.ops.stage(&bytes);
    }

    /// Copies the frames before the Seal. Returns whether the segment is sealed.
    fn frames(
        &mut self,
        old: &Segment,
        end: &SegmentEndState,
        open_holes: &[&OpenHole],
    ) -> Result<bool, Error> {
        let reading = || {
            |error| Error::Refused {
                why: format!("reading {}: {error}", old.path.display()),
            }
        };
        let writing = || Error::io(format!("rewriting {}", old.path.display()));
        let ids = self.context.ids;
        let number = old.number;
        let upto = match end {
            SegmentEndState::Followed(next) => next.previous_end.min(old.file_bytes),
            SegmentEndState::Last { .. } => old.end,
        };
        let mut window = FileReadWindow::new(old.file.clone(), upto, 1 << 20);
        let mut at = DATA_START;
        let mut incarnation = 0;
        let mut filled_at = None;
        while at < upto {
            let (lost, with_bad_bodies): (Vec<&OpenHole>, Vec<&OpenHole>) = open_holes
                .iter()
                .filter(|open_hole| open_hole.hole.offset == at)
                .partition(|open_hole| open_hole.lost.is_some());
            // A hole may span no bytes, and then `at` does not advance. `filled_at` makes the next
            // iteration copy the good frame at that offset, instead of filling the hole again.
            if let Some(open_hole) = lost.first().filter(|_| filled_at != Some(at)) {
                self.fill(open_hole).map_err(writing())?;
                filled_at = Some(at);
                at = open_hole.hole.end;
                continue;
            }
            let (header, payload) =
                match read_frame(&mut window, ids, number, at, incarnation).map_err(reading())? {
                    FrameRead::Entries(frame) => match with_bad_bodies.first() {
                        Some(open_hole) => (frame.header.clone(), with_bodies(&frame, open_hole)),
                        None => (frame.header, frame.payload),
                    },
                    FrameRead::Other(header, payload) => (header, payload),
                    unread => match second_copy(&mut window, ids, number, at, incarnation)
                        .map_err(reading())?
                    {
                        Some(copy) => copy,
                        // Skip the unreadable frame, because the log does not need it or a later
                        // header repeats its state.
                        None => {
                            let readable_header = match unread {
                                FrameRead::BadPayload(header) => Some(header),
                                _ => None,
                            };
                            if readable_header
                                .as_ref()
                                .is_some_and(|header| header.kind == FrameKind::Seal)
                            {
                                return Ok(true);
                            }
                            at = match readable_header {
                                Some(header) => header.end(),
                                None => next_header(&mut window, ids, number, at + 8, incarnation)
                                    .map_err(reading())?
                                    .map_or(upto, |next| next.offset),
                            };
                            continue;
                        }
                    },
                };
            if header.kind == FrameKind::Seal {
                self.header_state = Some(FrameHeaderLogState::of(&header));
                return Ok(true);
            }
            self.copy_frame(&header, &payload).map_err(writing())?;
            at = header.end();
            incarnation = header.incarnation;
        }
        // The loop stops at `upto`, where the Seal frame may begin. If a header is readable there,
        // keep its state, because it holds the newest vote even if the frames before it are lost.
        let mut window = FileReadWindow::new(old.file.clone(), old.file_bytes, 4096);
        if let Some(header) =
            header_at(&mut window, ids, number, at, incarnation).map_err(reading())?
        {
            self.header_state = Some(FrameHeaderLogState::of(&header));
        }
        Ok(matches!(end, SegmentEndState::Followed(_)))
    }

    fn copy_frame(&mut self, header: &FrameHeader, payload: &[u8]) -> std::io::Result<()> {
        self.layout.copy(&mut self.ops, header, payload)?;
        self.header_state = Some(FrameHeaderLogState::of(header));
        self.perform(STEP_BYTES)
    }

    /// Writes the entries offered for a hole. If the lost frames included a truncation, writes that
    /// truncation first.
    fn fill(&mut self, open_hole: &OpenHole) -> std::io::Result<()> {
        let Some((start, header_state)) = &open_hole.lost else {
            return Ok(());
        };
        let layout = &mut self.layout;
        let ops = &mut self.ops;
        let hole = &open_hole.hole;
        let chain = hole
            .chain_before
            .ok_or_else(|| std::io::Error::other("the chain below a hole is not known"))?;
        if hole.first < next_position(start.last) {
            let cut = FrameHeaderLogState {
                truncations: start.truncations,
                truncated_low: start.truncated_low,
                ..*header_state
            };
            layout.continue_from(ops, start.last, start.chain, &cut)?;
            layout.truncate_to(ops, hole.before, chain)?;
        }
        let before = hole.before.or(start.last.filter(|_| hole.first > 0));
        layout.continue_from(ops, before, chain, header_state)?;
        for entry in open_hole.offered.values() {
            layout.push(ops, entry.clone())?;
        }
        layout.flush(ops)?;
        self.header_state = Some(*header_state);
        self.perform(STEP_BYTES)
    }

    /// Writes the last frame: a Seal if the segment is sealed. Otherwise writes a Vote frame,
    /// because the newest vote may have been in a frame that was not copied, and no later frame
    /// would repeat it. A log without a vote gets a Mark instead, which proves the sync of the
    /// frame before it.
    fn end(&mut self, end: &SegmentEndState, is_sealed: bool) -> std::io::Result<()> {
        let layout = &mut self.layout;
        let ops = &mut self.ops;
        let (last, chain, header_state) = match end {
            SegmentEndState::Followed(next) => {
                let header_state = FrameHeaderLogState {
                    truncations: next.previous_truncations,
                    truncated_low: next.previous_truncated_low,
                    versions: next.previous_versions,
                    ..self
                        .header_state
                        .unwrap_or(FrameHeaderLogState::new(next.incarnation))
                };
                (next.previous_last, next.previous_chain, header_state)
            }
            SegmentEndState::Last { last, header_state } => {
                let (last, chain) =
                    last.unwrap_or((layout.registers.outline.last(), layout.registers.chain));
                (last, chain, *header_state)
            }
        };
        layout.continue_from(ops, last, chain, &header_state)?;
        if is_sealed {
            self.seal = Some(layout.put_seal(ops));
        } else if let Some(vote) = header_state.vote {
            layout.vote(ops, vote)?;
        } else {
            layout.mark(ops, SUB_IDLE)?;
        }
        self.perform(0)
    }

    /// Writes and syncs the pending frames if they are larger than `bytes`.
    fn perform(&mut self, bytes: u64) -> std::io::Result<()> {
        if self.ops.bytes > bytes {
            self.layout.finish(&mut self.ops)?;
            self.ops.perform(|file| file.sync())?;
            self.ops.recycle(STEP_BYTES as usize);
        }
        Ok(())
    }
}

/// The payload of a frame with some damaged bodies, completed with the offered entries.
fn with_bodies(frame: &EntriesFrame, open_hole: &OpenHole) -> Bytes {
    let mut payload = BytesMut::from(&frame.payload[..]);
    let mut at = frame.header.table_bytes();
    for (position, record) in (frame.header.first().position..).zip(&frame.records) {
        let end = at + record.len as usize;
        if let Some(entry) = open_hole
            .offered
            .get(&position)
            .filter(|entry| record_of(entry) == *record)
        {
            payload[at..end].copy_from_slice(&entry.body);
        }
        at = end;
    }
    payload.freeze()
}
