//! Health check of a member's node: a member that is listed as a voter is healthy only while its
//! node can vote. This protects the quorum in a rolling restart, because installers restart the
//! next machine as soon as a member is healthy.
//!
//! Without the vote, the adapter serves its clients through the other nodes, and stays live,
//! because a restart gives no node its vote back. Only a member that joins waits for its vote
//! before it serves.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etcd_replica::Replica;
use etcd_replica::failover::supervisor_stats;
use journal_client::{Error, NodeStatus};
use proto::{JournalId, NodeId, Trouble};
use tokio::time::{Instant, sleep};

use super::{JournalNodeManager, LOG_AFTER, LOOK_EVERY, STEP_EVERY};

/// Time between two questions to the own node. The node updates its own readiness at the same rate.
pub(super) const ASK_EVERY: Duration = Duration::from_millis(500);
/// How long a node may know no leader although the journal answers, before its vote counts as
/// missing. This is longer than a node needs to learn the result of an election, so another node's
/// failure makes no member unready.
const ELECTION_MAX: Duration = Duration::from_secs(2);

/// Why a member's node does not vote, and what to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingVote {
    pub trouble: Trouble,
    why: String,
}

impl fmt::Display for MissingVote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: this member's node {}", self.trouble, self.why)
    }
}

impl MissingVote {
    pub(super) fn at_start() -> MissingVote {
        MissingVote {
            trouble: Trouble::STARTING,
            why: "has not answered yet: wait".into(),
        }
    }

    /// Whether a node that has just started, or was just promoted, has this trouble for a while
    /// without any fault.
    fn may_pass(&self) -> bool {
        matches!(
            self.trouble,
            Trouble::STARTING | Trouble::NO_LEADER | Trouble::FOLLOWER_BEHIND
        )
    }

    /// Classifies the answer of the member's node. `None` if the node votes in the catalogue and in
    /// `journal`.
    fn of(
        answer: &Result<NodeStatus, Error>,
        journal: JournalId,
        supervisor_hangs: bool,
    ) -> Option<MissingVote> {
        const FOR_GOOD: &str = "and cannot vote again: remove this member and add it again";
        let missing = |trouble, why: String| Some(MissingVote { trouble, why });
        let status = match answer {
            Ok(status) => status,
            Err(error) => {
                return missing(
                    Trouble::NODE_DOWN,
                    format!("does not answer: read the log ({error})"),
                );
            }
        };
        let votes_in = |id| {
            status
                .group(id)
                .is_some_and(|group| group.voters.contains(&status.node_id))
        };
        let troubles = status.troubles.join("; ");
        if status.fork.is_some() {
            missing(Trouble::FORKED, format!("runs no journal ({troubles})"))
        } else if has_trouble(status, Trouble::NODE_QUARANTINED) {
            missing(
                Trouble::NODE_QUARANTINED,
                format!("lost entries that it had acknowledged, {FOR_GOOD}"),
            )
        } else if status.removed {
            missing(
                Trouble::NODE_REMOVED,
                format!("has left the journal, {FOR_GOOD}"),
            )
        } else if has_trouble(status, Trouble::UPGRADE_NEEDED) {
            missing(
                Trouble::UPGRADE_NEEDED,
                format!("is too old for the cluster: upgrade this member ({troubles})"),
            )
        } else if supervisor_hangs {
            let why = "gets no new connections, because the supervisor hangs: restart this member";
            missing(Trouble::SUPERVISOR_HANGS, why.into())
        } else if has_trouble(status, Trouble::NO_LEADER) || has_trouble(status, Trouble::NO_QUORUM)
        {
            let why = format!(
                "follows no leader: check that the other members can reach its peer URL ({troubles})"
            );
            missing(Trouble::NO_LEADER, why)
        } else if has_trouble(status, Trouble::DISK_LOW) {
            // A majority that needs this node refuses all writes.
            missing(
                Trouble::DISK_LOW,
                format!("is short of disk space: free some, or enlarge the disk ({troubles})"),
            )
        } else if !status.ready {
            missing(
                Trouble::FOLLOWER_BEHIND,
                format!("is not ready to vote: wait, or act on its reason ({troubles})"),
            )
        } else if !votes_in(JournalId::SYSTEM) || !votes_in(journal) {
            missing(
                Trouble::FOLLOWER_BEHIND,
                "does not vote yet: wait until it has caught up".into(),
            )
        } else {
            None
        }
    }
}

fn has_trouble(status: &NodeStatus, trouble: Trouble) -> bool {
    status
        .troubles
        .iter()
        .any(|text| text.starts_with(&format!("{trouble}:")))
}

/// Whether the answer comes from this node, and the node can help to commit entries.
pub(super) fn counts(answer: Result<NodeStatus, Error>, id: NodeId) -> bool {
    answer.is_ok_and(|status| {
        status.node_id == id.0
            && status.fork.is_none()
            && !has_trouble(&status, Trouble::NODE_QUARANTINED)
    })
}

impl JournalNodeManager {
    /// Whether this adapter belongs to a member whose node is, or will be, a node of the journal.
    pub fn has_own_node(&self) -> bool {
        self.is_member && !self.has_grown.load(Ordering::Relaxed)
    }

    /// Why this member has no vote, although it is listed as a voter. `None` for an adapter that
    /// needs no vote.
    pub fn missing_vote(&self, replica: &Replica) -> Option<MissingVote> {
        let missing = self.missing_vote.lock().clone();
        missing.filter(|_| self.has_own_node() && !replica.is_learner())
    }

    /// Returns once this member lacks no vote, or lacks it for a reason that does not pass by
    /// itself.
    pub async fn wait_for_own_vote(&self, replica: &Replica) {
        while self.missing_vote(replica).is_some_and(|it| it.may_pass()) {
            sleep(STEP_EVERY).await;
        }
    }

    /// Runs for ever, and keeps [`JournalNodeManager::missing_vote`] up to date.
    pub async fn watch_vote(self: Arc<Self>, replica: Arc<Replica>) {
        let admin = self.cluster.admin();
        let mut doubted_since = Instant::now();
        let mut missing_since = Instant::now();
        let mut logged = None;
        loop {
            if !self.has_own_node() {
                sleep(ASK_EVERY).await;
                continue;
            }
            let mut answer = self.ask_own().await;
            if answer.is_err() {
                // One timeout may only mean that this machine has stalled.
                answer = self.ask_own().await;
            }
            let found = MissingVote::of(&answer, self.journal_id, supervisor_stats::is_silent());
            let trouble = found.as_ref().map(|found| found.trouble);
            // Both troubles also appear for a moment without a fault of this member: after an
            // election or a pause.
            let is_doubtful = matches!(
                trouble,
                Some(Trouble::NO_LEADER | Trouble::SUPERVISOR_HANGS)
            ) && self.missing_vote.lock().is_none();
            if !is_doubtful || replica.has_lost_journal() {
                doubted_since = Instant::now();
            }
            if !is_doubtful || doubted_since.elapsed() >= ELECTION_MAX {
                let before = std::mem::replace(&mut *self.missing_vote.lock(), found);
                if before.map(|missing| missing.trouble) != trouble {
                    replica.view.membership().notify_one();
                }
            }
            let Some(missing) = self.missing_vote(&replica) else {
                missing_since = Instant::now();
                logged = None;
                sleep(ASK_EVERY).await;
                continue;
            };
            if missing_since.elapsed() >= LOG_AFTER
                && logged.replace(missing.trouble) != Some(missing.trouble)
            {
                tracing::warn!(
                    trouble = %missing.trouble,
                    "this member is not ready, because it has no vote: {missing}"
                );
            }
            let leads = answer.is_ok_and(|status| status.groups.iter().any(|group| group.leads()));
            if leads && missing.trouble == Trouble::SUPERVISOR_HANGS {
                // The supervisor accepts the node's connections, so a member that restarts now
                // could not reach this leader. The node stays a follower, because the majority may
                // need it. A failed transfer is repeated.
                let _ = admin.transfer_all_leaders(self.own_address(), None).await;
                sleep(ELECTION_MAX).await;
            }
            // Ask often only at first, so that a start ends soon, and an overloaded node gets no
            // more work.
            sleep(if logged.is_none() {
                LOOK_EVERY
            } else {
                ASK_EVERY
            })
            .await;
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::journal::{GroupStatus, JournalInfo};

    use super::*;

    #[test]
    fn a_node_votes_only_once_it_is_a_ready_voter_of_both_groups() {
        let group = |id, voters: &[u64]| GroupStatus {
            journal: Some(JournalInfo {
                id,
                ..JournalInfo::default()
            }),
            voters: voters.to_vec(),
            ..GroupStatus::default()
        };
        let trouble = |ready, system: &[u64], journal: &[u64]| {
            let groups = vec![group(JournalId::SYSTEM.0, system), group(7, journal)];
            let status = NodeStatus {
                node_id: 2,
                ready,
                groups,
                ..NodeStatus::default()
            };
            MissingVote::of(&Ok(status), JournalId(7), false).map(|missing| missing.trouble)
        };
        assert_eq!(trouble(true, &[1, 2], &[1, 2]), None);
        for found in [
            trouble(false, &[1, 2], &[1, 2]),
            trouble(true, &[1], &[1, 2]),
            trouble(true, &[1, 2], &[1]),
        ] {
            assert_eq!(found, Some(Trouble::FOLLOWER_BEHIND));
        }
    }
}
