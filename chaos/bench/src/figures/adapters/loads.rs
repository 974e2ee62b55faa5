//! Runs the same loads of small values, from the same client, against three adapters and etcd in
//! turn.

use anyhow::Context;
use etcd_load::{Outcome, Profile};
use local_cluster::Deployment;
use local_cluster::members::Stock;

use super::super::{Comparison, Figure, Plan, Table, median, print_step, range};
use super::scene::{self, closed_loop};

const KEYS: u64 = 10_000;
const VALUE_BYTES: usize = 256;

/// A load, and the figure that compares one of its results with etcd's.
struct Row {
    name: &'static str,
    what: &'static str,
    profile: Profile,
    clients: usize,
    result: fn(&Outcome) -> f64,
    /// The lowest ratio that passes. `None` is for results that the shared cores limit, because
    /// real adapters have cores of their own.
    target: Option<f64>,
}

const ROWS: &[Row] = &[
    Row {
        name: "adapter3_put_1_p50",
        what: "1 client, puts: p50 in µs",
        profile: Profile::Put,
        clients: 1,
        result: |outcome| outcome.all.p50_us as f64,
        target: None,
    },
    Row {
        name: "adapter3_get_256_rate",
        what: "256 clients, linearizable gets/s",
        profile: Profile::Get,
        clients: 256,
        result: |outcome| outcome.per_second,
        target: Some(2.0),
    },
    Row {
        name: "adapter3_watch_100_rate",
        what: "100 watchers of everything, events/s",
        profile: Profile::Watch,
        clients: 64,
        result: |outcome| outcome.events_per_second.unwrap_or_default(),
        target: Some(3.0),
    },
];

/// Whether the plan includes any of these figures.
pub fn wanted(plan: &Plan) -> bool {
    ROWS.iter().any(|row| plan.wants(&[row.name]))
}

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let stock = Stock::build(&plan.repository, "3.7")?.context("etcd could not be built here")?;
    let rows: Vec<&Row> = ROWS.iter().filter(|row| plan.wants(&[row.name])).collect();
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    let mut lines = Vec::new();
    for number in 1..=plan.pairs {
        print_step(format!(
            "pair {number} of {}: three adapters over three nodes, and three members of etcd",
            plan.pairs
        ));
        let adapters = scene::adapters(plan, 3).await?;
        ours.push(run_all(plan, adapters, "adapters", &rows, &mut lines).await?);
        let etcd = scene::etcd(plan, &stock).await?;
        theirs.push(run_all(plan, etcd, "etcd", &rows, &mut lines).await?);
    }
    let title = "Every load on adapters and on etcd, as `chaos load` reported it; CPU times are listed in this \
                 order: the journal's leader, its followers, adapters";
    table.appendix.push((title.into(), lines));
    for (column, row) in rows.into_iter().enumerate() {
        let [ours, theirs] =
            [&ours, &theirs].map(|runs| runs.iter().map(|run| run[column]).collect::<Vec<f64>>());
        table.push(figure(row, ours, theirs));
    }
    Ok(())
}

fn figure(row: &Row, ours: Vec<f64>, theirs: Vec<f64>) -> Figure {
    let pairs = ours.iter().zip(&theirs);
    let ratios: Vec<f64> = pairs.map(|(ours, theirs)| ours / theirs).collect();
    let note = format!(
        "{}; {:.0}, etcd {:.0}",
        range(&ratios, 2),
        median(ours),
        median(theirs)
    );
    Figure {
        name: row.name.into(),
        case: "".into(),
        what: format!("3 adapters, {}, relative to etcd", row.what).into(),
        unit: "x",
        comparison: match row.target {
            Some(_) => Comparison::AtLeast,
            None => Comparison::NoTarget,
        },
        target: row.target.unwrap_or_default(),
        value: Some(median(ratios)),
        note,
    }
}

/// Returns the result of each row.
async fn run_all(
    plan: &Plan,
    scene: Deployment,
    who: &str,
    rows: &[&Row],
    lines: &mut Vec<String>,
) -> anyhow::Result<Vec<f64>> {
    let mut results = Vec::new();
    for row in rows {
        let seconds = plan.adapter_duration_s;
        let load = closed_loop(row.profile, row.clients, KEYS, VALUE_BYTES, seconds);
        let outcome = scene::load(&scene, row.name, load).await?;
        let line = format!("{who}, {}: {}", row.name, outcome.lines().join("; "));
        eprintln!("    {line}");
        lines.push(line);
        results.push((row.result)(&outcome));
    }
    scene.stop().await?;
    Ok(results)
}
