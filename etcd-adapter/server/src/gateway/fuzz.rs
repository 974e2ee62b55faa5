//! Input for fuzzers of the gateway's requests. Not part of the adapter: only tests and the fuzz
//! target use it.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use etcd_memory::RequestCharge;
use http_body::Body;
use http_body_util::StreamBody;
use proto::schema::METHODS;
use tonic::Status;

use super::requests::TranslatedRequests;
use super::to_json::JsonWriter;

/// Limit for messages, in bytes. Small, so that the fuzzer also generates bodies that exceed it.
const MESSAGE_BYTES_MAX: usize = 500;

/// Seed inputs: request bodies, each preceded by the index of its method.
pub fn corpus() -> Vec<Vec<u8>> {
    let bodies = [
        (
            "KV/Range",
            r#"{"key":"YQ==","rangeEnd":"Yg","limit":"5","sort_order":"DESCEND","keys_only":true,"x":[{}]}"#,
        ),
        (
            "KV/Txn",
            r#"{"compare":[{"key":"YQ==","target":"MOD","mod_revision":7e2}],"success":[{"request_put":{"lease":-1}}]}"#,
        ),
        (
            "Watch/Watch",
            r#"{"create_request":{"key":"AA==","filters":["NOPUT",1]}} {"progress_request":{}}"#,
        ),
        (
            "Cluster/MemberAdd",
            r#"{"peerURLs":["http://\u00e4:1","b\\\""],"isLearner":false}"#,
        ),
        (
            "Auth/UserAdd",
            r#"{"name":"root","options":{"no_password":null}}"#,
        ),
    ];
    let number = |name: &str| {
        METHODS
            .iter()
            .position(|method| method.path.ends_with(name))
            .unwrap_or_default() as u8
    };
    bodies
        .iter()
        .map(|(name, body)| [&[number(name)], body.as_bytes()].concat())
        .collect()
}

/// The first byte of `input` selects the method, and the rest is the request body. Parses the body
/// in small chunks, and returns a word for the outcome. Panics if a parsed message changes when it
/// is written as JSON and parsed again.
pub fn request(input: &[u8]) -> &'static str {
    let Some((number, text)) = input.split_first() else {
        return "empty";
    };
    let method = &METHODS[usize::from(*number) % METHODS.len()];
    let pieces = text
        .chunks(7)
        .map(|piece| Ok::<_, Status>(http_body::Frame::data(Bytes::copy_from_slice(piece))));
    let body = StreamBody::new(futures::stream::iter(pieces.collect::<Vec<_>>()));
    let mut messages = pin!(TranslatedRequests::new(
        body,
        None,
        method,
        MESSAGE_BYTES_MAX,
        RequestCharge::of(&http::Extensions::new())
    ));
    let mut context = Context::from_waker(Waker::noop());
    let mut end = "nothing";
    while let Poll::Ready(Some(frame)) = messages.as_mut().poll_frame(&mut context) {
        let Ok(message) = frame.map(|frame| frame.into_data().unwrap_or_default()) else {
            return "refused";
        };
        if message.is_empty() {
            continue;
        }
        let mut json = Vec::new();
        let mut writer = JsonWriter::new(method.request, message.slice(5..));
        assert!(
            writer
                .write(&mut json, usize::MAX)
                .expect("a parsed message is well-formed"),
            "{json:?}"
        );
        let mut again = Vec::new();
        super::from_json::write(method.request, &json, &mut again)
            .expect("the written JSON can be parsed");
        assert_eq!(again, message[5..]);
        end = "understood";
    }
    end
}
