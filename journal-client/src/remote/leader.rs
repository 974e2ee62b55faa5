//! Tracks the leader of a journal, and the newest term and highest tail that this client has seen.
//!
//! Nodes name the leader in their replies and refusals; such a name is a *hint*. The client uses
//! the named node until a call to it fails. The client then marks that node as failed, and avoids
//! it for the rest of the term. The client tries the failed node again in that term only if a
//! majority of the nodes still name that node as the leader, or if no node names another leader.
//!
//! Slowness discards no call to the leader. While the leader is silent, the client asks the other
//! nodes, and gives the call up only if they name another leader, or after [`LONG_DEADLINE`]. Those
//! questions have a rate limit, so that they do not starve a slow machine further.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use proto::journal as wire;
use proto::journal::journal_client::JournalClient;
use proto::{JournalId, Position};
use tokio::sync::watch;
use tokio::time::{Duration, Instant, timeout, timeout_at};
use tonic::{Response, Status};

use super::marks::BranchMarks;
use super::nodes::{ClusterChannel, NodeConnections};
use crate::LONG_DEADLINE;
use crate::backoff::Backoff;
use crate::error::{Error, Refusal, RefusalReason};
use crate::metrics::ClientMetrics;
use crate::refusal::error_of_status;

pub(crate) struct LeaderTracker {
    pub nodes: Arc<NodeConnections>,
    pub id: JournalId,
    pub attempt_timeout: Duration,
    pub leader_timeout: Duration,
    pub metrics: ClientMetrics,
    pub marks: BranchMarks,
    state: Mutex<State>,
    searching: tokio::sync::Mutex<()>,
    newest_term: watch::Sender<u64>,
    highest_tail: AtomicU64,
    /// The highest tail in a description. It proves nothing, because the node may hold another
    /// branch than the majority.
    described_tail: AtomicU64,
}

#[derive(Default)]
struct State {
    address: Option<String>,
    /// Nodes that were named as leader of the newest term, but did not answer as a leader would.
    failed: BTreeSet<String>,
    /// The node that refuses calls with `NotReady`, and the time of its first such refusal.
    unready: Option<(String, Instant)>,
    /// When the member list was last requested. `None` if a refresh is due now.
    refreshed: Option<Instant>,
    /// The rate limit of [`LeaderTracker::ask_others`]. `None` before the first question.
    asking: Option<Asking>,
    /// The last leader that a node has named for the newest term, and that term.
    named: Option<(u64, String)>,
    /// The calls of [`LeaderTracker::describe`], by address. A closed channel belongs to a finished
    /// call.
    describing: BTreeMap<String, Describing>,
}

/// Receives the outcome of a call that several callers share.
type Describing = watch::Receiver<Option<Result<wire::DescribeReply, Error>>>;

/// A rate limit (leaky bucket): about a second of questions every [`ASK_OTHERS_EVERY`], and then
/// one every [`ASK_OTHERS_SLOWLY`]. It spans calls, because a leader with a slow disk falls silent
/// again after each answer.
#[derive(Clone, Copy)]
struct Asking {
    /// The earliest time for the next question.
    next: Instant,
    /// When the questions so far would be over, had they all been asked slowly.
    drained: Instant,
}

impl Asking {
    /// The state after a question at `now`.
    fn after(before: Option<Asking>, now: Instant) -> Asking {
        let drained = before.map_or(now, |before| before.drained.max(now)) + ASK_OTHERS_SLOWLY;
        let excess = (drained - now).saturating_sub(ASK_OTHERS_SLOWLY * BURST);
        Asking {
            next: now + excess.max(ASK_OTHERS_EVERY),
            drained,
        }
    }
}

/// A leader that has not answered for this long may be frozen or cut off, so the client asks the
/// other nodes. They need more than twice this time to replace such a leader.
pub(super) const SILENT: Duration = Duration::from_millis(200);
/// Interval at which the other nodes are asked then, so that a failover is noticed soon.
const ASK_OTHERS_EVERY: Duration = Duration::from_millis(50);
/// The interval once the silence has outlasted a fast failover, or keeps coming back.
const ASK_OTHERS_SLOWLY: Duration = Duration::from_millis(250);
/// Number of questions by which the client may be ahead of the slow interval. It lasts for a second
/// at the fast one.
const BURST: u32 = 16;

/// Interval at which a running client refreshes the member list. A separate call is needed, because
/// append and tail streams do not carry the list.
const MEMBERS_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// How long a new leader may take to commit its first entry before this client looks for another
/// leader.
const UNREADY_MAX: Duration = Duration::from_millis(500);

/// Limit on the size of `State::failed`. The set could otherwise grow without bound, because nodes
/// may name any address as the leader.
const FAILED_MAX: usize = 64;

impl LeaderTracker {
    pub fn new(
        nodes: Arc<NodeConnections>,
        id: JournalId,
        metrics: ClientMetrics,
        attempt_timeout: Duration,
        leader_timeout: Duration,
    ) -> Self {
        LeaderTracker {
            nodes,
            id,
            attempt_timeout,
            leader_timeout,
            metrics,
            marks: BranchMarks::default(),
            state: Mutex::default(),
            searching: tokio::sync::Mutex::default(),
            newest_term: watch::Sender::new(0),
            highest_tail: AtomicU64::new(0),
            described_tail: AtomicU64::new(0),
        }
    }

    // ---- what was seen ---------------------------------------------------------------------

    /// Records that some node knows the leader of `term`. If the term is new, the previous leader
    /// is forgotten.
    pub fn saw_term(&self, term: u64) {
        if term <= *self.newest_term.borrow() {
            return;
        }
        let mut state = self.state.lock();
        self.newest_term.send_if_modified(|newest| {
            let newer = term > *newest;
            if newer {
                *newest = term;
                state.address = None;
                state.failed.clear();
            }
            newer
        });
    }

    /// Records that the node has proved to lead `term`.
    pub fn leads(&self, address: &str, term: u64) {
        self.saw_term(term);
        let mut state = self.state.lock();
        if term >= self.newest_term() && state.address.as_deref() != Some(address) {
            state.address = Some(address.to_owned());
        }
        state.failed.remove(address);
        state.unready = None;
    }

    /// Records that a majority has confirmed the leader of `term`, after this client had seen
    /// `seen_before`. If that term is higher, it came from a node with another branch, and must
    /// not keep this client from the working leader.
    pub fn confirmed(&self, term: u64, seen_before: u64) {
        if term < seen_before {
            self.newest_term.send_if_modified(|newest| {
                let is_unchanged = *newest == seen_before;
                if is_unchanged {
                    *newest = term;
                }
                is_unchanged
            });
        }
    }

    pub fn newest_term(&self) -> u64 {
        *self.newest_term.borrow()
    }

    /// Returns once a newer term than `term` has been seen.
    pub async fn newer_than(&self, term: u64) {
        let mut newest = self.newest_term.subscribe();
        let seen = newest.wait_for(|newest| *newest > term).await;
        seen.expect("the sender lives as long as this borrow");
    }

    pub fn saw_tail(&self, tail: Position) {
        self.highest_tail.fetch_max(tail.0, Ordering::Relaxed);
    }

    pub fn highest_tail(&self) -> Position {
        Position(self.highest_tail.load(Ordering::Relaxed))
    }

    /// The highest tail that any node has reported.
    pub fn reported_tail(&self) -> Position {
        self.highest_tail()
            .max(Position(self.described_tail.load(Ordering::Relaxed)))
    }

    /// Asks `serving`, the node that serves the caller's stream, for the member list, at most once
    /// per [`MEMBERS_REFRESH_INTERVAL`]. A stream can last for weeks while members are replaced.
    /// Without the refresh, all other nodes that the client knows might be gone by the time the
    /// leader fails.
    ///
    /// A reader that gets no replies from its node passes `None`, and then all nodes are asked.
    /// Their answers also carry the tail and the term. So if the reader's node is partitioned, the
    /// client learns from the other nodes that the journal has moved on.
    pub fn refresh_members_if_due(self: &Arc<Self>, serving: Option<&str>) {
        {
            let mut state = self.state.lock();
            if state
                .refreshed
                .is_some_and(|at| at.elapsed() < MEMBERS_REFRESH_INTERVAL)
            {
                return;
            }
            state.refreshed = Some(Instant::now());
        }
        let addresses = serving.map_or_else(
            || self.nodes.addresses(),
            |address| vec![address.to_owned()],
        );
        for address in addresses {
            self.begin_describe(&address);
        }
    }

    /// Asks all nodes but the `silent` leader who leads, in the background, unless the rate limit
    /// forbids it. A newer term wakes every call and stream that waits for that leader. Returns
    /// when to call this again.
    pub fn ask_others(self: &Arc<Self>, silent: &str) -> Instant {
        let now = Instant::now();
        let asking = {
            let mut state = self.state.lock();
            if let Some(asking) = state.asking.filter(|asking| now < asking.next) {
                return asking.next;
            }
            let asking = Asking::after(state.asking, now);
            state.asking = Some(asking);
            asking
        };
        for address in self.nodes.addresses() {
            if address != silent {
                self.begin_describe(&address);
            }
        }
        asking.next
    }

    /// Awaits a call to the leader at `address`, which may be repeated. Gives the call up only if
    /// it is slow and there is another leader, or after [`LONG_DEADLINE`].
    pub async fn unless_replaced<T>(
        self: &Arc<Self>,
        address: &str,
        call: impl Future<Output = Result<T, Error>>,
    ) -> Option<Result<T, Error>> {
        let term = self.newest_term();
        let began = Instant::now();
        let replaced = async {
            tokio::time::sleep(SILENT).await;
            loop {
                let next = self.ask_others(address);
                if timeout_at(next, self.newer_than(term)).await.is_ok() {
                    return;
                }
                // The address may come from a node that is behind, so that the real leader's term
                // is not new to this client. This waits until the other nodes have been asked,
                // because an older answer may be behind, too.
                if began.elapsed() >= self.attempt_timeout
                    && self.named().is_some_and(|named| named != address)
                {
                    return self.failed(address);
                }
            }
        };
        tokio::select! {
            biased;
            answer = call => Some(answer),
            () = replaced => None,
            () = tokio::time::sleep(LONG_DEADLINE) => Some(Err(no_answer(LONG_DEADLINE))),
        }
    }

    /// The leader of the newest term, as the last node that knew it has named it.
    fn named(&self) -> Option<String> {
        let (term, address) = self.state.lock().named.clone()?;
        (term == self.newest_term()).then_some(address)
    }

    // ---- finding the leader -----------------------------------------------------------------

    /// The leader's address: the cached address if there is one, otherwise the result of asking the
    /// nodes.
    pub async fn find(self: &Arc<Self>) -> Result<String, Error> {
        if let Some(address) = self.known() {
            return Ok(address);
        }
        // Wait no longer than a search takes. The lock's holder may be a tail stream, whose reader
        // does not poll it until this call has ended.
        let _one_at_a_time = timeout(2 * self.attempt_timeout, self.searching.lock()).await;
        match self.known() {
            Some(address) => Ok(address),
            None => self.search().await,
        }
    }

    pub fn known(&self) -> Option<String> {
        self.state.lock().address.clone()
    }

    /// Records that the node did not answer as a leader would.
    pub fn failed(&self, address: &str) {
        let mut state = self.state.lock();
        if state
            .address
            .as_deref()
            .is_none_or(|known| known == address)
        {
            state.address = None;
        }
        if state.failed.len() >= FAILED_MAX {
            state.failed.clear();
        }
        state.failed.insert(address.to_owned());
    }

    /// Handles a refusal from the node at `address`. The refusal may name another node as the
    /// leader. Returns true if the client adopts that node as the leader. It never adopts a node
    /// that is marked as failed.
    pub fn refused(&self, address: &str, refusal: &Refusal) -> bool {
        if refusal.reason == RefusalReason::Syncing {
            // A majority has just confirmed this leader.
            return false;
        }
        if refusal.reason == RefusalReason::NotReady
            && refusal.leader.is_none()
            && self.may_become_ready(address)
        {
            // The node is probably a new leader whose first entry is not committed yet, so keep it
            // as the leader. A node that stays unready for longer than `UNREADY_MAX` cannot run the
            // journal at present. The code below marks such a node as failed, so that the client
            // asks the other nodes who leads.
            return false;
        }
        self.failed(address);
        let mut state = self.state.lock();
        let named = refusal
            .leader
            .as_ref()
            .filter(|hint| !state.failed.contains(*hint))
            .cloned();
        match named {
            Some(hint) if state.address.is_none() => {
                state.address = Some(hint);
                // The named leader may be a new member that this client does not know yet. Mark a
                // refresh of the member list as due, so that the first answer from that leader
                // triggers one.
                state.refreshed = None;
                true
            }
            _ => false,
        }
    }

    /// Records that the node is unready, and returns whether it has been so for less than
    /// [`UNREADY_MAX`].
    fn may_become_ready(&self, address: &str) -> bool {
        let mut state = self.state.lock();
        let since = state
            .unready
            .as_ref()
            .filter(|(unready, _)| unready == address)
            .map(|(_, since)| *since);
        match since {
            Some(since) if since.elapsed() > UNREADY_MAX => {
                state.unready = None;
                false
            }
            Some(_) => true,
            None => {
                state.unready = Some((address.to_owned(), Instant::now()));
                true
            }
        }
    }

    /// Asks all nodes in parallel who the leader is, and returns the first hint that is neither
    /// from an older term nor marked as failed. If there is no such hint, returns the hint with the
    /// highest term. Stops waiting for further replies once a majority has named the same leader,
    /// and soon after a majority has replied at all.
    async fn search(self: &Arc<Self>) -> Result<String, Error> {
        let addresses = self.nodes.addresses();
        let majority = addresses.len() / 2 + 1;
        let mut replies: FuturesUnordered<_> = addresses
            .into_iter()
            .map(|address| async move {
                let reply = self.describe(&address).await;
                (address, reply)
            })
            .collect();
        let mut named: BTreeMap<(u64, String), usize> = BTreeMap::new();
        let mut refusals = Vec::new();
        let mut errors = Vec::new();
        let mut replied = 0;
        loop {
            // During an election the nodes name no leader, and the node that has not replied may be
            // the frozen one.
            let wait = if replied >= majority {
                ASK_OTHERS_EVERY
            } else {
                self.attempt_timeout
            };
            let (address, reply) = match timeout(wait, replies.next()).await {
                Ok(Some(next)) => next,
                Ok(None) => break,
                Err(_) => {
                    // On slow machines, the answers may always arrive between two searches.
                    if let Some(leader) = self.named().filter(|_| replied == 0) {
                        return Ok(leader);
                    }
                    errors.push(format!("{} more: {}", replies.len(), no_answer(wait)));
                    break;
                }
            };
            replied += usize::from(reply.is_ok());
            let reply = match reply {
                Ok(reply) => reply,
                Err(error) => {
                    errors.push(format!("{address}: {error}"));
                    if let Error::Refused(refusal) = error {
                        refusals.push(refusal);
                    }
                    continue;
                }
            };
            let Some(leader) = reply.leader.filter(|node| !node.address.is_empty()) else {
                errors.push(format!("{address}: no known leader"));
                continue;
            };
            // A leader names itself as the member list does, which is wrong after a move. If that
            // address has failed, the one at which the leader has just answered serves instead.
            let has_moved = leader.node_id == reply.node_id
                && self.state.lock().failed.contains(&leader.address);
            let leader = if has_moved { address } else { leader.address };
            if reply.term >= self.newest_term() {
                let mut state = self.state.lock();
                if !state.failed.contains(&leader) {
                    state.address = Some(leader.clone());
                    return Ok(leader);
                }
            }
            let count = named.entry((reply.term, leader)).or_default();
            *count += 1;
            if *count >= majority {
                break;
            }
        }
        if let Some(((_, leader), _)) = named.pop_last() {
            return Ok(leader);
        }
        match refusals.pop() {
            Some(refusal) if refusals.len() + 1 >= majority => Err(Error::Refused(refusal)),
            _ => Err(Error::Unavailable(errors.join("; "))),
        }
    }

    /// Asks a node to describe the journal. All callers share one call to each node, which goes on
    /// if they stop waiting. So the answer may be older than this call.
    async fn describe(self: &Arc<Self>, address: &str) -> Result<wire::DescribeReply, Error> {
        let mut describing = self.begin_describe(address);
        let outcome = describing.wait_for(Option::is_some).await;
        let outcome = outcome.ok().and_then(|outcome| outcome.clone());
        outcome.unwrap_or_else(|| Err(Error::Unavailable("the runtime is shutting down".into())))
    }

    /// Begins the shared call to a node, unless it is under way. It records what it learns.
    fn begin_describe(self: &Arc<Self>, address: &str) -> Describing {
        let mut state = self.state.lock();
        state
            .describing
            .retain(|_, call| call.has_changed().is_ok());
        if let Some(describing) = state.describing.get(address) {
            return describing.clone();
        }
        let (outcome, describing) = watch::channel(None);
        let address = address.to_owned();
        state.describing.insert(address.clone(), describing.clone());
        drop(state);
        let leader = self.clone();
        tokio::spawn(async move {
            let described = leader.describe_within(&address, LONG_DEADLINE).await;
            outcome.send_replace(Some(described));
        });
        describing
    }

    /// Like [`LeaderTracker::describe`], with a call of its own.
    pub async fn describe_within(
        &self,
        address: &str,
        limit: Duration,
    ) -> Result<wire::DescribeReply, Error> {
        let which = Some(wire::describe_request::Which::Id(self.id.0));
        let mut client = self.nodes.writing(address)?;
        let reply = within(limit, client.describe(wire::DescribeRequest { which })).await?;
        self.nodes.check_cluster(&reply.cluster_id)?;
        self.described_tail.fetch_max(reply.tail, Ordering::Relaxed);
        // Recording a newer term makes the client leave the current leader. So record the term only
        // if it has a leader, because a term without one may belong to a candidate that is never
        // elected.
        if reply.leader.is_some() {
            self.saw_term(reply.term);
        }
        // If the node is still in an older term, ignore its member list, because the list may be
        // stale.
        if reply.term >= self.newest_term() {
            self.nodes.update_members(&reply.nodes);
            if let Some(leader) = reply.leader.as_ref().filter(|it| !it.address.is_empty()) {
                self.state.lock().named = Some((reply.term, leader.address.clone()));
            }
        }
        Ok(reply)
    }

    // ---- calls -----------------------------------------------------------------------------

    /// Awaits a call that another node can serve as well, within `attempt_timeout`.
    pub async fn attempt<T>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Error> {
        within(self.attempt_timeout, call).await
    }

    /// Sends an idempotent call that only the leader answers. Retries at the current leader until
    /// the call succeeds or the deadline passes.
    pub async fn ask<T, F>(
        self: &Arc<Self>,
        call: impl Fn(JournalClient<ClusterChannel>) -> F + Send,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        let deadline = Instant::now() + self.leader_timeout;
        let mut backoff = Backoff::LEADER;
        loop {
            let failure = match self.ask_once(&call).await {
                Ok((_, answer)) => return Ok(answer),
                Err(failure) => failure,
            };
            let wait = if failure.retry_at_once {
                Duration::ZERO
            } else {
                backoff.next_delay()
            };
            if failure.is_final() || Instant::now() + wait >= deadline {
                return Err(failure.error);
            }
            self.metrics.retries.increment(1);
            tokio::time::sleep(wait).await;
        }
    }

    /// Makes one attempt of a call that only the leader answers. Returns the answer and the address
    /// it came from.
    pub async fn ask_once<T, F>(
        self: &Arc<Self>,
        call: &(impl Fn(JournalClient<ClusterChannel>) -> F + Send),
    ) -> Result<(String, T), FailedAttempt>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        let address = self.find().await.map_err(FailedAttempt::later)?;
        let client = self.nodes.writing(&address).map_err(FailedAttempt::later)?;
        match self
            .unless_replaced(&address, answer_of(call(client)))
            .await
            .ok_or_else(FailedAttempt::replaced)?
        {
            Ok(answer) => Ok((address, answer)),
            Err(error) => Err(self.classify(&address, error)),
        }
    }

    /// Updates what is known about the leader after a failed call to it, and decides whether to
    /// retry at once.
    pub fn classify(&self, address: &str, error: Error) -> FailedAttempt {
        let retry_at_once = match &error {
            Error::Refused(refusal) if refusal.reason.is_node_specific() => {
                self.refused(address, refusal)
            }
            Error::Refused(_) => false,
            Error::Unavailable(_)
            | Error::Unconfirmed(_)
            | Error::Protocol(_)
            | Error::Shorter { .. } => {
                self.failed(address);
                false
            }
        };
        FailedAttempt {
            error,
            retry_at_once,
        }
    }
}

pub(super) async fn answer_of<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Error> {
    let response = call.await.map_err(|status| error_of_status(&status))?;
    Ok(response.into_inner())
}

pub(super) async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Error> {
    let answer = timeout(limit, answer_of(call)).await;
    answer.unwrap_or_else(|_| Err(no_answer(limit)))
}

pub(super) fn no_answer(limit: Duration) -> Error {
    Error::Unavailable(format!("no answer in {limit:?}"))
}

/// A failed attempt.
#[derive(Debug)]
pub(crate) struct FailedAttempt {
    pub error: Error,
    /// True if another node is known to lead, so that the next attempt need not wait.
    pub retry_at_once: bool,
}

impl FailedAttempt {
    fn later(error: Error) -> Self {
        FailedAttempt {
            error,
            retry_at_once: false,
        }
    }

    pub fn replaced() -> Self {
        FailedAttempt {
            error: Error::Unavailable("the leader was replaced before it answered".into()),
            retry_at_once: true,
        }
    }

    /// Whether another attempt would get the same answer.
    pub fn is_final(&self) -> bool {
        match &self.error {
            Error::Refused(refusal) => !refusal.reason.is_node_specific(),
            Error::Protocol(_) | Error::Shorter { .. } => true,
            Error::Unavailable(_) | Error::Unconfirmed(_) => false,
        }
    }

    /// The refusal for entries that were never sent because of this failure.
    pub fn into_refusal(self) -> Refusal {
        match self.error {
            Error::Refused(refusal) => refusal,
            other => Refusal::new(RefusalReason::NotLeader, other.to_string()),
        }
    }
}
