//! Rates over the last minute: of changes, of their bytes, and of the time that apply is busy.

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
pub struct ApplyTotalsSample {
    pub at: Instant,
    pub changes: u64,
    pub put_bytes: u64,
    pub applying: Duration,
}

/// How much each total of an [`ApplyTotalsSample`] grows in a second.
#[derive(Debug, Default, PartialEq)]
pub struct Rates {
    pub changes: f64,
    pub put_bytes: f64,
    /// The part of the time that apply was busy.
    pub applying: f64,
}

#[derive(Default)]
pub struct RecentRates(Mutex<VecDeque<ApplyTotalsSample>>);

impl RecentRates {
    pub fn record(&self, sample: ApplyTotalsSample) {
        let mut samples = self.0.lock();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    /// The rates from the oldest sample until `now`.
    pub fn rates(&self, now: ApplyTotalsSample) -> Rates {
        let oldest = self.0.lock().front().copied().unwrap_or(now);
        let seconds = now
            .at
            .duration_since(oldest.at)
            .max(SAMPLE_EVERY)
            .as_secs_f64();
        let busy = now.applying.saturating_sub(oldest.applying);
        Rates {
            changes: now.changes.saturating_sub(oldest.changes) as f64 / seconds,
            put_bytes: now.put_bytes.saturating_sub(oldest.put_bytes) as f64 / seconds,
            applying: busy.as_secs_f64() / seconds,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_leave_out_the_replay_and_forget_after_a_minute() {
        let recent = RecentRates::default();
        let start = Instant::now();
        let sample = |tick: u32, changes, seconds| ApplyTotalsSample {
            at: start + tick * SAMPLE_EVERY,
            changes,
            put_bytes: 100 * changes,
            applying: Duration::from_secs(seconds),
        };
        assert_eq!(recent.rates(sample(0, 9000, 90)), Rates::default());
        recent.record(sample(0, 9000, 90));
        let rates = Rates {
            changes: 50.0,
            put_bytes: 5000.0,
            applying: 0.5,
        };
        assert_eq!(recent.rates(sample(2, 9500, 95)), rates);
        (2..14).for_each(|tick| recent.record(sample(tick, 9500, 95)));
        assert_eq!(recent.rates(sample(14, 9500, 95)), Rates::default());
    }
}
