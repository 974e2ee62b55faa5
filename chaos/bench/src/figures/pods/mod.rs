//! The headline figures: both deployments and stock etcd in turn, under the pods of a busy
//! cluster and the leases of a quiet one, on the disks of a cloud.
//!
//! Each run has a new cluster. A failed request or a late event on our servers fails the figure. On
//! etcd it is named in the figure's note, because etcd's watches do fall behind under these loads.

mod churn;
mod cloud;
pub(super) mod kinds;
pub(super) mod kwok;
pub(super) mod objects;
mod scenarios;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use local_cluster::members::Stock;
use tokio::time::sleep;

use super::plan::ADAPTER_WARM_UP;
use super::side::{Rounds, Side, stock};
use super::{Figure, Plan, Table, lowest, median, print_step, range, ratios};
use churn::{Churn, LoadReport, Problems};
use cloud::{Cloud, Machines};
use scenarios::{Quantity, Row, SCENARIOS, Scenario, Summary};

/// The default of `--adapter-duration`, at which the loads have the lengths of their scenarios.
const DEFAULT_DURATION_S: u32 = 10;

/// What all runs need.
struct Tools {
    cloud: Cloud,
    stock: Stock,
    churn: Churn,
}

/// The results of one scenario on one cluster.
struct Run {
    values: BTreeMap<Quantity, f64>,
    writes: u64,
    /// See [`LoadReport::slowest_ms`].
    slowest_ms: Vec<f64>,
    problems: Problems,
}

impl Run {
    fn line(&self) -> String {
        let mut parts = Vec::new();
        for (quantity, value) in &self.values {
            let digits = quantity.digits();
            parts.push(format!("{}: {value:.digits$}", quantity.describe()));
        }
        parts.extend(describe(&self.problems));
        parts.join("; ")
    }
}

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let is_wanted = |scenario: &&Scenario| scenario.rows.iter().any(|row| plan.wants(&[row.name]));
    let scenarios: Vec<&Scenario> = SCENARIOS.iter().filter(is_wanted).collect();
    if scenarios.is_empty() {
        return Ok(());
    }
    let cloud = match Cloud::new(plan) {
        Ok(cloud) => cloud,
        Err(error) => {
            // A value from a local disk would be another figure, so the rows get none.
            let why = format!("no cloud disk: {error:#}");
            for scenario in scenarios {
                for row in scenario.rows {
                    table.push(figure(scenario, row, "", None, why.clone()));
                }
            }
            return Err(error);
        }
    };
    let stock = stock(plan)?;
    let churn = Churn::prepare(&plan.repository, &stock).await?;
    let tools = Tools {
        cloud,
        stock,
        churn,
    };
    for scenario in scenarios {
        let result = compare(plan, &tools, scenario, table).await;
        table.record_part(scenario.what, result);
    }
    Ok(())
}

async fn compare(
    plan: &Plan,
    tools: &Tools,
    scenario: &Scenario,
    table: &mut Table,
) -> anyhow::Result<()> {
    let mut rounds = Rounds::new();
    let mut lines = Vec::new();
    for number in 1..=plan.pairs {
        let what = scenario.what;
        print_step(format!("round {number} of {}: {what}", plan.pairs));
        for side in Side::ROUND {
            let run = run_once(plan, tools, scenario, side)
                .await
                .context(side.name())?;
            let line = format!("{}: {}", side.name(), run.line());
            eprintln!("    {line}");
            lines.push(line);
            ensure!(
                side == Side::Etcd || run.problems.is_empty(),
                "our servers had problems: {:?}",
                run.problems
            );
            rounds.push(side, run);
        }
    }
    table.appendix.push((scenario.what.into(), lines));
    for row in scenario.rows {
        for side in Side::OURS {
            let (ratio, note) = summarise(row, rounds.of(side), rounds.of(Side::Etcd))?;
            table.push(figure(scenario, row, side.name(), Some(ratio), note));
        }
    }
    Ok(())
}

async fn run_once(
    plan: &Plan,
    tools: &Tools,
    scenario: &Scenario,
    side: Side,
) -> anyhow::Result<Run> {
    let setup = cloud::setup(plan, &tools.stock, side);
    let machines = tools.cloud.start(side, setup).await?;
    let length =
        Duration::from_secs(scenario.seconds * plan.adapter_duration_s) / DEFAULT_DURATION_S;
    let mut values = BTreeMap::new();
    if scenario
        .rows
        .iter()
        .any(|row| row.quantity == Quantity::IdleCpu)
    {
        values.insert(Quantity::IdleCpu, idle_cpu(&machines, length).await?);
    }

    let flags = scenario.flags.join(" ");
    let mut running = tools.churn.load(&machines.servers, &flags, length)?;
    running.wait_for("begin").await?;
    let before = Counters::read(&machines)?;
    running.wait_for("end").await?;
    let after = Counters::read(&machines)?;
    let report: LoadReport = running.report().await?;

    let writes = report.writes as f64;
    let used = after.processor_time.saturating_sub(before.processor_time);
    let disk_bytes = after.disk_bytes - before.disk_bytes;
    let syncs = after.syncs.saturating_sub(before.syncs);
    values.extend([
        (Quantity::PodRate, report.pod_writes as f64 / report.seconds),
        (Quantity::Cpu, used.as_secs_f64() * 1e3 / writes),
        (Quantity::P99, report.p99_ms),
        (Quantity::P999, report.p999_ms),
        (Quantity::DiskBytes, disk_bytes / report.bytes as f64),
        (Quantity::Syncs, syncs as f64 / writes),
    ]);
    Ok(Run {
        values,
        writes: report.writes,
        slowest_ms: report.slowest_ms,
        problems: report.problems,
    })
}

/// The milliseconds of CPU time in a second without requests.
async fn idle_cpu(machines: &Machines, length: Duration) -> anyhow::Result<f64> {
    // The servers first finish the work of their start.
    sleep(2 * ADAPTER_WARM_UP).await;
    let before = machines.processor_time()?;
    sleep(length).await;
    let used = machines.processor_time()?.saturating_sub(before);
    Ok(used.div_duration_f64(length) * 1e3)
}

/// What the servers have used so far.
struct Counters {
    processor_time: Duration,
    disk_bytes: f64,
    syncs: u64,
}

impl Counters {
    fn read(machines: &Machines) -> anyhow::Result<Counters> {
        Ok(Counters {
            processor_time: machines.processor_time()?,
            disk_bytes: machines.disk_bytes()?,
            syncs: machines.syncs()?,
        })
    }
}

fn values(quantity: Quantity, runs: &[Run]) -> anyhow::Result<Vec<f64>> {
    // No quantity can be zero, so a zero means that its counter does not work here.
    let value = |run: &Run| run.values.get(&quantity).copied().filter(|it| *it > 0.0);
    let values: Option<Vec<f64>> = runs.iter().map(value).collect();
    values.with_context(|| format!("a run has not measured the {}", quantity.describe()))
}

/// Our median and etcd's, as a text.
fn medians(quantity: Quantity, ours: &[Run], etcd: &[Run]) -> anyhow::Result<String> {
    let digits = quantity.digits();
    let ours = median(values(quantity, ours)?);
    let etcd = median(values(quantity, etcd)?);
    Ok(format!("{ours:.digits$}, etcd {etcd:.digits$}"))
}

/// The p99 of the writes of all runs together.
fn p99_of_all(runs: &[Run]) -> anyhow::Result<f64> {
    let writes: u64 = runs.iter().map(|run| run.writes).sum();
    let mut slowest: Vec<f64> = runs.iter().flat_map(|run| run.slowest_ms.clone()).collect();
    slowest.sort_by(|one, other| other.total_cmp(one));
    let p99 = slowest.get(writes as usize / 100);
    p99.copied().context("the runs have too few writes")
}

/// Returns the ratio to etcd, and the figure's note.
fn summarise(row: &Row, ours: &[Run], etcd: &[Run]) -> anyhow::Result<(f64, String)> {
    let our_values = values(row.quantity, ours)?;
    let etcd_values = values(row.quantity, etcd)?;
    let (ratio, mut note) = match row.summary {
        Summary::Median => {
            let ratios = ratios(&our_values, &etcd_values);
            let medians = medians(row.quantity, ours, etcd)?;
            let note = format!("{}; {medians}", range(&ratios, 2));
            (median(ratios), note)
        }
        Summary::P99OfAllRuns => {
            let our_p99 = p99_of_all(ours)?;
            let etcd_p99 = p99_of_all(etcd)?;
            let note = format!(
                "{our_p99:.1}, etcd {etcd_p99:.1}; single runs {}, etcd {}",
                range(&our_values, 1),
                range(&etcd_values, 1)
            );
            (our_p99 / etcd_p99, note)
        }
        Summary::BestRun => {
            let digits = row.quantity.digits();
            let note = format!(
                "the best of {}, etcd {}",
                range(&our_values, digits),
                range(&etcd_values, digits)
            );
            (lowest(&our_values) / lowest(&etcd_values), note)
        }
    };
    // A disk without a write cache counts no syncs, so a noted quantity may be missing.
    if let Some(noted) = row.noted
        && let Ok(medians) = medians(noted, ours, etcd)
    {
        note.push_str(&format!("; {}: {medians}", noted.describe()));
    }
    let mut etcd_problems = Problems::new();
    for (what, count) in etcd.iter().flat_map(|run| &run.problems) {
        *etcd_problems.entry(what.clone()).or_default() += count;
    }
    for problem in describe(&etcd_problems) {
        note.push_str(&format!("; on etcd, {problem}"));
    }
    Ok((ratio, note))
}

fn describe(problems: &Problems) -> Vec<String> {
    problems
        .iter()
        .map(|(what, count)| format!("{what} ({count} times)"))
        .collect()
}

fn figure(
    scenario: &Scenario,
    row: &Row,
    case: &'static str,
    value: Option<f64>,
    note: String,
) -> Figure {
    let what = format!(
        "cloud disks, {}: {}, relative to etcd",
        scenario.what,
        row.quantity.describe()
    );
    Figure {
        name: row.name.into(),
        case: case.into(),
        what: what.into(),
        unit: "x",
        comparison: row.comparison,
        target: row.target,
        value,
        note,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(name: &str) -> &'static Row {
        let mut rows = SCENARIOS.iter().flat_map(|scenario| scenario.rows);
        rows.find(|row| row.name == name).unwrap()
    }

    fn runs(quantity: Quantity, values: [f64; 3]) -> [Run; 3] {
        values.map(|value| Run {
            values: BTreeMap::from([(quantity, value)]),
            writes: 100,
            slowest_ms: vec![value; 10],
            problems: Problems::new(),
        })
    }

    #[test]
    fn a_figure_is_the_median_of_its_pairs_with_etcds_problems() {
        let ours = runs(Quantity::PodRate, [600.0, 900.0, 700.0]);
        let mut etcd = runs(Quantity::PodRate, [400.0, 500.0, 200.0]);
        etcd[0].problems.insert("a watch ended".into(), 1);
        etcd[2].problems.insert("a watch ended".into(), 2);
        let (ratio, note) = summarise(row("pods_30k_rate"), &ours, &etcd).unwrap();
        assert_eq!(ratio, 1.8);
        assert_eq!(
            note,
            "1.50–3.50; 700, etcd 400; on etcd, a watch ended (3 times)"
        );
    }

    #[test]
    fn a_tail_latency_compares_the_best_run_of_each_side() {
        let ours = runs(Quantity::P999, [90.0, 30.0, 50.0]);
        let etcd = runs(Quantity::P999, [20.0, 200.0, 100.0]);
        let (ratio, _) = summarise(row("pods_steady_p999"), &ours, &etcd).unwrap();
        assert_eq!(ratio, 1.5);
    }

    #[test]
    fn one_bad_run_shows_in_the_p99_of_all_runs() {
        let ours = runs(Quantity::P99, [5.0, 40.0, 5.0]);
        let etcd = runs(Quantity::P99, [8.0; 3]);
        let (ratio, _) = summarise(row("quiet_leases_p99"), &ours, &etcd).unwrap();
        assert_eq!(ratio, 5.0);
    }

    #[test]
    fn a_counter_that_counts_nothing_passes_no_target() {
        let ours = runs(Quantity::DiskBytes, [0.0; 3]);
        let etcd = runs(Quantity::DiskBytes, [2.0; 3]);
        assert!(summarise(row("pods_steady_bytes"), &ours, &etcd).is_err());
    }
}
