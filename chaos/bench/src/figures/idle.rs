//! The cost of an idle cluster, on the node that leads all journals.

use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use journal_client::{Entry, Journal};
use proto::{JournalId, NodeId};
use tokio::time::{Instant, sleep};

use super::{Comparison, Figure, Plan, Table, print_step};
use local_cluster::procfs;
use local_cluster::{Cluster, Options, Timers};

pub const NAMES: [&str; 2] = ["idle_cpu", "idle_memory"];

const JOURNALS: usize = 8;
/// Bytes to append to each journal. A node keeps each journal's newest entries in memory, in a ring
/// buffer. This amount slightly overfills the ring, so that the memory figure includes full rings.
const FILL_BYTES: usize = 20 << 20;
const ENTRY_BYTES: usize = 64 << 10;

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let dir = plan.fresh("idle")?;
    let cluster = Cluster::start(Options {
        dir: Some(dir.path().to_owned()),
        timers: Timers::Production,
        ..Options::default()
    })
    .await?;
    print_step(format!(
        "{JOURNALS} journals, their rings filled once, then idle for {} s",
        plan.idle_s
    ));
    let mut ids = Vec::new();
    for number in 0..JOURNALS {
        let journal = cluster.journal(&format!("idle-{number}")).await?;
        let stream = journal.appender().await?;
        let payload = Bytes::from(vec![0x5a; ENTRY_BYTES]);
        for _ in 0..FILL_BYTES / ENTRY_BYTES / 16 {
            let entries = (0..16).map(|_| Entry::new(payload.clone())).collect();
            for ticket in stream.append(entries).await {
                ticket.await.context("cannot fill the ring")?;
            }
        }
        ids.push(journal.id());
    }
    ids.push(JournalId::SYSTEM);
    let leader = gather(&cluster, &ids).await?;
    let pid = cluster.node(leader).pid().context("the leader runs")?;
    // Wait until the clients are gone and the work that they caused has finished.
    sleep(Duration::from_secs(5)).await;

    let cpu = || etcd_load::cpu_seconds(pid).context("the leader runs");
    let before = cpu()?;
    let begun = Instant::now();
    let mut most = 0;
    while begun.elapsed() < Duration::from_secs(plan.idle_s) {
        sleep(Duration::from_secs(1)).await;
        most = most.max(procfs::resident_bytes(pid).context("the leader runs")?);
    }
    let share = (cpu()? - before) / begun.elapsed().as_secs_f64() * 100.0;
    let what_for = format!("{JOURNALS} journals and the catalogue, {} s", plan.idle_s);
    table.push(Figure {
        name: NAMES[0].into(),
        what: "idle, the node that leads everything: share of one core".into(),
        unit: "%",
        comparison: Comparison::Below,
        target: 1.0,
        value: Some(share),
        note: what_for.clone(),
    });
    table.push(Figure {
        name: NAMES[1].into(),
        what: "idle, the node that leads everything: most resident memory".into(),
        unit: "MB",
        comparison: Comparison::Below,
        target: 100.0,
        value: Some(most as f64 / 1e6),
        note: what_for,
    });
    Ok(())
}

/// Moves all leaderships to one node, and returns its number.
async fn gather(cluster: &Cluster, ids: &[JournalId]) -> anyhow::Result<usize> {
    let target = cluster.leader_of(JournalId::SYSTEM).await?;
    let to = NodeId(cluster.status(target).await?.node_id);
    let admin = cluster.client()?.admin();
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let mut elsewhere = 0;
        for id in ids {
            let leader = cluster.leader_of(*id).await?;
            if leader != target {
                elsewhere += 1;
                let address = cluster.node(leader).endpoint().to_string();
                admin.transfer_all_leaders(&address, Some(to)).await?;
                sleep(Duration::from_millis(300)).await;
            }
        }
        if elsewhere == 0 {
            return Ok(target);
        }
        anyhow::ensure!(
            Instant::now() < deadline,
            "the leaderships did not move to one node in time"
        );
    }
}
