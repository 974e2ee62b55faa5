//! Statistics of the supervisor. The adapter process shows them on its metrics page, because the
//! supervisor serves no metrics page.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// Time without statistics after which the supervisor counts as hung. It normally sends them twice
/// a second.
const SILENT_MAX: Duration = Duration::from_secs(10);

/// The supervisor's counters. Missing fields default to 0, because a supervisor of an older release
/// sends fewer fields.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, PartialEq, Eq)]
#[serde(default)]
pub struct SupervisorStats {
    /// Adapter processes that the supervisor has started.
    pub children: u64,
    /// Adapter processes that ended by themselves or were killed. A reload does not count.
    pub unplanned_restarts: u64,
    /// Consecutive adapter processes that exited without advancing in the journal.
    pub at_one_place: u64,
    /// Standby adapters that are ready.
    pub standby_adapters: u64,
    /// Clients that are currently forwarded to standby adapters.
    pub forwarded: u64,
    /// Clients that have been forwarded since the supervisor started.
    pub forwarded_total: u64,
    /// The supervisor is going to stop the adapter process, which still serves meanwhile.
    pub is_stopping: bool,
    /// The supervisor accepts the clients in place of the adapter process, and forwards them to
    /// standby adapters.
    pub is_forwarding: bool,
}

/// The statistics that the supervisor sent last, and when they arrived.
static STATS: Mutex<Option<(SupervisorStats, Instant)>> = Mutex::new(None);

/// Lines that a member's supervisor adds to `/readyz?verbose`.
pub static NOTES: Mutex<String> = Mutex::new(String::new());

/// Whether the supervisor could forward this adapter's clients now.
pub fn has_standby() -> bool {
    stats().is_some_and(|stats| stats.standby_adapters > 0)
}

/// The statistics that the supervisor sent last. `None` if this process has no supervisor.
pub fn stats() -> Option<SupervisorStats> {
    STATS.lock().map(|(stats, _)| stats)
}

/// Whether the supervisor hangs, in which case it would neither restart this process nor forward
/// its clients.
pub fn is_silent() -> bool {
    STATS
        .lock()
        .is_some_and(|(_, at)| at.elapsed() > SILENT_MAX)
}

impl SupervisorStats {
    pub fn keep(self) {
        *STATS.lock() = Some((self, Instant::now()));
    }
}
