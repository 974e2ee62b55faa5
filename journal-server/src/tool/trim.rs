//! `journal trim`: deletes the entries below a position.

use anyhow::Context;
use journal_client::{Journal, ReadJournal};
use proto::{JournalName, Position};

use crate::tool::connect::Connection;

#[derive(clap::Args)]
#[command(after_help = "\
Disk space is freed in whole segments, so not immediately for every entry.

Examples:
  journal trim audit 5000        # keeps entries at position 5000 and above
  journal trim audit tail        # deletes all current entries")]
pub struct Args {
    journal: JournalName,
    /// A position, or `tail`
    #[arg(value_name = "BEFORE", value_parser = parse)]
    before: Before,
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

pub async fn run(connection: &Connection, args: Args) -> anyhow::Result<()> {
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
    let start = journal
        .trim(before)
        .await
        .with_context(|| format!("cannot trim {} before {before}", args.journal))?;
    println!("{} begins at {start}", args.journal);
    Ok(())
}
