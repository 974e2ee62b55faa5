//! A node is down, and meanwhile the other nodes trim entries that it has not received.

use journal_client::{Journal, ReadJournal, RemoteJournal};
use local_cluster::{Cluster, Options, eventually};

use crate::support::{ClusterTest, append};

/// Small segments, so that a trim can delete files.
const FLAGS: [&str; 2] = ["--segment-size=1MiB", "--entry-max=256KiB"];

async fn fill(journal: &RemoteJournal, bytes: usize) -> proto::Position {
    let mut last = proto::Position::NONE;
    for _ in 0..bytes / (64 << 10) {
        last = journal
            .append(journal_client::Entry::new(vec![7; 64 << 10]))
            .await
            .unwrap();
    }
    last
}

/// The disk usage of a journal on a node, in bytes.
async fn disk_usage(cluster: &Cluster, number: usize, journal: &RemoteJournal) -> u64 {
    let status = cluster.status(number).await.unwrap();
    let group = status
        .groups
        .iter()
        .find(|g| g.journal.as_ref().is_some_and(|j| j.id == journal.id().0))
        .cloned();
    group.expect("the node has the journal").disk_bytes
}

#[tokio::test]
async fn a_node_behind_a_trim_gets_a_snapshot() {
    let flags = FLAGS.map(str::to_owned).to_vec();
    let mut test = ClusterTest::begin_with(Options {
        flags,
        ..Options::default()
    })
    .await;
    // End the load now, because `end` checks the clients' answers against the whole journal, which
    // must still be untrimmed.
    test.end().await;
    let offline = test.follower().await;
    test.cluster.node(offline).kill9();
    let last = fill(&test.journal, 6 << 20).await;
    let leader = test.leader().await;
    let before = disk_usage(&test.cluster, leader, &test.journal).await;
    test.journal.trim(last).await.unwrap();
    eventually("the trimmed entries are deleted from disk", async || {
        disk_usage(&test.cluster, leader, &test.journal).await + (3 << 20) < before
    })
    .await
    .unwrap();

    test.cluster.node(offline).start().unwrap();
    test.cluster.wait_ready().await.unwrap();
    let next = append(&test.journal, "after the trim").await.unwrap();
    eventually("the node follows again", async || {
        let status = test.cluster.status(offline).await.unwrap();
        let id = test.journal.id().0;
        let group = status
            .groups
            .iter()
            .find(|g| g.journal.as_ref().is_some_and(|j| j.id == id))
            .cloned();
        group.is_some_and(|group| group.tail > next.0)
    })
    .await
    .unwrap();
    assert_eq!(
        test.journal.check_tail().await.unwrap().start,
        last,
        "the trim position must not change"
    );
    test.assert_same_entries_on(offline).await;

    // The node must be a full voter: appends must continue when one of the two other nodes is
    // killed.
    test.cluster.node(leader).kill9();
    eventually("appends continue", async || {
        append(&test.journal, "with the restarted node")
            .await
            .is_ok()
    })
    .await
    .unwrap();
}
