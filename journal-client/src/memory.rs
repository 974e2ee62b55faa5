//! A journal within a process, for tests, for simulation, and for an adapter that does not persist
//! its data.
//!
//! It fulfils the whole contract except durability: acknowledged entries last only as long as the
//! process. It has no threads, starts no tasks, and answers at once. A test may set the outcome of
//! the next entries ([`MemoryJournal::next`]). A test may also leave a position without an entry,
//! as a real journal does when its leader changes ([`MemoryJournal::change_leader`]).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use async_trait::async_trait;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use proto::{JournalId, Lineage, Position};
use tokio::sync::watch;

use crate::checkpoint::{Checkpoint, RegisteredCheckpoint};
use crate::error::{AppendError, Error, Refusal, RefusalReason, TailError};
use crate::journal::{
    AppendTicket, Appender, CheckedTail, Entry, EntryRun, Journal, JournalDescription, ReadJournal,
    TailEntry, TailStream, TrimPolicy,
};

/// Limit on the payload bytes in one run. An entry that is larger gets a run of its own.
const RUN_BYTES_MAX: usize = 1 << 20;

/// An outcome that a test sets for an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlannedOutcome {
    Rejected(RefusalReason),
    /// The caller gets `Unknown`, and the entry is in the journal.
    UnknownAndThere,
    /// The caller gets `Unknown`, and the entry is not in the journal.
    UnknownAndGone,
}

/// A journal in memory. Clones are handles to the same journal.
#[derive(Clone)]
pub struct MemoryJournal {
    shared: Arc<Shared>,
}

struct Shared {
    name: String,
    entry_bytes_max: usize,
    state: Mutex<State>,
    tail: watch::Sender<Position>,
}

struct State {
    /// Ordered by position, all within `[start, tail)`.
    entries: VecDeque<TailEntry>,
    /// For each of `entries`, the payload bytes that were appended before it.
    bytes_before: VecDeque<u64>,
    appended_bytes: u64,
    start: Position,
    tail: Position,
    term: u64,
    generation: u64,
    policy: TrimPolicy,
    planned: VecDeque<PlannedOutcome>,
    clock: Box<dyn Fn() -> u64 + Send>,
    /// As in [`JournalDescription::checkpoints`], each with the journal that holds its pieces.
    checkpoints: Vec<(Checkpoint, MemoryJournal)>,
    /// The number of checkpoints begun so far. Each checkpoint's id is derived from this number.
    last_checkpoint: u64,
    /// Why the journal accepts no more entries. Set once the journal is closed, and on a
    /// checkpoint's journal once the checkpoint is registered or deleted.
    closed: Option<Refusal>,
}

impl MemoryJournal {
    pub fn new(name: impl Into<String>) -> Self {
        Self::with_entry_bytes_max(name, 4 << 20)
    }

    pub fn with_entry_bytes_max(name: impl Into<String>, entry_bytes_max: usize) -> Self {
        let first = Position(1);
        MemoryJournal {
            shared: Arc::new(Shared {
                name: name.into(),
                entry_bytes_max,
                state: Mutex::new(State {
                    entries: VecDeque::new(),
                    bytes_before: VecDeque::new(),
                    appended_bytes: 0,
                    start: first,
                    tail: first,
                    term: 1,
                    generation: 0,
                    policy: TrimPolicy::Free,
                    planned: VecDeque::new(),
                    clock: Box::new(|| UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64),
                    checkpoints: Vec::new(),
                    last_checkpoint: 0,
                    closed: None,
                }),
                tail: watch::Sender::new(first),
            }),
        }
    }

    /// Sets the outcome of the next entry. Repeated calls set the outcomes of the entries after it,
    /// in order.
    #[doc(hidden)]
    pub fn next(&self, planned_outcome: PlannedOutcome) {
        self.shared.state.lock().planned.push_back(planned_outcome);
    }

    /// The journal that holds the pieces of a checkpoint, so that a test can set their outcomes.
    #[doc(hidden)]
    pub fn pieces(&self, id: JournalId) -> Option<MemoryJournal> {
        let state = self.shared.state.lock();
        state
            .checkpoints
            .iter()
            .find(|(checkpoint, _)| checkpoint.id == id)
            .map(|(_, journal)| journal.clone())
    }

    /// Replaces the system clock as the source of entry timestamps. `now_ms` returns milliseconds
    /// since 1970.
    pub fn set_clock(&self, now_ms: impl Fn() -> u64 + Send + 'static) {
        self.shared.state.lock().clock = Box::new(now_ms);
    }

    /// Sets the policy that the journal describes. It does not restrict [`Journal::trim`].
    pub fn set_policy(&self, policy: TrimPolicy) {
        self.shared.state.lock().policy = policy;
    }

    /// Raises the generation, as if the journal had been restored.
    pub fn restore(&self) {
        self.shared.state.lock().generation += 1;
    }

    /// Makes the journal begin at `first`, as if everything below had been trimmed. The journal
    /// must be empty.
    pub fn begin_at(&self, first: Position) {
        let mut state = self.shared.state.lock();
        debug_assert!(state.entries.is_empty(), "the journal must be empty");
        state.start = first;
        state.tail = first;
        self.shared.tail.send_replace(first);
    }

    /// Ends the journal, as the publication of a replacement does.
    pub fn close(&self) {
        self.refuse(Refusal::new(RefusalReason::Closed, "the journal is closed"));
    }

    fn open_appender(&self, at: Option<Position>) -> Result<Box<dyn Appender>, Error> {
        self.shared.state.lock().check_open()?;
        Ok(Box::new(MemoryAppender {
            shared: self.shared.clone(),
            ended: Mutex::new(false),
            at: Mutex::new(at),
        }))
    }

    fn refuse(&self, why: Refusal) {
        self.shared.state.lock().closed = Some(why);
        // Wake the readers, because they must fail if the journal was deleted or closed.
        self.shared.tail.send_modify(|_| {});
    }

    /// Begins a new term as a new leader does: with a position that holds no entry.
    pub fn change_leader(&self) {
        let mut state = self.shared.state.lock();
        state.term += 1;
        state.tail = state.tail.next();
        self.shared.tail.send_replace(state.tail);
    }
}

impl Shared {
    /// Appends entries in order. Once an entry is rejected, all later entries are rejected too.
    /// `at` is the condition of [`Journal::appender_at`].
    fn append(
        &self,
        entries: Vec<Entry>,
        mut at: Option<Position>,
    ) -> Vec<Result<Position, AppendError>> {
        let mut state = self.state.lock();
        let before = state.tail;
        let mut ended = false;
        let outcomes = entries
            .into_iter()
            .map(|entry| {
                if ended {
                    return Err(AppendError::Rejected(stream_ended()));
                }
                let outcome = self.append_one(&mut state, entry, at.take());
                ended = matches!(outcome, Err(AppendError::Rejected(_)));
                outcome
            })
            .collect();
        if state.tail != before {
            self.tail.send_replace(state.tail);
        }
        outcomes
    }

    fn append_one(
        &self,
        state: &mut State,
        entry: Entry,
        at: Option<Position>,
    ) -> Result<Position, AppendError> {
        let rejected =
            |reason, message: String| Err(AppendError::Rejected(Refusal::new(reason, message)));
        let unknown = || Err(AppendError::Unknown("set by the test".into()));
        if let Some(why) = &state.closed {
            return Err(AppendError::Rejected(why.clone()));
        }
        if let Some(at) = at {
            if at > state.tail {
                return rejected(
                    RefusalReason::Invalid,
                    format!("{at} is above the tail, {}", state.tail),
                );
            }
            if at < state.start || state.entries.back().is_some_and(|last| last.position >= at) {
                return rejected(
                    RefusalReason::Conflict,
                    format!("the journal has changed: read from {at}, then try again"),
                );
            }
        }
        let bytes = entry.payload.len();
        let max = self.entry_bytes_max;
        if bytes > max {
            return rejected(
                RefusalReason::TooLarge,
                format!("{bytes} bytes, and {max} are allowed"),
            );
        }
        if crc32fast::hash(&entry.payload) != entry.crc {
            return rejected(
                RefusalReason::BadChecksum,
                "the payload does not match its checksum".into(),
            );
        }
        match state.planned.pop_front() {
            Some(PlannedOutcome::Rejected(reason)) => rejected(reason, "set by the test".into()),
            Some(PlannedOutcome::UnknownAndGone) => unknown(),
            Some(PlannedOutcome::UnknownAndThere) => {
                state.push(entry);
                unknown()
            }
            None => Ok(state.push(entry)),
        }
    }

    /// The next run from `from` on, if anything is readable there.
    fn run(&self, from: Position) -> Result<Option<EntryRun>, TailError> {
        let state = self.state.lock();
        if let Some(why) = state
            .closed
            .as_ref()
            .filter(|why| why.reason == RefusalReason::NoSuchJournal)
        {
            return Err(Error::Refused(why.clone()).into());
        }
        if from < state.start {
            return Err(TailError::Gap { start: state.start });
        }
        if from >= state.tail {
            state.check_open()?;
            return Ok(None);
        }
        let first = state.entries.partition_point(|entry| entry.position < from);
        let mut entries: Vec<TailEntry> = Vec::new();
        let mut bytes = 0;
        let mut to = state.tail;
        for entry in state.entries.range(first..) {
            if !entries.is_empty() && bytes + entry.payload.len() > RUN_BYTES_MAX {
                to = entry.position;
                break;
            }
            bytes += entry.payload.len();
            entries.push(entry.clone());
        }
        Ok(Some(EntryRun {
            from,
            to,
            entries,
            watermark: state.tail,
            term: state.term,
            mark: None,
        }))
    }
}

impl State {
    fn check_open(&self) -> Result<(), Error> {
        match &self.closed {
            Some(why) if why.reason == RefusalReason::Closed => Err(why.clone().into()),
            _ => Ok(()),
        }
    }

    /// The payload bytes of the entries from this position on.
    fn bytes_from(&self, position: Position) -> u64 {
        let first = self.entries.partition_point(|it| it.position < position);
        let before = self.bytes_before.get(first);
        before.map_or(0, |before| self.appended_bytes - before)
    }

    fn described(&self, checkpoint: &Checkpoint) -> Checkpoint {
        let registered = checkpoint.registered.map(|it| RegisteredCheckpoint {
            tail_bytes: self.bytes_from(it.position.next()),
            ..it
        });
        Checkpoint {
            registered,
            ..checkpoint.clone()
        }
    }

    fn trim(&mut self, before: Position) {
        self.start = self.start.max(before);
        let trimmed = self
            .entries
            .partition_point(|entry| entry.position < self.start);
        self.entries.drain(..trimmed);
        self.bytes_before.drain(..trimmed);
    }

    fn push(&mut self, entry: Entry) -> Position {
        let position = self.tail;
        let (time_ms, writer) = entry.origin.map_or_else(
            || ((self.clock)(), Arc::default()),
            |it| (it.time_ms, it.writer),
        );
        self.bytes_before.push_back(self.appended_bytes);
        self.appended_bytes += entry.payload.len() as u64;
        self.entries.push_back(TailEntry {
            position,
            payload: entry.payload,
            crc: entry.crc,
            time_ms,
            writer,
        });
        self.tail = position.next();
        position
    }
}

#[async_trait]
impl ReadJournal for MemoryJournal {
    async fn tail(&self, from: Position) -> Result<TailStream, Error> {
        let shared = self.shared.clone();
        let reader = Some((shared.tail.subscribe(), shared, from));
        let runs = stream::unfold(reader, |reader| async move {
            let (mut tail, shared, from) = reader?;
            loop {
                match shared.run(from) {
                    Err(error) => return Some((Err(error), None)),
                    Ok(Some(run)) => {
                        let next = run.to;
                        return Some((Ok(run), Some((tail, shared, next))));
                    }
                    Ok(None) => tail
                        .changed()
                        .await
                        .expect("`shared` keeps the sender alive"),
                }
            }
        });
        Ok(runs.boxed())
    }

    async fn check_tail(&self) -> Result<CheckedTail, Error> {
        let state = self.shared.state.lock();
        state.check_open()?;
        Ok(CheckedTail {
            start: state.start,
            tail: state.tail,
            term: state.term,
        })
    }

    async fn describe(&self) -> Result<JournalDescription, Error> {
        let state = self.shared.state.lock();
        Ok(JournalDescription {
            id: JournalId(1),
            name: self.shared.name.clone(),
            policy: state.policy,
            // Derived from the name instead of random, so journals with different names have
            // different lineages.
            lineage: Lineage(crc32fast::hash(self.shared.name.as_bytes()).into()),
            generation: state.generation,
            replaces: Vec::new(),
            filled_from: None,
            closed: state.check_open().is_err(),
            start: state.start,
            tail: state.tail,
            term: state.term,
            leader: None,
            cluster_id: "memory".into(),
            nodes: Vec::new(),
            entry_bytes_max: self.shared.entry_bytes_max as u64,
            disk_bytes: state.bytes_from(state.start),
            checkpoints: state
                .checkpoints
                .iter()
                .map(|(checkpoint, _)| state.described(checkpoint))
                .collect(),
        })
    }

    fn read_checkpoint(&self, id: JournalId) -> Arc<dyn ReadJournal> {
        self.checkpoint(id)
    }
}

#[async_trait]
impl Journal for MemoryJournal {
    async fn append(&self, entry: Entry) -> Result<Position, AppendError> {
        self.shared
            .append(vec![entry], None)
            .pop()
            .expect("one outcome for one entry")
    }

    async fn appender(&self) -> Result<Box<dyn Appender>, Error> {
        self.open_appender(None)
    }

    async fn appender_at(&self, at: Position) -> Result<Box<dyn Appender>, Error> {
        self.open_appender(Some(at.max(Position(1))))
    }

    async fn trim(&self, before: Position) -> Result<Position, Error> {
        let mut state = self.shared.state.lock();
        state.check_open()?;
        if before > state.tail {
            let message = format!("{before} is above the tail, {}", state.tail);
            return Err(Error::Refused(Refusal::new(
                RefusalReason::Invalid,
                message,
            )));
        }
        state.trim(before);
        Ok(state.start)
    }

    async fn begin_checkpoint(
        &self,
        replaces: Option<JournalId>,
        bytes_max: u64,
    ) -> Result<JournalId, Error> {
        let mut state = self.shared.state.lock();
        state.check_open()?;
        let unfinished = state
            .checkpoints
            .pop_if(|(checkpoint, _)| checkpoint.registered.is_none());
        let under_way = unfinished.as_ref().map(|(checkpoint, _)| checkpoint.id);
        if under_way != replaces {
            state.checkpoints.extend(unfinished);
            return Err(Error::Refused(Refusal::new(
                RefusalReason::ChangeUnderWay,
                "another checkpoint is being written",
            )));
        }
        if let Some((checkpoint, journal)) = unfinished {
            journal.refuse(no_such_checkpoint(checkpoint.id));
        }
        // Checkpoint ids begin above 1000, whereas a memory journal's own id is 1, so that a test
        // notices if code mixes them up.
        state.last_checkpoint += 1;
        let id = JournalId(1000 + state.last_checkpoint);
        let journal = MemoryJournal::with_entry_bytes_max(
            format!("checkpoint {id}"),
            self.shared.entry_bytes_max,
        );
        let begun_ms = (state.clock)();
        state.checkpoints.push((
            Checkpoint {
                id,
                bytes_max,
                begun_ms,
                registered: None,
            },
            journal,
        ));
        Ok(id)
    }

    async fn finish_checkpoint(
        &self,
        id: JournalId,
        checkpoint: RegisteredCheckpoint,
    ) -> Result<(), Error> {
        let mut state = self.shared.state.lock();
        let registered_ms = (state.clock)();
        let newest = state
            .checkpoints
            .iter()
            .filter_map(|(it, _)| it.registered)
            .map(|it| it.position)
            .max();
        let tail = state.tail;
        let Some((record, journal)) = state.checkpoints.iter_mut().find(|(it, _)| it.id == id)
        else {
            return Err(no_such_checkpoint(id).into());
        };
        if record.registered.is_some() {
            return Ok(());
        }
        if Some(checkpoint.position) <= newest || checkpoint.position >= tail {
            let why =
                "a checkpoint must cover more than the last one, and no more than the journal";
            return Err(Refusal::new(RefusalReason::Invalid, why).into());
        }
        record.registered = Some(RegisteredCheckpoint {
            registered_ms,
            tail_bytes: 0,
            ..checkpoint
        });
        journal.refuse(Refusal::new(
            RefusalReason::Invalid,
            "the checkpoint is registered, and takes no more entries",
        ));
        if state.checkpoints.len() > 2 {
            let (oldest, journal) = state.checkpoints.remove(0);
            journal.refuse(no_such_checkpoint(oldest.id));
        }
        if let [
            (
                Checkpoint {
                    registered: Some(older),
                    ..
                },
                _,
            ),
            _,
        ] = state.checkpoints[..]
        {
            state.trim(older.position);
        }
        Ok(())
    }

    fn checkpoint(&self, id: JournalId) -> Arc<dyn Journal> {
        match self.pieces(id) {
            Some(journal) => Arc::new(journal),
            None => {
                let journal = MemoryJournal::new(format!("checkpoint {id}"));
                journal.refuse(no_such_checkpoint(id));
                Arc::new(journal)
            }
        }
    }
}

fn no_such_checkpoint(id: JournalId) -> Refusal {
    Refusal::new(
        RefusalReason::NoSuchJournal,
        format!("there is no checkpoint {id}"),
    )
}

struct MemoryAppender {
    shared: Arc<Shared>,
    /// Whether an entry failed or has an unknown outcome, which ends the appender.
    ended: Mutex<bool>,
    /// The condition of the next entry, if the appender is conditional.
    at: Mutex<Option<Position>>,
}

#[async_trait]
impl Appender for MemoryAppender {
    async fn append(&self, entries: Vec<Entry>) -> Vec<AppendTicket> {
        let mut ended = self.ended.lock();
        let mut at = self.at.lock();
        let outcomes = if *ended {
            entries
                .iter()
                .map(|_| Err(AppendError::Rejected(stream_ended())))
                .collect()
        } else {
            self.shared.append(entries, *at)
        };
        if let (Some(at), Some(Ok(last))) = (at.as_mut(), outcomes.last()) {
            *at = last.next();
        }
        *ended |= outcomes.iter().any(Result::is_err);
        outcomes
            .into_iter()
            .map(|outcome| {
                let (answer, ticket) = AppendTicket::new();
                let _ = answer.send(outcome);
                ticket
            })
            .collect()
    }

    fn term(&self) -> u64 {
        self.shared.state.lock().term
    }
}

fn stream_ended() -> Refusal {
    Refusal::new(
        RefusalReason::StreamEnded,
        "an earlier entry of this stream was not appended",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::conformance;

    #[tokio::test]
    async fn the_memory_journal_passes_the_suite() {
        let count = conformance::run_all(|| async {
            Arc::new(MemoryJournal::new("memory")) as Arc<dyn Journal>
        })
        .await;
        println!("{count} clauses");
        let journal = MemoryJournal::new("closed");
        conformance::a_closed_journal_has_ended(Arc::new(journal.clone()), async {
            journal.close()
        })
        .await;
    }

    #[tokio::test]
    async fn a_waiting_reader_of_a_replaced_checkpoint_fails() {
        use futures::FutureExt;

        let journal = MemoryJournal::new("memory");
        let first = journal.begin_checkpoint(None, 100).await.unwrap();
        let mut pieces = journal.checkpoint(first).tail(Position(1)).await.unwrap();
        assert!(pieces.next().now_or_never().is_none());
        journal.begin_checkpoint(Some(first), 100).await.unwrap();
        assert!(matches!(pieces.next().now_or_never(), Some(Some(Err(_)))));
    }

    async fn everything(journal: &MemoryJournal) -> Vec<Vec<u8>> {
        let start = journal.check_tail().await.unwrap().start;
        let run = journal.shared.run(start);
        run.unwrap().map_or(vec![], |run| {
            run.entries.iter().map(|e| e.payload.to_vec()).collect()
        })
    }

    #[tokio::test]
    async fn a_test_can_set_outcomes() {
        let journal = MemoryJournal::new("fates");
        journal.next(PlannedOutcome::Rejected(RefusalReason::OutOfSpace));
        journal.next(PlannedOutcome::UnknownAndGone);
        journal.next(PlannedOutcome::UnknownAndThere);
        let refused = journal.append(Entry::new("a")).await.unwrap_err();
        assert!(
            matches!(refused, AppendError::Rejected(r) if r.reason == RefusalReason::OutOfSpace)
        );
        for payload in ["b", "c"] {
            let unknown = journal.append(Entry::new(payload)).await.unwrap_err();
            assert!(matches!(unknown, AppendError::Unknown(_)));
        }
        journal.append(Entry::new("d")).await.unwrap();
        assert_eq!(everything(&journal).await, [b"c", b"d"]);
    }

    #[tokio::test]
    async fn an_appender_ends_with_the_first_failed_entry() {
        let journal = MemoryJournal::new("ends");
        let appender = journal.appender().await.unwrap();
        journal.next(PlannedOutcome::UnknownAndThere);
        let mut outcomes = Vec::new();
        for ticket in appender.append(vec![Entry::new("a")]).await {
            outcomes.push(ticket.await);
        }
        assert!(matches!(outcomes[0], Err(AppendError::Unknown(_))));
        let late = appender
            .append(vec![Entry::new("b")])
            .await
            .pop()
            .unwrap()
            .await;
        assert!(
            matches!(late, Err(AppendError::Rejected(r)) if r.reason == RefusalReason::StreamEnded)
        );
        assert_eq!(everything(&journal).await, [b"a"]);
    }

    #[tokio::test]
    async fn an_entry_has_the_time_of_its_append() {
        let journal = MemoryJournal::new("times");
        for now in [7, 5] {
            journal.set_clock(move || now);
            journal.append(Entry::new("a")).await.unwrap();
        }
        let run = journal.shared.run(Position(1)).unwrap().unwrap();
        assert_eq!(
            run.entries
                .iter()
                .map(|entry| entry.time_ms)
                .collect::<Vec<_>>(),
            [7, 5]
        );
    }

    #[tokio::test]
    async fn a_new_leader_skips_a_position() {
        let journal = MemoryJournal::new("terms");
        let appender = journal.appender().await.unwrap();
        let first = journal.append(Entry::new("a")).await.unwrap();
        journal.change_leader();
        let second = journal.append(Entry::new("b")).await.unwrap();
        assert_eq!(second.0, first.0 + 2);
        assert_eq!(appender.term(), 2);
        let run = journal
            .tail(first)
            .await
            .unwrap()
            .next()
            .await
            .unwrap()
            .unwrap();
        assert_eq!(
            (run.from, run.to, run.entries.len()),
            (first, second.next(), 2)
        );
    }
}
