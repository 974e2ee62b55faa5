//! `/metrics`: the adapter's own metrics, and etcd's metrics. The latter keep etcd's names, so that dashboards and
//! alerts for etcd work.

use std::fmt::Write;

use bytes::Bytes;
use proto::Position;

use super::health::Health;
use crate::api::{NOT_PROMOTED, Shared};
use crate::config::VERSION;
use crate::failover::supervisor_stats::SupervisorStats;
use crate::memory::Budget;
use crate::metrics::writers::WriteCounts;
use crate::metrics::{DEFRAGMENTATIONS, Histogram, Kind, Requests, TRANSFERS};
use crate::replica::apply::ApplyStatus;
use crate::replica::boot::progress::Step;
use etcd_state::command::AlarmKind;
use etcd_state::mvcc::{State, Usage};

/// Maximum number of key prefixes that are shown.
const PARTS_MAX: usize = 200;

/// etcd's feature gates and their stages. All are reported as off, because none can be chosen here.
const FEATURES: [(&str, &str); 9] = [
    ("CompactHashCheck", "ALPHA"),
    ("FastLeaseKeepAlive", "BETA"),
    ("InitialCorruptCheck", "ALPHA"),
    ("LeaseCheckpoint", "ALPHA"),
    ("LeaseCheckpointPersist", "ALPHA"),
    ("PriorityRequest", "ALPHA"),
    ("SetMemberLocalAddr", "ALPHA"),
    ("StopGRPCServiceOnDefrag", "ALPHA"),
    ("TxnModeWriteWithSharedBuffer", "BETA"),
];

/// Renders all metrics in Prometheus' text format.
pub fn page(health: &Health, with_users: bool) -> String {
    let mut page = Page(String::with_capacity(32 << 10));
    match health.shared.get() {
        Some(shared) => serving(&mut page, shared, with_users),
        None => starting(&mut page, &health.progress.step()),
    }
    let troubles: Vec<_> = health.troubles().iter().map(|trouble| (format!("trouble=\"{trouble}\""), 1)).collect();
    page.labelled("gauge", "adapter_trouble", &troubles);
    let certificates = health.metrics.certificates.all();
    let ends = certificates.iter().map(|(flag, it)| (format!("certificate=\"{flag}\""), it.ends.max(0) as u64));
    page.labelled("gauge", "adapter_tls_certificate_expiry_seconds", &ends.collect::<Vec<_>>());
    page.counter("adapter_tls_failures_total", &health.metrics.tls_failures.get());
    supervisor(&mut page);
    process(&mut page);
    page.0
}

/// The metrics that exist once clients are served.
fn serving(page: &mut Page, shared: &Shared, with_users: bool) {
    shared.calls.render(&mut page.0);
    let apply_status = *shared.apply_status.lock();
    let member = shared.member_id.get().copied().unwrap_or_default();
    server(page, shared, &apply_status, member);
    store(page, shared);
    watchers_and_leases(page, shared);
    network(page, shared, member);
    of_adapter(page, shared, &apply_status);
    if with_users || !shared.view.has_auth() {
        by_client(page, shared);
    }
}

/// Metrics of the supervisor.
fn supervisor(page: &mut Page) {
    let Some(stats) = crate::failover::supervisor_stats::stats() else { return };
    let SupervisorStats { children, at_one_place, standby_adapters, forwarded, forwarded_total } = stats;
    page.counter("adapter_starts_total", &children);
    page.gauge("adapter_ends_at_one_position", &at_one_place);
    page.gauge("adapter_standby_adapters", &standby_adapters);
    page.gauge("adapter_clients_forwarded", &forwarded);
    page.counter("adapter_clients_forwarded_total", &forwarded_total);
}

/// The metrics that show the progress of the startup.
fn starting(page: &mut Page, step: &Step) {
    match step {
        Step::Finding | Step::Waiting(_) | Step::Reading(_) => {}
        Step::Loading(loading) => {
            page.gauge("adapter_checkpoint_bytes", &loading.bytes);
            page.gauge("adapter_checkpoint_loaded_bytes", &loading.loaded());
        }
        Step::Replaying(replay) => {
            positions(page, replay.applied(), replay.target());
            page.counter("adapter_entries_applied_total", &replay.entries());
            page.gauge("adapter_disagrees", &u8::from(replay.is_disputed()));
        }
    }
}

/// A metrics page that is being written.
struct Page(String);

impl Page {
    fn number(&mut self, kind: &str, name: &str, value: &dyn std::fmt::Display) {
        let _ = writeln!(self.0, "# TYPE {name} {kind}\n{name} {value}");
    }

    fn gauge(&mut self, name: &str, value: &dyn std::fmt::Display) {
        self.number("gauge", name, value);
    }

    fn counter(&mut self, name: &str, value: &dyn std::fmt::Display) {
        self.number("counter", name, value);
    }

    /// Writes lines with labels. The labels are written `name="value"`.
    fn labelled(&mut self, kind: &str, name: &str, lines: &[(String, u64)]) {
        let _ = writeln!(self.0, "# TYPE {name} {kind}");
        for (labels, value) in lines {
            let _ = writeln!(self.0, "{name}{{{labels}}} {value}");
        }
    }

    /// An empty histogram, for operations of etcd that do not exist here.
    fn empty_histogram(&mut self, name: &str, labels: &str, bounds: &'static [f64]) {
        self.histogram(name, &[(labels, &Histogram::new(bounds))]);
    }

    fn histogram(&mut self, name: &str, parts: &[(&str, &Histogram)]) {
        let _ = writeln!(self.0, "# TYPE {name} histogram");
        for (labels, histogram) in parts {
            histogram.render(&mut self.0, name, labels);
        }
    }
}

/// A metric that is always 1 and carries its information in a label.
fn info(label: &str, text: &str) -> [(String, u64); 1] {
    [(format!("{label}=\"{text}\""), 1)]
}

fn server(page: &mut Page, shared: &Shared, apply_status: &ApplyStatus, member: u64) {
    let m = &*shared.metrics;
    let own_alarm = shared.journal_alarm();
    let alarms_of = |state: &State| state.alarms().chain(own_alarm).collect::<Vec<_>>();
    let (leader, alarms) = shared.view.with_state(|state| (state.leader(), alarms_of(state)));
    let tail = tail_of(shared, apply_status);
    let (unresolved, _) = shared.proposer.depth();
    page.gauge("etcd_server_has_leader", &u8::from(shared.has_leader()));
    page.gauge("etcd_server_is_leader", &u8::from(leader == member));
    page.gauge("etcd_server_is_learner", &u8::from(shared.is_learner()));
    page.counter("etcd_server_leader_changes_seen_total", &apply_status.terms);
    page.gauge("etcd_server_proposals_pending", &unresolved);
    page.gauge("etcd_server_proposals_committed_total", &tail.0.saturating_sub(1));
    page.gauge("etcd_server_proposals_applied_total", &apply_status.applied.0.saturating_sub(1));
    page.counter("etcd_server_proposals_failed_total", &m.appends_failed.get());
    page.counter("etcd_server_heartbeat_send_failures_total", &0);
    page.counter("etcd_server_slow_apply_total", &m.slow_applies.get());
    page.counter("etcd_server_slow_read_indexes_total", &m.slow_reads.get());
    page.counter("etcd_server_read_indexes_failed_total", &m.reads_failed.get());
    page.counter("etcd_server_learner_promote_successes", &m.promotions.get());
    let refused: Vec<_> = NOT_PROMOTED
        .iter()
        .zip(&m.promotions_refused)
        .map(|(why, count)| (format!("Reason=\"{why}\""), count.get()))
        .collect();
    page.labelled("counter", "etcd_server_learner_promote_failures", &refused);
    page.gauge("etcd_server_snapshot_apply_in_progress_total", &0);
    page.gauge("etcd_server_quota_backend_bytes", &shared.config.limits.reported_quota());
    page.labelled("gauge", "etcd_server_version", &info("server_version", VERSION));
    page.labelled("gauge", "etcd_cluster_version", &info("cluster_version", "3.7"));
    page.labelled("gauge", "etcd_server_go_version", &info("server_go_version", "none"));
    page.labelled("gauge", "etcd_server_id", &info("server_id", &format!("{member:x}")));
    let entries = "version=\"v3\",op=\"Entries\",success=\"true\",";
    page.histogram("etcd_server_apply_duration_seconds", &[(entries, &m.apply)]);
    let ranges = [("success=\"true\",", &m.ranges_done), ("success=\"false\",", &m.ranges_failed)];
    page.histogram("etcd_server_range_duration_seconds", &ranges);
    let mut requests = Vec::new();
    for kind in Kind::ALL {
        let Requests { done, failed } = m.requests(kind);
        for (success, times) in [("true", done), ("false", failed)] {
            requests.push((format!("type=\"{kind:?}\",success=\"{success}\","), times));
        }
    }
    // As in etcd, requests that never occurred have no lines.
    requests.retain(|(_, times)| !times.is_empty());
    let requests: Vec<_> = requests.iter().map(|(labels, times)| (labels.as_str(), *times)).collect();
    page.histogram("etcd_server_request_duration_seconds", &requests);
    let features: Vec<_> =
        FEATURES.iter().map(|(name, stage)| (format!("name=\"{name}\",stage=\"{stage}\""), 0)).collect();
    page.labelled("gauge", "etcd_server_feature_enabled", &features);
    let alarms: Vec<_> = alarms
        .into_iter()
        .map(|alarm| {
            let kind = match alarm.kind {
                AlarmKind::NoSpace => "NOSPACE",
                AlarmKind::Corrupt => "CORRUPT",
            };
            (format!("server_id=\"{:x}\",alarm_type=\"{kind}\"", alarm.member), 1)
        })
        .collect();
    page.labelled("gauge", "etcd_debugging_server_alarms", &alarms);
}

fn store(page: &mut Page, shared: &Shared) {
    let m = &*shared.metrics;
    let (compacted, live, versions) =
        shared.view.with_state(|state| (state.compact_revision(), state.index().live(), state.index().versions()));
    let size = shared.view.logical_bytes();
    // An append to the journal takes the place of etcd's WAL sync, because the journal makes entries durable.
    page.histogram("etcd_disk_wal_fsync_duration_seconds", &[("", &m.append)]);
    page.counter("etcd_disk_wal_write_bytes_total", &m.put_bytes.get());
    page.histogram("etcd_disk_backend_commit_duration_seconds", &[("", &m.commit)]);
    page.gauge("etcd_disk_defrag_inflight", &0);
    page.empty_histogram("etcd_disk_backend_defrag_duration_seconds", "", DEFRAGMENTATIONS);
    page.histogram("etcd_disk_backend_snapshot_duration_seconds", &[("", &m.snapshots)]);
    page.histogram("etcd_mvcc_hash_duration_seconds", &[("", &m.hash)]);
    page.histogram("etcd_mvcc_hash_rev_duration_seconds", &[("", &m.hash_kv)]);
    page.gauge("etcd_mvcc_db_total_size_in_bytes", &size);
    page.gauge("etcd_mvcc_db_total_size_in_use_in_bytes", &size);
    page.gauge("etcd_mvcc_db_open_read_transactions", &0);
    page.counter("etcd_mvcc_put_total", &m.puts.get());
    page.counter("etcd_mvcc_delete_total", &m.deletes.get());
    page.counter("etcd_mvcc_txn_total", &m.txns.get());
    page.counter("etcd_mvcc_range_total", &m.ranges.get());
    page.gauge("etcd_debugging_mvcc_current_revision", &shared.view.revision());
    page.gauge("etcd_debugging_mvcc_compact_revision", &compacted);
    page.gauge("etcd_debugging_mvcc_keys_total", &live);
    page.gauge("etcd_debugging_mvcc_total_put_size_in_bytes", &m.put_bytes.get());
    page.counter("etcd_debugging_mvcc_db_compaction_keys_total", &m.forgotten.get());
    let compacted_at = m.compacted_at.load(std::sync::atomic::Ordering::Relaxed);
    page.gauge("etcd_debugging_mvcc_db_compaction_last", &compacted_at);
    let compaction = "etcd_debugging_mvcc_db_compaction";
    page.histogram(&format!("{compaction}_pause_duration_milliseconds"), &[("", &m.compaction_pause)]);
    page.histogram(&format!("{compaction}_total_duration_milliseconds"), &[("", &m.compaction)]);
    page.gauge("adapter_versions", &versions);
    page.gauge("adapter_swept_revision", &shared.view.store().swept());
}

fn watchers_and_leases(page: &mut Page, shared: &Shared) {
    let m = &*shared.metrics;
    let (watchers, behind) = shared.hub.counts();
    page.gauge("etcd_debugging_mvcc_watcher_total", &watchers);
    page.gauge("etcd_debugging_mvcc_watch_stream_total", &shared.hub.sessions());
    page.gauge("etcd_debugging_mvcc_slow_watcher_total", &behind);
    page.counter("etcd_debugging_mvcc_events_total", &m.events.get());
    page.gauge("etcd_debugging_mvcc_pending_events_total", &0);
    let sending = "etcd_debugging_server_watch_send_loop";
    page.histogram(&format!("{sending}_watch_stream_duration_seconds"), &[("", &m.watch_turn)]);
    page.histogram(&format!("{sending}_watch_stream_duration_per_event_seconds"), &[("", &m.watch_event)]);
    page.histogram(&format!("{sending}_control_stream_duration_seconds"), &[("", &m.watch_control)]);
    page.histogram(&format!("{sending}_progress_duration_seconds"), &[("", &m.watch_progress)]);
    page.counter("etcd_debugging_lease_granted_total", &m.leases_granted.get());
    page.counter("etcd_debugging_lease_revoked_total", &m.leases_revoked.get());
    page.counter("etcd_debugging_lease_renewed_total", &m.leases_renewed.get());
    page.histogram("etcd_debugging_lease_ttl_total", &[("", &m.lease_ttl)]);
    page.counter("etcd_debugging_server_lease_expired_total", &m.leases_expired.get());
    page.gauge("etcd_debugging_auth_revision", &shared.view.with_state(|state| state.auth().revision()));
    page.gauge("adapter_leases", &shared.view.with_state(|state| state.leases().len()));
}

/// Network metrics. etcd's metrics about peers (the other Raft members) describe the connection to the journal here.
fn network(page: &mut Page, shared: &Shared, member: u64) {
    let m = &*shared.metrics;
    page.counter("etcd_network_client_grpc_received_bytes_total", &m.clients.received.get());
    page.counter("etcd_network_client_grpc_sent_bytes_total", &m.clients.sent.get());
    let failures = m.appends_failed.get() + m.reads_failed.get();
    let journal = "To=\"journal\"".to_owned();
    page.labelled("counter", "etcd_network_peer_sent_failures_total", &[(journal.clone(), failures)]);
    page.histogram("etcd_network_peer_round_trip_time_seconds", &[("To=\"journal\",", &m.round_trip)]);
    let (to, from) = ([(journal, m.journal.sent.get())], [("From=\"journal\"".into(), m.journal.received.get())]);
    page.labelled("counter", "etcd_network_peer_sent_bytes_total", &to);
    page.labelled("counter", "etcd_network_peer_received_bytes_total", &from);
    let local = format!("Local=\"{member:x}\",Remote=\"journal\"");
    page.labelled("gauge", "etcd_network_active_peers", &[(local.clone(), u64::from(shared.has_leader()))]);
    page.labelled("counter", "etcd_network_disconnected_peers_total", &[(local.clone(), m.disconnected.get())]);
    page.labelled("gauge", "etcd_network_known_peers", &[(local, 1)]);
    // Send failures are always reported as 0, because a send fails only if the client has disconnected.
    let streams = [("watch", &m.watch_receive_failures), ("lease-keepalive", &m.keep_alive_receive_failures)];
    let failures = streams.iter().flat_map(|(api, received)| {
        let of = |kind: &str, count| (format!("Type=\"{kind}\",API=\"{api}\""), count);
        [of("receive", received.get()), of("send", 0)]
    });
    page.labelled("counter", "etcd_network_server_stream_failures_total", &failures.collect::<Vec<_>>());
    // Always 0, because adapters send each other no snapshots. Each adapter builds its state from the journal.
    for (direction, label) in [("send", "To"), ("receive", "From")] {
        let (name, line) = (format!("etcd_network_snapshot_{direction}"), [(format!("{label}=\"journal\""), 0)]);
        page.labelled("counter", &format!("{name}_success"), &line);
        page.labelled("counter", &format!("{name}_failures"), &line);
        page.labelled("gauge", &format!("{name}_inflights_total"), &line);
        page.empty_histogram(&format!("{name}_total_duration_seconds"), &format!("{label}=\"journal\","), TRANSFERS);
    }
}

fn of_adapter(page: &mut Page, shared: &Shared, apply_status: &ApplyStatus) {
    let m = &*shared.metrics;
    let tail = tail_of(shared, apply_status);
    let (_, waiting) = shared.proposer.depth();
    page.gauge("adapter_commands_waiting", &waiting);
    memory(page, &shared.memory);
    positions(page, apply_status.applied, tail);
    page.gauge("adapter_flushed_position", &apply_status.flushed);
    let behind = shared.reads.behind_for().unwrap_or_default();
    page.gauge("adapter_apply_lag_seconds", &behind.as_secs_f64());
    let age = shared.reads.last_answer().map_or(f64::INFINITY, |answer| (answer.at.elapsed() + behind).as_secs_f64());
    page.gauge("adapter_view_age_seconds", &if age.is_finite() { age.to_string() } else { "+Inf".to_owned() });
    page.counter("adapter_entries_applied_total", &m.entries.get());
    page.counter("adapter_commands_applied_total", &m.commands.get());
    page.counter("adapter_command_panics_total", &m.panics.get());
    page.counter("adapter_tail_questions_total", &m.tail_requests.get());
    page.counter("adapter_reads_confirmed_total", &m.reads_confirmed.get());
    page.histogram("adapter_flush_duration_seconds", &[("", &m.flush)]);
    page.gauge("adapter_disagrees", &u8::from(apply_status.disagrees.is_some()));
    page.counter("adapter_hash_comparisons_total", &apply_status.compared);
    page.counter("adapter_hash_disagreements_total", &apply_status.disagreed);
    page.counter("adapter_replays_total", &crate::replica::boot::stores_dropped());
    by_part(page, shared);
    let progress = *shared.checkpoints.lock();
    page.gauge("adapter_checkpoint_written_bytes", &progress.written_bytes);
    page.counter("adapter_checkpoints_registered_total", &progress.registered);
    page.counter("adapter_checkpoints_given_up_total", &progress.given_up);
}

/// Writes the metrics of stored data and of changes, grouped by the first two path segments of the keys (for
/// Kubernetes, by resource kind). Writes nothing while authentication is enabled, because the labels would reveal key
/// names.
fn by_part(page: &mut Page, shared: &Shared) {
    if shared.view.has_auth() {
        return;
    }
    let label = |part: &[u8]| format!("part=\"{}\"", escaped(&String::from_utf8_lossy(part)));
    let usage = shared.view.with_state(|state| {
        let index = state.index();
        let parts = index.usage(&Bytes::new()).into_iter().take(PARTS_MAX);
        let below = parts.flat_map(|part| if part.part.is_empty() { vec![part] } else { index.usage(&part.part) });
        below.take(PARTS_MAX).collect::<Vec<_>>()
    });
    let lines =
        |value: fn(&Usage) -> u64| usage.iter().map(|part| (label(&part.part), value(part))).collect::<Vec<_>>();
    page.labelled("gauge", "adapter_stored_keys", &lines(|part| part.keys));
    page.labelled("gauge", "adapter_stored_bytes", &lines(|part| part.bytes));
    let changes = shared.metrics.changes.all();
    let changes: Vec<_> = changes.iter().map(|(part, count)| (label(part), *count)).collect();
    page.labelled("counter", "adapter_changes_total", &changes);
}

fn by_client(page: &mut Page, shared: &Shared) {
    let writers = shared.metrics.writers.all();
    let lines = |value: fn(&WriteCounts) -> u64| {
        let lines = writers.iter().map(|(client, written)| (format!("client=\"{}\"", escaped(client)), value(written)));
        lines.collect::<Vec<_>>()
    };
    page.labelled("counter", "adapter_client_writes_total", &lines(|written| written.writes));
    page.labelled("counter", "adapter_client_written_bytes_total", &lines(|written| written.bytes));
}

/// Escapes the value of a label.
fn escaped(text: &str) -> String {
    text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n")
}

/// The memory budget for clients.
fn memory(page: &mut Page, memory: &Budget) {
    let Budget { connections, answers, watches, .. } = memory;
    let parts = |values: [usize; 3]| {
        let names = ["connections", "answers", "watches"].map(|name| format!("part=\"{name}\""));
        names.into_iter().zip(values.map(|value| value as u64)).collect::<Vec<_>>()
    };
    let bytes = parts([connections.held(), answers.held(), watches.held()]);
    page.labelled("gauge", "adapter_memory_bytes", &bytes);
    let most = parts([connections.bytes_max(), answers.bytes_max(), watches.bytes_max()]);
    page.labelled("gauge", "adapter_memory_bytes_max", &most);
    page.counter("adapter_requests_refused_total", &connections.refused.get());
    page.gauge("adapter_answers_waiting", &answers.waiting());
    page.counter("adapter_answers_lost_total", &answers.lost());
}

fn positions(page: &mut Page, applied: Position, tail: Position) {
    page.gauge("adapter_applied_position", &applied);
    page.gauge("adapter_tail_position", &tail);
    page.gauge("adapter_apply_lag_positions", &tail.0.saturating_sub(applied.0));
}

fn tail_of(shared: &Shared, apply_status: &ApplyStatus) -> Position {
    shared.reads.last_answer().map_or(apply_status.applied, |answer| answer.tail.max(apply_status.applied))
}

/// Metrics of this process from `/proc`. Omits those that the kernel does not provide.
fn process(page: &mut Page) {
    // A clock tick is 1/100 s and a page has 4 KiB on every Linux that this runs on.
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The second field is the command's name in parentheses, and may contain blanks. So split only the text after its
    // closing parenthesis. That drops two fields, so field N of proc_pid_stat(5) is at index N - 3. The code needs
    // fields 14 and 15 (CPU time) and 22 to 24 (start time, virtual size, resident pages).
    let fields = stat.rsplit_once(") ").map_or("", |(_, fields)| fields);
    let fields: Vec<u64> = fields.split(' ').map(|field| field.trim().parse().unwrap_or(0)).collect();
    let boot = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    let boot = boot.lines().find_map(|line| line.strip_prefix("btime ")?.trim().parse::<u64>().ok());
    if let [user, system] = fields.get(11..13).unwrap_or_default() {
        page.counter("process_cpu_seconds_total", &((user + system) as f64 / 100.0));
    }
    if let [started, size, resident] = fields.get(19..22).unwrap_or_default() {
        page.gauge("process_virtual_memory_bytes", size);
        page.gauge("process_resident_memory_bytes", &(resident * 4096));
        if let Some(boot) = boot {
            page.gauge("process_start_time_seconds", &(boot as f64 + *started as f64 / 100.0));
        }
    }
    let open = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    page.gauge("process_open_fds", &open);
    page.gauge("os_fd_used", &open);
    let limits = std::fs::read_to_string("/proc/self/limits").unwrap_or_default();
    let limit = limits.lines().find_map(|line| line.strip_prefix("Max open files")?.split_whitespace().next());
    if let Some(limit) = limit.and_then(|limit| limit.parse::<u64>().ok()) {
        page.gauge("process_max_fds", &limit);
        page.gauge("os_fd_limit", &limit);
    }
}
