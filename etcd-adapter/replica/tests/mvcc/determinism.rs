//! One journal, many replicas: they arrive at the same state, the same answers and the same hashes
//! at every position, regardless of batching, flushes, garbage collection and crashes.

use etcd_replica::store::{Store, SweepDepth};
use etcd_state::command::{AuthCommand, Command, decode, encode};
use etcd_state::mvcc::{
    ApplyResult, CommandRefusal, ContentHasher, MetaKey, MvccState, Revision, Row, StateRestorer,
    UnusableState, VersionId,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proto::Position;

use crate::generate;
use crate::replica::{Replica, entries};

/// How often a replica writes, flushes, crashes and lets its engine compact, and how large its
/// steps are. Each `_every` field is a number of applied entries.
#[derive(Clone, Copy, Debug)]
struct Pace {
    write_every: usize,
    flush_every: usize,
    crash_every: usize,
    /// Maximum number of keys that the index's garbage collection visits after each flush.
    forget_steps: usize,
    compact_every: usize,
    /// Maximum number of keys changed in one step of apply.
    step_keys: usize,
}

fn pace() -> impl Strategy<Value = Pace> {
    (
        1..5usize,
        1..7usize,
        3..15usize,
        1..20usize,
        0..3usize,
        1..4usize,
    )
        .prop_map(|numbers| {
            let (write_every, flush_every, crash_every, forget_steps, compact_every, step_keys) =
                numbers;
            Pace {
                write_every,
                flush_every,
                crash_every,
                forget_steps,
                compact_every,
                step_keys,
            }
        })
}

/// Applies all entries, and returns the replica and the result of each entry. With a pace, the
/// replica also flushes, compacts and crashes on the way. Without one, it only writes once, at the
/// end.
fn run(journal: &[(Position, bytes::Bytes)], pace: Option<Pace>) -> (Replica, Vec<ApplyResult>) {
    let (mut replica, memory) = Replica::memory();
    let mut results: Vec<ApplyResult> = Vec::new();
    let mut steps = 0;
    let mut next = 0;
    while next < journal.len() {
        let (position, payload) = &journal[next];
        let body = decode(payload.clone()).unwrap();
        let applied = match pace {
            Some(pace) => replica.apply_in_steps(*position, &body, pace.step_keys),
            None => replica.apply(*position, &body),
        };
        match results.get(next) {
            Some(before) => assert_eq!(*before, applied, "a replay gave a different result"),
            None => results.push(applied),
        }
        next += 1;
        steps += 1;
        let Some(pace) = pace else { continue };
        if steps % pace.write_every == 0 {
            replica.write();
        }
        if steps % pace.flush_every == 0 {
            replica.store.flush().unwrap();
            replica.forget(pace.forget_steps);
        }
        // A storage engine may compact any range of rows at any time, so compact an arbitrary one.
        if pace.compact_every > 0 && steps % pace.compact_every == 0 {
            let revision = replica.state.read().revision();
            replica.store.forgot(revision);
            let from = (steps * 7) as i64 % revision;
            replica
                .store
                .compact(VersionId::start_of(from), VersionId::start_of(from + 3))
                .unwrap();
        }
        // Crashes get rarer, so that the replica makes progress between them.
        if steps % (pace.crash_every * (1 + steps / 50)) == 0 && steps < 400 {
            memory.crash();
            replica = Replica::open(Store::memory(memory.clone()));
            let applied = replica.state.read().applied();
            next = journal
                .iter()
                .position(|(position, _)| *position >= applied)
                .unwrap_or(journal.len());
        }
    }
    replica.write();
    (replica, results)
}

fn journal(commands: Vec<Vec<Command>>) -> Vec<(Position, bytes::Bytes)> {
    entries(commands)
        .iter()
        .map(|(position, body)| (*position, encode(body)))
        .collect()
}

type Records = Vec<(MetaKey, Vec<u8>)>;

/// Copies all records and rows of a replica, in the form that `restore` takes.
fn copy(replica: &Replica, results: &[ApplyResult]) -> (Records, Vec<Row>) {
    let state = replica.state.read();
    let keys: std::collections::BTreeSet<MetaKey> = results
        .iter()
        .flat_map(|applied| applied.dirty.iter().copied())
        .chain([MetaKey::Scalars])
        .collect();
    let records = keys
        .into_iter()
        .filter_map(|key| Some((key, state.record(key)?)))
        .collect();
    (
        records,
        replica
            .store
            .scan(
                VersionId::default(),
                VersionId::end_of(Revision::MAX),
                usize::MAX,
                usize::MAX,
            )
            .unwrap(),
    )
}

fn restore(records: &Records, rows: &[Row]) -> Result<MvccState, UnusableState> {
    let mut restore = StateRestorer::new();
    for (key, record) in records {
        restore.record(*key, record.clone().into())?;
    }
    rows.iter().try_for_each(|row| restore.row(row))?;
    restore.finish()
}

/// A content hash is computed in steps. Entries may be applied between these steps, as long as the
/// index keeps every version that the hash covers.
#[test]
fn a_content_hash_in_steps_covers_the_state_at_its_start() {
    let (mut replica, _memory) = Replica::memory();
    let put = |n: u8| {
        Command::Put(etcd_state::command::Put {
            key: vec![n].into(),
            ..Default::default()
        })
    };
    let compact = |revision| Command::Compact { revision };
    let commands = [
        (0..9).map(put).collect(),
        vec![compact(4), put(0), put(9)],
        vec![compact(11)],
    ];
    let journal = entries(commands);
    journal[..2]
        .iter()
        .for_each(|(position, body)| drop(replica.apply(*position, body)));
    let mut hash = ContentHasher::new(&replica.state.read());
    let expected = ContentHasher::of(&replica.state.read());
    assert_eq!(hash.step(replica.state.read().index(), 3), Ok(false));
    replica.apply(journal[2].0, &journal[2].1);
    while !hash.step(replica.state.read().index(), 3).unwrap() {}
    assert_eq!(hash.finish(), expected);

    let mut late = ContentHasher::new(&replica.state.read());
    assert_eq!(late.step(replica.state.read().index(), 3), Ok(false));
    replica.apply(journal[3].0, &journal[3].1);
    replica.state.write().forget(11, 1);
    assert_eq!(
        late.step(replica.state.read().index(), 3),
        Err(CommandRefusal::Compacted)
    );
}

proptest! {
    #![proptest_config(generate::cases(300))]
    #[test]
    fn replicas_of_different_pace_agree_at_every_position(
        commands in vec(vec(generate::any_command(), 0..4), 1..30),
        pace in pace(),
    ) {
        let journal = journal(commands);
        let (reference, expected) = run(&journal, None);
        let (paced, results) = run(&journal, Some(pace));
        prop_assert_eq!(results, expected);
        let one = reference.state.read();
        let other = paced.state.read();
        prop_assert_eq!(one.hash(), other.hash());
        prop_assert_eq!(ContentHasher::of(&one), ContentHasher::of(&other));
        for revision in one.compact_revision().max(1)..=one.revision() {
            prop_assert_eq!(reference.kv_hash(revision), paced.kv_hash(revision), "at {}", revision);
        }
        // Reads at or above the compact revision are the same, however much each replica has
        // forgotten.
        for revision in one.compact_revision().max(1)..=one.revision() {
            prop_assert_eq!(content(&reference, revision), content(&paced, revision), "at {}", revision);
        }
    }

    #[test]
    fn replicas_agree_about_what_users_may_do(
        commands in vec(vec((option::of(generate::caller()), any_command()), 0..4), 1..30),
        pace in pace(),
    ) {
        let (callers, commands): (Vec<Vec<_>>, Vec<Vec<_>>) =
            commands.into_iter().map(|commands| commands.into_iter().unzip::<_, _, Vec<_>, Vec<_>>()).unzip();
        let mut entries = entries([enable()].into_iter().chain(commands));
        entries.iter_mut().skip(2).zip(callers).for_each(|((_, body), callers)| body.callers = callers);
        let journal: Vec<_> = entries.iter().map(|(position, body)| (*position, encode(body))).collect();
        let (reference, expected) = run(&journal, None);
        let (paced, results) = run(&journal, Some(pace));
        prop_assert_eq!(results, expected);
        prop_assert_eq!(reference.state.read().hash(), paced.state.read().hash());
    }

    #[test]
    fn a_damaged_record_or_row_never_panics(
        commands in vec(any_command(), 1..20),
        victim: usize,
        at: usize,
        byte: u8,
    ) {
        let (replica, results) = run(&journal(vec![commands]), None);
        let state = replica.state.read();
        let (mut records, mut rows) = copy(&replica, &results);
        let victim = victim % (records.len() + rows.len());
        match records.get_mut(victim) {
            Some((_, record)) => {
                let at = at % record.len();
                record[at] = byte;
            }
            None => drop(rows.remove(victim - records.len())),
        }
        if let Ok(restored) = restore(&records, &rows) {
            // If the restore accepts the damaged data, the state hash must be unchanged. The
            // applied position may still be wrong, because the state hash does not cover it. Only
            // the store's own checksums can detect a flipped bit in that field.
            prop_assert_eq!(restored.hash(), state.hash());
        }
    }

    /// The state hash stays the same if an old version of a key is missing, even if that version is
    /// not compacted yet and clients can still read it. The content hash exists to detect such a
    /// loss.
    #[test]
    fn the_content_hash_covers_exactly_the_readable_rows(
        commands in vec(generate::any_command(), 1..30),
        victim: usize,
    ) {
        let (replica, results) = run(&journal(vec![commands]), None);
        let state = replica.state.read();
        let (records, rows) = copy(&replica, &results);
        let compacted = state.compact_revision();
        let is_seen = |(i, row): (usize, &Row)| {
            let next = rows[i + 1..].iter().find(|next| next.key == row.key);
            let is_last_there = next.is_none_or(|next| next.at.main > compacted);
            row.at.main > compacted || (is_last_there && (!row.is_tombstone() || row.at.main == compacted))
        };
        let mut seen: Vec<Row> =
            rows.iter().enumerate().filter(|row| is_seen(*row)).map(|(_, row)| row.clone()).collect();
        let whole = ContentHasher::of(&state);
        prop_assert_eq!(restore(&records, &seen).map(|state| ContentHasher::of(&state)), Ok(whole));
        if !seen.is_empty() {
            seen.remove(victim % seen.len());
            prop_assert_ne!(restore(&records, &seen).map(|state| ContentHasher::of(&state)), Ok(whole));
        }
    }

    #[test]
    fn a_successful_put_changes_the_state_hash(
        commands in vec(generate::command(), 1..20),
        extra in generate::put(),
    ) {
        let mut commands: Vec<Vec<Command>> = commands.into_iter().map(|command| vec![command]).collect();
        commands.push(vec![]);
        let (_, without) = run(&journal(commands.clone()), None);
        commands.pop();
        commands.push(vec![Command::Put(extra)]);
        let (_, with) = run(&journal(commands), None);
        let without = without.last().unwrap();
        let with = with.last().unwrap();
        // The two replicas differ in one put, so their hashes differ, unless the put was refused.
        prop_assert_eq!(without.hash == with.hash, with.replies[0].result.is_err());
    }
}

/// The commands that enable authentication.
fn enable() -> Vec<Command> {
    let root = || "root".to_owned();
    let commands = [
        AuthCommand::UserAdd {
            name: root(),
            password: None,
        },
        AuthCommand::UserGrantRole {
            user: root(),
            role: root(),
        },
        AuthCommand::Enable,
    ];
    commands.map(Command::Auth).into()
}

fn any_command() -> impl Strategy<Value = Command> {
    prop_oneof![
        generate::any_command(),
        generate::auth_command().prop_map(Command::Auth)
    ]
}

fn content(replica: &Replica, revision: Revision) -> crate::model::Seen {
    let zero = bytes::Bytes::from_static(b"\0");
    let request = etcd_state::command::Range {
        key: zero.clone(),
        range_end: zero,
        revision,
        ..Default::default()
    };
    replica.range(&request).unwrap()
}

/// Regression test. A key is put and deleted, and after a compaction the index forgets both
/// versions. The engine then compacts the file with the tombstone, but not the file with the value,
/// and the process dies. Before the fix, the engine dropped the tombstone. The next process rebuilt
/// the index from the remaining rows, and the deleted key reappeared.
#[test]
fn a_tombstone_outlives_the_value_that_it_hides() {
    let (mut replica, memory) = Replica::memory();
    let put = |key: &'static str| {
        let key = bytes::Bytes::from_static(key.as_bytes());
        Command::Put(etcd_state::command::Put {
            key,
            ..Default::default()
        })
    };
    let delete = Command::DeleteRange(etcd_state::command::DeleteRange {
        key: bytes::Bytes::from_static(b"gone"),
        ..Default::default()
    });
    let commands = vec![
        put("gone"),
        put("stays"),
        delete,
        put("stays"),
        Command::Compact { revision: 5 },
    ];
    for (position, body) in entries([commands]) {
        replica.apply(position, &body);
    }
    replica.write();
    replica.store.flush().unwrap();
    replica.state.write().forget(5, usize::MAX);
    assert!(
        !replica
            .state
            .read()
            .index()
            .knows(b"gone", VersionId { main: 4, sub: 0 })
    );
    replica.store.forgot(5);
    replica
        .store
        .compact(VersionId::start_of(4), VersionId::start_of(5))
        .unwrap();
    memory.crash();
    let reopened = Replica::open(Store::memory(memory.clone()));
    assert_eq!(reopened.state.read().hash(), replica.state.read().hash());

    // The first full sweep (the store's garbage collection) drops the value. The tombstone may be
    // dropped only after that sweep.
    assert_eq!(memory.len(), 4);
    while reopened.store.sweep(5, SweepDepth::Full).unwrap() {}
    assert_eq!(memory.len(), 2);
    reopened.store.forgot(5);
    reopened
        .store
        .compact(VersionId::start_of(4), VersionId::start_of(5))
        .unwrap();
    assert_eq!(memory.len(), 1);
}
