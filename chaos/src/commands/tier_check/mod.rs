//! `chaos tier-check`: tests whether this machine and the journal's nodes hold a tier.
//!
//! The check runs an adapter in its own process, on a scratch journal. So the cluster's journal
//! gets no entry and no checkpoint from it, and no process outlives it. It deletes the scratch
//! journal and its store at the end. If it is killed, the next check deletes them.

mod trial;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use etcd_recovery::transfer::unless_stopped;
use etcd_recovery::work::WorkDir;
use etcd_replica::end::AdapterEndReason;
use etcd_replica::partitions::ClusterSizeTier;
use etcd_replica::partitions::needs::{self, size, tier_named};
use etcd_replica::process::store_space;
use etcd_server::adapter::Adapter;
use etcd_server::config::{self, Config, JournalConfig, JournalFlags, JournalSource};
use futures::future::try_join_all;
use journal_client::{
    ClientSettings, Cluster, Error, ReadJournal, RefusalReason, TcpConnector, TrimPolicy,
};
use journal_service::log::LoggingConfig;
use journal_service::{stderr, values};
use proto::JournalName;
use tokio::time::sleep;

use trial::Trial;

/// The scratch journal. It is the only journal that the check writes to or deletes.
const JOURNAL: &str = "etcd-adapter-tier-check";
/// A journal is in use if it grows within this time. Even an idle adapter writes an entry every
/// second.
const WATCHED: Duration = Duration::from_secs(3);
/// Seconds to wait for free disk space, because the nodes delete the files of an earlier check in
/// the background.
const FREE_WAIT_S: u32 = 5;
/// How long a call waits for a leader of the journal, so that the check survives a failover.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(clap::Args)]
#[command(mut_arg("journal", |arg| arg.hide(true)), mut_arg("kind", |arg| arg.hide(true)))]
#[command(after_help = "\
Run it on an adapter's machine, while no adapter of this cluster runs. It needs a certificate that may create \
journals. It fills a scratch journal to the tier's bytes, sends the tier's writes to its watchers through a compaction \
and a checkpoint, and deletes the journal again. The exit status is 0 only if the tier holds.

Examples:
  chaos tier-check small --data-dir /run/etcd-adapter --journal-endpoints 127.0.0.1:7400
  chaos tier-check medium --data-dir /run/etcd-adapter --duration 30m --journal-endpoints 10.0.0.1:7400 \\
    --journal-ca-file ca.crt --journal-cert-file admin.crt --journal-key-file admin.key")]
pub struct Args {
    #[arg(value_parser = tier_named)]
    tier: &'static ClusterSizeTier,
    /// A directory on the file system that the adapter's store will use; the check works in a new
    /// directory below it
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The shortest duration of the load; it goes on until a compaction and a checkpoint have ended
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = values::duration)]
    duration: Duration,
    /// Divides all numbers of the tier, for tests of the check itself
    #[arg(long, hide = true, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100))]
    divide_by: u64,
    #[command(flatten)]
    journal: JournalFlags,
}

pub fn run(args: Args) -> anyhow::Result<()> {
    let level = std::env::var("RUST_LOG").unwrap_or_else(|_| "warn".into());
    LoggingConfig {
        level,
        json: false,
        outputs: Vec::new(),
    }
    .begin("chaos")?;
    let runtime = tokio::runtime::Runtime::new().context("cannot start the async runtime")?;
    let done = runtime.block_on(check(args));
    runtime.shutdown_background();
    stderr::flush();
    done
}

async fn check(
    Args {
        tier,
        data_dir,
        duration,
        divide_by,
        journal,
    }: Args,
) -> anyhow::Result<()> {
    let part = if divide_by > 1 {
        format!("1/{divide_by} of ")
    } else {
        String::new()
    };
    let title = format!("{part}the tier {}", tier.name);
    let tier = divided(tier, divide_by);
    let journal = JournalConfig {
        name: JOURNAL.parse()?,
        // The adapter of a kind would wait for a split of the scratch journal.
        kind: None,
        ..journal.journal()?
    };
    let cluster = connect(&journal)?;
    let name = journal.name.clone();
    // The watchers' connections have both their ends in this process.
    let _ = rlimit::increase_nofile_limit(u64::MAX);

    refuse_use(&cluster, &name).await?;
    let work = WorkDir::below(&data_dir)
        .with_context(|| format!("cannot write to {}", data_dir.display()))?;
    let lacks = check_hardware(&tier, &cluster, work.path()).await?;
    ensure!(
        lacks.is_empty(),
        "this hardware does not hold {title}:\n{}",
        lacks.join("\n")
    );
    let config = adapter_config(journal, work.path())?;
    let (_, is_new) = cluster
        .admin()
        .create(&name, TrimPolicy::Checkpointed, 0)
        .await?;
    ensure!(is_new, "another check has just begun on this cluster");

    let mut running = None;
    let faults = unless_stopped(async {
        let adapter = running.insert(
            Adapter::start(config)
                .await
                .map_err(AdapterEndReason::into_error)?,
        );
        let shared = adapter.shared.clone();
        let address = adapter.addresses.concat();
        let trial = Trial {
            tier: &tier,
            shared: &shared,
            address: &address,
            dir: work.path(),
            duration,
        };
        tokio::select! {
            faults = trial.run() => faults,
            end = adapter.failed() => Err(end.into_error().context("the adapter has failed")),
        }
    })
    .await;
    let deleted = unless_stopped(async {
        if let Some(adapter) = running {
            adapter.abandon().await;
        }
        anyhow::Ok(cluster.admin().delete(&name).await?)
    })
    .await;
    match &deleted {
        Ok(()) => println!("The scratch journal is deleted."),
        Err(error) => println!("The scratch journal could not be deleted: {error:#}"),
    }
    let faults = faults.with_context(|| format!("the check of {title} did not finish"))?;
    ensure!(
        faults.is_empty(),
        "this hardware does not hold {title}:\n{}",
        faults.join("\n")
    );
    println!("This hardware holds {title}.");
    deleted.with_context(|| format!("run `journal delete {JOURNAL}`"))
}

fn connect(journal: &JournalConfig) -> anyhow::Result<Cluster> {
    let connector = Arc::new(TcpConnector::new(
        journal.tls.clone(),
        journal.allow_plaintext,
    )?);
    let settings = ClientSettings {
        leader_timeout: LEADER_TIMEOUT,
        ..ClientSettings::default()
    };
    Ok(Cluster::new(
        journal.endpoints.clone(),
        connector,
        settings,
    )?)
}

/// The needs of memory stay, because an adapter has a fixed cost.
fn divided(tier: &ClusterSizeTier, by: u64) -> ClusterSizeTier {
    ClusterSizeTier {
        bytes: tier.bytes / by,
        objects: tier.objects / by,
        writes_per_second: tier.writes_per_second / by,
        churn_bytes: tier.churn_bytes / by,
        watchers: tier.watchers / by,
        disk_bytes: tier.disk_bytes / by,
        ..*tier
    }
}

/// Fails if any journal is being written, because the check takes all that the disks can give.
/// Otherwise deletes the journal of a check that was killed.
async fn refuse_use(cluster: &Cluster, scratch: &JournalName) -> anyhow::Result<()> {
    let mut journals = cluster
        .admin()
        .list()
        .await
        .context("cannot list the journals")?;
    journals.retain(|journal| journal.parent.is_none());
    let grows = journals.iter().map(|info| async move {
        let journal = cluster.journal_with_id(info.id);
        let before = match journal.check_tail().await {
            Err(Error::Refused(refusal)) if refusal.reason == RefusalReason::Closed => {
                return Ok(false);
            }
            answer => answer?.tail,
        };
        sleep(WATCHED).await;
        anyhow::Ok(journal.check_tail().await?.tail != before)
    });
    let grows = try_join_all(grows)
        .await
        .context("cannot tell whether the cluster is in use")?;
    match journals.iter().zip(grows).find(|(_, grows)| *grows) {
        Some((journal, _)) if journal.name == JOURNAL => {
            bail!("another check is running on this cluster")
        }
        Some((journal, _)) => bail!(
            "the cluster is in use: the journal `{}` is being written. Run the check before go-live, with all \
             adapters stopped",
            journal.name
        ),
        None => {}
    }
    if journals.iter().any(|journal| journal.name == JOURNAL) {
        cluster
            .admin()
            .delete(scratch)
            .await
            .context("cannot delete the journal of an earlier check")?;
        println!("The journal of an earlier check is deleted.");
    }
    Ok(())
}

/// Prints the sizes of memory, tmpfs and disks, and returns those that are too small.
async fn check_hardware(
    tier: &ClusterSizeTier,
    cluster: &Cluster,
    dir: &Path,
) -> anyhow::Result<Vec<String>> {
    let memory = config::machine_memory().map(|bytes| bytes as u64);
    let store = store_space::measure(dir)?.total;
    println!(
        "Memory: {}. File system of the store: {}.",
        memory.map_or("unknown".into(), size),
        size(store)
    );
    let mut disks = free_disks(cluster).await?;
    for _ in 0..FREE_WAIT_S {
        if disks.iter().any(|(_, free)| *free < tier.disk_bytes) {
            sleep(Duration::from_secs(1)).await;
            disks = free_disks(cluster).await?;
        }
    }
    let mut lacks = needs::of_adapter(tier, memory, Some(store));
    for (node, free) in disks {
        println!("Free disk space of the node {node}: {}.", size(free));
        lacks.extend(needs::lack(
            &format!("the free disk space of the node {node}"),
            free,
            tier.disk_bytes,
        ));
    }
    Ok(lacks)
}

async fn free_disks(cluster: &Cluster) -> anyhow::Result<Vec<(String, u64)>> {
    let mut disks = Vec::new();
    for (address, status) in cluster.admin().status_of_all().await {
        let status = status.with_context(|| format!("the node at {address} does not answer"))?;
        let disk = status
            .disk
            .with_context(|| format!("the node at {address} does not show its disk"))?;
        disks.push((status.name, disk.free_bytes));
    }
    Ok(disks)
}

/// An adapter with the default settings, which serves only this machine.
fn adapter_config(journal: JournalConfig, dir: &Path) -> anyhow::Result<Config> {
    let flags = [
        "etcd-adapter",
        "--name=tier-check",
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:0",
        // Replaced below.
        "--journal-endpoints=127.0.0.1:7400",
        // The verdict reports slow calls.
        "--warning-unary-request-duration=1m",
    ];
    let mut config = Config::load(flags, Default::default())?;
    config.source = JournalSource::Cluster(journal);
    config.data_dir = dir.join("adapter");
    config.peers.listen.clear();
    // The trial decides when the checkpoint begins.
    config.checkpoint_tail_bytes = Some(1);
    config.checkpoint_every = Duration::from_secs(1);
    Ok(config)
}
