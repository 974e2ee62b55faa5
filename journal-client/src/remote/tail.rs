//! Tail streams. The caller sees one continuous stream of runs, while this module reconnects and
//! fails over from node to node. Every run begins where the last one ended.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, OptionFuture};
use futures::stream;
use futures::{FutureExt, StreamExt};
use proto::Position;
use proto::journal as wire;
use proto::journal::tail_reply::Kind;
use tokio::time::Instant;
use tonic::Streaming;

use super::leader::{FailedAttempt, LeaderTracker, answer_of, no_answer};
use super::own::OwnNode;
use super::run::TailRunVerifier;
use crate::backoff::Backoff;
use crate::error::{Error, RefusalReason, TailError};
use crate::journal::{EntryRun, TailStream};
use crate::refusal::error_of_status;

/// Which node a tail is read from.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum TailSourceNode {
    /// The leader.
    #[default]
    Leader,
    /// The leader, and also a follower that is much nearer, if there is one. Each entry comes from
    /// the node that has it first. While such a stream follows the journal's end, tail checks use
    /// that follower, too.
    Nearest,
    /// Like `Nearest`, but only this node while the journal is busy and the node keeps up.
    #[doc(hidden)]
    Own(OwnNode),
    /// The node at this address. If it fails, any other node.
    Node(String),
}

/// Initial value of the stall timeout. A node has stalled if it sends nothing for that long
/// although the journal is known to have more entries. The reader then fails over to another node.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// Upper bound of the stall timeout, which doubles each time a node stalls.
const STALL_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// Opens a tail. Returns once a node serves it. Fails on a permanent refusal, or after
/// `leader_timeout`.
pub(super) async fn tail(
    leader: Arc<LeaderTracker>,
    prefer: TailSourceNode,
    from: Position,
) -> Result<TailStream, Error> {
    let mut tail = RemoteTail::new(leader, prefer, from);
    let deadline = Instant::now() + tail.leader.leader_timeout;
    loop {
        match tail.connect().await {
            Ok(()) => break,
            Err(error) if is_final(&error) => return Err(error),
            Err(error) => {
                let pause = tail.backoff.next_delay();
                if Instant::now() + pause >= deadline {
                    return Err(error);
                }
                tokio::time::sleep(pause).await;
            }
        }
    }
    Ok(tail.into_stream())
}

/// Continues a tail at the leader. Like any open tail, it waits as long as no node serves it.
pub(super) fn resume(leader: Arc<LeaderTracker>, from: Position) -> TailStream {
    RemoteTail::new(leader, TailSourceNode::Leader, from).into_stream()
}

struct RemoteTail {
    leader: Arc<LeaderTracker>,
    prefer: TailSourceNode,
    reader: TailRunVerifier,
    source: Option<Source>,
    /// The node that failed last.
    avoid: Option<String>,
    next_in_turn: usize,
    backoff: Backoff,
    /// The current stall timeout, between `STALL_TIMEOUT` and `STALL_TIMEOUT_MAX`.
    stall_timeout: Duration,
    /// The first node that sent an invalid run since the last valid run.
    invalid_run_from: Option<String>,
    ended: bool,
}

/// The node that serves the stream, and the connection to it.
struct Source {
    address: String,
    replies: Streaming<wire::TailReply>,
    last_reply: Instant,
    /// The highest tail that the client knew when the stall timeout last expired, or `NONE` if the
    /// node has replied since. If this tail is above the reader's position at the next expiry, the
    /// node has had a whole timeout to send the missing entries, so it has stalled.
    tail_at_last_timeout: Position,
    /// The newest term that the reader has reacted to. A newer term starts a search for its leader.
    /// `None` if the reader does not prefer the leader.
    term: Option<u64>,
    /// A running search for the leader, so that the reader can switch to the leader once it is
    /// found.
    search: Option<BoxFuture<'static, String>>,
    /// The node that the reader left because it failed. While this field is set, the reader does
    /// not switch back to that node, even if the search finds that it is the leader. The first
    /// reply from the current node clears the field.
    left: Option<String>,
}

/// The address of the node to read from.
enum Chosen {
    Leader(String),
    /// A node that the reader leaves soon if it is silent, because others can serve as well.
    Other(String),
}

/// What happened on a source.
enum Event {
    Run(EntryRun),
    /// The stream ends for its reader.
    End(TailError),
    /// The node sent an invalid run.
    Broken(TailError),
    /// The node can no longer serve the stream. The string says why.
    Lost(String),
    /// Another node is the leader now.
    NewLeader,
}

impl RemoteTail {
    fn new(leader: Arc<LeaderTracker>, prefer: TailSourceNode, from: Position) -> RemoteTail {
        RemoteTail {
            leader,
            prefer,
            reader: TailRunVerifier::new(from),
            source: None,
            avoid: None,
            next_in_turn: 0,
            backoff: Backoff::LEADER,
            stall_timeout: STALL_TIMEOUT,
            invalid_run_from: None,
            ended: false,
        }
    }

    fn into_stream(self) -> TailStream {
        let runs = stream::unfold(self, |mut tail| async move {
            let item = tail.next().await?;
            Some((item, tail))
        });
        runs.boxed()
    }

    async fn next(&mut self) -> Option<Result<EntryRun, TailError>> {
        if self.ended {
            return None;
        }
        let from = self.reader.next;
        loop {
            let Some(source) = &mut self.source else {
                if let Err(error) = self.connect().await {
                    if is_final(&error) {
                        return self.end(TailError::Failed(error));
                    }
                    let pause = self.backoff.next_delay();
                    self.leader.metrics.retries.increment(1);
                    tracing::debug!(%error, ?pause, "no node serves the tail");
                    tokio::time::sleep(pause).await;
                }
                continue;
            };
            match source
                .next(&self.leader, &mut self.reader, &mut self.stall_timeout)
                .await
            {
                Event::Run(run) => {
                    crate::assert_promise!(
                        run.from == from,
                        "a run must begin where the last one ended"
                    );
                    debug_assert_eq!(run.to, self.reader.next);
                    self.leader.saw_tail(run.watermark);
                    self.leader.refresh_members_if_due(Some(&source.address));
                    self.backoff.reset();
                    self.avoid = None;
                    self.invalid_run_from = None;
                    return Some(Ok(run));
                }
                Event::End(error) => return self.end(error),
                Event::NewLeader => self.source = None,
                Event::Broken(broken) => {
                    // The cause may be a memory error on this node. So the journal itself is
                    // reported as broken only when a second node also sends an invalid run.
                    // Reaching a second node may take several attempts, because the other nodes may
                    // be down now. If the client knows no other node, one invalid run is enough.
                    let address = source.address.clone();
                    let is_alone = self
                        .leader
                        .nodes
                        .addresses()
                        .iter()
                        .all(|other| *other == address);
                    if is_alone
                        || self
                            .invalid_run_from
                            .as_ref()
                            .is_some_and(|first| *first != address)
                    {
                        return self.end(broken);
                    }
                    if self.invalid_run_from.is_none() {
                        tracing::error!(node = %address, "invalid tail response, trying another node: {broken}");
                        self.invalid_run_from = Some(address.clone());
                    }
                    self.leave(address).await;
                }
                Event::Lost(why) => {
                    let address = source.address.clone();
                    tracing::debug!(node = %address, next = %self.reader.next, why, "tail lost");
                    self.leave(address).await;
                }
            }
        }
    }

    async fn leave(&mut self, address: String) {
        self.avoid = Some(address);
        self.source = None;
        tokio::time::sleep(self.backoff.next_delay()).await;
    }

    fn end(&mut self, error: TailError) -> Option<Result<EntryRun, TailError>> {
        self.ended = true;
        self.source = None;
        Some(Err(error))
    }

    /// Opens a stream at the reader's next position, on the node that `choose` picks.
    async fn connect(&mut self) -> Result<(), Error> {
        let term = self.leader.newest_term();
        let leader = self.leader.clone();
        let from = self.reader.next;
        let (address, opened) = match self.choose().await {
            Chosen::Leader(address) => {
                let opened = leader
                    .unless_replaced(&address, open(&leader, &address, from))
                    .await;
                (
                    address,
                    opened.unwrap_or_else(|| Err(FailedAttempt::replaced().error)),
                )
            }
            Chosen::Other(address) => {
                let limit = leader.attempt_timeout;
                let opened = tokio::time::timeout(limit, open(&leader, &address, from)).await;
                (address, opened.unwrap_or_else(|_| Err(no_answer(limit))))
            }
        };
        match opened {
            Ok(replies) => {
                self.leader.metrics.tails.increment(1);
                let follows_leader = self.prefer == TailSourceNode::Leader;
                let elsewhere = self.leader.known().as_ref() != Some(&address);
                self.source = Some(Source {
                    replies,
                    last_reply: Instant::now(),
                    tail_at_last_timeout: Position::NONE,
                    term: follows_leader.then_some(term),
                    search: (follows_leader && elsewhere)
                        .then(|| search(self.leader.clone(), STALL_TIMEOUT)),
                    left: self.avoid.clone(),
                    address,
                });
                Ok(())
            }
            Err(error) => {
                let not_the_leader = match &error {
                    Error::Unavailable(_) => true,
                    Error::Refused(refusal) => refusal.reason == RefusalReason::WrongCluster,
                    Error::Unconfirmed(_) | Error::Protocol(_) | Error::Shorter { .. } => false,
                };
                if self.prefer == TailSourceNode::Leader && not_the_leader {
                    self.leader.failed(&address);
                }
                self.avoid = Some(address);
                Err(error)
            }
        }
    }

    /// Chooses the node to read from. Avoids the node that failed last, unless it is the only node.
    async fn choose(&mut self) -> Chosen {
        let usable = |address: &String| self.avoid.as_ref() != Some(address);
        match &self.prefer {
            TailSourceNode::Leader | TailSourceNode::Nearest | TailSourceNode::Own(_) => {
                if let Ok(address) = self.leader.find().await
                    && usable(&address)
                {
                    return Chosen::Leader(address);
                }
            }
            TailSourceNode::Node(address) if usable(address) => return self.as_chosen(address),
            TailSourceNode::Node(_) => {}
        }
        let addresses = self.leader.nodes.addresses();
        let others: Vec<_> = addresses.iter().filter(|address| usable(address)).collect();
        let turn = self.next_in_turn;
        self.next_in_turn += 1;
        let chosen = match others.len() {
            0 => &addresses[0],
            n => others[turn % n],
        };
        self.as_chosen(chosen)
    }

    fn as_chosen(&self, address: &str) -> Chosen {
        if self.leader.known().as_deref() == Some(address) {
            Chosen::Leader(address.to_owned())
        } else {
            Chosen::Other(address.to_owned())
        }
    }
}

async fn open(
    leader: &LeaderTracker,
    address: &str,
    from: Position,
) -> Result<Streaming<wire::TailReply>, Error> {
    let request = wire::TailRequest {
        journal_id: leader.id.0,
        from: from.0,
        mark: leader.marks.last(),
    };
    answer_of(leader.nodes.reading(address)?.tail(request)).await
}

/// Searches for the leader until one is known, beginning after `delay`.
fn search(leader: Arc<LeaderTracker>, delay: Duration) -> BoxFuture<'static, String> {
    async move {
        tokio::time::sleep(delay).await;
        let mut backoff = Backoff::LEADER;
        loop {
            match leader.find().await {
                Ok(address) => return address,
                Err(_) => tokio::time::sleep(backoff.next_delay()).await,
            }
        }
    }
    .boxed()
}

impl Source {
    async fn next(
        &mut self,
        leader: &Arc<LeaderTracker>,
        reader: &mut TailRunVerifier,
        stall_timeout: &mut Duration,
    ) -> Event {
        loop {
            let newer = leader.newer_than(self.term.unwrap_or(u64::MAX));
            let found = OptionFuture::from(self.search.as_mut());
            tokio::select! {
                biased;
                reply = self.replies.message() => {
                    if self.tail_at_last_timeout == Position::NONE && self.last_reply.elapsed() < STALL_TIMEOUT {
                        *stall_timeout = STALL_TIMEOUT;
                    }
                    self.last_reply = Instant::now();
                    self.tail_at_last_timeout = Position::NONE;
                    self.left = None;
                    return self.on_reply(reply, leader, reader);
                }
                Some(address) = found => {
                    let has_just_failed = self.left.as_ref() == Some(&address);
                    self.search = has_just_failed.then(|| search(leader.clone(), STALL_TIMEOUT));
                    if !has_just_failed && address != self.address {
                        return Event::NewLeader;
                    }
                }
                () = newer => {
                    self.term = self.term.map(|_| leader.newest_term());
                    self.search = Some(search(leader.clone(), Duration::ZERO));
                }
                () = tokio::time::sleep_until(self.last_reply + *stall_timeout) => {
                    if self.tail_at_last_timeout > reader.next {
                        // The node may not be stalled at all: a large run on a slow network looks
                        // like silence until it has arrived completely. So the next node gets more
                        // time.
                        *stall_timeout = (*stall_timeout * 2).min(STALL_TIMEOUT_MAX);
                        let why = format!("no reply at position {}, although the tail is higher", reader.next);
                        return Event::Lost(why);
                    }
                    self.tail_at_last_timeout = leader.reported_tail();
                    self.last_reply = Instant::now();
                    leader.refresh_members_if_due(None);
                }
            }
        }
    }

    fn on_reply(
        &mut self,
        reply: Result<Option<wire::TailReply>, tonic::Status>,
        leader: &LeaderTracker,
        reader: &mut TailRunVerifier,
    ) -> Event {
        let reply = match reply {
            Ok(Some(reply)) => reply,
            Ok(None) => return Event::Lost("the node ended the stream".into()),
            Err(status) => {
                return match error_of_status(&status) {
                    error if is_final(&error) => Event::End(TailError::Failed(error)),
                    error => Event::Lost(error.to_string()),
                };
            }
        };
        match reply.kind {
            // A node reads position 0 as "from the start". This library never skips entries
            // unasked.
            Some(Kind::Run(run)) if reader.next == Position::NONE => Event::End(TailError::Gap {
                start: Position(run.from),
            }),
            Some(Kind::Run(run)) => {
                let before = reader.clone();
                let term = run.term;
                let mark = run.mark;
                match reader.verify_next_run(run) {
                    Ok(run) if leader.marks.on_run(mark) => {
                        leader.saw_term(term);
                        Event::Run(run)
                    }
                    Ok(_) => {
                        *reader = before;
                        Event::Lost("the node has another branch".into())
                    }
                    Err(broken) => Event::Broken(broken),
                }
            }
            Some(Kind::Gap(gap)) if gap.start > reader.next.0 => Event::End(TailError::Gap {
                start: Position(gap.start),
            }),
            Some(Kind::Gap(gap)) => Event::End(TailError::Failed(Error::Protocol(format!(
                "the node reports position {0} as trimmed, but says that the journal begins at {1}",
                reader.next, gap.start
            )))),
            Some(Kind::Behind(behind)) => Event::Lost(format!(
                "the node has no entries below {}",
                behind.holds_from
            )),
            None => Event::Lost("an empty reply".into()),
        }
    }
}

/// Whether every node would answer the same, now and later.
fn is_final(error: &Error) -> bool {
    match error {
        Error::Refused(refusal) => !refusal.reason.is_transient(),
        Error::Unavailable(_) | Error::Unconfirmed(_) => false,
        Error::Protocol(_) | Error::Shorter { .. } => true,
    }
}
