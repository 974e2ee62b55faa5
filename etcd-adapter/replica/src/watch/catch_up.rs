//! The catch-up reader: one task that serves all watchers that are behind.
//!
//! The reader has a thread of its own, and reads the store's log in pieces. It reads each row, and
//! the previous version of the row's key, only once for all watchers that need the row. It puts the
//! events into the queues of the sessions. A session whose queue is full is skipped until its
//! client has read more, so a slow client holds up only itself. [`CatchUpRotation`] ensures that
//! every other session gets its turn.
//!
//! # Why there is no gap and no repetition
//!
//! Each watcher that is behind has a place (revision and sub-revision). Of the events that the
//! watcher wants, all before this place have been queued for it, and none from there on. A place
//! moves back only if queued events are dropped, and then to the first of them. Only three steps
//! advance a place. Each step moves the place and queues the events together, under the lock of the
//! hub (the registry of all watchers).
//!
//! 1. *From the log.* Apply writes a revision to the store before it publishes the revision to the
//!    hub. So the store has every row up to the hub's revision, and the reader reads no row above
//!    that revision. The watcher gets the events that were found from its place on, and its place
//!    becomes the end of the piece. It gets nothing if its place has changed since the read began,
//!    or if its ID belongs to another watcher by now.
//! 2. *From the ring.* The ring (the buffer of recent events) has all events from one revision on.
//!    Apply cannot publish while the reader walks the ring.
//! 3. *To the live stream.* If the new place is above the hub's revision, the watcher is synced in
//!    the same step. The next batch that apply publishes holds the first events that the watcher
//!    lacks.
//!
//! A compaction may delete rows while they are read. So the compact revision is checked after the
//! read. A watcher whose place is below the compact revision gets no events, and is canceled.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use etcd_memory::{MemoryPool, READ_TIMEOUT};
use journal_client::assert_promise;
use parking_lot::MutexGuard;
use tokio::time::Instant;

use super::behind::WatchSessionWithSpace;
use super::queue::{WatchQueue, WatchQueueItem};
use super::rotation::CatchUpRotation;
use super::staging::{EventStaging, ITEM_BYTES, PLACE_BYTES};
use super::{
    HubState, IntervalMap, WatchEvent, WatchHub, WatchOptions, WatcherKey, WatcherSyncState,
};
use crate::view::ReadError;
use crate::watch::past::PastEvents;
use etcd_state::mvcc::{Revision, Row, VersionId};

/// Maximum number of watchers that are served at once, as members of one [`Group`]. Limited because
/// the reader holds the hub's lock while it lists them.
const MEMBERS_MAX: usize = 1000;
/// Least and most visits (events times the members that watch their keys) of one group. Within
/// these limits, a group's lists take at most a quarter of what is free in the memory budget for
/// watch events.
const VISITS: RangeInclusive<usize> = 4096..=512 << 10;
/// Limit on the cost of one walk of the ring. Each event costs one unit, plus one for each visit.
/// The walk holds the hub's lock, and takes about a millisecond at this limit.
const WALK_COST_MAX: usize = 10_000;
/// Cost of looking up the previous version of an event, in the units of [`WALK_COST_MAX`]. Each KiB
/// of that version costs one more.
const LOOKUP_COST: usize = 100;
/// Least and most bytes of one piece of the log. Within these limits, a piece takes a quarter of
/// what is free in the memory budget for watch events. The previous versions of its rows may double
/// the size of a piece.
const PIECE_BYTES: RangeInclusive<usize> = 1 << 20..=16 << 20;
/// While that budget, or the limit of a tenant, is used up, the reader checks at this interval
/// whether there is memory.
const MEMORY_EVERY: Duration = Duration::from_millis(100);

/// The catch-up reader.
pub struct CatchUpReader {
    hub: WatchHub,
    /// When the reader began to wait for memory for another piece.
    full_since: Option<Instant>,
    /// Whose turn it is to be served from the ring.
    ring_turns: CatchUpRotation,
    /// Whose turn it is to be served from the log.
    log_turns: CatchUpRotation,
    /// Least and most bytes of one piece.
    pub(super) piece_bytes: RangeInclusive<usize>,
}

/// A watcher that is behind, as it was when the reader listed it.
struct Member {
    key: WatcherKey,
    from: VersionId,
    options: Arc<WatchOptions>,
}

/// The members that are served together, and the events found for each.
struct Group {
    members: Vec<Member>,
    /// `found[i]` holds the events for `members[i]`.
    found: Vec<Vec<Arc<WatchEvent>>>,
    /// Maps the key range of each member to its index in `members`.
    wanting: IntervalMap<usize>,
    /// `visits[i]` counts the rows in the key range of `members[i]`.
    visits: Vec<usize>,
    all_visits: usize,
    visits_max: usize,
}

/// The most visits that a group may make now. Each takes a place in the list of takers, and one in
/// that of events.
fn visits_max(memory: &MemoryPool) -> usize {
    (memory.share() / (2 * PLACE_BYTES)).clamp(*VISITS.start(), *VISITS.end())
}

impl Group {
    fn new(members: Vec<Member>, visits_max: usize) -> Group {
        let mut wanting = IntervalMap::default();
        members
            .iter()
            .enumerate()
            .for_each(|(place, member)| wanting.insert(&member.options.keys, place));
        let found = vec![Vec::new(); members.len()];
        let visits = vec![0; members.len()];
        Group {
            members,
            found,
            wanting,
            visits,
            all_visits: 0,
            visits_max,
        }
    }

    /// Appends to `takers` the index of each member that wants this row. Returns whether one of
    /// them also wants the previous version of the row's key.
    ///
    /// While the visits exceed their limit, the last members leave the group. They get nothing and
    /// keep their places, so a later round serves them. The first member always stays, so each
    /// session advances in its turn.
    fn find_interested(&mut self, row: &Row, takers: &mut Vec<usize>) -> bool {
        let mut with_prev = false;
        self.wanting.find(&row.key, |place| {
            let Member { from, options, .. } = &self.members[place];
            self.visits[place] += 1;
            self.all_visits += 1;
            if *from <= row.at && options.wants(row) {
                with_prev |= options.wants_prev(row.at.main);
                takers.push(place);
            }
        });
        while self.all_visits > self.visits_max && self.members.len() > 1 {
            let last = self.members.len() - 1;
            self.wanting
                .remove(&self.members.remove(last).options.keys, last);
            self.all_visits -= self.visits.remove(last);
            self.found.truncate(last);
        }
        with_prev
    }

    fn add(&mut self, event: &Arc<WatchEvent>, takers: &[usize]) {
        let staying = takers.iter().filter(|place| **place < self.members.len());
        staying.for_each(|place| self.found[*place].push(event.clone()));
    }
}

/// The result of one turn of the reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CatchUpTurnOutcome {
    Advanced,
    /// There is no memory for more.
    Full,
    /// There is nothing to do: no watcher is behind, or each one that is behind has a full queue.
    Idle,
}

impl CatchUpReader {
    pub fn new(hub: WatchHub) -> CatchUpReader {
        CatchUpReader {
            hub,
            full_since: None,
            ring_turns: CatchUpRotation::default(),
            log_turns: CatchUpRotation::default(),
            piece_bytes: PIECE_BYTES,
        }
    }

    /// Serves watchers until the store fails.
    pub async fn run(mut self) -> Result<(), ReadError> {
        loop {
            match self.run_round()? {
                CatchUpTurnOutcome::Advanced => tokio::task::yield_now().await,
                CatchUpTurnOutcome::Idle if self.hub.counts().1 == 0 => {
                    self.hub.reader.notified().await
                }
                CatchUpTurnOutcome::Full | CatchUpTurnOutcome::Idle => {
                    drop(tokio::time::timeout(MEMORY_EVERY, self.hub.reader.notified()).await);
                }
            }
        }
    }

    /// Serves all watchers that need only recent events, and reads one piece of the log for others.
    pub fn run_round(&mut self) -> Result<CatchUpTurnOutcome, ReadError> {
        self.hub.end_compacted(self.hub.view.compact_revision());
        let recent = self.deliver_recent()?;
        let turn = self.read_piece()?;
        Ok(if recent {
            CatchUpTurnOutcome::Advanced
        } else {
            turn
        })
    }

    /// Serves the watchers whose missing events are all in the ring of recent events. Returns
    /// whether there was such a watcher.
    fn deliver_recent(&mut self) -> Result<bool, ReadError> {
        let (members, visits_max) = {
            let state = self.hub.state.lock();
            let from = VersionId::start_of(state.ring.from());
            let to = VersionId::end_of(Revision::MAX);
            // A session is served alone in its turn, because other watchers would use up the cost
            // of the walk.
            let members = match state.next_turn(&mut self.ring_turns, from, to) {
                Some((session, _)) => state.members(&[session], from, to),
                None => state.members(&state.ready(), from, to),
            };
            // A walk ends only between two revisions, so this limits the cost of its last one.
            (members, visits_max(&state.memory).min(2 * WALK_COST_MAX))
        };
        let Some(first) = members.iter().map(|member| member.from).min() else {
            return Ok(false);
        };
        let mut group = Group::new(members, visits_max);
        let mut guard = self.hub.state.lock();
        let state = &mut *guard;
        let mut next = VersionId::start_of(state.revision + 1);
        let mut cost = 0;
        let mut last = 0;
        let mut grown = 0;
        let mut takers = Vec::new();
        for event in state.ring.since(first) {
            let main = event.row.at.main;
            if main > last && cost + group.all_visits >= WALK_COST_MAX {
                next = VersionId::start_of(main);
                break;
            }
            last = main;
            let with_prev = group.find_interested(&event.row, &mut takers);
            let before = event.size();
            if with_prev && event.keep_prev(|row| self.hub.view.previous(row))? {
                cost += LOOKUP_COST + ((event.size() - before) >> 10);
                grown += event.size() - before;
            }
            group.add(event, &takers);
            cost += 1;
            takers.clear();
        }
        let complete = VersionId::start_of(state.ring.from());
        let woken = state.deliver(group, complete, next);
        state.ring.grow(grown);
        // Unlock fairly, so that apply gets the lock next if it waits to publish.
        MutexGuard::unlock_fair(guard);
        woken.iter().for_each(|queue| queue.wake());
        Ok(true)
    }

    /// Reads one piece of the log for the watchers that need it.
    fn read_piece(&mut self) -> Result<CatchUpTurnOutcome, ReadError> {
        let memory = {
            let state = self.hub.state.lock();
            if state
                .behind
                .within(
                    &state.ready(),
                    VersionId::default(),
                    VersionId::start_of(state.ring.from()),
                )
                .next()
                .is_none()
            {
                return Ok(CatchUpTurnOutcome::Idle);
            }
            state.memory.clone()
        };
        // If the memory budget is used up, wait, but for at most `READ_TIMEOUT`. Within that time,
        // each client whose unread events use the memory has either read them, or had its stream
        // ended for not reading.
        if memory.is_full()
            && self.full_since.get_or_insert_with(Instant::now).elapsed() < READ_TIMEOUT
        {
            return Ok(CatchUpTurnOutcome::Full);
        }
        self.full_since = None;
        // Choose the place only now, so that no session loses its turn to a wait for memory.
        let (turn, from, upto) = {
            let mut state = self.hub.state.lock();
            let turn = state.next_turn(
                &mut self.log_turns,
                VersionId::default(),
                VersionId::start_of(state.ring.from()),
            );
            let Some(from) = turn.map(|(_, from)| from).or_else(|| state.next_place()) else {
                return Ok(CatchUpTurnOutcome::Idle);
            };
            (turn.map(|((session, _), _)| session), from, state.revision)
        };
        let bytes_max = memory
            .share()
            .clamp(*self.piece_bytes.start(), *self.piece_bytes.end());
        let PastEvents { rows, mut next } = self.hub.view.history(from, upto, bytes_max)?;
        let members = {
            let state = self.hub.state.lock();
            // The session whose turn it is comes first, because the number of members is limited.
            let mut ready = state.ready();
            ready.sort_by_key(|(session, _)| Some(*session) != turn);
            state.members(&ready, from, next)
        };
        let mut group = Group::new(members, visits_max(&memory));

        let mut deliveries = Vec::new();
        for row in rows {
            let mut takers = Vec::new();
            let with_prev = group.find_interested(&row, &mut takers);
            if !takers.is_empty() {
                deliveries.push((row, takers, with_prev));
            }
        }
        let replacing: Vec<&Row> = deliveries
            .iter()
            .filter(|(.., with_prev)| *with_prev)
            .map(|(row, ..)| row)
            .collect();
        let previous = self.hub.view.all_previous(&replacing, bytes_max)?;
        if let Some(left) = replacing.get(previous.len()) {
            // The previous versions did not all fit into `bytes_max`, and `left` is the first row
            // that lacks one. End the piece before the revision of `left`. If the piece began in
            // that revision, end it just before `left` instead, so that the piece still advances.
            next = if left.at.main > from.main {
                VersionId::start_of(left.at.main)
            } else {
                left.at
            };
        }
        let mut previous = previous.into_iter();
        for (row, takers, with_prev) in deliveries.into_iter().take_while(|(row, ..)| row.at < next)
        {
            let event = WatchEvent::new(row, &memory);
            if with_prev {
                event.keep_prev(|_| Ok::<_, ReadError>(previous.next().flatten()))?;
            }
            group.add(&event, &takers);
        }

        let complete = VersionId::start_of(self.hub.view.compact_revision());
        let woken = self.hub.state.lock().deliver(group, complete, next);
        woken.iter().for_each(|queue| queue.wake());
        Ok(CatchUpTurnOutcome::Advanced)
    }
}

impl WatchHub {
    /// Ends the watchers that still need a revision below the compact revision `compacted`.
    fn end_compacted(&self, compacted: Revision) {
        let mut state = self.state.lock();
        let all: Vec<WatchSessionWithSpace> = state
            .behind
            .sessions()
            .map(|session| (session, None))
            .collect();
        let late: Vec<_> = state
            .behind
            .within(&all, VersionId::default(), VersionId::start_of(compacted))
            .collect();
        for (key, _) in late {
            state.end_compacted(key, compacted);
        }
    }
}

impl HubState {
    /// The sessions that have a watcher that is behind, and space in their queue.
    fn ready(&self) -> Vec<WatchSessionWithSpace> {
        let sessions = self
            .behind
            .sessions()
            .filter(|session| self.sessions[session].has_space(&self.memory));
        sessions
            .map(|session| (session, self.unfinished.get(&session).map(|one| one.id)))
            .collect()
    }

    /// The place from which the log is read next.
    fn next_place(&mut self) -> Option<VersionId> {
        let ready = self.ready();
        self.behind
            .next(&ready, self.revision, VersionId::start_of(self.ring.from()))
    }

    /// Begins a round among the sessions that need a place in `[from, to)`. If the round belongs to
    /// one session, returns that session and the lowest such place that it needs.
    fn next_turn(
        &self,
        rotation: &mut CatchUpRotation,
        from: VersionId,
        to: VersionId,
    ) -> Option<(WatchSessionWithSpace, VersionId)> {
        let lowest = |one: WatchSessionWithSpace| {
            self.behind
                .within(&[one], from, to)
                .next()
                .map(|(_, at)| (one, at))
        };
        let waiting: Vec<_> = self.ready().into_iter().filter_map(lowest).collect();
        let user = |session: u64| self.users.get(&session).map_or("", String::as_str);
        let session = rotation.next(
            waiting
                .iter()
                .map(|((session, _), _)| (*session, user(*session))),
        )?;
        waiting.into_iter().find(|((one, _), _)| *one == session)
    }

    /// The watchers of the `ready` sessions whose next place is in `[from, to)`.
    fn members(
        &self,
        ready: &[WatchSessionWithSpace],
        from: VersionId,
        to: VersionId,
    ) -> Vec<Member> {
        let places = self.behind.within(ready, from, to).take(MEMBERS_MAX);
        places
            .map(|(key, from)| Member {
                key,
                from,
                options: self.watchers[&key].options.clone(),
            })
            .collect()
    }

    /// Queues the events that were found for each member, and moves the member's place to `next`.
    /// The source of the events (the ring or the log) may lack events before `complete`, so members
    /// whose place is below `complete` are skipped. Returns the queues to be woken.
    fn deliver(
        &mut self,
        group: Group,
        complete: VersionId,
        next: VersionId,
    ) -> Vec<Arc<WatchQueue>> {
        assert_promise!(
            next <= VersionId::start_of(self.revision + 1),
            "the catch-up reader at {next} has passed the hub's revision {}",
            self.revision
        );
        debug_assert_eq!(group.members.len(), group.found.len());
        let mut staging = EventStaging::new(&self.memory);
        let mut finished = Vec::new();
        for (Member { key, from, options }, mut events) in
            group.members.into_iter().zip(group.found)
        {
            let Some(watcher) = self.watchers.get_mut(&key) else {
                continue;
            };
            let is_same = Arc::ptr_eq(&watcher.options, &options)
                && watcher.sync_state == WatcherSyncState::Behind(from);
            if from < complete || !is_same {
                continue;
            }
            // The tenant may have reached its limit in this round, through another watcher. This
            // one keeps its place.
            if !events.is_empty() && self.sessions[&key.session].bytes_max() == 0 {
                continue;
            }
            assert_promise!(
                events.first().is_none_or(|first| from <= first.row.at),
                "a watcher must not get an event before its place {from} again"
            );
            debug_assert!(events.is_sorted_by(|one, other| one.row.at < other.row.at));
            let mut reached = from.max(next);
            // If `next` lies in the middle of a revision, only some of that revision's events were
            // found. Split them off as a part.
            let part =
                events.split_off(events.partition_point(|event| event.row.at.main < next.main));
            watcher.handed = events
                .last()
                .map_or(watcher.handed, |event| event.row.at.main);
            let caught_up = Some(self.revision);
            let item = |events, unfinished| WatchQueueItem::Events {
                watcher: key.id,
                options: options.clone(),
                events,
                caught_up,
                unfinished,
            };
            let ends = from.main < next.main
                && self
                    .unfinished
                    .get(&key.session)
                    .is_some_and(|one| one.id == key.id);
            let staged = staging.of(key.session);
            let count = events.len() + part.len();
            if count > 0 {
                let bytes = events.iter().chain(&part).map(|event| event.size()).sum();
                staged.charge(
                    &self.sessions[&key.session],
                    bytes,
                    ITEM_BYTES + count * PLACE_BYTES,
                );
            }
            if ends || !events.is_empty() {
                staged.items.push(item(events, false));
            }
            if !part.is_empty() {
                // Only one watcher of a session may receive parts at a time, because the parts of a
                // revision must follow each other. If another watcher is receiving parts, this one
                // stops before the revision.
                if self.begin(key) {
                    debug_assert!(staged.last.is_none(), "one watcher receives parts");
                    staged.last = Some(item(part, true));
                } else {
                    reached = VersionId::start_of(next.main);
                }
            } else if ends {
                finished.push(key);
            }
            self.set_sync_state(
                key,
                if reached.main > self.revision {
                    WatcherSyncState::Synced
                } else {
                    WatcherSyncState::Behind(reached)
                },
            );
        }
        let woken = self.queue(staging);
        finished.into_iter().for_each(|key| self.release(key));
        woken
    }
}
