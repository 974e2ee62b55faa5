//! A stock control plane starts large pods on KWOK's nodes, on both deployments and on stock etcd
//! in turn. Each run has a new cluster.

mod calls;
mod failure;
pub(crate) mod kubernetes;
mod usage;

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use local_cluster::kubernetes::Programs;
use local_cluster::members::Stock;
use local_cluster::{Deployment, PATIENCE, build_peer};
use proto::etcd::RangeRequest;
use tokio::time::{Instant, sleep, timeout};

use super::super::side::{Rounds, Side};
use super::super::{Comparison, Figure, Plan, Table, median, print_step, range};
use super::cloud;
use calls::Calls;
use kubernetes::{Kubernetes, Size};
use usage::Usage;

/// The pause after the nodes are ready, in which the controllers finish their work on new nodes.
const SETTLE: Duration = Duration::from_secs(10);

/// One figure, which is relative to etcd.
struct Row {
    name: &'static str,
    what: &'static str,
    /// The highest ratio that passes.
    target: Option<f64>,
    value: fn(&Run) -> f64,
    /// Describes the runs of one side, for the note.
    details: fn(&[Run]) -> String,
}

const ROWS: [Row; 2] = [
    Row {
        name: "kwok_time",
        what: "seconds until all pods are ready",
        target: None,
        value: |run| run.seconds,
        details: |runs| {
            let kilobytes = median_of(runs, |run| run.pod_bytes as f64 / 1e3);
            let usage = Usage::median(runs.iter().map(|run| &run.kubernetes));
            let count = median_of(runs, |run| run.calls.count());
            let mean_ms = median_of(runs, |run| run.calls.mean_ms());
            let p99_ms = median_of(runs, |run| run.calls.p99_bound_ms());
            format!(
                "a stored pod has {kilobytes:.1} KB; CPU seconds: {usage}; {count:.0} storage calls, \
                 mean {mean_ms:.0} ms, p99 at most {p99_ms:.0} ms"
            )
        },
    },
    Row {
        name: "kwok_cpu",
        what: "seconds of all servers' CPU time",
        target: Some(0.8),
        value: |run| run.store.total(),
        details: |runs| Usage::median(runs.iter().map(|run| &run.store)).to_string(),
    },
];

/// The results of one cluster, from the creation of the ReplicaSets until all pods are ready.
struct Run {
    seconds: f64,
    store: Usage,
    kubernetes: Usage,
    calls: Calls,
    /// The size of a ready pod's value in the store.
    pod_bytes: usize,
}

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    if !plan.wants(&ROWS.map(|row| row.name)) {
        return Ok(());
    }
    let stock = Stock::build(&plan.repository, "3.7")?.context("etcd could not be built here")?;
    let kwok = build_peer(&plan.repository, "kwok")?.context("KWOK could not be built here")?;
    let programs = match Programs::prebuilt(&plan.repository)? {
        Some(programs) => programs,
        None => Programs::built(&plan.repository)?,
    };
    let size = Size::percent(plan.large_percent);
    let scenario = format!(
        "a stock control plane starts {} pods on {} of KWOK's nodes",
        size.pods(),
        size.nodes
    );
    let mut rounds = Rounds::new();
    let mut lines = Vec::new();
    for number in 1..=plan.pairs {
        for side in Side::ROUND {
            let who = side.name();
            print_step(format!("round {number}, {who}: {scenario}"));
            // Our log must explain a failure. etcd would spend CPU time on a warning for each slow
            // request.
            let logging = match side {
                Side::DropIn | Side::Standalone => "--log-level=info",
                Side::Etcd => "--log-level=error",
            };
            let setup = cloud::setup(plan, &stock, side).flags([logging]);
            let servers = side.start(setup).await?;
            let run = run_once(plan, &programs, &kwok, &servers, size).await;
            let run = run.with_context(|| format!("on {who}"))?;
            for row in &ROWS {
                let summary = row.summary(std::slice::from_ref(&run));
                let line = format!("{who}: {}: {summary}", row.what);
                eprintln!("    {line}");
                lines.push(line);
            }
            rounds.push(side, run);
        }
    }
    for row in &ROWS {
        for side in Side::OURS {
            table.push(row.figure(&scenario, side, &rounds));
        }
    }
    table.appendix.push((scenario, lines));
    Ok(())
}

async fn run_once(
    plan: &Plan,
    programs: &Programs,
    kwok: &Path,
    servers: &Deployment,
    size: Size,
) -> anyhow::Result<Run> {
    let mut kubernetes = Kubernetes::start(programs.clone(), servers)?;
    let steps = async {
        kubernetes.start_controllers(kwok).await?;
        kubernetes.add_nodes(size).await?;
        sleep(SETTLE).await;
        start_pods(&kubernetes, servers, size).await
    };
    let result = steps.await;
    match result {
        Ok(run) => Ok(run),
        Err(error) => Err(failure::explain(plan, &kubernetes, servers, &error).await),
    }
}

async fn start_pods(
    kubernetes: &Kubernetes<'_>,
    servers: &Deployment,
    size: Size,
) -> anyhow::Result<Run> {
    let calls_before = Calls::parse(&kubernetes.get(&["--raw=/metrics"])?);
    let store = usage::Meter::of_servers(servers)?;
    let components = usage::Meter::of_components(kubernetes.components())?;
    let began = Instant::now();
    kubernetes.add_pods(size).await?;
    let seconds = began.elapsed().as_secs_f64();
    let store = store.read()?;
    let components = components.read()?;
    let calls = Calls::parse(&kubernetes.get(&["--raw=/metrics"])?);
    Ok(Run {
        seconds,
        store,
        kubernetes: components,
        calls: calls.since(&calls_before)?,
        pod_bytes: stored_pod_bytes(servers).await?,
    })
}

async fn stored_pod_bytes(servers: &Deployment) -> anyhow::Result<usize> {
    let request = RangeRequest {
        key: "/registry/pods/".into(),
        range_end: "/registry/pods0".into(),
        limit: 1,
        ..RangeRequest::default()
    };
    let mut client = servers.client(0);
    let response = timeout(PATIENCE, client.kv.range(request)).await??;
    let pod = response.get_ref().kvs.first();
    Ok(pod.context("the store has no pod")?.value.len())
}

impl Row {
    fn summary(&self, runs: &[Run]) -> String {
        let value = median_of(runs, self.value);
        format!("{value:.1} ({})", (self.details)(runs))
    }

    fn figure(&self, scenario: &str, side: Side, rounds: &Rounds<Run>) -> Figure {
        let ours = rounds.of(side);
        let etcd = rounds.of(Side::Etcd);
        let ratio = |(ours, etcd)| (self.value)(ours) / (self.value)(etcd);
        let ratios: Vec<f64> = ours.iter().zip(etcd).map(ratio).collect();
        let note = format!(
            "{}; {}, etcd {}",
            range(&ratios, 2),
            self.summary(ours),
            self.summary(etcd)
        );
        let (comparison, target) = match self.target {
            Some(target) => (Comparison::AtMost, target),
            None => (Comparison::NoTarget, 0.0),
        };
        Figure {
            name: self.name.into(),
            case: side.name().into(),
            what: format!("{scenario}: {}, relative to etcd", self.what).into(),
            unit: "x",
            comparison,
            target,
            value: Some(median(ratios)),
            note,
        }
    }
}

fn median_of(runs: &[Run], value: fn(&Run) -> f64) -> f64 {
    median(runs.iter().map(value).collect())
}
