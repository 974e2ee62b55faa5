//! Sends and receives the messages that form a cluster; [`crate::identity::forming`] decides which
//! ones to send. One initial member asks the others for their identity (a probe), and then sends
//! each an offer: the new cluster's id and members. This module also answers the probes and offers
//! of other nodes.

use std::sync::Arc;
use std::time::Duration;

use proto::peer::{self as wire, peer_client::PeerClient};
use proto::tool::JOURNAL_TOOL;
use proto::{NodeId, NodeKind, Trouble};
use tonic::metadata::MetadataMap;

use crate::config::{InitialCluster, StartMode};
use crate::identity::forming::{self as plan, FormingStep, IdentityProbeAnswer, MembershipOffer};
use crate::identity::{
    ClusterId, JoinedCluster, NodeFileMember, NodeIdentity, NodeOrigin, handshake,
};
use crate::process::env::Rng;
use crate::process::health::HealthCheckHandle;
use crate::raft::PeerDialer;
use crate::refusal::{Refusal, RefusalReason};
use crate::state::kind_in;

const ASK_AGAIN: Duration = Duration::from_millis(200);

/// One node's part in forming a cluster and in letting others join.
#[derive(Clone)]
pub struct ClusterFormer(Arc<Inner>);

struct Inner {
    identity: NodeIdentity,
    name: String,
    kind: NodeKind,
    address: String,
    list: Option<InitialCluster>,
    dial: Arc<dyn PeerDialer>,
    rng: Rng,
}

impl ClusterFormer {
    pub fn new(
        identity: NodeIdentity,
        name: &str,
        kind: NodeKind,
        address: &str,
        start: &StartMode,
        dial: Arc<dyn PeerDialer>,
        rng: Rng,
    ) -> Self {
        let list = match start {
            StartMode::Form(list) => Some(list.clone()),
            StartMode::Join | StartMode::Resume => None,
        };
        let name = name.to_owned();
        let address = address.to_owned();
        ClusterFormer(Arc::new(Inner {
            identity,
            name,
            kind,
            address,
            list,
            dial,
            rng,
        }))
    }

    fn list_hash(&self) -> u64 {
        self.0.list.as_ref().map_or(0, plan::list_hash)
    }

    // ---- answering -------------------------------------------------------------------------

    pub fn probe(&self) -> wire::ProbeReply {
        let cluster = self.0.identity.cluster_id();
        wire::ProbeReply {
            node_id: self.0.identity.node_id().0,
            name: self.0.name.clone(),
            kind: self.0.kind.into(),
            address: self.0.address.clone(),
            cluster_id: cluster.map(|id| id.to_string()).unwrap_or_default(),
            list_hash: self.list_hash(),
            ..wire::ProbeReply::default()
        }
    }

    /// Accepts the offer, or returns why not. An accepted offer is durable before it is answered.
    pub async fn offer(
        &self,
        metadata: &MetadataMap,
        request: wire::OfferRequest,
    ) -> Result<wire::OfferReply, Refusal> {
        let from = handshake::read_from(metadata)?;
        let cluster = request.cluster_id.parse::<ClusterId>();
        let cluster = cluster.map_err(|_| {
            Refusal::new(
                RefusalReason::Invalid,
                "the offer's cluster id cannot be read",
            )
        })?;
        let member = |m: wire::Member| {
            kind_in(m.kind).map(|kind| NodeFileMember {
                node_id: NodeId(m.node_id),
                kind,
                name: m.name,
                address: m.address,
                voter: true,
            })
        };
        let members: Result<_, _> = request.members.into_iter().map(member).collect();
        let members = members.map_err(|error| {
            Refusal::new(
                RefusalReason::Invalid,
                format!("the offer is refused, because {error}"),
            )
        })?;
        let offer = MembershipOffer {
            from,
            cluster,
            list_hash: request.list_hash,
            members,
            join: request.join,
        };
        let own = self.0.identity.level();
        if request.level > own {
            let why = format!(
                "it knows feature level {own}, and the cluster is at {}: upgrade it first",
                request.level
            );
            return Ok(wire::OfferReply {
                node_id: self.0.identity.node_id().0,
                accepted: false,
                why,
            });
        }
        let name = &self.0.name;
        let list = self.0.list.as_ref();
        let result = self
            .0
            .identity
            .change(|file| plan::accept_offer(file, name, list, &offer))
            .await;
        let node_id = self.0.identity.node_id().0;
        Ok(match result {
            Ok(Ok(())) => wire::OfferReply {
                node_id,
                accepted: true,
                why: String::new(),
            },
            Ok(Err(why)) => wire::OfferReply {
                node_id,
                accepted: false,
                why,
            },
            Err(error) => wire::OfferReply {
                node_id,
                accepted: false,
                why: format!("the node file cannot be written: {error}"),
            },
        })
    }

    // ---- asking ----------------------------------------------------------------------------

    /// Admits the joining node at `address` to this cluster, whose feature level is `level`.
    /// Returns what the node has answered to the probe.
    pub async fn admit(
        &self,
        address: &str,
        members: Vec<NodeFileMember>,
        level: u32,
    ) -> Result<IdentityProbeAnswer, Refusal> {
        let not_ready =
            |why: String| Refusal::new(RefusalReason::NotReady, format!("{address}: {why}"));
        let probed = self.ask(address).await.map_err(not_ready)?;
        let ours = self.0.identity.cluster_id();
        if probed.cluster.is_some() && probed.cluster != ours {
            let message = format!(
                "{address} belongs to another cluster; a joining node needs an empty data directory"
            );
            return Err(Refusal::new(RefusalReason::Invalid, message));
        }
        let cluster = ours
            .ok_or_else(|| not_ready("the node that was asked to add it has no cluster".into()))?;
        let request = wire::OfferRequest {
            join: true,
            level,
            ..self.offer_out(cluster, &members)
        };
        let reply = self.send_offer(address, request).await.map_err(not_ready)?;
        if reply.accepted {
            Ok(probed)
        } else {
            Err(Refusal::new(
                RefusalReason::Invalid,
                format!("{address}: {}", reply.why),
            ))
        }
    }

    /// Forms the cluster that `--initial-cluster` lists, or waits until a cluster admits this node.
    /// Returns once there is no message left to send.
    pub async fn run(self, check: HealthCheckHandle) {
        let Some(list) = self.0.list.clone() else {
            if self.0.identity.cluster().is_none() {
                check.not_ready(
                    Trouble::NO_CLUSTER,
                    format!("waiting to be added to a cluster: `{JOURNAL_TOOL} members add` at any of its nodes"),
                );
            }
            self.0.identity.in_cluster().await;
            return;
        };
        let mut forming = plan::FormingState::new(&self.0.name, self.0.kind, &list);
        let mut last_reason = String::new();
        loop {
            match forming.next(&self.0.identity.file()) {
                FormingStep::Wait(why) => {
                    check.not_ready(Trouble::NO_CLUSTER, format!("forming the cluster: {why}"));
                    if why != last_reason {
                        tracing::info!("forming the cluster: {why}");
                        last_reason = why;
                    }
                    let others: Vec<_> = forming
                        .others()
                        .map(|(n, a)| (n.clone(), a.clone()))
                        .collect();
                    for (name, address) in others {
                        forming.on_answer(&name, self.ask(&address).await);
                    }
                    tokio::time::sleep(ASK_AGAIN).await;
                }
                FormingStep::Record(members) => {
                    let id = ClusterId(self.0.rng.next_u128() | 1);
                    let cluster = JoinedCluster {
                        id,
                        origin: NodeOrigin::Forming,
                        list_hash: self.list_hash(),
                        members,
                    };
                    let record = self.0.identity.change(|file| {
                        file.cluster.get_or_insert(cluster);
                    });
                    let record = record.await;
                    if let Err(error) = record {
                        check.not_ready(
                            Trouble::NO_CLUSTER,
                            format!("the node file cannot be written: {error}"),
                        );
                        tokio::time::sleep(ASK_AGAIN).await;
                    }
                }
                FormingStep::Offer(members) => {
                    let Some(cluster) = self.0.identity.cluster() else {
                        continue;
                    };
                    // Report this node as healthy without waiting until every member has accepted
                    // the offer, because the cluster exists now and needs only a majority of its
                    // members.
                    check.ok();
                    for member in members {
                        let request = self.offer_out(cluster.id, &cluster.members);
                        match self.send_offer(&member.address, request).await {
                            Ok(reply) if reply.accepted => forming.settled(member.node_id),
                            // A different node answers at this address now. That node is outside
                            // this cluster and will never accept the offer, so stop offering.
                            Ok(reply) if reply.node_id != member.node_id.0 => {
                                forming.settled(member.node_id)
                            }
                            Ok(reply) => {
                                tracing::warn!(member = %member.name, "a member refuses the cluster: {}", reply.why)
                            }
                            Err(why) => tracing::debug!(
                                "{} cannot be offered the cluster yet: {why}",
                                member.name
                            ),
                        }
                    }
                    tokio::time::sleep(ASK_AGAIN).await;
                }
                FormingStep::Settle => {
                    let settle = |file: &mut crate::identity::NodeFile| {
                        if let Some(cluster) = file
                            .cluster
                            .as_mut()
                            .filter(|c| c.origin == NodeOrigin::Forming)
                        {
                            cluster.origin = NodeOrigin::Formed;
                        }
                    };
                    match self.0.identity.change(settle).await {
                        Ok(()) => return,
                        Err(error) => tracing::error!("the node file cannot be written: {error}"),
                    }
                    tokio::time::sleep(ASK_AGAIN).await;
                }
            }
        }
    }

    fn offer_out(&self, cluster: ClusterId, members: &[NodeFileMember]) -> wire::OfferRequest {
        let member = |m: &NodeFileMember| wire::Member {
            node_id: m.node_id.0,
            name: m.name.clone(),
            address: m.address.clone(),
            kind: m.kind.into(),
        };
        wire::OfferRequest {
            list_hash: self.list_hash(),
            cluster_id: cluster.to_string(),
            members: members.iter().map(member).collect(),
            ..wire::OfferRequest::default()
        }
    }

    pub(super) async fn ask(&self, address: &str) -> Result<IdentityProbeAnswer, String> {
        let request = self.stamped(wire::ProbeRequest {
            list_hash: self.list_hash(),
            supersession: None,
        });
        let mut client = PeerClient::new(self.0.dial.channel(address));
        // An operator's call may wait for this one, and must still learn why it has failed.
        let limit = journal_client::LONG_DEADLINE / 2;
        let reply = tokio::time::timeout(limit, client.probe(request)).await;
        let reply = reply
            .map_err(|_| "no answer in time".to_owned())?
            .map_err(text)?
            .into_inner();
        let cluster = match reply.cluster_id.as_str() {
            "" => None,
            id => Some(
                id.parse::<ClusterId>()
                    .map_err(|_| "its cluster id cannot be read".to_owned())?,
            ),
        };
        Ok(IdentityProbeAnswer {
            node_id: NodeId(reply.node_id),
            kind: kind_in(reply.kind).map_err(|error| error.to_string())?,
            name: reply.name,
            cluster,
            list_hash: reply.list_hash,
        })
    }

    async fn send_offer(
        &self,
        address: &str,
        request: wire::OfferRequest,
    ) -> Result<wire::OfferReply, String> {
        let mut client = PeerClient::new(self.0.dial.channel(address));
        let reply = tokio::time::timeout(
            journal_client::LONG_DEADLINE,
            client.offer(self.stamped(request)),
        )
        .await;
        Ok(reply
            .map_err(|_| "no answer in time".to_owned())?
            .map_err(text)?
            .into_inner())
    }

    fn stamped<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        handshake::write_from(self.0.identity.node_id(), request.metadata_mut());
        request
    }
}

fn text(status: tonic::Status) -> String {
    format!("{}: {}", status.code(), status.message())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use journal_log::disk::fault::FaultDisk;
    use local_cluster::eventually;

    use super::*;
    use crate::process::env::{BlockingMode, NodeEnv};
    use crate::process::health::HealthRegistry;
    use crate::raft::fake_peer::PlaintextDialer;

    /// The node that offers the cluster must not wait for all members, because one of them may
    /// never accept the offer, for example if its disk is lost.
    #[tokio::test]
    async fn the_first_node_is_ready_before_all_took_its_offer() {
        const NOWHERE: &str = "127.0.0.1:1";
        let env = NodeEnv {
            blocking_mode: BlockingMode::Tasks,
            ..NodeEnv::production(FaultDisk::new(1).mount())
        };
        let identity = NodeIdentity::open(env.clone(), Path::new("/node")).unwrap();
        let nodes = [(identity.node_id(), "a"), (NodeId(2), "b")];
        let member = |(node_id, name): (NodeId, &str)| NodeFileMember {
            node_id,
            name: name.into(),
            address: NOWHERE.into(),
            voter: true,
            kind: NodeKind::Standalone,
        };
        let members = nodes.map(member).to_vec();
        let cluster = JoinedCluster {
            id: ClusterId(1),
            origin: NodeOrigin::Forming,
            list_hash: 0,
            members,
        };
        identity
            .change(|file| file.cluster = Some(cluster))
            .await
            .unwrap();
        let members = nodes
            .map(|(_, name)| (name.to_owned(), NOWHERE.to_owned()))
            .into();
        let start = StartMode::Form(InitialCluster {
            members,
            token: String::new(),
        });
        let forming = ClusterFormer::new(
            identity,
            "a",
            NodeKind::Standalone,
            NOWHERE,
            &start,
            Arc::new(PlaintextDialer),
            env.rng,
        );

        let health = HealthRegistry::default();
        let check = health.check("cluster");
        check.not_ready(
            Trouble::NO_CLUSTER,
            "forming the cluster: b has not answered yet",
        );
        tokio::select! {
            () = forming.run(check) => panic!("`run` must not return, because no node accepted the offer"),
            ready = eventually("the node is ready without b", async || health.ready()) => ready.unwrap(),
        }
    }
}
