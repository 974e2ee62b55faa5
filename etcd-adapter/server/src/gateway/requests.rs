//! Translates the request of a call: HTTP headers to gRPC metadata, and a JSON body to gRPC
//! messages.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, Bytes, BytesMut};
use etcd_memory::requests::{COPIES, SMALL_BYTES};
use etcd_memory::{FairShareHold, RequestCharge};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::{Body, Frame, SizeHint};
use proto::schema::MethodSchema;
use tonic::{Code, Status};

use super::from_json;
use crate::api::calls;
use crate::api::is_malformed_binary;
use crate::api::status::request_too_large;

/// Prefix of headers that are metadata of the call.
const METADATA: &str = "grpc-metadata-";
/// An oversized body is still read and discarded, up to this multiple of the limit, because many
/// clients read the response only after they have sent their whole request.
const SKIPPED_TIMES: usize = 8;

/// The metadata of a call: the client's token, its timeout, and the headers with the metadata
/// prefix.
pub fn metadata(headers: &HeaderMap) -> Result<HeaderMap, Status> {
    let mut metadata = HeaderMap::new();
    metadata.insert(
        http::header::CONTENT_TYPE,
        HeaderValue::from_static("application/grpc"),
    );
    metadata.insert(http::header::TE, HeaderValue::from_static("trailers"));
    if let Some(timeout) = headers.get("grpc-timeout") {
        if calls::timeout(timeout.as_bytes()).is_none() {
            let message = String::from_utf8_lossy(timeout.as_bytes());
            return Err(Status::invalid_argument(format!(
                "invalid grpc-timeout: {message}"
            )));
        }
        metadata.insert("grpc-timeout", timeout.clone());
    }
    for (name, value) in headers {
        let name = match name.as_str().strip_prefix(METADATA) {
            None if name == http::header::AUTHORIZATION => name.clone(),
            // Names that gRPC reserves for itself are not passed on as metadata.
            Some(own)
                if !own.starts_with("grpc-")
                    && !matches!(own, "content-type" | "te" | "user-agent") =>
            {
                let Ok(own) = HeaderName::try_from(own) else {
                    continue;
                };
                own
            }
            _ => continue,
        };
        if is_malformed_binary(name.as_str().as_bytes(), value.as_bytes()) {
            return Err(Status::invalid_argument(format!(
                "invalid binary header {METADATA}{name}"
            )));
        }
        metadata.append(name, value.clone());
    }
    Ok(metadata)
}

/// The request body of a gRPC call, translated from a JSON body.
///
/// For a client-streaming method, the body may contain several JSON objects. Each is passed on once
/// it is complete. An invalid object ends the stream of requests, but the call keeps sending
/// responses, as in etcd. An object that is too large, or for which there is no memory, fails the
/// whole call, because the client would otherwise keep waiting for a response.
///
/// Methods without client streaming use the first object and ignore the rest. For them, an empty
/// body is an empty request.
pub struct TranslatedRequests<B> {
    body: B,
    method: &'static MethodSchema,
    /// Bytes of the body that were read and not passed on yet.
    text: BytesMut,
    object: Object,
    bytes_max: usize,
    /// Bytes of text for which a large object reserves memory: the length of the body if it is
    /// known.
    expected: usize,
    /// The charge of the call. The reader of the gRPC messages takes over the reservation of a
    /// large object.
    charge: RequestCharge,
    /// The wait for that reservation. No input is read meanwhile.
    admission: Option<BoxFuture<'static, ()>>,
    /// Charges `text` while no reservation covers it.
    buffered: FairShareHold,
    /// Whether the reader knows that the current object has begun.
    is_announced: bool,
    /// Bytes of an oversized body that were discarded.
    skipped: usize,
    /// No more input will be read.
    is_read: bool,
    /// No more messages will be produced.
    ended: bool,
}

impl<B> TranslatedRequests<B> {
    /// `message_bytes_max` is the limit for the gRPC message. The JSON text may be twice as long,
    /// because base64 makes values a third longer, and field names and numbers need additional
    /// bytes.
    pub fn new(
        body: B,
        length: Option<usize>,
        method: &'static MethodSchema,
        message_bytes_max: usize,
        charge: RequestCharge,
    ) -> TranslatedRequests<B> {
        let bytes_max = message_bytes_max.saturating_mul(2);
        TranslatedRequests {
            body,
            method,
            text: BytesMut::new(),
            object: Object::default(),
            bytes_max,
            expected: length.unwrap_or(bytes_max).min(bytes_max),
            buffered: charge.buffer(),
            charge,
            admission: None,
            is_announced: false,
            skipped: 0,
            is_read: false,
            ended: false,
        }
    }

    /// Waits for a reservation once the object has turned out to be large.
    fn poll_admission(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.admission.is_none() && self.text.len() > SMALL_BYTES && !self.charge.is_reserved() {
            let charge = self.charge.clone();
            let bytes = COPIES * self.expected.max(self.text.len());
            self.admission = Some(async move { charge.reserve(bytes).await }.boxed());
        }
        if let Some(admission) = &mut self.admission {
            ready!(admission.poll_unpin(context));
            self.admission = None;
            self.text
                .reserve(self.expected.saturating_sub(self.text.len()));
        }
        Poll::Ready(())
    }

    fn push(&mut self, data: &[u8]) -> Result<(), Status> {
        if self.skipped > 0 || self.text.len() + data.len() > self.bytes_max {
            self.skipped += std::mem::take(&mut self.text).len() + data.len();
            self.is_read = self.skipped > self.bytes_max.saturating_mul(SKIPPED_TIMES);
            self.charge.release();
        } else {
            self.text.extend_from_slice(data);
            self.charge.received(data.len());
        }
        if !self.charge.is_reserved() {
            return Ok(self.buffered.set(self.text.len())?);
        }
        self.buffered.set(0)?;
        // The text may outgrow its reservation, because the HTTP/2 server does not enforce the
        // announced length.
        Ok(self.charge.grow(COPIES * self.text.len())?)
    }

    /// The next message, if its text is complete.
    fn next(&mut self) -> Option<Result<Bytes, Status>> {
        if self.skipped > 0 {
            return self
                .is_read
                .then(|| Err(request_too_large(self.skipped, self.bytes_max)));
        }
        let json = match self.object.end(&self.text) {
            Ok(Some(end)) => {
                self.object = Object::default();
                self.text.split_to(end)
            }
            Ok(None) if !self.is_read => return None,
            Ok(None) if self.object.is_begun() => {
                return Some(Err(Status::invalid_argument("unexpected EOF")));
            }
            Ok(None) if self.method.streams_requests => return None,
            Ok(None) => BytesMut::from(&b"{}"[..]),
            Err(message) => return Some(Err(Status::invalid_argument(message))),
        };
        self.is_announced = false;
        // Copy a short rest, because it would keep the buffer of the whole object in memory.
        if self.text.len() <= json.len() {
            self.text = BytesMut::from(&self.text[..]);
        }
        Some(
            self.buffered
                .set(self.text.len())
                .map_err(Status::from)
                .and_then(|()| message(self.method, &json)),
        )
    }

    /// Ends the request stream and frees the buffer.
    fn end(&mut self) {
        self.ended = true;
        self.text = BytesMut::new();
        self.buffered = self.charge.buffer();
    }
}

/// Encodes the request with gRPC's prefix: the compression flag (off), then the length.
fn message(method: &MethodSchema, json: &[u8]) -> Result<Bytes, Status> {
    let mut message = vec![0; 5];
    from_json::write(method.request, json, &mut message)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let length = u32::try_from(message.len() - 5)
        .map_err(|_| Status::resource_exhausted("the request is too long"))?;
    (&mut message[1..5]).put_u32(length);
    Ok(message.into())
}

impl<B> Body for TranslatedRequests<B>
where
    B: Body<Data = Bytes> + Unpin,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        while !this.ended {
            let refused = match this.next() {
                Some(Ok(message)) => {
                    if !this.method.streams_requests {
                        this.end();
                    }
                    return Poll::Ready(Some(Ok(Frame::data(message))));
                }
                Some(Err(status)) => Some(status),
                None if this.is_read => None,
                // An empty chunk starts the reader's deadline for the rest of the message.
                None if this.object.is_begun() && !this.is_announced => {
                    this.is_announced = true;
                    return Poll::Ready(Some(Ok(Frame::data(Bytes::new()))));
                }
                None if this.poll_admission(context).is_pending() => return Poll::Pending,
                None => match ready!(Pin::new(&mut this.body).poll_frame(context)) {
                    None => {
                        this.is_read = true;
                        continue;
                    }
                    Some(Ok(frame)) => match this.push(frame.data_ref().map_or(&[], |data| data)) {
                        Ok(()) => continue,
                        Err(status) => Some(status),
                    },
                    Some(Err(_)) => {
                        this.end();
                        return Poll::Ready(Some(Err(Status::cancelled("the client has gone"))));
                    }
                },
            };
            this.end();
            match refused {
                Some(status)
                    if this.method.streams_requests && status.code() == Code::InvalidArgument =>
                {
                    // The parser's message is left out, because it may quote a value.
                    tracing::debug!("a client's malformed request is ignored");
                }
                refused => return Poll::Ready(refused.map(Err)),
            }
        }
        Poll::Ready(None)
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}

/// Finds the end of a JSON object whose text arrives in chunks. It only counts brackets; the parser
/// validates the JSON later.
#[derive(Debug, Default)]
struct Object {
    /// Bytes scanned so far.
    seen: usize,
    /// Open brackets.
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl Object {
    fn is_begun(&self) -> bool {
        self.depth > 0
    }

    /// The offset at which the object ends, or `None` if it is not complete yet. `text` must begin
    /// with the object. Each call resumes the scan where the last one stopped, so `text` must be
    /// the same text as before, with any new bytes appended.
    fn end(&mut self, text: &[u8]) -> Result<Option<usize>, String> {
        for byte in &text[self.seen..] {
            self.seen += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.in_string => self.is_escaped = true,
                b'"' if self.is_begun() => self.in_string = !self.in_string,
                _ if self.in_string => {}
                b'{' | b'[' if self.is_begun() || *byte == b'{' => self.depth += 1,
                b'}' | b']' if self.is_begun() => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        return Ok(Some(self.seen));
                    }
                }
                b' ' | b'\t' | b'\r' | b'\n' => {}
                _ if self.is_begun() => {}
                _ => {
                    return Err(format!(
                        "invalid character {:?}: a JSON object is expected",
                        char::from(*byte)
                    ));
                }
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_found_wherever_their_text_is_cut() {
        let text = br#" {"a":"}\"{\\"}{"b":[{"c":{}}]} {"#;
        for cut in 0..text.len() {
            let mut rest = Vec::new();
            let mut object = Object::default();
            let mut found = Vec::new();
            for piece in [&text[..cut], &text[cut..]] {
                rest.extend_from_slice(piece);
                while let Some(end) = object.end(&rest).unwrap() {
                    found.push(String::from_utf8(rest.drain(..end).collect()).unwrap());
                    object = Object::default();
                }
            }
            assert_eq!(
                found,
                [r#" {"a":"}\"{\\"}"#, r#"{"b":[{"c":{}}]}"#],
                "{cut}"
            );
            assert!(object.is_begun());
        }
    }

    #[test]
    fn token_timeout_and_prefixed_headers_become_metadata() {
        let given = [
            ("authorization", "token"),
            ("grpc-timeout", "5S"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-grpc-encoding", "gzip"),
            ("grpc-encoding", "gzip"),
            ("user-agent", "curl"),
        ];
        let headers = |list: &[(&'static str, &'static str)]| {
            let pairs = list
                .iter()
                .map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()));
            pairs.collect::<HeaderMap>()
        };
        let expected = [
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            ("authorization", "token"),
            ("grpc-timeout", "5S"),
            ("hasleader", "true"),
        ];
        assert_eq!(metadata(&headers(&given)).unwrap(), headers(&expected));
        for wrong in [("grpc-timeout", "soon"), ("grpc-metadata-x-bin", "?")] {
            assert_eq!(
                metadata(&headers(&[wrong])).unwrap_err().code(),
                Code::InvalidArgument
            );
        }
    }
}
