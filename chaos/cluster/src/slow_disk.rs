//! Simulates a disk that is slow, hangs or fails, on demand. A small library is preloaded into each
//! node, and intercepts the node's `fsync` and `fdatasync` calls.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context;

use super::{Node, Options};

/// Controls the preloaded library through one control file per node process. The library reads its
/// file before every sync, to learn whether to delay or fail the sync.
#[derive(Debug)]
pub struct SlowDiskLibrary(tempfile::TempDir);

impl SlowDiskLibrary {
    /// Compiles the library, and changes `options` so that every node preloads it. `None` if there
    /// is no C compiler.
    pub fn preload(options: &mut Options) -> anyhow::Result<Option<SlowDiskLibrary>> {
        let dir = tempfile::tempdir()?;
        let shim = dir.path().join("slow_disk.so");
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("shim/slow_disk.c");
        let compiled = Command::new("cc")
            .args(["-shared", "-fPIC", "-O2", "-o"])
            .arg(&shim)
            .arg(source)
            .status();
        if !compiled.is_ok_and(|status| status.success()) {
            return Ok(None);
        }
        options
            .environment
            .insert("LD_PRELOAD".into(), shim.display().to_string());
        options
            .environment
            .insert("SLOW_DISK_DIR".into(), dir.path().display().to_string());
        Ok(Some(SlowDiskLibrary(dir)))
    }

    /// From now on, each sync of the node's process takes longer by `by`.
    pub fn slow_down(&self, node: &Node, by: Duration) -> anyhow::Result<()> {
        self.set(node, &by.as_millis().to_string())
    }

    /// From now on, each sync of the node's process fails.
    pub fn fail(&self, node: &Node) -> anyhow::Result<()> {
        self.set(node, "fail")
    }

    pub fn speed_up(&self, node: &Node) -> anyhow::Result<()> {
        Ok(std::fs::remove_file(self.control_file(node)?)?)
    }

    fn set(&self, node: &Node, value: &str) -> anyhow::Result<()> {
        // Replace the file atomically, so that the library never reads a partly written number.
        let fresh = self.0.path().join("fresh");
        std::fs::write(&fresh, value)?;
        Ok(std::fs::rename(fresh, self.control_file(node)?)?)
    }

    fn control_file(&self, node: &Node) -> anyhow::Result<PathBuf> {
        Ok(self.0.path().join(format!(
            "slow-{}",
            node.pid().context("the node is not running")?
        )))
    }
}
