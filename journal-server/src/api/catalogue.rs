//! The gRPC service `Catalogue`: creates, deletes and lists journals, publishes fillings, sets
//! quotas and retention, begins and registers checkpoints.

use std::sync::Arc;

use proto::journal::{self as wire, catalogue_server};
use proto::{JournalName, Lineage};
use tonic::{Extensions, Request, Response, Status};

use super::{ServiceGate, caller, journal_info, status_of};
use crate::api::rules::AccessAction;
use crate::identity::ClusterId;
use crate::node::catalogue::RaftGroups;
use crate::node::retention;
use crate::refusal::{self, Refusal, RefusalReason};
use crate::state::{
    ControlCommand, FilledFrom, JournalRecord, NameStage, RegisteredCheckpoint, Retention,
    SupersededClusters, TrimPolicy,
};

/// Limit on the name and address of a superseded node, in bytes. The settings of a node allow less.
const NODE_BYTES_MAX: usize = 512;

#[derive(Clone)]
pub struct CatalogueService(pub ServiceGate);

#[tonic::async_trait]
impl catalogue_server::Catalogue for CatalogueService {
    async fn create(
        &self,
        request: Request<wire::CreateRequest>,
    ) -> Result<Response<wire::CreateReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let new = self.new_record(&extensions, request)?;
        let groups = self.0.open()?.groups;
        let (id, record, created) = groups
            .create(new, ControlCommand::CreateJournal)
            .await
            .map_err(status_of)?;
        Ok(Response::new(wire::CreateReply {
            journal: Some(journal_info(id, Some(&record))),
            created,
        }))
    }

    async fn begin_filling(
        &self,
        request: Request<wire::BeginFillingRequest>,
    ) -> Result<Response<wire::BeginFillingReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let wire::BeginFillingRequest {
            journal,
            holder,
            lineage,
            generation,
            replaces,
            filled_from,
        } = request;
        let new = self.new_record(&extensions, journal.unwrap_or_default())?;
        if replaces.len() > Lineage::REPLACED_MAX {
            let message = format!(
                "a journal replaces at most {} lineages",
                Lineage::REPLACED_MAX
            );
            return Err(Refusal::new(RefusalReason::Invalid, message).into());
        }
        let context = self.0.open()?;
        let filled_from = filled_from.map(|from| FilledFrom {
            key: from.key,
            position: from.position,
        });
        let new = JournalRecord {
            lineage,
            generation,
            replaces,
            filled_from,
            ..new
        };
        let begun = context
            .groups
            .create(new, |record| ControlCommand::BeginFilling {
                record,
                holder,
            });
        let (id, record, _) = begun.await.map_err(status_of)?;
        Ok(Response::new(wire::BeginFillingReply {
            journal: Some(journal_info(id, Some(&record))),
        }))
    }

    async fn publish(
        &self,
        request: Request<wire::PublishRequest>,
    ) -> Result<Response<wire::PublishReply>, Status> {
        let (
            _,
            extensions,
            wire::PublishRequest {
                journal_id: id,
                holder,
                superseded,
            },
        ) = request.into_parts();
        let context = self.0.open()?;
        for id in std::iter::once(id).chain((holder > 0).then_some(holder)) {
            context.allow(
                &extensions,
                AccessAction::Administer,
                &context.name_for_rules(&extensions, id)?,
            )?;
        }
        let superseded = match superseded {
            None => SupersededClusters::default(),
            Some(superseded) => {
                context.allow(&extensions, AccessAction::Administer, JournalName::SYSTEM)?;
                superseded_in(superseded, ClusterId(context.groups.shared().cluster()))?
            }
        };
        context
            .groups
            .system()
            .command(&ControlCommand::Publish {
                id,
                holder,
                superseded,
            })
            .await
            .map_err(status_of)?;
        tracing::info!(
            journal = context.groups.name_of(id),
            id,
            replaces = holder,
            "filling published"
        );
        let info = |id: u64| {
            context
                .groups
                .with_catalogue(|it| Some(journal_info(id, Some(it.journals.get(&id)?))))
        };
        Ok(Response::new(wire::PublishReply {
            journal: info(id),
            replaced: info(holder),
        }))
    }

    async fn delete(
        &self,
        request: Request<wire::DeleteRequest>,
    ) -> Result<Response<wire::DeleteReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (id, stage) = self.administered(&extensions, &request.name).await?;
        self.0
            .open()?
            .groups
            .delete(id, stage)
            .await
            .map_err(status_of)?;
        Ok(Response::new(wire::DeleteReply {}))
    }

    async fn list(
        &self,
        request: Request<wire::ListRequest>,
    ) -> Result<Response<wire::ListReply>, Status> {
        let (_, extensions, _) = request.into_parts();
        let context = self.0.open()?;
        context.groups.caught_up().await?;
        let journals = context
            .groups
            .with_catalogue(|catalogue| catalogue.journals.clone());
        // Each checkpoint is stored in a journal of its own. Leave those journals out, because
        // `Describe` shows a checkpoint with the journal that it belongs to.
        let journals = journals
            .iter()
            .filter(|(_, record)| record.checkpoint.is_none());
        let visible = journals.filter(|(id, _)| context.shows(caller(&extensions), **id));
        let journals = visible
            .map(|(id, record)| journal_info(*id, Some(record)))
            .collect();
        let cluster_id = format!("{:032x}", context.groups.shared().cluster());
        Ok(Response::new(wire::ListReply {
            journals,
            cluster_id,
        }))
    }

    async fn set_quota(
        &self,
        request: Request<wire::SetQuotaRequest>,
    ) -> Result<Response<wire::SetQuotaReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (id, _) = self.administered(&extensions, &request.name).await?;
        self.check_quota(request.quota_bytes)?;
        let groups = self.0.open()?.groups;
        let bytes = groups.with_catalogue(|it| {
            it.journals
                .get(&id)
                .map_or(0, |record| record.retention.bytes)
        });
        self.retention_in(
            Some(wire::Retention {
                age_seconds: 0,
                bytes,
            }),
            request.quota_bytes,
        )?;
        let record = groups
            .set_quota(id, request.quota_bytes)
            .await
            .map_err(status_of)?;
        Ok(Response::new(wire::SetQuotaReply {
            journal: Some(journal_info(id, Some(&record))),
        }))
    }

    async fn set_retention(
        &self,
        request: Request<wire::SetRetentionRequest>,
    ) -> Result<Response<wire::SetRetentionReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let (id, _) = self.administered(&extensions, &request.name).await?;
        let groups = self.0.open()?.groups;
        let record = || {
            groups
                .with_catalogue(|it| it.journals.get(&id).cloned())
                .ok_or_else(|| groups.absent(id))
        };
        let retention = self.retention_in(request.retention, record()?.quota_bytes)?;
        groups
            .system()
            .command(&ControlCommand::SetRetention { id, retention })
            .await
            .map_err(status_of)?;
        let Retention { age_seconds, bytes } = retention;
        tracing::info!(journal = request.name, age_seconds, bytes, "retention set");
        Ok(Response::new(wire::SetRetentionReply {
            journal: Some(journal_info(id, Some(&record()?))),
        }))
    }

    async fn begin_checkpoint(
        &self,
        request: Request<wire::BeginCheckpointRequest>,
    ) -> Result<Response<wire::BeginCheckpointReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let wire::BeginCheckpointRequest {
            journal_id,
            replaces,
            bytes_max,
        } = request;
        let groups = self.groups_for_checkpoint(&extensions, journal_id)?;
        if bytes_max == 0 {
            return Err(Refusal::new(
                RefusalReason::Invalid,
                "the maximum size of the checkpoint is missing",
            )
            .into());
        }
        let checkpoint_id = groups
            .begin_checkpoint(journal_id, replaces, bytes_max)
            .await
            .map_err(status_of)?;
        Ok(Response::new(wire::BeginCheckpointReply { checkpoint_id }))
    }

    async fn finish_checkpoint(
        &self,
        request: Request<wire::FinishCheckpointRequest>,
    ) -> Result<Response<wire::FinishCheckpointReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let wire::FinishCheckpointRequest {
            journal_id,
            checkpoint_id,
            checkpoint,
        } = request;
        let groups = self.groups_for_checkpoint(&extensions, journal_id)?;
        let invalid = |why: &str| Refusal::new(RefusalReason::Invalid, why);
        let wire::RegisteredCheckpoint {
            position,
            end,
            bytes,
            hash,
            ..
        } = checkpoint.ok_or_else(|| invalid("the metadata of the checkpoint is missing"))?;
        let hash = <[u8; 16]>::try_from(&hash[..])
            .map_err(|_| invalid("the content hash is not 16 bytes long"))?;
        let registered = RegisteredCheckpoint {
            position,
            end,
            bytes,
            hash,
            time_ms: 0,
        };
        groups
            .finish_checkpoint(journal_id, checkpoint_id, registered)
            .await
            .map_err(status_of)?;
        Ok(Response::new(wire::FinishCheckpointReply {}))
    }
}

impl CatalogueService {
    /// The record of a new journal, if the request is valid and the caller may administer that
    /// journal.
    fn new_record(
        &self,
        extensions: &Extensions,
        request: wire::CreateRequest,
    ) -> Result<JournalRecord, Refusal> {
        let policy = match wire::TrimPolicy::try_from(request.policy) {
            Ok(wire::TrimPolicy::Checkpointed) => TrimPolicy::Checkpointed,
            Ok(wire::TrimPolicy::Free | wire::TrimPolicy::Unspecified) => TrimPolicy::Free,
            // Refuse an unknown policy instead of using `free`, because a newer client may mean a
            // stricter one.
            Err(_) => {
                let message = format!("this node does not know the trim policy {}", request.policy);
                return Err(Refusal::new(RefusalReason::Invalid, message));
            }
        };
        let name: JournalName = request.name.parse().map_err(invalid)?;
        let context = self.0.open()?;
        // A child journal has the rules of its parent, but it also takes a name that another
        // journal then cannot have.
        context.allow(extensions, AccessAction::Administer, name.as_str())?;
        // Such a journal may use the disk space that the whole cluster keeps for its adapters.
        if policy == TrimPolicy::Checkpointed {
            context.allow(extensions, AccessAction::Administer, JournalName::SYSTEM)?;
        }
        if request.parent != 0 {
            context.allow(
                extensions,
                AccessAction::Administer,
                &context.name_for_rules(extensions, request.parent)?,
            )?;
        }
        self.check_quota(request.quota_bytes)?;
        Ok(JournalRecord {
            name: name.as_str().to_owned(),
            policy,
            quota_bytes: request.quota_bytes,
            retention: self.retention_in(request.retention, request.quota_bytes)?,
            first: request.first,
            parent: request.parent,
            ..JournalRecord::default()
        })
    }

    /// Checks that the caller may append to the journal and trim it, and returns this node's Raft
    /// groups. Checkpoint calls need both permissions, because a checkpoint replaces the entries
    /// that it covers.
    fn groups_for_checkpoint(
        &self,
        extensions: &Extensions,
        journal: u64,
    ) -> Result<Arc<RaftGroups>, Refusal> {
        let context = self.0.open()?;
        let name = context.name_for_rules(extensions, journal)?;
        context.allow(extensions, AccessAction::Trim, &name)?;
        context.allow(extensions, AccessAction::Append, &name)?;
        Ok(context.groups)
    }

    /// The id and stage of the journal that is listed under this name now, if the caller may
    /// administer it.
    async fn administered(
        &self,
        extensions: &Extensions,
        name: &str,
    ) -> Result<(u64, NameStage), Refusal> {
        let context = self.0.open()?;
        let find = || {
            context
                .groups
                .with_catalogue(|it| it.listed_as(name).map(|(id, record)| (id, record.stage)))
        };
        // Check the access rules first, because a caller without permission must not learn whether
        // the journal exists.
        context.allow(
            extensions,
            AccessAction::Administer,
            &context.asked_name_for_rules(extensions, name),
        )?;
        context.groups.caught_up().await?;
        let (id, stage) =
            find().ok_or_else(|| refusal::no_such_journal(format!("named `{name}`")))?;
        // Check the rules again, because the first check may have used the wrong name. A child
        // journal has the rules of its parent, but this node may not have known the journal and its
        // parent before catching up.
        context.allow(
            extensions,
            AccessAction::Administer,
            &context.name_for_rules(extensions, id)?,
        )?;
        Ok((id, stage))
    }

    /// Checks the limits of a journal with this quota.
    fn retention_in(
        &self,
        wire: Option<wire::Retention>,
        quota_bytes: u64,
    ) -> Result<Retention, Refusal> {
        let wire::Retention { age_seconds, bytes } = wire.unwrap_or_default();
        // A journal that reached its quota before its limit would refuse entries, and would never
        // be trimmed.
        let needed = retention::trimmed_at(bytes)
            .saturating_add(2 * self.0.open()?.groups.shared().options.segment_bytes);
        let why = match bytes {
            1..retention::BYTES_MIN => {
                format!("a limit of {bytes} bytes is too small: the minimum is 1MiB")
            }
            1.. if (1..needed).contains(&quota_bytes) => {
                format!(
                    "a limit of {bytes} bytes needs a quota of at least {needed} bytes: raise the quota"
                )
            }
            _ => return Ok(Retention { age_seconds, bytes }),
        };
        Err(Refusal::new(RefusalReason::Invalid, why))
    }

    /// The smallest quota is two segments, because a trim removes whole segments and never the one
    /// that is being written. A journal with a smaller quota could fill up permanently.
    fn check_quota(&self, bytes: u64) -> Result<(), Refusal> {
        let least = 2 * self.0.open()?.groups.shared().options.segment_bytes;
        if bytes == 0 || bytes >= least {
            return Ok(());
        }
        let message = format!(
            "a quota of {bytes} bytes is too small: the minimum is two segments, {least} bytes"
        );
        Err(Refusal::new(RefusalReason::Invalid, message))
    }
}

/// Checks what a recovery says that the cluster `own` supersedes.
fn superseded_in(wire: wire::Superseded, own: ClusterId) -> Result<SupersededClusters, Refusal> {
    let wire::Superseded { clusters, nodes } = wire;
    let is_other = |text: &String| {
        text.parse::<ClusterId>()
            .is_ok_and(|id| id != own && id.to_string() == *text)
    };
    let is_short = |node: &wire::NamedNode| node.name.len() + node.address.len() <= NODE_BYTES_MAX;
    if !clusters.iter().all(is_other) {
        return Err(Refusal::new(
            RefusalReason::Invalid,
            "a superseded cluster needs a valid id, other than this cluster's",
        ));
    }
    if clusters.len() > SupersededClusters::CLUSTERS_MAX
        || nodes.len() > SupersededClusters::AWAITED_MAX
        || !nodes.iter().all(is_short)
    {
        return Err(Refusal::new(
            RefusalReason::Invalid,
            "the list of superseded clusters or of their nodes is too long",
        ));
    }
    Ok(SupersededClusters {
        clusters,
        awaited: nodes
            .into_iter()
            .map(|node| (node.address, node.name))
            .collect(),
    })
}

fn invalid(error: proto::InvalidName) -> Refusal {
    Refusal::new(RefusalReason::Invalid, error.to_string())
}

#[cfg(test)]
mod tests {
    use proto::journal::catalogue_server::Catalogue as _;
    use tokio::sync::watch;

    use super::*;

    /// The node of this test is still starting. So if a request passed the check of the policy, it
    /// would get a different refusal: that the node is not ready.
    #[tokio::test]
    async fn a_request_with_an_unknown_trim_policy_is_refused() {
        let service = CatalogueService(ServiceGate::new(
            watch::channel(None).1,
            watch::channel(false).1,
        ));
        for policy in [-1, 3, i32::MAX] {
            let request = wire::CreateRequest {
                name: "audit".into(),
                policy,
                ..Default::default()
            };
            let refused = service
                .create(Request::new(request))
                .await
                .expect_err("the policy is unknown");
            assert_eq!(refused.code(), tonic::Code::InvalidArgument, "{refused:?}");
            assert_eq!(
                refused.message(),
                format!("this node does not know the trim policy {policy}")
            );
        }
    }
}
