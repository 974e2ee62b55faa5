//! One log under real threads: requests, the writer, the keeper, readers, the scrubber and repair
//! run concurrently, with random pauses. The other tests drive a log step by step, so they cannot
//! hit races. A seed decides what the threads do, and the scheduler decides when.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use journal_log::disk::fault::FaultDisk;
use journal_log::{Error, Log, LogEntry, SyncWatch};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

use super::machine::{DIR, Machine, entry};
use super::model::check;
use super::{number, print_result, without_bug};

const READERS: usize = 3;
/// Number of lives of one log. A life lasts from an opening to a power cut.
const LIVES: usize = 4;
/// Time limit for the repair of damage, and for a reader to get its entries.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which the threads of a log count as deadlocked. All lives of a log together take
/// about a second.
const STUCK_AFTER: Duration = Duration::from_secs(120);

#[test]
fn threads_on_one_log_read_what_was_written_and_lose_nothing() {
    let until = Instant::now() + Duration::from_secs(number("THREADS_SECONDS").unwrap_or(5));
    let mut seed = number("THREADS_SEED").unwrap_or(0);
    let counts = Arc::<Counts>::default();
    // A slow machine needs longer for the first read and the first repair.
    let has_tested_all =
        || counts.read.load(Ordering::Relaxed) > 0 && counts.repaired.load(Ordering::Relaxed) > 0;
    while Instant::now() < until || !has_tested_all() {
        assert!(Instant::now() < until + STUCK_AFTER, "{counts:?}");
        let (done, outcome) = mpsc::channel();
        let total_counts = counts.clone();
        thread::spawn(move || done.send(run(seed, &total_counts)));
        match outcome.recv_timeout(STUCK_AFTER) {
            Ok(Ok(())) => {}
            Ok(Err(why)) => panic!(
                "{why}\nreplay: THREADS_SEED={seed} cargo test --workspace --test crash threads"
            ),
            Err(mpsc::RecvTimeoutError::Timeout) => {
                panic!("the threads are deadlocked; seed {seed}")
            }
            Err(mpsc::RecvTimeoutError::Disconnected) => panic!("a thread panicked; seed {seed}"),
        }
        seed += 1;
    }
    print_result(&format!("threads on one log: {counts:?}"));
}

#[derive(Debug, Default)]
struct Counts {
    lives: AtomicU64,
    requests: AtomicU64,
    read: AtomicU64,
    repaired: AtomicU64,
}

/// Sometimes yields or sleeps, so that other threads can run.
#[expect(
    clippy::disallowed_methods,
    reason = "varies the order in which the threads run"
)]
fn pause(rng: &mut SmallRng) {
    match rng.random_range(0..10) {
        0..6 => {}
        6..9 => thread::yield_now(),
        _ => thread::sleep(Duration::from_micros(rng.random_range(0..300))),
    }
}

/// Slows down the writer's syncs, so that other threads access the log during a sync.
#[derive(Debug)]
struct SlowSyncs(Mutex<SmallRng>);

impl SyncWatch for SlowSyncs {
    fn watch(&self, sync: &mut dyn FnMut() -> std::io::Result<()>) -> std::io::Result<()> {
        pause(&mut self.0.lock());
        let synced = sync();
        pause(&mut self.0.lock());
        synced
    }

    fn begins(&self) -> Box<dyn Send> {
        Box::new(())
    }
}

fn run(seed: u64, counts: &Counts) -> Result<(), String> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut machine = Machine::new(&mut rng, without_bug);
    machine.options.sync_watch = Some(Arc::new(SlowSyncs(Mutex::new(SmallRng::seed_from_u64(
        seed,
    )))));
    let ring_bytes = machine.options.ring_bytes;
    for _ in 0..LIVES {
        // Some lives have bit rot, and the others have a power failure under load. No life has
        // both, because a bit could rot in a synced entry before the proof of its sync is on disk.
        // Recovery would then cut the entry as torn.
        let rots = rng.random_bool(0.5);
        // With bit rot, disable the cache of recent entries (the ring), so that synced entries are
        // read from disk.
        machine.options.ring_bytes = if rots { 0 } else { ring_bytes };
        // This also checks that the log holds every request that was answered in the previous life.
        machine.open().map_err(|why| format!("{why:?}"))?;
        live(&mut machine, rots, &mut rng, counts)
            .map_err(|why| format!("{why}; bits rot: {rots}"))?;
        machine.crash(&mut rng);
    }
    machine.open().map_err(|why| format!("{why:?}"))?;
    machine.read_all()
}

/// Runs the threads on an opened log, until the log is closed or has failed.
fn live(
    machine: &mut Machine,
    rots: bool,
    rng: &mut SmallRng,
    counts: &Counts,
) -> Result<(), String> {
    let engine = machine.running().spawn();
    let life = Life {
        log: machine.running().log.clone(),
        disk: machine.disk.clone(),
        salt: machine.salt,
        committed: AtomicU64::new(0),
        rots: Mutex::new(rots),
        ended: AtomicBool::new(false),
        first_error: Mutex::default(),
        counts,
    };
    let requested = thread::scope(|scope| {
        let life = &life;
        let _end = End(&life.ended);
        for seed in [(); READERS].map(|()| rng.next_u64()) {
            scope.spawn(move || life.repeat(seed, |rng| life.read(rng)));
        }
        let repairs = rng.next_u64();
        let scrubs = rng.next_u64();
        let mut scrubber = life.log.scrubber();
        scope.spawn(move || life.repeat(repairs, |rng| life.rot_and_repair(rng)));
        // Ignore scrubber errors, because a node only logs them and continues.
        scope.spawn(move || life.repeat(scrubs, |_| scrubber.step_blocking().map(drop).or(Ok(()))));
        life.submit(machine, rng, rots)
    });
    if let Some(why) = life.first_error.into_inner() {
        return Err(why);
    }
    requested?;
    life.log.close();
    for thread in engine {
        thread
            .join()
            .map_err(|_| "the writer or the keeper panicked")?;
    }
    counts.lives.fetch_add(1, Ordering::Relaxed);
    counts
        .repaired
        .fetch_add(life.log.repaired(), Ordering::Relaxed);
    machine.note_answers()?;
    if !rots {
        return machine.check_all_answered();
    }
    check(life.log.failed().is_none(), || {
        format!("the log failed: {:?}", life.log.failed())
    })?;
    let all = machine.oracle.request_count();
    machine.oracle.answer(all);
    Ok(())
}

/// Dropping this guard stops the threads of a life, so they stop even if the requesting thread
/// panics.
struct End<'a>(&'a AtomicBool);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

/// What the threads of a life share.
struct Life<'a> {
    log: Log,
    disk: FaultDisk,
    salt: u64,
    /// Entries below this position are committed, so they are never truncated.
    committed: AtomicU64,
    /// True while bits may be flipped. The lock is held during a flip.
    rots: Mutex<bool>,
    ended: AtomicBool,
    /// The first error that a thread found.
    first_error: Mutex<Option<String>>,
    counts: &'a Counts,
}

impl Life<'_> {
    /// Makes requests for a while. Then, if `rots` is true, waits until all damage is repaired.
    /// Otherwise stops the disk, and continues until the log fails.
    fn submit(&self, machine: &mut Machine, rng: &mut SmallRng, rots: bool) -> Result<(), String> {
        let until = Instant::now() + Duration::from_millis(rng.random_range(20..200));
        while Instant::now() < until {
            self.submit_one(machine, rng);
        }
        if rots {
            *self.rots.lock() = false;
            return self.retry_until_timeout(|| machine.read_all());
        }
        self.disk.stop_after(rng.random_range(0..30));
        while self.log.failed().is_none() {
            self.submit_one(machine, rng);
        }
        Ok(())
    }

    fn submit_one(&self, machine: &mut Machine, rng: &mut SmallRng) {
        machine.random_request(rng);
        let committed = machine.running().committed.map_or(0, |id| id.position + 1);
        self.committed.store(committed, Ordering::Release);
        self.counts.requests.fetch_add(1, Ordering::Relaxed);
        pause(rng);
    }

    /// Repeats `step` until the life ends or `step` fails.
    fn repeat(&self, seed: u64, mut step: impl FnMut(&mut SmallRng) -> Result<(), String>) {
        let mut rng = SmallRng::seed_from_u64(seed);
        while !self.ended.load(Ordering::Acquire) {
            if let Err(why) = step(&mut rng) {
                self.first_error.lock().get_or_insert(why);
                return;
            }
            pause(&mut rng);
        }
    }

    /// Retries `attempt` until it succeeds or `TIMEOUT` passes. A node retries reads too, because
    /// their errors pass: a read may hit damage that is about to be repaired, or race with a
    /// truncation or a repair.
    #[expect(
        clippy::disallowed_methods,
        reason = "these threads have no runtime for `eventually`"
    )]
    fn retry_until_timeout(
        &self,
        mut attempt: impl FnMut() -> Result<(), String>,
    ) -> Result<(), String> {
        let until = Instant::now() + TIMEOUT;
        loop {
            match attempt() {
                Ok(()) => return Ok(()),
                Err(why) if Instant::now() >= until => return Err(why),
                Err(_) => thread::sleep(Duration::from_millis(1)),
            }
        }
    }

    /// True once the disk has stopped or the life has ended, so nothing can be read any more.
    fn is_over(&self) -> bool {
        self.disk.is_stopped() || self.ended.load(Ordering::Acquire)
    }

    /// Reads a random range, and requires that each entry is the one that was written at its
    /// position.
    fn read(&self, rng: &mut SmallRng) -> Result<(), String> {
        let committed = self.committed.load(Ordering::Acquire);
        let first = self.log.first_position();
        let last = self.log.last().map_or(0, |id| id.position);
        let from = rng.random_range(first..=last.max(first));
        let to = from + rng.random_range(1..60);
        let max_bytes = rng.random_range(0..20_000);
        let mut entries: Vec<LogEntry> = Vec::new();
        self.retry_until_timeout(|| match self.log.read_blocking(from, to, max_bytes) {
            _ if self.is_over() => Ok(()),
            Ok(read)
                if read.is_empty() && from < committed && from >= self.log.first_position() =>
            {
                Err(format!("nothing is read at {from}, which is committed"))
            }
            Ok(read) => {
                entries = read;
                Ok(())
            }
            Err(Error::Purged { .. }) => Ok(()),
            Err(error) => Err(format!("reading {from}..{to}: {error}")),
        })?;
        self.counts
            .read
            .fetch_add(entries.len() as u64, Ordering::Relaxed);
        for (position, read) in (from..).zip(&entries) {
            check(read.id.position == position, || {
                format!("{} is read at {position}", read.id)
            })?;
            check(*read == entry(self.salt, read.id), || {
                format!("{} is not what was written", read.id)
            })?;
            let id = self
                .log
                .log_id_at(position)
                .filter(|_| position < committed);
            check(id.is_none_or(|id| id == read.id), || {
                format!("{} is read, and {id:?} is committed", read.id)
            })?;
        }
        Ok(())
    }

    /// Repairs the damage that was found, with the entries that peers would have. If there is no
    /// damage, sometimes flips a bit.
    fn rot_and_repair(&self, rng: &mut SmallRng) -> Result<(), String> {
        let holes = self.log.holes();
        if holes.is_empty() {
            let rots = self.rots.lock();
            if *rots && rng.random_bool(0.02) {
                self.rot(rng);
            }
            return Ok(());
        }
        let ids = holes
            .iter()
            .flat_map(|hole| hole.identities.iter().flatten());
        let entries: Vec<LogEntry> = ids.map(|id| entry(self.salt, *id)).collect();
        for repaired in [
            self.log.patch_blocking(&entries),
            self.log.recheck_blocking(),
        ] {
            match repaired {
                // A refusal is allowed, because the damaged entries may have been truncated
                // meanwhile.
                Ok(()) | Err(Error::Refused { .. }) => {}
                Err(_) if self.is_over() => {}
                Err(error) => return Err(format!("repairing {holes:?}: {error}")),
            }
        }
        Ok(())
    }

    /// Flips a bit in the body of a synced entry.
    fn rot(&self, rng: &mut SmallRng) {
        let first = self.log.first_position();
        let durable = self.log.durable().map_or(0, |id| id.position);
        let Some(id) = self
            .log
            .log_id_at(rng.random_range(first..=durable.max(first)))
        else {
            return;
        };
        let body = entry(self.salt, id).body;
        // Skip short bodies, because their bytes may also occur elsewhere in the file.
        if id.position > durable || body.len() < 16 {
            return;
        }
        for path in self.disk.files(Path::new(DIR)) {
            let bytes = self.disk.durable_bytes(&path).unwrap_or_default();
            if let Some(at) = bytes.windows(body.len()).position(|some| some == body) {
                self.disk.flip(
                    &path,
                    (at + rng.random_range(0..body.len())) as u64,
                    1 << rng.random_range(0..8),
                );
                return;
            }
        }
    }
}
