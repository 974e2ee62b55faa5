//! Recent samples for the charts of a node's live view, so that the page can draw them as soon as
//! it is opened.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use proto::journal::LatencyHistory;
use tokio::time::Instant;

use crate::node::LocalNode;
use crate::node::catalogue::RaftGroups;

/// Shortest time between two samples.
const INTERVAL: Duration = Duration::from_secs(5);
/// Number of samples that are kept: a quarter of an hour. With a hundred journals they take half a
/// megabyte.
const SAMPLES: usize = 180;

pub(super) struct ChartSample {
    sync_p99_us: u64,
    append_p99_us: u64,
    /// The size of each journal on disk, without preallocated space.
    written_bytes: BTreeMap<u64, u64>,
}

impl ChartSample {
    pub fn measure(node: &LocalNode, groups: &RaftGroups, now: Instant) -> ChartSample {
        ChartSample {
            sync_p99_us: node.disk.sync_times().p99.as_micros() as u64,
            append_p99_us: groups
                .shared()
                .append_latencies
                .lock()
                .get(now)
                .p99
                .as_micros() as u64,
            written_bytes: groups
                .all()
                .iter()
                .map(|it| (it.id(), it.replica().log().written_bytes()))
                .collect(),
        }
    }
}

#[derive(Default)]
pub struct ChartSamples(VecDeque<(Instant, ChartSample)>);

impl ChartSamples {
    /// Takes a sample if one is due.
    pub(super) fn sample_if_due(&mut self, now: Instant, take: impl FnOnce() -> ChartSample) {
        if self
            .0
            .back()
            .is_some_and(|(last, _)| now.duration_since(*last) < INTERVAL)
        {
            return;
        }
        if self.0.len() == SAMPLES {
            self.0.pop_front();
        }
        self.0.push_back((now, take()));
    }

    pub fn latencies(&self) -> LatencyHistory {
        LatencyHistory {
            sync_p99_us: self
                .0
                .iter()
                .map(|(_, sample)| sample.sync_p99_us)
                .collect(),
            append_p99_us: self
                .0
                .iter()
                .map(|(_, sample)| sample.append_p99_us)
                .collect(),
        }
    }

    /// The journal's growth over the kept samples, in bytes per hour. 0 if trims removed more than
    /// was written.
    pub fn growth(&self, journal: u64) -> u64 {
        let mut samples = self
            .0
            .iter()
            .filter_map(|(at, sample)| Some((at, sample.written_bytes.get(&journal)?)));
        let (Some((first, before)), Some((last, now))) = (samples.next(), samples.next_back())
        else {
            return 0;
        };
        (now.saturating_sub(*before) as f64 * 3600.0 / last.duration_since(*first).as_secs_f64())
            as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quarter_of_an_hour_is_kept_and_yields_the_growth_of_journals() {
        let mut charts = ChartSamples::default();
        let start = Instant::now();
        for second in 0..3600 {
            charts.sample_if_due(start + Duration::from_secs(second), || ChartSample {
                sync_p99_us: second,
                append_p99_us: 2 * second,
                written_bytes: [(1, 1000 * second), (2, 7_000_000 - second)].into(),
            });
        }
        let latencies = charts.latencies();
        assert_eq!(
            (latencies.sync_p99_us.len(), latencies.append_p99_us.len()),
            (SAMPLES, SAMPLES)
        );
        assert_eq!(
            (latencies.sync_p99_us[0], latencies.append_p99_us[179]),
            (2700, 7190)
        );
        assert_eq!(
            [1, 2, 3].map(|journal| charts.growth(journal)),
            [3_600_000, 0, 0]
        );
    }
}
