//! Automatic replacement of failed nodes (*exchange*): applies to the catalogue the steps that
//! `node/exchange/` decides.
//!
//! No step changes the number of voters, whatever its proposer asks for. A step also names the
//! state of the members for which it was decided (compare-and-swap). So it has no effect after a
//! command of an operator that came first, and a repeated step has none either.

use super::{Catalogue, CommandRefused, MemberChange, MemberRecord};

/// Number of steps that the catalogue remembers. Replacing a wiped node takes three.
const STEPS_MAX: usize = 8;

/// A step as operators see it. No decision depends on it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberExchangeStepNote {
    /// In milliseconds since 1970, by the clock of the catalogue's leader.
    pub time_ms: u64,
    pub text: String,
}

impl Catalogue {
    pub(super) fn take_step(
        &mut self,
        position: u64,
        change: &MemberChange,
        after: u64,
        step: &MemberExchangeStepNote,
    ) -> Result<(), CommandRefused> {
        if after != self.changed_at {
            return Err(CommandRefused::OtherMembers);
        }
        // An exchange never ends if its new voter has failed, so the steps that replace that voter
        // must pass. The groups keep waiting for it while a spare is admitted or removed, so the
        // exchange then stays the pending change.
        let (what, mut leaving) = match &self.change {
            None => (change, Default::default()),
            Some(pending) => match (&pending.what, change) {
                (MemberChange::Exchange { new, .. }, MemberChange::Exchange { old, .. })
                    if new == old =>
                {
                    (change, pending.leaving.clone())
                }
                (
                    MemberChange::Exchange { .. },
                    MemberChange::AddLearner { .. } | MemberChange::Remove { .. },
                ) => (&pending.what, pending.leaving.clone()),
                _ => return Err(CommandRefused::ChangeUnderWay(pending.id)),
            },
        };
        let what = what.clone();
        let voters_before = self.voters().count();
        let votes = |node: &u64| self.members.get(node).map(|record| record.voter);
        match change {
            MemberChange::Exchange { old, new }
                if votes(old) == Some(true)
                    && votes(new) == Some(false)
                    && !self.quarantined.contains(new) =>
            {
                self.members
                    .entry(*old)
                    .and_modify(|record| record.voter = false);
                self.members
                    .entry(*new)
                    .and_modify(|record| record.voter = true);
            }
            MemberChange::AddLearner { node, member } if votes(node).is_none() => {
                self.members
                    .insert(*node, MemberRecord::new(member.clone(), false));
                self.removed.remove(node);
                leaving.remove(node);
            }
            MemberChange::Remove { node } if votes(node) == Some(false) => {
                self.members.remove(node);
                leaving.insert(*node);
            }
            _ => {
                return Err(CommandRefused::Invalid(
                    "that step does not fit the roles of the members".into(),
                ));
            }
        }
        debug_assert_eq!(self.voters().count(), voters_before);
        self.begin_change(position, what, leaving);
        self.steps.push(step.clone());
        self.steps
            .drain(..self.steps.len().saturating_sub(STEPS_MAX));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::MemberChange::{AddLearner, Exchange, Promote, Remove, Replace};
    use super::*;
    use crate::state::{
        CommandOutcome, ControlCommand, GroupMember, GroupState, decode_version, encode_version,
    };

    fn member(node: u64) -> GroupMember {
        GroupMember::standalone(format!("n{node}"), format!("n{node}:1"))
    }

    /// Voters 1 to 3, and spares 4 and 5.
    fn cluster() -> Catalogue {
        let members = (1..=5)
            .map(|node| (node, MemberRecord::new(member(node), node <= 3)))
            .collect();
        Catalogue {
            members,
            ..Catalogue::default()
        }
    }

    fn voters(catalogue: &Catalogue) -> Vec<u64> {
        catalogue.voters().map(|(node, _)| node).collect()
    }

    fn step(catalogue: &Catalogue, change: MemberChange) -> ControlCommand {
        let step = MemberExchangeStepNote {
            time_ms: 7,
            text: format!("{change:?}"),
        };
        ControlCommand::AutomaticChange {
            change,
            after: catalogue.changed_at,
            step,
        }
    }

    /// Whether the command is recorded. A refused command must change nothing.
    fn apply(catalogue: &mut Catalogue, command: &ControlCommand) -> bool {
        let before = catalogue.clone();
        let recorded = matches!(
            catalogue.apply(before.changed_at + 1, command),
            CommandOutcome::ChangeRecorded { .. }
        );
        assert!(recorded || *catalogue == before, "{command:?}");
        recorded
    }

    fn take(catalogue: &mut Catalogue, change: MemberChange) -> bool {
        apply(catalogue, &step(catalogue, change))
    }

    fn by_hand(catalogue: &mut Catalogue, change: MemberChange) -> bool {
        apply(catalogue, &ControlCommand::ChangeMembers(change))
    }

    fn finish(catalogue: &mut Catalogue) {
        catalogue.apply(
            0,
            &ControlCommand::ChangeReconciled {
                change_id: catalogue.changed_at,
                group_id: 0,
            },
        );
        assert_eq!(catalogue.change, None);
    }

    #[test]
    fn no_step_changes_the_number_of_voters() {
        let mut catalogue = cluster();
        catalogue.quarantined.insert(5);
        let refused = [
            Promote { node: 4 },
            Remove { node: 1 },
            AddLearner {
                node: 1,
                member: member(1),
            },
            Exchange { old: 1, new: 2 },
            Exchange { old: 1, new: 9 },
            Exchange { old: 5, new: 4 },
            Exchange { old: 1, new: 5 },
        ];
        for change in refused {
            assert!(!take(&mut catalogue, change.clone()), "{change:?}");
        }
        assert!(take(&mut catalogue, Exchange { old: 1, new: 4 }));
        finish(&mut catalogue);
        assert_eq!(voters(&catalogue), [2, 3, 4]);
        assert!(catalogue.members.contains_key(&1) && catalogue.removed.is_empty());
    }

    #[test]
    fn a_step_loses_against_a_command_that_came_first() {
        let mut catalogue = cluster();
        let late = step(&catalogue, Exchange { old: 1, new: 4 });
        assert!(by_hand(&mut catalogue, Promote { node: 5 }));
        assert!(
            !take(&mut catalogue, Exchange { old: 5, new: 4 }),
            "the operator's change is under way"
        );
        finish(&mut catalogue);
        assert!(!apply(&mut catalogue, &late));
    }

    #[test]
    fn removing_the_new_voter_of_an_exchange_gives_the_vote_back() {
        let mut catalogue = cluster();
        assert!(take(&mut catalogue, Exchange { old: 1, new: 4 }));
        assert!(
            !by_hand(&mut catalogue, Remove { node: 2 })
                && !by_hand(&mut catalogue, Promote { node: 5 })
        );
        assert!(by_hand(&mut catalogue, Remove { node: 4 }));
        assert_eq!(voters(&catalogue), [1, 2, 3]);
    }

    #[test]
    fn an_operator_can_replace_a_voter_by_a_learner() {
        let mut catalogue = cluster();
        catalogue.quarantined.insert(5);
        let replace = |old, new| Replace {
            old,
            new,
            member: member(new),
        };
        for (old, new) in [(1, 2), (4, 1), (4, 4), (1, 5)] {
            assert!(
                !by_hand(&mut catalogue, replace(old, new)),
                "{old} by {new}"
            );
        }
        assert!(by_hand(&mut catalogue, replace(1, 4)));
        finish(&mut catalogue);
        assert_eq!(
            (voters(&catalogue), catalogue.removed),
            (vec![2, 3, 4], [1].into())
        );
    }

    #[test]
    fn an_exchange_stays_pending_while_spares_come_and_go() {
        let mut catalogue = cluster();
        assert!(take(&mut catalogue, Exchange { old: 1, new: 4 }));
        assert!(!take(&mut catalogue, Exchange { old: 2, new: 5 }));
        for change in [
            Remove { node: 5 },
            Remove { node: 1 },
            AddLearner {
                node: 1,
                member: member(1),
            },
        ] {
            assert!(take(&mut catalogue, change));
            assert_eq!(
                catalogue.change.as_ref().unwrap().what,
                Exchange { old: 1, new: 4 }
            );
        }
        assert!(take(&mut catalogue, Exchange { old: 4, new: 1 }));
        finish(&mut catalogue);
        assert_eq!(
            (voters(&catalogue), catalogue.removed),
            (vec![1, 2, 3], [5].into())
        );
    }

    #[test]
    fn zones_and_the_latest_steps_are_stored() {
        let mut catalogue = cluster();
        catalogue.apply(
            1,
            &ControlCommand::SetZone {
                node: 2,
                zone: "east".into(),
            },
        );
        for node in 10..30 {
            assert!(take(
                &mut catalogue,
                AddLearner {
                    node,
                    member: member(1)
                }
            ));
            finish(&mut catalogue);
        }
        assert_eq!(
            (catalogue.steps.len(), catalogue.members[&2].zone.as_str()),
            (STEPS_MAX, "east")
        );
        assert!(catalogue.steps[STEPS_MAX - 1].text.contains("29"));
        let state = GroupState::Catalogue(catalogue);
        assert_eq!(
            decode_version(&encode_version(&state, Default::default()))
                .unwrap()
                .0,
            state
        );
    }
}
