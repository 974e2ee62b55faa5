//! Responses: polls the calls and passes their results to `h2`, as far as the client's flow-control
//! windows allow.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use etcd_memory::answers::PAYER;
use etcd_memory::{ConnectionAccount, HeldResponseMemory, RequestCharge};
use h2::Reason;
use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use http_body::Body as _;
use proto::Trouble;
use tonic::Status;
use tonic::body::Body;

use super::session::Http2Session;
use super::streams::{Http2Stream, STREAM_BYTES, StreamEnding, StreamPhase};
use super::wakes::WakeFlag;
use super::wire::PAYLOAD_MAX;
use super::{RequestHandler, UnaryResponse, is_untouched};

/// Maximum number of pieces of a streamed response that are sent in a row before other streams have
/// their turn.
const PIECES_MAX: usize = 16;

/// How far [`Http2Stream::send_frame`] got.
enum Sent {
    /// The client's window is used up. `h2` raises an event when it grows.
    Window,
    /// A frame is sent, and more data follows.
    Frame,
    /// No data is pending, and the call may produce more.
    Piece,
    /// The response is complete.
    Stream,
}

impl<C> Http2Stream<C> {
    /// Gives `h2` at most one frame of the pending data, and no more than the client's windows
    /// allow. `h2` would take any amount, but the session could then no longer tell when the client
    /// has read it.
    fn send_frame(&mut self) -> Result<Sent, h2::Error> {
        let Some(sender) = &mut self.sender else {
            return Ok(Sent::Piece);
        };
        if !self.pending.is_empty() {
            let wanted = self.pending.len().min(PAYLOAD_MAX);
            sender.reserve_capacity(wanted);
            let length = sender.capacity().min(wanted);
            if length == 0 {
                return Ok(Sent::Window);
            }
            self.answered = true;
            if let Some(held) = &self.held {
                held.sending().sent(length);
            }
            if length < self.pending.len() {
                sender.send_data(self.pending.split_to(length), false)?;
                return Ok(if length == wanted {
                    Sent::Frame
                } else {
                    Sent::Window
                });
            }
            // Take the buffer itself, so that a large one is not kept for the rest of the stream's
            // life.
            let end = matches!(self.last, Some(StreamEnding::Data));
            sender.send_data(std::mem::take(&mut self.pending), end)?;
            if end {
                return Ok(Sent::Stream);
            }
        }
        if self.rest.is_some() {
            return Ok(Sent::Frame);
        }
        match self.last.take() {
            None => return Ok(Sent::Piece),
            Some(StreamEnding::Data) => sender.send_data(Bytes::new(), true)?,
            Some(StreamEnding::Trailers(trailers)) => sender.send_trailers(trailers)?,
        }
        Ok(Sent::Stream)
    }

    /// Makes the next piece of a long unary response, if the previous one is sent.
    fn refill(&mut self) {
        if self.pending.is_empty()
            && let Some(rest) = &mut self.rest
        {
            match rest.next() {
                Some(piece) => self.pending = piece,
                None => self.rest = None,
            }
        }
    }

    /// Holds the memory of the response. `eviction` is woken if the response must be dropped
    /// because other responses need its memory.
    fn hold(&mut self, memory: Option<HeldResponseMemory>, eviction: &Arc<WakeFlag>) {
        if let Some(memory) = memory {
            memory.sending().on_lost(eviction.clone().into());
            self.held = Some(memory);
        }
    }

    /// Memory that the connection is charged for response data that waits for the client's windows:
    /// the data, plus the stream itself. Returns 0 if the separate memory budget for responses
    /// already counts the data.
    pub fn unsent(&self) -> usize {
        let is_counted = self
            .held
            .as_ref()
            .is_some_and(HeldResponseMemory::is_counted);
        if self.pending.is_empty() || is_counted {
            0
        } else {
            self.pending.len() + STREAM_BYTES
        }
    }

    /// The part of [`Http2Stream::unsent`] that counts as "parked". When too many bytes are parked,
    /// the connection stops polling all its calls. A client may put off reading a watch until
    /// another call is answered. If the watch's unread bytes stopped the polling, that answer would
    /// never come. So a gRPC stream counts as 0 if the client is still sending on it, or if it has
    /// a [`HeldResponseMemory`], as a watch does. Any other streamed gRPC response counts as one
    /// frame at most.
    pub fn parked(&self) -> usize {
        match &self.phase {
            _ if self.is_page => self.unsent(),
            _ if self.is_receiving() || self.held.is_some() => 0,
            StreamPhase::Streaming(_) => self.unsent().min(PAYLOAD_MAX + STREAM_BYTES),
            _ => self.unsent(),
        }
    }
}

/// The result of polling a call.
enum Step {
    Waits,
    Message(Result<UnaryResponse, Status>),
    Response(Response<Body>),
    Piece(Bytes),
    Trailers(HeaderMap),
    End,
    /// The call panicked, or its response body failed.
    Broken,
}

/// Whether streamed responses may go on while a connection has this many unsent bytes. They get half
/// of its share, so that one event for thousands of streams gets no new call refused.
fn may_stream(memory: &ConnectionAccount, unsent: usize) -> bool {
    memory.allows(2 * unsent)
}

fn poll<C>(phase: &mut StreamPhase<C>, context: &mut Context<'_>) -> Step {
    let step = match phase {
        StreamPhase::Gathering { .. } | StreamPhase::Sending => return Step::Waits,
        StreamPhase::Answering(answering) => answering.as_mut().poll(context).map(Step::Message),
        StreamPhase::Serving(serving) => serving.as_mut().poll(context).map(Step::Response),
        StreamPhase::Streaming(body) => {
            Pin::new(body).poll_frame(context).map(|frame| match frame {
                None => Step::End,
                Some(Err(error)) => {
                    tracing::debug!("response body failed: {error}");
                    Step::Broken
                }
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(piece) => Step::Piece(piece),
                    Err(frame) => frame.into_trailers().map_or(Step::End, Step::Trailers),
                },
            })
        }
    };
    match step {
        Poll::Ready(step) => step,
        Poll::Pending => Step::Waits,
    }
}

impl<A: RequestHandler> Http2Session<A> {
    /// Runs the stream in this slot: grows the stream's receive window by the request bytes that
    /// the handler consumed, and polls the call.
    pub(super) fn poll_slot(&mut self, slot: usize) {
        for _ in 0..PIECES_MAX {
            let Some((stream, waker)) = self.streams.prepare_poll(slot) else {
                return;
            };
            if let Some(inbox) = &stream.inbox {
                let consumed = inbox.collect();
                stream.grow_window(consumed);
                stream.count_body(&mut self.bodies);
            }
            // Backpressure: poll for the next piece only after the previous one is sent.
            if !stream.pending.is_empty() || stream.last.is_some() {
                return;
            }
            if matches!(stream.phase, StreamPhase::Streaming(_))
                && !may_stream(&self.memory, self.unsent)
            {
                self.paused.insert(slot);
                return;
            }
            let mut context = Context::from_waker(waker);
            // Catch panics, so that a call that panics does not end the other calls of its
            // connection.
            let polled = || {
                PAYER.sync_scope(self.memory.payer.clone(), || {
                    poll(&mut stream.phase, &mut context)
                })
            };
            let step = catch_unwind(AssertUnwindSafe(polled)).unwrap_or(Step::Broken);
            self.time_slice.count_step();
            if matches!(step, Step::Message(_)) {
                self.request_bytes -= std::mem::take(&mut stream.request_bytes);
                self.admitted_bytes -= std::mem::take(&mut stream.admitted_bytes);
                stream.charge = None;
            } else if matches!(stream.phase, StreamPhase::Serving(_)) {
                stream.count_body(&mut self.bodies);
                // The headers of a trusted stream count where the stream does.
                if let Some(trusted) = stream.charge.as_ref().and_then(RequestCharge::trusted) {
                    trusted.add(stream.request_bytes);
                    self.request_bytes -= std::mem::take(&mut stream.request_bytes);
                }
            }
            match step {
                Step::Waits => return,
                Step::Broken => return self.reset(slot, Reason::INTERNAL_ERROR),
                Step::Message(Ok(answer)) => return self.send_message(slot, answer),
                Step::Message(Err(status)) if is_untouched(&status) => {
                    return self.refuse_and_close(slot);
                }
                Step::Response(response)
                    if response.extensions().get().is_some_and(is_untouched) =>
                {
                    return self.refuse_and_close(slot);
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
                    stream.last = Some(StreamEnding::Trailers(trailers));
                    return self.send(slot);
                }
                Step::End => {
                    stream.last = Some(StreamEnding::Data);
                    return self.send(slot);
                }
            }
            if self.is_blocked() || self.time_slice.is_time_up() {
                break;
            }
        }
        self.ready.push_back(slot);
    }

    /// Refuses a call that another adapter can answer. The client retries a refused call only once,
    /// so that retry must not come back to this connection. Therefore this sends a GOAWAY frame
    /// first, which makes the client use another connection.
    fn refuse_and_close(&mut self, slot: usize) {
        self.close();
        self.reset(slot, Reason::REFUSED_STREAM);
    }

    /// Sends a complete unary response. Usually it fits into the windows and is written at once.
    fn send_message(&mut self, slot: usize, response: UnaryResponse) {
        let Some(stream) = self.streams.get(slot) else {
            return;
        };
        let mut head = Response::new(());
        head.headers_mut().insert(
            header::CONTENT_TYPE,
            const { HeaderValue::from_static("application/grpc") },
        );
        let Ok(sender) = stream.respond.send_response(head, false) else {
            return self.reset(slot, Reason::INTERNAL_ERROR);
        };
        let mut trailers = HeaderMap::new();
        trailers.insert(
            const { HeaderName::from_static("grpc-status") },
            const { HeaderValue::from_static("0") },
        );
        stream.sender = Some(sender);
        stream.phase = StreamPhase::Sending;
        stream.pending = response.message;
        stream.rest = response.rest;
        stream.last = Some(StreamEnding::Trailers(trailers));
        stream.hold(response.held, &self.eviction);
        self.unsent += stream.unsent();
        self.parked += stream.parked();
        self.send(slot);
    }

    /// Sends the headers of a response. If the response has no body, the headers also end the
    /// stream.
    fn send_head(&mut self, slot: usize, response: Response<Body>) {
        let Some(stream) = self.streams.get(slot) else {
            return;
        };
        let (mut head, body) = response.into_parts();
        stream.hold(head.extensions.remove(), &self.eviction);
        let kind = head.headers.get(header::CONTENT_TYPE);
        stream.is_page = !kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        let end = stream.is_head_request || body.is_end_stream();
        if let Some(length) = body.size_hint().exact()
            && length > 0
        {
            head.headers
                .entry(header::CONTENT_LENGTH)
                .or_insert_with(|| length.into());
        }
        self.pings.has_sent = true;
        let Ok(sender) = stream
            .respond
            .send_response(Response::from_parts(head, ()), end)
        else {
            return self.reset(slot, Reason::INTERNAL_ERROR);
        };
        if end {
            return self.finish(slot);
        }
        stream.sender = Some(sender);
        stream.phase = StreamPhase::Streaming(body);
        self.wire.flush(&mut self.out);
    }

    /// Sends one frame of the pending data, and the end of the stream if no data is left.
    fn send(&mut self, slot: usize) {
        let Some(stream) = self.streams.get(slot) else {
            return;
        };
        self.pings.has_sent = true;
        self.unsent -= stream.unsent();
        self.parked -= stream.parked();
        let before = stream.pending.len();
        let sent = stream.send_frame();
        self.bandwidth_ping.sent_bytes += before - stream.pending.len();
        stream.refill();
        self.unsent += stream.unsent();
        self.parked += stream.parked();
        match sent {
            Ok(Sent::Stream) => return self.finish(slot),
            Ok(Sent::Frame) => self.queue_to_send(slot),
            Ok(Sent::Piece | Sent::Window) => {}
            Err(_) => return self.reset(slot, Reason::INTERNAL_ERROR),
        }
        self.wire.flush(&mut self.out);
    }

    /// Gives the stream a turn in [`Http2Session::send_waiting`].
    pub(super) fn queue_to_send(&mut self, slot: usize) {
        if let Some(stream) = self.streams.get(slot)
            && !stream.is_sendable
        {
            stream.is_sendable = true;
            self.sendable.push_back(slot);
        }
    }

    /// Sends one frame for each stream in turn, as far as the output buffer and the time slice
    /// allow.
    pub(super) fn send_waiting(&mut self) {
        while !self.is_output_full()
            && let Some(slot) = self.sendable.pop_front()
        {
            // The stream may have ended, and left its slot to another one.
            let Some(stream) = self.streams.get(slot).filter(|stream| stream.is_sendable) else {
                continue;
            };
            stream.is_sendable = false;
            self.time_slice.count_step();
            self.send(slot);
            if self
                .streams
                .get(slot)
                .is_some_and(|stream| stream.pending.is_empty())
            {
                self.ready.push_back(slot);
            }
            // Check the time only after sending, so that each time slice sends at least one frame,
            // even if receiving has used up the slice.
            if self.is_time_up() {
                break;
            }
        }
    }

    /// Resumes a stream that was paused because the client did not read other responses.
    pub(super) fn resume_paused(&mut self) {
        if self.paused.is_empty() || !may_stream(&self.memory, self.unsent) {
            return;
        }
        let next = self
            .paused
            .range(self.resume_at..)
            .next()
            .or(self.paused.first())
            .copied();
        if let Some(slot) = next {
            self.paused.remove(&slot);
            self.resume_at = slot + 1;
            self.ready.push_back(slot);
        }
    }

    /// Resets the streams whose responses or requests were dropped for lack of memory. This is
    /// separate from polling the calls, because they get dropped while the client does not read,
    /// and no call is polled then.
    pub(super) fn reset_evicted(&mut self) {
        if !self.eviction.take() {
            return;
        }
        let is_evicted = |stream: &Http2Stream<_>| {
            stream
                .charge
                .as_ref()
                .is_some_and(RequestCharge::is_evicted)
        };
        let evicted = self.streams.iter().filter(|(_, stream)| is_evicted(stream));
        // Only a call whose message is still being gathered is certain to have had no effect.
        let reason = |phase: &StreamPhase<_>| match phase {
            StreamPhase::Gathering { .. } => Reason::REFUSED_STREAM,
            _ => Reason::INTERNAL_ERROR,
        };
        let evicted: Vec<_> = evicted
            .map(|(slot, stream)| (slot, reason(&stream.phase)))
            .collect();
        for (slot, reason) in evicted {
            self.reset(slot, reason);
        }
        let lost = |stream: &Http2Stream<_>| {
            stream
                .held
                .as_ref()
                .is_some_and(|held| held.sending().is_lost())
        };
        let lost = self.streams.iter().filter(|(_, stream)| lost(stream));
        let lost: Vec<_> = lost
            .map(|(slot, stream)| (slot, stream.is_receiving()))
            .collect();
        for (slot, receiving) in lost {
            tracing::warn!(
                trouble = %Trouble::ANSWERS_DROPPED,
                "ended a call whose client does not read, because others need the memory"
            );
            // A stream on which the client is still sending may be a watch. It gets an internal
            // error, because etcd's clients resume a watch after that error.
            self.reset(
                slot,
                if receiving {
                    Reason::INTERNAL_ERROR
                } else {
                    Reason::ENHANCE_YOUR_CALM
                },
            );
        }
    }

    /// Removes a stream whose response is complete. If the client is still sending, `h2` stops it
    /// with a reset.
    fn finish(&mut self, slot: usize) {
        self.remove(slot);
        self.wire.flush(&mut self.out);
    }
}
