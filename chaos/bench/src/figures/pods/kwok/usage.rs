//! CPU time, by the kind of process.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::Context;
use local_cluster::kubernetes::Component;
use local_cluster::{Deployment, Server, procfs};

use super::super::super::median;

/// The seconds of CPU time of each kind of process.
pub struct Usage(BTreeMap<String, f64>);

impl Usage {
    pub fn total(&self) -> f64 {
        self.0.values().sum()
    }

    /// The median of each kind.
    pub fn median<'a>(runs: impl Iterator<Item = &'a Usage>) -> Usage {
        let mut values: BTreeMap<String, Vec<f64>> = BTreeMap::new();
        for (kind, seconds) in runs.flat_map(|run| &run.0) {
            values.entry(kind.clone()).or_default().push(*seconds);
        }
        let medians = values.into_iter().map(|(kind, all)| (kind, median(all)));
        Usage(medians.collect())
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let part = |(kind, seconds)| format!("{kind} {seconds:.1}");
        let parts: Vec<String> = self.0.iter().map(part).collect();
        f.write_str(&parts.join(", "))
    }
}

/// Counts the CPU time of some processes, from its creation on.
#[derive(Default)]
pub struct Meter {
    /// The kind of each process, its pid, and the time that it had used at the start.
    processes: Vec<(String, u32, Duration)>,
}

impl Meter {
    pub fn of_servers(servers: &Deployment) -> anyhow::Result<Meter> {
        let mut meter = Meter::default();
        for member in servers.iter() {
            for pid in member.pids() {
                meter.add(kind_of(member, pid), pid)?;
            }
        }
        for pid in servers.nodes().iter().filter_map(|node| node.pid()) {
            meter.add("nodes", pid)?;
        }
        Ok(meter)
    }

    pub fn of_components<'a>(all: impl Iterator<Item = &'a Component>) -> anyhow::Result<Meter> {
        let mut meter = Meter::default();
        for component in all {
            meter.add(component.name(), component.pid())?;
        }
        Ok(meter)
    }

    fn add(&mut self, kind: &str, pid: u32) -> anyhow::Result<()> {
        self.processes.push((kind.into(), pid, used(kind, pid)?));
        Ok(())
    }

    /// Fails if a process has ended, because the time of its successor would be missing.
    pub fn read(&self) -> anyhow::Result<Usage> {
        let mut seconds: BTreeMap<String, f64> = BTreeMap::new();
        for (kind, pid, before) in &self.processes {
            let time = used(kind, *pid)?.saturating_sub(*before);
            *seconds.entry(kind.clone()).or_default() += time.as_secs_f64();
        }
        Ok(Usage(seconds))
    }
}

fn used(kind: &str, pid: u32) -> anyhow::Result<Duration> {
    procfs::processor_time(pid).with_context(|| format!("process {pid} ({kind}) has ended"))
}

fn kind_of(member: &Server, pid: u32) -> &'static str {
    if member.children().is_empty() {
        "etcd"
    } else if member.pid() == Some(pid) {
        "supervisors"
    } else if member.child("node") == Some(pid) {
        "nodes"
    } else if member.child("child") == Some(pid) {
        "adapters"
    } else {
        "others"
    }
}
