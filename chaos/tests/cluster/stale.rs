//! A node that is behind gets requests about a journal that it does not know yet.

use futures::StreamExt;
use journal_client::{Error, RefusalReason, TailSourceNode, TrimPolicy};
use local_cluster::{Cluster, Options, Timers};
use proto::{JournalId, JournalName, Position};

use crate::support::{append, client_of};

#[tokio::test]
async fn a_stale_node_does_not_report_a_new_journal_as_missing() {
    let cluster = Cluster::start(Options {
        links: true,
        ..Options::default()
    })
    .await
    .unwrap();
    let leader = cluster.leader_of(JournalId::SYSTEM).await.unwrap();
    let stale = (leader + 1) % 3;
    cluster.isolate(stale);
    let endpoints: Vec<_> = cluster
        .nodes()
        .iter()
        .map(|node| node.endpoint().to_string())
        .collect();
    let elsewhere = endpoints
        .iter()
        .filter(|endpoint| **endpoint != endpoints[stale])
        .cloned();
    let elsewhere = client_of(elsewhere, Timers::Calm.client_settings()).admin();
    let name: JournalName = "young".parse().unwrap();
    let (young, _) = elsewhere.create(&name, TrimPolicy::Free, 0).await.unwrap();

    // This client asks the stale node first.
    let from_stale = [stale, leader].map(|number| endpoints[number].clone());
    let admin = client_of(from_stale, Timers::Calm.client_settings()).admin();
    assert_eq!(
        admin.set_quota(&name, 1 << 30).await.unwrap().quota_bytes,
        1 << 30
    );
    let listed: Vec<_> = admin
        .list()
        .await
        .unwrap()
        .into_iter()
        .map(|journal| (journal.name, journal.quota_bytes))
        .collect();
    assert_eq!(listed, [(name.to_string(), 1 << 30)]);
    // A reader that prefers the stale node is served by another one.
    let journal =
        client_of(endpoints.clone(), Timers::Calm.client_settings()).journal_with_id(young.id);
    let position = append(&journal, "an entry").await.unwrap();
    let mut tail = journal
        .tail_at(Position(1), TailSourceNode::Node(endpoints[stale].clone()))
        .await
        .unwrap();
    while tail.next().await.unwrap().unwrap().to <= position {}
    admin.delete(&name).await.unwrap();
    // A node that knows of a deletion answers that the journal does not exist.
    let again = admin.delete(&name).await;
    assert!(
        matches!(&again, Err(Error::Refused(why)) if why.reason == RefusalReason::NoSuchJournal),
        "{again:?}"
    );
    cluster.heal();
}
