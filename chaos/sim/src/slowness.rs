//! Machines that are slow, but have no fault. The seed chooses the amounts and their combination.

use std::convert::Infallible;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use super::profile::DiskSpeed;
use super::wire::Host;
use super::world::{World, fork};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Slowness {
    /// A sync takes between half of this time and all of it.
    pub sync: Duration,
    /// Added to the round trip between two slow machines.
    pub round_trip: Duration,
    /// The processor time for sending or reading one chunk.
    pub per_chunk: Duration,
    /// All disks stall together for this time, again and again, as on shared storage.
    pub disk_stall: Duration,
    /// One processor after the other stalls for this time, as on an overcommitted host.
    pub processor_stall: Duration,
}

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

impl Slowness {
    /// Chooses each kind of slowness for half of the worlds, and at least one kind.
    pub fn draw(rng: &mut StdRng) -> Slowness {
        loop {
            let mut up_to = |most: Duration| {
                if rng.random() {
                    most.mul_f64(rng.random())
                } else {
                    Duration::ZERO
                }
            };
            let slowness = Slowness {
                sync: up_to(ms(2000)),
                // The links' own latency adds up to 50 ms.
                round_trip: up_to(ms(950)),
                // A member with 25 millicores needs about 4 ms.
                per_chunk: up_to(ms(5)),
                disk_stall: up_to(ms(5000)),
                processor_stall: up_to(ms(300)),
            };
            if slowness != Slowness::default() {
                return slowness;
            }
        }
    }

    /// About the longest time that a write through an adapter needs.
    ///
    /// It waits for the sync that is under way, and for its own. It crosses the links to the
    /// adapter, to the leader and to a follower, and at each end it waits for a processor.
    pub fn write_time(&self) -> Duration {
        let processor = self.processor_stall + 50 * self.per_chunk;
        self.disk_stall + 2 * self.sync + 3 * self.round_trip + 6 * processor
    }

    /// Makes these nodes and adapters slow, until [`Slowness::end`]. The stalls recur while the
    /// future is polled.
    pub async fn impose(
        self,
        world: &World,
        nodes: &[Host],
        adapters: &[Host],
        mut rng: StdRng,
    ) -> Infallible {
        world
            .trace
            .event(format_args!("{nodes:?} are slow: {self:?}"));
        let machines = [nodes, adapters].concat();
        for &host in &machines {
            // Both ends add this latency, in both directions.
            world.wire.slow(host, self.round_trip / 4);
            world.wire.slow_processor(host, self.per_chunk);
        }
        // The simulated disk applies its delay twice per sync.
        let disk = DiskSpeed {
            least: world.profile.disk.least + self.sync / 4,
            spread: world.profile.disk.spread.max(self.sync / 4),
            ..world.profile.disk
        };
        for &host in nodes {
            world.node(host).set_speed(disk);
        }
        tokio::select! {
            biased;
            never = self.stall_disks(world, nodes, fork(&mut rng)) => never,
            never = self.stall_processors(world, &machines, fork(&mut rng)) => never,
        }
    }

    async fn stall_disks(self, world: &World, nodes: &[Host], mut rng: StdRng) -> Infallible {
        loop {
            for &host in nodes {
                world.node(host).stall_disk(self.disk_stall);
            }
            sleep(self.disk_stall + ms(rng.random_range(2000..15_000))).await;
        }
    }

    async fn stall_processors(self, world: &World, hosts: &[Host], mut rng: StdRng) -> Infallible {
        loop {
            for &host in hosts {
                world.wire.stall_processor(host, self.processor_stall);
                sleep(ms(rng.random_range(0..1000))).await;
            }
        }
    }

    /// Ends the slowness of all machines, and the faults of all links.
    pub fn end(world: &World) {
        world.wire.restore_all_links();
        world.wire.restore_processors();
        for node in &world.nodes {
            node.set_speed(world.profile.disk);
            node.stall_disk(Duration::ZERO);
        }
    }
}
