//! The resources that all groups of a node share, and the limits on their memory.
//!
//! Two limits give clients backpressure: [`NODE_INFLIGHT_BYTES`] on the undecided entries of the
//! whole node, and `GroupLimits::stream_bytes` on the unanswered entries of each append stream. At
//! either limit the node reads no more entries from a stream.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::repair::ScrubPace;
use super::repair::registry::RepairLogRegistry;
use crate::identity::NodeIdentity;
use crate::process::disk::history::RetainedHistoryFiles;
use crate::process::env::{NodeEnv, WallClock};
use crate::process::fatal::FatalCause;
use crate::process::health::HealthRegistry;
use crate::process::latencies::RecentLatencies;
use crate::process::offload::BlockingOffload;
use crate::raft::{PeerConnections, RaftTiming};
use crate::refusal::Refusal;
use journal_log::LogOptions;

/// Bytes of undecided entries that one node accepts, over all its append streams. Above this limit
/// streams wait, which gives clients backpressure and bounds the node's memory.
pub const NODE_INFLIGHT_BYTES: usize = 256 << 20;

/// Each journal keeps its recent entries in memory, in a ring of at most `ring-size` bytes. All
/// rings of a node together may use this many times `ring-size`. So up to this many busy journals
/// each get a full ring. If more journals are busy, they share the total.
pub const RINGS_MAX: usize = 16;

/// The resources that all groups of a node share.
pub struct SharedGroupResources {
    pub env: NodeEnv,
    pub identity: NodeIdentity,
    pub options: LogOptions,
    pub timing: RaftTiming,
    pub peers: Arc<PeerConnections>,
    pub admission: Arc<dyn NodeAdmission>,
    pub limits: GroupLimits,
    /// The unused part of [`NODE_INFLIGHT_BYTES`].
    pub inflight: Arc<Semaphore>,
    /// Recent append latencies of all journals that this node leads: the same times as
    /// `journal_append_commit_seconds`.
    pub append_latencies: Mutex<RecentLatencies>,
    pub tasks: TaskTracker,
    pub stop: CancellationToken,
    /// Groups report a failure here if only a new process can recover from it. The node then closes
    /// its sockets and exits.
    pub failed: mpsc::Sender<FatalCause>,
    pub health: HealthRegistry,
    pub repairs: Arc<RepairLogRegistry>,
    pub history: Arc<RetainedHistoryFiles>,
    pub scrub: ScrubPace,
    /// Notified when the groups that run here should be compared with the catalogue again.
    pub recheck_groups: Notify,
    /// The feature level in force, according to this node's copy of the catalogue. The value may be
    /// lower than the cluster's level, but never higher.
    pub level: AtomicU32,
}

impl SharedGroupResources {
    pub fn node(&self) -> u64 {
        self.identity.node_id().0
    }

    pub fn cluster(&self) -> u128 {
        self.identity.cluster_id().map_or(0, |id| id.0)
    }

    pub fn offload(&self) -> BlockingOffload {
        BlockingOffload::of(self.env.blocking_mode)
    }
}

/// Decisions that a group delegates to the node, because they depend on the disks of the node and
/// of its peers.
pub trait NodeAdmission: Send + Sync + 'static {
    /// Whether a leadership may be transferred to this peer.
    fn may_lead(&self, node: u64) -> bool;

    /// Whether this peer should lead only as a last resort.
    fn leads_last(&self, _node: u64) -> bool {
        false
    }

    /// How unfit this node is to lead: see `PollReply` in `peer.proto`.
    fn reluctance(&self) -> u32 {
        0
    }

    /// The time for an entry that is admitted now, by the clocks of a majority of the voters.
    /// `None` until a majority has reported its clocks.
    fn time_ms(&self, clock: &WallClock) -> Option<u64> {
        Some(clock.now_ms())
    }

    /// Whether an entry of this size is admitted.
    fn admit(&self, urgent: bool, bytes: usize) -> Result<(), Refusal>;

    /// Whether an urgent entry of this size is admitted. Called while ordinary entries are refused,
    /// because disk space is low or the journal is over its quota.
    fn admit_urgent(&self, bytes: usize) -> Result<(), Refusal>;

    /// Whether a piece of a checkpoint is admitted. Pieces are admitted as long as there is disk
    /// space for urgent entries, but have no rate limit.
    fn admit_piece(&self) -> Result<(), Refusal>;

    /// Reports that an entry of this size was admitted, so that the next decision takes its disk
    /// space into account.
    fn on_admitted(&self, _bytes: usize) {}
}

#[derive(Debug, Clone, Copy)]
pub struct GroupLimits {
    pub entry_bytes: usize,
    /// Limit on the unanswered bytes of one append stream. At the limit, the node stops reading
    /// entries from that stream (flow control).
    pub stream_bytes: usize,
    pub tail_run_bytes: usize,
}

impl Default for GroupLimits {
    fn default() -> Self {
        GroupLimits {
            entry_bytes: 4 << 20,
            stream_bytes: 8 << 20,
            tail_run_bytes: 1 << 20,
        }
    }
}
