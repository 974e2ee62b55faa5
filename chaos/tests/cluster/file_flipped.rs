//! Bit flips in the files of nodes. The node must repair a damaged entry
//! from other nodes. The node must never serve the damaged bytes, and never truncate the
//! entry as a torn write.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use local_cluster::check::history::EntryId;
use local_cluster::eventually;

use crate::support::ClusterTest;

/// The first bytes of a frame header.
const FRAME: &[u8] = b"JfRm";

/// Offset, within a frame's header, of a byte that the header's checksum covers.
const IN_HEADER: u64 = 100;

#[tokio::test]
async fn a_flipped_bit_is_repaired_from_peers() {
    let mut test = ClusterTest::begin().await;
    let damaged = test.follower().await;
    let payload = stop_and_pick(&mut test, damaged, |entries| {
        entries[entries.len() / 2].clone()
    })
    .await;
    let (file, at) = find(&test.cluster.node(damaged).dir(), &payload)
        .expect("the payload is in a file, unchanged");
    flip(&file, at + 100);
    assert_repaired(&test, &[damaged]).await;
    assert!(
        find(&test.cluster.node(damaged).dir(), &payload).is_some(),
        "the file was not repaired"
    );
}

#[tokio::test]
async fn a_frame_with_a_damaged_header_is_repaired() {
    let mut test = ClusterTest::begin().await;
    let damaged = test.follower().await;
    let payload = stop_and_pick(&mut test, damaged, |entries| {
        entries[entries.len() / 3].clone()
    })
    .await;
    let (file, at) = find(&test.cluster.node(damaged).dir(), &payload)
        .expect("the payload is in a file, unchanged");
    flip(&file, header_before(&file, at) + IN_HEADER);
    flip(&file, at + 10);
    assert_repaired(&test, &[damaged]).await;
    assert!(
        find(&test.cluster.node(damaged).dir(), &payload).is_some(),
        "the file was not repaired"
    );
}

#[tokio::test]
async fn the_last_synced_entry_is_repaired_and_not_cut() {
    let mut test = ClusterTest::begin().await;
    let damaged = test.follower().await;
    let payload = stop_and_pick(&mut test, damaged, |entries| {
        entries[entries.len() - 1].clone()
    })
    .await;
    let (file, at) = find(&test.cluster.node(damaged).dir(), &payload)
        .expect("the payload is in a file, unchanged");
    flip(&file, at + 100);
    assert_repaired(&test, &[damaged]).await;
}

/// Two nodes have different damaged entries, and each needs the other's copy before it can run. So
/// a node must answer repair requests even while it waits for its own repair.
#[tokio::test]
async fn two_damaged_nodes_repair_each_other() {
    let mut test = ClusterTest::begin().await;
    let damaged: Vec<usize> = test
        .cluster
        .others(test.leader().await)
        .map(|(number, _)| number)
        .collect();
    test.end().await;
    let entries = local_cluster::check::traffic::read_all(test.journal.as_ref())
        .await
        .unwrap();
    for number in &damaged {
        wait_for_batch(
            &test.cluster.node(*number).dir(),
            &entries.last().unwrap().1,
        )
        .await;
    }
    for number in 0..3 {
        test.cluster.node(number).kill9();
    }
    for (i, number) in damaged.iter().enumerate() {
        let (_, payload) = &entries[entries.len() * (i + 1) / 4];
        let (file, at) = find(&test.cluster.node(*number).dir(), payload)
            .expect("the payload is in a file, unchanged");
        flip(&file, at + 100);
    }
    // The third node, which has all entries, stays down, so that the two damaged nodes depend on
    // each other.
    for number in &damaged {
        test.cluster.node(*number).start().unwrap();
    }
    assert_repaired(&test, &damaged).await;
}

#[tokio::test]
async fn a_damaged_catalogue_is_repaired_before_the_node_runs() {
    let mut test = ClusterTest::begin().await;
    let damaged = test.follower().await;
    test.end().await;
    test.cluster.wait_caught_up(damaged, "test").await.unwrap();
    let node = test.cluster.node(damaged);
    node.kill9();
    let file = node.dir().join("groups/0/0000000000000001.seg");
    let bytes = std::fs::read(&file).unwrap();
    // Byte 28 of a frame header is the frame's kind, and kind 2 holds entries
    // (docs/internals/formats.md).
    let entries = |at: &usize| bytes[*at..].starts_with(FRAME) && bytes[at + 28] == 2;
    let frames: Vec<usize> = (8192..bytes.len() - 192)
        .step_by(8)
        .filter(entries)
        .collect();
    assert!(frames.len() > 2, "the catalogue has too few frames");
    flip(&file, frames[1] as u64 + IN_HEADER);
    assert_repaired(&test, &[damaged]).await;
}

/// While no other node can help, the node reports which positions it lacks, and serves none of
/// them.
#[tokio::test]
async fn a_node_without_peers_reports_its_damage_and_waits() {
    let mut test = ClusterTest::begin().await;
    let damaged = test.follower().await;
    let payload = stop_and_pick(&mut test, damaged, |entries| {
        entries[entries.len() / 2].clone()
    })
    .await;
    let (file, at) = find(&test.cluster.node(damaged).dir(), &payload)
        .expect("the payload is in a file, unchanged");
    flip(&file, at + 100);
    let others: Vec<usize> = test
        .cluster
        .others(damaged)
        .map(|(number, _)| number)
        .collect();
    for number in &others {
        test.cluster.node(*number).kill9();
    }
    let node = test.cluster.node(damaged);
    node.start().unwrap();
    let reports = async || {
        node.ready()
            .await
            .is_err_and(|why| why.contains("damaged") && why.contains("positions"))
    };
    eventually("the node reports the damaged positions", reports)
        .await
        .unwrap();
    for number in &others {
        test.cluster.node(*number).start().unwrap();
    }
    assert_repaired(&test, &[damaged]).await;
}

/// Waits until a node has written this payload, and the frame of kind 8 that ends its batch.
async fn wait_for_batch(dir: &Path, payload: &[u8]) {
    eventually("the node has written the whole batch", async || {
        let Some((file, at)) = find(dir, payload) else {
            return false;
        };
        let bytes = std::fs::read(file).unwrap();
        let rest = &bytes[at as usize..];
        memchr::memmem::find_iter(rest, FRAME).any(|frame| rest.get(frame + 28) == Some(&8))
    })
    .await
    .unwrap();
}

/// Ends the load, kills the node once it is idle, and returns the payload that `pick` chooses.
async fn stop_and_pick(
    test: &mut ClusterTest,
    damaged: usize,
    pick: impl Fn(&[Bytes]) -> Bytes,
) -> Bytes {
    test.end().await;
    let entries = local_cluster::check::traffic::read_all(test.journal.as_ref())
        .await
        .unwrap();
    wait_for_batch(
        &test.cluster.node(damaged).dir(),
        &entries.last().unwrap().1,
    )
    .await;
    test.cluster.node(damaged).kill9();
    let payloads: Vec<Bytes> = entries.into_iter().map(|(_, payload)| payload).collect();
    let payload = pick(&payloads);
    assert!(EntryId::of(&payload).is_some(), "not an entry of the load");
    payload
}

/// Starts the nodes if necessary, and checks that each repairs itself, counts the repair, and
/// serves the same entries as the others.
async fn assert_repaired(test: &ClusterTest, damaged: &[usize]) {
    for number in damaged {
        let node = test.cluster.node(*number);
        if !node.runs() {
            node.start().unwrap();
        }
    }
    for number in damaged {
        let node = test.cluster.node(*number);
        eventually("the node is repaired", async || node.ready().await.is_ok())
            .await
            .unwrap();
        test.assert_same_entries_on(*number).await;
        let disk = test.cluster.status(*number).await.unwrap().disk.unwrap();
        assert!(disk.frames_repaired > 0, "no repair was counted");
        assert_eq!(disk.segments_damaged, 0, "segments are still damaged");
    }
}

/// The offset of the frame that contains the byte at `at`.
fn header_before(file: &Path, at: u64) -> u64 {
    let bytes = std::fs::read(file).unwrap();
    let mut starts = (0..=at as usize).rev().filter(|at| at.is_multiple_of(8));
    starts
        .find(|at| bytes[*at..].starts_with(FRAME))
        .expect("a frame begins before its entries") as u64
}

/// The file that contains these bytes, and their offset.
pub fn find(dir: &Path, bytes: &[u8]) -> Option<(PathBuf, u64)> {
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).ok()?.flatten() {
            let path = entry.path();
            if path.is_dir() {
                dirs.push(path);
                continue;
            }
            let content = std::fs::read(&path).unwrap_or_default();
            if let Some(at) = memchr::memmem::find(&content, bytes) {
                return Some((path, at as u64));
            }
        }
    }
    None
}

pub fn flip(file: &Path, at: u64) {
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(file)
        .unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 0x04], at).unwrap();
    file.sync_all().unwrap();
}
