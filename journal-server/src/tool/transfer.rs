//! `journal transfer-leader`: moves leaderships without an error for any client.

use anyhow::Context;
use clap::ArgGroup;
use journal_client::Error;
use proto::JournalId;
use proto::tool::JOURNAL_TOOL;

use crate::tool::connect::ConnectionFlags;
use crate::tool::exit::UsageError;
use crate::tool::members::find;
use crate::view::ClusterView;

#[derive(clap::Args)]
#[command(
    group = ArgGroup::new("what").required(true).args(["journal", "from"]),
    after_help = "\
Moves leaderships to other nodes. Stopping a node with SIGTERM does this automatically.

Examples:
  journal transfer-leader audit --to n2
  journal transfer-leader audit             # to the healthiest node
  journal transfer-leader system            # the catalogue
  journal transfer-leader --from n1         # all leaderships of n1"
)]
pub struct Args {
    /// The journal, or `system`
    journal: Option<String>,
    /// Move all leaderships of this node
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// The new leader; by default the healthiest node
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
}

pub async fn run(connection: &ConnectionFlags, args: Args) -> anyhow::Result<()> {
    let admin = connection.admin()?;
    let to = match &args.to {
        Some(to) => Some(find(&admin, to).await?),
        None => None,
    };
    let view = ClusterView::collect(&admin).await?;
    let address_of = |query: &str| {
        let missing = || {
            UsageError(format!(
                "there is no node `{query}`, or several match (then use the id)"
            ))
        };
        let node = view.node(query).ok_or_else(missing)?;
        anyhow::Ok(node.address.clone())
    };
    let moved = match (&args.from, &args.journal) {
        (Some(from), _) => admin.transfer_all_leaders(&address_of(from)?, to).await,
        (None, Some(name)) => {
            let journal = view.journals.iter().find(|journal| journal.name == *name);
            let journal = journal.with_context(|| format!("there is no journal {name}"))?;
            admin.transfer_leader(JournalId(journal.id), to).await
        }
        (None, None) => unreachable!("clap requires one of them"),
    };
    let moved = moved.map_err(|error| match error {
        Error::Unconfirmed(_) => {
            anyhow::Error::new(error).context(format!("`{JOURNAL_TOOL} status` shows who leads"))
        }
        error => error.into(),
    })?;
    if moved.is_empty() {
        println!("no leadership had to move");
    }
    moved.iter().for_each(|moved| println!("{moved}"));
    Ok(())
}
