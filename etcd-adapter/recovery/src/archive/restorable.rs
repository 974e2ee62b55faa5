//! The last moment that a timeline can restore. Pure.
//!
//! A part counts only if a replay can reach it: from a checkpoint or from the journal's first entry,
//! and without a hole. Each listing of the archive finds that out anew. Between two listings, the
//! parts that the copier writes carry the moment forward.

use std::collections::BTreeSet;

use proto::Position;

use super::store::{ArchivePart, Timeline, TimelineContents, sort};

#[derive(Debug, Default)]
pub struct RestorableMomentTracker {
    /// The timeline that the copier follows.
    timeline: Option<Timeline>,
    /// In milliseconds since 1970, or 0 if nothing can be restored. `None` before the first listing.
    time_ms: Option<u64>,
    /// The positions at which a replay could go on if a part had them.
    ends: BTreeSet<Position>,
    /// The parts that were written since the last listing began, which may have missed them.
    recent: Vec<ArchivePart>,
    /// The end of all parts that were written. It shows the loss of the last ones.
    written_end: Position,
}

impl RestorableMomentTracker {
    pub fn timeline(&self) -> Option<Timeline> {
        self.timeline
    }

    pub fn time_ms(&self) -> Option<u64> {
        self.time_ms
    }

    pub(super) fn follow(&mut self, timeline: Timeline) {
        if self.timeline != Some(timeline) {
            *self = RestorableMomentTracker {
                timeline: Some(timeline),
                ..RestorableMomentTracker::default()
            };
        }
    }

    pub(super) fn on_written(&mut self, timeline: Timeline, part: ArchivePart) {
        if self.timeline == Some(timeline) {
            self.extend(&part);
            self.written_end = self.written_end.max(part.to);
            self.recent.push(part);
        }
    }

    pub(super) fn begin_listing(&mut self) {
        self.recent.clear();
    }

    /// Takes the result of a listing, and adds the parts to it that were written meanwhile. Returns
    /// the position that the timeline should reach.
    pub(super) fn on_listed(
        &mut self,
        contents: &mut TimelineContents,
        has_record: bool,
    ) -> Position {
        contents.parts.extend(self.recent.iter().cloned());
        sort(&mut contents.parts);
        contents.parts.dedup_by_key(|part| (part.from, part.to));
        let bases = contents.checkpoints.iter().map(|it| it.position);
        let bases = bases.chain([Position::NONE]).filter(|_| has_record);
        self.ends = bases.map(Position::next).collect();
        self.time_ms = Some(0);
        contents.parts.iter().for_each(|part| self.extend(part));
        contents.end().unwrap_or_default().max(self.written_end)
    }

    fn extend(&mut self, part: &ArchivePart) {
        let first_end = self.ends.range(part.from..).next();
        if first_end.is_none_or(|end| *end >= part.to) {
            return;
        }
        while self.ends.first().is_some_and(|end| *end < part.to) {
            self.ends.pop_first();
        }
        self.ends.insert(part.to);
        // Take the time even if it is below the last one, which may come from an earlier leader
        // with a fast clock.
        if part.time_ms > 0 {
            self.time_ms = Some(part.time_ms);
        }
    }
}
