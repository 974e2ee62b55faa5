//! A journal whose disk fills up gets its space back once data is deleted, without an operator. And
//! the store needs little extra space to delete data.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use etcd_replica::partitions::TABLE_KEY;
use etcd_replica::store::{
    IndexedRows, RocksOptions, Store, StoreBatch, StoreJournalPosition, SweepDepth, row_bytes,
};
use etcd_state::mvcc::{MvccState, Revision, Row, VersionId};
use local_cluster::{Client, Deployment, Options, eventually, let_pass};
use proto::etcd::{CompactionRequest, DeleteRangeRequest};

use crate::support::{metric_value, noise};

/// A disk on which about 13 MiB of entries fit, and 4 MiB of a checkpoint beside them.
const NODE_FLAGS: [&str; 4] = [
    "--disk-quota=31MiB",
    "--segment-size=1MiB",
    "--entry-max=256KiB",
    "--space-low=16MiB",
];

/// Fills the disk before the journal has a checkpoint, waits until `given_up` attempts have failed,
/// and deletes the data.
async fn fill_and_delete(tail_bytes: u64, given_up: u64) {
    let options = Options {
        nodes: Some(1),
        flags: NODE_FLAGS.map(str::to_owned).to_vec(),
        ..Options::default()
    };
    let flags = [
        format!("--checkpoint-tail-bytes={tail_bytes}"),
        "--max-request-bytes=150000".to_owned(),
    ];
    let deployment = Deployment::standalone(1)
        .nodes(options)
        .flags(flags)
        .start()
        .await
        .unwrap();
    let mut client = deployment.client(0);
    for number in 0.. {
        if let Err(status) = client.put(&format!("k{number}"), noise(100_000)).await {
            assert_eq!(
                status.message(),
                "etcdserver: mvcc: database space exceeded"
            );
            break;
        }
    }
    eventually("the first checkpoint is given up", async || {
        metric_value(&deployment[0], "adapter_checkpoints_given_up_total").await >= given_up
    })
    .await
    .unwrap();
    let delete = DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: false,
    };
    let mut revision = 0;
    eventually("the delete succeeds", async || {
        let deleted = client.kv.delete_range(delete.clone()).await;
        deleted
            .map(|deleted| revision = deleted.into_inner().header.unwrap().revision)
            .is_ok()
    })
    .await
    .unwrap();
    let compaction = CompactionRequest {
        revision,
        physical: false,
    };
    eventually("the compaction succeeds", async || {
        client.kv.compact(compaction).await.is_ok()
    })
    .await
    .unwrap();

    let name = "kubernetes".parse().unwrap();
    let journal = deployment
        .cluster()
        .client()
        .unwrap()
        .journal(&name)
        .await
        .unwrap();
    eventually("the journal is trimmed, and takes writes", async || {
        let is_written = client.put("after", noise(100_000)).await.is_ok();
        is_written
            && journal_client::ReadJournal::describe(&journal)
                .await
                .unwrap()
                .start
                .0
                > 1
    })
    .await
    .unwrap();
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn deletes_free_a_disk_that_the_first_checkpoint_overflowed() {
    fill_and_delete(10 << 20, 1).await;
}

#[tokio::test]
async fn deletes_free_a_disk_that_filled_before_a_checkpoint_was_due() {
    fill_and_delete(1 << 30, 0).await;
}

const REVISIONS: Revision = 32_000;

/// Essential commands are not urgent for the journal. If they were, renewals would use up the space
/// that is kept for the checkpoint, and the journal could never be trimmed.
#[tokio::test]
async fn a_disk_that_node_leases_fill_is_trimmed_under_their_load() {
    let options = Options {
        nodes: Some(1),
        flags: NODE_FLAGS.map(str::to_owned).to_vec(),
        ..Options::default()
    };
    // Only the full disk makes a checkpoint due.
    let flags = [
        "--checkpoint-tail-bytes=1073741824".to_owned(),
        "--max-request-bytes=150000".to_owned(),
    ];
    let deployment = Deployment::standalone(1)
        .nodes(options)
        .flags(flags)
        .start()
        .await
        .unwrap();
    let mut client = deployment.client(0);
    let table = "leases default essential /registry/leases/kube-node-lease/";
    client.put(TABLE_KEY, table).await.unwrap();
    let is_in_force = async || {
        deployment[0]
            .page("/metrics")
            .await
            .unwrap()
            .body
            .contains("partition=\"leases\"")
    };
    eventually("the table is in force", is_in_force)
        .await
        .unwrap();

    let refused = AtomicUsize::new(0);
    let renewed = AtomicUsize::new(0);
    let renew = async |node: usize, mut client: Client| {
        // Each node has its own value, because the renewals of several nodes share an entry.
        let value = noise(20_000);
        loop {
            match client
                .put(
                    &format!("/registry/leases/kube-node-lease/{node}"),
                    value.clone(),
                )
                .await
            {
                Ok(_) => _ = renewed.fetch_add(1, Ordering::Relaxed),
                Err(status) => {
                    assert_eq!(
                        status.message(),
                        "etcdserver: mvcc: database space exceeded"
                    );
                    refused.fetch_add(1, Ordering::Relaxed);
                    let_pass(Duration::from_millis(5), "the pace of the load").await;
                }
            }
        }
    };
    let check = async {
        eventually("the disk is full", async || {
            refused.load(Ordering::Relaxed) > 0
        })
        .await
        .unwrap();
        eventually("the compaction succeeds", async || {
            let Ok(Some((_, revision))) = client.get("/registry/leases/kube-node-lease/0").await
            else {
                return false;
            };
            client
                .kv
                .compact(CompactionRequest {
                    revision,
                    physical: false,
                })
                .await
                .is_ok()
        })
        .await
        .unwrap();
        let journal = deployment.cluster().journal("kubernetes").await.unwrap();
        let start = async || {
            journal_client::ReadJournal::describe(&journal)
                .await
                .unwrap()
                .start
                .0
        };
        eventually("the journal is trimmed", async || start().await > 1)
            .await
            .unwrap();
        let before = renewed.load(Ordering::Relaxed);
        eventually("renewals succeed again", async || {
            renewed.load(Ordering::Relaxed) > before
        })
        .await
        .unwrap();
    };
    tokio::select! {
        _ = futures::future::join_all((0..8).map(|node| renew(node, deployment.client(0)))) => {}
        () = check => {}
    }
    deployment.stop().await.unwrap();
}

/// An index that has forgotten every fourth revision.
struct ThreeOfFour;

impl IndexedRows for ThreeOfFour {
    fn each(&self, visitor: &mut dyn FnMut(VersionId, u64)) {
        let known = (1..=REVISIONS).filter(|revision| revision % 4 > 0);
        known.for_each(|revision| visitor(VersionId::start_of(revision), row_bytes(1, 20 << 10)));
    }
}

fn mebibytes_in(dir: &Path) -> u64 {
    let sizes = std::fs::read_dir(dir)
        .unwrap()
        .filter_map(|file| Some(file.ok()?.metadata().ok()?.len()));
    sizes.sum::<u64>() >> 20
}

/// A store of 625 MiB, with objects of 20 KiB. The reserve of its file system is four files of 64
/// MiB.
#[test]
fn a_sweep_needs_no_more_extra_space_than_the_reserve() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::rocks(dir.path(), &RocksOptions::default()).unwrap();
    store.attach(Arc::new(ThreeOfFour));
    let origin = StoreJournalPosition {
        journal: 1,
        entry: proto::Position(1),
        checksum: 0,
        dispute: None,
    };
    // All rows can have the same value, because each is larger than a block, and blocks are
    // compressed separately.
    let state = MvccState::new(1);
    let value = bytes::Bytes::from(noise(20 << 10));
    for main in 1..=REVISIONS {
        let at = VersionId::start_of(main);
        let key = "k".as_bytes().into();
        let mut batch = StoreBatch::default();
        batch.add(
            vec![Row {
                at,
                key,
                value: value.clone(),
                create: 1,
                version: main,
                lease: 0,
            }],
            &Default::default(),
        );
        store.write(&batch.seal(&state, origin)).unwrap();
    }
    store.flush().unwrap();
    let before = mebibytes_in(dir.path());
    let mut peak = before;
    std::thread::scope(|scope| {
        let sweep = scope.spawn(|| while store.sweep(REVISIONS, SweepDepth::Full).unwrap() {});
        while !sweep.is_finished() {
            peak = peak.max(mebibytes_in(dir.path()));
            #[expect(
                clippy::disallowed_methods,
                reason = "the interval between two samples"
            )]
            std::thread::sleep(Duration::from_millis(2));
        }
    });
    let after = mebibytes_in(dir.path());
    println!("    {before} MiB before the sweep, {peak} MiB at its peak, {after} MiB after it");
    assert!(
        before > 600 && after < 500 && peak <= 630 + 256,
        "{before}, {peak}, {after} MiB"
    );
}
