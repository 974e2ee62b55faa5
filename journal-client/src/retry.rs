//! Transparent retries, as in Go's gRPC: repeats a call that the server has refused unseen.
//!
//! An adapter refuses calls while it drains a connection, fails over, or is short of memory. HTTP/2
//! guarantees that such a call has had no effect (RFC 9113, section 8.7), so even a write may be
//! repeated. No other failure is retried here, because its outcome is unknown.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use h2::Reason;
use http::{Request, Response};
use http_body::Frame;
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;
use tonic::transport::{Channel, Error};
use tower::{Service, ServiceExt};

/// The pause before each retry, in milliseconds. One drain can cost two attempts: the refused one,
/// and one that finds the connection closed.
const PAUSES_MS: [u64; 4] = [0, 0, 50, 200];
/// A call is not repeated once it has sent more than this many bytes. That is above etcd's largest
/// recommended request.
const KEPT_BYTES_MAX: usize = 16 << 20;

/// Makes a call on a channel that is ready for it.
pub(crate) fn call(
    channel: &mut Channel,
    request: Request<Body>,
) -> BoxFuture<'static, Result<Response<Body>, Error>> {
    let (head, body) = request.into_parts();
    let recording = Recording::new(body);
    let first = channel.call(Request::from_parts(head.clone(), Replay::of(&recording)));
    let channel = channel.clone();
    Box::pin(async move {
        let mut result = first.await;
        for pause_ms in PAUSES_MS {
            if !result.as_ref().is_err_and(is_unseen) || !recording.lock().rewind() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            let request = Request::from_parts(head.clone(), Replay::of(&recording));
            result = channel.clone().oneshot(request).await;
        }
        recording.lock().is_stopped = true;
        result
    })
}

/// Whether a failed call has certainly not reached the server's handler.
pub(crate) fn is_unseen(error: &impl std::error::Error) -> bool {
    std::iter::successors(error.source(), |&cause| cause.source()).any(|cause| {
        if let Some(error) = cause.downcast_ref::<h2::Error>() {
            // A graceful GOAWAY fails only the streams after the last one that the server has taken.
            let refusal = if error.is_go_away() {
                Reason::NO_ERROR
            } else {
                Reason::REFUSED_STREAM
            };
            return error.is_remote() && error.reason() == Some(refusal);
        }
        // hyper cancels the requests that are still in its queue when their connection ends.
        cause.downcast_ref().is_some_and(hyper::Error::is_canceled)
    })
}

/// The body of a request, with what has been sent of it.
struct Recording {
    rest: Body,
    has_ended: bool,
    kept: Vec<Bytes>,
    kept_bytes: usize,
    /// Whether `kept` takes no more frames, so that the call cannot be repeated.
    is_stopped: bool,
    /// The only attempt that may read the body.
    attempt: u32,
    /// How many frames of `kept` that attempt has read.
    replayed: usize,
}

impl Recording {
    fn new(body: Body) -> Arc<Mutex<Recording>> {
        Arc::new(Mutex::new(Recording {
            rest: body,
            has_ended: false,
            kept: Vec::new(),
            kept_bytes: 0,
            is_stopped: false,
            attempt: 0,
            replayed: 0,
        }))
    }

    /// Ends the present attempt. Returns whether the next one can send the whole body.
    fn rewind(&mut self) -> bool {
        self.attempt += 1;
        self.replayed = 0;
        !self.is_stopped
    }

    /// Records a frame of `rest`. `None` stands for an error or trailers, which cannot be replayed.
    fn keep(&mut self, data: Option<&Bytes>) {
        match data {
            Some(data) if !self.is_stopped && self.kept_bytes + data.len() <= KEPT_BYTES_MAX => {
                self.kept_bytes += data.len();
                self.kept.push(data.clone());
                self.replayed += 1;
            }
            _ => {
                self.is_stopped = true;
                self.kept.clear();
            }
        }
    }
}

/// The body of one attempt: what earlier attempts have sent, and then the rest.
struct Replay {
    recording: Arc<Mutex<Recording>>,
    attempt: u32,
}

impl Replay {
    fn of(recording: &Arc<Mutex<Recording>>) -> Body {
        Body::new(Replay {
            recording: recording.clone(),
            attempt: recording.lock().attempt,
        })
    }
}

impl http_body::Body for Replay {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut recording = self.recording.lock();
        if recording.attempt != self.attempt {
            return Poll::Ready(Some(Err(Status::cancelled("the call was refused"))));
        }
        if let Some(data) = recording.kept.get(recording.replayed).cloned() {
            recording.replayed += 1;
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        if recording.has_ended {
            return Poll::Ready(None);
        }
        let frame = ready!(Pin::new(&mut recording.rest).poll_frame(cx));
        match &frame {
            Some(frame) => recording.keep(frame.as_ref().ok().and_then(Frame::data_ref)),
            None => recording.has_ended = true,
        }
        Poll::Ready(frame)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::io;

    use async_trait::async_trait;
    use http_body_util::Full;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;
    use crate::transport::{ChannelOptions, Connector, Io, channel};

    /// What the server does with a whole request.
    #[derive(Clone, Copy, Debug)]
    enum Reaction {
        Answer,
        Reset(Reason),
        /// Sends a GOAWAY that leaves this stream out.
        GoAwayBefore,
        /// Sends a GOAWAY that includes this stream, and closes the connection.
        GoAwayAfter,
        Close,
    }

    /// A server that writes its frames by hand, because no library sends a GOAWAY on command.
    #[derive(Clone, Default)]
    struct ScriptedServer {
        script: Arc<Mutex<VecDeque<Reaction>>>,
        bodies: Arc<Mutex<Vec<Vec<u8>>>>,
    }

    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const GOAWAY: u8 = 7;
    const WINDOW_UPDATE: u8 = 8;
    const END_STREAM: u8 = 1;
    const END_HEADERS: u8 = 4;
    const STATUS_200: u8 = 0x88;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        [
            &[0, 0, payload.len() as u8, kind, flags][..],
            &stream.to_be_bytes(),
            payload,
        ]
        .concat()
    }

    impl ScriptedServer {
        async fn serve(self, mut io: DuplexStream) -> io::Result<()> {
            let window = |stream| frame(WINDOW_UPDATE, 0, stream, &(1u32 << 30).to_be_bytes());
            let go_away = |last: u32| frame(GOAWAY, 0, 0, &[last.to_be_bytes(), [0; 4]].concat());
            let mut preface = [0; 24];
            io.read_exact(&mut preface).await?;
            io.write_all(&[frame(SETTINGS, 0, 0, &[]), window(0)].concat())
                .await?;
            let mut body = Vec::new();
            loop {
                let length_and_kind = io.read_u32().await?;
                let kind = length_and_kind as u8;
                let flags = io.read_u8().await?;
                let stream = io.read_u32().await?;
                let mut payload = vec![0; length_and_kind as usize >> 8];
                io.read_exact(&mut payload).await?;
                match kind {
                    HEADERS => io.write_all(&window(stream)).await?,
                    DATA => body.extend(payload),
                    _ => continue,
                }
                if flags & END_STREAM == 0 {
                    continue;
                }
                self.bodies.lock().push(std::mem::take(&mut body));
                let reaction = self.script.lock().pop_front();
                let answer = match reaction.unwrap_or(Reaction::Answer) {
                    Reaction::Answer => {
                        frame(HEADERS, END_STREAM | END_HEADERS, stream, &[STATUS_200])
                    }
                    Reaction::Reset(reason) => {
                        frame(RST_STREAM, 0, stream, &u32::from(reason).to_be_bytes())
                    }
                    Reaction::GoAwayBefore => go_away(stream.saturating_sub(2)),
                    Reaction::GoAwayAfter => return io.write_all(&go_away(stream)).await,
                    Reaction::Close => return Ok(()),
                };
                io.write_all(&answer).await?;
            }
        }
    }

    #[async_trait]
    impl Connector for ScriptedServer {
        async fn connect(&self, _: &str) -> io::Result<Box<dyn Io>> {
            let (ours, theirs) = tokio::io::duplex(1 << 16);
            tokio::spawn(self.clone().serve(theirs));
            Ok(Box::new(ours))
        }
    }

    /// Returns whether a call succeeds, and how often the server has received it.
    async fn outcome(script: &[Reaction], body: &[u8]) -> (bool, usize) {
        let server = ScriptedServer::default();
        server.script.lock().extend(script);
        let options = ChannelOptions {
            retries_unseen: true,
            ..ChannelOptions::default()
        };
        let channel = channel("server:1", Arc::new(server.clone()), &options).unwrap();
        let request =
            Request::post("/call").body(Body::new(Full::new(Bytes::copy_from_slice(body))));
        let result = channel.oneshot(request.unwrap()).await;
        let bodies = server.bodies.lock();
        assert!(bodies.iter().all(|received| received == body));
        (result.is_ok(), bodies.len())
    }

    const REFUSE: Reaction = Reaction::Reset(Reason::REFUSED_STREAM);

    #[tokio::test]
    async fn a_call_that_is_refused_unseen_is_repeated() {
        assert_eq!(outcome(&[REFUSE], b"put").await, (true, 2));
        assert_eq!(outcome(&[Reaction::GoAwayBefore], b"put").await, (true, 2));
        assert_eq!(
            outcome(&[REFUSE, Reaction::GoAwayBefore], b"put").await,
            (true, 3)
        );
    }

    #[tokio::test]
    async fn a_call_that_may_have_had_an_effect_is_not_repeated() {
        for reaction in [
            Reaction::Reset(Reason::INTERNAL_ERROR),
            Reaction::Reset(Reason::NO_ERROR),
            Reaction::Reset(Reason::CANCEL),
            Reaction::GoAwayAfter,
            Reaction::Close,
        ] {
            assert_eq!(
                outcome(&[reaction], b"put").await,
                (false, 1),
                "{reaction:?}"
            );
        }
    }

    #[tokio::test]
    async fn retries_are_bounded_in_number_and_memory() {
        assert_eq!(
            outcome(&[REFUSE; 100], b"put").await,
            (false, 1 + PAUSES_MS.len())
        );
        assert_eq!(
            outcome(&[REFUSE], &vec![0; KEPT_BYTES_MAX + 1]).await,
            (false, 1)
        );
    }
}
