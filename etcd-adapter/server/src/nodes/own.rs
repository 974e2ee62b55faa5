//! What a member learns from its own node, and shows as etcd would.
//!
//! Clients of a member see the journal's leader as the leader, and not the adapters' leader,
//! because operators drain that machine before they stop it. And a member's metrics show the syncs
//! of its own disk, because a majority hides one slow disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use etcd_state::mvcc::{Member, MvccState};
use journal_client::{Error, NodeStatus};
use journal_service::metrics::{Histogram, SYNC_BOUNDS};
use proto::journal::DiskStatus;
use proto::{MemberRole, NodeId};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::vote::ASK_EVERY;
use super::{JournalNodeManager, RETRY};

/// Pause after a question that clients have caused, so that a flood of calls asks the node at most a
/// hundred times a second.
const QUESTION_PAUSE: Duration = Duration::from_millis(10);

/// What the own node said when it was last asked.
#[derive(Default)]
pub(super) struct OwnNodeStatus {
    /// When that question was sent.
    asked: Option<Instant>,
    /// The leader of the adapters' journal. `None` if the node knows none, or did not answer.
    leader: Option<NodeId>,
    /// The term of that journal, from the last answer that had one.
    term: Option<u64>,
    /// From the last answer that there was, because counters must not fall while the node hangs.
    disk: DiskStatus,
    /// Whether each node that stays in the journal votes, from the last answer that there was.
    votes: BTreeMap<NodeId, bool>,
}

/// The leader that clients see.
pub struct ShownLeader {
    /// The member's id, or 0.
    pub member: u64,
    /// The journal's term. `None` if clients see the term of the adapters' leader.
    pub term: Option<u64>,
}

impl JournalNodeManager {
    /// If the leading node belongs to no member, clients see the adapters' leader, because tools
    /// expect a member.
    pub fn shown_leader(&self, state: &MvccState) -> ShownLeader {
        let member_of = |node| {
            let member = state.members().find(|member| member.node == Some(node));
            member.map_or(state.leader(), |member| member.id)
        };
        let seen = self.seen.borrow();
        ShownLeader {
            member: seen.leader.map_or(0, member_of),
            term: seen.term,
        }
    }

    pub(super) fn own_address(&self) -> &str {
        self.endpoints.first().map_or("", String::as_str)
    }

    /// Asks the own node for its status, and records what it says.
    pub(super) async fn ask_own(&self) -> Result<NodeStatus, Error> {
        let asked = Some(Instant::now());
        let answer = self.cluster.admin().status(self.own_address()).await;
        let status = answer.as_ref().ok();
        self.seen.send_modify(|seen| {
            // The answer to a later question may have come first.
            if asked < seen.asked {
                return;
            }
            seen.asked = asked;
            seen.leader = status.and_then(|status| self.leader_in(status));
            if let Some(group) = status.and_then(|status| status.group(self.journal_id)) {
                seen.term = Some(group.term);
            }
            if let Some(disk) = status.and_then(|status| status.disk.clone()) {
                seen.disk = disk;
            }
            if let Some(status) = status.filter(|status| status.follows_changes()) {
                let members = status.staying_members();
                let votes = members.map(|it| (NodeId(it.node_id), it.is(MemberRole::Voter)));
                seen.votes = votes.collect();
            }
        });
        answer
    }

    fn leader_in(&self, status: &NodeStatus) -> Option<NodeId> {
        let leader = status.group(self.journal_id)?.leader;
        (leader != 0).then_some(NodeId(leader))
    }

    /// The durations of the own node's syncs.
    pub fn own_syncs(&self) -> Histogram {
        let seen = self.seen.borrow();
        let sum = Duration::from_micros(seen.disk.sync_sum_us);
        Histogram::of_counts(SYNC_BOUNDS, &seen.disk.sync_counts, sum)
    }

    /// Asks the own node again, and waits for its answer unless it is slow.
    pub async fn refresh(&self) {
        let called = Some(Instant::now());
        self.refresh_wanted.notify_one();
        let mut seen = self.seen.subscribe();
        let _ = timeout(ASK_EVERY, seen.wait_for(|seen| seen.asked >= called)).await;
    }

    /// Shows each voter whose node does not vote yet as etcd shows a member that has not started,
    /// because it protects nothing.
    pub async fn show_joining_as_unstarted(&self, members: &mut [Member]) {
        let votes = |member: &Member| match member.node.filter(|_| !member.learner) {
            Some(node) => self.seen.borrow().votes.get(&node).copied(),
            None => Some(true),
        };
        if members.iter().any(|member| votes(member) != Some(true)) {
            self.refresh().await;
        }
        for member in members.iter_mut().filter(|it| votes(it) == Some(false)) {
            member.name.clear();
            member.client_urls.clear();
        }
    }

    /// Runs for ever, and asks the own node once for all calls of [`JournalNodeManager::refresh`]
    /// that wait.
    pub async fn serve_refreshes(self: Arc<Self>) {
        loop {
            self.refresh_wanted.notified().await;
            let _ = self.ask_own().await;
            sleep(QUESTION_PAUSE).await;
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
