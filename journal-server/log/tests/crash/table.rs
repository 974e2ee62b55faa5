//! One test for each item of the recovery table in `src/recover/mod.rs`. The cases are laid out by
//! hand on a disk, without randomness: what was synced, what is bad, and what proves it.

// A failed `unwrap` fails the test, and says why.
#![allow(clippy::unwrap_used)]

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use journal_log::disk::fault::{DiskFault, DiskOpKind, PowerCutLoss};
use journal_log::inspect::dump::{DumpLine, dump};
use journal_log::inspect::verify::verify;
use journal_log::{
    self, DamagedLog, EntryKind, Log, LogEntry, LogId, LogOptions, LogRecoveryReport, OpenedLog,
    ReplicatedStateRecord, Vote,
};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::machine::{DIR, IDS, Machine, patch};
use super::model::{Request, body};
use super::without_bug;

const BLOCK: u64 = 4096;
const SECTOR: u64 = 512;
/// The bytes of the Mark that ends a write batch.
const BATCH_END: u64 = 192;

struct Case {
    machine: Machine,
    rng: SmallRng,
}

/// A log with segments of the given size.
fn case(segment_bytes: u64) -> Case {
    let mut rng = SmallRng::seed_from_u64(3);
    let mut machine = Machine::new(&mut rng, without_bug);
    machine.options = LogOptions {
        segment_bytes,
        ring_bytes: 0,
        frame_bytes: 600,
        ..LogOptions::default()
    };
    machine.open().expect("an empty disk opens");
    Case { machine, rng }
}

fn default_case() -> Case {
    case(64 << 10)
}

impl Case {
    /// Queues `count` entries without running the writer, so that they end up in one write batch.
    fn submit(&mut self, count: u64) {
        let next = self.machine.oracle.requested.next();
        for position in next..next + count {
            let entry = LogEntry::new(
                LogId::new(1, position),
                EntryKind::Entry,
                body(500, position),
            );
            self.machine.submit(Request::Append(vec![entry]));
        }
    }

    /// Appends and syncs entries, each in its own write batch. Returns the file and offset of the
    /// last entry's frame.
    fn append(&mut self, count: u64) -> (PathBuf, u64) {
        let mut place = self.end();
        for _ in 0..count {
            place = self.end();
            self.submit(1);
            self.machine.write_queued().unwrap();
        }
        place
    }

    /// The last segment, and the end of its frames.
    fn end(&self) -> (PathBuf, u64) {
        let disk = self.machine.disk.fork();
        for path in disk.files(Path::new(DIR)).into_iter().rev() {
            let mut end = 0;
            let frame = |line| {
                if let DumpLine::Frame { header, .. } = line {
                    end = header.offset + u64::from(header.frame_len);
                }
                Ok(())
            };
            if dump(&*disk.mount(), &path, |_| Ok(()), frame)
                .unwrap()
                .is_some()
            {
                return (path, end);
            }
        }
        panic!("a log has a segment")
    }

    fn power_cut(&mut self) {
        self.machine = self.machine.fork();
        self.machine
            .disk
            .crash_with(PowerCutLoss::ALL, &mut self.rng);
    }

    fn flip(&self, (path, offset): &(PathBuf, u64)) {
        assert!(
            self.machine.disk.flip(path, offset + 20, 1),
            "nothing to flip at {offset}"
        );
    }

    /// Zeroes the rest of the sector at this offset, as if the last write had not reached it.
    fn tear(&self, (path, offset): &(PathBuf, u64)) {
        self.overwrite(path, *offset..(offset + 1).next_multiple_of(SECTOR), 0);
    }

    fn overwrite(&self, path: &Path, range: Range<u64>, byte: u8) {
        let old = self.machine.disk.durable_bytes(path).unwrap();
        for at in range.start..range.end.min(old.len() as u64) {
            assert!(self.machine.disk.flip(path, at, old[at as usize] ^ byte));
        }
    }

    fn fork(&self) -> Case {
        Case {
            machine: self.machine.fork(),
            rng: self.rng.clone(),
        }
    }

    fn open(&self) -> Result<OpenedLog, journal_log::Error> {
        journal_log::open(
            self.machine.disk.mount(),
            Path::new(DIR),
            IDS,
            self.machine.options.clone(),
        )
    }

    fn ready(&self) -> (Log, LogRecoveryReport) {
        match self.open() {
            Ok(OpenedLog::Ready { log, report, .. }) => (log, report),
            Ok(OpenedLog::Damaged(damaged)) => panic!("damaged: {:?}", damaged.holes()),
            Err(error) => panic!("refused: {error}"),
        }
    }

    fn damaged(&self) -> DamagedLog {
        match self.open() {
            Ok(OpenedLog::Damaged(damaged)) => damaged,
            Ok(OpenedLog::Ready { report, .. }) => panic!("no damage was found: {report:?}"),
            Err(error) => panic!("refused: {error}"),
        }
    }

    /// Requires that the log's only hole is `first..=last`, that its files stay unchanged until the
    /// repair, and that the log is complete after the repair.
    fn must_wait_for(&self, first: u64, last: u64) {
        let recorder = PrometheusBuilder::new().build_recorder();
        let _installed = metrics::set_default_local_recorder(&recorder);
        let before = self.bytes();
        let mut damaged = self.damaged();
        let holes: Vec<(u64, u64)> = damaged
            .holes()
            .iter()
            .map(|hole| (hole.first, hole.last))
            .collect();
        assert_eq!(holes, [(first, last)]);
        assert_eq!(
            damaged.last(),
            self.machine.oracle.requested.last(),
            "the end of the log is known"
        );
        assert!(
            self.bytes() == before,
            "the files changed before the repair"
        );
        assert!(
            damaged
                .fill(&self.machine.oracle.requested.entries)
                .unwrap()
        );
        must_count(&recorder, "journal_segment_frames_repaired_total");
        let Ok(OpenedLog::Ready { log, .. }) = damaged.reopen() else {
            panic!("the repaired log is not ready")
        };
        let read = log.read_blocking(0, u64::MAX, 1 << 20).unwrap();
        assert!(
            read == self.machine.oracle.requested.entries,
            "the repaired entries differ from the originals"
        );
    }

    /// Opens the log, and writes until two more segments are full.
    fn must_stay_writable(&mut self) {
        self.machine.open().unwrap_or_else(|why| panic!("{why:?}"));
        let (path, _) = self.end();
        while self
            .machine
            .disk
            .files(Path::new(DIR))
            .into_iter()
            .filter(|later| *later > path)
            .count()
            < 2
        {
            self.append(1);
            assert!(
                !self.machine.is_failed(),
                "writing to the recovered log failed"
            );
        }
    }

    fn bytes(&self) -> Vec<Option<Vec<u8>>> {
        let files = self.machine.disk.files(Path::new(DIR));
        files
            .iter()
            .map(|path| self.machine.disk.durable_bytes(path))
            .collect()
    }

    fn must_be_cut_to(&self, last: Option<u64>) {
        let recorder = PrometheusBuilder::new().build_recorder();
        let _installed = metrics::set_default_local_recorder(&recorder);
        let (log, report) = self.ready();
        must_count(&recorder, "journal_segment_torn_frames_cut_total");
        assert_eq!(log.last().map(|id| id.position), last);
        assert_eq!(report.torn_frames, 1);
        assert!(log.holes().is_empty());
    }
}

/// Requires that the metric counts the event exactly once.
fn must_count(recorder: &PrometheusRecorder, metric: &str) {
    let page = recorder.handle().render();
    let line = format!("{metric}{{journal=\"{}\"}} 1\n", IDS.group);
    assert!(page.contains(&line), "{line} is not in:\n{page}");
}

#[test]
fn a_bad_frame_in_a_segment_that_another_follows_is_a_hole() {
    // One write batch fills the first segment and continues in the next. A frame proves only the
    // sync of earlier batches, so here only the next segment proves that the first one was synced.
    let mut case = case(16 << 10);
    let place = case.end();
    case.submit(40);
    case.machine.write_queued().unwrap();
    assert!(case.machine.disk.files(Path::new(DIR)).len() > 2);
    case.power_cut();
    // Damage the trailer too, because otherwise recovery would read only the segment's footer and
    // skip its frames.
    let trailer = case.machine.disk.durable_bytes(&place.0).unwrap().len() as u64 - 64;
    case.flip(&(place.0.clone(), trailer));
    case.flip(&place);
    let first_frame = case.damaged().holes()[0].clone();
    case.must_wait_for(0, first_frame.last);
}

#[test]
fn a_bad_frame_that_a_later_one_proves_is_a_hole() {
    let mut case = default_case();
    let place = case.append(3);
    case.append(2);
    case.power_cut();
    case.tear(&place);
    case.must_wait_for(2, 2);
}

/// A repair copies a damaged entry unchanged if that entry is purged. The new file must prove that
/// the entry was synced, or recovery would take it for a torn write, and cut the log there.
#[test]
fn a_repair_beside_a_damaged_purged_entry_loses_nothing() {
    let mut case = default_case();
    let (path, purged) = case.append(2);
    case.append(1);
    case.machine.submit(Request::Purge(LogId::new(1, 2)));
    case.machine.write_queued().unwrap();
    let needed = case.append(2);
    case.append(2);
    case.power_cut();
    // This offset is in the entry's body, so the frame stays readable.
    case.flip(&(path, purged + 500));
    case.flip(&needed);
    let mut damaged = case.damaged();
    assert!(
        damaged
            .fill(&case.machine.oracle.requested.entries)
            .unwrap()
    );
    let Ok(OpenedLog::Ready { log, .. }) = damaged.reopen() else {
        panic!("the repaired log is not ready")
    };
    assert_eq!(log.last(), Some(LogId::new(1, 6)));
}

/// If the repair left the newly damaged frame out, the index would lose its position, and no hole
/// would be recorded.
#[test]
fn damage_between_inspection_and_repair_becomes_a_hole() {
    let mut case = default_case();
    let places = [case.append(1), case.append(3)];
    case.append(1);
    case.power_cut();
    let Ok(OpenedLog::Ready {
        log, mut writer, ..
    }) = case.open()
    else {
        panic!("the log is not ready")
    };
    let original = &case.machine.oracle.requested.entries;
    case.flip(&places[1]);
    assert!(log.read_blocking(3, 4, 1 << 20).is_err());
    case.flip(&places[0]);
    let _ = patch(&log, &mut writer, original);
    assert!(
        log.holes().iter().any(|hole| hole.first == 0),
        "{:?}",
        log.holes()
    );
    patch(&log, &mut writer, original).unwrap();
    assert!(log.read_blocking(0, u64::MAX, 1 << 20).unwrap() == *original);
}

/// If a truncation is lost, the hole begins at the segment's lowest truncation, and so includes
/// readable entries.
#[test]
fn a_running_log_repairs_a_lost_truncation_after_earlier_ones() {
    let mut case = default_case();
    let mut lost = case.append(2);
    for (kept, count) in [(0, 2), (1, 2), (2, 12)] {
        lost = case.end();
        case.machine
            .submit(Request::Truncate(Some(LogId::new(1, kept))));
        case.machine.write_queued().unwrap();
        case.append(count);
    }
    let (_, end) = case.append(1);
    case.power_cut();
    let Ok(OpenedLog::Ready {
        log, mut writer, ..
    }) = case.open()
    else {
        panic!("the log is not ready")
    };
    (lost.1..end - 20)
        .step_by(64)
        .for_each(|offset| case.flip(&(lost.0.clone(), offset)));
    assert!(log.read_blocking(3, 4, 1 << 20).is_err());
    let original = &case.machine.oracle.requested.entries;
    patch(&log, &mut writer, original).unwrap();
    assert!(log.read_blocking(0, u64::MAX, 1 << 20).unwrap() == *original);
}

#[test]
fn read_errors_during_a_repair_do_no_lasting_damage() {
    for (skip, times) in (0..8).flat_map(|skip| (1..12).map(move |times| (skip, times))) {
        let mut case = default_case();
        let place = case.append(3);
        case.append(2);
        case.power_cut();
        case.flip(&place);
        let mut damaged = case.damaged();
        let original = &case.machine.oracle.requested.entries;
        case.machine.disk.fail(DiskFault {
            op: DiskOpKind::Read,
            skip,
            times,
            errno: libc::EIO,
        });
        let _ = damaged.fill(original);
        case.machine.disk.heal();
        drop(damaged);
        if let OpenedLog::Damaged(mut damaged) = case.open().unwrap() {
            assert!(
                damaged.fill(original).unwrap(),
                "{times} reads failed after {skip}"
            );
        }
        let read = case.ready().0.read_blocking(0, u64::MAX, 1 << 20).unwrap();
        assert!(read == *original, "{times} reads failed after {skip}");
    }
}

#[test]
fn good_entries_between_a_purged_and_a_truncated_bad_body_are_no_hole() {
    let mut case = default_case();
    case.power_cut();
    case.machine.options.frame_bytes = 64 << 10;
    case.machine.open().unwrap();
    let (path, frame) = case.end();
    case.submit(8);
    case.machine.write_queued().unwrap();
    let end = case.end().1 - BATCH_END;
    case.machine.submit(Request::Purge(LogId::new(1, 2)));
    case.machine
        .submit(Request::Truncate(Some(LogId::new(1, 4))));
    case.machine.close().unwrap();
    case.power_cut();
    assert!(end - frame > 8 * 500);
    // The frame ends with eight bodies of 500 bytes. These offsets are in the bodies at positions 1
    // and 6.
    case.flip(&(path.clone(), end - 7 * 500 + 200));
    case.flip(&(path, end - 2 * 500 + 200));
    assert!(
        case.ready().0.read_blocking(3, u64::MAX, 1 << 20).unwrap()
            == case.machine.oracle.requested.entries
    );
}

/// A repair rewrites the last segment only once peers have filled all of its holes. Entries for an
/// earlier hole must be readable before that. The reason is that a later hole may never be filled.
/// The node then cuts the log there, but first has to look up the voters in the entries below that
/// hole.
#[test]
fn entries_from_peers_are_readable_before_the_rewrite() {
    let mut case = default_case();
    let places = [case.append(2), case.append(2)];
    case.append(1);
    case.power_cut();
    places.iter().for_each(|place| case.flip(place));
    let mut damaged = case.damaged();
    let original = &case.machine.oracle.requested.entries;
    assert_eq!(damaged.read(0, 5, 1 << 20).1, [1, 3]);
    assert!(!damaged.fill(&original[1..2]).unwrap(), "a hole is left");
    let (entries, unreadable) = damaged.read(0, 5, 1 << 20);
    assert_eq!(unreadable, [3]);
    assert!(
        entries
            .iter()
            .eq(original.iter().filter(|entry| entry.id.position != 3)),
        "{entries:?}"
    );
}

/// Only a frame of a torn write batch proves that the bad frame was synced. Recovery normally cuts
/// a torn batch, but here it must keep the batch until the repair.
#[test]
fn damage_proven_by_a_torn_batch_stays_damage() {
    let mut case = default_case();
    let (path, damaged) = case.append(3);
    let torn = case.end();
    case.submit(2);
    case.machine.write_queued().unwrap();
    case.power_cut();
    // Damage only the body, so that the header still shows where the frame ends.
    assert!(case.machine.disk.flip(&path, damaged + 300, 1));
    case.tear(&torn);
    for _ in 0..3 {
        let holes: Vec<(u64, u64)> = case
            .damaged()
            .holes()
            .iter()
            .map(|hole| (hole.first, hole.last))
            .collect();
        assert_eq!(holes, [(2, 2)]);
    }
    let mut filling = case.damaged();
    assert!(
        filling
            .fill(&case.machine.oracle.requested.entries)
            .unwrap()
    );
    // The new file lacks the torn batch, and must prove the sync by itself.
    let again = case.fork();
    again.flip(&(path, damaged));
    assert_eq!(again.damaged().holes().len(), 1);
    let Ok(OpenedLog::Ready { log, .. }) = filling.reopen() else {
        panic!("the repaired log is not ready")
    };
    assert_eq!(
        log.last().map(|id| id.position),
        Some(2),
        "the repair must not restore the torn batch"
    );
}

#[test]
fn a_bad_frame_inside_an_unsynced_batch_is_torn() {
    let mut case = default_case();
    case.append(2);
    let place = case.end();
    case.submit(4);
    case.machine.write_queued().unwrap();
    case.power_cut();
    assert!(
        case.end().1 > place.1 + 4 * 500,
        "each of the four entries must have its own frame"
    );
    case.tear(&place);
    case.must_be_cut_to(Some(1));
}

#[test]
fn unsynced_frames_are_synced_before_they_are_read() {
    let mut case = default_case();
    case.append(2);
    case.submit(1);
    // The process dies in the sync, after its write.
    case.machine.disk.stop_after(1);
    case.machine.write_queued().unwrap();
    assert!(case.machine.disk.is_stopped());
    case.machine = case.machine.fork();
    case.machine.disk.kill();
    let (log, _) = case.ready();
    let found = log.last();
    assert_eq!(
        found,
        Some(LogId::new(1, 2)),
        "the entry must survive in the page cache"
    );
    drop(log);
    // Entries that were readable once must survive a power cut.
    case.power_cut();
    assert_eq!(case.ready().0.last(), found);
}

#[test]
fn a_write_that_stopped_at_any_byte_is_cut() {
    let mut whole = default_case();
    let (path, frame) = whole.append(3);
    let end = whole.end().1;
    whole.power_cut();
    // The frame ends with a few zeros of padding.
    for stop in frame + 1..end - BATCH_END - 8 {
        let case = whole.fork();
        case.overwrite(&path, stop..end, 0);
        let (log, _) = case.ready();
        assert_eq!(log.last(), Some(LogId::new(1, 1)), "at {stop}");
    }
}

/// The entry was acknowledged, and the power failed before any later write could prove its sync.
#[test]
fn a_flip_anywhere_in_the_last_frame_is_a_hole() {
    let mut whole = default_case();
    let (path, frame) = whole.append(3);
    let end = whole.end().1;
    whole.power_cut();
    for at in (frame..end - BATCH_END - 8).step_by(7) {
        let case = whole.fork();
        assert!(case.machine.disk.flip(&path, at, 1 << (at % 8)));
        case.must_wait_for(2, 2);
    }
}

#[test]
fn zeros_in_another_entry_do_not_make_a_flip_look_torn() {
    let mut case = default_case();
    case.power_cut();
    case.machine.options.frame_bytes = 64 << 10;
    case.machine.open().unwrap();
    let zeros = LogEntry::new(LogId::new(1, 0), EntryKind::Entry, vec![0; 2000]);
    case.machine.submit(Request::Append(vec![zeros]));
    case.append(1);
    let (path, end) = case.end();
    case.power_cut();
    case.flip(&(path, end - BATCH_END - 100));
    case.must_wait_for(1, 1);
}

#[test]
fn garbage_up_to_the_end_of_the_log_is_refused() {
    let mut case = default_case();
    let (path, frame) = case.append(3);
    let end = case.end().1;
    case.power_cut();
    case.overwrite(&path, frame..end, 0x55);
    let before = case.bytes();
    let refusal = case.open().err().unwrap().to_string();
    let advice = format!("truncate --size {frame} ");
    assert!(refusal.contains(&advice), "{refusal}");
    assert!(case.bytes() == before);
}

#[test]
fn a_batch_of_many_large_entries_takes_one_write() {
    let mut case = case(16 << 20);
    let entry = |at| LogEntry::new(LogId::new(1, at), EntryKind::Entry, body(2100, at));
    let entries = (0..1100).map(entry).collect();
    case.machine.submit(Request::Append(entries));
    let before = case.machine.disk.count(DiskOpKind::Write);
    case.machine.write_queued().unwrap();
    assert_eq!(case.machine.disk.count(DiskOpKind::Write), before + 1);
    case.power_cut();
    case.machine.open().unwrap();
}

#[test]
fn a_bad_last_frame_before_an_idle_mark_is_a_hole() {
    let mut case = default_case();
    let place = case.append(3);
    case.machine.mark().unwrap();
    case.power_cut();
    case.tear(&place);
    case.must_wait_for(2, 2);
}

#[test]
fn a_bad_last_frame_before_a_clean_stop_is_a_hole() {
    let mut case = default_case();
    let place = case.append(3);
    case.machine.close().unwrap();
    case.power_cut();
    case.tear(&place);
    case.must_wait_for(2, 2);
}

/// The lost block holds the last entry, and the first copy of each mark that proves the entry's
/// sync. The last mark has a second copy in the next block, so the proof survives.
#[test]
fn a_lost_last_block_of_an_idle_or_stopped_log_is_a_hole() {
    for end in [Machine::mark, Machine::close] {
        let mut case = default_case();
        let (path, offset) = case.append(3);
        end(&mut case.machine).unwrap();
        case.power_cut();
        case.overwrite(&path, offset..(offset + 1).next_multiple_of(BLOCK), 0);
        case.must_wait_for(2, 2);
    }
}

/// A truncation in a later segment removes the end of a hole. To verify the entries that fill the
/// rest, the repair needs the chain checksum at the truncation point. Only the Truncate frame has
/// that checksum, so recovery must read the later segment in full, instead of only its footer.
#[test]
fn a_hole_that_a_later_segment_truncates_is_repaired() {
    let mut case = case(32 << 10);
    let fill_segment = |case: &mut Case| {
        let (path, _) = case.end();
        while case.end().0 == path {
            case.append(1);
        }
    };
    let lost = [case.append(3), case.append(1)];
    fill_segment(&mut case);
    case.machine
        .submit(Request::Truncate(Some(LogId::new(1, 2))));
    fill_segment(&mut case);
    case.power_cut();
    lost.iter().for_each(|frame| case.flip(frame));
    // Damage the trailer of the first segment, so that recovery reads that segment frame by frame.
    let (path, _) = &lost[0];
    let trailer = case.machine.disk.durable_bytes(path).unwrap().len() as u64 - 64;
    case.flip(&(path.clone(), trailer));
    case.must_wait_for(2, 2);
}

#[test]
fn a_bad_frame_before_an_executed_purge_is_damaged() {
    let mut case = case(32 << 10);
    // Append until a segment other than the first has just begun.
    while case.machine.oracle.requested.next() < 30 || case.end().1 > 14_000 {
        case.append(1);
    }
    let place = case.end();
    case.submit(2);
    let mark = case.machine.oracle.requested.last().unwrap();
    case.machine.submit(Request::Purge(mark));
    case.submit(1);
    case.machine.write_queued().unwrap();
    case.machine.step_keeper();
    case.power_cut();
    let files = case.machine.disk.files(Path::new(DIR));
    assert!(
        !files[0].ends_with("0000000000000001.seg") && files.contains(&place.0),
        "{files:?}"
    );
    // No later frame proves that this frame was synced. The deleted segments prove it, because the
    // keeper deletes segments only after the purge in this write batch is durable.
    case.tear(&place);
    let (log, report) = case.ready();
    assert_eq!(
        (log.purged(), log.last()),
        (Some(mark), Some(LogId::new(1, mark.position + 1)))
    );
    assert_eq!(report.torn_frames, 0);
}

#[test]
fn a_hint_above_the_recovered_log_is_dropped() {
    let mut case = default_case();
    case.append(2);
    let place = case.end();
    case.submit(1);
    let lost = LogId::new(1, 2);
    case.machine.oracle.hint_commit(lost);
    case.machine.running().log.commit_hint(lost);
    case.machine.running().log.applied_hint(lost);
    case.machine.write_queued().unwrap();
    case.power_cut();
    // The frame of the entry is torn, but its header, which carries the hints, is readable.
    case.overwrite(&place.0, place.1 + 192 + 40..u64::MAX, 0);
    let (log, report) = case.ready();
    assert_eq!(
        (log.last(), report.torn_frames),
        (Some(LogId::new(1, 1)), 1)
    );
    assert_eq!(
        (log.recovered_commit(), log.recovered_applied()),
        (None, None)
    );
}

#[test]
fn one_copy_of_a_doubled_frame_is_enough_whichever_it_is() {
    for second in [false, true] {
        let mut case = default_case();
        case.append(2);
        let place = case.end();
        let vote = Vote {
            term: 4,
            node: 2,
            committed: true,
        };
        case.machine.submit(Request::Vote(vote));
        case.machine
            .submit(Request::SaveVersion(ReplicatedStateRecord {
                at: LogId::new(1, 1),
                bytes: body(100, 1),
            }));
        case.machine.write_queued().unwrap();
        case.power_cut();
        let copy = (place.1 + 192).next_multiple_of(BLOCK);
        let at = if second { copy } else { place.1 };
        case.flip(&(place.0, at));
        let (log, report) = case.ready();
        assert_eq!((log.vote(), report.torn_frames), (Some(vote), 0));
        assert_eq!(log.versions().len(), 1);
    }
}

#[test]
fn a_vote_with_two_bad_copies_is_recovered_from_later_frames() {
    let mut case = default_case();
    let place = case.end();
    let vote = Vote {
        term: 4,
        node: 2,
        committed: true,
    };
    case.machine.submit(Request::Vote(vote));
    case.machine.write_queued().unwrap();
    case.append(2);
    case.power_cut();
    case.flip(&place);
    case.flip(&(place.0.clone(), (place.1 + 192).next_multiple_of(BLOCK)));
    let (log, report) = case.ready();
    assert_eq!((log.vote(), report.torn_frames), (Some(vote), 0));
    assert_eq!(log.read_blocking(0, 9, 1 << 20).unwrap().len(), 2);
}

#[test]
fn an_unproven_vote_with_two_torn_copies_is_dropped() {
    let mut case = default_case();
    case.append(1);
    case.machine.mark().unwrap();
    let place = case.end();
    case.machine.submit(Request::Vote(Vote {
        term: 4,
        node: 2,
        committed: true,
    }));
    case.machine.write_queued().unwrap();
    case.power_cut();
    case.tear(&place);
    case.tear(&(place.0.clone(), (place.1 + 192).next_multiple_of(BLOCK)));
    let (log, _) = case.ready();
    assert_eq!(log.vote(), None);
    assert_eq!(log.last(), Some(LogId::new(1, 0)));
}

#[test]
fn a_segment_without_header_is_refused_if_it_held_data() {
    let mut case = default_case();
    case.append(3);
    case.power_cut();
    let (path, _) = case.end();
    case.flip(&(path.clone(), 0));
    assert_eq!(
        case.ready().0.last(),
        Some(LogId::new(1, 2)),
        "one copy is enough"
    );
    case.power_cut();
    case.flip(&(path, BLOCK));
    let before = case.bytes();
    assert!(matches!(
        case.open(),
        Err(journal_log::Error::Invalid { .. })
    ));
    assert!(
        case.bytes() == before,
        "the files of a refused log must not change"
    );
}

/// The frame is the Mark after the first entry. If it counted as damaged, recovery would skip it,
/// because it holds no entries.
#[test]
fn a_frame_of_a_later_release_is_refused_and_untouched() {
    // The kind, a flag, a field that is present, and the subtype.
    for field in [28, 29, 31, 47] {
        let mut case = default_case();
        case.append(1);
        let (path, end) = case.end();
        case.append(2);
        case.power_cut();
        let mark = end - BATCH_END;
        let bytes = case.machine.disk.durable_bytes(&path).unwrap();
        let mut header = bytes[mark as usize..end as usize].to_vec();
        header[field] |= 0x80;
        let crc = crc32fast::hash(&header[8..]);
        header[4..8].copy_from_slice(&crc.to_le_bytes());
        for (at, byte) in (mark..).zip(header) {
            case.overwrite(&path, at..at + 1, byte);
        }
        let before = case.bytes();
        let is_refused = matches!(case.open(), Err(journal_log::Error::Invalid { .. }));
        assert!(is_refused, "byte {field}");
        assert!(
            case.bytes() == before,
            "the files of a refused log must not change"
        );
    }
}

#[test]
fn cut_frames_never_reappear() {
    let mut case = default_case();
    case.append(1);
    let place = case.end();
    case.submit(6);
    case.machine.write_queued().unwrap();
    case.power_cut();
    case.tear(&place);
    case.must_be_cut_to(Some(0));
    case.power_cut();
    let bytes = case.machine.disk.durable_bytes(&place.0).unwrap();
    // The opening that made the cut has written a State frame at the cut, followed by zeros. So no
    // Entries frame (kind 2, in byte 28 of the header) may be left from there on.
    let leftovers = (place.1 as usize..bytes.len() - 8)
        .step_by(8)
        .filter(|at| bytes[*at..].starts_with(b"JfRm"));
    let entries = leftovers.filter(|at| bytes[at + 28] == 2).count();
    assert_eq!(entries, 0, "frames that were cut are still there");
    assert_eq!(case.ready().0.last(), Some(LogId::new(1, 0)));
}

#[test]
fn an_unreadable_unused_block_is_harmless() {
    const SEGMENT: u64 = 32 << 10;
    // The last block of a file is unreadable. In the first round the file is still the preallocated
    // segment, and in the second round the log already writes to it.
    for begun in [false, true] {
        let mut case = case(SEGMENT);
        let next = Path::new(DIR).join("0000000000000002.seg");
        while !case.machine.disk.files(Path::new(DIR)).contains(&next) {
            case.machine.step_keeper();
        }
        while begun && case.end().0 != next {
            case.append(1);
        }
        case.power_cut();
        assert_eq!(
            case.machine.disk.durable_bytes(&next).unwrap().len() as u64,
            SEGMENT
        );
        case.machine
            .disk
            .make_unreadable(&next, SEGMENT - 1..SEGMENT);
        case.must_stay_writable();
    }
}

/// The writer makes the next segment's file durable before it writes a Seal. So a Seal without a
/// next segment proves that a file is lost, with any entries and votes in it. The log must not
/// open, because a node that has forgotten its vote could vote twice in one term.
#[test]
fn a_log_without_its_newest_segment_does_not_open() {
    let mut case = case(16 << 10);
    while case.machine.disk.files(Path::new(DIR)).len() < 3 {
        case.append(1);
    }
    case.power_cut();
    let (newest, _) = case.end();
    case.machine.disk.mount().unlink(&newest).unwrap();
    let before = case.bytes();
    match case.open() {
        Err(journal_log::Error::Lost(path)) => assert_eq!(path, newest),
        Err(error) => panic!("refused for another reason: {error}"),
        Ok(_) => panic!("the log opened without its newest segment"),
    }
    assert!(
        case.bytes() == before,
        "the files of a refused log must not change"
    );
    let verdict = verify(
        &*case.machine.disk.mount(),
        Path::new(DIR),
        IDS,
        Arc::new(|_| {}),
    )
    .unwrap();
    assert!(!verdict.is_sound(), "{verdict:?}");
}

#[test]
fn a_known_log_without_a_begun_segment_does_not_open() {
    let machine = Machine::new(&mut SmallRng::seed_from_u64(3), without_bug);
    let fs = machine.disk.mount();
    let dir = Path::new(DIR);
    fs.create_dir(&dir.join("lost+found")).unwrap();
    let options = LogOptions {
        create: false,
        ..LogOptions::default()
    };
    let must_be_lost = || {
        let opened = journal_log::open(fs.clone(), dir, IDS, options.clone());
        assert!(
            matches!(opened, Err(journal_log::Error::Lost(_))),
            "the log must count as lost"
        );
    };
    must_be_lost();
    fs.create(&dir.join("0000000000000001.seg")).unwrap();
    must_be_lost();
}

/// A crash may leave a sealed segment, followed by a preallocated segment that is still unused. If
/// a block of the latter is unreadable, recovery replaces it. A file with its name must exist at
/// every step, because recovery treats a sealed segment without a successor as a lost log.
#[test]
fn an_unreadable_preallocated_segment_is_replaced_without_losing_its_name() {
    const SEGMENT: u64 = 16 << 10;
    let [first, next] =
        ["0000000000000001.seg", "0000000000000002.seg"].map(|name| Path::new(DIR).join(name));
    // Writes a batch that fills the first segment, and cuts the power after `steps` disk
    // operations.
    let cut_after = |steps| {
        let mut case = case(SEGMENT);
        while !case.machine.disk.files(Path::new(DIR)).contains(&next) {
            case.machine.step_keeper();
        }
        case.submit(20);
        case.machine.disk.stop_after(steps);
        case.machine.write_queued().unwrap();
        case.power_cut();
        case
    };
    let is_sealed = |case: &Case| {
        let bytes = case.machine.disk.durable_bytes(&first).unwrap();
        bytes[bytes.len().saturating_sub(64)..].starts_with(b"JRNLEND\n")
    };
    let mut case = (0..).map(cut_after).find(is_sealed).unwrap();
    assert!(
        case.machine
            .disk
            .durable_bytes(&next)
            .unwrap()
            .iter()
            .all(|byte| *byte == 0),
        "the preallocated segment must be unused"
    );
    case.machine
        .disk
        .make_unreadable(&next, SEGMENT - 1..SEGMENT);
    for stop in 0.. {
        let opening = case.machine.fork();
        opening.disk.stop_after(stop);
        let _ = journal_log::open(
            opening.disk.mount(),
            Path::new(DIR),
            IDS,
            opening.options.clone(),
        );
        let finished = !opening.disk.is_stopped();
        let mut again = opening.fork();
        again.disk.crash_with(PowerCutLoss::ALL, &mut case.rng);
        again
            .open()
            .unwrap_or_else(|why| panic!("after {stop} steps: {why:?}"));
        if finished {
            break;
        }
    }
}
