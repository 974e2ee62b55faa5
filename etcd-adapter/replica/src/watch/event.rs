//! One change, as watchers receive it. It is encoded once, however many watchers want it.

use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use etcd_memory::{MemoryPool, PoolCharge};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint, key_len};
use proto::etcd::WatchResponse;
use proto::mvccpb;

use crate::view::key_value;
use crate::watch::past::size_of_row;
use etcd_state::mvcc::Row;

/// Field number of `events` in a watch response.
const EVENTS: u32 = 11;
/// Field numbers of `kv` and `prev_kv` in an event, and of `value` in each of those.
const KV: u32 = 2;
const PREV_KV: u32 = 3;
const VALUE: u32 = 5;
/// A value of this many bytes is not copied into the encoding, but is a piece of its own.
/// Apply has given most values a buffer of their own (`mvcc/txn.rs`), so few keep their entry.
const SHARED_BYTES_MIN: usize = 16 << 10;

/// A row, and the version that it replaced. While the event exists, its bytes count against the
/// memory budget of watches. They count only once, however many queues hold the event.
pub struct WatchEvent {
    pub row: Row,
    share: PoolCharge,
    without_prev: OnceLock<Encoded>,
    /// The encoding with the previous version. It contains that version's whole value, so it can be
    /// large even for a deletion.
    with_prev: OnceLock<Encoded>,
}

impl WatchEvent {
    pub fn new(row: Row, memory: &Arc<MemoryPool>) -> Arc<WatchEvent> {
        let share = memory.count(size_of_row(&row));
        Arc::new(WatchEvent {
            row,
            share,
            without_prev: OnceLock::new(),
            with_prev: OnceLock::new(),
        })
    }

    /// Approximate size in memory and on the wire. The size includes the previous version once that
    /// is kept, so even a deletion can be large.
    pub fn size(&self) -> usize {
        size_of_row(&self.row) + self.with_prev.get().map_or(0, Encoded::bytes)
    }

    /// The event as a field of a watch response, in pieces. It includes the previous version only
    /// after [`WatchEvent::keep_prev`].
    pub fn encoded(&self, with_prev: bool) -> &[Bytes] {
        if with_prev && let Some(encoded) = self.with_prev.get() {
            return encoded.pieces();
        }
        let write = || {
            let encoded = encode(&self.row, None);
            self.share.add(encoded.bytes());
            encoded
        };
        self.without_prev.get_or_init(write).pieces()
    }

    /// Looks up the key's previous version with `find`, and stores it in the event for all watchers
    /// that want it. Returns true if this call did so, and false if an earlier call already had.
    pub fn keep_prev<E>(
        &self,
        find: impl FnOnce(&Row) -> Result<Option<Row>, E>,
    ) -> Result<bool, E> {
        if self.with_prev.get().is_some() {
            return Ok(false);
        }
        let encoded = encode(&self.row, find(&self.row)?.as_ref());
        self.share
            .add(self.with_prev.get_or_init(|| encoded).bytes());
        Ok(true)
    }
}

impl std::fmt::Debug for WatchEvent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.row.fmt(f)
    }
}

enum Encoded {
    Whole(Bytes),
    /// The values are slices, which may keep the larger buffer of their entry in memory, as the row
    /// does. So they count against the budget like copies.
    Pieces(Vec<Bytes>),
}

impl Encoded {
    fn pieces(&self) -> &[Bytes] {
        match self {
            Encoded::Whole(bytes) => std::slice::from_ref(bytes),
            Encoded::Pieces(pieces) => pieces,
        }
    }

    fn bytes(&self) -> usize {
        self.pieces().iter().map(Bytes::len).sum()
    }
}

fn encode(row: &Row, prev: Option<&Row>) -> Encoded {
    let (kind, kv) = if row.is_tombstone() {
        let key = Bytes::copy_from_slice(&row.key);
        let tombstone = mvccpb::KeyValue {
            key,
            mod_revision: row.at.main,
            ..Default::default()
        };
        (mvccpb::event::EventType::Delete, tombstone)
    } else {
        (mvccpb::event::EventType::Put, key_value(row))
    };
    let event = mvccpb::Event {
        r#type: kind.into(),
        kv: Some(kv),
        prev_kv: prev.map(key_value),
    };
    let is_large = |row: &Row| row.value.len() >= SHARED_BYTES_MIN;
    if is_large(row) || prev.is_some_and(is_large) {
        return Encoded::Pieces(around_values(event));
    }
    let len = event.encoded_len();
    let mut bytes = BytesMut::with_capacity(key_len(EVENTS) + encoded_len_varint(len as u64) + len);
    begin_field(EVENTS, len, &mut bytes);
    event.encode_raw(&mut bytes);
    Encoded::Whole(bytes.freeze())
}

/// Encodes an event without copying large values. Each value becomes the last field of its
/// message, because protobuf allows any order.
fn around_values(mut event: mvccpb::Event) -> Vec<Bytes> {
    let mut pieces = Vec::new();
    let mut fields = BytesMut::new();
    begin_field(EVENTS, event.encoded_len(), &mut fields);
    let versions = [(KV, event.kv.take()), (PREV_KV, event.prev_kv.take())];
    event.encode_raw(&mut fields);
    for (number, version) in versions {
        let Some(mut version) = version else { continue };
        begin_field(number, version.encoded_len(), &mut fields);
        let value = std::mem::take(&mut version.value);
        version.encode_raw(&mut fields);
        // `encoded_len` has not counted an empty value.
        if !value.is_empty() {
            begin_field(VALUE, value.len(), &mut fields);
        }
        if value.len() < SHARED_BYTES_MIN {
            fields.extend_from_slice(&value);
        } else {
            pieces.extend([fields.split().freeze(), value]);
        }
    }
    pieces.push(fields.freeze());
    pieces
}

fn begin_field(number: u32, len: usize, out: &mut BytesMut) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(len as u64, out);
}

/// A watch response whose events are already encoded.
#[derive(Debug, Clone, Default)]
pub struct WatchResponseFrame {
    /// Everything but the events.
    pub head: WatchResponse,
    /// The pieces of all events.
    pub events: Vec<Bytes>,
}

impl Message for WatchResponseFrame {
    fn encode_raw(&self, out: &mut impl bytes::BufMut) {
        self.head.encode_raw(out);
        self.events.iter().for_each(|event| out.put_slice(event));
    }

    fn encoded_len(&self) -> usize {
        self.head.encoded_len() + self.events.iter().map(Bytes::len).sum::<usize>()
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl bytes::Buf,
        context: prost::encoding::DecodeContext,
    ) -> Result<(), prost::DecodeError> {
        self.head.merge_field(tag, wire_type, buffer, context)
    }

    fn clear(&mut self) {
        *self = WatchResponseFrame::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use etcd_state::mvcc::VersionId;

    fn row(main: i64, value: &'static str, version: i64) -> Row {
        let at = VersionId { main, sub: 0 };
        Row {
            at,
            key: b"key"[..].into(),
            value: Bytes::from(value),
            create: 2,
            version,
            lease: 0,
        }
    }

    fn decode(events: Vec<Bytes>) -> WatchResponse {
        let frame = WatchResponseFrame {
            head: WatchResponse {
                watch_id: 5,
                ..Default::default()
            },
            events,
        };
        let bytes = frame.encode_to_vec();
        assert_eq!(bytes.len(), frame.encoded_len());
        WatchResponse::decode(&bytes[..]).unwrap()
    }

    #[test]
    fn a_large_value_is_encoded_without_a_copy() {
        let large = Row {
            value: vec![7; SHARED_BYTES_MIN].into(),
            lease: 9,
            ..row(3, "", 2)
        };
        let empty = row(2, "", 1);
        for (now, before) in [(&large, &large), (&large, &empty), (&empty, &large)] {
            let pieces = encode(now, Some(before)).pieces().to_vec();
            assert!(pieces.iter().any(|it| it.as_ptr() == large.value.as_ptr()));
            let event = decode(pieces).events.remove(0);
            assert_eq!(event.kv, Some(key_value(now)));
            assert_eq!(event.prev_kv, Some(key_value(before)));
        }
    }

    #[test]
    fn a_pre_encoded_event_decodes_as_an_etcd_event() {
        let event = WatchEvent::new(row(3, "new", 2), &MemoryPool::new(0));
        assert!(
            event
                .keep_prev(|_| Ok::<_, ()>(Some(row(2, "old", 1))))
                .unwrap()
        );
        assert!(!event.keep_prev(|_| Err("it is looked up again")).unwrap());
        let response = decode([event.encoded(false), event.encoded(true)].concat());
        assert_eq!(response.watch_id, 5);
        let kv = Some(key_value(&row(3, "new", 2)));
        let put = mvccpb::event::EventType::Put.into();
        assert_eq!(
            response.events[0],
            mvccpb::Event {
                r#type: put,
                kv: kv.clone(),
                prev_kv: None
            }
        );
        let prev_kv = Some(key_value(&row(2, "old", 1)));
        assert_eq!(
            response.events[1],
            mvccpb::Event {
                r#type: put,
                kv,
                prev_kv
            }
        );
    }

    #[test]
    fn a_deletion_has_only_its_key_and_revision() {
        let gone = Row {
            create: 0,
            ..row(4, "", 0)
        };
        let response = decode(
            WatchEvent::new(gone, &MemoryPool::new(0))
                .encoded(false)
                .to_vec(),
        );
        let kv = response.events[0].kv.clone().unwrap();
        assert_eq!((kv.mod_revision, kv.create_revision, kv.version), (4, 0, 0));
        assert_eq!(
            response.events[0].r#type,
            i32::from(mvccpb::event::EventType::Delete)
        );
    }
}
