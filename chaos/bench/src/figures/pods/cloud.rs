//! Three members with kubeadm's flags and TLS, each on an emulated cloud disk.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use local_cluster::members::{Program, Stock};
use local_cluster::{Deployment, DiskLimit, Server, Setup, SlowSyncs, procfs};

use super::super::Plan;
use super::super::adapters::scene;

/// The throughput of a default volume on AWS (gp3).
const DISK_BYTES_PER_SECOND: u64 = 125_000_000;
/// What a volume's network adds to each sync.
pub const SYNC: Duration = Duration::from_millis(1);
/// The flags of kubeadm that cost time under load, and a quota that no load here reaches.
const FLAGS: [&str; 3] = [
    "--snapshot-count=10000",
    "--watch-progress-notify-interval=5s",
    "--quota-backend-bytes=34359738368",
];

pub fn setup(plan: &Plan, stock: &Stock) -> Setup {
    scene::etcd_setup(plan, stock).tls().flags(FLAGS)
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

    /// Once the members are ready, their disks are limited, and each sync takes `sync` longer.
    pub async fn start(
        &self,
        setup: Setup,
        program: Program,
        sync: Duration,
    ) -> anyhow::Result<Machines> {
        let members = setup.prepare().await?;
        for member in members.iter() {
            member.install(program)?;
        }
        self.attach(&[&members])?;
        members.start().await?;
        let disks = self.limit(&[&members], sync)?;
        let pids = members.iter().flat_map(Server::pids).collect();
        Ok(Machines {
            members,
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

    /// Limits the disk of each running member and node, and makes each sync take `sync` longer.
    pub fn limit(
        &self,
        deployments: &[&Deployment],
        sync: Duration,
    ) -> anyhow::Result<Vec<DiskLimit>> {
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
        self.syncs.delay(sync)?;
        Ok(disks)
    }
}

/// Running members and their disks.
pub struct Machines {
    /// The first field, so that the members are killed before their cgroups are removed.
    pub members: Deployment,
    disks: Vec<DiskLimit>,
    pids: Vec<u32>,
}

impl Machines {
    /// The sum of all members. Fails if one of their processes has ended.
    pub fn processor_time(&self) -> anyhow::Result<Duration> {
        let times = self.pids.iter().copied().map(procfs::processor_time);
        let sum: Option<Duration> = times.sum();
        sum.context("a process of a member has ended")
    }

    /// The bytes that a member has written to its disk, on average.
    pub fn disk_bytes(&self) -> anyhow::Result<f64> {
        let mut sum = 0;
        for disk in &self.disks {
            sum += disk.written_bytes()?;
        }
        Ok(sum as f64 / self.disks.len() as f64)
    }
}
