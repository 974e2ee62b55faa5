//! Measures the latency of a consistent list right after a write, through a real kube-apiserver.

use std::time::Duration;

use anyhow::Context;
use local_cluster::Deployment;
use local_cluster::members::Stock;

use super::super::{Comparison, Figure, Plan, Table, median, print_step, range};
use super::scene::{self, name, side};
use local_cluster::kubernetes::{ControlPlane, Intervals, Programs, Storage};

const NAMES: &[&str] = &["list_other_kind_p99", "list_own_kind_p99"];

/// The figures for this number of adapters.
pub fn names(adapters: usize) -> &'static [&'static str] {
    if adapters == 1 { &NAMES[..1] } else { NAMES }
}

/// The prefixes of the driver's result lines, in the order of `NAMES`. The driver is the Go program
/// that sends the writes and the list requests to the API server.
const PREFIXES: [&str; 2] = [
    "consistent lists right after a write of another kind:",
    "consistent lists right after a write of their kind:",
];
const COUNT: usize = 400;
const GRACE: Duration = Duration::from_secs(20);

pub async fn measure(plan: &Plan, adapters: usize, table: &mut Table) -> anyhow::Result<()> {
    print_step("lists through kube-apiserver (building it the first time takes about six minutes)");
    let programs = match Programs::built(&plan.repository) {
        Ok(programs) => programs,
        Err(error) => {
            print_step(format!("SKIPPED: {error:#}"));
            (0..names(adapters).len())
                .for_each(|which| table.push(figure(adapters, which, Vec::new())));
            return Ok(());
        }
    };
    let mut p99s = [Vec::new(), Vec::new()];
    let mut lines = Vec::new();
    for number in 1..=plan.pairs {
        print_step(format!(
            "run {number} of {}: lists over {}",
            plan.pairs,
            side(adapters)
        ));
        let scene = scene::adapters(plan, adapters).await?;
        let own = scene.endpoints().into_iter().take(1);
        let output = drive(own, scene, &programs).await?;
        for (which, prefix) in PREFIXES.iter().enumerate() {
            let line = output
                .lines()
                .find(|line| line.starts_with(prefix))
                .context("the driver reported no lists")?;
            p99s[which].push(p99_ms(line).with_context(|| format!("no p99 in {line:?}"))?);
        }
        lines.extend(
            output
                .lines()
                .map(|line| format!("{}: {line}", side(adapters))),
        );
    }
    if let Some(program) = Stock::build(&plan.repository, "3.7")? {
        print_step("lists over three members of etcd");
        let scene = scene::etcd(plan, &program).await?;
        let output = drive(scene.endpoints(), scene, &programs).await?;
        lines.extend(output.lines().map(|line| format!("etcd: {line}")));
    }
    table.appendix.push((
        format!("Lists through kube-apiserver, {}", side(adapters)),
        lines,
    ));
    for (which, values) in p99s.into_iter().enumerate().take(names(adapters).len()) {
        table.push(figure(adapters, which, values));
    }
    Ok(())
}

/// Starts an API server and runs the driver against it. `endpoints` is the API server's storage: a
/// single adapter, or all members of etcd. Returns the driver's output.
async fn drive(
    endpoints: impl IntoIterator<Item = String>,
    scene: Deployment,
    programs: &Programs,
) -> anyhow::Result<String> {
    let plane = ControlPlane::prepare(programs.clone())?;
    let endpoints = endpoints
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
    Ok(output)
}

fn figure(adapters: usize, which: usize, values: Vec<f64>) -> Figure {
    let of = ["another", "the listed"][which];
    Figure {
        name: name(adapters, NAMES[which]).into(),
        what: format!(
            "{}, a consistent list through kube-apiserver right after a write to {of} resource kind, p99",
            side(adapters)
        )
        .into(),
        unit: "ms",
        comparison: Comparison::Below,
        target: 10.0,
        value: (!values.is_empty()).then(|| median(values.clone())),
        note: if values.is_empty() { "Kubernetes could not be built here".into() } else { range(&values, 2) },
    }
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
