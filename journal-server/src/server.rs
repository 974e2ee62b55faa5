//! The whole node. `NodeServer` opens the node's parts in order, and owns its sockets and
//! long-lived tasks. It normally stops the parts in order (graceful shutdown), but stops at once
//! after a fatal error.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use futures::future::BoxFuture;
use journal_client::tls::{PendingHandshakes, Reloading};
use journal_client::transport::{self, ChannelOptions};
use journal_client::{ClientSettings, Cluster, Connector};
use proto::journal::retirement_server::RetirementServer;
use proto::journal::{
    catalogue_server::CatalogueServer, cluster_server::ClusterServer, journal_server::JournalServer,
};
use proto::peer::peer_server::PeerServer;
use proto::{NodeId, NodeKind, Trouble};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;

use crate::api::front::{HANDSHAKES_MAX, NodeFrontend};
use crate::api::pages::NodePages;
use crate::api::readers::TailReaders;
use crate::api::rules::AccessRules;
use crate::api::{
    CatalogueService, ClusterService, JournalService, PeerService, RetiredDataDirectories,
    RetirementService, ServiceContext, ServiceGate, add_standard_services,
};
use crate::config::{Config, StartMode};
use crate::identity::{DirLock, NodeFile, NodeIdentity};
use crate::journal::repair::registry::RepairLogRegistry;
use crate::journal::{
    GroupLimits, NODE_INFLIGHT_BYTES, RINGS_MAX, ScrubPace, SharedGroupResources,
};
use crate::node::catalogue::RaftGroups;
use crate::node::forming::ClusterFormer;
use crate::node::retirement::NodeRetirement;
use crate::node::{self, LocalNode};
use crate::process::disk::history::RetainedHistoryFiles;
use crate::process::disk::{self, NodeDisk};
use crate::process::env::{BlockingMode, Listener, NodeEnv};
use crate::process::fatal::{ExitReason, FatalCause, FatalError};
use crate::process::health::HealthRegistry;
use crate::process::offload::BlockingOffload;
use crate::process::serving::{ServingThreads, ServingThreadsConnector};
use crate::raft::{MESSAGE_BYTES_MAX, PeerConnections, PeerDialer, RaftTiming, SenderIdentity};
use crate::reload::{acceptor, reload_certificates, reload_rules, rules};
use crate::state::GroupMember;
use crate::view::hosts::PageHosts;
use crate::view::live::LiveView;
use journal_log::{LogOptions, RingBudget};

type Certificates = Arc<Reloading<rustls::ServerConfig>>;

/// A running node.
pub struct NodeServer {
    pub address: SocketAddr,
    pub node_id: NodeId,
    fatal_error: FatalError,
    stop: CancellationToken,
    tasks: TaskTracker,
    groups: watch::Receiver<Option<Arc<RaftGroups>>>,
    node: Arc<LocalNode>,
    drain: Duration,
    threads: Option<Arc<ServingThreads>>,
    /// Held while the node runs, because two nodes must not share a data directory.
    _lock: Option<DirLock>,
}

fn failure(exit: ExitReason, why: impl std::fmt::Display) -> FatalCause {
    FatalCause {
        exit,
        why: why.to_string(),
    }
}

/// The failure of a node that cannot use its data directory.
fn unusable(error: impl Into<anyhow::Error>) -> FatalCause {
    let error = error.into();
    failure(ExitReason::of(&error), error)
}

/// Refuses the data directory of another node. A copy would run with that node's id, and the node
/// of this name would never be replaced. A managed node may change its name, because its program
/// may name it after its address.
fn check_owner(file: &NodeFile, config: &Config) -> Result<(), FatalCause> {
    let Some(listed) = file.own() else {
        return Ok(());
    };
    let dir = config.data_dir.display();
    let name = &listed.name;
    let own = &config.name;
    let why = match (listed.kind, config.kind) {
        (NodeKind::Managed, NodeKind::Managed) => return Ok(()),
        (NodeKind::Standalone, NodeKind::Standalone) if name == own => return Ok(()),
        (NodeKind::Standalone, NodeKind::Standalone) => format!(
            "{dir} is the data directory of the node `{name}`, but this node is `{own}`: correct --name or --data-dir. \
             If the directory is a copy, move it away: `{own}` then starts empty, and the cluster takes it in"
        ),
        (NodeKind::Managed, NodeKind::Standalone) => {
            format!(
                "{dir} is the data directory of the node `{name}`, which another program manages: start that program"
            )
        }
        (NodeKind::Standalone, NodeKind::Managed) => {
            format!(
                "{dir} is the data directory of the standalone node `{name}`: only journal-server can run it"
            )
        }
    };
    Err(failure(ExitReason::DataDir, why))
}

impl NodeServer {
    /// Opens the data directory, binds the sockets, and continues in the background: forms or joins
    /// a cluster, opens groups, serves.
    ///
    /// The future is boxed, because otherwise every program and test that awaits it compiles the
    /// whole node again.
    pub fn start(
        config: Config,
        env: NodeEnv,
        connector: Arc<dyn Connector>,
        fatal_error: FatalError,
    ) -> BoxFuture<'static, Result<NodeServer, FatalCause>> {
        Box::pin(NodeServer::assemble(config, env, connector, fatal_error))
    }

    async fn assemble(
        config: Config,
        env: NodeEnv,
        connector: Arc<dyn Connector>,
        fatal_error: FatalError,
    ) -> Result<NodeServer, FatalCause> {
        let DataDir {
            lock,
            identity,
            retired,
            disk,
        } = DataDir::open(&config, &env).await?;
        let rules = rules(&config).map_err(|why| failure(ExitReason::Config, why))?;
        let tls = acceptor(&config).map_err(|why| failure(ExitReason::Config, why))?;
        let Sockets {
            listeners,
            address,
            advertise,
        } = Sockets::bind(&config, &env).await?;

        let tasks = TaskTracker::new();
        let stop = CancellationToken::new();
        let health = HealthRegistry::default();
        // The live view (the page that shows the cluster's state) queries this node as a client
        // would, and learns the addresses of the other nodes from the answer.
        let cluster = Cluster::new(
            vec![advertise.clone()],
            connector.clone(),
            ClientSettings::default(),
        )
        .map_err(|error| failure(ExitReason::Config, error))?;
        let threads = start_serving_threads(&config, &env)?;
        let connector = match threads.clone() {
            Some(threads) => Arc::new(ServingThreadsConnector {
                inner: connector,
                threads,
            }),
            None => connector,
        };
        let dial: Arc<dyn PeerDialer> = Arc::new(Dialer {
            connector,
            tasks: tasks.clone(),
            stop: stop.clone(),
        });
        let forming = ClusterFormer::new(
            identity.clone(),
            &config.name,
            config.kind,
            &advertise,
            &config.start,
            dial.clone(),
            env.rng.clone(),
        );
        let (publish_context, context) = watch::channel(None);
        let (publish_groups, groups) = watch::channel(None);
        let repairs = Arc::new(RepairLogRegistry::default());
        let node = LocalNode::new(
            &config,
            &advertise,
            identity.clone(),
            disk.clone(),
            health.clone(),
            forming.clone(),
            repairs.clone(),
        );
        let retirement = NodeRetirement::new(
            config.clone(),
            identity.clone(),
            cluster.admin(),
            fatal_error.clone(),
            groups.clone(),
        );
        let gate = ServiceGate::new(context, node.watch_removed());
        let parts = Parts {
            env,
            config,
            identity,
            disk,
            dial,
            rules,
            health,
            repairs,
            node,
            retirement,
            fatal_error,
            tasks,
            stop,
        };

        let routes = parts.routes(&gate, retired.clone());
        let front = parts.front(
            routes,
            gate,
            LiveView::new(cluster.admin()),
            tls.clone(),
            threads.clone(),
        );
        for listener in listeners {
            parts.accept(front.clone(), listener);
        }
        if let Some(address) = parts.config.metrics_listen {
            let listener = listen(&parts.env, address).await?;
            parts.accept(metrics_front(front), listener);
        }
        parts.start_background_tasks(forming, retired, tls);

        let server = NodeServer {
            address,
            node_id: parts.identity.node_id(),
            fatal_error: parts.fatal_error.clone(),
            stop: parts.stop.clone(),
            tasks: parts.tasks.clone(),
            groups,
            node: parts.node.clone(),
            drain: parts.config.drain,
            threads,
            _lock: lock,
        };
        let run_groups = parts.run_groups(publish_groups, publish_context);
        let stop = server.stop.clone();
        server
            .tasks
            .spawn(stop.run_until_cancelled_owned(run_groups));
        Ok(server)
    }

    pub fn fatal_error(&self) -> &FatalError {
        &self.fatal_error
    }

    /// This node's Raft groups. `None` until the node belongs to a cluster and has opened the
    /// catalogue's group, `system`.
    pub fn groups(&self) -> Option<Arc<RaftGroups>> {
        self.groups.borrow().clone()
    }

    /// Graceful shutdown: transfers leaderships, answers pending requests where possible, and marks
    /// each log as cleanly stopped.
    pub async fn shutdown(self) -> ExitReason {
        let exit = self.stop_serving().await;
        if let Some(threads) = &self.threads {
            let _ = tokio::time::timeout(self.drain, threads.close_connections()).await;
        }
        exit
    }

    async fn stop_serving(&self) -> ExitReason {
        if let Some(failure) = self.fatal_error.failure() {
            self.stop.cancel();
            return failure.exit;
        }
        let groups = self.groups();
        let _stopping = self.node.stopping();
        let orderly = async {
            if let Some(groups) = groups {
                self.node.transfer_before_stop(&groups).await;
                groups.close().await;
            }
            self.stop.cancel();
            self.tasks.close();
            self.tasks.wait().await;
        };
        if tokio::time::timeout(self.drain, orderly).await.is_err() {
            tracing::warn!(
                "the stop took longer than {:?}: cutting the remaining connections",
                self.drain
            );
            self.stop.cancel();
        }
        match self.fatal_error.failure() {
            Some(failure) => failure.exit,
            None => ExitReason::Clean,
        }
    }
}

/// The open data directory, without its groups.
struct DataDir {
    /// `None` in the simulation.
    lock: Option<DirLock>,
    identity: NodeIdentity,
    retired: Arc<RetiredDataDirectories>,
    disk: NodeDisk,
}

impl DataDir {
    /// Locks the directory, and checks that this node may run it.
    async fn open(config: &Config, env: &NodeEnv) -> Result<DataDir, FatalCause> {
        let data_dir = &config.data_dir;
        let lock = match env.blocking_mode {
            BlockingMode::Threads => {
                env.fs.create_dir(data_dir).map_err(unusable)?;
                if let Some(why) = disk::mounts::warning(data_dir) {
                    tracing::warn!("unsuitable file system for the data directory: {why}");
                }
                Some(DirLock::acquire(data_dir).map_err(unusable)?)
            }
            BlockingMode::Tasks => None,
        };
        let identity = {
            let env = env.clone();
            let data_dir = data_dir.clone();
            env.clone()
                .blocking(move || NodeIdentity::open(env, &data_dir))
                .await
                .map_err(unusable)?
        };
        check_owner(&identity.file(), config)?;
        let retired = RetiredDataDirectories::find(env.clone(), data_dir)
            .await
            .map_err(unusable)?;
        // A node that has retired waits to be added, as with `--join`.
        if config.start == StartMode::Resume
            && identity.cluster().is_none()
            && retired.listed().is_empty()
        {
            let why = "this data directory belongs to no cluster: use --initial-cluster or --join";
            return Err(failure(ExitReason::Config, why));
        }
        let history =
            RetainedHistoryFiles::new(env, data_dir, identity.node_id().0, config.history);
        let disk = NodeDisk::open(env.fs.clone(), config, history).map_err(unusable)?;
        Ok(DataDir {
            lock,
            identity,
            retired,
            disk,
        })
    }
}

/// The listeners for clients and peers.
struct Sockets {
    listeners: Vec<Box<dyn Listener>>,
    /// The address of the first listener.
    address: SocketAddr,
    /// The advertised address, in which the first listener's port replaces the port 0.
    advertise: String,
}

impl Sockets {
    async fn bind(config: &Config, env: &NodeEnv) -> Result<Sockets, FatalCause> {
        let mut listeners = Vec::new();
        for address in &config.listen {
            listeners.push(listen(env, *address).await?);
        }
        let first = listeners
            .first()
            .ok_or_else(|| failure(ExitReason::Config, "no listen address"))?;
        let address = first
            .local_address()
            .map_err(|error| failure(ExitReason::Start, error))?;
        let advertise = match config.advertise.strip_suffix(":0") {
            Some(host) => format!("{host}:{}", address.port()),
            None => config.advertise.clone(),
        };
        Ok(Sockets {
            listeners,
            address,
            advertise,
        })
    }
}

async fn listen(env: &NodeEnv, address: SocketAddr) -> Result<Box<dyn Listener>, FatalCause> {
    env.net.listen(address).await.map_err(|error| {
        let why = format!("cannot listen on {address}: {error}");
        failure(ExitReason::Start, why)
    })
}

/// `None` if connections run on the main thread, as they always do in the simulation.
fn start_serving_threads(
    config: &Config,
    env: &NodeEnv,
) -> Result<Option<Arc<ServingThreads>>, FatalCause> {
    if config.serving_threads == 0 || matches!(env.blocking_mode, BlockingMode::Tasks) {
        return Ok(None);
    }
    let threads = ServingThreads::start(config.serving_threads).map_err(|error| {
        failure(
            ExitReason::Start,
            format!("cannot start the serving threads: {error}"),
        )
    })?;
    Ok(Some(Arc::new(threads)))
}

/// The metrics listener counts its connections separately (`clients`), because it must answer health
/// probes even when clients have used up their connection limit. It does not authenticate callers,
/// so the access rules do not apply to its pages (`gate: None`).
fn metrics_front(front: NodeFrontend) -> NodeFrontend {
    let pages = NodePages {
        gate: None,
        rules: AccessRules::open(None),
        ..front.pages
    };
    NodeFrontend {
        routes: None,
        tls: None,
        clients: Arc::default(),
        threads: None,
        pages,
        ..front
    }
}

/// The parts of a node that exist before it belongs to a cluster. Its services, its background
/// tasks and its groups are built from them.
struct Parts {
    env: NodeEnv,
    config: Config,
    identity: NodeIdentity,
    disk: NodeDisk,
    dial: Arc<dyn PeerDialer>,
    rules: AccessRules,
    health: HealthRegistry,
    repairs: Arc<RepairLogRegistry>,
    node: Arc<LocalNode>,
    retirement: Arc<NodeRetirement>,
    fatal_error: FatalError,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Parts {
    /// The node's gRPC services.
    fn routes(&self, gate: &ServiceGate, retired: Arc<RetiredDataDirectories>) -> Routes {
        let journal = JournalServer::new(JournalService(gate.clone()))
            .max_decoding_message_size(self.config.limits.message_bytes())
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let catalogue = CatalogueServer::new(CatalogueService(gate.clone()));
        let retirement = RetirementService {
            retirement: self.retirement.clone(),
            logs: retired,
            rules: self.rules.clone(),
        };
        let cluster = ClusterServer::new(ClusterService {
            context: gate.clone(),
            node: self.node.clone(),
            retirement: retirement.clone(),
            rules: self.rules.clone(),
        });
        let retirement =
            RetirementServer::new(retirement).max_encoding_message_size(MESSAGE_BYTES_MAX);
        let peers = PeerService {
            context: gate.clone(),
            identity: self.identity.clone(),
            rules: self.rules.clone(),
            node: self.node.clone(),
            repairs: self.repairs.clone(),
            retirement: self.retirement.clone(),
            offload: BlockingOffload::of(self.env.blocking_mode),
        };
        let peers = PeerServer::new(peers)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let routes = Routes::new(InterceptedService::new(journal, self.identity.clone()))
            .add_service(InterceptedService::new(catalogue, self.identity.clone()))
            .add_service(InterceptedService::new(cluster, self.identity.clone()))
            .add_service(peers)
            .add_service(retirement);
        add_standard_services(routes, self.health.clone()).prepare()
    }

    /// What serves the connections of clients and peers.
    fn front(
        &self,
        routes: Routes,
        gate: ServiceGate,
        live_view: LiveView,
        tls: Option<Certificates>,
        threads: Option<Arc<ServingThreads>>,
    ) -> NodeFrontend {
        let pages = NodePages {
            rules: self.rules.clone(),
            health: self.health.clone(),
            metrics: crate::process::metrics::handle(),
            live_view,
            hosts: PageHosts::new([&self.config.advertise]),
            gate: Some(gate.clone()),
        };
        NodeFrontend {
            routes: Some((routes, gate)),
            pages,
            tls,
            clients: Arc::default(),
            handshakes: Arc::new(PendingHandshakes::new(HANDSHAKES_MAX)),
            unverified: Arc::default(),
            rules: self.rules.clone(),
            threads,
        }
    }

    fn accept(&self, front: NodeFrontend, listener: Box<dyn Listener>) {
        self.tasks.spawn(front.accept(
            listener,
            self.fatal_error.clone(),
            self.stop.clone(),
            self.tasks.clone(),
        ));
    }

    /// Starts the tasks that need no group.
    fn start_background_tasks(
        &self,
        forming: ClusterFormer,
        retired: Arc<RetiredDataDirectories>,
        tls: Option<Certificates>,
    ) {
        let Parts {
            config,
            env,
            disk,
            health,
            fatal_error,
            retirement,
            ..
        } = self;
        self.until_stop(disk.clone().watch_space(env.clone(), health.check("space")));
        self.until_stop(
            disk.clone()
                .watch_health(health.check("disk"), fatal_error.clone()),
        );
        self.until_stop(forming.run(health.check("cluster")));
        self.until_stop(retirement.clone().run(self.node.clone(), self.dial.clone()));
        self.until_stop(retired.watch());
        self.until_stop(upkeep());
        if let Some(tls) = tls {
            self.until_stop(reload_certificates(tls, config.reload));
        }
        if let Some(path) = config.rules.clone() {
            self.until_stop(reload_rules(
                self.rules.clone(),
                path,
                config.reload,
                env.clone(),
            ));
        }
    }

    fn until_stop(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task: BoxFuture<'static, ()> = Box::pin(task);
        self.tasks
            .spawn(self.stop.clone().run_until_cancelled_owned(task));
    }

    /// Opens the groups once the node belongs to a cluster, and then maintains them.
    async fn run_groups(
        self,
        publish_groups: watch::Sender<Option<Arc<RaftGroups>>>,
        publish_context: watch::Sender<Option<ServiceContext>>,
    ) {
        let check = self.health.check("groups");
        if let Some(fork) = self.identity.fork() {
            return node::forks::keep(&self.retirement, fork, check).await;
        }
        check.not_ready(Trouble::STARTING, "the journals are not opened yet");
        let cluster = self.identity.in_cluster().await;
        let node = self.identity.node_id();
        let sender_identity = SenderIdentity {
            cluster: cluster.id,
            node,
            level: self.identity.level(),
        };
        let config = &self.config;
        let (failed, mut failures) = mpsc::channel(4);
        let shared = Arc::new(SharedGroupResources {
            env: self.env.clone(),
            identity: self.identity.clone(),
            options: LogOptions {
                segment_bytes: config.limits.segment_bytes,
                ring_bytes: config.limits.ring_bytes as usize,
                ring_budget: Arc::new(RingBudget::new(
                    RINGS_MAX * config.limits.ring_bytes as usize,
                )),
                sync_watch: Some(Arc::new(self.disk.clone())),
                ..LogOptions::default()
            },
            timing: RaftTiming {
                heartbeat_ms: config.raft.heartbeat.as_millis() as u64,
                election_ms_min: config.raft.election_min.as_millis() as u64,
                election_ms_max: config.raft.election_max.as_millis() as u64,
            },
            peers: Arc::new(PeerConnections::new(self.dial.clone(), sender_identity)),
            admission: self.node.clone(),
            limits: GroupLimits {
                entry_bytes: config.limits.entry_bytes as usize,
                stream_bytes: config.limits.inflight_bytes as usize,
                ..GroupLimits::default()
            },
            inflight: Arc::new(Semaphore::new(NODE_INFLIGHT_BYTES)),
            append_latencies: Default::default(),
            tasks: self.tasks.clone(),
            stop: self.stop.clone(),
            failed,
            health: self.health.clone(),
            repairs: self.repairs.clone(),
            history: self.disk.history().clone(),
            scrub: ScrubPace::new(config.scrub.bytes_per_second, config.scrub.every),
            recheck_groups: Notify::new(),
            level: AtomicU32::new(1),
        });
        {
            let fatal_error = self.fatal_error.clone();
            let stop = self.stop.clone();
            // This task turns the first failure that a group reports into a fatal error. It must
            // end on `stop`, because the graceful shutdown waits for it. It cannot instead wait for
            // the channel `failures` to close, because the groups hold its sender and outlive the
            // shutdown.
            self.tasks.spawn(async move {
                if let Some(Some(failure)) = stop.run_until_cancelled(failures.recv()).await {
                    fatal_error.fail(failure.exit, failure.why);
                }
            });
        }
        let own = |m: &crate::identity::NodeFileMember| {
            (
                m.node_id.0,
                GroupMember {
                    name: m.name.clone(),
                    address: m.address.clone(),
                    kind: m.kind,
                },
            )
        };
        let voters = match cluster.origin {
            crate::identity::NodeOrigin::Joined => Default::default(),
            _ => cluster.members.iter().map(own).collect(),
        };
        match RaftGroups::start(shared, voters).await {
            Ok(groups) => {
                publish_context.send_replace(Some(ServiceContext {
                    groups: groups.clone(),
                    rules: self.rules.clone(),
                    readers: TailReaders::default(),
                    archives: Arc::default(),
                }));
                publish_groups.send_replace(Some(groups.clone()));
                self.tasks.spawn(node::checkpoints::trim(
                    self.node.clone(),
                    groups.clone(),
                    self.stop.clone(),
                ));
                let retention = node::retention::run(self.node.clone(), groups.clone());
                self.tasks
                    .spawn(self.stop.clone().run_until_cancelled_owned(retention));
                let reach = node::reach::run(groups.clone());
                self.tasks
                    .spawn(self.stop.clone().run_until_cancelled_owned(reach));
                let forks = node::forks::watch(
                    self.retirement.clone(),
                    groups.clone(),
                    self.health.check("forks"),
                );
                self.tasks
                    .spawn(self.stop.clone().run_until_cancelled_owned(forks));
                if !config.replace_after.is_zero() {
                    self.tasks
                        .spawn(node::exchange::run(self.node.clone(), groups.clone()));
                }
                node::maintenance::run(self.node, groups, self.disk, check, self.stop).await;
            }
            Err(error) => self.fatal_error.fail(
                ExitReason::of(&error),
                format!("the groups cannot be opened: {error:#}"),
            ),
        }
    }
}

/// Connections to other nodes.
struct Dialer {
    connector: Arc<dyn Connector>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl PeerDialer for Dialer {
    fn channel(&self, address: &str) -> transport::Channel {
        let options = ChannelOptions::default();
        let channel = transport::channel(address, self.connector.clone(), &options);
        channel.unwrap_or_else(|error| {
            tracing::error!("a member's address cannot be used: {error}");
            tonic::transport::Endpoint::from_static("http://invalid.invalid:1")
                .connect_lazy()
                .into()
        })
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        let stop = self.stop.clone();
        self.tasks
            .spawn(async move { stop.run_until_cancelled(task).await });
    }
}

impl journal_log::SyncWatch for NodeDisk {
    fn watch(&self, sync: &mut dyn FnMut() -> std::io::Result<()>) -> std::io::Result<()> {
        let timer = self.sync_begins();
        let result = sync();
        timer.finish();
        result
    }

    fn begins(&self) -> Box<dyn Send> {
        struct UnderWay(Option<disk::SyncTimer>);
        impl Drop for UnderWay {
            fn drop(&mut self) {
                self.0.take().map(disk::SyncTimer::finish);
            }
        }
        Box::new(UnderWay(Some(self.sync_begins())))
    }

    fn batch_begins(&self) -> Box<dyn Send + Sync> {
        // The timer lets the health check detect a write batch that hangs. Unlike in `begins`,
        // nothing calls `finish` on it, because `finish` would record the duration of the whole
        // batch as that of a sync.
        Box::new(self.sync_begins())
    }
}

impl crate::raft::ReplicationAdmission for NodeDisk {
    fn takes(&self, entries: &[proto::peer::LogEntry]) -> Result<(), proto::peer::Full> {
        let ordinary = entries
            .iter()
            .filter(|entry| entry.kind == journal_log::EntryKind::Entry as u32);
        let ordinary_bytes: u64 = ordinary.map(|entry| entry.body.len() as u64).sum();
        if entries.is_empty() || self.has_space_for(ordinary_bytes) {
            self.count(
                entries
                    .iter()
                    .map(|entry| (entry.body.len() + proto::ENTRY_OVERHEAD_BYTES) as u64)
                    .sum(),
            );
            Ok(())
        } else {
            let space_level = self.space_level().to_string();
            Err(proto::peer::Full { space_level })
        }
    }
}

async fn upkeep() {
    loop {
        tokio::time::sleep(crate::process::metrics::UPKEEP).await;
        crate::process::metrics::handle().run_upkeep();
    }
}

#[cfg(test)]
mod tests {
    use proto::JournalId;

    use super::*;
    use crate::identity;

    #[test]
    fn a_directory_is_run_only_by_a_node_of_its_kind() {
        let config =
            Config::load(["node", "--name=a", "--data-dir=."], Default::default()).unwrap();
        let may_run = |listed_name: &str, listed_kind, kind| {
            let node_id = NodeId(1);
            let name = listed_name.to_owned();
            let listed = identity::NodeFileMember {
                node_id,
                name,
                address: "h:1".into(),
                voter: true,
                kind: listed_kind,
            };
            let file = NodeFile {
                groups: [(JournalId::SYSTEM, vec![listed])].into(),
                ..NodeFile::new(node_id)
            };
            check_owner(
                &file,
                &Config {
                    kind,
                    ..config.clone()
                },
            )
            .is_ok()
        };
        assert!(may_run("a", NodeKind::Standalone, NodeKind::Standalone));
        assert!(!may_run("b", NodeKind::Standalone, NodeKind::Standalone));
        assert!(may_run("b", NodeKind::Managed, NodeKind::Managed));
        assert!(!may_run("a", NodeKind::Managed, NodeKind::Standalone));
        assert!(!may_run("a", NodeKind::Standalone, NodeKind::Managed));
    }
}
