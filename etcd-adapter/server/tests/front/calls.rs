//! Calls that are built by hand, because tonic would not send them as they are: calls with
//! deadlines, and calls with invalid headers.

use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request};
use local_cluster::{PATIENCE, eventually};
use prost::Message;
use proto::etcd::{
    LeaseGrantRequest, PutRequest, RangeRequest, WatchRequest, watch_request::RequestUnion,
};
use proto::v3lockpb::LockRequest;
use proto::v3lockpb::lock_client::LockClient;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::world::{World, bytes, from};

/// The HTTP status, the gRPC status code and the gRPC message.
type Answered = (u16, Option<i32>, String);

/// Sends a call and returns its final status. With `open`, the client does not close its side of
/// the stream.
async fn call(world: &World, request: http::request::Builder, body: &[u8], open: bool) -> Answered {
    let socket = TcpStream::connect(&world.adapter.addresses[0])
        .await
        .unwrap();
    let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    let (answer, mut send) = client
        .send_request(request.body(()).unwrap(), false)
        .unwrap();
    send.send_data(Bytes::copy_from_slice(body), !open).unwrap();
    let ended = async {
        let (head, mut body) = answer.await.unwrap().into_parts();
        while let Some(data) = body.data().await {
            let taken = data.unwrap().len();
            body.flow_control().release_capacity(taken).unwrap();
        }
        (head, body.trailers().await.unwrap().unwrap_or_default())
    };
    let (head, trailers) = timeout(PATIENCE, ended).await.expect("the call must end");
    let header = |name: &str| {
        trailers
            .get(name)
            .or(head.headers.get(name))
            .map(|value| value.to_str().unwrap().to_owned())
    };
    let code = header("grpc-status").map(|code| code.parse().unwrap());
    (
        head.status.as_u16(),
        code,
        header("grpc-message")
            .unwrap_or_default()
            .replace("%20", " ")
            .replace("%22", "\""),
    )
}

fn post(path: &str) -> http::request::Builder {
    let request = Request::post(format!("http://adapter{path}"));
    request
        .header("content-type", "application/grpc")
        .header("te", "trailers")
}

fn enveloped(message: &impl Message) -> Vec<u8> {
    let message = message.encode_to_vec();
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
}

#[tokio::test]
async fn an_expired_call_is_not_started() {
    let mut world = World::new().await;
    let put = enveloped(&PutRequest {
        key: bytes("k"),
        value: bytes("1"),
        ..Default::default()
    });
    let (http, code, _) = call(
        &world,
        post("/etcdserverpb.KV/Put").header("grpc-timeout", "1n"),
        &put,
        false,
    )
    .await;
    assert_eq!((http, code), (200, Some(4)));
    assert_eq!(
        world
            .range(RangeRequest {
                key: bytes("k"),
                ..Default::default()
            })
            .await
            .unwrap()
            .count,
        0
    );
}

#[tokio::test]
async fn lock_and_watch_calls_end_at_their_deadline() {
    let mut world = World::new().await;
    let mut lock = LockClient::new(world.channel.clone());
    for id in [1, 2] {
        world
            .lease
            .lease_grant(LeaseGrantRequest { id, ttl: 600 })
            .await
            .unwrap();
    }
    lock.lock(LockRequest {
        name: bytes("name"),
        lease: 1,
    })
    .await
    .unwrap();
    let began = Instant::now();
    let second = enveloped(&LockRequest {
        name: bytes("name"),
        lease: 2,
    });
    let ended = call(
        &world,
        post("/v3lockpb.Lock/Lock").header("grpc-timeout", "300m"),
        &second,
        false,
    )
    .await;
    assert_eq!((ended.0, ended.1), (200, Some(4)));
    let watch = enveloped(&WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(from("k", 0))),
    });
    let ended = call(
        &world,
        post("/etcdserverpb.Watch/Watch").header("grpc-timeout", "300m"),
        &watch,
        true,
    )
    .await;
    assert_eq!((ended.0, ended.1), (200, Some(4)));
    #[expect(
        clippy::disallowed_methods,
        reason = "a slow machine cannot break a lower bound"
    )]
    let took = began.elapsed();
    assert!(took >= Duration::from_millis(600));
    // The lock call that timed out must leave the lock's queue, so its key must disappear.
    let left = RangeRequest {
        key: bytes("name/"),
        range_end: bytes("name0"),
        count_only: true,
        ..Default::default()
    };
    let has_left = async || world.range(left.clone()).await.unwrap().count == 1;
    eventually("the contender's key is deleted", has_left)
        .await
        .unwrap();
}

#[tokio::test]
async fn srv_1_calls_that_break_a_rule_are_refused_as_etcd_does() {
    let world = World::new().await;
    let range = enveloped(&RangeRequest {
        key: bytes("k"),
        ..Default::default()
    });
    let path = "/etcdserverpb.KV/Range";
    let ask = async |request, body: &[u8]| call(&world, request, body, false).await;
    assert_eq!(ask(post(path).method(Method::GET), &range).await.0, 405);
    let other =
        Request::post(format!("http://adapter{path}")).header("content-type", "application/grpcx");
    assert_eq!(ask(other, &range).await.0, 415);
    let json =
        Request::post(format!("http://adapter{path}")).header("content-type", "application/json");
    assert_eq!(
        ask(json, b"{}").await,
        (
            415,
            Some(3),
            r#"invalid gRPC request content-type "application/json""#.into()
        )
    );
    assert_eq!(
        ask(post(path).header("grpc-timeout", "soon"), &range)
            .await
            .0,
        400
    );
    assert_eq!(ask(post(path).header("x-bin", "?"), &range).await.0, 400);
    assert_eq!(
        ask(post(path).header("x", "y".repeat(80 << 10)), &range).await,
        (200, Some(0), String::new())
    );
    let unknown = ask(post("/etcdserverpb.KV/Rename"), &range).await;
    assert_eq!(
        unknown,
        (
            200,
            Some(12),
            "unknown method Rename for service etcdserverpb.KV".into()
        )
    );
    assert_eq!(
        ask(post("/Range"), &range).await,
        (200, Some(12), r#"malformed method name: "/Range""#.into())
    );
    for path in [path, "/v3lockpb.Lock/Lock"] {
        assert_eq!(
            ask(post(path), b"").await,
            (200, Some(2), "EOF".into()),
            "{path}"
        );
    }
    assert_eq!(
        ask(post(path), &range[..6]).await,
        (200, Some(2), "unexpected EOF".into())
    );
}
