//! What a member learns from its own node, and shows as etcd would.
//!
//! Clients of a member see the journal's leader as the leader, and not the adapters' leader,
//! because operators drain that machine before they stop it. And a member's metrics show the syncs
//! of its own disk, because a majority hides one slow disk.

use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use etcd_state::mvcc::State;
use journal_client::{Error, NodeStatus};
use journal_service::metrics::{Histogram, SYNC_BOUNDS};
use proto::NodeId;
use proto::journal::DiskStatus;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::vote::ASK_EVERY;
use super::{Nodes, RETRY};
use crate::Replica;

/// How long the leader that clients see counts as fresh. This is far below the duration of an
/// election, and limits the questions that clients can cause to ten a second.
const FRESH_FOR: Duration = Duration::from_millis(100);

/// What the own node said when it was last asked.
#[derive(Default)]
pub(super) struct Seen {
    /// The leader of the adapters' journal. `None` if the node knows none, or did not answer.
    leader: Option<NodeId>,
    /// From the last answer that there was, because counters must not fall while the node hangs.
    disk: DiskStatus,
    /// When a client's call last made the adapter ask.
    asked_for_client: Option<Instant>,
}

impl Seen {
    /// Whether a client's call should make the adapter ask now. If so, counts that question.
    fn begin_question(&mut self, now: Instant) -> bool {
        let is_due = self.asked_for_client.is_none_or(|at| now >= at + FRESH_FOR);
        if is_due {
            self.asked_for_client = Some(now);
        }
        is_due
    }
}

impl Replica {
    /// The journal's nodes, if this adapter's member has one of them.
    pub fn nodes_of_member(&self) -> Option<&Nodes> {
        self.nodes.as_deref().filter(|_| self.has_node())
    }

    /// The member that clients see as the leader, or 0. If the leading node belongs to no member,
    /// this is the adapters' leader, because tools expect a member.
    pub fn shown_leader(&self, state: &State) -> u64 {
        let Some(nodes) = self.nodes_of_member() else {
            return state.leader();
        };
        let Some(node) = nodes.seen.lock().leader else {
            return 0;
        };
        let member = state.members().find(|member| member.node == Some(node));
        member.map_or(state.leader(), |member| member.id)
    }
}

impl Nodes {
    pub(super) fn own_address(&self) -> &str {
        self.endpoints.first().map_or("", String::as_str)
    }

    /// Asks the own node for its status, and records what it says.
    pub(super) async fn ask_own(&self) -> Result<NodeStatus, Error> {
        let answer = self.cluster.admin().status(self.own_address()).await;
        let status = answer.as_ref().ok();
        self.seen.lock().leader = status.and_then(|status| self.leader_in(status));
        if let Some(disk) = status.and_then(|status| status.disk.clone()) {
            self.seen.lock().disk = disk;
        }
        answer
    }

    fn leader_in(&self, status: &NodeStatus) -> Option<NodeId> {
        let leader = status.group(self.journal_id)?.leader;
        (leader != 0).then_some(NodeId(leader))
    }

    /// The durations of the own node's syncs.
    pub fn own_syncs(&self) -> Histogram {
        let seen = self.seen.lock();
        let sum = Duration::from_micros(seen.disk.sync_sum_us);
        Histogram::of_counts(SYNC_BOUNDS, &seen.disk.sync_counts, sum)
    }

    /// Brings [`Replica::shown_leader`] up to date, unless the own node is slow to answer.
    pub async fn refresh_leader(&self) {
        let _ = timeout(ASK_EVERY, self.ask_own()).await;
    }

    /// Like [`Nodes::refresh_leader`], unless another call has just done that.
    pub async fn refresh_stale_leader(&self) {
        let is_due = self.seen.lock().begin_question(Instant::now());
        if is_due {
            self.refresh_leader().await;
        }
    }

    /// Moves the leadership of the journal, and all others of the own node, to the node `to`.
    /// Repeats a refused transfer for the time `patience`, because the node of a member that was
    /// just promoted cannot lead at once. The error says why the last attempt has failed.
    pub async fn move_leader(&self, to: NodeId, patience: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + patience;
        let mut failure = anyhow!("the nodes do not answer");
        while Instant::now() < deadline
            && let Ok(attempt) = timeout_at(deadline, self.transfer(to)).await
        {
            match attempt {
                Ok(()) => return Ok(()),
                Err(error) => failure = error,
            }
            sleep(RETRY).await;
        }
        Err(failure)
    }

    async fn transfer(&self, to: NodeId) -> anyhow::Result<()> {
        let admin = self.cluster.admin();
        admin
            .transfer_all_leaders(self.own_address(), Some(to))
            .await?;
        // Another node than the own one may lead the journal.
        admin.transfer_leader(self.journal_id, Some(to)).await?;
        // A transfer also succeeds if a third node has won the election.
        let status = self.ask_own().await?;
        let leader = self.leader_in(&status).context("no node leads")?;
        ensure!(leader == to, "another node leads");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_status_calls_asks_the_node_ten_times_a_second() {
        let mut seen = Seen::default();
        let began = Instant::now();
        let calls = (0..1000).map(|millis| began + Duration::from_millis(millis));
        assert_eq!(calls.filter(|now| seen.begin_question(*now)).count(), 10);
    }
}
