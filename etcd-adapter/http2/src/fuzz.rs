//! Input for fuzzers of a connection, and an echo service simple enough that every response is
//! known. Not part of the adapter: only tests and the fuzz target use it.

pub mod frame;
pub mod hpack;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use etcd_memory::{ConnectionAccount, MemoryPool};
use futures::future::BoxFuture;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response};
use http_body_util::Full;
use tokio::sync::Notify;
use tonic::Status;
use tonic::body::Body;

use self::frame::{Http2ErrorCode, flag, kind};
use super::session::{Http2Session, REPLY_BYTES_MAX};
use super::{RequestBody, RequestHandler, UnaryResponse};

/// Most concurrent streams in a fuzzed session.
const STREAMS_MAX: usize = 8;
/// Length of a page (a non-gRPC response) in bytes. About the size of `/metrics`.
pub const PAGE_BYTES: usize = 57_000;
/// Memory for all connections in bytes, unless a test sets another value.
pub const MEMORY_BYTES: usize = 256 << 20;
/// Longest response of `/Large` in bytes. Larger than the default flow-control windows, so it
/// cannot be sent at once.
const LARGE_MAX: usize = 4 << 20;

/// Answers each call with its request. A few special paths behave differently.
#[derive(Clone, Default)]
pub struct EchoHandler(Arc<Counts>);

#[derive(Default)]
struct Counts {
    begun: AtomicUsize,
    ended: AtomicUsize,
    release: Notify,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Call {
    Echo,
    /// The request holds a length, and the response consists of that many zero bytes.
    Large,
    Fail,
    /// Answers once the test releases it.
    Hold,
}

impl EchoHandler {
    /// Number of unary calls that are neither answered nor cancelled.
    pub fn in_flight(&self) -> usize {
        self.0.begun.load(Ordering::Relaxed) - self.0.ended.load(Ordering::Relaxed)
    }

    pub fn begun(&self) -> usize {
        self.0.begun.load(Ordering::Relaxed)
    }

    pub fn release(&self) {
        self.0.release.notify_waiters();
    }
}

impl RequestHandler for EchoHandler {
    type Call = Call;

    fn unary(&self, request: &Request<()>) -> Option<Call> {
        match request.uri().path() {
            "/Echo" => Some(Call::Echo),
            "/Large" => Some(Call::Large),
            "/Fail" => Some(Call::Fail),
            "/Hold" => Some(Call::Hold),
            _ => None,
        }
    }

    fn message_bytes_max(&self) -> usize {
        8 << 20
    }

    fn answer(
        &self,
        call: Call,
        message: Bytes,
    ) -> BoxFuture<'static, Result<UnaryResponse, Status>> {
        let counts = self.0.clone();
        Box::pin(async move {
            counts.begun.fetch_add(1, Ordering::Relaxed);
            let _ended = Ended(counts.clone());
            match call {
                Call::Echo => Ok(enveloped(&message).into()),
                Call::Large => {
                    let length = frame::number(&message).unwrap_or_default() as usize;
                    Ok(enveloped(&vec![0; length.min(LARGE_MAX)]).into())
                }
                Call::Fail => Err(Status::not_found("100% \"lost\"")),
                Call::Hold => {
                    counts.release.notified().await;
                    Ok(enveloped(&message).into())
                }
            }
        })
    }

    /// Answers `/Page` with a page at once, without waiting for the end of the request. For any
    /// other path, echoes the request body piece by piece.
    fn serve(&self, request: Request<RequestBody>) -> BoxFuture<'static, Response<Body>> {
        Box::pin(async move {
            if request.uri().path() == "/Page" {
                return Response::new(Body::new(Full::from(vec![b'x'; PAGE_BYTES])));
            }
            let mut response = Response::new(Body::new(request.into_body()));
            response
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
            response
        })
    }
}

struct Ended(Arc<Counts>);

impl Drop for Ended {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::Relaxed);
    }
}

/// A message with gRPC's length prefix.
pub fn enveloped(message: &[u8]) -> Bytes {
    [&[0][..], &(message.len() as u32).to_be_bytes(), message]
        .concat()
        .into()
}

/// Runs a session on arbitrary bytes after the preface. The first byte sets the size of the pieces
/// in which the rest arrives, and whether the client ever reads. Returns a label for the outcome,
/// for the statistics of the fuzz test.
pub fn session(data: &[u8]) -> &'static str {
    let Some((how, bytes)) = data.split_first() else {
        return "nothing";
    };
    let reads = how & 1 == 0;
    let step = 1 + usize::from(how >> 1) * 17;
    let echo = EchoHandler::default();
    let mut session = Http2Session::new(
        echo.clone(),
        Some(STREAMS_MAX as u32),
        Duration::ZERO,
        account(MEMORY_BYTES),
    );
    session.register(Waker::noop());
    let mut begin = 0;
    let mut end = 0;
    while end < bytes.len() && !session.is_finished() && !session.must_stop_reading() {
        end = bytes.len().min(end + step);
        loop {
            session.begin_round();
            let consumed = session.receive(&bytes[begin..end]);
            assert!(
                consumed <= end - begin,
                "the session consumed more bytes than it received"
            );
            begin += consumed;
            if !session.is_time_up() {
                break;
            }
        }
        // This loop always ends, because polling one of `EchoHandler`'s calls never wakes another
        // call.
        while session.run() && !session.is_output_full() {
            session.begin_round();
        }
        check_counts(&mut session);
        // The output can exceed its limit only by the replies to one piece of input and by one
        // response. The bound allows two bytes of replies for each byte of input, and two full
        // frames for the response.
        let most = REPLY_BYTES_MAX + 2 * (end - begin + step) + 2 * frame::PAYLOAD_MAX;
        assert!(session.out.len() <= most, "the output exceeds its limit");
        assert!(echo.in_flight() <= STREAMS_MAX, "more calls than streams");
        assert!(
            end - begin <= frame::HEADER_BYTES + frame::PAYLOAD_MAX + step,
            "the unconsumed input exceeds its limit"
        );
        if reads {
            check_frames(&session.out);
            session.out.clear();
        }
    }
    match () {
        () if session.is_finished() => "an error",
        () if session.is_output_full() => "full",
        () if echo.begun() > 0 => "calls",
        () => "silence",
    }
}

/// The memory account of a connection that has this much memory to itself.
pub fn account(bytes_max: usize) -> ConnectionAccount {
    ConnectionAccount::new(MemoryPool::new(bytes_max))
}

/// Asserts that each byte counter of a session equals the sum over its streams.
pub fn check_counts<A: RequestHandler>(session: &mut Http2Session<A>) {
    let mut request_bytes = 0;
    let mut admitted_bytes = 0;
    let mut bodies = 0;
    let mut unsent = 0;
    let mut parked = 0;
    for (_, stream) in session.streams.iter() {
        request_bytes += stream.request_bytes;
        admitted_bytes += stream.admitted_bytes;
        bodies += stream.body;
        unsent += stream.unsent();
        parked += stream.parked();
    }
    assert_eq!(
        (
            session.request_bytes,
            session.admitted_bytes,
            session.bodies,
            session.unsent,
            session.parked
        ),
        (request_bytes, admitted_bytes, bodies, unsent, parked)
    );
}

/// Asserts that the output consists of valid frames.
fn check_frames(mut out: &[u8]) {
    while let Some(header) = frame::Http2FrameHeader::read(out) {
        assert!(
            header.length <= frame::PAYLOAD_MAX,
            "a frame of {} bytes",
            header.length
        );
        let of_connection = matches!(header.kind, kind::SETTINGS | kind::PING | kind::GOAWAY);
        assert!(
            of_connection || header.kind == kind::WINDOW_UPDATE || header.stream != 0,
            "{header:?}"
        );
        out = out
            .get(frame::HEADER_BYTES + header.length..)
            .expect("frames are written whole");
    }
    assert!(out.is_empty());
}

/// The header block of a request for `path`.
pub fn request(path: &str) -> Vec<u8> {
    let mut block = vec![0x83, 0x86, 0x04];
    hpack::write_text(path.as_bytes(), &mut block);
    hpack::write_header(b"content-type", b"application/grpc", &mut block);
    block
}

/// Appends a frame to `out`.
pub fn write(kind: u8, flags: u8, stream: u32, payload: &[u8], out: &mut Vec<u8>) {
    frame::write_header(kind, flags, stream, payload.len(), out);
    out.extend_from_slice(payload);
}

/// Appends a unary call with its message to `out`.
pub fn write_call(stream: u32, path: &str, message: &[u8], out: &mut Vec<u8>) {
    write(
        kind::HEADERS,
        flag::END_HEADERS,
        stream,
        &request(path),
        out,
    );
    write(
        kind::DATA,
        flag::END_STREAM,
        stream,
        &enveloped(message),
        out,
    );
}

/// Seed inputs for the fuzzer, one for each kind of client behaviour.
pub fn corpus() -> Vec<Vec<u8>> {
    let conversation = |how: u8, rest: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = vec![how];
        frame::write_settings(&[(1, 4096), (2, 0), (4, 1 << 20), (5, 1 << 14)], &mut bytes);
        rest(&mut bytes);
        bytes
    };
    vec![
        conversation(254, &|out| {
            for (stream, path) in [(1, "/Echo"), (3, "/Large"), (5, "/Fail"), (7, "/Hold")] {
                write_call(stream, path, &[0, 1, 0, 0], out);
            }
            frame::write_reset(7, Http2ErrorCode::NoError, out);
        }),
        conversation(9, &|out| {
            let block = request("/Stream");
            let first = [&[1, 0, 0, 0, 0, 9], &block[..5], &[0]].concat();
            write(kind::HEADERS, flag::PADDED | flag::PRIORITY, 1, &first, out);
            write(kind::CONTINUATION, 0, 1, &block[5..8], out);
            write(kind::CONTINUATION, flag::END_HEADERS, 1, &block[8..], out);
            write(kind::DATA, flag::PADDED, 1, b"\x02some\0\0", out);
            write(kind::DATA, 0, 1, b"", out);
            let mut trailers = Vec::new();
            hpack::write_header(b"x", b"y", &mut trailers);
            write(
                kind::HEADERS,
                flag::END_HEADERS | flag::END_STREAM,
                1,
                &trailers,
                out,
            );
        }),
        conversation(100, &|out| {
            frame::write_settings(&[(4, 0)], out);
            write_call(1, "/Large", &[0, 0, 200, 0], out);
            frame::write_window_update(1, 10, out);
            frame::write_settings(&[(4, 70_000)], out);
            frame::write_window_update(0, 70_000, out);
            frame::write_settings(&[(4, 5)], out);
            frame::write_window_update(1, 70_000, out);
        }),
        conversation(33, &|out| {
            frame::write_ping(0, *b"12345678", out);
            frame::write_ping(flag::ACK, *b"12345678", out);
            write(kind::PRIORITY, 0, 3, &[0; 5], out);
            write(0xfa, 0xff, 77, b"unknown", out);
            // First a header that is added to the HPACK table, and later a request that refers to
            // it by index.
            let mut block = vec![0x83, 0x86, 0x44];
            hpack::write_text(b"/Echo", &mut block);
            write(kind::HEADERS, flag::END_HEADERS, 1, &block, out);
            write(kind::DATA, 0, 1, &[0, 0, 0], out);
            write(kind::DATA, flag::END_STREAM, 1, &[0, 0], out);
            write(
                kind::HEADERS,
                flag::END_HEADERS,
                3,
                &[0x83, 0x86, 0xbe],
                out,
            );
            write(kind::DATA, flag::END_STREAM, 3, &[1, 0, 0, 0, 0], out);
            write(
                kind::HEADERS,
                flag::END_HEADERS | flag::END_STREAM,
                5,
                &[0x20, 0x82, 0x86, 0x84],
                out,
            );
            frame::write_go_away(0, Http2ErrorCode::NoError, "", out);
        }),
    ]
}
