//! Worlds in which disks are lost, and the cluster has to recover.
//!
//! Nodes, adapters, the archiver, `recover` and `restore` are the production code. Clients keep
//! calling every adapter ([`adapters`]). [`ledger`] and [`members`] have the invariants. A
//! [`Story`] says what happens. Seven stories are random, and differ in who repairs the cluster:
//!
//! - **`disasters`**: an operator, who makes [`mistakes`], and at the end follows the documentation
//!   ([`procedure`]).
//! - **`healing`**: only the cluster and the archiver's recovery. Disks, machines and zones are
//!   lost ([`faults`]). At the end all machines return, and the cluster must heal, or page because
//!   the recovery lacks a good source.
//! - **`mixed`**: both, so that the operator's restore races the recovery ([`race`]).
//! - **`images`**: an operator who restarts nodes by readiness, returns them to old [`images`], and
//!   ends the fork.
//! - **`copies`**: an operator who has two journals, and puts back [`copies`] of running
//!   directories.
//! - **`resizing`**: an operator who grows a cluster from one node, shrinks it and replaces nodes,
//!   and then loses a machine ([`resizing`]).
//! - **`drills`**: an operator who holds [`drills`] on production's archive, in a bad [`bucket`].
//!
//! [`split`] has worlds of its own, which lose no disk.
//!
//! The long waits of production are cut to seconds, because a simulated second costs about 50 ms of
//! CPU time. That also makes the cluster react to faults that it would otherwise sit out.

mod adapters;
mod archive;
mod archiver;
mod bucket;
mod copies;
mod disks;
mod drills;
mod faults;
mod images;
mod ledger;
mod members;
mod mistakes;
mod operator;
mod procedure;
mod race;
mod resizing;
mod rolling;
mod site;
mod sources;
pub mod split;
mod states;
mod stories;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use etcd_recovery::archive::moment::Moment;
use etcd_recovery::archive::store::Timeline;
use etcd_recovery::blocked::BlockedCause;
use etcd_recovery::restore::choose;
use journal_client::{JournalDescription, MembershipChange, ReadJournal, TrimPolicy};
use journal_log::disk::fault::FaultDisk;
use local_cluster::check::{Verdict, health};
use proto::JournalName;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::RECOVERY;
use crate::wire::Host;
use crate::world::{World, fork};
use adapters::Adapter;
use archiver::{Archiver, Surroundings};
use bucket::{Bucket, Side};
use ledger::{Excuse, Ledger};
use members::Members;
use site::{Slot, Twins};
pub use stories::Story;

/// `replace-after`, which is 30 s in production.
const REPLACE_AFTER: Duration = Duration::from_secs(2);
/// The time for which the evidence of a quorum loss must hold, which is two minutes in
/// production.
const HOLD: Duration = Duration::from_secs(3);
/// A page ends the world if it lasts for this time.
const PAGE_LASTS: Duration = Duration::from_secs(10);
/// The wait for a cluster that heals itself. It covers two recoveries, and the backoff of several
/// admissions.
const HEALS: Wait = Wait {
    within: Duration::from_secs(90),
    every: Duration::from_millis(500),
};
/// The wait for the effect of an operator's step.
const RECOVERS: Wait = Wait {
    within: RECOVERY,
    every: Duration::from_millis(100),
};

/// The machine that installs the cluster, looks at it, and runs the operator's commands, one at a
/// time.
const OPERATOR: Host = Host(100);

struct Recovery {
    world: Arc<World>,
    rng: StdRng,
    /// The nodes of the site that is in use.
    slots: Vec<Slot>,
    twins: Twins,
    /// Disks that were taken out of their machines, and still hold their data.
    shelf: Vec<(Host, FaultDisk)>,
    adapters: Vec<Adapter>,
    /// Whether the adapters run with `--initial-cluster-state=existing`.
    joins_existing: bool,
    archivers: Vec<Rc<Archiver>>,
    archiver_tasks: JoinSet<()>,
    surroundings: Rc<Surroundings>,
    /// The snapshot files that the operator has saved.
    snapshots: Vec<Vec<u8>>,
    /// Production's timeline, once the operator has to tell it from a drill's.
    original: Option<Timeline>,
    members: Members,
    ledger: Ledger,
}

pub async fn simulate(world: &Arc<World>, rng: StdRng, story: Story) -> anyhow::Result<Verdict> {
    // The futures of a recovery are not `Send`.
    let run = async {
        let mut recovery = Recovery::new(world.clone(), rng, story);
        recovery.install(story).await?;
        let ended = recovery.run(story).await;
        recovery.members.look();
        recovery
            .members
            .violations()
            .into_iter()
            .for_each(|why| world.invariants.violated(why));
        recovery.look_at_adapters();
        recovery.adapters.iter().for_each(Adapter::check_succession);
        let verdict = recovery.ledger.check();
        for kind in ended? {
            ensure!(
                recovery.count(kind) == 0,
                "this story must not cause: {kind}"
            );
        }
        Ok(verdict)
    };
    LocalSet::new().run_until(run).await
}

fn name() -> JournalName {
    "kubernetes".parse().expect("a valid name")
}

/// A time limit, and the pause between two attempts.
struct Wait {
    within: Duration,
    every: Duration,
}

impl Wait {
    /// Repeats a step until it succeeds.
    async fn until<T>(
        &self,
        what: &str,
        mut step: impl AsyncFnMut() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let deadline = Instant::now() + self.within;
        loop {
            match step().await {
                Err(_) if Instant::now() < deadline => sleep(self.every).await,
                result => return result.with_context(|| format!("timed out waiting until {what}")),
            }
        }
    }
}

/// `replace-after` in the worlds of a story.
fn replace_after(world: &World, story: Story) -> Duration {
    let has_default = matches!(
        story,
        Story::VoterKilled | Story::Disasters | Story::Resizing
    );
    if has_default {
        world.nodes[0].config().replace_after
    } else {
        REPLACE_AFTER
    }
}

impl Recovery {
    /// Configures all machines, and starts none.
    fn new(world: Arc<World>, mut rng: StdRng, story: Story) -> Recovery {
        let names_zones = !matches!(story, Story::Disasters | Story::Resizing)
            && (story.zones().is_some() || rng.random_bool(0.7));
        let zones = story
            .zones()
            .unwrap_or_else(|| site::draw_zones(world.profile.nodes, &mut rng));
        world.trace.event(format_args!(
            "zones: {zones:?}; the nodes know them: {names_zones}"
        ));
        let slots = site::slots(&world, &zones, names_zones, replace_after(&world, story));
        let endpoints: Vec<String> = slots.iter().map(|slot| slot.address.address()).collect();
        let ledger = Ledger::new(&world, story.has_operator());
        let zones = slots
            .iter()
            .filter(|_| names_zones)
            .map(|slot| (slot.name.clone(), slot.zone))
            .collect();
        let adapters = adapters::all(&world, story, &endpoints, &ledger, &mut rng);
        let twins = Twins::default();
        let bucket = Bucket::default();
        let surroundings = Rc::new(Surroundings {
            world: world.clone(),
            endpoints: endpoints.into(),
            adapters: adapters
                .iter()
                .map(|adapter| adapter.machine.clone())
                .collect(),
            archive: bucket.archive_for(Side::Production),
            bucket,
            story,
            // Under the load of `disasters`, the journal is trimmed every few seconds.
            copy_every: Duration::from_millis(
                if matches!(
                    story,
                    Story::Disasters | Story::Images | Story::Copies | Story::Drills
                ) {
                    300
                } else {
                    2000
                },
            ),
            // A restarted archiver counts the outage from its own start, and would page in the
            // story that kills it.
            max_loss: if story == Story::RecoverersKilled {
                HEALS.within
            } else {
                HOLD * 5
            },
            twins: twins.clone(),
            ledger: ledger.clone(),
            fills: Default::default(),
        });
        let mut archiver_tasks = JoinSet::new();
        let archivers = archiver::HOSTS
            .map(|host| Archiver::new(host, surroundings.clone(), &mut archiver_tasks));
        Recovery {
            members: Members::watch(world.clone(), story, zones, ledger.clone()),
            joins_existing: story.has_operator() && rng.random_bool(0.3),
            archivers: archivers.into(),
            shelf: Vec::new(),
            snapshots: Vec::new(),
            original: None,
            world,
            rng,
            slots,
            twins,
            adapters,
            archiver_tasks,
            surroundings,
            ledger,
        }
    }

    /// Starts nodes, spares, adapters and one archiver.
    async fn install(&mut self, story: Story) -> anyhow::Result<()> {
        (0..self.slots.len()).for_each(|slot| self.power_on(slot));
        self.ledger.saw(
            &HEALS
                .until("the journal exists", async || self.create_journal().await)
                .await?,
        );
        let admin = self.client(OPERATOR).admin();
        let spares = self.slots[self.world.profile.nodes..].iter();
        for spare in spares.filter(|_| story != Story::Resizing) {
            let add = MembershipChange::AddLearner {
                address: spare.address.address(),
            };
            HEALS
                .until("a spare is added", async || {
                    Ok(admin.change_members(add.clone()).await?)
                })
                .await?;
        }
        let fit_at = Instant::now() + 2 * replace_after(&self.world, story) + HEALS.every;
        self.restart_all();
        self.archivers[0].restart();
        if story.has_operator() {
            self.all_serve().await?;
            self.adapters.iter().for_each(|adapter| {
                adapter
                    .machine
                    .configure(&adapter.endpoints, self.joins_existing)
            });
        }
        if story == Story::Disasters {
            self.ledger.allow(Excuse::OldNodes);
            if !self.joins_existing {
                self.ledger.allow(Excuse::EmptyJournal);
            }
            return Ok(());
        }
        let archive = &self.surroundings.archive;
        let end = async || {
            choose(archive, Some(name().as_str()), Moment::Newest)
                .await?
                .1
                .end()
                .context("it is empty")
        };
        HEALS.until("the archive has a copy", end).await?;
        // Other worlds may meet their first fault before any node is fit.
        if story.zones().is_some() && !matches!(story, Story::Resizing | Story::Drills) {
            tokio::time::sleep_until(fit_at).await;
        }
        Ok(())
    }

    /// Runs `journal create kubernetes --policy checkpointed`.
    async fn create_journal(&self) -> anyhow::Result<JournalDescription> {
        let cluster = self.client(OPERATOR);
        let creating = async {
            let (created, _) = cluster
                .admin()
                .create(&name(), TrimPolicy::Checkpointed, 0)
                .await?;
            let journal = cluster.journal_with_id(created.id);
            journal.check_tail().await?;
            Ok(journal.describe().await?)
        };
        timeout(Duration::from_secs(5), creating).await?
    }

    /// Returns the kinds of events that the story forbids.
    async fn run(&mut self, story: Story) -> anyhow::Result<&'static [&'static str]> {
        let mut clients = JoinSet::new();
        for adapter in &self.adapters {
            clients.spawn(adapter.clone().work(fork(&mut self.rng)));
        }
        let forbidden = self.tell(story).await?;
        self.power_off_twins().await;
        self.reconnect();
        if story.has_operator() {
            clients.shutdown().await;
            self.follow_the_documentation().await?;
            self.check_archive().await?;
            return Ok(forbidden);
        }
        self.world.trace.event("all machines return");
        self.restart_all();
        tokio::select! {
            biased;
            healed = self.heals() => self.world.trace.counted("healed", healed.map(|()| "the world ends")?),
            cause = self.pages() => self.world.trace.counted("page", format_args!("{cause:?}")),
        }
        Ok(forbidden)
    }

    /// Sleeps for a random time in a range.
    async fn pause(&mut self, least: Duration, most: Duration) {
        sleep(self.rng.random_range(least..=most)).await;
        self.look_at_adapters();
    }

    /// The number of events of this kind so far.
    fn count(&self, kind: &str) -> u64 {
        self.world.trace.happened().get(kind).copied().unwrap_or(0)
    }

    /// Waits until the nodes are one healthy cluster, and every adapter takes a write and answers a
    /// read.
    async fn heals(&self) -> anyhow::Result<()> {
        let is_healed = async || {
            let pages: Vec<BlockedCause> = self
                .archivers
                .iter()
                .filter_map(|archiver| archiver.page())
                .collect();
            ensure!(pages.is_empty(), "an archiver pages: {pages:?}");
            // Look into the processes first, because that costs far less than asking them.
            for Slot { name, machine, .. } in &self.slots {
                ensure!(
                    self.members.has_newest_journal(machine),
                    "{name} lacks the newest journal"
                );
                let groups = machine
                    .server()
                    .and_then(|server| server.groups())
                    .context("it has just ended")?;
                let members = groups.system().status().nodes;
                ensure!(
                    members.len() == self.slots.len(),
                    "the members of {name} are {members:?}"
                );
            }
            health::check(
                &self.client(OPERATOR).admin(),
                &self.addresses(),
                self.world.profile.nodes,
            )
            .await?;
            for adapter in &self.adapters {
                ensure!(
                    adapter.put().await && adapter.list().await.is_some(),
                    "{} does not serve",
                    adapter.machine.name
                );
            }
            Ok(())
        };
        HEALS.until("the cluster heals", is_healed).await
    }

    /// Returns when an archiver keeps paging for a cause that may remain after all machines have
    /// returned.
    async fn pages(&self) -> BlockedCause {
        // A recovered journal may be lost before any adapter has loaded it. The adapters have
        // restarted for it, so they cannot say any more what they have acknowledged.
        let is_unloaded = || !self.ledger.has_answers_of(self.members.generation());
        let may_remain = |cause: &BlockedCause| match cause {
            // Otherwise, a recovery loses nothing unless an adapter has failed.
            BlockedCause::MaxLoss => is_unloaded() || self.ledger.has_adapter_failed(),
            BlockedCause::NoSource => is_unloaded(),
            // An old majority may have gone on beside a recovered journal, or only the archive may
            // be left of that journal. A person must choose then.
            BlockedCause::Forked => {
                let is_doubtful = self.ledger.fence_lies()
                    || self.count("returned-volume") > 0
                    || self.ledger.has_adapter_failed()
                    || is_unloaded();
                self.count("recovery") > 0 && is_doubtful
            }
            _ => false,
        };
        let mut since = Instant::now();
        loop {
            sleep(HEALS.every).await;
            match self
                .archivers
                .iter()
                .filter_map(|archiver| archiver.page())
                .find(may_remain)
            {
                Some(cause) if since.elapsed() >= PAGE_LASTS => return cause,
                Some(_) => {}
                None => since = Instant::now(),
            }
        }
    }
}
