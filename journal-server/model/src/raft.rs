//! Raft's logs and majorities, small enough to be copied and hashed millions of times.

/// A, B and C vote at the start. D is a learner, which may replace one of them.
pub type NodeId = usize;
pub const A: NodeId = 0;
pub const B: NodeId = 1;
#[cfg(test)]
pub const C: NodeId = 2;
pub const D: NodeId = 3;

/// A set of nodes, with one bit for each.
pub type Nodes = u8;

pub fn nodes(includes: impl Fn(NodeId) -> bool) -> Nodes {
    (A..=D).map(|node| u8::from(includes(node)) << node).sum()
}

/// The steps of a change of members. Each is in force as soon as it is in a node's log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Members {
    #[default]
    Old,
    Joint,
    /// D votes, and the voter that it replaces still does.
    Four,
    /// That voter has left, and D does not vote yet.
    Two,
    New,
    /// After `Two`, D has taken the place of B.
    OtherTwo,
}

/// One byte for each entry, the first in the lowest. It holds the entry's term, and the members
/// that are in force there. The model counts positions as tails: a log of length 2 has the tail 2.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Log(u64);

impl Log {
    pub fn tail(self) -> u8 {
        8 - self.0.leading_zeros() as u8 / 8
    }

    pub fn with(self, term: u8, members: Members) -> Log {
        Log(self.0 | u64::from(term << 3 | members as u8) << (8 * self.tail()))
    }

    pub fn up_to(self, tail: u8) -> Log {
        Log(self.0 & !u64::MAX.unbounded_shl(8 * u32::from(tail)))
    }

    pub fn holds(self, other: Log) -> bool {
        self.up_to(other.tail()) == other
    }

    pub fn last_term(self) -> u8 {
        self.last() >> 3
    }

    /// Orders logs as an election does.
    pub fn last_id(self) -> (u8, u8) {
        (self.last_term(), self.tail())
    }

    pub fn members(self) -> Members {
        use Members::*;
        [Old, Joint, Four, Two, New, OtherTwo][usize::from(self.last() & 7)]
    }

    fn last(self) -> u8 {
        (self.0 >> (8 * self.tail().saturating_sub(1))) as u8
    }
}
