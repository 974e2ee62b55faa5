//! Append performance compared with the raw disk and with etcd, measured with `journal bench` in pairs of runs.

use std::borrow::Cow;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::Value;
use tokio::process::Command;

use super::adapters::closed_loop;
use super::{Comparison, Figure, Plan, Table, list, median, print_step};
use crate::bench::load::{self, Profile};
use local_cluster::etcd::{self, Etcd};
use local_cluster::{Cluster, Options, sibling_program};

pub const NAMES: [&str; 6] = [
    "append_1_p50",
    "append_256_ratio",
    "append_256_p99_ratio",
    "append_1000_ratio",
    "append_1000_p99_ratio",
    "tail_lag_p99",
];

/// The pause between the loads at full speed and the measurement of a tail reader's lag. Those loads write gigabytes to
/// each node, and the journal is trimmed when they end. The trim keeps the disk busy (on a virtual machine, the host's
/// disk), so for a while every sync takes hundreds of milliseconds. The pause lets that time pass.
const PAUSE_AFTER_LOAD: Duration = Duration::from_secs(20);

/// The results of one pair of runs.
#[derive(Default)]
struct Pair {
    p50_ratio: f64,
    /// The journal's results divided by etcd's: (number of appenders, ratio of the rates, ratio of p99).
    against_etcd: Vec<(u64, f64, f64)>,
    tail_lag_ms: f64,
}

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let etcd = etcd::program(&plan.repository)?;
    let mut pairs = Vec::new();
    let mut lines = Vec::new();
    for number in 1..=plan.pairs {
        print_step(format!("pair {number} of {}: disk, ping, journal, etcd", plan.pairs));
        pairs.push(pair(plan, etcd.as_deref(), &mut lines).await?);
    }
    table.appendix.push(("Every load of the pairs, as `journal bench` and `chaos load` reported it".into(), lines));

    let all = |of: &dyn Fn(&Pair) -> Option<f64>| -> Vec<f64> { pairs.iter().filter_map(of).collect() };
    let mut push = |name, what, comparison, target, unit, values: Vec<f64>| {
        let value = (!values.is_empty()).then(|| median(values.clone()));
        let note = if values.is_empty() { "etcd could not be built here".into() } else { list(&values, 2) };
        table.push(Figure {
            name: Cow::Borrowed(name),
            what: Cow::Borrowed(what),
            unit,
            comparison,
            target,
            value,
            note,
        });
    };
    push(
        NAMES[0],
        "1 appender, p50, relative to the p50 of 3 concurrent fdatasyncs + 2 pings",
        Comparison::AtMost,
        1.3,
        "x",
        all(&|pair| Some(pair.p50_ratio)),
    );
    let ratio = |appenders: u64, p99: bool| {
        all(&move |pair| {
            let found = pair.against_etcd.iter().find(|(of, ..)| *of == appenders)?;
            Some(if p99 { found.2 } else { found.1 })
        })
    };
    push(
        NAMES[1],
        "256 appenders, appends/s relative to etcd's puts/s",
        Comparison::AtLeast,
        8.0,
        "x",
        ratio(256, false),
    );
    push(NAMES[2], "256 appenders, p99 relative to etcd's p99", Comparison::Below, 1.0, "x", ratio(256, true));
    push(
        NAMES[3],
        "1000 appenders, appends/s relative to etcd's puts/s",
        Comparison::AtLeast,
        8.0,
        "x",
        ratio(1000, false),
    );
    push(NAMES[4], "1000 appenders, p99 relative to etcd's p99", Comparison::Below, 1.0, "x", ratio(1000, true));
    push(
        NAMES[5],
        "tail reader at a follower, p99 after the acknowledgement, at half of the 256-appender rate",
        Comparison::AtMost,
        2.0,
        "ms",
        all(&|pair| Some(pair.tail_lag_ms)),
    );
    Ok(())
}

async fn pair(plan: &Plan, etcd: Option<&Path>, lines: &mut Vec<String>) -> anyhow::Result<Pair> {
    let dir = plan.fresh("pair")?;
    let baseline = bench(plan, lines, &["--only", "disk,ping", "--disk-dir", &text(dir.path())]).await?;
    let sync = number(&baseline["disk"][1]["p50_us"])?;
    let ping = number(&baseline["ping"]["p50_us"])?;

    let cluster = Cluster::start(Options { dir: Some(dir.path().join("journal")), ..Options::default() }).await?;
    // Create the journal here instead of leaving that to `journal bench`. Then the same journal serves both runs of
    // `journal bench`, and we can find its leader and choose a follower for the tail reader.
    let journal = cluster.journal("figures").await?;
    let leader = cluster.leader_of(journal.id()).await?;
    let follower = cluster.others(leader).next().context("three nodes run")?.1.endpoint().to_string();
    let endpoints = cluster.endpoints().join(",");
    let pids = joined(cluster.nodes().iter().filter_map(|node| node.pid()));
    let ours = [
        "--endpoints",
        &endpoints,
        "--journal",
        "figures",
        "--delete-entries",
        "--server-pids",
        &pids,
        "--sizes",
        "256",
    ];
    let appends = bench(plan, lines, &[&ours[..], &["--only", "closed", "--appenders", "1,256,1000"]].concat()).await?;
    let (rate_256, _, _) = of_load(&appends, 256)?;
    tokio::time::sleep(PAUSE_AFTER_LOAD).await;
    let half = format!("{}", (rate_256 / 2.0) as u64);
    let open =
        bench(plan, lines, &[&ours[..], &["--only", "open", "--rates", &half, "--tail-node", &follower]].concat())
            .await?;
    let tail_lag_ms = number(&open["loads"][0]["tail_lag"]["p99_us"])? / 1000.0;
    let killed = cluster.stop().await;
    ensure!(killed.is_empty(), "nodes did not stop after the load: {}", killed.join(", "));
    drop(cluster);

    let mut pair = Pair { p50_ratio: of_load(&appends, 1)?.1 / (sync + 2.0 * ping), tail_lag_ms, ..Pair::default() };
    let Some(etcd) = etcd else { return Ok(pair) };
    let members = Etcd::start(etcd, &dir.path().join("etcd")).await?;
    for appenders in [256, 1000] {
        let theirs = load::LoadPlan {
            endpoints: vec![members.leader().await?],
            server_pids: members.pids(),
            warm_up: Duration::from_secs(plan.warm_up_s),
            ..closed_loop(Profile::Put, appenders, 100_000, 256, plan.duration_s)
        };
        let theirs = tokio::task::spawn_blocking(move || load::run(&theirs)).await??;
        ensure!(theirs.failed == 0, "{} puts failed: {:?}", theirs.failed, theirs.first_failure);
        lines.extend(theirs.lines().into_iter().map(|line| format!("etcd: {line}")));
        let (our_rate, _, our_p99) = of_load(&appends, appenders as u64)?;
        let ratios = (our_rate / theirs.per_second, our_p99 / theirs.all.p99_us as f64);
        pair.against_etcd.push((appenders as u64, ratios.0, ratios.1));
    }
    members.stop().await;
    Ok(pair)
}

/// (answers per second, p50, p99) of the load with this number of appenders.
fn of_load(report: &Value, appenders: u64) -> anyhow::Result<(f64, f64, f64)> {
    let loads = report["loads"].as_array().context("the load program reports its loads")?;
    let load = loads.iter().find(|load| load["appenders"] == appenders).context("a load is missing")?;
    let failed = load["rejected"].as_u64().unwrap_or(0) + load["unknown"].as_u64().unwrap_or(0);
    ensure!(failed == 0, "{failed} entries failed: {}", load["first_failure"]);
    Ok((number(&load["per_second"])?, number(&load["p50_us"])?, number(&load["p99_us"])?))
}

/// Runs `journal bench`, shows its progress, and returns its report.
async fn bench(plan: &Plan, lines: &mut Vec<String>, args: &[&str]) -> anyhow::Result<Value> {
    let program = sibling_program("journal")?;
    let output = Command::new(program)
        .args(["bench", "--json"])
        .args(["--warm-up", &plan.warm_up_s.to_string(), "--duration", &plan.duration_s.to_string()])
        .args(args)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .context("cannot run journal bench")?;
    let progress = String::from_utf8_lossy(&output.stderr);
    for line in progress.lines() {
        eprintln!("    {line}");
        lines.push(without_directory(line));
    }
    ensure!(output.status.success(), "journal bench {args:?} failed");
    serde_json::from_slice(&output.stdout).context("journal bench did not print JSON")
}

/// Removes the disk's directory from a line, because the table must not contain local paths.
fn without_directory(line: &str) -> String {
    match line.strip_prefix("disk of ").and_then(|rest| rest.split_once(": ")) {
        Some((_, what)) => format!("disk: {what}"),
        None => line.to_owned(),
    }
}

fn number(value: &Value) -> anyhow::Result<f64> {
    value.as_f64().context("a number is missing in the report of journal bench")
}

fn joined(pids: impl Iterator<Item = u32>) -> String {
    pids.map(|pid| pid.to_string()).collect::<Vec<_>>().join(",")
}

fn text(path: &Path) -> String {
    path.display().to_string()
}
