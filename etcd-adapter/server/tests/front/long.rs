//! Commands that take long must block neither the process nor other clients.

use std::sync::Arc;
use std::time::Duration;

use etcd_replica::env::{AdapterEnv, InMemoryDirectory};
use etcd_server::adapter::Adapter;
use etcd_server::api::status::TOO_MANY_KEYS;
use journal_client::MemoryJournal;
use local_cluster::PATIENCE;
use proto::etcd::kv_client::KvClient;
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::request_op::Request;
use proto::etcd::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
};
use tonic::transport::{Channel, Endpoint};

use crate::faulty_journal::FaultyJournal;
use crate::world::{World, bytes, calm, from};

/// Number of keys that a long command changes or a long read finds. Large enough that the adapter
/// splits the work into many steps. `LONG_KEYS` overrides it.
fn keys() -> usize {
    std::env::var("LONG_KEYS").map_or(40_000, |keys| keys.parse().unwrap())
}

async fn start(data_directory: &Arc<InMemoryDirectory>) -> (Adapter, KvClient<Channel>) {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().display().to_string();
    let listen = "http://127.0.0.1:0";
    let args = [
        "etcd-adapter",
        "--journal-endpoints=127.0.0.1:1",
        "--data-dir",
        &data,
    ];
    let args = args.into_iter().chain([
        "--listen-client-urls",
        listen,
        "--advertise-client-urls",
        listen,
    ]);
    let config = calm(args);
    let env = AdapterEnv {
        data_directory: Some(data_directory.clone()),
        ..AdapterEnv::default()
    };
    let journal = Arc::new(FaultyJournal::wrap(&MemoryJournal::new("long")));
    let adapter = Adapter::start_in(config, env, Some(journal), None)
        .await
        .unwrap();
    let channel = Endpoint::from_shared(format!("http://{}", adapter.addresses[0]))
        .unwrap()
        .connect_lazy();
    (adapter, KvClient::new(channel))
}

/// Regression test: the link to the supervisor, proposals and reads used to run on the thread that
/// applies entries, so a slow entry stalled them all.
#[tokio::test]
async fn an_entry_that_takes_long_stops_no_other_task() {
    let data_directory = Arc::new(InMemoryDirectory::default());
    let (adapter, mut kv) = start(&data_directory).await;
    let held = data_directory.memory();
    let (begun, begins) = std::sync::mpsc::channel();
    let (release, released) = std::sync::mpsc::channel();
    let stalling = std::thread::spawn(move || {
        let _stall = held.stall();
        begun.send(()).unwrap();
        released.recv_timeout(PATIENCE)
    });
    begins.recv().unwrap();
    let put = tokio::spawn(async move {
        kv.put(PutRequest {
            key: bytes("k"),
            ..Default::default()
        })
        .await
    });
    // This task shares its thread with the adapter's tasks. If one of them waits for the store, the
    // release is late.
    for _ in 0..100 {
        #[expect(
            clippy::disallowed_methods,
            reason = "gives the adapter's tasks the time to meet the stall"
        )]
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(!put.is_finished(), "the entry was not stalled");
    let _ = release.send(());
    stalling
        .join()
        .unwrap()
        .expect("this task ran while the entry was stalled");
    put.await.unwrap().unwrap();
    adapter.shutdown().await;
}

/// An adapter with [`keys`] keys. Unless `lease` is 0, the keys are attached to a new lease with
/// that id.
///
/// The adapter serves its connections on the thread of the test. So the number of calls that pass
/// during a long one depends on how often the long call yields, and not on how the machine
/// schedules threads.
async fn filled(lease: i64) -> World {
    let mut world = World::with(&["--serving-threads=0", "--max-txn-ops=1000"]).await;
    if lease != 0 {
        world
            .lease
            .lease_grant(LeaseGrantRequest {
                id: lease,
                ttl: 600,
            })
            .await
            .unwrap();
    }
    for first in (0..keys()).step_by(1000) {
        let put = |n| PutRequest {
            key: bytes(&format!("k/{n:06}")),
            value: bytes("v"),
            lease,
            ..Default::default()
        };
        let ops = (first..first + 1000).map(|n| RequestOp {
            request: Some(Request::RequestPut(put(n))),
        });
        world
            .kv
            .txn(TxnRequest {
                success: ops.collect(),
                ..Default::default()
            })
            .await
            .unwrap();
    }
    world.put("small", "v").await;
    world
}

fn everything() -> (bytes::Bytes, bytes::Bytes) {
    (bytes("k/"), bytes("k0"))
}

/// Reads one key again and again over a separate connection, until `task` has finished. Returns the
/// number of gets.
async fn gets_during<T>(world: &World, task: &tokio::task::JoinHandle<T>) -> usize {
    let endpoint = Endpoint::from_shared(format!("http://{}", world.adapter.addresses[0])).unwrap();
    let mut kv = KvClient::new(endpoint.connect().await.unwrap());
    let mut gets = 0;
    while !task.is_finished() {
        let request = RangeRequest {
            key: bytes("small"),
            serializable: true,
            ..Default::default()
        };
        assert_eq!(kv.range(request).await.unwrap().into_inner().count, 1);
        gets += 1;
    }
    gets
}

#[tokio::test]
async fn a_huge_read_yields_to_other_calls_on_its_thread() {
    let world = filled(0).await;
    let mut kv = world.kv.clone();
    let (key, range_end) = everything();
    let reading = tokio::spawn(async move {
        kv.range(RangeRequest {
            key,
            range_end,
            ..Default::default()
        })
        .await
    });
    let gets = gets_during(&world, &reading).await;
    assert_eq!(
        reading.await.unwrap().unwrap().into_inner().kvs.len(),
        keys()
    );
    assert!(gets >= 5, "only {gets} gets meanwhile");
}

/// The watcher also wants the previous values, and must receive all deletions in one revision.
#[tokio::test]
async fn a_huge_deletion_delays_no_reader_and_is_watched_whole() {
    let world = filled(0).await;
    let mut watching = world.watch().await;
    watching
        .create(WatchCreateRequest {
            prev_kv: true,
            ..from("k/", 0)
        })
        .await;
    let mut kv = world.kv.clone();
    let (key, range_end) = everything();
    let request = DeleteRangeRequest {
        key,
        range_end,
        ..Default::default()
    };
    let deleting = tokio::spawn(async move {
        // The client may time out before it is answered. The watcher must receive the events
        // anyway.
        let _ = kv.delete_range(request).await;
        watching.next().await
    });
    let gets = gets_during(&world, &deleting).await;
    let watched = deleting.await.unwrap();
    assert!(gets >= 5, "{gets} gets meanwhile");
    assert_eq!(watched.events.len(), keys());
    assert!(
        watched
            .events
            .iter()
            .all(|event| event.prev_kv.as_ref().is_some_and(|kv| kv.value == "v"))
    );
}

/// The keys of a lease are deleted in one revision, so no response may list only some of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_is_never_shown_with_only_some_of_its_keys() {
    let mut world = filled(7).await;
    let mut lease = LeaseClient::new(world.channel.clone()).max_decoding_message_size(usize::MAX);
    let revoking =
        tokio::spawn(async move { lease.lease_revoke(LeaseRevokeRequest { id: 7 }).await });
    let mut seen = Vec::new();
    while seen.last() != Some(&(-1, 0)) {
        let request = LeaseTimeToLiveRequest { id: 7, keys: true };
        let left = world
            .lease
            .lease_time_to_live(request)
            .await
            .unwrap()
            .into_inner();
        seen.push((left.ttl.min(1), left.keys.len()));
    }
    revoking.await.unwrap().unwrap();
    assert!(
        seen[..seen.len() - 1]
            .iter()
            .all(|seen| *seen == (1, keys())),
        "{seen:?}"
    );
}

/// 20,000 comparisons over 40,000 keys each would visit eight times as many keys as the budget of a
/// Txn allows. They are spread over nested Txns, because a single Txn would exceed `--max-txn-ops`.
#[tokio::test]
async fn a_txn_that_compares_too_many_keys_is_refused() {
    let mut world = filled(0).await;
    let revision = world.put("small", "v").await;
    let (key, range_end) = everything();
    let compare = vec![
        Compare {
            key,
            range_end,
            ..Default::default()
        };
        500
    ];
    let nested = RequestOp {
        request: Some(Request::RequestTxn(TxnRequest {
            compare,
            ..Default::default()
        })),
    };
    let read_only = TxnRequest {
        success: vec![nested; 40],
        ..Default::default()
    };
    let mut with_put = read_only.clone();
    let put = PutRequest {
        key: bytes("small"),
        value: bytes("changed"),
        ..Default::default()
    };
    with_put.success.push(RequestOp {
        request: Some(Request::RequestPut(put)),
    });
    for (kind, txn) in [("read-only", read_only), ("with a put", with_put)] {
        let refused = world.kv.txn(txn).await.expect_err(kind);
        assert_eq!(
            (refused.code(), refused.message()),
            (TOO_MANY_KEYS.0, TOO_MANY_KEYS.1),
            "{kind}"
        );
        let read = world
            .range(RangeRequest {
                key: bytes("small"),
                ..Default::default()
            })
            .await
            .unwrap();
        assert_eq!(read.header.unwrap().revision, revision, "{kind}");
    }
}
