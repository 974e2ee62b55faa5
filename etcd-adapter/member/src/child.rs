//! The main functions of a member's children.
//!
//! The node knows nothing of members. It runs as a node without TLS whose network is replaced: its
//! listener takes the connections that the supervisor passes, and hands them on only once the peer
//! is admitted. It binds no socket.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::Arc;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use etcd_replica::config::request_bytes_max;
use etcd_replica::end::AdapterEndReason;
use etcd_replica::env::{AdapterEnv, OpenStore, PeerUrlsRecorder};
use etcd_replica::process::store_space;
use etcd_server::front::listen::ACCEPT_AGAIN;
use etcd_server::front::passed;
use etcd_server::program;
use etcd_server::program::{USAGE, adapter_process};
use etcd_server::supervisor;
use journal_client::exit::ExitCode;
use journal_log::disk::real::RealFs;
use journal_server::config::{Config, ENTRY_BYTES_CEILING, InitialCluster, StartMode};
use journal_server::process::env::{AcceptedConnection, BoxedIo, Listener, Net, NodeEnv};
use journal_server::process::fatal::{self, ExitReason, FatalCause, FatalError};
use journal_server::process::metrics::{handle, render};
use journal_server::server::NodeServer;
use parking_lot::Mutex;
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use super::children::{AdapterPlan, ChildAssignment, ChildRole, STOP};
use super::directory::{MemberDirectory, NodePlan, create_dir, space_low};
use super::peers::{METRICS, NodeConnector, PeerConnector, TLS, own_cluster};
use super::settings::MemberSettings;
use super::{archiver, metrics, switch};

/// Admitted connections that may wait for the node.
const WAITING_MAX: usize = 64;
/// Size of the node's segments in bytes, a quarter of `journal-server`'s. A busy journal
/// keeps a preallocated segment beside the one that it writes, and a trim frees only whole
/// segments, so large ones take too much of a small volume.
const SEGMENT_BYTES: u64 = 16 << 20;
/// The variables of `journal-server` that a member's node reads, too. They say how soon a slow
/// machine counts as failed, how long history is kept, and how many threads serve connections.
const NODE_VARIABLES: [&str; 5] = [
    "JOURNAL_ELECTION_MIN",
    "JOURNAL_ELECTION_MAX",
    "JOURNAL_DISK_SLOW",
    "JOURNAL_HISTORY",
    NODE_THREADS,
];
/// Without this variable, the member's setting of the same name applies to its node, too.
const NODE_THREADS: &str = "JOURNAL_SERVING_THREADS";
/// The name of the adapter process.
const ADAPTER: &str = "etcd-adapter";
/// The file that says how soon the kernel kills this process when memory runs out.
const OOM_SCORE: &str = "/proc/self/oom_score_adj";

pub fn main(assignment: &str) -> ExitCode {
    let read = || {
        let ChildAssignment {
            given,
            role,
            supervisor,
        } = serde_json::from_str(assignment)?;
        anyhow::Ok((MemberSettings::of(given)?, role, supervisor))
    };
    let (settings, role, supervisor) = match read() {
        Ok(read) => read,
        Err(error) => {
            eprintln!("etcd: {error:#}");
            return ExitCode::from(USAGE);
        }
    };
    let name = match role {
        ChildRole::Node(_) => "etcd-node",
        ChildRole::Adapter(_) => ADAPTER,
        ChildRole::Archiver(_) => "etcd-archiver",
        ChildRole::Job(_) => "etcd-switch",
    };
    set_name(name);
    let mut log = settings.config.log.clone();
    // openraft logs dozens of warnings a second while another node is down.
    log.level = format!("openraft=off,{}", log.level);
    match role {
        ChildRole::Node(plan) => program::run(
            name,
            log,
            true,
            run_node(settings, plan, supervisor),
            code_of_node,
        ),
        ChildRole::Adapter(plan) => program::run(
            name,
            log,
            true,
            run_adapter(settings, plan, None),
            code_of_adapter,
        ),
        ChildRole::Archiver(nodes) => program::run(
            name,
            log,
            true,
            run_archiver(settings, nodes, supervisor),
            code_of_archiver,
        ),
        ChildRole::Job(order) => program::run(
            name,
            log,
            true,
            run_job(settings, order, supervisor),
            code_of_adapter,
        ),
    }
}

async fn run_adapter(
    settings: MemberSettings,
    plan: AdapterPlan,
    open_store: Option<OpenStore>,
) -> Result<(), AdapterEndReason> {
    let (own, _) = passed::receive(io::stdin()).context("the supervisor is gone")?;
    let (archiver, _) = passed::receive(io::stdin()).context("the supervisor is gone")?;
    let peers = PeerConnector::new(&settings)?;
    let directory = MemberDirectory::of(&settings);
    // `kubeadm reset` empties the directory of a member that still runs, and the next `join` needs
    // it to stay empty.
    if !directory.member.exists() {
        return Err(AdapterEndReason::Emptied);
    }
    let mut other_metrics =
        BTreeMap::from([(metrics::NODE_PATH, metrics::reader(own.try_clone()?))]);
    if settings.archive.is_some() {
        other_metrics.insert(metrics::ARCHIVER_PATH, metrics::reader(archiver));
    }
    let nodes = Arc::new(NodeConnector {
        peers,
        own,
        address: settings.address.clone(),
        directory: directory.clone(),
    });
    let keep_peer_urls: Option<PeerUrlsRecorder> = Some(Arc::new(move |urls, has_users| {
        if let Err(error) = directory
            .keep_peer_tls(&urls)
            .and_then(|()| directory.keep_has_users(has_users))
        {
            tracing::warn!("cannot record what the peer port needs to know: {error:#}");
        }
    }));
    let own_cluster = own_cluster(&settings);
    let env = AdapterEnv {
        connector: Some(nodes),
        own_cluster,
        other_metrics,
        keep_peer_urls,
        open_store: Arc::new(Mutex::new(open_store)),
        ..Default::default()
    };
    adapter_process::run(plan.config(&settings), env).await
}

/// Sets the name that `top` shows, which would be `exe`.
fn set_name(name: &str) {
    let _ = std::fs::write("/proc/self/comm", name);
}

/// Lets the kernel kill this process when the supervisor dies.
fn end_with(supervisor: u32) -> anyhow::Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    ensure!(
        std::os::unix::process::parent_id() == supervisor,
        "the supervisor is gone"
    );
    Ok(())
}

/// If memory runs out, the kernel should end this process, and not the engine or the node.
fn end_first_without_memory() {
    let _ = std::fs::write(OOM_SCORE, "1000");
}

async fn run_archiver(
    settings: MemberSettings,
    nodes: Vec<String>,
    supervisor: u32,
) -> anyhow::Result<()> {
    end_with(supervisor)?;
    end_first_without_memory();
    // Handlers that are never read make this process ignore the signals.
    let _signals = [
        signal(SignalKind::terminate())?,
        signal(SignalKind::interrupt())?,
        signal(SignalKind::hangup())?,
    ];
    archiver::work(
        settings,
        nodes,
        signal(SignalKind::from_raw(STOP.as_raw()))?,
    )
    .await
}

/// Runs the jobs of a switch. If the switch commits, the process with the copy goes on as the
/// adapter process.
async fn run_job(
    settings: MemberSettings,
    order: serde_json::Value,
    supervisor: u32,
) -> Result<(), AdapterEndReason> {
    end_with(supervisor)?;
    let inherited_score = std::fs::read(OOM_SCORE).unwrap_or_default();
    end_first_without_memory();
    // Handlers that are never read make this process ignore the signals. So a stop of the whole
    // member does not look like a job that was killed.
    let _signals = [
        signal(SignalKind::terminate())?,
        signal(SignalKind::interrupt())?,
        signal(SignalKind::hangup())?,
    ];
    let (plan, open_store) = switch::work(serde_json::from_value(order)?, &settings).await?;
    // A process may always return to the score that it has inherited.
    let _ = std::fs::write(OOM_SCORE, inherited_score);
    set_name(ADAPTER);
    run_adapter(settings, plan, Some(open_store)).await
}

async fn run_node(settings: MemberSettings, plan: NodePlan, supervisor: u32) -> anyhow::Result<()> {
    end_with(supervisor)?;
    // Handlers that are never read make this process ignore the signals.
    let _signals = [
        signal(SignalKind::terminate())?,
        signal(SignalKind::interrupt())?,
        signal(SignalKind::hangup())?,
    ];
    let mut stop = signal(SignalKind::from_raw(STOP.as_raw()))?;
    fatal::exit_on_panic();
    let peers = PeerConnector::new(&settings)?;
    let env = NodeEnv {
        net: Arc::new(PeerPort(peers.clone())),
        ..NodeEnv::production(Arc::new(RealFs))
    };
    let server = NodeServer::start(
        node_config(&settings, &plan)?,
        env,
        peers,
        FatalError::with_watchdog(),
    )
    .await?;
    tracing::info!(node = %server.node_id, address = settings.address, "the node has started");
    tokio::select! {
        biased;
        _ = server.fatal_error().failed() => {}
        _ = stop.recv() => {}
    }
    match server.shutdown().await {
        ExitReason::Clean => {
            tracing::info!("the node has stopped");
            Ok(())
        }
        exit => Err(FatalCause {
            exit,
            why: "a fatal error, see above".into(),
        }
        .into()),
    }
}

fn code_of_adapter(end: &AdapterEndReason) -> ExitCode {
    let code = program::code_of(end);
    if matches!(end, AdapterEndReason::Removed) {
        ExitCode::from(supervisor::REMOVED)
    } else {
        code
    }
}

fn code_of_archiver(error: &anyhow::Error) -> ExitCode {
    tracing::error!("the archiver exits with an error: {error:#}");
    ExitCode::FAILURE
}

fn code_of_node(error: &anyhow::Error) -> ExitCode {
    tracing::error!("the node exits with an error: {error:#}");
    ExitCode::from(
        error
            .downcast_ref::<FatalCause>()
            .map_or(ExitReason::Start, |failure| failure.exit) as u8,
    )
}

/// Translates etcd's settings into a node's. The lists are set directly, because `journal-server`
/// refuses the even sizes that etcd allows.
fn node_config(settings: &MemberSettings, plan: &NodePlan) -> anyhow::Result<Config> {
    let read = |name: &&str| Some(((*name).to_owned(), std::env::var(name).ok()?));
    let mut variables: BTreeMap<String, String> = NODE_VARIABLES.iter().filter_map(read).collect();
    variables.retain(|_, value| !value.is_empty());
    if settings.given.text("serving-threads").is_some() {
        let count = u8::try_from(settings.config.serving_threads).unwrap_or(u8::MAX);
        variables
            .entry(NODE_THREADS.into())
            .or_insert(count.to_string());
    }
    let mut config = Config::load(["node", "--name=node", "--data-dir=."], variables)?;
    config.kind = proto::NodeKind::Managed;
    // A node is named after its address, because some tools renumber the names of members.
    config.name.clone_from(&plan.address);
    config.advertise.clone_from(&settings.address);
    config.data_dir = MemberDirectory::of(settings).node;
    // The member list alone decides which nodes vote, as in etcd.
    config.replace_after = std::time::Duration::ZERO;
    config.start = if plan.forms_with.is_empty() {
        StartMode::Join
    } else {
        let members = plan
            .forms_with
            .iter()
            .map(|address| (address.clone(), address.clone()))
            .collect();
        StartMode::Form(InitialCluster {
            members,
            token: plan.token.clone(),
        })
    };
    let limits = settings.config.limits;
    if limits.request_bytes as u64 > request_bytes_max(config.limits.entry_bytes) {
        config.limits.entry_bytes = ENTRY_BYTES_CEILING;
        config.limits.inflight_bytes = 2 * ENTRY_BYTES_CEILING;
    }
    config.limits.segment_bytes = SEGMENT_BYTES.max(2 * config.limits.entry_bytes);
    // Operators raise etcd's election timeout for slow disks or long distances.
    if limits.election_timeout > config.raft.election_max {
        config.raft.election_min = limits.election_timeout / 2;
        config.raft.election_max = limits.election_timeout;
    }
    let space = create_dir(&config.data_dir).and_then(|()| store_space::measure(&config.data_dir));
    config.space_low = space_low(
        space
            .with_context(|| format!("cannot use {}", config.data_dir.display()))?
            .total,
    );
    Ok(config)
}

/// The node's network: the queue of connections that this process has as its standard input.
struct PeerPort(Arc<PeerConnector>);

impl std::fmt::Debug for PeerPort {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PeerPort")
    }
}

#[async_trait]
impl Net for PeerPort {
    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        let queue = passed::PassedSocketReceiver::new(io::stdin().as_fd().try_clone_to_owned()?)?;
        let (sender, connections) = mpsc::channel(WAITING_MAX);
        tokio::spawn(admit(queue, self.0.clone(), sender));
        Ok(Box::new(Admitted {
            connections,
            address,
        }))
    }

    async fn connect(&self, address: &str) -> io::Result<BoxedIo> {
        Ok(Box::new(
            journal_client::Connector::connect(&*self.0, address).await?,
        ))
    }
}

async fn admit(
    queue: passed::PassedSocketReceiver,
    peers: Arc<PeerConnector>,
    admitted: mpsc::Sender<AcceptedConnection>,
) {
    loop {
        let Ok((stream, tag)) = queue.next().await else {
            tokio::time::sleep(ACCEPT_AGAIN).await;
            continue;
        };
        if tag == METRICS {
            metrics::answer(stream, render(&handle()));
            continue;
        }
        let peers = peers.clone();
        let admitted = admitted.clone();
        tokio::spawn(async move {
            let address =
                SocketAddr::new(stream.address().unwrap_or(Ipv4Addr::LOCALHOST.into()), 0);
            if let Ok((io, security)) = peers.admit(stream, tag == TLS).await {
                // The connection is closed if the node has stopped, or accepts no more.
                let _ = admitted.try_send(AcceptedConnection {
                    io: Box::new(io),
                    address,
                    has_tls: security.has_tls,
                    certificate: security.certificate,
                });
            }
        });
    }
}

struct Admitted {
    connections: mpsc::Receiver<AcceptedConnection>,
    address: SocketAddr,
}

#[async_trait]
impl Listener for Admitted {
    async fn accept(&mut self) -> io::Result<AcceptedConnection> {
        self.connections
            .recv()
            .await
            .ok_or_else(|| io::ErrorKind::BrokenPipe.into())
    }

    fn local_address(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}
