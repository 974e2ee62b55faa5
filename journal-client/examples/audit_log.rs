//! An audit log: programs record what they did, and all readers see the records in the same order.
//! A reader that restarts continues where it stopped.
//!
//! ```text
//! audit_log record 127.0.0.1:7400,127.0.0.1:7410 alice deleted the database
//! audit_log follow 127.0.0.1:7400,127.0.0.1:7410 reader.position
//! ```
//!
//! The point of this example: the writer gives every record an id before it first sends the record.
//! If the writer does not learn whether an append succeeded, it simply sends the record again. A
//! duplicate does no harm, because readers skip an id that they have seen.

use std::collections::VecDeque;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail};
use futures::StreamExt;
use journal_client::{
    AppendError, Cluster, Entry, Journal, Position, ReadJournal, RemoteJournal, TailError,
    TrimPolicy,
};

/// How many of the latest ids a reader remembers. Older ids are not needed, because a writer
/// retries only briefly, so the copies of a record are close together in the journal.
const IDS_REMEMBERED: usize = 10_000;

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["record", endpoints, ref words @ ..] if !words.is_empty() => {
            record(&open(endpoints).await?, &words.join(" ")).await
        }
        ["follow", endpoints, saved] => follow(&open(endpoints).await?, Path::new(saved)).await,
        _ => bail!("usage: audit_log record ENDPOINTS TEXT... | follow ENDPOINTS POSITION-FILE"),
    }
}

async fn open(endpoints: &str) -> anyhow::Result<RemoteJournal> {
    // Without `.tls(..)`, the client reaches only nodes on this machine.
    let cluster = Cluster::builder(endpoints.split(',')).build()?;
    Ok(cluster
        .journal_or_create(&"audit".parse()?, TrimPolicy::Free, 0)
        .await?)
}

async fn record(journal: &RemoteJournal, text: &str) -> anyhow::Result<()> {
    let line = format!("{}\t{text}", fresh_id()?);
    for attempt in 1..=5 {
        match journal.append(Entry::new(line.clone())).await {
            Ok(position) => {
                println!("recorded at {position}");
                return Ok(());
            }
            // The record may be in the journal, or appear later. Its id makes sending it again
            // harmless.
            Err(AppendError::Unknown(why)) => eprintln!("attempt {attempt}: unknown: {why}"),
            // The record is not in the journal. The reason determines whether to retry.
            Err(AppendError::Rejected(refusal)) if refusal.reason.is_transient() => {
                eprintln!("attempt {attempt}: {refusal}");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            Err(AppendError::Rejected(refusal)) => return Err(refusal.into()),
        }
    }
    bail!("gave up: the record may or may not be in the log")
}

async fn follow(journal: &RemoteJournal, saved: &Path) -> anyhow::Result<()> {
    let mut from = match std::fs::read_to_string(saved) {
        Ok(text) => Position(
            text.trim()
                .parse()
                .context("the saved position is not a number")?,
        ),
        Err(_) => journal.describe().await?.start,
    };
    // The ids are not saved with the position, so a duplicate that follows a restart of this reader
    // is printed again.
    let mut recent: VecDeque<String> = VecDeque::new();
    loop {
        let mut tail = journal.tail(from).await?;
        while let Some(run) = tail.next().await {
            let run = match run {
                Ok(run) => run,
                Err(TailError::Gap { start }) => {
                    println!("-- records below {start} were trimmed --");
                    from = start;
                    break;
                }
                Err(error) => return Err(error.into()),
            };
            for entry in &run.entries {
                let line = String::from_utf8_lossy(&entry.payload);
                let (id, text) = line.split_once('\t').unwrap_or(("", &line));
                if recent.iter().any(|seen| seen == id) {
                    continue;
                }
                println!("{:>10}  {text}", entry.position);
                recent.push_back(id.to_owned());
                if recent.len() > IDS_REMEMBERED {
                    recent.pop_front();
                }
            }
            // Everything below `to` is printed, and the next run begins there.
            save(saved, run.to)?;
        }
    }
}

/// Replaces the file atomically: it holds the old position or the new one.
fn save(path: &Path, position: Position) -> anyhow::Result<()> {
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, position.to_string())?;
    std::fs::rename(&temporary, path).context("the position cannot be saved")
}

/// Returns an id that is unique among processes, and among the records of one process.
fn fresh_id() -> anyhow::Result<String> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
    Ok(format!("{:x}-{:x}", std::process::id(), now.as_nanos()))
}
