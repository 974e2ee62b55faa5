//! Collects the evidence of a failed run, while its processes still run.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::anyhow;
use local_cluster::{Deployment, Server};

use super::super::super::Plan;
use super::kubernetes::Kubernetes;

/// The number of states that the error shows for each kind of object.
const STATES_MAX: usize = 10;

/// Kinds of objects, and the columns that make up an object's state. The states show which
/// component has stopped: pods are missing, are not scheduled, are not started, or are ready without
/// being counted.
const STATES: [(&str, &str); 4] = [
    (
        "nodes",
        r#"ready={.status.conditions[?(@.type=="Ready")].status} taints={.spec.taints[*].key}"#,
    ),
    (
        "replicasets",
        "wanted={.spec.replicas} created={.status.replicas} ready={.status.readyReplicas}",
    ),
    (
        "pods",
        r#"{.status.phase} scheduled={.status.conditions[?(@.type=="PodScheduled")].status} ready={.status.conditions[?(@.type=="Ready")].status}"#,
    ),
    ("events", "{.involvedObject.kind} {.reason}"),
];

/// Adds the state of the cluster and the ends of the logs to `error`, and keeps the whole logs.
pub async fn explain(
    plan: &Plan,
    kubernetes: &Kubernetes<'_>,
    servers: &Deployment,
    error: &anyhow::Error,
) -> anyhow::Error {
    let mut parts = vec![format!("{error:#}")];
    parts.extend(kubernetes.components().map(|it| it.log_end()));
    for member in servers.iter() {
        let health = page(member, "/readyz?verbose").await.replace('\n', " ");
        parts.push(format!("{}: {health}; {}", member.name(), member.log_end()));
    }
    for (kind, columns) in STATES {
        let output = format!(r#"--output=jsonpath={{range .items[*]}}{columns}{{"\n"}}{{end}}"#);
        let rows = kubernetes.get(&[kind, "--all-namespaces", &output]);
        let states = rows.map_or_else(|error| format!("{error:#}"), |rows| tally(&rows));
        parts.push(format!("{kind}: {states}"));
    }
    parts.push(match keep(plan, kubernetes, servers).await {
        Ok(dir) => format!("the logs and metrics are kept in {}", dir.display()),
        Err(error) => format!("the logs could not be kept: {error:#}"),
    });
    anyhow!(parts.join("\n"))
}

async fn keep(
    plan: &Plan,
    kubernetes: &Kubernetes<'_>,
    servers: &Deployment,
) -> anyhow::Result<PathBuf> {
    let dir = plan.fresh("kwok-failed")?.keep();
    for component in kubernetes.components() {
        let file = dir.join(format!("{}.log", component.name()));
        std::fs::write(file, component.log())?;
    }
    for member in servers.iter() {
        let file = dir.join(member.name());
        let metrics = page(member, "/metrics").await;
        std::fs::write(file.with_extension("log"), member.log_text())?;
        std::fs::write(file.with_extension("metrics"), metrics)?;
    }
    for (name, request) in [
        ("apiserver.metrics", "--raw=/metrics"),
        ("apiserver.stacks", "--raw=/debug/pprof/goroutine?debug=1"),
    ] {
        let text = kubernetes.get(&[request]);
        let text = text.unwrap_or_else(|error| format!("{error:#}"));
        std::fs::write(dir.join(name), text)?;
    }
    Ok(dir)
}

async fn page(member: &Server, path: &str) -> String {
    let page = member.page(path).await;
    page.map_or_else(|error| format!("no {path}: {error}"), |page| page.body)
}

/// Counts equal rows, and lists the most frequent first.
fn tally(rows: &str) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for row in rows.lines() {
        *counts.entry(row).or_default() += 1;
    }
    let mut counts: Vec<_> = counts.into_iter().collect();
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    counts.truncate(STATES_MAX);
    let lines = counts
        .iter()
        .map(|(row, count)| format!("\n    {count} x {row}"));
    lines.collect()
}
