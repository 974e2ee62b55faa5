//! Linearizable reads (ReadIndex): this adapter asks the journal for its tail, and answers a read
//! once it has applied everything up to that tail. One such request confirms all the reads that
//! wait.
//!
//! The journal's answer counts only for reads that arrived before the request was sent. Correctness
//! depends on no clock, because the journal's leader has a quorum confirm its leadership for every
//! request.
//!
//! If commands wait to be sent, a read needs no request: it waits until this adapter's next entry
//! is applied ([`Proposer::confirm_read`]). That entry is first sent after the read arrived, so it
//! follows every write that was acknowledged before the read. If the entry is not applied within 50
//! ms, the read falls back to a request.
//!
//! A request may wait for the nodes' disks. Meanwhile this adapter asks whether the journal still
//! has a leader, so that slow disks end no watch. That answer confirms no read.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use journal_client::{Error, Journal, assert_promise};
use parking_lot::Mutex;
use proto::Position;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::end::AdapterEndReason;
use crate::metrics::AdapterMetrics;
use crate::proposal::Proposer;
use crate::record::JournalForked;

/// Interval at which an idle adapter asks for the tail, to find out whether it is stale.
const IDLE_EVERY: Duration = Duration::from_secs(1);
/// Pause after a request that failed.
const RETRY: Duration = Duration::from_millis(50);
/// If two answers of the journal are further apart than this, the time between them counts as an
/// outage. The lag ([`ReadConfirmer::behind_for`]) then starts again from zero.
const OUTAGE: Duration = Duration::from_secs(3);
/// Time after which a read that waits for an entry sends a request of its own.
const ENTRY_WAIT_MAX: Duration = Duration::from_millis(50);
/// If one answer confirms more reads than this, the next request is delayed by `REST`, so that many
/// more reads share it. This pays off because one request costs the nodes as much as dozens of
/// reads cost this adapter. With fewer reads, there is no delay.
const MANY_READS: usize = 8;
const REST: Duration = Duration::from_millis(1);
/// Maximum number of reads that may wait for the next request. Further ones are refused.
const WAITING_MAX: usize = 100_000;

/// Why a read cannot be answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadConfirmationError {
    Timeout,
    TooMany,
    Stopped,
    /// Clients are served by another adapter now.
    FailedOver,
}

/// The journal's last answer.
#[derive(Debug, Clone, Copy)]
pub struct JournalAnswer {
    pub tail: Position,
    pub term: u64,
    pub at: Instant,
}

/// Confirms reads. Cheap to clone.
#[derive(Clone)]
pub struct ReadConfirmer {
    shared: Arc<Shared>,
    proposer: Proposer,
}

struct Shared {
    state: Mutex<State>,
    wake: Notify,
    timeout: Duration,
}

struct State {
    /// Reads that wait for the next request.
    waiting: Vec<oneshot::Sender<()>>,
    /// Reads of the request that is under way.
    requested: Vec<oneshot::Sender<()>>,
    /// Reads that wait for apply to reach their confirmed tail, in ascending order of tails.
    due: VecDeque<(Position, Vec<oneshot::Sender<()>>)>,
    applied: Position,
    /// A tail that the journal has reported and that apply has not reached yet, and the time of
    /// that report. The lag is measured from that time. Once apply reaches this tail, the journal's
    /// latest answer takes its place.
    behind: Option<(Position, Instant)>,
    last_answer: Option<JournalAnswer>,
    /// When this adapter last heard that a majority has confirmed the journal's leader.
    leader_confirmed: Instant,
    stopped: bool,
    failed_over: bool,
}

impl State {
    fn is_awaited(&self) -> bool {
        !self.waiting.is_empty() || !self.requested.is_empty()
    }

    /// Fails all waiting reads.
    fn forget_readers(&mut self) {
        self.waiting.clear();
        self.requested.clear();
        self.due.clear();
    }
}

impl ReadConfirmer {
    /// `answer` is what the journal answered a moment ago.
    pub fn new(
        proposer: Proposer,
        applied: Position,
        answer: journal_client::CheckedTail,
        timeout: Duration,
    ) -> ReadConfirmer {
        let state = State {
            waiting: Vec::new(),
            requested: Vec::new(),
            due: VecDeque::new(),
            applied,
            behind: None,
            last_answer: Some(JournalAnswer {
                tail: answer.tail,
                term: answer.term,
                at: Instant::now(),
            }),
            leader_confirmed: Instant::now(),
            stopped: false,
            failed_over: false,
        };
        ReadConfirmer {
            shared: Arc::new(Shared {
                state: Mutex::new(state),
                wake: Notify::new(),
                timeout,
            }),
            proposer,
        }
    }

    /// Returns once this adapter has applied every write that was acknowledged before the call, and
    /// reads can see it.
    pub async fn confirm(&self) -> Result<(), ReadConfirmationError> {
        let deadline = Instant::now() + self.shared.timeout;
        if let Some(arrived) = self.proposer.confirm_read()
            && let Ok(Ok(())) = timeout(ENTRY_WAIT_MAX, arrived).await
        {
            return Ok(());
        }
        let (answer, confirmed) = oneshot::channel();
        {
            let mut state = self.shared.state.lock();
            if state.stopped {
                return Err(ReadConfirmationError::Stopped);
            }
            if state.failed_over {
                return Err(ReadConfirmationError::FailedOver);
            }
            if state.waiting.len() >= WAITING_MAX {
                return Err(ReadConfirmationError::TooMany);
            }
            state.waiting.push(answer);
        }
        self.shared.wake.notify_one();
        match timeout_at(deadline, confirmed).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) if self.shared.state.lock().failed_over => {
                Err(ReadConfirmationError::FailedOver)
            }
            Ok(Err(_)) => Err(ReadConfirmationError::Stopped),
            Err(_) => Err(ReadConfirmationError::Timeout),
        }
    }

    /// Sets whether clients are served by another adapter. If so, waiting reads fail, because this
    /// adapter may never get an answer for them.
    pub fn set_failed_over(&self, failed_over: bool) {
        let mut state = self.shared.state.lock();
        state.failed_over = failed_over;
        if failed_over {
            state.forget_readers();
        }
    }

    /// Everything below `applied` is visible now. Answers the reads that waited for it.
    pub fn on_applied(&self, applied: Position) {
        let mut ready = Vec::new();
        {
            let mut state = self.shared.state.lock();
            assert_promise!(
                applied >= state.applied,
                "reads were confirmed up to {}, but only {applied} is visible",
                state.applied
            );
            state.applied = applied;
            while state.due.front().is_some_and(|(tail, _)| *tail <= applied) {
                ready.extend(
                    state
                        .due
                        .pop_front()
                        .into_iter()
                        .flat_map(|(_, readers)| readers),
                );
            }
            if state.behind.is_some_and(|(tail, _)| tail <= applied) {
                state.behind = state
                    .last_answer
                    .filter(|answer| answer.tail > applied)
                    .map(|answer| (answer.tail, answer.at));
            }
        }
        for reader in ready {
            let _ = reader.send(());
        }
    }

    /// The journal's last answer, if there was one.
    pub fn last_answer(&self) -> Option<JournalAnswer> {
        self.shared.state.lock().last_answer
    }

    /// The time since a majority last confirmed the journal's leader, with or without a tail.
    pub fn leaderless_for(&self) -> Duration {
        self.shared.state.lock().leader_confirmed.elapsed()
    }

    /// The lag: how long this adapter has known of entries that it has yet to apply. Outages of the
    /// journal do not count.
    pub fn behind_for(&self) -> Option<Duration> {
        self.shared
            .state
            .lock()
            .behind
            .map(|(_, since)| since.elapsed())
    }

    /// Asks the journal whenever reads wait, and every second otherwise. Ends when `stop` is
    /// cancelled. Also ends if the journal has forked or has become shorter, because then this
    /// adapter's state cannot be trusted.
    pub async fn run(
        self,
        journal: Arc<dyn Journal>,
        metrics: Arc<AdapterMetrics>,
        stop: CancellationToken,
    ) -> Result<(), AdapterEndReason> {
        let ended = stop
            .run_until_cancelled(self.poll_tail(journal, &metrics))
            .await;
        let mut state = self.shared.state.lock();
        state.stopped = true;
        state.forget_readers();
        drop(state);
        ended.map_or(Ok(()), Err)
    }

    async fn poll_tail(
        &self,
        journal: Arc<dyn Journal>,
        metrics: &AdapterMetrics,
    ) -> AdapterEndReason {
        let mut began = Instant::now();
        loop {
            // The time of a slow request counts, so that it does not lengthen the silence twice.
            let _ = timeout_at(began + IDLE_EVERY, self.wait_for_reader()).await;
            let (applied, requested) = {
                let state = &mut *self.shared.state.lock();
                state.requested.append(&mut state.waiting);
                (state.applied, state.requested.len())
            };
            began = Instant::now();
            let checked = tokio::select! {
                biased;
                checked = journal.check_tail() => checked,
                never = self.check_leader(&*journal) => match never {},
            };
            match checked {
                Ok(answer) => {
                    if answer.tail < applied {
                        return AdapterEndReason::Shorter {
                            tail: answer.tail,
                            seen: applied,
                        };
                    }
                    let readers = std::mem::take(&mut self.shared.state.lock().requested);
                    let served = readers.len();
                    assert_promise!(
                        served <= requested,
                        "a tail must not confirm a read that arrived after the request"
                    );
                    metrics.observe_tail_request(began.elapsed(), served);
                    self.on_tail(answer, readers);
                    if served > MANY_READS {
                        sleep(REST).await;
                    }
                }
                // The journal client has seen a higher tail before, whether or not this adapter has
                // applied that far.
                Err(Error::Shorter { tail, seen }) => {
                    return AdapterEndReason::Shorter { tail, seen };
                }
                Err(error) if error.is_fork() => {
                    return AdapterEndReason::Forked(JournalForked(error.to_string()));
                }
                Err(error) => {
                    metrics.reads_failed.add(1);
                    tracing::debug!("no answer to CheckTail: {error}");
                    self.shared
                        .state
                        .lock()
                        .requested
                        .retain(|reader| !reader.is_closed());
                    sleep(RETRY).await;
                }
            }
        }
    }

    /// Runs beside a request for the tail. If that is slow, has the leader confirmed about as often
    /// as an idle adapter does.
    async fn check_leader(&self, journal: &dyn Journal) -> Infallible {
        let confirmed = self.shared.state.lock().leader_confirmed;
        let mut due = Instant::now().max(confirmed + IDLE_EVERY) + IDLE_EVERY / 4;
        loop {
            sleep_until(due).await;
            due = Instant::now() + IDLE_EVERY;
            if journal.check_leader().await.is_ok() {
                self.shared.state.lock().leader_confirmed = Instant::now();
            }
        }
    }

    /// Returns once a read waits. A wake-up alone does not show that, because it may be left over
    /// from a read that is answered. If this adapter then asked for the tail, the next read would
    /// wait for two requests, and leave another such wake-up.
    async fn wait_for_reader(&self) {
        while !self.shared.state.lock().is_awaited() {
            self.shared.wake.notified().await;
        }
    }

    fn on_tail(&self, answer: journal_client::CheckedTail, readers: Vec<oneshot::Sender<()>>) {
        let mut state = self.shared.state.lock();
        let now = Instant::now();
        debug_assert!(state.behind.is_none_or(|(tail, _)| tail > state.applied));
        debug_assert!(!state.failed_over || state.waiting.is_empty());
        let term = state
            .last_answer
            .map_or(0, |answer| answer.term)
            .max(answer.term);
        // A long pause between two answers means that the journal was unreachable, or that this
        // process was paused. Reset the lag, because nothing could be applied in that time.
        if state
            .last_answer
            .is_some_and(|answer| now.duration_since(answer.at) > OUTAGE)
        {
            state.behind = None;
        }
        state.leader_confirmed = now;
        state.last_answer = Some(JournalAnswer {
            tail: answer.tail,
            term,
            at: now,
        });
        if answer.tail > state.applied {
            state.behind.get_or_insert((answer.tail, now));
            if !readers.is_empty() {
                // Drop the reads that have timed out, so that they do not pile up while apply is
                // stalled. They are at the front, because the oldest reads time out first.
                while state
                    .due
                    .front()
                    .is_some_and(|(_, readers)| readers.iter().all(oneshot::Sender::is_closed))
                {
                    state.due.pop_front();
                }
                state.due.push_back((answer.tail, readers));
            }
            return;
        }
        state.behind = None;
        drop(state);
        for reader in readers {
            let _ = reader.send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use journal_client::{CheckedTail, MemoryJournal, ReadJournal};

    use super::*;
    use crate::proposal::ProposalSendingLoop;

    const TIMEOUT: Duration = Duration::from_secs(7);

    #[tokio::test(start_paused = true)]
    async fn a_rising_tail_does_not_make_an_adapter_stale() {
        let (proposer, _) =
            ProposalSendingLoop::for_tests(Arc::new(MemoryJournal::new("following")));
        let answer = |tail| CheckedTail {
            start: Position(1),
            tail: Position(tail),
            term: 1,
        };
        let reads = ReadConfirmer::new(proposer, Position(1), answer(1), TIMEOUT);
        let behind = |reads: &ReadConfirmer| reads.behind_for().unwrap_or_default();
        for tail in 1..100 {
            // The next tail is always reported before the last one is applied.
            reads.on_tail(answer(tail * 10), Vec::new());
            sleep(Duration::from_millis(100)).await;
            reads.on_applied(Position(tail * 10 - 5));
            assert!(
                behind(&reads) < Duration::from_millis(300),
                "{:?} after {tail}",
                behind(&reads)
            );
        }
        sleep(Duration::from_secs(60)).await;
        reads.on_tail(answer(2000), Vec::new());
        assert_eq!(behind(&reads), Duration::ZERO, "there was an outage");
        for _ in 0..6 {
            sleep(Duration::from_secs(2)).await;
            reads.on_tail(answer(3000), Vec::new());
        }
        assert_eq!(behind(&reads), Duration::from_secs(12));
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_that_arrives_during_a_request_causes_only_one_more() {
        let journal = Arc::new(MemoryJournal::new("reading"));
        let (proposer, _proposals) = ProposalSendingLoop::for_tests(journal.clone());
        let answer = journal.check_tail().await.unwrap();
        let reads = ReadConfirmer::new(proposer, answer.tail, answer, TIMEOUT);
        let metrics = Arc::new(AdapterMetrics::default());
        let mut read = std::pin::pin!(reads.confirm());
        // Nothing waits for the read's wake-up, as during a request.
        assert!(futures::poll!(&mut read).is_pending());
        tokio::spawn(
            reads
                .clone()
                .run(journal, metrics.clone(), CancellationToken::new()),
        );
        assert_eq!(read.await, Ok(()));
        sleep(IDLE_EVERY / 2).await;
        assert_eq!(metrics.tail_requests.get(), 1);
    }

    #[tokio::test]
    async fn abandoned_reads_are_dropped_while_apply_stalls() {
        let (proposer, _) = ProposalSendingLoop::for_tests(Arc::new(MemoryJournal::new("reading")));
        let answer = CheckedTail {
            start: Position(1),
            tail: Position(9),
            term: 1,
        };
        let reads = ReadConfirmer::new(proposer, Position(1), answer, TIMEOUT);
        for _ in 0..100 {
            let (reader, gone) = oneshot::channel();
            drop(gone);
            reads.on_tail(answer, vec![reader]);
        }
        let (reader, mut waits) = oneshot::channel();
        reads.on_tail(answer, vec![reader]);
        assert_eq!(reads.shared.state.lock().due.len(), 1);
        reads.on_applied(Position(9));
        assert_eq!(waits.try_recv(), Ok(()));
    }
}
