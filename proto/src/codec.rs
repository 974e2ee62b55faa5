//! The codecs of the services: protobuf, with a limit on the memory that a message can cost its
//! receiver.
//!
//! Two kinds of message cost far more memory than their payloads. First, payloads are slices of the
//! buffer in which their message arrived. So a message with one byte of payload and 4 MiB of
//! unknown fields would pin 4 MiB for as long as the payload is kept. Second, a message may hold
//! very many empty entries, each of which takes two bytes on the wire but about seventy once it is
//! decoded. `BoundedCodec`, for the journal's services, refuses both kinds before any handler sees
//! them. `EtcdCodec` refuses an etcd Txn with too many operations.

use std::any::TypeId;
use std::marker::PhantomData;
use std::sync::LazyLock;

use bytes::Buf;
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::etcd::TxnRequest;
use crate::schema::{self, FieldKind};

/// Maximum number of fields that a message may have at its outermost level. Each entry of an append
/// is one such field. Our client sends fewer fields: it limits the bytes in a message, and counts
/// each entry as at least [`crate::ENTRY_OVERHEAD_BYTES`].
pub const FIELDS_MAX: usize = 1 << 16;

/// The unknown fields of a message may take this many bytes, or as many bytes as its known fields,
/// whichever is more. This allowance lets later releases add fields. Without it, their messages
/// would be refused, which ends the stream. The allowance alone would let a one-byte payload pin 8
/// KiB of unknown fields in memory. To prevent that, journal-server copies an append's payloads out
/// of the buffer if together they take less than 8 KiB.
const UNKNOWN_BYTES_MIN: usize = 8 << 10;

/// Maximum number of comparisons and operations in a Txn, including nested Txns, regardless of
/// `--max-txn-ops`. An empty operation takes two bytes on the wire and about 150 once it is
/// decoded, so this limits a decoded request to about 15 MB.
pub const TXN_OPERATIONS_MAX: usize = 100_000;
/// Bytes of memory that an element of a repeated field takes in a server, apart from its strings.
/// The largest element, an operation of a Txn, takes about 150 bytes in a growing `Vec`, and is
/// then converted into a command.
pub const ELEMENT_BYTES: usize = 400;
/// Levels of nested messages that are counted. prost refuses messages that are nested deeper.
const DEPTH_MAX: usize = 100;
/// An etcd message above this many bytes is copied out of its buffer if it consists mostly of
/// unknown fields.
const PINNED_BYTES_MAX: usize = 1 << 10;
/// The gRPC path of a Txn.
pub const TXN: &str = "/etcdserverpb.KV/Txn";

/// Reserves a message's bytes before it encodes the message. A buffer that grows with each value
/// would copy a long message once more, and take up to twice its memory.
pub struct SizedEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for SizedEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        let encoded = message.encode(buffer);
        encoded.map_err(|error| Status::internal(error.to_string()))
    }
}

/// The codec that the generated journal services use.
pub struct BoundedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for BoundedCodec<T, U> {
    fn default() -> Self {
        BoundedCodec(PhantomData)
    }
}

impl<T: Message + Send + 'static, U: Message + Default + Send + 'static> Codec
    for BoundedCodec<T, U>
{
    type Encode = T;
    type Decode = U;
    type Encoder = SizedEncoder<T>;
    type Decoder = BoundedDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        SizedEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        BoundedDecoder(PhantomData)
    }
}

pub struct BoundedDecoder<U>(PhantomData<U>);

impl<U: Message + Default> Decoder for BoundedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        decode(buffer).map(Some)
    }
}

fn decode<U: Message + Default>(mut buffer: impl Buf) -> Result<U, Status> {
    let length = buffer.remaining();
    if fields(buffer.chunk()).nth(FIELDS_MAX).is_some() {
        return Err(Status::invalid_argument(format!(
            "the message has more than {FIELDS_MAX} fields"
        )));
    }
    let message = U::decode(&mut buffer).map_err(|error| Status::internal(error.to_string()))?;
    let known_bytes = message.encoded_len();
    if length > known_bytes + known_bytes.max(UNKNOWN_BYTES_MIN) {
        let why = format!(
            "too many unknown fields: only {known_bytes} of the message's {length} bytes are known"
        );
        return Err(Status::invalid_argument(why));
    }
    Ok(message)
}

/// The codec that the generated etcd services use.
pub struct EtcdCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for EtcdCodec<T, U> {
    fn default() -> Self {
        EtcdCodec(PhantomData)
    }
}

impl<T: Message + Send + 'static, U: Message + Default + Send + 'static> Codec for EtcdCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = SizedEncoder<T>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        SizedEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self {
        EtcdCodec::default()
    }
}

impl<T, U: Message + Default + 'static> Decoder for EtcdCodec<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        decode_etcd(buffer).map(Some)
    }
}

/// Decodes a message of etcd's protocol, which must lie in one chunk of the buffer.
pub fn decode_etcd<U: Message + Default + 'static>(buffer: impl Buf) -> Result<U, Status> {
    // An operation takes at least two bytes, so only a long request can exceed the limit. Skip the
    // counting for short ones.
    if TypeId::of::<U>() == TypeId::of::<TxnRequest>()
        && buffer.remaining() > 2 * TXN_OPERATIONS_MAX
        && operations(buffer.chunk()) > TXN_OPERATIONS_MAX
    {
        return Err(Status::invalid_argument(
            "etcdserver: too many operations in txn request",
        ));
    }
    let length = buffer.remaining();
    let mut message = U::decode(buffer);
    // A command may outlive its call, and the proposer counts only the command's own bytes. So its
    // slices must not keep a much larger buffer in memory.
    if let Ok(known) = &message
        && length > PINNED_BYTES_MAX
        && length > 2 * known.encoded_len()
    {
        message = U::decode(&known.encode_to_vec()[..]);
    }
    message.map_err(|error| Status::internal(error.to_string()))
}

/// Counts the comparisons and operations of an encoded `TxnRequest`, including those of nested
/// Txns.
pub fn operations(txn: &[u8]) -> usize {
    static METHOD: LazyLock<Option<&schema::MethodSchema>> = LazyLock::new(|| schema::method(TXN));
    METHOD.map_or(0, |method| elements(method.request, txn))
}

/// Counts the elements of all repeated fields in an encoded message of this type, at any depth.
/// Each takes up to [`ELEMENT_BYTES`] once it is decoded, however short it is on the wire.
pub fn elements(message: &schema::MessageSchema, bytes: &[u8]) -> usize {
    /// This many bytes of packed numbers count as one element, because each byte may become a
    /// number of four bytes.
    const PACKED_BYTES: usize = 64;
    fn within(message: &schema::MessageSchema, bytes: &[u8], depth: usize) -> usize {
        let Some(depth) = depth.checked_sub(1) else {
            return 0;
        };
        let count = |(number, value): (u32, &[u8])| {
            let Some(field) = message.field(number) else {
                return 0;
            };
            usize::from(field.repeated)
                + match field.kind {
                    FieldKind::Message(nested) => within(nested, value, depth),
                    FieldKind::String | FieldKind::Bytes => 0,
                    _ => value.len() / PACKED_BYTES,
                }
        };
        fields(bytes).map(count).sum()
    }
    within(message, bytes, DEPTH_MAX)
}

/// The fields at the outermost level of a message: the number and the bytes of each field (empty
/// for a varint). Stops silently at malformed input, because the decoder reports that error.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        let (number, wire_type) = decode_key(&mut message).ok()?;
        let length = match wire_type {
            WireType::LengthDelimited => usize::try_from(decode_varint(&mut message).ok()?).ok()?,
            WireType::Varint => decode_varint(&mut message).ok().map(|_| 0)?,
            WireType::SixtyFourBit => 8,
            WireType::ThirtyTwoBit => 4,
            WireType::StartGroup | WireType::EndGroup => 0,
        };
        Some((number, message.split_off(..length)?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::request_op::Request;
    use crate::etcd::{Compare, RequestOp};
    use crate::journal::{AppendRequest, Entry};

    fn entry(payload: &'static [u8]) -> Entry {
        Entry {
            payload: payload.into(),
            ..Entry::default()
        }
    }

    #[test]
    fn a_message_of_empty_entries_is_refused_before_it_is_decoded() {
        let honest = AppendRequest {
            entries: vec![entry(b"x"); FIELDS_MAX - 1],
            journal_id: 5,
            mark: None,
            at: None,
        };
        assert_eq!(
            decode::<AppendRequest>(&honest.encode_to_vec()[..]).unwrap(),
            honest
        );
        let flood = AppendRequest {
            entries: vec![entry(b""); FIELDS_MAX + 1],
            journal_id: 0,
            mark: None,
            at: None,
        };
        let refused = decode::<AppendRequest>(&flood.encode_to_vec()[..]).unwrap_err();
        assert!(refused.message().contains("fields"), "{refused}");
    }

    #[test]
    fn a_txn_of_empty_operations_is_refused_before_it_is_decoded() {
        let nested = |empty_operations: usize| {
            let compare = vec![Compare {
                key: "key".into(),
                ..Compare::default()
            }];
            let inner = TxnRequest {
                compare,
                success: vec![RequestOp::default(); empty_operations],
                failure: vec![],
            };
            TxnRequest {
                failure: vec![RequestOp {
                    request: Some(Request::RequestTxn(inner)),
                }],
                ..Default::default()
            }
        };
        let largest = nested(TXN_OPERATIONS_MAX - 2);
        assert!(decode_etcd::<TxnRequest>(&largest.encode_to_vec()[..]).unwrap() == largest);
        let refused =
            decode_etcd::<TxnRequest>(&nested(TXN_OPERATIONS_MAX - 1).encode_to_vec()[..])
                .map(drop);
        assert!(
            refused
                .unwrap_err()
                .message()
                .contains("too many operations")
        );
        assert!(
            size_of::<RequestOp>().max(size_of::<Compare>()) <= 160,
            "update the doc of TXN_OPERATIONS_MAX"
        );
    }

    #[test]
    fn a_padded_request_does_not_keep_its_buffer_alive() {
        let mut bytes = crate::etcd::PutRequest {
            key: "key".into(),
            ..Default::default()
        }
        .encode_to_vec();
        prost::encoding::bytes::encode(99, &vec![0; 1 << 20], &mut bytes);
        let buffer = bytes::Bytes::from(bytes);
        let put = decode_etcd::<crate::etcd::PutRequest>(buffer.clone()).unwrap();
        assert!(put.key == "key" && buffer.is_unique());
    }

    #[test]
    fn unknown_fields_do_not_keep_large_buffers_alive() {
        let mut bytes = AppendRequest {
            entries: vec![entry(b"x")],
            journal_id: 5,
            mark: None,
            at: None,
        }
        .encode_to_vec();
        let unknown = |bytes: &mut Vec<u8>, length: usize| {
            prost::encoding::encode_key(999, WireType::LengthDelimited, bytes);
            prost::encoding::encode_varint(length as u64, bytes);
            bytes.resize(bytes.len() + length, 0);
        };
        unknown(&mut bytes, 4 << 10);
        decode::<AppendRequest>(&bytes[..]).expect("a later release may add small fields");
        unknown(&mut bytes, 4 << 20);
        let refused = decode::<AppendRequest>(&bytes[..]).unwrap_err();
        assert!(refused.message().contains("unknown fields"), "{refused}");
    }
}
