//! A suspended process, whose sockets stay open.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::support::{ClusterTest, FAILOVER_MAX};

#[tokio::test]
async fn a_paused_leader_is_replaced_and_resumes_safely() {
    let mut test = ClusterTest::begin().await;
    let paused = test.leader().await;
    let begun = Instant::now();
    test.cluster.node(paused).pause();
    sleep(2 * FAILOVER_MAX).await;
    test.cluster.node(paused).resume();
    sleep(Duration::from_secs(1)).await;
    test.cluster.wait_ready().await.unwrap();
    let (history, _) = test.end().await;
    let gap = history.longest_gap(begun, begun + 2 * FAILOVER_MAX);
    println!("    longest gap: {gap:?}");
    assert!(gap < FAILOVER_MAX, "{gap:?}");
    test.assert_same_entries_on(paused).await;
}

#[tokio::test]
async fn a_paused_follower_does_not_delay_appends() {
    let mut test = ClusterTest::begin().await;
    let paused = test.follower().await;
    let begun = Instant::now();
    test.cluster.node(paused).pause();
    sleep(Duration::from_secs(4)).await;
    test.cluster.node(paused).resume();
    sleep(Duration::from_secs(1)).await;
    test.cluster.wait_ready().await.unwrap();
    let (history, _) = test.end().await;
    let gap = history.longest_gap(begun, begun + Duration::from_secs(4));
    println!("    longest gap: {gap:?}");
    assert!(gap < Duration::from_secs(1), "{gap:?}");
    test.assert_same_entries_on(paused).await;
}
