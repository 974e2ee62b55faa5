//! Latencies of the last 30 to 60 seconds, as a node's status shows them. Prometheus gets the same
//! measurements as histograms.

use std::time::Duration;

use hdrhistogram::Histogram;
use tokio::time::Instant;

/// A summary of latencies. All fields are 0 if nothing was measured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LatencySummary {
    pub p50: Duration,
    pub p99: Duration,
    pub max: Duration,
}

/// Two windows of half a minute. When the current window ends, it becomes the previous window, and
/// a new one begins.
#[derive(Debug)]
pub struct RecentLatencies {
    rotated_at: Option<Instant>,
    current: Histogram<u64>,
    previous: Histogram<u64>,
}

impl Default for RecentLatencies {
    fn default() -> RecentLatencies {
        let empty = || {
            Histogram::new_with_bounds(1, 120_000_000, 2)
                .expect("the bounds are constant and right")
        };
        RecentLatencies {
            rotated_at: None,
            current: empty(),
            previous: empty(),
        }
    }
}

impl RecentLatencies {
    const WINDOW: Duration = Duration::from_secs(30);

    pub fn record(&mut self, now: Instant, took: Duration) {
        self.rotate(now);
        self.current
            .saturating_record(u64::try_from(took.as_micros()).unwrap_or(u64::MAX).max(1));
    }

    pub fn get(&mut self, now: Instant) -> LatencySummary {
        self.rotate(now);
        let mut both = self.current.clone();
        both.add(&self.previous).expect("they have the same bounds");
        if both.is_empty() {
            LatencySummary::default()
        } else {
            LatencySummary {
                p50: Duration::from_micros(both.value_at_quantile(0.5)),
                p99: Duration::from_micros(both.value_at_quantile(0.99)),
                max: Duration::from_micros(both.max()),
            }
        }
    }

    fn rotate(&mut self, now: Instant) {
        let since = now.saturating_duration_since(*self.rotated_at.get_or_insert(now));
        if since < Self::WINDOW {
            return;
        }
        std::mem::swap(&mut self.current, &mut self.previous);
        self.current.reset();
        if since >= 2 * Self::WINDOW {
            self.previous.reset();
        }
        self.rotated_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_count_for_half_a_minute_to_a_minute() {
        let mut recent = RecentLatencies::default();
        let start = Instant::now();
        let seconds = Duration::from_secs;
        assert_eq!(recent.get(start), LatencySummary::default());
        recent.record(start, Duration::from_micros(100));
        recent.record(start + seconds(29), Duration::from_micros(50));
        let early = recent.get(start + seconds(59));
        assert_eq!(
            (early.p50, early.max),
            (Duration::from_micros(50), Duration::from_micros(100))
        );
        assert_eq!(recent.get(start + seconds(90)), LatencySummary::default());
    }
}
