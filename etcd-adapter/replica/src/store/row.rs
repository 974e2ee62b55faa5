//! How a row is encoded in `log`, the store's table of key versions. The row's place is the RocksDB
//! key.
//!
//! ```text
//! key   = main:8, sub:4                      big-endian, so that the order of bytes is that of places
//! value = kind:1, key, [create, version, lease, value to the end]     kind 1: a version, 2: a tombstone
//! ```

use etcd_state::command::wire::{FieldReader, MalformedBytes, put_bytes, put_int, put_uint};
use etcd_state::mvcc::{Row, RowRef, VersionId};

pub(super) const PLACE_LEN: usize = 12;

const VERSION: u8 = 1;
const TOMBSTONE: u8 = 2;

pub(super) fn put_place(at: VersionId) -> [u8; PLACE_LEN] {
    let mut place = [0; PLACE_LEN];
    place[..8].copy_from_slice(&at.main.to_be_bytes());
    place[8..].copy_from_slice(&at.sub.to_be_bytes());
    place
}

pub(super) fn read_place(place: &[u8]) -> Result<VersionId, MalformedBytes> {
    let (main, sub) = place
        .split_first_chunk::<8>()
        .ok_or(MalformedBytes::Short)?;
    let sub = sub.try_into().map_err(|_| MalformedBytes::Number)?;
    Ok(VersionId {
        main: i64::from_be_bytes(*main),
        sub: u32::from_be_bytes(sub),
    })
}

/// For error messages: the valid place that sorts closest to a malformed key of `log`.
pub(super) fn nearest_place(bytes: &[u8]) -> VersionId {
    let mut place = [0; PLACE_LEN];
    let length = bytes.len().min(PLACE_LEN);
    place[..length].copy_from_slice(&bytes[..length]);
    read_place(&place).unwrap_or_default()
}

/// Encodes the value of a row into `out`, which is reused between rows.
pub(super) fn put_row(out: &mut Vec<u8>, row: &Row) {
    out.clear();
    if row.is_tombstone() {
        out.push(TOMBSTONE);
        put_bytes(out, &row.key);
        return;
    }
    out.push(VERSION);
    put_bytes(out, &row.key);
    put_int(out, row.create);
    put_uint(out, row.version as u64);
    put_int(out, row.lease);
    out.extend_from_slice(&row.value);
}

pub(super) fn read_row(bytes: &[u8]) -> Result<RowRef<'_>, MalformedBytes> {
    let mut reader = FieldReader::new(bytes);
    let kind = reader.byte()?;
    let key = reader.slice()?;
    match kind {
        TOMBSTONE => {
            reader.end()?;
            Ok(RowRef {
                key,
                value: &[],
                create: 0,
                version: 0,
                lease: 0,
            })
        }
        VERSION => {
            let create = reader.int()?;
            let version = i64::try_from(reader.uint()?).map_err(|_| MalformedBytes::Number)?;
            if version == 0 {
                return Err(MalformedBytes::Number);
            }
            let lease = reader.int()?;
            Ok(RowRef {
                key,
                value: reader.rest(),
                create,
                version,
                lease,
            })
        }
        _ => Err(MalformedBytes::Unknown("row")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use etcd_state::mvcc::Key;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_row_reads_back_as_it_was_written(
            main in 0..i64::MAX, sub: u32, key in proptest::collection::vec(any::<u8>(), 0..300),
            value: Vec<u8>, create: i64, version in 0..i64::MAX, lease: i64,
        ) {
            let at = VersionId { main, sub };
            let mut row = Row { at, key: Key::from(key), value: value.into(), create, version, lease };
            if version == 0 {
                row = Row { value: Bytes::new(), create: 0, lease: 0, ..row };
            }
            let mut bytes = vec![7; 3];
            put_row(&mut bytes, &row);
            prop_assert_eq!(read_place(&put_place(at)), Ok(at));
            prop_assert_eq!(read_row(&bytes).map(|read| read.to_row(at)), Ok(row));
        }

        #[test]
        fn no_bytes_make_the_reader_panic(bytes: Vec<u8>) {
            let _ = read_row(&bytes);
        }
    }

    #[test]
    fn a_malformed_key_maps_to_the_nearest_place() {
        let whole = put_place(VersionId { main: 7, sub: 9 });
        assert_eq!(read_place(&whole[..10]), Err(MalformedBytes::Number));
        assert_eq!(nearest_place(&whole[..10]), VersionId { main: 7, sub: 0 });
        assert_eq!(
            nearest_place(&[&whole[..], b"more"].concat()),
            VersionId { main: 7, sub: 9 }
        );
        assert_eq!(nearest_place(b""), VersionId::default());
    }

    #[test]
    fn the_order_of_bytes_is_that_of_places() {
        let places = [(0, 0), (1, 7), (1, 300), (255, 0), (256, 0), (1 << 40, 1)];
        let bytes: Vec<_> = places
            .iter()
            .map(|(main, sub)| {
                put_place(VersionId {
                    main: *main,
                    sub: *sub,
                })
            })
            .collect();
        assert!(bytes.is_sorted());
    }
}
