//! An operator promotes a learner that had caught up and then died. The promotion must wait until
//! the learner is back, and the cluster must accept writes meanwhile.

use std::time::Duration;

use journal_client::MembershipChange;
use local_cluster::{Cluster, Options, Timers, eventually, let_pass};
use proto::NodeId;

use crate::support::{append, wait_for_change};

#[tokio::test]
async fn a_dead_learner_becomes_a_voter_only_after_its_return() {
    let cluster = Cluster::start(Options {
        extra_nodes: 1,
        timers: Timers::Production,
        ..Options::default()
    })
    .await
    .unwrap();
    let journal = cluster.journal("before").await.unwrap();
    append(&journal, "first").await.unwrap();
    let admin = cluster.client().unwrap().admin();
    let learner = cluster.node(3);
    learner.start().unwrap();
    eventually("the new node listens", async || {
        cluster.status(3).await.is_ok()
    })
    .await
    .unwrap();
    let id = NodeId(cluster.status(3).await.unwrap().node_id);
    let added = admin
        .change_members(MembershipChange::AddLearner {
            address: learner.endpoint().to_string(),
        })
        .await
        .unwrap();
    wait_for_change(&admin, &added).await;

    // Kill the learner and one of the three voters. If the learner became a voter now, a majority
    // would be three of four nodes, and only two are up.
    learner.kill9();
    let leader = cluster.leader_of(journal.id()).await.unwrap();
    let (_, follower) = cluster
        .others(leader)
        .find(|(number, _)| *number != 3)
        .unwrap();
    follower.kill9();
    let_pass(
        Duration::from_secs(4),
        "the leaders forget the learner's last answer",
    )
    .await;
    let promoted = admin
        .change_members(MembershipChange::Promote { node: id })
        .await
        .unwrap();
    let_pass(
        Duration::from_secs(3),
        "the learner must not become a voter meanwhile",
    )
    .await;
    let other = cluster.journal("meanwhile").await;
    append(&other.expect("the catalogue does not respond"), "meanwhile")
        .await
        .unwrap();
    append(&journal, "second").await.unwrap();

    learner.start().unwrap();
    wait_for_change(&admin, &promoted).await;
}
