//! Records what followers acknowledged to a leader, so that the leader can detect that a follower
//! has lost entries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::errors::PeerRequestError;
use super::quarantine::QuarantinedNodes;
use super::types::{self, RaftVote};

/// What followers acknowledged to this node as a leader, and which followers have lost acknowledged
/// entries. There is one instance per group.
#[derive(Debug, Default)]
pub struct AcknowledgedByFollowers {
    inner: Mutex<BTreeMap<u64, Follower>>,
    /// The nodes that are quarantined in all groups, as far as this node knows.
    everywhere: Arc<QuarantinedNodes>,
}

#[derive(Debug, Default, Clone)]
struct Follower {
    /// The term in which `last` was acknowledged. Only acknowledgements of the current term count.
    /// If this node also led in an earlier term, another leader may since have truncated the
    /// entries that were acknowledged then.
    term: u64,
    last: Option<journal_log::LogId>,
    /// When the follower last accepted a request with all its writes synced.
    answered: Option<Instant>,
    quarantined: bool,
}

impl AcknowledgedByFollowers {
    pub(super) fn new(everywhere: Arc<QuarantinedNodes>) -> AcknowledgedByFollowers {
        AcknowledgedByFollowers {
            everywhere,
            ..AcknowledgedByFollowers::default()
        }
    }

    pub(super) fn note_answer(&self, follower: u64) {
        self.inner.lock().entry(follower).or_default().answered = Some(Instant::now());
    }

    /// The followers that have accepted a request within this time.
    pub(super) fn answered_within(&self, time: Duration) -> BTreeSet<u64> {
        let is_recent = |at: Instant| at.elapsed() < time;
        let inner = self.inner.lock();
        let recent = inner
            .iter()
            .filter(|(_, follower)| follower.answered.is_some_and(is_recent));
        recent.map(|(node, _)| *node).collect()
    }

    pub(super) fn matched(&self, follower: u64, term: u64, upto: journal_log::LogId) {
        let mut inner = self.inner.lock();
        let record = inner.entry(follower).or_default();
        // A closed stream may still bring an answer from an earlier leadership.
        if term < record.term {
            return;
        }
        if record.term != term {
            record.term = term;
            record.last = None;
        }
        record.last = record.last.max(Some(upto));
    }

    /// Quarantines a follower that has lost what it acknowledged in `term`, unless it has since
    /// acknowledged entries of a later term. Returns whether the follower is quarantined.
    pub(super) fn quarantine(&self, follower: u64, term: u64) -> bool {
        let mut inner = self.inner.lock();
        let record = inner.entry(follower).or_default();
        if record.term == term {
            record.quarantined = true;
        }
        record.quarantined
    }

    /// The last entry that the follower acknowledged in that term.
    pub(super) fn last_of(&self, follower: u64, term: u64) -> Option<journal_log::LogId> {
        self.inner
            .lock()
            .get(&follower)
            .filter(|record| record.term == term)?
            .last
    }

    /// The followers that have lost acknowledged entries, as far as this node has detected. Forgets
    /// followers that have left the cluster, so that they are not still quarantined if they are
    /// added again.
    pub fn detected_losses(&self) -> Vec<u64> {
        let mut inner = self.inner.lock();
        inner.retain(|node, _| !self.everywhere.has_left(*node));
        inner
            .iter()
            .filter(|(_, follower)| follower.quarantined)
            .map(|(node, _)| *node)
            .collect()
    }

    pub fn is_quarantined(&self, node: u64) -> bool {
        self.inner
            .lock()
            .get(&node)
            .is_some_and(|follower| follower.quarantined)
            || self.everywhere.contains(node)
    }

    /// Refuses a vote if the candidate or `voter` is quarantined: see [`super::quarantine`].
    pub(super) fn check_election(
        &self,
        vote: &RaftVote,
        voter: u64,
    ) -> Result<(), PeerRequestError> {
        let candidate = types::stored_vote(vote).node;
        match [candidate, voter]
            .into_iter()
            .find(|node| self.is_quarantined(*node))
        {
            Some(node) => Err(PeerRequestError::Quarantined(proto::NodeId(node))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use journal_log::LogId;
    use tokio::sync::watch;

    use super::*;
    use crate::state::{Catalogue, GroupState};

    #[test]
    fn a_follower_that_lost_acknowledged_entries_is_quarantined() {
        let acknowledged = AcknowledgedByFollowers::default();
        assert!(
            !acknowledged.quarantine(2, 4),
            "it has acknowledged nothing"
        );
        acknowledged.matched(2, 4, LogId::new(4, 10));
        assert!(!acknowledged.is_quarantined(2));
        assert!(acknowledged.quarantine(2, 4));
        // The follower stays quarantined when its log has grown again, because it may have voted
        // for a candidate whose log lacks the lost entries.
        acknowledged.matched(2, 4, LogId::new(4, 12));
        assert!(acknowledged.is_quarantined(2));
        assert!(!acknowledged.is_quarantined(3));
    }

    #[test]
    fn a_quarantined_node_that_left_can_be_added_again() {
        let catalogue = |removed: &[u64]| {
            let removed = removed.iter().copied().collect();
            Arc::new(GroupState::Catalogue(Catalogue {
                removed,
                ..Catalogue::default()
            }))
        };
        let (publish, copy) = watch::channel(catalogue(&[]));
        let everywhere = Arc::new(QuarantinedNodes::new(1));
        everywhere.follow(copy);
        let acknowledged = AcknowledgedByFollowers::new(everywhere);
        acknowledged.matched(2, 4, LogId::new(4, 10));
        assert!(acknowledged.quarantine(2, 4));
        assert_eq!(acknowledged.detected_losses(), [2]);
        publish.send_replace(catalogue(&[2]));
        assert!(acknowledged.detected_losses().is_empty());
        publish.send_replace(catalogue(&[]));
        assert!(
            !acknowledged.is_quarantined(2) && acknowledged.detected_losses().is_empty(),
            "a re-added node must not be quarantined"
        );
    }

    #[test]
    fn acknowledgements_of_an_earlier_term_do_not_count() {
        let acknowledged = AcknowledgedByFollowers::default();
        acknowledged.matched(2, 4, LogId::new(4, 10));
        assert_eq!(acknowledged.last_of(2, 5), None);
        acknowledged.matched(2, 5, LogId::new(5, 8));
        assert!(!acknowledged.quarantine(2, 4));
    }
}
