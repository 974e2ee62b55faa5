//! Checks the answers that clients got against the reference, which is a replay of the journal
//! without any fault.
//!
//! - An acknowledged write has exactly one effect, at the revision in its answer. A refused write
//!   has no effect. A write with an unknown outcome has at most one.
//! - A call sees everything that was answered before the call began, so revisions never go backward
//!   on any adapter. A write takes effect after everything that was answered before the write
//!   began. Together these two rules give strict serializability: revisions put all states in one
//!   order, and the rules make that order agree with real time.
//! - A read returns what existed at the revision that it names.
//! - A watcher receives every change from its start revision on, exactly once, in order, and in
//!   whole revisions. A progress notification never precedes the changes that it covers. A watch is
//!   cancelled with a compaction error only if a compaction really removed revisions that the
//!   watcher had not received.
//! - All adapters have the same state at the same position, and each registered checkpoint has the
//!   same content as a replay of the journal up to its position.
//! - A lease that is kept alive does not end.

use std::collections::BTreeMap;

use super::history::{Call, CallHistory, Note, Operation, Outcome, Watched};
use super::reference::{Effect, Reference, key_value};

pub fn check(reference: &Reference, history: &CallHistory) -> String {
    let calls = history.calls();
    let checker = Checker { reference, history };
    checker.effects(&calls);
    checker.order(&calls);
    for call in &calls {
        checker.content(call);
    }
    let watched = history.all_watched();
    let events: usize = watched.iter().map(|watched| checker.watched(watched)).sum();
    let hashes = history.hashes();
    for (applied, (name, hash)) in &hashes {
        if reference
            .hash_at(*applied)
            .is_some_and(|expected| expected != *hash)
        {
            checker.violated(format!(
                "the state of {name} at {applied} differs from the reference"
            ));
        }
    }
    for (applied, hash) in &reference.reports {
        if reference
            .hash_at(*applied)
            .is_some_and(|expected| expected != *hash)
        {
            checker.violated(format!(
                "the state in a status report at {applied} differs from the reference"
            ));
        }
    }
    let checkpoints = history.checkpoints();
    for (position, content) in &checkpoints {
        match reference.contents.get(position) {
            Some(expected) if expected == content => {}
            Some(_) => checker.violated(format!(
                "the checkpoint at {position} differs from the journal"
            )),
            None => checker.violated(format!(
                "a checkpoint is registered at {position}, but no entry has that position"
            )),
        }
    }
    for lease in history.kept() {
        if let Some((position, _)) = reference.ended.get(&lease) {
            checker.violated(format!(
                "lease {lease} ended at {position} although it was kept alive"
            ));
        }
    }
    let unknown = calls
        .iter()
        .filter(|call| matches!(call.outcome, Outcome::Unknown { .. }))
        .count();
    let expired = reference
        .ended
        .values()
        .filter(|(_, expired)| *expired)
        .count();
    format!(
        "{} calls, {unknown} of them unknown, {} entries applied and {} skipped, revision {}, {events} events watched, \
         {} states compared, {expired} leases expired, {} compactions, {} checkpoints",
        calls.len(),
        reference.taken,
        reference.skipped,
        reference.state.revision(),
        hashes.len() + reference.reports.len(),
        reference.compactions.len(),
        checkpoints.len(),
    )
}

/// Reports writes that took effect more than once. This check works even if the history of calls is
/// incomplete.
pub fn check_duplicates(reference: &Reference, history: &CallHistory) {
    for (tag, effects) in reference
        .effects
        .iter()
        .filter(|(_, effects)| effects.len() > 1)
    {
        let places: Vec<_> = effects.iter().map(|effect| effect.position).collect();
        history.violated(format!("write {tag} took effect at {places:?}"));
    }
}

struct Checker<'a> {
    reference: &'a Reference,
    history: &'a CallHistory,
}

impl Checker<'_> {
    fn violated(&self, why: String) {
        self.history.violated(why);
    }

    /// Checks how often each write took effect, and that the effect matches the answer that the
    /// client got.
    fn effects(&self, calls: &[Call]) {
        let mut unclaimed: std::collections::BTreeSet<_> =
            self.reference.effects.keys().copied().collect();
        for call in calls {
            let Operation::Write(tag) = call.operation else {
                continue;
            };
            unclaimed.remove(&tag);
            let effects: &[Effect] = self
                .reference
                .effects
                .get(&tag)
                .map_or(&[], |effects| effects);
            if effects.len() > 1 {
                let places: Vec<_> = effects.iter().map(|effect| effect.position).collect();
                self.violated(format!(
                    "write {tag} took effect at {places:?}; the client got {:?}",
                    call.outcome
                ));
                continue;
            }
            match (&call.outcome, effects) {
                (Outcome::Done { revision } | Outcome::Decided { revision, .. }, [effect]) => {
                    if effect.reply.revision != *revision || effect.reply.result.is_err() {
                        let reply = &effect.reply;
                        self.violated(format!(
                            "write {tag} got {:?}, but the reference has {reply:?}",
                            call.outcome
                        ));
                    }
                    if let (
                        Outcome::Decided { succeeded, .. },
                        Ok(etcd_state::mvcc::CommandAnswer::Txn(answer)),
                    ) = (&call.outcome, &effect.reply.result)
                        && *succeeded != answer.succeeded
                    {
                        self.violated(format!(
                            "Txn {tag} got succeeded={succeeded}, but the reference has {}",
                            answer.succeeded
                        ));
                    }
                }
                (Outcome::Done { .. } | Outcome::Decided { .. }, _) => {
                    self.violated(format!(
                        "write {tag} got {:?}, but had no effect",
                        call.outcome
                    ));
                }
                (Outcome::Refused { text }, [effect]) if effect.reply.result.is_ok() => {
                    self.violated(format!(
                        "write {tag} was refused ({text}), but took effect at {}",
                        effect.position
                    ));
                }
                _ => {}
            }
        }
        for tag in unclaimed {
            self.violated(format!("write {tag} took effect, but no client sent it"));
        }
    }

    /// Checks real-time order: each answer must reflect everything that any client was told before
    /// the call began.
    fn order(&self, calls: &[Call]) {
        // Starts and ends of calls, in the order in which they happened.
        let mut moments: Vec<(u64, bool, usize)> = Vec::new();
        for (at, call) in calls.iter().enumerate() {
            moments.push((call.called, false, at));
            moments.push((call.answered, true, at));
        }
        moments.sort_unstable();
        let mut newest = 0;
        let mut compacted = 0;
        let mut by_process: BTreeMap<(usize, u32), i64> = BTreeMap::new();
        let mut floors = vec![(0, 0, 0); calls.len()];
        for (_, ended, at) in moments {
            let call = &calls[at];
            if !ended {
                let own = call
                    .process
                    .and_then(|process| by_process.get(&process))
                    .copied()
                    .unwrap_or(0);
                floors[at] = (newest, compacted, own);
                continue;
            }
            let (floor, compact_floor, own_floor) = floors[at];
            self.check_floor(call, floor, compact_floor, own_floor);
            let Some(revision) = call.outcome.revision() else {
                continue;
            };
            if let Some(process) = call.process {
                let own = by_process.entry(process).or_default();
                *own = (*own).max(revision);
            }
            newest = newest.max(revision);
            if let (Operation::Compact { revision }, Outcome::Done { .. }) =
                (&call.operation, &call.outcome)
            {
                compacted = compacted.max(*revision);
            }
        }
    }

    /// Checks one call against the answers that clients had received before the call began. `floor`
    /// is the highest revision in those answers, `compacted` the highest acknowledged compaction,
    /// and `own_floor` the highest revision in the answers from the adapter process that served
    /// this call.
    fn check_floor(&self, call: &Call, floor: i64, compacted: i64, own_floor: i64) {
        if let Operation::Write(tag) = call.operation
            && let Some([effect]) = self.reference.effects.get(&tag).map(|effects| &effects[..])
            && effect.changed
            && effect.reply.revision <= floor
        {
            let revision = effect.reply.revision;
            self.violated(format!(
                "write {tag} took effect at revision {revision}; a client saw {floor} before the call"
            ));
        }
        let serializable = matches!(
            call.operation,
            Operation::Read {
                serializable: true,
                ..
            }
        );
        if let Some(revision) = call.outcome.revision() {
            let least = if serializable { own_floor } else { floor };
            if revision < least {
                self.violated(format!(
                    "{:?} was answered at revision {revision}; a client saw {least} before the call",
                    call.operation
                ));
            }
        }
        match (&call.operation, &call.outcome) {
            (
                Operation::Read {
                    revision,
                    serializable: false,
                    ..
                },
                Outcome::Found { .. },
            ) if *revision > 0 && *revision < compacted => {
                self.violated(format!(
                    "revision {revision} was read after a compaction to {compacted}"
                ));
            }
            (Operation::Read { revision, .. }, Outcome::Refused { text }) => {
                let is_compacted = self
                    .reference
                    .compactions
                    .iter()
                    .any(|compacted| compacted > revision);
                let correct = match text {
                    text if text.contains("compacted") => *revision > 0 && is_compacted,
                    text if text.contains("future") => *revision > floor,
                    _ => false,
                };
                if !correct {
                    self.violated(format!(
                        "{:?} was refused: {text}; a client had seen revision {floor}",
                        call.operation
                    ));
                }
            }
            (Operation::Compact { revision }, Outcome::Done { .. })
                if !self.reference.compactions.contains(revision) =>
            {
                self.violated(format!(
                    "a compaction to {revision} was acknowledged, but is not in the journal"
                ));
            }
            (Operation::Grant { lease }, Outcome::Done { .. })
                if !self.reference.granted.contains_key(lease) =>
            {
                self.violated(format!(
                    "lease {lease} was granted, but is not in the journal"
                ));
            }
            (Operation::Revoke { lease }, Outcome::Done { .. })
                if !self.reference.ended.contains_key(lease) =>
            {
                self.violated(format!("lease {lease} was revoked, but still exists"));
            }
            _ => {}
        }
    }

    /// Compares what a read found with the reference.
    fn content(&self, call: &Call) {
        match (&call.operation, &call.outcome) {
            (
                Operation::Read {
                    key,
                    range_end,
                    revision: requested,
                    limit,
                    ..
                },
                Outcome::Found {
                    revision,
                    kvs,
                    count,
                },
            ) => {
                let at = if *requested > 0 {
                    *requested
                } else {
                    *revision
                };
                let mut expected = self.reference.read(key, range_end, at);
                let all = expected.len() as i64;
                if *limit > 0 {
                    expected.truncate(*limit as usize);
                }
                if expected != *kvs || all != *count {
                    self.violated(format!(
                        "at revision {at} a read found {kvs:?}, {count} in all, instead of {expected:?}"
                    ));
                }
            }
            (
                Operation::Write(tag),
                Outcome::Decided {
                    revision,
                    succeeded: false,
                    found,
                },
            ) => {
                for kv in found {
                    let expected = self.reference.read(&kv.key, &[], *revision);
                    if expected.first() != Some(kv) {
                        self.violated(format!(
                            "Txn {tag} found {kv:?} at revision {revision} instead of {expected:?}"
                        ));
                    }
                }
            }
            _ => {}
        }
    }

    /// Checks the responses that a watcher got, and returns the number of events.
    fn watched(&self, watched: &Watched) -> usize {
        let rows = self.reference.history(&watched.key, &watched.range_end);
        let first_at = |revision: i64| rows.partition_point(|row| row.at.main < revision);
        let name = &watched.name;
        let mut next: Option<i64> = None;
        let mut count = 0;
        for note in &watched.notes {
            match note {
                Note::Began(0) => {}
                Note::Began(from) => next = Some(next.unwrap_or(*from)),
                Note::Created(revision) => next = Some(next.unwrap_or(revision + 1)),
                Note::Events(events) => {
                    let Some(from) = next else {
                        self.violated(format!("{name} got events before its watch was created"));
                        return count;
                    };
                    let mut at = first_at(from);
                    for (deleted, kv) in events {
                        count += 1;
                        let expected = rows.get(at);
                        let same = expected.is_some_and(|row| {
                            if *deleted {
                                row.is_tombstone()
                                    && row.key[..] == kv.key[..]
                                    && row.at.main == kv.mod_revision
                            } else {
                                !row.is_tombstone() && key_value(row) == *kv
                            }
                        });
                        if !same {
                            self.violated(format!(
                                "{name} at {from} got {kv:?} (deleted: {deleted}) instead of {expected:?}"
                            ));
                            return count;
                        }
                        at += 1;
                    }
                    let Some((_, last)) = events.last() else {
                        continue;
                    };
                    if rows
                        .get(at)
                        .is_some_and(|row| row.at.main == last.mod_revision)
                    {
                        self.violated(format!(
                            "{name} got only a part of revision {}",
                            last.mod_revision
                        ));
                    }
                    next = Some(last.mod_revision + 1);
                }
                Note::Progress(revision) => {
                    let Some(from) = next else { continue };
                    if let Some(row) = rows
                        .get(first_at(from))
                        .filter(|row| row.at.main <= *revision)
                    {
                        self.violated(format!(
                            "{name} got a progress notification for {revision}, but not {row:?}"
                        ));
                    }
                    next = Some(from.max(revision + 1));
                }
                Note::Compacted(revision) => {
                    if !self.reference.compactions.contains(revision)
                        || next.is_none_or(|next| next >= *revision)
                    {
                        self.violated(format!(
                            "{name} at {next:?} was cancelled because of a compaction to {revision}"
                        ));
                    }
                    next = Some(*revision);
                }
            }
        }
        count
    }
}
