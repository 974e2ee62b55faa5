//! The declarations of all metrics on an adapter's `/metrics`, apart from those of the process.

proto::declare_metrics! {
    /// The adapter's own metrics.
    ADAPTER:
    Gauge adapter_build_info(version, level) "Always 1; `level` is the newest feature level of this release";
    Gauge adapter_feature_level "The feature level in force";
    Gauge adapter_trouble(trouble) "1 while this adapter has the trouble; events, such as `restarts`, have counters";
    Gauge adapter_tls_certificate_expiry_seconds(certificate)
        "When a certificate ends, in Unix time, by the flag that names its file";
    Counter adapter_tls_failures_total "Connections that ended in the TLS handshake";
    Gauge adapter_disagrees "1 while another adapter has a different state at the same position";
    Counter adapter_hash_comparisons_total "Times that states were compared";
    Counter adapter_hash_disagreements_total "Times that states differed";
    Gauge adapter_kept_stores "Stores of replaced journals that are kept in the data directory";
    Counter adapter_replays_total "Stores that were rebuilt because states differed";
    Counter adapter_command_panics_total "Commands whose evaluation panicked, which is a bug";
    Gauge adapter_view_age_seconds "How old the state in the answer to a serializable read may be";
    Gauge adapter_apply_lag_seconds "For how long the adapter has known of entries that are not applied";
    Gauge adapter_apply_lag_positions "Positions that are known and not applied";
    Gauge adapter_applied_position "What is applied";
    Gauge adapter_tail_position "Where the journal ends";
    Gauge adapter_flushed_position "Where the adapter would continue after a crash";
    Counter adapter_entries_applied_total "Entries applied";
    Counter adapter_commands_applied_total "Commands applied";
    Gauge adapter_commands_waiting "Commands that were not sent yet";
    Counter adapter_tail_questions_total "Requests to the journal for its tail";
    Counter adapter_reads_confirmed_total "Linearizable reads that requests for the tail served";
    Gauge adapter_memory_bytes(part) "Memory held for clients";
    Gauge adapter_memory_bytes_max(part) "Limit on the memory held for clients";
    Gauge adapter_other_processes_bytes
        "Memory of a member's other processes, which `process_resident_memory_bytes` includes";
    Counter adapter_kv_calls_failed_total
        "Unary KV calls that failed on the server's side, or were cancelled after a second";
    Counter adapter_requests_refused_total "Requests refused for lack of memory";
    Gauge adapter_answers_waiting "Answers that wait for memory";
    Counter adapter_answers_lost_total
        "Answers dropped because their client did not read, and others needed the memory";
    Counter adapter_client_writes_total(client) "Requests that changed keys through this adapter";
    Counter adapter_client_written_bytes_total(client) "Length of the requests that changed keys";
    Gauge adapter_partition_bytes(partition) "The logical size of all versions, which is compared with the quota";
    Gauge adapter_partition_keys(partition) "Keys";
    Gauge adapter_partition_quota_bytes(partition) "The partition's quota; absent if it has none";
    Counter adapter_partition_writes_total(partition) "Puts, deletes and Txns through this adapter";
    Counter adapter_partition_refusals_total(partition) "Requests that this adapter refused because of the quota";
    Counter adapter_partition_overloads_total(partition) "Writes refused with `too many requests`, in its queue";
    Gauge adapter_tier_usage_ratio(tier, dimension)
        "Used part of the tier's `bytes`, `objects`, `writes`, `churn` and `watchers`, and of `apply`'s time";
    Gauge adapter_versions "Versions of keys in the index";
    Gauge adapter_leases "Leases";
    Gauge adapter_swept_revision "The compact revision for which the store was last swept";
    Counter adapter_store_examined_rows_total "Rows that the store has read in order to copy or drop them";
    Gauge adapter_store_total_bytes "Size of the store's file system";
    Gauge adapter_store_free_bytes "Free space of the store's file system";
    Gauge adapter_store_reserve_bytes "Free space below which writes stop, once the store's files have their full size";
    Histogram adapter_flush_duration_seconds "One flush of the store";
    Gauge adapter_checkpoint_bytes "Size of the checkpoint that a starting adapter loads";
    Gauge adapter_checkpoint_loaded_bytes "Bytes of the checkpoint that a starting adapter has loaded";
    Gauge adapter_checkpoint_written_bytes "Bytes so far of the checkpoint that this adapter is writing; 0: none";
    Counter adapter_checkpoints_registered_total "Checkpoints that this adapter has written";
    Counter adapter_checkpoints_given_up_total "Checkpoints that failed; the log has the reasons";
}

proto::declare_metrics! {
    /// The supervisor's metrics, which its adapter process shows.
    SUPERVISOR:
    Counter adapter_starts_total "Adapter processes that this supervisor has started";
    Counter adapter_unplanned_restarts_total "Adapter processes that failed or were killed; a reload does not count";
    Gauge adapter_ends_at_one_position "Consecutive adapter processes that exited at the same position of the journal";
    Gauge adapter_standby_adapters "Standby adapters that would serve this adapter's clients now";
    Gauge adapter_clients_forwarded "Client connections that a standby adapter serves now";
    Counter adapter_clients_forwarded_total "Client connections that standby adapters have served";
}

proto::declare_metrics! {
    /// etcd's metrics. They keep etcd's names, types and labels, so that dashboards and alerts for
    /// etcd work.
    ETCD:
    Counter grpc_server_started_total(grpc_method, grpc_service, grpc_type) "Calls started";
    Counter grpc_server_handled_total(grpc_code, grpc_method, grpc_service, grpc_type) "Calls ended";
    Counter grpc_server_msg_received_total(grpc_method, grpc_service, grpc_type) "Request messages received";
    Counter grpc_server_msg_sent_total(grpc_method, grpc_service, grpc_type) "Response messages sent";
    Histogram grpc_server_handling_seconds(grpc_method, grpc_service, grpc_type)
        "Calls; only with `--metrics=extensive`";
    Counter etcd_server_client_requests_total(type, client_api_version) "Calls, by client version";
    Gauge etcd_server_has_leader "1 if the journal has a leader that answers, and a member's node follows it";
    Gauge etcd_server_is_leader "1 if clients see this member as the leader";
    Gauge etcd_server_is_learner "1 if this member is a learner";
    Counter etcd_server_leader_changes_seen_total "Changes of the journal's leader";
    Gauge etcd_server_proposals_pending "Journal entries in flight";
    Gauge etcd_server_proposals_committed_total "The last committed position";
    Gauge etcd_server_proposals_applied_total "The last applied position";
    Counter etcd_server_proposals_failed_total "Writes that timed out, were cancelled, or could not be sent";
    Counter etcd_server_slow_apply_total "Batches that took over 100 ms to apply";
    Counter etcd_server_slow_read_indexes_total "Requests for the journal's tail that took over 500 ms";
    Counter etcd_server_read_indexes_failed_total "Requests for the journal's tail that failed";
    Counter etcd_server_learner_promote_successes "Learners promoted";
    Counter etcd_server_learner_promote_failures(Reason) "Promotions refused";
    Gauge etcd_server_quota_backend_bytes
        "The quota; with partitions, the size divided by the used share of the fullest one; -1: none";
    Gauge etcd_server_version(server_version) "Always 1";
    Gauge etcd_cluster_version(cluster_version) "Always 1";
    Gauge etcd_server_go_version(server_go_version) "Always 1";
    Gauge etcd_server_id(server_id) "Always 1";
    Histogram etcd_server_apply_duration_seconds(version, op, success) "Applying one batch of entries";
    Histogram etcd_server_range_duration_seconds(success) "Range requests";
    Histogram etcd_server_request_duration_seconds(type, success) "Proposals and reads";
    Counter etcd_server_health_success "Times that `/health` passed";
    Counter etcd_server_health_failures "Times that `/health` failed";
    Gauge etcd_server_healthcheck(type, name) "1 if the check last passed";
    Counter etcd_server_healthchecks_total(type, name, status) "Checks of `/livez` and `/readyz`";
    Gauge etcd_debugging_server_alarms(server_id, alarm_type) "1 while the alarm is active";
    // The store.
    Histogram etcd_disk_wal_fsync_duration_seconds
        "From sending an entry until a majority has synced it; on a member, one sync of its own node";
    Counter etcd_disk_wal_write_bytes_total "Bytes of keys and values put";
    Histogram etcd_disk_backend_commit_duration_seconds
        "One write batch of the local store; on a member, one sync of its own node";
    Histogram etcd_disk_backend_snapshot_duration_seconds "Snapshots that clients saved";
    Histogram etcd_mvcc_hash_duration_seconds "Hash calls";
    Histogram etcd_mvcc_hash_rev_duration_seconds "HashKV calls";
    Gauge etcd_mvcc_db_total_size_in_bytes "The logical size, which is compared with the quota";
    Gauge etcd_mvcc_db_total_size_in_use_in_bytes "The logical size, too";
    Counter etcd_mvcc_put_total "Puts";
    Counter etcd_mvcc_delete_total "Deletes";
    Counter etcd_mvcc_txn_total "Transactions";
    Counter etcd_mvcc_range_total "Ranges";
    Gauge etcd_debugging_mvcc_current_revision "The current revision";
    Gauge etcd_debugging_mvcc_compact_revision "The revision of the last compaction";
    Gauge etcd_debugging_mvcc_keys_total "Keys";
    Gauge etcd_debugging_mvcc_total_put_size_in_bytes "Bytes of keys and values put";
    Counter etcd_debugging_mvcc_db_compaction_keys_total "Versions that compactions removed";
    Gauge etcd_debugging_mvcc_db_compaction_last "When the last compaction ended, in Unix time";
    Histogram etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds
        "One step of a compaction; calls never wait for a whole one";
    Histogram etcd_debugging_mvcc_db_compaction_total_duration_milliseconds "A whole compaction";
    // Watchers and leases.
    Gauge etcd_debugging_mvcc_watcher_total "Watchers";
    Gauge etcd_debugging_mvcc_watch_stream_total "Watch streams";
    Gauge etcd_debugging_mvcc_slow_watcher_total "Watchers that are behind";
    Counter etcd_debugging_mvcc_events_total "Changes of keys";
    Histogram etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds
        "One pass over a watch stream, for all its watchers";
    Histogram etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds
        "One pass, divided by its events";
    Histogram etcd_debugging_server_watch_send_loop_control_stream_duration_seconds
        "Answering a watcher's creation or cancellation";
    Histogram etcd_debugging_server_watch_send_loop_progress_duration_seconds "Sending one progress notification";
    Counter etcd_debugging_lease_granted_total "Leases granted";
    Counter etcd_debugging_lease_revoked_total "Leases revoked or expired";
    Counter etcd_debugging_lease_renewed_total "Leases renewed";
    Histogram etcd_debugging_lease_ttl_total "TTLs of granted leases";
    Counter etcd_debugging_server_lease_expired_total "Leases expired";
    Gauge etcd_debugging_auth_revision "The revision of users and roles";
    // The network.
    Counter etcd_network_client_grpc_received_bytes_total "Bytes from clients";
    Counter etcd_network_client_grpc_sent_bytes_total "Bytes to clients";
    Counter etcd_network_server_stream_failures_total(Type, API) "Streams of clients that broke";
    Counter etcd_network_peer_sent_failures_total(To) "Appends and requests for the tail that failed";
    Histogram etcd_network_peer_round_trip_time_seconds(To) "One request for the journal's tail";
    Counter etcd_network_peer_sent_bytes_total(To) "Bytes to the journal, before encryption";
    Counter etcd_network_peer_received_bytes_total(From) "Bytes from the journal, after decryption";
    Gauge etcd_network_active_peers(Local, Remote) "1 if the journal has a leader that answers";
    Counter etcd_network_disconnected_peers_total(Local, Remote) "Append streams that broke";
    Gauge etcd_network_known_peers(Local, Remote) "Always 1";
    // The process.
    Counter promhttp_metric_handler_requests_total(code) "Scrapes";
    Gauge promhttp_metric_handler_requests_in_flight "Always 1";
    Gauge os_fd_used "Open files and sockets";
    Gauge os_fd_limit "Limit on open files and sockets";
    // What never happens on an adapter.
    Gauge etcd_server_feature_enabled(name, stage) "Always 0";
    Counter etcd_server_heartbeat_send_failures_total "Always 0";
    Gauge etcd_server_snapshot_apply_in_progress_total "Always 0";
    Gauge etcd_disk_defrag_inflight "Always 0";
    Histogram etcd_disk_backend_defrag_duration_seconds "Always 0";
    Gauge etcd_mvcc_db_open_read_transactions "Always 0";
    Gauge etcd_debugging_mvcc_pending_events_total "Always 0";
    Counter etcd_network_snapshot_send_success(To) "Always 0";
    Counter etcd_network_snapshot_send_failures(To) "Always 0";
    Gauge etcd_network_snapshot_send_inflights_total(To) "Always 0";
    Histogram etcd_network_snapshot_send_total_duration_seconds(To) "Always 0";
    Counter etcd_network_snapshot_receive_success(From) "Always 0";
    Counter etcd_network_snapshot_receive_failures(From) "Always 0";
    Gauge etcd_network_snapshot_receive_inflights_total(From) "Always 0";
    Histogram etcd_network_snapshot_receive_total_duration_seconds(From) "Always 0";
}
