//! Startup time with a large journal that is not in the page cache.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use journal_client::{Entry, Journal, RemoteJournal, Settings};
use tokio::time::{Instant, sleep, timeout};

use super::{Comparison, Figure, Plan, Table, print_step, range, worst};
use local_cluster::{Cluster, Options, Timers};

pub const NAMES: [&str; 2] = ["restart_one", "restart_all"];

const ENTRY_BYTES: usize = 16 << 10;
const IN_FLIGHT: usize = 64;
const ROUNDS: usize = 3;

pub async fn measure(plan: &Plan, table: &mut Table) -> anyhow::Result<()> {
    let dir = plan.fresh("restart")?;
    let cluster = Cluster::start(Options {
        dir: Some(dir.path().to_owned()),
        timers: Timers::Production,
        ..Options::default()
    })
    .await?;
    let journal = cluster.journal("figures").await?;
    print_step(format!(
        "filling a journal with {} MiB",
        plan.restart_bytes >> 20
    ));
    fill(&journal, plan.restart_bytes).await?;

    print_step("restarting one node of three, without page cache");
    let mut one = Vec::new();
    for number in 0..ROUNDS {
        let node = cluster.node(number % 3);
        node.kill9();
        drop_page_cache(&node.dir())?;
        let begun = Instant::now();
        node.start()?;
        while let Err(why) = node.ready().await {
            anyhow::ensure!(
                begun.elapsed() < Duration::from_secs(120),
                "the node does not become ready: {why}"
            );
            sleep(Duration::from_millis(2)).await;
        }
        one.push(begun.elapsed().as_secs_f64());
        sleep(Duration::from_secs(1)).await;
    }
    table.push(Figure {
        name: NAMES[0].into(),
        what: "1 GB of journal, page cache dropped: one node from process start to ready, worst"
            .into(),
        unit: "s",
        comparison: Comparison::Below,
        target: 2.0,
        value: Some(worst(&one)),
        note: range(&one, 2),
    });

    print_step("restarting all three nodes, without page cache");
    let mut all = Vec::new();
    for _ in 0..ROUNDS {
        cluster.nodes().iter().for_each(|node| node.kill9());
        for node in cluster.nodes() {
            drop_page_cache(&node.dir())?;
        }
        let begun = Instant::now();
        for node in cluster.nodes() {
            node.start()?;
        }
        first_append(&cluster, &journal).await?;
        all.push(begun.elapsed().as_secs_f64());
        cluster.wait_ready().await?;
    }
    table.push(Figure {
        name: NAMES[1].into(),
        what:
            "1 GB of journal, page cache dropped: all nodes from process start to the first acknowledged append, worst"
                .into(),
        unit: "s",
        comparison: Comparison::Below,
        target: 4.0,
        value: Some(worst(&all)),
        note: range(&all, 2),
    });
    Ok(())
}

pub(super) async fn fill(journal: &RemoteJournal, bytes: u64) -> anyhow::Result<()> {
    let stream = journal.appender().await?;
    let payload = bytes::Bytes::from(vec![0x5a; ENTRY_BYTES]);
    for _ in 0..bytes / (ENTRY_BYTES * IN_FLIGHT) as u64 {
        let entries = (0..IN_FLIGHT)
            .map(|_| Entry::new(payload.clone()))
            .collect();
        for ticket in stream.append(entries).await {
            ticket.await.context("cannot fill the journal")?;
        }
    }
    Ok(())
}

/// Appends one entry, and retries until that succeeds. Uses a new client, because the old one may
/// still be backing off after its failed connections, and that wait would count as startup time.
async fn first_append(cluster: &Cluster, journal: &RemoteJournal) -> anyhow::Result<()> {
    let deadline = Instant::now() + Duration::from_secs(60);
    let settings = Settings {
        leader_timeout: Duration::from_secs(60),
        ..Settings::default()
    };
    let client = cluster.client_with(settings)?;
    loop {
        let append = client.journal_with_id(journal.id());
        match timeout(Duration::from_secs(60), append.append(Entry::new("first"))).await {
            Ok(Ok(_)) => return Ok(()),
            failed if Instant::now() > deadline => anyhow::bail!("no append succeeded: {failed:?}"),
            _ => sleep(Duration::from_millis(2)).await,
        }
    }
}

/// Drops the page cache of all files in `dir`.
fn drop_page_cache(dir: &Path) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            drop_page_cache(&path)?;
        } else if path.is_file() {
            let file = File::open(&path)?;
            // Sync first, because the kernel does not drop dirty pages.
            file.sync_all()?;
            sys::drop_page_cache(&file);
        }
    }
    Ok(())
}

/// A system call that the standard library does not offer.
#[allow(unsafe_code)]
mod sys {
    use std::fs::File;
    use std::os::fd::AsRawFd;

    pub fn drop_page_cache(file: &File) {
        // SAFETY: gives advice about an open descriptor; no memory is involved.
        unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
    }
}
