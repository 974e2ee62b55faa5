//! Tiers: named cluster sizes for capacity planning. Each sets a default quota, and states the load
//! that it is sized for (its *envelope*).
//!
//! Kubernetes keeps up to ten minutes of history. In each tier, the objects at 1 KiB and ten
//! minutes of churn fit into the bytes. The needs for memory and disk assume values that compress
//! three times. Publish a tier only after its row of `make figures` has passed.

use serde::{Deserialize, Serialize};

/// A named size. Only `bytes` is enforced, as the quota that `default` means, and so for each
/// partition. The other numbers are an envelope, and assume that all partitions together hold
/// `bytes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterSizeTier {
    pub name: &'static str,
    /// The logical size of all versions.
    pub bytes: u64,
    /// Live keys.
    pub objects: u64,
    pub writes_per_second: u64,
    /// The churn: bytes of keys and values that are put in a second. With large pods, a cluster
    /// reaches this limit long before that of the writes.
    pub churn_bytes: u64,
    /// Watchers on one adapter.
    pub watchers: u64,
    /// The memory that an adapter needs, with a store on a tmpfs.
    pub memory_bytes: u64,
    /// The size that the file system of an adapter's store needs.
    pub store_bytes: u64,
    /// The disk space that a journal node needs: three checkpoints, the entries of two intervals,
    /// and a reserve.
    pub disk_bytes: u64,
}

const GIB: u64 = 1 << 30;
const MB: u64 = 1_000_000;

/// All tiers, from the smallest to the largest.
pub const TIERS: &[ClusterSizeTier] = &[
    ClusterSizeTier {
        name: "small",
        bytes: 2 * GIB,
        objects: 500_000,
        writes_per_second: 1_000,
        churn_bytes: 2 * MB,
        watchers: 1_000,
        memory_bytes: 3 * GIB,
        store_bytes: 2 * GIB,
        disk_bytes: 8 * GIB,
    },
    ClusterSizeTier {
        name: "medium",
        bytes: 8 * GIB,
        objects: 2_000_000,
        writes_per_second: 3_000,
        churn_bytes: 8 * MB,
        watchers: 2_000,
        memory_bytes: 7 * GIB,
        store_bytes: 5 * GIB,
        disk_bytes: 24 * GIB,
    },
    ClusterSizeTier {
        name: "large",
        bytes: 16 * GIB,
        objects: 4_000_000,
        writes_per_second: 3_000,
        churn_bytes: 16 * MB,
        watchers: 2_000,
        memory_bytes: 13 * GIB,
        store_bytes: 9 * GIB,
        disk_bytes: 44 * GIB,
    },
];

impl ClusterSizeTier {
    pub fn named(name: &str) -> Option<&'static ClusterSizeTier> {
        TIERS.iter().find(|tier| tier.name == name)
    }

    /// The size that a store's files are expected to have when the tier is full.
    pub fn compressed_bytes(&self) -> u64 {
        self.bytes / 3
    }

    /// Each dimension of the envelope, with the part of it that is used.
    pub fn ratios(&self, usage: &SizeTierUsage) -> [(&'static str, f64); 5] {
        [
            ("bytes", usage.bytes as f64 / self.bytes as f64),
            ("objects", usage.objects as f64 / self.objects as f64),
            (
                "writes",
                usage.writes_per_second / self.writes_per_second as f64,
            ),
            ("churn", usage.churn_bytes / self.churn_bytes as f64),
            ("watchers", usage.watchers as f64 / self.watchers as f64),
        ]
    }
}

/// What a cluster uses of an envelope, as one adapter sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SizeTierUsage {
    pub bytes: u64,
    pub objects: u64,
    /// Changes of keys through all adapters, averaged over the last minute.
    pub writes_per_second: f64,
    /// Bytes that were put in a second, averaged likewise.
    pub churn_bytes: f64,
    pub watchers: u64,
    /// The part of the last minute in which apply was busy. Apply is one thread, so 1 is the limit
    /// in every tier.
    pub apply_busy: f64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_pods_use_up_a_tier_long_before_its_writes() {
        let usage = SizeTierUsage {
            writes_per_second: 100.0,
            churn_bytes: 100.0 * 30e3,
            ..SizeTierUsage::default()
        };
        let ratios = TIERS[0].ratios(&usage);
        assert!(ratios.contains(&("writes", 0.1)) && ratios.contains(&("churn", 1.5)));
    }

    #[test]
    fn objects_and_ten_minutes_of_history_fit_into_each_tier() {
        for tier in TIERS {
            // A value of 1 KiB, its key, and the fixed cost of a version.
            let version_bytes = 1150;
            assert!(tier.writes_per_second * version_bytes < tier.churn_bytes);
            assert!(
                tier.objects * version_bytes + 600 * tier.churn_bytes < tier.bytes,
                "{}",
                tier.name
            );
            assert!(
                tier.bytes / 3 < tier.store_bytes && tier.store_bytes < tier.memory_bytes,
                "{}",
                tier.name
            );
            assert!(
                7 * (tier.bytes / 3) + GIB < tier.disk_bytes,
                "{}",
                tier.name
            );
        }
    }
}
