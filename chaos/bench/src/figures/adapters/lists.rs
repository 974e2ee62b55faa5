//! Measures the latency of a consistent list right after a write, through a real kube-apiserver.

use std::time::Duration;

use anyhow::Context;
use local_cluster::Deployment;
use local_cluster::members::Stock;

use super::super::{Comparison, Figure, Plan, Table, median, print_step, range};
use super::scene;
use local_cluster::kubernetes::{ControlPlane, Intervals, Programs, Storage};

pub const NAME: &str = "adapter1_list_other_kind_p99";

/// The prefix of the driver's result line. The driver is the Go program that sends the writes and
/// the list requests to the API server.
const PREFIX: &str = "consistent lists right after a write of another kind:";
const COUNT: usize = 400;
const GRACE: Duration = Duration::from_secs(20);

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    print_step("lists through kube-apiserver (building it the first time takes about six minutes)");
    let programs = Programs::built(&plan.repository)?;
    let stock = Stock::build(&plan.repository, "3.7")?.context("etcd could not be built here")?;
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for number in 1..=plan.pairs {
        print_step(format!(
            "pair {number} of {}: lists over an adapter, and over three members of etcd",
            plan.pairs
        ));
        ours.push(drive(scene::adapters(plan, 1).await?, &programs).await?);
        theirs.push(drive(scene::etcd(plan, &stock).await?, &programs).await?);
    }
    table.push(Figure {
        name: NAME.into(),
        what: "1 adapter, a consistent list through kube-apiserver right after a write to another resource kind, p99"
            .into(),
        unit: "ms",
        comparison: Comparison::Below,
        target: 10.0,
        note: format!("{}; etcd {}", range(&ours, 2), range(&theirs, 2)),
        value: Some(median(ours)),
    });
    Ok(())
}

/// Starts an API server on all servers of the scene, and runs the driver against it. Returns the
/// p99 in milliseconds.
async fn drive(scene: Deployment, programs: &Programs) -> anyhow::Result<f64> {
    let plane = ControlPlane::prepare(programs.clone())?;
    let endpoints = scene
        .endpoints()
        .into_iter()
        .map(|at| format!("http://{at}"))
        .collect();
    let storage = Storage {
        endpoints,
        certificate_files: None,
    };
    // Long intervals, so that the API server's periodic tasks use no CPU time during the
    // measurement.
    let intervals = Intervals {
        compaction: Duration::from_secs(300),
        comparison: Duration::from_secs(300),
    };
    let server = plane.api_server(0, &storage, &intervals)?;
    plane.ready(&server).await?;
    let output = plane
        .drive(&[&server], "lists", &[&format!("--count={COUNT}")])
        .await?;
    server.stop(GRACE).await;
    scene.stop().await?;
    let line = output.lines().find(|line| line.starts_with(PREFIX));
    line.and_then(p99_ms)
        .with_context(|| format!("no p99 in the driver's output: {output}"))
}

/// The p99 in a line such as `…: 200, p50 1.2ms, p99 8.31ms, longest 12ms`, with durations as Go
/// prints them.
fn p99_ms(line: &str) -> Option<f64> {
    let (_, rest) = line.split_once("p99 ")?;
    let text = rest.split(',').next()?.trim();
    let number_of = |unit: &str| text.strip_suffix(unit)?.parse::<f64>().ok();
    number_of("ms")
        .or_else(|| Some(number_of("µs")? / 1e3))
        .or_else(|| Some(number_of("s")? * 1e3))
}

#[cfg(test)]
mod tests {
    use super::p99_ms;

    #[test]
    fn go_durations_are_parsed() {
        assert_eq!(
            p99_ms("lists: 200, p50 1.2ms, p99 8.31ms, longest 12ms"),
            Some(8.31)
        );
        assert_eq!(
            p99_ms("lists: 200, p50 90µs, p99 500µs, longest 12ms"),
            Some(0.5)
        );
        assert_eq!(
            p99_ms("lists: 200, p50 1.2ms, p99 1.5s, longest 2s"),
            Some(1500.0)
        );
        assert_eq!(p99_ms("lists: none"), None);
    }
}
