//! Decides whether a node may cut a damaged entry that no peer can return. To cut an entry is to
//! truncate the log before it. This module does no I/O.
//!
//! Let E be the first entry of the hole. This node may have acknowledged E. If a leader counted
//! that acknowledgement, E may be committed, and cutting E could lose it. So E is cut only if it is
//! certain that no leader has counted, or can ever count, this node's copy. A follower that
//! delivers E after a notice counts as its leader would, and in the same term, so "leader" below
//! includes it.
//!
//! # The rule
//!
//! `b` is the newest term in which this node may have acknowledged E. It is the higher of two
//! terms:
//!
//! - The term of the last entry in the hole. E is the hole's first entry, so E has this term or an
//!   earlier one.
//! - The term of this node's durable vote, if that vote is for an established leader (`committed`).
//!   If the vote is only a promise to a candidate, take the vote's term minus one, because a node
//!   acknowledges entries only to an established leader.
//!
//! A voter *rules E out* if its durable vote has a term above `b`, and its log lacks E: the log
//! ends before the position of E, or has another entry there. A log that is trimmed or damaged
//! there proves nothing.
//!
//! The *voter sets* are those of the last membership below E: one set, or two during a change
//! (joint consensus). This node reads that membership from its own log. The chain checksum proves
//! that the membership and E belong to the same log.
//!
//! E may be cut if a majority of every voter set rules E out. Half of a set is not enough, because
//! the other half may be a majority once one voter is added or removed. Before the cut, this node
//! takes the newest vote among the voters that rule E out, and stores it as its own vote.
//!
//! # Why this is safe
//!
//! Assume that a leader of term `t` commits E, and counts this node's acknowledgement.
//!
//! - Case `t` > `b`. By the definition of `b`, this node has not acknowledged E in term `t`, and it
//!   will not do so before it has stored E again. So the leader did not count the damaged copy.
//! - Case `t` <= `b`.
//!   1. A majority has acknowledged E in term `t`. It is a majority of one of the voter sets, or of
//!      a set to which openraft changes in a single step. It does that only if every old majority
//!      overlaps every new one, as when one voter is added or removed, or when one of two or four
//!      is replaced. Any other set takes over only after such a majority has committed a
//!      membership at or above E.
//!   2. This majority overlaps every majority of that voter set. So by the rule, it contains a
//!      voter V that rules E out.
//!   3. V has voted in a term above `b`, and so above `t`. After that vote V can never acknowledge
//!      anything in term `t`. So V acknowledged E before that vote.
//!   4. V lacks E now. So a leader of a term above `t`, whose log lacks E, has removed E from the
//!      log of V.
//!   5. But every leader of a term above `t` holds all entries that were committed in `t`. This is
//!      a contradiction.
//!
//! Only the *durable* vote and log of V count, because both must survive a crash of V.
//!
//! By storing the newer vote before the cut, this node stops acknowledging entries to any leader of
//! a term up to `b`. Such a leader might believe that this node still has E.
//!
//! The rule compares the term of V's vote with `b`. Comparing it with the term of E would be
//! unsafe, because the leader of a later term may have sent E to this node again, and may still
//! lead. That leader may have this node's acknowledgement already, and may commit E as soon as V
//! receives it.
//!
//! In a hole of several positions, E is the first entry. The cut removes all later entries, too.
//! That is safe because they can be committed only if E is.

use std::collections::BTreeSet;

use super::ask::PeerAnswer;
use crate::journal::repair::registry::RepairAnswer;
use journal_log::{Hole, LogId, Vote};

/// The facts about this node's lowest hole that decide whether it may be cut.
#[derive(Debug, Clone)]
pub struct HoleFacts {
    /// First position of the lowest hole.
    pub first: u64,
    /// The log id at `first`, if it is known.
    pub identity: Option<LogId>,
    /// The log id at the hole's last position. No entry in the hole has a later term.
    pub after: LogId,
    /// This node's own durable vote.
    pub vote: Option<Vote>,
    /// The voters in force below `first`: one set, or two while they change.
    pub voters: Vec<BTreeSet<u64>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CutDecision {
    /// Store this vote, then cut.
    Cut { vote: Vote },
    /// The entry may be committed.
    Wait,
}

impl HoleFacts {
    pub fn new(hole: &Hole, vote: Option<Vote>, voters: Vec<BTreeSet<u64>>) -> HoleFacts {
        let identity = hole
            .identities
            .as_ref()
            .and_then(|ids| ids.first().copied());
        HoleFacts {
            first: hole.first,
            identity,
            after: hole.after,
            vote,
            voters,
        }
    }

    /// Whether at least one member rules the entry out. A cut needs such a member, so the caller
    /// looks up the voter sets only if this returns true.
    pub fn is_ruled_out_by_any(&self, answers: &[PeerAnswer]) -> bool {
        self.ruled_out_by(answers).next().is_some()
    }

    /// The members that rule the entry out, and their votes.
    fn ruled_out_by<'a>(
        &'a self,
        answers: &'a [PeerAnswer],
    ) -> impl Iterator<Item = (u64, Vote)> + 'a {
        let bound = self.acknowledged_upto();
        answers.iter().filter_map(move |answer| {
            let state = answer.state.as_ref().ok()?;
            let vote = state.vote.filter(|vote| vote.term > bound)?;
            (state.first <= self.first && self.proves_entry_missing(state))
                .then_some((answer.source.node, vote))
        })
    }

    /// Applies the rule to the answers of the other members.
    pub fn decide_cut(&self, answers: &[PeerAnswer]) -> CutDecision {
        let mut without = BTreeSet::new();
        let mut newest: Option<Vote> = None;
        for (node, vote) in self.ruled_out_by(answers) {
            without.insert(node);
            newest = newest
                .filter(|newest| newest.term >= vote.term)
                .or(Some(vote));
        }
        let blocked = |voters: &BTreeSet<u64>| {
            let left = voters.difference(&without).count();
            !voters.is_empty() && left * 2 < voters.len()
        };
        let all_blocked = !self.voters.is_empty() && self.voters.iter().all(blocked);
        match newest {
            // Store the vote as uncommitted (a promise only), because no leader of that term has
            // contacted this node.
            Some(vote) if all_blocked => CutDecision::Cut {
                vote: Vote {
                    committed: false,
                    ..vote
                },
            },
            _ => CutDecision::Wait,
        }
    }

    /// The newest term in which this node may have acknowledged anything: `b` in the rule.
    fn acknowledged_upto(&self) -> u64 {
        let own = match self.vote {
            Some(vote) if vote.committed => vote.term,
            Some(vote) => vote.term.saturating_sub(1),
            None => 0,
        };
        own.max(self.after.term)
    }

    /// Whether a member's answer proves that its log lacks the entry.
    fn proves_entry_missing(&self, state: &RepairAnswer) -> bool {
        if state.last.is_none_or(|last| last.position < self.first) {
            return true;
        }
        let there = state
            .entries
            .iter()
            .map(|entry| entry.id)
            .find(|id| id.position == self.first);
        match (there, self.identity) {
            (Some(there), Some(own)) => there != own,
            (Some(there), None) => there.term > self.after.term,
            // The entry is damaged on that member, too, or its answer does not include the
            // position.
            (None, _) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::ask::RepairSource;
    use super::*;
    use journal_log::{EntryKind, LogEntry};

    fn case(voters: &[&[u64]]) -> HoleFacts {
        HoleFacts {
            first: 10,
            identity: Some(LogId::new(5, 10)),
            after: LogId::new(5, 12),
            vote: Some(Vote {
                term: 5,
                node: 1,
                committed: true,
            }),
            voters: voters
                .iter()
                .map(|set| set.iter().copied().collect())
                .collect(),
        }
    }

    fn answer(node: u64, vote_term: u64, last: LogId) -> PeerAnswer {
        let vote = Some(Vote {
            term: vote_term,
            node,
            committed: true,
        });
        let entries = match last.position {
            10.. => vec![LogEntry::new(
                LogId::new(last.term, 10),
                EntryKind::Entry,
                "x",
            )],
            _ => Vec::new(),
        };
        let source = RepairSource {
            node,
            name: format!("n{node}"),
            address: String::new(),
        };
        PeerAnswer {
            source,
            state: Ok(RepairAnswer {
                entries,
                vote,
                last: Some(last),
                ..RepairAnswer::default()
            }),
        }
    }

    fn cut(node: u64, term: u64) -> CutDecision {
        CutDecision::Cut {
            vote: Vote {
                term,
                node,
                committed: false,
            },
        }
    }

    const THREE: &[&[u64]] = &[&[1, 2, 3]];

    #[test]
    fn two_of_three_voters_must_rule_the_entry_out() {
        let shorter = LogId::new(5, 9);
        assert_eq!(
            case(THREE).decide_cut(&[answer(2, 6, shorter), answer(3, 7, shorter)]),
            cut(3, 7)
        );
        assert_eq!(
            case(THREE).decide_cut(&[answer(2, 6, shorter)]),
            CutDecision::Wait
        );
        assert_eq!(case(THREE).decide_cut(&[]), CutDecision::Wait);
    }

    #[test]
    fn a_voter_in_the_entrys_term_may_still_receive_it() {
        let shorter = LogId::new(5, 9);
        assert_eq!(
            case(THREE).decide_cut(&[answer(2, 5, shorter), answer(3, 7, shorter)]),
            CutDecision::Wait
        );
    }

    #[test]
    fn a_voter_of_a_former_leader_does_not_prove_absence() {
        let shorter = LogId::new(4, 9);
        let mut case = case(THREE);
        // The entry has term 5, but this node may have acknowledged it again to the leader of
        // term 8. So only a vote above term 8 rules the entry out.
        case.vote = Some(Vote {
            term: 8,
            node: 2,
            committed: true,
        });
        assert_eq!(
            case.decide_cut(&[answer(2, 8, shorter), answer(3, 8, shorter)]),
            CutDecision::Wait
        );
        assert_eq!(
            case.decide_cut(&[answer(2, 9, shorter), answer(3, 9, shorter)]),
            cut(2, 9)
        );
        // A node that has only voted for a candidate has acknowledged nothing in that term.
        case.vote = Some(Vote {
            term: 8,
            node: 1,
            committed: false,
        });
        assert_eq!(
            case.decide_cut(&[answer(2, 8, shorter), answer(3, 8, shorter)]),
            cut(2, 8)
        );
        assert_eq!(
            case.decide_cut(&[answer(2, 7, shorter), answer(3, 8, shorter)]),
            CutDecision::Wait
        );
    }

    #[test]
    fn a_conflicting_entry_proves_absence_a_hole_does_not() {
        let shorter = LogId::new(5, 9);
        let other = LogId::new(6, 20);
        assert_eq!(
            case(THREE).decide_cut(&[answer(2, 6, shorter), answer(3, 6, other)]),
            cut(2, 6)
        );
        let same = LogId::new(5, 20);
        assert_eq!(
            case(THREE).decide_cut(&[answer(2, 6, shorter), answer(3, 6, same)]),
            CutDecision::Wait
        );
        let mut damaged = answer(3, 6, other);
        damaged.state = damaged.state.map(|state| RepairAnswer {
            entries: Vec::new(),
            damaged: vec![10],
            ..state
        });
        assert_eq!(
            case(THREE).decide_cut(&[answer(2, 6, shorter), damaged]),
            CutDecision::Wait
        );
        let mut trimmed = answer(3, 6, other);
        trimmed.state = trimmed
            .state
            .map(|state| RepairAnswer { first: 15, ..state });
        assert_eq!(
            case(THREE).decide_cut(&[answer(2, 6, shorter), trimmed]),
            CutDecision::Wait
        );
    }

    #[test]
    fn only_a_later_term_proves_that_an_entry_is_missing() {
        let mut case = case(THREE);
        case.identity = None;
        assert_eq!(
            case.decide_cut(&[
                answer(2, 7, LogId::new(5, 9)),
                answer(3, 7, LogId::new(6, 10))
            ]),
            cut(2, 7)
        );
        assert_eq!(
            case.decide_cut(&[
                answer(2, 7, LogId::new(5, 9)),
                answer(3, 7, LogId::new(4, 10))
            ]),
            CutDecision::Wait
        );
    }

    #[test]
    fn both_voter_sets_count_during_a_change() {
        let shorter = LogId::new(5, 9);
        let joint: &[&[u64]] = &[&[1, 2, 3], &[1, 2, 4]];
        assert_eq!(
            case(joint).decide_cut(&[answer(2, 6, shorter), answer(3, 6, shorter)]),
            CutDecision::Wait
        );
        let all = [
            answer(2, 6, shorter),
            answer(3, 6, shorter),
            answer(4, 7, shorter),
        ];
        assert_eq!(case(joint).decide_cut(&all), cut(4, 7));
    }

    /// Nodes 1 and 2 alone may have committed the entry, together with the removal of node 4.
    #[test]
    fn half_of_the_voters_cannot_rule_an_entry_out() {
        let four = case(&[&[1, 2, 3, 4]]);
        let answers = [2, 3, 4].map(|node| answer(node, 6, LogId::new(5, 9)));
        assert_eq!(four.decide_cut(&answers[1..]), CutDecision::Wait);
        assert_eq!(four.decide_cut(&answers), cut(2, 6));
    }

    #[test]
    fn learners_do_not_count() {
        let shorter = LogId::new(5, 9);
        assert_eq!(
            case(THREE).decide_cut(&[answer(2, 6, shorter), answer(9, 6, shorter)]),
            CutDecision::Wait
        );
        assert_eq!(
            case(&[]).decide_cut(&[answer(2, 6, shorter), answer(3, 6, shorter)]),
            CutDecision::Wait
        );
    }
}
