//! The served position: the position up to which clients of this adapter may have seen the journal (a high watermark).
//!
//! The position is written to a file before clients can see the state at that position, and the file outlives the
//! process. The adapter that serves these clients next, on this machine or on another, first catches up to that
//! position. So after a failover, a read never returns an older state than the clients have already seen.
//!
//! The file has two records, because two processes write to it. The adapter process records the highest position that
//! its own responses may reflect. The supervisor records the same for the responses that standby adapters send to
//! forwarded clients. The served position is the higher of the two.
//!
//! Forwarded clients return while their last answers from the standby adapter are still on their way, and that adapter
//! may be ahead of this one. So the adapter process looks at the supervisor's record before each serializable read.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use proto::Position;

pub(crate) const FILE: &str = "served-position";

/// The process that writes a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writer {
    Adapter = 0,
    Supervisor = 1,
}

impl Writer {
    /// The offset of this writer's record in the file. A record has two fields of 8 bytes: the journal's key (a hash
    /// that identifies the journal) and the position.
    fn place(self) -> u64 {
        16 * self as u64
    }
}

/// The write handle for one of the two records. Each record has only one writer.
pub struct ServedPosition {
    file: Arc<File>,
    writer: Writer,
    pub journal: u64,
    position: Position,
}

impl ServedPosition {
    /// Opens the record of `writer`. Keeps the position that an earlier process recorded there, unless that position
    /// belongs to a different journal.
    pub fn open(dir: &Path, journal: u64, writer: Writer) -> io::Result<ServedPosition> {
        let file = File::options().create(true).truncate(false).read(true).write(true).open(dir.join(FILE))?;
        let left = record(&file, writer).filter(|(whose, _)| *whose == journal);
        let file = Arc::new(file);
        let last =
            ServedPosition { file, writer, journal, position: left.map_or(Position::NONE, |(_, position)| position) };
        last.write(last.position)?;
        Ok(last)
    }

    /// Records a new served position. Must be called before clients can see the entries below `position`. A position
    /// below the recorded one is ignored, because a restarted adapter applies older entries again, and calls this with
    /// their positions until it has caught up.
    pub fn advance(&mut self, position: Position) -> io::Result<()> {
        if position > self.position {
            // Write first, so that the next call writes again if this write fails.
            self.write(position)?;
            self.position = position;
        }
        Ok(())
    }

    /// A handle that reads the supervisor's record.
    pub fn forwarded(&self) -> ForwardedPosition {
        ForwardedPosition { file: self.file.clone(), journal: self.journal }
    }

    /// Writes the record with a single call. The record lies within one page of the file, so no reader sees it half
    /// written.
    fn write(&self, position: Position) -> io::Result<()> {
        let record = [self.journal.to_le_bytes(), position.0.to_le_bytes()].concat();
        self.file.write_all_at(&record, self.writer.place())
    }
}

/// The position up to which standby adapters have served this adapter's clients.
pub struct ForwardedPosition {
    file: Arc<File>,
    journal: u64,
}

impl ForwardedPosition {
    pub fn get(&self) -> Position {
        let own = record(&self.file, Writer::Supervisor).filter(|(whose, _)| *whose == self.journal);
        own.map_or(Position::NONE, |(_, served)| served)
    }

    pub fn is_above(&self, applied: Position) -> bool {
        self.get() > applied
    }
}

fn record(file: &File, writer: Writer) -> Option<(u64, Position)> {
    let mut bytes = [0; 16];
    file.read_exact_at(&mut bytes, writer.place()).ok()?;
    let (journal, position) = bytes.split_at(8);
    let number = |bytes: &[u8]| bytes.try_into().map(u64::from_le_bytes).ok();
    Some((number(journal)?, Position(number(position)?)))
}

/// Reads the journal's key and the served position from an adapter's data directory. `None` if the adapter has never
/// found a journal.
pub fn read(dir: &Path) -> Option<(u64, Position)> {
    let file = File::open(dir.join(FILE)).ok()?;
    let (journal, here) = record(&file, Writer::Adapter)?;
    let elsewhere = record(&file, Writer::Supervisor).filter(|(whose, _)| *whose == journal);
    Some((journal, elsewhere.map_or(here, |(_, elsewhere)| elsewhere.max(here))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_that_was_not_written_is_not_taken_for_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let mut served = ServedPosition::open(dir.path(), 7, Writer::Adapter).unwrap();
        served.file = File::open(dir.path().join(FILE)).unwrap().into();
        assert!(served.advance(Position(500)).is_err(), "the file is read-only");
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
        assert_eq!(read(dir.path()), Some((7, Position(900))), "neither writer undoes what the other one wrote");
        open(8, Writer::Adapter);
        assert_eq!(read(dir.path()), Some((8, Position::NONE)));
    }
}
