//! Provides the next segment's file: the preallocated segment if the keeper has made one, otherwise
//! a new, empty file that grows as it is written. The writer never waits for the preallocation.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::disk::{File, Fs};
use crate::format::file_name;

const ZEROING_NAME: &str = "next.tmp";
/// Number of pieces in which a preallocated segment is zeroed and synced. Small pieces keep each
/// sync short, which matters because the writer's own syncs wait behind it.
const PIECES: u64 = 256;
/// Minimum size of a piece in bytes: one block, because a sync writes at least a block.
const PIECE_BYTES_MIN: u64 = 4096;

#[derive(Debug)]
pub(crate) struct PreallocatedSegment {
    pub path: PathBuf,
    pub file: Arc<dyn File>,
    pub file_bytes: u64,
}

/// A preallocated segment that is only partly zeroed so far.
#[derive(Debug)]
pub(crate) struct PartlyZeroedSegment {
    path: PathBuf,
    file: Arc<dyn File>,
    zeroed: u64,
}

#[derive(Debug)]
pub(crate) struct SegmentPreallocator {
    pub fs: Arc<dyn Fs>,
    pub dir: PathBuf,
    segment_bytes: u64,
    slot: Mutex<Slot>,
    ready_bytes: AtomicU64,
    /// The size of the file that is being zeroed.
    zeroed_bytes: AtomicU64,
}

#[derive(Debug)]
struct Slot {
    /// The highest segment number in use. A preallocated segment for this number or a lower one is
    /// useless.
    taken: u64,
    next: Option<(u64, PreallocatedSegment)>,
}

impl SegmentPreallocator {
    pub(crate) fn new(fs: Arc<dyn Fs>, dir: &Path, segment_bytes: u64, taken: u64) -> Self {
        SegmentPreallocator {
            fs,
            dir: dir.to_path_buf(),
            segment_bytes,
            slot: Mutex::new(Slot { taken, next: None }),
            ready_bytes: AtomicU64::new(0),
            zeroed_bytes: AtomicU64::new(0),
        }
    }

    /// Returns a file for segment `number`: its name is durable, and all its bytes are zero.
    pub(crate) fn take_segment_file(&self, number: u64) -> io::Result<PreallocatedSegment> {
        let mut slot = self.slot.lock();
        slot.taken = number;
        self.ready_bytes.store(0, Ordering::Relaxed);
        if let Some((ready_number, next)) = slot.next.take()
            && ready_number == number
        {
            return Ok(next);
        }
        // No preallocated segment is ready, so create the file. It may exist already, if the keeper
        // renamed a preallocated segment to this name but then failed to sync the directory.
        let path = self.dir.join(file_name(number));
        let file = self.create_or_open(&path)?;
        let file_bytes = file.len()?;
        self.sync_names()?;
        Ok(PreallocatedSegment {
            path,
            file,
            file_bytes,
        })
    }

    fn create_or_open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        match self.fs.create(path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => self.fs.open(path),
            created => created,
        }
    }

    /// Syncs the directory. A failed sync must be fatal, because a later sync does not make the
    /// lost changes durable. But callers retry after an error that looks like a full disk. To
    /// prevent that retry, this changes the error's kind to `Other`.
    ///
    /// One error keeps its kind: `QuotaExceeded` without an OS error number. `Fs` returns it when
    /// the process has run out of file descriptors. The sync has then not started, so a retry is
    /// safe.
    pub(crate) fn sync_names(&self) -> io::Result<()> {
        self.fs
            .sync_dir(&self.dir)
            .map_err(|error| match (error.kind(), error.raw_os_error()) {
                (ErrorKind::QuotaExceeded, None) => error,
                _ => io::Error::other(error),
            })
    }

    /// Stores the unused preallocated segment that recovery found.
    pub(crate) fn put(&self, number: u64, next: PreallocatedSegment) {
        self.ready_bytes.store(next.file_bytes, Ordering::Relaxed);
        self.slot.lock().next = Some((number, next));
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.slot.lock().next.is_some()
    }

    /// The space of the next segment, whether it is ready or only partly zeroed.
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.ready_bytes.load(Ordering::Relaxed) + self.zeroed_bytes.load(Ordering::Relaxed)
    }

    /// Begins the next preallocated segment, under a temporary name. Recovery deletes a file that
    /// still has this name.
    pub(crate) fn begin(&self) -> io::Result<PartlyZeroedSegment> {
        // If an earlier attempt failed and left its file behind, reuse that file.
        let path = self.dir.join(ZEROING_NAME);
        Ok(PartlyZeroedSegment {
            file: self.create_or_open(&path)?,
            path,
            zeroed: 0,
        })
    }

    /// Zeroes and syncs one more piece of the preallocated segment. It works in pieces, because one
    /// sync for the whole file would delay the writer's syncs until the disk has written a whole
    /// segment. Returns true if the preallocated segment is complete and now has the next segment's
    /// name. If zeroing fails (on a full disk, for example), the file is deleted, and the writer
    /// works without a preallocated segment.
    pub(crate) fn advance(&self, next: &mut PartlyZeroedSegment) -> io::Result<bool> {
        let zeroed = self.zero_piece(next);
        self.zeroed_bytes.store(0, Ordering::Relaxed);
        match zeroed {
            Ok(()) if next.zeroed < self.segment_bytes => {
                self.zeroed_bytes.store(next.zeroed, Ordering::Relaxed);
                Ok(false)
            }
            Ok(()) => self.publish(next).map(|()| true),
            Err(error) => {
                // Best effort, because the next start removes a leftover file.
                let _ = self.fs.unlink(&next.path);
                Err(error)
            }
        }
    }

    pub(crate) fn piece_bytes(&self) -> u64 {
        (self.segment_bytes / PIECES).max(PIECE_BYTES_MIN)
    }

    fn zero_piece(&self, next: &mut PartlyZeroedSegment) -> io::Result<()> {
        let upto = (next.zeroed + self.piece_bytes()).min(self.segment_bytes);
        self.check_free_space(self.segment_bytes - next.zeroed, self.segment_bytes)?;
        next.file.zero(next.zeroed, upto)?;
        next.zeroed = upto;
        next.file.sync()
    }

    /// Returns `StorageFull` if writing `bytes` more would leave less than `kept` bytes free. This
    /// reserves the last free space for votes: failing to write a vote is fatal for the log,
    /// whereas a preallocated segment or a repair can wait.
    pub(crate) fn check_free_space(&self, bytes: u64, kept: u64) -> io::Result<()> {
        match self.fs.space(&self.dir) {
            Ok(space) if space.free_bytes < bytes + kept => Err(ErrorKind::StorageFull.into()),
            // Either there is enough space, or the free space cannot be read. That error can be
            // ignored, because a failed disk also fails the next write.
            _ => Ok(()),
        }
    }

    fn publish(&self, next: &PartlyZeroedSegment) -> io::Result<()> {
        let mut slot = self.slot.lock();
        let number = slot.taken + 1;
        let path = self.dir.join(file_name(number));
        self.fs.rename(&next.path, &path)?;
        self.sync_names()?;
        self.ready_bytes
            .store(self.segment_bytes, Ordering::Relaxed);
        slot.next = Some((
            number,
            PreallocatedSegment {
                path,
                file: next.file.clone(),
                file_bytes: self.segment_bytes,
            },
        ));
        Ok(())
    }
}
