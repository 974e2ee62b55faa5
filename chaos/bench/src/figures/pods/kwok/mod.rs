//! A stock control plane starts large pods on KWOK's nodes, on three members and on three of stock
//! etcd in turn. Each run has a new cluster.

mod calls;
mod failure;
mod kubernetes;
mod usage;

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use local_cluster::kubernetes::Programs;
use local_cluster::members::{Program, Stock};
use local_cluster::{Deployment, PATIENCE, build_peer};
use proto::etcd::RangeRequest;
use tokio::time::{Instant, sleep, timeout};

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

const ROWS: [Row; 3] = [
    Row {
        name: "kwok_time",
        what: "seconds until all pods are ready",
        target: None,
        value: |run| run.seconds,
        details: |runs| {
            let kilobytes = median_of(runs, |run| run.pod_bytes as f64 / 1e3);
            let usage = Usage::median(runs.iter().map(|run| &run.kubernetes));
            format!("a stored pod has {kilobytes:.1} KB; CPU seconds: {usage}")
        },
    },
    Row {
        name: "kwok_cpu",
        what: "seconds of all members' CPU time",
        target: Some(0.5),
        value: |run| run.store.total(),
        details: |runs| Usage::median(runs.iter().map(|run| &run.store)).to_string(),
    },
    Row {
        name: "kwok_latency",
        what: "the API server's mean latency of storage calls in ms",
        target: None,
        value: |run| run.calls.mean_ms(),
        details: |runs| {
            let count = median_of(runs, |run| run.calls.count());
            let p99_ms = median_of(runs, |run| run.calls.p99_bound_ms());
            format!("{count:.0} calls; p99 at most {p99_ms:.0} ms")
        },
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
    let mut ours = Vec::new();
    let mut etcd = Vec::new();
    let mut lines = Vec::new();
    for number in 1..=plan.pairs {
        // Our members' log must explain a failure. etcd would spend CPU time on a warning for each
        // slow request.
        for (program, who, logging, runs) in [
            (Program::Ours, "members", "--log-level=info", &mut ours),
            (Program::Stock, "etcd", "--log-level=error", &mut etcd),
        ] {
            let pairs = plan.pairs;
            print_step(format!("pair {number} of {pairs}, on {who}: {scenario}"));
            let setup = cloud::setup(plan, &stock).flags([logging]);
            let members = setup.start_as(program).await?;
            let run = run_once(plan, &programs, &kwok, &members, size).await;
            let run = run.with_context(|| format!("on {who}"))?;
            for row in &ROWS {
                let summary = row.summary(std::slice::from_ref(&run));
                let line = format!("{who}: {}: {summary}", row.what);
                eprintln!("    {line}");
                lines.push(line);
            }
            runs.push(run);
        }
    }
    for row in &ROWS {
        table.push(row.figure(&scenario, &ours, &etcd));
    }
    table.appendix.push((scenario, lines));
    Ok(())
}

async fn run_once(
    plan: &Plan,
    programs: &Programs,
    kwok: &Path,
    members: &Deployment,
    size: Size,
) -> anyhow::Result<Run> {
    let mut kubernetes = Kubernetes::start(programs.clone(), members)?;
    let steps = async {
        kubernetes.start_controllers(kwok).await?;
        kubernetes.add_nodes(size).await?;
        sleep(SETTLE).await;
        start_pods(&kubernetes, members, size).await
    };
    let result = steps.await;
    match result {
        Ok(run) => Ok(run),
        Err(error) => Err(failure::explain(plan, &kubernetes, members, &error).await),
    }
}

async fn start_pods(
    kubernetes: &Kubernetes<'_>,
    members: &Deployment,
    size: Size,
) -> anyhow::Result<Run> {
    let calls_before = Calls::parse(&kubernetes.get(&["--raw=/metrics"])?);
    let store = usage::Meter::of_members(members)?;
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
        pod_bytes: stored_pod_bytes(members).await?,
    })
}

async fn stored_pod_bytes(members: &Deployment) -> anyhow::Result<usize> {
    let request = RangeRequest {
        key: "/registry/pods/".into(),
        range_end: "/registry/pods0".into(),
        limit: 1,
        ..RangeRequest::default()
    };
    let mut client = members.client(0);
    let response = timeout(PATIENCE, client.kv.range(request)).await??;
    let pod = response.get_ref().kvs.first();
    Ok(pod.context("the store has no pod")?.value.len())
}

impl Row {
    fn summary(&self, runs: &[Run]) -> String {
        let value = median_of(runs, self.value);
        format!("{value:.1} ({})", (self.details)(runs))
    }

    fn figure(&self, scenario: &str, ours: &[Run], etcd: &[Run]) -> Figure {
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
            what: format!("3 members, {scenario}: {}, relative to etcd", self.what).into(),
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
