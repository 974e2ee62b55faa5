//! The gRPC service `Journal`: appends, reads and trims entries, and closes journals.

use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use proto::JournalId;
use proto::journal::{self as wire, describe_request, journal_server, tail_reply};
use tonic::{Request, Response, Status, Streaming};

use super::{
    ServiceContext, ServiceGate, append, caller, checkpoints, denied, journal_info, status_of,
};
use crate::api::clients::{BudgetKind, CallCharges, ClientAccount, MemoryCharge};
use crate::api::readers::TailReaderRegistration;
use crate::api::rules::{AccessAction, StreamPermission};
use crate::journal::{CommittedRun, RaftGroup, TailCursor, TailEnd};
use crate::raft::{ConfirmedTail, writers_out};
use crate::refusal::{self, Refusal, RefusalReason};
use crate::state::{JournalRecord, TrimPolicy};
use journal_log::{LogEntry, WriterNameTable};

#[derive(Clone)]
pub struct JournalService(pub ServiceGate);

#[tonic::async_trait]
impl journal_server::Journal for JournalService {
    type AppendStream = BoxStream<'static, Result<wire::AppendReply, Status>>;
    type TailStream = BoxStream<'static, Result<wire::TailReply, Status>>;

    async fn append(
        &self,
        request: Request<Streaming<wire::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let (_, extensions, mut requests) = request.into_parts();
        let first = requests.message().await?;
        let first = first.ok_or_else(|| {
            Status::invalid_argument("the append stream ended before any message")
        })?;
        let id = first.journal_id;
        if id == JournalId::SYSTEM.0 {
            let message = "the first message must give a journal's id; 0 is the catalogue, which takes no entries";
            return Err(Refusal::new(RefusalReason::Invalid, message).into());
        }
        let (group, permission) =
            self.0
                .open()?
                .group_for_stream(&extensions, AccessAction::Append, id)?;
        if let Some(mark) = first.mark {
            group.find_mark(mark.into(), false).await?;
        }
        let charges = extensions.get::<CallCharges>().cloned().unwrap_or_default();
        let writer = caller(&extensions).writer();
        let may_copy = self.0.open()?.may_copy(caller(&extensions), id);
        let replies = append::serve(
            &group, permission, writer, may_copy, charges, first, requests,
        )?;
        Ok(Response::new(replies.boxed()))
    }

    async fn tail(
        &self,
        request: Request<wire::TailRequest>,
    ) -> Result<Response<Self::TailStream>, Status> {
        let (_, extensions, request) = request.into_parts();
        let context = self.0.open()?;
        let (group, permission) =
            context.group_for_stream(&extensions, AccessAction::Read, request.journal_id)?;
        let name = extensions
            .get()
            .map_or("", |client: &Arc<ClientAccount>| client.name());
        let charges = CallCharges::default();
        let reading = Reading {
            reader: context
                .readers
                .begin(request.journal_id, name, request.from),
            cursor: group.tail(request.from).after(request.mark.map(Into::into)),
            permission,
            context: self.0.clone(),
            client: extensions.get().cloned(),
            charges: charges.clone(),
        };
        let mut response = Response::new(tail(reading).boxed());
        response.extensions_mut().insert(charges);
        response
            .extensions_mut()
            .insert(BudgetKind::of_runs(group.intake()));
        Ok(response)
    }

    async fn check_tail(
        &self,
        request: Request<wire::CheckTailRequest>,
    ) -> Result<Response<wire::CheckTailReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let group = if request.journal_id == JournalId::SYSTEM.0 {
            // The catalogue's tail needs no permission. Nodes and adapters ask for it in order to
            // follow the catalogue, and the reply reveals only positions and a term, but no
            // content.
            self.0.open()?.groups.system().clone()
        } else {
            self.0
                .open()?
                .group(&extensions, AccessAction::Read, request.journal_id)?
        };
        let confirmed @ ConfirmedTail { start, tail, term } = if request.no_wait {
            group.check_tail_without_waiting().await?
        } else if request.follower_may_answer {
            group.check_tail_anywhere().await?
        } else {
            group.check_tail().await?
        };
        if let Some(mark) = request.mark {
            group.check_mark(mark.into(), confirmed)?;
        }
        Ok(Response::new(wire::CheckTailReply {
            tail,
            start,
            term,
            mark: group.mark_of(confirmed).map(Into::into),
        }))
    }

    async fn trim(
        &self,
        request: Request<wire::TrimRequest>,
    ) -> Result<Response<wire::TrimReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let group = self
            .0
            .open()?
            .group(&extensions, AccessAction::Trim, request.journal_id)?;
        let record = self
            .0
            .open()?
            .groups
            .with_catalogue(|catalogue| catalogue.journals.get(&group.id()).cloned());
        // `record` is `None` for `system`, because the catalogue does not list its own group. That
        // group trims itself.
        if let Some(why) = record.and_then(|record| why_not_trimmable(&record)) {
            return Err(Refusal::new(RefusalReason::Invalid, why).into());
        }
        let start = group.trim(request.before).await.map_err(status_of)?;
        Ok(Response::new(wire::TrimReply { start }))
    }

    async fn close(
        &self,
        request: Request<wire::CloseRequest>,
    ) -> Result<Response<wire::CloseReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let context = self.0.open()?;
        let group = context.group(&extensions, AccessAction::Administer, request.journal_id)?;
        // A checkpoint is not closed, because its readers expect it to stay as it was registered.
        let is_named = |it: &JournalRecord| it.checkpoint.is_none();
        if !context
            .groups
            .with_catalogue(|catalogue| catalogue.journals.get(&group.id()).is_some_and(is_named))
        {
            return Err(Refusal::new(
                RefusalReason::Invalid,
                "neither the catalogue nor a checkpoint can be closed",
            )
            .into());
        }
        Ok(Response::new(wire::CloseReply {
            tail: group.end().await.map_err(status_of)?,
        }))
    }

    async fn describe(
        &self,
        request: Request<wire::DescribeRequest>,
    ) -> Result<Response<wire::DescribeReply>, Status> {
        let (_, extensions, request) = request.into_parts();
        let id = match request.which {
            Some(describe_request::Which::Id(id)) => id,
            Some(describe_request::Which::Name(name)) => {
                let context = self.0.open()?;
                context.allow_any(
                    &extensions,
                    &context.asked_name_for_rules(&extensions, &name),
                )?;
                let id = context
                    .groups
                    .with_catalogue(|catalogue| catalogue.by_name(&name).map(|(id, _)| id));
                id.ok_or_else(|| refusal::no_such_journal(format!("named `{name}`")))?
            }
            None => {
                return Err(
                    Refusal::new(RefusalReason::Invalid, "name a journal, or give its id").into(),
                );
            }
        };
        // Any permission is enough, because clients open journals with this call, including clients
        // that may only append or only trim.
        let group = self.0.open()?.any_group(&extensions, id)?;
        Ok(Response::new(describe(&self.0.open()?, &group)))
    }

    async fn describe_history(
        &self,
        request: Request<wire::DescribeHistoryRequest>,
    ) -> Result<Response<wire::HeldHistory>, Status> {
        super::history::describe(self.0.open()?, request).await
    }

    async fn read_history(
        &self,
        request: Request<wire::ReadHistoryRequest>,
    ) -> Result<Response<wire::TailReply>, Status> {
        super::history::read(self.0.open()?, request).await
    }
}

/// Why clients cannot trim this journal. None if they can.
fn why_not_trimmable(record: &JournalRecord) -> Option<&'static str> {
    match record.policy {
        TrimPolicy::Free => None,
        TrimPolicy::Checkpointed if record.checkpoint.is_some() => {
            Some("a checkpoint is never trimmed, only replaced")
        }
        TrimPolicy::Checkpointed => Some(
            "this journal is trimmed automatically, up to the older of its two newest checkpoints, once all voters \
             that answer hold that one",
        ),
    }
}

fn describe(context: &ServiceContext, group: &Arc<RaftGroup>) -> wire::DescribeReply {
    let progress = group.progress();
    let status = group.status();
    let record = context
        .groups
        .with_catalogue(|catalogue| catalogue.journals.get(&group.id()).cloned());
    let shared = context.groups.shared();
    let address = |(node, member): (u64, crate::state::GroupMember)| wire::NodeAddress {
        node_id: node,
        address: shared.peers.located(node, member).address,
    };
    wire::DescribeReply {
        journal: Some(journal_info(group.id(), record.as_ref())),
        start: progress.start,
        tail: progress.end(),
        closed: progress.closed_at.is_some(),
        term: status.term,
        leader: status.leader.map(address),
        cluster_id: format!("{:032x}", shared.cluster()),
        node_id: shared.node(),
        nodes: status.nodes.into_iter().map(address).collect(),
        entry_bytes_max: group.limits().entry_bytes as u64,
        disk_bytes: group.replica().log().bytes_above(0),
        checkpoints: checkpoints(&context.groups, group),
    }
}

/// One tail stream.
struct Reading {
    reader: TailReaderRegistration,
    cursor: TailCursor,
    permission: StreamPermission,
    context: ServiceGate,
    client: Option<Arc<ClientAccount>>,
    /// Each run is charged to the client's memory budget until it is sent. This field holds the
    /// charge until the run is encoded. The response body then takes the charge out and attaches it
    /// to the encoded bytes.
    charges: CallCharges,
}

/// Sends runs, and finally a message that says why the stream ends. A failure of this node ends the
/// stream with a gRPC status instead.
fn tail(reading: Reading) -> impl Stream<Item = Result<wire::TailReply, Status>> + Send {
    stream::unfold(Some(reading), |reading| async {
        let mut reading = reading?;
        let next = tokio::select! {
            biased;
            next = charged(&mut reading.cursor, reading.client.as_ref(), LogEntry::weight) => next,
            // End the stream when this node is removed from its cluster, because no more entries
            // will arrive.
            () = reading.context.closed() => return Some((Err(refusal::removed().into()), None)),
        };
        if let Err(why) = reading.permission.check() {
            return Some((Err(denied(why).into()), None));
        }
        let kind = match next {
            Ok((run, charge)) => {
                if let Some(charge) = charge {
                    reading.charges.add(charge);
                }
                reading.reader.sent(run.to);
                return Some((
                    Ok(reply(tail_reply::Kind::Run(run_out(run)))),
                    Some(reading),
                ));
            }
            Err(TailEnd::Gap { start }) => tail_reply::Kind::Gap(wire::Gap { start }),
            Err(TailEnd::Behind { holds_from }) => {
                tail_reply::Kind::Behind(wire::Behind { holds_from })
            }
            Err(TailEnd::Failed(why)) => return Some((Err(Status::data_loss(why)), None)),
            Err(TailEnd::Closed) => return Some((Err(refusal::closed().into()), None)),
            Err(TailEnd::Refused(refusal)) => return Some((Err(refusal.into()), None)),
            Err(TailEnd::Stopped) => return Some((Err(refusal::shutting_down().into()), None)),
        };
        Some((Ok(reply(kind)), None))
    })
}

/// Reads the next run, and charges its size to the client's memory budget. If the budget is used
/// up, this drops the run, waits for budget, and reads the run again. The run is dropped because
/// each waiting stream would otherwise hold memory that no budget counts. `cost` gives the bytes to
/// charge for an entry.
pub(super) async fn charged(
    cursor: &mut TailCursor,
    client: Option<&Arc<ClientAccount>>,
    cost: fn(&LogEntry) -> usize,
) -> Result<(CommittedRun, Option<MemoryCharge>), TailEnd> {
    let run = cursor.next().await?;
    let Some(client) = client else {
        return Ok((run, None));
    };
    let bytes: usize = run.entries.iter().map(cost).sum();
    let budget = BudgetKind::of_runs(cursor.intake());
    if let Some(charge) = client.try_charge(budget, bytes) {
        return Ok((run, Some(charge)));
    }
    cursor.go_back(run.from);
    drop(run);
    let charge = client.clone().charge(budget, bytes).await;
    let mut run = cursor.next().await?;
    // The second read may include entries that arrived during the wait. The charge covers only the
    // size of the first read, so leave those entries to the next run.
    let mut weight = 0;
    let surplus = run.entries.iter().position(|entry| {
        weight += cost(entry);
        weight > bytes
    });
    if let Some(surplus) = surplus {
        run.to = run.entries[surplus].id.position;
        run.entries.truncate(surplus);
        cursor.go_back(run.to);
    }
    Ok((run, Some(charge)))
}

fn reply(kind: tail_reply::Kind) -> wire::TailReply {
    wire::TailReply { kind: Some(kind) }
}

pub(super) fn run_out(run: CommittedRun) -> wire::TailRun {
    let mut writers = WriterNameTable::default();
    let entry = |entry: LogEntry| wire::TailEntry {
        position: entry.id.position,
        payload: entry.body,
        crc: entry.crc,
        time_ms: entry.stamp.time_ms(),
        writer: writers.number_of(entry.stamp.writer()),
    };
    wire::TailRun {
        from: run.from,
        to: run.to,
        entries: run.entries.into_iter().map(entry).collect(),
        writers: writers_out(&writers),
        watermark: run.watermark,
        term: run.term,
        mark: run.mark.map(Into::into),
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::watch;

    use super::*;
    use crate::api::caller::CallerIdentity;
    use crate::api::clients::one_client;
    use crate::api::readers::TailReaders;
    use crate::api::rules::AccessRules;
    use crate::journal::{IntakePolicy, test_group};

    #[tokio::test]
    async fn runs_of_a_tail_are_charged_to_its_client() {
        let (_shared, group) = test_group::open().await;
        test_group::append(&group, vec![7; 1000].into()).await;
        let client = one_client();
        let mut cursor = group.tail(1);
        let (run, charge) = charged(&mut cursor, Some(&client), LogEntry::weight)
            .await
            .unwrap();
        assert_eq!(run.entries.len(), 1);
        assert!(client.try_charge(BudgetKind::Reads, usize::MAX).is_none());
        drop(charge);

        let all = client.try_charge(BudgetKind::Reads, usize::MAX).unwrap();
        cursor.go_back(run.from);
        let mut waits = std::pin::pin!(charged(&mut cursor, Some(&client), LogEntry::weight));
        assert!(
            futures::poll!(&mut waits).is_pending(),
            "the run must wait for budget"
        );
        drop(all);
        assert_eq!(waits.await.unwrap().0.entries, run.entries);
    }

    #[tokio::test]
    async fn an_adapters_tail_does_not_wait_for_other_readers() {
        let (_shared, group) = test_group::open().await;
        test_group::append(&group, vec![7; 1000].into()).await;
        group.set_intake(IntakePolicy::Entries {
            quota_bytes: 0,
            policy: TrimPolicy::Checkpointed,
        });
        let client = one_client();
        let _unsent = client.try_charge(BudgetKind::Reads, usize::MAX).unwrap();
        let mut cursor = group.tail(1);
        let read = charged(&mut cursor, Some(&client), LogEntry::weight);
        let read = tokio::time::timeout(local_cluster::PATIENCE, read).await;
        let (run, _charge) = read.expect("the run must not wait").unwrap();
        assert_eq!(run.entries.len(), 1);
    }

    #[tokio::test]
    async fn a_run_that_grows_while_it_waits_sends_only_what_is_charged() {
        let (_shared, group) = test_group::open().await;
        test_group::append(&group, vec![7; 1000].into()).await;
        let client = one_client();
        let mut cursor = group.tail(1);
        let small = cursor.next().await.unwrap();
        cursor.go_back(small.from);
        let all = client.try_charge(BudgetKind::Reads, usize::MAX).unwrap();
        let mut waits = Box::pin(charged(&mut cursor, Some(&client), LogEntry::weight));
        assert!(futures::poll!(&mut waits).is_pending());
        test_group::append(&group, vec![8; 100_000].into()).await;
        drop(all);
        let (run, _charge) = waits.await.unwrap();
        assert_eq!(run.entries, small.entries);
        let next = cursor.next().await.unwrap();
        assert_eq!(
            (next.from, next.entries[0].body.len()),
            (run.to, 100_000),
            "no entry may be skipped"
        );
    }

    /// If the client is not reading, a run stays unsent, but the transport already asks for the
    /// next run. That request must not release the charge of the unsent run.
    #[tokio::test]
    async fn a_run_stays_charged_while_the_next_one_is_awaited() {
        let (_shared, group) = test_group::open().await;
        test_group::append(&group, vec![7; 1000].into()).await;
        let client = one_client();
        let charges = CallCharges::default();
        let (_context, context) = watch::channel(None);
        let (_removed, removed) = watch::channel(false);
        let reading = Reading {
            reader: TailReaders::default().begin(1, "", 1),
            cursor: group.tail(1),
            permission: AccessRules::open(None)
                .permit(&CallerIdentity::Anonymous, AccessAction::Read, "a")
                .unwrap(),
            context: ServiceGate::new(context, removed),
            client: Some(client.clone()),
            charges: charges.clone(),
        };
        let mut runs = std::pin::pin!(tail(reading));
        runs.next().await.unwrap().unwrap();
        assert!(futures::poll!(runs.next()).is_pending());
        assert!(
            client.try_charge(BudgetKind::Reads, usize::MAX).is_none(),
            "an unsent run must stay charged"
        );
        drop(charges.take());
        assert!(client.try_charge(BudgetKind::Reads, usize::MAX).is_some());
    }
}
