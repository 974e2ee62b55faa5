//! The formats in which the journal holds an entry (ADR 47).
//!
//! ```text
//! payload = entry | signature:3, format:1, rest
//! rest    = length of the entry, the entry as one block of LZ4    (format 2)
//! ```
//!
//! A plain entry begins with its format, which is 1. Every other format begins with the signature.
//! That tells the format of a later release, at which an adapter must stop, from the bytes of a
//! mistaken `journal append`, which must not stop a cluster.
//!
//! An entry without a producer always has the signature, because it has no sequence number by which
//! an adapter could know it (ADR 55).
//!
//! Only the writer compresses, and the state depends on the decoded entry alone. So adapters agree
//! even if their versions of LZ4 compress differently.

use bytes::Bytes;

use super::DecodeError;
use crate::command::wire::{FieldReader, put_uint};

/// No text in UTF-8 contains the first of these bytes.
pub(super) const SIGNATURE: [u8; 3] = [0xf5, b'k', b'v'];
pub(super) const LZ4: u8 = 2;
/// A shorter entry is not worth compressing, because it takes no more than one page and one record of TLS.
const COMPRESSED_FROM_BYTES: usize = 4 << 10;
/// Limits what a payload may expand to. No journal takes a longer plain entry either.
pub(super) const EXPANDED_BYTES_MAX: usize = 16 << 20;
/// No block of LZ4 expands by more than this factor.
const EXPANSION_MAX: usize = 255;
/// Compression must save the entry's length divided by this number. Encrypted values do not.
const SAVED_PART: usize = 8;

/// The payload for a plain entry. It is never longer than that entry.
pub(super) fn pack(entry: Vec<u8>) -> Bytes {
    compress(&entry).unwrap_or(entry).into()
}

/// A payload with the signature, even if that is longer than the plain entry.
pub(super) fn pack_signed(entry: Vec<u8>) -> Bytes {
    match lz4::block::compress(&entry, None, false) {
        Ok(block) => [header(&entry), block].concat().into(),
        // LZ4 refuses only gigabytes, which no journal takes.
        Err(_) => entry.into(),
    }
}

/// The bytes before an entry's block of LZ4.
fn header(entry: &[u8]) -> Vec<u8> {
    let mut header = SIGNATURE.to_vec();
    header.push(LZ4);
    put_uint(&mut header, entry.len() as u64);
    header
}

fn compress(entry: &[u8]) -> Option<Vec<u8>> {
    if !(COMPRESSED_FROM_BYTES..=EXPANDED_BYTES_MAX).contains(&entry.len()) {
        return None;
    }
    let header = header(entry);
    // LZ4 gives up if the block does not fit.
    let mut payload = vec![0; entry.len() - entry.len() / SAVED_PART];
    let (start, block) = payload.split_at_mut(header.len());
    let block_bytes = lz4::block::compress_to_buffer(entry, None, false, block).ok()?;
    start.copy_from_slice(&header);
    payload.truncate(header.len() + block_bytes);
    payload.shrink_to_fit();
    Some(payload)
}

/// The plain entry in a payload.
pub(super) fn unpack(payload: Bytes) -> Result<Bytes, DecodeError> {
    let Some(Compressed { length, block }) = Compressed::of(&payload)? else {
        return Ok(payload);
    };
    match lz4::block::decompress(block, Some(length as i32)) {
        Ok(entry) if entry.len() == length => Ok(entry.into()),
        Ok(_) | Err(_) => Err(DecodeError::Damaged),
    }
}

/// The bytes that a payload takes once it is decoded. Reads only the header.
pub fn decoded_len(payload: &[u8]) -> usize {
    match Compressed::of(payload) {
        Ok(Some(compressed)) => compressed.length,
        Ok(None) | Err(_) => payload.len(),
    }
}

struct Compressed<'a> {
    /// The length of the plain entry. It is within both limits.
    length: usize,
    block: &'a [u8],
}

impl Compressed<'_> {
    /// `None` if the payload has no signature.
    fn of(payload: &[u8]) -> Result<Option<Compressed<'_>>, DecodeError> {
        let Some(rest) = payload.strip_prefix(&SIGNATURE) else {
            return Ok(None);
        };
        let mut reader = FieldReader::new(rest);
        let format = reader.byte().map_err(|_| DecodeError::Damaged)?;
        if format != LZ4 {
            return Err(DecodeError::UnknownFormat { format });
        }
        let length = reader.uint().map_err(|_| DecodeError::Damaged)?;
        let block = &rest[rest.len() - reader.left()..];
        let length_max = EXPANDED_BYTES_MAX.min(block.len().saturating_mul(EXPANSION_MAX));
        if length > length_max as u64 {
            return Err(DecodeError::Damaged);
        }
        let length = length as usize;
        Ok(Some(Compressed { length, block }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::noise;

    fn payload(length: usize, block: &[u8]) -> Bytes {
        let mut payload = [&SIGNATURE[..], &[LZ4]].concat();
        put_uint(&mut payload, length as u64);
        [&payload, block].concat().into()
    }

    #[test]
    fn a_long_entry_is_compressed_and_reads_back() {
        for length in [COMPRESSED_FROM_BYTES, 30_000, EXPANDED_BYTES_MAX] {
            let entry = vec![1; length];
            let payload = pack(entry.clone());
            assert!(payload.len() < length / 100);
            assert_eq!(decoded_len(&payload), length);
            assert!(unpack(payload).unwrap() == entry);
        }
    }

    #[test]
    fn an_entry_stays_plain_unless_compression_is_worth_it() {
        let too_short = vec![1; COMPRESSED_FROM_BYTES - 1];
        let too_long = vec![1; EXPANDED_BYTES_MAX + 1];
        let saves_a_tenth = [vec![1; 3000], noise(27_000).to_vec()].concat();
        for entry in [too_short, too_long, saves_a_tenth, noise(30_000).to_vec()] {
            assert!(pack(entry.clone()) == entry, "{} bytes", entry.len());
        }
    }

    /// Journals hold these bytes. The block is one literal, a match of 19 bytes, and five literals.
    #[test]
    fn the_compressed_format_is_stable() {
        let payload = b"\xf5kv\x02\x19\x1fa\x01\x00\x00\x50bcdef";
        let entry = unpack(Bytes::from_static(payload)).unwrap();
        assert_eq!(entry, "aaaaaaaaaaaaaaaaaaaabcdef");
    }

    #[test]
    fn a_payload_cannot_expand_beyond_the_limits() {
        let too_long = vec![1; EXPANDED_BYTES_MAX + 1];
        let block = lz4::block::compress(&too_long, None, false).unwrap();
        for payload in [payload(too_long.len(), &block), payload(1 << 20, b"\x10a")] {
            assert_eq!(decoded_len(&payload), payload.len());
            assert_eq!(unpack(payload), Err(DecodeError::Damaged));
        }
    }

    #[test]
    fn a_block_of_another_length_is_damaged() {
        let block = lz4::block::compress(&[1; 5000], None, false).unwrap();
        for length in [0, 4999, 5001] {
            let unpacked = unpack(payload(length, &block));
            assert_eq!(unpacked, Err(DecodeError::Damaged));
        }
    }
}
