//! Node identity: the data directory's node id, its cluster, and the groups that it has opened.
//!
//! The id is a random number drawn when the directory is created. An empty directory is therefore
//! always a new node. Raft needs this, because a node with a wiped disk has forgotten its votes,
//! and could vote twice in one term if it kept its old id. [`NodeIdentity`] owns the node file,
//! which stores the identity; nothing else writes that file. [`forming`] decides how a cluster is
//! formed, `crate::node::forming` sends the messages for that, and [`handshake`] is the metadata of
//! every call between nodes. [`retired`] sets the data of a lost cluster aside.

pub mod fork;
pub mod forming;
pub mod handshake;
mod node_file;
pub mod retired;

use std::fmt;
use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use proto::{JournalId, NodeId};
use tokio::sync::{Mutex, watch};

use crate::process::env::NodeEnv;
pub use node_file::{JoinedCluster, NodeFile, NodeFileError, NodeFileMember, NodeOrigin};

/// The id of a cluster: a random number drawn when the cluster is formed. It never changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u128);

/// Thirty-two hex digits.
impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl FromStr for ClusterId {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        u128::from_str_radix(text, 16).map(ClusterId)
    }
}

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirectoryError {
    #[error("cannot use {path}: {error}")]
    Unusable {
        /// The data directory, or the file or directory in it.
        path: PathBuf,
        #[source]
        error: io::Error,
    },
    #[error("this node has retired, but cannot move its data to {to}: {error}")]
    Retiring {
        to: PathBuf,
        #[source]
        error: io::Error,
    },
    #[error("another process uses the data directory {0}: two nodes must not share one")]
    InUse(PathBuf),
    #[error("{path}: {error}")]
    NodeFile { path: PathBuf, error: NodeFileError },
    #[error(
        "{dir} holds journals but no node file: part of it is lost. Restore it whole. Only if other nodes hold the \
         data, you may empty it: it is then a new node, to be put in the old one's place"
    )]
    NoNodeFile { dir: PathBuf },
    #[error(
        "the node file of {dir} lists journal {group}, but {group_dir} holds no segment (*.seg): part of the disk is \
         lost (a volume that is not mounted?). Bring it back. Only if other nodes hold the data, you may empty the \
         whole directory: it is then a new node, to be put in the old one's place"
    )]
    LostGroup {
        dir: PathBuf,
        group: JournalId,
        group_dir: PathBuf,
    },
}

fn unusable(path: &Path) -> impl FnOnce(io::Error) -> DataDirectoryError {
    move |error| DataDirectoryError::Unusable {
        path: path.to_owned(),
        error,
    }
}

/// An exclusive lock on the data directory.
#[derive(Debug)]
pub struct DirLock(File);

impl DirLock {
    /// Takes the lock, and creates the directory if needed. The lock is released when the process
    /// exits, even after a crash.
    pub fn acquire(dir: &Path) -> Result<DirLock, DataDirectoryError> {
        std::fs::create_dir_all(dir).map_err(unusable(dir))?;
        let path = dir.join("lock");
        // Root's commands lock the directory too, and the node's user could have put a link there.
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .custom_flags(libc::O_NOFOLLOW)
            .open(&path)
            .map_err(unusable(&path))?;
        match file.try_lock() {
            Ok(()) => Ok(DirLock(file)),
            Err(TryLockError::WouldBlock) => Err(DataDirectoryError::InUse(dir.to_owned())),
            Err(TryLockError::Error(error)) => Err(unusable(&path)(error)),
        }
    }
}

impl Drop for DirLock {
    /// Closing the file is not enough, because a child that another thread is just starting has a
    /// copy of it.
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

/// The contents of the node file. All changes to the file go through this handle.
#[derive(Debug, Clone)]
pub struct NodeIdentity(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    env: NodeEnv,
    dir: PathBuf,
    node_id: NodeId,
    /// Held while the file is written, so that changes are made one after the other.
    writing: Arc<Mutex<()>>,
    file: watch::Sender<NodeFile>,
    fork: Option<proto::journal::Fork>,
}

impl NodeIdentity {
    /// Reads the data directory, or creates a new node in an empty one. Blocks.
    pub fn open(env: NodeEnv, dir: &Path) -> Result<NodeIdentity, DataDirectoryError> {
        env.fs.create_dir(dir).map_err(unusable(dir))?;
        let path = dir.join("node");
        let file = match NodeFile::load_and_repair(&*env.fs, &path) {
            Ok(file) => retired::finish(&env, dir, file)?,
            Err(NodeFileError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {
                let groups = dir.join("groups");
                if holds(&env, &groups, |_| true).map_err(unusable(&groups))? {
                    return Err(DataDirectoryError::NoNodeFile {
                        dir: dir.to_owned(),
                    });
                }
                // The mark of a fork concerns data that is not here any more.
                let _ = env.fs.unlink(&dir.join(fork::FILE));
                let file = NodeFile::new(draw_node_id(&env));
                file.store(&*env.fs, &path).map_err(unusable(&path))?;
                file
            }
            Err(NodeFileError::Io(error)) => return Err(unusable(&path)(error)),
            Err(error) => return Err(DataDirectoryError::NodeFile { path, error }),
        };
        for group in file.groups.keys() {
            let group_dir = group_dir(dir, *group);
            // Require a segment, not just any file. A directory whose log is lost may still contain
            // `lost+found` or an unfinished preallocated segment.
            if !holds(&env, &group_dir, journal_log::is_segment).map_err(unusable(&group_dir))? {
                return Err(DataDirectoryError::LostGroup {
                    dir: dir.to_owned(),
                    group: *group,
                    group_dir,
                });
            }
        }
        Ok(NodeIdentity(Arc::new(Inner {
            fork: fork::load(&*env.fs, dir).map_err(unusable(&dir.join(fork::FILE)))?,
            env,
            dir: dir.to_owned(),
            node_id: file.node_id,
            writing: Arc::default(),
            file: watch::Sender::new(file),
        })))
    }

    pub fn node_id(&self) -> NodeId {
        self.0.node_id
    }

    /// The newest feature level that this node knows.
    pub fn level(&self) -> u32 {
        self.0.env.level
    }

    /// How long all members must support a level before it rises by itself.
    pub fn level_wait(&self) -> std::time::Duration {
        self.0.env.level_wait
    }

    /// The cluster, once there is one.
    pub fn cluster(&self) -> Option<JoinedCluster> {
        self.0.file.borrow().cluster.clone()
    }

    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.0
            .file
            .borrow()
            .cluster
            .as_ref()
            .map(|cluster| cluster.id)
    }

    /// Waits until the node belongs to a cluster. Only then can the catalogue's group (`system`) be
    /// opened.
    pub async fn in_cluster(&self) -> JoinedCluster {
        let mut changes = self.0.file.subscribe();
        let file = changes
            .wait_for(|file| file.cluster.is_some())
            .await
            .expect("self holds the sender");
        file.cluster.clone().expect("just waited for")
    }

    /// A copy of the whole file.
    pub fn file(&self) -> NodeFile {
        self.0.file.borrow().clone()
    }

    /// The directory that holds the groups' directories.
    pub fn groups_dir(&self) -> PathBuf {
        self.0.dir.join("groups")
    }

    /// The directory of one group.
    pub fn group_dir(&self, group: JournalId) -> PathBuf {
        group_dir(&self.0.dir, group)
    }

    /// Lists the group in the node file. From then on, a start of the node reports data loss if the
    /// group's directory is missing. So call this after the directory and its first segment are
    /// durable, or a crash could cause a false report. Call it before the group acknowledges
    /// anything, or a real loss could go unnoticed.
    pub async fn note_opened(&self, group: JournalId) -> io::Result<()> {
        self.change(|file| {
            file.groups.entry(group).or_default();
        })
        .await
    }

    /// Removes a deleted group from the node file. Call this before the group's files are unlinked.
    /// In the other order, a crash could leave a listed group without files, which the next start
    /// would report as data loss.
    pub async fn note_closed(&self, group: JournalId) -> io::Result<()> {
        self.change(|file| {
            file.groups.remove(&group);
        })
        .await
    }

    /// Records the last committed members of an opened group.
    pub async fn note_members(
        &self,
        group: JournalId,
        members: Vec<NodeFileMember>,
    ) -> io::Result<()> {
        self.change(|file| {
            if let Some(known) = file.groups.get_mut(&group) {
                *known = members;
            }
        })
        .await
    }

    /// Changes the node file. The change is durable when this returns. After an error this process
    /// keeps the old content, and the disk may hold either version.
    ///
    /// Once the write has begun, it finishes and updates the content in memory even if the caller
    /// is cancelled.
    pub async fn change<T>(&self, change: impl FnOnce(&mut NodeFile) -> T) -> io::Result<T> {
        let writing = self.0.writing.clone().lock_owned().await;
        let mut file = self.file();
        let value = change(&mut file);
        if *self.0.file.borrow() == file {
            return Ok(value);
        }
        let inner = self.0.clone();
        let write = move || {
            let _writing = writing;
            file.store(&*inner.env.fs, &inner.dir.join("node"))?;
            inner.file.send_replace(file);
            io::Result::Ok(())
        };
        self.0.env.blocking(write).await?;
        Ok(value)
    }
}

fn group_dir(dir: &Path, group: JournalId) -> PathBuf {
    dir.join("groups").join(group.to_string())
}

/// Whether the directory has an entry that `is_kind` accepts.
fn holds(env: &NodeEnv, dir: &Path, is_kind: impl Fn(&Path) -> bool) -> io::Result<bool> {
    match env.fs.list(dir) {
        Ok(paths) => Ok(paths.iter().any(|path| is_kind(path))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Draws a random node id other than zero, because zero means "no node" on the wire.
fn draw_node_id(env: &NodeEnv) -> NodeId {
    loop {
        match env.rng.next_u64() {
            0 => continue,
            id => return NodeId(id),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_the_file_that_cannot_be_used() {
        let dir = tempfile::tempdir().unwrap();
        let lock = dir.path().join("lock");
        std::fs::create_dir(&lock).unwrap();
        let error = DirLock::acquire(dir.path()).unwrap_err().to_string();
        assert!(
            error.starts_with(&format!("cannot use {}: ", lock.display())),
            "{error}"
        );
    }
}
