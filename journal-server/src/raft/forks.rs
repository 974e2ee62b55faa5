//! Split-brain protection: refuses Raft messages from a node whose log has forked from this node's,
//! as after a start from an old disk image (ADR 40).
//!
//! Votes, snapshots, the first message of a replication stream and the first heartbeat carry the
//! sender's branch. The receiver compares it with its own before openraft sees the message, and
//! refuses the message if they contradict each other. So Raft never overwrites either branch, and
//! neither node can depose the other's leader or count its acknowledgements. `node/forks.rs`
//! decides which of the two nodes must stop.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use proto::peer::Branch;
use proto::{JournalId, NodeId, Trouble};

use super::terms::contradiction;
use super::{RaftReplica, RaftRole};

/// Where the branch of another node contradicts the branch of this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the branches of group {group} differ from position {position} on")]
pub struct PeerBranchContradiction {
    pub group: u64,
    pub position: u64,
    /// The other node leads this group with a majority.
    pub has_majority: bool,
}

/// The branches of this node's groups, and the nodes that contradict them.
#[derive(Default)]
pub struct ForkDetector {
    replicas: Mutex<BTreeMap<u64, Weak<RaftReplica>>>,
    met: Mutex<BTreeMap<u64, PeerBranchContradiction>>,
}

impl ForkDetector {
    pub fn add(&self, replica: &Arc<RaftReplica>) {
        let mut replicas = self.replicas.lock();
        replicas.retain(|_, replica| replica.strong_count() > 0);
        replicas.insert(replica.group, Arc::downgrade(replica));
    }

    fn replica(&self, group: u64) -> Option<Arc<RaftReplica>> {
        self.replicas.lock().get(&group)?.upgrade()
    }

    /// The branches of all groups.
    pub fn all(&self) -> Vec<Branch> {
        let replicas: Vec<_> = self
            .replicas
            .lock()
            .values()
            .filter_map(Weak::upgrade)
            .collect();
        replicas.iter().map(|replica| replica.branch()).collect()
    }

    /// The branches for a vote or a heartbeat.
    pub(super) fn of(&self, group: u64) -> Vec<Branch> {
        self.replica(group)
            .map(|replica| replica.branch())
            .into_iter()
            .collect()
    }

    /// The branches for entries or a snapshot. The catalogue sends those of all groups, because a
    /// forked node that followed the catalogue would delete the checkpoints that its own branch
    /// needs.
    pub(super) fn for_entries(&self, group: u64) -> Vec<Branch> {
        if group == JournalId::SYSTEM.0 {
            self.all()
        } else {
            self.of(group)
        }
    }

    /// Refuses a message from `node` if it carries a contradicting branch.
    pub(super) fn check(
        &self,
        node: u64,
        branches: &[Branch],
    ) -> Result<(), PeerBranchContradiction> {
        match self.find(node, branches).first() {
            Some(found) => Err(*found),
            None => Ok(()),
        }
    }

    /// Compares with all branches of `node`, and forgets an earlier contradiction that has ended.
    pub fn compare(&self, node: u64, branches: &[Branch]) -> Vec<PeerBranchContradiction> {
        let found = self.find(node, branches);
        if found.is_empty() {
            self.met.lock().remove(&node);
        }
        found
    }

    fn find(&self, node: u64, branches: &[Branch]) -> Vec<PeerBranchContradiction> {
        let contradicts = |theirs: &Branch| {
            let replica = self.replica(theirs.group_id)?;
            let position = contradiction(&replica.branch(), replica.own_term(), theirs)?;
            let found = PeerBranchContradiction {
                group: theirs.group_id,
                position,
                has_majority: theirs.has_majority,
            };
            if self.met.lock().insert(node, found).is_none() {
                tracing::error!(
                    trouble = %Trouble::FORKED,
                    journal = replica.log.name(),
                    node = %NodeId(node),
                    position,
                    "another node has a different branch: wipe neither node"
                );
            }
            Some(found)
        };
        branches.iter().filter_map(contradicts).collect()
    }

    /// The nodes whose branch contradicted this node's at the last comparison.
    pub fn met(&self) -> BTreeMap<u64, PeerBranchContradiction> {
        self.met.lock().clone()
    }

    /// Refuses a question from `node` if its branch has contradicted this node's. The term of this
    /// node says nothing about a leader of another branch.
    pub fn check_met(&self, node: u64) -> Result<(), PeerBranchContradiction> {
        match self.met.lock().get(&node) {
            Some(found) => Err(*found),
            None => Ok(()),
        }
    }

    pub fn forget(&self, has_left: impl Fn(u64) -> bool) {
        self.met.lock().retain(|node, _| !has_left(*node));
    }
}

impl RaftReplica {
    fn branch(&self) -> Branch {
        // Read the tail before the terms, so that the terms cover it.
        let progress = self.progress.get();
        let status = self.status();
        let has_majority = status.role == RaftRole::Leader
            && progress.tail_term == status.term
            && status
                .quorum_age_ms
                .is_some_and(|age| u128::from(age) <= self.election_timeout.as_millis());
        Branch {
            group_id: self.group,
            terms: self.progress.terms.up_to(u64::MAX),
            tail: progress.tail,
            has_majority,
        }
    }
}
