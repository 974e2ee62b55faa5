//! Three zones, each with one node and one adapter, or with one member of etcd. Clients use the
//! server of their zone.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use local_cluster::Deployment;
use local_cluster::kubernetes::{ControlPlane, Intervals, Programs, Storage};

use super::super::side::{Rounds, Side, stock};
use super::super::{Comparison, Figure, Plan, Table, list, median, print_step, range, ratios};
use super::scene;

pub const NAME: &str = "zones_kubernetes";

const ROUND_TRIP: Duration = Duration::from_millis(10);
const GRACE: Duration = Duration::from_secs(20);
/// The values that [`kubernetes`] returns, in order.
const CASES: [(&str, Comparison); 3] = [
    ("p50 of an update", Comparison::AtMost),
    ("p50 of a get", Comparison::AtMost),
    ("time for 500 jobs", Comparison::NoTarget),
];

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let stock = stock(plan)?;
    let mut rounds = Rounds::new();
    for number in 1..=plan.pairs {
        for side in [Side::Standalone, Side::Etcd] {
            print_step(format!(
                "round {number}, {}: Kubernetes in zones",
                side.name()
            ));
            let setup = side.setup(plan, &stock).zones(ROUND_TRIP);
            let scene = side.start(setup).await?;
            let measured = kubernetes(&plan.repository, &scene).await?;
            eprintln!("    {}", list(&measured, 2));
            rounds.push(side, measured);
            scene.stop().await?;
        }
    }
    for (column, (case, comparison)) in CASES.into_iter().enumerate() {
        let values = |side| Vec::from_iter(rounds.of(side).iter().map(|run| run[column]));
        let ours = values(Side::Standalone);
        let etcd = values(Side::Etcd);
        table.push(Figure {
            name: NAME.into(),
            case: case.into(),
            what: "10 ms between zones, kube-apiserver in a follower's zone, relative to etcd"
                .into(),
            unit: "x",
            comparison,
            target: 0.7,
            value: Some(median(ratios(&ours, &etcd))),
            note: format!("{}; etcd {}", range(&ours, 2), range(&etcd, 2)),
        });
    }
    Ok(())
}

/// Milliseconds of an update and of a get, and seconds for the jobs. Two of three API servers stand
/// in a follower's zone. Only one of them runs here, because the others would only take CPU time
/// from it.
async fn kubernetes(repository: &Path, scene: &Deployment) -> anyhow::Result<Vec<f64>> {
    let plane = ControlPlane::prepare(Programs::built(repository)?)?;
    let leader = scene::leaders_endpoint(scene).await?;
    let storage = Storage::at(
        scene
            .endpoints()
            .into_iter()
            .find(|at| *at != leader)
            .context("no follower")?,
    );
    let intervals = Intervals {
        compaction: Duration::from_secs(300),
        comparison: Duration::from_secs(300),
    };
    let server = plane.api_server(0, &storage, &intervals)?;
    plane.ready(&server).await?;
    // With its default limit of 20 requests a second, the controller would wait for that limit and
    // not for the storage.
    let flags = [
        "--controllers=job",
        "--leader-elect=false",
        "--kube-api-qps=5000",
        "--kube-api-burst=5000",
    ];
    let controller = plane.controller_manager_with(&server, &flags)?;
    let output = plane.drive(&[&server], "latency", &[]).await?;
    controller.stop(GRACE).await;
    server.stop(GRACE).await;
    ensure!(
        scene::leaders_endpoint(scene).await? == leader,
        "the leader has changed"
    );
    let value = |prefix| {
        output
            .lines()
            .find_map(|line| line.strip_prefix(prefix)?.parse().ok())
    };
    let values = ["update, ms: ", "get, ms: ", "jobs, s: "]
        .into_iter()
        .map(value)
        .collect::<Option<_>>();
    values.with_context(|| format!("no figures in the driver's output: {output}"))
}
