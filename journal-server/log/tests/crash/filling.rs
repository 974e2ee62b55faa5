//! Interrupted repairs. A hole in a log is either filled with entries from peers, or the log is cut
//! at the hole. The log is cut if the lost entries were never committed, or if an operator accepts
//! their loss. A crash at any step must leave the log in either its old or its new state, and never
//! shorter than both.

// A failed `unwrap` fails the test, and says why.
#![allow(clippy::unwrap_used)]

use std::io::{self, ErrorKind};
use std::path::Path;

use journal_log::disk::fault::{DiskFault, DiskOpKind, PowerCutLoss};
use journal_log::{self, DamagedLog, Log, LogId, LogWriter, OpenedLog, Vote};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::flips::{random_log, some_byte};
use super::machine::{DIR, IDS, Machine, patch};
use super::model::{LogState, read_state};

fn open(machine: &Machine) -> OpenedLog {
    journal_log::open(
        machine.disk.mount(),
        Path::new(DIR),
        IDS,
        machine.options.clone(),
    )
    .unwrap()
}

/// Logs with one flipped bit each. Returns only logs whose damage is found at startup, so that they
/// wait for repair.
fn damaged_logs(count: usize) -> impl Iterator<Item = (Machine, SmallRng)> {
    let found = (0..).filter_map(|seed| {
        let mut rng = SmallRng::seed_from_u64(seed);
        let machine = random_log(&mut rng).unwrap();
        let (path, offset) = some_byte(&machine.disk, &mut rng);
        machine
            .disk
            .flip(&path, offset, 1 << rng.random_range(0..8));
        let waits = matches!(open(&machine.fork()), OpenedLog::Damaged(_));
        waits.then_some((machine, rng))
    });
    found.take(count)
}

fn damaged(machine: &Machine) -> DamagedLog {
    match open(machine) {
        OpenedLog::Damaged(damaged) => damaged,
        OpenedLog::Ready { .. } => panic!("the damage was not found"),
    }
}

/// Interrupts `repair` at each of its disk steps in turn, by a power cut or a kill. Then calls
/// `check_outcome` with the reopened log, and with a flag that says whether the repair had
/// finished.
fn end_at_every_step(
    machine: &Machine,
    rng: &mut SmallRng,
    repair: impl Fn(DamagedLog),
    check_outcome: impl Fn(OpenedLog, bool),
) -> u64 {
    for stop in 0.. {
        let mut ending = machine.fork();
        let waiting = damaged(&ending);
        ending.disk.stop_after(stop);
        repair(waiting);
        let finished = !ending.disk.is_stopped();
        ending = ending.fork();
        match stop % 3 {
            0 => ending.disk.crash_with(PowerCutLoss::ALL, rng),
            1 => ending.disk.kill(),
            _ => ending.disk.crash(rng),
        }
        check_outcome(open(&ending), finished);
        if finished {
            return stop;
        }
    }
    unreachable!("every repair ends")
}

/// Requires that the log holds exactly `original`. Versions are not compared, because a repair
/// restores only entries.
fn must_be(log: &Log, original: &LogState) {
    let found = read_state(log).unwrap();
    let expected = LogState {
        versions: found.versions.clone(),
        ..original.clone()
    };
    assert!(found == expected, "{found:?} instead of {original:?}");
}

#[test]
fn an_interrupted_repair_at_startup_is_atomic() {
    let mut waited = 0;
    let mut repaired_already = 0;
    for (machine, mut rng) in damaged_logs(40) {
        let original = machine.oracle.requested.clone();
        let fill = |mut damaged: DamagedLog| {
            if let Ok(true) = damaged.fill(&original.entries) {
                let _ = damaged.reopen();
            }
        };
        let counts = std::cell::Cell::new((0, 0));
        end_at_every_step(&machine, &mut rng, fill, |opened, _| match opened {
            OpenedLog::Ready { log, .. } => {
                must_be(&log, &original);
                counts.set((counts.get().0, counts.get().1 + 1));
            }
            OpenedLog::Damaged(mut damaged) => {
                assert!(
                    damaged.fill(&original.entries).unwrap(),
                    "the repeated repair left a hole"
                );
                let Ok(OpenedLog::Ready { log, .. }) = damaged.reopen() else {
                    panic!("the repaired log is not ready")
                };
                must_be(&log, &original);
                counts.set((counts.get().0 + 1, counts.get().1));
            }
        });
        waited += counts.get().0;
        repaired_already += counts.get().1;
    }
    super::print_result(&format!(
        "interrupted repairs at startup: {waited} left a hole, {repaired_already} did not"
    ));
    assert!(waited >= 40 && repaired_already > 40);
}

/// Opens the log and reads all of it. If the read finds a hole, returns the log, ready for repair.
/// Returns `None` if there is no hole, or if the opening has already found it.
fn open_with_hole(machine: &Machine) -> Option<(Log, LogWriter)> {
    let OpenedLog::Ready {
        log, mut writer, ..
    } = open(machine)
    else {
        return None;
    };
    read_state(&log).err()?;
    patch(&log, &mut writer, &[]).unwrap();
    Some((log, writer))
}

/// A repair writes only to a new file, so on a full disk the log is unchanged, and the repair can
/// wait for free space.
#[test]
fn a_full_disk_delays_the_repair_of_a_running_log() {
    let mut repaired = 0;
    for seed in 0..100 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let machine = random_log(&mut rng).unwrap();
        let (path, offset) = some_byte(&machine.disk, &mut rng);
        machine
            .disk
            .flip(&path, offset, 1 << rng.random_range(0..8));
        let original = &machine.oracle.requested;
        let machine = machine.fork();
        let Some((log, _writer)) = open_with_hole(&machine) else {
            continue;
        };
        machine.disk.fail(DiskFault {
            op: DiskOpKind::Write,
            skip: 0,
            times: 1,
            errno: libc::ENOSPC,
        });
        let error = log.patch_blocking(&original.entries).unwrap_err();
        assert_eq!(
            (io::Error::from(error).kind(), log.failed()),
            (ErrorKind::StorageFull, None)
        );
        log.patch_blocking(&[]).unwrap();
        must_be(&log, original);
        repaired += 1;
    }
    assert!(repaired > 3);
}

/// Wherever the repair of a log in use is interrupted, the log is either complete or has the same
/// holes as before.
#[test]
fn an_interrupted_repair_is_atomic() {
    let mut logs_with_holes = 0;
    let mut before = 0;
    let mut after = 0;
    for seed in 0.. {
        let mut rng = SmallRng::seed_from_u64(seed);
        let machine = random_log(&mut rng).unwrap();
        let (path, offset) = some_byte(&machine.disk, &mut rng);
        machine
            .disk
            .flip(&path, offset, 1 << rng.random_range(0..8));
        let original = machine.oracle.requested.clone();
        for stop in 0.. {
            let ending = machine.fork();
            let Some((log, writer)) = open_with_hole(&ending) else {
                break;
            };
            logs_with_holes += u64::from(stop == 0);
            // Interrupt only the repair, not the opening.
            ending.disk.stop_after(stop);
            let _ = log.patch_blocking(&original.entries);
            let finished = !ending.disk.is_stopped();
            drop((log, writer));
            let again = ending.fork();
            again.disk.crash(&mut rng);
            let OpenedLog::Ready {
                log, mut writer, ..
            } = open(&again)
            else {
                panic!("the log is no longer ready")
            };
            if read_state(&log).is_err() {
                assert!(!finished, "the log is damaged after a finished repair");
                before += 1;
                patch(&log, &mut writer, &original.entries).unwrap();
            } else {
                after += 1;
            }
            must_be(&log, &original);
            if finished {
                break;
            }
        }
        if logs_with_holes == 20 {
            break;
        }
    }
    super::print_result(&format!(
        "interrupted repairs of running logs: {before} left the hole, {after} did not"
    ));
    assert!(before > 40 && after >= 20);
}

/// The error must distinguish a full disk from a failing one, because the caller waits for free
/// space if the disk is full, but stops the node if the disk fails.
#[test]
fn a_repair_on_a_full_disk_differs_from_one_on_a_bad_disk() {
    let (machine, _) = damaged_logs(1).next().unwrap();
    for (errno, kind) in [
        (libc::ENOSPC, ErrorKind::StorageFull),
        (libc::EROFS, ErrorKind::ReadOnlyFilesystem),
    ] {
        let machine = machine.fork();
        let mut waiting = damaged(&machine);
        machine.disk.fail(DiskFault {
            op: DiskOpKind::Write,
            skip: 0,
            times: 1,
            errno,
        });
        let error = waiting.fill(&machine.oracle.requested.entries).unwrap_err();
        assert_eq!(io::Error::from(error).kind(), kind);
        assert_eq!(waiting.failed().map(|error| error.kind()), Some(kind));
    }
}

#[test]
fn an_interrupted_cut_keeps_all_entries_below_it() {
    let mut before = 0;
    let mut after = 0;
    for (machine, mut rng) in damaged_logs(40) {
        let waiting = damaged(&machine.fork());
        let first = waiting.holes().iter().map(|hole| hole.first).min().unwrap();
        let old = waiting.vote();
        let known = waiting
            .committed()
            .is_some_and(|committed| committed.position >= first);
        let vote = Vote {
            term: old.map_or(1, |vote| vote.term) + 3,
            node: 9,
            committed: false,
        };
        let cut = |mut damaged: DamagedLog| {
            if damaged.store_vote(vote).is_ok() {
                let _ = damaged.cut(first);
            }
        };
        let original = &machine.oracle.requested;
        let kept: Vec<_> = original
            .entries
            .iter()
            .filter(|entry| entry.id.position < first)
            .cloned()
            .collect();
        let counts = std::cell::Cell::new((0, 0));
        end_at_every_step(&machine, &mut rng, cut, |opened, finished| match opened {
            OpenedLog::Ready { log, .. } => {
                assert!(!known, "entries known to be committed were cut");
                assert_eq!(
                    log.vote(),
                    Some(vote),
                    "the log was cut, but the vote is lost"
                );
                let left = if kept.is_empty() {
                    Vec::new()
                } else {
                    log.read_blocking(log.first_position(), u64::MAX, 1 << 20)
                        .unwrap()
                };
                assert!(left == kept, "{:?} is left", log.last());
                counts.set((counts.get().0, counts.get().1 + 1));
            }
            OpenedLog::Damaged(damaged) => {
                assert!(
                    !finished || known,
                    "the log is still damaged after a finished cut"
                );
                assert!(damaged.vote() == old || damaged.vote() == Some(vote));
                assert_eq!(
                    damaged.last(),
                    original.last(),
                    "the end of the log is lost"
                );
                counts.set((counts.get().0 + 1, counts.get().1));
            }
        });
        before += counts.get().0;
        after += counts.get().1;
    }
    super::print_result(&format!(
        "interrupted cuts: {before} left the hole, {after} did not"
    ));
    assert!(before > 40 && after > 20);
}

#[test]
fn an_accepted_loss_is_exactly_the_reported_one() {
    for (machine, _) in damaged_logs(40) {
        let mut waiting = damaged(&machine);
        let first = waiting.holes().iter().map(|hole| hole.first).min().unwrap();
        let original = &machine.oracle.requested;
        let (from, to) = waiting.accept_loss().unwrap().expect("something was lost");
        assert_eq!(
            (from, Some(to)),
            (first, original.last().map(|id| id.position))
        );
        let Ok(OpenedLog::Ready { log, .. }) = waiting.reopen() else {
            panic!("the log is not ready after the loss")
        };
        let found = read_state(&log).unwrap();
        let kept: Vec<_> = original
            .entries
            .iter()
            .filter(|entry| entry.id.position < from)
            .cloned()
            .collect();
        let expected = LogState {
            entries: kept,
            versions: found.versions.clone(),
            ..original.clone()
        };
        assert!(found == expected, "{found:?} is left");
        let last: Option<LogId> = log.last();
        assert_eq!(last.map_or(0, |id| id.position + 1), from);
    }
}
