//! etcd's Watch service. Each stream has one task, which handles the client's requests and sends
//! the events and notifications that are queued in the stream's [`WatchSession`].
//!
//! Events are grouped into responses as in etcd. Live events, which are queued as they are applied,
//! get one response per revision. Past events, which a watcher needs in order to catch up, are sent
//! with up to 1,000 revisions per response. A revision is never split across responses. If a
//! watcher asks for fragments, a response may have any length and is sent in several messages,
//! called fragments. For other watchers, a response takes no further revision once it has reached
//! [`EVENTS_BYTES_MAX`].
//!
//! Backpressure: a client that stops reading gets no further responses, and loses its stream if
//! other watches need the memory.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use etcd_memory::{
    HeldResponseMemory, MemoryPool, PoolCharge, READ_TIMEOUT, RequestCharge, SendProgress,
    TenantMemory,
};
use etcd_replica::watch::{
    CreateResult, WatchEvent, WatchOptions, WatchQueueItem, WatchResponseFrame, WatchSession,
    WatchedKeys,
};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use http::{HeaderValue, Response, header};
use prost::Message;
use proto::etcd::watch_create_request::FilterType;
use proto::etcd::watch_request::RequestUnion;
use proto::etcd::{WatchCreateRequest, WatchRequest, WatchResponse};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::{Code, Status};

use super::leadership::require_leader;
use super::status::{self, COMPACTED};
use super::watch_body::{self, HeldEventMemoryShare, WatchResponses};
use super::watch_order::WatchOrderCheck;
use super::{SharedApiState, drain_of};
use crate::auth::Credentials;
use crate::drain::Drain;
use etcd_state::command::Caller;
use etcd_state::mvcc::{MvccState, Revision};

/// The gRPC path of the service's only method.
pub const PATH: &str = "/etcdserverpb.Watch/Watch";
/// Maximum number of queued responses that the client has not read.
const OUTBOUND_MAX: usize = 16;
/// Maximum total size of the queued responses, in bytes. A single response above this size is
/// queued only when the queue is empty.
const OUTBOUND_BYTES_MAX: usize = 4 << 20;
/// Maximum number of revisions in one response, as in etcd.
const REVISIONS_MAX: usize = 1000;
/// Size in bytes after which no further revision is added to an unfragmented response, because many
/// clients reject messages above 4 MiB.
const EVENTS_BYTES_MAX: usize = 512 << 10;
/// While a watcher has at most this many revisions of live events to send, each revision gets its
/// own response. With more, the stream is falling behind. It then puts several revisions into one
/// response, because sending another response costs more than adding events to one.
const LIVE_MAX: usize = 4;
/// Maximum number of requests that are handled in a row before events are sent again.
const REQUESTS_MAX: usize = 64;
/// Memory overhead of a watcher in bytes, in addition to its keys.
const WATCHER_BYTES: usize = 512;
/// Memory in bytes that the watchers of a stream, or of a tenant, may always use, even if the
/// budget is exhausted.
const FEW_WATCHERS_BYTES: usize = 4 << 10;
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
/// The watch id that means "no watcher" in an error, and "all watchers" in a progress notification.
const NO_ID: i64 = -1;

/// The gRPC service for `Watch` streams.
#[derive(Clone)]
pub struct WatchService(pub Arc<SharedApiState>);

type Requests = BoxStream<'static, Result<WatchRequest, Status>>;

impl WatchService {
    pub fn open(&self, request: tonic::Request<Requests>) -> Result<Response<Body>, Status> {
        let shared = self.0.clone();
        let leader_required = require_leader(&request);
        let drain = drain_of(&request);
        let client = Credentials::of(&request);
        let charge = RequestCharge::of(request.extensions());
        if leader_required && !shared.replica.has_leader() {
            return Err(shared.no_leader());
        }
        let sending = Arc::<SendProgress>::default();
        let (outbound, responses) = Outbound::new(shared.memory.watches.clone(), sending.clone());
        let charges = shared.memory.watch_copies.charges(client.address.clone());
        let session = WatchSession::open(&shared.replica.hub);
        session.set_address(client.source());
        let stream = Stream {
            session,
            watchers_memory: [&shared.memory.watchers, &shared.memory.watches]
                .map(|pool| pool.count(0)),
            user_memory: None,
            shared,
            outbound,
            watchers: BTreeMap::new(),
            order: WatchOrderCheck::default(),
            progress_requests: 0,
            leader_required,
            drain,
            client,
            charge,
            events_sent: 0,
            unfinished: false,
        };
        tokio::spawn(stream.run(request.into_inner()));
        let mut response = Response::new(watch_body::body(responses, charges, sending.clone()));
        response.headers_mut().insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/grpc"),
        );
        response
            .extensions_mut()
            .insert(HeldResponseMemory::uncounted(&sending));
        Ok(response)
    }
}

/// A queued response, with its share of the queue's byte limit and its share of the memory budget.
/// Both shares are held until the client reads the response.
type QueuedResponse = (
    Result<WatchResponseFrame, Status>,
    OwnedSemaphorePermit,
    HeldEventMemoryShare,
);

/// The bounded queue of responses to the client.
#[derive(Clone)]
struct Outbound {
    queue: mpsc::Sender<QueuedResponse>,
    byte_permits: Arc<Semaphore>,
    memory: Arc<MemoryPool>,
    /// Set if a user without the role `root` created the stream's first watcher.
    tenant: Arc<OnceLock<Arc<TenantMemory>>>,
    sending: Arc<SendProgress>,
    /// Notified when a response is queued.
    queued: Arc<Notify>,
}

impl Outbound {
    /// Returns the queue and the stream of responses that the client reads from it.
    fn new(memory: Arc<MemoryPool>, sending: Arc<SendProgress>) -> (Outbound, WatchResponses) {
        let (queue, queued) = mpsc::channel(OUTBOUND_MAX);
        let responses = ReceiverStream::new(queued)
            .map(|(response, _, counted): QueuedResponse| (response, counted));
        (
            Outbound {
                queue,
                byte_permits: Arc::new(Semaphore::new(OUTBOUND_BYTES_MAX)),
                memory,
                tenant: Default::default(),
                sending,
                queued: Default::default(),
            },
            responses.boxed(),
        )
    }

    /// Queues a response. Waits until the queue has space for it.
    async fn send(&self, response: Result<WatchResponseFrame, Status>) -> Result<(), End> {
        let bytes = response
            .as_ref()
            .map_or(0, |frame| frame.encoded_len())
            .min(OUTBOUND_BYTES_MAX);
        let bytes = u32::try_from(bytes).expect("at most OUTBOUND_BYTES_MAX");
        let byte_permits = self
            .byte_permits
            .clone()
            .acquire_many_owned(bytes)
            .await
            .expect("the semaphore is never closed");
        let of_tenant = self
            .tenant
            .get()
            .map(|tenant| tenant.events.count(bytes as usize));
        let counted = (self.memory.count(bytes as usize), of_tenant);
        self.queue
            .send((response, byte_permits, counted))
            .await
            .map_err(|_| End::Gone)?;
        self.queued.notify_one();
        Ok(())
    }

    /// Returns once three conditions hold: responses are queued, the client has read nothing for
    /// [`READ_TIMEOUT`], and the memory pool of all watches, or of the stream's tenant, is full.
    /// The stream must then end, even if it has no further response to queue, because its queued
    /// responses hold memory that other watches wait for. The client loses no events, because it
    /// can watch again from the revision at which it stopped reading.
    async fn wait_until_stuck(&self) {
        let is_waiting = || self.queue.capacity() < OUTBOUND_MAX;
        let is_full = || {
            self.memory.is_full()
                || self
                    .tenant
                    .get()
                    .is_some_and(|tenant| tenant.events.share() == 0)
        };
        loop {
            self.queued.notified().await;
            // Check once per `READ_TIMEOUT`, and only while responses are queued, so that an idle
            // stream needs no timer.
            loop {
                let taken = self.sending.taken();
                let waited = is_waiting();
                tokio::time::sleep(READ_TIMEOUT).await;
                if !is_waiting() {
                    break;
                }
                if waited && is_full() && self.sending.taken() == taken {
                    self.sending.give_up();
                    return;
                }
            }
        }
    }

    /// Returns once the client has disconnected.
    async fn closed(&self) {
        self.queue.closed().await;
    }
}

/// State of a watcher that only the stream's task needs.
struct Local {
    /// Whether the watcher asked for periodic progress notifications.
    progress: bool,
    /// Whether an event was sent since the last tick of the progress timer.
    sent: bool,
    /// Bytes that this watcher is charged in [`Stream::watchers_memory`].
    bytes: usize,
}

struct Stream {
    shared: Arc<SharedApiState>,
    session: WatchSession,
    outbound: Outbound,
    watchers: BTreeMap<i64, Local>,
    order: WatchOrderCheck,
    /// Memory of this stream's watchers. It is charged to two pools of the budget: `watchers`,
    /// which counts only watchers, and `watches`, which counts watchers and events.
    watchers_memory: [PoolCharge; 2],
    /// The same memory in the pool `root_watchers`, or in the pool of a tenant, if a user created
    /// the first watcher.
    user_memory: Option<PoolCharge>,
    /// Number of progress requests that still need an answer. Answering needs a check that all
    /// watchers of the stream are up to date, so the requests are collected and share one check.
    progress_requests: usize,
    leader_required: bool,
    drain: Drain,
    client: Credentials,
    /// The memory of the request that is being handled.
    charge: RequestCharge,
    events_sent: usize,
    /// Set while only some fragments of a large revision have been sent. The stream reads no
    /// requests until the rest is sent, because the response to a request must not come between the
    /// fragments.
    unfinished: bool,
}

/// Why a stream's task ends.
enum End {
    /// The client disconnected, or everything was sent.
    Gone,
    Failed(Status),
}

impl Stream {
    async fn run(mut self, mut requests: Requests) {
        let outbound = self.outbound.clone();
        let served = async {
            if let End::Failed(status) = self.serve(&mut requests).await {
                let _ = outbound.send(Err(status)).await;
            }
        };
        tokio::select! {
            biased;
            () = outbound.closed() => {}
            () = outbound.wait_until_stuck() => {}
            () = served => {}
        }
    }

    async fn serve(&mut self, requests: &mut Requests) -> End {
        let every = self.shared.config.progress_interval;
        let mut ticks = interval_at(Instant::now() + every, every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let shared = self.shared.clone();
        let mut leader_lost = pin!(shared.leader_lost());
        let drain = self.drain.clone();
        let mut stream_ends = pin!(drain.stream_ends());
        // Whether the client may send further requests. The stream continues after the client has
        // closed its sending side, because the client may still read events.
        let mut open = true;
        let mut in_a_row = 0;
        loop {
            // Timers come first, because a constant flow of requests and events could starve them.
            // Timers fire rarely, so they starve nothing themselves.
            let served = tokio::select! {
                biased;
                () = &mut stream_ends => return End::Failed(status::STOPPED.into()),
                () = &mut leader_lost, if self.leader_required => return End::Failed(self.shared.no_leader()),
                _ = ticks.tick() => {
                    self.on_tick();
                    Ok(())
                }
                request = requests.try_next(), if open && !self.unfinished && in_a_row < REQUESTS_MAX => match request {
                    Ok(Some(request)) => {
                        in_a_row += 1;
                        let handled = self.on_request(request).await;
                        self.charge.release();
                        handled
                    }
                    Ok(None) => {
                        open = false;
                        Ok(())
                    }
                    Err(error) => {
                        self.shared.metrics.watch_receive_failures.add(1);
                        return End::Failed(error);
                    }
                },
                () = events(&self.session, in_a_row == REQUESTS_MAX) => {
                    in_a_row = 0;
                    self.send_queued().await
                }
            };
            if let Err(end) = served {
                return end;
            }
        }
    }

    async fn on_request(&mut self, request: WatchRequest) -> Result<(), End> {
        if !matches!(
            request.request_union,
            Some(RequestUnion::ProgressRequest(_)) | None
        ) {
            // A progress request asks about the watchers that existed when it arrived. So answer
            // the pending ones before this request creates or cancels a watcher.
            self.answer_progress_requests();
        }
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.on_create(request).await?,
            Some(RequestUnion::CancelRequest(request)) => {
                // Remove the watcher's `Local` now, and not when the cancellation is sent, because
                // by then a new watcher may have the same id.
                let was_there = self.session.cancel(request.watch_id);
                if was_there && let Some(local) = self.watchers.remove(&request.watch_id) {
                    self.watchers_memory
                        .iter()
                        .chain(&self.user_memory)
                        .for_each(|share| share.remove(local.bytes));
                }
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.progress_requests += 1;
                self.session.wake();
            }
            // A kind of request that this version does not know.
            None => {}
        }
        Ok(())
    }

    fn answer_progress_requests(&mut self) {
        let requests = std::mem::take(&mut self.progress_requests);
        if requests > 0 {
            self.session.progress_of_all(requests);
        }
    }

    async fn on_create(&mut self, request: WatchCreateRequest) -> Result<(), End> {
        let filters = |kind: FilterType| request.filters.contains(&kind.into());
        let no_put = filters(FilterType::Noput);
        let no_delete = filters(FilterType::Nodelete);
        if request.start_revision < 0 {
            self.session.refuse(COMPACTED.1);
            return Ok(());
        }
        match self.may_watch(&request).await {
            Ok(caller) => {
                if self.user_memory.is_none() && self.watchers.is_empty() && !caller.user.is_empty()
                {
                    self.charge_to(&caller);
                }
                self.session.set_user(caller.user);
            }
            // The permission could not be checked right now. Fail the whole stream instead of
            // refusing this watch, because clients retry after a failed stream, but give up after a
            // refused watch.
            Err(status) if status.code() == Code::Unavailable => return Err(End::Failed(status)),
            Err(status) => {
                let code = status.code();
                let text = status.message();
                self.session
                    .refuse(format!("rpc error: code = {code:?} desc = {text}"));
                return Ok(());
            }
        }
        // Copy the keys, because they are slices of the request's buffer, and would keep all of it
        // in memory.
        let [key, range_end] =
            [request.key, request.range_end].map(|key| Bytes::copy_from_slice(&key));
        let bytes = WATCHER_BYTES + key.len() + range_end.len();
        let Some(keys) = WatchedKeys::of_request(key, range_end) else {
            self.session.refuse(EMPTY_RANGE);
            return Ok(());
        };
        if !self.has_memory_for_watcher(bytes) {
            if let Some(charges) = &self.client.charges {
                charges.count_refused();
            }
            self.session.refuse(status::TOO_MANY_REQUESTS.1);
            return Ok(());
        }
        let options = WatchOptions {
            from: request.start_revision,
            no_put,
            no_delete,
            prev_kv: request.prev_kv,
            progress: request.progress_notify,
            fragment: request.fragment,
            ..WatchOptions::plain(keys)
        };
        match self.session.create(request.watch_id, options) {
            CreateResult::Duplicate => self.session.refuse(DUPLICATE_ID),
            CreateResult::Watcher(id) => {
                self.watchers.insert(
                    id,
                    Local {
                        progress: request.progress_notify,
                        sent: false,
                        bytes,
                    },
                );
                self.watchers_memory
                    .iter()
                    .chain(&self.user_memory)
                    .for_each(|share| share.add(bytes));
            }
        }
        Ok(())
    }

    /// Counts the stream's memory for this user from now on.
    fn charge_to(&mut self, caller: &Caller) {
        let memory = &self.shared.memory;
        let pool = if self.shared.is_tenant(caller) {
            let tenant = self
                .outbound
                .tenant
                .get_or_init(|| memory.tenants.of(&caller.user));
            self.session.set_tenant(tenant.events.clone());
            &tenant.watchers
        } else {
            &memory.root_watchers
        };
        self.user_memory = Some(pool.count(0));
    }

    /// Whether one more watcher stays within a fair share. All streams of a tenant have one share
    /// together.
    fn has_memory_for_watcher(&self, bytes: usize) -> bool {
        let memory = &self.shared.memory;
        let of_stream = self.watchers_memory[0].bytes();
        let (held, root_share) = match (self.outbound.tenant.get(), &self.user_memory) {
            (Some(tenant), _) => (tenant.watchers.held(), 0),
            (None, Some(_)) => (of_stream, memory.root_watchers.share()),
            (None, None) => (of_stream, 0),
        };
        held + bytes
            <= FEW_WATCHERS_BYTES
                .max(memory.watchers.share())
                .max(root_share)
    }

    /// Checks that the client may read the keys that it wants to watch, and that they belong in
    /// this store.
    async fn may_watch(&self, request: &WatchCreateRequest) -> Result<Caller, Status> {
        // An empty key stands for the lowest possible key.
        let key = if request.key.is_empty() {
            &[0]
        } else {
            &request.key[..]
        };
        let check = |state: &MvccState, caller: &Caller| {
            state.auth().check_read(caller, key, &request.range_end)
        };
        let caller = self.shared.permitted(&self.client, check).await?;
        let place = |state: &MvccState| state.check_place(key, &request.range_end);
        self.shared.check_place(place)?;
        Ok(caller)
    }

    /// Sends the items that are queued in the session.
    async fn send_queued(&mut self) -> Result<(), End> {
        let began = Instant::now();
        let sent = self.events_sent;
        let result = self.send_queued_unmeasured().await;
        if self.events_sent > sent {
            self.shared
                .metrics
                .watched(self.events_sent - sent, began.elapsed());
        }
        result
    }

    async fn send_queued_unmeasured(&mut self) -> Result<(), End> {
        self.answer_progress_requests();
        let mut live = Live::new();
        let (items, _charged) = self.session.take_charged();
        for item in items {
            self.unfinished = item.is_unfinished();
            match item {
                WatchQueueItem::Events {
                    watcher,
                    options,
                    events,
                    caught_up: None,
                    ..
                } => {
                    live.entry(watcher)
                        .or_insert_with(|| (options, Vec::new()))
                        .1
                        .extend(events);
                }
                WatchQueueItem::Events {
                    watcher,
                    options,
                    events,
                    caught_up,
                    unfinished,
                } => {
                    self.flush(&mut live).await?;
                    self.send_events(watcher, &options, &events, caught_up, unfinished)
                        .await?;
                }
                WatchQueueItem::Progress { watcher, revision } => {
                    if let Some((options, events)) = live.remove(&watcher) {
                        self.send_live(watcher, &options, &events).await?;
                    }
                    self.order.on_progress(watcher, revision);
                    if self.watchers.contains_key(&watcher) {
                        self.send_progress(watcher, revision).await?;
                    }
                }
                WatchQueueItem::Created { watcher, revision } => {
                    self.flush(&mut live).await?;
                    self.order.on_created(watcher);
                    let created = WatchResponse {
                        watch_id: watcher,
                        created: true,
                        ..self.response(revision)
                    };
                    self.send_control(created).await?;
                }
                WatchQueueItem::Refused { revision, reason } => {
                    self.flush(&mut live).await?;
                    // As in etcd, a refusal is sent as one response with both `created` and
                    // `canceled` set.
                    let head = WatchResponse {
                        watch_id: NO_ID,
                        created: true,
                        canceled: true,
                        ..self.response(revision)
                    };
                    self.send(WatchResponse {
                        cancel_reason: reason,
                        ..head
                    })
                    .await?;
                }
                WatchQueueItem::Canceled { watcher, revision } => {
                    self.flush(&mut live).await?;
                    self.order.on_ended(watcher);
                    let canceled = WatchResponse {
                        watch_id: watcher,
                        canceled: true,
                        ..self.response(revision)
                    };
                    self.send_control(canceled).await?;
                }
                WatchQueueItem::Compacted { watcher, compacted } => {
                    self.flush(&mut live).await?;
                    self.order.on_ended(watcher);
                    let head = WatchResponse {
                        watch_id: watcher,
                        canceled: true,
                        ..self.response(0)
                    };
                    self.send(WatchResponse {
                        compact_revision: compacted,
                        ..head
                    })
                    .await?;
                }
                WatchQueueItem::ProgressOfAll { revision, times } => {
                    self.flush(&mut live).await?;
                    self.order.on_progress_of_all(revision);
                    for _ in 0..times {
                        self.send_progress(NO_ID, revision).await?;
                    }
                }
            }
        }
        self.flush(&mut live).await
    }

    async fn flush(&mut self, live: &mut Live) -> Result<(), End> {
        for (watcher, (options, events)) in std::mem::take(live) {
            self.send_live(watcher, &options, &events).await?;
        }
        Ok(())
    }

    fn on_tick(&mut self) {
        let mut quiet = Vec::new();
        for (id, watcher) in &mut self.watchers {
            if watcher.progress && !watcher.sent {
                quiet.push(*id);
            }
            watcher.sent = false;
        }
        self.session.progress_of(quiet);
    }

    /// Sends live events, which were queued as they were applied. Each revision gets its own
    /// response, unless there are more than [`LIVE_MAX`] revisions.
    async fn send_live(
        &mut self,
        watcher: i64,
        options: &WatchOptions,
        events: &[Arc<WatchEvent>],
    ) -> Result<(), End> {
        let revisions = || events.chunk_by(|one, other| one.row.at.main == other.row.at.main);
        if revisions().nth(LIVE_MAX).is_some() {
            return self
                .send_events(watcher, options, events, None, false)
                .await;
        }
        for events in revisions() {
            self.send_events(watcher, options, events, None, false)
                .await?;
        }
        Ok(())
    }

    /// Sends events in as few responses as possible. Encoding pauses while the queue is full, which
    /// applies backpressure for slow clients.
    ///
    /// `current` is the revision for the response headers. With `None`, each header gets the
    /// revision of the response's last event.
    ///
    /// `unfinished` means that the last revision is too large to hold in memory at once, so a later
    /// call sends more of its events. The last response is then marked as a fragment, even if the
    /// watcher did not ask for fragments. That works because etcd's clients always join fragments.
    async fn send_events(
        &mut self,
        watcher: i64,
        options: &WatchOptions,
        events: &[Arc<WatchEvent>],
        current: Option<Revision>,
        unfinished: bool,
    ) -> Result<(), End> {
        let places = events.iter().map(|event| event.row.at);
        self.order.on_events(watcher, places);
        self.events_sent += events.len();
        if let Some(local) = self.watchers.get_mut(&watcher) {
            local.sent = true;
        }
        let (bytes_max, fragment_max) = if options.fragment {
            (usize::MAX, self.shared.message_bytes_max())
        } else {
            (EVENTS_BYTES_MAX, usize::MAX)
        };
        let mut response = EncodedEvents::default();
        for event in events {
            let revision = event.row.at.main;
            let pieces = event.encoded(options.wants_prev(revision));
            if !response.accepts_revision(revision, bytes_max) {
                self.send_written(watcher, std::mem::take(&mut response), current, false)
                    .await?;
            } else if !response.events.is_empty()
                && response.bytes + bytes_of(pieces) >= fragment_max
            {
                let fragment = EncodedEvents {
                    events: std::mem::take(&mut response.events),
                    ..response
                };
                response.bytes = 0;
                self.send_written(watcher, fragment, current, true).await?;
            }
            response.add(revision, pieces);
        }
        self.send_written(watcher, response, current, unfinished)
            .await
    }

    /// Sends a response. `more` means that another fragment of the same response follows.
    async fn send_written(
        &mut self,
        watch_id: i64,
        response: EncodedEvents,
        current: Option<Revision>,
        more: bool,
    ) -> Result<(), End> {
        let head = WatchResponse {
            watch_id,
            fragment: more,
            ..self.response(current.unwrap_or(response.revision))
        };
        self.send_frame(WatchResponseFrame {
            head,
            events: response.events,
        })
        .await
    }

    /// Sends the response to a create or cancel request. It has no events.
    async fn send_control(&mut self, head: WatchResponse) -> Result<(), End> {
        let began = Instant::now();
        let sent = self.send(head).await;
        self.shared.metrics.watch_control.observe(began.elapsed());
        sent
    }

    async fn send_progress(&mut self, watch_id: i64, revision: Revision) -> Result<(), End> {
        let began = Instant::now();
        let sent = self
            .send(WatchResponse {
                watch_id,
                ..self.response(revision)
            })
            .await;
        self.shared.metrics.watch_progress.observe(began.elapsed());
        sent
    }

    async fn send(&mut self, head: WatchResponse) -> Result<(), End> {
        self.send_frame(WatchResponseFrame {
            head,
            events: Vec::new(),
        })
        .await
    }

    async fn send_frame(&mut self, frame: WatchResponseFrame) -> Result<(), End> {
        self.outbound.send(Ok(frame)).await
    }

    fn response(&self, revision: Revision) -> WatchResponse {
        WatchResponse {
            header: Some(self.shared.header(revision)),
            ..Default::default()
        }
    }
}

/// Returns once there are events to send, or at once if `skip_wait` is set.
async fn events(session: &WatchSession, skip_wait: bool) {
    if !skip_wait {
        session.woken().await;
    }
}

/// Live events that have not been sent yet, by watcher.
type Live = BTreeMap<i64, (Arc<WatchOptions>, Vec<Arc<WatchEvent>>)>;

/// The events of one response, or of its current fragment.
#[derive(Default)]
struct EncodedEvents {
    events: Vec<Bytes>,
    bytes: usize,
    /// Revision of the last event.
    revision: Revision,
    /// Number of revisions in the response so far, including those in earlier fragments.
    revisions: usize,
}

fn bytes_of(pieces: &[Bytes]) -> usize {
    pieces.iter().map(Bytes::len).sum()
}

impl EncodedEvents {
    fn add(&mut self, revision: Revision, pieces: &[Bytes]) {
        self.revisions += usize::from(revision != self.revision);
        self.bytes += bytes_of(pieces);
        self.revision = revision;
        self.events.extend_from_slice(pieces);
    }

    /// Whether an event of this revision may be added to the response. An event of the response's
    /// last revision always may, because a revision is never split. A new revision may begin only
    /// while the response is below both [`REVISIONS_MAX`] and `bytes_max`.
    fn accepts_revision(&self, revision: Revision, bytes_max: usize) -> bool {
        revision == self.revision
            || self.events.is_empty()
            || (self.revisions < REVISIONS_MAX && self.bytes < bytes_max)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::timeout;

    use super::*;

    #[test]
    fn a_revision_is_never_split_over_two_responses() {
        let events = |revision, count, bytes| vec![(revision, Bytes::from(vec![0; bytes])); count];
        // Number of events in each response.
        let lengths = |all: Vec<(Revision, Bytes)>| {
            let mut lengths = Vec::new();
            let mut written = EncodedEvents::default();
            for (revision, event) in all {
                if !written.events.is_empty()
                    && !written.accepts_revision(revision, EVENTS_BYTES_MAX)
                {
                    lengths.push(std::mem::take(&mut written).events.len());
                }
                written.add(revision, &[event]);
            }
            lengths.push(written.events.len());
            lengths
        };
        assert_eq!(
            lengths([events(2, 600, 9), events(3, 600, 9), events(4, 1, 9)].concat()),
            [1201]
        );
        assert_eq!(
            lengths([events(2, 8, 100_000), events(3, 3, 100_000)].concat()),
            [8, 3]
        );
        assert_eq!(
            lengths(
                (2..1500)
                    .flat_map(|revision| events(revision, 1, 9))
                    .collect()
            ),
            [1000, 498]
        );
        for one in [events(2, 5000, 9), events(2, 50, 100_000)] {
            assert_eq!(lengths(one.clone()), [one.len()]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_read_loses_its_stream_under_pressure() {
        let sending = Arc::<SendProgress>::default();
        let (outbound, mut responses) = Outbound::new(MemoryPool::new(0), sending.clone());
        let send = || {
            outbound.send(Ok(WatchResponseFrame {
                events: vec![vec![0; 9].into()],
                ..Default::default()
            }))
        };
        let mut stuck = pin!(outbound.wait_until_stuck());
        // A client that has read every response may stay idle indefinitely.
        assert!(send().await.is_ok() && responses.next().await.is_some());
        assert!(timeout(10 * READ_TIMEOUT, &mut stuck).await.is_err());
        // A slow client keeps its stream as long as it reads some bytes.
        assert!(send().await.is_ok());
        for _ in 0..10 {
            assert!(timeout(READ_TIMEOUT / 2, &mut stuck).await.is_err());
            sending.sent(1);
        }
        let began = Instant::now();
        stuck.await;
        assert!(sending.is_lost() && began.elapsed() < 3 * READ_TIMEOUT);
    }

    #[tokio::test]
    async fn the_response_queue_holds_a_few_mib_or_one_large_response() {
        const MIB: usize = 1 << 20;
        let (outbound, mut responses) = Outbound::new(MemoryPool::new(0), Arc::default());
        let sends = |bytes: usize| {
            let frame = WatchResponseFrame {
                events: vec![Bytes::from(vec![0; bytes])],
                ..Default::default()
            };
            outbound.send(Ok(frame)).now_or_never().is_some()
        };
        assert!((0..OUTBOUND_BYTES_MAX / MIB).all(|_| sends(MIB)));
        assert!(!sends(1));
        assert!(responses.next().await.is_some());
        assert!(sends(MIB) && !sends(1));
        while responses.next().now_or_never().is_some() {}
        assert!(sends(2 * OUTBOUND_BYTES_MAX) && !sends(1));
    }
}
