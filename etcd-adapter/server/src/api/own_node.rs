//! What the services and pages show of a member's own node, and what they show without one.

use etcd_state::mvcc::MvccState;

use super::SharedApiState;
use crate::nodes::{JournalNodeManager, MissingVote, ShownLeader};

impl SharedApiState {
    /// The journal's nodes, if this adapter's member has one of them.
    pub(crate) fn nodes_of_member(&self) -> Option<&JournalNodeManager> {
        self.nodes.as_deref().filter(|nodes| nodes.has_own_node())
    }

    pub(crate) fn has_node(&self) -> bool {
        self.nodes_of_member().is_some()
    }

    /// See [`JournalNodeManager::missing_vote`].
    pub(crate) fn missing_vote(&self) -> Option<MissingVote> {
        self.nodes.as_ref()?.missing_vote(&self.replica)
    }

    /// See [`JournalNodeManager::wait_for_own_vote`].
    pub(crate) async fn wait_for_own_vote(&self) {
        if let Some(nodes) = &self.nodes {
            nodes.wait_for_own_vote(&self.replica).await;
        }
    }

    /// The clients of an adapter without a node see the adapters' leader.
    pub(crate) fn shown_leader(&self, state: &MvccState) -> ShownLeader {
        match self.nodes_of_member() {
            Some(nodes) => nodes.shown_leader(state),
            None => ShownLeader {
                member: state.leader(),
                term: None,
            },
        }
    }
}
