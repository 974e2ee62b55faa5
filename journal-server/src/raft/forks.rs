//! Keeps nodes with contradicting histories apart (ADR 40).
//!
//! Votes, snapshots, the first message of a replication stream and the first heartbeat carry the
//! sender's history. The receiver compares it with its own before openraft sees the message, and
//! refuses the message if they contradict each other. So Raft never overwrites either history, and
//! neither node can depose the other's leader or count its acknowledgements. `node/forks.rs`
//! decides which of the two nodes must stop.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use proto::peer::History;
use proto::{JournalId, NodeId, Trouble};

use super::terms::contradiction;
use super::{Replica, Role};

/// Where the history of another node contradicts the history of this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the histories of group {group} differ from position {position} on")]
pub struct Contradiction {
    pub group: u64,
    pub position: u64,
    /// The other node leads this group with a majority.
    pub has_majority: bool,
}

/// The histories of this node's groups, and the nodes that contradict them.
#[derive(Default)]
pub struct Forks {
    replicas: Mutex<BTreeMap<u64, Weak<Replica>>>,
    met: Mutex<BTreeMap<u64, Contradiction>>,
}

impl Forks {
    pub fn add(&self, replica: &Arc<Replica>) {
        let mut replicas = self.replicas.lock();
        replicas.retain(|_, replica| replica.strong_count() > 0);
        replicas.insert(replica.group, Arc::downgrade(replica));
    }

    fn replica(&self, group: u64) -> Option<Arc<Replica>> {
        self.replicas.lock().get(&group)?.upgrade()
    }

    /// The histories of all groups.
    pub fn all(&self) -> Vec<History> {
        let replicas: Vec<_> = self
            .replicas
            .lock()
            .values()
            .filter_map(Weak::upgrade)
            .collect();
        replicas.iter().map(|replica| replica.history()).collect()
    }

    /// The histories for a vote or a heartbeat.
    pub(super) fn of(&self, group: u64) -> Vec<History> {
        self.replica(group)
            .map(|replica| replica.history())
            .into_iter()
            .collect()
    }

    /// The histories for entries or a snapshot. The catalogue sends those of all groups, because a
    /// forked node that followed the catalogue would delete the checkpoints that its own history
    /// needs.
    pub(super) fn for_entries(&self, group: u64) -> Vec<History> {
        if group == JournalId::SYSTEM.0 {
            self.all()
        } else {
            self.of(group)
        }
    }

    /// Refuses a message from `node` if it carries a contradicting history.
    pub(super) fn check(&self, node: u64, histories: &[History]) -> Result<(), Contradiction> {
        match self.find(node, histories).first() {
            Some(found) => Err(*found),
            None => Ok(()),
        }
    }

    /// Compares with all histories of `node`, and forgets an earlier contradiction that has ended.
    pub fn compare(&self, node: u64, histories: &[History]) -> Vec<Contradiction> {
        let found = self.find(node, histories);
        if found.is_empty() {
            self.met.lock().remove(&node);
        }
        found
    }

    fn find(&self, node: u64, histories: &[History]) -> Vec<Contradiction> {
        let contradicts = |theirs: &History| {
            let replica = self.replica(theirs.group_id)?;
            let position = contradiction(&replica.history(), replica.own_term(), theirs)?;
            let found = Contradiction {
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
                    "another node has a different history: wipe neither node"
                );
            }
            Some(found)
        };
        histories.iter().filter_map(contradicts).collect()
    }

    /// The nodes whose history contradicted this node's at the last comparison.
    pub fn met(&self) -> BTreeMap<u64, Contradiction> {
        self.met.lock().clone()
    }

    /// Refuses a question from `node` if its history has contradicted this node's. The term of this
    /// node says nothing about a leader of another history.
    pub fn check_met(&self, node: u64) -> Result<(), Contradiction> {
        match self.met.lock().get(&node) {
            Some(found) => Err(*found),
            None => Ok(()),
        }
    }

    pub fn forget(&self, has_left: impl Fn(u64) -> bool) {
        self.met.lock().retain(|node, _| !has_left(*node));
    }
}

impl Replica {
    fn history(&self) -> History {
        // Read the tail before the terms, so that the terms cover it.
        let progress = self.progress.get();
        let status = self.status();
        let has_majority = status.role == Role::Leader
            && progress.tail_term == status.term
            && status
                .quorum_age_ms
                .is_some_and(|age| u128::from(age) <= self.election_timeout.as_millis());
        History {
            group_id: self.group,
            terms: self.progress.terms.up_to(u64::MAX),
            tail: progress.tail,
            has_majority,
        }
    }
}
