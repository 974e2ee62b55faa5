//! Requests from peers to a replica: translates them, hands them to openraft, and translates the
//! results back. An invalid message (one that a correct peer never sends) ends its stream and
//! changes nothing.

use std::sync::Arc;

use futures::{Stream, StreamExt, stream};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};
use openraft::storage::{Snapshot, SnapshotMeta};
use proto::peer::{self, append_entries_reply::Outcome};
use tokio::time::{Instant, timeout};

use super::RaftReplica;
use super::errors::PeerRequestError;
use super::forks::ForkDetector;
use super::notices::NoticeCommitEvaluator;
use super::state_machine::SnapshotData;
use super::types::{self, MalformedMessage, StoredMembership, TypeConfig, malformed};
use crate::state;

/// Limits how many requests of one stream may wait for their replies. A correct peer has a few in
/// flight. If a peer does not read its replies, this node stops reading its requests
/// (backpressure).
const IN_FLIGHT_MAX: usize = 64;

/// Admission: decides whether a request with these entries may be accepted. The error says why not.
pub trait ReplicationAdmission: Send + Sync + 'static {
    fn takes(&self, entries: &[peer::LogEntry]) -> Result<(), peer::Full>;
}

impl RaftReplica {
    /// Serves one replication stream. The first reply reports this node's term and the durable end
    /// of its log.
    ///
    /// The vote and the entries reach openraft in the order of the stream, and the replies keep
    /// that order. A request for which there is no disk space ends the stream before openraft sees
    /// it.
    pub fn replicate<S>(
        self: &Arc<Self>,
        requests: S,
        admission: Arc<dyn ReplicationAdmission>,
    ) -> impl Stream<Item = peer::AppendEntriesReply> + Send + 'static
    where
        S: Stream<Item = Result<peer::AppendEntries, tonic::Status>> + Send + Unpin + 'static,
    {
        // Report the end of the log as a crash would leave it now, which is what `confirm` returns
        // (`Log::written`). `Log::durable` is unsuitable, because it already reflects truncations
        // and snapshots that are not yet written. While a snapshot is being written, `Log::durable`
        // is `None`, and the leader would conclude that this node has lost entries.
        let peer::ConfirmReply { term, last } = self.confirm();
        let opened = (term, Outcome::Opened(peer::Opened { last }));
        let delivery = NoticeCommitEvaluator::new(self.progress.clone());
        // A notice is no request, so it neither reaches openraft nor gets a reply.
        let requests = requests.filter({
            let delivery = delivery.clone();
            move |request| {
                let notice = request.as_ref().ok().and_then(|request| request.notice);
                notice.inspect(|id| {
                    delivery.on_notice(journal_log::LogId::new(id.term, id.position))
                });
                std::future::ready(notice.is_none())
            }
        });

        // An error that ends the input early is sent as the last reply.
        let (early_end, ended) = tokio::sync::oneshot::channel();
        let (terms, replied_terms) = tokio::sync::mpsc::channel(IN_FLIGHT_MAX);
        let group = self.group;
        let contact = self.contact.clone();
        let forks = self.peers.forks().clone();
        let input = stream::unfold(
            (requests, Some(early_end)),
            move |(mut requests, mut early_end)| {
                let admission = admission.clone();
                let terms = terms.clone();
                let contact = contact.clone();
                let forks = forks.clone();
                async move {
                    let request = requests.next().await?.ok()?;
                    let outcome = match admission.takes(&request.entries) {
                        Err(full) => Outcome::Full(full),
                        Ok(()) => match request_in(group, &forks, request) {
                            Ok(request) => {
                                contact.note(&request, Instant::now());
                                // Queue the request's term, which its reply must carry. Waiting for
                                // space in the channel cannot deadlock, because openraft already
                                // has the earlier requests, and each of their replies takes one
                                // term out.
                                let _ = terms.send(types::stored_vote(&request.vote).term).await;
                                return Some((request, (requests, early_end)));
                            }
                            Err(error) => Outcome::Refused(error.to_string()),
                        },
                    };
                    if let Some(early_end) = early_end.take() {
                        let _ = early_end.send(outcome);
                    }
                    None
                }
            },
        );
        let results = self.raft.stream_append(Box::pin(input)).boxed();
        let replies = stream::unfold(
            (results, replied_terms, delivery),
            |(mut results, mut terms, delivery)| async move {
                let result = results.next().await?;
                let term = terms.recv().await.unwrap_or_default();
                if let Ok(Ok(matched)) = &result {
                    delivery.on_matched(term, matched.as_ref().map(types::stored_id));
                }
                let outcome =
                    result.map_or_else(|fatal| Outcome::Refused(fatal.to_string()), result_out);
                Some(((term, outcome), (results, terms, delivery)))
            },
        );
        let last =
            stream::once(ended).filter_map(|outcome| async move { Some((0, outcome.ok()?)) });
        let readers = Arc::downgrade(&self.readers);
        stream::once(async move { opened })
            .chain(replies)
            .chain(last)
            .map(move |(term, outcome)| peer::AppendEntriesReply {
                term,
                outcome: Some(outcome),
                has_readers: readers.strong_count() > 1,
            })
    }

    /// Handles a heartbeat. The answer is `Heard` while this node waits for its disk. So a slow
    /// save of the vote, which stops openraft, does not cost the leader its lease. And a node whose
    /// disk hangs does not count as fit for a change of members.
    ///
    /// This is safe because `Heard` acknowledges no entry and confirms no read. It only renews the
    /// lease, on which no guarantee depends (`confirm.rs`).
    pub async fn heartbeat(
        &self,
        request: peer::AppendEntries,
    ) -> Result<peer::AppendEntriesReply, PeerRequestError> {
        let request = self.accept(request)?;
        let vote = types::stored_vote(&request.vote);
        let mut answer = std::pin::pin!(self.answer(request));
        let heard = peer::AppendEntriesReply {
            term: vote.term,
            outcome: Some(Outcome::Heard(peer::Heard {})),
            has_readers: false,
        };
        loop {
            if let Ok(reply) = timeout(self.heartbeat / 4, &mut answer).await {
                let reply = reply?;
                let is_matched = matches!(reply.outcome, Some(Outcome::Matched(_)));
                let is_syncing = self.log.written() < self.log.last();
                return Ok(if is_matched && is_syncing {
                    heard
                } else {
                    reply
                });
            }
            // The vote need not be synced yet, and this node need not know yet that it has won.
            let follows = |own: journal_log::Vote| own.term == vote.term && own.node == vote.node;
            if self.log.vote().is_some_and(follows) {
                return Ok(heard);
            }
        }
    }

    /// Handles one append request outside a replication stream.
    #[cfg(test)]
    async fn append(
        &self,
        request: peer::AppendEntries,
    ) -> Result<peer::AppendEntriesReply, PeerRequestError> {
        self.answer(self.accept(request)?).await
    }

    /// Checks a request, compares the branches in it, and notes the contact with its sender.
    fn accept(
        &self,
        request: peer::AppendEntries,
    ) -> Result<AppendEntriesRequest<TypeConfig>, PeerRequestError> {
        let request = request_in(self.group, self.peers.forks(), request)?;
        self.contact.note(&request, Instant::now());
        Ok(request)
    }

    async fn answer(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<peer::AppendEntriesReply, PeerRequestError> {
        let term = types::stored_vote(&request.vote).term;
        let result = self.raft.append_entries(request).await;
        let outcome = result_out(result?);
        Ok(peer::AppendEntriesReply {
            term,
            outcome: Some(outcome),
            has_readers: false,
        })
    }

    pub async fn vote(
        &self,
        request: peer::VoteRequest,
    ) -> Result<peer::VoteReply, PeerRequestError> {
        let request = self.election_in(request)?;
        Ok(vote_out(self.raft.vote(request).await?))
    }

    pub async fn pre_vote(
        &self,
        request: peer::VoteRequest,
    ) -> Result<peer::VoteReply, PeerRequestError> {
        let request = self.election_in(request)?;
        Ok(vote_out(self.raft.pre_vote(request).await?))
    }

    pub async fn transfer(
        &self,
        request: peer::TransferRequest,
    ) -> Result<peer::TransferReply, PeerRequestError> {
        let from = types::vote_in(request.from)?;
        let last = types::maybe_id_in(request.last)?;
        let request = TransferLeaderRequest::new(from, request.to, last);
        Ok(match self.raft.handle_transfer_leader(request).await? {
            Ok(()) => peer::TransferReply {
                accepted: true,
                why: String::new(),
            },
            Err(error) => peer::TransferReply {
                accepted: false,
                why: error.to_string(),
            },
        })
    }

    pub async fn snapshot(
        &self,
        request: peer::SnapshotRequest,
    ) -> Result<peer::SnapshotReply, PeerRequestError> {
        compare(self.peers.forks(), request.vote, &request.branches)?;
        let vote = leader_in(request.vote)?;
        let membership = types::membership_in(request.membership.unwrap_or_default())?;
        let last = request
            .last
            .ok_or_else(|| malformed("the snapshot's position is missing"))?;
        let last = types::id_in(last)?;
        let membership_at = types::maybe_id_in(request.membership_at)?;
        let meta = SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::new(membership_at, membership),
        };
        self.check_snapshot(&vote, types::stored_id(&last), &request.state)?;
        self.remove_conflicts(vote, types::stored_id(&last)).await?;
        let snapshot = SnapshotData {
            version: request.state,
            chain: request.chain,
        };
        let snapshot = Snapshot { meta, snapshot };
        let reply = self.raft.install_full_snapshot(vote, snapshot).await?;
        Ok(peer::SnapshotReply {
            vote: Some(types::vote_out(&reply.vote)),
        })
    }
}

impl RaftReplica {
    fn election_in(
        &self,
        request: peer::VoteRequest,
    ) -> Result<VoteRequest<TypeConfig>, PeerRequestError> {
        compare(self.peers.forks(), request.vote, &request.branches)?;
        let mut request = vote_in(request)?;
        self.acknowledged.check_election(&request.vote, self.node)?;
        // openraft ignores the lease only for a transfer from exactly this node's vote. But after a
        // split vote, a suspicion transfers from a later one (`suspicion.rs`).
        if let Some(from) = &mut request.leadership_transfer_from
            && let Some(own) = self.log.vote()
            && own.term < types::stored_vote(from).term
        {
            *from = types::vote(own);
        }
        Ok(request)
    }

    /// Refuses an invalid snapshot (one that a correct leader never sends), because it would fail
    /// an assertion in openraft. Also, the state machine makes an accepted snapshot durable, so a
    /// bad one would be loaded again at every start.
    fn check_snapshot(
        &self,
        vote: &types::RaftVote,
        at: journal_log::LogId,
        state: &[u8],
    ) -> Result<(), MalformedMessage> {
        let progress = self.progress.get();
        if at.term > types::stored_vote(vote).term
            || (at.term > progress.tail_term && at.position < progress.tail)
        {
            return Err(malformed(format!(
                "the snapshot at {at} contradicts the leader's term or this node's log"
            )));
        }
        let (state, membership_at, membership) =
            state::decode_version(state).map_err(|error| malformed(error.to_string()))?;
        types::maybe_id_in(membership_at)?;
        types::membership_in(membership)?;
        if std::mem::discriminant(&state) != std::mem::discriminant(&*self.state()) {
            return Err(malformed(
                "the snapshot holds the state of another kind of group",
            ));
        }
        Ok(())
    }

    /// Removes entries that a deposed leader wrote and that conflict with a snapshot at `at`. These
    /// entries are at or before the snapshot's position, but have a later term than the snapshot.
    ///
    /// openraft removes them by itself only if the log reaches the snapshot's position. If the log
    /// is shorter, its later term makes openraft consider the log newer than the snapshot. That
    /// fails an assertion, in builds that include openraft's assertions.
    async fn remove_conflicts(
        &self,
        vote: types::RaftVote,
        at: journal_log::LogId,
    ) -> Result<(), PeerRequestError> {
        let bounds = self.log.term_bounds();
        let Some(first) = bounds
            .iter()
            .find(|id| id.term > at.term && id.position <= at.position)
        else {
            return Ok(());
        };
        // The leader that sent this snapshot does not have the entry `first`. Pretend that this
        // leader sent an empty append request, whose previous entry is at the position of `first`
        // but has the snapshot's term. openraft then detects the conflict, and truncates the log
        // from `first` on.
        let prev = journal_log::LogId {
            term: at.term,
            position: first.position,
        };
        let probe = AppendEntriesRequest {
            vote,
            prev_log_id: Some(types::log_id(prev)),
            entries: Vec::new(),
            leader_commit: None,
        };
        let _conflict = self.raft.append_entries(probe).await?;
        Ok(())
    }
}

/// Refuses a message that carries a contradicting branch. The vote in the message names its
/// sender.
fn compare(
    forks: &ForkDetector,
    vote: Option<peer::Vote>,
    branches: &[peer::Branch],
) -> Result<(), PeerRequestError> {
    Ok(forks.check(vote.unwrap_or_default().node_id, branches)?)
}

fn request_in(
    group: u64,
    forks: &ForkDetector,
    request: peer::AppendEntries,
) -> Result<AppendEntriesRequest<TypeConfig>, PeerRequestError> {
    compare(forks, request.vote, &request.branches)?;
    if request.group_id != group {
        return Err(malformed(format!(
            "group {} on the stream of group {group}",
            request.group_id
        ))
        .into());
    }
    let writers = request.writers.into_iter().collect();
    let entries: Result<Vec<_>, _> = request
        .entries
        .into_iter()
        .map(|entry| types::entry_in(entry, &writers))
        .collect();
    let request = AppendEntriesRequest {
        vote: leader_in(request.vote)?,
        prev_log_id: types::maybe_id_in(request.prev)?,
        entries: entries?,
        leader_commit: types::maybe_id_in(request.committed)?,
    };
    check_order(&request)?;
    Ok(request)
}

/// Decodes a vote, and refuses it unless it is the vote of an elected leader. openraft asserts that
/// only leaders send entries or snapshots.
fn leader_in(vote: Option<peer::Vote>) -> Result<types::RaftVote, MalformedMessage> {
    match types::vote_in(vote)? {
        vote if types::stored_vote(&vote).committed => Ok(vote),
        vote => Err(malformed(format!(
            "{vote} is the vote of a candidate, and not of a leader"
        ))),
    }
}

/// Checks that the entries have consecutive positions, that their terms never fall, and that no
/// term exceeds the leader's. Without this check, openraft would accept such entries and the log
/// would then refuse them, which stops this replica.
fn check_order(request: &AppendEntriesRequest<TypeConfig>) -> Result<(), MalformedMessage> {
    let mut last = request.prev_log_id.as_ref().map(types::stored_id);
    let term_max = types::stored_vote(&request.vote).term;
    for entry in &request.entries {
        let id = types::stored_id(&entry.log_id);
        let (position, term_min) = last.map_or((0, 0), |last| (last.position + 1, last.term));
        if id.position != position || id.term < term_min || id.term > term_max {
            let after =
                last.map_or_else(|| "as its first".to_owned(), |last| format!("after {last}"));
            return Err(malformed(format!(
                "the leader of term {term_max} sent entry {id} {after}"
            )));
        }
        last = Some(id);
    }
    Ok(())
}

fn result_out(result: AppendResult<TypeConfig>) -> Outcome {
    match result {
        Ok(upto) => Outcome::Matched(peer::Matched {
            upto: upto.as_ref().map(types::id_out),
        }),
        Err(AppendError::Conflict { log_id, hint }) => {
            let samples = hint.iter().flat_map(|hint| &hint.log_ids);
            Outcome::Conflict(peer::Conflict {
                at: Some(types::id_out(&log_id)),
                samples: samples.map(types::id_out).collect(),
            })
        }
        Err(AppendError::HigherVote(vote)) => Outcome::HigherVote(types::vote_out(&vote)),
    }
}

fn vote_in(request: peer::VoteRequest) -> Result<VoteRequest<TypeConfig>, MalformedMessage> {
    let mut vote = VoteRequest::new(
        types::vote_in(request.vote)?,
        types::maybe_id_in(request.last)?,
    );
    if request.transfer_from.is_some() {
        vote.leadership_transfer_from = Some(types::vote_in(request.transfer_from)?);
    }
    Ok(vote)
}

fn vote_out(reply: VoteResponse<TypeConfig>) -> peer::VoteReply {
    peer::VoteReply {
        vote: Some(types::vote_out(&reply.vote)),
        granted: reply.vote_granted,
        last: reply.last_log_id.as_ref().map(types::id_out),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::path::Path;
    use std::thread::JoinHandle;

    use proto::NodeId;

    use super::*;
    use crate::identity::ClusterId;
    use crate::process::offload::BlockingOffload;
    use crate::raft::fake_peer::{FakePeer, PlaintextDialer};
    use crate::raft::progress::CommitProgressTracker;
    use crate::raft::{PeerConnections, RaftTiming, ReplicaParts, SenderIdentity, begin_log};
    use crate::state::{ControlCommand, GroupMember, GroupState, JournalGroupState};
    use journal_log::disk::fault::FaultDisk;
    use journal_log::{
        self, EntryKind, Log, LogEntry, LogId, LogOptions, OpenedLog, OwnerIds, WriterNameTable,
    };

    fn open_log(disk: &FaultDisk, options: LogOptions) -> (Log, JoinHandle<()>) {
        let ids = OwnerIds {
            cluster: 1,
            node: 1,
            group: 1,
        };
        let opened = journal_log::open(disk.mount(), Path::new("/1"), ids, options);
        let Ok(OpenedLog::Ready { log, writer, .. }) = opened else {
            panic!("an empty disk is not damaged")
        };
        (
            log,
            journal_log::spawn_writer_thread(writer, "writer".into()).expect("there are threads"),
        )
    }

    /// Node 1 of a group of three, started from its disk, and the thread of its log writer.
    async fn follower(disk: &FaultDisk) -> (Arc<RaftReplica>, JoinHandle<()>) {
        follower_with(disk, LogOptions::default()).await
    }

    async fn follower_with(
        disk: &FaultDisk,
        options: LogOptions,
    ) -> (Arc<RaftReplica>, JoinHandle<()>) {
        let (log, writer) = open_log(disk, options);
        let sender_identity = SenderIdentity {
            cluster: ClusterId(1),
            node: NodeId(1),
            level: state::LEVEL,
        };
        let parts = ReplicaParts {
            group: 1,
            node: 1,
            log,
            progress: Arc::new(CommitProgressTracker::new(1)),
            offload: BlockingOffload::Inline,
            peers: Arc::new(PeerConnections::new(
                Arc::new(PlaintextDialer),
                sender_identity,
            )),
            genesis: GroupState::Journal(JournalGroupState::default()),
            timing: RaftTiming {
                heartbeat_ms: 1000,
                election_ms_min: 60_000,
                election_ms_max: 61_000,
            },
            lost: tokio::sync::mpsc::channel(1).0,
        };
        (Arc::new(RaftReplica::start(parts).await.unwrap()), writer)
    }

    fn members() -> types::Membership {
        let member = |node: u64| {
            (
                node,
                GroupMember::standalone(format!("n{node}"), format!("127.0.0.1:{node}")),
            )
        };
        types::Membership::new(
            vec![BTreeSet::from([1, 2, 3])],
            (1..=3).map(member).collect::<BTreeMap<_, _>>(),
        )
        .unwrap()
    }

    fn vote(term: u64, node_id: u64) -> Option<peer::Vote> {
        Some(peer::Vote {
            term,
            node_id,
            committed: true,
        })
    }

    fn wire(id: LogId) -> peer::LogId {
        peer::LogId {
            term: id.term,
            position: id.position,
        }
    }

    fn entry(
        term: u64,
        position: u64,
        kind: EntryKind,
        body: impl Into<bytes::Bytes>,
    ) -> peer::LogEntry {
        types::log_entry_out(
            LogEntry::new(LogId::new(term, position), kind, body),
            &mut WriterNameTable::default(),
        )
    }

    fn blank(term: u64, position: u64) -> peer::LogEntry {
        entry(term, position, EntryKind::Blank, "")
    }

    fn founding() -> peer::LogEntry {
        entry(
            1,
            0,
            EntryKind::Membership,
            prost::Message::encode_to_vec(&types::membership_out(&members())),
        )
    }

    #[tokio::test]
    async fn a_restarted_follower_knows_the_tail_of_an_idle_journal() {
        let disk = FaultDisk::new(7);
        let (replica, writer) = follower(&disk).await;
        let trim = entry(
            1,
            4,
            EntryKind::Control,
            state::encode_command(&ControlCommand::Trim { before: 3 }),
        );
        let request = peer::AppendEntries {
            group_id: 1,
            vote: vote(1, 2),
            prev: None,
            committed: Some(wire(LogId::new(1, 4))),
            entries: vec![founding(), blank(1, 1), blank(1, 2), blank(1, 3), trim],
            ..Default::default()
        };
        replica.append(request.clone()).await.unwrap();
        replica
            .progress
            .watch()
            .wait_for(|progress| progress.start == 3)
            .await
            .unwrap();
        replica.shutdown().await;
        replica.log().close();
        writer.join().unwrap();

        let (replica, _) = follower(&disk).await;
        let again = peer::AppendEntries {
            prev: request.committed,
            entries: Vec::new(),
            ..request
        };
        replica.append(again).await.unwrap();
        let progress = replica.progress.get();
        assert_eq!((progress.start, progress.tail, progress.applied), (3, 5, 5));
        replica.shutdown().await;
        replica.log().close();
    }

    /// A disk that syncs nothing while the test holds the lock.
    #[derive(Debug, Default)]
    struct Stall(futures::lock::Mutex<()>);

    impl journal_log::SyncWatch for Stall {
        fn watch(&self, sync: &mut dyn FnMut() -> std::io::Result<()>) -> std::io::Result<()> {
            let _running = futures::executor::block_on(self.0.lock());
            sync()
        }

        fn begins(&self) -> Box<dyn Send> {
            Box::new(())
        }
    }

    #[tokio::test]
    async fn a_stalled_disk_hears_its_leader_and_acknowledges_nothing() {
        let stall = Arc::new(Stall::default());
        let options = LogOptions {
            sync_watch: Some(stall.clone()),
            ..LogOptions::default()
        };
        let (replica, _) = follower_with(&FaultDisk::new(7), options).await;
        let request = |vote| peer::AppendEntries {
            group_id: 1,
            vote,
            ..Default::default()
        };

        let stalled = stall.0.lock().await;
        let heard = replica.heartbeat(request(vote(2, 2))).await.unwrap();
        assert_eq!(heard.outcome, Some(Outcome::Heard(peer::Heard {})));
        let append = replica.append(request(vote(2, 2)));
        let deposed = replica.heartbeat(request(vote(1, 3)));
        let mut append = std::pin::pin!(append);
        let mut deposed = std::pin::pin!(deposed);
        let either = futures::future::select(&mut append, &mut deposed);
        let early = timeout(replica.heartbeat, either).await;
        assert!(early.is_err(), "both must wait for the disk");

        drop(stalled);
        let append = append.await.unwrap().outcome;
        assert!(matches!(append, Some(Outcome::Matched(_))), "{append:?}");
        let deposed = deposed.await.unwrap().outcome;
        assert!(
            matches!(deposed, Some(Outcome::HigherVote(_))),
            "{deposed:?}"
        );

        let stalled = stall.0.lock().await;
        let entries = replica.append(peer::AppendEntries {
            entries: vec![founding()],
            ..request(vote(2, 2))
        });
        let mut entries = std::pin::pin!(entries);
        assert!(futures::poll!(&mut entries).is_pending());
        let heard = replica.heartbeat(request(vote(2, 2))).await.unwrap();
        assert_eq!(heard.outcome, Some(Outcome::Heard(peer::Heard {})));
        drop(stalled);
        entries.await.unwrap();
        replica.shutdown().await;
        replica.log().close();
    }

    #[tokio::test]
    async fn frequent_trims_leave_few_versions() {
        const ENTRIES: u64 = 5000;
        let disk = FaultDisk::new(7);
        let (replica, writer) = follower(&disk).await;
        // Simulate a client that trims very often: every entry is a trim, which keeps the newer
        // half of the journal.
        let trim = |at: u64| {
            entry(
                1,
                at,
                EntryKind::Control,
                state::encode_command(&ControlCommand::Trim { before: at / 2 }),
            )
        };
        let request = peer::AppendEntries {
            group_id: 1,
            vote: vote(1, 2),
            prev: None,
            committed: Some(wire(LogId::new(1, ENTRIES))),
            entries: [founding()]
                .into_iter()
                .chain((1..=ENTRIES).map(trim))
                .collect(),
            ..Default::default()
        };
        replica.append(request).await.unwrap();
        replica
            .progress
            .watch()
            .wait_for(|progress| progress.start == ENTRIES / 2)
            .await
            .unwrap();
        let versions = replica.log().versions().len();
        assert!(
            versions < 10,
            "every new segment begins with {versions} versions"
        );
        replica.shutdown().await;
        replica.log().close();
        writer.join().unwrap();

        let (replica, _) = follower(&disk).await;
        assert_eq!(
            replica.progress.get().start,
            ENTRIES / 2,
            "the last trim must survive a restart"
        );
        replica.shutdown().await;
        replica.log().close();
    }

    #[tokio::test]
    async fn a_founder_takes_entries_from_where_its_journal_begins() {
        let disk = FaultDisk::new(7);
        let (log, writer) = open_log(&disk, LogOptions::default());
        let voters = members()
            .nodes()
            .map(|(node, member)| (*node, member.clone()))
            .collect();
        begin_log(
            &log,
            &GroupState::Journal(JournalGroupState {
                start: 5000,
                closed_at: None,
            }),
            &voters,
        )
        .await
        .unwrap();
        log.close();
        writer.join().unwrap();

        let (replica, _) = follower(&disk).await;
        let first = peer::AppendEntries {
            group_id: 1,
            vote: vote(1, 2),
            prev: Some(wire(LogId::new(0, 4999))),
            committed: Some(wire(LogId::new(1, 5000))),
            entries: vec![blank(1, 5000)],
            ..Default::default()
        };
        let reply = replica.append(first).await.unwrap();
        assert!(
            matches!(reply.outcome, Some(Outcome::Matched(_))),
            "{reply:?}"
        );
        let progress = replica.progress.get();
        assert_eq!((progress.start, progress.tail), (5000, 5001));
        assert_eq!(replica.status().configs, [BTreeSet::from([1, 2, 3])]);
        replica.shutdown().await;
        replica.log().close();
    }

    #[tokio::test]
    async fn entries_that_no_leader_sends_are_refused_and_change_nothing() {
        let (replica, _) = follower(&FaultDisk::new(7)).await;
        let append = |vote, prev: Option<LogId>, entries| peer::AppendEntries {
            group_id: 1,
            vote,
            prev: prev.map(wire),
            committed: None,
            entries,
            ..Default::default()
        };
        let entries = vec![founding(), blank(2, 1), blank(2, 2)];
        replica
            .append(append(vote(2, 2), None, entries))
            .await
            .unwrap();
        let last = Some(LogId::new(2, 2));
        let candidate = Some(peer::Vote {
            term: 2,
            node_id: 2,
            committed: false,
        });
        let refused = [
            (
                "a gap after the last entry",
                append(vote(2, 2), last, vec![blank(2, 4)]),
            ),
            (
                "a gap between entries",
                append(vote(2, 2), last, vec![blank(2, 3), blank(2, 5)]),
            ),
            (
                "a gap at the beginning",
                append(vote(2, 2), None, vec![blank(2, 1)]),
            ),
            (
                "a falling term",
                append(vote(2, 2), last, vec![blank(1, 3)]),
            ),
            (
                "a term after the leader's",
                append(vote(2, 2), last, vec![blank(3, 3)]),
            ),
            ("no leader", append(candidate, last, vec![blank(2, 3)])),
        ];
        for (what, request) in refused {
            assert!(replica.append(request).await.is_err(), "{what}");
        }
        let reply = replica
            .append(append(vote(2, 2), last, vec![blank(2, 3)]))
            .await
            .unwrap();
        assert!(
            matches!(reply.outcome, Some(Outcome::Matched(_))),
            "{reply:?}"
        );
        assert_eq!(replica.log().last(), Some(LogId::new(2, 3)));
        replica.shutdown().await;
        replica.log().close();
    }

    #[tokio::test]
    async fn a_quarantined_node_neither_votes_nor_gets_votes() {
        let (replica, _) = follower(&FaultDisk::new(7)).await;
        let ask = async |term, candidate| {
            let vote = peer::Vote {
                term,
                node_id: candidate,
                committed: false,
            };
            let request = peer::VoteRequest {
                group_id: 1,
                vote: Some(vote),
                last: None,
                transfer_from: None,
                branches: vec![],
            };
            (
                replica.pre_vote(request.clone()).await.is_ok(),
                replica.vote(request).await.is_ok(),
            )
        };
        assert_eq!(ask(1, 2).await, (true, true));
        replica.acknowledged.matched(2, 1, LogId::new(1, 10));
        assert!(replica.acknowledged.quarantine(2, 1));
        assert_eq!(ask(2, 2).await, (false, false));
        assert_eq!(ask(2, 3).await, (true, true));
        replica.peers.quarantined().on_report();
        assert_eq!(
            ask(3, 3).await,
            (false, false),
            "a node that is reported as quarantined must not vote"
        );
        replica.shutdown().await;
        replica.log().close();
    }

    /// Entries of a deposed leader must be removed before a snapshot of an earlier term is
    /// installed. Otherwise openraft considers the log newer than the snapshot, and fails an
    /// assertion.
    #[tokio::test]
    async fn a_snapshot_replaces_entries_of_a_deposed_leader() {
        let (replica, _) = follower(&FaultDisk::new(7)).await;
        let entries = [founding()]
            .into_iter()
            .chain((1..4).map(|at| blank(1, at)))
            .collect();
        let append = |term, node, prev, entries| peer::AppendEntries {
            group_id: 1,
            vote: vote(term, node),
            prev,
            committed: None,
            entries,
            ..Default::default()
        };
        let is_matched =
            |reply: peer::AppendEntriesReply| matches!(reply.outcome, Some(Outcome::Matched(_)));
        assert!(is_matched(
            replica.append(append(1, 2, None, entries)).await.unwrap()
        ));
        // Node 3 leads term 3, writes to this node alone, and fails. The other nodes continue with
        // what node 2 had written in term 2.
        let prev = Some(wire(LogId::new(1, 3)));
        assert!(is_matched(
            replica
                .append(append(3, 3, prev, vec![blank(3, 4), blank(3, 5)]))
                .await
                .unwrap()
        ));
        assert_eq!(replica.log().last(), Some(LogId::new(3, 5)));

        let cut = LogId::new(2, 10);
        let membership = types::membership_out(&members());
        let at = Some(wire(LogId::new(1, 0)));
        let state = GroupState::Journal(JournalGroupState {
            start: 11,
            closed_at: None,
        });
        let request = peer::SnapshotRequest {
            group_id: 1,
            vote: vote(4, 2),
            last: Some(wire(cut)),
            membership_at: at,
            membership: Some(membership.clone()),
            state: state::encode_version(&state, (at, membership)),
            chain: 99,
            branches: Vec::new(),
        };
        replica.snapshot(request).await.unwrap();
        assert_eq!(
            (replica.log().purged(), replica.log().last()),
            (Some(cut), Some(cut))
        );
        assert!(is_matched(
            replica
                .append(append(4, 2, Some(wire(cut)), vec![blank(4, 11)]))
                .await
                .unwrap()
        ));
        assert!(replica.status().fatal.is_none(), "raft stopped");
        replica.shutdown().await;
        replica.log().close();
    }

    /// The first request of node 2, the leader of term 1. It ends at the position `last`.
    fn first_request(founding: peer::LogEntry, last: u64) -> peer::AppendEntries {
        let later = (1..=last).map(|at| blank(1, at));
        peer::AppendEntries {
            group_id: 1,
            vote: vote(1, 2),
            entries: [founding].into_iter().chain(later).collect(),
            ..Default::default()
        }
    }

    #[tokio::test]
    async fn a_new_leader_sends_no_entry_that_a_follower_has_acknowledged() {
        let learner = FakePeer::default();
        learner.opening_permits.add_permits(1);
        let nodes = BTreeMap::from([
            (1, GroupMember::standalone("n1", "127.0.0.1:1")),
            (2, GroupMember::standalone("n2", learner.serve().await)),
        ]);
        let members = types::Membership::new(vec![BTreeSet::from([1])], nodes).unwrap();
        let members = prost::Message::encode_to_vec(&types::membership_out(&members));
        let (replica, _) = follower(&FaultDisk::new(7)).await;
        let request = first_request(entry(1, 0, EntryKind::Membership, members), 100);
        replica.append(request).await.unwrap();

        replica.raft.trigger().elect(false).await.unwrap();
        let has_arrived = async || learner.append_requests() > 0;
        local_cluster::eventually("a request arrives", has_arrived)
            .await
            .unwrap();
        assert_eq!(learner.first_prev(), Some(wire(LogId::new(1, 100))));
        replica.shutdown().await;
        replica.log().close();
    }

    #[tokio::test]
    async fn a_conflict_tells_the_leader_where_the_log_ends() {
        let (replica, _) = follower(&FaultDisk::new(7)).await;
        replica.append(first_request(founding(), 7)).await.unwrap();
        let probe = peer::AppendEntries {
            group_id: 1,
            vote: vote(2, 3),
            prev: Some(wire(LogId::new(1, 100))),
            ..Default::default()
        };
        let outcome = replica.append(probe).await.unwrap().outcome;
        let Some(Outcome::Conflict(conflict)) = outcome else {
            panic!("{outcome:?}")
        };
        assert_eq!(conflict.samples.last(), Some(&wire(LogId::new(1, 7))));
        replica.shutdown().await;
        replica.log().close();
    }

    fn candidacy(term: u64, transfer_from: Option<peer::Vote>) -> peer::VoteRequest {
        peer::VoteRequest {
            group_id: 1,
            vote: Some(peer::Vote {
                term,
                node_id: 3,
                committed: false,
            }),
            last: Some(wire(LogId::new(1, 7))),
            transfer_from,
            branches: Vec::new(),
        }
    }

    #[tokio::test]
    async fn a_restarted_follower_votes_at_once_but_not_twice_in_a_term() {
        let disk = FaultDisk::new(7);
        let (replica, writer) = follower(&disk).await;
        replica.append(first_request(founding(), 7)).await.unwrap();
        replica.shutdown().await;
        replica.log().close();
        writer.join().unwrap();

        let (replica, _) = follower(&disk).await;
        assert!(!replica.vote(candidacy(1, None)).await.unwrap().granted);
        assert!(replica.vote(candidacy(2, None)).await.unwrap().granted);
        replica.shutdown().await;
        replica.log().close();
    }

    #[tokio::test]
    async fn only_a_transfer_from_the_leader_or_a_later_vote_overrides_the_lease() {
        for (from, is_granted) in [
            (None, false),
            (vote(0, 3), false),
            (vote(1, 2), true),
            (vote(2, 3), true),
        ] {
            let (replica, _) = follower(&FaultDisk::new(7)).await;
            replica.append(first_request(founding(), 7)).await.unwrap();
            let reply = replica.vote(candidacy(3, from)).await.unwrap();
            assert_eq!(reply.granted, is_granted, "{from:?}");
            replica.shutdown().await;
            replica.log().close();
        }
    }
}
