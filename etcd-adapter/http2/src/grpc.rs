//! The prefix with which gRPC separates the messages of a body.

/// Size in bytes of the prefix of a gRPC message, which holds a compression flag and the length of
/// the message.
pub const GRPC_PREFIX_BYTES: usize = 5;

/// The big-endian 32-bit integer at the beginning of these bytes.
pub fn number(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
}

/// The length of the message that these bytes begin, including its prefix. `None` if the prefix is
/// incomplete.
pub(crate) fn announced_bytes(bytes: &[u8]) -> Option<usize> {
    let length = number(bytes.get(1..)?)?;
    Some(GRPC_PREFIX_BYTES + length as usize)
}

/// Whether these bytes are an uncompressed message of an accepted length, or the beginning of one.
pub(crate) fn begins_message(bytes: &[u8], bytes_max: usize) -> bool {
    let is_plain = bytes.first().is_none_or(|compressed| *compressed == 0);
    let fits = |length: usize| length - GRPC_PREFIX_BYTES <= bytes_max && bytes.len() <= length;
    is_plain && announced_bytes(bytes).is_none_or(fits)
}

/// Whether these bytes are exactly one complete message.
pub(crate) fn is_message(bytes: &[u8], bytes_max: usize) -> bool {
    begins_message(bytes, bytes_max) && announced_bytes(bytes) == Some(bytes.len())
}
