//! The gRPC services. They translate messages, check authorization, and delegate the work to the
//! node and its groups.

mod append;
mod archives;
mod backlog;
pub mod caller;
mod catalogue;
pub mod clients;
mod cluster;
mod directory;
mod entries;
pub mod front;
mod history;
mod journal;
pub mod pages;
mod peer;
pub mod readers;
mod retirement;
pub mod rules;
mod stalls;
mod standard;

pub use archives::BestArchiveReport;
pub use catalogue::CatalogueService;
pub use cluster::ClusterService;
pub use directory::stopped_journal;
pub use journal::JournalService;
pub use peer::PeerService;
pub use retirement::{RetiredDataDirectories, RetirementService};
pub use standard::add_standard_services;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use proto::journal::{self as wire, StatusReply as NodeStatus};
use proto::{JournalId, JournalName};
use tokio::sync::watch;
use tonic::service::Interceptor;
use tonic::{Extensions, Request, Status};

use crate::api::caller::CallerIdentity;
use crate::api::readers::TailReaders;
use crate::api::rules::{AccessAction, AccessRules, StreamPermission};
use crate::identity::{NodeIdentity, handshake};
use crate::journal::RaftGroup;
use crate::node::catalogue::RaftGroups;
use crate::process::metrics;
use crate::raft::RaftCommandError;
use crate::refusal::{self, Refusal, RefusalReason};
use crate::state::{
    CheckpointCatalogueRecord, JournalRecord, NameStage, RegisteredCheckpoint, TrimPolicy, stem,
};

/// Replaces the reason of a trouble for a caller that may not see all journals, because a reason
/// can name any journal.
const REASON_HIDDEN: &str = "the reason is shown only to callers with a rule for the journals `*`";

/// Gives the services access to the [`ServiceContext`]. There is no context while the node is still
/// forming a cluster or waiting to join one.
#[derive(Clone)]
pub struct ServiceGate {
    context: watch::Receiver<Option<ServiceContext>>,
    removed: watch::Receiver<bool>,
}

impl ServiceGate {
    /// `removed` says whether the node was removed from its cluster. A removed node refuses
    /// clients. It still serves other nodes, because they may add it again.
    pub fn new(
        context: watch::Receiver<Option<ServiceContext>>,
        removed: watch::Receiver<bool>,
    ) -> Self {
        ServiceGate { context, removed }
    }

    fn open(&self) -> Result<ServiceContext, Refusal> {
        if *self.removed.borrow() {
            Err(refusal::removed())
        } else {
            self.open_to_nodes()
        }
    }

    fn open_to_nodes(&self) -> Result<ServiceContext, Refusal> {
        let not_yet = || {
            Refusal::new(
                RefusalReason::NotReady,
                "this node is still starting, or waits to be added to a cluster",
            )
        };
        self.context.borrow().clone().ok_or_else(not_yet)
    }

    /// Removes from a node's status everything that the caller may not see.
    pub fn limit(&self, status: &mut NodeStatus, caller: &CallerIdentity) {
        let context = self.context.borrow().clone();
        let shows_all = context
            .as_ref()
            .is_some_and(|context| context.rules.shows_all(caller));
        show_only(status, shows_all, |id| {
            context
                .as_ref()
                .is_some_and(|context| context.shows(caller, id))
        });
    }

    /// Waits until the node is removed from its cluster.
    async fn closed(&mut self) {
        if self.removed.wait_for(|removed| *removed).await.is_err() {
            // The channel's sender was dropped, so no removal can be reported any more. Wait for
            // ever.
            std::future::pending().await
        }
    }
}

/// Refuses requests that are meant for another node or cluster, before a service handles them. Such
/// a request can arrive if this node has the former address of that node. Journal ids are unique
/// only within one cluster, so the request could otherwise reach an unrelated journal.
impl Interceptor for NodeIdentity {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        handshake::check_client(request.metadata(), self)?;
        Ok(request)
    }
}

/// What every service needs: the groups, their access rules, and their readers.
#[derive(Clone)]
pub struct ServiceContext {
    pub groups: Arc<RaftGroups>,
    pub rules: AccessRules,
    pub readers: TailReaders,
    /// By the name of the journal.
    pub archives: Arc<Mutex<BTreeMap<String, BestArchiveReport>>>,
}

/// The caller that sent the request.
fn caller(extensions: &Extensions) -> &CallerIdentity {
    extensions.get().unwrap_or(&CallerIdentity::Anonymous)
}

/// Counts a denial, and turns it into the refusal that the caller gets.
fn denied(denied: crate::api::rules::AccessDenied) -> Refusal {
    metrics::journal_denied_total.series([]).increment(1);
    Refusal::new(RefusalReason::Forbidden, denied.to_string())
}

/// Keeps in a status only the journals for which `shows` returns true. The catalogue's group
/// (`system`) is always kept, because every caller may see who leads it. The reasons of troubles
/// are kept only with `shows_all`.
fn show_only(status: &mut NodeStatus, shows_all: bool, shows: impl Fn(u64) -> bool) {
    for trouble in status.troubles.iter_mut().filter(|_| !shows_all) {
        *trouble = format!(
            "{}: {REASON_HIDDEN}",
            trouble.split(':').next().unwrap_or_default()
        );
    }
    status.readers.retain(|reader| shows(reader.journal_id));
    status
        .groups
        .retain(|group| group.id() == JournalId::SYSTEM || shows(group.id().0));
}

impl ServiceContext {
    /// Refuses the action unless the rules permit it to the caller.
    fn allow(
        &self,
        extensions: &Extensions,
        action: AccessAction,
        journal: &str,
    ) -> Result<(), Refusal> {
        self.rules
            .decide(caller(extensions), action, journal)
            .map_err(denied)
    }

    /// Requires that the caller has at least one permission, of any kind, for the journal.
    fn allow_any(&self, extensions: &Extensions, journal: &str) -> Result<(), Refusal> {
        self.rules
            .decide_any(caller(extensions), journal)
            .map_err(denied)
    }

    /// Whether the caller may learn that the journal exists. Other nodes always may, because they
    /// collect the status of all nodes to show it to operators. A `false` only leaves the journal
    /// out of a list and refuses no request, so it is not counted in `journal_denied_total`.
    fn shows(&self, caller: &CallerIdentity, id: u64) -> bool {
        self.rules.is_certified_node(caller) || {
            let name = self.groups.name_for_rules(id);
            name.is_some_and(|name| self.rules.decide_any(caller, &name).is_ok())
        }
    }

    /// The group with this id, if the caller has the permission.
    fn group(
        &self,
        extensions: &Extensions,
        action: AccessAction,
        id: u64,
    ) -> Result<Arc<RaftGroup>, Refusal> {
        self.allow(extensions, action, &self.name_for_rules(extensions, id)?)?;
        self.groups.get(id)
    }

    /// Like `group`, but also returns the [`StreamPermission`], so that a stream can recheck it
    /// while the stream is open.
    fn group_for_stream(
        &self,
        extensions: &Extensions,
        action: AccessAction,
        id: u64,
    ) -> Result<(Arc<RaftGroup>, StreamPermission), Refusal> {
        let name = self.name_for_rules(extensions, id)?;
        let permission = self
            .rules
            .permit(caller(extensions), action, &name)
            .map_err(denied)?;
        Ok((self.groups.get(id)?, permission))
    }

    /// The group with this id, if the caller has at least one permission for it.
    fn any_group(&self, extensions: &Extensions, id: u64) -> Result<Arc<RaftGroup>, Refusal> {
        self.allow_any(extensions, &self.name_for_rules(extensions, id)?)?;
        self.groups.get(id)
    }

    /// Whether the caller may set the time and the writer of entries. Only an administrator may,
    /// and only in a filling, because audit logs rely on both.
    fn may_copy(&self, caller: &CallerIdentity, id: u64) -> bool {
        self.groups.with_catalogue(|catalogue| {
            let name = catalogue.name_for_rules(id);
            catalogue
                .journals
                .get(&id)
                .is_some_and(|record| record.stage == NameStage::Filling)
                && name.is_some_and(|name| {
                    self.rules
                        .decide(caller, AccessAction::Administer, name)
                        .is_ok()
                })
        })
    }

    /// The name under which the rules list the journal with this id. A caller without any
    /// permission for the journal is refused here, because the refusals of later checks contain the
    /// name.
    fn name_for_rules(&self, extensions: &Extensions, id: u64) -> Result<String, Refusal> {
        let name = self
            .groups
            .name_for_rules(id)
            .ok_or_else(|| self.groups.absent(id))?;
        if id != JournalId::SYSTEM.0 && self.rules.decide_any(caller(extensions), &name).is_err() {
            return Err(denied(self.rules.deny_id(caller(extensions), id)));
        }
        Ok(name)
    }

    /// The name under which the rules list the journal that the caller asks for by name. For a
    /// journal that the caller may not see, this is the asked name itself, so that a refusal does
    /// not show whether the journal exists.
    fn asked_name_for_rules(&self, extensions: &Extensions, name: &str) -> String {
        let id = self
            .groups
            .with_catalogue(|catalogue| catalogue.listed_as(name).map(|(id, _)| id));
        let listed = id.and_then(|id| self.groups.name_for_rules(id));
        listed
            .filter(|it| self.rules.decide_any(caller(extensions), it).is_ok())
            .unwrap_or_else(|| stem(name).to_owned())
    }

    fn name_of(&self, id: u64) -> Result<String, Refusal> {
        self.groups
            .name_of(id)
            .ok_or_else(|| self.groups.absent(id))
    }
}

fn status_of(error: RaftCommandError) -> Status {
    match error {
        RaftCommandError::Refused(refusal) => refusal.into(),
        RaftCommandError::Unknown(why) => Status::unknown(why),
    }
}

fn journal_info(id: u64, record: Option<&JournalRecord>) -> wire::JournalInfo {
    let policy = |record: &JournalRecord| match record.policy {
        TrimPolicy::Free => wire::TrimPolicy::Free,
        TrimPolicy::Checkpointed => wire::TrimPolicy::Checkpointed,
    };
    let stage = match record.map(|record| record.stage) {
        None | Some(NameStage::Published) => wire::Stage::Published,
        Some(NameStage::Filling) => wire::Stage::Filling,
        Some(NameStage::Replaced) => wire::Stage::Replaced,
    };
    let filled_from = record.and_then(|record| record.filled_from);
    wire::JournalInfo {
        id,
        name: record.map_or_else(
            || JournalName::SYSTEM.to_owned(),
            |record| record.listed_name(id).into_owned(),
        ),
        policy: record.map_or(wire::TrimPolicy::Unspecified, policy).into(),
        quota_bytes: record.map_or(0, |record| record.quota_bytes),
        retention: record.map(|it| wire::Retention {
            age_seconds: it.retention.age_seconds,
            bytes: it.retention.bytes,
        }),
        lineage: record.map_or(0, |record| record.lineage),
        generation: record.map_or(0, |record| record.generation),
        parent: record.map_or(0, |record| record.parent),
        replaces: record.map_or_else(Vec::new, |record| record.replaces.clone()),
        filled_from: filled_from.map(|from| wire::FilledFrom {
            key: from.key,
            position: from.position,
        }),
        stage: stage.into(),
    }
}

/// The checkpoints of a journal, with their sizes on this node's disk.
fn checkpoints(groups: &RaftGroups, journal: &RaftGroup) -> Vec<wire::Checkpoint> {
    let checkpoints: Vec<(u64, CheckpointCatalogueRecord)> = groups.with_catalogue(|catalogue| {
        catalogue
            .checkpoints(journal.id())
            .map(|(id, checkpoint)| (id, checkpoint.clone()))
            .collect()
    });
    let log = journal.replica().log();
    let checkpoint = |(id, it): (u64, CheckpointCatalogueRecord)| wire::Checkpoint {
        disk_bytes: groups
            .get(id)
            .map_or(0, |group| group.replica().log().written_bytes()),
        ..checkpoint_out(id, &it, log)
    };
    checkpoints.into_iter().map(checkpoint).collect()
}

/// `log` is that of the journal that the checkpoint belongs to.
fn checkpoint_out(
    id: u64,
    checkpoint: &CheckpointCatalogueRecord,
    log: &journal_log::Log,
) -> wire::Checkpoint {
    let registered = |it: RegisteredCheckpoint| wire::RegisteredCheckpoint {
        position: it.position,
        end: it.end,
        bytes: it.bytes,
        hash: Bytes::copy_from_slice(&it.hash),
        registered_ms: it.time_ms,
        tail_bytes: log.bytes_above(it.position),
    };
    wire::Checkpoint {
        id,
        bytes_max: checkpoint.bytes_max,
        begun_ms: checkpoint.begun_ms,
        registered: checkpoint.registered.map(registered),
        disk_bytes: 0,
    }
}
