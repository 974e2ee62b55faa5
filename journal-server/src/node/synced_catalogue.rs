//! The catalogue as a power cut would leave it on this node.
//!
//! A node applies a catalogue entry once a majority has synced it, and that majority need not
//! include this node. So after a power cut, the node's catalogue can be older than the one that it
//! has acted on. **Nothing that cannot be undone may follow from an entry before this node has
//! synced it.** Otherwise the node could find a group listed whose log it has deleted, and found
//! that group again with no memory of its votes.
//!
//! A barrier is enough to make an applied state last. The state's version is queued in the same
//! step in which it is published, and its frame carries the commit hint, up to which a start
//! applies the log before the node looks at the catalogue.

use std::sync::Arc;

use journal_client::assert_promise;
use tokio::sync::watch;

use crate::journal::{RaftGroup, SharedGroupResources};
use crate::state::{Catalogue, GroupState};

/// A state of the catalogue that no restart of this node takes back. Cheap to clone.
#[derive(Clone)]
pub struct SyncedCatalogue {
    /// The state reflects at least the entries below this position.
    applied: u64,
    state: Arc<GroupState>,
}

impl SyncedCatalogue {
    pub fn catalogue(&self) -> &Catalogue {
        match self.state.as_ref() {
            GroupState::Catalogue(catalogue) => catalogue,
            GroupState::Journal(_) => unreachable!("`system` was opened as a catalogue"),
        }
    }

    /// Whether the journal was deleted. A journal's id is the position of the entry that created it, so
    /// a missing one with a higher id may be new instead.
    pub fn has_deleted(&self, id: u64) -> bool {
        (1..self.applied).contains(&id) && !self.catalogue().journals.contains_key(&id)
    }
}

/// Follows the syncs of the catalogue's log.
pub struct CatalogueDiskSyncTracker {
    shared: Arc<SharedGroupResources>,
    system: Arc<RaftGroup>,
    synced: Arc<watch::Sender<SyncedCatalogue>>,
}

impl CatalogueDiskSyncTracker {
    pub fn new(
        shared: Arc<SharedGroupResources>,
        system: Arc<RaftGroup>,
    ) -> CatalogueDiskSyncTracker {
        let empty = SyncedCatalogue {
            applied: 0,
            state: Arc::new(GroupState::Catalogue(Catalogue::default())),
        };
        CatalogueDiskSyncTracker {
            shared,
            system,
            synced: Arc::new(watch::Sender::new(empty)),
        }
    }

    /// The newest state that is known to be synced.
    pub fn latest(&self) -> SyncedCatalogue {
        self.synced.borrow().clone()
    }

    /// Makes the applied state the latest one as soon as it is synced, and lets the node recheck its
    /// groups then. Does not wait.
    pub fn request(&self) {
        // Read `applied` before the state, so that the state reflects every entry below it.
        let applied = self.system.progress().applied;
        let state = self.system.replica().state();
        let latest = self.latest();
        if applied == latest.applied && Arc::ptr_eq(&state, &latest.state) {
            return;
        }
        let synced = self.synced.clone();
        let shared = self.shared.clone();
        let publish = move || {
            let before = synced.send_replace(SyncedCatalogue { applied, state });
            assert_promise!(before.applied <= applied, "the synced catalogue went back");
            shared.recheck_groups.notify_one();
        };
        if crate::raft::is_planted!(CatalogueUnsynced) {
            return publish();
        }
        let on_sync = move |result: std::io::Result<()>| {
            if result.is_ok() {
                publish();
            }
        };
        self.system.replica().log().after_durable(Box::new(on_sync));
    }

    /// Waits until the entries below `tail`, which this node must have applied, are synced.
    pub async fn up_to(&self, tail: u64) -> SyncedCatalogue {
        self.request();
        let mut synced = self.synced.subscribe();
        let reached = synced.wait_for(|it| it.applied >= tail).await;
        reached.expect("`self` owns the sender").clone()
    }
}
