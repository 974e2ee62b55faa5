//! The sparse index that locates the synced part of the log on disk. It holds the list of segments,
//! and a list of places in position order. A place is a position and the offset of its frame.
//! Readers use the index for every entry that is not in the ring (the in-memory cache of recent
//! entries).

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;

use crate::disk::File;
use crate::format::SparseIndexItem;
use crate::types::{LogId, SegmentFileInfo};

#[derive(Debug, Clone)]
pub(crate) struct Segment {
    pub number: u64,
    pub path: PathBuf,
    pub file: Arc<dyn File>,
    /// The end of the synced frames.
    pub end: u64,
    /// Length of the file.
    pub file_bytes: u64,
    pub sealed: bool,
}

/// A place and the segment it is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Spot {
    pub segment: u64,
    pub place: SparseIndexItem,
}

#[derive(Debug, Default)]
pub(crate) struct SparseIndex {
    /// Sorted by position, and therefore also by segment number.
    spots: VecDeque<Spot>,
    segments: BTreeMap<u64, Segment>,
    /// The position of the purge mark as of the newest sync. Only synced purges count, because a
    /// crash may undo an unsynced purge, and the log then still needs its old segments.
    purged: Option<u64>,
    /// The last position of the log, also as of the newest sync.
    last: Option<u64>,
}

/// The part of a segment between two places of the index. A reader starts its scan at `offset`, and
/// takes only positions below `limit`.
#[derive(Debug)]
pub(crate) struct SegmentStretch {
    pub segment: Segment,
    pub offset: u64,
    /// The position of the next place. The scan may still meet entries at or beyond this position,
    /// but those are old entries that a truncation has removed from the log.
    pub limit: u64,
}

impl SparseIndex {
    pub(crate) fn add_segment(&mut self, segment: Segment) {
        self.segments.insert(segment.number, segment);
    }

    pub(crate) fn segment_mut(&mut self, number: u64) -> Option<&mut Segment> {
        self.segments.get_mut(&number)
    }

    pub(crate) fn segment(&self, number: u64) -> Option<&Segment> {
        self.segments.get(&number)
    }

    pub(crate) fn segments(&self) -> impl DoubleEndedIterator<Item = &Segment> {
        self.segments.values()
    }

    pub(crate) fn add_place(&mut self, segment: u64, place: SparseIndexItem) {
        debug_assert!(
            self.spots
                .back()
                .is_none_or(|last| last.place.position < place.position)
        );
        self.spots.push_back(Spot { segment, place });
    }

    /// All places, in order.
    pub(crate) fn places(&self) -> impl Iterator<Item = SparseIndexItem> {
        self.spots.iter().map(|spot| spot.place)
    }

    /// Adds the places that a full read of a segment found, if the log still uses them. A
    /// truncation during that read may have replaced some of the entries. The new entries were
    /// written later, at higher offsets or in a later segment. So a place is added only if the
    /// place before it in the index is in the same segment and has a lower offset.
    pub(crate) fn add_places(
        &mut self,
        segment: u64,
        places: impl Iterator<Item = SparseIndexItem>,
    ) {
        for place in places.filter(|place| Some(place.position) <= self.last) {
            let after = self
                .spots
                .partition_point(|spot| spot.place.position <= place.position);
            let before = after
                .checked_sub(1)
                .and_then(|before| self.spots.get(before));
            let is_new = |before: &Spot| {
                let SparseIndexItem { position, offset } = before.place;
                before.segment == segment && position < place.position && offset < place.offset
            };
            if before.is_some_and(is_new) {
                self.spots.insert(after, Spot { segment, place });
            }
        }
    }

    /// Switches to a rewritten segment: the same entries in another file, at other offsets.
    pub(crate) fn replace(&mut self, segment: u64, rewritten: &SparseIndex) {
        let Some(file) = rewritten.segment(segment) else {
            return;
        };
        self.segments.insert(segment, file.clone());
        let begin = self.spots.partition_point(|spot| spot.segment < segment);
        let end = self.spots.partition_point(|spot| spot.segment <= segment);
        let limit = self
            .spots
            .get(end)
            .map_or(u64::MAX, |next| next.place.position);
        let rest = self.spots.split_off(end);
        self.spots.truncate(begin);
        let last = self.last;
        let holds =
            |place: &SparseIndexItem| place.position < limit && Some(place.position) <= last;
        self.spots.extend(
            rewritten
                .places()
                .filter(holds)
                .map(|place| Spot { segment, place }),
        );
        self.spots.extend(rest);
    }

    pub(crate) fn cut(&mut self, first_removed: u64) {
        while self
            .spots
            .back()
            .is_some_and(|spot| spot.place.position >= first_removed)
        {
            self.spots.pop_back();
        }
    }

    /// Where to start the scan for a position. `None` if no place on disk is known to hold it.
    pub(crate) fn find(&self, position: u64) -> Option<SegmentStretch> {
        let after = self
            .spots
            .partition_point(|spot| spot.place.position <= position);
        let spot = self.spots.get(after.checked_sub(1)?)?;
        let segment = self.segments.get(&spot.segment)?.clone();
        let limit = self
            .spots
            .get(after)
            .map_or(u64::MAX, |next| next.place.position);
        Some(SegmentStretch {
            segment,
            offset: spot.place.offset,
            limit,
        })
    }

    /// The places at or above a position, in order.
    pub(crate) fn spots_from(&self, position: u64) -> impl Iterator<Item = &Spot> {
        self.spots.range(
            self.spots
                .partition_point(|spot| spot.place.position < position)..,
        )
    }

    /// Sets the synced range of the log. Call it after the places of the index are up to date.
    pub(crate) fn set_written(&mut self, purged: Option<LogId>, last: Option<LogId>) {
        self.purged = purged.map(|id| id.position);
        self.last = last.map(|id| id.position);
    }

    /// The oldest segment, if the durable purge mark covers everything in it. The segment that is
    /// being written is never returned, because it holds the current state of the log.
    pub(crate) fn purged_segment(&self) -> Option<&Segment> {
        let purged = self.purged?;
        if self.segments.len() < 2 {
            return None;
        }
        let (&oldest, segment) = self.segments.first_key_value()?;
        let following = self.spots.iter().find(|spot| spot.segment > oldest);
        let needed = match following {
            Some(spot) => spot.place.position > purged + 1,
            None => self.last.is_some_and(|last| last > purged),
        };
        (!needed).then_some(segment)
    }

    /// The position after the durable purge mark.
    pub(crate) fn purged_end(&self) -> u64 {
        self.purged.map_or(0, |purged| purged + 1)
    }

    /// Describes a segment for readers without this index. `None` if the segment holds no entry, or
    /// only entries that were truncated or replaced by a snapshot, because those have no places.
    pub(crate) fn file_of(&self, segment: &Segment) -> Option<SegmentFileInfo> {
        let first_from = |number: u64| {
            let at = self.spots.partition_point(|spot| spot.segment < number);
            self.spots.get(at)
        };
        let first = first_from(segment.number).filter(|spot| spot.segment == segment.number)?;
        let end = match first_from(segment.number + 1) {
            Some(next) => next.place.position,
            None => self.last? + 1,
        };
        Some(SegmentFileInfo {
            path: segment.path.clone(),
            positions: first.place.position..end,
            frames_end: segment.end,
        })
    }

    /// Removes the oldest segment from the index, after its file was durably deleted.
    pub(crate) fn forget_oldest(&mut self) {
        let Some((oldest, _)) = self.segments.pop_first() else {
            return;
        };
        while self
            .spots
            .front()
            .is_some_and(|spot| spot.segment == oldest)
        {
            self.spots.pop_front();
        }
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        self.segments
            .values()
            .map(|segment| segment.file_bytes)
            .sum()
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.segments.values().map(|segment| segment.end).sum()
    }

    /// The written bytes of the segment that the writer fills.
    pub(crate) fn newest_segment_bytes(&self) -> u64 {
        let newest = self.segments.values().next_back();
        newest.map_or(0, |segment| segment.end)
    }

    /// Bytes from the first place above a position to the end of the log.
    pub(crate) fn bytes_above(&self, position: u64) -> u64 {
        let Some(first) = self.spots_from(position.saturating_add(1)).next() else {
            return 0;
        };
        let to_the_end: u64 = self
            .segments
            .range(first.segment..)
            .map(|(_, segment)| segment.end)
            .sum();
        to_the_end.saturating_sub(first.place.offset)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::fault::FaultDisk;

    /// A reader that hits damage reads the whole segment, and then adds the places that it found to
    /// the index. During that read, a new leader may replace the segment's newest entries. The
    /// places of the replaced entries must stay out of the index.
    #[test]
    fn no_place_leads_to_an_entry_that_was_truncated() {
        let path = Path::new("/1.seg");
        let file = FaultDisk::new(1).mount().create(path).unwrap();
        let place = |position, offset| SparseIndexItem { position, offset };
        let mut index = SparseIndex::default();
        index.add_segment(Segment {
            number: 1,
            path: path.into(),
            file,
            end: 1000,
            file_bytes: 1000,
            sealed: false,
        });
        let found = [place(10, 100), place(12, 300), place(14, 500)];
        found.iter().for_each(|place| index.add_place(1, *place));

        index.cut(12);
        index.add_place(1, place(12, 700));
        index.set_written(None, Some(LogId::new(2, 20)));
        index.add_places(1, found.into_iter());
        let offset_for =
            |index: &SparseIndex, position| index.find(position).map(|stretch| stretch.offset);
        assert_eq!(
            offset_for(&index, 14),
            Some(700),
            "the index points to the truncated entry"
        );
        index.add_places(1, [place(14, 900)].into_iter());
        assert_eq!(offset_for(&index, 14), Some(900));
    }
}
