# Marks the important metrics: those that the alert rules and the first two panels of the adapters' dashboard use.
# The queues select by this mark, and remove it.
- source_labels: [__name__, le]
  regex: 'etcd_server_request_duration_seconds_bucket;(0\.015|\+Inf)'
  target_label: important
  replacement: "true"
- if: '{grpc_service="etcdserverpb.KV", grpc_code="FailedPrecondition"}'
  source_labels: [__name__]
  target_label: important
  replacement: "true"
  regex:
    - grpc_server_handled_total
- source_labels: [__name__]
  target_label: important
  replacement: "true"
  regex:
    - up
    - adapter_answers_lost_total
    - adapter_build_info
    - adapter_command_panics_total
    - adapter_disagrees
    - adapter_ends_at_one_position
    - adapter_kept_stores
    - adapter_kv_calls_failed_total
    - adapter_partition_bytes
    - adapter_partition_quota_bytes
    - adapter_partition_refusals_total
    - adapter_replays_total
    - adapter_standby_adapters
    - adapter_store_free_bytes
    - adapter_store_reserve_bytes
    - adapter_tier_usage_ratio
    - adapter_tls_certificate_expiry_seconds
    - adapter_trouble
    - adapter_unplanned_restarts_total
    - adapter_view_age_seconds
    - archive_failures_total
    - archive_forked
    - archive_gaps_total
    - archive_last_entry_timestamp_seconds
    - archive_recovery_blocked
    - archive_recovery_loss_timestamp_seconds
    - archive_refuses_journal
    - archive_verify_failures_total
    - etcd_mvcc_db_total_size_in_bytes
    - etcd_server_has_leader
    - etcd_server_quota_backend_bytes
    - grpc_server_started_total
    - journal_checkpoint_bytes
    - journal_checkpoint_tail_bytes
    - journal_checkpoint_trim_waits
    - journal_disk_free_bytes
    - journal_disk_health
    - journal_disk_total_bytes
    - journal_info
    - journal_leader_changes_total
    - journal_leads
    - journal_peer_lag_positions
    - journal_reload_failures_total
    - journal_exchange_step_seconds
    - journal_request_panics_total
    - journal_segment_damaged_frames_found_total
    - journal_segment_damaged_segments
    - journal_space_level
    - journal_start_position
    - journal_tls_certificate_expiry_seconds
    - journal_trouble
