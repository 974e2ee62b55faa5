//! What scripted scenarios need in order to look at the nodes of a cluster and to cut their links.

use std::sync::Arc;

use anyhow::Context;
use journal_server::journal::RaftGroup;
use journal_server::raft::RaftRole;

use super::cluster::TestCluster;
use super::wire::Host;

/// Returns the journal's leader first, then its two followers.
pub fn roles(cluster: &TestCluster) -> anyhow::Result<[Host; 3]> {
    let leader = cluster
        .world
        .leader(cluster.journals[0].id().0)
        .context("the journal has no leader")?;
    let others: Vec<Host> = cluster
        .operator
        .used()
        .into_iter()
        .filter(|host| *host != leader)
        .collect();
    Ok([leader, others[0], others[1]])
}

pub fn cut(cluster: &TestCluster, a: Host, b: Host, cut: bool) {
    for (from, to) in [(a, b), (b, a)] {
        if cut {
            cluster.world.wire.cut(from, to);
        } else {
            cluster.world.wire.restore_link(from, to);
        }
    }
}

/// Cuts the links between a node and all other nodes, or restores them. Clients still reach the
/// node.
pub fn cut_off(cluster: &TestCluster, host: Host, off: bool) {
    for other in cluster
        .operator
        .used()
        .into_iter()
        .filter(|other| *other != host)
    {
        cut(cluster, host, other, off);
    }
}

pub async fn heal(cluster: &TestCluster) -> anyhow::Result<()> {
    cluster.world.wire.restore_all_links();
    for host in cluster.operator.used() {
        cluster.world.node(host).disk().heal();
        cluster.world.node(host).set_enabled(true);
    }
    cluster.recovers().await
}

pub fn group(cluster: &TestCluster, host: Host) -> Option<Arc<RaftGroup>> {
    cluster
        .world
        .node(host)
        .server()?
        .groups()?
        .get(cluster.journals[0].id().0)
        .ok()
}

pub fn leads(cluster: &TestCluster, host: Host) -> bool {
    group(cluster, host).is_some_and(|group| group.status().role == RaftRole::Leader)
}
