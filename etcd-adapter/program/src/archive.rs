//! The program `etcd-archive`: archives the journal that a cluster's adapters use, and restores any archived moment.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use etcd_adapter::adapter::Adapter;
use etcd_adapter::config::{Journal as JournalConfig, journal_flags};
use etcd_adapter::transfer::{Content, Destination, Line, journal_of, unless_stopped, until_stopped};
use etcd_archive::as_of::AsOf;
use etcd_archive::copy::{Copier, Open};
use etcd_archive::journal::ArchivedJournal;
use etcd_archive::metrics::{self, Metrics};
use etcd_archive::moment::{End, Moment, end_in_archive, end_in_journal, time};
use etcd_archive::restore::{env, ephemeral, restore, verify};
use etcd_archive::store::{Archive, Contents, Timeline};
use futures::FutureExt;
use journal_client::{Cluster, Description, Journal, Settings, TcpConnector};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Exit code for a bad command line.
const USAGE: u8 = 2;
/// Before the first trial restore, the archiver lists the archive repeatedly, until the archive holds enough for a
/// restore. This is the shortest time between two such listings. The limit exists because object stores charge for each
/// request.
const LIST_EVERY_MIN: Duration = Duration::from_secs(1);
/// Marks a `--from` that names a running journal instead of an archive.
const JOURNAL_PREFIX: &str = "journal:";

/// Archives the journal of a cluster, and restores the cluster's state at any archived moment
#[derive(Parser)]
#[command(
    name = "etcd-archive",
    version,
    after_help = "\
Archives are `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX` or directories. Credentials and endpoints
come from the variables of the providers' own tools (AWS_ACCESS_KEY_ID, AWS_ENDPOINT, ...).

Examples:
  etcd-archive run --to s3://backup/prod --keep 14d --journal-endpoints 10.0.0.1:7400,10.0.0.2:7400
  etcd-archive list --from s3://backup/prod
  etcd-archive restore --from s3://backup/prod --at 'yesterday 14:03' --file then.db
  etcd-archive serve --from s3://backup/prod --at '2 hours ago' -- \\
    --listen-client-urls http://127.0.0.1:2399 --advertise-client-urls http://127.0.0.1:2399"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Copy a running journal and its checkpoints to an archive, until the process is stopped
    Run(Run),
    /// Show which moments an archive can restore
    List {
        /// The archive
        #[arg(long, value_name = "PLACE")]
        from: String,
    },
    /// Do a trial restore of the newest moment, and compare the result with the hashes that the adapters reported
    Verify {
        /// The archive
        #[arg(long, value_name = "PLACE")]
        from: String,
        #[command(flatten)]
        work: Work,
    },
    /// Restore an earlier moment into a new journal or an etcd snapshot file
    Restore {
        #[command(flatten)]
        source: Source,
        /// Write an etcd snapshot to this file, instead of creating the journal that --journal names
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Nodes of the journal in `--from journal:NAME`, if it is in another cluster [default: --journal-endpoints]
        #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',', conflicts_with = "file")]
        from_endpoints: Vec<String>,
        #[command(flatten)]
        work: Work,
    },
    /// Serve an earlier moment to etcd clients. Their writes are kept only in memory
    Serve {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        work: Work,
        /// Flags of etcd-adapter, after `--`
        #[arg(last = true, value_name = "FLAGS")]
        flags: Vec<String>,
    },
}

#[derive(Args)]
struct Run {
    /// The archive to write
    #[arg(long, value_name = "PLACE")]
    to: String,
    /// Longest time until an entry is archived
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = humantime::parse_duration)]
    every: Duration,
    /// Time between two archived checkpoints. A restore replays the entries after the last checkpoint
    #[arg(long, value_name = "TIME", default_value = "6h", value_parser = humantime::parse_duration)]
    checkpoint_every: Duration,
    /// Keep the moments of this period, and delete the data that only older moments need [default: keep everything]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    keep: Option<Duration>,
    /// Time between two trial restores, which compare the result with the hashes that the adapters reported. The first
    /// trial runs soon after the start. 0s disables trials
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = humantime::parse_duration)]
    verify_every: Duration,
    /// Where to serve metrics for Prometheus
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:2384")]
    listen_metrics: String,
    #[command(flatten)]
    work: Work,
}

#[derive(Args)]
struct Source {
    /// The archive, or `journal:NAME` to read the untrimmed entries of a running journal
    #[arg(long, value_name = "PLACE")]
    from: String,
    /// `yesterday 14:03`, `today 09:30:15` or `2026-12-24 14:03` (days and times in UTC), `2 hours ago`, or a position
    /// [default: the newest moment]
    #[arg(long, value_name = "MOMENT")]
    at: Option<Moment>,
    /// The timeline, if the archive has several: see `list` [default: the one that was written last]
    #[arg(long)]
    timeline: Option<String>,
}

#[derive(Args)]
struct Work {
    /// Directory for a temporary copy of the data [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
}

impl Work {
    fn begin(&self) -> anyhow::Result<TempDir> {
        let dir = self.work_dir.clone().unwrap_or_else(std::env::temp_dir);
        let work_dir = tempfile::Builder::new().prefix("etcd-archive-").tempdir_in(&dir);
        work_dir.with_context(|| format!("cannot write to {}: choose another --work-dir", dir.display()))
    }
}

fn main() -> ExitCode {
    let mut command = Cli::command();
    for name in ["run", "restore", "serve"] {
        command = command.mut_subcommand(name, |command| command.args(journal_flags()));
    }
    let matches = command.get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let flags = matches.subcommand().map(|(_, flags)| flags);
    let level = if matches!(cli.command, Command::Run(_) | Command::Serve { .. }) { "info" } else { "warn" };
    let filter = std::env::var("RUST_LOG").unwrap_or_else(|_| level.into());
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(false).init();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let done = runtime.context("cannot start the async runtime").and_then(|runtime| {
        let done = runtime.block_on(run(cli.command, flags));
        runtime.shutdown_background();
        done
    });
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("etcd-archive: {error:#}");
            if error.is::<etcd_adapter::config::LoadError>() { ExitCode::from(USAGE) } else { ExitCode::FAILURE }
        }
    }
}

async fn run(command: Command, flags: Option<&ArgMatches>) -> anyhow::Result<()> {
    let journal = || journal_of(flags.context("this command does not take journal flags")?);
    match command {
        Command::Run(run) => archive(run, journal()?).await,
        Command::List { from } => list(&Archive::open(&from)?).await,
        Command::Verify { from, work } => {
            let archive = Archive::open(&from)?;
            let (timeline, _) = choose(&archive, None).await?;
            let (base, end) = unless_stopped(verify(&archive, timeline, work.begin()?.path())).await?;
            println!("The archive restores the right state: replayed from {base} to {end}.");
            Ok(())
        }
        Command::Restore { source, file, from_endpoints, work } => {
            let is_journal = source.from.starts_with(JOURNAL_PREFIX);
            ensure!(is_journal || from_endpoints.is_empty(), "--from-endpoints needs --from journal:NAME");
            let destination = match &file {
                Some(file) => {
                    ensure!(!file.exists(), "{} exists already", file.display());
                    None
                }
                None => Some(Destination::new(journal()?).await?),
            };
            let work = work.begin()?;
            let from = || {
                let mut from = journal()?;
                if !from_endpoints.is_empty() {
                    from.endpoints.clone_from(&from_endpoints);
                }
                anyhow::Ok(from)
            };
            let Past { journal, end, history } = open(&source, from).await?;
            println!("Restoring the cluster as it was at {end}.");
            let mut content = unless_stopped(restore(journal, &history, work.path())).await?;
            match (file, destination) {
                (Some(file), _) => write_file(&content, &file),
                (None, Some(destination)) => destination.fill(&mut content, true).await,
                (None, None) => bail!("name a --file or a --journal"),
            }
        }
        Command::Serve { source, work, flags } => {
            let work = work.begin()?;
            let Past { journal, end, .. } = open(&source, &journal).await?;
            let config = ephemeral(flags)?;
            let journal: Arc<dyn Journal> = Arc::new(AsOf::new(journal, end.until).await?);
            let starting = Adapter::start_in(config, env(work.path()), Some(journal), None);
            let mut adapter = unless_stopped(starting).await?;
            println!("Serving the cluster as it was at {end}, at {}.", adapter.addresses.join(", "));
            println!("What clients write here is kept in memory until this program ends.");
            if let Some(error) = until_stopped(adapter.failed()).await? {
                return Err(error);
            }
            adapter.shutdown().await;
            Ok(())
        }
    }
}

fn connect(journal: &JournalConfig) -> anyhow::Result<Cluster> {
    let connector = Arc::new(TcpConnector::new(journal.tls.clone(), journal.allow_plaintext)?);
    Ok(Cluster::new(journal.endpoints.clone(), connector, Settings::default())?)
}

async fn archive(run: Run, journal: JournalConfig) -> anyhow::Result<()> {
    let Run { to, every, checkpoint_every, keep, verify_every, listen_metrics, work } = run;
    let (archive, cluster) = (Archive::open(&to)?, connect(&journal)?);
    let metrics = Arc::new(Metrics::default());
    let listener = TcpListener::bind(&listen_metrics).await;
    let listener = listener.with_context(|| format!("cannot listen at {listen_metrics}: choose --listen-metrics"))?;
    let name = journal.name.clone();
    let open: Open = Arc::new(move || {
        let (cluster, name) = (cluster.clone(), name.clone());
        async move { Ok(Arc::new(cluster.journal(&name).await?) as Arc<dyn Journal>) }.boxed()
    });
    let copier = Copier { open, archive: archive.clone(), every, checkpoint_every, keep, metrics: metrics.clone() };
    let verifying = async {
        if verify_every.is_zero() {
            return;
        }
        // Run the first trial as soon as the archive can be restored, because an archiver that is restarted often may
        // never run for a whole `verify_every`. If the wait times out, run the trial anyway: it fails, and logs why
        // nothing can be restored.
        let _ = timeout(verify_every, until_restorable(&archive, every)).await;
        loop {
            let verified = async {
                let (timeline, _) = choose(&archive, None).await?;
                verify(&archive, timeline, work.begin()?.path()).await
            };
            match verified.await {
                Ok((base, end)) => {
                    metrics.last_verified.store(metrics::now_ms() / 1000, Ordering::Relaxed);
                    tracing::info!(%base, %end, "the archive restores the right state");
                }
                Err(error) => {
                    metrics.verify_failures.fetch_add(1, Ordering::Relaxed);
                    tracing::error!("a trial restore of the archive failed: {error:#}");
                }
            }
            sleep(verify_every).await;
        }
    };
    until_stopped(async { tokio::join!(copier.run(), verifying, metrics::serve(listener, metrics.clone())) }).await?;
    Ok(())
}

/// Waits until the archive can be replayed up to its end. `every` is the interval at which the copier writes to the
/// archive, so checking more often would find nothing new.
async fn until_restorable(archive: &Archive, every: Duration) {
    loop {
        sleep(every.max(LIST_EVERY_MIN)).await;
        if let Ok((_, contents)) = choose(archive, None).await
            && contents.end().is_some_and(|end| contents.bases_before(end).next().is_some())
        {
            return;
        }
    }
}

/// Chooses the timeline with this name, or by default the one written last. Returns it with its archived contents.
async fn choose(archive: &Archive, name: Option<&str>) -> anyhow::Result<(Timeline, Contents)> {
    let mut chosen: Option<(Timeline, Contents)> = None;
    let written = |contents: &Contents| contents.timed_parts().next_back().map(|part| part.time_ms);
    for (timeline, _) in archive.timelines().await? {
        if name.is_some_and(|name| name != timeline.to_string()) {
            continue;
        }
        let contents = archive.contents(timeline).await?;
        if chosen.as_ref().is_none_or(|(_, chosen)| written(&contents) > written(chosen)) {
            chosen = Some((timeline, contents));
        }
    }
    chosen.context("the archive is empty, or lacks the requested timeline: see `etcd-archive list`")
}

/// A journal that ends at a moment.
struct Past {
    journal: Arc<dyn Journal>,
    end: End,
    /// The journal's description, with its checkpoints. Whenever a replay reaches the position of one of these
    /// checkpoints, the replayed state is compared with that checkpoint.
    history: Description,
}

async fn open(source: &Source, journal: impl Fn() -> anyhow::Result<JournalConfig>) -> anyhow::Result<Past> {
    let moment = source.at.unwrap_or(Moment::Newest);
    if let Some(name) = source.from.strip_prefix(JOURNAL_PREFIX) {
        let journal = JournalConfig { name: name.parse()?, ..journal()? };
        let running: Arc<dyn Journal> = Arc::new(connect(&journal)?.journal(&journal.name).await?);
        let end = end_in_journal(&*running, moment).await?;
        let journal = AsOf::new(running, end.until).await?;
        let history = journal.describe().await?;
        return Ok(Past { journal: Arc::new(journal), end, history });
    }
    let archive = Archive::open(&source.from)?;
    let (timeline, contents) = choose(&archive, source.timeline.as_deref()).await?;
    let end = end_in_archive(&archive, &contents, moment).await?;
    let (journal, history) = ArchivedJournal::open(&archive, timeline, end.until).await?;
    Ok(Past { journal: Arc::new(journal), end, history })
}

fn write_file(content: &Content, path: &Path) -> anyhow::Result<()> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut file = BufWriter::new(tempfile::NamedTempFile::new_in(directory)?);
    let mut line = Line::new("written", content.state().logical_bytes());
    content.write_file(&mut file, &mut |rows, bytes| line.show(rows, bytes))?;
    drop(line);
    file.flush()?;
    let file = file.into_inner().map_err(|error| error.into_error())?;
    file.as_file().sync_all()?;
    let _: File = file.persist_noclobber(path)?;
    let state = content.state();
    println!("{} has revision {} and {} keys.", path.display(), state.revision(), state.index().live());
    println!("Next: `etcd-adapter restore {}`, or `etcdutl snapshot restore`.", path.display());
    Ok(())
}

async fn list(archive: &Archive) -> anyhow::Result<()> {
    let row = |cells: [&str; 6]| {
        let [timeline, journal, from, to, checkpoints, size] = cells;
        println!("{timeline:<20}  {journal:<16}  {from:<19}  {to:<19}  {checkpoints:>11}  {size:>9}");
    };
    row(["TIMELINE", "JOURNAL", "FIRST MOMENT (UTC)", "LAST MOMENT (UTC)", "CHECKPOINTS", "SIZE"]);
    for (timeline, record) in archive.timelines().await? {
        let contents = archive.contents(timeline).await?;
        for stretch in contents.stretches() {
            let size = format!("{:.1} MB", stretch.bytes as f64 / 1e6);
            let (from, to) = (time(stretch.from_ms), time(stretch.to_ms));
            row([&timeline.to_string(), &record.name, &from, &to, &stretch.checkpoints.to_string(), &size]);
        }
    }
    Ok(())
}
