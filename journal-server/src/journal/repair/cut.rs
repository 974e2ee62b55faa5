//! When may a node give up an entry that it held and cannot read any more? Pure.
//!
//! An entry E, damaged here, may have been acknowledged by this node. If a leader counted that acknowledgement, E may
//! be committed, and cutting E could lose it. So E is cut only if it is certain that no leader has counted, or can ever
//! count, this node's copy.
//!
//! **The rule.** Let `b` be the newest term in which this node may have acknowledged E: the term of E, or
//! that of the node's own durable vote if the vote is a leader's (a node acknowledges only under such a
//! vote; a vote that is a mere promise to a candidate has acknowledged nothing in its term). A voter
//! *never had it* if its log lacks E while its durable vote is of a term above `b`. E may be cut if,
//! without those voters, no set of the voters in force below E has a majority left. Before the cut the
//! node makes the newest of their votes its own.
//!
//! **Why this is safe.** Assume that a leader L of term `t` has E committed, counting this node.
//! - If `t` > `b`: this node acknowledges nothing above `b` before it stores E anew. So L did not count it.
//! - If `t` <= `b`: E needs a majority of at least one set of voters in force below it. (One is enough where E itself
//!   ends a change of voters: from that entry on the new set decides alone, and it is one of the two below. Any other
//!   set takes over only through a joint one, whose entry needs a majority of the older set too.) So one of the voters
//!   that never had it, V, has acknowledged E in term `t`. V has since voted in a term above `b` >= `t`, and cannot
//!   have acknowledged E in term `t` after that vote. So it did before, and a leader M of a term above `t`, whose log
//!   lacks E, removed E from V's log. But the log of every leader above `t` holds what was committed in `t`. A
//!   contradiction; and V, bound by its vote, gives no such acknowledgement later.
//! - V's *durable* vote and log count, because both must outlive a crash of V.
//! - The vote that this node stores keeps it from acknowledging anything again to a leader of a term up to `b`, which
//!   might believe that this node still has E.
//!
//! It is not enough that the voter's term is above the term of E, because a later leader, which still leads, may have
//! sent E again: it has this node's acknowledgement and lacks only V's.
//!
//! In a hole of several positions only the first one is judged, because the others cannot be committed without it. The
//! voters in force are those of the last membership below it: in the same log, by the chain.

use std::collections::BTreeSet;

use super::ask::PeerAnswer;
use crate::journal::repairs::Answer;
use journal_log::{Hole, LogId, Vote};

/// The facts about this node's lowest hole that decide whether it may be cut.
#[derive(Debug, Clone)]
pub struct HoleFacts {
    /// First position of the lowest hole.
    pub first: u64,
    /// The id there, where it is known.
    pub identity: Option<LogId>,
    /// The last id of the hole: no entry in it is of a later term.
    pub after: LogId,
    /// This node's own durable vote.
    pub vote: Option<Vote>,
    /// The voters in force below `first`: one set, or two while they change.
    pub voters: Vec<BTreeSet<u64>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// Store this vote, then cut.
    Cut { vote: Vote },
    /// The entry may be committed.
    Wait,
}

impl HoleFacts {
    pub fn new(hole: &Hole, vote: Option<Vote>, voters: Vec<BTreeSet<u64>>) -> HoleFacts {
        let identity = hole.identities.as_ref().and_then(|ids| ids.first().copied());
        HoleFacts { first: hole.first, identity, after: hole.after, vote, voters }
    }

    /// Whether any member never had the entry. If none did, the voters in force need not be looked up.
    pub fn is_ruled_out_by_any(&self, answers: &[PeerAnswer]) -> bool {
        self.ruled_out_by(answers).next().is_some()
    }

    /// The members that never had the entry, and their votes.
    fn ruled_out_by<'a>(&'a self, answers: &'a [PeerAnswer]) -> impl Iterator<Item = (u64, Vote)> + 'a {
        let bound = self.acknowledged_upto();
        answers.iter().filter_map(move |answer| {
            let state = answer.state.as_ref().ok()?;
            let vote = state.vote.filter(|vote| vote.term > bound)?;
            (state.first <= self.first && self.lacks(state)).then_some((answer.source.node, vote))
        })
    }

    pub fn rule(&self, answers: &[PeerAnswer]) -> Decision {
        let mut without = BTreeSet::new();
        let mut newest: Option<Vote> = None;
        for (node, vote) in self.ruled_out_by(answers) {
            without.insert(node);
            newest = newest.filter(|newest| newest.term >= vote.term).or(Some(vote));
        }
        let blocked = |voters: &BTreeSet<u64>| {
            let left = voters.difference(&without).count();
            !voters.is_empty() && left * 2 <= voters.len()
        };
        let all_blocked = !self.voters.is_empty() && self.voters.iter().all(blocked);
        match newest {
            // Stored as a promise only: the leader of that term has to prove itself to this node as to any other.
            Some(vote) if all_blocked => Decision::Cut { vote: Vote { committed: false, ..vote } },
            _ => Decision::Wait,
        }
    }

    /// The newest term in which this node may have acknowledged anything.
    fn acknowledged_upto(&self) -> u64 {
        let own = match self.vote {
            Some(vote) if vote.committed => vote.term,
            Some(vote) => vote.term.saturating_sub(1),
            None => 0,
        };
        own.max(self.after.term)
    }

    fn lacks(&self, state: &Answer) -> bool {
        if state.last.is_none_or(|last| last.position < self.first) {
            return true;
        }
        let there = state.entries.iter().map(|entry| entry.id).find(|id| id.position == self.first);
        match (there, self.identity) {
            (Some(there), Some(own)) => there != own,
            (Some(there), None) => there.term > self.after.term,
            // Damaged there too, or missing in the answer.
            (None, _) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::ask::Source;
    use super::*;
    use journal_log::{Kind, LogEntry};

    fn case(voters: &[&[u64]]) -> HoleFacts {
        HoleFacts {
            first: 10,
            identity: Some(LogId::new(5, 10)),
            after: LogId::new(5, 12),
            vote: Some(Vote { term: 5, node: 1, committed: true }),
            voters: voters.iter().map(|set| set.iter().copied().collect()).collect(),
        }
    }

    fn answer(node: u64, vote_term: u64, last: LogId) -> PeerAnswer {
        let vote = Some(Vote { term: vote_term, node, committed: true });
        let entries = match last.position {
            10.. => vec![LogEntry::new(LogId::new(last.term, 10), Kind::Entry, "x")],
            _ => Vec::new(),
        };
        let source = Source { node, name: format!("n{node}"), address: String::new() };
        PeerAnswer { source, state: Ok(Answer { entries, vote, last: Some(last), ..Answer::default() }) }
    }

    fn cut(node: u64, term: u64) -> Decision {
        Decision::Cut { vote: Vote { term, node, committed: false } }
    }

    const THREE: &[&[u64]] = &[&[1, 2, 3]];

    #[test]
    fn two_of_three_voters_must_rule_the_entry_out() {
        let shorter = LogId::new(5, 9);
        assert_eq!(case(THREE).rule(&[answer(2, 6, shorter), answer(3, 7, shorter)]), cut(3, 7));
        assert_eq!(case(THREE).rule(&[answer(2, 6, shorter)]), Decision::Wait);
        assert_eq!(case(THREE).rule(&[]), Decision::Wait);
    }

    #[test]
    fn a_voter_of_the_entrys_own_term_may_still_be_given_it() {
        let shorter = LogId::new(5, 9);
        assert_eq!(case(THREE).rule(&[answer(2, 5, shorter), answer(3, 7, shorter)]), Decision::Wait);
    }

    #[test]
    fn a_voter_of_a_former_leader_does_not_prove_absence() {
        let shorter = LogId::new(4, 9);
        let mut case = case(THREE);
        // The entry is of term 5, and a leader of term 8 may have had it acknowledged once more.
        case.vote = Some(Vote { term: 8, node: 2, committed: true });
        assert_eq!(case.rule(&[answer(2, 8, shorter), answer(3, 8, shorter)]), Decision::Wait);
        assert_eq!(case.rule(&[answer(2, 9, shorter), answer(3, 9, shorter)]), cut(2, 9));
        // A promise has acknowledged nothing.
        case.vote = Some(Vote { term: 8, node: 1, committed: false });
        assert_eq!(case.rule(&[answer(2, 8, shorter), answer(3, 8, shorter)]), cut(2, 8));
        assert_eq!(case.rule(&[answer(2, 7, shorter), answer(3, 8, shorter)]), Decision::Wait);
    }

    #[test]
    fn a_conflicting_entry_proves_absence_a_hole_does_not() {
        let (shorter, other) = (LogId::new(5, 9), LogId::new(6, 20));
        assert_eq!(case(THREE).rule(&[answer(2, 6, shorter), answer(3, 6, other)]), cut(2, 6));
        let same = LogId::new(5, 20);
        assert_eq!(case(THREE).rule(&[answer(2, 6, shorter), answer(3, 6, same)]), Decision::Wait);
        let mut damaged = answer(3, 6, other);
        damaged.state = damaged.state.map(|state| Answer { entries: Vec::new(), damaged: vec![10], ..state });
        assert_eq!(case(THREE).rule(&[answer(2, 6, shorter), damaged]), Decision::Wait);
        let mut trimmed = answer(3, 6, other);
        trimmed.state = trimmed.state.map(|state| Answer { first: 15, ..state });
        assert_eq!(case(THREE).rule(&[answer(2, 6, shorter), trimmed]), Decision::Wait);
    }

    #[test]
    fn only_a_later_term_proves_that_an_entry_is_missing() {
        let mut case = case(THREE);
        case.identity = None;
        assert_eq!(case.rule(&[answer(2, 7, LogId::new(5, 9)), answer(3, 7, LogId::new(6, 10))]), cut(2, 7));
        assert_eq!(case.rule(&[answer(2, 7, LogId::new(5, 9)), answer(3, 7, LogId::new(4, 10))]), Decision::Wait);
    }

    #[test]
    fn both_voter_sets_count_during_a_change() {
        let shorter = LogId::new(5, 9);
        let joint: &[&[u64]] = &[&[1, 2, 3], &[1, 2, 4]];
        assert_eq!(case(joint).rule(&[answer(2, 6, shorter), answer(3, 6, shorter)]), Decision::Wait);
        let all = [answer(2, 6, shorter), answer(3, 6, shorter), answer(4, 7, shorter)];
        assert_eq!(case(joint).rule(&all), cut(4, 7));
    }

    #[test]
    fn learners_do_not_count() {
        let shorter = LogId::new(5, 9);
        assert_eq!(case(THREE).rule(&[answer(2, 6, shorter), answer(9, 6, shorter)]), Decision::Wait);
        assert_eq!(case(&[]).rule(&[answer(2, 6, shorter), answer(3, 6, shorter)]), Decision::Wait);
    }
}
