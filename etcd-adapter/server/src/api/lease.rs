//! etcd's Lease service: grants, keep-alives and revocations of leases.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etcd_memory::{FairShareHold, RequestCharge, ResponseMemoryClaim};
use futures::StreamExt;
use proto::etcd::lease_server::Lease;
use proto::etcd::*;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::leadership::require_leader;
use super::{
    ResponseWithMemoryClaim, SharedApiState, answer_of, drain_of, status, status_of_refusal,
    unexpected,
};
use crate::auth::Credentials;
use etcd_state::command::{AlarmKind, Caller, Command};
use etcd_state::mvcc::{AuthRefusal, CommandAnswer, Key, MvccState};

/// etcd's longest TTL, in seconds.
const TTL_MAX: i64 = 9_000_000_000;
/// Maximum number of pending keep-alives per stream. A keep-alive is pending until the client has
/// read its response. The limit applies backpressure to the client.
const RENEWALS_MAX: usize = 256;
/// Polling interval while waiting for apply to finish a half-applied command.
const APPLY_POLL_EVERY: Duration = Duration::from_millis(20);
/// Maximum number of leases per step when listing all leases, or when checking the permissions for
/// their keys. Both operations hold a lock that apply needs, so they work in steps and release the
/// lock between steps.
const LEASES_AT_ONCE: usize = 1000;
/// Memory per lease in the list of all leases, in bytes. It covers the expiry time and the ID
/// during sorting, and the copies of the ID in the message and in its encoding.
const LEASE_BYTES: usize = 64;
/// Memory overhead per key of a lease in a response, in bytes, in addition to the key itself.
const KEY_BYTES: usize = 64;

#[derive(Clone)]
pub struct LeaseService(pub Arc<SharedApiState>);

impl SharedApiState {
    pub async fn grant(
        &self,
        client: &Credentials,
        id: i64,
        ttl: i64,
    ) -> Result<LeaseGrantResponse, Status> {
        self.check_known(client).await?;
        if ttl > TTL_MAX {
            // Like etcd, report an alarm before the invalid TTL.
            if self.replica.view.has_alarm(AlarmKind::Corrupt) {
                return Err(status::CORRUPT.into());
            }
            if self.replica.view.has_alarm(AlarmKind::NoSpace) {
                return Err(status::NO_SPACE.into());
            }
            return Err(status::LEASE_TTL_TOO_LARGE.into());
        }
        // The id must be impossible to guess, because any user may attach a key to a lease without
        // keys, or revoke it. The chance that 63 random bits match another lease is too small to
        // need a retry.
        let id = if id == 0 {
            ((self.random.next() >> 1) as i64).max(1)
        } else {
            id
        };
        let ttl = ttl.max(self.config.limits.lease_ttl_min());
        match answer_of(
            self.propose(client, Command::LeaseGrant { id, ttl }, 0)
                .await?,
        )? {
            (revision, CommandAnswer::LeaseGrant { id, ttl }) => Ok(LeaseGrantResponse {
                header: Some(self.header(revision)),
                id,
                ttl,
                error: String::new(),
            }),
            (_, other) => Err(unexpected(&other)),
        }
    }

    pub async fn revoke(
        &self,
        client: &Credentials,
        id: i64,
    ) -> Result<LeaseRevokeResponse, Status> {
        self.check_known(client).await?;
        match answer_of(self.propose_as(client, Command::LeaseRevoke { id }).await?)? {
            (revision, CommandAnswer::LeaseRevoke) => Ok(LeaseRevokeResponse {
                header: Some(self.header(revision)),
            }),
            (_, other) => Err(unexpected(&other)),
        }
    }

    /// Renews a lease. As in etcd, a TTL of 0 in the response is the only sign that the lease does
    /// not exist.
    pub async fn keep_alive(
        &self,
        client: &Credentials,
        id: i64,
    ) -> Result<LeaseKeepAliveResponse, Status> {
        match answer_of(self.propose_as(client, Command::KeepAlive { id }).await?)? {
            (revision, CommandAnswer::KeepAlive { id, ttl }) => Ok(LeaseKeepAliveResponse {
                header: Some(self.header(revision)),
                id,
                ttl,
            }),
            (_, other) => Err(unexpected(&other)),
        }
    }

    pub async fn time_to_live(
        &self,
        client: &Credentials,
        request: LeaseTimeToLiveRequest,
    ) -> Result<ResponseWithMemoryClaim<LeaseTimeToLiveResponse>, Status> {
        let until = Instant::now() + self.config.limits.request_timeout();
        self.check_known(client).await?;
        self.confirm().await?;
        let caller = self.caller(client).await?;
        let mut attempt = self.attempt(self.memory.answers.claim(), status::TOO_MANY_REQUESTS);
        loop {
            match self
                .read_time_to_live(&caller, &request, attempt.claim())
                .await
            {
                Some(answer) => match attempt.finish(answer?).await? {
                    Some(response) => return Ok(response),
                    None => continue,
                },
                None if Instant::now() >= until => return Err(status::TIMEOUT.into()),
                None => sleep(APPLY_POLL_EVERY).await,
            }
        }
    }

    /// The remaining TTL and the keys of a lease. Returns `None` if the request asks for the keys
    /// while apply is half-way through a command, because the lease's key list may then match no
    /// revision. The caller must try again.
    async fn read_time_to_live(
        &self,
        caller: &Caller,
        request: &LeaseTimeToLiveRequest,
        claim: &mut ResponseMemoryClaim,
    ) -> Option<Result<LeaseTimeToLiveResponse, Status>> {
        let LeaseTimeToLiveRequest { id, keys } = *request;
        let header = Some(self.header(self.replica.view.revision()));
        // This closure blocks apply, so it only clones references to the keys. Their bytes are
        // copied into the response afterwards.
        let read = self.replica.view.published(|state| {
            let lease = state.lease(id).map(|lease| {
                let mut attached: Vec<Key> = Vec::new();
                if keys {
                    state.auth().check_lease_read(caller, &lease.keys)?;
                    attached.extend(lease.keys.iter().cloned());
                }
                Ok::<_, AuthRefusal>((lease.ttl, attached))
            });
            (state.is_whole(), lease.transpose())
        });
        let (is_whole, lease) = read.await;
        if keys && !is_whole {
            return None;
        }
        let (granted_ttl, attached) = match lease {
            Ok(Some(lease)) => lease,
            Ok(None) => {
                return Some(Ok(LeaseTimeToLiveResponse {
                    header,
                    id,
                    ttl: -1,
                    granted_ttl: 0,
                    keys: Vec::new(),
                }));
            }
            Err(refusal) => return Some(Err(status_of_refusal(refusal.into()))),
        };
        // Twice the length, because the keys exist as copies here and again in the encoded
        // response.
        let keys = if claim.grow(attached.iter().map(|key| 2 * key.len() + KEY_BYTES).sum()) {
            attached
                .iter()
                .map(|key| Bytes::copy_from_slice(key))
                .collect()
        } else {
            Vec::new()
        };
        let ttl = self
            .replica
            .leases
            .lock()
            .remaining(id, Instant::now())
            .unwrap_or(granted_ttl);
        Some(Ok(LeaseTimeToLiveResponse {
            header,
            id,
            ttl,
            granted_ttl,
            keys,
        }))
    }

    /// Lists all leases, ordered by expiry time, earliest first.
    pub async fn all_leases(
        &self,
        client: &Credentials,
    ) -> Result<ResponseWithMemoryClaim<LeaseLeasesResponse>, Status> {
        self.check_known(client).await?;
        let caller = if self.replica.view.has_auth() {
            Some(self.may_list_leases(client).await?)
        } else {
            None
        };
        let mut attempt = self.attempt(self.memory.answers.claim(), status::TOO_MANY_REQUESTS);
        loop {
            let mut ends = self.lease_expiries(caller.as_ref(), attempt.claim()).await;
            ends.sort_unstable();
            let leases = ends.into_iter().map(|(_, id)| LeaseStatus { id }).collect();
            let header = Some(self.header(self.replica.view.revision()));
            if let Some(response) = attempt
                .finish(LeaseLeasesResponse { header, leases })
                .await?
            {
                return Ok(response);
            }
        }
    }

    /// The expiry time of each lease, on this adapter's lease clock. The times are copied in steps,
    /// because copying holds the clock's lock, which apply needs. If `claim` is refused memory,
    /// returns an empty list. It still adds the full list's size to `claim`, so that the caller
    /// knows how much memory to wait for before it tries again.
    async fn lease_expiries(
        &self,
        caller: Option<&Caller>,
        claim: &mut ResponseMemoryClaim,
    ) -> Vec<(Duration, i64)> {
        let mut ends = Vec::new();
        let mut next = Some(i64::MIN);
        while let Some(from) = next {
            let mut some = self.replica.leases.lock().ends(from, LEASES_AT_ONCE);
            next = some
                .last()
                .filter(|_| some.len() == LEASES_AT_ONCE)
                .and_then(|(_, id)| id.checked_add(1));
            if let Some(caller) = caller {
                self.replica
                    .view
                    .with_state(|state| some.retain(|(_, id)| is_listed(state, caller, *id)));
            }
            if claim.grow(LEASE_BYTES * some.len()) {
                ends.extend(some);
            } else {
                ends = Vec::new();
            }
            tokio::task::yield_now().await;
        }
        ends
    }

    /// Checks that the client may read the keys of all leases, as etcd demands.
    async fn may_list_leases(&self, client: &Credentials) -> Result<Caller, Status> {
        let mut caller = Caller::default();
        let mut next = Some(i64::MIN);
        while let Some(from) = next.take() {
            let check = |state: &MvccState, caller: &Caller| {
                let mut leases = state.leases().range(from..);
                let mut some = leases.by_ref().take(LEASES_AT_ONCE);
                some.try_for_each(|(_, lease)| state.auth().check_lease_read(caller, &lease.keys))?;
                next = leases.next().map(|(id, _)| *id);
                Ok::<_, AuthRefusal>(())
            };
            caller = self.permitted(client, check).await?;
            tokio::task::yield_now().await;
        }
        Ok(caller)
    }
}

/// Whether the list of all leases shows this lease to the caller. Only root sees a lease without
/// keys, because such a lease may belong to any user, and only the secrecy of its id protects it.
fn is_listed(state: &MvccState, caller: &Caller, id: i64) -> bool {
    let auth = state.auth();
    let is_own = |lease: &etcd_state::mvcc::Lease| {
        !lease.keys.is_empty() && auth.check_lease_read(caller, &lease.keys).is_ok()
    };
    auth.check_root(caller).is_ok() || state.lease(id).is_some_and(is_own)
}

type Answers = mpsc::Sender<Result<LeaseKeepAliveResponse, Status>>;
type ResponseSlot = mpsc::OwnedPermit<Result<LeaseKeepAliveResponse, Status>>;

/// Renews one lease. Reserves a slot in the response channel before proposing, so that a renewal,
/// once proposed, never waits for a client that has stopped reading. The channel has as many slots
/// as there can be concurrent renewals. With fewer slots, later renewals could hold them all while
/// an earlier one waited for a slot. The stream would then deadlock, because responses are sent in
/// order.
async fn renew(
    shared: Arc<SharedApiState>,
    client: Credentials,
    answers: Answers,
    mut hold: FairShareHold,
    request: Result<LeaseKeepAliveRequest, Status>,
) -> Result<(ResponseSlot, LeaseKeepAliveResponse), Status> {
    let request = request.inspect_err(|error| {
        if error.code() != tonic::Code::Cancelled {
            shared.metrics.keep_alive_receive_failures.add(1);
        }
    })?;
    let slot = answers
        .reserve_owned()
        .await
        .map_err(|_| Status::cancelled("the caller has left"))?;
    let renewal = shared.keep_alive(&client, request.id);
    hold.set(size_of_val(&renewal))?;
    Ok((slot, renewal.await?))
}

#[tonic::async_trait]
impl Lease for LeaseService {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let client = Credentials::of(&request);
        let LeaseGrantRequest { id, ttl } = request.into_inner();
        self.0.grant(&client, id, ttl).await.map(Response::new)
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        self.0
            .revoke(&Credentials::of(&request), request.into_inner().id)
            .await
            .map(Response::new)
    }

    type LeaseKeepAliveStream = ReceiverStream<Result<LeaseKeepAliveResponse, Status>>;

    /// Sends one response for each request, in the order of the requests. A client renews all its
    /// leases on one stream, so many renewals are in progress at once and share journal entries.
    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let shared = self.0.clone();
        let leader_required = require_leader(&request);
        let drain = drain_of(&request);
        let client = Credentials::of(&request);
        let charge = RequestCharge::of(request.extensions());
        let requests = request.into_inner();
        let (answers, stream) = mpsc::channel(RENEWALS_MAX);
        tokio::spawn(async move {
            let serve = async {
                let renew = |request| {
                    renew(
                        shared.clone(),
                        client.clone(),
                        answers.clone(),
                        charge.buffer(),
                        request,
                    )
                };
                let mut renewed = requests.map(renew).buffered(RENEWALS_MAX);
                while let Some(renewed) = renewed.next().await {
                    let (slot, answer) = renewed?;
                    slot.send(Ok(answer));
                }
                Ok::<_, Status>(())
            };
            let served = tokio::select! {
                biased;
                () = answers.closed() => Ok(()),
                () = drain.stream_ends() => Err(status::STOPPED.into()),
                // Without a journal leader, end the stream even if no renewal is in progress,
                // because the client would otherwise assume that its lease is alive.
                () = shared.leader_lost(), if leader_required => Err(shared.no_leader()),
                served = serve => served,
            };
            if let Err(status) = served {
                let _ = answers.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        self.0
            .time_to_live(&Credentials::of(&request), request.into_inner())
            .await
            .map(ResponseWithMemoryClaim::into_response)
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        self.0
            .all_leases(&Credentials::of(&request))
            .await
            .map(ResponseWithMemoryClaim::into_response)
    }
}
