//! Damage in a running node: found by a reader or by the scrubber, and repaired while the node runs.

use std::path::PathBuf;
use std::time::Duration;

use journal_client::Journal;
use local_cluster::Options;
use local_cluster::check::traffic::{Load, Traffic};
use proto::Position;
use tokio::time::sleep;

use crate::file_flipped::{find, flip};
use crate::support::{ClusterTest, append, eventually};

/// Segments of 1 MiB, so that some are soon full and sealed. Also a small cache of recent entries (`--ring-size`), so
/// that reads go to the disk.
fn small(flags: &[&str]) -> Options {
    let sizes = ["--entry-max=64KiB", "--segment-size=1MiB", "--ring-size=64KiB"];
    Options {
        links: true,
        flags: sizes.iter().chain(flags).map(|flag| (*flag).to_owned()).collect(),
        ..Options::default()
    }
}

/// A cluster whose journal has sealed segments and is no longer under load.
async fn filled(options: Options) -> ClusterTest {
    let mut test = ClusterTest::begin_with(options).await;
    test.end().await;
    let load = Load { entry_bytes: 4 << 10, ..Load::default() };
    let more = Traffic::start(test.journal.clone(), load, 100);
    sleep(Duration::from_secs(2)).await;
    let history = more.stop().await;
    let counts = history.counts();
    assert!(counts.committed > 100, "{counts:?}, such as {:?}", history.appends.first());
    test
}

/// Flips one bit in an early entry on a node. The entry is in a sealed segment, and no longer in memory. Returns the
/// file and the offset.
async fn damage_early_entry(test: &ClusterTest, number: usize) -> (PathBuf, u64) {
    let entries = local_cluster::check::traffic::read_all(test.journal.as_ref()).await.unwrap();
    let (_, payload) = &entries[20];
    let (file, at) = find(&test.cluster.node(number).dir(), payload).expect("the payload is in a file, unchanged");
    assert!(file.to_string_lossy().ends_with("0000000000000001.seg"), "{}", file.display());
    flip(&file, at + 50);
    (file, at + 50)
}

async fn repaired(test: &ClusterTest, number: usize) -> u64 {
    test.cluster.status(number).await.unwrap().disk.unwrap().frames_repaired
}

#[tokio::test]
async fn damage_found_by_a_reader_is_repaired_before_it_is_served() {
    let test = filled(small(&["--scrub-rate=0"])).await;
    let follower = test.follower().await;
    let pid = test.cluster.node(follower).pid();
    damage_early_entry(&test, follower).await;
    assert_eq!(repaired(&test, follower).await, 0, "the entry has not been read yet");
    test.assert_same_entries_on(follower).await;
    assert_eq!(repaired(&test, follower).await, 1);
    assert_eq!(test.cluster.node(follower).pid(), pid, "the node was restarted");
}

#[tokio::test]
async fn damage_in_unread_entries_is_found_by_the_scrubber() {
    let test = filled(small(&["--scrub-rate=64MiB", "--scrub-interval=1s"])).await;
    let follower = test.follower().await;
    damage_early_entry(&test, follower).await;
    eventually("the scrubber has found the damage, and it is repaired", Duration::from_secs(10), async || {
        repaired(&test, follower).await == 1
    })
    .await;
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
    eventually("the node reports that the journal stopped, and why", Duration::from_secs(60), async || {
        node.ready().await.is_err_and(|why| why.contains("damaged: test: stopped") && why.contains("positions"))
    })
    .await;
    test.cluster.heal();
    eventually("the journal runs again", Duration::from_secs(20), async || node.ready().await.is_ok()).await;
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
    eventually("the damage is found", Duration::from_secs(10), async || {
        test.cluster.status(follower).await.unwrap().disk.unwrap().segments_damaged == 1
    })
    .await;
    flip(&file, at);
    eventually("the damage is checked again", Duration::from_secs(30), async || {
        test.cluster.status(follower).await.unwrap().disk.unwrap().segments_damaged == 0
    })
    .await;
    assert_eq!(repaired(&test, follower).await, 0, "nothing was repaired");
    test.cluster.heal();
    eventually("the node is ready", Duration::from_secs(20), async || node.ready().await.is_ok()).await;
    test.assert_same_entries_on(follower).await;
}

/// For a trim, a node makes a Raft snapshot at the trim position, and for that it reads the entry right below that
/// position. Here that entry is damaged, and the other nodes cannot send a copy because they have already trimmed it.
/// The trim must succeed anyway, because the snapshot needs only the entry's metadata, which the other nodes still
/// know.
#[tokio::test]
async fn damage_right_below_the_trim_position_is_trimmed() {
    let test = filled(small(&["--scrub-rate=0"])).await;
    let follower = test.follower().await;
    let node = test.cluster.node(follower);
    let pid = node.pid();
    // Append one entry, which gets a frame of its own, and then enough others to seal its segment. Then flip a bit just
    // before the entry's payload. That bit is in the frame's table of entries, which holds the entry's metadata.
    let text = "right below the trim position";
    let position = append(&test.journal, text).await.unwrap();
    let more = Traffic::start(test.journal.clone(), Load { entry_bytes: 4 << 10, ..Load::default() }, 200);
    sleep(Duration::from_secs(1)).await;
    more.stop().await;
    let (file, at) = find(&node.dir(), text.as_bytes()).unwrap();
    flip(&file, at - 10);
    test.journal.trim(Position(position.0 + 1)).await.unwrap();
    eventually("the damage is found, and trimmed", Duration::from_secs(8), async || {
        let page = node.page("/metrics").await.unwrap().body;
        let name = format!("journal_segment_damaged_frames_found_total{{journal=\"{}\"}} ", test.journal.id().0);
        let found = page.lines().find_map(|line| line.strip_prefix(&name)).is_some_and(|count| count != "0");
        found && test.cluster.status(follower).await.unwrap().disk.unwrap().segments_damaged == 0
    })
    .await;
    append(&test.journal, "more").await.unwrap();
    assert!(node.ready().await.is_ok());
    assert_eq!(node.pid(), pid, "the node was restarted");
    test.assert_same_entries_on(follower).await;
}
