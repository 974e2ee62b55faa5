//! The plan of a run: which figures it measures, and for how long.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;

/// Each load on adapters or of pods begins with this much warm-up time. The warm-up is not measured.
pub(super) const ADAPTER_WARM_UP: Duration = Duration::from_secs(2);

/// What to measure, and how long.
#[derive(Debug, Clone)]
pub struct Plan {
    /// A directory on the disk to be measured.
    pub dir: PathBuf,
    /// The root of the repository. Its scripts build etcd and the other external programs that the
    /// benchmarks run.
    pub repository: PathBuf,
    /// If not empty, measure only the figures whose name begins with one of these prefixes.
    pub only: Vec<String>,
    pub warm_up_s: u64,
    pub duration_s: u64,
    /// How often each comparison is repeated. A repetition is a pair of runs, one for each side.
    /// The median is reported.
    pub pairs: usize,
    /// Number of faults in each failover figure.
    pub kills: usize,
    /// The duration of each load on adapters. There are many such loads, so they have their own
    /// setting, which can be shorter than `duration_s`. It also scales the loads of pods.
    pub adapter_duration_s: u64,
    /// Size of the figures `undelete`, `kwok_*` and `member_switch_*`, and length of `kinds_leases`,
    /// in percent. Less than 100 is for a rehearsal.
    pub large_percent: u32,
}

impl Plan {
    pub(super) fn wants(&self, names: &[&str]) -> bool {
        self.only.is_empty()
            || names
                .iter()
                .any(|name| self.only.iter().any(|only| name.starts_with(only)))
    }

    /// Describes the lengths of the loads.
    pub fn lengths(&self) -> String {
        let Plan {
            pairs,
            warm_up_s,
            duration_s,
            adapter_duration_s,
            ..
        } = self;
        let adapter_warm_up_s = ADAPTER_WARM_UP.as_secs();
        format!(
            "{pairs} pairs, loads of {duration_s} s after a warm-up of {warm_up_s} s, on adapters \
             {adapter_duration_s} s after {adapter_warm_up_s} s"
        )
    }

    /// A fresh directory for one cluster.
    pub(super) fn fresh(&self, name: &str) -> anyhow::Result<tempfile::TempDir> {
        std::fs::create_dir_all(&self.dir)
            .with_context(|| format!("cannot create {}", self.dir.display()))?;
        let prefix = format!("figures-{name}-");
        Ok(tempfile::Builder::new()
            .prefix(&prefix)
            .tempdir_in(&self.dir)?)
    }
}

/// Prints progress, because a run takes hours.
pub(super) fn print_step(line: impl AsRef<str>) {
    eprintln!("==> {}", line.as_ref());
}
