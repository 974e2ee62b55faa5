//! All nodes are killed at once, under load. This loses no writes, not even unsynced ones, because
//! they stay in the page cache. Only a power failure loses unsynced writes, and the simulation
//! covers that case.

use local_cluster::{Cluster, Options, eventually};

use crate::support::{ClusterTest, append};

#[tokio::test]
async fn killing_all_nodes_loses_no_acknowledged_entry() {
    let mut test = ClusterTest::begin().await;
    for _ in 0..2 {
        for node in test.cluster.nodes() {
            node.kill9();
        }
        for node in test.cluster.nodes() {
            node.start().unwrap();
        }
        test.cluster.wait_ready().await.unwrap();
        test.wait_for_appends().await;
    }
    test.end().await;
    for number in 0..3 {
        test.assert_same_entries_on(number).await;
    }
}

#[tokio::test]
async fn a_stopped_cluster_starts_again_from_its_directory() {
    let dir = tempfile::tempdir().unwrap();
    let options = || Options {
        dir: Some(dir.path().to_owned()),
        ..Default::default()
    };
    // The test holds the ports itself, because another test could otherwise claim them between the
    // two clusters.
    let ports = local_cluster::Ports::claim().unwrap();
    let mut test = ClusterTest::begin_with(Options {
        base_port: Some(ports.first()),
        ..options()
    })
    .await;
    test.wait_for_appends().await;
    let endpoints = test.cluster.endpoints();
    let (_, before) = test.end().await;
    assert_eq!(
        test.cluster.stop().await,
        Vec::<String>::new(),
        "had to be killed"
    );
    drop(test);

    let again = Cluster::start(options()).await.unwrap();
    assert_eq!(again.endpoints(), endpoints);
    let journal = again.journal("test").await.unwrap();
    let entries = local_cluster::check::traffic::read_all(&journal)
        .await
        .unwrap();
    assert_eq!(entries.len(), before.entries);
}

/// The election timeouts are longer than the test waits.
#[tokio::test]
async fn a_new_or_restarted_cluster_waits_for_no_election_timeout() {
    let flags = ["--election-min=10m", "--election-max=20m"]
        .map(String::from)
        .into();
    let cluster = Cluster::start(Options {
        flags,
        ..Options::default()
    })
    .await
    .unwrap();
    let journal = cluster.journal("test").await.unwrap();
    append(&journal, "in a new journal").await.unwrap();
    cluster.nodes().iter().for_each(|node| node.kill9());
    cluster
        .nodes()
        .iter()
        .for_each(|node| node.start().unwrap());
    eventually("appends go on", async || {
        append(&journal, "after the restart").await
    })
    .await
    .unwrap();
}
