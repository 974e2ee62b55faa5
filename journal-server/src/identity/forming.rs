//! The decision logic for forming a cluster (bootstrap) and for joining one. It does no I/O;
//! `crate::node::forming` sends and receives the messages.
//!
//! "The list" below is the value of `--initial-cluster`. Every node of the list starts with an
//! empty directory. The first node of the list (by name) asks all others for their identity. When
//! all have answered, agree on the list and belong to no cluster, the first node generates a
//! cluster id. The first node writes this id and the members' node ids durably to its node file
//! (the file that stores its identity), and offers this cluster to the other nodes until each has
//! accepted. Each of the others accepts only one offer, and only from the first node of its own
//! list. The accepting node syncs the offer to disk before it answers, and belongs to the cluster
//! from then on.
//!
//! When a node is asked for its identity (a probe), it also says whether it already belongs to a
//! cluster. If it does, the asking node does not form a new one. So when a wiped node comes back
//! with its old flags, it learns from the others that the cluster exists without it. The wiped node
//! then waits to be added.
//!
//! Every node initialises the catalogue's Raft group (`system`) with exactly the members of the
//! offer. That group can elect a leader only with a majority of *those node ids*, and each node id
//! accepts only one offer. A wiped node gets a new id, so it no longer counts for the offer that it
//! accepted earlier. Any two majorities of the list have a node in common, so two offers can never
//! both have a majority. So one list can never have two working clusters at once, whichever nodes
//! are wiped in between.

use std::collections::{BTreeMap, BTreeSet};

use proto::tool::JOURNAL_TOOL;
use proto::{NodeId, NodeKind};
use xxhash_rust::xxh3::Xxh3;

use super::{ClusterId, JoinedCluster, NodeFile, NodeFileMember, NodeOrigin};
use crate::config::InitialCluster;

/// A hash of the list and its token: equal on all nodes that were given the same list and token.
pub fn list_hash(list: &InitialCluster) -> u64 {
    let mut hash = Xxh3::new();
    let mut add = |text: &str| {
        hash.update(&(text.len() as u64).to_le_bytes());
        hash.update(text.as_bytes());
    };
    add(&list.token);
    for (name, address) in &list.members {
        add(name);
        add(address);
    }
    hash.digest()
}

/// The name of the node that draws the cluster id and offers it.
pub fn first(list: &InitialCluster) -> &str {
    list.members
        .keys()
        .next()
        .expect("a list that was parsed has members")
}

/// A node's answer to a probe, the request for its identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdentityProbeAnswer {
    pub node_id: NodeId,
    pub name: String,
    pub kind: NodeKind,
    pub cluster: Option<ClusterId>,
    pub list_hash: u64,
}

/// An invitation to become a member of a cluster, as received from another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipOffer {
    pub from: NodeId,
    pub cluster: ClusterId,
    pub list_hash: u64,
    pub members: Vec<NodeFileMember>,
    /// True if the cluster is already running, so that the invited node joins it instead of helping
    /// to form it.
    pub join: bool,
}

/// The next step of a node that forms a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FormingStep {
    /// Nothing can be done now, for this reason. Ask again later.
    Wait(String),
    /// Generate a cluster id, and write it and these members durably to the node file, with
    /// [`NodeOrigin::Forming`].
    Record(Vec<NodeFileMember>),
    /// Offer the recorded cluster to these members.
    Offer(Vec<NodeFileMember>),
    /// No member needs an offer from this node any more. If the node file still says `Forming`,
    /// change that durably to [`NodeOrigin::Formed`].
    Settle,
}

/// One node's view of the forming. State that must survive a crash is in the node file, not here.
#[derive(Debug)]
pub struct FormingState {
    name: String,
    kind: NodeKind,
    list: InitialCluster,
    hash: u64,
    answers: BTreeMap<String, Result<IdentityProbeAnswer, String>>,
    settled: BTreeSet<NodeId>,
}

impl FormingState {
    pub fn new(name: &str, kind: NodeKind, list: &InitialCluster) -> FormingState {
        FormingState {
            name: name.to_owned(),
            kind,
            hash: list_hash(list),
            list: list.clone(),
            answers: BTreeMap::new(),
            settled: BTreeSet::new(),
        }
    }

    /// Names and addresses of the other nodes of the list.
    pub fn others(&self) -> impl Iterator<Item = (&String, &String)> {
        self.list
            .members
            .iter()
            .filter(|(name, _)| **name != self.name)
    }

    /// Records a node's answer, or why there is none.
    pub fn on_answer(&mut self, name: &str, answer: Result<IdentityProbeAnswer, String>) {
        self.answers.insert(name.to_owned(), answer);
    }

    /// Records that the member needs no further offer. Either it accepted, or it never will,
    /// because a different node now answers at its address.
    pub fn settled(&mut self, node: NodeId) {
        self.settled.insert(node);
    }

    pub fn next(&self, file: &NodeFile) -> FormingStep {
        match &file.cluster {
            Some(cluster) if cluster.origin == NodeOrigin::Forming => {
                let due = |member: &&NodeFileMember| {
                    member.node_id != file.node_id && !self.settled.contains(&member.node_id)
                };
                let open: Vec<NodeFileMember> =
                    cluster.members.iter().filter(due).cloned().collect();
                if open.is_empty() {
                    FormingStep::Settle
                } else {
                    FormingStep::Offer(open)
                }
            }
            Some(_) => FormingStep::Settle,
            None => self.gather(file.node_id),
        }
    }

    fn gather(&self, own: NodeId) -> FormingStep {
        let mut members = Vec::new();
        let mut seen = BTreeSet::new();
        for (name, address) in &self.list.members {
            let (node_id, kind) = match (*name == self.name, self.answers.get(name)) {
                (true, _) => (own, self.kind),
                (false, None) => {
                    return FormingStep::Wait(format!("{name} ({address}) has not answered yet"));
                }
                (false, Some(Err(why))) => {
                    return FormingStep::Wait(format!("{name} ({address}) does not answer: {why}"));
                }
                (false, Some(Ok(probed))) => match self.objection_to(name, address, probed) {
                    Some(objection) => return FormingStep::Wait(objection),
                    None => (probed.node_id, probed.kind),
                },
            };
            if !seen.insert(node_id) {
                return FormingStep::Wait(format!(
                    "{name} ({address}) has id {node_id}, as does another listed node"
                ));
            }
            members.push(NodeFileMember {
                node_id,
                name: name.clone(),
                address: address.clone(),
                voter: true,
                kind,
            });
        }
        if first(&self.list) == self.name {
            FormingStep::Record(members)
        } else {
            FormingStep::Wait(format!(
                "all nodes have answered; waiting for {} to form the cluster",
                first(&self.list)
            ))
        }
    }

    fn objection_to(
        &self,
        name: &str,
        address: &str,
        probed: &IdentityProbeAnswer,
    ) -> Option<String> {
        if let Some(cluster) = probed.cluster {
            return Some(format!(
                "{name} ({address}) belongs to cluster {cluster} already, and this data directory is new. If this \
                 node's disk was wiped or lost, that cluster takes it in by itself, or by `{JOURNAL_TOOL} members replace`. \
                 To form a new cluster, empty the data directories of all nodes"
            ));
        }
        if probed.name != name {
            return Some(format!(
                "{address} should be {name}, but calls itself {}",
                probed.name
            ));
        }
        if probed.list_hash != self.hash {
            return Some(format!(
                "{name} ({address}) was started with another initial-cluster or cluster-token: make them the same"
            ));
        }
        None
    }
}

/// Accepts an offer and records it in `file`, or returns why it is refused. This changes `file`
/// only in memory, so the caller must write and sync the file before it answers the offer.
pub fn accept_offer(
    file: &mut NodeFile,
    name: &str,
    list: Option<&InitialCluster>,
    offer: &MembershipOffer,
) -> Result<(), String> {
    if let Some(cluster) = &file.cluster {
        return if cluster.id == offer.cluster {
            Ok(())
        } else {
            Err(format!(
                "node {} belongs to cluster {}",
                file.node_id, cluster.id
            ))
        };
    }
    if offer.cluster.0 == 0 {
        return Err("the offer names no cluster".into());
    }
    if !offer.join {
        check_forming_offer(file.node_id, name, list, offer)?;
    }
    file.cluster = Some(JoinedCluster {
        id: offer.cluster,
        origin: if offer.join {
            NodeOrigin::Joined
        } else {
            NodeOrigin::Formed
        },
        list_hash: offer.list_hash,
        members: offer.members.clone(),
    });
    Ok(())
}

fn check_forming_offer(
    own: NodeId,
    name: &str,
    list: Option<&InitialCluster>,
    offer: &MembershipOffer,
) -> Result<(), String> {
    let Some(list) = list else {
        return Err(
            "this node was not started with initial-cluster: it waits to be added to a cluster"
                .into(),
        );
    };
    if offer.list_hash != list_hash(list) {
        return Err("this node was started with another initial-cluster or cluster-token".into());
    }
    let offered: BTreeMap<_, _> = offer
        .members
        .iter()
        .map(|member| (&member.name, &member.address))
        .collect();
    if offer.members.len() != list.members.len() || !offered.into_iter().eq(&list.members) {
        return Err("the offered members are not those of initial-cluster".into());
    }
    let id_of = |name: &str| {
        offer
            .members
            .iter()
            .find(|member| member.name == name)
            .map(|member| member.node_id)
    };
    if id_of(first(list)) != Some(offer.from) {
        return Err(format!(
            "only {} may offer a cluster to this node",
            first(list)
        ));
    }
    match id_of(name) {
        Some(id) if id == own => Ok(()),
        Some(id) => Err(format!(
            "`{name}` is node {own} now; the offer is for {id}, whose data directory is gone"
        )),
        None => Err(format!("`{name}` is not among the offered members")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn list(names: &[&str]) -> InitialCluster {
        let members = names
            .iter()
            .map(|name| (name.to_string(), format!("{name}:1")))
            .collect();
        InitialCluster {
            members,
            token: "t".into(),
        }
    }

    #[test]
    fn the_hash_depends_on_names_addresses_and_token() {
        let base = list(&["a", "b"]);
        let mut others = vec![list(&["a", "c"]), list(&["a", "b", "c"]), list(&["a"])];
        others.push(InitialCluster {
            token: "u".into(),
            ..base.clone()
        });
        let mut moved = base.clone();
        moved.members.insert("b".into(), "b:2".into());
        others.push(moved);
        for other in others {
            assert_ne!(list_hash(&base), list_hash(&other), "{other:?}");
        }
        assert_eq!(list_hash(&base), list_hash(&list(&["b", "a"])));
    }

    /// A model of several nodes and their node files. Each durable step is atomic, and any event
    /// may happen between two steps.
    struct World {
        list: InitialCluster,
        nodes: BTreeMap<String, Node>,
        drawn: u64,
        /// Offers that were sent and may arrive at any time, or never.
        under_way: Vec<(String, MembershipOffer)>,
    }

    struct Node {
        file: NodeFile,
        forming: FormingState,
    }

    #[derive(Debug, Clone)]
    enum Act {
        /// One node probes another; the answer may be lost.
        Probe(usize, usize, bool),
        /// A node performs its next step. It may crash before or after the step is durable.
        Step(usize, Crash),
        /// An offer arrives. The receiver may crash before it has stored the offer, and its answer
        /// may be lost.
        Arrive(usize, bool, bool),
        Restart(usize),
        Wipe(usize),
    }

    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Crash {
        No,
        Before,
        After,
    }

    impl World {
        fn new(names: &[&str]) -> World {
            let mut world = World {
                list: list(names),
                nodes: BTreeMap::new(),
                drawn: 0,
                under_way: Vec::new(),
            };
            for name in names {
                world.wipe(name);
            }
            world
        }

        fn draw(&mut self) -> u64 {
            self.drawn += 1;
            self.drawn
        }

        fn name(&self, index: usize) -> String {
            self.nodes
                .keys()
                .nth(index % self.nodes.len())
                .unwrap()
                .clone()
        }

        fn wipe(&mut self, name: &str) {
            let file = NodeFile::new(NodeId(self.draw()));
            self.nodes.insert(
                name.into(),
                Node {
                    file,
                    forming: FormingState::new(name, NodeKind::Standalone, &self.list),
                },
            );
        }

        fn restart(&mut self, name: &str) {
            self.nodes.get_mut(name).unwrap().forming =
                FormingState::new(name, NodeKind::Standalone, &self.list);
        }

        fn probe(&mut self, from: &str, to: &str, lost: bool) {
            let there = &self.nodes[to].file;
            let probed = IdentityProbeAnswer {
                node_id: there.node_id,
                name: to.into(),
                kind: NodeKind::Standalone,
                cluster: there.cluster.as_ref().map(|cluster| cluster.id),
                list_hash: list_hash(&self.list),
            };
            let answer = if lost {
                Err("no route".into())
            } else {
                Ok(probed)
            };
            self.nodes
                .get_mut(from)
                .unwrap()
                .forming
                .on_answer(to, answer);
        }

        fn step(&mut self, name: &str, crash: Crash) {
            let drawn = self.draw();
            let hash = list_hash(&self.list);
            let node = self.nodes.get_mut(name).unwrap();
            let step = node.forming.next(&node.file);
            let change: Option<JoinedCluster> = match step {
                FormingStep::Wait(_) => None,
                FormingStep::Record(members) => {
                    let id = ClusterId(drawn.into());
                    Some(JoinedCluster {
                        id,
                        origin: NodeOrigin::Forming,
                        list_hash: hash,
                        members,
                    })
                }
                FormingStep::Offer(members) => {
                    let cluster = node.file.cluster.clone().unwrap();
                    let from = node.file.node_id;
                    for member in members {
                        let offer = MembershipOffer {
                            from,
                            cluster: cluster.id,
                            list_hash: hash,
                            members: cluster.members.clone(),
                            join: false,
                        };
                        self.under_way.push((member.name, offer));
                    }
                    None
                }
                FormingStep::Settle => node.file.cluster.clone().map(|mut cluster| {
                    if cluster.origin == NodeOrigin::Forming {
                        cluster.origin = NodeOrigin::Formed;
                    }
                    cluster
                }),
            };
            if let (Some(cluster), true) = (change, crash != Crash::Before) {
                self.nodes.get_mut(name).unwrap().file.cluster = Some(cluster);
            }
            if crash != Crash::No {
                self.restart(name);
            }
        }

        fn arrive(&mut self, index: usize, crash: bool, answer_lost: bool) {
            if self.under_way.is_empty() {
                return;
            }
            // The offer stays in `under_way`, because a message may be delayed, and may be sent
            // again.
            let (to, offer) = self.under_way[index % self.under_way.len()].clone();
            let list = self.list.clone();
            let node = self.nodes.get_mut(&to).unwrap();
            let mut file = node.file.clone();
            let taken = accept_offer(&mut file, &to, Some(&list), &offer);
            let id = file.node_id;
            if !crash {
                node.file = file;
            }
            let first = self.nodes.get_mut(first(&list)).unwrap();
            // Only the node that sent the offer can get the answer. If the first node was wiped
            // since then, it has a new id, and the answer is lost.
            if taken.is_ok() && !crash && !answer_lost && first.file.node_id == offer.from {
                first.forming.settled(id);
            }
        }

        fn act(&mut self, act: &Act) {
            match *act {
                Act::Probe(from, to, lost) => {
                    let from = self.name(from);
                    let to = self.name(to);
                    if from != to {
                        self.probe(&from, &to, lost);
                    }
                }
                Act::Step(who, crash) => self.step(&self.name(who), crash),
                Act::Arrive(which, crash, lost) => self.arrive(which, crash, lost),
                Act::Restart(who) => self.restart(&self.name(who)),
                Act::Wipe(who) => self.wipe(&self.name(who)),
            }
        }

        /// The clusters that a majority of the initial members belongs to. A node that was wiped
        /// since it accepted an offer does not count.
        fn with_majority(&self) -> BTreeSet<u128> {
            let mut accepted_by: BTreeMap<u128, (usize, usize)> = BTreeMap::new();
            for node in self.nodes.values() {
                if let Some(cluster) = &node.file.cluster {
                    assert!(
                        cluster
                            .members
                            .iter()
                            .any(|member| member.node_id == node.file.node_id)
                    );
                    accepted_by
                        .entry(cluster.id.0)
                        .or_insert((0, cluster.members.len()))
                        .0 += 1;
                }
            }
            accepted_by
                .into_iter()
                .filter(|(_, (held, of))| held * 2 > *of)
                .map(|(id, _)| id)
                .collect()
        }

        fn settle(&mut self) {
            let names: Vec<_> = self.nodes.keys().cloned().collect();
            for _ in 0..4 {
                for from in &names {
                    for to in names.iter().filter(|to| *to != from) {
                        self.probe(from, to, false);
                    }
                    self.step(from, Crash::No);
                }
                for index in 0..self.under_way.len() {
                    self.arrive(index, false, false);
                }
                self.under_way.clear();
            }
        }
    }

    fn any_act(wipes: bool) -> impl Strategy<Value = Act> {
        let crash =
            prop_oneof![4 => Just(Crash::No), 1 => Just(Crash::Before), 1 => Just(Crash::After)];
        prop_oneof![
            8 => (0usize..5, 0usize..5, prop::bool::weighted(0.1)).prop_map(|(a, b, lost)| Act::Probe(a, b, lost)),
            6 => (0usize..5, crash).prop_map(|(who, crash)| Act::Step(who, crash)),
            6 => (0usize..50, prop::bool::weighted(0.2), prop::bool::weighted(0.2))
                .prop_map(|(which, crash, lost)| Act::Arrive(which, crash, lost)),
            1 => (0usize..5).prop_map(Act::Restart),
            u32::from(wipes) => (0usize..5).prop_map(Act::Wipe),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn a_cluster_forms_despite_crashes_and_lost_messages(
            acts in proptest::collection::vec(any_act(false), 0..60),
            five in any::<bool>(),
        ) {
            let names = ["a", "b", "c", "d", "e"];
            let mut world = World::new(if five { &names } else { &names[..3] });
            for act in &acts {
                world.act(act);
                let clusters: BTreeSet<_> =
                    world.nodes.values().filter_map(|node| node.file.cluster.as_ref()).map(|c| c.id.0).collect();
                prop_assert!(clusters.len() <= 1, "{clusters:?}");
            }
            world.settle();
            let origins: Vec<_> = world.nodes.values().map(|n| n.file.cluster.as_ref().map(|c| c.origin)).collect();
            prop_assert!(origins.iter().all(|origin| *origin == Some(NodeOrigin::Formed)), "{origins:?}");
            prop_assert_eq!(world.with_majority().len(), 1);
        }

        #[test]
        fn one_list_never_forms_two_clusters(
            acts in proptest::collection::vec(any_act(true), 0..120),
            five in any::<bool>(),
        ) {
            let names = ["a", "b", "c", "d", "e"];
            let mut world = World::new(if five { &names } else { &names[..3] });
            for act in &acts {
                world.act(act);
                prop_assert!(world.with_majority().len() <= 1);
            }
            world.settle();
            prop_assert!(world.with_majority().len() <= 1);
        }
    }

    #[test]
    fn a_wiped_node_with_its_old_flags_does_not_form_a_cluster() {
        let mut world = World::new(&["a", "b", "c"]);
        world.settle();
        let before = world.with_majority();
        assert_eq!(before.len(), 1);
        for wiped in ["a", "c"] {
            world.wipe(wiped);
            world.settle();
            let node = &world.nodes[wiped];
            assert_eq!(node.file.cluster, None);
            let FormingStep::Wait(why) = node.forming.next(&node.file) else {
                panic!("{wiped} does not wait")
            };
            assert!(
                why.contains("belongs to cluster") && why.contains("journal members replace"),
                "{why}"
            );
        }
    }

    #[test]
    fn forming_needs_every_node_to_agree() {
        let list = list(&["a", "b", "c"]);
        let hash = list_hash(&list);
        let file = NodeFile::new(NodeId(1));
        let valid_answer = |id: u64, name: &str| IdentityProbeAnswer {
            node_id: NodeId(id),
            name: name.into(),
            kind: NodeKind::Standalone,
            cluster: None,
            list_hash: hash,
        };
        let table: Vec<(Result<IdentityProbeAnswer, String>, &str)> = vec![
            (Err("refused".into()), "c (c:1) does not answer: refused"),
            (
                Ok(IdentityProbeAnswer {
                    cluster: Some(ClusterId(7)),
                    ..valid_answer(3, "c")
                }),
                "belongs to cluster",
            ),
            (
                Ok(valid_answer(3, "x")),
                "c:1 should be c, but calls itself x",
            ),
            (
                Ok(IdentityProbeAnswer {
                    list_hash: hash ^ 1,
                    ..valid_answer(3, "c")
                }),
                "another initial-cluster or cluster-token",
            ),
            (
                Ok(valid_answer(1, "c")),
                "has id 0000000000000001, as does another",
            ),
            (
                Ok(valid_answer(2, "c")),
                "has id 0000000000000002, as does another",
            ),
        ];
        for (answer, expected) in table {
            let mut forming = FormingState::new("a", NodeKind::Standalone, &list);
            let FormingStep::Wait(why) = forming.next(&file) else {
                panic!("the node forms a cluster without the others")
            };
            assert!(why.contains("b (b:1) has not answered yet"), "{why}");
            forming.on_answer("b", Ok(valid_answer(2, "b")));
            forming.on_answer("c", answer);
            let FormingStep::Wait(why) = forming.next(&file) else {
                panic!("it forms in spite of: {expected}")
            };
            assert!(why.contains(expected), "{why}");
            forming.on_answer("c", Ok(valid_answer(3, "c")));
            assert!(
                matches!(forming.next(&file), FormingStep::Record(members) if members.len() == 3)
            );
        }
    }

    #[test]
    fn an_offer_must_name_this_data_directory() {
        let list = list(&["a", "b"]);
        let member = |id: u64, name: &str| NodeFileMember {
            node_id: NodeId(id),
            name: name.into(),
            address: format!("{name}:1"),
            voter: true,
            kind: NodeKind::Standalone,
        };
        let good = MembershipOffer {
            from: NodeId(1),
            cluster: ClusterId(5),
            list_hash: list_hash(&list),
            members: vec![member(1, "a"), member(2, "b")],
            join: false,
        };
        let table = [
            (
                MembershipOffer {
                    from: NodeId(2),
                    ..good.clone()
                },
                "only a may offer",
            ),
            (
                MembershipOffer {
                    list_hash: 0,
                    ..good.clone()
                },
                "another initial-cluster",
            ),
            (
                MembershipOffer {
                    members: vec![member(1, "a"), member(9, "b")],
                    ..good.clone()
                },
                "whose data directory is gone",
            ),
            (
                MembershipOffer {
                    members: vec![member(1, "a")],
                    ..good.clone()
                },
                "not those of initial-cluster",
            ),
            (
                MembershipOffer {
                    members: vec![member(1, "a"), member(2, "b"), member(2, "b")],
                    ..good.clone()
                },
                "not those of",
            ),
            (
                MembershipOffer {
                    cluster: ClusterId(0),
                    ..good.clone()
                },
                "names no cluster",
            ),
        ];
        for (offer, expected) in table {
            let mut file = NodeFile::new(NodeId(2));
            let why = accept_offer(&mut file, "b", Some(&list), &offer).unwrap_err();
            assert!(why.contains(expected), "{why}");
            assert_eq!(
                file,
                NodeFile::new(NodeId(2)),
                "a refused offer changes nothing"
            );
        }
        let mut file = NodeFile::new(NodeId(2));
        assert!(
            accept_offer(&mut file, "b", None, &good)
                .unwrap_err()
                .contains("not started with initial-cluster")
        );
        accept_offer(&mut file, "b", Some(&list), &good).unwrap();
        accept_offer(&mut file, "b", Some(&list), &good).expect("a repeated offer is accepted");
        let other = MembershipOffer {
            cluster: ClusterId(6),
            ..good
        };
        assert!(
            accept_offer(&mut file, "b", Some(&list), &other)
                .unwrap_err()
                .contains("belongs to cluster")
        );
        let join = MembershipOffer {
            join: true,
            ..other
        };
        assert!(
            accept_offer(&mut file, "b", Some(&list), &join).is_err(),
            "a node belongs to one cluster for ever"
        );
    }

    #[test]
    fn a_node_without_a_cluster_accepts_an_offer_to_join() {
        let offer = MembershipOffer {
            from: NodeId(1),
            cluster: ClusterId(5),
            list_hash: 0,
            members: vec![],
            join: true,
        };
        for list in [None, Some(list(&["a", "b"]))] {
            let mut file = NodeFile::new(NodeId(2));
            accept_offer(&mut file, "b", list.as_ref(), &offer).unwrap();
            assert_eq!(file.cluster.unwrap().origin, NodeOrigin::Joined);
        }
    }
}
