//! The open streams of a connection. Each stream occupies a slot of a table. Later streams reuse the slot's number and
//! waker.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;
use std::task::Waker;

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use http::Response;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::Answer;
use super::head::Head;
use super::inbox::Inbox;
use super::outgoing::Place;
use super::wakes::{SlotWake, Wakes};
use crate::memory::{Charge, ResponseMemory};

/// When the last stream ends, the table of slots is freed if it has more slots than this, because no memory budget
/// counts the table. This many slots are enough for busy clients.
const SLOTS_KEPT: usize = 1024;

pub struct Stream<C> {
    pub id: u32,
    /// Approximate arrival time of the request: the start of the time slice in which it was read.
    pub begun: Instant,
    pub work: Work<C>,
    /// Passes the body to the handler that reads it piece by piece, if there is one.
    pub inbox: Option<Inbox>,
    /// Whether the client may still send.
    pub receiving: bool,
    /// Bytes that the client may send before it gets a WINDOW_UPDATE.
    pub receive_window: i64,
    /// Consumed bytes that no WINDOW_UPDATE has reported yet.
    pub unreported: usize,
    /// Bytes of the request that count against the connection's memory, apart from those in `charge`. A unary request
    /// counts until it is answered. The headers of any other request count until its stream ends.
    pub request_bytes: usize,
    /// Bytes in the inbox when [`Stream::count_body`] last ran.
    pub body: usize,
    /// A request message that is longer than the initial window must be admitted, that is, granted memory and a window
    /// for its whole length. This is that memory once the message is admitted, and otherwise 0. Reset to 0 together
    /// with `request_bytes`.
    pub admitted_bytes: usize,
    /// The memory of an admitted message, or of a request that a handler reads piece by piece.
    pub charge: Option<Charge>,
    /// The bytes that the client's WINDOW_UPDATEs granted to this stream, minus the bytes sent. The stream's send
    /// window is this plus the client's initial window.
    pub credit: i64,
    /// Data that is blocked by flow control.
    pub pending: Bytes,
    /// How the stream ends after the pending data, once that is known.
    pub last: Option<Last>,
    /// Whether some of the response's data was sent. Headers alone do not count.
    pub answered: bool,
    /// The memory of the response.
    pub held: Option<ResponseMemory>,
    /// The stream's place in the queues for flow control.
    pub place: Place,
    /// Whether the method is HEAD, so that the response must have no body.
    pub is_head_request: bool,
    /// Whether the response is a page, that is, a non-gRPC response such as `/metrics`.
    pub is_page: bool,
}

/// The state of a call.
pub enum Work<C> {
    /// The request message of a unary call has not arrived completely yet.
    Gathering {
        head: Arc<Head<C>>,
        call: C,
        message: BytesMut,
    },
    Answering(BoxFuture<'static, Result<Answer, Status>>),
    Serving(BoxFuture<'static, Response<Body>>),
    /// The response is read from its body piece by piece.
    Streaming(Body),
    /// The rest of the response is in the stream's `pending` and `last`.
    Sending,
}

/// How a stream ends.
pub enum Last {
    /// With its last DATA frame.
    Data,
    /// With trailers.
    Trailers(Vec<u8>),
}

struct Slot<C> {
    stream: Option<Stream<C>>,
    wake: Arc<SlotWake>,
    waker: Waker,
}

/// Streams by slot. Slots and their wakers are reused, so that a new call need not allocate them.
pub struct Streams<C> {
    slots: Vec<Slot<C>>,
    free: Vec<usize>,
    by_id: HashMap<u32, usize, BuildIds>,
    wakes: Arc<Wakes>,
}

impl<C> Streams<C> {
    pub fn new(wakes: Arc<Wakes>) -> Self {
        Streams { slots: Vec::new(), free: Vec::new(), by_id: HashMap::default(), wakes }
    }

    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn insert(&mut self, stream: Stream<C>) -> usize {
        let slot = self.free.pop().unwrap_or_else(|| {
            let wake = SlotWake::new(&self.wakes, self.slots.len());
            let waker = Waker::from(wake.clone());
            self.slots.push(Slot { stream: None, wake, waker });
            self.slots.len() - 1
        });
        self.by_id.insert(stream.id, slot);
        self.slots[slot].stream = Some(stream);
        slot
    }

    /// Takes the stream out of its slot. Dropping the stream cancels its call.
    pub fn remove(&mut self, slot: usize) -> Option<Stream<C>> {
        let stream = self.slots.get_mut(slot)?.stream.take()?;
        self.by_id.remove(&stream.id);
        self.free.push(slot);
        if self.by_id.is_empty() && self.slots.len() > SLOTS_KEPT {
            *self = Streams::new(self.wakes.clone());
        }
        Some(stream)
    }

    #[cfg(test)]
    pub fn slots(&self) -> usize {
        self.slots.capacity()
    }

    pub fn find(&self, id: u32) -> Option<usize> {
        self.by_id.get(&id).copied()
    }

    pub fn get(&mut self, slot: usize) -> Option<&mut Stream<C>> {
        self.slots.get_mut(slot)?.stream.as_mut()
    }

    /// The stream of a slot that is about to be polled, and its waker.
    pub fn prepare_poll(&mut self, slot: usize) -> Option<(&mut Stream<C>, &Waker)> {
        let slot = self.slots.get_mut(slot)?;
        slot.wake.rearm();
        Some((slot.stream.as_mut()?, &slot.waker))
    }

    pub fn waker(&self, slot: usize) -> Waker {
        self.slots[slot].waker.clone()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Stream<C>> {
        self.slots.iter().filter_map(|slot| slot.stream.as_ref())
    }

    /// All streams with their slots, in the order of the slots.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (usize, &mut Stream<C>)> {
        self.slots.iter_mut().enumerate().filter_map(|(at, slot)| Some((at, slot.stream.as_mut()?)))
    }

    pub fn clear(&mut self) {
        self.by_id.clear();
        self.free.clear();
        self.slots.clear();
    }
}

/// Hasher for stream ids. One multiplication is enough, because the ids are rising numbers.
#[derive(Debug, Clone, Copy, Default)]
struct BuildIds;

impl BuildHasher for BuildIds {
    type Hasher = Ids;
    fn build_hasher(&self) -> Ids {
        Ids(0)
    }
}

#[derive(Debug)]
struct Ids(u64);

impl Hasher for Ids {
    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u32(u32::from(*byte)));
    }
    fn write_u32(&mut self, id: u32) {
        self.0 = (self.0.rotate_left(8) ^ u64::from(id)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
    fn finish(&self) -> u64 {
        // Swap the halves, because the high one is better mixed and hash tables use the low bits first.
        self.0.rotate_left(32)
    }
}
