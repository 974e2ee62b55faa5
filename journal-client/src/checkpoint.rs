//! Checkpoints of a journal. A reader can start from a checkpoint instead of replaying from the
//! first entry.
//!
//! A checkpoint holds a reader's state after it has applied all entries up to one position. A
//! checkpoint is split into pieces, which are stored as the entries of a separate journal;
//! [`Journal::checkpoint`](crate::Journal::checkpoint) opens that journal. The cluster records the
//! checkpoints of each journal, keeps the two newest, and trims the journal up to the older of the
//! two.

use std::fmt;

use bytes::Bytes;
use proto::journal as wire;
use proto::{JournalId, Position};

use crate::error::Error;

/// A checkpoint as the catalogue records it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// The journal that holds its pieces.
    pub id: JournalId,
    /// The size limit that the writer announced when it began the checkpoint. 0 if the nodes have
    /// discarded a checkpoint for lack of space, and put this empty one in its place. It has no
    /// writer.
    pub bytes_max: u64,
    /// When it was begun, in milliseconds since 1970, by the clock of a node.
    pub begun_ms: u64,
    /// `None` while the checkpoint is still being written.
    pub registered: Option<RegisteredCheckpoint>,
}

/// The metadata of a checkpoint that is written completely.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RegisteredCheckpoint {
    /// The last entry that the checkpoint covers.
    pub position: Position,
    /// A position in the checkpoint's own journal. The entries below it are the checkpoint's
    /// pieces.
    pub end: Position,
    pub bytes: u64,
    pub hash: CheckpointContentHash,
    /// When it was registered, in milliseconds since 1970, by the clock of a node. Ignored by
    /// `finish_checkpoint`.
    pub registered_ms: u64,
    /// The size of the entries that a reader must replay after loading this checkpoint (those after
    /// `position`), as counted by the node that answered. Ignored by `finish_checkpoint`.
    pub tail_bytes: u64,
}

/// A hash of a checkpoint's content, as its writer defines it. Programs with the same state compute
/// the same hash.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct CheckpointContentHash(pub u128);

/// 32 hex digits.
impl fmt::Display for CheckpointContentHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for CheckpointContentHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Checkpoint {
    pub(crate) fn from_wire(checkpoint: wire::Checkpoint) -> Result<Checkpoint, Error> {
        let registered = checkpoint
            .registered
            .map(RegisteredCheckpoint::from_wire)
            .transpose()?;
        let wire::Checkpoint {
            id,
            bytes_max,
            begun_ms,
            ..
        } = checkpoint;
        Ok(Checkpoint {
            id: JournalId(id),
            bytes_max,
            begun_ms,
            registered,
        })
    }
}

impl RegisteredCheckpoint {
    fn from_wire(registered: wire::RegisteredCheckpoint) -> Result<RegisteredCheckpoint, Error> {
        let hash = <[u8; 16]>::try_from(&registered.hash[..]).map_err(|_| {
            Error::Protocol(format!(
                "a content hash has {} bytes, not 16",
                registered.hash.len()
            ))
        })?;
        Ok(RegisteredCheckpoint {
            position: Position(registered.position),
            end: Position(registered.end),
            bytes: registered.bytes,
            hash: CheckpointContentHash(u128::from_be_bytes(hash)),
            registered_ms: registered.registered_ms,
            tail_bytes: registered.tail_bytes,
        })
    }

    pub(crate) fn to_wire(self) -> wire::RegisteredCheckpoint {
        wire::RegisteredCheckpoint {
            position: self.position.0,
            end: self.end.0,
            bytes: self.bytes,
            hash: Bytes::copy_from_slice(&self.hash.0.to_be_bytes()),
            ..wire::RegisteredCheckpoint::default()
        }
    }
}
