//! Quarantine: nodes that hold less than they once acknowledged take no part in elections.
//!
//! **Why.** An entry is committed once a majority holds it, and a later leader needs the votes of a
//! majority. The two majorities share at least one node, and that node refuses its vote to any
//! candidate that lacks the entry. A node that lost the entry would vote for such a candidate. That
//! node may also have lost the record of its own vote, and could then vote twice in the same term.
//! Therefore votes are neither requested nor granted between a quarantined node and any other node,
//! in either direction. A vote is blocked as soon as either the candidate or the voter knows of the
//! quarantine. Nodes learn of a quarantine from the catalogue. In addition, the node that detected
//! the loss notifies the quarantined node within a second.
//!
//! **Detection is limited.** A leader detects only the loss of entries that were acknowledged to it
//! in its current term (`acknowledged.rs`).
//!
//! **Quarantine blocks only useless elections.** Leaders stop replicating to a quarantined node. So
//! a candidate that could win only with the quarantined node's vote would have no majority to
//! replicate to, and could commit nothing. If the remaining nodes are too few for a majority,
//! committed entries may be lost permanently, and an operator has to decide.
//!
//! **No healthy node stays quarantined.** A quarantined node retires and joins again under a new id
//! (`node/forks.rs`). The quarantine does not apply to that id. But a quarantined node may also be
//! removed, and added again with its old directory and id. The old quarantine then no longer counts
//! in any of the three places that knew of it:
//!
//! - The catalogue's list of quarantined nodes. One entry takes the removed node off the list, and
//!   only later entries make it a voter again. Any node that holds those later entries knows that
//!   the first entry is committed, and applies it at every start.
//! - The memory of the node that detected the loss. That node forgets the loss once the quarantined
//!   node has left the cluster.
//! - A peer's health report, which tells the node that it is quarantined. The node believes the
//!   report only if the peer has applied at least as much of the catalogue as the node itself. So
//!   the node ignores a peer that has not yet applied the removal.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use proto::Trouble;
use tokio::sync::watch;

use crate::state::{Catalogue, GroupState};

/// The quarantined nodes that this node knows of, for all its groups.
#[derive(Debug, Default)]
pub struct QuarantinedNodes {
    own: u64,
    /// Another node reported that this node is quarantined. Never reset while the process lives,
    /// because the other node may be the only one that knows, and may fail.
    reported: AtomicBool,
    /// This node's copy of the catalogue.
    catalogue: Mutex<Option<watch::Receiver<Arc<GroupState>>>>,
}

impl QuarantinedNodes {
    pub(super) fn new(own: u64) -> QuarantinedNodes {
        QuarantinedNodes {
            own,
            ..QuarantinedNodes::default()
        }
    }

    /// Looks quarantined nodes up in this copy of the catalogue from now on.
    pub(super) fn follow(&self, catalogue: watch::Receiver<Arc<GroupState>>) {
        *self.catalogue.lock() = Some(catalogue);
    }

    /// Records another node's report that this node is quarantined.
    pub fn on_report(&self) {
        if !self.reported.swap(true, Ordering::Relaxed) {
            tracing::error!(
                trouble = %Trouble::NODE_QUARANTINED,
                "a peer reports that this node lost what it had acknowledged: it needs a new id"
            );
        }
    }

    pub fn contains(&self, node: u64) -> bool {
        let is_listed = self.is_in_catalogue(|catalogue| catalogue.quarantined.contains(&node));
        is_listed || (node == self.own && self.reported.load(Ordering::Relaxed))
    }

    /// Whether the node was removed from every group, and not added again.
    pub fn has_left(&self, node: u64) -> bool {
        self.is_in_catalogue(|catalogue| catalogue.removed.contains(&node))
    }

    fn is_in_catalogue(&self, has: impl Fn(&Catalogue) -> bool) -> bool {
        let state = self
            .catalogue
            .lock()
            .as_ref()
            .map(|catalogue| catalogue.borrow().clone());
        matches!(state.as_deref(), Some(GroupState::Catalogue(catalogue)) if has(catalogue))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_quarantined_while_the_catalogue_lists_it() {
        let quarantined = QuarantinedNodes::new(1);
        assert!(
            !quarantined.contains(1) && !quarantined.contains(2),
            "no loss was reported"
        );
        let catalogue = |nodes: &[u64]| {
            let quarantined = nodes.iter().copied().collect();
            Arc::new(GroupState::Catalogue(Catalogue {
                quarantined,
                ..Catalogue::default()
            }))
        };
        let (publish, copy) = watch::channel(catalogue(&[2]));
        quarantined.follow(copy);
        assert!(quarantined.contains(2) && !quarantined.contains(1));
        quarantined.on_report();
        publish.send_replace(catalogue(&[]));
        assert!(
            quarantined.contains(1) && !quarantined.contains(2),
            "node 2 is no longer listed, and a peer reported node 1"
        );
    }
}
