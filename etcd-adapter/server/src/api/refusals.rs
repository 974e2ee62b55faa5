//! Rate limit for the refusals of full partitions.
//!
//! A client that gets its refusal at once, and retries at once, keeps the adapter busy with reading
//! requests, and so delays all other writes. So refusals above a rate take turns (backpressure).
//! Below that rate they are immediate, because a delayed request holds a seat in the API server.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};

/// Bytes of refused requests that are answered in a second. Reading them takes a few percent of a
/// core.
const BYTES_PER_SECOND: f64 = (16 << 20) as f64;
/// Bytes that a call counts beside its request. So about 3,500 of Kubernetes' events are refused in
/// a second.
const CALL_BYTES: usize = 4 << 10;
/// Refusals may be this far ahead of the rate without waiting, so that a short burst is not
/// delayed.
const BURST: Duration = Duration::from_millis(100);
/// The longest wait of a refusal. It is far below the clients' timeouts, so that they get the
/// reason.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Waiting requests take at most the connections' memory divided by this. With their copies, that
/// is a third of one connection's share, so that the connection's other requests still get memory.
const MEMORY_PART: usize = 32;

pub(super) struct QuotaRefusalThrottle {
    /// The turn of the next refusal, if that is in the future.
    next: Mutex<Instant>,
    /// One permit for each byte that may wait.
    waiting: Semaphore,
}

impl QuotaRefusalThrottle {
    /// `memory_bytes` is the size of the connections' part of the memory budget.
    pub fn new(memory_bytes: usize) -> QuotaRefusalThrottle {
        QuotaRefusalThrottle {
            next: Mutex::new(Instant::now()),
            waiting: Semaphore::new(memory_bytes / MEMORY_PART),
        }
    }

    /// Waits for the turn of a refused request of this length. Returns at once if too many bytes
    /// wait already.
    pub async fn wait_for_turn(&self, request_bytes: usize) {
        let bytes = u32::try_from(request_bytes + CALL_BYTES).unwrap_or(u32::MAX);
        let now = Instant::now();
        let turn = {
            let mut next = self.next.lock();
            let turn = now.max(*next);
            *next = (turn + Duration::from_secs_f64(f64::from(bytes) / BYTES_PER_SECOND))
                .min(now + WAIT_MAX);
            turn
        };
        if turn > now + BURST
            && let Ok(_permit) = self.waiting.try_acquire_many(bytes)
        {
            sleep_until(turn).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    /// With [`CALL_BYTES`], 1,024 requests of this length are refused in a second.
    const REQUEST_BYTES: usize = 12 << 10;

    /// How long each of this many simultaneous refusals waits.
    async fn waits(refusals: &QuotaRefusalThrottle, count: usize) -> Vec<Duration> {
        let began = Instant::now();
        let wait = |_| async move {
            refusals.wait_for_turn(REQUEST_BYTES).await;
            began.elapsed()
        };
        join_all((0..count).map(wait)).await
    }

    #[tokio::test(start_paused = true)]
    async fn clients_that_retry_at_once_are_held_to_the_rate() {
        let refusals = &QuotaRefusalThrottle::new(1 << 30);
        let began = Instant::now();
        let retry = |_| async move {
            for _ in 0..40 {
                refusals.wait_for_turn(REQUEST_BYTES).await;
            }
        };
        join_all((0..256).map(retry)).await;
        assert!(
            (9800..10_100).contains(&began.elapsed().as_millis()),
            "{:?}",
            began.elapsed()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_does_not_wait_and_a_flood_waits_a_second_at_most() {
        let refusals = QuotaRefusalThrottle::new(4 << 30);
        for _ in 0..2 {
            let waits = waits(&refusals, 3000).await;
            assert!(waits[..100].iter().all(Duration::is_zero));
            assert_eq!(waits.iter().max(), Some(&WAIT_MAX));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_bounded_number_of_bytes_waits() {
        let refusals = QuotaRefusalThrottle::new(10 * (REQUEST_BYTES + CALL_BYTES) * MEMORY_PART);
        for _ in 0..2 {
            assert_eq!(
                waits(&refusals, 500)
                    .await
                    .iter()
                    .filter(|wait| !wait.is_zero())
                    .count(),
                10
            );
        }
    }
}
