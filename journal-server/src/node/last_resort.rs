//! A node with `lead = "last"` leads only as a last resort. This module decides when it gives its
//! leaderships away. It does no I/O. The caller passes in the time.
//!
//! Such a node cannot refuse to lead, because it may be the only survivor with the newest entries.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

/// How long another voter must have been fit to lead, so that a machine in a crash loop gets no
/// leadership.
const FIT_FOR: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub struct LastResortLeaderHandoff {
    fit_since: BTreeMap<u64, Instant>,
    /// Whether the warning that every voter leads last was logged.
    pub has_warned: bool,
}

impl LastResortLeaderHandoff {
    /// Records which voters are `fit` to lead now. If this node `leads`, returns those that should
    /// take over. Their wait then begins anew, which limits the rate of transfers that fail.
    pub fn successors(&mut self, fit: &BTreeSet<u64>, leads: bool, now: Instant) -> BTreeSet<u64> {
        self.fit_since = fit
            .iter()
            .map(|node| (*node, *self.fit_since.get(node).unwrap_or(&now)))
            .collect();
        let is_due = |_: &u64, since: &mut Instant| leads && now.duration_since(*since) >= FIT_FOR;
        self.fit_since
            .extract_if(.., is_due)
            .map(|(node, _)| node)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leadership_goes_only_to_a_voter_that_stays_fit() {
        // The seconds in which node 2 is asked to take over.
        let transfers = |is_fit: fn(u64) -> bool, leads: fn(u64) -> bool| {
            let mut last_resort = LastResortLeaderHandoff::default();
            let start = Instant::now();
            let gives_way = |second: &u64| {
                let fit = is_fit(*second).then_some(2).into_iter().collect();
                !last_resort
                    .successors(&fit, leads(*second), start + Duration::from_secs(*second))
                    .is_empty()
            };
            (0..15).filter(gives_way).collect::<Vec<_>>()
        };
        assert_eq!(transfers(|_| true, |_| true), [5, 11]);
        assert_eq!(
            transfers(|_| true, |second| second == 8),
            [8],
            "node 2 was fit before this node was elected"
        );
        assert_eq!(transfers(|second| second % 4 != 0, |_| true), [0; 0]);
    }
}
