//! What a client of etcd's API notices of a fault: the longest gap between answers, and the
//! requests that fail.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use journal_client::transport::TcpConnector;
use journal_client::{Cluster, ReadJournal, Settings};
use local_cluster::members::Stock;
use local_cluster::{Deployment, Signal, Timers};
use tokio::time::{Instant, sleep};

use super::super::open_loop::{Answers, Load};
use super::super::{Comparison, Figure, Plan, Table, median, print_step, range, worst};
use super::scene;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shape {
    Three,
    Members,
    Etcd,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Killed,
    Frozen,
    FrozenAdapter,
}

/// Each row has the end of its name, and the longest gap that it allows, in milliseconds.
const ROWS: [(&str, Shape, Fault, f64); 5] = [
    ("killed_3", Shape::Three, Fault::Killed, 250.0),
    ("frozen_3", Shape::Three, Fault::Frozen, 800.0),
    ("killed_members", Shape::Members, Fault::Killed, 250.0),
    ("frozen_members", Shape::Members, Fault::Frozen, 800.0),
    (
        "adapter_members",
        Shape::Members,
        Fault::FrozenAdapter,
        2500.0,
    ),
];

pub async fn measure(plan: &Plan, table: &mut Table) {
    let wants = |name: &str| plan.wants(&[&format!("failover_{name}")]);
    for (name, shape, fault, target) in ROWS.into_iter().filter(|row| wants(row.0)) {
        let result = row(plan, name, shape, fault, target, table).await;
        table.record_part(&format!("the failover {name}"), result);
    }
    for (name, fault) in [
        ("etcd_killed", Fault::Killed),
        ("etcd_frozen", Fault::Frozen),
    ] {
        if wants(name) {
            let result = row(plan, name, Shape::Etcd, fault, 0.0, table).await;
            table.record_part("etcd's failover", result);
        }
    }
}

impl Shape {
    fn describe(self) -> &'static str {
        match self {
            Shape::Three => "3 nodes",
            Shape::Members => "3 members",
            Shape::Etcd => "3 members of etcd",
        }
    }

    async fn start(self, plan: &Plan) -> anyhow::Result<Deployment> {
        match self {
            Shape::Three => scene::adapters(plan, 1).await,
            Shape::Members => {
                Deployment::members(3)
                    .timers(Timers::Production)
                    .below(&plan.dir)
                    .start()
                    .await
            }
            Shape::Etcd => {
                let stock = Stock::build(&plan.repository, "3.7")?
                    .context("etcd could not be built here")?;
                scene::etcd(plan, &stock).await
            }
        }
    }
}

async fn row(
    plan: &Plan,
    name: &str,
    shape: Shape,
    fault: Fault,
    target: f64,
    table: &mut Table,
) -> anyhow::Result<()> {
    let event = match fault {
        Fault::Killed => "the leader is killed",
        Fault::Frozen => "the leader is frozen",
        Fault::FrozenAdapter => "the client's adapter process is frozen",
    };
    let what = format!("{}, {event}", shape.describe());
    print_step(format!("{what}, {} times", plan.kills));
    let scene = shape.start(plan).await?;
    let recorder = scene.record();
    let mut gaps = Vec::new();
    let mut failed = 0;
    let mut failed_later = 0;
    for _ in 0..plan.kills {
        let answers = once(&scene, shape, fault).await?;
        gaps.push(answers.gap.as_secs_f64() * 1e3);
        (failed, failed_later) = (failed + answers.failed, failed_later + answers.failed_later);
    }
    recorder.check(&scene).await?;
    let may_fail = shape == Shape::Etcd || (fault == Fault::FrozenAdapter && failed_later == 0);
    ensure!(
        failed == 0 || may_fail,
        "{failed} requests failed, {failed_later} of them sent after the gap"
    );
    let middle = median(gaps.clone());
    table.push(Figure {
        name: format!("failover_{name}").into(),
        what: format!("{what}: longest gap between answers, worst").into(),
        unit: "ms",
        comparison: if shape == Shape::Etcd {
            Comparison::NoTarget
        } else {
            Comparison::AtMost
        },
        target,
        value: Some(worst(&gaps)),
        note: format!(
            "{}, median {middle:.0}; {failed} requests failed",
            range(&gaps, 0)
        ),
    });
    Ok(())
}

/// Injects one fault under load. The victim is then killed and started, as a machine that hangs is
/// rebooted. That uses up no rate limit, because those are for processes that were only busy.
async fn once(scene: &Deployment, shape: Shape, fault: Fault) -> anyhow::Result<Answers> {
    let leader = leader(scene, shape).await?;
    let server = if scene.has_nodes() {
        &scene[0]
    } else {
        &scene[(leader + 1) % 3]
    };
    let load = Load::start(server, 100);
    sleep(Duration::from_millis(rand::random_range(300..500))).await;
    let began = Instant::now();
    match (fault, scene.has_nodes()) {
        (Fault::Killed, true) => scene.cluster().node(leader).kill9(),
        (Fault::Killed, false) => scene[leader].kill9(),
        (Fault::Frozen, true) => scene.cluster().node(leader).pause(),
        (Fault::Frozen, false) => scene[leader].send(Signal::Stop),
        (Fault::FrozenAdapter, _) => {
            let adapter = server.child("child").context("no adapter process runs")?;
            Signal::Stop.send_to(adapter);
        }
    }
    let answers = load.end(began, Instant::now()).await?;
    if fault == Fault::FrozenAdapter {
        // After repeated freezes, a supervisor leaves its clients at the standby for minutes.
        server.kill9();
        server.start()?;
    } else if scene.has_nodes() {
        scene.cluster().node(leader).kill9();
        scene.cluster().node(leader).start()?;
    } else {
        scene[leader].kill9();
        scene[leader].start()?;
    }
    scene.wait_ready().await?;
    Ok(answers)
}

/// The number of the node or member that leads.
async fn leader(scene: &Deployment, shape: Shape) -> anyhow::Result<usize> {
    if shape == Shape::Etcd {
        let endpoint = scene::leaders_endpoint(scene).await?;
        return scene
            .endpoints()
            .iter()
            .position(|it| *it == endpoint)
            .context("the leader is a member");
    }
    let endpoints = scene.journal_endpoints();
    let cluster = Cluster::new(
        &endpoints,
        Arc::new(TcpConnector::new(None, false)?),
        Settings::default(),
    )?;
    let journal = cluster.journal(&"kubernetes".parse()?).await?;
    let term = journal.check_tail().await?.term;
    for _ in 0..100 {
        let described = journal.describe().await?;
        if let Some(leader) = described.leader.filter(|_| described.term >= term) {
            return endpoints
                .iter()
                .position(|it| *it == leader)
                .context("the leader is a node");
        }
        sleep(Duration::from_millis(20)).await;
    }
    bail!("no node names the leader")
}
