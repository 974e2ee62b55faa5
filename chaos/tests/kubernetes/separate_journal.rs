//! Events on a journal of their own, as `docs/operations/separate-journal.md` describes it. This
//! test uses released programs, and needs no build of Kubernetes.

use journal_client::TrimPolicy;
use local_cluster::{Options, eventually};
use serde_json::json;

use crate::api::{Api, NODE_LEASES, PODS, Store, is_full, pod, prebuilt_plane};
use crate::support::{Stack, adapters};

const EVENTS: &str = "/registry/events/";
const HEALTH_PAGES: [&str; 2] = [
    "/livez?exclude=etcd-override-0",
    "/readyz?exclude=etcd-override-0&exclude=etcd-override-readiness-0",
];

#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn events_on_their_own_journal_fill_and_crash_alone() {
    let stack = Stack::start_under(prebuilt_plane(), adapters(1)).await;
    let one_node = Options {
        nodes: Some(1),
        ..Options::default()
    };
    let mut other = adapters(0)
        .nodes(one_node)
        .flags(["--journal=events"])
        .start()
        .await
        .unwrap();
    let second = other.add().unwrap();
    let cluster = other.cluster();
    let admin = cluster.client().unwrap().admin();
    let name = "events".parse().unwrap();
    eventually("the journal is created", async || {
        admin
            .create(&name, TrimPolicy::Checkpointed, 0)
            .await
            .is_ok()
    })
    .await
    .unwrap();
    second.restart().await.unwrap();
    let main = Store::of(&stack.deployment[0]);
    let events = Store::of(&second);
    events.set_table("events 2MiB /registry/events/").await;
    let overrides = format!(
        "--etcd-servers-overrides=/events#http://{}",
        second.endpoint()
    );
    let (server, api) = Api::start(&stack, 0, &[overrides]).await;

    // Both API groups of events use the second journal, and nothing else does.
    let event = api.event("default", 100).await.unwrap();
    let event = event["metadata"]["name"].as_str().unwrap();
    api.get(&format!(
        "/apis/events.k8s.io/v1/namespaces/default/events/{event}"
    ))
    .await
    .unwrap();
    assert!(main.versions(EVENTS).await.is_empty());
    assert_eq!(
        events.versions("/registry/").await,
        events.versions(EVENTS).await
    );
    assert!(
        events
            .versions(EVENTS)
            .await
            .iter()
            .any(|(name, _)| name == event)
    );

    // Events return only if the API server expires and compacts them on the second journal, too.
    eventually("events are refused", async || {
        is_full(api.event("default", 64 << 10).await)
    })
    .await
    .unwrap();
    api.create(PODS, pod("beside-a-full-journal"))
        .await
        .unwrap();
    eventually("events return", async || {
        !is_full(api.event("default", 100).await)
    })
    .await
    .unwrap();
    assert!(!events.has_alarm().await);

    second.kill9();
    cluster.node(0).kill9();
    eventually("the API server notices the crash", async || {
        api.get("/livez").await.is_err()
    })
    .await
    .unwrap();
    for page in HEALTH_PAGES {
        api.get(page).await.unwrap();
    }
    api.create(PODS, pod("beside-a-dead-journal"))
        .await
        .unwrap();
    api.create(NODE_LEASES, json!({ "metadata": { "name": "node" } }))
        .await
        .unwrap();

    cluster.node(0).start().unwrap();
    second.start().unwrap();
    second.wait_ready().await.unwrap();
    eventually("events return after the crash", async || {
        api.event("default", 100).await.is_ok()
    })
    .await
    .unwrap();
    stack.stop(vec![server]).await;
    other.stop().await.unwrap();
}
