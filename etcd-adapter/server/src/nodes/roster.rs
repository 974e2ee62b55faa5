//! The journal's list of nodes, and the next change that makes it agree with a member's record.
//! This file does no I/O.

use etcd_state::mvcc::Member;
use journal_client::transport::check_address;
use journal_client::{MembershipChange, NodeStatus};
use proto::{MemberRole, NodeId, NodeKind};

/// The nodes that the catalogue lists.
#[derive(Debug, Clone, Default)]
pub struct NodeRoster {
    pub nodes: Vec<Node>,
    /// A change of the nodes is under way. Until it ends, an unlisted node may still vote in some
    /// Raft groups.
    pub is_changing: bool,
}

#[derive(Debug, Clone)]
pub struct Node {
    pub id: NodeId,
    pub address: String,
    /// Every Raft group has committed the node's vote.
    pub votes: bool,
    /// The node is being added or promoted.
    pub is_joining: bool,
    /// The program `etcd` runs this node.
    pub is_of_member: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RosterStep {
    Done,
    /// Wait for the change that is under way.
    Wait,
    Ask(MembershipChange),
}

impl NodeRoster {
    pub fn of(status: &NodeStatus) -> NodeRoster {
        let nodes = status.staying_members().map(|member| Node {
            id: NodeId(member.node_id),
            address: member.address.clone(),
            votes: member.is(MemberRole::Voter),
            is_joining: member.is(MemberRole::Joining),
            is_of_member: member.kind() == NodeKind::Managed,
        });
        NodeRoster {
            nodes: nodes.collect(),
            is_changing: status.change_position != 0,
        }
    }

    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// The members' nodes that vote, each with a peer URL of this scheme. A node that joined is
    /// among them only after it has got its record, so naming it as a founder changes nothing.
    pub fn founders(&self, scheme: &str) -> Vec<(NodeId, String)> {
        let voters = self
            .nodes
            .iter()
            .filter(|node| node.votes && node.is_of_member);
        voters
            .map(|node| (node.id, format!("{scheme}://{}", node.address)))
            .collect()
    }

    /// The step that adds the node at `address` as a learner, before any record names it.
    pub fn to_join(&self, id: NodeId, address: &str) -> RosterStep {
        match (self.node(id), self.learner_at(address)) {
            (Some(_), _) => RosterStep::Done,
            (None, _) if self.is_changing => RosterStep::Wait,
            // An earlier node at this address was added, and was wiped before it got its record.
            (None, Some(earlier)) => RosterStep::Ask(MembershipChange::Remove { node: earlier.id }),
            (None, None) => RosterStep::Ask(MembershipChange::AddLearner {
                address: address.to_owned(),
            }),
        }
    }

    /// The step that gives a member's node the address and the vote of its record. It never adds
    /// the node, because a node that has a record and is not listed was removed.
    pub fn to_match(&self, member: &Member) -> RosterStep {
        let Some(node) = member.node.and_then(|id| self.node(id)) else {
            return self.unless_changing();
        };
        let has_moved = !member
            .peer_urls
            .iter()
            .any(|url| url.split_once("://").is_some_and(|it| it.1 == node.address));
        match member
            .address()
            .filter(|address| has_moved && check_address(address).is_ok())
        {
            Some(address) => RosterStep::Ask(MembershipChange::SetAddress {
                node: node.id,
                address: address.to_owned(),
            }),
            None if self.is_changing => RosterStep::Wait,
            None if !member.learner && !node.votes => {
                RosterStep::Ask(MembershipChange::Promote { node: node.id })
            }
            None => RosterStep::Done,
        }
    }

    /// The step that takes a member's node out of the journal. After `Done`, the record may be
    /// removed.
    pub fn to_remove(&self, member: &Member) -> RosterStep {
        match member.node {
            Some(node) if self.node(node).is_some() => {
                RosterStep::Ask(MembershipChange::Remove { node })
            }
            Some(_) => self.unless_changing(),
            None => match member
                .address()
                .and_then(|address| self.learner_at(address))
            {
                Some(joining) => RosterStep::Ask(MembershipChange::Remove { node: joining.id }),
                None => RosterStep::Done,
            },
        }
    }

    /// Whether a member is listed as a voter, and its node is still a learner.
    pub fn awaits_promotion(&self, members: &[Member]) -> bool {
        let voters = members.iter().filter(|member| !member.learner);
        voters
            .filter_map(|member| self.node(member.node?))
            .any(|node| !node.votes)
    }

    /// Whether a node of `journal-server` votes. The operator may then remove the members' nodes
    /// and keep the members.
    pub fn has_standalone_voter(&self) -> bool {
        self.nodes
            .iter()
            .any(|node| node.votes && !node.is_of_member)
    }

    /// Whether only the record is missing from a member's promotion.
    pub fn is_half_promoted(&self, member: &Member) -> bool {
        let node = member.node.and_then(|id| self.node(id));
        member.learner && node.is_some_and(|node| node.votes)
    }

    /// Whether only the record is left of a member's removal. The record must have been read before
    /// this roster.
    pub fn is_half_removed(&self, member: &Member) -> bool {
        !self.is_changing
            && !self.has_standalone_voter()
            && member.node.is_some_and(|node| self.node(node).is_none())
    }

    /// The step that removes a node which joined while its member was being removed. The records
    /// must have been read after this roster. Any member that has not started may be about to name
    /// such a node.
    pub fn to_remove_stray(&self, members: &[Member]) -> RosterStep {
        let is_stray = |node: &&Node| {
            let is_unrelated =
                |it: &Member| it.node.map_or(it.producer.is_some(), |own| own != node.id);
            node.is_of_member && !node.votes && members.iter().all(is_unrelated)
        };
        self.nodes
            .iter()
            .find(is_stray)
            .map_or(RosterStep::Done, |node| {
                RosterStep::Ask(MembershipChange::Remove { node: node.id })
            })
    }

    /// The nodes of the members that are listed as voters, and how many of them must answer before
    /// a member is added. This is etcd's rule: they must be a majority also if the new member never
    /// votes, unless the cluster has one voter. A voter that has not started counts as down.
    pub fn quorum_to_add(&self, members: &[Member]) -> (Vec<&Node>, usize) {
        let voters = || members.iter().filter(|member| !member.learner);
        let nodes: Vec<&Node> = voters()
            .filter_map(|member| self.node(member.node?))
            .collect();
        let count = nodes.len()
            + voters()
                .filter(|member| member.name.is_empty() && member.node.is_none())
                .count();
        let needed = if count == 1 || self.has_standalone_voter() {
            0
        } else {
            count.div_ceil(2) + 1
        };
        (nodes, needed)
    }

    fn learner_at(&self, address: &str) -> Option<&Node> {
        self.nodes
            .iter()
            .find(|node| node.address == address && !node.votes && node.is_of_member)
    }

    fn unless_changing(&self) -> RosterStep {
        if self.is_changing {
            RosterStep::Wait
        } else {
            RosterStep::Done
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: NodeId = NodeId(2);

    /// A voter at `a:1`, and these nodes at `b:1`, each with whether it votes.
    fn roster(at_b: &[(NodeId, bool)], is_changing: bool) -> NodeRoster {
        let node = |id, address: &str, votes| Node {
            id,
            address: address.into(),
            votes,
            is_joining: false,
            is_of_member: true,
        };
        let at_b = at_b.iter().map(|(id, votes)| node(*id, "b:1", *votes));
        NodeRoster {
            nodes: [node(NodeId(1), "a:1", true)]
                .into_iter()
                .chain(at_b)
                .collect(),
            is_changing,
        }
    }

    fn member(urls: &[&str], learner: bool) -> Member {
        let peer_urls = urls.iter().map(|url| (*url).to_owned()).collect();
        Member {
            peer_urls,
            learner,
            node: Some(OWN),
            ..Member::default()
        }
    }

    #[test]
    fn a_node_joins_once_and_replaces_only_a_learner() {
        let add = RosterStep::Ask(MembershipChange::AddLearner {
            address: "b:1".into(),
        });
        let earlier = NodeId(9);
        assert_eq!(roster(&[], false).to_join(OWN, "b:1"), add);
        assert_eq!(roster(&[], true).to_join(OWN, "b:1"), RosterStep::Wait);
        assert_eq!(
            roster(&[(OWN, false)], true).to_join(OWN, "b:1"),
            RosterStep::Done
        );
        assert_eq!(
            roster(&[(earlier, false)], false).to_join(OWN, "b:1"),
            RosterStep::Ask(MembershipChange::Remove { node: earlier })
        );
        assert_eq!(roster(&[(earlier, true)], false).to_join(OWN, "b:1"), add);
    }

    #[test]
    fn a_member_promotes_its_node_only_if_it_is_listed_as_a_voter() {
        let learner = member(&["https://b:1"], true);
        let voter = member(&["https://b:1"], false);
        assert_eq!(
            roster(&[(OWN, false)], false).to_match(&learner),
            RosterStep::Done
        );
        assert_eq!(
            roster(&[(OWN, false)], false).to_match(&voter),
            RosterStep::Ask(MembershipChange::Promote { node: OWN })
        );
        assert_eq!(
            roster(&[(OWN, true)], true).to_match(&voter),
            RosterStep::Wait
        );
        assert_eq!(
            roster(&[(OWN, true)], false).to_match(&voter),
            RosterStep::Done
        );
    }

    #[test]
    fn a_learner_whose_node_votes_is_half_promoted() {
        let is_half_promoted = |learner, votes| {
            roster(&[(OWN, votes)], false).is_half_promoted(&member(&["https://b:1"], learner))
        };
        assert!(is_half_promoted(true, true));
        assert!(!is_half_promoted(true, false) && !is_half_promoted(false, true));
    }

    #[test]
    fn only_a_voter_whose_node_has_no_vote_awaits_a_promotion() {
        let awaits = |learner, at_b: &[(NodeId, bool)]| {
            roster(at_b, false).awaits_promotion(&[member(&["https://b:1"], learner)])
        };
        assert!(awaits(false, &[(OWN, false)]));
        assert!(!awaits(false, &[(OWN, true)]));
        assert!(!awaits(true, &[(OWN, false)]));
        assert!(!awaits(false, &[]));
    }

    #[test]
    fn a_removed_node_is_never_added_again() {
        let voter = member(&["https://b:1"], false);
        assert_eq!(roster(&[], true).to_match(&voter), RosterStep::Wait);
        assert_eq!(roster(&[], false).to_match(&voter), RosterStep::Done);
    }

    #[test]
    fn a_node_moves_only_if_no_peer_url_has_its_address() {
        let step = |urls| roster(&[(OWN, true)], false).to_match(&member(urls, false));
        assert_eq!(
            step(&["https://c:1"]),
            RosterStep::Ask(MembershipChange::SetAddress {
                node: OWN,
                address: "c:1".into()
            })
        );
        assert_eq!(step(&["https://c:1", "http://b:1"]), RosterStep::Done);
        assert_eq!(step(&["unix:///run/peer"]), RosterStep::Done);
    }

    #[test]
    fn a_record_goes_only_after_its_node_has_left_every_group() {
        let voter = member(&["https://b:1"], false);
        let remove = RosterStep::Ask(MembershipChange::Remove { node: OWN });
        assert_eq!(roster(&[(OWN, true)], true).to_remove(&voter), remove);
        assert_eq!(roster(&[], true).to_remove(&voter), RosterStep::Wait);
        assert_eq!(roster(&[], false).to_remove(&voter), RosterStep::Done);
        let unstarted = Member {
            node: None,
            ..voter
        };
        assert_eq!(roster(&[(OWN, false)], false).to_remove(&unstarted), remove);
        assert_eq!(
            roster(&[(OWN, true)], true).to_remove(&unstarted),
            RosterStep::Done
        );
    }

    #[test]
    fn a_member_goes_with_its_node_unless_a_standalone_node_votes() {
        let voter = member(&["https://b:1"], false);
        assert!(roster(&[], false).is_half_removed(&voter));
        assert!(
            !roster(&[], true).is_half_removed(&voter)
                && !roster(&[(OWN, true)], false).is_half_removed(&voter)
        );
        assert!(!roster(&[], false).is_half_removed(&Member {
            node: None,
            ..voter.clone()
        }));
        let mut grown = roster(&[], false);
        grown.nodes[0].is_of_member = false;
        assert!(!grown.is_half_removed(&voter));
    }

    #[test]
    fn a_learner_node_is_removed_once_no_member_can_name_it() {
        let roster = roster(&[(OWN, false)], false);
        let learner = member(&["https://b:1"], true);
        let first = Member {
            node: Some(NodeId(1)),
            ..member(&["https://a:1"], false)
        };
        assert_eq!(
            roster.to_remove_stray(&[
                first.clone(),
                Member {
                    node: None,
                    ..learner.clone()
                }
            ]),
            RosterStep::Done
        );
        assert_eq!(
            roster.to_remove_stray(&[first.clone(), learner]),
            RosterStep::Done
        );
        assert_eq!(
            roster.to_remove_stray(&[first]),
            RosterStep::Ask(MembershipChange::Remove { node: OWN })
        );
    }

    #[test]
    fn cl_2_an_addition_needs_the_majority_of_the_larger_cluster() {
        let needed = |started: u64, unstarted: usize| {
            let others: Vec<_> = (2..=started).map(|id| (NodeId(id), true)).collect();
            let nodes = (1..=started)
                .map(|id| Some(NodeId(id)))
                .chain(vec![None; unstarted]);
            let members: Vec<_> = nodes
                .map(|node| Member {
                    node,
                    ..Member::default()
                })
                .collect();
            roster(&others, false).quorum_to_add(&members).1
        };
        assert_eq!(
            [1, 2, 3, 4, 5].map(|voters| needed(voters, 0)),
            [0, 2, 3, 3, 4]
        );
        assert_eq!(needed(2, 1), 3);
    }

    #[test]
    fn learners_and_standalone_nodes_are_no_founders() {
        let mut roster = roster(&[(OWN, false), (NodeId(3), true)], false);
        roster.nodes[2].is_of_member = false;
        assert_eq!(
            roster.founders("https"),
            [(NodeId(1), "https://a:1".to_owned())]
        );
    }
}
