//! A scene is the set of servers that a benchmark runs against: either adapters on three journal nodes, or three etcd
//! members. Each scene is one side of a comparison.

use std::future::pending;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use etcd_load::{Commits, Outcome, Profile};
use etcd_state::command::{self, Command};
use futures::StreamExt;
use journal_client::{ReadJournal, RemoteJournal};
use tempfile::TempDir;

use super::super::plan::{ADAPTER_WARM_UP, Plan};
use local_cluster::etcd::Etcd;
use local_cluster::{Adapter, AdapterOptions, Cluster, Options, tempdir_in_memory};

const TIMEOUT: Duration = Duration::from_secs(60);
const GRACE: Duration = Duration::from_secs(15);
const COLD_START_MAX: Duration = Duration::from_secs(600);
/// The same quota as for etcd's members.
const QUOTA: &str = "--quota-backend-bytes=8589934592";
/// The default name of the adapters' journal.
const JOURNAL: &str = "kubernetes";

/// The figures are measured with three adapters that share the same processors, and a few also with one adapter.
pub const ADAPTERS: [usize; 2] = [1, 3];

pub fn name(adapters: usize, figure: &str) -> String {
    format!("adapter{adapters}_{figure}")
}

/// The label that reports use for a scene with this many adapters. 0 stands for etcd.
pub fn side(adapters: usize) -> String {
    match adapters {
        0 => "etcd".into(),
        1 => "1 adapter".into(),
        more => format!("{more} adapters"),
    }
}

pub fn wanted(plan: &Plan, adapters: usize, figures: &[&str]) -> bool {
    figures.iter().any(|figure| plan.wants(&[&name(adapters, figure)]))
}

/// The running servers of one side: adapters or etcd. They run until [`Scene::stop`] is called, or are killed on drop.
pub enum Scene {
    Adapters { cluster: Box<Cluster>, adapters: Vec<Adapter>, memory: TempDir, _disk: TempDir },
    Etcd { members: Etcd, disk: TempDir },
}

impl Scene {
    pub async fn adapters(plan: &Plan, count: usize) -> anyhow::Result<Scene> {
        Scene::adapters_in(plan, count, None).await
    }

    /// `zones` is the round trip between zones, each of which has one node and one adapter.
    pub async fn adapters_in(plan: &Plan, count: usize, zones: Option<Duration>) -> anyhow::Result<Scene> {
        let disk = plan.fresh("adapters")?;
        let memory = tempdir_in_memory().context("not enough memory for the adapters' stores")?;
        let cluster =
            Cluster::start(Options { dir: Some(disk.path().to_owned()), zones, ..Options::default() }).await?;
        cluster.create_adapters_journal().await?;
        let mut adapters = Vec::new();
        for number in 0..count {
            let name = format!("a{}", number + 1);
            let adapter = Adapter::prepare(AdapterOptions {
                home: memory.path().join(&name),
                name,
                store: None,
                client_port: cluster.adapter_port(number, 0),
                journal: cluster.endpoints(),
                program: None,
                flags: vec![QUOTA.into()],
            })?;
            adapter.start()?;
            cluster.admit(number, &adapter);
            adapter.wait_ready(TIMEOUT).await?;
            adapters.push(adapter);
        }
        Ok(Scene::Adapters { cluster: Box::new(cluster), adapters, memory, _disk: disk })
    }

    pub async fn etcd(plan: &Plan, program: &Path) -> anyhow::Result<Scene> {
        Scene::etcd_in(plan, program, None).await
    }

    pub async fn etcd_in(plan: &Plan, program: &Path, zones: Option<Duration>) -> anyhow::Result<Scene> {
        let disk = plan.fresh("etcd")?;
        let members = Etcd::start_in(program, disk.path(), zones).await?;
        Ok(Scene::Etcd { members, disk })
    }

    pub fn endpoints(&self) -> Vec<String> {
        match self {
            Scene::Adapters { adapters, .. } => adapters.iter().map(|one| one.endpoint().to_string()).collect(),
            Scene::Etcd { members, .. } => members.endpoints().split(',').map(str::to_owned).collect(),
        }
    }

    /// The endpoint in the leader's zone.
    pub async fn leaders_endpoint(&self) -> anyhow::Result<String> {
        match self {
            Scene::Adapters { cluster, .. } => {
                let leader = cluster.leader_of(self.journal().await?.id()).await?;
                self.endpoints().into_iter().nth(leader).context("the leader's zone has no adapter")
            }
            Scene::Etcd { members, .. } => members.leader().await,
        }
    }

    /// All processes that take part in serving a request: the journal's leader, its followers and the adapters, or
    /// etcd's members.
    async fn pids(&self) -> anyhow::Result<Vec<u32>> {
        let Scene::Adapters { cluster, .. } = self else { return Ok(self.replica_pids()) };
        let leader = cluster.leader_of(cluster.journal(JOURNAL).await?.id()).await?;
        let followers = cluster.others(leader).map(|(_, node)| node);
        let nodes = [cluster.node(leader)].into_iter().chain(followers);
        Ok(nodes.filter_map(|node| node.pid()).chain(self.replica_pids()).collect())
    }

    /// The processes of all replicas. Here a replica is a server that holds the clients' keys: an adapter or an etcd
    /// member.
    pub fn replica_pids(&self) -> Vec<u32> {
        match self {
            Scene::Adapters { adapters, .. } => adapters.iter().flat_map(Adapter::pids).collect(),
            Scene::Etcd { members, .. } => members.pids(),
        }
    }

    /// The processes of the first replica: one for an etcd member, and two for an adapter (its supervisor and the
    /// supervisor's child).
    pub fn first_replica(&self) -> Vec<u32> {
        match self {
            Scene::Adapters { adapters, .. } => adapters.first().map(Adapter::pids).unwrap_or_default(),
            Scene::Etcd { members, .. } => members.pids().into_iter().take(1).collect(),
        }
    }

    /// The files of the first replica: an adapter's whole store, or the database of an etcd member.
    pub fn replica_files(&self) -> PathBuf {
        match self {
            Scene::Adapters { memory, .. } => memory.path().join("a1"),
            Scene::Etcd { disk, .. } => disk.path().join("m0/data/member/snap/db"),
        }
    }

    /// Runs a load on a separate thread, because the calling task records commit times meanwhile.
    pub async fn load(&self, name: &str, plan: etcd_load::LoadPlan) -> anyhow::Result<Outcome> {
        let endpoints = if plan.endpoints.is_empty() { self.endpoints() } else { plan.endpoints };
        let plan = etcd_load::LoadPlan { endpoints, server_pids: self.pids().await?, ..plan };
        let commits = plan.commits.clone();
        let loading = tokio::task::spawn_blocking(move || etcd_load::run(&plan));
        let outcome = tokio::select! {
            outcome = loading => outcome?,
            Err(error) = self.record_commits(commits) => return Err(error.context("cannot read the commit times")),
        };
        let outcome = outcome.with_context(|| format!("the load {name}"))?;
        ensure!(outcome.failed == 0, "{name}: {} failed: {:?}", outcome.failed, outcome.first_failure);
        Ok(outcome)
    }

    /// Writes `objects` objects of `value_bytes` bytes each.
    pub async fn fill(&self, objects: u64, value_bytes: usize) -> anyhow::Result<()> {
        // Every read load begins by writing all the keys that it will read. So a read load of one second does the job.
        self.load("objects", closed_loop(Profile::Get, 256, objects, value_bytes, 1)).await.map(drop)
    }

    /// If the load needs commit times, reads the journal at its leader and records the time at which each put appears
    /// there. Returns only on an error.
    async fn record_commits(&self, commits: Option<Commits>) -> anyhow::Result<()> {
        let (Scene::Adapters { cluster, .. }, Some(commits)) = (self, commits) else { return pending().await };
        let journal = cluster.journal(JOURNAL).await?;
        let mut tail = journal.tail(journal.check_tail().await?.tail).await?;
        loop {
            let run = tail.next().await.context("the tail has ended")??;
            let now = Instant::now();
            for entry in run.entries {
                let commands = command::decode(entry.payload)?.commands.into_iter();
                let stamps = commands.filter_map(|command| match command {
                    Command::Put(put) => etcd_load::stamp_of(&put.value),
                    _ => None,
                });
                commits.lock().extend(stamps.map(|stamp| (stamp, now)));
            }
        }
    }

    /// The adapters' journal.
    pub async fn journal(&self) -> anyhow::Result<RemoteJournal> {
        let Scene::Adapters { cluster, .. } = self else { bail!("etcd has no journal") };
        cluster.journal(JOURNAL).await
    }

    /// The disk space that all journals use on one node.
    pub async fn journal_bytes(&self) -> anyhow::Result<u64> {
        let Scene::Adapters { cluster, .. } = self else { bail!("etcd has no journal") };
        let status = cluster.status(0).await?;
        Ok(status.disk.context("the node's status has no disk usage")?.journal_bytes)
    }

    /// Restarts the first adapter with a flag that makes it write a checkpoint after `tail_bytes` bytes of entries.
    pub async fn checkpoint_after(&mut self, tail_bytes: u64) -> anyhow::Result<()> {
        let Scene::Adapters { adapters, .. } = self else { bail!("etcd has no checkpoints") };
        let adapter = &mut adapters[0];
        ensure!(!adapter.stop(GRACE).await, "{} did not stop", adapter.name());
        adapter.set_flags(vec![QUOTA.into(), format!("--checkpoint-tail-bytes={tail_bytes}")]);
        adapter.start()?;
        adapter.wait_ready(COLD_START_MAX).await
    }

    /// Stops the first adapter and deletes its store. Then starts the adapter again, and returns how long it takes to
    /// become ready.
    pub async fn cold_start(&self) -> anyhow::Result<Duration> {
        let Scene::Adapters { adapters, .. } = self else { bail!("etcd needs its database") };
        let adapter = &adapters[0];
        ensure!(!adapter.stop(GRACE).await, "{} did not stop", adapter.name());
        std::fs::remove_dir_all(adapter.dir())?;
        let begun = Instant::now();
        adapter.start()?;
        adapter.wait_ready(COLD_START_MAX).await?;
        Ok(begun.elapsed())
    }

    pub async fn stop(self) -> anyhow::Result<()> {
        match self {
            Scene::Adapters { cluster, adapters, .. } => {
                for adapter in &adapters {
                    ensure!(!adapter.stop(GRACE).await, "{} did not stop after the load", adapter.name());
                }
                let killed = cluster.stop().await;
                ensure!(killed.is_empty(), "nodes did not stop after the load: {}", killed.join(", "));
            }
            Scene::Etcd { members, .. } => members.stop().await,
        }
        Ok(())
    }
}

/// Plans a closed-loop load: each client waits for its answer before it sends the next request. [`Scene::load`] fills
/// in the endpoints and processes.
pub fn closed_loop(
    profile: Profile,
    clients: usize,
    keys: u64,
    value_bytes: usize,
    seconds: u64,
) -> etcd_load::LoadPlan {
    etcd_load::LoadPlan {
        endpoints: Vec::new(),
        profile,
        clients,
        connections: clients.min(8),
        rate: None,
        watchers: 100,
        keys,
        value_bytes,
        warm_up: ADAPTER_WARM_UP,
        length: Duration::from_secs(seconds),
        seed: 1,
        server_pids: Vec::new(),
        commits: None,
        stop: None,
    }
}
