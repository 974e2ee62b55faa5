//! Frame-by-frame tests of the protocol rules that ordinary clients never exercise.

use super::*;
use crate::hpack;
use crate::session::{OUT_BYTES_MAX, REPLY_BYTES_MAX, Session};

const END_BOTH: u8 = flag::END_HEADERS | flag::END_STREAM;

#[tokio::test]
async fn headers_in_pieces_padding_and_trailers_are_understood() {
    let mut client = Client::new().await;
    let block = fuzz::request("/Echo");
    let first = [&[2, 0, 0, 0, 0, 9], &block[..5], &[0, 0]].concat();
    client.write(kind::HEADERS, flag::PADDED | flag::PRIORITY, 1, &first);
    client.write(kind::CONTINUATION, 0, 1, &block[5..9]);
    client.write(kind::CONTINUATION, flag::END_HEADERS, 1, &block[9..]);
    let message = enveloped(b"in pieces");
    client.write(kind::DATA, flag::PADDED, 1, &[&[3], &message[..7], &[0; 3]].concat());
    client.write(kind::DATA, 0, 1, b"");
    client.write(kind::DATA, 0, 1, &message[7..]);
    let mut trailers = Vec::new();
    hpack::write_header(b"x", b"y", &mut trailers);
    client.write(kind::HEADERS, END_BOTH, 1, &trailers);
    client.send().await;
    client.assert_answered(1, b"in pieces").await;
}

#[tokio::test]
async fn cached_headers_are_valid_until_the_table_changes() {
    let mut client = Client::new().await;
    let indexed = |path: &str| {
        let mut block = vec![0x83, 0x86, 0x44];
        hpack::write_text(path.as_bytes(), &mut block);
        block
    };
    let by_number = [0x83, 0x86, 0x80 | 62];
    client.write(kind::HEADERS, flag::END_HEADERS, 1, &indexed("/Echo"));
    client.write(kind::DATA, flag::END_STREAM, 1, &enveloped(b"1"));
    for stream in [3, 5] {
        client.write(kind::HEADERS, flag::END_HEADERS, stream, &by_number);
        client.write(kind::DATA, flag::END_STREAM, stream, &enveloped(b"x"));
    }
    client.write(kind::HEADERS, flag::END_HEADERS, 7, &indexed("/Fail"));
    client.write(kind::DATA, flag::END_STREAM, 7, &enveloped(b"1"));
    client.write(kind::HEADERS, flag::END_HEADERS, 9, &by_number);
    client.write(kind::DATA, flag::END_STREAM, 9, &enveloped(b"x"));
    client.send().await;
    client.assert_answered(1, b"1").await;
    client.assert_answered(3, b"x").await;
    client.assert_answered(5, b"x").await;
    for stream in [7, 9] {
        let (header, payload) = client.receive().await;
        assert_eq!((header.stream, header.flags), (stream, END_BOTH));
        let payload = String::from_utf8_lossy(&payload);
        assert!(payload.contains("100%25%20%22lost%22") && payload.contains("grpc-status\x015"), "{payload:?}");
    }
}

#[tokio::test]
async fn changing_send_windows_are_respected() {
    let mut client = Client::with(&[(4, 0)], 100).await;
    client.write_call(1, "/Large", &100u32.to_be_bytes());
    client.send().await;
    let data = |header: Header| (header.kind, header.length, header.flags);
    assert_eq!(client.receive().await.0.kind, kind::HEADERS);
    client.assert_silence().await;
    // Other frames do not wait for the blocked stream.
    client.write(kind::PING, 0, 0, b"12345678");
    client.send().await;
    assert_eq!(client.receive().await.0.kind, kind::PING);
    frame::write_settings(&[(4, 10)], &mut client.out);
    client.send().await;
    let mut headers = [client.receive().await.0, client.receive().await.0];
    headers.sort_by_key(|header| header.kind);
    assert_eq!(data(headers[0]), (kind::DATA, 10, 0));
    // Ten bytes were sent, so an initial window of 5 leaves the stream's window at -5. The first update of 5 raises it
    // to 0, and the second to 5.
    frame::write_settings(&[(4, 5)], &mut client.out);
    frame::write_window_update(1, 5, &mut client.out);
    client.send().await;
    assert_eq!(client.receive().await.0.kind, kind::SETTINGS);
    client.assert_silence().await;
    frame::write_window_update(1, 5, &mut client.out);
    client.send().await;
    assert_eq!(data(client.receive().await.0), (kind::DATA, 5, 0));
    frame::write_window_update(1, 1000, &mut client.out);
    client.send().await;
    assert_eq!(data(client.receive().await.0), (kind::DATA, 90, 0));
    assert_eq!(client.receive().await.0.flags, END_BOTH);
}

/// After a client asks for a smaller header table, the server's next header block must begin with a table size update.
/// That holds even if the block is the trailers of a response that has already begun.
#[tokio::test]
async fn a_smaller_header_table_is_confirmed_once() {
    let mut client = Client::with(&[(4, 0)], 100).await;
    let is_confirmed = async |client: &mut Client| {
        let mut received = client.receive().await;
        while received.0.kind != kind::HEADERS {
            received = client.receive().await;
        }
        received.1[0] == hpack::NO_TABLE
    };
    client.write_call(1, "/Large", &100u32.to_be_bytes());
    client.send().await;
    assert!(!is_confirmed(&mut client).await);
    frame::write_settings(&[(1, 0), (4, 1000)], &mut client.out);
    client.send().await;
    assert!(is_confirmed(&mut client).await);
    client.write_call(3, "/Echo", b"x");
    client.send().await;
    assert!(!is_confirmed(&mut client).await);
}

#[tokio::test]
async fn streams_above_the_limit_are_refused_and_others_continue() {
    let mut client = Client::with(&[], 2).await;
    for stream in [1, 3, 5] {
        client.write_call(stream, "/Hold", b"x");
    }
    client.send().await;
    client.assert_reset(5, Reason::RefusedStream).await;
    assert_eq!(client.echo.in_flight(), 2);
    frame::write_reset(1, Reason::NoError, &mut client.out);
    client.write_call(7, "/Echo", b"y");
    client.send().await;
    client.assert_answered(7, b"y").await;
    assert_eq!(client.echo.in_flight(), 1, "the call of stream 1 must be cancelled");
    client.echo.release();
    client.assert_answered(3, b"x").await;
}

/// A connection error ends the connection, with the right error code.
#[tokio::test]
async fn errors_of_the_connection_end_it() {
    type Write = fn(&mut Client);
    let violations: [(Reason, Write); 22] = [
        (Reason::FrameSize, |client| client.write(kind::DATA, 0, 1, &[0; (16 << 10) + 1])),
        (Reason::FrameSize, |client| client.write(kind::PING, 0, 0, &[0; 7])),
        (Reason::FrameSize, |client| client.write(kind::SETTINGS, 0, 0, &[0; 5])),
        (Reason::FrameSize, |client| client.write(kind::SETTINGS, flag::ACK, 0, &[0; 6])),
        (Reason::FrameSize, |client| client.write(kind::WINDOW_UPDATE, 0, 0, &[0; 3])),
        (Reason::FrameSize, |client| client.write(kind::RST_STREAM, 0, 1, &[0; 3])),
        (Reason::Protocol, |client| client.write(kind::RST_STREAM, 0, 1, &[0; 4])),
        (Reason::Protocol, |client| client.write(kind::DATA, 0, 0, b"x")),
        (Reason::Protocol, |client| client.write(kind::DATA, 0, 1, b"x")),
        (Reason::Protocol, |client| client.write(kind::HEADERS, END_BOTH, 0, &fuzz::request("/Echo"))),
        (Reason::Protocol, |client| client.write(kind::HEADERS, END_BOTH, 2, &fuzz::request("/Echo"))),
        (Reason::Protocol, |client| client.write(kind::HEADERS, END_BOTH | flag::PADDED, 1, &[9, 0])),
        (Reason::Protocol, |client| client.write(kind::SETTINGS, 0, 1, b"")),
        (Reason::Protocol, |client| client.write(kind::PUSH_PROMISE, 0, 1, b"")),
        (Reason::Protocol, |client| client.write(kind::CONTINUATION, 0, 1, b"")),
        (Reason::Protocol, |client| client.write(kind::WINDOW_UPDATE, 0, 0, &[0; 4])),
        (Reason::Protocol, |client| frame::write_settings(&[(2, 2)], &mut client.out)),
        (Reason::Protocol, |client| frame::write_settings(&[(5, 1)], &mut client.out)),
        (Reason::FlowControl, |client| frame::write_settings(&[(4, 1 << 31)], &mut client.out)),
        (Reason::FlowControl, |client| frame::write_window_update(0, (1 << 31) - 1, &mut client.out)),
        (Reason::Compression, |client| client.write(kind::HEADERS, END_BOTH, 1, &[0x80])),
        (Reason::Protocol, |client| {
            client.write(kind::HEADERS, 0, 1, &[0x83]);
            client.write(kind::PING, 0, 0, &[0; 8]);
        }),
    ];
    for (number, (reason, write)) in violations.into_iter().enumerate() {
        let mut client = Client::new().await;
        write(&mut client);
        client.send().await;
        println!("case {number}");
        client.assert_gone(reason).await;
        drop(client.pipe);
        client.served.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn settings_come_first() {
    let (mut pipe, served) = serve(Echo::default(), transport(100), CancellationToken::new());
    let mut out = Vec::new();
    frame::write_ping(0, [0; 8], &mut out);
    pipe.write_all(&out).await.unwrap();
    let mut output = Vec::new();
    pipe.read_to_end(&mut output).await.unwrap();
    assert_eq!(output.last(), Some(&(Reason::Protocol as u8)));
    drop(pipe);
    served.await.unwrap().unwrap();
}

/// A stream error ends only that stream.
#[tokio::test]
async fn errors_of_a_stream_reset_it() {
    let mut client = Client::new().await;
    let malformed = |field: (&[u8], &[u8])| {
        let mut block = fuzz::request("/Stream");
        hpack::write_header(field.0, field.1, &mut block);
        block
    };
    for (stream, field) in [(1, (&b"Upper"[..], &b"x"[..])), (3, (b":path", b"/")), (5, (b"connection", b"close"))] {
        client.write(kind::HEADERS, flag::END_HEADERS, stream, &malformed(field));
        client.send().await;
        client.assert_reset(stream, Reason::Protocol).await;
    }
    client.write(kind::HEADERS, flag::END_HEADERS, 7, &malformed((b"x", b"a\nb")));
    client.send().await;
    client.assert_reset(7, Reason::Protocol).await;
    for (stream, flags) in [(9, flag::END_STREAM), (11, 0)] {
        client.write_call(stream, "/Hold", b"x");
        client.write(kind::DATA, flags, stream, b"more");
        client.send().await;
        client.assert_reset(stream, Reason::StreamClosed).await;
    }
    client.write_call(13, "/Hold", b"x");
    client.write(kind::WINDOW_UPDATE, 0, 13, &[0; 4]);
    client.write_call(15, "/Hold", b"x");
    frame::write_window_update(15, (1 << 31) - 1, &mut client.out);
    client.send().await;
    client.assert_reset(13, Reason::Protocol).await;
    client.assert_reset(15, Reason::FlowControl).await;
    client.write(kind::PRIORITY, 0, 17, &[0; 4]);
    client.send().await;
    client.assert_reset(17, Reason::FrameSize).await;
    // Late frames of closed streams, and frames of unknown types, are ignored.
    client.write(kind::DATA, 0, 9, b"late");
    client.write(kind::WINDOW_UPDATE, 0, 9, &[0, 0, 0, 1]);
    frame::write_reset(9, Reason::NoError, &mut client.out);
    client.write(0xfa, 0xff, 99, b"unknown");
    client.write_call(19, "/Echo", b"well");
    client.send().await;
    client.assert_answered(19, b"well").await;
    assert_eq!(client.echo.in_flight(), 0);
}

#[tokio::test]
async fn the_size_of_a_header_block_is_limited() {
    let mut client = Client::new().await;
    client.write(kind::HEADERS, 0, 1, &fuzz::request("/Echo"));
    for _ in 0..100 {
        client.write(kind::CONTINUATION, 0, 1, b"");
    }
    client.send().await;
    client.assert_gone(Reason::EnhanceYourCalm).await;

    // A short block that decodes to very long headers: it adds a table entry of 4000 bytes, and each of its last 5000
    // bytes refers to that entry.
    let mut client = Client::new().await;
    let mut block = fuzz::request("/Echo");
    block.push(0x40);
    hpack::write_text(b"x", &mut block);
    hpack::write_text(&[b'y'; 4000], &mut block);
    block.resize(block.len() + 5000, 0x80 | 62);
    client.write(kind::HEADERS, END_BOTH, 1, &block);
    client.write_call(3, "/Echo", b"x");
    client.send().await;
    let (header, payload) = client.receive().await;
    assert_eq!((header.stream, header.flags), (1, END_BOTH));
    assert!(String::from_utf8_lossy(&payload).contains("431"));
    client.assert_answered(3, b"x").await;
}

#[tokio::test]
async fn rapid_resets_close_the_connection() {
    let mut client = Client::new().await;
    for stream in (1..4000).step_by(2) {
        client.write_call(stream, "/Hold", b"x");
        frame::write_reset(stream, Reason::NoError, &mut client.out);
    }
    // The write may fail, because the server disconnects before it has read everything.
    let _ = client.pipe.write_all(&client.out).await;
    client.assert_gone(Reason::EnhanceYourCalm).await;
    assert_eq!(client.echo.in_flight(), 0);
    assert!(client.echo.begun() < 1500, "{}", client.echo.begun());
}

/// When the journal is unavailable for a moment, very many calls reach their deadlines together, and the client cancels
/// them all. That must not count as a rapid reset attack.
#[tokio::test(start_paused = true)]
async fn cancelling_older_calls_is_not_rate_limited() {
    let mut client = Client::new().await;
    for round in 0..40 {
        let streams = (0..100).map(|call| 2 * (100 * round + call) + 1);
        streams.clone().for_each(|stream| client.write_call(stream, "/Hold", b"x"));
        client.send().await;
        tokio::time::sleep(Duration::from_millis(21)).await;
        streams.for_each(|stream| frame::write_reset(stream, Reason::NoError, &mut client.out));
        client.send().await;
    }
    client.write_call(8001, "/Echo", b"x");
    client.send().await;
    client.assert_answered(8001, b"x").await;
}

/// Some clients open a new stream for each lease renewal, and cancel the stream when they have the response.
#[tokio::test(start_paused = true)]
async fn cancelling_answered_calls_is_not_rate_limited() {
    let mut client = Client::new().await;
    for stream in (1..4000).step_by(2) {
        client.write(kind::HEADERS, flag::END_HEADERS, stream, &fuzz::request("/Stream"));
        client.write(kind::DATA, 0, stream, b"x");
        client.send().await;
        assert_eq!([client.receive().await.0.kind, client.receive().await.0.kind], [kind::HEADERS, kind::DATA]);
        client.write(kind::DATA, flag::END_STREAM, stream, b"");
        frame::write_reset(stream, Reason::NoError, &mut client.out);
    }
    client.write_call(4001, "/Echo", b"x");
    client.send().await;
    client.assert_answered(4001, b"x").await;
}

/// A client that provokes resets with protocol errors is rate limited like a client that cancels its calls.
#[tokio::test]
async fn rapid_stream_errors_close_the_connection() {
    let mut client = Client::new().await;
    for stream in (1..4000).step_by(2) {
        client.write_call(stream, "/Hold", b"x");
        client.write(kind::WINDOW_UPDATE, 0, stream, &[0; 4]);
    }
    // The write may fail, because the server disconnects before it has read everything.
    let _ = client.pipe.write_all(&client.out).await;
    client.assert_gone_after(kind::RST_STREAM, Reason::EnhanceYourCalm).await;
    assert_eq!(client.echo.in_flight(), 0);
    assert!(client.echo.begun() < 1500, "{}", client.echo.begun());
}

/// The server must not send the largest value to mean "no limit", because grpc-java over OkHttp reads 2^32 - 1 as -1
/// and then never begins a call.
#[tokio::test]
async fn settings_omit_the_stream_limit_if_there_is_none() {
    for (limit, expected) in [(None, None), (Some(7), Some((3, 7)))] {
        let session = Session::new(Echo::default(), limit, Duration::ZERO, fuzz::account(0));
        let header = Header::read(&session.out).unwrap();
        let settings = frame::settings(&session.out[HEADER_BYTES..HEADER_BYTES + header.length]);
        assert_eq!(settings.into_iter().find(|(name, _)| *name == 3), expected);
    }
}

/// A client that sends calls and reads nothing gets only the responses that fit into the output buffer. Once it reads,
/// it gets the rest.
#[tokio::test]
async fn a_client_that_does_not_read_gets_backpressure() {
    const CALLS: u32 = 20_000;
    let mut client = Client::with(&[(4, (1 << 31) - 1)], CALLS).await;
    frame::write_window_update(0, 1 << 30, &mut client.out);
    for number in 0..CALLS {
        client.write_call(2 * number + 1, "/Large", &10_000u32.to_be_bytes());
    }
    let all = std::mem::take(&mut client.out);
    let (mut reads, mut writes) = tokio::io::split(client.pipe);
    let writing = tokio::spawn(async move { writes.write_all(&all).await });
    tokio::time::sleep(Duration::from_millis(200)).await;
    let answered = client.echo.begun();
    assert!(answered * 10_000 < OUT_BYTES_MAX + PIPE_BYTES + 100_000, "{answered} calls were answered");
    let mut left = CALLS as usize;
    let mut bytes = [0; HEADER_BYTES];
    let mut payload = [0; 16 << 10];
    while left > 0 {
        reads.read_exact(&mut bytes).await.unwrap();
        let header = Header::read(&bytes).unwrap();
        reads.read_exact(&mut payload[..header.length]).await.unwrap();
        left -= usize::from(header.kind == kind::HEADERS && header.flags & flag::END_STREAM != 0);
    }
    writing.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_client_that_pings_without_reading_gets_backpressure() {
    let mut client = Client::new().await;
    frame::write_ping(0, *b"12345678", &mut client.out);
    let pings = client.out.repeat(1000);
    let mut sent_bytes = 0;
    while tokio::time::timeout(Duration::from_millis(100), client.pipe.write_all(&pings)).await.is_ok() {
        sent_bytes += pings.len();
        assert!(sent_bytes < 2 * (REPLY_BYTES_MAX + 2 * PIPE_BYTES), "the server never stops reading pings");
    }
}

/// Sending more than the window allows is a protocol error, also on a stream that no handler reads.
#[tokio::test]
async fn data_above_the_window_is_a_protocol_error() {
    let mut client = Client::new().await;
    client.write(kind::HEADERS, flag::END_HEADERS, 1, &fuzz::request("/Stream"));
    client.send().await;
    // The client does not read the echoed response, and the pipe buffers only a little of it. So the server soon stops
    // consuming the request and growing the window, while the client keeps sending.
    let piece = [0; 16 << 10];
    let mut sent_bytes = 0;
    let is_read = loop {
        client.write(kind::DATA, 0, 1, &piece);
        let out = std::mem::take(&mut client.out);
        match tokio::time::timeout(Duration::from_millis(500), client.pipe.write_all(&out)).await {
            Ok(written) => written.unwrap(),
            Err(_) => break false,
        }
        sent_bytes += piece.len();
        if sent_bytes > 4 << 20 {
            break true;
        }
    };
    assert!(is_read, "the server stopped reading after {sent_bytes} bytes");
    loop {
        let (header, payload) = client.receive().await;
        if header.kind == kind::RST_STREAM {
            assert_eq!(frame::number(&payload), Some(Reason::FlowControl as u32));
            break;
        }
    }
}
