use bytes::Bytes;
use journal_client::{
    CheckedTail, Checkpoint, Entry, Journal, JournalDescription, MemoryJournal, PlannedOutcome,
    RefusalReason, RegisteredCheckpoint,
};
use proto::JournalId;

use super::maintenance::{FORGET_EVERY, FORGET_STEPS, REST_MIN};
use super::*;
use crate::checkpoint::note::CheckpointNoteCommand;
use crate::checkpoint::votes::CheckpointHashVerdict;
use crate::lease_clock::{GRACE, TICK};
use crate::process::store_space::{FileSystemSpace, MeasureSpace};
use crate::proposal::{ProposalSendingLoop, ProposeError};
use crate::snapshot::SnapshotClosed;
use crate::store::{MemoryEngine, RocksOptions};
use etcd_state::command::{AlarmAction, AlarmKind, DeleteRange, Hello, JournaledStatusReport, Put};
use etcd_state::mvcc::ContentHasher;
use etcd_state::noise;

const TIMEOUT: Duration = Duration::from_secs(7);

fn put(key: &'static str) -> Command {
    Command::Put(Put {
        key: key.into(),
        ..Default::default()
    })
}

fn applier(memory: Arc<MemoryEngine>) -> Applier {
    Applier::new(
        MvccState::new(1),
        Store::memory(memory),
        1,
        BlockingMode::Tasks,
    )
}

/// The services of an adapter that begins with an empty store.
fn subscribers(proposer: &Proposer) -> ApplySubscribers {
    let answer = CheckedTail {
        start: Position(1),
        tail: Position(1),
        term: 1,
    };
    ApplySubscribers {
        name: "a".into(),
        node: None,
        proposer: proposer.clone(),
        reads: ReadConfirmer::new(proposer.clone(), Position(1), answer, TIMEOUT),
        hub: WatchHub::new(
            applier(Arc::new(MemoryEngine::new())).view.clone(),
            etcd_memory::MemoryPool::new(usize::MAX),
        ),
        leases: Arc::new(Mutex::new(LeaseClock::new(Instant::now(), TIMEOUT))),
        member: Box::new(|_| true),
    }
}

/// Reads all entries from a position on, once the journal's tail has reached `tail`.
async fn read(journal: &MemoryJournal, from: Position, tail: Position) -> EntryRun {
    while journal.check_tail().await.unwrap().tail < tail {
        sleep(Duration::from_millis(10)).await;
    }
    journal
        .tail(from)
        .await
        .unwrap()
        .next()
        .await
        .unwrap()
        .unwrap()
}

/// The payloads of another adapter: its `Hello`, and an entry for each list of commands.
fn payloads(commands: impl IntoIterator<Item = Vec<Command>>) -> Vec<Bytes> {
    let peer_urls = Vec::new();
    let client_urls = Vec::new();
    let hello = Hello {
        name: "b".into(),
        peer_urls,
        client_urls,
        nonce: 1,
        replaces: Position::NONE,
        level: 1,
        node: None,
    };
    let entry = |(commands, seq)| EntryBody {
        producer: Position(1),
        seq,
        status_report: None,
        commands,
        callers: vec![],
    };
    let bodies = [EntryBody::hello(hello)]
        .into_iter()
        .chain(commands.into_iter().zip(1..).map(entry));
    bodies.map(|body| command::encode(&body)).collect()
}

fn run(from: Position, payloads: &[Bytes]) -> EntryRun {
    let entries = payloads.iter().zip(from.0..);
    let entries = entries.map(|(payload, n)| TailEntry {
        position: Position(n),
        payload: payload.clone(),
        ..TailEntry::default()
    });
    let to = Position(from.0 + payloads.len() as u64);
    EntryRun {
        from,
        to,
        entries: entries.collect(),
        watermark: to,
        term: 1,
        mark: None,
    }
}

/// A put with `ignore_value` writes the key's existing value again, so an entry of a hundred bytes
/// may write a megabyte. Batches must therefore be limited by the bytes that they write.
#[tokio::test]
async fn a_large_run_of_entries_is_written_in_parts() {
    let put = Put {
        key: "k".into(),
        value: vec![7; 1 << 20].into(),
        ..Put::default()
    };
    let keep = Put {
        key: "k".into(),
        ignore_value: true,
        ..Put::default()
    };
    let puts = [put]
        .into_iter()
        .chain(vec![keep; 39])
        .map(|put| vec![Command::Put(put)]);
    let memory = Arc::new(MemoryEngine::new());
    let mut applier = applier(memory.clone());
    applier
        .apply(vec![run(Position(1), &payloads(puts))])
        .unwrap();
    assert_eq!(
        (applier.view.revision(), applier.view.applied()),
        (41, Position(42))
    );
    assert_eq!((memory.len(), applier.metrics.commit.count()), (40, 5));
}

/// The entries are short in the journal, and write nothing, but a batch holds them decoded.
#[tokio::test]
async fn a_run_that_expands_a_lot_is_written_in_parts() {
    let delete = Command::DeleteRange(DeleteRange {
        key: vec![7; 1 << 20].into(),
        range_end: Bytes::new(),
        prev_kv: false,
    });
    let payloads = payloads(vec![vec![delete]; 20]);
    assert!(payloads.iter().all(|payload| payload.len() < 10_000));
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    applier.apply(vec![run(Position(1), &payloads)]).unwrap();
    assert_eq!(applier.metrics.commit.count(), 3);
}

#[tokio::test]
async fn apply_skips_stray_bytes_and_stops_before_an_unknown_format() {
    let mut payloads = payloads([vec![put("before")], vec![put("after")]]);
    payloads.insert(2, Bytes::from_static(b"hello"));
    payloads.insert(3, Bytes::from_static(b"\xf5kv\x03"));
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    applier.apply(vec![run(Position(1), &payloads)]).unwrap();
    assert_eq!(applier.view.applied(), Position(4));
    assert_eq!(applier.view.revision(), 2);
    assert!(applier.apply_status.lock().stopped_by_level.is_some());
}

/// Applies a `Hello`, a put, this payload, and the producer's second put. Returns the next position
/// to apply, the revision, and whether apply has stopped.
fn apply_between_two_puts(payload: &[u8]) -> (Position, i64, bool) {
    let mut payloads = payloads([vec![put("before")], vec![put("after")]]);
    payloads.insert(2, Bytes::copy_from_slice(payload));
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    applier.apply(vec![run(Position(1), &payloads)]).unwrap();
    let has_stopped = applier.apply_status.lock().stopped_by_level.is_some();
    (applier.view.applied(), applier.view.revision(), has_stopped)
}

/// Each entry begins with the format, the level, the producer and the sequence number. Before a
/// `Hello` stand the signature, the format of LZ4, and the entry's length, also in LZ4's own way.
#[tokio::test]
async fn apply_stops_before_an_adapters_entry_that_it_cannot_read() {
    for (what, payload) in [
        (
            "a flag of a put",
            &b"\x01\x01\x01\x02\0\x01\x01\x80\0\x01k\0"[..],
        ),
        ("a command", b"\x01\x01\x01\x02\0\x01\x3f"),
        ("a flag of the entry", b"\x01\x01\x01\x02\x80\0"),
        ("a field at the end", b"\x01\x01\x01\x02\0\0more"),
        ("a level", b"\x01\x7f\x01\x02\0\0"),
        (
            "a field of a `Hello`",
            b"\xf5kv\x02\x12\xf0\x03\x01\x01\0\0\0\x01\x0f\x01c\0\0\x02\0\x01more",
        ),
        (
            "the level of a `Hello`",
            b"\xf5kv\x02\x07\x70\x01\x7f\0\0\0\x01\x0f",
        ),
    ] {
        assert_eq!(
            apply_between_two_puts(payload),
            (Position(3), 2, true),
            "{what}"
        );
    }
}

/// These payloads begin like an entry, but no release would apply them here.
#[tokio::test]
async fn stray_bytes_that_resemble_an_entry_stop_no_adapter() {
    for (what, payload) in [
        ("a text after the byte 1", &b"\x01hello, world"[..]),
        ("the number 1", &1u64.to_le_bytes()),
        ("the number 257", &257u64.to_le_bytes()),
        ("the number 513", &513u64.to_le_bytes()),
        ("a version, a type and a count", b"\x01\x07\0\0\0\x01more"),
        ("no level", b"\x01\0\x01\x02more"),
        ("a producer that is not live", b"\x01\x01\x02\x01more"),
        ("a repeated sequence number", b"\x01\x01\x01\x01more"),
        ("an early sequence number", b"\x01\x7f\x01\x03more"),
    ] {
        assert_eq!(
            apply_between_two_puts(payload),
            (Position(5), 3, false),
            "{what}"
        );
    }
}

#[tokio::test]
async fn a_signed_entry_that_does_not_decompress_is_not_skipped() {
    // A block that is cut, a length beyond the limit, and a header that is cut.
    for damaged in [&b"\xf5kv\x02\x19\x1fa"[..], b"\xf5kv\x02\x19", b"\xf5kv"] {
        let mut payloads = payloads([vec![put("before")], vec![put("after")]]);
        payloads.insert(2, Bytes::from_static(damaged));
        let mut applier = applier(Arc::new(MemoryEngine::new()));
        let end = applier
            .apply(vec![run(Position(1), &payloads)])
            .unwrap_err();
        assert!(end.to_string().contains("position 3"), "{end}");
        assert!(applier.view.applied() <= Position(3));
    }
}

/// One sweep should cover all compactions that are due, because each sweep walks the whole index.
#[tokio::test(start_paused = true)]
async fn compactions_due_together_are_swept_once() {
    let (proposer, _proposals) =
        ProposalSendingLoop::for_tests(Arc::new(MemoryJournal::new("sweeping")));
    let memory = Arc::new(MemoryEngine::new());
    let mut applier = applier(memory.clone());
    applier.notify(subscribers(&proposer));
    // Each entry compacts twice to the same revision, so its second compaction is refused.
    let compact = |revision| Command::Compact { revision };
    let commands = (0..100).map(|n| vec![put("k"), compact(n + 2), compact(n + 2)]);
    for (payload, n) in payloads(commands).chunks(1).zip(1..) {
        applier.apply(vec![run(Position(n), payload)]).unwrap();
    }
    sleep(FORGET_AFTER).await;
    for _ in 0..100 {
        applier.maintain().unwrap();
        sleep(FORGET_EVERY).await;
    }
    assert_eq!((memory.len(), applier.view.store().swept()), (1, 101));
    let AdapterMetrics {
        compaction,
        compaction_pause,
        ..
    } = &*applier.metrics;
    // Expect one compaction with two steps: one in which the index forgets, and one in which the
    // store is swept.
    assert_eq!((compaction.count(), compaction_pause.count()), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn maintenance_ticks_often_only_while_it_has_work() {
    let (proposer, _proposals) =
        ProposalSendingLoop::for_tests(Arc::new(MemoryJournal::new("quiet")));
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    applier.notify(subscribers(&proposer));
    let is_busy = |applier: &Applier| applier.next_round() == Instant::now() + FORGET_EVERY;
    assert!(!is_busy(&applier));
    let commands = vec![put("k"), put("k"), Command::Compact { revision: 3 }];
    applier
        .apply(vec![run(Position(1), &payloads([commands]))])
        .unwrap();
    while is_busy(&applier) {
        applier.maintain().unwrap();
        sleep(FORGET_EVERY).await;
    }
    assert_eq!(applier.store.swept(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_requested_full_sweep_drops_what_sweeps_have_skipped() {
    let (proposer, _proposals) =
        ProposalSendingLoop::for_tests(Arc::new(MemoryJournal::new("sweeping")));
    let memory = Arc::new(MemoryEngine::new());
    let mut applier = applier(memory.clone());
    applier.notify(subscribers(&proposer));
    applier.garbage.forget_after = Duration::ZERO;
    let puts = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "a"].map(put);
    applier
        .apply(vec![run(
            Position(1),
            &payloads([puts.into(), vec![Command::Compact { revision: 11 }]]),
        )])
        .unwrap();
    applier.store.flush().unwrap();
    for rows in [10, 9] {
        for _ in 0..10 {
            applier.maintain().unwrap();
            sleep(FORGET_EVERY).await;
        }
        assert_eq!((memory.len(), applier.store.swept()), (rows, 11));
        applier.store.request_full_sweep(11);
    }
}

/// While entries arrive, a round of maintenance forgets only `FORGET_STEPS` versions. Without
/// entries it must forget more. Otherwise millions of keys would take minutes, while writes may be
/// waiting for the space to be freed.
#[tokio::test(start_paused = true)]
async fn forgetting_pauses_while_entries_arrive() {
    let (proposer, _proposals) =
        ProposalSendingLoop::for_tests(Arc::new(MemoryJournal::new("forgetting")));
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    applier.notify(subscribers(&proposer));
    let keys = 10 * FORGET_STEPS as u64;
    let puts = (0..2 * keys).map(|n| {
        Command::Put(Put {
            key: (n % keys).to_string().into(),
            ..Default::default()
        })
    });
    let payloads = payloads([
        puts.chain([Command::Compact {
            revision: 2 * keys as i64 + 1,
        }])
        .collect(),
        Vec::new(),
    ]);
    applier
        .apply(vec![run(Position(1), &payloads[..2])])
        .unwrap();
    applier.store.flush().unwrap();
    sleep(FORGET_AFTER).await;
    let left = |applier: &Applier| {
        applier
            .view
            .with_state(|state| (state.index().versions(), state.will_shrink()))
    };
    applier
        .apply(vec![run(Position(3), &payloads[2..])])
        .unwrap();
    applier.maintain().unwrap();
    assert_eq!(left(&applier), (2 * keys - FORGET_STEPS as u64, true));
    sleep(FORGET_EVERY).await;
    applier.maintain().unwrap();
    assert_eq!(left(&applier), (keys, false));
}

/// After a replay, the store must hold only the rows that survived compaction, not all rows that
/// were ever written.
#[tokio::test(start_paused = true)]
async fn a_replay_drops_compacted_rows() {
    let journal = MemoryJournal::new("replaying");
    let put = Command::Put(Put {
        key: "k".into(),
        value: vec![7; 1 << 20].into(),
        ..Default::default()
    });
    let commands = (0..100).map(|n| match n % 10 {
        9 => vec![put.clone(), Command::Compact { revision: n }],
        _ => vec![put.clone()],
    });
    for payload in payloads(commands) {
        journal.append(Entry::new(payload)).await.unwrap();
    }
    let memory = Arc::new(MemoryEngine::new());
    let mut applier = applier(memory.clone());
    applier.catch_up(&journal, Position(102)).await.unwrap();
    assert_eq!(applier.view.revision(), 101);
    // The last compaction was to revision 99, so the versions of revisions 99, 100 and 101 remain.
    assert_eq!(memory.len(), 3);
}

/// A store that fills most of its disk cannot grow by half. Its replay must drop compacted rows
/// sooner, or the store could run but never be rebuilt.
#[tokio::test(start_paused = true)]
async fn a_replay_drops_compacted_rows_when_space_is_short() {
    let journal = MemoryJournal::new("replaying");
    let dir = tempfile::tempdir().unwrap();
    for payload in payloads([vec![put("k"); 10], vec![Command::Compact { revision: 11 }]]) {
        journal.append(Entry::new(payload)).await.unwrap();
    }
    let plenty: MeasureSpace = |_| {
        Ok(FileSystemSpace {
            total: 1000,
            free: 900,
        })
    };
    let little: MeasureSpace = |_| {
        Ok(FileSystemSpace {
            total: 1000,
            free: 100,
        })
    };
    for (measure, rows) in [(plenty, 10), (little, 1)] {
        let memory = Arc::new(MemoryEngine::new());
        let mut applier = applier(memory.clone());
        applier.garbage.store_space = Some(StoreSpace::begin(dir.path(), measure).unwrap());
        applier.catch_up(&journal, Position(4)).await.unwrap();
        assert_eq!(memory.len(), rows);
    }
}

/// The snapshot must not change while keys are deleted, compacted and forgotten.
#[tokio::test(start_paused = true)]
async fn a_snapshot_shows_one_position_until_it_is_revoked() {
    const KEYS: usize = 5000;
    let dir = tempfile::tempdir().unwrap();
    let rocks = Store::rocks(dir.path(), &RocksOptions::default()).unwrap();
    for store in [Store::memory(Arc::new(MemoryEngine::new())), rocks] {
        let (proposer, _proposals) =
            ProposalSendingLoop::for_tests(Arc::new(MemoryJournal::new("holding")));
        let mut applier = Applier::new(MvccState::new(1), store, 1, BlockingMode::Tasks);
        applier.notify(subscribers(&proposer));
        applier.garbage.forget_after = Duration::ZERO;
        let puts = (0..KEYS).map(|n| {
            Command::Put(Put {
                key: format!("k{n}").into(),
                value: vec![0; 200].into(),
                ..Default::default()
            })
        });
        let delete = DeleteRange {
            key: "k".into(),
            range_end: "l".into(),
            ..Default::default()
        };
        let compact = Command::Compact {
            revision: KEYS as i64 + 2,
        };
        let payloads = payloads([puts.collect(), vec![Command::DeleteRange(delete), compact]]);
        applier
            .apply(vec![run(Position(1), &payloads[..2])])
            .unwrap();

        let snapshots = applier.snapshots.clone();
        let opening = tokio::spawn(async move { snapshots.open().await.unwrap() });
        tokio::task::yield_now().await;
        applier.maintain().unwrap();
        applier
            .apply(vec![run(Position(3), &payloads[2..])])
            .unwrap();
        applier.store.flush().unwrap();
        applier.maintain().unwrap();
        // Only now does the `opening` task determine which versions existed at the snapshot's
        // position.
        let mut snapshot = opening.await.unwrap();
        assert_eq!(
            (snapshot.position, snapshot.revision),
            (Position(3), KEYS as i64 + 1)
        );
        assert_eq!(snapshot.versions(), KEYS, "the index has forgotten some");
        while applier.view.with_state(MvccState::will_shrink) {
            applier.maintain().unwrap();
            sleep(REST_MIN).await;
        }
        // The open snapshot does not block the sweep. Only the tombstones stay in the store.
        for _ in 0..100 {
            applier.maintain().unwrap();
            sleep(FORGET_EVERY).await;
        }
        let stored = applier
            .store
            .scan(
                Default::default(),
                etcd_state::mvcc::VersionId::end_of(i64::MAX),
                usize::MAX,
                usize::MAX,
            )
            .unwrap();
        assert!(stored.len() == KEYS && stored.iter().all(|row| row.is_tombstone()));
        let mut rows = Vec::new();
        while let Some(some) = Some(snapshot.rows().unwrap()).filter(|some| !some.is_empty()) {
            rows.extend(some);
        }
        assert!(rows.len() == KEYS && rows.iter().all(|row| !row.is_tombstone()));
        assert!(!snapshot.records().unwrap().is_empty());
        assert!(applier.snapshots.any_open() && applier.snapshots.revoke_oldest());
        assert!(
            matches!(snapshot.records(), Err(SnapshotClosed::Revoked))
                && !applier.snapshots.any_open()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn another_leader_of_the_journal_interrupts_the_lease_clock() {
    let (proposer, _) = ProposalSendingLoop::for_tests(Arc::new(MemoryJournal::new("applying")));
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    let subscribers = subscribers(&proposer);
    let leases = subscribers.leases.clone();
    applier.notify(subscribers);
    let mut apply_in_term = |term| {
        let from = applier.view.applied();
        let to = applier.view.applied().next();
        applier
            .apply(vec![EntryRun {
                from,
                to,
                entries: Vec::new(),
                watermark: to,
                term,
                mark: None,
            }])
            .unwrap();
    };
    let expires = async || {
        tokio::time::advance(TICK).await;
        let now = Instant::now();
        !leases
            .lock()
            .tick(now, Some(now), None)
            .proposals
            .is_empty()
    };
    apply_in_term(1);
    leases.lock().on_renewal(7, 10, Position(1), Instant::now());
    for _ in 0..80 {
        assert!(!expires().await);
    }
    apply_in_term(2);
    let led = Instant::now();
    while !expires().await {}
    assert!(
        led.elapsed() >= GRACE,
        "the lease expired {:?} after the change of leader",
        led.elapsed()
    );
}

/// When another adapter's producer ends, its differing hash no longer counts. Otherwise this
/// adapter would refuse clients until that adapter returned.
#[tokio::test]
async fn a_producer_that_left_no_longer_disputes() {
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    let producer = Position(1);
    let entry = |seq, status_report, commands| {
        command::encode(&EntryBody {
            producer,
            seq,
            status_report,
            commands,
            callers: vec![],
        })
    };
    let wrong = JournaledStatusReport {
        applied: Position(2),
        hash: 7,
        revision: 1,
        time_ms: 0,
        flushed: Position(1),
        level: 1,
        ready: true,
        listens: false,
    };
    // The producer declares itself gone here. Any other producer could do so with the same effect.
    let gone = Command::Gone {
        producer,
        last_entry: Position(2),
    };
    let status_report = entry(1, Some(wrong), Vec::new());
    let gone = entry(2, None, vec![gone]);
    applier.apply(vec![run(producer, &payloads([]))]).unwrap();
    applier.own = Some(Position(9));
    let doubts = |applier: &Applier| {
        let apply_status = *applier.apply_status.lock();
        (apply_status.doubtful, apply_status.disagrees)
    };
    applier
        .apply(vec![run(Position(2), &[status_report])])
        .unwrap();
    assert_eq!(doubts(&applier), (true, Some(Position(2))));
    applier.apply(vec![run(Position(3), &[gone])]).unwrap();
    assert_eq!(doubts(&applier), (false, None));
}

/// Without a limit on replays, two builds that interpret an entry differently would drop their
/// stores in turn for ever.
#[tokio::test]
async fn after_two_useless_replays_an_adapter_stays_up_disputed() {
    let replays = DivergenceReplayCounter::default();
    let apply_report = |hash| {
        let mut applier = applier(Arc::new(MemoryEngine::new()));
        applier.comparison.replays = replays.clone();
        applier
            .apply(vec![run(Position(1), &payloads([]))])
            .unwrap();
        // Two adapters that disagree are a tie, in which the one with the lower producer position
        // rebuilds its store. `NONE` is below every position, so this adapter rebuilds.
        applier.own = Some(Position::NONE);
        // A `hash` of 0 stands for a report that agrees with this adapter.
        let hash = if hash == 0 {
            applier.apply_status.lock().hash
        } else {
            hash
        };
        let status_report = JournaledStatusReport {
            applied: Position(2),
            hash,
            revision: 1,
            time_ms: 0,
            flushed: Position(1),
            level: 1,
            ready: true,
            listens: false,
        };
        let body = EntryBody {
            producer: Position(1),
            seq: 1,
            status_report: Some(status_report),
            commands: vec![],
            callers: vec![],
        };
        let ended = applier.apply(vec![run(Position(2), &[command::encode(&body)])]);
        let is_doubtful = applier.apply_status.lock().doubtful;
        (ended.is_err(), is_doubtful)
    };
    assert_eq!(
        [apply_report(7), apply_report(7), apply_report(7)],
        [(true, true), (true, true), (false, true)]
    );
    assert_eq!(apply_report(0), (false, false));
    assert_eq!(
        apply_report(7),
        (true, true),
        "the agreement in between reset the count of replays"
    );
}

/// The count of replays is reset only when all other adapters agree. Suppose that two adapters run
/// a new release and two an old one, and that the releases compute different states. After a
/// replay, the first report may come from the adapter with the same release. If that one agreement
/// reset the count, the adapters would replay for ever.
#[tokio::test]
async fn one_adapter_that_agrees_does_not_permit_further_replays() {
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    let hello = |name: &str, nonce| {
        let name = name.to_owned();
        let peer_urls = Vec::new();
        let client_urls = Vec::new();
        let hello = Hello {
            name,
            peer_urls,
            client_urls,
            nonce,
            replaces: Position::NONE,
            level: 1,
            node: None,
        };
        command::encode(&EntryBody::hello(hello))
    };
    applier
        .apply(vec![run(
            Position(1),
            &[hello("one", 1), hello("two", 2), hello("three", 3)],
        )])
        .unwrap();
    applier.own = Some(Position(1));
    assert!(applier.comparison.replays.begin(1));
    let apply_report_of = |applier: &mut Applier, producer| {
        let applied = applier.view.applied();
        let hash = applier.apply_status.lock().hash;
        let status_report = JournaledStatusReport {
            applied,
            hash,
            revision: 1,
            time_ms: 0,
            flushed: Position(1),
            level: 1,
            ready: true,
            listens: false,
        };
        let body = EntryBody {
            producer,
            seq: 1,
            status_report: Some(status_report),
            commands: Vec::new(),
            callers: Vec::new(),
        };
        applier
            .apply(vec![run(applied, &[command::encode(&body)])])
            .unwrap();
    };
    apply_report_of(&mut applier, Position(2));
    assert!(
        !applier.comparison.replays.begin(1),
        "the third adapter has not reported yet"
    );
    apply_report_of(&mut applier, Position(3));
    assert!(
        applier.comparison.replays.begin(1),
        "all have the same state"
    );
}

/// If the process is killed, the next process must know that this store is disputed.
#[tokio::test]
async fn a_dispute_is_saved_in_the_store() {
    let status_report = JournaledStatusReport {
        applied: Position(2),
        hash: 7,
        revision: 1,
        time_ms: 0,
        flushed: Position(1),
        level: 1,
        ready: true,
        listens: false,
    };
    let body = |seq| EntryBody {
        producer: Position(1),
        seq,
        status_report: Some(status_report),
        commands: vec![put("k")],
        callers: vec![],
    };
    let status_reports: Vec<_> = (1..=2).map(|seq| command::encode(&body(seq))).collect();
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    applier
        .apply(vec![run(
            Position(1),
            &[payloads([]), status_reports].concat(),
        )])
        .unwrap();
    applier.store.flush().unwrap();
    let dispute = Some(ReplayDispute {
        agreed: Position(1),
        differs: Position(2),
        past: false,
    });
    assert_eq!(applier.store.origin().unwrap().unwrap().dispute, dispute);
    assert_eq!(applier.comparison.dispute(), dispute);
}

/// State hashes do not cover old versions, so only the comparison with a checkpoint detects a wrong
/// old version.
#[tokio::test]
async fn a_replay_is_compared_with_registered_checkpoints() {
    let journal = MemoryJournal::new("proving");
    let marker = CheckpointNoteCommand::Marker {
        checkpoint: JournalId(7),
    }
    .command();
    let payloads = payloads([vec![put("k")], vec![put("k"), marker], vec![put("k")]]);
    for payload in &payloads {
        journal.append(Entry::new(payload.clone())).await.unwrap();
    }
    let position = Position(3);
    let mut before = applier(Arc::new(MemoryEngine::new()));
    before
        .apply(vec![run(Position(1), &payloads[..3])])
        .unwrap();
    let right = before.view.with_state(ContentHasher::of);
    for (hash, dispute) in [
        (right, None),
        (
            right + 1,
            Some(ReplayDispute {
                agreed: Position::NONE,
                differs: position,
                past: true,
            }),
        ),
    ] {
        let hash = journal_client::CheckpointContentHash(hash);
        let registered = RegisteredCheckpoint {
            position,
            end: Position(2),
            bytes: 1,
            hash,
            registered_ms: 0,
            tail_bytes: 0,
        };
        let checkpoint = Checkpoint {
            id: JournalId(7),
            bytes_max: 1,
            begun_ms: 0,
            registered: Some(registered),
        };
        let mut replica = applier(Arc::new(MemoryEngine::new()));
        let description = journal.describe().await.unwrap();
        replica.markers.check_against(&JournalDescription {
            checkpoints: vec![checkpoint],
            ..description
        });
        replica.catch_up(&journal, Position(5)).await.unwrap();
        assert_eq!(replica.comparison.dispute(), dispute);
        replica.store.flush().unwrap();
        assert_eq!(
            replica.store.origin().unwrap().unwrap().dispute,
            dispute,
            "the dispute is saved in the store"
        );
    }
}

/// While the journal has no space, an adapter begins a new producer every second. The content hash
/// that it reported under one producer must count for the next one. Otherwise no checkpoint could
/// be registered, and only a registered checkpoint frees space.
#[tokio::test]
async fn a_content_hash_counts_for_the_next_producer_of_its_adapter() {
    let (proposer, _proposals) =
        ProposalSendingLoop::for_tests(Arc::new(MemoryJournal::new("confirming")));
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    applier.notify(subscribers(&proposer));
    let marker = Position(2);
    let hash = 7;
    let notes = [
        CheckpointNoteCommand::Marker {
            checkpoint: JournalId(7),
        },
        CheckpointNoteCommand::Content { marker, hash },
    ];
    let replaces = Position(1);
    let next = Position(4);
    let peer_urls = Vec::new();
    let client_urls = Vec::new();
    let hello = Hello {
        name: "b".into(),
        peer_urls,
        client_urls,
        nonce: 2,
        replaces,
        level: 1,
        node: None,
    };
    let mut payloads = payloads(notes.map(|note| vec![note.command()]));
    payloads.push(command::encode(&EntryBody::hello(hello)));
    applier.apply(vec![run(Position(1), &payloads)]).unwrap();
    let live: Vec<Position> = applier
        .view
        .with_state(|state| state.producers().keys().copied().collect());
    assert_eq!(live, [next]);
    assert_eq!(
        applier.markers.votes.lock().verdict(marker, next, &live),
        CheckpointHashVerdict::Alone(hash)
    );
}

/// If entries were trimmed before this adapter applied them, apply must stop, because it cannot get
/// them from anywhere else.
#[tokio::test]
async fn an_adapter_behind_the_trim_stops() {
    let journal = MemoryJournal::new("trimmed");
    for payload in payloads([vec![put("a")], vec![put("b")]]) {
        journal.append(Entry::new(payload)).await.unwrap();
    }
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    applier.catch_up(&journal, Position(2)).await.unwrap();
    let applied = applier.view.applied();
    journal.append(Entry::new("x")).await.unwrap();
    journal.trim(Position(5)).await.unwrap();
    let ended = applier
        .run(Arc::new(journal), CancellationToken::new())
        .await;
    assert!(
        matches!(ended, Err(AdapterEndReason::Gap { start: Position(5), applied: at }) if at == applied),
        "{ended:?}"
    );
}

/// Waits until the proposer has `entries` entries in flight, and no command waiting to be sent.
async fn sent(proposer: &Proposer, entries: usize) {
    while proposer.depth() != (entries, 0) {
        sleep(Duration::from_millis(1)).await;
    }
}

/// Regression test: one batch holds several entries of a producer, and also ends that producer.
/// Apply used to notify the proposer after each of these entries that the producer was gone. The
/// proposer then forgot all entries but the first, and proposed the forgotten entries again once
/// the next producer had started.
#[tokio::test(start_paused = true)]
async fn applied_entries_are_answered_when_their_producer_ends() {
    let journal = Arc::new(MemoryJournal::new("applying"));
    let (proposer, proposals) = ProposalSendingLoop::for_tests(journal.clone());
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    applier.notify(subscribers(&proposer));
    tokio::spawn(proposals.run(CancellationToken::new()));
    applier
        .apply(vec![read(&journal, Position(1), Position(2)).await])
        .unwrap();
    let ask = |key| {
        let proposer = proposer.clone();
        tokio::spawn(async move { proposer.propose(put(key), None).await })
    };
    sent(&proposer, 1).await;
    let one = ask("one");
    sent(&proposer, 2).await;
    let other = ask("other");
    sent(&proposer, 3).await;
    // The journal has no space for the next entry, a status report, so the proposer begins anew
    // with another `Hello`.
    journal.next(PlannedOutcome::Rejected(RefusalReason::OutOfSpace));
    let run = read(&journal, Position(2), Position(6)).await;
    assert_eq!(run.entries.len(), 4);
    applier.apply(vec![run]).unwrap();
    assert_eq!(applier.own, Some(Position(5)));
    assert!(one.await.unwrap().is_ok());
    assert!(other.await.unwrap().is_ok());
    let later = read(&journal, Position(6), Position(7)).await;
    let mut bodies = later
        .entries
        .into_iter()
        .map(|entry| command::decode(entry.payload).unwrap());
    assert!(bodies.all(|body| body.commands.is_empty()));
}

/// With a fixed timeout for the tail stream, an entry whose transfer takes longer would never
/// arrive.
#[tokio::test(start_paused = true)]
async fn the_timeout_of_a_stalled_tail_doubles() {
    let journal = Arc::new(MemoryJournal::new("slow"));
    journal.append(Entry::new("large")).await.unwrap();
    let (proposer, _proposals) = ProposalSendingLoop::for_tests(journal.clone());
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    let subscribers = subscribers(&proposer);
    tokio::spawn(
        subscribers
            .reads
            .clone()
            .run(journal, Arc::default(), CancellationToken::new()),
    );
    applier.notify(subscribers);
    let mut lengths = Vec::new();
    for _ in 0..5 {
        let opened = Instant::now();
        while !applier.is_starved(opened) {
            sleep(FORGET_EVERY).await;
        }
        lengths.push(opened.elapsed().as_secs());
    }
    assert_eq!(lengths[1..], [2, 4, 8, 16]);
}

/// Each node has its own limit on the size of an entry. Here the proposer assumes a higher limit
/// than the leader has, as it would if it had learned the limit from another node.
#[tokio::test(start_paused = true)]
async fn a_command_too_large_for_the_leader_is_refused_alone() {
    let journal = Arc::new(MemoryJournal::with_entry_bytes_max("applying", 128 << 10));
    let (proposer, proposals) = ProposalSendingLoop::for_tests(journal.clone());
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    applier.notify(subscribers(&proposer));
    tokio::spawn(proposals.run(CancellationToken::new()));
    tokio::spawn(applier.run(journal, CancellationToken::new()));
    let large = Command::Put(Put {
        key: "large".into(),
        value: noise(200 << 10),
        ..Default::default()
    });
    let both = futures::future::join(
        proposer.propose(large, None),
        proposer.propose(put("small"), None),
    );
    let (large, small) = tokio::time::timeout(Duration::from_secs(1), both)
        .await
        .unwrap();
    assert_eq!(large, Err(ProposeError::TooLarge));
    assert!(small.is_ok());
}

/// After the journal rejects an entry for lack of space, the proposer refuses writes. It must try
/// again when the journal's leader changes, because perhaps only the old leader's disk was full.
#[tokio::test(start_paused = true)]
async fn a_new_leader_ends_the_refusals_for_lack_of_space() {
    let journal = Arc::new(MemoryJournal::new("room"));
    let (proposer, proposals) = ProposalSendingLoop::for_tests(journal.clone());
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    applier.notify(subscribers(&proposer));
    tokio::spawn(proposals.run(CancellationToken::new()));
    tokio::spawn(applier.run(journal.clone(), CancellationToken::new()));
    proposer.propose(put("before"), None).await.unwrap();
    journal.next(PlannedOutcome::Rejected(RefusalReason::OutOfSpace));
    assert_eq!(
        proposer.propose(put("refused"), None).await,
        Err(ProposeError::OutOfSpace)
    );
    assert_eq!(
        proposer.propose(put("refused, too"), None).await,
        Err(ProposeError::OutOfSpace)
    );
    journal.change_leader();
    sleep(Duration::from_millis(100)).await;
    assert!(proposer.propose(put("admitted"), None).await.is_ok());
}

/// Each refused write raises the alarm again, but the alarm must be logged only once.
#[tokio::test]
async fn an_alarm_is_logged_when_it_is_raised_and_when_it_ends() {
    let (proposer, _proposals) =
        ProposalSendingLoop::for_tests(Arc::new(MemoryJournal::new("alarms")));
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    applier.notify(subscribers(&proposer));
    let alarm = |action| {
        vec![Command::Alarm {
            action,
            member: 0xab,
            kind: AlarmKind::NoSpace,
        }]
    };
    let commands = [
        AlarmAction::Activate,
        AlarmAction::Activate,
        AlarmAction::Deactivate,
    ]
    .map(alarm);
    let mut lines = logged(|| {
        for (payload, position) in payloads(commands).chunks(1).zip(1..) {
            applier
                .apply(vec![run(Position(position), payload)])
                .unwrap();
        }
    });
    lines.retain(|line| line.contains("NOSPACE"));
    assert_eq!(lines.len(), 2, "{lines:?}");
    assert!(
        lines[0].contains("raised") && lines[0].contains("member=\"ab\""),
        "{lines:?}"
    );
    assert!(lines[1].contains("ended"), "{lines:?}");
}

/// Skipping an empty entry must not be logged, because a restore may leave thousands of them: one
/// at each position where the old journal had one of Raft's own records.
#[tokio::test]
async fn only_entries_of_other_programs_are_logged() {
    let mut applier = applier(Arc::new(MemoryEngine::new()));
    let foreign = [
        Bytes::new(),
        Bytes::from_static(b"no adapter wrote this"),
        Bytes::new(),
    ];
    let lines = logged(|| applier.apply(vec![run(Position(1), &foreign)]).unwrap());
    assert_eq!(
        lines
            .iter()
            .filter(|line| line.contains("skipping"))
            .count(),
        1,
        "{lines:?}"
    );
    assert_eq!(applier.view.applied(), Position(4));
}

/// The lines that `work` logs at the default level.
fn logged(work: impl FnOnce()) -> Vec<String> {
    let (log, lines) = std::sync::mpsc::channel();
    let log = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(move || Line(log.clone()));
    tracing::subscriber::with_default(log.finish(), work);
    lines.try_iter().collect()
}

/// Sends each line of the log.
struct Line(std::sync::mpsc::Sender<String>);

impl std::io::Write for Line {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let _ = self.0.send(String::from_utf8_lossy(bytes).into_owned());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
