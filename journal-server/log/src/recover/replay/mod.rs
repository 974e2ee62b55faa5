//! Crash recovery: replays the frames of all segments into the state of the log (`LogRegisters`)
//! and the index, and finds the holes. A hole is a range of positions whose entries were synced,
//! but cannot be read any more.
//!
//! The frames around a hole describe it. Every frame header records the state before its frame: the
//! last id, the chain, the vote, the purge mark, and how many truncations and versions its segment
//! had. So the first readable header after a gap (a run of unreadable frames) shows everything that
//! the gap changed, except the entries and the versions in it. A gap that held neither entries nor
//! versions is harmless: replay skips it, and reports no hole.
//!
//! Lost versions can be computed again by applying entries, as long as the version at the purge
//! mark survives. So when a version is lost, replay also drops all later versions and the applied
//! hint. The node then applies the entries again, from the last version that is left.

mod apply;
mod gap;

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use self::gap::{FrameGap, StateAfterGap};
use super::classify::{BadFrame, classify_unproven};
use super::report::LogRecoveryReport;
use crate::disk::File;
use crate::format::outline::LogIdOutline;
use crate::format::scan::{
    EntriesFrame, FileReadWindow, FrameRead, dirty_end, header_at, is_zero, next_header,
    read_frame, second_copy,
};
use crate::format::{
    BLOCK, DATA_START, FRAME_HEADER_BYTES, FrameHeader, FrameHeaderLogState, FrameKind,
    NOT_TRUNCATED, RaftHints, SealIndex, SegmentHeader, TRAILER_BYTES, decode_trailer,
    decode_versions, is_of_later_release,
};
use crate::shared::index::{Segment, SparseIndex};
use crate::shared::open_hole::OpenHole;
use crate::types::{Error, LogId, OwnerIds, ReplicatedStateRecord, id_or_none, next_position};
use crate::write::layout::LogRegisters;

/// A segment with a readable header.
pub(crate) struct SegmentWithHeader {
    pub number: u64,
    pub path: PathBuf,
    pub file: Arc<dyn File>,
    pub file_bytes: u64,
    pub header: SegmentHeader,
}

/// What replay reports about a segment, besides holes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SegmentFinding {
    /// A torn write: the end of the log is incomplete, and nothing proves that these bytes were
    /// ever synced.
    Torn {
        segment: u64,
        offset: u64,
        bytes: u64,
    },
    /// An unreadable range: synced bytes that cannot be read. Their loss is harmless to the log.
    UnreadableRange { segment: u64, offset: u64, end: u64 },
    /// Unreadable entries that were trimmed.
    Trimmed {
        segment: u64,
        offset: u64,
        first: u64,
        last: u64,
    },
    /// A frame is stored twice, and one of its copies cannot be read.
    Copy { segment: u64, offset: u64 },
    /// The footer cannot be read; the segment is read frame by frame instead.
    Footer { segment: u64 },
    /// Versions of the state were lost; applying entries computes them again.
    Versions { segment: u64, offset: u64 },
}

/// Replay's progress in the newest segment that it has read. After the last segment, this tells the
/// writer where to continue.
pub(crate) struct ReplayedTail {
    pub number: u64,
    pub file: Arc<dyn File>,
    pub file_bytes: u64,
    pub offset: u64,
    /// The writer must not append to this segment.
    pub sealed: bool,
    /// Replay has found the Seal frame of this segment.
    pub has_seal: bool,
    pub truncations: u32,
    pub truncated_low: u64,
    pub versions: u32,
    pub places: SealIndex,
    pub opened_upto: u64,
    /// The next Entries frame must be added to the index, so that readers can start their scan at
    /// that frame.
    place_due: bool,
}

pub(crate) struct SegmentReplayer {
    ids: OwnerIds,
    index_step_bytes: u64,
    /// If true, replay zeroes torn bytes on disk. If false, it changes nothing.
    clears_torn_bytes: bool,
    /// Read every frame, even where a segment's footer (its Seal frame and trailer) is enough.
    pub reads_all: bool,
    pub registers: LogRegisters,
    pub index: SparseIndex,
    pub report: LogRecoveryReport,
    /// Highest incarnation seen.
    pub incarnation: u32,
    /// The segment that the writer continues.
    pub tail: Option<ReplayedTail>,
    pub open_holes: Vec<OpenHole>,
    pub findings: Vec<SegmentFinding>,
    gap: Option<FrameGap>,
    /// Number of versions before the first lost version. `None` if no version is lost.
    intact_versions: Option<usize>,
    /// True if a readable frame records which version is in force at the purge mark.
    base_known: bool,
    /// The version at the purge mark is lost: applying entries cannot compute it again.
    pub state_lost: bool,
    /// The chain checksum at the end of the log is not known.
    pub chain_lost: bool,
    /// The last frames cannot be read, and no later header shows what they held.
    pub ends_unread: bool,
}

impl SegmentReplayer {
    pub(crate) fn new(ids: OwnerIds, index_step_bytes: u64) -> Self {
        SegmentReplayer {
            ids,
            index_step_bytes,
            clears_torn_bytes: true,
            reads_all: false,
            registers: LogRegisters {
                chain_at_purge: Some(0),
                ..LogRegisters::default()
            },
            index: SparseIndex::default(),
            report: LogRecoveryReport::default(),
            incarnation: 0,
            tail: None,
            open_holes: Vec::new(),
            findings: Vec::new(),
            gap: None,
            intact_versions: None,
            base_known: true,
            state_lost: false,
            chain_lost: false,
            ends_unread: false,
        }
    }

    /// Creates a replay that reads every frame and changes nothing on disk.
    pub(crate) fn for_verification(ids: OwnerIds) -> Self {
        SegmentReplayer {
            clears_torn_bytes: false,
            reads_all: true,
            ..SegmentReplayer::new(ids, 64 << 10)
        }
    }

    /// Creates a replay for reading a single segment while the log is in use. It changes nothing on
    /// disk.
    pub(crate) fn for_inspection(ids: OwnerIds, index_step_bytes: u64) -> Self {
        SegmentReplayer {
            clears_torn_bytes: false,
            ..SegmentReplayer::new(ids, index_step_bytes)
        }
    }

    /// Reads one segment while the log is in use. All bytes up to `begun.file_bytes` are synced.
    pub(crate) fn inspect(
        &mut self,
        begun: &SegmentWithHeader,
        next: Option<&SegmentHeader>,
    ) -> Result<(), Error> {
        self.open_oldest(begun);
        let end = match next {
            Some(next) => FramesEnd::Stated(next.clone()),
            None => FramesEnd::Synced(begun.file_bytes),
        };
        self.by_frames(begun, end)
    }

    /// Replays one segment. If possible, this skips the frames and uses the segment's footer, which
    /// summarizes them. A footer lacks two things: the versions, and the chain at the purge mark.
    /// So the footer suffices only if the next segment opens with a State frame, which holds both.
    /// Otherwise the segment is read frame by frame.
    pub(crate) fn replay_segment(
        &mut self,
        begun: &SegmentWithHeader,
        next: Option<&SegmentWithHeader>,
    ) -> Result<(), Error> {
        self.open_oldest(begun);
        if let Some(next) = next
            && !self.reads_all
            && self.first_state(next)?.is_some()
            && self.by_footer(begun, &next.header)?
        {
            return Ok(());
        }
        self.by_frames(
            begun,
            next.map_or(FramesEnd::Open, |next| {
                FramesEnd::Stated(next.header.clone())
            }),
        )
    }

    fn open_oldest(&mut self, begun: &SegmentWithHeader) {
        self.report.segments += 1;
        if self.report.segments == 1 {
            // The entries below the oldest segment are purged, but the purge mark may appear only
            // in a later frame.
            self.registers.outline = LogIdOutline::unknown_upto(begun.header.previous_last, None);
            self.registers.chain = begun.header.previous_chain;
        }
        self.incarnation = self.incarnation.max(begun.header.incarnation);
        self.index.add_segment(Segment {
            number: begun.number,
            path: begun.path.clone(),
            file: begun.file.clone(),
            end: DATA_START,
            file_bytes: begun.file_bytes,
            sealed: false,
        });
    }

    /// If the last readable segment ends with its Seal, returns the number of the next segment.
    /// That segment must exist, because its name is made durable before the Seal is written.
    pub(crate) fn proven_next(&self) -> Option<u64> {
        self.tail
            .as_ref()
            .filter(|tail| tail.has_seal)
            .map(|tail| tail.number + 1)
    }

    /// Finishes the replay; call it once, after the last segment. Drops the holes below the purge
    /// mark. A hint or version whose exact id is not in the log is dropped too, instead of being
    /// moved to the log's last id.
    pub(crate) fn settle(&mut self, dir: &std::path::Path) -> Result<(), Error> {
        let outline = &self.registers.outline;
        if !outline.is_complete() {
            let why = format!(
                "positions above the purge mark {} are in no segment; the log ends at {}",
                id_or_none(outline.purged()),
                id_or_none(outline.last())
            );
            return Err(Error::Invalid {
                path: dir.to_owned(),
                why,
            });
        }
        if let Some(mark) = outline.purged() {
            for OpenHole { hole, .. } in &self.open_holes {
                if hole.last <= mark.position {
                    self.findings.push(SegmentFinding::Trimmed {
                        segment: hole.segment,
                        offset: hole.offset,
                        first: hole.first,
                        last: hole.last,
                    });
                }
            }
            self.open_holes
                .retain(|open_hole| open_hole.hole.last > mark.position);
            let chain = self.registers.chain_at_purge;
            self.open_holes
                .iter_mut()
                .for_each(|open_hole| open_hole.forget_upto(mark, chain));
            self.open_holes.retain(|open_hole| !open_hole.is_void());
        }
        self.settle_versions();
        let outline = &self.registers.outline;
        let is_in_log = |id: &LogId| outline.contains(*id);
        self.registers.committed = self.registers.committed.filter(is_in_log);
        self.registers.applied = self.registers.applied.filter(is_in_log);
        self.registers.versions.drop_unknown(outline);
        Ok(())
    }

    fn settle_versions(&mut self) {
        let Some(intact) = self.intact_versions else {
            return;
        };
        let base = match self.registers.outline.purged() {
            Some(mark) => self.registers.versions.base(mark),
            None => None,
        };
        if base.is_some_and(|base| intact <= base) {
            // The lost versions are older than the version in force at the purge mark (`base`), so
            // nothing needs them.
            return;
        }
        let first_after_base = base.map_or(0, |base| base + 1);
        if intact == first_after_base
            && self.registers.outline.purged().is_some()
            && !self.base_known
        {
            self.state_lost = true;
        }
        self.registers.versions.keep_first(intact);
        self.registers.applied = None;
    }

    /// Replays a segment from its footer. Returns false if the footer does not suffice, and the
    /// frames must be read.
    fn by_footer(
        &mut self,
        begun: &SegmentWithHeader,
        next: &SegmentHeader,
    ) -> Result<bool, Error> {
        let reading = |error| Error::Io {
            what: format!("reading {}", begun.path.display()),
            source: error,
        };
        let mut window = FileReadWindow::new(begun.file.clone(), begun.file_bytes, 64 << 10);
        let Some((seal, places)) =
            read_footer(&mut window, &self.ids, begun.number).map_err(reading)?
        else {
            self.findings.push(SegmentFinding::Footer {
                segment: begun.number,
            });
            return Ok(false);
        };
        // The next segment's header records where this segment ends. Ignore a footer beyond that
        // end, because it may be a leftover of a torn write batch.
        if seal.offset > next.previous_end {
            return Ok(false);
        }
        // A truncation in this segment may shorten a hole in an earlier one. Repairing that hole
        // then needs the id and the chain checksum at its new end. The Truncate frame has them but
        // the footer does not, so read the frames.
        if seal.truncations > 0 && !self.open_holes.is_empty() {
            return Ok(false);
        }
        // Read the State frame that opens this segment, too. In the oldest segment, that frame is
        // needed to learn where the log begins.
        let Some((state, versions)) = self.first_state(begun)? else {
            return Ok(false);
        };
        if state.last != self.registers.outline.last() || state.chain != self.registers.chain {
            return Ok(false);
        }
        self.state(&state, versions);
        let outline = &mut self.registers.outline;
        if seal.truncations > 0 {
            // Remove all positions that a truncation in this segment reached. The code below adds
            // back the entries that were appended afterwards. It takes their ids from the footer's
            // term starts, or from the footer's last id.
            outline.cut_after(seal.truncated_low, None);
            self.index.cut(seal.truncated_low);
        }
        for (i, first) in places.term_starts.iter().enumerate() {
            let end = match places.term_starts.get(i + 1) {
                Some(next) => next.position,
                None => next_position(seal.last),
            };
            if end > first.position && !outline.holds_past(first.position) {
                outline.push(*first, end - first.position);
            }
        }
        for place in &places.places {
            self.index.add_place(begun.number, *place);
        }
        self.registers.chain = seal.chain;
        self.registers.outline.settle(seal.last, seal.purged);
        self.take_registers(&seal);
        self.end_segment(begun, seal.end(), true);
        self.tail = None;
        Ok(true)
    }

    /// Returns the State frame that opens a segment, and the versions in that frame. `None` if the
    /// frame's first copy is missing or damaged.
    fn first_state(
        &self,
        begun: &SegmentWithHeader,
    ) -> Result<Option<(FrameHeader, Vec<ReplicatedStateRecord>)>, Error> {
        let mut window = FileReadWindow::new(begun.file.clone(), begun.file_bytes, 64 << 10);
        let at_start = read_frame(&mut window, &self.ids, begun.number, DATA_START, 0)
            .map_err(Error::io(format!("reading {}", begun.path.display())))?;
        Ok(match at_start {
            FrameRead::Other(header, payload) if header.kind == FrameKind::State => {
                decode_versions(&payload).map(|versions| (header, versions))
            }
            _ => None,
        })
    }

    fn by_frames(&mut self, begun: &SegmentWithHeader, frames_end: FramesEnd) -> Result<(), Error> {
        let reading = |error| Error::Io {
            what: format!("reading {}", begun.path.display()),
            source: error,
        };
        let mut tail = ReplayedTail {
            number: begun.number,
            file: begun.file.clone(),
            file_bytes: begun.file_bytes,
            offset: DATA_START,
            sealed: false,
            has_seal: false,
            truncations: 0,
            truncated_low: NOT_TRUNCATED,
            versions: 0,
            places: SealIndex::default(),
            opened_upto: DATA_START,
            place_due: true,
        };
        // End of the frames, if it is known.
        let known_end = match &frames_end {
            FramesEnd::Stated(next) => Some(next.previous_end.min(begun.file_bytes)),
            FramesEnd::Synced(end) => Some(*end),
            FramesEnd::Open => None,
        };
        let mut window = FileReadWindow::new(begun.file.clone(), begun.file_bytes, 1 << 20);
        // The lowest incarnation that the next frame may have: that of the previous frame, because
        // incarnations never decrease within a segment. A segment's first frame may have any
        // incarnation.
        let mut incarnation = 0;
        while tail.offset < known_end.unwrap_or(begun.file_bytes) && !tail.sealed {
            let at = tail.offset;
            let found = read_frame(&mut window, &self.ids, begun.number, at, incarnation)
                .map_err(reading)?;
            let bad_bodies = match &found {
                FrameRead::Entries(frame) => frame.bad_bodies(),
                _ => Vec::new(),
            };
            let unread = match found {
                FrameRead::Entries(frame) if bad_bodies.is_empty() => {
                    incarnation = self.apply_good_frame(
                        &mut tail,
                        frame.header.end(),
                        GoodFrame::Entries(frame),
                    )?;
                    continue;
                }
                FrameRead::Other(header, payload) => {
                    self.check_copy(&mut window, &header).map_err(reading)?;
                    incarnation = self.apply_good_frame(
                        &mut tail,
                        header.end(),
                        GoodFrame::Other(header, payload),
                    )?;
                    continue;
                }
                unread => unread,
            };
            let head = window.get(at, FRAME_HEADER_BYTES as u64).map_err(reading)?;
            if is_of_later_release(&head, &self.ids, begun.number, at) {
                return Err(Error::Invalid {
                    path: begun.path.clone(),
                    why: format!("a later release wrote the frame at {at}: upgrade this node"),
                });
            }
            // A frame that is written twice is good if either copy is good.
            if let Some((copy, payload)) =
                second_copy(&mut window, &self.ids, begun.number, at, incarnation)
                    .map_err(reading)?
            {
                self.findings.push(SegmentFinding::Copy {
                    segment: begun.number,
                    offset: at,
                });
                incarnation =
                    self.apply_good_frame(&mut tail, copy.end(), GoodFrame::Other(copy, payload))?;
                continue;
            }
            let Classified { cause, next_header } = self
                .classify_at(&mut window, begun, at, &unread, incarnation, known_end)
                .map_err(reading)?;
            if cause == BadFrame::Torn {
                assert!(
                    known_end.is_none(),
                    "a frame in the synced part of a segment counts as torn"
                );
                // If the torn frame follows a gap (synced frames that cannot be read), its header
                // may still be readable. That header is then the only record of the vote and of
                // what the gap changed. It must stay on disk until this state is written again. So
                // mark the segment as sealed: the writer then continues in a new segment, and does
                // not overwrite the header.
                if self.gap.is_some()
                    && let Some(header) =
                        header_at(&mut window, &self.ids, begun.number, at, incarnation)
                            .map_err(reading)?
                {
                    self.compare_with_header(&mut tail, &header)?;
                    self.registers.vote = header.vote;
                    tail.sealed = true;
                }
                self.cut_torn(&mut window, begun, &mut tail)?;
                break;
            }
            match unread {
                FrameRead::Entries(frame) => {
                    // The header is good and only some bodies are damaged, so replay continues
                    // after the frame.
                    self.compare_with_header(&mut tail, &frame.header)?;
                    self.report.damaged_frames += 1;
                    self.open_holes.push(OpenHole::bodies(&frame, &bad_bodies));
                    incarnation = self.apply_good_frame(
                        &mut tail,
                        frame.header.end(),
                        GoodFrame::Entries(frame),
                    )?;
                }
                FrameRead::BadPayload(header) => {
                    self.compare_with_header(&mut tail, &header)?;
                    incarnation = header.incarnation;
                    self.incarnation = self.incarnation.max(incarnation);
                    tail.offset = header.end();
                    self.note_lost_frame(&mut tail, begun, at, Some(header));
                }
                FrameRead::NoFrame | FrameRead::Other(..) => {
                    tail.offset = next_header.or(known_end).unwrap_or(begun.file_bytes);
                    self.note_lost_frame(&mut tail, begun, at, None);
                }
            }
        }
        // If the segment ends with a gap, the lost frames may have included a vote. The frame after
        // the gap is the Seal, or a leftover of a torn write batch, and its header repeats that
        // vote. Take the vote from this header, because the next segment may have no frame yet that
        // repeats it.
        if self.gap.is_some()
            && known_end == Some(tail.offset)
            && let Some(header) = header_at(
                &mut window,
                &self.ids,
                begun.number,
                tail.offset,
                incarnation,
            )
            .map_err(reading)?
        {
            self.registers.vote = header.vote;
        }
        self.end_by_frames(begun, frames_end, tail)
    }

    /// Applies a good frame and returns its incarnation.
    fn apply_good_frame(
        &mut self,
        tail: &mut ReplayedTail,
        end: u64,
        frame: GoodFrame,
    ) -> Result<u32, Error> {
        self.compare_with_header(tail, frame.header())?;
        if let GoodFrame::Entries(entries) = &frame {
            self.check_continues(tail, entries.header.first())?;
        }
        if frame.header().kind == FrameKind::Truncate
            && let Some(kept) = frame.header().at
        {
            self.check_truncation(tail, kept)?;
        }
        if frame.header().kind != FrameKind::State {
            // If the oldest segment does not begin with a State frame, that frame was lost. This
            // happens in a repaired segment, because a repair leaves out an unreadable State frame.
            self.lose_first_state(self.report.segments == 1 && tail.offset == DATA_START);
        }
        let incarnation = frame.header().incarnation;
        self.incarnation = self.incarnation.max(incarnation);
        self.report.frames += 1;
        self.apply(tail, frame);
        tail.offset = end;
        Ok(incarnation)
    }

    fn end_by_frames(
        &mut self,
        begun: &SegmentWithHeader,
        frames_end: FramesEnd,
        mut tail: ReplayedTail,
    ) -> Result<(), Error> {
        match frames_end {
            FramesEnd::Stated(header) => {
                if header.previous_versions != tail.versions {
                    self.lose_versions(begun.number, tail.offset);
                    tail.versions = header.previous_versions;
                }
                let after = StateAfterGap {
                    last: header.previous_last,
                    chain: header.previous_chain,
                    header_state: FrameHeaderLogState {
                        incarnation: self.incarnation,
                        truncations: header.previous_truncations,
                        truncated_low: header.previous_truncated_low,
                        versions: header.previous_versions,
                        vote: self.registers.vote,
                        purged: self.registers.outline.purged(),
                        hints: RaftHints::default(),
                    },
                };
                self.account_for_gap(&mut tail, after)?;
                // Never append to this segment, even if it has no Seal, because another segment
                // follows.
                tail.sealed = true;
            }
            FramesEnd::Synced(_) | FramesEnd::Open => {
                if let Some(gap) = self.gap.take() {
                    if gap.header.is_none() && matches!(frames_end, FramesEnd::Open) {
                        return Err(unknown_end(begun, gap.offset));
                    }
                    self.close_final_gap(&mut tail, gap);
                }
            }
        }
        self.end_segment(begun, tail.offset, tail.sealed);
        self.tail = Some(tail);
        Ok(())
    }

    /// Refuses an Entries frame that begins at or below the log's last position. Such a frame would
    /// overwrite entries, but only a Truncate frame may remove entries. The Entries frame has valid
    /// checksums, so the cause is a bug in the program that wrote it, and not damage. Such a log
    /// cannot be trusted.
    fn check_continues(&self, tail: &ReplayedTail, first: LogId) -> Result<(), Error> {
        let last = self.registers.outline.last();
        if first.position >= next_position(last) {
            return Ok(());
        }
        Err(Error::Invalid {
            path: PathBuf::from(crate::format::file_name(tail.number)),
            why: format!(
                "the frame at byte {} begins at {first}, but the preceding log ends at {}",
                tail.offset,
                id_or_none(last)
            ),
        })
    }

    /// Refuses a Truncate frame that gives the last kept entry a lower term than the log does,
    /// because replay would take that term. The checksums are valid, so the cause is a bug and not
    /// damage. Replay ignores a higher term, which a repair may have guessed.
    fn check_truncation(&self, tail: &ReplayedTail, kept: LogId) -> Result<(), Error> {
        let outline = &self.registers.outline;
        // The terms in a hole are guesses, which a Truncate frame may correct.
        let is_in_hole = self
            .open_holes
            .iter()
            .any(|OpenHole { hole, .. }| (hole.first..=hole.last).contains(&kept.position));
        let term_is_known = !is_in_hole && outline.is_complete();
        match outline.id_at(kept.position) {
            Some(held) if term_is_known && kept.term < held.term => Err(Error::Invalid {
                path: PathBuf::from(crate::format::file_name(tail.number)),
                why: format!(
                    "the frame at byte {} truncates the log after {kept}, but the log holds {held}",
                    tail.offset
                ),
            }),
            _ => Ok(()),
        }
    }

    fn end_segment(&mut self, begun: &SegmentWithHeader, end: u64, sealed: bool) {
        if let Some(segment) = self.index.segment_mut(begun.number) {
            segment.end = end;
            segment.sealed = sealed;
        }
    }

    /// Decides whether the unreadable frame at `at` is torn, and finds the next readable header.
    /// `classify.rs` has the argument.
    fn classify_at(
        &self,
        window: &mut FileReadWindow,
        begun: &SegmentWithHeader,
        at: u64,
        unread: &FrameRead,
        incarnation: u32,
        known_end: Option<u64>,
    ) -> std::io::Result<Classified> {
        // The outline is incomplete if segments are deleted whose purge mark is still to come.
        let mut is_synced = known_end.is_some() || !self.registers.outline.is_complete();
        let mut next = None;
        let mut from = at + 8;
        while let Some(header) = next_header(window, &self.ids, begun.number, from, incarnation)? {
            if known_end.is_some_and(|end| header.offset >= end) {
                break;
            }
            next.get_or_insert(header.offset);
            from = header.offset + 8;
            is_synced |= header.synced_upto > at;
            if is_synced {
                break;
            }
        }
        let cause = if is_synced {
            BadFrame::Damaged
        } else {
            let header = header_at(window, &self.ids, begun.number, at, incarnation)?;
            classify_unproven(window, at, header.as_ref(), unread)?
        };
        Ok(Classified {
            cause,
            next_header: next,
        })
    }

    /// Cuts the torn end at `tail.offset`, which was never acknowledged. The writer must write only
    /// over zeros. So this either zeroes the torn bytes, or closes the segment to the writer.
    fn cut_torn(
        &mut self,
        window: &mut FileReadWindow,
        begun: &SegmentWithHeader,
        tail: &mut ReplayedTail,
    ) -> Result<(), Error> {
        let at = tail.offset;
        let reading = |error| Error::Io {
            what: format!("reading {}", begun.path.display()),
            source: error,
        };
        let upto = dirty_end(window, at).map_err(reading)?;
        let unreadable = unreadable_after(window, at).map_err(reading)?;
        if upto == at && unreadable.is_empty() {
            return Ok(());
        }
        if upto > at {
            self.report.torn_bytes += upto - at;
            self.report.torn_frames += 1;
            self.findings.push(SegmentFinding::Torn {
                segment: begun.number,
                offset: at,
                bytes: upto - at,
            });
        }
        // While there is a hole, keep the torn bytes: they may hold the only proof that the damaged
        // frame before them was synced.
        if self.gap.is_some() || !self.open_holes.is_empty() {
            tail.sealed = true;
        }
        if self.clears_torn_bytes && !tail.sealed {
            assert!(
                self.open_holes.is_empty(),
                "recovery clears bytes that may prove the sync of a hole"
            );
            tracing::info!(
                journal = self.ids.group,
                segment = begun.number,
                at,
                bytes = upto - at,
                unreadable_blocks = unreadable.len(),
                "cleared the bytes after the end of the log"
            );
            let clearing = |error| Error::Io {
                what: format!("clearing {}", begun.path.display()),
                source: error,
            };
            // The first byte is cleared by itself, so that the rest looks torn wherever another
            // crash interrupts its clearing.
            begun.file.zero(at, at + 1).map_err(clearing)?;
            begun.file.sync().map_err(clearing)?;
            begun.file.zero(at, upto).map_err(clearing)?;
            for block in unreadable {
                begun.file.zero(block, block + BLOCK).map_err(clearing)?;
            }
            begun.file.sync().map_err(clearing)?;
        }
        Ok(())
    }

    /// If `reads_all` is set, checks that the second copy of a frame is good as well.
    fn check_copy(
        &mut self,
        window: &mut FileReadWindow,
        header: &FrameHeader,
    ) -> std::io::Result<()> {
        if self.reads_all
            && let Some(twin) = header.twin_offset()
            && second_copy(
                window,
                &self.ids,
                header.segment,
                header.offset,
                header.incarnation,
            )?
            .is_none()
        {
            self.findings.push(SegmentFinding::Copy {
                segment: header.segment,
                offset: twin,
            });
        }
        Ok(())
    }
}

/// The refusal of a log that ends with damage in which no header can be read. Peers cannot repair
/// that, because nothing tells which entries and votes were there.
fn unknown_end(begun: &SegmentWithHeader, offset: u64) -> Error {
    let why = format!(
        "it is damaged from byte {offset} to its end, and acknowledged writes may have been there. \
         Replace this node. If it has the last copy, back the file up, and give up the damaged end \
         with `truncate --size {offset} {}`",
        begun.path.display()
    );
    Error::Invalid {
        path: begun.path.clone(),
        why,
    }
}

/// Returns the unreadable blocks after `end`, the end of the log, so that the caller can zero them.
/// Zeroing is safe only if the bytes at `end`, where the next frame header would be, are readable
/// and all zeros. Frames are written in order, so nothing after those zeros was ever acknowledged.
/// If there are unreadable blocks and zeroing is not safe, returns an error, because the blocks may
/// hold synced frames that a failing device cannot read.
fn unreadable_after(window: &mut FileReadWindow, end: u64) -> std::io::Result<Vec<u64>> {
    let unreadable: Vec<u64> = window.unreadable_from(end).collect();
    let header = window.get(end, FRAME_HEADER_BYTES as u64)?;
    let is_after = |block: &u64| *block >= end + FRAME_HEADER_BYTES as u64;
    if unreadable.is_empty() || is_zero(&header) && unreadable.iter().all(is_after) {
        Ok(unreadable)
    } else {
        Err(std::io::Error::other(format!(
            "bytes after offset {end} cannot be read, and may hold synced entries"
        )))
    }
}

/// What replay has decided about an unreadable frame.
struct Classified {
    cause: BadFrame,
    /// The offset of the next readable header, if there is one.
    next_header: Option<u64>,
}

enum GoodFrame {
    Entries(EntriesFrame),
    Other(FrameHeader, Bytes),
}

impl GoodFrame {
    fn header(&self) -> &FrameHeader {
        match self {
            GoodFrame::Entries(entries) => &entries.header,
            GoodFrame::Other(header, _) => header,
        }
    }
}

/// Where the frames of a segment end, as far as recovery knows.
enum FramesEnd {
    /// The next segment's header records the end.
    Stated(SegmentHeader),
    /// The frames end at or below this offset, and all bytes up to it are synced.
    Synced(u64),
    /// The end is not known.
    Open,
}

/// Follows the trailer of a segment to its Seal frame. Returns the header of that frame, and the
/// index in its payload.
pub(crate) fn read_footer(
    window: &mut FileReadWindow,
    ids: &OwnerIds,
    segment: u64,
) -> std::io::Result<Option<(FrameHeader, SealIndex)>> {
    let Some(trailer_at) = window.end().checked_sub(TRAILER_BYTES) else {
        return Ok(None);
    };
    let trailer = window.get(trailer_at, TRAILER_BYTES)?;
    let Some(seal_at) = decode_trailer(&trailer, ids, segment) else {
        return Ok(None);
    };
    Ok(match read_frame(window, ids, segment, seal_at, 0)? {
        FrameRead::Other(header, payload) if header.kind == FrameKind::Seal => {
            SealIndex::decode(&payload).map(|index| (header, index))
        }
        _ => None,
    })
}

// The scan moves by headers and by blocks, so a header must fit into a block.
const _: () = assert!(BLOCK as usize >= FRAME_HEADER_BYTES);
