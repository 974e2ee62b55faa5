//! A suspended process, whose sockets stay open.

use journal_client::{ClientSettings, ReadJournal, TailSourceNode, TrimPolicy};
use local_cluster::{Cluster, Options};
use proto::{JournalId, Position};

use crate::support::{ClusterTest, append, client_of};

#[tokio::test]
async fn a_paused_leader_is_replaced_and_resumes_safely() {
    let test = ClusterTest::begin().await;
    let leader = test.leader().await;
    appends_go_on_without(test, leader).await;
}

#[tokio::test]
async fn a_paused_follower_does_not_stop_appends() {
    let test = ClusterTest::begin().await;
    let follower = test.follower().await;
    appends_go_on_without(test, follower).await;
}

/// The paused node's kernel accepts every connection and call.
#[tokio::test]
async fn a_client_that_asks_a_paused_node_first_is_served() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let leader = cluster.leader_of(JournalId::SYSTEM).await.unwrap();
    let admin = cluster.client().unwrap().admin();
    let name = "new".parse().unwrap();
    let (created, _) = admin.create(&name, TrimPolicy::Free, 0).await.unwrap();
    let leaders = [leader, cluster.leader_of(created.id).await.unwrap()];
    let paused = (0..3).find(|number| !leaders.contains(number)).unwrap();
    let endpoint = |step: usize| cluster.node((paused + step) % 3).endpoint().to_string();
    let client = client_of([0, 1, 2].map(endpoint), ClientSettings::default());

    cluster.node(paused).pause();
    let journal = client.journal(&name).await.unwrap();
    append(&journal, "an entry").await.unwrap();
    let from_paused = TailSourceNode::Node(endpoint(0));
    drop(journal.tail_at(Position(1), from_paused).await.unwrap());
    journal.check_tail().await.unwrap();
    client.admin().delete(&name).await.unwrap();
    cluster.node(paused).resume();
}

async fn appends_go_on_without(mut test: ClusterTest, paused: usize) {
    test.cluster.node(paused).pause();
    test.wait_for_appends().await;
    test.cluster.node(paused).resume();
    test.wait_for_appends().await;
    test.cluster.wait_ready().await.unwrap();
    test.end().await;
    test.assert_same_entries_on(paused).await;
}
