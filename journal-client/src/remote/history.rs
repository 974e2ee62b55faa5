//! Reads a journal together with its history: the trimmed entries and the deleted checkpoints that
//! its nodes still keep. Each node keeps its own, so each run comes from any node that has it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::{self, FuturesUnordered};
use futures::{StreamExt, future};
use parking_lot::Mutex;
use proto::journal::{self as wire, HeldHistory, tail_reply};
use proto::{BranchMark, HistoryReach, JournalId, Position};
use tokio::time::{Instant, sleep, timeout_at};

use super::leader::{LeaderTracker, answer_of, within};
use super::{RemoteJournal, TailRunVerifier};
use crate::LONG_DEADLINE;
use crate::checkpoint::{Checkpoint, RegisteredCheckpoint};
use crate::error::{Error, RefusalReason, TailError};
use crate::journal::{CheckedTail, EntryRun, JournalDescription, ReadJournal, TailStream};

/// A journal that begins where its history begins, and has the checkpoints of that history. Unlike
/// that of a [`Journal`](crate::Journal), its start may go back, when a node returns that holds
/// more than the others.
#[derive(Clone)]
pub struct JournalWithHistory {
    /// The journal as it is without history, or one of its checkpoints.
    live: Arc<dyn ReadJournal>,
    /// Set if `live` is a checkpoint.
    checkpoint: Option<JournalId>,
    holders: Arc<Holders>,
}

#[doc(hidden)]
impl RemoteJournal {
    /// This journal with its history. An adapter must not follow that, because loading a newer
    /// checkpoint is faster than replaying trimmed entries.
    pub fn with_history(self) -> JournalWithHistory {
        let holders = Arc::new(Holders {
            leader: self.leader.clone(),
            known: Mutex::default(),
        });
        JournalWithHistory {
            live: Arc::new(self),
            checkpoint: None,
            holders,
        }
    }
}

/// The nodes of a journal, as holders of its history.
struct Holders {
    leader: Arc<LeaderTracker>,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// The nodes' last answers, and where the journal began before they were asked.
    answers: Option<(Position, Vec<HeldHistory>)>,
    /// No replay can begin below this position, because a read has failed on all nodes. A node
    /// learns of damage only when it reads, so it goes on listing what it cannot deliver. Without
    /// this bound, a caller that retries from the start would never get past the damage.
    lowest: Position,
    /// The node that has delivered the last run.
    preferred: Option<String>,
}

impl Holders {
    /// What each node holds. The nodes are asked again once the journal's `start` has moved.
    async fn held(&self, start: Position) -> Result<Vec<HeldHistory>, Error> {
        let known = self.known.lock().answers.clone();
        if let Some((_, answers)) = known.filter(|(asked_at, _)| *asked_at >= start) {
            return Ok(answers);
        }
        let answers = self.ask().await?;
        self.known.lock().answers = Some((start, answers.clone()));
        Ok(answers)
    }

    /// Asks all nodes. A silent minority gets `attempt_timeout`, and a silent majority gets
    /// `leader_timeout`, because then all machines may be slow.
    async fn ask(&self) -> Result<Vec<HeldHistory>, Error> {
        let leader = &*self.leader;
        let addresses = leader.nodes.addresses();
        let majority = addresses.len() / 2 + 1;
        let mut calls: FuturesUnordered<_> = addresses
            .into_iter()
            .map(|address| self.describe_at(address))
            .collect();
        let began = Instant::now();
        let mut answers = Vec::new();
        let mut failure = Error::Unavailable("no node has described its history in time".into());
        loop {
            let limit = if answers.len() < majority {
                leader.leader_timeout
            } else {
                leader.attempt_timeout
            };
            match timeout_at(began + limit, calls.next()).await {
                Ok(Some(Ok(answer))) => answers.push(answer),
                Ok(Some(Err(error))) => failure = error,
                Ok(None) | Err(_) => break,
            }
        }
        if answers.is_empty() {
            return Err(failure);
        }
        Ok(answers)
    }

    async fn describe_at(&self, address: String) -> Result<HeldHistory, Error> {
        let request = wire::DescribeHistoryRequest {
            journal_id: self.leader.id.0,
        };
        let mut node = self.leader.nodes.reading(&address)?;
        answer_of(node.describe_history(request)).await
    }

    /// Where the history of a journal with this `start` begins, and its checkpoints from there on,
    /// oldest first.
    async fn before(&self, start: Position) -> Result<(Position, Vec<Checkpoint>), Error> {
        if start <= Position(1) {
            return Ok((start, Vec::new()));
        }
        let held = self.held(start).await?;
        let lowest = self.known.lock().lowest;
        let reach = HistoryReach::of(&held, lowest).filter(|reach| reach.to >= start);
        let from = reach.map_or(start, |reach| reach.from.min(start));
        let mut checkpoints = checkpoints_of(held)?;
        checkpoints.retain(|it| {
            it.registered
                .is_some_and(|it| it.position.0 >= from.0.saturating_sub(1))
        });
        Ok((from, checkpoints))
    }

    /// The record of a deleted checkpoint, if a node keeps it.
    async fn kept(&self, id: JournalId) -> Result<Option<RegisteredCheckpoint>, Error> {
        // The checkpoint may have been deleted since the last answers.
        self.known.lock().answers = None;
        let checkpoints = checkpoints_of(self.ask().await?)?;
        let found = checkpoints.into_iter().find(|it| it.id == id);
        Ok(found.and_then(|it| it.registered))
    }

    /// Reads the next run from any node. `None` if the nodes that answer do not hold it.
    async fn read(
        &self,
        checkpoint: Option<JournalId>,
        positions: Range<Position>,
    ) -> Result<Option<EntryRun>, Error> {
        let mut addresses = self.leader.nodes.addresses();
        let preferred = self.known.lock().preferred.clone();
        addresses.sort_by_key(|address| Some(address) != preferred.as_ref());
        let read_at = |address: String| {
            let positions = positions.clone();
            async move { self.read_at(&address, checkpoint, positions).await }
        };
        let found = from_any(addresses, self.leader.leader_timeout, read_at).await?;
        let (address, run) = found.unzip();
        self.known.lock().preferred = address;
        Ok(run)
    }

    async fn read_at(
        &self,
        address: &str,
        checkpoint: Option<JournalId>,
        positions: Range<Position>,
    ) -> Result<Option<EntryRun>, Error> {
        let marks = &self.leader.marks;
        let request = wire::ReadHistoryRequest {
            journal_id: self.leader.id.0,
            checkpoint_id: checkpoint.map_or(0, |id| id.0),
            from: positions.start.0,
            to: positions.end.0,
            mark: marks.last(),
        };
        let mut node = self.leader.nodes.reading(address)?;
        let reply = within(LONG_DEADLINE, node.read_history(request)).await?;
        let Some(tail_reply::Kind::Run(run)) = reply.kind else {
            return Ok(None);
        };
        let run = TailRunVerifier::new(positions.start).verify_next_run(run);
        let run = run.map_err(|broken| Error::Protocol(broken.to_string()))?;
        if run.to == run.from || run.to > positions.end {
            let why = format!("a run of the history ends at {}", run.to);
            return Err(Error::Protocol(why));
        }
        if !marks.on_run(run.mark.map(Into::into)) {
            let why = format!("{address} holds other entries than those that were read");
            return Err(Error::Unavailable(why));
        }
        Ok(Some(run))
    }

    /// Records that no replay can begin below `lowest`.
    fn give_up_below(&self, lowest: Position) {
        let mut known = self.known.lock();
        known.lowest = known.lowest.max(lowest);
        known.answers = None;
    }
}

/// Asks the nodes in turn, and returns the first thing that one holds, with that node's address.
///
/// After a `None`, the reader gives these positions up for good, and a node that fails may be the
/// only one that holds them. So such a node is asked again for as long as `patience`.
async fn from_any<T, F: Future<Output = Result<Option<T>, Error>>>(
    mut addresses: Vec<String>,
    patience: Duration,
    ask: impl Fn(String) -> F,
) -> Result<Option<(String, T)>, Error> {
    let deadline = Instant::now() + patience;
    let mut outcome = Err(Error::Unavailable("no node is known".into()));
    loop {
        let mut failed = Vec::new();
        for address in addresses {
            match ask(address.clone()).await {
                Ok(Some(held)) => return Ok(Some((address, held))),
                Ok(None) => outcome = Ok(()),
                Err(error) if error.is_fork() => return Err(error),
                Err(error) => {
                    failed.push(address);
                    outcome = outcome.or(Err(error));
                }
            }
        }
        if failed.is_empty() || outcome.is_err() || Instant::now() >= deadline {
            return outcome.map(|()| None);
        }
        sleep(patience / 5).await;
        addresses = failed;
    }
}

/// The checkpoints of all nodes, oldest first, each only once.
fn checkpoints_of(held: Vec<HeldHistory>) -> Result<Vec<Checkpoint>, Error> {
    let all = held.into_iter().flat_map(|node| node.checkpoints);
    let by_id: BTreeMap<u64, wire::Checkpoint> = all.map(|it| (it.id, it)).collect();
    by_id.into_values().map(Checkpoint::from_wire).collect()
}

#[async_trait]
impl ReadJournal for JournalWithHistory {
    async fn tail(&self, from: Position) -> Result<TailStream, Error> {
        let runs = match self.live.tail(from).await {
            Ok(runs) => runs,
            Err(error) if self.checkpoint.is_some() && is_deleted(&error) => {
                stream::iter([Err(TailError::Failed(error))]).boxed()
            }
            Err(error) => return Err(error),
        };
        let reader = Reader {
            journal: self.clone(),
            next: from,
            source: Source::Live(runs),
        };
        let runs = stream::try_unfold(reader, |mut reader| async move {
            let run = reader.next_run().await?;
            Ok::<_, TailError>(run.map(|run| (run, reader)))
        });
        Ok(runs.boxed())
    }

    async fn check_tail(&self) -> Result<CheckedTail, Error> {
        let mut tail = self.live.check_tail().await?;
        // A checkpoint begins at position 1, for which no node is asked.
        tail.start = self.holders.before(tail.start).await?.0;
        Ok(tail)
    }

    async fn describe(&self) -> Result<JournalDescription, Error> {
        let mut description = self.live.describe().await?;
        let (start, mut checkpoints) = self.holders.before(description.start).await?;
        let oldest_listed = description.checkpoints.first().map_or(0, |it| it.id.0);
        checkpoints.retain(|it| it.id.0 < oldest_listed);
        checkpoints.append(&mut description.checkpoints);
        Ok(JournalDescription {
            start,
            checkpoints,
            ..description
        })
    }

    fn read_checkpoint(&self, id: JournalId) -> Arc<dyn ReadJournal> {
        Arc::new(JournalWithHistory {
            live: self.live.read_checkpoint(id),
            checkpoint: Some(id),
            holders: self.holders.clone(),
        })
    }

    fn remember(&self, mark: BranchMark) {
        self.live.remember(mark);
    }
}

fn is_deleted(error: &Error) -> bool {
    matches!(error, Error::Refused(why) if why.reason == RefusalReason::NoSuchJournal)
}

/// One tail stream. It always begins with the live journal, and turns to the history for what that
/// no longer has.
struct Reader {
    journal: JournalWithHistory,
    next: Position,
    source: Source,
}

enum Source {
    Live(TailStream),
    /// The history, up to the live journal's start.
    Trimmed(Position),
    /// The history's copy of a deleted checkpoint, and the refusal that the live one has given.
    Deleted(RegisteredCheckpoint, Error),
}

impl Reader {
    async fn next_run(&mut self) -> Result<Option<EntryRun>, TailError> {
        let JournalWithHistory {
            live,
            checkpoint,
            holders,
        } = &self.journal;
        let next = self.next;
        let run = loop {
            let source = match &mut self.source {
                Source::Live(runs) => match (runs.next().await, *checkpoint) {
                    (None, _) => return Ok(None),
                    (Some(Ok(run)), _) => break run,
                    (Some(Err(TailError::Gap { start })), None) if start > next => {
                        Source::Trimmed(start)
                    }
                    (Some(Err(TailError::Failed(error))), Some(id)) if is_deleted(&error) => {
                        match holders.kept(id).await? {
                            Some(registered) => Source::Deleted(registered, error),
                            None => return Err(error.into()),
                        }
                    }
                    (Some(Err(error)), _) => return Err(error),
                },
                Source::Trimmed(start) if next < *start => {
                    if let Some(run) = holders.read(None, next..*start).await? {
                        break run;
                    }
                    holders.give_up_below(next.next());
                    return Err(TailError::Gap { start: *start });
                }
                Source::Trimmed(_) => Source::Live(live.tail(next).await?),
                Source::Deleted(registered, refusal) if next < registered.end => {
                    if let Some(run) = holders.read(*checkpoint, next..registered.end).await? {
                        break run;
                    }
                    holders.give_up_below(Position(registered.position.0.saturating_add(2)));
                    return Err(TailError::Failed(refusal.clone()));
                }
                // Readers expect a tail stream to wait after the last entry.
                Source::Deleted(..) => future::pending().await,
            };
            self.source = source;
        };
        self.next = run.to;
        Ok(Some(run))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(5);

    /// One node lacks the run. The other holds it, but fails during `outage`.
    async fn read_during(outage: Duration) -> Option<String> {
        let back_at = Instant::now() + outage;
        let ask = |address: String| {
            future::ready(match address.as_str() {
                "holder" if Instant::now() < back_at => Err(Error::Unavailable("reset".into())),
                "holder" => Ok(Some(())),
                _ => Ok(None),
            })
        };
        let found = from_any(vec!["holder".into(), "other".into()], PATIENCE, ask).await;
        found.unwrap().map(|(address, ())| address)
    }

    #[tokio::test(start_paused = true)]
    async fn a_passing_failure_of_its_holder_loses_no_history() {
        assert_eq!(read_during(PATIENCE / 2).await.as_deref(), Some("holder"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_dead_node_does_not_hold_a_reader_for_ever() {
        assert_eq!(read_during(2 * PATIENCE).await, None);
    }
}
