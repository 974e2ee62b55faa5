//! Helper methods on a node's status report, shared by several programs.

use crate::JournalId;
use crate::journal::{GroupStatus, StatusReply};

impl GroupStatus {
    pub fn id(&self) -> JournalId {
        JournalId(self.journal.as_ref().map_or(0, |journal| journal.id))
    }

    pub fn leads(&self) -> bool {
        self.role == "leader"
    }
}

impl StatusReply {
    pub fn group(&self, id: JournalId) -> Option<&GroupStatus> {
        self.groups.iter().find(|group| group.id() == id)
    }

    /// Whether the node still receives updates on membership changes. True for a member, and for a
    /// removed node that still leads the catalogue.
    pub fn follows_changes(&self) -> bool {
        self.members
            .iter()
            .any(|member| member.node_id == self.node_id)
            || self
                .group(JournalId::SYSTEM)
                .is_some_and(GroupStatus::leads)
    }
}
