//! Notices a broken link between two nodes (a partial partition). It does no I/O. The caller passes
//! in the time.
//!
//! Raft keeps a leader that has a majority, so a node that this leader cannot reach would stay
//! unready, and two such leaders would block every exchange. So a leader gives way to a voter that
//! reaches all members that it reaches itself, and more. Each such transfer enlarges the set of
//! members that the leader reaches, so leaderships cannot circle.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::node::peer_disks::SILENCE;

/// How long another node must reach more members before this node gives way. The nodes notice a
/// death or a restart up to a few seconds apart, which must cause no transfer. It is well below the
/// default of `replace-after`.
const BROKEN_AFTER: Duration = Duration::from_secs(10);

/// Only answers count, because a leader needs connections that it opens itself, and a link may fail
/// in one direction.
#[derive(Debug, Default)]
pub struct PeerReachability {
    /// When each member last answered this node, and which members it reached then, including
    /// itself.
    answers: BTreeMap<u64, (Instant, BTreeSet<u64>)>,
    worse_since: Option<Instant>,
}

impl PeerReachability {
    pub fn on_answer(&mut self, node: u64, reaches: &[u64], now: Instant) {
        self.answers
            .insert(node, (now, reaches.iter().copied().chain([node]).collect()));
    }

    /// The other members that have answered recently.
    pub fn reached(&mut self, now: Instant) -> BTreeSet<u64> {
        self.answers
            .retain(|_, (at, _)| now.duration_since(*at) < SILENCE);
        self.answers.keys().copied().collect()
    }

    /// The members that reach all members that `own` reaches. None of them would give a leadership
    /// back to `own`.
    pub fn as_good(&mut self, own: u64, now: Instant) -> BTreeSet<u64> {
        let mut reached = self.reached(now);
        reached.insert(own);
        self.answers
            .iter()
            .filter(|(_, (_, theirs))| theirs.is_superset(&reached))
            .map(|(id, _)| *id)
            .collect()
    }

    /// The nodes that should lead instead of `own`. The wait begins anew after each result that is
    /// not empty, which limits the rate of transfers that fail.
    pub fn better_leaders(&mut self, own: u64, now: Instant) -> BTreeSet<u64> {
        let mut reached = self.reached(now);
        reached.insert(own);
        let is_better =
            |theirs: &BTreeSet<u64>| theirs.len() > reached.len() && theirs.is_superset(&reached);
        let better: BTreeSet<u64> = self
            .answers
            .iter()
            .filter(|(_, it)| is_better(&it.1))
            .map(|(id, _)| *id)
            .collect();
        self.worse_since = (!better.is_empty()).then(|| self.worse_since.unwrap_or(now));
        let is_due = self
            .worse_since
            .take_if(|since| now.duration_since(*since) >= BROKEN_AFTER)
            .is_some();
        if is_due { better } else { BTreeSet::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_gives_way_only_to_a_node_that_keeps_reaching_more() {
        // Node 1 gets answers only from node 3, which reaches these members in each second.
        let transfers = |reaches: fn(u64) -> &'static [u64]| {
            let mut links = PeerReachability::default();
            let start = Instant::now();
            let gives_way = |second: &u64| {
                let now = start + Duration::from_secs(*second);
                links.on_answer(3, reaches(*second), now);
                links.better_leaders(1, now) == [3].into()
            };
            (0..25).filter(gives_way).collect::<Vec<_>>()
        };
        assert_eq!(transfers(|_| &[1, 2]), [10, 21]);
        assert_eq!(transfers(|_| &[1]), [0; 0], "node 2 is down");
        assert_eq!(transfers(|_| &[2, 4]), [0; 0], "node 3 would lose node 1");
        assert_eq!(
            transfers(|second| if second % 8 == 0 { &[1] } else { &[1, 2] }),
            [0; 0]
        );
    }
}
