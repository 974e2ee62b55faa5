//! The bytes in which etcd stores a version of a key. etcd's database file holds these bytes, and
//! `HashKV` hashes them.
//!
//! ```text
//! key   = revision:8 '_' sub revision:8 ['t' if it is a tombstone]      (`:8` is 8 bytes, big-endian)
//! value = the protobuf message `mvccpb.KeyValue`; that of a tombstone has only the key
//! ```
//!
//! The row with which `etcdutl snapshot restore --bump-revision` raises the revision has an empty
//! value. etcd treats it as a version of the empty key, which no request can name, and includes it
//! in `HashKV`. So it is such a version here, too, and only its encoding is special.

use super::types::{Row, Version, VersionId};
use crate::command::wire::{put_bytes, put_uint};

pub fn put_key(out: &mut Vec<u8>, at: VersionId, is_tombstone: bool) {
    out.extend_from_slice(&at.main.to_be_bytes());
    out.push(b'_');
    out.extend_from_slice(&i64::from(at.sub).to_be_bytes());
    if is_tombstone {
        out.push(b't');
    }
}

pub fn put_value(out: &mut Vec<u8>, row: &Row) {
    put_field_bytes(out, 1, &row.key);
    if row.is_tombstone() || row.key.is_empty() {
        return;
    }
    put_field_int(out, 2, row.create);
    put_field_int(out, 3, row.at.main);
    put_field_int(out, 4, row.version);
    put_field_bytes(out, 5, &row.value);
    put_field_int(out, 6, row.lease);
}

/// The total length of the encoded key and value, computed without reading the value.
pub fn length(key: &[u8], version: &Version) -> usize {
    let place = 17 + usize::from(version.is_tombstone());
    let numbers = [
        version.create,
        version.at.main,
        version.version,
        version.lease,
    ];
    let fields = if version.is_tombstone() || key.is_empty() {
        0
    } else {
        field_bytes(version.size as usize) + numbers.map(field_int).iter().sum::<usize>()
    };
    place + field_bytes(key.len()) + fields
}

fn put_field_int(out: &mut Vec<u8>, field: u8, n: i64) {
    if n != 0 {
        out.push(field << 3);
        put_uint(out, n as u64);
    }
}

fn put_field_bytes(out: &mut Vec<u8>, field: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        out.push(field << 3 | 2);
        put_bytes(out, bytes);
    }
}

/// The encoded length of an integer field. Fields that are 0 are omitted.
fn field_int(n: i64) -> usize {
    if n == 0 { 0 } else { 1 + uint(n as u64) }
}

/// The length of a field with this many bytes.
fn field_bytes(length: usize) -> usize {
    if length == 0 {
        0
    } else {
        1 + uint(length as u64) + length
    }
}

/// The length of a varint: one byte for every seven bits.
fn uint(n: u64) -> usize {
    (64 - (n | 1).leading_zeros() as usize).div_ceil(7)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::Key;
    use bytes::Bytes;
    use proptest::prelude::*;

    #[test]
    fn a_version_is_encoded_as_etcd_stores_it() {
        let row = Row {
            at: VersionId { main: 258, sub: 1 },
            key: b"k"[..].into(),
            value: Bytes::from_static(b"v"),
            create: 2,
            version: 3,
            lease: -1,
        };
        let mut out = Vec::new();
        put_key(&mut out, row.at, false);
        put_value(&mut out, &row);
        let place = [0, 0, 0, 0, 0, 0, 1, 2, b'_', 0, 0, 0, 0, 0, 0, 0, 1];
        let minus_one = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
        let value = [
            0x0a, 1, b'k', 0x10, 2, 0x18, 0x82, 0x02, 0x20, 3, 0x2a, 1, b'v', 0x30,
        ];
        assert_eq!(out, [&place[..], &value, &minus_one].concat());
    }

    proptest! {
        #[test]
        fn the_length_is_known_without_the_value(
            key in proptest::collection::vec(any::<u8>(), 0..200), size in 0..20_000usize,
            main in 0..i64::MAX, sub: u32, create: i64, version in 0..i64::MAX, lease: i64,
        ) {
            let is_tombstone = version % 3 == 0;
            let (version, size) = if is_tombstone { (0, 0) } else { (version, size) };
            let at = VersionId { main, sub };
            let row = Row { at, key: Key::from(key), value: vec![7; size].into(), create, version, lease };
            let mut out = Vec::new();
            put_key(&mut out, at, is_tombstone);
            put_value(&mut out, &row);
            let version = Version { at, create, version, lease, size: size as u32, digest: 0 };
            prop_assert_eq!(length(&row.key, &version), out.len());
        }
    }
}
