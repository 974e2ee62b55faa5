//! A replicated queue: producers append jobs, and one worker does them in order and trims the finished ones.
//!
//! ```text
//! work_queue work 127.0.0.1:7400 worker.state
//! work_queue put  127.0.0.1:7400 10
//! ```
//!
//! The worker's state is the next position to read, and the names of the jobs that it did last. It saves this state
//! after each run (a batch of entries from the journal), and starts from the saved state after a crash. As with every
//! queue, a job may be done twice if the worker crashes after doing the job and before saving its state. No job is
//! skipped, and a job that was appended twice (see `put`) is done once.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail};
use futures::StreamExt;
use journal_client::{
    AppendError, Cluster, Entry, Journal, ReadJournal, RemoteJournal, Settings, TcpConnector, TrimPolicy,
};
use proto::Position;

/// How many jobs the worker remembers. A duplicate is recognised only if it follows the original within this many jobs.
const JOBS_REMEMBERED: usize = 1000;
/// The minimum number of positions between two trims. A trim is itself an entry, so trimming after every job would be
/// wasteful.
const TRIM_EVERY: u64 = 100;

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["put", endpoints, count] => put(&open(endpoints).await?, count.parse()?).await,
        ["work", endpoints, state] => work(&open(endpoints).await?, Path::new(state)).await,
        _ => bail!("usage: work_queue put ENDPOINTS COUNT | work ENDPOINTS STATE-FILE"),
    }
}

async fn open(endpoints: &str) -> anyhow::Result<RemoteJournal> {
    let connector = Arc::new(TcpConnector::new(None, false)?);
    let cluster = Cluster::new(endpoints.split(','), connector, Settings::default())?;
    // `Free`: a client with the right to trim may trim at any position.
    Ok(cluster.journal_or_create(&"jobs".parse()?, TrimPolicy::Free, 0).await?)
}

/// Appends jobs in order, over a dedicated appender, with many jobs in flight at once.
///
/// An appender ends at the first job that is rejected or has an unknown outcome. That job and all after it are appended
/// again, in order, over another appender. A job whose outcome was unknown may then be in the queue twice, but it has
/// the same name both times, so the worker does it once.
async fn put(journal: &RemoteJournal, count: usize) -> anyhow::Result<()> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
    let mut jobs: VecDeque<String> = (0..count).map(|n| format!("job-{now:x}-{n}")).collect();
    for _ in 0..10 {
        let appender = journal.appender().await?;
        let entries = jobs.iter().map(|job| Entry::new(job.clone())).collect();
        for ticket in appender.append(entries).await {
            match ticket.await {
                Ok(position) => {
                    let job = jobs.pop_front().context("more answers than jobs")?;
                    println!("{job} at {position}");
                }
                Err(AppendError::Rejected(why)) if !why.reason.is_transient() => return Err(why.into()),
                // This job and all after it are appended again.
                Err(error) => {
                    eprintln!("{error}");
                    break;
                }
            }
        }
        if jobs.is_empty() {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    bail!("{} jobs may or may not be in the queue", jobs.len())
}

async fn work(journal: &RemoteJournal, file: &Path) -> anyhow::Result<()> {
    let mut state = match std::fs::read_to_string(file) {
        Ok(text) => State::parse(&text)?,
        Err(_) => State { next: journal.describe().await?.start, done: VecDeque::new() },
    };
    let mut trimmed = state.next;
    // The worker does not handle a gap (entries that were trimmed before it read them) specially, because no other
    // process trims this queue. A gap ends the worker like any other error.
    let mut tail = journal.tail(state.next).await?;
    while let Some(run) = tail.next().await {
        let run = run?;
        for entry in &run.entries {
            let job = String::from_utf8_lossy(&entry.payload).into_owned();
            if state.done.contains(&job) {
                continue;
            }
            println!("doing {job}");
            state.done.push_back(job);
        }
        let forget = state.done.len().saturating_sub(JOBS_REMEMBERED);
        state.done.drain(..forget);
        state.next = run.to;
        state.save(file)?;
        // Only jobs that are saved as done may be trimmed.
        if state.next.0 - trimmed.0 >= TRIM_EVERY {
            trimmed = journal.trim(state.next).await?;
        }
    }
    Ok(())
}

/// The worker's progress: the position below which all jobs are done, and the most recently done jobs.
struct State {
    next: Position,
    done: VecDeque<String>,
}

impl State {
    fn parse(text: &str) -> anyhow::Result<Self> {
        let mut lines = text.lines();
        let next = lines.next().context("the state is empty")?.parse()?;
        Ok(State { next: Position(next), done: lines.map(str::to_owned).collect() })
    }

    /// Replaces the file atomically: it holds the old state or the new one.
    fn save(&self, file: &Path) -> anyhow::Result<()> {
        let mut text = format!("{}\n", self.next);
        for job in &self.done {
            text.push_str(job);
            text.push('\n');
        }
        let temporary = file.with_extension("new");
        std::fs::write(&temporary, text)?;
        std::fs::rename(&temporary, file).context("the state cannot be saved")
    }
}
