//! Lists the past changes of the selected keys, and groups the deletions that belong together, so
//! that an undelete can undo one group.
//!
//! A deletion *begins* when an object gets a deletion time, or when a key disappears without one.
//! It joins a group by the first of these rules that applies:
//!
//! 1. If its namespace or its CRD is being deleted, or if all its owners are deleted, it is
//!    a *consequence*. It joins the group of that cause, however late it comes. It does not prolong
//!    that group, so a namespace that hangs attracts no other deletions.
//! 2. It joins the newest group, unless that group has paused for `QUIET_MS`, or has lasted for
//!    `LONGEST_MS`.
//! 3. It begins a new group.
//!
//! Encryption hides deletion times. So once an encrypted namespace or the like is gone, all groups
//! since the beginning of its deletion become one (`hidden.rs`).
//!
//! Keys that an undelete always skips do not count. Two positions name a group, so a later run
//! finds the same deletions without these rules.

use std::borrow::Borrow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use etcd_replica::env::{AdapterEnv, ChangeObserver, KeyChange};
use etcd_state::mvcc::Key;
use parking_lot::Mutex;
use proto::Position;

use super::hidden::ObjectDeletionStartFinder;
use super::keys::{KeySelection, KeyVersion, VersionByKey};
use super::source::{HistorySource, ReplayWindow};
use crate::archive::moment::RestoreEnd;
use crate::transfer::ClusterContent;

/// The longest pause between deletions that belong together, in milliseconds. A tool that prunes
/// pauses for seconds, and routine deletions, such as those of a CronJob's Jobs, are at least a
/// minute apart.
pub(super) const QUIET_MS: u64 = 30_000;
/// The longest time that a group lasts, in milliseconds. A large selection in a busy cluster never
/// pauses, and all its deletions would otherwise be one group.
pub(super) const LONGEST_MS: u64 = 5 * 60_000;
/// How far after a given moment a replay looks for a group, in milliseconds. A replay to the
/// source's end could take hours.
const AHEAD_MS: u64 = 2 * LONGEST_MS;
/// A list of groups has this many of the newest ones, and as many of the largest among the others.
/// Routine deletions make up to thousands of groups in a day.
const LISTED: usize = 10;
/// A replay remembers the keys and the UIDs of at least this many of the latest deletions, and of at
/// most twice as many.
pub(super) const REMEMBERED: usize = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    Created,
    Changed,
    /// The object got a deletion time.
    Deleting,
    Deleted,
}

/// One change of a selected key.
pub struct KeyEvent<'a> {
    pub change: &'a KeyChange<'a>,
    pub kind: ChangeKind,
    /// The new value, or the last value of a deleted key.
    pub value: &'a Bytes,
    /// The field manager that made the change. A deletion shows none, because Kubernetes records
    /// none for it.
    pub manager: Option<&'a str>,
}

/// Deletions that belong together.
pub struct DeletionGroup {
    /// The moment just before they began, with the time of the first one.
    pub began: RestoreEnd,
    /// The position after the last one that is no consequence.
    pub until: Position,
    pub first_key: Key,
    /// The number of deleted keys, including the consequences.
    pub keys: usize,
    /// Where an earlier group began that had deleted one of these keys already. Then this group may
    /// have deleted only what a tool created in the place of the original objects.
    pub earlier: Option<Position>,
    /// Whether they began so soon after the start of the replay that earlier ones may belong to
    /// them.
    pub may_be_cut: bool,
    /// Whether the group ends without a pause, so that later deletions may belong to it.
    pub goes_on: bool,
    /// Whether it begins with a change of an encrypted object, which has probably set its deletion
    /// time.
    pub is_inferred: bool,
    /// The times of the first one, and of the last one that is no consequence.
    first_ms: u64,
    last_ms: u64,
}

/// What a replay has found. An undelete of it undoes the deletions that began between the *moment*
/// and `until`. The moment is the given one, or else the beginning of the first group.
pub struct FoundDeletions {
    /// Oldest first.
    pub groups: Vec<DeletionGroup>,
    /// The given position, or else the end of the first group.
    pub until: Position,
    traces: Traces,
    /// The positions of the deletions whose keys were created or changed after the moment.
    younger: Vec<Position>,
}

/// What has happened to a key since a moment.
#[derive(Clone)]
struct Trace {
    /// Its version at that moment.
    then: Option<KeyVersion>,
    /// Where the deletion of that version began.
    deleted: Option<Position>,
}

/// Has no entry for a key that is as it was at the moment.
type Traces = BTreeMap<Key, Trace>;

/// Where the changes of interest begin.
#[derive(Clone, Copy)]
pub(super) enum UndeleteHistoryStart {
    /// A group that ends after this position counts as a whole.
    Window(Position),
    /// The operator has chosen this moment, so nothing before it counts.
    Moment(Position),
}

pub(super) struct KeyEventObserver<F> {
    selection: KeySelection,
    start: UndeleteHistoryStart,
    on_event: F,
    seen: Mutex<Seen>,
}

/// The maps hold indexes of `groups`. A group begins at most every `QUIET_MS`, and the traces have
/// only keys that existed at the moment or exist now. So nothing grows with the number of changes.
#[derive(Default)]
struct Seen {
    groups: Vec<DeletionGroup>,
    traces: Traces,
    younger: Vec<Position>,
    /// The current entry, with its own traces. A moment lies between two entries.
    entry: (Position, Traces),
    /// The namespaces and CRDs that are still being deleted.
    open: BTreeMap<Bytes, usize>,
    /// The UIDs of the deleted objects.
    uids: RecentDeletionGroups<String>,
    /// The latest deletion of each key.
    keys: RecentDeletionGroups<Key>,
    hidden: ObjectDeletionStartFinder,
    /// The earliest beginning of a hidden deletion that has ended in each group.
    inferred: BTreeMap<usize, RestoreEnd>,
}

/// The groups of the latest deletions. Forgetting an older one changes only the list of groups: a
/// late consequence appears as a deletion of its own, or a group lacks its `earlier`. A plan finds
/// the consequences without these maps.
#[derive(Default)]
pub(super) struct RecentDeletionGroups<K> {
    newer: BTreeMap<K, usize>,
    older: BTreeMap<K, usize>,
}

impl<K: Ord> RecentDeletionGroups<K> {
    pub fn get(&self, key: &K) -> Option<usize> {
        self.newer.get(key).or_else(|| self.older.get(key)).copied()
    }

    /// Returns the group that the key had before.
    pub fn insert(&mut self, key: K, group: usize) -> Option<usize> {
        let before = self.get(&key);
        if self.newer.len() >= REMEMBERED {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(key, group);
        before
    }

    fn remove<Q: Ord + ?Sized>(&mut self, key: &Q)
    where
        K: Borrow<Q>,
    {
        self.newer.remove(key);
        self.older.remove(key);
    }
}

/// Replays a window, and passes each change of the selection to `on_event`. Returns the state at
/// the source's end, and the deletions in the window. If the first group is
/// [inferred](DeletionGroup::is_inferred), only [`replay_after`] can give its old keys.
pub async fn replay(
    source: &HistorySource,
    window: ReplayWindow,
    selection: &KeySelection,
    env: &AdapterEnv,
    on_event: impl Fn(KeyEvent<'_>) + Send + Sync + 'static,
) -> anyhow::Result<(ClusterContent, FoundDeletions)> {
    let start = UndeleteHistoryStart::Window(window.start.until);
    let history = Arc::new(KeyEventObserver::new(selection.clone(), start, on_event));
    let env = observed(env, history.clone());
    let content = source.replay_window(window, &env).await?;
    let mut deletions = history.deletions();
    if let Some(first) = deletions.groups.first_mut() {
        first.may_be_cut = window
            .base_ms
            .is_some_and(|base_ms| first.first_ms < base_ms + QUIET_MS);
    }
    Ok((content, deletions))
}

/// Finds the deletions between `at` and `until`. Without `until`, finds the first group that
/// follows soon after `at`. Also returns the state at the end of the replay.
pub async fn replay_after(
    source: &HistorySource,
    at: Position,
    until: Option<Position>,
    selection: &KeySelection,
    env: &AdapterEnv,
) -> anyhow::Result<(ClusterContent, FoundDeletions)> {
    let end = match until {
        Some(until) => RestoreEnd {
            until,
            time_ms: None,
        },
        None => source.end_after(at, AHEAD_MS).await?,
    };
    let history = Arc::new(KeyEventObserver::new(
        selection.clone(),
        UndeleteHistoryStart::Moment(at),
        |_| (),
    ));
    let env = observed(env, history.clone());
    let content = source.replay_across(at, end.until, &env).await?;
    let mut deletions = history.deletions();
    match until {
        Some(until) => deletions.until = until,
        None => deletions.groups.truncate(1),
    }
    if let Some(first) = deletions.groups.first_mut()
        && let Some(end_ms) = end.time_ms
    {
        first.goes_on |= end_ms.abs_diff(first.last_ms) <= QUIET_MS;
    }
    Ok((content, deletions))
}

/// Lets each group begin with the hidden deletions that end in it. It then includes the groups that
/// lie in between, because the plan for it undoes these too.
fn with_inferred(
    groups: Vec<DeletionGroup>,
    inferred: &BTreeMap<usize, RestoreEnd>,
) -> Vec<DeletionGroup> {
    let mut all: Vec<DeletionGroup> = Vec::new();
    for (number, mut group) in groups.into_iter().enumerate() {
        if let Some(&began) = inferred.get(&number) {
            while let Some(earlier) = all.pop_if(|it| it.until > began.until) {
                group = DeletionGroup {
                    until: group.until,
                    keys: earlier.keys + group.keys,
                    goes_on: group.goes_on,
                    last_ms: group.last_ms,
                    ..earlier
                };
            }
            if began.until < group.began.until {
                group.began = began;
                group.is_inferred = true;
            }
        }
        all.push(group);
    }
    all
}

fn observed(env: &AdapterEnv, observer: Arc<dyn ChangeObserver>) -> AdapterEnv {
    AdapterEnv {
        observer: Some(observer),
        ..env.clone()
    }
}

impl FoundDeletions {
    /// The only group, if nothing suggests that the operator may mean another one.
    pub fn only_group(&self) -> Option<&DeletionGroup> {
        match &self.groups[..] {
            [group] if group.earlier.is_none() => Some(group),
            _ => None,
        }
    }

    /// The groups that most likely hold a mistake: the newest and the largest ones, oldest first.
    pub fn notable_groups(&self) -> Vec<&DeletionGroup> {
        let older_count = self.groups.len().saturating_sub(LISTED);
        let (older, newest) = self.groups.split_at(older_count);
        let mut notable: Vec<&DeletionGroup> = older.iter().collect();
        notable.sort_by_key(|group| Reverse((group.keys, group.until)));
        notable.truncate(LISTED);
        notable.sort_by_key(|group| group.until);
        notable.extend(newest);
        notable
    }

    /// Whether none of the keys that existed at the moment is deleted.
    pub fn is_empty(&self) -> bool {
        !self.traces.values().any(|it| it.is_deleted(self.until))
    }

    /// How many of the deleted keys were created or changed after the moment.
    pub fn younger(&self) -> usize {
        self.younger.iter().filter(|at| **at < self.until).count()
    }

    /// Takes `items` from the end of the replay back to the moment. Returns the keys whose
    /// deletions began before `until`.
    pub(super) fn rewind(self, items: &mut VersionByKey) -> BTreeSet<Bytes> {
        let mut deleted = BTreeSet::new();
        for (key, trace) in self.traces {
            let key = Bytes::copy_from_slice(&key);
            if trace.is_deleted(self.until) {
                deleted.insert(key.clone());
            }
            match trace.then {
                Some(item) => items.insert(key, item),
                None => items.remove(&key),
            };
        }
        deleted
    }
}

impl Trace {
    fn is_deleted(&self, until: Position) -> bool {
        self.then.is_some() && self.deleted.is_some_and(|at| at < until)
    }
}

impl UndeleteHistoryStart {
    fn position(self) -> Position {
        match self {
            UndeleteHistoryStart::Window(position) | UndeleteHistoryStart::Moment(position) => {
                position
            }
        }
    }
}

impl ChangeKind {
    pub fn name(self) -> &'static str {
        match self {
            ChangeKind::Created => "created",
            ChangeKind::Changed => "changed",
            ChangeKind::Deleting => "deleting",
            ChangeKind::Deleted => "deleted",
        }
    }

    pub fn is_deletion(self) -> bool {
        matches!(self, ChangeKind::Deleting | ChangeKind::Deleted)
    }
}

impl<F: Fn(KeyEvent<'_>)> KeyEventObserver<F> {
    pub fn new(
        selection: KeySelection,
        start: UndeleteHistoryStart,
        on_event: F,
    ) -> KeyEventObserver<F> {
        KeyEventObserver {
            selection,
            start,
            on_event,
            seen: Mutex::default(),
        }
    }

    /// Takes what the replay has shown so far.
    pub fn deletions(&self) -> FoundDeletions {
        let seen = std::mem::take(&mut *self.seen.lock());
        let since = self.start.position();
        let mut groups = with_inferred(seen.groups, &seen.inferred);
        groups.retain(|group| group.until > since);
        FoundDeletions {
            until: groups.first().map_or(since, |first| first.until),
            groups,
            traces: seen.traces,
            younger: seen.younger,
        }
    }

    /// `item` is the new version, or the last one of a deleted key.
    fn note(
        &self,
        change: &KeyChange<'_>,
        kind: ChangeKind,
        previous: Option<&KeyVersion>,
        item: &KeyVersion,
    ) {
        let key = &change.row.key[..];
        let mut seen = self.seen.lock();
        let counts = self.selection.transient_kind(key, item).is_none() && !item.is_of_pod();
        // The end of a deletion counts only if nothing precedes it. Its beginning then lies before
        // the start, and the plan says that the moment is too late.
        let is_first = counts && seen.groups.is_empty();
        let begins =
            kind.is_deletion() && (is_first || !previous.is_some_and(KeyVersion::is_deleting));
        seen.trace(change, previous, begins);
        let hidden = seen.hidden.on_change(&self.selection, change, kind, item);
        if begins && counts {
            let group = match seen.cause(&self.selection, key, item) {
                Some(group) => group,
                None => {
                    let group = seen.join_or_begin(change, self.start);
                    // The last version of such an object has a deletion time, so it is of no use.
                    if !self.selection.may_hide_deletion(key, item) {
                        seen.note_younger(change, previous, self.start);
                    }
                    group
                }
            };
            seen.count(group, &change.row.key, item);
            if let Some(began) = hidden {
                seen.note_inferred(group, began);
            }
            if self.selection.is_container(key) {
                seen.open.insert(Bytes::copy_from_slice(key), group);
            }
        }
        if kind == ChangeKind::Deleted {
            seen.open.remove(key);
        }
        // An undelete has brought this object back.
        if kind == ChangeKind::Created
            && let Some(uid) = item.uid()
        {
            seen.uids.remove(uid);
        }
    }
}

impl Seen {
    fn trace(&mut self, change: &KeyChange<'_>, previous: Option<&KeyVersion>, begins: bool) {
        let key = &change.row.key;
        if self.entry.0 != change.position {
            self.entry = (change.position, Traces::new());
        }
        for traces in [&mut self.entry.1, &mut self.traces] {
            let trace = traces.entry(key.clone()).or_insert_with(|| Trace {
                then: previous.cloned(),
                deleted: None,
            });
            if begins && trace.deleted.is_none() {
                trace.deleted = Some(change.position);
            }
            if trace.then.is_none() && change.row.is_tombstone() {
                traces.remove(key);
            }
        }
    }

    /// The group of which this deletion is a consequence.
    fn cause(&self, selection: &KeySelection, key: &[u8], item: &KeyVersion) -> Option<usize> {
        let container = selection
            .containers_of(key)
            .find_map(|container| self.open.get(&container).copied());
        let owners: Option<Vec<usize>> = item
            .owners()
            .iter()
            .map(|owner| self.uids.get(&owner.uid))
            .collect();
        container.or(owners.and_then(|groups| groups.into_iter().max()))
    }

    /// The group of a deletion that is no consequence.
    fn join_or_begin(&mut self, change: &KeyChange<'_>, start: UndeleteHistoryStart) -> usize {
        let time_ms = change.time_ms;
        let count = self.groups.len();
        if let Some(newest) = self.groups.last_mut()
            && time_ms.abs_diff(newest.last_ms) <= QUIET_MS
        {
            if time_ms.abs_diff(newest.first_ms) <= LONGEST_MS {
                newest.until = change.position.next();
                newest.last_ms = time_ms;
                return count - 1;
            }
            newest.goes_on = true;
        }
        // Unless an earlier group reaches into the window, the moment is the beginning of this one.
        if let UndeleteHistoryStart::Window(since) = start
            && self.groups.last().is_none_or(|it| it.until <= since)
        {
            self.traces = self.entry.1.clone();
            self.younger.clear();
        }
        self.groups.push(DeletionGroup {
            began: RestoreEnd {
                until: change.position,
                time_ms: Some(time_ms),
            },
            until: change.position.next(),
            first_key: change.row.key.clone(),
            keys: 0,
            earlier: None,
            may_be_cut: false,
            goes_on: false,
            is_inferred: false,
            first_ms: time_ms,
            last_ms: time_ms,
        });
        count
    }

    fn note_younger(
        &mut self,
        change: &KeyChange<'_>,
        previous: Option<&KeyVersion>,
        start: UndeleteHistoryStart,
    ) {
        // A window has a plan only for its first group.
        if let UndeleteHistoryStart::Window(since) = start
            && let [.., earlier, _] = &self.groups[..]
            && earlier.until > since
        {
            return;
        }
        let trace = self.traces.get(&change.row.key);
        let then = trace.and_then(|trace| trace.then.as_ref());
        if then.map(|it| it.modified) != previous.map(|it| it.modified) {
            self.younger.push(change.position);
        }
    }

    fn note_inferred(&mut self, group: usize, began: RestoreEnd) {
        let earliest = self.inferred.entry(group).or_insert(began);
        if began.until < earliest.until {
            *earliest = began;
        }
    }

    /// Adds a deleted key to a group.
    fn count(&mut self, group: usize, key: &Key, item: &KeyVersion) {
        if let Some(uid) = item.uid() {
            self.uids.insert(uid.to_owned(), group);
        }
        let before = self.keys.insert(key.clone(), group);
        if before == Some(group) {
            return;
        }
        let earlier = before.map(|before| self.groups[before].began.until);
        let group = &mut self.groups[group];
        group.keys += 1;
        group.earlier = group.earlier.or(earlier);
    }
}

impl<F: Fn(KeyEvent<'_>) + Send + Sync> ChangeObserver for KeyEventObserver<F> {
    fn wants(&self, key: &[u8]) -> bool {
        self.selection.contains(key)
    }

    fn on_change(&self, change: KeyChange<'_>) {
        let mut previous = change.previous.as_ref().map(KeyVersion::of_row);
        if let Some(item) = previous.as_mut().filter(|it| it.is_encrypted()) {
            item.is_suspect = self.seen.lock().hidden.follows_change(&change);
        }
        if matches!(self.start, UndeleteHistoryStart::Moment(at) if change.position < at) {
            return;
        }
        let new = (!change.row.is_tombstone()).then(|| KeyVersion::of_row(change.row));
        let (kind, item) = match (&previous, &new) {
            (Some(old), Some(new)) if new.is_deleting() && !old.is_deleting() => {
                (ChangeKind::Deleting, new)
            }
            (Some(_), Some(new)) => (ChangeKind::Changed, new),
            (None, Some(new)) => (ChangeKind::Created, new),
            (Some(old), None) => (ChangeKind::Deleted, old),
            (None, None) => return,
        };
        if !self.selection.has(&change.row.key, item) {
            return;
        }
        self.note(&change, kind, previous.as_ref(), item);
        if change.position >= self.start.position() {
            let manager = item.value.newest_manager().filter(|_| !kind.is_deletion());
            (self.on_event)(KeyEvent {
                change: &change,
                kind,
                value: &item.bytes,
                manager,
            });
        }
    }
}
