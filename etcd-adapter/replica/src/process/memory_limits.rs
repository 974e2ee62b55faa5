//! The memory of the machine, and the limits of this process's cgroups, under cgroup v1 and v2. A
//! container's limit and a systemd unit's `MemoryMax` are such limits.

use std::fs;
use std::path::{Path, PathBuf};

/// Amounts of memory in bytes. `None` means that no limit is known.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SystemMemoryLimits {
    /// The machine's memory, or the tightest limit if that is lower.
    pub total: Option<u64>,
    /// The page cache counts as available, here and below.
    pub available_on_machine: Option<u64>,
    /// What the cgroup of this process and its ancestors still allow.
    pub available_in_cgroups: Option<u64>,
}

impl SystemMemoryLimits {
    pub fn read() -> SystemMemoryLimits {
        SystemMemoryLimits::below(Path::new("/"))
    }

    fn below(root: &Path) -> SystemMemoryLimits {
        let machine = read(&root.join("proc/meminfo"));
        let of_machine = |name| field(&machine, name).map(|kibibytes| kibibytes << 10);
        let cgroups = cgroups(root);
        let limits = cgroups
            .iter()
            .filter_map(|(dir, files)| files.limit_in(dir));
        let available = cgroups
            .iter()
            .filter_map(|(dir, files)| files.available_in(dir));
        SystemMemoryLimits {
            total: limits.chain(of_machine("MemTotal:")).min(),
            available_on_machine: of_machine("MemAvailable:"),
            available_in_cgroups: available.min(),
        }
    }
}

/// How many processes of this process's cgroup the kernel has killed for lack of memory. It counts
/// a kill before it sends the signal, whereas a large process takes a while to end.
pub fn kills() -> u64 {
    kills_below(Path::new("/"))
}

fn kills_below(root: &Path) -> u64 {
    let mut dirs = cgroups(root).into_iter();
    let kills = dirs.find_map(|(dir, files)| field(&read(&dir.join(files.events)), "oom_kill"));
    kills.unwrap_or(0)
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
    fn limit_in(&self, dir: &Path) -> Option<u64> {
        // A file that says `max` sets no limit.
        let limits = self
            .limits
            .iter()
            .filter_map(|name| number(&dir.join(name)));
        limits.min()
    }

    fn available_in(&self, dir: &Path) -> Option<u64> {
        let limit = self.limit_in(dir)?;
        let stat = read(&dir.join("memory.stat"));
        let caches = self.caches.iter().filter_map(|name| field(&stat, name));
        let used = number(&dir.join(self.usage))?.saturating_sub(caches.sum::<u64>());
        Some(limit.saturating_sub(used))
    }
}

/// A file that is missing sets no limit.
fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

fn number(file: &Path) -> Option<u64> {
    read(file).trim().parse().ok()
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
    fn the_tightest_limit_of_unit_slice_and_container_counts() {
        let machine = [("proc/meminfo", "MemTotal: 8 kB\nMemAvailable:   3 kB\n")];
        let unit_in_a_slice = [
            ("proc/self/cgroup", "0::/slice/etcd\n"),
            ("sys/fs/cgroup/slice/etcd/memory.high", "max\n"),
            ("sys/fs/cgroup/slice/etcd/memory.max", "4000\n"),
            ("sys/fs/cgroup/slice/etcd/memory.current", "500\n"),
            ("sys/fs/cgroup/slice/memory.max", "5000\n"),
            ("sys/fs/cgroup/slice/memory.current", "4000\n"),
            ("sys/fs/cgroup/slice/memory.stat", "active_file 2000\n"),
        ];
        let unit_of_v1 = [
            ("proc/self/cgroup", "4:memory:/etcd\n"),
            ("sys/fs/cgroup/memory/etcd/memory.limit_in_bytes", "6000\n"),
            ("sys/fs/cgroup/memory/etcd/memory.usage_in_bytes", "2000\n"),
        ];
        let container_of_v1 = [
            ("proc/self/cgroup", "5:cpu:/pod\n4:memory:/pod/etcd\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "5000\n"),
            ("sys/fs/cgroup/memory/memory.usage_in_bytes", "2500\n"),
        ];
        for (files, total, available_in_cgroups) in [
            (&[][..], 8192, None),
            (&unit_in_a_slice[..], 4000, Some(3000)),
            (&unit_of_v1[..], 6000, Some(4000)),
            (&container_of_v1[..], 5000, Some(2500)),
        ] {
            let root = root_with(&[&machine[..], files].concat());
            let expected = SystemMemoryLimits {
                total: Some(total),
                available_on_machine: Some(3072),
                available_in_cgroups,
            };
            assert_eq!(
                SystemMemoryLimits::below(root.path()),
                expected,
                "{files:?}"
            );
        }
        let unknown = SystemMemoryLimits::below(root_with(&[]).path());
        assert_eq!(unknown, SystemMemoryLimits::default());
    }
}
