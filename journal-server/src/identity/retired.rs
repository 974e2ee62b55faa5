//! Retired directories: the data that a node has set aside. `node/retirement.rs` lists the reasons.
//!
//! `retired/<cluster id>-<node id>` is a whole data directory, so `journal verify` and
//! `journal restore` read it, and nothing here deletes it. The name has the node id, because a node
//! may join a cluster that has recovered, and retire from it again.
//!
//! A node retires in two steps, so that no running log has its files moved:
//!
//! 1. The running node stores a copy of its node file in the retired directory, and ends. This is
//!    the commit point.
//! 2. Each start that finds this copy moves `groups` there, and only then replaces the node file by
//!    that of a new node.
//!
//! So after a crash at any point, the node is either the old one with all its data, or becomes a
//! new one. No node ever runs with the old id but without the old logs, which could make it vote
//! twice in a term.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use journal_log::disk::Fs;
use proto::{JournalId, NodeId, journal as wire};

use super::{
    ClusterId, DataDirectoryError, NodeFile, NodeFileError, NodeIdentity, draw_node_id, fork,
};
use crate::process::env::NodeEnv;

/// The retired directory of this name in the data directory `dir`.
pub fn path(dir: &Path, name: &str) -> PathBuf {
    dir.join("retired").join(name)
}

/// Where this node's data goes when it retires. `None` for a node without a cluster.
fn path_for(dir: &Path, file: &NodeFile) -> Option<PathBuf> {
    Some(path(
        dir,
        &format!("{}-{}", file.cluster.as_ref()?.id, file.node_id),
    ))
}

impl NodeIdentity {
    /// Step 1. `end` gets the result, and must end the process, because even after an error the
    /// next start may retire. Once the write has begun, `end` is called even if the caller is
    /// cancelled.
    pub async fn retire(&self, end: impl FnOnce(io::Result<()>) + Send + 'static) {
        let writing = self.0.writing.clone().lock_owned().await;
        let fs = self.0.env.fs.clone();
        let file = self.file();
        let Some(to) = path_for(&self.0.dir, &file) else {
            return;
        };
        let store = move || {
            let _writing = writing;
            end(fs
                .create_dir(&to)
                .and_then(|()| file.store(&*fs, &to.join("node"))));
        };
        self.0.env.blocking(store).await;
    }
}

/// Step 2, if step 1 was done. Returns the node file to start with. Blocks.
pub(super) fn finish(
    env: &NodeEnv,
    dir: &Path,
    file: NodeFile,
) -> Result<NodeFile, DataDirectoryError> {
    let Some(to) = path_for(dir, &file) else {
        return Ok(file);
    };
    let fs = &*env.fs;
    match fs.open(&to.join("node")) {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(file),
        Err(error) => {
            return Err(DataDirectoryError::Unusable {
                path: to.join("node"),
                error,
            });
        }
    }
    let new = NodeFile::new(draw_node_id(env));
    let steps = || {
        // A process that was killed in step 1 may not have synced its copy of the node file.
        fs.sync_dir(&to)?;
        // An earlier start has done this, or the node never had the file.
        let unless_missing = |done: io::Result<()>| match done {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            done => done,
        };
        unless_missing(fs.rename(&dir.join("groups"), &to.join("groups")))?;
        unless_missing(fs.unlink(&dir.join(fork::FILE)))?;
        fs.sync_dir(&to)?;
        fs.sync_dir(dir)?;
        new.store(fs, &dir.join("node"))
    };
    steps().map_err(|error| DataDirectoryError::Retiring {
        to: to.clone(),
        error,
    })?;
    tracing::warn!(directory = %to.display(), "data retired, starting as a new node");
    Ok(new)
}

/// The retired directories in the data directory `dir`. Blocks.
pub fn list(fs: &dyn Fs, dir: &Path) -> io::Result<Vec<wire::RetiredDirectory>> {
    let paths = match fs.list(&dir.join("retired")) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        paths => paths?,
    };
    let describe = |path: PathBuf| {
        let name = path.file_name()?.to_str()?.to_owned();
        let (cluster, node) = name.split_once('-')?;
        let cluster_id = cluster.parse::<ClusterId>().ok()?.to_string();
        let node_id = node.parse::<NodeId>().ok()?.0;
        let members = match NodeFile::load(fs, &path.join("node")) {
            Ok(file) => members(&file),
            // Step 1 was interrupted, and the node has kept its data.
            Err(NodeFileError::Io(error)) if error.kind() == ErrorKind::NotFound => return None,
            // List the directory anyway, because a recovery must know of every copy.
            Err(_) => None,
        };
        Some(wire::RetiredDirectory {
            name,
            cluster_id,
            node_id,
            members,
        })
    };
    Ok(paths.into_iter().filter_map(describe).collect())
}

/// The members of the catalogue's group, as the node file has them.
pub fn members(file: &NodeFile) -> Option<wire::Members> {
    let committed = file
        .groups
        .get(&JournalId::SYSTEM)
        .filter(|members| !members.is_empty());
    let members = committed.unwrap_or(&file.cluster.as_ref()?.members);
    let nodes = members.iter().map(|it| wire::NamedNode {
        node_id: it.node_id.0,
        name: it.name.clone(),
        address: it.address.clone(),
        kind: it.kind.into(),
    });
    let node_ids = members
        .iter()
        .filter(|it| it.voter)
        .map(|it| it.node_id.0)
        .collect();
    Some(wire::Members {
        nodes: nodes.collect(),
        voters: vec![wire::Voters { node_ids }],
        term: 0,
        end: 0,
    })
}

#[cfg(test)]
mod tests {
    use journal_log::disk::fault::FaultDisk;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;
    use crate::identity::{JoinedCluster, NodeOrigin};
    use crate::process::env::BlockingMode;

    const DIR: &str = "/data";
    const SEGMENT: &str = "groups/0/0000000000000001.seg";

    fn start(disk: &FaultDisk) -> Result<NodeIdentity, DataDirectoryError> {
        NodeIdentity::open(
            NodeEnv {
                blocking_mode: BlockingMode::Tasks,
                ..NodeEnv::production(disk.mount())
            },
            Path::new(DIR),
        )
    }

    /// Starts a node of cluster 7 with one log.
    async fn join(disk: &FaultDisk) -> NodeIdentity {
        let identity = start(disk).unwrap();
        let fs = disk.mount();
        let cluster = JoinedCluster {
            id: ClusterId(7),
            origin: NodeOrigin::Joined,
            list_hash: 0,
            members: Vec::new(),
        };
        identity
            .change(|file| file.cluster = Some(cluster))
            .await
            .unwrap();
        let group = identity.group_dir(JournalId::SYSTEM);
        fs.create_dir(&group).unwrap();
        fs.create(&Path::new(DIR).join(SEGMENT))
            .unwrap()
            .sync()
            .unwrap();
        fs.sync_dir(&group).unwrap();
        identity.note_opened(JournalId::SYSTEM).await.unwrap();
        identity
    }

    /// The first process ends at any disk operation of step 1, and the second at any of step 2.
    /// Each is killed or loses its power.
    #[tokio::test]
    async fn a_crash_at_any_step_leaves_the_old_node_or_a_new_one() {
        let mut kept = 0;
        let mut retired = 0;
        for case in 0..8 * 13 * 16 {
            let first = case % 8;
            let second = case / 8 % 13;
            let ends = case / (8 * 13);
            let disk = FaultDisk::new(case);
            let mut rng = StdRng::seed_from_u64(case);
            let mut end = |is_power_cut: bool| {
                if is_power_cut {
                    disk.crash(&mut rng)
                } else {
                    disk.kill()
                }
            };
            let identity = join(&disk).await;
            let old = identity.file();
            let (confirm, confirmed) = std::sync::mpsc::channel();
            disk.stop_after(first);
            identity
                .retire(move |stored| confirm.send(stored.is_ok()).unwrap())
                .await;
            let confirmed = confirmed.recv().unwrap();
            assert!(confirmed || first < 7, "the cases must cover all of step 1");
            end(ends % 2 == 0);
            disk.stop_after(second);
            let started = start(&disk).map(|identity| identity.file());
            assert!(
                started.is_ok() || second < 12,
                "the cases must cover all of step 2"
            );
            end(ends % 4 < 2);

            let new = start(&disk).unwrap().file();
            let fs = disk.mount();
            let to = path_for(Path::new(DIR), &old).unwrap();
            let has_log = |dir: &Path| fs.open(&dir.join(SEGMENT)).is_ok();
            let listed = list(&*fs, Path::new(DIR)).unwrap();
            assert!(
                started.is_err() || started.is_ok_and(|started| started == new),
                "case {case}"
            );
            if new == old {
                assert!(
                    !confirmed && has_log(Path::new(DIR)) && listed.is_empty(),
                    "case {case}"
                );
                kept += 1;
            } else {
                assert!(
                    new.node_id != old.node_id && new == NodeFile::new(new.node_id),
                    "case {case}"
                );
                assert!(has_log(&to) && !has_log(Path::new(DIR)), "case {case}");
                assert_eq!(
                    NodeFile::load(&*fs, &to.join("node")).unwrap(),
                    old,
                    "case {case}"
                );
                assert_eq!(
                    listed.iter().map(|it| it.node_id).collect::<Vec<_>>(),
                    [old.node_id.0],
                    "case {case}"
                );
                retired += 1;
            }
        }
        assert!(kept > 0 && retired > 0);
    }

    #[tokio::test]
    async fn retiring_twice_from_one_cluster_keeps_both_copies() {
        let disk = FaultDisk::new(1);
        for _ in 0..2 {
            join(&disk).await.retire(|stored| stored.unwrap()).await;
            disk.kill();
        }
        start(&disk).unwrap();
        let fs = disk.mount();
        let dir = Path::new(DIR);
        let listed = list(&*fs, dir).unwrap();
        assert_eq!(
            listed
                .iter()
                .filter(|it| fs.open(&path(dir, &it.name).join(SEGMENT)).is_ok())
                .count(),
            2
        );
    }
}
