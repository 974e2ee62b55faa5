//! Markers and labels: an API server with a missing or swapped override gets errors, and never an
//! empty list.

use std::sync::Arc;
use std::time::Duration;

use etcd_recovery::transfer::ClusterContent;
use etcd_replica::env::AdapterEnv;
use etcd_replica::partitions::{COMPACTOR_KEY, TABLE_KEY};
use etcd_replica::store::Store;
use etcd_server::adapter::Adapter;
use etcd_state::kind::ObjectKind;
use etcd_state::mvcc::{AuthState, ImportedStateMetadata};
use journal_client::MemoryJournal;
use proto::etcd::kv_client::KvClient;
use proto::etcd::request_op::Request;
use proto::etcd::*;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::import::empty_journal;
use crate::simulated::Simulated;
use crate::users::connect;
use crate::world::{World, bytes, config, from};

const PODS: &str = "/registry/pods/";
const POD: &str = "/registry/pods/default/p";
const SECRET: &str = "/registry/secrets/default/s";
const MOVED: &str = "etcdserver: pods have moved to port 2679: set --etcd-servers-overrides";

fn get(key: &str) -> RangeRequest {
    RangeRequest {
        key: bytes(key),
        ..Default::default()
    }
}

fn list(prefix: &str) -> RangeRequest {
    RangeRequest {
        range_end: from(prefix, 0).range_end,
        ..get(prefix)
    }
}

fn put(key: &str) -> PutRequest {
    PutRequest {
        key: bytes(key),
        ..Default::default()
    }
}

fn delete(range: RangeRequest) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: range.key,
        range_end: range.range_end,
        prev_kv: false,
    }
}

/// A Txn whose comparison of this key always holds.
fn txn(compared: &str, success: Vec<Request>) -> TxnRequest {
    let compare = Compare {
        result: compare::CompareResult::Greater.into(),
        target: compare::CompareTarget::Mod.into(),
        key: bytes(compared),
        target_union: Some(compare::TargetUnion::ModRevision(-1)),
        ..Default::default()
    };
    let op = |request| RequestOp {
        request: Some(request),
    };
    TxnRequest {
        compare: vec![compare],
        success: success.into_iter().map(op).collect(),
        failure: Vec::new(),
    }
}

/// The main journal and that of the pods, after the split of an empty store.
async fn split() -> [MemoryJournal; 2] {
    let imported = ImportedStateMetadata {
        revision: 1,
        compact_revision: 1,
        leases: Vec::new(),
        alarms: Vec::new(),
        auth: AuthState::default(),
    };
    let store = Store::memory(Arc::default());
    let empty = ClusterContent::of_rows(imported, || Ok(Vec::new()), store, &mut |_, _| ()).await;
    let (main, mut kinds) = empty.unwrap().split(&[ObjectKind::Pods].into()).unwrap();
    let pods = kinds.remove(&ObjectKind::Pods).unwrap();
    let journals = [empty_journal().await, empty_journal().await];
    for (mut content, journal) in [main, pods].into_iter().zip(&journals) {
        content.write(journal, &mut |_, _| ()).await.unwrap();
    }
    journals
}

async fn serve(journal: MemoryJournal) -> World {
    let flags = ["--advertise-client-urls=http://127.0.0.1:2379"];
    let config = config(&flags, "http://127.0.0.1:0");
    let started = Adapter::start_in(config, AdapterEnv::default(), Some(Arc::new(journal)), None);
    World::connect(started.await.unwrap()).await
}

/// The text of an error that etcd's client does not retry.
#[track_caller]
fn refusal<T>(answer: Result<T, Status>) -> String {
    let status = answer.map(drop).unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    status.message().to_owned()
}

#[tokio::test]
async fn a_marker_refuses_every_way_to_read_or_write_its_kind() {
    let [main, _] = split().await;
    let mut world = serve(main).await;
    let revision = world.put(SECRET, "").await;
    let serializable = RangeRequest {
        serializable: true,
        ..list(PODS)
    };
    let earlier = RangeRequest {
        revision,
        ..list(PODS)
    };
    for range in [get(POD), list(PODS), serializable, earlier] {
        assert_eq!(refusal(world.range(range.clone()).await), MOVED);
        assert_eq!(refusal(world.kv.range_stream(range.clone()).await), MOVED);
        let read = txn(SECRET, vec![Request::RequestRange(range)]);
        assert_eq!(refusal(world.kv.txn(read).await), MOVED);
    }
    assert_eq!(refusal(world.kv.txn(txn(POD, vec![])).await), MOVED);
    assert_eq!(refusal(world.kv.put(put(POD)).await), MOVED);
    assert_eq!(
        refusal(world.kv.delete_range(delete(get(POD))).await),
        MOVED
    );
    let create = txn(SECRET, vec![Request::RequestPut(put(POD))]);
    assert_eq!(refusal(world.kv.txn(create).await), MOVED);
    assert_eq!(connect(&world.adapter).put_as_json(POD).await, MOVED);
    let refused = world.watch().await.create(from(PODS, 0)).await;
    assert!(refused.canceled && refused.cancel_reason.ends_with(MOVED));

    world.put("/registry/podtemplates/default/t", "").await;
    world.put("/registry/events/default/e", "").await;
}

#[tokio::test]
async fn no_client_can_change_a_marker_or_label() {
    let keys = [ObjectKind::Pods.marker_key(), ObjectKind::Pods.label_key()];
    for (key, journal) in keys.into_iter().zip(split().await) {
        let mut world = serve(journal).await;
        let other = ObjectKind::Leases.marker_key();
        assert!(refusal(world.kv.put(put(other)).await).contains(other));
        for range in [get(key), list("/etcd-adapter/"), list("/")] {
            assert!(refusal(world.kv.delete_range(delete(range)).await).contains(key));
        }
        for op in [
            Request::RequestPut(put(key)),
            Request::RequestDeleteRange(delete(get(key))),
        ] {
            let nested = Request::RequestTxn(txn(key, vec![op]));
            assert!(refusal(world.kv.txn(txn(key, vec![nested])).await).contains(key));
        }
        assert_eq!(world.range(get(key)).await.unwrap().count, 1);
    }
}

#[tokio::test(start_paused = true)]
#[expect(clippy::disallowed_methods, reason = "the clock is simulated")]
async fn only_lasting_requests_for_a_moved_kind_are_a_trouble() {
    let [main, _] = split().await;
    let main = Simulated::start(&main, "main", Arc::default(), &[]).await;
    let mut kv = KvClient::new(main.channel.clone());
    let has_trouble = || main.adapter.shared.has_misdirected_clients();
    for _ in 0..3 {
        refusal(kv.range(get(POD)).await);
        assert!(!has_trouble());
        sleep(Duration::from_secs(11)).await;
    }
    assert!(has_trouble());
    sleep(Duration::from_secs(20)).await;
    assert!(!has_trouble());
}

#[tokio::test]
async fn a_kinds_store_serves_only_what_its_override_sends() {
    let [_, pods] = split().await;
    let mut world = serve(pods).await;
    for key in [POD, COMPACTOR_KEY] {
        let write = txn(key, vec![Request::RequestPut(put(key))]);
        world.kv.txn(write).await.unwrap();
        assert!(!world.watch().await.create(from(key, 0)).await.canceled);
    }
    for key in [
        "/registry/pods",
        PODS,
        "/registry/health",
        "health",
        TABLE_KEY,
    ] {
        assert_eq!(world.range(get(key)).await.unwrap().count, 0, "{key}");
    }
    for prefix in [PODS, "/registry/"] {
        assert_eq!(world.range(list(prefix)).await.unwrap().count, 1);
    }
    let only = "this adapter has only the keys below /registry/pods/";
    for other in [
        "/registry/leases/",
        "/registry/podtemplates/",
        "/other/pods/",
    ] {
        assert!(refusal(world.range(list(other)).await).contains(only));
        assert!(refusal(world.kv.put(put(&format!("{other}x"))).await).contains(only));
        let refused = world.watch().await.create(from(other, 0)).await;
        assert!(refused.canceled && refused.cancel_reason.contains(only));
    }
}

#[tokio::test]
async fn the_summary_names_the_clients_that_watch_a_kind() {
    let world = World::new().await;
    let mut watching = world.watch().await;
    for prefix in [
        PODS,
        "/registry/namespaces/",
        "/registry/",
        "/registry/pods/a/",
    ] {
        watching.create(from(prefix, 0)).await;
    }
    let watchers = || world.adapter.shared.replica.summary().unwrap().watchers;
    assert_eq!(
        Vec::from_iter(watchers().into_keys()),
        ["namespaces", "pods"]
    );
    assert_eq!(watchers()["pods"], ["127.0.0.1"]);
}

#[tokio::test(start_paused = true)]
async fn an_adapter_serves_only_the_store_of_its_kind() {
    let [main, journal] = split().await;
    let start = async |name: &str, flags: &[&str]| {
        let started = Simulated::start(&journal, name, Arc::default(), flags);
        timeout(Duration::from_secs(60), started).await.ok()
    };
    let unlabelled = Simulated::start(&main, "early", Arc::default(), &["--kind=pods"]);
    assert!(timeout(Duration::from_secs(60), unlabelled).await.is_err());
    assert!(start("main", &[]).await.is_none());
    assert!(start("swapped", &["--kind=leases"]).await.is_none());
    let pods = start("pods", &["--kind=pods"]).await.unwrap();
    let in_force = pods.adapter.shared.replica.partitions.in_force().unwrap();
    assert_eq!(&*in_force.of_key(POD.as_bytes()).name, "pods");
}
