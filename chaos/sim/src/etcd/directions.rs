//! Firewalls: a machine may be able to call another one that cannot call it.
//!
//! The claim: if a majority of the nodes can call each other, then every adapter that can call all
//! nodes of one such majority serves within [`SERVES_WITHIN`], and the leaderships then stay. The
//! cluster chooses the majority, because an adapter must call the leader, and several majorities
//! need not have a node in common.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::ensure;
use futures::future::join_all;
use proto::JournalId;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::{Instant, sleep};

use super::adapters::Adapters;
use super::client::{Client, key};
use super::history::Outcome;
use super::scenarios::leader;
use crate::cluster::TestCluster;
use crate::node::End;
use crate::profile::Profile;
use crate::wire::{Block, Host};

/// The time from the fault until the adapters must serve.
const SERVES_WITHIN: Duration = Duration::from_secs(15);
/// The time for which they must then serve. It is longer than a leader waits before it gives way.
const CHECKED: Duration = Duration::from_secs(12);
/// The number of the first client whose puts must succeed.
const WRITER: u32 = 600;
/// The number of sets of blocked calls among three nodes.
const SETS_OF_THREE: u64 = 64;

/// A caller, and the node that it calls.
type Call = (Host, Host);

#[derive(Debug)]
struct Case {
    blocked: BTreeSet<Call>,
    block: Block,
    /// Whether all nodes lose their power, so that the next election meets the firewalls.
    is_before_election: bool,
}

/// Each node has an adapter beside it, and one more adapter is behind firewalls of its own.
pub fn set(profile: &mut Profile, nodes: usize) {
    profile.nodes = nodes;
    profile.extra_nodes = 0;
    profile.is_idle = true;
    if let Some(adapters) = &mut profile.adapters {
        adapters.adapters = nodes + 1;
        adapters.clients = 1;
        adapters.think_time = Duration::from_secs(2);
        adapters.watchers = 1;
        adapters.keepers = 0;
    }
}

pub async fn run(
    cluster: &TestCluster,
    adapters: &mut Adapters,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let world = &cluster.world;
    let leader = leader(cluster, adapters)?;
    let mut nodes = cluster.operator.used();
    nodes.sort_by_key(|node| *node != leader);
    let mut case = Case::of(world.profile.seed, &nodes, rng);
    let callers: Vec<Host> = adapters.machines.iter().map(|it| it.host).collect();
    case.add_adapters(&callers, &nodes, rng);

    adapters.load();
    world.trace.event(format_args!("{leader} leads: {case:?}"));
    for (caller, callee) in &case.blocked {
        world.wire.block(*caller, *callee, case.block);
    }
    for node in nodes.iter().filter(|_| case.is_before_election) {
        world.node(*node).end(End::Power, "power failure");
    }
    sleep(SERVES_WITHIN).await;

    let majorities = case.majorities(&nodes);
    if !majorities.is_empty() {
        let before = terms(adapters);
        let serving = serving(adapters).await;
        let after = terms(adapters);
        ensure!(
            before == after,
            "the terms rose from {before:?} to {after:?}: {case:?}"
        );
        let is_served = |majority: &Vec<Host>| {
            let mut entitled = callers
                .iter()
                .filter(|it| case.can_call_all(**it, majority));
            entitled.all(|adapter| serving.contains(adapter))
        };
        ensure!(
            majorities.iter().any(is_served),
            "a majority can talk, but its adapters do not serve: {majorities:?}, {serving:?}, {case:?}"
        );
    }
    world.wire.restore_all_links();
    cluster.recovers().await
}

impl Case {
    /// `nodes` begins with the leader. Among three nodes, any 64 seeds in a row have all sets of
    /// blocked calls, and any 256 have each set in all four ways.
    fn of(seed: u64, nodes: &[Host], rng: &mut StdRng) -> Case {
        let set = seed % SETS_OF_THREE;
        let way = (seed / SETS_OF_THREE + set + set / 4) % 4;
        let calls = calls_among(nodes);
        let blocked = if nodes.len() == 3 {
            let chosen = calls.zip(0..).filter(|(_, bit)| set & (1 << bit) != 0);
            chosen.map(|(call, _)| call).collect()
        } else {
            let spared: Vec<Host> = nodes.sample(rng, 3).copied().collect();
            let share = rng.random_range(0.2..0.9);
            let is_spared = |call: &Call| spared.contains(&call.0) && spared.contains(&call.1);
            let exposed = calls.filter(|call| !is_spared(call));
            exposed.filter(|_| rng.random_bool(share)).collect()
        };
        Case {
            blocked,
            block: [Block::Refused, Block::Silent][way as usize % 2],
            is_before_election: way >= 2,
        }
    }

    /// An adapter beside a node meets that node's firewalls. The last adapter meets random ones.
    fn add_adapters(&mut self, adapters: &[Host], nodes: &[Host], rng: &mut StdRng) {
        for (number, adapter) in adapters.iter().enumerate() {
            for callee in nodes {
                let is_blocked = match nodes.get(number) {
                    Some(own) => self.blocked.contains(&(*own, *callee)),
                    None => rng.random_ratio(1, 3),
                };
                if is_blocked {
                    self.blocked.insert((*adapter, *callee));
                }
            }
        }
    }

    fn can_call_all(&self, caller: Host, nodes: &[Host]) -> bool {
        let is_open = |callee: &Host| !self.blocked.contains(&(caller, *callee));
        nodes.iter().all(is_open)
    }

    /// The majorities whose nodes can all call each other, and that no larger one contains.
    fn majorities(&self, nodes: &[Host]) -> Vec<Vec<Host>> {
        let subsets = (0..1 << nodes.len()).map(|set: u32| {
            let chosen = nodes
                .iter()
                .zip(0..)
                .filter(|(_, bit)| set & (1 << bit) != 0);
            chosen.map(|(node, _)| *node).collect::<Vec<Host>>()
        });
        let can_talk = |set: &Vec<Host>| set.iter().all(|node| self.can_call_all(*node, set));
        let all: Vec<Vec<Host>> = subsets
            .filter(|set| 2 * set.len() > nodes.len() && can_talk(set))
            .collect();
        let is_within = |set: &Vec<Host>, other: &Vec<Host>| {
            set.len() < other.len() && set.iter().all(|node| other.contains(node))
        };
        let is_largest = |set: &&Vec<Host>| !all.iter().any(|other| is_within(set, other));
        all.iter().filter(is_largest).cloned().collect()
    }
}

fn calls_among(nodes: &[Host]) -> impl Iterator<Item = Call> {
    let calls_of = |caller: &Host| {
        let caller = *caller;
        nodes.iter().map(move |callee| (caller, *callee))
    };
    let all = nodes.iter().flat_map(calls_of);
    all.filter(|(caller, callee)| caller != callee)
}

/// The highest terms of the catalogue and of the adapters' journal. Checkpoints are left out,
/// because each is a new group, whose first leader may have to give way.
fn terms(adapters: &Adapters) -> [Option<u64>; 2] {
    [JournalId::SYSTEM, adapters.journal.id()].map(|id| {
        let nodes = adapters.world.nodes.iter();
        let groups = nodes.filter_map(|node| node.server()?.groups()?.get(id.0).ok());
        groups.map(|group| group.status().term).max()
    })
}

/// The adapters through which every put succeeds for the time [`CHECKED`].
async fn serving(adapters: &mut Adapters) -> BTreeSet<Host> {
    let until = Instant::now() + CHECKED;
    let checks = (0..adapters.endpoints.len()).map(|at| {
        let mut client = adapters.client(WRITER + at as u32);
        let host = client.endpoints[at].machine.host;
        client.endpoints = vec![client.endpoints[at].clone()];
        client.use_endpoint(0);
        async move { takes_puts(client, until).await.then_some(host) }
    });
    join_all(checks).await.into_iter().flatten().collect()
}

async fn takes_puts(mut client: Client, until: Instant) -> bool {
    while Instant::now() < until {
        let Outcome::Done { .. } = client.put(key(WRITER.into()), 0).await else {
            return false;
        };
        sleep(Duration::from_secs(2)).await;
    }
    true
}
