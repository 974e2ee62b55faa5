//! Injects faults into the cluster. The seed chooses them. They begin one after the other, but may
//! overlap. Every fault can be undone, and all are undone at the end. Before that, a liveness phase
//! may heal only a majority of the nodes.

use std::sync::Arc;
use std::time::Duration;

use journal_client::{Journal, ReadJournal, RemoteJournal};
use journal_log::disk::fault::{DiskFault, DiskOpKind};
use journal_server::raft::suspect_at_random;
use proto::{JournalId, Position};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::node::End;
use super::operator::Operator;
use super::profile::{DiskSpeed, Kind};
use super::wire::Host;
use super::world::World;

/// The faults that last until they are undone, and hit one machine or its links.
const LASTING: [Kind; 9] = [
    Kind::Kill,
    Kind::Power,
    Kind::Freeze,
    Kind::Cut,
    Kind::CutOneWay,
    Kind::Isolate,
    Kind::SlowLink,
    Kind::SlowDisk,
    Kind::FullDisk,
];

pub struct Faults {
    world: Arc<World>,
    rng: StdRng,
    journal: Arc<RemoteJournal>,
    operator: Operator,
    /// Tasks that undo faults.
    outages: JoinSet<()>,
    /// Cancelled when all faults are to end.
    healing: CancellationToken,
    /// Cancelled when faults no longer end by themselves.
    lasting: CancellationToken,
    /// If it is not empty, further faults hit only these machines.
    minority: Vec<Host>,
}

impl Faults {
    pub fn new(
        world: Arc<World>,
        rng: StdRng,
        journal: Arc<RemoteJournal>,
        operator: Operator,
    ) -> Faults {
        Faults {
            world,
            rng,
            journal,
            operator,
            outages: JoinSet::new(),
            healing: CancellationToken::new(),
            lasting: CancellationToken::new(),
            minority: Vec::new(),
        }
    }

    /// Injects the number of faults that the profile specifies.
    pub async fn run(&mut self) {
        let profile = self.world.profile.clone();
        // In two of three worlds the followers also suspect their leader without a reason: every
        // second, or every four.
        suspect_at_random(
            *[0, 4, 16]
                .choose(&mut self.rng)
                .expect("the list is not empty"),
        );
        for _ in 0..profile.faults {
            let pause = profile.pause.mul_f64(self.rng.random_range(0.2..2.0));
            sleep(pause).await;
            let kind = *profile
                .kinds
                .choose(&mut self.rng)
                .expect("there is at least one kind");
            self.act(kind).await;
        }
        sleep(profile.outage.mul_f64(self.rng.random::<f64>())).await;
    }

    /// Ends all faults of links, disks and machines. A member change that is in progress continues.
    pub async fn heal(&mut self) {
        self.world.trace.event("all faults end");
        self.end_outages().await;
        self.world.wire.restore_all_links();
        for node in &self.world.nodes {
            self.heal_machine(node.host);
        }
    }

    /// Heals a random majority of the nodes and the links between them, and returns that majority.
    /// The other nodes get a few more faults, and keep all faults until [`Faults::heal`].
    pub async fn heal_majority(&mut self) -> Vec<Host> {
        let mut majority = self.operator.used();
        majority.shuffle(&mut self.rng);
        self.minority = majority.split_off(majority.len() / 2 + 1);
        self.lasting.cancel();
        for _ in 0..self.rng.random_range(0..=2 * self.minority.len()) {
            let kind = *LASTING.choose(&mut self.rng).expect("not empty");
            self.act(kind).await;
        }
        self.end_outages().await;
        let wire = &self.world.wire;
        for &host in &majority {
            self.heal_machine(host);
            wire.thaw(host);
            wire.slow(host, Duration::ZERO);
            for &other in &majority {
                wire.restore_link(host, other);
            }
        }
        self.world
            .trace
            .event(format_args!("only the faults of {majority:?} end"));
        majority
    }

    async fn end_outages(&mut self) {
        suspect_at_random(0);
        self.healing.cancel();
        while self.outages.join_next().await.is_some() {}
    }

    fn heal_machine(&self, host: Host) {
        let node = self.world.node(host);
        node.disk().heal();
        node.restore_disk_capacity();
        node.set_speed(self.world.profile.disk);
        node.power();
        if self.operator.is_used(host) {
            node.set_enabled(true);
        }
    }

    fn outage(&mut self) -> Duration {
        self.world
            .profile
            .outage
            .mul_f64(self.rng.random_range(0.05..1.0))
    }

    /// Runs `undo` after the duration `outage`, or earlier if all faults end.
    fn after(&mut self, outage: Duration, undo: impl FnOnce(&World) + Send + 'static) {
        let world = self.world.clone();
        let healing = self.healing.clone();
        let lasting = self.lasting.clone();
        self.outages.spawn(async move {
            healing.run_until_cancelled(sleep(outage)).await;
            if !lasting.is_cancelled() {
                undo(&world);
            }
        });
    }

    /// A random machine that is in use.
    fn any(&mut self) -> Host {
        if let Some(host) = self.minority.choose(&mut self.rng) {
            return *host;
        }
        // Prefer the leader, because faults of the leader expose the most bugs.
        if self.rng.random_bool(0.4)
            && let Some(leader) = self.leader()
        {
            return leader;
        }
        let used = self.operator.used();
        *used.choose(&mut self.rng).expect("a cluster is in use")
    }

    fn two(&mut self) -> (Host, Host) {
        let a = self.any();
        let used = self.operator.used();
        let others: Vec<Host> = used.into_iter().filter(|host| *host != a).collect();
        let b = *others
            .choose(&mut self.rng)
            .expect("a cluster has more than one");
        if self.rng.random_bool(0.5) {
            (a, b)
        } else {
            (b, a)
        }
    }

    fn leader(&self) -> Option<Host> {
        self.world.leader(self.journal.id().0)
    }

    fn log(&self, what: impl std::fmt::Display) {
        self.world.trace.event(format_args!("FAULT {what}"));
    }

    async fn act(&mut self, kind: Kind) {
        let outage = self.outage();
        match kind {
            Kind::Kill | Kind::Power => {
                let host = self.any();
                let end = if kind == Kind::Kill {
                    End::Kill
                } else {
                    self.power_end()
                };
                self.end(host, end, outage);
            }
            Kind::StopWithin => {
                let host = self.any();
                let steps = self.rng.random_range(0..12);
                let end = [End::Kill, End::Power][self.rng.random_range(0..2)];
                self.log(format_args!("{host} stops within {steps} disk operations"));
                self.world.node(host).stop_within(steps, end);
            }
            Kind::PowerOfAll | Kind::KillOfAll => self.end_all(kind, outage),
            Kind::CleanRestart => {
                let host = self.any();
                let world = self.world.clone();
                let healing = self.healing.clone();
                let outage = outage / 4;
                self.log(format_args!("{host} is restarted"));
                self.outages.spawn(async move {
                    let node = world.node(host);
                    node.set_enabled(false);
                    node.stop().await;
                    healing.run_until_cancelled(sleep(outage)).await;
                    node.set_enabled(true);
                });
            }
            Kind::PowerInStop => {
                let host = self.any();
                let world = self.world.clone();
                let healing = self.healing.clone();
                let steps = self.rng.random_range(0..20);
                let end = self.power_end();
                self.log(format_args!(
                    "{host} gets SIGTERM, and its power fails after {steps} disk operations"
                ));
                self.outages.spawn(async move {
                    let node = world.node(host);
                    node.set_enabled(false);
                    node.stop_and_power_off(steps, end).await;
                    healing.run_until_cancelled(sleep(outage / 4)).await;
                    node.set_enabled(true);
                });
            }
            Kind::Freeze => self.freeze(outage),
            Kind::Flip => self.flip(outage),
            Kind::Cut => {
                let (a, b) = self.two();
                self.cut(vec![(a, b), (b, a)], outage);
            }
            Kind::CutOneWay => {
                let (a, b) = self.two();
                self.cut(vec![(a, b)], outage);
            }
            Kind::Isolate => {
                let host = self.any();
                let both = self.rng.random_bool(0.5);
                let others = self
                    .operator
                    .used()
                    .into_iter()
                    .filter(|other| *other != host);
                let links = others.flat_map(|other| {
                    [(host, other)]
                        .into_iter()
                        .chain(both.then_some((other, host)))
                });
                let links = links.collect();
                self.cut(links, outage);
            }
            Kind::Reset => {
                let (a, b) = self.two();
                self.log(format_args!("{a}-{b} reset"));
                self.world.wire.reset(a, b);
            }
            Kind::SlowLink => {
                let host = self.any();
                let by = Duration::from_millis(self.rng.random_range(10..400));
                self.log(format_args!("{host}'s links are slower by {by:?}"));
                self.world.wire.slow(host, by);
                self.after(outage, move |world| world.wire.slow(host, Duration::ZERO));
            }
            Kind::SlowDisk => self.slow_disk(outage),
            Kind::SyncFails | Kind::WriteFails => {
                let host = self.any();
                let op = if kind == Kind::SyncFails {
                    DiskOpKind::Sync
                } else {
                    DiskOpKind::Write
                };
                let skip = self.rng.random_range(0..6);
                self.log(format_args!(
                    "{host}: a {op:?} fails after {skip} successful ones"
                ));
                self.world.node(host).disk().fail(DiskFault::eio(op, skip));
            }
            Kind::FullDisk => {
                let host = self.any();
                let left = self.rng.random_range(0..4) << 18;
                self.log(format_args!("{host}'s disk has {left} bytes left"));
                let disk = self.world.node(host).disk();
                disk.set_capacity(disk.used_bytes() + left);
                self.after(outage, move |world| {
                    world.node(host).restore_disk_capacity()
                });
            }
            Kind::Transfer => self.transfer(),
            Kind::Trim => self.trim(),
            Kind::Members => self.operator.change_something(&mut self.rng),
            Kind::Wipe => {
                let host = self.any();
                if self.operator.wipe(host) {
                    self.log(format_args!("{host} loses its disk"));
                }
            }
        }
    }

    fn power_end(&mut self) -> End {
        if self.rng.random_bool(0.3) {
            End::PowerAll
        } else {
            End::Power
        }
    }

    fn end(&mut self, host: Host, end: End, outage: Duration) {
        self.log(format_args!("{host} ends: {end:?}, for {outage:?}"));
        let node = self.world.node(host);
        node.set_enabled(false);
        node.end(end, "a fault");
        self.after(outage, move |world| world.node(host).set_enabled(true));
    }

    /// Ends the processes of all nodes. About half of them end at once, and each of those restarts
    /// after its own random delay. The others end in the middle of one of their next disk
    /// operations.
    fn end_all(&mut self, kind: Kind, outage: Duration) {
        self.log(format_args!("{kind:?}"));
        for host in self.operator.used() {
            let end = if kind == Kind::KillOfAll {
                End::Kill
            } else {
                self.power_end()
            };
            if self.rng.random_bool(0.5) {
                self.world
                    .node(host)
                    .stop_within(self.rng.random_range(0..6), end);
            } else {
                let outage = outage.mul_f64(self.rng.random::<f64>());
                self.end(host, end, outage);
            }
        }
    }

    fn cut(&mut self, links: Vec<(Host, Host)>, outage: Duration) {
        let names: Vec<String> = links.iter().map(|(a, b)| format!("{a}>{b}")).collect();
        self.log(format_args!("{} cut for {outage:?}", names.join(" ")));
        links.iter().for_each(|(a, b)| self.world.wire.cut(*a, *b));
        self.after(outage, move |world| {
            links
                .iter()
                .for_each(|(a, b)| world.wire.restore_link(*a, *b))
        });
    }

    /// Simulates a paused machine by delaying its disk operations and holding back its traffic in
    /// both directions. The machine's timers keep running, unlike in a real pause, because paused
    /// timers would all fire at once afterwards.
    fn freeze(&mut self, outage: Duration) {
        let host = self.any();
        self.log(format_args!("{host} is paused for {outage:?}"));
        self.world.wire.freeze(host);
        let least = outage / 2;
        self.world.node(host).set_speed(DiskSpeed {
            least,
            spread: least,
            spike_in: 0,
            spike: Duration::ZERO,
        });
        self.after(outage, move |world| {
            world.node(host).set_speed(world.profile.disk);
            world.wire.thaw(host);
        });
    }

    /// Kills a node and flips a bit on its disk. All flips of one simulation hit the same machine.
    fn flip(&mut self, outage: Duration) {
        let drawn = Host(1 + self.rng.random_range(0..self.world.profile.nodes) as u8);
        let host = *self.world.bad_disk.lock().get_or_insert(drawn);
        self.log(format_args!(
            "{host} ends for {outage:?}, and a bit of its disk flips"
        ));
        let node = self.world.node(host);
        node.set_enabled(false);
        node.end(End::Kill, "a fault");
        self.after(outage, move |world| {
            let node = world.node(host);
            if node.server().is_none() {
                node.flip();
            }
            node.set_enabled(true);
        });
    }

    fn slow_disk(&mut self, outage: Duration) {
        let host = self.any();
        let least =
            Duration::from_millis(*[30, 150, 700].choose(&mut self.rng).expect("not empty"));
        self.log(format_args!("{host}'s disk takes at least {least:?}"));
        self.world.node(host).set_speed(DiskSpeed {
            least,
            spread: least,
            spike_in: 0,
            spike: Duration::ZERO,
        });
        self.after(outage, move |world| {
            world.node(host).set_speed(world.profile.disk)
        });
    }

    fn transfer(&mut self) {
        let to = self.any();
        let target = self
            .world
            .members()
            .list
            .iter()
            .find(|(_, host, _)| *host == to)
            .map(|(id, _, _)| *id);
        let target = target.filter(|_| self.rng.random_bool(0.5));
        let id = if self.rng.random_bool(0.3) {
            JournalId::SYSTEM
        } else {
            self.journal.id()
        };
        let Some(leader) = self.world.leader(id.0) else {
            return;
        };
        self.log(format_args!(
            "journal {id}: leadership transfer from {leader}"
        ));
        let admin = self.operator.admin();
        let trace = self.world.trace.clone();
        self.outages.spawn(async move {
            let moved = timeout(Duration::from_secs(5), async {
                match id {
                    JournalId::SYSTEM => {
                        admin.transfer_all_leaders(&leader.address(), target).await
                    }
                    id => admin.transfer_leader(id, target).await,
                }
            });
            match moved.await {
                Ok(Ok(moved)) => trace.event(format_args!("leadership transferred: {moved:?}")),
                Ok(Err(error)) => trace.event(format_args!("leadership transfer failed: {error}")),
                Err(_) => trace.event("leadership transfer timed out"),
            }
        });
    }

    fn trim(&mut self) {
        let share = self.rng.random_range(0.2..1.0);
        let journal = self.journal.clone();
        let trace = self.world.trace.clone();
        self.log("the journal is trimmed");
        self.outages.spawn(async move {
            let Ok(now) = journal.check_tail().await else {
                return;
            };
            let before = now.start.0 + ((now.tail.0 - now.start.0) as f64 * share) as u64;
            match timeout(Duration::from_secs(5), journal.trim(Position(before))).await {
                Ok(Ok(start)) => trace.event(format_args!("trimmed up to {start}")),
                Ok(Err(error)) => trace.event(format_args!("trim failed: {error}")),
                Err(_) => trace.event("trim timed out"),
            }
        });
    }
}
