//! A client that keeps thousands of requests in flight, each of which costs the node CPU time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use journal_client::transport::{Channel, ChannelOptions, channel};
use local_cluster::{Cluster, Options, let_pass, procfs};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::body::Body;
use tower::ServiceExt;

use crate::support::{FromAnotherAddress, append};

const CONNECTIONS: usize = 100;
const REQUESTS_PER_CONNECTION: usize = 200;
const LENGTH: Duration = Duration::from_secs(6);

async fn get_metrics(channel: Channel) -> bool {
    let request = http::Request::get("/metrics").body(Body::empty()).unwrap();
    let answer = channel.oneshot(request).await;
    answer.is_ok_and(|it| it.status().is_success())
}

/// Requests the metrics of a node again and again for [`LENGTH`]. Each connection is tried first,
/// because its answers may then wait until the flood has ended.
#[tokio::main(flavor = "current_thread")]
async fn flood(address: String) {
    let options = ChannelOptions::default();
    let open = |_| channel(&address, Arc::new(FromAnotherAddress), &options).unwrap();
    let channels: Vec<Channel> = (0..CONNECTIONS).map(open).collect();
    for channel in &channels {
        assert!(
            get_metrics(channel.clone()).await,
            "the node does not serve the flood"
        );
    }
    for channel in channels {
        for _ in 0..REQUESTS_PER_CONNECTION {
            let channel = channel.clone();
            tokio::spawn(async move {
                loop {
                    get_metrics(channel.clone()).await;
                }
            });
        }
    }
    let_pass(LENGTH, "the length of the flood").await;
}

#[tokio::test]
async fn a_flood_of_requests_at_the_leader_stops_no_append() {
    appends_go_on_beside_a_flood(2).await;
}

/// Clients and other nodes share that thread. It is the default on three cores.
#[tokio::test]
async fn a_flood_at_the_only_serving_thread_stops_no_append() {
    appends_go_on_beside_a_flood(1).await;
}

#[tokio::test]
async fn a_flood_without_serving_threads_stops_no_append() {
    appends_go_on_beside_a_flood(0).await;
}

async fn appends_go_on_beside_a_flood(serving_threads: usize) {
    let options = Options {
        flags: vec![format!("--serving-threads={serving_threads}")],
        ..Options::default()
    };
    let cluster = Cluster::start(options).await.unwrap();
    let journal = cluster.journal("flooded").await.unwrap();
    append(&journal, "before").await.unwrap();
    let leader = cluster.leader_of(journal.id()).await.unwrap();

    let address = cluster.node(leader).endpoint().to_string();
    let flooding = std::thread::spawn(|| flood(address));
    while !flooding.is_finished() {
        append(&journal, "meanwhile").await.unwrap();
    }
    flooding.join().unwrap();
    assert_eq!(
        cluster.leader_of(journal.id()).await.unwrap(),
        leader,
        "the followers missed heartbeats"
    );
}

/// An HTTP/2 frame of at most 255 bytes.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let head = [0, 0, payload.len() as u8, kind, flags];
    [&head[..], &stream.to_be_bytes(), payload].concat()
}

/// Sends requests for the metrics, and closes the connection as soon as the node has read them.
async fn request_and_close(address: SocketAddr) {
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const ENDS_STREAM_AND_HEADERS: u8 = 5;
    const GET_METRICS: &[u8] = b"\x82\x86\x04\x08/metrics\x01\x09127.0.0.1";
    const MARK: &[u8] = b"all read";

    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(SETTINGS, 0, 0, &[]));
    for stream in (1..).step_by(2).take(REQUESTS_PER_CONNECTION) {
        bytes.extend(frame(HEADERS, ENDS_STREAM_AND_HEADERS, stream, GET_METRICS));
    }
    bytes.extend(frame(PING, 0, 0, MARK));
    let mut connection = TcpStream::connect(address).await.unwrap();
    connection.write_all(&bytes).await.unwrap();
    let mut received = Vec::new();
    while memchr::memmem::find(&received, MARK).is_none() {
        assert_ne!(connection.read_buf(&mut received).await.unwrap(), 0);
    }
}

/// A serving thread accepts calls much faster than the main thread can answer these. Without
/// backpressure, the node grows by hundreds of megabytes a second.
#[tokio::test]
async fn calls_of_closed_connections_do_not_pile_up() {
    const GROWTH_MAX: u64 = 200 << 20;
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let node = cluster.node(0);
    let memory = || procfs::anonymous_bytes(node.pid().unwrap()).unwrap();
    let before = memory();
    let reconnect = async {
        loop {
            request_and_close(node.endpoint()).await;
            let growth = memory().saturating_sub(before);
            assert!(growth < GROWTH_MAX, "the node has grown by {growth} bytes");
        }
    };
    tokio::select! {
        () = reconnect => {}
        () = let_pass(LENGTH, "the length of the flood") => {}
    }
    cluster.wait_ready().await.unwrap();
}
