//! Kills the leader three times, under load.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::support::{ClusterTest, FAILOVER_MAX};

#[tokio::test]
async fn a_killed_leader_is_replaced_within_the_limit() {
    let mut test = ClusterTest::begin().await;
    let mut kills = Vec::new();
    for _ in 0..3 {
        let leader = test.leader().await;
        kills.push(Instant::now());
        test.cluster.node(leader).kill9();
        sleep(FAILOVER_MAX).await;
        test.cluster.node(leader).start().unwrap();
        test.cluster.wait_ready().await.unwrap();
        sleep(Duration::from_millis(500)).await;
    }
    let (history, _) = test.end().await;
    for kill in kills {
        let gap = history.longest_gap(kill, kill + FAILOVER_MAX);
        println!("    longest gap after a kill: {gap:?}");
        assert!(gap < FAILOVER_MAX, "{gap:?}");
    }
    for number in 0..3 {
        test.assert_same_entries_on(number).await;
    }
}
