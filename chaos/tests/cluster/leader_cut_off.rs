//! The leader cannot reach its followers, but clients can reach the leader.

use std::time::Duration;

use local_cluster::Options;
use tokio::time::{Instant, sleep};

use crate::support::{ClusterTest, FAILOVER_MAX, eventually};

#[tokio::test]
async fn a_leader_cut_off_from_its_followers_is_replaced() {
    let mut test = ClusterTest::begin_with(Options { links: true, ..Options::default() }).await;
    let old = test.leader().await;
    let cut = Instant::now();
    test.cluster.isolate(old);
    eventually("the old leader reports the reason until it steps down", FAILOVER_MAX, async || {
        let why = test.cluster.node(old).ready().await.err().unwrap_or_default();
        why.contains("test: its leader, this node, cannot reach a majority of its nodes")
    })
    .await;
    sleep((2 * FAILOVER_MAX).saturating_sub(cut.elapsed())).await;
    let new = test.leader().await;
    assert_ne!(new, old);
    test.cluster.heal();
    sleep(Duration::from_secs(1)).await;
    let (history, _) = test.end().await;
    let gap = history.longest_gap(cut, cut + 2 * FAILOVER_MAX);
    println!("    longest gap: {gap:?}");
    assert!(gap < FAILOVER_MAX, "{gap:?}");
    eventually("the old leader has caught up", Duration::from_secs(10), async || {
        test.cluster.node(old).ready().await.is_ok()
    })
    .await;
    test.assert_same_entries_on(old).await;
}

#[tokio::test]
async fn a_leader_that_can_only_send_is_replaced() {
    let mut test = ClusterTest::begin_with(Options { links: true, ..Options::default() }).await;
    let deaf = test.leader().await;
    let cut = Instant::now();
    for other in (0..3).filter(|other| *other != deaf) {
        // Messages from the leader arrive. Messages to the leader are held, whichever side opened the connection.
        test.cluster.link(deaf, other).set(|link| link.inbound.held = true);
        test.cluster.link(other, deaf).set(|link| link.outbound.held = true);
    }
    sleep(3 * FAILOVER_MAX).await;
    test.cluster.heal();
    sleep(Duration::from_secs(1)).await;
    let (history, _) = test.end().await;
    let gap = history.longest_gap(cut, cut + 3 * FAILOVER_MAX);
    println!("    longest gap: {gap:?}");
    // Allow twice the usual time. The followers still get the old leader's heartbeats, so they start an election only
    // after that leader has noticed that it gets no answers, and has stepped down.
    assert!(gap < 2 * FAILOVER_MAX, "{gap:?}");
}
