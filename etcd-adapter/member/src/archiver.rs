//! The archiver of a member with `ETCD_ARCHIVE`: a third child, which does the work of
//! `etcd-adapter archive run` with the member's own connections to the nodes. It never recovers,
//! because only an operator changes the members.
//!
//! Any number of members may write to one archive, because its readers accept parts that overlap.
//! So the members need no election, and the archive has no gap while one of them runs. The archiver
//! is a process of its own, and its failure never stops the member, because neither an object store
//! nor a trial restore may disturb the clients.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use etcd_recovery::archive::copy::{ArchiveCopier, LAST_WRITE_MAX};
use etcd_recovery::archive::store::Archive;
use etcd_recovery::metrics::ArchiverMetrics;
use etcd_recovery::rehearsal::verify_repeatedly;
use etcd_recovery::work::WorkDir;
use etcd_server::config::JournalSource;
use etcd_server::front::listen::ACCEPT_AGAIN;
use etcd_server::front::passed;
use etcd_server::supervisor::restart::{RestartDecision, SupervisedChild, keep_running};
use journal_client::{ArchiveReport, Backoff, Cluster};
use tokio::process::Command;
use tokio::signal::unix::Signal;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::children::{ChildHandle, ChildRole, commands, wait_or_stop};
use super::directory::MemberDirectory;
use super::metrics;
use super::peers::{NodeConnector, PLAIN, PeerConnector, own_cluster};
use super::ports::MemberPortListeners;
use super::settings::MemberSettings;
use super::switch::space;

/// Longest pause between two starts. It is long, because a start may run a trial restore beside the
/// clients.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long the archiver may take to stop before it is killed.
const STOP_MAX: Duration = LAST_WRITE_MAX.saturating_add(Duration::from_secs(2));
/// Time between two trial restores, as by default in `archive run`.
const VERIFY_EVERY: Duration = Duration::from_secs(24 * 3600);

/// The supervisor's handle of the archiver.
pub struct ArchiverHandle {
    settings: Arc<MemberSettings>,
    ports: Arc<MemberPortListeners>,
    handle: ChildHandle,
}

impl ArchiverHandle {
    pub fn new(settings: Arc<MemberSettings>, ports: Arc<MemberPortListeners>) -> ArchiverHandle {
        ArchiverHandle {
            settings,
            ports,
            handle: ChildHandle::default(),
        }
    }

    /// Starts the archiver on these nodes, and restarts it whenever it exits. Does nothing if it
    /// runs, or if the member has no archive.
    pub fn start(&self, endpoints: Vec<String>) -> io::Result<()> {
        if self.settings.archive.is_some() {
            let command = commands(&self.settings, ChildRole::Archiver(endpoints))?;
            let processes = |stops| ArchiverProcesses {
                command: Box::new(command),
                ports: self.ports.clone(),
                stops,
            };
            self.handle.start(|stops| {
                keep_running(
                    "archiver",
                    Backoff::RESTART.up_to(PAUSE_MAX),
                    processes(stops),
                )
            });
        }
        Ok(())
    }

    /// Lets the archiver write the entries that it has received, and waits for its end.
    pub async fn stop(&self) {
        self.handle.stop().await;
    }
}

/// The processes of the archiver, for the restart loop.
struct ArchiverProcesses {
    command: Box<dyn Fn() -> Command + Send + Sync>,
    ports: Arc<MemberPortListeners>,
    stops: mpsc::Receiver<()>,
}

impl SupervisedChild for ArchiverProcesses {
    type Error = anyhow::Error;

    async fn run_process(&mut self) -> anyhow::Result<RestartDecision<String>> {
        Ok(
            match run_archiver((self.command)(), &self.ports, &mut self.stops).await {
                Ok(None) => RestartDecision::Stop,
                Ok(Some(status)) => RestartDecision::After(status.to_string()),
                Err(error) => RestartDecision::After(error.to_string()),
            },
        )
    }

    async fn pause(&mut self, pause: Duration) -> bool {
        timeout(pause, self.stops.recv()).await.is_err()
    }
}

/// Returns `None` if the process was asked to stop.
async fn run_archiver(
    mut command: Command,
    ports: &MemberPortListeners,
    stops: &mut mpsc::Receiver<()>,
) -> io::Result<Option<ExitStatus>> {
    let (ours, theirs) = UnixStream::pair()?;
    passed::send(&ours, &ports.to_node, PLAIN)?;
    passed::send(&ours, &ports.of_archiver, PLAIN)?;
    let process = command
        .arg("archiver")
        .stdin(OwnedFd::from(theirs))
        .spawn()?;
    wait_or_stop("archiver", process, stops, STOP_MAX).await
}

pub fn open_archive(settings: &MemberSettings) -> anyhow::Result<Archive> {
    let place = settings
        .archive
        .as_deref()
        .context("ETCD_ARCHIVE is not set")?;
    // In a container without a volume there, a new directory would take the archive, and vanish
    // with the container.
    ensure!(
        place.contains("://") || Path::new(place).is_dir(),
        "ETCD_ARCHIVE: {place} is no directory: create it, and in a pod, mount a volume there"
    );
    Archive::open(place)
}

/// The work of the archiver's process, until `stop`.
pub async fn work(
    settings: MemberSettings,
    endpoints: Vec<String>,
    mut stop: Signal,
) -> anyhow::Result<()> {
    let (own, _) = passed::receive(io::stdin())?;
    let (scrapes, _) = passed::receive(io::stdin())?;
    let JournalSource::Cluster(journal) = &settings.config.source else {
        anyhow::bail!("a member has no ephemeral journal")
    };
    let directory = MemberDirectory::of(&settings);
    let nodes = NodeConnector {
        peers: PeerConnector::new(&settings)?,
        own,
        address: settings.address.clone(),
        directory,
    };
    let cluster = Cluster::new(endpoints, Arc::new(nodes), Default::default())?;
    let admin = cluster.fresh().admin();
    let archive = match open_archive(&settings) {
        Ok(archive) => archive,
        Err(error) => {
            // Otherwise the status could not tell this member from one that has no archive.
            let unknown = ArchiveReport::default();
            admin.report_archived(&journal.name, unknown).await;
            return Err(error);
        }
    };
    let copier = ArchiveCopier::in_cluster(
        cluster,
        own_cluster(&settings),
        journal.name.clone(),
        archive,
    );
    let copier = ArchiveCopier {
        keep: settings.archive_keep,
        ..copier.with_interval(settings.archive_every)
    };
    tokio::spawn(serve_metrics(
        passed::PassedSocketReceiver::new(scrapes)?,
        copier.metrics.clone(),
    ));

    // A trial restore blocks its thread for short periods. This thread keeps the connections
    // running meanwhile.
    let runtime = tokio::runtime::Handle::current();
    let archive = move || {
        let work = || {
            // In a pod, this directory is usually on the member's disk, where a lack of space stops
            // all writes.
            space::check_copy(&settings, &std::env::temp_dir())?;
            WorkDir::below(&std::env::temp_dir()).context("cannot write to the directory of TMPDIR")
        };
        runtime.block_on(copier.run(async {
            tokio::select! {
                biased;
                _ = stop.recv() => {}
                () = verify_repeatedly(&copier, VERIFY_EVERY, work) => {}
                () = copier.keep_reporting(admin) => {}
            }
        }))
    };
    tokio::task::spawn_blocking(archive).await?
}

async fn serve_metrics(scrapes: passed::PassedSocketReceiver, shown: Arc<ArchiverMetrics>) {
    loop {
        match scrapes.next().await {
            Ok((stream, _)) => metrics::answer(stream, shown.page()),
            Err(_) => sleep(ACCEPT_AGAIN).await,
        }
    }
}
