//! The operator's calls to a cluster: journals, node status, membership, leadership.
//!
//! A call goes to the leader of the Raft group that it changes. The client finds that leader by
//! following the leader hints in refusals. It repeats a call only if the first attempt certainly
//! had no effect, or if a repetition is harmless.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;

use futures::future::join_all;
use proto::journal as wire;
use proto::journal::Retention;
use proto::journal::catalogue_client::CatalogueClient;
use proto::journal::change_members_request as change;
use proto::journal::cluster_client::ClusterClient;
use proto::{JournalId, JournalName, Lineage, MemberRole, NodeId, Position};
use tokio::time::Instant;
use tonic::{Response, Status};

use super::nodes::{ClusterChannel, NodeConnections};
use super::probes::LeaderProbes;
use super::{ClientSettings, Cluster};
use crate::backoff::Backoff;
use crate::checkpoint::RegisteredCheckpoint;
use crate::error::Error;
use crate::identity::FilledFrom;
use crate::journal::TrimPolicy;
use crate::refusal::{error_of_status, never_sent};

/// What an archiver knows of its archive.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ArchiveReport {
    /// The last moment that can be restored, in milliseconds since 1970, or 0 if there is none.
    /// `None` until the archiver has listed the archive.
    pub restorable_ms: Option<u64>,
    /// Whether the archive holds another branch than the journal.
    pub is_forked: bool,
}

/// The status that a node reports about itself. This is the wire type, because programs only
/// display the status.
pub use proto::journal::StatusReply as NodeStatus;

/// A journal as the catalogue records it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalInfo {
    pub id: JournalId,
    pub name: String,
    pub policy: TrimPolicy,
    /// Disk space that the journal may use on each node, in bytes; 0 means no quota.
    pub quota_bytes: u64,
    pub retention: Retention,
    /// A random number that this journal shares only with the journals that were restored from it.
    pub lineage: Lineage,
    /// See [`JournalDescription::generation`](crate::JournalDescription::generation).
    pub generation: u64,
    /// The other lineages that this journal stands in for.
    pub replaces: Vec<Lineage>,
    #[doc(hidden)]
    pub filled_from: Option<FilledFrom>,
    pub stage: JournalStage,
    /// The journal whose permissions apply to this one too, and with which it is deleted.
    pub parent: Option<JournalId>,
}

/// How a journal relates to its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JournalStage {
    /// The journal has its name.
    Published,
    /// The journal is being filled, and is listed as `NAME.filling-ID`.
    Filling,
    /// A replacement has taken the name. The journal is closed, and is kept as `NAME.closed-ID`.
    Replaced,
}

/// A journal that is to be created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewJournal {
    pub name: JournalName,
    pub policy: TrimPolicy,
    /// Disk space that the journal may use on each node, in bytes; 0 means no quota.
    pub quota_bytes: u64,
    /// The limits beyond which the nodes trim the journal. Only for [`TrimPolicy::Free`].
    pub retention: Retention,
    /// The position at which the journal begins, as if everything below had been trimmed. The first
    /// entry comes after this position, because every new leader uses one position for a Raft
    /// record of its own.
    pub first: Position,
    /// The parent of this journal. A caller has the same permissions for the child as for the
    /// parent, and deleting the parent also deletes the child.
    pub parent: Option<JournalId>,
}

impl NewJournal {
    /// A journal that starts at position 1 and has no parent.
    pub fn new(name: JournalName, policy: TrimPolicy) -> NewJournal {
        NewJournal {
            name,
            policy,
            quota_bytes: 0,
            retention: Retention::default(),
            first: Position(1),
            parent: None,
        }
    }

    pub(super) fn to_wire(&self) -> wire::CreateRequest {
        wire::CreateRequest {
            name: self.name.as_str().to_owned(),
            policy: wire::TrimPolicy::from(self.policy).into(),
            quota_bytes: self.quota_bytes,
            retention: Some(self.retention),
            // For the default of 1, send 0 (unspecified). If a journal of this name exists and
            // began at another position, the node then returns that journal. With an explicit 1,
            // the node would refuse the request.
            first: if self.first > Position(1) {
                self.first.0
            } else {
                0
            },
            parent: self.parent.map_or(0, |parent| parent.0),
        }
    }
}

/// A change of the cluster's membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipChange {
    /// Adds the joining node at this address as a learner (a member without a vote).
    AddLearner {
        address: String,
    },
    /// Makes a learner a voter, once its log has nearly caught up.
    Promote {
        node: NodeId,
    },
    Remove {
        node: NodeId,
    },
    /// Adds the node at the new address, and removes the old one once the new one has nearly caught
    /// up.
    Replace {
        old: NodeId,
        new_address: String,
    },
    SetAddress {
        node: NodeId,
        address: String,
    },
}

/// A membership change that the catalogue has recorded. The cluster executes it without further
/// calls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedMemberChange {
    /// The node that is added, removed or changed.
    pub node: NodeId,
    position: u64,
    /// A description of what will happen, for display.
    pub message: String,
}

/// Operator calls. Cheap to clone.
#[derive(Clone)]
pub struct AdminClient {
    pub(super) nodes: Arc<NodeConnections>,
    pub(super) settings: ClientSettings,
}

impl AdminClient {
    pub(crate) fn new(nodes: Arc<NodeConnections>, settings: ClientSettings) -> Self {
        AdminClient { nodes, settings }
    }

    pub(super) fn cluster(&self) -> Cluster {
        Cluster {
            nodes: self.nodes.clone(),
            settings: self.settings.clone(),
        }
    }

    // ---- the catalogue ---------------------------------------------------------------------

    /// Creates a journal. The second value is `false` if a journal with that name and policy
    /// already existed.
    pub async fn create(
        &self,
        name: &JournalName,
        policy: TrimPolicy,
        quota_bytes: u64,
    ) -> Result<(JournalInfo, bool), Error> {
        self.create_as(&NewJournal {
            quota_bytes,
            ..NewJournal::new(name.clone(), policy)
        })
        .await
    }

    /// Like `create`, but with all options of a new journal.
    #[doc(hidden)]
    pub async fn create_as(&self, new: &NewJournal) -> Result<(JournalInfo, bool), Error> {
        let request = new.to_wire();
        let reply = self
            .ask_catalogue(RepeatPolicy::Always, |mut catalogue| {
                let request = request.clone();
                async move { catalogue.create(request).await }
            })
            .await?;
        Ok((journal_info(reply.journal)?, reply.created))
    }

    /// Deletes a journal and all its entries permanently, even if it is in use.
    pub async fn delete(&self, name: &JournalName) -> Result<(), Error> {
        let name = name.as_str();
        self.ask_catalogue(
            RepeatPolicy::IfNothingHappened,
            |mut catalogue| async move {
                catalogue
                    .delete(wire::DeleteRequest {
                        name: name.to_owned(),
                    })
                    .await
            },
        )
        .await?;
        Ok(())
    }

    /// All journals, including fillings and closed journals, sorted by name.
    pub async fn list(&self) -> Result<Vec<JournalInfo>, Error> {
        let reply = self
            .ask_catalogue(RepeatPolicy::Always, |mut catalogue| async move {
                catalogue.list(wire::ListRequest {}).await
            })
            .await?;
        // The ids are valid only in this cluster, and some endpoints may still belong to a lost
        // one.
        self.nodes.check_cluster(&reply.cluster_id)?;
        let mut journals = reply
            .journals
            .into_iter()
            .map(|journal| journal_info(Some(journal)))
            .collect::<Result<Vec<_>, _>>()?;
        journals.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(journals)
    }

    /// Sets the limit of a journal on each node's disk in bytes; 0 removes the limit.
    pub async fn set_quota(
        &self,
        name: &JournalName,
        quota_bytes: u64,
    ) -> Result<JournalInfo, Error> {
        let name = name.as_str();
        let reply = self
            .ask_catalogue(RepeatPolicy::Always, |mut catalogue| async move {
                let name = name.to_owned();
                catalogue
                    .set_quota(wire::SetQuotaRequest { name, quota_bytes })
                    .await
            })
            .await?;
        journal_info(reply.journal)
    }

    /// Replaces both limits of a journal's retention. The nodes soon delete the entries beyond a
    /// lower limit, for good.
    pub async fn set_retention(
        &self,
        name: &JournalName,
        retention: Retention,
    ) -> Result<JournalInfo, Error> {
        let name = name.as_str();
        let retention = Some(retention);
        let reply = self.ask_catalogue(
            RepeatPolicy::IfNothingHappened,
            |mut catalogue| async move {
                catalogue
                    .set_retention(wire::SetRetentionRequest {
                        name: name.to_owned(),
                        retention,
                    })
                    .await
            },
        );
        journal_info(reply.await?.journal)
    }

    pub(crate) async fn begin_checkpoint(
        &self,
        journal: JournalId,
        replaces: Option<JournalId>,
        bytes_max: u64,
    ) -> Result<JournalId, Error> {
        let request = wire::BeginCheckpointRequest {
            journal_id: journal.0,
            replaces: replaces.map_or(0, |id| id.0),
            bytes_max,
        };
        let reply = self
            .ask_catalogue(
                RepeatPolicy::IfNothingHappened,
                |mut catalogue| async move { catalogue.begin_checkpoint(request).await },
            )
            .await?;
        Ok(JournalId(reply.checkpoint_id))
    }

    pub(crate) async fn finish_checkpoint(
        &self,
        journal: JournalId,
        id: JournalId,
        checkpoint: RegisteredCheckpoint,
    ) -> Result<(), Error> {
        let request = wire::FinishCheckpointRequest {
            journal_id: journal.0,
            checkpoint_id: id.0,
            checkpoint: Some(checkpoint.to_wire()),
        };
        self.ask_catalogue(RepeatPolicy::Always, |mut catalogue| {
            let request = request.clone();
            async move { catalogue.finish_checkpoint(request).await }
        })
        .await?;
        Ok(())
    }

    // ---- the cluster -----------------------------------------------------------------------

    /// The status of the node at this address.
    #[doc(hidden)]
    pub async fn status(&self, address: &str) -> Result<NodeStatus, Error> {
        self.ask_status(address, wire::StatusRequest::default())
            .await
    }

    async fn ask_status(
        &self,
        address: &str,
        request: wire::StatusRequest,
    ) -> Result<NodeStatus, Error> {
        let mut cluster = self.nodes.cluster(address)?;
        let timeout = self.settings.attempt_timeout;
        match tokio::time::timeout(timeout, cluster.status(request)).await {
            Ok(Ok(status)) => Ok(status.into_inner()),
            Ok(Err(status)) => Err(error_of_status(&status)),
            Err(_) => Err(Error::Unavailable(format!("no answer in {timeout:?}"))),
        }
    }

    /// The status of all nodes, by address. Asks the nodes that this client knows, and then every
    /// other member that appears in an answer.
    #[doc(hidden)]
    pub async fn status_of_all(&self) -> BTreeMap<String, Result<NodeStatus, Error>> {
        self.ask_all(&wire::StatusRequest::default()).await
    }

    /// Tells all nodes that answer what the archive of a journal can restore, for their status.
    #[doc(hidden)]
    pub async fn report_archived(&self, journal: &JournalName, report: ArchiveReport) {
        self.ask_all(&wire::StatusRequest {
            archived_journal: journal.to_string(),
            archived_ms: report.restorable_ms.unwrap_or(0),
            is_archive_checked: report.restorable_ms.is_some(),
            is_archive_forked: report.is_forked,
        })
        .await;
    }

    async fn ask_all(
        &self,
        request: &wire::StatusRequest,
    ) -> BTreeMap<String, Result<NodeStatus, Error>> {
        let mut all = BTreeMap::new();
        let mut to_ask = self.nodes.addresses();
        while !to_ask.is_empty() {
            let replies = join_all(
                to_ask
                    .iter()
                    .map(|address| self.ask_status(address, request.clone())),
            )
            .await;
            all.extend(to_ask.drain(..).zip(replies));
            let members = all.values().flatten().flat_map(|status| &status.members);
            to_ask = members
                .flat_map(|member| [&member.address, &member.answers_at])
                .filter(|address| !address.is_empty() && !all.contains_key(*address))
                .cloned()
                .collect();
            to_ask.sort();
            to_ask.dedup();
        }
        all
    }

    /// Requests a membership change. [`AdminClient::remaining`] reports its progress.
    #[doc(hidden)]
    pub async fn change_members(
        &self,
        change: MembershipChange,
    ) -> Result<RecordedMemberChange, Error> {
        let request = wire::ChangeMembersRequest {
            change: Some(change.into()),
        };
        let reply = self
            .ask_cluster(None, RepeatPolicy::IfNothingHappened, |mut cluster| {
                let request = request.clone();
                async move { cluster.change_members(request).await }
            })
            .await?;
        if reply.position == 0 {
            return Err(Error::Protocol(
                "the node's reply has no position for the change".into(),
            ));
        }
        Ok(RecordedMemberChange {
            node: NodeId(reply.node_id),
            position: reply.position,
            message: reply.message,
        })
    }

    /// Describes the remaining steps of a change; `None` once it is over. Asks all nodes, but a
    /// node's answer counts only on two conditions. The node must have applied the catalogue entry
    /// that records the change. And the node must be a member or lead the catalogue, because only
    /// such nodes still receive the catalogue's updates.
    #[doc(hidden)]
    pub async fn remaining(&self, change: &RecordedMemberChange) -> Result<Option<String>, Error> {
        let answers = self.status_of_all().await;
        let answers: Vec<_> = answers.values().flatten().collect();
        remaining_of(change, &answers).ok_or_else(|| {
            Error::Unavailable("no current member that has applied the change was reached".into())
        })
    }

    /// Raises the cluster's feature level now, if every member supports `level`. Returns the level
    /// in force.
    #[doc(hidden)]
    pub async fn raise_level(&self, level: u32) -> Result<u32, Error> {
        let raised = self.ask_cluster(None, RepeatPolicy::Always, |mut cluster| async move {
            cluster.raise_level(wire::RaiseLevelRequest { level }).await
        });
        Ok(raised.await?.level)
    }

    /// Moves the leadership of one journal, or of the catalogue, to the given node or to the
    /// healthiest one. Returns what was done, as text.
    #[doc(hidden)]
    pub async fn transfer_leader(
        &self,
        journal: JournalId,
        to: Option<NodeId>,
    ) -> Result<Vec<String>, Error> {
        let request = wire::TransferLeaderRequest {
            journal_id: journal.0,
            to_node: to_node(to),
            only_system: journal == JournalId::SYSTEM,
        };
        let transferred = self.ask_cluster(
            None,
            RepeatPolicy::IfNothingHappened,
            |mut cluster| async move { cluster.transfer_leader(request).await },
        );
        Ok(transferred.await?.moved)
    }

    /// Moves all leaderships away from the node at this address.
    #[doc(hidden)]
    pub async fn transfer_all_leaders(
        &self,
        address: &str,
        to: Option<NodeId>,
    ) -> Result<Vec<String>, Error> {
        let request = wire::TransferLeaderRequest {
            journal_id: 0,
            to_node: to_node(to),
            only_system: false,
        };
        let transferred = self.ask_cluster(
            Some(address),
            RepeatPolicy::IfNothingHappened,
            |mut cluster| async move { cluster.transfer_leader(request).await },
        );
        Ok(transferred.await?.moved)
    }

    // ---- routing and retries ----------------------------------------------------------------

    pub(super) async fn ask_catalogue<T, F>(
        &self,
        repeat: RepeatPolicy,
        call: impl Fn(CatalogueClient<ClusterChannel>) -> F + Send + Sync,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        self.ask(None, repeat, |address| {
            Ok(call(self.nodes.catalogue(address)?))
        })
        .await
    }

    async fn ask_cluster<T, F>(
        &self,
        only: Option<&str>,
        repeat: RepeatPolicy,
        call: impl Fn(ClusterClient<ClusterChannel>) -> F + Send + Sync,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        self.ask(only, repeat, |address| {
            Ok(call(self.nodes.cluster(address)?))
        })
        .await
    }

    /// Calls the node `only`. If `only` is `None`, calls one node after another and follows their
    /// leader hints, but skips the nodes that are silent.
    pub(super) async fn ask<T, F>(
        &self,
        only: Option<&str>,
        repeat: RepeatPolicy,
        call: impl Fn(&str) -> Result<F, Error> + Send,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        let deadline = Instant::now() + self.settings.leader_timeout;
        let mut backoff = Backoff::LEADER;
        let mut hint = only.map(str::to_owned);
        let mut round_robin = self.nodes.addresses().into_iter().cycle();
        let mut probes = LeaderProbes::new(&self.nodes, &self.settings);
        loop {
            let hinted = hint.take();
            let address = match only {
                Some(only) => only.to_owned(),
                None => {
                    let preferred = hinted.clone().or_else(|| round_robin.next());
                    let preferred = preferred.expect("some node is configured");
                    match probes.first_to_answer(preferred).await {
                        Ok(address) => address,
                        Err(error) => {
                            let wait = backoff.next_delay();
                            if Instant::now() + wait >= deadline {
                                return Err(error);
                            }
                            tokio::time::sleep(wait).await;
                            continue;
                        }
                    }
                }
            };
            let timeout = self.settings.admin_timeout;
            let (error, nothing_happened) =
                match tokio::time::timeout(timeout, call(&address)?).await {
                    Ok(Ok(reply)) => return Ok(reply.into_inner()),
                    Ok(Err(status)) => (error_of_status(&status), never_sent(&status)),
                    Err(_) => (
                        Error::Unavailable(format!("{address}: no answer in {timeout:?}")),
                        false,
                    ),
                };
            let retry = match &error {
                Error::Refused(refusal) => {
                    hint = refusal.leader.clone().filter(|leader| *leader != address);
                    refusal.reason.is_node_specific()
                }
                Error::Unavailable(_) => nothing_happened || repeat == RepeatPolicy::Always,
                Error::Unconfirmed(_) | Error::Protocol(_) | Error::Shorter { .. } => false,
            };
            // Follow a leader hint at once, but pause if the hinted node answers with another hint,
            // because stale nodes may point at each other in a circle.
            let follow_now = hint.is_some() && hinted.is_none();
            let wait = if follow_now {
                Default::default()
            } else {
                backoff.next_delay()
            };
            if !retry || Instant::now() + wait >= deadline {
                return Err(match error {
                    Error::Unavailable(why)
                        if !nothing_happened && repeat == RepeatPolicy::IfNothingHappened =>
                    {
                        Error::Unconfirmed(why)
                    }
                    error => error,
                });
            }
            tokio::time::sleep(wait).await;
        }
    }
}

/// Whether a call that got no answer may be sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RepeatPolicy {
    /// The call is idempotent.
    Always,
    IfNothingHappened,
}

fn to_node(to: Option<NodeId>) -> u64 {
    to.map_or(0, |node| node.0)
}

/// The remaining steps of a change, according to these nodes. Returns `Some(None)` if the change is
/// over, and `None` if no node's answer counts (see [`AdminClient::remaining`]).
fn remaining_of(change: &RecordedMemberChange, answers: &[&NodeStatus]) -> Option<Option<String>> {
    let RecordedMemberChange { node, position, .. } = *change;
    let informed = |status: &NodeStatus| {
        let system = status.group(JournalId::SYSTEM);
        status.follows_changes() && system.is_some_and(|system| system.applied > position)
    };
    // `change_position` is the position of the change that a node is working on, or 0 for none. Our
    // change is over if that value is 0. A later change may have taken the place of ours, and then
    // finishes its work, so the role of our node must have settled, too.
    let is_unsettled = |member: &wire::MemberStatus| {
        member.node_id == node.0
            && (member.is(MemberRole::Joining) || member.is(MemberRole::Leaving))
    };
    let is_over = |status: &NodeStatus| {
        status.change_position == 0
            || (status.change_position > position && !status.members.iter().any(is_unsettled))
    };
    let informed_nodes: Vec<_> = answers.iter().filter(|status| informed(status)).collect();
    let first = informed_nodes.first()?;
    let over = informed_nodes.iter().any(|status| is_over(status));
    Some((!over).then(|| first.change.clone()))
}

pub(crate) fn journal_info(journal: Option<wire::JournalInfo>) -> Result<JournalInfo, Error> {
    let journal =
        journal.ok_or_else(|| Error::Protocol("the reply describes no journal".into()))?;
    let policy = match journal.policy() {
        wire::TrimPolicy::Free => TrimPolicy::Free,
        wire::TrimPolicy::Checkpointed => TrimPolicy::Checkpointed,
        wire::TrimPolicy::Unspecified => {
            return Err(Error::Protocol(format!(
                "{} has no known trim policy",
                journal.name
            )));
        }
    };
    let stage = match wire::Stage::try_from(journal.stage) {
        Ok(wire::Stage::Published) => JournalStage::Published,
        Ok(wire::Stage::Filling) => JournalStage::Filling,
        Ok(wire::Stage::Replaced) => JournalStage::Replaced,
        Err(_) => {
            return Err(Error::Protocol(format!(
                "{} has no known stage",
                journal.name
            )));
        }
    };
    Ok(JournalInfo {
        id: JournalId(journal.id),
        name: journal.name,
        policy,
        quota_bytes: journal.quota_bytes,
        retention: journal.retention.unwrap_or_default(),
        lineage: Lineage(journal.lineage),
        generation: journal.generation,
        replaces: journal.replaces.into_iter().map(Lineage).collect(),
        filled_from: journal.filled_from.map(|from| FilledFrom {
            key: from.key,
            position: Position(from.position),
        }),
        stage,
        parent: Some(JournalId(journal.parent)).filter(|parent| parent.0 > 0),
    })
}

#[doc(hidden)]
impl From<TrimPolicy> for wire::TrimPolicy {
    fn from(policy: TrimPolicy) -> wire::TrimPolicy {
        match policy {
            TrimPolicy::Free => wire::TrimPolicy::Free,
            TrimPolicy::Checkpointed => wire::TrimPolicy::Checkpointed,
        }
    }
}

impl From<MembershipChange> for change::Change {
    fn from(change: MembershipChange) -> change::Change {
        match change {
            MembershipChange::AddLearner { address } => change::Change::AddLearner(address),
            MembershipChange::Promote { node } => change::Change::Promote(node.0),
            MembershipChange::Remove { node } => change::Change::Remove(node.0),
            MembershipChange::Replace { old, new_address } => {
                change::Change::Replace(wire::ReplaceMember {
                    old_node: old.0,
                    new_address,
                })
            }
            MembershipChange::SetAddress { node, address } => {
                change::Change::SetAddress(wire::SetAddress {
                    node_id: node.0,
                    address,
                })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status of a node that has applied the catalogue's entries below `applied`. `change` is
    /// the position of the membership change that the node reports, or 0 for none.
    fn node(member: bool, role: &str, applied: u64, change: u64) -> NodeStatus {
        let member = wire::MemberStatus {
            node_id: if member { 1 } else { 2 },
            ..Default::default()
        };
        let system = wire::GroupStatus {
            role: role.into(),
            applied,
            ..Default::default()
        };
        NodeStatus {
            node_id: 1,
            members: vec![member],
            groups: vec![system],
            change: if change == 0 {
                String::new()
            } else {
                format!("change {change}")
            },
            change_position: change,
            ..Default::default()
        }
    }

    fn at(position: u64) -> RecordedMemberChange {
        RecordedMemberChange {
            node: NodeId(3),
            position,
            message: String::new(),
        }
    }

    #[test]
    fn a_removal_is_not_over_because_another_has_taken_its_place() {
        let mut displaced = node(true, "leader", 40, 35);
        displaced.members.push(wire::MemberStatus {
            node_id: 3,
            role: "leaving".into(),
            ..Default::default()
        });
        let remaining = remaining_of(&at(22), &[&displaced]);
        assert_eq!(remaining, Some(Some("change 35".to_owned())));
    }

    #[test]
    fn only_informed_nodes_can_report_the_end_of_a_change() {
        let remaining = Some(Some("change 22".to_owned()));
        let in_progress = node(true, "leader", 30, 22);
        assert_eq!(remaining_of(&at(22), &[&in_progress]), remaining);
        for uninformed in [node(true, "leader", 22, 0), node(false, "follower", 40, 0)] {
            assert_eq!(remaining_of(&at(22), &[&uninformed]), None);
            assert_eq!(
                remaining_of(&at(22), &[&uninformed, &in_progress]),
                remaining
            );
        }
        for finished in [
            node(true, "follower", 31, 0),
            node(false, "leader", 31, 0),
            node(true, "leader", 40, 35),
        ] {
            assert_eq!(
                remaining_of(&at(22), &[&in_progress, &finished]),
                Some(None)
            );
        }
        // A repeated request gets a new position (25), but the nodes keep reporting the position of
        // the original request (22). The change must still count as in progress.
        assert_eq!(remaining_of(&at(25), &[&in_progress]), remaining);
    }
}
