//! `etcd-adapter raise-level`: raises the adapters' feature level without the day's wait.

use http::Method;

use crate::rescue::Access;

#[derive(clap::Args)]
#[command(after_help = "\
Afterwards, no adapter can go back to a release that lacks this level.

Example:
  etcd-adapter raise-level 2 --endpoint 10.0.0.11:2379")]
pub struct Args {
    /// The new level, which every member must support
    level: u32,
    /// The client address of an adapter
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:2379")]
    endpoint: String,
    #[command(flatten)]
    access: Access,
}

pub async fn raise(Args { level, endpoint, access }: Args) -> anyhow::Result<()> {
    let token = access.log_in(access.channel(&endpoint)?).await?;
    let token = token.as_ref().map(|token| token.to_str()).transpose()?;
    let path = format!("/adapter/level?to={level}");
    print!("{}", access.certificates.send(Method::POST, &endpoint, &path, token).await?);
    Ok(())
}
