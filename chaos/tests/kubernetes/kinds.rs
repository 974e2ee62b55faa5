//! Events, leases and pods move to journals of their own, as `docs/standalone/sharding.md`
//! describes it. This test uses released programs, and needs no build of Kubernetes.

use std::cell::RefCell;
use std::time::Duration;

use local_cluster::{eventually, run};
use serde_json::{Value, json};

use crate::api::{Api, NODE_LEASES, PODS, Refusal, Store, pod, prebuilt_plane, version_of};
use crate::support::{Stack, adapters};

const EVENTS: &str = "/api/v1/namespaces/default/events";
const KINDS: [&str; 3] = ["events", "leases", "pods"];
/// The kinds, as `--etcd-servers-overrides` names them.
const RESOURCES: [&str; 3] = ["/events", "coordination.k8s.io/leases", "/pods"];
/// The probes without the first override, which is that of events.
const HEALTH_PAGES: [&str; 2] = [
    "/livez?exclude=etcd-override-0",
    "/readyz?exclude=etcd-override-0&exclude=etcd-override-readiness-0",
];

#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn objects_outlive_a_split_and_wrong_overrides_fail() {
    let stack = Stack::start_under(prebuilt_plane(), adapters(2).kinds(&KINDS)).await;
    let (first, api) = Api::start(&stack, 0, &[]).await;
    let (second, with_long_events) = Api::start(&stack, 1, &["--event-ttl=1h".into()]).await;
    for name in ["a", "b", "c"] {
        api.create(PODS, pod(name)).await.unwrap();
        api.create(NODE_LEASES, lease(name)).await.unwrap();
    }
    let long_event = with_long_events.event("default", 100).await.unwrap();
    let short_event = api.event("default", 100).await.unwrap();
    let pods = api.get(PODS).await.unwrap();
    let leases = api.get(NODE_LEASES).await.unwrap();

    // One API server that still runs is enough for a refusal.
    first.stop(Duration::from_secs(20)).await;
    let refused = run(&mut stack.deployment.split("pods", &["--yes"])).unwrap_err();
    assert!(refused.contains("stop all API servers"), "{refused}");
    second.stop(Duration::from_secs(20)).await;
    stack.deployment.split_all().await.unwrap();

    let flags = [0, 1].map(|adapter| overrides(&stack, adapter, KINDS));
    let ((first, api), (second, other)) = tokio::join!(
        Api::start(&stack, 0, &flags[0]),
        Api::start(&stack, 1, &flags[1])
    );
    let apis = [api, other];
    for api in &apis {
        for (path, before) in [(PODS, &pods), (NODE_LEASES, &leases)] {
            let after = api.get(path).await.unwrap();
            assert_eq!(after["items"], before["items"]);
            assert!(version_of(&after) > version_of(before));
        }
        assert_eq!(api.get(&path_of(&long_event)).await.unwrap(), long_event);
    }

    let new_event = apis[0].event("default", 100).await.unwrap();
    watches_miss_nothing_through_two_compactions(&stack, &apis, &leases["items"][0]).await;
    for event in [&short_event, &new_event] {
        let path = path_of(event);
        eventually("the event expires", async || apis[1].is_gone(&path).await)
            .await
            .unwrap();
    }
    // The second API group of events follows the same override.
    let path = path_of(&long_event).replace("/api/", "/apis/events.k8s.io/");
    apis[1].get(&path).await.unwrap();

    let swapped = overrides(&stack, 0, ["events", "pods", "leases"]);
    tokio::join!(
        fails_loudly(&stack, 2, &[], "have moved to port"),
        fails_loudly(&stack, 3, &swapped, "has only the keys below")
    );
    for (kind, path, prefix) in [
        ("pods", PODS, "/registry/pods/"),
        ("leases", NODE_LEASES, "/registry/leases/kube-node-lease/"),
    ] {
        let list = apis[1].get(path).await.unwrap();
        let items = list["items"].as_array().unwrap().iter();
        let listed: Vec<_> = items
            .map(|item| (name_of(item).to_owned(), version_of(item)))
            .collect();
        assert_eq!(listed.len(), 3);
        let store = Store::of(&stack.deployment.kind(kind)[0]);
        assert_eq!(store.versions(prefix).await, listed);
    }

    events_crash_alone(&stack, &apis[0]).await;
    stack.stop(vec![first, second]).await;
}

fn lease(name: &str) -> Value {
    json!({ "metadata": { "name": name }, "spec": { "holderIdentity": name } })
}

fn name_of(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap()
}

fn path_of(event: &Value) -> String {
    format!("{EVENTS}/{}", name_of(event))
}

/// The flag that sends each of the [`RESOURCES`] to this adapter of the kind at the same index.
fn overrides(stack: &Stack, adapter: usize, kinds: [&str; 3]) -> Vec<String> {
    let urls = kinds.map(|kind| stack.deployment.kind(kind)[adapter].client_url());
    let pairs = RESOURCES.iter().zip(urls);
    let all: Vec<_> = pairs
        .map(|(resource, url)| format!("{resource}#{url}"))
        .collect();
    vec![format!("--etcd-servers-overrides={}", all.join(","))]
}

/// Writes all kinds through both API servers in turn, until the API servers have compacted each
/// kind's store twice. The holder of `lease` renews it with the version from before the split.
async fn watches_miss_nothing_through_two_compactions(
    stack: &Stack,
    apis: &[Api; 2],
    lease: &Value,
) {
    let mut lease = lease.clone();
    // The versions of the lease and of the pod, as acknowledged and as watched.
    let mut written = [Vec::new(), Vec::new()];
    let watched = RefCell::new([Vec::new(), Vec::new()]);
    let lease_list = apis[1].get(NODE_LEASES).await.unwrap();
    let pod_list = apis[1].get(PODS).await.unwrap();
    let note = |index: usize, event: Value| {
        assert_eq!(event["type"], "MODIFIED", "{event}");
        watched.borrow_mut()[index].push(version_of(&event["object"]));
    };
    let stores = KINDS.map(|kind| Store::of(&stack.deployment.kind(kind)[0]));

    let work = async {
        for _compaction in 0..2 {
            let mut first = None;
            let write_and_look = async || {
                let round = written[0].len();
                let api = &apis[round % 2];
                let mut change =
                    json!({ "metadata": { "labels": { "round": round.to_string() } } });
                let pod = api
                    .patch(&format!("{PODS}/a"), change.clone())
                    .await
                    .unwrap();
                change["metadata"]["resourceVersion"] = version_of(&lease).to_string().into();
                lease = api
                    .patch(&format!("{NODE_LEASES}/a"), change)
                    .await
                    .unwrap();
                assert_eq!(lease["spec"]["holderIdentity"], "a");
                let event = api.event("default", 100).await.unwrap();
                written[0].push(version_of(&lease));
                written[1].push(version_of(&pod));

                let versions = *first.get_or_insert([&event, &lease, &pod].map(version_of));
                let mut are_compacted = true;
                for (store, version) in stores.iter().zip(versions) {
                    are_compacted &= store.is_compacted(version).await;
                }
                are_compacted
            };
            eventually("all kinds are compacted", write_and_look)
                .await
                .unwrap();
        }
        eventually("the watches have each write once", async || {
            *watched.borrow() == written
        })
        .await
        .unwrap();
    };
    let leases = apis[1].watch(NODE_LEASES, version_of(&lease_list), |event| note(0, event));
    let pods = apis[1].watch(PODS, version_of(&pod_list), |event| note(1, event));
    tokio::select! {
        () = work => {}
        () = leases => panic!("the watch of leases has ended"),
        () = pods => panic!("the watch of pods has ended"),
    }
}

/// An API server with these wrong flags gives no list of pods or leases, and creates none.
async fn fails_loudly(stack: &Stack, number: usize, flags: &[String], says: &str) {
    let (server, api) = Api::spawn(stack, number, &stack.storage(0), flags);
    // A server that is still starting refuses for other reasons, which prove nothing.
    let has_the_reason = |outcome: Result<Value, Refusal>| {
        assert!(server.end().is_none(), "{}", server.log_end());
        let refusal = outcome.expect_err("a wrong store has answered");
        if refusal.1.contains(says) {
            Ok(())
        } else {
            Err(refusal)
        }
    };
    for (path, object) in [(PODS, pod("wrong")), (NODE_LEASES, lease("wrong"))] {
        // These requests reach the store although the watch cache is not ready.
        for read in [format!("{path}?limit=1"), format!("{path}/a")] {
            eventually(&read, async || has_the_reason(api.get(&read).await))
                .await
                .unwrap();
        }
        let create = async || has_the_reason(api.create(path, object.clone()).await);
        eventually("a creation is refused", create).await.unwrap();
        // A kubelet lists from the watch cache.
        for query in ["", "?resourceVersion=0"] {
            api.get(&format!("{path}{query}")).await.unwrap_err();
        }
    }
}

async fn events_crash_alone(stack: &Stack, api: &Api) {
    let events = stack.deployment.kind("events");
    for adapter in events.iter() {
        adapter.kill9();
    }
    eventually("the API server notices the crash", async || {
        api.get("/livez").await.is_err()
    })
    .await
    .unwrap();
    for page in HEALTH_PAGES {
        api.get(page).await.unwrap();
    }
    api.create(PODS, pod("without-events")).await.unwrap();
    let created = api.create(NODE_LEASES, lease("without-events")).await;
    created.unwrap();

    for adapter in events.iter() {
        adapter.start().unwrap();
    }
    eventually("events return", async || api.event("default", 100).await)
        .await
        .unwrap();
}
