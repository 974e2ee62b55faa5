//! Scenarios of the fast failover. The clock is simulated, so they can assert times.

use std::time::Duration;

use anyhow::{Context, ensure};
use journal_client::ReadJournal;
use local_cluster::check::history::Outcome;
use rand::Rng;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

use super::cluster::TestCluster;
use super::node::End;
use super::stage::{cut, group, heal, roles};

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
