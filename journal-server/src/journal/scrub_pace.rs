//! The rate limit that all scrubbers of a node share.

use std::time::Duration;

use tokio::sync::Mutex;

/// How fast the scrubbers of a node read, and how often each reads all of its journal.
#[derive(Debug)]
pub struct Pace {
    /// Rate limit for all journals together; 0 disables the scrubbers.
    pub(super) bytes_per_second: u64,
    /// From the start of one pass to the start of the next.
    pub(super) every: Duration,
    /// Held by the scrubber that reads, for as long as its bytes take at that rate. So the journals take turns.
    pub(super) turn: Mutex<()>,
}

impl Pace {
    pub fn new(bytes_per_second: u64, every: Duration) -> Pace {
        Pace { bytes_per_second, every, turn: Mutex::default() }
    }
}
