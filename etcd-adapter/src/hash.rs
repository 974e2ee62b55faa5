//! `etcd-adapter hash`: prints the state hashes of adapters.

use http::Method;

use crate::ask::each;
use crate::rescue::{Access, ENDPOINTS};

#[derive(clap::Args)]
#[command(after_help = "Example:\n  etcd-adapter hash --endpoints 10.0.0.11:2379,10.0.0.12:2379")]
pub struct Args {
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
    access: Access,
}

/// Prints one line for each adapter. Adapters at equal positions have equal hashes.
pub async fn run(Args { endpoints, access }: Args) -> anyhow::Result<()> {
    let ask = async |address: &str| access.send(Method::GET, address, "/adapter/hash").await;
    each(&endpoints, ask, |address, page| {
        println!("{address} {page}")
    })
    .await
}
