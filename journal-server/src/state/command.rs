//! Commands that control entries carry, and the outcomes of applying them.

use std::collections::{BTreeMap, BTreeSet};

use proto::NodeKind;

use super::{
    BeginCheckpoint, FilledFrom, GroupMember, JournalRecord, MemberExchangeStepNote, NameStage,
    RegisteredCheckpoint, Retention, SupersededClusters, TrimPolicy,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ControlCommand {
    /// Trims the entries below a position. Valid in every group.
    Trim {
        before: u64,
    },
    /// Ends a journal. Valid in every group except `system`. Only `RaftGroup::end` may propose it.
    Close,
    /// Records the members that the cluster was formed with. The first leader of the group `system`
    /// proposes it. The command has no effect once the catalogue has members.
    Found {
        members: BTreeMap<u64, GroupMember>,
    },
    /// Creates a journal. Its id is the position of this entry.
    CreateJournal(JournalRecord),
    DeleteJournal {
        id: u64,
    },
    /// Creates a filling, if the journal `holder` has its name (0: if no journal has it). The id of
    /// the filling is the position of this entry.
    BeginFilling {
        record: JournalRecord,
        holder: u64,
    },
    /// Gives a filling its name, on the same condition. A recovery also records the clusters that
    /// it supersedes.
    Publish {
        id: u64,
        holder: u64,
        superseded: SupersededClusters,
    },
    /// Deletes a filling, unless it was published meanwhile.
    AbandonFilling {
        id: u64,
    },
    SetQuota {
        id: u64,
        quota_bytes: u64,
    },
    SetRetention {
        id: u64,
        retention: Retention,
    },
    ChangeMembers(MemberChange),
    /// A change of members that the catalogue's leader has decided by itself. It has no effect
    /// unless `after` is [`super::Catalogue::changed_at`].
    AutomaticChange {
        change: MemberChange,
        after: u64,
        step: MemberExchangeStepNote,
    },
    /// Records the zone that a member reports.
    SetZone {
        node: u64,
        zone: String,
    },
    /// Records that one group has completed the pending change of members.
    ChangeReconciled {
        change_id: u64,
        group_id: u64,
    },
    /// Quarantines a node, because its log held less than it had acknowledged.
    Quarantine {
        node: u64,
    },
    /// Raises the feature level, because all current members (`members`) support it. After this
    /// entry, commands that need this level may be proposed.
    RaiseLevel {
        level: u32,
        members: BTreeSet<u64>,
    },
    /// Begins a checkpoint. The position of this entry becomes the id of the checkpoint, and of the
    /// journal that holds its pieces.
    BeginCheckpoint(BeginCheckpoint),
    FinishCheckpoint {
        id: u64,
        registered: RegisteredCheckpoint,
    },
    /// Deletes all registered checkpoints of the journal except the newest one. Proposed when disk
    /// space is short.
    KeepNewestCheckpoint {
        journal: u64,
    },
}

impl ControlCommand {
    /// The feature level that a node must know to apply this command.
    ///
    /// The patterns name every variant and field, so that the compiler asks for the level of each
    /// new one. Never use `..`, or an arm that matches everything (ADR 55).
    pub fn level(&self) -> u32 {
        match self {
            Self::CreateJournal(record) | Self::BeginFilling { record, holder: _ } => {
                level_of_record(record)
            }
            Self::ChangeMembers(change)
            | Self::AutomaticChange {
                change,
                after: _,
                step:
                    MemberExchangeStepNote {
                        time_ms: _,
                        text: _,
                    },
            } => level_of_change(change),
            Self::Found { members: voters }
            | Self::BeginCheckpoint(BeginCheckpoint {
                journal: _,
                replaces: _,
                bytes_max: _,
                voters,
                lineage: _,
                time_ms: _,
            }) => level_of_members(voters),
            Self::SetRetention { id: _, retention } => level_of_retention(*retention),
            Self::FinishCheckpoint { id: _, registered } => level_of_registered(registered),
            Self::Trim { before: _ }
            | Self::Close
            | Self::DeleteJournal { id: _ }
            | Self::Publish {
                id: _,
                holder: _,
                superseded:
                    SupersededClusters {
                        clusters: _,
                        awaited: _,
                    },
            }
            | Self::AbandonFilling { id: _ }
            | Self::SetQuota {
                id: _,
                quota_bytes: _,
            }
            | Self::SetZone { node: _, zone: _ }
            | Self::ChangeReconciled {
                change_id: _,
                group_id: _,
            }
            | Self::Quarantine { node: _ }
            | Self::RaiseLevel {
                level: _,
                members: _,
            }
            | Self::KeepNewestCheckpoint { journal: _ } => 1,
        }
    }
}

fn level_of_record(record: &JournalRecord) -> u32 {
    let JournalRecord {
        name: _,
        policy: TrimPolicy::Free | TrimPolicy::Checkpointed,
        quota_bytes: _,
        retention,
        voters,
        lineage: _,
        generation: _,
        first: _,
        parent: _,
        // Only the catalogue sets this field, when it applies `BeginCheckpoint`.
        checkpoint: _,
        stage: NameStage::Published | NameStage::Filling | NameStage::Replaced,
        replaces: _,
        filled_from:
            None
            | Some(FilledFrom {
                key: _,
                position: _,
            }),
        covered: _,
    } = record;
    level_of_retention(*retention).max(level_of_members(voters))
}

fn level_of_retention(retention: Retention) -> u32 {
    let Retention {
        age_seconds: _,
        bytes: _,
    } = retention;
    1
}

fn level_of_registered(registered: &RegisteredCheckpoint) -> u32 {
    let RegisteredCheckpoint {
        position: _,
        end: _,
        bytes: _,
        hash: _,
        time_ms: _,
    } = registered;
    1
}

fn level_of_change(change: &MemberChange) -> u32 {
    match change {
        MemberChange::AddLearner { node: _, member }
        | MemberChange::Replace {
            old: _,
            new: _,
            member,
        }
        | MemberChange::SetAddress { node: _, member } => level_of_member(member),
        MemberChange::Promote { node: _ }
        | MemberChange::Remove { node: _ }
        | MemberChange::Exchange { old: _, new: _ } => 1,
    }
}

fn level_of_members(members: &BTreeMap<u64, GroupMember>) -> u32 {
    members.values().map(level_of_member).fold(1, u32::max)
}

fn level_of_member(member: &GroupMember) -> u32 {
    let GroupMember {
        name: _,
        address: _,
        kind: NodeKind::Standalone | NodeKind::Managed,
    } = member;
    1
}

/// One change of members. At most one is under way at a time. `Replace` removes the old node,
/// whereas `Exchange` keeps it as a learner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    AddLearner {
        node: u64,
        member: GroupMember,
    },
    Promote {
        node: u64,
    },
    Remove {
        node: u64,
    },
    Replace {
        old: u64,
        new: u64,
        member: GroupMember,
    },
    SetAddress {
        node: u64,
        member: GroupMember,
    },
    Exchange {
        old: u64,
        new: u64,
    },
}

impl MemberChange {
    /// The node that the change is about.
    pub fn node(&self) -> u64 {
        match self {
            MemberChange::AddLearner { node, .. }
            | MemberChange::Promote { node }
            | MemberChange::Remove { node }
            | MemberChange::SetAddress { node, .. } => *node,
            MemberChange::Replace { new, .. } | MemberChange::Exchange { new, .. } => *new,
        }
    }
}

/// The outcome of applying an entry, which its proposer gets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The entry is not a control entry.
    Nothing,
    Trimmed {
        start: u64,
    },
    /// A journal of that name and policy exists. `created` is true if this entry created it.
    Journal {
        id: u64,
        created: bool,
    },
    Done,
    /// The change is recorded under this id.
    ChangeRecorded {
        id: u64,
    },
    Refused(CommandRefused),
}

/// Why the state forbids a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommandRefused {
    #[error("no journal has this id or name")]
    NoSuchJournal,
    #[error("a journal of this name exists with another trim policy, parent or first position")]
    Exists,
    #[error("a journal of this name was created, deleted or replaced meanwhile")]
    OtherHolder,
    #[error("the journal is closed")]
    Closed,
    #[error(
        "another change of members is under way (asked for at position {0}); it continues automatically"
    )]
    ChangeUnderWay(u64),
    /// `BeginCheckpoint::replaces` differs from the id of the journal's unfinished checkpoint.
    /// Holds the actual id, or 0 if no checkpoint is unfinished.
    #[error("{}", other_checkpoint(*.0))]
    OtherCheckpoint(u64),
    #[error("the members changed meanwhile, or are not recorded yet; try again")]
    OtherMembers,
    #[error("{0}")]
    Invalid(String),
}

fn other_checkpoint(unfinished: u64) -> String {
    match unfinished {
        0 => "the checkpoint to be replaced is not being written any more".to_owned(),
        id => format!(
            "checkpoint {id} of this journal is being written; a new one must replace it explicitly"
        ),
    }
}
