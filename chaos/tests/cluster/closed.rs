//! A closed journal stays closed: under every later leader, after a restart, and on a node that
//! joins from a snapshot.

use std::sync::Arc;

use futures::StreamExt;
use journal_client::{
    AppendError, Error, Journal, JournalFillingKind, MembershipChange, NewFillingJournal,
    ReadJournal, RefusalReason, TailError, TailSourceNode, TrimPolicy, conformance,
};
use local_cluster::{Cluster, Options, PATIENCE, eventually};
use proto::{JournalId, Position};

use crate::metrics::metric_value;
use crate::support::{append, wait_for_change};

/// A replacement of the journal `name`, from an unknown source.
pub fn replacement(name: &str) -> NewFillingJournal {
    NewFillingJournal {
        name: name.parse().unwrap(),
        policy: TrimPolicy::Free,
        first: Position(1),
        parent: None,
        kind: JournalFillingKind::Replacement,
        source: None,
        source_position: Position::NONE,
        generation_above: 0,
        now_ms: 1000,
    }
}

#[tokio::test]
async fn a_closed_journal_stays_closed() {
    let flags = vec![
        "--segment-size=4MiB".to_owned(),
        "--entry-max=2MiB".to_owned(),
    ];
    let cluster = Cluster::start(Options {
        flags,
        extra_nodes: 1,
        ..Options::default()
    })
    .await
    .unwrap();
    let id = cluster.journal("audit").await.unwrap().id();
    let client = cluster.client().unwrap();
    let journal = Arc::new(client.journal_with_id(id));
    let admin = client.admin();
    // A trim makes the leader send a snapshot to the node that joins later.
    let start = journal
        .trim(append(&journal, "trimmed").await.unwrap().next())
        .await
        .unwrap();
    eventually("all nodes have trimmed", async || {
        let statuses = admin.status_of_all().await;
        statuses
            .values()
            .flatten()
            .filter_map(|status| status.group(id))
            .all(|group| group.start == start.0)
    })
    .await
    .unwrap();

    let filling = admin.begin_filling(replacement("audit")).await.unwrap();
    let mut end = Position::NONE;
    let close = async {
        // The transfer may be refused; it only has to compete with the closing.
        let (published, _) = tokio::join!(filling.publish(), admin.transfer_leader(id, None));
        end = published.unwrap().closed.unwrap().tail;
    };
    conformance::a_closed_journal_has_ended(journal, close).await;
    let info = |name: &str| format!("journal_info{{journal=\"{}\",name=\"{name}\"}}", id.0);
    let old_name = info("audit");
    let new_name = info(&format!("audit.closed-{}", id.0));
    eventually("the metrics give only the new name", async || {
        metric_value(cluster.node(0), &new_name).await == Some(1.0)
            && metric_value(cluster.node(0), &old_name).await != Some(1.0)
    })
    .await
    .unwrap();

    let leader = cluster.node(cluster.leader_of(id).await.unwrap());
    leader.kill9();
    assert_closed(&cluster, id, start, end).await;
    leader.start().unwrap();

    cluster.nodes()[..3].iter().for_each(|node| node.kill9());
    cluster.nodes()[..3]
        .iter()
        .for_each(|node| node.start().unwrap());
    assert_closed(&cluster, id, start, end).await;

    cluster.wait_ready().await.unwrap();
    cluster.node(3).start().unwrap();
    eventually("the new node answers", async || {
        cluster.status(3).await.is_ok()
    })
    .await
    .unwrap();
    let address = cluster.node(3).endpoint().to_string();
    wait_for_change(
        &admin,
        &admin
            .change_members(MembershipChange::AddLearner { address })
            .await
            .unwrap(),
    )
    .await;
    eventually("the new node has the journal", async || {
        cluster
            .status(3)
            .await
            .unwrap()
            .group(id)
            .is_some_and(|group| group.closed && group.tail == end.0)
    })
    .await
    .unwrap();
    assert_closed(&cluster, id, start, end).await;
}

/// Asserts that nothing is acknowledged or confirmed, and that the tail of each running node ends
/// at `end`.
async fn assert_closed(cluster: &Cluster, id: JournalId, start: Position, end: Position) {
    let journal = cluster.client().unwrap().journal_with_id(id);
    let appended = append(&journal, "too late").await;
    assert!(
        matches!(&appended, Err(AppendError::Rejected(why)) if why.reason == RefusalReason::Closed),
        "{appended:?}"
    );
    let checked = journal.check_tail().await;
    assert!(
        matches!(&checked, Err(Error::Refused(why)) if why.reason == RefusalReason::Closed),
        "{checked:?}"
    );
    for node in cluster.nodes().iter().filter(|node| node.runs()) {
        let tail = journal
            .tail_at(start, TailSourceNode::Node(node.endpoint().to_string()))
            .await
            .unwrap();
        let mut runs = tokio::time::timeout(PATIENCE, tail.collect::<Vec<_>>())
            .await
            .unwrap();
        let last = runs.pop().unwrap();
        assert!(
            matches!(&last, Err(TailError::Failed(Error::Refused(why))) if why.reason == RefusalReason::Closed),
            "{last:?}"
        );
        assert_eq!(runs.pop().unwrap().unwrap().to, end, "{}", node.name());
    }
}
