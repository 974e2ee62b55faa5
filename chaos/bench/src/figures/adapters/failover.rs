//! What a client of etcd's API notices of a fault: the longest gap between answers, and the
//! requests that fail.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use journal_client::transport::TcpConnector;
use journal_client::{ClientSettings, Cluster, ReadJournal};
use local_cluster::members::Program;
use local_cluster::{Deployment, Signal};
use tokio::time::{Instant, sleep, sleep_until};

use super::super::open_loop::{Answers, Load};
use super::super::side::{Side, stock};
use super::super::{Comparison, Figure, Plan, Table, median, print_step, range, worst};
use super::scene;

/// How long the first of two frozen leaders stays frozen.
const FROZEN_FOR: Duration = Duration::from_secs(8);

/// Timers that are a quarter to a half of etcd's defaults. They suit a fast and quiet network.
const SHORT_TIMERS: [&str; 2] = ["--heartbeat-interval=50", "--election-timeout=250"];

/// The servers that a fault hits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Servers {
    Default(Side),
    EtcdWithShortTimers,
}

impl Servers {
    const ALL: [Servers; 4] = [
        Servers::Default(Side::DropIn),
        Servers::Default(Side::Standalone),
        Servers::Default(Side::Etcd),
        Servers::EtcdWithShortTimers,
    ];

    fn name(self) -> &'static str {
        match self {
            Servers::Default(side) => side.name(),
            Servers::EtcdWithShortTimers => "etcd with short timers",
        }
    }

    fn side(self) -> Side {
        match self {
            Servers::Default(side) => side,
            Servers::EtcdWithShortTimers => Side::Etcd,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Killed,
    Frozen,
}

impl Fault {
    fn name(self) -> &'static str {
        match self {
            Fault::Killed => "failover_killed",
            Fault::Frozen => "failover_frozen",
        }
    }

    fn describe(self) -> &'static str {
        match self {
            Fault::Killed => "the leader is killed",
            Fault::Frozen => {
                "the leader is frozen; or it returns after 8 s, and then its successor is frozen"
            }
        }
    }

    /// The longest gap that passes, in milliseconds.
    fn target(self) -> f64 {
        match self {
            Fault::Killed => 250.0,
            Fault::Frozen => 800.0,
        }
    }
}

pub async fn measure(plan: &Plan, table: &mut Table) {
    for fault in [Fault::Killed, Fault::Frozen] {
        if !plan.wants(&[fault.name()]) {
            continue;
        }
        for servers in Servers::ALL {
            let part = format!("{}, {}", fault.name(), servers.name());
            print_step(format!("{part}: {} faults", plan.kills));
            let result = single_faults(plan, servers, fault, table).await;
            table.record_part(&part, result);
            if fault == Fault::Frozen {
                print_step(format!("{part}: {} frozen successors", plan.pairs));
                let result = frozen_successors(plan, servers, table).await;
                table.record_part(&part, result);
            }
        }
    }
}

async fn start(plan: &Plan, servers: Servers) -> anyhow::Result<Deployment> {
    match servers {
        Servers::Default(Side::DropIn) => {
            let setup = Deployment::drop_in(3).product_defaults();
            setup.below(&plan.dir).start().await
        }
        // One adapter is enough, because no fault hits it.
        Servers::Default(Side::Standalone) => scene::adapters(plan, 1).await,
        Servers::Default(Side::Etcd) => scene::etcd(plan, &stock(plan)?).await,
        Servers::EtcdWithShortTimers => {
            let setup = scene::etcd_setup(plan, &stock(plan)?).flags(SHORT_TIMERS);
            setup.start_as(Program::Stock).await
        }
    }
}

async fn single_faults(
    plan: &Plan,
    servers: Servers,
    fault: Fault,
    table: &mut Table,
) -> anyhow::Result<()> {
    let side = servers.side();
    let scene = start(plan, servers).await?;
    let recorder = scene.record();
    let mut trials = Vec::new();
    for _ in 0..plan.kills {
        let leader = leader(&scene, side).await?;
        let load = start_load(&scene, leader).await;
        trials.push(inject(&scene, leader, fault, load).await?);
        reboot(&scene, leader).await?;
    }
    recorder.check(&scene).await?;
    report(side, fault, servers.name().into(), &trials, table)
}

/// Measures the second of two freezes. Each trial has a new cluster, because a leader that returns
/// uses up the rate limit for processes that were only busy.
async fn frozen_successors(plan: &Plan, servers: Servers, table: &mut Table) -> anyhow::Result<()> {
    let side = servers.side();
    let mut trials = Vec::new();
    for _ in 0..plan.pairs {
        let scene = start(plan, servers).await?;
        let recorder = scene.record();
        let first = leader(&scene, side).await?;
        let load = start_load(&scene, first).await;
        let thaw_at = Instant::now() + FROZEN_FOR;
        inject(&scene, first, Fault::Frozen, load).await?;
        sleep_until(thaw_at).await;
        if scene.has_nodes() {
            scene.cluster().node(first).resume();
        } else {
            scene[first].send(Signal::Continue);
        }
        sleep(Duration::from_secs(3)).await;
        scene.wait_ready().await?;

        let successor = leader(&scene, side).await?;
        let load = start_load(&scene, successor).await;
        trials.push(inject(&scene, successor, Fault::Frozen, load).await?);
        reboot(&scene, successor).await?;
        recorder.check(&scene).await?;
    }
    let case = format!("{}, successor", servers.name());
    report(side, Fault::Frozen, case, &trials, table)
}

/// Adds a case to the fault's figure. It has no value if one of our requests has failed.
fn report(
    side: Side,
    fault: Fault,
    case: String,
    trials: &[Answers],
    table: &mut Table,
) -> anyhow::Result<()> {
    let gaps: Vec<f64> = trials.iter().map(|it| it.gap.as_secs_f64() * 1e3).collect();
    let failed: usize = trials.iter().map(|it| it.failed).sum();
    let middle = median(gaps.clone());
    let note = format!(
        "{}, median {middle:.0}; {failed} requests failed",
        range(&gaps, 0)
    );
    let counts = failed == 0 || side == Side::Etcd;
    table.push(Figure {
        name: fault.name().into(),
        case: case.into(),
        what: format!("{}: longest gap between answers, worst", fault.describe()).into(),
        unit: "ms",
        comparison: match side {
            Side::DropIn | Side::Standalone => Comparison::AtMost,
            Side::Etcd => Comparison::NoTarget,
        },
        target: fault.target(),
        value: counts.then(|| worst(&gaps)),
        note: note.clone(),
    });
    ensure!(counts, "{note}");
    Ok(())
}

/// Starts a load on a server that the leader's fault will not hit, and lets it run briefly.
async fn start_load(scene: &Deployment, leader: usize) -> Load {
    let load = Load::start(&scene[(leader + 1) % scene.len()], 100);
    sleep(Duration::from_millis(rand::random_range(300..500))).await;
    load
}

/// Injects one fault, and waits until the load has recovered.
async fn inject(
    scene: &Deployment,
    leader: usize,
    fault: Fault,
    load: Load,
) -> anyhow::Result<Answers> {
    let began = Instant::now();
    match (fault, scene.has_nodes()) {
        (Fault::Killed, true) => scene.cluster().node(leader).kill9(),
        (Fault::Killed, false) => scene[leader].kill9(),
        (Fault::Frozen, true) => scene.cluster().node(leader).pause(),
        (Fault::Frozen, false) => scene[leader].send(Signal::Stop),
    }
    load.end(began, Instant::now()).await
}

/// Kills and starts the victim, as a machine that hangs is rebooted. That uses up no rate limit,
/// because those are for processes that were only busy.
async fn reboot(scene: &Deployment, victim: usize) -> anyhow::Result<()> {
    if scene.has_nodes() {
        scene.cluster().node(victim).kill9();
        scene.cluster().node(victim).start()?;
    } else {
        scene[victim].kill9();
        scene[victim].start()?;
    }
    scene.wait_ready().await
}

/// The number of the node or member that leads.
async fn leader(scene: &Deployment, side: Side) -> anyhow::Result<usize> {
    if side == Side::Etcd {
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
        ClientSettings::default(),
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
