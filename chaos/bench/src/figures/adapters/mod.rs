//! Benchmarks of adapters over three journal nodes, measured at the etcd client. Some benchmarks
//! compare the adapters with three etcd members under the same load. Others compare two runs of the
//! adapters under different conditions.

mod failover;
mod flood;
mod growth;
mod loads;
mod recover;
pub(super) mod scene;
mod tiers;
mod undelete;
mod watch_cache;
mod zones;

use etcd_replica::partitions::TIERS;

use super::{Plan, Table};

pub async fn measure(plan: &Plan, table: &mut Table) {
    if loads::wanted(plan) {
        let result = loads::measure(plan, table).await;
        table.record_part("loads", result);
    }
    if watch_cache::wanted(plan) {
        let result = watch_cache::measure(plan, table).await;
        table.record_part("calls through kube-apiserver", result);
    }
    failover::measure(plan, table).await;
    growth::measure(plan, table).await;
    if plan.wants(&[zones::NAME]) {
        let result = zones::measure(plan, table).await;
        table.record_part("Kubernetes in zones", result);
    }
    if plan.wants(&[flood::NAME]) {
        let result = flood::measure(plan, table).await;
        table.record_part("floods", result);
    }
    for tier in TIERS {
        if plan.wants(&[&tiers::name(tier)]) {
            let result = tiers::measure(plan, tier, table).await;
            table.record_part(&format!("the tier {}", tier.name), result);
        }
    }
    if plan.wants(&[recover::NAME]) {
        let result = recover::measure(plan, table).await;
        table.record_part("a recovery", result);
    }
    if plan.wants(&[undelete::NAME]) {
        let result = undelete::measure(plan, table).await;
        table.record_part("an undelete", result);
    }
}
