//! The gRPC service `Peer`: the calls of other nodes. The certificate, cluster, sender and receiver
//! of a call are checked before anything reaches Raft.

use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use proto::codec::FIELDS_MAX;
use proto::peer::{self as wire, control_reply, control_request, peer_server};
use proto::{ENTRY_OVERHEAD_BYTES, NodeId};
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Response, Status, Streaming};

use super::{ServiceContext, ServiceGate, caller, denied};
use crate::api::rules::AccessRules;
use crate::identity::NodeIdentity;
use crate::identity::handshake::PeerHandshake;
use crate::journal::NodeAdmission;
use crate::journal::repair::registry::{RepairAnswer, RepairLogRegistry};
use crate::node::LocalNode;
use crate::node::retirement::NodeRetirement;
use crate::process::disk::DiskHealth;
use crate::process::offload::BlockingOffload;
use crate::raft::{MalformedMessage, PeerRequestError, log_entry_out, writers_out};
use crate::refusal::{Refusal, RefusalReason};
use crate::state;
use journal_log::WriterNameTable;

/// Limits the bytes of entries in one answer to a repair request, including the overhead of each
/// entry. The purpose is to keep the answer within `FIELDS_MAX` protobuf fields, because the
/// receiver accepts no more. An entry takes up to two fields: one for itself, and one if its
/// writer's name is new in this answer. Each entry counts as at least `ENTRY_OVERHEAD_BYTES`, so
/// this limit admits fewer than `FIELDS_MAX / 2` entries.
const FETCH_BYTES_MAX: usize = (FIELDS_MAX / 2 - 16) * ENTRY_OVERHEAD_BYTES;

/// How many requests of one control stream are handled at the same time. This is enough for several
/// heartbeats of each group. Vote requests do not compete with heartbeats for this limit, because a
/// peer sends them on a second stream.
const CONTROL_CONCURRENCY: usize = 512;

#[derive(Clone)]
pub struct PeerService {
    pub context: ServiceGate,
    pub identity: NodeIdentity,
    pub rules: AccessRules,
    pub node: Arc<LocalNode>,
    pub repairs: Arc<RepairLogRegistry>,
    pub retirement: Arc<NodeRetirement>,
    pub offload: BlockingOffload,
}

impl PeerService {
    fn admit(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<(NodeId, ServiceContext), Status> {
        self.admit_node(extensions)?;
        let from = PeerHandshake::check(metadata, &self.identity)?;
        Ok((from, self.context.open_to_nodes()?))
    }

    fn admit_node(&self, extensions: &Extensions) -> Result<(), Status> {
        Ok(self.rules.decide_node(caller(extensions)).map_err(denied)?)
    }
}

#[tonic::async_trait]
impl peer_server::Peer for PeerService {
    type ReplicateStream = BoxStream<'static, Result<wire::AppendEntriesReply, Status>>;
    type ControlStream = BoxStream<'static, Result<wire::ControlReply, Status>>;

    async fn replicate(
        &self,
        request: Request<Streaming<wire::AppendEntries>>,
    ) -> Result<Response<Self::ReplicateStream>, Status> {
        let (_, context) = self.admit(request.metadata(), request.extensions())?;
        let group = request
            .metadata()
            .get("journal-group")
            .and_then(|value| value.to_str().ok());
        let group = group.and_then(|text| text.parse().ok());
        let group = group.ok_or_else(|| {
            Refusal::new(
                RefusalReason::Invalid,
                "`journal-group` is missing or wrong",
            )
        })?;
        let replica = context.groups.get(group)?.replica().clone();
        let replies = replica.replicate(request.into_inner(), Arc::new(self.node.disk.clone()));
        Ok(Response::new(replies.map(Ok).boxed()))
    }

    async fn control(
        &self,
        request: Request<Streaming<wire::ControlRequest>>,
    ) -> Result<Response<Self::ControlStream>, Status> {
        let (from, context) = self.admit(request.metadata(), request.extensions())?;
        // A node's certificate and the handshake are all that authenticates a node's votes, too.
        // Without a certificate, any program could have this node send its entries elsewhere.
        let is_authenticated = self.rules.is_certified_node(caller(request.extensions()));
        let service = self.clone();
        let stream = ControlStream(context);
        let answer = move |request: wire::ControlRequest| {
            let service = service.clone();
            let context = stream.context();
            if is_authenticated && let Some(control_request::Kind::Health(health)) = &request.kind {
                let peers = &context.groups.shared().peers;
                peers.on_announced(from.0, &health.address);
            }
            async move {
                let kind = match request.kind {
                    Some(kind) => service.control_one(&context, from, kind).await,
                    None => Err(MalformedMessage("the request is empty".to_owned()).into()),
                };
                let failed =
                    |error: PeerRequestError| control_reply::Kind::Failed(error.to_string());
                let kind = Some(kind.unwrap_or_else(failed));
                Ok::<_, Status>(wire::ControlReply {
                    number: request.number,
                    kind,
                })
            }
        };
        let requests = in_order_until_error(request.into_inner());
        Ok(Response::new(
            requests
                .map(answer)
                .buffer_unordered(CONTROL_CONCURRENCY)
                .boxed(),
        ))
    }

    async fn snapshot(
        &self,
        request: Request<wire::SnapshotRequest>,
    ) -> Result<Response<wire::SnapshotReply>, Status> {
        let (_, context) = self.admit(request.metadata(), request.extensions())?;
        let request = request.into_inner();
        let replica = context.groups.get(request.group_id)?.replica().clone();
        let reply = replica.snapshot(request).await;
        let reply = reply.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(reply))
    }

    async fn fetch(
        &self,
        request: Request<wire::FetchRequest>,
    ) -> Result<Response<wire::FetchReply>, Status> {
        // Skip `admit`, because it refuses calls until this node's groups run. The caller needs
        // entries to repair its log, and must get an answer even if this node cannot start its
        // groups because it is damaged, too.
        self.admit_node(request.extensions())?;
        PeerHandshake::check(request.metadata(), &self.identity)?;
        let wire::FetchRequest { group_id, from, to } = request.into_inner();
        let answer = self
            .repairs
            .answer(self.offload, group_id, from, to, FETCH_BYTES_MAX)
            .await;
        let answer = answer.map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(answer.map(answer_out).unwrap_or_default()))
    }

    async fn propose(
        &self,
        request: Request<wire::ProposeRequest>,
    ) -> Result<Response<wire::ProposeReply>, Status> {
        let (_, context) = self.admit(request.metadata(), request.extensions())?;
        let command = state::decode_command(&request.into_inner().command);
        let command = command.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let reply = match context.groups.system().command(&command).await {
            Ok(_) => wire::ProposeReply {
                accepted: true,
                why: String::new(),
            },
            Err(error) => wire::ProposeReply {
                accepted: false,
                why: error.to_string(),
            },
        };
        Ok(Response::new(reply))
    }

    async fn probe(
        &self,
        request: Request<wire::ProbeRequest>,
    ) -> Result<Response<wire::ProbeReply>, Status> {
        self.admit_node(request.extensions())?;
        self.retirement
            .on_supersession(request.get_ref().supersession.as_ref())
            .await;
        let supersession = self.retirement.supersession();
        Ok(Response::new(wire::ProbeReply {
            supersession,
            ..self.node.forming.probe()
        }))
    }

    async fn offer(
        &self,
        request: Request<wire::OfferRequest>,
    ) -> Result<Response<wire::OfferReply>, Status> {
        self.admit_node(request.extensions())?;
        let (metadata, _, request) = request.into_parts();
        Ok(Response::new(
            self.node.forming.offer(&metadata, request).await?,
        ))
    }
}

impl PeerService {
    async fn control_one(
        &self,
        context: &ServiceContext,
        from: NodeId,
        kind: control_request::Kind,
    ) -> Result<control_reply::Kind, PeerRequestError> {
        let replica = |group| context.groups.get(group).map(|it| it.replica().clone());
        let forks = context.groups.shared().peers.forks();
        Ok(match kind {
            control_request::Kind::Heartbeat(request) => {
                control_reply::Kind::Heartbeat(replica(request.group_id)?.heartbeat(request).await?)
            }
            control_request::Kind::Vote(request) => {
                control_reply::Kind::Vote(replica(request.group_id)?.vote(request).await?)
            }
            control_request::Kind::PreVote(request) => {
                control_reply::Kind::PreVote(replica(request.group_id)?.pre_vote(request).await?)
            }
            control_request::Kind::Transfer(_) if self.node.disk.health() >= DiskHealth::Slow => {
                // Refuse the leadership, because this node's disk is slow or has failed. The
                // leader's information about this disk must be out of date, because a leader does
                // not knowingly choose such a node as its successor.
                let why = format!("the disk here is {}", self.node.disk.health());
                control_reply::Kind::Transfer(wire::TransferReply {
                    accepted: false,
                    why,
                })
            }
            control_request::Kind::Transfer(request) => {
                control_reply::Kind::Transfer(replica(request.group_id)?.transfer(request).await?)
            }
            control_request::Kind::Compare(request) => {
                forks.compare(from.0, &request.branches);
                let you_are_quarantined =
                    self.node.answer(from, &context.groups).you_are_quarantined;
                control_reply::Kind::Compare(wire::Comparison {
                    branches: forks.all(),
                    you_are_quarantined,
                })
            }
            control_request::Kind::Confirm(request) => {
                forks.check_met(from.0)?;
                control_reply::Kind::Confirm(replica(request.group_id)?.confirm())
            }
            control_request::Kind::Poll(request) => {
                forks.check_met(from.0)?;
                control_reply::Kind::Poll(replica(request.group_id)?.poll(self.node.reluctance()))
            }
            control_request::Kind::LeaderTail(request) => {
                forks.check_met(from.0)?;
                let group = context.groups.get(request.group_id)?;
                control_reply::Kind::LeaderTail(group.tail_for(from.0)?)
            }
            control_request::Kind::Health(health) => {
                self.node.on_call(from, health);
                control_reply::Kind::Health(self.node.answer(from, &context.groups))
            }
        })
    }
}

/// Lives as long as a control stream, and tells the followers on this node when that ends, because
/// the sender may have been their leader.
struct ControlStream(ServiceContext);

impl ControlStream {
    fn context(&self) -> ServiceContext {
        self.0.clone()
    }
}

impl Drop for ControlStream {
    fn drop(&mut self) {
        self.0.groups.shared().peers.on_broken();
    }
}

/// Yields the requests, and ends at the first error. The error can be dropped, because the peer
/// opens a new stream when this one ends.
fn in_order_until_error<T>(requests: Streaming<T>) -> impl Stream<Item = T> + Send
where
    T: Send + 'static,
{
    stream::unfold(requests, |mut requests| async move {
        let request = requests.try_next().await.ok()??;
        Some((request, requests))
    })
}

fn answer_out(answer: RepairAnswer) -> wire::FetchReply {
    let mut writers = WriterNameTable::default();
    let entries = answer
        .entries
        .into_iter()
        .map(|entry| log_entry_out(entry, &mut writers))
        .collect();
    wire::FetchReply {
        entries,
        writers: writers_out(&writers),
        vote: answer.vote.map(|v| wire::Vote {
            term: v.term,
            node_id: v.node,
            committed: v.committed,
        }),
        last: answer.last.map(|id| wire::LogId {
            term: id.term,
            position: id.position,
        }),
        first: answer.first,
        damaged: answer.damaged,
        known: true,
        cut: answer.cut.map(|(id, _)| wire::LogId {
            term: id.term,
            position: id.position,
        }),
        cut_chain: answer.cut.map_or(0, |(_, chain)| chain),
    }
}
