//! Condenses a listing of parts while it arrives, so that the archiver's memory does not grow with
//! the number of parts (ADR 52). Pure.
//!
//! An *outline* has the first part and the newest parts as they are. Between two checkpoints, all
//! other parts that touch each other become one *span*: a part that cannot be read, but covers the
//! same positions. So an outline shows the same holes as the whole listing.
//!
//! Object stores list in order, so each part extends the last span. A directory lists in any order,
//! which leaves many spans apart for a while. If they become too many, the highest ones are dropped,
//! and another listing continues there.

use std::collections::BTreeMap;

use proto::Position;

use super::store::{ArchivePart, sort};

/// Number of parts at the end that stay readable. The copier reads at most a few dozen.
const NEWEST_MAX: usize = 1024;
/// The most spans that one listing collects. They take about 3 MB, and suffice for the parts of
/// six weeks in random order.
const SPANS_MAX: usize = 32_768;

/// Spans by their group and their first position. Parts of different groups stay apart.
#[derive(Default)]
pub struct Spans(BTreeMap<(Position, Position), ArchivePart>);

impl Spans {
    pub fn add(&mut self, group: Position, part: &ArchivePart) {
        let mut span = part.without_object();
        while let Some((&key, other)) = self
            .0
            .range((group, Position::NONE)..=(group, span.to.max(span.from)))
            .next_back()
            && other.to.max(other.from) >= span.from
        {
            span.from = span.from.min(other.from);
            span.to = span.to.max(other.to);
            // With the highest time, a part from a slow clock cannot make `--keep` delete a span.
            span.time_ms = span.time_ms.max(other.time_ms);
            span.bytes = span.bytes.saturating_add(other.bytes);
            span.objects = span.objects.saturating_add(other.objects);
            self.0.remove(&key);
        }
        self.0.insert((group, span.from), span);
    }

    /// The spans of one group, in order.
    pub fn of(&self, group: Position) -> Vec<ArchivePart> {
        let all = (group, Position::NONE)..=(group, Position(u64::MAX));
        self.0.range(all).map(|(_, span)| span.clone()).collect()
    }
}

/// Builds the outline of a timeline's entries, from one listing or several.
#[derive(Default)]
pub struct OutlineBuilder {
    /// The positions of the checkpoints, in order.
    checkpoints: Vec<Position>,
    /// The first part that has a time. That time says when the timeline began.
    first: Option<ArchivePart>,
    newest: BTreeMap<(Position, Position, u64), ArchivePart>,
    /// The spans of earlier listings.
    done: Vec<ArchivePart>,
    spans: Spans,
    /// This listing joins the parts that begin here or later. `None` in the first listing.
    begin: Option<Position>,
    /// The parts that begin here or later are left to the next listing.
    end: Option<Position>,
}

impl OutlineBuilder {
    pub fn new(mut checkpoints: Vec<Position>) -> OutlineBuilder {
        checkpoints.sort();
        OutlineBuilder {
            checkpoints,
            ..OutlineBuilder::default()
        }
    }

    pub fn add(&mut self, part: ArchivePart) {
        let rank = (part.to, part.from, part.time_ms);
        if let Some(begin) = self.begin {
            let is_old = self.newest.keys().next().is_some_and(|it| rank < *it);
            if is_old && part.from >= begin {
                self.join(&part);
            }
            return;
        }
        self.newest.insert(rank, part);
        if self.newest.len() > NEWEST_MAX
            && let Some((_, old)) = self.newest.pop_first()
        {
            let is_first = old.time_ms > 0 && self.first.iter().all(|it| old.from < it.from);
            let joined = if is_first {
                self.first.replace(old)
            } else {
                Some(old)
            };
            joined.iter().for_each(|part| self.join(part));
        }
    }

    fn join(&mut self, part: &ArchivePart) {
        if self.end.is_some_and(|end| part.from >= end) {
            return;
        }
        let before = self.checkpoints.partition_point(|it| *it < part.from);
        let group = self.checkpoints[..before].last();
        self.spans.add(group.copied().unwrap_or_default(), part);
        if self.spans.0.len() > SPANS_MAX {
            self.end = self.spans.0.pop_last().map(|(_, span)| span.from);
        }
    }

    /// Ends a listing. Returns the position from which another one is needed, if there is one.
    pub fn end_listing(&mut self) -> Option<Position> {
        let spans = std::mem::take(&mut self.spans);
        self.done.extend(spans.0.into_values());
        self.begin = self.end.take();
        self.begin
    }

    /// The outline, in order.
    pub fn finish(self) -> Vec<ArchivePart> {
        let readable = self.first.into_iter().chain(self.newest.into_values());
        let mut parts = Vec::from_iter(readable.chain(self.done));
        sort(&mut parts);
        parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::moment::{Moment, last_part};
    use crate::archive::store::{TimelineContents, holes};

    const PARTS: u64 = 200_000;

    /// Part `n` has the position `n`, and the time `n`. The listing goes through the parts in
    /// `step` rounds, so with 2 it has all odd numbers first.
    fn outline(step: u64, lost: &[u64]) -> (Vec<ArchivePart>, u32) {
        let mut builder = OutlineBuilder::new(vec![Position(100_000), Position(50_000)]);
        for listings in 1.. {
            let numbers = (1..=step).flat_map(|first| (first..=PARTS).step_by(step as usize));
            for number in numbers.filter(|it| !lost.contains(it)) {
                builder.add(ArchivePart::unstored(number..number + 1, number));
                assert!(builder.spans.0.len() <= SPANS_MAX);
            }
            if builder.end_listing().is_none() {
                return (builder.finish(), listings);
            }
        }
        unreachable!()
    }

    #[test]
    fn an_outline_is_small_and_shows_every_hole_in_any_order() {
        let lost = [7, 123_456, PARTS - 5];
        for (step, needs_more_listings) in [(1, false), (2, true)] {
            let (parts, listings) = outline(step, &lost);
            assert_eq!(listings > 1, needs_more_listings);
            assert!(parts.len() < NEWEST_MAX + 20, "{}", parts.len());
            assert_eq!(
                holes(&parts, Position(1)..Position(PARTS + 1)),
                lost.map(|it| Position(it)..Position(it + 1))
            );
            assert_eq!(parts[0].time_ms, 1);
            let newest = ArchivePart::unstored(PARTS..PARTS + 1, PARTS);
            assert_eq!(parts.last(), Some(&newest));
        }
    }

    /// The newest parts stay apart, so with one vote for each span they would outvote all others.
    #[test]
    fn a_slow_clock_among_the_newest_parts_does_not_outvote_the_spans() {
        let is_slow = |number: u64| (8_000..9_900).contains(&number);
        let mut builder = OutlineBuilder::new(vec![Position(2_000), Position(4_000)]);
        for number in 1..=10_000 {
            let time_ms = if is_slow(number) { 1 } else { number };
            builder.add(ArchivePart::unstored(number..number + 1, time_ms));
        }
        builder.end_listing();
        let contents = TimelineContents {
            parts: builder.finish(),
            checkpoints: Vec::new(),
        };
        let needed = last_part(&contents, Moment::Time(3_000)).unwrap();
        assert_eq!(needed, Some(Position(2)));
    }

    #[test]
    fn a_span_ends_at_a_checkpoint_so_that_old_moments_can_be_deleted() {
        let (parts, _) = outline(1, &[]);
        let spans = parts[1..3].iter().map(|it| (it.from.0, it.time_ms));
        assert_eq!(Vec::from_iter(spans), [(2, 50_000), (50_001, 100_000)]);
    }
}
