//! A gRPC channel that never panics, whatever the server responds.
//!
//! tonic panics when a gRPC status has details that are not base64, and any server at a configured
//! address can send such details. Journal nodes use this library too, and a node exits on every
//! panic. So this wrapper removes invalid details before tonic reads the status.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::TryFutureExt;
use futures::future::{BoxFuture, Either, MapOk};
use http::{HeaderMap, Request, Response};
use http_body::{Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::transport::channel::ResponseFuture;
use tower::Service;

use crate::retry;

type Inner = tonic::transport::Channel;
/// A call without retries, or one with them.
type Call =
    Either<ResponseFuture, BoxFuture<'static, Result<Response<Body>, tonic::transport::Error>>>;

#[derive(Debug, Clone)]
pub struct Channel {
    pub(crate) inner: Inner,
    pub(crate) retries_unseen: bool,
}

impl From<Inner> for Channel {
    fn from(inner: Inner) -> Channel {
        Channel {
            inner,
            retries_unseen: false,
        }
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Answer>;
    type Error = tonic::transport::Error;
    type Future = MapOk<Call, fn(Response<Body>) -> Response<Answer>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let call = if self.retries_unseen {
            Either::Right(retry::call(&mut self.inner, request))
        } else {
            Either::Left(self.inner.call(request))
        };
        call.map_ok(|mut response| {
            drop_invalid_details(response.headers_mut());
            response.map(Answer)
        })
    }
}

/// A response body that removes invalid details from its trailers, because the status may come
/// there instead of in the headers.
#[derive(Debug, Default)]
pub struct Answer(Body);

impl http_body::Body for Answer {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut frame = ready!(Pin::new(&mut self.0).poll_frame(cx));
        if let Some(Ok(frame)) = &mut frame
            && let Some(trailers) = frame.trailers_mut()
        {
            drop_invalid_details(trailers);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

const DETAILS: &str = "grpc-status-details-bin";

fn drop_invalid_details(headers: &mut HeaderMap) {
    let Some(details) = headers.get(DETAILS) else {
        return;
    };
    let alone = MetadataMap::from_headers(
        [(http::HeaderName::from_static(DETAILS), details.clone())]
            .into_iter()
            .collect(),
    );
    if alone
        .get_bin(DETAILS)
        .is_none_or(|details| details.to_bytes().is_err())
    {
        headers.remove(DETAILS);
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::io;
    use std::sync::Arc;

    use async_trait::async_trait;
    use http_body_util::{BodyExt, Full};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use proto::journal::DescribeRequest;
    use proto::journal::journal_client::JournalClient;
    use tonic::Code;

    use super::*;
    use crate::transport::{ChannelOptions, Connector, Io, channel};

    /// Answers every call with a status whose details are not base64, in the headers or in the
    /// trailers.
    struct BadDetails {
        in_trailers: bool,
    }

    #[async_trait]
    impl Connector for BadDetails {
        async fn connect(&self, _: &str) -> io::Result<Box<dyn Io>> {
            let (ours, theirs) = tokio::io::duplex(1 << 16);
            let in_trailers = self.in_trailers;
            let service = hyper::service::service_fn(move |_| async move {
                let status = [("grpc-status", "5"), (DETAILS, "%")];
                let status =
                    status.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
                let status: HeaderMap = status.into_iter().collect();
                let (head, trailers) = if in_trailers {
                    (HeaderMap::new(), Some(Ok(status)))
                } else {
                    (status, None)
                };
                let body = Full::new(Bytes::new()).with_trailers(async { trailers });
                let mut response = Response::new(body);
                *response.headers_mut() = head;
                Ok::<_, Infallible>(response)
            });
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(theirs), service));
            Ok(Box::new(ours))
        }
    }

    #[tokio::test]
    async fn invalid_status_details_are_dropped() {
        for in_trailers in [false, true] {
            let channel = channel(
                "bad:1",
                Arc::new(BadDetails { in_trailers }),
                &ChannelOptions::default(),
            )
            .unwrap();
            let status = JournalClient::new(channel)
                .describe(DescribeRequest::default())
                .await
                .unwrap_err();
            assert_eq!((status.code(), status.details()), (Code::NotFound, &[][..]));
        }
    }
}
