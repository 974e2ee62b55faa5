//! A journal with a disk quota.

use journal_client::{AppendError, Entry, Error, Journal, ReadJournal, RefusalReason, TrimPolicy};
use journal_server::view::ClusterView;
use local_cluster::{Cluster, Options, eventually};
use proto::Position;

/// Small segments, so that a trim can delete files.
const FLAGS: [&str; 2] = ["--segment-size=1MiB", "--entry-max=256KiB"];
/// The smallest allowed quota. It covers two segments: the segment being written, and the
/// preallocated segment.
const QUOTA: u64 = 2 << 20;

#[tokio::test]
async fn a_journal_over_its_quota_refuses_until_it_is_trimmed() {
    let flags = FLAGS.map(str::to_owned).to_vec();
    let cluster = Cluster::start(Options {
        flags,
        ..Options::default()
    })
    .await
    .unwrap();
    let client = cluster.client().unwrap();
    let refused = client
        .journal_or_create(&"tiny".parse().unwrap(), TrimPolicy::Free, QUOTA - 1)
        .await
        .err();
    assert!(
        matches!(&refused, Some(Error::Refused(why)) if why.reason == RefusalReason::Invalid),
        "{refused:?}"
    );
    let journal = client
        .journal_or_create(&"small".parse().unwrap(), TrimPolicy::Free, QUOTA)
        .await
        .unwrap();
    let other = cluster.journal("other").await.unwrap();
    let entry = || Entry::new(vec![7; 64 << 10]);

    let mut last = Position::NONE;
    let refusal = loop {
        match journal.append(entry()).await {
            Ok(position) => last = position,
            Err(AppendError::Rejected(refusal)) => break refusal,
            Err(unknown) => panic!("{unknown}"),
        }
        assert!(last.0 < 4 * QUOTA / (64 << 10), "no append was refused");
    };
    assert_eq!(refusal.reason, RefusalReason::Quota, "{refusal}");
    let leader = cluster.node(cluster.leader_of(journal.id()).await.unwrap());
    let id = journal.id().0;
    let refusals = format!("journal_append_refusals_total{{journal=\"{id}\",reason=\"quota\"}} ");
    let quota = format!("journal_quota_bytes{{journal=\"{id}\"}} {QUOTA}");
    eventually("the leader's metrics show the reason", async || {
        let metrics = leader.page("/metrics").await.unwrap().body;
        metrics.contains(&refusals) && metrics.contains(&quota)
    })
    .await
    .unwrap();
    let verdict = async || {
        ClusterView::collect(&client.admin())
            .await
            .unwrap()
            .verdict
            .sentence
    };
    assert_eq!(
        verdict().await,
        "Writes to small have stopped: the journal's quota is used up."
    );
    // Other journals are not affected.
    other.append(entry()).await.unwrap();
    // Neither an urgent entry nor a checkpoint passes the quota.
    let urgent = journal.append(Entry::urgent("urgent")).await;
    assert!(
        matches!(&urgent, Err(AppendError::Rejected(why)) if why.reason == RefusalReason::Quota),
        "{urgent:?}"
    );
    let checkpoint = journal.begin_checkpoint(None, 1 << 50).await;
    assert!(
        matches!(&checkpoint, Err(Error::Refused(why)) if why.reason == RefusalReason::Invalid),
        "{checkpoint:?}"
    );
    // Nor does a trim that deletes nothing.
    let before = journal.check_tail().await.unwrap();
    journal.trim(before.start).await.unwrap();
    let after = journal.check_tail().await.unwrap();
    assert!(after.tail == before.tail || after.term > before.term);

    journal.trim(last.next()).await.unwrap();
    eventually("appends are accepted again", async || {
        journal.append(entry()).await.is_ok()
    })
    .await
    .unwrap();
    assert!(!verdict().await.contains("quota"));
}
