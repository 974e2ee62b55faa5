//! Samples what each server uses, and decides whether that levels off.
//!
//! The level of a period is its 90th percentile, which is near the top of the sawtooth that flushes
//! and checkpoints make, and ignores the peak of one fault. The last quarter of a run is compared
//! with the third, because caches fill and events accumulate during the first hour.
//!
//! Only the spared machine can show a slow leak, so its processes must live through both quarters.
//! The level of another server depends on its last restart, so that server is compared with the
//! highest earlier level in its role.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use local_cluster::procfs;

use super::faults::SPARED;

/// A shorter run gets no verdict, because a quarter of it would not span a cycle of checkpoints.
const JUDGED_FROM: Duration = Duration::from_secs(90 * 60);
/// A level may rise by this percentage, plus the resource's slack.
const RISE_PERCENT: u64 = 10;
const MIB: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource {
    Memory,
    Descriptors,
    Threads,
    Data,
    History,
}

impl Resource {
    pub const ALL: [Resource; 5] = [
        Resource::Memory,
        Resource::Descriptors,
        Resource::Threads,
        Resource::Data,
        Resource::History,
    ];

    pub fn title(self) -> &'static str {
        match self {
            Resource::Memory => "Anonymous memory (MiB)",
            Resource::Descriptors => "File descriptors",
            Resource::Threads => "Threads",
            Resource::Data => "Files without history (MiB)",
            Resource::History => "History (MiB)",
        }
    }

    /// The highest level that passes after this earlier one.
    fn limit(self, earlier: u64) -> u64 {
        let slack = match self {
            Resource::Memory => 8,
            Resource::Descriptors => 4,
            // Pools of threads grow and shrink with the load.
            Resource::Threads => 4,
            // Files come and go in steps of one segment or one memtable.
            Resource::Data | Resource::History => 64,
        };
        earlier + earlier * RISE_PERCENT / 100 + slack
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Member,
    Node,
    Adapter,
}

/// What one server uses at one time, with all its processes.
#[derive(Debug)]
pub struct Sample {
    pub at: Duration,
    pub pids: Vec<u32>,
    /// In the order of [`Resource::ALL`].
    pub values: [u64; 5],
}

impl Sample {
    pub fn take(at: Duration, role: Role, pids: Vec<u32>, dir: &Path) -> Sample {
        let history = match role {
            Role::Member => bytes_in(&dir.join("member/journal/history")),
            Role::Node => bytes_in(&dir.join("history")),
            Role::Adapter => 0,
        };
        let sum = |of: fn(u32) -> u64| pids.iter().copied().map(of).sum::<u64>();
        let values = Resource::ALL.map(|resource| match resource {
            Resource::Memory => sum(|pid| procfs::anonymous_bytes(pid).unwrap_or(0)) / MIB,
            Resource::Descriptors => sum(|pid| procfs::descriptors(pid) as u64),
            Resource::Threads => sum(|pid| procfs::threads(pid).len() as u64),
            Resource::Data => bytes_in(dir).saturating_sub(history) / MIB,
            Resource::History => history / MIB,
        });
        Sample { at, pids, values }
    }

    /// Whether the same supervisor has lost a child since that sample.
    pub fn lacks_a_child_of(&self, earlier: &Sample) -> bool {
        let is_gone = |pid| !self.pids.contains(pid);
        self.pids.first() == earlier.pids.first() && earlier.pids.iter().any(is_gone)
    }

    pub fn value(&self, resource: Resource) -> u64 {
        self.values[resource as usize]
    }
}

/// The bytes that are allocated below `dir`. A file that vanishes meanwhile counts as empty.
fn bytes_in(dir: &Path) -> u64 {
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_in(&entry.path()),
        Ok(metadata) => 512 * metadata.blocks(),
        Err(_) => 0,
    };
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(bytes)
        .sum()
}

/// The samples of each server, by its role and the number of its machine.
pub type Curves = std::collections::BTreeMap<(Role, usize), Vec<Sample>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Passes,
    Grows,
    HiddenByRestart,
    TooShort,
}

impl Verdict {
    pub fn fails(self) -> bool {
        matches!(self, Verdict::Grows | Verdict::HiddenByRestart)
    }

    pub fn text(self) -> &'static str {
        match self {
            Verdict::Passes => "passes",
            Verdict::Grows => "FAILS: it grows",
            Verdict::HiddenByRestart => "FAILS: a spared process has restarted",
            Verdict::TooShort => "none: the run is too short",
        }
    }
}

/// The levels of one resource of one server, in the third and the last quarter.
pub struct Trend {
    pub role: Role,
    pub machine: usize,
    pub resource: Resource,
    pub earlier: u64,
    pub later: u64,
    pub limit: u64,
    pub verdict: Verdict,
}

pub fn trends(curves: &Curves, length: Duration) -> Vec<Trend> {
    let third = length / 2..length * 3 / 4;
    let last = third.end..length;
    let mut trends = Vec::new();
    for resource in Resource::ALL {
        for (&(role, machine), samples) in curves {
            let earlier = level(samples, resource, &third);
            let later = level(samples, resource, &last);
            let base = if machine == SPARED {
                earlier
            } else {
                let peers = curves.iter().filter(|((other, _), _)| *other == role);
                let levels = peers.map(|(_, samples)| level(samples, resource, &third));
                levels.fold(earlier, u64::max)
            };
            let limit = resource.limit(base);
            let verdict = if length < JUDGED_FROM {
                Verdict::TooShort
            } else if later > limit {
                Verdict::Grows
            } else if machine == SPARED && has_restarted(samples, third.start) {
                Verdict::HiddenByRestart
            } else {
                Verdict::Passes
            };
            trends.push(Trend {
                role,
                machine,
                resource,
                earlier,
                later,
                limit,
                verdict,
            });
        }
    }
    trends
}

fn level(samples: &[Sample], resource: Resource, period: &Range<Duration>) -> u64 {
    let within = samples.iter().filter(|sample| period.contains(&sample.at));
    let mut values: Vec<u64> = within.map(|sample| sample.value(resource)).collect();
    values.sort_unstable();
    values.get(values.len() * 9 / 10).copied().unwrap_or(0)
}

fn has_restarted(samples: &[Sample], since: Duration) -> bool {
    let first = samples.iter().find(|sample| sample.at >= since);
    first.map(|sample| &sample.pids) != samples.last().map(|sample| &sample.pids)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Both functions take the minute.
    fn verdict(minutes: u64, memory: fn(u64) -> u64, pid: fn(u64) -> u32) -> Verdict {
        let sample = |minute| Sample {
            at: Duration::from_secs(60 * minute),
            pids: vec![pid(minute)],
            values: [memory(minute), 0, 0, 0, 0],
        };
        let curves = Curves::from([((Role::Member, SPARED), (0..minutes).map(sample).collect())]);
        trends(&curves, Duration::from_secs(60 * minutes))[0].verdict
    }

    #[test]
    fn a_sawtooth_after_a_warm_up_passes() {
        let memory = |minute: u64| 3 * minute.min(50) + 10 * (minute % 7);
        assert_eq!(verdict(120, memory, |_| 1), Verdict::Passes);
    }

    #[test]
    fn a_leak_of_a_mebibyte_a_minute_fails() {
        assert_eq!(verdict(120, |minute| 100 + minute, |_| 1), Verdict::Grows);
    }

    #[test]
    fn neither_a_restart_nor_a_short_run_passes() {
        let pid = |minute| u32::from(minute > 80);
        assert_eq!(verdict(120, |_| 100, pid), Verdict::HiddenByRestart);
        assert_eq!(verdict(20, |_| 100, |_| 1), Verdict::TooShort);
    }
}
