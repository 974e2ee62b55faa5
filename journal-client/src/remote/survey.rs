//! Detects permanent quorum loss from the answers of all nodes (a *survey*). A recovery and each
//! node that it retires use the same functions, each on a survey of its own.
//!
//! Silence is never evidence. A voter counts as lost only if a node of its name answers at its
//! address with another node id, which means that the voter's data directory is not there any more,
//! or if the operator has given it up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use proto::NodeKind;
use proto::journal::{Members, NamedNode, RetiredDirectory};

use super::{AdminClient, NodeStatus};
use crate::error::Error;

/// Limit on the addresses that one survey asks, because answers may name any number of them.
const ADDRESSES_MAX: usize = 256;

/// The answers of all nodes by address, whatever cluster they belong to.
#[derive(Debug, Clone, Default)]
pub struct NodeSurvey {
    pub nodes: BTreeMap<String, Result<NodeStatus, Error>>,
    /// The names or addresses of the machines that the operator has given up. This counts only
    /// while they are silent.
    pub gone: Vec<String>,
}

#[doc(hidden)]
impl AdminClient {
    /// Asks the nodes that this client knows, and then every address that an answer names.
    pub async fn survey(&self) -> NodeSurvey {
        self.survey_including(Vec::new()).await
    }

    /// A survey that begins with these addresses, too.
    pub async fn survey_including(&self, addresses: Vec<String>) -> NodeSurvey {
        let admin = self.cluster().fresh().admin();
        let mut survey = NodeSurvey::default();
        let mut to_ask = self.nodes.addresses();
        to_ask.extend(addresses);
        while !to_ask.is_empty() {
            let replies = join_all(to_ask.iter().map(|address| admin.status(address))).await;
            survey.nodes.extend(to_ask.into_iter().zip(replies));
            to_ask = survey.unasked();
        }
        survey
    }
}

impl NodeSurvey {
    /// The clusters that answering nodes belong to.
    pub fn clusters(&self) -> BTreeSet<&str> {
        self.answers()
            .map(|(_, node)| node.cluster_id.as_str())
            .filter(|id| !id.is_empty())
            .collect()
    }

    /// The retired directories, each with the address of its node.
    pub fn retired(&self) -> Vec<(&str, &RetiredDirectory)> {
        self.answers()
            .flat_map(|(address, node)| node.retired.iter().map(move |it| (address, it)))
            .collect()
    }

    /// The nodes that form a new cluster once they are all empty. Fails unless each answers, and
    /// all have one list. A survivor may still have an old list, which names nodes that do not
    /// answer.
    pub fn initial_cluster(&self) -> Result<Vec<NamedNode>, String> {
        let listing = self
            .answers()
            .map(|(_, node)| node)
            .filter(|node| !node.initial_cluster.is_empty());
        let lists: BTreeMap<u64, &NodeStatus> =
            listing.map(|node| (node.list_hash, node)).collect();
        let complete = |first: &NodeStatus| -> Result<Vec<NamedNode>, String> {
            let present = |listed: &NamedNode| match self.at(listed)? {
                node if node.list_hash == first.list_hash => Ok(NamedNode {
                    node_id: node.node_id,
                    kind: node.kind,
                    ..listed.clone()
                }),
                node => Err(format!(
                    "{} and {} were not started with the same initial-cluster and cluster-token",
                    first.name, node.name
                )),
            };
            first.initial_cluster.iter().map(present).collect()
        };
        let (complete, lacking): (Vec<_>, Vec<_>) =
            lists.into_values().map(complete).partition(Result::is_ok);
        if complete.len() > 1 {
            return Err(
                "the nodes of two different initial-clusters answer: stop those of one".into(),
            );
        }
        let none = || Err("no node that was started with initial-cluster answers".into());
        complete
            .into_iter()
            .chain(lacking)
            .next()
            .unwrap_or_else(none)
    }

    pub fn is_gone(&self, name: &str, address: &str) -> bool {
        self.gone.iter().any(|it| it == name || it == address)
    }

    /// The voters and spares of a cluster. Empty if no node remembers it.
    pub fn members(&self, cluster_id: &str) -> Vec<NamedNode> {
        self.membership(cluster_id)
            .map(|members| members.nodes.clone())
            .unwrap_or_default()
    }

    /// The voters whose data is gone, if the cluster can never have a majority without that data,
    /// and a new cluster can be formed. Otherwise says what is missing. Voters that have retired or
    /// are forked count against the majority, but are not returned, because their data is accounted
    /// for.
    pub fn lost_voters(&self, cluster_id: &str) -> Result<Vec<NamedNode>, String> {
        let members = self
            .membership(cluster_id)
            .ok_or(format!("no node that answers knows cluster {cluster_id}"))?;
        if let Some(node) = members
            .nodes
            .iter()
            .find(|node| node.kind() == NodeKind::Managed)
        {
            return Err(format!(
                "{} is managed by another program, and is never retired",
                node.name
            ));
        }
        let lost = self.lost_of(members)?;
        // The successors of nodes that were given up may have addresses that a survivor does not
        // know.
        if self.gone.is_empty() {
            self.initial_cluster()?;
        }
        Ok(lost)
    }

    /// For how long no answering node of the cluster has seen a working leader of the catalogue. At
    /// most the uptime of these nodes, because they know nothing of the time before. `None` if no
    /// node of the cluster answers.
    pub fn without_leader(&self, cluster_id: &str) -> Option<Duration> {
        // A leader without a majority still contacts its followers, so only the leader knows
        // whether it works. The report of a follower counts if the leader cannot be asked.
        let ago_ms = |node: &NodeStatus| {
            let leaders = node.leaders.iter();
            let counted = leaders.filter(|it| {
                it.node_id == node.node_id
                    || !(self.has_answered(it.node_id) || self.has_retired(it.node_id))
            });
            counted.map(|it| it.ago_ms).fold(node.uptime_ms, u64::min)
        };
        self.of(cluster_id)
            .into_iter()
            .map(|(_, node)| ago_ms(node))
            .min()
            .map(Duration::from_millis)
    }

    /// The addresses of the nodes that belong to the cluster, in the order in which to retire them.
    /// The node with the newest membership comes last, because the others need it to judge.
    pub fn survivors(&self, cluster_id: &str) -> Vec<&str> {
        self.of(cluster_id)
            .into_iter()
            .map(|(address, _)| address)
            .collect()
    }

    fn answers(&self) -> impl Iterator<Item = (&str, &NodeStatus)> {
        self.nodes
            .iter()
            .filter_map(|(address, answer)| Some((address.as_str(), answer.as_ref().ok()?)))
    }

    /// The answering nodes of a cluster, sorted by how new their membership is.
    fn of(&self, cluster_id: &str) -> Vec<(&str, &NodeStatus)> {
        let mut nodes: Vec<_> = self
            .answers()
            .filter(|(_, node)| node.cluster_id == cluster_id)
            .collect();
        nodes.sort_by_key(|(_, node)| node.membership.as_ref().map(|it| (it.term, it.end)));
        nodes
    }

    fn has_answered(&self, node_id: u64) -> bool {
        self.answers().any(|(_, node)| node.node_id == node_id)
    }

    fn is_forked(&self, node_id: u64) -> bool {
        self.answers()
            .any(|(_, node)| node.node_id == node_id && node.fork.is_some())
    }

    fn has_retired(&self, node_id: u64) -> bool {
        self.retired()
            .iter()
            .any(|(_, directory)| directory.node_id == node_id)
    }

    /// The answer of the node that has this name and address now.
    fn at(&self, wanted: &NamedNode) -> Result<&NodeStatus, String> {
        let NamedNode { name, address, .. } = wanted;
        match self.nodes.get(address) {
            Some(Ok(node)) if node.name == *name => Ok(node),
            Some(Ok(node)) => Err(format!(
                "{address} should be {name}, but calls itself {}",
                node.name
            )),
            Some(Err(_)) | None => Err(format!("{name} ({address}) does not answer")),
        }
    }

    /// The newest membership that a node of the cluster reports. An older one proves nothing,
    /// because its lost voters may have been replaced. For the same reason, retired directories
    /// count only if no node of the cluster answers.
    fn membership(&self, cluster_id: &str) -> Option<&Members> {
        if let Some((_, newest)) = self.of(cluster_id).pop() {
            return newest.membership.as_ref();
        }
        let retired = self
            .retired()
            .into_iter()
            .filter(|(_, directory)| directory.cluster_id == cluster_id);
        retired
            .filter_map(|(_, directory)| directory.members.as_ref())
            .max_by_key(|it| self.lost_of(it).is_ok())
    }

    fn lost_of(&self, members: &Members) -> Result<Vec<NamedNode>, String> {
        let sets = || members.voters.iter().map(|set| &set.node_ids);
        let mut gone = Vec::new();
        let mut silent = BTreeSet::new();
        let mut others = Vec::new();
        for node in &members.nodes {
            let votes = sets().any(|set| set.contains(&node.node_id));
            match self.at(node) {
                // A forked node never takes part in its cluster again.
                _ if self.is_forked(node.node_id) => gone.extend(votes.then_some(node)),
                _ if self.has_answered(node.node_id) => {
                    others.push(format!("{} has its data", node.name))
                }
                Ok(_) => gone.extend(votes.then_some(node)),
                Err(_) if self.is_gone(&node.name, &node.address) => {
                    gone.extend(votes.then_some(node))
                }
                Err(why) => {
                    silent.insert(&node.address);
                    others.push(why);
                }
            }
        }
        // A joint configuration needs a majority of both sets, so the loss of one is enough.
        let is_lost = |set: &Vec<u64>| {
            2 * gone.iter().filter(|it| set.contains(&it.node_id)).count() >= set.len().max(1)
        };
        // This membership may be outdated. Silent spares may have got the votes of the lost nodes
        // since, and then work on behind a partition. So the silent members together must be too
        // few for a majority. Half of a set is too many, because it can commit the removal of
        // another voter by itself, and is a majority from then on.
        if !sets().any(is_lost) || sets().any(|set| 2 * silent.len() >= set.len().max(1)) {
            return Err(format!(
                "a majority of the voters may still have its data: {}",
                others.join("; ")
            ));
        }
        let is_accounted_for = |node_id| self.has_retired(node_id) || self.is_forked(node_id);
        Ok(gone
            .into_iter()
            .filter(|voter| !is_accounted_for(voter.node_id))
            .cloned()
            .collect())
    }

    fn unasked(&self) -> Vec<String> {
        let mut named = BTreeSet::new();
        for (_, node) in self.answers() {
            let retired = node
                .retired
                .iter()
                .filter_map(|directory| directory.members.as_ref());
            let members = node
                .membership
                .iter()
                .chain(retired)
                .flat_map(|members| &members.nodes);
            named.extend(
                node.initial_cluster
                    .iter()
                    .chain(members)
                    .map(|it| &it.address),
            );
        }
        let unasked = named
            .into_iter()
            .filter(|address| !self.nodes.contains_key(*address));
        unasked
            .take(ADDRESSES_MAX.saturating_sub(self.nodes.len()))
            .cloned()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use proto::journal::{SeenLeader, Voters};

    use super::*;

    /// Node 1 and node 11 are both `n1`, before and after the loss of its disk.
    fn named(node_id: u64) -> NamedNode {
        let number = node_id % 10;
        NamedNode {
            node_id,
            name: format!("n{number}"),
            address: format!("h:{number}"),
            ..NamedNode::default()
        }
    }

    fn empty(node_id: u64) -> NodeStatus {
        let NamedNode { name, address, .. } = named(node_id);
        let initial_cluster = [1, 2, 3].map(named).to_vec();
        NodeStatus {
            node_id,
            name,
            address,
            initial_cluster,
            list_hash: 7,
            uptime_ms: 9000,
            ..Default::default()
        }
    }

    fn old(node_id: u64, end: u64, sets: &[&[u64]]) -> NodeStatus {
        let nodes = sets
            .concat()
            .into_iter()
            .collect::<BTreeSet<_>>()
            .into_iter()
            .map(named)
            .collect();
        let voters = sets
            .iter()
            .map(|set| Voters {
                node_ids: set.to_vec(),
            })
            .collect();
        let membership = Some(Members {
            nodes,
            voters,
            term: 1,
            end,
        });
        NodeStatus {
            cluster_id: "old".into(),
            membership,
            ..empty(node_id)
        }
    }

    fn retired(node: NodeStatus) -> NodeStatus {
        let NodeStatus {
            cluster_id,
            node_id,
            membership: members,
            ..
        } = node;
        let retired = vec![RetiredDirectory {
            name: String::new(),
            cluster_id,
            node_id,
            members,
        }];
        NodeStatus {
            retired,
            ..empty(node_id + 10)
        }
    }

    fn survey(nodes: impl IntoIterator<Item = NodeStatus>) -> NodeSurvey {
        NodeSurvey {
            nodes: nodes
                .into_iter()
                .map(|node| (node.address.clone(), Ok(node)))
                .collect(),
            gone: Vec::new(),
        }
    }

    fn lost(nodes: impl IntoIterator<Item = NodeStatus>) -> Result<Vec<u64>, String> {
        Ok(survey(nodes)
            .lost_voters("old")?
            .iter()
            .map(|voter| voter.node_id)
            .collect())
    }

    fn survivor() -> NodeStatus {
        old(3, 1, &[&[1, 2, 3]])
    }

    #[test]
    fn a_majority_is_lost_before_and_after_the_survivor_retires() {
        assert_eq!(lost([empty(11), empty(12), survivor()]), Ok(vec![1, 2]));
        assert_eq!(
            lost([empty(11), empty(12), retired(survivor())]),
            Ok(vec![1, 2])
        );
        let forked = NodeStatus {
            fork: Some(Default::default()),
            ..old(1, 0, &[&[1, 2, 3]])
        };
        assert_eq!(lost([forked, empty(12), survivor()]), Ok(vec![2]));
        assert_eq!(
            lost([old(11, 0, &[&[1, 2, 3]]), empty(12), survivor()]),
            Ok(vec![1, 2]),
            "11 was admitted"
        );
        assert_eq!(
            lost([empty(11), empty(12), old(3, 2, &[&[1, 2, 3], &[1, 3, 4]])]),
            Ok(vec![1, 2])
        );
    }

    #[test]
    fn only_an_answer_without_the_data_is_evidence() {
        let stranger = NodeStatus {
            name: "x".into(),
            ..empty(12)
        };
        let moved = NodeStatus {
            address: "h:9".into(),
            ..old(2, 1, &[&[1, 2, 3]])
        };
        let other_list = NodeStatus {
            list_hash: 8,
            ..empty(12)
        };
        let table = [
            (vec![empty(11), survivor()], "n2 (h:2) does not answer"),
            (vec![empty(11), stranger, survivor()], "calls itself x"),
            (
                vec![empty(11), empty(12), moved, survivor()],
                "n2 has its data",
            ),
            (
                vec![empty(11), other_list, survivor()],
                "the same initial-cluster",
            ),
            (
                vec![empty(11), empty(14), old(3, 1, &[&[1, 3, 4]])],
                "n2 (h:2) does not answer",
            ),
            (
                vec![empty(11), empty(12), old(3, 2, &[&[1, 2, 3], &[3, 4, 5]])],
                "n5 (h:5) does not answer",
            ),
        ];
        for (nodes, why) in table {
            let refused = lost(nodes).unwrap_err();
            assert!(refused.contains(why), "{refused}");
        }
    }

    #[test]
    fn silent_voters_are_lost_only_if_the_operator_gives_them_up() {
        let lost = |gone: &[&str], nodes: Vec<NodeStatus>| {
            let gone = gone.iter().map(|it| it.to_string()).collect();
            NodeSurvey {
                gone,
                ..survey(nodes)
            }
            .lost_voters("old")
            .map(|lost| lost.len())
        };
        assert!(lost(&["n1"], vec![survivor()]).is_err());
        assert_eq!(lost(&["n1", "h:2"], vec![survivor()]), Ok(2));
        assert!(
            lost(&["n1", "n2"], vec![old(2, 1, &[&[1, 2, 3]]), survivor()]).is_err(),
            "n2 answers"
        );
    }

    #[test]
    fn two_silent_spares_may_have_become_the_majority() {
        let with_spares = |spares: &[u64]| {
            let mut survivor = survivor();
            survivor
                .membership
                .as_mut()
                .unwrap()
                .nodes
                .extend(spares.iter().copied().map(named));
            survivor
        };
        assert_eq!(
            lost([empty(11), empty(12), with_spares(&[4])]),
            Ok(vec![1, 2])
        );
        assert!(
            lost([empty(11), empty(12), with_spares(&[4, 5])])
                .unwrap_err()
                .contains("n5 (h:5) does not answer")
        );
        assert_eq!(
            lost([empty(11), empty(12), with_spares(&[4, 5]), empty(14)]),
            Ok(vec![1, 2])
        );
    }

    /// Nodes 4 and 5 alone may have committed the removal of node 1. Node 3 is a spare.
    #[test]
    fn a_silent_half_of_the_voters_may_have_become_the_majority() {
        let spare = || old(3, 1, &[&[1, 2, 4, 5]]);
        let refused = lost([empty(11), empty(12), spare()]).unwrap_err();
        assert!(refused.contains("n5 (h:5) does not answer"), "{refused}");
        let voter = old(4, 1, &[&[1, 2, 4, 5]]);
        assert_eq!(lost([empty(11), empty(12), spare(), voter]), Ok(vec![1, 2]));
    }

    #[test]
    fn voters_that_were_replaced_are_no_evidence() {
        let replaced = |node_id| old(node_id, 9, &[&[11, 12, 3]]);
        assert!(lost([replaced(11), replaced(12), survivor()]).is_err());
        assert!(lost([replaced(11), replaced(12), retired(survivor())]).is_err());
        assert_eq!(
            survey([replaced(11), empty(12), survivor()]).survivors("old"),
            ["h:3", "h:1"]
        );
    }

    #[test]
    fn a_cluster_with_a_managed_node_is_never_lost() {
        // The kind of a node whose data is gone counts, too.
        for managed in [0, 2] {
            let mut survivor = survivor();
            survivor.membership.as_mut().unwrap().nodes[managed].set_kind(NodeKind::Managed);
            assert!(
                lost([empty(11), empty(12), survivor])
                    .unwrap_err()
                    .contains("is never retired")
            );
        }
    }

    #[test]
    fn a_leader_that_answers_says_itself_whether_it_works() {
        let seeing = |node, ago_ms| NodeStatus {
            leaders: vec![SeenLeader { node_id: 3, ago_ms }],
            ..node
        };
        let spare = || seeing(old(4, 1, &[&[1, 2, 3]]), 100);
        let without = |nodes: Vec<NodeStatus>| {
            survey(nodes)
                .without_leader("old")
                .map(|time| time.as_millis())
        };
        assert_eq!(without(vec![spare()]), Some(100));
        assert_eq!(without(vec![spare(), seeing(survivor(), 5000)]), Some(5000));
        assert_eq!(without(vec![spare(), retired(survivor())]), Some(9000));
        assert_eq!(without(vec![empty(11)]), None);
    }
}
