//! Fences and labels: an API server with a missing or swapped override gets errors, and never an
//! empty list.

use std::sync::Arc;
use std::time::Duration;

use etcd_replica::fence::PAST_FENCE_METADATA;
use etcd_replica::partitions::{COMPACTOR_KEY, TABLE_KEY};
use etcd_state::kind::Kind;
use journal_client::MemoryJournal;
use proto::etcd::kv_client::KvClient;
use proto::etcd::request_op::Request;
use proto::etcd::*;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::simulated::Simulated;
use crate::users::connect;
use crate::world::{World, bytes, from};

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

/// Puts a fence or a label together with these operations, and returns the revision.
async fn set(channel: &Channel, key: &str, mut ops: Vec<Request>) -> i64 {
    ops.push(Request::RequestPut(put(key)));
    let mut kv = KvClient::new(channel.clone());
    let response = kv.txn(txn(key, ops)).await.unwrap().into_inner();
    response.header.unwrap().revision
}

async fn fence(world: &World) -> i64 {
    set(&world.channel, Kind::Pods.fence_key(), Vec::new()).await
}

async fn delete_old_pods(world: &World) -> i64 {
    let delete = Request::RequestDeleteRange(delete(list(PODS)));
    set(&world.channel, Kind::Pods.fence_key(), vec![delete]).await
}

/// The text of an error that etcd's client does not retry.
#[track_caller]
fn refusal<T>(answer: Result<T, Status>) -> String {
    let status = answer.map(drop).unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    status.message().to_owned()
}

#[tokio::test]
async fn a_fence_refuses_every_way_to_read_or_write_its_kind() {
    let mut world = World::with(&["--advertise-client-urls=http://127.0.0.1:2379"]).await;
    let revision = world.put(POD, "").await;
    fence(&world).await;
    delete_old_pods(&world).await;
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
async fn wider_ranges_fail_until_the_old_keys_are_deleted() {
    let mut world = World::new().await;
    world.put(POD, "").await;
    world.put(SECRET, "").await;
    fence(&world).await;
    let all = list("/registry/");
    assert!(refusal(world.range(all.clone()).await).contains("unfinished"));
    assert!(refusal(world.kv.delete_range(delete(all.clone())).await).contains("unfinished"));

    let mut past = tonic::Request::new(list(PODS));
    past.metadata_mut()
        .insert(PAST_FENCE_METADATA, "true".parse().unwrap());
    assert_eq!(world.kv.range(past).await.unwrap().into_inner().count, 1);

    delete_old_pods(&world).await;
    assert_eq!(world.range(all).await.unwrap().count, 1);
}

#[tokio::test]
async fn no_watcher_sees_the_deletions_of_a_split() {
    let mut world = World::new().await;
    let before = world.put(POD, "").await;
    let mut watching = world.watch().await;
    let pods = watching.create(from(PODS, 0)).await.watch_id;
    let wide = watching.create(from("/registry/", 0)).await.watch_id;
    watching.create(from("/registry/secrets/", 0)).await;
    let fenced = fence(&world).await;
    let deleted = delete_old_pods(&world).await;
    for id in [pods, wide] {
        let ended = watching.next().await;
        assert!(ended.canceled && ended.compact_revision > fenced);
        assert_eq!(ended.watch_id, id);
    }
    world.put(SECRET, "").await;
    assert_eq!(watching.events(1).await[0].0, SECRET);

    let mut resumed = world.watch().await;
    resumed.create(from("/registry/", before)).await;
    let ended = resumed.next().await;
    assert!(ended.canceled && ended.events.is_empty());
    assert_eq!(ended.compact_revision, deleted + 1);
    resumed.create(from("/registry/", deleted + 1)).await;
    assert_eq!(resumed.events(1).await[0].0, SECRET);
}

#[tokio::test]
async fn a_fence_or_label_cannot_be_changed_by_accident() {
    for key in [Kind::Pods.fence_key(), Kind::Pods.label_key()] {
        let mut world = World::new().await;
        assert!(refusal(world.kv.put(put(key)).await).contains(key));
        set(&world.channel, key, Vec::new()).await;
        assert!(refusal(world.kv.put(put(key)).await).contains(key));
        for range in [get(key), list("/etcd-adapter/"), list("/")] {
            assert!(refusal(world.kv.delete_range(delete(range)).await).contains(key));
        }
        let grant = LeaseGrantRequest { id: 7, ttl: 600 };
        world.lease.lease_grant(grant).await.unwrap();
        let leased = PutRequest {
            lease: 7,
            ..put(key)
        };
        let leased = txn(key, vec![Request::RequestPut(leased)]);
        assert!(refusal(world.kv.txn(leased).await).contains(key));
        assert_eq!(world.range(get(key)).await.unwrap().count, 1);
    }
}

#[tokio::test]
async fn a_kinds_store_serves_only_what_its_override_sends() {
    let mut world = World::new().await;
    set(&world.channel, Kind::Pods.label_key(), Vec::new()).await;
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
    fence(&world).await;
    assert_eq!(Vec::from_iter(watchers().into_keys()), ["namespaces"]);
}

#[tokio::test(start_paused = true)]
async fn an_adapter_serves_only_the_store_of_its_kind() {
    let journal = MemoryJournal::new("kinds");
    let start = async |name: &str, flags: &[&str]| {
        let started = Simulated::start(&journal, name, Arc::default(), flags);
        timeout(Duration::from_secs(60), started).await.ok()
    };
    assert!(start("early", &["--kind=pods"]).await.is_none());
    let plain = start("plain", &[]).await.unwrap();
    set(&plain.channel, Kind::Pods.label_key(), Vec::new()).await;
    plain.adapter.shutdown().await;
    assert!(start("main", &[]).await.is_none());
    assert!(start("swapped", &["--kind=leases"]).await.is_none());
    let pods = start("pods", &["--kind=pods"]).await.unwrap();
    let in_force = pods.adapter.shared.replica.partitions.in_force().unwrap();
    assert_eq!(&*in_force.of_key(POD.as_bytes()).name, "pods");
}
