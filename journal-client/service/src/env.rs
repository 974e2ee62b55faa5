//! The parts of a server's environment that a simulator replaces in the same way for every server.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The time of day. The clock may jump, even backward.
#[derive(Clone)]
pub struct WallClock(Arc<dyn Fn() -> u64 + Send + Sync>);

impl WallClock {
    pub fn new(now_ms: impl Fn() -> u64 + Send + Sync + 'static) -> WallClock {
        WallClock(Arc::new(now_ms))
    }

    /// Milliseconds since 1970.
    pub fn now_ms(&self) -> u64 {
        (self.0)()
    }
}

impl Default for WallClock {
    /// The clock of the operating system.
    fn default() -> WallClock {
        WallClock::new(|| {
            SystemTime::now()
                .duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_millis() as u64
        })
    }
}

impl fmt::Debug for WallClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WallClock")
    }
}

/// Keeps one of the runtime's threads for blocking work alive. Spawn it on each runtime of a server.
///
/// tokio ends such a thread after ten idle seconds. If the machine then allows no new thread, tokio
/// panics, whereas it queues the work as long as one thread is left.
pub async fn keep_blocking_thread() {
    const WORK_EVERY: Duration = Duration::from_secs(4);
    loop {
        drop(tokio::task::spawn_blocking(|| ()));
        tokio::time::sleep(WORK_EVERY).await;
    }
}

/// Where blocking work runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BlockingMode {
    /// On threads of its own, in production.
    #[default]
    Threads,
    /// In tasks of the runtime, in simulation. The runtime then does one thing at a time.
    Tasks,
}

impl BlockingMode {
    /// Runs blocking work and waits for it. Returns `None` if the runtime ends or the work panics.
    pub async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        match self {
            BlockingMode::Threads => tokio::task::spawn_blocking(work).await.ok(),
            BlockingMode::Tasks => Some(work()),
        }
    }

    /// Starts blocking work and does not wait for it.
    pub fn begin(self, work: impl FnOnce() + Send + 'static) {
        match self {
            BlockingMode::Threads => drop(tokio::task::spawn_blocking(work)),
            BlockingMode::Tasks => drop(tokio::spawn(async move { work() })),
        }
    }
}
