//! Crash recovery: opens a journal's files and rebuilds the log from them, or reports what is
//! missing.
//!
//! **Torn or damaged.** `classify.rs` decides whether a bad frame is a torn write or damage to
//! synced data. A torn end is cut, zeroed and synced, without asking other nodes. Damage is never
//! cut: the log does not run until its peers have repaired the damage, or have confirmed that they
//! never had those entries ([`crate::DamagedLog`]).
//!
//! **Order.** Recovery first syncs unsealed segments and the directory, because a killed process
//! may have left unsynced bytes in the page cache. The log must not acknowledge such bytes before
//! they are on disk. Recovery then drops the cached pages of those segments, so that it reads what
//! the disk really holds.
//!
//! **Stale frames.** Each opening of a log has a higher number than the one before: its
//! incarnation. Every frame carries the number of the opening that wrote it. If a frame has a lower
//! number than a frame before it, it is a leftover of an earlier opening, and is never accepted.
//!
//! # The recovery table
//!
//! What recovery can find in a log when a node starts, how it classifies each finding, and what it
//! does then. `tests/crash/table.rs` has a case for each item. The positions of a damaged frame are
//! a *hole* until peers repair them.
//!
//! - Bad frame, a later segment follows: damaged. Then: hole, repaired from peers.
//! - Bad frame, and a later frame's header says that the log was synced beyond it (`synced_upto`):
//!   damaged. Then: hole, never cut.
//! - Bad frame, and the only proof that it was synced is in a torn write batch: damaged. Then:
//!   hole; the torn batch is kept until the repair, so that the proof survives any number of
//!   restarts.
//! - Bad frame with a sector of zeros, after it only frames of its own write batch: torn. Then: cut
//!   together with those frames, without asking peers.
//! - Bad frame without a sector of zeros, after it only frames of its own write batch: damaged.
//!   Then: hole.
//! - Garbage up to the end of the log, without a readable header: beyond repair. Then: refused,
//!   untouched.
//! - The process was killed, but the machine kept running: data in the page cache, perhaps
//!   unsynced. Then: synced first, then read.
//! - Bad frame, only zeros after it: torn. Then: cut, and the leader sends its entries again; if
//!   that leader had received this node's acknowledgement of them, it quarantines the node instead.
//! - Bad last frame, followed by a Mark frame (which an idle log writes as proof of its last sync):
//!   damaged. Then: hole.
//! - Bad last frame, a clean stop after it: damaged. Then: hole.
//! - The log was idle for two seconds or stopped cleanly, and then its last block of entries is
//!   lost, together with the Mark frames in that block: damaged. Then: hole.
//! - Bad frames, and a later segment truncates some of them: damaged. Then: hole up to the
//!   truncation point; the later segment is read frame by frame, because the repair needs a
//!   checksum from the frame that records the truncation.
//! - Bad frame in the last write batch, which also holds a purge, and the purged segments are
//!   already deleted: damaged, because segments are deleted only after their purge is synced. Then:
//!   skipped if the frame's entries are purged; otherwise a hole.
//! - A hint names an entry that is not in the log: the entry was lost in a crash. Then: the hint is
//!   dropped, not moved to another entry.
//! - The log ends before what was acknowledged: lost data. Then: the leader quarantines the node.
//! - A frame was written twice, and one copy is bad: harmless. Then: the other copy is read.
//! - Both copies of a vote are bad, a frame follows: recoverable, because that frame's header
//!   repeats the vote. Then: skipped.
//! - Both copies of a vote are torn, no later batch follows: the vote was never synced, and a
//!   node sends a vote only after syncing it. Then: cut.
//! - Both copies of a segment's header are bad, its frames were synced: beyond repair. Then:
//!   refused, untouched.
//! - An intact header with an unknown kind, subtype or flag: a frame of a later release. Then:
//!   refused, untouched.
//! - Leftovers of cut frames, after the end of the log: data from an earlier opening of the log (an
//!   older incarnation). Then: zeroed before anything is appended.
//! - Blocks that cannot be read, after the end of the log or in a preallocated segment: never used.
//!   Then: the blocks are zeroed, or the whole preallocated segment is replaced.
//! - The last segment ends with its Seal (the frame that closes a segment), and the next file does
//!   not exist: a lost segment, because the next file's name is synced before the Seal is written.
//!   Then: refused.
//! - The log has no segment that was ever written to, although the node file says that this node
//!   holds the journal: a lost log. Then: refused.
//!
//! As an exception, a hole may be cut instead of repaired, but only if its entries cannot have been
//! committed. `journal/repair/cut.rs` of `journal-server` makes this decision, and argues why that
//! rule is safe.

pub(crate) mod classify;
pub(crate) mod continuation;
pub(crate) mod replay;
mod report;

pub use report::LogRecoveryReport;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::format::{BLOCK, BadHeader, DATA_START, SegmentHeader, file_name, number_of};
use super::types::{Error, LogOptions, OwnerIds};
use crate::disk::{File, Fs};
use crate::format::scan::{FileReadWindow, dirty_end, next_header};
use crate::recover::continuation::LogOpenContext;
use crate::recover::replay::{SegmentReplayer, SegmentWithHeader};
use crate::shared::preallocated::PreallocatedSegment;

/// Recovers the log in the directory: cuts torn ends, and returns the preallocated segment if there
/// is one.
pub(crate) fn recover(
    location: &LogOpenContext,
) -> Result<(SegmentReplayer, Option<(u64, PreallocatedSegment)>), Error> {
    let LogOpenContext {
        fs,
        dir,
        ids,
        options,
        ..
    } = location;
    let files = find(fs.as_ref(), dir, options)?;
    let Files { begun, unused } = begun(fs.as_ref(), dir, ids, files)?;
    if begun.is_empty()
        && (!options.create || unused.as_ref().is_some_and(|(number, _)| *number > 1))
    {
        return Err(Error::Lost(dir.clone()));
    }
    let mut replay = SegmentReplayer::new(*ids, options.index_step_bytes);
    replay.reads_all = options.read_all;
    for (i, segment) in begun.iter().enumerate() {
        replay.replay_segment(segment, begun.get(i + 1))?;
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
    begun: Vec<SegmentWithHeader>,
    /// The preallocated segment and its number. This file has no valid header: either it was only
    /// preallocated, or a crash interrupted the write of its header.
    unused: Option<(u64, PreallocatedSegment)>,
}

fn find(fs: &dyn Fs, dir: &Path, options: &LogOptions) -> Result<Vec<(u64, PathBuf)>, Error> {
    let what = || format!("opening {}", dir.display());
    if options.create {
        fs.create_dir(dir).map_err(Error::io(what()))?;
    }
    let mut numbered = Vec::new();
    for path in fs.list(dir).map_err(Error::io(what()))? {
        let name = path
            .file_name()
            .map(|name| name.to_string_lossy().into_owned())
            .unwrap_or_default();
        if name.ends_with(".tmp") {
            fs.unlink(&path).map_err(Error::io(what()))?;
        } else if let Some(number) = number_of(&name) {
            numbered.push((number, path));
        }
    }
    numbered.sort();
    Ok(numbered)
}

/// A segment's file, whose header is not checked yet.
struct OpenedSegment {
    number: u64,
    path: PathBuf,
    file: Arc<dyn File>,
    file_bytes: u64,
}

/// Syncs all files that may hold unsynced bytes. Sorts the files into begun segments, which have a
/// header, and the preallocated segment.
fn begun(
    fs: &dyn Fs,
    dir: &Path,
    ids: &OwnerIds,
    files: Vec<(u64, PathBuf)>,
) -> Result<Files, Error> {
    fs.sync_dir(dir)
        .map_err(Error::io(format!("syncing {}", dir.display())))?;
    let mut opened = Vec::with_capacity(files.len());
    for (number, path) in files {
        let file = fs
            .open(&path)
            .map_err(Error::io(format!("opening {}", path.display())))?;
        let file_bytes = file
            .len()
            .map_err(Error::io(format!("reading {}", path.display())))?;
        opened.push(OpenedSegment {
            number,
            path,
            file,
            file_bytes,
        });
    }
    // Find the last segment that has a header. The segments before it are sealed, and were synced
    // before that header was written. The segment with that header may hold unsynced bytes. So may
    // all later files, because one write batch may begin several segments. So the loop below syncs
    // that segment, all later files and, as a precaution, the segment just before.
    let last_begun = opened
        .iter()
        .rposition(|it| read_header(&it.file, it.file_bytes).is_ok());
    let maybe_unsynced = last_begun.unwrap_or(0).saturating_sub(1);
    let mut begun: Vec<SegmentWithHeader> = Vec::new();
    let mut unused = None;
    let mut is_bad = false;
    for (i, segment) in opened.into_iter().enumerate() {
        let OpenedSegment {
            number,
            path,
            file,
            file_bytes,
        } = segment;
        let io = |what: &str| Error::io(format!("{what} {}", path.display()));
        let invalid = |why: String| Error::Invalid {
            path: path.clone(),
            why,
        };
        if i >= maybe_unsynced {
            file.sync().map_err(io("syncing"))?;
            file.drop_cache().map_err(io("dropping the cache of"))?;
        }
        match read_header(&file, file_bytes) {
            Ok(header) if header.ids != *ids || header.number != number => {
                return Err(invalid(
                    "it belongs to another journal, node or cluster".into(),
                ));
            }
            Ok(_) if unused.is_some() => {
                return Err(invalid(
                    "the header of a segment before it cannot be read".into(),
                ));
            }
            Ok(header) => {
                if begun.last().is_some_and(|last| last.number + 1 != number) {
                    return Err(invalid("the segment before it is missing".into()));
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
                return Err(invalid(format!(
                    "its format is version {version}, which this build does not know"
                )));
            }
            Err(BadHeader::Damaged) => {
                let mut window = FileReadWindow::new(file.clone(), file_bytes, 1 << 20);
                let mut from = DATA_START;
                while let Some(frame) =
                    next_header(&mut window, ids, number, from, 0).map_err(io("reading"))?
                {
                    if frame.synced_upto > DATA_START {
                        return Err(invalid(
                            "its header cannot be read, but frames after it were synced".into(),
                        ));
                    }
                    from = frame.offset + 8;
                }
                // No frame proves a sync in this file. So the segment was never begun, or its first
                // write batch is torn. Either way nothing in it was acknowledged. The first such
                // file becomes the preallocated segment, and any others are deleted.
                if unused.is_some() {
                    fs.unlink(&path).map_err(io("removing"))?;
                    continue;
                }
                let written = dirty_end(&mut window, 0).map_err(io("reading"))?;
                let unreadable = window.unreadable_from(0).next();
                if unreadable.is_some_and(|block| block < DATA_START) {
                    return Err(invalid(
                        "its header cannot be read, and it may hold synced entries".into(),
                    ));
                }
                is_bad = unreadable.is_some();
                if written > 0 && !is_bad {
                    file.zero(0, written).map_err(io("clearing"))?;
                    file.sync().map_err(io("syncing"))?;
                }
                unused = Some((
                    number,
                    PreallocatedSegment {
                        path,
                        file,
                        file_bytes,
                    },
                ));
            }
        }
    }
    // A file with unreadable blocks must not become the next segment.
    if is_bad && let Some((_, next)) = &mut unused {
        let replacing = Error::io(format!("replacing {}", next.path.display()));
        next.file = replace(fs, dir, &next.path).map_err(replacing)?;
        next.file_bytes = 0;
    }
    Ok(Files { begun, unused })
}

/// Atomically replaces a file with an empty one. The name must exist at every moment, because
/// recovery expects a file after every sealed segment. If that file is missing, recovery concludes
/// that the newest part of the log is lost.
fn replace(fs: &dyn Fs, dir: &Path, path: &Path) -> std::io::Result<Arc<dyn File>> {
    let empty = path.with_extension("tmp");
    let file = fs.create(&empty)?;
    fs.rename(&empty, path)?;
    fs.sync_dir(dir)?;
    Ok(file)
}

/// Reads a segment's header from either of its two copies.
pub(crate) fn read_header(
    file: &Arc<dyn File>,
    file_bytes: u64,
) -> Result<SegmentHeader, BadHeader> {
    let mut window = FileReadWindow::new(file.clone(), file_bytes.min(DATA_START), DATA_START);
    let mut copy = |offset| match window.get(offset, BLOCK) {
        Ok(bytes) => SegmentHeader::decode(&bytes),
        Err(_) => Err(BadHeader::Damaged),
    };
    match copy(0) {
        Err(BadHeader::Damaged) => copy(BLOCK),
        first => first,
    }
}
