//! `journal trim`: deletes the entries below a position.

use anyhow::Context;
use journal_client::{Journal, ReadJournal, TrimPolicy};
use proto::{JournalName, Position};

use crate::tool::confirm::needs_yes;
use crate::tool::connect::ConnectionFlags;

#[derive(clap::Args)]
#[command(after_help = "\
The entries are deleted for all readers, whether or not they were read. That cannot be undone, so the command needs
--yes. Disk space is freed in whole segments, so not immediately for every entry.

Examples:
  journal trim audit 5000 --yes  # keeps entries at position 5000 and above
  journal trim audit tail --yes  # deletes all current entries")]
pub struct Args {
    journal: JournalName,
    /// A position, or `tail`
    #[arg(value_name = "BEFORE", value_parser = parse)]
    before: Before,
    /// Carry out the plan
    #[arg(long)]
    yes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Before {
    Tail,
    Position(u64),
}

fn parse(text: &str) -> Result<Before, String> {
    match text {
        "tail" => Ok(Before::Tail),
        number => number
            .parse()
            .map(Before::Position)
            .map_err(|_| "expected a position or `tail`".into()),
    }
}

pub async fn run(connection: &ConnectionFlags, args: Args) -> anyhow::Result<()> {
    let journal = connection.journal(&args.journal).await?;
    let before = match args.before {
        Before::Position(position) => Position(position),
        Before::Tail => {
            journal
                .check_tail()
                .await
                .context("cannot read the journal's tail")?
                .tail
        }
    };
    if !args.yes {
        // `describe` needs no permission to read. Its start may be too low, which costs only a
        // needless plan.
        let present = journal.describe().await?;
        // The nodes refuse a trim for any other policy, so a plan would only mislead.
        if before > present.start && present.policy == TrimPolicy::Free {
            let name = &args.journal;
            let plan =
                format!("This deletes the entries of {name} below position {before} for good.");
            return Err(needs_yes(&plan));
        }
    }
    let start = journal
        .trim(before)
        .await
        .with_context(|| format!("cannot trim {} before {before}", args.journal))?;
    println!("{} begins at {start}", args.journal);
    Ok(())
}
