//! Cold starts: if the journal has been trimmed, an adapter without a usable store starts from a
//! checkpoint.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use etcd_replica::env::{AdapterEnv, WallClock};
use etcd_server::adapter::Adapter;
use etcd_server::config::Config;
use etcd_state::command::{Command, EntryBody, Hello, JournaledStatusReport, Put, encode};
use journal_client::{Entry, Journal, MemoryJournal, ReadJournal};
use local_cluster::{PATIENCE, eventually};
use proto::Position;
use proto::etcd::kv_client::KvClient;
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{
    CompactionRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest,
};
use tokio::time::{sleep, timeout};
use tonic::transport::{Channel, Endpoint};

use crate::checkpoint::Checkpoints;
use crate::faulty_journal::FaultyJournal;
use crate::transport::ask_http1;
use crate::world::{Watching, bytes, calm, from};

fn config(dir: &Path, name: &str) -> Config {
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
    calm(args)
}

pub async fn start(faulty: &FaultyJournal, dir: &Path, name: &str) -> (Adapter, Channel) {
    let started = Adapter::start_on(config(dir, name), Some(Arc::new(faulty.clone())));
    let adapter = timeout(PATIENCE, started)
        .await
        .expect("the adapter must start")
        .unwrap();
    let channel = Endpoint::from_shared(format!("http://{}", adapter.addresses[0]))
        .unwrap()
        .connect_lazy();
    (adapter, channel)
}

async fn put(channel: &Channel, key: &str, value: &str, lease: i64) -> i64 {
    let put = PutRequest {
        key: bytes(key),
        value: bytes(value),
        lease,
        ..Default::default()
    };
    KvClient::new(channel.clone())
        .put(put)
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap()
        .revision
}

async fn get(channel: &Channel, key: &str) -> Option<bytes::Bytes> {
    let request = RangeRequest {
        key: bytes(key),
        ..Default::default()
    };
    let kvs = KvClient::new(channel.clone())
        .range(request)
        .await
        .unwrap()
        .into_inner()
        .kvs;
    kvs.into_iter().next().map(|kv| kv.value)
}

/// The content at a revision, as etcd hashes it and as readers see it.
async fn content(
    channel: &Channel,
    revision: i64,
) -> (u32, i64, Vec<(bytes::Bytes, bytes::Bytes, i64)>) {
    let request = HashKvRequest { revision };
    let hash = MaintenanceClient::new(channel.clone())
        .hash_kv(request)
        .await
        .unwrap()
        .into_inner();
    let request = RangeRequest {
        key: bytes("\0"),
        range_end: bytes("\0"),
        revision,
        ..Default::default()
    };
    let kvs = KvClient::new(channel.clone())
        .range(request)
        .await
        .unwrap()
        .into_inner()
        .kvs;
    (
        hash.hash,
        hash.compact_revision,
        kvs.into_iter()
            .map(|kv| (kv.key, kv.value, kv.lease))
            .collect(),
    )
}

#[tokio::test]
async fn a_start_from_a_checkpoint_serves_all_revisions() {
    let journal = MemoryJournal::new("cold");
    let mut checkpoints = Checkpoints::of(&journal).await;
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (_one, first) = start(&FaultyJournal::wrap(&journal), dirs[0].path(), "one").await;
    LeaseClient::new(first.clone())
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 600 })
        .await
        .unwrap();
    for n in 0..20 {
        put(
            &first,
            &format!("k{}", n % 7),
            &format!("{n}"),
            if n % 3 == 0 { 7 } else { 0 },
        )
        .await;
    }
    let delete = DeleteRangeRequest {
        key: bytes("k3"),
        ..Default::default()
    };
    let compacted = KvClient::new(first.clone())
        .delete_range(delete)
        .await
        .unwrap()
        .into_inner();
    let compacted = compacted.header.unwrap().revision;
    for n in 0..5 {
        put(&first, &format!("k{n}"), "later", 0).await;
    }
    let compaction = CompactionRequest {
        revision: compacted,
        physical: false,
    };
    KvClient::new(first.clone())
        .compact(compaction)
        .await
        .unwrap();
    checkpoints.register().await;
    put(&first, "k1", "between", 0).await;
    let newest = checkpoints.register().await;
    let last = put(&first, "tail", "after the checkpoint", 7).await;
    assert!(
        journal.check_tail().await.unwrap().start > Position(20),
        "the journal was not trimmed"
    );

    let (other, second) = start(&FaultyJournal::wrap(&journal), dirs[1].path(), "other").await;
    for revision in compacted..=last {
        assert_eq!(
            content(&second, revision).await,
            content(&first, revision).await,
            "at {revision}"
        );
    }
    let mut watching = Watching::open(&second).await.unwrap();
    watching.create(from("k", compacted)).await;
    let events = watching.next().await.events;
    assert_eq!(
        (events[0].r#type, &events[0].kv.as_ref().unwrap().key[..]),
        (1, &b"k3"[..])
    );
    let request = LeaseTimeToLiveRequest { id: 7, keys: true };
    let keys = async |channel: &Channel| {
        LeaseClient::new(channel.clone())
            .lease_time_to_live(request)
            .await
            .unwrap()
            .into_inner()
            .keys
    };
    assert_eq!(keys(&second).await, keys(&first).await);
    put(&second, "k1", "from the other", 0).await;
    assert_eq!(get(&first, "k1").await.unwrap(), "from the other");

    // A store that was loaded from a checkpoint behaves like any other store: after a restart, the
    // adapter continues from that store, and applies only the entries that it has missed.
    other.shutdown().await;
    checkpoints.register().await;
    let (other, second) = start(&FaultyJournal::wrap(&journal), dirs[1].path(), "other").await;
    let applied = ask_http1(&other.addresses[0], "/metrics").await;
    let applied = applied
        .lines()
        .find_map(|line| line.strip_prefix("adapter_entries_applied_total "))
        .unwrap();
    assert!(
        applied.parse::<u64>().unwrap() < journal.check_tail().await.unwrap().tail.0 - newest.0,
        "{applied}"
    );
    assert_eq!(get(&second, "k1").await.unwrap(), "from the other");
}

/// A running adapter meets a gap if entries that it has not read yet are trimmed. This happens, for
/// example, when the adapter is disconnected while two more checkpoints are registered.
#[tokio::test]
async fn a_running_adapter_reloads_after_a_trim_gap() {
    let journal = MemoryJournal::new("cold");
    let mut checkpoints = Checkpoints::of(&journal).await;
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (_one, first) = start(&FaultyJournal::wrap(&journal), dirs[0].path(), "one").await;
    let lagging = FaultyJournal::wrap(&journal);
    let (mut other, _) = start(&lagging, dirs[1].path(), "other").await;
    lagging.pause_tails(true);
    for value in ["1", "2", "3"] {
        put(&first, "k", value, 0).await;
        checkpoints.register().await;
    }
    // The open tail stream still holds one run that it read before the trim. Silence that stream,
    // so that it never delivers the run.
    lagging.silence_tails();
    lagging.pause_tails(false);
    let error = timeout(PATIENCE, other.failed())
        .await
        .expect("the adapter must detect the gap");
    other
        .replace_store(&config(dirs[1].path(), "other"), error)
        .await
        .expect("the store must be replaced");
    let (_other, second) = start(&lagging, dirs[1].path(), "other").await;
    assert_eq!(get(&second, "k").await.unwrap(), "3");
}

/// The adapter has loaded a checkpoint and waits for the entries to replay. Meanwhile, the journal
/// is trimmed.
#[tokio::test]
async fn a_replay_that_meets_a_gap_restarts_from_a_checkpoint() {
    let journal = MemoryJournal::new("cold");
    let mut checkpoints = Checkpoints::of(&journal).await;
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (_one, first) = start(&FaultyJournal::wrap(&journal), dirs[0].path(), "one").await;
    put(&first, "k", "0", 0).await;
    checkpoints.register().await;
    let lagging = FaultyJournal::wrap(&journal);
    let dir = dirs[1].path().to_owned();
    lagging.pause_tails(true);
    let faulty = lagging.clone();
    let starting = tokio::spawn(async move { start(&faulty, &dir, "other").await });
    eventually("the load begins", async || {
        dirs[1].path().join("store.new").exists()
    })
    .await
    .unwrap();
    #[expect(
        clippy::disallowed_methods,
        reason = "lets the start get further, but the result must be the same without it"
    )]
    sleep(Duration::from_millis(200)).await;
    for value in ["1", "2", "3"] {
        put(&first, "k", value, 0).await;
        checkpoints.register().await;
    }
    lagging.pause_tails(false);
    let (_other, second) = starting.await.unwrap();
    assert_eq!(get(&second, "k").await.unwrap(), "3");
}

/// A cluster with a full journal is read-only. If an adapter needed journal space to start, a
/// restart would make that cluster unavailable.
#[tokio::test]
async fn an_adapter_starts_and_serves_reads_on_a_full_journal() {
    let faulty = FaultyJournal::wrap(&MemoryJournal::new("cold"));
    let dir = tempfile::tempdir().unwrap();
    let (one, channel) = start(&faulty, dir.path(), "one").await;
    put(&channel, "k", "v", 0).await;
    let member = one.shared.replica.member_id.get().copied();
    one.shutdown().await;

    faulty.set_full(true);
    let (one, channel) = start(&faulty, dir.path(), "one").await;
    assert_eq!(get(&channel, "k").await.unwrap(), "v");
    assert_eq!(one.shared.replica.member_id.get().copied(), member);
    let refused = PutRequest {
        key: bytes("k"),
        ..Default::default()
    };
    let refused = KvClient::new(channel.clone())
        .put(refused)
        .await
        .unwrap_err();
    assert_eq!(
        refused.message(),
        "etcdserver: mvcc: database space exceeded"
    );
    faulty.set_full(false);
    let put = PutRequest {
        key: bytes("k"),
        ..Default::default()
    };
    eventually("a put succeeds", async || {
        KvClient::new(channel.clone()).put(put.clone()).await
    })
    .await
    .unwrap();
}

/// A replay is disputed if its state hashes differ from those in the journal's status reports, and
/// the adapter then waits instead of serving. A later checkpoint ends the wait, because it holds
/// the state that most adapters had. The adapter starts from that checkpoint, and no longer needs
/// to replay the entries before it.
#[tokio::test]
async fn a_checkpoint_beyond_a_disputed_entry_ends_the_dispute() {
    let journal = MemoryJournal::new("cold");
    let hello = Hello {
        name: "gone".into(),
        peer_urls: Vec::new(),
        client_urls: Vec::new(),
        nonce: 1,
        replaces: Position::NONE,
        level: 1,
        node: None,
    };
    journal
        .append(Entry::new(encode(&EntryBody::hello(hello))))
        .await
        .unwrap();
    for seq in 1..=3 {
        // The report shows a different state hash than a replay produces.
        let status_report = JournaledStatusReport {
            applied: Position(seq + 1),
            hash: 7,
            revision: 1,
            time_ms: 0,
            flushed: Position(1),
            level: 1,
            ready: true,
            listens: false,
        };
        let commands = vec![Command::Put(Put {
            key: bytes("k"),
            ..Default::default()
        })];
        let body = EntryBody {
            producer: Position(1),
            seq,
            status_report: Some(status_report),
            commands,
            callers: Vec::new(),
        };
        journal.append(Entry::new(encode(&body))).await.unwrap();
    }
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path(), "one");
    let faulty = FaultyJournal::wrap(&journal);
    let mut starting = Box::pin(Adapter::start_on(config, Some(Arc::new(faulty))));
    timeout(Duration::from_secs(1), &mut starting)
        .await
        .map(drop)
        .expect_err("a disputed replay must wait");
    Checkpoints::of(&journal).await.register().await;
    timeout(PATIENCE, starting)
        .await
        .expect("the adapter must start")
        .unwrap();
}

#[tokio::test]
async fn a_restored_journal_refuses_old_revisions() {
    let journal = MemoryJournal::new("restored");
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let (one, first) = start(&FaultyJournal::wrap(&journal), dirs[0].path(), "one").await;
    let seen = put(&first, "k", "kept", 0).await;
    one.shutdown().await;

    journal.restore();
    let (_one, first) = start(&FaultyJournal::wrap(&journal), dirs[0].path(), "one").await;
    let (_two, second) = start(&FaultyJournal::wrap(&journal), dirs[1].path(), "two").await;
    for channel in [&first, &second] {
        assert_eq!(get(channel, "k").await, Some(bytes("kept")));
        let old = RangeRequest {
            key: bytes("k"),
            revision: seen,
            ..Default::default()
        };
        let refused = KvClient::new(channel.clone()).range(old).await.unwrap_err();
        assert!(
            refused
                .message()
                .contains("required revision has been compacted"),
            "{refused}"
        );
    }
    let raised = put(&second, "k", "new", 0).await;
    assert!(raised > seen + 1_000_000_000, "{seen}, then {raised}");
}

const NOW_MS: u64 = 1_800_000_000_000;

/// Restores a new journal at each of these times, and writes 60 puts after each restore. Returns
/// the revisions that clients see after the last restore.
async fn revisions_after_restores(times_ms: &[u64]) -> RangeInclusive<i64> {
    let journal = MemoryJournal::new("restored");
    let mut seen = 0..=0;
    for &now_ms in times_ms {
        journal.restore();
        let dir = tempfile::tempdir().unwrap();
        let env = AdapterEnv {
            wall_clock: WallClock::new(move || now_ms),
            ..AdapterEnv::default()
        };
        let faulty = Arc::new(FaultyJournal::wrap(&journal));
        let adapter = Adapter::start_in(config(dir.path(), "one"), env, Some(faulty), None)
            .await
            .unwrap();
        let first = adapter.shared.replica.view.revision();
        for _ in 0..60 {
            let put = Command::Put(Put {
                key: bytes("k"),
                ..Default::default()
            });
            adapter
                .shared
                .replica
                .proposer
                .propose(put, None)
                .await
                .unwrap();
        }
        seen = first..=adapter.shared.replica.view.revision();
        adapter.shutdown().await;
    }
    seen
}

/// An operator restores a backup A. Then the operator twice restores a backup B that was saved
/// after that, and finally A again. The restores are a millisecond apart, so the cluster writes
/// 60,000 revisions a second in between.
#[tokio::test]
async fn revisions_rise_in_any_order_of_restores() {
    let mut highest = 0;
    for times_ms in [
        &[NOW_MS][..],
        &[NOW_MS, NOW_MS + 1],
        &[NOW_MS, NOW_MS + 2],
        &[NOW_MS + 3],
    ] {
        let seen = revisions_after_restores(times_ms).await;
        assert!(
            *seen.start() > highest,
            "{highest}, then {seen:?} after restores at {times_ms:?}"
        );
        highest = *seen.end();
    }
    assert!(
        highest < 10i64.pow(14),
        "Lua clients cannot print {highest}"
    );
}

#[tokio::test]
async fn a_restore_raises_a_revision_that_is_ahead_of_the_clock() {
    let before = revisions_after_restores(&[NOW_MS]).await;
    let after = revisions_after_restores(&[NOW_MS, 0]).await;
    assert_eq!(*after.start(), before.end() + 1_000_000_000);
}
