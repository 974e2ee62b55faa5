//! A member's data directory: its layout, its lock, its state, and the guard file.
//!
//! All files are below `member/`, because operators and kubeadm wipe, copy and replace that
//! directory:
//!
//! ```text
//! member/snap            the guard file: a regular file where etcd needs a directory, so that stock etcd exits
//! member/member.json     the record: how this member came to its journal
//! member/access.json     the addresses and the certificates' paths, for the commands
//! member/peer-tls        for each member's address, whether its peer URLs demand TLS
//! member/has-users       whether authentication is enabled
//! member/switch-status   what `/readyz?verbose` says about a switch, for `etcd status`
//! member/journal/        the node's data directory (WAL-DIR/journal with --wal-dir)
//! member/adapter/        the adapter's store (or ETCD_STORE_DIR)
//! member/snap.etcd/      etcd's `snap` directory, while the guard file has its place
//! member/etcd-before/    etcd's files after a switch, as a data directory of their own
//! ```
//!
//! All functions block, and every change is durable when its function returns.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use etcd_server::config;
use journal_log::disk::real::RealFs;
use journal_server::config::SpaceThreshold;
use journal_server::identity::{NodeFile, NodeFileError};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::settings::{MemberSettings, address_of};

const GUARD_FILE: &str = "snap";
/// etcd's `snap` directory while the guard file is set.
pub const ETCD_SNAP: &str = "snap.etcd";
const RECORD: &str = "member.json";
pub const ACCESS: &str = "access.json";
pub const SWITCH_STATUS: &str = "switch-status";
const PEER_TLS: &str = "peer-tls";
const HAS_USERS: &str = "has-users";

const GUARD_TEXT: &str = "\
This member keeps its data in a journal, which stock etcd cannot read. This file has the place of etcd's directory
`snap`, so that stock etcd exits here, instead of serving an empty or outdated cluster. Do not delete it.
To go back to stock etcd, run the program that wrote this file on all members, with ETCD_ENGINE=etcd.
";

/// How often the lock is tried, because the previous process may be about to exit.
const LOCK_TRIES: u32 = 30;
const LOCK_RETRY_EVERY: Duration = Duration::from_millis(100);
/// Upper limit in bytes for the free space that a member's node demands. It is a quarter of
/// `journal-server`'s default, as the node's segments are.
const SPACE_LOW_MAX: u64 = 256 << 20;

/// What a directory holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DirectoryState {
    Empty,
    /// The files of a stock etcd member.
    Etcd,
    /// The guard file without a record: a switch to the journal was interrupted, and may have been
    /// decided either way.
    Guarded,
    /// The member belongs to a journal, or is about to form one. The guard file may be missing.
    Journal(MemberOriginRecord),
}

/// How a member came to its journal. Writing the record commits the directory to the journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberOriginRecord {
    pub origin: MemberOrigin,
    /// `None` for a member without a node.
    pub node: Option<NodePlan>,
    /// The node's id, once the member relies on that node. Another id, or none, then means that
    /// data is lost.
    pub node_id: Option<u64>,
    /// The peer URLs of the other members at the beginning.
    pub peers: Vec<String>,
    /// The last start had `--force-new-cluster`, so the flag must not act again.
    pub was_forced: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberOrigin {
    /// The member forms a new cluster. Only in this state may it create the journal.
    Forming,
    Formed,
    /// The member came to a cluster that existed: by joining it, or by a switch.
    Joined,
    /// `--force-new-cluster` is under way. The old node's directory is kept under this name, beside
    /// the new one.
    Forcing(String),
}

/// How a member's node starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodePlan {
    /// The node's first address (`host:port`), after which it is named.
    pub address: String,
    /// The addresses of all nodes that form the cluster, with this one. If empty, the node waits
    /// until it is added.
    pub forms_with: Vec<String>,
    /// Only nodes with the same token form a cluster.
    pub token: String,
}

impl MemberOriginRecord {
    pub fn new(
        origin: MemberOrigin,
        node: Option<NodePlan>,
        peers: Vec<String>,
    ) -> MemberOriginRecord {
        MemberOriginRecord {
            origin,
            node,
            node_id: None,
            peers,
            was_forced: false,
        }
    }
}

/// The paths of a data directory.
#[derive(Debug, Clone)]
pub struct MemberDirectory {
    /// `--data-dir`.
    pub root: PathBuf,
    pub member: PathBuf,
    /// etcd's write-ahead log: `--wal-dir`, or `member/wal`.
    pub wal: PathBuf,
    /// The node's data directory.
    pub node: PathBuf,
}

impl MemberDirectory {
    pub fn of(settings: &MemberSettings) -> MemberDirectory {
        let member = settings.data_dir.join("member");
        MemberDirectory {
            root: settings.data_dir.clone(),
            wal: settings
                .wal_dir
                .clone()
                .unwrap_or_else(|| member.join("wal")),
            node: settings.wal_dir.as_ref().unwrap_or(&member).join("journal"),
            member,
        }
    }

    /// Creates the directory if needed, and locks it until the returned file is closed. The lock is
    /// on the directory itself, so it leaves no file, and still holds if `member/` is replaced.
    pub fn lock(&self) -> anyhow::Result<File> {
        let unusable = || format!("cannot use the data directory {}", self.root.display());
        let file = create_dir(&self.root)
            .and_then(|()| File::open(&self.root))
            .with_context(unusable)?;
        for _ in 0..LOCK_TRIES {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_RETRY_EVERY),
                Err(TryLockError::Error(error)) => return Err(error).with_context(unusable),
            }
        }
        bail!(
            "another process uses the data directory {}: two members must not share one",
            self.root.display()
        )
    }

    /// Finds out what the directory holds. Fails if it holds two branches.
    pub fn state(&self) -> anyhow::Result<DirectoryState> {
        let is_guarded = self.is_guarded();
        let has_etcd =
            !is_guarded && (self.member.join("snap/db").exists() || !self.wal_files()?.is_empty());
        Ok(match self.read::<MemberOriginRecord>(RECORD)? {
            Some(_) if has_etcd => bail!(
                "{} holds both etcd's data and a journal that replaced it: move one away (etcd's are member/snap and \
                 the *.wal files in {}). The journal is the newer one, unless you are \
                 restoring a backup. Nothing was changed",
                self.root.display(),
                self.wal.display()
            ),
            Some(record) => DirectoryState::Journal(record),
            None if is_guarded => DirectoryState::Guarded,
            None if has_etcd => DirectoryState::Etcd,
            None => DirectoryState::Empty,
        })
    }

    pub fn keep_record(&self, record: &MemberOriginRecord) -> anyhow::Result<()> {
        self.write(RECORD, record)
    }

    pub fn remove_record(&self) -> anyhow::Result<()> {
        self.remove(ACCESS)?;
        self.remove(PEER_TLS)?;
        self.remove(HAS_USERS)?;
        self.remove(RECORD)
    }

    /// For each address in the member list, whether all its peer URLs have TLS. Empty if the file
    /// cannot be read.
    pub fn peer_tls(&self) -> BTreeMap<String, bool> {
        self.read(PEER_TLS).ok().flatten().unwrap_or_default()
    }

    /// Records which of the members' peer URLs have TLS. A directory that was emptied stays empty.
    pub fn keep_peer_tls(&self, urls: &[String]) -> anyhow::Result<()> {
        let mut listed = BTreeMap::new();
        for url in urls.iter().filter_map(|url| config::url(url).ok()) {
            if let Ok(address) = address_of(&url) {
                *listed.entry(address).or_insert(true) &= url.tls;
            }
        }
        if listed == self.peer_tls() || !self.member.join(RECORD).exists() {
            return Ok(());
        }
        self.write(PEER_TLS, &listed)
    }

    /// The record, if the member is on the journal.
    pub fn record(&self) -> Option<MemberOriginRecord> {
        self.read(RECORD).ok().flatten()
    }

    /// Whether authentication is enabled. `None` until the adapter has read the journal for the
    /// first time.
    pub fn has_users(&self) -> Option<bool> {
        // A file that cannot be read must not open the peer port.
        self.read(HAS_USERS).unwrap_or(Some(true))
    }

    /// A directory that was emptied stays empty.
    pub fn keep_has_users(&self, has_users: bool) -> anyhow::Result<()> {
        if self.has_users() == Some(has_users) || !self.member.join(RECORD).exists() {
            return Ok(());
        }
        self.write(HAS_USERS, &has_users)
    }

    /// Replaces or deletes the status of a switch. This change is not durable, because each start
    /// repeats it. A directory that was emptied stays empty.
    pub fn keep_switch_status(&self, text: Option<&str>) -> io::Result<()> {
        let path = self.member.join(SWITCH_STATUS);
        let Some(text) = text else {
            return fs::remove_file(path);
        };
        let new = path.with_extension("new");
        fs::write(&new, text)?;
        fs::rename(new, path)
    }

    /// Reads the JSON file `member/NAME`. `None` if there is no such file.
    pub fn read<T: DeserializeOwned>(&self, name: &str) -> anyhow::Result<Option<T>> {
        let path = self.member.join(name);
        let read = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
        };
        read.map(Some)
            .with_context(|| format!("cannot read {}", path.display()))
    }

    /// Replaces the JSON file `member/NAME` atomically.
    pub fn write(&self, name: &str, value: &impl Serialize) -> anyhow::Result<()> {
        self.write_text(name, &(serde_json::to_string_pretty(value)? + "\n"))
    }

    /// Replaces the file `member/NAME` atomically.
    pub fn write_text(&self, name: &str, text: &str) -> anyhow::Result<()> {
        let path = self.member.join(name);
        let new = self.member.join(format!("{name}.new"));
        let written = || {
            create_dir(&self.member)?;
            let mut file = File::options()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&new)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            rename(&new, &path)
        };
        written().with_context(|| format!("cannot write {}", path.display()))
    }

    /// Deletes the file `member/NAME`, if it is there.
    pub fn remove(&self, name: &str) -> anyhow::Result<()> {
        let path = self.member.join(name);
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed
                .and_then(|()| sync(&self.member))
                .with_context(|| format!("cannot delete {}", path.display())),
        }
    }

    /// The node's identity. `None` if the node has never run.
    pub fn node_file(&self) -> anyhow::Result<Option<NodeFile>> {
        let path = self.node.join("node");
        match NodeFile::load(&RealFs, &path) {
            Err(NodeFileError::Io(error)) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            loaded => loaded
                .map(Some)
                .with_context(|| format!("cannot read {}", path.display())),
        }
    }

    pub fn is_guarded(&self) -> bool {
        self.member.join(GUARD_FILE).is_file()
    }

    /// Sets the guard file, with `note` as its last line. etcd's `snap` directory, if there is one,
    /// becomes [`ETCD_SNAP`] in the same step. So there is no moment at which stock etcd finds
    /// neither, and would begin an empty cluster.
    pub fn set_guard_file(&self, note: &str) -> anyhow::Result<()> {
        let text = format!("{GUARD_TEXT}{note}\n");
        if !self.member.join(GUARD_FILE).is_dir() {
            return self.write_text(GUARD_FILE, &text);
        }
        // This fails if a directory has that name, so no older copy of etcd's files is overwritten.
        self.write_text(ETCD_SNAP, &text)?;
        self.exchange()
    }

    /// Gives the guard file's place to the directory [`ETCD_SNAP`], in one step. Without that
    /// directory, deletes the guard file. Can be repeated.
    pub fn remove_guard_file(&self) -> anyhow::Result<()> {
        let other = self.member.join(ETCD_SNAP);
        if self.is_guarded() {
            if other.is_dir() {
                self.exchange()?
            } else {
                self.remove(GUARD_FILE)?
            }
        }
        if other.is_file() {
            self.remove(ETCD_SNAP)
        } else {
            Ok(())
        }
    }

    fn exchange(&self) -> anyhow::Result<()> {
        let guard_file = self.member.join(GUARD_FILE);
        let other = self.member.join(ETCD_SNAP);
        let exchanged = renameat_with(CWD, &guard_file, CWD, &other, RenameFlags::EXCHANGE)
            .map_err(io::Error::from);
        let synced = exchanged.and_then(|()| sync(&self.member));
        synced.with_context(|| {
            format!(
                "cannot exchange {} and {}",
                guard_file.display(),
                other.display()
            )
        })
    }

    /// Moves etcd's files out of a guarded directory, into `member/etcd-before`, or
    /// `member/etcd-before.2` and so on if that is taken. With `--wal-dir`, the log moves into a
    /// directory of that name there. Can be repeated.
    pub fn keep_etcd_files(&self) -> anyhow::Result<()> {
        let snap = self.member.join(ETCD_SNAP);
        if !snap.is_dir() {
            return Ok(());
        }
        // `snap` moves last, so a repetition chooses the same name.
        let name = free_name("etcd-before", |name| {
            self.member.join(name).join("member/snap").exists()
        });
        let kept = self.member.join(&name).join("member");
        let moved = || {
            create_dir(&kept)?;
            if self.wal != self.member.join("wal") {
                create_dir(&self.wal.join(&name))?;
                for file in self.wal_files()? {
                    rename(&self.wal.join(&file), &self.wal.join(&name).join(&file))?;
                }
            } else if self.wal.exists() {
                rename(&self.wal, &kept.join("wal"))?;
            }
            rename(&snap, &kept.join("snap"))
        };
        moved().with_context(|| format!("cannot move etcd's files to {}", kept.display()))
    }

    /// The names of the files of etcd's write-ahead log.
    fn wal_files(&self) -> io::Result<Vec<PathBuf>> {
        let files = match fs::read_dir(&self.wal) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            files => files?,
        };
        let names: io::Result<Vec<PathBuf>> =
            files.map(|file| Ok(file?.file_name().into())).collect();
        Ok(names?
            .into_iter()
            .filter(|name| name.extension().is_some_and(|it| it == "wal"))
            .collect())
    }
}

/// The free space below which a member's node refuses ordinary entries, on a disk of this size in
/// bytes. It is at most a tenth of the disk, because etcd often runs on small volumes.
pub fn space_low(total: u64) -> SpaceThreshold {
    SpaceThreshold::Bytes(SPACE_LOW_MAX.min(total / 10))
}

/// The first of `NAME`, `NAME.2`, `NAME.3` and so on that is not taken.
pub fn free_name(name: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let mut free = name.to_owned();
    let mut number = 1;
    while is_taken(&free) {
        number += 1;
        free = format!("{name}.{number}");
    }
    free
}

/// Creates a private directory and its parents, durably.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    create_dir(parent(dir))?;
    DirBuilder::new().mode(0o700).create(dir)?;
    sync(parent(dir))
}

/// Renames durably.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync(parent(to))?;
    if parent(from) == parent(to) {
        Ok(())
    } else {
        sync(parent(from))
    }
}

fn parent(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::tests::load;

    fn add_etcd_files(directory: &MemberDirectory, content: &str) {
        for file in [
            directory.member.join("snap/db"),
            directory.wal.join("0.wal"),
        ] {
            create_dir(parent(&file)).unwrap();
            fs::write(file, content).unwrap();
        }
    }

    fn empty(dir: &Path, more: &str) -> MemberDirectory {
        let flags = format!("--data-dir=DIR/data {more}").replace("DIR", dir.to_str().unwrap());
        let directory = MemberDirectory::of(&load(&flags, &[]).unwrap());
        assert_eq!(directory.state().unwrap(), DirectoryState::Empty);
        directory
    }

    #[test]
    fn removing_the_guard_file_gives_etcd_its_directory_back() {
        let dir = tempfile::tempdir().unwrap();
        let directory = empty(dir.path(), "");
        add_etcd_files(&directory, "data");
        for _ in 0..2 {
            directory.set_guard_file("note").unwrap();
            assert_eq!(directory.state().unwrap(), DirectoryState::Guarded);
        }
        for _ in 0..2 {
            directory.remove_guard_file().unwrap();
            assert_eq!(directory.state().unwrap(), DirectoryState::Etcd);
        }
        assert_eq!(
            fs::read_to_string(directory.member.join("snap/db")).unwrap(),
            "data"
        );
        assert!(!directory.member.join(ETCD_SNAP).exists());
    }

    #[test]
    fn etcds_files_of_each_switch_are_kept() {
        for (flag, wal) in [
            ("", "data/member/etcd-before/member/wal"),
            ("--wal-dir=DIR/wal", "wal/etcd-before"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let directory = empty(dir.path(), flag);
            for content in ["first", "second"] {
                directory.remove_guard_file().unwrap();
                add_etcd_files(&directory, content);
                directory.set_guard_file("").unwrap();
                directory.keep_etcd_files().unwrap();
                directory.keep_etcd_files().unwrap();
            }
            let read = |path: &str| fs::read_to_string(dir.path().join(path)).unwrap();
            assert_eq!(read("data/member/etcd-before/member/snap/db"), "first");
            assert_eq!(read("data/member/etcd-before.2/member/snap/db"), "second");
            assert_eq!(read(&format!("{wal}/0.wal")), "first");
            assert!(directory.wal_files().unwrap().is_empty());
        }
    }

    #[test]
    fn etcds_data_beside_a_journal_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let directory = empty(dir.path(), "");
        let record = MemberOriginRecord::new(MemberOrigin::Formed, None, Vec::new());
        directory.keep_record(&record).unwrap();
        assert_eq!(directory.state().unwrap(), DirectoryState::Journal(record));
        add_etcd_files(&directory, "data");
        assert!(
            directory
                .state()
                .unwrap_err()
                .to_string()
                .contains("holds both etcd's data and a journal")
        );
    }

    /// The member would drop the field when it writes the record again.
    #[test]
    fn a_record_with_an_unknown_field_is_refused() {
        let record = MemberOriginRecord::new(MemberOrigin::Formed, None, Vec::new());
        let mut json = serde_json::to_value(record).unwrap();
        json["later"] = true.into();
        assert!(serde_json::from_value::<MemberOriginRecord>(json).is_err());
    }
}
