//! Appenders that run until they are stopped, and record their answers.

use std::sync::Arc;

use anyhow::Context;
use bytes::Bytes;
use futures::{FutureExt, StreamExt};
use journal_client::{AppendError, Entry, Journal, TailEntry};
use proto::Position;
use tokio::task::JoinSet;
use tokio::time::{Duration, Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::check::history::{Append, EntryId, History, Outcome, TailCheck};

/// The parameters of the traffic.
#[derive(Debug, Clone)]
pub struct Load {
    /// Number of appenders that wait for each answer and then pause for `think_time`.
    pub appenders: u32,
    pub think_time: Duration,
    /// Number of appenders that each have their own stream and keep `in_flight` entries in flight.
    pub streamers: u32,
    pub in_flight: usize,
    pub entry_bytes: usize,
    /// Whether a task also reads the linearizable tail, pausing for `think_time` between reads.
    pub tail_checks: bool,
}

impl Default for Load {
    fn default() -> Self {
        Load {
            appenders: 8,
            think_time: Duration::from_millis(2),
            streamers: 2,
            in_flight: 8,
            entry_bytes: 256,
            tail_checks: true,
        }
    }
}

/// Running appenders.
pub struct Traffic {
    stop: CancellationToken,
    workers: JoinSet<History>,
}

impl Traffic {
    /// Starts the appenders, with ids that count up from `first`. Give each `Traffic` on a journal
    /// its own range of ids, so that no two entries get the same `EntryId`.
    pub fn start(journal: Arc<dyn Journal>, load: Load, first: u32) -> Traffic {
        let stop = CancellationToken::new();
        let mut workers = JoinSet::new();
        for appender in first..first + load.appenders {
            workers.spawn(append(
                journal.clone(),
                load.clone(),
                appender,
                stop.clone(),
            ));
        }
        for appender in first + load.appenders..first + load.appenders + load.streamers {
            workers.spawn(stream(
                journal.clone(),
                load.clone(),
                appender,
                stop.clone(),
            ));
        }
        if load.tail_checks {
            workers.spawn(check_tails(
                journal.clone(),
                load.think_time.max(Duration::from_millis(5)),
                stop.clone(),
            ));
        }
        Traffic { stop, workers }
    }

    /// Stops the appenders once their entries in flight are answered, and returns the history.
    pub async fn stop(mut self) -> History {
        self.stop.cancel();
        let mut history = History::default();
        while let Some(worker) = self.workers.join_next().await {
            let one = worker.expect("workers do not panic, and are not aborted");
            history.appends.extend(one.appends);
            history.tail_checks.extend(one.tail_checks);
        }
        history
    }
}

/// Reads the whole journal, from its start to its linearizable tail.
pub async fn read_all(journal: &dyn Journal) -> anyhow::Result<Vec<(Position, Bytes)>> {
    let bounds = journal
        .check_tail()
        .await
        .context("cannot read the journal's tail")?;
    read_to(journal.tail(bounds.start).await?, bounds.tail).await
}

/// Reads all entries of a tail stream below `tail`.
pub async fn read_to(
    mut stream: journal_client::TailStream,
    tail: Position,
) -> anyhow::Result<Vec<(Position, Bytes)>> {
    let mut entries = Vec::new();
    loop {
        let run = timeout(Duration::from_secs(20), stream.next()).await;
        let run = run
            .context("the tail stream stalled")?
            .context("the tail stream ended")??;
        let below = |entry: &TailEntry| entry.position < tail;
        entries.extend(
            run.entries
                .into_iter()
                .filter(below)
                .map(|entry| (entry.position, entry.payload)),
        );
        if run.to >= tail {
            return Ok(entries);
        }
    }
}

async fn append(
    journal: Arc<dyn Journal>,
    load: Load,
    appender: u32,
    stop: CancellationToken,
) -> History {
    let mut history = History::default();
    let mut number = 0;
    while !stop.is_cancelled() {
        let id = EntryId { appender, number };
        number += 1;
        let called = Instant::now();
        let outcome = outcome_of(
            journal
                .append(Entry::new(id.payload(load.entry_bytes)))
                .await,
        );
        history.appends.push(Append {
            id,
            called,
            answered: Instant::now(),
            outcome,
        });
        sleep(load.think_time).await;
    }
    history
}

/// Appends batches of `in_flight` entries on a stream, one batch at a time. When the stream fails,
/// records its entries in flight as rejected or unknown, and opens a new stream. No entry is sent
/// twice.
async fn stream(
    journal: Arc<dyn Journal>,
    load: Load,
    appender: u32,
    stop: CancellationToken,
) -> History {
    let mut history = History::default();
    let mut number = 0;
    'streams: while !stop.is_cancelled() {
        let Ok(stream) = journal.appender().await else {
            sleep(Duration::from_millis(20)).await;
            continue;
        };
        while !stop.is_cancelled() {
            let called = Instant::now();
            let ids: Vec<EntryId> = (number..number + load.in_flight as u64)
                .map(|number| EntryId { appender, number })
                .collect();
            number += load.in_flight as u64;
            let entries = ids
                .iter()
                .map(|id| Entry::new(id.payload(load.entry_bytes)))
                .collect();
            let tickets = stream.append(entries).await;
            let answered = futures::future::join_all(
                tickets
                    .into_iter()
                    .map(|ticket| ticket.map(|answer| (answer, Instant::now()))),
            );
            let mut stream_failed = false;
            for (id, (answer, answered)) in ids.into_iter().zip(answered.await) {
                stream_failed |= answer.is_err();
                history.appends.push(Append {
                    id,
                    called,
                    answered,
                    outcome: outcome_of(answer),
                });
            }
            if stream_failed {
                sleep(Duration::from_millis(10)).await;
                continue 'streams;
            }
            sleep(load.think_time).await;
        }
    }
    history
}

async fn check_tails(
    journal: Arc<dyn Journal>,
    think_time: Duration,
    stop: CancellationToken,
) -> History {
    let mut history = History::default();
    while !stop.is_cancelled() {
        let called = Instant::now();
        if let Ok(tail) = journal.check_tail().await {
            history.tail_checks.push(TailCheck {
                called,
                answered: Instant::now(),
                tail: tail.tail,
            });
        }
        sleep(think_time).await;
    }
    history
}

/// The recorded outcome of an answer.
pub fn outcome_of(answer: Result<Position, AppendError>) -> Outcome {
    match answer {
        Ok(position) => Outcome::Committed(position),
        Err(AppendError::Rejected(refusal)) => Outcome::Rejected(refusal.message),
        Err(AppendError::Unknown(why)) => Outcome::Unknown(why),
    }
}
