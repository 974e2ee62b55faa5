//! The gRPC service `Catalogue`: creates, deletes and lists journals, sets their quotas, begins and registers their
//! checkpoints.

use std::sync::Arc;

use proto::JournalName;
use proto::journal::{self as wire, catalogue_server};
use tonic::{Extensions, Request, Response, Status};

use super::{ServiceGate, caller, journal_info, status_of};
use crate::api::rules::Action;
use crate::node::catalogue::Groups;
use crate::refusal::{self, Reason, Refusal};
use crate::state::{JournalRecord, Registered, TrimPolicy};

#[derive(Clone)]
pub struct CatalogueService(pub ServiceGate);

#[tonic::async_trait]
impl catalogue_server::Catalogue for CatalogueService {
    async fn create(&self, request: Request<wire::CreateRequest>) -> Result<Response<wire::CreateReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let policy = match wire::TrimPolicy::try_from(request.policy) {
            Ok(wire::TrimPolicy::Checkpointed) => TrimPolicy::Checkpointed,
            Ok(wire::TrimPolicy::Free | wire::TrimPolicy::Unspecified) => TrimPolicy::Free,
            // Refuse an unknown policy instead of using `free`, because a newer client may mean a stricter one.
            Err(_) => {
                let message = format!("this node does not know the trim policy {}", request.policy);
                return Err(Refusal::new(Reason::Invalid, message).into());
            }
        };
        let name: JournalName = request.name.parse().map_err(invalid)?;
        let context = self.0.open()?;
        // A child journal has the rules of its parent, but it also takes a name that another journal then cannot have.
        context.allow(&extensions, Action::Administer, name.as_str())?;
        if request.parent != 0 {
            context.allow(&extensions, Action::Administer, &context.name_for_rules(&extensions, request.parent)?)?;
        }
        self.check_quota(request.quota_bytes)?;
        let new = JournalRecord {
            name: name.as_str().to_owned(),
            policy,
            quota_bytes: request.quota_bytes,
            lineage: request.lineage,
            generation: request.generation,
            first: request.first,
            parent: request.parent,
            ..JournalRecord::default()
        };
        let (id, record, created) = context.groups.create(new).await.map_err(status_of)?;
        Ok(Response::new(wire::CreateReply { journal: Some(journal_info(id, Some(&record))), created }))
    }

    async fn delete(&self, request: Request<wire::DeleteRequest>) -> Result<Response<wire::DeleteReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let id = self.administered(&extensions, &request.name).await?;
        self.0.open()?.groups.delete(id).await.map_err(status_of)?;
        Ok(Response::new(wire::DeleteReply {}))
    }

    async fn list(&self, request: Request<wire::ListRequest>) -> Result<Response<wire::ListReply>, Status> {
        let (_, extensions, _) = request.into_parts();
        let context = self.0.open()?;
        context.groups.caught_up().await?;
        let journals = context.groups.with_catalogue(|catalogue| catalogue.journals.clone());
        // Each checkpoint is stored in a journal of its own. Leave those journals out, because `Describe` shows a
        // checkpoint with the journal that it belongs to.
        let journals = journals.iter().filter(|(_, record)| record.checkpoint.is_none());
        let visible = journals.filter(|(id, _)| context.shows(caller(&extensions), **id));
        let journals = visible.map(|(id, record)| journal_info(*id, Some(record))).collect();
        Ok(Response::new(wire::ListReply { journals }))
    }

    async fn set_quota(
        &self,
        request: Request<wire::SetQuotaRequest>,
    ) -> Result<Response<wire::SetQuotaReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let id = self.administered(&extensions, &request.name).await?;
        self.check_quota(request.quota_bytes)?;
        let record = self.0.open()?.groups.set_quota(id, request.quota_bytes).await.map_err(status_of)?;
        Ok(Response::new(wire::SetQuotaReply { journal: Some(journal_info(id, Some(&record))) }))
    }

    async fn begin_checkpoint(
        &self,
        request: Request<wire::BeginCheckpointRequest>,
    ) -> Result<Response<wire::BeginCheckpointReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let wire::BeginCheckpointRequest { journal_id, replaces, bytes_max } = request;
        let groups = self.groups_for_checkpoint(&extensions, journal_id)?;
        if bytes_max == 0 {
            return Err(Refusal::new(Reason::Invalid, "the maximum size of the checkpoint is missing").into());
        }
        let checkpoint_id = groups.begin_checkpoint(journal_id, replaces, bytes_max).await.map_err(status_of)?;
        Ok(Response::new(wire::BeginCheckpointReply { checkpoint_id }))
    }

    async fn finish_checkpoint(
        &self,
        request: Request<wire::FinishCheckpointRequest>,
    ) -> Result<Response<wire::FinishCheckpointReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let wire::FinishCheckpointRequest { journal_id, checkpoint_id, checkpoint } = request;
        let groups = self.groups_for_checkpoint(&extensions, journal_id)?;
        let invalid = |why: &str| Refusal::new(Reason::Invalid, why);
        let wire::RegisteredCheckpoint { position, end, bytes, hash, .. } =
            checkpoint.ok_or_else(|| invalid("the metadata of the checkpoint is missing"))?;
        let hash = <[u8; 16]>::try_from(&hash[..]).map_err(|_| invalid("the content hash is not 16 bytes long"))?;
        let registered = Registered { position, end, bytes, hash, time_ms: 0 };
        groups.finish_checkpoint(journal_id, checkpoint_id, registered).await.map_err(status_of)?;
        Ok(Response::new(wire::FinishCheckpointReply {}))
    }
}

impl CatalogueService {
    /// Checks that the caller may append to the journal and trim it, and returns this node's Raft groups. Checkpoint
    /// calls need both permissions, because a checkpoint replaces the entries that it covers.
    fn groups_for_checkpoint(&self, extensions: &Extensions, journal: u64) -> Result<Arc<Groups>, Refusal> {
        let context = self.0.open()?;
        let name = context.name_for_rules(extensions, journal)?;
        context.allow(extensions, Action::Trim, &name)?;
        context.allow(extensions, Action::Append, &name)?;
        Ok(context.groups)
    }

    /// The id of the journal that has this name now, if the caller may administer it.
    async fn administered(&self, extensions: &Extensions, name: &str) -> Result<u64, Refusal> {
        let context = self.0.open()?;
        let id_of = |name: &str| context.groups.with_catalogue(|catalogue| catalogue.by_name(name).map(|(id, _)| id));
        // Check the access rules first, because a caller without permission must not learn whether the journal exists.
        context.allow(extensions, Action::Administer, &context.asked_name_for_rules(extensions, name))?;
        context.groups.caught_up().await?;
        let id = id_of(name).ok_or_else(|| refusal::no_such_journal(format!("named `{name}`")))?;
        // Check the rules again, because the first check may have used the wrong name. A child journal has the rules of
        // its parent, but this node may not have known the journal and its parent before catching up.
        context.allow(extensions, Action::Administer, &context.name_for_rules(extensions, id)?)?;
        Ok(id)
    }

    /// The smallest quota is two segments, because a trim removes whole segments and never the one that is being
    /// written. A journal with a smaller quota could fill up permanently.
    fn check_quota(&self, bytes: u64) -> Result<(), Refusal> {
        let least = 2 * self.0.open()?.groups.shared().options.segment_bytes;
        if bytes == 0 || bytes >= least {
            return Ok(());
        }
        let message = format!("a quota of {bytes} bytes is too small: the minimum is two segments, {least} bytes");
        Err(Refusal::new(Reason::Invalid, message))
    }
}

fn invalid(error: proto::InvalidName) -> Refusal {
    Refusal::new(Reason::Invalid, error.to_string())
}

#[cfg(test)]
mod tests {
    use proto::journal::catalogue_server::Catalogue as _;
    use tokio::sync::watch;

    use super::*;

    /// The node of this test is still starting. So if a request passed the check of the policy, it would get a
    /// different refusal: that the node is not ready.
    #[tokio::test]
    async fn a_request_with_an_unknown_trim_policy_is_refused() {
        let service = CatalogueService(ServiceGate::new(watch::channel(None).1, watch::channel(false).1));
        for policy in [-1, 3, i32::MAX] {
            let request = wire::CreateRequest { name: "audit".into(), policy, ..Default::default() };
            let refused = service.create(Request::new(request)).await.expect_err("the policy is unknown");
            assert_eq!(refused.code(), tonic::Code::InvalidArgument, "{refused:?}");
            assert_eq!(refused.message(), format!("this node does not know the trim policy {policy}"));
        }
    }
}
