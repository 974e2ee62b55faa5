//! Three zones, each with one node and one adapter, or with one member of etcd. Clients use the server of their zone.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use etcd_load::{LoadPlan, Profile};
use local_cluster::Deployment;
use local_cluster::kubernetes::{ControlPlane, Intervals, Programs, Storage};
use local_cluster::members::{Program, Stock};

use super::super::{Comparison, Figure, Plan, Table, list, median, print_step, range};
use super::scene::{self, closed_loop};

const FAR: Duration = Duration::from_millis(10);
const NEAR: Duration = Duration::from_millis(4);
const GRACE: Duration = Duration::from_secs(20);

/// A figure's name, description, unit and target, if it has one. A figure in `x` is relative to etcd.
type Row = (&'static str, &'static str, &'static str, Option<f64>);

const ALONE: [Row; 2] = [
    ("zones_put", "10 ms between zones, one client in the worst zone: p50 of a put", "round trips", Some(1.35)),
    ("zones_get", "the same: p50 of a linearizable get", "round trips", Some(1.35)),
];
const BUSY: [Row; 1] = [(
    "zones_txn",
    "4 ms between zones, 32 clients in each: p50 of Kubernetes' transactions, relative to etcd",
    "x",
    Some(0.7),
)];
const KUBERNETES: [Row; 3] = [
    (
        "zones_kubernetes_write",
        "10 ms between zones, kube-apiserver in a follower's zone: p50 of an update, relative to etcd",
        "x",
        Some(0.7),
    ),
    ("zones_kubernetes_get", "the same: p50 of a get, relative to etcd", "x", Some(0.7)),
    ("zones_kubernetes_jobs", "the same: the job controller's time for 500 jobs, relative to etcd", "x", None),
];

pub async fn measure(plan: &Plan, table: &mut Table) {
    let result = compare(plan, table, &ALONE, FAR, async |scene| alone(plan, scene).await).await;
    table.record_part("one client in zones", result);
    let result = compare(plan, table, &BUSY, NEAR, async |scene| busy(plan, scene).await).await;
    table.record_part("many clients in zones", result);
    let result = compare(plan, table, &KUBERNETES, FAR, async |scene| kubernetes(&plan.repository, scene).await).await;
    table.record_part("Kubernetes in zones", result);
}

/// Runs `load`, which returns a value for each row, on adapters and on etcd in turn.
async fn compare(
    plan: &Plan,
    table: &mut Table,
    rows: &[Row],
    round_trip: Duration,
    load: impl AsyncFn(&Deployment) -> anyhow::Result<Vec<f64>>,
) -> anyhow::Result<()> {
    let names: Vec<_> = rows.iter().map(|row| row.0).collect();
    if !plan.wants(&names) {
        return Ok(());
    }
    let etcd = Stock::build(&plan.repository, "3.7")?.context("etcd could not be built here")?;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for number in 1..=plan.pairs {
        for (program, values) in [(None, &mut ours), (Some(&etcd), &mut theirs)] {
            let side = program.map_or("adapters", |_| "etcd");
            print_step(format!("pair {number} of {}: {} on {side}", plan.pairs, names.join(", ")));
            let scene = match program {
                None => scene::adapter_setup(plan, 3).zones(round_trip).start().await?,
                Some(program) => scene::etcd_setup(plan, program).zones(round_trip).start_as(Program::Stock).await?,
            };
            let measured = load(&scene).await?;
            eprintln!("    {}", list(&measured, 2));
            values.push(measured);
            scene.stop().await?;
        }
    }
    for (column, &(name, what, unit, target)) in rows.iter().enumerate() {
        let [ours, theirs] = [&ours, &theirs].map(|runs| runs.iter().map(|run| run[column]).collect::<Vec<f64>>());
        let ratios = ours.iter().zip(&theirs).map(|(ours, theirs)| ours / theirs).collect();
        let note = format!("{}; etcd {}", range(&ours, 2), range(&theirs, 2));
        let value = Some(median(if unit == "x" { ratios } else { ours }));
        let (name, what) = (name.into(), what.into());
        let (comparison, target) = target.map_or((Comparison::NoTarget, 0.0), |target| (Comparison::AtMost, target));
        table.push(Figure { name, what, unit, comparison, target, value, note });
    }
    Ok(())
}

/// Round trips of a put and of a get, in the zone that needs most.
async fn alone(plan: &Plan, scene: &Deployment) -> anyhow::Result<Vec<f64>> {
    let mut worst = vec![0.0; 2];
    for endpoint in scene.endpoints() {
        for (profile, worst) in [Profile::Put, Profile::Get].into_iter().zip(&mut worst) {
            let load = closed_loop(profile, 1, 16, 256, plan.adapter_duration_s);
            let outcome =
                scene::load(scene, "one client", LoadPlan { endpoints: vec![endpoint.clone()], ..load }).await?;
            let round_trips = outcome.all.p50_us as f64 / FAR.as_micros() as f64;
            eprintln!("    {endpoint}, {profile:?}: {round_trips:.2}");
            *worst = f64::max(*worst, round_trips);
        }
    }
    Ok(worst)
}

/// The p50 in milliseconds.
async fn busy(plan: &Plan, scene: &Deployment) -> anyhow::Result<Vec<f64>> {
    let load = LoadPlan { connections: 6, ..closed_loop(Profile::Txn, 96, 10_000, 256, plan.adapter_duration_s) };
    Ok(vec![scene::load(scene, "transactions", load).await?.all.p50_us as f64 / 1e3])
}

/// Milliseconds of an update and of a get, and seconds for the jobs. Two of three API servers stand in a follower's
/// zone. Only one of them runs here, because the others would only take CPU time from it.
async fn kubernetes(repository: &Path, scene: &Deployment) -> anyhow::Result<Vec<f64>> {
    let plane = ControlPlane::prepare(Programs::built(repository)?)?;
    let leader = scene::leaders_endpoint(scene).await?;
    let storage = Storage::at(scene.endpoints().into_iter().find(|at| *at != leader).context("no follower")?);
    let intervals = Intervals { compaction: Duration::from_secs(300), comparison: Duration::from_secs(300) };
    let server = plane.api_server(0, &storage, &intervals)?;
    plane.ready(&server).await?;
    // With its default limit of 20 requests a second, the controller would wait for that limit and not for the storage.
    let flags = ["--controllers=job", "--leader-elect=false", "--kube-api-qps=5000", "--kube-api-burst=5000"];
    let controller = plane.controller_manager_with(&server, &flags)?;
    let output = plane.drive(&[&server], "latency", &[]).await?;
    controller.stop(GRACE).await;
    server.stop(GRACE).await;
    ensure!(scene::leaders_endpoint(scene).await? == leader, "the leader has changed");
    let value = |prefix| output.lines().find_map(|line| line.strip_prefix(prefix)?.parse().ok());
    let values = ["update, ms: ", "get, ms: ", "jobs, s: "].into_iter().map(value).collect::<Option<_>>();
    values.with_context(|| format!("no figures in the driver's output: {output}"))
}
