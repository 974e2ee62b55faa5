//! Finds the API servers among the watchers.

use std::collections::{BTreeMap, BTreeSet};

use etcd_state::kind::ObjectKind;

use super::{WatchHub, WatcherSyncState};

/// The name and the prefix of a resource that every API server watches in the main store. It shows
/// the API servers for a kind without a watch cache, such as events.
const NAMESPACES: (&str, &str) = ("namespaces", "/registry/namespaces/");

impl WatchHub {
    /// The addresses of the clients that watch each kind, by the kind's name, and under
    /// `namespaces` those that watch namespaces. A name without watchers is left out. Watches of
    /// wider ranges do not count, because no API server makes them.
    pub fn kubernetes_watchers(&self) -> BTreeMap<String, Vec<String>> {
        let kinds = ObjectKind::ALL.map(|kind| (kind.name(), kind.prefix()));
        let state = self.state.lock();
        let mut found: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
        for (key, watcher) in &state.watchers {
            let start = &watcher.options.keys.start;
            let mut resources = kinds.into_iter().chain([NAMESPACES]);
            if let Some((name, _)) = resources.find(|it| start.starts_with(it.1.as_bytes()))
                && let Some(address) = state.addresses.get(&key.session)
                && watcher.sync_state != WatcherSyncState::Ended
            {
                found.entry(name).or_default().insert(address);
            }
        }
        found
            .into_iter()
            .map(|(name, addresses)| (name.to_owned(), addresses.into_iter().cloned().collect()))
            .collect()
    }
}
