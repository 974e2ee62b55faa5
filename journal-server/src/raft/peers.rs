//! The connections to the other nodes. All groups share two connections per peer: one for bulk
//! traffic and one for control messages. The control connection carries two long-lived streams: one
//! for votes, and one for all other control messages. Without these streams, openraft would open a
//! stream for every heartbeat. `peer_channel.rs` keeps each connection open, and chooses its address.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use journal_client::LONG_DEADLINE;
use journal_client::transport::{Channel, check_address};
use parking_lot::Mutex;
use proto::NodeId;
use proto::peer::peer_client::PeerClient;
use proto::peer::{ControlReply, ControlRequest, control_reply, control_request};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;

use super::errors::CallError;
use super::forks::ForkDetector;
use super::peer_channel::{self, PeerAddresses, PeerChannel};
use super::quarantine::QuarantinedNodes;
use crate::identity::ClusterId;
use crate::identity::handshake::PeerHandshake;
use crate::state::GroupMember;

/// Opens lazy connections; the transport decides about TLS and sockets.
pub trait PeerDialer: Send + Sync + 'static {
    fn channel(&self, address: &str) -> Channel;
    /// Runs a task for as long as the server does.
    fn spawn(&self, task: futures::future::BoxFuture<'static, ()>);
}

/// The identity of the sender, which the receiver checks before anything reaches Raft.
#[derive(Debug, Clone, Copy)]
pub struct SenderIdentity {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The newest feature level that the sender knows.
    pub level: u32,
}

impl SenderIdentity {
    fn to(self, node: u64) -> PeerHandshake {
        PeerHandshake {
            cluster: self.cluster,
            from: self.node,
            to: NodeId(node),
            level: self.level,
        }
    }
}

/// Limits the calls that wait for one control stream of a peer. The limit is high because the Raft
/// timers of all groups fire at the same tick, so all groups send their heartbeats at once.
const CONTROL_QUEUE: usize = 1024;
/// Limits the size of a message between nodes, in bytes. Messages carry entries, so the largest
/// entry must fit, together with the message's other fields.
pub const MESSAGE_BYTES_MAX: usize = (16 << 20) + (64 << 10);

/// How long a slow answer is remembered.
const SLOW_ANSWER_WINDOW: Duration = Duration::from_secs(60);

/// How long one peer has recently taken for calls that need no disk: for each number of
/// milliseconds, when an answer last took that long. One call is timed at a time, so a minute has
/// room for only a few hundred different numbers.
#[derive(Default)]
struct SlowestAnswer(Mutex<BTreeMap<u64, Instant>>);

impl SlowestAnswer {
    fn within(&self, limit: Duration) -> Duration {
        let answers = self.0.lock();
        answers
            .range(..=limit.as_millis() as u64)
            .rfind(|(_, at)| at.elapsed() < SLOW_ANSWER_WINDOW)
            .map_or(Duration::ZERO, |(took, _)| Duration::from_millis(*took))
    }

    fn note(&self, took: Duration) {
        let now = Instant::now();
        let mut answers = self.0.lock();
        answers.retain(|_, at| now - *at < SLOW_ANSWER_WINDOW);
        answers.insert(took.as_millis() as u64, now);
    }
}

/// All peers of this node, by id.
pub struct PeerConnections {
    dial: Arc<dyn PeerDialer>,
    sender_identity: SenderIdentity,
    peers: Mutex<BTreeMap<u64, Arc<PeerConnection>>>,
    quarantined: Arc<QuarantinedNodes>,
    forks: Arc<ForkDetector>,
    broken: watch::Sender<()>,
}

pub struct PeerConnection {
    node: u64,
    addresses: watch::Sender<PeerAddresses>,
    bulk: watch::Receiver<PeerChannel>,
    /// The connection of `control` and `votes`.
    control_channel: watch::Receiver<PeerChannel>,
    control: mpsc::Sender<ControlCall>,
    /// Votes have a stream of their own, so that they cannot delay heartbeats. The peer answers a
    /// vote only after writing it to disk, and handles only a limited number of calls per stream at
    /// a time. So on a shared stream, votes that wait for a slow disk could reach that limit, and
    /// block the heartbeats.
    votes: mpsc::Sender<ControlCall>,
    slowest: Arc<SlowestAnswer>,
    sender_identity: SenderIdentity,
}

struct ControlCall {
    kind: control_request::Kind,
    reply: oneshot::Sender<Result<control_reply::Kind, CallError>>,
}

impl PeerConnections {
    pub fn new(dial: Arc<dyn PeerDialer>, sender_identity: SenderIdentity) -> Self {
        PeerConnections {
            dial,
            sender_identity,
            peers: Mutex::new(BTreeMap::new()),
            quarantined: Arc::new(QuarantinedNodes::new(sender_identity.node.0)),
            forks: Arc::default(),
            broken: watch::Sender::default(),
        }
    }

    /// How long the slowest answer of any peer took in the last minute, which shows how busy the
    /// machines are. Answers beyond `limit` are left out.
    pub(super) fn slowest_answer(&self, limit: Duration) -> Duration {
        let peers = self.peers.lock();
        let of_each = peers.values().map(|peer| peer.slowest_answer(limit));
        of_each.max().unwrap_or_default()
    }

    /// Reports that a control stream from some peer has ended, as it does at once when that peer's
    /// process ends.
    pub fn on_broken(&self) {
        self.broken.send_replace(());
    }

    pub(super) fn watch_broken(&self) -> watch::Receiver<()> {
        self.broken.subscribe()
    }

    /// The quarantined nodes, which take no part in elections. This node may be among them.
    pub fn quarantined(&self) -> &Arc<QuarantinedNodes> {
        &self.quarantined
    }

    pub fn forks(&self) -> &Arc<ForkDetector> {
        &self.forks
    }

    pub fn sender_identity(&self) -> SenderIdentity {
        self.sender_identity
    }

    /// The connections to a node. `address` counts only for a node that has none yet, because the
    /// groups take up a new address one after the other. [`PeerConnections::set_listed`] changes it.
    pub fn get(&self, node: u64, address: &str) -> Arc<PeerConnection> {
        let mut peers = self.peers.lock();
        if let Some(peer) = peers.get(&node) {
            return peer.clone();
        }
        let handshake = self.sender_identity.to(node);
        let addresses = watch::Sender::default();
        let keep = || peer_channel::keep(&self.dial, handshake, address, addresses.subscribe());
        let (control_channel, bulk) = (keep(), keep());
        let slowest = Arc::new(SlowestAnswer::default());
        let control_stream = || {
            let (control, calls) = mpsc::channel(CONTROL_QUEUE);
            let task = ControlTask {
                channel: control_channel.clone(),
                handshake,
                calls,
                slowest: slowest.clone(),
            };
            self.dial.spawn(Box::pin(task.run()));
            control
        };
        let peer = Arc::new(PeerConnection {
            node,
            addresses,
            bulk,
            control: control_stream(),
            votes: control_stream(),
            control_channel,
            slowest,
            sender_identity: self.sender_identity,
        });
        peers.insert(node, peer.clone());
        peer
    }

    /// Sets the other members, with their addresses in the member list. The connections to them
    /// are kept open from now on.
    pub fn set_listed(&self, members: &BTreeMap<u64, String>) {
        for (node, address) in members {
            self.get(*node, address);
        }
        for (node, peer) in self.peers.lock().iter() {
            peer.update(|it| it.listed = members.get(node).cloned());
        }
    }

    /// Notes the address that a peer gives as its own. The caller must have authenticated the peer,
    /// because this node may send its entries there.
    pub fn on_announced(&self, node: u64, address: &str) {
        if let Some(peer) = self.peers.lock().get(&node)
            && check_address(address).is_ok()
        {
            peer.update(|it| it.announced = Some(address.to_owned()));
        }
    }

    /// Gives a member the address at which this node calls it. Clients are sent there, because the
    /// member list may be wrong, and they may be needed to correct it.
    pub fn located(&self, node: u64, mut member: GroupMember) -> GroupMember {
        if node != self.sender_identity.node.0
            && let Some(peer) = self.peers.lock().get(&node)
        {
            member.address = peer.address();
        }
        member
    }
}

impl PeerConnection {
    pub fn node(&self) -> u64 {
        self.node
    }

    /// The address of the control connection.
    pub fn address(&self) -> String {
        self.control_channel.borrow().address.clone()
    }

    fn update(&self, change: impl FnOnce(&mut PeerAddresses)) {
        self.addresses.send_if_modified(|addresses| {
            let before = addresses.clone();
            change(addresses);
            *addresses != before
        });
    }

    /// How long the slowest answer of this peer took in the last minute. Answers beyond `limit` are
    /// left out.
    pub(super) fn slowest_answer(&self, limit: Duration) -> Duration {
        self.slowest.within(limit)
    }

    /// The bulk connection itself, for services that are not Raft's.
    pub fn channel(&self) -> Channel {
        self.bulk.borrow().channel.clone()
    }

    /// A client on the bulk connection.
    pub fn bulk(&self) -> PeerClient<Channel> {
        client(self.channel())
    }

    /// A client on the bulk connection, and a receiver that tells when that connection is replaced.
    pub(super) fn bulk_for_stream(&self) -> (PeerClient<Channel>, watch::Receiver<PeerChannel>) {
        let mut bulk = self.bulk.clone();
        let channel = bulk.borrow_and_update().channel.clone();
        (client(channel), bulk)
    }

    /// A request with the handshake, which names its sender and its receiver.
    pub fn stamped<T>(&self, message: T) -> tonic::Request<T> {
        stamped(self.sender_identity.to(self.node), message)
    }

    /// One call on a control stream.
    pub async fn control(
        &self,
        kind: control_request::Kind,
        timeout: Duration,
    ) -> Result<control_reply::Kind, CallError> {
        let is_vote = matches!(
            kind,
            control_request::Kind::Vote(_) | control_request::Kind::PreVote(_)
        );
        let stream = if is_vote { &self.votes } else { &self.control };
        let call = async {
            let (reply, answer) = oneshot::channel();
            stream
                .send(ControlCall { kind, reply })
                .await
                .map_err(|_| CallError::Ended)?;
            answer.await.map_err(|_| CallError::Ended)?
        };
        match tokio::time::timeout(timeout, call).await {
            Ok(Ok(control_reply::Kind::Failed(why))) => Err(CallError::Refused(why)),
            Ok(answer) => answer,
            Err(_) => Err(CallError::TimedOut(timeout)),
        }
    }
}

fn client(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn stamped<T>(handshake: PeerHandshake, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    handshake.write(request.metadata_mut());
    request
}

/// Owns one control stream of a peer. The first call opens the stream, and after a failure the next
/// call reopens it. The task ends when its `PeerConnection` is dropped.
struct ControlTask {
    channel: watch::Receiver<PeerChannel>,
    handshake: PeerHandshake,
    calls: mpsc::Receiver<ControlCall>,
    slowest: Arc<SlowestAnswer>,
}

impl ControlTask {
    async fn run(mut self) {
        while let Some(first) = self.calls.recv().await {
            let mut waiting = BTreeMap::new();
            let why = match self.stream(first, &mut waiting).await {
                Ok(()) => return,
                Err(why) => why,
            };
            for (_, reply) in std::mem::take(&mut waiting) {
                answer(reply, Err(why.clone()));
            }
            // Calls that queued up while the stream could not be opened are stale. They fail, so
            // that their callers can continue.
            while let Ok(call) = self.calls.try_recv() {
                answer(call.reply, Err(why.clone()));
            }
        }
    }

    /// Serves calls until the stream breaks (`Err`) or the `PeerConnection` is dropped (`Ok`).
    async fn stream(
        &mut self,
        first: ControlCall,
        waiting: &mut BTreeMap<u64, oneshot::Sender<Result<control_reply::Kind, CallError>>>,
    ) -> Result<(), CallError> {
        // This channel is as large as the queue of calls, because all calls may come at once: at a
        // tick every group sends its heartbeat.
        let (out, requests) = mpsc::channel::<ControlRequest>(CONTROL_QUEUE);
        let mut number = 1u64;
        waiting.insert(number, first.reply);
        // The queue is new, so it has room for one request.
        let _ = out.try_send(ControlRequest {
            number,
            kind: Some(first.kind),
        });
        let mut client = client(self.channel.borrow_and_update().channel.clone());
        let open = client.control(stamped(self.handshake, ReceiverStream::new(requests)));
        let mut replaced = std::pin::pin!(peer_channel::replaced(&mut self.channel));
        let opened = tokio::select! {
            biased;
            opened = tokio::time::timeout(LONG_DEADLINE, open) => opened,
            () = &mut replaced => return Err(CallError::Ended),
        };
        let mut replies = match opened {
            Ok(Ok(response)) => response.into_inner(),
            Ok(Err(status)) => return Err(CallError::Broken(status)),
            Err(_) => return Err(CallError::TimedOut(LONG_DEADLINE)),
        };
        // One call at a time is timed, even if its caller gives up. The time for opening the stream
        // does not count, because a peer that is starting says nothing about the load.
        let mut timed: Option<(u64, Instant)> = None;
        loop {
            tokio::select! {
                biased;
                reply = replies.next() => match reply {
                    Some(Ok(ControlReply { number, kind: Some(kind) })) => {
                        if let Some((_, sent)) = timed.take_if(|(timed, _)| *timed == number) {
                            self.slowest.note(sent.elapsed());
                        }
                        if let Some(reply) = waiting.remove(&number) {
                            answer(reply, Ok(kind));
                        }
                    }
                    Some(Ok(_)) => return Err(CallError::Empty),
                    Some(Err(status)) => return Err(CallError::Broken(status)),
                    None => return Err(CallError::Ended),
                },
                () = &mut replaced => return Err(CallError::Ended),
                call = self.calls.recv() => {
                    let Some(call) = call else { return Ok(()) };
                    number += 1;
                    waiting.retain(|_, reply| !reply.is_closed());
                    waiting.insert(number, call.reply);
                    if matches!(call.kind, control_request::Kind::Health(_) | control_request::Kind::Poll(_)) {
                        timed.get_or_insert((number, Instant::now()));
                    }
                    let request = ControlRequest { number, kind: Some(call.kind) };
                    if out.try_send(request).is_err() {
                        return Err(CallError::Stuck);
                    }
                }
            }
        }
    }
}

/// Sends the reply. It is not an error if the caller has stopped waiting.
fn answer<T>(reply: oneshot::Sender<T>, value: T) {
    let _ = reply.send(value);
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use proto::peer;

    use super::*;
    use crate::raft::fake_peer::{self, FakePeer};

    #[tokio::test(start_paused = true)]
    async fn each_slow_answer_counts_for_a_minute() {
        let slowest = SlowestAnswer::default();
        let seconds = Duration::from_secs;
        slowest.note(seconds(5));
        tokio::time::advance(seconds(58)).await;
        slowest.note(seconds(1));
        for expected in [5, 1, 0] {
            assert_eq!(slowest.within(seconds(9)), seconds(expected));
            tokio::time::advance(seconds(40)).await;
        }
    }

    #[test]
    fn the_answer_after_a_freeze_does_not_hide_the_slow_ones() {
        let slowest = SlowestAnswer::default();
        let millis = Duration::from_millis;
        slowest.note(millis(300));
        slowest.note(millis(8000));
        assert_eq!(slowest.within(millis(4000)), millis(300));
    }

    #[tokio::test]
    async fn the_heartbeats_of_all_groups_share_one_stream() {
        let other = FakePeer::default();
        let address = other.serve().await;
        let peers = fake_peer::peers();
        for _ in 0..10 {
            let send_heartbeat = async |group_id| {
                let heartbeat = peer::AppendEntries {
                    group_id,
                    ..peer::AppendEntries::default()
                };
                let peer = peers.get(2, &address);
                let sent = peer
                    .control(
                        control_request::Kind::Heartbeat(heartbeat),
                        Duration::from_secs(5),
                    )
                    .await;
                let Ok(control_reply::Kind::Heartbeat(reply)) = sent else {
                    panic!("{sent:?}")
                };
                assert_eq!(reply.term, group_id, "the answer to another call");
            };
            join_all((1..=500).map(send_heartbeat)).await;
        }
        assert_eq!(other.control_streams(), 1, "streams for 5000 heartbeats");
    }

    #[tokio::test]
    async fn votes_do_not_share_the_stream_of_heartbeats() {
        let other = FakePeer::default();
        let address = other.serve().await;
        let peer = fake_peer::peers().get(2, &address);
        let heartbeat = control_request::Kind::Heartbeat(peer::AppendEntries::default());
        peer.control(heartbeat, Duration::from_secs(5))
            .await
            .unwrap();
        for vote in [control_request::Kind::Vote, control_request::Kind::PreVote] {
            let refused = peer
                .control(vote(peer::VoteRequest::default()), Duration::from_secs(5))
                .await;
            assert!(matches!(refused, Err(CallError::Refused(_))), "{refused:?}");
        }
        assert_eq!(other.control_streams(), 2);
    }
}
