//! Delays the syncs of whole servers, as shared storage does when it is slow or stalls.
//!
//! [`SlowDiskLibrary`](crate::SlowDiskLibrary) cannot do that to stock etcd, because a program in
//! Go loads no library. So each server runs below a launcher that intercepts the system calls.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;

use crate::node::Node;
use crate::server::Server;

const SOURCE: &str = include_str!("../shim/slow_syncs.c");
/// The name of the compiled launcher.
const LAUNCHER: &str = "slow_syncs";

/// Controls the syncs of all servers that were [attached](SlowSyncs::attach).
#[derive(Debug)]
pub struct SlowSyncs(tempfile::TempDir);

impl SlowSyncs {
    /// Compiles and tries the launcher. The error says what this machine lacks.
    pub fn build() -> anyhow::Result<SlowSyncs> {
        let syncs = SlowSyncs(tempfile::tempdir()?);
        let source = syncs.launcher().with_extension("c");
        std::fs::write(&source, SOURCE)?;
        let compiled = Command::new("cc")
            .args(["-O2", "-o"])
            .arg(syncs.launcher())
            .arg(source)
            .status();
        ensure!(
            compiled.is_ok_and(|status| status.success()),
            "slow syncs need a C compiler and the headers of Linux"
        );
        let tried = Command::new(syncs.launcher())
            .arg(syncs.control_file())
            .arg("true")
            .status();
        ensure!(
            tried.is_ok_and(|status| status.success()),
            "slow syncs need Linux 5.19, and the right to install a seccomp listener"
        );
        Ok(syncs)
    }

    /// Runs the server below the launcher, from its next start on.
    pub fn attach(&self, server: &Server) {
        server.settings().launcher = vec![self.launcher(), self.control_file()];
    }

    /// Runs the node below the launcher, from its next start on.
    pub fn attach_node(&self, node: &Node) {
        node.set_launcher(vec![self.launcher(), self.control_file()]);
    }

    /// From now on, each sync takes this much longer. That includes the syncs that already wait, so
    /// a delay of zero ends a stall at once.
    pub fn delay(&self, by: Duration) -> anyhow::Result<()> {
        self.set(&by.as_millis().to_string())
    }

    /// From now on, each sync fails, until [`SlowSyncs::delay`] is called.
    pub(crate) fn fail(&self) -> anyhow::Result<()> {
        self.set("-1")
    }

    fn set(&self, millis: &str) -> anyhow::Result<()> {
        // Replace the file atomically, so that no launcher reads a partly written number.
        let fresh = self.0.path().join("fresh");
        std::fs::write(&fresh, millis)?;
        Ok(std::fs::rename(fresh, self.control_file())?)
    }

    fn launcher(&self) -> PathBuf {
        self.0.path().join(LAUNCHER)
    }

    fn control_file(&self) -> PathBuf {
        self.0.path().join("delay")
    }
}

/// Whether this is the child that the launcher leaves below a server, to hold its syncs.
pub(crate) fn holds_syncs(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/comm"))
        .is_ok_and(|name| name.trim_end() == LAUNCHER)
}
