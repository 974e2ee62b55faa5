//! Sweeps that skip parts of the store: what they cost, what they free, and what a crash after them
//! leaves.

use std::path::Path;

use etcd_replica::store::{RocksOptions, Store, SweepDepth};
use etcd_state::command::{Command, DeleteRange, Put};
use etcd_state::mvcc::{ContentHasher, Revision, Row, VersionId};
use proptest::collection::vec;
use proptest::prelude::*;
use proto::Position;

use crate::replica::{Replica, entries};

fn put(key: String) -> Command {
    Command::Put(Put {
        key: key.into(),
        value: vec![7; 100].into(),
        ..Default::default()
    })
}

fn delete(key: String) -> Command {
    Command::DeleteRange(DeleteRange {
        key: key.into(),
        ..Default::default()
    })
}

fn rocks(dir: &Path) -> Replica {
    Replica::open(Store::rocks(dir, &RocksOptions::default()).unwrap())
}

/// Applies the commands as the next entry, and flushes the store.
fn apply(replica: &mut Replica, commands: impl IntoIterator<Item = Command>) {
    let mut entries = entries([commands.into_iter().collect()]);
    let (_, mut body) = entries.remove(1);
    let (first, hello) = entries.remove(0);
    if replica.state.read().applied() == first {
        replica.apply(first, &hello);
    }
    let position: Position = replica.state.read().applied();
    body.seq = position.0 - 1;
    replica.apply(position, &body);
    replica.write();
    replica.store.flush().unwrap();
}

/// Compacts at the present revision, and sweeps. Returns the number of rows that the store read for
/// that.
fn sweep(replica: &mut Replica, depth: SweepDepth) -> u64 {
    let revision = replica.state.read().revision();
    apply(replica, [Command::Compact { revision }]);
    replica.state.write().forget(revision, usize::MAX);
    let before = replica.store.examined_rows();
    while replica.store.sweep(revision, depth).unwrap() {}
    assert_eq!(replica.store.swept(), revision);
    replica.store.examined_rows() - before
}

fn rows(replica: &Replica) -> Vec<Row> {
    replica
        .store
        .scan(
            VersionId::default(),
            VersionId::end_of(Revision::MAX),
            usize::MAX,
            usize::MAX,
        )
        .unwrap()
}

fn old(n: usize) -> String {
    format!("old{n}")
}

/// Writes objects, and moves them to where the engine has no reason of its own to compact them.
fn fill(replica: &mut Replica, objects: usize) {
    apply(replica, (0..objects).map(old).map(put));
    replica
        .store
        .compact(VersionId::default(), VersionId::end_of(Revision::MAX))
        .unwrap();
    assert_eq!(
        sweep(replica, SweepDepth::Normal),
        0,
        "a sweep without garbage reads nothing"
    );
}

fn renewals() -> impl Iterator<Item = Command> {
    (0..100).map(|n| put(format!("lease{}", n % 5)))
}

fn hashes(replica: &Replica) -> (u128, u128) {
    let state = replica.state.read();
    (state.hash(), ContentHasher::of(&state))
}

#[test]
fn a_sweep_reads_what_has_changed_and_not_what_is_stored() {
    let dir = tempfile::tempdir().unwrap();
    for mut replica in [rocks(dir.path()), Replica::memory().0] {
        fill(&mut replica, 5000);
        for round in 0..5 {
            apply(&mut replica, renewals().chain([put(old(round))]));
            let examined = sweep(&mut replica, SweepDepth::Normal);
            assert!((100..=300).contains(&examined), "{examined} rows");
        }
        assert!(rows(&replica).len() < 5050);
    }
}

#[test]
fn a_restart_does_not_cause_a_sweep_of_everything() {
    let (mut replica, memory) = Replica::memory();
    fill(&mut replica, 1000);
    let mut replica = Replica::open(Store::memory(memory));
    apply(&mut replica, [put(old(0))]);
    assert_eq!(sweep(&mut replica, SweepDepth::Normal), 0);
}

/// The deleted key's value lies in a part that the sweeps skip, and its tombstone in a part that
/// they rewrite.
#[test]
fn no_deleted_key_returns_after_partial_sweeps() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = rocks(dir.path());
    fill(&mut replica, 1000);
    apply(&mut replica, [delete(old(7)), put(old(8))]);
    for _ in 0..3 {
        apply(&mut replica, renewals());
        sweep(&mut replica, SweepDepth::Normal);
    }
    let of_deleted = |replica: &Replica| {
        rows(replica)
            .iter()
            .filter(|row| *row.key == *b"old7")
            .count()
    };
    assert_eq!((of_deleted(&replica), replica.store.fully_swept()), (2, 0));
    assert!(rows(&replica).len() < 1050);
    let before = hashes(&replica);
    drop(replica);

    let mut replica = rocks(dir.path());
    assert_eq!(hashes(&replica), before);
    assert!(replica.state.read().index().latest(b"old7").is_none());
    for left in [1, 0] {
        apply(&mut replica, renewals());
        sweep(&mut replica, SweepDepth::Full);
        assert_eq!(of_deleted(&replica), left);
    }
}

#[test]
fn old_garbage_and_tombstones_do_not_pile_up() {
    const OBJECTS: usize = 1000;
    let (mut replica, _) = Replica::memory();
    fill(&mut replica, OBJECTS);
    // Each round overwrites a hundredth of the objects.
    for round in 0..100 {
        apply(&mut replica, (0..10).map(|n| put(old(round * 10 + n))));
        sweep(&mut replica, SweepDepth::Normal);
        assert!(rows(&replica).len() <= OBJECTS * 13 / 10, "round {round}");
    }
    // Short-lived keys leave only tombstones behind, and no garbage among the objects.
    let before = replica.store.examined_rows();
    for round in 0..100 {
        let keys = (0..100).map(|n| format!("event{round}-{n}"));
        apply(
            &mut replica,
            keys.flat_map(|key| [put(key.clone()), delete(key)]),
        );
        sweep(&mut replica, SweepDepth::Normal);
        assert!(rows(&replica).len() <= 4 * OBJECTS, "round {round}");
    }
    let examined = replica.store.examined_rows() - before;
    assert!(examined <= 5 * 100 * 200, "{examined} rows");
}

#[test]
fn a_snapshot_stays_whole_while_sweeps_drop_its_rows() {
    let dir = tempfile::tempdir().unwrap();
    for mut replica in [rocks(dir.path()), Replica::memory().0] {
        fill(&mut replica, 500);
        apply(&mut replica, renewals());
        let (_, content_hash) = hashes(&replica);
        let mut snapshot = replica.store.hold().unwrap();
        let mut read = snapshot.rows(10, usize::MAX).unwrap();
        for depth in [SweepDepth::Shallow, SweepDepth::Full, SweepDepth::Full] {
            apply(
                &mut replica,
                (0..500).map(old).map(delete).chain(renewals()),
            );
            sweep(&mut replica, depth);
        }
        assert_eq!(rows(&replica).len(), 5);
        read.extend(snapshot.rows(usize::MAX, usize::MAX).unwrap());
        assert_eq!(
            read.iter()
                .map(ContentHasher::of_row)
                .fold(0, u128::wrapping_add),
            content_hash
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Most changes hit a few keys, so that sweeps skip the old rows and rewrite the new ones.
    #[test]
    fn a_crash_after_any_sweeps_changes_nothing(
        rounds in vec((vec((prop_oneof![4 => 0..3usize, 1 => 0..100usize], 0..4u8), 0..20), 0..8u8, 0..5u8), 1..20),
    ) {
        let (mut replica, memory) = Replica::memory();
        fill(&mut replica, 100);
        for (changes, depth, crash) in rounds {
            let changes = changes.into_iter().map(|(n, kind)| if kind == 0 { delete(old(n)) } else { put(old(n)) });
            apply(&mut replica, changes.chain([put(old(0))]));
            sweep(&mut replica, *[SweepDepth::Full, SweepDepth::Shallow].get(usize::from(depth)).unwrap_or(&SweepDepth::Normal));
            let reopened = Replica::open(Store::memory(memory.clone()));
            prop_assert_eq!(hashes(&reopened), hashes(&replica));
            if crash == 0 {
                replica = reopened;
            }
        }
    }
}
