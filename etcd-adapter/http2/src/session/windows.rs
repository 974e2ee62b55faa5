//! Flow control: how much clients may still send to us, and we to them.
//!
//! WINDOW_UPDATE frames are sent in large steps, and only for bytes that were consumed: this is the backpressure for
//! clients. A request message that is longer than the window of its stream waits until there is memory for the whole
//! message. Then it is "admitted": one WINDOW_UPDATE lets the client send all of it.

use std::task::{Context, Poll, Waker};

use futures::FutureExt;
use tokio::time::Instant;

use super::{FrameError, Session};
use crate::Handler;
use crate::frame::{self, Reason};
use crate::memory::requests::{ARRIVAL_TIMEOUT, COPIES};
use crate::outgoing::Place;
use crate::streams::{Stream, Work};

/// Receive window of a stream, in bytes. It stays at the protocol's small default, because a client may open very many
/// streams and fill all their windows, and a granted window cannot be revoked.
pub(super) const STREAM_WINDOW: u32 = frame::WINDOW_DEFAULT;
/// Receive window of a connection, in bytes.
pub(super) const CONNECTION_WINDOW: u32 = 16 << 20;
/// Consumed bytes after which a stream gets a WINDOW_UPDATE.
pub(super) const WINDOW_STEP: usize = STREAM_WINDOW as usize / 2;

impl<A: Handler> Session<A> {
    pub(super) fn on_window_update(&mut self, id: u32, payload: &[u8]) -> Result<(), FrameError> {
        if payload.len() != 4 {
            return Err(Reason::FrameSize.into());
        }
        let more = i64::from(frame::number(payload).unwrap_or_default() & 0x7fff_ffff);
        if id == 0 {
            self.send_window += more;
            let reason = if more == 0 { Reason::Protocol } else { Reason::FlowControl };
            return if more == 0 || self.send_window > frame::WINDOW_MAX { Err(reason.into()) } else { Ok(()) };
        }
        if id > self.last_id {
            return Err(Reason::Protocol.into());
        }
        let Some(slot) = self.streams.find(id) else { return Ok(()) };
        let Some(stream) = self.streams.get(slot) else { return Ok(()) };
        if more == 0 {
            return Err(FrameError::Stream(id, Reason::Protocol));
        }
        // The window is checked against the maximum only here. A later SETTINGS frame can still raise it beyond the
        // maximum, by raising the initial window. That is harmless, and a check there would have to iterate over all
        // streams.
        stream.credit += more;
        if stream.credit + self.stream_window > frame::WINDOW_MAX {
            return Err(FrameError::Stream(id, Reason::FlowControl));
        }
        if let Place::Closed(_) = stream.place {
            self.outgoing.remove(slot, stream.place);
            stream.place = self.outgoing.insert(slot, stream.credit, self.stream_window);
        }
        Ok(())
    }

    /// Admits request messages that are longer than their stream's window, oldest first, by granting a window for the
    /// whole message. Only a few are admitted at a time, so that each has enough memory to arrive completely. The other
    /// streams wait, and keep the part of their message that has arrived.
    pub(super) fn admit_waiting(&mut self) {
        while let Some(id) = self.waiting.first().copied() {
            self.admission.take_if(|(admitted, _)| *admitted != id);
            let slot = self.streams.find(id);
            if let Some(stream) = slot.and_then(|slot| self.streams.get(slot))
                && let Some(length) = stream.lacks_window()
            {
                // If no other message is admitted, this one may have any length. Further messages are admitted only
                // while the connection has at most half of the memory for large messages.
                let bytes = COPIES * length;
                if self.admitted_bytes > 0 && self.admitted_bytes + bytes > self.memory.charges.bytes_max() / 2 {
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
                let Poll::Ready(charge) = admission.as_mut().poll(&mut Context::from_waker(&waker)) else { return };
                frame::write_window_update(id, length as u32, &mut self.out);
                stream.receive_window += length as i64;
                if let Work::Gathering { message, .. } = &mut stream.work {
                    // From now on, the charge counts the part that has already arrived.
                    stream.request_bytes -= message.len();
                    self.request_bytes -= message.len();
                    message.reserve(length - message.len());
                }
                stream.charge = Some(charge);
                stream.admitted_bytes = bytes;
                self.admitted_bytes += bytes;
            }
            self.waiting.pop_first();
        }
        self.admission = None;
    }

    /// Refuses the unary calls whose message has not arrived within [`ARRIVAL_TIMEOUT`]. This walks over all streams,
    /// so it is for rare checks only.
    pub fn refuse_late(&mut self, now: Instant) {
        let gathering = self.streams.iter().filter(|stream| matches!(stream.work, Work::Gathering { .. }));
        let late = gathering.filter(|stream| stream.begun + ARRIVAL_TIMEOUT <= now);
        let late: Vec<_> = late.map(|stream| stream.id).collect();
        for id in late {
            self.reset(id, Reason::RefusedStream);
        }
        self.admit_waiting();
    }

    /// Admits waiting messages, and grows the connection's window in large steps.
    pub(super) fn update_windows(&mut self) {
        self.admit_waiting();
        self.unreported += self.consumed.collect();
        if !self.is_output_full() && self.unreported >= CONNECTION_WINDOW as usize / 4 {
            frame::write_window_update(0, self.unreported as u32, &mut self.out);
            self.receive_window += self.unreported as i64;
            self.unreported = 0;
        }
    }
}

impl<C> Stream<C> {
    /// The length of the stream's message, if the client needs a larger window to send the rest.
    pub(super) fn lacks_window(&self) -> Option<usize> {
        let Work::Gathering { message, .. } = &self.work else { return None };
        let length = 5 + frame::number(message.get(1..)?)? as usize;
        (length as i64 - message.len() as i64 > self.receive_window).then_some(length)
    }

    /// Grows the stream's window by the bytes that were consumed, in large steps.
    pub(crate) fn grow_window(&mut self, consumed: usize, out: &mut Vec<u8>) {
        self.unreported += consumed;
        if self.unreported >= WINDOW_STEP && self.receiving {
            frame::write_window_update(self.id, self.unreported as u32, out);
            self.receive_window += self.unreported as i64;
            self.unreported = 0;
        }
    }
}
