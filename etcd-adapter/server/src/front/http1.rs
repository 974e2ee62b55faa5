//! Serves HTTP/1.1 with hyper, and enforces the same limits as the HTTP/2 server.
//!
//! A large response holds part of the memory budget for responses (answer memory) until the client
//! has read the response. If the client stops reading while other responses wait for memory, the
//! server closes the connection, because HTTP/1.1 cannot cancel a single response. It does the same
//! if a request is evicted.

use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, ready};
use std::time::Duration;

use bytes::Bytes;
use etcd_memory::answers::{MemoryPayer, PAYER};
use etcd_memory::{ChargedBytes, ConnectionCharges, HeldResponseMemory, RequestCharge};
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use proto::Trouble;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

/// Timeout for reading the headers of the next request, as in etcd. It is long because it includes
/// the idle time between requests, and clients keep idle connections for minutes.
const HEADERS_MAX: Duration = Duration::from_secs(300);
/// Limit on the headers of a request, and on buffered output, in bytes. Some clients send 80 KiB of
/// metadata.
const BUFFER_BYTES: usize = 128 << 10;
/// If a handler stops reading a request body early, the rest is read and discarded, as in etcd. If
/// the rest has more than this many bytes, the connection is closed.
const SKIP_BYTES_MAX: usize = 256 << 10;
/// The connection is also closed if discarding the rest of a body takes longer than this.
const SKIP_TIMEOUT: Duration = Duration::from_secs(10);
/// A piece of a response above this many bytes is charged to the connection, unless answer memory
/// counts it. Pages such as `/metrics` are smaller, so they are never refused.
const PIECE_BYTES_FREE: usize = 256 << 10;

/// Serves a connection until the client closes it. Once `leaving` is cancelled, the connection
/// closes after the current request.
pub async fn serve<I, F>(
    io: I,
    leaving: &CancellationToken,
    charges: &ConnectionCharges,
    respond: impl Fn(Request<RequestBody>) -> F,
) -> io::Result<()>
where
    I: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    F: Future<Output = Response<Body>>,
{
    let overdue = CancellationToken::new();
    let ended = CancellationToken::new();
    let service = hyper::service::service_fn(|mut request: Request<Incoming>| {
        let charge = charges.begin(Arc::new(Cancelling(ended.clone())).into());
        request.extensions_mut().insert(charge.clone());
        let responding = respond(request.map(|body| RequestBody {
            body: Some(body),
            ended: ended.clone(),
        }));
        let overdue = overdue.clone();
        async { Ok::<_, Infallible>(SentBody::response(responding.await, charge, overdue)) }
    });
    let mut builder = hyper::server::conn::http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEADERS_MAX)
        .max_buf_size(BUFFER_BYTES);
    // Write header names in title case (`Content-Type`), as etcd does, because some simple clients
    // compare them case-sensitively.
    builder.title_case_headers(true);
    let mut connection = pin!(builder.serve_connection(TokioIo::new(io), service));
    let serving = async {
        let served = tokio::select! {
            biased;
            () = leaving.cancelled() => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
            served = connection.as_mut() => served,
        };
        served.map_err(io::Error::other)
    };
    let serving = async {
        tokio::select! {
            biased;
            () = overdue.cancelled() => {
                tracing::warn!(
                    trouble = %Trouble::ANSWERS_DROPPED,
                    "ended a call whose client does not read, because others need the memory"
                );
                Err(io::ErrorKind::TimedOut.into())
            }
            () = ended.cancelled() => Err(io::ErrorKind::TimedOut.into()),
            served = serving => served,
        }
    };
    PAYER.scope(MemoryPayer::default(), serving).await
}

/// The body of a request, or `None` once it has been read to its end. If the body is dropped before
/// its end, the rest is read and discarded, to keep the connection usable. With an unread body,
/// hyper would close the connection without saying so in the response, and the client's next
/// request on that connection would fail.
pub struct RequestBody {
    body: Option<Incoming>,
    /// Ends the connection if the body breaks off. hyper then reads no more, so it would not notice
    /// that the client has gone, and a watch without events would stay for ever.
    ended: CancellationToken,
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(None);
        };
        let frame = ready!(Pin::new(body).poll_frame(context));
        if !matches!(frame, Some(Ok(_))) {
            self.body = None;
        }
        if matches!(frame, Some(Err(_))) {
            self.ended.cancel();
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Some(body) = self
            .body
            .take()
            .filter(|body| !http_body::Body::is_end_stream(body))
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let mut rest = Limited::new(body, SKIP_BYTES_MAX);
            let ended = self.ended.clone();
            let skip = async move {
                while let Some(is_read) = rest.frame().await.map(|frame| frame.is_ok()) {
                    if !is_read {
                        // Wait for the timeout, which leaves time for the response.
                        drop(rest);
                        return std::future::pending().await;
                    }
                }
            };
            runtime.spawn(async move {
                tokio::time::timeout(SKIP_TIMEOUT, skip)
                    .await
                    .map_err(|_| ended.cancel())
            });
        }
    }
}

/// The body of a response. It reports to the memory budget how many bytes were sent.
struct SentBody {
    body: Body,
    held: Option<HeldResponseMemory>,
    charge: RequestCharge,
    /// Length of the last frame. It counts as sent when hyper polls for the next one.
    frame_bytes: usize,
}

impl SentBody {
    /// `overdue` is cancelled if the client does not read the response while other responses wait
    /// for memory.
    fn response(
        mut response: Response<Body>,
        charge: RequestCharge,
        overdue: CancellationToken,
    ) -> Response<SentBody> {
        let held: Option<HeldResponseMemory> = response.extensions_mut().remove();
        if let Some(held) = &held {
            held.sending().on_lost(Arc::new(Cancelling(overdue)).into());
        }
        response.map(|body| SentBody {
            body,
            held,
            charge,
            frame_bytes: 0,
        })
    }
}

struct Cancelling(CancellationToken);

impl Wake for Cancelling {
    fn wake(self: Arc<Self>) {
        self.0.cancel();
    }
}

impl http_body::Body for SentBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let sent = std::mem::take(&mut self.frame_bytes);
        if let Some(held) = self.held.as_ref().filter(|_| sent > 0) {
            held.sending().sent(sent);
        }
        let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)?) else {
            return Poll::Ready(None);
        };
        self.frame_bytes = frame.data_ref().map_or(0, Bytes::len);
        if self.frame_bytes <= PIECE_BYTES_FREE
            || self
                .held
                .as_ref()
                .is_some_and(HeldResponseMemory::is_counted)
        {
            return Poll::Ready(Some(Ok(frame)));
        }
        let mut hold = self.charge.buffer();
        hold.set(self.frame_bytes).map_err(Status::from)?;
        Poll::Ready(Some(Ok(
            frame.map_data(|piece| Bytes::from_owner(ChargedBytes(piece, hold)))
        )))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
