//! Tests of keepalive, of graceful close and of the drain.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_client_that_does_not_answer_a_ping_is_disconnected() {
    let mut client = Client::new().await;
    let began = tokio::time::Instant::now();
    let (header, payload) = client.receive().await;
    assert_eq!((header.kind, header.flags), (kind::PING, 0));
    assert_eq!(began.elapsed().as_secs(), 10);
    client.write(kind::PING, flag::ACK, 0, &payload);
    client.send().await;
    let (header, _) = client.receive().await;
    assert_eq!(header.kind, kind::PING);
    assert!(
        (20..=25).contains(&began.elapsed().as_secs()),
        "{:?}",
        began.elapsed()
    );
    let ended = client.served.await.unwrap().unwrap_err();
    assert_eq!(ended.kind(), std::io::ErrorKind::TimedOut);
    assert!(began.elapsed().as_secs() <= 31, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_bandwidth_ping_is_answered_late_unless_much_is_sent() {
    const BANDWIDTH: [u8; 8] = [2, 4, 16, 16, 9, 14, 7, 7];
    let mut client = Client::new().await;
    let answered_after = async |client: &mut Client, expected: [u8; 8]| {
        let began = tokio::time::Instant::now();
        let (header, payload) = client.receive().await;
        assert_eq!(
            (header.kind, header.flags, &payload[..]),
            (kind::PING, flag::ACK, &expected[..])
        );
        began.elapsed().as_millis()
    };
    client.write(kind::PING, 0, 0, &BANDWIDTH);
    client.write_call(1, "/Echo", b"small");
    client.send().await;
    client.assert_answered(1, b"small").await;
    assert!((100..=101).contains(&answered_after(&mut client, BANDWIDTH).await));

    // The client may need a larger window for these responses.
    client.write(kind::PING, 0, 0, &BANDWIDTH);
    for stream in [3, 5, 7] {
        client.write_call(stream, "/Echo", &[7; 12_000]);
        client.send().await;
        client.assert_answered(stream, &[7; 12_000]).await;
    }
    assert_eq!(answered_after(&mut client, BANDWIDTH).await, 0);

    // No other ping waits, and none is overtaken.
    client.write(kind::PING, 0, 0, &BANDWIDTH);
    client.write(kind::PING, 0, 0, &[0; 8]);
    client.send().await;
    assert_eq!(
        answered_after(&mut client, BANDWIDTH).await + answered_after(&mut client, [0; 8]).await,
        0
    );
}

/// A silent client with a call in progress is pinged early, whatever the keepalive interval.
/// Otherwise a vanished client would keep its place in the wait queue of an etcd lock.
#[tokio::test(start_paused = true)]
async fn a_call_of_a_vanished_client_ends_within_a_minute() {
    let rare_pings = TransportSettings {
        keepalive_interval: Duration::from_secs(7200),
        ..transport(100)
    };
    let echo = EchoHandler::default();
    let (mut pipe, served) = serve(echo.clone(), rare_pings, CancellationToken::new());
    let began = tokio::time::Instant::now();
    let mut out = Vec::new();
    frame::write_settings(&[], &mut out);
    pipe.write_all(&out).await.unwrap();
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert!(
        !served.is_finished(),
        "a client without calls may be silent for hours"
    );
    out.clear();
    fuzz::write_call(1, "/Hold", b"x", &mut out);
    pipe.write_all(&out).await.unwrap();
    served.await.unwrap().unwrap_err();
    assert_eq!(echo.in_flight(), 0);
    assert!(
        began.elapsed() < Duration::from_secs(660),
        "{:?}",
        began.elapsed()
    );
}

#[tokio::test]
async fn a_graceful_close_finishes_the_calls_in_progress() {
    let mut client = Client::new().await;
    client.write_call(1, "/Hold", b"x");
    client.send().await;
    client.assert_silence().await;
    client.stop.cancel();
    let (header, payload) = client.receive().await;
    assert_eq!(
        (header.kind, frame::number(&payload)),
        (kind::GOAWAY, Some((1 << 31) - 1))
    );
    let (header, ping) = client.receive().await;
    assert_eq!(header.kind, kind::PING);
    // A call that is sent before the client has received the GOAWAY is answered.
    client.write_call(3, "/Echo", b"y");
    client.write(kind::PING, flag::ACK, 0, &ping);
    client.send().await;
    client.assert_answered(3, b"y").await;
    let (header, payload) = client.receive().await;
    assert_eq!(
        (header.kind, frame::number(&payload)),
        (kind::GOAWAY, Some(3))
    );
    // A later call is ignored.
    client.write_call(5, "/Echo", b"z");
    client.send().await;
    client.assert_silence().await;
    client.echo.release();
    client.assert_answered(1, b"x").await;
    assert_eq!(client.pipe.read(&mut [0]).await.unwrap(), 0);
    drop(client.pipe);
    client.served.await.unwrap().unwrap();
}

/// When the server writes the last bytes, megabytes are still in the kernel's buffers. The server
/// must keep the socket open until the client has read them, because input to a closed socket makes
/// the kernel discard those buffers.
#[tokio::test]
async fn a_drain_waits_for_clients_that_read_slowly() {
    const BYTES: u32 = 4 << 20;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(64 << 10).unwrap();
    let (client, accepted) = tokio::join!(
        socket.connect(listener.local_addr().unwrap()),
        listener.accept()
    );
    let mut client = client.unwrap();
    let stop = CancellationToken::new();
    let served = tokio::spawn(Http2Connection::new(
        accepted.unwrap().0,
        EchoHandler::default(),
        transport(100),
        fuzz::account(fuzz::MEMORY_BYTES),
        stop.clone(),
    ));
    let mut out = Vec::new();
    frame::write_settings(&[(4, 0)], &mut out);
    frame::write_window_update(0, 1 << 30, &mut out);
    fuzz::write_call(1, "/Large", &BYTES.to_be_bytes(), &mut out);
    let mut received = 0;
    let mut ended = false;
    loop {
        client.write_all(&std::mem::take(&mut out)).await.unwrap();
        let mut bytes = [0; HEADER_BYTES];
        if client.read_exact(&mut bytes).await.is_err() {
            break;
        }
        let header = Http2FrameHeader::read(&bytes).unwrap();
        let mut payload = vec![0; header.length];
        client.read_exact(&mut payload).await.unwrap();
        match header.kind {
            kind::HEADERS if header.flags & flag::END_STREAM != 0 => ended = true,
            // The response has begun.
            kind::HEADERS => stop.cancel(),
            // This is the server's ping for the graceful close. Reply, and grant a window for the
            // whole response. No other stream is open, so the server begins to close as soon as it
            // has written the response.
            kind::PING if header.flags == 0 => {
                frame::write_ping(flag::ACK, payload.try_into().unwrap(), &mut out);
                frame::write_window_update(1, 1 << 30, &mut out);
            }
            kind::DATA => {
                received += header.length;
                frame::write_ping(0, *b"12345678", &mut out);
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            _ => {}
        }
    }
    assert_eq!((received, ended), (BYTES as usize + 5, true));
    drop(client);
    served.await.unwrap().unwrap();
}

#[tokio::test]
async fn calls_end_with_their_connection() {
    let mut client = Client::new().await;
    client.write_call(1, "/Hold", b"x");
    client.send().await;
    client.assert_silence().await;
    assert_eq!(client.echo.in_flight(), 1);
    drop(client.pipe);
    client.served.await.unwrap().unwrap_err();
    assert_eq!(client.echo.in_flight(), 0);
}
