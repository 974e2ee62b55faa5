//! Combines the status reports of all nodes into one view of the cluster, and shows it to people.
//! This crate owns that view, its [`StatusVerdict`], and the [`live`] page. It may not know how a
//! node works, because adapters show the view, too.
//!
//! Reports may contradict each other for a moment, and the report of a removed node may stay wrong
//! for ever. So each fact comes from its best source: a journal's state from its leader (the one
//! with the newest term, if several nodes claim to lead), the member list from the leader of the
//! catalogue, and a node's own state from that node.

mod cause;
pub mod format;
pub mod hosts;
pub mod live;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};

use journal_client::{AdminClient, Error, NodeStatus};
use proto::journal::Stage;
use proto::tool::JOURNAL_TOOL;
use proto::{HistoryReach, JournalId, Lineage, MemberRole, NodeId, NodeKind, Position, Trouble};
use serde::{Deserialize, Serialize};

pub use cause::{FailedCall, OutageCause};
pub use verdict::{StatusVerdict, WriteAvailability};

/// The cluster as `status` prints it and the live page draws it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ClusterView {
    pub verdict: StatusVerdict,
    pub cluster_id: String,
    /// The feature level in force.
    pub level: u32,
    pub nodes: Vec<NodeView>,
    pub journals: Vec<JournalView>,
    /// The membership change in progress.
    pub change: Option<String>,
    /// The latest steps of automatic exchange, the newest last.
    pub steps: Vec<ExchangeStep>,
    /// What needs an operator's attention, most urgent first.
    pub problems: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeView {
    pub id: Option<String>,
    pub name: String,
    pub address: String,
    pub role: String,
    pub zone: String,
    /// Whether another program manages the node: see [`NodeKind`].
    pub is_managed: bool,
    /// Whether the node answered the status request.
    pub answers: bool,
    pub live: bool,
    pub ready: bool,
    /// The node reports that it was removed from the cluster.
    pub removed: bool,
    /// The node's troubles, each as `trouble: reason`.
    pub troubles: Vec<String>,
    pub version: String,
    /// The newest feature level that it knows.
    pub newest_level: u32,
    pub uptime_ms: u64,
    pub leads: usize,
    /// Median commit latency of appends to the journals that this node leads. 0 if there were no
    /// appends in the last minute.
    pub append_p50_us: u64,
    /// The 99th percentile of the same latency.
    pub append_p99_us: u64,
    pub disk: Option<Disk>,
    /// The paths of its retired directories.
    pub retired: Vec<String>,
    /// The address in the list of members, if the node has another one, and does not answer there.
    pub wrongly_listed_at: Option<String>,
    /// The running members that this node cannot call.
    pub cannot_call: Vec<FailedCall>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Disk {
    pub path: String,
    pub total_bytes: u64,
    pub free_bytes: u64,
    pub journal_bytes: u64,
    pub space_level: String,
    pub health: String,
    pub sync_p50_us: u64,
    pub sync_p99_us: u64,
    pub sync_max_us: u64,
    pub segments_damaged: u64,
    pub frames_repaired: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct JournalView {
    pub id: u64,
    pub name: String,
    pub policy: String,
    pub quota_bytes: u64,
    pub is_over_quota: bool,
    /// The limits beyond which the nodes trim the journal; 0: none.
    pub max_age_seconds: u64,
    pub max_size_bytes: u64,
    /// Sixteen hex digits.
    pub lineage: String,
    pub generation: u64,
    /// The journal that this one belongs to, and is deleted with; 0: none.
    pub parent: u64,
    pub state: JournalState,
    /// Whether an entry was appended in the last minute.
    pub appended_recently: bool,
    /// The time since the last append, as far as the nodes that answer have seen one.
    pub appended_ago_ms: Option<u64>,
    /// The leader's name. `None` unless the leader itself has answered, and reaches a majority.
    pub leader: Option<String>,
    pub term: u64,
    pub start: u64,
    pub tail: u64,
    /// Size on the leader's disk.
    pub disk_bytes: u64,
    /// Growth over the last quarter of an hour; 0 if the journal shrank.
    pub growth_bytes_per_hour: u64,
    /// The names of the voters.
    pub voters: Vec<String>,
    /// Their ids, in the sets that must each have a majority. There are several only during a change
    /// of members. Names would not do, because a node that returns empty has its predecessor's.
    pub voter_sets: Vec<Vec<String>>,
    /// The names of the learners.
    pub learners: Vec<String>,
    pub peers: Vec<FollowerView>,
    pub checkpoints: Vec<CheckpointView>,
    /// The clients that follow the journal.
    pub readers: Vec<Reader>,
    /// What the next trim is waiting for, such as "a second checkpoint"; empty if it is not
    /// waiting.
    pub trim_waits_for: String,
    /// The last moment that the archive can restore, or 0 if there is none. `None` if no archiver
    /// has reported to these nodes.
    pub archived_ms: Option<u64>,
    /// Whether the archive holds another branch than the journal.
    #[serde(default)]
    pub is_archive_forked: bool,
    /// The oldest moment that the nodes that answer can replay, in milliseconds since 1970. Only
    /// the journals of adapters have one.
    pub history_from_ms: Option<u64>,
    /// The most disk space that the history takes on one node.
    pub history_bytes: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JournalState {
    #[default]
    Open,
    Filling,
    /// Closed, but no replacement has taken its name yet.
    AwaitsReplacement,
    Replaced,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct CheckpointView {
    pub id: u64,
    /// The position of the last entry that the checkpoint covers. `None` while the checkpoint is
    /// being written.
    pub position: Option<u64>,
    /// When the checkpoint was registered, in milliseconds since 1970. For an unfinished
    /// checkpoint, when it was begun.
    pub since_ms: u64,
    /// Its size on the disk of the journal's leader.
    pub disk_bytes: u64,
    /// The size limit that the checkpoint's writer announced.
    pub bytes_max: u64,
    /// Bytes of the journal after the checkpoint. `None` while the checkpoint is being written.
    pub tail_bytes: Option<u64>,
}

impl From<&proto::journal::Checkpoint> for CheckpointView {
    fn from(checkpoint: &proto::journal::Checkpoint) -> CheckpointView {
        let registered = checkpoint.registered.as_ref();
        CheckpointView {
            id: checkpoint.id,
            position: registered.map(|it| it.position),
            since_ms: registered.map_or(checkpoint.begun_ms, |it| it.registered_ms),
            disk_bytes: checkpoint.disk_bytes,
            bytes_max: checkpoint.bytes_max,
            tail_bytes: registered.map(|it| it.tail_bytes),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ExchangeStep {
    /// In milliseconds since 1970.
    pub time_ms: u64,
    pub text: String,
}

/// The role of a node that is not a member: removed, or not added yet.
pub const NOT_A_MEMBER: &str = "none";

/// A client that follows a journal.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Reader {
    pub name: String,
    /// Number of positions that were not sent to the reader yet.
    pub lag: u64,
}

/// The leader's view of a follower.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct FollowerView {
    pub name: String,
    pub lag: u64,
    /// Whether `lag` is known: the follower answers, and the leader knows its log.
    pub connected: bool,
    pub quarantined: bool,
}

/// The status of the node at each address, or why the node did not answer.
pub type NodeAnswers = BTreeMap<String, Result<NodeStatus, String>>;

impl ClusterView {
    pub async fn collect(admin: &AdminClient) -> anyhow::Result<ClusterView> {
        ClusterView::ask(admin).await.map(ClusterView::of)
    }

    /// Asks the configured nodes for their status, and then all other members that their answers
    /// list.
    pub async fn ask(admin: &AdminClient) -> anyhow::Result<NodeAnswers> {
        let answers = admin.status_of_all().await;
        // No node answered: report one of the errors.
        if answers.values().all(Result::is_err) {
            let error = answers.into_values().find_map(Result::err);
            return Err(error.map_or_else(|| anyhow::anyhow!("no endpoints"), Into::into));
        }
        // `Error::Unavailable` would print as "unavailable" followed by the reason. Keep only the
        // reason, because the view shows each error next to the one node that it concerns.
        let reason = |error| match error {
            Error::Unavailable(why) => why,
            error => error.to_string(),
        };
        Ok(answers
            .into_iter()
            .map(|(address, answer)| (address, answer.map_err(reason)))
            .collect())
    }

    pub fn of(answers: NodeAnswers) -> ClusterView {
        let statuses: Vec<&NodeStatus> = answers.values().flatten().collect();
        let names = names(&statuses);
        let member_reports = member_list_sources(&statuses);
        let mut view = ClusterView {
            cluster_id: statuses
                .iter()
                .map(|status| status.cluster_id.clone())
                .max()
                .unwrap_or_default(),
            level: member_reports
                .iter()
                .map(|status| status.level)
                .max()
                .unwrap_or_default(),
            change: member_reports
                .iter()
                .map(|status| status.change.clone())
                .find(|change| !change.is_empty()),
            ..ClusterView::default()
        };
        let steps = member_reports
            .iter()
            .map(|status| &status.steps)
            .max_by_key(|it| it.last().map(|it| it.time_ms));
        let steps = steps.into_iter().flatten();
        view.steps = steps
            .map(|step| ExchangeStep {
                time_ms: step.time_ms,
                text: step.text.clone(),
            })
            .collect();
        view.journals = journals(&statuses, &names);
        view.nodes = nodes(&answers, &member_reports, &view.journals);
        view.problems = problems(&view, &statuses);
        view.verdict = view.judge();
        view
    }

    /// Finds a node by name, address or id, or by a unique prefix of its id. If a member and a node
    /// outside the cluster share a name or an address, the member is returned. If several members
    /// have the same name, that name matches no node, because an operator could otherwise remove
    /// the wrong member.
    pub fn node(&self, query: &str) -> Option<&NodeView> {
        let matches = |node: &&NodeView| {
            node.name == query || node.address == query || node.id.as_deref() == Some(query)
        };
        let exact: Vec<&NodeView> = self.nodes.iter().filter(matches).collect();
        let mut members = exact
            .iter()
            .copied()
            .filter(|node| node.role != NOT_A_MEMBER && node.role != MemberRole::Leaving.as_str());
        match (members.next(), members.next()) {
            (Some(member), None) => return Some(member),
            (Some(_), Some(_)) => return None,
            (None, _) => {}
        }
        let by_prefix = || {
            let begins = |node: &&NodeView| {
                query.len() >= 4 && node.id.as_ref().is_some_and(|id| id.starts_with(query))
            };
            let mut found = self.nodes.iter().filter(begins);
            found.next().filter(|_| found.next().is_none())
        };
        exact.first().copied().or_else(by_prefix)
    }
}

impl NodeView {
    pub fn node_id(&self) -> Option<NodeId> {
        self.id.as_ref()?.parse().ok()
    }
}

/// Selects the reports from which the member list is taken. Normally this is only the report of the
/// catalogue's leader. If several nodes claim to lead, the newest term wins. If no node does, all
/// reports are used.
fn member_list_sources<'a>(statuses: &[&'a NodeStatus]) -> Vec<&'a NodeStatus> {
    let term_led = |status: &NodeStatus| {
        status
            .group(JournalId::SYSTEM)
            .filter(|system| system.leads())
            .map(|system| system.term)
    };
    let leader = statuses
        .iter()
        .filter(|status| term_led(status).is_some())
        .max_by_key(|status| term_led(status));
    leader.map_or_else(|| statuses.to_vec(), |leader| vec![*leader])
}

/// The display names of the nodes.
fn names(statuses: &[&NodeStatus]) -> BTreeMap<u64, String> {
    let members = statuses.iter().flat_map(|status| &status.members);
    let mut names: BTreeMap<u64, String> = members
        .map(|member| (member.node_id, member.name.clone()))
        .collect();
    names.extend(
        statuses
            .iter()
            .map(|status| (status.node_id, status.name.clone())),
    );
    names.retain(|_, name| !name.is_empty());
    names
}

fn name_of(names: &BTreeMap<u64, String>, id: u64) -> String {
    names
        .get(&id)
        .cloned()
        .unwrap_or_else(|| NodeId(id).to_string())
}

fn nodes(
    answers: &NodeAnswers,
    member_reports: &[&NodeStatus],
    journals: &[JournalView],
) -> Vec<NodeView> {
    // Members by id, so that an old address of a member is not shown as a second node.
    let members: BTreeMap<u64, _> = member_reports
        .iter()
        .flat_map(|status| &status.members)
        .map(|member| (member.node_id, member))
        .collect();
    let mut nodes = Vec::new();
    // A node that answers at one address is not silent, whatever happens at another.
    let mut answered_first = Vec::from_iter(answers);
    answered_first.sort_by_key(|(_, answer)| answer.is_err());
    for (address, answer) in answered_first {
        let member = match answer {
            Ok(status) => members.get(&status.node_id).copied(),
            Err(_) => members
                .values()
                .copied()
                .find(|member| member.address == *address),
        };
        let mut node = NodeView {
            address: address.clone(),
            role: member.map_or(NOT_A_MEMBER.into(), |member| member.role.clone()),
            name: member.map_or_else(|| address.clone(), |member| member.name.clone()),
            zone: member.map(|member| member.zone.clone()).unwrap_or_default(),
            is_managed: member.is_some_and(|member| member.kind() == NodeKind::Managed),
            id: member.map(|member| NodeId(member.node_id).to_string()),
            ..NodeView::default()
        };
        match answer {
            Ok(status) => {
                node.id = Some(NodeId(status.node_id).to_string());
                node.name.clone_from(&status.name);
                node.is_managed = status.kind() == NodeKind::Managed;
                node.answers = true;
                let answers_at = |address| {
                    let there = answers.get(address).and_then(|it| it.as_ref().ok());
                    there.is_some_and(|it| it.node_id == status.node_id)
                };
                if let Some(member) = member {
                    node.cannot_call = broken_links(status, answers);
                    if member.address != status.address && !answers_at(&member.address) {
                        node.address.clone_from(&status.address);
                        node.wrongly_listed_at = Some(member.address.clone());
                    }
                }
                node.live = status.live;
                node.ready = status.ready;
                node.removed = status.removed;
                node.troubles.clone_from(&status.troubles);
                node.version.clone_from(&status.version);
                node.newest_level = status.newest_level;
                node.uptime_ms = status.uptime_ms;
                node.append_p50_us = status.append_p50_us;
                node.append_p99_us = status.append_p99_us;
                node.disk = status.disk.as_ref().map(disk);
                let dir = status.disk.as_ref().map_or("", |disk| &disk.path);
                node.retired = status
                    .retired
                    .iter()
                    .map(|it| format!("{dir}/retired/{}", it.name))
                    .collect();
            }
            Err(why) => node.troubles = vec![down(why)],
        }
        node.leads = journals
            .iter()
            .filter(|journal| journal.leader.as_ref() == Some(&node.name))
            .count();
        // A node that answers at two addresses is shown once.
        if !nodes
            .iter()
            .any(|other: &NodeView| other.id.is_some() && other.id == node.id)
        {
            nodes.push(node);
        }
    }
    for member in members.values() {
        let id = Some(NodeId(member.node_id).to_string());
        if !nodes.iter().any(|node| node.id == id) {
            nodes.push(unreachable_member(id, member, answers.get(&member.address)));
        }
    }
    nodes.sort_by(|a, b| (&a.name, &a.address).cmp(&(&b.name, &b.address)));
    nodes
}

/// The failed calls of a node to members that run. A member runs if its own calls arrive, or if it
/// answers the observer, and reports that its calls in the other direction fail, too.
fn broken_links(caller: &NodeStatus, answers: &NodeAnswers) -> Vec<FailedCall> {
    let fails_back = |callee: u64| {
        let statuses = answers.values().flatten();
        let own = statuses.filter(|it| it.node_id == callee);
        own.flat_map(|it| &it.members)
            .any(|it| it.node_id == caller.node_id && !it.call_error.is_empty())
    };
    let failed = caller.members.iter().filter(|it| !it.call_error.is_empty());
    failed
        .filter(|it| it.is_one_way || fails_back(it.node_id))
        .map(|it| FailedCall {
            node_id: Some(NodeId(it.node_id).to_string()),
            address: it.address.clone(),
            why: it.call_error.clone(),
        })
        .collect()
}

/// Describes a member that did not answer. Another node may answer at the member's address, because
/// a node that lost its disk comes back with a new id.
fn unreachable_member(
    id: Option<String>,
    member: &proto::journal::MemberStatus,
    at_its_address: Option<&Result<NodeStatus, String>>,
) -> NodeView {
    let why = match at_its_address {
        Some(Ok(status)) => {
            let there = NodeId(status.node_id);
            format!(
                "another node, {there}, answers at {}: if the disk was lost, replace it",
                member.address
            )
        }
        Some(Err(why)) => why.clone(),
        None => "its address is unknown".to_owned(),
    };
    let name = member.name.clone();
    let address = member.address.clone();
    let role = member.role.clone();
    let is_managed = member.kind() == NodeKind::Managed;
    NodeView {
        id,
        name,
        address,
        role,
        zone: member.zone.clone(),
        is_managed,
        troubles: vec![down(&why)],
        ..NodeView::default()
    }
}

fn disk(disk: &proto::journal::DiskStatus) -> Disk {
    Disk {
        path: disk.path.clone(),
        total_bytes: disk.total_bytes,
        free_bytes: disk.free_bytes,
        journal_bytes: disk.journal_bytes,
        space_level: disk.space_level.clone(),
        health: disk.health.clone(),
        sync_p50_us: disk.sync_p50_us,
        sync_p99_us: disk.sync_p99_us,
        sync_max_us: disk.sync_max_us,
        segments_damaged: disk.segments_damaged,
        frames_repaired: disk.frames_repaired,
    }
}

fn journals(statuses: &[&NodeStatus], names: &BTreeMap<u64, String>) -> Vec<JournalView> {
    // Each checkpoint has a Raft group of its own. Skip these groups below, because the view shows
    // a checkpoint as part of the journal that it belongs to.
    let checkpoints = statuses
        .iter()
        .flat_map(|status| &status.groups)
        .flat_map(|group| &group.checkpoints);
    let checkpoints: BTreeSet<u64> = checkpoints.map(|checkpoint| checkpoint.id).collect();
    let mut best: BTreeMap<u64, (&NodeStatus, &proto::journal::GroupStatus)> = BTreeMap::new();
    for status in statuses {
        for group in &status.groups {
            let id = group.journal.as_ref().map_or(0, |journal| journal.id);
            if checkpoints.contains(&id) {
                continue;
            }
            let rank = |group: &proto::journal::GroupStatus| {
                (group.role == "leader", group.term, group.tail)
            };
            let better = best
                .get(&id)
                .is_none_or(|(_, known)| rank(group) > rank(known));
            if better {
                best.insert(id, (status, group));
            }
        }
    }
    let mut journals: Vec<JournalView> = best
        .into_iter()
        .map(|(id, (status, group))| {
            let info = group.journal.clone().unwrap_or_default();
            // A follower still names a leader that has died, and a leader keeps its role without a
            // majority.
            let is_led = group.leads() && !group.lacks_quorum;
            let named = |ids: &[u64]| {
                let mut named: Vec<_> = ids.iter().map(|id| name_of(names, *id)).collect();
                named.sort();
                named
            };
            let ids = |set: &proto::journal::Voters| {
                let ids = set.node_ids.iter();
                ids.map(|id| NodeId(*id).to_string()).collect()
            };
            let mut peers: Vec<FollowerView> = group
                .peers
                .iter()
                .map(|peer| FollowerView {
                    name: name_of(names, peer.node_id),
                    lag: peer.lag,
                    connected: peer.connected
                        && statuses.iter().any(|it| it.node_id == peer.node_id),
                    quarantined: peer.quarantined,
                })
                .collect();
            peers.sort_by(|a, b| a.name.cmp(&b.name));
            let held: Vec<_> = statuses
                .iter()
                .filter(|it| !it.removed && it.cluster_id == status.cluster_id)
                .filter_map(|it| it.group(JournalId(id))?.history.clone())
                .collect();
            JournalView {
                id,
                name: if info.name.is_empty() {
                    "system".into()
                } else {
                    info.name.clone()
                },
                policy: policy(&info, id),
                quota_bytes: info.quota_bytes,
                is_over_quota: group.is_over_quota,
                max_age_seconds: info.retention.unwrap_or_default().age_seconds,
                max_size_bytes: info.retention.unwrap_or_default().bytes,
                lineage: Lineage(info.lineage).to_string(),
                generation: info.generation,
                parent: info.parent,
                state: match info.stage() {
                    Stage::Published if group.closed => JournalState::AwaitsReplacement,
                    Stage::Published => JournalState::Open,
                    Stage::Filling => JournalState::Filling,
                    Stage::Replaced => JournalState::Replaced,
                },
                appended_recently: statuses
                    .iter()
                    .filter_map(|it| it.group(JournalId(id)))
                    .any(|it| it.appended_recently),
                appended_ago_ms: statuses
                    .iter()
                    .filter_map(|it| it.group(JournalId(id))?.appended_ago_ms)
                    .min(),
                leader: is_led.then(|| name_of(names, status.node_id)),
                term: group.term,
                start: group.start,
                tail: group.tail,
                disk_bytes: group.disk_bytes,
                growth_bytes_per_hour: group.growth_bytes_per_hour,
                voters: named(&group.voters),
                voter_sets: group.voter_sets.iter().map(ids).collect(),
                learners: named(&group.learners),
                peers,
                checkpoints: group.checkpoints.iter().map(CheckpointView::from).collect(),
                readers: readers(statuses, id, group.tail),
                trim_waits_for: group.trim_waits_for.clone(),
                archived_ms: statuses
                    .iter()
                    .filter_map(|it| it.group(JournalId(id))?.archived_ms)
                    .max(),
                is_archive_forked: statuses
                    .iter()
                    .filter_map(|it| it.group(JournalId(id)))
                    .any(|it| it.is_archive_forked),
                history_from_ms: HistoryReach::of(&held, Position::NONE).map(|reach| reach.from_ms),
                history_bytes: held.iter().map(|it| it.disk_bytes).max().unwrap_or(0),
            }
        })
        .collect();
    journals.sort_by(|a, b| (a.id != 0, &a.name).cmp(&(b.id != 0, &b.name)));
    journals
}

fn readers(statuses: &[&NodeStatus], journal: u64, tail: u64) -> Vec<Reader> {
    let all = statuses
        .iter()
        .flat_map(|status| &status.readers)
        .filter(|reader| reader.journal_id == journal);
    let mut readers: Vec<Reader> = all
        .map(|reader| Reader {
            name: reader.name.clone(),
            lag: tail.saturating_sub(reader.next),
        })
        .collect();
    readers.sort_by(|a, b| (&a.name, a.lag).cmp(&(&b.name, b.lag)));
    readers
}

fn policy(info: &proto::journal::JournalInfo, id: u64) -> String {
    match info.policy() {
        _ if id == 0 => "-".into(),
        proto::journal::TrimPolicy::Free => "free".into(),
        proto::journal::TrimPolicy::Checkpointed => "checkpointed".into(),
        proto::journal::TrimPolicy::Unspecified => "unknown".into(),
    }
}

/// The trouble of a node that does not answer.
fn down(why: &str) -> String {
    format!("{}: {why}", Trouble::NODE_DOWN)
}

fn problems(view: &ClusterView, statuses: &[&NodeStatus]) -> Vec<String> {
    let mut problems: Vec<String> = Vec::new();
    if view.is_out_of_space() {
        problems.push(format!(
            "{}: too few nodes have free disk space",
            Trouble::WRITES_REFUSED
        ));
    }
    let over_quota = view.journals.iter().filter(|journal| journal.is_over_quota);
    problems.extend(over_quota.map(|it| {
        format!(
            "{}: {} has used up its quota",
            Trouble::WRITES_REFUSED,
            it.name
        )
    }));
    let leaderless = view
        .journals
        .iter()
        .filter(|journal| journal.leader.is_none());
    problems.extend(leaderless.map(|journal| format!("{}: {}", Trouble::NO_LEADER, journal.name)));
    problems.extend(view.journals.iter().filter_map(unfinished));
    problems.extend(view.nodes.iter().flat_map(problems_of));
    let moved = view.nodes.iter().filter_map(NodeView::moved);
    problems.extend(moved.map(|cause| down(&cause.fact)));
    problems.extend(view.broken_links().map(|(caller, call)| {
        let FailedCall { address, why, .. } = call;
        let callee = view.callee(call);
        down(&format!(
            "{caller} cannot call {callee} at {address}: {why}"
        ))
    }));
    let peers = view
        .journals
        .iter()
        .flat_map(|journal| journal.peers.iter().map(move |peer| (&journal.name, peer)));
    let quarantined = peers.filter(|(_, peer)| peer.quarantined);
    problems.extend(quarantined.map(|(journal, peer)| {
        format!(
            "{}: {} needs a new id: {journal} lost entries there",
            Trouble::NODE_QUARANTINED,
            peer.name
        )
    }));
    let clusters: BTreeSet<_> = statuses
        .iter()
        .map(|status| &status.cluster_id)
        .filter(|id| !id.is_empty())
        .collect();
    if clusters.len() > 1 {
        problems.push(format!(
            "{}: the endpoints belong to {} clusters",
            Trouble::SEVERAL_CLUSTERS,
            clusters.len()
        ));
    }
    problems
}

/// The problem that an import or restore leaves if it is interrupted.
fn unfinished(JournalView { name, state, .. }: &JournalView) -> Option<String> {
    let what = match state {
        JournalState::Open | JournalState::Replaced => return None,
        JournalState::Filling => format!(
            "{name} is incomplete: unless its import or restore still runs, run that command again, or \
             `{JOURNAL_TOOL} delete {name}`"
        ),
        JournalState::AwaitsReplacement => {
            format!(
                "{name} is closed, and its replacement is not published: unless a finished merge has closed it, \
                 run the restore again, with --replace"
            )
        }
    };
    Some(format!("{}: {what}", Trouble::UNFINISHED_FILLING))
}

fn problems_of(node: &NodeView) -> Vec<String> {
    let state = match node {
        node if node.removed => {
            return vec![format!(
                "{}: {} still runs, and may be shut down",
                Trouble::NODE_REMOVED,
                node.name
            )];
        }
        node if !node.answers => " does not answer",
        // The state of a node outside the cluster does not matter.
        node if node.role == NOT_A_MEMBER => return Vec::new(),
        node if !node.live => " must be restarted",
        node if !node.ready => " is not ready",
        _ => "",
    };
    let damaged = node.disk.as_ref().map_or(0, |disk| disk.segments_damaged);
    let damaged = (damaged > 0).then(|| {
        format!(
            "{}: {}: {}",
            Trouble::DAMAGED,
            node.name,
            format::plural(damaged, "damaged segment")
        )
    });
    let troubles = node
        .troubles
        .iter()
        .map(|trouble| match trouble.split_once(": ") {
            Some((trouble, why)) => format!("{trouble}: {}{state}: {why}", node.name),
            None => format!("{trouble}: {}{state}", node.name),
        });
    troubles.chain(damaged).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::journal::{GroupStatus, JournalInfo, MemberStatus, PeerProgress};

    fn member(id: u64) -> MemberStatus {
        MemberStatus {
            node_id: id,
            name: format!("n{id}"),
            address: format!("h{id}:1"),
            role: "voter".into(),
            reachable: true,
            ..MemberStatus::default()
        }
    }

    fn status(id: u64, groups: Vec<GroupStatus>) -> NodeStatus {
        NodeStatus {
            cluster_id: "c".into(),
            node_id: id,
            name: format!("n{id}"),
            address: format!("h{id}:1"),
            live: true,
            ready: true,
            members: (1..=3).map(member).collect(),
            groups,
            ..NodeStatus::default()
        }
    }

    fn group(role: &str, term: u64, leader: u64, tail: u64) -> GroupStatus {
        GroupStatus {
            journal: Some(JournalInfo {
                id: 4,
                name: "audit".into(),
                policy: 1,
                ..JournalInfo::default()
            }),
            role: role.into(),
            term,
            leader,
            tail,
            voters: vec![3, 1, 2],
            voter_sets: vec![(&BTreeSet::from([1, 2, 3])).into()],
            ..GroupStatus::default()
        }
    }

    fn answers(statuses: Vec<NodeStatus>) -> BTreeMap<String, Result<NodeStatus, String>> {
        let mut answers: BTreeMap<_, _> = (1..=3)
            .map(|id| (format!("h{id}:1"), Err("no connection".to_owned())))
            .collect();
        answers.extend(
            statuses
                .into_iter()
                .map(|status| (status.address.clone(), Ok(status))),
        );
        answers
    }

    #[test]
    fn a_journals_state_comes_from_its_leader() {
        let mut leading = group("leader", 5, 2, 100);
        leading.peers = vec![PeerProgress {
            node_id: 3,
            lag: 7,
            connected: true,
            ..PeerProgress::default()
        }];
        let view = ClusterView::of(answers(vec![
            status(1, vec![group("follower", 5, 2, 90)]),
            status(2, vec![leading]),
            status(3, vec![group("follower", 5, 2, 93)]),
        ]));
        let journal = &view.journals[0];
        assert_eq!((journal.leader.as_deref(), journal.tail), (Some("n2"), 100));
        assert_eq!(journal.voters, ["n1", "n2", "n3"]);
        assert_eq!(
            (journal.peers[0].name.as_str(), journal.peers[0].lag),
            ("n3", 7)
        );
        assert_eq!(view.node("n2").unwrap().leads, 1);
        assert!(view.problems.is_empty(), "{:?}", view.problems);
    }

    /// Three nodes that n3 leads.
    fn led_by_n3() -> Vec<NodeStatus> {
        let role = |id| if id == 3 { "leader" } else { "follower" };
        Vec::from_iter((1..=3).map(|id| status(id, vec![group(role(id), 5, 3, 9)])))
    }

    #[test]
    fn the_verdict_names_a_broken_link_with_its_direction() {
        let verdict = |why: &str, is_one_way, answering| {
            let mut statuses = led_by_n3();
            for follower in &mut statuses[..2] {
                follower.members[2].call_error = why.into();
                follower.members[2].is_one_way = is_one_way;
            }
            statuses.truncate(answering);
            ClusterView::of(answers(statuses)).verdict.sentence
        };
        let link = "n1 and n2 cannot call n3 at h3:1";
        assert_eq!(
            verdict("refused", true, 3),
            format!("The nodes accept writes, but {link}.")
        );
        assert!(verdict("refused", true, 2).ends_with(&format!(", and {link}.")));
        assert!(
            verdict("invalid peer certificate: Expired", true, 3)
                .ends_with("h3:1, because a certificate is refused.")
        );
        assert!(!verdict("refused", false, 2).contains("call"), "n3 is down");
        assert_eq!(
            verdict("refused", false, 3),
            "All is well with the nodes.",
            "n3 has just returned"
        );
    }

    #[test]
    fn the_verdict_names_an_address_that_has_changed() {
        let mut statuses = led_by_n3();
        statuses[0].address = "new:1".into();
        let view = ClusterView::of(answers(statuses));
        assert_eq!(view.nodes.len(), 3);
        assert_eq!(
            view.verdict.sentence,
            "The nodes accept writes, but n1 has the address new:1 instead of the listed h1:1."
        );
        assert!(view.verdict.advice.contains("set-address"));
    }

    /// The silent nodes may run at new addresses, too, so the advice to start them would mislead.
    #[test]
    fn a_node_that_has_moved_explains_the_silence_of_the_others() {
        let mut moved = status(1, vec![group("follower", 5, 3, 9)]);
        moved.address = "new:1".into();
        moved.ready = false;
        let verdict = ClusterView::of(answers(vec![moved])).verdict;
        let expected = "Writes have stopped: 2 of 3 voters cannot be reached, and n1 has the address new:1 instead of \
                        the listed h1:1.";
        assert_eq!(verdict.sentence, expected);
        assert!(verdict.advice.starts_with("Give n1 the listed address"));
    }

    #[test]
    fn a_silent_node_neither_leads_nor_has_a_known_lag() {
        let follower = status(1, vec![group("follower", 5, 2, 90)]);
        assert_eq!(
            ClusterView::of(answers(vec![follower.clone()])).journals[0].leader,
            None
        );

        let mut leading = group("leader", 5, 2, 90);
        leading.peers = [1, 3]
            .map(|node_id| PeerProgress {
                node_id,
                connected: true,
                ..Default::default()
            })
            .into();
        let mut leader = status(2, vec![leading]);
        let view = ClusterView::of(answers(vec![follower, leader.clone()]));
        assert_eq!(
            view.journals[0]
                .peers
                .iter()
                .map(|peer| peer.connected)
                .collect::<Vec<_>>(),
            [true, false]
        );
        leader.groups[0].lacks_quorum = true;
        assert_eq!(
            ClusterView::of(answers(vec![leader])).journals[0].leader,
            None
        );
    }

    #[test]
    fn an_unreachable_node_has_the_name_that_its_peers_know() {
        let view = ClusterView::of(answers(vec![status(1, vec![]), status(2, vec![])]));
        assert_eq!(view.nodes.len(), 3);
        let silent = view.node("n3").unwrap();
        assert!(!silent.answers);
        assert_eq!(
            view.problems,
            ["node-down: n3 does not answer: no connection"]
        );
    }

    #[test]
    fn a_member_is_found_before_a_new_node_at_its_address() {
        let mut new_node = NodeStatus {
            ready: false,
            members: Vec::new(),
            ..status(9, vec![])
        };
        (new_node.name, new_node.address) = ("n2".into(), "h2:1".into());
        let view = ClusterView::of(answers(vec![
            status(1, vec![]),
            new_node,
            status(3, vec![]),
        ]));
        assert_eq!(view.nodes.len(), 4);
        for query in ["n2", "h2:1", "0000000000000002"] {
            let member = view.node(query).unwrap();
            assert_eq!(
                (member.node_id(), member.answers),
                (Some(NodeId(2)), false),
                "{query}"
            );
        }
        assert_eq!(view.node("0000000000000009").unwrap().role, NOT_A_MEMBER);
        let why =
            "another node, 0000000000000009, answers at h2:1: if the disk was lost, replace it";
        assert_eq!(
            view.problems,
            [format!("node-down: n2 does not answer: {why}")]
        );
    }

    #[test]
    fn reports_of_a_removed_node_do_not_count() {
        let system = |role: &str| GroupStatus {
            role: role.into(),
            term: 7,
            ..GroupStatus::default()
        };
        let mut leader = status(1, vec![system("leader")]);
        leader.members.truncate(2);
        let mut removed = status(3, vec![system("candidate")]);
        removed.change = "removing n3".into();
        removed.ready = false;
        let view = ClusterView::of(answers(vec![leader, status(2, vec![]), removed]));
        assert_eq!(view.change, None);
        assert_eq!(view.node("n3").unwrap().role, NOT_A_MEMBER);
        assert!(view.problems.is_empty(), "{:?}", view.problems);
    }

    #[test]
    fn a_removed_node_that_still_runs_is_one_problem() {
        let system = |role: &str| GroupStatus {
            role: role.into(),
            term: 7,
            ..GroupStatus::default()
        };
        let mut leader = status(1, vec![system("leader")]);
        leader.members.truncate(2);
        let mut removed = status(3, vec![system("stopped")]);
        (removed.removed, removed.ready) = (true, false);
        let view = ClusterView::of(answers(vec![leader, status(2, vec![]), removed]));
        assert_eq!(
            view.problems,
            ["node-removed: n3 still runs, and may be shut down"]
        );
    }

    #[test]
    fn a_journal_without_a_leader_is_the_first_problem() {
        let mut waiting = status(1, vec![group("candidate", 5, 0, 90)]);
        waiting.ready = false;
        waiting.troubles = vec!["no-leader: audit: an election is under way".into()];
        let view = ClusterView::of(answers(vec![waiting, status(2, vec![]), status(3, vec![])]));
        assert_eq!(
            view.problems,
            [
                "no-leader: audit",
                "no-leader: n1 is not ready: audit: an election is under way"
            ]
        );
    }

    #[test]
    fn refused_writes_are_the_first_problem() {
        let system = GroupStatus {
            journal: None,
            ..group("leader", 1, 1, 1)
        };
        let with = |id, space_level: &str| NodeStatus {
            disk: Some(proto::journal::DiskStatus {
                space_level: space_level.into(),
                ..Default::default()
            }),
            ..status(id, vec![system.clone()])
        };
        let refuses = |levels: &[&str]| {
            let view = ClusterView::of(answers(
                (1..)
                    .zip(levels)
                    .map(|(id, level)| with(id, level))
                    .collect(),
            ));
            view.problems
                .first()
                .is_some_and(|problem| problem.starts_with("writes-refused: "))
        };
        assert!(
            !refuses(&["ok", "ok", "ok"])
                && !refuses(&["ok", "ok", "low"])
                && refuses(&["ok", "low", "low"])
        );
        assert!(
            !refuses(&["ok", "ok"]) && refuses(&["ok", "low"]),
            "one node does not answer"
        );
    }

    #[test]
    fn a_node_is_found_by_name_address_id_or_unique_prefix() {
        let view = ClusterView::of(answers(vec![status(1, vec![]), status(2, vec![])]));
        assert_eq!(view.node("h2:1").unwrap().name, "n2");
        assert_eq!(view.node("0000000000000002").unwrap().name, "n2");
        assert_eq!(view.node("0000"), None, "a prefix of three ids");
        assert_eq!(view.node("n9"), None);
    }

    /// Two members have the same name if one of them was started with the configuration of the
    /// other.
    #[test]
    fn a_name_of_two_members_finds_neither() {
        let mut copied = status(2, vec![]);
        copied.name = "n3".into();
        let view = ClusterView::of(answers(vec![status(1, vec![]), copied, status(3, vec![])]));
        assert_eq!(view.node("n3"), None);
        assert_eq!(
            view.node("h3:1").and_then(NodeView::node_id),
            Some(NodeId(3))
        );
    }
}
