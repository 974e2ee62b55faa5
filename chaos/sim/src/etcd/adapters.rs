//! The adapters of a simulation, their clients, and the readers of their journal.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use journal_client::{ReadJournal, RemoteJournal, TailSourceNode};
use proto::Position;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::checker::{check, check_duplicates};
use super::client::{Client, Endpoint, all, key};
use super::flood::{self, Flood};
use super::history::{CallHistory, Outcome};
use super::keeper;
use super::machine::{Machine, MachineOptions};
use super::reference::Reference;
use super::uploads::Uploads;
use super::watcher::Watcher;
use crate::adapter_profile::AdapterProfile;
use crate::cluster::RECOVERY;
use crate::invariants::Invariants;
use crate::profile::Kind;
use crate::reader::Reader;
use crate::wire::{Host, HostNet};
use crate::world::{World, fork};

/// The first host number of the adapters' machines.
const FIRST_HOST: u8 = 31;
/// The host of the adapters' clients.
const CLIENT_HOST: Host = Host(111);
/// The first client number for the clients that check whether an adapter works again.
const PROBE: u32 = 800;
/// The first client number for keepers, the clients that each keep one lease alive.
const FIRST_KEEPER: u32 = 700;
/// The number of the client that floods a partition.
const FLOODER: u32 = 650;
/// After the clients have stopped, each lease that is no longer renewed must expire within this
/// time. The time includes the lease's TTL.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which the adapters' states are recorded, and at which waiting loops poll.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct Adapters {
    pub world: Arc<World>,
    pub profile: AdapterProfile,
    pub machines: Vec<Arc<Machine>>,
    pub history: CallHistory,
    pub endpoints: Vec<Endpoint>,
    pub rng: StdRng,
    /// A read-only client of the adapters' journal.
    pub journal: Arc<RemoteJournal>,
    /// Pauses the adapters' checkpoint uploads at chosen steps.
    pub uploads: Uploads,
    net: HostNet,
    readers: Invariants,
    reading: JoinSet<Position>,
    stop_reading: CancellationToken,
    clients: JoinSet<()>,
    keepers: JoinSet<()>,
    watchers: JoinSet<i64>,
    flood: JoinSet<anyhow::Result<()>>,
    stop_clients: CancellationToken,
    stop_keepers: CancellationToken,
    goal: watch::Sender<Option<i64>>,
    probes: u32,
}

impl Adapters {
    /// Starts all adapters and waits until they answer. No clients run yet.
    pub async fn begin(world: Arc<World>, mut rng: StdRng) -> anyhow::Result<Adapters> {
        let profile = world
            .profile
            .adapters
            .clone()
            .context("this profile has no adapters")?;
        let history = CallHistory::new(world.invariants.clone());
        let net = world.wire.boot(CLIENT_HOST);
        let uploads = Uploads::default();
        let mut machines = Vec::new();
        for number in 0..profile.adapters {
            let name = format!("a{}", number + 1);
            let host = Host(FIRST_HOST + number as u8);
            machines.push(machine(&world, &history, &uploads, name, host, &mut rng));
        }
        let endpoints: Vec<Endpoint> = machines
            .iter()
            .map(|machine| Endpoint::new(&net, machine))
            .collect();
        machines
            .iter()
            .for_each(|machine| machine.set_enabled(true));
        let cluster = world.client(Host(112));
        let name = "kubernetes".parse().expect("a valid name");
        let deadline = Instant::now() + RECOVERY;
        let journal = loop {
            match cluster
                .admin()
                .create(&name, journal_client::TrimPolicy::Checkpointed, 0)
                .await
            {
                Ok((journal, _)) => break Arc::new(cluster.journal_with_id(journal.id)),
                Err(error) => ensure!(
                    Instant::now() < deadline,
                    "the adapters' journal cannot be created: {error}"
                ),
            }
            sleep(Duration::from_millis(50)).await;
        };
        let readers = Invariants::new(world.trace.clone());
        let stop_reading = CancellationToken::new();
        let mut reading = JoinSet::new();
        let own = |address| {
            TailSourceNode::Own(journal_client::OwnNode {
                address,
                busy_bytes_per_second: 1,
            })
        };
        for (name, from) in [
            ("e-leader", TailSourceNode::Leader),
            ("e-own", own(Some(world.nodes[0].host.address()))),
            ("e-chosen", own(None)),
            ("e-n2", TailSourceNode::Node(world.nodes[1].host.address())),
        ] {
            let reader = Reader {
                name: name.to_owned(),
                journal: journal.clone(),
                from,
                invariants: readers.clone(),
                trace: world.trace.clone(),
            };
            reading.spawn(reader.follow(stop_reading.clone()));
        }
        let mut adapters = Adapters {
            world,
            profile,
            machines,
            history,
            endpoints,
            rng,
            journal,
            uploads,
            net,
            readers,
            reading,
            stop_reading,
            clients: JoinSet::new(),
            keepers: JoinSet::new(),
            watchers: JoinSet::new(),
            flood: JoinSet::new(),
            stop_clients: CancellationToken::new(),
            stop_keepers: CancellationToken::new(),
            goal: watch::channel(None).0,
            probes: 0,
        };
        adapters.all_answer().await?;
        tokio::spawn(record_states(
            adapters.machines.clone(),
            adapters.history.clone(),
        ));
        tokio::spawn(record_checkpoints(
            adapters.world.clone(),
            adapters.journal.id().0,
            adapters.history.clone(),
        ));
        Ok(adapters)
    }

    /// Adds a machine. Its adapter is not started, and its address is not added to the clients'
    /// endpoints.
    pub fn add(&mut self, name: &str) -> Arc<Machine> {
        let host = Host(FIRST_HOST + self.machines.len() as u8);
        let history = &self.history;
        let uploads = &self.uploads;
        let machine = machine(
            &self.world,
            history,
            uploads,
            name.to_owned(),
            host,
            &mut self.rng,
        );
        self.machines.push(machine.clone());
        tokio::spawn(record_states(vec![machine.clone()], self.history.clone()));
        machine
    }

    /// A connection from the clients' host to a machine.
    pub fn endpoint(&self, machine: &Arc<Machine>) -> Endpoint {
        Endpoint::new(&self.net, machine)
    }

    /// A new client.
    pub fn client(&mut self, number: u32) -> Client {
        Client::new(
            number,
            self.endpoints.clone(),
            fork(&mut self.rng),
            self.history.clone(),
        )
    }

    /// Starts the clients, keepers and watchers that the profile specifies.
    pub fn load(&mut self) {
        for number in 0..self.profile.clients {
            let client = self.client(1 + number);
            self.clients
                .spawn(client.work(self.profile.clone(), self.stop_clients.clone()));
        }
        for number in 0..self.profile.keepers {
            let client = self.client(FIRST_KEEPER + number);
            self.keepers.spawn(keeper::keep(
                client,
                u64::from(number),
                self.stop_keepers.clone(),
            ));
        }
        if self.profile.floods {
            let client = self.client(FLOODER);
            self.flood
                .spawn(Flood::new(client).run(self.stop_clients.clone()));
        }
        for number in 0..self.profile.watchers {
            let (key, range_end) = match self.rng.random_range(0..3) {
                0 => (key(0), bytes::Bytes::new()),
                _ => all(),
            };
            let watcher = Watcher {
                name: format!("w{number}"),
                endpoints: self.endpoints.clone(),
                rng: fork(&mut self.rng),
                history: self.history.clone(),
                key,
                range_end,
                from: self.rng.random_range(0..3),
            };
            self.watchers.spawn(watcher.follow(self.goal.subscribe()));
        }
    }

    /// Adds a client that keeps a lease alive.
    pub fn keep(&mut self, keeper: impl Future<Output = ()> + Send + 'static) {
        self.keepers.spawn(keeper);
    }

    /// Cancelled when keepers may stop.
    pub fn keepers_stop(&self) -> CancellationToken {
        self.stop_keepers.clone()
    }

    /// Waits until a put has succeeded on every adapter.
    pub async fn all_answer(&mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + RECOVERY;
        for at in 0..self.endpoints.len() {
            self.probes += 1;
            let mut client = self.client(PROBE + self.probes);
            loop {
                client.use_endpoint(at);
                if let Outcome::Done { .. } = client.put(key(800 + at as u64), 0).await {
                    break;
                }
                let name = &self.endpoints[at].machine.name;
                ensure!(Instant::now() < deadline, "{name} refuses writes");
                sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    }

    /// Waits for the clients to finish, runs all checks, and returns a summary. Call this after all
    /// faults have ended.
    pub async fn end(&mut self) -> anyhow::Result<String> {
        let finished = self.finish().await;
        self.stop_reading.cancel();
        while self.reading.join_next().await.is_some() {}
        for reason in self.readers.violations() {
            self.history.violated(reason);
        }
        let description = self.journal.describe().await?;
        let cluster = etcd_replica::boot::cluster_id(&description);
        let checkpoints: Vec<_> = self.history.checkpoints().into_keys().collect();
        let reference = Reference::of(cluster, &self.readers.entries(), &checkpoints)?;
        match finished {
            Ok(hashes) => {
                for (name, revision, hash) in hashes {
                    if hash != reference.hash_kv(revision) {
                        self.history.violated(format!(
                            "{name} returns a different HashKV than the reference at revision {revision}"
                        ));
                    }
                }
                let mut summary = check(&reference, &self.history);
                if self.profile.floods {
                    let has_full_disks = self.world.profile.kinds.contains(&Kind::FullDisk);
                    let refused = flood::check(&self.history, FLOODER, has_full_disks);
                    summary += &format!(", {refused} puts refused by a full partition");
                }
                Ok(summary)
            }
            Err(error) => {
                // The run did not finish, so the history of calls is incomplete. Only the check for
                // writes that were applied twice works without a complete history.
                check_duplicates(&reference, &self.history);
                Err(error)
            }
        }
    }

    /// Stops the clients, and waits until watchers, adapters and readers have received everything.
    /// Returns, for each adapter, its name, the last revision, and its `HashKV` result at that
    /// revision.
    async fn finish(&mut self) -> anyhow::Result<Vec<(String, i64, u32)>> {
        self.all_answer().await?;
        self.stop_clients.cancel();
        timeout(RECOVERY, async {
            while self.clients.join_next().await.is_some() {}
        })
        .await
        .context("a client got no answer")?;
        self.expired().await?;
        if let Some(flooded) = self.flood.join_next().await {
            flooded??;
        }
        self.stop_keepers.cancel();
        timeout(RECOVERY, async {
            while self.keepers.join_next().await.is_some() {}
        })
        .await
        .context("a keeper got no answer")?;
        let revision = self.caught_up().await?;
        self.hashes(revision).await
    }

    async fn hashes(&mut self, revision: i64) -> anyhow::Result<Vec<(String, i64, u32)>> {
        let deadline = Instant::now() + RECOVERY;
        let mut hashes = Vec::new();
        for machine in self
            .machines
            .clone()
            .into_iter()
            .filter(|machine| machine.is_enabled())
        {
            let mut client = self.client(PROBE);
            client.endpoints = vec![self.endpoint(&machine)];
            client.use_endpoint(0);
            let hash = loop {
                match client.hash_kv(revision).await {
                    Ok(hash) => break hash,
                    Err(why) => ensure!(
                        Instant::now() < deadline,
                        "{} does not answer HashKV: {why}",
                        machine.name
                    ),
                }
                sleep(POLL_INTERVAL).await;
            };
            hashes.push((machine.name.clone(), revision, hash));
        }
        Ok(hashes)
    }

    /// Waits until only the keepers' leases are left, which means that all other leases have ended.
    async fn expired(&mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + EXPIRY_TIMEOUT;
        let mut channel =
            proto::etcd::lease_client::LeaseClient::new(self.endpoints[0].channel.clone());
        loop {
            let response = channel.lease_leases(proto::etcd::LeaseLeasesRequest {});
            if let Ok(Ok(leases)) = timeout(Duration::from_secs(5), response).await {
                let left: Vec<i64> = leases
                    .into_inner()
                    .leases
                    .iter()
                    .map(|lease| lease.id)
                    .collect();
                // Read the keepers' leases again in each round, because a keeper may have just been
                // granted one.
                let kept = self.history.kept();
                if left.iter().all(|lease| kept.contains(lease)) {
                    return Ok(());
                }
                ensure!(Instant::now() < deadline, "leases do not expire: {left:?}");
            }
            ensure!(Instant::now() < deadline, "the leases cannot be listed");
            sleep(Duration::from_millis(500)).await;
        }
    }

    /// Waits until watchers, adapters and readers have received everything. Returns the last
    /// revision.
    async fn caught_up(&mut self) -> anyhow::Result<i64> {
        let mut client = self.client(PROBE);
        let deadline = Instant::now() + RECOVERY;
        let mut goal = 0;
        // Make one last write. Its revision becomes the watchers' goal, and each watcher stops once
        // it has reached that revision. The write goes to `key(0)`, because every watcher watches
        // that key.
        while goal == 0 {
            if let Outcome::Done { revision } = client.put(key(0), 0).await {
                goal = revision;
            }
            ensure!(Instant::now() < deadline, "the last write did not succeed");
        }
        self.goal.send_replace(Some(goal));
        timeout(RECOVERY, async {
            while self.watchers.join_next().await.is_some() {}
        })
        .await
        .with_context(|| format!("a watcher did not receive everything up to revision {goal}"))?;
        let tail = timeout(RECOVERY, self.journal.check_tail()).await??.tail;
        for machine in &self.machines {
            while machine
                .apply_status()
                .is_none_or(|apply_status| apply_status.lock().applied < tail)
            {
                ensure!(
                    Instant::now() < deadline + RECOVERY,
                    "{} does not reach the tail {tail}",
                    machine.name
                );
                if !machine.is_enabled() {
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        while self.readers.received_to() < tail {
            ensure!(
                Instant::now() < deadline + RECOVERY,
                "readers do not reach the tail {tail}"
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(goal)
    }
}

fn machine(
    world: &World,
    history: &CallHistory,
    uploads: &Uploads,
    name: String,
    host: Host,
    rng: &mut StdRng,
) -> Arc<Machine> {
    // To test deduplication, make some adapters resend commands that are already committed. For
    // that purpose, half of the adapters get the addresses of spare machines, where no node runs
    // yet, besides those of the nodes. After a connection breaks, such an adapter loses time on
    // these addresses before its tail stream is back. Meanwhile it cannot see that its unanswered
    // commands were committed, so it resends them.
    let endpoints = if rng.random_bool(0.5) {
        world.nodes.iter().map(|node| node.host.address()).collect()
    } else {
        world.endpoints()
    };
    let bug = world.bug;
    let uploads = uploads.clone();
    let options = MachineOptions {
        name,
        host,
        endpoints,
        bug,
        uploads,
        clock: None,
        seed: rng.random(),
    };
    let machine = Machine::new(options, &world.wire, &world.trace, history);
    machine.forget_soon();
    machine
}

/// Records the position and the state hash of each adapter periodically.
async fn record_states(machines: Vec<Arc<Machine>>, history: CallHistory) {
    loop {
        for machine in &machines {
            if let Some(apply_status) = machine.apply_status() {
                let apply_status = *apply_status.lock();
                history.record_state(&machine.name, apply_status.applied, apply_status.hash);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Records every checkpoint that is registered for the journal.
async fn record_checkpoints(world: Arc<World>, journal: u64, history: CallHistory) {
    loop {
        for groups in world
            .nodes
            .iter()
            .filter_map(|node| node.server()?.groups())
        {
            groups.with_catalogue(|catalogue| {
                for registered in catalogue
                    .checkpoints(journal)
                    .filter_map(|(_, checkpoint)| checkpoint.registered)
                {
                    history.record_checkpoint(
                        Position(registered.position),
                        u128::from_be_bytes(registered.hash),
                    );
                }
            });
        }
        sleep(POLL_INTERVAL).await;
    }
}
