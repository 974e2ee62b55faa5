//! What the cluster uses of its tier and of each partition: the page `/adapter/capacity`, and the
//! warning at 70 %.

use std::sync::Arc;

use etcd_replica::metrics::recent::{ApplyTotalsSample, SAMPLE_EVERY};
use etcd_replica::partitions::{ClusterSizeTier, Partition, PartitionTableOrigin, SizeTierUsage};
use proto::Trouble;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::api::SharedApiState;
use crate::config::{self, JournalSource};

/// From this part of any dimension of its tier on, an adapter warns. The alert in
/// `deploy/alerts.yaml` follows it.
const WARN_FROM: f64 = 0.7;

/// Number of tenants whose leases the page lists.
const TENANTS_MAX: usize = 5;

/// The page. The subcommand `partitions` reads it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CapacityPage {
    pub cluster: u64,
    pub member: u64,
    pub name: String,
    pub tier: Option<String>,
    pub usage: SizeTierUsage,
    /// The memory of the machine or container. `None` if it cannot be read.
    pub memory_bytes: Option<u64>,
    /// The size of the store's file system. `None` if the store has no directory.
    pub store_bytes: Option<u64>,
    /// Where the table in force comes from, as a sentence.
    pub origin: String,
    pub partitions: Vec<PartitionUsage>,
    /// The users without the role `root` that have the most leases, each with their number.
    pub leases: Vec<(String, u64)>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PartitionUsage {
    pub name: String,
    pub quota: Option<u64>,
    pub is_essential: bool,
    pub is_full_of_history: bool,
    pub bytes: u64,
    pub keys: u64,
    /// Counted at this adapter since its start, as are the refusals.
    pub writes: u64,
    pub refusals: u64,
}

impl CapacityPage {
    pub(super) fn of(shared: &SharedApiState) -> std::io::Result<CapacityPage> {
        let in_force = shared.replica.partitions.in_force();
        let origin = match in_force.as_ref().map(|in_force| &in_force.origin) {
            None => "There are no partitions: one quota limits the whole store, as in etcd.".into(),
            Some(PartitionTableOrigin::BuiltIn) => "The built-in table is in force.".into(),
            Some(PartitionTableOrigin::Key(revision)) => {
                format!("The table of revision {revision} is in force.")
            }
            Some(PartitionTableOrigin::Invalid(why)) => {
                format!("The built-in table is in force, because of an {why}")
            }
        };
        let partition = |partition: &Partition| PartitionUsage {
            name: partition.name.to_string(),
            quota: partition.quota,
            is_essential: partition.is_essential,
            is_full_of_history: partition.is_full_of_history(),
            bytes: partition.size().bytes,
            keys: partition.size().keys,
            writes: partition.writes(),
            refusals: partition.refusals(),
        };
        let store_bytes = match shared.config.source {
            JournalSource::Ephemeral => None,
            JournalSource::Cluster(_) => {
                Some((shared.config.space)(&shared.config.data_dir)?.total)
            }
        };
        let mut leases = Vec::from_iter(
            shared
                .replica
                .view
                .with_state(|state| state.tenant_leases().by_user().clone()),
        );
        leases.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        Ok(CapacityPage {
            cluster: shared.replica.cluster_id,
            member: shared.replica.member_id.get().copied().unwrap_or_default(),
            name: shared.config.name.clone(),
            tier: tier(shared).map(|tier| tier.name.to_owned()),
            usage: usage(shared),
            memory_bytes: config::machine_memory().map(|bytes| bytes as u64),
            store_bytes,
            origin,
            partitions: in_force
                .iter()
                .flat_map(|in_force| in_force.all())
                .map(partition)
                .collect(),
            leases: leases
                .iter()
                .take(TENANTS_MAX)
                .map(|(user, count)| (user.to_string(), *count))
                .collect(),
        })
    }
}

fn tier(shared: &SharedApiState) -> Option<&'static ClusterSizeTier> {
    shared.replica.partitions.in_force()?.table.tier
}

fn sample(shared: &SharedApiState) -> ApplyTotalsSample {
    ApplyTotalsSample {
        at: Instant::now(),
        changes: shared.metrics.events.get(),
        put_bytes: shared.metrics.put_bytes.get(),
        applying: shared.metrics.apply.sum(),
    }
}

fn usage(shared: &SharedApiState) -> SizeTierUsage {
    let (bytes, objects) = shared
        .replica
        .view
        .with_state(|state| (state.logical_bytes(), state.index().live()));
    let rates = shared.metrics.recent.rates(sample(shared));
    SizeTierUsage {
        bytes,
        objects,
        writes_per_second: rates.changes,
        churn_bytes: rates.put_bytes,
        watchers: shared.replica.hub.counts().0 as u64,
        apply_busy: rates.applying,
    }
}

/// The used part of each dimension, with the names of the tier and the dimension. Empty if no tier
/// is set.
pub(super) fn ratios(shared: &SharedApiState) -> Vec<([&'static str; 2], f64)> {
    let Some(tier) = tier(shared) else {
        return Vec::new();
    };
    let usage = usage(shared);
    let ratios = tier
        .ratios(&usage)
        .into_iter()
        .chain([("apply", usage.apply_busy)]);
    ratios
        .map(|(dimension, ratio)| ([tier.name, dimension], ratio))
        .collect()
}

/// The dimensions that are used enough for a warning.
pub(super) fn nearly_used(shared: &SharedApiState) -> Vec<&'static str> {
    ratios(shared)
        .into_iter()
        .filter(|(_, ratio)| *ratio >= WARN_FROM)
        .map(|([_, dimension], _)| dimension)
        .collect()
}

/// Samples the rates, and logs each dimension that reaches the warning. Start it after the replay,
/// whose rates say nothing about the clients.
pub(crate) async fn watch(shared: Arc<SharedApiState>) {
    let mut warned = Vec::new();
    loop {
        shared.metrics.recent.record(sample(&shared));
        let dimensions = nearly_used(&shared);
        for &dimension in dimensions
            .iter()
            .filter(|dimension| !warned.contains(*dimension))
        {
            tracing::warn!(trouble = %Trouble::TIER_USAGE, dimension, "70 % of a dimension of the tier is used");
        }
        warned = dimensions;
        sleep(SAMPLE_EVERY).await;
    }
}
