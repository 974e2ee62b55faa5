//! Tests of an adapter's start: which state the adapter continues from, which requests it answers
//! while it starts, and when it refuses to start.

use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use etcd_replica::env::{AdapterEnv, DataDirectory, InMemoryDirectory};
use etcd_replica::store::{Store, StoreError};
use etcd_server::adapter::Adapter;
use etcd_server::config::Config;
use futures::StreamExt;
use journal_client::{Journal, MemoryJournal, ReadJournal, RegisteredCheckpoint};
use local_cluster::{PATIENCE, eventually};
use proto::Position;
use proto::etcd::PutRequest;
use proto::etcd::kv_client::KvClient;
use tokio::net::UnixStream;
use tokio::time::Instant;
use tonic::transport::Endpoint;

use crate::checkpoint::Checkpoints;
use crate::faulty_journal::FaultyJournal;
use crate::simulated::Simulated;
use crate::transport::{ask, ask_http1};
use crate::world::{bytes, calm, noise};

/// The configuration of an adapter with its store in this directory. The journal is passed
/// separately.
fn config(dir: &Path, flag: &str) -> Config {
    let data = dir.display().to_string();
    let listen = "http://127.0.0.1:0";
    let args = [
        "etcd-adapter",
        "--journal-endpoints=127.0.0.1:1",
        "--data-dir",
        &data,
        flag,
    ];
    let args = args.into_iter().chain([
        "--listen-client-urls",
        listen,
        "--advertise-client-urls",
        listen,
    ]);
    calm(args)
}

async fn connect(socket: &Path) -> UnixStream {
    eventually("the adapter listens", async || {
        UnixStream::connect(socket).await
    })
    .await
    .unwrap()
}

async fn refusal(flag: &str, faulty: FaultyJournal) -> String {
    let dir = tempfile::tempdir().unwrap();
    let started = Adapter::start_on(config(dir.path(), flag), Some(Arc::new(faulty))).await;
    started.map(drop).unwrap_err().to_string()
}

#[tokio::test]
async fn the_store_is_reopened_and_only_what_came_since_is_replayed() {
    let journal = MemoryJournal::new("starts");
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path(), "--name=one");
    let start = async || {
        Adapter::start_on(
            config.clone(),
            Some(Arc::new(FaultyJournal::wrap(&journal))),
        )
        .await
        .unwrap()
    };
    let adapter = start().await;
    let endpoint = Endpoint::from_shared(format!("http://{}", adapter.addresses[0])).unwrap();
    let mut kv = KvClient::new(endpoint.connect_lazy());
    for _ in 0..100 {
        kv.put(PutRequest {
            key: bytes("k"),
            ..Default::default()
        })
        .await
        .unwrap();
    }
    adapter.shutdown().await;
    let adapter = start().await;
    let page = ask_http1(&adapter.addresses[0], "/metrics").await;
    let applied = page
        .lines()
        .find_map(|line| line.strip_prefix("adapter_entries_applied_total "))
        .unwrap();
    assert!(
        applied.parse::<u32>().unwrap() < 50,
        "{applied} entries were applied"
    );
}

/// The identity (a random number in the data directory) shows that the restarted adapter is the one
/// that crashed, so it gets its name back at once. An adapter with the same name but another
/// identity would wait 3.5 s to find out whether the crashed adapter still runs.
#[tokio::test(start_paused = true)]
#[expect(clippy::disallowed_methods, reason = "the clock is paused")]
async fn srv_7_an_adapter_has_its_name_back_at_once_after_a_crash() {
    let journal = MemoryJournal::new("starts");
    let crashed = Simulated::start(&journal, "one", Arc::default(), &[]).await;
    crashed.adapter.abandon().await;
    for (store, has_identity) in [(crashed.kept, true), (Arc::default(), false)] {
        let began = Instant::now();
        let next = Simulated::start(&journal, "one", store, &[]).await;
        assert_eq!(
            began.elapsed() < Duration::from_secs(1),
            has_identity,
            "{:?}",
            began.elapsed()
        );
        next.adapter.abandon().await;
    }
}

#[tokio::test]
async fn the_identity_in_the_data_directory_survives_a_crash() {
    let journal = MemoryJournal::new("starts");
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path(), "--name=one");
    let mut identities = Vec::new();
    for _ in 0..2 {
        let adapter = Adapter::start_on(
            config.clone(),
            Some(Arc::new(FaultyJournal::wrap(&journal))),
        )
        .await
        .unwrap();
        let answer = ask_http1(&adapter.addresses[0], "/readyz").await;
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        adapter.abandon().await;
        identities
            .push(etcd_replica::boot::identity(&config.replica(), &AdapterEnv::default()).unwrap());
    }
    assert_eq!(identities[0], identities[1]);
}

/// A data directory whose store opens only when the test permits it. Opening fails if the
/// permission takes too long.
struct Slow(Mutex<Option<mpsc::Receiver<()>>>, InMemoryDirectory);

impl DataDirectory for Slow {
    fn open(&self) -> Result<Store, StoreError> {
        if let Some(permission) = self.0.lock().unwrap().take() {
            let received = permission.recv_timeout(PATIENCE);
            received.map_err(|_| StoreError::Engine("no call was answered meanwhile".into()))?;
        }
        self.1.open()
    }

    fn open_new(&self) -> Result<Store, StoreError> {
        self.1.open_new()
    }

    fn replace(&self) -> std::io::Result<()> {
        self.1.replace()
    }

    fn discard(&self) -> std::io::Result<()> {
        self.1.discard()
    }

    fn place(&self) -> String {
        self.1.place()
    }
}

/// Opening a store may take long, and the adapter must answer liveness probes meanwhile. Otherwise
/// the kubelet or systemd would kill the adapter again and again before the store is open.
#[tokio::test]
async fn probes_are_answered_while_the_store_opens_slowly() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("metrics");
    let config = config(
        dir.path(),
        &format!("--listen-metrics-urls=unix://{}", socket.display()),
    );
    let (permit, permission) = mpsc::channel();
    let env = AdapterEnv {
        data_directory: Some(Arc::new(Slow(
            Mutex::new(Some(permission)),
            InMemoryDirectory::default(),
        ))),
        ..AdapterEnv::default()
    };
    let faulty = FaultyJournal::wrap(&MemoryJournal::new("starts"));
    let starting = tokio::spawn(Adapter::start_in(config, env, Some(Arc::new(faulty)), None));
    let stream = connect(&socket).await;
    let alive = ask(stream, "/livez").await;
    assert!(alive.starts_with("HTTP/1.1 200"), "{alive}");
    permit
        .send(())
        .expect("the store must still wait for the permission");
    starting.await.unwrap().unwrap();
}

/// While an adapter loads a checkpoint, `/metrics` and `/readyz` show its progress. The adapter
/// also logs the progress line that `/readyz` shows.
#[tokio::test]
async fn pages_show_how_much_of_a_checkpoint_is_loaded() {
    let journal = MemoryJournal::new("starts");
    let mut checkpoints = Checkpoints::of(&journal).await;
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let one = Adapter::start_on(
        config(dirs[0].path(), "--name=one"),
        Some(Arc::new(FaultyJournal::wrap(&journal))),
    )
    .await
    .unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", one.addresses[0])).unwrap();
    // The value is so large that the checkpoint's pieces arrive in more than one run (batch of
    // entries).
    let put = PutRequest {
        key: bytes("k"),
        value: noise(1_400_000),
        ..Default::default()
    };
    KvClient::new(endpoint.connect_lazy())
        .put(put)
        .await
        .unwrap();
    let position = checkpoints.register().await;

    let socket = dirs[1].path().join("metrics");
    let config = config(
        dirs[1].path(),
        &format!("--listen-metrics-urls=unix://{}", socket.display()),
    );
    let faulty = FaultyJournal::wrap(&journal);
    faulty.pause_tails(true);
    let starting = tokio::spawn(Adapter::start_on(config, Some(Arc::new(faulty.clone()))));
    let page = async |path: &str| ask(connect(&socket).await, path).await;
    let checkpoint = journal.describe().await.unwrap().checkpoints.remove(0);
    let RegisteredCheckpoint { bytes, end, .. } = checkpoint.registered.unwrap();
    let mut runs = journal
        .checkpoint(checkpoint.id)
        .tail(Position(1))
        .await
        .unwrap();
    let mut loaded = 0;
    loop {
        let metrics = format!("adapter_checkpoint_loaded_bytes {loaded}\n");
        eventually(&metrics, async || page("/metrics").await.contains(&metrics))
            .await
            .unwrap();
        assert!(
            page("/metrics")
                .await
                .contains(&format!("adapter_checkpoint_bytes {bytes}\n"))
        );
        let [part, all] = [loaded, bytes].map(|bytes| format!("{:.0}", bytes as f64 / 1e6));
        let line = format!("starting: loading the checkpoint at {position}: {part} of {all} MB, ");
        assert!(page("/readyz").await.contains(&line), "{line}");

        let run = runs.next().await.unwrap().unwrap();
        loaded += run
            .entries
            .iter()
            .map(|piece| piece.payload.len() as u64)
            .sum::<u64>();
        if run.to == end {
            break;
        }
        faulty.deliver_one_run();
    }
    assert_eq!(loaded, bytes, "the last run must complete the checkpoint");
    faulty.pause_tails(false);
    starting.await.unwrap().unwrap();
}

#[tokio::test]
async fn lm_1_max_request_bytes_is_bounded_by_the_journal_entry() {
    let dir = tempfile::tempdir().unwrap();
    let journal = FaultyJournal::wrap(&MemoryJournal::with_entry_bytes_max("starts", 256 << 10));
    let config = config(dir.path(), "--max-request-bytes=104857600");
    let adapter = Adapter::start_on(config, Some(Arc::new(journal)))
        .await
        .unwrap();
    let mut kv = KvClient::connect(format!("http://{}", adapter.addresses[0]))
        .await
        .unwrap();
    let put = |length| PutRequest {
        key: bytes("k"),
        value: noise(length),
        ..Default::default()
    };
    assert_eq!(
        kv.put(put(256 << 10)).await.unwrap_err().message(),
        "etcdserver: request is too large"
    );
    kv.put(put(192 << 10)).await.unwrap();
}

#[tokio::test]
async fn no_cluster_begins_on_a_journal_that_its_users_may_trim() {
    let faulty = FaultyJournal::wrap(&MemoryJournal::new("starts"));
    faulty.allow_any_trim();
    let refused = refusal("--name=one", faulty).await;
    assert!(
        refused.contains("journal create starts --policy checkpointed"),
        "{refused}"
    );
}
