//! Flags that several subcommands share.

use std::path::PathBuf;

use anyhow::Context;
use etcd_recovery::recover;
use etcd_recovery::restore::env;
use etcd_recovery::work::WorkDir;
pub use etcd_server::config::JournalFlags;

#[derive(clap::Args, Clone)]
pub struct WorkDirFlags {
    /// Directory for a temporary copy of the data [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
}

impl WorkDirFlags {
    pub fn begin(&self) -> anyhow::Result<WorkDir> {
        let dir = self.work_dir.clone().unwrap_or_else(std::env::temp_dir);
        WorkDir::below(&dir).with_context(|| {
            format!(
                "cannot write to {}: choose another --work-dir",
                dir.display()
            )
        })
    }

    /// A place for one copy of a state.
    pub fn for_copy(&self) -> anyhow::Result<recover::WorkSpace> {
        let dir = self.begin()?;
        Ok(recover::WorkSpace {
            env: env(dir.path()),
            file: Box::new(tempfile::tempfile_in(dir.path())?),
            guard: Box::new(dir),
        })
    }
}
