//! Compares the two storage engines, also after a crash.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use etcd_memory::ResponseMemoryClaim;
use etcd_replica::store::{MemoryEngine, RocksOptions, Store, StoreBatch, StoreError, SweepDepth};
use etcd_replica::view::{ReadError, ReadView};
use etcd_state::command::{Command, DeleteRange, EntryBody, Put};
use etcd_state::mvcc::{CommandAnswer, Revision, Row, VersionId};
use futures::executor::block_on;
use local_cluster::PATIENCE;
use proptest::collection::vec;
use proptest::prelude::*;
use proto::Position;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::generate;
use crate::replica::{Replica, entries};

fn rocks(dir: &Path) -> Store {
    Store::rocks(
        dir,
        &RocksOptions {
            memtable_bytes: 1 << 20,
            ..RocksOptions::default()
        },
    )
    .unwrap()
}

fn all_rows(store: &Store) -> Vec<Row> {
    let mut rows = Vec::new();
    let mut from = VersionId::default();
    loop {
        let some = store
            .scan(from, VersionId::end_of(Revision::MAX), 3, 1 << 20)
            .unwrap();
        let Some(last) = some.last() else { return rows };
        from = VersionId {
            sub: last.at.sub + 1,
            ..last.at
        };
        rows.extend(some);
    }
}

/// Copies the store's files as a killed process would leave them.
fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        if entry.file_name() != "LOCK" {
            std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

proptest! {
    #![proptest_config(generate::cases(24))]
    #[test]
    fn both_engines_hold_the_same_rows_before_and_after_a_crash(
        commands in vec(vec(generate::any_command(), 0..5), 4..40),
        flush_at in 2..30usize,
        forget_steps in 1..30usize,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let journal = entries(commands);
        let (mut plain, memory) = Replica::memory();
        let mut other = Replica::open(rocks(&dir.path().join("store")));
        for (i, (position, body)) in journal.iter().enumerate() {
            for replica in [&mut plain, &mut other] {
                replica.apply(*position, body);
                if i % 2 == 0 {
                    replica.write();
                }
                if i == flush_at {
                    replica.write();
                    replica.store.flush().unwrap();
                    replica.forget(forget_steps);
                }
            }
            prop_assert_eq!(plain.store.flushed().unwrap(), other.store.flushed().unwrap());
        }
        plain.write();
        other.write();
        prop_assert_eq!(all_rows(&plain.store), all_rows(&other.store));
        let places: Vec<VersionId> = all_rows(&plain.store).iter().rev().map(|row| row.at).collect();
        let sparse: Vec<VersionId> = places.iter().step_by(20).copied().collect();
        for places in [places, sparse] {
            prop_assert_eq!(plain.store.rows(&places).unwrap(), other.store.rows(&places).unwrap());
        }

        // Both crash, and must recover the same flushed content.
        memory.crash();
        let died = dir.path().join("died");
        copy(&dir.path().join("store"), &died);
        let before = Store::memory(memory.clone());
        let after = rocks(&died);
        match (before.load().unwrap(), after.load().unwrap()) {
            (None, None) => prop_assert!(flush_at >= journal.len()),
            (Some((one_origin, one)), Some((other_origin, other))) => {
                prop_assert_eq!(one_origin, other_origin);
                prop_assert_eq!(one.applied(), other.applied());
                prop_assert_eq!(one.applied(), journal[flush_at].0.next());
                prop_assert_eq!(one.hash(), other.hash());
                prop_assert_eq!(all_rows(&before), all_rows(&after));
            }
            (one, other) => panic!("one found {:?}, the other {:?}", one.is_some(), other.is_some()),
        }
    }
}

#[test]
fn every_kind_of_lookup_reports_a_missing_row() {
    let dir = tempfile::tempdir().unwrap();
    let (memory, _) = Replica::memory();
    for mut replica in [memory, Replica::open(rocks(dir.path()))] {
        let put = |n: u64| {
            vec![Command::Put(etcd_state::command::Put {
                key: format!("k{n}").into(),
                value: n.to_string().into(),
                ..Default::default()
            })]
        };
        for (position, body) in entries((0..300).map(put)) {
            replica.apply(position, &body);
        }
        replica.write();
        let at = |main| VersionId { main, sub: 0 };
        let missing = VersionId { main: 150, sub: 1 };
        for places in [
            vec![missing],
            vec![at(151), missing, at(149)],
            vec![at(300), missing, at(2)],
        ] {
            let rows = replica.store.rows(&places);
            assert!(
                matches!(rows, Err(StoreError::Missing(place)) if place == missing),
                "{rows:?}"
            );
        }
        let found = replica.store.rows(&[at(300), at(2), at(150)]).unwrap();
        assert_eq!(
            found.iter().map(|row| &row.value[..]).collect::<Vec<_>>(),
            [b"298", &b"0"[..], b"148"]
        );
        // A lookup steps an iterator from one wanted row to the next, but must seek if too many
        // rows lie between them. This revision of 300 rows forces such a seek.
        let wide = (0..300).map(|n| {
            etcd_state::command::Op::Put(etcd_state::command::Put {
                key: format!("wide{n}").into(),
                ..Default::default()
            })
        });
        let txn = etcd_state::command::Txn {
            success: wide.collect(),
            ..Default::default()
        };
        let later = [vec![Command::Txn(txn)], put(9)];
        for (position, body) in entries((0..300).map(put).chain(later)).split_off(301) {
            replica.apply(position, &body);
        }
        replica.write();
        let rows = replica.store.rows(&[at(303), at(302), at(301)]).unwrap();
        assert_eq!(
            rows.iter().map(|row| row.at).collect::<Vec<_>>(),
            [at(303), at(302), at(301)]
        );
        assert_eq!(rows[0].key[..], *b"k9");
        let close = replica.store.rows(&[at(151), at(149), at(150)]).unwrap();
        assert_eq!(
            close.iter().map(|row| &row.value[..]).collect::<Vec<_>>(),
            [b"149", b"147", b"148"]
        );
    }
}

/// Engines visit rows in the order of their places, but the response must be in the order of keys.
#[test]
fn previous_values_of_a_delete_come_in_key_order() {
    let dir = tempfile::tempdir().unwrap();
    for mut replica in [Replica::memory().0, Replica::open(rocks(dir.path()))] {
        let put = |key: &'static str| {
            Command::Put(etcd_state::command::Put {
                key: key.into(),
                ..Default::default()
            })
        };
        let delete = DeleteRange {
            key: "a".into(),
            range_end: "c".into(),
            prev_kv: true,
        };
        let mut replies = Vec::new();
        for (position, body) in entries([
            vec![put("b")],
            vec![put("a")],
            vec![Command::DeleteRange(delete)],
        ]) {
            replies = replica.apply(position, &body).replies;
        }
        replica.write();
        let Ok(CommandAnswer::DeleteRange { prev, .. }) = &replies[0].result else {
            panic!("{replies:?}")
        };
        let view = ReadView::new(replica.state.clone(), replica.store.clone());
        let kvs = block_on(view.replaced(
            prev,
            replies[0].revision,
            &mut ResponseMemoryClaim::unbounded(),
        ))
        .unwrap();
        assert_eq!(
            kvs.iter().map(|kv| &kv.key[..]).collect::<Vec<_>>(),
            [b"a", b"b"]
        );
    }
}

#[test]
fn a_lost_row_fails_the_read_and_marks_the_view_broken() {
    let (mut replica, memory) = Replica::memory();
    let put = |n: u64| {
        vec![Command::Put(etcd_state::command::Put {
            key: format!("k{n}").into(),
            ..Default::default()
        })]
    };
    for (position, body) in entries((0..3).map(put)) {
        replica.apply(position, &body);
    }
    replica.write();
    let view = ReadView::new(replica.state.clone(), replica.store.clone());
    let all = etcd_state::command::Range {
        key: "k".into(),
        range_end: "l".into(),
        ..Default::default()
    };
    let range = || block_on(view.range(&all, &mut ResponseMemoryClaim::unbounded()));
    assert_eq!(range().unwrap().kvs.len(), 3);
    assert_eq!(view.broken(), None);
    memory.lose(VersionId { main: 3, sub: 0 });
    let read = range();
    assert!(
        matches!(read, Err(ReadError::Store(StoreError::Missing(_)))),
        "{read:?}"
    );
    assert_eq!(view.broken().unwrap(), "the row 3.0 is missing");
}

#[test]
fn a_sweep_deletes_only_forgotten_rows() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = Replica::open(rocks(dir.path()));
    let put = |n: u64| {
        Command::Put(etcd_state::command::Put {
            key: format!("k{}", n % 10).into(),
            value: vec![n as u8; 500].into(),
            ..Default::default()
        })
    };
    let mut commands: Vec<Vec<Command>> = (0..400).map(|n| vec![put(n)]).collect();
    commands.push(vec![Command::Compact { revision: 380 }]);
    for (position, body) in entries(commands) {
        replica.apply(position, &body);
    }
    replica.write();
    replica.forget(usize::MAX);
    assert_eq!(
        all_rows(&replica.store).len(),
        400,
        "nothing is forgotten before the compaction is flushed"
    );
    replica.store.flush().unwrap();
    replica.forget(usize::MAX);
    let left = all_rows(&replica.store);
    // What is left: the ten keys as they were at revision 380, and the 21 changes since.
    assert_eq!(left.len(), 31);
    assert!(
        left.iter()
            .all(|row| replica.state.read().index().knows(&row.key, row.at))
    );
    let (_, state) = replica.store.load().unwrap().unwrap();
    assert_eq!(state.hash(), replica.state.read().hash());
}

/// A sweep deletes obsolete rows by compacting the store one range (piece) at a time. A piece whose
/// compaction failed still holds old values, so it must not count as swept. Otherwise the
/// tombstones that hide those values could be dropped, and deleted keys would reappear.
#[test]
fn a_piece_that_the_engine_failed_to_compact_is_not_swept() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = Replica::open(rocks(dir.path()));
    let put = |n: u64| {
        let value = n.to_string().into();
        vec![Command::Put(etcd_state::command::Put {
            key: "k".into(),
            value,
            ..Default::default()
        })]
    };
    for (position, body) in entries(
        (0..100)
            .map(put)
            .chain([vec![Command::Compact { revision: 90 }]]),
    ) {
        replica.apply(position, &body);
    }
    replica.write();
    replica.store.flush().unwrap();
    replica.state.write().forget(90, usize::MAX);
    for file in std::fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if file.extension().is_some_and(|kind| kind == "sst") {
            // Damage the file so that the compaction fails. Overwrite it in place, because the
            // engine has it open and would not see a new file.
            let mut file = std::fs::OpenOptions::new().write(true).open(file).unwrap();
            file.write_all(&[0; 100]).unwrap();
        }
    }
    assert!(!replica.store.sweep(90, SweepDepth::Normal).unwrap());
    assert_eq!(replica.store.swept(), 0);
}

/// The engine's compaction threads must decide which rows to drop without taking the index lock.
/// Applying an entry needs that lock, so a thread that was preempted while holding it would stop
/// all entries from being applied.
#[test]
fn rows_are_dropped_without_the_index_lock() {
    let dir = tempfile::tempdir().unwrap();
    let put = |n: u64| {
        let value = vec![n as u8].into();
        vec![Command::Put(etcd_state::command::Put {
            key: "k".into(),
            value,
            ..Default::default()
        })]
    };
    for mut replica in [Replica::open(rocks(dir.path())), Replica::memory().0] {
        for (position, body) in entries(
            (0..100)
                .map(put)
                .chain([vec![Command::Compact { revision: 90 }]]),
        ) {
            replica.apply(position, &body);
        }
        replica.write();
        replica.store.flush().unwrap();
        replica.state.write().forget(90, usize::MAX);
        replica.store.forgot(90);
        let locked = replica.state.write();
        let store = replica.store.clone();
        let (done, ended) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            done.send(store.compact(VersionId::default(), VersionId::start_of(200)))
        });
        ended
            .recv_timeout(PATIENCE)
            .expect("the compaction does not wait for the index lock")
            .unwrap();
        drop(locked);
        assert_eq!(all_rows(&replica.store).len(), 12);
    }
}

/// Damage must be distinguishable from the engine's other errors, because the adapter deletes and
/// rebuilds a damaged store. Any other error may be temporary, and is no reason to delete the
/// store.
#[test]
fn a_flipped_bit_in_the_store_is_reported_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = Replica::open(rocks(dir.path()));
    let put = |n: u64| {
        // The values cannot be compressed, so that the flipped bit is in a block of rows.
        let words = (0..100u64).map(|word| xxh3_64_with_seed(&word.to_le_bytes(), n));
        let put = etcd_state::command::Put {
            key: "k".into(),
            value: words.flat_map(u64::to_le_bytes).collect(),
            ..Default::default()
        };
        vec![Command::Put(put)]
    };
    for (position, body) in entries((0..100).map(put)) {
        replica.apply(position, &body);
    }
    replica.write();
    replica.store.flush().unwrap();
    drop(replica);
    let files = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let tables = files.filter(|file| file.extension().is_some_and(|kind| kind == "sst"));
    let largest = tables
        .max_by_key(|file| file.metadata().unwrap().len())
        .unwrap();
    let mut bytes = std::fs::read(&largest).unwrap();
    bytes[1000] ^= 1;
    std::fs::write(largest, bytes).unwrap();
    let error = rocks(dir.path()).load().unwrap_err();
    assert!(error.is_damage(), "{error}");
}

const VICTIM: &str = "ETCD_ADAPTER_TEST_VICTIM";

/// The journal that [`victim`] applies. It is deterministic, so the parent process can generate the
/// same journal for comparison.
fn victims_journal() -> Vec<(Position, EntryBody)> {
    let put = |n: usize| {
        Command::Put(etcd_state::command::Put {
            key: format!("k{}", n * 31 % 700).into(),
            value: vec![n as u8; 1500].into(),
            lease: i64::from(n.is_multiple_of(3)),
            ..Default::default()
        })
    };
    let grant = vec![Command::LeaseGrant { id: 1, ttl: 60 }];
    let commands = (0..40_000).map(|n| match n % 1000 {
        999 => vec![Command::Compact { revision: n as i64 }],
        998 => vec![Command::KeepAlive { id: 1 }],
        _ => vec![put(n), put(n + 350)],
    });
    entries([grant].into_iter().chain(commands))
}

/// Not a test of its own: the test below starts it as a process and kills it.
#[test]
fn victim() {
    let Ok(dir) = std::env::var(VICTIM) else {
        return;
    };
    let mut replica = Replica::open(rocks(Path::new(&dir)));
    for (i, (position, body)) in victims_journal().iter().enumerate() {
        replica.apply(*position, body);
        if i % 3 == 0 {
            replica.write();
        }
        if i % 50 == 0 {
            replica.forget(500);
        }
    }
    panic!("the victim was not killed");
}

/// The child process (`victim`) requests no flush. RocksDB flushes by itself when a memtable is
/// full. Each such flush must include the records (the state other than rows) together with the
/// rows, so that the store is consistent after the kill.
#[test]
fn kv_c4_a_compaction_continues_after_a_kill() {
    let journal = victims_journal();
    let mut recovered_positions = Vec::new();
    for files in [4, 12, 30] {
        let dir = tempfile::tempdir().unwrap();
        let mut child = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["engines::victim", "--exact", "--nocapture"])
            .env(VICTIM, dir.path())
            .stdout(std::process::Stdio::null())
            .stderr(std::process::Stdio::null())
            .spawn()
            .unwrap();
        let tables = || {
            let names = std::fs::read_dir(dir.path())
                .unwrap()
                .map(|entry| entry.unwrap().file_name());
            let numbers =
                names.filter_map(|name| name.to_str()?.strip_suffix(".sst")?.parse::<u64>().ok());
            numbers.max()
        };
        let mut first = None;
        while first.is_none_or(|first| tables() < Some(first + files)) {
            first = first.or_else(tables);
            assert!(
                child.try_wait().unwrap().is_none(),
                "the victim exited before it was killed"
            );
            #[expect(
                clippy::disallowed_methods,
                reason = "the kill must come before the victim ends, so this looks more often than `eventually`"
            )]
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
        child.kill().unwrap();
        child.wait().unwrap();

        let (_, found) = rocks(dir.path())
            .load()
            .unwrap()
            .expect("something was flushed");
        let compacted = found.compact_revision();
        let (mut reference, _) = Replica::memory();
        for (position, body) in journal
            .iter()
            .take_while(|(position, _)| *position < found.applied())
        {
            reference.apply(*position, body);
        }
        assert_eq!(
            reference.state.read().hash(),
            found.hash(),
            "at {}",
            found.applied()
        );
        recovered_positions.push(found.applied());

        // The reopened store must drop the remaining compacted rows, and keep all other rows.
        let mut again = Replica::open(rocks(dir.path()));
        let before = again.kv_hash(again.state.read().revision());
        again.forget(usize::MAX);
        while again.store.sweep(compacted, SweepDepth::Full).unwrap() {}
        let left = all_rows(&again.store);
        assert!(
            left.iter()
                .all(|row| again.state.read().index().knows(&row.key, row.at))
        );
        let late = left.iter().filter(|row| row.at.main <= compacted).count();
        assert!(
            compacted < 1 || late <= 700,
            "{late} rows of 700 keys are left below the compaction"
        );
        assert_eq!(again.kv_hash(again.state.read().revision()), before);
    }
    assert!(
        recovered_positions.is_sorted()
            && recovered_positions[0] > Position(1)
            && recovered_positions[0] < recovered_positions[2],
        "{recovered_positions:?}"
    );
}

#[test]
fn an_inconsistent_store_is_not_used() {
    let (mut replica, memory) = Replica::memory();
    let put = |key: &'static str| {
        let key = bytes::Bytes::from_static(key.as_bytes());
        vec![Command::Put(etcd_state::command::Put {
            key,
            ..Default::default()
        })]
    };
    let journal = entries([put("a"), put("b")]);
    for (position, body) in &journal[..2] {
        replica.apply(*position, body);
    }
    replica.write();
    replica.apply(journal[2].0, &journal[2].1);
    // Writes the records of the last entry without its rows.
    let sealed = {
        let mut batch = StoreBatch::default();
        std::mem::swap(&mut batch, &mut replica.batch);
        StoreBatch::default().seal(&replica.state.read(), crate::replica::origin(Position(3)))
    };
    replica.store.write(&sealed).unwrap();
    let error = Store::memory(memory).load().unwrap_err();
    assert!(error.is_damage(), "{error}");
}

/// A large batch is written in parts, and the engine may flush after any of them. If the process
/// then crashes, the store must reopen with the state from before the batch.
#[test]
fn a_batch_of_which_only_a_part_was_written_is_applied_again() {
    let journal = entries([
        (0..25_000)
            .map(|n| {
                Command::Put(Put {
                    key: format!("{n}").into(),
                    ..Default::default()
                })
            })
            .collect(),
        vec![Command::DeleteRange(DeleteRange {
            key: "0".into(),
            range_end: "a".into(),
            ..Default::default()
        })],
    ]);
    let dir = tempfile::tempdir().unwrap();
    let memory = Arc::new(MemoryEngine::new());
    let engines: [&dyn Fn() -> Store; 2] =
        [&|| Store::memory(memory.clone()), &|| rocks(dir.path())];
    for open in engines {
        let mut replica = Replica::open(open());
        for (position, body) in &journal[..2] {
            replica.apply(*position, body);
        }
        replica.write();
        let before = replica.state.read().hash();
        replica.apply(journal[2].0, &journal[2].1);
        let after = replica.state.read().hash();
        let sealed = std::mem::take(&mut replica.batch)
            .seal(&replica.state.read(), crate::replica::origin(journal[2].0));
        let mut parts = sealed.parts();
        replica.store.write_part(parts.next().unwrap()).unwrap();
        replica.store.flush().unwrap();
        drop(replica);
        memory.crash();

        let mut replica = Replica::open(open());
        assert_eq!(replica.state.read().hash(), before);
        replica.apply(journal[2].0, &journal[2].1);
        replica.write();
        assert_eq!(replica.state.read().hash(), after);
        replica.store.flush().unwrap();
        drop(replica);
        assert_eq!(Replica::open(open()).state.read().hash(), after);
    }
}
