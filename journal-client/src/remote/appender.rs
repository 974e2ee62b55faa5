//! The two kinds of appender: one that many callers share, and one that belongs to a single caller.
//! An appender puts entries into a queue, and its driver task sends them. The task ends once the
//! appender is dropped and every entry is answered.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use tokio::time::Instant;

use super::leader::{FailedAttempt, LeaderTracker};
use super::queue::{
    AfterAppendStream, AppendQueue, AppendQueueDriverStep, AppendStreamEnd, AppenderKind,
};
use super::stream::{self, OpenAppendStream};
use crate::backoff::Backoff;
use crate::error::{AppendError, Error, Refusal, RefusalReason};
use crate::journal::{AppendTicket, Appender, Entry};
use proto::Position;

/// Bounds of one appender, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct AppenderBounds {
    pub message: usize,
    pub unanswered: usize,
}

// ---- many callers --------------------------------------------------------------------------

/// One append stream for many callers. The driver task opens the stream when the first entry
/// arrives. After the stream ends, the task opens another one at the current leader as soon as
/// entries are waiting.
pub(super) struct SharedAppender {
    queue: Arc<AppendQueue>,
}

impl SharedAppender {
    /// Must be called within a runtime.
    pub fn start(leader: Arc<LeaderTracker>, bounds: AppenderBounds) -> Self {
        let queue = AppendQueue::new(
            AppenderKind::Shared,
            leader.id,
            bounds.message,
            bounds.unanswered,
        );
        tokio::spawn(drive_shared(DriverGuard(queue.clone()), leader));
        SharedAppender { queue }
    }

    pub async fn append(&self, entry: Entry) -> Result<Position, AppendError> {
        self.queue.push(entry).await.await
    }
}

impl Drop for SharedAppender {
    fn drop(&mut self) {
        self.queue.close();
    }
}

async fn drive_shared(guard: DriverGuard, leader: Arc<LeaderTracker>) {
    let queue = &guard.0;
    let mut backoff = Backoff::LEADER;
    while queue.next_driver_step().await == AppendQueueDriverStep::Stream {
        match open_for_waiting_entries(queue, &leader).await {
            Ok(Some(stream)) => {
                let opened = Instant::now();
                stream.run().await;
                // Back off if the stream ended right after it was opened, to avoid a busy reconnect
                // loop.
                if opened.elapsed() < backoff.longest() {
                    tokio::time::sleep(backoff.next_delay()).await;
                } else {
                    backoff.reset();
                }
            }
            Ok(None) => {}
            Err(refusal) => queue.refuse_waiting(&refusal),
        }
    }
}

/// Opens a stream for the waiting entries, and retries until a leader accepts it. An entry that
/// reaches its deadline meanwhile is rejected with the refusal of the latest attempt. A permanent
/// refusal is returned as the error, and applies to all waiting entries. Returns `None` once no
/// entry is waiting.
async fn open_for_waiting_entries(
    queue: &Arc<AppendQueue>,
    leader: &Arc<LeaderTracker>,
) -> Result<Option<OpenAppendStream>, Refusal> {
    let mut backoff = Backoff::LEADER;
    let mut last = Refusal::new(RefusalReason::NotLeader, "no node has answered yet");
    loop {
        let mut wait = std::time::Duration::ZERO;
        let attempt = async {
            let attempt = stream::open(queue, leader, None).await;
            if attempt
                .as_ref()
                .is_err_and(|failure| !failure.retry_at_once && !failure.is_final())
            {
                wait = backoff.next_delay();
            }
            attempt
        };
        let attempt = expiring(queue, leader, &last, attempt).await;
        match attempt {
            Ok(stream) => return Ok(Some(stream)),
            Err(failure) if failure.is_final() => return Err(failure.into_refusal()),
            Err(failure) => last = failure.into_refusal(),
        }
        leader.metrics.retries.increment(1);
        expiring(queue, leader, &last, tokio::time::sleep(wait)).await;
        if queue.oldest().is_none() {
            return Ok(None);
        }
    }
}

/// Runs `work`. Meanwhile, each waiting entry that reaches its deadline is rejected with `why`.
async fn expiring<T>(
    queue: &AppendQueue,
    leader: &LeaderTracker,
    why: &Refusal,
    work: impl Future<Output = T>,
) -> T {
    tokio::pin!(work);
    loop {
        queue.expire(leader.leader_timeout, why);
        let deadline = queue.oldest().map(|since| since + leader.leader_timeout);
        let deadline = deadline.unwrap_or_else(|| Instant::now() + leader.leader_timeout);
        tokio::select! {
            biased;
            done = &mut work => return done,
            () = tokio::time::sleep_until(deadline) => {}
        }
    }
}

/// The driver task's handle to its queue. Dropping the handle fails all unanswered entries. This is
/// needed because a runtime shutdown can drop the task at any time, even before its first poll.
struct DriverGuard(Arc<AppendQueue>);

impl Drop for DriverGuard {
    fn drop(&mut self) {
        self.0.finish(AppendStreamEnd::Lost(
            "the appender's runtime was shut down".into(),
        ));
        self.0.end(Refusal::new(
            RefusalReason::StreamEnded,
            "the appender's runtime was shut down",
        ));
    }
}

// ---- one caller ----------------------------------------------------------------------------

/// An append stream that belongs to one caller.
pub(super) struct OwnAppender {
    queue: Arc<AppendQueue>,
    term: Arc<AtomicU64>,
}

impl OwnAppender {
    /// Opens the stream, which is conditional if `at` is set. Waits for a leader until the
    /// configured deadline.
    pub async fn open(
        leader: Arc<LeaderTracker>,
        bounds: AppenderBounds,
        at: Option<Position>,
    ) -> Result<Self, Error> {
        let queue = AppendQueue::new(
            AppenderKind::Own,
            leader.id,
            bounds.message,
            bounds.unanswered,
        );
        let stream = open_before_deadline(&queue, &leader, at)
            .await
            .map_err(|failure| failure.error)?;
        let term = Arc::new(AtomicU64::new(stream.term()));
        tokio::spawn(drive_own(
            DriverGuard(queue.clone()),
            leader,
            stream,
            term.clone(),
            at,
        ));
        Ok(OwnAppender { queue, term })
    }
}

#[async_trait]
impl Appender for OwnAppender {
    async fn append(&self, entries: Vec<Entry>) -> Vec<AppendTicket> {
        self.queue.push_all(entries).await
    }

    fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }
}

impl Drop for OwnAppender {
    fn drop(&mut self) {
        self.queue.close();
    }
}

/// Fails over from leader to leader as long as every entry was either committed or rejected because
/// of a leadership transfer. Any other outcome ends the appender, because the order of entries
/// could not be kept.
async fn drive_own(
    guard: DriverGuard,
    leader: Arc<LeaderTracker>,
    first: OpenAppendStream,
    term: Arc<AtomicU64>,
    at: Option<Position>,
) {
    let queue = &guard.0;
    let mut stream = first;
    while stream.run().await == AfterAppendStream::Another
        && queue.next_driver_step().await == AppendQueueDriverStep::Stream
    {
        // No entry has an open outcome here, so the appender has no entry after its last
        // acknowledged one.
        let at = at.map(|at| at.max(queue.acknowledged_to()));
        match open_before_deadline(queue, &leader, at).await {
            Ok(next) => {
                term.store(next.term(), Ordering::Relaxed);
                stream = next;
            }
            Err(failure) => return queue.end(failure.into_refusal()),
        }
    }
}

async fn open_before_deadline(
    queue: &Arc<AppendQueue>,
    leader: &Arc<LeaderTracker>,
    at: Option<Position>,
) -> Result<OpenAppendStream, FailedAttempt> {
    let deadline = Instant::now() + leader.leader_timeout;
    let mut backoff = Backoff::LEADER;
    loop {
        let failure = match stream::open(queue, leader, at).await {
            Ok(stream) => return Ok(stream),
            Err(failure) => failure,
        };
        let wait = if failure.retry_at_once {
            Default::default()
        } else {
            backoff.next_delay()
        };
        if failure.is_final() || Instant::now() + wait >= deadline {
            return Err(failure);
        }
        leader.metrics.retries.increment(1);
        tokio::time::sleep(wait).await;
    }
}
