//! `etcd-adapter raise-level`: raises the adapters' feature level without the day's wait.

use anyhow::bail;
use http::Method;

use crate::rescue::{AdapterCredentialFlags, ENDPOINTS};

#[derive(clap::Args)]
#[command(after_help = "\
Afterwards, no adapter can go back to a release that lacks this level.

Example:
  etcd-adapter raise-level 2 --endpoints 10.0.0.11:2379")]
pub struct Args {
    /// The new level, which every member must support
    level: u32,
    /// Client addresses of adapters
    #[arg(
        long,
        value_name = "HOST:PORT,..",
        value_delimiter = ',',
        env = ENDPOINTS,
        default_value = "127.0.0.1:2379"
    )]
    endpoints: Vec<String>,
    #[command(flatten)]
    access: AdapterCredentialFlags,
}

/// Asks one adapter after the other, until one has raised the level for all.
pub async fn raise(
    Args {
        level,
        endpoints,
        access,
    }: Args,
) -> anyhow::Result<()> {
    let mut failures = Vec::new();
    for endpoint in &endpoints {
        match access
            .send(
                Method::POST,
                endpoint,
                &format!("/adapter/level?to={level}"),
            )
            .await
        {
            Ok(answer) => {
                print!("{answer}");
                return Ok(());
            }
            Err(error) => failures.push(format!("{endpoint}: {error:#}")),
        }
    }
    bail!(failures.join("\n"))
}
