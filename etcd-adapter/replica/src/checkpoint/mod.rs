//! Checkpoints: the whole state at one position of the journal. One adapter writes a checkpoint,
//! and all adapters check it. An adapter without a store begins by loading a checkpoint. Normally
//! the two newest checkpoints are kept, and the journal is trimmed up to the older one.
//!
//! 1. Each adapter checks periodically whether a checkpoint is due ([`due`]). The first adapter
//!    that finds one due begins it in the journal's catalogue. This acts as a leader election,
//!    because the catalogue allows only one unfinished checkpoint. If the winner of this election
//!    dies, another adapter replaces the unfinished checkpoint.
//! 2. The winner proposes a marker ([`note`]). The checkpoint holds the state after the marker's
//!    entry. At that entry the winner opens a snapshot, and every adapter computes its content hash
//!    and reports it in another note.
//! 3. The winner writes the pieces, slowly, into a separate journal that holds only this
//!    checkpoint.
//! 4. The winner registers the checkpoint once a majority of the live adapters has reported the
//!    same content hash that the written rows have ([`votes`]). If two adapters differ in their
//!    content hashes or in their state hashes, the winner gives the checkpoint up. If the winner is
//!    the only live adapter, it reads the checkpoint back before it registers it.
//!
//! An attempt may end at any of these steps without harm. The next attempt deletes the journal that
//! holds the failed attempt's pieces. The failed attempt's marker has no effect, because the
//! checkpoint that it names is never registered. If the old winner later sends a piece or a
//! registration, the nodes refuse it.

pub mod due;
pub mod note;
mod upload;
pub mod votes;
pub mod write;

use std::io;

use journal_client::{CheckpointWriteError, Error, TailError};

use crate::proposal;
use crate::snapshot::SnapshotClosed;
use etcd_state::checkpoint::UnreadableCheckpoint;

/// Counters of this adapter's work on checkpoints, for metrics. Metrics about the checkpoints
/// themselves come from the journal's nodes.
#[derive(Debug, Clone, Copy, Default)]
pub struct CheckpointCounters {
    /// How many bytes this adapter has written of the checkpoint that it is writing now.
    pub written_bytes: u64,
    /// Number of this adapter's attempts that ended with a registered checkpoint.
    pub registered: u64,
    /// Number of attempts that this adapter gave up.
    pub given_up: u64,
    /// While this is set, the adapter begins no checkpoint. Only the check of a tier sets it.
    pub is_held: bool,
}

/// Why an attempt was given up.
#[derive(Debug, thiserror::Error)]
enum CheckpointGiveUpReason {
    #[error("its marker was not applied in time: {0:?}")]
    Marker(proposal::ProposeError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotClosed),
    #[error("it cannot be compressed: {0}")]
    Compression(#[from] io::Error),
    #[error(transparent)]
    Piece(#[from] CheckpointWriteError),
    #[error("too few adapters have reported the content hash at its position")]
    Unconfirmed,
    #[error("the adapters have different content hashes at its position")]
    Disputed,
    #[error("another adapter has a different state")]
    Disagrees,
    #[error("it cannot be read back: {0}")]
    Unreadable(#[from] UnreadableCheckpoint),
    #[error("it cannot be read back: {0}")]
    Tail(#[from] TailError),
    #[error("it cannot be read back: its journal delivers no further piece")]
    Silent,
    #[error("what was read back is not what was written")]
    Different,
    #[error(transparent)]
    Journal(#[from] Error),
}
