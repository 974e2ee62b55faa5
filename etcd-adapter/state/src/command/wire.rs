//! The wire format primitives of entries, rows and meta records: variable-length integers and
//! length-prefixed bytes.
//!
//! A reader consumes a slice of known length and never trusts a length field in it. Malformed input
//! is an error and not a panic, and the reader never reserves more memory than there are bytes left
//! to read.

use bytes::{Buf, BufMut, Bytes};

/// Why bytes could not be decoded. They contain something that this program never writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MalformedBytes {
    #[error("it ends too early")]
    Short,
    #[error("a number has the wrong length or is out of range")]
    Number,
    #[error("a text is not UTF-8")]
    Text,
    #[error("it has an unknown {0}")]
    Unknown(&'static str),
    #[error("a row is out of order")]
    Order,
    #[error("it is nested too deeply")]
    Deep,
    #[error("{0} bytes are left over")]
    Rest(usize),
}

pub fn put_uint(out: &mut Vec<u8>, mut n: u64) {
    while n >= 0x80 {
        out.put_u8(n as u8 | 0x80);
        n >>= 7;
    }
    out.put_u8(n as u8);
}

/// Signed numbers are zig-zagged, so that small negative ones stay short.
pub fn put_int(out: &mut Vec<u8>, n: i64) {
    put_uint(out, ((n << 1) ^ (n >> 63)) as u64);
}

pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_uint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

pub fn put_texts(out: &mut Vec<u8>, texts: &[String]) {
    put_uint(out, texts.len() as u64);
    for text in texts {
        put_bytes(out, text.as_bytes());
    }
}

/// Reads the fields that the functions above write. Byte strings are slices of the input buffer,
/// not copies.
pub struct FieldReader<B = Bytes> {
    rest: B,
}

impl<B: Buf> FieldReader<B> {
    pub fn new(bytes: B) -> FieldReader<B> {
        FieldReader { rest: bytes }
    }

    pub fn left(&self) -> usize {
        self.rest.remaining()
    }

    pub fn byte(&mut self) -> Result<u8, MalformedBytes> {
        self.rest.try_get_u8().map_err(|_| MalformedBytes::Short)
    }

    pub fn bool(&mut self) -> Result<bool, MalformedBytes> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(MalformedBytes::Unknown("flag")),
        }
    }

    pub fn uint(&mut self) -> Result<u64, MalformedBytes> {
        let mut n = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                return Err(MalformedBytes::Number);
            }
            n |= bits << shift;
            if byte & 0x80 == 0 {
                // A last byte of 0 after other bytes is only padding. Refuse it, so that each
                // number has one valid encoding, and decoded data encodes to the same bytes again.
                return if byte == 0 && shift > 0 {
                    Err(MalformedBytes::Number)
                } else {
                    Ok(n)
                };
            }
        }
        Err(MalformedBytes::Number)
    }

    pub fn int(&mut self) -> Result<i64, MalformedBytes> {
        let n = self.uint()?;
        Ok((n >> 1) as i64 ^ -((n & 1) as i64))
    }

    pub fn u32(&mut self) -> Result<u32, MalformedBytes> {
        u32::try_from(self.uint()?).map_err(|_| MalformedBytes::Number)
    }

    pub fn u128(&mut self) -> Result<u128, MalformedBytes> {
        self.rest.try_get_u128().map_err(|_| MalformedBytes::Short)
    }

    fn length(&mut self) -> Result<usize, MalformedBytes> {
        let length = self.uint()?;
        usize::try_from(length)
            .ok()
            .filter(|length| *length <= self.left())
            .ok_or(MalformedBytes::Short)
    }

    /// Reads the number of items in a list. Fails if the number exceeds the bytes that are left, so
    /// use it only for lists whose items take at least one byte each.
    pub fn count(&mut self) -> Result<usize, MalformedBytes> {
        self.length()
    }

    pub fn end(self) -> Result<(), MalformedBytes> {
        match self.left() {
            0 => Ok(()),
            left => Err(MalformedBytes::Rest(left)),
        }
    }
}

impl FieldReader {
    pub fn bytes(&mut self) -> Result<Bytes, MalformedBytes> {
        let length = self.length()?;
        Ok(self.rest.split_to(length))
    }

    pub fn text(&mut self) -> Result<String, MalformedBytes> {
        String::from_utf8(self.bytes()?.to_vec()).map_err(|_| MalformedBytes::Text)
    }

    pub fn texts(&mut self) -> Result<Vec<String>, MalformedBytes> {
        (0..self.count()?).map(|_| self.text()).collect()
    }
}

impl<'a> FieldReader<&'a [u8]> {
    pub fn slice(&mut self) -> Result<&'a [u8], MalformedBytes> {
        let length = self.length()?;
        let (slice, rest) = self.rest.split_at(length);
        self.rest = rest;
        Ok(slice)
    }

    /// Takes all bytes that are left.
    pub fn rest(self) -> &'a [u8] {
        self.rest
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn numbers_read_back_as_they_were_written(unsigned: u64, signed: i64) {
            let mut out = Vec::new();
            put_uint(&mut out, unsigned);
            put_int(&mut out, signed);
            let mut reader = FieldReader::new(&out[..]);
            prop_assert_eq!(reader.uint(), Ok(unsigned));
            prop_assert_eq!(reader.int(), Ok(signed));
            prop_assert_eq!(reader.end(), Ok(()));
        }
    }

    #[test]
    fn an_overlong_varint_is_malformed() {
        assert_eq!(
            FieldReader::new(Bytes::from_static(&[0x80, 0x00])).uint(),
            Err(MalformedBytes::Number)
        );
        assert_eq!(
            FieldReader::new(Bytes::from_static(&[0xff; 11])).uint(),
            Err(MalformedBytes::Number)
        );
    }

    #[test]
    fn a_length_beyond_the_end_allocates_no_memory() {
        let mut out = Vec::new();
        put_uint(&mut out, u64::MAX);
        assert_eq!(
            FieldReader::new(Bytes::from(out.clone())).bytes(),
            Err(MalformedBytes::Short)
        );
        assert_eq!(
            FieldReader::new(Bytes::from(out)).texts(),
            Err(MalformedBytes::Short)
        );
    }
}
