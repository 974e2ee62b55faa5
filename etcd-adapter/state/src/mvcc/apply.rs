//! Applies one entry (the state machine): admits or skips the entry, decides each command, and
//! commits its changes.
//!
//! Each command has two phases. `decide` computes the command's result and changes from the state,
//! without modifying the state. A panic in `decide` becomes the command's result. `commit` then
//! makes the changes. `commit` cannot refuse, because it must always succeed. Nothing here depends
//! on which adapter applies the entry, on which other entries it applies together with this one, or
//! on the time.
//!
//! A large entry may take long, so it is applied in steps ([`EntryInProgress`]), between which the
//! lock of the state can be released. A decision that may visit many keys needs only a read lock,
//! and a large set of changes is made in batches. The result does not depend on the steps. Between
//! two steps, reads at an earlier revision see nothing of the entry. But a lease has only one list
//! of keys, which the steps change in place. So a reader may return that list only while
//! [`MvccState::is_whole`] is true, which means that no command is partly applied.
//!
//! The effects of entries have only debug assertions, because an entry that failed an assertion in
//! a release would end every adapter, and again at each replay. `decide` has none, because a panic
//! there would give a debug build another state than a release.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use proto::Position;

use super::hash;
use super::members::RegistryChange;
use super::meta::MetaKey;
use super::state::MvccState;
use super::txn::{DecisionStop, DraftChanges};
use super::types::{
    Alarm, CommandAnswer, CommandRefusal, CommandReply, Lease, Revision, Row, ValueLost,
    ValueReader, Version,
};
use super::{alarms, auth, compaction, lease};
use crate::command::{AlarmAction, Caller, Command, EntryBody, EntryHeader, JournaledStatusReport};

/// A lease revocation is quick to decide if the lease has at most this many keys. A Txn is quick if
/// it has no ranges and at most this many operations. A quick command is decided under the write
/// lock, without a separate [`NextApplyStep::Decide`].
const FEW_KEYS: usize = 100;

/// A restore must keep the revision below this value, so that enough revisions remain for later
/// writes.
const REVISION_END: Revision = 1 << 62;

/// The result of applying one entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApplyResult {
    pub position: Position,
    pub producer: Position,
    pub seq: u64,
    pub outcome: EntryOutcome,
    /// One reply for each command, unless the entry was skipped.
    pub replies: Vec<CommandReply>,
    /// The changed keys, in revision order. They are the rows for the store and the events for
    /// watchers.
    pub changes: Vec<Row>,
    /// The records that changed and must be written: [`MvccState::record`] encodes them.
    pub dirty: BTreeSet<MetaKey>,
    /// The producers that this entry ended.
    pub ended: Vec<Position>,
    pub status_report: Option<JournaledStatusReport>,
    /// The revision after the entry.
    pub revision: Revision,
    /// The state hash after the entry.
    pub hash: u128,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryOutcome {
    Taken,
    /// The entry has no effect, on any adapter.
    Skipped(EntrySkipReason),
}

/// Why an entry has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EntrySkipReason {
    #[error("its producer is not live")]
    NotLive,
    #[error("it was applied before")]
    Repeated,
    #[error("the entry with sequence number {expected} was not applied yet")]
    Early { expected: u64 },
    #[error("an entry without a producer must hold exactly one command: `Hello` or `Restored`")]
    Misplaced,
}

/// Applies one entry. Call it for every entry of the journal, in order. Skip a position only if the
/// journal holds no entry there.
///
/// An error means that the store failed during a decision. The entry may then be partly applied, so
/// the process must exit.
pub fn apply(
    state: &mut MvccState,
    position: Position,
    body: &EntryBody,
    values: &dyn ValueReader,
) -> Result<ApplyResult, ValueLost> {
    let mut entry = EntryInProgress::begin(position, body);
    loop {
        match entry.advance(state, values, usize::MAX)? {
            NextApplyStep::Decide => entry.decide(state, values)?,
            NextApplyStep::Advance => {}
            NextApplyStep::Finish => return Ok(entry.finish()),
        }
    }
}

/// An entry that is being applied in steps. The next entry must not begin before this one is
/// finished.
pub struct EntryInProgress<'a> {
    body: &'a EntryBody,
    applied: ApplyResult,
    begun: bool,
    /// Index of the current command.
    next: usize,
    /// How far the current command has got.
    stage: Stage,
    /// The key changes of the current command.
    changes: Vec<Row>,
    /// How many of `changes` are applied so far.
    made: usize,
    /// The leases that this entry ended. They are kept here so that they are freed in
    /// [`EntryInProgress::finish`], which runs without the lock of the state. Freeing may take
    /// long, because a lease may have very many keys.
    ended: Vec<Lease>,
}

enum Stage {
    Undecided,
    Decided(Result<(CommandAnswer, Effect), CommandRefusal>),
    Changing(CommandAnswer),
}

/// The method of [`EntryInProgress`] that the caller must call next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextApplyStep {
    /// [`EntryInProgress::decide`], for which a read lock is enough.
    Decide,
    /// [`EntryInProgress::advance`] again. The caller may release the lock of the state first.
    Advance,
    /// [`EntryInProgress::finish`].
    Finish,
}

impl<'a> EntryInProgress<'a> {
    pub fn begin(position: Position, body: &'a EntryBody) -> EntryInProgress<'a> {
        let applied = ApplyResult {
            position,
            producer: body.producer,
            seq: body.seq,
            outcome: EntryOutcome::Taken,
            replies: Vec::with_capacity(body.commands.len()),
            changes: Vec::new(),
            dirty: BTreeSet::new(),
            ended: Vec::new(),
            status_report: body.status_report,
            revision: 0,
            hash: 0,
        };
        EntryInProgress {
            body,
            applied,
            begun: false,
            next: 0,
            stage: Stage::Undecided,
            changes: Vec::new(),
            made: 0,
            ended: Vec::new(),
        }
    }

    /// Continues until the entry is done, the next decision may visit many keys, or `keys_max` keys
    /// are changed.
    pub fn advance(
        &mut self,
        state: &mut MvccState,
        values: &dyn ValueReader,
        keys_max: usize,
    ) -> Result<NextApplyStep, ValueLost> {
        let position = self.applied.position;
        if !std::mem::replace(&mut self.begun, true) {
            assert!(
                position >= state.applied,
                "{position} was applied before: the next is {}",
                state.applied
            );
            debug_assert!(state.whole, "the previous entry is finished");
            if let Err(why) = admit_in_sequence(state, self.body) {
                self.applied.outcome = EntryOutcome::Skipped(why);
            }
        }
        if self.applied.outcome == EntryOutcome::Taken {
            let mut left = keys_max;
            while let Some(command) = self.body.commands.get(self.next) {
                let result = match std::mem::replace(&mut self.stage, Stage::Undecided) {
                    Stage::Undecided if may_visit_many_keys(state, command) => {
                        return Ok(NextApplyStep::Decide);
                    }
                    Stage::Undecided => {
                        self.decide(state, values)?;
                        continue;
                    }
                    Stage::Decided(Ok((answer, effect))) => {
                        self.commit(state, effect);
                        self.stage = Stage::Changing(answer);
                        continue;
                    }
                    Stage::Decided(Err(refusal)) => Err(refusal),
                    Stage::Changing(answer) => {
                        left -= self.apply_staged_changes(state, left);
                        if !state.whole {
                            self.stage = Stage::Changing(answer);
                            return Ok(NextApplyStep::Advance);
                        }
                        Ok(answer)
                    }
                };
                self.applied.replies.push(CommandReply {
                    revision: state.revision,
                    result,
                });
                self.next += 1;
            }
            update_producer(state, position, self.body, &mut self.applied);
            debug_assert_eq!(self.applied.replies.len(), self.body.commands.len());
        }
        debug_assert!(state.index.newest().main <= state.revision);
        state.advance(position.next());
        self.applied.revision = state.revision;
        self.applied.hash = state.hash();
        Ok(NextApplyStep::Finish)
    }

    /// Decides the current command.
    pub fn decide(&mut self, state: &MvccState, values: &dyn ValueReader) -> Result<(), ValueLost> {
        debug_assert!(state.whole, "the previous command is finished");
        let place = Place {
            position: self.applied.position,
            index: self.next,
            producer: self.body.producer,
        };
        let command = &self.body.commands[self.next];
        let earlier = &self.applied.changes;
        let caller = self.body.caller(self.next);
        let decided = catch_unwind(AssertUnwindSafe(|| {
            decide(state, place, caller, command, values, earlier)
        }));
        self.stage = Stage::Decided(match decided {
            Ok(Ok(decided)) => Ok(decided),
            Ok(Err(DecisionStop::Refused(refusal))) => Err(refusal),
            Ok(Err(DecisionStop::Lost(lost))) => return Err(lost),
            Err(panic) => Err(CommandRefusal::Panicked(panic_text(&*panic))),
        });
        Ok(())
    }

    pub fn finish(self) -> ApplyResult {
        debug_assert!(self.changes.is_empty(), "all staged changes are made");
        debug_assert!(
            self.applied.outcome == EntryOutcome::Taken || self.applied.dirty.is_empty(),
            "a skipped entry has no effect"
        );
        self.applied
    }

    /// Applies an effect, except for its key changes. This function only stages the key changes,
    /// and [`EntryInProgress::apply_staged_changes`] applies them.
    fn commit(&mut self, state: &mut MvccState, effect: Effect) {
        let position = self.applied.position;
        let applied = &mut self.applied;
        match effect {
            Effect::Nothing => {}
            Effect::Write(changes) => self.changes = changes,
            Effect::Compact(revision) => {
                debug_assert!(state.compact_revision < revision && revision <= state.revision);
                state.compact_revision = revision;
            }
            Effect::Grant { id, ttl } => {
                let caller = self
                    .body
                    .caller(self.next)
                    .filter(|caller| state.auth.check_root(caller).is_err());
                let tenant = caller.map(|caller| state.tenant_leases.add(&caller.user));
                let lease = Lease {
                    ttl,
                    renewed_at: position,
                    keys: BTreeSet::new(),
                    tenant,
                };
                state.sums.leases = state.sums.leases.wrapping_add(hash::of_lease(id, &lease));
                debug_assert!(!state.leases.contains_key(&id), "the id is free");
                state.leases.insert(id, lease);
                applied.dirty.insert(MetaKey::Lease(id));
            }
            Effect::Renew(id) => {
                if let Some(lease) = state.leases.get_mut(&id) {
                    let before = hash::of_lease(id, lease);
                    lease.renewed_at = position;
                    let sum = state.sums.leases.wrapping_sub(before);
                    state.sums.leases = sum.wrapping_add(hash::of_lease(id, lease));
                    applied.dirty.insert(MetaKey::Lease(id));
                }
            }
            // The lease is removed now, and its keys are deleted in later steps. In the other
            // order, a reader could see a lease that has lost some of its keys.
            Effect::Revoke { id, changes } => {
                if let Some(lease) = state.leases.remove(&id) {
                    state.sums.leases = state.sums.leases.wrapping_sub(hash::of_lease(id, &lease));
                    applied.dirty.insert(MetaKey::Lease(id));
                    if let Some(user) = &lease.tenant {
                        state.tenant_leases.remove(user);
                    }
                    self.ended.push(lease);
                }
                self.changes = changes;
            }
            Effect::Raise(alarm) => drop(state.alarms.insert(alarm)),
            Effect::Clear(alarm) => drop(state.alarms.remove(&alarm)),
            Effect::Registry(change) => change_registry(state, change, applied),
            Effect::Level(level) => {
                debug_assert!(level >= state.level, "the level never falls");
                state.level = level;
            }
            Effect::Downgrade(target) => state.downgrade = target,
            Effect::Restore {
                generation,
                revision,
            } => restore(state, generation, revision, applied),
            Effect::Auth(change) => state.auth.commit(change, &mut applied.dirty),
        }
    }

    /// Applies up to `keys_max` of the staged changes, which all belong to one revision. Returns
    /// how many it applied.
    fn apply_staged_changes(&mut self, state: &mut MvccState, keys_max: usize) -> usize {
        let upto = self.changes.len().min(self.made.saturating_add(keys_max));
        if self.made == 0 && upto > 0 {
            state.revision += 1;
        }
        let now = &self.changes[self.made..upto];
        for row in now {
            let key = &row.key;
            let version = Version::of(row);
            debug_assert_eq!(row.at.main, state.revision, "a command has one revision");
            debug_assert!(row.at > state.index.newest(), "a new version comes last");
            let old = state.index.insert(key, version);
            debug_assert!(
                old.is_some() || !version.is_tombstone(),
                "only a live key is deleted"
            );
            let hash = hash::of_version(key, &version);
            let sums = &mut state.sums;
            sums.events = sums.events.wrapping_add(hash);
            if !version.is_tombstone() {
                sums.live = sums.live.wrapping_add(hash);
            }
            if let Some(old) = &old {
                sums.live = sums.live.wrapping_sub(hash::of_version(key, old));
            }
            let old_lease = old.map_or(0, |old| old.lease);
            if old_lease != version.lease {
                if let Some(lease) = state.leases.get_mut(&old_lease) {
                    lease.keys.remove(key);
                }
                if let Some(lease) = state.leases.get_mut(&version.lease) {
                    lease.keys.insert(key.clone());
                }
            }
        }
        let count = now.len();
        self.made = upto;
        state.whole = upto == self.changes.len();
        if state.whole {
            let changes = std::mem::take(&mut self.changes);
            self.made = 0;
            if self.applied.changes.is_empty() {
                self.applied.changes = changes;
            } else {
                self.applied.changes.extend(changes);
            }
        }
        count
    }
}

/// Whether deciding the command may take long. If so, it is decided under a read lock.
fn may_visit_many_keys(state: &MvccState, command: &Command) -> bool {
    let has_many = |id: &i64| {
        state
            .leases
            .get(id)
            .is_some_and(|lease| lease.keys.len() > FEW_KEYS)
    };
    match command {
        Command::DeleteRange(delete) => !delete.range_end.is_empty(),
        Command::Txn(txn) => txn.has_ranges() || txn.operations() > FEW_KEYS,
        Command::LeaseRevoke { id } => has_many(id),
        Command::Expire { lease, .. } => has_many(lease),
        _ => false,
    }
}

/// Admits an entry only if it is the next entry of a live producer, or a lone `Hello` or `Restored`
/// without a producer.
fn admit_in_sequence(state: &MvccState, body: &EntryBody) -> Result<(), EntrySkipReason> {
    if body.producer == Position::NONE {
        let begins = body.seq == 0
            && matches!(
                body.commands[..],
                [Command::Hello(_) | Command::Restored { .. }]
            );
        return if begins {
            Ok(())
        } else {
            Err(EntrySkipReason::Misplaced)
        };
    }
    check_sequence(state, body.producer, body.seq)
}

impl MvccState {
    /// Whether an entry with this header may take effect if it is applied next. If not, every
    /// release skips the entry, whatever follows the header.
    pub fn expects(&self, header: EntryHeader) -> bool {
        if header.producer == Position::NONE {
            header.seq == 0
        } else {
            check_sequence(self, header.producer, header.seq).is_ok()
        }
    }
}

fn check_sequence(state: &MvccState, producer: Position, seq: u64) -> Result<(), EntrySkipReason> {
    let producer = state.producer(producer).ok_or(EntrySkipReason::NotLive)?;
    let expected = producer.last_seq + 1;
    match seq {
        seq if seq < expected => Err(EntrySkipReason::Repeated),
        seq if seq > expected => Err(EntrySkipReason::Early { expected }),
        _ => Ok(()),
    }
}

/// The place of a command in the journal.
#[derive(Clone, Copy)]
struct Place {
    position: Position,
    index: usize,
    /// The entry's producer.
    producer: Position,
}

/// What a command changes.
enum Effect {
    Nothing,
    Write(Vec<Row>),
    Compact(Revision),
    Grant {
        id: i64,
        ttl: i64,
    },
    Renew(i64),
    /// Ends a lease, and with it its keys.
    Revoke {
        id: i64,
        changes: Vec<Row>,
    },
    Raise(Alarm),
    Clear(Alarm),
    Registry(RegistryChange),
    Level(u32),
    Downgrade(Option<String>),
    Restore {
        generation: u64,
        revision: Revision,
    },
    Auth(auth::AuthChange),
}

type Decision = Result<(CommandAnswer, Effect), DecisionStop>;

fn decide(
    state: &MvccState,
    place: Place,
    caller: Option<&Caller>,
    command: &Command,
    values: &dyn ValueReader,
    earlier: &[Row],
) -> Decision {
    state.check_command(caller, command)?;
    let mut draft = DraftChanges::new(state, values, earlier);
    let registry = &state.registry;
    let (answer, change) = match command {
        Command::Put(put) => {
            let prev = draft.put(put)?;
            return Ok((
                CommandAnswer::Put { prev },
                Effect::Write(draft.into_changes()),
            ));
        }
        Command::DeleteRange(delete) => {
            let (deleted, prev) = draft.delete_range(delete);
            return Ok((
                CommandAnswer::DeleteRange { deleted, prev },
                Effect::Write(draft.into_changes()),
            ));
        }
        Command::Txn(txn) => {
            state.check_budget(caller, txn)?;
            let answer = draft.txn(txn)?;
            return Ok((
                CommandAnswer::Txn(answer),
                Effect::Write(draft.into_changes()),
            ));
        }
        Command::Compact { revision } => {
            compaction::check(state, *revision)?;
            return Ok((CommandAnswer::Compact, Effect::Compact(*revision)));
        }
        Command::LeaseGrant { id, ttl } => {
            let id = lease::choose_id(state, *id, place.position, place.index)?;
            return Ok((
                CommandAnswer::LeaseGrant { id, ttl: *ttl },
                Effect::Grant { id, ttl: *ttl },
            ));
        }
        Command::LeaseRevoke { id } => {
            let lease = state.leases.get(id).ok_or(CommandRefusal::LeaseNotFound)?;
            return Ok((CommandAnswer::LeaseRevoke, revoke(*id, lease, draft)));
        }
        Command::KeepAlive { id } => {
            let effect = if state.leases.contains_key(id) {
                Effect::Renew(*id)
            } else {
                Effect::Nothing
            };
            return Ok((lease::keep_alive(state, *id), effect));
        }
        Command::Expire {
            lease: id,
            renewed_at,
        } => {
            let due = state
                .leases
                .get(id)
                .filter(|lease| lease.renewed_at == *renewed_at);
            let effect = due.map_or(Effect::Nothing, |lease| revoke(*id, lease, draft));
            return Ok((
                CommandAnswer::Expire {
                    expired: due.is_some(),
                },
                effect,
            ));
        }
        Command::Alarm {
            action,
            member,
            kind,
        } => {
            let alarm = Alarm {
                kind: *kind,
                member: *member,
            };
            let effect = match action {
                AlarmAction::Activate => Effect::Raise(alarm),
                AlarmAction::Deactivate => Effect::Clear(alarm),
            };
            return Ok((alarms::answer(&state.alarms, *action, alarm), effect));
        }
        Command::RaiseLevel { level } => {
            let announced = state.common_level() >= Some(*level);
            let level = if announced {
                state.level.max(*level)
            } else {
                state.level
            };
            return Ok((CommandAnswer::Level { level }, Effect::Level(level)));
        }
        Command::Downgrade { target } => {
            if target.is_some() && state.downgrade.is_some() {
                return Err(CommandRefusal::DowngradeInProgress.into());
            }
            return Ok((CommandAnswer::Downgrade, Effect::Downgrade(target.clone())));
        }
        Command::Auth(command) => {
            let change = state.auth.decide(command).map_err(CommandRefusal::from)?;
            return Ok((CommandAnswer::Auth, Effect::Auth(change)));
        }
        Command::Note { .. } => return Ok((CommandAnswer::Noted, Effect::Nothing)),
        Command::Restored { .. } if place.producer != Position::NONE => {
            return Err(CommandRefusal::Misplaced.into());
        }
        Command::Restored { generation, .. } if *generation <= state.generation => {
            return Ok((CommandAnswer::Restored { first: false }, Effect::Nothing));
        }
        Command::Restored { generation, raise } => {
            let raised = Revision::try_from(*raise)
                .ok()
                .and_then(|raise| state.revision.checked_add(raise));
            let revision = raised
                .filter(|revision| *revision < REVISION_END)
                .ok_or(CommandRefusal::FutureRevision)?;
            return Ok((
                CommandAnswer::Restored { first: true },
                Effect::Restore {
                    generation: *generation,
                    revision,
                },
            ));
        }
        Command::Hello(hello) if place.producer == Position::NONE => {
            registry.decide_hello(hello, place.position, state.cluster)?
        }
        Command::Hello(_) => return Err(CommandRefusal::Misplaced.into()),
        Command::Gone {
            producer,
            last_entry,
        } => registry.decide_gone(*producer, *last_entry, place.producer),
        Command::MemberAdd {
            peer_urls,
            learner,
            learners_max,
        } => registry.add(
            peer_urls,
            *learner,
            *learners_max,
            place.position,
            place.index,
        )?,
        Command::MemberPromote { id } => registry.promote(*id)?,
        Command::MemberRemove { id, node } => registry.remove(*id, *node)?,
        Command::MemberForget { id } => registry.decide_forget(*id),
        Command::MemberUpdate { id, peer_urls } => registry.update(*id, peer_urls)?,
        Command::MoveLeader { target, term } => registry.move_leader(*target, *term)?,
    };
    Ok((answer, Effect::Registry(change)))
}

/// Revokes a lease: deletes its keys in key order, in one revision. The revision rises only if the
/// lease has keys.
fn revoke(id: i64, lease: &Lease, mut draft: DraftChanges<'_>) -> Effect {
    let keys: Vec<_> = lease.keys.iter().cloned().collect();
    draft.delete_keys(keys);
    Effect::Revoke {
        id,
        changes: draft.into_changes(),
    }
}

/// Resets the state after a restore of the journal.
fn restore(state: &mut MvccState, generation: u64, revision: Revision, applied: &mut ApplyResult) {
    debug_assert!(generation > state.generation, "a restore takes effect once");
    state.generation = generation;
    if revision > state.revision {
        state.revision = revision;
        state.compact_revision = revision;
    }
    state.alarms.clear();
    let mut sum = 0u128;
    for (id, lease) in &mut state.leases {
        lease.renewed_at = applied.position;
        sum = sum.wrapping_add(hash::of_lease(*id, lease));
        applied.dirty.insert(MetaKey::Lease(*id));
    }
    state.sums.leases = sum;
    let change = state.registry.end_all();
    change_registry(state, change, applied);
}

/// Changes producers and members, and updates their part of the state hash: subtracts the hashes of
/// the affected records as they were before the change, and adds their hashes after it.
fn change_registry(state: &mut MvccState, change: RegistryChange, applied: &mut ApplyResult) {
    let members: Vec<u64> = change.members.iter().map(|(id, _)| *id).collect();
    let producers: Vec<Position> = change.producers.iter().map(|(id, _)| *id).collect();
    applied.ended.extend(
        change
            .producers
            .iter()
            .filter(|(_, producer)| producer.is_none())
            .map(|(id, _)| *id),
    );
    let sum = |state: &MvccState| {
        let registry = &state.registry;
        let members = members
            .iter()
            .filter_map(|id| registry.members.get(id).map(|m| hash::of_member(*id, m)));
        let producers = producers.iter().filter_map(|id| {
            registry
                .producers
                .get(id)
                .map(|p| hash::of_producer(*id, p))
        });
        members
            .chain(producers)
            .fold(hash::of_past(registry), u128::wrapping_add)
    };
    let before = sum(state);
    state.registry.commit(change);
    let after = sum(state);
    state.sums.registry = state.sums.registry.wrapping_sub(before).wrapping_add(after);
    debug_assert_eq!(state.sums.registry, hash::of_registry(&state.registry));
    debug_assert!(state.registry.has_one_producer_per_member());
    applied
        .dirty
        .extend(members.into_iter().map(MetaKey::Member));
    applied
        .dirty
        .extend(producers.into_iter().map(MetaKey::Producer));
    applied.dirty.insert(MetaKey::Past);
}

/// Records the entry as the producer's last one, unless a command of the entry ended the producer.
fn update_producer(
    state: &mut MvccState,
    position: Position,
    body: &EntryBody,
    applied: &mut ApplyResult,
) {
    let Some(producer) = state.registry.producers.get_mut(&body.producer) else {
        return;
    };
    let before = hash::of_producer(body.producer, producer);
    debug_assert_eq!(
        body.seq,
        producer.last_seq + 1,
        "the entries of a producer take effect once, and in order"
    );
    producer.last_seq = body.seq;
    producer.last_entry = position;
    if let Some(status_report) = body.status_report {
        producer.level = status_report.level;
        producer.status_report = Some(status_report);
    }
    let after = hash::of_producer(body.producer, producer);
    state.sums.registry = state.sums.registry.wrapping_sub(before).wrapping_add(after);
    applied.dirty.insert(MetaKey::Producer(body.producer));
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("a panic without a message").to_owned()
}
