//! Chooses the successor for a leadership transfer. It does no I/O.
//!
//! A leadership moves only to a voter that can take over at once: its disk is healthy, and it has
//! acknowledged nearly all of the leader's log in the current term. A transfer to any other node is
//! worse than no transfer, because appends would stall until the next election.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::refusal::{Refusal, RefusalReason};

/// Positions by which a successor may lag behind the leader's log. A follower that lags further
/// would need longer to catch up than an election would take.
const LAG_MAX: u64 = 4096;

/// The voters and their replication progress, from which a leader chooses a successor.
#[derive(Debug, Clone, Default)]
pub struct SuccessorCandidates {
    /// The voters, without the leader and without quarantined nodes.
    pub voters: BTreeSet<u64>,
    /// The last position that each follower has acknowledged to this leader, in its term.
    pub matched: BTreeMap<u64, u64>,
    /// The last position of the leader's log.
    pub last: u64,
}

impl SuccessorCandidates {
    /// Chooses the successor, which must be a voter that passes `is_healthy` and is nearly caught
    /// up. If a node is `requested`, only that node is considered. Otherwise the one with the
    /// longest log is chosen.
    pub fn successor(
        &self,
        requested: Option<u64>,
        is_healthy: impl Fn(u64) -> bool,
    ) -> Result<u64, Refusal> {
        let refuse = |why: String| Err(Refusal::new(RefusalReason::Invalid, why));
        if let Some(node) = requested {
            return match () {
                () if !self.voters.contains(&node) => {
                    refuse("that node is not a voter that can take over the leadership".into())
                }
                () if !is_healthy(node) => {
                    refuse("that node has an unhealthy disk, or is not reachable".into())
                }
                () if !self.holds_enough(node) => {
                    refuse("that node is too far behind to lead".into())
                }
                () => Ok(node),
            };
        }
        let able = self
            .voters
            .iter()
            .copied()
            .filter(|node| is_healthy(*node) && self.holds_enough(*node));
        match able.max_by_key(|node| self.matched.get(node)) {
            Some(node) => Ok(node),
            None => refuse("no other voter is healthy and caught up".into()),
        }
    }

    /// The voters to ask, in this order, if `chosen` does not take over. Healthy voters come first.
    pub fn fallbacks(&self, chosen: u64, is_healthy: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut others: Vec<u64> = self
            .voters
            .iter()
            .copied()
            .filter(|node| *node != chosen)
            .collect();
        others.sort_by_key(|node| Reverse((is_healthy(*node), self.matched.get(node))));
        others
    }

    fn holds_enough(&self, node: u64) -> bool {
        self.matched
            .get(&node)
            .is_some_and(|matched| matched.saturating_add(LAG_MAX) >= self.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidates(matched: &[(u64, u64)]) -> SuccessorCandidates {
        SuccessorCandidates {
            voters: BTreeSet::from([2, 3, 4]),
            matched: matched.iter().copied().collect(),
            last: 10_000,
        }
    }

    #[test]
    fn the_voter_with_the_longest_log_takes_over() {
        assert_eq!(
            candidates(&[(2, 9_000), (3, 10_000), (4, 8_000)]).successor(None, |_| true),
            Ok(3)
        );
    }

    #[test]
    fn a_slow_disk_never_takes_over_however_much_it_holds() {
        let candidates = candidates(&[(2, 9_000), (3, 10_000)]);
        assert_eq!(candidates.successor(None, |node| node != 3), Ok(2));
        assert!(
            candidates.successor(Some(3), |node| node != 3).is_err(),
            "not even when it is named"
        );
        assert!(candidates.successor(None, |_| false).is_err());
    }

    #[test]
    fn a_voter_that_acknowledged_nothing_does_not_take_over() {
        assert!(candidates(&[]).successor(None, |_| true).is_err());
        assert!(
            candidates(&[(2, 9_000)])
                .successor(Some(4), |_| true)
                .is_err()
        );
    }

    #[test]
    fn a_voter_that_is_far_behind_does_not_take_over() {
        assert!(candidates(&[(2, 5_000)]).successor(None, |_| true).is_err());
        assert_eq!(
            candidates(&[(2, 10_000 - LAG_MAX)]).successor(None, |_| true),
            Ok(2)
        );
    }

    #[test]
    fn only_a_voter_takes_over() {
        assert!(
            candidates(&[(9, 10_000)])
                .successor(None, |_| true)
                .is_err()
        );
        assert!(
            candidates(&[(9, 10_000)])
                .successor(Some(9), |_| true)
                .is_err()
        );
    }
}
