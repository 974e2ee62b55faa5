//! Partitions: named sets of key prefixes, each with its own quota, inside the one journal and
//! revision order.
//!
//! The [`PartitionTable`] that defines them is the value of the ordinary key [`TABLE_KEY`]. Apply
//! never reads it. Only admission does, before a command is proposed, so the rules can change
//! without changing a replay (ADR 33). A store without that key has the built-in table if it holds
//! a Kubernetes cluster or has a kind's label, and otherwise no partitions.
//!
//! A [`PartitionsHandle`] gives the [`PartitionTableInForce`], with each [`Partition`]'s quota,
//! size and counters. [`PartitionRefresher`] keeps it up to date. [`QuotaAdmission`] has the rules,
//! which `api/quota.rs` and the proposal task apply.

mod admission;
mod deletion;
mod in_force;
mod lookup;
pub mod needs;
mod refresh;
mod table;
#[cfg(test)]
mod tests;
mod tier;

pub use admission::{
    DELETED_KEYS_MAX, PARTITION_BYTES_MAX, PartitionTableWrites, PendingGrowth, QuotaAdmission,
    deleted_keys, only_frees_space,
};
pub use in_force::{
    Partition, PartitionQuotaDefaults, PartitionSize, PartitionTableInForce, PartitionTableOrigin,
    PartitionTableSource, PartitionsHandle, WriteOp, writes,
};
pub use refresh::{PartitionRefresher, source};
pub use table::{
    COMPACTOR_KEY, EVENTS, InvalidPartitionTable, KUBERNETES_KEY, OTHER, PARTITIONS_MAX,
    PREFIXES_MAX, PartitionDefinition, PartitionQuota, PartitionTable, SYSTEM, TABLE_BYTES_MAX,
    TABLE_KEY,
};
pub use tier::{ClusterSizeTier, SizeTierUsage, TIERS};
