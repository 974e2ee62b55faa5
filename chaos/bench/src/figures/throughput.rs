//! Append performance compared with the raw disk and with etcd, measured in pairs of runs.

use std::borrow::Cow;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use etcd_load::Profile;
use local_cluster::members::Stock;
use local_cluster::{Cluster, Options, Timers, sibling_program};
use serde_json::Value;
use tokio::process::Command;

use super::adapters::{closed_loop, scene};
use super::{Comparison, Figure, Plan, Table, median, print_step, range};
use crate::journal::{self, Bench, ping};

pub const NAMES: [&str; 6] = [
    "append_1_p50",
    "append_256_ratio",
    "append_256_p99_ratio",
    "append_1000_ratio",
    "append_1000_p99_ratio",
    "tail_lag_p99",
];

/// The pause between the loads at full speed and the measurement of a tail reader's lag. Those
/// loads write gigabytes to each node, and the journal is trimmed when they end. The trim keeps the
/// disk busy (on a virtual machine, the host's disk), so for a while every sync takes hundreds of
/// milliseconds. The pause lets that time pass.
pub(super) const PAUSE_AFTER_LOAD: Duration = Duration::from_secs(20);

/// The results of one pair of runs.
#[derive(Default)]
struct Pair {
    p50_ratio: f64,
    /// The journal's results divided by etcd's: (number of appenders, ratio of the rates, ratio of
    /// p99).
    against_etcd: Vec<(u64, f64, f64)>,
    tail_lag_ms: f64,
}

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let etcd = Stock::build(&plan.repository, "3.7")?;
    let mut pairs = Vec::new();
    let mut lines = Vec::new();
    for number in 1..=plan.pairs {
        print_step(format!(
            "pair {number} of {}: disk, ping, journal, etcd",
            plan.pairs
        ));
        pairs.push(pair(plan, etcd.as_ref(), &mut lines).await?);
    }
    table
        .appendix
        .push(("Every load of the pairs".into(), lines));

    let all =
        |of: &dyn Fn(&Pair) -> Option<f64>| -> Vec<f64> { pairs.iter().filter_map(of).collect() };
    let mut push = |name, what, comparison, target, unit, values: Vec<f64>| {
        let value = (!values.is_empty()).then(|| median(values.clone()));
        let note = if values.is_empty() {
            "etcd could not be built here".into()
        } else {
            range(&values, 2)
        };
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
        Comparison::NoTarget,
        0.0,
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
    push(
        NAMES[2],
        "256 appenders, p99 relative to etcd's p99",
        Comparison::Below,
        1.0,
        "x",
        ratio(256, true),
    );
    push(
        NAMES[3],
        "1000 appenders, appends/s relative to etcd's puts/s",
        Comparison::AtLeast,
        8.0,
        "x",
        ratio(1000, false),
    );
    push(
        NAMES[4],
        "1000 appenders, p99 relative to etcd's p99",
        Comparison::Below,
        1.0,
        "x",
        ratio(1000, true),
    );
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

async fn pair(plan: &Plan, etcd: Option<&Stock>, lines: &mut Vec<String>) -> anyhow::Result<Pair> {
    let dir = plan.fresh("pair")?;
    let warm_up = Duration::from_secs(plan.warm_up_s);
    let duration = Duration::from_secs(plan.duration_s);
    let sync_us = sync_p50_us(plan, dir.path(), lines).await?;
    let ping = ping::measure(duration).await?;
    note(lines, format!("ping: {}", ping.line()));

    let cluster = Cluster::start(Options {
        dir: Some(dir.path().join("journal")),
        timers: Timers::Production,
        ..Options::default()
    })
    .await?;
    let id = cluster.journal("figures").await?.id();
    let leader = cluster.leader_of(id).await?;
    let follower = cluster
        .others(leader)
        .next()
        .context("three nodes run")?
        .1
        .endpoint()
        .to_string();
    let server_pids = cluster
        .nodes()
        .iter()
        .filter_map(|node| node.pid())
        .collect();
    let bench = Bench {
        endpoints: cluster.endpoints(),
        journal: id,
        plan: journal::Plan {
            warm_up,
            duration,
            server_pids,
        },
    };
    let mut closed = async |appenders| {
        let load = bench.closed(appenders).await?;
        note(
            lines,
            format!("journal, {appenders} appenders: {}", load.line()),
        );
        ensure!(
            load.failed == 0,
            "{} entries failed: {:?}",
            load.failed,
            load.first_failure
        );
        Ok(load)
    };
    let appender_1 = closed(1).await?;
    let appenders_256 = closed(256).await?;
    let appenders_1000 = closed(1000).await?;
    tokio::time::sleep(PAUSE_AFTER_LOAD).await;
    let half = (appenders_256.per_second / 2.0) as u64;
    let (open, tail_lag) = bench.open(half, follower).await?;
    note(lines, format!("journal, {half}/s due: {}", open.line()));
    note(
        lines,
        format!("  tail lag after the acknowledgement: {}", tail_lag.line()),
    );
    let killed = cluster.stop().await;
    ensure!(
        killed.is_empty(),
        "nodes did not stop after the load: {}",
        killed.join(", ")
    );
    drop(cluster);

    let p50_ratio = appender_1.latency.p50_us as f64 / (sync_us + 2.0 * ping.p50_us as f64);
    let mut pair = Pair {
        p50_ratio,
        tail_lag_ms: tail_lag.p99_us as f64 / 1000.0,
        ..Pair::default()
    };
    let Some(etcd) = etcd else { return Ok(pair) };
    let members = scene::etcd(plan, etcd).await?;
    for (appenders, ours) in [(256, appenders_256), (1000, appenders_1000)] {
        let theirs = etcd_load::LoadPlan {
            endpoints: vec![scene::leaders_endpoint(&members).await?],
            server_pids: scene::pids(&members).await?,
            warm_up,
            ..closed_loop(Profile::Put, appenders, 100_000, 256, plan.duration_s)
        };
        let theirs = tokio::task::spawn_blocking(move || etcd_load::run(&theirs)).await??;
        ensure!(
            theirs.failed == 0,
            "{} puts failed: {:?}",
            theirs.failed,
            theirs.first_failure
        );
        lines.extend(
            theirs
                .lines()
                .into_iter()
                .map(|line| format!("etcd: {line}")),
        );
        let ratios = (
            ours.per_second / theirs.per_second,
            ours.latency.p99_us as f64 / theirs.all.p99_us as f64,
        );
        pair.against_etcd
            .push((appenders as u64, ratios.0, ratios.1));
    }
    members.stop().await?;
    Ok(pair)
}

/// Measures the disk of `dir` with `journal bench`. Returns the p50 of three concurrent streams.
async fn sync_p50_us(plan: &Plan, dir: &Path, lines: &mut Vec<String>) -> anyhow::Result<f64> {
    let output = Command::new(sibling_program("journal")?)
        .args([
            "bench",
            "--json",
            "--duration",
            &format!("{}s", plan.duration_s),
            "--disk-dir",
        ])
        .arg(dir)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .context("cannot run journal bench")?;
    String::from_utf8_lossy(&output.stderr)
        .lines()
        .for_each(|line| note(lines, format!("disk: {line}")));
    ensure!(output.status.success(), "journal bench failed");
    let report: Value =
        serde_json::from_slice(&output.stdout).context("journal bench did not print JSON")?;
    report[1]["p50_us"]
        .as_f64()
        .context("a number is missing in the report of journal bench")
}

/// Shows a line as progress, and keeps it for the table's appendix.
pub(super) fn note(lines: &mut Vec<String>, line: String) {
    eprintln!("    {line}");
    lines.push(line);
}
