//! Objects that an API server has compressed, which it can do since Kubernetes 1.38.
//!
//! Such a value has the prefix, one byte for the algorithm, four bytes of checksum, and a body. The
//! checksum is left to the API server, because the result is only inspected, and never stored.

use std::io::Read;

use flate2::bufread::DeflateDecoder;

/// The beginning of a compressed value.
pub const PREFIX: &[u8] = b"\0k8s";
/// The body is the object itself.
const STORED: u8 = 0;
/// The body is the object's length as a varint, and then a DEFLATE stream.
const DEFLATE: u8 = 1;
/// The largest object that an API server compresses, in bytes.
pub(super) const OBJECT_BYTES_MAX: usize = (1536 - 64) << 10;

/// The object in a compressed value. `None` if the value is not compressed, cannot be read, or
/// inflates to more than `bytes_max`.
pub fn decompress(value: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    let ([algorithm, _checksum @ ..], body) =
        value.strip_prefix(PREFIX)?.split_first_chunk::<5>()?;
    match *algorithm {
        STORED => Some(body.to_vec()),
        DEFLATE => {
            let last_of_length = body.iter().position(|byte| *byte < 0x80)?;
            let stream = body.get(last_of_length + 1..)?;
            inflate(stream, bytes_max.min(OBJECT_BYTES_MAX))
        }
        _ => None,
    }
}

fn inflate(stream: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    let mut object = Vec::new();
    let mut decoder = DeflateDecoder::new(stream).take(bytes_max as u64 + 1);
    decoder.read_to_end(&mut object).ok()?;
    (object.len() <= bytes_max).then_some(object)
}
