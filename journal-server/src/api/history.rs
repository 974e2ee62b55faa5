//! The calls of the service `Journal` that read a journal's history.

use std::sync::Arc;

use journal_log::LogEntry;
use proto::BranchMark;
use proto::journal::{self as wire, tail_reply};
use tonic::{Request, Response, Status};

use super::ServiceContext;
use super::journal::run_out;
use crate::api::clients::{BudgetKind, CallCharges, ClientAccount};
use crate::api::rules::AccessAction;
use crate::journal::{CommittedRun, RaftGroup};
use crate::node::reach;
use crate::raft::terms::checksum;

pub(super) async fn describe(
    context: ServiceContext,
    request: Request<wire::DescribeHistoryRequest>,
) -> Result<Response<wire::HeldHistory>, Status> {
    let (_, extensions, request) = request.into_parts();
    let journal = context.group(&extensions, AccessAction::Read, request.journal_id)?;
    let held = reach::describe(&context.groups, &journal).await;
    Ok(Response::new(held.unwrap_or_default()))
}

pub(super) async fn read(
    context: ServiceContext,
    request: Request<wire::ReadHistoryRequest>,
) -> Result<Response<wire::TailReply>, Status> {
    let (_, extensions, request) = request.into_parts();
    let journal = context.group(&extensions, AccessAction::Read, request.journal_id)?;
    if let Some(mark) = request.mark {
        journal.find_mark(mark.into(), false).await?;
    }
    // Backpressure: the answer counts against the client's memory budget until it is sent.
    let max_bytes = journal.limits().tail_run_bytes;
    let charges = CallCharges::default();
    if let Some(client) = extensions.get::<Arc<ClientAccount>>().cloned() {
        charges.add(client.charge(BudgetKind::Reads, max_bytes).await);
    }
    let checkpoint = Some(request.checkpoint_id).filter(|id| *id != 0);
    let positions = request.from..request.to;
    let entries = reach::read(&context.groups, &journal, checkpoint, positions, max_bytes).await;
    // The history is never repaired, so the reader must ask another node.
    let entries = entries.unwrap_or_else(|error| {
        tracing::warn!(
            journal = journal.name(),
            "a part of the history cannot be read on this node: {error}"
        );
        Vec::new()
    });
    let kind = match run_of(&journal, entries, checkpoint.is_none()) {
        Some(run) => tail_reply::Kind::Run(run_out(run)),
        None => tail_reply::Kind::Gap(wire::Gap {
            start: journal.progress().start,
        }),
    };
    let mut response = Response::new(wire::TailReply { kind: Some(kind) });
    response.extensions_mut().insert(charges);
    Ok(response)
}

/// Makes a run of the entries of the first term, as a tail stream does. Only the journal's own
/// entries have a mark, and the pieces of a checkpoint have none.
fn run_of(journal: &RaftGroup, mut entries: Vec<LogEntry>, has_mark: bool) -> Option<CommittedRun> {
    let first = entries.first()?.id;
    entries.retain(|entry| entry.id.term == first.term);
    let last = entries.last()?;
    let to = last.id.position + 1;
    let mark = journal.mark_at(last.id.position).filter(|_| has_mark);
    let mark = mark.map(|mark| BranchMark {
        checksum: checksum(last),
        ..mark
    });
    entries.retain(LogEntry::is_from_client);
    Some(CommittedRun {
        from: first.position,
        to,
        entries,
        watermark: to,
        term: first.term,
        mark,
    })
}
