//! The nodes of a cluster, and the links between them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::time::{Instant, sleep};

use crate::deployment::tempdir;
use crate::eventually::PATIENCE;
use crate::layout::{self, ClusterLayout};
use crate::node::Node;
use crate::ports::{self, Ports, is_free};
use crate::process::sibling_program;
use crate::proxy::Proxy;
use crate::threads::NodeThreads;
use crate::timers::Timers;
use crate::tls;
use crate::zones::Border;

/// The configuration of a cluster.
#[derive(Debug, Clone)]
pub struct Options {
    /// Number of initial members. The default is the number recorded in `dir`, or three for a new
    /// cluster.
    pub nodes: Option<usize>,
    /// Number of additional nodes that can be added later. They get their names and ports at once,
    /// but do not run until they are started.
    pub extra_nodes: usize,
    /// The cluster's directory. The default is a temporary one, in memory if possible, which is
    /// removed when the cluster is dropped.
    pub dir: Option<PathBuf>,
    /// The first port. The default is the port recorded in `dir`, or a free port for a new cluster.
    pub base_port: Option<u16>,
    /// The nodes' binary. The default is the `journal-server` in this program's directory.
    pub server: Option<PathBuf>,
    /// Whether nodes connect to each other through proxies, so that a test can inject network
    /// faults between them. Clients always connect directly, so the faults do not affect their
    /// connections.
    pub links: bool,
    /// Puts each node into a zone of its own, with this round trip to everything outside.
    pub zones: Option<Duration>,
    /// See [`Setup::host_names`](crate::Setup::host_names).
    pub host_names: bool,
    /// Whether all nodes and clients use TLS, with an authority and certificates made for this
    /// cluster.
    pub tls: bool,
    /// Names of additional clients that get certificates.
    pub extra_clients: Vec<String>,
    /// Additional flags for every node, which follow the flags that the cluster sets.
    pub flags: Vec<String>,
    pub environment: BTreeMap<String, String>,
    pub timers: Timers,
    pub threads: NodeThreads,
    /// How long to wait for the cluster to become ready.
    pub ready_timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            nodes: None,
            extra_nodes: 0,
            dir: None,
            base_port: None,
            server: None,
            links: false,
            zones: None,
            host_names: false,
            tls: false,
            extra_clients: Vec::new(),
            flags: Vec::new(),
            environment: BTreeMap::new(),
            timers: Timers::default(),
            threads: NodeThreads::default(),
            ready_timeout: PATIENCE,
        }
    }
}

/// The nodes, running or not, and the links between them. A link is a proxy through which one node
/// calls another.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Node>,
    /// The proxies. Each key is a pair of node numbers: (the node that dials, the node that
    /// listens).
    links: BTreeMap<(usize, usize), Proxy>,
    borders: Vec<Border>,
    dir: PathBuf,
    tls: bool,
    pub(crate) timers: Timers,
    ready_timeout: Duration,
    _ports: Ports,
    _lock: layout::Lock,
    /// The last field, so that the directory is removed after everything else is dropped.
    _temporary: Option<tempfile::TempDir>,
}

/// Text that `/readyz` contains if the node was removed from the cluster.
const REMOVED: &str = "was removed from the cluster";

/// The certificates' directory, within the cluster's directory.
const TLS: &str = "tls";

impl Cluster {
    /// Starts the initial members and waits until all of them are ready.
    pub async fn start(options: Options) -> anyhow::Result<Cluster> {
        Cluster::start_reporting(options, |_| {}).await
    }

    /// Like `start`, and periodically reports which nodes are not ready yet.
    pub async fn start_reporting(
        options: Options,
        report: impl FnMut(&str),
    ) -> anyhow::Result<Cluster> {
        let cluster = Cluster::prepare(options).await?;
        cluster.start_initial_members(report).await?;
        Ok(cluster)
    }

    pub(crate) async fn start_initial_members(
        &self,
        report: impl FnMut(&str),
    ) -> anyhow::Result<()> {
        self.nodes
            .iter()
            .filter(|node| node.is_initial_member())
            .try_for_each(Node::start)?;
        self.wait_ready_reporting(report).await
    }

    /// Creates the directories of all nodes, without starting any.
    pub async fn prepare(options: Options) -> anyhow::Result<Cluster> {
        let (dir, temporary) = match &options.dir {
            Some(dir) => (dir.clone(), None),
            None => {
                let temporary = tempdir("journal-cluster-")?;
                (temporary.path().to_owned(), Some(temporary))
            }
        };
        std::fs::create_dir_all(&dir)
            .with_context(|| format!("cannot create {}", dir.display()))?;
        let dir = dir.canonicalize()?;
        let lock = layout::Lock::take(&dir)?;
        let server = match &options.server {
            Some(server) => server.clone(),
            None => sibling_program("journal-server")?,
        };

        let (layout, ports) = load_or_plan(&dir, &options)?;
        if options.tls {
            let nodes = layout.nodes.iter().map(|node| node.name.as_str());
            let names: Vec<_> = nodes
                .chain(options.extra_clients.iter().map(String::as_str))
                .collect();
            tls::issue(&dir.join(TLS), &names)?;
        }
        let links = if options.links {
            make_links(&layout).await?
        } else {
            BTreeMap::new()
        };
        let mut nodes = Vec::new();
        let mut borders = Vec::new();
        for (number, node) in layout.nodes.iter().enumerate() {
            let mut flags = layout.flags_of(number);
            if let Some(round_trip) = options.zones {
                let inside = ports::local(ports.of(number, 2));
                borders.push(Border::start(node.address(), inside, round_trip)?);
                flags.retain(|flag| !flag.starts_with("--listen="));
                flags.push(format!("--listen={inside}"));
            }
            let overrides: Vec<String> = (0..layout.nodes.len())
                .filter_map(|other| {
                    let link = links.get(&(number, other))?;
                    Some(format!(
                        "{}={}",
                        layout.nodes[other].advertised(),
                        link.address()
                    ))
                })
                .collect();
            if !overrides.is_empty() {
                flags.push(format!("--dial={}", overrides.join(",")));
            }
            if options.tls {
                flags.extend(tls_flags(&dir, node, &layout));
            }
            flags.extend(options.flags.iter().cloned());
            let mut environment = options.environment.clone();
            if let Some((name, count)) = options.threads.variable() {
                environment.insert(name.into(), count.into());
            }
            let home = dir.join(&node.name);
            nodes.push(Node::new(
                node.clone(),
                home,
                server.clone(),
                flags,
                options.timers,
                environment,
            )?);
        }
        Ok(Cluster {
            nodes,
            links,
            borders,
            dir,
            tls: options.tls,
            timers: options.timers,
            ready_timeout: options.ready_timeout,
            _ports: ports,
            _lock: lock,
            _temporary: temporary,
        })
    }

    /// Node `number`, counted from 0. The initial members come first, then the extra nodes.
    pub fn node(&self, number: usize) -> &Node {
        &self.nodes[number]
    }

    /// All nodes, running or not.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The border of each node, if there are zones.
    pub(crate) fn borders(&self) -> &[Border] {
        &self.borders
    }

    /// The addresses of the initial members, in order.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes
            .iter()
            .filter(|node| node.is_initial_member())
            .map(|node| node.endpoint().to_string())
            .collect()
    }

    /// The link that node `from` uses to call node `to`.
    ///
    /// Panics if [`Options::links`] is not set, or if `from` and `to` are the same node.
    pub fn link(&self, from: usize, to: usize) -> &Proxy {
        self.links
            .get(&(from, to))
            .expect("links exist between different nodes of a cluster with Options::links")
    }

    /// Partitions node `number` from all others, in both directions. Clients still reach it.
    pub fn isolate(&self, number: usize) {
        self.links_of(number).for_each(Proxy::hold);
    }

    /// Removes all faults from all links.
    pub fn heal(&self) {
        self.links.values().for_each(Proxy::heal);
    }

    /// Waits until all running nodes are ready.
    pub async fn wait_ready(&self) -> anyhow::Result<()> {
        self.wait_ready_reporting(|_| {}).await
    }

    /// Asks every node to stop, and kills those that do not stop in time. Returns the names of the
    /// killed nodes.
    pub async fn stop(&self) -> Vec<String> {
        self.stop_within(PATIENCE).await
    }

    /// Like `stop`, with `grace` as the time limit.
    pub async fn stop_within(&self, grace: Duration) -> Vec<String> {
        for node in &self.nodes {
            node.resume();
            node.terminate();
        }
        let mut killed = Vec::new();
        let deadline = Instant::now() + grace;
        for node in &self.nodes {
            if node
                .wait_end_within(deadline.saturating_duration_since(Instant::now()))
                .await
                .is_none()
                && node.runs()
            {
                killed.push(node.name().to_owned());
                node.kill9();
            }
        }
        killed
    }

    async fn wait_ready_reporting(&self, mut report: impl FnMut(&str)) -> anyhow::Result<()> {
        let begun = Instant::now();
        let mut reported_at = Instant::now();
        let mut waiting: Vec<&Node> = self.nodes.iter().filter(|node| node.runs()).collect();
        loop {
            let mut reasons = Vec::new();
            let mut not_ready = Vec::new();
            for node in waiting {
                if let Some(status) = node.end() {
                    bail!(
                        "{} ended during startup ({status}); {}",
                        node.name(),
                        node.log_end()
                    );
                }
                if let Err(why) = node.ready().await {
                    if why.contains(REMOVED) {
                        // The node is no longer a member of the cluster, so it will never be ready.
                        report(&format!("{} {REMOVED}: not waiting for it", node.name()));
                        continue;
                    }
                    reasons.push(format!("{}: {why}", node.name()));
                    not_ready.push(node);
                }
            }
            if not_ready.is_empty() {
                return Ok(());
            }
            waiting = not_ready;
            let waited = begun.elapsed();
            if waited > self.ready_timeout {
                let log = waiting
                    .first()
                    .map(|node| node.log_end())
                    .unwrap_or_default();
                bail!(
                    "not ready after {} s: {}; {log}",
                    waited.as_secs(),
                    reasons.join("; ")
                );
            }
            if reported_at.elapsed() > Duration::from_secs(1) {
                let names: Vec<_> = waiting.iter().map(|node| node.name()).collect();
                report(&format!(
                    "{} s: waiting for {} to become ready",
                    waited.as_secs(),
                    names.join(", ")
                ));
                reported_at = Instant::now();
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) fn tls_dir(&self) -> Option<PathBuf> {
        self.tls.then(|| self.dir.join(TLS))
    }

    fn links_of(&self, number: usize) -> impl Iterator<Item = &Proxy> {
        self.links
            .iter()
            .filter(move |((from, to), _)| *from == number || *to == number)
            .map(|(_, link)| link)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Keeps the directory of a failed test, because its files explain the failure.
        if let Some(temporary) = self._temporary.take_if(|_| std::thread::panicking()) {
            eprintln!(
                "the cluster's directory is kept: {}",
                temporary.keep().display()
            );
        }
    }
}

fn load_or_plan(dir: &Path, options: &Options) -> anyhow::Result<(ClusterLayout, Ports)> {
    if let Some(layout) = ClusterLayout::load(dir)? {
        let initial = layout.nodes.iter().filter(|node| node.is_initial).count();
        if let Some(nodes) = options.nodes {
            ensure!(
                nodes == initial,
                "{} holds a cluster of {initial} nodes, not {nodes}: leave --nodes out, or choose another directory",
                dir.display()
            );
        }
        let base = layout.base_port;
        if let Some(requested) = options.base_port {
            ensure!(
                requested == base,
                "{} holds a cluster on the ports from {base} on, not {requested}: leave --base-port out, or choose \
                 another directory",
                dir.display()
            );
        }
        for node in &layout.nodes {
            for port in [node.port, node.metrics_port] {
                ensure!(
                    is_free(port),
                    "port {port} of {} in {} is in use by another program",
                    node.name,
                    dir.display()
                );
            }
        }
        return Ok((layout, Ports::at(base)));
    }
    let ports = match options.base_port {
        Some(first) => Ports::at(first),
        None => Ports::claim()?,
    };
    let initial = options.nodes.unwrap_or(3);
    ensure!(initial > 0, "a cluster has at least one node");
    let all = initial + options.extra_nodes;
    ensure!(
        all <= usize::from(ports::NODES_MAX),
        "at most {} nodes are supported",
        ports::NODES_MAX
    );
    let mut layout = ClusterLayout::plan(initial, options.extra_nodes, &ports);
    for node in &mut layout.nodes {
        node.has_host_name = options.host_names;
        ensure!(
            is_free(node.port),
            "port {} is in use: choose another --base-port",
            node.port
        );
    }
    layout.store(dir)?;
    Ok((layout, ports))
}

fn tls_flags(dir: &Path, node: &layout::NodeLayout, layout: &ClusterLayout) -> Vec<String> {
    let certificate_files = tls::certificate_files(&dir.join(TLS), &node.name);
    let names: Vec<_> = layout.nodes.iter().map(|node| node.name.as_str()).collect();
    vec![
        format!("--ca-file={}", certificate_files.ca.display()),
        format!("--cert-file={}", certificate_files.cert.display()),
        format!("--key-file={}", certificate_files.key.display()),
        format!("--tls-peer-names={}", names.join(",")),
    ]
}

async fn make_links(layout: &ClusterLayout) -> anyhow::Result<BTreeMap<(usize, usize), Proxy>> {
    let mut links = BTreeMap::new();
    for from in 0..layout.nodes.len() {
        for (to, node) in layout
            .nodes
            .iter()
            .enumerate()
            .filter(|(to, _)| *to != from)
        {
            links.insert((from, to), Proxy::start(node.address()).await?);
        }
    }
    Ok(links)
}
