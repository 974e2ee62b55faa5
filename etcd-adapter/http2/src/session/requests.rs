//! Requests: headers and bodies, until a call begins.
//!
//! Most calls are unary: the session gathers the whole message and passes it to `Handler::answer`. All other requests
//! go to `Handler::serve`, which reads the body piece by piece.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::windows::{STREAM_WINDOW, WINDOW_STEP};
use super::{FrameError, Phase, Session, WAITING_MAX};
use crate::Handler;
use crate::frame::{self, GRPC_PREFIX_BYTES, Header, Reason, flag};
use crate::head::{Head, LIST_BYTES_MAX};
use crate::inbox::{Inbox, inbox};
use crate::memory::Charge;
use crate::memory::requests::SMALL_BYTES;
use crate::outgoing::Place;
use crate::streams::{Stream, Work};

/// Limit on the bytes of one header block. A larger block is treated as an attack.
const BLOCK_BYTES_MAX: usize = 2 * LIST_BYTES_MAX;
/// Limit on the CONTINUATION frames of one header block. A block with more frames is treated as an attack.
const CONTINUATIONS_MAX: usize = 16;
/// Bytes of request body that a streaming call may always hold, however little memory is left. Most watch and lease
/// requests are smaller.
const BODY_BYTES_FREE: usize = 1 << 10;
/// Bytes that decoding a small unary message may take. A message that needs more goes to `Handler::serve`, which waits
/// for a reservation first. Enough for a Txn with 128 operations in each of its two branches.
const DECODED_BYTES_FREE: usize = 128 << 10;

/// A header block whose CONTINUATION frames are still to come.
pub(super) struct Block {
    stream: u32,
    flags: u8,
    bytes: Vec<u8>,
    continuations: usize,
}

impl<A: Handler> Session<A> {
    pub(super) fn on_headers(&mut self, header: Header, block: &[u8]) -> Result<(), FrameError> {
        if header.has(flag::END_HEADERS) {
            self.on_block(header.stream, header.flags, block)
        } else {
            let bytes = block.to_vec();
            self.block = Some(Block { stream: header.stream, flags: header.flags, bytes, continuations: 0 });
            Ok(())
        }
    }

    pub(super) fn on_continuation(&mut self, header: Header, payload: &[u8]) -> Result<(), FrameError> {
        let Some(mut block) = self.block.take() else { return Err(Reason::Protocol.into()) };
        if block.stream != header.stream {
            return Err(Reason::Protocol.into());
        }
        block.bytes.extend_from_slice(payload);
        block.continuations += 1;
        if block.bytes.len() > BLOCK_BYTES_MAX || block.continuations > CONTINUATIONS_MAX {
            return Err(Reason::EnhanceYourCalm.into());
        }
        if header.has(flag::END_HEADERS) {
            return self.on_block(block.stream, block.flags, &block.bytes);
        }
        self.block = Some(block);
        Ok(())
    }

    /// Handles a complete header block: a new request, or trailers.
    fn on_block(&mut self, id: u32, flags: u8, block: &[u8]) -> Result<(), FrameError> {
        let end = flags & flag::END_STREAM != 0;
        if id <= self.last_id {
            self.heads.skip(block)?;
            let Some(slot) = self.streams.find(id) else { return Ok(()) };
            if !self.streams.get(slot).is_some_and(|stream| stream.receiving) {
                return Err(FrameError::Stream(id, Reason::StreamClosed));
            }
            // A second header block is trailers, which must end the request.
            return if end { self.on_end(slot) } else { Err(FrameError::Stream(id, Reason::Protocol)) };
        }
        if id.is_multiple_of(2) {
            return Err(Reason::Protocol.into());
        }
        self.last_id = id;
        if self.phase == Phase::Closed {
            // The last GOAWAY of the graceful close told the client that newer streams are not processed. The block is
            // still decoded, because it may change the header table.
            return Ok(self.heads.skip(block)?);
        }
        self.last_processed_id = id;
        let head = self.heads.read(block, &self.handler)?;
        // Backpressure: refuse the request if the client holds more than its share of the memory, or if it does not
        // read its responses. The client may retry, because nothing was done.
        let overloaded = self.is_over_share() || (self.is_window_blocked() && self.ready.len() >= WAITING_MAX);
        if self.streams.len() >= self.concurrent_max || overloaded {
            return Err(FrameError::Stream(id, Reason::RefusedStream));
        }
        self.begin(id, end, head)
    }

    fn begin(&mut self, id: u32, end: bool, head: Arc<Head<A::Call>>) -> Result<(), FrameError> {
        let mut stream = Stream {
            id,
            begun: self.round.began(),
            work: Work::Sending,
            inbox: None,
            receiving: !end,
            receive_window: i64::from(STREAM_WINDOW),
            unreported: 0,
            request_bytes: 0,
            body: 0,
            admitted_bytes: 0,
            charge: None,
            credit: 0,
            pending: Bytes::new(),
            last: None,
            answered: false,
            held: None,
            place: Place::Nowhere,
            is_head_request: false,
            is_page: false,
        };
        // The stream and its headers take memory before any of the body arrives.
        if let Head::Request { fields, .. } = &*head {
            stream.request_bytes = size_of::<Stream<A::Call>>() + fields.size();
            self.request_bytes += stream.request_bytes;
        }
        match &*head {
            Head::Malformed(reason) => return Err(FrameError::Stream(id, *reason)),
            Head::TooLong => {
                let slot = self.streams.insert(stream);
                self.refuse(slot, http::StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
            }
            Head::Request { unary: Some(call), .. } if !end => {
                stream.work = Work::Gathering { call: call.clone(), head, message: BytesMut::new() };
                self.streams.insert(stream);
            }
            Head::Request { .. } => {
                let slot = self.streams.insert(stream);
                self.serve(slot, &head, Bytes::new())?;
                if end {
                    self.on_end(slot)?;
                }
                self.ready.push_back(slot);
            }
        }
        Ok(())
    }

    /// Gives the request to a handler that reads the body piece by piece. `begun` is the part of the body that has
    /// already arrived.
    fn serve(&mut self, slot: usize, head: &Head<A::Call>, begun: Bytes) -> Result<(), FrameError> {
        let waker = self.streams.waker(slot);
        let Some(stream) = self.streams.get(slot) else { return Ok(()) };
        let Head::Request { fields, .. } = head else { return Ok(()) };
        let mut request = fields.request().ok_or(FrameError::Stream(stream.id, Reason::Protocol))?;
        stream.request_bytes += fields.map_size();
        self.request_bytes += fields.map_size();
        let charge = stream.charge.get_or_insert_with(|| self.memory.charges.begin(self.eviction.clone().into()));
        request.extensions_mut().insert(charge.clone());
        let (inbox, body) = inbox(begun, waker, WINDOW_STEP, self.consumed.clone());
        stream.inbox = Some(inbox);
        stream.is_head_request = request.method() == http::Method::HEAD;
        stream.work = Work::Serving(self.handler.serve(request.map(|()| body)));
        Ok(())
    }

    pub(super) fn on_data(&mut self, header: Header, payload: &[u8]) -> Result<(), FrameError> {
        let (id, length) = (header.stream, payload.len());
        self.receive_window -= length as i64;
        if self.receive_window < 0 {
            return Err(Reason::FlowControl.into());
        }
        let content = header.content(payload)?;
        // Count the whole frame as consumed, so that even bytes that no handler reads are added back to the
        // connection's window. Bytes that go into a handler's inbox are subtracted again below, because they count as
        // consumed only when the handler reads them.
        self.unreported += length;
        let Some(slot) = self.streams.find(id) else {
            return if id > self.last_id { Err(Reason::Protocol.into()) } else { Ok(()) };
        };
        let is_over_share = self.is_over_share();
        let Some(stream) = self.streams.get(slot) else { return Ok(()) };
        if !stream.receiving {
            return Err(FrameError::Stream(id, Reason::StreamClosed));
        }
        stream.receive_window -= length as i64;
        if stream.receive_window < 0 {
            return Err(FrameError::Stream(id, Reason::FlowControl));
        }
        // Clients retry a refused request, so refusing is safe only before the handler can have begun to execute it.
        // Execution may begin before the request ends: the JSON gateway proposes a write as soon as it has read the
        // JSON object. So a handler that has dropped the body (its inbox has no reader) may already be executing.
        let may_refuse = match &stream.work {
            Work::Gathering { .. } => true,
            Work::Serving(_) => stream.inbox.as_ref().is_some_and(Inbox::has_reader),
            _ => false,
        };
        // A large message that has its reservation, or is next to get one, does not depend on the connection's share.
        let is_reserved =
            || stream.charge.as_ref().is_some_and(Charge::is_reserved) || self.waiting.first() == Some(&id);
        if is_over_share && may_refuse && !is_reserved() {
            return Err(FrameError::Stream(id, Reason::RefusedStream));
        }
        let end = header.has(flag::END_STREAM);
        match &mut stream.work {
            Work::Gathering { call, message, .. } => {
                if end && message.is_empty() && is_message(content, self.handler.message_bytes_max()) {
                    let decoded_bytes = self.handler.decoded_bytes(call, &content[5..]);
                    if decoded_bytes <= DECODED_BYTES_FREE {
                        let call = call.clone();
                        stream.receiving = false;
                        self.answer(slot, call, Bytes::copy_from_slice(&content[5..]), content.len() + decoded_bytes);
                        return Ok(());
                    }
                }
                message.extend_from_slice(content);
                if let Some(charge) = &stream.charge {
                    charge.received(content.len());
                } else {
                    stream.request_bytes += content.len();
                    self.request_bytes += content.len();
                }
                let begins = begins_message(message, self.handler.message_bytes_max());
                let is_large = message.len() >= SMALL_BYTES;
                // The content stays in memory as part of `message`, so only the padding is added back to the stream's
                // window.
                stream.grow_window(length - content.len(), &mut self.out);
                if !begins {
                    self.serve_gathered(slot)?;
                } else if !end && is_large && stream.lacks_window().is_some() {
                    self.waiting.insert(id);
                    self.admit_waiting();
                }
            }
            _ => {
                let mut consumed = length;
                if let Some(inbox) = &stream.inbox
                    && inbox.push(content)
                {
                    // The handler will consume the content, so only the padding counts as consumed now.
                    consumed -= content.len();
                    self.unreported -= content.len();
                }
                stream.grow_window(consumed, &mut self.out);
                stream.count_body(&mut self.bodies);
                if stream.body > BODY_BYTES_FREE && !self.memory.allows(self.bodies) {
                    self.memory.count_refused();
                    // The error code must not be REFUSED_STREAM, because that code promises that nothing was done, and
                    // earlier messages of this call were processed. An internal error is suitable, because clients
                    // resume watches and lease renewals after it.
                    return Err(FrameError::Stream(id, Reason::Internal));
                }
            }
        }
        if end { self.on_end(slot) } else { Ok(()) }
    }

    /// Handles the end of the request on this stream.
    fn on_end(&mut self, slot: usize) -> Result<(), FrameError> {
        let Some(stream) = self.streams.get(slot) else { return Ok(()) };
        self.parked -= stream.parked();
        stream.receiving = false;
        self.parked += stream.parked();
        if let Work::Gathering { call, message, .. } = &mut stream.work {
            if is_message(message, self.handler.message_bytes_max()) {
                let decoded_bytes = self.handler.decoded_bytes(call, &message[5..]);
                // The bytes that are still to be counted against the connection's share, if the call can begin.
                let uncounted = match &stream.charge {
                    Some(charge) if charge.grow(stream.admitted_bytes + decoded_bytes).is_err() => {
                        return Err(FrameError::Stream(stream.id, Reason::RefusedStream));
                    }
                    Some(charge) => {
                        charge.arrived();
                        Some(0)
                    }
                    None => (decoded_bytes <= DECODED_BYTES_FREE).then_some(decoded_bytes),
                };
                if let Some(uncounted) = uncounted {
                    let (call, message) = (call.clone(), message.split_off(5).freeze());
                    self.answer(slot, call, message, uncounted);
                    return Ok(());
                }
            }
            self.serve_gathered(slot)?;
        }
        if let Some(inbox) = self.streams.get(slot).and_then(|stream| stream.inbox.as_ref()) {
            inbox.end();
        }
        Ok(())
    }

    /// Called when the gathered bytes are not a valid unary message, or take much memory to decode. Passes them to the
    /// handler, which returns the proper error, or waits for that memory.
    fn serve_gathered(&mut self, slot: usize) -> Result<(), FrameError> {
        let Some(stream) = self.streams.get(slot) else { return Ok(()) };
        let Work::Gathering { head, message, .. } = std::mem::replace(&mut stream.work, Work::Sending) else {
            return Ok(());
        };
        // Add the gathered bytes back to the stream's window now, because the inbox does not count them as consumed
        // when the handler reads them.
        stream.grow_window(message.len(), &mut self.out);
        self.serve(slot, &head, message.freeze())?;
        self.ready.push_back(slot);
        Ok(())
    }

    /// Begins the unary call of a complete message. `uncounted` is the bytes of the request that are not counted yet.
    fn answer(&mut self, slot: usize, call: A::Call, message: Bytes, uncounted: usize) {
        let answering = self.handler.answer(call, message);
        let waits = self.polls_before_read > 0 || self.is_blocked() || self.is_time_up();
        let Some(stream) = self.streams.get(slot) else { return };
        let more = uncounted + size_of_val(&*answering);
        stream.request_bytes += more;
        self.request_bytes += more;
        stream.work = Work::Answering(answering);
        // Poll the call at once, because most calls finish immediately. Queue it instead if earlier calls wait, the
        // client does not read, or the time slice is used up.
        if !waits {
            return self.poll_slot(slot);
        }
        self.ready.push_back(slot);
    }
}

impl<C> Stream<C> {
    /// Updates `body`, the request bytes that the handler has not read yet. Also updates `all`, the sum of `body` over
    /// all streams.
    pub(crate) fn count_body(&mut self, all: &mut usize) {
        let held = self.inbox.as_ref().map_or(0, Inbox::held);
        *all = *all - self.body + held;
        self.body = held;
    }
}

/// Whether these bytes are an uncompressed message of an accepted length, or the beginning of one.
fn begins_message(bytes: &[u8], bytes_max: usize) -> bool {
    match bytes {
        [] => true,
        [compressed, length @ ..] => {
            let fits = frame::number(length).is_none_or(|length| {
                let length = length as usize;
                length <= bytes_max && bytes.len() <= GRPC_PREFIX_BYTES + length
            });
            *compressed == 0 && fits
        }
    }
}

/// Whether these bytes are exactly one complete message.
fn is_message(bytes: &[u8], bytes_max: usize) -> bool {
    begins_message(bytes, bytes_max)
        && bytes
            .get(1..)
            .and_then(frame::number)
            .is_some_and(|length| bytes.len() == GRPC_PREFIX_BYTES + length as usize)
}
