//! `etcd-adapter usage` on the objects of a real API server. `quotas.rs` calls it, which saves
//! starting another one.

use std::time::Duration;

use local_cluster::{PATIENCE, eventually, get, let_pass, run};
use serde_json::{Value, json};

use crate::api::Api;
use crate::support::Stack;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// The cluster must have widgets of the group `example.com`, and nothing may compact.
pub async fn usage_names_the_culprit(stack: &Stack, api: &Api) {
    api.create("/api/v1/nodes", json!({ "metadata": { "name": "worker" } }))
        .await
        .unwrap();
    let map = json!({ "metadata": { "name": "hot" }, "data": { "installed": "yes" } });
    api.create(&format!("{MAPS}?fieldManager=installer"), map)
        .await
        .unwrap();
    let_pass(
        Duration::from_secs(1),
        "Kubernetes records the times of field managers in whole seconds",
    )
    .await;
    for number in 0..40 {
        let patch = json!({ "data": { "text": format!("{number:04}").repeat(250) } });
        api.patch(&format!("{MAPS}/hot?fieldManager=noisy-operator"), patch)
            .await
            .unwrap();
    }
    // The last writer is not the culprit.
    let_pass(
        Duration::from_secs(1),
        "Kubernetes records the times of field managers in whole seconds",
    )
    .await;
    api.patch(
        &format!("{MAPS}/hot?fieldManager=kubectl-edit"),
        json!({ "data": { "note": "why?" } }),
    )
    .await
    .unwrap();

    let endpoint = stack.deployment[0].endpoint();
    let text = run(&mut stack.deployment.tool(
        "etcd-adapter",
        &["usage", &format!("--endpoints={endpoint}")],
    ))
    .unwrap();
    println!("{text}");
    let rows: Vec<Vec<&str>> = text
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    let row = |name: &str| {
        rows.iter()
            .position(|row| row.last() == Some(&name))
            .unwrap_or_else(|| panic!("no {name}"))
    };
    let hot = &rows[row("KEY") + 1];
    assert_eq!(
        hot[1..],
        [
            "42",
            "42",
            "0.0",
            "noisy-operator",
            "/registry/configmaps/default/hot"
        ]
    );
    assert!(
        hot[0].parse::<u64>().unwrap() > 41 * 1000,
        "the bytes are those of the history"
    );
    assert_eq!(
        rows[row("/registry/example.com/widgets/")][5],
        "widgets.example.com"
    );
    assert_eq!(rows[row("/registry/minions/")][5], "nodes");

    // The API server renews its leases now and then, so two pages may show different moments.
    let page = async |path| {
        serde_json::from_str::<Value>(&get(endpoint, path, PATIENCE).await.unwrap().body).unwrap()
    };
    let bytes = |totals: &Value| totals["bytes"].as_u64().unwrap();
    eventually("`usage` and `partitions` have the same total", async || {
        let usage = page("/adapter/usage?prefix=/registry/").await;
        let capacity = page("/adapter/capacity").await;
        let parts: u64 = usage["parts"]
            .as_array()
            .unwrap()
            .iter()
            .map(|part| bytes(&part["totals"]))
            .sum();
        let partitions: u64 = capacity["partitions"]
            .as_array()
            .unwrap()
            .iter()
            .map(bytes)
            .sum();
        parts + bytes(&usage["rest"]) + usage["outside_bytes"].as_u64().unwrap() == partitions
    })
    .await
    .unwrap();
}
