//! The runs with pods, and the figures that each gives. Every figure is relative to etcd.

use std::time::Duration;

use super::super::Comparison::{self, AtLeast, AtMost};
use super::cloud::SYNC;

/// What a run measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Quantity {
    PodRate,
    Cpu,
    P99,
    P999,
    LeaderBytes,
    DiskBytes,
    ListSpeed,
}

impl Quantity {
    pub fn describe(self) -> &'static str {
        match self {
            Quantity::PodRate => "writes of pods a second",
            Quantity::Cpu => "ms of all members' CPU time for a write",
            Quantity::P99 => "p99 of all writes in ms",
            Quantity::P999 => "p99.9 of all writes in ms",
            Quantity::LeaderBytes => "bytes that the leader sends to other members, for each byte",
            Quantity::DiskBytes => "bytes to each disk, for each byte",
            Quantity::ListSpeed => "MB/s of a RangeStream",
        }
    }

    /// The decimals with which it is printed.
    pub fn digits(self) -> usize {
        match self {
            Quantity::PodRate | Quantity::P99 | Quantity::P999 | Quantity::ListSpeed => 0,
            Quantity::Cpu | Quantity::LeaderBytes | Quantity::DiskBytes => 2,
        }
    }
}

/// A figure's name, its quantity, and its target.
pub type Row = (&'static str, Quantity, Comparison, f64);

#[derive(Clone, Copy)]
pub enum Work {
    Load {
        /// The flags of `churn load`.
        flags: &'static [&'static str],
        /// The measured time with the default of `--adapter-duration`, which scales it.
        seconds: u64,
    },
    /// The list with which a watch cache starts.
    Stream,
}

pub struct Scenario {
    pub what: &'static str,
    pub work: Work,
    /// How much longer each sync takes.
    pub sync: Duration,
    pub rows: &'static [Row],
}

/// All that API servers send, with as many pods as the members take.
pub const SATURATED: &str = "--pod-clients=64 --lease-rate=40 --event-rate=20 --watch";
/// Kubernetes compacts every five minutes. This interval puts two compactions into a short run.
const COMPACTIONS: &str = "--compact-every=5s";

pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        what: "64 writes of pods of 30 KB in flight, beside leases, events, watches and compactions",
        work: Work::Load {
            flags: &["--pod-kb=30", SATURATED, COMPACTIONS],
            seconds: 10,
        },
        sync: SYNC,
        rows: &[
            ("pods_30k_rate", Quantity::PodRate, AtLeast, 2.0),
            ("pods_30k_cpu", Quantity::Cpu, AtMost, 0.55),
        ],
    },
    Scenario {
        what: "64 writes of pods of 10 KB in flight, beside leases, events, watches and compactions",
        work: Work::Load {
            flags: &["--pod-kb=10", SATURATED, COMPACTIONS],
            seconds: 10,
        },
        sync: SYNC,
        rows: &[("pods_10k_rate", Quantity::PodRate, AtLeast, 1.5)],
    },
    Scenario {
        what: "64 writes of pods of 100 KB in flight, beside leases, events, watches and compactions",
        work: Work::Load {
            flags: &["--pod-kb=100", SATURATED, COMPACTIONS],
            seconds: 10,
        },
        sync: SYNC,
        rows: &[("pods_100k_rate", Quantity::PodRate, AtLeast, 1.5)],
    },
    Scenario {
        what: "64 writes of encrypted pods of 30 KB in flight, beside leases, events, watches and compactions",
        work: Work::Load {
            flags: &["--pod-kb=30 --encrypt", SATURATED, COMPACTIONS],
            seconds: 10,
        },
        sync: SYNC,
        rows: &[("pods_encrypted_rate", Quantity::PodRate, AtLeast, 1.3)],
    },
    // The time fills a store's memtable twice. The pods are encrypted, so that compression cannot
    // hide a flush that stops the log.
    Scenario {
        what: "3.6 MB/s of encrypted pods of 100 KB, beside leases",
        work: Work::Load {
            flags: &["--pod-kb=100 --encrypt --pod-rate=40 --lease-rate=30"],
            seconds: 38,
        },
        sync: SYNC,
        rows: &[("pods_steady_p999", Quantity::P999, AtMost, 1.0)],
    },
    // The slow syncs leave the processors idle, so the bytes that fit into one commit decide.
    Scenario {
        what: "syncs of 20 ms, 16 writes of pods of 100 KB in flight through one API server, beside leases",
        work: Work::Load {
            flags: &["--pod-kb=100 --pod-clients=16 --one-server --lease-rate=100"],
            seconds: 6,
        },
        sync: Duration::from_millis(20),
        rows: &[("pods_slow_syncs_rate", Quantity::PodRate, AtLeast, 1.2)],
    },
    // Few clients are the harder case for the disk, because a node fills its segments with zeros
    // while its batches are small.
    Scenario {
        what: "4 writes of pods of 30 KB in flight, with compactions",
        work: Work::Load {
            flags: &["--pod-kb=30 --pod-clients=4", COMPACTIONS],
            seconds: 15,
        },
        sync: SYNC,
        rows: &[
            ("pods_bytes_leader", Quantity::LeaderBytes, AtMost, 0.6),
            ("pods_bytes_disk", Quantity::DiskBytes, AtMost, 0.5),
        ],
    },
    Scenario {
        what: "the start of a watch cache, with pods of 30 KB that are only in the store's files",
        work: Work::Stream,
        sync: SYNC,
        rows: &[("pods_stream", Quantity::ListSpeed, AtLeast, 1.0)],
    },
];
