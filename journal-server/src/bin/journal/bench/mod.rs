//! `journal bench`: measures this disk, this network and this cluster in one run, so that the journal's latency can be
//! compared with the raw latency of the disk and the network.

mod cpu;
mod disk;
mod journal;
mod lag;
mod load;
mod ping;
mod report;
mod servers;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use clap::ValueEnum;
use journal_client::{Admin, Journal, TailFrom, TrimPolicy};
use journal_service::values::size;
use proto::{JournalId, JournalName, Position};

use crate::connect::Connection;
use crate::exit::Usage;
use load::{Plan, Times};
pub use ping::SERVE as PING_SERVER;
pub use ping::serve as serve_pings;
use report::{Disk, LOAD_HEADER, Load, Report};

#[derive(clap::Args)]
#[command(after_help = "\
Closed loop: each appender waits for its answer before it sends the next entry. Open loop (--rates): entries are
due at fixed times, and latency counts from then, whether or not earlier ones were answered.

Examples:
  journal bench
  journal bench --only closed --appenders 256 --sizes 256 --duration 30
  journal bench --rates 1000,20000 --server-pids 4711,4712,4713")]
pub struct Args {
    /// Name of the temporary journal, which is created and then deleted
    #[arg(long, default_value = "bench")]
    journal: JournalName,
    /// Use the journal even if it exists. It is kept, but all its entries are deleted
    #[arg(long)]
    delete_entries: bool,
    /// Concurrent appenders of the closed loops
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1,16,64,256,1000")]
    appenders: Vec<usize>,
    /// Payload sizes
    #[arg(long, value_name = "SIZE,...", value_delimiter = ',', default_value = "256,4KiB", value_parser = size::<u64>)]
    sizes: Vec<u64>,
    /// Entries per second in the open loops
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "1000,5000")]
    rates: Vec<u64>,
    /// Seconds of each load that are not measured
    #[arg(long, value_name = "SECONDS", default_value_t = 1.0)]
    warm_up: f64,
    /// Seconds of each load that are measured
    #[arg(long, value_name = "SECONDS", default_value_t = 5.0)]
    duration: f64,
    /// Append streams that the appenders share
    #[arg(long, value_name = "N", default_value_t = 4)]
    streams: usize,
    /// Run only these parts
    #[arg(long, value_name = "PART,...", value_delimiter = ',', value_enum)]
    only: Vec<Part>,
    /// Directory for the disk benchmark, on the disk that holds the journals
    #[arg(long, value_name = "DIR", default_value = ".")]
    disk_dir: PathBuf,
    /// Server processes on this machine whose CPU time is counted; by default those that listen at the nodes'
    /// addresses
    #[arg(long, value_name = "PID,...", value_delimiter = ',')]
    server_pids: Vec<u32>,
    /// Read the tail from this node during the open loops, and report how far it is behind the
    /// acknowledgements
    #[arg(long, value_name = "HOST:PORT")]
    tail_node: Option<String>,
    /// Print one JSON object at the end; progress goes to standard error
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Write and sync 4 KiB, in 1 and in 3 concurrent streams
    Disk,
    /// Round trip of one message
    Ping,
    /// Appenders that wait for their answers
    Closed,
    /// Entries due at fixed times
    Open,
}

pub async fn run(connection: &Connection, args: Args) -> anyhow::Result<()> {
    let times = Times { warm_up: seconds(args.warm_up)?, duration: seconds(args.duration)? };
    let wants = |part| args.only.is_empty() || args.only.contains(&part);
    let mut printer = Printer { report: Report::default(), json: args.json, header_printed: false };

    if wants(Part::Disk) {
        for streams in [1, 3] {
            printer.disk(&args.disk_dir, streams, times.duration)?;
        }
    }
    if wants(Part::Ping) {
        printer.ping(times.duration).await?;
    }
    let (closed, open) = (wants(Part::Closed), wants(Part::Open));
    let mut temporary = None;
    if closed || open {
        temporary = drive_journal(connection, &args, times, &mut printer, closed, open).await?;
    }
    if args.json {
        println!("{}", serde_json::to_string_pretty(&printer.report)?);
    }
    // Delete the journal last, so that the measurements are printed even if the deletion fails.
    match temporary {
        Some(journal) => journal.delete().await,
        None => Ok(()),
    }
}

/// A journal that was created for the benchmark.
struct TemporaryJournal {
    admin: Admin,
    name: JournalName,
}

impl TemporaryJournal {
    async fn delete(self) -> anyhow::Result<()> {
        let deleted = self.admin.delete(&self.name).await;
        deleted.with_context(|| format!("cannot delete the journal {}", self.name))
    }
}

async fn drive_journal(
    connection: &Connection,
    args: &Args,
    times: Times,
    printer: &mut Printer,
    closed: bool,
    open: bool,
) -> anyhow::Result<Option<TemporaryJournal>> {
    let admin = connection.admin()?;
    let created = admin.create(&args.journal, TrimPolicy::Free, 0).await;
    let (journal, new) = created.with_context(|| format!("cannot create the journal {}", args.journal))?;
    anyhow::ensure!(
        new || args.delete_entries,
        "the journal {0} exists, and the benchmark would delete its entries: choose another name with --journal, or \
         allow it with --delete-entries",
        args.journal
    );
    // Create one cluster handle per append stream. Handles share no connections, so each stream gets its own.
    let clusters = (0..args.streams.max(1)).map(|_| connection.cluster()).collect::<Result<Vec<_>, _>>()?;
    let for_trims = clusters[0].journal_with_id(journal.id);
    let server_pids = match &args.server_pids[..] {
        [] => servers_here(&admin, printer).await,
        pids => pids.to_vec(),
    };
    for size in &args.sizes {
        let value = value(*size)?;
        let plan = Plan { entry_bytes: value.len(), times, server_pids: server_pids.clone() };
        let appenders: &[usize] = if closed { &args.appenders } else { &[] };
        for one in appenders {
            let target = streams(&clusters, journal.id, &value, *one, None);
            printer.load(load::closed(target, *one, &plan).await);
            trim(&for_trims).await;
        }
        let rates: &[u64] = if open { &args.rates } else { &[] };
        for rate in rates {
            let lag = args.tail_node.as_ref().map(|_| Arc::new(lag::Lag::default()));
            let reader = match (&args.tail_node, &lag) {
                (Some(node), Some(lag)) => {
                    let (connection, node) = (connection.clone(), node.clone());
                    let connect = move || connection.cluster_read_from(TailFrom::Node(node));
                    Some(lag::Reader::start(connect, journal.id, lag.clone())?)
                }
                _ => None,
            };
            let target = streams(&clusters, journal.id, &value, usize::MAX, lag.clone());
            let mut load = load::open(target, *rate, &plan).await;
            if let Some(reader) = reader {
                reader.stop()?;
            }
            load.tail_lag = lag.map(|lag| lag.take(times.warm_up + times.duration));
            printer.load(load);
            trim(&for_trims).await;
        }
    }
    Ok(new.then(|| TemporaryJournal { admin, name: args.journal.clone() }))
}

/// The process ids of the nodes. Empty unless all of them are visible on this machine, because the CPU time of only
/// some nodes would mislead.
async fn servers_here(admin: &Admin, printer: &Printer) -> Vec<u32> {
    let nodes = admin.status_of_all().await.into_iter().filter(|(_, answer)| answer.is_ok());
    servers::at(nodes.map(|(address, _)| address)).unwrap_or_else(|address| {
        printer.print(format!(
            "the servers' CPU time is not counted: no visible process listens at {address} (use --server-pids)"
        ));
        Vec::new()
    })
}

/// Opens the append streams, at most one per appender.
fn streams(
    clusters: &[journal_client::Cluster],
    id: JournalId,
    value: &Bytes,
    appenders: usize,
    lag: Option<Arc<lag::Lag>>,
) -> Arc<journal::Streams> {
    let clusters = &clusters[..clusters.len().min(appenders.max(1))];
    Arc::new(journal::Streams::open(clusters, id, value.clone(), lag))
}

/// Frees disk space between loads. Errors are ignored: if space runs out, the next load reports it.
async fn trim(journal: &impl Journal) {
    if let Ok(tail) = journal.check_tail().await {
        let _: Result<Position, _> = journal.trim(tail.tail).await;
    }
}

/// A payload of pseudo-random bytes, so that compression in the network or the disk cannot improve the results.
fn value(size: u64) -> anyhow::Result<Bytes> {
    let size = usize::try_from(size).context("--sizes")?;
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let bytes = std::iter::repeat_with(|| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    });
    Ok(bytes.take(size).collect::<Vec<u8>>().into())
}

fn seconds(seconds: f64) -> anyhow::Result<Duration> {
    Duration::try_from_secs_f64(seconds).map_err(|_| Usage(format!("{seconds}: not a valid number of seconds")).into())
}

/// Prints each result as soon as it is known, and collects them for the report.
struct Printer {
    report: Report,
    json: bool,
    header_printed: bool,
}

impl Printer {
    fn disk(&mut self, dir: &std::path::Path, streams: usize, duration: Duration) -> anyhow::Result<()> {
        let latency = disk::measure(dir, streams, duration)?;
        let dir = dir.canonicalize()?.display().to_string();
        if streams == 1 {
            self.print(format!("disk of {dir}: write and fdatasync, preallocated, {} bytes", disk::WRITE_BYTES));
        }
        self.print(format!("  {streams} at once   {}", latency.line()));
        self.report.disk.push(Disk { dir, streams, latency });
        Ok(())
    }

    async fn ping(&mut self, duration: Duration) -> anyhow::Result<()> {
        let latency = ping::measure(duration).await?;
        self.print("network of this machine: round trip of one message at a time".into());
        self.print(format!("             {}", latency.line()));
        self.report.ping = Some(latency);
        Ok(())
    }

    fn load(&mut self, load: Load) {
        if !self.header_printed {
            self.header_printed = true;
            self.print(LOAD_HEADER.into());
        }
        self.print(load.line());
        if let Some(lag) = &load.tail_lag {
            self.print(format!("    tail lag after the acknowledgement: {}", lag.line()));
        }
        self.report.loads.push(load);
    }

    fn print(&self, line: String) {
        if self.json { eprintln!("{line}") } else { println!("{line}") }
    }
}
