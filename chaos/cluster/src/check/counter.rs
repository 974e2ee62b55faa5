//! A race of conditional appends. Eight writers increment a counter: each reads the journal, and
//! appends the next value on the condition that no entry has followed. An ordinary appender
//! disturbs them now and then.
//!
//! The values in the journal must rise by exactly one, and no entry may lie between an increment
//! and its condition.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::StreamExt;
use journal_client::{AppendError, Entry, Journal, RefusalReason, TailError, TailStream};
use parking_lot::Mutex;
use proto::Position;
use tokio::task::JoinSet;
use tokio::time::{Duration, Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::check::history::{Append, EntryId, History};
use crate::check::traffic::{Load, Traffic, outcome_of};

const WRITERS: u32 = 8;
/// The appender id of the first writer. Other entries of the journal have ids outside the writers'
/// range.
const FIRST_WRITER: u32 = 800_000;
/// A writer trims after each value that is a multiple of this, so that slow writers find their
/// position trimmed.
const TRIM_EVERY: u64 = 16;
/// The pause of the ordinary appender. It lasts many round trips, because otherwise no increment
/// could succeed.
const ORDINARY_PAUSE: Duration = Duration::from_millis(400);
/// How long the writers may take to stop, and the last read to end.
const END_TIMEOUT: Duration = Duration::from_secs(60);

/// A running race. Only the race may trim its journal.
pub struct Counter {
    journal: Arc<dyn Journal>,
    record: Arc<Mutex<Record>>,
    stop: CancellationToken,
    writers: JoinSet<()>,
    ordinary: Traffic,
}

#[derive(Default)]
struct Record {
    history: History,
    /// The condition of each increment that was sent.
    conditions: BTreeMap<EntryId, Position>,
    /// Every entry that a writer has read. No entry is missing, because a writer trims only what it
    /// has read.
    entries: BTreeMap<Position, Bytes>,
    acknowledged: u64,
    conflicts: u64,
    resent: u64,
    /// Why a node took a writer's position for a mistake, although the writer had it from the
    /// journal.
    invalid: Option<String>,
}

/// What has happened in a race without a violation.
pub struct Race {
    pub history: History,
    /// The whole journal, including its trimmed entries.
    pub entries: Vec<(Position, Bytes)>,
    pub value: u64,
    pub conflicts: u64,
    /// Number of increments that were sent again, without a read, after an unknown outcome.
    pub resent: u64,
}

impl Counter {
    /// Spreads the writers over `journals`, which are clients of one journal. A writer pauses for
    /// `think_time` before each read.
    pub fn start(journals: &[Arc<dyn Journal>], think_time: Duration) -> Counter {
        let record = Arc::<Mutex<Record>>::default();
        let stop = CancellationToken::new();
        let mut writers = JoinSet::new();
        for (id, journal) in (FIRST_WRITER..FIRST_WRITER + WRITERS).zip(journals.iter().cycle()) {
            writers.spawn(
                Writer::new(id, journal.clone(), record.clone()).run(think_time, stop.clone()),
            );
        }
        let load = Load {
            appenders: 1,
            think_time: ORDINARY_PAUSE,
            streamers: 0,
            tail_checks: false,
            ..Load::default()
        };
        let ordinary = Traffic::start(journals[0].clone(), load, FIRST_WRITER + WRITERS);
        Counter {
            journal: journals[0].clone(),
            record,
            stop,
            writers,
            ordinary,
        }
    }

    /// Number of acknowledged increments so far.
    pub fn acknowledged(&self) -> u64 {
        self.record.lock().acknowledged
    }

    /// Stops the writers, and checks the counter. The journal must be available.
    pub async fn end(self) -> anyhow::Result<Race> {
        self.stop.cancel();
        let stopped = futures::future::join(self.writers.join_all(), self.ordinary.stop());
        let (_, ordinary) = timeout(END_TIMEOUT, stopped)
            .await
            .context("an append got no answer")?;
        let mut reader = Writer::new(0, self.journal, self.record.clone());
        let read = async {
            while reader.read().await.is_none() {
                sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(END_TIMEOUT, read)
            .await
            .context("the counter cannot be read")?;

        let Record {
            mut history,
            conditions,
            entries,
            conflicts,
            resent,
            invalid,
            ..
        } = std::mem::take(&mut *self.record.lock());
        ensure!(
            invalid.is_none(),
            "a valid condition was refused: {invalid:?}"
        );
        history.appends.extend(ordinary.appends);
        let mut value = 0;
        let mut previous = Position::NONE;
        for (position, payload) in &entries {
            if let Some((id, next)) = increment_of(payload) {
                ensure!(
                    next == value + 1,
                    "the counter goes from {value} to {next} at position {position}"
                );
                let at = *conditions
                    .get(&id)
                    .with_context(|| format!("no writer has sent {id:?}"))?;
                ensure!(
                    previous < at,
                    "the entry at {position} has the condition {at}, but follows one at {previous}"
                );
                value = next;
            }
            previous = *position;
        }
        Ok(Race {
            history,
            entries: entries.into_iter().collect(),
            value,
            conflicts,
            resent,
        })
    }
}

/// The id and the value of an increment. The id's number holds the value above the number of the
/// writer's attempt.
fn increment_of(payload: &[u8]) -> Option<(EntryId, u64)> {
    let id = EntryId::of(payload)
        .filter(|id| (FIRST_WRITER..FIRST_WRITER + WRITERS).contains(&id.appender))?;
    Some((id, id.number >> 32))
}

struct Writer {
    id: u32,
    journal: Arc<dyn Journal>,
    record: Arc<Mutex<Record>>,
    runs: Option<TailStream>,
    /// The writer has read up to this position, where the counter has `value`.
    read_to: Position,
    value: u64,
    attempts: u64,
}

impl Writer {
    fn new(id: u32, journal: Arc<dyn Journal>, record: Arc<Mutex<Record>>) -> Writer {
        Writer {
            id,
            journal,
            record,
            runs: None,
            read_to: Position(1),
            value: 0,
            attempts: 0,
        }
    }

    async fn run(mut self, think_time: Duration, stop: CancellationToken) {
        while !stop.is_cancelled() {
            sleep(think_time).await;
            if stop
                .run_until_cancelled(self.read())
                .await
                .flatten()
                .is_some()
            {
                self.increment(&stop).await;
            }
        }
    }

    /// Reads up to the linearizable tail. Returns `None` if that has failed.
    async fn read(&mut self) -> Option<()> {
        let tail = self.journal.check_tail().await.ok()?.tail;
        while self.read_to < tail {
            let mut runs = match self.runs.take() {
                Some(runs) => runs,
                None => self.journal.tail(self.read_to).await.ok()?,
            };
            match runs.next().await? {
                Ok(run) => {
                    for entry in run.entries {
                        self.value =
                            increment_of(&entry.payload).map_or(self.value, |(_, value)| value);
                        self.record
                            .lock()
                            .entries
                            .insert(entry.position, entry.payload);
                    }
                    (self.read_to, self.runs) = (run.to, Some(runs));
                }
                // A trim keeps an increment, so the next read finds the value.
                Err(TailError::Gap { start }) => {
                    self.read_to = start;
                    return None;
                }
                Err(_) => return None,
            }
        }
        Some(())
    }

    /// Increments up to three times, without reading in between. After an unknown outcome, sends
    /// the same value again under the same condition, so that the counter shows it if both attempts
    /// are appended.
    async fn increment(&mut self, stop: &CancellationToken) {
        let mut at = self.read_to;
        let mut value = self.value + 1;
        let mut appender = None;
        while value <= self.value + 1 + u64::from(self.id % 3) && !stop.is_cancelled() {
            if appender.is_none() {
                appender = self.journal.appender_at(at).await.ok();
            }
            let Some(stream) = &appender else { return };
            self.attempts += 1;
            let id = EntryId {
                appender: self.id,
                number: (value << 32) | self.attempts,
            };
            let called = Instant::now();
            self.record.lock().conditions.insert(id, at);
            let answer = stream
                .append(vec![Entry::new(id.payload(40))])
                .await
                .remove(0)
                .await;
            let append = Append {
                id,
                called,
                answered: Instant::now(),
                outcome: outcome_of(answer.clone()),
            };
            self.record.lock().history.appends.push(append);
            match answer {
                Ok(position) => {
                    self.record.lock().acknowledged += 1;
                    if value.is_multiple_of(TRIM_EVERY) && at == self.read_to {
                        drop(self.journal.trim(position).await);
                    }
                    (at, value) = (position.next(), value + 1);
                }
                Err(AppendError::Unknown(_)) => {
                    self.record.lock().resent += 1;
                    appender = None;
                }
                Err(AppendError::Rejected(why)) => {
                    match why.reason {
                        RefusalReason::Conflict => self.record.lock().conflicts += 1,
                        RefusalReason::Invalid => self.record.lock().invalid = Some(why.message),
                        _ => {}
                    }
                    return;
                }
            }
        }
    }
}
