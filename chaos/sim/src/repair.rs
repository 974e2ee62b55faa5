//! The scenario of a repair that meets further faults ([`super::decay`]).

use std::path::Path;
use std::time::Duration;

use anyhow::bail;
use journal_log::disk::fault::{DiskFault, DiskOpKind};
use local_cluster::check::history::Outcome;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::time::sleep;

use super::cluster::{TestCluster, eventually};
use super::flip;
use super::node::{DATA_DIR, End};
use super::stage::{group, heal};
use super::wire::Host;

/// An entry is damaged on one node, leader or follower. The node finds the damage at its start or
/// while it runs. Its repairs then meet faults, and so may the peers that it asks. The checks at
/// the end of the run compare all logs.
pub async fn faults_in_repair(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    cluster.load();
    sleep(Duration::from_millis(rng.random_range(0..500))).await;
    let Outcome::Committed(position) = cluster.append().await else {
        bail!("a healthy cluster refused an entry")
    };
    let entry = cluster.last_own();
    let journal = cluster.journals[0].id().0;
    let mut hosts = cluster.operator.used();
    let has_entry = |host: &Host| {
        group(cluster, *host).is_some_and(|group| group.progress().applied > position.0)
    };
    eventually("all nodes have the entry", || hosts.iter().all(has_entry)).await?;
    // The entry need not be the last one of the log.
    sleep(Duration::from_millis(rng.random_range(200..800))).await;

    hosts.shuffle(rng);
    let [node, peer, other] = [0, 1, 2].map(|at| cluster.world.node(hosts[at]).clone());
    *cluster.world.bad_disk.lock() = Some(node.host);
    let repairs = rng.random_range(1..5);
    node.decay.disturb(repairs);
    cluster.world.trace.event(format_args!(
        "FAULT {}: a bit flips in the entry at {position}",
        node.name
    ));
    flip::entry(&node.disk(), Path::new(DATA_DIR), journal, &entry)?;
    if rng.random_bool(0.3) {
        cluster.world.trace.event(format_args!(
            "FAULT {}: a bit flips in the same entry",
            peer.name
        ));
        flip::entry(&peer.disk(), Path::new(DATA_DIR), journal, &entry)?;
    }
    if rng.random_bool(0.5) {
        let skip = rng.random_range(0..3);
        let times = rng.random_range(1..5);
        cluster.world.trace.event(format_args!(
            "FAULT {}: {times} reads fail after {skip}",
            other.name
        ));
        other.disk().fail(DiskFault {
            times,
            ..DiskFault::eio(DiskOpKind::Read, skip)
        });
    }
    if rng.random_bool(0.5) {
        node.end(End::Kill, "a fault");
    }
    eventually("a repair meets a fault", || {
        // Read the entry, because a running node finds damage only when it reads it.
        if let Some(group) = group(cluster, node.host) {
            drop(
                group
                    .replica()
                    .log()
                    .read_blocking(position.0, position.0 + 1, 1),
            );
        }
        node.decay.disturbed() > 0
    })
    .await?;
    if rng.random_bool(0.3) {
        sleep(Duration::from_millis(rng.random_range(0..200))).await;
        node.end(End::Power, "power failure");
    }
    sleep(Duration::from_millis(300) * repairs).await;
    node.decay.disturb(0);
    heal(cluster).await
}
