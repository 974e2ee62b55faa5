//! The format of a checkpoint: an adapter's state as a stream of bytes. It holds everything that
//! can be read at or above the state's compact revision.
//!
//! The stream begins with the records, in any order: leases, members and the other parts of the
//! state that have no revisions ([`MetaKey`]). The rows follow: the versions of keys, sorted by
//! main and sub revision ([`VersionId`]). The stream is compressed with zstd and cut into pieces
//! at any byte, so a row may be larger than a piece. The last piece is the [`CheckpointManifest`],
//! with the counts and hashes that a reader verifies.
//!
//! ```text
//! piece    = 1, a part of the compressed stream  |  2, the manifest
//! stream   = records and rows, then 0
//! record   = 1, key, value
//! row      = 2, revision delta, sub, key, create±, version, lease±, value
//! deletion = 3, revision delta, sub, key
//! ```
//!
//! `revision delta` is the row's revision minus that of the previous row, and `sub` is the row's
//! number within its revision. `±` marks a signed number. Numbers and lengths are written as in
//! entries ([`crate::command::wire`]).

use std::io;

use bytes::Bytes;
use proto::Position;
use zstd::stream::raw::{Decoder as Decompressor, InBuffer, Operation, OutBuffer};
use zstd::stream::write::Encoder as Compressor;

use crate::command::wire::{FieldReader, MalformedBytes, put_bytes, put_int, put_uint};
use crate::mvcc::{Key, MetaKey, Revision, Row, VersionId};

/// The largest piece, in bytes.
pub const PIECE_BYTES: usize = 256 << 10;
/// The zstd level. Level 1 is fast enough for a store of some gigabytes, and halves the size of
/// Kubernetes' objects.
const COMPRESSION_LEVEL: i32 = 1;
/// Limit on one record or row when reading, in bytes. Every valid row is below this limit, because
/// a row comes from a journal entry, and entries are shorter.
const ITEM_BYTES_MAX: usize = 256 << 20;
/// Approximate number of bytes that the decoder decompresses before it parses them. It does not
/// decompress a whole piece at once, because a small piece may expand to very many bytes.
const STEP_BYTES: usize = 256 << 10;

const PART: u8 = 1;
const MANIFEST: u8 = 2;

const END: u8 = 0;
const RECORD: u8 = 1;
const VERSION: u8 = 2;
const DELETION: u8 = 3;

/// The version of the manifest and of the stream. A newer one may be written only from the feature
/// level that brings it, because adapters of the previous release must load every checkpoint until
/// the level rises.
const FORMAT: u8 = 1;

/// The last piece of a checkpoint: its position, and the counts and hashes of its content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckpointManifest {
    /// The position of the last entry that the checkpoint covers. An imported state has no such
    /// entry, and its journal begins right after this position.
    pub position: Position,
    /// The checksum of that entry's payload; 0 for an imported state.
    pub checksum: u32,
    pub revision: Revision,
    pub compact_revision: Revision,
    /// [`MvccState::hash`](crate::mvcc::MvccState::hash)
    pub state_hash: u128,
    /// [`ContentHasher`](crate::mvcc::ContentHasher)
    pub content_hash: u128,
    pub records: u64,
    pub rows: u64,
    /// Bytes of the stream before compression.
    pub bytes: u64,
}

/// Why a checkpoint cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum UnreadableCheckpoint {
    #[error("it is malformed: {0}")]
    Malformed(#[from] MalformedBytes),
    #[error("it cannot be decompressed: {0}")]
    Compression(#[from] io::Error),
    #[error("it is of format {0}, which this program does not know: upgrade this program")]
    Format(u8),
    #[error("it has {found} {what}, but its manifest lists {expected}")]
    Incomplete {
        what: &'static str,
        found: u64,
        expected: u64,
    },
    #[error("it has data after its end marker")]
    Longer,
}

/// Writes a checkpoint.
pub struct CheckpointEncoder {
    piece_bytes: usize,
    stream: Compressor<'static, Vec<u8>>,
    item: Vec<u8>,
    last: Revision,
    records: u64,
    rows: u64,
    bytes: u64,
}

impl CheckpointEncoder {
    pub fn new() -> io::Result<CheckpointEncoder> {
        CheckpointEncoder::with_pieces_of(PIECE_BYTES)
    }

    /// Like [`CheckpointEncoder::new`], but with pieces of at most `bytes_max`. Needed if a journal
    /// limits its entries to less than [`PIECE_BYTES`].
    pub fn with_pieces_of(bytes_max: usize) -> io::Result<CheckpointEncoder> {
        let stream = Compressor::new(vec![PART], COMPRESSION_LEVEL)?;
        let piece_bytes = bytes_max.clamp(2, PIECE_BYTES);
        Ok(CheckpointEncoder {
            piece_bytes,
            stream,
            item: Vec::new(),
            last: 0,
            records: 0,
            rows: 0,
            bytes: 0,
        })
    }

    /// Adds one record. All records come before the first row.
    pub fn record(&mut self, key: MetaKey, value: &[u8]) -> io::Result<()> {
        debug_assert_eq!(self.rows, 0, "records come first");
        self.records += 1;
        self.item.push(RECORD);
        put_bytes(&mut self.item, &key.to_bytes());
        put_bytes(&mut self.item, value);
        self.write()
    }

    /// Adds one row. Rows must be added in order: by revision, then by their number within the
    /// revision.
    pub fn row(&mut self, row: &Row) -> io::Result<()> {
        debug_assert!(row.at.main >= self.last, "rows come in order");
        self.rows += 1;
        let out = &mut self.item;
        out.push(if row.is_tombstone() {
            DELETION
        } else {
            VERSION
        });
        put_uint(out, (row.at.main - self.last) as u64);
        put_uint(out, row.at.sub.into());
        put_bytes(out, &row.key);
        if !row.is_tombstone() {
            put_int(out, row.create);
            put_uint(out, row.version as u64);
            put_int(out, row.lease);
            put_bytes(out, &row.value);
        }
        self.last = row.at.main;
        self.write()
    }

    fn write(&mut self) -> io::Result<()> {
        self.bytes += self.item.len() as u64;
        io::Write::write_all(&mut self.stream, &self.item)?;
        self.item.clear();
        Ok(())
    }

    /// Takes the next piece, once it is full.
    pub fn piece(&mut self) -> Option<Bytes> {
        let written = self.stream.get_mut();
        (written.len() >= self.piece_bytes).then(|| cut(written, self.piece_bytes))
    }

    /// Ends the stream, fills in the counts of the manifest, and returns the last pieces.
    pub fn finish(mut self, manifest: CheckpointManifest) -> io::Result<Vec<Bytes>> {
        self.item.push(END);
        self.write()?;
        let CheckpointEncoder {
            piece_bytes,
            stream,
            records,
            rows,
            bytes,
            ..
        } = self;
        let mut written = stream.finish()?;
        let mut pieces = Vec::new();
        while written.len() > 1 {
            pieces.push(cut(&mut written, piece_bytes));
        }
        pieces.push(
            CheckpointManifest {
                records,
                rows,
                bytes,
                ..manifest
            }
            .encode(),
        );
        Ok(pieces)
    }
}

/// Cuts a piece off the front of `written`, which begins with the tag `PART`. The rest gets the
/// same tag in front, because it will become the next piece.
fn cut(written: &mut Vec<u8>, piece_bytes: usize) -> Bytes {
    let mut rest = vec![PART];
    rest.extend_from_slice(&written[written.len().min(piece_bytes)..]);
    let mut piece = std::mem::replace(written, rest);
    piece.truncate(piece_bytes);
    piece.into()
}

impl CheckpointManifest {
    fn encode(&self) -> Bytes {
        let mut out = vec![MANIFEST, FORMAT];
        put_uint(&mut out, self.position.0);
        put_uint(&mut out, self.checksum.into());
        put_int(&mut out, self.revision);
        put_int(&mut out, self.compact_revision);
        out.extend_from_slice(&self.state_hash.to_be_bytes());
        out.extend_from_slice(&self.content_hash.to_be_bytes());
        put_uint(&mut out, self.records);
        put_uint(&mut out, self.rows);
        put_uint(&mut out, self.bytes);
        out.into()
    }

    /// Reads the last piece of a checkpoint. Returns `None` for any other piece.
    pub fn decode(piece: &Bytes) -> Result<Option<CheckpointManifest>, UnreadableCheckpoint> {
        let mut reader = FieldReader::new(piece.clone());
        if reader.byte()? != MANIFEST {
            return Ok(None);
        }
        match reader.byte()? {
            FORMAT => {}
            other => return Err(UnreadableCheckpoint::Format(other)),
        }
        let manifest = CheckpointManifest {
            position: Position(reader.uint()?),
            checksum: reader.u32()?,
            revision: reader.int()?,
            compact_revision: reader.int()?,
            state_hash: reader.u128()?,
            content_hash: reader.u128()?,
            records: reader.uint()?,
            rows: reader.uint()?,
            bytes: reader.uint()?,
        };
        reader.end()?;
        Ok(Some(manifest))
    }
}

/// One part of a state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckpointItem {
    Record(MetaKey, Bytes),
    Row(Row),
}

/// Reads a checkpoint, piece by piece.
pub struct CheckpointDecoder {
    stream: Decompressor<'static>,
    /// Decompressed bytes that are not a whole item yet.
    rest: Vec<u8>,
    last: VersionId,
    records: u64,
    rows: u64,
    bytes: u64,
    ended: bool,
}

impl CheckpointDecoder {
    pub fn new() -> io::Result<CheckpointDecoder> {
        let stream = Decompressor::new()?;
        Ok(CheckpointDecoder {
            stream,
            rest: Vec::new(),
            last: VersionId::default(),
            records: 0,
            rows: 0,
            bytes: 0,
            ended: false,
        })
    }

    /// Decodes the next piece, and calls `take` with each item that is now complete. For the last
    /// piece, checks that nothing is missing and returns the manifest.
    pub fn piece<E: From<UnreadableCheckpoint>>(
        &mut self,
        piece: &Bytes,
        take: &mut dyn FnMut(CheckpointItem) -> Result<(), E>,
    ) -> Result<Option<CheckpointManifest>, E> {
        if let Some(manifest) = CheckpointManifest::decode(piece)? {
            self.check(&manifest)?;
            return Ok(Some(manifest));
        }
        if piece[0] != PART {
            return Err(UnreadableCheckpoint::from(MalformedBytes::Unknown("piece")).into());
        }
        let mut from = InBuffer::around(&piece[1..]);
        loop {
            self.rest.reserve(STEP_BYTES);
            let length = self.rest.len();
            let mut out = OutBuffer::around_pos(&mut self.rest, length);
            self.stream
                .run(&mut from, &mut out)
                .map_err(UnreadableCheckpoint::from)?;
            let is_full = out.pos() == out.capacity();
            self.items(take)?;
            // If the buffer was filled, the decompressor may hold more output.
            if from.pos() == piece.len() - 1 && !is_full {
                return Ok(None);
            }
        }
    }

    fn items<E: From<UnreadableCheckpoint>>(
        &mut self,
        take: &mut dyn FnMut(CheckpointItem) -> Result<(), E>,
    ) -> Result<(), E> {
        let rest = std::mem::take(&mut self.rest);
        let mut left = &rest[..];
        while !left.is_empty() {
            if self.ended {
                return Err(UnreadableCheckpoint::Longer.into());
            }
            match self.item(left) {
                Ok((item, length)) => {
                    left = &left[length..];
                    self.bytes += length as u64;
                    match item {
                        Some(item) => take(item)?,
                        None => self.ended = true,
                    }
                }
                // The item continues in the next piece.
                Err(MalformedBytes::Short) if left.len() <= ITEM_BYTES_MAX => break,
                Err(why) => return Err(UnreadableCheckpoint::from(why).into()),
            }
        }
        let consumed = rest.len() - left.len();
        self.rest = rest;
        self.rest.drain(..consumed);
        Ok(())
    }

    /// Decodes the item at the beginning of `bytes`. Returns the item (`None` at the end of the
    /// stream) and its length.
    fn item(&mut self, bytes: &[u8]) -> Result<(Option<CheckpointItem>, usize), MalformedBytes> {
        let mut reader = FieldReader::new(bytes);
        let kind = reader.byte()?;
        let item = match kind {
            END => None,
            RECORD => {
                let key = reader.slice()?;
                let value = reader.slice()?;
                self.records += 1;
                Some(CheckpointItem::Record(
                    MetaKey::from_bytes(key)?,
                    Bytes::copy_from_slice(value),
                ))
            }
            VERSION | DELETION => {
                let above = i64::try_from(reader.uint()?).map_err(|_| MalformedBytes::Number)?;
                let main = self
                    .last
                    .main
                    .checked_add(above)
                    .ok_or(MalformedBytes::Number)?;
                let at = VersionId {
                    main,
                    sub: reader.u32()?,
                };
                let key = Key::from(reader.slice()?);
                let mut row = Row {
                    at,
                    key,
                    value: Bytes::new(),
                    create: 0,
                    version: 0,
                    lease: 0,
                };
                if kind == VERSION {
                    row.create = reader.int()?;
                    row.version =
                        i64::try_from(reader.uint()?).map_err(|_| MalformedBytes::Number)?;
                    row.lease = reader.int()?;
                    row.value = Bytes::copy_from_slice(reader.slice()?);
                    if row.version == 0 {
                        return Err(MalformedBytes::Number);
                    }
                }
                if self.rows > 0 && at <= self.last {
                    return Err(MalformedBytes::Order);
                }
                self.rows += 1;
                self.last = at;
                Some(CheckpointItem::Row(row))
            }
            _ => return Err(MalformedBytes::Unknown("item")),
        };
        Ok((item, bytes.len() - reader.left()))
    }

    fn check(&self, manifest: &CheckpointManifest) -> Result<(), UnreadableCheckpoint> {
        let counts = [
            ("bytes", self.bytes, manifest.bytes),
            ("records", self.records, manifest.records),
            ("rows", self.rows, manifest.rows),
        ];
        match counts
            .into_iter()
            .find(|(_, found, expected)| found != expected)
        {
            Some((what, found, expected)) => Err(UnreadableCheckpoint::Incomplete {
                what,
                found,
                expected,
            }),
            None if !self.ended => Err(MalformedBytes::Short.into()),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::noise;
    use proptest::prelude::*;

    fn row() -> impl Strategy<Value = (u32, Row)> {
        let value = prop_oneof![
            proptest::collection::vec(any::<u8>(), 0..40),
            Just(vec![7; 700_000])
        ];
        (
            1..u32::MAX,
            any::<Vec<u8>>(),
            value,
            any::<i64>(),
            0..i64::MAX,
            any::<i64>(),
        )
            .prop_map(|(above, key, value, create, version, lease)| {
                let at = VersionId::default();
                let row = Row {
                    at,
                    key: Key::from(key),
                    value: value.into(),
                    create,
                    version,
                    lease,
                };
                match version {
                    0 => (
                        above,
                        Row {
                            value: Bytes::new(),
                            create: 0,
                            lease: 0,
                            ..row
                        },
                    ),
                    _ => (above, row),
                }
            })
    }

    fn read(
        pieces: &[Bytes],
    ) -> Result<(Vec<CheckpointItem>, Option<CheckpointManifest>), UnreadableCheckpoint> {
        let mut decoder = CheckpointDecoder::new()?;
        let mut items = Vec::new();
        let mut manifest = None;
        for piece in pieces {
            manifest = decoder.piece::<UnreadableCheckpoint>(piece, &mut |item| {
                items.push(item);
                Ok(())
            })?;
        }
        Ok((items, manifest))
    }

    fn write(items: &[CheckpointItem], manifest: CheckpointManifest) -> Vec<Bytes> {
        let mut encoder = CheckpointEncoder::new().unwrap();
        let mut pieces = Vec::new();
        for item in items {
            match item {
                CheckpointItem::Record(key, value) => encoder.record(*key, value).unwrap(),
                CheckpointItem::Row(row) => encoder.row(row).unwrap(),
            }
            pieces.extend(std::iter::from_fn(|| encoder.piece()));
        }
        pieces.extend(encoder.finish(manifest).unwrap());
        pieces
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn a_checkpoint_reads_back_as_it_was_written(
            leases in proptest::collection::vec((any::<i64>(), any::<Vec<u8>>()), 0..5),
            rows in proptest::collection::vec(row(), 0..20),
            checksum: u32, state_hash: u128,
        ) {
            let records = leases.into_iter().map(|(id, value)| CheckpointItem::Record(MetaKey::Lease(id), value.into()));
            let mut at = VersionId::default();
            let rows = rows.into_iter().map(|(above, row)| {
                at = VersionId { main: at.main + i64::from(above % 3), sub: at.sub + above % 1000 + 1 };
                CheckpointItem::Row(Row { at, ..row })
            });
            let items: Vec<CheckpointItem> = records.chain(rows).collect();
            let pieces = write(&items, CheckpointManifest { checksum, state_hash, ..CheckpointManifest::default() });
            prop_assert!(pieces.iter().all(|piece| piece.len() <= PIECE_BYTES));
            let (read, manifest) = read(&pieces).unwrap();
            prop_assert!(read == items);
            let manifest = manifest.unwrap();
            prop_assert_eq!((manifest.checksum, manifest.state_hash), (checksum, state_hash));
        }

        #[test]
        fn no_bytes_make_the_decoder_panic(pieces: Vec<Vec<u8>>) {
            let pieces: Vec<Bytes> = pieces.into_iter().map(Bytes::from).collect();
            let _ = read(&pieces);
        }
    }

    #[test]
    fn a_missing_piece_is_noticed() {
        let noise = noise(3 * PIECE_BYTES);
        let row = |main| {
            let key = Key::from(&b"k"[..]);
            let value = noise
                .slice((main as usize - 1) * PIECE_BYTES..)
                .slice(..PIECE_BYTES);
            CheckpointItem::Row(Row {
                at: VersionId::start_of(main),
                key,
                value,
                create: 1,
                version: 1,
                lease: 0,
            })
        };
        let pieces = write(&[row(1), row(2), row(3)], CheckpointManifest::default());
        assert!(pieces.len() > 3, "{} pieces", pieces.len());
        for missing in 0..pieces.len() - 1 {
            let mut pieces = pieces.clone();
            pieces.remove(missing);
            assert!(read(&pieces).is_err(), "without piece {missing}");
        }
        assert_eq!(read(&pieces[..pieces.len() - 1]).unwrap().1, None);
    }

    /// If this test fails, the change needs a new format, which is written only from a new feature
    /// level on.
    #[test]
    fn a_checkpoint_of_level_1_keeps_its_bytes() {
        let at = VersionId { main: 5, sub: 1 };
        let key = Key::from(&b"k"[..]);
        let row = Row {
            at,
            key,
            value: "v".into(),
            create: 3,
            version: 2,
            lease: 4,
        };
        let at = VersionId { main: 7, sub: 0 };
        let deletion = Row {
            at,
            value: Bytes::new(),
            create: 0,
            version: 0,
            lease: 0,
            ..row.clone()
        };
        let items = [
            CheckpointItem::Record(MetaKey::Scalars, "r".into()),
            CheckpointItem::Row(row),
            CheckpointItem::Row(deletion),
        ];
        let position = Position(9);
        let state_hash = 10;
        let content_hash = 11;
        let manifest = CheckpointManifest {
            position,
            checksum: 8,
            revision: 7,
            compact_revision: -1,
            ..CheckpointManifest::default()
        };
        let pieces = write(
            &items,
            CheckpointManifest {
                state_hash,
                content_hash,
                ..manifest
            },
        );
        let stream: [&[u8]; 4] = [
            b"\x01\x01s\x01r",
            b"\x02\x05\x01\x01k\x06\x02\x08\x01v",
            b"\x03\x02\0\x01k",
            b"\0",
        ];
        assert_eq!(
            (pieces[0][0], zstd::decode_all(&pieces[0][1..]).unwrap()),
            (1, stream.concat())
        );
        let state_hash = state_hash.to_be_bytes();
        let content_hash = content_hash.to_be_bytes();
        let manifest: [&[u8]; 4] = [
            &[2, 1, 9, 8, 14, 1],
            &state_hash,
            &content_hash,
            &[1, 2, 21],
        ];
        assert_eq!(pieces[1..], [Bytes::from(manifest.concat())]);
    }

    /// A journal may limit its entries to less than the default piece size.
    #[test]
    fn pieces_respect_a_smaller_size_limit() {
        let at = VersionId::start_of(1);
        let row = Row {
            at,
            key: Key::from(&b"k"[..]),
            value: noise(10_000),
            create: 1,
            version: 1,
            lease: 0,
        };
        let mut encoder = CheckpointEncoder::with_pieces_of(1000).unwrap();
        encoder.row(&row).unwrap();
        let mut pieces: Vec<Bytes> = std::iter::from_fn(|| encoder.piece()).collect();
        pieces.extend(encoder.finish(CheckpointManifest::default()).unwrap());
        assert!(pieces.len() > 10 && pieces.iter().all(|piece| piece.len() <= 1000));
        assert_eq!(read(&pieces).unwrap().0, [CheckpointItem::Row(row)]);
    }
}
