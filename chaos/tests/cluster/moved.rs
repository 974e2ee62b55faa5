//! A node gets another address.

use std::time::Duration;

use journal_client::Change;
use local_cluster::proxy::Proxy;
use proto::NodeId;

use crate::support::{append, eventually, start_with_proxies, wait_for_change};

#[tokio::test]
async fn the_leader_uses_the_new_address_of_a_follower() {
    let (cluster, journal, leader) = start_with_proxies("moving").await;
    let (moved, node) = cluster.others(leader).next().unwrap();
    let group = async || {
        let status = cluster.status(moved).await.unwrap();
        status.group(journal.id()).cloned().unwrap()
    };
    let term = group().await.term;

    let proxy = Proxy::start(node.endpoint()).await.unwrap();
    let admin = cluster.client().unwrap().admin();
    let id = NodeId(cluster.status(moved).await.unwrap().node_id);
    let change = Change::SetAddress { node: id, address: proxy.address().to_string() };
    let change = admin.change_members(change).await.unwrap();
    wait_for_change(&admin, &change).await;
    // From now on, nothing arrives at the old address.
    cluster.isolate(moved);

    let last = append(&journal, "after").await.unwrap();
    eventually("the follower gets the entry", Duration::from_secs(10), async || group().await.tail > last.0).await;
    assert_eq!(group().await.term, term, "there was an election");
}
