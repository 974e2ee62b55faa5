//! The rate limit that all scrubbers of a node share.

use std::time::Duration;

use tokio::sync::Mutex;

/// How fast the scrubbers of a node read, and how often each scrubber makes a pass over its whole
/// journal.
#[derive(Debug)]
pub struct ScrubPace {
    /// Rate limit for all journals together; 0 disables the scrubbers.
    pub(super) bytes_per_second: u64,
    /// Time from the start of one pass to the start of the next.
    pub(super) every: Duration,
    /// Makes the scrubbers take turns. A scrubber holds this lock while it reads, and also during
    /// the pause that follows to keep the rate limit.
    pub(super) turn: Mutex<()>,
}

impl ScrubPace {
    pub fn new(bytes_per_second: u64, every: Duration) -> ScrubPace {
        ScrubPace {
            bytes_per_second,
            every,
            turn: Mutex::default(),
        }
    }
}
