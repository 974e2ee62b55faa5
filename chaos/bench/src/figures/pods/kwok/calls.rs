//! The API server's own histogram of its storage calls.

use std::collections::BTreeMap;

use anyhow::ensure;

const METRIC: &str = "etcd_request_duration_seconds";

/// The storage calls of all operations and resources together.
#[derive(Debug, Default)]
pub struct Calls {
    seconds: f64,
    /// The calls that took at most each bound. The key is the label `le`, in seconds.
    buckets: BTreeMap<String, f64>,
}

impl Calls {
    /// Reads the API server's page of metrics.
    pub fn parse(page: &str) -> Calls {
        let mut calls = Calls::default();
        for line in page.lines() {
            let Some((series, value)) = sample(line) else {
                continue;
            };
            if series.starts_with("_sum") {
                calls.seconds += value;
            } else if let Some((_, bound)) = series.rsplit_once(",le=\"") {
                let bound = bound.trim_end_matches("\"}");
                *calls.buckets.entry(bound.into()).or_default() += value;
            }
        }
        calls
    }

    /// The calls that came after `earlier`. Fails if there are none.
    pub fn since(mut self, earlier: &Calls) -> anyhow::Result<Calls> {
        self.seconds -= earlier.seconds;
        for (bound, count) in &mut self.buckets {
            *count -= earlier.buckets.get(bound).unwrap_or(&0.0);
        }
        ensure!(self.count() > 0.0, "{METRIC} has counted no call");
        Ok(self)
    }

    pub fn count(&self) -> f64 {
        self.buckets.get("+Inf").copied().unwrap_or_default()
    }

    pub fn mean_ms(&self) -> f64 {
        1e3 * self.seconds / self.count()
    }

    /// The upper bound of the bucket that contains the p99.
    pub fn p99_bound_ms(&self) -> f64 {
        let needed = 0.99 * self.count();
        let enough = self.buckets.iter().filter(|(_, count)| **count >= needed);
        let bounds = enough.filter_map(|(bound, _)| bound.parse::<f64>().ok());
        1e3 * bounds.fold(f64::INFINITY, f64::min)
    }
}

/// Splits a line of the histogram into the rest of its series' name, and its value.
fn sample(line: &str) -> Option<(&str, f64)> {
    let (series, value) = line.strip_prefix(METRIC)?.rsplit_once(' ')?;
    Some((series, value.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(kind: &str, counts: [u32; 4], seconds: f64) -> String {
        let labels = format!("operation=\"update\",resource=\"{kind}\"");
        let mut text = format!("{METRIC}_sum{{{labels}}} {seconds}\n");
        text += &format!("{METRIC}_count{{{labels}}} {}\n", counts[3]);
        for (bound, count) in ["0.005", "2", "10", "+Inf"].into_iter().zip(counts) {
            text += &format!("{METRIC}_bucket{{{labels},le=\"{bound}\"}} {count}\n");
        }
        text
    }

    #[test]
    fn calls_of_all_kinds_count_from_the_earlier_page_on() {
        let earlier = Calls::parse(&series("leases", [0, 0, 50, 50], 400.0));
        let leases = series("leases", [100, 100, 150, 150], 400.25);
        let pods = series("pods", [90, 99, 100, 100], 7.75);
        let calls = Calls::parse(&(leases + &pods)).since(&earlier).unwrap();
        assert_eq!(calls.count(), 200.0);
        assert_eq!(calls.mean_ms(), 40.0);
        assert_eq!(calls.p99_bound_ms(), 2000.0);
    }

    #[test]
    fn a_page_without_the_histogram_gives_no_figure() {
        assert!(Calls::parse("up 1\n").since(&Calls::default()).is_err());
    }
}
