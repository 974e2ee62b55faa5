//! Lets a request have any text as its `:authority`, as gRPC's servers do.
//!
//! `h2` resets a stream whose authority is no host name. But gRPC clients send the path of a unix
//! socket there, or a list of addresses. So such an authority is replaced before `h2` sees it.
//!
//! This needs no HPACK table. A client spells out each authority before it refers to it, and `h2`
//! then stores the replacement instead. The replacement is never longer, so the table of `h2` keeps
//! every entry that the client's table keeps, under the same index.

use std::ops::Range;

use httlib_huffman::DecoderSpeed;
use http::uri::Authority;

use crate::wire::HEADER_BYTES;

/// The host name `-`, as an HPACK string.
const REPLACEMENT: [u8; 2] = [1, b'-'];
/// The index of the name `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;
/// Number of fields that are looked at. The authority is among the five pseudo-headers, which come
/// first, after at most two changes of the table's size.
const FIELDS_MAX: usize = 7;

const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// `frames` begins with a whole HEADERS frame. If `h2` would refuse its authority, returns a copy
/// with the replacement. Any other fault is left for `h2` to find.
pub fn replace_if_refused(frames: &[u8]) -> Option<Vec<u8>> {
    let [high, middle, low, _, flags, ..] = *frames.first_chunk::<HEADER_BYTES>()?;
    let length = u32::from_be_bytes([0, high, middle, low]) as usize;
    let mut fields = Fields {
        bytes: frames.get(..HEADER_BYTES + length)?,
        at: HEADER_BYTES,
    };
    if flags & PADDED != 0 {
        let padding = usize::from(fields.byte()?);
        fields.bytes = &fields.bytes[..fields.bytes.len().checked_sub(padding)?];
    }
    if flags & PRIORITY != 0 {
        fields.at += PRIORITY_BYTES;
    }
    let authority = fields.authority()?;
    let text = authority.decode()?;
    if text.is_empty() || Authority::try_from(&text[..]).is_ok() {
        return None;
    }
    let place = authority.place;
    let length = (length - place.len() + REPLACEMENT.len()) as u32;
    let mut replaced = [&frames[..place.start], &REPLACEMENT, &frames[place.end..]].concat();
    replaced[..3].copy_from_slice(&length.to_be_bytes()[1..]);
    Some(replaced)
}

/// A reader of the fields of a header block (RFC 7541, section 6).
struct Fields<'a> {
    bytes: &'a [u8],
    at: usize,
}

/// A string of a header block.
struct Text<'a> {
    /// Where the string lies in the frame, together with its length.
    place: Range<usize>,
    bytes: &'a [u8],
    is_huffman: bool,
}

impl<'a> Fields<'a> {
    /// The authority, if this block spells it out.
    fn authority(&mut self) -> Option<Text<'a>> {
        for _ in 0..FIELDS_MAX {
            let (index_bits, has_value) = match self.bytes.get(self.at)? {
                // A field from the table.
                0x80.. => (7, false),
                // A field that enters the table.
                0x40.. => (6, true),
                // A change of the table's size.
                0x20.. => (5, false),
                // A field that stays out of the table.
                0x00.. => (4, true),
            };
            let index = self.integer(index_bits)?;
            if !has_value {
                continue;
            }
            let is_authority = match index {
                0 => self.text()?.decode()? == b":authority",
                _ => index == AUTHORITY_INDEX,
            };
            let value = self.text()?;
            if is_authority {
                return Some(value);
            }
        }
        None
    }

    fn byte(&mut self) -> Option<u8> {
        let byte = *self.bytes.get(self.at)?;
        self.at += 1;
        Some(byte)
    }

    /// Reads an integer that begins in the last `bits` bits of a byte. Three more bytes suffice for
    /// any length within a frame.
    fn integer(&mut self, bits: u8) -> Option<usize> {
        let mask = (1 << bits) - 1;
        let mut value = usize::from(self.byte()?) & mask;
        if value < mask {
            return Some(value);
        }
        for shift in [0, 7, 14] {
            let byte = self.byte()?;
            value += usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn text(&mut self) -> Option<Text<'a>> {
        let start = self.at;
        let is_huffman = *self.bytes.get(start)? >= 0x80;
        let length = self.integer(7)?;
        let bytes = self.bytes.get(self.at..self.at + length)?;
        self.at += length;
        Some(Text {
            place: start..self.at,
            bytes,
            is_huffman,
        })
    }
}

impl Text<'_> {
    fn decode(&self) -> Option<Vec<u8>> {
        if !self.is_huffman {
            return Some(self.bytes.to_vec());
        }
        let mut text = Vec::new();
        httlib_huffman::decode(self.bytes, &mut text, DecoderSpeed::FourBits).ok()?;
        Some(text)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::fuzz::{self, frame::kind};

    fn headers(flags: u8, block: &[u8]) -> Vec<u8> {
        let mut frame = Vec::new();
        fuzz::write(kind::HEADERS, flags, 1, block, &mut frame);
        frame
    }

    #[test]
    fn a_host_name_stays() {
        let block = b"\x83\x41\x0e127.0.0.1:2379";
        assert_eq!(replace_if_refused(&headers(0, block)), None);
    }

    #[test]
    fn padding_and_priority_stay_around_the_replacement() {
        let sent = headers(PADDED | PRIORITY, b"\x02prior\x83\x41\x04/run\x86\0\0");
        let replaced = headers(PADDED | PRIORITY, b"\x02prior\x83\x41\x01-\x86\0\0");
        assert_eq!(replace_if_refused(&sent), Some(replaced));
    }

    proptest! {
        #[test]
        fn no_frame_panics_or_grows(flags: u8, block: Vec<u8>, huffman in prop::collection::vec(any::<u8>(), 0..12)) {
            let authority = [&[0x41, 0x80 | huffman.len() as u8], &huffman[..]].concat();
            for frame in [headers(flags, &block), headers(0, &authority)] {
                let replaced = replace_if_refused(&frame).unwrap_or_default();
                prop_assert!(replaced.len() <= frame.len());
            }
        }
    }
}
