//! The gRPC service `Cluster`: shows the cluster's status, and changes its members and leaders.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use journal_client::ArchiveReport;
use proto::journal::{self as wire, change_members_request, cluster_server};
use proto::peer::control_request;
use proto::tool::JOURNAL_TOOL;
use proto::{JournalName, MemberRole, NodeId, NodeKind};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{
    BestArchiveReport, RetirementService, ServiceContext, ServiceGate, caller, checkpoints, denied,
    journal_info, show_only, status_of,
};
use crate::api::rules::{AccessAction, AccessRules};
use crate::journal::{Leadership, NodeAdmission, RaftGroup};
use crate::node::LocalNode;
use crate::node::catalogue::RaftGroups;
use crate::node::checkpoints::{TrimDecision, allowed_trim};
use crate::node::peer_disks::SILENCE;
use crate::raft::{RaftCommandError, RaftRole};
use crate::refusal::{Refusal, RefusalReason};
use crate::state::{Catalogue, CommandOutcome, ControlCommand, GroupMember, MemberChange};
use crate::view::format::plural;

#[derive(Clone)]
pub struct ClusterService {
    pub context: ServiceGate,
    pub node: Arc<LocalNode>,
    pub retirement: RetirementService,
    /// A node without a cluster has no context, but shows its status.
    pub rules: AccessRules,
}

#[tonic::async_trait]
impl cluster_server::Cluster for ClusterService {
    async fn status(
        &self,
        request: Request<wire::StatusRequest>,
    ) -> Result<Response<wire::StatusReply>, Status> {
        let asking = caller(request.extensions());
        self.rules.decide_status(asking).map_err(denied)?;
        let mut status = self.node.status();
        self.retirement.add_to(&mut status);
        // A node that has no cluster yet answers with its own status only.
        let Ok(context) = self.context.open_to_nodes() else {
            return Ok(Response::new(status));
        };
        let groups = &context.groups;
        // Read the status of the groups before the catalogue. That status includes the catalogue's
        // own applied position, and the catalogue in the reply must be at least as new as that
        // position.
        status.groups = groups
            .all()
            .iter()
            .map(|group| self.group_status(groups, group))
            .collect();
        let catalogue = groups.with_catalogue(Catalogue::clone);
        status.level = catalogue.level;
        status.readers = context.readers.list();
        let appends = groups.shared().append_latencies.lock().get(Instant::now());
        status.append_p50_us = appends.p50.as_micros() as u64;
        status.append_p99_us = appends.p99.as_micros() as u64;
        status.history = Some(self.node.charts.lock().latencies());
        for journal in status
            .groups
            .iter_mut()
            .filter_map(|group| group.journal.as_mut())
        {
            *journal = journal_info(journal.id, catalogue.journals.get(&journal.id));
        }
        for id in groups.closed().into_keys() {
            let journal = Some(journal_info(id, catalogue.journals.get(&id)));
            let role = "waiting".to_owned();
            status.groups.push(wire::GroupStatus {
                journal,
                role,
                ..wire::GroupStatus::default()
            });
        }
        let wire::StatusRequest {
            archived_journal: name,
            archived_ms,
            is_archive_checked,
            is_archive_forked,
        } = request.get_ref();
        let mut archived = context.archives.lock();
        if catalogue.listed_as(name).is_some()
            && context
                .rules
                .decide(asking, AccessAction::Read, name)
                .is_ok()
        {
            archived.retain(|name, _| catalogue.listed_as(name).is_some());
            // A time in the future would hide a dead archiver.
            let restorable_ms = groups.shared().env.wall_clock.now_ms().min(*archived_ms);
            let report = ArchiveReport {
                restorable_ms: (*is_archive_checked || restorable_ms > 0).then_some(restorable_ms),
                is_forked: *is_archive_forked,
            };
            let known = archived.get(name).copied();
            archived.insert(
                name.clone(),
                BestArchiveReport::after(known, report, Instant::now()),
            );
        }
        for group in &mut status.groups {
            let known = group.journal.as_ref().and_then(|it| archived.get(&it.name));
            group.archived_ms = known.map(|it| it.restorable_ms);
            group.is_archive_forked = known.is_some_and(|it| it.is_forked);
        }
        drop(archived);
        show_only(&mut status, context.rules.shows_all(asking), |id| {
            context.shows(asking, id)
        });
        let member_status = |(node, member, role): (u64, &GroupMember, MemberRole)| {
            let zone = catalogue.members.get(&node).map(|record| &record.zone);
            let reachable = self.answers(&context, node);
            let calls = self.node.calls.lock();
            let called = context.groups.shared().peers.located(node, member.clone());
            let has_moved = called.address != member.address && calls.error(node).is_none();
            wire::MemberStatus {
                node_id: node,
                name: member.name.clone(),
                address: member.address.clone(),
                role: role.as_str().to_owned(),
                reachable,
                call_error: calls.error(node).unwrap_or_default().to_owned(),
                is_one_way: calls.is_one_way(node, Instant::now()),
                answers_at: if has_moved {
                    called.address
                } else {
                    String::new()
                },
                quarantined: catalogue.quarantined.contains(&node),
                zone: zone.cloned().unwrap_or_default(),
                kind: member.kind.into(),
            }
        };
        status.members = catalogue.reported_members().map(member_status).collect();
        let steps = catalogue.steps.into_iter();
        status.steps = steps
            .map(|step| wire::ExchangeStep {
                time_ms: step.time_ms,
                text: step.text,
            })
            .collect();
        if let Some(change) = catalogue.change.filter(|_| status.follows_changes()) {
            status.change = describe(&change);
            status.change_position = change.id;
        }
        Ok(Response::new(status))
    }

    async fn change_members(
        &self,
        request: Request<wire::ChangeMembersRequest>,
    ) -> Result<Response<wire::ChangeMembersReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let context = self.context.open()?;
        context.allow(&extensions, AccessAction::Administer, JournalName::SYSTEM)?;
        let system = context.groups.system();
        // `caught_up` fails unless this node leads the catalogue. Check that first, because
        // `change_of` may already admit a joining node, which only the leader may do.
        context.groups.caught_up().await?;
        let change = self.change_of(&context, request).await?;
        let node_id = change.node();
        match system
            .command(&ControlCommand::ChangeMembers(change))
            .await
            .map_err(status_of)?
        {
            CommandOutcome::ChangeRecorded { id } => {
                let message = format!(
                    "recorded at position {id}; every journal applies the change automatically"
                );
                Ok(Response::new(wire::ChangeMembersReply {
                    node_id,
                    message,
                    position: id,
                }))
            }
            other => Err(status_of(RaftCommandError::Unknown(format!(
                "unexpected result of the change: {other:?}"
            )))),
        }
    }

    async fn raise_level(
        &self,
        request: Request<wire::RaiseLevelRequest>,
    ) -> Result<Response<wire::RaiseLevelReply>, Status> {
        let (_, extensions, wire::RaiseLevelRequest { level }) = request.into_parts();
        let context = self.context.open()?;
        context.allow(&extensions, AccessAction::Administer, JournalName::SYSTEM)?;
        context.groups.caught_up().await?;
        if let Some(raise) = self.node.level_raise_to(&context.groups, level)? {
            context
                .groups
                .system()
                .command(&raise)
                .await
                .map_err(status_of)?;
            tracing::info!(?raise, "feature level raised");
        }
        let level = context
            .groups
            .with_catalogue(|catalogue| catalogue.level)
            .max(level);
        Ok(Response::new(wire::RaiseLevelReply { level }))
    }

    async fn transfer_leader(
        &self,
        request: Request<wire::TransferLeaderRequest>,
    ) -> Result<Response<wire::TransferLeaderReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let context = self.context.open()?;
        context.allow(&extensions, AccessAction::Administer, JournalName::SYSTEM)?;
        let to = Some(request.to_node).filter(|node| *node != 0);
        let groups = match (request.journal_id, request.only_system) {
            (0, true) => vec![context.groups.system().clone()],
            (0, false) => context.groups.all().into_iter().filter(leads).collect(),
            (id, _) => vec![journal(&context, id).await?],
        };
        let own = context.groups.shared().node();
        let mut moved = Vec::new();
        for group in groups {
            let name = context.name_of(group.id())?;
            if to == Some(own) && leads(&group) {
                moved.push(format!(
                    "{name} is led by {} already",
                    node_name(&group, own)
                ));
                continue;
            }
            let leader = group.transfer(to, |node| self.node.may_lead(node)).await?;
            moved.push(format!(
                "{name} is led by {} now",
                node_name(&group, leader)
            ));
        }
        Ok(Response::new(wire::TransferLeaderReply { moved }))
    }
}

fn leads(group: &Arc<RaftGroup>) -> bool {
    group.transferable_term().is_some()
}

/// The display name of a member of the group.
fn node_name(group: &Arc<RaftGroup>, node: u64) -> String {
    let name = group
        .status()
        .nodes
        .get(&node)
        .map(|member| member.name.clone());
    name.unwrap_or_else(|| NodeId(node).to_string())
}

/// The journal with this id. If this node does not find the journal, its catalogue may lag behind,
/// so it catches up and looks again. Only the catalogue's leader can do that; other nodes refuse.
async fn journal(context: &ServiceContext, id: u64) -> Result<Arc<RaftGroup>, Refusal> {
    match context.groups.get(id) {
        Err(refusal)
            if matches!(
                refusal.reason,
                RefusalReason::NoSuchJournal | RefusalReason::NotReady
            ) =>
        {
            context.groups.caught_up().await?;
            context.groups.get(id)
        }
        found => found,
    }
}

impl ClusterService {
    fn group_status(&self, groups: &RaftGroups, group: &Arc<RaftGroup>) -> wire::GroupStatus {
        let name = |node| node_name(groups.system(), node);
        let trim_waits_for = match allowed_trim(&self.node, groups, group) {
            _ if group.status().role != RaftRole::Leader => String::new(),
            TrimDecision::Done | TrimDecision::Due(_) => String::new(),
            TrimDecision::WaitsForSecond => "a second checkpoint".to_owned(),
            TrimDecision::WaitsFor { checkpoint, nodes } => {
                let nodes: Vec<String> = nodes.into_iter().map(name).collect();
                format!(
                    "node {} to have all of checkpoint {checkpoint}",
                    nodes.join(" and node ")
                )
            }
        };
        let growth_bytes_per_hour = self.node.charts.lock().growth(group.id());
        let checkpoints = checkpoints(groups, group);
        wire::GroupStatus {
            checkpoints,
            trim_waits_for,
            growth_bytes_per_hour,
            history: groups.reach.described(group.id()),
            ..group_status(group)
        }
    }

    fn answers(&self, context: &ServiceContext, node: u64) -> bool {
        node == context.groups.shared().node() || self.node.reachable(NodeId(node))
    }

    /// Refuses to remove `node` if it is in the middle of replacing an old node that is still
    /// healthy. The removal would remove both nodes, but an operator who cancels an exchange means
    /// to remove only the new one.
    fn check_removes_no_other_node(
        &self,
        context: &ServiceContext,
        node: u64,
    ) -> Result<(), Refusal> {
        let old = context.groups.with_catalogue(|catalogue| {
            healthy_replaced_node(catalogue, node, |it| self.answers(context, it))
        });
        // Look up the old node's name and address in the catalogue's Raft group (`system`), because
        // the catalogue itself no longer lists that node. The group still has the node, because
        // `system` is the last group to remove a member.
        let members = context.groups.system().status().nodes;
        let Some(GroupMember { name, address, .. }) = old.and_then(|old| members.get(&old)) else {
            return Ok(());
        };
        let back = format!(
            "`{JOURNAL_TOOL} members replace {} {address}`",
            NodeId(node)
        );
        let why = format!(
            "this would also remove {name}, which the node was to replace: to keep {name}, use {back}"
        );
        Err(Refusal::new(RefusalReason::Invalid, why))
    }

    /// Allows the removal of a voter only if a majority of the remaining voters answers, because
    /// the removal needs that majority to finish, and cannot be undone. The voters are asked now,
    /// because a node that has just stopped still has a recent report. A quarantined node counts as
    /// silent, because it helps to commit no entry.
    async fn check_quorum_without(
        &self,
        context: &ServiceContext,
        node: u64,
    ) -> Result<(), Refusal> {
        let groups = &context.groups;
        let own = groups.shared().node();
        let peers = &groups.shared().peers;
        let ask = async |id: u64, address: String| {
            let report = control_request::Kind::Health(self.node.health_report(groups));
            peers
                .get(id, &address)
                .control(report, SILENCE)
                .await
                .ok()
                .map(|_| id)
        };
        let members = groups.with_catalogue(|catalogue| catalogue.members.clone());
        let asked = members
            .into_iter()
            .filter(|(id, record)| record.voter && ![own, node].contains(id));
        let mut answers: FuturesUnordered<_> = asked
            .map(|(id, record)| ask(id, record.member.address))
            .collect();
        let mut answered = BTreeSet::from([own]);
        loop {
            // Read the members after each wait, because another removal may have been recorded
            // meanwhile.
            let members = groups.with_catalogue(|catalogue| catalogue.members.clone());
            if members.get(&node).is_none_or(|record| !record.voter) {
                return Ok(());
            }
            let others = || {
                members
                    .iter()
                    .filter(|(id, record)| record.voter && **id != node)
            };
            let silent = others()
                .filter(|(id, _)| !answered.contains(id) || peers.quarantined().contains(**id));
            let silent: Vec<&str> = silent
                .map(|(_, record)| record.member.name.as_str())
                .collect();
            if silent.is_empty() || 2 * silent.len() < others().count() {
                return Ok(());
            }
            let Some(answer) = answers.next().await else {
                let silent = silent.join(", ");
                let why = format!(
                    "too few voters would answer after this removal: first bring back or replace {silent}"
                );
                return Err(Refusal::new(RefusalReason::Invalid, why));
            };
            answered.extend(answer);
        }
    }

    async fn change_of(
        &self,
        context: &ServiceContext,
        request: wire::ChangeMembersRequest,
    ) -> Result<MemberChange, Refusal> {
        use change_members_request::Change;
        let invalid = |text: &str| Refusal::new(RefusalReason::Invalid, text);
        Ok(
            match request
                .change
                .ok_or_else(|| invalid("the request names no change"))?
            {
                Change::AddLearner(address) => {
                    let (node, member) = self.node.admit_joining(&address, &context.groups).await?;
                    MemberChange::AddLearner { node, member }
                }
                Change::Promote(node) => MemberChange::Promote { node },
                Change::Remove(node) => {
                    self.check_removes_no_other_node(context, node)?;
                    self.check_quorum_without(context, node).await?;
                    MemberChange::Remove { node }
                }
                Change::Replace(replace) => {
                    let (new, member) = self
                        .node
                        .admit_joining(&replace.new_address, &context.groups)
                        .await?;
                    MemberChange::Replace {
                        old: replace.old_node,
                        new,
                        member,
                    }
                }
                Change::SetAddress(set) => {
                    let record = context
                        .groups
                        .with_catalogue(|c| c.members.get(&set.node_id).cloned());
                    let old = record
                        .ok_or_else(|| invalid("that node is not a member"))?
                        .member;
                    // A wrong address can cost the majority that its correction needs. But the
                    // program of a managed node may announce a new address before the node moves
                    // there.
                    if old.kind == NodeKind::Standalone {
                        self.node.check_address(set.node_id, &set.address).await?;
                    }
                    // A name that is the address moves with it, so that another node can join at
                    // the old address.
                    let name = if old.name == old.address {
                        set.address.clone()
                    } else {
                        old.name
                    };
                    MemberChange::SetAddress {
                        node: set.node_id,
                        member: GroupMember {
                            name,
                            address: set.address,
                            kind: old.kind,
                        },
                    }
                }
            },
        )
    }
}

/// Returns the old node that `node` is replacing, provided that the old node still answers and is
/// not quarantined.
fn healthy_replaced_node(
    catalogue: &Catalogue,
    node: u64,
    answers: impl Fn(u64) -> bool,
) -> Option<u64> {
    let change = catalogue.change.as_ref()?;
    match change.what {
        MemberChange::Replace { new, .. } if new == node => change
            .leaving
            .iter()
            .copied()
            .find(|it| answers(*it) && !catalogue.quarantined.contains(it)),
        _ => None,
    }
}

fn describe(change: &crate::state::PendingChange) -> String {
    let what = match &change.what {
        MemberChange::AddLearner { member, .. } => format!("adding {member}"),
        MemberChange::Promote { node } => format!("promoting {}", NodeId(*node)),
        MemberChange::Remove { node } => format!("removing {}", NodeId(*node)),
        MemberChange::Replace { old, member, .. } => {
            format!("replacing {} by {member}", NodeId(*old))
        }
        MemberChange::SetAddress { member, .. } => format!("moving a member to {member}"),
        MemberChange::Exchange { old, new } => {
            format!("moving the vote of {} to {}", NodeId(*old), NodeId(*new))
        }
    };
    format!(
        "{what} (asked for at position {}; {} to go)",
        change.id,
        plural(change.groups.len(), "group")
    )
}

fn group_status(group: &Arc<RaftGroup>) -> wire::GroupStatus {
    let progress = group.progress();
    let status = group.status();
    let log = group.replica().log();
    let voters: BTreeSet<u64> = status.configs.iter().flatten().copied().collect();
    let acknowledged = group.replica().acknowledged();
    let own = group.replica().node();
    let peers = match status.role {
        RaftRole::Leader => status
            .nodes
            .keys()
            .filter(|node| **node != own)
            .map(|node| {
                let matched = status.matched.get(node).copied();
                wire::PeerProgress {
                    node_id: *node,
                    matched: matched.unwrap_or(0),
                    lag: progress.tail.saturating_sub(matched.unwrap_or(0) + 1),
                    connected: matched.is_some(),
                    quarantined: acknowledged.is_quarantined(*node),
                }
            })
            .collect(),
        _ => Vec::new(),
    };
    wire::GroupStatus {
        journal: Some(journal_info(group.id(), None)),
        role: status.role.as_str().to_owned(),
        term: status.term,
        leader: status.leader.as_ref().map_or(0, |(node, _)| *node),
        start: progress.start,
        tail: progress.end(),
        closed: progress.closed_at.is_some(),
        appended_recently: group.appended_recently(),
        appended_ago_ms: group.appended_ago().map(|ago| ago.as_millis() as u64),
        durable: log.durable().map_or(0, |id| id.position + 1),
        applied: progress.applied,
        disk_bytes: log.disk_bytes(),
        is_over_quota: group.intake().is_over_quota(|| log.written_bytes()),
        peers,
        learners: status
            .nodes
            .keys()
            .filter(|node| !voters.contains(node))
            .copied()
            .collect(),
        voters: voters.into_iter().collect(),
        voter_sets: status.configs.iter().map(wire::Voters::from).collect(),
        lacks_quorum: matches!(group.leadership(), Leadership::Not(why) if why.reason == RefusalReason::NoQuorum),
        ..wire::GroupStatus::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::GroupState;

    #[test]
    fn a_new_voter_is_removed_only_without_a_healthy_original() {
        let member = |name: &str| GroupMember::standalone(name, format!("{name}:1"));
        let mut state = GroupState::Catalogue(Catalogue::default());
        state.apply(
            1,
            &ControlCommand::Found {
                members: (1..=3).map(|node| (node, member("n"))).collect(),
            },
        );
        // Node 9 is to replace node 2, and then node 10 is to replace node 9. Neither new node ever
        // starts, so node 10 in effect replaces node 2.
        for (at, old, new) in [(5, 2, 9), (6, 9, 10)] {
            state.apply(
                at,
                &ControlCommand::ChangeMembers(MemberChange::Replace {
                    old,
                    new,
                    member: member("new"),
                }),
            );
        }
        let GroupState::Catalogue(mut catalogue) = state else {
            unreachable!("made as a catalogue")
        };
        assert_eq!(
            healthy_replaced_node(&catalogue, 10, |node| node <= 3),
            Some(2)
        );
        assert_eq!(
            healthy_replaced_node(&catalogue, 3, |node| node <= 3),
            None,
            "node 3 replaces no node"
        );
        assert_eq!(
            healthy_replaced_node(&catalogue, 10, |_| false),
            None,
            "the old node does not answer"
        );
        catalogue.quarantined.insert(2);
        assert_eq!(
            healthy_replaced_node(&catalogue, 10, |node| node <= 3),
            None,
            "the old node is quarantined"
        );
    }
}
