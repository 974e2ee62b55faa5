//! The threads of the nodes: how many serve connections, and a hang of the main thread alone.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::power::succeed;
use crate::procfs;

/// Where the nodes run their connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum NodeThreads {
    /// On two serving threads, so that tests meet on any machine what large machines run.
    #[default]
    Serving,
    /// The product's default, for `make run`, the demo, the figures, and a few tests.
    ByCores,
}

impl NodeThreads {
    /// The environment variable for a node, or for a member that runs one.
    pub fn variable(self) -> Option<(&'static str, &'static str)> {
        match self {
            NodeThreads::Serving => Some(("JOURNAL_SERVING_THREADS", "2")),
            NodeThreads::ByCores => None,
        }
    }
}

/// The number of serving threads in a node's process.
pub fn serving_threads(pid: u32) -> usize {
    let threads = procfs::threads(pid);
    threads
        .iter()
        .filter(|it| it.name == "node-serving")
        .count()
}

/// Hangs the main thread of a node, which runs Raft, while its other threads go on. A preloaded
/// library does that while the process has a control file.
#[derive(Debug)]
pub struct MainThreadHangs(tempfile::TempDir);

impl MainThreadHangs {
    /// Compiles the library.
    pub fn build() -> anyhow::Result<MainThreadHangs> {
        let hangs = MainThreadHangs(tempfile::tempdir()?);
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("shim/hung_main_thread.c");
        let flags = ["-shared", "-fPIC", "-O2", "-o"];
        succeed(
            Command::new("cc")
                .args(flags)
                .arg(hangs.library())
                .arg(source),
        )?;
        Ok(hangs)
    }

    /// The environment that a node or a member needs for [`MainThreadHangs::hang`].
    pub fn variables(&self) -> [(String, String); 2] {
        [
            ("LD_PRELOAD".into(), self.library().display().to_string()),
            ("HANG_DIR".into(), self.0.path().display().to_string()),
        ]
    }

    pub fn hang(&self, pid: u32) -> std::io::Result<()> {
        std::fs::write(self.control_file(pid), "")
    }

    pub fn release(&self, pid: u32) -> std::io::Result<()> {
        std::fs::remove_file(self.control_file(pid))
    }

    fn library(&self) -> PathBuf {
        self.0.path().join("hung_main_thread.so")
    }

    fn control_file(&self, pid: u32) -> PathBuf {
        self.0.path().join(pid.to_string())
    }
}
