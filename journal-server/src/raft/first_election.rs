//! The first election of a group, after its creation or after a restart of all its nodes (ADR 41).
//!
//! Suspicion needs a leader that this process has heard. Without one, a voter would wait for an
//! election timeout: the founders of a new group split the vote, because each votes for itself, and
//! a restarted node only waits. So a voter that has heard no leader polls the others. If a majority
//! answers and none leads, the best voter begins a pre-vote.
//!
//! Safety depends on none of this, because the election timer would begin the same pre-vote a little
//! later. A voter that hears a leader refuses the pre-vote, so a node that restarts beside a
//! working majority deposes no leader.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use proto::peer::{PollReply, Vote};
use tokio::time::{Instant, sleep};

use super::types::is_majority;
use super::{RaftReplica, RaftRole};

impl RaftReplica {
    /// Polls the voters until this node has heard a leader or leads, or until the election timer
    /// has taken over.
    pub async fn elect_first_leader(&self, reluctance: impl Fn() -> u32) {
        let has_had_leader = self.log.last().is_some_and(|last| last.term > 0);
        if has_had_leader {
            // Most restarts are of one node, whose leader makes contact in this time.
            sleep(2 * self.heartbeat).await;
        }
        let until = Instant::now() + 2 * self.election_timeout;
        while Instant::now() < until && self.contact.heard().is_none() {
            let status = &self.status();
            if matches!(status.role, RaftRole::Leader | RaftRole::Stopped) {
                return;
            }
            let mut others = self.voters(status);
            // The election timer serves a sole voter at once.
            if others.remove(&self.node) && !others.is_empty() {
                let ask = |node| async move { Some((node, self.ask(status, node).await?)) };
                let answers = join_all(others.into_iter().map(ask)).await;
                let mut replies: BTreeMap<u64, PollReply> = answers.into_iter().flatten().collect();
                replies.insert(self.node, self.poll(reluctance()));
                if candidate(self.group, &status.configs, &replies) == Some(self.node) {
                    let with_pre_vote = true;
                    drop(self.raft.trigger().elect(with_pre_vote).await);
                    // Another call would discard the pre-votes that are on their way.
                    sleep(self.heartbeat).await;
                }
            }
            sleep(self.heartbeat / 4).await;
        }
    }
}

/// The voter that should begin a pre-vote, if any. Every voter that polls the same replies chooses
/// the same node.
fn candidate(
    group: u64,
    configs: &[BTreeSet<u64>],
    replies: &BTreeMap<u64, PollReply>,
) -> Option<u64> {
    let vote = |reply: &PollReply| reply.vote.unwrap_or_default();
    let can_win = |campaign: Vote| {
        let may_grant = |own: Vote| own.term < campaign.term || own == campaign;
        let supporters = replies.iter().filter(|(_, reply)| may_grant(vote(reply)));
        is_majority(configs, &supporters.map(|(node, _)| *node).collect())
    };
    let has_majority = is_majority(configs, &replies.keys().copied().collect());
    let has_leader = replies.values().any(|reply| reply.leads);
    let is_under_way = replies
        .values()
        .map(vote)
        .any(|vote| vote.term > 0 && !vote.committed && can_win(vote));
    if !has_majority || has_leader || is_under_way {
        return None;
    }
    // A voter that suspects a leader has heard one, so it does not run this code.
    let willing = replies
        .iter()
        .filter(|(_, reply)| reply.suspected_term == 0);
    let best = willing.max_by_key(|&(&node, reply)| {
        // Each group orders the nodes differently, so that one node does not lead all groups.
        let rank = node.wrapping_mul(group.wrapping_mul(2) | 1);
        (
            reply.last.map(|id| (id.term, id.position)),
            Reverse((reply.reluctance, rank)),
        )
    });
    best.map(|(node, _)| *node)
}

#[cfg(test)]
mod tests {
    use proto::peer::LogId;

    use super::*;

    /// The reply of a founder that has voted for `node_id` in `term`.
    fn voted(term: u64, node_id: u64) -> PollReply {
        PollReply {
            vote: Some(Vote {
                term,
                node_id,
                committed: false,
            }),
            ..PollReply::default()
        }
    }

    /// The reply of a restarted voter whose log ends at this position. Node 1 has led.
    fn restarted(position: u64) -> PollReply {
        let vote = Some(Vote {
            term: 5,
            node_id: 1,
            committed: true,
        });
        PollReply {
            vote,
            last: Some(LogId { term: 5, position }),
            ..PollReply::default()
        }
    }

    /// The candidate among three voters, if the nodes 1, 2 and so on give these replies.
    fn chosen(replies: &[PollReply]) -> Option<u64> {
        candidate(
            0,
            &[BTreeSet::from([1, 2, 3])],
            &(1..).zip(replies.iter().copied()).collect(),
        )
    }

    #[test]
    fn one_founder_ends_the_split_vote_once_a_majority_answers() {
        assert_eq!(chosen(&[voted(1, 1)]), None);
        assert_eq!(chosen(&[voted(1, 1), voted(1, 2)]), Some(1));
        assert_eq!(
            chosen(&[PollReply::default(); 3]),
            Some(1),
            "a group that begins with a snapshot has no votes"
        );
        assert_eq!(
            chosen(&[
                PollReply {
                    reluctance: 1,
                    ..voted(1, 1)
                },
                voted(1, 2)
            ]),
            Some(2)
        );
    }

    #[test]
    fn no_voter_disturbs_a_leader_or_a_campaign_that_can_win() {
        assert_eq!(
            chosen(&[
                PollReply {
                    leads: true,
                    ..restarted(10)
                },
                restarted(10)
            ]),
            None
        );
        assert_eq!(chosen(&[voted(1, 1), voted(2, 2), voted(1, 3)]), None);
        assert_eq!(chosen(&[voted(2, 1), voted(2, 2), voted(2, 2)]), None);
        assert_eq!(
            chosen(&[voted(2, 2), voted(1, 2), voted(1, 3)]),
            None,
            "node 2 has campaigned since its reply"
        );
    }

    #[test]
    fn after_a_restart_the_voter_with_the_longest_log_campaigns() {
        assert_eq!(
            chosen(&[restarted(10), restarted(11), restarted(9)]),
            Some(2)
        );
        let survivor = PollReply {
            suspected_term: 5,
            ..restarted(11)
        };
        assert_eq!(chosen(&[restarted(10), survivor, restarted(9)]), Some(1));
    }
}
