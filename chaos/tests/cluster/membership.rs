//! A cluster grows from three nodes to five and shrinks to three, under load.

use journal_client::{AdminClient, MembershipChange};
use local_cluster::{Options, eventually};
use proto::NodeId;

use crate::support::{ClusterTest, wait_for_change};

#[tokio::test]
async fn a_cluster_grows_and_shrinks_under_load() {
    let mut test = ClusterTest::begin_with(Options {
        extra_nodes: 2,
        ..Options::default()
    })
    .await;
    let admin = test.cluster.client().unwrap().admin();
    for new in [3, 4] {
        let node = test.cluster.node(new);
        node.start().unwrap();
        eventually("the new node listens", async || {
            test.cluster.status(new).await.is_ok()
        })
        .await
        .unwrap();
        let id = NodeId(test.cluster.status(new).await.unwrap().node_id);
        change(
            &admin,
            MembershipChange::AddLearner {
                address: node.endpoint().to_string(),
            },
        )
        .await;
        change(&admin, MembershipChange::Promote { node: id }).await;
        assert!(voters(&test).await.contains(&id.0));
    }
    assert_eq!(voters(&test).await.len(), 5);
    // Remove the leader first, because that is the hardest case.
    let leader = test.leader().await;
    let other = (0..3).find(|other| *other != leader).unwrap();
    for gone in [leader, other] {
        let id = NodeId(test.cluster.status(gone).await.unwrap().node_id);
        change(&admin, MembershipChange::Remove { node: id }).await;
        assert!(!voters(&test).await.contains(&id.0));
        test.cluster.node(gone).kill9();
    }
    assert_eq!(voters(&test).await.len(), 3);
    test.wait_for_appends().await;
    test.end().await;
    test.assert_same_entries_on(3).await;
    test.assert_same_entries_on(4).await;
}

/// Requests a change and waits until it is complete.
async fn change(admin: &AdminClient, change: MembershipChange) {
    let what = format!("{change:?}");
    let change = admin
        .change_members(change)
        .await
        .unwrap_or_else(|error| panic!("{what}: {error}"));
    wait_for_change(admin, &change).await;
}

/// The voters of the test's journal.
async fn voters(test: &ClusterTest) -> Vec<u64> {
    let leader = test.leader().await;
    let status = test.cluster.status(leader).await.unwrap();
    let groups = status.groups.into_iter();
    let of = |group: &proto::journal::GroupStatus| group.journal.as_ref().map(|journal| journal.id);
    groups
        .into_iter()
        .find(|group| of(group) == Some(test.journal.id().0))
        .unwrap()
        .voters
}
