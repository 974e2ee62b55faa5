//! Backpressure from the main thread on the connections that serving threads run.
//!
//! HTTP/2's limit on concurrent calls counts neither the calls that the client has cancelled, nor
//! those of a connection that it has closed. So a client could queue tasks faster than the main
//! thread ends them. The backlog therefore belongs to the client, and outlasts its connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use tokio::sync::{Mutex, Notify};

/// A client's connections pause while it has more calls that have not begun. This is what one
/// connection may have open, and takes a few megabytes.
const WAITING_MAX: usize = 256;

/// The calls of one client that wait for their first turn.
#[derive(Debug, Default)]
pub(super) struct CallBacklog {
    waiting: AtomicUsize,
    /// Paused connections go on in the order of this lock. Only its holder waits for `has_room`.
    line: Mutex<()>,
    has_room: Notify,
}

/// Counts one call until it is dropped.
pub(super) struct WaitingCall(Arc<CallBacklog>);

impl Drop for WaitingCall {
    fn drop(&mut self) {
        if self.0.waiting.fetch_sub(1, Ordering::AcqRel) == WAITING_MAX + 1 {
            self.0.has_room.notify_one();
        }
    }
}

impl CallBacklog {
    pub fn add(self: &Arc<Self>) -> WaitingCall {
        self.waiting.fetch_add(1, Ordering::AcqRel);
        WaitingCall(self.clone())
    }

    fn is_full(&self) -> bool {
        self.waiting.load(Ordering::Acquire) > WAITING_MAX
    }

    async fn wait_for_room(&self) {
        let _first = self.line.lock().await;
        while self.is_full() {
            self.has_room.notified().await;
        }
    }
}

/// Runs a connection, except while the backlog that its new calls would join is full.
pub(super) async fn paused_by_backlog<'a, F: Future>(
    backlog: impl Fn() -> &'a CallBacklog,
    connection: F,
) -> F::Output {
    let mut connection = std::pin::pin!(connection);
    loop {
        backlog().wait_for_room().await;
        if let Poll::Ready(output) = futures::poll!(&mut connection) {
            return output;
        }
        futures::pending!();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn all_connections_pause_until_the_clients_calls_begin() {
        let backlog = Arc::new(CallBacklog::default());
        let mut calls: Vec<_> = (0..=WAITING_MAX).map(|_| backlog.add()).collect();
        let connections = [backlog.clone(), backlog].map(|backlog| {
            tokio::spawn(async move { paused_by_backlog(|| &*backlog, async {}).await })
        });
        tokio::task::yield_now().await;
        assert!(!connections.iter().any(|it| it.is_finished()));

        calls.pop();
        futures::future::try_join_all(connections).await.unwrap();
    }
}
