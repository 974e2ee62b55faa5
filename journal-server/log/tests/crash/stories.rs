//! Regression tests for bugs that the random crash cases have found. Each has a fixed scenario,
//! because the random cases change with their generator.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use journal_log::disk::fault::{DiskFault, DiskOpKind, PowerCutLoss};
use journal_log::{
    self, EntryKind, EntryStamp, Error, LogEntry, LogId, LogOptions, OpenedLog,
    ReplicatedStateRecord, Vote, WriterStep,
};
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::machine::{DIR, IDS, Machine};
use super::model::{Request, body};
use super::without_bug;

/// Offset of the first frame of a segment.
const FIRST_FRAME: usize = 8192;

/// A log with small segments that hold only a few frames each.
fn machine() -> (Machine, SmallRng) {
    machine_of(16 << 10)
}

fn machine_of(segment_bytes: u64) -> (Machine, SmallRng) {
    let mut rng = SmallRng::seed_from_u64(1);
    let mut machine = Machine::new(&mut rng, without_bug);
    machine.options = LogOptions {
        segment_bytes,
        ring_bytes: 0,
        frame_bytes: 4096,
        ..LogOptions::default()
    };
    machine.open().expect("an empty disk opens");
    (machine, rng)
}

fn append(machine: &mut Machine, term: u64, count: u64, len: usize) {
    let next = machine.oracle.requested.next();
    let entry = |position| {
        LogEntry::new(
            LogId::new(term, position),
            EntryKind::Entry,
            body(len, term << 32 | position),
        )
    };
    machine.submit(Request::Append((next..next + count).map(entry).collect()));
}

fn version(term: u64, position: u64) -> ReplicatedStateRecord {
    ReplicatedStateRecord {
        at: LogId::new(term, position),
        bytes: body(100, position),
    }
}

/// Opens and checks the log twice, with the loss of everything unsynced in between.
fn must_recover(machine: &mut Machine, rng: &mut SmallRng) {
    for _ in 0..2 {
        machine
            .open()
            .unwrap_or_else(|why| panic!("{why:?}\n{}", machine.oracle.history()));
        machine.disk.crash_with(PowerCutLoss::ALL, rng);
    }
}

pub fn segments(machine: &Machine) -> Vec<(PathBuf, Vec<u8>)> {
    let files = machine.disk.files(Path::new(DIR));
    files
        .into_iter()
        .filter_map(|path| machine.disk.durable_bytes(&path).map(|bytes| (path, bytes)))
        .collect()
}

/// Offset of the frame that holds the entry at `position`.
fn frame_of(machine: &Machine, bytes: &[u8], position: u64) -> u64 {
    let entry = machine
        .oracle
        .requested
        .entry_at(position)
        .expect("the entry was appended");
    let body = bytes
        .windows(entry.body.len())
        .position(|some| some == entry.body)
        .expect("the body is on disk");
    (0..body)
        .rev()
        .find(|at| bytes[*at..].starts_with(b"JfRm"))
        .expect("every entry is in a frame") as u64
}

/// A write batch creates the files of all segments that it will fill before it writes to any. So a
/// crash in the batch may leave several empty files, which are not damage. After a kill, the
/// segment before them may also be unsynced.
#[test]
fn a_lost_batch_that_began_several_segments_is_not_damage() {
    let mut several_unbegun = 0;
    for stop in 0.. {
        let (mut machine, mut rng) = machine();
        append(&mut machine, 1, 1, 100);
        machine.write_queued().unwrap();
        append(&mut machine, 1, 9, 6000);
        machine.disk.stop_after(stop);
        machine.write_queued().unwrap();
        if !machine.disk.is_stopped() {
            break;
        }
        for killed in [true, false] {
            let mut machine = machine.fork();
            if killed {
                machine.disk.kill()
            } else {
                machine.disk.crash_with(PowerCutLoss::ALL, &mut rng)
            }
            let unbegun = segments(&machine)
                .iter()
                .filter(|(_, bytes)| bytes.iter().all(|byte| *byte == 0))
                .count();
            several_unbegun += u64::from(unbegun > 1);
            must_recover(&mut machine, &mut rng);
        }
    }
    assert!(
        several_unbegun > 3,
        "the scenario occurred only {several_unbegun} times"
    );
}

/// Each segment begins with a State frame, which holds the versions and the chain at the purge
/// mark. The footer of the previous segment does not repeat them. So if a crash has torn the State
/// frame, recovery must get them by reading the previous segment frame by frame.
#[test]
fn a_torn_first_state_frame_loses_no_state() {
    let mut torn_off = 0;
    for seed in 0..600 {
        let (mut machine, _) = machine();
        let mut rng = SmallRng::seed_from_u64(seed);
        append(&mut machine, 1, 4, 500);
        machine.submit(Request::SaveVersion(version(1, 1)));
        machine.submit(Request::Purge(LogId::new(1, 2)));
        machine.write_queued().unwrap();
        let before = segments(&machine).len();
        append(&mut machine, 1, 2, 6000);
        machine.disk.stop_after(seed % 12);
        machine.write_queued().unwrap();
        machine = machine.fork();
        machine.disk.crash(&mut rng);
        let after = segments(&machine);
        let (_, last) = after.last().expect("there are segments");
        let state = last
            .get(FIRST_FRAME..FIRST_FRAME + 4)
            .is_some_and(|magic| magic == b"JfRm");
        torn_off += u64::from(after.len() > before && last.starts_with(b"JRNLSEG\n") && !state);
        must_recover(&mut machine, &mut rng);
    }
    assert!(torn_off > 3, "the scenario occurred only {torn_off} times");
}

/// Truncated entries stay in the segment, before the entries that replace them. After a restart a
/// reader must find the new entries.
#[test]
fn a_replaced_entry_reads_as_the_new_one() {
    let (mut machine, mut rng) = machine_of(64 << 10);
    append(&mut machine, 1, 6, 50);
    machine.submit(Request::Truncate(Some(LogId::new(1, 2))));
    append(&mut machine, 2, 3, 50);
    machine.write_queued().unwrap();
    machine = machine.fork();
    machine.disk.crash_with(PowerCutLoss::ALL, &mut rng);
    must_recover(&mut machine, &mut rng);
    assert_eq!(
        machine
            .oracle
            .requested
            .entry_at(3)
            .expect("the entry exists")
            .id,
        LogId::new(2, 3)
    );
}

/// The keeper must keep a segment whose entries a queued truncation removes, because a crash undoes
/// a truncation that is not written yet, and the log then needs those entries again.
#[test]
fn an_unwritten_truncation_deletes_no_segment() {
    let (mut machine, mut rng) = machine();
    append(&mut machine, 1, 3, 50);
    machine.submit(Request::Purge(LogId::new(1, 0)));
    machine.write_queued().unwrap();
    assert!(
        segments(&machine).len() > 1,
        "the entries are in a segment of their own"
    );
    machine.submit(Request::Truncate(Some(LogId::new(1, 0))));
    machine.step_keeper();
    machine = machine.fork();
    machine.disk.crash_with(PowerCutLoss::ALL, &mut rng);
    must_recover(&mut machine, &mut rng);
    assert_eq!(machine.oracle.requested.entries.len(), 2);
}

/// A doubled frame is written twice, and one good copy is enough. That also holds for readers that
/// only skip the frame on their way to later entries.
#[test]
fn readers_skip_a_doubled_frame_without_its_first_copy() {
    let (mut machine, mut rng) = machine_of(64 << 10);
    append(&mut machine, 1, 2, 50);
    machine.write_queued().unwrap();
    let (path, before) = segments(&machine).swap_remove(0);
    machine.submit(Request::SaveVersion(version(1, 1)));
    append(&mut machine, 1, 2, 50);
    machine.write_queued().unwrap();
    let (_, after) = segments(&machine).swap_remove(0);
    let at = before.len();
    assert!(after.len() > at, "the segment grew");
    machine = machine.fork();
    machine.disk.flip(&path, at as u64, 1);
    must_recover(&mut machine, &mut rng);
    assert_eq!(machine.oracle.requested.entries.len(), 4);
    assert_eq!(machine.oracle.requested.versions.len(), 1);
}

/// An idle mark is a frame that only proves that earlier frames were synced. It carries no data, so
/// recovery and readers must skip a damaged idle mark.
#[test]
fn a_damaged_idle_mark_is_skipped() {
    let (mut machine, mut rng) = machine_of(64 << 10);
    append(&mut machine, 1, 2, 50);
    machine.write_queued().unwrap();
    let (path, before) = segments(&machine).swap_remove(0);
    machine.mark().unwrap();
    append(&mut machine, 1, 2, 50);
    machine.write_queued().unwrap();
    machine = machine.fork();
    machine.disk.flip(&path, before.len() as u64 + 20, 1);
    must_recover(&mut machine, &mut rng);
    assert_eq!(machine.oracle.requested.entries.len(), 4);
}

/// Truncations and purges in the oldest segment may refer to positions in deleted segments.
/// Recovery must accept that.
#[test]
fn the_oldest_segment_may_refer_to_deleted_segments() {
    let (mut machine, mut rng) = machine_of(64 << 10);
    append(&mut machine, 1, 20, 3000);
    machine.submit(Request::Truncate(Some(LogId::new(1, 10))));
    machine.submit(Request::Purge(LogId::new(1, 5)));
    machine.submit(Request::Truncate(Some(LogId::new(1, 8))));
    append(&mut machine, 3, 4, 300);
    machine.write_queued().unwrap();
    assert_eq!(segments(&machine).len(), 2);
    machine.submit(Request::Purge(LogId::new(3, 10)));
    machine.write_queued().unwrap();
    machine.step_keeper();
    machine = machine.fork();
    machine.disk.crash_with(PowerCutLoss::ALL, &mut rng);
    assert!(
        segments(&machine)[0].0.ends_with("0000000000000002.seg"),
        "the first segment was removed"
    );
    must_recover(&mut machine, &mut rng);
    assert_eq!(machine.oracle.requested.entries.len(), 2);
}

/// A full disk may even refuse to delete a file. Segments must be deleted in order, because
/// otherwise the log has a gap.
#[test]
fn a_segment_that_cannot_be_removed_keeps_later_ones() {
    for failures in 1..8 {
        let (mut machine, mut rng) = machine();
        for _ in 0..4 {
            append(&mut machine, 1, 2, 6000);
            let last = machine
                .oracle
                .requested
                .last()
                .expect("entries were just appended");
            machine.submit(Request::Purge(last));
            machine.write_queued().unwrap();
        }
        let before = segments(&machine).len();
        machine.disk.fail(DiskFault {
            op: DiskOpKind::Unlink,
            skip: 0,
            times: failures,
            errno: libc::ENOSPC,
        });
        for _ in 0..=failures {
            let mut cut_off = machine.fork();
            cut_off.disk.crash_with(PowerCutLoss::NONE, &mut rng);
            must_recover(&mut cut_off, &mut rng);
            machine.step_keeper();
        }
        assert!(!machine.is_failed(), "a failed deletion must not be fatal");
        assert!(
            segments(&machine).len() < before,
            "nothing was removed in the end"
        );
        machine = machine.fork();
        machine.disk.crash_with(PowerCutLoss::ALL, &mut rng);
        must_recover(&mut machine, &mut rng);
    }
}

/// A purge removes the first part of a hole. The rest must be repairable alone, because the peers
/// have purged, too.
#[test]
fn a_partly_purged_hole_needs_only_the_unpurged_entries() {
    let (mut machine, _) = machine_of(64 << 10);
    for count in [6, 1] {
        append(&mut machine, 1, count, 300);
        machine.write_queued().unwrap();
    }
    let (path, bytes) = segments(&machine).swap_remove(0);
    for position in [2, 4] {
        let entry = machine
            .oracle
            .requested
            .entry_at(position)
            .expect("the entry was appended");
        let at = bytes
            .windows(300)
            .position(|some| some == entry.body)
            .expect("the body is on disk");
        assert!(machine.disk.flip(&path, at as u64, 1));
    }
    let log = machine.running().log.clone();
    assert!(log.read_blocking(2, 3, 1 << 20).is_err());
    machine.submit(Request::Purge(LogId::new(1, 3)));
    machine.write_queued().unwrap();
    log.recheck_blocking().unwrap();
    log.patch_blocking(&machine.oracle.requested.entries)
        .unwrap();
    assert!(log.holes().is_empty());
    machine.read_all().unwrap();
}

/// A repair verifies entries by continuing the chain checksum from the purge mark. Here the frame
/// at the mark is damaged, and no node has the purged entries any more. So the log must use the
/// checksum that peers report.
#[test]
fn a_purge_through_a_lost_header_uses_the_peers_chain() {
    let (mut machine, mut rng) = machine_of(64 << 10);
    for count in [2, 6, 1] {
        append(&mut machine, 1, count, 300);
        machine.write_queued().unwrap();
    }
    let log = machine.running().log.clone();
    let last = log.last().unwrap().position;
    let cut = LogId::new(1, 4);
    let chain = log.chain_at_blocking(cut.position).unwrap();
    let (path, bytes) = segments(&machine).swap_remove(0);
    assert!(
        machine
            .disk
            .flip(&path, frame_of(&machine, &bytes, 4) + 50, 1)
    );
    assert!(log.read_blocking(4, 5, 1 << 20).is_err());
    assert!(
        log.chain_at_blocking(cut.position).is_err(),
        "the chain must be unknown"
    );
    log.note_chain(cut, chain);

    machine.submit(Request::Purge(cut));
    machine.write_queued().unwrap();
    log.recheck_blocking().unwrap();
    let above = machine.oracle.requested.entries.clone();
    assert_eq!(
        (above[0].id.position, above.last().unwrap().id.position),
        (5, last)
    );
    log.patch_blocking(&above).unwrap();
    assert!(log.holes().is_empty());
    machine.read_all().unwrap();
    machine = machine.fork();
    machine.disk.crash_with(PowerCutLoss::ALL, &mut rng);
    must_recover(&mut machine, &mut rng);
}

/// The purge mark falls inside the second of two damaged frames. The index must still direct
/// readers to the entries of that frame above the mark.
#[test]
fn a_purge_into_two_lost_frames_stays_repairable() {
    let (mut machine, mut rng) = machine_of(64 << 10);
    machine.options.index_step_bytes = 1;
    machine = machine.fork();
    machine.open().unwrap();
    for count in [2, 3, 6, 1] {
        append(&mut machine, 1, count, 300);
        machine.write_queued().unwrap();
    }
    let log = machine.running().log.clone();
    let cut = LogId::new(1, 7);
    let chain = log.chain_at_blocking(cut.position).unwrap();
    let (path, bytes) = segments(&machine).swap_remove(0);
    let lost = [3, 7].map(|position| frame_of(&machine, &bytes, position));
    assert!(lost[0] < lost[1]);
    for at in lost {
        assert!(machine.disk.flip(&path, at + 50, 1));
    }
    assert!(log.read_blocking(3, 4, 1 << 20).is_err());
    log.note_chain(cut, chain);
    machine.submit(Request::Purge(cut));
    machine.write_queued().unwrap();
    log.recheck_blocking().unwrap();
    log.patch_blocking(&machine.oracle.requested.entries)
        .unwrap();
    assert!(log.holes().is_empty());
    machine.read_all().unwrap();
    machine = machine.fork();
    machine.disk.crash_with(PowerCutLoss::ALL, &mut rng);
    must_recover(&mut machine, &mut rng);
}

/// Every frame header repeats the latest vote, so recovery can read a lost vote even from a torn
/// frame after it.
#[test]
fn a_lost_vote_is_recovered_from_the_next_frame() {
    let (mut machine, mut rng) = machine_of(64 << 10);
    append(&mut machine, 1, 2, 300);
    machine.write_queued().unwrap();
    let (_, before) = segments(&machine).swap_remove(0);
    let vote = Vote {
        term: 7,
        node: 3,
        committed: false,
    };
    machine.submit(Request::Vote(vote));
    machine.write_queued().unwrap();
    let (_, voted) = segments(&machine).swap_remove(0);
    append(&mut machine, 7, 1, 300);
    machine.write_queued().unwrap();
    machine = machine.fork();
    let (path, bytes) = segments(&machine).swap_remove(0);
    // Damage both copies of the vote and the end of their batch, and tear the next frame. That
    // frame's header proves the vote's sync.
    let copies = (before.len()..voted.len()).filter(|at| bytes[*at..].starts_with(b"JfRm"));
    let copies: Vec<_> = copies.collect();
    assert_eq!(copies.len(), 3);
    for at in copies {
        assert!(machine.disk.flip(&path, at as u64 + 50, 1));
    }
    for (at, byte) in bytes.iter().enumerate().skip(voted.len() + 300) {
        assert!(machine.disk.flip(&path, at as u64, *byte));
    }
    machine.disk.crash_with(PowerCutLoss::ALL, &mut rng);
    let open = |machine: &Machine| {
        journal_log::open(
            machine.disk.mount(),
            Path::new(DIR),
            IDS,
            machine.options.clone(),
        )
    };
    let must_know = |machine: &Machine| {
        let OpenedLog::Ready { log, .. } = open(machine).unwrap() else {
            panic!("the log is damaged, although only a torn entry is missing")
        };
        assert_eq!(
            (log.vote(), log.last()),
            (Some(vote), Some(LogId::new(1, 1)))
        );
    };
    // Recovery cuts the torn frame, and writes the vote again. The vote must survive a crash at any
    // step of that.
    for stop in 0.. {
        for _ in 0..20 {
            let dying = machine.fork();
            dying.disk.stop_after(stop);
            let _ = open(&dying);
            let again = dying.fork();
            again.disk.crash(&mut rng);
            must_know(&again);
            if !dying.disk.is_stopped() {
                return;
            }
        }
    }
}

/// A crash in the write batch that ends a segment may tear a frame but leave the Seal after it
/// intact. Recovery normally erases a torn end. Here it must not, because only the torn frame's
/// header shows what an earlier damaged frame held. So the log continues in the next segment, and
/// every later start sees that Seal again.
#[test]
fn a_seal_after_a_torn_frame_is_ignored_at_every_start() {
    let (mut machine, mut rng) = machine();
    append(&mut machine, 1, 1, 300);
    machine.write_queued().unwrap();
    let (path, before) = segments(&machine).swap_remove(0);
    append(&mut machine, 1, 1, 1500);
    append(&mut machine, 1, 1, 6000);
    // The next segment's file exists, and the frames and the trailer are written, but their sync
    // never completes.
    machine.disk.stop_after(4);
    machine.write_queued().unwrap();
    machine = machine.fork();
    machine.disk.crash_with(PowerCutLoss::NONE, &mut rng);
    let files = segments(&machine);
    let bytes = &files[0].1;
    assert!(
        bytes[bytes.len() - 64..].starts_with(b"JRNLEND\n"),
        "the segment was not sealed"
    );
    assert!(
        files.len() == 2 && files[1].1.is_empty(),
        "the next segment must be empty"
    );
    let torn = frame_of(&machine, bytes, 1);
    // Damage the Mark that ends the first batch, and take a sector from the next frame's body.
    assert!(machine.disk.flip(&path, before.len() as u64 - 50, 1));
    let sector = (torn + 300).next_multiple_of(512);
    for at in sector..sector + 512 {
        assert!(machine.disk.flip(&path, at, bytes[at as usize]));
    }
    must_recover(&mut machine, &mut rng);
    assert_eq!(machine.oracle.requested.entries.len(), 1);
}

/// Raft applies entries that are not durable yet. The log must still not write a hint before the
/// entry that it names. Otherwise a crash could lose the entry, and recovery would drop the hint,
/// which has replaced all earlier hints. Without a hint, openraft would have to read the whole log
/// again.
#[test]
fn a_crash_loses_only_the_hints_of_lost_entries() {
    let (mut machine, _) = machine_of(64 << 10);
    machine.options.batch_entries = 4;
    machine = machine.fork();
    machine.open().unwrap();
    let hint = |machine: &mut Machine| {
        let last = machine.oracle.requested.last().expect("there are entries");
        machine.oracle.hint_commit(last);
        machine.oracle.hint_applied(last);
        let log = &machine.running().log;
        log.commit_hint(last);
        log.applied_hint(last);
        Some(last)
    };
    append(&mut machine, 1, 4, 50);
    let first = hint(&mut machine);
    machine.write_queued().unwrap();
    append(&mut machine, 1, 4, 50);
    append(&mut machine, 1, 4, 50);
    hint(&mut machine);
    let writer = machine.running().writer();
    let WriterStep::Write(batch) = writer.next_batch() else {
        panic!("there is something to write")
    };
    writer.perform(&batch).unwrap();
    machine.kill();
    machine.open().unwrap();
    let log = &machine.running().log;
    assert_eq!(
        log.last(),
        Some(LogId::new(1, 7)),
        "one batch of two was written"
    );
    assert_eq!(
        (log.recovered_commit(), log.recovered_applied()),
        (first, first)
    );
}

/// The last free space is reserved for votes, so the keeper must leave it free when a whole
/// preallocated segment does not fit.
#[test]
fn a_vote_is_written_on_a_nearly_full_disk() {
    for tries in 0..12 {
        let (mut machine, _) = machine_of(64 << 10);
        // The keeper tries only once the log holds a quarter of a segment.
        append(&mut machine, 1, 1, 10_000);
        machine.write_queued().unwrap();
        machine
            .disk
            .set_capacity(machine.disk.used_bytes() + (40 << 10));
        for _ in 0..tries {
            machine.step_keeper();
        }
        machine.submit(Request::Vote(Vote {
            term: 2,
            node: 1,
            committed: false,
        }));
        machine.write_queued().unwrap();
        assert!(
            !machine.is_failed(),
            "no disk space for a vote after {tries} tries"
        );
    }
}

/// A repair rewrites the whole segment. It must check the free space first. Otherwise, on a nearly
/// full disk, it would use up the space that votes need, and do so again every second.
#[test]
fn a_repair_leaves_the_last_free_space_to_votes() {
    let (mut machine, _) = machine_of(64 << 10);
    for count in [2, 2, 1] {
        append(&mut machine, 1, count, 300);
        machine.write_queued().unwrap();
    }
    let (path, bytes) = segments(&machine).swap_remove(0);
    assert!(
        machine
            .disk
            .flip(&path, frame_of(&machine, &bytes, 2) + 50, 1)
    );
    let log = machine.running().log.clone();
    assert!(log.read_blocking(2, 3, 1 << 20).is_err());
    machine.write_queued().unwrap();

    machine.disk.set_capacity(machine.disk.used_bytes() + 4096);
    let writes = machine.disk.count(DiskOpKind::Write);
    let error = log
        .patch_blocking(&machine.oracle.requested.entries)
        .unwrap_err();
    assert_eq!(io::Error::from(error).kind(), io::ErrorKind::StorageFull);
    assert_eq!(
        machine.disk.count(DiskOpKind::Write),
        writes,
        "the repair has written to a full disk"
    );
    machine.disk.set_capacity(u64::MAX);
    log.patch_blocking(&[]).unwrap();
    assert!(log.holes().is_empty());
    machine.read_all().unwrap();
}

/// An abandoned preallocated file may remain, because a full disk can even refuse to delete it. The
/// keeper's next attempt to prepare a preallocated segment must reuse that file.
#[test]
fn an_unfinished_preallocated_segment_is_reused() {
    let (mut machine, _) = machine();
    for _ in 0..8 {
        for op in [DiskOpKind::Write, DiskOpKind::Unlink] {
            machine.disk.fail(DiskFault {
                op,
                skip: 0,
                times: 1,
                errno: libc::ENOSPC,
            });
        }
        machine.step_keeper();
        assert!(!machine.is_failed());
    }
    machine.disk.heal();
    (0..4).for_each(|_| machine.step_keeper());
    assert!(
        segments(&machine)
            .iter()
            .any(|(path, _)| path.ends_with("0000000000000002.seg"))
    );
}

/// The log gets its preallocated segment at a quarter of a segment, whether the keeper finds that
/// while the log runs or after a restart.
#[test]
fn a_quiet_log_has_no_preallocated_segment() {
    const SEGMENT: u64 = 256 << 10;
    let files_after_keeper = |machine: &mut Machine| {
        (0..100).for_each(|_| machine.step_keeper());
        machine.disk.files(Path::new(DIR)).len()
    };
    let (mut machine, mut rng) = machine_of(SEGMENT);
    append(&mut machine, 1, 3, 6000);
    machine.write_queued().unwrap();
    assert_eq!(files_after_keeper(&mut machine), 1);
    machine.crash(&mut rng);
    machine.open().unwrap();
    assert_eq!(files_after_keeper(&mut machine), 1);
    assert!(machine.disk.used_bytes() < SEGMENT / 4);

    append(&mut machine, 1, 8, 6000);
    machine.write_queued().unwrap();
    let mut restarted = machine.fork();
    restarted.disk.kill();
    restarted.open().unwrap();
    assert_eq!(files_after_keeper(&mut machine), 2);
    assert_eq!(files_after_keeper(&mut restarted), 2);
}

/// A quiet log grows, gets its first preallocated segment, and moves on to it. The machine stops at
/// each disk step on that way. The segments of the random cases are too small to be quiet.
#[test]
fn a_log_that_stops_being_quiet_survives_every_crash() {
    const SEGMENT: u64 = 96 << 10;
    let next = Path::new(DIR).join("0000000000000002.seg");
    for stop in 0.. {
        let (mut machine, mut rng) = machine_of(SEGMENT);
        machine.disk.stop_after(stop);
        for _ in 0..16 {
            if machine.disk.is_stopped() {
                break;
            }
            append(&mut machine, 1, 1, 6000);
            machine.write_queued().unwrap();
            (0..3).for_each(|_| machine.step_keeper());
        }
        if !machine.disk.is_stopped() {
            let bytes = machine.disk.durable_bytes(&next).unwrap();
            assert!(
                bytes.len() as u64 == SEGMENT && bytes.starts_with(b"JRNLSEG\n"),
                "the log must have moved on to its preallocated segment"
            );
            break;
        }
        for ending in 0..3 {
            let mut machine = machine.fork();
            match ending {
                0 => machine.disk.kill(),
                1 => machine.disk.crash_with(PowerCutLoss::ALL, &mut rng),
                _ => machine.disk.crash(&mut rng),
            }
            must_recover(&mut machine, &mut rng);
        }
    }
}

/// Zeros would double the bytes that the disk writes during a flood.
#[test]
fn nothing_is_preallocated_during_a_flood() {
    let (mut machine, mut rng) = machine_of(64 << 10);
    machine.kill();
    machine.options.preallocate_batch_bytes = 6000;
    machine.open().unwrap();
    let write = |machine: &mut Machine, batches: usize, bytes: usize| {
        for _ in 0..batches {
            append(machine, 1, 1, bytes);
            machine.write_queued().unwrap();
        }
        let writes = machine.disk.count(DiskOpKind::Write);
        (0..20).for_each(|_| machine.step_keeper());
        machine.disk.count(DiskOpKind::Write) > writes
    };
    assert!(
        write(&mut machine, 1, 30_000),
        "one large batch is no flood"
    );
    assert!(
        !write(&mut machine, 30, 30_000),
        "the keeper has written zeros during the flood"
    );
    let mut flooded = machine.fork();
    flooded.disk.crash_with(PowerCutLoss::ALL, &mut rng);
    must_recover(&mut flooded, &mut rng);
    assert!(
        write(&mut machine, 200, 100),
        "the keeper has not resumed after the flood"
    );
    machine.crash(&mut rng);
    must_recover(&mut machine, &mut rng);
}

/// A failed sync of the directory is fatal, because a later successful sync does not make the lost
/// changes durable.
#[test]
fn a_failed_directory_sync_in_the_keeper_is_fatal() {
    let (mut machine, _) = machine();
    append(&mut machine, 1, 4, 6000);
    machine.submit(Request::Purge(LogId::new(1, 3)));
    machine.write_queued().unwrap();
    machine.disk.fail(DiskFault::eio(DiskOpKind::SyncDir, 0));
    machine.step_keeper();
    assert!(machine.is_failed());
}

/// Syncing a directory needs a file descriptor. If none is left, the keeper must retry later,
/// because deleting segments is what frees descriptors.
#[test]
fn the_keeper_retries_after_running_out_of_descriptors() {
    let (mut machine, _) = machine();
    append(&mut machine, 1, 4, 6000);
    machine.submit(Request::Purge(LogId::new(1, 3)));
    machine.write_queued().unwrap();
    let before = segments(&machine).len();
    machine.disk.fail(DiskFault {
        op: DiskOpKind::SyncDir,
        skip: 0,
        times: 1,
        errno: libc::EMFILE,
    });
    machine.step_keeper();
    assert!(
        !machine.is_failed(),
        "running out of descriptors must not be fatal"
    );
    machine.step_keeper();
    assert!(
        segments(&machine).len() < before - 1,
        "the keeper removed at most one segment"
    );
}

/// The keeper creates the preallocated segment, but fails to sync the directory. The writer must
/// still be able to use it.
#[test]
fn a_preallocated_segment_with_an_unsynced_name_is_used() {
    let (mut machine, mut rng) = machine();
    let next = Path::new(DIR).join("0000000000000002.seg");
    machine.disk.fail(DiskFault {
        op: DiskOpKind::SyncDir,
        skip: 0,
        times: 1,
        errno: libc::EMFILE,
    });
    while !machine.disk.files(Path::new(DIR)).contains(&next) {
        machine.step_keeper();
    }
    append(&mut machine, 1, 4, 6000);
    machine.write_queued().unwrap();
    assert!(
        !machine.is_failed(),
        "the writer must reuse the existing file"
    );
    machine = machine.fork();
    machine.disk.crash_with(PowerCutLoss::ALL, &mut rng);
    must_recover(&mut machine, &mut rng);
    assert_eq!(machine.oracle.requested.entries.len(), 4);
}

/// The writer may fail while it lays out a write batch in segments. It must then stop, and answer
/// all requests of the batch with the error.
#[test]
fn a_batch_without_space_for_a_segment_fails_whole() {
    let (mut machine, mut rng) = machine();
    append(&mut machine, 1, 1, 50);
    machine.write_queued().unwrap();
    machine.disk.fail(DiskFault {
        op: DiskOpKind::Create,
        skip: 0,
        times: 1,
        errno: libc::ENOSPC,
    });
    append(&mut machine, 1, 6, 6000);
    machine.submit(Request::Install(version(1, 5), 0));
    append(&mut machine, 1, 2, 50);
    machine.write_queued().unwrap();
    assert!(machine.is_failed());
    machine = machine.fork();
    machine.disk.kill();
    must_recover(&mut machine, &mut rng);
}

/// openraft treats the callback of an append as covering all earlier appends, so each sync calls
/// only the callback of its newest append. More callbacks would only cost time.
#[test]
fn one_sync_answers_its_newest_append() {
    let mut rng = SmallRng::seed_from_u64(1);
    let machine = Machine::new(&mut rng, without_bug);
    let opened = journal_log::open(
        machine.disk.mount(),
        Path::new(DIR),
        IDS,
        LogOptions::default(),
    )
    .unwrap();
    let OpenedLog::Ready {
        log, mut writer, ..
    } = opened
    else {
        panic!("an empty disk is not damaged")
    };
    let answered = Arc::new(Mutex::new(Vec::new()));
    for sync in 0..3 {
        for position in sync * 5 + 1..=sync * 5 + 5 {
            let entry = LogEntry::new(LogId::new(1, position), EntryKind::Entry, vec![1]);
            let answered = answered.clone();
            log.append(
                vec![entry],
                Box::new(move |result| answered.lock().push((position, result.is_ok()))),
            );
        }
        let WriterStep::Write(batch) = writer.next_batch() else {
            panic!("there is something to write")
        };
        let result = writer.perform(&batch);
        writer.report_synced_or_failed(batch, result);
    }
    assert_eq!(*answered.lock(), [(5, true), (10, true), (15, true)]);
}

/// A frame's table of entries has only one byte to identify the client that wrote an entry (its
/// writer). So a frame must end after 255 distinct writers.
#[test]
fn a_frame_ends_at_the_limit_of_distinct_writers() {
    let (mut machine, mut rng) = machine_of(256 << 10);
    machine.options.frame_bytes = 64 << 10;
    machine = machine.fork();
    machine.open().unwrap();
    let entry = |at: u64| {
        let stamp = EntryStamp::new(at, format!("client-{}", at % 600).into());
        LogEntry::new(LogId::new(1, at), EntryKind::Entry, body(8, at)).stamped(stamp)
    };
    machine.submit(Request::Append((0..900).map(entry).collect()));
    machine.write_queued().unwrap();
    must_recover(&mut machine, &mut rng);
    assert_eq!(
        machine.oracle.requested.entries[899]
            .stamp
            .writer()
            .as_ref(),
        "client-299"
    );
}

/// A repair must not spread entries over more frames than before, because each frame repeats the
/// names of its entries' clients. The segment would grow beyond the length that the next segment's
/// header records for it.
#[test]
fn long_frames_are_repaired_within_their_space() {
    let (mut machine, mut rng) = machine_of(4 << 20);
    machine.options.frame_bytes = 1 << 20;
    machine = machine.fork();
    machine.open().unwrap();
    append(&mut machine, 1, 2, 300);
    machine.write_queued().unwrap();
    for writer in ["a", "b"] {
        let next = machine.oracle.requested.next();
        let stamp = EntryStamp::new(next, writer.repeat(EntryStamp::WRITER_BYTES_MAX).into());
        let entry = |at| {
            LogEntry::new(LogId::new(1, at), EntryKind::Entry, body(60 << 10, at))
                .stamped(stamp.clone())
        };
        machine.submit(Request::Append((next..next + 10).map(entry).collect()));
        machine.write_queued().unwrap();
    }
    append(&mut machine, 1, 2, 300);
    machine.write_queued().unwrap();

    let (path, bytes) = segments(&machine).swap_remove(0);
    for position in [2, 12] {
        assert!(
            machine
                .disk
                .flip(&path, frame_of(&machine, &bytes, position) + 50, 1)
        );
    }
    let log = machine.running().log.clone();
    assert!(log.read_blocking(2, 3, 1 << 20).is_err());
    machine.write_queued().unwrap();
    log.patch_blocking(&machine.oracle.requested.entries)
        .unwrap();
    assert!(log.holes().is_empty());
    machine.read_all().unwrap();
    machine = machine.fork();
    machine.disk.crash_with(PowerCutLoss::ALL, &mut rng);
    must_recover(&mut machine, &mut rng);
}

/// A lost block may hold the last entries and the Mark that ends their batch. The next start could
/// not tell what the block held. The running log still knows that, so it must
/// report a hole and repair it.
#[test]
fn damage_up_to_the_end_of_a_running_log_is_repaired() {
    let (mut machine, mut rng) = machine_of(64 << 10);
    for count in [2, 1] {
        append(&mut machine, 1, count, 300);
        machine.write_queued().unwrap();
    }
    let (path, bytes) = segments(&machine).swap_remove(0);
    let lost = frame_of(&machine, &bytes, 2);
    let mark = (lost as usize + 8..bytes.len())
        .find(|at| bytes[*at..].starts_with(b"JfRm"))
        .unwrap();
    for at in [lost, mark as u64] {
        assert!(machine.disk.flip(&path, at + 50, 1));
    }
    let log = machine.running().log.clone();
    assert!(log.read_blocking(2, 3, 1 << 20).is_err());
    // A reader retries, and meanwhile the writer moves on to a new segment.
    machine.write_queued().unwrap();
    let read = log.read_blocking(2, 3, 1 << 20);
    assert!(matches!(read, Err(Error::Damaged { .. })), "{read:?}");
    log.patch_blocking(&machine.oracle.requested.entries)
        .unwrap();
    assert!(log.holes().is_empty());
    machine.read_all().unwrap();
    machine = machine.fork();
    machine.disk.crash_with(PowerCutLoss::ALL, &mut rng);
    must_recover(&mut machine, &mut rng);
    assert_eq!(machine.oracle.requested.entries.len(), 3);
}

/// A large range of a file is unreadable, but the rest is readable. So the device is available, and
/// the range is damage that peers can repair. If the log treated it as a temporary read error, the
/// replica would fail now and at every later start.
#[test]
fn an_unreadable_range_larger_than_a_read_is_a_hole() {
    let (mut machine, mut rng) = machine_of(4 << 20);
    for (count, len) in [(2, 300), (20, 60 << 10), (2, 300)] {
        append(&mut machine, 1, count, len);
        machine.write_queued().unwrap();
    }
    let (path, bytes) = segments(&machine).swap_remove(0);
    let lost = frame_of(&machine, &bytes, 2);
    machine.disk.make_unreadable(&path, lost..lost + (1 << 20));
    let log = machine.running().log.clone();
    let read = log.read_blocking(8, 9, 1 << 20);
    assert!(matches!(read, Err(Error::Damaged { .. })), "{read:?}");
    machine.write_queued().unwrap();
    log.patch_blocking(&machine.oracle.requested.entries)
        .unwrap();
    assert!(log.holes().is_empty());
    machine.read_all().unwrap();
    machine = machine.fork();
    machine.disk.crash_with(PowerCutLoss::ALL, &mut rng);
    must_recover(&mut machine, &mut rng);
}
