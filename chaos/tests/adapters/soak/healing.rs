//! Real processes lose disks, machines and zones, and get no command. They run with the waits of
//! production, so a round takes minutes. After each fault the cluster must heal by itself, with
//! every acknowledged write.
//!
//! Adapters fail only with their zone, which the cluster survives. So no recovery has an excuse for
//! a loss.

use std::collections::BTreeSet;
use std::time::Duration;

use journal_client::MembershipChange;
use local_cluster::check::health;
use local_cluster::{
    Cluster, Deployment, Fault, Node, Options, PATIENCE, Recorder, Running, Timers, Workload,
    eventually,
};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use super::{ADAPTER_FLAG, NODE_FLAGS, assert_no_panic, setting};

/// The zones of the three initial members and the two spares. Adapter `n` is in zone `n`.
const ZONES: [usize; 5] = [0, 1, 2, 0, 3];
const VOTERS: usize = 3;
const ADAPTERS: usize = 2;
/// The pause between two writes of a client. There is one client for each adapter.
const WRITE_EVERY: Duration = Duration::from_millis(200);
/// The hang guard for healing. It covers two recoveries, and the backoff of a name that is admitted
/// for the fifth time.
const HEALS_WITHIN: Duration = Duration::from_secs(1800);

/// Which machines a round's fault hits.
#[derive(Debug, Clone, Copy)]
enum Reach {
    Voter,
    /// All machines in the zone of one voter.
    Zone,
    /// Two voters, while the third is down. The archiver is killed during its wait.
    MajorityAndThird,
    Majority,
    All,
}

const DECK: [(Fault, Reach); 7] = [
    (Fault::KillNode, Reach::Voter),
    (Fault::WipeNode, Reach::Voter),
    (Fault::CutOff, Reach::Voter),
    (Fault::Kill, Reach::Zone),
    (Fault::WipeNode, Reach::MajorityAndThird),
    (Fault::MissVolume, Reach::Majority),
    (Fault::WipeNode, Reach::All),
];

#[tokio::test]
#[ignore = "it takes an hour: make soak runs it"]
async fn a_cluster_heals_without_a_command() {
    let duration = Duration::from_secs(setting("SOAK_HEALING_SECONDS").unwrap_or(3600));
    let seed = setting("SOAK_SEED").unwrap_or_else(rand::random);
    println!("    SOAK_SEED={seed}");
    let extra_nodes = ZONES.len() - VOTERS;
    let flags = NODE_FLAGS.map(String::from).into();
    let options = Options {
        extra_nodes,
        flags,
        timers: Timers::Production,
        ..Options::default()
    };
    let deployment = Deployment::standalone(ADAPTERS)
        .nodes(options)
        .zones(Duration::ZERO)
        .flags([ADAPTER_FLAG])
        .start()
        .await
        .unwrap();
    let cluster = deployment.cluster();
    install(cluster).await;
    let mut archiver = start_archiver(&deployment);
    let workload = Workload {
        pause: WRITE_EVERY,
        timeout: PATIENCE,
        value_bytes: 200,
        is_recovered: true,
        ..Workload::default()
    };
    let recorder = Recorder::start(&deployment, workload).comparing_status(&deployment);
    let mut random = StdRng::seed_from_u64(seed);

    let began = Instant::now();
    let mut rounds = 0;
    let mut faults = Vec::new();
    wait_healed(&deployment, &archiver).await;
    while began.elapsed() < duration {
        if faults.is_empty() {
            faults = DECK.to_vec();
            faults.shuffle(&mut random);
        }
        let (fault, reach) = faults.pop().unwrap();
        // A spare is fit after a minute. Some faults come earlier.
        pause(&mut random, 30, 90).await;
        rounds += 1;
        println!(
            "    round {rounds}, after {:.0?}: {fault:?}, {reach:?}",
            began.elapsed()
        );
        inject(&deployment, &mut archiver, &mut random, fault, reach).await;
        let repaired = Instant::now();
        wait_healed(&deployment, &archiver).await;
        recorder.check_so_far(&deployment).await.unwrap();
        let keys = recorder.acknowledged();
        println!(
            "      healthy {:.0?} after the machines returned, with all {keys} writes",
            repaired.elapsed()
        );
    }

    let written = recorder.check(&deployment).await.unwrap();
    let logs: String = cluster
        .nodes()
        .iter()
        .map(local_cluster::Node::log_text)
        .collect();
    let steps = logs
        .lines()
        .filter(|line| line.contains("exchange step taken"));
    let count = |kind| steps.clone().filter(|line| line.contains(kind)).count();
    let exchanges = count("exchange: ");
    let admissions = count("admit: ");
    println!(
        "    {:.0?}: {rounds} rounds, {exchanges} exchanges, {admissions} admissions",
        began.elapsed()
    );
    println!("    {written}; none is lost");
    assert_no_panic(&deployment);
    drop(archiver);
    deployment.stop().await.unwrap();
}

/// Gives the nodes their zones, and adds the spares. These are the last commands.
async fn install(cluster: &Cluster) {
    for (node, zone) in cluster.nodes().iter().zip(ZONES) {
        node.kill9();
        node.set_flags([format!("--zone=z{zone}")]);
        node.start().unwrap();
    }
    let admin = cluster.client().unwrap().admin();
    for spare in &cluster.nodes()[VOTERS..] {
        let add = MembershipChange::AddLearner {
            address: spare.endpoint().to_string(),
        };
        eventually("a spare is added", async || {
            admin.change_members(add.clone()).await.is_ok()
        })
        .await
        .unwrap();
    }
}

fn addresses(cluster: &Cluster) -> Vec<String> {
    cluster
        .nodes()
        .iter()
        .map(|node| node.endpoint().to_string())
        .collect()
}

fn start_archiver(deployment: &Deployment) -> Running {
    let nodes = format!(
        "--journal-endpoints={}",
        addresses(deployment.cluster()).join(",")
    );
    // The fence is true, because the machines have fixed addresses.
    deployment.archiver(&["--fence=true", &nodes]).unwrap()
}

async fn pause(random: &mut StdRng, least_seconds: u64, most_seconds: u64) {
    sleep(Duration::from_secs(
        random.random_range(least_seconds..most_seconds),
    ))
    .await;
}

/// The numbers of the nodes that vote, in random order.
async fn voters(cluster: &Cluster, random: &mut StdRng) -> Vec<usize> {
    let mut members = Vec::new();
    eventually("a node reports the members", async || {
        cluster
            .status(0)
            .await
            .map(|status| members = status.members)
            .is_ok()
    })
    .await
    .unwrap();
    let votes = |node: &Node| {
        members
            .iter()
            .any(|member| member.name == node.name() && member.role == "voter")
    };
    let mut voters: Vec<usize> = (0..ZONES.len())
        .filter(|number| votes(cluster.node(*number)))
        .collect();
    assert_eq!(
        voters
            .iter()
            .map(|voter| ZONES[*voter])
            .collect::<BTreeSet<_>>()
            .len(),
        VOTERS,
        "{members:?}"
    );
    voters.shuffle(random);
    voters
}

/// Injects a fault, and returns when all machines are back.
async fn inject(
    deployment: &Deployment,
    archiver: &mut Running,
    random: &mut StdRng,
    fault: Fault,
    reach: Reach,
) {
    let voters = voters(deployment.cluster(), random).await;
    println!("      the voters are {voters:?}");
    let in_zone = |machine: &usize| ZONES[*machine] == ZONES[voters[0]];
    let machines = match reach {
        Reach::Voter => voters[..1].to_vec(),
        Reach::Zone => deployment.machines().filter(in_zone).collect(),
        Reach::Majority | Reach::MajorityAndThird => voters[..2].to_vec(),
        Reach::All => deployment.machines().collect(),
    };
    let seconds = match fault {
        Fault::WipeNode => 0,
        // The volumes return before or after the recovery.
        Fault::MissVolume => *[60, 150].choose(random).unwrap(),
        _ => random.random_range(20..60),
    };
    let length = async { sleep(Duration::from_secs(seconds)).await };
    let injected = deployment.during(fault, &machines, length);
    if !matches!(reach, Reach::MajorityAndThird) {
        return injected.await.unwrap();
    }
    let a_little_later = async {
        pause(random, 1, 4).await;
        injected.await.unwrap();
    };
    let third_is_down = deployment.during(Fault::KillNode, &voters[2..], a_little_later);
    third_is_down.await.unwrap();
    pause(random, 1, 30).await;
    archiver.kill9();
    *archiver = start_archiver(deployment);
}

/// Waits until the cluster is healthy, and every adapter is ready and answers a linearizable read.
async fn wait_healed(deployment: &Deployment, archiver: &Running) {
    let cluster = deployment.cluster();
    let deadline = Instant::now() + HEALS_WITHIN;
    let check = async || {
        health::check(&cluster.client()?.admin(), &addresses(cluster), VOTERS).await?;
        for adapter in deployment.iter() {
            adapter.wait_ready_within(Duration::ZERO).await?;
            adapter.client().get("any").await?;
        }
        anyhow::Ok(())
    };
    while let Err(error) = check().await {
        assert!(
            Instant::now() < deadline,
            "the cluster does not heal: {error:#}"
        );
        assert!(
            archiver.runs(),
            "the archiver has exited: {}",
            archiver.printed()
        );
        for node in cluster.nodes() {
            assert!(node.runs(), "{} exited: {:?}", node.name(), node.end());
        }
        sleep(Duration::from_secs(2)).await;
    }
}
