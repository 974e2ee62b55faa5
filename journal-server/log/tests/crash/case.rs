//! One random crash case: a log is opened several times on one disk. Each opening simulates one
//! process. A power cut, a kill, a disk error or a clean stop ends the process at a random moment,
//! perhaps while it is still opening the log. After each opening, the oracle (`model.rs`) checks
//! that the log holds every acknowledged request.

use std::fmt;
use std::ops::AddAssign;
use std::panic::{self, AssertUnwindSafe};

use journal_log::disk::fault::{DiskFault, DiskOpKind, FaultDisk, PowerCutLoss};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::machine::{FsWrapper, Machine, OpenError};
use super::model::check;

/// Counts of what happened in a number of cases.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counts {
    pub cases: u64,
    pub crashes: u64,
    pub kills: u64,
    pub stops: u64,
    pub stops_in_opening: u64,
    pub errors: u64,
    pub full: u64,
    pub clean: u64,
    pub openings: u64,
    pub requests: u64,
    pub answered: u64,
    pub torn: u64,
}

/// Runs the case of a seed. The error says what is wrong, and how to replay it.
pub fn run(seed: u64, wrap_fs: FsWrapper) -> Result<Counts, String> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut counts = Counts {
        cases: 1,
        ..Counts::default()
    };
    let mut machine = Machine::new(&mut rng, wrap_fs);
    let checked = panic::catch_unwind(AssertUnwindSafe(|| {
        run_processes(&mut machine, &mut rng, &mut counts)
    }))
    .unwrap_or_else(|_| Err("the case panicked; see the message above".into()));
    checked.map_err(|why| {
        let history = machine.oracle.history();
        format!("{why}\n{history}\nreplay: CRASH_SEED={seed} cargo test --workspace --test crash")
    })?;
    Ok(counts)
}

/// Runs the random requests of this seed once for each disk step that they cause, and stops the
/// disk at that step. After each stop, tries a kill and several kinds of power cut, and checks the
/// log after each of them. Returns the number of such checks.
pub fn end_at_every_step(seed: u64, wrap_fs: FsWrapper) -> Result<u64, String> {
    let steps = run_process(seed, wrap_fs, |_| {})?.disk.steps();
    let mut endings = 0;
    for stop in 0..steps {
        let stopped = run_process(seed, wrap_fs, |disk| disk.stop_after(stop))?;
        for ending in 0..6 {
            let mut rng = SmallRng::seed_from_u64(seed ^ stop << 8 ^ ending << 32);
            let mut machine = stopped.fork();
            match ending {
                0 => machine.disk.kill(),
                1 => machine.disk.crash_with(PowerCutLoss::ALL, &mut rng),
                2 => machine.disk.crash_with(PowerCutLoss::NONE, &mut rng),
                _ => machine.disk.crash(&mut rng),
            }
            let checked = check_durability(&mut machine, &mut rng, &mut Counts::default());
            checked.map_err(|why| format!("{why}\nseed {seed}, step {stop}, ending {ending}"))?;
            endings += 1;
        }
    }
    Ok(endings)
}

/// Calls `arm` to set up the disk's faults. Then opens the log, and takes up to 60 random steps,
/// which the seed determines.
fn run_process(seed: u64, wrap_fs: FsWrapper, arm: impl Fn(&FaultDisk)) -> Result<Machine, String> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut machine = Machine::new(&mut rng, wrap_fs);
    arm(&machine.disk);
    match machine.open() {
        Ok(_) => {}
        // An injected fault hit the opening. No request was made yet, so none can be lost.
        Err(OpenError::Stopped | OpenError::Refused(_)) => return Ok(machine),
        Err(OpenError::Bug(why)) => return Err(why),
    }
    for _ in 0..60 {
        if machine.disk.is_stopped() || machine.is_failed() {
            return Ok(machine);
        }
        machine.step(&mut rng)?;
    }
    Ok(machine)
}

/// Runs the process once for each disk call of the kind `op`, makes that call fail, and checks the
/// log. Returns the number of injected failures.
pub fn fail_at_every(
    op: DiskOpKind,
    errno: i32,
    seed: u64,
    wrap_fs: FsWrapper,
) -> Result<u64, String> {
    let calls = run_process(seed, wrap_fs, |_| {})?.disk.count(op);
    let mut failures = 0;
    for skip in 0..calls {
        let fault = DiskFault {
            op,
            skip,
            times: 1,
            errno,
        };
        let mut machine = run_process(seed, wrap_fs, |disk| disk.fail(fault))?;
        let mut rng = SmallRng::seed_from_u64(seed ^ skip << 8);
        let checked = stays_failed(&mut machine, &mut rng).and_then(|()| {
            machine = machine.fork();
            if rng.random_bool(0.5) {
                machine.disk.kill()
            } else {
                machine.disk.crash(&mut rng)
            }
            check_durability(&mut machine, &mut rng, &mut Counts::default())
        });
        checked.map_err(|why| {
            format!(
                "{why}\n{}\nseed {seed}, {fault:?}",
                machine.oracle.history()
            )
        })?;
        failures += 1;
    }
    Ok(failures)
}

/// Requires that a failed log answers each request with an error, and writes nothing.
fn stays_failed(machine: &mut Machine, rng: &mut SmallRng) -> Result<(), String> {
    if !machine.runs() || !machine.is_failed() {
        return Ok(());
    }
    let before = (machine.disk.steps(), machine.oracle.answered());
    for _ in 0..10 {
        machine.step(rng)?;
    }
    machine.write_queued()?;
    let after = (machine.disk.steps(), machine.oracle.answered());
    check(before == after, || {
        format!("a failed log still writes or answers: {before:?}, {after:?}")
    })
}

/// How a process ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProcessEnd {
    Stop,
    Error,
    Full,
    /// A kill or a power cut from outside, at a random moment.
    KillOrPowerCut,
    CleanStop,
}

fn run_processes(
    machine: &mut Machine,
    rng: &mut SmallRng,
    counts: &mut Counts,
) -> Result<(), String> {
    for _ in 0..rng.random_range(1..=6) {
        open(machine, rng, counts, 0.3)?;
        let process_end = [
            (ProcessEnd::Stop, 50),
            (ProcessEnd::Error, 15),
            (ProcessEnd::Full, 10),
            (ProcessEnd::KillOrPowerCut, 15),
            (ProcessEnd::CleanStop, 10),
        ];
        run_until_end(machine, draw(rng, &process_end), rng, counts)?;
        end(machine, rng, counts);
    }
    check_durability(machine, rng, counts)
}

/// Requires that everything readable in an opened log survives a power cut. The first `open`
/// records what is readable, and the second compares the log with that record.
fn check_durability(
    machine: &mut Machine,
    rng: &mut SmallRng,
    counts: &mut Counts,
) -> Result<(), String> {
    open(machine, rng, counts, 0.0)?;
    machine.disk.crash_with(PowerCutLoss::ALL, rng);
    open(machine, rng, counts, 0.0)?;
    machine.write_queued()?;
    machine.read_all()
}

/// Opens the log. An attempt may be interrupted or get a disk error, and is then retried. The
/// probability of an interruption starts at `chance_to_fail`, and halves with each retry.
fn open(
    machine: &mut Machine,
    rng: &mut SmallRng,
    counts: &mut Counts,
    chance_to_fail: f64,
) -> Result<(), String> {
    let mut chance = chance_to_fail;
    loop {
        let stop = rng.random_bool(chance);
        let error = !stop && rng.random_bool(chance / 4.0);
        if stop {
            machine.disk.stop_after(rng.random_range(0..12));
        }
        if error {
            machine.disk.fail(some_error(rng, 12));
        }
        let opened = machine.open();
        counts.openings += 1;
        match opened {
            Ok(report) => {
                counts.torn += u64::from(report.torn_frames > 0);
                machine.disk.heal();
                return Ok(());
            }
            Err(OpenError::Bug(why)) => return Err(why),
            Err(OpenError::Refused(why)) if !error => {
                return Err(format!("the log does not open: {why}"));
            }
            Err(OpenError::Refused(_)) => counts.errors += 1,
            Err(OpenError::Stopped) => counts.stops_in_opening += 1,
        }
        end(machine, rng, counts);
        chance /= 2.0;
    }
}

fn run_until_end(
    machine: &mut Machine,
    process_end: ProcessEnd,
    rng: &mut SmallRng,
    counts: &mut Counts,
) -> Result<(), String> {
    match process_end {
        ProcessEnd::Stop => machine.disk.stop_after(rng.random_range(0..100)),
        ProcessEnd::Error => machine.disk.fail(some_error(rng, 50)),
        ProcessEnd::Full => {
            let used = machine.disk.used_bytes();
            machine
                .disk
                .set_capacity(used + rng.random_range(0..60_000));
        }
        ProcessEnd::KillOrPowerCut | ProcessEnd::CleanStop => {}
    }
    for _ in 0..rng.random_range(5..160) {
        machine.step(rng)?;
        if machine.disk.is_stopped() || machine.is_failed() {
            break;
        }
    }
    if process_end == ProcessEnd::CleanStop {
        machine.close()?;
        counts.clean += 1;
    }
    counts.stops += u64::from(machine.disk.is_stopped());
    counts.errors += u64::from(process_end == ProcessEnd::Error && machine.is_failed());
    counts.full += u64::from(process_end == ProcessEnd::Full && machine.is_failed());
    counts.requests += machine.oracle.request_count() as u64;
    counts.answered += machine.oracle.answered() as u64;
    Ok(())
}

fn end(machine: &mut Machine, rng: &mut SmallRng, counts: &mut Counts) {
    if rng.random_bool(0.25) {
        machine.kill();
        counts.kills += 1;
    } else {
        machine.crash(rng);
        counts.crashes += 1;
    }
    machine.disk.set_capacity(u64::MAX);
}

fn some_error(rng: &mut SmallRng, skip: u64) -> DiskFault {
    let op = draw(
        rng,
        &[
            (DiskOpKind::Sync, 6),
            (DiskOpKind::Write, 3),
            (DiskOpKind::SyncDir, 1),
            (DiskOpKind::Create, 1),
        ],
    );
    DiskFault::eio(op, rng.random_range(0..skip))
}

fn draw<T: Copy>(rng: &mut SmallRng, weighted: &[(T, u32)]) -> T {
    let total = weighted.iter().map(|(_, weight)| weight).sum();
    let mut at = rng.random_range(0..total);
    for (thing, weight) in weighted {
        match at.checked_sub(*weight) {
            Some(rest) => at = rest,
            None => return *thing,
        }
    }
    unreachable!("the weights add up to more than any draw")
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        self.cases += other.cases;
        self.crashes += other.crashes;
        self.kills += other.kills;
        self.stops += other.stops;
        self.stops_in_opening += other.stops_in_opening;
        self.errors += other.errors;
        self.full += other.full;
        self.clean += other.clean;
        self.openings += other.openings;
        self.requests += other.requests;
        self.answered += other.answered;
        self.torn += other.torn;
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "crash cases: {} (power cuts {}, kills {}, stopped at a step {}, stopped in opening {}, \
             disk errors {}, disk full {}, clean stops {}, openings {}, with a torn end {}, requests {}, \
             answered {})",
            self.cases,
            self.crashes,
            self.kills,
            self.stops,
            self.stops_in_opening,
            self.errors,
            self.full,
            self.clean,
            self.openings,
            self.torn,
            self.requests,
            self.answered
        )
    }
}
