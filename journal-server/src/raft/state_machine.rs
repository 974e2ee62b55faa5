//! The replicated state as openraft's state machine, and its snapshots.
//!
//! Only control entries and memberships change the state. Ordinary entries only advance the applied
//! position. After every change, the whole state is written to the log as a *version*, labelled
//! with the entry that caused the change. As an exception, trims that follow each other closely
//! share one version, and the applied position on disk does not advance until that version is
//! saved.
//!
//! A snapshot is taken at the *cut*: the last trimmed position, just below the first readable one
//! (`start`). It consists of the newest version at or before the cut. Raft purges the log only up
//! to the snapshot, and sends a joining node all entries after the snapshot. So a joining node
//! receives all entries from `start` on, and a purge never removes entries that a reader may still
//! ask for.
//!
//! A control entry that this build cannot read, as one of a higher feature level, *freezes* the state:
//! that entry and all later ones have no effect. `apply` skips these entries instead of failing,
//! because openraft would otherwise stop the group. The applied position on disk stays below that
//! control entry, so the node applies the skipped entries when it restarts after an upgrade. A node
//! reports `upgrade-needed` for a frozen group. If it leads that group, it transfers the
//! leadership.
//!
//! The catalogue's leader raises the cluster's feature level a day after every member has begun to
//! support a higher level (`node/level.rs`). Until then, commands of a higher level are refused
//! (`RaftGroup::command`).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::EntryPayload;
use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine, Snapshot, SnapshotMeta};
use parking_lot::Mutex;
use proto::Trouble;
use tokio::sync::{oneshot, watch};

use super::types::{self, Membership, RaftLogId, StoredMembership, TypeConfig};
use crate::process::offload::BlockingOffload;
use crate::raft::progress::CommitProgressTracker;
use crate::state::{self, BadState, CommandOutcome, GroupMembers, GroupState};
use journal_log::{self, EntryKind, Log, ReplicatedStateRecord};

/// After a trim, the state is saved as a version only once the last version is at least this many
/// positions old. Without this limit, a program that trims after each append would fill memory and
/// disks with versions, because the log keeps each version above the trim point in memory, and
/// writes it again with every segment. The cost is that a restart must reapply the unsaved trim and
/// the entries after it: at most this many entries.
const TRIM_VERSION_DISTANCE: u64 = 1024;

/// The content of a snapshot: one version, and the chain checksum at its position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotData {
    pub version: Bytes,
    pub chain: u64,
}

type OurSnapshot = Snapshot<types::CommittedLeaderId, Membership, SnapshotData>;

/// The replicated state and the log that it comes from. Only the state machine's task changes it.
#[derive(Debug)]
pub struct StateMachine {
    log: Log,
    progress: Arc<CommitProgressTracker>,
    offload: BlockingOffload,
    applied: Option<RaftLogId>,
    /// The applied position on disk: the saved versions include every change up to this entry.
    /// Lower than `applied` while the state after a trim is not saved yet, because a restart must
    /// apply that trim again.
    saved: Option<RaftLogId>,
    /// The id of the entry at which the last version was saved.
    version_at: journal_log::LogId,
    membership: StoredMembership,
    state: watch::Sender<Arc<GroupState>>,
    /// Why the state is frozen, if it is.
    frozen: watch::Sender<Option<String>>,
    /// The snapshot that was built or installed last.
    current: Current,
}

type Current = Arc<Mutex<Option<(journal_log::LogId, SnapshotData)>>>;

impl StateMachine {
    /// Restores the state from the log's last usable version, or begins with `genesis`.
    pub fn recover(
        log: Log,
        progress: Arc<CommitProgressTracker>,
        offload: BlockingOffload,
        genesis: GroupState,
    ) -> io::Result<Self> {
        let versions = log.versions();
        let in_force =
            |at: journal_log::LogId| versions.iter().rev().find(|v| v.at.position <= at.position);
        let applied = log.recovered_applied().or(log.purged());
        let version = applied.and_then(in_force);
        let (state, membership) = match version {
            Some(version) => decode(&version.bytes)?,
            None if log.purged().is_some() => {
                return Err(io::Error::other(
                    "the log is damaged: the state at its purge mark is missing",
                ));
            }
            None => (genesis, StoredMembership::default()),
        };
        // Publish the recovered commit position, because the journal's tail is derived from it.
        // Raft reports only new commits, so the tail of an idle journal would otherwise stay
        // unknown.
        if let Some(committed) = log.recovered_commit().max(applied) {
            progress.committed(committed);
        }
        if let Some(applied) = applied {
            progress.applied(applied, &state);
        }
        let version_at = version.map_or(journal_log::LogId::new(0, 0), |version| version.at);
        Ok(StateMachine {
            log,
            progress,
            offload,
            applied: applied.map(types::log_id),
            saved: applied.map(types::log_id),
            version_at,
            membership,
            state: watch::Sender::new(Arc::new(state)),
            frozen: watch::Sender::new(None),
            current: Current::default(),
        })
    }

    /// Subscribes to changes of the state. The node watches the catalogue's state to open and close
    /// its groups.
    pub fn watch(&self) -> watch::Receiver<Arc<GroupState>> {
        self.state.subscribe()
    }

    pub fn watch_frozen(&self) -> watch::Receiver<Option<String>> {
        self.frozen.subscribe()
    }

    /// Applies one entry. Returns its outcome, and whether the state or the membership changed.
    fn apply_one(
        &mut self,
        id: RaftLogId,
        payload: EntryPayload<types::EntryContent, Membership>,
    ) -> (CommandOutcome, bool) {
        match payload {
            EntryPayload::Membership(membership) => {
                let mut next = GroupState::clone(&self.state.borrow());
                next.apply_members(group_members(&membership));
                self.state.send_replace(Arc::new(next));
                self.membership = StoredMembership::new(Some(id), membership);
                (CommandOutcome::Nothing, true)
            }
            EntryPayload::Normal(data) if data.kind == EntryKind::Control => {
                match state::decode_command(&data.body) {
                    Ok(command) => {
                        let mut next = GroupState::clone(&self.state.borrow());
                        let outcome = next.apply(id.index(), &command);
                        let changed = *self.state.borrow().as_ref() != next;
                        debug_assert!(
                            !changed || !matches!(outcome, CommandOutcome::Refused(_)),
                            "a refused command has changed the state"
                        );
                        next.assert_follows(&self.state.borrow());
                        if changed {
                            self.state.send_replace(Arc::new(next));
                        }
                        (outcome, changed)
                    }
                    Err(error) => {
                        let at = format!("the control entry at {}: {error}", id.index());
                        tracing::error!(
                            trouble = %Trouble::UPGRADE_NEEDED,
                            journal = self.log.name(),
                            "the replicated state is frozen from here on: {at}"
                        );
                        self.frozen.send_replace(Some(at.clone()));
                        (
                            CommandOutcome::Refused(state::CommandRefused::Invalid(at)),
                            false,
                        )
                    }
                }
            }
            EntryPayload::Normal(_) | EntryPayload::Blank => (CommandOutcome::Nothing, false),
        }
    }

    /// Records that an entry is applied. If the state has changed since the last version, saves a
    /// new version. If `may_wait` is set and the last version is recent, the state is saved at a
    /// later entry instead.
    fn note_applied(&mut self, id: RaftLogId, changed: bool, may_wait: bool) {
        debug_assert!(!self.is_frozen(), "a restart must apply this entry again");
        let is_saved = !changed && self.saved == self.applied;
        self.applied = Some(id);
        let at = types::stored_id(&id);
        // The first trim of a term never waits, because it may remove the first entry of a term
        // that no version lists.
        let is_due = !may_wait
            || (changed && at.term > self.version_at.term)
            || at.position
                >= self
                    .version_at
                    .position
                    .saturating_add(TRIM_VERSION_DISTANCE);
        if !is_saved && is_due {
            self.log.save_version(ReplicatedStateRecord {
                at,
                bytes: self.with_terms(at, &self.version()),
            });
            self.version_at = at;
        }
        if is_saved || is_due {
            self.saved = Some(id);
        }
    }

    fn is_frozen(&self) -> bool {
        self.frozen.borrow().is_some()
    }

    fn version(&self) -> Bytes {
        encode(&self.state.borrow(), &self.membership)
    }

    fn with_terms(&self, at: journal_log::LogId, version: &Bytes) -> Bytes {
        state::with_terms(version, self.progress.terms.up_to(at.position))
    }

    fn builder(&self, at: journal_log::LogId, version: Bytes) -> Builder {
        let version = self.with_terms(at, &version);
        Builder {
            log: self.log.clone(),
            offload: self.offload,
            at,
            version,
            current: self.current.clone(),
        }
    }

    /// A builder for the snapshot at `at`, which holds the newest version at or before `at`.
    fn snapshot_at(&self, at: journal_log::LogId) -> Option<Builder> {
        let versions = self.log.versions();
        let version = versions
            .into_iter()
            .rev()
            .find(|version| version.at.position <= at.position)?;
        Some(self.builder(at, version.bytes))
    }
}

/// Builds the snapshot at one log position.
#[derive(Debug)]
pub struct Builder {
    log: Log,
    offload: BlockingOffload,
    at: journal_log::LogId,
    version: Bytes,
    current: Current,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<OurSnapshot> {
        let (_, membership) = decode(&self.version)?;
        let at = self.at;
        let chain = match chain_at(&self.log, self.offload, at.position).await {
            // A newer snapshot was installed meanwhile, and has purged this position. The chain
            // checksum does not matter then, because Raft keeps the newer snapshot.
            Err(_) if self.is_overtaken() => 0,
            chain => chain?,
        };
        let meta = SnapshotMeta {
            last_log_id: Some(types::log_id(at)),
            last_membership: membership,
        };
        let snapshot = SnapshotData {
            version: self.version.clone(),
            chain,
        };
        let mut current = self.current.lock();
        // Return the newer snapshot if there is one. A superseded snapshot must not reach
        // followers, because its chain checksum may be the placeholder 0 from above.
        if let Some((newest, snapshot)) = current.clone().filter(|(newest, _)| *newest > at) {
            return with_meta(newest, snapshot);
        }
        if !self.is_overtaken() {
            *current = Some((at, snapshot.clone()));
        }
        Ok(Snapshot { meta, snapshot })
    }
}

fn with_meta(at: journal_log::LogId, snapshot: SnapshotData) -> io::Result<OurSnapshot> {
    let (_, membership) = decode(&snapshot.version)?;
    let meta = SnapshotMeta {
        last_log_id: Some(types::log_id(at)),
        last_membership: membership,
    };
    Ok(Snapshot { meta, snapshot })
}

impl Builder {
    fn is_overtaken(&self) -> bool {
        self.log.purged() > Some(self.at)
    }
}

/// The chain checksum for a snapshot at `position`. A snapshot that openraft forces (see
/// `try_create_snapshot_builder`) may be at a position that the log never held. Then there is no
/// chain, and this returns 0.
pub async fn chain_at(log: &Log, offload: BlockingOffload, position: u64) -> io::Result<u64> {
    if log.log_id_at(position).is_none() {
        return Ok(0);
    }
    // Chains are known only for written entries, so wait until this one is written.
    let (done, written) = oneshot::channel();
    log.after_durable(Box::new(move |result| drop(done.send(result))));
    written
        .await
        .unwrap_or_else(|_| Err(io::Error::other("the segment writer is gone")))?;
    let log = log.clone();
    offload
        .run(move || log.chain_at_blocking(position).map_err(io::Error::other))
        .await
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<RaftLogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm:
            Stream<Item = io::Result<openraft::storage::EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        // Saving a new version may be deferred (`may_wait`) only if the change is a trim. In an
        // open journal, the only changes are trims and memberships, so `may_wait` is set for all of
        // its entries except memberships.
        let is_journal = matches!(**self.state.borrow(), GroupState::Journal(_));
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let id = entry.log_id;
            // openraft applies only above the last applied entry or installed snapshot. It calls
            // `save_committed` first, except at the start, when it reapplies up to the commit that
            // `recover` has published.
            let position = id.index();
            let applied = self.applied.map(|applied| applied.index());
            assert!(
                Some(position) > applied,
                "the applied position must rise: {position} after {applied:?}"
            );
            assert!(
                position < self.progress.get().tail,
                "the entry at {position} is applied, but not committed"
            );
            let may_wait = is_journal && !matches!(entry.payload, EntryPayload::Membership(_));
            let frozen = self.is_frozen();
            let (outcome, changed) = if frozen {
                (
                    CommandOutcome::Refused(state::CommandRefused::Invalid(
                        "the state is frozen".into(),
                    )),
                    false,
                )
            } else {
                self.apply_one(id, entry.payload)
            };
            if !self.is_frozen() {
                let closes = changed && self.state.borrow().closed_at().is_some();
                self.note_applied(id, changed, may_wait && !closes);
            }
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        if let Some(saved) = &self.saved {
            self.log.applied_hint(types::stored_id(saved));
        }
        if let Some(applied) = &self.applied {
            self.progress
                .applied(types::stored_id(applied), &self.state.borrow());
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        if force {
            return Some(self.get_snapshot_builder().await);
        }
        let applied = types::stored_id(self.applied.as_ref()?);
        // Take the snapshot at the last trimmed position (the cut), so that Raft purges only
        // entries below `start`.
        let cut = self.state.borrow().start().checked_sub(1)?;
        if cut == 0 || cut > applied.position {
            return None;
        }
        self.snapshot_at(self.log.log_id_at(cut)?)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let at = self
            .applied
            .as_ref()
            .map(types::stored_id)
            .or(self.log.purged());
        let at = at.unwrap_or(journal_log::LogId::new(0, 0));
        self.builder(at, self.version())
    }

    async fn install_snapshot(
        &mut self,
        meta: &openraft::type_config::alias::SnapshotMetaOf<TypeConfig>,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let at = meta
            .last_log_id
            .ok_or_else(|| io::Error::other("a snapshot without a position"))?;
        let (state, membership) = decode(&snapshot.version)?;
        let version = ReplicatedStateRecord {
            at: types::stored_id(&at),
            bytes: snapshot.version.clone(),
        };
        let (done, installed) = oneshot::channel();
        if self.log.log_id_at(at.index()) != Some(version.at)
            && self.log.purged() < Some(version.at)
        {
            // The snapshot replaces the whole log.
            self.progress
                .terms
                .replace(&state::terms_of(&version.bytes));
        }
        self.log.install_snapshot(
            version,
            snapshot.chain,
            Box::new(move |result| drop(done.send(result))),
        );
        installed
            .await
            .unwrap_or_else(|_| Err(io::Error::other("the segment writer is gone")))?;
        self.applied = Some(at);
        self.saved = Some(at);
        self.version_at = types::stored_id(&at);
        self.membership = membership;
        *self.current.lock() = Some((types::stored_id(&at), snapshot));
        self.progress.committed(types::stored_id(&at));
        // Publish the state before the applied position, because a reader that sees the applied
        // position must find its effect in the state.
        self.state.send_replace(Arc::new(state));
        self.progress
            .applied(types::stored_id(&at), &self.state.borrow());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<OurSnapshot>> {
        let current = self.current.lock().clone();
        if let Some((at, snapshot)) = current {
            return with_meta(at, snapshot).map(Some);
        }
        let Some(cut) = self.log.purged() else {
            return Ok(None);
        };
        match self.snapshot_at(cut) {
            Some(mut builder) => builder.build_snapshot().await.map(Some),
            // The log was purged, and has no version at or before its last purged entry. Recovery
            // refuses such a log before Raft starts; only openraft's test suite gets here.
            None => Ok(None),
        }
    }
}

/// Makes the empty log of a new group begin at the `start` of its state instead of at position 0,
/// as if a snapshot had been installed. Call it only on the group's first voters (its founders),
/// before Raft starts, and in place of [`super::RaftReplica::initialize`].
///
/// Each founder writes the same voters, purge mark and chain checksum. So the first leader's log
/// matches the logs of all founders. Any other node, including a founder that has not called this
/// yet, receives the same snapshot from the leader. The purge mark has term 0. No node leads in
/// that term, so the mark cannot be confused with an entry that a leader wrote.
pub async fn begin_log(
    log: &Log,
    genesis: &GroupState,
    voters: &BTreeMap<u64, state::GroupMember>,
) -> anyhow::Result<()> {
    let at = journal_log::LogId::new(0, genesis.start() - 1);
    let membership = Membership::new(vec![voters.keys().copied().collect()], voters.clone())?;
    let membership = StoredMembership::new(Some(types::log_id(at)), membership);
    let (done, written) = oneshot::channel();
    let version = ReplicatedStateRecord {
        at,
        bytes: encode(genesis, &membership),
    };
    log.install_snapshot(version, 0, Box::new(move |result| drop(done.send(result))));
    Ok(written
        .await
        .unwrap_or_else(|_| Err(io::Error::other("the segment writer is gone")))?)
}

/// The voter sets in an encoded version of the state.
pub(super) fn voters_of(version: &[u8]) -> io::Result<Vec<BTreeSet<u64>>> {
    Ok(decode(version)?.1.membership().get_joint_config().clone())
}

fn encode(state: &GroupState, membership: &StoredMembership) -> Bytes {
    let at = membership.log_id().as_ref().map(types::id_out);
    state::encode_version(state, (at, types::membership_out(membership.membership())))
}

fn decode(bytes: &[u8]) -> io::Result<(GroupState, StoredMembership)> {
    let bad = |error: BadState| io::Error::other(format!("the written state is unusable: {error}"));
    let (mut state, at, membership) = state::decode_version(bytes).map_err(bad)?;
    let membership: Membership = types::membership_in(membership).map_err(io::Error::other)?;
    let at = types::maybe_id_in(at).map_err(io::Error::other)?;
    state.apply_members(group_members(&membership));
    Ok((state, StoredMembership::new(at, membership)))
}

fn group_members(membership: &Membership) -> GroupMembers {
    let nodes = membership.nodes();
    GroupMembers {
        configs: membership.get_joint_config().clone(),
        nodes: nodes.map(|(id, member)| (*id, member.clone())).collect(),
    }
}
