//! Compatibility of the on-disk format: two segments in the first format version are checked in,
//! and must stay readable for ever. No other test would notice a field that moved in both the
//! writer and the reader, because the other tests read only what the current code has written.

// A failed `unwrap` fails the test, and says why.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::io::IoSlice;
use std::path::{Path, PathBuf};

use journal_log::disk::fault::FaultDisk;
use journal_log::{EntryKind, LogEntry, LogId, LogOptions, ReplicatedStateRecord, Vote};
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::machine::{DIR, Machine};
use super::model::{Request, body, stamp};
use super::stories::segments;
use super::{number, without_bug};

const KINDS: [EntryKind; 5] = [
    EntryKind::Blank,
    EntryKind::Entry,
    EntryKind::Urgent,
    EntryKind::Control,
    EntryKind::Membership,
];

fn fixture_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/crash/format-1")
}

fn append(machine: &mut Machine, term: u64, count: u64, len: usize) {
    let next = machine.oracle.requested.next();
    let entry = |at| {
        let kind = KINDS[at as usize % KINDS.len()];
        LogEntry::new(LogId::new(term, at), kind, body(len, at)).stamped(stamp(at))
    };
    machine.submit(Request::Append((next..next + count).map(entry).collect()));
}

fn version(at: LogId) -> ReplicatedStateRecord {
    ReplicatedStateRecord {
        at,
        bytes: body(100, at.position),
    }
}

/// Uses the current code to write the same log that the checked-in files hold. One segment is
/// sealed and one is open. Together they have every kind of frame.
fn written() -> Machine {
    let mut machine = Machine::new(&mut SmallRng::seed_from_u64(1), without_bug);
    let segment_bytes = 32 << 10;
    let frame_bytes = 4096;
    let index_step_bytes = 1024;
    machine.options = LogOptions {
        segment_bytes,
        ring_bytes: 0,
        frame_bytes,
        index_step_bytes,
        ..LogOptions::default()
    };
    machine.open().expect("an empty disk opens");

    machine.submit(Request::Vote(Vote {
        term: 1,
        node: 3,
        committed: true,
    }));
    append(&mut machine, 1, 5, 40);
    machine.write_queued().unwrap();
    machine.submit(Request::Truncate(Some(LogId::new(1, 2))));
    append(&mut machine, 2, 3, 40);
    machine.submit(Request::SaveVersion(version(LogId::new(2, 4))));
    machine.write_queued().unwrap();
    while segments(&machine).len() < 2 {
        append(&mut machine, 2, 1, 3000);
        machine.write_queued().unwrap();
    }

    machine.submit(Request::Purge(LogId::new(2, 4)));
    machine.submit(Request::Install(version(LogId::new(2, 5)), 0));
    let committed = machine.oracle.requested.last().unwrap();
    let applied = LogId::new(2, committed.position - 1);
    machine.oracle.hint_commit(committed);
    machine.oracle.hint_applied(applied);
    machine.running().log.commit_hint(committed);
    machine.running().log.applied_hint(applied);
    machine.submit(Request::Vote(Vote {
        term: 4,
        node: 2,
        committed: false,
    }));
    append(&mut machine, 4, 2, 40);
    machine.mark().unwrap();
    machine
}

#[test]
fn segments_of_format_1_stay_readable() {
    let mut machine = written().fork();
    let original = machine.oracle.requested.clone();
    machine.disk = FaultDisk::new(1);
    let disk = machine.disk.mount();
    disk.create_dir(Path::new(DIR)).unwrap();
    for file in fs::read_dir(fixture_dir()).unwrap() {
        let file = file.unwrap();
        let copy = disk.create(&Path::new(DIR).join(file.file_name())).unwrap();
        copy.write_all_at(&[IoSlice::new(&fs::read(file.path()).unwrap())], 0)
            .unwrap();
    }
    // `open` checks the log and its hints, and then replaces `oracle.requested` with what it has
    // read.
    let report = machine.open().unwrap_or_else(|why| panic!("{why:?}"));
    assert!(
        machine.oracle.requested == original,
        "{:?} instead of {original:?}",
        machine.oracle.requested
    );
    assert!(
        report.frames <= 9,
        "the sealed segment was not read by its footer"
    );
    let log = &machine.running().log;
    assert!(
        log.recovered_commit().is_some() && log.recovered_applied().is_some(),
        "the hints are gone"
    );
}

/// If this test fails, the format or the layout of segments has changed. If the checked-in files
/// belong to a release, the change needs a new feature level, and level 1 must still write these
/// bytes. `KEPT_WRITE=1` writes the files.
#[test]
fn written_segments_equal_the_format_1_files() {
    for (path, bytes) in segments(&written()) {
        let file = fixture_dir().join(path.file_name().unwrap());
        if number("KEPT_WRITE").is_some() {
            fs::create_dir_all(fixture_dir()).unwrap();
            fs::write(&file, &bytes).unwrap();
        }
        let known = fs::read(&file).unwrap();
        let differs = known
            .iter()
            .zip(&bytes)
            .position(|(known, byte)| known != byte);
        assert!(
            known == bytes,
            "{} differs from byte {differs:?} on",
            file.display()
        );
    }
}
