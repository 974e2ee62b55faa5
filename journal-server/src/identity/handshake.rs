//! The handshake metadata of every call between nodes: the cluster, the calling node, the called
//! node, and the feature level that the caller knows.
//!
//! The metadata is checked before anything reaches Raft. Raft must never process a vote or an entry
//! that comes from another cluster, or that was meant for a node whose disk has since been wiped.
//! The metadata authenticates nothing; the certificate does that.
//!
//! Clients send the cluster id, as soon as they know it. They name the called node only when they
//! check a connection.

use journal_client::{Refusal, RefusalReason};
use proto::NodeId;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

use super::{ClusterId, NodeIdentity};

const CLUSTER: &str = proto::CLUSTER_METADATA;
const FROM: &str = "journal-from";
const TO: &str = proto::NODE_METADATA;
const LEVEL: &str = "journal-level";

/// A calling node must know at least this feature level. An older node is refused, because messages
/// between nodes may change their meaning from one release to the next. A newer node is always
/// accepted, because it uses only features of the level that is in force in the cluster.
const LEVEL_MIN: u32 = 1;

/// The metadata of a call from one node to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerHandshake {
    pub cluster: ClusterId,
    pub from: NodeId,
    pub to: NodeId,
    pub level: u32,
}

impl PeerHandshake {
    /// Writes the metadata of a request.
    pub fn write(&self, metadata: &mut MetadataMap) {
        metadata.insert(CLUSTER, hex(self.cluster));
        metadata.insert(TO, hex(self.to));
        metadata.insert(LEVEL, self.level.into());
        write_from(self.from, metadata);
    }

    /// Checks the metadata of a request to `identity`'s node, and returns the calling node.
    pub fn check(metadata: &MetadataMap, identity: &NodeIdentity) -> Result<NodeId, Refusal> {
        let cluster: ClusterId = read(metadata, CLUSTER)?;
        let from: NodeId = read(metadata, FROM)?;
        let to: NodeId = read(metadata, TO)?;
        let here = identity.node_id();
        let level: u32 = read(metadata, LEVEL)?;
        if level < LEVEL_MIN {
            let message = format!(
                "{from} knows feature level {level}; node {here} needs {LEVEL_MIN}: upgrade {from}"
            );
            return Err(Refusal::new(RefusalReason::Invalid, message));
        }
        match identity.cluster_id() {
            None => Err(refuse(format!(
                "node {here} belongs to no cluster yet; {from} of cluster {cluster} called it"
            ))),
            Some(ours) if ours != cluster => Err(refuse(format!(
                "node {here} belongs to cluster {ours}; {from} of cluster {cluster} called it"
            ))),
            Some(_) if to != here => Err(refuse(format!(
                "this is node {here}, not {to}: either the address has passed to another machine, or {to} \
                 has lost its data directory"
            ))),
            Some(_) if from == here => Err(refuse(format!(
                "node {here} called itself: two nodes share one address"
            ))),
            Some(_) => Ok(from),
        }
    }
}

/// Checks that a client's request is meant for this node and its cluster. A request that names
/// neither is accepted, because a new client does not know them yet.
pub fn check_client(metadata: &MetadataMap, identity: &NodeIdentity) -> Result<(), Refusal> {
    let here = identity.node_id();
    if metadata.contains_key(TO) && read(metadata, TO).ok() != Some(here) {
        return Err(refuse(format!(
            "this is node {here}; the call is meant for another"
        )));
    }
    let theirs = metadata.get(CLUSTER).map(|value| {
        value
            .to_str()
            .ok()
            .and_then(|text| text.parse::<ClusterId>().ok())
    });
    match (theirs, identity.cluster_id()) {
        (Some(theirs), Some(ours)) if theirs != Some(ours) => Err(refuse(format!(
            "node {here} belongs to cluster {ours}; the call is meant for another"
        ))),
        _ => Ok(()),
    }
}

/// Writes only the caller's node id, because that is the only part of the handshake that a node has
/// before it belongs to a cluster.
pub fn write_from(from: NodeId, metadata: &mut MetadataMap) {
    metadata.insert(FROM, hex(from));
}

pub fn read_from(metadata: &MetadataMap) -> Result<NodeId, Refusal> {
    read(metadata, FROM)
}

fn hex(value: impl std::fmt::Display) -> MetadataValue<Ascii> {
    value.to_string().parse().expect("hex digits are ASCII")
}

fn read<T: std::str::FromStr>(metadata: &MetadataMap, key: &'static str) -> Result<T, Refusal> {
    let text = metadata.get(key).and_then(|value| value.to_str().ok());
    text.and_then(|text| text.parse().ok()).ok_or_else(|| {
        refuse(format!(
            "`{key}` is missing or wrong: only journal-server nodes call this service"
        ))
    })
}

fn refuse(message: String) -> Refusal {
    Refusal::new(RefusalReason::WrongCluster, message)
}
