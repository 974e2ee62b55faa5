//! The node and the adapter of a member on the journal: how they are started, and the handles that
//! the supervisor keeps. They are processes and not threads, because a node exits when its disk
//! hangs, and an adapter is killed when it is stuck, and each must leave the other running.
//!
//! Both ignore SIGTERM, which systemd sends to all processes of a unit, because the adapter must
//! stop before the node. The kernel kills both when the supervisor dies.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use etcd_server::config::{self, Config, JournalSource, OwnNodeConfig};
use etcd_server::supervisor::restart::{RestartDecision, SupervisedChild, keep_running};
use etcd_server::supervisor::{
    self, DataSize, LaunchCommand, MemberLaunch, MemberSupervisorChannels, SupervisorError,
};
use journal_client::Backoff;
use journal_server::process::fatal::ExitReason;
use parking_lot::Mutex;
use proto::NodeId;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::directory::{MemberDirectory, NodePlan};
use super::ports::MemberPortListeners;
use super::settings::{GivenFlags, MemberSettings};

/// The variable in which a child gets its [`ChildAssignment`], as JSON.
pub const ASSIGNMENT: &str = "MEMBER_CHILD";
/// The signal that stops the node or the archiver.
pub const STOP: Signal = Signal::USR1;

/// How long the node may take to stop before it is killed. This is longer than the node's own
/// limit.
const STOP_MAX: Duration = Duration::from_secs(12);
/// Starts in a row at which the node may refuse its settings or its directory before the member
/// exits. One refusal is not enough, because the node of a killed supervisor may hold the
/// directory's lock for a moment.
const REFUSALS_MAX: u32 = 4;
/// jemalloc's settings for the node, as in `journal-server`: return freed memory to the system even
/// while idle.
const NODE_ALLOCATOR: &str = "background_thread:true,dirty_decay_ms:1000,muzzy_decay_ms:0";

/// Everything that a child needs to know.
#[derive(Serialize, Deserialize)]
pub struct ChildAssignment {
    pub given: GivenFlags,
    pub role: ChildRole,
    /// The supervisor's process id.
    pub supervisor: u32,
}

#[derive(Serialize, Deserialize)]
pub enum ChildRole {
    Node(NodePlan),
    Adapter(AdapterPlan),
    /// With the addresses of nodes.
    Archiver(Vec<String>),
    /// The jobs of a switch.
    Job(serde_json::Value),
}

/// How a member's adapter starts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AdapterPlan {
    /// Addresses of nodes, with the member's own first.
    pub endpoints: Vec<String>,
    /// The id of the member's node, if it has one.
    pub node_id: Option<u64>,
    /// Peer URLs of other members, for a failover before the journal has been read.
    pub peers: Vec<String>,
    /// The adapter must not begin an empty cluster.
    pub joins_existing: bool,
}

impl AdapterPlan {
    /// The adapter's configuration.
    pub fn config(&self, settings: &MemberSettings) -> Config {
        let mut config = settings.config.clone();
        config.joins_existing = self.joins_existing;
        config.node = self.node_id.map(|id| OwnNodeConfig {
            id: NodeId(id),
            is_retiring: !settings.journal_endpoints.is_empty(),
        });
        config.peers.known = self
            .peers
            .iter()
            .filter_map(|url| config::url(url).ok())
            .collect();
        if let JournalSource::Cluster(journal) = &mut config.source {
            journal.endpoints.clone_from(&self.endpoints);
        }
        config
    }
}

/// Makes the commands that start a child. They run the supervisor's own file, even if it was
/// replaced on disk, because the next program may be stock etcd.
pub fn commands(
    settings: &MemberSettings,
    role: ChildRole,
) -> io::Result<impl Fn() -> Command + Send + Sync + use<>> {
    let assignment = ChildAssignment {
        given: settings.given.clone(),
        role,
        supervisor: std::process::id(),
    };
    let assignment = serde_json::to_string(&assignment)?;
    let program = own_file()?;
    Ok(move || {
        let mut command = Command::new(&program);
        command
            .arg0("etcd")
            .env(ASSIGNMENT, &assignment)
            .env_remove("NOTIFY_SOCKET")
            .kill_on_drop(true);
        command
    })
}

/// Without `/proc`, only the path under which this program was started leads to its file.
fn own_file() -> io::Result<PathBuf> {
    let running = Path::new("/proc/self/exe");
    if running.is_symlink() {
        return Ok(running.to_owned());
    }
    let name = std::env::args_os().next().unwrap_or_default();
    etcd_server::config::program(name.as_ref())
}

/// The task that keeps one child running.
struct Running {
    stop: mpsc::Sender<()>,
    /// Cancelled when the task has ended.
    ended: CancellationToken,
    _task: AbortOnDropHandle<()>,
}

/// What the handles of all children have in common.
#[derive(Default)]
pub struct ChildHandle {
    running: Mutex<Option<Running>>,
    /// Why the task has given up.
    failure: watch::Sender<Option<String>>,
}

impl ChildHandle {
    /// Starts the task, unless it runs. `task` gets the queue on which the request to stop arrives.
    pub fn start<F>(&self, task: impl FnOnce(mpsc::Receiver<()>) -> F)
    where
        F: Future<Output = anyhow::Result<()>> + Send + 'static,
    {
        let mut running = self.running.lock();
        if running
            .as_ref()
            .is_some_and(|running| !running.ended.is_cancelled())
        {
            return;
        }
        self.failure.send_replace(None);
        let (stop, stops) = mpsc::channel(1);
        let ended = CancellationToken::new();
        let task = task(stops);
        let failure = self.failure.clone();
        let guard = ended.clone().drop_guard();
        let task = tokio::spawn(async move {
            failure.send_replace(task.await.err().map(|error| format!("{error:#}")));
            drop(guard);
        });
        *running = Some(Running {
            stop,
            ended,
            _task: AbortOnDropHandle::new(task),
        });
    }

    pub async fn stop(&self) {
        let running = self
            .running
            .lock()
            .as_ref()
            .map(|running| (running.stop.clone(), running.ended.clone()));
        if let Some((stop, ended)) = running {
            // An error means that the task has ended, or has a request already.
            let _ = stop.try_send(());
            ended.cancelled().await;
        }
        self.failure.send_replace(None);
    }

    async fn failed(&self) -> anyhow::Error {
        let mut failure = self.failure.subscribe();
        let why = failure
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|why| why.clone());
        anyhow!(why.unwrap_or_default())
    }
}

/// The member's node.
pub struct NodeHandle {
    settings: Arc<MemberSettings>,
    ports: Arc<MemberPortListeners>,
    handle: ChildHandle,
}

impl NodeHandle {
    pub fn new(settings: Arc<MemberSettings>, ports: Arc<MemberPortListeners>) -> NodeHandle {
        NodeHandle {
            settings,
            ports,
            handle: ChildHandle::default(),
        }
    }

    /// Starts the node, and restarts it whenever it exits. Does nothing if it runs.
    pub fn start(&self, plan: &NodePlan) -> io::Result<()> {
        let command = commands(&self.settings, ChildRole::Node(plan.clone()))?;
        // Connections wait for the node from now on.
        self.ports.node_runs.send_replace(true);
        let processes = |stops| NodeProcesses {
            command: Box::new(command),
            ports: self.ports.clone(),
            stops,
            refusals: 0,
        };
        self.handle
            .start(|stops| keep_running("node", Backoff::RESTART, processes(stops)));
        Ok(())
    }

    /// Stops the node gracefully, and waits for its end.
    pub async fn stop(&self) {
        self.handle.stop().await;
    }

    /// Waits until the node has failed in a way that needs an operator.
    pub async fn failed(&self) -> anyhow::Error {
        self.handle.failed().await
    }
}

/// The processes of the node, for the restart loop.
struct NodeProcesses {
    command: Box<dyn Fn() -> Command + Send + Sync>,
    ports: Arc<MemberPortListeners>,
    stops: mpsc::Receiver<()>,
    /// Processes in a row that have refused their settings or their directory.
    refusals: u32,
}

impl SupervisedChild for NodeProcesses {
    type Error = anyhow::Error;

    async fn run_process(&mut self) -> anyhow::Result<RestartDecision<String>> {
        let began = Instant::now();
        self.ports.node_runs.send_replace(true);
        let ended = run_node((self.command)(), &self.ports, &mut self.stops).await;
        self.ports.node_runs.send_replace(false);
        let Some(ended) = ended.transpose() else {
            return Ok(RestartDecision::Stop);
        };
        if began.elapsed() >= Backoff::RESTART.longest() {
            self.refusals = 0;
        }
        let code = ended.as_ref().ok().and_then(ExitStatus::code);
        let is_refusal = [ExitReason::Config, ExitReason::DataDir]
            .iter()
            .any(|exit| code == Some(*exit as i32));
        let why = ended.map_or_else(|error| error.to_string(), |status| status.to_string());
        self.refusals = if is_refusal { self.refusals + 1 } else { 0 };
        anyhow::ensure!(
            self.refusals < REFUSALS_MAX,
            "the node cannot start ({why}): see its error above"
        );
        Ok(RestartDecision::After(why))
    }

    async fn pause(&mut self, pause: Duration) -> bool {
        timeout(pause, self.stops.recv()).await.is_err()
    }
}

/// Runs one node process. Returns `None` if it was asked to stop.
async fn run_node(
    mut command: Command,
    ports: &MemberPortListeners,
    stops: &mut mpsc::Receiver<()>,
) -> io::Result<Option<ExitStatus>> {
    command
        .arg("node")
        .env("_RJEM_MALLOC_CONF", NODE_ALLOCATOR)
        .stdin(Stdio::from(ports.of_node.try_clone()?));
    wait_or_stop("node", command.spawn()?, stops, STOP_MAX).await
}

/// Waits for the end of a process, or stops it on request. Returns `None` in that case. A process
/// that does not stop within `stop_max` is killed.
pub async fn wait_or_stop(
    name: &str,
    mut process: Child,
    stops: &mut mpsc::Receiver<()>,
    stop_max: Duration,
) -> io::Result<Option<ExitStatus>> {
    tokio::select! {
        biased;
        _ = stops.recv() => {}
        status = process.wait() => return status.map(Some),
    }
    if let Some(id) = process
        .id()
        .and_then(|id| Pid::from_raw(id.try_into().ok()?))
    {
        // An error means that the process has ended by itself.
        let _ = kill_process(id, STOP);
    }
    if timeout(stop_max, process.wait()).await.is_err() {
        tracing::warn!("the {name} does not end within {stop_max:?}, and is killed");
        let _ = process.start_kill();
        // Wait only briefly, because a process that hangs in the kernel may never end.
        sleep(Duration::from_millis(100)).await;
    }
    Ok(None)
}

/// The member's adapter, with the supervisor's failover.
pub struct AdapterHandle {
    settings: Arc<MemberSettings>,
    ports: Arc<MemberPortListeners>,
    notes: watch::Receiver<String>,
    /// Whether authentication is enabled, as the adapter last reported.
    pub has_users: watch::Sender<bool>,
    /// The size of the data, as the adapter last reported.
    pub data_size: watch::Sender<Option<DataSize>>,
    /// Stops the whole member.
    stop_member: CancellationToken,
    handle: ChildHandle,
}

impl AdapterHandle {
    pub fn new(
        settings: Arc<MemberSettings>,
        ports: Arc<MemberPortListeners>,
        notes: watch::Receiver<String>,
        stop_member: CancellationToken,
    ) -> AdapterHandle {
        AdapterHandle {
            settings,
            ports,
            notes,
            has_users: watch::Sender::new(false),
            data_size: watch::Sender::new(None),
            stop_member,
            handle: ChildHandle::default(),
        }
    }

    /// Starts the adapter, which accepts clients and tunnels as soon as it can, and restarts it as
    /// any supervisor does. Does nothing if it runs. `running` is the first adapter process, if that
    /// exists already.
    pub fn start(
        &self,
        plan: &AdapterPlan,
        running: Option<(Child, UnixStream)>,
    ) -> io::Result<()> {
        let ports = self.ports.clone();
        let command = Box::new(commands(&self.settings, ChildRole::Adapter(plan.clone()))?);
        let queues = vec![ports.to_node.try_clone()?, ports.to_archiver.try_clone()?];
        let launch = LaunchCommand::of_member(MemberLaunch {
            command,
            queues,
            running,
        });
        let listeners = [&ports.clients[..], &ports.metrics[..], &ports.tunnels[..]].concat();
        let config = plan.config(&self.settings);
        let stop_member = self.stop_member.clone();
        let dir = MemberDirectory::of(&self.settings).member;
        let hooks = MemberSupervisorChannels {
            notes: self.notes.clone(),
            is_ready: ports.adapter_serves.clone(),
            has_users: self.has_users.clone(),
            data_size: self.data_size.clone(),
            stopping: stop_member.clone(),
        };
        self.handle.start(|stops| async move {
            let ended = supervisor::run_in_member(config, launch, listeners, stops, hooks).await;
            let has_served = ports.adapter_serves.send_replace(false);
            let is_removed = match &ended {
                Err(SupervisorError::AdapterExited(status)) => {
                    status.code() == Some(supervisor::REMOVED.into())
                }
                Err(SupervisorError::Failed(_)) | Ok(()) => false,
            };
            // As in etcd, a member that is removed while it runs exits with 0, so that systemd
            // leaves it stopped.
            if has_served && is_removed {
                stop_member.cancel();
                return Ok(());
            }
            anyhow::ensure!(
                !is_removed,
                "this member was removed from the cluster: to add it again, move {} aside, and run `etcdctl member add`",
                dir.display()
            );
            ended.context("the adapter cannot run")
        });
        Ok(())
    }

    /// Waits until the adapter has accepted clients since it was started.
    pub async fn ready(&self) {
        // This cannot fail, because the ports hold the sender.
        let _ = self
            .ports
            .adapter_serves
            .subscribe()
            .wait_for(|serves| *serves)
            .await;
    }

    /// Stops the adapter gracefully, and waits for its end. New clients then wait in the accept
    /// queue.
    pub async fn stop(&self) {
        self.handle.stop().await;
    }

    /// Waits until the adapter has failed in a way that needs an operator.
    pub async fn failed(&self) -> anyhow::Error {
        self.handle.failed().await
    }
}
