//! Planned operations: transferring leadership, and restarting nodes.

use std::time::Duration;

use local_cluster::check::history::Outcome;
use local_cluster::{Cluster, Options, Timers, eventually, let_pass};
use proto::NodeId;

use crate::support::{ClusterTest, append};

#[tokio::test]
async fn a_planned_transfer_fails_no_append() {
    let mut test = ClusterTest::begin().await;
    let admin = test.cluster.client().unwrap().admin();
    for _ in 0..3 {
        let before = test.leader().await;
        admin
            .transfer_leader(test.journal.id(), None)
            .await
            .unwrap();
        test.wait_for_appends().await;
        assert_ne!(test.leader().await, before);
    }
    let (history, _) = test.end().await;
    let failed: Vec<_> = history
        .appends
        .iter()
        .filter(|append| !matches!(append.outcome, Outcome::Committed(_)))
        .collect();
    assert!(
        failed.is_empty(),
        "{} were not committed, the first: {:?}",
        failed.len(),
        failed[0]
    );
}

#[tokio::test]
async fn a_rolling_restart_loses_no_entry() {
    let mut test = ClusterTest::begin().await;
    for number in 0..3 {
        let node = test.cluster.node(number);
        node.terminate();
        let end = node.wait_end().await;
        assert!(
            end.is_some_and(|end| end.success()),
            "{}: {end:?}; {}",
            node.name(),
            node.log_end()
        );
        node.start().unwrap();
        test.cluster.wait_ready().await.unwrap();
    }
    test.wait_for_appends().await;
    test.end().await;
}

/// How many journals the stopping node leads. With a delay of `ONE_WAY` on each link, transferring
/// these leaderships one after the other would take longer than a stop may (`drain-timeout`). So
/// the node must transfer them concurrently.
const JOURNALS: usize = 40;
const ONE_WAY: Duration = Duration::from_millis(150);

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn a_stopping_node_transfers_many_leaderships_in_time() {
    let cluster = Cluster::start(Options {
        links: true,
        timers: Timers::Production,
        ..Options::default()
    })
    .await
    .unwrap();
    let mut journals = Vec::new();
    for number in 0..JOURNALS {
        journals.push(cluster.journal(&format!("j{number}")).await.unwrap());
    }
    let admin = cluster.client().unwrap().admin();
    let first = NodeId(cluster.status(0).await.unwrap().node_id);
    eventually("one node leads all journals", async || {
        for number in 1..3 {
            let address = cluster.node(number).endpoint().to_string();
            // Ignore errors, because the next round retries the transfers that are not possible
            // yet.
            let _ = admin.transfer_all_leaders(&address, Some(first)).await;
        }
        let status = cluster.status(0).await.unwrap();
        status
            .groups
            .iter()
            .filter(|group| group.role == "leader")
            .count()
            == JOURNALS + 1
    })
    .await
    .unwrap();
    for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        cluster
            .link(from, to)
            .set(|link| link.outbound.delay = ONE_WAY);
    }
    let_pass(
        Duration::from_secs(2),
        "the leader must still reach its followers after this time",
    )
    .await;

    let node = cluster.node(0);
    // Check only the log lines that the node writes from now on. Earlier lines may be about
    // transfers that a slow disk caused, and not about the stop.
    let before = node.log_text().len();
    node.terminate();
    let end = node.wait_end().await;
    assert!(
        end.is_some_and(|end| end.success()),
        "{end:?}; {}",
        node.log_end()
    );
    let log = node.log_text();
    for problem in ["the stop took longer", "could not be handed over"] {
        assert!(
            !log[before..].contains(problem),
            "{problem}; {}",
            node.log_end()
        );
    }
    cluster.heal();
    for journal in &journals {
        eventually("the next leader accepts entries", async || {
            append(journal, "at the next leader").await.is_ok()
        })
        .await
        .unwrap();
    }
}
