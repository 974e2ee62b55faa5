//! Sets of keys, to decide whether permissions cover a range.
//!
//! Permissions combine, as in etcd: several of them may cover a range together, even if they belong
//! to different roles. The ranges of each role are merged, so a check takes a few lookups for each
//! role, however many permissions the role has.

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;

use crate::command::Permission;
use crate::mvcc::Key;

/// The first key after a range. `None` if the range never ends.
type End = Option<Bytes>;

/// Sorted ranges of keys, each as its first key and its end. No two overlap or touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeySet(Vec<(Bytes, End)>);

impl KeySet {
    pub fn of<'a>(permissions: impl Iterator<Item = &'a Permission>) -> KeySet {
        let mut ranges: Vec<(Bytes, End)> = permissions
            .map(|one| (one.key.clone(), end_of(one)))
            .collect();
        ranges.sort_by(|a, b| a.0.cmp(&b.0));
        let mut merged: Vec<(Bytes, End)> = Vec::with_capacity(ranges.len());
        for (from, end) in ranges {
            match merged.last_mut() {
                Some((_, last)) if last.as_ref().is_none_or(|last| *last >= from) => {
                    if is_further(&end, last) {
                        *last = end;
                    }
                }
                _ => merged.push((from, end)),
            }
        }
        KeySet(merged)
    }

    /// The end of the range that contains this key.
    fn end_after(&self, key: &[u8]) -> Option<&End> {
        let (_, end) = self.0[..self.0.partition_point(|(from, _)| from[..] <= *key)].last()?;
        end.as_ref().is_none_or(|end| *key < end[..]).then_some(end)
    }
}

fn end_of(permission: &Permission) -> End {
    match &permission.range_end[..] {
        b"" => Some([&permission.key[..], &[0]].concat().into()),
        b"\0" => None,
        _ => Some(permission.range_end.clone()),
    }
}

fn is_further(end: &End, than: &End) -> bool {
    match (end, than) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(end), Some(than)) => end > than,
    }
}

/// Among the ranges that contain this key, the end of the one that reaches furthest. `None` if no
/// range contains the key; `Some(None)` if an endless range contains it.
fn furthest<'a>(sets: &[&'a KeySet], key: &[u8]) -> Option<&'a End> {
    let ends = sets.iter().filter_map(|set| set.end_after(key));
    ends.reduce(|furthest, end| {
        if is_further(end, furthest) {
            end
        } else {
            furthest
        }
    })
}

/// Whether the sets together contain every key of a range.
pub fn cover(sets: &[&KeySet], key: &[u8], range_end: &[u8]) -> bool {
    let mut next = key;
    loop {
        match furthest(sets, next) {
            None => return false,
            Some(None) => return true,
            Some(Some(_)) if range_end.is_empty() => return true,
            Some(Some(end)) if *range_end != [0] && end[..] >= *range_end => return true,
            Some(Some(end)) => next = end,
        }
    }
}

/// Whether the sets together contain all these keys. A lease may have millions of keys, so this
/// function does not look at each one: once it finds a range that contains a key, it skips all
/// other keys in that range.
pub fn have_all(sets: &[&KeySet], keys: &BTreeSet<Key>) -> bool {
    let mut next = keys.first();
    while let Some(key) = next {
        match furthest(sets, key) {
            None => return false,
            Some(None) => return true,
            Some(Some(end)) => {
                next = keys
                    .range::<[u8], _>((Bound::Included(&end[..]), Bound::Unbounded))
                    .next();
            }
        }
    }
    true
}
