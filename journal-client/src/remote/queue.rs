//! The queue of one appender: its waiting and sent entries, each with a channel for the answer to
//! its caller. It only does bookkeeping, under one lock and without I/O. The appender's background
//! task, the *driver*, opens the append streams that carry the entries to the leader.
//!
//! The queue must never report an uncertain outcome as certain. An entry counts as *sent* from the
//! moment it is put into a message. Before that, the entry is certainly absent from the journal.
//! Afterwards, only the server can confirm its absence. So entries are put into a message as late
//! as possible: only when the connection asks for more bytes. A small message also waits until
//! fewer than [`SMALL_MESSAGES`] messages are unanswered.
//!
//! This delay also forms batches (group commit on the client's side), because all entries that are
//! waiting by then go into one message. A single caller never waits, many callers share the cost of
//! one message, and no timer is involved.
//!
//! Invariants of [`State`]: The lists `returned`, `sent` and `waiting`, read in that order, hold
//! the entries in the order of the calls. Every entry is answered exactly once. `sent_bytes` is the
//! total size of `sent`, including the overhead of each entry.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use proto::journal as wire;
use proto::{ENTRY_OVERHEAD_BYTES, JournalId, Position};
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::time::{Duration, Instant};

use crate::error::{AppendError, Refusal, RefusalReason};
use crate::journal::{AppendTicket, Entry};

/// While fewer messages than this are unanswered, the next message is sent at once, however small
/// it is.
const SMALL_MESSAGES: usize = 2;
/// A message of at least this size is sent at once, however many messages are unanswered.
const LARGE_MESSAGE_BYTES: usize = 64 << 10;

/// Debug builds recount a list only up to this many entries, so that a step under load stays cheap.
const RECOUNTED_MAX: usize = 32;

/// Who owns the entries, which decides whether rejected entries are sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AppenderKind {
    /// One caller's entries, in order. An entry is sent again only if the leader rejected it
    /// because leadership moved, and also rejected all entries after it. The first entry that fails
    /// in any other way ends the appender.
    Own,
    /// Entries of many callers, without an order among them. A rejected entry is sent again if the
    /// reason concerns the node and not the entry. An unsent entry is dropped if its caller has
    /// stopped waiting.
    Shared,
}

/// How one append stream ended.
#[derive(Debug)]
pub(super) enum AppendStreamEnd {
    /// The server ended the stream with a refusal, so all entries that are still unanswered count
    /// as rejected.
    Refused(Refusal),
    /// Any other end. Entries that were sent and not answered may be in the journal.
    Lost(String),
}

/// An answer that no correct server gives on an append stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ProtocolViolation {
    #[error("position {first} was acknowledged after position {previous}")]
    OutOfOrder { first: u64, previous: Position },
    #[error("an answer has the count {count}, but the count of unanswered entries is {sent}")]
    WrongCount { count: u64, sent: usize },
    #[error("an answer for the positions from {first} to {last}")]
    InvalidRange { first: u64, last: u64 },
    #[error("the append stream was opened twice")]
    OpenedTwice,
    #[error("an answer without an outcome")]
    NoOutcome,
}

/// Whether the appender can continue with another stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterAppendStream {
    Another,
    Nothing,
}

pub(super) struct AppendQueue {
    kind: AppenderKind,
    journal: JournalId,
    message_bytes_max: usize,
    /// One permit per byte. An entry holds its permits from being queued until it is answered.
    budget: Semaphore,
    budget_bytes: usize,
    state: Mutex<State>,
    /// Notified when the driver has something to do.
    wanted: Notify,
}

struct State {
    phase: Phase,
    /// Number of the current stream. The connection may still poll the [`AppendRequests`] of an
    /// older stream, which must not get entries.
    stream: u64,
    /// Entries that a leader rejected and that will be sent again on the next stream.
    returned: VecDeque<Pending>,
    returned_why: Option<Refusal>,
    sent: VecDeque<Pending>,
    sent_bytes: usize,
    /// For each message of the stream, oldest first, how many of its entries are unanswered.
    messages: VecDeque<usize>,
    waiting: Waiting,
    /// The number of the entry that was queued last.
    last_number: u64,
    /// The owner will append nothing more.
    closed: bool,
    /// The reason for which new entries are refused, once the appender has ended.
    ended: Option<Refusal>,
    /// Whether an entry has failed for good: it was rejected or has an unknown outcome, and the
    /// queue will not send it again. An appender of `AppenderKind::Own` must end then, because
    /// continuing would skip that entry.
    broken: bool,
    /// Whether the first entry rejected on this stream was urgent. [`applies_to_later_entry`] needs
    /// to know that.
    rejects_urgent: Option<bool>,
    last_position: Position,
    /// Wakes the connection task that polls [`AppendRequests`] for the next message.
    request_waker: Option<Waker>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// There is no stream, or the server has not opened it yet. All entries must stay in the queue.
    Idle,
    Open {
        entry_bytes_max: usize,
        inflight_bytes_max: usize,
    },
    /// No more entries are sent on this stream, but those already sent still await their answers.
    Leaving,
}

struct Pending {
    entry: Entry,
    /// The place in the order of the calls. It is 0 until the entry is queued.
    number: u64,
    /// Bytes taken from the budget, returned when the entry is answered.
    charged: usize,
    since: Instant,
    answer: oneshot::Sender<Result<Position, AppendError>>,
}

impl Pending {
    fn cost(&self) -> usize {
        cost(&self.entry)
    }
}

fn total_cost(entries: &VecDeque<Pending>) -> usize {
    entries.iter().map(Pending::cost).sum()
}

fn cost(entry: &Entry) -> usize {
    entry.payload.len()
        + entry
            .origin
            .as_ref()
            .map_or(0, |origin| origin.writer.len())
        + ENTRY_OVERHEAD_BYTES
}

impl AppendQueue {
    pub fn new(
        kind: AppenderKind,
        journal: JournalId,
        message_bytes_max: usize,
        budget_bytes: usize,
    ) -> Arc<Self> {
        let budget_bytes = budget_bytes.clamp(1, u32::MAX as usize);
        Arc::new(AppendQueue {
            kind,
            journal,
            message_bytes_max,
            budget: Semaphore::new(budget_bytes),
            budget_bytes,
            state: Mutex::new(State {
                phase: Phase::Idle,
                stream: 0,
                returned: VecDeque::new(),
                returned_why: None,
                sent: VecDeque::new(),
                sent_bytes: 0,
                messages: VecDeque::new(),
                waiting: Waiting::default(),
                last_number: 0,
                closed: false,
                ended: None,
                broken: false,
                rejects_urgent: None,
                last_position: Position::NONE,
                request_waker: None,
            }),
            wanted: Notify::new(),
        })
    }

    // ---- the callers' side -----------------------------------------------------------------

    /// Queues one entry, waiting until enough budget is free.
    pub async fn push(&self, entry: Entry) -> AppendTicket {
        let charged = self.reserve(cost(&entry)).await;
        let (answer, ticket) = AppendTicket::new();
        self.enqueue(
            [Pending {
                entry,
                number: 0,
                charged,
                since: Instant::now(),
                answer,
            }]
            .into_iter(),
        );
        ticket
    }

    /// Queues entries together and in order, waiting until enough budget is free.
    pub async fn push_all(&self, entries: Vec<Entry>) -> Vec<AppendTicket> {
        let mut reserved = self.reserve(entries.iter().map(cost).sum()).await;
        let since = Instant::now();
        let mut tickets = Vec::with_capacity(entries.len());
        let mut pending = Vec::with_capacity(entries.len());
        for entry in entries {
            let (answer, ticket) = AppendTicket::new();
            tickets.push(ticket);
            let charged = cost(&entry).min(reserved);
            reserved -= charged;
            pending.push(Pending {
                entry,
                number: 0,
                charged,
                since,
                answer,
            });
        }
        self.enqueue(pending.into_iter());
        tickets
    }

    /// Declares that nothing more will be appended. Entries already queued are still sent and
    /// answered.
    pub fn close(&self) {
        let mut state = self.state.lock();
        state.closed = true;
        let request_waker = state.request_waker.take();
        drop(state);
        self.wanted.notify_one();
        wake(request_waker);
    }

    /// Waits for `bytes` of the budget and takes them. A batch larger than the whole budget takes
    /// all of it.
    async fn reserve(&self, bytes: usize) -> usize {
        let bytes = bytes.min(self.budget_bytes);
        let permits = u32::try_from(bytes).expect("the budget fits 32 bits");
        let permit = self.budget.acquire_many(permits).await;
        permit.expect("the budget is never closed").forget();
        bytes
    }

    fn enqueue(&self, pending: impl ExactSizeIterator<Item = Pending>) {
        let mut state = self.state.lock();
        if let Some(refusal) = state.ended.clone() {
            drop(state);
            self.answer(rejected(pending, &refusal));
            return;
        }
        for mut pending in pending {
            state.last_number += 1;
            pending.number = state.last_number;
            state.waiting.push_back(pending);
        }
        let idle = state.phase == Phase::Idle;
        let request_waker = if state.is_held() {
            None
        } else {
            state.request_waker.take()
        };
        drop(state);
        if idle {
            self.wanted.notify_one();
        }
        wake(request_waker);
    }

    // ---- the stream's side -----------------------------------------------------------------

    /// Begins a stream and returns its number. The stream gets entries only after
    /// [`AppendQueue::open`].
    pub fn begin(&self) -> u64 {
        let mut state = self.state.lock();
        assert!(state.sent.is_empty(), "the last stream was not finished");
        debug_assert!(
            self.kind == AppenderKind::Shared || !state.broken,
            "another stream would skip an entry that has failed"
        );
        state.assert_invariants();
        state.phase = Phase::Idle;
        state.broken = false;
        state.rejects_urgent = None;
        state.stream += 1;
        state.stream
    }

    /// Closes the request side of the current stream, unless the server has already opened the
    /// stream.
    pub fn abandon_unopened(&self) {
        let mut state = self.state.lock();
        if state.phase != Phase::Idle {
            return;
        }
        state.stream += 1;
        let request_waker = state.request_waker.take();
        drop(state);
        wake(request_waker);
    }

    /// Records that the server accepts entries on the current stream.
    pub fn open(&self, entry_bytes_max: u64, inflight_bytes_max: u64) {
        let mut state = self.state.lock();
        debug_assert!(state.sent.is_empty(), "an entry was sent too early");
        let returned = std::mem::take(&mut state.returned);
        state.waiting.put_before(returned);
        state.returned_why = None;
        state.phase = Phase::Open {
            entry_bytes_max: usize::try_from(entry_bytes_max).unwrap_or(usize::MAX),
            inflight_bytes_max: usize::try_from(inflight_bytes_max).unwrap_or(usize::MAX),
        };
        let request_waker = state.request_waker.take();
        drop(state);
        wake(request_waker);
    }

    /// Stops sending on the current stream.
    pub fn leave(&self) {
        let mut state = self.state.lock();
        let request_waker = state.leave();
        drop(state);
        wake(request_waker);
    }

    /// The next message of stream `stream`, with all waiting entries that fit.
    pub fn poll_take(
        &self,
        stream: u64,
        cx: &mut Context<'_>,
    ) -> Poll<Option<wire::AppendRequest>> {
        let mut answers = Vec::new();
        let polled = self.state.lock().poll_take(self, stream, cx, &mut answers);
        self.answer(answers);
        polled
    }

    /// Whether the current stream has unanswered entries.
    pub fn unanswered(&self) -> bool {
        !self.state.lock().sent.is_empty()
    }

    /// Returns the number of sent entries that await an answer, and the bytes of all unanswered
    /// entries, sent or not.
    pub fn in_flight(&self) -> (usize, usize) {
        let sent = self.state.lock().sent.len();
        (
            sent,
            self.budget_bytes
                .saturating_sub(self.budget.available_permits()),
        )
    }

    /// The server reports that the oldest sent entries are in the journal.
    pub fn on_committed(&self, first: u64, last: u64) -> Result<(), ProtocolViolation> {
        let count = last.checked_sub(first).and_then(|n| n.checked_add(1));
        let mut state = self.state.lock();
        if first <= state.last_position.0 {
            return Err(ProtocolViolation::OutOfOrder {
                first,
                previous: state.last_position,
            });
        }
        let count = count.ok_or(ProtocolViolation::InvalidRange { first, last })?;
        let entries = state.answered(count)?;
        state.last_position = Position(last);
        // Entries in `returned` were rejected, but come before the ones just committed. Sending
        // them again would put them into the journal out of order. So the queue counts as broken if
        // there are any.
        state.broken |= !state.returned.is_empty();
        let request_waker = if state.waiting.is_empty() {
            None
        } else {
            state.request_waker.take()
        };
        drop(state);
        let mut bytes = 0;
        for (pending, position) in entries.into_iter().zip(first..=last) {
            bytes += pending.charged;
            // The caller may have stopped waiting.
            let _ = pending.answer.send(Ok(Position(position)));
        }
        self.budget.add_permits(bytes);
        wake(request_waker);
        Ok(())
    }

    /// The server reports that the oldest sent entries are not in the journal and never will be.
    /// The stream sends nothing more.
    pub fn rejected(&self, count: u64, why: Refusal) -> Result<(), ProtocolViolation> {
        let mut state = self.state.lock();
        let entries = if count == 0 {
            Vec::new()
        } else {
            state.answered(count)?
        };
        let answers = state.reject(self.kind, entries, why);
        let request_waker = state.leave();
        drop(state);
        self.answer(answers);
        wake(request_waker);
        Ok(())
    }

    /// The server reports that the outcome of the oldest sent entries is unknown.
    pub fn unknown(&self, count: u64, why: String) -> Result<(), ProtocolViolation> {
        let mut state = self.state.lock();
        let entries = state.answered(count)?;
        state.broken = true;
        let request_waker = state.leave();
        drop(state);
        self.answer(unknown(entries, why));
        wake(request_waker);
        Ok(())
    }

    /// Ends the current stream: answers the entries left unanswered, and returns whether the
    /// appender can continue with another stream.
    pub fn finish(&self, end: AppendStreamEnd) -> AfterAppendStream {
        let mut state = self.state.lock();
        let unanswered: Vec<Pending> = state.sent.drain(..).collect();
        state.sent_bytes = 0;
        state.messages.clear();
        let mut answers = match end {
            AppendStreamEnd::Refused(why) => state.reject(self.kind, unanswered, why),
            AppendStreamEnd::Lost(why) => {
                state.broken |= !unanswered.is_empty();
                unknown(unanswered, why)
            }
        };
        state.phase = Phase::Idle;
        state.stream += 1;
        let request_waker = state.request_waker.take();
        let next = match self.kind {
            AppenderKind::Shared => {
                let returned = std::mem::take(&mut state.returned);
                state.waiting.put_before(returned);
                AfterAppendStream::Another
            }
            AppenderKind::Own if state.broken => {
                answers.extend(state.end(stream_ended()));
                AfterAppendStream::Nothing
            }
            AppenderKind::Own => AfterAppendStream::Another,
        };
        drop(state);
        self.answer(answers);
        wake(request_waker);
        next
    }

    // ---- the driver's side -----------------------------------------------------------------

    /// Waits until there are entries that need a stream, or until the appender is closed or has
    /// ended.
    pub async fn next_driver_step(&self) -> AppendQueueDriverStep {
        loop {
            {
                let state = self.state.lock();
                if !state.waiting.is_empty() || !state.returned.is_empty() {
                    return AppendQueueDriverStep::Stream;
                }
                if state.closed || state.ended.is_some() {
                    return AppendQueueDriverStep::Nothing;
                }
            }
            self.wanted.notified().await;
        }
    }

    /// The position after the last acknowledged entry.
    pub fn acknowledged_to(&self) -> Position {
        Position(self.state.lock().last_position.0.saturating_add(1))
    }

    /// The time at which the oldest unsent entry was queued.
    pub fn oldest(&self) -> Option<Instant> {
        let state = self.state.lock();
        state
            .returned
            .front()
            .or(state.waiting.first())
            .map(|pending| pending.since)
    }

    /// Rejects entries that have waited longer than `timeout`.
    pub fn expire(&self, timeout: Duration, why: &Refusal) {
        let now = Instant::now();
        let mut state = self.state.lock();
        let mut answers = Vec::new();
        while let Some(first) = state.waiting.first() {
            if first.since + timeout > now {
                break;
            }
            let first = state.waiting.pop_front().expect("the queue is not empty");
            answers.push((first, AppendError::Rejected(why.clone())));
        }
        drop(state);
        self.answer(answers);
    }

    /// Rejects all waiting entries, but continues to accept new ones.
    pub fn refuse_waiting(&self, why: &Refusal) {
        let mut state = self.state.lock();
        let waiting = std::mem::take(&mut state.waiting);
        drop(state);
        self.answer(rejected(waiting.entries, why));
    }

    /// Ends the appender between two streams: rejects the waiting entries with `why`, and all later
    /// ones too.
    pub fn end(&self, why: Refusal) {
        let mut state = self.state.lock();
        let answers = state.end(why);
        drop(state);
        self.answer(answers);
    }

    /// Answers callers outside the lock, and returns their bytes to the budget.
    fn answer(&self, answers: Answers) {
        let mut bytes = 0;
        for (pending, error) in answers {
            bytes += pending.charged;
            // The caller may have stopped waiting.
            let _ = pending.answer.send(Err(error));
        }
        self.budget.add_permits(bytes);
    }
}

/// What the driver of a queue should do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AppendQueueDriverStep {
    Stream,
    Nothing,
}

/// Entries that were rejected or have an unknown outcome, each with the error for its caller.
type Answers = Vec<(Pending, AppendError)>;

/// Entries that were not sent yet, and their total size in bytes, including the overhead of each
/// entry.
#[derive(Default)]
struct Waiting {
    entries: VecDeque<Pending>,
    bytes: usize,
}

impl Waiting {
    fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    fn first(&self) -> Option<&Pending> {
        self.entries.front()
    }

    fn push_back(&mut self, pending: Pending) {
        self.bytes += pending.cost();
        self.entries.push_back(pending);
    }

    fn pop_front(&mut self) -> Option<Pending> {
        let first = self.entries.pop_front()?;
        self.bytes -= first.cost();
        Some(first)
    }

    fn put_before(&mut self, mut first: VecDeque<Pending>) {
        if !first.is_empty() {
            self.bytes += total_cost(&first);
            first.append(&mut self.entries);
            self.entries = first;
        }
    }
}

impl State {
    /// Checks the invariants of the module's comment, in debug builds.
    fn assert_invariants(&self) {
        debug_assert!(
            self.phase != Phase::Idle || self.sent.is_empty(),
            "entries were sent without an open stream"
        );
        debug_assert!(
            self.ended.is_none() || self.waiting.is_empty(),
            "an entry waits for an appender that has ended"
        );
        if self.sent.len() <= RECOUNTED_MAX {
            debug_assert_eq!(self.sent_bytes, total_cost(&self.sent));
            debug_assert_eq!(self.sent.len(), self.messages.iter().sum::<usize>());
        }
        if self.waiting.entries.len() <= RECOUNTED_MAX {
            debug_assert_eq!(self.waiting.bytes, total_cost(&self.waiting.entries));
        }
        debug_assert!(
            self.numbers_at_ends().is_sorted(),
            "the entries are not in the order of the calls"
        );
    }

    /// The numbers of the first and the last entry of each list.
    fn numbers_at_ends(&self) -> impl Iterator<Item = u64> {
        [&self.returned, &self.sent, &self.waiting.entries]
            .into_iter()
            .flat_map(|list| [list.front(), list.back()])
            .flatten()
            .map(|pending| pending.number)
    }

    /// Whether the waiting entries must wait for answers to earlier messages. Holding them back
    /// forms a larger message.
    fn is_held(&self) -> bool {
        self.messages.len() >= SMALL_MESSAGES && self.waiting.bytes < LARGE_MESSAGE_BYTES
    }

    fn poll_take(
        &mut self,
        queue: &AppendQueue,
        stream: u64,
        cx: &mut Context<'_>,
        answers: &mut Answers,
    ) -> Poll<Option<wire::AppendRequest>> {
        if stream != self.stream {
            return Poll::Ready(None);
        }
        let (entry_bytes_max, inflight_bytes_max) = match self.phase {
            Phase::Leaving => return Poll::Ready(None),
            Phase::Idle => (0, 0),
            Phase::Open {
                entry_bytes_max,
                inflight_bytes_max,
            } => (entry_bytes_max, inflight_bytes_max),
        };
        // A server accepts no message larger than its size limit for one entry plus the overhead of
        // that entry.
        let message_bytes_max = queue
            .message_bytes_max
            .min(entry_bytes_max.saturating_add(ENTRY_OVERHEAD_BYTES));
        let mut entries = Vec::new();
        let mut bytes = 0;
        let may_take = self.phase != Phase::Idle && !self.is_held();
        while may_take && let Some(first) = self.waiting.first() {
            if queue.kind == AppenderKind::Shared && first.answer.is_closed() {
                let first = self.waiting.pop_front().expect("the queue is not empty");
                answers.push((first, AppendError::Unknown(String::new())));
                continue;
            }
            if first.entry.payload.len() > entry_bytes_max {
                // An oversized entry must not be sent, because the server would end the stream with
                // a protocol violation, and the outcome of all other entries in flight would be
                // unknown.
                if !entries.is_empty() {
                    break;
                }
                let first = self.waiting.pop_front().expect("the queue is not empty");
                let why = too_large(first.entry.payload.len(), entry_bytes_max);
                answers.push((first, AppendError::Rejected(why)));
                if queue.kind == AppenderKind::Own {
                    self.broken = true;
                    self.phase = Phase::Leaving;
                    return Poll::Ready(None);
                }
                continue;
            }
            let cost = first.cost();
            let fits_message = entries.is_empty() || bytes + cost <= message_bytes_max;
            let fits_stream = self.sent.is_empty() || self.sent_bytes + cost <= inflight_bytes_max;
            if !fits_message || !fits_stream {
                break;
            }
            let first = self.waiting.pop_front().expect("the queue is not empty");
            entries.push(wire::Entry {
                payload: first.entry.payload.clone(),
                crc: first.entry.crc,
                urgent: first.entry.urgent,
                origin: first.entry.origin.as_ref().map(|origin| {
                    Box::new(wire::Origin {
                        time_ms: origin.time_ms,
                        writer: origin.writer.to_string(),
                    })
                }),
            });
            bytes += cost;
            self.sent_bytes += cost;
            self.sent.push_back(first);
        }
        if !entries.is_empty() {
            self.messages.push_back(entries.len());
            self.assert_invariants();
            // The id is 0 here, because `AppendRequests` has already named the journal in the
            // stream's first message.
            return Poll::Ready(Some(wire::AppendRequest {
                entries,
                ..Default::default()
            }));
        }
        if self.closed && self.phase != Phase::Idle && self.waiting.is_empty() {
            return Poll::Ready(None);
        }
        self.request_waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Removes and returns the oldest `count` sent entries.
    fn answered(&mut self, count: u64) -> Result<Vec<Pending>, ProtocolViolation> {
        let sent = self.sent.len();
        if count == 0 || count > sent as u64 {
            return Err(ProtocolViolation::WrongCount { count, sent });
        }
        let count = count as usize;
        let entries: Vec<Pending> = self.sent.drain(..count).collect();
        self.sent_bytes -= entries.iter().map(Pending::cost).sum::<usize>();
        let mut answered = count;
        while let Some(first) = self.messages.front_mut() {
            if *first > answered {
                *first -= answered;
                break;
            }
            answered -= *first;
            self.messages.pop_front();
        }
        self.assert_invariants();
        Ok(entries)
    }

    /// Moves the rejected entries that will be sent again to `returned`. Returns the errors for the
    /// other entries.
    fn reject(&mut self, kind: AppenderKind, entries: Vec<Pending>, why: Refusal) -> Answers {
        if why.reason.is_node_specific() {
            let resend = match kind {
                AppenderKind::Own => why.reason == RefusalReason::Moved,
                AppenderKind::Shared => true,
            };
            if resend {
                self.returned.extend(entries);
                self.returned_why = Some(why);
                return Vec::new();
            }
            self.broken |= !entries.is_empty();
            return rejected(entries, &why);
        }
        self.broken |= !entries.is_empty();
        let mut answers = Vec::with_capacity(entries.len());
        for pending in entries {
            let is_first = self.rejects_urgent.is_none();
            let first_is_urgent = *self.rejects_urgent.get_or_insert(pending.entry.urgent);
            if is_first || applies_to_later_entry(why.reason, first_is_urgent, pending.entry.urgent)
            {
                answers.push((pending, AppendError::Rejected(why.clone())));
            } else if kind == AppenderKind::Shared {
                self.returned.push_back(pending);
            } else {
                answers.push((pending, AppendError::Rejected(stream_ended())));
            }
        }
        answers
    }

    fn leave(&mut self) -> Option<Waker> {
        if let Phase::Open { .. } = self.phase {
            self.phase = Phase::Leaving;
        }
        self.request_waker.take()
    }

    fn end(&mut self, why: Refusal) -> Answers {
        let moved = self.returned_why.take().unwrap_or_else(|| why.clone());
        let mut answers = rejected(std::mem::take(&mut self.returned), &moved);
        answers.extend(rejected(std::mem::take(&mut self.waiting).entries, &why));
        self.ended.get_or_insert_with(stream_ended);
        answers
    }
}

/// The requests of one append stream: first the journal's id, then the waiting entries, message by
/// message.
pub(super) struct AppendRequests {
    queue: Arc<AppendQueue>,
    stream: u64,
    first: Option<wire::AppendRequest>,
}

impl AppendRequests {
    pub fn new(
        queue: Arc<AppendQueue>,
        stream: u64,
        mark: Option<wire::Mark>,
        at: Option<Position>,
    ) -> Self {
        let first = wire::AppendRequest {
            journal_id: queue.journal.0,
            entries: Vec::new(),
            mark,
            at: at.map(|at| at.0),
        };
        AppendRequests {
            queue,
            stream,
            first: Some(first),
        }
    }
}

impl futures::Stream for AppendRequests {
    type Item = wire::AppendRequest;

    fn poll_next(
        mut self: std::pin::Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Self::Item>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(first));
        }
        self.queue.poll_take(self.stream, cx)
    }
}

fn wake(request_waker: Option<Waker>) {
    if let Some(request_waker) = request_waker {
        request_waker.wake();
    }
}

fn rejected(entries: impl IntoIterator<Item = Pending>, why: &Refusal) -> Answers {
    entries
        .into_iter()
        .map(|p| (p, AppendError::Rejected(why.clone())))
        .collect()
}

fn unknown(entries: Vec<Pending>, why: String) -> Answers {
    entries
        .into_iter()
        .map(|p| (p, AppendError::Unknown(why.clone())))
        .collect()
}

/// When the server rejects an entry, it also rejects all entries that follow it, even acceptable
/// ones. Returns whether `reason`, which the server gave for the first entry, also holds for one of
/// those later entries.
fn applies_to_later_entry(reason: RefusalReason, first_is_urgent: bool, is_urgent: bool) -> bool {
    match reason {
        RefusalReason::TooLarge | RefusalReason::BadChecksum => false,
        // Space runs out for ordinary entries first, so an urgent entry may still fit after an
        // ordinary one did not.
        RefusalReason::OutOfSpace | RefusalReason::Quota => first_is_urgent || !is_urgent,
        RefusalReason::Rate => first_is_urgent == is_urgent,
        _ => true,
    }
}

fn stream_ended() -> Refusal {
    Refusal::new(
        RefusalReason::StreamEnded,
        "an earlier entry of this stream was not appended",
    )
}

fn too_large(bytes: usize, max: usize) -> Refusal {
    Refusal::new(
        RefusalReason::TooLarge,
        format!("an entry of {bytes} bytes; the limit is {max}"),
    )
}

#[cfg(test)]
mod tests;
