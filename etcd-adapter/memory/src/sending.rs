//! Progress of a response that is being sent. It shows whether the client reads the response, or
//! only blocks memory that other responses wait for.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::answers::ResponseShare;

/// How long a client may read nothing of its response while other responses wait for the memory.
pub const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum read rate in bytes per second. A slower client is treated as if it read nothing.
const RATE_MIN: u64 = 256 << 10;
/// A client must also read fast enough to finish its whole response within this many seconds. For a
/// large response, this raises the required rate above [`RATE_MIN`].
const WHOLE_WITHIN_S: u64 = 20;

/// The progress of sending a response.
#[derive(Default)]
pub struct SendProgress {
    /// The time after which the response is overdue, and may be dropped if other responses wait for
    /// memory. Each byte that the client reads moves this time later, but at most to
    /// [`READ_TIMEOUT`] from now. `None` while the response is being built.
    until: Mutex<Option<Instant>>,
    /// Bytes per second that the client must read while other responses wait.
    rate: AtomicU64,
    /// Bytes that the client has read so far.
    taken: AtomicU64,
    lost: AtomicBool,
    /// Woken when the response must be dropped. See [`SendProgress::is_lost`].
    waker: Mutex<Option<Waker>>,
}

impl SendProgress {
    /// Records that the client read this many bytes.
    pub fn sent(&self, bytes: usize) {
        self.taken.fetch_add(bytes as u64, Ordering::Relaxed);
        let mut until = self.until.lock();
        let now = Instant::now();
        let more = Duration::from_millis(
            bytes as u64 * 1000 / self.rate.load(Ordering::Relaxed).max(RATE_MIN),
        );
        *until = until.map(|until| (until.max(now) + more).min(now + READ_TIMEOUT));
    }

    pub fn taken(&self) -> u64 {
        self.taken.load(Ordering::Relaxed)
    }

    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        self.until.lock().is_some_and(|until| until < now)
    }

    /// Drops the response if it is still overdue. The client may have read some of it since the
    /// caller checked. Returns whether this call dropped it.
    pub(super) fn lose(&self, now: Instant) -> bool {
        // The lock orders this with a concurrent `sent`.
        let until = self.until.lock();
        if until.is_none_or(|until| until >= now) {
            return false;
        }
        drop(until);
        let first = !self.is_lost();
        self.give_up();
        first
    }

    /// Drops the response unconditionally.
    pub fn give_up(&self) {
        self.lost.store(true, Ordering::Release);
        let waker = self.waker.lock().clone();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Whether the response must be dropped, because its client did not read it while other
    /// responses waited for memory.
    pub fn is_lost(&self) -> bool {
        self.lost.load(Ordering::Acquire)
    }

    /// Registers a waker that is woken when the response must be dropped.
    pub fn on_lost(&self, waker: Waker) {
        *self.waker.lock() = Some(waker.clone());
        if self.is_lost() {
            waker.wake();
        }
    }
}

/// The memory of a response until its client has read it. Clones share the same memory.
#[derive(Clone)]
pub struct HeldResponseMemory {
    sending: Arc<SendProgress>,
    /// Released with the last clone.
    _share: Option<Arc<ResponseShare>>,
    counted: bool,
}

impl HeldResponseMemory {
    /// For a complete response. From here on, the client's read rate is checked.
    pub(super) fn new(sending: Arc<SendProgress>, share: ResponseShare) -> HeldResponseMemory {
        sending
            .rate
            .store(share.bytes() as u64 / WHOLE_WITHIN_S, Ordering::Relaxed);
        let mut until = sending.until.lock();
        *until = (*until).max(Some(Instant::now() + READ_TIMEOUT));
        drop(until);
        HeldResponseMemory {
            sending,
            _share: Some(Arc::new(share)),
            counted: true,
        }
    }

    /// For a streamed response whose pieces hold their own memory.
    pub fn by_pieces(sending: &Arc<SendProgress>) -> HeldResponseMemory {
        HeldResponseMemory {
            sending: sending.clone(),
            _share: None,
            counted: true,
        }
    }

    /// For a streamed response, such as a watch, whose pieces count against the response budget
    /// only until their sending begins. From then on, a piece counts as memory of the connection.
    pub fn uncounted(sending: &Arc<SendProgress>) -> HeldResponseMemory {
        HeldResponseMemory {
            counted: false,
            ..HeldResponseMemory::by_pieces(sending)
        }
    }

    /// Whether the bytes being sent count as memory of responses. Otherwise they count as memory of
    /// the connection.
    pub fn is_counted(&self) -> bool {
        self.counted
    }

    pub fn sending(&self) -> &SendProgress {
        &self.sending
    }
}
