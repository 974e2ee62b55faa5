//! Spreads the leaders of the adapters' journals over the voters (leader balancing). It does no
//! I/O. The caller passes in the time.
//!
//! A node runs Raft for all its journals on one thread, and leading takes about twice the time of
//! following. So the node that leads most journals hands one to a voter that leads at least two
//! fewer. Each such transfer lowers the sum of the squares of the counts, so the leaders come to
//! rest. Only one node gives at a time, because several could otherwise overload the same voter.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

/// How long a voter must have been fit and short of leaderships before it gets one. A transfer
/// pauses the journal's writes, so a machine in a crash loop should get none.
const UNEVEN_FOR: Duration = Duration::from_secs(60);

/// The number of journals that each node leads. A node that leads none may be missing.
pub type LeadershipsPerNode = BTreeMap<u64, usize>;

#[derive(Debug, Default)]
pub struct LeaderBalancer {
    /// The voters that should take a leadership from this node, and since when.
    wanted_since: BTreeMap<u64, Instant>,
}

impl LeaderBalancer {
    /// Returns the voter that should now take one leadership from `own`, among those that are `fit`
    /// to lead. The wait then begins anew for all, which also limits the rate of failed transfers.
    pub fn successor(
        &mut self,
        own: u64,
        counts: &LeadershipsPerNode,
        fit: &BTreeSet<u64>,
        now: Instant,
    ) -> Option<u64> {
        let count = |node: u64| counts.get(&node).copied().unwrap_or(0);
        let busiest = counts
            .keys()
            .copied()
            .max_by_key(|node| (count(*node), Reverse(*node)));
        self.wanted_since = fit
            .iter()
            .copied()
            .filter(|node| busiest == Some(own) && count(*node) + 2 <= count(own))
            .map(|node| (node, *self.wanted_since.get(&node).unwrap_or(&now)))
            .collect();
        let successor = self
            .wanted_since
            .iter()
            .filter(|(_, since)| now.duration_since(**since) >= UNEVEN_FOR)
            .map(|(node, _)| *node)
            .min_by_key(|node| count(*node))?;
        self.wanted_since.clear();
        Some(successor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs all nodes for ten minutes, and returns the second, the giver and the taker of each
    /// transfer. `is_fit` gets a node and the second.
    fn transfers(leading: &[usize], is_fit: fn(u64, u64) -> bool) -> Vec<(u64, u64, u64)> {
        let mut counts: LeadershipsPerNode = (1..).zip(leading.iter().copied()).collect();
        let nodes: Vec<u64> = counts.keys().copied().collect();
        let mut spreads: BTreeMap<u64, LeaderBalancer> = BTreeMap::new();
        let mut transfers = Vec::new();
        let start = Instant::now();
        for second in 0..600 {
            let now = start + Duration::from_secs(second);
            // All nodes decide before any of them sees a transfer of this second.
            let seen = counts.clone();
            for &own in &nodes {
                let others = nodes.iter().copied().filter(|node| *node != own);
                let fit = others.filter(|node| is_fit(*node, second)).collect();
                let spread = spreads.entry(own).or_default();
                if let Some(taker) = spread.successor(own, &seen, &fit, now) {
                    *counts.get_mut(&own).unwrap() -= 1;
                    *counts.get_mut(&taker).unwrap() += 1;
                    transfers.push((second, own, taker));
                }
            }
        }
        transfers
    }

    #[test]
    fn leaders_spread_one_a_minute_and_then_stay() {
        let all = |_: u64, _: u64| true;
        assert_eq!(transfers(&[4, 0, 0], all), [(60, 1, 2), (121, 1, 3)]);
        assert_eq!(transfers(&[3, 1, 0], all), [(60, 1, 3)]);
        assert_eq!(transfers(&[2, 2, 0], all), [(60, 1, 3)]);
        assert!(transfers(&[2, 1, 1], all).is_empty());
        assert!(transfers(&[1, 0, 0], all).is_empty());
    }

    #[test]
    fn a_voter_that_is_not_fit_for_a_minute_gets_no_leadership() {
        let crashes = |node: u64, second: u64| node != 2 || !second.is_multiple_of(50);
        assert_eq!(transfers(&[3, 0, 0], crashes), [(60, 1, 3)]);
    }
}
