//! The metrics of a node, and the recorder that holds them.
//!
//! One recorder serves the whole process, because the `metrics` facade has a global recorder;
//! several servers in one process (tests) share it. A metric's name contains its unit, which
//! selects the histogram buckets.

use std::sync::OnceLock;
use std::time::Duration;

pub use journal_client::metrics::journal_reload_failures_total;
use journal_service::metrics::{MetricsPage, ProcessMetrics};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use proto::metric::MetricDeclaration;
pub use proto::metric::{Counter, Gauge, Histogram};

/// The metrics that the recorder holds.
const RECORDED: [&[MetricDeclaration]; 3] =
    [NODE, journal_log::METRICS, journal_client::metrics::CLIENT];

/// Bucket limits of durations, in seconds. They range from the sync time of a good disk to that of
/// a hung disk.
const SECONDS: [f64; 19] = [
    0.00005, 0.0001, 0.0002, 0.0004, 0.0008, 0.0016, 0.0032, 0.0064, 0.0128, 0.025, 0.05, 0.1, 0.2,
    0.4, 0.8, 1.6, 3.2, 6.4, 12.8,
];
const BYTES: [f64; 10] = [
    64.0, 256.0, 1024.0, 4096.0, 16384.0, 65536.0, 262144.0, 1048576.0, 4194304.0, 16777216.0,
];
const ENTRIES: [f64; 13] = [
    1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 2048.0, 4096.0,
];

/// Interval at which recorded samples are added to the histogram buckets. Each sample takes memory
/// until then.
pub const UPKEEP: Duration = Duration::from_secs(5);

/// The handle that renders the metrics. The first call installs the recorder.
pub fn handle() -> PrometheusHandle {
    static HANDLE: OnceLock<PrometheusHandle> = OnceLock::new();
    HANDLE.get_or_init(install).clone()
}

/// All metrics, in Prometheus' text format.
pub fn render(handle: &PrometheusHandle) -> String {
    let mut page = MetricsPage::default();
    if let Some(process) = ProcessMetrics::read() {
        process.write(&mut page);
    }
    handle.render() + &page.into_text()
}

fn install() -> PrometheusHandle {
    let builder = PrometheusBuilder::new();
    let builder = [
        ("_seconds", &SECONDS[..]),
        ("_bytes", &BYTES[..]),
        ("_entries", &ENTRIES[..]),
    ]
    .into_iter()
    .fold(builder, |builder, (unit, buckets)| {
        builder
            .set_buckets_for_metric(Matcher::Suffix(unit.into()), buckets)
            .expect("the buckets are not empty")
    });
    let recorder = builder.build_recorder();
    let handle = recorder.handle();
    if metrics::set_global_recorder(recorder).is_err() {
        tracing::warn!("this process records metrics elsewhere already: /metrics stays empty");
    }
    RECORDED.into_iter().for_each(proto::metric::describe);
    journal_build_info
        .series([env!("CARGO_PKG_VERSION")])
        .set(1.0);
    handle
}

proto::declare_metrics! {
    /// The metrics of a node, apart from those of its logs, of the client library and of the
    /// process.
    NODE:
    // The steps of an append, on the leader.
    Histogram journal_append_admission_seconds(journal)
        "Append: from being read until Raft has it; one sample per message";
    Histogram journal_append_commit_seconds(journal)
        "Append: from being given to Raft until a majority has synced it; one sample per message";
    Histogram journal_append_answer_seconds(journal)
        "Append: from being committed until the answer is given to the connection";
    Counter journal_append_refusals_total(journal, reason) "Refused appends";
    Counter journal_append_unknown_total(journal) "Entries of which clients were told that their outcome is unknown";
    // The state of the groups.
    Gauge journal_info(journal, name) "1 for the name that the journal with this id has now, 0 for an earlier one";
    Gauge journal_leads(journal) "1 if this node leads the journal and may serve it";
    Counter journal_leader_changes_total(journal) "Leader changes that this node has seen";
    Gauge journal_start_position(journal) "The first readable position";
    Gauge journal_commit_position(journal) "One past the last committed position, as this node knows it";
    Gauge journal_applied_position(journal) "One past the last applied position";
    Gauge journal_quota_bytes(journal) "Disk space that the journal may use on each node; 0 means no quota";
    Gauge journal_segment_disk_bytes(journal) "Disk space that the journal's segments use on this node";
    Gauge journal_peer_lag_positions(journal, peer)
        "Positions by which a follower lags behind this node, if this node leads; otherwise 0";
    Gauge journal_checkpoint_registered_seconds(journal)
        "When the newest checkpoint was registered, in Unix time; 0: there is none";
    Gauge journal_checkpoint_bytes(journal) "Size of the newest checkpoint";
    Gauge journal_checkpoint_tail_bytes(journal)
        "Bytes of the journal after its newest checkpoint, on this disk; all if it has none";
    Gauge journal_checkpoint_trim_waits(journal)
        "1 on the leader while another node lacks the checkpoint that the next trim needs";
    Gauge journal_exchange_step_seconds
        "When the cluster last took a step to replace a node, in Unix time; 0: never";
    // The disk.
    Histogram journal_sync_seconds "How long the disk took for one sync, of any journal";
    Gauge journal_disk_total_bytes "Size of the file system of the data directory";
    Gauge journal_disk_free_bytes "Free bytes of the data directory's file system, including the history";
    Gauge journal_disk_used_bytes "Disk space that all journals use on this node";
    Gauge journal_disk_kept_free_bytes "Free bytes that are reserved for the next checkpoints";
    Gauge journal_disk_health "0 ok, 1 degraded, 2 slow, 3 failed";
    Gauge journal_trouble(trouble) "Number of this node's health checks that report the trouble";
    Gauge journal_space_level "0 ok, 1 low, 2 urgent, 3 reserve, 4 floor: what is still admitted";
    Counter journal_urgent_entries_total(outcome)
        "Urgent entries offered while ordinary ones were refused for lack of disk space";
    // Connections and calls.
    Counter journal_connections_total "Connections accepted since the start";
    Counter journal_connections_refused_total "Connections refused because clients have too many";
    Counter journal_request_panics_total "Calls of clients that ended by a panic, which is a bug";
    Counter journal_tls_failures_total "Connections that ended in the TLS handshake";
    Counter journal_denied_total "Calls that the rules refused";
    Gauge journal_tls_certificate_expiry_seconds "When this node's certificate ends, in Unix time";
    Gauge journal_build_info(version) "Always 1";
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An alert on a metric that no node exports would never fire.
    #[test]
    fn alerts_and_dashboards_name_only_metrics_that_exist() {
        let deploy = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy");
        let pages = ["alerts.yaml", "dashboard.json"]
            .map(|page| std::fs::read_to_string(deploy.join(page)).unwrap());
        let words = pages
            .iter()
            .flat_map(|page| page.split(|it: char| !it.is_ascii_alphanumeric() && it != '_'));
        let words = words.map(|word| word.trim_end_matches("_bucket").trim_end_matches("_sum"));
        let named: Vec<_> = words.filter(|word| word.starts_with("journal_")).collect();
        let known = RECORDED.concat();
        let unknown: Vec<_> = named
            .iter()
            .filter(|name| !known.iter().any(|known| known.name == **name))
            .collect();
        assert!(
            !named.is_empty() && unknown.is_empty(),
            "no node exports {unknown:?}"
        );
    }

    #[test]
    fn latencies_have_buckets_and_the_process_is_described() {
        let handle = handle();
        metrics::histogram!("journal_test_seconds").record(Duration::from_micros(150));
        metrics::histogram!("journal_test_entries").record(3.0);
        let text = render(&handle);
        for line in [
            "journal_test_seconds_bucket{le=\"0.0001\"} 0",
            "journal_test_seconds_bucket{le=\"0.0002\"} 1",
            "journal_test_entries_bucket{le=\"4\"} 1",
            "journal_build_info{version=",
            "process_resident_memory_bytes ",
            "process_cpu_seconds_total ",
        ] {
            assert!(text.contains(line), "{line} is not in:\n{text}");
        }
    }
}
