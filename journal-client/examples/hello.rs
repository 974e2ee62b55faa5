use futures::TryStreamExt;
use journal_client::{Cluster, Entry, Journal, ReadJournal, TrimPolicy};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // The arguments are addresses of nodes, such as 127.0.0.1:7400.
    let cluster = Cluster::builder(std::env::args().skip(1)).build()?;
    let name = "hello".parse()?;
    let journal = cluster
        .journal_or_create(&name, TrimPolicy::Free, 0)
        .await?;
    let position = journal.append(Entry::new("world")).await?;
    let mut runs = journal.tail(position).await?;
    if let Some(run) = runs.try_next().await? {
        println!("{:?}", run.entries[0].payload);
    }
    Ok(())
}
