//! Limits the processor time of a server, as a container's CPU limit does.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::Context;
use tempfile::TempDir;

use crate::server::Server;

/// The hierarchy of the CPU controller under cgroup v1.
const V1: &str = "/sys/fs/cgroup/cpu";
/// The only hierarchy under cgroup v2.
const V2: &str = "/sys/fs/cgroup";
/// The kernel grants the quota anew after this many microseconds. This is its default, and
/// Kubernetes' too.
const PERIOD_US: u32 = 100_000;

/// A cgroup with a CPU quota. Dropping it frees its processes from the quota.
#[derive(Debug)]
pub struct CpuQuota(PathBuf);

impl CpuQuota {
    /// Creates an empty cgroup. The error says what this machine lacks.
    pub fn new(millicores: u32) -> anyhow::Result<CpuQuota> {
        CpuQuota::create(millicores)
            .context("a CPU quota needs root, and a writable cgroup with the CPU controller")
    }

    fn create(millicores: u32) -> io::Result<CpuQuota> {
        let quota_us = millicores * (PERIOD_US / 1000);
        // The weight is high, so that other work on this machine does not take the quota away.
        let (root, settings) = if Path::new(V1).is_dir() {
            (V1, [("cpu.cfs_quota_us", quota_us), ("cpu.shares", 50_000)])
        } else {
            (V2, [("cpu.max", quota_us), ("cpu.weight", 5_000)])
        };
        let quota = CpuQuota(TempDir::with_prefix_in("cpu-quota-", root)?.keep());
        for (name, value) in settings {
            // A missing file must be an error, because the directory is then no such cgroup.
            let mut file = fs::File::options().write(true).open(quota.0.join(name))?;
            file.write_all(value.to_string().as_bytes())?;
        }
        Ok(quota)
    }

    /// Puts all processes of the server under the quota. Their future children inherit it.
    pub fn apply_to(&self, server: &Server) -> anyhow::Result<()> {
        for pid in server.pids() {
            fs::write(self.0.join("cgroup.procs"), pid.to_string())
                .with_context(|| format!("cannot limit a process of {}", server.name()))?;
        }
        Ok(())
    }
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        let pids = fs::read_to_string(self.0.join("cgroup.procs")).unwrap_or_default();
        for pid in pids.lines() {
            // This fails if the process has just ended.
            let _ = fs::write(self.0.with_file_name("cgroup.procs"), pid);
        }
        let _ = fs::remove_dir(&self.0);
    }
}
