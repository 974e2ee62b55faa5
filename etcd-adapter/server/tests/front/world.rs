//! Common parts of the tests: an adapter, and clients of all its services.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etcd_server::adapter::Adapter;
use etcd_server::config::Config;
use etcd_state::mvcc::MvccState;
use journal_client::MemoryJournal;
use local_cluster::{PATIENCE, eventually};
use proto::etcd::kv_client::KvClient;
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::*;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

use crate::simulated::Simulated;
use crate::transport::ask_http1;

pub use etcd_state::noise;

/// Raises the request timeout from 7 s to 45 s, so that a slow machine fails no call. The least TTL
/// of a lease rises to 30 s. A test of either value gives the flag again, or uses a [`Simulated`]
/// adapter.
pub const CALM: &str = "--election-timeout=20000";

pub struct World {
    pub adapter: Adapter,
    pub kv: KvClient<Channel>,
    pub lease: LeaseClient<Channel>,
    pub channel: Channel,
}

impl World {
    pub async fn new() -> World {
        World::with(&[]).await
    }

    /// An adapter with a journal in its own memory, and these additional flags.
    pub async fn with(flags: &[&str]) -> World {
        World::of(config(flags, "http://127.0.0.1:0")).await
    }

    pub async fn of(config: Config) -> World {
        World::connect(Adapter::start(config).await.unwrap()).await
    }

    pub async fn connect(adapter: Adapter) -> World {
        let channel = Endpoint::from_shared(format!("http://{}", adapter.addresses[0])).unwrap();
        let channel = channel.tcp_nodelay(true).connect().await.unwrap();
        World::on(adapter, channel)
    }

    /// An adapter for a test that pauses the clock.
    pub async fn simulated(flags: &[&str]) -> World {
        let simulated = Simulated::start(
            &MemoryJournal::new("simulated"),
            "one",
            Arc::default(),
            flags,
        )
        .await;
        World::on(simulated.adapter, simulated.channel)
    }

    fn on(adapter: Adapter, channel: Channel) -> World {
        World {
            adapter,
            kv: KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            lease: LeaseClient::new(channel.clone()),
            channel,
        }
    }

    /// Puts a key, and returns the revision.
    pub async fn put(&mut self, key: &str, value: &str) -> i64 {
        let request = PutRequest {
            key: bytes(key),
            value: bytes(value),
            ..Default::default()
        };
        self.kv
            .put(request)
            .await
            .unwrap()
            .into_inner()
            .header
            .unwrap()
            .revision
    }

    pub async fn delete(&mut self, key: &str) -> i64 {
        let request = DeleteRangeRequest {
            key: bytes(key),
            ..Default::default()
        };
        self.kv
            .delete_range(request)
            .await
            .unwrap()
            .into_inner()
            .header
            .unwrap()
            .revision
    }

    pub async fn range(&mut self, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.kv
            .range(request)
            .await
            .map(tonic::Response::into_inner)
    }

    pub async fn compact(&mut self, revision: i64) {
        self.kv
            .compact(CompactionRequest {
                revision,
                physical: false,
            })
            .await
            .unwrap();
    }

    pub async fn watch(&self) -> Watching {
        Watching::open(&self.channel).await.unwrap()
    }
}

pub async fn start(flags: &[&str], listen: &str) -> Adapter {
    Adapter::start(config(flags, listen)).await.unwrap()
}

pub fn config(flags: &[&str], listen: &str) -> Config {
    let args = [
        "etcd-adapter",
        "--ephemeral",
        "--listen-client-urls",
        listen,
        "--advertise-client-urls",
        listen,
    ];
    calm(args.iter().chain(flags).copied())
}

/// The configuration for this command line, with [`CALM`] as its first flag.
pub fn calm(args: impl IntoIterator<Item = impl Into<String>>) -> Config {
    let mut args: Vec<String> = args.into_iter().map(Into::into).collect();
    args.insert(1, CALM.to_owned());
    Config::load(args, BTreeMap::new()).unwrap()
}

/// Waits until the adapter has started `count` calls of this gRPC method.
pub async fn until_started(adapter: &Adapter, method: &str, count: usize) {
    let metric = format!("grpc_server_started_total{{grpc_method=\"{method}\",");
    let value = format!(" {count}");
    let has_started = async || {
        let page = ask_http1(&adapter.addresses[0], "/metrics").await;
        page.lines()
            .any(|line| line.starts_with(&metric) && line.ends_with(&value))
    };
    eventually(
        &format!("call {count} of {method} has started"),
        has_started,
    )
    .await
    .unwrap();
}

/// Waits until the adapter has applied a status report of every running adapter about its present
/// state or a later one.
pub async fn until_reported(adapter: &Adapter) {
    let view = &adapter.shared.replica.view;
    let present = view.applied();
    let all_reported = |state: &MvccState| {
        let mut reports = state
            .producers()
            .values()
            .map(|producer| producer.status_report);
        reports.all(|report| report.is_some_and(|report| report.applied >= present))
    };
    eventually("all adapters have reported", async || {
        view.with_state(all_reported)
    })
    .await
    .unwrap();
}

pub fn bytes(text: &str) -> Bytes {
    Bytes::from(text.to_owned())
}

/// One watch stream.
pub struct Watching {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

/// A request to watch a prefix from a revision on.
pub fn from(prefix: &str, start_revision: i64) -> WatchCreateRequest {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().unwrap() += 1;
    WatchCreateRequest {
        key: bytes(prefix),
        range_end: end.into(),
        start_revision,
        ..Default::default()
    }
}

impl Watching {
    pub async fn open(channel: &Channel) -> Result<Watching, Status> {
        Watching::with_token(channel, None).await
    }

    pub async fn with_token(channel: &Channel, token: Option<&str>) -> Result<Watching, Status> {
        let (requests, stream) = mpsc::channel(64);
        let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let mut request = tonic::Request::new(ReceiverStream::new(stream));
        if let Some(token) = token {
            request
                .metadata_mut()
                .insert("token", token.parse().unwrap());
        }
        let responses = client.watch(request).await?.into_inner();
        Ok(Watching {
            requests,
            responses,
        })
    }

    async fn send(&self, request: RequestUnion) {
        self.requests
            .send(WatchRequest {
                request_union: Some(request),
            })
            .await
            .unwrap();
    }

    /// Creates a watch, and returns the first response.
    pub async fn create(&mut self, request: WatchCreateRequest) -> WatchResponse {
        self.ask(request).await;
        let created = self.next().await;
        assert!(created.created, "{created:?}");
        created
    }

    pub async fn ask(&self, request: WatchCreateRequest) {
        self.send(RequestUnion::CreateRequest(request)).await;
    }

    pub async fn cancel(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
            .await;
    }

    pub async fn ask_progress(&self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}))
            .await;
    }

    pub async fn next(&mut self) -> WatchResponse {
        let next = tokio::time::timeout(PATIENCE, self.responses.message()).await;
        next.expect("one more response")
            .unwrap()
            .expect("the stream must stay open")
    }

    /// Waits for the stream to end, and returns its status.
    pub async fn end(&mut self) -> Status {
        let end = tokio::time::timeout(PATIENCE, self.responses.message()).await;
        end.expect("the stream must end")
            .expect_err("the stream must end with an error")
    }

    /// Whether no response arrives for a while.
    pub async fn is_silent(&mut self) -> bool {
        tokio::time::timeout(Duration::from_millis(200), self.responses.message())
            .await
            .is_err()
    }

    /// Reads `count` events, from as many responses as needed. Returns the key, value and revision
    /// of each.
    pub async fn events(&mut self, count: usize) -> Vec<(String, String, i64)> {
        let mut events = Vec::new();
        while events.len() < count {
            let response = self.next().await;
            assert!(!response.canceled, "{response:?}");
            events.extend(response.events.iter().map(key_value_revision));
        }
        assert_eq!(events.len(), count);
        events
    }
}

pub fn key_value_revision(event: &proto::mvccpb::Event) -> (String, String, i64) {
    let kv = event.kv.as_ref().unwrap();
    let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    (text(&kv.key), text(&kv.value), kv.mod_revision)
}
