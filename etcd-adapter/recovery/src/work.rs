//! Work directories, which hold a temporary copy of the data.
//!
//! A killed command cannot delete its directory. So each command holds a lock on its own directory,
//! which the kernel releases when the process ends, and first deletes the unlocked directories of
//! earlier commands.

use std::any::Any;
use std::fs::{self, Permissions};
use std::io::{self, Cursor, Read, Seek, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

use etcd_replica::env::{AdapterEnv, BlockingMode, InMemoryDirectory};
use tempfile::TempDir;

const PREFIX: &str = "etcd-adapter-work-";
/// How often a directory is created before the command gives up. An attempt fails only if another
/// command cleans up between the directory's creation and its locking.
const TRIES_MAX: u32 = 10;

/// Room for one temporary copy of the data.
pub struct WorkSpace {
    /// Has an empty data directory.
    pub env: AdapterEnv,
    /// An empty file, for an adapter's snapshot.
    pub file: Box<dyn SeekableFile>,
    /// Is dropped once the copy is not needed any more.
    pub guard: Box<dyn Any>,
}

pub trait SeekableFile: Read + Write + Seek {}

impl<T: Read + Write + Seek> SeekableFile for T {}

impl WorkSpace {
    /// Needs no files and no threads.
    pub fn in_memory() -> WorkSpace {
        let env = AdapterEnv {
            data_directory: Some(Arc::new(InMemoryDirectory::default())),
            blocking_mode: BlockingMode::Tasks,
            ..AdapterEnv::default()
        };
        WorkSpace {
            env,
            file: Box::new(Cursor::new(Vec::new())),
            guard: Box::new(()),
        }
    }
}

/// A directory that only its owner can read. It is deleted on drop.
pub struct WorkDir {
    dir: TempDir,
    _lock: fs::File,
}

impl WorkDir {
    pub fn below(parent: &Path) -> io::Result<WorkDir> {
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            if entry.file_name().to_string_lossy().starts_with(PREFIX) {
                // Ignore errors, because the directory may be in use, or just deleted by another
                // command.
                let _ = lock(&entry.path()).and_then(|_lock| fs::remove_dir_all(entry.path()));
            }
        }
        let mut tries = 1;
        loop {
            let private = Permissions::from_mode(0o700);
            let dir = tempfile::Builder::new()
                .prefix(PREFIX)
                .permissions(private)
                .tempdir_in(parent)?;
            match lock(dir.path()) {
                Ok(_lock) => return Ok(WorkDir { dir, _lock }),
                Err(error) if tries == TRIES_MAX => return Err(error),
                Err(_) => tries += 1,
            }
        }
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// Locks a directory of this user. Fails for anything else, because all users can write to the
/// temporary directory.
fn lock(dir: &Path) -> io::Result<fs::File> {
    let found = fs::symlink_metadata(dir)?;
    if !found.is_dir() || found.uid() != rustix::process::geteuid().as_raw() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    let file = fs::File::open(dir)?;
    file.try_lock()?;
    // The previous holder of the lock may have deleted the directory.
    fs::symlink_metadata(dir)?;
    Ok(file)
}
