//! Benchmarks of adapters over three journal nodes, measured at the etcd client. Some benchmarks
//! compare the adapters with three etcd members under the same load. Others compare two runs of the
//! adapters under different conditions.

mod checkpoints;
mod cold_start;
mod compaction;
mod ephemeral;
mod failover;
mod flood;
mod lists;
mod loads;
mod memory;
mod pages;
mod recover;
pub(super) mod scene;
mod snapshot;
mod tiers;
mod tool;
mod undelete;
mod unordered;
mod zones;

pub use scene::closed_loop;
pub use tool::tool_puts;

use etcd_replica::partitions::TIERS;

use super::{Plan, Table};
use scene::{ADAPTERS, side, wanted};

pub async fn measure(plan: &Plan, table: &mut Table) {
    if plan.wants(&ephemeral::NAMES) {
        let result = ephemeral::measure(plan, table).await;
        table.record_part("an adapter alone", result);
    }
    if loads::wanted(plan) {
        let result = loads::measure(plan, table).await;
        table.record_part("loads", result);
    }
    if ADAPTERS
        .iter()
        .any(|adapters| wanted(plan, *adapters, &tool::NAMES))
    {
        let result = tool::measure(plan, table).await;
        table.record_part("etcd's own benchmark", result);
    }
    if wanted(plan, 3, &pages::NAMES) {
        let result = pages::measure(plan, 3, table).await;
        table.record_part("pages", result);
    }
    if wanted(plan, 3, &compaction::NAMES) {
        let result = compaction::measure(plan, 3, table).await;
        table.record_part("compaction", result);
    }
    for adapters in ADAPTERS {
        if wanted(plan, adapters, lists::names(adapters)) {
            let result = lists::measure(plan, adapters, table).await;
            table.record_part(&format!("lists, {}", side(adapters)), result);
        }
    }
    if ADAPTERS
        .iter()
        .any(|adapters| wanted(plan, *adapters, &memory::NAMES))
    {
        let result = memory::measure(plan, table).await;
        table.record_part("memory", result);
    }
    failover::measure(plan, table).await;
    unordered::measure(plan, table).await;
    zones::measure(plan, table).await;
    if plan.wants(&flood::NAMES) {
        let result = flood::measure(plan, table).await;
        table.record_part("floods", result);
    }
    for tier in TIERS {
        if plan.wants(&[&tiers::name(tier)]) {
            let result = tiers::measure(plan, tier, table).await;
            table.record_part(&format!("the tier {}", tier.name), result);
        }
    }
    if plan.wants(&cold_start::NAMES) {
        let result = cold_start::measure(plan, table).await;
        table.record_part("cold starts", result);
    }
    if plan.wants(&recover::NAMES) {
        let result = recover::measure(plan, table).await;
        table.record_part("a recovery", result);
    }
    if plan.wants(&undelete::NAMES) {
        let result = undelete::measure(plan, table).await;
        table.record_part("an undelete", result);
    }
    if plan.wants(&snapshot::NAMES) {
        let result = snapshot::measure(plan, table).await;
        table.record_part("snapshots", result);
    }
    if plan.wants(&checkpoints::NAMES) {
        let result = checkpoints::measure(plan, table).await;
        table.record_part("checkpoints", result);
    }
}
