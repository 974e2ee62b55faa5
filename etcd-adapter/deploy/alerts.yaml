# Alert rules for Prometheus. docs/operations/troubles.md says what each alert means and what to do.
# They expect the scrape jobs `etcd-adapter` (--listen-metrics-urls) and, if there is an archive, `etcd-archive`
# (--metrics-listen).
#
# `severity: critical` pages, and is only for outages and data at risk. `severity: warning` opens a ticket.
#
# `increase(x[1d]) > 0` needs a sample from before the event. A process that was down for long, or that exports a
# counter only after its first increment, has no such sample. So some rules also have `x > 0 unless x offset 1d`: the
# counter is new, and not 0.
groups:
  - name: etcd-adapter
    rules:
      - alert: EtcdRequestsFailing
        # A burn rate: with a goal of 99.9 %, 1.44 % of an hour's calls are 2 % of the error budget of 30 days. The short
        # window ends the alert soon after the outage. A full partition of events does not count, because Kubernetes
        # works without new events. The last line keeps a few failures in an idle cluster from paging.
        expr: >-
          (sum(rate(adapter_kv_calls_failed_total[5m]))
            - (sum(rate(adapter_partition_refusals_total{partition="events"}[5m])) or vector(0)))
          / sum(rate(grpc_server_started_total{job="etcd-adapter", grpc_service="etcdserverpb.KV", grpc_type="unary"}[5m]))
          > 0.0144
          and
          (sum(rate(adapter_kv_calls_failed_total[1h]))
            - (sum(rate(adapter_partition_refusals_total{partition="events"}[1h])) or vector(0)))
          / sum(rate(grpc_server_started_total{job="etcd-adapter", grpc_service="etcdserverpb.KV", grpc_type="unary"}[1h]))
          > 0.0144
          and sum(increase(adapter_kv_calls_failed_total[5m])) >= 10
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $value | humanizePercentage }} of reads and writes fail"}
      - alert: EtcdAllAdaptersStale
        # Needs no failed calls, because clients that wait send few. An adapter that is starting exports no age.
        expr: sum(up{job="etcd-adapter"}) > 0 unless count(adapter_view_age_seconds <= 10)
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "no adapter keeps up with the journal: writes and linearizable reads wait"}
      - alert: EtcdAdapterDown
        expr: up{job="etcd-adapter"} == 0
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "adapter {{ $labels.instance }} does not answer"}
      - alert: EtcdNoAdapter
        expr: sum(up{job="etcd-adapter"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "no adapter answers: clients can neither read nor write"}
      - alert: EtcdAdapterNoJournal
        # Uses the adapter's own metric, because etcd's metrics do not exist yet while an adapter starts.
        expr: adapter_trouble{trouble="no-journal"} > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: the journal does not answer"}
      - alert: EtcdAdapterForked
        expr: adapter_trouble{trouble="forked"} > 0
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }}: a fork: wipe nothing, and see lost-majority.md"}
      - alert: EtcdAdapterCannotContinue
        expr: adapter_trouble{trouble="cannot-continue"} > 0
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }}: cannot continue its cluster, and may hold the last copy"}
      - alert: EtcdAdapterOldStoreCannotContinue
        expr: adapter_kept_stores > 0
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: keeps an old store, which may hold writes that the journal lacks"}
      - alert: EtcdAdapterStale
        expr: adapter_view_age_seconds > 10
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: serializable reads are {{ $value | humanizeDuration }} old"}
      - alert: EtcdAdapterQuota
        expr: >-
          etcd_mvcc_db_total_size_in_bytes{job="etcd-adapter"} / (etcd_server_quota_backend_bytes > 0) > 0.8
          or adapter_partition_bytes / adapter_partition_quota_bytes > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: 80 % of the quota {{ with $labels.partition }}of {{ . }} {{ end }}is used"
      - alert: EtcdAdapterDiskFilling
        # One adapter whose free space falls below its reserve stops the writes of all.
        expr: adapter_store_free_bytes < 2 * adapter_store_reserve_bytes
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the store's file system has only {{ $value | humanize1024 }}B free"
      - alert: EtcdAdapterPartitionFull
        expr: adapter_partition_bytes >= adapter_partition_quota_bytes
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: the partition {{ $labels.partition }} refuses new keys"}
      - alert: EtcdAdapterPartitionTable
        expr: adapter_trouble{trouble="partition-table"} > 0
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: the partition table is invalid, and is ignored"}
      - alert: EtcdAdapterTierUsage
        expr: adapter_tier_usage_ratio >= 0.7
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: 70 % of the tier {{ $labels.tier }} is used: {{ $labels.dimension }}"}
      - alert: EtcdAdapterNoStandby
        # Silent while the journal is unreachable: then no adapter can be a standby, and EtcdAdapterNoJournal fires.
        expr: adapter_standby_adapters == 0 and etcd_server_has_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: no other adapter could take over its clients"}
      - alert: EtcdAdapterSupervisorHangs
        expr: adapter_trouble{trouble="supervisor-hangs"} > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: the supervisor hangs, so nothing would restart the adapter"}
      - alert: EtcdAdapterRestarts
        expr: increase(adapter_starts_total[1h]) > 0
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: the adapter process was restarted"}
      - alert: EtcdAdapterEndsAtOnePosition
        expr: adapter_ends_at_one_position > 1
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: the adapter process ended {{ $value }} times at one position"}
      - alert: EtcdAdapterDisagrees
        expr: adapter_disagrees == 1 or increase(adapter_replays_total[1d]) > 0
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }}: its state differs from another adapter's"}
      - alert: EtcdAdapterUpgradeNeeded
        expr: adapter_trouble{trouble="upgrade-needed"} > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: an entry needs a newer release"}
      - alert: EtcdAdapterCertificateExpires
        expr: adapter_tls_certificate_expiry_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: the certificate of --{{ $labels.certificate }} ends within two weeks"}
      - alert: EtcdAdapterReloadFailed
        expr: adapter_trouble{trouble="reload-failed"} > 0
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: changed certificates cannot be used"}
      - alert: EtcdAdapterBug
        expr: increase(adapter_command_panics_total[1h]) > 0
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: a command failed because of a bug"}
      - alert: EtcdAdapterAnswersDropped
        expr: increase(adapter_answers_lost_total[10m]) > 0
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: clients read too slowly or ask for too much at once"}
  - name: etcd-archive
    rules:
      - alert: ArchiverDown
        expr: up{job="etcd-archive"} == 0
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "archiver {{ $labels.instance }} does not answer: nothing is archived"}
      - alert: ArchiveBehind
        expr: time() - archive_last_entry_timestamp_seconds > 600
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: the last archived moment is {{ $value | humanizeDuration }} old"}
      - alert: ArchiveFails
        expr: increase(archive_failures_total[1h]) > 3
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: archiving fails again and again"}
      - alert: ArchiveForked
        expr: archive_forked > 0
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }}: a fork: wipe nothing, and see lost-majority.md"}
      - alert: ArchiveRefusesJournal
        expr: archive_refuses_journal > 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: the journal does not continue the archived cluster"}
      - alert: ArchiverRecoveryBlocked
        expr: archive_recovery_blocked > 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }}: the journal does not work, and cannot be recovered without a person"}
      - alert: ArchiverRecoveryLostWrites
        expr: time() - (archive_recovery_loss_timestamp_seconds > 0) < 3600
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }}: a recovery has lost acknowledged writes, or may have"}
      - alert: ArchiveTrialFailed
        expr: increase(archive_verify_failures_total[2d]) > 0
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: a trial restore of the archive failed"}
      - alert: ArchiveGap
        expr: increase(archive_gaps_total[1d]) > 0 or (archive_gaps_total > 0 unless archive_gaps_total offset 1d)
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }}: entries were trimmed before they were archived"}
