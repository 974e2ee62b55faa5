//! Asserts the order of a watch stream's events and progress notifications, just before they are
//! queued for the client.
//!
//! A watcher gets its events in order, each of them once, and none after a progress notification
//! that covers it. A client that reconnects continues after the last revision that it was sent, so
//! it would skip an event that came late. These assertions therefore stay on in releases. They check
//! only the order in which the hub and the stream hand out items, which no request can change.

use std::collections::BTreeMap;

use etcd_state::mvcc::{Revision, VersionId};
use journal_client::assert_promise;

/// The place up to which each watcher of a stream was served.
///
/// It follows the responses and not the requests, because a client may reuse the id of a watcher
/// whose last events are still queued.
#[derive(Default)]
pub struct WatchOrderCheck {
    /// The place is `None` until the watcher's first event or notification.
    served: BTreeMap<i64, Option<VersionId>>,
}

impl WatchOrderCheck {
    pub fn on_created(&mut self, watcher: i64) {
        let earlier = self.served.insert(watcher, None);
        debug_assert!(earlier.is_none(), "two watchers of a stream have one id");
    }

    pub fn on_ended(&mut self, watcher: i64) {
        self.served.remove(&watcher);
    }

    pub fn on_events(&mut self, watcher: i64, places: impl IntoIterator<Item = VersionId>) {
        let served = self.of(watcher);
        for at in places {
            assert_promise!(
                *served < Some(at),
                "an event is repeated or late: {at:?} after {served:?}"
            );
            *served = Some(at);
        }
    }

    pub fn on_progress(&mut self, watcher: i64, revision: Revision) {
        advance(self.of(watcher), revision);
    }

    pub fn on_progress_of_all(&mut self, revision: Revision) {
        for served in self.served.values_mut() {
            advance(served, revision);
        }
    }

    fn of(&mut self, watcher: i64) -> &mut Option<VersionId> {
        debug_assert!(
            self.served.contains_key(&watcher),
            "a watcher is served before its creation or after its end"
        );
        self.served.entry(watcher).or_default()
    }
}

fn advance(served: &mut Option<VersionId>, revision: Revision) {
    let end = Some(VersionId::end_of(revision));
    assert_promise!(
        *served <= end,
        "progress goes back: {revision} after {served:?}"
    );
    *served = end;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn served_up_to(revision: Revision) -> WatchOrderCheck {
        let mut order = WatchOrderCheck::default();
        order.on_created(1);
        order.on_events(1, [VersionId::start_of(revision)]);
        order
    }

    #[test]
    #[should_panic(expected = "an event is repeated or late")]
    fn no_event_follows_the_progress_that_covers_it() {
        let mut order = served_up_to(5);
        order.on_progress_of_all(6);
        order.on_events(1, [VersionId::start_of(6)]);
    }

    #[test]
    #[should_panic(expected = "progress goes back")]
    fn no_progress_is_older_than_the_last_event() {
        served_up_to(5).on_progress(1, 4);
    }

    #[test]
    fn a_reused_id_may_begin_in_the_past() {
        let mut order = served_up_to(5);
        order.on_ended(1);
        order.on_created(1);
        order.on_events(1, [VersionId::start_of(2)]);
    }
}
