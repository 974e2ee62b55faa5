//! Marks, by which a reader and a journal compare their histories (ADR 40).

use crate::{Position, journal as wire};

/// Identifies a journal's history up to one committed position. `journal.proto` explains the
/// fields.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Mark {
    pub position: Position,
    pub since: Position,
    pub nonce: u32,
    pub checksum: u32,
}

impl Mark {
    /// Whether the two marks give one position to two different leaders, so that they cannot be of
    /// one history.
    pub fn contradicts(&self, other: &Mark) -> bool {
        let overlaps = self.since <= other.position && other.since <= self.position;
        overlaps && (self.since != other.since || Mark::differ(self.nonce, other.nonce))
    }

    /// Whether two nonces, or two checksums, are both known and are different.
    pub fn differ(one: u32, other: u32) -> bool {
        one != other && one != 0 && other != 0
    }
}

impl From<wire::Mark> for Mark {
    fn from(
        wire::Mark {
            position,
            since,
            nonce,
            checksum,
        }: wire::Mark,
    ) -> Mark {
        Mark {
            position: Position(position),
            since: Position(since),
            nonce,
            checksum,
        }
    }
}

impl From<Mark> for wire::Mark {
    fn from(
        Mark {
            position,
            since,
            nonce,
            checksum,
        }: Mark,
    ) -> wire::Mark {
        wire::Mark {
            position: position.0,
            since: since.0,
            nonce,
            checksum,
        }
    }
}
