//! Reads the request messages of every call that does not take the fast path: finds each message in
//! the body, checks its length, inflates it, and charges it to the memory budget before it is
//! decoded.
//!
//! tonic gets only messages that passed here. Its own reader allocates the announced length at
//! once, inflates without asking the budget, and keeps its largest buffer for the life of a stream.
//! Its error texts differ from etcd's, too.

use std::io::Read;

use bytes::Bytes;
use etcd_http2::grpc::{GRPC_PREFIX_BYTES, number};
use etcd_memory::requests::{ARRIVAL_TIMEOUT, COPIES, SMALL_BYTES};
use etcd_memory::{FairShareHold, RequestCharge};
use futures::StreamExt;
use futures::stream::BoxStream;
use http::HeaderMap;
use http_body_util::BodyExt;
use proto::codec::{self, ELEMENT_BYTES, TXN_OPERATIONS_MAX};
use proto::schema::MethodSchema;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::{Code, Status};

use super::status::{self, request_too_large};

/// The messages of a request body. The last message stays charged until this is dropped.
pub struct RequestMessages {
    body: Body,
    method: &'static MethodSchema,
    bytes_max: usize,
    is_gzip: bool,
    charge: RequestCharge,
    /// The rest of the last chunk of the body.
    unread: Bytes,
    /// Length of that chunk. All of it stays in memory while `unread` is not empty.
    chunk_bytes: usize,
    /// Charges the chunk, and a message that has no reservation.
    buffered: FairShareHold,
}

/// Removes the header that names the compression of messages, and returns whether that is gzip.
pub fn take_encoding(headers: &mut HeaderMap) -> Result<bool, Status> {
    match headers.remove("grpc-encoding") {
        Some(name) if name == "gzip" => Ok(true),
        Some(name) if name != "identity" => Err(Status::unimplemented(format!(
            "grpc: Decompressor is not installed for grpc-encoding {name:?}"
        ))),
        _ => Ok(false),
    }
}

impl RequestMessages {
    pub fn new(
        body: Body,
        method: &'static MethodSchema,
        bytes_max: usize,
        is_gzip: bool,
        charge: RequestCharge,
    ) -> Self {
        let buffered = charge.buffer();
        RequestMessages {
            body,
            method,
            bytes_max,
            is_gzip,
            charge,
            unread: Bytes::new(),
            chunk_bytes: 0,
            buffered,
        }
    }

    /// The message of a call that takes only one, uncompressed and with gRPC's prefix. Waits for
    /// the end of the body.
    pub async fn only(&mut self) -> Result<Bytes, Status> {
        let read = async {
            let message = self
                .message()
                .await?
                .ok_or_else(|| Status::unknown("EOF"))?;
            loop {
                self.unread = Bytes::new();
                if !self.read().await? {
                    return Ok::<_, Status>(message);
                }
            }
        };
        let message = timeout(ARRIVAL_TIMEOUT, read)
            .await
            .map_err(|_| status::request_late())??;
        self.body = Body::empty();
        self.charge.arrived();
        Ok(message)
    }

    /// Ends the charge for the last message, because the caller has charged it otherwise.
    pub fn release(&mut self) -> Result<(), Status> {
        self.charge.release();
        self.count(0)
    }

    /// The decoded messages of a call that streams its requests. Each stays charged until the
    /// stream is polled again, or until the caller releases the call's charge.
    pub fn each<T: prost::Message + Default + 'static>(
        self,
    ) -> BoxStream<'static, Result<T, Status>> {
        let next = |mut messages: RequestMessages| async move {
            let Some(message) = messages.next().await? else {
                return Ok::<_, Status>(None);
            };
            Ok(Some((
                codec::decode_etcd::<T>(message.slice(GRPC_PREFIX_BYTES..))?,
                messages,
            )))
        };
        futures::stream::try_unfold(self, next).boxed()
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        self.release()?;
        // A stream may be silent for any time, so the deadline begins with the first chunk of a
        // message. The JSON gateway sends an empty chunk when the text of a message begins.
        if self.unread.is_empty() && !self.read().await? {
            return Ok(None);
        }
        let message = timeout(ARRIVAL_TIMEOUT, self.message())
            .await
            .map_err(|_| status::request_late())??;
        self.charge.arrived();
        Ok(message)
    }

    /// Reads a message, and charges all memory that it takes once it is decoded. `None` at the end
    /// of the body.
    async fn message(&mut self) -> Result<Option<Bytes>, Status> {
        while self.unread.is_empty() {
            if !self.read().await? {
                return Ok(None);
            }
        }
        let mut message = Vec::new();
        self.fill(&mut message, GRPC_PREFIX_BYTES).await?;
        let length = number(&message[1..]).unwrap_or_default() as usize;
        if length > self.bytes_max {
            return Err(request_too_large(length, self.bytes_max));
        }
        let is_compressed = match message[0] {
            0 => false,
            1 if self.is_gzip => true,
            1 => {
                return Err(Status::internal(
                    "grpc: compressed flag set with identity or empty encoding",
                ));
            }
            flag => {
                return Err(Status::internal(format!(
                    "grpc: received unexpected payload format {flag}"
                )));
            }
        };
        self.fill(&mut message, GRPC_PREFIX_BYTES + length.min(SMALL_BYTES))
            .await?;
        if length > SMALL_BYTES {
            // The inflated length stands at the end of a compressed message, so assume the largest.
            let length_max = if is_compressed {
                self.bytes_max
            } else {
                length
            };
            self.reserve(COPIES * (GRPC_PREFIX_BYTES + length_max), message.len())
                .await?;
            message.reserve_exact(length - SMALL_BYTES);
            self.fill(&mut message, GRPC_PREFIX_BYTES + length).await?;
        }
        if is_compressed {
            message = self.inflate(message).await?;
        }
        let elements = codec::elements(self.method.request, &message[GRPC_PREFIX_BYTES..]);
        if elements > TXN_OPERATIONS_MAX {
            let is_txn = self.method.path == codec::TXN;
            return Err(Status::from(if is_txn {
                status::TOO_MANY_OPS
            } else {
                status::REQUEST_TOO_LARGE
            }));
        }
        let bytes = COPIES * message.len() + elements * ELEMENT_BYTES;
        if bytes > COPIES * SMALL_BYTES {
            self.reserve(bytes, message.len()).await?;
        }
        self.count(bytes)?;
        Ok(Some(message.into()))
    }

    /// Inflates a message. gzip's trailer states the inflated length, and no more than that is
    /// inflated.
    async fn inflate(&mut self, message: Vec<u8>) -> Result<Vec<u8>, Status> {
        let broken =
            |why: &str| Status::internal(format!("grpc: failed to read decompressed data: {why}"));
        let compressed = &message[GRPC_PREFIX_BYTES..];
        let stated = compressed
            .last_chunk()
            .map(|length| u32::from_le_bytes(*length));
        let stated = stated.ok_or_else(|| broken("unexpected EOF"))?;
        let length = stated as usize;
        if length > self.bytes_max {
            return Err(request_too_large(length, self.bytes_max));
        }
        if length > SMALL_BYTES {
            self.reserve(COPIES * (GRPC_PREFIX_BYTES + length), message.len())
                .await?;
        }
        let mut inflated = Vec::with_capacity(GRPC_PREFIX_BYTES + length);
        inflated.push(0);
        inflated.extend_from_slice(&stated.to_be_bytes());
        let mut decoder = flate2::bufread::GzDecoder::new(compressed).take(u64::from(stated) + 1);
        match decoder.read_to_end(&mut inflated) {
            Ok(read) if read == length => Ok(inflated),
            Ok(_) => Err(broken("the length differs from the trailer")),
            Err(error) => Err(broken(&error.to_string())),
        }
    }

    /// Makes sure that this many bytes are reserved. `buffered` is the bytes of the message that
    /// are held meanwhile.
    async fn reserve(&mut self, bytes: usize, buffered: usize) -> Result<(), Status> {
        if self.charge.is_reserved() {
            return Ok(self.charge.grow(bytes)?);
        }
        self.count(buffered)?;
        self.charge.reserve(bytes).await;
        Ok(())
    }

    /// Charges the current chunk, and this many bytes of a message unless a reservation covers
    /// them.
    fn count(&mut self, message_bytes: usize) -> Result<(), Status> {
        let chunk_bytes = if self.unread.is_empty() {
            0
        } else {
            self.chunk_bytes
        };
        let message_bytes = if self.charge.is_reserved() {
            0
        } else {
            message_bytes
        };
        Ok(self.buffered.set(chunk_bytes + message_bytes)?)
    }

    /// Appends bytes of the body to `message` until it has this length.
    async fn fill(&mut self, message: &mut Vec<u8>, length: usize) -> Result<(), Status> {
        loop {
            let more = self.unread.len().min(length - message.len());
            message.extend_from_slice(&self.unread.split_to(more));
            self.charge.received(more);
            if self.unread.is_empty() {
                // An empty slice may still refer to its buffer.
                self.unread = Bytes::new();
            }
            if message.len() == length {
                return Ok(());
            }
            self.count(message.len())?;
            if !self.read().await? {
                return Err(Status::unknown("unexpected EOF"));
            }
        }
    }

    /// Reads the next chunk. Returns false at the end of the body, and if the client has
    /// disconnected.
    async fn read(&mut self) -> Result<bool, Status> {
        match self.body.frame().await {
            None => Ok(false),
            Some(Err(status)) if status.code() == Code::Cancelled => Ok(false),
            Some(frame) => {
                self.unread = frame?.into_data().unwrap_or_default();
                self.chunk_bytes = self.unread.len();
                Ok(true)
            }
        }
    }
}

impl Drop for RequestMessages {
    fn drop(&mut self) {
        self.charge.release();
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::Arc;
    use std::task::Waker;

    use etcd_http2::fuzz::enveloped;
    use etcd_memory::{ConnectionAccount, MemoryPool};
    use http_body::Frame;
    use http_body_util::StreamBody;
    use proto::etcd::WatchRequest;
    use tokio::time::Instant;

    use super::*;

    const MIB: usize = 1 << 20;
    const WATCH: &str = "/etcdserverpb.Watch/Watch";

    /// The messages of a body that consists of `bytes`. If `ends` is false, the body then stalls.
    fn messages(path: &str, bytes: &[u8], ends: bool) -> (RequestMessages, Arc<MemoryPool>) {
        let chunks: Vec<_> = bytes
            .chunks(1000)
            .map(|chunk| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(chunk))))
            .collect();
        let stall = futures::stream::pending().take(usize::from(!ends));
        let body = Body::new(StreamBody::new(futures::stream::iter(chunks).chain(stall)));
        let pool = MemoryPool::new(256 * MIB);
        let charge = ConnectionAccount::new(pool.clone())
            .charges
            .begin(Waker::noop().clone());
        (
            RequestMessages::new(
                body,
                proto::schema::method(path).unwrap(),
                2 * MIB,
                true,
                charge,
            ),
            pool,
        )
    }

    fn compressed(message: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        encoder.write_all(message).unwrap();
        let mut message = enveloped(&encoder.finish().unwrap()).to_vec();
        message[0] = 1;
        message
    }

    #[tokio::test]
    async fn a_message_is_charged_at_its_decoded_size_until_it_is_freed() {
        let mut padding = Vec::new();
        prost::encoding::bytes::encode(99, &vec![0; MIB], &mut padding);
        let empty_operations = b"\x12\x00".repeat(10_000);
        for (message, bytes) in [
            (padding, MIB),
            (
                empty_operations,
                10_000 * size_of::<proto::etcd::RequestOp>(),
            ),
        ] {
            let (mut messages, pool) = messages(codec::TXN, &compressed(&message), true);
            assert!(messages.only().await.unwrap() == enveloped(&message));
            assert!(pool.held() >= bytes, "{} of {bytes}", pool.held());
            drop(messages);
            assert_eq!(pool.held(), 0);
        }
    }

    #[tokio::test]
    async fn a_message_is_not_inflated_beyond_its_stated_length() {
        let mut message = compressed(&vec![0; 3 * MIB]);
        let refused = messages(codec::TXN, &message, true)
            .0
            .only()
            .await
            .unwrap_err();
        assert_eq!(refused.code(), Code::ResourceExhausted);
        *message.last_chunk_mut().unwrap() = 100_u32.to_le_bytes();
        let refused = messages(codec::TXN, &message, true)
            .0
            .only()
            .await
            .unwrap_err();
        assert!(
            refused
                .message()
                .ends_with("the length differs from the trailer"),
            "{refused}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn half_a_message_has_a_deadline_and_a_silent_stream_has_none() {
        let whole = enveloped(b"\x1a\x00");
        let mut silent = messages(WATCH, &whole, false).0.each::<WatchRequest>();
        assert!(silent.next().await.unwrap().is_ok());
        assert!(timeout(10 * ARRIVAL_TIMEOUT, silent.next()).await.is_err());
        let began = Instant::now();
        let half = messages(WATCH, &whole[..6], false)
            .0
            .each::<WatchRequest>()
            .next()
            .await
            .unwrap();
        let nothing = messages(codec::TXN, b"", false).0.only().await;
        assert_eq!(
            [half.unwrap_err().code(), nothing.unwrap_err().code()],
            [Code::Unavailable; 2]
        );
        assert_eq!(began.elapsed().as_secs(), 2 * ARRIVAL_TIMEOUT.as_secs());
    }
}
