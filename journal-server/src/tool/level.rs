//! `journal raise-level`: raises the nodes' feature level without the day's wait.

use crate::tool::connect::ConnectionFlags;

#[derive(clap::Args)]
#[command(after_help = "\
Afterwards, no node can go back to a release that lacks this level.

Example:
  journal raise-level 2")]
pub struct Args {
    /// The new level, which every member must support
    level: u32,
}

pub async fn run(connection: &ConnectionFlags, Args { level }: Args) -> anyhow::Result<()> {
    println!(
        "level {} is in force",
        connection.admin()?.raise_level(level).await?
    );
    Ok(())
}
