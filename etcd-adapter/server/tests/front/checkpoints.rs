//! A checkpoint holds the state at its position, and allows the journal to be trimmed up to there.
//! An adapter cannot register a bad checkpoint, even if it stops midway or has a wrong state.

#![expect(
    clippy::disallowed_methods,
    reason = "the tests that sleep or measure here pause the clock"
)]

use std::sync::Arc;
use std::time::Duration;

use etcd_replica::env::{DataDirectory, InMemoryDirectory};
use etcd_server::adapter::Adapter;
use etcd_server::config::Config;
use etcd_state::checkpoint::{
    CheckpointDecoder, CheckpointItem, CheckpointManifest, UnreadableCheckpoint,
};
use etcd_state::command::{Command, DeleteRange, Put};
use etcd_state::mvcc::{ContentHasher, KvHasher, MvccState, Row, StateRestorer, VersionId};
use futures::StreamExt;
use journal_client::{
    Checkpoint, Journal, MemoryJournal, PlannedOutcome, ReadJournal, RefusalReason,
    RegisteredCheckpoint,
};
use local_cluster::eventually;
use proto::Position;
use proto::etcd::auth_client::AuthClient;
use proto::etcd::kv_client::KvClient;
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{
    AuthUserAddRequest, CompactionRequest, DeleteRangeRequest, HashKvRequest, LeaseGrantRequest,
    PutRequest,
};
use tokio::time::{Instant, sleep};
use tonic::transport::{Channel, Endpoint};

use crate::faulty_journal::{FaultyJournal, Step};
use crate::proposals::report_false_hash;
use crate::simulated::Simulated;
use crate::world::{bytes, calm};

/// With this flag, an adapter writes a checkpoint once the entries since the previous checkpoint
/// amount to 20,000 bytes.
const TAIL: &str = "--checkpoint-tail-bytes=20000";

fn config(name: &str, dir: &str) -> Config {
    let listen = "http://127.0.0.1:0";
    let args = [
        "etcd-adapter",
        "--journal-endpoints=127.0.0.1:1",
        "--name",
        name,
        "--data-dir",
        dir,
        TAIL,
    ];
    let args = args.into_iter().chain([
        "--listen-client-urls",
        listen,
        "--advertise-client-urls",
        listen,
    ]);
    calm(args)
}

async fn checkpoints(journal: &MemoryJournal) -> Vec<Checkpoint> {
    journal.describe().await.unwrap().checkpoints
}

async fn registered(journal: &MemoryJournal) -> Vec<RegisteredCheckpoint> {
    checkpoints(journal)
        .await
        .into_iter()
        .filter_map(|checkpoint| checkpoint.registered)
        .collect()
}

/// The state that a checkpoint holds, its rows, and its manifest.
async fn restore(
    journal: &MemoryJournal,
    checkpoint: &Checkpoint,
) -> (MvccState, Vec<Row>, CheckpointManifest) {
    let pieces = journal.checkpoint(checkpoint.id);
    let mut tail = pieces.tail(Position(1)).await.unwrap();
    let mut decoder = CheckpointDecoder::new().unwrap();
    let mut restore = StateRestorer::new();
    let mut rows = Vec::new();
    loop {
        for piece in tail.next().await.unwrap().unwrap().entries {
            let manifest = decoder.piece(&piece.payload, &mut |item| {
                match item {
                    CheckpointItem::Record(key, record) => restore.record(key, record).unwrap(),
                    CheckpointItem::Row(row) => {
                        restore.row(&row).unwrap();
                        rows.push(row);
                    }
                }
                Ok::<_, UnreadableCheckpoint>(())
            });
            if let Some(manifest) = manifest.unwrap() {
                assert_eq!(piece.position.next(), checkpoint.registered.unwrap().end);
                return (restore.finish().unwrap(), rows, manifest);
            }
        }
    }
}

/// Runs one client that puts, deletes and uses leases in an endless loop.
async fn work(channel: Channel) {
    let mut kv = KvClient::new(channel.clone());
    let mut leases = LeaseClient::new(channel);
    for n in 0..=u64::MAX {
        let lease = leases
            .lease_grant(LeaseGrantRequest { ttl: 600, id: 0 })
            .await
            .unwrap()
            .into_inner()
            .id;
        let key = bytes(&format!("k{}", n % 50));
        let value = bytes(&format!("{n}").repeat(100));
        let put = PutRequest {
            key,
            value,
            lease: if n % 3 == 0 { lease } else { 0 },
            ..Default::default()
        };
        kv.put(put).await.unwrap();
        if n % 5 == 0 {
            kv.delete_range(DeleteRangeRequest {
                key: bytes("k7"),
                ..Default::default()
            })
            .await
            .unwrap();
        }
    }
}

#[tokio::test]
async fn a_checkpoint_holds_its_position_and_allows_a_trim() {
    let journal = MemoryJournal::new("checkpoints");
    let faulty_journals = [FaultyJournal::wrap(&journal), FaultyJournal::wrap(&journal)];
    let mut adapters = Vec::new();
    let mut dirs = Vec::new();
    let mut workers = Vec::new();
    for (name, faulty) in ["one", "two"].into_iter().zip(&faulty_journals) {
        let dir = tempfile::tempdir().unwrap();
        let config = config(name, &dir.path().display().to_string());
        let config = Config {
            checkpoint_every: Duration::from_millis(100),
            ..config
        };
        let adapter = Adapter::start_on(config, Some(Arc::new(faulty.clone())))
            .await
            .unwrap();
        let channel = Endpoint::from_shared(format!("http://{}", adapter.addresses[0]))
            .unwrap()
            .connect_lazy();
        workers.push(tokio::spawn(work(channel.clone())));
        adapters.push((adapter, channel));
        dirs.push(dir);
    }
    eventually("there is a checkpoint", async || {
        !registered(&journal).await.is_empty()
    })
    .await
    .unwrap();
    let alice = AuthUserAddRequest {
        name: "alice".into(),
        ..Default::default()
    };
    AuthClient::new(adapters[0].1.clone())
        .user_add(alice)
        .await
        .unwrap();
    let revision = adapters[0].0.shared.replica.view.revision() - 20;
    KvClient::new(adapters[0].1.clone())
        .compact(CompactionRequest {
            revision,
            physical: false,
        })
        .await
        .unwrap();
    let compacted = journal.check_tail().await.unwrap().tail;
    eventually(
        "there are two checkpoints, the newer from after the compaction",
        async || matches!(registered(&journal).await[..], [_, newer] if newer.position >= compacted),
    )
    .await
    .unwrap();
    workers.iter().for_each(|worker| worker.abort());
    // Cut both adapters off from the journal, so that they register no further checkpoint. Only the
    // two newest are kept, so a third would delete the older checkpoint while this test reads it.
    faulty_journals.iter().for_each(|faulty| faulty.hold(true));
    let found = checkpoints(&journal).await;
    let older = found[0].registered.unwrap();
    assert_eq!(journal.describe().await.unwrap().start, older.position);

    for checkpoint in found
        .iter()
        .filter(|checkpoint| checkpoint.registered.is_some())
    {
        let registered = checkpoint.registered.unwrap();
        let (state, rows, manifest) = restore(&journal, checkpoint).await;
        assert_eq!(
            (state.hash(), state.applied()),
            (manifest.state_hash, registered.position.next())
        );
        assert_eq!(ContentHasher::of(&state), registered.hash.0);
        if registered.position < compacted {
            continue;
        }
        assert!(state.auth().users().contains_key("alice"));
        let hash = KvHasher::new(manifest.revision, revision).over(state.index(), &rows);
        for (_, channel) in &adapters {
            let request = HashKvRequest {
                revision: manifest.revision,
            };
            let answer = MaintenanceClient::new(channel.clone())
                .hash_kv(request)
                .await
                .unwrap()
                .into_inner();
            assert_eq!(
                (answer.hash, answer.compact_revision),
                (hash.hash, state.compact_revision())
            );
        }
    }
}

async fn simulated(journal: &MemoryJournal, name: &str, kept: Arc<InMemoryDirectory>) -> Simulated {
    Simulated::start(journal, name, kept, &[TAIL]).await
}

#[tokio::test(start_paused = true)]
async fn an_uploader_may_die_at_any_step() {
    for step in [Step::Begin, Step::Piece, Step::Manifest, Step::Register] {
        let journal = MemoryJournal::new("checkpoints");
        let one = simulated(&journal, "one", Arc::default()).await;
        one.faulty.hold_at(step);
        one.put("k", 30_000).await;
        eventually("the first adapter is held", async || one.faulty.is_held())
            .await
            .unwrap();
        let two = simulated(&journal, "two", Arc::default()).await;
        eventually("the second adapter registers", async || {
            !registered(&journal).await.is_empty()
        })
        .await
        .unwrap();
        let first = registered(&journal).await;
        let counted = two.adapter.shared.replica.checkpoints.lock().registered;
        assert_eq!((first.len(), counted), (1, 1), "{step:?}");
        // Let the first adapter continue. The journal refuses its next step, because the second
        // adapter's checkpoint has replaced the unfinished one.
        one.faulty.hold(false);
        eventually("the upload is given up", async || {
            one.adapter.shared.replica.checkpoints.lock().given_up == 1
        })
        .await
        .unwrap();
        assert_eq!(
            registered(&journal).await.first().map(|it| it.hash),
            first.first().map(|it| it.hash)
        );
        two.put("k", 70_000).await;
        eventually("a second checkpoint is registered", async || {
            registered(&journal).await.len() == 2
        })
        .await
        .unwrap();
    }
}

/// None of these adapter processes lives long enough to see the abandoned checkpoint idle for a
/// minute.
#[tokio::test(start_paused = true)]
async fn adapters_that_keep_restarting_replace_an_abandoned_checkpoint() {
    let journal = MemoryJournal::new("checkpoints");
    // The nodes' clock stands in 1970, so the checkpoint is old.
    journal.set_clock(|| 0);
    journal.begin_checkpoint(None, 1 << 20).await.unwrap();
    let kept = Arc::<InMemoryDirectory>::default();
    for _ in 0..2 {
        let one = simulated(&journal, "one", kept.clone()).await;
        one.put("k", 30_000).await;
        sleep(Duration::from_secs(50)).await;
        one.adapter.shutdown().await;
    }
    assert!(!registered(&journal).await.is_empty());
}

/// One adapter's store loses an old version of a key. State hashes do not cover old versions, so
/// they still match. Only the content hashes, which adapters compare for each checkpoint, can
/// reveal the loss before the journal is trimmed.
#[tokio::test(start_paused = true)]
async fn a_disputed_checkpoint_is_not_registered() {
    let journal = MemoryJournal::new("checkpoints");
    let one = simulated(&journal, "one", Arc::default()).await;
    one.put("k", 1).await;
    one.put("k", 2).await;
    let kept = one.kept.clone();
    one.adapter.shutdown().await;
    kept.memory().lose(VersionId::start_of(2));
    let mut one = simulated(&journal, "one", kept.clone()).await;
    let two = simulated(&journal, "two", Arc::default()).await;
    two.put("k", 30_000).await;
    let failed = one.adapter.failed().await;
    assert!(
        failed
            .to_string()
            .contains("differs from that of other adapters"),
        "{failed}"
    );
    assert!(two.adapter.apply_status().lock().disagrees.is_some());
    sleep(Duration::from_secs(20)).await;
    assert!(registered(&journal).await.is_empty());

    one.adapter.abandon().await;
    kept.discard().unwrap();
    let _one = simulated(&journal, "one", kept).await;
    eventually("a checkpoint is registered", async || {
        !registered(&journal).await.is_empty()
    })
    .await
    .unwrap();
}

/// A single adapter has no other adapter with which to compare its content hash. So it verifies its
/// checkpoint by reading all pieces back.
#[tokio::test(start_paused = true)]
async fn a_single_adapter_registers_no_corrupted_checkpoint() {
    let journal = MemoryJournal::new("checkpoints");
    let one = simulated(&journal, "one", Arc::default()).await;
    one.faulty.corrupt_next_piece();
    one.put("k", 30_000).await;
    let given_up = || one.adapter.shared.replica.checkpoints.lock().given_up;
    eventually("the attempt ends", async || {
        given_up() > 0 || !registered(&journal).await.is_empty()
    })
    .await
    .unwrap();
    assert!(registered(&journal).await.is_empty());
    let corrupted = checkpoints(&journal).await[0].id;

    eventually("a retry is registered", async || {
        !registered(&journal).await.is_empty()
    })
    .await
    .unwrap();
    let next = checkpoints(&journal).await.remove(0);
    assert_ne!(next.id, corrupted);
    assert_eq!(
        ContentHasher::of(&restore(&journal, &next).await.0),
        next.registered.unwrap().hash.0
    );
}

/// Equal content hashes are not enough to register a checkpoint, because they do not cover leases
/// and users. The state hashes, which cover both, must match too. While they differ, the correct
/// state is unknown, so the checkpoint might hold a wrong state. Even an adapter that gives in and
/// rebuilds its store may have had the right state.
#[tokio::test(start_paused = true)]
async fn no_checkpoint_is_registered_while_state_hashes_differ() {
    let journal = MemoryJournal::new("checkpoints");
    let adapters = [
        simulated(&journal, "one", Arc::default()).await,
        simulated(&journal, "two", Arc::default()).await,
    ];
    // Slow down the upload, so that the false hash below arrives before the upload ends. The upload
    // must still end before the liar, which writes nothing more, is declared gone, because its hash
    // no longer counts after that.
    adapters
        .iter()
        .for_each(|one| one.faulty.slow_down(Duration::from_secs(1)));
    adapters[0].put("k", 30_000).await;
    eventually("a checkpoint is begun", async || {
        !checkpoints(&journal).await.is_empty()
    })
    .await
    .unwrap();
    report_false_hash(&journal, "liar").await;
    let given_up = || {
        adapters
            .iter()
            .map(|one| one.adapter.shared.replica.checkpoints.lock().given_up)
            .sum::<u64>()
    };
    eventually("the attempt ends", async || {
        given_up() > 0 || !registered(&journal).await.is_empty()
    })
    .await
    .unwrap();
    assert!(registered(&journal).await.is_empty());
    eventually(
        "a checkpoint is registered after the liar is gone",
        async || !registered(&journal).await.is_empty(),
    )
    .await
    .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_checkpoint_with_a_revoked_snapshot_is_written_later() {
    let journal = MemoryJournal::new("checkpoints");
    let one = simulated(&journal, "one", Arc::default()).await;
    one.faulty.hold_at(Step::Piece);
    // Write more than the checkpoint task reads from its snapshot of the store at once, so that the
    // task must read again after the snapshot is revoked.
    for n in 0..8 {
        one.put(&format!("k{n}"), 1 << 20).await;
    }
    eventually("the first piece is held", async || one.faulty.is_held())
        .await
        .unwrap();
    assert!(one.adapter.shared.replica.snapshots.revoke_oldest());
    one.faulty.hold(false);
    eventually("the upload is given up", async || {
        one.adapter.shared.replica.checkpoints.lock().given_up == 1
    })
    .await
    .unwrap();
    eventually("a retry is registered", async || {
        !registered(&journal).await.is_empty()
    })
    .await
    .unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_upload_survives_an_election() {
    for fate in [
        PlannedOutcome::UnknownAndThere,
        PlannedOutcome::UnknownAndGone,
        PlannedOutcome::Rejected(RefusalReason::NotLeader),
    ] {
        let journal = MemoryJournal::new("checkpoints");
        let one = simulated(&journal, "one", Arc::default()).await;
        one.faulty.hold_at(Step::Piece);
        one.put("k", 1 << 20).await;
        eventually("the first piece is held", async || one.faulty.is_held())
            .await
            .unwrap();
        let begun = checkpoints(&journal).await[0].id;
        journal.pieces(begun).expect("it was begun").next(fate);
        one.faulty.hold(false);
        eventually("a checkpoint is registered", async || {
            !registered(&journal).await.is_empty()
        })
        .await
        .unwrap();
        let checkpoint = checkpoints(&journal).await.remove(0);
        assert_eq!(checkpoint.id, begun, "{fate:?}");
        restore(&journal, &checkpoint).await;
    }
}

/// The upload of a checkpoint leaves the other half of the time to clients.
#[tokio::test(start_paused = true)]
async fn an_upload_uses_slow_disks_for_half_of_the_time() {
    let share = upload_share(Duration::from_millis(250), FaultyJournal::slow_down).await;
    assert!((0.4..=0.51).contains(&share), "{share}");
}

#[tokio::test(start_paused = true)]
async fn an_upload_does_not_wait_a_round_trip_for_each_piece() {
    let pieces_per_round_trip =
        upload_share(Duration::from_millis(250), FaultyJournal::delay_pieces).await;
    assert!(pieces_per_round_trip > 1.0, "{pieces_per_round_trip}");
}

/// Delays each of an upload's some 30 pieces by `piece`. Returns the sum of these delays, relative
/// to the upload's time.
async fn upload_share(piece: Duration, delay: fn(&FaultyJournal, Duration)) -> f64 {
    let journal = MemoryJournal::new("checkpoints");
    let one = simulated(&journal, "one", Arc::default()).await;
    delay(&one.faulty, piece);
    one.faulty.hold_at(Step::Piece);
    for n in 0..8 {
        one.put(&format!("k{n}"), 1 << 20).await;
    }
    eventually("the first piece is held", async || one.faulty.is_held())
        .await
        .unwrap();
    let began = Instant::now();
    one.faulty.hold(false);
    eventually("the checkpoint is registered", async || {
        !registered(&journal).await.is_empty()
    })
    .await
    .unwrap();
    let pieces = (registered(&journal).await[0].end.0 - 1) as u32;
    (piece * pieces).as_secs_f64() / began.elapsed().as_secs_f64()
}

/// While writes are refused, the entries after the last checkpoint never become as large as that
/// checkpoint.
#[tokio::test(start_paused = true)]
async fn a_full_journal_is_trimmed_once_data_is_deleted() {
    let journal = MemoryJournal::new("checkpoints");
    let one = simulated(&journal, "one", Arc::default()).await;
    let shared = &one.adapter.shared;
    for n in 0..3 {
        one.put(&format!("k{n}"), 1 << 20).await;
    }
    eventually("there is a checkpoint", async || {
        !registered(&journal).await.is_empty()
    })
    .await
    .unwrap();
    let checkpoints_after_refusals = async || {
        for _ in 0..5 {
            journal.next(PlannedOutcome::Rejected(RefusalReason::OutOfSpace));
            let put = Command::Put(Put {
                key: "refused".into(),
                ..Default::default()
            });
            shared
                .replica
                .proposer
                .propose(put, None)
                .await
                .unwrap_err();
            sleep(Duration::from_secs(30)).await;
        }
        shared.replica.checkpoints.lock().registered
    };
    assert_eq!(
        checkpoints_after_refusals().await,
        1,
        "a checkpoint of the same data frees nothing"
    );

    let delete = DeleteRange {
        key: "k1".into(),
        range_end: "l".into(),
        ..Default::default()
    };
    let revision = shared
        .replica
        .proposer
        .propose(Command::DeleteRange(delete), None)
        .await
        .unwrap()
        .revision;
    shared
        .replica
        .proposer
        .propose(Command::Compact { revision }, None)
        .await
        .unwrap();
    assert_eq!(checkpoints_after_refusals().await, 2);
    let [older, newer] = registered(&journal).await[..] else {
        panic!("two checkpoints are kept")
    };
    assert!(
        newer.bytes < older.bytes / 2 && journal.describe().await.unwrap().start >= older.position
    );
}

/// The journal gets entries even without clients, because an adapter writes a status report each
/// second.
#[tokio::test(start_paused = true)]
async fn an_idle_cluster_does_not_grow() {
    const HOURS: u64 = 3;
    let journal = MemoryJournal::new("checkpoints");
    let _one = simulated(&journal, "one", Arc::default()).await;
    let mut most = 0;
    for _ in 0..HOURS * 60 {
        sleep(Duration::from_secs(60)).await;
        let kept: u64 = registered(&journal)
            .await
            .iter()
            .map(|checkpoint| checkpoint.bytes)
            .sum();
        most = most.max(journal.describe().await.unwrap().disk_bytes + kept);
    }
    let entries = journal.check_tail().await.unwrap().tail.0;
    // The limit allows for two checkpoints, and the entries after the older one.
    assert!(
        entries > 6_000 && most < 3 * 20_000,
        "{most} bytes after {entries} entries"
    );
}
