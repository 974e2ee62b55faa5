//! Routes a call to its service: validates the headers, counts the call, and enforces its deadline.

use std::sync::Arc;

use etcd_http2::grpc::GRPC_PREFIX_BYTES;
use etcd_memory::RequestCharge;
use futures::StreamExt;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use proto::codec::{self, ELEMENT_BYTES};
use proto::etcd::LeaseKeepAliveRequest;
use proto::etcd::auth_server::AuthServer;
use proto::etcd::cluster_server::ClusterServer;
use proto::etcd::kv_server::KvServer;
use proto::etcd::lease_server::LeaseServer;
use proto::etcd::maintenance_server::MaintenanceServer;
use proto::health::health_server::HealthServer;
use proto::schema::{self, MethodSchema};
use proto::v3electionpb::election_server::ElectionServer;
use proto::v3lockpb::lock_server::LockServer;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use super::request_message::{RequestMessages, take_encoding};
use super::unary::write_message;
use super::{
    SharedApiState, auth, calls, cluster, election, headers, health, kv, lease, lock, maintenance,
    status, watch,
};
use crate::auth::Credentials;

/// Bytes of memory that a call which may wait is charged apart from its request: for its task, its
/// channels and tonic's buffers.
const WAITING_CALL_BYTES: usize = 16 << 10;
/// Such a call is also charged this many times the length of its request. A lock's name, for
/// example, is copied into a key, a prefix and the bounds of a range.
const WAITING_COPIES: usize = 4;
/// The unary methods that wait for other clients: for a lock, for an election, or behind other
/// logins.
const WAITING: [&str; 3] = [
    "/v3lockpb.Lock/Lock",
    "/v3electionpb.Election/Campaign",
    "/etcdserverpb.Auth/Authenticate",
];

/// All gRPC services of an adapter. Cheap to clone.
#[derive(Clone)]
pub struct GrpcServices {
    pub(super) shared: Arc<SharedApiState>,
    kv: KvServer<kv::KvService>,
    lease: LeaseServer<lease::LeaseService>,
    cluster: ClusterServer<cluster::EtcdClusterService>,
    maintenance: MaintenanceServer<maintenance::MaintenanceService>,
    auth: AuthServer<auth::AuthService>,
    lock: LockServer<lock::LockService>,
    election: ElectionServer<election::ElectionService>,
    health: HealthServer<health::HealthService>,
    watch: watch::WatchService,
}

impl GrpcServices {
    pub fn new(shared: Arc<SharedApiState>) -> GrpcServices {
        let max = shared.message_bytes_max();
        GrpcServices {
            kv: KvServer::new(kv::KvService(shared.clone()))
                .max_decoding_message_size(max)
                .max_encoding_message_size(usize::MAX),
            lease: LeaseServer::new(lease::LeaseService(shared.clone()))
                .max_decoding_message_size(max),
            cluster: ClusterServer::new(cluster::EtcdClusterService(shared.clone()))
                .max_decoding_message_size(max),
            maintenance: MaintenanceServer::new(maintenance::MaintenanceService(shared.clone()))
                .max_decoding_message_size(max),
            auth: AuthServer::new(auth::AuthService(shared.clone())).max_decoding_message_size(max),
            lock: LockServer::new(lock::LockService(shared.clone())).max_decoding_message_size(max),
            election: ElectionServer::new(election::ElectionService(shared.clone()))
                .max_decoding_message_size(max),
            health: HealthServer::new(health::HealthService).max_decoding_message_size(max),
            watch: watch::WatchService(shared.clone()),
            shared,
        }
    }

    /// Answers one call.
    pub async fn call<B>(&self, request: Request<B>) -> Response<Body>
    where
        B: http_body::Body<Data = bytes::Bytes> + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        if let Some(refusal) = headers::refusal(&request) {
            return refusal;
        }
        let request = request.map(Body::new);
        let timeout = request
            .headers()
            .get("grpc-timeout")
            .and_then(|value| calls::timeout(value.as_bytes()));
        let started = self.shared.calls.started(request.uri().path(), timeout);
        let version = request
            .headers()
            .get("client-api-version")
            .map(HeaderValue::as_bytes);
        self.shared.calls.called(request.uri().path(), version);
        let checked = check_offline(request.uri().path(), &self.shared)
            .and_then(|()| check_learner(request.uri().path(), &self.shared))
            .and_then(|()| check_forwarded(&request))
            .and_then(|()| check_metadata(request.headers(), &self.shared));
        let response = match checked {
            Err(status) => status.into_http(),
            Ok(()) => match started.deadline() {
                None => self.route(request).await,
                Some(deadline) if deadline <= Instant::now() => {
                    status::deadline_exceeded().into_http()
                }
                Some(deadline) => match timeout_at(deadline, self.route(request)).await {
                    Ok(response) => response,
                    Err(_) => status::deadline_exceeded().into_http(),
                },
            },
        };
        started.handled(response)
    }

    async fn route(&self, request: Request<Body>) -> Response<Body> {
        let Some(method) = schema::method(request.uri().path()) else {
            return unknown(request.uri().path()).into_http();
        };
        self.read_and_dispatch(method, request)
            .await
            .unwrap_or_else(Status::into_http)
    }

    /// Passes a call to its service. All request messages go through [`RequestMessages`], so that
    /// no service needs to know the memory budget for requests.
    async fn read_and_dispatch(
        &self,
        method: &'static MethodSchema,
        request: Request<Body>,
    ) -> Result<Response<Body>, Status> {
        let (mut head, body) = request.into_parts();
        let charge = RequestCharge::of(&head.extensions);
        let is_gzip = take_encoding(&mut head.headers)?;
        let mut messages = RequestMessages::new(
            body,
            method,
            self.shared.message_bytes_max(),
            is_gzip,
            charge.clone(),
        );
        if !method.streams_requests {
            let message = messages.only().await?;
            if method.streams_responses || WAITING.contains(&method.path) {
                let decoded_bytes =
                    codec::elements(method.request, &message[GRPC_PREFIX_BYTES..]) * ELEMENT_BYTES;
                charge.keep(WAITING_CALL_BYTES + WAITING_COPIES * message.len() + decoded_bytes)?;
                messages.release()?;
            }
            return Ok(self
                .dispatch(Request::from_parts(head, Body::new(Full::new(message))))
                .await);
        }
        let connection = head.extensions.get().cloned().unwrap_or_default();
        let client = Credentials::new(&head.headers, connection);
        if self.shared.is_trusted(&client) {
            charge.keep_trusted(WAITING_CALL_BYTES, &self.shared.memory.streams)?;
        } else {
            charge.keep(WAITING_CALL_BYTES)?;
        }
        let count = self.shared.calls.receiver(method.path);
        if method.path == watch::PATH {
            let requests = messages
                .each()
                .inspect(move |request| count(request.is_ok()))
                .boxed();
            return self
                .watch
                .open(tonic::Request::from_http(Request::from_parts(
                    head, requests,
                )));
        }
        // The other method that streams its requests. Encode each request again, without its
        // unknown fields, so that tonic's buffer stays small.
        let renewals = messages
            .each::<LeaseKeepAliveRequest>()
            .map(move |request| {
                count(request.is_ok());
                charge.release();
                let mut message = Vec::new();
                write_message(&request?, &mut message)?;
                Ok::<_, Status>(Frame::data(bytes::Bytes::from(message)))
            });
        Ok(self
            .dispatch(Request::from_parts(
                head,
                Body::new(StreamBody::new(renewals)),
            ))
            .await)
    }

    async fn dispatch(&self, request: Request<Body>) -> Response<Body> {
        let service = request
            .uri()
            .path()
            .trim_start_matches('/')
            .split('/')
            .next()
            .unwrap_or_default();
        let is_lock_or_election = matches!(service, "v3lockpb.Lock" | "v3electionpb.Election");
        let answered = match service {
            "etcdserverpb.KV" => self.kv.clone().call(request).await,
            "etcdserverpb.Lease" => self.lease.clone().call(request).await,
            "etcdserverpb.Cluster" => self.cluster.clone().call(request).await,
            "etcdserverpb.Maintenance" => self.maintenance.clone().call(request).await,
            "etcdserverpb.Auth" => self.auth.clone().call(request).await,
            "v3lockpb.Lock" => self.lock.clone().call(request).await,
            "v3electionpb.Election" => self.election.clone().call(request).await,
            "grpc.health.v1.Health" => self.health.clone().call(request).await,
            _ => return unknown(request.uri().path()).into_http(),
        };
        match answered {
            Ok(response) if is_lock_or_election => as_internal_client_error(response),
            Ok(response) => response,
            Err(never) => match never {},
        }
    }
}

/// Whether a path belongs to one of the services, even if the method is unknown.
pub fn is_of_service(path: &str) -> bool {
    KNOWN_SERVICES.contains(
        &path
            .trim_start_matches('/')
            .split('/')
            .next()
            .unwrap_or_default(),
    )
}

fn unknown(path: &str) -> Status {
    let Some((service, method)) = path
        .strip_prefix('/')
        .and_then(|path| path.rsplit_once('/'))
    else {
        return Status::unimplemented(format!("malformed method name: {path:?}"));
    };
    if KNOWN_SERVICES.contains(&service) {
        Status::unimplemented(format!("unknown method {method} for service {service}"))
    } else {
        Status::unimplemented(format!("unknown service {service}"))
    }
}

const KNOWN_SERVICES: [&str; 9] = [
    "etcdserverpb.KV",
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
    "etcdserverpb.Cluster",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Auth",
    "v3lockpb.Lock",
    "v3electionpb.Election",
    "grpc.health.v1.Health",
];

/// Changes the code of an error from the Lock or Election service to `Unknown`, as in etcd. etcd
/// implements both services through an internal client, which drops the codes of errors. This
/// function also removes the `Status` from the response's extensions, because that status may be
/// marked as `CallHadNoEffect` ("the call had no effect"), which makes the client retry
/// automatically. A retry is unsafe, because a call to these services consists of several requests,
/// and some of them may have taken effect.
fn as_internal_client_error(mut response: Response<Body>) -> Response<Body> {
    response.extensions_mut().remove::<Status>();
    let headers = response.headers_mut();
    if headers
        .get("grpc-message")
        .is_some_and(|text| text.as_bytes().starts_with(b"etcdserver:"))
    {
        headers.insert("grpc-status", HeaderValue::from_static("2"));
    }
    response
}

/// Methods that an adapter serves from its store alone, while it has no journal to run on.
const WHILE_OFFLINE: [&str; 3] = [
    "/etcdserverpb.Auth/Authenticate",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
];

/// Refuses calls to an offline adapter, except those of [`WHILE_OFFLINE`]. Even serializable reads
/// are refused, because the store may be older than the state that clients saw before the adapter
/// restarted.
fn check_offline(path: &str, shared: &SharedApiState) -> Result<(), Status> {
    if shared.replica.is_offline && !WHILE_OFFLINE.contains(&path) {
        Err(status::NO_LEADER.into())
    } else {
        Ok(())
    }
}

/// Methods that a learner serves. `Range` is listed for serializable reads only:
/// [`SharedApiState::range`] refuses linearizable reads on a learner.
const FOR_LEARNERS: [&str; 3] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
];

/// Refuses calls to a learner, except those of [`FOR_LEARNERS`]. An unknown method passes this
/// check, so that routing reports it as unknown.
fn check_learner(path: &str, shared: &SharedApiState) -> Result<(), Status> {
    if calls::method(path).is_some() && !FOR_LEARNERS.contains(&path) && shared.replica.is_learner()
    {
        Err(status::NOT_SUPPORTED_FOR_LEARNER.into())
    } else {
        Ok(())
    }
}

/// Methods that concern the member at the client's address, and not the cluster.
const OF_ONE_MEMBER: [&str; 5] = [
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Hash",
    "/etcdserverpb.Maintenance/HashKV",
    "/etcdserverpb.Maintenance/Defragment",
    "/etcdserverpb.Maintenance/MoveLeader",
];

/// Refuses the methods of [`OF_ONE_MEMBER`] to a forwarded client, because it would take this
/// adapter's answer for that of the member that it asked. For example, an operator would remove the
/// wrong member.
fn check_forwarded<B>(request: &Request<B>) -> Result<(), Status> {
    let is_forwarded = request
        .extensions()
        .get::<Credentials>()
        .is_some_and(|client| client.forwarded.is_some());
    if is_forwarded && OF_ONE_MEMBER.contains(&request.uri().path()) {
        Err(status::failed_over())
    } else {
        Ok(())
    }
}

/// Checks the metadata of a call: the client's API version, and that there is a leader if the
/// client requires one.
fn check_metadata(headers: &HeaderMap, shared: &SharedApiState) -> Result<(), Status> {
    if headers
        .get("client-api-version")
        .is_some_and(|version| version.to_str().is_err())
    {
        return Err(status::INVALID_CLIENT_API_VERSION.into());
    }
    let required = headers
        .get_all("hasleader")
        .iter()
        .any(|value| value == "true");
    if required && !shared.replica.has_leader() {
        Err(shared.no_leader())
    } else {
        Ok(())
    }
}
