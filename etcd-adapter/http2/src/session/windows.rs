//! Flow control of requests: how much clients may still send.
//!
//! A stream's window grows only by bytes that were consumed: this is the backpressure for clients.
//! A request message that is longer than the window of its stream waits until there is memory for
//! the whole message. Then it is "admitted": its bytes count as consumed as soon as they arrive.

use std::task::{Context, Poll, Waker};

use etcd_memory::requests::{ARRIVAL_TIMEOUT, COPIES};
use futures::FutureExt;
use h2::Reason;
use tokio::time::Instant;

use super::Http2Session;
use crate::RequestHandler;
use crate::grpc::announced_bytes;
use crate::streams::{Http2Stream, StreamPhase};
use crate::wire::STREAM_WINDOW;

/// Bytes that a handler consumes before the window of its stream grows.
pub(super) const WINDOW_STEP: usize = STREAM_WINDOW / 2;

impl<A: RequestHandler> Http2Session<A> {
    /// Admits request messages that are longer than their stream's window, oldest first, by
    /// reserving memory for the whole message. Only a few are admitted at a time, so that each has
    /// enough memory to arrive completely. The other streams wait, and keep the part of their
    /// message that has arrived.
    pub(super) fn admit_waiting(&mut self) {
        while let Some((&id, &slot)) = self.waiting.first_key_value() {
            self.admission.take_if(|(admitted, _)| *admitted != id);
            if let Some(stream) = self.streams.get(slot)
                && let Some(length) = stream.lacks_window()
            {
                // If no other message is admitted, this one may have any length. Further messages
                // are admitted only while the connection has at most half of the memory for large
                // messages.
                let bytes = COPIES * length;
                if self.admitted_bytes > 0
                    && self.admitted_bytes + bytes > self.memory.charges.bytes_max() / 2
                {
                    return;
                }
                let (_, admission) = self.admission.get_or_insert_with(|| {
                    let charge = self.memory.charges.begin(self.eviction.clone().into());
                    let admission = async move {
                        charge.reserve(bytes).await;
                        charge
                    };
                    (id, admission.boxed())
                });
                let waker = Waker::from(self.window_wake.clone());
                let Poll::Ready(charge) = admission.as_mut().poll(&mut Context::from_waker(&waker))
                else {
                    return;
                };
                if let StreamPhase::Gathering { message, .. } = &mut stream.phase {
                    // From now on, the charge counts the part that has already arrived.
                    let arrived = message.len();
                    message.reserve(length - arrived);
                    stream.request_bytes -= arrived;
                    self.request_bytes -= arrived;
                    stream.grow_window(arrived);
                }
                stream.charge = Some(charge);
                stream.admitted_bytes = bytes;
                self.admitted_bytes += bytes;
            }
            self.waiting.pop_first();
        }
        self.admission = None;
    }

    /// Refuses the unary calls whose message has not arrived within [`ARRIVAL_TIMEOUT`]. This walks
    /// over all streams, so it is for rare checks only.
    pub fn refuse_late(&mut self, now: Instant) {
        let gathering = self
            .streams
            .iter()
            .filter(|(_, stream)| matches!(stream.phase, StreamPhase::Gathering { .. }));
        let late = gathering.filter(|(_, stream)| stream.begun + ARRIVAL_TIMEOUT <= now);
        let late: Vec<_> = late.map(|(slot, _)| slot).collect();
        for slot in late {
            self.reset(slot, Reason::REFUSED_STREAM);
        }
        self.admit_waiting();
        self.settle();
    }
}

impl<C> Http2Stream<C> {
    /// The length of the stream's message, if the client cannot send all of it without admission.
    pub(super) fn lacks_window(&self) -> Option<usize> {
        let StreamPhase::Gathering { message, .. } = &self.phase else {
            return None;
        };
        announced_bytes(message).filter(|length| *length > STREAM_WINDOW && self.charge.is_none())
    }

    /// Grows the stream's window by the bytes that were consumed. `h2` sends a WINDOW_UPDATE once
    /// that is worthwhile.
    pub(crate) fn grow_window(&mut self, consumed: usize) {
        if let Some(receiver) = &mut self.receiver
            && consumed > 0
        {
            let released = receiver.flow_control().release_capacity(consumed);
            debug_assert!(released.is_ok(), "more bytes were consumed than received");
        }
    }
}
