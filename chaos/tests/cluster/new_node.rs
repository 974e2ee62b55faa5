//! A lost disk: the node restarts with its old flags and an empty data directory.

use std::time::Duration;

use journal_client::MembershipChange;
use local_cluster::check::traffic::Load;
use local_cluster::{Cluster, Options, Timers, eventually, let_pass};
use proto::NodeId;

use crate::first_session::Tool;
use crate::support::{ClusterTest, wait_for_change};

/// Without automatic exchange, which would take the node in.
fn by_hand() -> Options {
    Options {
        flags: vec!["--replace-after=0".into()],
        ..Options::default()
    }
}

/// The settings are the defaults. Each node is wiped as soon as the one before it is ready.
#[tokio::test]
async fn nodes_may_be_wiped_one_by_one_as_soon_as_they_are_ready() {
    let load = Load {
        appenders: 2,
        streamers: 1,
        think_time: Duration::from_millis(20),
        ..Load::default()
    };
    let options = Options {
        timers: Timers::Production,
        ..Options::default()
    };
    let mut test = ClusterTest::begin_with_load(options, load).await;
    for (number, node) in test.cluster.nodes().iter().enumerate() {
        node.kill9();
        node.wipe().unwrap();
        node.start().unwrap();
        eventually("the node is ready", async || node.ready().await.is_ok())
            .await
            .unwrap();
        let status = test.cluster.status(number).await.unwrap();
        assert!(
            status
                .groups
                .iter()
                .all(|group| group.voters.contains(&status.node_id)),
            "ready without a vote"
        );
    }
    test.wait_for_appends().await;
    test.end().await;
}

#[tokio::test]
async fn a_node_does_not_start_on_the_directory_of_another() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let first = cluster.node(0);
    let second = cluster.node(1);
    [first, second].into_iter().for_each(|node| node.kill9());
    std::fs::remove_dir_all(second.dir()).unwrap();
    std::fs::rename(first.dir(), second.dir()).unwrap();
    second.start().unwrap();
    assert_eq!(second.wait_end().await.and_then(|end| end.code()), Some(3));
    assert!(
        second
            .log_end()
            .contains("of the node `n1`, but this node is `n2`"),
        "{}",
        second.log_end()
    );
}

#[tokio::test]
async fn a_wiped_node_is_a_new_node_and_must_be_added_again() {
    let mut test = ClusterTest::begin_with(by_hand()).await;
    let wiped = test.follower().await;
    let node = test.cluster.node(wiped);
    let old = NodeId(test.cluster.status(wiped).await.unwrap().node_id);
    node.kill9();
    node.wipe().unwrap();
    node.start().unwrap();

    eventually("the node listens again", async || {
        test.cluster.status(wiped).await.is_ok()
    })
    .await
    .unwrap();
    let_pass(
        Duration::from_secs(3),
        "the cluster must not take the node in meanwhile",
    )
    .await;
    let new = test.cluster.status(wiped).await.unwrap();
    assert_ne!(NodeId(new.node_id), old, "a wiped disk kept its identity");
    assert!(
        node.ready().await.is_err(),
        "the new node is ready without being a member"
    );
    for (other, _) in test.cluster.others(wiped).collect::<Vec<_>>() {
        let status = test.cluster.status(other).await.unwrap();
        let voters: Vec<_> = status
            .groups
            .iter()
            .flat_map(|group| group.voters.clone())
            .collect();
        assert!(!voters.contains(&new.node_id), "the new node votes");
    }

    replace(&test, old, wiped).await;
    test.end().await;
    test.assert_same_entries_on(wiped).await;
}

#[tokio::test]
async fn the_tool_reports_and_replaces_a_wiped_member() {
    let cluster = Cluster::start(by_hand()).await.unwrap();
    let tool = Tool {
        endpoints: cluster.endpoints().join(","),
    };
    tool.stdout(&["create", "kept"]);
    tool.stdout(&["append", "kept", "before the disk was lost"]);
    let node = cluster.node(1);
    let address = node.endpoint().to_string();
    node.kill9();
    node.wipe().unwrap();
    node.start().unwrap();

    eventually("the member is reported as missing", async || {
        let status = tool.run(&["status", "--check"], "");
        let missing = format!(
            "! node-down: {} does not answer: another node, ",
            node.name()
        );
        status.status.code() == Some(1)
            && String::from_utf8_lossy(&status.stdout).contains(&missing)
    })
    .await
    .unwrap();
    tool.stdout(&["members", "replace", node.name(), &address, "--wait"]);
    eventually("the cluster has no problems", async || {
        tool.code(&["status", "--check"]) == 0
    })
    .await
    .unwrap();
    assert_eq!(
        tool.stdout(&["tail", "kept", "--raw", "--node", &address]),
        "before the disk was lost\n"
    );
}

#[tokio::test]
async fn a_dead_follower_is_replaced_by_a_new_node_at_another_address() {
    let mut test = ClusterTest::begin_with(Options {
        extra_nodes: 1,
        ..Options::default()
    })
    .await;
    let dead = test.follower().await;
    let old = NodeId(test.cluster.status(dead).await.unwrap().node_id);
    test.cluster.node(dead).kill9();
    test.cluster.node(3).start().unwrap();
    eventually("the new node listens", async || {
        test.cluster.status(3).await.is_ok()
    })
    .await
    .unwrap();
    replace(&test, old, 3).await;
    test.end().await;
    test.assert_same_entries_on(3).await;
}

/// Replaces node `old` by node `new`, and waits until that is complete.
async fn replace(test: &ClusterTest, old: NodeId, new: usize) {
    let admin = test.cluster.client().unwrap().admin();
    let node = test.cluster.node(new);
    let change = MembershipChange::Replace {
        old,
        new_address: node.endpoint().to_string(),
    };
    let change = admin.change_members(change).await.unwrap();
    wait_for_change(&admin, &change).await;
    let new_id = test.cluster.status(new).await.unwrap().node_id;
    eventually(
        "the new node votes in every group, the old one in none",
        async || {
            let leader = test.leader().await;
            let Ok(status) = test.cluster.status(leader).await else {
                return false;
            };
            status
                .groups
                .iter()
                .all(|group| group.voters.contains(&new_id) && !group.voters.contains(&old.0))
        },
    )
    .await
    .unwrap();
    eventually("the new node is ready", async || node.ready().await.is_ok())
        .await
        .unwrap();
}
