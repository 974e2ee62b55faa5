//! Longest-prefix match as one binary search: the prefixes cut the key space into ranges, each with
//! one owner.
//!
//! Only a prefix that ends with [`GROUPS`] gives a range two owners. It stands for the API groups
//! of custom resources, which Kubernetes stores as `/registry/GROUP/RESOURCE/...`, beside its own
//! `/registry/RESOURCE/...`. The name of such a group always has a dot, and the name of a resource
//! never has one.

use bytes::Bytes;
use etcd_state::mvcc::{KeyIndex, KeyRange, LiveTotals};

use super::table::GROUPS;

/// The groups with a dot that belong to Kubernetes itself, and appear in its keys. [`GROUPS`] does
/// not match them, because a definition must remain deletable while its resources fill their
/// partition.
const OWN_GROUPS: [&str; 2] = ["apiextensions.k8s.io/", "apiregistration.k8s.io/"];
/// Maximum number of groups and resources that are measured in one range, because apply waits
/// meanwhile. The keys after these count for both owners.
const NAMES_MAX: usize = 1000;
/// A name counts once more for each of this many bytes. No group has a longer name.
const NAME_BYTES: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq)]
struct Owner {
    partition: usize,
    /// The place in a key at which a group's name begins, and the owner of the keys in which that
    /// name has a dot.
    groups: Option<(usize, usize)>,
}

impl Owner {
    fn only(partition: usize) -> Owner {
        Owner {
            partition,
            groups: None,
        }
    }
}

/// A range of keys, or the part of it that belongs to one of its two owners.
pub(super) struct KeySpan {
    from: Bytes,
    end: Bytes,
    /// The place in a key at which a group's name begins, and whether this span has the names with
    /// a dot.
    groups: Option<(usize, bool)>,
}

/// The first key of each range with the range's owner, in key order. The first range begins with
/// the empty key.
pub(super) struct PartitionRangeMap(Vec<(Bytes, Owner)>);

impl PartitionRangeMap {
    /// A key belongs to its owner in `keys`, or else to the owner of its longest prefix, or else to
    /// `rest`.
    pub fn new(
        prefixes: Vec<(&str, usize)>,
        keys: &[(&str, usize)],
        rest: usize,
    ) -> PartitionRangeMap {
        let mut prefixes: Vec<_> = prefixes
            .into_iter()
            .map(|(prefix, owner)| {
                match prefix
                    .strip_suffix(GROUPS)
                    .filter(|base| base.ends_with('/'))
                {
                    Some(base) => (base, true, owner),
                    None => (prefix, false, owner),
                }
            })
            .collect();
        // In this order a prefix comes before all prefixes that extend it, so these are cut out of
        // its range.
        prefixes.sort_unstable();
        let mut lookup = PartitionRangeMap(vec![(Bytes::new(), Owner::only(rest))]);
        for (prefix, has_groups, owner) in prefixes {
            if has_groups {
                let partition = lookup.owner(prefix.as_bytes());
                lookup.assign_prefix(
                    prefix,
                    Owner {
                        partition,
                        groups: Some((prefix.len(), owner)),
                    },
                );
                for group in OWN_GROUPS {
                    lookup.assign_prefix(&format!("{prefix}{group}"), Owner::only(partition));
                }
            } else {
                lookup.assign_prefix(prefix, Owner::only(owner));
            }
        }
        for (key, owner) in keys {
            lookup.assign(key, [key.as_bytes(), &[0]].concat(), Owner::only(*owner));
        }
        lookup.0.dedup_by_key(|(_, owner)| *owner);
        lookup
    }

    fn assign_prefix(&mut self, prefix: &str, owner: Owner) {
        let Some((last, begin)) = prefix.as_bytes().split_last() else {
            return;
        };
        // No overflow, because UTF-8 has no byte 0xff.
        self.assign(prefix, [begin, &[last + 1]].concat(), owner);
    }

    /// Gives the keys from `from` up to `end` to `owner`.
    fn assign(&mut self, from: &str, end: Vec<u8>, owner: Owner) {
        let after = self.of_range(&end);
        let first = self
            .0
            .partition_point(|(key, _)| &key[..] < from.as_bytes());
        let last = self.0.partition_point(|(key, _)| key[..] <= end[..]);
        self.0.splice(
            first..last,
            [
                (Bytes::copy_from_slice(from.as_bytes()), owner),
                (end.into(), after),
            ],
        );
    }

    fn of_range(&self, key: &[u8]) -> Owner {
        self.0[self.0.partition_point(|(first, _)| &first[..] <= key) - 1].1
    }

    pub fn owner(&self, key: &[u8]) -> usize {
        match self.of_range(key) {
            Owner {
                groups: Some((at, owner)),
                ..
            } if name_at(key, at).contains(&b'.') => owner,
            Owner { partition, .. } => partition,
        }
    }

    /// All spans with their owners. Each key is in exactly one.
    pub fn spans(&self) -> impl Iterator<Item = (KeySpan, usize)> + '_ {
        let ends = self
            .0
            .iter()
            .skip(1)
            .map(|(first, _)| first.clone())
            .chain([Bytes::from_static(b"\0")]);
        self.0
            .iter()
            .zip(ends)
            .flat_map(|((from, Owner { partition, groups }), end)| {
                let span = |groups| KeySpan {
                    from: from.clone(),
                    end: end.clone(),
                    groups,
                };
                let with_dot = groups.map(|(at, owner)| (span(Some((at, true))), owner));
                with_dot
                    .into_iter()
                    .chain([(span(groups.map(|(at, _)| (at, false))), *partition)])
            })
    }
}

impl KeySpan {
    /// The totals of the span's keys, and the work that they took, as a number of ranges.
    pub fn measure(&self, index: &KeyIndex) -> (LiveTotals, usize) {
        let mut sum = LiveTotals::default();
        let mut from = self.from.clone();
        let mut ranges = 1;
        while let Some((at, with_dot)) = self.groups
            && ranges <= NAMES_MAX
            && let Some(key) = index.first_key(&from).filter(|key| key[..] < self.end[..])
        {
            let name = name_at(key, at);
            // The end of the keys below this name and its `/`, or of this key alone if it ends with
            // the name.
            let last = if at + name.len() < key.len() { b'0' } else { 0 };
            let end = Bytes::from([&key[..at], name, &[last]].concat()).min(self.end.clone());
            if name.contains(&b'.') == with_dot {
                sum = sum + index.live_in(&KeyRange::new(from, end.clone()));
            }
            (from, ranges) = (end, ranges + 1 + name.len() / NAME_BYTES);
        }
        (
            sum + index.live_in(&KeyRange::new(from, self.end.clone())),
            ranges,
        )
    }
}

/// The part of a key from this place up to the next `/`.
fn name_at(key: &[u8], at: usize) -> &[u8] {
    key.get(at..)
        .and_then(|rest| rest.split(|byte| *byte == b'/').next())
        .unwrap_or_default()
}
