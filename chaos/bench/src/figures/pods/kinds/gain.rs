//! The mixed writes that three journals take, relative to one.
//!
//! Two cores cannot show what six processes would do on machines of their own. So each process
//! gets the same small CPU quota, whatever it serves. A quota distorts latencies, and hurts etcd's
//! many threads, so each engine is compared only with itself.

use std::time::Duration;

use anyhow::ensure;
use local_cluster::members::Program;
use local_cluster::{CpuQuota, Deployment, Setup};

use super::super::churn::{Churn, LoadReport};
use super::super::cloud::Cloud;
use super::super::describe;
use super::{parts, spread_leaders, start_load, three_journals};
use crate::figures::adapters::scene;
use crate::figures::{Comparison, Figure, Plan, Table, median, print_step, range};

const SHARED: &str = "kinds_gain_shared";
pub const NAMES: [&str; 1] = [SHARED];

/// Nine members of etcd with this quota leave over half a core of two to the load.
const MILLICORES: u32 = 120;
/// The writes in flight for each store, so that every layout has batches of the same size.
const CLIENTS: usize = 256;
/// In these proportions, the three kinds cost their adapters about the same processor time.
const MIX: &str = "--mix=1:4:4 --pod-kb=10 --watch --compact-every=5s";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layout {
    OneJournal,
    SharedNodes,
}

/// What all runs need.
struct Bench<'a> {
    plan: &'a Plan,
    churn: &'a Churn,
    cloud: Cloud,
}

pub async fn measure(
    plan: &Plan,
    churn: &Churn,
    etcd: &Setup,
    table: &mut Table,
) -> anyhow::Result<()> {
    let cloud = Cloud::new(plan)?;
    let bench = Bench { plan, churn, cloud };
    let mut shared = Vec::new();
    for _ in 0..plan.pairs {
        let one = bench.ours(Layout::OneJournal).await?;
        shared.push(bench.ours(Layout::SharedNodes).await? / one);
    }
    let etcd_gain = bench.etcd(etcd, 3).await? / bench.etcd(etcd, 1).await?;

    table.push(Figure {
        name: SHARED.into(),
        case: "".into(),
        what: format!(
            "{MILLICORES} millicores for each process, cloud disks, pods of 10 KB, leases and events as 1:4:4: \
             writes a second of three journals on the same three nodes, relative to one journal"
        )
        .into(),
        unit: "x",
        comparison: Comparison::AtLeast,
        target: 2.5,
        note: format!(
            "{}; three etcd clusters take {etcd_gain:.2} times the writes of one",
            range(&shared, 2)
        ),
        value: Some(median(shared)),
    });
    Ok(())
}

impl Bench<'_> {
    /// Returns the writes a second.
    async fn ours(&self, layout: Layout) -> anyhow::Result<f64> {
        print_step(format!("mixed writes: {layout:?}"));
        let setup = match layout {
            Layout::OneJournal => scene::adapter_setup(self.plan, 1),
            Layout::SharedNodes => three_journals(self.plan),
        };
        let deployment = setup.prepare().await?;
        let stores = match layout {
            Layout::OneJournal => vec![&deployment],
            Layout::SharedNodes => parts(&deployment),
        };
        self.cloud.attach(&stores)?;
        deployment.start().await?;
        deployment.split_all().await?;
        if layout == Layout::SharedNodes {
            spread_leaders(deployment.cluster()).await?;
        }
        let report = self.load(&stores).await?;
        ensure!(
            report.problems.is_empty(),
            "the load had problems: {:?}",
            report.problems
        );
        Ok(rate(&report))
    }

    /// Returns the writes a second.
    async fn etcd(&self, setup: &Setup, count: usize) -> anyhow::Result<f64> {
        print_step(format!("mixed writes: {count} of etcd's clusters"));
        let mut clusters = Vec::new();
        for _ in 0..count {
            let members = setup.clone().prepare().await?;
            for member in members.iter() {
                member.install(Program::Stock)?;
            }
            self.cloud.attach(&[&members])?;
            members.start().await?;
            clusters.push(members);
        }
        let stores: Vec<&Deployment> = clusters.iter().collect();
        Ok(rate(&self.load(&stores).await?))
    }

    async fn load(&self, stores: &[&Deployment]) -> anyhow::Result<LoadReport> {
        let _disks = self.cloud.limit(stores)?;
        let _quotas = quotas(stores)?;
        let flags = format!("--mixed-clients={} {MIX}", CLIENTS * stores.len());
        let length = Duration::from_secs(self.plan.adapter_duration_s);
        let mut load = start_load(self.churn, stores, &flags, length).await?;
        load.wait_for("begin").await?;
        load.wait_for("end").await?;
        let report: LoadReport = load.report().await?;
        let mut results = vec![format!("{:.0} writes a second", rate(&report))];
        results.extend(describe(&report.problems));
        eprintln!("    {}", results.join("; "));
        Ok(report)
    }
}

/// Gives each node, each member, and each adapter with its supervisor a quota of its own.
fn quotas(stores: &[&Deployment]) -> anyhow::Result<Vec<CpuQuota>> {
    let mut quotas = Vec::new();
    for store in stores {
        for server in store.iter() {
            let quota = CpuQuota::new(MILLICORES)?;
            quota.apply_to(server)?;
            quotas.push(quota);
        }
        for node in store.nodes() {
            let quota = CpuQuota::new(MILLICORES)?;
            quota.apply_to_node(node)?;
            quotas.push(quota);
        }
    }
    Ok(quotas)
}

fn rate(report: &LoadReport) -> f64 {
    report.writes as f64 / report.seconds
}
