//! The HTTP/2 protocol of one connection: consumes input bytes, starts and polls calls, and produces output bytes.
//!
//! The session owns the streams, their calls and the pending output. It does no I/O, so that tests and fuzzers can feed
//! it any bytes. Its methods are spread over several modules: `requests` begins calls, `windows` does flow control,
//! `pace` has the time slices and rate limits, and `send` writes responses. The rules are those of RFC 9113: a stream
//! error resets the stream, and a connection error ends all streams with a GOAWAY frame that names the reason.

mod pace;
mod requests;
mod windows;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::Instant;

use super::frame::{self, Header, Reason, flag, kind, setting};
use super::head::{Heads, LIST_BYTES_MAX};
use super::inbox::ConsumedBytes;
use super::outgoing::Outgoing;
use super::streams::{Stream, Streams, Work};
use super::wakes::{Flag, SlotWake, Wakes};
use super::{Handler, hpack};
use crate::memory::{Account, Charge};
use pace::{BandwidthPing, Pings, Rate, Round};
use requests::Block;
use windows::{CONNECTION_WINDOW, STREAM_WINDOW};

/// Limit on pending output, in bytes. At the limit, the session stops polling calls and growing its receive windows.
/// This is the backpressure for a client that does not read its responses. The session still reads the client's input,
/// because some clients read nothing while their own write is blocked. If the session stopped reading, too, both sides
/// would wait forever.
pub const OUT_BYTES_MAX: usize = 256 << 10;
/// Limit on pending output, in bytes, at which reading stops. Responses already stop at [`OUT_BYTES_MAX`], so only
/// replies to pings, settings and stream errors can grow the output that far.
pub const REPLY_BYTES_MAX: usize = 2 * OUT_BYTES_MAX;
/// Limit on "parked" bytes: response bytes that wait for the client's flow-control windows. These are the bytes of
/// small responses and of pages (non-gRPC responses); large responses have a memory budget of their own. At the limit
/// no call is polled, even if the connection is still within its share of the memory.
pub const PARKED_BYTES_MAX: usize = 16 << 20;
/// Limit on calls that wait to be polled. At the limit, reading stops. But if the calls wait for the client's
/// flow-control windows, the session must keep reading to receive window updates, so it refuses new calls instead.
const WAITING_MAX: usize = 10_000;
/// Rate limit against the rapid reset attack, in calls per second. It counts the calls that a client cancels right
/// after starting them, and the calls that end because of a client's protocol error.
const RESETS_MAX: usize = 1000;
/// Once in this interval, a client may cancel all its open calls, and these cancellations do not count towards
/// [`RESETS_MAX`]. That is legitimate, because the program that made the calls may have exited.
const MASS_CANCEL_INTERVAL: Duration = Duration::from_secs(10);
/// A client may save up its unused allowance of [`RESETS_MAX`] for at most this many seconds. That is needed because,
/// after a stall, this process reads the resets of several seconds at once.
const STALL_SECONDS: u64 = 10;
/// A cancellation counts as a rapid reset only if the call is younger than this. Older calls are exempt, because a
/// well-behaved client cancels many of them at once when they reach their deadlines together.
const RAPID_RESET_AGE: Duration = Duration::from_millis(20);
/// A slot number that no stream ever occupies. Waking it wakes the connection's task without polling a call.
const NO_SLOT: usize = usize::MAX;
/// Payload of the ping that the server sends during a graceful close.
const PING_CLOSING: [u8; 8] = *b"closing!";
/// Payload of the keepalive ping that the server sends to a silent client.
const PING_ALIVE: [u8; 8] = *b"alive?\0\0";
/// The highest stream id of the protocol.
const STREAM_ID_MAX: u32 = (1 << 31) - 1;

/// The phases of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The client has not sent its settings yet.
    Beginning,
    Open,
    /// A graceful close has begun: the first of its two GOAWAY frames is sent. Streams that the client opened before it
    /// received that frame are still accepted.
    Closing,
    /// The second GOAWAY is sent. New streams are ignored, and open ones finish.
    Closed,
    /// The client broke the protocol, and the connection is closed.
    Failed,
}

pub struct Session<A: Handler> {
    pub(super) handler: A,
    pub(super) streams: Streams<A::Call>,
    wakes: Arc<Wakes>,
    /// Slots that are ready to be polled.
    pub(super) ready: VecDeque<usize>,
    /// Streams with data that waits for a flow-control window.
    pub(super) outgoing: Outgoing,
    /// Pending output.
    pub out: Vec<u8>,
    heads: Heads<A::Call>,
    /// A header block whose CONTINUATION frames are still to come.
    block: Option<Block>,
    phase: Phase,
    /// The highest stream id that the client has used.
    last_id: u32,
    /// The highest stream id that was processed. Lower than `last_id` once `Phase::Closed` has ignored a new stream.
    last_processed_id: u32,
    concurrent_max: usize,
    resets: Rate,
    /// When the client last used its allowance to cancel all open calls (see [`MASS_CANCEL_INTERVAL`]), and the highest
    /// stream id at that time. Resets of streams up to that id are exempt from the rate limit.
    mass_cancel: Option<(Instant, u32)>,
    pub(super) pings: Pings,
    pub(super) bandwidth_ping: BandwidthPing,
    pub(super) round: Round,
    /// Number of ready streams to poll before reading from the socket again. At most the length of `ready`.
    polls_before_read: usize,
    /// The sum of [`Stream::request_bytes`] over all streams.
    pub(super) request_bytes: usize,
    /// The sum of [`Stream::admitted_bytes`] over all streams.
    pub(super) admitted_bytes: usize,
    /// The sum of [`Stream::body`] over all streams.
    pub(super) bodies: usize,
    /// The sum of [`Stream::unsent`] over all streams.
    pub(super) unsent: usize,
    /// The sum of [`Stream::parked`] over all streams.
    pub(super) parked: usize,
    pub(super) memory: Account,
    /// Slots whose streamed responses are paused, because `unsent` exceeds the connection's share of the memory. They
    /// are polled again once the client has read enough of its other responses.
    pub(super) paused: BTreeSet<usize>,
    /// The slot after the one that was resumed last, so that paused slots take turns.
    pub(super) resume_at: usize,
    /// Ids of the streams whose request message is longer than the stream's window, oldest first. Each waits for
    /// admission, which grants a window for the whole message.
    waiting: BTreeSet<u32>,
    /// The wait for the memory of the first stream in `waiting`, with that stream's id.
    admission: Option<(u32, BoxFuture<'static, Charge>)>,
    consumed: Arc<ConsumedBytes>,
    /// Wakes the connection when handlers have consumed enough bytes for a WINDOW_UPDATE, or `admission` is ready.
    window_wake: Arc<SlotWake>,
    /// Raised when a response or a request must be dropped because others need its memory.
    pub(super) eviction: Arc<Flag>,
    receive_window: i64,
    /// Consumed bytes that no WINDOW_UPDATE has reported yet.
    unreported: usize,
    /// The send window of the connection.
    pub(super) send_window: i64,
    /// The initial send window of each stream, as the client's settings define it.
    pub(super) stream_window: i64,
    /// Set when the client asks for a smaller header table than the default. HPACK then requires our next header block
    /// to state our table size. We state 0, because we use no dynamic table.
    pub(super) announce_no_table: bool,
}

/// A protocol error, and whether it ends the stream or the connection.
enum FrameError {
    Stream(u32, Reason),
    Connection(Reason),
}

impl From<Reason> for FrameError {
    fn from(reason: Reason) -> FrameError {
        FrameError::Connection(reason)
    }
}

impl From<hpack::BadBlock> for FrameError {
    fn from(_: hpack::BadBlock) -> FrameError {
        FrameError::Connection(Reason::Compression)
    }
}

impl<A: Handler> Session<A> {
    /// Creates a session with our SETTINGS frame as pending output. The caller must have read the client's preface.
    /// `pings_every` is the shortest allowed interval between pings. A client that keeps pinging more often is
    /// disconnected. But a ping never counts as too early if the client has received a response since its previous
    /// ping.
    pub fn new(handler: A, concurrent_max: Option<u32>, pings_every: Duration, memory: Account) -> Self {
        let mut out = Vec::new();
        let mut settings =
            vec![(setting::INITIAL_WINDOW_SIZE, STREAM_WINDOW), (setting::MAX_HEADER_LIST_SIZE, LIST_BYTES_MAX as u32)];
        // If there is no limit, omit the setting instead of sending the largest value. grpc-java reads 2^32 - 1 as -1,
        // and then never begins a call.
        settings.extend(concurrent_max.map(|most| (setting::MAX_CONCURRENT_STREAMS, most)));
        frame::write_settings(&settings, &mut out);
        frame::write_window_update(0, CONNECTION_WINDOW - frame::WINDOW_DEFAULT, &mut out);
        let wakes = Arc::new(Wakes::default());
        let window_wake = SlotWake::new(&wakes, NO_SLOT);
        Session {
            handler,
            streams: Streams::new(wakes.clone()),
            eviction: Flag::new(window_wake.clone()),
            wakes,
            ready: VecDeque::new(),
            outgoing: Outgoing::default(),
            out,
            heads: Heads::default(),
            block: None,
            phase: Phase::Beginning,
            last_id: 0,
            last_processed_id: 0,
            concurrent_max: concurrent_max.map_or(usize::MAX, |most| most as usize),
            resets: Rate::new(STALL_SECONDS),
            mass_cancel: None,
            pings: Pings::new(pings_every),
            bandwidth_ping: BandwidthPing::default(),
            round: Round::begin(),
            polls_before_read: 0,
            request_bytes: 0,
            admitted_bytes: 0,
            bodies: 0,
            unsent: 0,
            parked: 0,
            memory,
            paused: BTreeSet::new(),
            resume_at: 0,
            waiting: BTreeSet::new(),
            admission: None,
            consumed: Arc::new(ConsumedBytes::new(CONNECTION_WINDOW as usize / 4, window_wake.clone().into())),
            window_wake,
            receive_window: i64::from(CONNECTION_WINDOW),
            unreported: 0,
            send_window: i64::from(frame::WINDOW_DEFAULT),
            stream_window: i64::from(frame::WINDOW_DEFAULT),
            announce_no_table: false,
        }
    }

    /// Sets the task that polls the session. That task is woken when there is something to do.
    pub fn register(&self, task: &std::task::Waker) {
        self.wakes.register(task);
    }

    /// Begins a new time slice, after other connections had their turn.
    pub fn begin_round(&mut self) {
        self.round = Round::begin();
    }

    /// Whether the time slice is used up, so that other connections must get their turn.
    pub fn is_time_up(&self) -> bool {
        self.round.is_time_up()
    }

    /// Whether there is so much pending output that no more responses may be produced.
    pub fn is_output_full(&self) -> bool {
        self.out.len() >= OUT_BYTES_MAX
    }

    /// Whether so many response bytes wait for the client's flow-control windows that no more responses may be
    /// produced. The session still reads, because only input can enlarge the windows.
    fn is_window_blocked(&self) -> bool {
        self.parked >= PARKED_BYTES_MAX || !self.memory.allows(self.parked)
    }

    /// Updates the memory account of this connection.
    pub(super) fn update_account(&mut self) {
        self.memory.set(self.request_bytes + self.bodies + self.unsent + self.out.len());
    }

    /// Whether this connection holds more than its share of the memory, so that new requests are refused.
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
        match self.phase {
            Phase::Failed => true,
            Phase::Closed => self.streams.len() == 0,
            _ => false,
        }
    }

    /// Whether a call is running whose response has not begun. This walks over all streams, so it is for rare checks
    /// only.
    pub fn has_calls(&self) -> bool {
        self.streams.iter().any(|stream| matches!(stream.work, Work::Answering(_) | Work::Serving(_)))
    }

    /// Handles the whole frames at the beginning of `input`, and returns their length in bytes. Stops when the time
    /// slice is used up, and leaves the rest for the next round.
    pub fn receive(&mut self, input: &[u8]) -> usize {
        let mut at = 0;
        while self.phase != Phase::Failed
            && !self.is_time_up()
            && let Some(header) = Header::read(&input[at..])
        {
            let begin = at + frame::HEADER_BYTES;
            let result = match input[begin..].get(..header.length) {
                _ if header.length > frame::PAYLOAD_MAX => Err(FrameError::Connection(Reason::FrameSize)),
                Some(payload) => self.on_frame(header, payload),
                None => return at,
            };
            let handled = match result {
                Ok(()) => Ok(()),
                Err(FrameError::Stream(id, reason)) => self.reset_after_error(id, reason),
                Err(FrameError::Connection(reason)) => Err(reason),
            };
            if let Err(reason) = handled {
                self.fail(reason);
            }
            at = begin + header.length;
            self.round.count_step();
        }
        if self.phase == Phase::Failed { input.len() } else { at }
    }

    /// Polls the woken calls until the time slice is used up. Returns true if there may be more to do.
    pub fn run(&mut self) -> bool {
        self.wakes.drain(&mut self.ready);
        // `window_wake` signals two things: that a response must be dropped, and that handlers have consumed request
        // bytes. Rearm it before handling either, so that a later signal wakes the connection again.
        self.window_wake.rearm();
        self.reset_evicted();
        let mut done = false;
        // Begin a new pass over the calls that are ready now, unless the last pass is unfinished. Calls that are woken
        // during a pass are polled in the next one.
        if self.polls_before_read == 0 {
            self.polls_before_read = self.ready.len();
        }
        while self.polls_before_read > 0 && !self.is_blocked() && !self.is_time_up() {
            self.polls_before_read -= 1;
            let Some(slot) = self.ready.pop_front() else { break };
            self.poll_slot(slot);
            done = true;
        }
        self.send_waiting();
        self.bandwidth_ping.answer_if_much_was_sent(&mut self.out);
        // Update the account first, because the next steps check the connection's share.
        self.update_account();
        self.resume_paused();
        self.update_windows();
        done || self.is_time_up() || (!self.ready.is_empty() && !self.is_blocked())
    }

    /// Begins a graceful close: sends a GOAWAY frame, and then a ping. The reply to the ping shows that the client has
    /// received the GOAWAY.
    pub fn close(&mut self) {
        if matches!(self.phase, Phase::Beginning | Phase::Open) {
            frame::write_go_away(STREAM_ID_MAX, Reason::NoError, "", &mut self.out);
            frame::write_ping(0, PING_CLOSING, &mut self.out);
            self.phase = Phase::Closing;
        }
    }

    pub fn send_keepalive_ping(&mut self) {
        frame::write_ping(0, PING_ALIVE, &mut self.out);
    }

    /// Ends the connection with a GOAWAY frame. Cancels all calls.
    fn fail(&mut self, reason: Reason) {
        tracing::debug!("a client broke the rules of HTTP/2: {reason:?}");
        // gRPC clients recognise this text, and then ping less often.
        let debug_text = if self.pings.are_too_many() { "too_many_pings" } else { "" };
        frame::write_go_away(self.last_processed_id, reason, debug_text, &mut self.out);
        self.phase = Phase::Failed;
        self.outgoing.clear();
        self.ready.clear();
        self.streams.clear();
        self.waiting.clear();
        self.admission = None;
        self.bandwidth_ping.due = None;
        self.paused.clear();
        (self.polls_before_read, self.request_bytes, self.admitted_bytes) = (0, 0, 0);
        (self.bodies, self.unsent, self.parked) = (0, 0, 0);
        self.update_account();
    }

    /// Ends one stream with a RST_STREAM frame.
    pub(super) fn reset(&mut self, id: u32, reason: Reason) {
        frame::write_reset(id, reason, &mut self.out);
        if let Some(slot) = self.streams.find(id) {
            self.remove(slot);
        }
    }

    /// Resets a stream on which the client violated the protocol. This counts towards the reset rate limit, because a
    /// client could otherwise evade the limit by provoking errors instead of cancelling its calls.
    fn reset_after_error(&mut self, id: u32, reason: Reason) -> Result<(), Reason> {
        let open = self.streams.find(id).is_some();
        self.reset(id, reason);
        if reason == Reason::RefusedStream {
            self.memory.count_refused();
            return Ok(());
        }
        if open { self.count_reset(id) } else { Ok(()) }
    }

    /// Counts a call that was reset before it was answered. Returns an error if the client exceeds the rate limit.
    fn count_reset(&mut self, id: u32) -> Result<(), Reason> {
        let now = self.round.began();
        if self.mass_cancel.is_none_or(|(since, _)| now.duration_since(since) >= MASS_CANCEL_INTERVAL) {
            self.mass_cancel = Some((now, self.last_id));
        }
        let is_mass_cancel = self.mass_cancel.is_some_and(|(_, last)| id <= last);
        if !is_mass_cancel && self.resets.exceeds(RESETS_MAX) { Err(Reason::EnhanceYourCalm) } else { Ok(()) }
    }

    /// Removes a stream, which cancels its call.
    pub(super) fn remove(&mut self, slot: usize) -> Option<Stream<A::Call>> {
        let stream = self.streams.remove(slot)?;
        self.request_bytes -= stream.request_bytes;
        self.admitted_bytes -= stream.admitted_bytes;
        self.bodies -= stream.body;
        self.unsent -= stream.unsent();
        self.parked -= stream.parked();
        self.paused.remove(&slot);
        self.outgoing.remove(slot, stream.place);
        self.waiting.remove(&stream.id);
        Some(stream)
    }

    fn on_frame(&mut self, header: Header, payload: &[u8]) -> Result<(), FrameError> {
        if self.phase == Phase::Beginning && header.kind != kind::SETTINGS {
            return Err(Reason::Protocol.into());
        }
        // No other frame may come between the frames of a header block.
        if self.block.is_some() != (header.kind == kind::CONTINUATION) {
            return Err(Reason::Protocol.into());
        }
        let of_stream =
            matches!(header.kind, kind::DATA | kind::HEADERS | kind::PRIORITY | kind::RST_STREAM | kind::CONTINUATION);
        let of_connection = matches!(header.kind, kind::SETTINGS | kind::PING | kind::GOAWAY);
        if (of_stream && header.stream == 0) || (of_connection && header.stream != 0) {
            return Err(Reason::Protocol.into());
        }
        match header.kind {
            kind::DATA => self.on_data(header, payload),
            kind::HEADERS => self.on_headers(header, header.content(payload)?),
            kind::CONTINUATION => self.on_continuation(header, payload),
            kind::RST_STREAM => self.on_reset(header.stream, payload),
            kind::SETTINGS => self.on_settings(header, payload),
            kind::PING => self.on_ping(header, payload),
            kind::WINDOW_UPDATE => self.on_window_update(header.stream, payload),
            kind::PRIORITY if payload.len() != 5 => Err(FrameError::Stream(header.stream, Reason::FrameSize)),
            kind::PUSH_PROMISE => Err(Reason::Protocol.into()),
            // A GOAWAY from the client needs no action: the client begins no more calls, and those in progress are
            // answered. Frames of unknown kinds are ignored, as the protocol demands.
            _ => Ok(()),
        }
    }

    fn on_reset(&mut self, id: u32, payload: &[u8]) -> Result<(), FrameError> {
        if payload.len() != 4 {
            return Err(Reason::FrameSize.into());
        }
        if id > self.last_id {
            return Err(Reason::Protocol.into());
        }
        let Some(stream) = self.streams.find(id).and_then(|slot| self.remove(slot)) else { return Ok(()) };
        let waited = self.round.began().duration_since(stream.begun);
        // Cancelling an answered call never counts as a rapid reset, because some clients open a stream for each lease
        // renewal, and cancel it as soon as they have the response.
        if !stream.answered && waited < RAPID_RESET_AGE {
            self.count_reset(id)?;
        }
        Ok(())
    }

    fn on_settings(&mut self, header: Header, payload: &[u8]) -> Result<(), FrameError> {
        if header.has(flag::ACK) {
            return if payload.is_empty() { Ok(()) } else { Err(Reason::FrameSize.into()) };
        }
        if !payload.len().is_multiple_of(6) {
            return Err(Reason::FrameSize.into());
        }
        let mut window = None;
        for (name, value) in frame::settings(payload) {
            match name {
                setting::ENABLE_PUSH if value > 1 => return Err(Reason::Protocol.into()),
                setting::INITIAL_WINDOW_SIZE if i64::from(value) > frame::WINDOW_MAX => {
                    return Err(Reason::FlowControl.into());
                }
                setting::HEADER_TABLE_SIZE if (value as usize) < hpack::TABLE_BYTES_MAX => {
                    self.announce_no_table = true
                }
                // Apply only the last value of the frame, so that many values in one frame cost nothing.
                setting::INITIAL_WINDOW_SIZE => window = Some(i64::from(value)),
                // The value is validated but not stored, because our frames never exceed 16 KiB, the smallest limit
                // that a client may set.
                setting::MAX_FRAME_SIZE if !(16 << 10..1 << 24).contains(&value) => {
                    return Err(Reason::Protocol.into());
                }
                _ => {}
            }
        }
        if let Some(window) = window {
            self.stream_window = window;
        }
        if self.phase == Phase::Beginning {
            self.phase = Phase::Open;
        }
        frame::write_header(kind::SETTINGS, flag::ACK, 0, 0, &mut self.out);
        Ok(())
    }

    fn on_ping(&mut self, header: Header, payload: &[u8]) -> Result<(), FrameError> {
        let Ok(payload) = <[u8; 8]>::try_from(payload) else { return Err(Reason::FrameSize.into()) };
        if !header.has(flag::ACK) {
            // Pings are answered in their order, so at most one answer is held back.
            self.bandwidth_ping.answer(&mut self.out);
            if payload == BandwidthPing::PAYLOAD {
                self.bandwidth_ping.hold();
            } else {
                frame::write_ping(flag::ACK, payload, &mut self.out);
            }
            self.pings.count();
            if self.pings.are_too_many() {
                return Err(Reason::EnhanceYourCalm.into());
            }
        } else if payload == PING_CLOSING && self.phase == Phase::Closing {
            // The client replied to the ping, so it has received the GOAWAY before that ping and opens no more streams.
            // All its earlier streams have arrived, so the second GOAWAY can name the last one.
            frame::write_go_away(self.last_processed_id, Reason::NoError, "", &mut self.out);
            self.phase = Phase::Closed;
        }
        Ok(())
    }
}
