//! What a client of etcd's API notices of a fault: the longest gap between answers, and the
//! requests that fail.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use etcd_load::Profile;
use futures::future::try_join_all;
use journal_client::transport::TcpConnector;
use journal_client::{Cluster, ReadJournal, Settings};
use local_cluster::members::{Program, Stock};
use local_cluster::{Deployment, Options, Setup, Signal, Timers, build_peer};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::{Instant, sleep};

use super::super::open_loop::{Answers, Load};
use super::super::{Comparison, Figure, Plan, Table, median, print_step, range, worst};
use super::memory::compact;
use super::scene::{self, closed_loop};

/// The round trip between zones. A failover may take four of them longer.
const ROUND_TRIP: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shape {
    Three,
    Five,
    HundredJournals,
    Zones,
    Members,
    Etcd,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Killed,
    Frozen,
    /// The leader's packets to and from the other nodes are dropped.
    Cut,
    FrozenAdapter,
}

/// Each row has the end of its name, and the longest gap that it allows, in milliseconds.
const ROWS: [(&str, Shape, Fault, f64); 13] = [
    ("killed_3", Shape::Three, Fault::Killed, 250.0),
    ("frozen_3", Shape::Three, Fault::Frozen, 800.0),
    ("cut_3", Shape::Three, Fault::Cut, 800.0),
    ("killed_5", Shape::Five, Fault::Killed, 250.0),
    ("frozen_5", Shape::Five, Fault::Frozen, 800.0),
    (
        "killed_100_journals",
        Shape::HundredJournals,
        Fault::Killed,
        250.0,
    ),
    (
        "frozen_100_journals",
        Shape::HundredJournals,
        Fault::Frozen,
        800.0,
    ),
    ("killed_zones", Shape::Zones, Fault::Killed, 290.0),
    ("frozen_zones", Shape::Zones, Fault::Frozen, 840.0),
    ("killed_members", Shape::Members, Fault::Killed, 250.0),
    ("frozen_members", Shape::Members, Fault::Frozen, 800.0),
    (
        "adapter_separate",
        Shape::Three,
        Fault::FrozenAdapter,
        2500.0,
    ),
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
    if wants("restart") {
        let result = restarts(plan, table).await;
        table.record_part("restarts of a member", result);
    }
    if wants("busy") {
        let result = busy(plan, table).await;
        table.record_part("a busy machine", result);
    }
}

impl Shape {
    fn describe(self) -> &'static str {
        match self {
            Shape::Three => "3 nodes",
            Shape::Five => "5 nodes",
            Shape::HundredJournals => "3 nodes with 100 journals",
            Shape::Zones => "3 nodes, 10 ms between zones",
            Shape::Members => "3 members",
            Shape::Etcd => "3 members of etcd",
        }
    }

    async fn start(self, plan: &Plan, fault: Fault) -> anyhow::Result<Deployment> {
        let separate = |options: Options| -> Setup {
            let adapters = if fault == Fault::FrozenAdapter { 2 } else { 1 };
            scene::adapter_setup(plan, adapters).nodes(Options {
                links: fault == Fault::Cut,
                ..options
            })
        };
        match self {
            Shape::Three => separate(Options::default()).start().await,
            Shape::Five => {
                separate(Options {
                    nodes: Some(5),
                    ..Options::default()
                })
                .start()
                .await
            }
            Shape::Zones => separate(Options::default()).zones(ROUND_TRIP).start().await,
            Shape::HundredJournals => {
                // Small segments, because every node preallocates segment files for each journal.
                let flags = ["--entry-max=64KiB", "--segment-size=1MiB"]
                    .map(str::to_owned)
                    .into();
                let scene = separate(Options {
                    flags,
                    ..Options::default()
                })
                .start()
                .await?;
                let names: Vec<_> = (1..100).map(|number| format!("j{number}")).collect();
                for names in names.chunks(10) {
                    try_join_all(names.iter().map(|name| scene.cluster().journal(name))).await?;
                }
                Ok(scene)
            }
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
                scene::etcd_setup(plan, &stock)
                    .start_as(Program::Stock)
                    .await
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
        Fault::Cut => "the leader's packets are dropped",
        Fault::FrozenAdapter => "the client's adapter process is frozen",
    };
    let what = format!("{}, {event}", shape.describe());
    print_step(format!("{what}, {} times", plan.kills));
    let scene = shape.start(plan, fault).await?;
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
    if (shape, fault) == (Shape::Three, Fault::Killed) {
        table.push(Figure {
            name: format!("failover_{name}_median").into(),
            what: "the same, median".into(),
            unit: "ms",
            comparison: Comparison::AtMost,
            target: 100.0,
            value: Some(middle),
            note: format!("{} kills", plan.kills),
        });
    }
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
        (Fault::Cut, _) => scene.cluster().isolate(leader),
        (Fault::FrozenAdapter, _) => {
            let adapter = server.child("child").context("no adapter process runs")?;
            ensure!(
                Command::new("kill")
                    .args(["-STOP", &adapter.to_string()])
                    .status()?
                    .success()
            );
        }
    }
    let answers = load.end(began, Instant::now()).await?;
    if fault == Fault::FrozenAdapter {
        // After repeated freezes, a supervisor leaves its clients at the standby for minutes.
        server.kill9();
        server.start()?;
    } else if scene.has_nodes() {
        scene.cluster().node(leader).kill9();
        scene.cluster().heal();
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

/// Restarts a member under etcd's Go client, which knows only that member, and waits while it
/// cannot connect.
async fn restarts(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    print_step(format!("3 members, one is restarted, {} times", plan.kills));
    let program = build_peer(&plan.repository, "clients")?
        .context("etcd's Go client could not be built here")?;
    let scene = Shape::Members.start(plan, Fault::Killed).await?;
    let mut gaps = Vec::new();
    let mut failed = 0;
    for round in 0..plan.kills {
        // Every second time, the member's node leads.
        let member = &scene[(leader(&scene, Shape::Members).await? + round % 2) % 3];
        let mut client = tokio::process::Command::new(&program);
        client.args([
            "--steady=60s",
            "--pause=40ms",
            &format!("--endpoints={}", member.endpoint()),
        ]);
        let mut client = client.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let mut lines =
            BufReader::new(client.stdout.take().context("the output is piped")?).lines();
        lines.next_line().await?;
        sleep(Duration::from_millis(300)).await;
        member.restart().await?;
        // The client ends after the calls that wait for the member.
        Command::new("kill")
            .arg(client.id().context("the client has ended")?.to_string())
            .status()?;
        let report: serde_json::Value =
            serde_json::from_str(&lines.next_line().await?.unwrap_or_default())?;
        ensure!(
            client.wait().await?.success(),
            "the client has found a problem: {report}"
        );
        gaps.push(
            report["longest_ms"]
                .as_f64()
                .context("the report has no time")?,
        );
        failed += ["failed_reads", "failed_writes"]
            .iter()
            .filter_map(|it| report[it].as_u64())
            .sum::<u64>();
    }
    ensure!(failed == 0, "{failed} requests failed");
    table.push(Figure {
        name: "failover_restart".into(),
        what: "3 members, the only member that a Go client knows is restarted: longest call, worst"
            .into(),
        unit: "ms",
        comparison: Comparison::AtMost,
        target: 1300.0,
        value: Some(worst(&gaps)),
        note: format!(
            "{}, median {:.0}; 0 requests failed",
            range(&gaps, 0),
            median(gaps.clone())
        ),
    });
    Ok(())
}

/// A busy machine must not look like a dead one.
async fn busy(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let minutes = plan.write_minutes.min(10);
    print_step(format!(
        "3 nodes and 3 adapters: {minutes} minutes of full load beside four busy loops"
    ));
    let scene = scene::adapters(plan, 3).await?;
    let adapters = || {
        scene
            .iter()
            .map(|server| server.child("child"))
            .collect::<Vec<_>>()
    };
    let terms = async || {
        anyhow::Ok(
            scene
                .cluster()
                .status(0)
                .await?
                .groups
                .iter()
                .take(2)
                .map(|it| it.term)
                .sum::<u64>(),
        )
    };
    let adapters_before = adapters();
    let terms_before = terms().await?;
    let ended = Arc::new(AtomicBool::new(false));
    for _ in 0..4 {
        let ended = ended.clone();
        std::thread::spawn(move || {
            while !ended.load(Ordering::Relaxed) {
                std::hint::spin_loop()
            }
        });
    }
    let load = closed_loop(Profile::Put, 256, 10_000, 1024, 60 * minutes);
    let compactions = async {
        loop {
            sleep(Duration::from_secs(10)).await;
            if let Err(error) = compact(&scene.endpoints()[0]).await {
                return error;
            }
        }
    };
    let puts = tokio::select! {
        puts = scene::load(&scene, "puts", load) => puts,
        error = compactions => Err(error),
    };
    ended.store(true, Ordering::Relaxed);
    let puts = puts?;
    ensure!(
        adapters() == adapters_before,
        "an adapter process was killed"
    );
    table.push(Figure {
        name: "failover_busy".into(),
        what: "256 clients put as fast as they can, beside four busy loops: elections".into(),
        unit: "",
        comparison: Comparison::AtMost,
        target: 1.0,
        value: Some((terms().await? - terms_before) as f64),
        note: format!(
            "{minutes} min, {:.0} puts/s, longest {:.0} ms; no request failed, no adapter was killed",
            puts.per_second,
            puts.all.max_us as f64 / 1e3
        ),
    });
    Ok(())
}
