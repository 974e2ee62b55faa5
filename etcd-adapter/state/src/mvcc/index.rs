//! The MVCC index: every key with its versions since the compact revision, in the order of keys.
//!
//! Commands are decided from the index alone. A read at any revision walks the index and takes, for
//! each key, the newest version at or below that revision. The index holds no values, so the read
//! then fetches each value from the store by the version's place ([`VersionId`]: main and sub
//! revision). New versions always come after all existing ones, so a read of an old revision sees
//! the same content throughout, even if it runs in steps.
//!
//! Garbage collection is given a revision, the *floor*. It keeps the versions that a read at or
//! above the floor can see, and forgets the others. It works in small steps, and for each floor it
//! visits every *prunable* key once. A key is prunable while it has more than one version or is
//! deleted. So the cost depends on the number of keys that changed, and not on the size of the
//! index or the number of versions. A tombstone *at* the floor is kept until the floor rises,
//! because a watch that begins at the floor must report the deletion.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use super::key_range::{KeyRange, RangeEnd};
use super::kinds::KindMarkersAndLabels;
use super::tree::{Countable, CountingTree, LiveTotals};
use super::types::{Key, Revision, Version, VersionId};

/// A key's versions, oldest first: `older`, then `latest`.
#[derive(Clone, Debug)]
struct Versions {
    latest: Version,
    older: Vec<Version>,
    /// The logical size of all of them. Kept as a number, because a hot key has very many versions.
    logical_bytes: u64,
}

impl Countable for Versions {
    fn live(&self) -> LiveTotals {
        let versions = 1 + self.older.len() as u64;
        let logical_bytes = self.logical_bytes;
        if self.is_live() {
            LiveTotals {
                keys: 1,
                bytes: self.latest.size.into(),
                versions,
                logical_bytes,
            }
        } else {
            LiveTotals {
                versions,
                logical_bytes,
                ..LiveTotals::default()
            }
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
    fn at(&self, bound: VersionId) -> Option<&Version> {
        if self.latest.at <= bound {
            return Some(&self.latest);
        }
        self.older[..self.older.partition_point(|version| version.at <= bound)].last()
    }

    /// The number of versions at or after a revision.
    fn count_from(&self, revision: Revision) -> u64 {
        if self.latest.at.main < revision {
            return 0;
        }
        (1 + self.older.len()
            - self
                .older
                .partition_point(|version| version.at.main < revision)) as u64
    }

    /// The place of the oldest version that a read or a watch at or above `floor` can see.
    fn visible_from(&self, floor: Revision) -> VersionId {
        match self.at(VersionId::end_of(floor)) {
            // A tombstone below the floor is invisible, so start just after it. A tombstone at the
            // floor stays visible (next arm), because a watch that begins at the floor must report
            // it.
            Some(seen) if seen.is_tombstone() && seen.at.main < floor => VersionId {
                sub: seen.at.sub + 1,
                ..seen.at
            },
            Some(seen) => seen.at,
            None => VersionId::default(),
        }
    }
}

/// A *delta* is a change in the number of live keys: a key was created or deleted.
#[derive(Clone, Debug)]
struct Delta {
    at: VersionId,
    key: Key,
    created: bool,
}

impl Delta {
    fn change(&self) -> i64 {
        if self.created { 1 } else { -1 }
    }
}

/// Consecutive deltas, summarised so that a reader can quickly count those in a key range. The
/// deltas of one range deletion have neighbouring keys, so most groups lie entirely inside or
/// entirely outside the reader's range. The reader adds `growth` for a group inside, and skips a
/// group outside, without looking at the single deltas.
#[derive(Clone, Debug)]
struct Group {
    /// In the order of places.
    deltas: Vec<Delta>,
    /// The smallest key in `deltas`.
    least: Key,
    /// The greatest key in `deltas`.
    greatest: Key,
    /// Keys created minus keys deleted.
    growth: i64,
    key_bytes: usize,
}

impl Group {
    fn of(delta: Delta) -> Group {
        let mut group = Group {
            deltas: Vec::new(),
            least: delta.key.clone(),
            greatest: delta.key.clone(),
            growth: 0,
            key_bytes: 0,
        };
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

    fn first(&self) -> VersionId {
        self.deltas.first().expect("a group begins with a delta").at
    }

    fn last(&self) -> VersionId {
        self.deltas.last().expect("a group begins with a delta").at
    }

    /// Counts this group's deltas that are in `range` and after `bound`: creations minus deletions.
    fn growth_in(&self, range: &KeyRange, bound: VersionId) -> i64 {
        if range.misses(&self.least, &self.greatest) {
            return 0;
        }
        if self.first() > bound && range.contains(&self.least) && range.contains(&self.greatest) {
            return self.growth;
        }
        let deltas = self
            .deltas
            .iter()
            .filter(|delta| delta.at > bound && range.contains(&delta.key));
        deltas.map(Delta::change).sum()
    }
}

/// Maximum number of deltas in a group.
const GROUP_MAX: usize = 1 << 10;
/// A group is also full once its keys have this many bytes.
const GROUP_BYTES_MAX: usize = 1 << 20;
/// Number of deltas (creations and deletions of keys) to remember. They make it possible to count
/// the live keys at a recent revision without a walk: take the present count, and undo the deltas
/// after that revision.
const DELTAS_MAX: usize = 1 << 16;
/// Limit on the key bytes of remembered deltas. It is needed because a delta keeps its key in
/// memory even after the index has dropped the key.
const DELTAS_BYTES_MAX: usize = 32 << 20;
/// Maximum number of groups that [`KeyIndex::set_published`] drops in one call, because readers
/// wait meanwhile. Dropping this many takes about a millisecond.
const GROUPS_AT_ONCE: usize = 32;

/// Bytes that a version counts against the quota, beside its key and value.
pub const VERSION_BYTES: u64 = 64;

#[derive(Clone, Debug, Default)]
pub struct KeyIndex {
    tree: CountingTree<Versions>,
    /// The place of the newest version. A read at this bound or later sees exactly the keys that
    /// are live now.
    newest: VersionId,
    written_bytes: u64,
    deltas: VecDeque<Group>,
    /// Number of deltas in all groups.
    deltas_len: usize,
    /// Bytes of the keys of all those deltas.
    deltas_bytes: usize,
    /// Every delta after this place is in `deltas`.
    deltas_after: VersionId,
    /// The newest revision that readers may see. Deltas after it are kept even beyond
    /// [`DELTAS_MAX`] and [`DELTAS_BYTES_MAX`], because the number of keys at this revision is
    /// computed by undoing them from the present count. `None` if there are no readers.
    published: Option<Revision>,
    /// The keys from which garbage collection may have something to remove: those that have several
    /// versions or are deleted. Each key is listed once.
    prunable: VecDeque<Key>,
    /// The floor of the latest garbage collection. That collection removes the versions that only a
    /// read below the floor could see.
    floor: Revision,
    /// Number of keys that the latest garbage collection has not visited yet. They are at the front
    /// of `prunable`.
    unvisited: usize,
    kind_keys: KindMarkersAndLabels,
}

impl KeyIndex {
    /// How many keys are live now.
    pub fn live(&self) -> u64 {
        self.tree.live().keys
    }

    /// The number of versions in the index, including those of deleted keys.
    pub fn versions(&self) -> u64 {
        self.tree.live().versions
    }

    /// The logical size of all versions in the index, in bytes.
    pub fn logical_bytes(&self) -> u64 {
        self.tree.live().logical_bytes
    }

    /// The logical size of all versions that were ever added to this index. It never falls, so the
    /// difference between two readings bounds how much any range of keys has grown between them.
    pub fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    pub(super) fn kind_keys(&self) -> &KindMarkersAndLabels {
        &self.kind_keys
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
    pub fn at(&self, key: &[u8], bound: VersionId) -> Option<&Version> {
        self.tree.get(key)?.1.at(bound)
    }

    /// Whether the index holds the version of `key` at this place.
    pub fn knows(&self, key: &[u8], at: VersionId) -> bool {
        self.at(key, at).is_some_and(|version| version.at == at)
    }

    /// Visits up to `keys_max` keys, starting at `from`. Calls `visitor` with each version that a
    /// read or a watch at or above `floor` can see, except for versions after `bound`. Returns the
    /// key at which to continue. Garbage collection up to `floor` leaves the result unchanged.
    pub fn content(
        &self,
        from: &[u8],
        floor: Revision,
        bound: VersionId,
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

    /// The first key at or after `from` that has a version, even if the key is deleted.
    pub fn first_key(&self, from: &[u8]) -> Option<&Key> {
        let mut first = None;
        self.tree.walk(from, &mut |key, _| {
            first = Some(key);
            false
        });
        first
    }

    /// Calls `visitor` with each key from `from` on, deleted or not, until it returns `false`. It
    /// also gets the key's last version, its totals, and the number of its changes in the revisions
    /// `sampled`.
    pub(super) fn usage(
        &self,
        from: &[u8],
        sampled: Range<Revision>,
        visitor: &mut dyn FnMut(&Key, &Version, LiveTotals, u64) -> bool,
    ) {
        self.tree.walk(from, &mut |key, versions| {
            let changes = versions.count_from(sampled.start) - versions.count_from(sampled.end);
            visitor(key, &versions.latest, versions.live(), changes)
        });
    }

    /// The totals for a range. Costs two lookups, however long the range is.
    pub fn live_in(&self, range: &KeyRange) -> LiveTotals {
        let end = match &range.to {
            RangeEnd::Itself => {
                return self
                    .tree
                    .get(&range.from)
                    .map_or(LiveTotals::default(), |(_, versions)| versions.live());
            }
            RangeEnd::Before(end) if *end <= range.from => return LiveTotals::default(),
            RangeEnd::Before(end) => self.tree.below(end),
            RangeEnd::Unbounded => self.tree.live(),
        };
        end - self.tree.below(&range.from)
    }

    /// Number of keys that were live in a range at `bound`: the present count, minus the creations
    /// and plus the deletions since `bound`. `None` if those deltas are no longer all remembered;
    /// the caller must then count with a walk.
    pub fn count_at(&self, range: &KeyRange, bound: VersionId) -> Option<u64> {
        if bound < self.deltas_after {
            return None;
        }
        let since = self
            .deltas
            .iter()
            .rev()
            .take_while(|group| group.last() > bound);
        let growth: i64 = since.map(|group| group.growth_in(range, bound)).sum();
        Some(self.live_in(range).keys.wrapping_add_signed(-growth))
    }

    /// Calls `visitor` with the keys that were live at `bound`, in order, beginning at `from` if it
    /// is given. Stops when `visitor` returns `false` or after `steps` keys. Returns the key at
    /// which to continue, or `None` at the end of the range or when `visitor` stopped the walk. If
    /// the index has changed since `bound`, a key that is deleted now may have been live then. The
    /// walk must then visit deleted keys too, and they count as steps.
    pub fn walk(
        &self,
        range: &KeyRange,
        bound: VersionId,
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
    pub(super) fn any_live_at(&self, bound: VersionId) -> bool {
        let everything = KeyRange {
            from: Bytes::new(),
            to: RangeEnd::Unbounded,
        };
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
        let logical_bytes = cost(key, &version);
        self.written_bytes += logical_bytes;
        let existed = self.tree.update(key, |versions| {
            debug_assert!(versions.latest.at < version.at, "versions come in order");
            replaced = versions.is_live().then_some(versions.latest);
            was_prunable = versions.is_prunable();
            if versions.older.is_empty() {
                // Most keys have two versions at most. A push would allocate space for four.
                versions.older.reserve_exact(1);
            }
            versions
                .older
                .push(std::mem::replace(&mut versions.latest, version));
            versions.logical_bytes += logical_bytes;
        });
        if !existed {
            self.tree.insert(
                key.clone(),
                Versions {
                    latest: version,
                    older: Vec::new(),
                    logical_bytes,
                },
            );
        }
        if !was_prunable && (existed || version.is_tombstone()) {
            self.prunable.push_back(key.clone());
        }
        let is_live = !version.is_tombstone();
        if replaced.is_some() != is_live {
            self.record_delta(Delta {
                at: version.at,
                key: key.clone(),
                created: is_live,
            });
        }
        self.newest = self.newest.max(version.at);
        self.kind_keys.on_version(key, &version);
        replaced
    }

    fn record_delta(&mut self, delta: Delta) {
        self.deltas_len += 1;
        self.deltas_bytes += delta.key.len();
        match self.deltas.back_mut().filter(|group| !group.is_full()) {
            Some(group) => group.add(delta),
            None => self.deltas.push_back(Group::of(delta)),
        }
        // No loop is needed: this call added one delta, and dropping a group removes at least one.
        self.drop_oldest_group();
    }

    /// Drops the oldest group if the deltas exceed their limits, but keeps a group that readers
    /// still need. Returns whether a group was dropped.
    fn drop_oldest_group(&mut self) -> bool {
        if self.deltas_len <= DELTAS_MAX && self.deltas_bytes <= DELTAS_BYTES_MAX {
            return false;
        }
        let Some(last) = self.deltas.front().map(Group::last) else {
            return false;
        };
        if self
            .published
            .is_some_and(|published| last.main > published)
        {
            return false;
        }
        self.deltas_after = last;
        let Some(oldest) = self.deltas.pop_front() else {
            return false;
        };
        self.deltas_len -= oldest.deltas.len();
        self.deltas_bytes -= oldest.key_bytes;
        debug_assert_eq!(self.deltas.is_empty(), self.deltas_len == 0);
        true
    }

    /// Sets the newest revision that readers may see.
    pub(super) fn set_published(&mut self, revision: Revision) {
        self.published = Some(revision);
        // A very large change leaves far more deltas than the limits allow, because they had to be
        // kept until the change was published. Drop them here, because `record_delta` runs only at
        // the next creation or deletion of a key, which may come much later.
        for _ in 0..GROUPS_AT_ONCE {
            if !self.drop_oldest_group() {
                break;
            }
        }
    }

    /// Called after the index was rebuilt from rows. Discards the deltas that the rebuild recorded:
    /// they are incomplete, because the rows lack the versions that garbage collection had removed.
    /// Counts before `revision` then need a walk.
    pub(super) fn finish_restore(&mut self, revision: Revision) {
        self.deltas.clear();
        self.deltas_len = 0;
        self.deltas_bytes = 0;
        self.deltas_after = VersionId::end_of(revision);
    }

    /// Forgets the versions that only a read below `floor` could see. Visits at most `steps` keys.
    /// Returns how many keys it visited.
    pub(super) fn forget(&mut self, floor: Revision, steps: usize) -> usize {
        if floor != self.floor {
            // A new collection begins. It visits only the keys that are prunable now. A key that
            // becomes prunable later does so by a change above the floor, so it has nothing to
            // forget at this floor.
            self.floor = floor;
            self.unvisited = self.prunable.len();
        }
        let visited = steps.min(self.unvisited);
        for key in self.prunable.drain(..visited).collect::<Vec<_>>() {
            if self.prune(&key, floor) {
                self.prunable.push_back(key);
            }
        }
        self.unvisited -= visited;
        debug_assert!(self.unvisited <= self.prunable.len());
        if self.prunable.len() < self.prunable.capacity() / 8 {
            // Release the capacity that a large change, such as a deletion of millions of keys, has
            // left behind.
            self.prunable.shrink_to(2 * self.prunable.len());
        }
        visited
    }

    /// The place of the newest version.
    pub(super) fn newest(&self) -> VersionId {
        self.newest
    }

    /// The floor of the last garbage collection. Versions that only a read below the floor could
    /// see may be gone.
    pub(super) fn floor(&self) -> Revision {
        self.floor
    }

    /// Whether nothing is left to forget at `floor`.
    pub(super) fn has_forgotten(&self, floor: Revision) -> bool {
        self.floor >= floor && self.unvisited == 0
    }

    /// Drops a key's versions that are superseded at `floor`. Returns whether the key is still
    /// prunable.
    fn prune(&mut self, key: &Key, floor: Revision) -> bool {
        let mut is_prunable = false;
        let mut empty = false;
        self.tree.update(key, |versions| {
            debug_assert!(versions.is_prunable(), "only prunable keys are listed");
            let keep_from = versions.visible_from(floor);
            let superseded = versions
                .older
                .partition_point(|version| version.at < keep_from);
            versions.logical_bytes -= versions
                .older
                .drain(..superseded)
                .map(|old| cost(key, &old))
                .sum::<u64>();
            versions.older.shrink_to_fit();
            empty = versions.older.is_empty() && versions.latest.at < keep_from;
            debug_assert!(!empty || !versions.is_live(), "a live key is kept");
            is_prunable = versions.is_prunable();
        });
        if empty {
            self.tree.remove(key);
        }
        is_prunable && !empty
    }
}

fn cost(key: &[u8], version: &Version) -> u64 {
    VERSION_BYTES + key.len() as u64 + u64::from(version.size)
}

#[cfg(test)]
mod tests;
