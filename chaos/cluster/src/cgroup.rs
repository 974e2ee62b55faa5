//! The cgroups with which the test bed limits a server.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::Context;
use tempfile::TempDir;

use crate::node::Node;
use crate::server::Server;

/// Under cgroup v2 this is the only hierarchy. Under v1 it has one for each controller.
const ROOT: &str = "/sys/fs/cgroup";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Version {
    V1,
    V2,
}

/// A cgroup of the test bed. Dropping it frees its processes, and removes it.
#[derive(Debug)]
pub struct Cgroup {
    dir: PathBuf,
    pub version: Version,
}

impl Cgroup {
    /// Creates an empty cgroup. `controller` is the name of its controller under v1.
    pub fn create(controller: &str) -> io::Result<Cgroup> {
        let hierarchy = Path::new(ROOT).join(controller);
        let (parent, version) = if hierarchy.is_dir() {
            (hierarchy, Version::V1)
        } else {
            (PathBuf::from(ROOT), Version::V2)
        };
        let dir = TempDir::with_prefix_in("local-cluster-", parent)?.keep();
        Ok(Cgroup { dir, version })
    }

    pub fn set(&self, name: &str, value: &str) -> io::Result<()> {
        // A missing file must be an error, because the directory is then no such cgroup.
        let mut file = fs::File::options().write(true).open(self.dir.join(name))?;
        file.write_all(value.as_bytes())
    }

    pub fn read(&self, name: &str) -> io::Result<String> {
        fs::read_to_string(self.dir.join(name))
    }

    /// Moves all processes of the server into the cgroup. Their future children inherit it.
    pub fn add(&self, server: &Server) -> anyhow::Result<()> {
        for pid in server.pids() {
            self.add_process(pid, server.name())?;
        }
        Ok(())
    }

    pub fn add_node(&self, node: &Node) -> anyhow::Result<()> {
        let pid = node.pid().context("the node is not running")?;
        self.add_process(pid, node.name())
    }

    fn add_process(&self, pid: u32, name: &str) -> anyhow::Result<()> {
        self.set("cgroup.procs", &pid.to_string())
            .with_context(|| format!("cannot limit a process of {name}"))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let pids = self.read("cgroup.procs").unwrap_or_default();
        for pid in pids.lines() {
            // This fails if the process has just ended.
            let _ = fs::write(self.dir.with_file_name("cgroup.procs"), pid);
        }
        let _ = fs::remove_dir(&self.dir);
    }
}
