//! What journals of their own gain for pods, leases and events, and the leases of 100,000 nodes.
//!
//! Pods and events are split off. The load has no other objects, so the leases have the main store
//! to themselves.

mod gain;
mod leases;

use std::slice;
use std::time::Duration;

use anyhow::{Context, ensure};
use local_cluster::members::Stock;
use local_cluster::{Cluster, Deployment, Server, Setup, eventually};
use proto::{JournalId, NodeId};

use super::super::adapters::scene;
use super::super::{Plan, Table};
use super::churn::{Churn, Running};

const SPLIT_OFF: [&str; 2] = ["pods", "events"];
/// The journals of one set of nodes. Node `n` leads journal `n`.
const JOURNALS: [&str; 3] = ["kubernetes", "kubernetes-pods", "kubernetes-events"];

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let wants_gain = plan.wants(&gain::NAMES);
    let wants_leases = plan.wants(&[leases::NAME]);
    if !wants_gain && !wants_leases {
        return Ok(());
    }
    let stock = Stock::build(&plan.repository, "3.7")?.context("etcd could not be built here")?;
    let churn = Churn::prepare(&plan.repository, &stock).await?;
    let etcd = scene::etcd_setup(plan, &stock);
    if wants_gain {
        let result = gain::measure(plan, &churn, &etcd, table).await;
        table.record_part("the gain of three journals", result);
    }
    if wants_leases {
        let result = leases::measure(plan, &churn, &etcd, table).await;
        table.record_part("the leases of 100,000 nodes", result);
    }
    Ok(())
}

/// Three nodes, and one adapter for each of three journals.
fn three_journals(plan: &Plan) -> Setup {
    scene::adapter_setup(plan, 1).kinds(&SPLIT_OFF)
}

/// The main deployment, and those of the kinds that are split off.
fn parts(deployment: &Deployment) -> Vec<&Deployment> {
    let kinds = SPLIT_OFF.iter().map(|kind| deployment.kind(kind));
    [deployment].into_iter().chain(kinds).collect()
}

/// Does at once what the nodes would do by themselves within two minutes.
async fn spread_leaders(cluster: &Cluster) -> anyhow::Result<()> {
    let admin = cluster.client()?.admin();
    for (number, name) in JOURNALS.into_iter().enumerate() {
        let journal = journal_id(cluster, name).await?;
        let node = NodeId(cluster.status(number).await?.node_id);
        let leads = async || {
            admin.transfer_leader(journal, Some(node)).await?;
            ensure!(cluster.leader_of(journal).await? == number);
            anyhow::Ok(())
        };
        eventually("the journal has its leader", leads).await?;
    }
    Ok(())
}

async fn journal_id(cluster: &Cluster, name: &str) -> anyhow::Result<JournalId> {
    Ok(cluster.client()?.journal(&name.parse()?).await?.id())
}

/// The server that takes a store's requests: its only adapter, or etcd's leader, because etcd's
/// other members only forward writes.
async fn entrance(store: &Deployment) -> anyhow::Result<&Server> {
    if let [adapter] = &store[..] {
        return Ok(adapter);
    }
    let leader = scene::leaders_endpoint(store).await?;
    let is_leader = |member: &&Server| member.endpoint().to_string() == leader;
    store.iter().find(is_leader).context("etcd has no leader")
}

/// Starts a load on the main store, and on the stores of [`SPLIT_OFF`] if they follow it.
async fn start_load(
    churn: &Churn,
    stores: &[&Deployment],
    flags: &str,
    length: Duration,
) -> anyhow::Result<Running> {
    let (main, others) = stores.split_first().context("a load needs a store")?;
    let mut flags = flags.to_owned();
    for (kind, store) in SPLIT_OFF.iter().zip(others) {
        let url = entrance(store).await?.client_url();
        flags.push_str(&format!(" --{kind}-endpoints={url}"));
    }
    churn.load(slice::from_ref(entrance(main).await?), &flags, length)
}
