//! Time and randomness for the whole process while it simulates.
//!
//! Our own code uses injected random generators and tokio's paused clock. Libraries bypass both:
//! `HashMap` seeds its hasher from `getrandom`, and `std::time::Instant` calls `clock_gettime`. The
//! `chaos` program overrides both C functions, in `interpose.rs`. After [`begin`], the overrides
//! return this module's values, so that one seed decides everything in the process.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

static SIMULATING: AtomicBool = AtomicBool::new(false);
static CALIBRATING: AtomicBool = AtomicBool::new(false);
static NOW_MS: AtomicU64 = AtomicU64::new(0);
static RANDOM_STATE: AtomicU64 = AtomicU64::new(0);

/// From now on this process gets time and randomness only from the simulation. This cannot be
/// undone.
pub fn begin(seed: u64) {
    CALIBRATING.store(true, Ordering::Relaxed);
    SIMULATING.store(true, Ordering::Relaxed);
    // Creating the metrics handle calibrates the processor's clock against the system clock. The
    // calibration waits for the system clock to advance, and would hang on a simulated clock that
    // stands still. So create the handle now, while `CALIBRATING` makes each call of `now_ms`
    // advance the simulated clock.
    journal_server::process::metrics::handle();
    CALIBRATING.store(false, Ordering::Relaxed);
    NOW_MS.store(0, Ordering::Relaxed);
    RANDOM_STATE.store(seed ^ 0x5851_f42d_4c95_7f2d, Ordering::Relaxed);
}

/// Advances the simulated time.
pub fn advance_to(ms: u64) {
    NOW_MS.fetch_max(ms, Ordering::Relaxed);
}

/// Simulated time since a fixed moment, or `None` in a process that does not simulate.
pub fn now_ms() -> Option<u64> {
    if !SIMULATING.load(Ordering::Relaxed) {
        return None;
    }
    if CALIBRATING.load(Ordering::Relaxed) {
        return Some(500_000_000 + NOW_MS.fetch_add(5, Ordering::Relaxed));
    }
    Some(1_000_000_000 + NOW_MS.load(Ordering::Relaxed))
}

/// The next random number, or `None` in a process that does not simulate.
pub fn random() -> Option<u64> {
    if !SIMULATING.load(Ordering::Relaxed) {
        return None;
    }
    // SplitMix64.
    let seed = RANDOM_STATE.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
    let z = (seed ^ (seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    Some(z ^ (z >> 31))
}
