//! A journal whose disk fills up gets its space back once data is deleted, without an operator.

use local_cluster::Options;
use proto::etcd::{CompactionRequest, DeleteRangeRequest};

use crate::support::{Deployment, metric_value, wait_until};

/// A disk on which about 13 MiB of entries fit, and 4 MiB of a checkpoint beside them.
const NODE_FLAGS: [&str; 7] = [
    "--disk-quota=32MiB",
    "--segment-size=1MiB",
    "--entry-max=256KiB",
    "--space-low=16MiB",
    "--space-urgent=12MiB",
    "--space-reserve=8MiB",
    "--space-floor=4MiB",
];

/// Fills the disk before the journal has a checkpoint, waits until `given_up` attempts have failed, and deletes the
/// data.
async fn fill_and_delete(tail_bytes: u64, given_up: u64) {
    let options = Options { nodes: Some(1), flags: NODE_FLAGS.map(str::to_owned).to_vec(), ..Options::default() };
    let flags = vec![format!("--checkpoint-tail-bytes={tail_bytes}"), "--max-request-bytes=150000".to_owned()];
    let deployment = Deployment::on(options, 1, |_| flags.clone()).await;
    let mut client = deployment.client(0);
    for number in 0.. {
        let mut value = vec![0u8; 100_000];
        rand::fill(&mut value[..]);
        if let Err(status) = client.put(&format!("k{number}"), value).await {
            assert_eq!(status.message(), "etcdserver: mvcc: database space exceeded");
            break;
        }
    }
    wait_until("the first checkpoint is given up", async || {
        metric_value(&deployment.adapters[0], "adapter_checkpoints_given_up_total").await >= given_up
    })
    .await;
    let delete = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    let mut revision = 0;
    wait_until("the delete succeeds", async || {
        let deleted = client.kv.delete_range(delete.clone()).await;
        deleted.map(|deleted| revision = deleted.into_inner().header.unwrap().revision).is_ok()
    })
    .await;
    let compaction = CompactionRequest { revision, physical: false };
    wait_until("the compaction succeeds", async || client.kv.compact(compaction).await.is_ok()).await;

    let name = "kubernetes".parse().unwrap();
    let journal = deployment.cluster.as_ref().unwrap().client().unwrap().journal(&name).await.unwrap();
    wait_until("the journal is trimmed, and takes writes", async || {
        let is_written = client.put("after", vec![7; 100_000]).await.is_ok();
        is_written && journal_client::Journal::describe(&journal).await.unwrap().start.0 > 1
    })
    .await;
    deployment.stop().await;
}

#[tokio::test]
async fn deletes_free_a_disk_that_the_first_checkpoint_overflowed() {
    fill_and_delete(10 << 20, 1).await;
}

#[tokio::test]
async fn deletes_free_a_disk_that_filled_before_a_checkpoint_was_due() {
    fill_and_delete(1 << 30, 0).await;
}
