//! The served position: the position up to which clients of this adapter may have seen the journal
//! (a high watermark).
//!
//! The position is written to a file before clients can see the state at that position, and the
//! file outlives the process. The adapter that serves these clients next, on this machine or on
//! another, first catches up to that position. So after a failover, a read never returns an older
//! state than the clients have already seen.
//!
//! The file has two records, because two processes write to it. The adapter process records the
//! highest position that its own responses may reflect. The supervisor records the same for the
//! responses that standby adapters send to forwarded clients. The served position is the higher of
//! the two.
//!
//! The adapter process also records the [`BranchMark`] of that position, so that its successor
//! notices a fork even in entries that the store has lost, or that the journal has trimmed. After
//! the two records, it keeps the last mark of each earlier term that it has read, by which a
//! recovery compares this store with shorter copies.
//!
//! Forwarded clients return while their last answers from the standby adapter are still on their
//! way, and that adapter may be ahead of this one. So the adapter process looks at the supervisor's
//! record before each serializable read.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use proto::{BranchMark, Position};
use rustix::fs::OFlags;

pub(crate) const FILE: &str = "served-position";
/// The size in bytes of a record: the journal's key, the position, and the three words of a mark.
const RECORD_BYTES: usize = 40;
/// The offset of the marks of earlier terms. They have the form of records, each with the position
/// 0. With [`BranchMark::TERMS_MAX`] of them, the file still fits into one page.
const EARLIER: u64 = 2 * RECORD_BYTES as u64;

/// The process that writes a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServedPositionWriterRole {
    Adapter = 0,
    Supervisor = 1,
}

impl ServedPositionWriterRole {
    /// The offset of this writer's record in the file. A record begins with two fields of 8 bytes:
    /// the journal's key (a hash that identifies the journal) and the position.
    fn place(self) -> u64 {
        RECORD_BYTES as u64 * self as u64
    }
}

/// The write handle for one of the two records. Each record has only one writer.
pub struct ServedPositionWriter {
    file: Arc<File>,
    writer: ServedPositionWriterRole,
    pub journal: u64,
    position: Position,
    /// The last mark of each term, in ascending order.
    marks: Vec<BranchMark>,
    /// Whether the file lacks the mark of an earlier term.
    has_new_term: bool,
}

impl ServedPositionWriter {
    /// Opens the record of `writer`. Keeps the position that an earlier process recorded there,
    /// unless that position belongs to a different journal.
    pub fn open(
        dir: &Path,
        journal: u64,
        writer: ServedPositionWriterRole,
    ) -> io::Result<ServedPositionWriter> {
        let file = open(dir, File::options().create(true).write(true))?;
        let left = record(&file, writer).filter(|(whose, _)| *whose == journal);
        let position = left.map_or(Position::NONE, |(_, position)| position);
        let marks = match writer {
            ServedPositionWriterRole::Adapter => marks_in(&file, journal),
            ServedPositionWriterRole::Supervisor => Vec::new(),
        };
        let mut last = ServedPositionWriter {
            file: Arc::new(file),
            writer,
            journal,
            position,
            marks,
            has_new_term: false,
        };
        last.write(position)?;
        Ok(last)
    }

    /// Records a new served position. Must be called before clients can see the entries below
    /// `position`. A position below the recorded one is ignored, because a restarted adapter
    /// applies older entries again, and calls this with their positions until it has caught up.
    pub fn advance(&mut self, position: Position) -> io::Result<()> {
        if position > self.position {
            // Write first, so that the next call writes again if this write fails.
            self.write(position)?;
            self.position = position;
        }
        Ok(())
    }

    /// Sets the mark that the next [`ServedPositionWriter::advance`] records, unless an earlier
    /// process has come further.
    pub fn set_mark(&mut self, mark: BranchMark) {
        let last = self.marks.last();
        self.has_new_term |= last.is_some_and(|last| last.position < mark.since);
        mark.add_to(&mut self.marks);
    }

    /// A handle that reads the supervisor's record.
    pub fn forwarded(&self) -> StandbyServedPosition {
        StandbyServedPosition {
            file: self.file.clone(),
            journal: self.journal,
        }
    }

    /// Writes the record with a single call. The record lies within one page of the file, so no
    /// reader sees it half written.
    fn write(&mut self, position: Position) -> io::Result<()> {
        let last = self.marks.last().copied().unwrap_or_default();
        if self.has_new_term {
            let earlier = self.marks.iter().filter(|it| it.position < last.since);
            let records = earlier.flat_map(|it| encode(self.journal, Position::NONE, *it));
            self.file.write_all_at(&Vec::from_iter(records), EARLIER)?;
            self.has_new_term = false;
        }
        let record = encode(self.journal, position, last);
        self.file.write_all_at(&record, self.writer.place())
    }
}

/// Opens the file, also for reading. A read must not update the file's access time, because that
/// waits for a disk that hangs. Only the file's owner may ask for that.
fn open(dir: &Path, options: &mut OpenOptions) -> io::Result<File> {
    let path = dir.join(FILE);
    let untouched = OFlags::NOATIME.bits() as i32;
    let opened = options.read(true).custom_flags(untouched).open(&path);
    opened.or_else(|_| options.custom_flags(0).open(&path))
}

fn encode(journal: u64, position: Position, mark: BranchMark) -> [u8; RECORD_BYTES] {
    let words = [
        journal,
        position.0,
        mark.position.0,
        mark.since.0,
        u64::from(mark.nonce) << 32 | u64::from(mark.checksum),
    ];
    let mut record = [0; RECORD_BYTES];
    record.copy_from_slice(words.map(u64::to_le_bytes).as_flattened());
    record
}

/// The position up to which standby adapters have served this adapter's clients.
pub struct StandbyServedPosition {
    file: Arc<File>,
    journal: u64,
}

impl StandbyServedPosition {
    pub fn get(&self) -> Position {
        let own = record(&self.file, ServedPositionWriterRole::Supervisor)
            .filter(|(whose, _)| *whose == self.journal);
        own.map_or(Position::NONE, |(_, served)| served)
    }

    pub fn is_above(&self, applied: Position) -> bool {
        self.get() > applied
    }
}

fn words(file: &File, offset: u64) -> Option<[u64; RECORD_BYTES / 8]> {
    let mut words = [[0; 8]; RECORD_BYTES / 8];
    file.read_exact_at(words.as_flattened_mut(), offset).ok()?;
    Some(words.map(u64::from_le_bytes))
}

fn record(file: &File, writer: ServedPositionWriterRole) -> Option<(u64, Position)> {
    words(file, writer.place()).map(|[journal, position, ..]| (journal, Position(position)))
}

/// The mark in the record at this offset, if it belongs to that journal.
fn mark_in(file: &File, offset: u64, journal: u64) -> Option<BranchMark> {
    let [whose, _, position, since, rest] = words(file, offset)?;
    (whose == journal && position > 0).then_some(BranchMark {
        position: Position(position),
        since: Position(since),
        nonce: (rest >> 32) as u32,
        checksum: rest as u32,
    })
}

fn marks_in(file: &File, journal: u64) -> Vec<BranchMark> {
    let Some(last) = mark_in(file, ServedPositionWriterRole::Adapter.place(), journal) else {
        return Vec::new();
    };
    let offsets = (EARLIER..)
        .step_by(RECORD_BYTES)
        .take(BranchMark::TERMS_MAX);
    let earlier = offsets.map_while(|offset| mark_in(file, offset, journal));
    let mut marks = Vec::new();
    for mark in earlier.filter(|it| it.position < last.since) {
        mark.add_to(&mut marks);
    }
    last.add_to(&mut marks);
    marks
}

/// Reads the mark up to which the adapter with this data directory has applied that journal.
pub fn mark(dir: &Path, journal: u64) -> Option<BranchMark> {
    let file = open(dir, &mut File::options()).ok()?;
    mark_in(&file, ServedPositionWriterRole::Adapter.place(), journal)
}

/// Reads the last mark of each of the latest terms of that journal that the adapter with this data
/// directory has read, in ascending order.
pub fn marks(dir: &Path, journal: u64) -> Vec<BranchMark> {
    let file = open(dir, &mut File::options());
    file.map(|file| marks_in(&file, journal))
        .unwrap_or_default()
}

/// Reads the journal's key and the served position from an adapter's data directory. `None` if the
/// adapter has never found a journal.
pub fn read(dir: &Path) -> Option<(u64, Position)> {
    let file = open(dir, &mut File::options()).ok()?;
    let (journal, here) = record(&file, ServedPositionWriterRole::Adapter)?;
    let elsewhere =
        record(&file, ServedPositionWriterRole::Supervisor).filter(|(whose, _)| *whose == journal);
    Some((
        journal,
        elsewhere.map_or(here, |(_, elsewhere)| elsewhere.max(here)),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_that_was_not_written_is_not_taken_for_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let mut served =
            ServedPositionWriter::open(dir.path(), 7, ServedPositionWriterRole::Adapter).unwrap();
        served.file = File::open(dir.path().join(FILE)).unwrap().into();
        assert!(
            served.advance(Position(500)).is_err(),
            "the file is read-only"
        );
        assert!(served.advance(Position(500)).is_err());
    }

    #[test]
    fn the_last_mark_of_each_term_outlives_the_process() {
        let dir = tempfile::tempdir().unwrap();
        let of = |since, position| BranchMark {
            position: Position(position),
            since: Position(since),
            nonce: since as u32,
            checksum: 9,
        };
        // Each call stands for a process.
        let read_up_to = |journal, read: &[BranchMark]| {
            let mut served =
                ServedPositionWriter::open(dir.path(), journal, ServedPositionWriterRole::Adapter)
                    .unwrap();
            for mark in read {
                served.set_mark(*mark);
                served.advance(mark.position.next()).unwrap();
            }
            marks(dir.path(), journal)
        };
        let first = [of(1, 5), of(1, 9), of(10, 12)];
        assert_eq!(read_up_to(7, &first), [of(1, 9), of(10, 12)]);
        let replayed = [of(1, 9), of(10, 19), of(20, 20)];
        assert_eq!(read_up_to(7, &replayed), replayed);
        let many = Vec::from_iter((30..200).map(|at| of(at, at)));
        assert_eq!(
            read_up_to(7, &many),
            many[many.len() - BranchMark::TERMS_MAX..]
        );
        assert_eq!(read_up_to(8, &[of(500, 501)]), [of(500, 501)]);
    }

    #[test]
    fn the_served_position_is_durable_and_never_falls() {
        let dir = tempfile::tempdir().unwrap();
        let open =
            |journal, writer| ServedPositionWriter::open(dir.path(), journal, writer).unwrap();
        assert_eq!(read(dir.path()), None);
        let mut here = open(7, ServedPositionWriterRole::Adapter);
        assert_eq!(read(dir.path()), Some((7, Position::NONE)));
        here.advance(Position(500)).unwrap();
        let mut here = open(7, ServedPositionWriterRole::Adapter);
        here.advance(Position(3)).unwrap();
        assert_eq!(read(dir.path()), Some((7, Position(500))));
        let mut elsewhere = open(7, ServedPositionWriterRole::Supervisor);
        elsewhere.advance(Position(900)).unwrap();
        here.advance(Position(600)).unwrap();
        assert_eq!(
            read(dir.path()),
            Some((7, Position(900))),
            "neither writer undoes what the other one wrote"
        );
        open(8, ServedPositionWriterRole::Adapter);
        assert_eq!(read(dir.path()), Some((8, Position::NONE)));
    }
}
