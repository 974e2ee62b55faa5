//! A cluster with five initial members.

use local_cluster::{Cluster, Options, eventually};

use crate::support::append;

#[tokio::test]
async fn five_nodes_form_a_cluster_and_survive_two_failures() {
    let cluster = Cluster::start(Options {
        nodes: Some(5),
        ..Options::default()
    })
    .await
    .unwrap();
    let journal = cluster.journal("five").await.unwrap();
    append(&journal, "with five").await.unwrap();
    let mut clusters = std::collections::BTreeSet::new();
    for number in 0..5 {
        eventually("the node knows five members", async || {
            cluster
                .status(number)
                .await
                .is_ok_and(|status| status.members.len() == 5)
        })
        .await
        .unwrap();
        clusters.insert(cluster.status(number).await.unwrap().cluster_id);
    }
    assert_eq!(clusters.len(), 1, "{clusters:?}");

    let leader = cluster.leader_of(journal.id()).await.unwrap();
    for gone in [leader, (leader + 1) % 5] {
        cluster.node(gone).kill9();
    }
    eventually("three of five nodes accept appends", async || {
        append(&journal, "with three").await.is_ok()
    })
    .await
    .unwrap();
}
