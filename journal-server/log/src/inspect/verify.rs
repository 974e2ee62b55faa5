//! Verifies a log offline, byte by byte, while no node uses it. It changes nothing: it does not
//! repair damage, and it skips the cleanup that the next start would do.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::disk::{File, Fs};
use crate::format::scan::{FileReadWindow, next_header};
use crate::format::{BadHeader, DATA_START, file_name, number_of};
use crate::recover::read_header;
use crate::recover::replay::{SegmentFinding, SegmentReplayer, SegmentWithHeader};
use crate::types::{Error, Hole, LogId, OwnerIds, Vote};

/// The result of a verification: what the log holds, and what it lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VerificationReport {
    pub segments: usize,
    pub frames: u64,
    pub bytes: u64,
    /// The purge mark: entries up to here are deleted.
    pub purged: Option<LogId>,
    pub last: Option<LogId>,
    pub committed: Option<LogId>,
    pub vote: Option<Vote>,
    /// The log ends with a clean-stop mark.
    pub clean: bool,
    /// Holes: synced entries that the log still needs, but that cannot be read.
    pub holes: Vec<Hole>,
    /// The version of the replicated state at the purge mark cannot be read. Entries from peers
    /// cannot restore it, because the entries that produced it are purged.
    pub state_lost: bool,
    /// Why the files are not a valid log.
    pub invalid: Option<String>,
    /// Other findings. A node can run despite them.
    pub findings: Vec<SegmentFinding>,
}

impl VerificationReport {
    /// True if a node can run on this log without repair from its peers.
    pub fn is_sound(&self) -> bool {
        self.holes.is_empty() && !self.state_lost && self.invalid.is_none()
    }
}

/// The number of bytes that [`verify`] will read from a log.
pub fn size(fs: &dyn Fs, dir: &Path) -> io::Result<u64> {
    segments(fs, dir)?
        .into_iter()
        .map(|(_, path)| fs.open(&path)?.len())
        .sum()
}

/// Verifies the log in `dir`. Calls `progress` with the number of bytes of each read.
pub fn verify(
    fs: &dyn Fs,
    dir: &Path,
    ids: OwnerIds,
    progress: Arc<dyn Fn(u64) + Send + Sync>,
) -> Result<VerificationReport, Error> {
    let reading = |path: &Path| Error::io(format!("reading {}", path.display()));
    let mut verdict = VerificationReport::default();
    let mut begun: Vec<SegmentWithHeader> = Vec::new();
    let mut invalid = Vec::new();
    let files = segments(fs, dir).map_err(reading(dir))?;
    let numbers: BTreeSet<u64> = files.iter().map(|(number, _)| *number).collect();
    for (number, path) in files {
        let file: Arc<dyn File> = Arc::new(CountedFile {
            file: fs.open(&path).map_err(reading(&path))?,
            progress: progress.clone(),
        });
        let file_bytes = file.len().map_err(reading(&path))?;
        verdict.bytes += file_bytes;
        match read_header(&file, file_bytes) {
            Ok(header) if header.ids != ids || header.number != number => {
                invalid.push(format!(
                    "{} belongs to another journal, node or cluster",
                    path.display()
                ));
            }
            Ok(header) => {
                if begun
                    .last()
                    .is_some_and(|last: &SegmentWithHeader| last.number + 1 != number)
                {
                    invalid.push(format!(
                        "the segment before {} is missing or unreadable",
                        path.display()
                    ));
                }
                begun.push(SegmentWithHeader {
                    number,
                    path,
                    file,
                    file_bytes,
                    header,
                });
            }
            Err(BadHeader::Version(version)) => {
                invalid.push(format!(
                    "{} has format version {version}, which this build does not know",
                    path.display()
                ));
            }
            Err(BadHeader::Damaged) => {
                let mut window = FileReadWindow::new(file, file_bytes, 1 << 20);
                let mut from = DATA_START;
                while let Some(frame) =
                    next_header(&mut window, &ids, number, from, 0).map_err(reading(&path))?
                {
                    if frame.synced_upto > DATA_START {
                        let why = "its header cannot be read, but frames after it were synced";
                        invalid.push(format!("{}: {why}", path.display()));
                        break;
                    }
                    from = frame.offset + 8;
                }
            }
        }
    }
    let mut replay = SegmentReplayer::for_verification(ids);
    for (i, segment) in begun.iter().enumerate() {
        if let Err(error) = replay.replay_segment(segment, begun.get(i + 1)) {
            match error {
                Error::Invalid { .. } => invalid.push(error.to_string()),
                error => return Err(error),
            }
        }
    }
    if let Some(next) = replay.proven_next().filter(|next| !numbers.contains(next)) {
        invalid.push(Error::Lost(dir.join(file_name(next))).to_string());
    }
    if let Err(error) = replay.settle(dir) {
        invalid.push(error.to_string());
    }
    if begun.is_empty() && invalid.is_empty() {
        invalid.push(format!(
            "{} holds no segment with a valid header",
            dir.display()
        ));
    }
    let registers = &replay.registers;
    verdict.segments = begun.len();
    verdict.frames = replay.report.frames;
    verdict.clean = replay.report.clean;
    verdict.purged = registers.outline.purged();
    verdict.last = registers.outline.last();
    verdict.committed = registers.committed;
    verdict.vote = registers.vote;
    verdict.holes = replay
        .open_holes
        .iter()
        .map(|open_hole| open_hole.hole.clone())
        .collect();
    verdict.state_lost = replay.state_lost;
    verdict.findings = replay.findings;
    verdict.invalid = (!invalid.is_empty()).then(|| invalid.join("; "));
    Ok(verdict)
}

pub(crate) fn segments(fs: &dyn Fs, dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let number = |path: &PathBuf| number_of(&path.file_name()?.to_string_lossy());
    let mut numbered: Vec<(u64, PathBuf)> = fs
        .list(dir)?
        .into_iter()
        .filter_map(|path| Some((number(&path)?, path)))
        .collect();
    numbered.sort();
    Ok(numbered)
}

/// A read-only file that reports the bytes read.
#[derive(Clone)]
struct CountedFile {
    file: Arc<dyn File>,
    progress: Arc<dyn Fn(u64) + Send + Sync>,
}

impl std::fmt::Debug for CountedFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.file.fmt(f)
    }
}

impl File for CountedFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        (self.progress)(buffer.len() as u64);
        self.file.read_exact_at(buffer, offset)
    }
    fn write_all_at(&self, _: &[io::IoSlice<'_>], _: u64) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
    fn sync(&self) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
    fn drop_cache(&self) -> io::Result<()> {
        self.file.drop_cache()
    }
}
