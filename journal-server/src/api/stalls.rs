//! Evicts stalled readers, so that their memory goes to the readers that wait for it.
//!
//! A connection has stalled if it has held unsent answers for [`STALLED_CHECKS`] checks, and has
//! not sent a slice's worth of them meanwhile. It is closed only if the budget of these answers is
//! used up, too. The reader loses nothing, because it resumes at its position.
//!
//! Slow is not dead. Answers go to the transport in slices, so a reader moves with each slice,
//! however long its run is. Time is counted in checks, which the connection's own task makes, so a
//! pause of this node counts as one check at most.
//!
//! One moving reader keeps its whole connection open, with the stalled readers beside it. That
//! cannot block others for ever. A budget serves its waiters in order, so the moving reader soon
//! waits, too. The lines that an idle HTTP reader gets need no budget, but are too short to count.
//!
//! A request that stops halfway holds memory, too. [`RequestStallTimer`] finds it, and only that
//! call ends.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::Sleep;

use super::clients::{BudgetKind, ClientAccount};

/// Largest slice of an answer, in bytes. It is small beside a socket's buffers, and large enough
/// that slicing costs little.
const SLICE_BYTES: usize = 64 << 10;
/// Interval between two checks of a connection.
const CHECK_EVERY: Duration = Duration::from_secs(3);
/// Checks without movement after which a connection has stalled. Half a minute is long, because
/// socket buffers and flow control hide a reader's progress until it has read about a megabyte.
const STALLED_CHECKS: u32 = 10;
/// Interval between two checks of a half-received request.
const SILENCE_CHECK_EVERY: Duration = Duration::from_secs(1);
/// Checks without a new byte after which such a request has stalled. They take half the time for
/// which other requests wait for its memory.
const SILENT_CHECKS: u32 = 5;

/// How long a half-received request has got no byte.
#[derive(Debug, Default)]
pub(super) struct RequestStallTimer {
    next_check: Option<Pin<Box<Sleep>>>,
    checks: u32,
}

impl RequestStallTimer {
    pub fn on_received(&mut self) {
        self.checks = 0;
    }

    /// Ready once this client's request must be refused, because others wait for its memory.
    pub fn poll_stalled(&mut self, cx: &mut Context<'_>, client: &ClientAccount) -> Poll<()> {
        loop {
            let begin = || Box::pin(tokio::time::sleep(SILENCE_CHECK_EVERY));
            ready!(self.next_check.get_or_insert_with(begin).as_mut().poll(cx));
            self.next_check = None;
            self.checks = self.checks.saturating_add(1);
            if self.checks >= SILENT_CHECKS && client.is_used_up(BudgetKind::Requests) {
                return Poll::Ready(());
            }
        }
    }
}

/// The unsent answers of one connection, by their budget. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct UnsentAnswers([Arc<Mutex<Progress>>; BudgetKind::ALL.len()]);

#[derive(Debug, Default)]
struct Progress {
    unsent_bytes: usize,
    /// Bytes sent since the connection last counted as moving.
    sent_bytes: usize,
    /// Checks that have found unsent bytes since then.
    idle_checks: u32,
}

impl UnsentAnswers {
    /// Watches the body of an answer whose bytes are charged to `budget`.
    pub fn watch<B>(&self, budget: BudgetKind, body: B) -> Sliced<B> {
        Sliced {
            body,
            slices: VecDeque::new(),
            progress: self.0[budget as usize].clone(),
        }
    }

    /// Returns once the connection of this client must be closed.
    pub async fn stalled(&self, client: &ClientAccount) {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            for budget in BudgetKind::ALL {
                let idle_checks = self.0[budget as usize].lock().check();
                if idle_checks >= STALLED_CHECKS && client.is_used_up(budget) {
                    return;
                }
            }
        }
    }
}

impl Progress {
    /// Counts a check, and returns the number of checks without movement.
    fn check(&mut self) -> u32 {
        if self.unsent_bytes > 0 {
            self.idle_checks = self.idle_checks.saturating_add(1);
        }
        self.idle_checks
    }

    fn on_sent(&mut self, bytes: usize) {
        self.unsent_bytes -= bytes;
        self.sent_bytes += bytes;
        if self.unsent_bytes == 0 || self.sent_bytes >= SLICE_BYTES {
            self.sent_bytes = 0;
            self.idle_checks = 0;
        }
    }
}

/// A part of an answer. The transport drops it once it is sent.
struct Slice {
    bytes: Bytes,
    progress: Arc<Mutex<Progress>>,
}

impl Slice {
    fn new(bytes: Bytes, progress: Arc<Mutex<Progress>>) -> Slice {
        progress.lock().unsent_bytes += bytes.len();
        Slice { bytes, progress }
    }
}

impl AsRef<[u8]> for Slice {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Slice {
    fn drop(&mut self) {
        self.progress.lock().on_sent(self.bytes.len());
    }
}

/// The same bytes as `body`, in slices. Nothing is copied, so a frame keeps its charge until its
/// last slice is sent.
pub(super) struct Sliced<B> {
    body: B,
    /// The slices that the transport has not taken yet.
    slices: VecDeque<Bytes>,
    progress: Arc<Mutex<Progress>>,
}

impl<B> Sliced<B> {
    fn slice(&mut self, mut bytes: Bytes) {
        while !bytes.is_empty() {
            let first = bytes.split_to(bytes.len().min(SLICE_BYTES));
            let slice = Slice::new(first, self.progress.clone());
            self.slices.push_back(Bytes::from_owner(slice));
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Sliced<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        if self.slices.is_empty() {
            let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => frame,
                end => return Poll::Ready(end),
            };
            match frame.into_data() {
                Ok(bytes) => self.slice(bytes),
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            }
        }
        // An empty frame has no slice, and is passed on as it is.
        let slice = self.slices.pop_front().unwrap_or_default();
        Poll::Ready(Some(Ok(Frame::data(slice))))
    }

    fn is_end_stream(&self) -> bool {
        self.slices.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.slices.is_empty() {
            self.body.size_hint()
        } else {
            SizeHint::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use http_body_util::{BodyExt, Full};
    use tokio::time::timeout;

    use super::*;
    use crate::api::clients::{one_client, with_charge};

    const ANSWER_BYTES: usize = 1 << 20;
    const HOUR: Duration = Duration::from_secs(3600);

    fn content() -> Vec<u8> {
        (0..ANSWER_BYTES).map(|at| (at % 251) as u8).collect()
    }

    /// An answer that holds its charge, as those of tail streams do.
    fn answer(
        unsent: &UnsentAnswers,
        client: &ClientAccount,
        budget: BudgetKind,
    ) -> Sliced<Full<Bytes>> {
        let charge = client.try_charge(budget, ANSWER_BYTES).unwrap();
        unsent.watch(budget, Full::new(with_charge(content().into(), charge)))
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_reader_is_evicted_only_when_another_one_waits() {
        let client = one_client();
        let unsent = UnsentAnswers::default();
        let mut answer = answer(&unsent, &client, BudgetKind::Reads);
        answer.frame().await.unwrap().unwrap();
        let mut stalled = pin!(unsent.stalled(&client));
        assert!(timeout(HOUR, &mut stalled).await.is_err());

        let mut waits = pin!(client.clone().charge(BudgetKind::Reads, usize::MAX));
        assert!(futures::poll!(&mut waits).is_pending());
        timeout(2 * CHECK_EVERY, stalled).await.unwrap();
        drop(answer);
        timeout(HOUR, waits).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_or_idle_reader_is_never_evicted() {
        let client = one_client();
        let unsent = UnsentAnswers::default();
        let mut answer = answer(&unsent, &client, BudgetKind::Reads);
        let mut waits = pin!(client.clone().charge(BudgetKind::Reads, usize::MAX));
        assert!(futures::poll!(&mut waits).is_pending());
        let mut stalled = pin!(unsent.stalled(&client));
        let mut received = Vec::new();
        while let Some(frame) = answer.frame().await {
            let slice = frame.unwrap().into_data().unwrap();
            // A whole answer takes many times as long as a stall.
            let sending = CHECK_EVERY.mul_f64(slice.len() as f64 / SLICE_BYTES as f64);
            let sending = sending * (STALLED_CHECKS - 2);
            assert!(timeout(sending, &mut stalled).await.is_err());
            received.extend_from_slice(&slice);
        }
        assert!(received == content());
        assert!(timeout(HOUR, stalled).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_reader_does_not_protect_stalled_ones_beside_it() {
        let client = one_client();
        let unsent = UnsentAnswers::default();
        let mut answer = answer(&unsent, &client, BudgetKind::Reads);
        answer.frame().await.unwrap().unwrap();
        let mut waits = pin!(client.clone().charge(BudgetKind::Reads, usize::MAX));
        assert!(futures::poll!(&mut waits).is_pending());
        let mut stalled = pin!(unsent.stalled(&client));
        for _ in 0..2 * STALLED_CHECKS {
            let line = Full::new(Bytes::from_static(b"{\"to\":7}\n"));
            let mut idle = unsent.watch(BudgetKind::Reads, line);
            idle.frame().await.unwrap().unwrap();
            if timeout(CHECK_EVERY, &mut stalled).await.is_ok() {
                return;
            }
        }
        panic!("the stalled reader keeps its memory");
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_of_the_node_evicts_no_reader() {
        let client = one_client();
        let unsent = UnsentAnswers::default();
        let mut answer = answer(&unsent, &client, BudgetKind::Reads);
        answer.frame().await.unwrap().unwrap();
        let mut waits = pin!(client.clone().charge(BudgetKind::Reads, usize::MAX));
        assert!(futures::poll!(&mut waits).is_pending());
        let mut stalled = pin!(unsent.stalled(&client));
        assert!(futures::poll!(&mut stalled).is_pending());
        tokio::time::advance(HOUR).await;
        assert!(timeout(CHECK_EVERY, stalled).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn readers_of_other_journals_evict_no_adapter() {
        let client = one_client();
        let unsent = UnsentAnswers::default();
        let mut answer = answer(&unsent, &client, BudgetKind::CheckpointedReads);
        answer.frame().await.unwrap().unwrap();
        let _all = client.try_charge(BudgetKind::Reads, usize::MAX).unwrap();
        assert!(timeout(HOUR, unsent.stalled(&client)).await.is_err());
    }
}
