//! The catalogue is the state of the group `system`. It records which journals exist, which nodes
//! are members, and which change of members is under way.
//!
//! The catalogue holds the *desired* state. The leader of each group runs the membership reconciler
//! until the group has the catalogue's members, and then reports
//! [`ControlCommand::ChangeReconciled`]. Because the change is recorded before any group acts on
//! it, a new leader can continue the change.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    CheckpointCatalogueRecord, CommandOutcome, CommandRefused, ControlCommand, FilledFrom,
    GroupMember, GroupMembers, MemberChange, MemberExchangeStepNote, NameStage, Retention,
    SupersededClusters, TrimPolicy, stem,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Catalogue {
    /// The journals by id, without the group `system`.
    pub journals: BTreeMap<u64, JournalRecord>,
    pub members: BTreeMap<u64, MemberRecord>,
    pub change: Option<PendingChange>,
    /// The applied members of the group `system`. Raft's entries change them, and a version stores
    /// them beside the state.
    pub system: GroupMembers,
    /// The position of the last entry that changed `members`.
    pub changed_at: u64,
    /// The latest steps of automatic exchange, the newest last.
    pub steps: Vec<MemberExchangeStepNote>,
    /// Nodes that are quarantined because they lost entries that they had acknowledged. They stay
    /// in this set until they are removed from the cluster.
    pub quarantined: BTreeSet<u64>,
    /// Former members that every group has removed. A removed node may never receive the entries
    /// that record its removal, so it asks other nodes whether it is listed here.
    pub removed: BTreeSet<u64>,
    /// The first readable position of `system` itself.
    pub start: u64,
    /// The feature level in force: every member supports it, and no command of a higher level is
    /// proposed. It never decreases.
    pub level: u32,
    pub superseded: SupersededClusters,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JournalRecord {
    /// The name that access rules are matched against. Clients see [`JournalRecord::listed_name`].
    pub name: String,
    pub stage: NameStage,
    pub policy: TrimPolicy,
    /// The quota on each node's disk, in bytes. With 0, only the disk limits the journal.
    pub quota_bytes: u64,
    /// Only a journal with the policy `Free` has a limit. A policy never changes, and adapters
    /// refuse that one. So no limit can ever delete entries of an adapters' journal.
    pub retention: Retention,
    /// The first voters (founders) of the journal's Raft group. Each of them initialises the group
    /// with this set.
    pub voters: BTreeMap<u64, GroupMember>,
    /// A random number drawn by the node that created the journal. A restored journal keeps the
    /// lineage of the journal that it continues.
    pub lineage: u64,
    /// 0 for a journal that was created or imported. For a restore, a time in milliseconds
    /// since 1970.
    pub generation: u64,
    /// The other lineages that this journal stands in for.
    pub replaces: Vec<u64>,
    pub filled_from: Option<FilledFrom>,
    /// The position at which the log begins. In a create command, 0 selects the default, which
    /// is 1.
    pub first: u64,
    /// The parent journal. This journal has the parent's access rules, and is deleted with the
    /// parent. 0 if there is no parent.
    pub parent: u64,
    /// Set only for a journal that holds the pieces of a checkpoint.
    pub checkpoint: Option<CheckpointCatalogueRecord>,
    /// The entries below this position may be trimmed, because a checkpoint replaces them. 0 if no
    /// entry may be trimmed yet.
    pub covered: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberRecord {
    pub member: GroupMember,
    pub voter: bool,
    /// The failure domain that the member last reported. Empty if it has reported none.
    pub zone: String,
}

impl MemberRecord {
    pub fn new(member: GroupMember, voter: bool) -> MemberRecord {
        MemberRecord {
            member,
            voter,
            zone: String::new(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingChange {
    /// The log position of the entry that asked for the change.
    pub id: u64,
    pub what: MemberChange,
    /// The groups that have not completed the change yet. Group 0 is `system`.
    pub groups: BTreeSet<u64>,
    /// Nodes that this change removes. If it took the place of an unfinished change (see
    /// `may_displace`), the set also has the nodes that the earlier change was removing. Until this
    /// change ends, these nodes still vote in some groups, and may lead.
    pub leaving: BTreeSet<u64>,
}

impl Default for Catalogue {
    fn default() -> Self {
        Catalogue {
            journals: BTreeMap::new(),
            members: BTreeMap::new(),
            change: None,
            system: GroupMembers::default(),
            changed_at: 0,
            steps: Vec::new(),
            quarantined: BTreeSet::new(),
            removed: BTreeSet::new(),
            start: 1,
            level: 1,
            superseded: SupersededClusters::default(),
        }
    }
}

/// The first position of a new journal must be below this limit. A journal that began higher could
/// grow beyond the highest position that a log accepts. In practice, no journal reaches the limit
/// by appending.
const FIRST_END: u64 = 1 << 60;

impl Catalogue {
    /// The journal name that access rules are matched against. For a child journal, this is the
    /// name of its parent.
    pub fn name_for_rules(&self, id: u64) -> Option<&str> {
        let record = self.journals.get(&id)?;
        Some(&self.journals.get(&record.parent).unwrap_or(record).name)
    }

    /// The journal of this name. Checkpoints and fillings are not found, because clients address
    /// them by id only.
    pub fn by_name(&self, name: &str) -> Option<(u64, &JournalRecord)> {
        self.listed_as(name)
            .filter(|(_, record)| record.stage != NameStage::Filling)
    }

    /// Like `by_name`, but also finds a filling, so that an operator can delete it.
    pub fn listed_as(&self, name: &str) -> Option<(u64, &JournalRecord)> {
        let mut journals = self
            .journals
            .iter()
            .filter(|(_, record)| record.checkpoint.is_none());
        journals
            .find(|(id, record)| record.listed_name(**id) == name)
            .map(|(id, record)| (*id, record))
    }

    /// The members that the catalogue lists as voters. This includes a node whose promotion is
    /// still under way.
    pub(super) fn voters(&self) -> impl Iterator<Item = (u64, &GroupMember)> {
        self.members
            .iter()
            .filter(|(_, record)| record.voter)
            .map(|(node, record)| (*node, &record.member))
    }

    pub(super) fn apply(&mut self, position: u64, command: &ControlCommand) -> CommandOutcome {
        match command {
            ControlCommand::Found { members } => self.found(members),
            ControlCommand::CreateJournal(record) => self.create(position, record),
            ControlCommand::DeleteJournal { id } => self.delete(*id),
            ControlCommand::BeginFilling { record, holder } => {
                self.begin_filling(position, record, *holder)
            }
            ControlCommand::Publish {
                id,
                holder,
                superseded,
            } => self.publish(*id, *holder, superseded),
            ControlCommand::AbandonFilling { id } => self.abandon_filling(*id),
            ControlCommand::Close => CommandOutcome::Refused(CommandRefused::Invalid(
                "the catalogue cannot be closed".into(),
            )),
            ControlCommand::SetQuota { id, quota_bytes } => match self.journals.get_mut(id) {
                Some(record) => {
                    record.quota_bytes = *quota_bytes;
                    CommandOutcome::Journal {
                        id: *id,
                        created: false,
                    }
                }
                None => CommandOutcome::Refused(CommandRefused::NoSuchJournal),
            },
            ControlCommand::SetRetention { id, retention } => self.set_retention(*id, *retention),
            ControlCommand::ChangeMembers(change) => match self.record(position, change) {
                Ok(()) => CommandOutcome::ChangeRecorded { id: position },
                Err(refused) => CommandOutcome::Refused(refused),
            },
            ControlCommand::AutomaticChange {
                change,
                after,
                step,
            } => match self.take_step(position, change, *after, step) {
                Ok(()) => CommandOutcome::ChangeRecorded { id: position },
                Err(refused) => CommandOutcome::Refused(refused),
            },
            ControlCommand::SetZone { node, zone } => {
                if let Some(record) = self.members.get_mut(node) {
                    record.zone.clone_from(zone);
                    self.changed_at = position;
                }
                CommandOutcome::Done
            }
            ControlCommand::ChangeReconciled {
                change_id,
                group_id,
            } => {
                self.reconciled(*change_id, *group_id);
                CommandOutcome::Done
            }
            ControlCommand::Quarantine { node } => {
                if self.members.contains_key(node) {
                    self.quarantined.insert(*node);
                }
                CommandOutcome::Done
            }
            ControlCommand::RaiseLevel { members, .. }
                if !members.iter().eq(self.members.keys()) =>
            {
                CommandOutcome::Refused(CommandRefused::OtherMembers)
            }
            ControlCommand::RaiseLevel { level, .. } => {
                self.level = self.level.max(*level);
                CommandOutcome::Done
            }
            ControlCommand::BeginCheckpoint(begin) => self.begin_checkpoint(position, begin),
            ControlCommand::FinishCheckpoint { id, registered } => {
                self.finish_checkpoint(*id, registered)
            }
            ControlCommand::KeepNewestCheckpoint { journal } => {
                self.keep_newest(*journal, 1);
                CommandOutcome::Done
            }
            ControlCommand::Trim { .. } => unreachable!("`GroupState::apply` handles trims itself"),
        }
    }

    fn found(&mut self, members: &BTreeMap<u64, GroupMember>) -> CommandOutcome {
        if self.members.is_empty() {
            let record = |member: &GroupMember| MemberRecord::new(member.clone(), true);
            self.members = members
                .iter()
                .map(|(node, member)| (*node, record(member)))
                .collect();
        }
        CommandOutcome::Done
    }

    /// Idempotent by name: a repeated request gets the same journal.
    fn create(&mut self, position: u64, new: &JournalRecord) -> CommandOutcome {
        if let Err(refused) = check_retention(new.policy, new.retention) {
            return CommandOutcome::Refused(refused);
        }
        if let Some((id, record)) = self.by_name(&new.name) {
            let begins_there = new.first == 0 || new.first == record.first;
            return if record.policy == new.policy && record.parent == new.parent && begins_there {
                CommandOutcome::Journal { id, created: false }
            } else {
                CommandOutcome::Refused(CommandRefused::Exists)
            };
        }
        self.add_named(position, new)
    }

    /// Checks and adds a journal that a client has asked for.
    pub(super) fn add_named(&mut self, position: u64, new: &JournalRecord) -> CommandOutcome {
        let invalid = |why: &str| CommandOutcome::Refused(CommandRefused::Invalid(why.to_owned()));
        if stem(&new.name) != new.name {
            return invalid(
                "names that end in `.closed-` or `.filling-` and a number are reserved",
            );
        }
        match self.journals.get(&new.parent) {
            None if new.parent > 0 => {
                return CommandOutcome::Refused(CommandRefused::NoSuchJournal);
            }
            Some(parent) if parent.parent > 0 => {
                return invalid("the parent journal has a parent itself");
            }
            _ => {}
        }
        if new.first >= FIRST_END {
            return invalid("the first position of the journal is too high");
        }
        self.add(
            position,
            JournalRecord {
                first: new.first.max(1),
                ..new.clone()
            },
        )
    }

    /// Adds a journal whose id is `position`.
    pub(super) fn add(&mut self, position: u64, new: JournalRecord) -> CommandOutcome {
        // The proposer took `new.voters` from an earlier state of the catalogue, so the set may be
        // out of date. Without this check, the new group could consist of former members. It could
        // even have no voters, if the cluster was just formed and its members were not recorded
        // yet.
        if new.voters.is_empty() || new.voters != self.founders() {
            return CommandOutcome::Refused(CommandRefused::OtherMembers);
        }
        self.journals.insert(position, new);
        if let Some(change) = &mut self.change {
            change.groups.insert(position);
        }
        CommandOutcome::Journal {
            id: position,
            created: true,
        }
    }

    fn set_retention(&mut self, id: u64, retention: Retention) -> CommandOutcome {
        let Some(record) = self.journals.get_mut(&id) else {
            return CommandOutcome::Refused(CommandRefused::NoSuchJournal);
        };
        if let Err(refused) = check_retention(record.policy, retention) {
            return CommandOutcome::Refused(refused);
        }
        if record.stage != NameStage::Published {
            return CommandOutcome::Refused(CommandRefused::Invalid(
                "a filling or a replaced journal cannot have a limit".into(),
            ));
        }
        record.retention = retention;
        CommandOutcome::Done
    }

    /// Deletes a journal and its children.
    pub(super) fn delete(&mut self, id: u64) -> CommandOutcome {
        if !self.journals.contains_key(&id) {
            return CommandOutcome::Refused(CommandRefused::NoSuchJournal);
        }
        self.remove(|it, record| it == id || record.parent == id);
        CommandOutcome::Done
    }

    /// Removes journals. A change of members that is under way does not wait for them any more.
    pub(super) fn remove(&mut self, is_removed: impl Fn(u64, &JournalRecord) -> bool) {
        let removed = self
            .journals
            .extract_if(.., |id, record| is_removed(*id, record));
        for (id, _) in removed.collect::<Vec<_>>() {
            if let Some(change) = &self.change {
                self.reconciled(change.id, id);
            }
        }
    }

    fn record(&mut self, position: u64, change: &MemberChange) -> Result<(), CommandRefused> {
        let mut what = change.clone();
        let mut leaving = BTreeSet::new();
        if let Some(pending) = &self.change {
            if pending.what == *change {
                return Ok(());
            }
            if !may_displace(&pending.what, change) {
                return Err(CommandRefused::ChangeUnderWay(pending.id));
            }
            let moves = |change: &MemberChange| matches!(change, MemberChange::SetAddress { .. });
            if moves(change) && !moves(&pending.what) {
                // The pending change continues, with the node at its new address.
                what = pending.what.clone();
            }
            leaving.clone_from(&pending.leaving);
        }
        let invalid = |text: &str| Err(CommandRefused::Invalid(text.to_owned()));
        match change {
            MemberChange::AddLearner { node, member } => {
                if self.members.contains_key(node) {
                    return invalid("that node is a member already");
                }
                if self
                    .members
                    .values()
                    .any(|record| record.member.name == member.name)
                {
                    return invalid("a member of that name exists; replace or remove it");
                }
                self.members
                    .insert(*node, MemberRecord::new(member.clone(), false));
                self.removed.remove(node);
            }
            MemberChange::Promote { node } => match self.members.get_mut(node) {
                Some(_) if self.quarantined.contains(node) => {
                    return invalid("that node lost what it had acknowledged; replace it");
                }
                Some(record) if record.voter => return invalid("that node votes already"),
                Some(record) => record.voter = true,
                None => return invalid("that node is not a member"),
            },
            MemberChange::Remove { node } => {
                let Some(record) = self.members.get(node) else {
                    return invalid("that node is not a member");
                };
                if record.voter && self.voters().count() == 1 {
                    return invalid("that node is the last voter");
                }
                // An operator who removes the new voter of an unfinished exchange may still take it
                // for a spare. So the old voter gets its vote back, and the number of voters stays
                // the same.
                if let Some(PendingChange {
                    what: MemberChange::Exchange { old, .. },
                    ..
                }) = &self.change
                    && let Some(old) = self.members.get_mut(old)
                {
                    old.voter = true;
                }
                self.members.remove(node);
                leaving.insert(*node);
            }
            MemberChange::Replace { old, new, member } => {
                let Some(record) = self.members.get(old) else {
                    return invalid("the node to be replaced is not a member");
                };
                let learner = self.members.get(new);
                if old == new || learner.is_some_and(|it| it.voter) {
                    return invalid("the new node is the old one, or votes already");
                }
                if learner.is_some() && self.quarantined.contains(new) {
                    return invalid("the new node lost what it had acknowledged");
                }
                let voter = record.voter;
                let zone = learner.map(|it| it.zone.clone()).unwrap_or_default();
                self.members.remove(old);
                leaving.insert(*old);
                leaving.remove(new);
                self.removed.remove(new);
                self.members.insert(
                    *new,
                    MemberRecord {
                        member: member.clone(),
                        voter,
                        zone,
                    },
                );
            }
            MemberChange::SetAddress { node, member } => match self.members.get_mut(node) {
                Some(record) => record.member = member.clone(),
                None => return invalid("that node is not a member"),
            },
            MemberChange::Exchange { .. } => {
                return invalid("only the cluster itself makes a voter a spare");
            }
        }
        self.begin_change(position, what, leaving);
        Ok(())
    }

    /// Makes every group follow `members`, which the entry at `position` has changed.
    pub(super) fn begin_change(
        &mut self,
        position: u64,
        what: MemberChange,
        leaving: BTreeSet<u64>,
    ) {
        self.await_no_member();
        self.change = Some(PendingChange {
            id: position,
            what,
            groups: self.journals.keys().copied().chain([0]).collect(),
            leaving,
        });
        self.changed_at = position;
    }

    fn reconciled(&mut self, change_id: u64, group_id: u64) {
        let Some(change) = &mut self.change else {
            return;
        };
        if change.id != change_id {
            return;
        }
        change.groups.remove(&group_id);
        if change.groups.is_empty() {
            self.removed.append(&mut change.leaving);
            self.change = None;
            let members = &self.members;
            self.quarantined.retain(|node| members.contains_key(node));
        }
    }
}

fn check_retention(policy: TrimPolicy, retention: Retention) -> Result<(), CommandRefused> {
    if policy == TrimPolicy::Free || !retention.has_limit() {
        return Ok(());
    }
    let why = "a journal with the policy `checkpointed` cannot have a limit by age or size: it is trimmed \
               only as far as its checkpoints allow";
    Err(CommandRefused::Invalid(why.to_owned()))
}

/// Whether `change` may take the place of `pending`, the change that is under way. An operator may
/// remove or replace a node that `pending` waits for, or change that node's address, because
/// `pending` would never end if the node is dead. A promotion or an exchange waits for its new
/// voter. A removal waits for a majority of the remaining voters, so it may be waiting for any
/// node. So may a change of an address, which must stay correctable. Displacing a change is safe
/// because the membership reconciler brings a group to the catalogue's members from any state.
fn may_displace(pending: &MemberChange, change: &MemberChange) -> bool {
    use MemberChange::{AddLearner, Exchange, Promote, Remove, Replace, SetAddress};
    let (Remove { node: about } | SetAddress { node: about, .. } | Replace { old: about, .. }) =
        change
    else {
        return false;
    };
    match pending {
        Promote { node } | Replace { new: node, .. } | Exchange { new: node, .. } => node == about,
        Remove { .. } | SetAddress { .. } => true,
        AddLearner { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str) -> GroupMember {
        GroupMember::standalone(name, format!("{name}:1"))
    }

    fn three() -> Catalogue {
        let mut catalogue = Catalogue::default();
        let members = BTreeMap::from([(1, member("a")), (2, member("b")), (3, member("c"))]);
        catalogue.system = GroupMembers {
            configs: vec![[1, 2, 3].into()],
            nodes: members.clone(),
        };
        catalogue.apply(1, &ControlCommand::Found { members });
        catalogue
    }

    fn voters(catalogue: &Catalogue) -> Vec<u64> {
        catalogue.voters().map(|(node, _)| node).collect()
    }

    fn create(catalogue: &mut Catalogue, position: u64, name: &str) -> CommandOutcome {
        let voters = catalogue.founders();
        let record = JournalRecord {
            name: name.into(),
            voters,
            ..JournalRecord::default()
        };
        catalogue.apply(position, &ControlCommand::CreateJournal(record))
    }

    #[test]
    fn create_is_idempotent_and_a_deleted_name_gets_a_new_id() {
        let mut catalogue = three();
        assert_eq!(
            create(&mut catalogue, 5, "a"),
            CommandOutcome::Journal {
                id: 5,
                created: true
            }
        );
        assert_eq!(
            create(&mut catalogue, 6, "a"),
            CommandOutcome::Journal {
                id: 5,
                created: false
            }
        );
        assert_eq!(
            catalogue.apply(7, &ControlCommand::DeleteJournal { id: 5 }),
            CommandOutcome::Done
        );
        assert_eq!(
            create(&mut catalogue, 8, "a"),
            CommandOutcome::Journal {
                id: 8,
                created: true
            }
        );
    }

    #[test]
    fn children_have_their_parents_rules_and_end_with_it() {
        let mut catalogue = three();
        create(&mut catalogue, 5, "a");
        create(&mut catalogue, 6, "b");
        let child = |catalogue: &Catalogue, name: &str, parent| {
            let record = JournalRecord {
                name: name.into(),
                voters: catalogue.founders(),
                parent,
                ..Default::default()
            };
            ControlCommand::CreateJournal(record)
        };
        let of_a = child(&catalogue, "x", 5);
        let of_none = child(&catalogue, "y", 4);
        let of_child = child(&catalogue, "z", 7);
        assert_eq!(
            catalogue.apply(7, &of_a),
            CommandOutcome::Journal {
                id: 7,
                created: true
            }
        );
        assert_eq!(
            catalogue.apply(8, &of_none),
            CommandOutcome::Refused(CommandRefused::NoSuchJournal)
        );
        assert!(matches!(
            catalogue.apply(9, &of_child),
            CommandOutcome::Refused(CommandRefused::Invalid(_))
        ));
        assert_eq!(
            [5, 6, 7, 8].map(|id| catalogue.name_for_rules(id)),
            [Some("a"), Some("b"), Some("a"), None]
        );
        catalogue.apply(
            10,
            &ControlCommand::ChangeMembers(MemberChange::AddLearner {
                node: 4,
                member: member("d"),
            }),
        );
        assert_eq!(
            catalogue.apply(11, &ControlCommand::DeleteJournal { id: 5 }),
            CommandOutcome::Done
        );
        assert_eq!(catalogue.journals.keys().collect::<Vec<_>>(), [&6]);
        assert_eq!(
            catalogue.change.unwrap().groups,
            [0, 6].into(),
            "a change must not wait for a deleted journal"
        );
    }

    #[test]
    fn create_finds_an_existing_journal_by_name() {
        let mut catalogue = three();
        let at = |catalogue: &Catalogue, first| {
            let record = JournalRecord {
                name: "a".into(),
                voters: catalogue.founders(),
                first,
                ..Default::default()
            };
            ControlCommand::CreateJournal(record)
        };
        let anywhere = at(&catalogue, 0);
        let here = at(&catalogue, 70);
        let there = at(&catalogue, 71);
        assert_eq!(
            catalogue.apply(5, &here),
            CommandOutcome::Journal {
                id: 5,
                created: true
            }
        );
        for same in [anywhere, here] {
            assert_eq!(
                catalogue.apply(6, &same),
                CommandOutcome::Journal {
                    id: 5,
                    created: false
                }
            );
        }
        assert_eq!(
            catalogue.apply(7, &there),
            CommandOutcome::Refused(CommandRefused::Exists)
        );
        let nowhere = JournalRecord {
            name: "b".into(),
            first: u64::MAX,
            ..Default::default()
        };
        assert!(matches!(
            catalogue.apply(8, &ControlCommand::CreateJournal(nowhere)),
            CommandOutcome::Refused(CommandRefused::Invalid(_))
        ));
    }

    #[test]
    fn a_checkpointed_journal_never_gets_a_limit() {
        let mut catalogue = three();
        let retention = Retention {
            age_seconds: 60,
            bytes: 0,
        };
        let voters = catalogue.founders();
        let policy = TrimPolicy::Checkpointed;
        let plain = JournalRecord {
            name: "k".into(),
            voters,
            policy,
            ..JournalRecord::default()
        };
        let limited = JournalRecord {
            retention,
            ..plain.clone()
        };
        let is_refused =
            |outcome| matches!(outcome, CommandOutcome::Refused(CommandRefused::Invalid(_)));
        assert!(is_refused(
            catalogue.apply(4, &ControlCommand::CreateJournal(limited.clone()))
        ));
        catalogue.apply(5, &ControlCommand::CreateJournal(plain));
        assert!(is_refused(
            catalogue.apply(6, &ControlCommand::SetRetention { id: 5, retention })
        ));
        catalogue.apply(
            7,
            &ControlCommand::BeginFilling {
                record: limited,
                holder: 5,
            },
        );
        catalogue.apply(
            8,
            &ControlCommand::Publish {
                id: 7,
                holder: 5,
                superseded: SupersededClusters::default(),
            },
        );
        assert_eq!(catalogue.holder("k"), 7);
        assert!(
            catalogue
                .journals
                .values()
                .all(|record| !record.retention.has_limit())
        );
    }

    #[test]
    fn create_is_refused_until_the_members_are_recorded() {
        let mut catalogue = Catalogue::default();
        assert_eq!(
            create(&mut catalogue, 1, "early"),
            CommandOutcome::Refused(CommandRefused::OtherMembers)
        );
        let asked = |voters| {
            ControlCommand::CreateJournal(JournalRecord {
                name: "late".into(),
                voters,
                ..JournalRecord::default()
            })
        };
        let early = asked(catalogue.founders());
        let mut catalogue = three();
        assert_eq!(
            catalogue.apply(2, &early),
            CommandOutcome::Refused(CommandRefused::OtherMembers)
        );
        assert!(catalogue.journals.is_empty());
        let again = asked(catalogue.founders());
        assert_eq!(
            catalogue.apply(3, &again),
            CommandOutcome::Journal {
                id: 3,
                created: true
            }
        );
    }

    #[test]
    fn a_change_ends_when_the_last_group_has_completed_it() {
        let mut catalogue = three();
        create(&mut catalogue, 5, "a");
        let add = ControlCommand::ChangeMembers(MemberChange::AddLearner {
            node: 4,
            member: member("d"),
        });
        assert_eq!(
            catalogue.apply(6, &add),
            CommandOutcome::ChangeRecorded { id: 6 }
        );
        let other = ControlCommand::ChangeMembers(MemberChange::Remove { node: 1 });
        assert_eq!(
            catalogue.apply(7, &other),
            CommandOutcome::Refused(CommandRefused::ChangeUnderWay(6))
        );
        create(&mut catalogue, 8, "b");
        for group_id in [0, 5, 8] {
            assert!(catalogue.change.is_some());
            catalogue.apply(
                9,
                &ControlCommand::ChangeReconciled {
                    change_id: 6,
                    group_id,
                },
            );
        }
        assert_eq!(catalogue.change, None);
    }

    #[test]
    fn removing_the_new_voter_cancels_its_change() {
        let mut catalogue = three();
        catalogue.apply(
            5,
            &ControlCommand::ChangeMembers(MemberChange::AddLearner {
                node: 4,
                member: member("d"),
            }),
        );
        catalogue.apply(
            6,
            &ControlCommand::ChangeReconciled {
                change_id: 5,
                group_id: 0,
            },
        );
        catalogue.apply(
            7,
            &ControlCommand::ChangeMembers(MemberChange::Promote { node: 4 }),
        );
        let remove = |node| ControlCommand::ChangeMembers(MemberChange::Remove { node });
        assert_eq!(
            catalogue.apply(8, &remove(1)),
            CommandOutcome::Refused(CommandRefused::ChangeUnderWay(7))
        );
        assert_eq!(
            catalogue.apply(9, &remove(4)),
            CommandOutcome::ChangeRecorded { id: 9 }
        );
        assert!(!catalogue.members.contains_key(&4));
    }

    #[test]
    fn a_pending_voter_change_can_be_cancelled() {
        let mut catalogue = three();
        catalogue.apply(
            5,
            &ControlCommand::ChangeMembers(MemberChange::AddLearner {
                node: 4,
                member: member("d"),
            }),
        );
        catalogue.apply(
            6,
            &ControlCommand::ChangeReconciled {
                change_id: 5,
                group_id: 0,
            },
        );
        catalogue.apply(
            7,
            &ControlCommand::ChangeMembers(MemberChange::Promote { node: 4 }),
        );
        let moved = ControlCommand::ChangeMembers(MemberChange::SetAddress {
            node: 4,
            member: member("e"),
        });
        assert_eq!(
            catalogue.apply(8, &moved),
            CommandOutcome::ChangeRecorded { id: 8 }
        );
        assert_eq!(
            catalogue.founders().into_keys().collect::<Vec<_>>(),
            [1, 2, 3]
        );
        let remove = ControlCommand::ChangeMembers(MemberChange::Remove { node: 4 });
        assert_eq!(
            catalogue.apply(9, &remove),
            CommandOutcome::ChangeRecorded { id: 9 }
        );
    }

    #[test]
    fn a_new_voter_that_dies_while_joining_can_be_replaced() {
        let mut catalogue = three();
        create(&mut catalogue, 5, "a");
        let replace = |old, new, name| MemberChange::Replace {
            old,
            new,
            member: member(name),
        };
        catalogue.apply(6, &ControlCommand::ChangeMembers(replace(2, 9, "b2")));
        catalogue.apply(
            7,
            &ControlCommand::ChangeReconciled {
                change_id: 6,
                group_id: 5,
            },
        );
        let other = ControlCommand::ChangeMembers(replace(3, 8, "c2"));
        assert_eq!(
            catalogue.apply(8, &other),
            CommandOutcome::Refused(CommandRefused::ChangeUnderWay(6))
        );
        let again = ControlCommand::ChangeMembers(replace(9, 10, "b3"));
        assert_eq!(
            catalogue.apply(9, &again),
            CommandOutcome::ChangeRecorded { id: 9 }
        );
        assert_eq!(voters(&catalogue), [1, 3, 10]);
        assert!(
            !catalogue.removed.contains(&2),
            "it still votes in `system`"
        );
        for group_id in [0, 5] {
            catalogue.apply(
                10,
                &ControlCommand::ChangeReconciled {
                    change_id: 9,
                    group_id,
                },
            );
        }
        assert!(catalogue.removed.contains(&2) && catalogue.removed.contains(&9));
    }

    #[test]
    fn replacing_a_voter_can_be_reverted() {
        let mut catalogue = three();
        let replace = |old, new, name| {
            ControlCommand::ChangeMembers(MemberChange::Replace {
                old,
                new,
                member: member(name),
            })
        };
        catalogue.apply(5, &replace(2, 9, "b2"));
        assert_eq!(
            catalogue.apply(6, &replace(9, 2, "b")),
            CommandOutcome::ChangeRecorded { id: 6 }
        );
        catalogue.apply(
            7,
            &ControlCommand::ChangeReconciled {
                change_id: 6,
                group_id: 0,
            },
        );
        assert_eq!(catalogue.members, three().members);
        assert_eq!(catalogue.removed, [9].into());
    }

    #[test]
    fn a_replaced_quarantined_node_is_forgotten() {
        let mut catalogue = three();
        catalogue.apply(5, &ControlCommand::Quarantine { node: 2 });
        let replace = MemberChange::Replace {
            old: 2,
            new: 9,
            member: member("b2"),
        };
        catalogue.apply(6, &ControlCommand::ChangeMembers(replace));
        assert!(catalogue.quarantined.contains(&2));
        catalogue.apply(
            7,
            &ControlCommand::ChangeReconciled {
                change_id: 6,
                group_id: 0,
            },
        );
        assert!(catalogue.quarantined.is_empty());
        assert_eq!(voters(&catalogue), [1, 3, 9]);
    }

    #[test]
    fn a_node_has_left_when_every_group_removed_it() {
        let mut catalogue = three();
        create(&mut catalogue, 5, "a");
        let replace = MemberChange::Replace {
            old: 2,
            new: 9,
            member: member("b2"),
        };
        catalogue.apply(6, &ControlCommand::ChangeMembers(replace));
        catalogue.apply(
            7,
            &ControlCommand::ChangeReconciled {
                change_id: 6,
                group_id: 5,
            },
        );
        assert!(
            !catalogue.removed.contains(&2),
            "it still votes in `system`"
        );
        catalogue.apply(
            8,
            &ControlCommand::ChangeReconciled {
                change_id: 6,
                group_id: 0,
            },
        );
        assert!(catalogue.removed.contains(&2));
        assert!(!catalogue.removed.contains(&9) && !catalogue.removed.contains(&1));
        assert!(!catalogue.removed.contains(&77), "it was never a member");

        let back = MemberChange::AddLearner {
            node: 2,
            member: member("b"),
        };
        catalogue.apply(9, &ControlCommand::ChangeMembers(back));
        assert!(!catalogue.removed.contains(&2));
    }

    #[test]
    fn a_node_that_left_is_not_reported_as_leaving() {
        let mut catalogue = three();
        let remove = |node| ControlCommand::ChangeMembers(MemberChange::Remove { node });
        catalogue.apply(5, &remove(3));
        catalogue.apply(
            6,
            &ControlCommand::ChangeReconciled {
                change_id: 5,
                group_id: 0,
            },
        );
        catalogue.apply(7, &remove(2));
        assert_eq!(catalogue.removed, [3].into());
        catalogue.apply(
            8,
            &ControlCommand::ChangeReconciled {
                change_id: 7,
                group_id: 0,
            },
        );
        assert_eq!(catalogue.removed, [2, 3].into());
    }

    #[test]
    fn the_level_rises_only_if_all_present_members_know_it() {
        let mut catalogue = three();
        let raise = |level, members: [u64; 3]| ControlCommand::RaiseLevel {
            level,
            members: members.into(),
        };
        assert_eq!(
            catalogue.apply(5, &raise(2, [1, 2, 4])),
            CommandOutcome::Refused(CommandRefused::OtherMembers)
        );
        assert_eq!(catalogue.level, 1);
        assert_eq!(
            catalogue.apply(6, &raise(3, [1, 2, 3])),
            CommandOutcome::Done
        );
        assert_eq!(
            catalogue.apply(7, &raise(2, [1, 2, 3])),
            CommandOutcome::Done
        );
        assert_eq!(catalogue.level, 3);
        catalogue.apply(
            8,
            &ControlCommand::ChangeMembers(MemberChange::AddLearner {
                node: 4,
                member: member("d"),
            }),
        );
        assert_eq!(
            catalogue.apply(9, &raise(4, [1, 2, 3])),
            CommandOutcome::Refused(CommandRefused::OtherMembers)
        );
    }

    #[test]
    fn the_last_voter_cannot_be_removed() {
        let mut catalogue = Catalogue::default();
        catalogue.apply(
            1,
            &ControlCommand::Found {
                members: [(1, member("a"))].into(),
            },
        );
        let remove = ControlCommand::ChangeMembers(MemberChange::Remove { node: 1 });
        assert!(matches!(
            catalogue.apply(2, &remove),
            CommandOutcome::Refused(CommandRefused::Invalid(_))
        ));
    }
}
