//! Derives ids by hashing, so that every adapter computes the same ids. The state machine must not
//! use random numbers.

use xxhash_rust::xxh3::xxh3_64;

/// A number derived from other numbers, the same on every adapter.
pub(super) fn number(from: &[u64]) -> u64 {
    let bytes: Vec<u8> = from.iter().flat_map(|n| n.to_le_bytes()).collect();
    xxh3_64(&bytes)
}

/// A number derived from a text.
pub(super) fn text(from: &str) -> u64 {
    xxh3_64(from.as_bytes())
}
