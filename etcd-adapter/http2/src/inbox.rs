//! The buffer that passes a request body from the connection that reads it to the handler that
//! consumes it.
//!
//! Flow control bounds the buffer: the client's window grows only as the handler consumes bytes.
//! The bytes of all frames are copied into one buffer. The pieces that `h2` returns are not kept,
//! because each holds on to a whole read buffer, even if it has only one byte.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use tonic::Status;

#[derive(Default)]
struct State {
    /// Bytes that arrived before the inbox existed. They have already been added back to the
    /// client's flow-control window.
    begun: Bytes,
    unread: BytesMut,
    /// Bytes that the handler has consumed since [`RequestBodyInbox::collect`] last took this count
    /// for a WINDOW_UPDATE.
    consumed: usize,
    end: Option<End>,
    reader: Option<Waker>,
    /// The handler has dropped the body.
    abandoned: bool,
}

#[derive(Clone, Copy)]
enum End {
    Whole,
    Cancelled,
}

struct Shared {
    state: Mutex<State>,
    stream: Waker,
    stream_threshold: usize,
}

/// The connection's end of the buffer. If it is dropped before the end of the body, the reader gets
/// a cancellation error.
pub struct RequestBodyInbox(Arc<Shared>);

/// The handler's end of the buffer.
pub struct RequestBody(Arc<Shared>);

/// Creates both ends of the buffer. `begun` is the part of the body that has already arrived, and
/// is read first. `stream` is woken once `stream_threshold` bytes were consumed.
pub fn inbox(
    begun: Bytes,
    stream: Waker,
    stream_threshold: usize,
) -> (RequestBodyInbox, RequestBody) {
    let state = Mutex::new(State {
        begun,
        ..State::default()
    });
    let shared = Arc::new(Shared {
        state,
        stream,
        stream_threshold,
    });
    (RequestBodyInbox(shared.clone()), RequestBody(shared))
}

impl RequestBodyInbox {
    /// Appends to the body. Returns false if the handler has dropped the body.
    pub fn push(&self, chunk: &[u8]) -> bool {
        let mut state = self.0.state.lock();
        let is_open = !state.abandoned;
        if is_open && !chunk.is_empty() {
            state.unread.extend_from_slice(chunk);
            wake(state);
        }
        is_open
    }

    /// Whether the handler may still read the body. A handler that has dropped the body may already
    /// be executing the request.
    pub fn has_reader(&self) -> bool {
        !self.0.state.lock().abandoned
    }

    /// Bytes that the handler has not read yet.
    pub fn held(&self) -> usize {
        self.0.state.lock().unread.len()
    }

    pub fn end(&self) {
        self.finish(End::Whole);
    }

    /// Takes the count of bytes that the handler has consumed. While the count is too small to be
    /// worth a WINDOW_UPDATE, leaves it in place and returns 0.
    pub fn collect(&self) -> usize {
        let mut state = self.0.state.lock();
        if state.consumed >= self.0.stream_threshold {
            std::mem::take(&mut state.consumed)
        } else {
            0
        }
    }

    fn finish(&self, end: End) {
        let mut state = self.0.state.lock();
        state.end.get_or_insert(end);
        wake(state);
    }
}

impl Drop for RequestBodyInbox {
    fn drop(&mut self) {
        self.finish(End::Cancelled);
    }
}

fn wake(mut state: parking_lot::MutexGuard<'_, State>) {
    let reader = state.reader.take();
    drop(state);
    if let Some(reader) = reader {
        reader.wake();
    }
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut state = self.0.state.lock();
        if !state.begun.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut state.begun)))));
        }
        if !state.unread.is_empty() {
            let chunk = std::mem::take(&mut state.unread).freeze();
            let before = state.consumed;
            state.consumed += chunk.len();
            let is_due =
                before < self.0.stream_threshold && state.consumed >= self.0.stream_threshold;
            drop(state);
            if is_due {
                self.0.stream.wake_by_ref();
            }
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        match state.end {
            Some(End::Whole) => Poll::Ready(None),
            Some(End::Cancelled) => {
                Poll::Ready(Some(Err(Status::cancelled("the client has gone"))))
            }
            None => {
                state.reader = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        let state = self.0.state.lock();
        state.begun.is_empty() && state.unread.is_empty() && matches!(state.end, Some(End::Whole))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.abandoned = true;
        let left = std::mem::take(&mut state.unread).len();
        state.consumed += left;
        drop(state);
        if left > 0 {
            self.0.stream.wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    /// A client may fill its whole window with one-byte frames while the handler reads nothing.
    #[tokio::test]
    async fn many_small_frames_take_no_more_memory_than_a_large_one() {
        const WINDOW: usize = 65_535;
        let (inbox, mut body) = inbox(Bytes::new(), Waker::noop().clone(), usize::MAX);
        assert!((0..WINDOW).all(|_| inbox.push(b"x")));
        let held = body.0.state.lock().unread.capacity();
        assert!(held <= 2 * WINDOW, "{held} bytes");
        let read = body.frame().await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(read.len(), WINDOW, "all frames must be read as one chunk");
    }
}
