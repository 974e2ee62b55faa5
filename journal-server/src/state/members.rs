//! Membership reconciler: computes the next step that brings one group's members to those of the
//! catalogue. A group's leader calls the reconciler whenever the catalogue changes, and also on a
//! timer (`node/membership.rs`). So a new leader continues where the last one stopped.
//!
//! This module does no I/O. The steps are small, and the group can work after each of them. New
//! nodes are added as learners first, and former members are removed last.
//!
//! # How the groups change their voters together
//!
//! **While `system` has a quorum, every group has one.** So a cluster that loses a machine during a
//! change either goes on, or has an ordinary quorum loss (ADR 50).
//!
//! 1. `system` adds the new set of voters to its sets. In this joint configuration it needs a
//!    majority of each set.
//! 2. Once that is committed, each other group changes to the new set. New groups are founded with
//!    it ([`Catalogue::founders`]).
//! 3. Once each of them has committed the new set, `system` drops its other sets.
//!
//! So no group ever has a set that `system` lacks. A change that takes the place of an unfinished
//! one begins again at step 1.
//!
//! In step 2, openraft uses joint consensus unless every old majority overlaps every new one, as
//! when one voter is added or removed, or when one of two or four is replaced.

use std::collections::{BTreeMap, BTreeSet};

use journal_client::assert_promise;
use proto::{JournalId, MemberRole};

use super::{Catalogue, GroupMember, MemberChange};

/// The members of a Raft group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupMembers {
    /// One set of voters, or several in a joint configuration, the newest last.
    pub configs: Vec<BTreeSet<u64>>,
    pub nodes: BTreeMap<u64, GroupMember>,
}

/// A group's membership as its leader sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupMembershipView {
    /// One set of voters, or several in a joint configuration, the newest last.
    pub configs: Vec<BTreeSet<u64>>,
    pub nodes: BTreeMap<u64, GroupMember>,
    /// False while this membership is in the log, and so in force, but not committed.
    pub is_committed: bool,
    /// Nodes that answer the leader and hold all or nearly all of its log.
    pub caught_up: BTreeSet<u64>,
    /// Nodes that answered the leader recently.
    pub answering: BTreeSet<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberStep {
    /// The group has committed the members of the catalogue.
    Done,
    /// Nothing can be done until this group or another one has committed its step.
    WaitForCommit,
    /// Nothing can be done until these nodes have caught up, or answer again.
    WaitFor(BTreeSet<u64>),
    AddLearner {
        node: u64,
        member: GroupMember,
    },
    SetAddress {
        node: u64,
        member: GroupMember,
    },
    /// Makes this the newest set of voters, and keeps the others.
    AddVoterSet(BTreeSet<u64>),
    /// Makes this the only set of voters. Voters that drop out leave the group: they do not stay as learners.
    SetVoters(BTreeSet<u64>),
    RemoveLearner {
        node: u64,
    },
}

/// The next step of `group` from `view` towards the members in `catalogue`.
pub fn next_step(
    catalogue: &Catalogue,
    group: JournalId,
    view: &GroupMembershipView,
) -> MemberStep {
    let members = &catalogue.members;
    let is_system = group == JournalId::SYSTEM;
    // Only `system` stays in a joint configuration on purpose.
    if let [_, .., newest] = view.configs.as_slice()
        && !is_system
    {
        return MemberStep::SetVoters(newest.clone());
    }

    for (node, record) in members {
        match view.nodes.get(node) {
            None => {
                return MemberStep::AddLearner {
                    node: *node,
                    member: record.member.clone(),
                };
            }
            Some(member) if *member != record.member => {
                return MemberStep::SetAddress {
                    node: *node,
                    member: record.member.clone(),
                };
            }
            Some(_) => {}
        }
    }

    let wanted: BTreeSet<u64> = catalogue.voters().map(|(node, _)| node).collect();
    if view.configs.last() != Some(&wanted) {
        let system_has_wanted = catalogue.system.configs.last() == Some(&wanted);
        return match awaited_voters(&wanted, view) {
            Some(nodes) => MemberStep::WaitFor(nodes),
            None if is_system => MemberStep::AddVoterSet(wanted),
            None if system_has_wanted => MemberStep::SetVoters(wanted),
            None => MemberStep::WaitForCommit,
        };
    }

    let last_step = match view.nodes.keys().find(|node| !members.contains_key(node)) {
        _ if view.configs.len() > 1 => MemberStep::SetVoters(wanted),
        Some(node) => MemberStep::RemoveLearner { node: *node },
        None if view.is_committed => return MemberStep::Done,
        None => return MemberStep::WaitForCommit,
    };
    // Only a catalogue that has applied these sets lists every group that was founded with one.
    let has_applied = catalogue.system.configs == view.configs;
    let are_others_done = has_applied && !catalogue.has_unchanged_journals();
    if is_system && !are_others_done {
        MemberStep::WaitForCommit
    } else {
        last_step
    }
}

impl MemberStep {
    /// Checks that this step leaves no group with a set of voters that `system` lacks.
    pub fn assert_keeps_quorums(
        &self,
        catalogue: &Catalogue,
        group: JournalId,
        view: &GroupMembershipView,
    ) {
        let MemberStep::SetVoters(voters) = self else {
            return;
        };
        if group == JournalId::SYSTEM {
            let may_drop_sets = !catalogue.has_unchanged_journals();
            assert_promise!(may_drop_sets, "`system` drops voters that a group needs");
        } else {
            let is_known =
                view.configs.contains(voters) || catalogue.system.configs.contains(voters);
            assert_promise!(is_known, "group {group} takes voters that `system` lacks");
        }
    }
}

/// The nodes that must catch up or answer before the group may depend on the `wanted` voters. That
/// takes effect as soon as it is written, and cannot be undone without a majority of them.
fn awaited_voters(wanted: &BTreeSet<u64>, view: &GroupMembershipView) -> Option<BTreeSet<u64>> {
    let behind = wanted - &view.caught_up;
    let is_new = |node: &u64| view.configs.iter().all(|voters| !voters.contains(node));
    let lagging: BTreeSet<u64> = behind.iter().copied().filter(is_new).collect();
    if !lagging.is_empty() {
        return Some(lagging);
    }
    let silent = &behind - &view.answering;
    (2 * silent.len() >= wanted.len()).then_some(silent)
}

impl Catalogue {
    /// The voter set of a journal created now. During a change, it is the newest set of `system`,
    /// because only a set of `system` is sure to have a quorum.
    pub fn founders(&self) -> BTreeMap<u64, GroupMember> {
        let cloned = |(node, member): (u64, &GroupMember)| (node, member.clone());
        if self.change.is_none() {
            return self.voters().map(cloned).collect();
        }
        let newest = self.system.configs.last().into_iter().flatten();
        newest
            .filter_map(|node| Some((*node, self.system.nodes.get(node)?)))
            .map(cloned)
            .collect()
    }

    /// The members as they are reported, including those that are still leaving.
    pub fn reported_members(&self) -> impl Iterator<Item = (u64, &GroupMember, MemberRole)> {
        let members = self.members.iter();
        let members = members.map(|(node, it)| (*node, &it.member, self.role_of(*node)));
        let leaving = self.change.iter().flat_map(|change| &change.leaving);
        let leaving = leaving.filter_map(|node| Some((*node, self.system.nodes.get(node)?)));
        members.chain(leaving.map(|(node, member)| (node, member, MemberRole::Leaving)))
    }

    /// A node has its new role only once every group has committed it. `system` shows that, because
    /// it is the first group to depend on a voter, and the last one to give it up.
    pub fn role_of(&self, node: u64) -> MemberRole {
        let Some(record) = self.members.get(&node) else {
            return MemberRole::Leaving;
        };
        let enters_by = |what: &MemberChange| match what {
            MemberChange::SetAddress { .. } => false,
            what => what.node() == node,
        };
        let is_entering = self.change.as_ref().is_some_and(|it| enters_by(&it.what));
        let votes_in_all = self.system.configs.iter().all(|it| it.contains(&node));
        let votes_in_some = self.system.configs.iter().any(|it| it.contains(&node));
        if is_entering || (record.voter && !votes_in_all) {
            MemberRole::Joining
        } else if record.voter || votes_in_some {
            MemberRole::Voter
        } else {
            MemberRole::Learner
        }
    }

    /// Whether a group other than `system` has not completed the pending change.
    fn has_unchanged_journals(&self) -> bool {
        let mut groups = self.change.iter().flat_map(|change| &change.groups);
        groups.any(|group| *group != JournalId::SYSTEM.0)
    }
}

#[cfg(test)]
impl GroupMembershipView {
    /// Does what Raft does for a step.
    pub(crate) fn apply_step(&mut self, step: &MemberStep) {
        match step.clone() {
            MemberStep::Done | MemberStep::WaitFor(_) | MemberStep::WaitForCommit => {}
            MemberStep::AddLearner { node, member } | MemberStep::SetAddress { node, member } => {
                self.nodes.insert(node, member);
            }
            MemberStep::AddVoterSet(voters) => {
                self.configs.retain(|set| *set != voters);
                self.configs.push(voters);
            }
            MemberStep::SetVoters(voters) => {
                let before = std::mem::replace(&mut self.configs, vec![voters.clone()]);
                let has_left = |node: &u64| before.iter().any(|set| set.contains(node));
                self.nodes
                    .retain(|node, _| voters.contains(node) || !has_left(node));
            }
            MemberStep::RemoveLearner { node } => drop(self.nodes.remove(&node)),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::state::{CommandOutcome, ControlCommand, JournalRecord};

    fn member(node: u64) -> GroupMember {
        GroupMember::standalone(format!("n{node}"), format!("n{node}:1"))
    }

    /// A catalogue and its groups, in which every step commits at once.
    struct Cluster {
        catalogue: Catalogue,
        position: u64,
        groups: BTreeMap<u64, GroupMembershipView>,
    }

    impl Cluster {
        /// Voters from 1 on, and one journal.
        fn of(voters: u64) -> Cluster {
            let members: BTreeMap<u64, GroupMember> =
                (1..=voters).map(|it| (it, member(it))).collect();
            let mut cluster = Cluster {
                catalogue: Catalogue::default(),
                position: 0,
                groups: [(0, founded_by(members.clone()))].into(),
            };
            cluster.apply_system();
            cluster.apply(ControlCommand::Found { members });
            cluster.create();
            cluster
        }

        fn apply(&mut self, command: ControlCommand) -> CommandOutcome {
            self.position += 1;
            self.catalogue.apply(self.position, &command)
        }

        fn apply_system(&mut self) {
            let GroupMembershipView { configs, nodes, .. } = self.groups[&0].clone();
            self.catalogue.system = GroupMembers { configs, nodes };
        }

        fn change(&mut self, change: MemberChange) {
            self.apply(ControlCommand::ChangeMembers(change));
        }

        fn replace(&mut self, old: u64, new: u64) {
            let member = member(new);
            self.change(MemberChange::Replace { old, new, member });
        }

        fn create(&mut self) {
            let voters = self.catalogue.founders();
            self.apply(ControlCommand::CreateJournal(JournalRecord {
                name: format!("j{}", self.position),
                voters: voters.clone(),
                ..JournalRecord::default()
            }));
            self.groups.insert(self.position, founded_by(voters));
        }

        fn step(&mut self, group_id: u64) -> MemberStep {
            let view = self.groups.get_mut(&group_id).unwrap();
            let step = next_step(&self.catalogue, JournalId(group_id), view);
            step.assert_keeps_quorums(&self.catalogue, JournalId(group_id), view);
            view.apply_step(&step);
            if let (MemberStep::Done, Some(change)) = (&step, &self.catalogue.change) {
                self.apply(ControlCommand::ChangeReconciled {
                    change_id: change.id,
                    group_id,
                });
            }
            self.apply_system();
            step
        }

        /// Takes the steps of one group until it must wait, and returns the last one.
        fn run(&mut self, group: u64) -> MemberStep {
            let waits = |step: &MemberStep| {
                use MemberStep::{Done, WaitFor, WaitForCommit};
                matches!(step, Done | WaitFor(_) | WaitForCommit)
            };
            let mut steps = std::iter::repeat_with(|| self.step(group)).take(50);
            steps.find(waits).expect("the steps do not end")
        }

        fn finish(&mut self) {
            let groups = self.groups.keys().copied().chain([0]);
            for group in [0].into_iter().chain(groups).collect::<Vec<_>>() {
                self.run(group);
            }
            assert_eq!(self.catalogue.change, None);
        }

        fn sets(&self, group: u64) -> Vec<Vec<u64>> {
            let sets = self.groups[&group].configs.iter();
            sets.map(|set| set.iter().copied().collect()).collect()
        }

        fn roles(&self) -> Vec<(u64, MemberRole)> {
            let members = self.catalogue.reported_members();
            members.map(|(node, _, role)| (node, role)).collect()
        }
    }

    const JOURNAL: u64 = 2;

    fn founded_by(nodes: BTreeMap<u64, GroupMember>) -> GroupMembershipView {
        GroupMembershipView {
            configs: vec![nodes.keys().copied().collect()],
            nodes,
            is_committed: true,
            caught_up: (1..=9).collect(),
            answering: (1..=9).collect(),
        }
    }

    #[test]
    fn the_catalogue_needs_both_sets_until_all_groups_have_changed() {
        let mut cluster = Cluster::of(3);
        cluster.replace(2, 9);
        assert_eq!(cluster.run(JOURNAL), MemberStep::WaitForCommit);
        assert_eq!(cluster.sets(JOURNAL), [[1, 2, 3]]);
        assert_eq!(cluster.run(0), MemberStep::WaitForCommit);
        assert_eq!(cluster.sets(0), [[1, 2, 3], [1, 3, 9]]);
        assert_eq!(cluster.run(JOURNAL), MemberStep::Done);
        assert_eq!(cluster.run(0), MemberStep::Done);
        for group in [0, JOURNAL] {
            assert_eq!(cluster.sets(group), [[1, 3, 9]]);
            assert!(!cluster.groups[&group].nodes.contains_key(&2));
        }
    }

    #[test]
    fn a_new_voter_catches_up_before_a_group_depends_on_it() {
        let mut cluster = Cluster::of(3);
        cluster.replace(2, 9);
        for group in [0, JOURNAL] {
            cluster.groups.get_mut(&group).unwrap().caught_up.remove(&9);
            assert_eq!(cluster.run(group), MemberStep::WaitFor([9].into()));
        }
    }

    #[test]
    fn a_group_is_done_only_once_it_has_committed_its_members() {
        let mut cluster = Cluster::of(3);
        cluster.change(MemberChange::Remove { node: 3 });
        cluster.run(0);
        cluster.groups.get_mut(&JOURNAL).unwrap().is_committed = false;
        assert_eq!(cluster.run(JOURNAL), MemberStep::WaitForCommit);
        assert_eq!(cluster.sets(JOURNAL), [[1, 2]]);
        assert_eq!(cluster.run(0), MemberStep::WaitForCommit);
    }

    #[test]
    fn no_role_is_reported_before_every_group_has_committed_it() {
        use MemberRole::{Joining, Leaving, Voter};
        let mut cluster = Cluster::of(2);
        cluster.replace(2, 9);
        for group in [0, JOURNAL] {
            cluster.run(group);
            assert_eq!(cluster.roles(), [(1, Voter), (9, Joining), (2, Leaving)]);
        }
        cluster.run(0);
        assert_eq!(cluster.roles(), [(1, Voter), (9, Voter)]);
    }

    #[test]
    fn a_new_journal_does_not_wait_for_a_member_change() {
        let mut cluster = Cluster::of(1);
        cluster.replace(1, 9);
        cluster.create();
        assert_eq!(cluster.sets(cluster.position), [[1]]);
        cluster.run(0);
        cluster.create();
        assert_eq!(cluster.sets(cluster.position), [[9]]);
    }

    /// A removal takes effect as soon as it is written. So the reconciler must wait while too few
    /// of the remaining voters answer, because they could not commit the removal.
    #[test]
    fn no_member_leaves_if_the_majority_would_be_lost() {
        let mut cluster = Cluster::of(3);
        cluster.change(MemberChange::Remove { node: 2 });
        for view in cluster.groups.values_mut() {
            view.caught_up.remove(&3);
            view.answering.remove(&3);
        }
        assert_eq!(cluster.run(0), MemberStep::WaitFor([3].into()));
        // Node 3 never comes back: a new node takes its place, and nodes 2 and 3 leave together.
        cluster.replace(3, 9);
        cluster.finish();
        assert_eq!(cluster.sets(JOURNAL), [[1, 9]]);
    }

    #[test]
    fn a_joint_configuration_left_half_way_is_finished_first() {
        let mut cluster = Cluster::of(3);
        let view = cluster.groups.get_mut(&JOURNAL).unwrap();
        view.configs.push([1, 2].into());
        assert_eq!(cluster.step(JOURNAL), MemberStep::SetVoters([1, 2].into()));
    }

    proptest! {
        /// Changes take each other's place, groups are founded, and all take steps in any order.
        #[test]
        fn no_group_has_a_set_of_voters_that_the_catalogue_lacks(
            voters in 1..4u64,
            events in prop::collection::vec((0..16u8, 1..6u64, 1..6u64), 0..120),
        ) {
            let mut cluster = Cluster::of(voters);
            for (kind, node, other) in events {
                match kind {
                    0 => cluster.change(MemberChange::AddLearner { node, member: member(node) }),
                    1 => cluster.change(MemberChange::Promote { node }),
                    2 => cluster.change(MemberChange::Remove { node }),
                    3 | 4 => cluster.replace(node, other),
                    5 => cluster.create(),
                    6..9 => drop(cluster.step(0)),
                    _ => {
                        let mut groups = cluster.groups.keys().cycle();
                        let group = *groups.nth((node * 5 + other) as usize).unwrap();
                        cluster.step(group);
                    }
                }
                for set in cluster.groups.values().flat_map(|view| &view.configs) {
                    prop_assert!(cluster.groups[&0].configs.contains(set), "{set:?}");
                }
            }
            cluster.finish();
        }
    }
}
