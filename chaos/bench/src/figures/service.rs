//! The journal as a service of its own: its appends beside those of NATS JetStream, and the cost of
//! a condition.

use std::time::Duration;

use anyhow::{Context, ensure};
use local_cluster::{Cluster, Options, Timers, build_peer};

use super::throughput::{PAUSE_AFTER_LOAD, note};
use super::{Comparison, Figure, Plan, Table, median, print_step, range};
use crate::journal::jetstream::{self, Syncs};
use crate::journal::{self, Bench, Load};

const APPENDERS: usize = 256;
const JETSTREAM: [&str; 4] = [
    "jetstream_synced_ratio",
    "jetstream_synced_p99_ratio",
    "jetstream_default_ratio",
    "jetstream_default_p99_ratio",
];
const CONDITIONAL: &str = "conditional_ratio";

pub async fn measure(plan: &Plan, table: &mut Table) {
    if plan.wants(&JETSTREAM) {
        let result = against_jetstream(plan, table).await;
        table.record_part("JetStream", result);
    }
    if plan.wants(&[CONDITIONAL]) {
        let result = conditional(plan, table).await;
        table.record_part("the conditional appender", result);
    }
}

async fn against_jetstream(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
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
        let load = on_journal(plan, async |bench| bench.closed(APPENDERS).await).await?;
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
    for (names, mode, theirs, [faster, lower]) in [
        (
            &JETSTREAM[..2],
            "with `sync_interval: always`",
            synced,
            [Comparison::AtLeast, Comparison::Below],
        ),
        (
            &JETSTREAM[2..],
            "in its default mode, which acknowledges before it syncs",
            default,
            [Comparison::NoTarget; 2],
        ),
    ] {
        let what = |measure| format!("256 appenders, {measure} relative to NATS JetStream {mode}");
        table.push(ratio(
            names[0],
            what("appends/s"),
            (faster, 2.0),
            RATE,
            &ours,
            &theirs,
        ));
        table.push(ratio(
            names[1],
            what("p99"),
            (lower, 1.0),
            P99,
            &ours,
            &theirs,
        ));
    }
    Ok(())
}

async fn conditional(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let mut with = Vec::new();
    let mut without = Vec::new();
    let mut lines = Vec::new();
    for number in 1..=plan.pairs {
        print_step(format!(
            "pair {number} of {}: one pipelined appender, with and without a condition",
            plan.pairs
        ));
        for (is_conditional, who, loads) in [
            (true, "conditional", &mut with),
            (false, "plain", &mut without),
        ] {
            let load = on_journal(plan, async |bench| {
                bench.pipelined(APPENDERS, is_conditional).await
            })
            .await?;
            loads.push(finish(plan, who, load, &mut lines).await?);
        }
    }
    table
        .appendix
        .push(("One appender with 256 entries in flight".into(), lines));
    let what =
        "a conditional appender with 256 entries in flight, appends/s relative to a plain one";
    table.push(ratio(
        CONDITIONAL,
        what.into(),
        (Comparison::AtLeast, 0.9),
        RATE,
        &with,
        &without,
    ));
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

/// Runs a load on a new cluster, as each load on JetStream does.
async fn on_journal(
    plan: &Plan,
    load: impl AsyncFnOnce(&Bench) -> anyhow::Result<Load>,
) -> anyhow::Result<Load> {
    let dir = plan.fresh("service")?;
    let cluster = Cluster::start(Options {
        dir: Some(dir.path().to_owned()),
        timers: Timers::Production,
        ..Options::default()
    })
    .await?;
    let journal = cluster.journal("figures").await?.id();
    let server_pids = cluster
        .nodes()
        .iter()
        .filter_map(|node| node.pid())
        .collect();
    load(&Bench {
        endpoints: cluster.endpoints(),
        journal,
        plan: journal::Plan {
            server_pids,
            ..lengths(plan)
        },
    })
    .await
}

/// Records a load, and lets the disk delete its files before the next load begins.
async fn finish(
    plan: &Plan,
    who: &str,
    load: Load,
    lines: &mut Vec<String>,
) -> anyhow::Result<Load> {
    note(lines, format!("{who}: {}", load.line()));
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

/// One result of a load, with its unit and its number of decimals.
type Measure = (fn(&Load) -> f64, &'static str, usize);
const RATE: Measure = (|load| load.per_second, "/s", 0);
const P99: Measure = (|load| load.latency.p99_us as f64 / 1000.0, " ms", 1);

fn ratio(
    name: &'static str,
    what: String,
    (comparison, target): (Comparison, f64),
    (of, unit, digits): Measure,
    loads: &[Load],
    bases: &[Load],
) -> Figure {
    let ratios: Vec<f64> = loads
        .iter()
        .zip(bases)
        .map(|(load, base)| of(load) / of(base))
        .collect();
    let [load, base] = [loads, bases].map(|loads| median(loads.iter().map(of).collect()));
    let note = format!(
        "{}; {load:.digits$}{unit} against {base:.digits$}{unit}",
        range(&ratios, 2)
    );
    Figure {
        name: name.into(),
        what: what.into(),
        unit: "x",
        comparison,
        target,
        value: Some(median(ratios)),
        note,
    }
}
