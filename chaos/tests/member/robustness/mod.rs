//! etcd's robustness tests. Their traffic runs in `chaos/peers/robustness`, and their model and
//! validators judge the history. The processes and the faults are the test bed's.
//!
//! `switch/robustness.rs` has the runs through a switch.

mod faults;

use std::process::Command;
use std::time::Duration;

use local_cluster::members::Program;
use local_cluster::{
    Deployment, Fault, Options, Running, Server, Setup, StatusWatch, Timers, eventually, peer,
    skipped,
};
use proto::etcd::RangeRequest;
use rand::seq::SliceRandom;
use tokio::time::Instant;

pub use faults::Target;

/// The number of revisions that the traffic must write before the first step of a run, and after
/// each step. So a slow machine makes a run longer, and not emptier.
const REVISIONS: i64 = 50;
/// The most faults in one run, because the validators' work grows with the square of its length.
const FAULTS_PER_RUN: usize = 11;
/// The round trip between two zones. It is long enough that adapters read from a near follower.
const ACROSS_ZONES: Duration = Duration::from_millis(10);
/// Only zones can be cut off, so machines in one place have zones without a distance.
pub const IN_ONE_PLACE: Duration = Duration::ZERO;

/// One of etcd's kinds of traffic.
#[derive(Debug, Clone, Copy)]
pub enum Traffic {
    /// Conditional writes, lists in pages, and watches from the revision of a list.
    Kubernetes,
    /// Puts, deletes, transactions of several keys, leases, and streamed lists.
    Etcd,
}

/// A new deployment under etcd's traffic.
pub struct Run {
    peer: Running,
    pub deployment: Deployment,
    traffic: Traffic,
    /// The number of faults so far.
    pub faults: usize,
    /// Begins with the first fault.
    status: Option<StatusWatch>,
}

impl Run {
    /// Members begin as `program`. `flags` are the peer's. Returns `None`, and reports a skipped
    /// test, if this machine lacks something.
    pub async fn start(
        setup: Setup,
        program: Program,
        traffic: Traffic,
        flags: &[&str],
    ) -> Option<Run> {
        let deployment = prepare(setup).await?;
        for member in deployment.iter().filter(|_| deployment.has_members()) {
            member.install(program).unwrap();
        }
        Run::on(deployment, traffic, flags).await
    }

    /// Like `start`, for a prepared deployment.
    async fn on(deployment: Deployment, traffic: Traffic, flags: &[&str]) -> Option<Run> {
        let peer = peer("robustness")?;
        deployment.start().await.unwrap();

        let mut command = Command::new(peer);
        command.args(["-endpoints", &deployment.endpoints().join(",")]);
        command.args(["-traffic", &format!("{traffic:?}").to_lowercase()]);
        command.args(["-evidence", &deployment.path("robustness")]);
        command.args(flags);
        let run = Run {
            peer: deployment.spawn(command).unwrap(),
            deployment,
            traffic,
            faults: 0,
            status: None,
        };
        run.wait_for_writes().await;
        Some(run)
    }

    /// Waits until the traffic has written `REVISIONS` more revisions, and every server has them.
    pub async fn wait_for_writes(&self) {
        let goal = self.wait_for_revision(&self.deployment[0], 0).await + REVISIONS;
        for server in self.deployment.iter() {
            self.wait_for_revision(server, goal).await;
        }
    }

    /// Waits until a linearizable read shows at least this revision. Returns the revision shown.
    async fn wait_for_revision(&self, server: &Server, goal: i64) -> i64 {
        let mut kv = server.client().kv;
        let has_reached = async || {
            assert!(self.peer.runs(), "{}", self.peer.printed());
            let read = RangeRequest {
                key: "revision".into(),
                ..Default::default()
            };
            let header = kv.range(read).await.ok()?.into_inner().header?;
            (header.revision >= goal).then_some(header.revision)
        };
        let what = format!("at revision {goal}");
        server.wait_until(&what, has_reached).await.unwrap()
    }

    /// Ends the traffic, and fails unless all validators accept the history. Prints the counts.
    pub async fn judge(self, scenario: &str) {
        if let Some(status) = self.status {
            status.check().unwrap();
        }
        let printed = self.peer.stop().await.unwrap_or_else(|why| panic!("{why}"));
        let verdict = printed.lines().last().unwrap_or_default();
        assert!(verdict.starts_with("passed: "), "{printed}");
        println!(
            "robustness: {scenario}, {:?} traffic, {} faults: {verdict}",
            self.traffic, self.faults
        );
    }
}

async fn prepare(setup: Setup) -> Option<Deployment> {
    // The detectors of faults are under test, too.
    let mut deployment = setup.timers(Timers::Production).prepare().await.unwrap();
    or_skipped(deployment.add_surroundings())?;
    Some(deployment)
}

fn or_skipped(added: anyhow::Result<()>) -> Option<()> {
    added.inspect_err(|why| skipped(&format!("{why:#}"))).ok()
}

/// Calls `run` once, and then with each kind of traffic in turn until `SOAK_SECONDS` have passed.
pub async fn repeat(mut traffic: Traffic, run: impl AsyncFn(Traffic) -> Option<()>) {
    let seconds = std::env::var("SOAK_SECONDS").map_or(0, |text| text.parse().unwrap());
    let end = Instant::now() + Duration::from_secs(seconds);
    while run(traffic).await.is_some() && Instant::now() < end {
        traffic = match traffic {
            Traffic::Kubernetes => Traffic::Etcd,
            Traffic::Etcd => Traffic::Kubernetes,
        };
    }
}

/// Deals every fault to a few runs, in a random order.
async fn under_all_faults(scenario: &str, setup: Setup, round_trip: Duration, first: Traffic) {
    let start = async |traffic| {
        let mut deployment = prepare(setup.clone().zones(round_trip)).await?;
        // Without disks, only the faults that fill them are skipped.
        or_skipped(deployment.add_disks());
        let run = Run::on(deployment, traffic, &[]).await?;
        if round_trip == ACROSS_ZONES && run.deployment.machines().len() == 3 {
            wait_for_near_reads(&run.deployment).await;
        }
        Some(run)
    };
    repeat(first, async |traffic| {
        let mut run = start(traffic).await?;
        let mut deck = faults::each_with_targets(run.deployment.possible_faults());
        deck.shuffle(&mut rand::rng());
        for (fault, target) in deck {
            if run.faults == FAULTS_PER_RUN {
                run.judge(scenario).await;
                run = start(traffic).await?;
            }
            run.inject(fault, target).await;
        }
        run.judge(scenario).await;
        Some(())
    })
    .await;
}

/// Among three voters in three zones, an adapter reads from its zone's follower, too.
async fn wait_for_near_reads(deployment: &Deployment) {
    let reads_near = |server: &Server| server.log_text().contains("a near follower");
    eventually("an adapter reads from a follower", async || {
        deployment.iter().any(reads_near)
    })
    .await
    .unwrap();
}

/// This many nodes, and three adapters.
fn standalone(nodes: usize) -> Setup {
    Deployment::standalone(3).nodes(Options {
        nodes: Some(nodes),
        ..Options::default()
    })
}

#[tokio::test]
async fn etcds_validators_accept_a_short_run_with_faults() {
    let setup = Deployment::drop_in(3).zones(ACROSS_ZONES);
    let Some(mut run) = Run::start(setup, Program::Ours, Traffic::Kubernetes, &[]).await else {
        return;
    };
    for fault in [Fault::CutOff, Fault::Kill, Fault::Freeze] {
        run.inject(fault, Target::Leader).await;
    }
    run.inject(Fault::SlowSyncs, Target::All).await;
    run.judge("three members across zones").await;
}

/// A member that is cut off answers a serializable read from its old state. The peer records that
/// answer as a linearizable read, and judges the history first without it and then with it.
#[tokio::test]
async fn etcds_validators_reject_a_planted_stale_read() {
    let setup = Deployment::drop_in(3).zones(IN_ONE_PLACE);
    let flags = ["-plant-stale-read"];
    let Some(run) = Run::start(setup, Program::Ours, Traffic::Etcd, &flags).await else {
        return;
    };
    run.deployment.cut_off_zones(&[2]);
    run.peer.wait_printed("planted a read").await.unwrap();
    run.deployment.join_zones();
    run.wait_for_writes().await;
    let printed = run.peer.stop().await.unwrap_err();
    assert!(printed.contains("passed: "), "{printed}");
    assert!(
        printed.contains("failed: linearization: Failure: illegal"),
        "{printed}"
    );
}

#[tokio::test]
#[ignore = "run by `make test-robustness`"]
async fn three_members_in_one_place_are_linearizable() {
    let setup = Deployment::drop_in(3).host_names();
    under_all_faults("three members", setup, IN_ONE_PLACE, Traffic::Kubernetes).await;
}

#[tokio::test]
#[ignore = "run by `make test-robustness`"]
async fn three_members_across_zones_are_linearizable() {
    let setup = Deployment::drop_in(3);
    under_all_faults(
        "three members across zones",
        setup,
        ACROSS_ZONES,
        Traffic::Etcd,
    )
    .await;
}

#[tokio::test]
#[ignore = "run by `make test-robustness`"]
async fn five_members_across_zones_are_linearizable() {
    let setup = Deployment::drop_in(5);
    under_all_faults(
        "five members across zones",
        setup,
        ACROSS_ZONES,
        Traffic::Kubernetes,
    )
    .await;
}

#[tokio::test]
#[ignore = "run by `make test-robustness`"]
async fn three_nodes_across_zones_are_linearizable() {
    let setup = standalone(3);
    under_all_faults(
        "three nodes across zones",
        setup,
        ACROSS_ZONES,
        Traffic::Kubernetes,
    )
    .await;
}

#[tokio::test]
#[ignore = "run by `make test-robustness`"]
async fn five_nodes_in_one_place_are_linearizable() {
    let setup = standalone(5).host_names();
    under_all_faults("five nodes", setup, IN_ONE_PLACE, Traffic::Etcd).await;
}
