//! The figures. A figure is one measured value, usually with a target. This module measures the
//! figures and writes them as a table.
//!
//! Each figure has one line in the table, which also says how the figure was measured. A figure
//! that cannot be measured on this machine counts as skipped, never as passed.

mod adapters;
mod disks;
mod document;
mod exchange;
mod idle;
mod large;
mod members;
mod open_loop;
mod plan;
mod restart;
mod samples;
mod service;
mod slow_machines;
mod table;
mod throughput;
mod transfer;

use plan::print_step;
use samples::{list, median, range, worst};

pub use document::write_into;
pub use plan::Plan;
pub use table::{Comparison, Figure, Table};

/// Measures everything that the plan includes.
pub async fn measure(plan: &Plan) -> Table {
    let mut table = Table::default();
    if plan.wants(&throughput::NAMES) {
        let result = throughput::measure(plan, &mut table).await;
        table.record_part("throughput", result);
    }
    service::measure(plan, &mut table).await;
    if plan.wants(&restart::NAMES) {
        let result = restart::measure(plan, &mut table).await;
        table.record_part("restart", result);
    }
    if plan.wants(&transfer::NAMES) {
        let result = transfer::measure(plan, &mut table).await;
        table.record_part("transfer", result);
    }
    exchange::measure(plan, &mut table).await;
    if plan.wants(&disks::NAMES) {
        let result = disks::measure(plan, &mut table).await;
        table.record_part("disks", result);
    }
    if plan.wants(&idle::NAMES) {
        let result = idle::measure(plan, &mut table).await;
        table.record_part("idle", result);
    }
    adapters::measure(plan, &mut table).await;
    members::measure(plan, &mut table).await;
    slow_machines::measure(plan, &mut table).await;
    large::measure(plan, &mut table).await;
    table
}
