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
//! The adapter process also records the [`Mark`] of that position, so that its successor notices a
//! fork even in entries that the store has lost, or that the journal has trimmed.
//!
//! Forwarded clients return while their last answers from the standby adapter are still on their
//! way, and that adapter may be ahead of this one. So the adapter process looks at the supervisor's
//! record before each serializable read.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use proto::{Mark, Position};

pub(crate) const FILE: &str = "served-position";
/// The size in bytes of a record: the journal's key, the position, and the three words of a mark.
const RECORD_BYTES: usize = 40;

/// The process that writes a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writer {
    Adapter = 0,
    Supervisor = 1,
}

impl Writer {
    /// The offset of this writer's record in the file. A record begins with two fields of 8 bytes:
    /// the journal's key (a hash that identifies the journal) and the position.
    fn place(self) -> u64 {
        RECORD_BYTES as u64 * self as u64
    }
}

/// The write handle for one of the two records. Each record has only one writer.
pub struct ServedPosition {
    file: Arc<File>,
    writer: Writer,
    pub journal: u64,
    position: Position,
    mark: Mark,
}

impl ServedPosition {
    /// Opens the record of `writer`. Keeps the position that an earlier process recorded there,
    /// unless that position belongs to a different journal.
    pub fn open(dir: &Path, journal: u64, writer: Writer) -> io::Result<ServedPosition> {
        let file = File::options()
            .create(true)
            .truncate(false)
            .read(true)
            .write(true)
            .open(dir.join(FILE))?;
        let left = record(&file, writer).filter(|(whose, _)| *whose == journal);
        let (position, mark) = left.map_or_else(Default::default, |(_, position)| {
            (position, mark_in(&file, writer))
        });
        let last = ServedPosition {
            file: Arc::new(file),
            writer,
            journal,
            position,
            mark: mark.unwrap_or_default(),
        };
        last.write(last.position)?;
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

    /// Sets the mark that the next [`ServedPosition::advance`] records, unless an earlier process
    /// has come further.
    pub fn set_mark(&mut self, mark: Mark) {
        if mark.position > self.mark.position {
            self.mark = mark;
        }
    }

    /// A handle that reads the supervisor's record.
    pub fn forwarded(&self) -> ForwardedPosition {
        ForwardedPosition {
            file: self.file.clone(),
            journal: self.journal,
        }
    }

    /// Writes the record with a single call. The record lies within one page of the file, so no
    /// reader sees it half written.
    fn write(&self, position: Position) -> io::Result<()> {
        let Mark {
            position: marked,
            since,
            nonce,
            checksum,
        } = self.mark;
        let words = [
            self.journal,
            position.0,
            marked.0,
            since.0,
            u64::from(nonce) << 32 | u64::from(checksum),
        ];
        self.file.write_all_at(
            words.map(u64::to_le_bytes).as_flattened(),
            self.writer.place(),
        )
    }
}

/// The position up to which standby adapters have served this adapter's clients.
pub struct ForwardedPosition {
    file: Arc<File>,
    journal: u64,
}

impl ForwardedPosition {
    pub fn get(&self) -> Position {
        let own =
            record(&self.file, Writer::Supervisor).filter(|(whose, _)| *whose == self.journal);
        own.map_or(Position::NONE, |(_, served)| served)
    }

    pub fn is_above(&self, applied: Position) -> bool {
        self.get() > applied
    }
}

fn words(file: &File, writer: Writer) -> Option<[u64; RECORD_BYTES / 8]> {
    let mut words = [[0; 8]; RECORD_BYTES / 8];
    file.read_exact_at(words.as_flattened_mut(), writer.place())
        .ok()?;
    Some(words.map(u64::from_le_bytes))
}

fn record(file: &File, writer: Writer) -> Option<(u64, Position)> {
    words(file, writer).map(|[journal, position, ..]| (journal, Position(position)))
}

fn mark_in(file: &File, writer: Writer) -> Option<Mark> {
    let [_, _, position, since, rest] = words(file, writer).filter(|words| words[2] > 0)?;
    Some(Mark {
        position: Position(position),
        since: Position(since),
        nonce: (rest >> 32) as u32,
        checksum: rest as u32,
    })
}

/// Reads the mark up to which the adapter with this data directory has applied that journal.
pub fn mark(dir: &Path, journal: u64) -> Option<Mark> {
    let file = File::open(dir.join(FILE)).ok()?;
    mark_in(&file, Writer::Adapter)
        .filter(|_| record(&file, Writer::Adapter).is_some_and(|(key, _)| key == journal))
}

/// Reads the journal's key and the served position from an adapter's data directory. `None` if the
/// adapter has never found a journal.
pub fn read(dir: &Path) -> Option<(u64, Position)> {
    let file = File::open(dir.join(FILE)).ok()?;
    let (journal, here) = record(&file, Writer::Adapter)?;
    let elsewhere = record(&file, Writer::Supervisor).filter(|(whose, _)| *whose == journal);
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
        let mut served = ServedPosition::open(dir.path(), 7, Writer::Adapter).unwrap();
        served.file = File::open(dir.path().join(FILE)).unwrap().into();
        assert!(
            served.advance(Position(500)).is_err(),
            "the file is read-only"
        );
        assert!(served.advance(Position(500)).is_err());
    }

    #[test]
    fn the_served_position_is_durable_and_never_falls() {
        let dir = tempfile::tempdir().unwrap();
        let open = |journal, writer| ServedPosition::open(dir.path(), journal, writer).unwrap();
        assert_eq!(read(dir.path()), None);
        let mut here = open(7, Writer::Adapter);
        assert_eq!(read(dir.path()), Some((7, Position::NONE)));
        here.advance(Position(500)).unwrap();
        let mut here = open(7, Writer::Adapter);
        here.advance(Position(3)).unwrap();
        assert_eq!(read(dir.path()), Some((7, Position(500))));
        let mut elsewhere = open(7, Writer::Supervisor);
        elsewhere.advance(Position(900)).unwrap();
        here.advance(Position(600)).unwrap();
        assert_eq!(
            read(dir.path()),
            Some((7, Position(900))),
            "neither writer undoes what the other one wrote"
        );
        open(8, Writer::Adapter);
        assert_eq!(read(dir.path()), Some((8, Position::NONE)));
    }
}
