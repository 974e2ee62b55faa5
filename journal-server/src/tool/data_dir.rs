//! Access to a node's data directory while the node is stopped.

use std::path::{Path, PathBuf};

use crate::identity::{DirLock, NodeFile};
use anyhow::Context;
use journal_log::OwnerIds;
use journal_log::disk::Fs;
use journal_log::disk::real::RealFs;

use crate::tool::exit::UsageError;

/// An open data directory, locked against other processes.
pub struct DataDir {
    pub dir: PathBuf,
    pub node: NodeFile,
    _lock: DirLock,
}

/// The log of one group in the data directory.
pub struct GroupDir {
    pub ids: OwnerIds,
    pub dir: PathBuf,
    /// Whether the node file lists the group. The directory of a listed group must exist.
    pub listed: bool,
}

impl DataDir {
    pub fn open(dir: &Path) -> anyhow::Result<DataDir> {
        let usage = |text: String| anyhow::Error::from(UsageError(text));
        if !dir.join("node").is_file() {
            let text = format!(
                "{} is not a node's data directory: it has no file `node`",
                dir.display()
            );
            return Err(usage(text));
        }
        let lock = DirLock::acquire(dir)
            .map_err(|error| usage(format!("{error}. Stop the node first")))?;
        let file = dir.join("node");
        let node = NodeFile::load(&RealFs, &file).with_context(|| file.display().to_string())?;
        Ok(DataDir {
            dir: dir.to_owned(),
            node,
            _lock: lock,
        })
    }

    /// All groups that the node file lists or that have a directory. `system` comes first.
    pub fn groups(&self) -> anyhow::Result<Vec<GroupDir>> {
        let Some(cluster) = &self.node.cluster else {
            return Ok(Vec::new());
        };
        let groups = self.dir.join("groups");
        let mut ids: std::collections::BTreeSet<u64> =
            self.node.groups.keys().map(|id| id.0).collect();
        if groups.is_dir() {
            for path in RealFs.list(&groups)? {
                ids.extend(
                    path.file_name()
                        .and_then(|name| name.to_str()?.parse::<u64>().ok()),
                );
            }
        }
        let group = |id: u64| GroupDir {
            ids: OwnerIds {
                cluster: cluster.id.0,
                node: self.node.node_id.0,
                group: id,
            },
            dir: groups.join(id.to_string()),
            listed: self.node.groups.contains_key(&proto::JournalId(id)),
        };
        Ok(ids.into_iter().map(group).collect())
    }
}

/// The display name of a group.
pub fn name(group: u64) -> String {
    match group {
        0 => "system".to_owned(),
        id => format!("journal {id}"),
    }
}
