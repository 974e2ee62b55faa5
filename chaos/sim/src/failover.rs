//! Scenarios of the fast failover. The clock is simulated, so they can assert times.

use std::time::Duration;

use anyhow::{Context, ensure};
use journal_client::ReadJournal;
use local_cluster::check::history::Outcome;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use super::cluster::{TestCluster, soon};
use super::node::End;
use super::profile::DiskSpeed;
use super::stage::{cut, group, heal, roles};
use super::world::CLIENTS;

/// A founding and a full restart take about half a second, because they wait for no lease.
const START_MAX: Duration = ms(600);

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

pub async fn leader_gone(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    cluster.load();
    // A dead leader uses up no rate limit, so each of these failovers is fast.
    for (end, limit) in [
        (End::Kill, 250),
        (End::Power, 800),
        (End::Power, 800),
        (End::Kill, 250),
    ] {
        sleep(ms(rng.random_range(1000..1200))).await;
        let [leader, ..] = roles(cluster)?;
        let node = cluster.world.node(leader).clone();
        // A supervisor may start the next process before the followers have asked.
        node.set_enabled(matches!(end, End::Kill) && rng.random());
        node.end(end, "a fault");
        let gap = gap(cluster).await;
        ensure!(
            gap <= ms(limit),
            "after {end:?}, clients waited for {gap:?}"
        );
        node.power();
        heal(cluster).await?;
        sleep(ms(2000)).await;
    }
    // A freeze beyond the lease uses up no rate limit either, although its late answers arrive.
    for event in ["a leader froze", "its successor froze"] {
        let [leader, ..] = roles(cluster)?;
        cluster.world.wire.freeze(leader);
        ensure_gap(cluster, event, ms(1000)).await?;
        sleep(ms(6000)).await;
        heal(cluster).await?;
        sleep(ms(3000)).await;
    }
    // A leader that answers after all was only busy. For the next minute, silence deposes no other.
    for is_first in [true, false] {
        sleep(ms(rng.random_range(2000..2200))).await;
        let [leader, ..] = roles(cluster)?;
        let before = term(cluster)?;
        cluster.world.wire.freeze(leader);
        sleep(ms(800)).await;
        let is_deposed = term(cluster)? > before;
        cluster.world.wire.thaw(leader);
        ensure!(
            is_deposed == is_first,
            "a frozen leader was deposed: {is_deposed}; it was the first: {is_first}"
        );
    }
    heal(cluster).await
}

pub async fn deaf_leader(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    cluster.load();
    sleep(ms(rng.random_range(1000..1200))).await;
    let [leader, a, b] = roles(cluster)?;
    let mut unheard = vec![a, b];
    if rng.random() {
        unheard.extend(CLIENTS);
    }
    for host in unheard {
        cluster.world.wire.cut(host, leader);
    }
    ensure_gap(cluster, "a leader became deaf", ms(1000)).await?;
    heal(cluster).await
}

pub async fn resumed_leader(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    cluster.load();
    sleep(ms(rng.random_range(1000..1200))).await;
    let [leader, a, b] = roles(cluster)?;
    let before = term(cluster)?;
    // The candidate needs about 20 ms to save its vote. If the leader resumes in that time, its new
    // entries cost the candidate the vote of the other follower.
    let disk = DiskSpeed {
        least: ms(10),
        ..cluster.world.profile.disk
    };
    for host in [a, b] {
        cluster.world.node(host).set_speed(disk);
    }
    cluster.world.wire.freeze(leader);
    soon("a follower campaigns", || {
        term(cluster).is_ok_and(|term| term > before)
    })
    .await?;
    sleep(ms(rng.random_range(0..30))).await;
    cluster.world.wire.thaw(leader);
    // The old leader may still commit an entry before it learns of the campaign.
    sleep(ms(100)).await;
    // If both lose, the election timer waits for the lease (ADR 41).
    ensure_gap(cluster, "a leader resumed", ms(5500)).await?;
    heal(cluster).await
}

pub async fn starts(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let founding = ms(cluster.world.trace.now_ms());
    cluster.world.trace.event(format_args!(
        "after the founding, clients waited for {founding:?}"
    ));
    ensure!(founding <= START_MAX, "the founding took {founding:?}");
    for end in [End::Kill, End::Power] {
        sleep(ms(rng.random_range(1000..1200))).await;
        for host in cluster.operator.used() {
            cluster.world.node(host).end(end, "a restart of all nodes");
        }
        ensure_gap(cluster, "all nodes restarted", START_MAX).await?;
    }
    heal(cluster).await
}

/// Fails unless an append and a tail check succeed within `limit` after `event`, which is now.
async fn ensure_gap(cluster: &mut TestCluster, event: &str, limit: Duration) -> anyhow::Result<()> {
    let gap = gap(cluster).await;
    let report = format!("after {event}, clients waited for {gap:?}");
    cluster.world.trace.event(&report);
    ensure!(gap <= limit, report);
    Ok(())
}

/// How long it takes from now until an append and a tail check have succeeded.
async fn gap(cluster: &mut TestCluster) -> Duration {
    let began = Instant::now();
    let reader = cluster.journals[1].clone();
    let append = async { while !matches!(cluster.append().await, Outcome::Committed(_)) {} };
    tokio::join!(append, async {
        while reader.check_tail().await.is_err() {}
    });
    began.elapsed()
}

pub async fn deaf_follower(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let [leader, a, b] = roles(cluster)?;
    let before = term(cluster)?;
    // Nothing is written, so the deaf follower's log is long enough to win an election.
    for deaf in [a, b, a, b] {
        sleep(ms(4000)).await;
        cut(cluster, leader, deaf, true);
        sleep(ms(3000)).await;
        cut(cluster, leader, deaf, false);
        ensure!(
            term(cluster)? == before,
            "one follower has deposed a leader that the other follower hears"
        );
    }
    heal(cluster).await
}

/// The newest term of the journal on any node.
fn term(cluster: &TestCluster) -> anyhow::Result<u64> {
    let groups = cluster
        .operator
        .used()
        .into_iter()
        .filter_map(|host| group(cluster, host));
    groups
        .map(|group| group.status().term)
        .max()
        .context("no node runs the journal")
}
