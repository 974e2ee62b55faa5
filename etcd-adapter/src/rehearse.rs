//! `etcd-adapter rehearse`: replays a cluster's entries with this release, and says whether it may
//! be rolled out.

use std::sync::Arc;

use anyhow::Context;
use etcd_recovery::archive::moment::Moment;
use etcd_recovery::archive::store::Archive;
use etcd_recovery::rehearsal;
use etcd_recovery::restore::{env, named_or_chosen};
use etcd_recovery::transfer::unless_stopped;
use etcd_replica::boot::replay::ReplayFindings;
use journal_service::metrics::ProcessMetrics;
use tokio::time::Instant;

use crate::flags::{JournalFlags, WorkDirFlags};
use crate::local::find_nodes;
use crate::places::{JOURNAL_PREFIX, connect, source_of};

#[derive(clap::Args)]
#[command(
    mut_arg("journal", |flag| flag.hide(true)),
    after_help = "\
Run it with the new release before you upgrade. It changes nothing. The exit code is 0 for yes, and 1 for no or if the \
source cannot be read. It replays one journal, so run it again with --kind for each kind that is split off.

Examples:
  etcd-adapter rehearse --from journal:kubernetes
  etcd-adapter rehearse --from s3://backup/prod --since '3 days ago'"
)]
pub struct Args {
    /// An archive, or `journal:NAME` for a running journal
    #[arg(long, value_name = "PLACE")]
    from: String,
    /// Replay at least the entries after this moment: `2 hours ago`, `2026-12-24 14:03` (UTC), or a
    /// position [default: the second-newest checkpoint]
    #[arg(long, value_name = "MOMENT", value_parser = Moment::since)]
    since: Option<Moment>,
    /// The timeline, if the archive has several: see `archive list` [default: the latest one]
    #[arg(long)]
    timeline: Option<String>,
    #[command(flatten)]
    work: WorkDirFlags,
    #[command(flatten)]
    journal: JournalFlags,
}

pub async fn run(mut args: Args) -> anyhow::Result<()> {
    find_nodes(&mut args.journal, &[]).await;
    let began = Instant::now();
    let ReplayFindings {
        from,
        to,
        evidence,
        slowest: (took, position),
    } = unless_stopped(replay(args)).await.context("No")?;
    println!(
        "Replayed: positions {from} to {to}, in {:.1?} with the load of the state.",
        began.elapsed()
    );
    println!(
        "Reports compared: {}, of which {} differ.",
        evidence.agreed + evidence.differed,
        evidence.differed
    );
    println!("Slowest entry: {took:.1?}, at position {position}.");
    if let Some(process) = ProcessMetrics::read() {
        println!(
            "Peak memory: {} MiB, with the mapped files of the store.",
            process.peak_bytes >> 20
        );
    }
    rehearsal::judge(evidence).context("No")?;
    println!("Yes: this release computes the states that the adapters reported.");
    Ok(())
}

async fn replay(
    Args {
        from,
        since,
        timeline,
        work,
        journal,
    }: Args,
) -> anyhow::Result<ReplayFindings> {
    let work = work.begin()?;
    let env = env(work.path());
    let from = source_of(&from, &journal)?;
    if let Some(name) = from.strip_prefix(JOURNAL_PREFIX) {
        let journal = connect(&journal.journal()?)?
            .journal(&name.parse()?)
            .await?;
        return rehearsal::of_journal(Arc::new(journal), since, &env).await;
    }
    let archive = Archive::open(&from)?;
    let name = journal.journal().ok().map(|journal| journal.name);
    let (timeline, _) = named_or_chosen(
        &archive,
        timeline.as_deref(),
        name.as_ref().map(|name| name.as_str()),
        Moment::Newest,
    )
    .await?;
    rehearsal::of_archive(&archive, timeline, since, &env).await
}
