//! Limits the bytes a second that a server writes to its disk, as a cloud's volume does.
//!
//! The kernel serves the writes in the order of their arrival, and allows bursts of about a tenth of
//! a second. Under cgroup v1, it neither limits nor counts pages that it writes back in the
//! background. That matters little for servers that sync what they write.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use anyhow::Context;
use rustix::fs::{major, minor};

use crate::cgroup::{Cgroup, Version};
use crate::node::Node;
use crate::server::Server;

/// A cgroup with a limit on one disk. Dropping it frees its processes from the limit.
#[derive(Debug)]
pub struct DiskLimit {
    group: Cgroup,
    /// The disk, as `MAJOR:MINOR`.
    device: String,
}

impl DiskLimit {
    /// Creates an empty cgroup with a limit on the disk of `dir`. The error says what this machine
    /// lacks.
    pub fn new(dir: &Path, bytes_per_second: u64) -> anyhow::Result<DiskLimit> {
        let device = device_of(dir)
            .with_context(|| format!("a disk limit needs {} on a block device", dir.display()))?;
        DiskLimit::create(device, bytes_per_second)
            .context("a disk limit needs root, and a writable cgroup with the I/O controller")
    }

    fn create(device: String, bytes_per_second: u64) -> io::Result<DiskLimit> {
        let group = Cgroup::create("blkio")?;
        let (name, key) = match group.version {
            Version::V1 => ("blkio.throttle.write_bps_device", ""),
            Version::V2 => ("io.max", "wbps="),
        };
        group.set(name, &format!("{device} {key}{bytes_per_second}"))?;
        Ok(DiskLimit { group, device })
    }

    /// Puts all processes of the server under the limit. Their future children inherit it.
    pub fn apply_to(&self, server: &Server) -> anyhow::Result<()> {
        self.group.add(server)
    }

    pub fn apply_to_node(&self, node: &Node) -> anyhow::Result<()> {
        self.group.add_node(node)
    }

    /// How often the whole disk has flushed its cache, for any process of this machine.
    pub fn device_flushes(&self) -> anyhow::Result<u64> {
        let counters = fs::read_to_string(format!("/sys/dev/block/{}/stat", self.device))?;
        let flushes = counters.split_whitespace().nth(15);
        Ok(flushes.context("this kernel counts no flushes")?.parse()?)
    }

    /// The bytes that the processes have written to the disk under this limit.
    pub fn written_bytes(&self) -> anyhow::Result<u64> {
        let name = match self.group.version {
            Version::V1 => "blkio.throttle.io_service_bytes",
            Version::V2 => "io.stat",
        };
        let counters = self.group.read(name)?;
        written_to(&self.device, &counters)
            .with_context(|| format!("{name} counts no writes to {}", self.device))
    }
}

/// The whole disk that holds `dir`, because the kernel limits no single partition.
fn device_of(dir: &Path) -> io::Result<String> {
    let id = fs::metadata(dir)?.dev();
    let device = Path::new("/sys/dev/block").join(format!("{}:{}", major(id), minor(id)));
    let numbers = if device.join("partition").exists() {
        device.join("../dev")
    } else {
        device.join("dev")
    };
    Ok(fs::read_to_string(numbers)?.trim_end().to_owned())
}

/// Reads the counters of either version of cgroups.
fn written_to(device: &str, counters: &str) -> Option<u64> {
    counters.lines().find_map(|line| {
        let counts = line.strip_prefix(device)?.strip_prefix(' ')?;
        let (_, bytes) = counts
            .split_once("Write ")
            .or_else(|| counts.split_once("wbytes="))?;
        bytes.split(' ').next()?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_to_the_limited_disk_are_counted() {
        let v1 = "8:16 Write 1\n8:1 Read 2\n8:1 Write 3\n8:1 Discard 4\nTotal 10\n";
        let v2 = "8:16 rbytes=0 wbytes=1 rios=0\n8:1 rbytes=2 wbytes=3 rios=1\n";
        for counters in [v1, v2] {
            assert_eq!(written_to("8:1", counters), Some(3));
            assert_eq!(written_to("8:0", counters), None);
        }
    }
}
