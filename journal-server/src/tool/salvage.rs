//! `journal salvage`: copies the journals of one remaining node of a lost cluster into a new cluster.

use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use crate::salvage::salvage;
use journal_log::disk::real::RealFs;
use proto::JournalName;

use crate::tool::connect::Connection;
use crate::tool::data_dir::DataDir;

#[derive(clap::Args)]
#[command(after_help = "\
Use this command when a majority of the nodes is permanently lost, so that the cluster has no quorum. Stop the
surviving nodes, and start a new cluster of empty nodes. `journal verify` shows the last term and position of each
journal: choose the node with the highest last term, and among equal terms the one with the highest position.
Entries that only the lost nodes had are lost.

A journal of etcd adapters is refused: use `etcd-adapter recover` (docs/operations/lost-majority.md).

Clients find a journal only once it is complete. If the command is interrupted, run it again.

Examples:
  journal salvage /var/lib/journal                # all journals of the node
  journal salvage /var/lib/journal audit")]
pub struct Args {
    /// The data directory of a stopped node, or a copy of it
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Copy only these journals
    #[arg(value_name = "JOURNAL")]
    journals: Vec<JournalName>,
    /// If the cluster has another journal of the same name, close it and keep it as NAME.closed-ID
    #[arg(long)]
    replace: bool,
}

pub async fn run(connection: &Connection, args: Args) -> anyhow::Result<()> {
    let data = DataDir::open(&args.dir)?;
    let (cluster, now_ms) = (connection.cluster()?, UNIX_EPOCH.elapsed()?.as_millis() as u64);
    // A terminal that has gone away must not interrupt the salvage.
    let mut report = |line: String| drop(writeln!(std::io::stdout(), "{line}"));
    salvage(Arc::new(RealFs), &data.dir, &cluster, &args.journals, args.replace, now_ms, &mut report).await
}
