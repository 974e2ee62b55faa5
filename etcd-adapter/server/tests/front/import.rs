//! Import: an adapter continues from an etcd's last state, with its keys, revisions and leases.

use std::collections::BTreeMap;
use std::io::{Cursor, Read};
use std::sync::Arc;

use etcd_file::{DatabaseReader, UnappliedWalTail};
use etcd_recovery::transfer::{ClusterContent, FIRST};
use etcd_replica::store::{MemoryEngine, Store};
use etcd_server::adapter::Adapter;
use journal_client::{Journal, MemoryJournal};
use proto::etcd::kv_client::KvClient;
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{HashKvRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, PutRequest};
use tonic::transport::Channel;

use crate::cold;
use crate::faulty_journal::FaultyJournal;
use crate::world::bytes;

fn recorded(file: &[u8]) -> Vec<u8> {
    zstd::stream::decode_all(file).unwrap()
}

/// A journal that was created for an import.
pub async fn empty_journal() -> MemoryJournal {
    let journal = MemoryJournal::new("imported");
    // A journal for an import begins at position `FIRST`. Each change of leader uses up one
    // position, so these changes move the tail just past `FIRST`. As in a real journal, a leader's
    // own record then occupies `FIRST`.
    (0..FIRST.0).for_each(|_| journal.change_leader());
    journal.trim(FIRST).await.unwrap();
    journal
}

/// Imports an etcd database into a new journal, and starts an adapter on that journal.
async fn import<R: Read>(
    file: &[u8],
    log: impl FnOnce(&DatabaseReader<Cursor<Vec<u8>>>) -> Option<UnappliedWalTail<R>>,
) -> Imported {
    let mut reader = DatabaseReader::new(Cursor::new(recorded(file))).unwrap();
    let log = log(&reader);
    let store = Store::memory(Arc::new(MemoryEngine::new()));
    let mut content = ClusterContent::read(&mut reader, log, store, &mut |_, _| ())
        .await
        .unwrap();
    let journal = empty_journal().await;
    content.write(&journal, &mut |_, _| ()).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (adapter, channel) = cold::start(&FaultyJournal::wrap(&journal), dir.path(), "one").await;
    let leases = content
        .state()
        .leases()
        .iter()
        .map(|(id, lease)| (*id, lease.ttl))
        .collect();
    Imported {
        channel,
        leases,
        _adapter: adapter,
        _dir: dir,
    }
}

struct Imported {
    channel: Channel,
    leases: BTreeMap<i64, i64>,
    _adapter: Adapter,
    _dir: tempfile::TempDir,
}

impl Imported {
    /// Compares the adapter with the values that etcd reported: its compact revision, and its
    /// hashes at some revisions. The last hash is that of etcd's last revision.
    async fn check(&self, compact_revision: i64, hashes: &[(i64, u32)]) {
        let mut maintenance = MaintenanceClient::new(self.channel.clone());
        for (revision, hash) in hashes {
            let answer = maintenance
                .hash_kv(HashKvRequest {
                    revision: *revision,
                })
                .await
                .unwrap()
                .into_inner();
            assert_eq!(
                (answer.hash, answer.compact_revision),
                (*hash, compact_revision),
                "at {revision}"
            );
        }
        let mut client = LeaseClient::new(self.channel.clone());
        let mut leases = BTreeMap::new();
        for lease in client
            .lease_leases(LeaseLeasesRequest {})
            .await
            .unwrap()
            .into_inner()
            .leases
        {
            let request = LeaseTimeToLiveRequest {
                id: lease.id,
                keys: false,
            };
            leases.insert(
                lease.id,
                client
                    .lease_time_to_live(request)
                    .await
                    .unwrap()
                    .into_inner()
                    .granted_ttl,
            );
        }
        assert_eq!(leases, self.leases);
        let put = PutRequest {
            key: bytes("next"),
            ..Default::default()
        };
        let next = KvClient::new(self.channel.clone())
            .put(put)
            .await
            .unwrap()
            .into_inner()
            .header
            .unwrap()
            .revision;
        assert_eq!(next, hashes.last().unwrap().0 + 1);
    }
}

/// etcd 3.5.21 reported these hashes when the files were recorded.
#[tokio::test]
async fn mt_11_an_adapter_continues_from_a_snapshot_of_etcd() {
    let imported = import(
        include_bytes!("../../../tests/oracle/etcd-3.5/snapshot.zst"),
        |_| None::<UnappliedWalTail<&[u8]>>,
    )
    .await;
    imported
        .check(
            5,
            &[(6, 3_946_276_975), (8, 1_548_945_337), (12, 1_152_579_580)],
        )
        .await;
}

#[tokio::test]
async fn mt_11_an_adapter_continues_from_the_files_of_a_stopped_etcd() {
    let dir = tempfile::tempdir().unwrap();
    let log = recorded(include_bytes!("../../../tests/oracle/etcd-3.5/log.zst"));
    std::fs::write(
        dir.path().join("0000000000000000-0000000000000000.wal"),
        log,
    )
    .unwrap();
    let log =
        |database: &DatabaseReader<_>| Some(UnappliedWalTail::open(dir.path(), database).unwrap());
    let imported = import(
        include_bytes!("../../../tests/oracle/etcd-3.5/database.zst"),
        log,
    )
    .await;
    imported
        .check(
            60,
            &[
                (60, 1_776_115_385),
                (152, 1_094_868_989),
                (162, 3_327_125_440),
            ],
        )
        .await;
}

/// Until an import has registered its checkpoint, the journal must offer adapters no point to start
/// from, so `newest` returns `None`. Otherwise, an adapter would serve an empty cluster to clients
/// that expect their data.
#[tokio::test]
async fn an_unfinished_import_is_not_started_as_a_new_journal() {
    let journal = empty_journal().await;
    assert_eq!(etcd_replica::boot::newest(&journal).await.unwrap(), None);
}
