//! Checkpoints on three nodes, and on a fourth that joins later: a journal is trimmed up to its
//! checkpoints, and every node holds the checkpoints that replace the trimmed entries.

use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use journal_client::{
    CheckpointContentHash, ClientSettings, Entry, Journal, MembershipChange, ReadJournal,
    RegisteredCheckpoint, RemoteJournal, TailSourceNode, TrimPolicy,
};
use local_cluster::check::traffic::read_to;
use local_cluster::{Cluster, Node, Options, PATIENCE, eventually};
use proto::{JournalId, NodeId, Position};

use crate::metrics::metric_value;
use crate::support::{append, client_of, wait_for_change};

/// Small segments, because each checkpoint is a journal of its own, for which every node
/// preallocates segment files.
const FLAGS: [&str; 2] = ["--segment-size=4MiB", "--entry-max=2MiB"];

/// A registered checkpoint. Its whole content is one entry, which holds the text of the field
/// `state`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    pub id: JournalId,
    pub position: Position,
    end: Position,
    state: String,
}

/// Appends an entry, writes a checkpoint that covers it, and registers the checkpoint.
pub async fn checkpoint(journal: &RemoteJournal, state: &str) -> Written {
    let position = append(journal, "covered").await.unwrap();
    let id = journal.begin_checkpoint(None, 1 << 20).await.unwrap();
    let end = journal
        .checkpoint(id)
        .append(Entry::new(state.to_owned()))
        .await
        .unwrap()
        .next();
    let hash = CheckpointContentHash(position.0.into());
    let registered = RegisteredCheckpoint {
        position,
        end,
        bytes: state.len() as u64,
        hash,
        registered_ms: 0,
        tail_bytes: 0,
    };
    journal.finish_checkpoint(id, registered).await.unwrap();
    Written {
        id,
        position,
        end,
        state: state.to_owned(),
    }
}

/// Waits until the journal begins at this position.
async fn wait_for_start(journal: &RemoteJournal, position: Position) {
    eventually(
        "the journal is trimmed up to the older checkpoint",
        async || {
            journal
                .describe()
                .await
                .is_ok_and(|description| description.start == position)
        },
    )
    .await
    .unwrap();
}

/// Waits until the node has synced these checkpoints, and no others.
async fn wait_for_checkpoints(cluster: &Cluster, number: usize, checkpoints: &[&Written]) {
    eventually("the node has all of both checkpoints", async || {
        let Ok(status) = cluster.status(number).await else {
            return false;
        };
        let held = |it: &&Written| {
            status
                .group(it.id)
                .is_some_and(|group| group.durable >= it.end.0)
        };
        let groups = status
            .groups
            .iter()
            .flat_map(|group| &group.checkpoints)
            .count();
        groups == checkpoints.len() && checkpoints.iter().all(held)
    })
    .await
    .unwrap();
}

/// Waits until the gauge `journal_checkpoint_<name>` of a journal has a value in this range.
async fn wait_for_gauge(
    node: &Node,
    journal: JournalId,
    name: &str,
    expected: RangeInclusive<f64>,
) {
    let series = format!("journal_checkpoint_{name}{{journal=\"{journal}\"}}");
    eventually(&format!("{series} is in {expected:?}"), async || {
        metric_value(node, &series)
            .await
            .is_some_and(|value| expected.contains(&value))
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn every_node_gets_the_checkpoints_that_replace_trimmed_entries() {
    let flags = FLAGS.map(str::to_owned).to_vec();
    let cluster = Cluster::start(Options {
        extra_nodes: 1,
        flags,
        ..Options::default()
    })
    .await
    .unwrap();
    let journal = cluster
        .journal_with("test", TrimPolicy::Checkpointed)
        .await
        .unwrap();
    let first = checkpoint(&journal, "first").await;
    assert_eq!(
        journal.describe().await.unwrap().start,
        Position(1),
        "a single checkpoint must not replace entries"
    );
    for _ in 0..10 {
        append(&journal, &"x".repeat(100_000)).await.unwrap();
    }
    let leader = cluster.leader_of(journal.id()).await.unwrap();
    let catalogue = cluster.leader_of(JournalId::SYSTEM).await.unwrap();
    wait_for_gauge(
        cluster.node(leader),
        journal.id(),
        "tail_bytes",
        0.3e6..=1.5e6,
    )
    .await;

    // Kill a node that leads neither the journal nor the catalogue. The trim that follows the next
    // checkpoint must not wait for this node, because the other two are a majority.
    let offline = (0..3)
        .find(|number| ![leader, catalogue].contains(number))
        .unwrap();
    cluster.node(offline).kill9();
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_secs_f64();
    let second = checkpoint(&journal, "second").await;
    wait_for_start(&journal, first.position).await;
    // The metrics describe the newest checkpoint, although the journal is trimmed only up to the
    // older checkpoint.
    let size = second.state.len() as f64;
    wait_for_gauge(cluster.node(leader), journal.id(), "bytes", size..=size).await;
    wait_for_gauge(
        cluster.node(leader),
        journal.id(),
        "tail_bytes",
        0.0..=0.2e6,
    )
    .await;
    wait_for_gauge(
        cluster.node(leader),
        journal.id(),
        "registered_seconds",
        now - 1.0..=now + PATIENCE.as_secs_f64(),
    )
    .await;
    wait_for_gauge(cluster.node(leader), journal.id(), "trim_waits", 0.0..=0.0).await;
    let third = checkpoint(&journal, "third").await;
    wait_for_start(&journal, second.position).await;

    // The node that was down missed the trimmed entries, the deletion of the first checkpoint, and
    // both later checkpoints.
    cluster.node(offline).start().unwrap();
    cluster.wait_ready().await.unwrap();
    wait_for_checkpoints(&cluster, offline, &[&second, &third]).await;

    let new = cluster.node(3);
    new.start().unwrap();
    eventually("the new node listens", async || {
        cluster.status(3).await.is_ok()
    })
    .await
    .unwrap();
    let id = NodeId(cluster.status(3).await.unwrap().node_id);
    let admin = cluster.client().unwrap().admin();
    for change in [
        MembershipChange::AddLearner {
            address: new.endpoint().to_string(),
        },
        MembershipChange::Promote { node: id },
    ] {
        let change = admin.change_members(change).await.unwrap();
        wait_for_change(&admin, &change).await;
    }
    wait_for_checkpoints(&cluster, 3, &[&second, &third]).await;
    let fourth = checkpoint(&journal, "fourth").await;
    wait_for_start(&journal, third.position).await;
    wait_for_checkpoints(&cluster, 3, &[&third, &fourth]).await;

    // A reader of a trimmed journal must start from a checkpoint. Check that the new node serves
    // both checkpoints by itself, with all other nodes down.
    cluster.nodes()[..3].iter().for_each(|node| node.kill9());
    let endpoint = new.endpoint().to_string();
    let alone = client_of([endpoint.clone()], ClientSettings::default());
    for written in [third, fourth] {
        let pieces = alone.journal_with_id(written.id);
        let tail = pieces
            .tail_at(Position(1), TailSourceNode::Node(endpoint.clone()))
            .await
            .unwrap();
        let entries = read_to(tail, written.end).await.unwrap();
        let states: Vec<_> = entries.iter().map(|(_, state)| state.as_ref()).collect();
        assert_eq!(states, [written.state.as_bytes()]);
    }
}

/// A node decides its readiness twice a second. So the test begins one checkpoint after another,
/// and some decisions meet an election.
#[tokio::test]
async fn a_new_checkpoint_makes_no_node_unready() {
    let flags = FLAGS.map(str::to_owned).to_vec();
    let cluster = Cluster::start(Options {
        flags,
        ..Options::default()
    })
    .await
    .unwrap();
    let journal = cluster
        .journal_with("kubernetes", TrimPolicy::Checkpointed)
        .await
        .unwrap();
    let until = std::time::Instant::now() + Duration::from_secs(4);
    let mut unfinished = None;
    while std::time::Instant::now() < until {
        unfinished = Some(journal.begin_checkpoint(unfinished, 1 << 20).await.unwrap());
        for node in cluster.nodes() {
            let why = node.ready().await.err().unwrap_or_default();
            assert!(
                !why.contains("checkpoint") && !why.contains(": journal "),
                "{why}"
            );
        }
    }
}
