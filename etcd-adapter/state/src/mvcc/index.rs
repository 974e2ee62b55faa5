//! The MVCC index: every key with its versions since the compact revision, in the order of keys.
//!
//! Commands are decided from the index alone. A read at any revision walks it and takes, for each key, the newest
//! version at or below the revision; the values are then fetched by the places ([`At`]: main and sub revision) of those
//! versions. Versions are only added at the end, so a read of an old revision sees the same content throughout, even if
//! it runs in steps.
//!
//! Garbage collection is given a revision, the *floor*. It keeps the versions that a read at or above the floor can
//! see, and forgets the others. It works in small steps, and for each floor it visits every *prunable* key once. A key
//! is prunable while it has more than one version or is deleted. So the cost depends on the number of keys that
//! changed, and not on the size of the index or the number of versions. A tombstone *at* the floor is kept until the
//! floor rises, because a watch that begins at the floor must report the deletion.

use std::collections::VecDeque;

use bytes::Bytes;

use super::key_range::{KeyRange, To};
use super::tree::{Count, Live, Tree};
use super::types::{At, Key, Revision, Version};

/// A key's versions, oldest first: `older`, then `latest`.
#[derive(Clone, Debug)]
struct Versions {
    latest: Version,
    older: Vec<Version>,
}

impl Count for Versions {
    fn live(&self) -> Live {
        let versions = 1 + self.older.len() as u64;
        if self.is_live() {
            Live { keys: 1, bytes: self.latest.size.into(), versions }
        } else {
            Live { versions, ..Live::default() }
        }
    }
}

impl Versions {
    fn is_live(&self) -> bool {
        !self.latest.is_tombstone()
    }

    /// Whether garbage collection at a higher floor may remove some of the versions.
    fn is_prunable(&self) -> bool {
        !self.older.is_empty() || self.latest.is_tombstone()
    }

    /// The newest version at or below `bound`.
    fn at(&self, bound: At) -> Option<&Version> {
        if self.latest.at <= bound {
            return Some(&self.latest);
        }
        self.older[..self.older.partition_point(|version| version.at <= bound)].last()
    }

    /// The place of the oldest version that a read or a watch at or above `floor` can see.
    fn visible_from(&self, floor: Revision) -> At {
        match self.at(At::end_of(floor)) {
            // A watch from the floor on must report a tombstone at the floor, so only older ones are hidden.
            Some(seen) if seen.is_tombstone() && seen.at.main < floor => At { sub: seen.at.sub + 1, ..seen.at },
            Some(seen) => seen.at,
            None => At::default(),
        }
    }
}

/// A *delta* is a change in the number of live keys: a key was created or deleted.
#[derive(Clone, Debug)]
struct Delta {
    at: At,
    key: Key,
    created: bool,
}

impl Delta {
    fn change(&self) -> i64 {
        if self.created { 1 } else { -1 }
    }
}

/// Consecutive deltas. The deltas of one range deletion have neighbouring keys, so most groups lie entirely inside or
/// outside of the key range that a reader counts. The count can then add the group's `growth`, or skip the group,
/// without reading its keys.
#[derive(Clone, Debug)]
struct Group {
    /// In the order of places.
    deltas: Vec<Delta>,
    /// The smallest and the greatest key in `deltas`.
    least: Key,
    greatest: Key,
    /// Keys created minus keys deleted.
    growth: i64,
    key_bytes: usize,
}

impl Group {
    fn of(delta: Delta) -> Group {
        let (least, greatest) = (delta.key.clone(), delta.key.clone());
        let mut group = Group { deltas: Vec::new(), least, greatest, growth: 0, key_bytes: 0 };
        group.add(delta);
        group
    }

    fn add(&mut self, delta: Delta) {
        if delta.key < self.least {
            self.least = delta.key.clone();
        } else if delta.key > self.greatest {
            self.greatest = delta.key.clone();
        }
        self.growth += delta.change();
        self.key_bytes += delta.key.len();
        self.deltas.push(delta);
    }

    fn is_full(&self) -> bool {
        self.deltas.len() >= GROUP_MAX || self.key_bytes >= GROUP_BYTES_MAX
    }

    fn first(&self) -> At {
        self.deltas.first().expect("a group begins with a delta").at
    }

    fn last(&self) -> At {
        self.deltas.last().expect("a group begins with a delta").at
    }

    /// Counts this group's deltas that are in `range` and after `bound`: creations minus deletions.
    fn growth_in(&self, range: &KeyRange, bound: At) -> i64 {
        if range.misses(&self.least, &self.greatest) {
            return 0;
        }
        if self.first() > bound && range.contains(&self.least) && range.contains(&self.greatest) {
            return self.growth;
        }
        let deltas = self.deltas.iter().filter(|delta| delta.at > bound && range.contains(&delta.key));
        deltas.map(Delta::change).sum()
    }
}

/// Maximum number of deltas in a group, and the bytes of keys at which a group is full.
const GROUP_MAX: usize = 1 << 10;
const GROUP_BYTES_MAX: usize = 1 << 20;
/// Number of deltas to remember. With them, the count of live keys at a recent revision is derived from the present
/// count, without a walk.
const DELTAS_MAX: usize = 1 << 16;
/// Limit on the key bytes of remembered deltas. It is needed because a delta keeps its key in memory even after the
/// index has dropped the key.
const DELTAS_BYTES_MAX: usize = 32 << 20;
/// Maximum number of groups that [`Index::set_published`] drops in one call, because readers wait meanwhile. Dropping
/// this many takes about a millisecond.
const GROUPS_AT_ONCE: usize = 32;

/// Bytes that a version counts against the quota, beside its key and value.
const VERSION_BYTES: u64 = 64;

#[derive(Clone, Debug, Default)]
pub struct Index {
    tree: Tree<Versions>,
    bytes: u64,
    /// The place of the newest version. A read at this bound or later sees exactly the keys that are live now.
    newest: At,
    deltas: VecDeque<Group>,
    /// Number of deltas in all groups, and the bytes of their keys.
    deltas_len: usize,
    deltas_bytes: usize,
    /// Every delta after this place is in `deltas`.
    deltas_after: At,
    /// The newest revision that readers may see. Later deltas are kept, because counts at this revision need them.
    /// `None` if there are no readers.
    published: Option<Revision>,
    /// All prunable keys, each once.
    prunable: VecDeque<Key>,
    /// The floor of the last garbage collection, and how many keys at the front of `prunable` that collection still has
    /// to visit.
    floor: Revision,
    unvisited: usize,
}

impl Index {
    /// How many keys are live now.
    pub fn live(&self) -> u64 {
        self.tree.live().keys
    }

    /// The number of versions in the index, including those of deleted keys.
    pub fn versions(&self) -> u64 {
        self.tree.live().versions
    }

    /// The logical size of all versions in the index, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// A key's last version, which may be a tombstone.
    pub fn latest(&self, key: &[u8]) -> Option<&Version> {
        self.tree.get(key).map(|(_, versions)| &versions.latest)
    }

    /// The index's own copy of a live key, and its version.
    pub fn live_version(&self, key: &[u8]) -> Option<(&Key, &Version)> {
        let (key, versions) = self.tree.get(key)?;
        versions.is_live().then_some((key, &versions.latest))
    }

    /// A key's newest version at or below `bound`, which may be a tombstone.
    pub fn at(&self, key: &[u8], bound: At) -> Option<&Version> {
        self.tree.get(key)?.1.at(bound)
    }

    /// Whether the index holds the version of `key` at this place.
    pub fn knows(&self, key: &[u8], at: At) -> bool {
        self.at(key, at).is_some_and(|version| version.at == at)
    }

    /// Visits up to `keys_max` keys, starting at `from`. Appends to `places` the place of each version at or below
    /// `floor` that the index still holds. Returns the key at which to continue. The store may drop all unlisted rows
    /// up to `floor`, but must drop tombstones last (see `replica/store` of the adapter).
    pub fn known(&self, from: &[u8], floor: Revision, keys_max: usize, places: &mut Vec<At>) -> Option<Key> {
        let mut left = keys_max;
        let mut next = None;
        self.tree.walk(from, &mut |key, versions| {
            if left == 0 {
                next = Some(key.clone());
                return false;
            }
            left -= 1;
            let all = versions.older.iter().chain([&versions.latest]);
            places.extend(all.map(|version| version.at).take_while(|at| at.main <= floor));
            true
        });
        next
    }

    /// Visits up to `keys_max` keys, starting at `from`. Calls `visitor` with each version that a read or a watch at or
    /// above `floor` can see, except for versions after `bound`. Returns the key at which to continue. Garbage
    /// collection up to `floor` leaves the result unchanged.
    pub fn content(
        &self,
        from: &[u8],
        floor: Revision,
        bound: At,
        keys_max: usize,
        visitor: &mut dyn FnMut(&Key, &Version),
    ) -> Option<Key> {
        let mut left = keys_max;
        let mut next = None;
        self.tree.walk(from, &mut |key, versions| {
            if left == 0 {
                next = Some(key.clone());
                return false;
            }
            left -= 1;
            let visible_from = versions.visible_from(floor);
            let all = versions.older.iter().chain([&versions.latest]);
            all.filter(|version| visible_from <= version.at && version.at <= bound)
                .for_each(|version| visitor(key, version));
            true
        });
        next
    }

    /// The first live key at or after `from`.
    pub(super) fn first_live(&self, from: &[u8]) -> Option<&Key> {
        let mut first = None;
        self.tree.walk_live(from, &mut |key, _| {
            first = Some(key);
            false
        });
        first
    }

    /// Number of live keys in a range, total length of their values, and number of all versions there. Costs two
    /// lookups, however long the range is.
    pub fn live_in(&self, range: &KeyRange) -> Live {
        let end = match &range.to {
            To::Itself => return self.tree.get(&range.from).map_or(Live::default(), |(_, versions)| versions.live()),
            To::Before(end) if *end <= range.from => return Live::default(),
            To::Before(end) => self.tree.below(end),
            To::Unbounded => self.tree.live(),
        };
        end - self.tree.below(&range.from)
    }

    /// Number of keys that were live in a range at `bound`. `None` if `bound` is too old to be counted without a
    /// walk.
    pub fn count_at(&self, range: &KeyRange, bound: At) -> Option<u64> {
        if bound < self.deltas_after {
            return None;
        }
        let since = self.deltas.iter().rev().take_while(|group| group.last() > bound);
        let growth: i64 = since.map(|group| group.growth_in(range, bound)).sum();
        Some(self.live_in(range).keys.wrapping_add_signed(-growth))
    }

    /// Calls `visitor` with the keys that were live at `bound`, in order, beginning at `from` if it is given. Stops
    /// when `visitor` returns `false` or after `steps` keys. Returns the key at which to continue, or `None` at the end
    /// of the range or when `visitor` stopped the walk. If the index has changed since `bound`, deleted keys count as
    /// steps too.
    pub fn walk(
        &self,
        range: &KeyRange,
        bound: At,
        from: Option<&Key>,
        steps: usize,
        visitor: &mut dyn FnMut(&Key, &Version) -> bool,
    ) -> Option<Key> {
        let mut left = steps;
        let mut next = None;
        let mut on_key = |key: &Key, versions: &Versions| {
            if !range.reaches(key) {
                return false;
            }
            if left == 0 {
                next = Some(key.clone());
                return false;
            }
            left -= 1;
            match versions.at(bound) {
                Some(version) if !version.is_tombstone() => visitor(key, version),
                _ => true,
            }
        };
        let from = from.map_or(&range.from[..], |key| key);
        if bound >= self.newest {
            self.tree.walk_live(from, &mut on_key)
        } else {
            self.tree.walk(from, &mut on_key)
        }
        next
    }

    /// Whether any key was live at `bound`.
    pub(super) fn any_live_at(&self, bound: At) -> bool {
        let everything = KeyRange { from: Bytes::new(), to: To::Unbounded };
        let mut any = false;
        self.walk(&everything, bound, None, usize::MAX, &mut |_, _| {
            any = true;
            false
        });
        any
    }

    /// Calls `visitor` with every live key.
    pub(super) fn each_live(&self, mut visitor: impl FnMut(&Key, &Version)) {
        self.tree.walk(b"", &mut |key, versions| {
            if versions.is_live() {
                visitor(key, &versions.latest);
            }
            true
        });
    }

    /// Adds a version after all others of its key. Returns the live version that it replaces.
    pub(super) fn insert(&mut self, key: &Key, version: Version) -> Option<Version> {
        let mut replaced = None;
        let mut was_prunable = false;
        let existed = self.tree.update(key, |versions| {
            debug_assert!(versions.latest.at < version.at, "versions come in order");
            replaced = versions.is_live().then_some(versions.latest);
            was_prunable = versions.is_prunable();
            if versions.older.is_empty() {
                // Most keys have two versions at most. A push would allocate space for four.
                versions.older.reserve_exact(1);
            }
            versions.older.push(std::mem::replace(&mut versions.latest, version));
        });
        if !existed {
            self.tree.insert(key.clone(), Versions { latest: version, older: Vec::new() });
        }
        if !was_prunable && (existed || version.is_tombstone()) {
            self.prunable.push_back(key.clone());
        }
        let is_live = !version.is_tombstone();
        if replaced.is_some() != is_live {
            self.record_delta(Delta { at: version.at, key: key.clone(), created: is_live });
        }
        self.bytes += cost(key, &version);
        self.newest = self.newest.max(version.at);
        replaced
    }

    fn record_delta(&mut self, delta: Delta) {
        self.deltas_len += 1;
        self.deltas_bytes += delta.key.len();
        match self.deltas.back_mut().filter(|group| !group.is_full()) {
            Some(group) => group.add(delta),
            None => self.deltas.push_back(Group::of(delta)),
        }
        // Dropping one group for each new delta is enough to stay within the limits.
        self.drop_oldest_group();
    }

    /// Drops the oldest group if the deltas exceed their limits, but keeps a group that readers still need. Returns
    /// whether a group was dropped.
    fn drop_oldest_group(&mut self) -> bool {
        if self.deltas_len <= DELTAS_MAX && self.deltas_bytes <= DELTAS_BYTES_MAX {
            return false;
        }
        let Some(last) = self.deltas.front().map(Group::last) else { return false };
        if self.published.is_some_and(|published| last.main > published) {
            return false;
        }
        self.deltas_after = last;
        let Some(oldest) = self.deltas.pop_front() else { return false };
        self.deltas_len -= oldest.deltas.len();
        self.deltas_bytes -= oldest.key_bytes;
        true
    }

    /// Sets the newest revision that readers may see.
    pub(super) fn set_published(&mut self, revision: Revision) {
        self.published = Some(revision);
        // Drop groups here as well as in `record_delta`, because a very large change leaves very many deltas, and the
        // next creation or deletion of a key may come much later.
        for _ in 0..GROUPS_AT_ONCE {
            if !self.drop_oldest_group() {
                break;
            }
        }
    }

    /// Called after the index was rebuilt from rows. Counts before `revision` then need a walk, because the rows lack
    /// the forgotten versions, so the deltas are incomplete.
    pub(super) fn finish_restore(&mut self, revision: Revision) {
        self.deltas.clear();
        (self.deltas_len, self.deltas_bytes) = (0, 0);
        self.deltas_after = At::end_of(revision);
    }

    /// Forgets the versions that only a read below `floor` could see. Visits at most `steps` keys. Returns how many
    /// keys it visited.
    pub(super) fn forget(&mut self, floor: Revision, steps: usize) -> usize {
        if floor != self.floor {
            // Keys that become prunable from now on have nothing to forget at this floor.
            (self.floor, self.unvisited) = (floor, self.prunable.len());
        }
        let visited = steps.min(self.unvisited);
        for key in self.prunable.drain(..visited).collect::<Vec<_>>() {
            if self.prune(&key, floor) {
                self.prunable.push_back(key);
            }
        }
        self.unvisited -= visited;
        if self.prunable.len() < self.prunable.capacity() / 8 {
            // Release the capacity that a large change, such as a deletion of millions of keys, has left behind.
            self.prunable.shrink_to(2 * self.prunable.len());
        }
        visited
    }

    /// The floor of the last garbage collection. Versions that only a read below the floor could see may be gone.
    pub(super) fn floor(&self) -> Revision {
        self.floor
    }

    /// Whether nothing is left to forget at `floor`.
    pub(super) fn has_forgotten(&self, floor: Revision) -> bool {
        self.floor >= floor && self.unvisited == 0
    }

    /// Drops a key's versions that are superseded at `floor`. Returns whether the key is still prunable.
    fn prune(&mut self, key: &Key, floor: Revision) -> bool {
        let mut dropped: Vec<Version> = Vec::new();
        let mut is_prunable = false;
        let mut empty = false;
        self.tree.update(key, |versions| {
            let keep_from = versions.visible_from(floor);
            let superseded = versions.older.partition_point(|version| version.at < keep_from);
            dropped.extend(versions.older.drain(..superseded));
            versions.older.shrink_to_fit();
            empty = versions.older.is_empty() && versions.latest.at < keep_from;
            is_prunable = versions.is_prunable();
        });
        if empty {
            dropped.extend(self.tree.remove(key).map(|versions| versions.latest));
        }
        self.bytes -= dropped.iter().map(|version| cost(key, version)).sum::<u64>();
        is_prunable && !empty
    }
}

fn cost(key: &[u8], version: &Version) -> u64 {
    VERSION_BYTES + key.len() as u64 + u64::from(version.size)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(key: &str) -> Key {
        key.as_bytes().into()
    }

    fn put(index: &mut Index, name: &str, main: Revision) {
        let before = index.latest(name.as_bytes()).filter(|v| !v.is_tombstone());
        let (create, version) = before.map_or((main, 1), |v| (v.create, v.version + 1));
        let at = At { main, sub: 0 };
        index.insert(&key(name), Version { at, create, version, lease: 0, size: 1, digest: 0 });
    }

    fn delete(index: &mut Index, name: &str, main: Revision) {
        let at = At { main, sub: 0 };
        index.insert(&key(name), Version { at, create: 0, version: 0, lease: 0, size: 0, digest: 0 });
    }

    fn all() -> KeyRange {
        KeyRange::new(Bytes::from_static(b"\0"), Bytes::from_static(b"\0"))
    }

    fn keys_at(index: &Index, revision: Revision) -> Vec<String> {
        let mut keys = Vec::new();
        let mut from = None;
        loop {
            from = index.walk(&all(), At::end_of(revision), from.as_ref(), 2, &mut |key, version| {
                keys.push(format!("{}@{}", key.escape_ascii(), version.at.main));
                true
            });
            if from.is_none() {
                return keys;
            }
        }
    }

    /// The history of one key, and the versions that remain after each compaction.
    #[test]
    fn a_compaction_keeps_the_versions_visible_at_its_revision() {
        let history = || {
            let mut index = Index::default();
            put(&mut index, "foo", 2);
            put(&mut index, "foo", 3);
            delete(&mut index, "foo", 4);
            put(&mut index, "foo", 5);
            delete(&mut index, "foo", 6);
            put(&mut index, "other", 7);
            index
        };
        let left = |floor| {
            let mut index = history();
            index.forget(floor, usize::MAX);
            (2..=7).filter(|main| index.knows(b"foo", At { main: *main, sub: 0 })).collect::<Vec<_>>()
        };
        assert_eq!(left(1), [2, 3, 4, 5, 6]);
        assert_eq!(left(2), [2, 3, 4, 5, 6]);
        assert_eq!(left(3), [3, 4, 5, 6]);
        assert_eq!(left(4), [4, 5, 6], "a tombstone at the floor is still reported to watchers");
        assert_eq!(left(5), [5, 6]);
        assert_eq!(left(6), [6]);
        assert_eq!(left(7), [0; 0]);
    }

    #[test]
    fn a_tombstone_is_kept_until_the_floor_passes_it() {
        let mut index = Index::default();
        put(&mut index, "a", 2);
        delete(&mut index, "a", 3);
        put(&mut index, "b", 4);
        index.forget(3, usize::MAX);
        assert!(index.knows(b"a", At { main: 3, sub: 0 }));
        assert!(!index.knows(b"a", At { main: 2, sub: 0 }));
        assert_eq!(index.forget(3, usize::MAX), 0, "nothing more to do at this floor");
        index.forget(4, usize::MAX);
        assert_eq!((index.latest(b"a"), index.versions(), index.prunable.len()), (None, 1, 0));
    }

    /// If the cost were per version, a frequently updated key would cost a step and memory for each put.
    #[test]
    fn forgetting_costs_one_step_per_changed_key() {
        let mut index = Index::default();
        for main in 2..1000 {
            put(&mut index, &format!("k{}", main % 10), main);
        }
        (1000..2000).for_each(|main| put(&mut index, &format!("once {main}"), main));
        delete(&mut index, "k5", 2000);
        assert_eq!(index.forget(1500, usize::MAX), 10);
        assert_eq!((index.versions(), index.forget(1500, usize::MAX)), (10 + 1000 + 1, 0));
        assert_eq!((index.forget(2001, usize::MAX), index.versions()), (1, 9 + 1000), "one prunable key");
    }

    #[test]
    fn forgetting_gives_the_same_result_for_any_step_size() {
        let build = || {
            let mut index = Index::default();
            for main in 2..200 {
                let name = format!("k{}", main * 7 % 13);
                if main % 5 == 0 { delete(&mut index, &name, main) } else { put(&mut index, &name, main) }
            }
            index
        };
        let (mut large, mut small) = (build(), build());
        large.forget(150, usize::MAX);
        let mut rounds = 0;
        while small.forget(150, 1) == 1 {
            rounds += 1;
        }
        assert!(rounds > 10);
        assert_eq!((large.versions(), large.bytes()), (small.versions(), small.bytes()));
        for revision in 150..200 {
            assert_eq!(keys_at(&large, revision), keys_at(&small, revision));
            assert_eq!(keys_at(&large, revision), keys_at(&build(), revision));
        }
    }

    #[test]
    fn usage_includes_the_versions_of_deleted_keys() {
        let mut index = Index::default();
        ["/a/1", "/a/1", "/a/2", "/b/1"].iter().zip(2..).for_each(|(name, main)| put(&mut index, name, main));
        delete(&mut index, "/b/1", 6);
        let usage = |index: &Index| {
            let parts = index.usage(&Bytes::new()).into_iter();
            parts.map(|it| (it.part, it.keys, it.versions)).collect::<Vec<_>>()
        };
        let part = Bytes::from_static(b"/a/");
        // A part without live keys is not listed.
        assert_eq!(usage(&index), [(part.clone(), 2, 3), (Bytes::new(), 0, 2)]);
        index.forget(7, usize::MAX);
        assert_eq!(usage(&index), [(part, 2, 2)]);
    }

    #[test]
    fn counts_match_walks_at_current_and_recent_revisions() {
        let mut index = Index::default();
        for main in 2..300 {
            let name = format!("k{:02}", main * 11 % 37);
            if main % 3 == 0 { delete(&mut index, &name, main) } else { put(&mut index, &name, main) }
        }
        for (from, end) in [("\0", "\0"), ("k05", "k20"), ("k05", ""), ("k20", "k05"), ("k30", "\0")] {
            let range = KeyRange::new(Bytes::from_static(from.as_bytes()), Bytes::from_static(end.as_bytes()));
            for revision in [299, 298, 250, 100, 3] {
                let mut walked = 0;
                index.walk(&range, At::end_of(revision), None, usize::MAX, &mut |_, _| {
                    walked += 1;
                    true
                });
                assert_eq!(index.count_at(&range, At::end_of(revision)), Some(walked), "{from}..{end} at {revision}");
            }
        }
        index.finish_restore(299);
        assert_eq!(index.count_at(&all(), At::end_of(298)), None, "a restore keeps no deltas");
        assert_eq!(index.count_at(&all(), At::end_of(299)), Some(index.live()));
    }

    /// While a very large deletion is applied or written to the store, readers still read at the revision before it.
    /// Without the deltas, every page of a list would then walk over all keys.
    #[test]
    fn counts_before_an_unpublished_change_need_no_walk() {
        const KEYS: i64 = 3 * DELTAS_MAX as i64;
        let mut index = Index::default();
        let name = |n: i64| format!("k{n:07}");
        (0..KEYS).for_each(|n| put(&mut index, &name(n), 2 + n));
        let published = 1 + KEYS;
        index.set_published(published);
        let range = |from: &str, end: &str| KeyRange::new(from.to_owned().into(), end.to_owned().into());
        let ranges = [all(), range("k", "l"), range(&name(1000), &name(100_000)), range(&name(7), ""), range("l", "m")];
        let before = ranges.each_ref().map(|range| index.count_at(range, At::end_of(published)));
        for n in 0..KEYS {
            let at = At { main: published + 1, sub: n as u32 };
            index.insert(&key(&name(n)), Version { at, create: 0, version: 0, lease: 0, size: 0, digest: 0 });
            if n % 50_000 == 0 || n == KEYS - 1 {
                assert_eq!(ranges.each_ref().map(|range| index.count_at(range, At::end_of(published))), before, "{n}");
            }
        }
        assert_eq!(before, [KEYS, KEYS, 99_000, 1, 0].map(|count| Some(count as u64)));
        assert_eq!(index.count_at(&all(), At::end_of(published + 1)), Some(0));
        // Once the revision is published, the deltas are dropped, although no key is created or deleted any more.
        (0..2 * KEYS as usize / GROUP_MAX / GROUPS_AT_ONCE).for_each(|_| index.set_published(published + 1));
        assert!(index.deltas_len <= DELTAS_MAX && index.count_at(&all(), At::end_of(published)).is_none());
        assert_eq!(index.count_at(&all(), At::end_of(published + 1)), Some(0));
    }

    #[test]
    fn counts_before_the_oldest_kept_delta_need_a_walk() {
        let mut index = Index::default();
        let long = "k".repeat(DELTAS_BYTES_MAX / 8);
        for main in 2..20 {
            if main % 2 == 0 { put(&mut index, &long, main) } else { delete(&mut index, &long, main) }
        }
        let counts = [11, 10, 9].map(|revision| index.count_at(&all(), At::end_of(revision)));
        assert_eq!(counts, [Some(0), None, None]);
    }

    #[test]
    fn ranges_are_read_as_etcd_reads_them() {
        let range = |from: &'static str, end: &'static str| {
            KeyRange::new(Bytes::from_static(from.as_bytes()), Bytes::from_static(end.as_bytes()))
        };
        assert!(range("a", "").contains(b"a") && !range("a", "").contains(b"aa"));
        assert!(range("a", "c").contains(b"b") && !range("a", "c").contains(b"c"));
        assert!(range("b", "\0").contains(b"\xff") && !range("b", "\0").contains(b"a"));
        assert!(!range("b", "a").contains(b"b") && !range("b", "b").contains(b"b"));
    }
}
