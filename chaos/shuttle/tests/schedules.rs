//! The threads of one log under schedules that `shuttle` chooses: requests, the writer, the keeper,
//! readers and repair.
//!
//! A failure prints its schedule. `SHUTTLE_RUNS` sets the number of schedules per scheduler.

// `unwrap` is the clearest way for a test to fail.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::Arc;

use journal_log_shuttle::disk::fault::FaultDisk;
use journal_log_shuttle::{
    EntryKind, Error, Log, LogEntry, LogId, LogOptions, LogWriter, OpenedLog, OwnerIds,
    SegmentKeeper, open,
};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use shuttle::rand::{Rng, thread_rng};
use shuttle::sync::atomic::{AtomicU64, Ordering};
use shuttle::sync::mpsc;
use shuttle::thread;

const DIR: &str = "/1";
const BODY_BYTES: usize = 3000;
/// Entries that exist before the threads start. They fill more than one segment.
const OLD_ENTRIES: u64 = 12;

#[test]
fn no_random_schedule_loses_a_wakeup_or_an_entry() {
    shuttle::check_random(run, runs());
}

/// The PCT scheduler runs each thread for long stretches, which finds races that need one thread to
/// be far ahead.
#[test]
fn no_schedule_with_few_switches_loses_a_wakeup_or_an_entry() {
    shuttle::check_pct(run, runs(), 4);
}

fn runs() -> usize {
    std::env::var("SHUTTLE_RUNS").map_or(1000, |runs| runs.parse().unwrap())
}

/// The entry with this id. Its body differs from that of every other entry.
fn entry(id: LogId) -> LogEntry {
    LogEntry::new(
        id,
        EntryKind::Entry,
        format!("{:04}@{:04};", id.position, id.term).repeat(BODY_BYTES / 10),
    )
}

fn open_log(disk: &FaultDisk) -> (Log, LogWriter, SegmentKeeper) {
    let ring_bytes = thread_rng().gen_range(0..2) * BODY_BYTES;
    // With the lower limit, a flood begins while the keeper may be zeroing a segment.
    let preallocate_batch_bytes = [700, u64::MAX][thread_rng().gen_range(0..2)];
    let options = LogOptions {
        segment_bytes: 32 << 10,
        ring_bytes,
        preallocate_batch_bytes,
        ..LogOptions::default()
    };
    match open(
        disk.mount(),
        Path::new(DIR),
        OwnerIds {
            cluster: 1,
            node: 1,
            group: 1,
        },
        options,
    )
    .unwrap()
    {
        OpenedLog::Ready {
            log,
            writer,
            keeper,
            ..
        } => (log, writer, keeper),
        OpenedLog::Damaged(damaged) => panic!("the log has holes: {:?}", damaged.holes()),
    }
}

fn run() {
    let disk = FaultDisk::new(1);
    let (log, writer, keeper) = open_log(&disk);
    let engine = [
        thread::spawn(|| writer.run_blocking()),
        thread::spawn(|| keeper.run_blocking()),
    ];
    let mut requests = Requests {
        log: log.clone(),
        ids: Vec::new(),
        term: 1,
        committed: Arc::default(),
    };
    for _ in 0..OLD_ENTRIES {
        requests.append();
        requests.commit();
    }
    let rotten = requests.ids[thread_rng().gen_range(0..OLD_ENTRIES as usize / 2)];
    rot(&disk, rotten);

    let readers = [(); 2].map(|()| {
        let log = log.clone();
        let committed = requests.committed.clone();
        thread::spawn(move || (0..3).for_each(|_| read(&log, committed.load(Ordering::SeqCst))))
    });
    for _ in 0..12 {
        match thread_rng().gen_range(0..6) {
            0 => requests.commit(),
            1 => requests.truncate(),
            2 => requests.purge(),
            _ => requests.append(),
        }
    }
    requests.commit();
    readers
        .into_iter()
        .for_each(|reader| reader.join().unwrap());
    // The readers may have missed the damage.
    read_and_repair(&log, rotten.position);

    // Cut the power before the close, because a clean stop syncs everything.
    let after_crash = disk.fork();
    after_crash.crash(&mut SmallRng::seed_from_u64(thread_rng().r#gen()));
    let first = log.first_position();
    assert_eq!(log.failed(), None);
    log.close();
    engine.into_iter().for_each(|thread| thread.join().unwrap());
    let (reopened, ..) = open_log(&after_crash);
    assert_eq!(reopened.last(), requests.ids.last().copied());
    for id in &requests.ids[first as usize..] {
        assert!(
            reopened
                .read_blocking(id.position, id.position + 1, 1)
                .unwrap()
                == [entry(*id)],
            "{id} was lost"
        );
    }
}

/// Makes the requests that Raft would make, and knows what the log must hold.
struct Requests {
    log: Log,
    /// The ids of all entries, by position.
    ids: Vec<LogId>,
    term: u64,
    /// Entries below this position are synced, and are never truncated.
    committed: Arc<AtomicU64>,
}

impl Requests {
    fn append(&mut self) {
        let id = LogId::new(self.term, self.ids.len() as u64);
        self.ids.push(id);
        self.log
            .append(vec![entry(id)], Box::new(|result| result.unwrap()));
    }

    /// Waits for the writer, so this never returns if the writer has missed a wake-up.
    fn commit(&mut self) {
        let (done, synced) = mpsc::channel();
        self.log
            .after_durable(Box::new(move |result| done.send(result).unwrap()));
        synced.recv().unwrap().unwrap();
        self.committed
            .store(self.ids.len() as u64, Ordering::SeqCst);
    }

    fn truncate(&mut self) {
        self.ids
            .truncate(self.committed.load(Ordering::SeqCst) as usize);
        self.log.truncate_after(self.ids.last().copied());
        self.term += 1;
    }

    fn purge(&mut self) {
        let position = thread_rng().gen_range(0..self.committed.load(Ordering::SeqCst));
        if position >= self.log.first_position() {
            self.log.purge(self.ids[position as usize]);
        }
    }
}

/// Flips a bit in the body of a synced entry.
fn rot(disk: &FaultDisk, id: LogId) {
    let start = &entry(id).body[..10];
    let flipped = disk.files(Path::new(DIR)).iter().any(|path| {
        let bytes = disk.durable_bytes(path).unwrap_or_default();
        bytes
            .windows(start.len())
            .position(|some| some == start)
            .is_some_and(|at| disk.flip(path, at as u64, 1))
    });
    assert!(flipped, "{id} is in no file");
}

/// Reads a committed entry, which must be the one that was written there.
fn read(log: &Log, committed: u64) {
    let position = thread_rng().gen_range(0..committed);
    let id = log.log_id_at(position);
    if let Some(read) = read_and_repair(log, position) {
        assert!(
            Some(read) == id.map(entry),
            "a wrong entry was read at {position}"
        );
    }
}

/// Reads an entry, and repairs the damage that the read finds. Returns `None` if the entry was
/// purged.
fn read_and_repair(log: &Log, position: u64) -> Option<LogEntry> {
    let mut errors = Vec::new();
    // A read may fail because it finds the damage, or because it races with the repair by another
    // thread.
    while errors.len() < 4 {
        match log.read_blocking(position, position + 1, 1) {
            Ok(mut entries) if entries.len() == 1 => return entries.pop(),
            Ok(entries) => panic!("{} entries were read at {position}", entries.len()),
            Err(Error::Purged { .. }) if position < log.first_position() => return None,
            Err(error) => errors.push(error),
        }
        let holes = log.holes();
        let lost: Vec<_> = holes
            .iter()
            .flat_map(|hole| hole.identities.iter().flatten())
            .copied()
            .map(entry)
            .collect();
        match log.patch_blocking(&lost) {
            Ok(()) | Err(Error::Refused { .. }) => {}
            Err(error) => panic!("the repair of {holes:?} failed: {error}"),
        }
    }
    panic!("the entry at {position} cannot be read: {errors:?}");
}
