//! A single writer that is taken over. It adds each number of its standard input to a balance in
//! the journal `ledger`. Start a second one: it continues from the first one's balance, and the
//! first one cannot write again.
//!
//! ```text
//! single_writer 127.0.0.1:7400 alice
//! ```

use anyhow::{Context, bail};
use futures::TryStreamExt;
use journal_client::{
    AppendError, Cluster, Entry, Journal, ReadJournal, RefusalReason, TrimPolicy,
};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, name] = &arguments[..] else {
        bail!("usage: single_writer ENDPOINTS NAME")
    };
    let cluster = Cluster::builder(endpoints.split(',')).build()?;
    let journal = cluster
        .journal_or_create(&"ledger".parse()?, TrimPolicy::Free, 0)
        .await?;

    // This ordinary entry ends the earlier writer's appender.
    let takeover = journal
        .append(Entry::new(format!("{name} takes over")))
        .await?;

    // So the entries before it are all that the earlier writer will ever have written.
    let mut balance = 0_i64;
    let mut runs = journal.tail(journal.check_tail().await?.start).await?;
    loop {
        let run = runs.try_next().await?.context("the journal has ended")?;
        for entry in run.entries.iter().filter(|entry| entry.position < takeover) {
            if let Some(number) = str::from_utf8(&entry.payload)?.strip_prefix("balance ") {
                balance = number.parse()?;
            }
        }
        if run.to >= takeover {
            break;
        }
    }
    drop(runs);

    // Not `run.to`, because a successor's entry may lie before that position already.
    let appender = journal.appender_at(takeover.next()).await?;
    println!("{name} writes; the balance is {balance}");
    for line in std::io::stdin().lines() {
        balance += line?.parse::<i64>()?;
        let entry = Entry::new(format!("balance {balance}"));
        match appender.append_one(entry).await {
            Ok(_) => println!("{balance}"),
            Err(AppendError::Rejected(why)) if why.reason == RefusalReason::Conflict => {
                bail!("{name} was taken over: {why}")
            }
            // A new start settles an unknown outcome, because it takes over and reads.
            Err(error) => return Err(error).context("start again to see the balance"),
        }
    }
    Ok(())
}
