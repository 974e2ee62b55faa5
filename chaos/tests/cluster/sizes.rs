//! Entries of the smallest and largest sizes that can be configured.

use futures::future::join_all;
use journal_client::{AppendError, Entry, Journal, ReadJournal, RefusalReason};
use local_cluster::check::traffic::read_all;
use local_cluster::{Cluster, Options, eventually};
use proto::journal::journal_client::JournalClient;
use proto::journal::{self as wire, AppendRequest};
use tonic::Code;
use tonic::transport::Endpoint;

async fn cluster(entry_max: &str) -> Cluster {
    let flags = vec![
        format!("--entry-max={entry_max}"),
        "--inflight-max=16MiB".to_owned(),
    ];
    Cluster::start(Options {
        flags,
        ..Options::default()
    })
    .await
    .unwrap()
}

#[tokio::test]
async fn the_largest_configurable_entry_round_trips() {
    let cluster = cluster("16MiB").await;
    let journal = cluster.journal("large").await.unwrap();
    assert_eq!(journal.describe().await.unwrap().entry_bytes_max, 16 << 20);
    let payload = vec![7; 16 << 20];
    let position = journal.append(Entry::new(payload.clone())).await.unwrap();
    let refused = journal.append(Entry::new(vec![7; (16 << 20) + 1])).await;
    assert!(
        matches!(&refused, Err(AppendError::Rejected(why)) if why.reason == RefusalReason::TooLarge),
        "{refused:?}"
    );
    let entries = read_all(&journal).await.unwrap();
    assert!(
        entries == [(position, payload.into())],
        "the entry was read differently"
    );
}

#[tokio::test]
async fn clients_respect_a_small_message_limit() {
    let cluster = cluster("1KiB").await;
    let journal = cluster.journal("small").await.unwrap();
    // A small `--entry-max` also lowers the node's limit on the size of a message. Together, these
    // entries far exceed that limit, so the client must split them over many messages.
    let answers = join_all((0..2000).map(|_| journal.append(Entry::new(vec![7; 900])))).await;
    let failed: Vec<_> = answers.iter().filter(|answer| answer.is_err()).collect();
    assert!(
        failed.is_empty(),
        "{} of {} failed, the first: {:?}",
        failed.len(),
        answers.len(),
        failed[0]
    );
}

#[tokio::test]
async fn a_message_above_the_limit_ends_its_stream() {
    let cluster = cluster("1KiB").await;
    let journal = cluster.journal("small").await.unwrap();
    let payload = vec![7; 900];
    let entry = wire::Entry {
        crc: crc32fast::hash(&payload),
        payload: payload.into(),
        urgent: false,
        origin: None,
    };
    let message = |count| AppendRequest {
        journal_id: journal.id().0,
        entries: vec![entry.clone(); count],
        mark: None,
        at: None,
    };
    // A new leader refuses streams at first, and only our own client would ask again.
    let open = async || {
        let leader = cluster.leader_of(journal.id()).await?;
        let address = cluster.node(leader).endpoint();
        let channel = Endpoint::from_shared(format!("http://{address}"))?.connect_lazy();
        let messages = tokio_stream::iter([message(1), message(100)]);
        let replies = JournalClient::new(channel).append(messages).await?;
        anyhow::Ok(replies.into_inner())
    };
    let mut replies = eventually("a stream is open", open).await.unwrap();
    let end = loop {
        match replies.message().await {
            Ok(Some(_)) => {}
            end => break end,
        }
    };
    assert_eq!(end.unwrap_err().code(), Code::OutOfRange);
}
