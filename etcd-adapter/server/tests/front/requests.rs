//! Tests of the memory for requests, with clients that send compressed, padded or incomplete
//! messages. The long program `adapters` tries such messages on every method.

use std::io::Write;

use bytes::Bytes;
use etcd_http2::fuzz;
use etcd_http2::fuzz::frame::{self, PREFACE, flag, kind};
use etcd_server::config::Config;
use futures::future::join_all;
use local_cluster::{PATIENCE, eventually};
use prost::Message;
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{PutRequest, RangeRequest, WatchRequest};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::transport::ask_http1;
use crate::users::{CHEAP_BCRYPT, Client, connect};
use crate::world::{World, bytes, config, from};

const MIB: usize = 1 << 20;
/// Length of a message just below the default limit, in bytes.
const LARGE_BYTES: usize = 2_000_000;

/// The message with an unknown field of [`LARGE_BYTES`], compressed, and with gRPC's prefix.
fn padded_and_compressed(message: &impl Message) -> Bytes {
    let mut message = message.encode_to_vec();
    prost::encoding::bytes::encode(99, &vec![b'x'; LARGE_BYTES], &mut message);
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(&message).unwrap();
    let compressed = encoder.finish().unwrap();
    [
        &[1][..],
        &(compressed.len() as u32).to_be_bytes(),
        &compressed,
    ]
    .concat()
    .into()
}

async fn resident_bytes(address: &str) -> usize {
    let page = ask_http1(address, "/metrics").await;
    let value = page
        .lines()
        .find_map(|line| line.strip_prefix("process_resident_memory_bytes "))
        .unwrap();
    value.parse::<f64>().unwrap() as usize
}

/// Each stream receives a large request and sends a large response. Together they are 180 MB.
#[tokio::test]
async fn an_open_watch_keeps_no_buffer_of_its_largest_message() {
    const STREAMS: usize = 60;
    let (_process, address) = tokio::task::spawn_blocking(|| crate::process::start(&[]))
        .await
        .unwrap();
    let mut kv = proto::etcd::kv_client::KvClient::connect(format!("http://{address}"))
        .await
        .unwrap();
    kv.put(PutRequest {
        key: bytes("k"),
        value: vec![7; MIB].into(),
        ..Default::default()
    })
    .await
    .unwrap();
    let (client, connection) = h2::client::handshake(TcpStream::connect(&address).await.unwrap())
        .await
        .unwrap();
    tokio::spawn(connection);
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(from("k", 1))),
    };
    let create = padded_and_compressed(&create);
    let before = resident_bytes(&address).await;
    let mut open = Vec::new();
    for _ in 0..STREAMS {
        let request = http::Request::post("http://adapter/etcdserverpb.Watch/Watch");
        let request = request
            .header("content-type", "application/grpc")
            .header("grpc-encoding", "gzip");
        let mut client = client.clone().ready().await.unwrap();
        let (response, mut send) = client
            .send_request(request.body(()).unwrap(), false)
            .unwrap();
        send.send_data(create.clone(), false).unwrap();
        let mut body = response.await.unwrap().into_body();
        let mut received = 0;
        while received < MIB {
            let data = timeout(PATIENCE, body.data())
                .await
                .unwrap()
                .unwrap()
                .unwrap();
            body.flow_control().release_capacity(data.len()).unwrap();
            received += data.len();
        }
        open.push((send, body));
    }
    let grown = resident_bytes(&address).await.saturating_sub(before);
    assert!(
        grown < 45 * MIB,
        "{STREAMS} idle streams keep {} MiB",
        grown / MIB
    );
}

#[tokio::test]
async fn srv_3_messages_are_counted_by_method() {
    let mut world = World::new().await;
    let mut watching = world.watch().await;
    watching.create(from("k", 0)).await;
    for _ in 0..2 {
        world.put("k", "v").await;
        watching.next().await;
    }
    world.kv.put(PutRequest::default()).await.unwrap_err();
    let put = r#"{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}"#;
    let watch =
        r#"{grpc_method="Watch",grpc_service="etcdserverpb.Watch",grpc_type="bidi_stream"}"#;
    for (what, labels, count) in [
        ("received", put, 3),
        ("sent", put, 2),
        ("received", watch, 1),
        ("sent", watch, 3),
    ] {
        let metric = format!("grpc_server_msg_{what}_total{labels}");
        assert_eq!(
            crate::answers::gauge(&world, &metric).await,
            count,
            "{metric}"
        );
    }
}

/// Announces a large put over HTTP/2, and sends only `sent` bytes of it. Returns once the adapter
/// has read them.
async fn half_a_put(address: &str, sent: usize) -> TcpStream {
    let mut out = PREFACE.to_vec();
    frame::write_settings(&[], &mut out);
    fuzz::write(
        kind::HEADERS,
        flag::END_HEADERS,
        1,
        &fuzz::request("/etcdserverpb.KV/Put"),
        &mut out,
    );
    let begun = [
        &[0][..],
        &(LARGE_BYTES as u32).to_be_bytes(),
        &vec![0; sent],
    ]
    .concat();
    begun
        .chunks(frame::PAYLOAD_MAX)
        .for_each(|piece| fuzz::write(kind::DATA, 0, 1, piece, &mut out));
    frame::write_ping(0, *b"received", &mut out);
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(&out).await.unwrap();
    let mut read = Vec::new();
    while !read.windows(8).any(|bytes| bytes == b"received") {
        assert!(socket.read_buf(&mut read).await.unwrap() > 0);
    }
    socket
}

/// Like `half_a_put`, over the JSON gateway.
async fn half_a_put_in_json(address: &str) -> TcpStream {
    let mut socket = TcpStream::connect(address).await.unwrap();
    let head =
        format!("POST /v3/kv/put HTTP/1.1\r\nHost: a\r\nContent-Length: {LARGE_BYTES}\r\n\r\n");
    socket
        .write_all(format!("{head}{{\"value\":\"{}", "A".repeat(60_000)).as_bytes())
        .await
        .unwrap();
    socket
}

/// Together the incomplete messages announce ten times the memory for connections.
#[tokio::test]
async fn incomplete_messages_do_not_lock_other_clients_out() {
    let mut world = World::of(Config {
        memory_bytes: 128 * MIB,
        ..config(&[], "http://127.0.0.1:0")
    })
    .await;
    let address = world.adapter.addresses[0].clone();
    let _in_json = join_all((0..50).map(|_| half_a_put_in_json(&address))).await;
    let _barely_begun = join_all((0..50).map(|_| half_a_put(&address, 0))).await;
    let _stalled = join_all((0..50).map(|_| half_a_put(&address, 60_000))).await;
    let long_key = RangeRequest {
        key: vec![b'k'; 2000].into(),
        ..Default::default()
    };
    world.range(long_key).await.unwrap();
    timeout(PATIENCE, world.put("k", &"v".repeat(MIB)))
        .await
        .unwrap();
}

/// Opens watch streams that send nothing, until one is refused or `most` are open.
async fn idle_streams(client: &Client, most: usize) -> Vec<impl Sized + use<>> {
    let mut watch = WatchClient::new(client.channel.clone());
    let mut open = Vec::new();
    while open.len() < most {
        let Ok(stream) = watch
            .watch(futures::stream::pending::<WatchRequest>())
            .await
        else {
            break;
        };
        open.push(stream);
    }
    open
}

#[tokio::test]
async fn idle_streams_lock_out_no_user_of_a_higher_rank() {
    let world = World::of(Config {
        memory_bytes: 32 * MIB,
        ..config(&[CHEAP_BCRYPT], "http://127.0.0.1:0")
    })
    .await;
    let (root, alice) = connect(&world.adapter).enable_auth().await;
    let mut open = Vec::new();
    for (attacker, victim) in [(None, alice.token.clone()), (alice.token, root.token)] {
        // In the end, a connection gets only the ten streams that it may always have.
        loop {
            let client = Client {
                token: attacker.clone(),
                ..connect(&world.adapter)
            };
            client.put("a/1").await;
            let streams = idle_streams(&client, usize::MAX).await;
            let is_last = streams.len() <= 10;
            open.push(streams);
            if is_last {
                break;
            }
        }
        let victim = Client {
            token: victim,
            ..connect(&world.adapter)
        };
        assert_eq!(victim.put("a/1").await, "");
        let streams = idle_streams(&victim, 30).await;
        assert_eq!((streams.len(), victim.put("a/1").await.as_str()), (30, ""));
    }
}

#[tokio::test]
async fn a_watch_ends_if_its_client_leaves_in_the_middle_of_the_body() {
    let world = World::of(config(&[], "http://127.0.0.1:0")).await;
    let until_streams = async |count| {
        let has_count = async || {
            crate::answers::gauge(&world, "etcd_debugging_mvcc_watch_stream_total").await == count
        };
        eventually(&format!("{count} streams are open"), has_count)
            .await
            .unwrap();
    };
    let mut socket = TcpStream::connect(&world.adapter.addresses[0])
        .await
        .unwrap();
    let request = "POST /v3/watch HTTP/1.1\r\nHost: a\r\nContent-Length: 100\r\n\r\n{}";
    socket.write_all(request.as_bytes()).await.unwrap();
    until_streams(1).await;
    drop(socket);
    until_streams(0).await;
}
