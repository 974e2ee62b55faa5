//! The metrics of a node under load.

use journal_client::metrics::CLIENT;
use journal_server::process::metrics::NODE;
use journal_service::metrics::PROCESS;
use local_cluster::{Node, eventually};
use proto::metric::MetricDeclaration;

use crate::support::ClusterTest;

/// The operator documentation promises several kinds of metrics. This list has one example of each
/// kind.
const KINDS: [&str; 14] = [
    // Duration of the stages of an append.
    "journal_append_admission_seconds_count",
    "journal_segment_durable_seconds_count",
    "journal_append_commit_seconds_count",
    "journal_append_answer_seconds_count",
    // Duration of syncs, entries per sync, and time in the queue.
    "journal_segment_sync_seconds_count",
    "journal_segment_batch_entries_count",
    "journal_segment_queue_age_seconds_count",
    // Positions, leadership, and the lag of the followers.
    "journal_commit_position",
    "journal_applied_position",
    "journal_leads",
    "journal_leader_changes_total",
    "journal_peer_lag_positions",
    // Disk usage, and repairs.
    "journal_segment_disk_bytes",
    "journal_segment_frames_repaired_total",
];

/// The current value of one series of a node.
pub async fn metric_value(node: &Node, series: &str) -> Option<f64> {
    let page = node.page("/metrics").await.ok()?.body;
    page.lines()
        .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '))?
        .parse()
        .ok()
}

#[tokio::test]
async fn all_metrics_are_exported_and_declared() {
    let mut test = ClusterTest::begin().await;
    let leader = test.leader().await;
    let journal = format!("journal=\"{}\"", test.journal.id().0);
    let page = async |test: &ClusterTest| {
        test.cluster
            .node(leader)
            .page("/metrics")
            .await
            .unwrap()
            .body
    };
    let value = |page: &str, name: &str| -> Option<f64> {
        let of_ours =
            |line: &&str| line.starts_with(&format!("{name}{{")) && line.contains(&journal);
        page.lines().find(of_ours)?.rsplit_once(' ')?.1.parse().ok()
    };
    for name in KINDS {
        let may_be_zero = name.contains("lag") || name.contains("repaired");
        eventually(name, async || {
            value(&page(&test).await, name).is_some_and(|value| value > 0.0 || may_be_zero)
        })
        .await
        .unwrap();
    }
    let follower = test.cluster.node(test.follower().await);
    let lag = format!(
        "journal_peer_lag_positions{{{journal},peer=\"{}\"}}",
        follower.name()
    );
    follower.pause();
    eventually(
        "the metrics show the lag of a paused follower",
        async || {
            metric_value(test.cluster.node(leader), &lag)
                .await
                .is_some_and(|lag| lag > 100.0)
        },
    )
    .await
    .unwrap();
    follower.resume();
    test.end().await;

    let page = page(&test).await;
    let declared = [NODE, journal_log::METRICS, CLIENT, PROCESS].concat();
    for exported in page.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
        let metric = declared
            .iter()
            .find(|metric| exported == format!("{} {}", metric.name, metric.kind.as_str()));
        let MetricDeclaration { name, help, .. } =
            metric.unwrap_or_else(|| panic!("not declared: {exported}"));
        assert!(
            page.contains(&format!("# HELP {name} {help}\n")),
            "{name} has no HELP line"
        );
    }
}
