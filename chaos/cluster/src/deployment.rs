//! The product as an operator installs it, with real processes on this machine. It has two deployments:
//!
//! - *standalone*: journal nodes, and adapters that use them;
//! - *drop-in*: a cluster of the program `etcd`, in which any member may be stock etcd.
//!
//! ```no_run
//! # async fn example() -> anyhow::Result<()> {
//! # use local_cluster::Deployment;
//! for setup in [Deployment::standalone(2), Deployment::drop_in(3)] {
//!     let deployment = setup.start().await?;
//!     let recorder = deployment.record();
//!     deployment[0].kill9();
//!     deployment[0].restart().await?;
//!     recorder.check(&deployment).await?;
//! }
//! # Ok(())
//! # }
//! ```

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use journal_client::AdminClient;
use proto::JournalId;
use proto::etcd::StatusRequest;
use proto::etcd::maintenance_client::MaintenanceClient;
use rustix::fs::{StatVfsMountFlags, statvfs};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::client::connector;
use crate::cluster::{Cluster, Options};
use crate::eventually::eventually;
use crate::members::{Engine, Program, Stock};
use crate::node::Node;
use crate::ports::{NODES_MAX, Ports, local};
use crate::power::{Disk, Tmpfs};
use crate::process::{remove_variables, sibling_program};
use crate::procfs;
use crate::recorder::{Recorder, Workload};
use crate::server::{Client, Server};
use crate::surroundings::{Surroundings, with_server_names};
use crate::threads::NodeThreads;
use crate::timers::Timers;
use crate::tls::{CLIENT, CertificateFiles, certificate_files, issue};
use crate::tool::{Running, run};
use crate::zones::{Barrier, Border};

/// A directory in memory (tmpfs), for data that need not survive a restart of the machine.
const MEMORY_DIR: &str = "/dev/shm";
/// `MEMORY_DIR` is used only if it has at least this many free bytes. A container's /dev/shm often
/// has only 64 MiB, which is too small for a store.
const MEMORY_MIN: u64 = 1 << 30;
/// How long the switch of a large database may take, with its validation.
const SWITCH_MAX: Duration = Duration::from_secs(40 * 60);
/// Intervals at which `wait_switch` asks the members, and at which it prints their answers.
const SWITCH_ASK_EVERY: Duration = Duration::from_millis(500);
const SWITCH_PRINT_EVERY: Duration = Duration::from_secs(15);

/// The kinds that can have a journal of their own, and how much higher their adapters' ports are.
const KINDS: [(&str, u16); 3] = [("events", 100), ("leases", 200), ("pods", 300)];

/// Creates a temporary directory in memory for adapters' stores, or returns `None` if there is not
/// enough space. The directory is removed when it is dropped.
pub fn tempdir_in_memory() -> Option<TempDir> {
    if procfs::free_bytes(Path::new(MEMORY_DIR)).ok()? < MEMORY_MIN {
        return None;
    }
    tempfile::Builder::new()
        .prefix("etcd-adapter-")
        .tempdir_in(MEMORY_DIR)
        .ok()
}

/// Creates the directory of a test's cluster or deployment. It is in memory if possible, because
/// the syncs of other tests make a shared disk slow.
pub(crate) fn tempdir(prefix: &str) -> std::io::Result<TempDir> {
    // Three nodes preallocate about a gigabyte, and several tests start at the same time.
    let has_room = |bytes: Option<u64>| bytes.is_some_and(|bytes| bytes >= 6 * MEMORY_MIN);
    // Tests put scripts and libraries into the directory.
    let runs_programs =
        statvfs(MEMORY_DIR).is_ok_and(|it| !it.f_flag.contains(StatVfsMountFlags::NOEXEC));
    let free = procfs::free_bytes(Path::new(MEMORY_DIR)).ok();
    let is_usable = runs_programs && has_room(free) && has_room(procfs::available_bytes());
    let parent = if is_usable {
        PathBuf::from(MEMORY_DIR)
    } else {
        std::env::temp_dir()
    };
    tempfile::Builder::new().prefix(prefix).tempdir_in(parent)
}

/// Describes a deployment. It begins with [`Deployment::standalone`], [`Deployment::ephemeral`] or
/// [`Deployment::drop_in`], and ends with [`Setup::start`] or [`Setup::prepare`].
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct Setup {
    has_members: bool,
    /// The journal nodes of a standalone cluster.
    nodes: Option<Options>,
    servers: usize,
    flags: Vec<String>,
    variables: Vec<(String, String)>,
    tls: bool,
    zones: Option<Duration>,
    host_names: bool,
    stock: Option<Stock>,
    parent: Option<PathBuf>,
    stores_in_memory: bool,
    timers: Timers,
    threads: NodeThreads,
    /// The kinds that get adapters of their own.
    kinds: Vec<String>,
}

impl Setup {
    /// Prepares an adapter for each of these kinds beside each adapter of a standalone cluster. They
    /// are not started with the deployment: see [`Deployment::kind`] and [`Deployment::split_all`].
    pub fn kinds(self, kinds: &[&str]) -> Setup {
        let kinds = kinds.iter().map(|kind| kind.to_string()).collect();
        Setup { kinds, ..self }
    }

    /// Configures the journal nodes of a standalone cluster. Timers other than the default replace
    /// the deployment's. The threads are always those of [`Setup::threads`].
    pub fn nodes(self, options: Options) -> Setup {
        let timers = if options.timers == Timers::default() {
            self.timers
        } else {
            options.timers
        };
        Setup {
            nodes: Some(options),
            timers,
            ..self
        }
    }

    /// Chooses the timers of the nodes, in either deployment.
    pub fn timers(self, timers: Timers) -> Setup {
        Setup { timers, ..self }
    }

    /// Chooses the threads of the nodes, in either deployment.
    pub fn threads(self, threads: NodeThreads) -> Setup {
        Setup { threads, ..self }
    }

    /// Leaves the nodes' timers and threads as an installation has them.
    pub fn product_defaults(self) -> Setup {
        self.timers(Timers::Production)
            .threads(NodeThreads::ByCores)
    }

    /// Adds flags for every server, each as `--name=value`. They replace the default flags of the
    /// same name.
    pub fn flags(mut self, flags: impl IntoIterator<Item = impl Into<String>>) -> Setup {
        self.flags.extend(flags.into_iter().map(Into::into));
        self
    }

    /// Adds an environment variable for every server.
    pub fn variable(mut self, name: &str, value: &str) -> Setup {
        self.variables.push((name.into(), value.into()));
        self
    }

    /// TLS as kubeadm sets it up: one authority, and every connection needs certificates on both
    /// sides.
    pub fn tls(self) -> Setup {
        Setup { tls: true, ..self }
    }

    /// Puts each member, or each node with the adapter of its number, into a zone of its own.
    /// Clients are not delayed.
    pub fn zones(self, round_trip: Duration) -> Setup {
        Setup {
            zones: Some(round_trip),
            ..self
        }
    }

    /// The servers call each other by their names, as those of the chart do. Only
    /// [`Deployment::add_surroundings`] makes these names resolve.
    pub fn host_names(self) -> Setup {
        Setup {
            host_names: true,
            ..self
        }
    }

    /// What [`Program::Stock`] runs. It is also installed beside our program, as `etcd.stock` and
    /// `etcdutl`.
    pub fn stock(self, stock: Stock) -> Setup {
        Setup {
            stock: Some(stock),
            ..self
        }
    }

    /// Where the deployment's directory is created. The default is in memory, if that has room.
    pub fn below(self, parent: &Path) -> Setup {
        Setup {
            parent: Some(parent.to_owned()),
            ..self
        }
    }

    /// Puts the adapters' data directories into memory, as in production.
    pub fn stores_in_memory(self) -> Setup {
        Setup {
            stores_in_memory: true,
            ..self
        }
    }

    /// Starts everything, and waits until it is ready.
    pub async fn start(self) -> anyhow::Result<Deployment> {
        let deployment = self.prepare().await?;
        deployment.start().await?;
        Ok(deployment)
    }

    /// Like `start`, with members that run `program`.
    pub async fn start_as(self, program: Program) -> anyhow::Result<Deployment> {
        let deployment = self.prepare().await?;
        deployment
            .iter()
            .try_for_each(|member| member.install(program))?;
        deployment.start().await?;
        Ok(deployment)
    }

    /// Creates directories, ports and certificates. Starts nothing, so that the caller can
    /// configure single servers.
    pub async fn prepare(self) -> anyhow::Result<Deployment> {
        let dir = match &self.parent {
            Some(parent) => {
                std::fs::create_dir_all(parent)
                    .with_context(|| format!("cannot create {}", parent.display()))?;
                tempfile::Builder::new()
                    .prefix("deployment-")
                    .tempdir_in(parent)?
            }
            None => tempdir("deployment-")?,
        };
        let memory = self
            .stores_in_memory
            .then(|| tempdir_in_memory().context("not enough memory for the stores"));
        let names: Vec<_> = (0..NODES_MAX.into())
            .filter(|_| self.tls)
            .map(|number| self.name(number))
            .collect();
        let (cluster, tls) = if let Some(mut options) = self.nodes.clone() {
            options.dir.get_or_insert_with(|| dir.path().to_owned());
            options.zones = self.zones;
            options.host_names = self.host_names;
            options.timers = self.timers;
            options.threads = self.threads;
            options.tls |= self.tls;
            options.extra_clients.extend(names);
            let cluster = Cluster::prepare(options).await?;
            let tls = cluster.tls_dir();
            (Some(cluster), tls)
        } else if self.tls {
            issue(
                &dir.path().join("tls"),
                &names.iter().map(String::as_str).collect::<Vec<_>>(),
            )?;
            (None, Some(dir.path().join("tls")))
        } else {
            (None, None)
        };
        let own_blocks = u16::try_from(self.servers)?.div_ceil(NODES_MAX).max(1);
        let blocks = if self.kinds.is_empty() {
            own_blocks
        } else {
            ensure!(
                own_blocks == 1,
                "the kinds need the further blocks of ports"
            );
            1 + KINDS.len() as u16
        };
        let mut deployment = Deployment {
            kinds: BTreeMap::new(),
            main_nodes: Vec::new(),
            servers: Vec::new(),
            cluster,
            disks: Vec::new(),
            tmpfs: Vec::new(),
            surroundings: Vec::new(),
            borders: Vec::new(),
            setup: self,
            tls,
            tools: AtomicUsize::new(0),
            free_ports: AtomicUsize::new(1),
            ports: Ports::claim_blocks(blocks)?,
            memory: memory.transpose()?,
            dir,
        };
        for _ in 0..deployment.setup.servers {
            deployment.add()?;
        }
        for member in deployment.iter().filter(|_| deployment.setup.has_members) {
            member.set_flag("initial-cluster", &deployment.initial_cluster());
            member.set_flag("initial-cluster-state", "new");
        }
        for kind in deployment.setup.kinds.clone() {
            let prepared = deployment.prepare_kind(&kind)?;
            deployment.kinds.insert(kind, prepared);
        }
        Ok(deployment)
    }

    fn name(&self, number: usize) -> String {
        if self.has_members {
            format!("m{number}")
        } else {
            format!("a{}", number + 1)
        }
    }
}

/// The servers of etcd's API, as a slice, and the journal nodes below them. Dropping it kills all
/// processes. If a test fails, it also prints the ends of the servers' logs, and keeps its
/// directory.
#[derive(Debug)]
pub struct Deployment {
    /// See [`Deployment::kind`].
    kinds: BTreeMap<String, Deployment>,
    /// In a kind, these are the addresses of the main journal's nodes.
    main_nodes: Vec<String>,
    servers: Vec<Server>,
    cluster: Option<Cluster>,
    /// See [`Setup::prepare_on_disks`] and [`Deployment::add_disks`]. They are unmounted after the
    /// processes have been killed.
    pub(crate) disks: Vec<Disk>,
    pub(crate) tmpfs: Vec<Tmpfs>,
    /// See [`Deployment::add_surroundings`].
    pub(crate) surroundings: Vec<Surroundings>,
    /// The zones of members. The zones of nodes belong to `cluster`.
    borders: Vec<Border>,
    setup: Setup,
    /// The directory of the certificates, if any process uses TLS.
    tls: Option<PathBuf>,
    /// The number of commands that were spawned.
    tools: AtomicUsize,
    /// The number of free ports that are taken. The first is the archiver's.
    free_ports: AtomicUsize,
    ports: Ports,
    /// The last fields, so that the directories are removed after everything else is dropped.
    memory: Option<TempDir>,
    dir: TempDir,
}

impl Deployment {
    /// Three journal nodes, and the adapters `a1`, `a2` and so on. Without adapters the nodes get
    /// no journal, so that the caller can import or restore into them.
    pub fn standalone(adapters: usize) -> Setup {
        Setup {
            servers: adapters,
            nodes: Some(Options::default()),
            ..Setup::default()
        }
    }

    /// One adapter with `--ephemeral`, which keeps all data in its own process, and needs no nodes.
    pub fn ephemeral() -> Setup {
        Setup {
            servers: 1,
            ..Setup::default()
        }
    }

    /// The members `m0`, `m1` and so on.
    pub fn drop_in(count: usize) -> Setup {
        Setup {
            servers: count,
            has_members: true,
            ..Setup::default()
        }
    }

    /// Starts a prepared deployment, and waits until it is ready.
    pub async fn start(&self) -> anyhow::Result<()> {
        if let Some(cluster) = &self.cluster {
            cluster.start_initial_members(|_| {}).await?;
            if !self.is_empty() {
                cluster.create_adapters_journal().await?;
            }
        }
        (0..self.len()).try_for_each(|number| self.start_server(number))?;
        self.wait_ready().await
    }

    /// Starts server `number`, inside its zone if there are zones. It is not ready yet when this
    /// returns.
    pub fn start_server(&self, number: usize) -> anyhow::Result<()> {
        self[number].start()?;
        // A member's adapter, too, calls the member's own node at its public address.
        if let (Some(border), Some(pid)) = (self.borders().get(number), self[number].pid()) {
            border.admit(pid);
        }
        Ok(())
    }

    /// Installs the programs of this directory for the server and the node with this number, from
    /// their next start on.
    pub fn install_programs(&self, number: usize, programs: &Path) -> anyhow::Result<()> {
        if let Some(node) = self.nodes().get(number) {
            node.set_program(programs.join("journal-server"));
        }
        let server = &self[number];
        let program = programs.join("etcd-adapter");
        if self.setup.has_members {
            let link = server.bin().join("etcd");
            std::fs::remove_file(&link)?;
            std::os::unix::fs::symlink(program, link)?;
        } else {
            server.set_program(program);
        }
        Ok(())
    }

    /// Cuts these zones off from the others, until [`Deployment::join_zones`]. Their running
    /// processes still reach each other, and clients still reach every server. Standalone adapters
    /// also reach each other. Panics without [`Setup::zones`].
    pub fn cut_off_zones(&self, zones: &[usize]) {
        let inside = self.processes_in(zones);
        for (zone, border) in self.borders().iter().enumerate() {
            border.set_barrier(Some(if zones.contains(&zone) {
                Barrier::AllBut(inside.clone())
            } else {
                Barrier::Only(inside.clone())
            }));
        }
    }

    /// Like [`Deployment::cut_off_zones`], but the processes in these zones can still call out.
    pub(crate) fn close_zones(&self, zones: &[usize]) {
        let inside = self.processes_in(zones);
        for zone in zones {
            self.borders()[*zone].set_barrier(Some(Barrier::AllBut(inside.clone())));
        }
    }

    fn processes_in(&self, zones: &[usize]) -> Vec<u32> {
        assert!(self.has_zones(), "the deployment has no zones");
        let servers = zones.iter().filter_map(|zone| self.get(*zone)?.pid());
        let nodes = zones
            .iter()
            .filter_map(|zone| self.nodes().get(*zone)?.pid());
        servers.chain(nodes).collect()
    }

    pub(crate) fn has_zones(&self) -> bool {
        !self.borders().is_empty()
    }

    pub(crate) fn has_stores_in_memory(&self) -> bool {
        self.setup.stores_in_memory
    }

    pub(crate) fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    pub(crate) fn has_host_names(&self) -> bool {
        self.setup.host_names
    }

    /// Ends the partition of [`Deployment::cut_off_zones`].
    pub fn join_zones(&self) {
        for border in self.borders() {
            border.set_barrier(None);
        }
    }

    fn borders(&self) -> &[Border] {
        match &self.cluster {
            Some(cluster) => cluster.borders(),
            None => &self.borders,
        }
    }

    /// Prepares one more server, without starting it. A member gets
    /// `--initial-cluster-state=existing`, and all members so far in `--initial-cluster`; the
    /// caller makes the `MemberAdd` call.
    pub fn add(&mut self) -> anyhow::Result<Server> {
        let setup = &self.setup;
        let number = self.len();
        let name = setup.name(number);
        let port = self.ports.of(number, 0);
        let server = if setup.has_members {
            Server::member(&name, self.dir(), port, setup.stock.as_ref())?
        } else {
            Server::adapter(&name, self.dir(), port, &self.journal_endpoints())?
        };
        self.servers.push(server.clone());
        if let Some(dir) = self.tls.as_ref().filter(|_| setup.tls) {
            server.use_tls(dir);
        }
        if setup.host_names {
            server.use_host_name();
        }
        if setup.host_names && self.has_nodes() {
            let nodes = self.nodes().iter().filter(|it| it.is_initial_member());
            let names: Vec<String> = nodes.map(Node::advertised).collect();
            server.set_flag("journal-endpoints", &names.join(","));
        }
        if let Some(memory) = &self.memory {
            server.set_flag("data-dir", &memory.path().join(&name).to_string_lossy());
        }
        if setup.has_members {
            server.set_flag("initial-cluster", &self.initial_cluster());
            server.set_flag("initial-cluster-state", "existing");
            if let Some(round_trip) = setup.zones {
                let inside = local(self.ports.of(number, 3));
                self.borders
                    .push(Border::start(server.peer_endpoint(), inside, round_trip)?);
                let url = server
                    .peer_url()
                    .replace(&server.peer_endpoint().to_string(), &inside.to_string());
                server.set_flag("listen-peer-urls", &url);
            }
        } else if let Some(dir) = self.tls.as_ref().filter(|_| setup.nodes.is_some()) {
            let files = certificate_files(dir, if setup.tls { &name } else { CLIENT });
            server.set_flags(files.journal_flags());
        }
        server.settings().timers = Some(setup.timers);
        if let Some((name, count)) = setup.threads.variable().filter(|_| setup.has_members) {
            server.set_variable(name, count);
        }
        server.set_flags(&setup.flags);
        setup
            .variables
            .iter()
            .for_each(|(name, value)| server.set_variable(name, value));
        Ok(server)
    }

    /// Waits until every process that was started, and was not stopped or killed by the caller, is
    /// ready.
    pub async fn wait_ready(&self) -> anyhow::Result<()> {
        if let Some(cluster) = &self.cluster {
            cluster.wait_ready().await?;
        }
        for server in self.started() {
            server.wait_ready().await?;
        }
        Ok(())
    }

    /// Stops the servers, and then the nodes. Fails if a process has to be killed, or if our
    /// program reports an error.
    pub async fn stop(&self) -> anyhow::Result<()> {
        for server in self.started() {
            let status = server.stop().await?;
            // Stock etcd ends by the signal that asked it to stop.
            let is_clean = server.is_stock() || status.is_some_and(|status| status.success());
            ensure!(
                is_clean,
                "{} ended with {status:?}; {}",
                server.name(),
                server.log_end()
            );
        }
        if let Some(cluster) = &self.cluster {
            let killed = cluster.stop().await;
            ensure!(
                killed.is_empty(),
                "these nodes did not stop in time and were killed: {}",
                killed.join(", ")
            );
        }
        Ok(())
    }

    fn started(&self) -> impl Iterator<Item = &Server> {
        self.iter().filter(|server| server.pid().is_some())
    }

    /// The servers' addresses for clients.
    pub fn endpoints(&self) -> Vec<String> {
        self.iter()
            .map(|server| server.endpoint().to_string())
            .collect()
    }

    /// The addresses of the journal nodes. A member's node listens at the member's peer port.
    pub fn journal_endpoints(&self) -> Vec<String> {
        let members = self
            .iter()
            .filter(|_| self.setup.has_members)
            .map(|member| member.peer_endpoint().to_string());
        self.cluster
            .iter()
            .flat_map(Cluster::endpoints)
            .chain(members)
            .chain(self.main_nodes.iter().cloned())
            .collect()
    }

    /// A client of the nodes, in either deployment.
    pub(crate) fn admin(&self) -> anyhow::Result<AdminClient> {
        if let Some(cluster) = &self.cluster {
            return Ok(cluster.client()?.admin());
        }
        // Only peers reach the node of a member.
        let files = self.tls.as_ref();
        let files = files.map(|dir| certificate_files(dir, self[0].name()));
        let connector = with_server_names(connector(files)?);
        let settings = self.setup.timers.client_settings();
        Ok(journal_client::Cluster::new(self.journal_endpoints(), connector, settings)?.admin())
    }

    /// A client of server `number`.
    pub fn client(&self, number: usize) -> Client {
        self[number].client()
    }

    /// Starts to write through all servers, with the default [`Workload`].
    pub fn record(&self) -> Recorder {
        Recorder::start(self, Workload::default())
    }

    /// Sets a variable for all servers, from their next start on.
    pub fn set_variable(&self, name: &str, value: &str) {
        self.iter()
            .for_each(|server| server.set_variable(name, value));
    }

    /// A directory for the caller's own files. The certificates are in `tls/`.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The path of `name` in [`Deployment::dir`], as an argument for a command.
    pub fn path(&self, name: &str) -> String {
        self.dir().join(name).display().to_string()
    }

    /// An address for a program of the caller. No other process on this machine gets it.
    pub fn free_address(&self) -> SocketAddr {
        self.free(self.free_ports.fetch_add(1, Ordering::Relaxed))
    }

    /// The last five of each server's ten ports are free.
    fn free(&self, index: usize) -> SocketAddr {
        local(self.ports.of(index / 5, 5 + index as u16 % 5))
    }

    /// A command line of our tool `program`, such as `etcd-adapter` or `journal`. Its environment
    /// names the journal nodes and a certificate for them, as an operator's shell does.
    pub fn tool(&self, program: &str, args: &[&str]) -> Command {
        let mut command =
            Command::new(sibling_program(program).expect("the deployment's programs are built"));
        remove_variables(&mut command, "JOURNAL_");
        remove_variables(&mut command, "ETCDCTL_");
        command
            .args(args)
            .env("JOURNAL_ENDPOINTS", self.journal_endpoints().join(","));
        if let Some(dir) = &self.tls {
            // Only peers reach the node of a member.
            let name = if self.setup.has_members {
                self[0].name()
            } else {
                CLIENT
            };
            let CertificateFiles { ca, cert, key } = certificate_files(dir, name);
            command
                .env("JOURNAL_CA_FILE", ca)
                .env("JOURNAL_CERT_FILE", cert)
                .env("JOURNAL_KEY_FILE", key);
        }
        command
    }

    /// Starts a command in the background, with its output in a file of [`Deployment::dir`].
    pub fn spawn(&self, command: Command) -> anyhow::Result<Running> {
        let number = self.tools.fetch_add(1, Ordering::Relaxed);
        Running::start(command, self.dir().join(format!("tool-{number}.log")))
    }

    /// Starts the archiver, with more flags. It writes to [`Deployment::archive`].
    pub fn archiver(&self, flags: &[&str]) -> anyhow::Result<Running> {
        let listen = format!("--metrics-listen={}", self.archiver_metrics());
        let args = [
            "archive",
            "run",
            "--to",
            &self.archive(),
            "--work-dir",
            &self.path(""),
            &listen,
        ];
        self.spawn(self.tool("etcd-adapter", &[&args, flags].concat()))
    }

    pub fn archive(&self) -> String {
        self.path("archive")
    }

    /// The address of the archiver's metrics.
    pub fn archiver_metrics(&self) -> SocketAddr {
        self.free(0)
    }
}

/// The calls that only a standalone cluster has.
impl Deployment {
    pub fn has_nodes(&self) -> bool {
        self.cluster.is_some()
    }

    /// The journal nodes that belong to this deployment. Members and kinds have none.
    pub fn nodes(&self) -> &[Node] {
        self.cluster
            .as_ref()
            .map(Cluster::nodes)
            .unwrap_or_default()
    }

    /// The journal nodes. Panics for the drop-in.
    pub fn cluster(&self) -> &Cluster {
        self.cluster
            .as_ref()
            .expect("only a standalone cluster has nodes of its own")
    }
}

/// The calls for kinds with journals of their own.
impl Deployment {
    /// The adapters of one of the [`Setup::kinds`].
    pub fn kind(&self, kind: &str) -> &Deployment {
        &self.kinds[kind]
    }

    /// Starts the adapters of a kind. They wait until the kind is split off.
    pub fn start_kind(&self, kind: &str) -> anyhow::Result<()> {
        self.kind(kind).iter().try_for_each(Server::start)
    }

    /// The command `etcd-adapter split KIND`, with more flags. Without `--yes` it is a dry run.
    pub fn split(&self, kind: &str, flags: &[&str]) -> Command {
        let mut command = self.tool("etcd-adapter", &["split", kind]);
        command.arg(format!("--endpoints={}", self.endpoints().join(",")));
        if let Some(CertificateFiles { ca, cert, key }) = self[0].client_certificate() {
            command.arg("--cacert").arg(ca);
            command.arg("--cert").arg(cert);
            command.arg("--key").arg(key);
        }
        command.args(flags);
        command
    }

    /// Starts all [`Setup::kinds`], splits them off, and waits until all adapters are ready.
    pub async fn split_all(&self) -> anyhow::Result<()> {
        let kinds: Vec<&str> = self.kinds.keys().map(String::as_str).collect();
        let Some((first, others)) = kinds.split_first() else {
            return Ok(());
        };
        kinds.iter().try_for_each(|kind| self.start_kind(kind))?;
        let mut split = self.split(first, others);
        let split = tokio::task::spawn_blocking(move || run(split.arg("--yes"))).await?;
        split.map_err(anyhow::Error::msg)?;
        let marker = format!("/etcd-adapter/moved/{first}");
        for main in self.started() {
            let follows = async || {
                main.client()
                    .get(&marker)
                    .await
                    .is_ok_and(|it| it.is_some())
            };
            main.wait_until("following the split", follows).await?;
            main.wait_ready().await?;
        }
        for kind in self.kinds.values() {
            kind.wait_ready().await?;
        }
        Ok(())
    }

    fn prepare_kind(&self, kind: &str) -> anyhow::Result<Deployment> {
        let offset = KINDS.iter().find(|(name, _)| *name == kind);
        let (_, offset) = offset.with_context(|| format!("{kind} is no kind"))?;
        let dir = tempfile::Builder::new()
            .prefix(&format!("{kind}-"))
            .tempdir_in(self.dir())?;
        let memory = self.memory.as_ref();
        let memory = memory.map(|main| tempfile::tempdir_in(main.path()));
        let mut prepared = Deployment {
            kinds: BTreeMap::new(),
            main_nodes: self.journal_endpoints(),
            servers: Vec::new(),
            cluster: None,
            disks: Vec::new(),
            tmpfs: Vec::new(),
            surroundings: Vec::new(),
            borders: Vec::new(),
            setup: self.setup.clone(),
            tls: self.tls.clone(),
            tools: AtomicUsize::new(0),
            free_ports: AtomicUsize::new(1),
            ports: Ports::at(self.ports.first() + offset),
            memory: memory.transpose()?,
            dir,
        };
        for main in self.iter() {
            prepared.add()?.serve_kind(kind, main);
        }
        Ok(prepared)
    }
}

/// The calls that only members have.
impl Deployment {
    pub fn has_members(&self) -> bool {
        self.setup.has_members
    }

    /// All members, in the format of `--initial-cluster`.
    pub fn initial_cluster(&self) -> String {
        let each = self
            .iter()
            .map(|member| format!("{}={}", member.name(), member.advertised_peer_url()));
        each.collect::<Vec<_>>().join(",")
    }

    /// Like `wait_ready`, until this engine serves.
    pub async fn wait_engine(&self, engine: Engine) -> anyhow::Result<()> {
        for member in self.started() {
            member.wait_engine(engine).await?;
        }
        Ok(())
    }

    /// Like `wait_engine`, for a switch that takes minutes. Prints its progress, and fails as soon
    /// as a member reports a failure.
    pub async fn wait_switch(&self, to: Engine) -> anyhow::Result<()> {
        let began = Instant::now();
        let mut print_at = began;
        loop {
            let is_printed = print_at <= Instant::now();
            if is_printed {
                print_at = Instant::now() + SWITCH_PRINT_EVERY;
            }
            let mut switched = 0;
            for member in self.iter() {
                let name = member.name();
                let status = member.switch_status().await;
                let waited = began.elapsed();
                let has_failed = status.contains("has failed") || status.contains("last failure");
                ensure!(
                    member.runs() && waited < SWITCH_MAX && !has_failed,
                    "{name} has not switched to {to:?}: {status}; {}",
                    member.log_end()
                );
                if is_printed {
                    eprintln!("    {} s, {name}: {status}", waited.as_secs());
                }
                switched += usize::from(member.engine().await == Some(to));
            }
            if switched == self.len() {
                return Ok(());
            }
            sleep(SWITCH_ASK_EVERY).await;
        }
    }

    /// The highest term that any member has, for each Raft group. The only group of stock etcd has
    /// the id of the catalogue.
    pub async fn terms(&self) -> anyhow::Result<BTreeMap<JournalId, u64>> {
        let mut highest = BTreeMap::new();
        for member in self.started() {
            for (group, term) in self.terms_of(member).await? {
                let known = highest.entry(group).or_insert(term);
                *known = term.max(*known);
            }
        }
        Ok(highest)
    }

    async fn terms_of(&self, member: &Server) -> anyhow::Result<Vec<(JournalId, u64)>> {
        if member.is_stock() {
            let mut client = MaintenanceClient::new(member.channel());
            let status = client.status(StatusRequest {}).await?.into_inner();
            return Ok(vec![(JournalId::SYSTEM, status.raft_term)]);
        }
        let address = member.peer_endpoint().to_string();
        let admin = self.admin()?;
        let status = eventually("the node has a status", async || {
            admin.status(&address).await
        });
        let groups = status.await?.groups;
        Ok(groups.iter().map(|it| (it.id(), it.term)).collect())
    }

    /// A rolling change: restarts one member after the other as `program`, each when the previous
    /// one is ready.
    pub async fn replace_all(&self, program: Program) -> anyhow::Result<()> {
        for member in self.iter() {
            member
                .replace(program)
                .await
                .with_context(|| format!("cannot replace {}", member.name()))?;
        }
        Ok(())
    }
}

impl Deref for Deployment {
    type Target = [Server];

    fn deref(&self) -> &[Server] {
        &self.servers
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        self.iter().for_each(Server::kill9);
        if std::thread::panicking() {
            self.iter()
                .for_each(|server| println!("{}", server.log_end()));
            println!(
                "the deployment's directory is kept: {}",
                self.dir().display()
            );
            self.dir.disable_cleanup(true);
        }
    }
}
