//! A client that floods its watch stream with progress requests.

use std::future::poll_fn;

use bytes::{Buf, Bytes, BytesMut};
use local_cluster::PATIENCE;
use prost::Message;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{WatchProgressRequest, WatchRequest, WatchResponse};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::world::{World, from};

fn enveloped(union: RequestUnion) -> Vec<u8> {
    let message = WatchRequest {
        request_union: Some(union),
    }
    .encode_to_vec();
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
}

/// The responses on a stream, message by message.
struct Responses {
    stream: h2::RecvStream,
    read: BytesMut,
}

impl Responses {
    async fn next(&mut self) -> WatchResponse {
        loop {
            if let [_, length @ ..] = &self.read[..]
                && let Some(length) = length
                    .first_chunk()
                    .map(|length| u32::from_be_bytes(*length) as usize)
                && self.read.len() >= 5 + length
            {
                self.read.advance(5);
                return WatchResponse::decode(self.read.split_to(length)).unwrap();
            }
            let more = timeout(PATIENCE, self.stream.data())
                .await
                .expect("more")
                .unwrap()
                .unwrap();
            self.stream
                .flow_control()
                .release_capacity(more.len())
                .unwrap();
            self.read.extend_from_slice(&more);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn w_15_events_arrive_while_requests_for_progress_never_end() {
    let mut world = World::new().await;
    let socket = TcpStream::connect(&world.adapter.addresses[0])
        .await
        .unwrap();
    let (mut client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    let request = http::Request::post("http://adapter/etcdserverpb.Watch/Watch");
    let request = request
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())
        .unwrap();
    let (answer, mut send) = client.send_request(request, false).unwrap();
    send.send_data(
        enveloped(RequestUnion::CreateRequest(from("k", 0))).into(),
        false,
    )
    .unwrap();
    let mut responses = Responses {
        stream: answer.await.unwrap().into_body(),
        read: BytesMut::new(),
    };
    assert!(responses.next().await.created);

    // Send progress requests as fast as flow control permits.
    let flood =
        Bytes::from(enveloped(RequestUnion::ProgressRequest(WatchProgressRequest {})).repeat(2000));
    tokio::spawn(async move {
        loop {
            let mut rest = flood.clone();
            while !rest.is_empty() {
                send.reserve_capacity(rest.len());
                let Some(Ok(capacity)) = poll_fn(|context| send.poll_capacity(context)).await
                else {
                    return;
                };
                send.send_data(rest.split_to(capacity.min(rest.len())), false)
                    .unwrap();
            }
        }
    });
    let mut covered = 0;
    let mut progress_count = 0u64;
    let mut events = 0;
    let deadline = Instant::now() + PATIENCE;
    while progress_count < 10_000 || events < 20 {
        let revision = world.put("k", "1").await;
        loop {
            assert!(
                Instant::now() < deadline,
                "only {events} events beside {progress_count} progress responses"
            );
            let response = responses.next().await;
            let header = response.header.unwrap().revision;
            assert!(header >= covered, "progress went back");
            match response.events.first() {
                None => {
                    assert_eq!(response.watch_id, -1);
                    (covered, progress_count) = (header, progress_count + 1);
                }
                Some(event) => {
                    let at = event.kv.as_ref().unwrap().mod_revision;
                    assert!(at > covered, "{at} came after the progress to {covered}");
                    if at == revision {
                        break;
                    }
                }
            }
        }
        events += 1;
    }
}
