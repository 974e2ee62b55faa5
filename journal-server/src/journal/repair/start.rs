//! Repairs a log before its group runs, however long that takes. Each hole that was found when the
//! log was opened is filled from peers. If no peer can fill a hole, and its entries cannot have
//! been committed, the log is cut (truncated) at the hole.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use journal_client::Backoff;
use proto::Trouble;
use tokio_util::sync::CancellationToken;

use super::WaitReasonCallback;
use super::ask::{self, PeerAnswer};
use super::cut::{CutDecision, HoleFacts};
use crate::journal::SharedGroupResources;
use crate::journal::repair::registry::{LogUnderRepair, RepairRegistryLog};
use crate::raft;
use journal_log::{DamagedLog, Error, Hole, LogEntry, OpenedLog};

/// Longest pause between two rounds. It is short, because the group may lack its majority until
/// this log is repaired.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Bytes that are read at once while the log is locked. Bounded, because answers to peers wait for
/// the same lock.
const STEP_BYTES: usize = 4 << 20;

/// Repairs the log, and opens it again once nothing is missing. Fails only if the disk fails or
/// `give_up` is cancelled.
pub async fn before_start(
    shared: &Arc<SharedGroupResources>,
    group: u64,
    damaged: DamagedLog,
    give_up: &CancellationToken,
    on_wait: &WaitReasonCallback,
) -> anyhow::Result<OpenedLog> {
    let log = LogUnderRepair::new(damaged);
    let _registration = shared
        .repairs
        .register(group, RepairRegistryLog::Waiting(log.clone()));
    let mut backoff = Backoff::RESTART.up_to(PAUSE_MAX);
    let mut voters = Voters::default();
    loop {
        let repaired = give_up
            .run_until_cancelled(round(shared, group, &log, &mut voters))
            .await;
        let Some(repaired) = repaired else {
            anyhow::bail!("the node is stopping, or the journal was deleted")
        };
        match repaired? {
            Round::Repaired => break,
            Round::Waits(why) => {
                tracing::warn!(trouble = %Trouble::DAMAGED, journal = log.name, "waiting to be repaired: {why}");
                on_wait(format!("damaged, and waiting for peers: {why}"));
            }
        }
        let slept = give_up
            .run_until_cancelled(tokio::time::sleep(backoff.next_delay()))
            .await;
        anyhow::ensure!(
            slept.is_some(),
            "the node is stopping, or the journal was deleted"
        );
    }
    let reopen = move || {
        let damaged = log.damaged.lock().take();
        damaged
            .expect("only this function takes it, and once")
            .reopen()
            .map_err(io::Error::from)
    };
    Ok(shared.offload().run(reopen).await?)
}

enum Round {
    Repaired,
    /// The repair must wait, for this reason.
    Waits(String),
}

/// The first position of the lowest hole, and the voter sets of the last membership below it. These
/// voters decide whether the log may be cut there. Cached between rounds, because the lookup may
/// have to read the whole log, and the log does not change below that position.
type Voters = Option<(u64, Vec<BTreeSet<u64>>)>;

/// Asks all members once for all missing entries.
async fn round(
    shared: &Arc<SharedGroupResources>,
    group: u64,
    log: &Arc<LogUnderRepair>,
    voters: &mut Voters,
) -> io::Result<Round> {
    let state = inspect(shared, log, |damaged| {
        (damaged.holes().to_vec(), damaged.is_state_lost())
    });
    let (holes, state_lost) = state.await?;
    if state_lost {
        let why = "the replicated state at the trim position is lost, and cannot be rebuilt: this node must be \
                   replaced";
        return Ok(Round::Waits(why.to_owned()));
    }
    let mut sources = ask::sources(shared, group);
    let mut waits = Vec::new();
    let mut lowest: Option<(Hole, Vec<PeerAnswer>)> = None;
    for hole in holes {
        let mut answers = Vec::new();
        let mut filled = false;
        for source in &sources {
            let offer = |entries: Vec<LogEntry>| {
                let log = log.clone();
                async move { fill(shared, log, entries).await }
            };
            answers.push(ask::ask(shared, group, source, &hole, offer).await);
            let same = hole.clone();
            filled = !inspect(shared, log, move |damaged| is_open(damaged, &same)).await?;
            if filled {
                break;
            }
        }
        ask::move_silent_last(&mut sources, &answers);
        if let Some(error) = inspect(shared, log, DamagedLog::failed).await? {
            return Err(error);
        }
        if !filled {
            waits.push(ask::describe_all(&answers, &hole));
            lowest.get_or_insert((hole, answers));
        }
    }
    let Some((hole, answers)) = lowest else {
        return Ok(Round::Repaired);
    };
    if cut(shared, log, hole, &answers, voters).await? {
        return Ok(Round::Repaired);
    }
    Ok(Round::Waits(waits.join("; ")))
}

async fn fill(
    shared: &Arc<SharedGroupResources>,
    log: Arc<LogUnderRepair>,
    entries: Vec<LogEntry>,
) -> Result<(), String> {
    let fill = move || match log.with(|damaged| damaged.fill(&entries)) {
        Ok(_) => Ok(None),
        // Another member may have the right entries.
        Err(Error::Refused { why }) => Ok(Some(why)),
        Err(error) => Err(io::Error::from(error)),
    };
    match shared.offload().run(fill).await {
        Ok(None) => Ok(()),
        Ok(Some(why)) => Err(format!("returned entries that do not match: {why}")),
        Err(error) => Err(error.to_string()),
    }
}

/// Cuts the log at the lowest hole, if the entries from there on cannot have been committed.
async fn cut(
    shared: &Arc<SharedGroupResources>,
    log: &Arc<LogUnderRepair>,
    hole: Hole,
    answers: &[PeerAnswer],
    voters: &mut Voters,
) -> io::Result<bool> {
    let vote = inspect(shared, log, DamagedLog::vote).await?;
    let mut facts = HoleFacts::new(&hole, vote, Vec::new());
    if !facts.is_ruled_out_by_any(answers) {
        return Ok(false);
    }
    if voters
        .as_ref()
        .is_none_or(|(below, _)| *below != hole.first)
    {
        let log = log.clone();
        let below = hole.first;
        // A failed lookup does not fail the repair. The voters stay unknown, so nothing is cut, and
        // the next round tries again.
        let look_up = move || {
            let versions = log.with(|damaged| damaged.versions().to_vec());
            // Read in steps and release the log's lock between them, because answering the repair
            // requests of peers needs the same lock.
            let read = |from| log.with(|damaged| damaged.read(from, below, STEP_BYTES));
            let found = raft::voters_below(below, &versions, read);
            let found = found.inspect_err(|error| {
                tracing::warn!(
                    journal = log.name,
                    "the voters before position {below} are not known: {error}"
                );
            });
            Ok(found.ok())
        };
        *voters = shared
            .offload()
            .run(look_up)
            .await?
            .map(|found| (hole.first, found));
    }
    facts.voters = voters
        .as_ref()
        .map(|(_, voters)| voters.clone())
        .unwrap_or_default();
    let CutDecision::Cut { vote: newer } = facts.decide_cut(answers) else {
        return Ok(false);
    };
    let log = log.clone();
    let cut = move || {
        let done = log.with(|damaged| {
            if vote.is_none_or(|own| own.term < newer.term) {
                damaged.store_vote(newer)?;
            }
            damaged.cut(hole.first)
        });
        match done {
            Ok(()) => {
                tracing::warn!(
                    journal = log.name,
                    from = hole.first,
                    "truncated damaged entries that were never committed"
                );
                Ok(true)
            }
            // The cut was refused, but the disk works. So the repair keeps waiting.
            Err(Error::Refused { why }) => {
                tracing::warn!(journal = log.name, "the damaged end is not cut: {why}");
                Ok(false)
            }
            Err(error) => Err(io::Error::from(error)),
        }
    };
    shared.offload().run(cut).await
}

/// Reads the state of the damaged log. This runs as offloaded work, because another thread may hold
/// the lock while it reads entries for a peer.
async fn inspect<T: Send + 'static>(
    shared: &Arc<SharedGroupResources>,
    log: &Arc<LogUnderRepair>,
    inspect: impl FnOnce(&DamagedLog) -> T + Send + 'static,
) -> io::Result<T> {
    let log = log.clone();
    shared
        .offload()
        .run(move || Ok(log.with(|damaged| inspect(damaged))))
        .await
}

fn is_open(damaged: &DamagedLog, hole: &Hole) -> bool {
    damaged
        .holes()
        .iter()
        .any(|open| (open.segment, open.offset) == (hole.segment, hole.offset))
}
