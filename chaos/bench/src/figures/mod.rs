//! The figures. A figure is one measurement that a user would ask for, usually with a target, and
//! often with a value for each deployment. They should stay few, so look for one that a new one can
//! replace. This module measures the figures and writes them as a table.
//!
//! Each figure has one line in the table, which also says how the figure was measured. A figure
//! that cannot be measured on this machine counts as skipped, never as passed.

mod adapters;
mod document;
mod exchange;
mod open_loop;
mod plan;
mod pods;
mod samples;
mod side;
mod slow_machines;
mod switch;
mod table;
mod tool;

use plan::print_step;
use samples::{list, lowest, median, range, ratios, worst};

pub use document::write_into;
pub use plan::Plan;
pub(crate) use pods::kwok::kubernetes::{Kubernetes, Size};
pub use side::Side;
pub use table::{Comparison, Figure, Table};

/// Measures everything that the plan includes.
pub async fn measure(plan: &Plan) -> Table {
    let mut table = Table::default();
    let result = pods::measure(plan, &mut table).await;
    table.record_part("pods", result);
    let result = pods::kinds::measure(plan, &mut table).await;
    table.record_part("kinds", result);
    let result = pods::objects::measure(plan, &mut table).await;
    table.record_part("a store full of objects", result);
    let result = pods::kwok::measure(plan, &mut table).await;
    table.record_part("a control plane with KWOK", result);
    if plan.wants(&[exchange::NAME]) {
        let result = exchange::measure(plan, &mut table).await;
        table.record_part("an exchange", result);
    }
    adapters::measure(plan, &mut table).await;
    if plan.wants(&[tool::NAME]) {
        let result = tool::measure(plan, &mut table).await;
        table.record_part("etcd's benchmark", result);
    }
    switch::measure(plan, &mut table).await;
    slow_machines::measure(plan, &mut table).await;
    table
}
