//! Provides the next segment's file: the preallocated spare segment if the keeper has made one, otherwise a new, empty
//! file that grows as it is written. The writer never waits for the preallocation.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::disk::{File, Fs};
use crate::format::file_name;

const SPARE_TMP: &str = "spare.tmp";
/// Number of pieces in which a spare segment is zeroed and synced. Small pieces keep each sync short, which matters
/// because the writer's own syncs wait behind it.
const PIECES: u64 = 64;
/// Minimum size of a piece in bytes: one block, because a sync writes at least a block.
const PIECE_BYTES_MIN: u64 = 4096;

#[derive(Debug)]
pub(crate) struct Spare {
    pub path: PathBuf,
    pub file: Arc<dyn File>,
    pub file_bytes: u64,
}

/// A spare segment that is only partly zeroed so far.
#[derive(Debug)]
pub(crate) struct PartialSpare {
    path: PathBuf,
    file: Arc<dyn File>,
    zeroed: u64,
}

#[derive(Debug)]
pub(crate) struct SpareSegments {
    pub fs: Arc<dyn Fs>,
    pub dir: PathBuf,
    segment_bytes: u64,
    slot: Mutex<SpareSlot>,
    spare_bytes: AtomicU64,
}

#[derive(Debug)]
struct SpareSlot {
    /// The highest segment number in use. A spare for this number or a lower one is useless.
    taken: u64,
    spare: Option<(u64, Spare)>,
}

impl SpareSegments {
    pub(crate) fn new(fs: Arc<dyn Fs>, dir: &Path, segment_bytes: u64, taken: u64) -> Self {
        SpareSegments {
            fs,
            dir: dir.to_path_buf(),
            segment_bytes,
            slot: Mutex::new(SpareSlot { taken, spare: None }),
            spare_bytes: AtomicU64::new(0),
        }
    }

    /// Returns a file for segment `number`: its name is durable, and all its bytes are zero.
    pub(crate) fn take(&self, number: u64) -> io::Result<Spare> {
        let mut slot = self.slot.lock();
        slot.taken = number;
        self.spare_bytes.store(0, Ordering::Relaxed);
        if let Some((spare_number, spare)) = slot.spare.take()
            && spare_number == number
        {
            return Ok(spare);
        }
        // No spare is ready, so create the file. It may exist already, if the keeper renamed a spare to this name but
        // then failed to sync the directory.
        let path = self.dir.join(file_name(number));
        let file = self.create_or_open(&path)?;
        let file_bytes = file.len()?;
        self.sync_names()?;
        Ok(Spare { path, file, file_bytes })
    }

    fn create_or_open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        match self.fs.create(path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => self.fs.open(path),
            created => created,
        }
    }

    /// Syncs the directory. A failed sync must be fatal, because a later sync does not make the lost changes durable.
    /// But callers retry after an error that looks like a full disk. To prevent that retry, this changes the error's
    /// kind to `Other`.
    ///
    /// One error keeps its kind: `QuotaExceeded` without an OS error number. `Fs` returns it when the process has run
    /// out of file descriptors. The sync has then not started, so a retry is safe.
    pub(crate) fn sync_names(&self) -> io::Result<()> {
        self.fs.sync_dir(&self.dir).map_err(|error| match (error.kind(), error.raw_os_error()) {
            (ErrorKind::QuotaExceeded, None) => error,
            _ => io::Error::other(error),
        })
    }

    /// Stores the unused spare segment that recovery found.
    pub(crate) fn put(&self, number: u64, spare: Spare) {
        self.spare_bytes.store(spare.file_bytes, Ordering::Relaxed);
        self.slot.lock().spare = Some((number, spare));
    }

    pub(crate) fn has_spare(&self) -> bool {
        self.slot.lock().spare.is_some()
    }

    pub(crate) fn spare_bytes(&self) -> u64 {
        self.spare_bytes.load(Ordering::Relaxed)
    }

    /// Begins the next spare segment, under a temporary name. Recovery deletes a file that still has this name.
    pub(crate) fn begin(&self) -> io::Result<PartialSpare> {
        // If an earlier attempt failed and left its file behind, reuse that file.
        let path = self.dir.join(SPARE_TMP);
        Ok(PartialSpare { file: self.create_or_open(&path)?, path, zeroed: 0 })
    }

    /// Zeroes and syncs one more piece of the spare. It works in pieces, because one sync for the whole file would
    /// delay the writer's syncs until the disk has written a whole segment. Returns true if the spare is complete and
    /// now has the next segment's name. If zeroing fails (on a full disk, for example), the file is deleted, and the
    /// writer works without a spare.
    pub(crate) fn advance(&self, spare: &mut PartialSpare) -> io::Result<bool> {
        match self.zero_piece(spare) {
            Ok(()) if spare.zeroed < self.segment_bytes => Ok(false),
            Ok(()) => self.publish(spare).map(|()| true),
            Err(error) => {
                // Best effort, because the next start removes a leftover file.
                let _ = self.fs.unlink(&spare.path);
                Err(error)
            }
        }
    }

    fn zero_piece(&self, spare: &mut PartialSpare) -> io::Result<()> {
        let piece = (self.segment_bytes / PIECES).max(PIECE_BYTES_MIN);
        let upto = (spare.zeroed + piece).min(self.segment_bytes);
        self.check_free_space(self.segment_bytes - spare.zeroed, self.segment_bytes)?;
        spare.file.zero(spare.zeroed, upto)?;
        spare.zeroed = upto;
        spare.file.sync()
    }

    /// Returns `StorageFull` if writing `bytes` more would leave less than `kept` bytes free. This reserves the last
    /// free space for votes: failing to write a vote is fatal for the log, whereas a spare or a repair can wait.
    pub(crate) fn check_free_space(&self, bytes: u64, kept: u64) -> io::Result<()> {
        match self.fs.space(&self.dir) {
            Ok(space) if space.free_bytes < bytes + kept => Err(ErrorKind::StorageFull.into()),
            // Either there is enough space, or the free space cannot be read. That error can be ignored, because a
            // failed disk also fails the next write.
            _ => Ok(()),
        }
    }

    fn publish(&self, spare: &PartialSpare) -> io::Result<()> {
        let mut slot = self.slot.lock();
        let number = slot.taken + 1;
        let path = self.dir.join(file_name(number));
        self.fs.rename(&spare.path, &path)?;
        self.sync_names()?;
        self.spare_bytes.store(self.segment_bytes, Ordering::Relaxed);
        slot.spare = Some((number, Spare { path, file: spare.file.clone(), file_bytes: self.segment_bytes }));
        Ok(())
    }
}
