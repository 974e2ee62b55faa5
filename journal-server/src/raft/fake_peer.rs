//! A fake peer, for tests of what this node sends to other nodes, and when.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use journal_client::transport::Channel;
use parking_lot::Mutex;
use proto::NodeId;
use proto::peer::{self, append_entries_reply, control_reply, control_request, peer_server};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, Streaming};

use super::peers::{PeerConnections, PeerDialer, SenderIdentity};
use crate::identity::ClusterId;

/// Answers heartbeats. Also answers leadership confirmations, once `promise` has set the answer.
/// Accepts entries without a reply. Counts the streams and requests that reach it.
#[derive(Clone)]
pub struct FakePeer {
    counts: Arc<Counts>,
    promised: Arc<Mutex<Option<peer::ConfirmReply>>>,
    /// Each replication stream waits for one permit before it sends its first reply, which reports
    /// the end of this peer's log. There are no permits at first, so the test decides when that
    /// reply is sent.
    pub opening_permits: Arc<Semaphore>,
}

#[derive(Default)]
struct Counts {
    control_streams: AtomicUsize,
    replication_streams: AtomicUsize,
    /// The entry before each request.
    append_requests: Mutex<Vec<Option<peer::LogId>>>,
}

impl Default for FakePeer {
    fn default() -> Self {
        FakePeer {
            counts: Arc::default(),
            promised: Arc::default(),
            opening_permits: Arc::new(Semaphore::new(0)),
        }
    }
}

impl FakePeer {
    /// Listens, and returns the address.
    pub async fn serve(&self) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = tonic::transport::Server::builder()
            .add_service(peer_server::PeerServer::new(self.clone()));
        tokio::spawn(
            server.serve_with_incoming(tokio_stream::wrappers::TcpListenerStream::new(listener)),
        );
        address
    }

    /// Sets the term and the end of the log that this peer reports, in confirmations and on
    /// replication streams.
    pub fn promise(&self, promised: peer::ConfirmReply) {
        *self.promised.lock() = Some(promised);
    }

    /// Stops answering leadership confirmations.
    pub fn fall_silent(&self) {
        *self.promised.lock() = None;
    }

    pub fn control_streams(&self) -> usize {
        self.counts.control_streams.load(Ordering::Relaxed)
    }

    pub fn replication_streams(&self) -> usize {
        self.counts.replication_streams.load(Ordering::Relaxed)
    }

    pub fn append_requests(&self) -> usize {
        self.counts.append_requests.lock().len()
    }

    /// The entry before the first request that has arrived.
    pub fn first_prev(&self) -> Option<peer::LogId> {
        *self.counts.append_requests.lock().first()?
    }
}

/// The peers of node 1, over plain connections.
pub fn peers() -> PeerConnections {
    PeerConnections::new(
        Arc::new(PlaintextDialer),
        SenderIdentity {
            cluster: ClusterId(1),
            node: NodeId(1),
            level: 1,
        },
    )
}

/// Connections without TLS.
pub struct PlaintextDialer;

impl PeerDialer for PlaintextDialer {
    fn channel(&self, address: &str) -> Channel {
        tonic::transport::Endpoint::from_shared(format!("http://{address}"))
            .unwrap()
            .connect_lazy()
            .into()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }
}

fn unimplemented_call<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("not implemented by this test peer"))
}

#[tonic::async_trait]
impl peer_server::Peer for FakePeer {
    type ReplicateStream = BoxStream<'static, Result<peer::AppendEntriesReply, Status>>;
    type ControlStream = BoxStream<'static, Result<peer::ControlReply, Status>>;

    async fn control(
        &self,
        request: Request<Streaming<peer::ControlRequest>>,
    ) -> Result<Response<Self::ControlStream>, Status> {
        self.counts.control_streams.fetch_add(1, Ordering::Relaxed);
        let promised = self.promised.clone();
        let replies = request.into_inner().filter_map(move |request| {
            let reply = request.map(|peer::ControlRequest { number, kind }| {
                let reply = match kind {
                    // Echo the group id in the field `term`, so that the caller can match the
                    // answer to its request.
                    Some(control_request::Kind::Heartbeat(heartbeat)) => {
                        let matched = |upto| {
                            append_entries_reply::Outcome::Matched(peer::Matched {
                                upto: Some(upto),
                            })
                        };
                        let outcome = heartbeat.prev.map(matched);
                        let reply = peer::AppendEntriesReply {
                            term: heartbeat.group_id,
                            outcome,
                            has_readers: false,
                        };
                        Some(control_reply::Kind::Heartbeat(reply))
                    }
                    Some(control_request::Kind::Confirm(_)) => {
                        (*promised.lock()).map(control_reply::Kind::Confirm)
                    }
                    _ => Some(control_reply::Kind::Failed(
                        "not implemented by this test peer".to_owned(),
                    )),
                };
                reply.map(|kind| peer::ControlReply {
                    number,
                    kind: Some(kind),
                })
            });
            futures::future::ready(reply.transpose())
        });
        Ok(Response::new(replies.boxed()))
    }

    async fn replicate(
        &self,
        request: Request<Streaming<peer::AppendEntries>>,
    ) -> Result<Response<Self::ReplicateStream>, Status> {
        self.counts
            .replication_streams
            .fetch_add(1, Ordering::Relaxed);
        let counts = self.counts.clone();
        let mut requests = request.into_inner();
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                counts.append_requests.lock().push(request.prev);
            }
        });
        let opening_permits = self.opening_permits.clone();
        let promised = self.promised.clone();
        let first = stream::once(async move {
            opening_permits
                .acquire()
                .await
                .expect("it is never closed")
                .forget();
            let peer::ConfirmReply { term, last } = promised.lock().unwrap_or_default();
            let opened = append_entries_reply::Outcome::Opened(peer::Opened { last });
            Ok(peer::AppendEntriesReply {
                term,
                outcome: Some(opened),
                has_readers: false,
            })
        });
        Ok(Response::new(first.chain(stream::pending()).boxed()))
    }

    async fn snapshot(
        &self,
        _: Request<peer::SnapshotRequest>,
    ) -> Result<Response<peer::SnapshotReply>, Status> {
        unimplemented_call()
    }
    async fn fetch(
        &self,
        _: Request<peer::FetchRequest>,
    ) -> Result<Response<peer::FetchReply>, Status> {
        unimplemented_call()
    }
    async fn propose(
        &self,
        _: Request<peer::ProposeRequest>,
    ) -> Result<Response<peer::ProposeReply>, Status> {
        unimplemented_call()
    }
    async fn probe(
        &self,
        _: Request<peer::ProbeRequest>,
    ) -> Result<Response<peer::ProbeReply>, Status> {
        unimplemented_call()
    }
    async fn offer(
        &self,
        _: Request<peer::OfferRequest>,
    ) -> Result<Response<peer::OfferReply>, Status> {
        unimplemented_call()
    }
}
