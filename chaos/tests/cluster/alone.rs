//! A cluster of a single node, for trying out the journal.

use std::time::Duration;

use journal_client::MembershipChange;
use local_cluster::{Cluster, Options, Timers, eventually, let_pass};

use crate::support::{append, wait_for_change};

#[tokio::test]
async fn a_single_node_serves_and_can_be_extended() {
    let cluster = Cluster::start(Options {
        nodes: Some(1),
        extra_nodes: 1,
        timers: Timers::Production,
        ..Options::default()
    })
    .await
    .unwrap();
    let journal = cluster.journal("alone").await.unwrap();
    append(&journal, "at once").await.unwrap();
    // A leader steps down if no follower answers for a while. Wait several times that long, to show
    // that a leader without followers stays leader.
    let_pass(Duration::from_secs(4), "several election timeouts").await;
    append(&journal, "later").await.unwrap();

    let admin = cluster.client().unwrap().admin();
    let new = cluster.node(1);
    new.start().unwrap();
    eventually("the new node listens", async || {
        cluster.status(1).await.is_ok()
    })
    .await
    .unwrap();
    let change = admin
        .change_members(MembershipChange::AddLearner {
            address: new.endpoint().to_string(),
        })
        .await
        .unwrap();
    wait_for_change(&admin, &change).await;
}
