//! Membership reconciler: computes the next step that brings one group's members to those of the
//! catalogue. A group's leader calls the reconciler whenever the catalogue changes, and also on a
//! timer (`node/membership.rs`). So a new leader continues where the last one stopped.
//!
//! This module does no I/O. The steps are small, and the group can work after each of them. First,
//! new nodes are added as learners. Once they hold the whole log, one change sets the voters. It
//! uses joint consensus unless every old majority overlaps every new one, as when one voter is
//! added or removed, or when one of two or four is replaced. Finally, the remaining former members
//! are removed.

use std::collections::{BTreeMap, BTreeSet};

use super::{Catalogue, Member};

/// A group's membership as its leader sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupView {
    /// One set of voters, or two in a joint configuration.
    pub configs: Vec<BTreeSet<u64>>,
    pub nodes: BTreeMap<u64, Member>,
    /// Nodes that answer the leader and hold all or nearly all of its log.
    pub caught_up: BTreeSet<u64>,
    /// Nodes that answered the leader recently.
    pub answering: BTreeSet<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberStep {
    /// The group's members are those of the catalogue.
    Done,
    /// Nothing can be done until these nodes have caught up, or answer again.
    WaitFor(BTreeSet<u64>),
    AddLearner {
        node: u64,
        member: Member,
    },
    SetAddress {
        node: u64,
        member: Member,
    },
    /// Changes the voters. Voters that drop out leave the group: they do not stay as learners.
    SetVoters(BTreeSet<u64>),
    RemoveLearner {
        node: u64,
    },
}

/// The next step from `view` towards the members in `catalogue`, or [`MemberStep::Done`].
pub fn next_step(catalogue: &Catalogue, view: &GroupView) -> MemberStep {
    let members = &catalogue.members;
    // If the group is in a joint configuration, first complete the change to its new voter set.
    if let [_, target] = view.configs.as_slice() {
        return MemberStep::SetVoters(target.clone());
    }
    let voters_now = view.configs.first().cloned().unwrap_or_default();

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

    let target_voters: BTreeSet<u64> = members
        .iter()
        .filter(|(_, record)| record.voter)
        .map(|(node, _)| *node)
        .collect();
    if target_voters != voters_now && !target_voters.is_empty() {
        let lagging: BTreeSet<u64> = target_voters.difference(&voters_now).copied().collect();
        let lagging: BTreeSet<u64> = lagging.difference(&view.caught_up).copied().collect();
        if !lagging.is_empty() {
            return MemberStep::WaitFor(lagging);
        }
        // Wait until a majority of `target_voters` answers. The change takes effect as soon as it
        // is written, and cannot be undone. From then on, the group can commit nothing without that
        // majority.
        let answers = |node: &u64| view.caught_up.contains(node) || view.answering.contains(node);
        let silent: BTreeSet<u64> = target_voters
            .iter()
            .copied()
            .filter(|node| !answers(node))
            .collect();
        if 2 * silent.len() >= target_voters.len() {
            return MemberStep::WaitFor(silent);
        }
        return MemberStep::SetVoters(target_voters);
    }

    match view.nodes.keys().find(|node| !members.contains_key(node)) {
        Some(node) => MemberStep::RemoveLearner { node: *node },
        None => MemberStep::Done,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, GroupState, MemberChange};

    fn member(node: u64) -> Member {
        Member::separate(format!("n{node}"), format!("n{node}:1"))
    }

    /// Applies steps to a view until none is left. Nodes that a step waits for catch up at once.
    fn reconcile(catalogue: &Catalogue, view: &mut GroupView) -> Vec<MemberStep> {
        let mut steps = Vec::new();
        loop {
            let step = next_step(catalogue, view);
            match &step {
                MemberStep::Done => return steps,
                MemberStep::WaitFor(nodes) => view.caught_up.extend(nodes),
                MemberStep::AddLearner { node, member }
                | MemberStep::SetAddress { node, member } => {
                    view.nodes.insert(*node, member.clone());
                }
                MemberStep::SetVoters(voters) => {
                    let gone: Vec<u64> = view
                        .configs
                        .concat_sets()
                        .difference(voters)
                        .copied()
                        .collect();
                    view.configs = vec![voters.clone()];
                    view.nodes.retain(|node, _| !gone.contains(node));
                }
                MemberStep::RemoveLearner { node } => {
                    view.nodes.remove(node);
                }
            }
            steps.push(step);
            assert!(steps.len() < 50, "the steps do not end: {steps:?}");
        }
    }

    trait ConcatSets {
        fn concat_sets(&self) -> BTreeSet<u64>;
    }

    impl ConcatSets for Vec<BTreeSet<u64>> {
        fn concat_sets(&self) -> BTreeSet<u64> {
            self.iter().flatten().copied().collect()
        }
    }

    fn formed() -> (GroupState, GroupView) {
        let members: BTreeMap<u64, Member> = (1..=3).map(|n| (n, member(n))).collect();
        let mut state = GroupState::Catalogue(Catalogue::default());
        state.apply(
            1,
            &Command::Found {
                members: members.clone(),
            },
        );
        let all: BTreeSet<u64> = (1..=3).collect();
        let view = GroupView {
            configs: vec![all.clone()],
            nodes: members,
            caught_up: all.clone(),
            answering: all,
        };
        (state, view)
    }

    fn change(state: &mut GroupState, position: u64, what: MemberChange) -> Catalogue {
        state.apply(position, &Command::ChangeMembers(what));
        match state {
            GroupState::Catalogue(catalogue) => catalogue.clone(),
            GroupState::Journal(_) => unreachable!("made as a catalogue"),
        }
    }

    #[test]
    fn a_new_voter_joins_catches_up_and_only_then_votes() {
        let (mut state, mut view) = formed();
        let what = MemberChange::Replace {
            old: 2,
            new: 9,
            member: member(9),
        };
        let catalogue = change(&mut state, 5, what);
        let steps = reconcile(&catalogue, &mut view);
        assert!(matches!(steps[0], MemberStep::AddLearner { node: 9, .. }));
        assert!(matches!(&steps[1], MemberStep::WaitFor(nodes) if nodes.contains(&9)));
        assert_eq!(steps[2], MemberStep::SetVoters([1, 3, 9].into()));
        assert_eq!(view.configs, vec![[1, 3, 9].into()]);
        assert!(!view.nodes.contains_key(&2));
    }

    /// A removal takes effect as soon as it is written. So the reconciler must wait while too few
    /// of the remaining voters answer, because they could not commit the removal.
    #[test]
    fn no_member_leaves_if_the_majority_would_be_lost() {
        let (mut state, mut view) = formed();
        let catalogue = change(&mut state, 5, MemberChange::Remove { node: 2 });
        view.caught_up.remove(&3);
        view.answering.remove(&3);
        assert_eq!(
            next_step(&catalogue, &view),
            MemberStep::WaitFor([3].into())
        );
        // Node 3 never comes back: a new node takes its place, and nodes 2 and 3 leave together.
        let catalogue = change(
            &mut state,
            7,
            MemberChange::Replace {
                old: 3,
                new: 9,
                member: member(9),
            },
        );
        assert!(reconcile(&catalogue, &mut view).contains(&MemberStep::SetVoters([1, 9].into())));
    }

    #[test]
    fn a_joint_configuration_left_half_way_is_finished_first() {
        let (state, mut view) = formed();
        view.configs.push([1, 2].into());
        let GroupState::Catalogue(catalogue) = state else {
            unreachable!("made as a catalogue")
        };
        assert_eq!(
            next_step(&catalogue, &view),
            MemberStep::SetVoters([1, 2].into())
        );
    }

    #[test]
    fn growing_to_five_and_shrinking_to_three_ends_where_it_began() {
        let (mut state, mut view) = formed();
        let mut position = 10;
        let mut run = |state: &mut GroupState, view: &mut GroupView, what| {
            let catalogue = change(state, position, what);
            reconcile(&catalogue, view);
            state.apply(
                position + 1,
                &Command::ChangeReconciled {
                    change_id: position,
                    group_id: 0,
                },
            );
            position += 2;
        };
        for node in [4, 5] {
            run(
                &mut state,
                &mut view,
                MemberChange::AddLearner {
                    node,
                    member: member(node),
                },
            );
            run(&mut state, &mut view, MemberChange::Promote { node });
        }
        assert_eq!(view.configs, vec![(1..=5).collect()]);
        for node in [4, 5] {
            run(&mut state, &mut view, MemberChange::Remove { node });
        }
        assert_eq!(view.configs, vec![(1..=3).collect()]);
        assert_eq!(view.nodes.len(), 3);
    }
}
