//! The watchers of one stream.

use std::sync::Arc;

use etcd_memory::MemoryPool;
use parking_lot::MutexGuard;

use super::queue::{TakenItems, WatchQueue, WatchQueueCharge, WatchQueueItem};
use super::{HubState, WatchHub, WatchOptions, Watcher, WatcherKey, WatcherSyncState};
use etcd_state::mvcc::VersionId;

/// A dropped session removes its watchers in groups of this size. It releases the hub's lock after
/// each group, so that apply can publish events in between.
const ENDED_AT_ONCE: usize = 256;

/// The result of a request to watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CreateResult {
    Watcher(i64),
    /// The stream has a watcher of this id.
    Duplicate,
}

/// One stream, as the hub knows it. Dropping it ends its watchers.
pub struct WatchSession {
    hub: WatchHub,
    number: u64,
    queue: Arc<WatchQueue>,
    next_id: i64,
}

impl WatchSession {
    pub fn open(hub: &WatchHub) -> WatchSession {
        let queue = Arc::new(WatchQueue::default());
        let mut state = hub.state.lock();
        let number = state.next_session;
        state.next_session += 1;
        state.sessions.insert(number, queue.clone());
        drop(state);
        WatchSession {
            hub: hub.clone(),
            number,
            queue,
            next_id: 0,
        }
    }

    /// Names the session's user, so that a user gets no more of the catch-up reader by opening more
    /// sessions.
    pub fn set_user(&self, user: String) {
        if !user.is_empty() {
            self.hub.state.lock().users.insert(self.number, user);
        }
    }

    /// Names the address of the session's client, for [`WatchHub::kubernetes_watchers`].
    pub fn set_address(&self, address: &str) {
        let mut state = self.hub.state.lock();
        state.addresses.insert(self.number, address.to_owned());
    }

    /// Charges the session's events to this pool from now on. Its watchers fall behind while the
    /// pool is full.
    pub fn set_tenant(&self, events: Arc<MemoryPool>) {
        let _ = self.queue.tenant.set(events);
    }

    fn key(&self, id: i64) -> WatcherKey {
        WatcherKey {
            session: self.number,
            id,
        }
    }

    /// Creates a watcher. If `options.from` is 0, the watcher begins after the newest revision that
    /// clients can read. This holds even if the hub has not yet queued that revision's events. If
    /// `id` is 0, the session chooses an ID.
    pub fn create(&mut self, id: i64, mut options: WatchOptions) -> CreateResult {
        let mut state = self.hub.state.lock();
        let session = self.number;
        let is_taken = |id| state.watchers.contains_key(&WatcherKey { session, id });
        let id = match id {
            0 => {
                while is_taken(self.next_id) {
                    self.next_id += 1;
                }
                let id = self.next_id;
                self.next_id += 1;
                id
            }
            id if is_taken(id) => return CreateResult::Duplicate,
            id => id,
        };
        let revision = state.revision.max(self.hub.view.revision());
        options.compacted = self.hub.view.compact_revision();
        let mut progress_from = options.from;
        if options.from == 0 {
            options.from = revision + 1;
            progress_from = revision;
        }
        let from = VersionId::start_of(options.from);
        let sync_state = if from.main > state.revision {
            WatcherSyncState::Synced
        } else {
            WatcherSyncState::Behind(from)
        };
        state.answer(
            self.number,
            WatchQueueItem::Created {
                watcher: id,
                revision,
            },
        );
        state.insert(
            self.key(id),
            Watcher {
                options: Arc::new(options),
                sync_state,
                handed: 0,
                progress_from,
            },
        );
        CreateResult::Watcher(id)
    }

    /// Refuses a request for a watcher. The refusal is queued, so that answers keep the order of
    /// their requests.
    pub fn refuse(&self, reason: impl Into<String>) {
        let mut state = self.hub.state.lock();
        let revision = state.revision;
        state.answer(
            self.number,
            WatchQueueItem::Refused {
                revision,
                reason: reason.into(),
            },
        );
    }

    /// Ends a watch. The confirmation follows the events that are already queued for the watch.
    /// Returns false if there is no watch of this ID.
    pub fn cancel(&self, id: i64) -> bool {
        let mut state = self.hub.state.lock();
        let revision = state.revision;
        let removed = state.remove(self.key(id));
        if removed {
            state.end(
                self.key(id),
                WatchQueueItem::Canceled {
                    watcher: id,
                    revision,
                },
            );
        }
        removed
    }

    /// Queues progress for the whole stream, to be sent `times` times. Does so only if every
    /// watcher of the stream is up to date.
    pub fn progress_of_all(&self, times: usize) {
        let mut state = self.hub.state.lock();
        let revision = state.revision;
        let live = self
            .own(&state)
            .filter(|(_, watcher)| watcher.sync_state != WatcherSyncState::Ended);
        let (keys, up_to_date): (Vec<_>, Vec<_>) = live
            .map(|(key, watcher)| (*key, watcher.may_report_progress(revision)))
            .unzip();
        if !keys.is_empty() && up_to_date.into_iter().all(|one| one) {
            for key in keys {
                state
                    .watchers
                    .entry(key)
                    .and_modify(|watcher| watcher.handed = revision);
            }
            self.queue
                .push(WatchQueueItem::ProgressOfAll { revision, times });
        }
        drop(state);
        self.queue.wake();
    }

    /// Queues a progress notification for each of these watchers that is up to date.
    pub fn progress_of(&self, ids: impl IntoIterator<Item = i64>) {
        self.hub
            .state
            .lock()
            .push_progress(self.number, ids.into_iter());
        self.queue.wake();
    }

    /// Waits until there may be something to take.
    pub async fn woken(&self) {
        self.queue.woken().await;
    }

    /// Makes [`WatchSession::woken`] return once more.
    pub fn wake(&self) {
        self.queue.wake();
    }

    /// Takes the queued items.
    pub fn take_items(&self) -> Vec<WatchQueueItem> {
        self.take_newest().0
    }

    /// Takes the queued items. Also returns whether events for a `newest_only` watcher were
    /// dropped.
    pub fn take_newest(&self) -> (Vec<WatchQueueItem>, bool) {
        let TakenItems { items, missed, .. } = self.take_all();
        (items, missed)
    }

    /// Takes the queued items, with their charge. The caller must keep the charge until it has sent
    /// them.
    pub fn take_charged(&self) -> (Vec<WatchQueueItem>, WatchQueueCharge) {
        let TakenItems { items, charged, .. } = self.take_all();
        (items, charged)
    }

    fn take_all(&self) -> TakenItems {
        let taken = self.queue.take_items();
        if taken.awaited {
            self.hub.reader.notify_one();
        }
        taken
    }

    fn own<'a>(
        &self,
        state: &'a HubState,
    ) -> impl Iterator<Item = (&'a WatcherKey, &'a Watcher)> + use<'a> {
        state
            .watchers
            .range(self.key(i64::MIN)..=self.key(i64::MAX))
    }
}

impl Drop for WatchSession {
    fn drop(&mut self) {
        loop {
            let mut state = self.hub.state.lock();
            let keys: Vec<_> = self
                .own(&state)
                .take(ENDED_AT_ONCE)
                .map(|(key, _)| *key)
                .collect();
            if keys.is_empty() {
                // Remove the session only after its watchers, because the hub expects the session
                // of every watcher to exist.
                state.sessions.remove(&self.number);
                state.unfinished.remove(&self.number);
                state.users.remove(&self.number);
                state.addresses.remove(&self.number);
                return;
            }
            for key in keys {
                state.remove(key);
            }
            MutexGuard::unlock_fair(state);
        }
    }
}
