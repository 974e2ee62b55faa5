//! Collects events for the sessions' queues, and limits the memory and the work of that fan-out.
//!
//! An event exists once, but each watcher that gets it needs a place in a list. So a small delete
//! costs its keys times its watchers, while apply waits. Therefore each place is charged before the
//! watcher gets the event, and the work of one batch is counted. A watcher that meets a limit falls
//! behind. If that happens within a revision, the watcher's staged events of that revision are
//! taken back, so that the catch-up reader delivers the revision as a whole.

use std::collections::BTreeMap;
use std::sync::Arc;

use etcd_memory::{MemoryPool, PoolCharge};

use super::queue::{LISTS_BYTES_MIN, WatchQueue, WatchQueueItem};
use super::{WatchEvent, Watcher, WatcherKey};
use etcd_state::mvcc::Revision;

/// Bytes that an event takes in the list of one watcher: a pointer, in a vector that may be half
/// empty.
pub const PLACE_BYTES: usize = 2 * size_of::<Arc<WatchEvent>>();
/// Bytes that an item takes beside its places: itself, in such a vector, and the allocation of its
/// list.
pub const ITEM_BYTES: usize = 2 * size_of::<WatchQueueItem>() + 32;
/// A *visit* is one event at one watcher of its key, whether or not the watcher wants the event.
/// One batch makes this many visits without a further condition. They take some tens of
/// milliseconds.
const VISITS_MAX: usize = 128 << 10;
/// Visits that each session gets after that, so that quiet sessions do not fall behind because of
/// the busy ones.
const LATE_VISITS_MAX: usize = 16;
/// A watcher that has one event of a revision gets the rest up to this many times the limit of its
/// queue, so that ordinary revisions need not be taken back.
const BEGUN_REVISION_FACTOR: usize = 4;

/// What one batch of apply, or one round of the catch-up reader, will queue.
pub struct EventStaging {
    pub sessions: BTreeMap<u64, StagedEvents>,
    /// The `newest_only` watchers that have lost an event. They are not visited for the rest of the
    /// batch.
    pub paused: Vec<WatcherKey>,
    /// Bytes of the memory budget that neither were used at the beginning, nor are needed for the
    /// staged lists.
    free: usize,
    visits: usize,
}

/// Events that enter the queue of one session together, so that no revision is ever split.
#[derive(Default)]
pub struct StagedEvents {
    pub items: Vec<WatchQueueItem>,
    /// A part of a large revision. It is queued after `items`, because the next part must follow it
    /// directly.
    pub last: Option<WatchQueueItem>,
    /// For each watcher that fell behind within a revision, that revision.
    pub taken_back: BTreeMap<i64, Revision>,
    /// The sizes of the events, counted once for each watcher.
    bytes: usize,
    lists_bytes: usize,
    of_tenant: Option<PoolCharge>,
    late_visits: usize,
}

impl EventStaging {
    pub fn new(memory: &MemoryPool) -> EventStaging {
        let free = memory.bytes_max().saturating_sub(memory.held());
        EventStaging {
            sessions: BTreeMap::new(),
            paused: Vec::new(),
            free,
            visits: 0,
        }
    }

    /// The session's staged events. The session will be woken, even if there are none.
    pub fn of(&mut self, session: u64) -> &mut StagedEvents {
        self.sessions.entry(session).or_default()
    }

    /// Counts a visit. Returns false if the watcher must fall behind, because the batch has taken
    /// too much work.
    pub fn visit(&mut self, session: u64) -> bool {
        self.visits += 1;
        if self.visits <= VISITS_MAX {
            return true;
        }
        let staged = self.of(session);
        staged.late_visits += 1;
        staged.late_visits <= LATE_VISITS_MAX
    }

    /// Charges a live event and stages it. Returns false if the session has no memory for it.
    pub fn add(
        &mut self,
        key: WatcherKey,
        watcher: &Watcher,
        queue: &WatchQueue,
        event: &Arc<WatchEvent>,
    ) -> bool {
        let staged = self.sessions.entry(key.session).or_default();
        let factor = if watcher.handed == event.row.at.main {
            BEGUN_REVISION_FACTOR
        } else {
            1
        };
        // The lists of a session get a fair share, as in `MemoryPool::share`.
        if staged.bytes + queue.bytes() >= factor * queue.bytes_max()
            || staged.lists_bytes + queue.lists_bytes() >= LISTS_BYTES_MIN.max(self.free / 4)
        {
            return false;
        }
        let joins = matches!(staged.items.last(), Some(WatchQueueItem::Events { watcher: last, .. }) if *last == key.id);
        let lists_bytes = if joins {
            PLACE_BYTES
        } else {
            ITEM_BYTES + PLACE_BYTES
        };
        self.free = self.free.saturating_sub(lists_bytes);
        staged.charge(queue, event.size(), lists_bytes);
        match staged.items.last_mut() {
            Some(WatchQueueItem::Events { events, .. }) if joins => events.push(event.clone()),
            _ => staged.items.push(WatchQueueItem::Events {
                watcher: key.id,
                options: watcher.options.clone(),
                events: vec![event.clone()],
                caught_up: None,
                unfinished: false,
            }),
        }
        true
    }
}

impl StagedEvents {
    /// Counts `bytes` of events, and `lists_bytes` for their places and items. A tenant is charged
    /// at once, because its other sessions share the limit.
    pub fn charge(&mut self, queue: &WatchQueue, bytes: usize, lists_bytes: usize) {
        self.bytes += bytes;
        self.lists_bytes += lists_bytes;
        if let Some(tenant) = queue.tenant.get() {
            self.of_tenant
                .get_or_insert_with(|| tenant.count(0))
                .add(bytes + lists_bytes);
        }
    }

    /// Charges the lists to the memory budget, and puts the items into the queue.
    pub fn push_to(mut self, queue: &WatchQueue, memory: &Arc<MemoryPool>) {
        if !self.taken_back.is_empty() {
            self.items.retain_mut(|item| {
                let WatchQueueItem::Events {
                    watcher, events, ..
                } = item
                else {
                    return true;
                };
                if let Some(revision) = self.taken_back.get(watcher) {
                    events.retain(|event| event.row.at.main < *revision);
                }
                !events.is_empty()
            });
        }
        debug_assert!(
            !self.items.iter().any(WatchQueueItem::is_unfinished),
            "a part of a revision is queued last"
        );
        self.items.extend(self.last);
        queue.push_all(
            self.items,
            self.bytes,
            [Some(memory.count(self.lists_bytes)), self.of_tenant],
        );
    }
}
