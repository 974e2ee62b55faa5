//! `etcd-adapter import`: creates a new journal from an etcd snapshot, or from the data directory
//! of a stopped etcd. An import keeps the revisions, because it continues a cluster from its last
//! state.
//!
//! The source is not changed. The journal is created only after the whole source has been read, and
//! gets its name only when it is complete.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use etcd_file::{DatabaseReader, LogEnd, UnappliedWalTail};
use etcd_recovery::metrics::now_ms;
use etcd_recovery::transfer::{
    ClusterContent, DestinationJournal, ProgressLinePrinter, unless_stopped, until_stopped,
};
use etcd_replica::partitions::{PartitionTableOrigin, TABLE_KEY};
use etcd_replica::store::{RocksOptions, Store};
use journal_client::{FillingPublishOutcome, JournalFillingKind};
use journal_server::view::format::plural;
use proto::tool::TOOL;

use crate::flags::{JournalFlags, WorkDirFlags};
use crate::local::find_nodes;
use crate::places::connect;

#[derive(clap::Args)]
#[command(
    mut_arg("journal", |flag| flag.help("The journal to create [default: kubernetes]")),
    after_help = "\
Use this command to continue a cluster where it ended. To go back to an earlier state, use `restore`.

Examples:
  etcd-adapter import move.db
  etcd-adapter import /var/lib/etcd"
)]
pub struct Args {
    /// The source to read; it is not changed
    #[arg(value_name = "SNAPSHOT|DATA_DIR")]
    source: PathBuf,
    /// etcd's WAL directory [default: DATA_DIR/member/wal]
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    #[command(flatten)]
    work: WorkDirFlags,
    #[command(flatten)]
    journal: JournalFlags,
}

pub async fn run(mut args: Args) -> anyhow::Result<()> {
    find_nodes(&mut args.journal, &[]).await;
    let journal = args.journal.journal()?;
    let name = &journal.name;
    let destination =
        DestinationJournal::new(connect(&journal)?, name.clone(), JournalFillingKind::Import);
    destination.check().await?;
    let work = args.work.begin()?;
    let mut content = unless_stopped(read(&args.source, args.wal_dir, work.path())).await?;
    // Only a restore fits such a part to the other journals of its cluster.
    anyhow::ensure!(
        !content.state().is_split(),
        "the source is only a part of a cluster whose kinds were split off: use `{TOOL} restore`"
    );
    publish(&destination, &mut content).await?;
    println!("The journal `{name}` has {}.", content.summary());
    print_partitions(&content)?;
    println!(
        "Next: start adapters with --journal {name}, and with the --quota-backend-bytes that the cluster had."
    );
    print_log_end(&content);
    Ok(())
}

/// Fills and publishes the journal, and shows the progress.
pub async fn publish(
    destination: &DestinationJournal,
    content: &mut ClusterContent,
) -> anyhow::Result<FillingPublishOutcome> {
    let mut line = ProgressLinePrinter::new("written", content.state().logical_bytes());
    let published = until_stopped(
        destination.publish(content, now_ms(), &mut |rows, bytes| line.show(rows, bytes)),
    )
    .await?;
    published.context("interrupted: run this command again")?
}

/// Says which partition table and tier come with the content, because they decide its quotas.
pub fn print_partitions(content: &ClusterContent) -> anyhow::Result<()> {
    let Some(in_force) = content.partitions()? else {
        return Ok(());
    };
    match &in_force.origin {
        PartitionTableOrigin::BuiltIn => {
            println!("It holds a Kubernetes cluster, which gets the built-in partitions.")
        }
        PartitionTableOrigin::Key(_) => println!(
            "It has a partition table with {}.",
            plural(in_force.all().len(), "partition")
        ),
        PartitionTableOrigin::Invalid(why) => {
            println!("Its key {TABLE_KEY} is ignored, for the built-in partitions: {why}.")
        }
    }
    match in_force.table.tier {
        Some(tier) => println!(
            "Its tier is `{}`, which takes the place of --quota-backend-bytes.",
            tier.name
        ),
        None => println!(
            "It has no tier, so --quota-backend-bytes is the default quota of each partition."
        ),
    }
    Ok(())
}

pub fn print_log_end(content: &ClusterContent) {
    if let Some(LogEnd { term, index }) = content.log_end {
        println!(
            "This member's log ends at term {term}, index {index}. If the cluster had several members, import each \
             into a journal of its own, and keep the one with the highest term, and among those the highest index: \
             another member may lack acknowledged writes."
        );
    }
}

/// Reads a snapshot file, or the database and the WAL in the data directory of an etcd member.
pub async fn read(
    source: &Path,
    wal_dir: Option<PathBuf>,
    work: &Path,
) -> anyhow::Result<ClusterContent> {
    let member = source.join("member");
    let is_member = source.is_dir();
    ensure!(
        is_member || !source.ends_with("member/snap/db"),
        "a member's database file lacks the latest writes: pass the data directory, which also contains the WAL"
    );
    let database = if is_member {
        member.join("snap/db")
    } else {
        source.to_owned()
    };
    let mut reader = DatabaseReader::open(&database)
        .with_context(|| format!("cannot read {}", database.display()))?;
    let log: Option<UnappliedWalTail<BufReader<File>>> = if is_member {
        let dir = wal_dir.unwrap_or_else(|| member.join("wal"));
        Some(
            UnappliedWalTail::open(&dir, &reader)
                .with_context(|| format!("cannot read {}", dir.display()))?,
        )
    } else {
        None
    };
    let bytes = std::fs::metadata(&database)?.len();
    let reading = async {
        let store = Store::rocks(work, &RocksOptions::default())?;
        let mut line = ProgressLinePrinter::new("read", bytes);
        ClusterContent::read(&mut reader, log, store, &mut |rows, bytes| {
            line.show(rows, bytes)
        })
        .await
    };
    reading
        .await
        .with_context(|| format!("cannot read {}", source.display()))
}
