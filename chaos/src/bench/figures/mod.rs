//! Figures with a target: measures them, compares them with their targets, and writes a table.
//!
//! Every figure states in one line of the table how it was measured. A figure that cannot be measured here
//! counts as skipped, never as passed.

mod adapters;
mod disks;
mod failover;
mod idle;
mod plan;
mod restart;
mod samples;
mod table;
mod throughput;

use std::path::Path;

use anyhow::Context;

use plan::print_step;
use samples::{list, median, worst};

pub use plan::Plan;
pub use table::{Comparison, Figure, Table};

/// Measures everything that the plan includes.
pub async fn measure(plan: &Plan) -> Table {
    let mut table = Table::default();
    if plan.wants(&throughput::NAMES) {
        let how = throughput::measure(plan, &mut table).await;
        table.ended("throughput", how);
    }
    if plan.wants(&restart::NAMES) {
        let how = restart::measure(plan, &mut table).await;
        table.ended("restart", how);
    }
    if plan.wants(&failover::NAMES) {
        let how = failover::measure(plan, &mut table).await;
        table.ended("failover", how);
    }
    if plan.wants(&disks::NAMES) {
        let how = disks::measure(plan, &mut table).await;
        table.ended("disks", how);
    }
    if plan.wants(&idle::NAMES) {
        let how = idle::measure(plan, &mut table).await;
        table.ended("idle", how);
    }
    adapters::measure(plan, &mut table).await;
    table
}

/// Writes the table between the markers of a document.
pub fn write_into(document: &Path, text: &str) -> anyhow::Result<()> {
    let old = std::fs::read_to_string(document).with_context(|| format!("cannot read {}", document.display()))?;
    let new = table::replace(&old, text).with_context(|| format!("{} has no place for figures", document.display()))?;
    std::fs::write(document, new).with_context(|| format!("cannot write {}", document.display()))
}
