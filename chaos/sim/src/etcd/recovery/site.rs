//! The machines of a world that loses disks, and what can happen to them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use etcd_recovery::transfer::remote::AdapterDialer;
use journal_client::{ClientSettings, Cluster};
use journal_log::disk::fault::FaultDisk;
use journal_server::config::Config;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use super::{Recovery, archiver};
use crate::etcd::machine;
use crate::node::{End, SimNode};
use crate::wire::Host;
use crate::world::World;

/// The place of one node in the deployment: a name with an address and a zone.
pub struct Slot {
    pub name: String,
    pub address: Host,
    pub zone: usize,
    /// The machine that has the address now.
    pub machine: Arc<SimNode>,
    /// The node's volume, while it is missing.
    pub volume: Option<FaultDisk>,
}

impl Slot {
    pub fn of(machine: &Arc<SimNode>, zone: usize) -> Slot {
        Slot {
            name: machine.name.clone(),
            address: machine.host,
            zone,
            machine: machine.clone(),
            volume: None,
        }
    }
}

/// The earlier machines that still run behind a partition, each with the name that a new machine
/// has taken.
pub type Twins = Arc<Mutex<Vec<(String, Arc<SimNode>)>>>;

/// Configures one node for each zone in `zones`. The initial members come first, and then the
/// spares.
pub fn slots(
    world: &World,
    zones: &[usize],
    names_zones: bool,
    replace_after: Duration,
) -> Vec<Slot> {
    let slot = |(machine, &zone): (&Arc<SimNode>, &usize)| {
        let flag = if names_zones {
            format!("z{zone}")
        } else {
            String::new()
        };
        machine.configure(Config {
            zone: flag,
            replace_after,
            ..machine.config()
        });
        Slot::of(machine, zone)
    };
    world.nodes.iter().zip(zones).map(slot).collect()
}

/// Draws the zones of the voters and of up to two spares. No zone has a majority of the voters. The
/// fourth zone can have only spares.
pub fn draw_zones(voters: usize, rng: &mut StdRng) -> Vec<usize> {
    let spares = [0, 1, 1, 1, 2][rng.random_range(0..5)];
    (0..voters)
        .map(|voter| voter % 3)
        .chain((0..spares).map(|_| rng.random_range(0..4)))
        .collect()
}

/// Starts a program on this host. Returns how it reaches the nodes and the adapters.
pub fn connect(world: &World, host: Host, endpoints: Vec<String>) -> (Cluster, AdapterDialer) {
    let net = Arc::new(world.wire.boot(host));
    let cluster = Cluster::new(endpoints, net.clone(), ClientSettings::default())
        .expect("simulated addresses are valid");
    (
        cluster,
        AdapterDialer {
            connector: net,
            user: None,
        },
    )
}

impl Recovery {
    pub(super) fn addresses(&self) -> Vec<String> {
        self.slots
            .iter()
            .map(|slot| slot.address.address())
            .collect()
    }

    /// The client of a program that has just started on this host.
    pub(super) fn client(&self, host: Host) -> Cluster {
        connect(&self.world, host, self.addresses()).0
    }

    /// The slots of the voters, by the catalogue that was seen last.
    pub(super) fn voters(&self) -> Vec<usize> {
        let names = self.members.voters();
        (0..self.slots.len())
            .filter(|slot| names.contains(&self.slots[*slot].name))
            .collect()
    }

    /// The slot of the node that leads the catalogue, or the adapters' journal.
    pub(super) fn leader(&self, of_catalogue: bool) -> Option<usize> {
        let host = self.world.leader(if of_catalogue {
            0
        } else {
            self.members.journal()
        })?;
        self.slots.iter().position(|slot| slot.machine.host == host)
    }

    pub(super) async fn power_off(&mut self, slot: usize) {
        self.slots[slot]
            .machine
            .halt(End::Power, "the machine is lost")
            .await;
    }

    pub(super) fn power_on(&self, slot: usize) {
        self.slots[slot].machine.set_enabled(true);
    }

    /// Stops the nodes at the same moment, and restarts them with empty disks. With `may_return`,
    /// their volumes are only missing, and [`Recovery::return_volumes`] brings them back.
    pub(super) async fn lose_disks(&mut self, slots: &[usize], may_return: bool) {
        for &slot in slots {
            self.power_off(slot).await;
        }
        for &slot in slots {
            let Slot {
                name,
                machine,
                volume,
                ..
            } = &mut self.slots[slot];
            self.world.trace.counted(
                "lost-disk",
                format_args!("{name}, may return: {may_return}"),
            );
            if may_return {
                volume.get_or_insert(machine.disk());
            }
            machine.put_disk(FaultDisk::new(self.rng.random()));
            machine.set_enabled(true);
        }
        // The next start resets the old connections. Until then, a link that is restored would
        // deliver the entries that it has held back, and a stale survivor would catch up.
        sleep(Duration::from_millis(100)).await;
    }

    /// Mounts the missing volumes again. The data that their nodes have written meanwhile is lost.
    ///
    /// After a recovery, one node of the new cluster keeps its disk, and can be reached. Without
    /// it, nothing could tell the old nodes that they are superseded, and no design could keep them
    /// from serving an adapter that knows no better.
    pub(super) async fn return_volumes(&mut self) {
        self.members.look();
        let mut witness = None;
        if self.count("recovery") > 0 {
            let knows = |slot: &Slot| self.members.has_newest_journal(&slot.machine);
            let knowing = (0..self.slots.len()).filter(|slot| knows(&self.slots[*slot]));
            witness = knowing.min_by_key(|slot| self.slots[*slot].volume.is_some());
            if witness.is_none() {
                return;
            }
            self.reconnect();
        }
        for (
            slot,
            Slot {
                name,
                machine,
                volume,
                ..
            },
        ) in self.slots.iter_mut().enumerate()
        {
            let Some(volume) = volume.take_if(|_| witness != Some(slot)) else {
                continue;
            };
            self.world.trace.counted("returned-volume", &name);
            machine.halt(End::Power, "its volume returns").await;
            machine.put_disk(volume);
            machine.set_enabled(true);
        }
    }

    /// Cuts the power of all nodes and adapters in a zone. Adapter `n` is in zone `n`.
    pub(super) async fn lose_zone(&mut self, zone: usize) -> Vec<usize> {
        self.world.trace.counted("lost-zone", zone);
        if zone < self.adapters.len() {
            self.stop_adapter(zone, machine::End::Power);
        }
        let slots: Vec<usize> = (0..self.slots.len())
            .filter(|slot| self.slots[*slot].zone == zone)
            .collect();
        for &slot in &slots {
            self.power_off(slot).await;
        }
        slots
    }

    /// Starts every node and adapter that is down.
    pub(super) fn restart_all(&self) {
        (0..self.slots.len()).for_each(|slot| self.power_on(slot));
        self.adapters
            .iter()
            .for_each(|adapter| adapter.machine.set_enabled(true));
    }

    /// All machines of nodes, adapters and archivers. The adapters' clients are not among them, so
    /// no partition keeps them from an adapter.
    pub(super) fn hosts(&self) -> BTreeSet<Host> {
        let nodes = self.world.nodes.iter().map(|node| node.host);
        nodes
            .chain(self.adapters.iter().map(|adapter| adapter.machine.host))
            .chain(archiver::HOSTS)
            .collect()
    }

    /// Cuts the links from the hosts in `side` to all others, and with `both_ways` also the links
    /// back.
    pub(super) fn partition(&self, side: &[Host], both_ways: bool) {
        self.world.trace.counted(
            "partition",
            format_args!("{side:?}, both ways: {both_ways}"),
        );
        for other in self.hosts().into_iter().filter(|host| !side.contains(host)) {
            for &host in side {
                self.world.wire.cut(host, other);
                if both_ways {
                    self.world.wire.cut(other, host);
                }
            }
        }
    }

    /// Cuts off the nodes in `slots`, together with the first adapter. New, empty machines take the
    /// nodes' names and addresses, as when pods are deleted by force. The old machines run on. A
    /// world has machines for one call only.
    pub(super) fn make_twins(&mut self, slots: &[usize]) {
        let mut side: Vec<Host> = slots
            .iter()
            .map(|slot| self.slots[*slot].machine.host)
            .collect();
        side.push(self.adapters[0].machine.host);
        self.partition(&side, true);
        for (&slot, new) in slots.iter().zip(&self.world.nodes[self.slots.len()..]) {
            let Slot {
                name,
                address,
                machine,
                ..
            } = &mut self.slots[slot];
            self.world.trace.counted(
                "twin",
                format_args!("the machine {} is the new {name}", new.name),
            );
            new.configure(machine.config());
            new.set_enabled(true);
            self.world.wire.move_address(*address, new.host, &side);
            self.twins
                .lock()
                .push((name.clone(), std::mem::replace(machine, new.clone())));
        }
    }

    /// Ends all partitions. Every address then leads to its newest machine.
    pub(super) fn reconnect(&self) {
        self.world.trace.event("all links work");
        self.world.wire.restore_all_links();
        for slot in &self.slots {
            self.world
                .wire
                .move_address(slot.address, slot.machine.host, &[]);
        }
    }

    pub(super) async fn power_off_twins(&self) {
        let twins = self.twins.lock().clone();
        for (_, twin) in twins {
            twin.halt(End::Power, "the old machine is found").await;
        }
        self.twins.lock().clear();
    }
}
