//! Damage in a running node: found by a reader or by the scrubber, and repaired while the node
//! runs.

use std::path::PathBuf;

use journal_client::{Journal, ReadJournal};
use local_cluster::check::traffic::{Load, Traffic};
use local_cluster::{Options, eventually};
use proto::Position;

use crate::file_flipped::{find, flip};
use crate::support::{ClusterTest, append};

/// Segments of 1 MiB, so that some are soon full and sealed. Also a small cache of recent entries
/// (`--ring-size`), so that reads go to the disk.
fn small(flags: &[&str]) -> Options {
    let sizes = [
        "--entry-max=64KiB",
        "--segment-size=1MiB",
        "--ring-size=64KiB",
    ];
    Options {
        links: true,
        flags: sizes
            .iter()
            .chain(flags)
            .map(|flag| (*flag).to_owned())
            .collect(),
        ..Options::default()
    }
}

/// A cluster whose journal has sealed segments and is no longer under load.
async fn filled(options: Options) -> ClusterTest {
    let mut test = ClusterTest::begin_with(options).await;
    test.end().await;
    fill(&test, 100).await;
    test
}

/// Appends some megabytes, which seal the current segment, and waits until every node has them.
async fn fill(test: &ClusterTest, first_appender: u32) {
    let enough = test.journal.check_tail().await.unwrap().tail.0 + 1000;
    let more = Traffic::start(
        test.journal.clone(),
        Load {
            entry_bytes: 4 << 10,
            ..Load::default()
        },
        first_appender,
    );
    for number in 0..3 {
        let durable = async || {
            Some(
                test.cluster
                    .status(number)
                    .await
                    .ok()?
                    .group(test.journal.id())?
                    .durable,
            )
        };
        eventually("the node has sealed its segment", async || {
            durable().await > Some(enough)
        })
        .await
        .unwrap();
    }
    more.stop().await;
}

/// Flips one bit in an early entry on a node. The entry is in a sealed segment, and no longer in
/// memory. Returns the file and the offset.
async fn damage_early_entry(test: &ClusterTest, number: usize) -> (PathBuf, u64) {
    let entries = local_cluster::check::traffic::read_all(test.journal.as_ref())
        .await
        .unwrap();
    let (_, payload) = &entries[20];
    let (file, at) = find(&test.cluster.node(number).dir(), payload)
        .expect("the payload is in a file, unchanged");
    assert!(
        file.to_string_lossy().ends_with("0000000000000001.seg"),
        "{}",
        file.display()
    );
    flip(&file, at + 50);
    (file, at + 50)
}

async fn repaired(test: &ClusterTest, number: usize) -> u64 {
    test.cluster
        .status(number)
        .await
        .unwrap()
        .disk
        .unwrap()
        .frames_repaired
}

#[tokio::test]
async fn damage_found_by_a_reader_is_repaired_before_it_is_served() {
    let test = filled(small(&["--scrub-rate=0"])).await;
    let follower = test.follower().await;
    let pid = test.cluster.node(follower).pid();
    damage_early_entry(&test, follower).await;
    assert_eq!(
        repaired(&test, follower).await,
        0,
        "the entry has not been read yet"
    );
    test.assert_same_entries_on(follower).await;
    assert_eq!(repaired(&test, follower).await, 1);
    assert_eq!(
        test.cluster.node(follower).pid(),
        pid,
        "the node was restarted"
    );
}

#[tokio::test]
async fn damage_in_unread_entries_is_found_by_the_scrubber() {
    let test = filled(small(&["--scrub-rate=64MiB", "--scrub-interval=1s"])).await;
    let follower = test.follower().await;
    damage_early_entry(&test, follower).await;
    eventually(
        "the scrubber has found the damage, and it is repaired",
        async || repaired(&test, follower).await == 1,
    )
    .await
    .unwrap();
    test.assert_same_entries_on(follower).await;
}

#[tokio::test]
async fn damage_without_peers_stops_the_journal_until_it_is_repaired() {
    let test = filled(small(&["--scrub-rate=64MiB", "--scrub-interval=1s"])).await;
    let follower = test.follower().await;
    let node = test.cluster.node(follower);
    let pid = node.pid();
    test.cluster.isolate(follower);
    damage_early_entry(&test, follower).await;
    eventually(
        "the node reports that the journal stopped, and why",
        async || {
            node.ready().await.is_err_and(|why| {
                why.contains("damaged: test: stopped") && why.contains("positions")
            })
        },
    )
    .await
    .unwrap();
    test.cluster.heal();
    eventually("the journal runs again", async || {
        node.ready().await.is_ok()
    })
    .await
    .unwrap();
    assert_eq!(node.pid(), pid, "the node was restarted");
    test.assert_same_entries_on(follower).await;
}

#[tokio::test]
async fn damage_that_disappears_is_forgotten() {
    let test = filled(small(&["--scrub-rate=64MiB", "--scrub-interval=1s"])).await;
    let follower = test.follower().await;
    let node = test.cluster.node(follower);
    test.cluster.isolate(follower);
    let (file, at) = damage_early_entry(&test, follower).await;
    eventually("the damage is found", async || {
        test.cluster
            .status(follower)
            .await
            .unwrap()
            .disk
            .unwrap()
            .segments_damaged
            == 1
    })
    .await
    .unwrap();
    flip(&file, at);
    eventually("the damage is checked again", async || {
        test.cluster
            .status(follower)
            .await
            .unwrap()
            .disk
            .unwrap()
            .segments_damaged
            == 0
    })
    .await
    .unwrap();
    assert_eq!(repaired(&test, follower).await, 0, "nothing was repaired");
    test.cluster.heal();
    eventually("the node is ready", async || node.ready().await.is_ok())
        .await
        .unwrap();
    test.assert_same_entries_on(follower).await;
}

/// For a trim, a node makes a Raft snapshot at the trim position, and for that it reads the entry
/// right below that position. Here that entry is damaged, and the other nodes cannot send a copy
/// because they have already trimmed it. The trim must succeed anyway, because the snapshot needs
/// only the entry's metadata, which the other nodes still know.
#[tokio::test]
async fn damage_right_below_the_trim_position_is_trimmed() {
    let test = filled(small(&["--scrub-rate=0"])).await;
    let follower = test.follower().await;
    let node = test.cluster.node(follower);
    let pid = node.pid();
    // Append one entry, which gets a frame of its own, and then enough others to seal its segment.
    // Then flip a bit just before the entry's payload. That bit is in the frame's table of entries,
    // which holds the entry's metadata.
    let text = "right below the trim position";
    let position = append(&test.journal, text).await.unwrap();
    fill(&test, 200).await;
    let (file, at) = find(&node.dir(), text.as_bytes()).unwrap();
    flip(&file, at - 10);
    test.journal.trim(Position(position.0 + 1)).await.unwrap();
    eventually("the damage is found, and trimmed", async || {
        let page = node.page("/metrics").await.unwrap().body;
        let name = format!(
            "journal_segment_damaged_frames_found_total{{journal=\"{}\"}} ",
            test.journal.id().0
        );
        let found = page
            .lines()
            .find_map(|line| line.strip_prefix(&name))
            .is_some_and(|count| count != "0");
        found
            && test
                .cluster
                .status(follower)
                .await
                .unwrap()
                .disk
                .unwrap()
                .segments_damaged
                == 0
    })
    .await
    .unwrap();
    append(&test.journal, "more").await.unwrap();
    assert!(node.ready().await.is_ok());
    assert_eq!(node.pid(), pid, "the node was restarted");
    test.assert_same_entries_on(follower).await;
}
