//! Drain: how clients leave an adapter when it stops, or when it sends them to another adapter.
//!
//! When the drain begins, each client is asked to reconnect (GOAWAY in HTTP/2), and finishes its
//! calls on the existing connection. Long-lived streams are ended one after the other, because
//! thousands of them reconnecting at the same moment would overload the adapter that takes them
//! over.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Long-lived streams end at different moments within this time after the drain began.
pub const SPREAD: Duration = Duration::from_secs(10);

/// The drain of a set of connections. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Drain {
    leaving: CancellationToken,
    /// Cancelled at shutdown, when connections must close at once instead of draining.
    over: CancellationToken,
    /// Number of long-lived streams that have been assigned a time to end.
    turns: Arc<AtomicU32>,
}

impl Drain {
    /// Creates a drain that is tied to the shutdown token `over`. Cancelling `over` begins the
    /// drain if necessary, and makes all waits of the drain return at once.
    pub fn within(over: &CancellationToken) -> Drain {
        Drain {
            leaving: over.child_token(),
            over: over.clone(),
            turns: Arc::default(),
        }
    }

    /// Creates a child drain for a single connection. The child begins when `self` begins, and can
    /// also be begun earlier on its own.
    pub fn for_one_connection(&self) -> Drain {
        Drain {
            leaving: self.leaving.child_token(),
            ..self.clone()
        }
    }

    /// Begins the drain, which asks the clients to reconnect.
    pub fn begin(&self) {
        self.leaving.cancel();
    }

    /// A token that is cancelled when the drain begins.
    pub fn leaving(&self) -> &CancellationToken {
        &self.leaving
    }

    /// Returns when `time` has passed since the drain began, or at shutdown.
    pub async fn left_for(&self, time: Duration) {
        self.leaving.cancelled().await;
        self.over.run_until_cancelled(sleep(time)).await;
    }

    /// Returns when it is time to end the caller's long-lived stream.
    pub async fn stream_ends(&self) {
        self.leaving.cancelled().await;
        // The n-th stream waits for a share of `SPREAD`: the fractional part of n times the golden
        // ratio. These shares are spread evenly for any number of streams. The constant is the
        // ratio's fractional part times 2^32, so the wrapping multiplication keeps only the
        // fractional part of the product.
        let turn = self
            .turns
            .fetch_add(1, Ordering::Relaxed)
            .wrapping_mul(2_654_435_769);
        let share = f64::from(turn) / f64::from(u32::MAX);
        self.over
            .run_until_cancelled(sleep(SPREAD.mul_f64(share)))
            .await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn long_streams_end_gradually_in_a_drain_and_at_once_at_shutdown() {
        let over = CancellationToken::new();
        let drain = Drain::within(&over);
        let one = drain.for_one_connection();
        one.begin();
        assert!(
            !drain.leaving().is_cancelled(),
            "draining one connection does not drain the others"
        );
        let begun = Instant::now();
        let ends = |count| {
            futures::future::join_all((0..count).map(|_| async {
                drain.stream_ends().await;
                begun.elapsed().as_millis()
            }))
        };
        drain.begin();
        let mut ended = ends(100).await;
        ended.sort();
        let widest = ended
            .windows(2)
            .map(|pair| pair[1] - pair[0])
            .max()
            .unwrap();
        assert!(ended[99] <= SPREAD.as_millis() && widest < 300, "{ended:?}");
        over.cancel();
        let before = begun.elapsed();
        ends(100).await;
        assert_eq!(begun.elapsed(), before);
    }
}
