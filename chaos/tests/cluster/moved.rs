//! A node gets another address.

use std::time::Duration;

use journal_client::MembershipChange;
use local_cluster::proxy::Proxy;
use local_cluster::{Cluster, Options, Timers, eventually, let_pass};
use proto::{JournalId, NodeId};

use crate::support::{append, give_leadership, start_with_proxies, wait_for_change};

#[tokio::test]
async fn the_leader_uses_the_new_address_of_a_follower() {
    let (cluster, journal, leader) = start_with_proxies("moving", Timers::Calm).await;
    let (moved, node) = cluster.others(leader).next().unwrap();
    let group = async || {
        let status = cluster.status(moved).await.unwrap();
        status.group(journal.id()).cloned().unwrap()
    };
    let term = group().await.term;

    let proxy = Proxy::start(node.endpoint()).await.unwrap();
    let admin = cluster.client().unwrap().admin();
    let id = NodeId(cluster.status(moved).await.unwrap().node_id);
    let change = MembershipChange::SetAddress {
        node: id,
        address: proxy.address().to_string(),
    };
    let change = admin.change_members(change).await.unwrap();
    wait_for_change(&admin, &change).await;
    // From now on, nothing arrives at the old address.
    cluster.isolate(moved);

    let last = append(&journal, "after").await.unwrap();
    eventually("the follower gets the entry", async || {
        group().await.tail > last.0
    })
    .await
    .unwrap();
    assert_eq!(group().await.term, term, "there was an election");
}

/// The third node is down, so the journal needs the node that gets a wrong address.
#[tokio::test]
async fn a_wrong_address_is_refused_or_can_be_corrected() {
    // Only the first node reaches itself at this address, as if the operator had typed `localhost`.
    const LOCAL: &str = "127.0.0.1:1";
    let cluster = Cluster::prepare(Options::default()).await.unwrap();
    let address = |number: usize| cluster.node(number).endpoint().to_string();
    cluster
        .node(0)
        .set_flags([format!("--dial={LOCAL}={}", address(0))]);
    cluster
        .nodes()
        .iter()
        .for_each(|node| node.start().unwrap());
    cluster.wait_ready().await.unwrap();
    let journal = cluster.journal("moving").await.unwrap();
    let admin = cluster.client().unwrap().admin();
    let node = NodeId(cluster.status(0).await.unwrap().node_id);
    cluster.node(2).kill9();
    give_leadership(&cluster, JournalId::SYSTEM, 0).await;
    give_leadership(&cluster, journal.id(), 1).await;
    let set = async |address: &str| {
        admin
            .change_members(MembershipChange::SetAddress {
                node,
                address: address.into(),
            })
            .await
    };

    for (wrong, why) in [
        (address(2), "no node answers at"),
        (address(1), "another node, n2"),
    ] {
        let refused = set(&wrong).await.unwrap_err().to_string();
        assert!(refused.contains(why), "{refused}");
    }
    append(&journal, "nothing has changed").await.unwrap();

    set(LOCAL).await.unwrap();
    let_pass(
        Duration::from_secs(3),
        "the other node tries the wrong address",
    )
    .await;
    wait_for_change(&admin, &set(&address(0)).await.unwrap()).await;
    eventually("appends work", async || {
        append(&journal, "after").await.is_ok()
    })
    .await
    .unwrap();
}

/// The node names itself as the leader at its old address, and no other node knows better.
#[tokio::test]
async fn a_single_node_serves_at_an_address_that_is_not_recorded() {
    let options = Options {
        nodes: Some(1),
        extra_nodes: 1,
        ..Options::default()
    };
    let cluster = Cluster::start(options).await.unwrap();
    let id = cluster.journal("moving").await.unwrap().id();
    let node = cluster.node(0);
    let new = cluster.node(1).endpoint().to_string();
    node.kill9();
    node.set_flags([
        format!("--listen={new}"),
        format!("--advertise={new}"),
        format!("--initial-cluster={}={new}", node.name()),
    ]);
    node.start().unwrap();
    let client = journal_client::Cluster::builder([new]).build().unwrap();
    let journal = client.journal_with_id(id);
    eventually("appends work", async || {
        append(&journal, "after").await.is_ok()
    })
    .await
    .unwrap();
}
