//! Recognizes the puts that Kubernetes needs to delete an object.
//!
//! Kubernetes first marks the object with a `deletionTimestamp`. Controllers then report their
//! progress in it, and remove their finalizers. Only these puts may use the last part of a full
//! partition, because a controller that keeps updating its objects would otherwise use that part
//! up.

use etcd_state::object::compressed;
use prost::Message;

/// Most bytes that one step of a deletion adds to an object. The largest steps are a namespace's
/// conditions, and the last status of a pod's containers.
const GROWTH_BYTES_MAX: usize = 4 << 10;
/// The mark in JSON, in which custom resources are stored. An object without the mark lacks the
/// field, or has `null`.
const JSON_MARK: &[u8] = br#""deletionTimestamp":""#;
/// The beginning of an object in protobuf.
const PROTOBUF: &[u8] = b"k8s\0";
/// The beginnings of an encrypted object, of one in CBOR, and of one that was not decompressed. The
/// adapter cannot see whether these have the mark.
const OPAQUE: [&[u8]; 3] = [b"k8s:enc:", b"\xd9\xd9\xf7", compressed::PREFIX];
/// A value is decompressed to at most this multiple of its length, so that a small request cannot
/// cause much work.
const INFLATION_MAX: usize = 16;

/// Kubernetes' `runtime.Unknown`. Like the next two messages, it has only the field that leads to
/// the mark.
#[derive(Clone, PartialEq, Message)]
struct Envelope {
    #[prost(message, optional, tag = "2")]
    object: Option<Object>,
}

#[derive(Clone, PartialEq, Message)]
struct Object {
    #[prost(message, optional, tag = "1")]
    metadata: Option<Metadata>,
}

#[derive(Clone, PartialEq, Message)]
struct Metadata {
    #[prost(message, optional, tag = "9")]
    deletion_timestamp: Option<()>,
}

/// Whether a deletion may need to put `value` in the place of a value of `old_bytes`. A shorter
/// value passes without the mark, because an operator may remove a finalizer first.
pub(super) fn is_step(old_bytes: usize, value: &[u8]) -> bool {
    value.len() < old_bytes || (value.len() <= old_bytes + GROWTH_BYTES_MAX && may_be_marked(value))
}

fn may_be_marked(value: &[u8]) -> bool {
    let decompressed = compressed::decompress(value, INFLATION_MAX * value.len());
    let value = decompressed.as_deref().unwrap_or(value);
    if let Some(envelope) = value.strip_prefix(PROTOBUF) {
        return Envelope::decode(envelope)
            .ok()
            .and_then(|it| it.object?.metadata?.deletion_timestamp)
            .is_some();
    }
    OPAQUE.iter().any(|start| value.starts_with(start))
        || (value.starts_with(b"{") && value.windows(JSON_MARK.len()).any(|part| part == JSON_MARK))
}

#[cfg(test)]
mod tests {
    use etcd_state::object::fuzz::compress;

    use super::*;

    #[test]
    fn the_mark_is_seen_in_a_compressed_object() {
        let marked = b"k8s\0\x12\x09\x0a\x07\x0a\x01a\x4a\x02\x08\x01";
        let unmarked = b"k8s\0\x12\x05\x0a\x03\x0a\x01a";
        assert!(is_step(0, &compress(marked)));
        assert!(!is_step(0, &compress(unmarked)));
    }

    #[test]
    fn a_value_that_is_not_decompressed_may_be_a_step() {
        assert!(is_step(0, &compress(&[b' '; 10_000])));
        assert!(is_step(0, b"\0k8s\x02CRC.an unknown algorithm"));
    }

    #[test]
    fn a_step_shrinks_its_object_or_carries_the_mark() {
        let steps: [&[u8]; 3] = [
            br#"{"metadata":{"deletionTimestamp":"2026-01-01T00:00:00Z"}}"#,
            // The metadata have the name `a`, and a timestamp.
            b"k8s\0\x12\x09\x0a\x07\x0a\x01a\x4a\x02\x08\x01",
            b"k8s:enc:aescbc:v1:key:",
        ];
        for value in steps {
            assert!(is_step(0, value), "{}", value.escape_ascii());
        }
        let others: [&[u8]; 4] = [
            br#"{"metadata":{"deletionTimestamp":null}}"#,
            b"k8s\0\x12\x05\x0a\x03\x0a\x01a",
            b"k8s\0\xff",
            b"",
        ];
        for value in others {
            assert!(
                !is_step(value.len(), value) && is_step(value.len() + 1, value),
                "{}",
                value.escape_ascii()
            );
        }
        assert!(!is_step(0, &[steps[0], &[b' '; GROWTH_BYTES_MAX]].concat()));
    }
}
