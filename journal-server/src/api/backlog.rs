//! Backpressure from the main thread on a connection that a serving thread runs.
//!
//! HTTP/2's limit on concurrent calls does not count those that the client has cancelled. So a
//! client that begins and cancels calls could queue tasks faster than the main thread ends them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use futures::task::AtomicWaker;

/// A connection pauses while it has more calls that have not begun.
const WAITING_MAX: usize = 256;

/// The calls of one connection that wait for their first turn.
#[derive(Debug, Default)]
pub(super) struct CallBacklog {
    waiting: AtomicUsize,
    connection: AtomicWaker,
}

/// Counts one call until it is dropped.
struct WaitingCall(Arc<CallBacklog>);

impl Drop for WaitingCall {
    fn drop(&mut self) {
        if self.0.waiting.fetch_sub(1, Ordering::AcqRel) == WAITING_MAX + 1 {
            self.0.connection.wake();
        }
    }
}

impl CallBacklog {
    /// Counts a call from now until it is first polled.
    pub fn count<F: Future>(self: Arc<Self>, call: F) -> impl Future<Output = F::Output> {
        self.waiting.fetch_add(1, Ordering::AcqRel);
        let waiting = WaitingCall(self);
        async move {
            drop(waiting);
            call.await
        }
    }

    /// Runs the connection, except while the backlog is too long.
    pub async fn limit<F: Future>(&self, connection: F) -> F::Output {
        let mut connection = std::pin::pin!(connection);
        std::future::poll_fn(|cx| {
            // Registering comes first, so that a call that begins meanwhile still wakes this task.
            self.connection.register(cx.waker());
            if self.waiting.load(Ordering::Acquire) > WAITING_MAX {
                return Poll::Pending;
            }
            connection.as_mut().poll(cx)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_pauses_until_its_calls_begin() {
        let backlog = Arc::new(CallBacklog::default());
        let call = |_| backlog.clone().count(async {});
        let mut calls: Vec<_> = (0..=WAITING_MAX).map(call).collect();
        let connection = tokio::spawn(async move { backlog.limit(async {}).await });
        tokio::task::yield_now().await;
        assert!(!connection.is_finished());

        calls.pop().unwrap().await;
        connection.await.unwrap();
    }
}
