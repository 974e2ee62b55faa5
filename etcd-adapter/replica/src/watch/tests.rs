//! Tests of the hub, its sessions and the catch-up reader.

mod limits;

use bytes::Bytes;
use parking_lot::RwLock;
use proptest::prelude::*;
use proto::Position;

use super::catch_up::CatchUpTurnOutcome;
use super::queue::QUEUE_BYTES_MAX;
use super::*;
use crate::store::{MemoryEngine, Store, StoreBatch, StoreJournalPosition, StoreWithBatch};
use crate::view::{PublishedState, ReadView};
use etcd_state::command::{Command, DeleteRange, EntryBody, Hello, Op, Put, Txn};
use etcd_state::mvcc::{MvccState, apply};

fn keys(start: &str, end: &str) -> WatchedKeys {
    WatchedKeys::of_request(
        Bytes::copy_from_slice(start.as_bytes()),
        Bytes::copy_from_slice(end.as_bytes()),
    )
    .unwrap()
}

/// The watchers that are behind, each with the place that it needs next.
fn behind(hub: &WatchHub) -> Vec<(WatcherKey, VersionId)> {
    let state = hub.state.lock();
    let all: Vec<_> = state
        .behind
        .sessions()
        .map(|session| (session, None))
        .collect();
    state
        .behind
        .within(&all, VersionId::default(), VersionId::end_of(Revision::MAX))
        .collect()
}

/// A store that commands are applied to, with the hub and the catch-up reader that deliver its
/// changes to watchers.
struct World {
    content: Arc<RwLock<MvccState>>,
    store: Store,
    view: ReadView,
    hub: WatchHub,
    reader: CatchUpReader,
    /// All changes so far.
    rows: Vec<Row>,
}

impl World {
    fn new(memory: Arc<MemoryPool>) -> World {
        let content = Arc::new(RwLock::new(MvccState::new(1)));
        let store = Store::memory(Arc::new(MemoryEngine::new()));
        store.attach(content.clone());
        let view = ReadView::new(content.clone(), store.clone());
        let hub = WatchHub::new(view.clone(), memory);
        let reader = CatchUpReader::new(hub.clone());
        let mut world = World {
            content,
            store,
            view,
            hub,
            reader,
            rows: Vec::new(),
        };
        let name = "one".into();
        let replaces = Position::NONE;
        let hello = Hello {
            name,
            peer_urls: vec![],
            client_urls: vec![],
            nonce: 1,
            replaces,
            level: 1,
            node: None,
        };
        world.apply(EntryBody::hello(hello));
        world
    }

    /// Applies an entry, and makes its changes readable. They are not published to watchers yet.
    fn apply(&mut self, body: EntryBody) -> Vec<Row> {
        let mut content = self.content.write();
        let position = content.applied();
        let mut batch = StoreBatch::default();
        let applied = apply(
            &mut content,
            position,
            &body,
            &StoreWithBatch {
                store: &self.store,
                batch: &batch,
            },
        )
        .unwrap();
        batch.add(applied.changes, &applied.dirty);
        let origin = StoreJournalPosition {
            journal: 1,
            entry: position,
            checksum: 0,
            dispute: None,
        };
        let sealed = batch.seal(&content, origin);
        let published = PublishedState::of(&content);
        drop(content);
        self.store.write(&sealed).unwrap();
        self.view.publish(published);
        sealed.into_rows()
    }

    fn run(&mut self, command: Command) {
        let position = self.content.read().applied();
        let rows = self.apply(EntryBody {
            producer: Position(1),
            seq: position.0 - 1,
            status_report: None,
            commands: vec![command],
            callers: Vec::new(),
        });
        self.rows.extend(rows.iter().cloned());
        self.hub.publish(rows, self.view.revision()).unwrap();
    }

    fn put(&mut self, key: &str, value: Bytes) {
        self.run(Command::Put(Put {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value,
            ..Put::default()
        }));
    }
}

#[test]
fn a_list_ahead_of_a_watcher_is_followed_by_progress() {
    let World { hub, .. } = World::new(MemoryPool::new(usize::MAX));
    let mut session = WatchSession::open(&hub);
    session.create(
        0,
        WatchOptions {
            progress: true,
            ..WatchOptions::plain(keys("a/", "a0"))
        },
    );
    session.take_items();

    // Each `prompt` stands for a client that has listed these keys at this revision. Of two lists
    // at the same revision, only the first causes a progress notification.
    hub.prompt(&keys("a/", "a0"), 1);
    hub.prompt(&keys("a/", "a0"), 1);
    assert!(matches!(
        session.take_items()[..],
        [WatchQueueItem::Progress { revision: 1, .. }]
    ));

    hub.prompt(&keys("a/", "a0"), 2);
    hub.prompt(&keys("b/", "b0"), 2);
    assert!(session.take_items().is_empty());
    let row = |main, key: &'static str| Row {
        at: VersionId::start_of(main),
        key: key.as_bytes().into(),
        value: Bytes::new(),
        create: main,
        version: 1,
        lease: 0,
    };
    hub.publish(vec![row(2, "c")], 2).unwrap();
    assert!(matches!(
        session.take_items()[..],
        [WatchQueueItem::Progress { revision: 2, .. }]
    ));
    hub.prompt(&keys("a/", "a0"), 3);
    hub.publish(vec![row(3, "a/1")], 3).unwrap();
    assert!(
        matches!(session.take_items()[..], [WatchQueueItem::Events { .. }]),
        "the event makes a progress notification unnecessary"
    );
    hub.publish(vec![row(4, "c")], 4).unwrap();
    assert!(session.take_items().is_empty());

    // The client with the higher revision still waits after the event that serves the other one.
    hub.prompt(&keys("a/", "a0"), 6);
    hub.prompt(&keys("a/", "a0"), 5);
    assert!(session.take_items().is_empty());
    hub.publish(vec![row(5, "a/1"), row(6, "c")], 6).unwrap();
    assert!(matches!(
        session.take_items()[..],
        [
            WatchQueueItem::Events { .. },
            WatchQueueItem::Progress { revision: 6, .. }
        ]
    ));

    // The notification stays due until its revision is published.
    hub.prompt(&keys("a/", "a0"), 8);
    hub.publish(vec![row(7, "c")], 7).unwrap();
    session.take_items();
    hub.publish(vec![row(8, "c")], 8).unwrap();
    assert!(matches!(
        session.take_items()[..],
        [WatchQueueItem::Progress { revision: 8, .. }]
    ));
}

#[test]
#[should_panic(expected = "watchers would skip")]
fn a_revision_without_its_events_fails_an_assertion() {
    let World { hub, .. } = World::new(MemoryPool::new(usize::MAX));
    hub.publish(Vec::new(), 2).unwrap();
}

#[test]
fn the_revisions_that_a_restore_skips_are_no_gap() {
    assert_no_gap(VersionId::end_of(7), VersionId::start_of(1001), 1000);
}

/// A revision is readable before it is published to watchers. A client that has read it and then
/// watches "from now" expects only the events of later revisions.
#[test]
fn a_watcher_from_now_gets_no_earlier_event() {
    let mut world = World::new(MemoryPool::new(usize::MAX));
    let put = |seq| {
        let put = Put {
            key: Bytes::from_static(b"a"),
            ..Put::default()
        };
        EntryBody {
            producer: Position(1),
            seq,
            status_report: None,
            commands: vec![Command::Put(put)],
            callers: vec![],
        }
    };
    let rows = world.apply(put(1));
    let mut session = WatchSession::open(&world.hub);
    session.create(
        0,
        WatchOptions {
            progress: true,
            ..WatchOptions::plain(keys("a", ""))
        },
    );
    assert!(matches!(
        session.take_items()[..],
        [WatchQueueItem::Created { revision: 2, .. }]
    ));
    world.hub.prompt(&keys("a", ""), 1);
    assert!(session.take_items().is_empty(), "progress never goes back");
    world.hub.publish(rows, 2).unwrap();
    let rows = world.apply(put(2));
    world.hub.publish(rows, 3).unwrap();
    let items = session.take_items();
    let [WatchQueueItem::Events { events, .. }] = &items[..] else {
        panic!("{items:?}")
    };
    assert_eq!(
        events
            .iter()
            .map(|event| event.row.at.main)
            .collect::<Vec<_>>(),
        [3]
    );
}

/// The adapter uses `newest_only` watchers for clients that wait for a lock or an election. A
/// dropped event may be the one that ends the wait, so the session must report the loss.
#[test]
fn a_newest_only_watcher_is_told_about_a_gap() {
    let World { hub, .. } = World::new(MemoryPool::new(usize::MAX));
    let mut session = WatchSession::open(&hub);
    session.create(
        0,
        WatchOptions {
            newest_only: true,
            ..WatchOptions::plain(keys("a", ""))
        },
    );
    session.take_items();
    let row = |main, bytes| Row {
        at: VersionId::start_of(main),
        key: "a".as_bytes().into(),
        value: vec![0; bytes].into(),
        create: 2,
        version: main - 1,
        lease: 0,
    };
    hub.publish(vec![row(2, QUEUE_BYTES_MAX), row(3, 0)], 3)
        .unwrap();
    let (items, missed) = session.take_newest();
    assert!(missed && matches!(items[..], [WatchQueueItem::Events { .. }]));
    hub.publish(vec![row(4, 0)], 4).unwrap();
    let (items, missed) = session.take_newest();
    assert!(!missed && matches!(items[..], [WatchQueueItem::Events { .. }]));
}

/// A deletion alone is small, but with `prev_kv` its event carries the whole deleted value.
#[test]
fn previous_versions_count_towards_the_size_of_events() {
    const BYTES: usize = 500 << 10;
    let mut world = World::new(MemoryPool::new(usize::MAX));
    let [mut reader, mut sleeper] = [(); 2].map(|()| WatchSession::open(&world.hub));
    for session in [&mut reader, &mut sleeper] {
        session.create(
            0,
            WatchOptions {
                prev_kv: true,
                no_put: true,
                ..WatchOptions::plain(keys("a", ""))
            },
        );
    }
    for _ in 0..50 {
        world.put("a", vec![0; BYTES].into());
        world.run(Command::DeleteRange(DeleteRange {
            key: Bytes::from_static(b"a"),
            ..DeleteRange::default()
        }));
        reader.take_items();
    }
    let kept = world.hub.state.lock().ring.len();
    assert!(kept <= 2 * RING_BYTES_MAX / BYTES, "{kept} are kept");
    let events = |item: &WatchQueueItem| {
        if let WatchQueueItem::Events { events, .. } = item {
            events.len()
        } else {
            0
        }
    };
    let queued: usize = sleeper.take_items().iter().map(events).sum();
    assert!(
        queued <= QUEUE_BYTES_MAX / BYTES + 1 && world.hub.counts().1 == 1,
        "{queued} are queued"
    );
}

/// A client that does not read must neither exhaust the memory nor lose events.
#[test]
fn events_above_the_budget_are_read_again_by_slow_watchers() {
    const BYTES: usize = 100 << 10;
    let memory = MemoryPool::new(2 * RING_BYTES_MAX);
    let World { hub, .. } = World::new(memory.clone());
    let mut sessions: Vec<_> = (0..30).map(|_| WatchSession::open(&hub)).collect();
    for (number, session) in sessions.iter_mut().enumerate() {
        session.create(0, WatchOptions::plain(keys(&format!("{number:02}"), "")));
        session.take_items();
    }
    let row = |main: i64| Row {
        at: VersionId::start_of(main),
        key: format!("{:02}", main % 30).into_bytes().into(),
        value: vec![0; BYTES].into(),
        create: main,
        version: 1,
        lease: 0,
    };
    // The last session reads at once, the others do not.
    let mut read = Vec::new();
    for main in 2..1000 {
        hub.publish(vec![row(main)], main).unwrap();
        assert!(
            memory.held() <= memory.bytes_max() + 2 * BYTES,
            "{} at {main}",
            memory.held()
        );
        read.extend(
            sessions[29]
                .take_items()
                .into_iter()
                .filter_map(|item| match item {
                    WatchQueueItem::Events { events, .. } => Some(events[0].row.at.main),
                    _ => None,
                }),
        );
    }
    assert!(
        read.into_iter()
            .eq((2..1000).filter(|main| main % 30 == 29))
    );
    // A slow watcher must resume at the first event that is not in its queue. `sessions[2]` has the
    // session number 3, and its key changes at revision 2 and then every 30 revisions.
    let events = |item: &WatchQueueItem| {
        if let WatchQueueItem::Events { events, .. } = item {
            events.len()
        } else {
            0
        }
    };
    let queued: usize = sessions[2].take_items().iter().map(events).sum();
    let slow = WatcherKey { session: 3, id: 0 };
    assert!(behind(&hub).contains(&(slow, VersionId::start_of(2 + 30 * queued as i64))));
}

/// Clients that do not read their events may use up the memory budget. That must not affect a
/// client that reads.
#[test]
fn a_session_that_keeps_up_gets_events_while_memory_is_full() {
    let World { hub, .. } = World::new(MemoryPool::new(0));
    let [mut reader, mut sleeper] = [(); 2].map(|()| WatchSession::open(&hub));
    for session in [&mut reader, &mut sleeper] {
        session.create(0, WatchOptions::plain(keys("a", "")));
        session.take_items();
    }
    for main in 2..10 {
        let at = VersionId::start_of(main);
        let key = "a".as_bytes().into();
        let row = Row {
            at,
            key,
            value: Bytes::new(),
            create: 2,
            version: main - 1,
            lease: 0,
        };
        hub.publish(vec![row], main).unwrap();
        let items = reader.take_items();
        assert!(
            matches!(items[..], [WatchQueueItem::Events { .. }]),
            "{main}: {items:?}"
        );
    }
    assert!(sleeper.take_items().is_empty());
    assert_eq!(
        behind(&hub),
        [(WatcherKey { session: 2, id: 0 }, VersionId::start_of(2))]
    );
}

/// While another watcher receives parts, a client cancels a watcher and uses its ID again. Then the
/// old watcher's events are dropped for lack of memory.
#[test]
fn dropped_events_do_not_move_a_new_watcher_of_the_same_id() {
    let mut world = World::new(MemoryPool::new(0));
    world.put("a", Bytes::new());
    let mut session = WatchSession::open(&world.hub);
    let options = WatchOptions::plain(keys("a", ""));
    session.create(1, WatchOptions::plain(keys("large", "")));
    session.create(2, options.clone());
    world.put("a", Bytes::new());
    let key = |id| WatcherKey { session: 1, id };
    assert!(world.hub.state.lock().begin(key(1)));
    session.cancel(2);
    session.create(2, WatchOptions { from: 2, ..options });
    world.put("other", Bytes::new());
    assert_eq!(world.hub.state.lock().sessions[&1].oldest(), None);
    assert_eq!(behind(&world.hub), [(key(2), VersionId::start_of(2))]);
}

/// The watchers of a very large revision fall behind, and get it from the catch-up reader. If it
/// were queued directly, apply would have to build all its events in memory before it could
/// continue, and read the store for the previous version of each.
#[test]
fn a_very_large_revision_is_read_from_the_store() {
    let mut world = World::new(MemoryPool::new(RING_BYTES_MAX));
    let many = |count| {
        (0..count)
            .map(|n| {
                Op::Put(Put {
                    key: format!("k{n:05}").into(),
                    ..Put::default()
                })
            })
            .collect()
    };
    let large = |count, bytes| {
        let value = Bytes::from(vec![0; bytes]);
        let put = |n| {
            Op::Put(Put {
                key: format!("l{n}").into(),
                value: value.clone(),
                ..Put::default()
            })
        };
        (0..count).map(put).collect()
    };
    for (success, is_large) in [
        (many(REVISION_ROWS_MAX), false),
        (many(REVISION_ROWS_MAX + 1), true),
        (large(2 * FEW_ROWS, REVISION_BYTES_MAX / 2 / FEW_ROWS), true),
        (large(FEW_ROWS, REVISION_BYTES_MAX / 2 / FEW_ROWS), false),
    ] {
        let mut session = WatchSession::open(&world.hub);
        for (start, end) in [("k", "m"), ("a", "k"), ("k00007a", "")] {
            session.create(
                0,
                WatchOptions {
                    prev_kv: true,
                    ..WatchOptions::plain(keys(start, end))
                },
            );
        }
        world.run(Command::Txn(Txn {
            success,
            ..Txn::default()
        }));
        let newest = VersionId::start_of(world.view.revision());
        let late: Vec<_> = behind(&world.hub)
            .into_iter()
            .map(|(key, at)| (key.id, at))
            .collect();
        assert_eq!(late, if is_large { vec![(0, newest)] } else { vec![] });
        assert_eq!(world.hub.state.lock().ring.len() == 0, is_large);
    }
}

#[test]
fn a_blocked_session_is_skipped_and_resumes() {
    const CHANGES: usize = 200;
    // The ring gets a quarter of this budget, so the oldest changes are only in the store.
    let mut world = World::new(MemoryPool::new(32 << 20));
    let [mut reader, mut sleeper] = [(); 2].map(|()| WatchSession::open(&world.hub));
    for _ in 0..CHANGES {
        world.put("a", vec![0; 100 << 10].into());
    }
    for session in [&mut reader, &mut sleeper] {
        session.create(
            0,
            WatchOptions {
                from: 2,
                ..WatchOptions::plain(keys("a", ""))
            },
        );
    }
    let events = |item: &WatchQueueItem| {
        if let WatchQueueItem::Events { events, .. } = item {
            events.len()
        } else {
            0
        }
    };
    for session in [&reader, &sleeper] {
        let mut got = 0;
        while world.reader.run_round().unwrap() != CatchUpTurnOutcome::Idle || got < CHANGES {
            got += session.take_items().iter().map(events).sum::<usize>();
        }
        assert_eq!(got, CHANGES);
        let queued = world
            .hub
            .state
            .lock()
            .sessions
            .values()
            .map(|queue| queue.bytes())
            .max();
        assert!(queued.unwrap() < 3 * QUEUE_BYTES_MAX, "{queued:?}");
    }
}

/// Sessions that are equally far behind the ring need no more turns of the reader than one session.
/// They also share each event in memory, which a second read of the row would have built again.
#[test]
fn the_reader_reads_a_row_once_for_all_sessions() {
    const CHANGES: usize = 50;
    let mut world = World::new(MemoryPool::new(usize::MAX));
    for _ in 0..CHANGES {
        world.put("a", vec![0; 300].into());
    }
    let turns_for = |count: usize| {
        // The ring of a new hub is empty, so all events come from the store.
        let hub = WatchHub::new(world.view.clone(), MemoryPool::new(usize::MAX));
        let mut reader = CatchUpReader::new(hub.clone());
        reader.piece_bytes = 1000..=1000;
        let mut sessions: Vec<_> = (0..count).map(|_| WatchSession::open(&hub)).collect();
        for session in &mut sessions {
            session.create(
                0,
                WatchOptions {
                    from: 2,
                    ..WatchOptions::plain(keys("a", ""))
                },
            );
        }
        let mut turns = 0_usize;
        while reader.run_round().unwrap() != CatchUpTurnOutcome::Idle {
            turns += 1;
        }
        let events = |item: WatchQueueItem| {
            if let WatchQueueItem::Events { events, .. } = item {
                events
            } else {
                Vec::new()
            }
        };
        let received: Vec<Vec<Arc<WatchEvent>>> = sessions
            .iter()
            .map(|session| session.take_items().into_iter().flat_map(events).collect())
            .collect();
        for got in &received {
            assert_eq!(got.len(), CHANGES);
            assert!(
                got.iter()
                    .zip(&received[0])
                    .all(|(one, other)| Arc::ptr_eq(one, other)),
                "a row was read twice"
            );
        }
        turns
    };
    let alone = turns_for(1);
    assert!(alone > 1, "the log must be read in several pieces");
    assert_eq!(turns_for(20), alone);
}

/// An action that the property test takes while watchers catch up.
#[derive(Debug, Clone)]
enum Act {
    /// Puts the first `keys` of the keys `a`, `b`, `c` and so on, in one revision.
    Put {
        keys: u8,
        bytes: usize,
    },
    Delete,
    Compact {
        back: i64,
    },
    Watch {
        session: usize,
        start: u8,
        end: u8,
        back: i64,
        prev_kv: bool,
    },
    Cancel {
        session: usize,
        id: i64,
    },
    Progress {
        session: usize,
    },
    Take {
        session: usize,
    },
    ReadRound,
}

fn act() -> impl Strategy<Value = Act> {
    // Large values fill queues and memory.
    let bytes = prop_oneof![9 => 0..300_usize, 1 => Just(1 << 20)];
    let session = 0..3_usize;
    prop_oneof![
        6 => (1..6_u8, bytes).prop_map(|(keys, bytes)| Act::Put { keys, bytes }),
        1 => Just(Act::Delete),
        1 => (0..20_i64).prop_map(|back| Act::Compact { back }),
        3 => (session.clone(), b'a'..b'f', b'a'..b'h', -2..30_i64, any::<bool>())
            .prop_map(|(session, start, end, back, prev_kv)| Act::Watch { session, start, end, back, prev_kv }),
        1 => (session.clone(), 0..4_i64).prop_map(|(session, id)| Act::Cancel { session, id }),
        1 => session.clone().prop_map(|session| Act::Progress { session }),
        3 => session.prop_map(|session| Act::Take { session }),
        5 => Just(Act::ReadRound),
    ]
}

/// The events that a watcher should receive, and those that it has received.
struct Received {
    keys: WatchedKeys,
    from: Revision,
    got: Vec<VersionId>,
    ended: bool,
}

/// A client that checks everything that its stream delivers.
struct Client {
    session: WatchSession,
    /// Watchers that the client has requested, and whose `Created` item has not arrived yet.
    asked: Vec<Received>,
    received: BTreeMap<i64, Received>,
    /// The watcher that got a part of a revision, and must get the rest next.
    unfinished: Option<i64>,
}

impl Client {
    /// Consumes the queued items, and returns whether there were any.
    fn take(&mut self, rows: &[Row]) -> bool {
        let items = self.session.take_items();
        for item in &items {
            if let Some(id) = self.unfinished.take() {
                let next_watcher = match item {
                    WatchQueueItem::Events { watcher, .. }
                    | WatchQueueItem::Canceled { watcher, .. }
                    | WatchQueueItem::Compacted { watcher, .. } => watcher,
                    _ => panic!("{item:?} comes between the parts of a revision"),
                };
                assert_eq!(
                    *next_watcher, id,
                    "it comes between the parts of a revision"
                );
            }
            match item {
                WatchQueueItem::Events {
                    watcher,
                    events,
                    unfinished,
                    ..
                } => {
                    let received = self
                        .received
                        .get_mut(watcher)
                        .expect("its creation comes first");
                    assert!(!received.ended);
                    received.got.extend(events.iter().map(|event| event.row.at));
                    assert!(
                        received.is_right(rows),
                        "{:?} of {:?}",
                        received.got,
                        received.wanted(rows)
                    );
                    self.unfinished = unfinished.then_some(*watcher);
                }
                WatchQueueItem::Created { watcher, .. } => {
                    drop(self.received.insert(*watcher, self.asked.remove(0)))
                }
                WatchQueueItem::Canceled { watcher, .. } => {
                    drop(self.received.remove(watcher).expect("it was created"))
                }
                WatchQueueItem::Compacted { watcher, .. } => {
                    self.received
                        .get_mut(watcher)
                        .expect("it was created")
                        .ended = true
                }
                WatchQueueItem::Progress { watcher, revision } => {
                    assert!(self.received[watcher].has_all(rows, *revision))
                }
                WatchQueueItem::ProgressOfAll { revision, .. } => {
                    assert!(
                        self.received
                            .values()
                            .all(|received| received.ended || received.has_all(rows, *revision))
                    );
                }
                WatchQueueItem::Refused { .. } => unreachable!("nothing was refused"),
            }
        }
        for (id, Received { got, .. }) in self
            .received
            .iter()
            .filter(|(id, received)| !received.ended && self.unfinished != Some(**id))
        {
            let next = self.received[id].wanted(rows).get(got.len()).copied();
            assert!(
                next.zip(got.last().copied())
                    .is_none_or(|(next, last)| next.main > last.main),
                "half a revision"
            );
        }
        !items.is_empty()
    }
}

impl Received {
    fn wanted(&self, rows: &[Row]) -> Vec<VersionId> {
        let wanted = rows
            .iter()
            .filter(|row| row.at.main >= self.from && self.keys.contains(&row.key));
        wanted.map(|row| row.at).collect()
    }

    /// Whether the watcher has received a prefix of its expected events, without gaps or
    /// duplicates.
    fn is_right(&self, rows: &[Row]) -> bool {
        self.wanted(rows).starts_with(&self.got)
    }

    fn has_all(&self, rows: &[Row], revision: Revision) -> bool {
        self.wanted(rows)
            .get(self.got.len())
            .is_none_or(|next| next.main > revision)
    }
}

proptest! {
    /// With the small values of `piece`, the catch-up reader reads so few bytes at a time that it
    /// delivers most revisions in parts.
    #[test]
    fn every_watcher_gets_every_event_once_and_in_order(
        acts in proptest::collection::vec(act(), 1..80),
        memory in prop_oneof![Just(4 << 20), Just(usize::MAX)],
        piece in prop_oneof![Just(1), Just(1000), Just(1 << 20)],
        tenant in prop_oneof![Just(600), Just(5000), Just(usize::MAX)],
    ) {
        let mut world = World::new(MemoryPool::new(memory));
        world.reader.piece_bytes = piece..=piece;
        let client = |_| Client {
            session: WatchSession::open(&world.hub),
            asked: Vec::new(),
            received: BTreeMap::new(),
            unfinished: None,
        };
        let mut clients: Vec<_> = (0..3).map(client).collect();
        // Under a small limit, these two often fall behind within a revision.
        let tenant = MemoryPool::new(tenant);
        clients[1..].iter().for_each(|client| client.session.set_tenant(tenant.clone()));
        for act in acts {
            let newest = world.view.revision();
            match act {
                Act::Put { keys, bytes } => {
                    let value = Bytes::from(vec![0; bytes]);
                    let put = |key| Op::Put(Put { key: vec![key].into(), value: value.clone(), ..Put::default() });
                    let success = (b'a'..b'a' + keys).map(put).collect();
                    world.run(Command::Txn(Txn { success, ..Txn::default() }));
                }
                Act::Delete => {
                    let key = Bytes::from_static(b"a");
                    let range_end = Bytes::from_static(b"z");
                    world.run(Command::DeleteRange(DeleteRange { key, range_end, prev_kv: false }));
                }
                Act::Compact { back } => world.run(Command::Compact { revision: newest - back }),
                Act::Watch { session, start, end, back, prev_kv } => {
                    let end = if end <= start { vec![] } else { vec![end] };
                    let keys = WatchedKeys::of_request(vec![start].into(), end.into()).unwrap();
                    let from = (newest + 1 - back).max(1);
                    let options = WatchOptions { from, prev_kv, ..WatchOptions::plain(keys.clone()) };
                    clients[session].session.create(0, options);
                    clients[session].asked.push(Received { keys, from, got: Vec::new(), ended: false });
                }
                Act::Cancel { session, id } => drop(clients[session].session.cancel(id)),
                Act::Progress { session } => {
                    clients[session].session.progress_of(0..4);
                    clients[session].session.progress_of_all(1);
                }
                Act::Take { session } => drop(clients[session].take(&world.rows)),
                Act::ReadRound => drop(world.reader.run_round().unwrap()),
            }
        }
        // The reader may wait for memory that a client frees, even by finding its queue empty. So
        // only a turn after the clients' turn shows that the reader is idle.
        loop {
            let taken = clients.iter_mut().filter_map(|client| client.take(&world.rows).then_some(())).count();
            if world.reader.run_round().unwrap() == CatchUpTurnOutcome::Idle && taken == 0 {
                break;
            }
        }
        // An idle turn may still have ended compacted watchers.
        for client in &mut clients {
            client.take(&world.rows);
        }
        for received in clients.iter().flat_map(|client| client.received.values()) {
            prop_assert!(received.ended || received.has_all(&world.rows, Revision::MAX - 1), "{:?}", received.got);
        }
        prop_assert_eq!(world.hub.counts().1, 0);
    }
}

/// Many watchers have to catch up at once when their client has read nothing for a while. A
/// publication may have to wait for one turn of the reader, so the reader must split the work into
/// many turns.
#[test]
fn many_catching_up_watchers_do_not_delay_publishing() {
    const WATCHERS: usize = 2000;
    const OF_ALL: usize = 20;
    const REVISIONS: i64 = 25_000;
    // Each revision has two changes, and each key a watcher of its own.
    let at = |change: usize| VersionId {
        main: change as i64 / 2,
        sub: change as u32 % 2,
    };
    let key = |number: usize| format!("{:04}", number % WATCHERS).into_bytes();
    let row = |change: usize| {
        let at = at(change);
        Row {
            at,
            key: key(change).into(),
            value: Bytes::new(),
            create: at.main,
            version: 1,
            lease: 0,
        }
    };
    let World {
        hub, mut reader, ..
    } = World::new(MemoryPool::new(usize::MAX));
    let publish = |main: i64| {
        let change = 2 * main as usize;
        hub.publish(vec![row(change), row(change + 1)], main)
            .unwrap();
    };
    (2..REVISIONS).for_each(publish);
    let mut session = WatchSession::open(&hub);
    for number in 0..WATCHERS + OF_ALL {
        let (from, to) = if number < WATCHERS {
            (key(number), Vec::new())
        } else {
            (vec![0], vec![0])
        };
        let keys = WatchedKeys::of_request(from.into(), to.into()).unwrap();
        session.create(
            0,
            WatchOptions {
                from: 2,
                ..WatchOptions::plain(keys)
            },
        );
    }

    let mut received = vec![Vec::new(); WATCHERS + OF_ALL];
    let mut turns = 0;
    std::thread::scope(|scope| {
        let publishing = scope.spawn(|| {
            for main in REVISIONS..REVISIONS + 100 {
                // Spread the publications over the turns.
                std::thread::sleep(std::time::Duration::from_millis(1));
                publish(main);
            }
        });
        loop {
            let is_last = publishing.is_finished();
            let queued: usize = hub
                .state
                .lock()
                .sessions
                .values()
                .map(|queue| queue.bytes())
                .sum();
            assert!(
                queued < 2 * QUEUE_BYTES_MAX + 2 * (OF_ALL + 1) * 200,
                "{queued}"
            );
            let items = session.take_items();
            let is_quiet = items.is_empty();
            for item in items {
                let WatchQueueItem::Events {
                    watcher, events, ..
                } = item
                else {
                    continue;
                };
                received[watcher as usize].extend(events.iter().map(|event| event.row.at));
            }
            assert!(
                received[WATCHERS..]
                    .iter()
                    .all(|received| received.len() % 2 == 0),
                "a revision is split"
            );
            let is_idle = reader.run_round().unwrap() == CatchUpTurnOutcome::Idle;
            turns += usize::from(!is_idle);
            if is_idle && is_quiet && is_last {
                return publishing.join().unwrap();
            }
        }
    });
    assert!(turns >= 100, "only {turns} turns");
    for (number, received) in received.into_iter().enumerate() {
        let changes = 4..2 * (REVISIONS as usize + 100);
        let wanted = changes.filter(|change| number >= WATCHERS || change % WATCHERS == number);
        assert!(wanted.map(at).eq(received), "watcher {number}");
    }
}
