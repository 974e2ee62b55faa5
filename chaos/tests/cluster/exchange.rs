//! The cluster replaces failed nodes by itself, under load. The tests shorten `replace-after`, and
//! all other times with it. They allow for further exchanges, which a busy machine may cause.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use journal_client::MembershipChange;
use journal_server::view::ClusterView;
use local_cluster::check::traffic::Load;
use local_cluster::{Node, Options, Timers, eventually, let_pass};
use proto::NodeId;

use crate::first_session::Tool;
use crate::support::{ClusterTest, wait_for_change};

const REPLACE_AFTER: Duration = Duration::from_secs(2);

/// Three voters, and `spares` spares in the zone `z`.
async fn begin(spares: usize, replace_after: Duration) -> ClusterTest {
    let flags = vec![format!("--replace-after={}s", replace_after.as_secs())];
    let load = Load {
        appenders: 2,
        streamers: 1,
        think_time: Duration::from_millis(20),
        ..Load::default()
    };
    let test = ClusterTest::begin_with_load(
        Options {
            extra_nodes: spares,
            flags,
            timers: Timers::Production,
            ..Options::default()
        },
        load,
    )
    .await;
    let admin = test.cluster.client().unwrap().admin();
    for spare in 3..3 + spares {
        let node = test.cluster.node(spare);
        node.set_flags(["--zone=z"]);
        start(&test, spare).await;
        let added = admin
            .change_members(MembershipChange::AddLearner {
                address: node.endpoint().to_string(),
            })
            .await
            .unwrap();
        wait_for_change(&admin, &added).await;
    }
    test
}

/// Starts a node, and returns its id.
async fn start(test: &ClusterTest, number: usize) -> NodeId {
    test.cluster.node(number).start().unwrap();
    eventually("the node listens", async || {
        test.cluster.status(number).await.is_ok()
    })
    .await
    .unwrap();
    id_of(test, number).await
}

async fn id_of(test: &ClusterTest, number: usize) -> NodeId {
    NodeId(test.cluster.status(number).await.unwrap().node_id)
}

/// Waits until no change is in progress and the cluster is as expected.
async fn wait_for_view(
    test: &ClusterTest,
    what: &str,
    is_expected: impl Fn(&ClusterView) -> bool,
) -> ClusterView {
    let admin = test.cluster.client().unwrap().admin();
    let has_settled = async || match ClusterView::collect(&admin).await {
        Ok(view) if view.change.is_none() && is_expected(&view) => Ok(view),
        view => Err(format!("{view:?}")),
    };
    eventually(what, has_settled).await.unwrap()
}

fn has_role(view: &ClusterView, id: NodeId, role: &str) -> bool {
    view.nodes
        .iter()
        .any(|node| node.node_id() == Some(id) && node.role == role)
}

fn is_whole(view: &ClusterView, nodes: usize) -> bool {
    let learners = nodes - 3;
    view.problems.is_empty()
        && view.nodes.len() == nodes
        && view
            .journals
            .iter()
            .all(|journal| (journal.voters.len(), journal.learners.len()) == (3, learners))
}

fn steps(view: &ClusterView) -> Vec<&str> {
    view.steps
        .iter()
        .map(|step| step.text.split(':').next().unwrap())
        .collect()
}

fn tool(test: &ClusterTest) -> Tool {
    Tool {
        endpoints: test.cluster.endpoints().join(","),
    }
}

/// Restarts a node with an empty data directory. Returns its new id, and where the old directory
/// is.
async fn unmount(test: &ClusterTest, number: usize) -> (NodeId, PathBuf) {
    let node = test.cluster.node(number);
    let volume = node.home().join("volume");
    node.kill9();
    std::fs::rename(node.dir(), &volume).unwrap();
    (start(test, number).await, volume)
}

#[tokio::test]
async fn a_spare_takes_the_vote_of_a_killed_leader() {
    let mut test = begin(1, REPLACE_AFTER).await;
    let killed = test.leader().await;
    let old = id_of(&test, killed).await;
    let spare = id_of(&test, 3).await;
    test.cluster.node(killed).kill9();
    let view = wait_for_view(&test, "the spare votes", |view| {
        has_role(view, spare, "voter")
    })
    .await;
    assert!(has_role(&view, old, "learner"), "{view:#?}");
    assert_eq!(view.node("n4").unwrap().zone, "z");

    // The spare's vote counts: the journal survives the loss of a second voter.
    let (second, _) = test.cluster.others(killed).next().unwrap();
    test.cluster.node(second).kill9();
    test.wait_for_appends().await;
    start(&test, second).await;
    assert_eq!(start(&test, killed).await, old);
    let view = wait_for_view(&test, "the old voter is back", |view| is_whole(view, 4)).await;
    assert!(
        steps(&view).iter().all(|step| *step == "exchange"),
        "{view:#?}"
    );

    let step = &view.steps[0].text;
    assert!(tool(&test).stdout(&["status"]).contains(step));
    let has_step = |node: &Node| node.log_text().contains(step);
    eventually("a node logs the step", async || {
        test.cluster.nodes().iter().any(has_step)
    })
    .await
    .unwrap();
    let metrics = test.cluster.node(3).page("/metrics").await.unwrap().body;
    let time = metrics
        .lines()
        .find_map(|line| line.strip_prefix("journal_exchange_step_seconds "));
    assert!(time.unwrap().parse::<f64>().unwrap() > 0.0);
    test.end().await;
    test.assert_same_entries_on(3).await;
    test.assert_same_entries_on(killed).await;
}

#[tokio::test]
async fn a_node_is_taken_in_without_its_volume_and_again_with_it() {
    let mut test = begin(0, REPLACE_AFTER).await;
    let number = test.leader().await;
    let node = test.cluster.node(number);
    let old = id_of(&test, number).await;
    let (new, volume) = unmount(&test, number).await;
    let view = wait_for_view(&test, "the empty node votes", |it| {
        has_role(it, new, "voter") && is_whole(it, 3)
    })
    .await;
    assert_eq!(steps(&view), ["admit", "exchange", "remove"]);

    node.kill9();
    node.wipe().unwrap();
    std::fs::rename(volume, node.dir()).unwrap();
    assert_eq!(start(&test, number).await, old);
    let view = wait_for_view(&test, "the old node votes", |it| {
        has_role(it, old, "voter") && is_whole(it, 3)
    })
    .await;
    assert_eq!(steps(&view)[3..], ["admit", "exchange", "remove"]);
    test.end().await;
    test.assert_same_entries_on(number).await;
}

/// The first segment of each group, with its inode.
fn first_segments(node: &Node) -> BTreeSet<(PathBuf, u64)> {
    let list = |dir: PathBuf| {
        std::fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().path())
    };
    let first = |group| {
        list(group)
            .filter(|path| journal_log::is_segment(path))
            .min()
            .unwrap()
    };
    let segments = list(node.dir().join("groups")).map(first);
    segments
        .map(|path| (path.clone(), path.metadata().unwrap().ino()))
        .collect()
}

/// Each reboot takes four times `replace-after`, as two minutes do by default.
#[tokio::test]
#[ignore = "takes a minute: make soak runs it"]
async fn a_rolling_reboot_copies_no_data_anew() {
    let mut test = begin(1, REPLACE_AFTER).await;
    wait_for_view(&test, "the spare has caught up", |view| is_whole(view, 4)).await;
    for number in 0..4 {
        let node = test.cluster.node(number);
        let before = (id_of(&test, number).await, first_segments(node));
        node.terminate();
        node.wait_end().await.unwrap();
        let_pass(4 * REPLACE_AFTER, "the length of the reboot").await;
        wait_for_view(&test, "the node is a spare", |view| {
            has_role(view, before.0, "learner")
        })
        .await;
        let id = start(&test, number).await;
        let view = wait_for_view(&test, "the node is back", |view| is_whole(view, 4)).await;
        assert_eq!((id, first_segments(node)), before);
        assert!(
            steps(&view).iter().all(|step| *step == "exchange"),
            "{view:#?}"
        );
    }
    test.end().await;
    for number in 0..4 {
        test.assert_same_entries_on(number).await;
    }
}

#[tokio::test]
#[ignore = "takes half a minute: make soak runs it"]
async fn an_operator_may_race_the_cluster_for_an_empty_node() {
    let mut test = begin(0, 4 * REPLACE_AFTER).await;
    let old = id_of(&test, 1).await.to_string();
    let (new, _) = unmount(&test, 1).await;
    eventually("the empty node is admitted", async || {
        test.cluster
            .status(1)
            .await
            .is_ok_and(|status| !status.cluster_id.is_empty())
    })
    .await
    .unwrap();
    // The command is refused if the cluster is first.
    tool(&test).run(
        &[
            "members",
            "replace",
            &old,
            &test.cluster.node(1).endpoint().to_string(),
        ],
        "",
    );
    wait_for_view(&test, "it votes", |view| {
        has_role(view, new, "voter") && is_whole(view, 3)
    })
    .await;
    test.end().await;
    test.assert_same_entries_on(1).await;
}

#[tokio::test]
#[ignore = "takes over a minute: make soak runs it"]
async fn no_step_is_taken_if_automatic_exchange_is_off() {
    let test = begin(1, Duration::ZERO).await;
    unmount(&test, 1).await;
    // With the default setting, the spare would get the vote after 55 s at the latest.
    let_pass(Duration::from_secs(70), "no step may be taken meanwhile").await;
    assert_eq!(
        steps(&wait_for_view(&test, "the nodes answer", |_| true).await),
        [""; 0]
    );
}
