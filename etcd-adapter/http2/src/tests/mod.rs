//! Tests of whole connections over a pipe: with the `h2` crate as client, and frame by frame.

mod bounds;
mod frames;
mod peers;
mod time;

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio_util::sync::CancellationToken;

use super::RequestHandler;
use super::connection::{Http2Connection, TransportSettings};
use super::fuzz::frame::{self, HEADER_BYTES, Http2ErrorCode, Http2FrameHeader, flag, kind};
use super::fuzz::{self, EchoHandler, enveloped, hpack};

const PIPE_BYTES: usize = 64 << 10;

fn transport(concurrent_streams: u32) -> TransportSettings {
    TransportSettings {
        concurrent_streams: Some(concurrent_streams),
        keepalive_min_time: Duration::ZERO,
        keepalive_interval: Duration::from_secs(10),
        keepalive_timeout: Duration::from_secs(5),
    }
}

/// Serves a connection on a pipe. The client must not send the preface.
fn serve<A: RequestHandler>(
    handler: A,
    transport: TransportSettings,
    stop: CancellationToken,
) -> (DuplexStream, tokio::task::JoinHandle<std::io::Result<()>>) {
    let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
    let connection = Http2Connection::new(
        theirs,
        handler,
        transport,
        fuzz::account(fuzz::MEMORY_BYTES),
        stop,
    );
    (ours, tokio::spawn(tokio::task::unconstrained(connection)))
}

/// A test client that sends and receives single frames.
struct Client {
    pipe: DuplexStream,
    served: tokio::task::JoinHandle<std::io::Result<()>>,
    echo: EchoHandler,
    stop: CancellationToken,
    out: Vec<u8>,
}

impl Client {
    /// A client that has sent its settings and received the server's.
    async fn with(settings: &[(u16, u32)], concurrent_streams: u32) -> Client {
        let echo = EchoHandler::default();
        let stop = CancellationToken::new();
        let (pipe, served) = serve(echo.clone(), transport(concurrent_streams), stop.clone());
        let mut client = Client {
            pipe,
            served,
            echo,
            stop,
            out: Vec::new(),
        };
        frame::write_settings(settings, &mut client.out);
        client.send().await;
        let (header, _) = client.receive().await;
        assert_eq!((header.kind, header.flags), (kind::SETTINGS, 0));
        let (header, _) = client.receive().await;
        assert_eq!((header.kind, header.stream), (kind::WINDOW_UPDATE, 0));
        let (header, _) = client.receive().await;
        assert_eq!((header.kind, header.flags), (kind::SETTINGS, flag::ACK));
        client
    }

    async fn new() -> Client {
        Client::with(&[], 100).await
    }

    /// Sends the frames that were written into `out`.
    async fn send(&mut self) {
        self.pipe
            .write_all(&std::mem::take(&mut self.out))
            .await
            .unwrap();
    }

    fn write(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        fuzz::write(kind, flags, stream, payload, &mut self.out);
    }

    fn write_call(&mut self, stream: u32, path: &str, message: &[u8]) {
        fuzz::write_call(stream, path, message, &mut self.out);
    }

    async fn receive(&mut self) -> (Http2FrameHeader, Vec<u8>) {
        let mut bytes = [0; HEADER_BYTES];
        let read = async {
            self.pipe.read_exact(&mut bytes).await.unwrap();
            let header = Http2FrameHeader::read(&bytes).unwrap();
            let mut payload = vec![0; header.length];
            self.pipe.read_exact(&mut payload).await.unwrap();
            (header, payload)
        };
        tokio::time::timeout(Duration::from_secs(60), read)
            .await
            .expect("a frame")
    }

    /// Asserts that the server sends nothing for now.
    async fn assert_silence(&mut self) {
        let mut byte = [0];
        let read = tokio::time::timeout(Duration::from_millis(20), self.pipe.read(&mut byte)).await;
        assert!(read.is_err(), "the server sent unexpected bytes");
    }

    /// Asserts that a unary call gets a complete response.
    async fn assert_answered(&mut self, stream: u32, message: &[u8]) {
        let (header, _) = self.receive().await;
        assert_eq!(
            (header.kind, header.stream, header.flags),
            (kind::HEADERS, stream, flag::END_HEADERS)
        );
        let (header, data) = self.receive().await;
        assert_eq!(
            (header.kind, header.stream, header.flags),
            (kind::DATA, stream, 0)
        );
        assert_eq!(data, enveloped(message));
        let (header, _) = self.receive().await;
        let end = flag::END_HEADERS | flag::END_STREAM;
        assert_eq!(
            (header.kind, header.stream, header.flags),
            (kind::HEADERS, stream, end)
        );
    }

    async fn assert_reset(&mut self, stream: u32, reason: Http2ErrorCode) {
        let (header, payload) = self.receive().await;
        assert_eq!(
            (header.kind, header.stream),
            (kind::RST_STREAM, stream),
            "{payload:?}"
        );
        assert_eq!(frame::number(&payload), Some(reason as u32));
    }

    async fn assert_gone(&mut self, reason: Http2ErrorCode) {
        let frame = self.receive().await;
        self.assert_end(frame, reason).await;
    }

    /// Asserts that the connection ends for this reason, after any number of frames of the type
    /// `skipped`.
    async fn assert_gone_after(&mut self, skipped: u8, reason: Http2ErrorCode) {
        let mut frame = self.receive().await;
        while frame.0.kind == skipped {
            frame = self.receive().await;
        }
        self.assert_end(frame, reason).await;
    }

    async fn assert_end(
        &mut self,
        (header, payload): (Http2FrameHeader, Vec<u8>),
        reason: Http2ErrorCode,
    ) {
        assert_eq!(header.kind, kind::GOAWAY, "{header:?}");
        assert_eq!(frame::number(&payload[4..]), Some(reason as u32));
        assert_eq!(
            self.pipe.read(&mut [0]).await.unwrap(),
            0,
            "the server sent more after GOAWAY"
        );
    }
}
