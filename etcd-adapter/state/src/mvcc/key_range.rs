//! Ranges of keys, as etcd's requests write them.

use bytes::Bytes;

/// A range of keys, as etcd writes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    pub(super) from: Bytes,
    pub(super) to: RangeEnd,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RangeEnd {
    /// Only the key `from`.
    Itself,
    /// Up to this key, exclusive.
    Before(Bytes),
    Unbounded,
}

impl KeyRange {
    /// An empty `range_end` means only `key`. A `range_end` of a single zero byte means everything
    /// from `key` on. Any other `range_end` is exclusive, so the range is empty if that end is at
    /// or below `key`.
    pub fn new(key: Bytes, range_end: Bytes) -> KeyRange {
        let to = match &range_end[..] {
            b"" => RangeEnd::Itself,
            b"\0" => RangeEnd::Unbounded,
            _ => RangeEnd::Before(range_end),
        };
        KeyRange { from: key, to }
    }

    pub fn from(&self) -> &Bytes {
        &self.from
    }

    /// Whether the range is a single key.
    pub fn is_single(&self) -> bool {
        self.to == RangeEnd::Itself
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        key >= &self.from[..] && self.reaches(key)
    }

    /// Whether the range lies entirely outside the interval from `least` to `greatest`, inclusive.
    pub(super) fn misses(&self, least: &[u8], greatest: &[u8]) -> bool {
        let begins_later = match &self.to {
            RangeEnd::Itself => least > &self.from[..],
            RangeEnd::Before(end) => least >= &end[..],
            RangeEnd::Unbounded => false,
        };
        begins_later || greatest < &self.from[..]
    }

    /// Whether `key` is in the range. Checks only the end of the range, so `key` must be at or
    /// above `from`.
    pub(super) fn reaches(&self, key: &[u8]) -> bool {
        match &self.to {
            RangeEnd::Itself => key == &self.from[..],
            RangeEnd::Before(end) => key < &end[..],
            RangeEnd::Unbounded => true,
        }
    }
}
