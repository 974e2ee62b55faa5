//! Encodes and decodes control entries, and versions of a group's replicated state. Each encoded
//! value includes the feature level that a node needs to read it.
//!
//! Protobuf drops unknown fields, and reads unknown numbers of an enum as its default. This module
//! refuses both, because a node that ignored them would have another state than the others (ADR 55).

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use proto::{NodeKind, peer, state as wire};

use super::{
    BeginCheckpoint, Catalogue, CheckpointCatalogueRecord, ControlCommand, FilledFrom, GroupMember,
    GroupState, JournalGroupState, JournalRecord, MemberChange, MemberExchangeStepNote,
    MemberRecord, NameStage, PendingChange, RegisteredCheckpoint, Retention, SupersededClusters,
    TrimPolicy,
};

/// The highest feature level that this build understands.
pub const LEVEL: u32 = 1;

/// Why bytes do not decode to a state or a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadState {
    #[error("it needs feature level {0}, and this build knows {LEVEL}: upgrade this node")]
    Level(u32),
    #[error("it has a field that this build does not know: upgrade this node")]
    UnknownField,
    #[error("it cannot be read: {0}")]
    Malformed(String),
}

impl From<prost::DecodeError> for BadState {
    fn from(error: prost::DecodeError) -> Self {
        BadState::Malformed(error.to_string())
    }
}

fn missing(what: &str) -> BadState {
    BadState::Malformed(format!("{what} is missing"))
}

/// Fails if `bytes` have a field, at any depth, that the `message` decoded from them lacks.
pub fn check_known_fields(message: &impl Message, bytes: &[u8]) -> Result<(), BadState> {
    if message.encoded_len() == bytes.len() {
        Ok(())
    } else {
        Err(BadState::UnknownField)
    }
}

pub fn encode_command(command: &ControlCommand) -> Bytes {
    use wire::control::Command as Wire;
    let level = command.level();
    let command = match command {
        ControlCommand::Trim { before } => Wire::Trim(wire::Trim { before: *before }),
        ControlCommand::Found { members } => Wire::Found(wire::Found {
            members: members_out(members),
        }),
        ControlCommand::CreateJournal(record) => Wire::Create(record_out(0, record)),
        ControlCommand::DeleteJournal { id } => Wire::Delete(wire::DeleteJournal { id: *id }),
        ControlCommand::Close => Wire::Close(wire::Close {}),
        ControlCommand::BeginFilling { record, holder } => Wire::BeginFilling(wire::BeginFilling {
            record: Some(record_out(0, record)),
            holder: *holder,
        }),
        ControlCommand::Publish {
            id,
            holder,
            superseded,
        } => Wire::Publish(wire::Publish {
            id: *id,
            holder: *holder,
            superseded: superseded_out(superseded),
        }),
        ControlCommand::AbandonFilling { id } => {
            Wire::AbandonFilling(wire::DeleteJournal { id: *id })
        }
        ControlCommand::SetQuota { id, quota_bytes } => Wire::Quota(wire::SetQuota {
            id: *id,
            quota_bytes: *quota_bytes,
        }),
        ControlCommand::SetRetention { id, retention } => Wire::Retention(wire::SetRetention {
            id: *id,
            retention: retention_out(*retention),
        }),
        ControlCommand::ChangeMembers(change) => Wire::Change(change_out(change)),
        ControlCommand::AutomaticChange {
            change,
            after,
            step,
        } => Wire::AutomaticChange(wire::AutomaticChange {
            change: Some(change_out(change)),
            after: *after,
            step: Some(step_out(step)),
        }),
        ControlCommand::SetZone { node, zone } => Wire::SetZone(wire::SetZone {
            node_id: *node,
            zone: zone.clone(),
        }),
        ControlCommand::ChangeReconciled {
            change_id,
            group_id,
        } => Wire::Reconciled(wire::ChangeReconciled {
            change_id: *change_id,
            group_id: *group_id,
        }),
        ControlCommand::Quarantine { node } => {
            Wire::Quarantine(wire::Quarantine { node_id: *node })
        }
        ControlCommand::RaiseLevel { level, members } => Wire::RaiseLevel(wire::RaiseLevel {
            level: *level,
            members: members.iter().copied().collect(),
        }),
        ControlCommand::BeginCheckpoint(begin) => Wire::BeginCheckpoint(wire::BeginCheckpoint {
            journal_id: begin.journal,
            replaces: begin.replaces,
            bytes_max: begin.bytes_max,
            voters: members_out(&begin.voters),
            lineage: begin.lineage,
            time_ms: begin.time_ms,
        }),
        ControlCommand::FinishCheckpoint { id, registered } => {
            Wire::FinishCheckpoint(wire::FinishCheckpoint {
                id: *id,
                registered: Some(registered_out(registered)),
            })
        }
        ControlCommand::KeepNewestCheckpoint { journal } => {
            Wire::KeepNewest(wire::KeepNewestCheckpoint {
                journal_id: *journal,
            })
        }
    };
    wire::Control {
        level,
        command: Some(command),
    }
    .encode_to_vec()
    .into()
}

pub fn decode_command(bytes: &[u8]) -> Result<ControlCommand, BadState> {
    use wire::control::Command as Wire;
    let control = wire::Control::decode(bytes)?;
    if control.level > LEVEL {
        return Err(BadState::Level(control.level));
    }
    check_known_fields(&control, bytes)?;
    Ok(
        match control.command.ok_or_else(|| missing("the command"))? {
            Wire::Trim(trim) => ControlCommand::Trim {
                before: trim.before,
            },
            Wire::Found(found) => ControlCommand::Found {
                members: members_in(found.members)?,
            },
            Wire::Create(record) => ControlCommand::CreateJournal(record_in(record)?),
            Wire::Delete(delete) => ControlCommand::DeleteJournal { id: delete.id },
            Wire::Close(_) => ControlCommand::Close,
            Wire::BeginFilling(begin) => {
                let record = record_in(begin.record.ok_or_else(|| missing("the filling"))?)?;
                ControlCommand::BeginFilling {
                    record,
                    holder: begin.holder,
                }
            }
            Wire::Publish(publish) => ControlCommand::Publish {
                id: publish.id,
                holder: publish.holder,
                superseded: superseded_in(publish.superseded),
            },
            Wire::AbandonFilling(abandon) => ControlCommand::AbandonFilling { id: abandon.id },
            Wire::Quota(quota) => ControlCommand::SetQuota {
                id: quota.id,
                quota_bytes: quota.quota_bytes,
            },
            Wire::Retention(set) => ControlCommand::SetRetention {
                id: set.id,
                retention: retention_in(set.retention),
            },
            Wire::Change(change) => ControlCommand::ChangeMembers(change_in(change)?),
            Wire::AutomaticChange(wire::AutomaticChange {
                change,
                after,
                step,
            }) => ControlCommand::AutomaticChange {
                change: change_in(change.ok_or_else(|| missing("the change of members"))?)?,
                after,
                step: step_in(step.unwrap_or_default()),
            },
            Wire::SetZone(set) => ControlCommand::SetZone {
                node: set.node_id,
                zone: set.zone,
            },
            Wire::Reconciled(reconciled) => ControlCommand::ChangeReconciled {
                change_id: reconciled.change_id,
                group_id: reconciled.group_id,
            },
            Wire::Quarantine(quarantined) => ControlCommand::Quarantine {
                node: quarantined.node_id,
            },
            Wire::RaiseLevel(raise) => ControlCommand::RaiseLevel {
                level: raise.level,
                members: raise.members.into_iter().collect(),
            },
            Wire::BeginCheckpoint(begin) => ControlCommand::BeginCheckpoint(BeginCheckpoint {
                journal: begin.journal_id,
                replaces: begin.replaces,
                bytes_max: begin.bytes_max,
                voters: members_in(begin.voters)?,
                lineage: begin.lineage,
                time_ms: begin.time_ms,
            }),
            Wire::FinishCheckpoint(finish) => {
                let registered = finish
                    .registered
                    .ok_or_else(|| missing("the checkpoint's metadata"))?;
                ControlCommand::FinishCheckpoint {
                    id: finish.id,
                    registered: registered_in(registered)?,
                }
            }
            Wire::KeepNewest(keep) => ControlCommand::KeepNewestCheckpoint {
                journal: keep.journal_id,
            },
        },
    )
}

/// Encodes a version: the state, and next to it the Raft membership with the id of the entry that
/// set it. This module only copies the membership; `raft/` interprets it.
pub fn encode_version(
    state: &GroupState,
    membership: (Option<peer::LogId>, peer::Membership),
) -> Bytes {
    use wire::version::State as Wire;
    let state = match state {
        GroupState::Journal(journal) => Wire::Journal(wire::JournalState {
            start: journal.start,
            closed_at: journal.closed_at.unwrap_or(0),
        }),
        GroupState::Catalogue(catalogue) => Wire::Catalogue(catalogue_out(catalogue)),
    };
    let (membership_at, membership) = membership;
    let version = wire::Version {
        level: 1,
        state: Some(state),
        membership_at,
        membership: Some(membership),
        terms: vec![],
    };
    version.encode_to_vec().into()
}

/// Replaces the terms in an encoded version. A version that cannot be decoded is returned as it is.
pub fn with_terms(version: &Bytes, terms: Vec<peer::TermStart>) -> Bytes {
    match wire::Version::decode(&version[..]) {
        Ok(decoded) => wire::Version { terms, ..decoded }.encode_to_vec().into(),
        Err(_) => version.clone(),
    }
}

/// The terms in an encoded version.
pub fn terms_of(version: &[u8]) -> Vec<peer::TermStart> {
    wire::Version::decode(version)
        .map(|version| version.terms)
        .unwrap_or_default()
}

pub fn decode_version(
    bytes: &[u8],
) -> Result<(GroupState, Option<peer::LogId>, peer::Membership), BadState> {
    use wire::version::State as Wire;
    let version = wire::Version::decode(bytes)?;
    if version.level > LEVEL {
        return Err(BadState::Level(version.level));
    }
    check_known_fields(&version, bytes)?;
    let state = match version.state.ok_or_else(|| missing("the state"))? {
        Wire::Journal(journal) => GroupState::Journal(JournalGroupState {
            start: journal.start,
            closed_at: Some(journal.closed_at).filter(|at| *at > 0),
        }),
        Wire::Catalogue(catalogue) => GroupState::Catalogue(catalogue_in(catalogue)?),
    };
    Ok((
        state,
        version.membership_at,
        version.membership.unwrap_or_default(),
    ))
}

fn policy_out(policy: TrimPolicy) -> u32 {
    match policy {
        TrimPolicy::Free => 1,
        TrimPolicy::Checkpointed => 2,
    }
}

fn policy_in(policy: u32) -> Result<TrimPolicy, BadState> {
    match policy {
        1 => Ok(TrimPolicy::Free),
        2 => Ok(TrimPolicy::Checkpointed),
        other => Err(BadState::Malformed(format!(
            "no trim policy has number {other}"
        ))),
    }
}

fn retention_out(retention: Retention) -> Option<wire::Retention> {
    retention.has_limit().then_some(wire::Retention {
        age_seconds: retention.age_seconds,
        bytes: retention.bytes,
    })
}

fn retention_in(wire: Option<wire::Retention>) -> Retention {
    let wire::Retention { age_seconds, bytes } = wire.unwrap_or_default();
    Retention { age_seconds, bytes }
}

fn stage_out(stage: NameStage) -> u32 {
    match stage {
        NameStage::Published => 0,
        NameStage::Filling => 1,
        NameStage::Replaced => 2,
    }
}

fn stage_in(stage: u32) -> Result<NameStage, BadState> {
    match stage {
        0 => Ok(NameStage::Published),
        1 => Ok(NameStage::Filling),
        2 => Ok(NameStage::Replaced),
        other => Err(BadState::Malformed(format!("no stage has number {other}"))),
    }
}

pub fn member_out(node: u64, member: &GroupMember) -> peer::Member {
    peer::Member {
        node_id: node,
        name: member.name.clone(),
        address: member.address.clone(),
        kind: member.kind.into(),
    }
}

pub fn kind_in(kind: i32) -> Result<NodeKind, BadState> {
    NodeKind::try_from(kind)
        .map_err(|_| BadState::Malformed(format!("no kind of node has number {kind}")))
}

fn member_in(member: peer::Member) -> Result<(u64, GroupMember), BadState> {
    Ok((
        member.node_id,
        GroupMember {
            kind: kind_in(member.kind)?,
            name: member.name,
            address: member.address,
        },
    ))
}

fn members_out(members: &BTreeMap<u64, GroupMember>) -> Vec<peer::Member> {
    members
        .iter()
        .map(|(node, member)| member_out(*node, member))
        .collect()
}

pub fn members_in(members: Vec<peer::Member>) -> Result<BTreeMap<u64, GroupMember>, BadState> {
    members.into_iter().map(member_in).collect()
}

fn change_out(change: &MemberChange) -> wire::ChangeMembers {
    use wire::change_members::Change as Wire;
    let change = match change {
        MemberChange::AddLearner { node, member } => Wire::AddLearner(member_out(*node, member)),
        MemberChange::Promote { node } => Wire::Promote(*node),
        MemberChange::Remove { node } => Wire::Remove(*node),
        MemberChange::Replace { old, new, member } => Wire::Replace(wire::Replace {
            old_node: *old,
            new_member: Some(member_out(*new, member)),
        }),
        MemberChange::SetAddress { node, member } => Wire::SetAddress(member_out(*node, member)),
        MemberChange::Exchange { old, new } => Wire::Exchange(wire::Exchange {
            old_node: *old,
            new_node: *new,
        }),
    };
    wire::ChangeMembers {
        change: Some(change),
    }
}

fn change_in(change: wire::ChangeMembers) -> Result<MemberChange, BadState> {
    use wire::change_members::Change as Wire;
    Ok(
        match change
            .change
            .ok_or_else(|| missing("the change of members"))?
        {
            Wire::AddLearner(member) => {
                let (node, member) = member_in(member)?;
                MemberChange::AddLearner { node, member }
            }
            Wire::Promote(node) => MemberChange::Promote { node },
            Wire::Remove(node) => MemberChange::Remove { node },
            Wire::Replace(replace) => {
                let (new, member) = member_in(
                    replace
                        .new_member
                        .ok_or_else(|| missing("the new member"))?,
                )?;
                MemberChange::Replace {
                    old: replace.old_node,
                    new,
                    member,
                }
            }
            Wire::SetAddress(member) => {
                let (node, member) = member_in(member)?;
                MemberChange::SetAddress { node, member }
            }
            Wire::Exchange(exchange) => MemberChange::Exchange {
                old: exchange.old_node,
                new: exchange.new_node,
            },
        },
    )
}

fn superseded_out(superseded: &SupersededClusters) -> Option<wire::Superseded> {
    let node = |(address, name)| peer::Member {
        name,
        address,
        ..peer::Member::default()
    };
    let SupersededClusters { clusters, awaited } = superseded.clone();
    (!clusters.is_empty()).then(|| wire::Superseded {
        clusters,
        awaited: awaited.into_iter().map(node).collect(),
    })
}

fn superseded_in(wire: Option<wire::Superseded>) -> SupersededClusters {
    let Some(wire::Superseded { clusters, awaited }) = wire.filter(|it| !it.clusters.is_empty())
    else {
        return SupersededClusters::default();
    };
    SupersededClusters {
        clusters,
        awaited: awaited
            .into_iter()
            .map(|node| (node.address, node.name))
            .collect(),
    }
}

fn step_out(step: &MemberExchangeStepNote) -> wire::ExchangeStep {
    wire::ExchangeStep {
        time_ms: step.time_ms,
        text: step.text.clone(),
    }
}

fn step_in(step: wire::ExchangeStep) -> MemberExchangeStepNote {
    MemberExchangeStepNote {
        time_ms: step.time_ms,
        text: step.text,
    }
}

fn registered_out(registered: &RegisteredCheckpoint) -> wire::Registered {
    let RegisteredCheckpoint {
        position,
        end,
        bytes,
        hash,
        time_ms,
    } = *registered;
    wire::Registered {
        position,
        end,
        bytes,
        hash: Bytes::copy_from_slice(&hash),
        time_ms,
    }
}

fn registered_in(wire: wire::Registered) -> Result<RegisteredCheckpoint, BadState> {
    let wire::Registered {
        position,
        end,
        bytes,
        hash,
        time_ms,
    } = wire;
    let hash = <[u8; 16]>::try_from(&hash[..]);
    let hash =
        hash.map_err(|_| BadState::Malformed("the content hash is not 16 bytes long".to_owned()))?;
    Ok(RegisteredCheckpoint {
        position,
        end,
        bytes,
        hash,
        time_ms,
    })
}

fn checkpoint_out(checkpoint: &CheckpointCatalogueRecord) -> wire::CheckpointRecord {
    wire::CheckpointRecord {
        bytes_max: checkpoint.bytes_max,
        begun_ms: checkpoint.begun_ms,
        registered: checkpoint.registered.as_ref().map(registered_out),
    }
}

fn checkpoint_in(wire: wire::CheckpointRecord) -> Result<CheckpointCatalogueRecord, BadState> {
    let registered = wire.registered.map(registered_in).transpose()?;
    Ok(CheckpointCatalogueRecord {
        bytes_max: wire.bytes_max,
        begun_ms: wire.begun_ms,
        registered,
    })
}

fn record_out(id: u64, record: &JournalRecord) -> wire::JournalRecord {
    wire::JournalRecord {
        id,
        name: record.name.clone(),
        policy: policy_out(record.policy),
        quota_bytes: record.quota_bytes,
        retention: retention_out(record.retention),
        voters: members_out(&record.voters),
        lineage: record.lineage,
        generation: record.generation,
        first: record.first,
        parent: record.parent,
        checkpoint: record.checkpoint.as_ref().map(checkpoint_out),
        stage: stage_out(record.stage),
        replaces: record.replaces.clone(),
        filled_from: record
            .filled_from
            .map(|FilledFrom { key, position }| wire::FilledFrom { key, position }),
        covered: record.covered,
    }
}

fn record_in(record: wire::JournalRecord) -> Result<JournalRecord, BadState> {
    Ok(JournalRecord {
        name: record.name,
        policy: policy_in(record.policy)?,
        quota_bytes: record.quota_bytes,
        retention: retention_in(record.retention),
        voters: members_in(record.voters)?,
        lineage: record.lineage,
        generation: record.generation,
        first: record.first,
        parent: record.parent,
        checkpoint: record.checkpoint.map(checkpoint_in).transpose()?,
        stage: stage_in(record.stage)?,
        replaces: record.replaces,
        filled_from: record
            .filled_from
            .map(|wire::FilledFrom { key, position }| FilledFrom { key, position }),
        covered: record.covered,
    })
}

fn catalogue_out(catalogue: &Catalogue) -> wire::CatalogueState {
    let member = |(node, record): (&u64, &MemberRecord)| wire::MemberRecord {
        member: Some(member_out(*node, &record.member)),
        voter: record.voter,
        zone: record.zone.clone(),
    };
    let change = |change: &PendingChange| wire::PendingChange {
        id: change.id,
        what: Some(change_out(&change.what)),
        groups: change.groups.iter().copied().collect(),
        leaving: change.leaving.iter().copied().collect(),
    };
    wire::CatalogueState {
        journals: catalogue
            .journals
            .iter()
            .map(|(id, record)| record_out(*id, record))
            .collect(),
        members: catalogue.members.iter().map(member).collect(),
        change: catalogue.change.as_ref().map(change),
        quarantined: catalogue.quarantined.iter().copied().collect(),
        removed: catalogue.removed.iter().copied().collect(),
        start: catalogue.start,
        level: catalogue.level,
        superseded: superseded_out(&catalogue.superseded),
        changed_at: catalogue.changed_at,
        steps: catalogue.steps.iter().map(step_out).collect(),
    }
}

fn catalogue_in(wire: wire::CatalogueState) -> Result<Catalogue, BadState> {
    let mut catalogue = Catalogue {
        start: wire.start,
        level: wire.level.max(1),
        ..Catalogue::default()
    };
    for record in wire.journals {
        catalogue.journals.insert(record.id, record_in(record)?);
    }
    for record in wire.members {
        let (node, member) = member_in(record.member.ok_or_else(|| missing("a member"))?)?;
        catalogue.members.insert(
            node,
            MemberRecord {
                member,
                voter: record.voter,
                zone: record.zone,
            },
        );
    }
    if let Some(change) = wire.change {
        let what = change_in(change.what.ok_or_else(|| missing("the pending change"))?)?;
        catalogue.change = Some(PendingChange {
            id: change.id,
            what,
            groups: change.groups.into_iter().collect(),
            leaving: change.leaving.into_iter().collect(),
        });
    }
    catalogue.changed_at = wire.changed_at;
    catalogue.steps = wire.steps.into_iter().map(step_in).collect();
    catalogue.quarantined = wire.quarantined.into_iter().collect();
    catalogue.removed = wire.removed.into_iter().collect();
    catalogue.superseded = superseded_in(wire.superseded);
    Ok(catalogue)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn member() -> impl Strategy<Value = GroupMember> {
        let kind = prop_oneof![Just(NodeKind::Standalone), Just(NodeKind::Managed)];
        ("[a-z]{1,8}", "[a-z]{1,8}:[0-9]{1,4}", kind).prop_map(|(name, address, kind)| {
            GroupMember {
                name,
                address,
                kind,
            }
        })
    }

    fn change() -> impl Strategy<Value = MemberChange> {
        prop_oneof![
            (any::<u64>(), member())
                .prop_map(|(node, member)| MemberChange::AddLearner { node, member }),
            any::<u64>().prop_map(|node| MemberChange::Promote { node }),
            any::<u64>().prop_map(|node| MemberChange::Remove { node }),
            (any::<u64>(), any::<u64>(), member())
                .prop_map(|(old, new, member)| MemberChange::Replace { old, new, member }),
            (any::<u64>(), member())
                .prop_map(|(node, member)| MemberChange::SetAddress { node, member }),
            any::<[u64; 2]>().prop_map(|[old, new]| MemberChange::Exchange { old, new }),
        ]
    }

    fn members() -> impl Strategy<Value = BTreeMap<u64, GroupMember>> {
        prop::collection::btree_map(any::<u64>(), member(), 0..5)
    }

    fn policy() -> impl Strategy<Value = TrimPolicy> {
        prop_oneof![Just(TrimPolicy::Free), Just(TrimPolicy::Checkpointed)]
    }

    fn retention() -> impl Strategy<Value = Retention> {
        let limit = || prop_oneof![Just(0), any::<u64>()];
        (limit(), limit()).prop_map(|(age_seconds, bytes)| Retention { age_seconds, bytes })
    }

    fn registered() -> impl Strategy<Value = RegisteredCheckpoint> {
        (any::<[u64; 4]>(), any::<[u8; 16]>()).prop_map(
            |([position, end, bytes, time_ms], hash)| RegisteredCheckpoint {
                position,
                end,
                bytes,
                hash,
                time_ms,
            },
        )
    }

    fn checkpoint() -> impl Strategy<Value = CheckpointCatalogueRecord> {
        (any::<[u64; 2]>(), prop::option::of(registered())).prop_map(
            |([bytes_max, begun_ms], registered)| CheckpointCatalogueRecord {
                bytes_max,
                begun_ms,
                registered,
            },
        )
    }

    fn record() -> impl Strategy<Value = JournalRecord> {
        let stage = prop::sample::select(vec![
            NameStage::Published,
            NameStage::Filling,
            NameStage::Replaced,
        ]);
        let filled_from =
            any::<[u64; 2]>().prop_map(|[key, position]| FilledFrom { key, position });
        let filled = (
            stage,
            prop::collection::vec(any::<u64>(), 0..3),
            prop::option::of(filled_from),
            retention(),
        );
        (
            "[a-z]{1,9}",
            policy(),
            any::<[u64; 6]>(),
            members(),
            prop::option::of(checkpoint()),
            filled,
        )
            .prop_map(
                |(
                    name,
                    policy,
                    numbers,
                    voters,
                    checkpoint,
                    (stage, replaces, filled_from, retention),
                )| {
                    let [quota_bytes, lineage, generation, first, parent, covered] = numbers;
                    JournalRecord {
                        name,
                        policy,
                        quota_bytes,
                        retention,
                        voters,
                        lineage,
                        generation,
                        first,
                        parent,
                        checkpoint,
                        covered,
                        stage,
                        replaces,
                        filled_from,
                    }
                },
            )
    }

    fn begin_checkpoint() -> impl Strategy<Value = BeginCheckpoint> {
        (any::<[u64; 5]>(), members()).prop_map(|(numbers, voters)| {
            let [journal, replaces, bytes_max, lineage, time_ms] = numbers;
            BeginCheckpoint {
                journal,
                replaces,
                bytes_max,
                voters,
                lineage,
                time_ms,
            }
        })
    }

    fn command() -> impl Strategy<Value = ControlCommand> {
        prop_oneof![
            any::<u64>().prop_map(|before| ControlCommand::Trim { before }),
            members().prop_map(|members| ControlCommand::Found { members }),
            record().prop_map(ControlCommand::CreateJournal),
            Just(ControlCommand::Close),
            (record(), 0..3u64)
                .prop_map(|(record, holder)| ControlCommand::BeginFilling { record, holder }),
            (0..30u64, 0..3u64, prop::collection::vec("[a-c]", 0..3)).prop_map(
                |(id, holder, clusters)| {
                    let awaited = clusters
                        .iter()
                        .map(|it: &String| (format!("{it}:1"), it.clone()))
                        .collect();
                    ControlCommand::Publish {
                        id,
                        holder,
                        superseded: SupersededClusters { clusters, awaited },
                    }
                }
            ),
            (0..30u64).prop_map(|id| ControlCommand::AbandonFilling { id }),
            any::<u64>().prop_map(|id| ControlCommand::DeleteJournal { id }),
            (any::<u64>(), any::<u64>())
                .prop_map(|(id, quota_bytes)| ControlCommand::SetQuota { id, quota_bytes }),
            (0..30u64, retention())
                .prop_map(|(id, retention)| ControlCommand::SetRetention { id, retention }),
            change().prop_map(ControlCommand::ChangeMembers),
            (change(), 0..2u64, any::<u64>(), "[a-z]{0,9}").prop_map(
                |(change, after, time_ms, text)| {
                    ControlCommand::AutomaticChange {
                        change,
                        after,
                        step: MemberExchangeStepNote { time_ms, text },
                    }
                }
            ),
            (any::<u64>(), "[a-z]{0,9}")
                .prop_map(|(node, zone)| ControlCommand::SetZone { node, zone }),
            (any::<u64>(), any::<u64>()).prop_map(|(change_id, group_id)| {
                ControlCommand::ChangeReconciled {
                    change_id,
                    group_id,
                }
            }),
            any::<u64>().prop_map(|node| ControlCommand::Quarantine { node }),
            (
                any::<u32>(),
                prop::collection::btree_set(any::<u64>(), 0..5)
            )
                .prop_map(|(level, members)| ControlCommand::RaiseLevel { level, members }),
            begin_checkpoint().prop_map(ControlCommand::BeginCheckpoint),
            (any::<u64>(), registered())
                .prop_map(|(id, registered)| ControlCommand::FinishCheckpoint { id, registered }),
            any::<u64>().prop_map(|journal| ControlCommand::KeepNewestCheckpoint { journal }),
        ]
    }

    proptest! {
        #[test]
        fn a_command_reads_back_as_it_was_written(command in command()) {
            prop_assert_eq!(decode_command(&encode_command(&command)), Ok(command));
        }

        #[test]
        fn a_state_reached_by_any_commands_reads_back(commands in prop::collection::vec(command(), 0..30)) {
            let mut state = GroupState::Catalogue(Catalogue::default());
            for (position, command) in commands.iter().enumerate() {
                state.apply(position as u64 + 1, command);
            }
            let bytes = encode_version(&state, (None, peer::Membership::default()));
            prop_assert_eq!(decode_version(&bytes).map(|(state, ..)| state), Ok(state));
        }

        #[test]
        fn no_bytes_make_the_decoders_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_command(&bytes);
            let _ = decode_version(&bytes);
        }
    }

    /// Reading an unknown policy as `free` would let clients trim entries that a stricter policy
    /// protects.
    #[test]
    fn a_record_with_an_unknown_trim_policy_is_malformed() {
        for policy in [0, 3, u32::MAX] {
            let record = wire::JournalRecord {
                policy,
                ..record_out(0, &JournalRecord::default())
            };
            let control = wire::Control {
                level: LEVEL,
                command: Some(wire::control::Command::Create(record)),
            };
            let malformed = BadState::Malformed(format!("no trim policy has number {policy}"));
            assert_eq!(decode_command(&control.encode_to_vec()), Err(malformed));
        }
    }

    #[test]
    fn a_command_of_a_newer_level_differs_from_a_broken_one() {
        let control = wire::Control {
            level: LEVEL + 1,
            command: None,
        };
        assert_eq!(
            decode_command(&control.encode_to_vec()),
            Err(BadState::Level(LEVEL + 1))
        );
        assert!(matches!(
            decode_command(&[0xff; 9]),
            Err(BadState::Malformed(_))
        ));
    }

    /// The field 1000 with the value 1, which no message has.
    const UNKNOWN_FIELD: [u8; 3] = [0xc0, 0x3e, 1];

    /// Protobuf would drop the field, and this node's state would differ from that of the others.
    #[test]
    fn a_command_or_a_version_with_an_unknown_field_is_refused() {
        let trim = [&[8, 7][..], &UNKNOWN_FIELD].concat();
        let control = |trim: &[u8]| [&[8, 1, 18, trim.len() as u8], trim].concat();
        assert_eq!(
            decode_command(&control(&trim[..2])),
            Ok(ControlCommand::Trim { before: 7 })
        );
        assert!(decode_command(&control(&trim)).is_err());
        let state = GroupState::Catalogue(Catalogue::default());
        let version = encode_version(&state, Default::default());
        assert!(decode_version(&[&version[..], &UNKNOWN_FIELD].concat()).is_err());
    }

    /// Reading an unknown kind as `Standalone` would let the cluster exchange or retire the node.
    #[test]
    fn a_member_of_an_unknown_kind_is_refused() {
        let members = vec![peer::Member {
            kind: 100,
            ..peer::Member::default()
        }];
        let control = wire::Control {
            level: LEVEL,
            command: Some(wire::control::Command::Found(wire::Found { members })),
        };
        assert!(decode_command(&control.encode_to_vec()).is_err());
    }
}
