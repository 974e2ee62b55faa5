//! The crate `h2`, which implements framing, HPACK, flow control and the states of streams.
//!
//! `h2` reads and writes a [`Pipe`] in memory instead of the socket. On a socket, it would read for
//! as long as the client sends, and keep all requests that it finds. It would also make a system
//! call for each response of more than a kilobyte. Here it gets one batch of [`InputFrameBatch`] at
//! a time, and its output is collected, so it never holds a queue of frames.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes, BytesMut};
use futures::FutureExt;
use h2::server::{Builder, Connection, SendResponse};
use h2::{Ping, PingPong, Reason, RecvStream};
use http::Request;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The connection preface, which a client sends before its first frame.
pub const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Longest payload of a frame in either direction, in bytes. This is the protocol's default.
pub const PAYLOAD_MAX: usize = 16 << 10;
/// Receive window of a stream, in bytes. It stays at the protocol's small default, because a client
/// may open very many streams and fill all their windows, and a granted window cannot be revoked.
pub const STREAM_WINDOW: usize = 65_535;
/// Receive window of a connection, in bytes. The memory budget is the real limit. A smaller window
/// could deadlock, because the messages that wait for admission keep their part of it.
const CONNECTION_WINDOW: u32 = 1 << 30;
/// Limit on the total size of the headers of a request, in bytes as RFC 9113 counts them. Some
/// clients send 80 KiB of metadata.
const LIST_BYTES_MAX: u32 = 128 << 10;
/// Size in bytes of the header of a frame: three bytes of length, the type, the flags, and four
/// bytes of stream id.
pub const HEADER_BYTES: usize = 9;
/// An [`InputFrameBatch`] takes no further frame once it has this many bytes. That limits it to
/// about a hundred frames.
const INPUT_BYTES: usize = 1 << 10;

const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;
const ACK: u8 = 1;

/// The frames that `h2` gets in one step. They begin at most one request.
pub struct InputFrameBatch<'a> {
    /// The kind of the first frame. All further frames are of [`LimitedFrameKind::Other`].
    pub kind: LimitedFrameKind,
    pub bytes: &'a [u8],
}

/// The kinds of frames for which the session has limits that `h2` lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitedFrameKind {
    Headers,
    /// More of a header block that did not fit into one frame.
    Continuation,
    Ping,
    PingAnswer,
    /// SETTINGS or GOAWAY, for which `h2` visits every open stream.
    AllStreams,
    Other,
}

impl InputFrameBatch<'_> {
    /// The next input at the beginning of `bytes`. `None` if no frame is complete.
    pub fn next(bytes: &[u8]) -> Option<InputFrameBatch<'_>> {
        let (kind, mut length) = first_frame(bytes)?;
        while matches!(kind, LimitedFrameKind::Headers | LimitedFrameKind::Other)
            && length < INPUT_BYTES
            && let Some((LimitedFrameKind::Other, more)) = first_frame(&bytes[length..])
        {
            length += more;
        }
        Some(InputFrameBatch {
            kind,
            bytes: &bytes[..length],
        })
    }
}

/// The kind and the size in bytes of the first frame, if it is complete. `h2` checks whether the
/// frame is valid.
fn first_frame(bytes: &[u8]) -> Option<(LimitedFrameKind, usize)> {
    let [high, middle, low, kind, flags, ..] = *bytes.first_chunk::<HEADER_BYTES>()?;
    let length = u32::from_be_bytes([0, high, middle, low]) as usize;
    if length > PAYLOAD_MAX {
        // The header alone makes `h2` end the connection.
        return Some((LimitedFrameKind::Other, HEADER_BYTES));
    }
    let kind = match kind {
        HEADERS => LimitedFrameKind::Headers,
        CONTINUATION => LimitedFrameKind::Continuation,
        PING if flags & ACK == 0 => LimitedFrameKind::Ping,
        PING => LimitedFrameKind::PingAnswer,
        SETTINGS | GOAWAY => LimitedFrameKind::AllStreams,
        _ => LimitedFrameKind::Other,
    };
    (bytes.len() >= HEADER_BYTES + length).then_some((kind, HEADER_BYTES + length))
}

/// The server's end of a connection.
pub struct Http2Codec {
    /// `None` once the connection has ended.
    connection: Option<Connection<Pipe, Bytes>>,
    pipe: Pipe,
    pings: Option<PingPong>,
    is_closing: bool,
    /// Number of our pings that the client has not answered.
    unanswered: usize,
}

impl Http2Codec {
    /// Writes our settings to `out`. The caller must have read the client's preface.
    pub fn new(concurrent_max: Option<u32>, out: &mut Vec<u8>) -> Http2Codec {
        let mut builder = Builder::new();
        builder.initial_connection_window_size(CONNECTION_WINDOW);
        builder.max_header_list_size(LIST_BYTES_MAX);
        // This limit counts for the life of a connection, and includes late frames of refused
        // streams. So it would end the connections of well-behaved clients. The session has a rate
        // limit instead.
        builder.max_local_error_reset_streams(None);
        // If there is no limit, omit the setting instead of sending the largest value. grpc-java
        // reads 2^32 - 1 as -1, and then never begins a call.
        if let Some(most) = concurrent_max {
            builder.max_concurrent_streams(most);
        }
        let pipe = Pipe::default();
        pipe.0.lock().input.extend_from_slice(PREFACE);
        // The handshake needs only the preface, so it neither waits nor fails.
        let mut connection = builder
            .handshake(pipe.clone())
            .now_or_never()
            .and_then(Result::ok);
        out.append(&mut pipe.0.lock().output);
        let pings = connection.as_mut().and_then(Connection::ping_pong);
        let mut wire = Http2Codec {
            connection,
            pipe,
            pings,
            is_closing: false,
            unanswered: 0,
        };
        wire.flush(out);
        wire
    }

    /// Whether the connection has ended, gracefully or because of an error.
    pub fn has_ended(&self) -> bool {
        self.connection.is_none()
    }

    /// Lets `h2` handle the bytes of one [`InputFrameBatch`], and appends all frames that it can
    /// send to `out`. Returns the request that the input begins.
    pub fn exchange(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
    ) -> Option<(Request<RecvStream>, SendResponse<Bytes>)> {
        let connection = self.connection.as_mut()?;
        let mut buffers = self.pipe.0.lock();
        buffers.input.extend_from_slice(input);
        buffers.output = std::mem::take(out);
        drop(buffers);
        // The connection needs no waker, because only the session gives it work, and the pipe never
        // blocks a write.
        let accepted = connection.accept().now_or_never();
        *out = std::mem::take(&mut self.pipe.0.lock().output);
        match accepted? {
            Some(Ok(request)) => return Some(request),
            Some(Err(error)) => tracing::debug!("a client broke the rules of HTTP/2: {error}"),
            None => {}
        }
        self.connection = None;
        None
    }

    /// Appends the frames that streams have queued to `out`.
    pub fn flush(&mut self, out: &mut Vec<u8>) {
        self.exchange(&[], out);
    }

    /// Begins a graceful close: a GOAWAY frame, a ping, and a second GOAWAY frame once the ping is
    /// answered. The connection ends with its last stream.
    pub fn close(&mut self, out: &mut Vec<u8>) {
        if let Some(connection) = &mut self.connection
            && !self.is_closing
        {
            connection.graceful_shutdown();
            self.is_closing = true;
            self.unanswered += 1;
            self.flush(out);
        }
    }

    /// Ends the connection with the error ENHANCE_YOUR_CALM, and `text` as the debug data of its
    /// GOAWAY frame.
    pub fn abort(&mut self, text: &str, out: &mut Vec<u8>) {
        const GOAWAY_PAYLOAD_BYTES: usize = 8;
        let Some(connection) = &mut self.connection else {
            return;
        };
        tracing::debug!("a client exceeded a limit of HTTP/2: {text}");
        connection.abrupt_shutdown(Reason::ENHANCE_YOUR_CALM);
        self.flush(out);
        // `h2` takes no debug data, so lengthen the frame that it has written last.
        let last = out.last_chunk_mut::<{ HEADER_BYTES + GOAWAY_PAYLOAD_BYTES }>();
        if let Some([0, 0, length, GOAWAY, ..]) = last
            && let Ok(longer) = u8::try_from(GOAWAY_PAYLOAD_BYTES + text.len())
        {
            *length = longer;
            out.extend_from_slice(text.as_bytes());
        }
    }

    /// Sends a ping, unless the last one is still unanswered.
    pub fn ping(&mut self, out: &mut Vec<u8>) {
        let Some(pings) = &mut self.pings else { return };
        // `h2` sends the next ping only after the answer to the last one was collected.
        let _ = pings.poll_pong(&mut Context::from_waker(Waker::noop()));
        if pings.send_ping(Ping::opaque()).is_ok() {
            self.unanswered += 1;
        }
        self.flush(out);
    }

    /// Counts the answer to a ping. Returns false if no answer is due.
    pub fn count_ping_answer(&mut self) -> bool {
        let is_due = self.unanswered > 0;
        self.unanswered -= usize::from(is_due);
        is_due
    }
}

/// What `h2` has in place of a socket. Clones share the buffers.
#[derive(Clone, Default)]
struct Pipe(Arc<Mutex<Buffers>>);

#[derive(Default)]
struct Buffers {
    input: BytesMut,
    output: Vec<u8>,
}

impl AsyncRead for Pipe {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let input = &mut self.0.lock().input;
        if input.is_empty() {
            return Poll::Pending;
        }
        let length = input.len().min(into.remaining());
        into.put_slice(&input[..length]);
        input.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().output.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
