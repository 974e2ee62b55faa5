//! The results: as numbers for programs, as tables for people.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;

/// A histogram of latencies, with 0.1 % resolution, up to ten minutes.
pub struct Latencies(Histogram<u64>);

impl Latencies {
    pub fn new() -> Latencies {
        Latencies(Histogram::new_with_bounds(1, 600_000_000_000, 3).expect("the bounds are in order"))
    }

    /// Latencies above ten minutes count as ten minutes.
    pub fn record(&mut self, latency: Duration) {
        self.0.saturating_record(u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX));
    }

    pub fn add(&mut self, other: &Latencies) {
        self.0.add(&other.0).expect("all histograms have the same bounds");
    }

    /// Summarises the histogram. `window` is the time over which the latencies were recorded, and determines the rate.
    pub fn over(&self, window: Duration) -> Latency {
        let micros = |nanos: u64| (nanos as f64 / 100.0).round() / 10.0;
        let at = |quantile| if self.0.is_empty() { 0.0 } else { micros(self.0.value_at_quantile(quantile)) };
        Latency {
            count: self.0.len(),
            per_second: (self.0.len() as f64 / window.as_secs_f64() * 10.0).round() / 10.0,
            p50_us: at(0.5),
            p99_us: at(0.99),
            p999_us: at(0.999),
            max_us: micros(self.0.max()),
        }
    }
}

/// A summary of latencies.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Latency {
    pub count: u64,
    pub per_second: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub p999_us: f64,
    pub max_us: f64,
}

/// The result of one load.
#[derive(Debug, Clone, Serialize)]
pub struct Load {
    /// `closed` (appenders wait for their answers) or `open` (entries are due at fixed times).
    pub kind: String,
    pub appenders: Option<usize>,
    pub rate: Option<u64>,
    pub entry_bytes: usize,
    #[serde(flatten)]
    pub latency: Latency,
    pub rejected: u64,
    pub unknown: u64,
    /// CPU microseconds that this process used per answer.
    pub client_cpu_us: f64,
    /// CPU microseconds that the servers used per answer. `None` if their processes are unknown.
    pub server_cpu_us: Option<f64>,
    /// Time between acknowledgement and arrival at a tail reader, if the load had such a reader.
    pub tail_lag: Option<Latency>,
    /// The message of the first failure.
    pub first_failure: Option<String>,
}

/// All results of one run, in order.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// One for each number of concurrent streams.
    pub disk: Vec<Disk>,
    pub ping: Option<Latency>,
    pub loads: Vec<Load>,
}

#[derive(Debug, Serialize)]
pub struct Disk {
    pub dir: String,
    pub streams: usize,
    #[serde(flatten)]
    pub latency: Latency,
}

pub const LOAD_HEADER: &str =
    "  load            bytes     answers/s       p50       p99     p99.9       max  cpu/answer client+servers  failed";

impl Load {
    pub fn line(&self) -> String {
        let load = match (self.appenders, self.rate) {
            (Some(appenders), _) => format!("{appenders} waiting"),
            (None, Some(rate)) => format!("{rate}/s due"),
            (None, None) => "-".into(),
        };
        let servers = self.server_cpu_us.map_or("-".into(), |us| format!("{us:.1} µs"));
        let failed = match (self.rejected, self.unknown) {
            (0, 0) => "none".to_owned(),
            (rejected, unknown) => format!(
                "{rejected} rejected, {unknown} unknown ({})",
                self.first_failure.as_deref().unwrap_or("no reason given")
            ),
        };
        format!(
            "  {:<14} {:>6}  {:>12.0}  {:>8}  {:>8}  {:>8}  {:>8}  {:>12} + {:<10}  {failed}",
            load,
            self.entry_bytes,
            self.latency.per_second,
            time(self.latency.p50_us),
            time(self.latency.p99_us),
            time(self.latency.p999_us),
            time(self.latency.max_us),
            format!("{:.1} µs", self.client_cpu_us),
            servers,
        )
    }
}

impl Latency {
    pub fn line(&self) -> String {
        format!(
            "p50 {:>8}   p99 {:>8}   p99.9 {:>8}   max {:>8}   {:.0}/s",
            time(self.p50_us),
            time(self.p99_us),
            time(self.p999_us),
            time(self.max_us),
            self.per_second
        )
    }
}

/// Formats a time in µs, ms or s, depending on its size.
fn time(micros: f64) -> String {
    match micros {
        micros if micros < 1_000.0 => format!("{micros:.0} µs"),
        micros if micros < 100_000.0 => format!("{:.2} ms", micros / 1_000.0),
        micros if micros < 1_000_000.0 => format!("{:.0} ms", micros / 1_000.0),
        micros => format!("{:.2} s", micros / 1_000_000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_and_rate_match_the_samples() {
        let mut latencies = Latencies::new();
        (1..=100).for_each(|ms| latencies.record(Duration::from_millis(ms)));
        let figures = latencies.over(Duration::from_secs(10));
        assert_eq!(figures.count, 100);
        assert_eq!(figures.per_second, 10.0);
        assert!((figures.p50_us / 50_000.0 - 1.0).abs() < 0.002, "{figures:?}");
        assert!((figures.max_us / 100_000.0 - 1.0).abs() < 0.002, "{figures:?}");
    }

    #[test]
    fn an_empty_histogram_has_zero_figures() {
        let figures = Latencies::new().over(Duration::from_secs(1));
        assert_eq!((figures.count, figures.p50_us, figures.max_us), (0, 0.0, 0.0));
    }

    #[test]
    fn times_are_formatted_with_a_unit() {
        assert_eq!(time(812.4), "812 µs");
        assert_eq!(time(12_340.0), "12.34 ms");
        assert_eq!(time(2_500_000.0), "2.50 s");
    }
}
