//! Tiers: named sizes of a cluster, each with its envelope.

/// A named size. Only `bytes` is enforced, as the quota that `default` means. The other numbers are an envelope.
#[derive(Debug, PartialEq, Eq)]
pub struct Tier {
    pub name: &'static str,
    /// The logical size of all versions.
    pub bytes: u64,
    /// Live keys.
    pub objects: u64,
    pub writes_per_second: u64,
    pub watchers: u64,
    /// The memory that an adapter needs, with a store on a tmpfs.
    pub memory_bytes: u64,
    /// The disk space that a journal node needs.
    pub disk_bytes: u64,
}

const GIB: u64 = 1 << 30;

/// All tiers, from the smallest to the largest.
pub const TIERS: &[Tier] = &[
    Tier {
        name: "small",
        bytes: 2 * GIB,
        objects: 500_000,
        writes_per_second: 1_000,
        watchers: 10_000,
        memory_bytes: 4 * GIB,
        disk_bytes: 16 * GIB,
    },
    Tier {
        name: "medium",
        bytes: 8 * GIB,
        objects: 2_000_000,
        writes_per_second: 3_000,
        watchers: 30_000,
        memory_bytes: 8 * GIB,
        disk_bytes: 64 * GIB,
    },
    Tier {
        name: "large",
        bytes: 16 * GIB,
        objects: 10_000_000,
        writes_per_second: 10_000,
        watchers: 100_000,
        memory_bytes: 16 * GIB,
        disk_bytes: 128 * GIB,
    },
];

impl Tier {
    pub fn named(name: &str) -> Option<&'static Tier> {
        TIERS.iter().find(|tier| tier.name == name)
    }
}
