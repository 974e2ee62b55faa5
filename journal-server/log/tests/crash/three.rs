//! Three nodes hold copies of one log: the log itself, a slightly shorter copy, and a slightly
//! longer one. Each node may have a flipped bit. The nodes repair each other as they would over the
//! network. In the end each node must hold its original log, or report what it lacks. No node may
//! return other data, or cut anything.

use std::path::Path;

use journal_log::{self, DamagedLog, EntryKind, Error, Log, LogEntry, LogId, LogWriter, OpenedLog};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::flips::{random_log, some_byte};
use super::machine::{DIR, IDS, Machine, options, patch};
use super::model::{LogState, Request, body, check, read_state};
use super::without_bug;

#[derive(Debug, Default)]
struct Outcomes {
    as_before: u64,
    repaired_at_start: u64,
    repaired_later: u64,
    /// No other node has the missing entries.
    waits: u64,
}

/// One of the three nodes, with the log that it held before the flip.
struct Replica {
    machine: Machine,
    original: LogState,
}

enum Node {
    Runs { log: Log, writer: Box<LogWriter> },
    Waits(Box<DamagedLog>),
}

#[test]
fn flips_on_three_nodes_are_repaired_or_refused() {
    let mut outcomes = Outcomes::default();
    for seed in 0..super::number("THREE_CASES").unwrap_or(150) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let replicas = replicas(&mut rng).unwrap_or_else(|why| panic!("{why}\ncase {seed}"));
        for round in 0..10 {
            flip_each(&replicas, &mut rng, &mut outcomes).unwrap_or_else(|why| {
                let stories: Vec<String> = replicas
                    .iter()
                    .map(|it| it.machine.oracle.history())
                    .collect();
                panic!(
                    "{why}\n{}\ncase {seed}, round {round}",
                    stories.join("\n---\n")
                )
            });
        }
    }
    super::print_result(&format!("flips on three nodes: {outcomes:?}"));
    for (what, count) in [
        ("as before", outcomes.as_before),
        ("repaired at the start", outcomes.repaired_at_start),
        ("repaired later", outcomes.repaired_later),
        ("left waiting", outcomes.waits),
    ] {
        assert!(count > 3, "only {count} were {what}");
    }
}

fn replicas(rng: &mut SmallRng) -> Result<Vec<Replica>, String> {
    let first = random_log(rng)?;
    let requests = first.oracle.requests().to_vec();
    let shorter_by = rng.random_range(0..4).min(requests.len());
    let shorter = follower(rng, &requests[..requests.len() - shorter_by], 0)?;
    let longer_by = rng.random_range(0..4);
    let longer = follower(rng, &requests, longer_by)?;
    Ok([first, shorter, longer]
        .into_iter()
        .map(Replica::of)
        .collect())
}

/// Builds a node that executes `requests` with its own layout on disk. It then appends `own` more
/// entries, which no other node has.
fn follower(rng: &mut SmallRng, requests: &[Request], own: u64) -> Result<Machine, String> {
    let mut machine = Machine::new(rng, without_bug);
    machine.options = options(rng);
    machine.open().map_err(|why| format!("{why:?}"))?;
    for request in requests {
        machine.submit(request.clone());
        if rng.random_bool(0.4) {
            machine.write_queued()?;
        }
    }
    machine.write_queued()?;
    let term = machine.oracle.requested.last().map_or(1, |id| id.term) + 1;
    for _ in 0..own {
        let id = LogId::new(term, machine.oracle.requested.next());
        machine.submit(Request::Append(vec![LogEntry::new(
            id,
            EntryKind::Entry,
            body(200, id.position),
        )]));
        machine.write_queued()?;
    }
    if rng.random_bool(0.5) {
        machine.mark()?;
    }
    machine
        .disk
        .crash_with(journal_log::disk::fault::PowerCutLoss::ALL, rng);
    Ok(machine)
}

impl Replica {
    fn of(machine: Machine) -> Replica {
        Replica {
            original: machine.oracle.requested.clone(),
            machine,
        }
    }
}

fn flip_each(
    replicas: &[Replica],
    rng: &mut SmallRng,
    outcomes: &mut Outcomes,
) -> Result<(), String> {
    let mut nodes = Vec::new();
    for replica in replicas {
        let machine = replica.machine.fork();
        if rng.random_bool(0.8) {
            let (path, offset) = some_byte(&machine.disk, rng);
            machine
                .disk
                .flip(&path, offset, 1 << rng.random_range(0..8));
        }
        let opened = journal_log::open(
            machine.disk.mount(),
            Path::new(DIR),
            IDS,
            machine.options.clone(),
        );
        nodes.push(node(opened.map_err(|error| format!("refused: {error}"))?));
    }
    let mut repaired = [false; 3];
    for _ in 0..3 {
        for (number, repaired) in repaired.iter_mut().enumerate() {
            *repaired |= offer_repair(&mut nodes, number)?;
        }
    }
    let all = |node: &Node| {
        readable(
            node,
            0..replicas
                .iter()
                .map(|it| it.original.next())
                .max()
                .unwrap_or(0),
        )
    };
    let can_read: Vec<Vec<LogEntry>> = nodes.iter().map(all).collect();
    for (number, node) in nodes.into_iter().enumerate() {
        let others = [
            &can_read[(number + 1) % 3][..],
            &can_read[(number + 2) % 3][..],
        ];
        check_outcome(node, &replicas[number], &others, repaired[number], outcomes)
            .map_err(|why| format!("node {number}: {why}"))?;
    }
    Ok(())
}

fn node(opened: OpenedLog) -> Node {
    match opened {
        OpenedLog::Ready { log, writer, .. } => Node::Runs {
            log,
            writer: Box::new(writer),
        },
        OpenedLog::Damaged(damaged) => Node::Waits(Box::new(damaged)),
    }
}

/// Offers one node the entries that the others can read. Returns true if the node was waiting with
/// a damaged log, and the offer completed the repair.
fn offer_repair(nodes: &mut [Node], number: usize) -> Result<bool, String> {
    let holes = match &nodes[number] {
        Node::Waits(damaged) => damaged.holes().to_vec(),
        Node::Runs { log, .. } => {
            // Read the whole log, so that all damage is found.
            let _ = read_state(log);
            log.holes()
        }
    };
    let wanted = holes.iter().flat_map(|hole| hole.first..=hole.last);
    let offers: Vec<Vec<LogEntry>> = [1, 2]
        .map(|next| readable(&nodes[(number + next) % 3], wanted.clone()))
        .into();
    for offer in offers {
        match &mut nodes[number] {
            Node::Runs { log, writer, .. } => match patch(log, writer, &offer) {
                Ok(()) | Err(Error::Refused { .. }) => {}
                Err(error) => return Err(format!("repairing: {error}")),
            },
            Node::Waits(damaged) => match damaged.fill(&offer) {
                Ok(false) | Err(Error::Refused { .. }) => {}
                Err(error) => return Err(format!("repairing: {error}")),
                Ok(true) => {
                    let Node::Waits(damaged) = std::mem::replace(&mut nodes[number], empty())
                    else {
                        unreachable!("the match above found this variant")
                    };
                    nodes[number] = node(
                        damaged
                            .reopen()
                            .map_err(|error| format!("the repaired log does not open: {error}"))?,
                    );
                    return Ok(true);
                }
            },
        }
    }
    Ok(false)
}

fn empty() -> Node {
    let disk = journal_log::disk::fault::FaultDisk::new(0);
    let opened = journal_log::open(
        disk.mount(),
        Path::new(DIR),
        IDS,
        journal_log::LogOptions::default(),
    );
    node(opened.expect("an empty disk opens"))
}

fn readable(node: &Node, positions: impl Iterator<Item = u64>) -> Vec<LogEntry> {
    let read = |at| match node {
        Node::Runs { log, .. } => log.read_blocking(at, at + 1, 1).unwrap_or_default(),
        Node::Waits(damaged) => damaged.read(at, at + 1, 1).0,
    };
    positions.flat_map(read).collect()
}

fn check_outcome(
    node: Node,
    replica: &Replica,
    others: &[&[LogEntry]],
    repaired: bool,
    outcomes: &mut Outcomes,
) -> Result<(), String> {
    let original = &replica.original;
    let missing = match &node {
        Node::Waits(damaged) if damaged.is_state_lost() => {
            return Err("one flipped bit destroyed the state".into());
        }
        Node::Waits(damaged) => damaged.holes().to_vec(),
        Node::Runs { log, .. } => match read_state(log) {
            Ok(found) => {
                let expected = LogState {
                    versions: found.versions.clone(),
                    ..original.clone()
                };
                let versions = original.versions.get(..found.versions.len());
                if found == expected && versions == Some(found.versions.as_slice()) {
                    match (repaired, log.repaired() > 0) {
                        (true, _) => outcomes.repaired_at_start += 1,
                        (false, true) => outcomes.repaired_later += 1,
                        (false, false) => outcomes.as_before += 1,
                    }
                    return Ok(());
                }
                return Err(format!("only {found:?} is left"));
            }
            Err(_) => log.holes(),
        },
    };
    check(!missing.is_empty(), || {
        "a read failed, but the log reports no hole".into()
    })?;
    for hole in &missing {
        let offered = |at: u64| {
            others.iter().any(|other| {
                other
                    .iter()
                    .any(|entry| original.entry_at(at) == Some(entry))
            })
        };
        let all = (hole.first..=hole.last).all(offered);
        check(!all, || {
            format!("{hole} is not repaired, although the other nodes can read it")
        })?;
    }
    outcomes.waits += 1;
    Ok(())
}
