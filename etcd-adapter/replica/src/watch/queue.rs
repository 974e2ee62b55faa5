//! The queue between the hub and one stream.
//!
//! It keeps the hub's order: the creation of a watcher comes before its events, and progress comes
//! after the events that it covers. The stream may merge the events of one watcher into one
//! response, but must not move events past any other kind of item.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use etcd_memory::{MemoryPool, PoolCharge};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{WatchEvent, WatchOptions};
use etcd_state::mvcc::{Revision, VersionId};

/// Bytes of events that one session may have queued. Beyond that its watchers fall behind.
pub const QUEUE_BYTES_MAX: usize = 4 << 20;
/// Bytes that the lists of one session's queued events may always take, however full the memory
/// budget is. That is enough for a few hundred events of one watcher.
pub const LISTS_BYTES_MIN: usize = 4 << 10;

/// What items are charged until they are sent: their lists in the memory budget, and all their
/// bytes in the limit of the session's tenant.
pub type WatchQueueCharge = [Option<PoolCharge>; 2];

/// One message for the client of a stream. Items are sent in order.
#[derive(Debug, Clone)]
pub enum WatchQueueItem {
    /// Events of one watcher.
    Events {
        watcher: i64,
        options: Arc<WatchOptions>,
        events: Vec<Arc<WatchEvent>>,
        /// If the catch-up reader read these events: the newest revision at the time of that read.
        /// `None` if the hub queued the events directly when they were published.
        caught_up: Option<Revision>,
        /// Set if the last revision in `events` is so large that it is sent in parts, and continues
        /// in the next item. Otherwise all of the watcher's events of a revision are queued at
        /// once, though they may be spread over several items, with items of other watchers between
        /// them.
        unfinished: bool,
    },
    Created {
        watcher: i64,
        revision: Revision,
    },
    /// A request for a watcher was refused.
    Refused {
        revision: Revision,
        reason: String,
    },
    Canceled {
        watcher: i64,
        revision: Revision,
    },
    /// The server ended the watcher, because the watcher needs revisions below the compact revision
    /// `compacted`.
    Compacted {
        watcher: i64,
        compacted: Revision,
    },
    /// Progress notification: one watcher has all events up to this revision.
    Progress {
        watcher: i64,
        revision: Revision,
    },
    /// Progress notification for all watchers of the stream. Sent `times` times, because the client
    /// asked for it that often.
    ProgressOfAll {
        revision: Revision,
        times: usize,
    },
}

impl WatchQueueItem {
    /// Whether this item ends in the middle of a revision, whose rest must follow.
    pub fn is_unfinished(&self) -> bool {
        matches!(
            self,
            WatchQueueItem::Events {
                unfinished: true,
                ..
            }
        )
    }
}

#[derive(Default)]
pub struct WatchQueue {
    content: Mutex<Content>,
    bytes: AtomicUsize,
    /// A copy of the bytes that the lists in `content` are charged.
    lists_bytes: AtomicUsize,
    /// The limit that this session shares with the other sessions of its tenant, if it belongs to
    /// one.
    pub tenant: OnceLock<Arc<MemoryPool>>,
    wake: Notify,
}

#[derive(Default)]
struct Content {
    items: Vec<WatchQueueItem>,
    charged: WatchQueueCharge,
    missed: bool,
    awaited: bool,
    /// The stream has taken a part of a revision whose rest was not queued yet.
    unfinished: bool,
}

/// The items and flags that a stream takes from its queue.
pub struct TakenItems {
    pub items: Vec<WatchQueueItem>,
    pub charged: WatchQueueCharge,
    /// Events for a `newest_only` watcher were dropped.
    pub missed: bool,
    /// The catch-up reader waits for space in this queue.
    pub awaited: bool,
}

impl WatchQueue {
    pub fn push(&self, item: WatchQueueItem) {
        self.content.lock().items.push(item);
    }

    /// Queues a progress notification for each watcher in `of`. If the queue ends in a series of
    /// progress notifications, and one of them is for the same watcher, raises its revision instead
    /// of adding another. So even if the client stops reading, each watcher has at most one
    /// notification between two events.
    pub fn push_progress(&self, mut of: BTreeSet<i64>, upto: Revision) {
        let items = &mut self.content.lock().items;
        let after_events = items
            .iter()
            .rposition(|item| !matches!(item, WatchQueueItem::Progress { .. }))
            .map_or(0, |last| last + 1);
        for item in &mut items[after_events..] {
            if let WatchQueueItem::Progress { watcher, revision } = item
                && of.remove(watcher)
            {
                debug_assert!(*revision <= upto, "progress never goes back");
                *revision = upto;
            }
        }
        // Count the new notifications against the queue's limit, because they can still pile up if
        // the client reads nothing: more can be added after each event.
        self.bytes
            .fetch_add(of.len() * size_of::<WatchQueueItem>(), Ordering::Relaxed);
        items.extend(of.into_iter().map(|watcher| WatchQueueItem::Progress {
            watcher,
            revision: upto,
        }));
    }

    pub fn push_all(
        &self,
        more: Vec<WatchQueueItem>,
        bytes: usize,
        more_charged: WatchQueueCharge,
    ) {
        let mut content = self.content.lock();
        let Content { items, charged, .. } = &mut *content;
        for (held, more) in charged.iter_mut().zip(more_charged) {
            match (held, more) {
                (Some(held), Some(more)) => held.absorb(more),
                (held @ None, more) => *held = more,
                (Some(_), None) => {}
            }
        }
        self.lists_bytes.store(
            charged[0].as_ref().map_or(0, PoolCharge::bytes),
            Ordering::Relaxed,
        );
        // Update the count under the lock, because `take_items` resets it to zero.
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if items.is_empty() {
            *items = more;
        } else {
            items.extend(more);
        }
    }

    /// Records that events for a `newest_only` watcher were dropped.
    pub fn record_dropped_events(&self) {
        self.content.lock().missed = true;
    }

    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The limit on [`WatchQueue::bytes`]. It is 0 while the session's tenant holds all that it
    /// may.
    pub fn bytes_max(&self) -> usize {
        self.tenant.get().map_or(QUEUE_BYTES_MAX, |tenant| {
            tenant.share().min(QUEUE_BYTES_MAX)
        })
    }

    pub fn lists_bytes(&self) -> usize {
        self.lists_bytes.load(Ordering::Relaxed)
    }

    /// Whether the catch-up reader may queue more. If not, the stream wakes the reader after it has
    /// emptied the queue.
    pub fn has_space(&self, memory: &MemoryPool) -> bool {
        let mut content = self.content.lock();
        content.awaited = self.bytes() >= self.bytes_max()
            || self.lists_bytes() >= LISTS_BYTES_MIN.max(memory.share());
        !content.awaited
    }

    pub fn wake(&self) {
        self.wake.notify_one();
    }

    pub async fn woken(&self) {
        self.wake.notified().await;
    }

    /// The oldest revision of which events are queued.
    pub fn oldest(&self) -> Option<Revision> {
        self.content
            .lock()
            .items
            .iter()
            .find_map(|item| match item {
                WatchQueueItem::Events { events, .. } => {
                    events.first().map(|event| event.row.at.main)
                }
                _ => None,
            })
    }

    /// Drops all queued events, and the progress notifications that would report them as delivered.
    /// Returns the watchers that lost events, each with the place of its first lost event. Leaves
    /// the queue unchanged while the client has only a part of a revision, because the rest of that
    /// revision must come next.
    pub fn drop_events(&self) -> BTreeMap<i64, VersionId> {
        let mut dropped = BTreeMap::new();
        let mut content = self.content.lock();
        if content.unfinished {
            return dropped;
        }
        content.items.retain(|item| match item {
            WatchQueueItem::Events {
                watcher, events, ..
            } => {
                if let Some(first) = events.first() {
                    dropped.entry(*watcher).or_insert(first.row.at);
                }
                false
            }
            WatchQueueItem::Progress { watcher, .. } => !dropped.contains_key(watcher),
            WatchQueueItem::ProgressOfAll { .. } => dropped.is_empty(),
            // This watcher has ended, so do not return it as one that lost events. Its ID may
            // belong to a new watcher by now, which must not be moved back to the old watcher's
            // place.
            WatchQueueItem::Canceled { watcher, .. }
            | WatchQueueItem::Compacted { watcher, .. } => {
                dropped.remove(watcher);
                true
            }
            WatchQueueItem::Created { .. } | WatchQueueItem::Refused { .. } => true,
        });
        content.items.shrink_to_fit();
        self.reset(&mut content);
        dropped
    }

    /// Counts the queue as empty, and returns what it was charged.
    fn reset(&self, content: &mut Content) -> WatchQueueCharge {
        self.bytes.store(0, Ordering::Relaxed);
        self.lists_bytes.store(0, Ordering::Relaxed);
        std::mem::take(&mut content.charged)
    }

    pub fn take_items(&self) -> TakenItems {
        let mut content = self.content.lock();
        let charged = self.reset(&mut content);
        let items = std::mem::take(&mut content.items);
        if let Some(last) = items.last() {
            content.unfinished = last.is_unfinished();
        }
        TakenItems {
            items,
            charged,
            missed: std::mem::take(&mut content.missed),
            awaited: std::mem::take(&mut content.awaited),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_of_queued_bytes_is_that_of_the_items() {
        const ITEMS: usize = 100_000;
        let queue = WatchQueue::default();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for _ in 0..ITEMS {
                    queue.push_all(
                        vec![WatchQueueItem::Canceled {
                            watcher: 1,
                            revision: 1,
                        }],
                        1,
                        WatchQueueCharge::default(),
                    );
                }
            });
            let mut taken = 0;
            while taken < ITEMS {
                let content = queue.content.lock();
                assert_eq!(queue.bytes(), content.items.len());
                drop(content);
                taken += queue.take_items().items.len();
            }
        });
    }
}
