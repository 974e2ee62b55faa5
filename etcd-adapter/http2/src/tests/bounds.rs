//! Tests that one client can use only a limited share of the thread's time and of the memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Poll, Waker};

use bytes::Bytes;
use etcd_memory::requests::ARRIVAL_TIMEOUT;
use etcd_memory::{ConnectionAccount, HeldResponseMemory, MemoryPool};
use futures::future::BoxFuture;
use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;

use super::*;
use crate::session::{Http2Session, PARKED_BYTES_MAX};
use crate::streams::STREAM_BYTES;
use crate::{RequestBody, UnaryResponse};

/// A service that counts its calls. Each call takes longer than the time slice of a round.
#[derive(Clone, Default)]
struct Slow(Arc<AtomicUsize>);

impl Slow {
    fn call_count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

impl RequestHandler for Slow {
    type Call = ();

    fn unary(&self, _: &Request<()>) -> Option<()> {
        Some(())
    }

    fn message_bytes_max(&self) -> usize {
        1000
    }

    fn answer(&self, (): (), message: Bytes) -> BoxFuture<'static, Result<UnaryResponse, Status>> {
        let calls = self.0.clone();
        Box::pin(async move {
            std::thread::sleep(Duration::from_millis(5));
            calls.fetch_add(1, Ordering::Relaxed);
            Ok(enveloped(&message).into())
        })
    }

    /// Answers with a single piece that is larger than `PARKED_BYTES_MAX`, the limit on response
    /// data that may wait for the client's windows.
    fn serve(&self, request: Request<RequestBody>) -> BoxFuture<'static, Response<Body>> {
        let piece = Bytes::from(vec![0; PARKED_BYTES_MAX + 1]);
        let mut answer = Response::builder().header("content-type", "application/grpc");
        if request.uri().path() == "/RangeStream" {
            answer = answer.extension(HeldResponseMemory::by_pieces(&Arc::default()));
        }
        Box::pin(async move {
            answer
                .body(Body::new(http_body_util::Full::new(piece)))
                .unwrap()
        })
    }
}

/// A session without a connection, whose client has sent its settings.
fn begun<A: RequestHandler>(handler: A, settings: &[(u16, u32)]) -> Http2Session<A> {
    begun_within(handler, settings, fuzz::MEMORY_BYTES)
}

/// Like `begun`, with this much memory for all connections.
fn begun_within<A: RequestHandler>(
    handler: A,
    settings: &[(u16, u32)],
    bytes_max: usize,
) -> Http2Session<A> {
    let mut session = Http2Session::new(handler, None, Duration::ZERO, fuzz::account(bytes_max));
    session.register(Waker::noop());
    receive(&mut session, |out| frame::write_settings(settings, out));
    session.out.clear();
    session
}

/// The error code of the GOAWAY frame in the output.
fn go_away(out: &[u8]) -> Option<u32> {
    let (_, payload) = frames(out).find(|(header, _)| header.kind == kind::GOAWAY)?;
    frame::number(&payload[4..])
}

/// Feeds frames to the session, in as many rounds as they take.
fn receive<A: RequestHandler>(session: &mut Http2Session<A>, write: impl FnOnce(&mut Vec<u8>)) {
    let mut input = Vec::new();
    write(&mut input);
    let mut rest = &input[..];
    while !rest.is_empty() {
        session.begin_round();
        let consumed = session.receive(rest);
        assert!(consumed > 0, "the session consumed no frame");
        rest = &rest[consumed..];
    }
    fuzz::check_counts(session);
}

/// Runs one more round. Returns true if there may be more to do.
fn run<A: RequestHandler>(session: &mut Http2Session<A>) -> bool {
    session.begin_round();
    let more = session.run();
    fuzz::check_counts(session);
    more
}

/// Splits the output into frames.
fn frames(mut out: &[u8]) -> impl Iterator<Item = (Http2FrameHeader, &[u8])> {
    std::iter::from_fn(move || {
        let header = Http2FrameHeader::read(out)?;
        let (frame, rest) = out.split_at_checked(HEADER_BYTES + header.length)?;
        out = rest;
        Some((header, &frame[HEADER_BYTES..]))
    })
}

/// The streams of the DATA frames in the output, in order.
fn answered(out: &[u8]) -> Vec<u32> {
    frames(out)
        .filter(|(header, _)| header.kind == kind::DATA)
        .map(|(header, _)| header.stream)
        .collect()
}

/// The streams that were reset, with their error codes.
fn resets(out: &[u8]) -> Vec<(u32, Option<u32>)> {
    let resets = frames(out).filter(|(header, _)| header.kind == kind::RST_STREAM);
    resets
        .map(|(header, payload)| (header.stream, frame::number(payload)))
        .collect()
}

#[test]
fn a_round_ends_in_time_and_calls_keep_their_order() {
    let slow = Slow::default();
    let mut session = begun(slow.clone(), &[]);
    let mut input = Vec::new();
    (1..12)
        .step_by(2)
        .for_each(|stream| fuzz::write_call(stream, "/Slow", b"x", &mut input));
    let mut rest = &input[..];
    let mut rounds = 0;
    while slow.call_count() < 6 {
        session.begin_round();
        rest = &rest[session.receive(rest)..];
        session.run();
        rounds += 1;
        assert!(
            slow.call_count() <= rounds,
            "{} in {rounds} rounds",
            slow.call_count()
        );
    }
    assert_eq!(answered(&session.out), [1, 3, 5, 7, 9, 11]);
    assert!(!run(&mut session) && !session.must_poll_first());
    assert_eq!(session.request_bytes, 0);
}

#[tokio::test]
async fn other_tasks_run_between_slow_calls() {
    const CALLS: usize = 50;
    let slow = Slow::default();
    let (mut pipe, _served) = serve(slow.clone(), transport(100), CancellationToken::new());
    let mut out = Vec::new();
    frame::write_settings(&[], &mut out);
    (0..CALLS).for_each(|number| fuzz::write_call(2 * number as u32 + 1, "/Slow", b"x", &mut out));
    pipe.write_all(&out).await.unwrap();
    // This task counts how often it gets a turn. It yields in the same way as the connection's
    // task, by waking itself. So it runs again after the tasks that are ready now, and before those
    // that become ready later.
    let others = tokio::spawn(async move {
        let mut turns = 0;
        while slow.call_count() < CALLS {
            let mut waited = false;
            std::future::poll_fn(|context| {
                context.waker().wake_by_ref();
                if std::mem::replace(&mut waited, true) {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            })
            .await;
            turns += 1;
        }
        turns
    });
    let turns = others.await.unwrap();
    assert!(turns >= CALLS / 2, "others had {turns} turns");
}

/// The memory budget for responses does not count small ones, so they need a limit of their own.
/// The server stops answering calls when too many small responses wait for the client's windows.
#[test]
fn a_full_connection_gets_no_more_small_answers() {
    const BYTES: usize = 16 << 10;
    const CALLS: u32 = 2000;
    let echo = EchoHandler::default();
    let mut session = begun(echo.clone(), &[(4, 0)]);
    for number in 0..CALLS {
        receive(&mut session, |out| {
            fuzz::write_call(2 * number + 1, "/Large", &(BYTES as u32).to_be_bytes(), out)
        });
        run(&mut session);
    }
    let begun = echo.begun();
    assert!(begun * BYTES > PARKED_BYTES_MAX / 2, "{begun}");
    assert!(begun * BYTES <= PARKED_BYTES_MAX + BYTES, "{begun}");
    assert!(
        !run(&mut session),
        "a blocked session must not ask for another round"
    );
    assert!(
        !session.must_stop_reading(),
        "the session must keep reading, to receive window updates"
    );
    // Both cancelled calls and larger windows free memory for other responses.
    receive(&mut session, |out| {
        (1..200)
            .step_by(2)
            .for_each(|stream| frame::write_reset(stream, Http2ErrorCode::NoError, out))
    });
    while run(&mut session) {}
    assert!(echo.begun() > begun + 90, "{} after {begun}", echo.begun());
    assert!(echo.begun() < CALLS as usize);
    receive(&mut session, |out| {
        frame::write_settings(&[(4, 1 << 20)], out);
        frame::write_window_update(0, 1 << 30, out);
    });
    for _ in 0..10_000 {
        run(&mut session);
        session.out.clear();
    }
    assert_eq!(
        (echo.begun(), session.streams.len(), session.parked),
        (CALLS as usize, 0, 0)
    );
}

/// A watch may have very many events to send at once. The client may make another call and wait for
/// its response before it reads those events, so the events must not block that call.
#[test]
fn a_large_blocked_watch_response_delays_no_other_call() {
    let mut session = begun(Slow::default(), &[(4, 100)]);
    let ends = flag::END_HEADERS | flag::END_STREAM;
    receive(&mut session, |out| {
        fuzz::write(kind::HEADERS, ends, 1, &fuzz::request("/Watch"), out)
    });
    while run(&mut session) {}
    receive(&mut session, |out| fuzz::write_call(3, "/Slow", b"x", out));
    while run(&mut session) {}
    assert_eq!(answered(&session.out), [1, 3]);
}

/// A ping that follows a response is always allowed, because some clients measure the round-trip
/// time in this way. Other pings must be `EVERY` apart.
#[tokio::test(start_paused = true)]
async fn too_many_pings_close_the_connection_with_a_reason() {
    const EVERY: Duration = Duration::from_secs(5);
    let mut session = Http2Session::new(EchoHandler::default(), Some(100), EVERY, fuzz::account(0));
    session.register(Waker::noop());
    receive(&mut session, |out| frame::write_settings(&[], out));
    for number in 0..10 {
        receive(&mut session, |out| {
            fuzz::write_call(2 * number + 1, "/Echo", b"x", out)
        });
        receive(&mut session, |out| frame::write_ping(0, [0; 8], out));
    }
    for _ in 0..10 {
        tokio::time::advance(EVERY).await;
        receive(&mut session, |out| frame::write_ping(0, [0; 8], out));
    }
    assert!(!session.is_finished());
    receive(&mut session, |out| {
        (0..3).for_each(|_| frame::write_ping(0, [0; 8], out))
    });
    assert!(session.is_finished() && session.out.ends_with(b"too_many_pings"));
}

/// A message and its headers count against the connection's memory until the message is complete.
#[test]
fn a_partial_request_counts_until_it_is_complete_or_reset() {
    let mut session = begun(EchoHandler::default(), &[]);
    let whole = enveloped(&[7; 1000]);
    let (half, rest) = whole.split_at(500);
    let block = fuzz::request("/Echo");
    let each = |kind, flags, payload: &[u8], out: &mut Vec<u8>| {
        (1..10)
            .step_by(2)
            .for_each(|stream| fuzz::write(kind, flags, stream, payload, out));
    };
    receive(&mut session, |out| {
        each(kind::HEADERS, flag::END_HEADERS, &block, out)
    });
    let per_stream = session.request_bytes / 5;
    assert!(per_stream > block.len(), "{per_stream}");
    receive(&mut session, |out| each(kind::DATA, 0, half, out));
    assert_eq!(session.request_bytes, 5 * (per_stream + 500));
    receive(&mut session, |out| {
        fuzz::write(kind::DATA, flag::END_STREAM, 1, rest, out);
        frame::write_reset(3, Http2ErrorCode::NoError, out);
        // One request is longer than its length prefix says, and one is shorter.
        fuzz::write(kind::DATA, 0, 5, &whole, out);
        fuzz::write(kind::DATA, flag::END_STREAM, 7, b"", out);
    });
    assert_eq!(
        session.request_bytes,
        3 * (per_stream + 500) + whole.len(),
        "handlers count until they end"
    );
    receive(&mut session, |out| {
        fuzz::write(kind::DATA, flag::END_STREAM, 5, b"", out)
    });
    while run(&mut session) {}
    assert_eq!(
        (session.streams.len(), session.request_bytes),
        (1, per_stream + 500)
    );
}

/// The test sends like Go's client: one frame of each request in turn, as far as each window
/// allows. Together the requests exceed the memory, so they can finish only if the server admits a
/// few at a time.
#[test]
fn requests_above_the_budget_are_admitted_in_turn() {
    const CALLS: usize = 260;
    let echo = EchoHandler::default();
    let mut session = begun(echo.clone(), &[]);
    let message = enveloped(&[7; 1 << 20]);
    assert!(CALLS * message.len() > fuzz::MEMORY_BYTES);
    let stream_of = |call: usize| 2 * call as u32 + 3;
    receive(&mut session, |out| {
        fuzz::write(
            kind::HEADERS,
            flag::END_HEADERS,
            1,
            &fuzz::request("/Stream"),
            out,
        );
        for call in 0..CALLS {
            fuzz::write(
                kind::HEADERS,
                flag::END_HEADERS,
                stream_of(call),
                &fuzz::request("/Fail"),
                out,
            );
        }
    });
    // For each call: the unsent rest of its message, and the send window of its stream.
    let mut calls = vec![(&message[..], frame::WINDOW_DEFAULT as usize); CALLS];
    while echo.begun() < CALLS {
        for (call, (rest, window)) in calls.iter_mut().enumerate() {
            let (piece, later) = rest.split_at(rest.len().min(*window).min(frame::PAYLOAD_MAX));
            if !piece.is_empty() {
                let end = if later.is_empty() {
                    flag::END_STREAM
                } else {
                    0
                };
                receive(&mut session, |out| {
                    fuzz::write(kind::DATA, end, stream_of(call), piece, out)
                });
            }
            (*rest, *window) = (later, *window - piece.len());
        }
        // Other streams make progress while these requests wait.
        receive(&mut session, |out| fuzz::write(kind::DATA, 0, 1, b"x", out));
        while run(&mut session) {}
        assert_eq!(
            (answered(&session.out), resets(&session.out)),
            (vec![1], Vec::new())
        );
        assert!(
            session.request_bytes < fuzz::MEMORY_BYTES / 3,
            "{}",
            session.request_bytes
        );
        for (header, payload) in frames(&session.out) {
            if header.kind == kind::WINDOW_UPDATE && header.stream > 1 {
                calls[(header.stream as usize - 3) / 2].1 +=
                    frame::number(payload).unwrap() as usize;
            }
        }
        session.out.clear();
        assert!(
            echo.begun() == CALLS
                || calls
                    .iter()
                    .any(|(rest, window)| !rest.is_empty() && *window > 0),
            "deadlock: no request has a window"
        );
    }
}

/// 200 kB on the wire can decode to 260 MB of headers, which are kept until the requests are
/// complete. So new requests are refused when the connection exceeds its share of the memory, while
/// calls in progress continue.
#[test]
fn headers_of_open_requests_stay_within_the_memory_share() {
    let mut session = begun(EchoHandler::default(), &[]);
    let mut first = fuzz::request("/Stream");
    first.push(0x40);
    hpack::write_text(b"x", &mut first);
    hpack::write_text(&[b'y'; 4000], &mut first);
    receive(&mut session, |out| {
        fuzz::write(kind::HEADERS, flag::END_HEADERS, 1, &first, out)
    });
    while run(&mut session) {}
    let mut block = fuzz::request("/Echo");
    block.resize(block.len() + 15, 0x80 | 62);
    let mut stream = 1;
    while resets(&session.out).is_empty() {
        stream += 2;
        receive(&mut session, |out| {
            fuzz::write(kind::HEADERS, flag::END_HEADERS, stream, &block, out)
        });
        assert!(
            session.request_bytes < fuzz::MEMORY_BYTES / 3 + (1 << 20),
            "the memory for headers is not limited"
        );
    }
    let refused = Some(Http2ErrorCode::RefusedStream as u32);
    assert_eq!(resets(&session.out), [(stream, refused)]);
    assert!(stream > 500, "{stream}");
    session.out.clear();
    receive(&mut session, |out| {
        fuzz::write(kind::DATA, flag::END_STREAM, 3, &enveloped(b"x"), out);
        fuzz::write(kind::DATA, 0, 1, b"x", out);
    });
    while run(&mut session) {}
    assert_eq!(
        (answered(&session.out), resets(&session.out)),
        (vec![1], vec![(3, refused)])
    );
}

/// A write keeps its request while it waits for the journal, and very many writes may wait at once.
#[test]
fn running_calls_stay_within_the_memory_share() {
    const MEMORY_BYTES: usize = 8 << 20;
    let echo = EchoHandler::default();
    let mut session = begun_within(echo.clone(), &[], MEMORY_BYTES);
    for call in 0..1000 {
        receive(&mut session, |out| {
            fuzz::write_call(2 * call + 1, "/Hold", &[7; 10_000], out)
        });
        while run(&mut session) {}
    }
    assert!(
        (MEMORY_BYTES / 8..MEMORY_BYTES / 4).contains(&(echo.in_flight() * 10_000)),
        "{}",
        echo.in_flight()
    );
    assert_eq!(resets(&session.out).len(), 1000 - echo.in_flight());
}

#[tokio::test(start_paused = true)]
async fn half_a_message_is_refused_at_its_deadline() {
    let rare_pings = TransportSettings {
        keepalive_interval: Duration::from_secs(7200),
        ..transport(100)
    };
    let (mut pipe, _served) = serve(EchoHandler::default(), rare_pings, CancellationToken::new());
    let mut out = Vec::new();
    frame::write_settings(&[], &mut out);
    fuzz::write(
        kind::HEADERS,
        flag::END_HEADERS,
        1,
        &fuzz::request("/Echo"),
        &mut out,
    );
    fuzz::write(kind::DATA, 0, 1, &[0, 0, 0x10, 0, 0], &mut out);
    pipe.write_all(&out).await.unwrap();
    let began = tokio::time::Instant::now();
    let mut output = Vec::new();
    while resets(&output).is_empty() {
        let read = tokio::time::timeout(2 * ARRIVAL_TIMEOUT, pipe.read_buf(&mut output));
        assert!(read.await.expect("the message has no deadline").unwrap() > 0);
    }
    assert_eq!(
        resets(&output),
        [(1, Some(Http2ErrorCode::RefusedStream as u32))]
    );
    assert!(began.elapsed() >= ARRIVAL_TIMEOUT);
}

/// A service whose calls need no request body and never finish, like a write that was sent to the
/// journal.
struct NeverFinishes;

impl RequestHandler for NeverFinishes {
    type Call = ();

    fn unary(&self, _: &Request<()>) -> Option<()> {
        None
    }

    fn message_bytes_max(&self) -> usize {
        0
    }

    fn answer(&self, (): (), _: Bytes) -> BoxFuture<'static, Result<UnaryResponse, Status>> {
        Box::pin(std::future::pending())
    }

    fn serve(&self, request: Request<RequestBody>) -> BoxFuture<'static, Response<Body>> {
        drop(request);
        Box::pin(std::future::pending())
    }
}

/// A client may end its request with an empty frame, after the handler has read the whole message.
/// By then the handler may be executing the request, so the server must not refuse it. Otherwise
/// the client would retry, and the write would happen twice.
#[test]
fn a_request_that_its_handler_has_read_is_never_refused() {
    let mut session = begun_within(NeverFinishes, &[], 0);
    let block = fuzz::request("/v3/kv/put");
    let is_refused = (1..10_000).step_by(2).any(|stream| {
        receive(&mut session, |out| {
            fuzz::write(kind::HEADERS, flag::END_HEADERS, stream, &block, out)
        });
        !resets(&session.out).is_empty()
    });
    assert!(is_refused, "no request was refused for lack of memory");
    session.out.clear();
    receive(&mut session, |out| {
        fuzz::write(kind::DATA, flag::END_STREAM, 1, b"", out)
    });
    assert!(resets(&session.out).is_empty());
    assert!(
        session.streams.iter().any(|(_, stream)| stream.id == 1),
        "the call must stay open"
    );
}

/// The tables of `h2` never shrink. So a connection keeps the memory that it once needed, and there
/// may be very many such connections. That memory counts, and a connection that it keeps from
/// serving calls is closed gracefully.
#[test]
fn slots_count_after_a_burst_of_streams() {
    let pool = MemoryPool::new(fuzz::MEMORY_BYTES);
    let mut session = Http2Session::new(
        EchoHandler::default(),
        None,
        Duration::ZERO,
        ConnectionAccount::new(pool.clone()),
    );
    let block = fuzz::request("/Stream");
    let streams = || (1..4000).step_by(2);
    receive(&mut session, |out| {
        frame::write_settings(&[], out);
        streams().for_each(|id| fuzz::write(kind::HEADERS, flag::END_HEADERS, id, &block, out));
        streams().for_each(|id| frame::write_reset(id, Http2ErrorCode::NoError, out));
        fuzz::write_call(4001, "/Echo", b"x", out);
    });
    while run(&mut session) {}
    assert_eq!(
        (session.streams.len(), answered(&session.out)),
        (0, vec![4001])
    );
    assert!(pool.held() > 1500 * STREAM_BYTES, "{}", pool.held());

    let others = pool.count(fuzz::MEMORY_BYTES);
    receive(&mut session, |out| {
        fuzz::write_call(4003, "/Echo", b"x", out)
    });
    assert_eq!(go_away(&session.out), Some(Http2ErrorCode::NoError as u32));
    assert_eq!(
        resets(&session.out),
        [(4003, Some(Http2ErrorCode::RefusedStream as u32))]
    );
    drop((session, others));
    assert_eq!(pool.held(), 0);
}

/// `h2` keeps the entry of a stream that is cancelled while it waits for the connection's window. A
/// client could repeat that for ever, with only one stream open at a time.
#[test]
fn cancelled_answers_stay_within_the_memory_share() {
    const MEMORY_BYTES: usize = 8 << 20;
    let mut session = begun_within(EchoHandler::default(), &[], MEMORY_BYTES);
    receive(&mut session, |out| {
        fuzz::write_call(1, "/Large", &frame::WINDOW_DEFAULT.to_be_bytes(), out)
    });
    while run(&mut session) {}
    let is_refused = (3..20_000).step_by(2).position(|stream| {
        session.out.clear();
        receive(&mut session, |out| {
            fuzz::write_call(stream, "/Echo", b"x", out)
        });
        // Make the call too old for the limit on rapid resets.
        if let Some(stream) = session.streams.get(1) {
            stream.begun -= Duration::from_secs(1);
        }
        receive(&mut session, |out| {
            frame::write_reset(stream, Http2ErrorCode::NoError, out)
        });
        !resets(&session.out).is_empty()
    });
    assert!(
        is_refused.is_some_and(|calls| calls * STREAM_BYTES < MEMORY_BYTES / 4),
        "{is_refused:?}"
    );
    assert_eq!(go_away(&session.out), Some(Http2ErrorCode::NoError as u32));
}

/// An entry of the header table of `h2` can keep the whole header block that it came in, even of a
/// refused request.
#[test]
fn long_header_blocks_stay_within_the_memory_share() {
    const MEMORY_BYTES: usize = 8 << 20;
    let mut session = begun_within(EchoHandler::default(), &[], MEMORY_BYTES);
    let mut rest = Vec::new();
    hpack::write_header(b"x", &[b'y'; 16_000], &mut rest);
    let blocks = (1..2000).step_by(2).position(|stream| {
        receive(&mut session, |out| {
            fuzz::write(
                kind::HEADERS,
                flag::END_STREAM,
                stream,
                &fuzz::request("/Echo"),
                out,
            );
            fuzz::write(kind::CONTINUATION, flag::END_HEADERS, stream, &rest, out);
        });
        while run(&mut session) {}
        session.is_finished()
    });
    assert!(
        blocks.is_some_and(|blocks| (20..MEMORY_BYTES / 4 / rest.len()).contains(&blocks)),
        "{blocks:?}"
    );
}

/// Clients request pages (non-gRPC responses such as `/metrics`), leave their requests open and
/// grant no window. So the server can send none of the pages, and must limit how many it holds.
#[test]
fn unsent_pages_stay_within_the_memory_share() {
    let pool = MemoryPool::new(fuzz::MEMORY_BYTES);
    let begin = || {
        let mut session = Http2Session::new(
            EchoHandler::default(),
            None,
            Duration::ZERO,
            ConnectionAccount::new(pool.clone()),
        );
        session.register(Waker::noop());
        receive(&mut session, |out| frame::write_settings(&[(4, 0)], out));
        session
    };
    let mut sessions: Vec<_> = (0..20).map(|_| begin()).collect();
    for session in &mut sessions {
        let block = fuzz::request("/Page");
        for call in 0..1000 {
            receive(session, |out| {
                fuzz::write(kind::HEADERS, flag::END_HEADERS, 2 * call + 1, &block, out)
            });
            run(session);
            session.out.clear();
        }
        assert!(
            session.unsent <= PARKED_BYTES_MAX + 2 * fuzz::PAGE_BYTES,
            "{}",
            session.unsent
        );
    }
    assert!(!pool.is_full(), "{} of {}", pool.held(), pool.bytes_max());
    // Other connections are not affected.
    let mut other = begin();
    receive(&mut other, |out| {
        frame::write_settings(&[(4, 1000)], out);
        fuzz::write_call(1, "/Echo", b"x", out);
    });
    run(&mut other);
    assert_eq!(answered(&other.out), [1]);
    drop((sessions, other));
    assert_eq!(pool.held(), 0);
}

/// Each of many watch streams may have a large response to send to a client that reads nothing.
#[test]
fn streamed_responses_stay_within_the_memory_share() {
    let mut session = begun(Slow::default(), &[(4, 0)]);
    receive(&mut session, |out| {
        for call in 0..20 {
            let ends = flag::END_HEADERS | flag::END_STREAM;
            fuzz::write(
                kind::HEADERS,
                ends,
                2 * call + 1,
                &fuzz::request("/Watch"),
                out,
            );
        }
    });
    while run(&mut session) {}
    let held = session.unsent / PARKED_BYTES_MAX;
    assert!((2..8).contains(&held), "{held} of 20 pieces");
    // The other pieces follow as the client reads.
    receive(&mut session, |out| {
        frame::write_settings(&[(4, 1 << 30)], out);
        frame::write_window_update(0, 1 << 30, out);
    });
    while run(&mut session) || !session.out.is_empty() {
        session.out.clear();
    }
    assert_eq!((session.streams.len(), session.unsent), (0, 0));
}

/// One event for very many watch streams is more than the connection's share.
#[test]
fn unsent_streamed_responses_get_no_new_call_refused() {
    let handler = Slow::default();
    let mut session = begun_within(handler.clone(), &[(4, 0)], 1 << 30);
    receive(&mut session, |out| {
        for call in 0..20 {
            let ends = flag::END_HEADERS | flag::END_STREAM;
            fuzz::write(
                kind::HEADERS,
                ends,
                2 * call + 1,
                &fuzz::request("/Watch"),
                out,
            );
        }
    });
    while run(&mut session) {}
    assert!(!session.paused.is_empty());
    receive(&mut session, |out| {
        fuzz::write_call(41, "/Put", b"put", out)
    });
    while run(&mut session) {}
    assert_eq!(handler.call_count(), 1);
}

/// Paused streams take turns. Otherwise a stream that always has more to send would be resumed
/// again and again, and would starve the others.
#[test]
fn paused_streams_resume_in_round_robin_order() {
    let mut session = begun(EchoHandler::default(), &[]);
    session.paused.extend([1, 5, 9]);
    for _ in 0..4 {
        session.resume_paused();
        session.paused.extend(session.ready.back());
    }
    assert_eq!(session.ready, [1, 5, 9, 1]);
}

/// A response that the memory budget for responses counts (`/RangeStream` here) does not also count
/// in the connection's `unsent`. Otherwise one large unread response would leave no memory for the
/// other requests of the connection.
#[test]
fn memory_of_answers_is_not_charged_to_the_connection_twice() {
    let mut session = begun(Slow::default(), &[(4, 0)]);
    for (stream, path, unsent) in [(1, "/RangeStream", 0), (3, "/Watch", PARKED_BYTES_MAX)] {
        let ends = flag::END_HEADERS | flag::END_STREAM;
        receive(&mut session, |out| {
            fuzz::write(kind::HEADERS, ends, stream, &fuzz::request(path), out)
        });
        while run(&mut session) {}
        assert_eq!(
            session.unsent / PARKED_BYTES_MAX,
            unsent / PARKED_BYTES_MAX,
            "{path}"
        );
    }
}

/// A service that needs more than a round's time slice to check the headers of a request.
struct SlowHeaders;

impl RequestHandler for SlowHeaders {
    type Call = ();

    fn unary(&self, _: &Request<()>) -> Option<()> {
        std::thread::sleep(Duration::from_millis(5));
        Some(())
    }

    fn message_bytes_max(&self) -> usize {
        1000
    }

    fn answer(&self, (): (), message: Bytes) -> BoxFuture<'static, Result<UnaryResponse, Status>> {
        Box::pin(async move { Ok(enveloped(&message).into()) })
    }

    fn serve(&self, _: Request<RequestBody>) -> BoxFuture<'static, Response<Body>> {
        Box::pin(async { Response::default() })
    }
}

#[test]
fn frames_that_take_long_are_received_over_several_rounds() {
    let mut session = begun(SlowHeaders, &[]);
    let mut input = Vec::new();
    (0..5).for_each(|call| fuzz::write_call(2 * call + 1, &format!("/{call}"), b"x", &mut input));
    let mut rest = &input[..];
    let mut rounds = 0;
    while !rest.is_empty() {
        session.begin_round();
        rest = &rest[session.receive(rest)..];
        rounds += 1;
    }
    assert!(rounds >= 5, "{rounds} rounds");
    while run(&mut session) {}
    assert_eq!(answered(&session.out), [1, 3, 5, 7, 9]);
}

#[tokio::test]
async fn frames_left_by_a_round_are_handled_without_new_input() {
    let (mut pipe, _served) = serve(SlowHeaders, transport(100), CancellationToken::new());
    let mut out = Vec::new();
    frame::write_settings(&[], &mut out);
    (0..5).for_each(|call| fuzz::write_call(2 * call + 1, &format!("/{call}"), b"x", &mut out));
    pipe.write_all(&out).await.unwrap();
    let mut output = Vec::new();
    while answered(&output).len() < 5 {
        let read = tokio::time::timeout(Duration::from_secs(10), pipe.read_buf(&mut output));
        assert!(
            read.await
                .expect("the remaining frames were not handled")
                .unwrap()
                > 0
        );
    }
}

/// Number of streams whose responses wait for a window. Without a stream limit, a client opens this
/// many in a second.
const MANY: u32 = 100_000;

/// A session with [`MANY`] open streams, each with a byte that waits for the connection's window.
fn with_many_answers(settings: &[(u16, u32)]) -> Http2Session<EchoHandler> {
    let mut session = begun_within(EchoHandler::default(), settings, 1 << 30);
    receive(&mut session, |out| {
        fuzz::write_call(1, "/Large", &frame::WINDOW_DEFAULT.to_be_bytes(), out)
    });
    run(&mut session);
    let block = fuzz::request("/Stream");
    let mut input = Vec::new();
    for call in 1..=MANY {
        fuzz::write(
            kind::HEADERS,
            flag::END_HEADERS,
            2 * call + 1,
            &block,
            &mut input,
        );
        fuzz::write(kind::DATA, 0, 2 * call + 1, b"x", &mut input);
    }
    let mut rest = &input[..];
    while !rest.is_empty() {
        session.begin_round();
        rest = &rest[session.receive(rest)..];
        session.run();
        session.out.clear();
    }
    // Not `run`, whose check of the counters would walk over all streams in each round.
    session.begin_round();
    while session.run() {
        session.out.clear();
        session.begin_round();
    }
    assert_eq!(session.streams.len(), MANY as usize + 1);
    session
}

/// A cancellation must not walk over the queue of blocked streams, or this test would take minutes.
/// Such a stall once made the supervisor kill the adapter.
#[test]
fn cancelling_very_many_queued_answers_is_not_quadratic() {
    let began = std::time::Instant::now();
    let mut session = with_many_answers(&[]);
    let opening = began.elapsed();
    assert!(
        session
            .streams
            .iter()
            .all(|(_, stream)| !stream.pending.is_empty())
    );
    let began = std::time::Instant::now();
    receive(&mut session, |out| {
        (1..=MANY).for_each(|call| frame::write_reset(2 * call + 1, Http2ErrorCode::NoError, out))
    });
    let took = began.elapsed();
    assert_eq!(session.streams.len(), 1);
    // Cancelling is cheaper than opening, unless each reset searches the queue. Then it costs a
    // hundred times more.
    assert!(took < 10 * opening, "{took:?} against {opening:?}");
}

/// A new initial window also applies to streams that are open already, so `h2` walks over all of
/// them. A client must not be able to repeat that without end. The clock is paused, so that all
/// changes fall into one second.
#[tokio::test(start_paused = true)]
async fn changing_the_window_of_very_many_streams_is_rate_limited() {
    let mut session = with_many_answers(&[(4, 0)]);
    // A larger initial window unblocks all streams.
    receive(&mut session, |out| {
        frame::write_settings(&[(4, 1 << 20)], out);
        frame::write_window_update(0, 1 << 30, out);
    });
    let mut sent = 0;
    while run(&mut session) || !session.out.is_empty() {
        sent += answered(&session.out)
            .iter()
            .filter(|stream| **stream > 1)
            .count();
        session.out.clear();
    }
    assert_eq!(sent, MANY as usize);
    receive(&mut session, |out| {
        (0..10_000).for_each(|turn| frame::write_settings(&[(4, turn % 2)], out))
    });
    let changes = frames(&session.out)
        .filter(|(header, _)| header.kind == kind::SETTINGS)
        .count();
    assert!(changes < 10, "{changes}");
    assert_eq!(
        go_away(&session.out),
        Some(Http2ErrorCode::EnhanceYourCalm as u32)
    );
}
