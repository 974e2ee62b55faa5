//! Scripted scenarios with adapters. The seed decides the rest: how long operations take, and how
//! concurrent operations interleave. The checks are the same as in every simulation.

use std::time::Duration;

use anyhow::{Context, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep, timeout};

use super::adapters::Adapters;
use super::checkpoints;
use super::client::{all, key};
use super::directions;
use super::history::Outcome;
use super::keeper;
use super::liveness;
use super::machine::End;
use super::trimmed;
use crate::cluster::{RECOVERY, TestCluster};
use crate::wire::Host;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scenario {
    /// An adapter's append stream breaks while an entry is in flight. While the adapter resends the
    /// entry, a second adapter accepts a write. A read at the first adapter must then return that
    /// write.
    RideOnResent,
    /// An adapter loses power with entries in flight, and an adapter on another machine takes its
    /// name. Then the old entries reach the journal.
    LateStream,
    /// One client compacts. Meanwhile, other clients read paginated lists at a fixed revision, and
    /// watchers follow old revisions.
    CompactionUnderPage,
    /// The journal is unavailable for longer than a lease's TTL while the lease's owner keeps
    /// trying to renew it.
    RenewalInOutage,
    /// A second adapter starts under the same name as a running adapter.
    SameName,
    /// An adapter is killed while it writes a checkpoint.
    DeadUploader,
    /// Two adapters write a checkpoint at once.
    TwoUploaders,
    /// An adapter that has lost an old version of a key writes a checkpoint.
    DivergedUploader,
    /// The disks of all nodes fill up while a checkpoint is written.
    FullDisks,
    /// All nodes but one are lost right after a trim.
    QuorumLoss,
    /// Adapters start without a store while the journal is trimmed.
    ColdStarts,
    /// Trimmed moments are restored and archived, although a node has lost its history.
    History,
    /// A partition is flooded, and an adapter loses its store meanwhile.
    FullPartition,
    /// An adapter with a slow link gets more writes than it can send within their request timeout.
    Overload,
    /// After the random faults of the seed, only a majority of the nodes is healed, and stays slow.
    Liveness,
    /// The disks of all nodes stall for 5 s.
    StalledDisks,
    /// The disks of both followers stall for 8 s.
    StalledFollowers,
    /// A round trip between any two machines takes 200 ms.
    FarApart,
    /// An adapter reaches only one node, which is cut off from the others.
    Minority,
    /// Firewalls block calls among three nodes. The first 256 seeds are all such cases.
    Directions,
    /// Firewalls block random calls among five nodes.
    DirectionsOfFive,
}

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

impl Scenario {
    pub async fn run(
        self,
        cluster: &mut TestCluster,
        adapters: &mut Adapters,
        rng: &mut StdRng,
    ) -> anyhow::Result<()> {
        match self {
            Scenario::RideOnResent => ride_on_resent(cluster, adapters, rng).await,
            Scenario::LateStream => late_stream(cluster, adapters, rng).await,
            Scenario::CompactionUnderPage => compaction_under_page(adapters, rng).await,
            Scenario::RenewalInOutage => renewal_in_outage(cluster, adapters, rng).await,
            Scenario::SameName => same_name(adapters, rng).await,
            Scenario::DeadUploader => checkpoints::dead_uploader(adapters, rng).await,
            Scenario::TwoUploaders => checkpoints::two_uploaders(adapters, rng).await,
            Scenario::DivergedUploader => checkpoints::diverged_uploader(adapters, rng).await,
            Scenario::FullDisks => checkpoints::full_disks(cluster, adapters, rng).await,
            Scenario::QuorumLoss => checkpoints::quorum_loss(cluster, adapters, rng).await,
            Scenario::ColdStarts => checkpoints::cold_starts(cluster, adapters, rng).await,
            Scenario::History => trimmed::read_again(cluster, adapters, rng).await,
            Scenario::FullPartition => full_partition(adapters, rng).await,
            Scenario::Overload => overload(cluster, adapters, rng).await,
            Scenario::Liveness => liveness::slow_majority(cluster, adapters, rng).await,
            Scenario::StalledDisks => liveness::stalled_disks(cluster, adapters, rng).await,
            Scenario::StalledFollowers => liveness::stalled_followers(cluster, adapters, rng).await,
            Scenario::FarApart => liveness::far_apart(cluster, adapters).await,
            Scenario::Minority => liveness::minority(cluster, adapters, rng).await,
            Scenario::Directions | Scenario::DirectionsOfFive => {
                directions::run(cluster, adapters, rng).await
            }
        }
    }
}

/// The leader of the adapters' journal.
pub fn leader(cluster: &TestCluster, adapters: &Adapters) -> anyhow::Result<Host> {
    cluster
        .world
        .leader(adapters.journal.id().0)
        .context("the adapters' journal has no leader")
}

async fn full_partition(adapters: &mut Adapters, rng: &mut StdRng) -> anyhow::Result<()> {
    adapters.profile.floods = true;
    adapters.load();
    sleep(ms(rng.random_range(500..4000))).await;
    adapters.machines[0].end(End::KillEmpty);
    sleep(ms(2000)).await;
    Ok(())
}

/// The checker finds a refused put that took effect.
async fn overload(
    cluster: &TestCluster,
    adapters: &mut Adapters,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let wire = &cluster.world.wire;
    let nodes = cluster.operator.used();
    let mut owner = adapters.client(100);
    owner.use_endpoint(0);
    let lease = owner.grant(60).await.context("no lease is granted")?;
    // The clients' link stays fast, so that all puts arrive at once.
    let delay = ms(rng.random_range(120..150));
    nodes.iter().for_each(|node| wire.slow(*node, delay));
    let mut writers = tokio::task::JoinSet::new();
    // One share of 1 MiB in each commit cannot carry all these puts within their timeout.
    for writer in 0..300 {
        let mut client = adapters.client(200 + writer);
        client.use_endpoint(0);
        writers.spawn(async move {
            let began = Instant::now();
            let outcome = client.put_with(key(1), 0, 40 << 10).await;
            matches!(outcome, Outcome::Refused { .. }) && began.elapsed() < ms(7000)
        });
    }
    sleep(ms(1000)).await;
    let renewal = owner.keep_alive(lease).await;
    ensure!(
        matches!(renewal, Outcome::KeptAlive { ttl: 60, .. }),
        "the flood holds up a renewal: {renewal:?}"
    );
    let is_refused_early = writers.join_all().await;
    for node in nodes {
        wire.slow(node, Duration::ZERO);
    }
    ensure!(
        is_refused_early.contains(&true),
        "no put is refused before its request timeout"
    );
    Ok(())
}

async fn ride_on_resent(
    cluster: &TestCluster,
    adapters: &mut Adapters,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let wire = &cluster.world.wire;
    let first = adapters.machines[0].host;
    for round in 0..15 {
        let leader = leader(cluster, adapters)?;
        let mut writers = tokio::task::JoinSet::new();
        for writer in 0..2 {
            let mut client = adapters.client(100 + 10 * round + writer);
            client.use_endpoint(0);
            let late = ms(rng.random_range(0..8) * u64::from(writer));
            writers.spawn(async move {
                sleep(late).await;
                client.put(key(1), 0).await;
            });
        }
        // Cut one direction of the link between the first adapter and the leader. The adapter's
        // entries may or may not reach the leader, and the adapter does not learn their outcome.
        sleep(ms(rng.random_range(0..5))).await;
        let link = if rng.random_bool(0.7) {
            (leader, first)
        } else {
            (first, leader)
        };
        wire.cut(link.0, link.1);
        sleep(ms(rng.random_range(0..10))).await;
        let mut other = adapters.client(100 + 10 * round + 5);
        other.use_endpoint(1);
        other.put(key(2), 0).await;
        let mut reader = adapters.client(100 + 10 * round + 6);
        reader.use_endpoint(0);
        let reading = tokio::spawn(async move {
            for _ in 0..3 {
                reader.get(key(2)).await;
            }
        });
        let mut last = adapters.client(100 + 10 * round + 7);
        last.use_endpoint(0);
        writers.spawn(async move {
            last.put(key(1), 0).await;
        });
        sleep(ms(rng.random_range(0..4))).await;
        wire.restore_link(link.0, link.1);
        wire.reset(first, leader);
        while writers.join_next().await.is_some() {}
        reading.await?;
    }
    Ok(())
}

async fn late_stream(
    cluster: &TestCluster,
    adapters: &mut Adapters,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let wire = cluster.world.wire.clone();
    let old = adapters.machines[0].clone();
    let leader = leader(cluster, adapters)?;
    // A cut link holds data back instead of dropping it. So what the old adapter sends from now on
    // reaches the leader only when the link is restored below.
    wire.cut(old.host, leader);
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..3 {
        let mut client = adapters.client(100 + writer);
        client.use_endpoint(0);
        writers.spawn(async move {
            client.put(key(u64::from(writer)), 0).await;
        });
    }
    sleep(ms(rng.random_range(20..400))).await;
    old.set_enabled(false);
    old.end(End::Power);
    let new = adapters.add("a1");
    new.set_enabled(true);
    let endpoint = adapters.endpoint(&new);
    let deadline = Instant::now() + RECOVERY;
    let mut client = adapters.client(150);
    client.endpoints = vec![endpoint.clone()];
    client.use_endpoint(0);
    while !matches!(client.put(key(1), 0).await, Outcome::Done { .. }) {
        ensure!(Instant::now() < deadline, "the new adapter refuses writes");
        sleep(ms(50)).await;
    }
    for _ in 0..rng.random_range(1..5) {
        client.put(key(2), 0).await;
    }
    // The entries of the old adapter arrive now.
    wire.restore_link(old.host, leader);
    for _ in 0..5 {
        client.put(key(0), 0).await;
        sleep(ms(rng.random_range(1..100))).await;
    }
    while writers.join_next().await.is_some() {}
    adapters.endpoints[0] = endpoint;
    Ok(())
}

async fn compaction_under_page(adapters: &mut Adapters, rng: &mut StdRng) -> anyhow::Result<()> {
    adapters.load();
    let mut writer = adapters.client(100);
    for number in 0..30 {
        writer.put(key(number), 0).await;
    }
    let mut readers = tokio::task::JoinSet::new();
    for reader in 0..4 {
        let mut client = adapters.client(110 + reader);
        let rounds = rng.random_range(4..9);
        readers.spawn(async move {
            for _ in 0..rounds {
                let revision = client.history.newest() - i64::from(reader % 2) * 10;
                let (mut from, end) = all();
                loop {
                    let outcome = client
                        .page(from.clone(), end.clone(), revision.max(1), 4)
                        .await;
                    let Outcome::Found { kvs, .. } = outcome else {
                        break;
                    };
                    let Some(last) = kvs.last().filter(|_| kvs.len() == 4) else {
                        break;
                    };
                    from = [&last.key[..], &[0]].concat().into();
                }
            }
        });
    }
    let mut compactor = adapters.client(120);
    for _ in 0..rng.random_range(3..10) {
        sleep(ms(rng.random_range(5..400))).await;
        compactor.use_endpoint(rng.random_range(0..2));
        let kept = *[0, 0, 1, 5]
            .get(rng.random_range(0..4))
            .expect("index below four");
        let to = compactor.history.newest() - kept;
        compactor.compact_at(to).await;
    }
    timeout(RECOVERY, async {
        while readers.join_next().await.is_some() {}
    })
    .await
    .context("a reader does not finish")?;
    // Wait until the compacted revisions have been removed from the store.
    sleep(Duration::from_secs(15)).await;
    writer.put(key(0), 0).await;
    writer.list(0, false).await;
    Ok(())
}

async fn renewal_in_outage(
    cluster: &TestCluster,
    adapters: &mut Adapters,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let ttl = rng.random_range(3..6);
    for number in 0..3 {
        let client = adapters.client(700 + number);
        adapters.keep(keeper::keep_eagerly(
            client,
            u64::from(number),
            ttl,
            adapters.keepers_stop(),
        ));
    }
    let nodes: Vec<Host> = cluster.world.nodes[..3]
        .iter()
        .map(|node| node.host)
        .collect();
    let hosts: Vec<Host> = adapters
        .machines
        .iter()
        .map(|machine| machine.host)
        .collect();
    for _ in 0..3 {
        sleep(ms(rng.random_range(1000..6000))).await;
        let outage = Duration::from_secs(ttl as u64).mul_f64(rng.random_range(0.3..3.0));
        match rng.random_range(0..3) {
            0 => {
                cluster
                    .world
                    .trace
                    .event(format_args!("all nodes without power for {outage:?}"));
                for node in &cluster.world.nodes[..3] {
                    node.set_enabled(false);
                    node.end(crate::node::End::Power, "an outage");
                }
                sleep(outage).await;
                cluster.world.nodes[..3]
                    .iter()
                    .for_each(|node| node.set_enabled(true));
            }
            1 => {
                cluster.world.trace.event(format_args!(
                    "adapters cut off from all nodes for {outage:?}"
                ));
                let links = || {
                    nodes
                        .iter()
                        .flat_map(|node| hosts.iter().map(move |adapter| (*adapter, *node)))
                };
                links().for_each(|(adapter, node)| cluster.world.wire.cut(adapter, node));
                sleep(outage).await;
                links().for_each(|(adapter, node)| cluster.world.wire.restore_link(adapter, node));
            }
            _ => {
                cluster
                    .world
                    .trace
                    .event(format_args!("all links between nodes cut for {outage:?}"));
                let pairs = || {
                    nodes
                        .iter()
                        .flat_map(|a| nodes.iter().map(move |b| (*a, *b)))
                };
                pairs()
                    .filter(|(a, b)| a != b)
                    .for_each(|(a, b)| cluster.world.wire.cut(a, b));
                sleep(outage).await;
                pairs()
                    .filter(|(a, b)| a != b)
                    .for_each(|(a, b)| cluster.world.wire.restore_link(a, b));
            }
        }
    }
    cluster.recovers().await?;
    sleep(Duration::from_secs(2 * ttl as u64)).await;
    Ok(())
}

async fn same_name(adapters: &mut Adapters, rng: &mut StdRng) -> anyhow::Result<()> {
    adapters.load();
    sleep(ms(rng.random_range(100..1500))).await;
    let old = adapters.machines[0].clone();
    let starts = old.starts();
    adapters
        .history
        .allow_exit("another adapter runs under the name");
    let new = adapters.add("a1");
    new.set_enabled(true);
    let deadline = Instant::now() + RECOVERY;
    while new.exits().is_empty() {
        ensure!(
            Instant::now() < deadline,
            "two adapters with the same name keep running"
        );
        sleep(ms(5)).await;
    }
    new.set_enabled(false);
    adapters.all_answer().await?;
    ensure!(
        old.starts() == starts,
        "the older process started again: {:?}",
        old.exits()
    );
    Ok(())
}
