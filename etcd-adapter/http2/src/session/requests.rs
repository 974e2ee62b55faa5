//! Requests: headers and bodies, until a call begins.
//!
//! Most calls are unary: the session gathers the whole message and passes it to
//! `RequestHandler::answer`. All other requests go to `RequestHandler::serve`, which reads the body
//! piece by piece.

use std::task::Poll;

use bytes::{Bytes, BytesMut};
use etcd_memory::RequestCharge;
use etcd_memory::requests::SMALL_BYTES;
use h2::server::SendResponse;
use h2::{Reason, RecvStream};
use http::{HeaderMap, Request, Uri};

use super::windows::WINDOW_STEP;
use super::{Http2Session, WAITING_MAX};
use crate::RequestHandler;
use crate::grpc::{GRPC_PREFIX_BYTES, begins_message, is_message};
use crate::inbox::{RequestBodyInbox, inbox};
use crate::streams::{Http2Stream, STREAM_BYTES, StreamPhase};

/// Approximate bytes that a header takes in a `HeaderMap`, in addition to its name and value.
const HEADER_BYTES: usize = 160;
/// Bytes of request body that a streaming call may always hold, however little memory is left. Most
/// watch and lease requests are smaller.
const BODY_BYTES_FREE: usize = 1 << 10;
/// Bytes that decoding a small unary message may take. A message that needs more goes to
/// `RequestHandler::serve`, which waits for a reservation first. Enough for a Txn with 128
/// operations in each of its two branches.
const DECODED_BYTES_FREE: usize = 128 << 10;

impl<A: RequestHandler> Http2Session<A> {
    /// Begins or refuses a request whose headers have arrived.
    pub(super) fn on_request(
        &mut self,
        request: Request<RecvStream>,
        mut respond: SendResponse<Bytes>,
    ) {
        let id = respond.stream_id().as_u32();
        self.last_id = id;
        // Backpressure: refuse the request if the client holds more than its share of the memory,
        // or if it does not read its responses. The client may retry, because nothing was done.
        if self.is_over_share() || (self.is_window_blocked() && self.ready.len() >= WAITING_MAX) {
            // Send the client to a new connection if the remains of earlier requests take half of
            // this one's share.
            if !self.memory.allows(2 * self.retained_bytes()) {
                self.close();
            }
            self.memory.count_refused();
            respond.send_reset(Reason::REFUSED_STREAM);
            return self.wire.flush(&mut self.out);
        }
        let (mut head, receiver) = request.into_parts();
        // Copy the path, because the original holds on to a whole read buffer of `h2`.
        let path = head.uri.path_and_query().map_or("", |path| path.as_str());
        let request_bytes = STREAM_BYTES + path.len() + size_of_headers(&head.headers);
        let Ok(uri) = Uri::try_from(path) else {
            respond.send_reset(Reason::PROTOCOL_ERROR);
            return self.wire.flush(&mut self.out);
        };
        head.uri = uri;
        let head = Request::from_parts(head, ());
        self.request_bytes += request_bytes;
        let slot = self.streams.insert(Http2Stream {
            id,
            begun: self.time_slice.began(),
            phase: StreamPhase::Sending,
            inbox: None,
            receiver: Some(receiver),
            respond,
            sender: None,
            request_bytes,
            body: 0,
            admitted_bytes: 0,
            charge: None,
            pending: Bytes::new(),
            rest: None,
            last: None,
            answered: false,
            held: None,
            is_sendable: false,
            is_head_request: false,
            is_page: false,
        });
        match (self.handler.unary(&head), self.streams.get(slot)) {
            (Some(call), Some(stream)) => {
                stream.phase = StreamPhase::Gathering {
                    call,
                    head,
                    message: BytesMut::new(),
                }
            }
            _ => self.serve(slot, head, Bytes::new()),
        }
        self.on_event(slot);
    }

    /// Gives the request to a handler that reads the body piece by piece. `begun` is the part of
    /// the body that has already arrived.
    fn serve(&mut self, slot: usize, mut request: Request<()>, begun: Bytes) {
        let waker = self.streams.waker(slot);
        let Some(stream) = self.streams.get(slot) else {
            return;
        };
        let charge = stream
            .charge
            .get_or_insert_with(|| self.memory.charges.begin(self.eviction.clone().into()));
        request.extensions_mut().insert(charge.clone());
        let (inbox, body) = inbox(begun, waker, WINDOW_STEP);
        stream.inbox = Some(inbox);
        stream.is_head_request = request.method() == http::Method::HEAD;
        stream.phase = StreamPhase::Serving(self.handler.serve(request.map(|()| body)));
        self.ready.push_back(slot);
    }

    /// Takes all request data of this stream out of `h2`. Trailers end the request, and are
    /// dropped.
    pub(super) fn read_body(&mut self, slot: usize) {
        while let Some((stream, mut context)) = self.streams.prepare_event(slot)
            && let Some(receiver) = &mut stream.receiver
            && let Poll::Ready(next) = receiver.poll_data(&mut context)
        {
            match next {
                Some(Ok(content)) => {
                    let end = receiver.is_end_stream();
                    self.on_data(slot, &content, end);
                }
                Some(Err(_)) => self.on_reset(slot),
                None => self.on_end(slot),
            }
        }
    }

    fn on_data(&mut self, slot: usize, content: &[u8], end: bool) {
        let is_over_share = self.is_over_share();
        let Some(stream) = self.streams.get(slot) else {
            return;
        };
        // Clients retry a refused request, so refusing is safe only before the handler can have
        // begun to execute it. Execution may begin before the request ends: the JSON gateway
        // proposes a write as soon as it has read the JSON object. So a handler that has dropped
        // the body (its inbox has no reader) may already be executing.
        let may_refuse = match &stream.phase {
            StreamPhase::Gathering { .. } => true,
            StreamPhase::Serving(_) => stream
                .inbox
                .as_ref()
                .is_some_and(RequestBodyInbox::has_reader),
            StreamPhase::Answering(_) | StreamPhase::Streaming(_) | StreamPhase::Sending => false,
        };
        // A large message that has its reservation, or is next to get one, does not depend on the
        // connection's share.
        let is_next = self
            .waiting
            .first_key_value()
            .is_some_and(|(id, _)| *id == stream.id);
        let is_reserved = || {
            is_next
                || stream
                    .charge
                    .as_ref()
                    .is_some_and(RequestCharge::is_reserved)
        };
        if is_over_share && may_refuse && !is_reserved() {
            return self.refuse(slot);
        }
        if let StreamPhase::Gathering { call, message, .. } = &mut stream.phase {
            if end && message.is_empty() && is_message(content, self.handler.message_bytes_max()) {
                let message = &content[GRPC_PREFIX_BYTES..];
                let decoded_bytes = self.handler.decoded_bytes(call, message);
                if decoded_bytes <= DECODED_BYTES_FREE {
                    let call = call.clone();
                    stream.receiver = None;
                    return self.answer(
                        slot,
                        call,
                        Bytes::copy_from_slice(message),
                        content.len() + decoded_bytes,
                    );
                }
            }
            message.extend_from_slice(content);
            let begins = begins_message(message, self.handler.message_bytes_max());
            let is_large = message.len() >= SMALL_BYTES;
            // The stream's window grows only once the whole message has its memory.
            if let Some(charge) = &stream.charge {
                charge.received(content.len());
                stream.grow_window(content.len());
            } else {
                stream.request_bytes += content.len();
                self.request_bytes += content.len();
            }
            if !begins {
                self.serve_gathered(slot);
            } else if !end && is_large && stream.lacks_window().is_some() {
                self.waiting.insert(stream.id, slot);
                self.admit_waiting();
            }
        } else {
            // The window grows when the handler consumes the content, or now if there is no reader.
            if !stream
                .inbox
                .as_ref()
                .is_some_and(|inbox| inbox.push(content))
            {
                stream.grow_window(content.len());
            }
            stream.count_body(&mut self.bodies);
            if stream.body > BODY_BYTES_FREE && !self.memory.allows(self.bodies) {
                self.memory.count_refused();
                // The error code must not be REFUSED_STREAM, because that code promises that
                // nothing was done, and earlier messages of this call were processed. An internal
                // error is suitable, because clients resume watches and lease renewals after it.
                return self.reset(slot, Reason::INTERNAL_ERROR);
            }
        }
        if end {
            self.on_end(slot);
        }
    }

    /// Refuses a request for lack of memory.
    fn refuse(&mut self, slot: usize) {
        self.memory.count_refused();
        self.reset(slot, Reason::REFUSED_STREAM);
    }

    /// Handles the end of the request on this stream.
    fn on_end(&mut self, slot: usize) {
        let Some(stream) = self.streams.get(slot) else {
            return;
        };
        self.parked -= stream.parked();
        stream.receiver = None;
        self.parked += stream.parked();
        if let StreamPhase::Gathering { call, message, .. } = &mut stream.phase {
            if is_message(message, self.handler.message_bytes_max()) {
                let decoded_bytes = self
                    .handler
                    .decoded_bytes(call, &message[GRPC_PREFIX_BYTES..]);
                // The bytes that are still to be counted against the connection's share, if the
                // call can begin.
                let uncounted = match &stream.charge {
                    Some(charge) if charge.grow(stream.admitted_bytes + decoded_bytes).is_err() => {
                        return self.refuse(slot);
                    }
                    Some(charge) => {
                        charge.arrived();
                        Some(0)
                    }
                    None => (decoded_bytes <= DECODED_BYTES_FREE).then_some(decoded_bytes),
                };
                if let Some(uncounted) = uncounted {
                    let call = call.clone();
                    let message = message.split_off(GRPC_PREFIX_BYTES).freeze();
                    return self.answer(slot, call, message, uncounted);
                }
            }
            self.serve_gathered(slot);
        }
        if let Some(inbox) = self
            .streams
            .get(slot)
            .and_then(|stream| stream.inbox.as_ref())
        {
            inbox.end();
        }
    }

    /// Called when the gathered bytes are not a valid unary message, or take much memory to decode.
    /// Passes them to the handler, which returns the proper error, or waits for that memory.
    fn serve_gathered(&mut self, slot: usize) {
        let Some(stream) = self.streams.get(slot) else {
            return;
        };
        let StreamPhase::Gathering { head, message, .. } =
            std::mem::replace(&mut stream.phase, StreamPhase::Sending)
        else {
            return;
        };
        // Add the gathered bytes back to the stream's window now, because the inbox does not count
        // them as consumed when the handler reads them. Those of an admitted message are added
        // already.
        if stream.charge.is_none() {
            stream.grow_window(message.len());
        }
        self.serve(slot, head, message.freeze());
    }

    /// Begins the unary call of a complete message. `uncounted` is the bytes of the request that
    /// are not counted yet.
    fn answer(&mut self, slot: usize, call: A::Call, message: Bytes, uncounted: usize) {
        let answering = self.handler.answer(call, message);
        let waits = self.polls_before_read > 0 || self.is_blocked() || self.is_time_up();
        let Some(stream) = self.streams.get(slot) else {
            return;
        };
        let more = uncounted + size_of_val(&*answering);
        let freed = if let StreamPhase::Gathering { head, .. } = &stream.phase {
            size_of_headers(head.headers())
        } else {
            0
        };
        stream.request_bytes = stream.request_bytes + more - freed;
        self.request_bytes = self.request_bytes + more - freed;
        stream.phase = StreamPhase::Answering(answering);
        // Poll the call at once, because most calls finish immediately. Queue it instead if earlier
        // calls wait, the client does not read, or the time slice is used up.
        if !waits {
            return self.poll_slot(slot);
        }
        self.ready.push_back(slot);
    }
}

impl<C> Http2Stream<C> {
    /// Updates `body`, the request bytes that the handler has not read yet. Also updates `all`, the
    /// sum of `body` over all streams.
    pub(crate) fn count_body(&mut self, all: &mut usize) {
        let held = self.inbox.as_ref().map_or(0, RequestBodyInbox::held);
        *all = *all - self.body + held;
        self.body = held;
    }
}

/// Approximate memory of these headers in bytes.
fn size_of_headers(headers: &HeaderMap) -> usize {
    headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + HEADER_BYTES)
        .sum()
}
