//! Translates the response of a call: gRPC messages to JSON, and the gRPC status to an HTTP status.
//!
//! A unary response is one message as JSON. A streamed response has one line for each message,
//! `{"result":...}`, and ends with `{"error":...}` if the call failed. Large messages are written
//! in pieces as the client reads, which provides backpressure. Meanwhile the message stays charged
//! to the memory budget, because the HTTP response takes over the
//! [`HeldResponseMemory`](etcd_memory::HeldResponseMemory) of the gRPC response.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use etcd_http2::grpc::{GRPC_PREFIX_BYTES, number};
use etcd_memory::ChargedBytes;
use http::{HeaderValue, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::Full;
use proto::schema::MethodSchema;
use tonic::body::Body;
use tonic::{Code, Status};

use super::to_json::JsonWriter;

const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// Bytes of JSON that are written at a time. A piece may exceed this by one value.
const PIECE_BYTES: usize = 64 << 10;
/// Replaces [`PIECE_BYTES`] for the lines of a streamed response. It is larger because each piece
/// is sent as one HTTP chunk, and some clients (etcd3gw) assume that a chunk is a whole line. With
/// this size, a whole watch response fits into one piece, as long as the events of each revision
/// are no larger than the largest request.
const LINE_BYTES: usize = 4 << 20;
/// The longest unary message that is written in one piece, in bytes. Such a response has a
/// `Content-Length`.
const WHOLE_BYTES: usize = 16 << 10;

/// Translates the response of a gRPC call. Waits for the first message or error, because the HTTP
/// status depends on which of the two arrives.
pub async fn translate(method: &'static MethodSchema, response: Response<Body>) -> Response<Body> {
    let (parts, body) = response.into_parts();
    let mut messages = Messages::new(body);
    let first = match Status::from_header_map(&parts.headers) {
        Some(status) => Err(status),
        None => messages.next().await.transpose(),
    };
    let translated = match first {
        Ok(Some(message)) if method.streams_responses => {
            let line = Line::new(method, message);
            Ok(success(Body::new(Answer {
                method,
                line: Some(line),
                messages: Some(messages),
            })))
        }
        // A unary call. Read on to the gRPC status, which follows the message and may still be an
        // error.
        Ok(Some(message)) => messages
            .next()
            .await
            .transpose()
            .and_then(|_| whole(method, message)),
        // The stream ended without any response.
        Ok(None) => Ok(Response::new(Body::empty())),
        Err(status) => Err(status),
    };
    let mut translated = translated.unwrap_or_else(|status| {
        if method.streams_responses {
            json(http_status(status.code()), line_of_error(&status))
        } else {
            error(&status)
        }
    });
    // Move the extensions over, because they hold the response's share of the memory budget.
    *translated.extensions_mut() = parts.extensions;
    translated
}

/// The response of a unary call.
fn whole(method: &'static MethodSchema, message: Bytes) -> Result<Response<Body>, Status> {
    let is_short = message.len() <= WHOLE_BYTES;
    let mut line = Line::new(method, message);
    Ok(success(if is_short {
        Body::new(Full::new(line.next(usize::MAX)?.0))
    } else {
        Body::new(Answer {
            method,
            line: Some(line),
            messages: None,
        })
    }))
}

fn success(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, JSON);
    headers.insert(
        "grpc-metadata-content-type",
        HeaderValue::from_static("application/grpc"),
    );
    response
}

/// The body of a response that is written while the client reads it.
struct Answer {
    method: &'static MethodSchema,
    /// The message that is being written.
    line: Option<Line>,
    /// The messages that follow `line`. `None` if no more can follow.
    messages: Option<Messages>,
}

impl http_body::Body for Answer {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        let line = match &mut this.line {
            Some(line) => line,
            None => {
                let Some(messages) = &mut this.messages else {
                    return Poll::Ready(None);
                };
                match ready!(messages.poll_next(context)) {
                    Some(Ok(message)) => this.line.insert(Line::new(this.method, message)),
                    ended => {
                        this.messages = None;
                        let error = ended.and_then(Result::err);
                        return Poll::Ready(
                            error.map(|status| Ok(Frame::data(line_of_error(&status).into()))),
                        );
                    }
                }
            }
        };
        let (piece, is_complete) = line.next(if line.in_stream {
            LINE_BYTES
        } else {
            PIECE_BYTES
        })?;
        if is_complete {
            this.line = None;
        }
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }
}

/// One message as JSON. In a stream it is a line of its own.
struct Line {
    writer: JsonWriter,
    in_stream: bool,
    is_begun: bool,
}

impl Line {
    fn new(method: &MethodSchema, message: Bytes) -> Line {
        Line {
            writer: JsonWriter::new(method.response, message),
            in_stream: method.streams_responses,
            is_begun: false,
        }
    }

    /// Returns the next piece, of about `enough` bytes, and whether it is the last one.
    fn next(&mut self, enough: usize) -> Result<(Bytes, bool), Status> {
        let mut text = Vec::new();
        if self.in_stream && !std::mem::replace(&mut self.is_begun, true) {
            text.extend_from_slice(br#"{"result":"#);
        }
        let is_complete = self
            .writer
            .write(&mut text, enough)
            .map_err(|error| Status::internal(error.to_string()))?;
        if self.in_stream && is_complete {
            text.extend_from_slice(b"}\n");
        }
        Ok((text.into(), is_complete))
    }
}

/// The messages in the body of a gRPC response.
struct Messages {
    body: Body,
    unread: Bytes,
    /// The chunks of a message that is not complete yet. A large watch response has many.
    joined: Vec<u8>,
}

/// The length of the first message with its prefix, once that prefix is there. The compression flag
/// in the first byte is never set, because no request asks for compression.
fn message_end(bytes: &[u8]) -> Option<usize> {
    let length = number(bytes.get(1..)?)?;
    Some(GRPC_PREFIX_BYTES + length as usize)
}

impl Messages {
    fn new(body: Body) -> Messages {
        Messages {
            body,
            unread: Bytes::new(),
            joined: Vec::new(),
        }
    }

    fn push(&mut self, chunk: Bytes) {
        if self.unread.is_empty() && self.joined.is_empty() {
            self.unread = chunk;
            return;
        }
        let begun = std::mem::take(&mut self.unread);
        self.joined.extend_from_slice(&begun);
        self.joined.extend_from_slice(&chunk);
        let Some(end) = message_end(&self.joined) else {
            return;
        };
        if self.joined.len() < end {
            self.joined.reserve_exact(end - self.joined.len());
            return;
        }
        // The last chunk holds the reservation of the whole message, so the copy keeps it.
        let joined = std::mem::take(&mut self.joined);
        self.unread = Bytes::from_owner(ChargedBytes(joined.into(), chunk));
    }

    async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// The next message, or the status if the call failed.
    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        loop {
            if let Some(end) = message_end(&self.unread)
                && self.unread.len() >= end
            {
                let message = self.unread.split_to(end).slice(GRPC_PREFIX_BYTES..);
                return Poll::Ready(Some(Ok(message)));
            }
            match ready!(http_body::Body::poll_frame(
                Pin::new(&mut self.body),
                context
            )) {
                None => return Poll::Ready(None),
                Some(frame) => match frame?.into_data() {
                    Ok(chunk) => self.push(chunk),
                    Err(frame) => {
                        let status = frame
                            .into_trailers()
                            .ok()
                            .and_then(|trailers| Status::from_header_map(&trailers));
                        return Poll::Ready(
                            status.filter(|status| status.code() != Code::Ok).map(Err),
                        );
                    }
                },
            }
        }
    }
}

/// The response to a call that failed, or to a request that is not a valid call.
pub fn error(status: &Status) -> Response<Body> {
    let mut response = json(http_status(status.code()), error_object(status));
    if status.code() == Code::Unauthenticated
        && let Ok(message) = HeaderValue::try_from(status.message())
    {
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, message);
    }
    response
}

fn json(status: StatusCode, text: String) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(Bytes::from(text))));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, JSON);
    response
}

fn error_object(status: &Status) -> String {
    let code = status.code() as i32;
    match status.message() {
        "" => format!(r#"{{"code":{code}}}"#),
        message => format!(
            r#"{{"code":{code},"message":{}}}"#,
            serde_json::Value::from(message)
        ),
    }
}

fn line_of_error(status: &Status) -> String {
    format!("{{\"error\":{}}}\n", error_object(status))
}

/// The HTTP status to which etcd's gateway maps a gRPC code.
fn http_status(code: Code) -> StatusCode {
    let number = match code {
        Code::Ok => 200,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::ResourceExhausted => 429,
        Code::Cancelled => 499,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::DeadlineExceeded => 504,
    };
    StatusCode::from_u16(number).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http_body_util::StreamBody;

    use super::*;

    #[tokio::test]
    async fn a_message_of_many_chunks_keeps_its_reservation() {
        let reservation = Arc::new(());
        let chunks = [
            Bytes::from_static(b"\0\0\0\0\x06ab"),
            Bytes::from_static(b"cd"),
            Bytes::from_owner(ChargedBytes("ef".into(), reservation.clone())),
            Bytes::from_static(b"\0\0\0\0\x01g"),
        ];
        let frames = chunks.map(|chunk| Ok::<_, Status>(Frame::data(chunk)));
        let mut messages = Messages::new(Body::new(StreamBody::new(futures::stream::iter(frames))));

        let message = messages.next().await.unwrap().unwrap();
        assert_eq!(message, "abcdef");
        assert_eq!(Arc::strong_count(&reservation), 2);
        drop(message);
        assert_eq!(Arc::strong_count(&reservation), 1);
        assert_eq!(messages.next().await.unwrap().unwrap(), "g");
    }
}
