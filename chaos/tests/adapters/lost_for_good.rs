//! Two of the journal's three nodes are lost permanently, and the third cannot continue alone. The
//! journal is recovered from the third node's data directory into a new cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use journal_client::ReadJournal;
use local_cluster::{Client, Deployment, eventually, run};
use proto::Position;
use proto::etcd::RangeRequest;

use crate::support::noise;

/// The test trims the old journal first. The node therefore lacks the early entries, and the
/// recovery must start from a checkpoint in its directory. Existing keys keep their revisions, and
/// new writes get far higher revisions. The cluster id that clients see stays the same.
#[tokio::test]
async fn a_recovered_journal_keeps_all_revisions() {
    let lost = Deployment::standalone(1)
        .flags(["--checkpoint-tail-bytes=20000"])
        .start()
        .await
        .unwrap();
    let mut client = lost.client(0);
    let cluster = lost.cluster();
    let mut written = BTreeMap::new();
    for number in 0..200 {
        if number % 50 == 0 {
            // Change the journal's leader. Each new leader uses one position for a Raft record, so
            // the positions of the adapter's entries are not consecutive. The restore must cope
            // with that.
            let from = &cluster.endpoints()[number / 50 % 3];
            let _ = cluster
                .client()
                .unwrap()
                .admin()
                .transfer_all_leaders(from, None)
                .await;
        }
        let key = format!("kept/{}", number % 70);
        let value = number.to_string();
        let revision = client.put(&key, value.clone()).await.unwrap();
        written.insert(key, (Bytes::from(value), revision));
    }
    let journal = cluster.journal("kubernetes").await.unwrap();
    // The filler is always the same, so that it makes the entries grow, but not the checkpoints.
    let filler = noise(8 << 10);
    // Write until the old journal is trimmed. That may take three checkpoints, each up to 15
    // seconds after the one before, so wait in two steps.
    for start in [1, 100] {
        eventually("the journal is trimmed", async || {
            client.put("filler", filler.clone()).await.unwrap();
            journal.describe().await.unwrap().start > Position(start)
        })
        .await
        .unwrap();
    }
    let old_cluster_id = cluster_id(&mut client).await;
    lost[0].kill9();
    cluster.wait_caught_up(2, "kubernetes").await.unwrap();
    cluster.nodes().iter().for_each(|node| node.kill9());

    let mut new = Deployment::standalone(0).start().await.unwrap();
    let refused = run(new
        .tool("journal", &["restore", "kubernetes", "--from"])
        .arg(cluster.node(2).dir()))
    .unwrap_err();
    assert!(refused.contains("run `etcd-adapter recover"), "{refused}");
    let flags = [
        "recover",
        "--yes",
        "--gone=a1",
        "--wait=0s",
        "--work-dir",
        &new.path(""),
    ];
    let printed = run(new.tool("etcd-adapter", &flags).arg(cluster.node(2).dir())).unwrap_err();
    assert!(
        printed.contains("the journal works, but no adapter runs on it yet"),
        "{printed}"
    );
    let journal = new.cluster().journal("kubernetes").await.unwrap();
    assert!(journal.describe().await.unwrap().start > Position(1));

    let adapter = new.add().unwrap();
    adapter.restart().await.unwrap();
    let mut client = adapter.client();
    assert_eq!(
        cluster_id(&mut client).await,
        old_cluster_id,
        "the restore changed the cluster id"
    );
    for (key, expected) in written {
        assert_eq!(client.get(&key).await.unwrap(), Some(expected), "{key}");
    }
    let revision = client.put("kept/on", "and on").await.unwrap();
    assert!(
        revision > 1_000_000_000,
        "the revision is not raised: {revision}"
    );
}

/// The cluster id in the header of a response.
async fn cluster_id(client: &mut Client) -> u64 {
    let request = RangeRequest {
        key: Bytes::from_static(b"kept/0"),
        ..Default::default()
    };
    client
        .kv
        .range(request)
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap()
        .cluster_id
}
