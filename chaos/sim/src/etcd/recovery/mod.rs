//! Worlds without an operator (`chaos sim --scenario healing`).
//!
//! Nodes, adapters and the archiver with its rebuild are the production code. After the installation, no command is
//! given. Disks, machines and zones are lost ([`faults`], [`stories`]). At the end all machines return, and the cluster
//! must heal, or page because the rebuild lacks a good source. [`members`] and [`ledger`] have the invariants.
//!
//! The long waits of production are cut to seconds, because a simulated second costs about 50 ms of CPU time. That also
//! makes the cluster react to faults that it would otherwise sit out.

mod archiver;
mod clients;
mod faults;
mod ledger;
mod members;
mod site;
mod stories;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use etcd_recovery::archive::moment::Moment;
use etcd_recovery::archive::store::Archive;
use etcd_recovery::blocked::Cause;
use etcd_recovery::restore::choose;
use etcd_replica::env::WallClock;
use journal_client::{Change, TrimPolicy};
use local_cluster::check::{Verdict, health};
use proto::JournalName;
use rand::Rng;
use rand::rngs::StdRng;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep};

use super::client::Endpoint;
use super::history::CallHistory;
use super::machine::{Machine, MachineOptions};
use crate::wire::Host;
use crate::world::{World, fork};
use archiver::{Archiver, Surroundings};
use clients::Client;
use ledger::Ledger;
use members::Members;
use site::{Slot, Twins};
pub use stories::Story;

/// `replace-after`, which is 30 s in production.
const REPLACE_AFTER: Duration = Duration::from_secs(2);
/// The time for which the evidence of a lost majority must hold, which is two minutes in production.
const HOLD: Duration = Duration::from_secs(3);
/// The time in which a cluster must heal. It covers two rebuilds, and the backoff of several admissions.
const HEALS_WITHIN: Duration = Duration::from_secs(90);
/// A page ends the world if it lasts for this time.
const PAGE_LASTS: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The machine that installs the cluster, and later looks at it.
const OBSERVER: Host = Host(100);
/// The machine of the adapters' clients.
const CLIENTS: Host = Host(111);
/// The first host number of the adapters' machines.
const FIRST_ADAPTER: u8 = 31;

struct Healing {
    world: Arc<World>,
    rng: StdRng,
    slots: Vec<Slot>,
    twins: Twins,
    /// One client for each adapter.
    clients: Vec<Client>,
    archivers: Vec<Rc<Archiver>>,
    members: Members,
    ledger: Ledger,
}

pub async fn simulate(world: &Arc<World>, rng: StdRng, story: Story) -> anyhow::Result<Verdict> {
    // The futures of a rebuild are not `Send`.
    let run = async {
        let mut healing = Healing::install(world.clone(), rng, story).await?;
        let ended = healing.run(story).await;
        healing.members.violations().into_iter().for_each(|why| world.invariants.violated(why));
        let verdict = healing.ledger.check()?;
        for kind in ended? {
            ensure!(healing.count(kind) == 0, "this story must not cause: {kind}");
        }
        Ok(verdict)
    };
    LocalSet::new().run_until(run).await
}

fn name() -> JournalName {
    "kubernetes".parse().expect("a valid name")
}

/// Repeats a step until it succeeds, for at most [`HEALS_WITHIN`].
async fn until_ok<T>(what: &str, mut step: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + HEALS_WITHIN;
    loop {
        match step().await {
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            result => return result.with_context(|| format!("timed out waiting until {what}")),
        }
    }
}

impl Healing {
    /// Starts nodes, spares, adapters and one archiver. Returns when the spares are fit, and the archive has a copy.
    async fn install(world: Arc<World>, mut rng: StdRng, story: Story) -> anyhow::Result<Healing> {
        let names_zones = story.zones().is_some() || rng.random_bool(0.7);
        let zones = story.zones().unwrap_or_else(|| site::draw_zones(world.profile.nodes, &mut rng));
        let replace_after =
            if story == Story::VoterKilled { world.nodes[0].config().replace_after } else { REPLACE_AFTER };
        world.trace.event(format_args!("zones: {zones:?}; the nodes know them: {names_zones}"));
        let slots = site::slots(&world, &zones, names_zones, replace_after);
        let zones = slots.iter().filter(|_| names_zones).map(|slot| (slot.name.clone(), slot.zone)).collect();
        let (members, ledger) = (Members::watch(world.clone(), zones), Ledger::new(world.trace.clone()));
        let (twins, clients, archivers) = (Twins::default(), Vec::new(), Vec::new());
        let mut healing = Healing { world, rng, slots, twins, clients, archivers, members, ledger };
        healing.restart_all();
        let admin = healing.client(OBSERVER).admin();
        until_ok("the journal exists", async || Ok(admin.create(&name(), TrimPolicy::Checkpointed, 0).await?)).await?;
        for spare in &healing.slots[healing.world.profile.nodes..] {
            let add = Change::AddLearner { address: spare.address.address() };
            until_ok("a spare is added", async || Ok(admin.change_members(add.clone()).await?)).await?;
        }
        let fit_at = Instant::now() + 2 * replace_after + POLL_INTERVAL;
        healing.start_adapters();
        // A restarted archiver counts the outage from its own start, and would page in the story that kills it.
        let archive =
            healing.start_archivers(if story == Story::RebuildersKilled { HEALS_WITHIN } else { HOLD * 5 })?;
        until_ok("the archive has a copy", async || {
            let (_, contents) = choose(&archive, Some(name().as_str()), Moment::Newest).await?;
            contents.end().context("it is empty")
        })
        .await?;
        // Other worlds may meet their first fault before any node is fit.
        if story.zones().is_some() {
            tokio::time::sleep_until(fit_at).await;
        }
        Ok(healing)
    }

    fn start_adapters(&mut self) {
        let (world, endpoints) = (&self.world, self.addresses());
        let (net, history) = (world.wire.boot(CLIENTS), CallHistory::new(world.invariants.clone()));
        // With large values, a checkpoint is due after five writes. Otherwise most worlds end before the first one.
        let value_bytes = if self.rng.random_bool(0.3) { 4000 } else { 10 };
        for number in 0..world.profile.adapters.as_ref().map_or(0, |profile| profile.adapters as u8) {
            let trace = world.trace.clone();
            let options = MachineOptions {
                name: format!("a{}", number + 1),
                host: Host(FIRST_ADAPTER + number),
                endpoints: endpoints.clone(),
                bug: world.bug,
                uploads: Default::default(),
                clock: Some(WallClock::new(move || trace.wall_clock_ms())),
                seed: self.rng.random(),
            };
            let machine = Machine::new(options, &world.wire, &world.trace, &history);
            machine.set_enabled(true);
            let (endpoint, ledger) = (Endpoint::new(&net, &machine), self.ledger.clone());
            self.clients.push(Client {
                endpoint,
                value_bytes,
                ledger,
                history: history.clone(),
                trace: world.trace.clone(),
            });
        }
    }

    fn start_archivers(&mut self, max_loss: Duration) -> anyhow::Result<Archive> {
        let archive = Archive::open_with("memory:///archive", [])?;
        let surroundings = Rc::new(Surroundings {
            world: self.world.clone(),
            endpoints: self.addresses(),
            adapters: self.clients.iter().map(|client| client.endpoint.machine.clone()).collect(),
            archive: archive.clone(),
            max_loss,
            twins: self.twins.clone(),
            ledger: self.ledger.clone(),
        });
        self.archivers = archiver::HOSTS.iter().map(|host| Archiver::new(*host, surroundings.clone())).collect();
        self.archivers[0].restart();
        Ok(archive)
    }

    /// Returns the kinds of events that the story forbids.
    async fn run(&mut self, story: Story) -> anyhow::Result<&'static [&'static str]> {
        let mut clients = JoinSet::new();
        for client in &self.clients {
            clients.spawn(client.clone().work(fork(&mut self.rng)));
        }
        let forbidden = self.tell(story).await?;
        self.world.trace.event("all machines return");
        self.power_off_twins().await;
        self.reconnect();
        self.restart_all();
        tokio::select! {
            biased;
            healed = self.heals() => self.world.trace.counted("healed", healed.map(|()| "the world ends")?),
            cause = self.pages() => self.world.trace.counted("page", format_args!("{cause:?}")),
        }
        self.members.look();
        Ok(forbidden)
    }

    /// The number of events of this kind so far.
    fn count(&self, kind: &str) -> u64 {
        self.world.trace.happened().get(kind).copied().unwrap_or(0)
    }

    /// Waits until the nodes are one healthy cluster, and every adapter takes a write and answers a read.
    async fn heals(&self) -> anyhow::Result<()> {
        until_ok("the cluster heals", async || {
            let pages: Vec<Cause> = self.archivers.iter().filter_map(|archiver| archiver.page()).collect();
            ensure!(pages.is_empty(), "an archiver pages: {pages:?}");
            // Look into the processes first, because that costs far less than asking them.
            for Slot { name, machine, .. } in &self.slots {
                ensure!(self.members.has_newest_journal(machine), "{name} lacks the newest journal");
                let groups = machine.server().and_then(|server| server.groups()).context("it has just ended")?;
                let members = groups.system().status().nodes;
                ensure!(members.len() == self.slots.len(), "the members of {name} are {members:?}");
            }
            health::check(&self.client(OBSERVER).admin(), &self.addresses(), self.world.profile.nodes).await?;
            for client in &self.clients {
                ensure!(client.put().await && client.list().await, "{} does not serve", client.endpoint.machine.name);
            }
            Ok(())
        })
        .await
    }

    /// Returns when an archiver keeps paging for a cause that may remain after all machines have returned.
    async fn pages(&self) -> Cause {
        // A rebuilt journal may be lost before any adapter has loaded it. The adapters have restarted for it, so they
        // cannot say any more what they have acknowledged.
        let is_unloaded = || !self.ledger.has_answers_of(self.members.generation());
        let may_remain = |cause: &Cause| match cause {
            // Otherwise, a rebuild loses nothing unless an adapter has failed.
            Cause::MaxLoss => is_unloaded() || self.ledger.has_adapter_failed(),
            Cause::NoSource => is_unloaded(),
            _ => false,
        };
        let mut since = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            match self.archivers.iter().filter_map(|archiver| archiver.page()).find(may_remain) {
                Some(cause) if since.elapsed() >= PAGE_LASTS => return cause,
                Some(_) => {}
                None => since = Instant::now(),
            }
        }
    }
}
