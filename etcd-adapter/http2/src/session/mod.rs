//! The calls of one connection: passes input bytes to `h2`, starts and polls calls, and collects
//! output bytes.
//!
//! The session owns the streams, their calls and the pending output. It takes request data out of
//! `h2` as soon as it arrives, and gives `h2` only response data that can be sent at once. So all
//! data that waits is here, where the memory budget counts it. The session does no I/O, so that
//! tests and fuzzers can feed it any bytes. Its methods are spread over several modules: `requests`
//! begins calls, `windows` admits large messages, `pace` has the time slices and rate limits, and
//! `send` writes responses.

mod pace;
mod requests;
mod windows;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use etcd_memory::{ConnectionAccount, RequestCharge};
use futures::future::BoxFuture;
use h2::Reason;
use tokio::time::Instant;

use super::RequestHandler;
use super::streams::{Http2Stream, STREAM_BYTES, StreamPhase, StreamTable};
use super::wakes::{SlotWakeHandle, WakeFlag};
use super::wire::{Http2Codec, InputFrameBatch, LimitedFrameKind};
use crate::authority;
use pace::{BandwidthPing, EventRateLimiter, PingRateLimiter, TimeSlice};

/// Limit on pending output, in bytes. At the limit, the session stops polling calls and sending
/// their data. This is the backpressure for a client that does not read its responses. The session
/// still reads the client's input, because some clients read nothing while their own write is
/// blocked. If the session stopped reading, too, both sides would wait forever.
pub const OUT_BYTES_MAX: usize = 256 << 10;
/// Limit on pending output, in bytes, at which reading stops. Responses already stop at
/// [`OUT_BYTES_MAX`], so only replies to pings, settings and stream errors can grow the output that
/// far.
pub const REPLY_BYTES_MAX: usize = 2 * OUT_BYTES_MAX;
/// Limit on "parked" bytes: response bytes that wait for the client's flow-control windows. These
/// are the bytes of small responses and of pages (non-gRPC responses); large responses have a
/// memory budget of their own. At the limit no call is polled, even if the connection is still
/// within its share of the memory.
pub const PARKED_BYTES_MAX: usize = 16 << 20;
/// Limit on calls that wait to be polled. At the limit, reading stops. But if the calls wait for
/// the client's flow-control windows, the session must keep reading to receive window updates, so
/// it refuses new calls instead.
const WAITING_MAX: usize = 10_000;
/// Rate limit against the rapid reset attack, in calls per second. It counts the calls that a
/// client cancels right after starting them, and the calls that end because of a client's protocol
/// error.
const RESETS_MAX: usize = 1000;
/// Once in this interval, a client may cancel all its open calls, and these cancellations do not
/// count towards [`RESETS_MAX`]. That is legitimate, because the program that made the calls may
/// have exited.
const MASS_CANCEL_INTERVAL: Duration = Duration::from_secs(10);
/// A client may save up its unused allowance of [`RESETS_MAX`] for at most this many seconds. That
/// is needed because, after a stall, this process reads the resets of several seconds at once.
const STALL_SECONDS: u64 = 10;
/// A cancellation counts as a rapid reset only if the call is younger than this. Older calls are
/// exempt, because a well-behaved client cancels many of them at once when they reach their
/// deadlines together.
const RAPID_RESET_AGE: Duration = Duration::from_millis(20);
/// A slot number that no stream ever occupies. Waking it wakes the connection's task without
/// polling a call.
const NO_SLOT: usize = usize::MAX;
/// Rate limit on the visits of streams that a client's SETTINGS and GOAWAY frames cause, per
/// second. gRPC's Go client changes its settings at most twenty times, so the limit allows it
/// 50,000 open streams.
const VISITS_MAX: usize = 1_000_000;
/// Number of slots that ended streams may leave behind without counting against the connection's
/// memory. This many are enough for busy clients.
const SLOTS_FREE: usize = 256;

pub struct Http2Session<A: RequestHandler> {
    pub(super) handler: A,
    pub(super) wire: Http2Codec,
    pub(super) streams: StreamTable<A::Call>,
    /// Slots that are ready to be polled.
    pub(super) ready: VecDeque<usize>,
    /// Slots whose streams have data, and may have a window for it. They take turns.
    pub(super) sendable: VecDeque<usize>,
    /// Slots for which `h2` has news. A field only so that its memory is reused.
    events: VecDeque<usize>,
    /// Pending output.
    pub out: Vec<u8>,
    /// The highest stream id that the client has used.
    last_id: u32,
    visits: EventRateLimiter,
    resets: EventRateLimiter,
    /// When the client last used its allowance to cancel all open calls (see
    /// [`MASS_CANCEL_INTERVAL`]), and the highest stream id at that time. Resets of streams up to
    /// that id are exempt from the rate limit.
    mass_cancel: Option<(Instant, u32)>,
    pub(super) pings: PingRateLimiter,
    pub(super) bandwidth_ping: BandwidthPing,
    pub(super) time_slice: TimeSlice,
    /// Number of ready streams to poll before reading from the socket again. At most the length of
    /// `ready`.
    polls_before_read: usize,
    /// The sum of [`Http2Stream::request_bytes`] over all streams.
    pub(super) request_bytes: usize,
    /// The sum of [`Http2Stream::admitted_bytes`] over all streams.
    pub(super) admitted_bytes: usize,
    /// The sum of [`Http2Stream::body`] over all streams.
    pub(super) bodies: usize,
    /// The sum of [`Http2Stream::unsent`] over all streams.
    pub(super) unsent: usize,
    /// The sum of [`Http2Stream::parked`] over all streams.
    pub(super) parked: usize,
    /// Number of streams that ended while their data waited for a window. `h2` may keep the entry
    /// of such a stream until the connection ends.
    abandoned: usize,
    /// Bytes of all CONTINUATION frames so far. A path in the HPACK table of `h2` keeps the buffer
    /// of its whole header block, which may be twice as large.
    continuation_bytes: usize,
    pub(super) memory: ConnectionAccount,
    /// Slots whose streamed responses are paused, because `unsent` exceeds half of the connection's
    /// share. They are polled again once the client has read enough of its other responses.
    pub(super) paused: BTreeSet<usize>,
    /// The slot after the one that was resumed last, so that paused slots take turns.
    pub(super) resume_at: usize,
    /// The slots of the streams whose request message is longer than the stream's window, by stream
    /// id, which is oldest first. Each waits for admission, which reserves memory for the whole
    /// message.
    waiting: BTreeMap<u32, usize>,
    /// The wait for the memory of the first stream in `waiting`, with that stream's id.
    admission: Option<(u32, BoxFuture<'static, RequestCharge>)>,
    /// Wakes the connection when `admission` is ready.
    window_wake: Arc<SlotWakeHandle>,
    /// Raised when a response or a request must be dropped because others need its memory.
    pub(super) eviction: Arc<WakeFlag>,
}

impl<A: RequestHandler> Http2Session<A> {
    /// Creates a session with our SETTINGS frame as pending output. The caller must have read the
    /// client's preface. `pings_every` is the shortest allowed interval between pings. A client
    /// that keeps pinging more often is disconnected. But a ping never counts as too early if the
    /// client has received a response since its previous ping.
    pub fn new(
        handler: A,
        concurrent_max: Option<u32>,
        pings_every: Duration,
        memory: ConnectionAccount,
    ) -> Self {
        let mut out = Vec::new();
        let wire = Http2Codec::new(concurrent_max, &mut out);
        let streams = StreamTable::new();
        let window_wake = SlotWakeHandle::new(&streams.calls, NO_SLOT);
        Http2Session {
            handler,
            wire,
            streams,
            eviction: WakeFlag::new(window_wake.clone()),
            ready: VecDeque::new(),
            sendable: VecDeque::new(),
            events: VecDeque::new(),
            out,
            last_id: 0,
            visits: EventRateLimiter::new(0),
            resets: EventRateLimiter::new(STALL_SECONDS),
            mass_cancel: None,
            pings: PingRateLimiter::new(pings_every),
            bandwidth_ping: BandwidthPing::default(),
            time_slice: TimeSlice::begin(),
            polls_before_read: 0,
            request_bytes: 0,
            admitted_bytes: 0,
            bodies: 0,
            unsent: 0,
            parked: 0,
            abandoned: 0,
            continuation_bytes: 0,
            memory,
            paused: BTreeSet::new(),
            resume_at: 0,
            waiting: BTreeMap::new(),
            admission: None,
            window_wake,
        }
    }

    /// Sets the task that polls the session. That task is woken when there is something to do.
    pub fn register(&self, task: &std::task::Waker) {
        self.streams.calls.register(task);
    }

    /// Begins a new time slice, after other connections had their turn.
    pub fn begin_round(&mut self) {
        self.time_slice = TimeSlice::begin();
    }

    /// Whether the time slice is used up, so that other connections must get their turn.
    pub fn is_time_up(&self) -> bool {
        self.time_slice.is_time_up()
    }

    /// Whether there is so much pending output that no more responses may be produced.
    pub fn is_output_full(&self) -> bool {
        self.out.len() >= OUT_BYTES_MAX
    }

    /// Whether so many response bytes wait for the client's flow-control windows that no more
    /// responses may be produced. The session still reads, because only input can enlarge the
    /// windows.
    fn is_window_blocked(&self) -> bool {
        self.parked >= PARKED_BYTES_MAX || !self.memory.allows(self.parked)
    }

    /// Bytes that earlier requests may have left in tables that never shrink. Only closing the
    /// connection frees them.
    fn retained_bytes(&self) -> usize {
        let slots = (self.streams.free_slots() + self.abandoned).saturating_sub(SLOTS_FREE);
        slots * STREAM_BYTES + 2 * self.continuation_bytes
    }

    /// Updates the memory account of this connection.
    pub(super) fn update_account(&mut self) {
        self.memory.set(
            self.request_bytes + self.bodies + self.unsent + self.out.len() + self.retained_bytes(),
        );
    }

    /// Whether this connection holds more than its share of the memory, so that new requests are
    /// refused.
    fn is_over_share(&mut self) -> bool {
        self.update_account();
        self.memory.is_over()
    }

    /// Whether no call may be polled, because the client does not read its responses.
    pub(super) fn is_blocked(&self) -> bool {
        self.is_output_full() || self.is_window_blocked()
    }

    /// Whether earlier requests must be polled before more is read.
    pub fn must_poll_first(&self) -> bool {
        self.polls_before_read > 0 && !self.is_blocked()
    }

    /// Whether so much output or so many calls are pending that nothing may be read.
    pub fn must_stop_reading(&self) -> bool {
        let waits = self.is_output_full() || self.must_poll_first();
        self.out.len() >= REPLY_BYTES_MAX || (waits && self.ready.len() >= WAITING_MAX)
    }

    /// Whether only the pending output is left to be written.
    pub fn is_finished(&self) -> bool {
        self.wire.has_ended()
    }

    /// Whether a call is running whose response has not begun. This walks over all streams, so it
    /// is for rare checks only.
    pub fn has_calls(&self) -> bool {
        self.streams.iter().any(|(_, stream)| {
            matches!(
                stream.phase,
                StreamPhase::Answering(_) | StreamPhase::Serving(_)
            )
        })
    }

    /// Handles the whole frames at the beginning of `input`, and returns their length in bytes.
    /// Stops when the time slice is used up, and leaves the rest for the next round.
    pub fn receive(&mut self, input: &[u8]) -> usize {
        let mut at = 0;
        while !self.is_finished()
            && !self.is_time_up()
            && let Some(next) = InputFrameBatch::next(&input[at..])
        {
            at += next.bytes.len();
            self.on_input(next);
            self.time_slice.count_step();
        }
        self.settle();
        if self.is_finished() { input.len() } else { at }
    }

    /// Polls the woken calls until the time slice is used up. Returns true if there may be more to
    /// do.
    pub fn run(&mut self) -> bool {
        self.streams.calls.drain(&mut self.ready);
        // `window_wake` signals two things: that a response must be dropped, and that a message is
        // admitted. Rearm it before handling either, so that a later signal wakes the connection
        // again.
        self.window_wake.rearm();
        self.reset_evicted();
        let mut done = false;
        // Begin a new pass over the calls that are ready now, unless the last pass is unfinished.
        // Calls that are woken during a pass are polled in the next one.
        if self.polls_before_read == 0 {
            self.polls_before_read = self.ready.len();
        }
        while self.polls_before_read > 0 && !self.is_blocked() && !self.is_time_up() {
            self.polls_before_read -= 1;
            let Some(slot) = self.ready.pop_front() else {
                break;
            };
            self.poll_slot(slot);
            done = true;
        }
        self.send_waiting();
        self.bandwidth_ping.answer_if_much_was_sent(&mut self.out);
        // Update the account first, because the next steps check the connection's share.
        self.update_account();
        self.resume_paused();
        self.admit_waiting();
        self.settle();
        let can_poll = !self.ready.is_empty() && !self.is_blocked();
        let can_send = !self.sendable.is_empty() && !self.is_output_full();
        done || self.is_time_up() || can_poll || can_send
    }

    /// Begins a graceful close. Calls that the client began before it learned of the close are
    /// still answered.
    pub fn close(&mut self) {
        self.wire.close(&mut self.out);
    }

    pub fn send_keepalive_ping(&mut self) {
        self.wire.ping(&mut self.out);
    }

    /// Collects the last frames and events of `h2`. If the connection has ended, cancels all calls.
    fn settle(&mut self) {
        self.wire.flush(&mut self.out);
        self.handle_events();
        if !self.is_finished() {
            return;
        }
        self.streams.clear();
        self.ready.clear();
        self.sendable.clear();
        self.waiting.clear();
        self.paused.clear();
        self.admission = None;
        self.bandwidth_ping.due = None;
        self.polls_before_read = 0;
        self.request_bytes = 0;
        self.admitted_bytes = 0;
        self.bodies = 0;
        self.unsent = 0;
        self.parked = 0;
        self.abandoned = 0;
        self.continuation_bytes = 0;
        self.update_account();
    }

    /// Applies the limits that `h2` lacks, and then lets it handle the input.
    fn on_input(&mut self, input: InputFrameBatch<'_>) {
        let mut replaced = None;
        match input.kind {
            LimitedFrameKind::Ping => return self.on_ping(input.bytes),
            // `h2` would log a warning for each answer that is not due, so a client could flood the
            // log.
            LimitedFrameKind::PingAnswer => {
                if !self.wire.count_ping_answer() {
                    return;
                }
            }
            LimitedFrameKind::AllStreams => {
                if self.visits.exceeds(self.streams.len(), VISITS_MAX) {
                    return self.wire.abort("too_many_settings", &mut self.out);
                }
            }
            // The header table changes even if the request is refused, so a refusal does not limit
            // this memory.
            LimitedFrameKind::Continuation => {
                self.continuation_bytes += input.bytes.len();
                if !self.memory.allows(self.continuation_bytes) {
                    return self.wire.abort("too_many_continuations", &mut self.out);
                }
            }
            LimitedFrameKind::Headers => replaced = authority::replace_if_refused(input.bytes),
            LimitedFrameKind::Other => {}
        }
        let frames = replaced.as_deref().unwrap_or(input.bytes);
        if let Some((request, respond)) = self.wire.exchange(frames, &mut self.out) {
            self.on_request(request, respond);
        }
        self.handle_events();
    }

    fn on_ping(&mut self, frame: &[u8]) {
        // Pings are answered in their order, so at most one answer is held back.
        self.bandwidth_ping.answer(&mut self.out);
        if frame == BandwidthPing::PING {
            self.bandwidth_ping.hold();
        } else {
            self.wire.exchange(frame, &mut self.out);
        }
        self.pings.count();
        if self.pings.are_too_many() {
            // gRPC clients recognise this text, and then ping less often.
            self.wire.abort("too_many_pings", &mut self.out);
        }
    }

    /// Handles the news that `h2` has for streams. This never waits for backpressure, because `h2`
    /// would keep data meanwhile that no budget counts.
    fn handle_events(&mut self) {
        while !self.is_finished() {
            if self.events.is_empty() {
                self.streams.events.drain(&mut self.events);
            }
            let Some(slot) = self.events.pop_front() else {
                return;
            };
            self.on_event(slot);
        }
    }

    /// Asks `h2` whether the stream was reset, may send, or has request data.
    fn on_event(&mut self, slot: usize) {
        let Some((stream, mut context)) = self.streams.prepare_event(slot) else {
            return;
        };
        if stream.is_reset(&mut context) {
            return self.on_reset(slot);
        }
        if !stream.pending.is_empty()
            && stream
                .sender
                .as_ref()
                .is_some_and(|sender| sender.capacity() > 0)
        {
            self.queue_to_send(slot);
        }
        self.read_body(slot);
    }

    /// Removes a stream that the client has cancelled, or on which it has broken the protocol. Both
    /// count towards the rate limit, because a client could otherwise evade the limit by provoking
    /// errors.
    fn on_reset(&mut self, slot: usize) {
        let Some(stream) = self.remove(slot) else {
            return;
        };
        let now = self.time_slice.began();
        // Cancelling an answered call never counts as a rapid reset, because some clients open a
        // stream for each lease renewal, and cancel it as soon as they have the response.
        if stream.answered || now.duration_since(stream.begun) >= RAPID_RESET_AGE {
            return;
        }
        if self
            .mass_cancel
            .is_none_or(|(since, _)| now.duration_since(since) >= MASS_CANCEL_INTERVAL)
        {
            self.mass_cancel = Some((now, self.last_id));
        }
        let is_mass_cancel = self.mass_cancel.is_some_and(|(_, last)| stream.id <= last);
        if !is_mass_cancel && self.resets.exceeds(1, RESETS_MAX) {
            self.wire.abort("too_many_resets", &mut self.out);
        }
    }

    /// Ends one stream with a RST_STREAM frame.
    pub(super) fn reset(&mut self, slot: usize, reason: Reason) {
        if let Some(mut stream) = self.remove(slot) {
            stream.respond.send_reset(reason);
        }
        self.wire.flush(&mut self.out);
    }

    /// Removes a stream, which cancels its call.
    pub(super) fn remove(&mut self, slot: usize) -> Option<Http2Stream<A::Call>> {
        let stream = self.streams.remove(slot)?;
        self.request_bytes -= stream.request_bytes;
        self.admitted_bytes -= stream.admitted_bytes;
        self.bodies -= stream.body;
        self.unsent -= stream.unsent();
        self.parked -= stream.parked();
        self.abandoned += usize::from(!stream.pending.is_empty());
        self.paused.remove(&slot);
        self.waiting.remove(&stream.id);
        Some(stream)
    }
}
