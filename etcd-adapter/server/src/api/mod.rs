//! etcd's gRPC services. They translate requests into commands and reads, and results back into
//! etcd's messages. The semantics of requests are implemented in the replicated state, not here.
//!
//! Wire types stay within this module. Errors get etcd's codes and messages in one place,
//! [`status`].

mod auth;
pub(crate) mod calls;
mod cluster;
mod election;
mod headers;
mod health;
mod kinds;
mod kv;
mod leadership;
mod lease;
mod lock;
mod maintenance;
mod own_node;
mod quota;
mod refusals;
mod request_message;
mod services;
mod session;
mod snapshot;
pub mod status;
mod unary;
mod watch;
mod watch_body;
mod watch_cache;
mod watch_order;

use std::sync::Arc;
use std::time::Duration;

use journal_client::assert_promise;
use parking_lot::Mutex;
use proto::etcd::ResponseHeader;
use tokio::time::Instant;
use tonic::Status;

use etcd_memory::{MemoryBudget, NoMemory, ResponseMemoryClaim};
use etcd_replica::Replica;
use etcd_replica::boot::progress::BootProgress;
use etcd_replica::env::{AdapterEnv, BlockingMode, RandomSource};
use etcd_replica::linearizable::ReadConfirmationError;
use etcd_replica::metrics::slow_requests::{self, LogLineRateLimiter};
use etcd_replica::metrics::{AdapterMetrics, AtomicCount, RequestKind};
use etcd_replica::partitions::Partition;
use etcd_replica::proposal::{ProposeError, WriteShareId};
use etcd_state::command::{self, Caller, Command, convert};
use etcd_state::mvcc::{CommandRefusal, CommandReply, Revision};
use refusals::QuotaRefusalThrottle;
use status::{answer_of, status_of_invalid, status_of_read, status_of_refusal, unexpected};

use crate::auth::Credentials;
use crate::config::Config;
use crate::drain::Drain;
use crate::nodes::JournalNodeManager;

pub use auth::{PasswordHasher, TokenIssuer};
pub use calls::CallCounters;
pub use cluster::NOT_PROMOTED;
pub use headers::is_malformed_binary;
pub use services::{GrpcServices, is_of_service};
pub use unary::UnaryCall;

/// Bytes that a gRPC message may have on top of the largest request.
const MESSAGE_OVERHEAD_BYTES: usize = 512 << 10;

/// The state that all services of an adapter share: the replica, and what belongs to the process.
pub struct SharedApiState {
    pub replica: Arc<Replica>,
    /// `None` unless the journal is on nodes that this adapter has found itself.
    nodes: Option<Arc<JournalNodeManager>>,
    pub(crate) config: Config,
    pub(crate) calls: Arc<CallCounters>,
    pub memory: MemoryBudget,
    pub metrics: Arc<AdapterMetrics>,
    pub(crate) tokens: TokenIssuer,
    local_tokens: auth::LocalTokenSigner,
    pub(crate) passwords: PasswordHasher,
    pub(crate) blocking_mode: BlockingMode,
    /// The rate limit of the log lines about failed logins.
    failed_logins: Mutex<LogLineRateLimiter>,
    /// The rate limit of the log lines about writes that overload refuses.
    overloads: Mutex<LogLineRateLimiter>,
    random: RandomSource,
    refusals: QuotaRefusalThrottle,
    progress: Arc<BootProgress>,
    /// The times of the first and the last request in the latest series for moved kinds.
    misdirected: Mutex<Option<(Instant, Instant)>>,
}

impl SharedApiState {
    pub(crate) fn new(
        replica: Arc<Replica>,
        nodes: Option<Arc<JournalNodeManager>>,
        config: &Config,
        env: &AdapterEnv,
        memory: MemoryBudget,
        metrics: Arc<AdapterMetrics>,
        progress: Arc<BootProgress>,
    ) -> SharedApiState {
        SharedApiState {
            replica,
            nodes,
            config: config.clone(),
            calls: Arc::new(CallCounters::new(config.extensive_metrics)),
            refusals: QuotaRefusalThrottle::new(memory.connections.bytes_max()),
            memory,
            metrics,
            tokens: TokenIssuer::new(
                config.auth.tokens.clone(),
                env.random.clone(),
                env.wall_clock.clone(),
            ),
            local_tokens: auth::LocalTokenSigner::new(&env.random),
            passwords: PasswordHasher::new(
                config.auth.bcrypt_cost,
                env.blocking_mode,
                env.random.clone(),
            ),
            blocking_mode: env.blocking_mode,
            failed_logins: Mutex::default(),
            overloads: Mutex::default(),
            progress,
            misdirected: Mutex::default(),
            random: env.random.clone(),
        }
    }

    pub fn header(&self, revision: Revision) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.replica.cluster_id,
            member_id: self.replica.member_id.get().copied().unwrap_or_default(),
            revision,
            raft_term: self.raft_term(),
        }
    }

    /// The header of an answer from which scripts take the id of the member that they asked. A
    /// forwarded client gets none.
    fn identifying_header(&self, client: &Credentials, revision: Revision) -> ResponseHeader {
        let mut header = self.header(revision);
        if client.forwarded.is_some() {
            header.member_id = 0;
        }
        header
    }

    /// The term of the adapters' leader, numbered as in etcd, where the first leader has term 2.
    pub fn raft_term(&self) -> u64 {
        1 + self.replica.view.term()
    }

    pub fn message_bytes_max(&self) -> usize {
        self.config.limits.request_bytes + MESSAGE_OVERHEAD_BYTES
    }

    /// Proposes a client's command. `bytes` is the length of the request.
    ///
    /// Only checks of the request itself may come before the permission check, because any other
    /// refusal tells the client something about the store.
    pub async fn propose(
        &self,
        client: &Credentials,
        command: Command,
        bytes: usize,
    ) -> Result<CommandReply, Status> {
        command::validate(&command, self.config.limits.txn_ops).map_err(status_of_invalid)?;
        if bytes > self.config.limits.request_bytes {
            return Err(status::REQUEST_TOO_LARGE.into());
        }
        let in_force = self.replica.partitions.in_force();
        let in_force = in_force.as_deref();
        let partition = in_force.map(|in_force| in_force.of_command(&command));
        let caller = self
            .admit(client, &command, bytes, in_force.zip(partition))
            .await?;
        // Refuse a Txn that would visit too many keys. Apply would refuse it too, but by then the
        // Txn would be in the journal, and would take space there until it is trimmed.
        if let Command::Txn(txn) = &command
            && txn.has_variable_cost()
        {
            self.replica
                .view
                .with_state(|state| state.check_budget(Some(&caller), txn))
                .map_err(status_of_refusal)?;
        }
        let is_write = matches!(
            RequestKind::of(&command),
            Some(RequestKind::Put | RequestKind::DeleteRange | RequestKind::Txn)
        );
        let user = caller.user.clone();
        let reply = self.submit_in(partition, command, Some(caller)).await?;
        if let Err(CommandRefusal::Moved(kind)) = &reply.result {
            return Err(self.moved(*kind));
        }
        if is_write && reply.result.is_ok() {
            self.metrics.writers.count(client.name(&user), bytes);
            if let Some(partition) = partition {
                partition.count_write();
            }
        }
        Ok(reply)
    }

    /// Like [`SharedApiState::propose`], but without the checks of quota, validity and size.
    /// Permissions and alarms are still checked.
    pub async fn propose_as(
        &self,
        client: &Credentials,
        command: Command,
    ) -> Result<CommandReply, Status> {
        let caller = self.may_propose(client, &command, false).await?;
        self.submit(command, Some(caller)).await
    }

    /// Proposes a command and translates a failure into etcd's error.
    async fn submit(
        &self,
        command: Command,
        caller: Option<Caller>,
    ) -> Result<CommandReply, Status> {
        let in_force = self.replica.partitions.in_force();
        let partition = in_force
            .as_deref()
            .map(|in_force| in_force.of_command(&command));
        self.submit_in(partition, command, caller).await
    }

    /// Counts a write that is refused because too many wait, and logs the remedy.
    fn count_overload(&self, partition: Option<&Partition>) {
        if let Some(partition) = partition {
            partition.count_overload();
        }
        if let Some(others) = self.overloads.lock().due(Instant::now()) {
            tracing::warn!(
                partition = partition.map(|it| &*it.name),
                others,
                "a write is refused, because too many wait: send fewer at once, or raise ETCD_MAX_CLIENT_MEMORY_BYTES"
            );
        }
    }

    /// Like [`SharedApiState::submit`], for a command whose partition is known. `None` if there are
    /// no partitions.
    async fn submit_in(
        &self,
        partition: Option<&Partition>,
        command: Command,
        caller: Option<Caller>,
    ) -> Result<CommandReply, Status> {
        let kind = RequestKind::of(&command);
        let key = slow_requests::key(&command);
        let began = Instant::now();
        let is_renewal = matches!(command, Command::KeepAlive { .. });
        let tenant = caller.as_ref().filter(|caller| self.is_tenant(caller));
        let is_limited = tenant.is_some();
        let share = share_of(&command, partition, tenant);
        let failure = CountOnDrop(&self.metrics.proposals_failed);
        let outcome = self
            .replica
            .proposer
            .propose_for(command, caller, is_limited, share)
            .await;
        if let Ok(reply) = &outcome {
            assert_promise!(
                reply.revision <= self.replica.view.revision(),
                "a write is acknowledged before reads can show it"
            );
            std::mem::forget(failure);
        }
        if matches!(outcome, Err(ProposeError::TooMany)) {
            self.count_overload(partition);
        }
        if let Some(kind) = kind {
            self.metrics
                .request(kind, outcome.is_ok(), began.elapsed(), &key);
        }
        outcome.map_err(|failed| match failed {
            // As in etcd, where a renewal waits for a leader instead of being proposed.
            ProposeError::Timeout if is_renewal && !self.replica.has_leader() => self.no_leader(),
            ProposeError::Timeout => self.timed_out(),
            ProposeError::OutOfSpace => status::NO_SPACE.into(),
            ProposeError::TooLarge => status::REQUEST_TOO_LARGE.into(),
            ProposeError::NeedsLevel(level) => status::needs_level(level),
            ProposeError::TooMany if is_renewal => status::too_many_renewals(),
            ProposeError::TooMany => status::TOO_MANY_REQUESTS.into(),
            ProposeError::Stopped => status::STOPPED.into(),
            ProposeError::FailedOver => status::elsewhere(),
        })
    }

    /// Linearizable read barrier (ReadIndex): waits until everything that was acknowledged before
    /// the call is visible here.
    pub async fn confirm(&self) -> Result<(), Status> {
        self.replica
            .reads
            .confirm()
            .await
            .map_err(|unconfirmed| match unconfirmed {
                ReadConfirmationError::Timeout => self.timed_out(),
                ReadConfirmationError::TooMany => status::TOO_MANY_REQUESTS.into(),
                ReadConfirmationError::Stopped => status::STOPPED.into(),
                ReadConfirmationError::FailedOver => status::elsewhere(),
            })
    }

    /// Starts building a response. `otherwise` is the error to return if the wait for memory times
    /// out.
    fn attempt(&self, claim: ResponseMemoryClaim, otherwise: status::EtcdError) -> ResponseAttempt {
        ResponseAttempt {
            claim,
            otherwise,
            timeout: self.config.limits.request_timeout(),
            until: None,
        }
    }
}

/// The share of the write path that a command uses. `tenant` is its caller, if that lacks the role
/// `root`.
fn share_of(
    command: &Command,
    partition: Option<&Partition>,
    tenant: Option<&Caller>,
) -> WriteShareId {
    let is_renewal = matches!(command, Command::KeepAlive { .. });
    let is_grant_or_revoke = matches!(
        command,
        Command::LeaseGrant { .. } | Command::LeaseRevoke { .. }
    );
    if let Some(tenant) = tenant
        && (is_renewal || is_grant_or_revoke)
    {
        return WriteShareId::TenantLeases {
            user: tenant.user.as_str().into(),
        };
    }
    match partition {
        Some(partition) => WriteShareId::Partition {
            name: partition.name.clone(),
            is_essential: partition.is_essential,
        },
        None if is_renewal => WriteShareId::Renewals,
        None => WriteShareId::Store,
    }
}

/// Adds 1 to a counter when it is dropped, which also happens when a client cancels its call.
struct CountOnDrop<'a>(&'a AtomicCount);

impl Drop for CountOnDrop<'_> {
    fn drop(&mut self) {
        self.0.add(1);
    }
}

/// Builds a response within the memory budget. The caller loops: it builds the response with
/// [`ResponseAttempt::claim`], and passes it to [`ResponseAttempt::finish`]. If the budget was
/// exhausted, `finish` drops the partial response and waits for memory, and the caller builds the
/// response again.
struct ResponseAttempt {
    claim: ResponseMemoryClaim,
    otherwise: status::EtcdError,
    timeout: Duration,
    /// Deadline for the wait for memory. Set by the first wait, because most responses never wait.
    until: Option<Instant>,
}

impl ResponseAttempt {
    /// Resets the claim and returns it, for building the response from scratch.
    fn claim(&mut self) -> &mut ResponseMemoryClaim {
        self.claim.restart();
        &mut self.claim
    }

    /// Completes the response. If the claim was refused, waits until the memory is available and
    /// returns `None`. The caller must then build the response again.
    async fn finish<T>(
        &mut self,
        message: T,
    ) -> Result<Option<ResponseWithMemoryClaim<T>>, Status> {
        if !self.claim.is_refused() {
            let claim = std::mem::replace(&mut self.claim, ResponseMemoryClaim::unbounded());
            return Ok(Some(ResponseWithMemoryClaim { message, claim }));
        }
        drop(message);
        let until = *self
            .until
            .get_or_insert_with(|| Instant::now() + self.timeout);
        self.claim
            .wait(until)
            .await
            .map_err(|no_memory| match no_memory {
                NoMemory::Timeout => Status::from(self.otherwise),
                // Halve both numbers, because they are sizes of claims, and the error must state
                // lengths of responses. A response claims twice its length while it is built.
                NoMemory::TooLarge { bytes, bytes_max } => {
                    status::answer_too_large(bytes / 2, bytes_max / 2)
                }
            })?;
        Ok(None)
    }
}

/// A response message, with the claim on the memory that it uses.
pub struct ResponseWithMemoryClaim<T> {
    pub message: T,
    claim: ResponseMemoryClaim,
}

impl<T> ResponseWithMemoryClaim<T> {
    /// A message that is too short to be charged to the memory budget.
    fn free(message: T) -> ResponseWithMemoryClaim<T> {
        ResponseWithMemoryClaim {
            message,
            claim: ResponseMemoryClaim::unbounded(),
        }
    }

    fn map<U>(self, change: impl FnOnce(T) -> U) -> ResponseWithMemoryClaim<U> {
        ResponseWithMemoryClaim {
            message: change(self.message),
            claim: self.claim,
        }
    }

    /// The response for tonic. It holds the claimed memory until it is sent.
    fn into_response(self) -> tonic::Response<T> {
        let mut response = tonic::Response::new(self.message);
        if let Some(memory) = self.claim.finish(usize::MAX) {
            response.extensions_mut().insert(memory);
        }
        response
    }
}

/// The drain of the request's connection. It tells a long-running call when to end because of a
/// shutdown or a failover.
fn drain_of<T>(request: &tonic::Request<T>) -> Drain {
    request.extensions().get().cloned().unwrap_or_default()
}
