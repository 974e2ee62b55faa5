//! Journals that cannot be opened, and journals that were deleted.

use std::path::PathBuf;

use local_cluster::eventually;

use crate::support::{ClusterTest, append};

/// The test overwrites the header of the journal's first segment with zeros. Once the header is
/// restored, the node must open the journal without a restart.
#[tokio::test]
async fn opening_a_journal_is_retried() {
    let mut test = ClusterTest::begin().await;
    let number = test.follower().await;
    test.end().await;
    test.cluster.wait_caught_up(number, "test").await.unwrap();
    let node = test.cluster.node(number);
    node.kill9();
    let file = node
        .dir()
        .join(format!("groups/{}/0000000000000001.seg", test.journal.id()));
    let header = std::fs::read(&file).unwrap()[..8192].to_vec();
    let write = |bytes: &[u8]| {
        use std::os::unix::fs::FileExt;
        std::fs::File::options()
            .write(true)
            .open(&file)
            .unwrap()
            .write_all_at(bytes, 0)
            .unwrap();
    };
    write(&[0; 8192]);
    node.start().unwrap();
    eventually("the node reports what it cannot open", async || {
        node.ready()
            .await
            .is_err_and(|why| why.contains("its header cannot be read"))
    })
    .await
    .unwrap();
    let pid = node.pid();
    write(&header);
    eventually("the journal is open", async || node.ready().await.is_ok())
        .await
        .unwrap();
    assert_eq!(node.pid(), pid, "the node was restarted");
    test.assert_same_entries_on(number).await;
}

/// Covers two cases: a journal was deleted while the node was down, and a crash interrupted the
/// removal of a journal's files.
#[tokio::test]
async fn files_of_deleted_journals_are_removed_at_startup() {
    let mut test = ClusterTest::begin().await;
    let number = test.follower().await;
    let doomed = test.cluster.journal("doomed").await.unwrap();
    let position = append(&doomed, "something").await.unwrap();
    let node = test.cluster.node(number);
    let dir = |id: String| -> PathBuf { node.dir().join("groups").join(id) };
    let doomed_dir = dir(doomed.id().to_string());
    let durable = async || {
        Some(
            test.cluster
                .status(number)
                .await
                .ok()?
                .group(doomed.id())?
                .durable,
        )
    };
    eventually("the node has the journal", async || {
        durable().await > Some(position.0)
    })
    .await
    .unwrap();
    assert!(doomed_dir.is_dir());
    node.kill9();
    test.cluster
        .client()
        .unwrap()
        .admin()
        .delete(&"doomed".parse().unwrap())
        .await
        .unwrap();
    // An interrupted removal leaves the directory of a journal that is no longer in the node's list
    // of journals (in the node file). Create such a directory, with the id 1. No real journal has
    // that id, because a journal's id is the position of the catalogue entry that created it, and
    // the entry at position 1 creates no journal.
    let forgotten = dir("1".into());
    std::fs::create_dir(&forgotten).unwrap();
    let segment = dir(test.journal.id().to_string()).join("0000000000000001.seg");
    std::fs::copy(segment, forgotten.join("0000000000000001.seg")).unwrap();
    node.start().unwrap();
    eventually("both directories are gone", async || {
        !doomed_dir.exists() && !forgotten.exists()
    })
    .await
    .unwrap();
    eventually("the node is ready", async || node.ready().await.is_ok())
        .await
        .unwrap();
    // After the removal of both directories, the node must still be able to start.
    node.kill9();
    node.start().unwrap();
    eventually("the node is ready again", async || {
        node.ready().await.is_ok()
    })
    .await
    .unwrap();
    test.end().await;
    test.assert_same_entries_on(number).await;
}
