//! Encodes the responses of a watch stream, each chunk into a buffer of its own. tonic's encoder
//! would keep the buffer of the largest response for the life of the stream.
//!
//! Streams share their events, but each stream copies the small ones, and keeps the large ones in
//! memory until it has sent them. So a large response waits for a reservation of its whole size
//! first, and keeps it until it is sent. A stream that keeps it for too long while others wait is
//! ended.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Poll, Wake, ready};

use bytes::Bytes;
use etcd_memory::{ChargedBytes, ConnectionCharges, PoolCharge, RequestCharge, SendProgress};
use etcd_replica::watch::WatchResponseFrame;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use http::HeaderMap;
use http_body_util::StreamBody;
use prost::Message;
use tonic::Status;
use tonic::body::Body;

use super::unary::{write_message, write_prefix};

/// Queued responses are joined into one chunk until it has this many bytes.
const CHUNK_BYTES: usize = 32 << 10;
/// A response above this many bytes needs a reservation. Smaller ones count only against the
/// connection's share.
const UNRESERVED_BYTES_MAX: usize = 128 << 10;
/// A large response does not copy a piece of its events that has this many bytes.
const SHARED_BYTES_MIN: usize = 16 << 10;

/// A response's share of the memory for events, and of its tenant's limit.
pub type HeldEventMemoryShare = (PoolCharge, Option<PoolCharge>);
/// The responses of a stream.
pub type WatchResponses =
    BoxStream<'static, (Result<WatchResponseFrame, Status>, HeldEventMemoryShare)>;

/// Ends the stream when its reservation is evicted.
struct GiveUp(Arc<SendProgress>);

impl Wake for GiveUp {
    fn wake(self: Arc<Self>) {
        self.0.give_up();
    }
}

pub fn body(
    mut responses: WatchResponses,
    charges: ConnectionCharges,
    sending: Arc<SendProgress>,
) -> Body {
    // The large response that waits for its reservation.
    let mut large: Option<BoxFuture<'static, Result<VecDeque<Bytes>, Status>>> = None;
    // The chunks of a large response that the connection has not taken yet.
    let mut unsent = VecDeque::new();
    // The status of the call, once it is known, and whether it was sent.
    let mut end = None::<Status>;
    let mut has_ended = false;
    let frames = futures::stream::poll_fn(move |context| {
        let mut chunk = Vec::new();
        while end.is_none()
            && large.is_none()
            && unsent.is_empty()
            && chunk.len() < CHUNK_BYTES
            && let Poll::Ready(response) = responses.poll_next_unpin(context)
        {
            match response {
                Some((Ok(frame), counted)) if frame.encoded_len() > UNRESERVED_BYTES_MAX => {
                    let charge = charges.begin(Arc::new(GiveUp(sending.clone())).into());
                    large = Some(encode_large(frame, counted, charge).boxed());
                }
                Some((response, _)) => {
                    end = response
                        .and_then(|frame| write_message(&frame, &mut chunk))
                        .err()
                }
                None => end = Some(Status::ok("")),
            }
        }
        if !chunk.is_empty() {
            return Poll::Ready(Some(Ok(http_body::Frame::data(Bytes::from(chunk)))));
        }
        if let Some(encoding) = &mut large {
            let encoded = ready!(encoding.poll_unpin(context));
            large = None;
            match encoded {
                Ok(chunks) => unsent = chunks,
                Err(status) => end = Some(status),
            }
        }
        if let Some(chunk) = unsent.pop_front() {
            return Poll::Ready(Some(Ok(http_body::Frame::data(chunk))));
        }
        let Some(status) = &end else {
            return Poll::Pending;
        };
        if std::mem::replace(&mut has_ended, true) {
            return Poll::Ready(None);
        }
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(
            status
                .add_header(&mut trailers)
                .map(|()| http_body::Frame::trailers(trailers)),
        ))
    });
    Body::new(StreamBody::new(frames))
}

/// `_counted` keeps the events counted during the wait.
async fn encode_large(
    frame: WatchResponseFrame,
    _counted: HeldEventMemoryShare,
    charge: RequestCharge,
) -> Result<VecDeque<Bytes>, Status> {
    let length = frame.encoded_len();
    charge.reserve(length).await;
    let mut head = Vec::new();
    write_prefix(length, &mut head)?;
    frame.head.encode_raw(&mut head);
    let mut chunks = VecDeque::from([Bytes::from(head)]);
    let is_small = |piece: &Bytes| piece.len() < SHARED_BYTES_MIN;
    for pieces in frame
        .events
        .chunk_by(|one, next| is_small(one) && is_small(next))
    {
        chunks.push_back(match pieces {
            [piece] if !is_small(piece) => piece.clone(),
            _ => pieces.concat().into(),
        });
    }
    // The connection sends the chunks in order, so the last one holds the reservation of all.
    let last = chunks.pop_back().unwrap_or_default();
    chunks.push_back(Bytes::from_owner(ChargedBytes(last, charge)));
    Ok(chunks)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use etcd_memory::MemoryBudget;
    use http_body_util::BodyExt;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unsent_copies_of_a_large_event_are_bounded_in_memory_and_time() {
        const MIB: usize = 1 << 20;
        let budget = MemoryBudget::new(12 * MIB);
        let stream = || {
            let frame = WatchResponseFrame {
                events: vec![vec![0; MIB].into()],
                ..Default::default()
            };
            let responses =
                futures::stream::iter([(Ok(frame), (budget.watches.count(MIB), None))]).boxed();
            let sending = Arc::<SendProgress>::default();
            (
                body(
                    responses,
                    budget.watch_copies.charges(None),
                    sending.clone(),
                ),
                sending,
            )
        };
        let (mut unread, of_unread) = stream();
        let (mut other, of_other) = stream();
        let _head = unread.frame().await;
        let unsent = unread.frame().await;
        assert!(
            timeout(Duration::from_secs(5), other.frame())
                .await
                .is_err(),
            "both copies exist at once"
        );
        assert!(of_unread.is_lost() && !of_other.is_lost());
        drop(unsent);
        let _head = other.frame().await;
        let event = other.frame().await.unwrap().unwrap();
        assert_eq!(event.into_data().unwrap().len(), MIB);
        assert_eq!(
            other
                .frame()
                .await
                .unwrap()
                .unwrap()
                .into_trailers()
                .unwrap()["grpc-status"],
            "0"
        );
    }

    #[tokio::test]
    async fn a_large_response_is_sent_whole_and_copies_no_large_piece() {
        let large = Bytes::from(vec![1; 100_000]);
        let small = Bytes::from_static(b"small");
        let frame = WatchResponseFrame {
            events: [&small, &small, &large, &large, &small]
                .map(Bytes::clone)
                .into(),
            ..Default::default()
        };
        let mut expected = Vec::new();
        write_message(&frame, &mut expected).unwrap();
        let budget = MemoryBudget::new(12 << 20);
        let counted = (budget.watches.count(0), None);
        let responses = futures::stream::iter([(Ok(frame), counted)]).boxed();
        let mut body = body(responses, budget.watch_copies.charges(None), Arc::default());
        let mut chunks = Vec::new();
        while let Ok(chunk) = body.frame().await.unwrap().unwrap().into_data() {
            chunks.push(chunk);
        }
        assert_eq!(chunks.concat(), expected);
        let shared = chunks.iter().filter(|it| it.as_ptr() == large.as_ptr());
        assert_eq!(shared.count(), 2);
    }
}
