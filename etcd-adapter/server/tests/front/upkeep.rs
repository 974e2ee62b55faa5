//! Maintenance: automatic compaction (done by the leading adapter), defragmentation, and snapshots.

use std::sync::Arc;
use std::time::Duration;

use etcd_server::adapter::Adapter;
use etcd_server::config::Config;
use etcd_state::command::LEVEL;
use etcd_state::mvcc::MvccState;
use journal_client::{MemoryJournal, ReadJournal};
use local_cluster::{PATIENCE, eventually};
use proto::etcd::kv_client::KvClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{
    DefragmentRequest, HashKvRequest, MoveLeaderRequest, PutRequest, SnapshotRequest, StatusRequest,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::simulated::Simulated;
use crate::world::{World, bytes, config};

/// Starts an adapter for a test that pauses the clock. In real time, a pause of two seconds would
/// move the leadership.
async fn start(journal: &MemoryJournal, name: &str, flags: &[&str]) -> (Adapter, Channel) {
    let Simulated {
        adapter, channel, ..
    } = Simulated::start(journal, name, Arc::default(), flags).await;
    (adapter, channel)
}

async fn compact_revision(channel: &Channel) -> i64 {
    let request = HashKvRequest { revision: 0 };
    MaintenanceClient::new(channel.clone())
        .hash_kv(request)
        .await
        .unwrap()
        .into_inner()
        .compact_revision
}

#[tokio::test(start_paused = true)]
#[expect(clippy::disallowed_methods, reason = "the clock is paused")]
async fn kv_c5_only_the_adapter_that_leads_compacts_by_itself() {
    let journal = MemoryJournal::new("upkeep");
    let (_one, first) = start(&journal, "leads", &[]).await;
    let (_other, second) = start(&journal, "compacts", &["--auto-compaction-retention=1s"]).await;
    for _ in 0..10 {
        KvClient::new(first.clone())
            .put(PutRequest {
                key: bytes("k"),
                ..Default::default()
            })
            .await
            .unwrap();
    }
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(
        compact_revision(&first).await <= 0,
        "an adapter that does not lead has compacted"
    );

    let status = MaintenanceClient::new(second.clone())
        .status(StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    let target_id = status.header.unwrap().member_id;
    MaintenanceClient::new(first.clone())
        .move_leader(MoveLeaderRequest { target_id })
        .await
        .unwrap();
    eventually("the new leader compacts", async || {
        compact_revision(&first).await == 11
    })
    .await
    .unwrap();
}

/// The member that this adapter considers the leader, and the term.
async fn leader(channel: &Channel) -> (u64, u64) {
    let status = MaintenanceClient::new(channel.clone())
        .status(StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    (status.leader, status.raft_term)
}

#[tokio::test(start_paused = true)]
async fn cl_6_another_member_leads_after_the_leader_stops() {
    let journal = MemoryJournal::new("upkeep");
    let (one, _) = start(&journal, "one", &[]).await;
    let (two, _) = start(&journal, "two", &[]).await;
    let (three, channel) = start(&journal, "three", &[]).await;
    let id = |adapter: &Adapter| *adapter.shared.replica.member_id.get().unwrap();
    let first = id(&one);
    let second = id(&two);
    let last = id(&three);
    assert_eq!(leader(&channel).await, (first, 2));
    let until_leads = async |member: u64, term: u64| {
        let leads = async || leader(&channel).await == (member, term);
        let waited = tokio::time::timeout(
            Duration::from_secs(10),
            eventually("the member leads", leads),
        );
        waited.await.unwrap().unwrap();
    };
    let stopped = tokio::spawn(one.shutdown());
    until_leads(second, 3).await;
    stopped.await.unwrap();
    two.abandon().await;
    until_leads(last, 4).await;
}

#[tokio::test(start_paused = true)]
#[expect(clippy::disallowed_methods, reason = "the clock is paused")]
async fn idle_adapters_write_one_entry_a_second_and_keep_their_leader() {
    let journal = MemoryJournal::new("upkeep");
    let (_one, channel) = start(&journal, "one", &[]).await;
    let _two = start(&journal, "two", &[]).await;
    let tail = async || journal.check_tail().await.unwrap().tail.0;
    let first = leader(&channel).await;
    let before = tail().await;
    tokio::time::sleep(Duration::from_secs(18)).await;
    let entries = tail().await - before;
    assert!((34..=42).contains(&entries), "{entries} entries");
    assert_eq!(leader(&channel).await, first);
}

/// Starts an adapter of a release that supports `level`, and waits until the journal has its
/// announcement.
async fn start_at_level(
    journal: &MemoryJournal,
    name: &str,
    level: u32,
    level_wait: Duration,
) -> Adapter {
    let config = Config {
        level,
        level_wait,
        ..config(&["--name", name], "http://127.0.0.1:0")
    };
    let adapter = Adapter::start_on(config, Some(Arc::new(journal.clone())))
        .await
        .unwrap();
    until(&adapter, |state| {
        state
            .member_named(name)
            .and_then(|member| state.level_of(member))
            == Some(level)
    })
    .await;
    adapter
}

async fn until(adapter: &Adapter, holds: impl Fn(&MvccState) -> bool) {
    eventually("the state is reached", async || {
        adapter.shared.replica.view.with_state(&holds)
    })
    .await
    .unwrap();
}

#[tokio::test]
#[expect(
    clippy::disallowed_methods,
    reason = "a slow machine cannot break a lower bound"
)]
async fn the_level_rises_after_the_wait() {
    let journal = MemoryJournal::new("upkeep");
    let began = Instant::now();
    let wait = Duration::from_secs(2);
    let one = start_at_level(&journal, "one", LEVEL + 1, wait).await;
    until(&one, |state| state.level() == LEVEL + 1).await;
    assert!(began.elapsed() >= wait);
}

#[tokio::test]
async fn the_level_rises_by_command_only_if_all_members_support_it() {
    let journal = MemoryJournal::new("upkeep");
    let next = LEVEL + 1;
    let one = start_at_level(&journal, "one", next, Duration::MAX).await;
    let raise = async || {
        let mut stream = TcpStream::connect(one.addresses[0].as_str()).await.unwrap();
        let request = format!(
            "POST /adapter/level?to={next} HTTP/1.1\r\nHost: one\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    };
    let two = start_at_level(&journal, "two", LEVEL, Duration::MAX).await;
    assert!(
        raise()
            .await
            .contains(&format!("two supports only level {LEVEL}"))
    );
    two.shutdown().await;
    until(&one, |state| state.common_level().is_none()).await;
    assert!(raise().await.contains("is down"));
    let _two = start_at_level(&journal, "two", next, Duration::MAX).await;
    for _ in 0..2 {
        assert!(raise().await.contains(&format!("level {next} is in force")));
    }
}

/// It could read every entry here. But it would stop at the first new one, after the operator has
/// believed it, and has put the other machines back, too.
#[tokio::test]
async fn an_adapter_below_the_level_in_force_does_not_start() {
    let journal = MemoryJournal::new("upkeep");
    let one = start_at_level(&journal, "one", LEVEL + 1, Duration::ZERO).await;
    until(&one, |state| state.level() == LEVEL + 1).await;

    let earlier = config(&["--name", "two"], "http://127.0.0.1:0");
    let started = Adapter::start_on(earlier, Some(Arc::new(journal.clone()))).await;
    let refusal = format!("{:?}", started.err());
    assert!(refusal.contains("upgrade-needed"), "{refusal}");
}

#[tokio::test]
async fn an_adapter_that_has_left_holds_no_level_back() {
    let journal = MemoryJournal::new("upkeep");
    let two = start_at_level(&journal, "two", LEVEL, Duration::MAX).await;
    let config = Config {
        level: LEVEL + 1,
        level_wait: Duration::ZERO,
        absence: Duration::from_secs(1),
        ..config(&["--name", "one"], "http://127.0.0.1:0")
    };
    let one = Adapter::start_on(config, Some(Arc::new(journal.clone())))
        .await
        .unwrap();
    two.shutdown().await;
    until(&one, |state| state.level() == LEVEL + 1).await;
    until(&one, |state| state.member_named("two").is_none()).await;
}

#[tokio::test]
async fn mt_7_defragmentation_frees_space_and_blocks_nothing() {
    let forget_after = Duration::from_secs(3600);
    let mut world = World::of(Config {
        forget_after,
        ..config(&[], "http://127.0.0.1:0")
    })
    .await;
    for _ in 0..200 {
        world.put("k", &"v".repeat(1000)).await;
    }
    world.compact(201).await;
    let mut maintenance = MaintenanceClient::new(world.channel.clone());
    let defragmented = tokio::time::timeout(PATIENCE, maintenance.defragment(DefragmentRequest {}));
    let (defragmented, revision) = tokio::join!(defragmented, world.put("meanwhile", "v"));
    assert!(defragmented.unwrap().unwrap().into_inner().header.is_none());
    assert_eq!(revision, 202);
    assert!(world.adapter.shared.replica.view.is_swept());
    let size = maintenance
        .status(StatusRequest {})
        .await
        .unwrap()
        .into_inner()
        .db_size;
    assert!(size < 2000, "{size}");
}

#[tokio::test]
async fn mt_10_a_snapshot_has_etcds_messages() {
    let mut world = World::new().await;
    for number in 0..100 {
        world.put(&format!("k/{number}"), &"v".repeat(1000)).await;
    }
    let snapshot = MaintenanceClient::new(world.channel.clone())
        .snapshot(SnapshotRequest {})
        .await;
    let mut snapshot = snapshot.unwrap().into_inner();
    let mut file = Vec::new();
    let mut lengths = Vec::new();
    let mut left = None;
    while let Some(message) = snapshot.message().await.unwrap() {
        assert_eq!((message.header, message.version.as_str()), (None, "3.7.0"));
        let before = left.replace(message.remaining_bytes);
        assert!(before.is_none_or(|before| before
            == message.remaining_bytes + message.blob.len() as u64
            || before == 0));
        lengths.push(message.blob.len());
        file.extend(message.blob);
    }
    assert_eq!(
        (left, file.len() % 4096, lengths.pop()),
        (Some(0), 32, Some(32))
    );
    assert!(
        lengths.len() > 3
            && lengths[..lengths.len() - 1]
                .iter()
                .all(|length| *length == 32 << 10),
        "{lengths:?}"
    );
    // Opening the file also checks the SHA-256 at its end.
    let mut reader = etcd_file::DatabaseReader::new(std::io::Cursor::new(file)).unwrap();
    assert_eq!(
        (reader.imported.revision, reader.rows().unwrap().len()),
        (101, 100)
    );
}
