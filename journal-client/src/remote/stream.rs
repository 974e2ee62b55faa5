//! One append stream: opened at one leader, and driven until it ends.
//!
//! The HTTP/2 connection pulls requests directly from the queue. This module reads the answers, and
//! abandons the stream when the client learns of a newer term.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use proto::Position;
use proto::journal as wire;
use proto::journal::append_reply::Outcome;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Streaming;

use super::leader::{FailedAttempt, LeaderTracker, SILENT};
use super::queue::{
    AfterAppendStream, AppendQueue, AppendRequests, AppendStreamEnd, ProtocolViolation,
};
use crate::error::{Error, Refusal, RefusalReason};
use crate::refusal::error_of_status;

/// After the client learns of a newer term, it waits this long for the remaining answers of the old
/// leader. A short wait is enough, because a leader that steps down ends its streams at once and
/// answers their remaining entries. So those answers are usually in flight by the time the client
/// learns of the newer term. The time for which the old leader has been silent counts towards this
/// wait.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(300);

/// An append stream that the server has opened.
pub(super) struct OpenAppendStream {
    queue: Arc<AppendQueue>,
    leader: Arc<LeaderTracker>,
    address: String,
    replies: Streaming<wire::AppendReply>,
    term: u64,
}

/// Guards a stream while it is being opened. If the guard is dropped before the server has opened
/// the stream, the guard closes the request side, so that the server is not left with an abandoned
/// stream.
struct OpeningGuard<'a>(&'a AppendQueue);

impl Drop for OpeningGuard<'_> {
    fn drop(&mut self) {
        self.0.abandon_unopened();
    }
}

/// Opens a stream for the queue at the current leader, in one attempt. `at` makes the stream
/// conditional.
pub(super) async fn open(
    queue: &Arc<AppendQueue>,
    leader: &Arc<LeaderTracker>,
    at: Option<Position>,
) -> Result<OpenAppendStream, FailedAttempt> {
    let address = match leader.find().await {
        Ok(address) => address,
        Err(error) => {
            return Err(FailedAttempt {
                error,
                retry_at_once: false,
            });
        }
    };
    let stream = queue.begin();
    let _begun = OpeningGuard(queue);
    let requests = AppendRequests::new(queue.clone(), stream, leader.marks.last(), at);
    let opening = async {
        let mut client = leader.nodes.writing(&address)?;
        let status = |status| error_of_status(&status);
        let mut replies = client.append(requests).await.map_err(status)?.into_inner();
        match replies.message().await.map_err(status)? {
            Some(wire::AppendReply {
                term,
                outcome: Some(Outcome::Opened(opened)),
            }) => Ok((replies, term, opened)),
            Some(_) => Err(Error::Protocol(
                "the append stream did not begin with `opened`".into(),
            )),
            None => Err(Error::Unavailable(
                "the append stream ended before it was opened".into(),
            )),
        }
    };
    let opened = leader.unless_replaced(&address, opening).await;
    let opened = opened.ok_or_else(FailedAttempt::replaced)?;
    let (replies, term, opened) = opened.map_err(|error| leader.classify(&address, error))?;
    if term < leader.newest_term() {
        // The node does not know yet that there is a newer leader.
        leader.failed(&address);
        let why = Refusal::new(
            RefusalReason::NotLeader,
            format!("{address} is the leader of an old term"),
        );
        return Err(FailedAttempt {
            error: Error::Refused(why),
            retry_at_once: false,
        });
    }
    leader.leads(&address, term);
    if at.is_some() && !opened.conditional {
        let why = format!("{address} does not know conditional appends: upgrade the nodes");
        return Err(FailedAttempt {
            error: Error::Protocol(why),
            retry_at_once: false,
        });
    }
    queue.open(opened.entry_bytes_max, opened.inflight_bytes_max);
    leader.metrics.streams.increment(1);
    Ok(OpenAppendStream {
        queue: queue.clone(),
        leader: leader.clone(),
        address,
        replies,
        term,
    })
}

impl OpenAppendStream {
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Forwards answers to the queue until the client or the server ends the stream.
    pub async fn run(mut self) -> AfterAppendStream {
        let end = self.read().await;
        let metrics = &self.leader.metrics;
        let unanswered = self.queue.in_flight().0 as u64;
        match &end {
            AppendStreamEnd::Refused(refusal) => {
                metrics.rejected.increment(unanswered);
                // Forget the leader only if the refusal concerns the node, such as `NotLeader`. If
                // it concerns the entry, such as `TooLarge`, the node is still the leader.
                if refusal.reason.is_node_specific() {
                    self.leader.refused(&self.address, refusal);
                }
            }
            AppendStreamEnd::Lost(why) => {
                metrics.unknown.increment(unanswered);
                metrics.streams_lost.increment(1);
                tracing::debug!(node = %self.address, term = self.term, why, "append stream lost");
                self.leader.failed(&self.address);
            }
        }
        let next = self.queue.finish(end);
        self.leader
            .metrics
            .unanswered_bytes
            .set(self.queue.in_flight().1 as f64);
        next
    }

    async fn read(&mut self) -> AppendStreamEnd {
        let leader = self.leader.clone();
        let newer = leader.newer_than(self.term).fuse();
        tokio::pin!(newer);
        let leave_timeout = futures::future::Fuse::terminated();
        tokio::pin!(leave_timeout);
        // To end a stream cleanly, a server sends a rejection as its last message. The server has
        // by then answered every entry that it gave to Raft. So the entries that are still
        // unanswered never reached Raft, and count as rejected too.
        let mut last_rejection = None;
        // A periodic check finds a silent leader, so that an append needs no timer of its own.
        let check = sleep(SILENT);
        tokio::pin!(check);
        let mut silent_since: Option<Instant> = None;
        loop {
            tokio::select! {
                            biased;
                            reply = self.replies.message() => match reply {
                                Ok(Some(reply)) => {
            last_rejection = rejection(&reply);  silent_since =  None;
                                    if let Err(violation) = self.on_reply(reply) {
                                        tracing::error!(node = %self.address, %violation, "append protocol violated");
                                        return AppendStreamEnd::Lost(format!("{} violates the protocol: {violation}", self.address));
                                    }
                                    self.leader.metrics.unanswered_bytes.set(self.queue.in_flight().1 as f64);
                                }
                                Ok(None) => return match last_rejection {
                                    Some(refusal) => AppendStreamEnd::Refused(refusal),
                                    None => AppendStreamEnd::Lost(format!("{} ended the append stream", self.address)),
                                },
                                // Even if the gRPC status carries a refusal, it does not show which entries the
                                // node had accepted. So the stream counts as lost, which makes the outcome of
                                // its unanswered entries unknown.
                                Err(status) => {
                                    let address = &self.address;
                                    let why = status.message();
                                    return AppendStreamEnd::Lost(format!("the append stream to {address} broke: {why}"));
                                }
                            },
                            () = &mut newer => {
                                self.queue.leave();
                                leave_timeout.set(sleep_until(silent_since.unwrap_or_else(Instant::now) + LEAVE_TIMEOUT).fuse());
                            }
                            () = &mut check => {
                                let now = Instant::now();
                                let is_silent = self.queue.unanswered() && now - *silent_since.get_or_insert(now) >= SILENT;
                                let next = if is_silent { leader.ask_others(&self.address) } else { now + SILENT };
                                check.as_mut().reset(next);
                            }
                            () = &mut leave_timeout => {
                                return AppendStreamEnd::Lost(format!(
                                    "{}, leader of term {}, did not answer after a newer leader was elected",
                                    self.address, self.term,
                                ));
                            }
                        }
            if self.leader.newest_term() > self.term && !self.queue.unanswered() {
                return AppendStreamEnd::Lost(format!(
                    "{} is no longer the leader of term {}",
                    self.address, self.term
                ));
            }
        }
    }

    fn on_reply(&mut self, reply: wire::AppendReply) -> Result<(), ProtocolViolation> {
        match reply.outcome {
            Some(Outcome::Committed(wire::Committed { first, last })) => {
                self.leader.saw_tail(Position(last.saturating_add(1)));
                self.leader.refresh_members_if_due(Some(&self.address));
                self.queue.on_committed(first, last)?;
                // `committed` has checked that `first <= last`.
                self.leader.metrics.committed.increment(last - first + 1);
                Ok(())
            }
            Some(Outcome::Rejected(wire::Rejected { count, why })) => {
                self.queue.rejected(count, why.unwrap_or_default().into())?;
                self.leader.metrics.rejected.increment(count);
                Ok(())
            }
            Some(Outcome::Unknown(wire::Unknown { count, why })) => {
                self.queue.unknown(count, why)?;
                self.leader.metrics.unknown.increment(count);
                Ok(())
            }
            Some(Outcome::Opened(_)) => Err(ProtocolViolation::OpenedTwice),
            None => Err(ProtocolViolation::NoOutcome),
        }
    }
}

fn rejection(reply: &wire::AppendReply) -> Option<Refusal> {
    match &reply.outcome {
        Some(Outcome::Rejected(rejected)) => Some(rejected.why.clone().unwrap_or_default().into()),
        _ => None,
    }
}
