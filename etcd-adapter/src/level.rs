//! `etcd-adapter raise-level`: raises the adapters' feature level without the day's wait.

use anyhow::bail;
use http::Method;

use crate::rescue::Access;

#[derive(clap::Args)]
#[command(after_help = "\
Afterwards, no adapter can go back to a release that lacks this level.

Example:
  etcd-adapter raise-level 2 --endpoints 10.0.0.11:2379")]
pub struct Args {
    /// The new level, which every member must support
    level: u32,
    /// Client addresses of adapters
    #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    #[command(flatten)]
    access: Access,
}

/// Asks one adapter after the other, until one has raised the level for all.
pub async fn raise(Args { level, endpoints, access }: Args) -> anyhow::Result<()> {
    let ask = async |endpoint: &str| {
        let token = access.log_in(access.channel(endpoint)?).await?;
        let token = token.as_ref().map(|token| token.to_str()).transpose()?;
        access.certificates.send(Method::POST, endpoint, &format!("/adapter/level?to={level}"), token).await
    };
    let mut failures = Vec::new();
    for endpoint in &endpoints {
        match ask(endpoint).await {
            Ok(answer) => {
                print!("{answer}");
                return Ok(());
            }
            Err(error) => failures.push(format!("{endpoint}: {error:#}")),
        }
    }
    bail!(failures.join("\n"))
}
