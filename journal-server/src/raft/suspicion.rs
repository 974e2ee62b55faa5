//! Fast failover: the followers elect a new leader as soon as a majority of them suspects the old
//! one (ADR 41).
//!
//! The election timer waits for the leader's lease, and calls an election after about five seconds.
//! It keeps running, and takes over whenever this module does nothing.
//!
//! 1. **Suspect.** A follower asks its leader whether it still leads: at once if a peer's
//!    connection has broken, and otherwise after a heartbeat is overdue. It suspects the leader if
//!    the answer is no, or if two calls in a row get no answer. The second call keeps a pause of
//!    the follower itself from counting. The leader's next request ends the suspicion.
//! 2. **Poll.** The follower asks the other voters whether they suspect the leader of the same
//!    term.
//! 3. **Elect.** If a majority does, the best of these voters begins an election in which votes
//!    ignore the lease.
//!
//! Safety depends on none of this. Raft is safe whenever an election begins, votes follow their
//! usual rules, and no read relies on a lease (`confirm.rs`). So a wrong suspicion costs one
//! election, and nothing else. The poll protects availability: no minority deposes a leader that a
//! majority hears.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use openraft::raft::TransferLeaderRequest;
use proto::peer::{self, PollReply, control_reply, control_request};
use tokio::time::{Instant, sleep, sleep_until};

#[cfg(feature = "testing")]
use super::flaw::wrong_suspicion;
use super::types::{self, is_majority};
use super::{RaftReplica, RaftRole, ReplicaStatus};

/// The time from one poll to the next, at first. It is short, because it adds to every failover.
const POLL_EVERY: Duration = Duration::from_millis(10);
/// Limits the elections that one node begins for one suspicion. A second one follows only a split
/// vote.
const CAMPAIGNS_MAX: usize = 3;
/// Requests that arrive this soon after a suspicion do not end it, because a killed leader's last
/// requests may still have been in a socket.
const STRAGGLERS: Duration = Duration::from_millis(20);
/// A group counts as in use for this long after an entry.
const IN_USE_FOR: Duration = Duration::from_secs(60);

/// When a group's log last grew within one term. The entry with which a leader begins its term does
/// not count.
#[derive(Default)]
struct Usage {
    last: Option<(u64, u64)>,
    grown: Option<Instant>,
}

impl Usage {
    /// Notes the term and the position of the log's last entry.
    fn note(&mut self, last: Option<(u64, u64)>) {
        if self
            .last
            .zip(last)
            .is_some_and(|(before, now)| now.0 == before.0 && now.1 > before.1)
        {
            self.grown = Some(Instant::now());
        }
        self.last = last;
    }

    /// How long an election waits. Each election costs some syncs, so a hundred at once would delay
    /// those that clients wait for. The idle groups therefore take turns, within half a timeout,
    /// and in the same order on every node.
    fn delay(&self, group: u64, election_timeout: Duration) -> Duration {
        let is_in_use = self.grown.is_some_and(|at| at.elapsed() < IN_USE_FOR);
        if is_in_use {
            Duration::ZERO
        } else {
            election_timeout / 200 * (group % 100) as u32
        }
    }
}

impl RaftReplica {
    /// This node's answer to a poll. A node with a higher `reluctance` leads only if it has the
    /// longest log.
    pub fn poll(&self, reluctance: u32) -> PollReply {
        let vote = self.log.vote().map(|it| peer::Vote {
            term: it.term,
            node_id: it.node,
            committed: it.committed,
        });
        let is_led_anew = |term: &u64| vote.is_some_and(|vote| vote.committed && vote.term > *term);
        PollReply {
            vote,
            leads: self.status().role == RaftRole::Leader,
            suspected_term: self
                .contact
                .suspected_term()
                .filter(|term| !is_led_anew(term))
                .unwrap_or(0),
            last: self.log.last().map(|id| peer::LogId {
                term: id.term,
                position: id.position,
            }),
            reluctance,
        }
    }

    /// Watches the group's leaders until Raft stops.
    pub async fn watch_leader(&self, reluctance: impl Fn() -> u32) {
        let mut changes = self.watch_status();
        let mut broken = self.peers.watch_broken();
        let overdue = self.heartbeat + self.election_timeout / 20;
        let mut checked = Instant::now();
        let mut leads = self.status().role == RaftRole::Leader;
        let mut usage = Usage::default();
        loop {
            usage.note(self.log.last().map(|id| (id.term, id.position)));
            let due = |checked: Instant| {
                self.contact
                    .heard()
                    .map_or(checked, |(_, at)| at.max(checked))
                    + overdue
            };
            let is_broken = tokio::select! {
                biased;
                runs = changes.changed() => {
                    if !runs {
                        return;
                    }
                    leads = self.status().role == RaftRole::Leader;
                    continue;
                }
                _ = broken.changed() => true,
                () = sleep_until(due(checked)), if !leads => false,
            };
            let whim = wrong_suspicion();
            if !is_broken && due(checked) > Instant::now() && whim.is_none() {
                continue;
            }
            let status = self.status();
            if let Some((term, leader)) = self.leader_to_check(&status)
                && (whim.is_some() || self.is_gone(&status, term, leader).await)
            {
                self.contact
                    .suspect(term, Instant::now() + whim.unwrap_or(STRAGGLERS));
                let delay = usage.delay(self.group, self.election_timeout);
                if !delay.is_zero() {
                    // An idle group notices a silence up to a heartbeat sooner, because it was
                    // heard less recently.
                    sleep(if is_broken {
                        delay
                    } else {
                        delay + self.heartbeat
                    })
                    .await;
                }
                self.elect(term, leader, &reluctance).await;
            }
            checked = Instant::now();
        }
    }

    /// The term and the id of the leader, unless it is suspected already, or this node has no vote.
    /// The leader must have contacted this process, because a node that has just started may not
    /// know yet that it is quarantined or forked.
    fn leader_to_check(&self, status: &ReplicaStatus) -> Option<(u64, u64)> {
        let (vote, (heard_term, _)) = self.log.vote().zip(self.contact.heard())?;
        let is_followed =
            vote.committed && vote.term == heard_term && self.contact.suspected_term().is_none();
        (is_followed && self.voters(status).contains(&self.node)).then_some((vote.term, vote.node))
    }

    pub(super) fn voters(&self, status: &ReplicaStatus) -> BTreeSet<u64> {
        status
            .configs
            .iter()
            .flatten()
            .copied()
            .filter(|node| !self.acknowledged.is_quarantined(*node))
            .collect()
    }

    async fn is_gone(&self, status: &ReplicaStatus, term: u64, leader: u64) -> bool {
        for _ in 0..2 {
            let asked = Instant::now();
            // If the node is in a later term, an election is under way, or over.
            if let Some(reply) = self.ask(status, leader).await {
                return !reply.leads && reply.vote.is_none_or(|vote| vote.term <= term);
            }
            if self
                .contact
                .heard()
                .is_some_and(|(_, at)| at > asked + STRAGGLERS)
            {
                return false;
            }
            // Let a broken connection be discarded, so that the second call opens a new one.
            sleep(Duration::from_millis(1)).await;
        }
        true
    }

    /// Polls the voters until a leader is heard, or until the election timer is due.
    async fn elect(&self, term: u64, leader: u64, reluctance: &impl Fn() -> u32) {
        let began = Instant::now();
        // The best candidate must not give up before a more patient voter agrees.
        let until = began + self.lease + self.election_timeout;
        let mut campaigns = Vec::new();
        while Instant::now() < until && campaigns.len() < CAMPAIGNS_MAX {
            let status = &self.status();
            let pause = if began.elapsed() < self.election_timeout {
                POLL_EVERY
            } else {
                self.heartbeat / 2
            };
            let next = Instant::now() + pause;
            let others = self
                .voters(status)
                .into_iter()
                .filter(|node| ![self.node, leader].contains(node));
            let replies = join_all(
                others.map(|node| async move { Some((node, self.ask(status, node).await?)) }),
            )
            .await;
            let own = self.poll(reluctance());
            let Some(vote) = own.vote.filter(|_| own.suspected_term == term) else {
                return;
            };
            let replies = replies
                .into_iter()
                .flatten()
                .chain([(self.node, own)])
                .collect();
            if should_campaign(self.node, term, &status.configs, &replies)
                && !campaigns.contains(&vote)
            {
                campaigns.push(vote);
                tracing::info!(
                    journal = self.log.name(),
                    term,
                    "a quorum suspects the leader: calling an election"
                );
                // openraft ignores the call if the vote has changed. Only the candidate may make
                // this call, because it also turns the caller's lease off for the rest of the term
                // (`traps.rs`).
                let from = journal_log::Vote {
                    term: vote.term,
                    node: vote.node_id,
                    committed: vote.committed,
                };
                let transfer = TransferLeaderRequest::new(types::vote(from), self.node, None);
                drop(self.raft.handle_transfer_leader(transfer).await);
            }
            sleep_until(next).await;
        }
    }

    /// Whether this node is known to have voted in a term after `term`, even if its disk has not
    /// synced that vote yet.
    pub async fn has_voted_after(&self, node: u64, term: u64) -> bool {
        let reply = self.ask(&self.status(), node).await;
        let vote = reply.and_then(|reply| reply.vote);
        vote.is_some_and(|vote| vote.term > term)
    }

    pub(super) async fn ask(&self, status: &ReplicaStatus, node: u64) -> Option<PollReply> {
        let request = control_request::Kind::Poll(peer::PollRequest {
            group_id: self.group,
        });
        let peer = self.peers.get(node, &status.nodes.get(&node)?.address);
        let slowest = Slowest {
            of_this_peer: peer.slowest_answer(self.lease),
            of_any_peer: self.peers.slowest_answer(self.election_timeout),
        };
        let wait = patience(slowest, self.election_timeout);
        match peer.control(request, wait).await {
            Ok(control_reply::Kind::Poll(reply)) => Some(reply),
            Ok(_) | Err(_) => None,
        }
    }
}

/// How long the slowest answers of the last minute took.
#[derive(Clone, Copy)]
struct Slowest {
    /// Without answers that took longer than the lease, because no patience outlasts such a freeze.
    of_this_peer: Duration,
    /// Without answers that took longer than an election timeout. They show that one machine was
    /// frozen, and say nothing about the load of the others.
    of_any_peer: Duration,
}

/// How long a node waits for a peer's answer. A busy machine is not a dead one, so the wait grows
/// with the slowest answers, until only the timer is left. Beyond one election timeout, only the
/// peer's own answers count. Otherwise one follower's pause would delay the failover of a frozen
/// leader for so long that watches end.
///
/// This is also the rate limit. A leader that was suspected for its silence, and then answers after
/// all, has taken two of the shortest waits. So a short silence deposes a leader that still runs at
/// most once a minute.
fn patience(slowest: Slowest, election_timeout: Duration) -> Duration {
    let shortest = election_timeout / 8;
    if slowest.of_any_peer.max(slowest.of_this_peer) >= 2 * shortest {
        let longest = super::lease(election_timeout) / 2;
        election_timeout.max(2 * slowest.of_this_peer).min(longest)
    } else {
        shortest.max(2 * slowest.of_any_peer)
    }
}

/// Whether the node `own` begins an election. `replies` includes its own.
///
/// Every voter that polls the same replies chooses the same node. The longest log comes first,
/// because the others would get no vote from its node. Next comes a node that campaigns already, so
/// that no second candidate splits the vote.
fn should_campaign(
    own: u64,
    term: u64,
    configs: &[BTreeSet<u64>],
    replies: &BTreeMap<u64, PollReply>,
) -> bool {
    let vote = |reply: &PollReply| reply.vote.unwrap_or_default();
    let agreeing = || {
        replies
            .iter()
            .filter(|(_, reply)| reply.suspected_term == term)
    };
    let has_majority = is_majority(configs, &agreeing().map(|(node, _)| *node).collect());
    let has_leader = replies
        .values()
        .map(vote)
        .any(|vote| vote.committed && vote.term > term);
    if has_leader || !(has_majority || is_planted!(MinorityElects)) {
        return false;
    }
    let campaign = |node: u64, reply: &PollReply| {
        Some(vote(reply))
            .filter(|it| it.node_id == node)
            .map(|it| it.term)
    };
    let best = agreeing().max_by_key(|&(&node, reply)| {
        (
            reply.last.map(|id| (id.term, id.position)),
            campaign(node, reply),
            Reverse((reply.reluctance, node)),
        )
    });
    let Some((_, reply)) = best.filter(|(node, _)| **node == own) else {
        return false;
    };
    // A campaign is repeated only if another candidate has taken a vote that it may need. A slow
    // disk is no reason.
    let is_split = |own_term| {
        agreeing()
            .map(|(_, it)| vote(it))
            .any(|it| it.term >= own_term && it.node_id != own)
    };
    campaign(own, reply).is_none_or(is_split)
}

/// Only the simulation suspects a leader without a reason.
#[cfg(not(feature = "testing"))]
fn wrong_suspicion() -> Option<Duration> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 9 has led this term.
    const TERM: u64 = 5;

    /// The reply of a voter that suspects node 9, and whose log ends at this position.
    fn suspects(position: u64) -> PollReply {
        PollReply {
            vote: Some(peer::Vote {
                term: TERM,
                node_id: 9,
                committed: true,
            }),
            leads: false,
            suspected_term: TERM,
            last: Some(peer::LogId {
                term: TERM,
                position,
            }),
            reluctance: 0,
        }
    }

    fn voted(term: u64, node_id: u64, reply: PollReply) -> PollReply {
        PollReply {
            vote: Some(peer::Vote {
                term,
                node_id,
                committed: false,
            }),
            ..reply
        }
    }

    /// The nodes that campaign, if the nodes 1, 2 and so on give these replies.
    fn candidates(configs: &[&[u64]], replies: &[PollReply]) -> Vec<u64> {
        let configs: Vec<BTreeSet<u64>> = configs
            .iter()
            .map(|it| it.iter().copied().collect())
            .collect();
        let replies: BTreeMap<u64, PollReply> = (1..).zip(replies.iter().copied()).collect();
        replies
            .keys()
            .copied()
            .filter(|node| should_campaign(*node, TERM, &configs, &replies))
            .collect()
    }

    const THREE: &[&[u64]] = &[&[1, 2, 9]];

    #[test]
    fn only_a_majority_of_every_configuration_begins_an_election() {
        let both = [suspects(10), suspects(10)];
        assert_eq!(candidates(THREE, &both), [1]);
        for suspected_term in [0, TERM - 1, TERM + 1] {
            assert_eq!(
                candidates(
                    THREE,
                    &[
                        suspects(10),
                        PollReply {
                            suspected_term,
                            ..suspects(10)
                        }
                    ]
                ),
                [0; 0]
            );
        }
        assert_eq!(
            candidates(&[&[1, 3, 9]], &both),
            [0; 0],
            "node 2 is a learner"
        );
        assert_eq!(candidates(&[&[1, 2, 9], &[1, 3, 9]], &both), [0; 0]);
    }

    #[test]
    fn a_reluctant_node_campaigns_only_with_the_longest_log() {
        let reluctant = |position| PollReply {
            reluctance: 1,
            ..suspects(position)
        };
        assert_eq!(candidates(THREE, &[reluctant(10), suspects(10)]), [2]);
        assert_eq!(candidates(THREE, &[reluctant(11), suspects(10)]), [1]);
    }

    #[test]
    fn a_campaign_is_repeated_only_after_a_split_vote() {
        let campaigns = |node, position| voted(TERM + 1, node, suspects(position));
        assert_eq!(
            candidates(THREE, &[suspects(10), campaigns(2, 10)]),
            [0; 0],
            "the vote is on its way"
        );
        assert_eq!(
            candidates(THREE, &[campaigns(2, 10), campaigns(2, 10)]),
            [0; 0],
            "the vote is being written"
        );
        assert_eq!(
            candidates(THREE, &[suspects(11), campaigns(2, 10)]),
            [1],
            "node 1 has got one more entry"
        );
        assert_eq!(
            candidates(THREE, &[campaigns(1, 11), campaigns(2, 10)]),
            [1]
        );
        assert_eq!(
            candidates(THREE, &[voted(TERM + 2, 1, suspects(11)), campaigns(2, 10)]),
            [0; 0]
        );
    }

    #[test]
    fn no_node_campaigns_against_a_new_leader() {
        let vote = Some(peer::Vote {
            term: TERM + 1,
            node_id: 4,
            committed: true,
        });
        let replies = [
            suspects(10),
            suspects(10),
            suspects(10),
            PollReply {
                vote,
                suspected_term: 0,
                ..suspects(10)
            },
        ];
        assert_eq!(candidates(&[&[1, 2, 3, 4, 9]], &replies), [0; 0]);
    }

    #[test]
    fn a_group_in_use_elects_before_the_idle_ones() {
        let mut usage = Usage::default();
        let timeout = Duration::from_secs(1);
        usage.note(Some((TERM, 10)));
        usage.note(Some((TERM + 1, 11)));
        assert_eq!(
            [0, 1, 99, 100].map(|group| usage.delay(group, timeout).as_millis()),
            [0, 5, 495, 0]
        );
        usage.note(Some((TERM + 1, 12)));
        assert_eq!(usage.delay(99, timeout), Duration::ZERO);
    }

    fn patience_ms(of_this_peer: u64, of_any_peer: u64) -> u128 {
        let slowest = Slowest {
            of_this_peer: Duration::from_millis(of_this_peer),
            of_any_peer: Duration::from_millis(of_any_peer),
        };
        patience(slowest, Duration::from_secs(1)).as_millis()
    }

    #[test]
    fn the_pause_of_another_peer_adds_one_election_timeout_at_most() {
        assert_eq!(patience_ms(1, 900), 1000);
    }

    #[test]
    fn a_peer_that_has_paused_for_long_gets_time_for_its_next_pause() {
        assert_eq!(patience_ms(1500, 1), 2000);
    }

    #[test]
    fn slow_answers_leave_the_failover_to_the_timers() {
        let wait = |slowest| patience_ms(slowest, slowest);
        assert_eq!(
            [0, 60, 100, 249, 250, 750, 5000].map(wait),
            [125, 125, 200, 498, 1000, 1500, 2000]
        );
    }
}
