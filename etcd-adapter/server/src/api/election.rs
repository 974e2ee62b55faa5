//! etcd's Election service: leader election for clients. Candidates queue as keys under the
//! election's name. The candidate whose key was created first is the leader. That key holds the
//! value that the leader has proclaimed.

use std::sync::Arc;

use etcd_memory::{FairShareHold, RequestCharge};
use etcd_replica::view::key_value;
use etcd_replica::watch::{WatchOptions, WatchQueueItem, WatchedKeys};
use proto::etcd::request_op::Request as Op;
use proto::etcd::*;
use proto::mvccpb::KeyValue;
use proto::v3electionpb::election_server::Election;
use proto::v3electionpb::*;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::leadership::require_leader;
use super::lock::LockContenderGuard;
use super::session::{
    contend, end_of, first_created, key_of, lease_or_own, prefix_of, wait_for_earlier, watch_for,
};
use super::{ResponseWithMemoryClaim, SharedApiState, drain_of, status};
use crate::auth::Credentials;

/// An observer is charged this many times the size of its largest response, until its stream ends.
/// One response may be queued while the next one waits, and tonic keeps the buffer of the largest.
const OBSERVED_COPIES: usize = 4;

#[derive(Clone)]
pub struct ElectionService(pub Arc<SharedApiState>);

/// A Txn that runs `then` only if the candidate's key still exists with the creation revision in
/// `leader`. A leader leads for as long as that is so.
fn while_leading(leader: &LeaderKey, then: Op) -> TxnRequest {
    let leads = Compare {
        target: compare::CompareTarget::Create.into(),
        key: leader.key.clone(),
        target_union: Some(compare::TargetUnion::CreateRevision(leader.rev)),
        ..Default::default()
    };
    TxnRequest {
        compare: vec![leads],
        success: vec![RequestOp {
            request: Some(then),
        }],
        failure: Vec::new(),
    }
}

impl ElectionService {
    async fn current(
        &self,
        client: &Credentials,
        prefix: &[u8],
    ) -> Result<ResponseWithMemoryClaim<LeaderResponse>, Status> {
        let response = self.0.range(client, first_created(prefix)).await?;
        Ok(response.map(|mut range| LeaderResponse {
            header: range.header,
            kv: range.kvs.pop(),
        }))
    }

    async fn propose_while_leading(
        &self,
        client: &Credentials,
        leader: &LeaderKey,
        put: PutRequest,
    ) -> Result<Option<ResponseHeader>, Status> {
        let response = self
            .0
            .txn(client, while_leading(leader, Op::RequestPut(put)))
            .await?
            .message;
        if response.succeeded {
            Ok(response.header)
        } else {
            Err(status::ELECTION_NOT_LEADER.into())
        }
    }

    async fn delete_leader_key(
        &self,
        client: &Credentials,
        leader: &LeaderKey,
    ) -> Result<Option<ResponseHeader>, Status> {
        let delete = DeleteRangeRequest {
            key: leader.key.clone(),
            ..Default::default()
        };
        let response = self
            .0
            .txn(
                client,
                while_leading(leader, Op::RequestDeleteRange(delete)),
            )
            .await?
            .message;
        Ok(response.header)
    }

    /// Sends the current leader, and then each change of the leader or of its proclaimed value.
    async fn observe_into(
        &self,
        client: &Credentials,
        name: bytes::Bytes,
        mut hold: FairShareHold,
        responses: &tokio::sync::mpsc::Sender<Result<LeaderResponse, Status>>,
    ) -> Result<(), Status> {
        let prefix = prefix_of(&name);
        drop(name);
        let mut charge = |kv: &KeyValue| {
            hold.set(
                hold.bytes()
                    .max(OBSERVED_COPIES * (kv.key.len() + kv.value.len())),
            )
        };
        let end = end_of(&prefix);
        let caller = self
            .0
            .permitted_after_catch_up(client, |state, caller| {
                state.auth().check_read(caller, &prefix, &end)
            })
            .await?;
        let (mut session, _tenant) = watch_for(&self.0, &caller);
        let keys = WatchedKeys::of_request(prefix.clone().into(), end)
            .expect("a prefix is a valid key range");
        session.create(
            0,
            WatchOptions {
                newest_only: true,
                ..WatchOptions::plain(keys)
            },
        );
        // The key of the leader.
        let mut leader: Option<bytes::Bytes> = None;
        // The revision at which the leader was last read. Events up to it are skipped, because that
        // read already reflects them.
        let mut seen = 0;
        loop {
            // No change after this read can go unnoticed, because the watch was created before the
            // read.
            if leader.is_none() {
                let LeaderResponse { header, kv: now } =
                    self.current(client, &prefix).await?.message;
                seen = header.as_ref().map_or(seen, |header| header.revision);
                if let Some(kv) = now {
                    charge(&kv)?;
                    leader = Some(kv.key.clone());
                    if responses
                        .send(Ok(LeaderResponse {
                            header,
                            kv: Some(kv),
                        }))
                        .await
                        .is_err()
                    {
                        return Ok(());
                    }
                }
            }
            session.woken().await;
            let (items, missed) = session.take_newest();
            if missed {
                leader = None;
            }
            for event in items.into_iter().flat_map(|item| match item {
                WatchQueueItem::Events { events, .. } => events,
                _ => Vec::new(),
            }) {
                let of_leader = leader
                    .as_ref()
                    .is_some_and(|leader| leader[..] == event.row.key[..]);
                if !of_leader || event.row.at.main <= seen {
                    continue;
                }
                if event.row.is_tombstone() {
                    leader = None;
                    break;
                }
                let kv = key_value(&event.row);
                let header = Some(self.0.header(event.row.at.main));
                charge(&kv)?;
                if responses
                    .send(Ok(LeaderResponse {
                        header,
                        kv: Some(kv),
                    }))
                    .await
                    .is_err()
                {
                    return Ok(());
                }
            }
        }
    }
}

#[tonic::async_trait]
impl Election for ElectionService {
    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let client = Credentials::of(&request);
        let drain = drain_of(&request);
        let charge = RequestCharge::of(request.extensions());
        let CampaignRequest { name, lease, value } = request.into_inner();
        let shared = &self.0;
        let lease = lease_or_own(shared, &client, lease).await?;
        let key = key_of(&name, lease);
        let prefix = prefix_of(&name);
        let (response, new, own) =
            contend(shared, &client, &key, value.clone(), lease, &prefix).await?;
        let leader = LeaderKey {
            name,
            key: key.clone(),
            rev: own.create_revision,
            lease,
        };
        if !new && own.value != value {
            let put = PutRequest {
                key: key.clone(),
                value,
                lease,
                ..Default::default()
            };
            if let Err(status) = self.propose_while_leading(&client, &leader, put).await {
                // The new value could not be written. Delete the candidate's key, because the
                // candidate could otherwise win the election with its old value.
                let _ = self.delete_leader_key(&client, &leader).await;
                return Err(status);
            }
        }
        let contender = LockContenderGuard::new(shared.clone(), key);
        // Keep no stored values during the wait, because they are not charged.
        let header = response.header;
        drop((response, own));
        let waited = wait_for_earlier(shared, &client, &drain, &charge, &prefix, leader.rev).await;
        // As in etcd, keep the key even if the wait failed, because the client reuses the key when
        // it retries.
        contender.keep();
        waited?;
        Ok(Response::new(CampaignResponse {
            header,
            leader: Some(leader),
        }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let client = Credentials::of(&request);
        let ProclaimRequest { leader, value } = request.into_inner();
        let leader = leader.ok_or(status::LEADER_KEY_MISSING)?;
        let put = PutRequest {
            key: leader.key.clone(),
            value,
            lease: leader.lease,
            ..Default::default()
        };
        let header = self.propose_while_leading(&client, &leader, put).await?;
        Ok(Response::new(ProclaimResponse { header }))
    }

    async fn leader(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<LeaderResponse>, Status> {
        let client = Credentials::of(&request);
        let response = self
            .current(&client, &prefix_of(&request.into_inner().name))
            .await?;
        if response.message.kv.is_some() {
            Ok(response.into_response())
        } else {
            Err(status::ELECTION_NO_LEADER.into())
        }
    }

    type ObserveStream = ReceiverStream<Result<LeaderResponse, Status>>;

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let leader_required = require_leader(&request);
        let drain = drain_of(&request);
        let client = Credentials::of(&request);
        let hold = RequestCharge::of(request.extensions()).kept();
        let name = request.into_inner().name;
        let (responses, stream) = tokio::sync::mpsc::channel(1);
        let service = self.clone();
        tokio::spawn(async move {
            let observed = tokio::select! {
                biased;
                () = responses.closed() => Ok(()),
                () = drain.stream_ends() => Err(status::STOPPED.into()),
                () = service.0.leader_lost(), if leader_required => Err(service.0.no_leader()),
                observed = service.observe_into(&client, name, hold, &responses) => observed,
            };
            if let Err(status) = observed {
                let _ = responses.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn resign(
        &self,
        request: Request<ResignRequest>,
    ) -> Result<Response<ResignResponse>, Status> {
        let client = Credentials::of(&request);
        let leader = request
            .into_inner()
            .leader
            .ok_or(status::LEADER_KEY_MISSING)?;
        let header = self.delete_leader_key(&client, &leader).await?;
        Ok(Response::new(ResignResponse { header }))
    }
}
