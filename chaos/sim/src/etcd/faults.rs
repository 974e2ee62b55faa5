//! Injects a sequence of faults into the adapters. The journal's nodes get their own faults at the
//! same time.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::adapters::Adapters;
use super::machine::{End, Machine};
use super::uploads::{Step, Uploads};
use crate::adapter_profile::{AdapterProfile, Kind};
use crate::wire::Host;
use crate::world::World;

pub struct Faults {
    world: Arc<World>,
    machines: Vec<Arc<Machine>>,
    profile: AdapterProfile,
    uploads: Uploads,
    rng: StdRng,
    outages: JoinSet<()>,
    healing: CancellationToken,
}

impl Faults {
    pub fn new(adapters: &Adapters, rng: StdRng) -> Faults {
        Faults {
            world: adapters.world.clone(),
            machines: adapters.machines.clone(),
            profile: adapters.profile.clone(),
            uploads: adapters.uploads.clone(),
            rng,
            outages: JoinSet::new(),
            healing: CancellationToken::new(),
        }
    }

    /// Injects the number of faults that the profile specifies.
    pub async fn run(&mut self) {
        if self.profile.kinds.is_empty() {
            return;
        }
        for _ in 0..self.profile.faults {
            sleep(self.profile.pause.mul_f64(self.rng.random_range(0.2..2.0))).await;
            let kind = *self
                .profile
                .kinds
                .choose(&mut self.rng)
                .expect("there is at least one kind");
            self.act(kind);
        }
        sleep(self.profile.outage.mul_f64(self.rng.random::<f64>())).await;
    }

    pub async fn heal(&mut self) {
        self.healing.cancel();
        while self.outages.join_next().await.is_some() {}
        self.machines
            .iter()
            .for_each(|machine| machine.set_enabled(true));
    }

    fn act(&mut self, kind: Kind) {
        let outage = self
            .profile
            .outage
            .mul_f64(self.rng.random_range(0.05..1.0));
        let machine = self
            .machines
            .choose(&mut self.rng)
            .expect("at least one adapter")
            .clone();
        let node = self.world.nodes[self.rng.random_range(0..self.world.profile.nodes)].host;
        let name = &machine.name;
        match kind {
            Kind::Kill | Kind::KillEmpty | Kind::Power | Kind::Restart => {
                let end = match kind {
                    Kind::Kill => End::Kill,
                    Kind::KillEmpty => End::KillEmpty,
                    Kind::Power => End::Power,
                    _ => End::Stop,
                };
                let flushed = self.rng.random_bool(0.5);
                // In half of the cases, flush the store first, because a real storage engine may
                // flush at any time.
                if flushed {
                    machine.flush();
                }
                self.log(format_args!(
                    "{name} ends: {end:?}, for {outage:?}, flushed: {flushed}"
                ));
                machine.set_enabled(false);
                machine.end(end);
                self.after(outage, move |_| machine.set_enabled(true));
            }
            Kind::Cut => self.cut(
                &machine,
                vec![(machine.host, node), (node, machine.host)],
                outage,
            ),
            Kind::CutOneWay => {
                let link = if self.rng.random_bool(0.5) {
                    (machine.host, node)
                } else {
                    (node, machine.host)
                };
                self.cut(&machine, vec![link], outage);
            }
            Kind::Isolate => {
                let nodes: Vec<Host> = self.world.nodes.iter().map(|node| node.host).collect();
                let links = nodes
                    .iter()
                    .flat_map(|node| [(machine.host, *node), (*node, machine.host)])
                    .collect();
                self.cut(&machine, links, outage);
            }
            Kind::Reset => {
                self.log(format_args!("{name}-{node} reset"));
                self.world.wire.reset(machine.host, node);
            }
            Kind::Slow => {
                let by = Duration::from_millis(self.rng.random_range(10..400));
                self.log(format_args!("{name}'s links are slower by {by:?}"));
                self.world.wire.slow(machine.host, by);
                let host = machine.host;
                self.after(outage, move |world| world.wire.slow(host, Duration::ZERO));
            }
            Kind::KillUploader => self.kill_uploader(outage),
        }
    }

    fn kill_uploader(&mut self, outage: Duration) {
        let step = *Step::ENDS.choose(&mut self.rng).expect("not empty");
        let end = *[End::Kill, End::KillEmpty, End::Power]
            .choose(&mut self.rng)
            .expect("not empty");
        let held = self.uploads.hold(step);
        let healing = self.healing.clone();
        let machines = self.machines.clone();
        let trace = self.world.trace.clone();
        self.outages.spawn(async move {
            let Some(Ok(held)) = healing.run_until_cancelled(held).await else {
                return;
            };
            trace.event(format_args!(
                "FAULT {} ends in its upload at {step:?}: {end:?}, for {outage:?}",
                held.adapter
            ));
            let machine = machines.iter().find(|machine| machine.name == held.adapter);
            let machine = machine.expect("only these machines run adapters");
            machine.set_enabled(false);
            machine.end(end);
            healing.run_until_cancelled(sleep(outage)).await;
            machine.set_enabled(true);
        });
    }

    fn cut(&mut self, machine: &Machine, links: Vec<(Host, Host)>, outage: Duration) {
        let names: Vec<String> = links.iter().map(|(a, b)| format!("{a}>{b}")).collect();
        self.log(format_args!(
            "{}: {} cut for {outage:?}",
            machine.name,
            names.join(" ")
        ));
        links.iter().for_each(|(a, b)| self.world.wire.cut(*a, *b));
        self.after(outage, move |world| {
            links
                .iter()
                .for_each(|(a, b)| world.wire.restore_link(*a, *b))
        });
    }

    fn log(&self, what: impl std::fmt::Display) {
        self.world.trace.event(format_args!("FAULT {what}"));
    }

    fn after(&mut self, outage: Duration, undo: impl FnOnce(&World) + Send + 'static) {
        let world = self.world.clone();
        let healing = self.healing.clone();
        self.outages.spawn(async move {
            healing.run_until_cancelled(sleep(outage)).await;
            undo(&world);
        });
    }
}
