//! Crash recovery: opens a journal's files and rebuilds the log from them, or reports what is missing.
//!
//! **Torn or damaged.** `classify.rs` decides whether a bad frame is a torn write or damage to synced data. A torn end
//! is cut, zeroed and synced, without asking other nodes. Damage is never cut: the log does not run until its peers
//! have repaired the damage, or have confirmed that they never had those entries ([`crate::Damaged`]).
//!
//! **Order.** Recovery first syncs unsealed segments and the directory, because a killed process may have left unsynced
//! bytes in the page cache. The log must not acknowledge such bytes before they are on disk. Recovery then drops the
//! cached pages of those segments, so that it reads what the disk really holds.
//!
//! **Stale frames.** Each opening of a log has a higher number than the one before: its incarnation. Every frame
//! carries the number of the opening that wrote it. If a frame has a lower number than a frame before it, it is a
//! leftover of an earlier opening, and is never accepted.

pub(crate) mod classify;
pub(crate) mod continuation;
pub(crate) mod replay;
mod report;

pub use report::Report;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::format::{BLOCK, BadHeader, DATA_START, SegmentHeader, file_name, number_of};
use super::types::{Error, Ids, Options};
use crate::disk::{File, Fs};
use crate::format::scan::{Window, dirty_end, next_header};
use crate::recover::continuation::LogLocation;
use crate::recover::replay::{BegunSegment, Replay};
use crate::shared::spares::Spare;

/// Recovers the log in the directory: cuts torn ends, and returns the spare segment if there is one.
pub(crate) fn recover(location: &LogLocation) -> Result<(Replay, Option<(u64, Spare)>), Error> {
    let LogLocation { fs, dir, ids, options, .. } = location;
    let files = find(fs.as_ref(), dir, options)?;
    let Files { begun, unused } = begun(fs.as_ref(), dir, ids, files)?;
    if begun.is_empty() && (!options.create || unused.as_ref().is_some_and(|(number, _)| *number > 1)) {
        return Err(Error::Lost(dir.clone()));
    }
    let mut replay = Replay::new(*ids, options.index_step_bytes);
    replay.reads_all = options.read_all;
    for (i, segment) in begun.iter().enumerate() {
        replay.segment(segment, begun.get(i + 1))?;
    }
    if let Some(next) = replay.proven_next()
        && unused.as_ref().is_none_or(|(number, _)| *number != next)
    {
        return Err(Error::Lost(dir.join(file_name(next))));
    }
    replay.settle(dir)?;
    Ok((replay, unused))
}

struct Files {
    begun: Vec<BegunSegment>,
    /// The spare segment and its number. This file has no valid header: either it was only preallocated, or a crash
    /// interrupted the write of its header.
    unused: Option<(u64, Spare)>,
}

fn find(fs: &dyn Fs, dir: &Path, options: &Options) -> Result<Vec<(u64, PathBuf)>, Error> {
    let what = || format!("opening {}", dir.display());
    if options.create {
        fs.create_dir(dir).map_err(Error::io(what()))?;
    }
    let mut numbered = Vec::new();
    for path in fs.list(dir).map_err(Error::io(what()))? {
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        if name.ends_with(".tmp") {
            fs.unlink(&path).map_err(Error::io(what()))?;
        } else if let Some(number) = number_of(&name) {
            numbered.push((number, path));
        }
    }
    numbered.sort();
    Ok(numbered)
}

/// Syncs all files that may hold unsynced bytes. Sorts the files into begun segments, which have a header, and the
/// spare segment.
fn begun(fs: &dyn Fs, dir: &Path, ids: &Ids, files: Vec<(u64, PathBuf)>) -> Result<Files, Error> {
    fs.sync_dir(dir).map_err(Error::io(format!("syncing {}", dir.display())))?;
    let mut opened = Vec::with_capacity(files.len());
    for (number, path) in files {
        let file = fs.open(&path).map_err(Error::io(format!("opening {}", path.display())))?;
        let file_bytes = file.len().map_err(Error::io(format!("reading {}", path.display())))?;
        opened.push((number, path, file, file_bytes));
    }
    // Find the last segment that has a header. The segments before it are sealed, and were synced before that header
    // was written. The segment with that header may hold unsynced bytes. So may all later files, because one write
    // batch may begin several segments. So the loop below syncs that segment, all later files and, as a precaution, the
    // segment just before.
    let last_begun = opened.iter().rposition(|(_, _, file, bytes)| read_header(file, *bytes).is_ok());
    let maybe_unsynced = last_begun.unwrap_or(0).saturating_sub(1);
    let mut begun: Vec<BegunSegment> = Vec::new();
    let (mut unused, mut is_bad) = (None, false);
    for (i, (number, path, file, file_bytes)) in opened.into_iter().enumerate() {
        let io = |what: &str| Error::io(format!("{what} {}", path.display()));
        let invalid = |why: String| Error::Invalid { path: path.clone(), why };
        if i >= maybe_unsynced {
            file.sync().map_err(io("syncing"))?;
            file.drop_cache().map_err(io("dropping the cache of"))?;
        }
        match read_header(&file, file_bytes) {
            Ok(header) if header.ids != *ids || header.number != number => {
                return Err(invalid("it belongs to another journal, node or cluster".into()));
            }
            Ok(_) if unused.is_some() => {
                return Err(invalid("the header of a segment before it cannot be read".into()));
            }
            Ok(header) => {
                if begun.last().is_some_and(|last| last.number + 1 != number) {
                    return Err(invalid("the segment before it is missing".into()));
                }
                begun.push(BegunSegment { number, path, file, file_bytes, header });
            }
            Err(BadHeader::Version(version)) => {
                return Err(invalid(format!("its format is version {version}, which this build does not know")));
            }
            Err(BadHeader::Damaged) => {
                let mut window = Window::new(file.clone(), file_bytes, 1 << 20);
                let mut from = DATA_START;
                while let Some(frame) = next_header(&mut window, ids, number, from, 0).map_err(io("reading"))? {
                    if frame.synced_upto > DATA_START {
                        return Err(invalid("its header cannot be read, but frames after it were synced".into()));
                    }
                    from = frame.offset + 8;
                }
                // No frame proves a sync in this file. So the segment was never begun, or its first write batch is
                // torn. Either way nothing in it was acknowledged. The first such file becomes the spare segment, and
                // any others are deleted.
                if unused.is_some() {
                    fs.unlink(&path).map_err(io("removing"))?;
                    continue;
                }
                let written = dirty_end(&mut window, 0).map_err(io("reading"))?;
                let unreadable = window.unreadable_from(0).next();
                if unreadable.is_some_and(|block| block < DATA_START) {
                    return Err(invalid("its header cannot be read, and it may hold synced entries".into()));
                }
                is_bad = unreadable.is_some();
                if written > 0 && !is_bad {
                    file.zero(0, written).map_err(io("clearing"))?;
                    file.sync().map_err(io("syncing"))?;
                }
                unused = Some((number, Spare { path, file, file_bytes }));
            }
        }
    }
    // A file with unreadable blocks must not become the next segment.
    if is_bad && let Some((_, spare)) = &mut unused {
        let replacing = Error::io(format!("replacing {}", spare.path.display()));
        (spare.file, spare.file_bytes) = (replace(fs, dir, &spare.path).map_err(replacing)?, 0);
    }
    Ok(Files { begun, unused })
}

/// Atomically replaces a file with an empty one. The name must exist at every moment, because recovery expects a file
/// after every sealed segment. If that file is missing, recovery concludes that the newest part of the log is lost.
fn replace(fs: &dyn Fs, dir: &Path, path: &Path) -> std::io::Result<Arc<dyn File>> {
    let empty = path.with_extension("tmp");
    let file = fs.create(&empty)?;
    fs.rename(&empty, path)?;
    fs.sync_dir(dir)?;
    Ok(file)
}

/// Reads a segment's header from either of its two copies.
pub(crate) fn read_header(file: &Arc<dyn File>, file_bytes: u64) -> Result<SegmentHeader, BadHeader> {
    let mut window = Window::new(file.clone(), file_bytes.min(DATA_START), DATA_START);
    let mut copy = |offset| match window.get(offset, BLOCK) {
        Ok(bytes) => SegmentHeader::decode(&bytes),
        Err(_) => Err(BadHeader::Damaged),
    };
    match copy(0) {
        Err(BadHeader::Damaged) => copy(BLOCK),
        first => first,
    }
}
