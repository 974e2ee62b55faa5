//! Validates the request of a call that takes a single request message: the message must be present, complete and
//! within the size limit. This check runs before tonic's own, because tonic's error codes and texts differ from etcd's.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::Frame;
use tonic::body::Body;
use tonic::{Code, Status};

use super::status::request_too_large;
use crate::http2::frame::{GRPC_PREFIX_BYTES, number};

/// A request body that ends with etcd's error if its message is invalid.
pub struct RequestMessage {
    body: Body,
    bytes_max: usize,
    /// The bytes of the message's length prefix that have arrived so far.
    prefix: Vec<u8>,
    received: usize,
}

impl RequestMessage {
    pub fn new(body: Body, bytes_max: usize) -> RequestMessage {
        RequestMessage { body, bytes_max, prefix: Vec::new(), received: 0 }
    }

    /// Checks the next bytes of the body. At the end of the body (`data` is `None`), checks that the message is
    /// complete.
    fn check(&mut self, data: Option<&Bytes>) -> Result<(), Status> {
        if let Some(data) = data {
            self.received += data.len();
            self.prefix.extend(data.iter().take(GRPC_PREFIX_BYTES - self.prefix.len()));
        }
        let length = self.prefix.get(1..).and_then(number).map(|length| length as usize);
        match length {
            Some(length) if length > self.bytes_max => Err(request_too_large(length, self.bytes_max)),
            Some(length) if self.received - GRPC_PREFIX_BYTES >= length => Ok(()),
            _ if data.is_some() => Ok(()),
            _ if self.received == 0 => Err(Status::unknown("EOF")),
            _ => Err(Status::unknown("unexpected EOF")),
        }
    }
}

impl http_body::Body for RequestMessage {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let frame = match ready!(Pin::new(&mut this.body).poll_frame(context)) {
            // The client has disconnected. Treat that as the end of the body, as tonic does.
            Some(Err(status)) if status.code() == Code::Cancelled => None,
            frame => frame.transpose()?,
        };
        this.check(frame.as_ref().and_then(Frame::data_ref))?;
        Poll::Ready(frame.map(Ok))
    }
}
