//! Asks the leader, or the near node, for the linearizable tail. All waiting callers share one
//! request (batching as in ReadIndex).
//!
//! An answer is valid only for callers that arrived before its request was sent, because it may
//! miss entries that were acknowledged after that moment. So one request is in flight at a time,
//! and callers that arrive meanwhile share the next one. If a request fails, it is sent again, and
//! the retry also serves the callers that have arrived since.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use proto::Position;
use proto::journal as wire;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::leader::{FailedAttempt, LeaderTracker, no_answer};
use super::near::{self, NearNode, SharedNearNode};
use crate::backoff::Backoff;
use crate::error::{Error, RefusalReason};
use crate::journal::CheckedTail;

/// The near node is asked only if the leader has answered this client within this time. So a client
/// that cannot reach the leader, and therefore cannot append, gets no tails either. An adapter then
/// stops being ready, and its clients move to one that can write.
const LEADER_SILENCE_MAX: Duration = Duration::from_secs(1);
/// The leader is asked, too, if the near node has not answered within this many round trips.
const NEAR_ROUND_TRIPS: u32 = 3;

pub(super) struct LinearizableTailFetcher {
    leader: Arc<LeaderTracker>,
    near: SharedNearNode,
    callers: Mutex<Callers>,
    contact: Mutex<Contact>,
}

#[derive(Default)]
struct Contact {
    leader_asked: Option<Instant>,
    leader_answered: Option<Instant>,
    /// The leader's answer came first last time. Both nodes are then asked at once, until the near
    /// node wins again.
    is_near_slow: bool,
}

#[derive(Default)]
struct Callers {
    waiting: Vec<Caller>,
    /// Whether a task is sending requests.
    asking: bool,
}

struct Caller {
    since: Instant,
    answer: oneshot::Sender<Result<CheckedTail, Error>>,
}

/// Held by the task that sends requests. A runtime shutdown can drop that task at any time, even
/// before its first poll. The guard then fails the waiting callers, and lets the next caller start
/// a new task.
struct TaskGuard {
    check: Arc<LinearizableTailFetcher>,
    finished: bool,
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        if !self.finished {
            *self.check.callers.lock() = Callers::default();
        }
    }
}

impl LinearizableTailFetcher {
    pub fn new(leader: Arc<LeaderTracker>, near: SharedNearNode) -> Arc<Self> {
        Arc::new(LinearizableTailFetcher {
            leader,
            near,
            callers: Mutex::default(),
            contact: Mutex::default(),
        })
    }

    pub async fn ask(self: &Arc<Self>) -> Result<CheckedTail, Error> {
        let (answer, answered) = oneshot::channel();
        let must_ask = {
            let mut callers = self.callers.lock();
            callers.waiting.push(Caller {
                since: Instant::now(),
                answer,
            });
            !std::mem::replace(&mut callers.asking, true)
        };
        if must_ask {
            // A separate task sends the requests, because this caller may be cancelled while other
            // callers still wait for the answer.
            let asking = TaskGuard {
                check: self.clone(),
                finished: false,
            };
            tokio::spawn(self.clone().run_rounds(asking));
        }
        let answer = answered.await;
        answer.unwrap_or_else(|_| Err(Error::Unavailable("the runtime is shutting down".into())))
    }

    /// See [`Journal::check_leader`](crate::Journal::check_leader). The request is not shared,
    /// because the shared one may be waiting for a disk.
    pub async fn check_leader(&self) -> Result<(), Error> {
        let request = wire::CheckTailRequest {
            journal_id: self.leader.id.0,
            follower_may_answer: false,
            mark: self.leader.marks.last(),
            no_wait: true,
        };
        let answer = self
            .leader
            .ask_once(&|mut client| async move { client.check_tail(request).await })
            .await;
        match answer.map_err(|failure| failure.error) {
            Err(Error::Refused(refusal)) if refusal.reason == RefusalReason::Syncing => Ok(()),
            answer => answer.map(drop),
        }
    }

    /// Sends requests until no caller waits.
    async fn run_rounds(self: Arc<Self>, mut asking: TaskGuard) {
        let mut callers = Vec::new();
        let mut backoff = Backoff::LEADER;
        let mut last_error = None;
        loop {
            {
                let mut state = self.callers.lock();
                debug_assert!(state.asking, "a second task could send requests");
                callers.append(&mut state.waiting);
                callers.retain(|caller: &Caller| !caller.answer.is_closed());
                if callers.is_empty() {
                    state.asking = false;
                    asking.finished = true;
                    return;
                }
            }
            let seen = self.leader.highest_tail();
            let asked_for = callers.len();
            let attempt = self.expiring(&mut callers, last_error.as_ref(), self.attempt());
            let failure = match attempt.await {
                Ok(tail) => {
                    debug_assert!(
                        callers.len() <= asked_for,
                        "a caller that arrived after the request would get a stale tail"
                    );
                    let answer = not_below(tail, seen);
                    for caller in callers.drain(..) {
                        let _ = caller.answer.send(answer.clone());
                    }
                    backoff.reset();
                    last_error = None;
                    continue;
                }
                Err(failure) => failure,
            };
            let wait = if failure.retry_at_once {
                Default::default()
            } else {
                backoff.next_delay()
            };
            let now = Instant::now();
            let expired = |caller: &Caller| {
                failure.is_final() || now + wait >= caller.since + self.leader.leader_timeout
            };
            let (failed, rest): (Vec<_>, Vec<_>) = callers.drain(..).partition(expired);
            callers = rest;
            for caller in failed {
                let _ = caller.answer.send(Err(failure.error.clone()));
            }
            if !callers.is_empty() {
                self.leader.metrics.retries.increment(1);
                tokio::time::sleep(wait).await;
            }
            last_error = Some(failure.error);
        }
    }

    /// Awaits an attempt, which may outlast its `callers` and those that wait for the next one.
    /// Fails each of them at its deadline, with the error of the last attempt if that has failed.
    async fn expiring<T>(
        &self,
        callers: &mut Vec<Caller>,
        last_error: Option<&Error>,
        attempt: impl Future<Output = T>,
    ) -> T {
        let limit = self.leader.leader_timeout.max(self.leader.attempt_timeout);
        // Both lists are in the order of arrival, and `callers` came first.
        let mut oldest = callers.first().map(|caller| caller.since);
        tokio::pin!(attempt);
        loop {
            let deadline = oldest.unwrap_or_else(Instant::now) + limit;
            if let Ok(outcome) = tokio::time::timeout_at(deadline, &mut attempt).await {
                return outcome;
            }
            let error = last_error.cloned().unwrap_or_else(|| no_answer(limit));
            let mut state = self.callers.lock();
            for list in [&mut *callers, &mut state.waiting] {
                let expired = list.partition_point(|caller| caller.since.elapsed() >= limit);
                for caller in list.drain(..expired) {
                    let _ = caller.answer.send(Err(error.clone()));
                }
            }
            oldest = callers
                .first()
                .or(state.waiting.first())
                .map(|caller| caller.since);
        }
    }

    async fn attempt(self: &Arc<Self>) -> Result<CheckedTail, FailedAttempt> {
        let is_in_contact = self
            .contact
            .lock()
            .leader_answered
            .is_some_and(|at| at.elapsed() < LEADER_SILENCE_MAX);
        let near = self.near.borrow().clone();
        let near = near.filter(|near| {
            is_in_contact && self.leader.known().is_some_and(|it| it != near.address)
        });
        let reply = match near {
            Some(near) => self.ask_both(&near).await?,
            None => self.ask_leader().await?,
        };
        if !self.leader.marks.on_tail(reply.mark) {
            let error = Error::Unavailable(
                "the tail is of another branch than the entries that were read".into(),
            );
            return Err(FailedAttempt {
                error,
                retry_at_once: false,
            });
        }
        self.leader.saw_term(reply.term);
        self.leader.saw_tail(Position(reply.tail));
        Ok(CheckedTail {
            start: Position(reply.start),
            tail: Position(reply.tail),
            term: reply.term,
        })
    }

    async fn ask_both(
        self: &Arc<Self>,
        near: &NearNode,
    ) -> Result<wire::CheckTailReply, FailedAttempt> {
        self.keep_contact();
        let patience = if self.contact.lock().is_near_slow {
            0
        } else {
            NEAR_ROUND_TRIPS
        };
        let from_near = near::check_tail(&self.leader, &near.address).fuse();
        tokio::pin!(from_near);
        let head_start = tokio::time::timeout(near.round_trip * patience, &mut from_near);
        let (reply, is_near_slow) = match head_start.await {
            Ok(Ok(reply)) => (Ok(reply), false),
            // A failure of the near node must not discard the call to the leader.
            Ok(Err(_)) | Err(_) => tokio::select! {
                biased;
                Ok(reply) = &mut from_near => (Ok(reply), false),
                reply = self.ask_leader() => (reply, true),
            },
        };
        self.contact.lock().is_near_slow = is_near_slow;
        reply
    }

    /// Asks the leader in the background, often enough that no caller has to wait for it.
    fn keep_contact(self: &Arc<Self>) {
        let mut contact = self.contact.lock();
        if contact
            .leader_asked
            .is_none_or(|at| at.elapsed() >= LEADER_SILENCE_MAX / 2)
        {
            contact.leader_asked = Some(Instant::now());
            let check = self.clone();
            tokio::spawn(async move { drop(check.ask_leader().await) });
        }
    }

    async fn ask_leader(&self) -> Result<wire::CheckTailReply, FailedAttempt> {
        let mark = self.leader.marks.last();
        let term = self.leader.newest_term();
        let request = wire::CheckTailRequest {
            journal_id: self.leader.id.0,
            follower_may_answer: false,
            mark,
            no_wait: false,
        };
        let (address, reply) = self
            .leader
            .ask_once(&|mut client| async move { client.check_tail(request).await })
            .await?;
        self.contact.lock().leader_answered = Some(Instant::now());
        self.leader.confirmed(reply.term, term);
        self.leader.leads(&address, reply.term);
        self.leader.refresh_members_if_due(Some(&address));
        Ok(reply)
    }
}

/// A linearizable tail cannot be below a tail that was seen before the request. A lower tail means
/// that the journal has lost entries, so nothing that was read from the journal can be trusted.
fn not_below(tail: CheckedTail, seen: Position) -> Result<CheckedTail, Error> {
    if tail.tail >= seen {
        Ok(tail)
    } else {
        Err(Error::Shorter {
            tail: tail.tail,
            seen,
        })
    }
}
