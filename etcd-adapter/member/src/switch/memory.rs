//! The memory that a switch needs beside etcd, and the memory that the member has.
//!
//! etcd reads its database through the page cache. The kernel counts that cache as available, but
//! an etcd without it is slow. So the database counts as memory that is in use.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use journal_service::mounts::file_system_of;

use crate::settings::Settings;
use crate::stock::Status;

/// Bytes that must stay available during an attempt.
pub const RESERVE_BYTES: u64 = 64 << 20;
/// Bytes for the node and the jobs, with an empty database.
const PROCESSES_BYTES: u64 = 128 << 20;
/// Bytes for the write buffers of the stores, and for the pieces in flight. A smaller database
/// needs only its own size.
const BUFFERS_BYTES: u64 = 512 << 20;
/// Bytes of the index for one version, with a key as long as those of Kubernetes.
const INDEX_BYTES: u64 = 400;

/// An estimate of the bytes that an attempt needs beside this etcd.
pub fn needed(settings: &Settings, etcd: &Status) -> u64 {
    let store = file_system_of(&settings.config.data_dir);
    let is_in_memory = store.is_some_and(|kind| kind == "tmpfs");
    let store_bytes = if is_in_memory { etcd.bytes_in_use } else { 0 };
    let index_bytes = etcd.versions.saturating_mul(INDEX_BYTES);
    let buffers_bytes = BUFFERS_BYTES.min(etcd.bytes_in_use);
    (RESERVE_BYTES + PROCESSES_BYTES + buffers_bytes + store_bytes).saturating_add(index_bytes)
}

/// Fails unless this many bytes are available beside a database of that size.
pub fn check(needed_bytes: u64, database_bytes: u64) -> anyhow::Result<()> {
    check_below(Path::new("/"), needed_bytes, database_bytes)
}

fn check_below(root: &Path, needed_bytes: u64, database_bytes: u64) -> anyhow::Result<()> {
    let bytes = needed_bytes.saturating_add(database_bytes);
    // The messages have rounded numbers only, because each new text is logged.
    let mebibytes = bytes.div_ceil(64 << 20) * 64;
    let memory = read(&root.join("proc/meminfo"));
    let of_machine = field(&memory, "MemAvailable:").map(|kibibytes| kibibytes << 10);
    ensure!(
        of_machine.is_none_or(|available| available >= bytes),
        "the switch and etcd's database need {mebibytes} MiB of available memory: free some"
    );
    ensure!(
        available_in_cgroups(root).is_none_or(|available| available >= bytes),
        "the switch and etcd's database need {mebibytes} MiB of available memory: raise this member's memory limit"
    );
    Ok(())
}

/// How many processes of this member's cgroup the kernel has killed for lack of memory. It counts
/// a kill before it sends the signal, whereas a large process takes a while to end.
pub fn kills() -> u64 {
    kills_below(Path::new("/"))
}

fn kills_below(root: &Path) -> u64 {
    let mut dirs = cgroups(root).into_iter();
    let kills = dirs.find_map(|(dir, files)| field(&read(&dir.join(files.events)), "oom_kill"));
    kills.unwrap_or(0)
}

/// The bytes that the cgroup of this process and its ancestors still allow. `None` without a limit.
fn available_in_cgroups(root: &Path) -> Option<u64> {
    let dirs = cgroups(root).into_iter();
    dirs.filter_map(|(dir, files)| files.available_in(&dir))
        .min()
}

/// The directory of this process's cgroup, and then those of its ancestors.
fn cgroups(root: &Path) -> Vec<(PathBuf, &'static CgroupFiles)> {
    let lines = read(&root.join("proc/self/cgroup"));
    let mut cgroups = Vec::new();
    for line in lines.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        let (mount, files) = match parts.next() {
            Some("") => ("sys/fs/cgroup", &V2),
            Some("memory") => ("sys/fs/cgroup/memory", &V1),
            _ => continue,
        };
        // A container may see its own cgroup at the mount point, which is the last ancestor.
        let own = Path::new(parts.next().unwrap_or_default().trim_start_matches('/'));
        let dirs = own.ancestors().map(|dir| root.join(mount).join(dir));
        cgroups.extend(dirs.map(|dir| (dir, files)));
    }
    cgroups
}

/// The names in a cgroup's directory.
struct CgroupFiles {
    limits: &'static [&'static str],
    usage: &'static str,
    /// The fields of `memory.stat` that the kernel can reclaim.
    caches: &'static [&'static str],
    /// The file with the field `oom_kill`.
    events: &'static str,
}

const V1: CgroupFiles = CgroupFiles {
    limits: &["memory.limit_in_bytes"],
    usage: "memory.usage_in_bytes",
    caches: &["total_active_file", "total_inactive_file"],
    events: "memory.oom_control",
};
const V2: CgroupFiles = CgroupFiles {
    limits: &["memory.max", "memory.high"],
    usage: "memory.current",
    caches: &["active_file", "inactive_file", "slab_reclaimable"],
    events: "memory.events",
};

impl CgroupFiles {
    fn available_in(&self, dir: &Path) -> Option<u64> {
        // A file that says `max` sets no limit.
        let number = |name: &str| read(&dir.join(name)).trim().parse::<u64>().ok();
        let limit = self.limits.iter().filter_map(|name| number(name)).min()?;
        let stat = read(&dir.join("memory.stat"));
        let caches = self.caches.iter().filter_map(|name| field(&stat, name));
        let used = number(self.usage)?.saturating_sub(caches.sum::<u64>());
        Some(limit.saturating_sub(used))
    }
}

/// A file that is missing sets no limit.
fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

/// The number in the line that begins with this word.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        words.next().filter(|word| *word == name)?;
        words.next()?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn root_with(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    /// Whether a switch fits beside a database of 2000 bytes, on a machine with these files.
    fn fits(files: &[(&str, &str)], needed_bytes: u64) -> bool {
        check_below(root_with(files).path(), needed_bytes, 2000).is_ok()
    }

    #[test]
    fn only_the_kills_in_the_own_cgroup_count() {
        let service = root_with(&[
            ("proc/self/cgroup", "0::/slice/etcd\n"),
            (
                "sys/fs/cgroup/slice/etcd/memory.events",
                "oom 3\noom_kill 1\n",
            ),
            ("sys/fs/cgroup/slice/memory.events", "oom_kill 9\n"),
        ]);
        let container_of_v1 = root_with(&[
            ("proc/self/cgroup", "4:memory:/pod/etcd\n0::/\n"),
            (
                "sys/fs/cgroup/memory/memory.oom_control",
                "oom_kill_disable 0\noom_kill 2\n",
            ),
        ]);
        assert_eq!(kills_below(service.path()), 1);
        assert_eq!(kills_below(container_of_v1.path()), 2);
        assert_eq!(kills_below(root_with(&[]).path()), 0);
    }

    #[test]
    fn the_tightest_limit_counts_and_etcds_file_is_not_free() {
        let machine = [("proc/meminfo", "MemFree: 1 kB\nMemAvailable:   3 kB\n")];
        let service_in_a_slice = [
            ("proc/self/cgroup", "0::/slice/etcd\n"),
            ("sys/fs/cgroup/slice/etcd/memory.max", "max\n"),
            ("sys/fs/cgroup/slice/memory.max", "5000\n"),
            ("sys/fs/cgroup/slice/memory.current", "4000\n"),
            ("sys/fs/cgroup/slice/memory.stat", "active_file 2000\n"),
        ];
        let container_of_v1 = [
            ("proc/self/cgroup", "5:cpu:/pod\n4:memory:/pod/etcd\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "5000\n"),
            ("sys/fs/cgroup/memory/memory.usage_in_bytes", "2500\n"),
        ];
        for (files, available) in [
            (&machine[..], 1072),
            (&service_in_a_slice[..], 1000),
            (&container_of_v1[..], 500),
        ] {
            assert!(fits(files, available), "{files:?}");
            assert!(!fits(files, available + 1), "{files:?}");
        }
        assert!(fits(&[], u64::MAX));
    }
}
