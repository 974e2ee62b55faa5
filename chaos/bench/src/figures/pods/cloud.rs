//! Servers with kubeadm's flags and TLS. Each member or node has an emulated cloud disk.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use local_cluster::members::Stock;
use local_cluster::{Deployment, DiskLimit, Server, Setup, SlowSyncs, procfs};
use rand::Rng;

use super::super::Plan;
use super::super::side::Side;

/// The throughput of a default volume on AWS (gp3).
const DISK_BYTES_PER_SECOND: u64 = 125_000_000;
/// What a volume's network adds to each sync.
const SYNC: Duration = Duration::from_millis(1);
/// The flags of kubeadm that cost time under load, and a quota that no load here reaches.
const FLAGS: [&str; 3] = [
    "--snapshot-count=10000",
    "--watch-progress-notify-interval=5s",
    "--quota-backend-bytes=34359738368",
];

pub fn setup(plan: &Plan, stock: &Stock, side: Side) -> Setup {
    side.setup(plan, stock).tls().flags(FLAGS)
}

/// Gives members and nodes cloud disks, for one run at a time.
pub struct Cloud {
    dir: PathBuf,
    syncs: SlowSyncs,
}

impl Cloud {
    /// Fails with the reason if this machine cannot emulate the disks.
    pub fn new(plan: &Plan) -> anyhow::Result<Cloud> {
        let dir = plan.dir.clone();
        std::fs::create_dir_all(&dir)
            .with_context(|| format!("cannot create {}", dir.display()))?;
        DiskLimit::new(&dir, DISK_BYTES_PER_SECOND)?;
        let syncs = SlowSyncs::build()?;
        Ok(Cloud { dir, syncs })
    }

    /// Once the servers are ready, their disks are limited, and each sync takes longer.
    pub async fn start(&self, side: Side, setup: Setup) -> anyhow::Result<Machines> {
        let servers = side.prepare(setup).await?;
        self.attach(&[&servers])?;
        servers.start().await?;
        fill_first_segment(&servers).await?;
        let disks = self.limit(&[&servers])?;
        let nodes = servers.nodes().iter().filter_map(|node| node.pid());
        let pids = servers.iter().flat_map(Server::pids).chain(nodes).collect();
        Ok(Machines {
            servers,
            disks,
            pids,
        })
    }

    /// Call this before the deployments start. Their disks stay fast until [`Cloud::limit`].
    pub fn attach(&self, deployments: &[&Deployment]) -> anyhow::Result<()> {
        // The file system finishes the deletion of the previous cluster now, and not under the load.
        File::open(&self.dir)?.sync_all()?;
        self.syncs.delay(Duration::ZERO)?;
        for deployment in deployments {
            for member in deployment.iter().filter(|_| deployment.has_members()) {
                self.syncs.attach(member);
            }
            for node in deployment.nodes() {
                self.syncs.attach_node(node);
            }
        }
        Ok(())
    }

    /// Limits the disk of each running member and node, and makes each sync take longer.
    pub fn limit(&self, deployments: &[&Deployment]) -> anyhow::Result<Vec<DiskLimit>> {
        let mut disks = Vec::new();
        for deployment in deployments {
            for member in deployment.iter().filter(|_| deployment.has_members()) {
                let disk = DiskLimit::new(&self.dir, DISK_BYTES_PER_SECOND)?;
                disk.apply_to(member)?;
                disks.push(disk);
            }
            for node in deployment.nodes() {
                let disk = DiskLimit::new(&self.dir, DISK_BYTES_PER_SECOND)?;
                disk.apply_to_node(node)?;
                disks.push(disk);
            }
        }
        self.syncs.delay(SYNC)?;
        Ok(disks)
    }
}

/// A log's first segment is not preallocated. These puts fill it, as it is in a cluster that has run
/// for a while.
async fn fill_first_segment(servers: &Deployment) -> anyhow::Result<()> {
    let mut client = servers.client(0);
    for _ in 0..35 {
        let mut value = vec![0; 500_000];
        rand::rng().fill_bytes(&mut value);
        client.put("filler", value).await?;
    }
    Ok(())
}

/// Running servers and their disks.
pub struct Machines {
    /// The first field, so that the servers are killed before their cgroups are removed.
    pub servers: Deployment,
    disks: Vec<DiskLimit>,
    pids: Vec<u32>,
}

impl Machines {
    /// The sum of all servers and nodes. Fails if one of their processes has ended.
    pub fn processor_time(&self) -> anyhow::Result<Duration> {
        let times = self.pids.iter().copied().map(procfs::processor_time);
        let sum: Option<Duration> = times.sum();
        sum.context("a process of the cluster has ended")
    }

    /// The syncs that have reached the real disk below all the emulated ones.
    pub fn syncs(&self) -> anyhow::Result<u64> {
        self.disks
            .first()
            .context("there is no disk")?
            .device_flushes()
    }

    /// The bytes that a member or node has written to its disk, on average.
    pub fn disk_bytes(&self) -> anyhow::Result<f64> {
        let mut sum = 0;
        for disk in &self.disks {
            sum += disk.written_bytes()?;
        }
        Ok(sum as f64 / self.disks.len() as f64)
    }
}
