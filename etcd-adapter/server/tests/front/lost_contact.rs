//! Adapters and journals that lose contact. An adapter that writes no status reports is declared
//! gone. Its late entries then have no effect, and it rejoins once it reaches the journal again. An
//! adapter that stops receiving entries notices the loss of contact by itself.

use std::sync::Arc;
use std::time::Duration;

use etcd_replica::failover::served::{self, ServedPositionWriter, ServedPositionWriterRole};
use etcd_server::adapter::Adapter;
use etcd_server::config::Config;
use journal_client::MemoryJournal;
use local_cluster::{PATIENCE, eventually};
use proto::etcd::cluster_client::ClusterClient;
use proto::etcd::kv_client::KvClient;
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::watch_client::WatchClient;
use proto::etcd::{
    Compare, LeaseGrantRequest, LeaseKeepAliveRequest, MemberListRequest, PutRequest, RangeRequest,
    SnapshotRequest, TxnRequest, WatchRequest, compare,
};
use proto::v3electionpb::LeaderRequest;
use proto::v3electionpb::election_client::ElectionClient;
use proto::v3lockpb::LockRequest;
use proto::v3lockpb::lock_client::LockClient;
use tokio::net::UnixStream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use crate::faulty_journal::FaultyJournal;
use crate::transport::{ask, ask_http1};
use crate::world::{bytes, calm, config, from, until_started};

/// Time without a status report after which an adapter is declared gone. Long enough for two
/// reports.
const SILENCE: Duration = Duration::from_millis(2500);

/// The flag for tests of the request timeout, which is then 7 s, and of the loss of the leader,
/// which takes 3 s.
const ETCDS_TIMEOUTS: &str = "--election-timeout=1000";

fn named(name: &str, flags: &[&str]) -> Config {
    config(&[&["--name", name], flags].concat(), "http://127.0.0.1:0")
}

async fn start(faulty: &FaultyJournal, name: &str) -> (Adapter, Channel) {
    start_with(faulty, named(name, &[])).await
}

/// Starts an adapter that declares others gone after [`SILENCE`].
async fn start_watchful(faulty: &FaultyJournal, name: &str) -> (Adapter, Channel) {
    start_with(
        faulty,
        Config {
            silence: SILENCE,
            ..named(name, &[])
        },
    )
    .await
}

async fn start_with(faulty: &FaultyJournal, config: Config) -> (Adapter, Channel) {
    let adapter = Adapter::start_on(config, Some(Arc::new(faulty.clone())))
        .await
        .unwrap();
    let channel = Endpoint::from_shared(format!("http://{}", adapter.addresses[0]))
        .unwrap()
        .connect_lazy();
    (adapter, channel)
}

async fn members(channel: &Channel) -> Vec<String> {
    let request = MemberListRequest { linearizable: true };
    let list = ClusterClient::new(channel.clone())
        .member_list(request)
        .await
        .unwrap()
        .into_inner();
    let mut names: Vec<_> = list.members.into_iter().map(|member| member.name).collect();
    names.sort();
    names
}

/// Waits until this adapter's state shows the member as running, or as gone if `runs` is false.
async fn until_runs(adapter: &Adapter, member: &str, runs: bool) {
    let found = || {
        adapter
            .shared
            .replica
            .view
            .with_state(|state| state.member_named(member)?.producer.map(drop))
            .is_some()
    };
    eventually(&format!("{member} has running={runs}"), async || {
        found() == runs
    })
    .await
    .unwrap();
}

async fn put(channel: Channel, key: &'static str) -> Result<(), tonic::Status> {
    let put = PutRequest {
        key: bytes(key),
        ..Default::default()
    };
    KvClient::new(channel).put(put).await.map(|_| ())
}

async fn version_of(channel: &Channel, key: &str) -> i64 {
    let request = RangeRequest {
        key: bytes(key),
        ..Default::default()
    };
    let response = KvClient::new(channel.clone())
        .range(request)
        .await
        .unwrap()
        .into_inner();
    response.kvs.first().map_or(0, |kv| kv.version)
}

/// A backup matters most when the journal is unavailable.
#[tokio::test]
async fn mt_10_a_snapshot_can_be_saved_without_the_journal() {
    let faulty = FaultyJournal::wrap(&MemoryJournal::new("lost"));
    let (_adapter, channel) = start(&faulty, "one").await;
    put(channel.clone(), "k").await.unwrap();
    faulty.hold(true);
    let mut snapshot = MaintenanceClient::new(channel)
        .snapshot(SnapshotRequest {})
        .await
        .unwrap()
        .into_inner();
    let mut blob = bytes("");
    while let Some(message) = snapshot.message().await.unwrap() {
        blob = message.blob;
    }
    assert_eq!(blob.len(), 32, "the checksum comes last");
}

/// Clients are not served during the replay, so probes and scrapes use the metrics address.
#[tokio::test]
async fn a_replay_reports_its_progress() {
    let journal = MemoryJournal::new("replayed");
    let healthy = FaultyJournal::wrap(&journal);
    let lagging = FaultyJournal::wrap(&journal);
    let (_one, first) = start(&healthy, "one").await;
    put(first, "before").await.unwrap();
    lagging.pause_tails(true);
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("metrics");
    let flags = [
        "--name=other",
        &format!("--listen-metrics-urls=unix://{}", socket.display()),
    ];
    let config = config(&flags, "http://127.0.0.1:0");
    let starting = tokio::spawn(Adapter::start_on(config, Some(Arc::new(lagging.clone()))));
    let page = async |path: &str| match UnixStream::connect(&socket).await {
        Ok(stream) => ask(stream, path).await,
        Err(_) => String::new(),
    };
    let replaying = async || {
        page("/readyz")
            .await
            .contains("failed: starting: replaying the journal: at 1 of ")
    };
    eventually("/readyz reports the replay", replaying)
        .await
        .unwrap();
    let metrics = page("/metrics").await;
    assert!(
        metrics.contains("adapter_applied_position 1\n"),
        "{metrics}"
    );
    lagging.pause_tails(false);
    let _other = starting.await.unwrap().unwrap();
    eventually("the adapter is ready", async || {
        page("/readyz").await.starts_with("HTTP/1.1 200")
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn cl_1_a_silent_adapter_stays_a_member() {
    let journal = MemoryJournal::new("silence");
    let healthy = FaultyJournal::wrap(&journal);
    let silent = FaultyJournal::wrap(&journal);
    let (one, first) = start_watchful(&healthy, "healthy").await;
    let (mut other, second) = start(&silent, "silent").await;
    put(second.clone(), "before").await.unwrap();
    until_runs(&one, "silent", true).await;

    silent.hold(true);
    // The journal receives this put only after its producer was declared gone.
    let late = tokio::spawn(put(second.clone(), "late"));
    until_runs(&one, "silent", false).await;
    assert_eq!(members(&first).await, ["healthy", "silent"]);
    assert_eq!(version_of(&first, "late").await, 0);
    put(first.clone(), "meanwhile").await.unwrap();
    silent.hold(false);

    late.await.unwrap().unwrap();
    for channel in [&first, &second] {
        assert_eq!(version_of(channel, "late").await, 1);
        assert_eq!(version_of(channel, "meanwhile").await, 1);
    }
    until_runs(&one, "silent", true).await;
    let failed = tokio::time::timeout(Duration::from_millis(100), other.failed()).await;
    assert!(failed.is_err(), "the adapter must keep running: {failed:?}");
}

#[tokio::test]
async fn a_timed_out_write_never_happens_after_a_restart() {
    let journal = MemoryJournal::new("silence");
    let healthy = FaultyJournal::wrap(&journal);
    let silent = FaultyJournal::wrap(&journal);
    let (one, first) = start_watchful(&healthy, "healthy").await;
    let (_other, second) = start_with(&silent, named("silent", &[ETCDS_TIMEOUTS])).await;
    put(second.clone(), "before").await.unwrap();
    silent.hold(true);
    let refused = put(second.clone(), "late").await.unwrap_err();
    assert_eq!(refused.message(), "etcdserver: request timed out");
    until_runs(&one, "silent", false).await;
    silent.hold(false);
    put(second.clone(), "after").await.unwrap();
    for channel in [&first, &second] {
        assert_eq!(
            (
                version_of(channel, "late").await,
                version_of(channel, "after").await
            ),
            (0, 1)
        );
    }
}

#[tokio::test]
async fn a_restart_voids_entries_of_the_previous_process() {
    let journal = MemoryJournal::new("silence");
    let faulty = FaultyJournal::wrap(&journal);
    let (adapter, channel) = start(&faulty, "same").await;
    put(channel.clone(), "before").await.unwrap();
    faulty.hold_at_put();
    let late = tokio::spawn(put(channel.clone(), "late"));
    eventually("the put is sent", async || faulty.is_held())
        .await
        .unwrap();
    // Another process with the same name starts while the put is still held in the first process's
    // append stream.
    let (_again, again) = start(&FaultyJournal::wrap(&journal), "same").await;
    put(again.clone(), "after").await.unwrap();
    faulty.hold(false);
    assert!(
        late.await.unwrap().is_err(),
        "the old process's put must fail"
    );
    let mut adapter = adapter;
    let ended = tokio::time::timeout(PATIENCE, adapter.failed())
        .await
        .unwrap();
    assert!(
        ended
            .to_string()
            .contains("another process has this adapter's name"),
        "{ended}"
    );
    assert_eq!(
        (
            version_of(&again, "late").await,
            version_of(&again, "after").await
        ),
        (0, 1)
    );
}

/// Builds the request of a streaming call that requires a leader and begins with `messages`. The
/// request stream stays open until the returned sender is dropped.
fn requiring_a_leader<T: Send + 'static>(
    messages: Vec<T>,
) -> (
    Request<impl futures::Stream<Item = T> + Send + 'static>,
    tokio::sync::mpsc::Sender<T>,
) {
    let (sender, stream) = tokio::sync::mpsc::channel(4);
    messages
        .into_iter()
        .for_each(|one| sender.try_send(one).unwrap());
    let mut request = Request::new(ReceiverStream::new(stream));
    request
        .metadata_mut()
        .insert("hasleader", "true".parse().unwrap());
    (request, sender)
}

#[tokio::test]
async fn w_19_streams_that_require_a_leader_end_without_one() {
    let faulty = FaultyJournal::wrap(&MemoryJournal::new("silence"));
    let (_one, channel) = start_with(&faulty, named("one", &[ETCDS_TIMEOUTS])).await;
    let mut lease = LeaseClient::new(channel.clone());
    let mut watch = WatchClient::new(channel.clone());
    lease
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 600 })
        .await
        .unwrap();
    let (request, _quiet) = requiring_a_leader::<LeaseKeepAliveRequest>(Vec::new());
    let mut quiet = lease.lease_keep_alive(request).await.unwrap().into_inner();
    let (request, _once) = requiring_a_leader(vec![LeaseKeepAliveRequest { id: 7 }]);
    let mut once = lease.lease_keep_alive(request).await.unwrap().into_inner();
    assert_eq!(once.message().await.unwrap().unwrap().ttl, 600);
    let create = proto::etcd::watch_request::RequestUnion::CreateRequest(from("k", 0));
    let (request, _watching) = requiring_a_leader(vec![WatchRequest {
        request_union: Some(create),
    }]);
    let mut watching = watch.watch(request).await.unwrap().into_inner();
    assert!(watching.message().await.unwrap().unwrap().created);
    let mut request = Request::new(LeaderRequest {
        name: bytes("nobody"),
    });
    request
        .metadata_mut()
        .insert("hasleader", "true".parse().unwrap());
    let mut observing = ElectionClient::new(channel.clone())
        .observe(request)
        .await
        .unwrap()
        .into_inner();
    // Also open a stream that does not require a leader.
    let (mut request, renewals) = requiring_a_leader::<LeaseKeepAliveRequest>(Vec::new());
    request.metadata_mut().remove("hasleader");
    let mut leaderless = lease.lease_keep_alive(request).await.unwrap().into_inner();

    faulty.hold(true);
    let ended = futures::future::join4(
        quiet.message(),
        once.message(),
        watching.message(),
        observing.message(),
    );
    let ended = tokio::time::timeout(PATIENCE, ended)
        .await
        .expect("the streams must end");
    let no_leader = |status: Status| {
        assert_eq!(
            (status.code(), status.message()),
            (Code::Unavailable, "etcdserver: no leader")
        )
    };
    no_leader(ended.0.unwrap_err());
    no_leader(ended.1.unwrap_err());
    no_leader(ended.2.unwrap_err());
    no_leader(ended.3.unwrap_err());
    let (request, _late) = requiring_a_leader::<LeaseKeepAliveRequest>(Vec::new());
    no_leader(lease.lease_keep_alive(request).await.unwrap_err());
    assert!(
        tokio::time::timeout(Duration::from_millis(50), leaderless.message())
            .await
            .is_err(),
        "must stay open"
    );
    renewals
        .send(LeaseKeepAliveRequest { id: 7 })
        .await
        .unwrap();
    no_leader(leaderless.message().await.unwrap_err());
}

#[tokio::test]
async fn a_stall_of_the_followers_disks_ends_no_watch() {
    let faulty = FaultyJournal::wrap(&MemoryJournal::new("syncing"));
    let (one, channel) = start_with(&faulty, named("one", &[ETCDS_TIMEOUTS])).await;
    let create = proto::etcd::watch_request::RequestUnion::CreateRequest(from("k", 0));
    let (request, _watching) = requiring_a_leader(vec![WatchRequest {
        request_union: Some(create),
    }]);
    let mut watch = WatchClient::new(channel);
    let mut watching = watch.watch(request).await.unwrap().into_inner();
    assert!(watching.message().await.unwrap().unwrap().created);

    faulty.stall_tail_checks(true);
    // Without a leader, the watch would end within four and a half seconds.
    let ended = tokio::time::timeout(Duration::from_secs(5), watching.message()).await;
    assert!(ended.is_err(), "{ended:?}");
    assert!(!one.shared.replica.is_ready());
}

/// The standby adapter is ahead of the adapter to which its forwarded clients return.
#[tokio::test]
async fn a_returning_client_reads_no_older_state_than_at_the_standby() {
    let journal = MemoryJournal::new("returning");
    let dir = tempfile::tempdir().unwrap();
    let (standby, forwarded) = start(&FaultyJournal::wrap(&journal), "standby").await;
    let data = format!("--data-dir={}", dir.path().display());
    let urls = [
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:0",
    ];
    let args = ["etcd-adapter", "--journal-endpoints=127.0.0.1:1", &data]
        .into_iter()
        .chain(urls);
    let lagging = FaultyJournal::wrap(&journal);
    let config = calm(args);
    let own = Adapter::start_on(config, Some(Arc::new(lagging.clone())))
        .await
        .unwrap();
    let mut returned = KvClient::connect(format!("http://{}", own.addresses[0]))
        .await
        .unwrap();

    lagging.silence_tails();
    put(forwarded, "seen").await.unwrap();
    let (key, _) = served::read(dir.path()).unwrap();
    let mut supervisor =
        ServedPositionWriter::open(dir.path(), key, ServedPositionWriterRole::Supervisor).unwrap();
    supervisor
        .advance(standby.shared.replica.view.applied())
        .unwrap();
    let read = RangeRequest {
        key: bytes("seen"),
        serializable: true,
        ..Default::default()
    };
    assert_eq!(returned.range(read).await.unwrap().into_inner().count, 1);
}

/// An adapter's tail stream stays open, but delivers nothing more. The adapter must notice this by
/// itself and catch up, even though no client call makes it check the journal.
#[tokio::test]
async fn a_quiet_adapter_detects_a_stale_tail() {
    let journal = MemoryJournal::new("silence");
    let healthy = FaultyJournal::wrap(&journal);
    let lagging = FaultyJournal::wrap(&journal);
    let (one, first) = start(&healthy, "healthy").await;
    let (quiet, second) = start(&lagging, "lagging").await;
    put(first.clone(), "before").await.unwrap();
    assert_eq!(version_of(&second, "before").await, 1);
    lagging.silence_tails();
    put(first.clone(), "after").await.unwrap();
    let written = one.shared.replica.view.applied();
    // The silenced stream never delivers again, so only a new stream can bring the put.
    eventually("the adapter catches up", async || {
        quiet.shared.replica.view.applied() >= written
    })
    .await
    .unwrap();
    let read = RangeRequest {
        key: bytes("after"),
        serializable: true,
        ..Default::default()
    };
    assert_eq!(
        KvClient::new(second)
            .range(read)
            .await
            .unwrap()
            .into_inner()
            .count,
        1
    );
}

/// A read-only txn may get a stale answer only if its ranges are marked `serializable`. This txn
/// has only a comparison and no range, so the lagging adapter must catch up before it answers.
#[tokio::test]
async fn tx_6_a_read_only_txn_is_linearizable() {
    let journal = MemoryJournal::new("silence");
    let healthy = FaultyJournal::wrap(&journal);
    let lagging = FaultyJournal::wrap(&journal);
    let (_one, first) = start(&healthy, "healthy").await;
    let (other, second) = start(&lagging, "lagging").await;
    lagging.pause_tails(true);
    put(first, "k").await.unwrap();
    let absent = Compare {
        target: compare::CompareTarget::Version.into(),
        key: bytes("k"),
        target_union: Some(compare::TargetUnion::Version(0)),
        ..Default::default()
    };
    let txn = TxnRequest {
        compare: vec![absent],
        ..Default::default()
    };
    let asked = tokio::spawn(async move { KvClient::new(second).txn(txn).await });
    until_started(&other, "Txn", 1).await;
    lagging.pause_tails(false);
    assert!(!asked.await.unwrap().unwrap().into_inner().succeeded);
}

/// A request with this timeout.
fn within<T>(timeout: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

/// The metrics must tell the two apart, because etcd's stock alert for failed requests counts calls
/// that timed out, but not those that were canceled.
#[tokio::test]
async fn timeouts_and_cancellations_have_different_codes() {
    let faulty = FaultyJournal::wrap(&MemoryJournal::new("silence"));
    let (adapter, channel) = start(&faulty, "one").await;
    let mut kv = KvClient::new(channel.clone());
    let mut lock = LockClient::new(channel.clone());
    put(channel, "before").await.unwrap();
    faulty.hold(true);
    let asked = PutRequest {
        key: bytes("k"),
        ..Default::default()
    };
    let short = Duration::from_millis(300);
    kv.put(within(short, asked.clone())).await.unwrap_err();
    lock.lock(within(
        short,
        LockRequest {
            name: bytes("l"),
            lease: 0,
        },
    ))
    .await
    .unwrap_err();
    tokio::select! {
        answer = kv.put(within(PATIENCE, asked)) => panic!("the held put ended: {answer:?}"),
        () = until_started(&adapter, "Put", 3) => {}
    }
    for (code, method, service) in [
        ("DeadlineExceeded", "Put", "etcdserverpb.KV"),
        ("Canceled", "Put", "etcdserverpb.KV"),
        ("DeadlineExceeded", "Lock", "v3lockpb.Lock"),
    ] {
        let labels =
            format!("grpc_code=\"{code}\",grpc_method=\"{method}\",grpc_service=\"{service}\"");
        let line = format!("grpc_server_handled_total{{{labels},grpc_type=\"unary\"}} 1\n");
        eventually(&line, async || {
            ask_http1(&adapter.addresses[0], "/metrics")
                .await
                .contains(&line)
        })
        .await
        .unwrap();
    }
}

/// The adapter must stop, because it has already applied the entries that the journal lost. Its
/// state may now differ from that of other adapters, which never receive those entries, or receive
/// different entries at the same positions.
#[tokio::test]
async fn an_adapter_stops_if_its_journal_lost_entries() {
    let faulty = FaultyJournal::wrap(&MemoryJournal::new("silence"));
    let (mut one, _) = start(&faulty, "one").await;
    faulty.lose_last_entries();
    let ended = tokio::time::timeout(PATIENCE, one.failed())
        .await
        .expect("the adapter must stop");
    assert!(ended.to_string().contains("it lost entries"), "{ended}");
}

/// Both adapters know of an entry that they have not applied. The adapter that still reaches the
/// journal is stuck, and must fail the liveness check. The adapter that is cut off from the journal
/// must pass the check, because a restart would not help.
#[tokio::test]
async fn only_a_stuck_adapter_fails_its_liveness_check() {
    let journal = MemoryJournal::new("silence");
    let stuck = FaultyJournal::wrap(&journal);
    let cut = FaultyJournal::wrap(&journal);
    let (one, _) = start(&stuck, "stuck").await;
    // This adapter must notice that the journal has no leader before it would count as stuck.
    let (other, _) = start_with(&cut, named("cut", &[ETCDS_TIMEOUTS])).await;
    let page = async |adapter: &Adapter, path| {
        crate::transport::ask_http1(&adapter.addresses[0], path).await
    };
    stuck.pause_tails(true);
    cut.pause_tails(true);
    let lags = async || {
        !page(&other, "/metrics")
            .await
            .contains("adapter_apply_lag_positions 0\n")
    };
    eventually("the adapter lags", lags).await.unwrap();
    cut.hold(true);
    let fails = async || !page(&one, "/livez").await.starts_with("HTTP/1.1 200");
    eventually("the stuck adapter fails /livez", fails)
        .await
        .unwrap();
    // Both adapters fell behind at about the same time. So if the cut-off adapter wrongly counted
    // as stuck too, its check would fail within a second from now. Wait longer than that.
    #[expect(
        clippy::disallowed_methods,
        reason = "shows that something does not happen"
    )]
    tokio::time::sleep(Duration::from_secs(2)).await;
    let alive = page(&other, "/livez").await;
    assert!(alive.starts_with("HTTP/1.1 200"), "{alive}");
}
