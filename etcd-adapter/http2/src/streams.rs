//! The open streams of a connection. Each stream occupies a slot of a table. Later streams reuse
//! the slot's number and waker.

use std::sync::Arc;
use std::task::{Context, Waker};

use bytes::{Bytes, BytesMut};
use etcd_memory::{HeldResponseMemory, RequestCharge};
use futures::future::BoxFuture;
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, Request, Response};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::inbox::RequestBodyInbox;
use super::wakes::{SlotWakeHandle, SlotWakeQueue};
use super::{MessagePieces, UnaryResponse};

/// Approximate bytes that a stream takes in the tables of `h2` and in its slot.
pub const STREAM_BYTES: usize = 1 << 10;

pub struct Http2Stream<C> {
    pub id: u32,
    /// Approximate arrival time of the request: the start of the time slice in which it was read.
    pub begun: Instant,
    pub phase: StreamPhase<C>,
    /// Passes the body to the handler that reads it piece by piece, if there is one.
    pub inbox: Option<RequestBodyInbox>,
    /// The source of the request body. `None` once the client has ended its request.
    pub receiver: Option<RecvStream>,
    pub respond: SendResponse<Bytes>,
    /// The sink of the response body. `None` until the headers of the response are sent.
    pub sender: Option<SendStream<Bytes>>,
    /// Bytes of the request that count against the connection's memory, apart from those in
    /// `charge`. A unary request counts until it is answered. The headers of any other request
    /// count until its stream ends.
    pub request_bytes: usize,
    /// Bytes in the inbox when [`Http2Stream::count_body`] last ran.
    pub body: usize,
    /// A request message that is longer than the initial window must be admitted, that is, granted
    /// memory for its whole length. This is that memory once the message is admitted, and
    /// otherwise 0. Reset to 0 together with `request_bytes`.
    pub admitted_bytes: usize,
    /// The memory of an admitted message, or of a request that a handler reads piece by piece.
    pub charge: Option<RequestCharge>,
    /// Data that is blocked by flow control.
    pub pending: Bytes,
    /// The pieces of a long unary response that follow the pending data.
    pub rest: Option<MessagePieces>,
    /// How the stream ends after that data, once that is known.
    pub last: Option<StreamEnding>,
    /// Whether some of the response's data was sent. Headers alone do not count.
    pub answered: bool,
    /// The memory of the response.
    pub held: Option<HeldResponseMemory>,
    /// Whether the stream is in the session's queue of streams that can send.
    pub is_sendable: bool,
    /// Whether the method is HEAD, so that the response must have no body.
    pub is_head_request: bool,
    /// Whether the response is a page, that is, a non-gRPC response such as `/metrics`.
    pub is_page: bool,
}

impl<C> Http2Stream<C> {
    /// Whether the client may still send.
    pub fn is_receiving(&self) -> bool {
        self.receiver.is_some()
    }

    /// Whether the client has cancelled the stream, or has broken the protocol on it. Otherwise
    /// `h2` wakes `context` when that happens, and also when the stream may send more.
    pub fn is_reset(&mut self, context: &mut Context<'_>) -> bool {
        match &mut self.sender {
            Some(sender) => sender.poll_reset(context).is_ready(),
            None => self.respond.poll_reset(context).is_ready(),
        }
    }
}

/// The state of a call.
pub enum StreamPhase<C> {
    /// The request message of a unary call has not arrived completely yet.
    Gathering {
        head: Request<()>,
        call: C,
        message: BytesMut,
    },
    Answering(BoxFuture<'static, Result<UnaryResponse, Status>>),
    Serving(BoxFuture<'static, Response<Body>>),
    /// The response is read from its body piece by piece.
    Streaming(Body),
    /// The rest of the response is in the stream's `pending`, `rest` and `last`.
    Sending,
}

/// How a stream ends.
pub enum StreamEnding {
    /// With its last DATA frame.
    Data,
    /// With trailers.
    Trailers(HeaderMap),
}

struct Slot<C> {
    stream: Option<Http2Stream<C>>,
    /// Woken by the stream's handler.
    call: SlotWaker,
    /// Woken by `h2`.
    event: SlotWaker,
}

struct SlotWaker {
    wake: Arc<SlotWakeHandle>,
    waker: Waker,
}

impl SlotWaker {
    fn new(wakes: &Arc<SlotWakeQueue>, slot: usize) -> SlotWaker {
        let wake = SlotWakeHandle::new(wakes, slot);
        SlotWaker {
            waker: wake.clone().into(),
            wake,
        }
    }
}

/// Streams by slot. Slots and their wakers are reused, so that a new call need not allocate them.
pub struct StreamTable<C> {
    slots: Vec<Slot<C>>,
    free: Vec<usize>,
    /// The slots whose calls can continue.
    pub calls: Arc<SlotWakeQueue>,
    /// The slots for which `h2` has request data, a reset, or a larger window. These wake no task,
    /// because `h2` acts only when the session calls it.
    pub events: Arc<SlotWakeQueue>,
}

impl<C> StreamTable<C> {
    pub fn new() -> Self {
        StreamTable {
            slots: Vec::new(),
            free: Vec::new(),
            calls: Arc::default(),
            events: Arc::default(),
        }
    }

    pub fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Number of slots that earlier streams have left.
    pub fn free_slots(&self) -> usize {
        self.free.len()
    }

    pub fn insert(&mut self, stream: Http2Stream<C>) -> usize {
        let slot = self.free.pop().unwrap_or_else(|| {
            let slot = self.slots.len();
            self.slots.push(Slot {
                stream: None,
                call: SlotWaker::new(&self.calls, slot),
                event: SlotWaker::new(&self.events, slot),
            });
            slot
        });
        self.slots[slot].stream = Some(stream);
        slot
    }

    /// Takes the stream out of its slot. Dropping the stream cancels its call.
    pub fn remove(&mut self, slot: usize) -> Option<Http2Stream<C>> {
        let stream = self.slots.get_mut(slot)?.stream.take()?;
        self.free.push(slot);
        Some(stream)
    }

    pub fn get(&mut self, slot: usize) -> Option<&mut Http2Stream<C>> {
        self.slots.get_mut(slot)?.stream.as_mut()
    }

    /// The stream of a slot whose call is about to be polled, and the waker for that.
    pub fn prepare_poll(&mut self, slot: usize) -> Option<(&mut Http2Stream<C>, &Waker)> {
        let slot = self.slots.get_mut(slot)?;
        slot.call.wake.rearm();
        Some((slot.stream.as_mut()?, &slot.call.waker))
    }

    /// The stream of a slot about which `h2` is to be asked, and the context for that.
    pub fn prepare_event(&mut self, slot: usize) -> Option<(&mut Http2Stream<C>, Context<'_>)> {
        let slot = self.slots.get_mut(slot)?;
        slot.event.wake.rearm();
        Some((
            slot.stream.as_mut()?,
            Context::from_waker(&slot.event.waker),
        ))
    }

    /// The waker of the call in this slot.
    pub fn waker(&self, slot: usize) -> Waker {
        self.slots[slot].call.waker.clone()
    }

    /// All streams with their slots, in the order of the slots.
    pub fn iter(&self) -> impl Iterator<Item = (usize, &Http2Stream<C>)> {
        self.slots
            .iter()
            .enumerate()
            .filter_map(|(at, slot)| Some((at, slot.stream.as_ref()?)))
    }

    /// Cancels all calls, and frees the table.
    pub fn clear(&mut self) {
        self.free = Vec::new();
        self.slots = Vec::new();
    }
}
