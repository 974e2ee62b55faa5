//! Reservation of memory for a response ("answer") while it is being built.

use std::sync::Arc;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::answers::{CHECK_EVERY, MemoryPayer, PAYER, ResponseMemoryBudget, ResponseShare};
use super::sending::{HeldResponseMemory, SendProgress};

/// Bytes up to which a response needs no claim, because it fits into one HTTP/2 frame.
pub const TINY_BYTES: usize = 16 << 10;

/// Why there is no memory for a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoMemory {
    /// No memory became free before the deadline.
    Timeout,
    /// The response is larger than any response may be.
    TooLarge { bytes: usize, bytes_max: usize },
}

/// A response's claim to memory while it is being built.
///
/// The code that builds a response requests memory before each part. After a refusal it stops
/// building, but still calls [`ResponseMemoryClaim::grow`] for each remaining part, so that the
/// total size is known. Then it waits for that total, and builds the response again.
pub struct ResponseMemoryClaim {
    answers: Option<ResponseMemoryBudget>,
    /// Tracks how the client reads the response. Created once the response exceeds [`TINY_BYTES`].
    /// A piece of a streamed response uses the tracker of its stream instead.
    sending: Option<Arc<SendProgress>>,
    bytes: usize,
    share: Option<ResponseShare>,
    refused: bool,
}

impl ResponseMemoryClaim {
    pub(super) fn new(
        answers: Option<ResponseMemoryBudget>,
        sending: Option<Arc<SendProgress>>,
    ) -> ResponseMemoryClaim {
        ResponseMemoryClaim {
            answers,
            sending,
            bytes: 0,
            share: None,
            refused: false,
        }
    }

    /// A claim that is never refused, for responses that go to no client or are always small.
    pub fn unbounded() -> ResponseMemoryClaim {
        ResponseMemoryClaim::new(None, None)
    }

    /// Asks for this many more bytes. Returns false if there is no memory. The caller must then not
    /// build this part of the response.
    pub fn grow(&mut self, bytes: usize) -> bool {
        self.bytes = self.bytes.saturating_add(bytes);
        let Some(answers) = &self.answers else {
            return true;
        };
        if self.refused {
            return false;
        }
        let granted = self.share.as_ref().map_or(TINY_BYTES, ResponseShare::bytes);
        if self.bytes > granted {
            let sending = self.sending.get_or_insert_default();
            if !answers.try_reserve(self.bytes, &mut self.share, sending) {
                self.refused = true;
                self.share = None;
            }
        }
        !self.refused
    }

    /// Whether a part was refused, so that the response is incomplete.
    pub fn is_refused(&self) -> bool {
        self.refused
    }

    /// Resets the requested bytes to 0 and forgets a refusal, so that the response can be built
    /// again from the beginning.
    pub fn restart(&mut self) {
        self.bytes = 0;
        self.refused = false;
    }

    /// Waits for the memory that was refused, until the deadline.
    pub async fn wait(&mut self, until: Instant) -> Result<(), NoMemory> {
        let Some(answers) = self.answers.clone() else {
            return Ok(());
        };
        let bytes = self.bytes;
        let bytes_max = answers.answer_max();
        if bytes > bytes_max {
            return Err(NoMemory::TooLarge { bytes, bytes_max });
        }
        let sending = self.sending.get_or_insert_default().clone();
        let ticket = answers.ticket();
        let wake = Arc::new(Notify::new());
        let payer = PAYER.try_with(Clone::clone).ok();
        let _guard = QueueGuard(&answers, ticket, payer.as_ref());
        loop {
            if let Some(share) =
                answers.take_in_turn(ticket, bytes, &sending, &wake, payer.as_ref())
            {
                self.share = Some(share);
                self.restart();
                return Ok(());
            }
            answers.drop_overdue();
            // All pieces of a streamed response share `sending`. If an earlier piece was dropped
            // because the client did not read it, the whole response has failed, so stop waiting.
            if sending.is_lost() || Instant::now() >= until {
                return Err(NoMemory::Timeout);
            }
            let woken = async {
                match &payer {
                    Some(payer) => tokio::select! {
                        () = wake.notified() => {}
                        () = payer.freed.notified() => {}
                    },
                    None => wake.notified().await,
                }
            };
            let _ = timeout_at(until.min(Instant::now() + CHECK_EVERY), woken).await;
        }
    }

    /// Finishes the claim of a complete response. Shrinks the reservation to at most `bytes`. The
    /// response holds that memory until it is sent.
    pub fn finish(mut self, bytes: usize) -> Option<HeldResponseMemory> {
        let mut share = self.share.take()?;
        share.shrink(bytes);
        let sending = self.sending.take()?;
        Some(HeldResponseMemory::new(sending, share))
    }
}

/// Removes the response from the queue on drop, also when the call is cancelled, so that the next
/// response gets its turn.
struct QueueGuard<'a>(&'a ResponseMemoryBudget, u64, Option<&'a MemoryPayer>);

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        self.0.leave(self.1, self.2);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::READ_TIMEOUT;
    use super::*;

    const KIB: usize = 1 << 10;
    const MIB: usize = 1 << 20;

    fn held(budget: &ResponseMemoryBudget, bytes: usize) -> HeldResponseMemory {
        let mut claim = budget.claim();
        assert!(claim.grow(bytes));
        claim.finish(bytes).unwrap()
    }

    /// Like `held`, for a response of this connection. `None` if there is no memory.
    fn held_of(
        payer: &MemoryPayer,
        answers: &ResponseMemoryBudget,
        bytes: usize,
    ) -> Option<HeldResponseMemory> {
        let mut claim = answers.claim();
        PAYER
            .sync_scope(payer.clone(), || claim.grow(bytes))
            .then(|| claim.finish(bytes).unwrap())
    }

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(1)
    }

    #[tokio::test(start_paused = true)]
    async fn large_answers_wait_in_order_and_small_ones_do_not_wait() {
        let budget = ResponseMemoryBudget::new(4 * MIB);
        let first = held(&budget, 2 * MIB);
        let mut large = budget.claim();
        assert!(!large.grow(MIB) || !large.grow(MIB));
        assert!(
            !large.grow(MIB),
            "a refused claim keeps counting, but gets no memory"
        );
        assert_eq!((budget.held(), large.bytes), (2 * MIB, 3 * MIB));
        let mut waiting = Box::pin(large.wait(soon()));
        assert!(futures::poll!(&mut waiting).is_pending());
        // A new claim is refused although it would fit, because an earlier response is waiting.
        assert!(!budget.claim().grow(MIB / 2));
        let small = held(&budget, 64 * KIB);
        assert_eq!((budget.held(), budget.waiting()), (2 * MIB + 64 * KIB, 1));
        drop(first);
        waiting.await.unwrap();
        assert!(large.grow(3 * MIB));
        drop((small, large.finish(100 * KIB)));
        assert_eq!(budget.held(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_that_gives_up_lets_others_pass() {
        let budget = ResponseMemoryBudget::new(4 * MIB);
        let first = held(&budget, 2 * MIB);
        let mut long = budget.claim();
        assert!(!long.grow(15 * MIB));
        let mut other = budget.claim();
        {
            let mut gone = Box::pin(long.wait(soon()));
            assert!(futures::poll!(&mut gone).is_pending());
            assert!(!other.grow(MIB));
            let mut waits = std::pin::pin!(other.wait(soon()));
            assert!(futures::poll!(&mut waits).is_pending());
            drop(gone);
            waits.await.unwrap();
        }
        assert_eq!(
            long.wait(soon()).await,
            Err(NoMemory::Timeout),
            "too little memory is free"
        );
        drop((first, other));
        assert_eq!((budget.held(), budget.waiting()), (0, 0));
        // The oversized response is admitted while no other response exists.
        assert!(budget.claim().grow(15 * MIB));
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_far_above_the_budget_is_refused_at_once() {
        let budget = ResponseMemoryBudget::new(4 * MIB);
        let mut claim = budget.claim();
        assert!(claim.grow(15 * MIB) && !claim.grow(15 * MIB));
        assert_eq!(budget.held(), 0);
        let began = Instant::now();
        assert_eq!(
            claim.wait(soon()).await,
            Err(NoMemory::TooLarge {
                bytes: 30 * MIB,
                bytes_max: 16 * MIB
            })
        );
        assert_eq!((began.elapsed(), budget.waiting()), (Duration::ZERO, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_answer_is_dropped_once_others_wait() {
        let budget = ResponseMemoryBudget::new(4 * MIB);
        let idle = held(&budget, MIB);
        let quick = held(&budget, MIB);
        tokio::time::sleep(10 * READ_TIMEOUT).await;
        assert!(!idle.sending().is_lost(), "no answer waits");
        quick.sending().sent(MIB);
        let mut claim = budget.claim();
        assert!(!claim.grow(2 * MIB));
        let mut waits = std::pin::pin!(claim.wait(soon()));
        assert!(futures::poll!(&mut waits).is_pending());
        assert!(idle.sending().is_lost() && !quick.sending().is_lost());
        drop(idle);
        waits.await.unwrap();
        assert_eq!(budget.lost(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_that_is_not_polled_does_not_block_others() {
        let budget = ResponseMemoryBudget::new(4 * MIB);
        let first = held(&budget, 3 * MIB);
        let mut absent = budget.claim();
        let mut other = budget.claim();
        assert!(!absent.grow(2 * MIB) && !other.grow(2 * MIB));
        let mut never_polled_again = Box::pin(absent.wait(Instant::now() + 10 * READ_TIMEOUT));
        assert!(futures::poll!(&mut never_polled_again).is_pending());
        drop(first);
        other.wait(Instant::now() + 2 * READ_TIMEOUT).await.unwrap();
        // The response that was passed over has not failed. It rejoins the queue with its old
        // ticket when it is polled.
        assert!(futures::poll!(&mut never_polled_again).is_pending());
        drop(other);
        never_polled_again.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn unread_answers_block_only_their_own_connection() {
        let answers = ResponseMemoryBudget::new(40 * MIB);
        let greedy = MemoryPayer::default();
        let other = MemoryPayer::default();
        let mut unread: Vec<_> = std::iter::from_fn(|| held_of(&greedy, &answers, MIB)).collect();
        assert!((8..16).contains(&unread.len()), "{} of 30", unread.len());
        let mut claim = answers.claim();
        assert!(!PAYER.sync_scope(greedy.clone(), || claim.grow(MIB)));
        let mut waits = Box::pin(PAYER.scope(
            greedy.clone(),
            claim.wait(Instant::now() + 10 * READ_TIMEOUT),
        ));
        assert!(futures::poll!(&mut waits).is_pending());
        let others: Vec<_> = (0..5).map(|_| held_of(&other, &answers, MIB)).collect();
        assert!(
            others.iter().all(Option::is_some),
            "other connections are not blocked"
        );
        unread.truncate(2);
        waits.await.unwrap();
        drop((unread, others));
    }

    /// Later responses of a connection wait behind a large one that exceeds the connection's fair
    /// share. Otherwise the large one could starve, because even a client that reads promptly may
    /// make so many calls that its connection always holds some responses.
    #[tokio::test(start_paused = true)]
    async fn a_large_answer_goes_before_later_ones_of_its_connection() {
        let answers = ResponseMemoryBudget::new(40 * MIB);
        let busy = MemoryPayer::default();
        let other = MemoryPayer::default();
        let hold = |payer: &MemoryPayer, bytes: usize| held_of(payer, &answers, bytes);
        let before = hold(&busy, MIB).unwrap();
        let _others = hold(&other, MIB).unwrap();
        let _small = hold(&busy, 64 * KIB).unwrap();
        let mut large = answers.claim();
        assert!(!PAYER.sync_scope(busy.clone(), || large.grow(20 * MIB)));
        let mut waits = Box::pin(PAYER.scope(busy.clone(), large.wait(soon())));
        assert!(futures::poll!(&mut waits).is_pending());
        assert!(hold(&busy, MIB).is_none() && hold(&other, MIB).is_some());
        drop(before);
        waits.await.unwrap();
        drop(large);
        assert!(hold(&busy, MIB).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_wait_for_the_fair_share_drops_only_own_unread_answers() {
        let answers = ResponseMemoryBudget::new(40 * MIB);
        let busy = MemoryPayer::default();
        let other = MemoryPayer::default();
        let own = held_of(&busy, &answers, 12 * MIB).unwrap();
        let idle = held_of(&other, &answers, MIB).unwrap();
        tokio::time::sleep(2 * READ_TIMEOUT).await;
        let mut claim = answers.claim();
        assert!(!PAYER.sync_scope(busy.clone(), || claim.grow(15 * MIB)));
        let mut waits = Box::pin(PAYER.scope(busy.clone(), claim.wait(soon())));
        assert!(futures::poll!(&mut waits).is_pending());
        assert!(own.sending().is_lost() && !idle.sending().is_lost());
        drop(own);
        waits.await.unwrap();
    }
}
