//! Repair of holes that are found while the log is in use, by readers or by the scrubber. Once
//! peers have supplied the lost entries, the whole segment is rewritten (`rewrite.rs`).
//!
//! To find all damage, the recovery code (`SegmentReplayer`) reads the whole segment, and the
//! result is compared with the current log. Damage is a hole only if it destroyed entries that the
//! log still needs. Truncated and purged entries are not needed. The index directs readers past all
//! other damage.

pub(crate) mod damaged;
pub(crate) mod rewrite;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::Ordering;

use super::format::SegmentHeader;
use super::types::{Error, Hole, LogEntry, next_position};
use crate::recover::read_header;
use crate::recover::replay::{SegmentReplayer, SegmentWithHeader};
use crate::repair::rewrite::{RepairContext, SegmentEndState, rewrite};
use crate::shared::LogShared;
use crate::shared::index::Segment;
use crate::shared::open_hole::OpenHole;
use crate::write::keeper::is_full;

impl LogShared {
    /// Drops holes in parts that no longer belong to the log.
    pub(crate) fn forget_holes(&self, is_obsolete: impl Fn(&Hole) -> bool) {
        let mut holes = self.holes.lock();
        let before = holes.len();
        holes.retain(|open_hole| !is_obsolete(&open_hole.hole));
        if holes.len() != before {
            self.report_holes(&holes);
        }
    }

    /// Records holes of a segment. If the writer still appends to the segment, makes the writer
    /// move on to a new one, because only a sealed segment can be repaired.
    fn remember(&self, segment: &Segment, open_holes: Vec<OpenHole>) {
        if open_holes.is_empty() {
            return;
        }
        {
            let mut holes = self.holes.lock();
            for open_hole in open_holes {
                let offset = open_hole.hole.offset;
                if holes.iter().any(|known| {
                    (known.hole.segment, known.hole.offset) == (segment.number, offset)
                }) {
                    continue;
                }
                tracing::error!(
                    trouble = %proto::Trouble::DAMAGED,
                    journal = &*self.options.name,
                    "damaged: {}",
                    open_hole.hole
                );
                self.metrics.damaged_frames.increment(1);
                holes.push(open_hole);
            }
            self.report_holes(&holes);
        }
        if !segment.sealed {
            self.end_segment(segment.number);
        }
    }

    fn report_holes(&self, holes: &[OpenHole]) {
        let segments: BTreeSet<u64> = holes
            .iter()
            .map(|open_hole| open_hole.hole.segment)
            .collect();
        self.metrics.damaged_segments.set(segments.len() as f64);
        self.holes_count.send_replace(holes.len());
    }

    /// The open hole that contains a position.
    fn known_hole(&self, position: u64) -> Option<Hole> {
        let holes = self.holes.lock();
        holes
            .iter()
            .find(|open_hole| open_hole.lacks(position))
            .map(|open_hole| open_hole.hole.clone())
    }
}

/// Finds all damage in a segment, and returns the hole that contains `position`. If the position is
/// outside all holes, returns `None`, and the index directs readers past the damage from now on.
pub(crate) fn inspect(
    shared: &LogShared,
    segment: u64,
    position: u64,
) -> Result<Option<Hole>, Error> {
    if let Some(hole) = shared.known_hole(position) {
        return Ok(Some(hole));
    }
    inspect_all(shared, segment)?;
    Ok(shared.known_hole(position))
}

/// Reads a whole segment. Records a hole wherever damage has destroyed entries that the log still
/// needs.
pub(crate) fn inspect_all(shared: &LogShared, segment: u64) -> Result<(), Error> {
    // Wait while a repair replaces the file.
    let _patching = shared.patching.lock();
    let Some(segment) = shared.index.read().segment(segment).cloned() else {
        return Ok(());
    };
    let replay = examine(shared, &segment)?;
    if replay.ends_unread {
        // The segment ends with unreadable frames, and no later header shows what they held. So
        // make the writer begin a new segment. The header of the new segment will show what the
        // unreadable frames held, and will prove to crash recovery that these frames were synced.
        // The next inspection then finds the hole.
        shared.end_segment(segment.number);
    }
    shared
        .index
        .write()
        .add_places(segment.number, replay.index.places());
    shared.remember(&segment, needed(shared, &segment, replay));
    Ok(())
}

/// Rereads the segments of all open holes. Closes holes that can be read now, because some disk
/// errors are temporary. Also closes holes whose positions this node has purged in the meantime.
/// Such a hole needs no repair, and could stay open forever, because the peers may have purged
/// those entries as well.
pub(crate) fn recheck(shared: &LogShared) -> Result<(), Error> {
    let _patching = shared.patching.lock();
    let damaged_numbers: BTreeSet<u64> = shared
        .holes
        .lock()
        .iter()
        .map(|open_hole| open_hole.hole.segment)
        .collect();
    for number in damaged_numbers {
        let segment = shared.index.read().segment(number).cloned();
        let Some(segment) = segment else {
            shared.forget_holes(|hole| hole.segment == number);
            continue;
        };
        // Read from the device and not from the page cache.
        segment
            .file
            .drop_cache()
            .map_err(Error::io(format!("reading {}", segment.path.display())))?;
        let open_holes = needed(shared, &segment, examine(shared, &segment)?);
        let is_the_same = |hole: &Hole| open_holes.iter().any(|open_hole| open_hole.hole == *hole);
        shared.forget_holes(|hole| hole.segment == number && !is_the_same(hole));
        shared.remember(&segment, open_holes);
    }
    Ok(())
}

/// Reads a whole segment.
fn examine(shared: &LogShared, segment: &Segment) -> Result<SegmentReplayer, Error> {
    // An unreadable header is tolerable, because the segment is in the index and so belongs to this
    // log. Only the state before the segment is then unknown.
    let header = read_header(&segment.file, segment.file_bytes);
    let begun = SegmentWithHeader {
        number: segment.number,
        path: segment.path.clone(),
        file: segment.file.clone(),
        file_bytes: segment.end,
        header: header.unwrap_or_else(|_| SegmentHeader::unknown(&shared.ids, segment.number)),
    };
    let mut replay = SegmentReplayer::for_inspection(shared.ids, shared.options.index_step_bytes);
    // `segment` is a copy from the index, and may be out of date. If the copy is not marked as
    // sealed, ignore the next segment's header. The writer may have added frames and sealed the
    // segment since the copy was made. The header would then record an end beyond `segment.end`,
    // and replay would report the added frames as a hole.
    let next = if segment.sealed {
        next_header(shared, segment)
    } else {
        None
    };
    replay.inspect(&begun, next.as_ref())?;
    Ok(replay)
}

fn next_header(shared: &LogShared, segment: &Segment) -> Option<SegmentHeader> {
    let next = shared.index.read().segment(segment.number + 1).cloned()?;
    read_header(&next.file, next.file_bytes).ok()
}

/// Returns the holes of `replay` whose entries the current log still needs. Fills in the ids of
/// these entries from the log's outline.
fn needed(shared: &LogShared, segment: &Segment, replay: SegmentReplayer) -> Vec<OpenHole> {
    replay
        .open_holes
        .into_iter()
        .filter_map(|open_hole| needed_part(shared, segment, open_hole))
        .collect()
}

fn needed_part(shared: &LogShared, segment: &Segment, mut open_hole: OpenHole) -> Option<OpenHole> {
    let (outline, purged_chain) = {
        let state = shared.state.lock();
        (state.outline.clone(), state.purged_chain)
    };
    if let Some(mark) = outline.purged() {
        let chain = purged_chain
            .filter(|(at, _)| *at == mark)
            .map(|(_, chain)| chain);
        open_hole.forget_upto(mark, chain);
    }
    if open_hole.is_void() {
        return None;
    }
    // A truncation may have removed entries of this hole. The index then locates their positions
    // elsewhere, at the entries that replaced them. Those entries were written later, so drop the
    // positions that the index locates after the damaged bytes.
    let index = shared.index.read();
    let first = open_hole.hole.first;
    let end = open_hole.hole.end;
    let here = index
        .find(first)
        .is_some_and(|stretch| stretch.segment.number == segment.number && stretch.offset < end);
    if !here {
        return None;
    }
    let elsewhere = index
        .spots_from(first + 1)
        .find(|spot| spot.segment != segment.number || spot.place.offset >= end)
        .map(|spot| spot.place.position);
    let next = elsewhere
        .unwrap_or(u64::MAX)
        .min(next_position(outline.last()));
    if let Some(last) = next.checked_sub(1).and_then(|last| outline.id_at(last)) {
        open_hole.end_at(last, None);
    }
    if open_hole.is_void() {
        return None;
    }
    let hole = &mut open_hole.hole;
    hole.identities = (hole.first..=hole.last)
        .map(|position| outline.id_at(position))
        .collect();
    hole.before = hole
        .before
        .or_else(|| outline.id_at(hole.first.checked_sub(1)?));
    // Compare the hole's last id (`after`) with the id that the log now has at that position. If
    // they differ, another entry has replaced the damaged one, so drop the hole.
    let is_there = hole
        .identities
        .as_ref()
        .and_then(|ids| ids.last())
        .is_none_or(|last| *last == hole.after);
    is_there.then_some(open_hole)
}

/// Offers entries for holes. A segment is rewritten once the entries of all its holes have been
/// offered.
pub(crate) fn patch_blocking(shared: &LogShared, entries: &[LogEntry]) -> Result<(), Error> {
    let _patching = shared.patching.lock();
    if shared.state.lock().closing {
        return Err(Error::Refused {
            why: "the log is closed".into(),
        });
    }
    let mut open_holes = shared.holes.lock().clone();
    let mut refused = None;
    for open_hole in &mut open_holes {
        if let Err(why) = open_hole.offer(entries) {
            refused = Some(format!("{why} ({})", open_hole.hole));
        }
        shared.keep_offered(open_hole);
    }
    let damaged_numbers: BTreeSet<u64> = open_holes
        .iter()
        .map(|open_hole| open_hole.hole.segment)
        .collect();
    for number in damaged_numbers {
        let of_segment: Vec<&OpenHole> = open_holes
            .iter()
            .filter(|open_hole| open_hole.hole.segment == number)
            .collect();
        if !of_segment.iter().all(|open_hole| open_hole.is_complete()) {
            continue;
        }
        match repair(shared, number, &of_segment) {
            Err(Error::Refused { why }) => refused = Some(why),
            // A full disk is not fatal, because the log is unchanged and a later attempt may find
            // space.
            Err(Error::Io { what, source }) if !is_full(&source) => {
                let why = format!("{what}: {source}");
                shared.fail(&why);
                return Err(Error::Failed(why));
            }
            done => done?,
        }
    }
    match refused {
        Some(why) => Err(Error::Refused { why }),
        None => Ok(()),
    }
}

/// Rewrites a segment if it is sealed. If the writer still appends to the segment, does nothing;
/// the first offer after the segment is sealed then repairs it.
fn repair(shared: &LogShared, number: u64, open_holes: &[&OpenHole]) -> Result<(), Error> {
    let segment = shared.index.read().segment(number).cloned();
    let Some(segment) = segment.filter(|segment| segment.sealed) else {
        return Ok(());
    };
    let Some(next) = next_header(shared, &segment) else {
        return Err(Error::Refused {
            why: format!("the header of segment {} cannot be read", number + 1),
        });
    };
    // The old file may have been damaged again after its inspection. The new file would then lack
    // the newly damaged entries. It must not replace the old file in that case, because only the
    // old file's index shows that these entries belong in this segment.
    let required = positions_in(shared, number);
    let context = RepairContext {
        ids: &shared.ids,
        options: &shared.options,
        preallocator: &shared.preallocator,
        required,
    };
    let replay = match rewrite(
        &context,
        &segment,
        &SegmentEndState::Followed(next),
        open_holes,
    ) {
        Err(refused @ Error::Refused { .. }) => {
            if let Ok(replay) = examine(shared, &segment) {
                shared.remember(&segment, needed(shared, &segment, replay));
            }
            return Err(refused);
        }
        rewritten => rewritten?,
    };
    shared.index.write().replace(number, &replay.index);
    shared.forget_holes(|hole| hole.segment == number);
    shared.metrics.repaired.increment(open_holes.len() as u64);
    shared
        .repaired
        .fetch_add(open_holes.len() as u64, Ordering::Relaxed);
    for open_hole in open_holes {
        tracing::info!(
            journal = &*shared.options.name,
            "repaired: {}",
            open_hole.hole
        );
    }
    Ok(())
}

/// The positions of the current log that the index locates in this segment.
fn positions_in(shared: &LogShared, number: u64) -> Range<u64> {
    let outline = shared.state.lock().outline.clone();
    let first = next_position(outline.purged());
    let end = next_position(outline.last());
    let index = shared.index.read();
    let begin_of = |number| {
        index
            .spots_from(0)
            .find(|spot| spot.segment >= number)
            .map_or(end, |it| it.place.position)
    };
    begin_of(number).max(first)..begin_of(number + 1).min(end)
}

impl LogShared {
    fn keep_offered(&self, open_hole: &OpenHole) {
        let mut holes = self.holes.lock();
        let key = (open_hole.hole.segment, open_hole.hole.offset);
        if let Some(known) = holes
            .iter_mut()
            .find(|known| (known.hole.segment, known.hole.offset) == key)
        {
            *known = open_hole.clone();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::disk::fault::FaultDisk;
    use crate::{EntryKind, LogId, LogOptions, OpenedLog, OwnerIds, WriterStep};

    #[test]
    fn a_segment_that_ends_during_its_inspection_has_no_hole() {
        let ids = OwnerIds {
            cluster: 1,
            node: 1,
            group: 1,
        };
        let opened = crate::open(
            FaultDisk::new(1).mount(),
            Path::new("/1"),
            ids,
            LogOptions::default(),
        );
        let Ok(OpenedLog::Ready {
            log, mut writer, ..
        }) = opened
        else {
            panic!("an empty disk is not damaged")
        };
        let mut append = |position| {
            log.append(
                vec![LogEntry::new(
                    LogId::new(1, position),
                    EntryKind::Entry,
                    "entry",
                )],
                Box::new(|_| ()),
            );
            let WriterStep::Write(batch) = writer.next_batch() else {
                panic!("there is something to write")
            };
            let result = writer.perform(&batch);
            writer.report_synced_or_failed(batch, result);
        };
        append(0);
        let segment = log.shared.index.read().segment(1).cloned().unwrap();
        append(1);
        log.shared.end_segment(1);
        append(2);
        assert!(
            log.shared.index.read().segment(2).is_some(),
            "the segment has not ended"
        );
        let open_holes = examine(&log.shared, &segment).unwrap().open_holes;
        assert!(open_holes.is_empty(), "{open_holes:?}");
    }
}
