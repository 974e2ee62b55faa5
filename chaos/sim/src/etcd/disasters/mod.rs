//! Worlds with disasters, and an operator who makes mistakes (`chaos sim --scenario disasters`).
//!
//! Nodes, adapters, the archiver, restore and salvage are the production code. A world has a few rounds. In each, any
//! set of nodes and adapters loses its disks, and the operator then does random things ([`mistakes`]), while clients
//! keep calling every adapter. At the end the operator follows the documentation ([`procedure`]), and the cluster must
//! serve again. [`observations`] has the invariants, and says what is excused.

mod archiver;
mod clients;
mod mistakes;
mod nodes;
mod observations;
mod procedure;
mod sources;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use etcd_replica::env::{DataDirectory, InMemory, WallClock};
use etcd_state::mvcc::{At, Revision};
use journal_client::{Description, ReadJournal, TrimPolicy};
use local_cluster::check::Verdict;
use proto::JournalName;
use rand::Rng;
use rand::rngs::StdRng;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::client::Endpoint;
use super::history::CallHistory;
use super::machine::{End, Machine, MachineOptions, WALL_CLOCK_MS};
use crate::cluster::eventually;
use crate::planted_bugs::PlantedBug;
use crate::wire::Host;
use crate::world::{World, fork};
use archiver::Archiver;
use clients::Client;
use nodes::Nodes;
use observations::{Journals, Observations};

/// The machine on which the operator runs commands.
const OPERATOR: Host = Host(100);
/// The machine of the adapters' clients.
const CLIENTS: Host = Host(111);
/// The first host number of the adapters' machines.
const FIRST_ADAPTER: u8 = 31;

/// A world with disasters, as its operator sees and changes it.
struct Disasters {
    world: Arc<World>,
    rng: StdRng,
    nodes: Nodes,
    adapters: Vec<Adapter>,
    archiver: Archiver,
    /// The snapshot files that the operator has saved.
    snapshots: Vec<Vec<u8>>,
    /// Whether the adapters run with `--initial-cluster-state=existing`.
    joins_existing: bool,
    history: CallHistory,
    observations: Observations,
    /// The journals that the operator's commands have shown.
    journals: Journals,
}

struct Adapter {
    machine: Arc<Machine>,
    client: Client,
    /// The site whose nodes its flags name.
    site: usize,
    /// Its data directory at the last look.
    held: Held,
    /// The keys that vanished between two looks, each time with the journals that the adapter had open meanwhile.
    dropped: Vec<(BTreeSet<Bytes>, Vec<u64>)>,
}

#[derive(Default)]
struct Held {
    wipes: u32,
    /// The number of journals that the adapter had opened.
    opened: usize,
    /// The keys in the flushed part of its store, and in its kept stores.
    keys: BTreeSet<Bytes>,
}

pub async fn simulate(world: &Arc<World>, rng: StdRng) -> anyhow::Result<Verdict> {
    let mut disasters = Disasters::begin(world.clone(), rng).await?;
    let recovered = disasters.run().await;
    let verdict = disasters.check();
    recovered.map(|()| verdict)
}

fn name() -> JournalName {
    "kubernetes".parse().expect("a valid name")
}

impl Disasters {
    /// Starts nodes, adapters and the archiver, and waits until the adapters serve.
    async fn begin(world: Arc<World>, mut rng: StdRng) -> anyhow::Result<Disasters> {
        let mut nodes = Nodes::new(world.clone());
        nodes.start_new(0, false, &mut rng).await?;
        let first = create_journal(&nodes).await?;
        let history = CallHistory::new(world.invariants.clone());
        let observations = Observations::new(world.invariants.clone(), first.identity().key);
        // All machines have the same time, because revisions may repeat if a clock is set back.
        let (trace, runs) = (world.trace.clone(), world.bug != Some(PlantedBug::ClockStopped));
        let clock = WallClock::new(move || WALL_CLOCK_MS + if runs { trace.now_ms() } else { 0 });
        let net = world.wire.boot(CLIENTS);
        let mut adapters = Vec::new();
        for number in 0..world.profile.adapters.as_ref().context("this profile has no adapters")?.adapters as u8 {
            let options = MachineOptions {
                name: format!("a{}", number + 1),
                host: Host(FIRST_ADAPTER + number),
                endpoints: nodes.endpoints(),
                bug: world.bug,
                uploads: Default::default(),
                clock: Some(clock.clone()),
                seed: rng.random(),
            };
            let machine = Machine::new(options, &world.wire, &world.trace, &history);
            machine.set_enabled(true);
            let client = Client { endpoint: Endpoint::new(&net, &machine), observations: observations.clone() };
            adapters.push(Adapter { machine, client, site: 0, held: Held::default(), dropped: Vec::new() });
        }
        let (archiver, joins_existing) = (Archiver::start(&nodes)?, rng.random_bool(0.3));
        let (snapshots, journals) = (Vec::new(), Journals::from([(first.identity().key, first)]));
        let disasters = Disasters {
            world,
            rng,
            nodes,
            adapters,
            archiver,
            snapshots,
            joins_existing,
            history,
            observations,
            journals,
        };
        disasters.all_serve().await?;
        for adapter in &disasters.adapters {
            adapter.machine.configure(&disasters.nodes.endpoints(), joins_existing);
        }
        Ok(disasters)
    }

    async fn run(&mut self) -> anyhow::Result<()> {
        let mut clients = JoinSet::new();
        for adapter in &self.adapters {
            clients.spawn(adapter.client.clone().work(fork(&mut self.rng)));
        }
        // A trim needs two checkpoints, which takes several seconds. So only some worlds wait for one.
        if self.rng.random_bool(0.2) {
            eventually("the journal is trimmed", || self.nodes.has_trimmed()).await?;
            self.log("sees that the journal is trimmed");
        }
        for _ in 0..self.rng.random_range(1..3) {
            self.round().await?;
        }
        clients.shutdown().await;
        self.follow_the_documentation().await?;
        self.check_archive().await
    }

    fn log(&self, what: impl std::fmt::Display) {
        self.world.trace.event(format_args!("OPERATOR {what}"));
    }

    fn now_ms(&self) -> u64 {
        WALL_CLOCK_MS + self.world.trace.now_ms()
    }

    /// Gives an adapter the addresses of the operator's site, and restarts it cleanly if they are new to it.
    async fn point_at_site(&mut self, number: usize) {
        let adapter = &mut self.adapters[number];
        adapter.machine.configure(&self.nodes.endpoints(), self.joins_existing);
        if std::mem::replace(&mut adapter.site, self.nodes.site) != self.nodes.site {
            self.end_adapter(number, End::Stop).await;
        }
    }

    /// Ends an adapter's process, and waits until it has ended. The machine starts the next one, if it is enabled.
    async fn end_adapter(&mut self, number: usize, end: End) {
        self.look_at_adapters();
        let machine = &self.adapters[number].machine;
        let (starts, was_enabled) = (machine.starts(), machine.is_enabled());
        self.log(format_args!("ends {}: {end:?}", machine.name));
        machine.end(end);
        loop {
            sleep(Duration::from_millis(5)).await;
            if !was_enabled || machine.starts() > starts {
                return;
            }
        }
    }

    /// Notes which keys have vanished from the adapters' data directories since the last look.
    fn look_at_adapters(&mut self) {
        for adapter in &mut self.adapters {
            let (directory, wipes) = adapter.machine.directory();
            let mut keys = keys_in(&directory.killed());
            keys.extend(directory.kept_directories().iter().flat_map(|kept| keys_in(kept)));
            let opened: Vec<u64> =
                self.history.opened(&adapter.machine.name).iter().map(|it| it.identity().key).collect();
            let before = std::mem::replace(&mut adapter.held, Held { wipes, opened: opened.len(), keys });
            let dropped = &before.keys - &adapter.held.keys;
            if before.wipes == wipes && !dropped.is_empty() {
                adapter.dropped.push((dropped, opened[before.opened.saturating_sub(1)..].to_vec()));
            }
        }
    }

    /// Notes the journal that has the name at the operator's site.
    async fn look_at_journal(&mut self) -> Option<Description> {
        let (_, journal) = self.nodes.client(OPERATOR).latest(&name(), None).await.ok()?;
        self.journals.insert(journal.identity().key, journal.clone());
        Some(journal)
    }

    fn check(&mut self) -> Verdict {
        self.look_at_adapters();
        for adapter in &self.adapters {
            let opened = self.history.opened(&adapter.machine.name);
            self.journals.extend(opened.into_iter().map(|journal| (journal.identity().key, journal)));
        }
        for Adapter { machine, dropped, .. } in &self.adapters {
            for served in machine.served().chunk_by(|one, next| one.wipes == next.wipes) {
                let served: Vec<u64> = served.iter().map(|serving| serving.journal).collect();
                self.observations.check_succession(&self.journals, &machine.name, &served);
            }
            for (keys, opened) in dropped {
                self.observations.check_dropped(&self.journals, &machine.name, keys, opened);
            }
        }
        let (verdict, summary) = self.observations.check(&self.journals, !self.joins_existing);
        self.world.trace.event(format_args!("disasters: {} journals, {summary}", self.journals.len()));
        verdict
    }
}

/// Runs `journal create kubernetes --policy checkpointed`.
async fn create_journal(nodes: &Nodes) -> anyhow::Result<Description> {
    let cluster = nodes.client(OPERATOR);
    let creating = async {
        let (created, _) = cluster.admin().create(&name(), TrimPolicy::Checkpointed, 0).await?;
        let journal = cluster.journal_with_id(created.id);
        journal.check_tail().await?;
        Ok(journal.describe().await?)
    };
    timeout(Duration::from_secs(5), creating).await?
}

/// The keys in the store of a data directory.
fn keys_in(directory: &InMemory) -> BTreeSet<Bytes> {
    let rows =
        directory.open().and_then(|it| it.scan(At::default(), At::end_of(Revision::MAX), usize::MAX, usize::MAX));
    rows.expect("the ordered map cannot fail").into_iter().map(|row| Bytes::copy_from_slice(&row.key)).collect()
}
