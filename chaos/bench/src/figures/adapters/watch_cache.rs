//! Measures the calls for which a real kube-apiserver waits for its watch cache, on a quiet resource
//! beside a busy one. The load is the command `waits` of `chaos/peers/kubernetes`.

use std::time::Duration;

use anyhow::Context;
use local_cluster::Deployment;
use local_cluster::kubernetes::{ControlPlane, Intervals, Programs, Storage};
use local_cluster::members::{Program, Stock};

use super::super::side::Side;
use super::super::{Comparison, Figure, Plan, Table, median, print_step, range};
use super::scene;

/// The driver's name for each call, and its description.
const CALLS: [(&str, &str); 4] = [
    ("get", "a GET"),
    ("list", "a consistent list"),
    ("conflict", "an update that is refused with a conflict"),
    ("race", "patches of one object that race with each other"),
];
/// A p99 of etcd above this many milliseconds shows that the call waits for the API server's poll,
/// whose period is twice as long. The target is then a fifth of etcd's p99, and otherwise all of it.
const POLLED_MS: f64 = 50.0;

fn name(call: &str) -> String {
    format!("apiserver_{call}_p99")
}

pub fn wanted(plan: &Plan) -> bool {
    CALLS.iter().any(|(call, _)| plan.wants(&[&name(call)]))
}

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let programs = Programs::built(&plan.repository)?;
    let stock = Stock::build(&plan.repository, "3.7")?.context("etcd could not be built here")?;
    let mut on_adapter = Vec::new();
    let mut on_members = Vec::new();
    let mut on_etcd = Vec::new();
    for number in 1..=plan.pairs {
        print_step(format!(
            "round {number} of {}: kube-apiserver on an adapter, on members, and on etcd",
            plan.pairs
        ));
        // The API server has one endpoint, as with kubeadm. With etcd it gets the fastest one.
        let adapters = scene::adapters(plan, 1).await?;
        let storage = Storage::at(adapters[0].endpoint());
        on_adapter.push(drive(adapters, &storage, &programs).await?);

        let members = scene::etcd_setup(plan, &stock)
            .start_as(Program::Ours)
            .await?;
        let storage = Storage::at(members[0].endpoint());
        on_members.push(drive(members, &storage, &programs).await?);

        let etcd = scene::etcd(plan, &stock).await?;
        let storage = Storage::at(scene::leaders_endpoint(&etcd).await?);
        on_etcd.push(drive(etcd, &storage, &programs).await?);
    }
    for (side, outputs) in [(Side::DropIn, on_members), (Side::Standalone, on_adapter)] {
        for (call, what) in CALLS {
            let ours = milliseconds(&outputs, call, "p99")?;
            let theirs = milliseconds(&on_etcd, call, "p99")?;
            let etcd = median(theirs.clone());
            table.push(Figure {
                name: name(call).into(),
                case: side.name().into(),
                what: format!("kube-apiserver, a quiet resource beside a busy one: {what}, p99")
                    .into(),
                unit: "ms",
                comparison: Comparison::AtMost,
                target: if etcd > POLLED_MS { etcd / 5.0 } else { etcd },
                note: format!(
                    "{}; etcd {etcd:.0} ({}); p50 {:.1}, etcd {:.1}",
                    range(&ours, 1),
                    range(&theirs, 1),
                    median(milliseconds(&outputs, call, "p50")?),
                    median(milliseconds(&on_etcd, call, "p50")?),
                ),
                value: Some(median(ours)),
            });
        }
    }
    Ok(())
}

/// Starts an API server, runs the driver against it, and stops the scene. Returns the driver's
/// output.
async fn drive(
    scene: Deployment,
    storage: &Storage,
    programs: &Programs,
) -> anyhow::Result<String> {
    let plane = ControlPlane::prepare(programs.clone())?;
    // Long intervals, so that the API server's periodic tasks use no CPU time during the
    // measurement.
    let intervals = Intervals {
        compaction: Duration::from_secs(300),
        comparison: Duration::from_secs(300),
    };
    let server = plane.api_server(0, storage, &intervals)?;
    plane.ready(&server).await?;
    let output = plane.drive(&[&server], "waits", &[]).await?;
    drop(server);
    scene.stop().await?;
    Ok(output)
}

/// The number from each output's line such as `get p99, ms: 3.14`.
fn milliseconds(outputs: &[String], call: &str, percentile: &str) -> anyhow::Result<Vec<f64>> {
    let prefix = format!("{call} {percentile}, ms: ");
    let read = |output: &String| {
        let mut lines = output.lines();
        let number = lines.find_map(|line| line.strip_prefix(&prefix)?.parse::<f64>().ok());
        number.with_context(|| format!("the driver did not print {prefix:?}: {output}"))
    };
    outputs.iter().map(read).collect()
}
