//! Tests of writes that are refused for lack of space. There are three limits: the quota, the
//! store's disk space, and the journal's disk space.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use etcd_replica::process::store_space::FileSystemSpace;
use etcd_server::adapter::Adapter;
use etcd_server::config::Config;
use journal_client::{MemoryJournal, PlannedOutcome, RefusalReason};
use local_cluster::eventually;
use proto::etcd::kv_client::KvClient;
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{
    AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest,
    SnapshotRequest,
};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::faulty_journal::FaultyJournal;
use crate::world::{bytes, calm, noise};

pub const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// Measures a fake disk of 1,000,000 bytes. The file `free` beside the store holds the number of
/// free bytes. An adapter refuses writes if less than its reserve is free, which is at least
/// 150,000 bytes on this disk.
fn fake_space(dir: &Path) -> io::Result<FileSystemSpace> {
    let free = std::fs::read_to_string(dir.join("free"))?
        .trim()
        .parse()
        .map_err(io::Error::other)?;
    Ok(FileSystemSpace {
        total: 1_000_000,
        free,
    })
}

pub struct Replica {
    dir: tempfile::TempDir,
    config: Config,
    pub adapter: Adapter,
}

impl Replica {
    pub async fn start(journal: &MemoryJournal, name: &str, flags: &[&str]) -> Replica {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("free"), "900000").unwrap();
        let data = dir.path().display().to_string();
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
        let config = calm(args.chain(flags.iter().copied()));
        let config = Config {
            space: fake_space,
            forget_after: Duration::from_secs(1),
            ..config
        };
        Replica::on(journal, dir, config).await
    }

    /// Starts an adapter in this directory, on its store if there is one.
    async fn on(journal: &MemoryJournal, dir: tempfile::TempDir, config: Config) -> Replica {
        let adapter =
            Adapter::start_on(config.clone(), Some(Arc::new(FaultyJournal::wrap(journal))))
                .await
                .unwrap();
        Replica {
            dir,
            config,
            adapter,
        }
    }

    async fn stop(self) -> (tempfile::TempDir, Config) {
        self.adapter.shutdown().await;
        (self.dir, self.config)
    }

    pub async fn restart(self, journal: &MemoryJournal) -> Replica {
        let (dir, config) = self.stop().await;
        Replica::on(journal, dir, config).await
    }

    pub fn set_free_bytes(&self, free: u64) {
        std::fs::write(self.dir.path().join("free"), free.to_string()).unwrap();
    }

    fn channel(&self) -> Channel {
        Endpoint::from_shared(format!("http://{}", self.adapter.addresses[0]))
            .unwrap()
            .connect_lazy()
    }

    pub async fn put(&self, key: &str, value: &str) -> Result<i64, Status> {
        let put = PutRequest {
            key: bytes(key),
            value: bytes(value),
            ..Default::default()
        };
        Ok(KvClient::new(self.channel())
            .put(put)
            .await?
            .into_inner()
            .header
            .unwrap()
            .revision)
    }

    /// Deletes the key and compacts. Both must work even when there is no space.
    async fn free_space(&self, key: &str) {
        let delete = DeleteRangeRequest {
            key: bytes(key),
            ..Default::default()
        };
        let deleted = KvClient::new(self.channel())
            .delete_range(delete)
            .await
            .unwrap()
            .into_inner();
        let revision = deleted.header.unwrap().revision;
        KvClient::new(self.channel())
            .compact(CompactionRequest {
                revision,
                physical: true,
            })
            .await
            .unwrap();
    }

    pub async fn alarms(&self) -> usize {
        let request = AlarmRequest::default();
        MaintenanceClient::new(self.channel())
            .alarm(request)
            .await
            .unwrap()
            .into_inner()
            .alarms
            .len()
    }

    /// Raises the NOSPACE alarm, as `etcdctl` cannot, but the API can.
    pub async fn raise_alarm(&self) {
        let request = AlarmRequest {
            action: 1,
            member_id: 1,
            alarm: 1,
        };
        let mut maintenance = MaintenanceClient::new(self.channel());
        maintenance.alarm(request).await.unwrap();
    }

    async fn disarm(&self) {
        let list = MaintenanceClient::new(self.channel())
            .alarm(AlarmRequest::default())
            .await
            .unwrap()
            .into_inner();
        for alarm in list.alarms {
            let request = AlarmRequest {
                action: 2,
                member_id: alarm.member_id,
                alarm: alarm.alarm,
            };
            MaintenanceClient::new(self.channel())
                .alarm(request)
                .await
                .unwrap();
        }
    }

    async fn until_puts_are(&self, refused: bool) {
        let holds = async || self.put("probe", "").await.is_err() == refused;
        eventually(&format!("puts have refused={refused}"), holds)
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn a_shortage_of_disk_space_stops_only_its_adapter_and_ends_by_itself() {
    let journal = MemoryJournal::new("space");
    let one = Replica::start(&journal, "one", &[]).await;
    let two = Replica::start(&journal, "two", &[]).await;
    one.put("a", "v").await.unwrap();
    one.set_free_bytes(140_000);
    one.until_puts_are(true).await;
    assert_eq!(one.put("b", "").await.unwrap_err().message(), NO_SPACE);
    one.free_space("a").await;
    two.put("b", "").await.unwrap();
    assert_eq!([one.alarms().await, two.alarms().await], [1, 0]);

    one.set_free_bytes(900_000);
    one.until_puts_are(false).await;
    assert_eq!(one.alarms().await, 0);
}

/// An adapter that is short of disk space must sweep (delete) the compacted versions from its store.
/// Otherwise, data that can no longer be read would stop its writes.
#[tokio::test]
async fn garbage_is_swept_when_disk_space_is_short() {
    let journal = MemoryJournal::new("space");
    let one = Replica::start(&journal, "one", &[]).await;
    // These versions end up in one large file of the store. The adapter wants four times its
    // largest file to be free, so the disk counts as too full until the versions are swept. The
    // values are random and all different, because the store compresses its files.
    let letter = |byte: &u8| char::from(b'0' + byte % 64);
    for chunk in noise(500_000).chunks(10_000) {
        let value: String = chunk.iter().map(letter).collect();
        one.put("k", &value).await.unwrap();
    }
    one.free_space("k").await;
    let one = one.restart(&journal).await;
    #[expect(
        clippy::disallowed_methods,
        reason = "lets the adapter check its space at least once"
    )]
    tokio::time::sleep(Duration::from_millis(1500)).await;
    one.until_puts_are(false).await;
}

#[tokio::test]
async fn a_full_store_is_opened_again_without_its_ballast() {
    let journal = MemoryJournal::new("space");
    let one = Replica::start(&journal, "one", &[]).await;
    one.put("a", "v").await.unwrap();
    let ballast = one.dir.path().join("ballast");
    let is_written = async || std::fs::metadata(&ballast).is_ok_and(|file| file.len() == 50_000);
    eventually("the ballast has 50,000 bytes", is_written)
        .await
        .unwrap();
    one.set_free_bytes(0);
    let one = one.restart(&journal).await;
    assert!(!ballast.exists());
    one.free_space("a").await;
    one.until_puts_are(true).await;
}

/// While it catches up, the restarted adapter applies puts that exceed its quota, and then their
/// compaction. These versions must not count towards the quota once the adapter serves clients.
#[tokio::test]
async fn compacted_data_does_not_count_after_a_restart() {
    let journal = MemoryJournal::new("space");
    let one = Replica::start(&journal, "one", &["--quota-backend-bytes=20000"]).await;
    let two = Replica::start(&journal, "two", &["--quota-backend-bytes=-1"]).await;
    let (dir, config) = one.stop().await;
    for _ in 0..40 {
        two.put("k", &"v".repeat(1000)).await.unwrap();
    }
    two.free_space("k").await;
    let one = Replica::on(&journal, dir, config).await;
    one.put("k", "").await.unwrap();
    assert_eq!(two.alarms().await, 0);
}

#[tokio::test]
async fn an_adapter_clears_only_its_own_nospace_alarm() {
    let journal = MemoryJournal::new("space");
    let small = ["--auto-disarm", "--quota-backend-bytes=20000"];
    let one = Replica::start(&journal, "one", &small).await;
    let two = Replica::start(&journal, "two", &["--auto-disarm"]).await;
    two.put("large", &"v".repeat(30_000)).await.unwrap();
    one.until_puts_are(true).await;
    two.until_puts_are(true).await;
    // Each adapter checks its space once a second. Keep trying for longer than that, to see that
    // `two`, which has enough space, does not disarm the alarm of `one`.
    for _ in 0..15 {
        assert_eq!(two.put("probe", "").await.unwrap_err().message(), NO_SPACE);
        #[expect(
            clippy::disallowed_methods,
            reason = "shows that something does not happen"
        )]
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    one.free_space("large").await;
    two.until_puts_are(false).await;
}

#[tokio::test]
async fn a_compaction_and_a_disarm_end_the_quota_alarm() {
    let journal = MemoryJournal::new("space");
    let one = Replica::start(&journal, "one", &["--quota-backend-bytes=20000"]).await;
    let value = "v".repeat(1000);
    let mut refused = None;
    for _ in 0..40 {
        if let Err(status) = one.put("k", &value).await {
            refused = Some(status);
            break;
        }
    }
    assert_eq!(
        refused.expect("the quota must refuse a put").message(),
        NO_SPACE
    );
    let began = Instant::now();
    one.free_space("k").await;
    one.disarm().await;
    // The compacted versions count towards the quota a little longer, because they are kept for
    // reads in progress. Keep writing meanwhile, as API servers do. These puts are refused, but
    // must not raise the alarm again.
    let accepted = async || {
        one.put("k", &value)
            .await
            .inspect_err(|status| assert_eq!(status.message(), NO_SPACE))
    };
    eventually("a put is accepted", accepted).await.unwrap();
    #[expect(
        clippy::disallowed_methods,
        reason = "a slow machine cannot break a lower bound"
    )]
    let took = began.elapsed();
    assert!(
        took >= one.config.forget_after,
        "the compacted versions counted for only {took:?}"
    );
}

/// Leases count towards the quota because, like keys, they take space in memory and in the store.
#[tokio::test]
async fn leases_without_keys_count_towards_the_quota() {
    let one = Replica::start(
        &MemoryJournal::new("space"),
        "one",
        &["--quota-backend-bytes=1000"],
    )
    .await;
    let mut leases = LeaseClient::new(one.channel());
    for _ in 0..20 {
        if let Err(status) = leases
            .lease_grant(LeaseGrantRequest { ttl: 600, id: 0 })
            .await
        {
            assert_eq!(status.message(), NO_SPACE);
            return;
        }
    }
    panic!("the quota refused no lease");
}

#[tokio::test]
async fn a_full_journal_refuses_commands_as_a_whole() {
    let journal = MemoryJournal::new("space");
    let one = Replica::start(&journal, "one", &[]).await;
    one.put("a", "v").await.unwrap();
    journal.next(PlannedOutcome::Rejected(RefusalReason::OutOfSpace));
    let mut writers = Vec::new();
    for number in 0..20 {
        let channel = one.channel();
        let key = format!("k/{number}");
        writers.push(tokio::spawn(async move {
            let put = PutRequest {
                key: bytes(&key),
                ..Default::default()
            };
            (key, KvClient::new(channel).put(put).await)
        }));
    }
    for writer in writers {
        let (key, result) = writer.await.unwrap();
        let request = proto::etcd::RangeRequest {
            key: bytes(&key),
            ..Default::default()
        };
        let count = KvClient::new(one.channel())
            .range(request)
            .await
            .unwrap()
            .into_inner()
            .count;
        match result {
            Ok(_) => assert_eq!(count, 1, "{key}"),
            Err(status) => assert_eq!((status.message(), count), (NO_SPACE, 0), "{key}"),
        }
    }
}

/// The store cannot drop old rows while a snapshot is open. So the adapter must abort the snapshot
/// when disk space is short. Otherwise, a backup over a slow link could fill the disk until all
/// writes are refused.
#[tokio::test]
async fn mt_10_a_slow_snapshot_ends_when_space_is_needed() {
    let journal = MemoryJournal::new("space");
    let one = Replica::start(&journal, "one", &[]).await;
    for key in 0..16 {
        one.put(&key.to_string(), &"v".repeat(1 << 20))
            .await
            .unwrap();
    }
    let snapshot = MaintenanceClient::new(one.channel())
        .snapshot(SnapshotRequest {})
        .await;
    let mut snapshot = snapshot.unwrap().into_inner();
    assert!(snapshot.message().await.unwrap().unwrap().remaining_bytes > 15 << 20);
    one.set_free_bytes(140_000);
    one.until_puts_are(true).await;
    let ended = loop {
        match snapshot.message().await {
            Ok(message) => assert!(
                message.unwrap().remaining_bytes > 0,
                "the snapshot was not aborted"
            ),
            Err(status) => break status,
        }
    };
    assert_eq!(ended.code(), Code::ResourceExhausted, "{ended}");
}
