//! The simulated cluster: its nodes, its network, its clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use journal_client::{AdminClient, ClientSettings, Cluster, NewJournal, RemoteJournal, TrimPolicy};
use journal_server::raft::RaftRole;
use proto::{JournalId, JournalName, NodeId, Position};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::time::{Duration, Instant, sleep};

use super::invariants::Invariants;
use super::node::{Machine, SimNode};
use super::planted_bugs::PlantedBug;
use super::profile::Profile;
use super::trace::Trace;
use super::wire::{Host, HostNet, Wire};

pub struct World {
    pub profile: Profile,
    /// The machine with a bad disk. All bit flips of a simulation hit this machine, so it may lose
    /// synced data. `None` until the first flip.
    pub bad_disk: parking_lot::Mutex<Option<Host>>,
    /// A bug that the simulation should find.
    pub bug: Option<PlantedBug>,
    pub wire: Wire,
    pub trace: Trace,
    pub invariants: Invariants,
    pub nodes: Vec<Arc<SimNode>>,
    /// The name of the journal.
    pub name: JournalName,
}

/// The hosts of the clients. Each has its own links to the nodes.
pub const CLIENTS: [Host; 2] = [Host(101), Host(102)];
const OPERATOR: Host = Host(100);

impl World {
    /// Builds the machines and starts the periodic invariant checks. No server runs until its node
    /// is enabled.
    pub fn new(
        rng: &mut StdRng,
        profile: Profile,
        bug: Option<PlantedBug>,
        trace: Trace,
    ) -> Arc<World> {
        let wire = Wire::new(rng.next_u64(), profile.latency, trace.clone());
        let hosts: Vec<Host> = (1..=profile.nodes + profile.extra_nodes)
            .map(|number| Host(number as u8))
            .collect();
        let (first_site, spares) = hosts.split_at(profile.nodes);
        let invariants = Invariants::new(trace.clone());
        let mut nodes = Vec::new();
        for &host in &hosts {
            let site = if profile.two_sites && spares.contains(&host) {
                spares
            } else {
                first_site
            };
            let members: Vec<(String, Host)> = site
                .iter()
                .map(|host| (format!("n{}", host.0), *host))
                .collect();
            let seed = rng.next_u64();
            let machine = Machine {
                host,
                sizes: profile.sizes,
                speed: profile.disk,
                has_right_clock: profile.heals,
                bug,
            };
            let node = SimNode::new(seed, machine, &members, &wire, &trace, &invariants);
            nodes.push(node);
        }
        let every = Duration::from_millis(if profile.is_long() { 50 } else { 2 });
        for node in &nodes {
            tokio::spawn(node.clone().supervise(every));
        }
        let name = "simulated".parse().expect("a valid name");
        let world = Arc::new(World {
            profile,
            bad_disk: Default::default(),
            bug,
            wire,
            trace,
            invariants,
            nodes,
            name,
        });
        // These checks know groups only by their ids, which are unique only within one cluster.
        if !world.profile.two_sites && !world.profile.heals {
            tokio::spawn(world.clone().watch());
        }
        world
    }

    /// The endpoints that clients are given: the addresses of the initial members. Members may be
    /// replaced, but at least one of these addresses always belongs to a member. That is because
    /// the cluster keeps at least three voters, and there are only two machines besides the initial
    /// members.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes[..self.profile.nodes]
            .iter()
            .map(|node| node.host.address())
            .collect()
    }

    /// A client on a host.
    pub fn client(&self, host: Host) -> Cluster {
        let net: HostNet = self.wire.boot(host);
        let cluster = Cluster::new(self.endpoints(), Arc::new(net), ClientSettings::default());
        cluster.expect("simulated addresses are valid")
    }

    pub fn operator(&self) -> AdminClient {
        self.client(OPERATOR).admin()
    }

    /// Opens the journal, and creates it if needed. Retries for up to `max_wait` while the cluster
    /// starts.
    pub async fn journal(
        &self,
        cluster: &Cluster,
        max_wait: Duration,
    ) -> anyhow::Result<Arc<RemoteJournal>> {
        let deadline = Instant::now() + max_wait;
        let first = Position(self.profile.first);
        let new = NewJournal {
            first,
            ..NewJournal::new(self.name.clone(), TrimPolicy::Free)
        };
        loop {
            match cluster.admin().create_as(&new).await {
                Ok((journal, _)) => return Ok(Arc::new(cluster.journal_with_id(journal.id))),
                Err(error) if Instant::now() > deadline => {
                    anyhow::bail!("no journal within {max_wait:?}: {error}")
                }
                Err(_) => sleep(Duration::from_millis(50)).await,
            }
        }
    }

    pub fn node(&self, host: Host) -> &Arc<SimNode> {
        &self.nodes[usize::from(host.0) - 1]
    }

    /// The leader of a group, according to the nodes themselves. If several claim to lead, returns
    /// the node with the highest term.
    pub fn leader(&self, group: u64) -> Option<Host> {
        let mut best = None;
        for node in &self.nodes {
            let Some(groups) = node.server().and_then(|server| server.groups()) else {
                continue;
            };
            let Ok(group) = groups.get(group) else {
                continue;
            };
            let status = group.status();
            if status.role == RaftRole::Leader {
                best = best.max(Some((status.term, node.host)));
            }
        }
        best.map(|(_, host)| host)
    }

    /// The cluster's members, according to the node with the newest catalogue.
    pub fn members(&self) -> Members {
        let mut best: Option<(u64, Members)> = None;
        for node in &self.nodes {
            let Some(groups) = node.server().and_then(|server| server.groups()) else {
                continue;
            };
            let applied = groups.system().progress().applied;
            if best
                .as_ref()
                .is_some_and(|(furthest, _)| *furthest >= applied)
            {
                continue;
            }
            let members = groups.with_catalogue(|catalogue| Members {
                list: catalogue
                    .members
                    .iter()
                    .filter_map(|(id, record)| {
                        let host = self
                            .nodes
                            .iter()
                            .find(|node| node.host.address() == record.member.address)?
                            .host;
                        Some((NodeId(*id), host, record.voter))
                    })
                    .collect(),
                changing: catalogue.change.is_some(),
                quarantined: catalogue.quarantined.iter().map(|id| NodeId(*id)).collect(),
            });
            best = Some((applied, members));
        }
        best.map(|(_, members)| members).unwrap_or_default()
    }

    /// Checks the answer to a tail check, which begins when `answer` is first polled. The answer
    /// must be at least every node's tail at that moment, and must name only committed positions.
    pub async fn check_tail(
        &self,
        group: u64,
        answer: impl Future<Output = Option<u64>>,
    ) -> Option<u64> {
        let running = || {
            self.nodes
                .iter()
                .filter_map(|node| node.server()?.groups()?.get(group).ok())
        };
        // These are kept, because a node that ends meanwhile may have committed more.
        let groups: Vec<_> = running().collect();
        let before = groups.iter().map(|group| group.progress().tail).max()?;
        // A leader that is stopping may have committed more than the other nodes know.
        let are_all_seen = !self.nodes.iter().any(|node| node.is_stopping());
        let answer = answer.await?;
        let after = groups
            .into_iter()
            .chain(running())
            .map(|group| group.progress().tail)
            .max()?;
        if answer < before {
            self.invariants.violated(format!(
                "the tail {answer} of group {group} is stale: a node had {before}"
            ));
        }
        if answer > after && are_all_seen {
            self.invariants.violated(format!(
                "the tail {answer} of group {group} is not committed: nodes have {after}"
            ));
        }
        Some(answer)
    }

    /// Checks every group of every node periodically.
    async fn watch(self: Arc<Self>) {
        let mut seen = BTreeMap::new();
        let mut round = 0u64;
        let every = Duration::from_millis(if self.profile.is_long() { 250 } else { 40 });
        loop {
            sleep(every).await;
            round += 1;
            for node in &self.nodes {
                let starts = node.starts();
                let Some(groups) = node.server().and_then(|server| server.groups()) else {
                    continue;
                };
                for group in groups.all() {
                    self.invariants.check_group(&node.name, &group);
                    if round % 7 == u64::from(node.host.0) % 7 && group.id() != JournalId::SYSTEM.0
                    {
                        let world = self.clone();
                        let group = group.clone();
                        tokio::spawn(async move {
                            let answer =
                                async { Some(group.check_tail_anywhere().await.ok()?.tail) };
                            world.check_tail(group.id(), answer).await
                        });
                    }
                    let id = groups.shared().node();
                    let log = group.replica().log();
                    // Once after each start of the node, check that it has not forgotten a vote
                    // that was durable before. The log now holds the vote that recovery found, or a
                    // newer vote.
                    if seen.insert((node.host, group.id()), starts) != Some(starts) {
                        self.invariants
                            .check_vote(&node.name, id, group.id(), log.vote());
                    }
                    if round % 20 == u64::from(node.host.0)
                        && let Some(vote) = log.vote()
                    {
                        let invariants = self.invariants.clone();
                        let group = group.id();
                        log.after_durable(Box::new(move |synced| {
                            if synced.is_ok() {
                                invariants.vote_is_durable(id, group, vote);
                            }
                        }));
                    }
                }
            }
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Members {
    pub list: Vec<(NodeId, Host, bool)>,
    pub changing: bool,
    pub quarantined: Vec<NodeId>,
}

impl Members {
    pub fn voters(&self) -> Vec<Host> {
        self.list
            .iter()
            .filter(|(_, _, voter)| *voter)
            .map(|(_, host, _)| *host)
            .collect()
    }

    pub fn has(&self, host: Host) -> bool {
        self.list.iter().any(|(_, member, _)| *member == host)
    }
}

/// Derives a separate generator for one purpose, so that an additional draw in one place changes
/// nothing elsewhere.
pub fn fork(rng: &mut StdRng) -> StdRng {
    StdRng::seed_from_u64(rng.next_u64())
}
