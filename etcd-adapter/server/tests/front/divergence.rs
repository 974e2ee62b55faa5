//! Divergence: an adapter whose state does not match the journal is detected and rebuilds its
//! store, and the other adapters are not affected.

use std::path::Path;
use std::sync::Arc;

use etcd_replica::end::AdapterEndReason;
use etcd_server::adapter::Adapter;
use etcd_server::config::Config;
use journal_client::{Journal, MemoryJournal};
use local_cluster::{PATIENCE, eventually};
use proto::Position;
use proto::etcd::kv_client::KvClient;
use proto::etcd::{PutRequest, RangeRequest};
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};

use crate::faulty_journal::FaultyJournal;
use crate::transport::{ask, ask_http1};
use crate::world::{bytes, calm, until_reported};

/// An adapter with a store on disk, as in production. Only the journal is in this process.
struct Replica {
    config: Config,
    faulty: FaultyJournal,
    adapter: Adapter,
    _dir: tempfile::TempDir,
}

impl Replica {
    async fn start(journal: &MemoryJournal, name: &str) -> Replica {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), name, &[]);
        let faulty = FaultyJournal::wrap(journal);
        let adapter = Adapter::start_on(config.clone(), Some(Arc::new(faulty.clone())))
            .await
            .unwrap();
        Replica {
            config,
            faulty,
            adapter,
            _dir: dir,
        }
    }

    fn channel(&self) -> Channel {
        Endpoint::from_shared(format!("http://{}", self.adapter.addresses[0]))
            .unwrap()
            .connect_lazy()
    }

    async fn put(&self, key: &str, value: &str) {
        let put = PutRequest {
            key: bytes(key),
            value: bytes(value),
            ..Default::default()
        };
        KvClient::new(self.channel()).put(put).await.unwrap();
    }

    async fn get(&self, key: &str) -> String {
        let request = RangeRequest {
            key: bytes(key),
            ..Default::default()
        };
        let kvs = KvClient::new(self.channel())
            .range(request)
            .await
            .unwrap()
            .into_inner()
            .kvs;
        String::from_utf8(kvs[0].value.to_vec()).unwrap()
    }

    async fn page(&self, path: &str) -> String {
        ask_http1(&self.adapter.addresses[0], path).await
    }

    async fn is_ready(&self) -> bool {
        self.page("/readyz").await.starts_with("HTTP/1.1 200")
    }

    async fn failed(&mut self) -> AdapterEndReason {
        let failed = tokio::time::timeout(PATIENCE, self.adapter.failed()).await;
        let error = failed.expect("the divergence must be detected");
        assert!(
            error
                .to_string()
                .contains("differs from that of other adapters"),
            "{error}"
        );
        error
    }

    /// Waits until the adapter fails, handles the failure as the process does, and starts it again.
    async fn rebuild(mut self) -> Replica {
        let error = self.failed().await;
        self.adapter
            .replace_store(&self.config, error)
            .await
            .unwrap();
        let journal = Arc::new(self.faulty.clone());
        let adapter = Adapter::start_on(self.config.clone(), Some(journal))
            .await
            .unwrap();
        Replica { adapter, ..self }
    }
}

fn config(dir: &Path, name: &str, more: &[&str]) -> Config {
    let data = dir.display().to_string();
    let listen = "http://127.0.0.1:0";
    let args = [
        "etcd-adapter",
        "--journal-endpoints=127.0.0.1:1",
        "--data-dir",
        &data,
        "--name",
        name,
    ];
    let args = args.into_iter().chain([
        "--listen-client-urls",
        listen,
        "--advertise-client-urls",
        listen,
    ]);
    calm(args.chain(more.iter().copied()))
}

#[tokio::test]
async fn a_diverged_adapter_of_three_is_replayed() {
    let journal = MemoryJournal::new("divergence");
    let one = Replica::start(&journal, "one").await;
    let two = Replica::start(&journal, "two").await;
    let three = Replica::start(&journal, "three").await;
    one.put("before", "v").await;
    // The adapters must know that they agree, or the first difference would be a tie.
    for replica in [&one, &two, &three] {
        until_reported(&replica.adapter).await;
    }
    three.faulty.corrupt_next_put();
    one.put("k", "written").await;
    let reports_disagreement = async |replica: &Replica| {
        replica
            .page("/metrics")
            .await
            .contains("adapter_disagrees 1\n")
    };
    eventually("the others report it", async || {
        reports_disagreement(&one).await && reports_disagreement(&two).await
    })
    .await
    .unwrap();
    // These two are the majority, and keep serving.
    assert!(one.is_ready().await && two.is_ready().await);

    // The majority keeps accepting writes, and the rebuilt adapter must have those writes, too.
    let (three, ()) = tokio::join!(three.rebuild(), async {
        one.put("meanwhile", "v").await;
        assert_eq!(two.get("meanwhile").await, "v");
    });
    assert_eq!(three.get("k").await, "written");
    assert_eq!(three.get("meanwhile").await, "v");
    eventually("all are ready", async || {
        one.is_ready().await && two.is_ready().await && three.is_ready().await
    })
    .await
    .unwrap();
    for replica in [&one, &two, &three] {
        assert!(
            replica
                .page("/metrics")
                .await
                .contains("adapter_disagrees 0\n")
        );
    }
}

#[tokio::test]
async fn if_two_adapters_differ_the_older_rebuilds_first() {
    let journal = MemoryJournal::new("divergence");
    let right = Replica::start(&journal, "right").await;
    let wrong = Replica::start(&journal, "wrong").await;
    wrong.faulty.corrupt_next_put();
    right.put("k", "written").await;
    assert_eq!(wrong.get("k").await, "corrupted");
    // With one against one there is no majority. The older adapter rebuilds its store first. If its
    // state was right, the rebuild only costs time.
    let right = right.rebuild().await;
    assert_eq!(right.get("k").await, "written");
    let wrong = wrong.rebuild().await;
    assert_eq!(wrong.get("k").await, "written");
    eventually("both are ready", async || {
        right.is_ready().await && wrong.is_ready().await
    })
    .await
    .unwrap();
}

/// A replay is disputed if its state hashes differ from those recorded in the journal. Then either
/// this build interprets an old entry differently, or the adapter that recorded the hashes was
/// wrong for its whole lifetime. In both cases, clients have seen a history that differs from the
/// replayed one. So the adapter serves only after an operator has accepted the replay.
#[tokio::test]
async fn a_disputed_replay_serves_once_an_operator_accepts_it() {
    let journal = MemoryJournal::new("divergence");
    let one = Replica::start(&journal, "one").await;
    one.faulty.corrupt_next_put();
    one.put("k", "written").await;
    // Wait for two status reports, which record the corrupted state's hash in the journal.
    until_reported(&one.adapter).await;
    until_reported(&one.adapter).await;
    one.adapter.shutdown().await;

    // Start with an empty directory, as after a machine was replaced, so that the adapter replays
    // the journal.
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("metrics");
    let metrics = format!("--listen-metrics-urls=unix://{}", socket.display());
    let start = |more: &[&str]| {
        Adapter::start_on(
            config(dir.path(), "one", more),
            Some(Arc::new(FaultyJournal::wrap(&journal))),
        )
    };
    let starting = tokio::spawn(start(&[&metrics]));
    let disputed_position = eventually("/readyz names the disputed position", async || {
        let page = ask(UnixStream::connect(&socket).await.ok()?, "/readyz").await;
        let (_, rest) = page.split_once("--accept-replay=")?;
        rest.split_whitespace().next().map(str::to_owned)
    })
    .await
    .unwrap();
    assert!(!starting.is_finished());
    starting.abort();
    let _ = starting.await;

    let flag = format!("--accept-replay={disputed_position}");
    let accepted = tokio::time::timeout(PATIENCE, start(&[&flag]))
        .await
        .unwrap()
        .unwrap();
    // The next adapter needs no flag, because its replay matches the status reports of the accepted
    // adapter.
    let two = tokio::time::timeout(PATIENCE, Replica::start(&journal, "two"))
        .await
        .unwrap();
    assert_eq!(two.get("k").await, "written");
    accepted.shutdown().await;
}

/// If two adapters differ, the older one normally deletes its store and rebuilds it. Here it must
/// keep the store, because a rebuild is impossible: the journal's first entries are trimmed, and
/// there is no checkpoint. Besides, the store may be right.
#[tokio::test]
async fn a_replay_is_skipped_where_the_journal_was_trimmed() {
    let journal = MemoryJournal::new("divergence");
    let mut older = Replica::start(&journal, "older").await;
    let younger = Replica::start(&journal, "younger").await;
    younger.faulty.corrupt_next_put();
    older.put("k", "written").await;
    assert_eq!(younger.get("k").await, "corrupted");
    journal.trim(Position(2)).await.unwrap();
    let error = older.failed().await;
    let refused = format!(
        "{:#}",
        older
            .adapter
            .replace_store(&older.config, error)
            .await
            .unwrap_err()
    );
    assert!(
        refused.contains(
            "neither its first entry nor a checkpoint: nothing could fill the store anew"
        ),
        "{refused}"
    );
    assert!(older.config.data_dir.join("store/CURRENT").exists());
}
