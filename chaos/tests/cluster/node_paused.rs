//! A suspended process, whose sockets stay open.

use crate::support::ClusterTest;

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

async fn appends_go_on_without(mut test: ClusterTest, paused: usize) {
    test.cluster.node(paused).pause();
    test.wait_for_appends().await;
    test.cluster.node(paused).resume();
    test.wait_for_appends().await;
    test.cluster.wait_ready().await.unwrap();
    test.end().await;
    test.assert_same_entries_on(paused).await;
}
