//! This adapter's copy of the journal's state: the [`Replica`]. This crate owns the store, and
//! everything that reads or changes it. It may not know flags, tokens, etcd's services or the
//! listeners of clients (`etcd-server`), nor Raft. `start.rs` starts a replica, and wires its parts
//! together.
//!
//! At its start, an adapter opens the store in its [`directory`], applies the entries that the
//! store lacks ([`boot`]), and takes its [`name`].
//!
//! A write goes to the journal as a [`proposal`], comes back through [`apply`], and ends in the
//! [`store`]. Reads use the [`view`]. A [`linearizable`] read first waits until this adapter has
//! applied the journal up to its tail. Watchers get their changes from [`watch`]. Long readers hold
//! a [`snapshot`]. [`partitions`] give sets of keys quotas of their own.
//!
//! In the background, [`lease_clock`] decides when leases expire, [`auto_compaction`] when to
//! compact, [`checkpoint`] writes checkpoints, and [`divergence`] compares state hashes.
//! `periodic_tasks` drives lease expiry, auto-compaction, feature levels and alarms. [`mod@env`] is
//! what the simulation replaces. [`end`] lists the reasons for which an adapter ends.
//!
//! Four modules lie below all these, and the crates above use them too. [`config`] holds the
//! settings, [`metrics`] holds the counters, [`failover`] has what supervisor and adapter share, and
//! [`process`] has the parts of a process that do not depend on etcd.

pub mod apply;
pub mod auto_compaction;
pub mod boot;
pub mod checkpoint;
pub mod config;
pub mod directory;
pub mod divergence;
pub mod end;
pub mod env;
pub mod failover;
pub mod lease_clock;
pub mod linearizable;
pub mod metrics;
pub mod name;
pub mod partitions;
mod periodic_tasks;
pub mod process;
pub mod proposal;
mod readiness;
pub mod record;
pub mod snapshot;
mod start;
pub mod store;
pub mod summary;
pub mod view;
pub mod watch;

// It keeps RocksDB's static objects alive while the harness of the tests exits.
#[cfg(test)]
use local_cluster as _;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use proto::{BranchMark, Position};

use crate::config::ReplicaConfig;
use crate::failover::served::StandbyServedPosition;
use crate::process::liveness::ApplyWorkTracker;
use crate::process::store_space::{FileSystemSpace, StoreSpace};
use crate::summary::{StoreSummary, departed_adapters, known_adapters, reported_ms};
use apply::{ApplyStatus, SharedApplyStatus};
use env::{BlockingMode, DataDirectory};
use etcd_state::command::{AlarmAction, AlarmKind, Command};
use etcd_state::mvcc::Alarm;
use lease_clock::LeaseClock;
use linearizable::ReadConfirmer;
use partitions::{PartitionsHandle, QuotaAdmission};
use proposal::Proposer;
use record::LocalJournalRecord;
use snapshot::SnapshotRegistry;
use view::{ReadError, ReadView};
use watch::WatchHub;

pub use start::{BackgroundTasks, PreparedReplica, ProcessResources, StartedReplica};

/// Lets unit tests share files with `tests/`, because those files refer to the crate by name.
#[cfg(test)]
extern crate self as etcd_replica;

/// The journal's leader counts as lost if it has not answered for this many election timeouts.
const LEADER_LOST_AFTER: u32 = 3;
/// If the journal has not answered for this long, the adapter flushes its store and looks for a
/// replacement. An idle adapter asks the journal every second, so this must be longer than a
/// second.
const JOURNAL_LOST_AFTER: Duration = Duration::from_millis(1500);

/// The handles to this adapter's copy of the journal. Its tasks run as long as its
/// [`BackgroundTasks`] lives.
pub struct Replica {
    config: ReplicaConfig,
    /// The hash that identifies the journal (see [`boot::journal_key`]).
    pub journal_key: u64,
    pub cluster_id: u64,
    /// This adapter's member id. Set once at startup, normally when this adapter's first `Hello`
    /// entry is applied.
    pub member_id: OnceLock<u64>,
    pub view: ReadView,
    pub proposer: Proposer,
    pub partitions: PartitionsHandle,
    pub quotas: QuotaAdmission,
    pub reads: ReadConfirmer,
    pub hub: WatchHub,
    pub snapshots: SnapshotRegistry,
    pub checkpoints: Arc<Mutex<checkpoint::CheckpointCounters>>,
    pub leases: Arc<Mutex<LeaseClock>>,
    pub apply_status: SharedApplyStatus,
    /// Progress of apply within the entry that it is working on.
    work: ApplyWorkTracker,
    /// Disk space of the store, if the store has a directory.
    store_space: Option<StoreSpace>,
    /// `None` if the store has no directory, in which case no client is ever forwarded.
    forwarded: Option<StandbyServedPosition>,
    /// Whether this adapter's status reports say that it is ready.
    reports_ready: Arc<AtomicBool>,
    /// The store was opened without a journal, only to be handed out. Its state never changes.
    pub is_offline: bool,
    record: LocalJournalRecord,
    data_directory: Arc<dyn DataDirectory>,
    /// The served position of earlier processes, where it may be beyond this store. `None` if it is
    /// unknown.
    served_before: Option<Position>,
}

impl Replica {
    /// Whether a client may have seen a newer state at a standby adapter than this replica has.
    pub fn is_behind_its_clients(&self) -> bool {
        self.forwarded
            .as_ref()
            .is_some_and(|forwarded| forwarded.is_above(self.view.applied()))
    }

    /// Identifies the branch that this adapter has applied.
    pub fn mark(&self) -> Option<BranchMark> {
        self.data_directory.mark(self.journal_key)
    }

    /// Whether this adapter is the leader of the adapters, which does the work that exactly one
    /// adapter must do.
    pub fn leads(&self) -> bool {
        self.view
            .with_state(|state| Some(&state.leader()) == self.member_id.get())
    }

    /// Whether a majority has recently confirmed the journal's leader. Its disks may still stall.
    pub fn has_leader(&self) -> bool {
        let lost_after = self
            .config
            .limits
            .election_timeout
            .max(Duration::from_secs(1))
            * LEADER_LOST_AFTER;
        !self.is_offline && self.reads.leaderless_for() < lost_after
    }

    /// Whether the journal has stopped answering, or is closed. This may be no more than an
    /// election.
    pub fn has_lost_journal(&self) -> bool {
        self.reads.leaderless_for() > JOURNAL_LOST_AFTER
    }

    /// What a recovery must know about this copy.
    pub fn summary(&self) -> Result<StoreSummary, store::StoreError> {
        let is_disputed = self
            .view
            .store()
            .origin()?
            .is_some_and(|origin| origin.dispute.is_some());
        let ApplyStatus {
            applied,
            hash,
            disagrees,
            doubtful,
            ..
        } = *self.apply_status.lock();
        let forwarded = self
            .forwarded
            .as_ref()
            .map_or(Position::NONE, StandbyServedPosition::get);
        let (known, mut departed, time_ms) = self.view.with_state(|state| {
            (
                known_adapters(state),
                departed_adapters(state),
                reported_ms(state),
            )
        });
        if self.is_offline {
            departed.clear();
        }
        let LocalJournalRecord {
            name: journal_name,
            cluster_id,
            identity,
            ..
        } = self.record.clone();
        let marks = self.data_directory.marks(identity.key);
        let nodes = match &self.config.source {
            config::JournalSource::Cluster(journal) => journal.endpoints.clone(),
            config::JournalSource::Ephemeral => Vec::new(),
        };
        Ok(StoreSummary {
            name: self.config.name.clone(),
            journal_name,
            cluster_id,
            nodes,
            moved: self.view.with_state(summary::moved_names),
            key: identity.key,
            lineage: identity.lineage.0,
            generation: identity.generation,
            applied: applied.0,
            hash,
            served: self
                .served_before
                .map(|before| before.max(applied).max(forwarded).0),
            has_leader: self.has_leader(),
            is_ephemeral: matches!(self.config.source, config::JournalSource::Ephemeral),
            watchers: self.hub.kubernetes_watchers(),
            disagrees: is_disputed || doubtful && disagrees.is_some(),
            fork: self.record.contradiction(),
            marks: marks.into_iter().map(Into::into).collect(),
            known,
            departed,
            members: self.view.with_state(summary::member_names),
            time_ms,
        })
    }

    /// Flushes the store, so that it keeps all applied entries if the process is killed.
    pub async fn flush(&self, blocking_mode: BlockingMode) {
        let store = self.view.store().clone();
        let Some(flushed) = blocking_mode
            .run(move || store.flush().and_then(|()| store.flushed()))
            .await
        else {
            return;
        };
        if let Ok(Some(flushed)) = self.view.record_failure(flushed.map_err(ReadError::from)) {
            self.apply_status.lock().flushed = flushed.applied;
        }
    }

    /// Whether this adapter joined as a learner and has not been promoted yet.
    pub fn is_learner(&self) -> bool {
        self.member_id
            .get()
            .is_some_and(|own| self.view.is_learner(*own))
    }

    /// The store's file system, and its reserve in bytes. `None` if the store has no directory, or
    /// after an error.
    pub fn file_system(&self) -> Option<(FileSystemSpace, u64)> {
        self.store_space.as_ref()?.with_reserve().ok()
    }

    /// Whether the store has less disk space left than its reserve.
    pub fn is_below_reserve(&self) -> bool {
        self.store_space
            .as_ref()
            .is_some_and(StoreSpace::is_below_reserve)
    }

    /// Whether the store lacks the disk space for a write. An essential write may use half of the
    /// reserve.
    pub fn lacks_space(&self, is_essential: bool) -> bool {
        let lacks = if is_essential {
            StoreSpace::is_below_half_reserve
        } else {
            StoreSpace::is_below_reserve
        };
        self.store_space.as_ref().is_some_and(lacks)
    }

    /// The quota as etcd reports it, beside the total size. For partitions, see
    /// [`partitions::PartitionTableInForce::reported_quota`].
    pub fn reported_quota(&self) -> i64 {
        let Some(in_force) = self.partitions.in_force() else {
            return self.config.limits.reported_quota();
        };
        in_force
            .reported_quota(self.view.logical_bytes())
            .map_or(-1, |quota| i64::try_from(quota).unwrap_or(i64::MAX))
    }

    /// Returns a NOSPACE alarm for this member while the journal or the store lacks the space
    /// for this adapter's writes. Unlike other alarms, this one is not in the replicated state, and
    /// needs no disarming: it disappears once there is space again.
    pub fn own_alarm(&self) -> Option<Alarm> {
        let lacks_space = self.proposer.is_out_of_space() || self.is_below_reserve();
        let raised = lacks_space && !self.view.has_alarm(AlarmKind::NoSpace);
        let member = self.member_id.get().copied().unwrap_or_default();
        raised.then_some(Alarm {
            kind: AlarmKind::NoSpace,
            member,
        })
    }

    /// Returns whether `cost` more bytes fit into the quota. If not, raises the NOSPACE alarm,
    /// unless compacted revisions are still being deleted. In that case the deletion will free
    /// space, so the shortage is temporary and affects only this adapter. An alarm would then be
    /// out of proportion, because it stops writes on all adapters until an operator disarms it.
    pub fn enforce_quota(&self, cost: u64) -> bool {
        let fits = |bytes: u64| {
            self.config
                .limits
                .quota_bytes
                .is_none_or(|quota| bytes + cost < quota)
        };
        if fits(self.view.logical_bytes()) {
            return true;
        }
        // The view's size is a copy that is cheap to read, but it may be too high, because
        // compacted rows are deleted in the background. So check the state's exact size before
        // refusing.
        let (bytes, will_shrink) = self
            .view
            .with_state(|state| (state.logical_bytes(), state.will_shrink()));
        if fits(bytes) {
            return true;
        }
        // A table that is applied, but is not in force yet, may allow this size.
        let is_read = partitions::source(&self.view) == self.partitions.source();
        if !will_shrink && is_read && self.partitions.in_force().is_none() {
            self.raise_no_space();
        }
        false
    }

    /// Proposes the NOSPACE alarm for all adapters, unless the alarm is already active.
    fn raise_no_space(&self) {
        let member = self.member_id.get().copied().unwrap_or_default();
        if !self.view.has_alarm(AlarmKind::NoSpace) {
            self.proposer.submit(Command::Alarm {
                action: AlarmAction::Activate,
                member,
                kind: AlarmKind::NoSpace,
            });
        }
    }
}
