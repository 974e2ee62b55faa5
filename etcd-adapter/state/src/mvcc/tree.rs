//! An ordered map that can count: an order-statistics B+ tree. For each child, an inner node stores
//! the number and the total size of the *live* values in that child's subtree. A value is live
//! unless its key is deleted. So counting the live keys of a range costs two descents, however long
//! the range is.
//!
//! A search compares as few whole keys as possible: see [`super::heads`].
//!
//! Invariants: a child's `live` is the sum over the live values in its subtree. A child's `first`
//! is at or below every key in that child, and above every key in the children before it. Only the
//! root may be empty.

use std::iter::Sum;
use std::ops::{Add, Sub};

use super::heads::KeySearchHeads;
use super::types::Key;

/// Totals over a set of keys: the number of live keys, the bytes of their values, and the number
/// and the logical size of the versions of all keys, including deleted keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LiveTotals {
    pub keys: u64,
    pub bytes: u64,
    pub versions: u64,
    pub logical_bytes: u64,
}

impl Add for LiveTotals {
    type Output = LiveTotals;

    fn add(self, other: LiveTotals) -> LiveTotals {
        LiveTotals {
            keys: self.keys + other.keys,
            bytes: self.bytes + other.bytes,
            versions: self.versions + other.versions,
            logical_bytes: self.logical_bytes + other.logical_bytes,
        }
    }
}

impl Sub for LiveTotals {
    type Output = LiveTotals;

    fn sub(self, other: LiveTotals) -> LiveTotals {
        LiveTotals {
            keys: self.keys - other.keys,
            bytes: self.bytes - other.bytes,
            versions: self.versions - other.versions,
            logical_bytes: self.logical_bytes - other.logical_bytes,
        }
    }
}

impl Sum for LiveTotals {
    fn sum<I: Iterator<Item = LiveTotals>>(all: I) -> LiveTotals {
        all.fold(LiveTotals::default(), LiveTotals::add)
    }
}

/// A value that contributes to the tree's totals.
pub(super) trait Countable {
    /// This value's contribution to the totals. Only a live value adds to `keys` and `bytes`.
    fn live(&self) -> LiveTotals;
}

/// Maximum number of entries in a leaf, or of children in an inner node.
const NODE_MAX: usize = 64;
/// Maximum number of items in a node that results from merging neighbours. Well below [`NODE_MAX`],
/// so that a merged node has room to grow. Otherwise, alternating inserts and removals could split
/// and merge the same node again and again.
const MERGED_MAX: usize = NODE_MAX * 3 / 4;

#[derive(Clone, Debug)]
pub(super) struct CountingTree<V> {
    root: Node<V>,
    live: LiveTotals,
}

#[derive(Clone, Debug)]
enum Node<V> {
    Leaf(KeySearchHeads, Vec<(Key, V)>),
    Inner(KeySearchHeads, Vec<Child<V>>),
}

#[derive(Clone, Debug)]
struct Child<V> {
    first: Key,
    live: LiveTotals,
    node: Node<V>,
}

impl<V> Default for CountingTree<V> {
    fn default() -> Self {
        CountingTree {
            root: Node::default(),
            live: LiveTotals::default(),
        }
    }
}

impl<V> Default for Node<V> {
    fn default() -> Self {
        Node::Leaf(KeySearchHeads::default(), Vec::new())
    }
}

impl<V: Countable> CountingTree<V> {
    /// The totals over all keys.
    pub fn live(&self) -> LiveTotals {
        self.live
    }

    pub fn get(&self, key: &[u8]) -> Option<(&Key, &V)> {
        let mut node = &self.root;
        loop {
            match node {
                Node::Inner(heads, children) => {
                    node = &children[child_of(heads, children, key)].node
                }
                Node::Leaf(heads, entries) => {
                    let i = find(heads, entries, key).ok()?;
                    return Some((&entries[i].0, &entries[i].1));
                }
            }
        }
    }

    /// The totals over all keys below `key`.
    pub fn below(&self, key: &[u8]) -> LiveTotals {
        let mut node = &self.root;
        let mut before = LiveTotals::default();
        loop {
            match node {
                Node::Inner(heads, children) => {
                    let i = child_of(heads, children, key);
                    before = before + children[..i].iter().map(|child| child.live).sum();
                    node = &children[i].node;
                }
                Node::Leaf(heads, entries) => {
                    let i = find(heads, entries, key).unwrap_or_else(|i| i);
                    return before + entries[..i].iter().map(|(_, value)| value.live()).sum();
                }
            }
        }
    }

    /// Calls `visitor` with the entries from `from` on, in order, until it returns `false`.
    pub fn walk<'a>(&'a self, from: &[u8], visitor: &mut dyn FnMut(&'a Key, &'a V) -> bool) {
        walk(&self.root, Some(from), false, visitor);
    }

    /// Like [`CountingTree::walk`], for live values only. It skips subtrees without live values, so
    /// deleted keys cost almost nothing.
    pub fn walk_live<'a>(&'a self, from: &[u8], visitor: &mut dyn FnMut(&'a Key, &'a V) -> bool) {
        walk(&self.root, Some(from), true, visitor);
    }

    /// Changes the value of a key. Returns whether the key is there.
    pub fn update(&mut self, key: &[u8], change: impl FnOnce(&mut V)) -> bool {
        let Some((before, after)) = update(&mut self.root, key, change) else {
            return false;
        };
        self.live = self.live - before + after;
        true
    }

    /// Adds a key, which must not be there yet.
    pub fn insert(&mut self, key: Key, value: V) {
        self.live = self.live + value.live();
        if let Some(right) = insert(&mut self.root, key, value) {
            let left = std::mem::take(&mut self.root);
            let left = Child {
                first: first_key(&left).clone(),
                live: left.count_live(),
                node: left,
            };
            self.root = inner(vec![left, right]);
            debug_assert_eq!(self.live, self.root.count_live());
        }
    }

    pub fn remove(&mut self, key: &[u8]) -> Option<V> {
        let value = remove(&mut self.root, key)?;
        self.live = self.live - value.live();
        while let Node::Inner(_, children) = &mut self.root {
            match children.len() {
                0 => self.root = Node::default(),
                1 => self.root = children.pop().expect("it has one child").node,
                _ => break,
            }
        }
        Some(value)
    }
}

impl<V: Countable> Node<V> {
    fn len(&self) -> usize {
        match self {
            Node::Leaf(_, entries) => entries.len(),
            Node::Inner(_, children) => children.len(),
        }
    }

    fn count_live(&self) -> LiveTotals {
        match self {
            Node::Leaf(_, entries) => entries.iter().map(|(_, value)| value.live()).sum(),
            Node::Inner(_, children) => children.iter().map(|child| child.live).sum(),
        }
    }
}

fn leaf<V>(entries: Vec<(Key, V)>) -> Node<V> {
    Node::Leaf(
        KeySearchHeads::of(entries.iter().map(|(key, _)| &key[..])),
        entries,
    )
}

fn inner<V>(children: Vec<Child<V>>) -> Node<V> {
    Node::Inner(
        KeySearchHeads::of(children.iter().map(|child| &child.first[..])),
        children,
    )
}

fn find<V>(heads: &KeySearchHeads, entries: &[(Key, V)], key: &[u8]) -> Result<usize, usize> {
    heads.search(key, |i| &entries[i].0)
}

/// The child to which `key` belongs. Keys before the first child belong to the first child.
fn child_of<V>(heads: &KeySearchHeads, children: &[Child<V>], key: &[u8]) -> usize {
    heads
        .search(key, |i| &children[i].first)
        .unwrap_or_else(|i| i.saturating_sub(1))
}

fn first_key<V>(node: &Node<V>) -> &Key {
    match node {
        Node::Leaf(_, entries) => &entries[0].0,
        Node::Inner(_, children) => &children[0].first,
    }
}

fn walk<'a, V: Countable>(
    node: &'a Node<V>,
    from: Option<&[u8]>,
    only_live: bool,
    visitor: &mut dyn FnMut(&'a Key, &'a V) -> bool,
) -> bool {
    let is_wanted = |live: LiveTotals| !only_live || live.keys > 0;
    match node {
        Node::Leaf(heads, entries) => {
            let start = from.map_or(0, |from| find(heads, entries, from).unwrap_or_else(|i| i));
            entries[start..]
                .iter()
                .all(|(key, value)| !is_wanted(value.live()) || visitor(key, value))
        }
        Node::Inner(heads, children) => {
            let start = from.map_or(0, |from| child_of(heads, children, from));
            (start..children.len()).all(|i| {
                let child = &children[i];
                !is_wanted(child.live)
                    || walk(&child.node, from.filter(|_| i == start), only_live, visitor)
            })
        }
    }
}

/// Changes a value. Returns the value's contribution to the totals before and after the change.
fn update<V: Countable>(
    node: &mut Node<V>,
    key: &[u8],
    change: impl FnOnce(&mut V),
) -> Option<(LiveTotals, LiveTotals)> {
    match node {
        Node::Leaf(heads, entries) => {
            let i = find(heads, entries, key).ok()?;
            let value = &mut entries[i].1;
            let before = value.live();
            change(value);
            Some((before, value.live()))
        }
        Node::Inner(heads, children) => {
            let i = child_of(heads, children, key);
            let child = &mut children[i];
            let (before, after) = update(&mut child.node, key, change)?;
            child.live = child.live - before + after;
            Some((before, after))
        }
    }
}

/// Inserts a key. Returns the new right neighbour if the node had to be split.
fn insert<V: Countable>(node: &mut Node<V>, key: Key, value: V) -> Option<Child<V>> {
    match node {
        Node::Leaf(heads, entries) => {
            let found = find(heads, entries, &key);
            debug_assert!(found.is_err(), "the key is new");
            let i = found.unwrap_or_else(|i| i);
            entries.insert(i, (key, value));
            if entries.len() <= NODE_MAX {
                heads.inserted(i, entries.len(), |i| &entries[i].0);
                return None;
            }
            let right = leaf(split(entries, i));
            *heads = KeySearchHeads::of(entries.iter().map(|(key, _)| &key[..]));
            Some(Child {
                first: first_key(&right).clone(),
                live: right.count_live(),
                node: right,
            })
        }
        Node::Inner(heads, children) => {
            let i = child_of(heads, children, &key);
            let child = &mut children[i];
            child.live = child.live + value.live();
            let before_all = key < child.first;
            if before_all {
                child.first = key.clone();
            }
            let split_off = insert(&mut child.node, key, value);
            if let Some(split_off) = split_off {
                child.live = child.live - split_off.live;
                debug_assert_eq!(child.live, child.node.count_live());
                debug_assert!(child.first <= *first_key(&child.node));
                debug_assert!(child.first < split_off.first);
                children.insert(i + 1, split_off);
                if children.len() > NODE_MAX {
                    let right = inner(split(children, i + 1));
                    *heads = KeySearchHeads::of(children.iter().map(|child| &child.first[..]));
                    return Some(Child {
                        first: first_key(&right).clone(),
                        live: right.count_live(),
                        node: right,
                    });
                }
                heads.inserted(i + 1, children.len(), |i| &children[i].first);
            }
            if before_all {
                *heads = KeySearchHeads::of(children.iter().map(|child| &child.first[..]));
            }
            None
        }
    }
}

/// Splits off the right part of a node after an insertion at `i`. If the new item is the last, only
/// that item moves, so that insertions in ascending order leave full nodes behind. Otherwise, half
/// of the items move.
fn split<T>(items: &mut Vec<T>, i: usize) -> Vec<T> {
    let cut = if i + 1 == items.len() {
        items.len() - 1
    } else {
        items.len() / 2
    };
    let mut right = Vec::with_capacity(NODE_MAX + 1);
    right.extend(items.drain(cut..));
    right
}

fn remove<V: Countable>(node: &mut Node<V>, key: &[u8]) -> Option<V> {
    match node {
        Node::Leaf(heads, entries) => {
            let i = find(heads, entries, key).ok()?;
            heads.removed(i);
            Some(entries.remove(i).1)
        }
        Node::Inner(heads, children) => {
            let i = child_of(heads, children, key);
            let child = &mut children[i];
            let value = remove(&mut child.node, key)?;
            child.live = child.live - value.live();
            let len = child.node.len();
            if len == 0 {
                debug_assert_eq!(child.live, LiveTotals::default());
                heads.removed(i);
                children.remove(i);
            } else if i + 1 < children.len() && len + children[i + 1].node.len() <= MERGED_MAX {
                heads.removed(i + 1);
                merge(children, i);
            } else if i > 0 && len + children[i - 1].node.len() <= MERGED_MAX {
                heads.removed(i);
                merge(children, i - 1);
            }
            Some(value)
        }
    }
}

/// Merges a child and its right neighbour.
fn merge<V>(children: &mut Vec<Child<V>>, left: usize) {
    let right = children.remove(left + 1);
    let left = &mut children[left];
    debug_assert!(left.first < right.first);
    left.live = left.live + right.live;
    left.node = match (std::mem::take(&mut left.node), right.node) {
        (Node::Leaf(_, mut left), Node::Leaf(_, right)) => {
            left.extend(right);
            leaf(left)
        }
        (Node::Inner(_, mut left), Node::Inner(_, right)) => {
            left.extend(right);
            inner(left)
        }
        _ => unreachable!("all leaves are at one depth"),
    };
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    impl Countable for bool {
        fn live(&self) -> LiveTotals {
            LiveTotals {
                keys: u64::from(*self),
                bytes: 3 * u64::from(*self),
                versions: 1,
                logical_bytes: 5,
            }
        }
    }

    /// Checks the invariants of the module for every node, and returns the depth.
    fn check(node: &Node<bool>, is_root: bool) -> usize {
        assert!(is_root || node.len() > 0, "an empty node");
        assert!(node.len() <= NODE_MAX);
        let Node::Inner(_, children) = node else {
            return 1;
        };
        let depths: Vec<usize> = children
            .iter()
            .map(|child| check(&child.node, false))
            .collect();
        assert!(
            depths.windows(2).all(|pair| pair[0] == pair[1]),
            "leaves at different depths"
        );
        for (i, child) in children.iter().enumerate() {
            assert_eq!(child.live, child.node.count_live());
            assert!(child.first <= *first_key(&child.node));
            assert!(i == 0 || children[i - 1].first < child.first);
        }
        depths[0] + 1
    }

    /// A minimal deterministic random number generator.
    fn numbers(mut seed: u64) -> impl FnMut(u64) -> u64 {
        move |below| {
            seed = seed
                .wrapping_mul(6364136223846793005)
                .wrapping_add(1442695040888963407);
            (seed >> 33) % below
        }
    }

    /// Names with long common prefixes. Some names are prefixes of others.
    fn name(n: u64) -> Vec<u8> {
        match n % 4 {
            0 => format!("/registry/pods/{:05}", n * 7919 % 100_003),
            1 => format!("/registry/pods/{}", "0".repeat(n as usize / 4 % 30)),
            2 => format!("/registry/{}", n),
            _ => format!("{}", n % 9000),
        }
        .into_bytes()
    }

    #[test]
    fn the_tree_matches_a_btreemap_as_it_grows_and_shrinks() {
        for (seed, keys) in [(1, 40), (2, 400), (3, 6000)] {
            let mut next = numbers(seed);
            let mut tree = CountingTree::default();
            let mut model = BTreeMap::new();
            for step in 0..60_000u64 {
                // The tree grows, shrinks, and grows again.
                let growing = step % 40_000 < 20_000;
                let key: Key = name(next(keys)).into();
                let live = next(3) > 0;
                if next(10) < if growing { 8 } else { 2 } {
                    if !tree.update(&key, |value| *value = live) {
                        tree.insert(key.clone(), live);
                    }
                    model.insert(key, live);
                } else {
                    assert_eq!(tree.remove(&key), model.remove(&key));
                }
                if step % 1999 == 0 {
                    check(&tree.root, true);
                    assert_eq!(tree.live(), model.values().map(Countable::live).sum());
                    let probe = name(next(keys));
                    let below = model
                        .range(..Key::from(&probe[..]))
                        .map(|(_, value)| value.live())
                        .sum();
                    assert_eq!(tree.below(&probe), below);
                    let mut seen = Vec::new();
                    tree.walk(&probe, &mut |key, live| {
                        seen.push((key.clone(), *live));
                        seen.len() < 100
                    });
                    let expected: Vec<_> = model
                        .range(Key::from(&probe[..])..)
                        .take(100)
                        .map(|(k, v)| (k.clone(), *v))
                        .collect();
                    assert_eq!(seen, expected);
                    let mut live = Vec::new();
                    tree.walk_live(&probe, &mut |key, value| {
                        assert!(*value);
                        live.push(key.clone());
                        live.len() < 100
                    });
                    let expected = model
                        .range(Key::from(&probe[..])..)
                        .filter(|(_, live)| **live);
                    assert_eq!(
                        live,
                        expected
                            .take(100)
                            .map(|(key, _)| key.clone())
                            .collect::<Vec<_>>()
                    );
                    assert_eq!(
                        tree.get(&probe).map(|(_, v)| *v),
                        model.get(&probe[..]).copied()
                    );
                }
            }
            for key in model.into_keys() {
                assert!(tree.remove(&key).is_some());
            }
            assert_eq!((tree.live(), tree.root.len()), (LiveTotals::default(), 0));
        }
    }

    #[test]
    fn keys_that_come_in_order_fill_their_leaves() {
        let mut tree = CountingTree::default();
        for n in 0..10_000 {
            tree.insert(format!("{n:05}").into_bytes().into(), true);
        }
        fn leaves(node: &Node<bool>) -> usize {
            match node {
                Node::Leaf(..) => 1,
                Node::Inner(_, children) => children.iter().map(|child| leaves(&child.node)).sum(),
            }
        }
        check(&tree.root, true);
        assert!(leaves(&tree.root) <= 10_000 / NODE_MAX + 1);
    }
}
