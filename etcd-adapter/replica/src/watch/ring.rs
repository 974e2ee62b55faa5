//! Recent events, kept for watchers that are a little behind.

use std::collections::VecDeque;
use std::sync::Arc;

use super::WatchEvent;
use etcd_state::mvcc::{Revision, VersionId};

#[derive(Debug)]
pub struct EventRing {
    events: VecDeque<Arc<WatchEvent>>,
    /// The sum of [`WatchEvent::size`] over all events.
    bytes: usize,
    /// The limit on `bytes`.
    bytes_max: usize,
    /// The ring has all events of this revision and of all later revisions.
    from: Revision,
}

impl EventRing {
    /// An empty ring, to which events from this revision on are added.
    pub fn new(from: Revision, bytes_max: usize) -> EventRing {
        EventRing {
            events: VecDeque::new(),
            bytes: 0,
            bytes_max,
            from,
        }
    }

    /// Drops all events. The ring then collects the events from revision `from` on.
    pub fn restart(&mut self, from: Revision) {
        debug_assert!(from >= self.from, "dropped events do not return");
        *self = EventRing::new(from, self.bytes_max);
    }

    pub fn from(&self) -> Revision {
        self.from
    }

    /// Adds the newest event.
    pub fn push(&mut self, event: Arc<WatchEvent>) {
        debug_assert!(self.events.back().is_none_or(|it| it.row.at < event.row.at));
        let bytes = event.size();
        self.events.push_back(event);
        self.grow(bytes);
    }

    /// Adds `bytes` to the size of the ring, and drops the oldest events while the size is above
    /// the limit.
    pub fn grow(&mut self, bytes: usize) {
        self.bytes += bytes;
        while self.bytes > self.bytes_max {
            let Some(oldest) = self.events.pop_front() else {
                break;
            };
            self.bytes -= oldest.size();
            // The revision of the dropped event is now incomplete, so the ring is complete only
            // from the next one.
            self.from = oldest.row.at.main + 1;
        }
    }

    /// The events from this place on. They are complete if the place is in revision
    /// [`EventRing::from`] or later.
    pub fn since(&self, from: VersionId) -> impl Iterator<Item = &Arc<WatchEvent>> {
        let first = self.events.partition_point(|event| event.row.at < from);
        self.events.range(first..)
    }

    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.events.len()
    }
}
