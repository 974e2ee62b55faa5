//! Scenarios in which an address does not lead to its node: it is mistyped, another node has got it,
//! or the node has moved.

use std::time::Duration;

use anyhow::{Context, ensure};
use journal_client::MembershipChange;
use journal_server::state::{ControlCommand, MemberChange};
use local_cluster::check::history::Outcome;
use proto::{JournalId, NodeId};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep};

use super::cluster::{RECOVERY, TestCluster, eventually};
use super::node::End;
use super::stage::{group, heal, leads, roles};
use super::wire::Host;

/// No machine has this address.
const NOWHERE: Host = Host(99);
/// The time in which every node and client has tried an address several times.
const SETTLE: Duration = Duration::from_secs(15);

/// One node is down, and another gets a wrong address, which `etcdctl member update` does not check.
/// The two that run must go on, and accept the correction.
pub async fn mistyped(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let mut hosts = roles(cluster)?;
    hosts.shuffle(rng);
    let [down, mistyped, other] = hosts;
    take_down(cluster, down);
    sleep(SETTLE).await;

    let node = id_of(cluster, mistyped)?;
    let leader = cluster.world.leader(JournalId::SYSTEM.0);
    let leader = cluster.world.node(leader.context("no node leads")?);
    let groups = leader.server().and_then(|server| server.groups());
    let system = groups.context("the leader has ended")?.system().clone();
    let mut member = system.status().nodes[&node.0].clone();
    member.address = if rng.random() { NOWHERE } else { other }.address();
    let change = MemberChange::SetAddress {
        node: node.0,
        member,
    };
    system
        .command(&ControlCommand::ChangeMembers(change))
        .await?;
    sleep(SETTLE).await;
    appends(cluster, "after the wrong address").await?;

    set_address(cluster, node, mistyped).await?;
    appends(cluster, "after the correction").await?;
    heal(cluster).await
}

/// While a node is down, its name leads to another node, as after the reuse of a pod's address. The
/// node then returns, and gets the leadership.
pub async fn reused(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let mut hosts = roles(cluster)?;
    hosts.shuffle(rng);
    let [returning, other, _] = hosts;
    let node = id_of(cluster, returning)?;
    cluster.world.wire.move_address(returning, other, &[]);
    take_down(cluster, returning);
    sleep(SETTLE).await;
    appends(cluster, "while the address is reused").await?;

    cluster.world.wire.move_address(returning, returning, &[]);
    heal(cluster).await?;
    sleep(SETTLE).await;
    let journal = cluster.journals[0].id();
    let admin = cluster.operator.admin();
    admin.transfer_leader(journal, Some(node)).await?;
    eventually("the node leads", || leads(cluster, returning)).await?;
    appends(cluster, "under the node that has returned").await
}

/// After a power cut, two nodes return at new addresses. The third follows them there, but only if
/// they show certificates. The operator then records the addresses.
pub async fn new(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let mut hosts = roles(cluster)?;
    hosts.shuffle(rng);
    let [stays, moved @ ..] = hosts;
    let ids = [id_of(cluster, moved[0])?, id_of(cluster, moved[1])?];
    let new_address = |host: Host| Host(host.0 + 200);
    for host in moved {
        cluster.world.wire.move_address(host, NOWHERE, &[]);
        cluster
            .world
            .wire
            .move_address(new_address(host), host, &[]);
        advertise(cluster, host, new_address(host));
    }
    cluster.world.node(stays).end(End::Kill, "a power cut");
    sleep(SETTLE).await;
    let follows = |(host, id): (Host, NodeId)| {
        let groups = cluster.world.node(stays).server()?.groups()?;
        let peer = groups.shared().peers.get(id.0, &host.address());
        Some(peer.address() != host.address())
    };
    ensure!(
        (moved.into_iter().zip(ids)).all(|it| follows(it) == Some(false)),
        "an address is believed without a certificate"
    );

    cluster.world.wire.certify(&hosts)?;
    for host in hosts {
        cluster.world.node(host).end(End::Kill, "a power cut");
    }
    appends(cluster, "at the new addresses").await?;
    for (host, id) in moved.into_iter().zip(ids) {
        set_address(cluster, id, new_address(host)).await?;
    }

    // The checks at the end know the nodes by their first addresses.
    for (host, id) in moved.into_iter().zip(ids) {
        cluster.world.wire.move_address(host, host, &[]);
        set_address(cluster, id, host).await?;
        advertise(cluster, host, host);
    }
    heal(cluster).await
}

fn id_of(cluster: &TestCluster, host: Host) -> anyhow::Result<NodeId> {
    let group = group(cluster, host).context("the node has no journal")?;
    Ok(NodeId(group.replica().node()))
}

fn take_down(cluster: &TestCluster, host: Host) {
    cluster.world.node(host).set_enabled(false);
    cluster.world.node(host).end(End::Kill, "the scenario");
}

/// Restarts a node, which then gives the address of `at` as its own.
fn advertise(cluster: &TestCluster, host: Host, at: Host) {
    let node = cluster.world.node(host);
    let mut config = node.config();
    config.advertise = at.address();
    node.configure(config);
    node.end(End::Kill, "a new address");
}

/// Records the address of `at` for a node, and waits until every group has it.
async fn set_address(cluster: &TestCluster, node: NodeId, at: Host) -> anyhow::Result<()> {
    let address = at.address();
    let change = MembershipChange::SetAddress { node, address };
    let deadline = Instant::now() + RECOVERY;
    let admin = cluster.operator.admin();
    while let Err(error) = admin.change_members(change.clone()).await {
        ensure!(Instant::now() < deadline, "no address is recorded: {error}");
        sleep(Duration::from_secs(1)).await;
    }
    sleep(Duration::from_secs(1)).await;
    eventually("every group has the address", || {
        !cluster.world.members().changing
    })
    .await
}

async fn appends(cluster: &mut TestCluster, when: &str) -> anyhow::Result<()> {
    let deadline = Instant::now() + RECOVERY;
    while !matches!(cluster.append().await, Outcome::Committed(_)) {
        ensure!(Instant::now() < deadline, "no append succeeds {when}");
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}
