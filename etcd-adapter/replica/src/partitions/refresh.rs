//! Keeps the table in force and the partitions' sizes up to date.
//!
//! A size is a sum over the partition's ranges, each of which costs two descents of the index. So
//! the work depends on the table and on the number of API groups, and not on the number of keys. It
//! is bounded for each tick, and for each hold of the state's lock.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use etcd_memory::ResponseMemoryClaim;
use etcd_state::command::Range;
use proto::Trouble;

use super::in_force::{
    Partition, PartitionQuotaDefaults, PartitionSize, PartitionTableInForce, PartitionTableOrigin,
    PartitionTableSource, PartitionsHandle,
};
use super::table::TABLE_KEY;
use crate::view::{ReadError, ReadView};

/// Time between two looks at the table's key, and between two measurements of a table with few
/// prefixes, while the state changes.
const TICK: Duration = Duration::from_millis(100);
/// A tick begins no further partition once it has measured this many ranges. A thousand tenants
/// then take four ticks.
const RANGES_PER_TICK: usize = 512;
/// The task yields once it has measured this many ranges, so that the other tasks of its thread can
/// run.
const RANGES_PER_STEP: usize = 32;

pub struct PartitionRefresher {
    view: ReadView,
    partitions: PartitionsHandle,
    defaults: PartitionQuotaDefaults,
    /// Ranges measured since this task last yielded.
    ranges: usize,
    /// The partitions that the log has reported as full.
    full: BTreeSet<Arc<str>>,
    /// Those of them that it has reported as full of history.
    full_of_history: BTreeSet<Arc<str>>,
}

impl PartitionRefresher {
    pub fn new(
        view: ReadView,
        partitions: PartitionsHandle,
        defaults: PartitionQuotaDefaults,
    ) -> PartitionRefresher {
        PartitionRefresher {
            view,
            partitions,
            defaults,
            ranges: 0,
            full: BTreeSet::new(),
            full_of_history: BTreeSet::new(),
        }
    }

    /// Puts the store's table in force, if it has changed. All sizes are measured first, so that no
    /// command is admitted by a size of 0.
    pub async fn reload(&mut self) -> Result<(), ReadError> {
        // Taken before the read. If the table changes in between, the next call reads it again.
        let source = source(&self.view);
        if self.partitions.source() == source {
            return Ok(());
        }
        let request = Range {
            key: TABLE_KEY.into(),
            ..Range::default()
        };
        let page = self
            .view
            .range(&request, &mut ResponseMemoryClaim::unbounded())
            .await?;
        let value = page.kvs.first().map(|kv| (kv.mod_revision, &kv.value[..]));
        let earlier = self.partitions.in_force();
        let in_force = PartitionTableInForce::of_store(
            value,
            source == PartitionTableSource::Kubernetes,
            self.defaults,
            earlier.as_deref(),
        );
        if let Some(in_force) = &in_force {
            if let PartitionTableOrigin::Invalid(why) = &in_force.origin {
                tracing::error!(trouble = %Trouble::PARTITION_TABLE, "using the built-in partitions: {why}");
            }
            let partitions = in_force.all().len();
            let tier = in_force.table.tier.map(|tier| tier.name);
            tracing::info!(partitions, tier, "a partition table is in force");
            self.full.retain(|name| {
                in_force
                    .all()
                    .iter()
                    .any(|partition| partition.name == *name)
            });
            self.full_of_history.retain(|name| self.full.contains(name));
            for partition in in_force.all() {
                self.measure(partition).await;
            }
        } else if earlier.is_some() {
            tracing::info!("partitions are turned off, so the quota limits the whole store");
            self.full.clear();
            self.full_of_history.clear();
        }
        self.partitions.set(source, in_force.map(Arc::new));
        Ok(())
    }

    /// Measures the partitions in turn, for as long as the state changes.
    pub async fn run(mut self) {
        // `left` is the number of partitions that were not measured since the state changed.
        let mut next = 0;
        let mut left = 0;
        let mut seen = None;
        let mut changes = self.view.changes();
        changes.mark_changed();
        loop {
            tokio::time::sleep(TICK).await;
            if left == 0 {
                // This cannot fail, because the view has the sender.
                let _ = changes.changed().await;
            }
            // The view has recorded a failure of the store, and apply ends the process.
            let _ = self.reload().await;
            let Some(in_force) = self.partitions.in_force() else {
                left = 0;
                continue;
            };
            let all = in_force.all();
            let now = Some(
                self.view
                    .with_state(|state| (state.revision(), state.logical_bytes())),
            );
            if std::mem::replace(&mut seen, now) != now {
                left = all.len();
            }
            let mut ranges = 0;
            while left > 0 && ranges < RANGES_PER_TICK {
                (next, left) = ((next + 1) % all.len(), left - 1);
                ranges += self.measure(&all[next]).await;
            }
        }
    }

    /// Returns the number of ranges that it measured.
    async fn measure(&mut self, partition: &Partition) -> usize {
        let mut size = self
            .view
            .with_state(|state| PartitionSize::begin(partition, state));
        let mut all_ranges = 0;
        for span in &partition.spans {
            if self.ranges >= RANGES_PER_STEP {
                self.ranges = 0;
                tokio::task::yield_now().await;
            }
            let ranges = self.view.with_state(|state| size.add(span, state));
            self.ranges += ranges;
            all_ranges += ranges;
        }
        partition.set_size(size);
        let name = &*partition.name;
        let bytes = size.bytes;
        let quota = partition.quota.unwrap_or(u64::MAX);
        if bytes >= quota && self.full.insert(partition.name.clone()) {
            tracing::warn!(
                trouble = %Trouble::PARTITION_FULL,
                partition = name,
                bytes,
                quota,
                "a partition is full, refusing to create keys in it"
            );
        } else if bytes < quota / 10 * 9 && self.full.remove(name) {
            // Only well below the quota, because a flooded partition crosses its quota at each step
            // of forgetting.
            tracing::info!(
                partition = name,
                bytes,
                quota,
                "a partition has space again"
            );
            self.full_of_history.remove(name);
        }
        if partition.is_full_of_history() && self.full_of_history.insert(partition.name.clone()) {
            tracing::warn!(
                trouble = %Trouble::PARTITION_FULL,
                partition = name,
                history_bytes = size.history_bytes,
                "a partition is full of history: if no client compacts, set --auto-compaction-retention"
            );
        }
        all_ranges
    }
}

/// What decides the table at the published revision.
pub fn source(view: &ReadView) -> PartitionTableSource {
    let revision = view.revision();
    view.with_state(|state| PartitionTableSource::at(state, revision))
}
