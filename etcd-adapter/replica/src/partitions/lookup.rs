//! Longest-prefix match as one binary search: the prefixes cut the key space into ranges, each with one owner.

use bytes::Bytes;
use etcd_state::mvcc::KeyRange;

/// The first key of each range with the range's owner, in key order. The first range begins with the empty key.
pub(super) struct Lookup(Vec<(Bytes, usize)>);

impl Lookup {
    /// A key belongs to its owner in `keys`, or else to the owner of its longest prefix, or else to `rest`.
    pub fn new(mut prefixes: Vec<(&str, usize)>, keys: &[(&str, usize)], rest: usize) -> Lookup {
        // In this order a prefix comes before all prefixes that extend it, so these are cut out of its range.
        prefixes.sort_unstable();
        let mut lookup = Lookup(vec![(Bytes::new(), rest)]);
        for (prefix, owner) in prefixes {
            let Some((last, begin)) = prefix.as_bytes().split_last() else { continue };
            // No overflow, because UTF-8 has no byte 0xff.
            lookup.assign(prefix, [begin, &[last + 1]].concat(), owner);
        }
        for (key, owner) in keys {
            lookup.assign(key, [key.as_bytes(), &[0]].concat(), *owner);
        }
        lookup.0.dedup_by_key(|(_, owner)| *owner);
        lookup
    }

    /// Gives the keys from `from` up to `end` to `owner`.
    fn assign(&mut self, from: &str, end: Vec<u8>, owner: usize) {
        let after = self.owner(&end);
        let first = self.0.partition_point(|(key, _)| &key[..] < from.as_bytes());
        let last = self.0.partition_point(|(key, _)| key[..] <= end[..]);
        self.0.splice(first..last, [(Bytes::copy_from_slice(from.as_bytes()), owner), (end.into(), after)]);
    }

    pub fn owner(&self, key: &[u8]) -> usize {
        self.0[self.0.partition_point(|(first, _)| &first[..] <= key) - 1].1
    }

    /// All ranges with their owners. Each key is in exactly one.
    pub fn ranges(&self) -> impl Iterator<Item = (KeyRange, usize)> + '_ {
        let ends = self.0.iter().skip(1).map(|(first, _)| first.clone()).chain([Bytes::from_static(b"\0")]);
        self.0.iter().zip(ends).map(|((first, owner), end)| (KeyRange::new(first.clone(), end), *owner))
    }
}
