//! Watches: delivers applied events to the watchers of their keys (fan-out with flow control).
//!
//! The applier publishes each batch to the [`WatchHub`], which queues every event for the sessions
//! whose watchers want it. A session is one watch stream of a client. The queue of each session is
//! bounded, and so is the memory of all queues (backpressure). A watcher whose session does not
//! keep up falls behind, and so does one that begins in the past. The catch-up reader
//! ([`CatchUpReader`]) reads the missed events for all such watchers together. No slow client holds
//! up apply. A revision with very many changes is not queued at all: every watcher of its keys
//! falls behind. `staging.rs` limits what many watchers can make of one event.
//!
//! These must never happen: a watch gets an event twice or not at all, a revision is split over two
//! responses, progress is reported before the events that it covers, or progress goes back.

mod behind;
mod catch_up;
mod event;
mod intervals;
mod kinds;
mod past;
mod queue;
mod ring;
mod rotation;
mod session;
mod staging;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use etcd_memory::MemoryPool;
use journal_client::assert_promise;
use parking_lot::Mutex;
use tokio::sync::Notify;

use behind::WatchersBehind;
pub use catch_up::CatchUpReader;
pub use event::{WatchEvent, WatchResponseFrame};
use intervals::IntervalMap;
pub use intervals::WatchedKeys;
use queue::WatchQueue;
pub use queue::WatchQueueItem;
use ring::EventRing;
pub use session::{CreateResult, WatchSession};
use staging::EventStaging;

use crate::view::{ReadError, ReadView};
use etcd_state::mvcc::{Key, Revision, Row, VersionId};

/// The ring keeps at most this many bytes of recent events, for watchers that are a little behind.
/// It also keeps at most a quarter of the memory budget of watches. These events may come to use
/// half of the budget, because an event doubles in size once it is encoded.
const RING_BYTES_MAX: usize = 16 << 20;

/// Maximum number of changes in a revision that is queued for watchers directly. The catch-up
/// reader reads a larger revision from the store, because apply would otherwise have to hold all of
/// its events in memory at once.
const REVISION_ROWS_MAX: usize = 4096;
/// The same limit in bytes: the approximate size of the revision's changes, including their
/// previous versions.
const REVISION_BYTES_MAX: usize = 4 << 20;
/// A revision with at most this many changes is queued whatever its size in bytes.
const FEW_ROWS: usize = 16;

/// Names a watcher among all sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatcherKey {
    session: u64,
    id: i64,
}

/// The options of a watch request.
#[derive(Debug, Clone)]
pub struct WatchOptions {
    pub keys: WatchedKeys,
    /// The first revision that the watcher wants.
    pub from: Revision,
    pub no_put: bool,
    pub no_delete: bool,
    pub prev_kv: bool,
    /// The compact revision when the watcher was created. Events up to this revision are sent
    /// without their previous versions, because those are compacted, even if they are still in
    /// memory or in the store.
    pub compacted: Revision,
    pub progress: bool,
    pub fragment: bool,
    /// If set, the watcher never falls behind. Events that cannot be queued for it are dropped, and
    /// its session reports the loss, so that the session's owner can read the current state
    /// instead.
    pub newest_only: bool,
}

impl WatchOptions {
    /// All events from now on, without options.
    pub fn plain(keys: WatchedKeys) -> WatchOptions {
        WatchOptions {
            keys,
            from: 0,
            no_put: false,
            no_delete: false,
            prev_kv: false,
            compacted: 0,
            progress: false,
            fragment: false,
            newest_only: false,
        }
    }

    pub fn wants(&self, row: &Row) -> bool {
        row.at.main >= self.from
            && !(if row.is_tombstone() {
                self.no_delete
            } else {
                self.no_put
            })
    }

    /// Whether the watcher's events of this revision should include the previous version of their
    /// key.
    pub fn wants_prev(&self, revision: Revision) -> bool {
        self.prev_kv && revision > self.compacted
    }
}

/// Whether a watcher is up to date.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WatcherSyncState {
    /// The watcher gets every event when the event is published.
    Synced,
    /// The watcher has all events before this place, and gets the rest from the catch-up reader.
    Behind(VersionId),
    /// A compaction ended the watcher. Its ID stays taken until the client cancels the
    /// watcher.
    Ended,
}

#[derive(Debug)]
struct Watcher {
    options: Arc<WatchOptions>,
    sync_state: WatcherSyncState,
    /// The revision of the last event or progress notification that was queued for the watcher.
    handed: Revision,
    /// Lowest revision that a progress notification to the watcher may name. This is the requested
    /// start revision. If the request had none, it is the newest revision at the time of the
    /// watcher's creation.
    progress_from: Revision,
}

impl Watcher {
    /// Whether the watcher may get a progress notification for this revision.
    fn may_report_progress(&self, revision: Revision) -> bool {
        self.sync_state == WatcherSyncState::Synced && self.progress_from <= revision
    }
}

/// All watchers of this adapter. Cheap to clone.
#[derive(Clone)]
pub struct WatchHub {
    view: ReadView,
    state: Arc<Mutex<HubState>>,
    /// Notified when the catch-up reader may have something to do.
    reader: Arc<Notify>,
}

struct HubState {
    /// The memory budget that all events share, whether they are in a session's queue or in the
    /// ring.
    memory: Arc<MemoryPool>,
    /// All events up to this revision have been handed out: queued for the synced watchers that
    /// want them.
    revision: Revision,
    watchers: BTreeMap<WatcherKey, Watcher>,
    synced: IntervalMap<WatcherKey>,
    behind: WatchersBehind,
    reader: Arc<Notify>,
    sessions: BTreeMap<u64, Arc<WatchQueue>>,
    /// The user of each session that has one. The catch-up reader serves users in turn.
    users: BTreeMap<u64, String>,
    /// The client's address for each session that is a watch stream.
    addresses: BTreeMap<u64, String>,
    next_session: u64,
    /// Sessions to which a revision is handed in parts, because it is too large for one item.
    unfinished: BTreeMap<u64, UnfinishedRevision>,
    ring: EventRing,
    /// The watchers that asked for progress notifications, by their key range. [`WatchHub::prompt`]
    /// looks them up here.
    prompted: BTreeMap<WatchedKeys, BTreeSet<WatcherKey>>,
    /// Deferred progress notifications. Each item is a key range and the revision at which a client
    /// has read that range. The events of that revision are not queued yet. The watchers of the
    /// range get their notification once the events are queued.
    awaited: BTreeMap<WatchedKeys, Revision>,
}

/// A session that is receiving a large revision in parts. It gets nothing else until the last part,
/// because clients join the parts into one response only if they follow each other.
struct UnfinishedRevision {
    /// The watcher that gets the parts.
    id: i64,
    /// Answers to the client's requests. They are held back until the last part is queued.
    waiting: Vec<WatchQueueItem>,
}

impl UnfinishedRevision {
    fn holds_cancellation_of(&self, id: i64) -> bool {
        self.waiting
            .iter()
            .any(|item| matches!(item, WatchQueueItem::Canceled { watcher, .. } if *watcher == id))
    }
}

/// A group of whole revisions within one call of [`WatchHub::publish`]. The groups are in revision
/// order.
enum Part {
    /// Changes of any number of revisions.
    Rows(Vec<Row>),
    /// A revision with too many changes to be handed out. `keys` are the keys that it changed,
    /// sorted.
    Large { revision: Revision, keys: Vec<Key> },
}

impl WatchHub {
    /// Creates a hub that publishes the revisions after the view's revision. A watcher that asks
    /// for earlier events starts out behind.
    pub fn new(view: ReadView, memory: Arc<MemoryPool>) -> WatchHub {
        let reader = Arc::<Notify>::default();
        let revision = view.revision();
        let ring = EventRing::new(revision + 1, RING_BYTES_MAX.min(memory.bytes_max() / 4));
        let state = HubState {
            memory,
            revision,
            watchers: BTreeMap::new(),
            synced: IntervalMap::default(),
            behind: WatchersBehind::default(),
            reader: reader.clone(),
            sessions: BTreeMap::new(),
            users: BTreeMap::new(),
            addresses: BTreeMap::new(),
            next_session: 1,
            unfinished: BTreeMap::new(),
            ring,
            prompted: BTreeMap::new(),
            awaited: BTreeMap::new(),
        };
        WatchHub {
            view,
            state: Arc::new(Mutex::new(state)),
            reader,
        }
    }

    /// Hands out `rows`, which must be all new rows up to `revision`, in order. Call it once the
    /// rows are applied and readable. If a watcher wants the previous version of a row, this
    /// function looks that version up at once, because a compaction may remove it before the event
    /// is sent.
    pub fn publish(&self, rows: Vec<Row>, revision: Revision) -> Result<(), ReadError> {
        let compacted = self.view.compact_revision();
        // Walk backwards, because only the check of the first place needs the lock.
        let mut first = VersionId::start_of(revision + 1);
        for row in rows.iter().rev() {
            assert_no_gap(row.at, first, compacted);
            first = row.at;
        }
        let parts = self.parts(rows);
        let mut state = self.state.lock();
        assert_no_gap(VersionId::end_of(state.revision), first, compacted);
        let mut staging = EventStaging::new(&state.memory);
        for part in parts {
            let rows = match part {
                Part::Rows(rows) => rows,
                Part::Large { revision, keys } => {
                    state.pass_over(revision, &keys, &mut staging);
                    continue;
                }
            };
            for row in rows {
                let event = WatchEvent::new(row, &state.memory);
                let with_prev = state.hand_out(&event, &mut staging);
                if !with_prev.is_empty() {
                    let before = event.size();
                    event.keep_prev(|row| self.view.previous(row))?;
                    let more = event.size() - before;
                    with_prev.iter().for_each(|session| {
                        staging
                            .of(*session)
                            .charge(&state.sessions[session], more, 0)
                    });
                }
                state.ring.push(event);
            }
        }
        let before = std::mem::replace(&mut state.revision, revision);
        let mut woken = state.queue(staging);
        // Progress comes after the events that it covers.
        for (keys, seen) in std::mem::take(&mut state.awaited) {
            state.report_progress(&keys, seen, &mut woken);
            if seen > revision {
                state.awaited.insert(keys, seen);
            }
        }
        state.shed_slowest(before, &mut woken);
        drop(state);
        woken.iter().for_each(|queue| queue.wake());
        Ok(())
    }

    fn parts(&self, rows: Vec<Row>) -> Vec<Part> {
        let is_large = |rows: &[Row]| {
            rows.len() > REVISION_ROWS_MAX
                || rows.len() > FEW_ROWS && self.view.size_with_previous(rows) > REVISION_BYTES_MAX
        };
        let revisions = || rows.chunk_by(|one, other| one.at.main == other.at.main);
        if !revisions().any(is_large) {
            return vec![Part::Rows(rows)];
        }
        let mut parts = Vec::new();
        for rows in revisions() {
            match parts.last_mut() {
                _ if is_large(rows) => {
                    let mut keys: Vec<Key> = rows.iter().map(|row| row.key.clone()).collect();
                    keys.sort();
                    parts.push(Part::Large {
                        revision: rows[0].at.main,
                        keys,
                    });
                }
                Some(Part::Rows(before)) => before.extend_from_slice(rows),
                _ => parts.push(Part::Rows(rows.to_vec())),
            }
        }
        parts
    }

    /// Reports progress at once to each watcher that watches exactly this key range and has asked
    /// for progress notifications. A Kubernetes API server needs this when it has been shown
    /// `revision`, and waits until its watch cache for these keys has reached that revision.
    ///
    /// A revision becomes readable a moment before its events are queued. If this call comes in
    /// between, the notification is deferred until the events are queued.
    pub fn prompt(&self, keys: &WatchedKeys, revision: Revision) {
        let mut state = self.state.lock();
        let mut woken = Vec::new();
        if revision <= state.revision {
            state.report_progress(keys, revision, &mut woken);
        } else if state.prompted.contains_key(keys) {
            let awaited = state.awaited.entry(keys.clone()).or_default();
            *awaited = revision.max(*awaited);
        }
        drop(state);
        woken.iter().for_each(|queue| queue.wake());
    }

    /// The number of all watchers, and the number of watchers that are behind.
    pub fn counts(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.watchers.len(), state.behind.len())
    }

    pub fn sessions(&self) -> usize {
        self.state.lock().sessions.len()
    }
}

/// Asserts that no change lies between the places `earlier` and `next`. Every revision has a
/// change, except for the revisions that a restore skips, which are compacted.
fn assert_no_gap(earlier: VersionId, next: VersionId, compacted: Revision) {
    let follows = match next.sub.checked_sub(1) {
        Some(sub) => earlier == VersionId { sub, ..next },
        None => {
            let previous = next.main - 1;
            earlier.main <= previous && previous <= earlier.main.max(compacted)
        }
    };
    assert_promise!(
        follows,
        "watchers would skip or repeat an event: {next} comes after {earlier}"
    );
}

impl HubState {
    /// Queues progress for each watcher of this key range that has asked for progress and is up to
    /// date. Skips a watcher whose last event or notification has already reached revision `seen`.
    fn report_progress(
        &mut self,
        keys: &WatchedKeys,
        seen: Revision,
        woken: &mut Vec<Arc<WatchQueue>>,
    ) {
        let prompted = self.prompted.get(keys).into_iter().flatten();
        let waiting: Vec<_> = prompted
            .filter(|key| self.watchers[key].handed < seen)
            .copied()
            .collect();
        for keys in waiting.chunk_by(|one, other| one.session == other.session) {
            self.push_progress(keys[0].session, keys.iter().map(|key| key.id));
            woken.push(self.sessions[&keys[0].session].clone());
        }
    }

    /// Queues progress for those of a session's watchers that have all events.
    fn push_progress(&mut self, session: u64, ids: impl Iterator<Item = i64>) {
        if self.unfinished.contains_key(&session) {
            return;
        }
        let revision = self.revision;
        let mut up_to_date = BTreeSet::new();
        for id in ids {
            if let Some(watcher) = self.watchers.get_mut(&WatcherKey { session, id })
                && watcher.may_report_progress(revision)
            {
                watcher.handed = revision;
                up_to_date.insert(id);
            }
        }
        self.sessions[&session].push_progress(up_to_date, revision);
    }

    /// Adds an event to `staged` for every synced watcher that wants it. If the session cannot take
    /// more events, the watcher falls behind instead. Returns the sessions that also want the key's
    /// previous version. The list may contain duplicates.
    fn hand_out(&mut self, event: &Arc<WatchEvent>, staging: &mut EventStaging) -> Vec<u64> {
        let HubState {
            synced,
            watchers,
            sessions,
            unfinished,
            ..
        } = self;
        let main = event.row.at.main;
        let mut full = Vec::new();
        let mut with_prev = Vec::new();
        synced.find(&event.row.key, |key| {
            let watcher = watchers
                .get_mut(&key)
                .expect("every key in `synced` is in `watchers`");
            // `set_sync_state` changes both together, whatever a client requests. A watcher that is
            // behind would get this event a second time from the catch-up reader.
            assert_promise!(
                watcher.sync_state == WatcherSyncState::Synced,
                "a watcher in `synced` is not synced"
            );
            if !staging.visit(key.session) {
                full.push(key);
                return;
            }
            if !watcher.options.wants(&event.row) {
                return;
            }
            let gets_parts = !unfinished.is_empty() && unfinished.contains_key(&key.session);
            if !gets_parts && staging.add(key, watcher, &sessions[&key.session], event) {
                debug_assert!(watcher.handed <= main, "events are handed out in order");
                watcher.handed = main;
                if watcher.options.wants_prev(main) && with_prev.last() != Some(&key.session) {
                    with_prev.push(key.session);
                }
            } else {
                full.push(key);
            }
        });
        self.fall_behind(full, main, staging);
        with_prev
    }

    /// Skips a revision that is too large to be queued. Every synced watcher of one of its keys
    /// falls behind, and gets the revision from the store.
    fn pass_over(&mut self, revision: Revision, keys: &[Key], staging: &mut EventStaging) {
        let wants = |watcher: &Watcher| {
            let WatchOptions {
                keys: range, from, ..
            } = &*watcher.options;
            let first = keys.partition_point(|key| key[..] < range.start[..]);
            *from <= revision && keys.get(first).is_some_and(|key| range.contains(key))
        };
        let synced = self
            .watchers
            .iter()
            .filter(|(_, watcher)| watcher.sync_state == WatcherSyncState::Synced);
        let wanting: Vec<_> = synced
            .filter(|(_, watcher)| wants(watcher))
            .map(|(key, _)| *key)
            .collect();
        self.fall_behind(wanting, revision, staging);
        self.ring.restart(revision + 1);
    }

    /// Marks these synced watchers as behind: they were handed everything before `revision`, and
    /// need the rest.
    fn fall_behind(
        &mut self,
        watchers: Vec<WatcherKey>,
        revision: Revision,
        staging: &mut EventStaging,
    ) {
        for key in watchers {
            let watcher = &self.watchers[&key];
            debug_assert_eq!(watcher.sync_state, WatcherSyncState::Synced);
            let staged = staging.of(key.session);
            if watcher.handed == revision {
                staged.taken_back.insert(key.id, revision);
            }
            // A watcher that begins in the future needs nothing before that, so no compaction must
            // end it.
            let from = revision.max(watcher.options.from);
            let newest_only = watcher.options.newest_only;
            self.set_back(key, VersionId::start_of(from));
            if newest_only {
                self.set_sync_state(key, WatcherSyncState::Ended);
                staging.paused.push(key);
            }
        }
    }

    /// Marks a watcher as behind at `from`, because its events from there on were not queued, or
    /// were dropped from the queue. A `newest_only` watcher stays synced, and its session only
    /// learns that events were lost.
    fn set_back(&mut self, key: WatcherKey, from: VersionId) {
        let Some(watcher) = self
            .watchers
            .get_mut(&key)
            .filter(|one| one.sync_state != WatcherSyncState::Ended)
        else {
            return;
        };
        watcher.handed = watcher.handed.min(from.main - 1);
        if watcher.options.newest_only {
            self.sessions[&key.session].record_dropped_events();
        } else {
            self.set_sync_state(key, WatcherSyncState::Behind(from));
        }
    }

    /// Queues what is staged, and returns the queues to be woken.
    fn queue(&mut self, staging: EventStaging) -> Vec<Arc<WatchQueue>> {
        staging
            .paused
            .into_iter()
            .for_each(|key| self.set_sync_state(key, WatcherSyncState::Synced));
        let mut woken = Vec::with_capacity(staging.sessions.len());
        for (session, staged) in staging.sessions {
            let queue = &self.sessions[&session];
            staged.push_to(queue, &self.memory);
            woken.push(queue.clone());
        }
        woken
    }

    /// Backpressure: while events exceed their memory budget, the sessions that are furthest behind
    /// drop what is queued for them. The catch-up reader delivers these events later.
    ///
    /// `before` is the hub's revision before the batch that was just published. A session keeps its
    /// queue if all its events are newer than `before`, because its client has had no time to read
    /// them. It also keeps its queue if the ring of recent events still holds them all, because
    /// dropping them would free nothing.
    fn shed_slowest(&mut self, before: Revision, woken: &mut Vec<Arc<WatchQueue>>) {
        if !self.memory.is_full() {
            return;
        }
        let oldest = |(session, queue): (&u64, &Arc<WatchQueue>)| Some((queue.oldest()?, *session));
        let kept_from = self.ring.from().min(before + 1);
        let mut slowest: Vec<_> = self
            .sessions
            .iter()
            .filter_map(oldest)
            .filter(|(oldest, _)| *oldest < kept_from)
            .collect();
        slowest.sort_unstable();
        for (_, session) in slowest {
            if !self.memory.is_full() {
                return;
            }
            let queue = self.sessions[&session].clone();
            for (id, from) in queue.drop_events() {
                // The queue cannot see a cancellation that is held back. The ID may belong to a new
                // watcher by now, which must keep its own place.
                let unfinished = self.unfinished.get(&session);
                if !unfinished.is_some_and(|one| one.holds_cancellation_of(id)) {
                    self.set_back(WatcherKey { session, id }, from);
                }
            }
            woken.push(queue);
        }
    }

    /// Changes the sync state of a watcher. Every change must go through this function, because it
    /// also updates `synced` and `behind`.
    fn set_sync_state(&mut self, key: WatcherKey, sync_state: WatcherSyncState) {
        let Some(watcher) = self.watchers.get_mut(&key) else {
            return;
        };
        match std::mem::replace(&mut watcher.sync_state, sync_state) {
            WatcherSyncState::Synced => self.synced.remove(&watcher.options.keys, key),
            WatcherSyncState::Behind(from) => self.behind.remove(key, from),
            WatcherSyncState::Ended => {}
        }
        match sync_state {
            WatcherSyncState::Synced => self.synced.insert(&watcher.options.keys, key),
            WatcherSyncState::Behind(from) => {
                // A new watcher has `handed` at 0, whatever revision its client has asked for.
                assert_promise!(
                    watcher.handed == 0 || watcher.handed < from.main,
                    "a watcher that has revision {} must not resume at {from}",
                    watcher.handed
                );
                self.behind.insert(key, from);
                self.reader.notify_one();
            }
            WatcherSyncState::Ended => {}
        }
    }

    fn insert(&mut self, key: WatcherKey, watcher: Watcher) {
        debug_assert!(self.sessions.contains_key(&key.session));
        debug_assert!(!self.watchers.contains_key(&key), "the ID is free");
        if watcher.options.progress {
            self.prompted
                .entry(watcher.options.keys.clone())
                .or_default()
                .insert(key);
        }
        let sync_state = watcher.sync_state;
        self.watchers.insert(
            key,
            Watcher {
                sync_state: WatcherSyncState::Ended,
                ..watcher
            },
        );
        self.set_sync_state(key, sync_state);
    }

    fn remove(&mut self, key: WatcherKey) -> bool {
        self.set_sync_state(key, WatcherSyncState::Ended);
        let Some(watcher) = self.watchers.remove(&key) else {
            return false;
        };
        if let Some(keys) = self.prompted.get_mut(&watcher.options.keys) {
            keys.remove(&key);
            if keys.is_empty() {
                self.prompted.remove(&watcher.options.keys);
            }
        }
        true
    }

    /// Begins to send a revision to a watcher in parts. Returns false if another watcher of its
    /// session is receiving parts.
    fn begin(&mut self, key: WatcherKey) -> bool {
        let begun = || UnfinishedRevision {
            id: key.id,
            waiting: Vec::new(),
        };
        self.unfinished.entry(key.session).or_insert_with(begun).id == key.id
    }

    /// If this watcher was receiving a revision in parts, ends that transfer, and queues the
    /// answers that were held back during it.
    fn release(&mut self, key: WatcherKey) {
        if self
            .unfinished
            .get(&key.session)
            .is_some_and(|one| one.id == key.id)
        {
            let waiting = self
                .unfinished
                .remove(&key.session)
                .into_iter()
                .flat_map(|one| one.waiting);
            waiting.for_each(|item| self.sessions[&key.session].push(item));
        }
    }

    /// Ends a watcher that may get no event below the revision `compacted`.
    fn end_compacted(&mut self, key: WatcherKey, compacted: Revision) {
        self.set_sync_state(key, WatcherSyncState::Ended);
        let watcher = key.id;
        self.end(key, WatchQueueItem::Compacted { watcher, compacted });
    }

    /// Queues the item that ends a watcher. If the watcher was receiving a revision in parts, the
    /// item follows the parts that are queued.
    fn end(&mut self, key: WatcherKey, item: WatchQueueItem) {
        match self.unfinished.get_mut(&key.session) {
            Some(one) if one.id == key.id => {
                one.waiting.insert(0, item);
                self.release(key);
                self.sessions[&key.session].wake();
            }
            _ => self.answer(key.session, item),
        }
    }

    /// Queues the answer to a request, or holds it back while the session is receiving a revision
    /// in parts.
    fn answer(&mut self, session: u64, item: WatchQueueItem) {
        let queue = &self.sessions[&session];
        match self.unfinished.get_mut(&session) {
            Some(unfinished) => unfinished.waiting.push(item),
            None => queue.push(item),
        }
        queue.wake();
    }
}
