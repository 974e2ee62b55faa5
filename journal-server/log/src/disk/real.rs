//! The real disk: [`Fs`] and [`File`] on Linux system calls. The only state is the file
//! descriptors.
//!
//! A call that a signal interrupts is repeated, and a short write is continued with the remaining
//! bytes. Every other error goes to the caller unchanged and is never retried, because after a
//! failed `fdatasync` a second one succeeds without having written anything. Calls block their
//! thread.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, ErrorKind, IoSlice};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Advice, fadvise, statvfs};

use super::{DiskSpace, File, Fs, write_zeros};

/// The file system of this machine.
#[derive(Debug, Clone, Copy, Default)]
pub struct RealFs;

/// Only the owner may read a journal, because its entries are the clients' data.
const FILE_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o700;
/// Alignment in bytes for direct writes, which bypass the page cache. No device requires a larger
/// one.
const DIRECT_ALIGN: u64 = 4096;

impl Fs for RealFs {
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        // Create the directories from the top down, and sync the parent of each. Sync even if the
        // directory exists already, because an earlier process may have been killed between
        // creating it and syncing its parent.
        let mut chain: Vec<&Path> = dir
            .ancestors()
            .filter(|it| !it.as_os_str().is_empty())
            .collect();
        chain.reverse();
        for part in chain {
            let is_new = match DirBuilder::new().mode(DIR_MODE).create(part) {
                Ok(()) => true,
                Err(_) if part.is_dir() => false,
                Err(error) => return Err(error),
            };
            let Some(parent) = part.parent() else {
                continue;
            };
            match self.sync_dir(parent) {
                // If the directory existed already, tolerate a parent that cannot be synced: this
                // process may be allowed to traverse the parent but not to read it, or the parent's
                // file system may not support sync.
                Err(error) if !is_new && is_sync_unavailable(&error) => {}
                synced => synced?,
            }
        }
        Ok(())
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = map_descriptor_limit(OpenOptions::new().read(true).write(true).open(path))?;
        Ok(Arc::new(RealFile { file }))
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(RealFile::create(path)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn unlink(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let dir = if dir.as_os_str().is_empty() {
            Path::new(".")
        } else {
            dir
        };
        map_descriptor_limit(fs::File::open(dir))?.sync_all()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let mut paths = map_descriptor_limit(fs::read_dir(dir))?
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<Vec<_>>>()?;
        paths.sort_unstable();
        Ok(paths)
    }

    fn space(&self, dir: &Path) -> io::Result<DiskSpace> {
        let stats = retry(|| Ok(statvfs(dir)?))?;
        Ok(DiskSpace {
            total_bytes: stats.f_blocks.saturating_mul(stats.f_frsize),
            free_bytes: stats.f_bavail.saturating_mul(stats.f_frsize),
            // A file system without a limit on inodes, such as btrfs, reports a total of 0.
            lacks_inodes: stats.f_files > 0 && stats.f_favail < (stats.f_files / 100).max(100),
        })
    }
}

/// An open file. The standard library opens everything with `O_CLOEXEC`.
#[derive(Debug)]
struct RealFile {
    file: fs::File,
}

impl File for RealFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, buffers: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        write_all(buffers, offset, |slices, at| self.pwritev(slices, at))
    }

    /// Writes the zeros directly to the device if the range is aligned and the file system allows
    /// it. If they went through the page cache, zeroing a segment would cost as much as writing its
    /// entries later, and would evict pages that readers use.
    fn zero(&self, from: u64, to: u64) -> io::Result<()> {
        let through =
            |file: &RealFile| write_zeros(from, to, |zeros, at| file.write_all_at(zeros, at));
        let aligned = from.is_multiple_of(DIRECT_ALIGN) && to.is_multiple_of(DIRECT_ALIGN);
        match aligned.then(|| through(&self.direct()?)) {
            // Fall back to the page cache, because some file systems refuse direct writes or this
            // alignment.
            Some(Err(error)) if error.kind() == ErrorKind::InvalidInput => through(self),
            None => through(self),
            Some(done) => done,
        }
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn drop_cache(&self) -> io::Result<()> {
        retry(|| Ok(fadvise(&self.file, 0, None, Advice::DontNeed)?))
    }
}

impl RealFile {
    fn create(path: &Path) -> io::Result<RealFile> {
        let file = map_descriptor_limit(
            OpenOptions::new()
                .read(true)
                .write(true)
                .create_new(true)
                .mode(FILE_MODE)
                .open(path),
        )?;
        Ok(RealFile { file })
    }

    /// Opens the same file for direct writes, which bypass the page cache. Not every file system
    /// supports this.
    fn direct(&self) -> io::Result<RealFile> {
        let path = format!("/proc/self/fd/{}", self.file.as_raw_fd());
        let file = map_descriptor_limit(
            OpenOptions::new()
                .write(true)
                .custom_flags(libc::O_DIRECT)
                .open(path),
        )?;
        Ok(RealFile { file })
    }

    /// rustix passes only as many slices as the kernel accepts.
    fn pwritev(&self, slices: &[IoSlice<'_>], offset: u64) -> io::Result<usize> {
        Ok(rustix::io::pwritev(&self.file, slices, offset)?)
    }
}

/// Calls `write` until all buffers are written. A single call may be interrupted, or may write only
/// some of the bytes.
fn write_all(
    buffers: &[IoSlice<'_>],
    mut offset: u64,
    mut write: impl FnMut(&[IoSlice<'_>], u64) -> io::Result<usize>,
) -> io::Result<()> {
    let mut owned: Vec<IoSlice<'_>> = buffers
        .iter()
        .filter(|it| !it.is_empty())
        .copied()
        .collect();
    let mut rest = owned.as_mut_slice();
    while !rest.is_empty() {
        match retry(|| write(rest, offset))? {
            0 => return Err(ErrorKind::WriteZero.into()),
            written => {
                IoSlice::advance_slices(&mut rest, written);
                offset += written as u64;
            }
        }
    }
    Ok(())
}

/// Repeats calls that a signal interrupted. All other errors are returned.
fn retry<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            done => return done,
        }
    }
}

/// Maps "too many open files" to `QuotaExceeded`, so that callers treat it like a full disk: the
/// condition may be temporary, and the disk has not failed.
pub(crate) fn map_descriptor_limit<T>(result: io::Result<T>) -> io::Result<T> {
    result.map_err(|error| match error.raw_os_error() {
        Some(libc::EMFILE | libc::ENFILE) => io::Error::new(ErrorKind::QuotaExceeded, error),
        _ => error,
    })
}

fn is_sync_unavailable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
    ) || error.raw_os_error() == Some(libc::EINVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slices(parts: &[Vec<u8>]) -> Vec<IoSlice<'_>> {
        parts.iter().map(|part| IoSlice::new(part)).collect()
    }

    #[test]
    fn a_vectored_write_of_very_many_slices_is_complete() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let file = RealFs.create(&path).unwrap();
        let parts: Vec<Vec<u8>> = (0..2 * libc::UIO_MAXIOV as usize + 3)
            .map(|n| vec![n as u8; n % 7])
            .collect();
        file.write_all_at(&slices(&parts), 100).unwrap();
        file.sync().unwrap();
        let whole = parts.concat();
        assert_eq!(file.len().unwrap(), 100 + whole.len() as u64);
        let mut read = vec![0; whole.len()];
        RealFs
            .open(&path)
            .unwrap()
            .read_exact_at(&mut read, 100)
            .unwrap();
        assert_eq!(read, whole);
    }

    #[test]
    fn short_and_interrupted_writes_resume_where_they_stopped() {
        let parts: Vec<Vec<u8>> = vec![vec![1; 5], vec![], vec![2; 1], vec![3; 9]];
        let mut written = Vec::new();
        let mut calls = 0;
        write_all(&slices(&parts), 7, |given, at| {
            calls += 1;
            assert_eq!(at, 7 + written.len() as u64);
            if calls % 2 == 0 {
                return Err(io::Error::from_raw_os_error(libc::EINTR));
            }
            let flat: Vec<u8> = given.iter().flat_map(|it| it.iter().copied()).collect();
            let some = flat.len().min(2);
            written.extend_from_slice(&flat[..some]);
            Ok(some)
        })
        .unwrap();
        assert_eq!(written, parts.concat());
    }

    #[test]
    fn an_error_other_than_an_interruption_is_not_tried_again() {
        for errno in [libc::EIO, libc::ENOSPC, libc::EAGAIN, libc::EROFS] {
            let mut calls = 0;
            let error = write_all(&[IoSlice::new(b"abc")], 0, |_, _| {
                calls += 1;
                Err(io::Error::from_raw_os_error(errno))
            })
            .unwrap_err();
            assert_eq!((calls, error.raw_os_error()), (1, Some(errno)));
        }
    }

    #[test]
    fn a_write_of_zero_bytes_is_an_error() {
        let error = write_all(&[IoSlice::new(b"abc")], 0, |_, _| Ok(0)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::WriteZero);
    }

    #[test]
    fn a_full_device_returns_enospc() {
        // `/dev/full` is a device that is always full.
        let file = RealFs.open(Path::new("/dev/full")).unwrap();
        let error = file.write_all_at(&[IoSlice::new(b"abc")], 0).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ENOSPC));
    }

    #[test]
    fn creating_and_removing_names_follows_the_contract() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("a/b/c");
        RealFs.create_dir(&dir).unwrap();
        RealFs.create_dir(&dir).unwrap();
        let one = dir.join("one");
        let two = dir.join("two");
        RealFs.create(&one).unwrap();
        assert_eq!(
            RealFs.create(&one).unwrap_err().kind(),
            ErrorKind::AlreadyExists
        );
        RealFs.rename(&one, &two).unwrap();
        assert_eq!(RealFs.open(&one).unwrap_err().kind(), ErrorKind::NotFound);
        RealFs.create(&one).unwrap();
        assert_eq!(RealFs.list(&dir).unwrap(), vec![one.clone(), two.clone()]);
        RealFs.sync_dir(&dir).unwrap();
        assert!(RealFs.remove_dir(&dir).is_err());
        RealFs.unlink(&one).unwrap();
        RealFs.unlink(&two).unwrap();
        RealFs.remove_dir(&dir).unwrap();
        assert_eq!(RealFs.list(&dir).unwrap_err().kind(), ErrorKind::NotFound);
    }

    #[test]
    fn reading_past_the_end_is_an_unexpected_end() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealFs.create(&dir.path().join("file")).unwrap();
        file.write_all_at(&[IoSlice::new(b"abc")], 0).unwrap();
        let error = file.read_exact_at(&mut [0; 4], 0).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::UnexpectedEof);
        file.drop_cache().unwrap();
        let space = RealFs.space(dir.path()).unwrap();
        assert!(space.free_bytes <= space.total_bytes && space.total_bytes > 0);
    }

    #[test]
    fn zeros_are_written_at_any_alignment() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealFs.create(&dir.path().join("file")).unwrap();
        let end = 5 * DIRECT_ALIGN;
        file.write_all_at(&slices(&[vec![7; end as usize]]), 0)
            .unwrap();
        let mut whole = vec![7; end as usize];
        for (from, to) in [
            (DIRECT_ALIGN, 3 * DIRECT_ALIGN),
            (4 * DIRECT_ALIGN - 5, 4 * DIRECT_ALIGN + 9),
        ] {
            file.zero(from, to).unwrap();
            whole[from as usize..to as usize].fill(0);
        }
        file.write_all_at(&slices(&[vec![9; 3]]), DIRECT_ALIGN + 1)
            .unwrap();
        whole[DIRECT_ALIGN as usize + 1..][..3].fill(9);
        file.zero(end, 2 * end).unwrap();
        whole.resize(2 * end as usize, 0);
        file.sync().unwrap();
        for _ in 0..2 {
            let mut read = vec![1; whole.len()];
            file.read_exact_at(&mut read, 0).unwrap();
            assert!(read == whole);
            file.drop_cache().unwrap();
        }
        assert_eq!(file.len().unwrap(), 2 * end);
    }

    #[test]
    fn files_are_closed_on_exec_and_private() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().unwrap();
        let RealFile { file } = RealFile::create(&dir.path().join("file")).unwrap();
        let flags = rustix::io::fcntl_getfd(&file).unwrap();
        assert!(flags.contains(rustix::io::FdFlags::CLOEXEC));
        assert_eq!(file.metadata().unwrap().mode() & 0o077, 0);
    }
}
