//! The published tiers: each must pass `chaos tier-check` while the journal's leader is killed.

use std::process::Stdio;

use anyhow::{Context, ensure};
use etcd_replica::partitions::ClusterSizeTier;
use local_cluster::{Deployment, tempdir_in_memory};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use super::super::{Comparison, Figure, Plan, Table, print_step};

/// The check prints this between its compaction and its checkpoint, while its load runs.
const MIDDLE: &str = "Writing a checkpoint";
/// The starts of the check's lines that hold measurements.
const RESULTS: [&str; 5] = ["Filled", "Compacted", "The checkpoint", "Writes", "Peak"];

pub fn name(tier: &ClusterSizeTier) -> String {
    format!("tier_{}", tier.name)
}

pub async fn measure(plan: &Plan, tier: &ClusterSizeTier, table: &mut Table) -> anyhow::Result<()> {
    print_step(format!("chaos tier-check {}", tier.name));
    let memory = tempdir_in_memory().context("not enough memory for the adapter's store")?;
    let deployment = Deployment::standalone(0)
        .product_defaults()
        .below(&plan.dir)
        .start()
        .await?;
    let cluster = deployment.cluster();
    // This also waits until the cluster can create journals.
    cluster.create_adapters_journal().await?;
    let mut check = Command::from(deployment.tool("chaos", &["tier-check", tier.name]))
        .arg(format!("--duration={}s", plan.adapter_duration_s))
        .arg(format!("--data-dir={}", memory.path().display()))
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(check.stdout.take().context("its output is piped")?).lines();
    let mut results = Vec::new();
    let mut is_killed = false;
    while let Some(line) = lines.next_line().await? {
        eprintln!("    {line}");
        if line.starts_with(MIDDLE) {
            let journals = cluster.client()?.admin().list().await?;
            let scratch = journals
                .iter()
                .find(|journal| journal.name == "etcd-adapter-tier-check");
            let leader = cluster
                .leader_of(scratch.context("the check has no journal")?.id)
                .await?;
            cluster.node(leader).kill9();
            is_killed = true;
            print_step("the journal's leader is killed");
        }
        results.extend(
            RESULTS
                .iter()
                .any(|start| line.starts_with(start))
                .then_some(line),
        );
    }
    let status = check.wait().await?;
    ensure!(
        is_killed || !status.success(),
        "the check passed, but no node was killed"
    );
    table.push(Figure {
        name: name(tier).into(),
        case: "".into(),
        what: format!(
            "`tier-check {}`, with the journal's leader killed under load: exit status",
            tier.name
        )
        .into(),
        unit: "",
        comparison: Comparison::AtMost,
        target: 0.0,
        value: Some(f64::from(status.code().unwrap_or(128))),
        note: results.join(" "),
    });
    cluster.stop().await;
    Ok(())
}
