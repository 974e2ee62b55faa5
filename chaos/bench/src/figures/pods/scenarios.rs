//! The runs with pods, and the figures that each gives. Every figure is relative to etcd.

use super::super::Comparison::{self, AtLeast, AtMost};

/// What a run measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Quantity {
    PodRate,
    Cpu,
    IdleCpu,
    P99,
    P999,
    DiskBytes,
    Syncs,
}

impl Quantity {
    pub fn describe(self) -> &'static str {
        match self {
            Quantity::PodRate => "writes of pods a second",
            Quantity::Cpu => "ms of all servers' CPU time for a write",
            Quantity::IdleCpu => "ms of all servers' CPU time in an idle second before that load",
            Quantity::P99 => "p99 of all writes in ms",
            Quantity::P999 => "p99.9 of all writes in ms",
            Quantity::DiskBytes => "bytes to each disk, for each byte",
            Quantity::Syncs => "syncs that reach the disk, for a write",
        }
    }

    /// The decimals with which it is printed.
    pub fn digits(self) -> usize {
        match self {
            Quantity::PodRate => 0,
            Quantity::IdleCpu | Quantity::P99 | Quantity::P999 => 1,
            Quantity::Cpu | Quantity::DiskBytes | Quantity::Syncs => 2,
        }
    }
}

/// How the rounds give one ratio.
#[derive(Debug, Clone, Copy)]
pub enum Summary {
    /// The median of the rounds' ratios.
    Median,
    /// The ratio of each side's lowest value. This is for a tail latency, because a noisy disk can
    /// only raise it.
    BestRun,
    /// The ratio of each side's p99 over the writes of all its runs. This is for background work
    /// that only some runs meet.
    P99OfAllRuns,
}

/// One figure.
pub struct Row {
    pub name: &'static str,
    pub quantity: Quantity,
    pub summary: Summary,
    pub comparison: Comparison,
    pub target: f64,
    /// A related quantity, which the note gives.
    pub noted: Option<Quantity>,
}

pub struct Scenario {
    pub what: &'static str,
    /// The flags of `churn load`.
    pub flags: &'static [&'static str],
    /// The measured time with the default of `--adapter-duration`, which scales it.
    pub seconds: u64,
    pub rows: &'static [Row],
}

/// All that API servers send, with as many pods as the servers take.
const SATURATED: &str = "--pod-clients=64 --lease-rate=40 --event-rate=20 --watch";
/// Kubernetes compacts every five minutes. This interval puts two compactions into a short run.
const COMPACTIONS: &str = "--compact-every=5s";

/// `chaos/peers/churn/compare.go` repeats the loads of large pods, so change both files together.
pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        what: "64 writes of pods of 30 KB in flight, beside leases, events, watches and compactions",
        flags: &["--pod-kb=30", SATURATED, COMPACTIONS],
        seconds: 10,
        rows: &[Row {
            name: "pods_30k_rate",
            quantity: Quantity::PodRate,
            summary: Summary::Median,
            comparison: AtLeast,
            target: 2.0,
            noted: Some(Quantity::Cpu),
        }],
    },
    Scenario {
        what: "64 writes of encrypted pods of 30 KB in flight, beside leases, events, watches and compactions",
        flags: &["--pod-kb=30 --encrypt", SATURATED, COMPACTIONS],
        seconds: 10,
        rows: &[Row {
            name: "pods_encrypted_rate",
            quantity: Quantity::PodRate,
            summary: Summary::Median,
            comparison: AtLeast,
            target: 1.6,
            noted: Some(Quantity::Cpu),
        }],
    },
    // The time fills a store's memtable twice. The pods are encrypted, so that compression cannot
    // hide a flush that stops the log.
    Scenario {
        what: "3.6 MB/s of encrypted pods of 100 KB, beside leases",
        flags: &["--pod-kb=100 --encrypt --pod-rate=40 --lease-rate=30"],
        seconds: 38,
        rows: &[
            Row {
                name: "pods_steady_p999",
                quantity: Quantity::P999,
                summary: Summary::BestRun,
                comparison: AtMost,
                target: 1.1,
                noted: Some(Quantity::P99),
            },
            Row {
                name: "pods_steady_bytes",
                quantity: Quantity::DiskBytes,
                summary: Summary::Median,
                comparison: AtMost,
                target: 1.1,
                noted: None,
            },
        ],
    },
    // Each compaction makes the stores sweep their files.
    Scenario {
        what: "3.6 MB/s of encrypted pods of 100 KB, beside leases and a compaction every 6 s",
        flags: &["--pod-kb=100 --encrypt --pod-rate=40 --lease-rate=30 --compact-every=6s"],
        seconds: 36,
        rows: &[Row {
            name: "pods_swept_p99",
            quantity: Quantity::P99,
            summary: Summary::Median,
            comparison: AtMost,
            target: 1.5,
            noted: Some(Quantity::P999),
        }],
    },
    // Each write has a commit of its own, as in most clusters at most times.
    Scenario {
        what: "100 watched leases and one write of a pod a second",
        flags: &["--pod-kb=10 --pod-rate=1 --lease-rate=100 --watch"],
        seconds: 10,
        rows: &[
            Row {
                name: "quiet_leases_cpu",
                quantity: Quantity::Cpu,
                summary: Summary::Median,
                comparison: AtMost,
                target: 0.85,
                noted: Some(Quantity::Syncs),
            },
            Row {
                name: "quiet_leases_p99",
                quantity: Quantity::P99,
                summary: Summary::P99OfAllRuns,
                comparison: AtMost,
                target: 1.1,
                noted: None,
            },
            Row {
                name: "quiet_idle_cpu",
                quantity: Quantity::IdleCpu,
                summary: Summary::Median,
                comparison: AtMost,
                target: 1.0,
                noted: None,
            },
        ],
    },
];
