//! Tests of the answer memory (the budget for responses), with clients that request large responses
//! and do not read them.

use etcd_server::auth::Credentials;
use etcd_server::config::Config;
use h2::client::SendRequest;
use local_cluster::{PATIENCE, eventually};
use prost::Message;
use proto::etcd::kv_client::KvClient;
use proto::etcd::range_request::{SortOrder, SortTarget};
use proto::etcd::request_op::Request;
use proto::etcd::{
    LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    TxnRequest,
};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::world::{World, bytes, config};

const MIB: usize = 1 << 20;
/// The metric of the answer memory in use.
const ANSWERS: &str = "adapter_memory_bytes{part=\"answers\"}";
/// Bytes of all values under `big/`.
const BIG: usize = 8 * MIB;

/// Starts an adapter with `answer_bytes` of answer memory. Its total memory budget is twice that,
/// because answers may use half of the total.
async fn world(answer_bytes: usize) -> World {
    world_of(Config {
        memory_bytes: 2 * answer_bytes,
        ..config(&[], "http://127.0.0.1:0")
    })
    .await
}

async fn world_of(config: Config) -> World {
    let mut world = World::of(config).await;
    for number in 0..BIG / MIB {
        world.put(&format!("big/{number}"), &"x".repeat(MIB)).await;
    }
    world.put("small", "1").await;
    world
}

fn everything() -> RangeRequest {
    RangeRequest {
        key: bytes("big/"),
        range_end: bytes("big0"),
        ..Default::default()
    }
}

pub async fn gauge(world: &World, name: &str) -> usize {
    let page = crate::transport::ask_http1(&world.adapter.addresses[0], "/metrics").await;
    let line = page
        .lines()
        .find(|line| line.starts_with(&format!("{name} ")))
        .unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

/// Returns once this metric is above zero.
async fn until_nonzero(world: &World, name: &str) {
    eventually(&format!("{name} rises"), async || {
        gauge(world, name).await > 0
    })
    .await
    .unwrap();
}

async fn until_released(world: &World) {
    eventually("the answer memory is released", async || {
        gauge(world, ANSWERS).await == 0
    })
    .await
    .unwrap();
}

/// A call whose answer the client does not read. The call stays open until this value is dropped.
type Unread = Box<dyn std::any::Any + Send>;

/// Like `ask_and_do_not_read`, over the JSON gateway. The client reads at most the beginning of the
/// answer.
async fn ask_in_json_and_do_not_read(address: &str) -> Unread {
    let mut socket = TcpStream::connect(address).await.unwrap();
    let body = r#"{"key":"YmlnLw==","range_end":"YmlnMA=="}"#;
    let length = body.len();
    let request =
        format!("POST /v3/kv/range HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n{body}");
    socket.write_all(request.as_bytes()).await.unwrap();
    Box::new(socket)
}

/// Requests all keys under `big/`. With `ignores_socket`, the client grants large flow-control
/// windows but never reads the socket. Otherwise, the client reads the socket but never extends its
/// windows.
async fn ask_and_do_not_read(address: &str, ignores_socket: bool) -> Unread {
    let socket = TcpStream::connect(address).await.unwrap();
    let mut builder = h2::client::Builder::new();
    if !ignores_socket {
        return ask(builder, socket).await;
    }
    builder
        .initial_window_size(1 << 30)
        .initial_connection_window_size(1 << 30);
    let (silence, silent) = tokio::io::duplex(1);
    Box::new((silent, ask(builder, tokio::io::join(silence, socket)).await))
}

async fn ask(
    builder: h2::client::Builder,
    io: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Unread {
    let (mut client, connection): (SendRequest<bytes::Bytes>, _) =
        builder.handshake(io).await.unwrap();
    let request = http::Request::post("http://adapter/etcdserverpb.KV/Range");
    let request = request
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .unwrap();
    let (answer, mut send) = client.send_request(request, false).unwrap();
    let message = everything().encode_to_vec();
    let envelope = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
    send.send_data(envelope.into(), true).unwrap();
    let mut reading = JoinSet::new();
    reading.spawn(connection);
    Box::new((client, answer, send, reading))
}

#[tokio::test]
async fn unread_answers_are_bounded_in_memory_and_time() {
    const BUDGET: usize = 64 * MIB;
    let mut config = Config {
        memory_bytes: 2 * BUDGET,
        ..config(&[], "http://127.0.0.1:0")
    };
    // This sets the request timeout, which must not end the reader's wait on a busy machine.
    config.limits.election_timeout = PATIENCE / 2;
    let mut world = world_of(config).await;
    let address = world.adapter.addresses[0].clone();
    let mut unread = Vec::new();
    for number in 0..7 {
        unread.push(match number % 3 {
            0 => ask_in_json_and_do_not_read(&address).await,
            kind => ask_and_do_not_read(&address, kind == 1).await,
        });
    }
    until_nonzero(&world, "adapter_answers_waiting").await;
    let mut kv = world.kv.clone();
    let reader = tokio::spawn(async move {
        kv.range(everything())
            .await
            .map(tonic::Response::into_inner)
    });
    let mut most = 0;
    let mut gets = 0;
    eventually("the reader is answered", async || {
        most = most.max(gauge(&world, ANSWERS).await);
        let small = world
            .range(RangeRequest {
                key: bytes("small"),
                ..Default::default()
            })
            .await
            .unwrap();
        gets += 1;
        assert_eq!(small.count, 1);
        reader.is_finished()
    })
    .await
    .unwrap();
    assert!((2 * BIG..=BUDGET).contains(&most), "{most}");
    assert!(
        gets >= 3,
        "small answers waited behind the large ones: only {gets} arrived meanwhile"
    );
    // The reader is answered, although the clients ahead of it read nothing.
    assert_eq!(reader.await.unwrap().unwrap().kvs.len(), BIG / MIB);
    assert!(gauge(&world, "adapter_answers_lost_total").await > 0);
    drop(unread);
    until_released(&world).await;
}

#[tokio::test]
async fn sorting_by_value_stays_within_the_budget() {
    let world = world(2 * BIG + 4 * MIB).await;
    let address = world.adapter.addresses[0].clone();
    let unread = ask_and_do_not_read(&address, false).await;
    until_nonzero(&world, ANSWERS).await;
    let mut kv = world.kv.clone();
    let sort_target = SortTarget::Value.into();
    let first = RangeRequest {
        limit: 1,
        sort_target,
        sort_order: SortOrder::Descend.into(),
        ..everything()
    };
    let reader =
        tokio::spawn(async move { kv.range(first).await.map(tonic::Response::into_inner) });
    until_nonzero(&world, "adapter_answers_waiting").await;
    assert!(!reader.is_finished(), "the range did not wait for memory");
    drop(unread);
    assert_eq!(reader.await.unwrap().unwrap().kvs.len(), 1);
}

#[tokio::test]
async fn the_keys_of_a_lease_are_listed_within_the_budget() {
    const KEYS: usize = 4;
    let mut world = world(2 * BIG + 4 * MIB).await;
    world
        .lease
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 600 })
        .await
        .unwrap();
    for number in 0..KEYS {
        let key = bytes(&format!("leased/{number}/{}", "x".repeat(MIB)));
        world
            .kv
            .put(PutRequest {
                key,
                lease: 7,
                ..Default::default()
            })
            .await
            .unwrap();
    }
    let address = world.adapter.addresses[0].clone();
    let unread = ask_and_do_not_read(&address, false).await;
    until_nonzero(&world, ANSWERS).await;
    let mut lease = world.lease.clone().max_decoding_message_size(usize::MAX);
    let ask = LeaseTimeToLiveRequest { id: 7, keys: true };
    let asked = tokio::spawn(async move {
        lease
            .lease_time_to_live(ask)
            .await
            .map(tonic::Response::into_inner)
    });
    until_nonzero(&world, "adapter_answers_waiting").await;
    assert!(
        !asked.is_finished(),
        "the list of keys did not wait for memory"
    );
    drop(unread);
    assert_eq!(asked.await.unwrap().unwrap().keys.len(), KEYS);
}

/// The list must count towards the answer memory, because a client may grant millions of leases,
/// and ask for their list again and again.
#[tokio::test]
async fn the_list_of_all_leases_takes_memory_of_the_budget() {
    const LEASES: i64 = 2500;
    let world = World::new().await;
    let shared = &world.adapter.shared;
    let client = Credentials::default();
    // The list is sorted by expiry. Give higher IDs shorter TTLs, so that this order is the reverse
    // of the IDs.
    let grants = (1..=LEASES).map(|id| shared.grant(&client, id, 100_000 - 10 * id));
    for granted in futures::future::join_all(grants).await {
        granted.unwrap();
    }
    let list = shared.all_leases(&client).await.unwrap();
    assert!(
        list.message
            .leases
            .iter()
            .map(|lease| lease.id)
            .eq((1..=LEASES).rev())
    );
    assert!(
        shared.memory.answers.held() > 0,
        "the list is not counted in the answer memory"
    );
    drop(list);
    assert_eq!(shared.memory.answers.held(), 0);
}

/// Reads all keys under `big/` with a streamed range, and returns the encoded size of the result in
/// bytes.
async fn stream(mut kv: KvClient<Channel>) -> Result<usize, Status> {
    let mut pieces = kv.range_stream(everything()).await?.into_inner();
    let mut all = RangeResponse::default();
    while let Some(piece) = pieces.message().await? {
        all.kvs.extend(piece.range_response.unwrap_or_default().kvs);
    }
    Ok(all.encoded_len())
}

#[tokio::test]
async fn answers_as_large_as_the_budget_are_sent_one_at_a_time() {
    let world = world(BIG).await;
    let ask = |piecewise: bool| {
        let mut kv = world.kv.clone();
        async move {
            if piecewise {
                stream(kv).await
            } else {
                kv.range(everything())
                    .await
                    .map(|answer| answer.into_inner().encoded_len())
            }
        }
    };
    let answers = futures::future::join_all([false, true, false, true].map(ask)).await;
    for answer in answers {
        assert!(answer.unwrap() > BIG);
    }
    until_released(&world).await;
}

/// A small request may ask for more data than fits in memory. If such a request killed the adapter,
/// the adapter would die again and again, because clients retry the request.
#[tokio::test]
async fn an_answer_above_the_budget_is_refused_or_streamed() {
    let mut world = world(BIG / 4).await;
    let range = RangeRequest {
        key: bytes("big/0"),
        ..Default::default()
    };
    let ranges = vec![
        RequestOp {
            request: Some(Request::RequestRange(range))
        };
        100
    ];
    let txn = TxnRequest {
        success: ranges,
        ..Default::default()
    };
    for refused in [
        world.kv.txn(txn).await.map(drop),
        world.kv.range(everything()).await.map(drop),
    ] {
        let refused = refused.unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted);
        assert!(
            refused
                .message()
                .starts_with("grpc: trying to send message larger than max ("),
            "{refused}"
        );
    }
    assert!(stream(world.kv.clone()).await.unwrap() > BIG);
    until_released(&world).await;
}
