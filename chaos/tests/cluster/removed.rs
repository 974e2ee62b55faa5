//! A node runs after it was removed from the cluster. It must learn of the removal even if it was
//! down at the time, and must not delay any client.

use std::time::Duration;

use futures::StreamExt;
use journal_client::{
    ClientSettings, Error, MembershipChange, ReadJournal, TailSourceNode, TrimPolicy,
};
use local_cluster::check::traffic::Load;
use local_cluster::{Cluster, Options, PATIENCE, eventually};
use proto::{JournalId, JournalName, NodeId};

use crate::support::{ClusterTest, append, client_of, wait_for_change};

#[tokio::test]
async fn a_removed_node_reports_it_and_redirects_clients() {
    let load = Load {
        appenders: 4,
        streamers: 1,
        ..Load::default()
    };
    let mut test = ClusterTest::begin_with_load(Options::default(), load).await;
    let gone = test.follower().await;
    let address = test.cluster.node(gone).endpoint().to_string();
    // Start a reader on this node. The node's removal must not interrupt the reader.
    let from = test.journal.check_tail().await.unwrap().tail;
    let mut tail = test
        .journal
        .tail_at(from, TailSourceNode::Node(address.clone()))
        .await
        .unwrap();
    remove(&test.cluster, gone).await;

    reports_removal(&test.cluster, gone).await;
    let now = test.journal.check_tail().await.unwrap().tail;
    let read = async { while tail.next().await.expect("the tail continues").unwrap().to <= now {} };
    tokio::time::timeout(PATIENCE, read)
        .await
        .expect("the reader is stuck at the removed node");
    // A client that knows only this node is refused, with the removal as the reason.
    refuses_everything(&test.cluster, &address).await;
    test.end().await;
}

#[tokio::test]
async fn a_node_removed_while_down_learns_of_it_and_can_rejoin() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let journal = cluster.journal("test").await.unwrap();
    append(&journal, "before").await.unwrap();
    let gone = 2;
    let id = NodeId(cluster.status(gone).await.unwrap().node_id);
    cluster.node(gone).kill9();
    let admin = cluster.client().unwrap().admin();
    let change = admin
        .change_members(MembershipChange::Remove { node: id })
        .await
        .unwrap();
    wait_for_change(&admin, &change).await;

    cluster.node(gone).start().unwrap();
    reports_removal(&cluster, gone).await;
    refuses_everything(&cluster, &cluster.node(gone).endpoint().to_string()).await;

    let address = cluster.node(gone).endpoint().to_string();
    admin
        .change_members(MembershipChange::AddLearner { address })
        .await
        .unwrap();
    eventually("the node is a member again", async || {
        cluster.node(gone).ready().await.is_ok()
    })
    .await
    .unwrap();
    assert!(!cluster.status(gone).await.unwrap().removed);
}

#[tokio::test]
async fn a_restarted_cluster_does_not_wait_for_a_removed_node() {
    let dir = tempfile::tempdir().unwrap();
    let options = || Options {
        dir: Some(dir.path().to_owned()),
        ..Options::default()
    };
    // The test holds the ports itself, because another test could otherwise claim them between the
    // two clusters.
    let ports = local_cluster::Ports::claim().unwrap();
    let cluster = Cluster::start(Options {
        base_port: Some(ports.first()),
        ..options()
    })
    .await
    .unwrap();
    remove(&cluster, 1).await;
    assert!(cluster.stop().await.is_empty());
    drop(cluster);

    let mut reports = Vec::new();
    let cluster = Cluster::start_reporting(options(), |line| reports.push(line.to_owned()))
        .await
        .unwrap();
    assert!(
        reports
            .iter()
            .any(|line| line.starts_with("n2 was removed")),
        "{reports:?}"
    );
    let journal = cluster.journal("test").await.unwrap();
    append(&journal, "with the other two").await.unwrap();
}

/// The killed node is a follower, so the call reaches the catalogue's leader while that node's last
/// report is recent.
#[tokio::test]
async fn no_node_is_removed_just_after_another_has_stopped() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let journal = cluster.journal("test").await.unwrap();
    let leader = cluster.leader_of(JournalId::SYSTEM).await.unwrap();
    let node = NodeId(cluster.status((leader + 1) % 3).await.unwrap().node_id);
    cluster.node((leader + 2) % 3).kill9();
    let refused = cluster
        .client()
        .unwrap()
        .admin()
        .change_members(MembershipChange::Remove { node })
        .await
        .unwrap_err();
    assert!(
        refused.to_string().contains("too few voters would answer"),
        "{refused}"
    );
    eventually("appends go on", async || {
        append(&journal, "after").await.is_ok()
    })
    .await
    .unwrap();
}

async fn remove(cluster: &Cluster, number: usize) {
    let id = NodeId(cluster.status(number).await.unwrap().node_id);
    let admin = cluster.client().unwrap().admin();
    let change = admin
        .change_members(MembershipChange::Remove { node: id })
        .await
        .unwrap();
    wait_for_change(&admin, &change).await;
}

async fn reports_removal(cluster: &Cluster, number: usize) {
    eventually("the node reports its removal", async || {
        let page = cluster.node(number).page("/readyz?verbose").await;
        page.is_ok_and(|page| page.status == 503 && page.body.contains("removed from the cluster"))
    })
    .await
    .unwrap();
    let status = cluster.status(number).await.unwrap();
    assert!(status.removed && !status.ready && status.live, "{status:?}");
}

async fn refuses_everything(cluster: &Cluster, address: &str) {
    let settings = ClientSettings {
        leader_timeout: Duration::from_secs(1),
        ..ClientSettings::default()
    };
    let client = client_of([address.to_owned()], settings);
    let name: JournalName = "test".parse().unwrap();
    let admin = client.admin();
    let id = cluster.journal("test").await.unwrap().id();
    let answers = [
        ("open", client.journal(&name).await.err()),
        ("list", admin.list().await.err()),
        (
            "create",
            admin.create(&name, TrimPolicy::Free, 0).await.err(),
        ),
        ("delete", admin.delete(&name).await.err()),
        (
            "members",
            admin
                .change_members(MembershipChange::Remove { node: NodeId(1) })
                .await
                .err(),
        ),
        (
            "check the tail",
            client.journal_with_id(id).check_tail().await.err(),
        ),
        (
            "tail",
            client
                .journal_with_id(id)
                .tail(proto::Position(1))
                .await
                .err(),
        ),
    ];
    for (what, error) in answers {
        let text = error.as_ref().map(Error::to_string).unwrap_or_default();
        assert!(
            text.contains("removed from the cluster"),
            "{what}: {error:?}"
        );
    }
    let appended = append(&client.journal_with_id(id), "x").await.unwrap_err();
    assert!(
        appended.to_string().contains("removed from the cluster"),
        "{appended}"
    );
}
