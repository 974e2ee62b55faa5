//! The replicated state from which commands are decided, and its read accessors.
//!
//! `compact_revision ≤ revision`, and every version of the index is at or below `revision`. Only
//! [`apply`](super::apply()) changes the replicated state. [`MvccState::forget`] is garbage
//! collection: it frees memory and affects no answer.

use std::collections::BTreeMap;

use proto::{NodeId, Position};

use super::alarms::RaisedAlarms;
use super::auth::AuthState;
use super::hash::{self, HashSums};
use super::index::KeyIndex;
use super::lease::LeaseCountsByUser;
use super::members::{Member, MemberRegistry, Producer};
use super::types::{Alarm, CommandRefusal, Lease, Revision};
use crate::command::LEASE_BYTES;

/// The replicated state, without the values.
#[derive(Clone, Debug)]
pub struct MvccState {
    pub(super) cluster: u64,
    pub(super) applied: Position,
    pub(super) revision: Revision,
    pub(super) compact_revision: Revision,
    pub(super) level: u32,
    pub(super) index: KeyIndex,
    pub(super) leases: BTreeMap<i64, Lease>,
    pub(super) tenant_leases: LeaseCountsByUser,
    pub(super) registry: MemberRegistry,
    pub(super) alarms: RaisedAlarms,
    pub(super) downgrade: Option<String>,
    /// How many restores of the journal the state has seen.
    pub(super) generation: u64,
    pub(super) auth: AuthState,
    pub(super) sums: HashSums,
    /// False while a command's changes are only partly applied.
    pub(super) whole: bool,
}

impl MvccState {
    /// The state before the first entry. `cluster` is the cluster id, which comes from the
    /// journal's identity. Member ids are derived from the cluster id.
    pub fn new(cluster: u64) -> MvccState {
        MvccState {
            cluster,
            applied: Position::NONE.next(),
            revision: 1,
            compact_revision: -1,
            level: 1,
            index: KeyIndex::default(),
            leases: BTreeMap::new(),
            tenant_leases: LeaseCountsByUser::default(),
            registry: MemberRegistry::default(),
            alarms: RaisedAlarms::default(),
            downgrade: None,
            generation: 0,
            auth: AuthState::default(),
            sums: HashSums {
                registry: hash::of_past(&MemberRegistry::default()),
                ..HashSums::default()
            },
            whole: true,
        }
    }

    pub fn cluster(&self) -> u64 {
        self.cluster
    }

    /// The next position to apply.
    pub fn applied(&self) -> Position {
        self.applied
    }

    /// Makes `next` the next position to apply. All entries below `next` must have been applied.
    pub fn advance(&mut self, next: Position) {
        assert!(
            next >= self.applied,
            "the applied position must not go back: {next} after {}",
            self.applied
        );
        self.applied = next;
    }

    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// False while a command is partly applied. During that time, keys can still be read at earlier
    /// revisions. But the key list of a lease has no earlier revisions, and may show only some of
    /// the command's changes. So that list must not be returned to clients.
    pub fn is_whole(&self) -> bool {
        self.whole
    }

    /// Sets the newest revision that readers may see, which may be behind the applied revision. To
    /// count the keys of a range at `revision`, the index starts from the present count and undoes
    /// all later creations and deletions. So the index remembers these changes.
    pub fn set_published(&mut self, revision: Revision) {
        self.index.set_published(revision);
    }

    /// The revision below which nothing can be read; -1 before the first compaction.
    pub fn compact_revision(&self) -> Revision {
        self.compact_revision
    }

    /// The feature level in force. Adapters write no entry of a higher level.
    pub fn level(&self) -> u32 {
        self.level
    }

    /// How many restores of the journal the state has seen: see
    /// [`crate::command::Command::Restored`].
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The highest feature level that a member has announced. `None` while its adapter is down,
    /// because it may come back with any release.
    pub fn level_of(&self, member: &Member) -> Option<u32> {
        Some(self.producer(member.producer?)?.level)
    }

    /// The members that `MemberForget` would take off the list.
    pub fn departed(&self) -> impl Iterator<Item = &Member> {
        self.registry.departed()
    }

    /// The highest feature level that all members support. `None` if a member is down.
    pub fn common_level(&self) -> Option<u32> {
        self.members()
            .map(|member| self.level_of(member))
            .min()
            .flatten()
    }

    pub fn index(&self) -> &KeyIndex {
        &self.index
    }

    /// Returns the revision to read for a request that asks for `requested`, or why that revision
    /// cannot be read. A request for 0 or less reads the current revision. Call it again after the
    /// read, because the state may have been compacted meanwhile.
    pub fn readable(&self, requested: Revision) -> Result<Revision, CommandRefusal> {
        let revision = if requested <= 0 {
            self.revision
        } else {
            requested
        };
        if revision > self.revision {
            return Err(CommandRefusal::FutureRevision);
        }
        if revision < self.compact_revision {
            return Err(CommandRefusal::Compacted);
        }
        Ok(revision)
    }

    pub fn leases(&self) -> &BTreeMap<i64, Lease> {
        &self.leases
    }

    pub fn tenant_leases(&self) -> &LeaseCountsByUser {
        &self.tenant_leases
    }

    pub fn lease(&self, id: i64) -> Option<&Lease> {
        self.leases.get(&id)
    }

    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.registry.members.values()
    }

    pub fn member(&self, id: u64) -> Option<&Member> {
        self.registry.members.get(&id)
    }

    pub fn member_named(&self, name: &str) -> Option<&Member> {
        self.members()
            .find(|member| member.name == name && !name.is_empty())
    }

    /// The member of an adapter that has run before: the one with its node or, for a plain adapter,
    /// with its name.
    pub fn member_of(&self, name: &str, node: Option<NodeId>) -> Option<&Member> {
        self.registry.find(name, node)
    }

    /// The member that this `Hello` would give its adapter, or the reason why apply would refuse
    /// the adapter.
    pub fn member_for(
        &self,
        hello: &crate::command::Hello,
    ) -> Result<Member, super::types::CommandRefusal> {
        self.registry
            .claim(hello, self.cluster)
            .map(|(member, _)| member)
    }

    /// Whether any member is a learner, which clients must not use yet.
    pub fn has_learners(&self) -> bool {
        self.members().any(|member| member.learner)
    }

    /// The live producers.
    pub fn producers(&self) -> &BTreeMap<Position, Producer> {
        &self.registry.producers
    }

    pub fn producer(&self, id: Position) -> Option<&Producer> {
        self.registry.producers.get(&id)
    }

    /// The member that `Status.leader` names, or 0.
    pub fn leader(&self) -> u64 {
        self.registry.member_of(self.registry.leader)
    }

    /// The producer that leads, or [`Position::NONE`].
    pub fn leading_producer(&self) -> Position {
        self.registry.leader
    }

    /// The term of the adapters' leader. It rises whenever a different producer becomes the leader.
    pub fn term(&self) -> u64 {
        self.registry.term
    }

    /// The member that leads once the present leader ends, or 0.
    pub fn next_leader(&self) -> u64 {
        self.registry.member_of(self.registry.successor())
    }

    pub fn alarms(&self) -> impl Iterator<Item = Alarm> {
        self.alarms.iter().copied()
    }

    /// The target of the downgrade job in progress.
    pub fn downgrade(&self) -> Option<&str> {
        self.downgrade.as_deref()
    }

    /// Users, roles and logins.
    pub fn auth(&self) -> &AuthState {
        &self.auth
    }

    /// The bytes of all versions that the index knows, keys included, plus a fixed amount for each
    /// lease. The quota limits this size.
    pub fn logical_bytes(&self) -> u64 {
        self.index.logical_bytes() + LEASE_BYTES * self.leases.len() as u64
    }

    /// Whether the index still holds compacted versions. [`MvccState::logical_bytes`] will shrink
    /// when the index forgets them.
    pub fn will_shrink(&self) -> bool {
        self.compact_revision > 0 && !self.index.has_forgotten(self.compact_revision)
    }

    /// The state hash. All adapters have the same hash at the same position.
    pub fn hash(&self) -> u128 {
        let sums = &self.sums;
        let sums = [
            sums.live,
            sums.events,
            sums.leases,
            sums.registry,
            self.auth.sum(),
        ];
        sums.into_iter()
            .fold(hash::of_scalars(self), u128::wrapping_add)
    }

    /// The part of the state hash that covers the records. The rest covers the live versions.
    pub fn records_hash(&self) -> u128 {
        self.hash().wrapping_sub(self.sums.live)
    }

    /// The sum of [`ContentHasher::of_row`](super::ContentHasher::of_row) over all rows that
    /// entries have written, including compacted ones. Imported rows do not count.
    pub fn events_hash(&self) -> u128 {
        self.sums.events
    }

    /// Lets the index forget the versions that only a read below `floor` could see. Takes at most
    /// `steps` steps, one for each key visited. Returns how many steps were taken: fewer than
    /// `steps` when nothing is left to do.
    ///
    /// `floor` must be at or below every revision that is still being read. It must also be at or
    /// below the compact revision that the store has last *flushed*, because a crash undoes a
    /// compaction that is not flushed, and the older versions are then needed again.
    pub fn forget(&mut self, floor: Revision, steps: usize) -> usize {
        let floor = floor.min(self.compact_revision);
        self.index.forget(floor, steps)
    }
}
