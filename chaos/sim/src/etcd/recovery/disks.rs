//! What an operator does with the nodes' machines and disks. The nodes of a site form a cluster
//! whenever they start with empty disks. So new nodes may have the old addresses, or those of a
//! second site.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use journal_log::disk::fault::FaultDisk;
use journal_server::identity::NodeFile;
use journal_server::state::{self, GroupState};
use rand::RngExt;
use tokio::time::timeout;

use super::site::Slot;
use super::{OPERATOR, RECOVERS, Recovery};
use crate::node::{DATA_DIR, End, SimNode};
use crate::wire::Host;

impl Recovery {
    /// The machines of the site that is in use.
    pub(super) fn machines(&self) -> Vec<Arc<SimNode>> {
        self.slots.iter().map(|slot| slot.machine.clone()).collect()
    }

    /// Uses the other of two sites from now on.
    pub(super) fn change_site(&mut self) {
        let is_other =
            |node: &&Arc<SimNode>| self.slots.iter().all(|slot| slot.address != node.host);
        self.slots = self
            .world
            .nodes
            .iter()
            .filter(is_other)
            .zip(0..)
            .map(|(node, zone)| Slot::of(node, zone))
            .collect();
    }

    /// Stops a node and puts an empty disk into its machine. The old disk is destroyed, unless
    /// `keep` is set.
    pub(super) async fn take_disk(&mut self, node: &SimNode, keep: bool) {
        node.halt(End::Power, "its disk is taken out").await;
        let old = node.disk();
        let has_data = cluster_on(&old).is_some();
        node.put_disk(FaultDisk::new(self.rng.random()));
        self.world.trace.event(format_args!(
            "{} has an empty disk; the old one is kept: {keep}",
            node.name
        ));
        if keep && has_data {
            self.shelf.push((node.host, old));
        }
    }

    /// Starts a new cluster of empty nodes.
    pub(super) async fn start_new(&mut self, keep_disks: bool) -> anyhow::Result<()> {
        for node in self.machines() {
            self.take_disk(&node, keep_disks).await;
        }
        self.machines()
            .iter()
            .for_each(|node| node.set_enabled(true));
        let answers = async || {
            self.has_majority()
                .await
                .then_some(())
                .context("they do not answer")
        };
        RECOVERS.until("empty nodes form a cluster", answers).await
    }

    /// Whether the nodes of the site answer as a cluster, as `journal list` shows.
    pub(super) async fn has_majority(&self) -> bool {
        let admin = self.client(OPERATOR).admin();
        timeout(Duration::from_secs(2), admin.list())
            .await
            .is_ok_and(|listed| listed.is_ok())
    }

    /// Starts old nodes again. Each stopped machine, and each disk on the shelf, comes back with
    /// this probability.
    pub(super) async fn bring_back(&mut self, probability: f64) {
        for (host, disk) in std::mem::take(&mut self.shelf) {
            if self.rng.random_bool(probability) {
                let node = self.world.node(host).clone();
                self.take_disk(&node, true).await;
                self.world
                    .trace
                    .event(format_args!("{} gets an old disk back", node.name));
                node.put_disk(disk);
                node.set_enabled(true);
            } else {
                self.shelf.push((host, disk));
            }
        }
        for node in &self.world.nodes {
            if cluster_on(&node.disk()).is_some() && self.rng.random_bool(probability) {
                node.set_enabled(true);
            }
        }
    }

    /// The machines of the site that belong to the cluster that most of them belong to.
    fn member_hosts(&self) -> Vec<Host> {
        let mut members: BTreeMap<u128, Vec<Host>> = BTreeMap::new();
        for node in self.machines() {
            if let Some(cluster) = cluster_on(&node.disk()) {
                members.entry(cluster).or_default().push(node.host);
            }
        }
        members
            .into_values()
            .max_by_key(Vec::len)
            .unwrap_or_default()
    }

    pub(super) fn running_members(&self) -> usize {
        self.member_hosts()
            .into_iter()
            .filter(|host| self.world.node(*host).server().is_some())
            .count()
    }

    /// The states of all replicas of journals at the site.
    fn replicas(&self) -> impl Iterator<Item = state::JournalGroupState> {
        let groups = self
            .machines()
            .into_iter()
            .filter_map(|node| node.server()?.groups())
            .flat_map(|groups| groups.all());
        groups.filter_map(|group| match *group.replica().state() {
            GroupState::Journal(journal) => Some(journal),
            GroupState::Catalogue(_) => None,
        })
    }

    pub(super) fn closed_journals(&self) -> usize {
        self.replicas()
            .filter(|journal| journal.closed_at.is_some())
            .count()
    }

    /// Whether a journal that began at position 1 has lost its first entries.
    pub(super) fn has_trimmed(&self) -> bool {
        self.replicas().any(|journal| journal.start > 1)
    }

    /// Starts the members of the cluster at the site, and stops all other nodes.
    pub(super) async fn stop_strays(&self) {
        let members = self.member_hosts();
        for node in &self.world.nodes {
            if members.contains(&node.host) {
                node.set_enabled(true)
            } else {
                node.halt(End::Kill, "it is no member").await
            }
        }
    }

    pub(super) fn has_stopped_machine(&self) -> bool {
        self.machines().iter().any(|node| node.server().is_none())
    }

    /// Starts an empty node on each machine of the site that is no member, and keeps its disk.
    pub(super) async fn start_empty_beside_members(&mut self) {
        let members = self.member_hosts();
        for node in self
            .machines()
            .into_iter()
            .filter(|node| !members.contains(&node.host))
        {
            self.take_disk(&node, true).await;
            node.set_enabled(true);
        }
    }

    /// Copies of all disks that a stopped node has left.
    pub(super) fn stopped_disks(&self) -> Vec<FaultDisk> {
        let stopped = self
            .world
            .nodes
            .iter()
            .filter(|node| node.server().is_none())
            .map(|node| node.disk());
        let disks = stopped.chain(self.shelf.iter().map(|(_, disk)| disk.clone()));
        disks
            .filter(|disk| cluster_on(disk).is_some())
            .map(|disk| disk.fork())
            .collect()
    }
}

/// The id of the cluster that a disk belongs to.
fn cluster_on(disk: &FaultDisk) -> Option<u128> {
    let file = NodeFile::load(&*disk.fork().mount(), &Path::new(DATA_DIR).join("node")).ok()?;
    Some(file.cluster?.id.0)
}
