//! Crash tests of the storage engine: random requests on a disk with fault injection, interrupted
//! at any moment, and checked by an oracle that knows which requests were acknowledged.
//! `docs/internals/testing.md` explains how to run and replay them.

#![warn(clippy::disallowed_methods)]

mod case;
mod filling;
mod flips;
mod kept;
mod machine;
mod model;
mod mutants;
mod stories;
mod table;
mod threads;
mod three;

use std::env;
use std::io::{self, Write};
use std::sync::Arc;

use case::Counts;
use journal_log::disk::Fs;
use journal_log::disk::fault::DiskOpKind;

fn without_bug(fs: Arc<dyn Fs>) -> Arc<dyn Fs> {
    fs
}

/// Prints even if the test passes, because the number of tried cases is part of the result.
fn print_result(what: &str) {
    // `println` would be captured by the test harness. Ignore errors, because a closed pipe must
    // not fail the test.
    let _ = writeln!(io::stdout(), "{what}");
}

fn number(name: &str) -> Option<u64> {
    let text = env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name} must be a number, not {text:?}")),
    )
}

#[test]
fn after_any_crash_the_log_equals_a_prefix_of_the_calls() {
    if let Some(seed) = number("CRASH_SEED") {
        let counts = case::run(seed, without_bug).unwrap_or_else(|why| panic!("{why}"));
        print_result(&counts.to_string());
        return;
    }
    let cases = number("CRASH_CASES").unwrap_or(1_000);
    let first = number("CRASH_FIRST").unwrap_or(0);
    let mut counts = Counts::default();
    for seed in first..first + cases {
        counts += case::run(seed, without_bug).unwrap_or_else(|why| panic!("{why}"));
    }
    print_result(&counts.to_string());
    // Require that each kind of event happened often enough, because the cases test only the events
    // that they hit.
    let few = cases / 100;
    for (what, count) in [
        ("power cuts", counts.crashes),
        ("kills", counts.kills),
        ("stops at a step", counts.stops),
        ("stops in opening", counts.stops_in_opening),
        ("disk errors", counts.errors),
        ("full disks", counts.full),
        ("clean stops", counts.clean),
        ("torn ends", counts.torn),
    ] {
        assert!(count >= few, "only {count} {what} in {cases} cases");
    }
}

#[test]
fn the_log_recovers_from_a_crash_at_every_disk_step() {
    let mut endings = 0;
    for seed in 0..12 {
        endings += case::end_at_every_step(seed, without_bug).unwrap_or_else(|why| panic!("{why}"));
    }
    print_result(&format!("endings at every step: {endings}"));
    assert!(endings > 1000);
}

#[test]
fn any_failed_call_is_final_and_loses_no_acknowledged_entry() {
    let mut failures = 0;
    for (op, errno) in [
        (DiskOpKind::Write, libc::ENOSPC),
        (DiskOpKind::Write, libc::EIO),
        (DiskOpKind::Sync, libc::EIO),
        (DiskOpKind::SyncDir, libc::EIO),
        (DiskOpKind::Create, libc::ENOSPC),
        (DiskOpKind::Rename, libc::EIO),
        (DiskOpKind::Unlink, libc::EROFS),
    ] {
        for seed in 0..8 {
            failures += case::fail_at_every(op, errno, seed, without_bug)
                .unwrap_or_else(|why| panic!("{why}"));
        }
    }
    print_result(&format!("failed calls: {failures}"));
    assert!(failures > 500);
}
