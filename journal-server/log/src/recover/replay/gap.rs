//! Gaps: synced frames that cannot be read. The first readable header after a gap shows what the
//! gap changed.

use std::path::PathBuf;

use bytes::Bytes;

use super::{GoodFrame, ReplayedTail, SegmentFinding, SegmentReplayer, SegmentWithHeader};
use crate::format::outline::ReplicatedStateVersions;
use crate::format::scan::{FileReadWindow, FrameRead, read_frame};
use crate::format::{
    DATA_START, FrameHeader, FrameHeaderLogState, FrameKind, RaftHints, chain_after, file_name,
};
use crate::shared::index::SegmentStretch;
use crate::shared::open_hole::{GapStartState, OpenHole};
use crate::types::{Error, Hole, LogId, id_or_none, next_position};

/// Consecutive synced frames that cannot be read, up to the current offset of the scan.
pub(super) struct FrameGap {
    pub segment: u64,
    pub offset: u64,
    pub start: GapStartState,
    /// The header, if the gap is a single frame and its header can be read.
    pub header: Option<FrameHeader>,
}

/// The state after a gap, according to the next readable header.
pub(super) struct StateAfterGap {
    pub last: Option<LogId>,
    pub chain: u64,
    pub header_state: FrameHeaderLogState,
}

impl SegmentReplayer {
    /// Notes that the synced frame at `at` cannot be read. The scan continues at `tail.offset`.
    pub(super) fn note_lost_frame(
        &mut self,
        tail: &mut ReplayedTail,
        begun: &SegmentWithHeader,
        at: u64,
        header: Option<FrameHeader>,
    ) {
        self.report.damaged_frames += 1;
        if let Some(header) = &header {
            self.take_registers(header);
        }
        let opens = at == DATA_START && self.report.segments == 1;
        match header.as_ref().map(|header| header.kind) {
            // Replay needs only the header of a Seal frame, so a bad payload is harmless.
            Some(FrameKind::Seal) => {
                tail.sealed = true;
                tail.has_seal = true;
                return;
            }
            Some(FrameKind::Version) => {
                tail.versions += 1;
                self.lose_versions(begun.number, at);
                self.note_unreadable_range(begun.number, at, tail.offset);
                return;
            }
            Some(FrameKind::Snapshot) => {
                let header = header.expect("this arm matches only if there is a header");
                self.apply(tail, GoodFrame::Other(header, Bytes::new()));
                self.registers.versions = ReplicatedStateVersions::default();
                self.state_lost = true;
                self.note_unreadable_range(begun.number, at, tail.offset);
                return;
            }
            Some(FrameKind::State) => {
                self.lose_first_state(opens);
                tail.opened_upto = tail.opened_upto.max(tail.offset);
                self.note_unreadable_range(begun.number, at, tail.offset);
                return;
            }
            // Vote, Truncate, Purge and Mark frames: replay needs only their headers, so just note
            // the unreadable bytes.
            Some(kind) if kind != FrameKind::Entries => {
                self.note_unreadable_range(begun.number, at, tail.offset);
                return;
            }
            _ => {}
        }
        if header.is_none() {
            self.lose_first_state(opens);
        }
        match &mut self.gap {
            Some(gap) => gap.header = None,
            None => {
                let start = GapStartState {
                    last: self.registers.outline.last(),
                    chain: self.registers.chain,
                    truncations: tail.truncations,
                    truncated_low: tail.truncated_low,
                };
                self.gap = Some(FrameGap {
                    segment: begun.number,
                    offset: at,
                    start,
                    header,
                });
            }
        }
    }

    /// Records that the first State frame of the oldest segment is lost, together with the versions
    /// in it. Acts only if `opens` is true, which means that the scan is at the start of the oldest
    /// segment.
    pub(super) fn lose_first_state(&mut self, opens: bool) {
        if opens {
            self.intact_versions = Some(0);
            self.base_known = false;
        }
    }

    fn note_unreadable_range(&mut self, segment: u64, offset: u64, end: u64) {
        self.findings.push(SegmentFinding::UnreadableRange {
            segment,
            offset,
            end,
        });
    }

    pub(super) fn lose_versions(&mut self, segment: u64, offset: u64) {
        let count = self.registers.versions.as_slice().len();
        self.intact_versions = Some(
            self.intact_versions
                .map_or(count, |intact| intact.min(count)),
        );
        self.findings
            .push(SegmentFinding::Versions { segment, offset });
    }

    /// Compares the state in a readable header with the state replayed from the earlier frames. A
    /// difference means that frames were lost, so this function records what they held: versions, a
    /// purge mark, a truncation or entries.
    pub(super) fn compare_with_header(
        &mut self,
        tail: &mut ReplayedTail,
        header: &FrameHeader,
    ) -> Result<(), Error> {
        if header.versions != tail.versions {
            self.lose_versions(tail.number, header.offset);
            tail.versions = header.versions;
        }
        let own_effect = matches!(header.kind, FrameKind::Purge | FrameKind::Snapshot);
        if !own_effect
            && let Some(mark) = header.purged
            && Some(mark) != self.registers.outline.purged()
        {
            self.learn_purge(tail, mark, header);
        }
        // If the gap held entries, a repair later writes `header_state` into the frames that
        // replace the gap. Leave out the hints, because they may refer to entries that come after
        // those frames.
        let hints = RaftHints::default();
        let header_state = FrameHeaderLogState {
            purged: self.registers.outline.purged(),
            hints,
            ..FrameHeaderLogState::of(header)
        };
        self.account_for_gap(
            tail,
            StateAfterGap {
                last: header.last,
                chain: header.chain,
                header_state,
            },
        )
    }

    /// Applies a purge mark that no earlier frame records. Either the purge happened before the
    /// oldest segment was begun, or the frame that moved the mark is lost.
    fn learn_purge(&mut self, tail: &ReplayedTail, mark: LogId, header: &FrameHeader) {
        let outline = &mut self.registers.outline;
        if next_position(outline.last()) <= mark.position {
            self.registers.chain = header.chain;
        }
        outline.mark_purged(mark);
        let first = self.report.segments == 1 && tail.offset == DATA_START;
        if !first {
            self.registers.chain_at_purge = None;
            self.purge_versions(mark);
            self.base_known = false;
        }
    }

    /// Brings the replayed state up to `after`. If entries were lost since the last readable frame,
    /// records a hole for them.
    pub(super) fn account_for_gap(
        &mut self,
        tail: &mut ReplayedTail,
        after: StateAfterGap,
    ) -> Result<(), Error> {
        let outline = &self.registers.outline;
        let same = after.last == outline.last() && after.chain == self.registers.chain;
        if self.gap.is_some() || !same {
            self.close_gap(tail, &after)?;
        }
        tail.truncations = after.header_state.truncations;
        tail.truncated_low = tail.truncated_low.min(after.header_state.truncated_low);
        Ok(())
    }

    fn close_gap(&mut self, tail: &mut ReplayedTail, after: &StateAfterGap) -> Result<(), Error> {
        let gap = self.gap.take().unwrap_or_else(|| FrameGap {
            segment: tail.number,
            offset: tail.offset,
            start: GapStartState {
                last: self.registers.outline.last(),
                chain: self.registers.chain,
                truncations: tail.truncations,
                truncated_low: tail.truncated_low,
            },
            header: None,
        });
        // The next Entries frame must be added to the index, because a reader cannot scan across
        // the gap.
        tail.place_due = true;
        let last = self.registers.outline.last();
        let chain = self.registers.chain;
        if after.last == last && after.chain == chain {
            self.note_unreadable_range(gap.segment, gap.offset, tail.offset);
            return Ok(());
        }
        let cut_unseen = after.header_state.truncations != gap.start.truncations;
        let contradicts =
            !cut_unseen && after.last.map(|id| id.position) == last.map(|id| id.position);
        if contradicts || (!cut_unseen && next_position(after.last) < next_position(last)) {
            return Err(Error::Invalid {
                path: PathBuf::from(file_name(tail.number)),
                why: format!(
                    "the frame at byte {} follows {}, but the log before it ends at {}",
                    tail.offset,
                    id_or_none(after.last),
                    id_or_none(last)
                ),
            });
        }
        let mut first = next_position(last);
        if cut_unseen {
            first = first.min(after.header_state.truncated_low);
            self.cut_holes(first, None, None);
        }
        let floor = next_position(self.registers.outline.purged());
        first = first.max(floor);
        match after.last {
            Some(upto) if upto.position >= first => {
                let before = first
                    .checked_sub(1)
                    .and_then(|below| self.registers.outline.id_at(below));
                let chain_before = self.chain_below(first, &gap.start);
                let header = gap.header.filter(|header| {
                    header.first().position == first && header.last_position() == upto.position
                });
                let identities = header.map(|header| {
                    (first..=upto.position)
                        .map(|position| LogId::new(header.first().term, position))
                        .collect()
                });
                let hole = Hole {
                    first,
                    last: upto.position,
                    identities,
                    before: before.or(gap.start.last.filter(|last| last.position + 1 == first)),
                    chain_before,
                    after: upto,
                    chain_after: Some(after.chain),
                    segment: gap.segment,
                    offset: gap.offset,
                    end: tail.offset,
                };
                self.cut(tail, first, before);
                // The lost entries may have several terms, but only the last one's term is known.
                // Assume that term for all of them. The guess is safe, because the log does not run
                // until the hole is repaired.
                self.registers
                    .outline
                    .push(LogId::new(upto.term, first), upto.position - first + 1);
                self.open_holes
                    .push(OpenHole::frames(hole, gap.start, after.header_state));
            }
            _ => {
                self.cut(tail, next_position(after.last), after.last);
                self.note_unreadable_range(gap.segment, gap.offset, tail.offset);
            }
        }
        self.registers.chain = after.chain;
        Ok(())
    }

    /// Closes a gap at the very end of the synced frames. No header follows the gap, so only the
    /// damaged frame's own header shows what the gap held.
    pub(super) fn close_final_gap(&mut self, tail: &mut ReplayedTail, gap: FrameGap) {
        let Some(header) = gap.header else {
            self.ends_unread = true;
            return;
        };
        let first = header.first();
        let last = header.last_position();
        let hole = Hole {
            first: first.position,
            last,
            identities: Some(
                (first.position..=last)
                    .map(|position| LogId::new(first.term, position))
                    .collect(),
            ),
            before: header.last,
            chain_before: Some(header.chain),
            after: LogId::new(first.term, last),
            chain_after: None,
            segment: gap.segment,
            offset: gap.offset,
            end: tail.offset,
        };
        self.registers.outline.push(first, u64::from(header.count));
        self.chain_lost = true;
        let header_state = FrameHeaderLogState {
            truncations: gap.start.truncations,
            truncated_low: gap.start.truncated_low,
            versions: tail.versions,
            purged: self.registers.outline.purged(),
            ..FrameHeaderLogState::of(&header)
        };
        self.open_holes
            .push(OpenHole::frames(hole, gap.start, header_state));
    }

    fn chain_below(&self, first: u64, start: &GapStartState) -> Option<u64> {
        let outline = &self.registers.outline;
        if first == next_position(start.last) {
            return Some(start.chain);
        }
        let below = first.checked_sub(1)?;
        if outline.purged().is_some_and(|mark| mark.position == below) {
            return self.registers.chain_at_purge;
        }
        let SegmentStretch {
            segment,
            mut offset,
            ..
        } = self.index.find(below)?;
        let mut window = FileReadWindow::new(segment.file.clone(), segment.file_bytes, 64 << 10);
        loop {
            match read_frame(&mut window, &self.ids, segment.number, offset, 0).ok()? {
                FrameRead::Entries(frame) if frame.header.last_position() >= below => {
                    let count = (below.checked_sub(frame.header.first().position)? + 1) as usize;
                    return Some(chain_after(&frame.header, &frame.records[..count]));
                }
                FrameRead::Entries(frame) => offset = frame.header.end(),
                FrameRead::Other(header, _) => offset = header.end(),
                FrameRead::BadPayload(_) | FrameRead::NoFrame => return None,
            }
        }
    }
}
