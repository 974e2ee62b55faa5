//! Clients that never read their answers: writers, and readers that have stalled.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{Stream, stream};
use journal_client::transport::{Channel, ChannelOptions, channel};
use journal_client::{Entry, Journal, ReadJournal, RemoteJournal, TrimPolicy};
use local_cluster::{Cluster, Deployment, Options, PATIENCE, Setup, Timers, eventually, let_pass};
use proto::Position;
use proto::journal as wire;
use proto::journal::journal_client::JournalClient;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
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

#[derive(Debug, Clone, Copy)]
enum Protocol {
    Http,
    Grpc,
}

/// With a run of one large entry each, these readers ask for more than any share of a client.
const STALLED_READERS: usize = 80;

/// The readers, the program's writer and the adapter all count as one client, because they have the
/// same address. The writes go on until the node evicts a reader, which proves that the readers
/// have used up their budget.
async fn write_beside_stalled_readers(setup: Setup, protocol: Protocol) {
    let deployment = setup.start().await.unwrap();
    let endpoints = deployment.journal_endpoints();
    // With the usual window, the first readers could fill that of the connection. The node would
    // then read nothing for the others, and its budget would last.
    let mut settings = Timers::Calm.client_settings();
    settings.channel.stream_window = 64 << 10;
    let client = crate::support::client_of(endpoints.clone(), settings);
    let name = "feed".parse().unwrap();
    let create = async || client.journal_or_create(&name, TrimPolicy::Free, 0).await;
    let journal = eventually("the journal exists", create).await.unwrap();
    let large = Entry::new(vec![b'a'; 4_000_000]);
    for _ in 0..4 {
        journal.append(large.clone()).await.unwrap();
    }

    let mut sockets = Vec::new();
    let mut tails = Vec::new();
    for _ in 0..STALLED_READERS {
        match protocol {
            Protocol::Http => {
                let request = b"GET /journals/feed?follow HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n";
                let mut socket = TcpStream::connect(&endpoints[0]).await.unwrap();
                socket.write_all(request).await.unwrap();
                sockets.push(socket);
            }
            Protocol::Grpc => tails.push(journal.tail(Position(1)).await.unwrap()),
        }
    }

    let log = if deployment.has_nodes() {
        deployment.cluster().node(0).log()
    } else {
        deployment[0].log()
    };
    eventually("a stalled reader is evicted", async || {
        let put = deployment.client(0).put("key", "value").await;
        assert!(put.is_ok(), "beside {protocol:?}: {put:?}");
        let appended = append(&journal, "small").await;
        assert!(appended.is_ok(), "beside {protocol:?}: {appended:?}");
        let_pass(Duration::from_millis(200), "the pace of the writes").await;
        let log = std::fs::read_to_string(&log).unwrap();
        log.contains("closing the connection of a stalled reader")
    })
    .await
    .unwrap();
    drop((sockets, tails));
}

#[tokio::test]
async fn stalled_readers_stop_neither_writers_nor_adapters() {
    let one_node = Options {
        nodes: Some(1),
        ..Options::default()
    };
    let mut cases = Vec::new();
    for setup in [
        Deployment::standalone(1).nodes(one_node),
        Deployment::drop_in(1),
    ] {
        for protocol in [Protocol::Http, Protocol::Grpc] {
            cases.push(write_beside_stalled_readers(setup.clone(), protocol));
        }
    }
    join_all(cases).await;
}
