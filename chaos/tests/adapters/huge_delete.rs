//! One client deletes very many keys with one request: other clients are served meanwhile, nothing
//! is restarted, and all adapters have the same content afterwards.

#![expect(
    clippy::disallowed_methods,
    reason = "the test prints how long the deletion takes"
)]

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use local_cluster::{Adapter, Client, Deployment};
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::request_op::Request;
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{
    DeleteRangeRequest, HashKvRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest,
};
use tokio::time::{Instant, sleep, timeout};

/// Number of puts in one transaction.
const PUTS: u64 = 1000;
/// Timeout of the slow steps. It is long enough for ten million keys on two cores.
const STEP_MAX: Duration = Duration::from_secs(1800);

/// The number of keys to delete; `HUGE_KEYS` overrides it.
fn keys() -> u64 {
    std::env::var("HUGE_KEYS").map_or(100_000, |keys| keys.parse().unwrap())
}

fn everything() -> (Bytes, Bytes) {
    (Bytes::from_static(b"k/"), Bytes::from_static(b"k0"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_huge_delete_stops_no_adapter_and_leaves_all_of_them_equal() {
    let flags = [
        format!("--max-txn-ops={PUTS}"),
        "--quota-backend-bytes=8589934592".to_owned(),
    ];
    let mut deployment = Deployment::standalone(3)
        .flags(flags)
        .start()
        .await
        .unwrap();
    let processes = || deployment.iter().map(Adapter::pids).collect::<Vec<_>>();
    let before = processes();
    let began = Instant::now();
    fill(&deployment.client(0)).await;
    let written = deployment.client(0).put("small", "v").await.unwrap();
    println!("    {} keys written in {:.1?}", keys(), began.elapsed());

    let watching = tokio::spawn(watch_deletions(deployment.client(1), written + 1));
    let read = |serializable| {
        let readers = deployment
            .iter()
            .map(|it| tokio::spawn(slowest_get(it.client(), serializable)));
        readers.collect::<Vec<_>>()
    };
    let serializable = read(true);
    let linearizable = read(false);
    let began = Instant::now();
    let (key, range_end) = everything();
    let request = DeleteRangeRequest {
        key,
        range_end,
        ..Default::default()
    };
    // The request may time out, but the deletion is still applied.
    let answer = deployment
        .client(0)
        .kv
        .delete_range(request)
        .await
        .map(|answer| answer.into_inner().deleted);
    println!(
        "    answered after {:.1?}: {:?}",
        began.elapsed(),
        answer.map_err(|status| status.code())
    );
    let seen = timeout(STEP_MAX, watching)
        .await
        .expect("the watcher gets all deletions")
        .unwrap();
    assert_eq!(seen, keys());
    println!(
        "    a watcher with previous values has all deletions after {:.1?}",
        began.elapsed()
    );
    let revision = deployment.client(0).put("small", "deleted").await.unwrap();
    for (adapter, reader) in deployment.iter().zip(serializable) {
        let (gets, slowest) = reader.await.unwrap();
        println!(
            "    {}: {gets} gets meanwhile, the slowest in {slowest:.1?}",
            adapter.name()
        );
    }
    // As with etcd, linearizable reads wait for all earlier entries of the journal, including the
    // deletion.
    for (adapter, reader) in deployment.iter().zip(linearizable) {
        println!(
            "    {}: the slowest linearizable get took {:.1?}",
            adapter.name(),
            reader.await.unwrap().1
        );
    }
    assert_eq!(processes(), before, "an adapter was restarted");

    let fourth = deployment.add().unwrap();
    fourth.start().unwrap();
    let began = Instant::now();
    fourth.wait_ready_within(STEP_MAX).await.unwrap();
    println!(
        "    an adapter without a store is ready after {:.1?}",
        began.elapsed()
    );
    let mut hashes = Vec::new();
    for adapter in deployment.iter() {
        hashes.push(hash(adapter, revision).await);
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    deployment.stop().await.unwrap();
}

async fn fill(client: &Client) {
    let write = async |first: u64| {
        let put = |n| PutRequest {
            key: format!("k/{n:08}").into(),
            value: "v".into(),
            ..Default::default()
        };
        let puts = (first..first + PUTS).map(|n| RequestOp {
            request: Some(Request::RequestPut(put(n))),
        });
        client
            .kv
            .clone()
            .txn(TxnRequest {
                success: puts.collect(),
                ..Default::default()
            })
            .await
            .unwrap();
    };
    stream::iter((0..keys()).step_by(PUTS as usize))
        .for_each_concurrent(8, write)
        .await;
}

/// Returns the number of deletions once all of them have arrived, each with the previous value.
async fn watch_deletions(client: Client, start_revision: i64) -> u64 {
    let (key, range_end) = everything();
    let create = WatchCreateRequest {
        key,
        range_end,
        start_revision,
        prev_kv: true,
        fragment: true,
        ..Default::default()
    };
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let mut watch = WatchClient::new(client.channel).max_decoding_message_size(usize::MAX);
    let requests = stream::once(async { create }).chain(stream::pending());
    let mut responses = watch.watch(requests).await.unwrap().into_inner();
    let mut seen = 0;
    while seen < keys() {
        let response = responses
            .message()
            .await
            .unwrap()
            .expect("the watch stays open");
        assert!(
            response
                .events
                .iter()
                .all(|event| event.prev_kv.as_ref().is_some_and(|kv| kv.value == "v"))
        );
        seen += response.events.len() as u64;
    }
    seen
}

/// Reads a key until its value is `deleted`. Returns the number of reads, and the duration of the
/// slowest.
async fn slowest_get(mut client: Client, serializable: bool) -> (usize, Duration) {
    let mut gets = 0;
    let mut slowest = Duration::ZERO;
    loop {
        let began = Instant::now();
        let request = RangeRequest {
            key: "small".into(),
            serializable,
            ..Default::default()
        };
        // A linearizable read may time out.
        let Ok(answer) = client.kv.range(request).await else {
            assert!(!serializable, "a serializable get failed");
            slowest = slowest.max(began.elapsed());
            continue;
        };
        (gets, slowest) = (gets + 1, slowest.max(began.elapsed()));
        // The key may still be missing. It was written through the first adapter, and a
        // serializable read from another adapter does not wait for that write.
        if answer
            .into_inner()
            .kvs
            .first()
            .is_some_and(|kv| kv.value == "deleted")
        {
            return (gets, slowest);
        }
        sleep(Duration::from_millis(5)).await;
    }
}

async fn hash(adapter: &Adapter, revision: i64) -> u32 {
    let mut maintenance = MaintenanceClient::new(adapter.client().channel);
    maintenance
        .hash_kv(HashKvRequest { revision })
        .await
        .unwrap()
        .into_inner()
        .hash
}
