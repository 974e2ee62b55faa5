//! Reads purged entries: from a segment that the log still has, and from a segment's file that was
//! moved out of its log.
//!
//! The log needs none of these entries. So damage in them is only an error of the read: it opens no
//! hole, and nothing is repaired or written.

use std::ops::Range;

use super::{ReadFailure, read_blocking, read_stretch};
use crate::disk::Fs;
use crate::format::scan::FileReadWindow;
use crate::recover::read_header;
use crate::recover::replay::{SegmentReplayer, SegmentWithHeader, read_footer};
use crate::shared::LogShared;
use crate::shared::index::{Segment, SegmentStretch, SparseIndex};
use crate::types::{Error, LogEntry, OwnerIds, SegmentFileInfo};

/// The assumed distance in bytes between two places of an index. It only sizes the reads.
const STEP_BYTES: u64 = 64 << 10;

pub(crate) fn read_with_purged(
    shared: &LogShared,
    positions: Range<u64>,
    max_bytes: usize,
) -> Result<Vec<LogEntry>, Error> {
    // Only a durable purge counts. Before that, the index may still lead to uncommitted entries
    // that a queued snapshot replaces.
    let purged_end = shared.index.read().purged_end();
    if positions.start >= purged_end {
        return read_blocking(shared, positions.start, positions.end, max_bytes);
    }
    let find = |position: u64| shared.index.read().find(position);
    let purged = positions.start..positions.end.min(purged_end);
    read(&shared.ids, find, purged, max_bytes)
}

impl SegmentFileInfo {
    /// Reads and verifies the entries at `positions` that this segment holds, up to `max_bytes`.
    /// Fails unless it can return the first one. `ids` are those of the segment's log.
    pub fn read_blocking(
        &self,
        fs: &dyn Fs,
        ids: &OwnerIds,
        positions: Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, Error> {
        let index = self.index(fs, ids)?;
        let held = positions.start..positions.end.min(self.positions.end);
        read(ids, |position| index.find(position), held, max_bytes)
    }

    /// The segment's places, from its footer if it has one, and otherwise from its frames.
    fn index(&self, fs: &dyn Fs, ids: &OwnerIds) -> Result<SparseIndex, Error> {
        let reading = || Error::io(format!("reading {}", self.path.display()));
        let file = fs.open(&self.path).map_err(reading())?;
        let file_bytes = file.len().map_err(reading())?;
        let header = read_header(&file, file_bytes).ok();
        let Some(header) = header.filter(|header| header.ids == *ids) else {
            return Err(Error::Invalid {
                path: self.path.clone(),
                why: "its header is damaged, or is that of another log".into(),
            });
        };
        let number = header.number;
        let end = self.frames_end.min(file_bytes);
        let mut window = FileReadWindow::new(file.clone(), file_bytes, STEP_BYTES);
        let footer = read_footer(&mut window, ids, number).map_err(reading())?;
        // A footer beyond the synced frames is a leftover of a torn write batch.
        let Some((_, sealed)) = footer.filter(|(seal, _)| seal.offset <= end) else {
            let begun = SegmentWithHeader {
                number,
                path: self.path.clone(),
                file,
                file_bytes: end,
                header,
            };
            let mut replay = SegmentReplayer::for_inspection(*ids, STEP_BYTES);
            replay.inspect(&begun, None)?;
            return Ok(replay.index);
        };
        let mut index = SparseIndex::default();
        index.add_segment(Segment {
            number,
            path: self.path.clone(),
            file,
            end,
            file_bytes,
            sealed: true,
        });
        for place in &sealed.places {
            index.add_place(number, *place);
        }
        Ok(index)
    }
}

/// Reads one stretch after the other, and stops before damage.
fn read(
    ids: &OwnerIds,
    find: impl Fn(u64) -> Option<SegmentStretch>,
    positions: Range<u64>,
    max_bytes: usize,
) -> Result<Vec<LogEntry>, Error> {
    let mut out = Vec::new();
    let mut bytes = 0;
    let mut at = positions.start;
    while at < positions.end
        && let Some(stretch) = find(at)
    {
        let rest = at..positions.end;
        let outcome = read_stretch(
            ids, STEP_BYTES, stretch, rest, max_bytes, &mut bytes, &mut out,
        );
        let next = positions.start + out.len() as u64;
        match outcome {
            Ok(false) if next > at => at = next,
            Err(ReadFailure::Error(error)) if out.is_empty() => return Err(error),
            _ => break,
        }
    }
    if out.is_empty() {
        return Err(Error::Refused {
            why: format!("the purged entry at {} cannot be read", positions.start),
        });
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;
    use crate::disk::fault::FaultDisk;
    use crate::{
        EntryKind, Log, LogId, LogOptions, LogWriter, OpenedLog, PurgedSegmentTaker,
        ReplicatedStateRecord, SegmentKeeper, WriterStep,
    };

    const IDS: OwnerIds = OwnerIds {
        cluster: 1,
        node: 1,
        group: 1,
    };

    /// Moves each segment into the directory `/kept`.
    #[derive(Debug)]
    struct Taker {
        fs: Arc<dyn Fs>,
        taken: Mutex<Vec<SegmentFileInfo>>,
    }

    impl PurgedSegmentTaker for Taker {
        fn offer(&self, segment: &SegmentFileInfo) {
            let path = Path::new("/kept").join(segment.path.file_name().unwrap());
            self.fs.rename(&segment.path, &path).unwrap();
            self.taken.lock().push(SegmentFileInfo {
                path,
                ..segment.clone()
            });
        }
    }

    /// A log with about ten entries in each segment.
    struct World {
        disk: FaultDisk,
        taker: Arc<Taker>,
        log: Log,
        writer: LogWriter,
        keeper: SegmentKeeper,
    }

    fn entry(term: u64, position: u64) -> LogEntry {
        let body = vec![(term * 100 + position) as u8; 10_000];
        LogEntry::new(LogId::new(term, position), EntryKind::Entry, body)
    }

    impl World {
        fn new() -> World {
            let disk = FaultDisk::new(1);
            let fs = disk.mount();
            fs.create_dir(Path::new("/kept")).unwrap();
            let taker = Arc::new(Taker {
                fs: fs.clone(),
                taken: Mutex::default(),
            });
            let options = LogOptions {
                segment_bytes: 128 << 10,
                index_step_bytes: 32 << 10,
                preallocate: false,
                purged_segments: Some(taker.clone()),
                ..LogOptions::default()
            };
            let Ok(OpenedLog::Ready {
                log,
                writer,
                keeper,
                ..
            }) = crate::open(fs, Path::new("/1"), IDS, options)
            else {
                panic!("an empty disk is not damaged")
            };
            World {
                disk,
                taker,
                log,
                writer,
                keeper,
            }
        }

        fn write(&mut self) {
            let WriterStep::Write(batch) = self.writer.next_batch() else {
                panic!("there is something to write")
            };
            let result = self.writer.perform(&batch);
            self.writer.report_synced_or_failed(batch, result);
            self.keeper.step().unwrap();
        }

        fn append(&mut self, term: u64, positions: Range<u64>) {
            for position in positions {
                self.log
                    .append(vec![entry(term, position)], Box::new(|_| ()));
                self.write();
            }
        }

        /// All entries of the segments that were taken, in reads of at most two entries.
        fn taken_entries(&self) -> Result<Vec<LogEntry>, Error> {
            let mut all: Vec<LogEntry> = Vec::new();
            for file in self.taker.taken.lock().iter() {
                let mut at = file.positions.start;
                while at < file.positions.end {
                    let read = file.read_blocking(&*self.taker.fs, &IDS, at..u64::MAX, 25_000)?;
                    at += read.len() as u64;
                    all.extend(read);
                }
            }
            Ok(all)
        }
    }

    /// One truncation stays within its segment, and the other reaches back into an earlier one.
    #[test]
    fn purged_entries_are_read_without_the_truncated_ones() {
        let mut world = World::new();
        world.append(1, 1..6);
        world.log.truncate_after(Some(LogId::new(1, 3)));
        world.append(2, 4..30);
        world.log.truncate_after(Some(LogId::new(2, 7)));
        world.append(3, 8..60);
        world.log.purge(LogId::new(3, 45));
        world.write();

        let term_at = |position: u64| match position {
            0..4 => 1,
            4..8 => 2,
            _ => 3,
        };
        let expected: Vec<LogEntry> = (1..60).map(|at| entry(term_at(at), at)).collect();
        let mut read = world.taken_entries().unwrap();
        let first = world.log.first_on_disk();
        assert!(first > 30 && first == read.len() as u64 + 1, "{first}");
        while read.len() < expected.len() {
            let from = read.len() as u64 + 1;
            read.extend(world.log.read_with_purged(from..60, 25_000).unwrap());
        }
        assert!(read == expected, "the entries differ");
    }

    /// The entries that a snapshot replaces may be those of a deposed leader.
    #[test]
    fn entries_that_a_snapshot_replaces_are_not_offered() {
        let mut world = World::new();
        world.append(1, 1..30);
        let version = ReplicatedStateRecord {
            at: LogId::new(2, 20),
            bytes: Default::default(),
        };
        world.log.install_snapshot(version, 0, Box::new(|_| ()));
        assert!(world.log.read_with_purged(1..20, 25_000).is_err());
        world.write();
        assert!(world.log.read_with_purged(1..20, 25_000).is_err());
        assert_eq!(world.taken_entries().unwrap(), []);
        assert_eq!(world.log.first_on_disk(), 21);
    }

    #[test]
    fn a_moved_segment_survives_the_loss_of_its_footer_only() {
        let mut world = World::new();
        world.append(1, 1..30);
        world.log.purge(LogId::new(1, 25));
        world.write();
        let whole = world.taken_entries().unwrap();
        let path = world.taker.taken.lock()[0].path.clone();
        let file_bytes = world.taker.fs.open(&path).unwrap().len().unwrap();

        assert!(world.disk.flip(&path, file_bytes - 1, 1));
        assert!(world.taken_entries().unwrap() == whole);
        assert!(world.disk.flip(&path, 50_000, 1));
        assert!(world.taken_entries().is_err());
    }
}
