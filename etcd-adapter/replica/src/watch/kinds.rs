//! What a split means for watchers.
//!
//! A watcher of a fenced kind must get neither the split's deletions, which it would take for
//! deletions of the objects, nor progress, which would say that the objects are unchanged. So each
//! put of a fence ends all watchers that overlap the kind, before any event of its batch is queued.
//! They end as compacted, because a client then lists again, and the list's error says what to do.
//! etcd's client would hide any other reason for which an open watch ends.
//!
//! A new watcher is checked under the hub's lock. So a fence is either in the state by then, or is
//! published to the hub later.

use std::collections::{BTreeMap, BTreeSet};

use etcd_state::kind::Kind;
use etcd_state::mvcc::{Revision, Row};

use super::{Hub, HubState, SyncState, WatchOptions};

/// The name and the prefix of a resource that every API server watches in the main store. It shows
/// the API servers for a kind without a watch cache, such as events.
const NAMESPACES: (&str, &str) = ("namespaces", "/registry/namespaces/");

/// The fences that these rows put, each with the last revision that does so.
pub(super) fn fences_among(rows: &[Row]) -> BTreeMap<Kind, Revision> {
    let mut fences = BTreeMap::new();
    for row in rows.iter().filter(|row| !row.is_tombstone()) {
        for kind in Kind::ALL {
            if &row.key[..] == kind.fence_key().as_bytes() {
                fences.insert(kind, row.at.main);
            }
        }
    }
    fences
}

impl Hub {
    /// The addresses of the clients that watch each kind, by the kind's name, and under
    /// `namespaces` those that watch namespaces. A name without watchers is left out. Watches of
    /// wider ranges do not count, because no API server makes them.
    pub fn kubernetes_watchers(&self) -> BTreeMap<String, Vec<String>> {
        let kinds = Kind::ALL.map(|kind| (kind.name(), kind.prefix()));
        let state = self.state.lock();
        let mut found: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
        for (key, watcher) in &state.watchers {
            let start = &watcher.options.keys.start;
            let mut resources = kinds.into_iter().chain([NAMESPACES]);
            if let Some((name, _)) = resources.find(|it| start.starts_with(it.1.as_bytes()))
                && let Some(address) = state.addresses.get(&key.session)
                && watcher.sync_state != SyncState::Ended
            {
                found.entry(name).or_default().insert(address);
            }
        }
        found
            .into_iter()
            .map(|(name, addresses)| (name.to_owned(), addresses.into_iter().cloned().collect()))
            .collect()
    }

    /// If a new watcher must end at once, returns the revision that it gets as the compact revision.
    pub(super) fn fenced_below(&self, options: &WatchOptions) -> Option<Revision> {
        if !self.view.is_split() {
            return None;
        }
        let key = &options.keys.start;
        let range_end = options.keys.range_end();
        self.view.with_state(|state| {
            let lowest = state.watchable_from(key, range_end);
            match state.check_place(key, range_end) {
                Ok(()) => (options.from < lowest).then_some(lowest),
                // The fence has come after the service checked the request.
                Err(_) => Some(state.revision() + 1),
            }
        })
    }
}

impl HubState {
    /// Ends the watchers that overlap a kind whose fence was put at `revision`.
    pub(super) fn end_fenced(&mut self, kind: Kind, revision: Revision) {
        let mut fenced = Vec::new();
        for (key, watcher) in &self.watchers {
            let keys = &watcher.options.keys;
            if watcher.sync_state != SyncState::Ended
                && kind.overlaps(&keys.start, keys.range_end())
            {
                fenced.push(*key);
            }
        }
        for key in fenced {
            self.end_compacted(key, revision + 1);
        }
    }
}
