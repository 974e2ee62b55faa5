//! `etcd-adapter archive`: archives the journal that a cluster's adapters use, and reads the
//! archive.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::{Args, Subcommand};
use etcd_recovery::archive::as_of::JournalAsOf;
use etcd_recovery::archive::branches::{self, branches};
use etcd_recovery::archive::copy::ArchiveCopier;
use etcd_recovery::archive::moment::{Moment, time};
use etcd_recovery::archive::store::Archive;
use etcd_recovery::metrics;
use etcd_recovery::recover::Recoverer;
use etcd_recovery::rehearsal::verify_repeatedly;
use etcd_recovery::restore::{PointInTimeJournal, env};
use etcd_recovery::transfer::{unless_stopped, until_stopped};
use etcd_replica::end::AdapterEndReason;
use etcd_server::adapter::Adapter;
use etcd_server::config::{Config, JournalConfig, kind};
use etcd_state::kind::ObjectKind;
use journal_client::Journal;
use journal_service::values::duration;

use crate::flags::{JournalFlags, WorkDirFlags};
use crate::local::find_nodes;
use crate::places::{JOURNAL_PREFIX, connect, place_of, source_of};
use crate::recover;

#[derive(Subcommand)]
#[command(after_help = "\
Archives are `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX` or directories. Credentials and \
endpoints come from the variables of the providers' own tools (AWS_ACCESS_KEY_ID, AWS_ENDPOINT, ...). If \
ETCD_ARCHIVE_KEY_FILE names a key file, the archive is encrypted, and every command that reads it needs that variable. \
With --kind, every command uses the folder KIND inside the archive.

Examples:
  etcd-adapter archive run --to s3://backup/prod --keep 14d
  etcd-adapter archive list --from s3://backup/prod
  etcd-adapter restore --from s3://backup/prod --at 'yesterday 14:03' --file then.db")]
pub enum ArchiveCommand {
    /// Copy a running journal and its checkpoints to an archive, until the process is stopped
    Run(Box<Run>),
    /// Show which moments an archive can restore
    #[command(after_help = "Example:\n  etcd-adapter archive list --from s3://backup/prod")]
    List {
        /// The archive
        #[arg(long, value_name = "PLACE")]
        from: String,
        /// Show the archive of this kind's journal
        #[arg(long, value_name = "events|leases|pods")]
        kind: Option<ObjectKind>,
    },
    /// Serve an earlier moment to etcd clients. Their writes are kept only in memory
    Serve(Box<Serve>),
}

#[derive(Args)]
#[command(
    mut_arg("journal", |flag| flag.help("The journal to archive [default: kubernetes]")),
    mut_arg("kind", |flag| flag.help(
        "Archive the journal of this kind, to PLACE/KIND. Adds 100, 200 or 300 to the ports of --metrics-listen and \
         --endpoints"
    )),
    after_help = "\
Examples:
  etcd-adapter archive run --to s3://backup/prod --keep 14d
  etcd-adapter archive run --to /mnt/backup --every 1m30s
  etcd-adapter archive run --to s3://backup/prod --fence /bin/is-gone"
)]
pub struct Run {
    /// The archive to write
    #[arg(long, value_name = "PLACE")]
    to: String,
    /// Longest time until an entry is archived
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    every: Duration,
    /// Keep the moments of this period, and delete the data that only older moments need [default:
    /// keep everything]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    keep: Option<Duration>,
    /// Time between two trial restores, which compare the result with the hashes that the adapters
    /// reported. The first trial runs soon after the start. 0s disables trials
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = duration)]
    verify_every: Duration,
    /// Where to serve metrics for Prometheus
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:2384")]
    metrics_listen: String,
    /// The format of log lines
    #[arg(
        long = "log-format",
        value_name = "json|console",
        env = "ETCD_LOG_FORMAT",
        default_value = "json"
    )]
    #[arg(action = clap::ArgAction::Set, value_parser = journal_service::log::is_json)]
    pub is_log_json: bool,
    #[command(flatten)]
    work: WorkDirFlags,
    #[command(flatten)]
    journal: JournalFlags,
    #[command(
        flatten,
        next_help_heading = "To recover after a quorum loss (without --fence, only to alert)"
    )]
    recover: recover::RecoveryFlags,
}

#[derive(Args)]
#[command(
    mut_arg("journal", |flag| flag.hide(true)),
    after_help = "\
Examples:
  etcd-adapter archive serve --from s3://backup/prod --at '2 hours ago' -- \\
    --listen-client-urls unix://then:0 --advertise-client-urls unix://then:0
  etcd-adapter archive serve --from journal:kubernetes --at 7000 -- \\
    --listen-client-urls unix://then:0 --advertise-client-urls unix://then:0"
)]
pub struct Serve {
    /// The archive, or `journal:NAME` to read the untrimmed entries of a running journal
    #[arg(long, value_name = "PLACE")]
    from: String,
    #[command(flatten)]
    when: MomentFlags,
    #[command(flatten)]
    work: WorkDirFlags,
    #[command(flatten)]
    journal: JournalFlags,
    /// Flags of an adapter, after `--`
    #[arg(last = true, value_name = "FLAGS")]
    flags: Vec<String>,
}

#[derive(Args, Default, PartialEq)]
pub struct MomentFlags {
    /// `yesterday 14:03`, `today 09:30:15` or `2026-12-24 14:03` (days and times in UTC),
    /// `2 hours ago`, or a position [default: the newest moment]
    #[arg(long, value_name = "MOMENT")]
    pub at: Option<Moment>,
    /// The timeline, if the archive has several: see `archive list` [default: the latest one at
    /// that moment, unless the archive has two branches]
    #[arg(long)]
    pub timeline: Option<String>,
}

pub async fn run(command: ArchiveCommand) -> anyhow::Result<()> {
    match command {
        ArchiveCommand::Run(run) => archive(*run).await,
        ArchiveCommand::List { from, kind } => list(&Archive::open(&place_of(&from, kind))?).await,
        ArchiveCommand::Serve(args) => serve(*args).await,
    }
}

async fn serve(
    Serve {
        from,
        when,
        work,
        mut journal,
        flags,
    }: Serve,
) -> anyhow::Result<()> {
    find_nodes(&mut journal, &[]).await;
    let work = work.begin()?;
    let from = source_of(&from, &journal)?;
    let PointInTimeJournal { journal, end, .. } =
        open(&from, &when, || Ok(journal.journal()?)).await?;
    let config = Config::ephemeral(flags)?;
    let journal: Arc<dyn Journal> = Arc::new(JournalAsOf::new(journal, end.until).await?);
    let starting = Adapter::start_in(config, env(work.path()), Some(journal), None);
    let mut adapter =
        unless_stopped(async { starting.await.map_err(AdapterEndReason::into_error) }).await?;
    println!(
        "Serving the cluster as it was at {end}, at {}.",
        adapter.addresses.join(", ")
    );
    println!("What clients write here is kept in memory until this program ends.");
    if let Some(end) = until_stopped(adapter.failed()).await? {
        return Err(end.into_error());
    }
    adapter.shutdown().await;
    Ok(())
}

async fn archive(run: Run) -> anyhow::Result<()> {
    let Run {
        to,
        every,
        keep,
        verify_every,
        metrics_listen,
        work,
        journal,
        recover,
        ..
    } = run;
    // A server is told its nodes, because its cluster must not depend on what else has started.
    let journal = journal.journal()?;
    let archive = Archive::open(&place_of(&to, journal.kind))?;
    let metrics_listen = match journal.kind {
        Some(kind) => kind::address_of(&metrics_listen, kind).with_context(|| {
            format!(
                "cannot add {} to the port of --metrics-listen",
                kind.port_offset()
            )
        })?,
        None => metrics_listen,
    };
    let cluster = connect(&journal)?;
    let listener = journal_client::transport::listen(&metrics_listen).await;
    let listener = listener
        .with_context(|| format!("cannot listen at {metrics_listen}: choose --metrics-listen"))?;
    let recoverer = Recoverer {
        archive: Some(archive.clone()),
        ..recover.recoverer(&journal, work.clone(), true)?
    };
    let nodes = cluster.fresh().admin();
    let copier = ArchiveCopier {
        keep,
        ..ArchiveCopier::new(cluster, journal.name.clone(), archive.clone()).with_interval(every)
    };
    let verifying = verify_repeatedly(&copier, verify_every, || work.begin());
    let metrics = &copier.metrics;
    let serving = metrics::serve(listener, metrics.clone());
    let reporting = copier.keep_reporting(nodes);
    let others = async { tokio::join!(verifying, recoverer.watch(metrics), serving, reporting) };
    copier.run(until_stopped(others)).await??;
    Ok(())
}

/// Opens an archive or a running journal. `journal` says how to reach the latter.
pub async fn open(
    from: &str,
    when: &MomentFlags,
    journal: impl Fn() -> anyhow::Result<JournalConfig>,
) -> anyhow::Result<PointInTimeJournal> {
    let moment = when.at.unwrap_or(Moment::Newest);
    if let Some(name) = from.strip_prefix(JOURNAL_PREFIX) {
        let journal = JournalConfig {
            name: name.parse()?,
            ..journal()?
        };
        return PointInTimeJournal::of_journal(&connect(&journal)?, &journal.name, moment).await;
    }
    let name = journal().ok().map(|journal| journal.name);
    let name = name.as_ref().map(|name| name.as_str());
    PointInTimeJournal::of_archive(
        &Archive::open(from)?,
        when.timeline.as_deref(),
        name,
        moment,
    )
    .await
}

async fn list(archive: &Archive) -> anyhow::Result<()> {
    let row = |cells: [&str; 6]| {
        let [timeline, journal, from, to, checkpoints, size] = cells;
        println!(
            "{timeline:<47}  {journal:<16}  {from:<19}  {to:<19}  {checkpoints:>11}  {size:>9}"
        );
    };
    let timelines = archive.timelines().await?;
    row([
        "TIMELINE",
        "JOURNAL",
        "FIRST MOMENT (UTC)",
        "LAST MOMENT (UTC)",
        "CHECKPOINTS",
        "SIZE",
    ]);
    for (timeline, record) in &timelines {
        let name = record
            .as_ref()
            .map_or("(unreadable)", |record| &record.name);
        let contents = archive.contents(*timeline).await?;
        for stretch in contents.stretches() {
            let size = format!("{:.1} MB", stretch.bytes as f64 / 1e6);
            let from = time(stretch.from_ms);
            let to = time(stretch.to_ms);
            row([
                &timeline.to_string(),
                name,
                &from,
                &to,
                &stretch.checkpoints.to_string(),
                &size,
            ]);
        }
    }
    let branches = branches(archive, None, Moment::Newest).await?;
    if branches.len() > 1 {
        println!("Take care: {}", branches::describe(&branches));
    }
    if !timelines.is_empty() {
        println!(
            "The archive is {}encrypted.",
            if archive.has_key() { "" } else { "not " }
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    #[test]
    fn a_kind_has_an_archive_and_a_journal_of_its_own() {
        let source = |from: &str, args: &[&str]| {
            let command = JournalFlags::augment_args(clap::Command::new("x"));
            let matches = command.no_binary_name(true).get_matches_from(args);
            source_of(from, &JournalFlags::from_arg_matches(&matches).unwrap()).unwrap()
        };
        let nodes = "--journal-endpoints=127.0.0.1:7400";
        assert_eq!(source("/mnt/backup", &["--kind=pods"]), "/mnt/backup/pods");
        for (from, of_pods) in [
            ("s3://backup/prod/", "s3://backup/prod/pods"),
            ("journal:kubernetes", "journal:kubernetes-pods"),
            (
                "journal:kubernetes-pods.closed-7",
                "journal:kubernetes-pods.closed-7",
            ),
        ] {
            assert_eq!(source(from, &[nodes]), from);
            assert_eq!(source(from, &[nodes, "--kind=pods"]), of_pods);
        }
    }
}
