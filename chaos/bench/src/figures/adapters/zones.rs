//! Three zones, each with one node and one adapter, or with one member of etcd. Clients use the
//! server of their zone.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use etcd_load::{LoadPlan, Profile};
use local_cluster::Deployment;
use local_cluster::kubernetes::{ControlPlane, Intervals, Programs, Storage};
use local_cluster::members::{Program, Stock};

use super::super::{Comparison, Figure, Plan, Table, list, median, print_step, range};
use super::scene::{self, closed_loop};

const ROUND_TRIP: Duration = Duration::from_millis(10);
const GRACE: Duration = Duration::from_secs(20);
const CHECKPOINT: &str = "zones_checkpoint";
const CHECKPOINT_OBJECTS: u64 = 400_000;

/// A figure's name, description, unit and target, if it has one. A figure in `x` is relative to
/// etcd.
type Row = (&'static str, &'static str, &'static str, Option<f64>);

const PUTS: [Row; 1] = [(
    "zones_put",
    "10 ms between zones, one client in the worst zone: p50 of a put",
    "round trips",
    Some(1.35),
)];
const GETS: [Row; 1] = [(
    "zones_get",
    "10 ms between zones, one client in the worst zone: p50 of a linearizable get",
    "round trips",
    Some(1.35),
)];
const KUBERNETES: [Row; 3] = [
    (
        "zones_kubernetes_write",
        "10 ms between zones, kube-apiserver in a follower's zone: p50 of an update, relative to etcd",
        "x",
        Some(0.7),
    ),
    (
        "zones_kubernetes_get",
        "the same: p50 of a get, relative to etcd",
        "x",
        Some(0.7),
    ),
    (
        "zones_kubernetes_jobs",
        "the same: the job controller's time for 500 jobs, relative to etcd",
        "x",
        None,
    ),
];

pub async fn measure(plan: &Plan, table: &mut Table) {
    let result = compare(plan, table, &PUTS, async |scene| {
        Ok(vec![alone(plan, scene, Profile::Put).await?])
    });
    let result = result.await;
    table.record_part("puts of one client in zones", result);
    let result = compare(plan, table, &GETS, async |scene| {
        Ok(vec![alone(plan, scene, Profile::Get).await?])
    });
    let result = result.await;
    table.record_part("gets of one client in zones", result);
    if plan.wants(&[CHECKPOINT]) {
        let result = checkpoint(plan, table).await;
        table.record_part("a checkpoint in zones", result);
    }
    let result = compare(plan, table, &KUBERNETES, async |scene| {
        kubernetes(&plan.repository, scene).await
    })
    .await;
    table.record_part("Kubernetes in zones", result);
}

/// Runs `load`, which returns a value for each row, on adapters and on etcd in turn.
async fn compare(
    plan: &Plan,
    table: &mut Table,
    rows: &[Row],
    load: impl AsyncFn(&Deployment) -> anyhow::Result<Vec<f64>>,
) -> anyhow::Result<()> {
    let names: Vec<_> = rows.iter().map(|row| row.0).collect();
    if !plan.wants(&names) {
        return Ok(());
    }
    let etcd = Stock::build(&plan.repository, "3.7")?.context("etcd could not be built here")?;
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for number in 1..=plan.pairs {
        for (program, values) in [(None, &mut ours), (Some(&etcd), &mut theirs)] {
            let side = program.map_or("adapters", |_| "etcd");
            print_step(format!(
                "pair {number} of {}: {} on {side}",
                plan.pairs,
                names.join(", ")
            ));
            let scene = match program {
                None => {
                    scene::adapter_setup(plan, 3)
                        .zones(ROUND_TRIP)
                        .start()
                        .await?
                }
                Some(program) => {
                    scene::etcd_setup(plan, program)
                        .zones(ROUND_TRIP)
                        .start_as(Program::Stock)
                        .await?
                }
            };
            let measured = load(&scene).await?;
            eprintln!("    {}", list(&measured, 2));
            values.push(measured);
            scene.stop().await?;
        }
    }
    for (column, &(name, what, unit, target)) in rows.iter().enumerate() {
        let [ours, theirs] =
            [&ours, &theirs].map(|runs| runs.iter().map(|run| run[column]).collect::<Vec<f64>>());
        let ratios = ours
            .iter()
            .zip(&theirs)
            .map(|(ours, theirs)| ours / theirs)
            .collect();
        let note = format!("{}; etcd {}", range(&ours, 2), range(&theirs, 2));
        let value = Some(median(if unit == "x" { ratios } else { ours }));
        let name = name.into();
        let what = what.into();
        let (comparison, target) = target.map_or((Comparison::NoTarget, 0.0), |target| {
            (Comparison::AtMost, target)
        });
        table.push(Figure {
            name,
            what,
            unit,
            comparison,
            target,
            value,
            note,
        });
    }
    Ok(())
}

/// The p50 of one client's calls in the worst zone, in round trips.
async fn alone(plan: &Plan, scene: &Deployment, profile: Profile) -> anyhow::Result<f64> {
    let leader = scene::leaders_endpoint(scene).await?;
    let mut worst_us = 0;
    for endpoint in scene.endpoints() {
        let load = closed_loop(profile, 1, 16, 256, plan.adapter_duration_s);
        let outcome = scene::load(
            scene,
            "one client",
            LoadPlan {
                endpoints: vec![endpoint.clone()],
                ..load
            },
        )
        .await?;
        let zone = usize::from(endpoint != leader);
        eprintln!(
            "    a {}'s zone: {}",
            ["leader", "follower"][zone],
            outcome.all.line()
        );
        worst_us = worst_us.max(outcome.all.p50_us);
    }
    ensure!(
        scene::leaders_endpoint(scene).await? == leader,
        "the leader has changed"
    );
    Ok(worst_us as f64 / ROUND_TRIP.as_micros() as f64)
}

/// The rate of a checkpoint, from its beginning to its registration. Its writer was restarted, and
/// so belongs to no zone any more: all nodes are far from it.
async fn checkpoint(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let mut rates = Vec::new();
    let mut megabytes = 0.0;
    for number in 1..=plan.pairs {
        print_step(format!(
            "run {number} of {}: a checkpoint of {CHECKPOINT_OBJECTS} objects in zones",
            plan.pairs
        ));
        let scene = scene::adapter_setup(plan, 3)
            .zones(ROUND_TRIP)
            .flags(["--checkpoint-tail-bytes=0"])
            .start()
            .await?;
        scene::fill_in_random_order(&scene, CHECKPOINT_OBJECTS, 1024, 128).await?;
        scene::checkpoint_after(&scene, 1).await?;
        let (begun_ms, checkpoint) = scene::first_checkpoint(&scene).await?;
        megabytes = checkpoint.bytes as f64 / 1e6;
        rates.push(megabytes * 1e3 / checkpoint.registered_ms.saturating_sub(begun_ms) as f64);
        scene.stop().await?;
    }
    table.push(Figure {
        name: CHECKPOINT.into(),
        what: format!(
            "10 ms between zones, a checkpoint of {CHECKPOINT_OBJECTS} objects of 1 KiB: compressed bytes a second, \
             from its beginning to its registration"
        )
        .into(),
        unit: "MB/s",
        comparison: Comparison::AtLeast,
        target: 15.0,
        note: format!("{}; {megabytes:.0} MB", range(&rates, 1)),
        value: Some(median(rates)),
    });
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
