//! How long appends are interrupted when leadership is transferred. The load is an open loop of
//! 1,000 appends per second.

use std::sync::Arc;
use std::time::Duration;

use journal_client::RemoteJournal;
use local_cluster::check::history::{History, Outcome};
use local_cluster::check::traffic::{OpenLoop, read_all};
use tokio::time::{Instant, sleep};

use super::{Comparison, Figure, Plan, Table, print_step, range, worst};
use local_cluster::{Cluster, Options, Timers};

pub const NAMES: [&str; 2] = ["transfer_gap", "transfer_failures"];

const RATE: u64 = 1_000;
/// How long the load continues after a leadership transfer.
const AFTER_TRANSFER: Duration = Duration::from_millis(1_500);

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let dir = plan.fresh("transfer")?;
    let cluster = Cluster::start(Options {
        dir: Some(dir.path().to_owned()),
        timers: Timers::Production,
        ..Options::default()
    })
    .await?;
    let journal = Arc::new(cluster.journal("figures").await?);

    print_step(format!(
        "{} planned transfers at {RATE} appends per second",
        plan.kills
    ));
    let mut gaps = Vec::new();
    let mut failures = 0;
    for _ in 0..plan.kills {
        let (gap, failed) = transfer(&cluster, &journal).await?;
        gaps.push(gap.as_secs_f64() * 1000.0);
        failures += failed;
    }
    table.push(Figure {
        name: NAMES[0].into(),
        what: "leader moved on purpose: longest gap between answers, worst".into(),
        unit: "ms",
        comparison: Comparison::Below,
        target: 100.0,
        value: Some(worst(&gaps)),
        note: range(&gaps, 0),
    });
    table.push(Figure {
        name: NAMES[1].into(),
        what: "leader moved on purpose: rejected or unknown appends, in total".into(),
        unit: "",
        comparison: Comparison::AtMost,
        target: 0.0,
        value: Some(failures as f64),
        note: format!("{} transfers", plan.kills),
    });
    Ok(())
}

async fn transfer(
    cluster: &Cluster,
    journal: &Arc<RemoteJournal>,
) -> anyhow::Result<(Duration, usize)> {
    let traffic = OpenLoop::start(journal.clone(), RATE, 256);
    sleep(Duration::from_millis(500)).await;
    let begun = Instant::now();
    cluster
        .client()?
        .admin()
        .transfer_leader(journal.id(), None)
        .await?;
    sleep(AFTER_TRANSFER).await;
    let history = traffic.stop().await;
    verify(journal, &history).await?;
    let failed = history
        .appends
        .iter()
        .filter(|append| !matches!(append.outcome, Outcome::Committed(_)))
        .count();
    Ok((history.longest_gap(begun, begun + AFTER_TRANSFER), failed))
}

/// Checks the answers that the client recorded in `history` against the journal's entries, because
/// a figure is valid only if the answers were correct.
pub async fn verify(journal: &RemoteJournal, history: &History) -> anyhow::Result<()> {
    use journal_client::{Journal, ReadJournal};
    let entries = read_all(journal).await?;
    if let Err(violations) = local_cluster::check::check(history, &entries) {
        anyhow::bail!("the journal violated its contract: {violations:?}");
    }
    // Trim the journal, so that the next round's history is compared only with that round's
    // entries.
    let tail = journal.check_tail().await?.tail;
    journal.trim(tail).await?;
    Ok(())
}
