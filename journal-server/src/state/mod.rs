//! The replicated state machine of a group, which applies its control entries. It uses no clock,
//! randomness or I/O, so that every node that has applied the same entries holds the same state.
//!
//! The state is small by design. The state of a journal is only its first readable position
//! (`start`), and where it was closed. The state of the catalogue lists the journals and members.
//! The payload of ordinary entries is never read.

mod catalogue;
mod checkpoints;
mod codec;
mod command;
mod exchange;
mod fillings;
mod members;
mod superseded;
mod types;

pub use catalogue::{Catalogue, JournalRecord, MemberRecord, PendingChange};
pub use checkpoints::{BeginCheckpoint, CheckpointCatalogueRecord, RegisteredCheckpoint};
pub use codec::{
    BadState, LEVEL, check_known_fields, decode_command, decode_version, encode_command,
    encode_version, kind_in, member_out, members_in, terms_of, with_terms,
};
pub use command::{CommandOutcome, CommandRefused, ControlCommand, MemberChange};
pub use exchange::MemberExchangeStepNote;
pub use fillings::{FilledFrom, NameStage, stem};
pub use members::{GroupMembers, GroupMembershipView, MemberStep, next_step};
pub use superseded::SupersededClusters;
pub use types::{GroupMember, Retention, TrimPolicy};

/// The state of one group.
#[expect(
    clippy::large_enum_variant,
    reason = "there is only one value per group"
)]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupState {
    Journal(JournalGroupState),
    Catalogue(Catalogue),
}

/// A journal's own state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalGroupState {
    /// The first readable position. Never goes back.
    pub start: u64,
    /// The position of the closing entry, which is the final tail. Never changes once it is set.
    pub closed_at: Option<u64>,
}

impl Default for JournalGroupState {
    fn default() -> Self {
        // Position 0 holds the membership that the group began with, never an entry.
        JournalGroupState {
            start: 1,
            closed_at: None,
        }
    }
}

impl GroupState {
    /// The first readable position.
    pub fn start(&self) -> u64 {
        match self {
            GroupState::Journal(journal) => journal.start,
            GroupState::Catalogue(catalogue) => catalogue.start,
        }
    }

    /// The position of a journal's closing entry.
    pub fn closed_at(&self) -> Option<u64> {
        match self {
            GroupState::Journal(journal) => journal.closed_at,
            GroupState::Catalogue(_) => None,
        }
    }

    /// Executes one control entry. A command is refused if it does not belong to this group or if
    /// the state forbids it. A refused command changes nothing, and every node returns the same
    /// reason.
    pub fn apply(&mut self, position: u64, command: &ControlCommand) -> CommandOutcome {
        match (self, command) {
            (GroupState::Journal(journal), ControlCommand::Close) => {
                journal.closed_at.get_or_insert(position);
                CommandOutcome::Done
            }
            // A closed journal is kept as it is. So its closing entry stays in the log, where tail
            // streams end at it.
            (
                GroupState::Journal(JournalGroupState {
                    closed_at: Some(_), ..
                }),
                _,
            ) => CommandOutcome::Refused(CommandRefused::Closed),
            (state, ControlCommand::Trim { before }) => state.trim(position, *before),
            (GroupState::Catalogue(catalogue), command) => catalogue.apply(position, command),
            (GroupState::Journal(_), _) => CommandOutcome::Refused(CommandRefused::Invalid(
                "that command is valid only for the catalogue".into(),
            )),
        }
    }

    /// Notes the members that the group has applied. Only the catalogue needs them.
    pub fn apply_members(&mut self, members: GroupMembers) {
        if let GroupState::Catalogue(catalogue) = self {
            catalogue.system = members;
        }
    }

    /// Checks, in debug builds, what no command may undo.
    pub fn assert_follows(&self, before: &GroupState) {
        debug_assert!(self.start() >= before.start(), "the start has gone back");
        if before.closed_at().is_some() {
            debug_assert_eq!(self, before, "a closed journal has changed");
        }
        if let (GroupState::Catalogue(now), GroupState::Catalogue(before)) = (self, before) {
            debug_assert!(now.level >= before.level, "the feature level has fallen");
        }
    }

    fn trim(&mut self, position: u64, before: u64) -> CommandOutcome {
        let start = match self {
            GroupState::Journal(journal) => &mut journal.start,
            GroupState::Catalogue(catalogue) => &mut catalogue.start,
        };
        // Limit the trim to `position`, the trim's own entry, because the entries after that one
        // are not applied yet.
        *start = before.min(position).max(*start);
        CommandOutcome::Trimmed { start: *start }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trim_moves_start_forward_and_never_past_itself() {
        let mut state = GroupState::Journal(JournalGroupState::default());
        assert_eq!(
            state.apply(50, &ControlCommand::Trim { before: 20 }),
            CommandOutcome::Trimmed { start: 20 }
        );
        assert_eq!(
            state.apply(51, &ControlCommand::Trim { before: 10 }),
            CommandOutcome::Trimmed { start: 20 }
        );
        assert_eq!(
            state.apply(52, &ControlCommand::Trim { before: 999 }),
            CommandOutcome::Trimmed { start: 52 }
        );
        assert_eq!(state.start(), 52);
    }

    #[test]
    fn a_closed_journal_keeps_its_entries_and_its_end() {
        let mut state = GroupState::Journal(JournalGroupState::default());
        assert_eq!(
            state.apply(50, &ControlCommand::Close),
            CommandOutcome::Done
        );
        assert_eq!(
            state.apply(51, &ControlCommand::Close),
            CommandOutcome::Done
        );
        assert_eq!(
            state.apply(52, &ControlCommand::Trim { before: 52 }),
            CommandOutcome::Refused(CommandRefused::Closed)
        );
        assert_eq!((state.start(), state.closed_at()), (1, Some(50)));
        let written = encode_version(&state, (None, proto::peer::Membership::default()));
        assert_eq!(decode_version(&written).unwrap().0, state);
    }
}
