//! Checkpoints on this node: begins and registers them in the catalogue, tells the other nodes
//! which ones are complete here, and trims each journal that this node leads as far as its
//! checkpoints allow.
//!
//! `state/checkpoints.rs` decides which checkpoints exist, and how far they allow a journal to be
//! trimmed. The leader of a journal trims it according to the catalogue that it has synced, which is
//! safe because a stale copy only trims less. Before it trims, the leader waits until a majority of
//! the voters, including itself, holds the checkpoint that replaces the trimmed entries. It also
//! waits for every other voter that still sends health reports, so that any one of them can restore
//! the journal if the others are lost. Once a majority holds the checkpoint, it does not wait for
//! silent or quarantined voters. While a voter's disk is short of space, the majority alone is
//! enough (see `PeerDisks::lack_checkpoint`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use journal_service::log::RetryLog;
use parking_lot::Mutex;
use proto::Trouble;
use tokio_util::sync::CancellationToken;

use crate::journal::{Leadership, RaftGroup};
use crate::node::LocalNode;
use crate::node::catalogue::RaftGroups;
use crate::process::disk::CheckpointDiskUsage;
use crate::raft::RaftCommandError;
use crate::refusal::{self, Refusal, RefusalReason};
use crate::state::{
    BeginCheckpoint, Catalogue, CommandOutcome, ControlCommand, RegisteredCheckpoint,
};

/// Interval at which the journals that this node leads are trimmed as far as possible.
const TRIM_EVERY: Duration = Duration::from_millis(500);
/// Longest time to wait for one trim, or for the deletion of older checkpoints, because the next
/// round of trims cannot begin meanwhile. After a timeout, that round tries again.
const STEP_MAX: Duration = Duration::from_secs(5);
/// Number of journals that are trimmed at the same time.
const TRIMS: usize = 32;
/// An unfinished checkpoint with fewer bytes is not discarded, because that would free next to
/// nothing.
const DISCARD_BYTES_MIN: u64 = 1 << 20;

/// Longest time that a registration waits for this node to learn that the checkpoint's entries are
/// committed. The client that registers the checkpoint has seen the commit, but this node may learn
/// of it later. Leaders announce a commit with their next heartbeat at the latest.
const COMMIT_MAX: Duration = Duration::from_secs(1);

/// Whether a journal's checkpoints allow a trim now, or what the trim waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TrimDecision {
    /// There is nothing to trim.
    Done,
    /// The entries below this position can be trimmed.
    Due(u64),
    /// The journal has only one registered checkpoint, and a trim needs two.
    WaitsForSecond,
    /// These voters must receive the checkpoint before the journal is trimmed.
    WaitsFor {
        checkpoint: u64,
        nodes: BTreeSet<u64>,
    },
}

impl RaftGroups {
    /// Begins a checkpoint; returns the id of the journal that stores its pieces. Works only on the
    /// catalogue's leader.
    pub async fn begin_checkpoint(
        &self,
        journal: u64,
        replaces: u64,
        bytes_max: u64,
    ) -> Result<u64, RaftCommandError> {
        self.caught_up().await?;
        if self
            .get(journal)
            .is_ok_and(|group| group.progress().closed_at.is_some())
        {
            return Err(refusal::closed().into());
        }
        let env = &self.shared().env;
        let begin = BeginCheckpoint {
            journal,
            replaces,
            bytes_max,
            voters: self.with_catalogue(Catalogue::founders),
            lineage: env.rng.next_u64().max(1),
            time_ms: env.wall_clock.now_ms(),
        };
        match self
            .system()
            .command(&ControlCommand::BeginCheckpoint(begin))
            .await?
        {
            CommandOutcome::Journal { id, .. } => {
                let journal = self.name_of(journal);
                tracing::info!(
                    journal,
                    checkpoint = id,
                    replaces,
                    bytes_max,
                    "checkpoint begun"
                );
                Ok(id)
            }
            other => Err(RaftCommandError::Unknown(format!(
                "unexpected result of beginning a checkpoint: {other:?}"
            ))),
        }
    }

    /// Registers a checkpoint of the journal. Works only on the catalogue's leader.
    pub async fn finish_checkpoint(
        &self,
        journal: u64,
        id: u64,
        registered: RegisteredCheckpoint,
    ) -> Result<(), RaftCommandError> {
        self.caught_up().await?;
        let belongs =
            |catalogue: &Catalogue| catalogue.checkpoints(journal).any(|(it, _)| it == id);
        if !self.with_catalogue(belongs) {
            return Err(refusal::no_such_journal(format!(
                "{id} among the checkpoints of journal {journal}"
            ))
            .into());
        }
        // Check that the checkpoint's position is committed in the journal, and that all its pieces
        // are committed. A position beyond the journal's end would block all later checkpoints,
        // because each checkpoint must cover more entries than its predecessor.
        self.await_commit(journal, registered.position.saturating_add(1))
            .await?;
        self.await_commit(id, registered.end).await?;
        self.check_last_piece(id, registered.end).await?;
        let registered = RegisteredCheckpoint {
            time_ms: self.shared().env.wall_clock.now_ms(),
            ..registered
        };
        self.system()
            .command(&ControlCommand::FinishCheckpoint { id, registered })
            .await?;
        let RegisteredCheckpoint {
            position, bytes, ..
        } = registered;
        tracing::info!(
            journal = self.name_of(journal),
            checkpoint = id,
            position,
            bytes,
            "checkpoint registered"
        );
        Ok(())
    }

    /// Refuses a checkpoint unless its last position, which must be committed, holds a piece.
    /// Otherwise a checkpoint without pieces would allow a trim. The positions alone do not show
    /// this, because Raft's own entries take some.
    async fn check_last_piece(&self, id: u64, end: u64) -> Result<(), Refusal> {
        let no_piece = || {
            Refusal::new(
                RefusalReason::Invalid,
                format!("checkpoint {id} has no piece right below {end}"),
            )
        };
        let last = end
            .checked_sub(1)
            .filter(|last| *last > 0)
            .ok_or_else(no_piece)?;
        let unreadable = |why| {
            Refusal::new(
                RefusalReason::NotReady,
                format!("this node cannot read checkpoint {id}: {why:?}"),
            )
        };
        let run = self.get(id)?.tail(last).next().await.map_err(unreadable)?;
        if run
            .entries
            .first()
            .is_some_and(|piece| piece.id.position == last)
        {
            Ok(())
        } else {
            Err(no_piece())
        }
    }

    /// Waits until this node knows that the entries of a journal below `tail` are committed.
    async fn await_commit(&self, journal: u64, tail: u64) -> Result<(), Refusal> {
        let committed = async {
            while self.get(journal)?.progress().tail < tail {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Ok(())
        };
        let late = |_| {
            Refusal::new(
                RefusalReason::NotReady,
                format!("this node lacks journal {journal} up to {tail}"),
            )
        };
        tokio::time::timeout(COMMIT_MAX, committed)
            .await
            .map_err(late)?
    }

    /// The checkpoints that this node holds completely, together with their registration. A log
    /// that is trimmed up to a checkpoint could not be read without either.
    pub fn checkpoints_held(&self) -> Vec<u64> {
        let synced = self.syncs.latest();
        let records = synced.catalogue().journals.iter();
        records
            .filter_map(|(id, it)| Some((*id, it.checkpoint.as_ref()?.registered?.end)))
            .filter(|(id, end)| self.get(*id).is_ok_and(|it| is_complete(&it, *end)))
            .map(|(id, _)| id)
            .collect()
    }

    /// The disk space that the checkpoints of each journal use on this node.
    pub fn checkpoint_sizes(&self) -> BTreeMap<u64, CheckpointDiskUsage> {
        let checkpoints: Vec<(u64, u64, bool)> = self.with_catalogue(|catalogue| {
            let checkpoints = catalogue
                .journals
                .iter()
                .filter_map(|(id, it)| Some((id, it.parent, it.checkpoint.as_ref()?)));
            checkpoints
                .map(|(id, parent, it)| (*id, parent, it.registered.is_some()))
                .collect()
        });
        let mut sizes: BTreeMap<u64, CheckpointDiskUsage> = BTreeMap::new();
        // The checkpoints are ordered by id, so the newest registered one comes last.
        for (id, parent, is_registered) in checkpoints {
            // A closed journal gets no further checkpoint, so no space is kept for one.
            if self
                .get(parent)
                .is_ok_and(|group| group.progress().closed_at.is_some())
            {
                continue;
            }
            let bytes = self
                .get(id)
                .map_or(0, |group| group.replica().log().written_bytes());
            let sizes = sizes.entry(parent).or_default();
            if is_registered {
                sizes.newest = bytes
            } else {
                sizes.next = bytes
            }
        }
        sizes
    }
}

/// Whether this node holds the whole checkpoint: all its entries below `end` are committed and
/// synced here, none is purged, and none is known to be damaged.
pub(super) fn is_complete(checkpoint: &RaftGroup, end: u64) -> bool {
    let log = checkpoint.replica().log();
    let durable = log.durable().map_or(0, |last| last.position + 1);
    checkpoint.progress().tail.min(durable) >= end
        && log.purged().is_none()
        && log.holes().is_empty()
}

/// Decides how far this journal can be trimmed now. The result is valid only on the journal's
/// leader, which does the trimming.
pub fn allowed_trim(node: &LocalNode, groups: &RaftGroups, journal: &RaftGroup) -> TrimDecision {
    let synced = groups.syncs.latest();
    let catalogue = synced.catalogue();
    let has_one = catalogue
        .checkpoints(journal.id())
        .any(|(_, it)| it.registered.is_some());
    match catalogue.trim_point(journal.id()) {
        _ if journal.progress().closed_at.is_some() => TrimDecision::Done,
        None if has_one => TrimDecision::WaitsForSecond,
        None => TrimDecision::Done,
        Some((before, _)) if before <= journal.progress().start => TrimDecision::Done,
        Some((before, checkpoint)) => {
            let nodes = node.lack_checkpoint(checkpoint, groups);
            if nodes.is_empty() {
                TrimDecision::Due(before)
            } else {
                TrimDecision::WaitsFor { checkpoint, nodes }
            }
        }
    }
}

/// Trims each journal that this node leads as far as its checkpoints allow, until the node stops.
pub async fn trim(node: Arc<LocalNode>, groups: Arc<RaftGroups>, stop: CancellationToken) {
    let retries = Mutex::new(RetryLog::default());
    let trim_one = async |(journal, before): (Arc<RaftGroup>, u64)| {
        let name = journal.name();
        let why = match tokio::time::timeout(STEP_MAX, journal.trim(before)).await {
            Ok(Ok(start)) => {
                tracing::info!(journal = name, start, "journal trimmed up to a checkpoint");
                return retries.lock().succeeded();
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no answer in {STEP_MAX:?}"),
        };
        let mut retries = retries.lock();
        retries.failed(format_args!("journal {name} not trimmed yet: {why}"));
    };
    while stop
        .run_until_cancelled(tokio::time::sleep(TRIM_EVERY))
        .await
        .is_some()
    {
        if let Leadership::Leading { .. } = groups.system().leadership() {
            drop(
                tokio::time::timeout(
                    STEP_MAX,
                    keep_newest(&groups, node.is_short_of_space(false)),
                )
                .await,
            );
            if node.is_short_of_space(true) {
                drop(tokio::time::timeout(STEP_MAX, discard_unfinished(&groups)).await);
            }
        }
        let led = groups
            .all()
            .into_iter()
            .filter(|group| matches!(group.leadership(), Leadership::Leading { .. }));
        let due = led.filter_map(|journal| match allowed_trim(&node, &groups, &journal) {
            TrimDecision::Due(before) => Some((journal, before)),
            TrimDecision::Done | TrimDecision::WaitsForSecond | TrimDecision::WaitsFor { .. } => {
                None
            }
        });
        let due: Vec<_> = due.collect();
        if due.is_empty() {
            retries.lock().succeeded();
        }
        stream::iter(due).for_each_concurrent(TRIMS, trim_one).await;
    }
}

/// Discards the pieces of unfinished checkpoints. Called on the catalogue's leader while even
/// urgent entries are refused. Such a checkpoint gets no further pieces, and it holds the space
/// that deletes need, without which no later checkpoint would be smaller. It is replaced by one
/// with a `bytes_max` of 0, which shows that it has no writer.
async fn discard_unfinished(groups: &RaftGroups) {
    for (journal, _) in groups
        .checkpoint_sizes()
        .into_iter()
        .filter(|(_, sizes)| sizes.next >= DISCARD_BYTES_MIN)
    {
        let unfinished = |catalogue: &Catalogue| {
            catalogue
                .checkpoints(journal)
                .find(|(_, it)| it.registered.is_none())
                .map(|(id, _)| id)
        };
        let Some(checkpoint) = groups.with_catalogue(unfinished) else {
            continue;
        };
        let discarded = groups.begin_checkpoint(journal, checkpoint, 0).await;
        let journal = groups.name_of(journal);
        match discarded {
            Ok(_) => {
                tracing::warn!(trouble = %Trouble::DISK_LOW, journal, "checkpoint discarded: it does not fit")
            }
            Err(error) => tracing::debug!(
                journal,
                checkpoint,
                "the checkpoint is not discarded yet: {error}"
            ),
        }
    }
}

/// Whether a journal has used up its quota. A sixteenth less is enough, because the leader of the
/// journal, which enforces the quota, may hold slightly more bytes than this node.
fn is_at_quota(groups: &RaftGroups, journal: u64) -> bool {
    let quota = groups.with_catalogue(|catalogue| {
        catalogue
            .journals
            .get(&journal)
            .map_or(0, |it| it.quota_bytes)
    });
    quota > 0
        && groups
            .get(journal)
            .is_ok_and(|group| group.replica().log().written_bytes() >= quota - quota / 16)
}

/// Deletes the older checkpoint of each journal that refuses ordinary entries, so that the journal
/// can be trimmed up to the newest one. Called on the catalogue's leader. `is_short` means that the
/// disks refuse all journals' entries. Without this deletion, no space would be freed until the
/// next checkpoint is registered, and the disk might lack the space to write that checkpoint.
async fn keep_newest(groups: &RaftGroups, is_short: bool) {
    for journal in groups.with_catalogue(Catalogue::trimmable_further) {
        if !is_short && !is_at_quota(groups, journal) {
            continue;
        }
        match groups
            .system()
            .command(&ControlCommand::KeepNewestCheckpoint { journal })
            .await
        {
            Ok(_) => {
                tracing::warn!(
                    trouble = %Trouble::DISK_LOW,
                    journal = groups.name_of(journal),
                    "disk space is short: only the newest checkpoint is kept"
                )
            }
            Err(error) => {
                tracing::debug!(
                    journal = groups.name_of(journal),
                    "the older checkpoint is not deleted yet: {error}"
                )
            }
        }
    }
}
