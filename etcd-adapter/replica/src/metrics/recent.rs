//! Rates over the last minute: of changes, and of the time that apply is busy.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Time between two samples. It is also the shortest time over which a rate is averaged.
pub const SAMPLE_EVERY: Duration = Duration::from_secs(5);
/// Number of samples that are kept: a minute.
const SAMPLES_MAX: usize = 12;

/// Totals since the start of the process.
#[derive(Clone, Copy)]
pub struct Sample {
    pub at: Instant,
    pub changes: u64,
    pub applying: Duration,
}

#[derive(Default)]
pub struct Recent(Mutex<VecDeque<Sample>>);

impl Recent {
    pub fn record(&self, sample: Sample) {
        let mut samples = self.0.lock();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    /// The changes a second, and the part of the time that apply was busy, from the oldest sample
    /// until `now`.
    pub fn rates(&self, now: Sample) -> (f64, f64) {
        let oldest = self.0.lock().front().copied().unwrap_or(now);
        let seconds = now
            .at
            .duration_since(oldest.at)
            .max(SAMPLE_EVERY)
            .as_secs_f64();
        let busy = now.applying.saturating_sub(oldest.applying);
        (
            now.changes.saturating_sub(oldest.changes) as f64 / seconds,
            busy.as_secs_f64() / seconds,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_leave_out_the_replay_and_forget_after_a_minute() {
        let recent = Recent::default();
        let start = Instant::now();
        let sample = |tick: u32, changes, seconds| Sample {
            at: start + tick * SAMPLE_EVERY,
            changes,
            applying: Duration::from_secs(seconds),
        };
        assert_eq!(recent.rates(sample(0, 9000, 90)), (0.0, 0.0));
        recent.record(sample(0, 9000, 90));
        assert_eq!(recent.rates(sample(2, 9500, 95)), (50.0, 0.5));
        (2..14).for_each(|tick| recent.record(sample(tick, 9500, 95)));
        assert_eq!(recent.rates(sample(14, 9500, 95)), (0.0, 0.0));
    }
}
