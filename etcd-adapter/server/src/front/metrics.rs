//! `/metrics`: the adapter's own metrics, and etcd's metrics. The latter keep etcd's names, so that
//! dashboards and alerts for etcd work.
//!
//! No label may come from the name of a key, because the metrics listener shows this page to any
//! caller.

use etcd_memory::MemoryBudget;
use etcd_replica::apply::ApplyStatus;
use etcd_replica::boot::progress::BootStep;
use etcd_replica::failover::supervisor_stats::SupervisorStats;
use etcd_replica::metrics::declared::*;
use etcd_replica::metrics::{
    DEFRAGMENTATIONS, Histogram, RequestDurations, RequestKind, TRANSFERS,
};
use journal_service::metrics::{MetricsPage, ProcessMetrics};
use proto::{Position, Trouble};

use super::capacity;
use super::health::HealthResponder;
use crate::api::{NOT_PROMOTED, SharedApiState};
use crate::config::VERSION;
use crate::nodes::JournalNodeManager;
use etcd_state::command::{AlarmKind, LEVEL};
use etcd_state::mvcc::MvccState;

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

/// Writes the metrics of the adapter, of its supervisor and of the process.
pub fn write(page: &mut MetricsPage, health: &HealthResponder, with_users: bool) {
    match health.shared.get() {
        Some(shared) => serving(page, shared, with_users),
        None => starting(page, &health.progress.step()),
    }
    page.each(
        adapter_build_info,
        [([env!("CARGO_PKG_VERSION").to_owned(), LEVEL.to_string()], 1)],
    );
    page.each(
        adapter_trouble,
        health
            .troubles()
            .iter()
            .map(|trouble| ([trouble.to_string()], 1)),
    );
    page.one(
        adapter_kept_stores,
        health
            .data_directory
            .as_ref()
            .map_or(0, |directory| directory.kept().len()),
    );
    let certificates = health.metrics.certificates.all();
    page.each(
        adapter_tls_certificate_expiry_seconds,
        certificates
            .iter()
            .map(|(flag, it)| ([flag], it.ends.max(0))),
    );
    page.one(
        adapter_tls_failures_total,
        health.metrics.tls_failures.get(),
    );
    supervisor(page);
    // An etcd member is one process, so its dashboards expect all of a member's memory here.
    let others = if health.has_node {
        ProcessMetrics::bytes_of_relatives()
    } else {
        0
    };
    page.one(adapter_other_processes_bytes, others);
    if let Some(mut process) = ProcessMetrics::read() {
        process.resident_bytes += others;
        process.write(page);
        page.one(os_fd_used, process.open_fds);
        page.one(os_fd_limit, process.max_fds);
    }
}

/// The metrics that exist once clients are served.
fn serving(page: &mut MetricsPage, shared: &SharedApiState, with_users: bool) {
    shared.calls.write(page);
    let apply_status = *shared.replica.apply_status.lock();
    let member = shared.replica.member_id.get().copied().unwrap_or_default();
    server(page, shared, &apply_status, member);
    store(page, shared);
    watchers_and_leases(page, shared);
    network(page, shared, member);
    of_adapter(page, shared, &apply_status);
    if with_users || !shared.replica.view.has_auth() {
        by_client(page, shared);
        by_partition(page, shared);
    }
}

/// Metrics of the supervisor.
fn supervisor(page: &mut MetricsPage) {
    let Some(stats) = etcd_replica::failover::supervisor_stats::stats() else {
        return;
    };
    let SupervisorStats {
        children,
        at_one_place,
        standby_adapters,
        forwarded,
        forwarded_total,
        ..
    } = stats;
    page.one(adapter_starts_total, children);
    page.one(adapter_unplanned_restarts_total, stats.unplanned_restarts);
    page.one(adapter_ends_at_one_position, at_one_place);
    page.one(adapter_standby_adapters, standby_adapters);
    page.one(adapter_clients_forwarded, forwarded);
    page.one(adapter_clients_forwarded_total, forwarded_total);
}

/// The metrics that show the progress of the startup.
fn starting(page: &mut MetricsPage, step: &BootStep) {
    // A start reaches these steps only after a majority has confirmed the journal's leader, and
    // begins anew if that leader is lost. A long start must not fire `etcdNoLeader`.
    let has_leader = match step {
        BootStep::Reading(_) | BootStep::Loading(_) => true,
        BootStep::Replaying(replay) => !replay.is_disputed(),
        BootStep::Finding
        | BootStep::Waiting(_)
        | BootStep::Refused(_)
        | BootStep::Forked(_)
        | BootStep::CatchingUp => false,
    };
    page.one(etcd_server_has_leader, u8::from(has_leader));
    match step {
        BootStep::Finding
        | BootStep::Waiting(_)
        | BootStep::Refused(_)
        | BootStep::Forked(_)
        | BootStep::Reading(_)
        | BootStep::CatchingUp => {}
        BootStep::Loading(loading) => {
            page.one(adapter_checkpoint_bytes, loading.bytes);
            page.one(adapter_checkpoint_loaded_bytes, loading.loaded());
        }
        BootStep::Replaying(replay) => {
            positions(page, replay.applied(), replay.target());
            page.one(adapter_entries_applied_total, replay.entries());
            page.one(adapter_disagrees, u8::from(replay.is_disputed()));
        }
    }
}

/// The value of `etcd_server_has_leader`. A member whose node has failed shows no leader, although
/// it serves through the other nodes. etcd would be down in its place, and no other alert of etcd
/// would notice that the next failure costs the majority.
fn shows_a_leader(shared: &SharedApiState) -> bool {
    let missing = shared.missing_vote();
    shared.replica.has_leader() && missing.is_none_or(|it| it.trouble == Trouble::FOLLOWER_BEHIND)
}

fn server(
    page: &mut MetricsPage,
    shared: &SharedApiState,
    apply_status: &ApplyStatus,
    member: u64,
) {
    let m = &*shared.metrics;
    let own_alarm = shared.replica.own_alarm();
    let alarms_of = |state: &MvccState| state.alarms().chain(own_alarm).collect::<Vec<_>>();
    let (leader, alarms) = shared
        .replica
        .view
        .with_state(|state| (shared.shown_leader(state).member, alarms_of(state)));
    let tail = tail_of(shared, apply_status);
    let (unresolved, _) = shared.replica.proposer.depth();
    page.one(etcd_server_has_leader, u8::from(shows_a_leader(shared)));
    // A leader that has lost its quorum may still name itself.
    let is_leader = leader == member && shared.replica.has_leader();
    page.one(etcd_server_is_leader, u8::from(is_leader));
    page.one(
        etcd_server_is_learner,
        u8::from(shared.replica.is_learner()),
    );
    page.one(etcd_server_leader_changes_seen_total, apply_status.terms);
    page.one(etcd_server_proposals_pending, unresolved);
    page.one(
        etcd_server_proposals_committed_total,
        tail.0.saturating_sub(1),
    );
    page.one(
        etcd_server_proposals_applied_total,
        apply_status.applied.0.saturating_sub(1),
    );
    page.one(etcd_server_proposals_failed_total, m.proposals_failed.get());
    page.one(etcd_server_heartbeat_send_failures_total, 0);
    page.one(etcd_server_slow_apply_total, m.slow_applies.get());
    page.one(etcd_server_slow_read_indexes_total, m.slow_reads.get());
    page.one(etcd_server_read_indexes_failed_total, m.reads_failed.get());
    page.one(etcd_server_learner_promote_successes, m.promotions.get());
    let refused = NOT_PROMOTED.iter().zip(&m.promotions_refused);
    page.each(
        etcd_server_learner_promote_failures,
        refused.map(|(why, count)| ([why], count.get())),
    );
    page.one(etcd_server_snapshot_apply_in_progress_total, 0);
    page.one(
        etcd_server_quota_backend_bytes,
        shared.replica.reported_quota(),
    );
    page.each(etcd_server_version, [([VERSION], 1)]);
    page.each(etcd_cluster_version, [(["3.7"], 1)]);
    page.each(etcd_server_go_version, [(["none"], 1)]);
    page.each(etcd_server_id, [([format!("{member:x}")], 1)]);
    page.each(
        etcd_server_apply_duration_seconds,
        [(["v3", "Entries", "true"], &m.apply)],
    );
    page.each(
        etcd_server_range_duration_seconds,
        [(["true"], &m.ranges_done), (["false"], &m.ranges_failed)],
    );
    let requests = RequestKind::ALL.into_iter().flat_map(|kind| {
        let RequestDurations { done, failed } = m.requests(kind);
        [(true, done), (false, failed)]
            .map(|(success, times)| ([format!("{kind:?}"), success.to_string()], times))
    });
    // As in etcd, requests that never occurred have no lines.
    page.each(
        etcd_server_request_duration_seconds,
        requests.filter(|(_, times)| times.count() > 0),
    );
    page.each(
        etcd_server_feature_enabled,
        FEATURES.map(|(name, stage)| ([name, stage], 0)),
    );
    let alarms = alarms.into_iter().map(|alarm| {
        let kind = match alarm.kind {
            AlarmKind::NoSpace => "NOSPACE",
            AlarmKind::Corrupt => "CORRUPT",
        };
        ([format!("{:x}", alarm.member), kind.to_owned()], 1)
    });
    page.each(etcd_debugging_server_alarms, alarms);
}

fn store(page: &mut MetricsPage, shared: &SharedApiState) {
    let m = &*shared.metrics;
    let (compacted, live, versions) = shared.replica.view.with_state(|state| {
        (
            state.compact_revision(),
            state.index().live(),
            state.index().versions(),
        )
    });
    let size = shared.replica.view.logical_bytes();
    // etcd syncs its disk for both its log and its database, and its alerts on these two find a
    // slow disk. On a member, only the node syncs. Without a node, an append to the journal takes
    // the place of etcd's WAL sync, because the journal makes entries durable.
    let syncs = shared.nodes_of_member().map(JournalNodeManager::own_syncs);
    page.one(
        etcd_disk_wal_fsync_duration_seconds,
        syncs.as_ref().unwrap_or(&m.append),
    );
    page.one(etcd_disk_wal_write_bytes_total, m.put_bytes.get());
    page.one(
        etcd_disk_backend_commit_duration_seconds,
        syncs.as_ref().unwrap_or(&m.commit),
    );
    page.one(etcd_disk_defrag_inflight, 0);
    page.one(
        etcd_disk_backend_defrag_duration_seconds,
        &Histogram::new(DEFRAGMENTATIONS),
    );
    page.one(etcd_disk_backend_snapshot_duration_seconds, &m.snapshots);
    page.one(etcd_mvcc_hash_duration_seconds, &m.hash);
    page.one(etcd_mvcc_hash_rev_duration_seconds, &m.hash_kv);
    page.one(etcd_mvcc_db_total_size_in_bytes, size);
    page.one(etcd_mvcc_db_total_size_in_use_in_bytes, size);
    page.one(etcd_mvcc_db_open_read_transactions, 0);
    page.one(etcd_mvcc_put_total, m.puts.get());
    page.one(etcd_mvcc_delete_total, m.deletes.get());
    page.one(etcd_mvcc_txn_total, m.txns.get());
    page.one(etcd_mvcc_range_total, m.ranges.get());
    page.one(
        etcd_debugging_mvcc_current_revision,
        shared.replica.view.revision(),
    );
    page.one(etcd_debugging_mvcc_compact_revision, compacted);
    page.one(etcd_debugging_mvcc_keys_total, live);
    page.one(
        etcd_debugging_mvcc_total_put_size_in_bytes,
        m.put_bytes.get(),
    );
    page.one(
        etcd_debugging_mvcc_db_compaction_keys_total,
        m.forgotten.get(),
    );
    let compacted_at = m.compacted_at.load(std::sync::atomic::Ordering::Relaxed);
    page.one(etcd_debugging_mvcc_db_compaction_last, compacted_at);
    page.one(
        etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds,
        &m.compaction_pause,
    );
    page.one(
        etcd_debugging_mvcc_db_compaction_total_duration_milliseconds,
        &m.compaction,
    );
    page.one(adapter_versions, versions);
    page.one(adapter_swept_revision, shared.replica.view.store().swept());
    page.one(
        adapter_store_examined_rows_total,
        shared.replica.view.store().examined_rows(),
    );
    let file_system = shared.replica.file_system();
    page.each(
        adapter_store_total_bytes,
        file_system.map(|(space, _)| ([""; 0], space.total)),
    );
    page.each(
        adapter_store_free_bytes,
        file_system.map(|(space, _)| ([""; 0], space.free)),
    );
    page.each(
        adapter_store_reserve_bytes,
        file_system.map(|(_, reserve)| ([""; 0], reserve)),
    );
}

fn watchers_and_leases(page: &mut MetricsPage, shared: &SharedApiState) {
    let m = &*shared.metrics;
    let (watchers, behind) = shared.replica.hub.counts();
    page.one(etcd_debugging_mvcc_watcher_total, watchers);
    page.one(
        etcd_debugging_mvcc_watch_stream_total,
        shared.replica.hub.sessions(),
    );
    page.one(etcd_debugging_mvcc_slow_watcher_total, behind);
    page.one(etcd_debugging_mvcc_events_total, m.events.get());
    page.one(etcd_debugging_mvcc_pending_events_total, 0);
    page.one(
        etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds,
        &m.watch_turn,
    );
    page.one(
        etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds,
        &m.watch_event,
    );
    page.one(
        etcd_debugging_server_watch_send_loop_control_stream_duration_seconds,
        &m.watch_control,
    );
    page.one(
        etcd_debugging_server_watch_send_loop_progress_duration_seconds,
        &m.watch_progress,
    );
    page.one(etcd_debugging_lease_granted_total, m.leases_granted.get());
    page.one(etcd_debugging_lease_revoked_total, m.leases_revoked.get());
    page.one(etcd_debugging_lease_renewed_total, m.leases_renewed.get());
    page.one(etcd_debugging_lease_ttl_total, &m.lease_ttl);
    page.one(
        etcd_debugging_server_lease_expired_total,
        m.leases_expired.get(),
    );
    page.one(
        etcd_debugging_auth_revision,
        shared
            .replica
            .view
            .with_state(|state| state.auth().revision()),
    );
    page.one(
        adapter_leases,
        shared.replica.view.with_state(|state| state.leases().len()),
    );
}

/// Network metrics. etcd's metrics about peers (the other Raft members) describe the connection to
/// the journal here.
fn network(page: &mut MetricsPage, shared: &SharedApiState, member: u64) {
    let m = &*shared.metrics;
    page.one(
        etcd_network_client_grpc_received_bytes_total,
        m.clients.received.get(),
    );
    page.one(
        etcd_network_client_grpc_sent_bytes_total,
        m.clients.sent.get(),
    );
    let failures = m.appends_failed.get() + m.reads_failed.get();
    let journal = ["journal"];
    page.each(etcd_network_peer_sent_failures_total, [(journal, failures)]);
    page.each(
        etcd_network_peer_round_trip_time_seconds,
        [(journal, &m.round_trip)],
    );
    page.each(
        etcd_network_peer_sent_bytes_total,
        [(journal, m.journal.sent.get())],
    );
    page.each(
        etcd_network_peer_received_bytes_total,
        [(journal, m.journal.received.get())],
    );
    let member = format!("{member:x}");
    let ends = [member.as_str(), "journal"];
    page.each(
        etcd_network_active_peers,
        [(ends, u8::from(shared.replica.has_leader()))],
    );
    page.each(
        etcd_network_disconnected_peers_total,
        [(ends, m.disconnected.get())],
    );
    page.each(etcd_network_known_peers, [(ends, 1)]);
    // Send failures are always reported as 0, because a send fails only if the client has
    // disconnected.
    let streams = [
        ("watch", &m.watch_receive_failures),
        ("lease-keepalive", &m.keep_alive_receive_failures),
    ];
    let failures = streams
        .into_iter()
        .flat_map(|(api, count)| [(["receive", api], count.get()), (["send", api], 0)]);
    page.each(etcd_network_server_stream_failures_total, failures);
    // Always 0, because adapters send each other no snapshots. Each adapter builds its state from
    // the journal.
    page.each(etcd_network_snapshot_send_success, [(journal, 0)]);
    page.each(etcd_network_snapshot_send_failures, [(journal, 0)]);
    page.each(etcd_network_snapshot_send_inflights_total, [(journal, 0)]);
    page.each(
        etcd_network_snapshot_send_total_duration_seconds,
        [(journal, &Histogram::new(TRANSFERS))],
    );
    page.each(etcd_network_snapshot_receive_success, [(journal, 0)]);
    page.each(etcd_network_snapshot_receive_failures, [(journal, 0)]);
    page.each(
        etcd_network_snapshot_receive_inflights_total,
        [(journal, 0)],
    );
    page.each(
        etcd_network_snapshot_receive_total_duration_seconds,
        [(journal, &Histogram::new(TRANSFERS))],
    );
}

fn of_adapter(page: &mut MetricsPage, shared: &SharedApiState, apply_status: &ApplyStatus) {
    let m = &*shared.metrics;
    let tail = tail_of(shared, apply_status);
    let (_, waiting) = shared.replica.proposer.depth();
    page.one(
        adapter_feature_level,
        shared.replica.view.with_state(MvccState::level),
    );
    page.one(adapter_commands_waiting, waiting);
    memory(page, &shared.memory);
    positions(page, apply_status.applied, tail);
    page.one(adapter_flushed_position, apply_status.flushed);
    let behind = shared.replica.reads.behind_for().unwrap_or_default();
    page.one(adapter_apply_lag_seconds, behind.as_secs_f64());
    let age = shared
        .replica
        .reads
        .last_answer()
        .map_or(f64::INFINITY, |answer| {
            (answer.at.elapsed() + behind).as_secs_f64()
        });
    page.one(
        adapter_view_age_seconds,
        if age.is_finite() {
            age.to_string()
        } else {
            "+Inf".to_owned()
        },
    );
    page.one(adapter_entries_applied_total, m.entries.get());
    page.one(adapter_commands_applied_total, m.commands.get());
    page.one(adapter_command_panics_total, m.panics.get());
    page.one(adapter_tail_questions_total, m.tail_requests.get());
    page.one(adapter_reads_confirmed_total, m.reads_confirmed.get());
    page.one(adapter_flush_duration_seconds, &m.flush);
    page.one(
        adapter_disagrees,
        u8::from(apply_status.disagrees.is_some()),
    );
    page.one(adapter_hash_comparisons_total, apply_status.compared);
    page.one(adapter_hash_disagreements_total, apply_status.disagreed);
    page.one(adapter_replays_total, etcd_replica::boot::stores_dropped());
    page.each(adapter_tier_usage_ratio, capacity::ratios(shared));
    let progress = *shared.replica.checkpoints.lock();
    page.one(adapter_checkpoint_written_bytes, progress.written_bytes);
    page.one(adapter_checkpoints_registered_total, progress.registered);
    page.one(adapter_checkpoints_given_up_total, progress.given_up);
}

/// The series come from the table in force, so the table bounds them, and those of a removed
/// partition vanish.
fn by_partition(page: &mut MetricsPage, shared: &SharedApiState) {
    let in_force = shared.replica.partitions.in_force();
    let all = || in_force.iter().flat_map(|in_force| in_force.all());
    page.each(
        adapter_partition_bytes,
        all().map(|it| ([&*it.name], it.size().bytes)),
    );
    page.each(
        adapter_partition_keys,
        all().map(|it| ([&*it.name], it.size().keys)),
    );
    page.each(
        adapter_partition_quota_bytes,
        all().filter_map(|it| Some(([&*it.name], it.quota?))),
    );
    page.each(
        adapter_partition_writes_total,
        all().map(|it| ([&*it.name], it.writes())),
    );
    page.each(
        adapter_partition_refusals_total,
        all().map(|it| ([&*it.name], it.refusals())),
    );
    page.each(
        adapter_partition_overloads_total,
        all().map(|it| ([&*it.name], it.overloads())),
    );
}

fn by_client(page: &mut MetricsPage, shared: &SharedApiState) {
    let writers = shared.metrics.writers.all();
    page.each(
        adapter_client_writes_total,
        writers
            .iter()
            .map(|(client, written)| ([client], written.writes)),
    );
    page.each(
        adapter_client_written_bytes_total,
        writers
            .iter()
            .map(|(client, written)| ([client], written.bytes)),
    );
}

/// The memory budget for clients.
fn memory(page: &mut MetricsPage, memory: &MemoryBudget) {
    let MemoryBudget {
        connections,
        answers,
        watches,
        streams,
        ..
    } = memory;
    let parts = |values: [usize; 4]| {
        [["connections"], ["answers"], ["watches"], ["streams"]]
            .into_iter()
            .zip(values)
    };
    page.each(
        adapter_memory_bytes,
        parts([
            connections.held(),
            answers.held(),
            watches.held(),
            streams.held(),
        ]),
    );
    page.each(
        adapter_memory_bytes_max,
        parts([
            connections.bytes_max(),
            answers.bytes_max(),
            watches.bytes_max(),
            streams.bytes_max(),
        ]),
    );
    page.one(adapter_requests_refused_total, connections.refused.get());
    page.one(adapter_answers_waiting, answers.waiting());
    page.one(adapter_answers_lost_total, answers.lost());
}

fn positions(page: &mut MetricsPage, applied: Position, tail: Position) {
    page.one(adapter_applied_position, applied);
    page.one(adapter_tail_position, tail);
    page.one(
        adapter_apply_lag_positions,
        tail.0.saturating_sub(applied.0),
    );
}

fn tail_of(shared: &SharedApiState, apply_status: &ApplyStatus) -> Position {
    shared
        .replica
        .reads
        .last_answer()
        .map_or(apply_status.applied, |answer| {
            answer.tail.max(apply_status.applied)
        })
}
