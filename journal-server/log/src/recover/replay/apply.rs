//! Applies readable frames to the replayed state of the log (`LogRegisters`), the index and the
//! holes.

use super::{GoodFrame, ReplayedTail, SegmentReplayer};
use crate::format::outline::{LogIdOutline, ReplicatedStateVersions};
use crate::format::scan::EntriesFrame;
use crate::format::{
    FrameHeader, FrameKind, SUB_DROPPED, SUB_STOP, SparseIndexItem, chain_after, decode_versions,
};
use crate::types::{LogId, ReplicatedStateRecord, next_position};

impl SegmentReplayer {
    pub(super) fn state(&mut self, header: &FrameHeader, versions: Vec<ReplicatedStateRecord>) {
        self.registers.versions = ReplicatedStateVersions::new(versions);
        self.intact_versions = None;
        self.base_known = true;
        self.state_lost = false;
        self.take_registers(header);
        if let Some(mark) = header.purged {
            self.registers.outline.mark_purged(mark);
            self.registers.chain_at_purge = header.aux;
        }
    }

    pub(super) fn take_registers(&mut self, header: &FrameHeader) {
        self.registers.vote = header.vote;
        self.registers.committed = header.committed;
        self.registers.applied = header.applied;
    }

    pub(super) fn apply(&mut self, tail: &mut ReplayedTail, frame: GoodFrame) {
        self.take_registers(frame.header());
        self.report.clean = false;
        let (header, payload) = match frame {
            GoodFrame::Entries(entries) => return self.apply_entries(tail, &entries),
            GoodFrame::Other(header, payload) => (header, payload),
        };
        match header.kind {
            FrameKind::State => {
                if let Some(versions) = decode_versions(&payload) {
                    self.state(&header, versions);
                }
                tail.opened_upto = tail.opened_upto.max(header.end());
            }
            FrameKind::Truncate => {
                let first_removed = next_position(header.at);
                let chain = header.aux.unwrap_or(0);
                self.registers.chain = chain;
                self.cut_holes(first_removed, header.at, Some(chain));
                self.note_cut(tail, first_removed, header.at);
            }
            FrameKind::Purge => {
                if let Some(mark) = header.purged {
                    if header.sub == SUB_DROPPED {
                        self.drop_log(tail, mark, header.aux);
                    }
                    self.registers.outline.mark_purged(mark);
                    self.registers.chain_at_purge = header.aux;
                    self.purge_versions(mark);
                    let base = self.registers.versions.base(mark);
                    let base = base.map(|base| self.registers.versions.as_slice()[base].at);
                    self.base_known = true;
                    self.state_lost = base != header.at;
                }
            }
            FrameKind::Version => {
                if let Some(at) = header.at {
                    self.registers
                        .versions
                        .save(ReplicatedStateRecord { at, bytes: payload });
                    let len = self.registers.versions.as_slice().len();
                    self.intact_versions = self.intact_versions.map(|intact| intact.min(len - 1));
                }
                tail.versions += 1;
            }
            FrameKind::Snapshot => {
                if let Some(at) = header.at {
                    let version = ReplicatedStateRecord { at, bytes: payload };
                    if header.sub == SUB_DROPPED {
                        self.drop_log(tail, at, header.aux);
                        self.registers.versions = ReplicatedStateVersions::new(vec![version]);
                        self.intact_versions = None;
                    } else {
                        self.registers.outline.mark_purged(at);
                        let removed = self.registers.versions.install(version);
                        self.intact_versions = self
                            .intact_versions
                            .map(|intact| intact.saturating_sub(removed) + 1);
                        self.registers.chain_at_purge = header.aux;
                    }
                    self.base_known = true;
                    self.state_lost = false;
                }
                tail.versions += 1;
            }
            FrameKind::Mark => self.report.clean = header.sub == SUB_STOP,
            FrameKind::Seal => {
                tail.sealed = true;
                tail.has_seal = true;
            }
            // The vote is in the header, and was applied with it.
            FrameKind::Vote | FrameKind::Entries => {}
        }
    }

    fn apply_entries(&mut self, tail: &mut ReplayedTail, entries: &EntriesFrame) {
        let header = &entries.header;
        let first = header.first();
        if !self.registers.outline.accepts(first) {
            // The entry does not continue the log. The caller has already checked its position, so
            // its term must be lower than the previous entry's. That is a bug in the program that
            // wrote the log.
            tracing::error!(journal = self.ids.group, at = %first, "an entry's term is below its predecessor's");
        }
        let last = tail.places.places.last();
        let far = last.is_none_or(|place| header.offset - place.offset >= self.index_step_bytes);
        if far || tail.place_due {
            let place = SparseIndexItem {
                position: first.position,
                offset: header.offset,
            };
            tail.places.places.push(place);
            self.index.add_place(tail.number, place);
            tail.place_due = false;
        }
        if tail
            .places
            .term_starts
            .last()
            .is_none_or(|start| start.term != first.term)
        {
            tail.places.term_starts.push(first);
        }
        self.registers.outline.push(first, u64::from(header.count));
        self.registers.chain = chain_after(header, &entries.records);
    }

    pub(super) fn purge_versions(&mut self, mark: LogId) {
        let before = self.registers.versions.as_slice().len();
        self.registers.versions.purge(mark);
        let removed = before - self.registers.versions.as_slice().len();
        self.intact_versions =
            self.intact_versions
                .and_then(|intact| match intact.checked_sub(removed) {
                    Some(0) if removed > 0 => None,
                    rest => rest,
                });
    }

    fn drop_log(&mut self, tail: &mut ReplayedTail, mark: LogId, chain: Option<u64>) {
        tail.truncations += 1;
        tail.truncated_low = 0;
        self.cut_index(tail, 0);
        self.open_holes.clear();
        self.registers.outline = LogIdOutline::starting_after(Some(mark));
        self.registers.chain = chain.unwrap_or(0);
        self.registers.chain_at_purge = chain;
    }

    /// Applies the truncation that a frame records.
    fn note_cut(&mut self, tail: &mut ReplayedTail, first_removed: u64, before: Option<LogId>) {
        tail.truncations += 1;
        tail.truncated_low = tail.truncated_low.min(first_removed);
        self.cut(tail, first_removed, before);
    }

    /// Applies a truncation to the holes: drops holes that begin at or after `first_removed`, and
    /// shortens a hole that contains that position.
    pub(super) fn cut_holes(
        &mut self,
        first_removed: u64,
        before: Option<LogId>,
        chain: Option<u64>,
    ) {
        self.open_holes
            .retain(|open_hole| open_hole.hole.first < first_removed);
        let Some(position) = first_removed.checked_sub(1) else {
            return;
        };
        for open_hole in &mut self.open_holes {
            let id = before.or_else(|| self.registers.outline.id_at(position));
            open_hole.end_at(
                id.unwrap_or(LogId::new(open_hole.hole.after.term, position)),
                chain,
            );
        }
    }

    pub(super) fn cut(
        &mut self,
        tail: &mut ReplayedTail,
        first_removed: u64,
        before: Option<LogId>,
    ) {
        self.registers.outline.cut_after(first_removed, before);
        self.registers.versions.cut(first_removed);
        let len = self.registers.versions.as_slice().len();
        self.intact_versions = self.intact_versions.map(|intact| intact.min(len));
        self.cut_index(tail, first_removed);
    }

    fn cut_index(&mut self, tail: &mut ReplayedTail, first_removed: u64) {
        tail.places
            .places
            .retain(|place| place.position < first_removed);
        tail.places
            .term_starts
            .retain(|start| start.position < first_removed);
        tail.place_due = true;
        self.index.cut(first_removed);
    }
}
