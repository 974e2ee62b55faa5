//! Helper methods on a node's status report, shared by several programs.

use std::collections::BTreeSet;

use crate::JournalId;
use crate::journal::{GroupStatus, MemberStatus, StatusReply, Voters};

/// A node's place in its cluster, as far as every group has committed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberRole {
    Voter,
    Learner,
    /// The node is being added or promoted.
    Joining,
    /// The node is being removed.
    Leaving,
}

impl MemberRole {
    pub fn as_str(self) -> &'static str {
        match self {
            MemberRole::Voter => "voter",
            MemberRole::Learner => "learner",
            MemberRole::Joining => "joining",
            MemberRole::Leaving => "leaving",
        }
    }
}

impl MemberStatus {
    pub fn is(&self, role: MemberRole) -> bool {
        self.role == role.as_str()
    }
}

impl From<&BTreeSet<u64>> for Voters {
    fn from(nodes: &BTreeSet<u64>) -> Voters {
        let node_ids = nodes.iter().copied().collect();
        Voters { node_ids }
    }
}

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

    /// The members that are not being removed.
    pub fn staying_members(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().filter(|it| !it.is(MemberRole::Leaving))
    }

    /// Whether the node still receives updates on membership changes. True for a member that stays,
    /// and for a removed node that still leads the catalogue.
    pub fn follows_changes(&self) -> bool {
        self.staying_members()
            .any(|member| member.node_id == self.node_id)
            || self
                .group(JournalId::SYSTEM)
                .is_some_and(GroupStatus::leads)
    }
}
