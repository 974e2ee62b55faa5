//! A node has a damaged entry that was never replicated, so no other node can repair it.

use std::path::PathBuf;

use futures::future::join_all;
use journal_client::{Entry, Journal};
use local_cluster::check::history::EntryId;
use local_cluster::{Options, eventually};

use crate::file_flipped::{find, flip};
use crate::support::ClusterTest;

/// Isolates the leader, and sends it `count` entries that it cannot replicate. The other nodes
/// continue in a later term, and the old leader is killed. Returns the test, the old leader's
/// number, and the file and offset of each unreplicated entry, in order.
async fn cut_off(
    options: Options,
    count: u64,
    entry_bytes: usize,
) -> (ClusterTest, usize, Vec<(PathBuf, u64)>) {
    let mut test = ClusterTest::begin_with(Options {
        links: true,
        ..options
    })
    .await;
    let old = test.leader().await;
    // Open the append stream before the isolation, so that it is connected to the old leader. That
    // leader keeps accepting entries until it notices that no other node answers.
    let stream = test.journal.appender().await.unwrap();
    let payloads: Vec<_> = (0..count)
        .map(|number| {
            EntryId {
                appender: 0,
                number,
            }
            .payload(entry_bytes)
        })
        .collect();
    test.cluster.isolate(old);
    join_all(
        stream
            .append(payloads.iter().cloned().map(Entry::new).collect())
            .await,
    )
    .await;
    test.end().await;
    assert_ne!(test.leader().await, old);
    let node = test.cluster.node(old);
    node.kill9();
    // Find the entries in the old leader's files. None of them was committed: `test.end()` above
    // fails if the journal holds an entry that the test's load did not send.
    let mut unreplicated: Vec<_> = payloads
        .iter()
        .filter_map(|payload| find(&node.dir(), payload))
        .collect();
    unreplicated.sort();
    assert!(
        !unreplicated.is_empty(),
        "the old leader has no entry that the others lack"
    );
    (test, old, unreplicated)
}

/// Damages the entry at this file and offset, and restarts the node. The entry cannot have been
/// committed, so the node must truncate it instead of waiting for a repair. Returns the node's log
/// output.
async fn damage_and_expect_cut(
    test: ClusterTest,
    old: usize,
    (file, at): &(PathBuf, u64),
) -> String {
    flip(file, at + 100);
    test.cluster.heal();
    let node = test.cluster.node(old);
    node.start().unwrap();
    eventually("the node is ready again", async || {
        node.ready().await.is_ok()
    })
    .await
    .unwrap();
    test.assert_same_entries_on(old).await;
    let cut = "truncated damaged entries that were never committed";
    node.wait_log(cut).await.unwrap();
    node.log_text()
}

#[tokio::test]
async fn a_damaged_entry_that_was_never_committed_is_cut() {
    let (test, old, unreplicated) = cut_off(Options::default(), 32, 256).await;
    damage_and_expect_cut(test, old, &unreplicated[0]).await;
}

/// When the node opens the log, it trusts the footer of a sealed segment and skips the segment's
/// entries. So opening does not find the damage. It is found only later, when Raft reads the entry.
#[tokio::test]
async fn a_damaged_uncommitted_entry_in_a_sealed_segment_is_cut() {
    let sizes = [
        "--entry-max=64KiB",
        "--segment-size=1MiB",
        "--ring-size=64KiB",
    ];
    let options = Options {
        flags: sizes.map(str::to_owned).to_vec(),
        ..Options::default()
    };
    let (test, old, unreplicated) = cut_off(options, 40, 60 << 10).await;
    assert!(
        unreplicated.last().unwrap().0 > unreplicated[0].0,
        "all entries are in one segment: {unreplicated:?}"
    );
    let log = damage_and_expect_cut(test, old, &unreplicated[0]).await;
    assert!(
        log.contains("reopening with a full scan"),
        "the damage was found before Raft read it"
    );
}
