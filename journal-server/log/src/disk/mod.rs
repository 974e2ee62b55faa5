//! The interface between the journal and its disk. Production uses `RealFs`; tests use a disk with
//! fault injection (power cuts, torn writes, flipped bits, full disks). No other module opens a
//! journal's files.
//!
//! The calls are synchronous and may block. Call them on the writer's thread or on a thread for
//! blocking work, never on a thread of the async runtime.

#[cfg(feature = "testing")]
pub mod fault;
pub mod real;

use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A buffer of zeros. Writes that bypass the page cache need an aligned buffer, and 4096 bytes is
/// the largest alignment that devices require.
#[repr(align(4096))]
struct Zeros([u8; 64 << 10]);

static ZEROS: Zeros = Zeros([0; 64 << 10]);

/// A directory tree on one file system.
pub trait Fs: Debug + Send + Sync + 'static {
    /// Creates the directory and its parents, durably.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Opens an existing file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    /// Creates a new, empty file. An existing file is an error.
    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>>;
    /// Renames or moves a file or a directory. Durable only after [`Fs::sync_dir`] of both parents.
    /// Until then, a crash may leave a file that moved to another directory in both, or in neither.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file. Durable only after [`Fs::sync_dir`].
    fn unlink(&self, path: &Path) -> io::Result<()>;
    /// Removes an empty directory.
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;
    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// The paths in a directory, sorted by name.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;
    /// Total bytes of the file system, and the bytes available to this process.
    fn space(&self, dir: &Path) -> io::Result<DiskSpace>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// Whether under a hundredth of the inodes, or under a hundred, are free.
    pub lacks_inodes: bool,
}

/// An open file. Handles are shared; there is no cursor.
#[expect(clippy::len_without_is_empty, reason = "no caller needs is_empty")]
pub trait File: Debug + Send + Sync + 'static {
    /// Fills the buffer from `offset`. Returns `UnexpectedEof` if the file ends before the buffer
    /// is full.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
    /// Writes all of the buffers, one after the other, from `offset`.
    fn write_all_at(&self, buffers: &[io::IoSlice<'_>], offset: u64) -> io::Result<()>;
    /// Writes zeros over `[from, to)`.
    fn zero(&self, from: u64, to: u64) -> io::Result<()> {
        write_zeros(from, to, |zeros, at| self.write_all_at(zeros, at))
    }
    /// `fdatasync`: on return, everything written before the call survives a power cut. The caller
    /// must never retry after an error. After a failed sync, the kernel may treat pages as clean
    /// although they never reached the disk, so a second sync could succeed without writing them.
    fn sync(&self) -> io::Result<()>;
    fn len(&self) -> io::Result<u64>;
    /// Evicts the clean pages of the file from the page cache, so that the next reads come from the
    /// device.
    fn drop_cache(&self) -> io::Result<()>;
}

/// Writes zeros over `[from, to)` by calling `write`.
pub(super) fn write_zeros(
    from: u64,
    to: u64,
    write: impl Fn(&[io::IoSlice<'_>], u64) -> io::Result<()>,
) -> io::Result<()> {
    const CHUNK: usize = 16;
    let mut at = from;
    while at < to {
        let start = at;
        let mut slices = Vec::with_capacity(CHUNK);
        while at < to && slices.len() < CHUNK {
            let len = (to - at).min(ZEROS.0.len() as u64);
            slices.push(io::IoSlice::new(&ZEROS.0[..len as usize]));
            at += len;
        }
        write(&slices, start)?;
    }
    Ok(())
}
