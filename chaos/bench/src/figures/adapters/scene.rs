//! A scene is the deployment that a benchmark runs against: either adapters on three journal nodes,
//! or three etcd members. Each scene is one side of a comparison.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use etcd_load::{LoadPlan, Outcome, Profile};
use journal_client::RemoteJournal;
use local_cluster::members::{Program, Stock};
use local_cluster::{Deployment, Server, Setup};

use super::super::plan::{ADAPTER_WARM_UP, Plan};

/// A quota of 8 GiB on both sides, because a benchmark's load would use up the default in a few
/// minutes.
const QUOTA: &str = "--quota-backend-bytes=8589934592";
/// The default name of the adapters' journal.
const JOURNAL: &str = "kubernetes";

pub fn adapter_setup(plan: &Plan, count: usize) -> Setup {
    Deployment::standalone(count)
        .product_defaults()
        .below(&plan.dir)
        .stores_in_memory()
        .flags([QUOTA])
}

/// Three members, each of which can run our program or stock etcd.
pub fn etcd_setup(plan: &Plan, stock: &Stock) -> Setup {
    members_setup(plan, stock, 3)
}

pub fn members_setup(plan: &Plan, stock: &Stock, count: usize) -> Setup {
    Deployment::drop_in(count)
        .product_defaults()
        .below(&plan.dir)
        .stock(stock.clone())
        .flags([QUOTA, "--log-level=error"])
}

pub async fn adapters(plan: &Plan, count: usize) -> anyhow::Result<Deployment> {
    adapter_setup(plan, count).start().await
}

pub async fn etcd(plan: &Plan, stock: &Stock) -> anyhow::Result<Deployment> {
    etcd_setup(plan, stock).start_as(Program::Stock).await
}

/// The endpoint in the leader's zone. The other members of etcd only forward writes to the leader.
pub async fn leaders_endpoint(scene: &Deployment) -> anyhow::Result<String> {
    if scene.has_nodes() {
        let leader = scene
            .cluster()
            .leader_of(journal(scene).await?.id())
            .await?;
        return scene
            .endpoints()
            .into_iter()
            .nth(leader)
            .context("the leader's zone has no adapter");
    }
    for member in scene.iter() {
        if member
            .page("/metrics")
            .await?
            .body
            .lines()
            .any(|line| line == "etcd_server_is_leader 1")
        {
            return Ok(member.endpoint().to_string());
        }
    }
    bail!("etcd has no leader")
}

/// All processes that take part in serving a request: the journal's leader, its followers and the
/// adapters, or etcd's members.
pub async fn pids(scene: &Deployment) -> anyhow::Result<Vec<u32>> {
    let servers = scene.iter().flat_map(Server::pids);
    if !scene.has_nodes() {
        return Ok(servers.collect());
    }
    let cluster = scene.cluster();
    let leader = cluster.leader_of(journal(scene).await?.id()).await?;
    let nodes = [cluster.node(leader)]
        .into_iter()
        .chain(cluster.others(leader).map(|(_, node)| node));
    Ok(nodes.filter_map(|node| node.pid()).chain(servers).collect())
}

/// Runs a load on a separate thread, because the caller may watch the servers meanwhile.
pub async fn load(scene: &Deployment, name: &str, plan: LoadPlan) -> anyhow::Result<Outcome> {
    let endpoints = if plan.endpoints.is_empty() {
        scene.endpoints()
    } else {
        plan.endpoints
    };
    let plan = LoadPlan {
        endpoints,
        server_pids: pids(scene).await?,
        ..plan
    };
    let outcome = tokio::task::spawn_blocking(move || etcd_load::run(&plan)).await?;
    let outcome = outcome.with_context(|| format!("the load {name}"))?;
    ensure!(
        outcome.failed == 0,
        "{name}: {} failed: {:?}",
        outcome.failed,
        outcome.first_failure
    );
    Ok(outcome)
}

/// Writes `objects` objects of `value_bytes` bytes each.
pub async fn fill(scene: &Deployment, objects: u64, value_bytes: usize) -> anyhow::Result<()> {
    // Every read load begins by writing all the keys that it will read. So a read load of one
    // second does the job.
    load(
        scene,
        "objects",
        closed_loop(Profile::Get, 256, objects, value_bytes, 1),
    )
    .await
    .map(drop)
}

/// The adapters' journal.
pub async fn journal(scene: &Deployment) -> anyhow::Result<RemoteJournal> {
    scene.cluster().journal(JOURNAL).await
}

/// Plans a closed-loop load: each client waits for its answer before it sends the next request.
/// [`load`] fills in the endpoints and processes.
pub fn closed_loop(
    profile: Profile,
    clients: usize,
    keys: u64,
    value_bytes: usize,
    seconds: u64,
) -> LoadPlan {
    LoadPlan {
        endpoints: Vec::new(),
        profile,
        clients,
        connections: clients.min(8),
        rate: None,
        watchers: 100,
        keys,
        value_bytes,
        warm_up: ADAPTER_WARM_UP,
        length: Duration::from_secs(seconds),
        seed: 1,
        server_pids: Vec::new(),
        stop: None,
    }
}
