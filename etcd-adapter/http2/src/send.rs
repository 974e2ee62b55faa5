//! Responses: polls the calls and puts their results into frames, as far as the client's flow-control windows allow.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use http::{HeaderMap, Response, StatusCode, header};
use http_body::Body as _;
use proto::Trouble;
use tonic::Status;
use tonic::body::Body;

use super::frame::{self, Reason, flag, kind};
use super::outgoing::Place;
use super::session::Session;
use super::streams::{Last, Stream, Work};
use super::wakes::Flag;
use super::{Answer, Handler, hpack, is_untouched};
use crate::memory::answers::PAYER;
use crate::memory::{Charge, ResponseMemory};

/// `:status: 200`, `content-type: application/grpc`: the headers of a gRPC response.
const GRPC_HEAD: &[u8] = b"\x88\x0f\x10\x10application/grpc";
/// `grpc-status: 0`: the trailers of a successful call.
const GRPC_OK: &[u8] = b"\x00\x0bgrpc-status\x010";
/// Maximum number of pieces of a streamed response that are sent in a row before other streams have their turn.
const PIECES_MAX: usize = 16;

impl<C> Stream<C> {
    /// Holds the memory of the response. `eviction` is woken if the response must be dropped because other responses
    /// need its memory.
    fn hold(&mut self, memory: Option<ResponseMemory>, eviction: &Arc<Flag>) {
        if let Some(memory) = memory {
            memory.sending().on_lost(eviction.clone().into());
            self.held = Some(memory);
        }
    }

    /// Memory that the connection is charged for response data that waits for the client's windows: the data, plus the
    /// stream itself. Returns 0 if the separate memory budget for responses already counts the data.
    pub fn unsent(&self) -> usize {
        let is_counted = self.held.as_ref().is_some_and(ResponseMemory::is_counted);
        if self.pending.is_empty() || is_counted { 0 } else { self.pending.len() + size_of::<Self>() }
    }

    /// The part of [`Stream::unsent`] that counts as "parked". When too many bytes are parked, the connection stops
    /// polling all its calls. A client may put off reading a watch until another call is answered. If the watch's
    /// unread bytes stopped the polling, that answer would never come. So a gRPC stream counts as 0 if the client is
    /// still sending on it, or if it has a [`ResponseMemory`], as a watch does. Any other streamed gRPC response counts
    /// as one frame at most.
    pub fn parked(&self) -> usize {
        match &self.work {
            _ if self.is_page => self.unsent(),
            _ if self.receiving || self.held.is_some() => 0,
            Work::Streaming(_) => self.unsent().min(frame::PAYLOAD_MAX + size_of::<Self>()),
            _ => self.unsent(),
        }
    }
}

/// The result of polling a call.
enum Step {
    Waits,
    Message(Result<Answer, Status>),
    Response(Response<Body>),
    Piece(Bytes),
    Trailers(HeaderMap),
    End,
    /// The call panicked, or its response body failed.
    Broken,
}

fn poll<C>(work: &mut Work<C>, context: &mut Context<'_>) -> Step {
    let step = match work {
        Work::Gathering { .. } | Work::Sending => return Step::Waits,
        Work::Answering(answering) => answering.as_mut().poll(context).map(Step::Message),
        Work::Serving(serving) => serving.as_mut().poll(context).map(Step::Response),
        Work::Streaming(body) => Pin::new(body).poll_frame(context).map(|frame| match frame {
            None => Step::End,
            Some(Err(error)) => {
                tracing::debug!("response body failed: {error}");
                Step::Broken
            }
            Some(Ok(frame)) => match frame.into_data() {
                Ok(piece) => Step::Piece(piece),
                Err(frame) => frame.into_trailers().map_or(Step::End, Step::Trailers),
            },
        }),
    };
    match step {
        Poll::Ready(step) => step,
        Poll::Pending => Step::Waits,
    }
}

impl<A: Handler> Session<A> {
    /// Runs the stream in this slot: grows the stream's receive window by the request bytes that the handler consumed,
    /// and polls the call.
    pub(super) fn poll_slot(&mut self, slot: usize) {
        for _ in 0..PIECES_MAX {
            let Some((stream, waker)) = self.streams.prepare_poll(slot) else { return };
            if let Some(inbox) = &stream.inbox {
                let consumed = inbox.collect();
                stream.grow_window(consumed, &mut self.out);
                stream.count_body(&mut self.bodies);
            }
            // Backpressure: poll for the next piece only after the previous one is sent.
            if !stream.pending.is_empty() || stream.last.is_some() {
                return;
            }
            let id = stream.id;
            if matches!(stream.work, Work::Streaming(_)) && !self.memory.allows(self.unsent) {
                self.paused.insert(slot);
                return;
            }
            let mut context = Context::from_waker(waker);
            // Catch panics, so that a call that panics does not end the other calls of its connection.
            let polled = || PAYER.sync_scope(self.memory.payer.clone(), || poll(&mut stream.work, &mut context));
            let step = catch_unwind(AssertUnwindSafe(polled)).unwrap_or(Step::Broken);
            self.round.count_step();
            if matches!(step, Step::Message(_)) {
                self.request_bytes -= std::mem::take(&mut stream.request_bytes);
                self.admitted_bytes -= std::mem::take(&mut stream.admitted_bytes);
                stream.charge = None;
            } else if matches!(stream.work, Work::Serving(_)) {
                stream.count_body(&mut self.bodies);
            }
            match step {
                Step::Waits => return,
                Step::Broken => return self.reset(id, Reason::Internal),
                Step::Message(Ok(answer)) => return self.send_message(slot, answer),
                Step::Message(Err(status)) if is_untouched(&status) => return self.refuse_and_close(id),
                Step::Response(response) if response.extensions().get().is_some_and(is_untouched) => {
                    return self.refuse_and_close(id);
                }
                Step::Message(Err(status)) => self.send_head(slot, status.into_http()),
                Step::Response(response) => self.send_head(slot, response),
                Step::Piece(piece) => {
                    stream.pending = piece;
                    self.unsent += stream.unsent();
                    self.parked += stream.parked();
                    self.update_account();
                    self.send(slot);
                }
                Step::Trailers(trailers) => {
                    let mut block = Vec::new();
                    write_headers(&trailers, &mut block);
                    stream.last = Some(Last::Trailers(block));
                    return self.send(slot);
                }
                Step::End => {
                    stream.last = Some(Last::Data);
                    return self.send(slot);
                }
            }
            if self.is_blocked() || self.round.is_time_up() {
                break;
            }
        }
        self.ready.push_back(slot);
    }

    /// Refuses a call that another adapter can answer. The client retries a refused call only once, so that retry must
    /// not come back to this connection. Therefore this sends a GOAWAY frame first, which makes the client use another
    /// connection.
    fn refuse_and_close(&mut self, id: u32) {
        self.close();
        self.reset(id, Reason::RefusedStream);
    }

    /// Answers with only an HTTP status, without passing the request to the handler.
    pub(super) fn refuse(&mut self, slot: usize, status: StatusCode) {
        let mut response = Response::new(Body::default());
        *response.status_mut() = status;
        self.send_head(slot, response);
    }

    /// Sends a complete unary response. Usually it fits into the windows and is written at once.
    fn send_message(&mut self, slot: usize, Answer { message, held }: Answer) {
        let Some(stream) = self.streams.get(slot) else { return };
        let id = stream.id;
        self.pings.has_sent = true;
        write_block(id, false, GRPC_HEAD, &mut self.announce_no_table, &mut self.out);
        let length = message.len() as i64;
        if message.len() > frame::PAYLOAD_MAX
            || length > stream.credit + self.stream_window
            || length > self.send_window
        {
            stream.work = Work::Sending;
            stream.pending = message;
            stream.hold(held, &self.eviction);
            self.unsent += stream.unsent();
            self.parked += stream.parked();
            stream.last = Some(Last::Trailers(GRPC_OK.to_vec()));
            return self.send(slot);
        }
        self.send_window -= length;
        self.bandwidth_ping.sent_bytes += message.len();
        frame::write_header(kind::DATA, 0, id, message.len(), &mut self.out);
        self.out.extend_from_slice(&message);
        frame::write_header(kind::HEADERS, flag::END_HEADERS | flag::END_STREAM, id, GRPC_OK.len(), &mut self.out);
        self.out.extend_from_slice(GRPC_OK);
        self.finish(slot);
    }

    /// Sends the headers of a response. If the response has no body, the headers also end the stream.
    fn send_head(&mut self, slot: usize, response: Response<Body>) {
        let Some(stream) = self.streams.get(slot) else { return };
        let (mut head, body) = response.into_parts();
        stream.hold(head.extensions.remove(), &self.eviction);
        let kind = head.headers.get(header::CONTENT_TYPE);
        stream.is_page = !kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        let end = stream.is_head_request || body.is_end_stream();
        if let Some(length) = body.size_hint().exact()
            && length > 0
        {
            head.headers.entry(header::CONTENT_LENGTH).or_insert_with(|| length.into());
        }
        let mut block = Vec::new();
        hpack::write_status(head.status.as_u16(), &mut block);
        write_headers(&head.headers, &mut block);
        self.pings.has_sent = true;
        write_block(stream.id, end, &block, &mut self.announce_no_table, &mut self.out);
        if end { self.finish(slot) } else { stream.work = Work::Streaming(body) }
    }

    /// Sends one frame of the pending data, or the end of the stream if no data is pending.
    fn send(&mut self, slot: usize) {
        let Some(stream) = self.streams.get(slot) else { return };
        self.pings.has_sent = true;
        if !stream.pending.is_empty() {
            let window = stream.credit + self.stream_window;
            let sendable = window.min(self.send_window).clamp(0, frame::PAYLOAD_MAX as i64) as usize;
            let length = sendable.min(stream.pending.len());
            if length > 0 {
                let end = length == stream.pending.len() && matches!(stream.last, Some(Last::Data));
                let flags = if end { flag::END_STREAM } else { 0 };
                frame::write_header(kind::DATA, flags, stream.id, length, &mut self.out);
                self.out.extend_from_slice(&stream.pending[..length]);
                stream.answered = true;
                self.unsent -= stream.unsent();
                self.parked -= stream.parked();
                stream.pending.advance(length);
                self.unsent += stream.unsent();
                self.parked += stream.parked();
                stream.credit -= length as i64;
                self.send_window -= length as i64;
                self.bandwidth_ping.sent_bytes += length;
                if let Some(held) = &stream.held {
                    held.sending().sent(length);
                }
                if end {
                    return self.finish(slot);
                }
            }
            if !stream.pending.is_empty() {
                if stream.place == Place::Nowhere {
                    stream.place = self.outgoing.insert(slot, stream.credit, self.stream_window);
                }
                return;
            }
            // `pending` is empty, but still refers to its buffer. Free that buffer now, so that a large one is not kept
            // for the rest of the stream's life.
            stream.pending = Bytes::new();
        }
        match stream.last.take() {
            None => {}
            Some(Last::Data) => {
                frame::write_header(kind::DATA, flag::END_STREAM, stream.id, 0, &mut self.out);
                self.finish(slot);
            }
            Some(Last::Trailers(block)) => {
                write_block(stream.id, true, &block, &mut self.announce_no_table, &mut self.out);
                self.finish(slot);
            }
        }
    }

    /// Sends one frame for each blocked stream in turn, as far as the connection's window and the time slice allow.
    pub(super) fn send_waiting(&mut self) {
        while self.send_window > 0
            && !self.is_output_full()
            && let Some(slot) = self.outgoing.pop(self.stream_window)
        {
            if let Some(stream) = self.streams.get(slot) {
                stream.place = Place::Nowhere;
            }
            self.round.count_step();
            self.send(slot);
            if self.streams.get(slot).is_some_and(|stream| stream.pending.is_empty()) {
                self.ready.push_back(slot);
            }
            // Check the time only after sending, so that each time slice sends at least one frame, even if receiving
            // has used up the slice.
            if self.is_time_up() {
                break;
            }
        }
    }

    /// Resumes a stream that was paused because the client did not read other responses.
    pub(super) fn resume_paused(&mut self) {
        if self.paused.is_empty() || !self.memory.allows(self.unsent) {
            return;
        }
        let next = self.paused.range(self.resume_at..).next().or(self.paused.first()).copied();
        if let Some(slot) = next {
            self.paused.remove(&slot);
            self.resume_at = slot + 1;
            self.ready.push_back(slot);
        }
    }

    /// Resets the streams whose responses or requests were dropped for lack of memory. This is separate from polling
    /// the calls, because they get dropped while the client does not read, and no call is polled then.
    pub(super) fn reset_evicted(&mut self) {
        if !self.eviction.take() {
            return;
        }
        let evicted = self.streams.iter().filter(|stream| stream.charge.as_ref().is_some_and(Charge::is_evicted));
        // Only a call whose message is still being gathered is certain to have had no effect.
        let reason = |work: &Work<_>| match work {
            Work::Gathering { .. } => Reason::RefusedStream,
            _ => Reason::Internal,
        };
        let evicted: Vec<_> = evicted.map(|stream| (stream.id, reason(&stream.work))).collect();
        for (id, reason) in evicted {
            self.reset(id, reason);
        }
        let lost = |stream: &Stream<_>| stream.held.as_ref().is_some_and(|held| held.sending().is_lost());
        let lost = self.streams.iter_mut().filter(|(_, stream)| lost(stream));
        let lost: Vec<_> = lost.map(|(_, stream)| (stream.id, stream.receiving)).collect();
        for (id, receiving) in lost {
            tracing::warn!(
                trouble = %Trouble::ANSWERS_DROPPED,
                "ended a call whose client does not read, because others need the memory"
            );
            // A stream on which the client is still sending may be a watch. It gets an internal error, because etcd's
            // clients resume a watch after that error.
            self.reset(id, if receiving { Reason::Internal } else { Reason::EnhanceYourCalm });
        }
    }

    /// Removes a stream whose response is complete. If the client is still sending, a reset stops it.
    fn finish(&mut self, slot: usize) {
        if let Some(stream) = self.remove(slot)
            && stream.receiving
        {
            frame::write_reset(stream.id, Reason::NoError, &mut self.out);
        }
    }
}

fn write_headers(headers: &HeaderMap, block: &mut Vec<u8>) {
    for (name, value) in headers {
        hpack::write_header(name.as_str().as_bytes(), value.as_bytes(), block);
    }
}

/// Writes a header block, in as many frames as it needs. If the client asked for a smaller header table, the block
/// begins with the instruction that sets the table size to 0.
fn write_block(id: u32, end: bool, block: &[u8], announce_no_table: &mut bool, out: &mut Vec<u8>) {
    let mut first: &[u8] = if std::mem::take(announce_no_table) { &[hpack::NO_TABLE] } else { &[] };
    let mut pieces = block.chunks(frame::PAYLOAD_MAX - 1).peekable();
    let mut kind = kind::HEADERS;
    let mut flags = if end { flag::END_STREAM } else { 0 };
    while let Some(piece) = pieces.next() {
        if pieces.peek().is_none() {
            flags |= flag::END_HEADERS;
        }
        frame::write_header(kind, flags, id, first.len() + piece.len(), out);
        out.extend_from_slice(std::mem::take(&mut first));
        out.extend_from_slice(piece);
        (kind, flags) = (kind::CONTINUATION, 0);
    }
}
