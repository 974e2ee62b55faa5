//! Limits the processor time of a server, as a container's CPU limit does.

use std::io;

use anyhow::Context;

use crate::cgroup::{Cgroup, Version};
use crate::node::Node;
use crate::server::Server;

/// The kernel grants the quota anew after this many microseconds. This is its default, and
/// Kubernetes' too.
const PERIOD_US: u32 = 100_000;

/// A cgroup with a CPU quota. Dropping it frees its processes from the quota.
#[derive(Debug)]
pub struct CpuQuota(Cgroup);

impl CpuQuota {
    /// Creates an empty cgroup. The error says what this machine lacks.
    pub fn new(millicores: u32) -> anyhow::Result<CpuQuota> {
        CpuQuota::create(millicores)
            .context("a CPU quota needs root, and a writable cgroup with the CPU controller")
    }

    fn create(millicores: u32) -> io::Result<CpuQuota> {
        let quota_us = millicores * (PERIOD_US / 1000);
        let group = Cgroup::create("cpu")?;
        // The weight is high, so that other work on this machine does not take the quota away.
        let settings = match group.version {
            Version::V1 => [("cpu.cfs_quota_us", quota_us), ("cpu.shares", 50_000)],
            Version::V2 => [("cpu.max", quota_us), ("cpu.weight", 5_000)],
        };
        for (name, value) in settings {
            group.set(name, &value.to_string())?;
        }
        Ok(CpuQuota(group))
    }

    /// Puts all processes of the server under the quota. Their future children inherit it.
    pub fn apply_to(&self, server: &Server) -> anyhow::Result<()> {
        self.0.add(server)
    }

    pub fn apply_to_node(&self, node: &Node) -> anyhow::Result<()> {
        self.0.add_node(node)
    }
}
