//! The headline figures: three members and three of stock etcd in turn, under the pods of a busy
//! cluster, on the disks of a cloud.
//!
//! Each run has a new cluster. A failed request or a late event on our members fails the figure. On
//! etcd it is named in the figure's note, because etcd's watches do fall behind under these loads.

mod churn;
mod cloud;
mod growth;
pub(super) mod kinds;
pub(super) mod kwok;
mod scenarios;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use etcd_replica::store::RocksOptions;
use local_cluster::members::{Program, Stock};
use local_cluster::{SentBytes, Setup};

use super::{Figure, Plan, Table, median, print_step, range};
use churn::{Churn, LoadReport, Problems};
use cloud::{Cloud, Machines};
use scenarios::{Quantity, Row, SCENARIOS, Scenario, Work};

/// The default of `--adapter-duration`, at which the loads have the lengths of their scenarios.
const DEFAULT_DURATION_S: u32 = 10;
/// The pods of the list with which a watch cache starts.
const LISTED_PODS: usize = 4000;

/// What all runs need.
struct Tools {
    cloud: Cloud,
    setup: Setup,
    churn: Churn,
}

impl Tools {
    async fn prepare(plan: &Plan, cloud: Cloud) -> anyhow::Result<Tools> {
        let stock =
            Stock::build(&plan.repository, "3.7")?.context("etcd could not be built here")?;
        let setup = cloud::setup(plan, &stock);
        let churn = Churn::prepare(&plan.repository, &stock).await?;
        Ok(Tools {
            cloud,
            setup,
            churn,
        })
    }
}

/// The results of one scenario on one cluster.
struct Run {
    values: BTreeMap<Quantity, f64>,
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
    let is_wanted = |scenario: &&Scenario| scenario.rows.iter().any(|row| plan.wants(&[row.0]));
    let scenarios: Vec<&Scenario> = SCENARIOS.iter().filter(is_wanted).collect();
    let wants_growth = plan.wants(&[growth::NAME]);
    if scenarios.is_empty() && !wants_growth {
        return Ok(());
    }
    let cloud = match Cloud::new(plan) {
        Ok(cloud) => cloud,
        Err(error) => {
            // A value from a local disk would be another figure, so the rows get none.
            let why = format!("no cloud disk: {error:#}");
            for scenario in scenarios {
                for row in scenario.rows {
                    table.push(figure(scenario, *row, None, why.clone()));
                }
            }
            if wants_growth {
                table.push(growth::figure(plan, None, why));
            }
            return Err(error);
        }
    };
    let tools = Tools::prepare(plan, cloud).await?;
    for scenario in scenarios {
        let result = compare(plan, &tools, scenario, table).await;
        table.record_part(scenario.what, result);
    }
    if wants_growth {
        table.push(growth::measure(plan, &tools).await?);
    }
    Ok(())
}

async fn compare(
    plan: &Plan,
    tools: &Tools,
    scenario: &Scenario,
    table: &mut Table,
) -> anyhow::Result<()> {
    let mut ours = Vec::new();
    let mut etcd = Vec::new();
    let mut lines = Vec::new();
    for number in 1..=plan.pairs {
        let what = scenario.what;
        print_step(format!("pair {number} of {}: {what}", plan.pairs));
        for (program, who, runs) in [
            (Program::Ours, "members", &mut ours),
            (Program::Stock, "etcd", &mut etcd),
        ] {
            let run = run_once(plan, tools, scenario, program).await?;
            let line = format!("{who}: {}", run.line());
            eprintln!("    {line}");
            lines.push(line);
            ensure!(
                program == Program::Stock || run.problems.is_empty(),
                "our members had problems: {:?}",
                run.problems
            );
            runs.push(run);
        }
    }
    table.appendix.push((scenario.what.into(), lines));
    for row in scenario.rows {
        let (ratio, note) = summarise(row.1, &ours, &etcd)?;
        table.push(figure(scenario, *row, Some(ratio), note));
    }
    Ok(())
}

async fn run_once(
    plan: &Plan,
    tools: &Tools,
    scenario: &Scenario,
    program: Program,
) -> anyhow::Result<Run> {
    let setup = tools.setup.clone();
    let machines = tools.cloud.start(setup, program, scenario.sync).await?;
    match scenario.work {
        Work::Load { flags, seconds } => {
            let length =
                Duration::from_secs(seconds * plan.adapter_duration_s) / DEFAULT_DURATION_S;
            load(&tools.churn, &machines, scenario, &flags.join(" "), length).await
        }
        Work::Stream => stream(plan, &tools.churn, &machines).await,
    }
}

async fn load(
    churn: &Churn,
    machines: &Machines,
    scenario: &Scenario,
    flags: &str,
    length: Duration,
) -> anyhow::Result<Run> {
    // Reading the sockets' counters takes processor time, which would show in a tail latency.
    let needs_sockets = scenario
        .rows
        .iter()
        .any(|row| row.1 == Quantity::LeaderBytes);
    let mut running = churn.load(&machines.members, flags, length)?;
    running.wait_for("begin").await?;
    let before = Counters::read(machines, needs_sockets)?;
    running.wait_for("end").await?;
    let after = Counters::read(machines, needs_sockets)?;
    let report: LoadReport = running.report().await?;

    let bytes = report.bytes as f64;
    let pod_rate = report.pod_writes as f64 / report.seconds;
    let used = after.processor_time.saturating_sub(before.processor_time);
    let cpu_ms = used.as_secs_f64() * 1e3 / report.writes as f64;
    let disk_bytes = after.disk_bytes - before.disk_bytes;
    let mut values = BTreeMap::from([
        (Quantity::PodRate, pod_rate),
        (Quantity::Cpu, cpu_ms),
        (Quantity::P99, report.p99_ms),
        (Quantity::P999, report.p999_ms),
        (Quantity::DiskBytes, disk_bytes / bytes),
    ]);
    if let Some((before, after)) = before.sent.zip(after.sent) {
        let sent = after.most_since(&before) as f64;
        values.insert(Quantity::LeaderBytes, sent / bytes);
    }
    Ok(Run {
        values,
        problems: report.problems,
    })
}

/// What the members have used so far.
struct Counters {
    processor_time: Duration,
    disk_bytes: f64,
    sent: Option<SentBytes>,
}

impl Counters {
    fn read(machines: &Machines, needs_sockets: bool) -> anyhow::Result<Counters> {
        let processor_time = machines.processor_time()?;
        let disk_bytes = machines.disk_bytes()?;
        let sent = needs_sockets.then(|| SentBytes::read(&machines.members));
        Ok(Counters {
            processor_time,
            disk_bytes,
            sent: sent.transpose()?,
        })
    }
}

/// The only cache of rows that an adapter has is its store's memtable. So a memtable's worth of
/// newer pods is written after the listed ones, which then lie compressed in files. etcd gets the
/// same writes. Both read their files from the page cache, as on a machine with enough memory.
async fn stream(plan: &Plan, churn: &Churn, machines: &Machines) -> anyhow::Result<Run> {
    let scale = |count: usize| count * plan.large_percent as usize / 100;
    let pods = scale(LISTED_PODS);
    let newer_bytes = scale(RocksOptions::default().memtable_bytes);
    let report = churn.stream(&machines.members, pods, newer_bytes).await?;
    let speed = report.bytes as f64 / 1e6 / report.seconds;
    Ok(Run {
        values: BTreeMap::from([(Quantity::ListSpeed, speed)]),
        problems: report.problems,
    })
}

/// Returns the median of the pairs' ratios, and the figure's note.
fn summarise(quantity: Quantity, ours: &[Run], etcd: &[Run]) -> anyhow::Result<(f64, String)> {
    let values = |runs: &[Run]| {
        // No quantity can be zero, so a zero means that its counter does not work here.
        let value = |run: &Run| run.values.get(&quantity).copied().filter(|it| *it > 0.0);
        let values: Option<Vec<f64>> = runs.iter().map(value).collect();
        values.with_context(|| format!("a run has not measured the {}", quantity.describe()))
    };
    let our_values = values(ours)?;
    let etcd_values = values(etcd)?;
    let pairs = our_values.iter().zip(&etcd_values);
    let ratios: Vec<f64> = pairs.map(|(ours, etcd)| ours / etcd).collect();
    let digits = quantity.digits();
    let mut note = format!(
        "{}; {:.digits$}, etcd {:.digits$}",
        range(&ratios, 2),
        median(our_values),
        median(etcd_values)
    );
    let mut etcd_problems = Problems::new();
    for (what, count) in etcd.iter().flat_map(|run| &run.problems) {
        *etcd_problems.entry(what.clone()).or_default() += count;
    }
    for problem in describe(&etcd_problems) {
        note.push_str(&format!("; on etcd, {problem}"));
    }
    Ok((median(ratios), note))
}

fn describe(problems: &Problems) -> Vec<String> {
    problems
        .iter()
        .map(|(what, count)| format!("{what} ({count} times)"))
        .collect()
}

fn figure(scenario: &Scenario, row: Row, value: Option<f64>, note: String) -> Figure {
    let (name, quantity, comparison, target) = row;
    let what = format!(
        "3 members on cloud disks, {}: {}, relative to etcd",
        scenario.what,
        quantity.describe()
    );
    Figure {
        name: name.into(),
        what: what.into(),
        unit: "x",
        comparison,
        target,
        value,
        note,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runs(quantity: Quantity, values: [f64; 3]) -> [Run; 3] {
        values.map(|value| Run {
            values: BTreeMap::from([(quantity, value)]),
            problems: Problems::new(),
        })
    }

    #[test]
    fn a_figure_is_the_median_of_its_pairs_with_etcds_problems() {
        let ours = runs(Quantity::PodRate, [600.0, 900.0, 700.0]);
        let mut etcd = runs(Quantity::PodRate, [400.0, 500.0, 200.0]);
        etcd[0].problems.insert("a watch ended".into(), 1);
        etcd[2].problems.insert("a watch ended".into(), 2);
        let (ratio, note) = summarise(Quantity::PodRate, &ours, &etcd).unwrap();
        assert_eq!(ratio, 1.8);
        assert_eq!(
            note,
            "1.50–3.50; 700, etcd 400; on etcd, a watch ended (3 times)"
        );
    }

    #[test]
    fn a_counter_that_counts_nothing_passes_no_target() {
        let ours = runs(Quantity::DiskBytes, [0.0; 3]);
        let etcd = runs(Quantity::DiskBytes, [2.0; 3]);
        assert!(summarise(Quantity::DiskBytes, &ours, &etcd).is_err());
    }
}
