//! What real file systems leave of a write when the power fails before its sync. A cut of a whole
//! cluster seldom hits that moment, so this test drives a log itself.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use journal_log::disk::real::RealFs;
use journal_log::{
    EntryKind, LogEntry, LogId, LogOptions, LogRecoveryReport, OpenedLog, OwnerIds, SyncWatch,
    WriterStep,
};
use local_cluster::{Disk, FileSystem, Unsynced};

/// The number of power cuts for each file system and each kind of segment.
const CUTS: usize = 100;
const IDS: OwnerIds = OwnerIds {
    cluster: 1,
    node: 1,
    group: 1,
};

#[derive(Debug, Default)]
struct Power {
    fails_before_sync: AtomicBool,
}

impl SyncWatch for Power {
    fn watch(&self, sync: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        if self.fails_before_sync.load(Ordering::Relaxed) {
            return Err(io::Error::other("the power has failed"));
        }
        sync()
    }

    fn begins(&self) -> Box<dyn Send> {
        Box::new(())
    }
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn power_cuts_tear_frames_but_damage_none() {
    for file_system in FileSystem::ALL {
        for preallocate in [true, false] {
            let home = tempfile::tempdir().unwrap();
            let dir = home.path().join("data");
            let disk = Disk::create(dir.clone(), file_system).unwrap();
            let mut acknowledged = None;
            let mut torn = 0;
            for _ in 0..=CUTS {
                let report = write_until_cut(&dir.join("log"), preallocate, &mut acknowledged);
                assert_eq!(report.damaged_frames, 0);
                torn += report.torn_frames;
                disk.shut_down(Unsynced::PartlyKept).unwrap();
                disk.remount().await.unwrap();
            }
            println!("    {file_system:?}, zeros first: {preallocate}: {torn} of {CUTS} are torn");
            assert!(torn > 0);
        }
    }
}

/// Opens the log, writes a batch with its sync and another one without, and returns what the
/// opening has found.
fn write_until_cut(
    dir: &Path,
    preallocate: bool,
    acknowledged: &mut Option<LogId>,
) -> LogRecoveryReport {
    let power = Arc::new(Power::default());
    let options = LogOptions {
        segment_bytes: 1 << 20,
        preallocate,
        preallocate_batch_bytes: u64::MAX,
        read_all: true,
        sync_watch: Some(power.clone()),
        ..LogOptions::default()
    };
    let opened = journal_log::open(Arc::new(RealFs), dir, IDS, options).unwrap();
    let OpenedLog::Ready {
        log,
        mut writer,
        mut keeper,
        report,
    } = opened
    else {
        panic!("a power cut was taken for damage");
    };
    assert!(log.last() >= *acknowledged, "a synced entry is lost");
    // The keeper fills the next segment with zeros in at most 256 steps.
    for _ in 0..260 {
        keeper.step().unwrap();
    }
    for fails in [false, true] {
        power.fails_before_sync.store(fails, Ordering::Relaxed);
        *acknowledged = log.last();
        let next = log.last().map_or(0, |last| last.position + 1);
        let positions = next..next + rand::random_range(1..6);
        log.append(positions.map(entry).collect(), Box::new(drop));
        let WriterStep::Write(batch) = writer.next_batch() else {
            panic!("there is something to write");
        };
        let result = writer.perform(&batch);
        assert_eq!(result.is_err(), fails);
        writer.report_synced_or_failed(batch, result);
    }
    report
}

fn entry(position: u64) -> LogEntry {
    let body = vec![0x55; rand::random_range(1..30_000)];
    LogEntry::new(LogId::new(1, position), EntryKind::Entry, body)
}
