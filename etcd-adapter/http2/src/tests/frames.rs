//! Frame-by-frame tests of the protocol rules that ordinary clients never exercise.

use super::*;
use crate::session::{Http2Session, OUT_BYTES_MAX, REPLY_BYTES_MAX};

const END_BOTH: u8 = flag::END_HEADERS | flag::END_STREAM;

#[tokio::test(start_paused = true)]
async fn headers_in_pieces_padding_and_trailers_are_understood() {
    let mut client = Client::new().await;
    let block = fuzz::request("/Echo");
    let first = [&[2, 0, 0, 0, 0, 9], &block[..5], &[0, 0]].concat();
    client.write(kind::HEADERS, flag::PADDED | flag::PRIORITY, 1, &first);
    client.write(kind::CONTINUATION, 0, 1, &block[5..9]);
    client.write(kind::CONTINUATION, flag::END_HEADERS, 1, &block[9..]);
    let message = enveloped(b"in pieces");
    client.write(
        kind::DATA,
        flag::PADDED,
        1,
        &[&[3], &message[..7], &[0; 3]].concat(),
    );
    client.write(kind::DATA, 0, 1, b"");
    client.write(kind::DATA, 0, 1, &message[7..]);
    let mut trailers = Vec::new();
    hpack::write_header(b"x", b"y", &mut trailers);
    client.write(kind::HEADERS, END_BOTH, 1, &trailers);
    client.send().await;
    client.assert_answered(1, b"in pieces").await;
}

/// gRPC's C core spells out the name and the value. Go's client uses the static table and Huffman
/// coding. Both refer to their table from the second call on.
#[tokio::test(start_paused = true)]
async fn an_authority_that_is_no_host_name_is_accepted() {
    let mut of_c = vec![0x40];
    hpack::write_text(b":authority", &mut of_c);
    hpack::write_text(b"10.0.0.1:2379,10.0.0.2:2379", &mut of_c);
    let mut path = Vec::new();
    httlib_huffman::encode(b"/run/etcd/etcd.sock", &mut path).unwrap();
    let of_go = [&[0x41, 0x80 | path.len() as u8], &path[..]].concat();
    let newest_of_table = vec![0x80 | 62];
    for spelled_out in [of_c, of_go] {
        let mut client = Client::new().await;
        for (stream, authority) in [(1, &spelled_out), (3, &newest_of_table)] {
            let block = [&authority[..], &fuzz::request("/Echo")].concat();
            client.write(kind::HEADERS, flag::END_HEADERS, stream, &block);
            client.write(kind::DATA, flag::END_STREAM, stream, &enveloped(b"call"));
            client.send().await;
            client.assert_answered(stream, b"call").await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn changing_send_windows_are_respected() {
    let mut client = Client::with(&[(4, 0)], 100).await;
    client.write_call(1, "/Large", &100u32.to_be_bytes());
    client.send().await;
    let data = |header: Http2FrameHeader| (header.kind, header.length, header.flags);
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
    // Ten bytes were sent, so an initial window of 5 leaves the stream's window at -5. The first
    // update of 5 raises it to 0, and the second to 5.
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

#[tokio::test(start_paused = true)]
async fn streams_above_the_limit_are_refused_and_others_continue() {
    let mut client = Client::with(&[], 2).await;
    for stream in [1, 3, 5] {
        client.write_call(stream, "/Hold", b"x");
    }
    client.send().await;
    client.assert_reset(5, Http2ErrorCode::RefusedStream).await;
    // The answer to the refused call's DATA frame.
    client.assert_reset(5, Http2ErrorCode::StreamClosed).await;
    assert_eq!(client.echo.in_flight(), 2);
    frame::write_reset(1, Http2ErrorCode::NoError, &mut client.out);
    client.write_call(7, "/Echo", b"y");
    client.send().await;
    client.assert_answered(7, b"y").await;
    assert_eq!(
        client.echo.in_flight(),
        1,
        "the call of stream 1 must be cancelled"
    );
    client.echo.release();
    client.assert_answered(3, b"x").await;
}

/// A connection error ends the connection and its calls, even if the offending frame never arrives
/// completely.
#[tokio::test(start_paused = true)]
async fn an_error_of_the_connection_ends_it() {
    let mut client = Client::new().await;
    client.write_call(1, "/Hold", b"x");
    frame::write_header(kind::DATA, 0, 1, 1 << 20, &mut client.out);
    client.send().await;
    client.assert_gone(Http2ErrorCode::FrameSize).await;
    assert_eq!(client.echo.in_flight(), 0);
    drop(client.pipe);
    client.served.await.unwrap().unwrap();
}

/// A stream error ends only that stream, and cancels its call.
#[tokio::test(start_paused = true)]
async fn an_error_of_a_stream_resets_it() {
    let mut client = Client::new().await;
    client.write_call(1, "/Hold", b"x");
    client.send().await;
    client.assert_silence().await;
    frame::write_window_update(1, (1 << 31) - 1, &mut client.out);
    client.send().await;
    client.assert_reset(1, Http2ErrorCode::FlowControl).await;
    client.write_call(3, "/Echo", b"well");
    client.send().await;
    client.assert_answered(3, b"well").await;
    assert_eq!(client.echo.in_flight(), 0);
}

#[tokio::test(start_paused = true)]
async fn the_size_of_a_header_block_is_limited() {
    let mut client = Client::new().await;
    client.write(kind::HEADERS, 0, 1, &fuzz::request("/Echo"));
    for _ in 0..100 {
        client.write(kind::CONTINUATION, 0, 1, b"");
    }
    client.send().await;
    client.assert_gone(Http2ErrorCode::EnhanceYourCalm).await;

    // A short block that decodes to very long headers: it adds a table entry of 4000 bytes, and
    // each of its last 50 bytes refers to that entry.
    let mut client = Client::new().await;
    let mut block = fuzz::request("/Echo");
    block.push(0x40);
    hpack::write_text(b"x", &mut block);
    hpack::write_text(&[b'y'; 4000], &mut block);
    block.resize(block.len() + 50, 0x80 | 62);
    client.write(kind::HEADERS, END_BOTH, 1, &block);
    client.write_call(3, "/Echo", b"x");
    client.send().await;
    let (header, payload) = client.receive().await;
    assert_eq!((header.stream, header.flags), (1, END_BOTH));
    // `:status: 431`, with the value in Huffman code.
    assert_eq!(payload, [0x48, 0x83, 0x69, 0x90, 0xff]);
    client.assert_answered(3, b"x").await;

    // Headers that exceed the limit many times over end the connection.
    block.resize(block.len() + 5000, 0x80 | 62);
    client.write(kind::HEADERS, END_BOTH, 5, &block);
    client.send().await;
    client.assert_gone(Http2ErrorCode::EnhanceYourCalm).await;
}

#[tokio::test(start_paused = true)]
async fn rapid_resets_close_the_connection() {
    let mut client = Client::new().await;
    for stream in (1..4000).step_by(2) {
        client.write_call(stream, "/Hold", b"x");
        frame::write_reset(stream, Http2ErrorCode::NoError, &mut client.out);
    }
    // The write may fail, because the server disconnects before it has read everything.
    let _ = client.pipe.write_all(&client.out).await;
    client.assert_gone(Http2ErrorCode::EnhanceYourCalm).await;
    assert_eq!(client.echo.in_flight(), 0);
    assert!(client.echo.begun() < 1500, "{}", client.echo.begun());
}

/// When the journal is unavailable for a moment, very many calls reach their deadlines together,
/// and the client cancels them all. That must not count as a rapid reset attack.
#[tokio::test(start_paused = true)]
async fn cancelling_older_calls_is_not_rate_limited() {
    let mut client = Client::new().await;
    for round in 0..40 {
        let streams = (0..100).map(|call| 2 * (100 * round + call) + 1);
        streams
            .clone()
            .for_each(|stream| client.write_call(stream, "/Hold", b"x"));
        client.send().await;
        tokio::time::sleep(Duration::from_millis(21)).await;
        streams.for_each(|stream| {
            frame::write_reset(stream, Http2ErrorCode::NoError, &mut client.out)
        });
        client.send().await;
    }
    client.write_call(8001, "/Echo", b"x");
    client.send().await;
    client.assert_answered(8001, b"x").await;
}

/// Some clients open a new stream for each lease renewal, and cancel the stream when they have the
/// response.
#[tokio::test(start_paused = true)]
async fn cancelling_answered_calls_is_not_rate_limited() {
    let mut client = Client::new().await;
    for stream in (1..4000).step_by(2) {
        client.write(
            kind::HEADERS,
            flag::END_HEADERS,
            stream,
            &fuzz::request("/Stream"),
        );
        client.write(kind::DATA, 0, stream, b"x");
        client.send().await;
        assert_eq!(
            [client.receive().await.0.kind, client.receive().await.0.kind],
            [kind::HEADERS, kind::DATA]
        );
        client.write(kind::DATA, flag::END_STREAM, stream, b"");
        frame::write_reset(stream, Http2ErrorCode::NoError, &mut client.out);
    }
    client.write_call(4001, "/Echo", b"x");
    client.send().await;
    client.assert_answered(4001, b"x").await;
}

/// A client that provokes resets with protocol errors is rate limited like a client that cancels
/// its calls.
#[tokio::test(start_paused = true)]
async fn rapid_stream_errors_close_the_connection() {
    let mut client = Client::new().await;
    for stream in (1..4000).step_by(2) {
        client.write_call(stream, "/Hold", b"x");
        frame::write_window_update(stream, (1 << 31) - 1, &mut client.out);
    }
    // The write may fail, because the server disconnects before it has read everything.
    let _ = client.pipe.write_all(&client.out).await;
    client
        .assert_gone_after(kind::RST_STREAM, Http2ErrorCode::EnhanceYourCalm)
        .await;
    assert_eq!(client.echo.in_flight(), 0);
    assert!(client.echo.begun() < 1500, "{}", client.echo.begun());
}

/// The server must not send the largest value to mean "no limit", because grpc-java over OkHttp
/// reads 2^32 - 1 as -1 and then never begins a call.
#[tokio::test(start_paused = true)]
async fn settings_omit_the_stream_limit_if_there_is_none() {
    for (limit, expected) in [(None, None), (Some(7), Some((3, 7)))] {
        let session = Http2Session::new(
            EchoHandler::default(),
            limit,
            Duration::ZERO,
            fuzz::account(0),
        );
        let header = Http2FrameHeader::read(&session.out).unwrap();
        let settings = frame::settings(&session.out[HEADER_BYTES..HEADER_BYTES + header.length]);
        assert_eq!(settings.into_iter().find(|(name, _)| *name == 3), expected);
    }
}

/// A client that sends calls and reads nothing gets only the responses that fit into the output
/// buffer. Once it reads, it gets the rest.
#[tokio::test(start_paused = true)]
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
    assert!(
        answered * 10_000 < OUT_BYTES_MAX + PIPE_BYTES + 100_000,
        "{answered} calls were answered"
    );
    let mut left = CALLS as usize;
    let mut bytes = [0; HEADER_BYTES];
    let mut payload = [0; 16 << 10];
    while left > 0 {
        reads.read_exact(&mut bytes).await.unwrap();
        let header = Http2FrameHeader::read(&bytes).unwrap();
        reads
            .read_exact(&mut payload[..header.length])
            .await
            .unwrap();
        left -= usize::from(header.kind == kind::HEADERS && header.flags & flag::END_STREAM != 0);
    }
    writing.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_client_that_pings_without_reading_gets_backpressure() {
    let mut client = Client::new().await;
    frame::write_ping(0, *b"12345678", &mut client.out);
    let pings = client.out.repeat(1000);
    let mut sent_bytes = 0;
    while tokio::time::timeout(Duration::from_millis(100), client.pipe.write_all(&pings))
        .await
        .is_ok()
    {
        sent_bytes += pings.len();
        assert!(
            sent_bytes < 2 * (REPLY_BYTES_MAX + 2 * PIPE_BYTES),
            "the server never stops reading pings"
        );
    }
}

/// Sending more than the window allows is a protocol error, also on a stream that no handler reads.
#[tokio::test(start_paused = true)]
async fn data_above_the_window_is_a_protocol_error() {
    let mut client = Client::new().await;
    client.write(
        kind::HEADERS,
        flag::END_HEADERS,
        1,
        &fuzz::request("/Stream"),
    );
    client.send().await;
    // The client does not read the echoed response, and the pipe buffers only a little of it. So
    // the server soon stops consuming the request and growing the window, while the client keeps
    // sending.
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
    assert!(
        is_read,
        "the server stopped reading after {sent_bytes} bytes"
    );
    loop {
        let (header, payload) = client.receive().await;
        if header.kind == kind::RST_STREAM {
            assert_eq!(
                frame::number(&payload),
                Some(Http2ErrorCode::FlowControl as u32)
            );
            break;
        }
    }
}
