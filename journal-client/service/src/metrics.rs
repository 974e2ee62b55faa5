//! Writes `/metrics` pages with `metrics-exporter-prometheus`, from values that are read at scrape
//! time.
//!
//! A [`MetricsPage`] accepts only declared metrics (see [`proto::metric`]), and gives each its
//! `# HELP` and `# TYPE` line. It calls the exporter's `formatting` functions directly. The
//! exporter's recorder cannot take the bucket counts of a [`Histogram`], only every single sample,
//! so a scrape would cost more the more requests were served (ADR 26).

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::{Key, Label};
use metrics_exporter_prometheus::LabelSet;
use metrics_exporter_prometheus::formatting::{
    write_help_line, write_metric_line, write_type_line,
};
use proto::metric::{self, MetricDeclaration, MetricFamily};

/// The content type of a page.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The bucket bounds in seconds by which a node's status counts its syncs. The first is 1 ms, and
/// each further one is twice the one before it.
pub const SYNC_BOUNDS: &[f64] = &[
    0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096,
    8.192,
];

/// A metrics page that is being written. Each metric may be written at most once.
#[derive(Default)]
pub struct MetricsPage(String);

impl MetricsPage {
    /// Writes a metric without labels.
    pub fn one<K>(&mut self, family: MetricFamily<K, 0>, value: impl Value<K>) {
        self.head(&family.metric);
        value.write(self, family.metric.name, &label_set(&family.metric, &[]));
    }

    /// Writes a metric with labels. Each item has the values of the labels, and the value of that
    /// series.
    pub fn each<K, const N: usize>(
        &mut self,
        family: MetricFamily<K, N>,
        series: impl IntoIterator<Item = ([impl AsRef<str>; N], impl Value<K>)>,
    ) {
        self.head(&family.metric);
        for (labels, value) in series {
            value.write(
                self,
                family.metric.name,
                &label_set(&family.metric, &labels.each_ref().map(AsRef::as_ref)),
            );
        }
    }

    pub fn into_text(self) -> String {
        self.0
    }

    fn head(&mut self, metric: &MetricDeclaration) {
        write_help_line(&mut self.0, metric.name, None, None, metric.help);
        write_type_line(&mut self.0, metric.name, None, None, metric.kind.as_str());
    }

    fn line(
        &mut self,
        name: &str,
        suffix: Option<&'static str>,
        labels: &LabelSet,
        value: &dyn Display,
    ) {
        write_metric_line::<&str, _>(&mut self.0, name, suffix, labels, None, value, None);
    }

    fn bucket(&mut self, name: &str, labels: &LabelSet, bound: &dyn Display, count: u64) {
        write_metric_line(
            &mut self.0,
            name,
            Some("bucket"),
            labels,
            Some(("le", bound)),
            count,
            None,
        );
    }
}

fn label_set(metric: &MetricDeclaration, values: &[&str]) -> LabelSet {
    // The exporter takes a backslash before a quote or a backslash for an escape, and drops it. Two
    // keys of a client could then become the same series, so escape the backslashes first.
    let labels = metric
        .labels
        .iter()
        .zip(values)
        .map(|(label, value)| Label::new(*label, value.replace('\\', r"\\")));
    LabelSet::from_key_and_global(
        &Key::from_parts(metric.name, labels.collect::<Vec<_>>()),
        &Default::default(),
    )
}

/// The value of a series of kind `K`: a number, or a [`Histogram`].
pub trait Value<K> {
    fn write(&self, page: &mut MetricsPage, name: &str, labels: &LabelSet);
}

impl<T: Display> Value<metric::Counter> for T {
    fn write(&self, page: &mut MetricsPage, name: &str, labels: &LabelSet) {
        page.line(name, None, labels, self);
    }
}

impl<T: Display> Value<metric::Gauge> for T {
    fn write(&self, page: &mut MetricsPage, name: &str, labels: &LabelSet) {
        page.line(name, None, labels, self);
    }
}

impl Value<metric::Histogram> for &Histogram {
    fn write(&self, page: &mut MetricsPage, name: &str, labels: &LabelSet) {
        let mut count = 0;
        for (place, bucket) in self.buckets.iter().enumerate() {
            count += bucket.load(Ordering::Relaxed);
            match self.bounds.get(place) {
                Some(bound) => page.bucket(name, labels, bound, count),
                None => page.bucket(name, labels, &"+Inf", count),
            }
        }
        page.line(name, Some("sum"), labels, &self.sum().as_secs_f64());
        page.line(name, Some("count"), labels, &count);
    }
}

/// A histogram of durations. It has a fixed size, and needs no lock.
#[derive(Debug)]
pub struct Histogram {
    bounds: &'static [f64],
    /// A counter for each bound, and another for everything above the last.
    buckets: Vec<AtomicU64>,
    nanos: AtomicU64,
}

impl Histogram {
    pub fn new(bounds: &'static [f64]) -> Histogram {
        let buckets = (0..=bounds.len()).map(|_| AtomicU64::new(0)).collect();
        Histogram {
            bounds,
            buckets,
            nanos: AtomicU64::new(0),
        }
    }

    /// A copy of another process's histogram, from its [`Histogram::counts`] and its sum.
    pub fn of_counts(bounds: &'static [f64], counts: &[u64], sum: Duration) -> Histogram {
        let histogram = Histogram::new(bounds);
        for (bucket, count) in histogram.buckets.iter().zip(counts) {
            bucket.store(*count, Ordering::Relaxed);
        }
        let nanos = sum.as_nanos() as u64;
        histogram.nanos.store(nanos, Ordering::Relaxed);
        histogram
    }

    /// The number of observations in each bucket, without those of lower buckets.
    pub fn counts(&self) -> Vec<u64> {
        let count = |bucket: &AtomicU64| bucket.load(Ordering::Relaxed);
        self.buckets.iter().map(count).collect()
    }

    #[inline]
    pub fn observe(&self, took: Duration) {
        let bucket = self
            .bounds
            .partition_point(|bound| *bound < took.as_secs_f64());
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.nanos
            .fetch_add(took.as_nanos() as u64, Ordering::Relaxed);
    }

    /// Like [`Histogram::observe`], for bounds in milliseconds.
    pub fn observe_millis(&self, took: Duration) {
        self.observe(took * 1000);
    }

    /// The sum of everything observed.
    pub fn sum(&self) -> Duration {
        Duration::from_nanos(self.nanos.load(Ordering::Relaxed))
    }

    /// The number of observations.
    pub fn count(&self) -> u64 {
        self.buckets
            .iter()
            .map(|bucket| bucket.load(Ordering::Relaxed))
            .sum()
    }
}

proto::declare_metrics! {
    /// The metrics that every server has.
    PROCESS:
    Counter process_cpu_seconds_total "User and system time of the process";
    Gauge process_resident_memory_bytes "Memory of the process that is in RAM";
    Gauge process_virtual_memory_bytes "Virtual memory of the process";
    Gauge process_start_time_seconds "When the process started, in Unix time";
    Gauge process_open_fds "Open files and sockets";
    Gauge process_max_fds "Limit on open files and sockets";
}

/// What the kernel reports about this process.
pub struct ProcessMetrics {
    cpu_seconds: f64,
    start_time_seconds: f64,
    virtual_bytes: u64,
    pub resident_bytes: u64,
    /// The highest resident size so far.
    pub peak_bytes: u64,
    /// The resident size without mapped files, such as those of a store. If the kernel does not
    /// tell them apart, this is the resident size.
    pub own_bytes: u64,
    pub open_fds: usize,
    pub max_fds: u64,
}

impl ProcessMetrics {
    /// `None` if `/proc` cannot be read.
    pub fn read() -> Option<ProcessMetrics> {
        /// Clock ticks per second, on every Linux that this runs on.
        const TICKS: f64 = 100.0;
        let read = |path: &str| std::fs::read_to_string(path).ok();
        let stat = read("/proc/self/stat")?;
        let status = read("/proc/self/status")?;
        // The second field is the command's name in parentheses, and may contain blanks. So split
        // only the text after its closing parenthesis. That drops two fields, so field N of
        // proc_pid_stat(5) is at index N - 3.
        let (_, fields) = stat.rsplit_once(") ")?;
        let ticks = |field: usize| fields.split(' ').nth(field - 3)?.parse::<f64>().ok();
        let resident_kib = number_after(&status, "VmRSS:")?;
        Some(ProcessMetrics {
            cpu_seconds: (ticks(14)? + ticks(15)?) / TICKS,
            start_time_seconds: number_after(&read("/proc/stat")?, "btime ")? as f64
                + ticks(22)? / TICKS,
            virtual_bytes: number_after(&status, "VmSize:")? << 10,
            resident_bytes: resident_kib << 10,
            peak_bytes: number_after(&status, "VmHWM:").unwrap_or(resident_kib) << 10,
            own_bytes: own_bytes(&status)?,
            open_fds: std::fs::read_dir("/proc/self/fd").ok()?.count(),
            max_fds: number_after(&read("/proc/self/limits")?, "Max open files")?,
        })
    }

    /// The sum of [`ProcessMetrics::own_bytes`] over this process's parent and the parent's other
    /// children. A process that cannot be read counts as 0.
    pub fn bytes_of_relatives() -> u64 {
        let own = std::process::id().to_string();
        let parent = std::os::unix::process::parent_id().to_string();
        let children = std::fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"));
        let children = children.unwrap_or_default();
        let siblings = children.split_whitespace().filter(|pid| *pid != own);
        siblings
            .chain([parent.as_str()])
            .filter_map(|pid| std::fs::read_to_string(format!("/proc/{pid}/status")).ok())
            .filter_map(|status| own_bytes(&status))
            .sum()
    }

    pub fn write(&self, page: &mut MetricsPage) {
        page.one(process_cpu_seconds_total, self.cpu_seconds);
        page.one(process_resident_memory_bytes, self.resident_bytes);
        page.one(process_virtual_memory_bytes, self.virtual_bytes);
        page.one(process_start_time_seconds, self.start_time_seconds);
        page.one(process_open_fds, self.open_fds);
        page.one(process_max_fds, self.max_fds);
    }
}

/// [`ProcessMetrics::own_bytes`], from the text of a process's file `status`.
fn own_bytes(status: &str) -> Option<u64> {
    let kib = number_after(status, "RssAnon:").or_else(|| number_after(status, "VmRSS:"))?;
    Some(kib << 10)
}

/// The first number in the line that begins with `start`.
fn number_after(text: &str, start: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.strip_prefix(start)?.split_whitespace();
        words.next()?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_histogram_counts_what_lies_at_or_below_each_bound() {
        proto::declare_metrics! { _LIST: Histogram t(a) "Help"; }
        let histogram = Histogram::new(&[0.001, 0.01]);
        for micros in [500, 1000, 1001, 50_000] {
            histogram.observe(Duration::from_micros(micros));
        }
        let mut page = MetricsPage::default();
        page.each(t, [(["b"], &histogram)]);
        let lines = [
            "# HELP t Help",
            "# TYPE t histogram",
            "t_bucket{a=\"b\",le=\"0.001\"} 2",
            "t_bucket{a=\"b\",le=\"0.01\"} 3",
            "t_bucket{a=\"b\",le=\"+Inf\"} 4",
            "t_sum{a=\"b\"} 0.052501",
            "t_count{a=\"b\"} 4",
        ];
        assert_eq!(page.into_text().lines().collect::<Vec<_>>(), lines);
    }

    /// This program's own code is a mapped file.
    #[test]
    fn mapped_files_are_not_own_memory() {
        let ProcessMetrics {
            own_bytes,
            resident_bytes,
            peak_bytes,
            ..
        } = ProcessMetrics::read().unwrap();
        assert!(0 < own_bytes && own_bytes < resident_bytes && resident_bytes <= peak_bytes);
    }

    #[test]
    fn different_label_values_stay_different_series() {
        proto::declare_metrics! { _LIST: Gauge t(a) "Help"; }
        let mut page = MetricsPage::default();
        page.each(
            t,
            ["\"", "\\\"", "\\", "\\\\", "\\\n"].map(|value| ([value], 1)),
        );
        let lines = [
            r#"t{a="\""} 1"#,
            r#"t{a="\\\""} 1"#,
            r#"t{a="\\"} 1"#,
            r#"t{a="\\\\"} 1"#,
            r#"t{a="\\\n"} 1"#,
        ];
        assert_eq!(page.into_text().lines().skip(2).collect::<Vec<_>>(), lines);
    }
}
