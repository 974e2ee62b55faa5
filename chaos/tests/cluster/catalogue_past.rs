//! The catalogue (the list of journals and members) changes many times, and its old versions do not
//! accumulate.

use local_cluster::{Cluster, Options, eventually};
use proto::JournalId;

use crate::support::append;

#[tokio::test]
async fn old_catalogue_versions_are_trimmed() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let journal = cluster.journal("kept").await.unwrap();
    let leader = cluster.leader_of(JournalId::SYSTEM).await.unwrap();
    let (_, offline) = cluster.others(leader).next().unwrap();
    offline.kill9();
    let admin = cluster.client().unwrap().admin();
    let name = "kept".parse().unwrap();
    for change in 1..=400 {
        admin.set_quota(&name, change << 30).await.unwrap();
    }
    offline.start().unwrap();
    cluster.wait_ready().await.unwrap();
    for node in cluster.nodes() {
        let what = format!("{} has trimmed the first 200 changes", node.name());
        eventually(&what, async || {
            let page = node.page("/metrics").await.unwrap().body;
            let line = page
                .lines()
                .find(|line| line.starts_with("journal_start_position{journal=\"0\"}"));
            let start = line.and_then(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok());
            start.is_some_and(|start| start > 200.0)
        })
        .await
        .unwrap();
    }
    for node in cluster.nodes() {
        node.kill9();
    }
    for node in cluster.nodes() {
        node.start().unwrap();
    }
    cluster.wait_ready().await.unwrap();
    let known = admin.list().await.unwrap();
    assert_eq!(
        known
            .iter()
            .map(|info| info.quota_bytes)
            .collect::<Vec<_>>(),
        [400 << 30]
    );
    append(&journal, "still there").await.unwrap();
}
