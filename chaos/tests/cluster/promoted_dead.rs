//! An operator promotes a learner that had caught up and then died. The promotion must wait until the learner is back,
//! and the cluster must accept writes meanwhile.

use std::time::Duration;

use journal_client::Change;
use local_cluster::{Cluster, Options};
use proto::NodeId;
use tokio::time::{sleep, timeout};

use crate::support::{append, eventually, wait_for_change};

#[tokio::test]
async fn a_dead_learner_becomes_a_voter_only_after_its_return() {
    let cluster = Cluster::start(Options { extra_nodes: 1, ..Options::default() }).await.unwrap();
    let journal = cluster.journal("before").await.unwrap();
    append(&journal, "first").await.unwrap();
    let admin = cluster.client().unwrap().admin();
    let learner = cluster.node(3);
    learner.start().unwrap();
    eventually("the new node listens", Duration::from_secs(20), async || cluster.status(3).await.is_ok()).await;
    let id = NodeId(cluster.status(3).await.unwrap().node_id);
    let added = admin.change_members(Change::AddLearner { address: learner.endpoint().to_string() }).await.unwrap();
    wait_for_change(&admin, &added).await;

    // Kill the learner and one of the three voters. If the learner became a voter now, a majority would be three of
    // four nodes, and only two are up.
    learner.kill9();
    let leader = cluster.leader_of(journal.id()).await.unwrap();
    let (_, follower) = cluster.others(leader).find(|(number, _)| *number != 3).unwrap();
    follower.kill9();
    sleep(Duration::from_secs(4)).await;
    let promoted = admin.change_members(Change::Promote { node: id }).await.unwrap();
    sleep(Duration::from_secs(3)).await;
    let other = timeout(Duration::from_secs(10), cluster.journal("meanwhile")).await;
    append(&other.expect("the catalogue does not respond").unwrap(), "meanwhile").await.unwrap();
    append(&journal, "second").await.unwrap();

    learner.start().unwrap();
    wait_for_change(&admin, &promoted).await;
}
