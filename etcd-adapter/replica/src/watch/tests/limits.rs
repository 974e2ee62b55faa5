//! What many watchers, and the streams of one tenant, can make of a small write.

use super::*;

/// The events of these items, each with its watcher.
fn events_of(items: &[WatchQueueItem]) -> impl Iterator<Item = (i64, VersionId)> {
    let of_item = |item: &WatchQueueItem| match item {
        WatchQueueItem::Events {
            watcher, events, ..
        } => events
            .iter()
            .map(|event| (*watcher, event.row.at))
            .collect(),
        _ => Vec::new(),
    };
    items.iter().flat_map(of_item)
}

fn delete(key: &'static str, range_end: &'static str) -> Command {
    Command::DeleteRange(DeleteRange {
        key: key.into(),
        range_end: range_end.into(),
        prev_kv: false,
    })
}

/// The watchers get the delete from the ring with the larger budget, and from the store with the
/// smaller one.
#[test]
fn a_delete_for_many_watchers_stays_within_the_budget() {
    const KEYS: u32 = 400;
    const WATCHERS: usize = 400;
    for budget in [128 << 10, 1 << 20] {
        let memory = MemoryPool::new(budget);
        let mut world = World::new(memory.clone());
        (0..KEYS).for_each(|number| world.put(&format!("a/{number:03}"), Bytes::new()));
        let [mut greedy, mut other] = [(); 2].map(|()| WatchSession::open(&world.hub));
        for _ in 0..WATCHERS {
            greedy.create(0, WatchOptions::plain(keys("a/", "a0")));
        }
        other.create(0, WatchOptions::plain(keys("a/399", "")));
        world.run(delete("a/", "a0"));
        assert_eq!(events_of(&other.take_items()).count(), 1);

        let mut received = vec![Vec::new(); WATCHERS];
        loop {
            let (items, _charged) = greedy.take_charged();
            let events: Vec<_> = events_of(&items).collect();
            let held = memory.held();
            assert!(
                events.len() * size_of::<usize>() <= held && held <= 2 * budget,
                "{held} for {}",
                events.len()
            );
            events
                .into_iter()
                .for_each(|(watcher, at)| received[watcher as usize].push(at.sub));
            assert!(
                received
                    .iter()
                    .all(|got| got.is_empty() || got.iter().copied().eq(0..KEYS)),
                "half a revision"
            );
            drop((items, _charged));
            if world.reader.run_round().unwrap() == CatchUpTurnOutcome::Idle {
                break;
            }
        }
        assert!(received.iter().all(|got| !got.is_empty()) && world.hub.counts().1 == 0);
    }
}

/// Watchers that want none of the events take no memory, but apply must still look at each for each
/// event.
#[test]
fn watchers_that_only_cost_work_fall_behind_too() {
    let mut world = World::new(MemoryPool::new(usize::MAX));
    (0..500).for_each(|number| world.put(&format!("a/{number:03}"), Bytes::new()));
    let mut session = WatchSession::open(&world.hub);
    let all = WatchOptions::plain(keys("a/", "a0"));
    let later = world.view.revision() + 3;
    for _ in 0..200 {
        session.create(
            0,
            WatchOptions {
                no_delete: true,
                ..all.clone()
            },
        );
        session.create(
            0,
            WatchOptions {
                from: later,
                ..all.clone()
            },
        );
    }
    world.run(delete("a/", "a0"));
    assert_eq!(world.hub.counts(), (400, 400));
    while world.reader.run_round().unwrap() != CatchUpTurnOutcome::Idle {}
    world.put("b", Bytes::new());
    world.put("a/1", Bytes::new());
    assert!(
        events_of(&session.take_items()).eq((0..400).map(|id| (id, VersionId::start_of(later))))
    );
}

/// Each small delete makes an event with a large previous version, for a stream of its own that
/// does not read.
#[test]
fn a_tenants_streams_share_one_limit_for_events() {
    const BYTES: usize = 100 << 10;
    // This budget has no space for a ring, so it counts only the events that streams hold.
    let memory = MemoryPool::new(0);
    let tenant = MemoryPool::new(5 * BYTES);
    let mut world = World::new(memory.clone());
    let sessions = [(); 30].map(|()| WatchSession::open(&world.hub));
    let sessions = (0..).zip(sessions).map(|(number, mut session)| {
        let key = format!("a/{number}");
        world.put(&key, vec![0; BYTES].into());
        session.set_tenant(tenant.clone());
        session.create(
            0,
            WatchOptions {
                prev_kv: true,
                ..WatchOptions::plain(keys(&key, ""))
            },
        );
        session
    });
    let sessions: Vec<_> = sessions.collect();
    let mut other = WatchSession::open(&world.hub);
    other.set_tenant(MemoryPool::new(5 * BYTES));
    other.create(0, WatchOptions::plain(keys("a/9", "")));
    world.run(delete("a/", "a0"));
    assert!(memory.held() < 7 * BYTES, "{}", memory.held());
    assert_eq!(events_of(&other.take_items()).count(), 1);
    assert_eq!(world.reader.run_round().unwrap(), CatchUpTurnOutcome::Idle);
    drop(sessions);
    assert_eq!((tenant.held(), memory.held()), (0, 0));
}

#[test]
fn a_tenants_limit_holds_within_one_round_of_the_catch_up_reader() {
    const BYTES: usize = 100 << 10;
    let mut world = World::new(MemoryPool::new(64 << 20));
    let tenant = MemoryPool::new(5 * BYTES);
    world.put("a", vec![0; BYTES].into());
    let from = world.view.revision();
    let mut sessions = [(); 30].map(|()| WatchSession::open(&world.hub));
    for session in &mut sessions {
        session.set_tenant(tenant.clone());
        session.create(
            0,
            WatchOptions {
                from,
                ..WatchOptions::plain(keys("a", ""))
            },
        );
    }
    let mut received = 0;
    while received < sessions.len() {
        while world.reader.run_round().unwrap() != CatchUpTurnOutcome::Idle {}
        assert!(
            (BYTES..7 * BYTES).contains(&tenant.held()),
            "{}",
            tenant.held()
        );
        received += sessions
            .iter_mut()
            .map(|session| events_of(&session.take_items()).count())
            .sum::<usize>();
    }
    assert_eq!(received, sessions.len());
}
