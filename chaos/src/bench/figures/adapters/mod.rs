//! Benchmarks of adapters over three journal nodes, measured at the etcd client. They compare the adapters with three
//! etcd members under the same load, or with the adapters under other conditions.

mod checkpoints;
mod cold_start;
mod compaction;
mod ephemeral;
mod lists;
mod loads;
mod memory;
mod pages;
mod scene;
mod snapshot;
mod tool;

pub use scene::closed;

use super::{Plan, Table};
use scene::{ADAPTERS, side, wanted};

pub async fn measure(plan: &Plan, table: &mut Table) {
    if plan.wants(&ephemeral::NAMES) {
        let how = ephemeral::measure(plan, table).await;
        table.ended("an adapter alone", how);
    }
    if loads::wanted(plan) {
        let how = loads::measure(plan, table).await;
        table.ended("loads", how);
    }
    if ADAPTERS.iter().any(|adapters| wanted(plan, *adapters, &tool::NAMES)) {
        let how = tool::measure(plan, table).await;
        table.ended("etcd's own benchmark", how);
    }
    for adapters in ADAPTERS {
        if wanted(plan, adapters, &pages::NAMES) {
            let how = pages::measure(plan, adapters, table).await;
            table.ended(&format!("pages, {}", side(adapters)), how);
        }
        if wanted(plan, adapters, &compaction::NAMES) {
            let how = compaction::measure(plan, adapters, table).await;
            table.ended(&format!("compaction, {}", side(adapters)), how);
        }
        if wanted(plan, adapters, &lists::NAMES) {
            let how = lists::measure(plan, adapters, table).await;
            table.ended(&format!("lists, {}", side(adapters)), how);
        }
    }
    if ADAPTERS.iter().any(|adapters| wanted(plan, *adapters, &memory::NAMES)) {
        let how = memory::measure(plan, table).await;
        table.ended("memory", how);
    }
    if plan.wants(&cold_start::NAMES) {
        let how = cold_start::measure(plan, table).await;
        table.ended("cold starts", how);
    }
    if plan.wants(&snapshot::NAMES) {
        let how = snapshot::measure(plan, table).await;
        table.ended("snapshots", how);
    }
    if plan.wants(&checkpoints::NAMES) {
        let how = checkpoints::measure(plan, table).await;
        table.ended("checkpoints", how);
    }
}
