//! Notices links between nodes that are broken in one direction or in both (a partial partition),
//! and decides when a leader gives way (ADR 41). It does no I/O. The caller passes in the time.
//!
//! Raft keeps a leader that can call a majority. But clients must call the leader, so they get no
//! service from one behind a firewall or at a forgotten address. And a node that the leader cannot
//! call stays unready. So each node has a [`Rank`], and a leader gives way to a voter with a higher
//! one. Every other rule that moves a leadership for balance chooses a voter whose rank is as high.
//! While the links stay as they are, ranks therefore only rise, and leaderships cannot circle.
//!
//! Among three or five voters, a leader comes to rest only within a majority whose nodes can all
//! call each other, if there is one. A leader calls a majority, and so at least one of those nodes,
//! and that node has more two-way links than any node outside of all such majorities.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proto::peer::NodeHealth;
use tokio::time::Instant;

use crate::node::peer_disks::SILENCE;
use crate::raft::is_majority;

/// How long another node must have better links before this node gives way. The nodes notice a
/// death or a restart up to a few seconds apart, which must cause no transfer. It is well below the
/// default of `replace-after`.
const BROKEN_AFTER: Duration = Duration::from_secs(10);

/// The other members with which a node has recently exchanged health reports.
#[derive(Debug, Clone, Default)]
pub struct Links {
    /// The members that have answered the node's calls.
    pub reaches: BTreeSet<u64>,
    /// The members that have called the node.
    pub reached_by: BTreeSet<u64>,
}

/// How well a node could lead. The fields are compared in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    /// Whether the node could win an election.
    reaches_majority: bool,
    /// Whether it has links in both directions with a majority of the voters.
    has_two_way_majority: bool,
    two_way_voters: usize,
    two_way_members: usize,
    reached_members: usize,
}

impl Links {
    fn rank(&self, node: u64, voter_sets: &[BTreeSet<u64>], unable: &BTreeSet<u64>) -> Rank {
        let with_node = |others: &BTreeSet<u64>| &(others - unable) | &BTreeSet::from([node]);
        let reached = with_node(&self.reaches);
        let two_way = with_node(&(&self.reaches & &self.reached_by));
        let is_voter = |member: &&u64| voter_sets.iter().any(|set| set.contains(member));
        Rank {
            reaches_majority: is_majority(voter_sets, &reached),
            has_two_way_majority: is_majority(voter_sets, &two_way),
            two_way_voters: two_way.iter().filter(is_voter).count(),
            two_way_members: two_way.len(),
            reached_members: reached.len(),
        }
    }
}

/// The last answer of a member.
#[derive(Debug)]
struct Answer {
    asked: Instant,
    arrived: Instant,
    links: Links,
}

/// The links of this node, and those that the other members have reported.
#[derive(Debug, Default)]
pub struct PeerReachability {
    own: u64,
    voter_sets: Vec<BTreeSet<u64>>,
    /// The members that cannot vote now. A link to one of them helps no leader.
    unable: BTreeSet<u64>,
    answers: BTreeMap<u64, Answer>,
    /// When each member last called this node.
    calls: BTreeMap<u64, Instant>,
    /// Since when another voter has had a higher rank.
    worse_since: Option<Instant>,
    /// Since when another voter has had a two-way majority, and this node has not.
    stranded_since: Option<Instant>,
}

impl PeerReachability {
    pub fn set_voters(&mut self, own: u64, voter_sets: Vec<BTreeSet<u64>>, unable: BTreeSet<u64>) {
        self.unable = unable;
        self.own = own;
        self.voter_sets = voter_sets;
    }

    pub fn on_call(&mut self, node: u64, now: Instant) {
        self.calls.insert(node, now);
    }

    pub fn on_answer(&mut self, node: u64, answer: &NodeHealth, asked: Instant, arrived: Instant) {
        let links = Links {
            reaches: answer.reaches.iter().copied().collect(),
            reached_by: answer.reached_by.iter().copied().collect(),
        };
        self.answers.insert(
            node,
            Answer {
                asked,
                arrived,
                links,
            },
        );
    }

    pub fn own_links(&mut self, now: Instant) -> Links {
        let is_recent = |at: &Instant| now.duration_since(*at) < SILENCE;
        self.answers.retain(|_, answer| is_recent(&answer.arrived));
        self.calls.retain(|_, at| is_recent(at));
        Links {
            reaches: self.answers.keys().copied().collect(),
            reached_by: self.calls.keys().copied().collect(),
        }
    }

    /// The rank of this node, and the ranks of the voters that it can call.
    fn ranks(&mut self, now: Instant) -> (Rank, BTreeMap<u64, Rank>) {
        let own = self.own_links(now);
        let rank = |node, links: &Links| links.rank(node, &self.voter_sets, &self.unable);
        let own = rank(self.own, &own);
        let can_vote = |node: &u64| {
            !self.unable.contains(node) && self.voter_sets.iter().any(|set| set.contains(node))
        };
        let voters = self.answers.iter().filter(|(node, _)| can_vote(node));
        let others = voters.map(|(node, answer)| (*node, rank(*node, &answer.links)));
        (own, others.collect())
    }

    /// The voters that would not give a leadership back to this node.
    pub fn as_good(&mut self, now: Instant) -> BTreeSet<u64> {
        let (own, mut others) = self.ranks(now);
        others.retain(|_, rank| *rank >= own);
        others.into_keys().collect()
    }

    /// The voters that may take over from this node if its disk is slow or full. This node can call
    /// them, and they would not give the leadership back at once for being stranded.
    pub fn callable(&mut self, now: Instant) -> BTreeSet<u64> {
        let (own, mut others) = self.ranks(now);
        others.retain(|_, rank| rank.has_two_way_majority || !own.has_two_way_majority);
        others.into_keys().collect()
    }

    /// The voters that should lead instead of this node now: those with the highest rank, among
    /// those that `is_fit` accepts for the reason. The waits run whether or not this node leads, so
    /// a node that wins an election with bad links gives way at once.
    ///
    /// Slowness does not count as being stranded. A node whose callers are late also gets late
    /// answers, and only a prompt answer begins the short wait.
    pub fn successors(
        &mut self,
        is_fit: impl Fn(u64, WorseLinks) -> bool,
        now: Instant,
    ) -> Option<(WorseLinks, BTreeSet<u64>)> {
        let (own, mut better) = self.ranks(now);
        better.retain(|_, rank| *rank > own && rank.reaches_majority);
        let is_prompt = |node: &u64| now - self.answers[node].asked < SILENCE;
        let could_serve =
            |(node, rank): (&u64, &Rank)| rank.has_two_way_majority && is_prompt(node);
        let is_stranded = !own.has_two_way_majority && better.iter().any(could_serve);
        let since = |start: Option<Instant>, holds: bool| holds.then(|| start.unwrap_or(now));
        self.worse_since = since(self.worse_since, !better.is_empty());
        self.stranded_since = since(self.stranded_since, is_stranded);

        let has_lasted = |start: Option<Instant>, time| start.is_some_and(|at| now - at >= time);
        let why = if has_lasted(self.stranded_since, SILENCE) {
            WorseLinks::Stranded
        } else if has_lasted(self.worse_since, BROKEN_AFTER) {
            WorseLinks::Fewer
        } else {
            return None;
        };
        better.retain(|node, _| is_fit(*node, why));
        let best = *better.values().max()?;
        better.retain(|_, rank| *rank == best);
        Some((why, better.into_keys().collect()))
    }

    /// Begins the waits anew, which limits the rate of transfers that fail.
    pub fn on_transfer(&mut self) {
        self.worse_since = None;
        self.stranded_since = None;
    }
}

/// Why a leader gives way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorseLinks {
    /// A majority cannot call it, so most clients probably cannot either.
    Stranded,
    /// Another voter has more links that work.
    Fewer,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The calls that fail in each second, as `(caller, callee)`.
    type Blocked = fn(u64) -> &'static [(u64, u64)];

    /// The seconds in which node 1 of these voters gives way, and its successors.
    fn transfers(voters: u64, blocked: Blocked) -> Vec<(u64, Vec<u64>)> {
        transfers_with(voters, blocked, &[], Duration::ZERO)
    }

    /// The same, if some voters are `unable` to vote, and each answer has this `delay`.
    fn transfers_with(
        voters: u64,
        blocked: Blocked,
        unable: &[u64],
        delay: Duration,
    ) -> Vec<(u64, Vec<u64>)> {
        let mut own = PeerReachability::default();
        own.set_voters(
            1,
            vec![(1..=voters).collect()],
            unable.iter().copied().collect(),
        );
        let start = Instant::now() + delay;
        let mut found = Vec::new();
        for second in 0..12 {
            let now = start + Duration::from_secs(second);
            let can_call =
                |from: u64, to: u64| from != to && !blocked(second).contains(&(from, to));
            for node in (2..=voters).filter(|node| can_call(*node, 1)) {
                own.on_call(node, now);
            }
            for node in (2..=voters).filter(|node| can_call(1, *node)) {
                let answer = NodeHealth {
                    reaches: (1..=voters).filter(|to| can_call(node, *to)).collect(),
                    reached_by: (1..=voters).filter(|from| can_call(*from, node)).collect(),
                    ..NodeHealth::default()
                };
                own.on_answer(node, &answer, now - delay, now);
            }
            if let Some((_, successors)) = own.successors(|_, _| true, now) {
                own.on_transfer();
                found.push((second, successors.into_iter().collect()));
            }
        }
        found
    }

    #[test]
    fn a_leader_gives_way_only_to_a_node_that_keeps_more_links() {
        assert_eq!(transfers(3, |_| &[(1, 2)]), [(10, vec![3])]);
        assert_eq!(transfers(3, |_| &[(2, 1)]), [(10, vec![3])]);
        assert_eq!(transfers(3, |_| &[]), []);
        let node_2_is_down: Blocked = |_| &[(1, 2), (2, 1), (2, 3), (3, 2)];
        assert_eq!(transfers(3, node_2_is_down), []);
        let flaps: Blocked = |second| if second % 8 == 0 { &[] } else { &[(1, 2)] };
        assert_eq!(transfers(3, flaps), []);
    }

    #[test]
    fn a_leader_that_no_majority_can_call_gives_way_soon() {
        let seconds = [2, 5, 8, 11].map(|second| (second, vec![2, 3]));
        assert_eq!(transfers(3, |_| &[(2, 1), (3, 1)]), seconds);
    }

    #[test]
    fn late_answers_do_not_shorten_the_wait() {
        let found = transfers_with(3, |_| &[(2, 1), (3, 1)], &[], SILENCE);
        assert_eq!(found, [(10, vec![2, 3])]);
    }

    #[test]
    fn a_link_to_a_node_without_a_vote_does_not_count() {
        let found = transfers_with(3, |_| &[(2, 1), (3, 1)], &[3], Duration::ZERO);
        assert_eq!(found, []);
    }

    #[test]
    fn no_leadership_goes_to_a_node_that_cannot_be_elected() {
        // Nodes 2 and 3 call only each other, and no node calls node 1.
        let blocked: Blocked = |_| {
            &[
                (2, 1),
                (2, 4),
                (2, 5),
                (3, 1),
                (3, 4),
                (3, 5),
                (4, 1),
                (4, 2),
                (4, 3),
                (4, 5),
                (5, 1),
                (5, 2),
                (5, 3),
                (5, 4),
            ]
        };
        assert_eq!(transfers(5, blocked), []);
    }
}
