//! etcd's Lock service, a distributed lock: contenders queue as keys under the lock's name, and the
//! key that was created first holds the lock.

use std::sync::Arc;

use bytes::Bytes;
use etcd_memory::RequestCharge;
use proto::etcd::{DeleteRangeRequest, RangeRequest};
use proto::v3lockpb::lock_server::Lock;
use proto::v3lockpb::*;
use tonic::{Request, Response, Status};

use super::session::{contend, key_of, lease_or_own, prefix_of, wait_for_earlier};
use super::{SharedApiState, drain_of, status};
use crate::auth::Credentials;

#[derive(Clone)]
pub struct LockService(pub Arc<SharedApiState>);

/// A guard that deletes a contender's key if the client disconnects before it holds the lock. A
/// late delete could release a held lock, because the client may have retried with the same lease,
/// possibly through another adapter, and acquired the lock under the same key. So the guard uses
/// `Proposer::submit`, which drops a command that cannot be sent soon. If the delete is dropped,
/// the key expires with its lease.
///
/// The adapter deletes the key on its own behalf, without checking the client's permissions,
/// because the client had write permission when it created the key.
pub struct LockContenderGuard {
    shared: Arc<SharedApiState>,
    key: Option<Bytes>,
}

impl LockContenderGuard {
    pub fn new(shared: Arc<SharedApiState>, key: Bytes) -> LockContenderGuard {
        LockContenderGuard {
            shared,
            key: Some(key),
        }
    }

    /// Disarms this guard, so that it does not delete the key.
    pub fn keep(mut self) {
        self.key = None;
    }
}

impl Drop for LockContenderGuard {
    fn drop(&mut self) {
        if let Some(key) = self.key.take() {
            let delete = etcd_state::command::DeleteRange {
                key,
                ..Default::default()
            };
            self.shared
                .replica
                .proposer
                .submit(etcd_state::command::Command::DeleteRange(delete));
        }
    }
}

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let client = Credentials::of(&request);
        let drain = drain_of(&request);
        let charge = RequestCharge::of(request.extensions());
        let LockRequest { name, lease } = request.into_inner();
        let shared = &self.0;
        let lease = lease_or_own(shared, &client, lease).await?;
        let key = key_of(&name, lease);
        let prefix = prefix_of(&name);
        let (response, _, own) =
            contend(shared, &client, &key, Bytes::new(), lease, &prefix).await?;
        let contender = LockContenderGuard::new(shared.clone(), key.clone());
        let first = response.responses.last().and_then(|op| match &op.response {
            Some(proto::etcd::response_op::Response::ResponseRange(range)) => range.kvs.first(),
            _ => None,
        });
        if first.is_none_or(|first| first.create_revision == own.create_revision) {
            contender.keep();
            return Ok(Response::new(LockResponse {
                header: response.header,
                key,
            }));
        }
        // Keep no values during the wait, because they are not charged.
        let created = own.create_revision;
        drop((response, own));
        let acquire = async {
            wait_for_earlier(shared, &client, &drain, &charge, &prefix, created).await?;
            shared
                .range(
                    &client,
                    RangeRequest {
                        key: key.clone(),
                        ..Default::default()
                    },
                )
                .await
        };
        let again = match acquire.await {
            Ok(again) => again.message,
            // Wait for the delete before returning the error, instead of letting the guard delete
            // the key. The client may retry as soon as it gets the error, and a later delete would
            // remove the key of that retry.
            Err(status) => {
                let delete = etcd_state::command::DeleteRange {
                    key,
                    ..Default::default()
                };
                let _ = shared
                    .replica
                    .proposer
                    .propose_here(etcd_state::command::Command::DeleteRange(delete))
                    .await;
                contender.keep();
                return Err(status);
            }
        };
        contender.keep();
        // If the contender's own key is gone, its lease expired during the wait, so it does not
        // hold the lock.
        if again.kvs.is_empty() {
            return Err(status::SESSION_EXPIRED.into());
        }
        Ok(Response::new(LockResponse {
            header: again.header,
            key,
        }))
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let client = Credentials::of(&request);
        let delete = DeleteRangeRequest {
            key: request.into_inner().key,
            ..Default::default()
        };
        let deleted = self.0.delete_range(&client, delete).await?.message;
        Ok(Response::new(UnlockResponse {
            header: deleted.header,
        }))
    }
}
