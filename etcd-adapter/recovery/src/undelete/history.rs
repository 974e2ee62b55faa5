//! The changes of a selection, and the moment before its newest deletions.
//!
//! A deletion *begins* when an object gets a deletion time, or when a key disappears without one.
//! Deletions belong together until one of two things happens: none follows for `QUIET_MS` while no
//! namespace or definition is being deleted, or a deleted object comes back. Keys that an undelete
//! always skips do not count.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use etcd_replica::env::{Change, Env, Observer};
use etcd_state::mvcc::Key;
use parking_lot::Mutex;
use proto::Position;

use super::keys::{Item, Selection};
use super::source::{Source, Window};
use crate::archive::moment::End;
use crate::transfer::Content;

/// The longest pause between deletions that belong together, in milliseconds. A tool that prunes
/// pauses for seconds, and routine deletions, such as those of a CronJob's Jobs, are at least a
/// minute apart.
const QUIET_MS: u64 = 30_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Created,
    Changed,
    /// The object got a deletion time.
    Deleting,
    Deleted,
}

/// One change of a selected key.
pub struct Event<'a> {
    pub change: &'a Change<'a>,
    pub kind: Kind,
    /// The new value, or the last value of a deleted key.
    pub value: &'a Bytes,
    /// The field manager that made the change. A deletion shows none, because Kubernetes records
    /// none for it.
    pub manager: Option<&'a str>,
}

/// The newest deletions in a selection.
pub struct Deletions {
    /// The moment just before they began, with the time of the first one.
    pub began: End,
    /// How many of the deleted keys were created or changed after that moment.
    pub younger: usize,
    /// Whether they began so soon after the start of the replay that earlier ones may belong to
    /// them.
    pub may_be_cut: bool,
    /// The position and the time of the last one.
    last: (Position, u64),
    /// The namespaces and definitions that are still being deleted.
    open: BTreeSet<Key>,
    is_undone: bool,
    /// For each key that has changed since they began, its version at that moment.
    pub(super) before: BTreeMap<Key, Option<Item>>,
}

pub(super) struct History<F> {
    selection: Selection,
    since: Position,
    on_event: F,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    newest: Option<Deletions>,
    /// The current entry, with the versions that it has replaced so far. A moment lies between two
    /// entries.
    entry: (Position, BTreeMap<Key, Option<Item>>),
}

/// Replays a window, and passes each change of the selection to `on_event`. Returns the state at
/// the source's end, and the newest deletions if any of them is in the window.
pub async fn replay(
    source: &Source,
    window: Window,
    selection: &Selection,
    env: &Env,
    on_event: impl Fn(Event<'_>) + Send + Sync + 'static,
) -> anyhow::Result<(Content, Option<Deletions>)> {
    let history = Arc::new(History::new(
        selection.clone(),
        window.start.until,
        on_event,
    ));
    let content = source
        .replay_window(
            window,
            &Env {
                observer: Some(history.clone()),
                ..env.clone()
            },
        )
        .await?;
    let is_early = |began: End| {
        window
            .base_ms
            .zip(began.time_ms)
            .is_some_and(|(base, at)| at < base + QUIET_MS)
    };
    Ok((
        content,
        history.newest().map(|it| Deletions {
            may_be_cut: is_early(it.began),
            ..it
        }),
    ))
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Kind::Created => "created",
            Kind::Changed => "changed",
            Kind::Deleting => "deleting",
            Kind::Deleted => "deleted",
        }
    }

    pub fn is_deletion(self) -> bool {
        matches!(self, Kind::Deleting | Kind::Deleted)
    }
}

impl<F: Fn(Event<'_>)> History<F> {
    pub fn new(selection: Selection, since: Position, on_event: F) -> History<F> {
        History {
            selection,
            since,
            on_event,
            seen: Mutex::default(),
        }
    }

    pub fn newest(&self) -> Option<Deletions> {
        self.seen
            .lock()
            .newest
            .take()
            .filter(|deletions| deletions.last.0 >= self.since)
    }

    /// Updates the newest deletions. `item` is the new version, or the last one of a deleted key.
    fn note(&self, change: &Change<'_>, kind: Kind, previous: Option<&Item>, item: &Item) {
        let key = &change.row.key;
        let position = change.position;
        let time_ms = change.time_ms;
        let Seen { newest, entry } = &mut *self.seen.lock();
        if entry.0 != position {
            *entry = (position, BTreeMap::new());
        }
        entry
            .1
            .entry(key.clone())
            .or_insert_with(|| previous.cloned());
        let counts = kind.is_deletion() && self.selection.transient_kind(key, item).is_none();
        let begins = counts && !previous.is_some_and(Item::is_deleting);
        let is_over = |it: &Deletions| {
            it.is_undone || it.open.is_empty() && time_ms.abs_diff(it.last.1) > QUIET_MS
        };
        if newest.as_ref().map_or(counts, |it| begins && is_over(it)) {
            let began = End {
                until: position,
                time_ms: Some(time_ms),
            };
            let last = (position, time_ms);
            let open = BTreeSet::new();
            let before = entry.1.clone();
            *newest = Some(Deletions {
                began,
                younger: 0,
                may_be_cut: false,
                last,
                open,
                is_undone: false,
                before,
            });
        }
        let Some(newest) = newest else { return };
        let before = newest
            .before
            .entry(key.clone())
            .or_insert_with(|| previous.cloned());
        newest.is_undone |=
            kind == Kind::Created && before.as_ref().is_some_and(|it| it.is_same_object(item));
        // The end of an older deletion must not prolong these.
        if counts
            && (position == newest.began.until || !before.as_ref().is_some_and(Item::is_deleting))
        {
            newest.last = (position, time_ms);
            // While a namespace is deleted, its controllers keep changing the objects that are
            // left.
            let is_changed = |then: &Item| {
                newest.open.is_empty() && Some(then.modified) != previous.map(|it| it.modified)
            };
            newest.younger += usize::from(begins && before.as_ref().is_none_or(is_changed));
        }
        if kind == Kind::Deleting && self.selection.is_container(key) {
            newest.open.insert(key.clone());
        } else if kind == Kind::Deleted {
            newest.open.remove(key);
        }
    }
}

impl<F: Fn(Event<'_>) + Send + Sync> Observer for History<F> {
    fn wants(&self, key: &[u8]) -> bool {
        self.selection.contains(key)
    }

    fn on_change(&self, change: Change<'_>) {
        let previous = change.previous.as_ref().map(Item::of_row);
        let new = (!change.row.is_tombstone()).then(|| Item::of_row(change.row));
        let (kind, item) = match (&previous, &new) {
            (Some(old), Some(new)) if new.is_deleting() && !old.is_deleting() => {
                (Kind::Deleting, new)
            }
            (Some(_), Some(new)) => (Kind::Changed, new),
            (None, Some(new)) => (Kind::Created, new),
            (Some(old), None) => (Kind::Deleted, old),
            (None, None) => return,
        };
        if !self.selection.has(&change.row.key, item) {
            return;
        }
        self.note(&change, kind, previous.as_ref(), item);
        if change.position >= self.since {
            let manager = item.value.newest_manager().filter(|_| !kind.is_deletion());
            (self.on_event)(Event {
                change: &change,
                kind,
                value: &item.bytes,
                manager,
            });
        }
    }
}
