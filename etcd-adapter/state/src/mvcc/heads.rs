//! Searches one node of the index's tree. The search reads as few of the node's keys as possible,
//! because each key costs a cache miss.
//!
//! The keys of a node mostly share a prefix. The search compares the first eight bytes *after* that
//! prefix: the *head* of each key. The heads are stored as numbers in one array. The search
//! compares a stored key in full only if it has the same head as the search key. Usually at most
//! one stored key does.
//!
//! `skip` is the length of the prefix. All keys of the node share at least that many bytes. The
//! eight bytes of a head are read as a big-endian number, padded with zeros if the key ends early,
//! so a smaller key never has a greater head.

use std::cmp::Ordering;

#[derive(Clone, Debug, Default)]
pub(super) struct KeySearchHeads {
    skip: usize,
    heads: Vec<u64>,
}

impl KeySearchHeads {
    /// The heads of the given keys, which must be sorted.
    pub fn of<'a>(keys: impl ExactSizeIterator<Item = &'a [u8]> + Clone) -> KeySearchHeads {
        let first = keys.clone().next().unwrap_or_default();
        let last = keys.clone().last().unwrap_or_default();
        let skip = common(first, last);
        KeySearchHeads {
            skip,
            heads: keys.map(|key| head(key, skip)).collect(),
        }
    }

    /// The index of `key`, or the index at which to insert it. `at(i)` returns the node's key at
    /// index `i`.
    pub fn search<'a>(&self, key: &[u8], at: impl Fn(usize) -> &'a [u8]) -> Result<usize, usize> {
        let len = self.heads.len();
        if len == 0 {
            return Err(0);
        }
        if self.skip > 0 {
            let beginning = &key[..self.skip.min(key.len())];
            match beginning.cmp(&at(0)[..self.skip]) {
                Ordering::Less => return Err(0),
                Ordering::Greater => return Err(len),
                Ordering::Equal => {}
            }
        }
        let target = head(key, self.skip);
        let mut low = self.heads.partition_point(|head| *head < target);
        let mut high = len;
        if low == len || self.heads[low] != target {
            return Err(low);
        }
        if low + 1 == len || self.heads[low + 1] != target {
            high = low + 1;
        } else {
            high = low + self.heads[low..high].partition_point(|head| *head == target);
        }
        while low < high {
            let middle = (low + high) / 2;
            match at(middle).cmp(key) {
                Ordering::Less => low = middle + 1,
                Ordering::Greater => high = middle,
                Ordering::Equal => return Ok(middle),
            }
        }
        Err(low)
    }

    /// Updates the heads after a key was inserted at `i`. `at` returns the node's key at an index.
    /// `at` and `len` both include the new key.
    pub fn inserted<'a>(&mut self, i: usize, len: usize, at: impl Fn(usize) -> &'a [u8]) {
        let key = at(i);
        let neighbour = at(if i == 0 { len - 1 } else { 0 });
        if len > 1 && common(key, neighbour) >= self.skip {
            self.heads.insert(i, head(key, self.skip));
            return;
        }
        self.skip = common(at(0), at(len - 1));
        self.heads = (0..len).map(|i| head(at(i), self.skip)).collect();
    }

    /// Updates the heads for the removal of the key at `i`. May be called before or after the key
    /// is removed.
    pub fn removed(&mut self, i: usize) {
        self.heads.remove(i);
    }
}

fn common(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

fn head(key: &[u8], skip: usize) -> u64 {
    let rest = key.get(skip..).unwrap_or_default();
    match rest.first_chunk::<8>() {
        Some(bytes) => u64::from_be_bytes(*bytes),
        None => {
            let mut bytes = [0; 8];
            bytes[..rest.len()].copy_from_slice(rest);
            u64::from_be_bytes(bytes)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        let tail = vec(
            prop_oneof![Just(0u8), Just(1), Just(b'a'), Just(255)],
            0..12,
        );
        (0..4usize, tail)
            .prop_map(|(common, tail)| [&b"/registry/pods/"[..common * 5], &tail].concat())
    }

    proptest! {
        #[test]
        fn a_search_matches_a_plain_binary_search(keys in btree_set(key(), 0..40), other in key(), at: usize) {
            let mut keys: Vec<Vec<u8>> = keys.into_iter().collect();
            let mut heads = KeySearchHeads::of(keys.iter().map(|key| &key[..]));
            let check = |heads: &KeySearchHeads, keys: &[Vec<u8>]| {
                for key in keys.iter().chain([&other]) {
                    assert_eq!(heads.search(key, |i| &keys[i]), keys.binary_search(key));
                }
            };
            check(&heads, &keys);
            if let Err(i) = keys.binary_search(&other) {
                keys.insert(i, other.clone());
                heads.inserted(i, keys.len(), |i| &keys[i]);
                check(&heads, &keys);
            }
            let at = at % keys.len();
            keys.remove(at);
            heads.removed(at);
            check(&heads, &keys);
        }
    }
}
