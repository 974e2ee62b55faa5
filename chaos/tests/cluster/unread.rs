//! A client that sends entries and never reads the answers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{Stream, stream};
use journal_client::RemoteJournal;
use journal_client::transport::{Channel, ChannelOptions, channel};
use local_cluster::{Cluster, Options, PATIENCE, Timers, let_pass};
use proto::journal as wire;
use proto::journal::journal_client::JournalClient;
use tokio::time::timeout;

use crate::support::{FromAnotherAddress, append, stall};

/// A client with a tiny HTTP/2 flow-control window. After two or three unread answers, the node
/// cannot send more.
async fn client_of(cluster: &Cluster, leader: usize) -> JournalClient<Channel> {
    let options = ChannelOptions {
        stream_window: 40,
        ..Timers::Calm.client_settings().channel
    };
    let address = cluster.node(leader).endpoint().to_string();
    let channel = channel(&address, Arc::new(FromAnotherAddress), &options).unwrap();
    JournalClient::new(channel).max_encoding_message_size(usize::MAX)
}

/// The requests of an append stream: the first names the journal, the others have one entry each.
fn requests(
    journal: &RemoteJournal,
    count: usize,
    payload: Bytes,
) -> impl Stream<Item = wire::AppendRequest> + use<> {
    let journal_id = journal.id().0;
    let entry = wire::Entry {
        crc: crc32fast::hash(&payload),
        payload,
        urgent: false,
        origin: None,
    };
    stream::iter((0..=count).map(move |number| wire::AppendRequest {
        journal_id: if number == 0 { journal_id } else { 0 },
        entries: if number == 0 {
            Vec::new()
        } else {
            vec![entry.clone()]
        },
        mark: None,
        at: None,
    }))
}

#[tokio::test]
async fn unread_answers_do_not_block_a_transfer_or_other_clients() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let journal = cluster.journal("unread").await.unwrap();
    append(&journal, "before").await.unwrap();
    let leader = cluster.leader_of(journal.id()).await.unwrap();

    let mut client = client_of(&cluster, leader).await;
    let unread = client
        .append(requests(&journal, 1000, vec![7; 64 << 10].into()))
        .await
        .unwrap();
    let_pass(Duration::from_secs(1), "the unread answers pile up").await;

    append(&journal, "meanwhile").await.unwrap();
    let admin = cluster.client().unwrap().admin();
    admin.transfer_leader(journal.id(), None).await.unwrap();
    append(&journal, "at the next leader").await.unwrap();
    drop(unread);
}

/// `MESSAGES` messages of `MESSAGE_BYTES` each fill the inflight budget of a node.
const MESSAGES: usize = 64;
const MESSAGE_BYTES: usize = 4 << 20;

#[tokio::test]
async fn unread_answers_do_not_hold_the_shared_budget() {
    let cluster = Cluster::start(Options {
        links: true,
        ..Options::default()
    })
    .await
    .unwrap();
    let journal = cluster.journal("shared").await.unwrap();
    append(&journal, "first").await.unwrap();
    let leader = cluster.leader_of(journal.id()).await.unwrap();
    // Nothing commits now. The first entry of each client stays in flight, and together these
    // entries use up the node's inflight budget. The clients' second entries wait for free budget.
    stall(&cluster, leader);
    let payload = Bytes::from(vec![7; MESSAGE_BYTES - (64 << 10)]);
    let unread = (0..MESSAGES + 8).map(async |_| {
        let mut client = client_of(&cluster, leader).await;
        client.append(requests(&journal, 3, payload.clone())).await
    });
    let unread = join_all(unread).await;
    let_pass(
        Duration::from_millis(500),
        "the second entries arrive during the stall",
    )
    .await;
    cluster.heal();
    let others = timeout(PATIENCE, append(&journal, "by another client")).await;
    others
        .expect("no budget is left for other clients")
        .unwrap();
    drop(unread);
}
