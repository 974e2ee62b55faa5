//! Bit rot: flips bits on the disk of a log after a clean stop or a power cut. The log must
//! report or repair the damage, and must never cut a request, not even the last one. Readers
//! never get data that was not written.

use std::path::{Path, PathBuf};

use journal_log::disk::fault::{FaultDisk, PowerCutLoss};
use journal_log::{self, DamagedLog, Error, Log, LogEntry, LogWriter, OpenedLog};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::machine::{DIR, IDS, Machine, OpenError, patch};
use super::model::{LogState, Request, check, read_state};
use super::without_bug;

/// Counts of the outcomes.
#[derive(Debug, Default)]
struct Outcomes {
    /// The log reads back unchanged, because the flip hit padding, removed entries, or data that is
    /// stored twice.
    harmless: u64,
    /// Recovery found the damage, and it was repaired with the original entries.
    repaired_at_start: u64,
    /// Recovery found the damage, and the original entries could not repair it.
    not_repaired_at_start: u64,
    /// A reader found the damage, and it was repaired with the original entries.
    repaired: u64,
    /// A reader found the damage, and the original entries could not repair it.
    not_repaired: u64,
}

#[test]
fn a_flipped_bit_is_never_served_or_cut() {
    let mut outcomes = Outcomes::default();
    for seed in 0..super::number("FLIP_CASES").unwrap_or(400) {
        flip_some(seed, &mut outcomes).unwrap_or_else(|why| panic!("{why}\nflip case {seed}"));
    }
    super::print_result(&format!("flipped bits: {outcomes:?}"));
    assert_eq!(
        (outcomes.not_repaired, outcomes.not_repaired_at_start),
        (0, 0),
        "{outcomes:?}"
    );
    for (what, count) in [
        ("harmless", outcomes.harmless),
        ("repaired at the start", outcomes.repaired_at_start),
        ("repaired under a reader", outcomes.repaired),
    ] {
        assert!(count > 20, "only {count} flips were {what}");
    }
}

/// A repair leaves damage in place if the log no longer needs the damaged entry. So two flips in
/// one segment test how recovery reads a repaired segment that is still damaged.
#[test]
fn two_flips_in_one_segment_lose_nothing_silently() {
    let mut outcomes = Outcomes::default();
    let mut refused = 0;
    for seed in 0..super::number("FLIP_CASES").unwrap_or(400) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut machine = random_log(&mut rng).unwrap_or_else(|why| panic!("{why}\nseed {seed}"));
        assert!(machine.open().is_ok(), "seed {seed}");
        // Random requests rarely leave both purged and needed entries in the last segment.
        let append = machine.some_entries(&mut rng);
        machine.submit(append);
        machine.submit(Request::Purge(machine.oracle.requested.last().unwrap()));
        let append = machine.some_entries(&mut rng);
        machine.submit(append);
        // After a clean stop, every frame has a proof of its sync, so recovery may cut nothing.
        machine.close().unwrap();
        machine.disk.crash_with(PowerCutLoss::ALL, &mut rng);
        for _ in 0..20 {
            let machine = machine.fork();
            let (path, first) = some_byte(&machine.disk, &mut rng);
            let mut others = std::iter::repeat_with(|| some_byte(&machine.disk, &mut rng));
            let (_, second) = others.find(|(other, _)| *other == path).unwrap();
            for offset in [first, second] {
                machine
                    .disk
                    .flip(&path, offset, 1 << rng.random_range(0..8));
            }
            let opens = open_and_repair(&machine, &mut outcomes).unwrap_or_else(|why| {
                panic!(
                    "{why}\n{}\nseed {seed}, {} at {first} and {second}",
                    machine.oracle.history(),
                    path.display()
                )
            });
            refused += u64::from(!opens);
        }
    }
    super::print_result(&format!(
        "two flips: {outcomes:?}, logs that did not open: {refused}"
    ));
    assert_eq!(
        (outcomes.not_repaired, outcomes.not_repaired_at_start),
        (0, 0),
        "{outcomes:?}"
    );
    assert!(
        outcomes.repaired_at_start > 20 && outcomes.repaired > 20,
        "{outcomes:?}"
    );
}

#[test]
fn an_unreadable_sector_loses_no_synced_entry_silently() {
    let mut outcomes = Outcomes::default();
    let mut refused = 0;
    for seed in 0..150 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let machine = random_log(&mut rng).unwrap_or_else(|why| panic!("{why}\nseed {seed}"));
        for _ in 0..10 {
            let machine = machine.fork();
            let (path, offset) = some_byte(&machine.disk, &mut rng);
            machine.disk.make_unreadable(&path, offset..offset + 1);
            match open_and_repair(&machine, &mut outcomes) {
                Ok(opens) => refused += u64::from(!opens),
                Err(why) => panic!(
                    "{why}\n{}\nseed {seed}, {} at {offset}",
                    machine.oracle.history(),
                    path.display()
                ),
            }
        }
    }
    super::print_result(&format!(
        "unreadable sectors: {outcomes:?}, logs that did not open: {refused}"
    ));
    assert_eq!(
        (outcomes.not_repaired, outcomes.not_repaired_at_start),
        (0, 0),
        "{outcomes:?}"
    );
    assert!(
        outcomes.repaired_at_start > 20 && outcomes.repaired > 20,
        "{outcomes:?}"
    );
}

/// Opens, reads and repairs a damaged log in which nothing is torn. Returns false if the log does
/// not open. That happens, for example, when no readable frame shows whether an unreadable sector
/// was synced.
fn open_and_repair(machine: &Machine, outcomes: &mut Outcomes) -> Result<bool, String> {
    let original = &machine.oracle.requested;
    let (log, mut writer) = match journal_log::open(
        machine.disk.mount(),
        Path::new(DIR),
        IDS,
        machine.options.clone(),
    ) {
        Ok(OpenedLog::Ready { log, writer, .. }) => (log, writer),
        Ok(OpenedLog::Damaged(damaged)) => {
            return repair_at_start(damaged, original, outcomes).map(|()| true);
        }
        Err(_) => return Ok(false),
    };
    match read_state(&log) {
        Ok(found) => {
            outcomes.harmless += 1;
            check(found == *original, || {
                format!("the log changed to {found:?}, but no damage is reported")
            })?;
        }
        Err(_) => repair_running(&log, &mut writer, original, outcomes)?,
    }
    Ok(true)
}

/// A log after random requests without faults, with nothing left to write.
pub fn random_log(rng: &mut SmallRng) -> Result<Machine, String> {
    let mut machine = Machine::new(rng, without_bug);
    match machine.open() {
        Ok(_) => {}
        Err(OpenError::Stopped) => {
            return Err("the disk stopped although no fault is injected".into());
        }
        Err(OpenError::Bug(why) | OpenError::Refused(why)) => return Err(why),
    }
    for _ in 0..rng.random_range(5..120) {
        machine.step(rng)?;
    }
    match rng.random_range(0..3) {
        0 => machine.write_queued()?,
        1 => machine.mark()?,
        _ => machine.close()?,
    }
    machine.disk.crash_with(PowerCutLoss::ALL, rng);
    Ok(machine)
}

fn flip_some(seed: u64, outcomes: &mut Outcomes) -> Result<(), String> {
    let mut rng = SmallRng::seed_from_u64(seed);
    let machine = random_log(&mut rng)?;
    for _ in 0..20 {
        let flipped = machine.fork();
        let (path, offset) = some_byte(&flipped.disk, &mut rng);
        flipped
            .disk
            .flip(&path, offset, 1 << rng.random_range(0..8));
        // One flipped bit must never stop the log from opening, because it damages only one frame,
        // and the headers of the neighbouring frames show what that frame held.
        let opens = open_and_repair(&flipped, outcomes);
        let checked = opens.and_then(|opens| check(opens, || "the log does not open".into()));
        checked.map_err(|why| {
            let history = machine.oracle.history();
            format!(
                "{why}\n{history}\nflipped byte {offset} of {}",
                path.display()
            )
        })?;
    }
    Ok(())
}

/// Picks a random segment, and a random byte in the written part of that segment.
pub fn some_byte(disk: &FaultDisk, rng: &mut SmallRng) -> (PathBuf, u64) {
    let written: Vec<(PathBuf, u64)> = disk
        .files(Path::new(DIR))
        .into_iter()
        .filter_map(|path| {
            let bytes = disk.durable_bytes(&path)?;
            let end = bytes.iter().rposition(|byte| *byte != 0)? as u64 + 1;
            Some((path, end))
        })
        .collect();
    let (path, end) = &written[rng.random_range(0..written.len())];
    (path.clone(), rng.random_range(0..*end))
}

/// Repairs a log that was found damaged at startup. Offers the original entries, as peers would.
fn repair_at_start(
    mut damaged: DamagedLog,
    original: &LogState,
    outcomes: &mut Outcomes,
) -> Result<(), String> {
    for hole in damaged.holes() {
        check(hole.first <= hole.last, || {
            format!("an empty hole: {hole:?}")
        })?;
    }
    if damaged.is_state_lost() {
        outcomes.not_repaired_at_start += 1;
        return Ok(());
    }
    let wrong_entries: Vec<LogEntry> = original.entries.iter().map(altered).collect();
    check(!matches!(damaged.fill(&wrong_entries), Ok(true)), || {
        "the repair accepted wrong entries".into()
    })?;
    match damaged.fill(&original.entries) {
        Ok(filled) => check(filled, || {
            format!(
                "all entries were offered, but {:?} is left",
                damaged.holes()
            )
        })?,
        Err(Error::Refused { .. }) => {
            outcomes.not_repaired_at_start += 1;
            return Ok(());
        }
        Err(error) => return Err(format!("repairing: {error}")),
    }
    let log = match damaged.reopen() {
        Ok(OpenedLog::Ready { log, .. }) => log,
        Ok(OpenedLog::Damaged(damaged)) => {
            return Err(format!(
                "still damaged after the repair: {:?}",
                damaged.holes()
            ));
        }
        Err(error) => return Err(format!("the repaired log does not open: {error}")),
    };
    let found = read_state(&log)?;
    // The newest versions may be missing, because a node computes them again when it applies the
    // entries. The log must then drop its applied hint, so that the node does apply those entries
    // again.
    let kept = found.versions.len();
    check(
        found.versions.as_slice() == original.versions.get(..kept).unwrap_or_default(),
        || "the versions differ".into(),
    )?;
    if kept < original.versions.len() {
        check(log.recovered_applied().is_none(), || {
            "versions were lost, and the applied hint was kept".into()
        })?;
    }
    let expected = LogState {
        versions: found.versions.clone(),
        ..original.clone()
    };
    check(found == expected, || {
        format!("repaired to {found:?} instead of {original:?}")
    })?;
    outcomes.repaired_at_start += 1;
    Ok(())
}

/// A different entry with the same id, as another log could hold it.
fn altered(entry: &LogEntry) -> LogEntry {
    let mut body = entry.body.to_vec();
    body.push(1);
    LogEntry::new(entry.id, entry.kind, body).stamped(entry.stamp.clone())
}

/// Repairs the holes of a log in use, with the original entries, as peers would.
fn repair_running(
    log: &Log,
    writer: &mut LogWriter,
    original: &LogState,
    outcomes: &mut Outcomes,
) -> Result<(), String> {
    let holes = log.holes();
    check(!holes.is_empty(), || {
        "a read failed, but the log reports no hole".into()
    })?;
    match patch(log, writer, &original.entries) {
        Ok(()) => {
            let found = read_state(log)?;
            check(found == *original, || {
                format!("repaired to {found:?} instead of {original:?}")
            })?;
            check(log.holes().is_empty(), || {
                "a hole is left after its repair".into()
            })?;
            outcomes.repaired += 1;
        }
        Err(Error::Refused { .. }) => outcomes.not_repaired += 1,
        Err(error) => return Err(format!("repairing: {error}")),
    }
    Ok(())
}
