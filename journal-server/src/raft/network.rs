//! The outgoing side of openraft's network. Replication is pipelined on a peer's bulk connection,
//! with a window for flow control. Snapshots use that connection, too. All other calls use the
//! peer's control streams. Every call waits for [`LONG_DEADLINE`], whatever openraft suggests,
//! because a late answer is better than none.
//!
//! Quarantine: if a follower's log holds less than the follower acknowledged to this leader, the
//! follower has lost entries. Those entries may have been committed because of its acknowledgement.
//! This leader then logs an error, quarantines the follower, and never sends to it again, because
//! further replication would hide the loss.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use journal_client::LONG_DEADLINE;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use proto::Trouble;
use proto::peer::{self, append_entries_reply, control_reply, control_request};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::acknowledged::AcknowledgedByFollowers;
use super::feed::{PIPELINE, ReplicationFeed, SendWindow, never_abandoned, request_out};
use super::forks::ForkDetector;
use super::notices::{NoticeAnnouncer, SyncNoticeContext};
use super::peer_channel::{self, PeerChannel};
use super::peers::{PeerConnection, PeerConnections};
use super::progress::CommitProgressTracker;
use super::state_machine::SnapshotData;
use super::types::{self, RaftVote, TypeConfig};
use crate::state::GroupMember;
use journal_log::{self, Log};

/// Creates the links from this node to the other members of one group.
pub struct PeerLinkFactory {
    pub group: u64,
    pub log: Log,
    pub progress: Arc<CommitProgressTracker>,
    pub peers: Arc<PeerConnections>,
    pub acknowledged: Arc<AcknowledgedByFollowers>,
    pub(super) notices: Arc<SyncNoticeContext>,
    /// The links send into this channel the id of every follower that has lost entries, so that the
    /// catalogue can record it as quarantined. A report is dropped if the channel is full. That is
    /// harmless, because the membership reconciler also reports
    /// [`AcknowledgedByFollowers::detected_losses`], again and again until the catalogue lists
    /// those nodes.
    pub lost: mpsc::Sender<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lane {
    Bulk,
    Heartbeat,
}

/// What a follower had acknowledged before a call began. Only this counts as lost if the answer
/// lacks it, because a newer stream may have overtaken the call.
#[derive(Clone, Copy)]
struct Before {
    term: u64,
    last: Option<journal_log::LogId>,
}

/// The link to one follower.
pub struct Link {
    group: u64,
    target: u64,
    log: Log,
    progress: Arc<CommitProgressTracker>,
    peer: Arc<PeerConnection>,
    lane: Lane,
    acknowledged: Arc<AcknowledgedByFollowers>,
    notices: Arc<SyncNoticeContext>,
    lost: mpsc::Sender<u64>,
    forks: Arc<ForkDetector>,
    /// The last heartbeat has succeeded. So the follower has compared the branches, and has not
    /// restarted since.
    is_compared: bool,
}

/// What the results of one replication stream keep from one reply to the next.
struct ReplyStreamState<'s> {
    link: &'s mut Link,
    replies: tonic::Streaming<peer::AppendEntriesReply>,
    channel: watch::Receiver<PeerChannel>,
    window: Arc<SendWindow>,
    announcer: Arc<NoticeAnnouncer>,
    given_up: Option<DropGuard>,
}

impl PeerLinkFactory {
    fn link(&self, target: u64, member: &GroupMember, lane: Lane) -> Link {
        Link {
            group: self.group,
            target,
            log: self.log.clone(),
            progress: self.progress.clone(),
            peer: self.peers.get(target, &member.address),
            lane,
            acknowledged: self.acknowledged.clone(),
            notices: self.notices.clone(),
            lost: self.lost.clone(),
            forks: self.peers.forks().clone(),
            is_compared: false,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for PeerLinkFactory {
    type Network = Link;

    async fn new_client(&mut self, target: u64, node: &GroupMember) -> Link {
        self.link(target, node, Lane::Bulk)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &GroupMember) -> Link {
        self.link(target, node, Lane::Heartbeat)
    }
}

type Rpc<T> = Result<T, RPCError<TypeConfig>>;
type AppendResults<'s> = BoxStream<'s, Rpc<AppendResult<TypeConfig>>>;

fn unreachable(why: impl ToString) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(why))
}

fn broken(status: &tonic::Status) -> RPCError<TypeConfig> {
    unreachable(format!("{}: {}", status.code(), status.message()))
}

/// Awaits a step of a stream, which fails when the stream's connection is replaced.
async fn unless_replaced<T>(
    channel: &mut watch::Receiver<PeerChannel>,
    step: impl Future<Output = tonic::Result<T>>,
) -> tonic::Result<T> {
    tokio::select! {
        biased;
        () = peer_channel::replaced(channel) => Err(tonic::Status::unavailable("the connection was replaced")),
        outcome = step => outcome,
    }
}

impl RaftNetworkV2<TypeConfig> for Link {
    type SnapshotData = SnapshotData;

    /// Refuses, because every request must pass `without_early_commit`. openraft calls this only
    /// from its default `stream_append`, which is replaced.
    async fn append_entries(
        &mut self,
        _rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<AppendResult<TypeConfig>> {
        Err(unreachable("append requests travel only on streams"))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Rpc<AppendResults<'s>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let progress = self.progress.clone();
        let input = input.map(move |request| without_early_commit(request, &progress));
        match self.lane {
            Lane::Bulk => Box::pin(self.replicate(never_abandoned(input))),
            Lane::Heartbeat => Box::pin(async move {
                let results = stream::unfold((self, input), |(link, mut input)| async move {
                    let request = input.next().await?;
                    let result = link.heartbeat(request).await;
                    Some((result, (link, input)))
                });
                Ok(results.boxed())
            }),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        self.acknowledged
            .check_election(&rpc.vote, self.target)
            .map_err(unreachable)?;
        let request = control_request::Kind::Vote(self.vote_out(&rpc));
        match self
            .peer
            .control(request, LONG_DEADLINE)
            .await
            .map_err(unreachable)?
        {
            control_reply::Kind::Vote(reply) => vote_reply_in(reply),
            _ => Err(unreachable("the reply to a vote is of another kind")),
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        self.acknowledged
            .check_election(&rpc.vote, self.target)
            .map_err(unreachable)?;
        let request = control_request::Kind::PreVote(self.vote_out(&rpc));
        match self
            .peer
            .control(request, LONG_DEADLINE)
            .await
            .map_err(unreachable)?
        {
            control_reply::Kind::PreVote(reply) => vote_reply_in(reply),
            _ => Err(unreachable("the reply to a pre-vote is of another kind")),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: RaftVote,
        snapshot: SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let membership = &snapshot.meta.last_membership;
        let request = peer::SnapshotRequest {
            group_id: self.group,
            vote: Some(types::vote_out(&vote)),
            last: snapshot.meta.last_log_id.as_ref().map(types::id_out),
            membership_at: membership.log_id().as_ref().map(types::id_out),
            membership: Some(types::membership_out(membership.membership())),
            state: snapshot.snapshot.version,
            chain: snapshot.snapshot.chain,
            branches: self.forks.for_entries(self.group),
        };
        let failed = |why: String| StreamingError::Unreachable(Unreachable::from_string(why));
        self.refuse_quarantined()
            .map_err(|error| failed(error.to_string()))?;
        let peer = &self.peer;
        let mut client = peer.bulk();
        let call = tokio::time::timeout(LONG_DEADLINE, client.snapshot(peer.stamped(request)));
        let reply = tokio::select! {
            biased;
            closed = cancel => return Err(StreamingError::Closed(closed)),
            reply = call => reply,
        };
        let reply = reply.map_err(|_| failed("the snapshot was not answered in time".into()))?;
        let reply = reply
            .map_err(|status| failed(status.to_string()))?
            .into_inner();
        let vote = types::vote_in(reply.vote).map_err(|error| failed(error.to_string()))?;
        Ok(SnapshotResponse::new(vote))
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Rpc<TransferLeaderResponse<TypeConfig>> {
        let request = control_request::Kind::Transfer(peer::TransferRequest {
            group_id: self.group,
            from: Some(types::vote_out(req.from_leader())),
            to: *req.to_node_id(),
            last: req.last_log_id().map(types::id_out),
        });
        match self
            .peer
            .control(request, LONG_DEADLINE)
            .await
            .map_err(unreachable)?
        {
            control_reply::Kind::Transfer(reply) if reply.accepted => Ok(Ok(())),
            control_reply::Kind::Transfer(reply) => Err(unreachable(reply.why)),
            _ => Err(unreachable("the reply to a transfer is of another kind")),
        }
    }
}

impl Link {
    fn vote_out(&self, rpc: &VoteRequest<TypeConfig>) -> peer::VoteRequest {
        peer::VoteRequest {
            group_id: self.group,
            vote: Some(types::vote_out(&rpc.vote)),
            last: rpc.last_log_id.as_ref().map(types::id_out),
            transfer_from: rpc.leadership_transfer_from.as_ref().map(types::vote_out),
            branches: self.forks.of(self.group),
        }
    }

    /// Sends a heartbeat. openraft takes any success only as a sign of life.
    async fn heartbeat(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Rpc<AppendResult<TypeConfig>> {
        let before = self.acknowledged_in(types::stored_vote(&rpc.vote).term);
        let has_prev = rpc.prev_log_id.is_some();
        let call = self.call(rpc);
        let reply = if is_planted!(ShortHeartbeatDeadline) {
            let deadline = std::time::Duration::from_millis(160);
            let reply = tokio::time::timeout(deadline, call).await;
            reply.map_err(unreachable)??
        } else {
            call.await?
        };
        match reply.outcome {
            Some(append_entries_reply::Outcome::Heard(_)) => Ok(Ok(None)),
            // openraft would panic.
            Some(append_entries_reply::Outcome::Conflict(_)) if !has_prev => Err(unreachable(
                "a heartbeat without a previous entry cannot conflict",
            )),
            _ => self.reply_in(reply, before),
        }
    }

    async fn call(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> Rpc<peer::AppendEntriesReply> {
        self.refuse_quarantined()?;
        let branches = if std::mem::take(&mut self.is_compared) {
            Vec::new()
        } else {
            self.forks.of(self.group)
        };
        let request = control_request::Kind::Heartbeat(peer::AppendEntries {
            branches,
            ..request_out(self.group, rpc)
        });
        let reply = self.peer.control(request, LONG_DEADLINE).await;
        match reply.map_err(unreachable)? {
            control_reply::Kind::Heartbeat(reply) => {
                self.is_compared = true;
                Ok(reply)
            }
            _ => Err(unreachable("the reply to a heartbeat is of another kind")),
        }
    }

    /// Opens a replication stream and feeds it, at most [`PIPELINE`] requests ahead of the replies.
    ///
    /// Nothing is sent before the follower has reported the end of its log, for two reasons. First,
    /// every request resets the follower's election timer, so a leader that can send but not
    /// receive would block elections each time it reopens the stream. Second, a follower that has
    /// lost entries must not be sent anything.
    async fn replicate<'s, S>(&'s mut self, mut input: S) -> Rpc<AppendResults<'s>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let Some(first) = input.next().await else {
            return Ok(stream::empty().boxed());
        };
        self.refuse_quarantined()?;
        let window = Arc::new(SendWindow {
            free: Semaphore::new(0),
            in_flight: AtomicUsize::new(0),
        });
        let term = types::stored_vote(&first.vote).term;
        let before = self.acknowledged_in(term);
        let prev = first.prev_log_id.as_ref().map(types::stored_id);
        let announcer = NoticeAnnouncer::new(self.notices.clone(), self.target, term, prev);
        let requests = ReplicationFeed::new(first, input, window.clone(), announcer.clone())
            .with_notices(self.group);
        let mut forks = Some(self.forks.clone());
        let group = self.group;
        let requests = requests.map(move |request| match forks.take() {
            Some(forks) => peer::AppendEntries {
                branches: forks.for_entries(group),
                ..request
            },
            None => request,
        });
        // End `requests` explicitly when this replication stream is abandoned, because the
        // connection keeps polling `requests` even if no task awaits the replies. Otherwise
        // `requests` would wait for ever for a place in the window.
        let given_up = CancellationToken::new();
        let requests = requests.take_until(given_up.clone().cancelled_owned());
        let given_up = given_up.drop_guard();
        let peer = &self.peer;
        let mut request = peer.stamped(requests);
        request
            .metadata_mut()
            .insert("journal-group", self.group.into());
        let (mut client, mut channel) = peer.bulk_for_stream();
        let opening = async {
            let mut replies = client.replicate(request).await?.into_inner();
            let first_reply = replies.message().await?;
            Ok((replies, first_reply))
        };
        let opening = unless_replaced(&mut channel, opening);
        let (replies, first_reply) = match tokio::time::timeout(LONG_DEADLINE, opening).await {
            Ok(opened) => opened.map_err(|status: tonic::Status| broken(&status))?,
            Err(_) => {
                return Err(unreachable(
                    "the replication stream cannot be opened in time",
                ));
            }
        };
        self.check_opening(first_reply, before)?;
        window.free.add_permits(PIPELINE);
        let state = ReplyStreamState {
            link: self,
            replies,
            channel,
            window,
            announcer,
            given_up: Some(given_up),
        };
        let results = stream::unfold(state, move |state| async move {
            let ReplyStreamState {
                link,
                mut replies,
                mut channel,
                window,
                announcer,
                given_up,
            } = state;
            // `given_up` is `None` if the previous result was a failure. The stream of results
            // then ends here.
            let given_up = given_up?;
            let result = loop {
                let waits = window.in_flight.load(Ordering::Relaxed) > 0;
                let reply = unless_replaced(&mut channel, replies.message());
                match tokio::time::timeout(LONG_DEADLINE, reply).await {
                    Ok(Ok(Some(reply))) => {
                        if matches!(reply.outcome, Some(append_entries_reply::Outcome::Full(_))) {
                            announcer.on_full();
                        }
                        let has_readers = reply.has_readers;
                        let result = link.reply_in(reply, before);
                        if let Ok(Ok(matched)) = &result {
                            announcer.on_reply(matched.as_ref().map(types::stored_id), has_readers);
                        }
                        break result;
                    }
                    Ok(Ok(None)) => return None,
                    Ok(Err(status)) => break Err(broken(&status)),
                    Err(_) if !waits => continue,
                    Err(_) => {
                        break Err(unreachable(
                            "the follower did not answer the entries in time",
                        ));
                    }
                }
            };
            window.in_flight.fetch_sub(1, Ordering::Relaxed);
            let given_up = if matches!(result, Ok(Ok(_))) {
                window.free.add_permits(1);
                Some(given_up)
            } else {
                None
            };
            let state = ReplyStreamState {
                link,
                replies,
                channel,
                window,
                announcer,
                given_up,
            };
            Some((result, state))
        });
        Ok(results.boxed())
    }

    /// Handles the first message of a stream, which reports the end of the follower's log.
    fn check_opening(&self, reply: Option<peer::AppendEntriesReply>, before: Before) -> Rpc<()> {
        let its_term = reply.as_ref().map_or(0, |reply| reply.term);
        let Some(append_entries_reply::Outcome::Opened(opened)) =
            reply.and_then(|reply| reply.outcome)
        else {
            return Err(unreachable(
                "the follower's first reply does not report the end of its log",
            ));
        };
        // If the follower is at a later term, do not check it for lost entries. A later leader may
        // rightly have truncated what the follower acknowledged to this leader.
        if its_term > before.term {
            return Err(unreachable(format!(
                "the follower is at the later term {its_term}"
            )));
        }
        let last = opened.last.map(|id| journal_log::LogId {
            term: id.term,
            position: id.position,
        });
        self.check_loss(before, last)
    }

    fn refuse_quarantined(&self) -> Rpc<()> {
        if self.acknowledged.is_quarantined(self.target) {
            Err(unreachable(
                "quarantined: it lost what it had acknowledged, and needs a new id",
            ))
        } else {
            Ok(())
        }
    }

    fn acknowledged_in(&self, term: u64) -> Before {
        Before {
            term,
            last: self.acknowledged.last_of(self.target, term),
        }
    }

    /// Quarantines the follower if its log, which ends at `last`, lacks what it had acknowledged.
    /// Fails if the follower is quarantined.
    fn check_loss(&self, before: Before, last: Option<journal_log::LogId>) -> Rpc<()> {
        self.refuse_quarantined()?;
        let node = self.target;
        let term = before.term;
        if before.last > last && self.acknowledged.quarantine(node, term) {
            let acknowledged = self.acknowledged.last_of(node, term);
            tracing::error!(
                trouble = %Trouble::NODE_QUARANTINED,
                journal = self.log.name(),
                node = %proto::NodeId(node),
                term,
                acknowledged = acknowledged.map(tracing::field::display),
                shown = last.map(tracing::field::display),
                "a follower holds fewer entries than it acknowledged: it is quarantined and needs a new id"
            );
            let _ = self.lost.try_send(node);
        }
        self.refuse_quarantined()
    }

    fn reply_in(
        &self,
        reply: peer::AppendEntriesReply,
        before: Before,
    ) -> Rpc<AppendResult<TypeConfig>> {
        use append_entries_reply::Outcome;
        let term = reply.term;
        let outcome = reply
            .outcome
            .ok_or_else(|| unreachable("a reply without an outcome"))?;
        Ok(match outcome {
            Outcome::Matched(matched) => {
                let upto = types::maybe_id_in(matched.upto).map_err(unreachable)?;
                self.acknowledged.note_answer(self.target);
                if let Some(upto) = &upto {
                    self.acknowledged
                        .matched(self.target, term, types::stored_id(upto));
                }
                Ok(upto)
            }
            Outcome::Conflict(conflict) => {
                let at = conflict
                    .at
                    .ok_or_else(|| unreachable("a conflict without a position"))?;
                let at = types::stored_id(&types::id_in(at).map_err(unreachable)?);
                let seen = journal_log::LogId {
                    position: at.position.saturating_sub(1),
                    ..at
                };
                // The conflict shows that the follower lacks the entry `at`, so treat its log as
                // ending just before `at`. If the follower had acknowledged that entry, it has lost
                // entries. This holds for replies to heartbeats, too.
                self.check_loss(before, Some(seen))?;
                let samples: Result<_, _> =
                    conflict.samples.into_iter().map(types::id_in).collect();
                Err(AppendError::Conflict {
                    log_id: types::log_id(at),
                    hint: Some(ConflictHint::new(samples.map_err(unreachable)?)),
                })
            }
            Outcome::HigherVote(vote) => {
                let vote = types::vote_in(Some(vote)).map_err(unreachable)?;
                Err(AppendError::HigherVote(vote))
            }
            Outcome::Full(full) => {
                return Err(unreachable(format!(
                    "its disk is out of space: {}",
                    full.space_level
                )));
            }
            Outcome::Refused(why) => return Err(unreachable(why)),
            Outcome::Heard(_) => return Err(unreachable("the reply acknowledges nothing")),
            Outcome::Opened(_) => {
                return Err(unreachable("the follower sent a second opening reply"));
            }
        })
    }
}

/// No follower may learn of a commit before this leader's own tail has risen. Otherwise it could
/// deliver an entry that the leader's next tail check misses. openraft rarely yields between the
/// two steps. If it has, the next request or heartbeat carries the commit.
fn without_early_commit(
    mut request: AppendEntriesRequest<TypeConfig>,
    progress: &CommitProgressTracker,
) -> AppendEntriesRequest<TypeConfig> {
    let tail = progress.get().tail;
    request.leader_commit = request.leader_commit.filter(|commit| commit.index() < tail);
    request
}

fn vote_reply_in(reply: peer::VoteReply) -> Rpc<VoteResponse<TypeConfig>> {
    let vote = types::vote_in(reply.vote).map_err(unreachable)?;
    let last_log_id = types::maybe_id_in(reply.last).map_err(unreachable)?;
    Ok(VoteResponse {
        vote,
        vote_granted: reply.granted,
        last_log_id,
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use local_cluster::eventually;

    use super::*;
    use crate::raft::fake_peer::{self, FakePeer};
    use crate::raft::feed::tests::request;
    use journal_log::disk::fault::FaultDisk;
    use journal_log::{LogId, LogOptions, OpenedLog, OwnerIds};

    /// Creates the link from the leader of term 1 to a follower.
    async fn link_to(follower: &FakePeer) -> Link {
        let ids = OwnerIds {
            cluster: 1,
            node: 1,
            group: 1,
        };
        let opened = journal_log::open(
            FaultDisk::new(7).mount(),
            Path::new("/1"),
            ids,
            LogOptions::default(),
        );
        let Ok(OpenedLog::Ready { log, .. }) = opened else {
            panic!("an empty disk is not damaged")
        };
        let member = GroupMember::standalone("n2", follower.serve().await);
        let network = PeerLinkFactory {
            group: 1,
            log,
            progress: Arc::new(CommitProgressTracker::new(1)),
            peers: Arc::new(fake_peer::peers()),
            acknowledged: Arc::default(),
            notices: Arc::default(),
            lost: mpsc::channel(1).0,
        };
        network.link(2, &member, Lane::Bulk)
    }

    #[tokio::test]
    async fn a_follower_gets_no_entry_before_it_reports_its_log_end() {
        let follower = FakePeer::default();
        let mut link = link_to(&follower).await;
        let becomes = async |count: fn(&FakePeer) -> usize, wanted| {
            eventually("the count is reached", async || count(&follower) >= wanted)
                .await
                .unwrap();
            // Show that nothing more is sent.
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert_eq!(
                count(&follower),
                wanted,
                "the count must not exceed the wanted value"
            );
        };
        tokio::spawn(async move {
            let _results = link
                .replicate(stream::iter((1..).map(request)))
                .await
                .unwrap();
            std::future::pending::<()>().await
        });
        becomes(FakePeer::replication_streams, 1).await;
        assert_eq!(
            follower.append_requests(),
            0,
            "requests of an isolated leader would delay the election"
        );
        follower.opening_permits.add_permits(1);
        becomes(FakePeer::append_requests, PIPELINE).await;
    }

    #[tokio::test]
    async fn an_abandoned_stream_reads_no_more_entries() {
        let follower = FakePeer::default();
        let mut link = link_to(&follower).await;
        let asked = Arc::new(());
        let requests = || {
            let asked = asked.clone();
            stream::iter(1..).map(move |position| {
                let _asked = &asked;
                request(position)
            })
        };
        let ends = async |what: &str| {
            eventually(what, async || Arc::strong_count(&asked) == 1)
                .await
                .unwrap()
        };

        follower.opening_permits.add_permits(2);
        // The follower reports a later term, so opening the stream fails.
        follower.promise(peer::ConfirmReply {
            term: 2,
            last: None,
        });
        assert!(link.replicate(requests()).await.is_err());
        ends("the requests must end if the stream cannot be opened").await;

        follower.promise(peer::ConfirmReply::default());
        let results = link.replicate(requests()).await.unwrap();
        eventually("the window is full", async || {
            follower.append_requests() >= PIPELINE
        })
        .await
        .unwrap();
        drop(results);
        ends("the requests must end even if the window is full").await;
    }

    #[tokio::test]
    async fn a_stream_that_fails_reads_no_more_entries() {
        let follower = FakePeer::default();
        let mut link = link_to(&follower).await;
        follower.opening_permits.add_permits(1);
        let read = Arc::new(AtomicUsize::new(0));
        let requests = {
            let read = read.clone();
            stream::iter(1..).map(move |position| {
                read.fetch_add(1, Ordering::Relaxed);
                request(position)
            })
        };
        let mut results = link.replicate(requests).await.unwrap();
        eventually("the window is full", async || {
            follower.append_requests() >= PIPELINE
        })
        .await
        .unwrap();
        tokio::time::pause();
        assert!(
            matches!(results.next().await, Some(Err(_))),
            "no node answers"
        );
        tokio::time::resume();
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(read.load(Ordering::Relaxed), PIPELINE);
        assert!(results.next().await.is_none());
    }

    #[tokio::test]
    async fn a_stream_without_answers_is_closed() {
        let follower = FakePeer::default();
        let mut link = link_to(&follower).await;
        follower.opening_permits.add_permits(1);
        let mut results = link
            .replicate(stream::iter((1..).map(request)))
            .await
            .unwrap();
        eventually("a request arrives", async || follower.append_requests() > 0)
            .await
            .unwrap();
        // The connection stays open, but no reply comes. Paused time skips the wait.
        tokio::time::pause();
        let result = tokio::time::timeout(2 * LONG_DEADLINE, results.next()).await;
        assert!(matches!(
            result.expect("the stream must time out"),
            Some(Err(_))
        ));
    }

    #[tokio::test]
    async fn a_truncation_by_a_later_leader_is_no_loss() {
        let follower = FakePeer::default();
        let mut link = link_to(&follower).await;
        link.acknowledged.matched(2, 1, LogId::new(1, 100));
        let acknowledged = link.acknowledged.clone();
        let shown = peer::LogId {
            term: 1,
            position: 89,
        };
        for (term, lost) in [(2, false), (1, true)] {
            follower.promise(peer::ConfirmReply {
                term,
                last: Some(shown),
            });
            follower.opening_permits.add_permits(1);
            let opened = link
                .replicate(stream::iter((1..).map(request)))
                .await
                .map(drop);
            assert!(opened.is_err(), "in term {term}");
            assert_eq!(acknowledged.is_quarantined(2), lost, "in term {term}");
        }
        assert_eq!(follower.append_requests(), 0);
    }

    #[tokio::test]
    async fn an_answer_that_a_newer_stream_has_overtaken_is_no_loss() {
        let follower = FakePeer::default();
        let mut link = link_to(&follower).await;
        let acknowledged = link.acknowledged.clone();
        let mut opening = std::pin::pin!(link.replicate(stream::iter([request(1)])));
        assert!(futures::poll!(&mut opening).is_pending());
        acknowledged.matched(2, 1, LogId::new(1, 100));
        follower.opening_permits.add_permits(1);
        assert!(opening.await.is_ok());
        assert!(!acknowledged.is_quarantined(2));

        acknowledged.matched(2, 3, LogId::new(3, 200));
        acknowledged.matched(2, 1, LogId::new(1, 101));
        assert_eq!(acknowledged.last_of(2, 3), Some(LogId::new(3, 200)));
    }

    #[test]
    fn no_follower_learns_of_a_commit_before_the_leaders_readers() {
        let commit = LogId::new(1, 7);
        let progress = CommitProgressTracker::new(7);
        let sent = || {
            let mut request = request(8);
            request.leader_commit = Some(types::log_id(commit));
            without_early_commit(request, &progress).leader_commit
        };
        assert_eq!(sent(), None);
        progress.committed(commit);
        assert_eq!(sent(), Some(types::log_id(commit)));
    }
}
