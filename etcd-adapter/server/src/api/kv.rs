//! etcd's KV service: ranges, puts, deletes, Txns and compactions.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use etcd_memory::answers::with_current_payer;
use etcd_memory::{HeldResponseMemory, ResponseMemoryClaim, SendProgress};
use etcd_replica::metrics::RequestKind;
use etcd_replica::metrics::slow_requests;
use etcd_replica::view::{RangePage, ReadOnlyTxnAnswer};
use futures::future::BoxFuture;
use futures::{FutureExt, Stream};
use prost::Message;
use proto::etcd::kv_server::Kv;
use proto::etcd::response_op::Response as OpResponse;
use proto::etcd::*;
use tokio::sync::mpsc;
use tonic::{Code, Request, Response, Status};

use super::{
    ResponseAttempt, ResponseWithMemoryClaim, SharedApiState, answer_of, convert, status,
    status_of_invalid, status_of_read, unexpected, watch_cache,
};
use crate::auth::Credentials;
use etcd_state::command::{self, Caller, Command, Op, SortOrder, SortTarget, Txn};
use etcd_state::mvcc::{CommandAnswer, OpAnswer, OpResult, Revision, TxnAnswer};

/// Number of keys in the first piece of a streamed range. Later pieces grow until they fill a
/// message.
const STREAM_KEYS: i64 = 10;

/// The state that a read must show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Consistency {
    /// Every write that was acknowledged before the read began.
    Linearizable,
    /// Any state that is not older than one which this adapter's clients have seen.
    Serializable,
}

impl Consistency {
    fn of_range(request: &RangeRequest) -> Consistency {
        if request.serializable {
            Consistency::Serializable
        } else {
            Consistency::Linearizable
        }
    }

    /// A Txn is serializable if all its ranges are. A Txn with only comparisons is linearizable,
    /// because it has no range that asks for a serializable read.
    fn of_txn(request: &TxnRequest) -> Consistency {
        use proto::etcd::request_op::Request;
        let is_serializable = |op: &RequestOp| match &op.request {
            Some(Request::RequestRange(range)) => range.serializable,
            _ => false,
        };
        let mut ops = request.success.iter().chain(&request.failure).peekable();
        if ops.peek().is_some() && ops.all(is_serializable) {
            Consistency::Serializable
        } else {
            Consistency::Linearizable
        }
    }
}

#[derive(Clone)]
pub struct KvService(pub Arc<SharedApiState>);

impl SharedApiState {
    /// Answers a range request. The read is linearizable unless the request says otherwise, and a
    /// learner refuses linearizable reads.
    pub async fn range(
        &self,
        client: &Credentials,
        request: RangeRequest,
    ) -> Result<ResponseWithMemoryClaim<RangeResponse>, Status> {
        if !request.serializable && self.replica.is_learner() {
            return Err(status::NOT_SUPPORTED_FOR_LEARNER.into());
        }
        let key = request.key.clone();
        let began = tokio::time::Instant::now();
        let answer = self.range_unmeasured(client, request).await;
        self.metrics.ranges.add(1);
        let took = began.elapsed();
        self.metrics
            .request(RequestKind::Range, answer.is_ok(), took, &key);
        match &answer {
            Ok(_) => self.metrics.ranges_done.observe(took),
            Err(_) => self.metrics.ranges_failed.observe(took),
        }
        answer
    }

    async fn range_unmeasured(
        &self,
        client: &Credentials,
        request: RangeRequest,
    ) -> Result<ResponseWithMemoryClaim<RangeResponse>, Status> {
        let consistency = Consistency::of_range(&request);
        let range = convert::range(request);
        command::validate_range(&range).map_err(status_of_invalid)?;
        self.confirm_before_read(client, consistency).await?;
        let caller = self.may_read(client, &range).await?;
        let mut attempt = self.attempt(self.memory.answers.claim(), status::TOO_MANY_REQUESTS);
        let response = loop {
            let page = self
                .replica
                .view
                .range(&range, attempt.claim())
                .await
                .map_err(status_of_read)?;
            if let Some(response) = attempt.finish(page).await? {
                break response;
            }
        };
        self.check_unchanged(&caller)?;
        let page = &response.message;
        assert_snapshot(page);
        if consistency == Consistency::Linearizable
            && self.config.prompt_progress
            && let Some(keys) = watch_cache::after_read(&range, page)
        {
            self.replica.hub.prompt(&keys, page.revision);
        }
        Ok(response.map(|page| self.range_response(page)))
    }

    /// Waits until this adapter has the state that a read must show. A serializable read may show
    /// an older state, but none older than the clients have seen during a failover.
    async fn confirm_before_read(
        &self,
        client: &Credentials,
        consistency: Consistency,
    ) -> Result<(), Status> {
        let is_behind = || match &client.forwarded {
            Some(seen) => seen.is_above(self.replica.view.applied()),
            None => self.replica.is_behind_its_clients(),
        };
        match consistency {
            Consistency::Serializable if !is_behind() => Ok(()),
            Consistency::Serializable | Consistency::Linearizable => self.confirm().await,
        }
    }

    async fn may_read(
        &self,
        client: &Credentials,
        range: &command::Range,
    ) -> Result<Caller, Status> {
        let caller = self
            .permitted(client, |state, caller| {
                state
                    .auth()
                    .check_read(caller, &range.key, &range.range_end)
            })
            .await?;
        self.check_place(|state| state.check_place(&range.key, &range.range_end))?;
        Ok(caller)
    }

    fn range_response(&self, page: RangePage) -> RangeResponse {
        RangeResponse {
            header: Some(self.header(page.revision)),
            kvs: page.kvs,
            more: page.more,
            count: page.count,
        }
    }

    pub async fn put(
        &self,
        client: &Credentials,
        request: PutRequest,
    ) -> Result<ResponseWithMemoryClaim<PutResponse>, Status> {
        let bytes = request.encoded_len();
        match answer_of(
            self.propose(client, Command::Put(convert::put(request)), bytes)
                .await?,
        )? {
            (revision, CommandAnswer::Put { prev }) => {
                let header = Some(self.header(revision));
                let mut attempt = self.attempt_after_apply();
                loop {
                    let prev_kv = self
                        .replica
                        .view
                        .replaced(prev.as_slice(), revision, attempt.claim())
                        .await
                        .map_err(status_of_read)?
                        .pop();
                    if let Some(response) = attempt.finish(PutResponse { header, prev_kv }).await? {
                        return Ok(response);
                    }
                }
            }
            (_, other) => Err(unexpected(&other)),
        }
    }

    pub async fn delete_range(
        &self,
        client: &Credentials,
        request: DeleteRangeRequest,
    ) -> Result<ResponseWithMemoryClaim<DeleteRangeResponse>, Status> {
        let bytes = request.encoded_len();
        let command = Command::DeleteRange(convert::delete_range(request));
        match answer_of(self.propose(client, command, bytes).await?)? {
            (revision, CommandAnswer::DeleteRange { deleted, prev }) => {
                let header = Some(self.header(revision));
                let mut attempt = self.attempt_after_apply();
                loop {
                    let prev_kvs = self
                        .replica
                        .view
                        .replaced(&prev, revision, attempt.claim())
                        .await
                        .map_err(status_of_read)?;
                    if let Some(response) = attempt
                        .finish(DeleteRangeResponse {
                            header,
                            deleted,
                            prev_kvs,
                        })
                        .await?
                    {
                        return Ok(response);
                    }
                }
            }
            (_, other) => Err(unexpected(&other)),
        }
    }

    pub async fn txn(
        &self,
        client: &Credentials,
        request: TxnRequest,
    ) -> Result<ResponseWithMemoryClaim<TxnResponse>, Status> {
        let bytes = request.encoded_len();
        let consistency = Consistency::of_txn(&request);
        let txn = convert::txn(request);
        if !is_read_only(&txn) {
            let needed_on_conflict = watch_cache::key_needed_on_conflict(&txn);
            return match answer_of(self.propose(client, Command::Txn(txn), bytes).await?)? {
                (revision, CommandAnswer::Txn(answer)) => {
                    if !answer.succeeded
                        && self.config.prompt_progress
                        && let Some(key) = needed_on_conflict
                    {
                        for keys in watch_cache::holding(&key) {
                            self.replica.hub.prompt(&keys, revision);
                        }
                    }
                    let mut attempt = self.attempt_after_apply();
                    loop {
                        let response = self
                            .txn_response(revision, &answer, attempt.claim())
                            .await?;
                        if let Some(response) = attempt.finish(response).await? {
                            return Ok(response);
                        }
                    }
                }
                (_, other) => Err(unexpected(&other)),
            };
        }
        let command = Command::Txn(txn);
        command::validate(&command, self.config.limits.txn_ops).map_err(status_of_invalid)?;
        let key = slow_requests::key(&command);
        let Command::Txn(txn) = command else {
            unreachable!("the command was built from a Txn above")
        };
        let began = tokio::time::Instant::now();
        let answer = self.read_txn(client, &txn, consistency).await;
        self.metrics.request(
            RequestKind::ReadonlyTxn,
            answer.is_ok(),
            began.elapsed(),
            &key,
        );
        answer
    }

    async fn read_txn(
        &self,
        client: &Credentials,
        txn: &Txn,
        consistency: Consistency,
    ) -> Result<ResponseWithMemoryClaim<TxnResponse>, Status> {
        self.confirm_before_read(client, consistency).await?;
        let caller = self
            .permitted(client, |state, caller| state.check_txn(caller, txn))
            .await?;
        self.check_place(|state| state.check_txn_place(txn))?;
        let mut attempt = self.attempt(self.memory.answers.claim(), status::TOO_MANY_REQUESTS);
        let response = loop {
            let read = self
                .replica
                .view
                .txn(txn, attempt.claim())
                .await
                .map_err(status_of_read)?;
            if let Some(response) = attempt.finish(read).await? {
                break response;
            }
        };
        self.check_unchanged(&caller)?;
        for page in &response.message.pages {
            debug_assert_eq!(
                page.revision, response.message.revision,
                "the ranges of a Txn are read at different revisions"
            );
            assert_snapshot(page);
        }
        Ok(response.map(
            |ReadOnlyTxnAnswer {
                 revision,
                 succeeded,
                 pages,
             }| TxnResponse {
                header: Some(self.header(revision)),
                succeeded,
                responses: pages
                    .into_iter()
                    .map(|page| range_op_response(revision, page))
                    .collect(),
            },
        ))
    }

    /// Compacts. After the response, no revision below this one is readable; its disk space is
    /// reclaimed later.
    pub async fn compact(
        &self,
        client: &Credentials,
        request: CompactionRequest,
    ) -> Result<CompactionResponse, Status> {
        let CompactionRequest { revision, .. } = request;
        // A client without permission must get the permission error even if an alarm is active. So
        // check the permission here, because `propose_as` checks for alarms first.
        self.check_root(client).await?;
        match answer_of(
            self.propose_as(client, Command::Compact { revision })
                .await?,
        )? {
            (revision, CommandAnswer::Compact) => Ok(CompactionResponse {
                header: Some(self.header(revision)),
            }),
            (_, other) => Err(unexpected(&other)),
        }
    }

    /// Starts building the response to an applied command. If the wait for memory times out, the
    /// client gets `TIMEOUT`, which means that the outcome is unknown. Reads return
    /// `TOO_MANY_REQUESTS` instead, but here that error would wrongly say that the command had no
    /// effect.
    fn attempt_after_apply(&self) -> ResponseAttempt {
        self.attempt(self.memory.answers.claim(), status::TIMEOUT)
    }

    async fn txn_response(
        &self,
        revision: Revision,
        answer: &TxnAnswer,
        claim: &mut ResponseMemoryClaim,
    ) -> Result<TxnResponse, Status> {
        Ok(TxnResponse {
            header: Some(self.header(revision)),
            ..self.txn_body(revision, answer, claim).await?
        })
    }

    async fn txn_body(
        &self,
        revision: Revision,
        answer: &TxnAnswer,
        claim: &mut ResponseMemoryClaim,
    ) -> Result<TxnResponse, Status> {
        let mut responses = Vec::with_capacity(answer.ops.len());
        for op in &answer.ops {
            responses.push(self.op_response(revision, op, claim).await?);
        }
        Ok(TxnResponse {
            header: None,
            succeeded: answer.succeeded,
            responses,
        })
    }

    /// The response of a nested Txn. Boxed because it is recursive.
    fn nested<'a>(
        &'a self,
        revision: Revision,
        answer: &'a TxnAnswer,
        claim: &'a mut ResponseMemoryClaim,
    ) -> BoxFuture<'a, Result<TxnResponse, Status>> {
        self.txn_body(revision, answer, claim).boxed()
    }

    /// The response of one operation in a Txn. As in etcd, the response's header contains only a
    /// revision. If the operation is a nested Txn, the header is empty.
    async fn op_response(
        &self,
        revision: Revision,
        answer: &OpAnswer,
        claim: &mut ResponseMemoryClaim,
    ) -> Result<ResponseOp, Status> {
        let header = Some(ResponseHeader {
            revision: answer.revision,
            ..Default::default()
        });
        let response = match &answer.result {
            OpResult::Range { request, bound } => {
                let page = self
                    .replica
                    .view
                    .range_in_txn(request.clone(), *bound, claim)
                    .await
                    .map_err(status_of_read)?;
                return Ok(range_op_response(answer.revision, page));
            }
            OpResult::Put { prev } => {
                let prev_kv = self
                    .replica
                    .view
                    .replaced(prev.as_slice(), revision, claim)
                    .await
                    .map_err(status_of_read)?
                    .pop();
                OpResponse::ResponsePut(PutResponse { header, prev_kv })
            }
            OpResult::DeleteRange { deleted, prev } => {
                let prev_kvs = self
                    .replica
                    .view
                    .replaced(prev, revision, claim)
                    .await
                    .map_err(status_of_read)?;
                OpResponse::ResponseDeleteRange(DeleteRangeResponse {
                    header,
                    deleted: *deleted,
                    prev_kvs,
                })
            }
            OpResult::Txn(nested) => {
                let header = Some(ResponseHeader::default());
                let nested = self.nested(revision, nested, claim).await?;
                OpResponse::ResponseTxn(TxnResponse { header, ..nested })
            }
            OpResult::Empty => return Ok(ResponseOp { response: None }),
        };
        Ok(ResponseOp {
            response: Some(response),
        })
    }
}

/// The response of a range in a Txn.
fn range_op_response(
    revision: Revision,
    RangePage {
        kvs, more, count, ..
    }: RangePage,
) -> ResponseOp {
    let header = Some(ResponseHeader {
        revision,
        ..Default::default()
    });
    ResponseOp {
        response: Some(OpResponse::ResponseRange(RangeResponse {
            header,
            kvs,
            more,
            count,
        })),
    }
}

/// Whether a Txn can be answered without a journal entry, because it consists of ranges only.
fn is_read_only(txn: &Txn) -> bool {
    txn.success
        .iter()
        .chain(&txn.failure)
        .all(|op| matches!(op, Op::Range(_)))
}

/// Checks that a page is a snapshot: it shows no version from after its revision.
fn assert_snapshot(page: &RangePage) {
    debug_assert!(
        page.kvs.iter().all(|kv| kv.mod_revision <= page.revision),
        "a read shows a version from after its revision"
    );
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        self.0
            .range(&Credentials::of(&request), request.into_inner())
            .await
            .map(ResponseWithMemoryClaim::into_response)
    }

    type RangeStreamStream = Pieces;

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let shared = self.0.clone();
        let client = Credentials::of(&request);
        let request = request.into_inner();
        let consistency = Consistency::of_range(&request);
        let range = convert::range(request);
        command::validate_range(&range).map_err(status_of_invalid)?;
        let by_key = range.sort_target == SortTarget::Key && range.sort_order == SortOrder::Ascend;
        if range.sort_order != SortOrder::None && !by_key {
            return Err(status::STREAM_CUSTOM_SORT.into());
        }
        if range.has_filters() {
            return Err(status::STREAM_REVISION_FILTERS.into());
        }
        shared.confirm_before_read(&client, consistency).await?;
        let caller = shared.may_read(&client, &range).await?;
        let (sender, pieces) = mpsc::channel(2);
        let sending = Arc::<SendProgress>::default();
        let mut response = Response::new(Pieces { pieces, held: None });
        response
            .extensions_mut()
            .insert(HeldResponseMemory::by_pieces(&sending));
        tokio::spawn(with_current_payer(async move {
            let served = tokio::select! {
                biased;
                // The client has disconnected, perhaps during the wait for memory.
                () = sender.closed() => Ok(()),
                served = stream_range(&shared, &caller, range, &sending, &sender) => served,
            };
            if let Err(status) = served {
                let _ = sender.send(Err(status)).await;
            }
        }));
        Ok(response)
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        self.0
            .put(&Credentials::of(&request), request.into_inner())
            .await
            .map(ResponseWithMemoryClaim::into_response)
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        self.0
            .delete_range(&Credentials::of(&request), request.into_inner())
            .await
            .map(ResponseWithMemoryClaim::into_response)
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        self.0
            .txn(&Credentials::of(&request), request.into_inner())
            .await
            .map(ResponseWithMemoryClaim::into_response)
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        self.0
            .compact(&Credentials::of(&request), request.into_inner())
            .await
            .map(Response::new)
    }
}

/// A piece of a streamed range, and the memory that it holds until it is sent.
type Piece = (RangeStreamResponse, Option<HeldResponseMemory>);

/// The stream of pieces to the client. The next piece is taken from the channel only when the
/// previous one is completely or nearly sent. The channel is bounded, so a slow client slows down
/// the task that reads the range.
pub struct Pieces {
    pieces: mpsc::Receiver<Result<Piece, Status>>,
    held: Option<HeldResponseMemory>,
}

impl Stream for Pieces {
    type Item = Result<RangeStreamResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.held = None;
        let piece = ready!(self.pieces.poll_recv(context));
        Poll::Ready(piece.map(|piece| {
            piece.map(|(piece, memory)| {
                self.held = memory;
                piece
            })
        }))
    }
}

/// Streams a range piece by piece. All pieces are read at the same revision.
async fn stream_range(
    shared: &SharedApiState,
    caller: &Caller,
    mut range: command::Range,
    sending: &Arc<SendProgress>,
    pieces: &mpsc::Sender<Result<Piece, Status>>,
) -> Result<(), Status> {
    if range.count_only {
        let response = shared.range_response(
            shared
                .replica
                .view
                .range(&range, &mut ResponseMemoryClaim::unbounded())
                .await
                .map_err(status_of_read)?,
        );
        shared.check_unchanged(caller)?;
        let _ = pieces
            .send(Ok((
                RangeStreamResponse {
                    range_response: Some(response),
                },
                None,
            )))
            .await;
        return Ok(());
    }
    let limit = range.limit;
    let mut total: Option<(Revision, i64)> = None;
    let mut sent = 0;
    // A request can name a sort target other than the key, as long as it names no sort order. etcd
    // then sorts each piece by that target, and begins the next piece after the key that was sorted
    // last. That key need not be the piece's highest, so keys may be skipped or repeated. This
    // function does the same.
    let sorted = range.sort_target != SortTarget::Key;
    let mut keys = if sorted && limit < 0 {
        i64::MAX
    } else {
        STREAM_KEYS
    };
    loop {
        let left = if limit > 0 { limit - sent } else { i64::MAX };
        range.limit = keys.min(left);
        let mut attempt = shared.attempt(
            shared.memory.answers.claim_of(sending),
            status::TOO_MANY_REQUESTS,
        );
        let response = loop {
            let page = shared
                .replica
                .view
                .range(&range, attempt.claim())
                .await
                .map_err(status_of_read)?;
            if let Some(response) = attempt.finish(page).await.transpose() {
                break response;
            }
        };
        let response = match response {
            // The piece is too large for a response, because its keys and values are much larger
            // than those of the previous piece. Try again with half as many keys.
            Err(status)
                if status.code() == Code::ResourceExhausted && range.limit > 1 && !sorted =>
            {
                keys = range.limit / 2;
                continue;
            }
            response => response?,
        };
        shared.check_unchanged(caller)?;
        let page = response.message;
        assert_snapshot(&page);
        let memory = response.claim.finish(usize::MAX);
        if range.revision <= 0 {
            range.revision = page.revision;
        }
        let (revision, count) = *total.get_or_insert((page.revision, page.count));
        sent += page.kvs.len() as i64;
        let last = !page.more || (limit > 0 && sent >= limit);
        if let Some(key) = page.kvs.last().map(|kv| &kv.key) {
            range.key = [&key[..], &[0]].concat().into();
        }
        let mut response = RangeResponse {
            kvs: page.kvs,
            ..Default::default()
        };
        let bytes = response.encoded_len();
        if last {
            response.header = Some(shared.header(revision));
            response.count = if sorted && page.more {
                let rest = command::Range {
                    count_only: true,
                    limit: 0,
                    ..range.clone()
                };
                sent + shared
                    .replica
                    .view
                    .range(&rest, &mut ResponseMemoryClaim::unbounded())
                    .await
                    .map_err(status_of_read)?
                    .count
            } else if sorted {
                sent
            } else {
                count
            };
            response.more = page.more;
        }
        let piece = RangeStreamResponse {
            range_response: Some(response),
        };
        if pieces.send(Ok((piece, memory))).await.is_err() || last {
            return Ok(());
        }
        let piece_bytes_max = shared.config.limits.request_bytes;
        if bytes < piece_bytes_max / 2 {
            keys = keys.saturating_mul(2);
        } else if bytes > piece_bytes_max {
            keys = (keys / 2).max(1);
        }
    }
}
