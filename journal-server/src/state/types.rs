//! The values that the catalogue, its checkpoints and its commands all use.

use std::fmt;

use proto::NodeKind;

/// A node as a member of a group: its name, the address at which peers and clients reach it, and
/// its kind.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct GroupMember {
    pub name: String,
    pub address: String,
    pub kind: NodeKind,
}

impl GroupMember {
    pub fn standalone(name: impl Into<String>, address: impl Into<String>) -> GroupMember {
        GroupMember {
            name: name.into(),
            address: address.into(),
            kind: NodeKind::Standalone,
        }
    }
}

impl fmt::Display for GroupMember {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.name, self.address)
    }
}

/// The limits beyond which a journal's leader trims it (`node/retention.rs`). 0 means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Retention {
    pub age_seconds: u64,
    pub bytes: u64,
}

impl Retention {
    pub fn has_limit(self) -> bool {
        self != Retention::default()
    }
}

/// Which positions of a journal may be trimmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TrimPolicy {
    /// Any position, by every client that has the right to trim.
    #[default]
    Free,
    /// Only entries that a registered checkpoint covers.
    Checkpointed,
}
