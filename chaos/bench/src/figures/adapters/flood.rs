//! How a flood of events, and a full partition, affect the renewals of node leases.

use std::time::Duration;

use anyhow::{Context, ensure};
use etcd_load::{LoadPlan, Outcome, Profile};
use etcd_replica::partitions::TABLE_KEY;
use local_cluster::Deployment;
use proto::etcd::PutRequest;
use proto::etcd::kv_client::KvClient;

use super::super::{Comparison, Figure, Plan, Table, print_step};
use super::scene::{self, closed_loop};

pub const NAME: &str = "flood_lease_p99";

const RENEWALS_PER_SECOND: u64 = 5000;
/// So few that the warm-up creates all Leases, and only renewals are measured.
const NODES: u64 = 8000;
/// Renewals that may be under way at once. A later one waits, and that counts as its latency.
const RENEWERS: usize = 1000;
/// Each of these clients creates its next event as soon as it has the answer to the last one.
const FLOODERS: usize = 256;
const EVENT_BYTES: usize = 16 << 10;

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let seconds = 2 * plan.adapter_duration_s;
    let scene = scene::adapters(plan, 1).await?;
    let endpoints = scene.endpoints();
    let renewals = LoadPlan {
        endpoints: endpoints.clone(),
        rate: Some(RENEWALS_PER_SECOND),
        ..closed_loop(Profile::Leases, RENEWERS, NODES, 0, seconds)
    };
    let flood = LoadPlan {
        endpoints,
        ..closed_loop(Profile::Events, FLOODERS, 1, EVENT_BYTES, seconds)
    };

    set_events_quota(&scene, "1024GiB").await?;
    print_step(format!(
        "{RENEWALS_PER_SECOND} lease renewals a second, alone"
    ));
    let idle = run(&renewals).await?;

    print_step("the same beside a flood of events");
    let (flooded, accepted) = tokio::try_join!(run(&renewals), run(&flood))?;
    ensure!(
        accepted.failed == 0,
        "{} events failed: {:?}",
        accepted.failed,
        accepted.first_failure
    );

    set_events_quota(&scene, "1MiB").await?;
    print_step("the same while the flood meets a full partition");
    let (full, refused) = tokio::try_join!(run(&renewals), run(&flood))?;
    let is_full = refused.answers == 0
        && refused
            .first_failure
            .as_ref()
            .is_some_and(|why| why.contains("exceeded"));
    ensure!(
        is_full,
        "the partition was not full: {} events passed; {:?}",
        refused.answers,
        refused.first_failure
    );
    scene.stop().await?;

    let p99 = |outcome: &Outcome| outcome.all.p99_us as f64 / 1e3;
    table.push(Figure {
        name: NAME.into(),
        case: "".into(),
        what: format!(
            "p99 of {RENEWALS_PER_SECOND} lease renewals a second beside a flood of 16 KiB events that do not \
             compress; the target is three times the idle p99 plus 10 ms"
        )
        .into(),
        unit: "ms",
        comparison: Comparison::AtMost,
        target: 3.0 * p99(&idle) + 10.0,
        value: Some(p99(&flooded)),
        note: format!(
            "idle {:.1} ms; {:.0} renewals and {:.0} MB of events a second; beside a full partition {:.1} ms",
            p99(&idle),
            flooded.per_second,
            accepted.per_second * EVENT_BYTES as f64 / 1e6,
            p99(&full)
        ),
    });
    let stages = [
        ("alone", &idle),
        ("beside the flood", &flooded),
        ("beside the full partition", &full),
    ];
    for (stage, outcome) in stages {
        ensure!(
            outcome.failed == 0,
            "{stage}, {} renewals failed: {:?}",
            outcome.failed,
            outcome.first_failure
        );
    }
    let lines = stages
        .iter()
        .map(|(stage, outcome)| format!("{stage}: {}", outcome.all.line()));
    table
        .appendix
        .push(("Lease renewals beside a flood".into(), lines.collect()));
    Ok(())
}

/// Unlike [`Deployment::load`], this leaves failed operations to the caller.
async fn run(plan: &LoadPlan) -> anyhow::Result<Outcome> {
    let profile = plan.profile;
    let plan = plan.clone();
    tokio::task::spawn_blocking(move || etcd_load::run(&plan))
        .await?
        .with_context(|| format!("the load {profile:?}"))
}

/// Sets the two partitions of the built-in table that the loads write to.
async fn set_events_quota(scene: &Deployment, quota: &str) -> anyhow::Result<()> {
    let table = format!(
        "leases default essential /registry/leases/kube-node-lease/\nevents {quota} /registry/events/\n"
    );
    let mut client = KvClient::connect(format!("http://{}", scene.endpoints()[0])).await?;
    client
        .put(PutRequest {
            key: TABLE_KEY.into(),
            value: table.into(),
            ..Default::default()
        })
        .await?;
    // Adapters read the table ten times a second.
    tokio::time::sleep(Duration::from_secs(1)).await;
    Ok(())
}
