//! Fork detection: a *mark* identifies a journal's branch up to one committed position, so that a
//! reader and a node can check that they have the same history (ADR 40).

use crate::{Position, journal as wire};

/// Identifies a journal's branch up to one committed position. `journal.proto` explains the
/// fields.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BranchMark {
    pub position: Position,
    pub since: Position,
    pub nonce: u32,
    pub checksum: u32,
}

impl BranchMark {
    /// Number of terms that a log or a reader remembers. A reader or a node that has missed more
    /// elections than this cannot be compared.
    #[doc(hidden)]
    pub const TERMS_MAX: usize = 64;

    /// Adds this mark to the last marks of the terms that a reader has read, which are in ascending
    /// order. Does nothing if the reader has been further.
    #[doc(hidden)]
    pub fn add_to(self, marks: &mut Vec<BranchMark>) {
        if marks.last().is_some_and(|it| it.position >= self.position) {
            return;
        }
        marks.retain(|it| it.position < self.since);
        marks.push(self);
        marks.drain(..marks.len().saturating_sub(BranchMark::TERMS_MAX));
    }

    /// Whether one leader has written the entries at both marks. The two branches are then equal
    /// up to the lower position.
    #[doc(hidden)]
    pub fn has_term_of(&self, other: &BranchMark) -> bool {
        self.since == other.since && self.nonce == other.nonce && self.nonce != 0
    }

    /// Whether the branch up to this mark is known to include the branch up to `other`.
    pub fn includes(&self, other: &BranchMark) -> bool {
        self.has_term_of(other) && other.position <= self.position
    }

    /// Whether the two marks give one position to two different leaders, so that they cannot be of
    /// one branch.
    pub fn contradicts(&self, other: &BranchMark) -> bool {
        let overlaps = self.since <= other.position && other.since <= self.position;
        overlaps && (self.since != other.since || BranchMark::differ(self.nonce, other.nonce))
    }

    /// Whether two nonces, or two checksums, are both known and are different.
    #[doc(hidden)]
    pub fn differ(one: u32, other: u32) -> bool {
        one != other && one != 0 && other != 0
    }
}

#[doc(hidden)]
impl From<wire::Mark> for BranchMark {
    fn from(
        wire::Mark {
            position,
            since,
            nonce,
            checksum,
        }: wire::Mark,
    ) -> BranchMark {
        BranchMark {
            position: Position(position),
            since: Position(since),
            nonce,
            checksum,
        }
    }
}

#[doc(hidden)]
impl From<BranchMark> for wire::Mark {
    fn from(
        BranchMark {
            position,
            since,
            nonce,
            checksum,
        }: BranchMark,
    ) -> wire::Mark {
        wire::Mark {
            position: position.0,
            since: since.0,
            nonce,
            checksum,
        }
    }
}
