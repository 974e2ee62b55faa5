//! The JSON gateway gives the same answers as were recorded from etcd, and the requests of Patroni
//! and APISIX work.

mod client;
mod clients;
mod recorded;

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use proto::etcd::{LeaseGrantRequest, RangeRequest};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::world::{World, bytes};
use client::Client;
use local_cluster::{PATIENCE, eventually};

/// The gateway refuses each of these requests before its last chunk has arrived. The connection
/// must still serve the next request.
#[tokio::test]
async fn gw_3_a_connection_outlives_a_request_that_is_refused_early() {
    let world = World::new().await;
    let mut socket = TcpStream::connect(&world.adapter.addresses[0])
        .await
        .unwrap();
    for path in ["/v3/kv/range", "/v3/unknown", "/v3/kv/range"] {
        let head =
            format!("POST {path} HTTP/1.1\r\nHost: adapter\r\nTransfer-Encoding: chunked\r\n\r\n");
        socket
            .write_all(format!("{head}2\r\n[]\r\n").as_bytes())
            .await
            .unwrap();
        let mut response = Vec::new();
        while !response.contains(&b'}') {
            let read = timeout(PATIENCE, socket.read_buf(&mut response))
                .await
                .unwrap();
            assert!(
                read.is_ok_and(|bytes| bytes > 0),
                "the connection was closed before {path}"
            );
        }
        #[expect(
            clippy::disallowed_methods,
            reason = "gives a faulty gateway the time to close the connection"
        )]
        tokio::time::sleep(Duration::from_millis(50)).await;
        socket.write_all(b"0\r\n\r\n").await.unwrap();
    }
}

#[tokio::test]
async fn gw_4_a_watch_gets_one_line_per_response() {
    let mut world = World::new().await;
    world.put("a", "1").await;
    let body = r#"{"create_request":{"key":"YQ==","start_revision":"1"}} {"createRequest":{"key":"Yg=="}}"#;
    let mut lines = Client::of(&world).await.open("/v3/watch", body).await;
    assert_eq!(lines.next().await["result"]["created"], true);
    let mut next = lines.next().await;
    if next["result"]["created"] == true {
        next = lines.next().await;
    } else {
        assert_eq!(lines.next().await["result"]["watch_id"], "1");
    }
    assert_eq!(next["result"]["events"][0]["kv"]["value"], "MQ==");
    world.put("b", "2").await;
    assert_eq!(
        lines.next().await["result"]["events"][0]["kv"]["key"],
        "Yg=="
    );
    // A value so large that the response needs several chunks.
    world.put("b", &"x".repeat(1 << 20)).await;
    let value = lines.next().await["result"]["events"][0]["kv"]["value"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(value, STANDARD.encode("x".repeat(1 << 20)));
}

/// A client may wait for the answer to one request before it sends the next request.
#[tokio::test]
async fn gw_4_requests_and_responses_of_a_stream_may_alternate() {
    let mut world = World::new().await;
    world
        .lease
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 600 })
        .await
        .unwrap();
    let mut socket = TcpStream::connect(&world.adapter.addresses[0])
        .await
        .unwrap();
    let head = "POST /v3/lease/keepalive HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
    socket.write_all(head.as_bytes()).await.unwrap();
    let mut read = String::new();
    for count in 1..=3 {
        socket.write_all(b"8\r\n{\"ID\":7}\r\n").await.unwrap();
        while read.matches(r#""ID":"7","TTL":"600"}}"#).count() < count {
            let mut piece = [0; 1000];
            let length = timeout(PATIENCE, socket.read(&mut piece))
                .await
                .expect("an answer")
                .unwrap();
            read += std::str::from_utf8(&piece[..length]).unwrap();
        }
    }
    socket.write_all(b"0\r\n\r\n").await.unwrap();
    while !read.ends_with("\r\n0\r\n\r\n") {
        let mut piece = [0; 1000];
        let length = timeout(PATIENCE, socket.read(&mut piece))
            .await
            .expect("the end")
            .unwrap();
        read += std::str::from_utf8(&piece[..length]).unwrap();
    }
}

#[tokio::test]
async fn gw_5_a_lock_waiter_may_time_out_or_leave() {
    let mut world = World::new().await;
    for id in [1, 2] {
        world
            .lease
            .lease_grant(LeaseGrantRequest { id, ttl: 600 })
            .await
            .unwrap();
    }
    let mut client = Client::of(&world).await;
    assert_eq!(
        client
            .ask("/v3/lock/lock", r#"{"name":"bG9jaw==","lease":1}"#)
            .await
            .0,
        200
    );
    let second = r#"{"name":"bG9jaw==","lease":2}"#;
    let late = client
        .ask_with(&[("grpc-timeout", "100m")], "/v3/lock/lock", second)
        .await;
    assert_eq!(
        late,
        (
            504,
            json!({"code": 4, "message": "context deadline exceeded"})
        )
    );
    let mut leaves = Client::of(&world).await;
    assert!(
        timeout(
            Duration::from_millis(100),
            leaves.ask("/v3/lock/lock", second)
        )
        .await
        .is_err()
    );
    drop(leaves);
    let contenders = RangeRequest {
        key: bytes("lock/"),
        range_end: bytes("lock0"),
        ..Default::default()
    };
    let alone = async || world.range(contenders.clone()).await.unwrap().count == 1;
    eventually("both waiters leave the queue", alone)
        .await
        .unwrap();
}

#[tokio::test]
async fn gw_6_unlisted_origins_and_hosts_are_refused() {
    let world = World::with(&[
        "--cors=http://a.example:80",
        "--host-whitelist=good.example",
    ])
    .await;
    let mut client = Client::of(&world).await;
    let range = r#"{"key":"YQ=="}"#;
    let mut ask = async |host: &'static str, origin: &'static str| {
        let headers = [("host", host), ("origin", origin)];
        let response = client.send(&headers, "/v3/kv/range", range).await;
        let allowed = response
            .headers()
            .get("access-control-allow-origin")
            .map(|it| it.to_str().unwrap().to_owned());
        client::read(response).await;
        allowed
    };
    assert_eq!(
        ask("good.example:2379", "http://a.example:80")
            .await
            .as_deref(),
        Some("http://a.example:80")
    );
    assert_eq!(ask("good.example", "http://b.example:80").await, None);
    assert_eq!(
        client
            .ask_with(&[("host", "evil.example")], "/v3/kv/range", range)
            .await
            .0,
        421
    );
    assert_eq!(
        client
            .ask_with(&[("host", "evil.example")], "/health", "")
            .await
            .0,
        421
    );

    let without = World::with(&["--enable-grpc-gateway=false"]).await;
    assert_eq!(
        Client::of(&without)
            .await
            .ask("/v3/kv/range", range)
            .await
            .0,
        404
    );
}

/// The gateway must read all of an oversized request before it refuses the request. Clients send
/// the whole request before they read the answer, so they would miss the refusal if the gateway
/// stopped reading.
#[tokio::test]
async fn gw_3_requests_above_the_limit_are_refused() {
    let world = World::new().await;
    let mut client = Client::of(&world).await;
    let mut put = async |bytes: usize| {
        let body =
            json!({ "key": "YQ==", "value": STANDARD.encode(vec![b'x'; bytes]) }).to_string();
        let (status, answer) = client.ask("/v3/kv/put", &body).await;
        (
            status,
            answer["message"].as_str().unwrap_or_default().to_owned(),
        )
    };
    assert_eq!(put(1_500_000).await, (200, String::new()));
    assert_eq!(
        put(1_600_000).await,
        (400, "etcdserver: request is too large".into())
    );
    // The numbers in the message match etcd's, too.
    let larger = "grpc: received message larger than max (2100008 vs. 2097152)";
    assert_eq!(put(2_100_000).await, (429, larger.into()));
    let (status, message) = put(8_000_000).await;
    assert!(
        status == 429 && message.starts_with("grpc: received message larger than max ("),
        "{status} {message}"
    );
    let (_, found) = client.ask("/v3/kv/range", r#"{"key":"YQ=="}"#).await;
    assert_eq!(found["kvs"][0]["value"].as_str().unwrap().len(), 2_000_000);
}

#[tokio::test]
async fn gw_4_a_stream_fails_if_one_of_its_requests_is_refused() {
    let world = World::new().await;
    let body =
        json!({ "create_request": { "key": STANDARD.encode(vec![b'x'; 8_000_000]) } }).to_string();
    let mut client = Client::of(&world).await;
    let (status, answer) = timeout(PATIENCE, client.ask("/v3/watch", &body))
        .await
        .expect("an answer");
    assert!(
        status == 429
            && answer
                .to_string()
                .contains("received message larger than max"),
        "{status} {answer}"
    );
}

#[tokio::test]
async fn gw_1_json_is_served_over_http2_as_well() {
    let world = World::new().await;
    let socket = TcpStream::connect(&world.adapter.addresses[0])
        .await
        .unwrap();
    let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    let request =
        http::Request::post("http://adapter/v3/kv/put").header("content-type", "application/json");
    let (answer, mut send) = client
        .send_request(request.body(()).unwrap(), false)
        .unwrap();
    // The body is larger than an HTTP/2 flow-control window.
    let body = json!({ "key": "YQ==", "value": STANDARD.encode(vec![b'x'; 500_000]) }).to_string();
    send.send_data(body.into(), true).unwrap();
    let mut answer = answer.await.unwrap();
    assert_eq!(answer.status(), 200);
    let text = answer.body_mut().data().await.unwrap().unwrap();
    assert_eq!(
        serde_json::from_slice::<serde_json::Value>(&text).unwrap()["header"]["revision"],
        "2"
    );
}
