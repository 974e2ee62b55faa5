//! `journal restore`: creates a journal from the file of a backup, or from the data directory of a
//! stopped node.

use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use anyhow::Context;
use journal_log::disk::real::RealFs;
use proto::JournalName;

use crate::restore::{RestoreSource, restore};
use crate::tool::backup;
use crate::tool::confirm::needs_yes;
use crate::tool::connect::ConnectionFlags;
use crate::tool::data_dir::DataDir;

#[derive(clap::Args)]
#[command(after_help = "\
Every entry keeps its position, time and writer. Clients find the new journal only once it is complete. If the command
is interrupted, run it again.

Restore from a data directory when a majority of the nodes is permanently lost. Stop the surviving nodes, and start a
new cluster of empty nodes. `journal verify` shows the last term and position of each journal: choose the node with the
highest last term, and among equal terms the one with the highest position. Entries that only the lost nodes had are
lost.

A journal with the policy `checkpointed` is refused: use `etcd-adapter recover` (docs/troubleshooting/quorum-loss.md).

Examples:
  journal restore audit --from audit.backup
  journal restore audit-of-may --from audit.backup     # a copy beside the original
  journal restore audit --from /var/lib/journal.old")]
pub struct Args {
    /// The journal to create; a data directory must have a journal of this name
    journal: JournalName,
    /// A file that `backup` has written, or the data directory of a stopped node
    #[arg(long, value_name = "FILE|DIR")]
    from: PathBuf,
    /// If another journal has the source's name, close it and keep it as NAME.closed-ID
    #[arg(long)]
    replace: bool,
    /// Carry out the plan of --replace
    #[arg(long)]
    yes: bool,
}

pub async fn run(
    connection: &ConnectionFlags,
    Args {
        journal,
        from,
        replace,
        yes,
    }: Args,
) -> anyhow::Result<()> {
    if replace && !yes {
        return Err(needs_yes(&format!(
            "This closes the present journal, and gives its name to one that has only the entries of {journal} in {}.",
            from.display()
        )));
    }
    let cluster = connection.cluster()?;
    let now_ms = UNIX_EPOCH.elapsed()?.as_millis() as u64;
    // A terminal that has gone away must not interrupt the restore.
    let mut report = |line: String| drop(writeln!(std::io::stdout(), "{line}"));
    if !from.is_dir() {
        let source =
            backup::open(&from).with_context(|| format!("cannot read {}", from.display()))?;
        return restore(&cluster, &journal, source, replace, now_ms, &mut report).await;
    }
    let locked = DataDir::open(&from)?;
    let source =
        RestoreSource::of_directory(Arc::new(RealFs), &locked.dir, &journal, &mut report).await?;
    // NAME.closed-ID is restored as NAME.
    let name = source.name.parse()?;
    restore(&cluster, &name, source, replace, now_ms, &mut report).await
}
