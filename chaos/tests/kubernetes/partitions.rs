//! What Kubernetes sees of partitions. These tests use released programs, and need no build of
//! Kubernetes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use etcd_replica::partitions::{OTHER, PartitionTable};
use futures::future::{join_all, select_all};
use local_cluster::{Adapter, PATIENCE, eventually, get, let_pass};
use serde_json::{Value, json};

use crate::api::{
    Api, CRDS, NODE_LEASES, PODS, Store, is_full, pod, prebuilt_plane, version_of, widgets,
};
use crate::support::{Stack, adapters};

const EVENT_BYTES: usize = 16 << 10;

/// Waits until the adapter's metrics name the partition.
async fn until_in_force(adapter: &Adapter, partition: &str) {
    let label = format!("=\"{partition}\"");
    eventually(
        &format!("{} has the partition {partition}", adapter.name()),
        async || {
            get(adapter.metrics_endpoint(), "/metrics", PATIENCE)
                .await
                .is_ok_and(|page| page.body.contains(&label))
        },
    )
    .await
    .unwrap();
}

/// Registers a ready node, and renews its lease twice a second for as long as `is_alive`. No
/// renewal may fail.
async fn kubelet(api: &Api, name: &str, is_alive: &Cell<bool>) {
    let capacity = json!({ "cpu": "4", "memory": "8Gi", "pods": "110" });
    let status =
        json!({ "capacity": capacity, "conditions": [{ "type": "Ready", "status": "True" }] });
    api.create(
        "/api/v1/nodes",
        json!({ "metadata": { "name": name }, "status": status }),
    )
    .await
    .unwrap();
    api.create(NODE_LEASES, json!({ "metadata": { "name": name } }))
        .await
        .unwrap();
    for renewal in (1..).take_while(|_| is_alive.get()) {
        // The node controller uses its own clock, and checks only that this time advances.
        let patch =
            json!({ "spec": { "renewTime": format!("2026-01-01T00:00:00.{renewal:06}Z") } });
        api.patch(&format!("{NODE_LEASES}/{name}"), patch)
            .await
            .unwrap();
        let_pass(Duration::from_millis(500), "the pace of the load").await;
    }
}

/// The node controller ends a node's readiness, and nothing here restores it. So a ready node has
/// always been ready.
async fn is_ready(api: &Api, node: &str) -> bool {
    let node = api.get(&format!("/api/v1/nodes/{node}")).await.unwrap();
    let conditions = node["status"]["conditions"].as_array().unwrap();
    conditions
        .iter()
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// No table is set. One node falls silent during the flood, which shows that the node controller
/// would have noticed.
#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn a_flood_of_events_costs_only_events() {
    let stack = Stack::start_under(
        prebuilt_plane(),
        adapters(1).flags(["--quota-backend-bytes=8388608"]),
    )
    .await;
    let (server, api) = Api::start(&stack, 0, &[]).await;
    let store = Store::of(&stack.deployment[0]);
    let scheduler = stack.plane.scheduler(&server).unwrap();
    let flags = [
        "--controllers=node-lifecycle-controller",
        "--node-monitor-period=1s",
        "--node-monitor-grace-period=20s",
    ];
    let manager = stack
        .plane
        .controller_manager_with(&server, &flags)
        .unwrap();
    let schedule = async |name: &str| {
        api.create(PODS, pod(name)).await.unwrap();
        let path = format!("{PODS}/{name}");
        eventually("the pod is scheduled", async || {
            api.get(&path).await.unwrap()["spec"]["nodeName"].is_string()
        })
        .await
        .unwrap();
    };

    let nodes = ["one", "two", "three"];
    let is_alive = Cell::new(true);
    let is_last_alive = Cell::new(true);
    let is_flooding = Cell::new(true);
    let refused = Cell::new(0);
    let flood = async || {
        while is_flooding.get() {
            if is_full(api.event("default", EVENT_BYTES).await) {
                refused.set(refused.get() + 1);
                let_pass(Duration::from_millis(50), "the pace of the load").await;
            }
        }
    };
    let beside_the_flood = async {
        eventually("events are refused", async || refused.get() > 0)
            .await
            .unwrap();
        is_last_alive.set(false);
        for number in 0..5 {
            schedule(&format!("beside-{number}")).await;
        }
        eventually("the silent node is not ready", async || {
            !is_ready(&api, "last").await
        })
        .await
        .unwrap();
        is_flooding.set(false);
    };
    let scenario = async {
        schedule("before").await;
        tokio::join!(join_all((0..8).map(|_| flood())), beside_the_flood);
        while !is_full(api.event("default", EVENT_BYTES).await) {}
        assert!(!store.has_alarm().await);
        eventually("events return", async || {
            !is_full(api.event("default", 100).await)
        })
        .await
        .unwrap();
        for node in nodes {
            assert!(is_ready(&api, node).await, "{node} is not ready");
        }
        is_alive.set(false);
    };
    let kubelets = join_all(nodes.map(|node| kubelet(&api, node, &is_alive)));
    tokio::join!(kubelets, kubelet(&api, "last", &is_last_alive), scenario);
    stack.stop(vec![server, scheduler, manager]).await;
}

/// Each of these deletions updates the pod before it removes it.
#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn pods_at_their_quota_can_still_be_deleted() {
    let stack = Stack::start_under(prebuilt_plane(), adapters(1)).await;
    let (server, api) = Api::start(&stack, 0, &[]).await;
    let store = Store::of(&stack.deployment[0]);
    store.set_table("workloads 512KiB /registry/pods/").await;
    until_in_force(&stack.deployment[0], "workloads").await;
    for (name, finalizers) in [
        ("forced", json!([])),
        ("graceful", json!([])),
        ("held", json!(["example.com/hold"])),
    ] {
        let mut pod = pod(name);
        (pod["spec"]["nodeName"], pod["metadata"]["finalizers"]) = (json!("node"), finalizers);
        api.create(PODS, pod).await.unwrap();
    }
    let fillers = Cell::new(0);
    let is_refused = async || {
        let mut pod = pod(&format!("filler-{}", fillers.get()));
        pod["metadata"]["annotations"] = json!({ "ballast": "x".repeat(8 << 10) });
        let is_refused = is_full(api.create(PODS, pod).await);
        fillers.set(fillers.get() + usize::from(!is_refused));
        assert!(fillers.get() < 100, "the quota is not enforced");
        is_refused
    };
    let force = async |name: &str| {
        api.delete(&format!("{PODS}/{name}?gracePeriodSeconds=0"))
            .await
            .unwrap()
    };

    while !is_refused().await {}
    force("forced").await;
    assert!(api.is_gone(&format!("{PODS}/forced")).await);

    while !is_refused().await {}
    let path = format!("{PODS}/graceful");
    assert!(api.delete(&path).await.unwrap()["metadata"]["deletionTimestamp"].is_string());
    // A kubelet reports that the containers have ended, and confirms the deletion.
    api.patch(
        &format!("{path}/status"),
        json!({ "status": { "phase": "Succeeded" } }),
    )
    .await
    .unwrap();
    force("graceful").await;
    assert!(api.is_gone(&path).await);

    while !is_refused().await {}
    let path = format!("{PODS}/held");
    force("held").await;
    assert!(!api.is_gone(&path).await);
    api.patch(&path, json!({ "metadata": { "finalizers": null } }))
        .await
        .unwrap();
    assert!(api.is_gone(&path).await);

    while !is_refused().await {}
    api.create(
        "/api/v1/namespaces/default/configmaps",
        json!({ "metadata": { "name": "other" } }),
    )
    .await
    .unwrap();
    for number in 0..5 {
        force(&format!("filler-{number}")).await;
    }
    eventually("pods can be created again", async || !is_refused().await)
        .await
        .unwrap();
    assert!(!store.has_alarm().await);
    stack.stop(vec![server]).await;
}

/// Each move is a new table, in which the two prefixes have changed places. Halfway, one adapter
/// process is killed.
#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn a_hundred_moves_end_no_watch_and_lose_no_change() {
    const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";
    const COLLECTIONS: [&str; 2] = [WIDGETS, "/api/v1/namespaces/noisy/events"];
    const PREFIXES: [&str; 2] = ["/registry/example.com/widgets/", "/registry/events/noisy/"];
    let stack = Stack::start_under(prebuilt_plane(), adapters(2)).await;
    let (first, one) = Api::start(&stack, 0, &[]).await;
    let (second, other) = Api::start(&stack, 1, &[]).await;
    let apis = [&one, &other];
    let store = Store::of(&stack.deployment[1]);
    one.create(CRDS, widgets("example.com")).await.unwrap();
    one.create(
        "/api/v1/namespaces",
        json!({ "metadata": { "name": "noisy" } }),
    )
    .await
    .unwrap();
    for (number, api) in apis.into_iter().enumerate() {
        eventually("widgets are served", async || {
            api.get(&format!("{WIDGETS}?resourceVersion=0"))
                .await
                .is_ok()
        })
        .await
        .unwrap();
        let metadata = json!({ "name": format!("widget-{number}") });
        let widget =
            json!({ "apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata });
        api.create(WIDGETS, widget).await.unwrap();
    }
    let start = version_of(&one.get(WIDGETS).await.unwrap());

    // The versions that were acknowledged in each collection, and those that each of the four
    // watches has delivered.
    let written: [RefCell<BTreeSet<i64>>; 2] = Default::default();
    let seen: [RefCell<BTreeSet<i64>>; 4] = Default::default();
    let watch = async |number: usize| {
        let on_event = |event: Value| {
            assert_ne!(event["type"], "ERROR", "watch {number}: {event}");
            let version = version_of(&event["object"]);
            let mut seen = seen[number].borrow_mut();
            // Events that expire together are deleted in one revision.
            let is_next =
                |last: &i64| *last < version || (*last == version && event["type"] == "DELETED");
            assert!(
                seen.last().is_none_or(is_next),
                "watch {number} went back: {event}"
            );
            seen.insert(version);
        };
        apis[number / 2]
            .watch(COLLECTIONS[number % 2], start, on_event)
            .await;
    };
    let is_moving = Cell::new(true);
    let failed = Cell::new(0);
    let write = async |server: usize| {
        for count in (0..).take_while(|_| is_moving.get()) {
            let widget = apis[server]
                .patch(
                    &format!("{WIDGETS}/widget-{server}"),
                    json!({ "count": count }),
                )
                .await;
            for (written, outcome) in written
                .iter()
                .zip([widget, apis[server].event("noisy", 100).await])
            {
                match outcome {
                    Ok(object) => _ = written.borrow_mut().insert(version_of(&object)),
                    // Only the write that the killed process had under way may fail.
                    Err(refusal) => assert!(server == 0 && failed.replace(1) == 0, "{refusal:?}"),
                }
            }
            let_pass(Duration::from_millis(20), "the pace of the load").await;
        }
    };
    let moves = async {
        for number in 0..100 {
            let here = PREFIXES[number % 2];
            let there = PREFIXES[(number + 1) % 2];
            store
                .set_table(&format!(
                    "move-{number} default {here}\nrest default essential {there}"
                ))
                .await;
            if number == 50 {
                let child = stack.deployment[0]
                    .child("child")
                    .expect("the adapter process is running")
                    .to_string();
                assert!(
                    std::process::Command::new("kill")
                        .args(["-9", &child])
                        .status()
                        .unwrap()
                        .success()
                );
            }
            // Some moves do not wait for the killed adapter, so that they happen during the
            // failover.
            for adapter in &stack.deployment[usize::from((50..70).contains(&number))..] {
                until_in_force(adapter, &format!("move-{number}")).await;
            }
        }
        is_moving.set(false);
    };
    let scenario = async {
        tokio::join!(write(0), write(1), moves);
        for (number, seen) in seen.iter().enumerate() {
            let written = &written[number % 2];
            assert!(written.borrow().len() > 50, "there was hardly any load");
            let what = format!("watch {number} has delivered every write");
            eventually(&what, async || written.borrow().is_subset(&seen.borrow()))
                .await
                .unwrap();
        }
    };
    tokio::select! {
        ((), number, _) = select_all([0, 1, 2, 3].map(|it| Box::pin(watch(it)))) => panic!("watch {number} ended"),
        () = scenario => {}
    }

    // Version 0 reads the watch cache. Events have none.
    let stored = store.versions(PREFIXES[0]).await;
    for api in apis {
        let list = api
            .get(&format!("{WIDGETS}?resourceVersion=0"))
            .await
            .unwrap();
        let entry = |item: &Value| {
            (
                item["metadata"]["name"].as_str().unwrap().to_owned(),
                version_of(item),
            )
        };
        assert_eq!(
            list["items"]
                .as_array()
                .unwrap()
                .iter()
                .map(entry)
                .collect::<Vec<_>>(),
            stored
        );
    }
    stack.stop(vec![first, second]).await;
}

/// The built-in partitions, each with one more prefix for ballast that fills its whole quota. So no
/// compaction reopens any of them.
#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn an_api_server_restarts_while_all_partitions_are_full() {
    const ENDPOINTS: &str = "/api/v1/namespaces/default/endpoints/kubernetes";
    const QUOTA_MIB: usize = 4;
    let stack = Stack::start_under(prebuilt_plane(), adapters(1)).await;
    let (server, api) = Api::start(&stack, 0, &[]).await;
    let store = Store::of(&stack.deployment[0]);
    let has_endpoint = async |api: &Api| {
        api.get(ENDPOINTS)
            .await
            .is_ok_and(|it| it["subsets"][0]["addresses"][0]["ip"] == "192.0.2.1")
    };
    eventually("the API server has its endpoint", async || {
        has_endpoint(&api).await
    })
    .await
    .unwrap();
    let built_in = PartitionTable::built_in().partitions;
    let names: Vec<_> = built_in
        .iter()
        .map(|partition| partition.name.as_str())
        .chain([OTHER])
        .collect();
    let table = |quota_mib: usize| {
        let lines = built_in.iter().map(|partition| {
            let name = &partition.name;
            let prefixes = partition.prefixes.join(" ");
            let essential = if partition.is_essential {
                "essential"
            } else {
                ""
            };
            format!("{name} {quota_mib}MiB {essential} {prefixes} /ballast/{name}/\n")
        });
        lines
            .chain([format!("{OTHER} {quota_mib}MiB")])
            .collect::<String>()
    };
    for name in &names {
        for number in 0..QUOTA_MIB {
            store
                .put(&format!("/ballast/{name}/{number}"), vec![7; 1 << 20])
                .await
                .unwrap();
        }
    }
    store.set_table(&table(QUOTA_MIB)).await;
    let probes = Cell::new(0);
    let is_refused = async |name: &str| {
        let key = format!("/ballast/{name}/probe-{}", probes.replace(probes.get() + 1));
        store
            .put(&key, Vec::new())
            .await
            .is_err_and(|status| status.message().contains("database space exceeded"))
    };
    for name in &names {
        eventually("the partition is full", async || is_refused(name).await)
            .await
            .unwrap();
    }

    // Kill the server, because one that stops cleanly removes its own endpoint.
    drop(server);
    let (server, api) = Api::start(&stack, 0, &[]).await;
    assert!(is_full(api.create(PODS, pod("refused")).await));
    // Compaction takes two intervals, and the API server reconciles its endpoints in each.
    let revision = store.set_table(&table(QUOTA_MIB)).await;
    eventually("the API server has compacted", async || {
        assert!(has_endpoint(&api).await);
        store.is_compacted(revision).await
    })
    .await
    .unwrap();
    for name in &names {
        assert!(is_refused(name).await, "{name} is not full");
    }
    assert!(!store.has_alarm().await);

    store.set_table(&table(2 * QUOTA_MIB)).await;
    eventually("pods can be created", async || {
        !is_full(api.create(PODS, pod("accepted")).await)
    })
    .await
    .unwrap();
    eventually("the API server has its lease", async || {
        !store.versions("/registry/masterleases/").await.is_empty()
    })
    .await
    .unwrap();
    assert!(has_endpoint(&api).await);
    stack.stop(vec![server]).await;
}
