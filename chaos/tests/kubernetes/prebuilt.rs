//! A released kube-apiserver and kubectl, which need no build.

use local_cluster::kubernetes::{ControlPlane, Intervals, Programs};
use local_cluster::{eventually, repository};

use crate::support::{Stack, adapters};

/// The second API server starts with empty caches, on an adapter that has lost its store. So it can
/// show only what the journal holds.
#[tokio::test]
async fn objects_outlive_the_leader_the_store_and_the_api_server() {
    let Some(programs) = Programs::prebuilt(repository()).unwrap() else {
        return local_cluster::skipped("there is no kube-apiserver");
    };
    let stack = Stack::start_under(ControlPlane::prepare(programs).unwrap(), adapters(1)).await;
    let start = async |number| {
        let server = stack
            .plane
            .api_server(number, &stack.storage(0), &Intervals::default())
            .unwrap();
        let is_ready = async || stack.plane.kubectl(&server, &["get", "--raw=/readyz"]);
        if let Err(error) = eventually("the API server is ready", is_ready).await {
            stack.panic_with_logs(&[&server], error);
        }
        server
    };
    let kubectl = |server: &_, line: &str| {
        stack
            .plane
            .kubectl(server, &line.split(' ').collect::<Vec<_>>())
    };
    // In pages of two objects.
    let list = "get configmaps -n shop --chunk-size=2 --no-headers \
        -o custom-columns=N:.metadata.name,V:.metadata.resourceVersion,D:.data.color";

    let first = start(0).await;
    kubectl(&first, "create namespace shop").unwrap();
    for name in ["a", "b", "c", "d"] {
        kubectl(
            &first,
            &format!("create configmap {name} -n shop --from-literal=color=red"),
        )
        .unwrap();
    }
    let version = kubectl(
        &first,
        "get configmap a -n shop -o jsonpath={.metadata.resourceVersion}",
    )
    .unwrap();

    let journal = stack
        .deployment
        .cluster()
        .journal("kubernetes")
        .await
        .unwrap();
    stack
        .deployment
        .cluster()
        .node(
            stack
                .deployment
                .cluster()
                .leader_of(journal.id())
                .await
                .unwrap(),
        )
        .kill9();
    let patch = format!(
        r#"patch configmap a -n shop -p {{"metadata":{{"resourceVersion":"{version}"}},"data":{{"color":"blue"}}}}"#
    );
    kubectl(&first, &patch).unwrap();
    let conflict = kubectl(&first, &patch.replace("blue", "green")).unwrap_err();
    assert!(
        conflict
            .to_string()
            .contains("the object has been modified"),
        "{conflict}"
    );
    kubectl(&first, "delete configmap b -n shop").unwrap();
    let watch = format!(
        "get --raw=/api/v1/namespaces/shop/configmaps?watch&timeoutSeconds=3&resourceVersion={version}"
    );
    let events = kubectl(&first, &watch).unwrap();
    let kind = |event| serde_json::from_str::<serde_json::Value>(event).unwrap()["type"].take();
    assert_eq!(
        events.lines().map(kind).collect::<Vec<_>>(),
        ["ADDED", "ADDED", "ADDED", "MODIFIED", "DELETED"]
    );
    let listed = kubectl(&first, list).unwrap();
    assert_eq!(
        listed
            .split_whitespace()
            .skip(2)
            .step_by(3)
            .collect::<Vec<_>>(),
        ["blue", "red", "red"]
    );
    drop(first);

    let adapter = &stack.deployment[0];
    adapter.stop().await.unwrap();
    std::fs::remove_dir_all(adapter.data_dir()).unwrap();
    adapter.start().unwrap();
    adapter.wait_ready().await.unwrap();
    let second = start(1).await;
    assert_eq!(kubectl(&second, list).unwrap(), listed);
    stack.stop(vec![second]).await;
}
