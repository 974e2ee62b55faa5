//! Disk space of the store: when writes must stop, and how much space is kept in reserve.
//!
//! When the free space falls below a reserve, the adapter refuses writes, long before a full disk
//! would stop it, and sends its clients to a standby adapter if there is one. Deletes and
//! compactions are still accepted then, and use the reserve. The shortage concerns only this
//! adapter, and ends by itself.
//!
//! A preallocated file, the ballast, holds back further space. The ballast is deleted whenever the
//! store is opened. So even after the disk has filled up, the adapter has room to replay the
//! journal until it reaches the deletes that free space again.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use proto::Trouble;

use crate::directory::{BALLAST, StoreDirectory};
use crate::env::DataDirectory;

/// The reserve, in percent of the file system. [`reserve`] returns more if a RocksDB compaction
/// needs more.
const RESERVE_PERCENT: u64 = 15;
/// Upper limit in bytes for the reserve that [`RESERVE_PERCENT`] gives, because deletes and
/// compactions need no more space on a larger disk.
const RESERVE_MAX: u64 = 4 << 30;
/// The same limit on a shared file system, which is often nearly full: a kubelet only begins to
/// free space at 85 %. One half is for merging the store's files, and the other half is what a
/// member's node keeps free.
const SHARED_RESERVE_MAX: u64 = 512 << 20;
/// The size of the ballast, in percent of the file system.
const BALLAST_PERCENT: u64 = 5;
/// Upper limit for the ballast, in bytes. The ballast must make room for the entries that a restart
/// replays: those that the store had not flushed. The store is flushed whenever this much is
/// unflushed.
const BALLAST_MAX: u64 = 64 << 20;
/// An empty file in a kept store whose data a journal was shown to hold.
const REDUNDANT: &str = "redundant";
/// The size in bytes up to which RocksDB merges the store's files.
const FILE_BYTES: u64 = 64 << 20;

/// Which programs write to the store's file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileSystemSharing {
    /// Only the adapter does.
    Own,
    /// Other programs may fill it and free it again, so its reserve is smaller.
    Shared,
}

/// Size and free space of a file system, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileSystemSpace {
    pub total: u64,
    pub free: u64,
}

impl FileSystemSpace {
    /// The reserve once the store's files have their full size. Warnings use it instead of the
    /// present reserve, because that jumps when files are merged, and writes would then stop
    /// without a warning.
    pub fn full_reserve(self, file_system: FileSystemSharing) -> u64 {
        reserve(self, file_system, FILE_BYTES)
    }

    /// The size of the ballast, in bytes.
    pub fn ballast(self) -> u64 {
        (self.total / 100 * BALLAST_PERCENT).min(BALLAST_MAX)
    }

    /// The bytes by which the store can still grow before writes stop, if the ballast is yet to be
    /// created.
    pub fn room(self, file_system: FileSystemSharing) -> u64 {
        self.free
            .saturating_sub(self.full_reserve(file_system) + self.ballast())
    }
}

/// Measures the file system at a path.
pub type MeasureSpace = fn(&Path) -> io::Result<FileSystemSpace>;

/// Measures with `statvfs`.
pub fn measure(path: &Path) -> io::Result<FileSystemSpace> {
    let stats = rustix::fs::statvfs(path)?;
    Ok(FileSystemSpace {
        total: stats.f_blocks * stats.f_frsize,
        free: stats.f_bavail * stats.f_frsize,
    })
}

/// Why no server can create and write files in this directory, as a predicate such as `is full`.
/// `None` if nothing shows that, or if there is no such directory.
fn disk_fault(dir: &Path) -> Option<&'static str> {
    /// A start of an adapter or a node needs about as many new files, and as many bytes.
    const INODES_MIN: u64 = 16;
    const BYTES_MIN: u64 = 16 << 20;
    let stats = match rustix::fs::statvfs(dir) {
        Ok(stats) => stats,
        Err(error) => return (error == rustix::io::Errno::IO).then_some("cannot be read"),
    };
    let bytes_min = BYTES_MIN.min(stats.f_blocks * stats.f_frsize / 100);
    if stats.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY) {
        Some("is read-only")
    } else if stats.f_files > 0 && stats.f_favail < INODES_MIN {
        Some("has no free inodes")
    } else {
        (stats.f_bavail * stats.f_frsize < bytes_min).then_some("is full")
    }
}

/// Names the first of these directories that has a fault, as a clause about the disk of
/// `owner`.
pub fn describe_disk_fault(owner: &str, dirs: &[PathBuf]) -> Option<String> {
    dirs.iter().find_map(|dir| {
        let fault = disk_fault(dir)?;
        Some(format!("the disk of {owner} at {} {fault}", dir.display()))
    })
}

/// The disk space of one data directory.
#[derive(Clone)]
pub struct StoreSpace {
    dir: PathBuf,
    measure: MeasureSpace,
    file_system: FileSystemSharing,
    below_reserve: Arc<AtomicBool>,
    below_half_reserve: Arc<AtomicBool>,
}

impl StoreSpace {
    /// Deletes the ballast, because opening the store may need its space.
    pub fn begin(dir: &Path, measure: MeasureSpace) -> io::Result<StoreSpace> {
        match fs::remove_file(dir.join(BALLAST)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        Ok(StoreSpace {
            dir: dir.to_owned(),
            measure,
            file_system: FileSystemSharing::Own,
            below_reserve: Arc::default(),
            below_half_reserve: Arc::default(),
        })
    }

    /// Keeps the reserve of this kind of file system, instead of that of
    /// [`FileSystemSharing::Own`].
    #[must_use]
    pub fn on(self, file_system: FileSystemSharing) -> StoreSpace {
        StoreSpace {
            file_system,
            ..self
        }
    }

    pub fn is_shared(&self) -> bool {
        self.file_system == FileSystemSharing::Shared
    }

    /// Whether the free space was below the reserve at the last [`StoreSpace::refresh`].
    pub fn is_below_reserve(&self) -> bool {
        self.below_reserve.load(Ordering::Relaxed)
    }

    /// The same for half of the reserve, where essential writes stop too.
    pub fn is_below_half_reserve(&self) -> bool {
        self.below_half_reserve.load(Ordering::Relaxed)
    }

    /// The size of the file system, in bytes.
    pub fn total(&self) -> io::Result<u64> {
        Ok((self.measure)(&self.dir)?.total)
    }

    /// The file system as it is now, and the bytes of it that will stay free at least.
    pub fn with_reserve(&self) -> io::Result<(FileSystemSpace, u64)> {
        let space = (self.measure)(&self.dir)?;
        let full_reserve = space.full_reserve(self.file_system);
        Ok((space, self.reserve(space)?.max(full_reserve)))
    }

    /// Warns if writes will stop before the store has grown to `needs_bytes`. Call it before the
    /// ballast is created.
    pub fn warn_if_too_small(&self, needs_bytes: u64) {
        // The periodic check of the free space logs errors.
        let (Ok(space), Ok(files)) = ((self.measure)(&self.dir), file_sizes(&self.dir)) else {
            return;
        };
        let holds_bytes = files.iter().sum::<u64>() + space.room(self.file_system);
        if holds_bytes < needs_bytes {
            tracing::warn!(
                trouble = %Trouble::DISK_FILLING,
                dir = %self.dir.display(),
                holds_bytes,
                needs_bytes,
                "the store's file system is too small for the quota, so writes will stop early: enlarge it"
            );
        }
    }

    /// Allows this process and later ones to delete the kept store in `place` once space is short.
    pub(crate) fn mark_redundant(&self, place: &str) {
        // Without the file the store only stays, which an alert reports.
        let _ = fs::write(Path::new(place).join(REDUNDANT), "");
    }

    /// Withdraws all marks of [`StoreSpace::mark_redundant`].
    pub(crate) fn unmark_redundant(&self) -> io::Result<()> {
        for place in StoreDirectory::below(&self.dir).kept() {
            match fs::remove_file(Path::new(&place).join(REDUNDANT)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Deletes one kept store that is marked as redundant. Call this only if space is short.
    /// Returns whether a store was deleted.
    pub(crate) fn delete_redundant(&self) -> bool {
        let directory = StoreDirectory::below(&self.dir);
        // The mark goes first, so that a store that cannot be deleted is tried only once.
        let take_mark = |place: &String| fs::remove_file(Path::new(place).join(REDUNDANT)).is_ok();
        let Some(place) = directory.kept().into_iter().find(take_mark) else {
            return false;
        };
        tracing::warn!(
            place = place.as_str(),
            "deleting the old store to make room: the new or the closed journal holds all of it"
        );
        directory.delete_kept(&place).is_ok()
    }

    /// Measures the free space, and deletes redundant kept stores while it is below the reserve.
    /// Returns whether it is still below.
    pub fn refresh(&self) -> io::Result<bool> {
        let mut below_reserve = self.falls_short(1)?;
        while below_reserve && self.delete_redundant() {
            below_reserve = self.falls_short(1)?;
        }
        self.below_half_reserve
            .store(below_reserve && self.falls_short(2)?, Ordering::Relaxed);
        self.below_reserve.store(below_reserve, Ordering::Relaxed);
        Ok(below_reserve)
    }

    /// Whether the free space is below the reserve divided by `part`. Unlike
    /// [`StoreSpace::refresh`], this does not update [`StoreSpace::is_below_reserve`], the flag
    /// that stops writes.
    pub fn falls_short(&self, part: u64) -> io::Result<bool> {
        let space = (self.measure)(&self.dir)?;
        Ok(space.free < self.reserve(space)? / part)
    }

    /// Creates the ballast, if it fits without using the reserve. Returns whether there is a
    /// ballast.
    pub fn keep_ballast(&self) -> io::Result<bool> {
        let path = self.dir.join(BALLAST);
        if path.exists() {
            return Ok(true);
        }
        let space = (self.measure)(&self.dir)?;
        let bytes = space.ballast();
        if space.free < self.reserve(space)? + bytes {
            return Ok(false);
        }
        let file = fs::File::create(&path)?;
        let reserved =
            rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes.max(1));
        if let Err(error) = reserved {
            // Remove the file, because without allocated blocks it reserves no space.
            fs::remove_file(&path)?;
            return Err(error.into());
        }
        Ok(true)
    }

    /// The reserve for the files that the store has now, in bytes.
    fn reserve(&self, space: FileSystemSpace) -> io::Result<u64> {
        let biggest_file = file_sizes(&self.dir)?.into_iter().max().unwrap_or(0);
        Ok(reserve(space, self.file_system, biggest_file))
    }
}

/// The sizes of the files of the store below this data directory, in bytes.
pub fn file_sizes(dir: &Path) -> io::Result<Vec<u64>> {
    let entries = match fs::read_dir(dir.join("store")) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut sizes = Vec::new();
    for entry in entries {
        // Ignore errors, because a RocksDB compaction may have deleted the file since it was
        // listed.
        sizes.extend(entry?.metadata().map(|metadata| metadata.len()));
    }
    Ok(sizes)
}

/// The bytes that must stay free. The reserve is at least four times the store's largest file,
/// because a RocksDB compaction writes its output files before it deletes its input files.
fn reserve(space: FileSystemSpace, file_system: FileSystemSharing, biggest_file: u64) -> u64 {
    let bytes_max = match file_system {
        FileSystemSharing::Own => RESERVE_MAX,
        FileSystemSharing::Shared => SHARED_RESERVE_MAX,
    };
    (space.total / 100 * RESERVE_PERCENT)
        .min(bytes_max)
        .max(4 * biggest_file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plenty(_: &Path) -> io::Result<FileSystemSpace> {
        Ok(FileSystemSpace {
            total: 1_000_000,
            free: 900_000,
        })
    }

    /// The free space covers the reserve, but not the reserve plus the ballast.
    fn little(_: &Path) -> io::Result<FileSystemSpace> {
        Ok(FileSystemSpace {
            total: 1_000_000,
            free: 160_000,
        })
    }

    #[test]
    fn the_reserve_covers_the_largest_files() {
        let space = FileSystemSpace {
            total: 1_000_000,
            free: 0,
        };
        assert_eq!(reserve(space, FileSystemSharing::Own, 0), 150_000);
        assert_eq!(reserve(space, FileSystemSharing::Own, 100_000), 400_000);
    }

    #[test]
    fn the_reserve_of_a_large_disk_is_bounded() {
        let space = FileSystemSpace {
            total: 1 << 40,
            free: 0,
        };
        assert_eq!(reserve(space, FileSystemSharing::Own, 0), RESERVE_MAX);
        assert_eq!(reserve(space, FileSystemSharing::Own, 2 << 30), 8 << 30);
    }

    #[test]
    fn the_ballast_is_released_at_the_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(BALLAST);
        assert!(
            !StoreSpace::begin(dir.path(), little)
                .unwrap()
                .keep_ballast()
                .unwrap()
        );
        assert!(!path.exists());
        assert!(
            StoreSpace::begin(dir.path(), plenty)
                .unwrap()
                .keep_ballast()
                .unwrap()
        );
        assert_eq!(fs::metadata(&path).unwrap().len(), 50_000);
        StoreSpace::begin(dir.path(), little).unwrap();
        assert!(!path.exists(), "the ballast was not deleted");
    }

    #[test]
    fn a_large_file_raises_the_reserve_above_the_free_space() {
        let dir = tempfile::tempdir().unwrap();
        let store_space = StoreSpace::begin(dir.path(), little).unwrap();
        assert!(!store_space.refresh().unwrap());
        fs::create_dir(dir.path().join("store")).unwrap();
        fs::write(dir.path().join("store/1.sst"), vec![0; 50_000]).unwrap();
        assert!(store_space.refresh().unwrap() && store_space.is_below_reserve());
    }

    #[test]
    fn the_shipped_file_systems_fit_the_default_quota() {
        for (file, before) in [
            ("store.mount", "size="),
            ("chart/values.yaml", "storeSize: "),
        ] {
            let text = fs::read_to_string(
                Path::new(env!("CARGO_MANIFEST_DIR"))
                    .join("../deploy")
                    .join(file),
            )
            .unwrap();
            assert!(text.contains(before), "{file}");
            for size in text.split(before).skip(1) {
                let total = size.split_once('G').unwrap().0.parse::<u64>().unwrap() << 30;
                assert!(
                    FileSystemSpace { total, free: total }.room(FileSystemSharing::Own)
                        >= crate::config::QUOTA_DEFAULT,
                    "{file}"
                );
            }
        }
        for tier in crate::partitions::TIERS {
            let space = FileSystemSpace {
                total: tier.store_bytes,
                free: tier.store_bytes,
            };
            assert!(
                space.room(FileSystemSharing::Own) >= tier.compressed_bytes(),
                "{}",
                tier.name
            );
        }
    }

    #[test]
    fn free_space_comes_from_the_kernel() {
        let space = measure(Path::new("/")).unwrap();
        assert!(space.total > 0 && space.free <= space.total);
    }
}
