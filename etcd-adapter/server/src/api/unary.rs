//! Fast path for the unary calls of KV and Lease, which make up most calls. It turns the request
//! bytes into the response bytes without creating a task or a body.
//!
//! [`GrpcServices::call`] is the general path, and handles every call that the fast path declines.
//! Both paths have the same semantics, metrics and errors.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes};
use futures::future::BoxFuture;
use prost::Message;
use proto::codec::{self, ELEMENT_BYTES, TXN_OPERATIONS_MAX};
use proto::etcd::{LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, RangeResponse};
use proto::mvccpb::KeyValue;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use super::{GrpcServices, ResponseWithMemoryClaim, SharedApiState, calls, headers, status};
use crate::auth::{Credentials, token_of};

/// Longest token that the fast path handles, in bytes. The fast path keeps a copy of the token and
/// does not charge it to the memory budget, so the copy must be small.
const TOKEN_BYTES_MAX: usize = 4 << 10;
/// A longer response to a range is encoded piece by piece while it is sent. One buffer for all of it
/// would be fresh memory, whose page faults take longer than the encoding.
const WHOLE_BYTES_MAX: usize = 1 << 20;
/// A piece of such a response ends once it has this many bytes.
const PIECE_BYTES: usize = 128 << 10;

/// A unary call, as parsed from its headers.
#[derive(Debug, Clone)]
pub struct UnaryCall {
    method: Method,
    /// Index of this method in the per-method call metrics.
    metrics: Option<usize>,
    leader_required: bool,
    /// Index of the client's version in [`calls::Clients`].
    client: usize,
    /// The client's timeout for the call.
    timeout: Option<Duration>,
    /// The client's token.
    token: Option<Arc<str>>,
}

impl UnaryCall {
    /// Bytes of memory that decoding the message takes, in addition to the message itself. Of the
    /// fast path's requests, only a Txn has repeated fields. A Txn with too many operations is not
    /// decoded.
    pub fn decoded_bytes(&self, message: &[u8]) -> usize {
        let operations = if matches!(self.method, Method::Txn) {
            codec::operations(message)
        } else {
            0
        };
        if operations > TXN_OPERATIONS_MAX {
            0
        } else {
            operations * ELEMENT_BYTES
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum Method {
    Range,
    Put,
    DeleteRange,
    Txn,
    Compact,
    Grant,
    Revoke,
    TimeToLive,
    Leases,
}

fn method(path: &str) -> Option<Method> {
    Some(match path {
        "/etcdserverpb.KV/Range" => Method::Range,
        "/etcdserverpb.KV/Put" => Method::Put,
        "/etcdserverpb.KV/DeleteRange" => Method::DeleteRange,
        "/etcdserverpb.KV/Txn" => Method::Txn,
        "/etcdserverpb.KV/Compact" => Method::Compact,
        "/etcdserverpb.Lease/LeaseGrant" => Method::Grant,
        "/etcdserverpb.Lease/LeaseRevoke" => Method::Revoke,
        "/etcdserverpb.Lease/LeaseTimeToLive" => Method::TimeToLive,
        "/etcdserverpb.Lease/LeaseLeases" => Method::Leases,
        _ => return None,
    })
}

impl GrpcServices {
    /// Parses the headers of a unary call. Returns `None`, which leaves the call to
    /// [`GrpcServices::call`], if the fast path does not handle the method, or if a header is
    /// malformed or needs special handling, such as compression.
    pub fn unary(&self, request: &http::Request<()>) -> Option<UnaryCall> {
        let path = request.uri().path();
        let method = method(path)?;
        if request.method() != http::Method::POST || request.uri().query().is_some() {
            return None;
        }
        let mut is_grpc = false;
        let mut leader_required = false;
        let mut version = None;
        let mut timeout = None;
        let mut token = None;
        for (name, value) in request.headers() {
            let value = value.as_bytes();
            match name.as_str().as_bytes() {
                b"content-type" => is_grpc = headers::is_grpc(value),
                b"grpc-encoding" if value != b"identity" => return None,
                b"client-api-version"
                    if !value.iter().all(|byte| matches!(byte, b' '..=b'~' | b'\t')) =>
                {
                    return None;
                }
                b"client-api-version" => version = Some(value),
                b"grpc-timeout" => timeout = Some(calls::timeout(value)?),
                name if headers::is_malformed_binary(name, value) => return None,
                b"hasleader" => leader_required |= value == b"true",
                b"token" if value.len() > TOKEN_BYTES_MAX => return None,
                b"token" if token.is_none() => token = Some(token_of(value)),
                b"authorization" | b"grpcgateway-accept" => return None,
                _ => {}
            }
        }
        if !is_grpc || self.shared.replica.is_offline {
            return None;
        }
        let client = self.shared.calls.clients.of(version);
        Some(UnaryCall {
            method,
            metrics: calls::method(path),
            leader_required,
            client,
            timeout,
            token,
        })
    }

    pub fn message_bytes_max(&self) -> usize {
        self.shared.message_bytes_max()
    }

    /// Answers a request message. `message` comes without gRPC's length prefix, whereas the
    /// response includes the prefix.
    pub fn answer(
        &self,
        mut call: UnaryCall,
        connection: Credentials,
        message: Bytes,
    ) -> BoxFuture<'static, Result<etcd_http2::UnaryResponse, Status>> {
        let shared = self.shared.clone();
        let client = Credentials {
            token: call.token.take(),
            ..connection
        };
        match call.method {
            Method::Range => respond_with(
                encode_range,
                shared,
                call,
                message,
                async move |shared, request| shared.range(&client, request).await,
            ),
            Method::Put => respond(shared, call, message, async move |shared, request| {
                shared.put(&client, request).await
            }),
            Method::DeleteRange => respond(shared, call, message, async move |shared, request| {
                shared.delete_range(&client, request).await
            }),
            Method::Txn => respond(shared, call, message, async move |shared, request| {
                shared.txn(&client, request).await
            }),
            Method::Compact => respond(shared, call, message, async move |shared, request| {
                shared
                    .compact(&client, request)
                    .await
                    .map(ResponseWithMemoryClaim::free)
            }),
            Method::Grant => respond(
                shared,
                call,
                message,
                async move |shared, request: LeaseGrantRequest| {
                    shared
                        .grant(&client, request.id, request.ttl)
                        .await
                        .map(ResponseWithMemoryClaim::free)
                },
            ),
            Method::Revoke => respond(
                shared,
                call,
                message,
                async move |shared, request: LeaseRevokeRequest| {
                    shared
                        .revoke(&client, request.id)
                        .await
                        .map(ResponseWithMemoryClaim::free)
                },
            ),
            Method::TimeToLive => respond(shared, call, message, async move |shared, request| {
                shared.time_to_live(&client, request).await
            }),
            Method::Leases => respond(
                shared,
                call,
                message,
                async move |shared, _: LeaseLeasesRequest| shared.all_leases(&client).await,
            ),
        }
    }
}

fn respond<Request, Response, Running>(
    shared: Arc<SharedApiState>,
    call: UnaryCall,
    message: Bytes,
    run: impl FnOnce(Arc<SharedApiState>, Request) -> Running + Send + 'static,
) -> BoxFuture<'static, Result<etcd_http2::UnaryResponse, Status>>
where
    Request: Message + Default + 'static,
    Response: Message + 'static,
    Running: Future<Output = Result<ResponseWithMemoryClaim<Response>, Status>> + Send,
{
    respond_with(encode::<Response>, shared, call, message, run)
}

fn respond_with<Request, Response, Running>(
    encode: fn(ResponseWithMemoryClaim<Response>) -> Result<etcd_http2::UnaryResponse, Status>,
    shared: Arc<SharedApiState>,
    call: UnaryCall,
    message: Bytes,
    run: impl FnOnce(Arc<SharedApiState>, Request) -> Running + Send + 'static,
) -> BoxFuture<'static, Result<etcd_http2::UnaryResponse, Status>>
where
    Request: Message + Default + 'static,
    Response: Message + 'static,
    Running: Future<Output = Result<ResponseWithMemoryClaim<Response>, Status>> + Send,
{
    Box::pin(async move {
        let started = shared.calls.begun(call.metrics, call.timeout);
        shared.calls.clients.unary(call.client);
        let deadline = started.deadline();
        let answer = match decode(&shared, call, message) {
            // The future is large, so pin it here and pass only a reference. If `within` took the
            // future by value, it would hold and move three copies.
            Ok(request) => within(deadline, pin!(run(shared, request)))
                .await
                .and_then(encode),
            Err(status) => Err(status),
        };
        started.ended(answer.as_ref().map_or_else(Status::code, |_| Code::Ok));
        answer
    })
}

/// Enforces the client's deadline, and does not start a call whose deadline has passed. A write
/// that times out may still take effect.
async fn within<T>(
    deadline: Option<Instant>,
    running: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    match deadline {
        None => running.await,
        Some(deadline) if deadline <= Instant::now() => Err(status::deadline_exceeded()),
        Some(deadline) => timeout_at(deadline, running)
            .await
            .unwrap_or_else(|_| Err(status::deadline_exceeded())),
    }
}

fn decode<Request: Message + Default + 'static>(
    shared: &SharedApiState,
    call: UnaryCall,
    message: Bytes,
) -> Result<Request, Status> {
    if !matches!(call.method, Method::Range) && shared.replica.is_learner() {
        return Err(status::NOT_SUPPORTED_FOR_LEARNER.into());
    }
    if call.leader_required && !shared.replica.has_leader() {
        return Err(shared.no_leader());
    }
    codec::decode_etcd(message)
}

/// Encodes a response, and keeps only the memory that the encoded message needs.
fn encode<Response: Message>(
    ResponseWithMemoryClaim { message, claim }: ResponseWithMemoryClaim<Response>,
) -> Result<etcd_http2::UnaryResponse, Status> {
    let mut bytes = Vec::new();
    write_message(&message, &mut bytes)?;
    drop(message);
    Ok(etcd_http2::UnaryResponse {
        held: claim.finish(bytes.len()),
        message: bytes.into(),
        rest: None,
    })
}

/// Like [`encode`], but a long response keeps its keys and values until they are sent. The pieces
/// are messages with some of the fields each, and protobuf joins those by concatenation.
fn encode_range(
    response: ResponseWithMemoryClaim<RangeResponse>,
) -> Result<etcd_http2::UnaryResponse, Status> {
    let length = response.message.encoded_len();
    if length <= WHOLE_BYTES_MAX {
        return encode(response);
    }
    let RangeResponse {
        header,
        kvs,
        more,
        count,
    } = response.message;
    let head = RangeResponse {
        header,
        ..Default::default()
    };
    let end = RangeResponse {
        more,
        count,
        ..Default::default()
    };
    let mut first = Vec::new();
    write_prefix(length, &mut first)?;
    head.encode_raw(&mut first);
    let held_bytes = length + kvs.capacity() * size_of::<KeyValue>() + PIECE_BYTES;
    let rest = pieces_of(kvs).chain([end.encode_to_vec().into()]);
    Ok(etcd_http2::UnaryResponse {
        held: response.claim.finish(held_bytes),
        message: first.into(),
        rest: Some(Box::new(rest)),
    })
}

/// Encodes the field `kvs` of a response to a range.
fn pieces_of(kvs: Vec<KeyValue>) -> impl Iterator<Item = Bytes> {
    let mut left = kvs.into_iter();
    std::iter::from_fn(move || {
        let mut piece = RangeResponse::default();
        let mut bytes = 0;
        while bytes < PIECE_BYTES
            && let Some(kv) = left.next()
        {
            bytes += kv.encoded_len();
            piece.kvs.push(kv);
        }
        (!piece.kvs.is_empty()).then(|| piece.encode_to_vec().into())
    })
}

/// Appends a message with its prefix.
pub(super) fn write_message(message: &impl Message, out: &mut Vec<u8>) -> Result<(), Status> {
    let length = message.encoded_len();
    out.reserve(5 + length);
    write_prefix(length, out)?;
    message.encode_raw(out);
    Ok(())
}

/// Appends gRPC's prefix of a message: the compression flag (off), then the length.
pub(super) fn write_prefix(length: usize, out: &mut Vec<u8>) -> Result<(), Status> {
    let Ok(prefix) = u32::try_from(length) else {
        return Err(status::answer_too_large(length, u32::MAX as usize));
    };
    out.put_u8(0);
    out.put_u32(prefix);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pieces_of_a_long_range_are_its_whole_encoding() {
        let kv = |number: usize| KeyValue {
            key: number.to_string().into(),
            value: vec![number as u8; 100 * number].into(),
            ..Default::default()
        };
        let range = RangeResponse {
            header: Some(Default::default()),
            kvs: (0..300).map(kv).collect(),
            more: true,
            count: 1000,
        };
        let mut whole = Vec::new();
        write_message(&range, &mut whole).unwrap();

        let response = encode_range(ResponseWithMemoryClaim::free(range)).unwrap();
        let mut pieces = vec![response.message];
        pieces.extend(response.rest.unwrap());
        assert!(pieces.iter().all(|piece| piece.len() < 2 * PIECE_BYTES));
        assert!(pieces.concat() == whole);
    }
}
