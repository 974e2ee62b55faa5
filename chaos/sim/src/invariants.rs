//! Invariants that are checked while the cluster runs.
//!
//! The answers that clients got are checked at the end, by [`local_cluster::check`]. This module
//! checks four invariants immediately: all readers receive the same entry at a given position; all
//! nodes agree on the term of a committed position; a term has at most one leader; and a durable
//! vote survives a restart. [`super::world::World::check_tail`] checks a fifth: a tail check
//! returns every node's tail, and nothing uncommitted.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use journal_client::{EntryRun, TailEntry};
use journal_log::{LogId, Vote};
use journal_server::journal::RaftGroup;
use journal_server::raft::RaftRole;
use parking_lot::Mutex;
use proto::Position;

use super::panics;
use super::trace::Trace;

/// Clones share their state.
#[derive(Clone)]
pub struct Invariants(Arc<Inner>);

struct Inner {
    trace: Trace,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// What readers received, by position. `None` means that a reader found the position to hold no
    /// entry.
    received: BTreeMap<u64, Option<TailEntry>>,
    /// The term of each position that some node reported as committed, by group and position.
    committed: BTreeMap<(u64, u64), u64>,
    /// The leader, by group and term.
    leaders: BTreeMap<(u64, u64), u64>,
    /// The highest durable vote, by node id and group.
    votes: BTreeMap<(u64, u64), Vote>,
    violations: Vec<String>,
}

/// Whether a node's vote may change from `old` to `new`. A node votes once per term. Within that
/// term, the vote may change only by becoming `committed`, which records that a candidate won the
/// election.
fn may_follow(old: &Vote, new: &Vote) -> bool {
    new.term > old.term || new == old || (new.term == old.term && new.committed && !old.committed)
}

impl Invariants {
    pub fn new(trace: Trace) -> Invariants {
        Invariants(Arc::new(Inner {
            trace,
            state: Mutex::default(),
        }))
    }

    /// Records a violated invariant.
    pub fn violated(&self, why: String) {
        panics::on_violation();
        self.0.trace.event(format_args!("BROKEN: {why}"));
        self.0.state.lock().violations.push(why);
    }

    /// All violations so far.
    pub fn violations(&self) -> Vec<String> {
        self.0.state.lock().violations.clone()
    }

    /// Checks a run of entries that a reader received.
    pub fn check_run(&self, reader: &str, run: &EntryRun) {
        let mut violation = None;
        {
            let mut state = self.0.state.lock();
            let entries: BTreeMap<u64, &TailEntry> = run
                .entries
                .iter()
                .map(|entry| (entry.position.0, entry))
                .collect();
            if let Some(outside) = entries
                .keys()
                .find(|at| **at < run.from.0 || **at >= run.to.0)
            {
                violation = Some(format!(
                    "{reader} received position {outside} in a run of [{}, {})",
                    run.from, run.to
                ));
            }
            for position in run.from.0..run.to.0 {
                let now = entries.get(&position).map(|entry| (*entry).clone());
                match state.received.get(&position) {
                    None => drop(state.received.insert(position, now)),
                    Some(before) if *before == now => {}
                    Some(before) => {
                        let name = |received: &Option<TailEntry>| match received {
                            None => "nothing".to_owned(),
                            Some(TailEntry {
                                payload, time_ms, ..
                            }) => {
                                format!(
                                    "{:?} of {time_ms}",
                                    local_cluster::check::history::EntryId::of(payload)
                                )
                            }
                        };
                        violation = Some(format!(
                            "{reader} received {} at {position}, but an earlier read returned {}",
                            name(&now),
                            name(before)
                        ));
                    }
                }
            }
        }
        if let Some(violation) = violation {
            self.violated(violation);
        }
    }

    /// The position after the last one that any reader received.
    pub fn received_to(&self) -> Position {
        Position(
            self.0
                .state
                .lock()
                .received
                .keys()
                .next_back()
                .map_or(0, |last| last + 1),
        )
    }

    /// All entries that readers received, by position.
    pub fn entries(&self) -> Vec<(Position, Bytes)> {
        let state = self.0.state.lock();
        let entries = state
            .received
            .iter()
            .filter_map(|(at, received)| Some((Position(*at), received.as_ref()?.payload.clone())));
        entries.collect()
    }

    /// Checks the current state of a group on a node.
    pub fn check_group(&self, name: &str, group: &RaftGroup) {
        let progress = group.progress();
        let status = group.status();
        let id = group.id();
        if progress.tail_term > 0 {
            let at = progress.tail - 1;
            let held = group.replica().log().log_id_at(at);
            // `held` is `None` if the entry was trimmed after it was committed. That is no
            // violation.
            if held.is_some_and(|held| held != LogId::new(progress.tail_term, at)) {
                self.violated(format!(
                    "{name}: group {id} reports {at} of term {} as committed, but has {held:?}",
                    progress.tail_term
                ));
            }
            self.committed(name, id, at, progress.tail_term);
        }
        if status.role == RaftRole::Leader {
            let node = group.replica().node();
            let leader = *self
                .0
                .state
                .lock()
                .leaders
                .entry((id, status.term))
                .or_insert(node);
            if leader != node {
                let term = status.term;
                self.violated(format!(
                    "group {id} has two leaders of term {term}: {leader:x} and {node:x} ({name})"
                ));
            }
        }
    }

    /// Checks a position that a node reports as committed.
    pub fn committed(&self, name: &str, group: u64, at: u64, term: u64) {
        let before = *self
            .0
            .state
            .lock()
            .committed
            .entry((group, at))
            .or_insert(term);
        if before != term {
            self.violated(format!(
                "{name}: position {at} of group {group} has term {term}, but term {before} was committed there"
            ));
        }
    }

    /// Records a vote that is durable on the node.
    pub fn vote_is_durable(&self, node: u64, group: u64, vote: Vote) {
        let mut state = self.0.state.lock();
        let known = state.votes.entry((node, group)).or_insert(vote);
        if may_follow(known, &vote) {
            *known = vote;
        }
    }

    /// Checks the vote that a node has after a restart.
    pub fn check_vote(&self, name: &str, node: u64, group: u64, vote: Option<Vote>) {
        let known = self.0.state.lock().votes.get(&(node, group)).copied();
        if let Some(known) = known
            && !vote.is_some_and(|vote| may_follow(&known, &vote))
        {
            self.violated(format!(
                "{name}: group {group} has the vote {vote:?}, but {known:?} was durable there"
            ));
        }
    }
}
