//! Interval tree: finds the watchers that want a key. The ranges are in a sorted array that is
//! searched as a binary tree. Each node also stores the highest range end in its subtree, so that a
//! lookup takes logarithmic time, however many ranges there are.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

/// A range of keys, as watchers ask for it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatchedKeys {
    pub start: Bytes,
    pub end: End,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    /// Only the start key.
    Single,
    /// Up to this key, exclusive.
    Before(Bytes),
    /// Every key from the start on.
    Never,
}

impl WatchedKeys {
    /// Builds the range from the two fields of a request. `None` if the range is empty.
    pub fn of_request(key: Bytes, range_end: Bytes) -> Option<WatchedKeys> {
        let zero: &[u8] = &[0];
        let start = if key.is_empty() {
            Bytes::from_static(&[0])
        } else {
            key
        };
        let end = match &range_end[..] {
            [] => End::Single,
            end if end == zero => End::Never,
            end if *end <= start[..] => return None,
            _ => End::Before(range_end),
        };
        Some(WatchedKeys { start, end })
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end {
            End::Single => key == &self.start[..],
            End::Before(end) => key >= &self.start[..] && key < &end[..],
            End::Never => key >= &self.start[..],
        }
    }
}

/// Maps key ranges to values of type `T`, such as watchers.
#[derive(Debug)]
pub struct IntervalMap<T> {
    /// The values that are registered for a single key. They are in sets so that removal is fast:
    /// very many watchers may want the same key, and all may end at once.
    singles: BTreeMap<Bytes, BTreeSet<T>>,
    ranges: BTreeMap<WatchedKeys, BTreeSet<T>>,
    /// The ranges that were in `ranges` at the last rebuild. The array is sorted, and is searched
    /// as a balanced tree.
    tree: Vec<Node>,
    /// The ranges that are in `ranges` but not yet in the tree.
    added: BTreeSet<WatchedKeys>,
    /// Number of ranges that are still in the tree but no longer in `ranges`.
    removed: usize,
}

#[derive(Debug)]
struct Node {
    keys: WatchedKeys,
    /// The highest range end in this node's subtree. `None` if a range in the subtree has no end.
    furthest: Option<Bytes>,
}

impl<T> Default for IntervalMap<T> {
    fn default() -> Self {
        IntervalMap {
            singles: BTreeMap::new(),
            ranges: BTreeMap::new(),
            tree: Vec::new(),
            added: BTreeSet::new(),
            removed: 0,
        }
    }
}

impl<T: Copy + Ord> IntervalMap<T> {
    pub fn insert(&mut self, keys: &WatchedKeys, value: T) {
        match keys.end {
            End::Single => {
                self.singles
                    .entry(keys.start.clone())
                    .or_default()
                    .insert(value);
            }
            End::Before(_) | End::Never => {
                if let Some(values) = self.ranges.get_mut(keys) {
                    values.insert(value);
                    return;
                }
                self.ranges.insert(keys.clone(), BTreeSet::from([value]));
                if self.is_in_tree(keys) {
                    self.removed -= 1;
                } else {
                    self.added.insert(keys.clone());
                }
            }
        }
    }

    pub fn remove(&mut self, keys: &WatchedKeys, value: T) {
        let empty = |values: &mut BTreeSet<T>| {
            values.remove(&value);
            values.is_empty()
        };
        match keys.end {
            End::Single => {
                if self.singles.get_mut(&keys.start).is_some_and(empty) {
                    self.singles.remove(&keys.start);
                }
            }
            End::Before(_) | End::Never => {
                if self.ranges.get_mut(keys).is_some_and(empty) {
                    self.ranges.remove(keys);
                    self.removed += usize::from(!self.added.remove(keys));
                }
            }
        }
    }

    /// Calls `found` for every value whose range contains the key.
    pub fn find(&mut self, key: &[u8], mut found: impl FnMut(T)) {
        if let Some(values) = self.singles.get(key) {
            values.iter().copied().for_each(&mut found);
        }
        let changes = self.added.len() + self.removed;
        // Do not rebuild after each change, because apply waits for the rebuild, and clients may
        // create and cancel watchers all the time. Rebuild once the number of changes exceeds the
        // square root of the tree's size. Until then, each lookup walks `added` one by one. The
        // square root balances the cost of these walks against the cost of the rebuilds, however
        // many ranges there are.
        if changes * changes > self.tree.len() {
            self.rebuild();
        }
        for keys in self
            .added
            .iter()
            .take_while(|keys| keys.start[..] <= *key)
            .filter(|keys| keys.contains(key))
        {
            self.ranges[keys].iter().copied().for_each(&mut found);
        }
        let mut parts = vec![(0, self.tree.len())];
        while let Some((from, to)) = parts.pop() {
            if from == to {
                continue;
            }
            let middle = from + (to - from) / 2;
            let node = &self.tree[middle];
            if node.furthest.as_ref().is_some_and(|end| key >= &end[..]) {
                continue;
            }
            parts.push((from, middle));
            if key >= &node.keys.start[..] {
                if node.keys.contains(key)
                    && let Some(values) = self.ranges.get(&node.keys)
                {
                    values.iter().copied().for_each(&mut found);
                }
                parts.push((middle + 1, to));
            }
        }
    }

    fn is_in_tree(&self, keys: &WatchedKeys) -> bool {
        self.tree
            .binary_search_by(|node| node.keys.cmp(keys))
            .is_ok()
    }

    fn rebuild(&mut self) {
        self.tree = self
            .ranges
            .keys()
            .map(|keys| Node {
                keys: keys.clone(),
                furthest: None,
            })
            .collect();
        set_furthest(&mut self.tree);
        self.added.clear();
        self.removed = 0;
    }
}

/// Sets `furthest` in every node of this subtree, and returns the value for the subtree's root.
fn set_furthest(part: &mut [Node]) -> Option<Bytes> {
    let middle = part.len() / 2;
    let (left, rest) = part.split_at_mut(middle);
    let Some((node, right)) = rest.split_first_mut() else {
        return Some(Bytes::new());
    };
    let own = match &node.keys.end {
        End::Before(end) => Some(end.clone()),
        End::Single | End::Never => None,
    };
    let ends = [set_furthest(left), own, set_furthest(right)];
    node.furthest = ends
        .into_iter()
        .collect::<Option<Vec<_>>>()
        .and_then(|ends| ends.into_iter().max());
    node.furthest.clone()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::cmp::Ordering;

    use super::*;
    use proptest::prelude::*;

    fn key() -> impl Strategy<Value = Bytes> {
        proptest::collection::vec(b'a'..b'e', 1..3).prop_map(Bytes::from)
    }

    fn keys() -> impl Strategy<Value = WatchedKeys> {
        let end = prop_oneof![Just(Bytes::new()), Just(Bytes::from_static(&[0])), key()];
        (key(), end).prop_filter_map("no key can be in it", |(start, end)| {
            WatchedKeys::of_request(start, end)
        })
    }

    proptest! {
        #[test]
        fn a_key_finds_exactly_the_ranges_that_contain_it(
            all in proptest::collection::vec((keys(), any::<bool>()), 0..40),
            wanted in key(),
        ) {
            let mut intervals = IntervalMap::default();
            for (number, (keys, _)) in all.iter().enumerate() {
                intervals.insert(keys, number);
            }
            intervals.find(b"a", |_| {});
            for (number, (keys, stays)) in all.iter().enumerate() {
                if !stays {
                    intervals.remove(keys, number);
                }
            }
            let mut found = Vec::new();
            intervals.find(&wanted, |number| found.push(number));
            found.sort();
            let expected: Vec<_> = (0..all.len()).filter(|n| all[*n].1 && all[*n].0.contains(&wanted)).collect();
            prop_assert_eq!(found, expected);
        }
    }

    proptest! {
        /// With only 12 ranges, the same range is added and removed many times, sometimes with a
        /// rebuild of the tree in between and sometimes without.
        #[test]
        fn a_lookup_sees_all_changes_before_it(
            ranges in proptest::collection::vec(keys(), 12),
            changes in proptest::collection::vec((0..12_usize, 0..2_u8, any::<bool>(), key()), 0..80),
        ) {
            let mut intervals = IntervalMap::default();
            let mut all = BTreeSet::new();
            for (range, value, is_added, wanted) in changes {
                let keys = &ranges[range];
                if is_added {
                    intervals.insert(keys, value);
                    all.insert((keys.clone(), value));
                } else {
                    intervals.remove(keys, value);
                    all.remove(&(keys.clone(), value));
                }
                let mut found = Vec::new();
                intervals.find(&wanted, |value| found.push(value));
                found.sort();
                let mut expected: Vec<_> =
                    all.iter().filter(|(keys, _)| keys.contains(&wanted)).map(|(_, value)| *value).collect();
                expected.sort();
                prop_assert_eq!(found, expected);
            }
        }
    }

    /// A lookup must not rebuild the tree after every change, because apply waits for each lookup,
    /// and clients may create and cancel watchers all the time.
    #[test]
    fn a_change_among_very_many_ranges_is_cheap() {
        const RANGES: usize = 50_000;
        let range = |number: usize| {
            WatchedKeys::of_request(format!("{number}/").into(), format!("{number}0").into())
                .unwrap()
        };
        let mut intervals = IntervalMap::default();
        (0..RANGES).for_each(|number| intervals.insert(&range(number), number));
        intervals.find(b"", |_| {});
        assert_eq!(intervals.tree.len(), RANGES);
        for number in RANGES..RANGES + 2000 {
            let key = format!("{number}/1");
            let mut found = Vec::new();
            intervals.insert(&range(number), number);
            intervals.find(key.as_bytes(), |number| found.push(number));
            assert_eq!(found, [number]);
            assert_eq!(intervals.added.len(), 1, "the tree was rebuilt");
            intervals.remove(&range(number), number);
            intervals.find(key.as_bytes(), |number| panic!("{number} is there still"));
        }
    }

    thread_local! {
    static COMPARISONS: Cell<usize> = const { Cell::new(0) };
    }

    /// A value that counts how often it is compared.
    #[derive(Clone, Copy, Eq)]
    struct Counted(usize);

    impl Ord for Counted {
        fn cmp(&self, other: &Counted) -> Ordering {
            COMPARISONS.set(COMPARISONS.get() + 1);
            self.0.cmp(&other.0)
        }
    }

    impl PartialOrd for Counted {
        fn partial_cmp(&self, other: &Counted) -> Option<Ordering> {
            Some(self.cmp(other))
        }
    }

    impl PartialEq for Counted {
        fn eq(&self, other: &Counted) -> bool {
            self.cmp(other).is_eq()
        }
    }

    /// Removal must be fast, because it runs under the lock of the watch hub, and apply needs that
    /// lock to publish events.
    #[test]
    fn removing_many_watchers_of_one_key_is_fast() {
        const WATCHERS: usize = 10_000;
        let of = |end: &'static str| {
            WatchedKeys::of_request(Bytes::from_static(b"a"), Bytes::from(end)).unwrap()
        };
        for keys in [of(""), of("b")] {
            let mut intervals = IntervalMap::default();
            (0..WATCHERS).for_each(|number| intervals.insert(&keys, Counted(number)));
            COMPARISONS.set(0);
            // The order is scattered, so that a linear search from either end would be slow.
            (0..WATCHERS)
                .for_each(|number| intervals.remove(&keys, Counted(number * 7919 % WATCHERS)));
            assert!(
                COMPARISONS.get() < 100 * WATCHERS,
                "{} comparisons",
                COMPARISONS.get()
            );
            intervals.find(b"a", |Counted(number)| panic!("{number} is there still"));
        }
    }

    #[test]
    fn an_empty_range_is_none_and_an_empty_key_is_the_first() {
        let of = |key: &'static str, end: &'static str| {
            WatchedKeys::of_request(Bytes::from(key), Bytes::from(end))
        };
        assert_eq!(of("b", "a"), None);
        assert_eq!(of("b", "b"), None);
        assert!(of("", "\0").unwrap().contains(b"anything"));
        assert!(of("b", "\0").unwrap().contains(b"b") && !of("b", "\0").unwrap().contains(b"a"));
    }
}
