//! Lists the contents of a segment for the operator's tool: all readable frames, and the ranges
//! that cannot be read.

use std::io;
use std::path::Path;

use crate::disk::Fs;
use crate::format::scan::{FileReadWindow, FrameRead, next_header, read_frame};
use crate::format::{DATA_START, FrameHeader};
use crate::recover::read_header;
use crate::types::{EntryKind, EntryStamp, Error, LogId, OwnerIds};

/// The header of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentHeaderLine {
    pub ids: OwnerIds,
    pub number: u64,
    pub incarnation: u32,
    pub previous_last: Option<LogId>,
    pub file_bytes: u64,
}

/// One line of a dump.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DumpLine {
    Frame {
        header: Box<FrameHeader>,
        entries: Vec<EntryLine>,
        whole: bool,
    },
    /// No frame can be read in these bytes.
    Unreadable { offset: u64, end: u64 },
}

/// One entry of an Entries frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EntryLine {
    pub id: LogId,
    pub kind: EntryKind,
    pub crc: u32,
    pub len: u32,
    pub stamp: EntryStamp,
    /// The body matches its checksum.
    pub whole: bool,
}

/// Reads the segment at `path` and reports all its frames in order. Returns `None` if the file has
/// no readable segment header.
pub fn dump(
    fs: &dyn Fs,
    path: &Path,
    mut opening: impl FnMut(SegmentHeaderLine) -> io::Result<()>,
    mut line: impl FnMut(DumpLine) -> io::Result<()>,
) -> Result<Option<()>, Error> {
    let reading = |source| Error::Io {
        what: format!("reading {}", path.display()),
        source,
    };
    let writing = Error::io("writing the dump");
    let file = fs.open(path).map_err(reading)?;
    let file_bytes = file.len().map_err(reading)?;
    let Ok(header) = read_header(&file, file_bytes) else {
        return Ok(None);
    };
    let ids = header.ids;
    let number = header.number;
    let written = opening(SegmentHeaderLine {
        ids,
        number,
        incarnation: header.incarnation,
        previous_last: header.previous_last,
        file_bytes,
    });
    written.map_err(writing)?;
    let mut window = FileReadWindow::new(file, file_bytes, 1 << 20);
    let mut at = DATA_START;
    let mut incarnation = 0;
    while at < file_bytes {
        let found = match read_frame(&mut window, &ids, number, at, incarnation).map_err(reading)? {
            FrameRead::Entries(frame) => {
                let bad = frame.bad_bodies();
                let first = frame.header.first();
                let entry = |(i, record): (usize, &crate::format::EntryTableRow)| {
                    let id = LogId::new(first.term, first.position + i as u64);
                    let whole = !bad.contains(&id.position);
                    EntryLine {
                        id,
                        kind: record.kind,
                        crc: record.crc,
                        len: record.len,
                        stamp: record.stamp.clone(),
                        whole,
                    }
                };
                let entries = frame.records.iter().enumerate().map(entry).collect();
                DumpLine::Frame {
                    header: Box::new(frame.header),
                    entries,
                    whole: bad.is_empty(),
                }
            }
            FrameRead::Other(header, _) => DumpLine::Frame {
                header: Box::new(header),
                entries: Vec::new(),
                whole: true,
            },
            FrameRead::BadPayload(header) => DumpLine::Frame {
                header: Box::new(header),
                entries: Vec::new(),
                whole: false,
            },
            FrameRead::NoFrame => match next_header(&mut window, &ids, number, at + 8, incarnation)
                .map_err(reading)?
            {
                Some(next) => DumpLine::Unreadable {
                    offset: at,
                    end: next.offset,
                },
                None => break,
            },
        };
        at = match &found {
            DumpLine::Frame { header, .. } => {
                incarnation = header.incarnation;
                header.end()
            }
            DumpLine::Unreadable { end, .. } => *end,
        };
        line(found).map_err(Error::io("writing the dump"))?;
    }
    Ok(Some(()))
}

/// The segments of a log, in order.
pub fn segments(fs: &dyn Fs, dir: &Path) -> io::Result<Vec<std::path::PathBuf>> {
    Ok(super::verify::segments(fs, dir)?
        .into_iter()
        .map(|(_, path)| path)
        .collect())
}
