//! The file `cluster.json`, which records a cluster's nodes and ports, so that the cluster can
//! restart from its directory.

use std::fs::{File, TryLockError};
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize};

use super::ports::{Ports, local};

const FILE: &str = "cluster.json";
/// The directory itself is not locked, because tools that tests run there lock it.
const LOCK_FILE: &str = "cluster.lock";

/// The content of `cluster.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterLayout {
    /// The version of the file's format.
    pub version: u32,
    pub base_port: u16,
    /// The nodes' `--cluster-token`: a random value that distinguishes this cluster from another
    /// one on the same ports.
    pub token: String,
    pub nodes: Vec<NodeLayout>,
}

/// The name and ports of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLayout {
    pub name: String,
    pub port: u16,
    pub metrics_port: u16,
    /// Whether the node is an initial member. All other nodes are started with `--join`.
    pub is_initial: bool,
    /// Whether the others call the node by its name, instead of its address.
    #[serde(default)]
    pub has_host_name: bool,
}

impl NodeLayout {
    pub fn address(&self) -> SocketAddr {
        local(self.port)
    }

    /// The host and port at which the other nodes and the adapters call it.
    pub fn advertised(&self) -> String {
        if self.has_host_name {
            format!("{}:{}", self.name, self.port)
        } else {
            self.address().to_string()
        }
    }
}

impl ClusterLayout {
    pub fn plan(initial: usize, extra_nodes: usize, ports: &Ports) -> ClusterLayout {
        let nodes = (0..initial + extra_nodes)
            .map(|number| NodeLayout {
                name: format!("n{}", number + 1),
                port: ports.of(number, 0),
                metrics_port: ports.of(number, 1),
                is_initial: number < initial,
                has_host_name: false,
            })
            .collect();
        let token = format!("{:08x}", rand::random::<u32>());
        ClusterLayout {
            version: 1,
            base_port: ports.first(),
            token,
            nodes,
        }
    }

    pub fn load(dir: &Path) -> anyhow::Result<Option<ClusterLayout>> {
        let path = dir.join(FILE);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", path.display()));
            }
        };
        let layout: ClusterLayout = serde_json::from_str(&text)
            .with_context(|| format!("cannot parse {}", path.display()))?;
        if layout.version != 1 {
            bail!(
                "{} has version {}, expected 1",
                path.display(),
                layout.version
            );
        }
        Ok(Some(layout))
    }

    pub fn store(&self, dir: &Path) -> anyhow::Result<()> {
        let text = serde_json::to_string_pretty(self).expect("all map keys are strings");
        let path = dir.join(FILE);
        std::fs::write(&path, text + "\n")
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// The flags of node `number`, except `--data-dir`.
    pub fn flags_of(&self, number: usize) -> Vec<String> {
        let node = &self.nodes[number];
        let mut flags = vec![
            format!("--name={}", node.name),
            format!("--listen={}", node.address()),
            format!("--advertise={}", node.advertised()),
            format!("--metrics-listen={}", local(node.metrics_port)),
        ];
        if node.is_initial {
            let initial = self.nodes.iter().filter(|node| node.is_initial);
            let list: Vec<_> = initial
                .map(|node| format!("{}={}", node.name, node.advertised()))
                .collect();
            flags.push(format!("--initial-cluster={}", list.join(",")));
            flags.push(format!("--cluster-token={}", self.token));
        } else {
            flags.push("--join".into());
        }
        flags
    }
}

/// A lock on a cluster's directory, so that only one process runs the cluster. The kernel releases
/// it when this process ends.
#[derive(Debug)]
pub struct Lock(File);

impl Lock {
    pub fn take(dir: &Path) -> anyhow::Result<Lock> {
        let file = File::create(dir.join(LOCK_FILE))?;
        match file.try_lock() {
            Ok(()) => Ok(Lock(file)),
            Err(TryLockError::WouldBlock) => bail!(
                "the cluster in {} is running already: stop it first, or choose another directory",
                dir.display()
            ),
            Err(TryLockError::Error(error)) => {
                Err(error).with_context(|| format!("cannot lock {}", dir.display()))
            }
        }
    }
}

impl Drop for Lock {
    /// Closing the file is not enough, because a child that another thread is just starting has a
    /// copy of it.
    fn drop(&mut self) {
        let _ = self.0.unlock();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_is_stored_and_loaded() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(ClusterLayout::load(dir.path()).unwrap(), None);
        let layout = ClusterLayout::plan(3, 2, &Ports::at(7400));
        layout.store(dir.path()).unwrap();
        assert_eq!(ClusterLayout::load(dir.path()).unwrap(), Some(layout));
    }

    #[test]
    fn a_joining_node_is_not_an_initial_member() {
        let layout = ClusterLayout::plan(3, 1, &Ports::at(7400));
        let first = layout.flags_of(0).join(" ");
        assert!(
            first.contains(
                "--initial-cluster=n1=127.0.0.1:7400,n2=127.0.0.1:7410,n3=127.0.0.1:7420"
            ),
            "{first}"
        );
        let spare = layout.flags_of(3).join(" ");
        assert!(
            spare.contains("--join") && !spare.contains("--initial-cluster"),
            "{spare}"
        );
    }

    #[test]
    fn a_directory_can_run_only_one_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let held = Lock::take(dir.path()).unwrap();
        assert!(Lock::take(dir.path()).is_err());
        drop(held);
        Lock::take(dir.path()).unwrap();
    }

    #[test]
    fn a_starting_child_does_not_keep_the_directory_locked() {
        let dir = tempfile::tempdir().unwrap();
        let held = Lock::take(dir.path()).unwrap();
        let _copy_of_the_child = held.0.try_clone().unwrap();
        drop(held);
        Lock::take(dir.path()).unwrap();
    }
}
