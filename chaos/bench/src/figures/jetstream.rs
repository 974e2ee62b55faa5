//! The journal as a service of its own: its appends beside those of NATS JetStream.

use std::time::Duration;

use anyhow::{Context, ensure};
use local_cluster::{Cluster, Options, Timers, build_peer};

use super::{Comparison, Figure, Plan, Table, median, print_step, range};
use crate::journal::jetstream::{self, Syncs};
use crate::journal::{self, Load};

pub const NAMES: [&str; 2] = ["jetstream_synced_ratio", "jetstream_default_ratio"];

const APPENDERS: usize = 256;
/// The longest pause after a load. A load writes gigabytes, and their deletion keeps the disk busy
/// (on a virtual machine, the host's disk), so for a while every sync takes hundreds of
/// milliseconds.
const PAUSE_AFTER_LOAD: Duration = Duration::from_secs(20);

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let program =
        build_peer(&plan.repository, "nats")?.context("nats-server could not be built here")?;
    let mut ours = Vec::new();
    let mut synced = Vec::new();
    let mut default = Vec::new();
    let mut lines = Vec::new();
    for number in 1..=plan.pairs {
        print_step(format!(
            "pair {number} of {}: journal, JetStream with and without syncs",
            plan.pairs
        ));
        let load = on_journal(plan).await?;
        ours.push(finish(plan, "journal", load, &mut lines).await?);
        for (syncs, who, loads) in [
            (Syncs::Always, "JetStream, synced", &mut synced),
            (Syncs::Periodically, "JetStream, default", &mut default),
        ] {
            let dir = plan.fresh("jetstream")?;
            let load = jetstream::closed(
                &program,
                &dir.path().canonicalize()?,
                syncs,
                APPENDERS,
                &lengths(plan),
            )
            .await?;
            drop(dir);
            loads.push(finish(plan, who, load, &mut lines).await?);
        }
    }
    table
        .appendix
        .push(("256 appenders on a journal and on JetStream".into(), lines));
    let mode = "with `sync_interval: always`";
    table.push(ratio(NAMES[0], mode, Comparison::AtLeast, &ours, &synced));
    let mode = "in its default mode, which acknowledges before it syncs";
    table.push(ratio(NAMES[1], mode, Comparison::NoTarget, &ours, &default));
    Ok(())
}

fn lengths(plan: &Plan) -> journal::Plan {
    let warm_up = Duration::from_secs(plan.warm_up_s);
    let duration = Duration::from_secs(plan.duration_s);
    journal::Plan {
        warm_up,
        duration,
        server_pids: Vec::new(),
    }
}

/// Runs the load on a new cluster, as each load on JetStream does.
async fn on_journal(plan: &Plan) -> anyhow::Result<Load> {
    let dir = plan.fresh("journal")?;
    let cluster = Cluster::start(Options {
        dir: Some(dir.path().to_owned()),
        timers: Timers::Production,
        ..Options::default()
    })
    .await?;
    let id = cluster.journal("figures").await?.id();
    let server_pids = cluster
        .nodes()
        .iter()
        .filter_map(|node| node.pid())
        .collect();
    let load = journal::Plan {
        server_pids,
        ..lengths(plan)
    };
    let endpoints = cluster.endpoints();
    journal::closed(&endpoints, id, APPENDERS, &load).await
}

/// Records a load, and lets the disk delete its files before the next load begins.
async fn finish(
    plan: &Plan,
    who: &str,
    load: Load,
    lines: &mut Vec<String>,
) -> anyhow::Result<Load> {
    let line = format!("{who}: {}", load.line());
    eprintln!("    {line}");
    lines.push(line);
    ensure!(
        load.failed == 0,
        "{who}: {} appends failed: {:?}",
        load.failed,
        load.first_failure
    );
    ensure!(load.per_second > 0.0, "{who}: no append was answered");
    tokio::time::sleep(PAUSE_AFTER_LOAD.min(lengths(plan).duration)).await;
    Ok(load)
}

fn ratio(
    name: &'static str,
    mode: &str,
    comparison: Comparison,
    ours: &[Load],
    theirs: &[Load],
) -> Figure {
    let ratios: Vec<f64> = ours
        .iter()
        .zip(theirs)
        .map(|(ours, theirs)| ours.per_second / theirs.per_second)
        .collect();
    let describe = |loads: &[Load]| {
        let rate = median(loads.iter().map(|load| load.per_second).collect());
        let p99_us = loads.iter().map(|load| load.latency.p99_us as f64);
        format!("{rate:.0}/s, p99 {:.1} ms", median(p99_us.collect()) / 1e3)
    };
    let note = format!(
        "{}; {}; JetStream {}",
        range(&ratios, 2),
        describe(ours),
        describe(theirs)
    );
    Figure {
        name: name.into(),
        what: format!("256 appenders, appends/s relative to NATS JetStream {mode}").into(),
        unit: "x",
        comparison,
        target: 2.0,
        value: Some(median(ratios)),
        note,
    }
}
