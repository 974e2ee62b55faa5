//! The node's part in a recovery after a quorum loss. A node retires (see
//! [`crate::identity::retired`]) for one of three reasons:
//!
//! - **It is quarantined or forked**, and [`super::forks`] finds that its data may be set aside.
//! - **An administrator asks**, and the node's own [`NodeSurvey`] shows that the quorum is lost.
//!   The check does not rely on the caller, because a mistaken or slow caller must not end a
//!   cluster that works, or that has recovered.
//! - **Its cluster is superseded.** Probes carry the superseded clusters in both directions,
//!   because either side may be unable to reach the other. The node then retires even if it has a
//!   leader, because the recovered journal has the higher generation, and adapters have left the
//!   old one. But a node whose cluster has a still higher generation, from a later restore, stays,
//!   because the adapters have followed that one.
//!
//! A managed node ([`NodeKind`]) never retires, because only its program may move its data.
//!
//! The catalogue's leader adds the nodes of a superseded cluster as spares, once they answer with
//! an empty directory.

use std::collections::BTreeMap;
use std::sync::{Arc, Once};
use std::time::Duration;

use futures::future::join_all;
use journal_client::{AdminClient, NodeSurvey};
use journal_service::log::RetryLog;
use parking_lot::Mutex;
use proto::peer::{Generation, ProbeReply, ProbeRequest, Supersession, peer_client::PeerClient};
use proto::{NodeId, NodeKind, Trouble, journal as wire};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::config::{Config, StartMode};
use crate::identity::forming::list_hash;
use crate::identity::{NodeFile, NodeIdentity, retired};
use crate::journal::{Leadership, RaftGroup};
use crate::node::LocalNode;
use crate::node::catalogue::RaftGroups;
use crate::process::fatal::{ExitReason, FatalError};
use crate::raft::{PeerDialer, RaftRole, lease};
use crate::refusal::{Refusal, RefusalReason};
use crate::state::{Catalogue, ControlCommand, MemberChange, NameStage};

/// A node retires on request only after this many leases without a leader, so never during an
/// election.
const LEASES: u32 = 3;
/// Interval at which the node notes its leaders.
const NOTE_INTERVAL: Duration = Duration::from_millis(500);
/// Pause between two rounds of probes, and the longest wait for an answer. An old majority that
/// returns works for about this long.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// Limit on the leaders that a node remembers. More nodes than this never lead at the same time.
const LEADERS_MAX: usize = 16;

pub struct NodeRetirement {
    pub(super) config: Config,
    pub(super) identity: NodeIdentity,
    /// A client whose endpoint is this node.
    pub(super) admin: AdminClient,
    pub(super) fatal_error: FatalError,
    groups: watch::Receiver<Option<Arc<RaftGroups>>>,
    /// When this node last saw each node lead: see `SeenLeader` in `journal.proto`.
    leaders: Mutex<BTreeMap<u64, Instant>>,
    /// Logs that this node has refused to retire for an older generation.
    stays: Once,
}

impl NodeRetirement {
    pub fn new(
        config: Config,
        identity: NodeIdentity,
        admin: AdminClient,
        fatal_error: FatalError,
        groups: watch::Receiver<Option<Arc<RaftGroups>>>,
    ) -> Arc<NodeRetirement> {
        let leaders = Mutex::default();
        let stays = Once::new();
        Arc::new(NodeRetirement {
            config,
            identity,
            admin,
            fatal_error,
            groups,
            leaders,
            stays,
        })
    }

    pub fn groups(&self) -> Option<Arc<RaftGroups>> {
        self.groups.borrow().clone()
    }

    pub fn is_forked(&self) -> bool {
        self.identity.fork().is_some()
    }

    pub fn belongs_to(&self, cluster_id: &str) -> bool {
        self.identity
            .cluster_id()
            .is_some_and(|own| own.to_string() == cluster_id)
    }

    /// The name that this node's data gets if the node retires. `None` without a cluster.
    pub fn directory_name(&self) -> Option<String> {
        Some(format!(
            "{}-{}",
            self.identity.cluster_id()?,
            self.identity.node_id()
        ))
    }

    /// Adds what a [`NodeSurvey`] needs to this node's status.
    pub fn describe(&self, status: &mut wire::StatusReply) {
        if let StartMode::Form(list) = &self.config.start {
            let named = |(name, address)| wire::NamedNode {
                name,
                address,
                ..wire::NamedNode::default()
            };
            status.initial_cluster = list.members.clone().into_iter().map(named).collect();
            status.list_hash = list_hash(list);
        }
        let running = self.groups().and_then(|groups| members(groups.system()));
        status.membership = running.or_else(|| retired::members(&self.identity.file()));
        status.fork = self.identity.fork().cloned();
        self.note_leaders();
        let seen = |(node, at): (&u64, &Instant)| wire::SeenLeader {
            node_id: *node,
            ago_ms: at.elapsed().as_millis() as u64,
        };
        status.leaders = self.leaders.lock().iter().map(seen).collect();
    }

    /// Only the catalogue counts. Other journals may outlive its majority, but then nothing can be
    /// repaired or trimmed.
    fn note_leaders(&self) {
        let Some(groups) = self.groups() else { return };
        let quorum_age_ms_max = lease(self.config.raft.election_max).as_millis() as u64;
        let leader = |group: &RaftGroup| {
            let status = group.status();
            let is_seen = match status.role {
                RaftRole::Leader => status
                    .quorum_age_ms
                    .is_some_and(|age| age <= quorum_age_ms_max),
                _ => group
                    .replica()
                    .follower_trouble(status.term)
                    .is_none_or(|(it, _)| it != Trouble::NO_LEADER),
            };
            status
                .leader
                .filter(|_| is_seen)
                .map(|(node, _)| (node, Instant::now()))
        };
        let seen = leader(groups.system());
        let mut leaders = self.leaders.lock();
        leaders.extend(seen);
        if leaders.len() > LEADERS_MAX {
            let oldest = leaders
                .iter()
                .min_by_key(|(_, at)| **at)
                .map(|(node, _)| *node);
            leaders.retain(|node, _| Some(*node) != oldest);
        }
    }

    /// Retires if the cluster of this node has lost its quorum. On success, the process is
    /// ending.
    pub async fn on_request(&self, cluster_id: &str, gone: Vec<String>) -> Result<(), Refusal> {
        if self.config.kind == NodeKind::Managed {
            return Err(Refusal::new(
                RefusalReason::Invalid,
                "this node is managed by another program, and never retires",
            ));
        }
        if self.is_forked() {
            // The cluster loses nothing, because this node has taken no part in it since the fork.
            self.retire("an administrator has decided its fork").await;
            return Ok(());
        }
        let membership = self.groups().and_then(|groups| members(groups.system()));
        let contacts = contacts_of_newcomer(&self.identity.file(), membership.as_ref());
        let survey = NodeSurvey {
            gone,
            ..self.admin.survey_including(contacts).await
        };
        let not_ready = |why: String| {
            Refusal::new(
                RefusalReason::NotReady,
                format!("this node does not retire: {why}"),
            )
        };
        if !survey
            .nodes
            .values()
            .flatten()
            .any(|node| node.node_id == self.identity.node_id().0)
        {
            return Err(not_ready(
                "it does not reach itself at its advertised address".to_owned(),
            ));
        }
        survey.lost_voters(cluster_id).map_err(not_ready)?;
        let without_leader = survey.without_leader(cluster_id).unwrap_or_default();
        if without_leader < LEASES * lease(self.config.raft.election_max) {
            return Err(not_ready(format!(
                "the cluster may have had a leader {without_leader:.1?} ago"
            )));
        }
        self.retire("it has lost its quorum").await;
        Ok(())
    }

    /// The clusters that this node's cluster has superseded. `None` if there are none.
    pub fn supersession(&self) -> Option<Supersession> {
        self.groups()?.with_catalogue(|catalogue| {
            let clusters = catalogue.superseded.clusters.clone();
            let published = catalogue
                .journals
                .values()
                .filter(|it| it.stage == NameStage::Published && it.generation > 0);
            let generations = published.map(|it| Generation {
                name: it.name.clone(),
                generation: it.generation,
            });
            (!clusters.is_empty()).then(|| Supersession {
                clusters,
                generations: generations.collect(),
            })
        })
    }

    /// Retires if another node reports that it has superseded the cluster of this node. A node that
    /// has not opened its catalogue cannot compare generations, and leaves the decision to a later
    /// probe.
    pub async fn on_supersession(&self, supersession: Option<&Supersession>) {
        let (
            Some(Supersession {
                clusters,
                generations,
            }),
            Some(groups),
        ) = (supersession, self.groups())
        else {
            return;
        };
        if !clusters.iter().any(|cluster| self.belongs_to(cluster))
            || self.config.kind == NodeKind::Managed
        {
            return;
        }
        let is_older = |theirs: &Generation| {
            groups.with_catalogue(|it| {
                it.by_name(&theirs.name)
                    .is_some_and(|(_, own)| own.generation > theirs.generation)
            })
        };
        if generations.iter().any(is_older) {
            self.stays.call_once(|| {
                let trouble = Trouble::SEVERAL_CLUSTERS;
                tracing::warn!(%trouble, "not retiring, because this cluster was restored after it was superseded");
            });
        } else {
            self.retire("a recovery has superseded it").await;
        }
    }

    pub(super) async fn retire(&self, why: &'static str) {
        let fatal_error = self.fatal_error.clone();
        let cluster = self.identity.cluster_id();
        tracing::warn!(
            cluster = cluster.map(|id| id.to_string()),
            why,
            "retiring from the cluster"
        );
        let end = move |stored: std::io::Result<()>| match stored {
            Ok(()) => fatal_error.fail(
                ExitReason::Retired,
                format!("this node retires from its cluster: {why}"),
            ),
            Err(error) => fatal_error.fail(
                ExitReason::Start,
                format!("this node cannot retire: {error}"),
            ),
        };
        self.identity.retire(end).await;
    }

    /// Notes the leaders, and probes the addresses at which old or new nodes may be. Runs until the
    /// node stops.
    pub async fn run(self: Arc<Self>, node: Arc<LocalNode>, dial: Arc<dyn PeerDialer>) {
        if self.config.kind == NodeKind::Managed {
            return;
        }
        let mut opened = self.groups.clone();
        let Some(groups) = opened
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|groups| groups.clone())
        else {
            return;
        };
        let note = async {
            loop {
                self.note_leaders();
                sleep(NOTE_INTERVAL).await;
            }
        };
        let probe = async {
            let mut retries = RetryLog::default();
            loop {
                self.probe(&node, &groups, &*dial, &mut retries).await;
                sleep(PROBE_INTERVAL).await;
            }
        };
        futures::future::join(note, probe).await;
    }

    /// Probes the awaited nodes, and the members that do not answer, because a node of another
    /// cluster may have the address of such a member.
    async fn probe(
        &self,
        node: &LocalNode,
        groups: &RaftGroups,
        dial: &dyn PeerDialer,
        retries: &mut RetryLog,
    ) {
        let awaited = groups.with_catalogue(|catalogue| catalogue.superseded.awaited.clone());
        let members = groups.system().status().nodes.into_iter();
        let silent =
            members.filter(|(id, _)| *id != groups.shared().node() && !node.reachable(NodeId(*id)));
        let addresses: Vec<String> = silent
            .map(|(_, member)| member.address)
            .chain(awaited.keys().cloned())
            .collect();
        let replies = join_all(
            addresses
                .iter()
                .map(|address| self.probe_one(dial, address)),
        )
        .await;
        for (address, reply) in addresses.iter().zip(replies) {
            let Some(reply) = reply else { continue };
            self.on_supersession(reply.supersession.as_ref()).await;
            // A node of this cluster is still awaited if an earlier leader admitted it, but did not
            // record that.
            let is_free = reply.cluster_id.is_empty() || self.belongs_to(&reply.cluster_id);
            if is_free && awaited.get(address) == Some(&reply.name) {
                match add_spare(node, groups, address, &reply.name).await {
                    Ok(()) => {
                        retries.succeeded();
                        tracing::info!(
                            name = reply.name,
                            address,
                            "node of a superseded cluster added as a spare"
                        )
                    }
                    Err(why) => {
                        retries.failed(format_args!("spare at {address} not added yet: {why}"))
                    }
                }
            }
        }
    }

    async fn probe_one(&self, dial: &dyn PeerDialer, address: &str) -> Option<ProbeReply> {
        let request = ProbeRequest {
            supersession: self.supersession(),
            ..ProbeRequest::default()
        };
        let mut peer = PeerClient::new(dial.channel(address));
        Some(
            timeout(PROBE_INTERVAL, peer.probe(request))
                .await
                .ok()?
                .ok()?
                .into_inner(),
        )
    }
}

async fn add_spare(
    node: &LocalNode,
    groups: &RaftGroups,
    address: &str,
    name: &str,
) -> anyhow::Result<()> {
    anyhow::ensure!(
        matches!(groups.system().leadership(), Leadership::Leading { .. }),
        "this node does not lead"
    );
    let catalogue = groups.with_catalogue(Catalogue::clone);
    anyhow::ensure!(catalogue.change.is_none(), "another change is under way");
    anyhow::ensure!(
        catalogue.members.values().all(|it| it.member.name != name),
        "a member has its name"
    );
    let (id, member) = node.admit_joining(address, groups).await?;
    let add = ControlCommand::ChangeMembers(MemberChange::AddLearner { node: id, member });
    // A leader that loses its quorum may never learn the outcome, and must go on probing.
    timeout(PROBE_INTERVAL, groups.system().command(&add)).await??;
    Ok(())
}

/// The membership in force in this group, committed or not. `None` on a node that has received none
/// yet.
fn members(system: &RaftGroup) -> Option<wire::Members> {
    let status = system.status();
    let log = system.replica().log();
    let at = status.members_at?;
    // For a trimmed membership, the term of the trim point keeps the order, because a newer one
    // lies above that point.
    let term = log.log_id_at(at).or(log.purged()).map_or(0, |id| id.term);
    let nodes = status.nodes.into_iter();
    let nodes = nodes
        .map(|(node_id, it)| wire::NamedNode {
            node_id,
            name: it.name,
            address: it.address,
            kind: it.kind.into(),
        })
        .collect();
    let voters = status.configs.iter().map(wire::Voters::from).collect();
    Some(wire::Members {
        nodes,
        voters,
        term,
        end: at + 1,
    })
}

/// The addresses of the nodes that admitted this one, unless its `membership` lists it already.
///
/// A node that has just joined may have only the beginning of the catalogue, whose members were
/// replaced long ago. Its survey would find none of the present nodes, and it would never retire.
fn contacts_of_newcomer(file: &NodeFile, membership: Option<&wire::Members>) -> Vec<String> {
    let mut listed = membership.into_iter().flat_map(|it| &it.nodes);
    if listed.any(|node| node.node_id == file.node_id.0) {
        return Vec::new();
    }
    let contacts = file.cluster.iter().flat_map(|cluster| &cluster.members);
    contacts.map(|node| node.address.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::{ClusterId, JoinedCluster, NodeFileMember, NodeOrigin};

    #[test]
    fn a_newcomer_that_knows_only_the_founders_asks_the_nodes_that_admitted_it() {
        let admitter = NodeFileMember {
            node_id: NodeId(2),
            name: "n2".into(),
            address: "n2:7400".into(),
            voter: true,
            kind: NodeKind::Standalone,
        };
        let mut file = NodeFile::new(NodeId(4));
        file.cluster = Some(JoinedCluster {
            id: ClusterId(5),
            origin: NodeOrigin::Joined,
            list_hash: 0,
            members: vec![admitter],
        });
        let contacts_with = |node_ids: &[u64]| {
            let named = |node_id: &u64| wire::NamedNode {
                node_id: *node_id,
                ..wire::NamedNode::default()
            };
            let membership = wire::Members {
                nodes: node_ids.iter().map(named).collect(),
                ..wire::Members::default()
            };
            contacts_of_newcomer(&file, Some(&membership))
        };
        assert_eq!(contacts_with(&[1]), ["n2:7400"]);
        // By now, another cluster may have that address.
        assert!(contacts_with(&[3, 4]).is_empty());
    }
}
