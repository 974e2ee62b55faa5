//! Liveness: slow machines make a slow cluster, and no outage.
//!
//! Other worlds end all faults before they check for progress, so they cannot see a cluster that
//! makes its own slowness worse. Here the slowness stays while the checks run: no term may rise,
//! no watch may end, and every append must commit. The usual checks of safety follow at the end.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use futures::future::{select_all, try_join_all};
use journal_server::raft::RaftRole;
use local_cluster::check::history::Outcome as Appended;
use proto::JournalId;
use proto::etcd::watch_client::WatchClient;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{WatchCreateRequest, WatchRequest, WatchResponse};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::StreamExt;
use tonic::Streaming;

use super::adapters::Adapters;
use super::client::{Client, Endpoint, key};
use super::faults::Faults as AdapterFaults;
use super::history::Outcome;
use super::scenarios::leader;
use crate::cluster::{RECOVERY, TestCluster, eventually};
use crate::faults::Faults;
use crate::profile::{Kind, Profile};
use crate::slowness::Slowness;
use crate::stage::{cut, cut_off};
use crate::wire::Host;
use crate::world::{World, fork};

/// The time that a cluster gets to choose its leaders, besides the time of three writes. A leader
/// with a broken link gives way after about 12 s.
const SETTLING: Duration = Duration::from_secs(15);
/// A node with a slow disk offers its leaderships again only after a minute. Where that can happen,
/// the cluster gets this much more time to settle.
const SECOND_OFFER: Duration = Duration::from_secs(50);
/// The time for which a settled cluster is checked, besides the time of one write.
const CHECKED: Duration = Duration::from_secs(15);
/// An adapter answers a write with a timeout after this time, as etcd does.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
/// The number of the first client whose puts must succeed, and of the key that they all write.
const WRITER: u32 = 600;

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Keeps the faults few and the load light, because the world is long.
pub fn set(profile: &mut Profile, rng: &mut StdRng) {
    profile.slowness = Some(Slowness::draw(rng));
    // Any majority of the founders must be able to commit, so the members and their data stay.
    for kind in &mut profile.kinds {
        if matches!(kind, Kind::Members | Kind::Wipe | Kind::Flip) {
            *kind = Kind::Isolate;
        }
    }
    profile.extra_nodes = 0;
    profile.faults = rng.random_range(1..6);
    profile.pause = profile.pause.min(ms(400));
    // A rare spike looks like a frozen leader or a failing disk, and rightly moves a leadership.
    profile.latency.spike_in = 0;
    profile.disk.spike_in = 0;
    if let Some(adapters) = &mut profile.adapters {
        adapters.faults = rng.random_range(0..3);
        adapters.pause = adapters.pause.min(ms(500));
        adapters.adapters = if rng.random_ratio(1, 4) { 2 } else { 1 };
        adapters.clients = 1;
        adapters.think_time = ms(2000);
        adapters.watchers = 1;
        adapters.keepers = u32::from(rng.random_ratio(1, 4));
        adapters.floods = false;
    }
}

/// The liveness phase, after the random faults of the seed. The adapters and the clients reach all
/// nodes that run, because they must reach the leader, which may be in the minority.
pub async fn slow_majority(
    cluster: &mut TestCluster,
    adapters: &mut Adapters,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let world = cluster.world.clone();
    let slowness = world.profile.slowness.context("the world is not slow")?;
    adapters.load();
    let mut node_faults = Faults::new(
        world.clone(),
        fork(rng),
        cluster.journals[0].clone(),
        cluster.operator.clone(),
    );
    let mut adapter_faults = AdapterFaults::new(adapters, fork(rng));
    tokio::join!(node_faults.run(), adapter_faults.run());
    adapter_faults.heal().await;
    let majority = node_faults.heal_majority().await;
    end_reasons_for_transfers(cluster, &majority, slowness);
    let adapter_hosts = hosts_of(adapters);
    let checked = async {
        sleep(SETTLING + 3 * slowness.write_time()).await;
        if may_hand_over(&world, &majority, slowness) {
            sleep(SECOND_OFFER).await;
        }
        // A start without a store needs more than three writes.
        let all_serve = || {
            adapters
                .machines
                .iter()
                .all(|it| it.apply_status().is_some())
        };
        eventually("all adapters serve on slow machines", all_serve).await?;
        stays_live(cluster, adapters, &majority, slowness).await
    };
    tokio::select! {
        biased;
        never = slowness.impose(&world, &majority, &adapter_hosts, fork(rng)) => match never {},
        checked = checked => checked?,
    }
    Slowness::end(&world);
    node_faults.heal().await;
    cluster.recovers().await
}

pub async fn far_apart(cluster: &mut TestCluster, adapters: &mut Adapters) -> anyhow::Result<()> {
    let world = cluster.world.clone();
    let nodes = cluster.operator.used();
    let slowness = Slowness {
        round_trip: ms(200),
        ..Slowness::default()
    };
    let adapter_hosts = hosts_of(adapters);
    tokio::select! {
        biased;
        never = slowness.impose(&world, &nodes, &adapter_hosts, fork(&mut adapters.rng)) => match never {},
        checked = stays_live(cluster, adapters, &nodes, slowness) => checked?,
    }
    Slowness::end(&world);
    Ok(())
}

pub async fn stalled_disks(
    cluster: &TestCluster,
    adapters: &mut Adapters,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let nodes = cluster.operator.used();
    adapters.load();
    let mut watches = Watches::open(&adapters.endpoints).await?;
    sleep(ms(rng.random_range(1000..2000))).await;
    tokio::select! {
        biased;
        error = election(&cluster.world, &nodes) => Err(error),
        error = watches.end() => Err(error),
        () = stall(&cluster.world, &nodes, ms(5000)) => Ok(()),
    }
}

/// Terms may rise here, because the followers rightly give up the groups that they lead.
pub async fn stalled_followers(
    cluster: &TestCluster,
    adapters: &mut Adapters,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    adapters.load();
    let mut watches = Watches::open(&adapters.endpoints).await?;
    sleep(ms(rng.random_range(1000..2000))).await;
    let leader = leader(cluster, adapters)?;
    let mut followers = cluster.operator.used();
    followers.retain(|host| *host != leader);
    tokio::select! {
        biased;
        error = watches.end() => Err(error),
        () = stall(&cluster.world, &followers, ms(8000)) => Ok(()),
    }
}

pub async fn minority(
    cluster: &TestCluster,
    adapters: &mut Adapters,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let nodes = cluster.operator.used();
    let mut watches = Watches::open(&adapters.endpoints[..1]).await?;
    sleep(ms(rng.random_range(1000..2000))).await;
    let alone = if rng.random() {
        leader(cluster, adapters)?
    } else {
        *nodes.choose(rng).context("there is no node")?
    };
    cut_off(cluster, alone, true);
    for node in nodes.into_iter().filter(|node| *node != alone) {
        cut(cluster, adapters.machines[0].host, node, true);
    }
    let ended = timeout(ms(5000), watches.end()).await;
    let ended = ended.context("a watch in a minority has not ended within 5 s")?;
    ensure!(ended.to_string().contains("no leader"), ended);
    cluster.world.wire.restore_all_links();
    cluster.recovers().await
}

/// Changes the three faults of a minority that make the checks fail together with slowness
/// (`docs/known-issues.md`).
///
/// A leader that misses a node which another voter reaches hands over, and that takes so long on
/// slow machines that watches end. So such a node is cut off completely. And a leader with a full
/// disk finds no successor among slow disks, and refuses writes. So that disk gets its space back.
/// Finally, slow disks offer their leaderships to a good one each minute, even if that node is too
/// far away to keep them. So its links become fast again.
fn end_reasons_for_transfers(cluster: &TestCluster, majority: &[Host], slowness: Slowness) {
    let world = &cluster.world;
    let mut minority = cluster.operator.used();
    minority.retain(|host| !majority.contains(host));
    for host in minority {
        let is_cut = |other| world.wire.is_cut(host, other) || world.wire.is_cut(other, host);
        if cluster.operator.used().into_iter().any(is_cut) {
            cut_off(cluster, host, true);
        }
        if has_slow_disks(slowness) {
            world.node(host).restore_disk_capacity();
            world.wire.slow(host, Duration::ZERO);
        }
    }
}

fn has_slow_disks(slowness: Slowness) -> bool {
    slowness.sync + slowness.disk_stall >= ms(1000)
}

/// Whether a node of the majority leads a group with a disk that counts as slow, while a node of
/// the minority runs, and may have a better one.
fn may_hand_over(world: &World, majority: &[Host], slowness: Slowness) -> bool {
    let mut majority_leads = false;
    let mut minority_runs = false;
    for node in &world.nodes {
        let Some(groups) = node.server().and_then(|server| server.groups()) else {
            continue;
        };
        if majority.contains(&node.host) {
            let all = groups.all();
            majority_leads |= all.iter().any(|it| it.status().role == RaftRole::Leader);
        } else {
            minority_runs = true;
        }
    }
    has_slow_disks(slowness) && majority_leads && minority_runs
}

fn hosts_of(adapters: &Adapters) -> Vec<Host> {
    adapters.machines.iter().map(|it| it.host).collect()
}

/// Stalls the disks of these nodes, and also waits for what may follow from that.
async fn stall(world: &World, nodes: &[Host], time: Duration) {
    world
        .trace
        .event(format_args!("the disks of {nodes:?} stall for {time:?}"));
    for &host in nodes {
        world.node(host).stall_disk(time);
    }
    sleep(time + ms(5000)).await;
}

/// Checks a cluster whose `majority` is slow.
async fn stays_live(
    cluster: &mut TestCluster,
    adapters: &mut Adapters,
    majority: &[Host],
    slowness: Slowness,
) -> anyhow::Result<()> {
    let world = cluster.world.clone();
    world.trace.event("the checks of liveness begin");
    ensure!(
        world.leader(JournalId::SYSTEM.0).is_some(),
        "the catalogue has no leader"
    );
    let mut watches = Watches::open(&adapters.endpoints).await?;
    let until = Instant::now() + CHECKED + slowness.write_time();
    let puts = (0..adapters.endpoints.len()).map(|at| {
        let mut client = adapters.client(WRITER + at as u32);
        client.endpoints = vec![client.endpoints[at].clone()];
        client.use_endpoint(0);
        put_until(client, until, slowness)
    });
    let writes = async { tokio::try_join!(append_until(cluster, until), try_join_all(puts)) };
    let ((), revisions) = tokio::select! {
        biased;
        error = election(&world, majority) => return Err(error),
        error = watches.end() => return Err(error),
        written = writes => written?,
    };
    let last = revisions.into_iter().max().unwrap_or_default();
    let delivered = timeout(RECOVERY, watches.reach(last)).await;
    delivered.with_context(|| format!("a watch does not reach revision {last}"))?
}

async fn append_until(cluster: &mut TestCluster, until: Instant) -> anyhow::Result<()> {
    while Instant::now() < until {
        let outcome = timeout(RECOVERY, cluster.append()).await;
        let outcome = outcome.context("an append to a slow cluster got no answer")?;
        ensure!(
            matches!(outcome, Appended::Committed(_)),
            "an append to a slow cluster failed: {outcome:?}"
        );
        sleep(ms(1000)).await;
    }
    Ok(())
}

/// Returns the revision of the last put that succeeded. A put may fail only where the machines are
/// so slow that no system would be sure to answer in time.
async fn put_until(mut client: Client, until: Instant, slowness: Slowness) -> anyhow::Result<i64> {
    // Only two entries are in flight, so a put may first wait for the commit of another.
    let longest = slowness.write_time() + slowness.sync + 2 * slowness.round_trip;
    let mut last = 0;
    while Instant::now() < until {
        match client.put(key(WRITER.into()), 0).await {
            Outcome::Done { revision } => last = revision,
            _ if longest > REQUEST_TIMEOUT => {}
            outcome => bail!("a put to a slow cluster failed: {outcome:?}"),
        }
        sleep(ms(1000)).await;
    }
    Ok(last)
}

/// Returns once the term of a group rises on one of these nodes. A group counts once they all know
/// its leader, because each checkpoint founds a new group, whose founders compete. That leader
/// must still lead, because slow nodes may hear of it only after a rival has deposed it.
async fn election(world: &World, nodes: &[Host]) -> anyhow::Error {
    let mut led_terms = BTreeMap::new();
    loop {
        let mut views: BTreeMap<u64, Vec<(u64, bool)>> = BTreeMap::new();
        let running = nodes
            .iter()
            .filter_map(|host| world.node(*host).server()?.groups());
        for group in running.flat_map(|groups| groups.all()) {
            let status = group.status();
            let view = (status.term, status.leader.is_some());
            views.entry(group.id()).or_default().push(view);
        }
        for (group, views) in views {
            let term = views.iter().map(|(term, _)| *term).max().unwrap_or(0);
            if views == vec![(term, true); nodes.len()] && is_led(world, group, term) {
                led_terms.entry(group).or_insert(term);
            }
            if let Some(led) = led_terms.get(&group).filter(|led| **led < term) {
                return anyhow!("the term of group {group} rose from {led} to {term}");
            }
        }
        sleep(ms(200)).await;
    }
}

fn is_led(world: &World, group: u64, term: u64) -> bool {
    let running = world.nodes.iter().filter_map(|it| it.server()?.groups());
    running
        .filter_map(|groups| groups.get(group).ok())
        .map(|group| group.status())
        .any(|status| status.role == RaftRole::Leader && status.term == term)
}

/// One watch on each of some adapters. It requires a leader, as the watches of Kubernetes do.
struct Watches(Vec<Watch>);

struct Watch {
    adapter: String,
    responses: Streaming<WatchResponse>,
    /// The revision of the last event.
    revision: i64,
}

impl Watches {
    async fn open(endpoints: &[Endpoint]) -> anyhow::Result<Watches> {
        let opened = timeout(RECOVERY, try_join_all(endpoints.iter().map(Watch::open))).await;
        Ok(Watches(opened.context("a watch cannot be opened")??))
    }

    /// Returns once a watch ends. It is cancel safe.
    async fn end(&mut self) -> anyhow::Error {
        loop {
            let responses = self.0.iter_mut().map(|watch| Box::pin(watch.next()));
            if let (Err(error), ..) = select_all(responses).await {
                return error;
            }
        }
    }

    /// Waits until each watch has delivered the event of this revision.
    async fn reach(&mut self, revision: i64) -> anyhow::Result<()> {
        for watch in &mut self.0 {
            while watch.revision < revision {
                watch.next().await?;
            }
        }
        Ok(())
    }
}

impl Watch {
    /// Returns once the adapter has created the watch.
    async fn open(endpoint: &Endpoint) -> anyhow::Result<Watch> {
        let adapter = endpoint.machine.name.clone();
        let create = WatchCreateRequest {
            key: key(WRITER.into()),
            ..Default::default()
        };
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let requests = tokio_stream::once(create).chain(tokio_stream::pending());
        let mut request = tonic::Request::new(requests);
        request.metadata_mut().insert("hasleader", "true".parse()?);
        let opened = WatchClient::new(endpoint.channel.clone())
            .watch(request)
            .await;
        let opened = opened.with_context(|| format!("{adapter} refuses a watch"))?;
        let mut watch = Watch {
            adapter,
            responses: opened.into_inner(),
            revision: 0,
        };
        watch.next().await?;
        Ok(watch)
    }

    /// Receives one response. Fails if the watch ends.
    async fn next(&mut self) -> anyhow::Result<()> {
        let why = match self.responses.message().await {
            Ok(Some(response)) if !response.canceled => {
                let changed = response.events.last().and_then(|event| event.kv.as_ref());
                self.revision = changed.map_or(self.revision, |kv| kv.mod_revision);
                return Ok(());
            }
            Ok(Some(response)) => format!("cancelled: {}", response.cancel_reason),
            Ok(None) => "the stream was closed".to_owned(),
            Err(status) => status.message().to_owned(),
        };
        bail!("a watch on {} ended: {why}", self.adapter)
    }
}
