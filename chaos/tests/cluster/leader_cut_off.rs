//! The leader cannot reach its followers, but clients can reach the leader.

use local_cluster::{Options, Timers, eventually};

use crate::support::ClusterTest;

#[tokio::test]
async fn a_leader_cut_off_from_its_followers_is_replaced() {
    let mut test = ClusterTest::begin_with(Options {
        links: true,
        timers: Timers::Production,
        ..Options::default()
    })
    .await;
    let old = test.leader().await;
    test.cluster.isolate(old);
    eventually(
        "the old leader reports the reason until it steps down",
        async || {
            let why = test
                .cluster
                .node(old)
                .ready()
                .await
                .err()
                .unwrap_or_default();
            why.contains("test: its leader, this node, cannot reach a quorum of its nodes")
        },
    )
    .await
    .unwrap();
    test.wait_for_other_leader(old).await;
    test.wait_for_appends().await;
    test.cluster.heal();
    test.wait_for_appends().await;
    test.end().await;
    eventually("the old leader has caught up", async || {
        test.cluster.node(old).ready().await.is_ok()
    })
    .await
    .unwrap();
    test.assert_same_entries_on(old).await;
}

#[tokio::test]
async fn a_leader_that_can_only_send_is_replaced() {
    let mut test = ClusterTest::begin_with(Options {
        links: true,
        timers: Timers::Production,
        ..Options::default()
    })
    .await;
    let deaf = test.leader().await;
    for other in (0..3).filter(|other| *other != deaf) {
        // Messages from the leader arrive. Messages to the leader are held, whichever side opened
        // the connection.
        test.cluster
            .link(deaf, other)
            .set(|link| link.inbound.held = true);
        test.cluster
            .link(other, deaf)
            .set(|link| link.outbound.held = true);
    }
    // The followers still get the old leader's heartbeats, so they start an election only after
    // that leader has noticed that it gets no answers.
    test.wait_for_other_leader(deaf).await;
    test.wait_for_appends().await;
    test.cluster.heal();
    test.wait_for_appends().await;
    test.end().await;
}
