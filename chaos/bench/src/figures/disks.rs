//! How long clients are affected when a leader's disk hangs or becomes slow. The load is an open
//! loop of 1,000 appends per second.

use std::sync::Arc;
use std::time::Duration;

use journal_client::RemoteJournal;
use local_cluster::check::history::Outcome;
use local_cluster::check::traffic::OpenLoop;
use tokio::time::{Instant, sleep};

use super::transfer::verify;
use super::{Comparison, Figure, Plan, Table, print_step};
use local_cluster::{Cluster, Options, SlowDiskLibrary, Timers};

pub const NAMES: [&str; 2] = ["hung_disk", "slow_disk"];

/// For each of `NAMES`: a description of the fault, and how much longer each sync takes.
const KINDS: [(&str, Duration); 2] = [
    ("hangs", Duration::from_secs(600)),
    ("takes 1.5 s for a sync", Duration::from_millis(1500)),
];
const RATE: u64 = 1_000;
/// How long to observe clients after the fault. It exceeds the target of 15 s, so that a missed
/// target is detected.
const WATCHED: Duration = Duration::from_secs(20);
/// Appends that take longer than this count as affected.
const LONG: Duration = Duration::from_millis(500);

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let dir = plan.fresh("disks")?;
    let mut options = Options {
        dir: Some(dir.path().to_owned()),
        timers: Timers::Production,
        ..Options::default()
    };
    let disks = SlowDiskLibrary::preload(&mut options)?;
    let cluster = Cluster::start(options).await?;
    let journal = Arc::new(cluster.journal("figures").await?);
    for (name, (what, by)) in NAMES.into_iter().zip(KINDS) {
        print_step(format!("the leader's disk {what}"));
        let affected = match &disks {
            Some(disks) => Some(
                affected_for(&cluster, &journal, disks, by)
                    .await?
                    .as_secs_f64(),
            ),
            None => None,
        };
        table.push(Figure {
            name: name.into(),
            what: format!("the leader's disk {what}: until the last append that fails, or waits for more than 0.5 s")
                .into(),
            unit: "s",
            comparison: Comparison::AtMost,
            target: 15.0,
            value: affected,
            note: if affected.is_some() { "once" } else { "no C compiler to build the slow disk" }.into(),
        });
    }
    Ok(())
}

async fn affected_for(
    cluster: &Cluster,
    journal: &Arc<RemoteJournal>,
    disks: &SlowDiskLibrary,
    by: Duration,
) -> anyhow::Result<Duration> {
    let leader = cluster.node(cluster.leader_of(journal.id()).await?);
    let traffic = OpenLoop::start(journal.clone(), RATE, 256);
    sleep(Duration::from_secs(1)).await;
    let begun = Instant::now();
    disks.slow_down(leader, by)?;
    sleep(WATCHED).await;
    let history = traffic.stop().await;
    // Restart the node, because the slow disk may have made it exit. The restart also ends the
    // fault, because the slowdown applies only to the old process.
    leader.kill9();
    leader.start()?;
    cluster.wait_ready().await?;
    verify(journal, &history).await?;
    let affected = history.appends.iter().filter(|append| {
        append.answered - append.called > LONG || !matches!(append.outcome, Outcome::Committed(_))
    });
    Ok(affected
        .map(|append| append.answered.saturating_duration_since(begun))
        .max()
        .unwrap_or_default())
}
