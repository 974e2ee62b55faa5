//! The store's place in the data directory. The data directory should be on tmpfs.

use std::io;
use std::path::{Path, PathBuf};

use crate::replica::env::DataDirectory;
use crate::replica::name::Identity;
use crate::replica::store::{RocksOptions, Store, StoreError};

/// The store below the data directory.
pub struct Directory {
    data: PathBuf,
    store: PathBuf,
    /// A store that is being filled.
    new: PathBuf,
}

impl Directory {
    pub fn below(data: &Path) -> Directory {
        Directory { data: data.to_owned(), store: data.join("store"), new: data.join("store.new") }
    }
}

impl DataDirectory for Directory {
    fn open(&self) -> Result<Store, StoreError> {
        // If only the new store exists, an earlier process may have ended in the middle of `replace`, so finish the
        // replacement. That process may also have ended while it was still filling the new store. Renaming such a store
        // is harmless: a load writes the records last, and a store without records counts as empty.
        if !exists(&self.store) && exists(&self.new) {
            self.replace()?;
        }
        // A new store that still exists at this point may be incomplete.
        remove(&self.new)?;
        open(&self.store)
    }

    fn open_new(&self) -> Result<Store, StoreError> {
        remove(&self.new)?;
        open(&self.new)
    }

    fn replace(&self) -> io::Result<()> {
        remove(&self.store)?;
        std::fs::rename(&self.new, &self.store)
    }

    fn discard(&self) -> io::Result<()> {
        remove(&self.new)?;
        remove(&self.store)
    }

    fn identity(&self, drawn: Identity) -> io::Result<Identity> {
        let file = self.data.join("identity");
        let saved = std::fs::read(&file).ok().and_then(|bytes| bytes.try_into().ok());
        match saved {
            Some(saved) => Ok(Identity(u32::from_le_bytes(saved))),
            None => std::fs::write(file, drawn.0.to_le_bytes()).map(|()| drawn),
        }
    }

    fn place(&self) -> String {
        self.store.display().to_string()
    }
}

fn open(dir: &Path) -> Result<Store, StoreError> {
    std::fs::create_dir_all(dir)?;
    Store::rocks(dir, &RocksOptions::default())
}

/// Without this file, RocksDB finds no store in a directory.
const CURRENT: &str = "CURRENT";

fn exists(dir: &Path) -> bool {
    dir.join(CURRENT).exists()
}

/// Deletes a store, if it is there.
fn remove(dir: &Path) -> io::Result<()> {
    use io::ErrorKind::NotFound;
    let done = |removed: io::Result<()>| removed.or_else(|e| if e.kind() == NotFound { Ok(()) } else { Err(e) });
    // Delete this file first, so that the remaining files do not count as a store if the process ends half-way.
    done(std::fs::remove_file(dir.join(CURRENT)))?;
    done(std::fs::remove_dir_all(dir))
}

/// Logs a warning if the data directory is not on tmpfs.
pub fn warn_if_not_in_memory(dir: &Path) {
    if let Some(kind) = journal_service::mounts::file_system_of(dir).filter(|kind| kind != "tmpfs") {
        tracing::warn!(
            dir = %dir.display(),
            file_system = %kind,
            "the data directory is not on tmpfs: reads are as slow as its disk, and the store needs no durable disk"
        );
    }
}
