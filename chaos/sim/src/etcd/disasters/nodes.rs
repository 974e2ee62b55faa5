//! The journal's machines in a world with disasters: two sites of three machines. The nodes of a site form a cluster
//! whenever they start with empty disks. So new nodes may have the old addresses, or other ones.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use journal_client::{Cluster, Settings};
use journal_log::disk::fault::FaultDisk;
use journal_server::identity::NodeFile;
use journal_server::state::{self, GroupState};
use rand::Rng;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::RECOVERY;
use crate::node::{DATA_DIR, End, SimNode};
use crate::wire::Host;
use crate::world::World;

pub struct Nodes {
    world: Arc<World>,
    /// The site that the operator uses: 0 or 1.
    pub site: usize,
    /// Disks that were taken out of their machines, and still hold their data.
    shelf: Vec<(Host, FaultDisk)>,
}

impl Nodes {
    pub fn new(world: Arc<World>) -> Nodes {
        Nodes { world, site: 0, shelf: Vec::new() }
    }

    /// The machines of the operator's site.
    pub fn used(&self) -> Vec<Arc<SimNode>> {
        self.world.nodes.chunks(self.world.profile.nodes).nth(self.site).expect("there are two sites").to_vec()
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.used().iter().map(|node| node.host.address()).collect()
    }

    /// The client of a program that has just started on this host.
    pub fn client(&self, host: Host) -> Cluster {
        Cluster::new(self.endpoints(), Arc::new(self.world.wire.boot(host)), Settings::default())
            .expect("simulated addresses are valid")
    }

    /// Stops a node and puts an empty disk into its machine. The old disk is destroyed, unless `keep` is set.
    pub async fn take_disk(&mut self, node: &SimNode, keep: bool, rng: &mut StdRng) {
        node.halt(End::Power, "its disk is taken out").await;
        let old = node.disk();
        let has_data = cluster_on(&old).is_some();
        node.put_disk(FaultDisk::new(rng.random()));
        self.world.trace.event(format_args!("{} has an empty disk; the old one is kept: {keep}", node.name));
        if keep && has_data {
            self.shelf.push((node.host, old));
        }
    }

    /// Starts a new cluster of empty nodes at a site, and uses that site from now on.
    pub async fn start_new(&mut self, site: usize, keep_disks: bool, rng: &mut StdRng) -> anyhow::Result<()> {
        self.site = site;
        for node in self.used() {
            self.take_disk(&node, keep_disks, rng).await;
        }
        self.used().iter().for_each(|node| node.set_enabled(true));
        let deadline = Instant::now() + RECOVERY;
        while !self.has_majority().await {
            ensure!(Instant::now() < deadline, "empty nodes do not form a cluster");
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Whether the nodes of the operator's site answer as a cluster, as `journal list` shows.
    pub async fn has_majority(&self) -> bool {
        let admin = self.client(super::OPERATOR).admin();
        timeout(Duration::from_secs(2), admin.list()).await.is_ok_and(|listed| listed.is_ok())
    }

    /// Starts old nodes again. Each stopped machine, and each disk on the shelf, comes back with this probability.
    pub async fn bring_back(&mut self, probability: f64, rng: &mut StdRng) {
        for (host, disk) in std::mem::take(&mut self.shelf) {
            if rng.random_bool(probability) {
                let node = self.world.node(host).clone();
                self.take_disk(&node, true, rng).await;
                self.world.trace.event(format_args!("{} gets an old disk back", node.name));
                node.put_disk(disk);
                node.set_enabled(true);
            } else {
                self.shelf.push((host, disk));
            }
        }
        for node in &self.world.nodes {
            if cluster_on(&node.disk()).is_some() && rng.random_bool(probability) {
                node.set_enabled(true);
            }
        }
    }

    /// The machines of the operator's site that belong to the cluster that most of them belong to.
    fn members(&self) -> Vec<Host> {
        let mut members: BTreeMap<u128, Vec<Host>> = BTreeMap::new();
        for node in self.used() {
            if let Some(cluster) = cluster_on(&node.disk()) {
                members.entry(cluster).or_default().push(node.host);
            }
        }
        members.into_values().max_by_key(Vec::len).unwrap_or_default()
    }

    pub fn running_members(&self) -> usize {
        self.members().into_iter().filter(|host| self.world.node(*host).server().is_some()).count()
    }

    /// The states of all replicas of journals at the operator's site.
    fn replicas(&self) -> impl Iterator<Item = state::Journal> {
        let groups = self.used().into_iter().filter_map(|node| node.server()?.groups()).flat_map(|groups| groups.all());
        groups.filter_map(|group| match *group.replica().state() {
            GroupState::Journal(journal) => Some(journal),
            GroupState::Catalogue(_) => None,
        })
    }

    pub fn closed_journals(&self) -> usize {
        self.replicas().filter(|journal| journal.closed_at.is_some()).count()
    }

    /// Whether a journal that began at position 1 has lost its first entries.
    pub fn has_trimmed(&self) -> bool {
        self.replicas().any(|journal| journal.start > 1)
    }

    /// Starts the members of the cluster at the operator's site, and stops all other nodes.
    pub async fn stop_strays(&self) {
        let members = self.members();
        for node in &self.world.nodes {
            if members.contains(&node.host) {
                node.set_enabled(true)
            } else {
                node.halt(End::Kill, "it is no member").await
            }
        }
    }

    /// Copies of all disks that a stopped node has left, for a salvage.
    pub fn stopped_disks(&self) -> Vec<FaultDisk> {
        let stopped = self.world.nodes.iter().filter(|node| node.server().is_none()).map(|node| node.disk());
        let disks = stopped.chain(self.shelf.iter().map(|(_, disk)| disk.clone()));
        disks.filter(|disk| cluster_on(disk).is_some()).map(|disk| disk.fork()).collect()
    }
}

/// The id of the cluster that a disk belongs to.
fn cluster_on(disk: &FaultDisk) -> Option<u128> {
    let file = NodeFile::load(&*disk.fork().mount(), &Path::new(DATA_DIR).join("node")).ok()?;
    Some(file.cluster?.id.0)
}
