//! `etcd-adapter import`: creates a new journal from an etcd snapshot, or from the data directory of a stopped etcd.
//! An import keeps the revisions, because it continues a cluster from its last state.
//!
//! The source is not changed. The journal is created only after the whole source has been read, and is deleted if it
//! cannot be filled.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use etcd_adapter::replica::store::{RocksOptions, Store};
use etcd_adapter::transfer::{Content, Destination, Line, unless_stopped};
use etcd_file::{LogEnd, Reader, Tail};

use crate::flags::JournalFlags;
use crate::work::Work;

#[derive(clap::Args)]
#[command(
    mut_arg("journal", |flag| flag.help("The journal to create [default: kubernetes]")),
    after_help = "\
Use this command to continue a cluster where it ended. To go back to an earlier state, use `restore`.

Examples:
  etcd-adapter import move.db --journal-endpoints 10.0.0.1:7400,10.0.0.2:7400
  etcd-adapter import /var/lib/etcd --journal-endpoints 10.0.0.1:7400,10.0.0.2:7400"
)]
pub struct Args {
    /// The source to read; it is not changed
    #[arg(value_name = "SNAPSHOT|DATA_DIR")]
    source: PathBuf,
    /// etcd's WAL directory [default: DATA_DIR/member/wal]
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    #[command(flatten)]
    work: Work,
    #[command(flatten)]
    journal: JournalFlags,
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    fill(&args.journal, &args.source, args.wal_dir, &args.work, false).await
}

/// Creates a journal from etcd's files. For `raise`, see [`Destination::fill`].
pub async fn fill(
    journal: &JournalFlags,
    source: &Path,
    wal_dir: Option<PathBuf>,
    work: &Work,
    raise: bool,
) -> anyhow::Result<()> {
    let destination = Destination::new(journal.journal()?).await?;
    let work = work.begin()?;
    let reading = read(source, wal_dir, Store::rocks(work.path(), &RocksOptions::default())?);
    let mut content = unless_stopped(reading).await.with_context(|| format!("cannot read {}", source.display()))?;
    destination.fill(&mut content, raise).await?;
    if let Some(LogEnd { term, index }) = content.log_end {
        println!(
            "This member's log ends at term {term}, index {index}. If the cluster had several members, import each \
             into a journal of its own, and keep the one with the highest term, and among those the highest index: \
             another member may lack acknowledged writes."
        );
    }
    Ok(())
}

/// Reads a snapshot file, or the database and the WAL in the data directory of an etcd member.
async fn read(source: &Path, wal_dir: Option<PathBuf>, store: Store) -> anyhow::Result<Content> {
    let member = source.join("member");
    let is_member = source.is_dir();
    ensure!(
        is_member || !source.ends_with("member/snap/db"),
        "a member's database file lacks the latest writes: pass the data directory, which also contains the WAL"
    );
    let database = if is_member { member.join("snap/db") } else { source.to_owned() };
    let mut reader = Reader::open(&database).with_context(|| format!("cannot read {}", database.display()))?;
    let log: Option<Tail<BufReader<File>>> = if is_member {
        let dir = wal_dir.unwrap_or_else(|| member.join("wal"));
        Some(Tail::open(&dir, &reader).with_context(|| format!("cannot read {}", dir.display()))?)
    } else {
        None
    };
    let mut line = Line::new("read", std::fs::metadata(&database)?.len());
    Content::read(&mut reader, log, store, &mut |rows, bytes| line.show(rows, bytes)).await
}
