//! Maintenance: automatic compaction (done by the leading adapter), defragmentation, and snapshots.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use etcd_adapter::adapter::Adapter;
use etcd_adapter::config::Config;
use etcd_state::command::{Command, LEVEL, decode};
use futures::StreamExt;
use journal_client::{Journal, MemoryJournal};
use proto::Position;
use proto::etcd::kv_client::KvClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{DefragmentRequest, HashKvRequest, MoveLeaderRequest, PutRequest, SnapshotRequest, StatusRequest};
use tonic::transport::{Channel, Endpoint};

use crate::world::{PATIENCE, World, bytes, config};

async fn start(journal: &MemoryJournal, name: &str, flags: &[&str]) -> (Adapter, Channel) {
    let listen = "http://127.0.0.1:0";
    let args = ["etcd-adapter", "--ephemeral", "--name", name, "--listen-client-urls", listen];
    let args = args.into_iter().chain(["--advertise-client-urls", listen]).chain(flags.iter().copied());
    let config = Config::load(args, BTreeMap::new()).unwrap();
    let adapter = Adapter::start_on(config, Some(Arc::new(journal.clone()))).await.unwrap();
    let channel = Endpoint::from_shared(format!("http://{}", adapter.addresses[0])).unwrap().connect_lazy();
    (adapter, channel)
}

async fn compact_revision(channel: &Channel) -> i64 {
    let request = HashKvRequest { revision: 0 };
    MaintenanceClient::new(channel.clone()).hash_kv(request).await.unwrap().into_inner().compact_revision
}

#[tokio::test]
async fn kv_c5_only_the_adapter_that_leads_compacts_by_itself() {
    let journal = MemoryJournal::new("upkeep");
    let (_one, first) = start(&journal, "leads", &[]).await;
    let (_other, second) = start(&journal, "compacts", &["--auto-compaction-retention=1s"]).await;
    for _ in 0..10 {
        KvClient::new(first.clone()).put(PutRequest { key: bytes("k"), ..Default::default() }).await.unwrap();
    }
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(compact_revision(&first).await <= 0, "an adapter that does not lead has compacted");

    let status = MaintenanceClient::new(second.clone()).status(StatusRequest {}).await.unwrap().into_inner();
    let target_id = status.header.unwrap().member_id;
    MaintenanceClient::new(first.clone()).move_leader(MoveLeaderRequest { target_id }).await.unwrap();
    for _ in 0..80 {
        if compact_revision(&first).await == 11 {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("the compact revision stays at {}", compact_revision(&first).await);
}

/// The member that this adapter considers the leader, and the term.
async fn leader(channel: &Channel) -> (u64, u64) {
    let status = MaintenanceClient::new(channel.clone()).status(StatusRequest {}).await.unwrap().into_inner();
    (status.leader, status.raft_term)
}

#[tokio::test]
async fn cl_6_another_member_leads_after_the_leader_stops() {
    let journal = MemoryJournal::new("upkeep");
    let (one, _) = start(&journal, "one", &[]).await;
    let (two, _) = start(&journal, "two", &[]).await;
    let (three, channel) = start(&journal, "three", &[]).await;
    let id = |adapter: &Adapter| *adapter.shared.replica.member_id.get().unwrap();
    let (first, second, last) = (id(&one), id(&two), id(&three));
    assert_eq!(leader(&channel).await, (first, 2));
    let until_leads = async |member: u64, term: u64| {
        let leads = async {
            while leader(&channel).await != (member, term) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), leads).await.expect("the member must become leader");
    };
    let stopped = tokio::spawn(one.shutdown());
    until_leads(second, 3).await;
    stopped.await.unwrap();
    two.abandon().await;
    until_leads(last, 4).await;
}

#[tokio::test]
async fn the_level_rises_once_all_adapters_support_it() {
    let journal = MemoryJournal::new("upkeep");
    let level = LEVEL + 1;
    let config = Config { level, ..config(&[], "http://127.0.0.1:0") };
    let _one = Adapter::start_on(config, Some(Arc::new(journal.clone()))).await.unwrap();
    let mut tail = journal.tail(Position(1)).await.unwrap();
    let raised = async {
        loop {
            let run = tail.next().await.unwrap().unwrap();
            let bodies = run.entries.into_iter().map(|entry| decode(entry.payload).unwrap());
            if bodies.flat_map(|body| body.commands).any(|command| command == Command::RaiseLevel { level }) {
                return;
            }
        }
    };
    tokio::time::timeout(Duration::from_secs(5), raised).await.expect("the level is not raised");
}

#[tokio::test]
async fn mt_7_defragmentation_frees_space_and_blocks_nothing() {
    let forget_after = Duration::from_secs(3600);
    let mut world = World::of(Config { forget_after, ..config(&[], "http://127.0.0.1:0") }).await;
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
    let size = maintenance.status(StatusRequest {}).await.unwrap().into_inner().db_size;
    assert!(size < 2000, "{size}");
}

#[tokio::test]
async fn mt_10_a_snapshot_has_etcds_messages() {
    let mut world = World::new().await;
    for number in 0..100 {
        world.put(&format!("k/{number}"), &"v".repeat(1000)).await;
    }
    let snapshot = MaintenanceClient::new(world.channel.clone()).snapshot(SnapshotRequest {}).await;
    let mut snapshot = snapshot.unwrap().into_inner();
    let (mut file, mut lengths, mut left) = (Vec::new(), Vec::new(), None);
    while let Some(message) = snapshot.message().await.unwrap() {
        assert_eq!((message.header, message.version.as_str()), (None, "3.7.0"));
        let before = left.replace(message.remaining_bytes);
        assert!(
            before.is_none_or(|before| before == message.remaining_bytes + message.blob.len() as u64 || before == 0)
        );
        lengths.push(message.blob.len());
        file.extend(message.blob);
    }
    assert_eq!((left, file.len() % 4096, lengths.pop()), (Some(0), 32, Some(32)));
    assert!(lengths.len() > 3 && lengths[..lengths.len() - 1].iter().all(|length| *length == 32 << 10), "{lengths:?}");
    // Opening the file also checks the SHA-256 at its end.
    let mut reader = etcd_file::Reader::new(std::io::Cursor::new(file)).unwrap();
    assert_eq!((reader.imported.revision, reader.rows().unwrap().len()), (101, 100));
}
