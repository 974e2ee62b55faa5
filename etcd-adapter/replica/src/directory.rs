//! The store's place in the data directory. The data directory should be on tmpfs.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use etcd_state::mvcc::MvccState;
use journal_client::JournalIdentity;

use crate::env::DataDirectory;
use crate::failover::served;
use crate::name::DirectoryIdentity;
use crate::record::LocalJournalRecord;
use crate::store::{RocksOptions, Store, StoreError};

/// The file that reserves space for a restart. `process/store_space.rs` manages it.
pub(crate) const BALLAST: &str = "ballast";
const IDENTITY: &str = "identity";
const RECORD: &str = "record.json";
/// A record that is being written.
const NEW_RECORD: &str = "record.json.new";
/// The name of a store that was set aside begins with this.
const KEPT: &str = "kept-";

/// The store below the data directory.
pub struct StoreDirectory {
    data: PathBuf,
    store: PathBuf,
    /// A store that is being filled.
    new: PathBuf,
    /// Holds a second copy of the record.
    record_dir: Option<PathBuf>,
}

impl StoreDirectory {
    pub fn below(data: &Path) -> StoreDirectory {
        StoreDirectory {
            data: data.to_owned(),
            store: data.join("store"),
            new: data.join("store.new"),
            record_dir: None,
        }
    }

    /// Also keeps the record in this directory, and reads it from there if the data directory has
    /// none.
    pub fn with_record_dir(self, record_dir: Option<PathBuf>) -> StoreDirectory {
        StoreDirectory { record_dir, ..self }
    }
}

impl DataDirectory for StoreDirectory {
    fn open(&self) -> Result<Store, StoreError> {
        // If only the new store exists, an earlier process may have ended in the middle of
        // `replace`, so finish the replacement. That process may also have ended while it was still
        // filling the new store. Renaming such a store is harmless: a load writes the records last,
        // and a store without records counts as empty.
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

    fn identity(&self, drawn: DirectoryIdentity) -> io::Result<DirectoryIdentity> {
        let file = self.data.join(IDENTITY);
        let saved = std::fs::read(&file)
            .ok()
            .and_then(|bytes| bytes.try_into().ok());
        match saved {
            Some(saved) => Ok(DirectoryIdentity(u32::from_le_bytes(saved))),
            None => std::fs::write(file, drawn.0.to_le_bytes()).map(|()| drawn),
        }
    }

    fn record(&self) -> io::Result<Option<LocalJournalRecord>> {
        match (read_record(&self.data)?, &self.record_dir) {
            (None, Some(dir)) => read_record(dir),
            (record, _) => Ok(record),
        }
    }

    fn keep_record(&self, record: &LocalJournalRecord) -> io::Result<()> {
        // The copy on the disk is written first, so that it is never the older one. It is read only
        // after the store is lost, so it says nothing about the store. An unchanged record is not
        // written again, because a full disk must not keep an adapter from starting.
        let keep = |dir: &Path, record: &LocalJournalRecord| match read_record(dir) {
            Ok(Some(kept)) if kept == *record => Ok(()),
            _ => std::fs::create_dir_all(dir).and_then(|()| write_record(dir, record)),
        };
        if let Some(dir) = &self.record_dir {
            let kept = keep(
                dir,
                &LocalJournalRecord {
                    is_ahead: false,
                    ..record.clone()
                },
            );
            kept.map_err(|error| {
                io::Error::new(
                    error.kind(),
                    format!("--record-dir {}: {error}", dir.display()),
                )
            })?;
        }
        keep(&self.data, record)
    }

    fn has_etcd_files(&self) -> bool {
        self.data.join("member").exists()
    }

    fn mark(&self, journal: u64) -> Option<proto::BranchMark> {
        served::mark(&self.data, journal)
    }

    fn marks(&self, journal: u64) -> Vec<proto::BranchMark> {
        served::marks(&self.data, journal)
    }

    fn set_aside(&self, record: &LocalJournalRecord) -> io::Result<String> {
        let name = format!("{KEPT}{:016x}", record.identity.key);
        let mut kept = StoreDirectory::below(&self.data.join(&name));
        // An earlier store of the same journal is kept too, because it may hold more than this one.
        let mut number = 1;
        while kept.store.exists() {
            number += 1;
            kept = StoreDirectory::below(&self.data.join(format!("{name}.{number}")));
        }
        std::fs::create_dir_all(&kept.data)?;
        kept.keep_record(record)?;
        std::fs::rename(&self.store, &kept.store)?;
        Ok(kept.data.display().to_string())
    }

    fn kept(&self) -> Vec<String> {
        let files = std::fs::read_dir(&self.data)
            .into_iter()
            .flatten()
            .flatten();
        let kept = files.filter(|file| file.file_name().to_string_lossy().starts_with(KEPT));
        kept.map(|file| file.path().display().to_string()).collect()
    }

    fn delete_kept(&self, place: &str) -> io::Result<()> {
        StoreDirectory::below(Path::new(place)).discard()?;
        std::fs::remove_dir_all(place)
    }

    fn clear(&self) -> io::Result<()> {
        // The record goes last, so that no store is left without it.
        self.discard()?;
        let files = [IDENTITY, served::FILE, BALLAST, NEW_RECORD, RECORD];
        let mut files = self
            .record_dir
            .iter()
            .map(|dir| dir.join(RECORD))
            .chain(files.map(|file| self.data.join(file)));
        files.try_for_each(|file| ignore_missing(std::fs::remove_file(file)))
    }

    fn place(&self) -> String {
        self.store.display().to_string()
    }
}

fn read_record(dir: &Path) -> io::Result<Option<LocalJournalRecord>> {
    let file = dir.join(RECORD);
    match std::fs::read(&file).and_then(|bytes| LocalJournalRecord::decode(&bytes)) {
        Ok(record) => Ok(Some(record)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::new(
            error.kind(),
            format!("{}: {error}", file.display()),
        )),
    }
}

fn write_record(dir: &Path, record: &LocalJournalRecord) -> io::Result<()> {
    // Synced, because the directory may be on a disk, where a power failure could leave an empty
    // file.
    let new = dir.join(NEW_RECORD);
    let mut file = File::create(&new)?;
    file.write_all(&record.encode()?)?;
    file.sync_all()?;
    std::fs::rename(new, dir.join(RECORD))?;
    File::open(dir)?.sync_all()
}

/// Whether this is the data directory of an adapter, or a store that an adapter has set aside.
pub fn is_data_directory(dir: &Path) -> bool {
    dir.join(RECORD).exists()
}

/// Opens the store of a stopped adapter, or one that was set aside, and changes nothing there. No
/// adapter can open the store until the returned one is dropped.
pub fn read_stopped(data_dir: &Path) -> anyhow::Result<(JournalIdentity, Store, MvccState)> {
    let directory = StoreDirectory::below(data_dir);
    let shown = data_dir.display();
    let record = directory
        .record()?
        .with_context(|| format!("{shown} is not the data directory of an adapter"))?;
    // The process may have ended in the middle of `replace`.
    let dir = [&directory.store, &directory.new]
        .into_iter()
        .find(|dir| exists(dir));
    let dir = dir.with_context(|| format!("{shown} holds no store"))?;
    let store =
        Store::rocks_read_only(dir).with_context(|| format!("cannot open the store in {shown}"))?;
    let loaded = store
        .load()
        .with_context(|| format!("cannot read the store in {shown}"))?;
    let (origin, state) = loaded.with_context(|| format!("the store in {shown} is empty"))?;
    ensure!(
        origin.journal == record.identity.key,
        "the store in {shown} is not of the journal that {RECORD} names"
    );
    Ok((record.identity, store, state))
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
    // Delete this file first, so that the remaining files do not count as a store if the process
    // ends half-way.
    ignore_missing(std::fs::remove_file(dir.join(CURRENT)))?;
    ignore_missing(std::fs::remove_dir_all(dir))
}

/// Counts the deletion of a file that does not exist as a success.
fn ignore_missing(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|error| {
        if error.kind() == io::ErrorKind::NotFound {
            Ok(())
        } else {
            Err(error)
        }
    })
}

/// Logs a warning if the data directory is not on tmpfs.
pub fn warn_if_not_in_memory(dir: &Path) {
    if let Some(kind) = journal_service::mounts::file_system_of(dir).filter(|kind| kind != "tmpfs")
    {
        tracing::warn!(
            dir = %dir.display(),
            file_system = %kind,
            "the data directory is not on tmpfs: reads are as slow as its disk, and the store needs no durable disk"
        );
    }
}
