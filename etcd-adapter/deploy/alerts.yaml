# Alert rules for Prometheus. docs/operations/troubles.md says what each alert means and what to do.
# They expect the scrape jobs `etcd-adapter` (--listen-metrics-urls) and, if there is an archive, `etcd-archive`
# (--metrics-listen). With kube-prometheus-stack, these jobs are called `kube-etcd` and `journal-archive`.
# A kind with a journal of its own has the jobs `etcd-adapter-KIND` and `etcd-archive-KIND`. Each aggregation keeps the
# label `job`, so that one journal cannot hide an outage of another. An outage of events alone does not page.
#
# Each aggregation keeps the label `cluster`, so that one Prometheus can watch several clusters.
# docs/operations/alerts.md says how to set that label, and how to change the base of each `runbook_url`.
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
          (
            sum by (cluster, job) (rate(adapter_kv_calls_failed_total{job=~"etcd-adapter(-leases|-pods)?|kube-etcd"}[5m]))
              - sum by (cluster, job) (rate(adapter_partition_refusals_total{job=~"etcd-adapter(-leases|-pods)?|kube-etcd", partition="events"}[5m]))
            or sum by (cluster, job) (rate(adapter_kv_calls_failed_total{job=~"etcd-adapter(-leases|-pods)?|kube-etcd"}[5m]))
          ) / sum by (cluster, job) (
            rate(grpc_server_started_total{job=~"etcd-adapter(-leases|-pods)?|kube-etcd", grpc_service="etcdserverpb.KV", grpc_type="unary"}[5m])
          ) > 0.0144
          and
          (
            sum by (cluster, job) (rate(adapter_kv_calls_failed_total{job=~"etcd-adapter(-leases|-pods)?|kube-etcd"}[1h]))
              - sum by (cluster, job) (rate(adapter_partition_refusals_total{job=~"etcd-adapter(-leases|-pods)?|kube-etcd", partition="events"}[1h]))
            or sum by (cluster, job) (rate(adapter_kv_calls_failed_total{job=~"etcd-adapter(-leases|-pods)?|kube-etcd"}[1h]))
          ) / sum by (cluster, job) (
            rate(grpc_server_started_total{job=~"etcd-adapter(-leases|-pods)?|kube-etcd", grpc_service="etcdserverpb.KV", grpc_type="unary"}[1h])
          ) > 0.0144
          and sum by (cluster, job) (increase(adapter_kv_calls_failed_total{job=~"etcd-adapter(-leases|-pods)?|kube-etcd"}[5m])) >= 10
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of reads and writes fail"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-the-cluster
      - alert: EtcdAllAdaptersStale
        # Needs no failed calls, because clients that wait send few. An adapter that is starting exports no age.
        # Nor does stock etcd, so the rule counts the adapters, and not the targets.
        expr: >-
          count by (cluster, job) (adapter_build_info{job=~"etcd-adapter(-leases|-pods)?|kube-etcd"})
          unless count by (cluster, job) (adapter_view_age_seconds{job=~"etcd-adapter(-leases|-pods)?|kube-etcd"} <= 10)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "no adapter keeps up with the journal: writes and linearizable reads wait"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/adapter-down.md
      - alert: EtcdAdapterDown
        expr: up{job=~"etcd-adapter(-events|-leases|-pods)?|kube-etcd"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "adapter {{ $labels.instance }} does not answer"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/adapter-down.md
      - alert: EtcdNoAdapter
        expr: sum by (cluster, job) (up{job=~"etcd-adapter(-leases|-pods)?|kube-etcd"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "no adapter answers: clients can neither read nor write"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/adapter-down.md
      - alert: EtcdAdapterNoJournal
        # Uses the adapter's own metric, because `etcd_server_has_leader` is 0 for other reasons, too.
        expr: adapter_trouble{trouble="no-journal"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the journal does not answer"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-an-adapter
      - alert: EtcdWrongPort
        # A store refuses the keys of another journal with this code, which does not count as a failed call. The last
        # line leaves out clusters without a split, where the code has other causes.
        expr: >-
          sum by (cluster, job, instance) (increase(grpc_server_handled_total{
            job=~"etcd-adapter(-events|-leases|-pods)?", grpc_service="etcdserverpb.KV", grpc_code="FailedPrecondition"
          }[2m])) > 0
          and on (cluster) up{job=~"etcd-adapter-(events|leases|pods)"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a client asks for keys of another journal: check --etcd-servers-overrides"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-the-cluster
      - alert: EtcdAdapterForked
        expr: adapter_trouble{trouble="forked"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: a fork: wipe nothing, and see lost-majority.md"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-a-node-or-an-adapter
      - alert: EtcdAdapterCannotContinue
        expr: adapter_trouble{trouble="cannot-continue"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: cannot continue its cluster, and may hold the last copy"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/cannot-continue.md
      - alert: EtcdAdapterOldStoreCannotContinue
        expr: adapter_kept_stores > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: keeps an old store, which may hold writes that the journal lacks"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/cannot-continue.md#kept-stores
      - alert: EtcdAdapterStale
        expr: adapter_view_age_seconds > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: serializable reads are {{ $value | humanizeDuration }} old"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/adapter-down.md
      - alert: EtcdAdapterQuota
        # With partitions, etcd's two metrics only repeat the fullest partition.
        expr: >-
          etcd_mvcc_db_total_size_in_bytes{job=~"etcd-adapter(-events|-leases|-pods)?|kube-etcd"} / (etcd_server_quota_backend_bytes > 0) > 0.8
            unless ignoring (partition) adapter_partition_quota_bytes
          or adapter_partition_bytes / adapter_partition_quota_bytes > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: 80 % of the quota {{ with $labels.partition }}of {{ . }} {{ end }}is used"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/database-space-exceeded.md#free-space
      - alert: EtcdAdapterDiskFilling
        # One separate adapter whose free space falls below its reserve stops the writes of all.
        expr: adapter_store_free_bytes < 2 * adapter_store_reserve_bytes
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the store's file system has only {{ $value | humanize1024 }}B free"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/database-space-exceeded.md#size-the-tmpfs
      - alert: EtcdAdapterPartitionFull
        expr: adapter_partition_bytes >= adapter_partition_quota_bytes
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the partition {{ $labels.partition }} refuses new keys"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/partitions.md#a-partition-is-full
      - alert: EtcdAdapterPartitionTable
        expr: adapter_trouble{trouble="partition-table"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the partition table is invalid, and is ignored"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-an-adapter
      - alert: EtcdAdapterTierUsage
        expr: adapter_tier_usage_ratio >= 0.7
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: 70 % of the tier {{ $labels.tier }} is used: {{ $labels.dimension }}"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/partitions.md#tiers
      - alert: EtcdAdapterNoStandby
        # Silent while the journal is unreachable: then no adapter can be a standby, and EtcdAdapterNoJournal fires.
        expr: adapter_standby_adapters == 0 and etcd_server_has_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: no other adapter could take over its clients"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/adapter-down.md#set-up-standby-adapters
      - alert: EtcdAdapterSupervisorHangs
        expr: adapter_trouble{trouble="supervisor-hangs"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the supervisor hangs, so nothing would restart the adapter"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-an-adapter
      - alert: EtcdAdapterRestarts
        expr: increase(adapter_unplanned_restarts_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the adapter process failed, and was restarted"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/adapter-down.md
      - alert: EtcdAdapterEndsAtOnePosition
        expr: adapter_ends_at_one_position > 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the adapter process ended {{ $value }} times at one position"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-an-adapter
      - alert: EtcdAdapterDisagrees
        expr: adapter_disagrees == 1 or increase(adapter_replays_total[1d]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: its state differs from another adapter's"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-an-adapter
      - alert: EtcdAdapterUpgradeNeeded
        expr: adapter_trouble{trouble="upgrade-needed"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: an entry needs a newer release"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-a-node-or-an-adapter
      - alert: EtcdAdapterCertificateExpires
        expr: adapter_tls_certificate_expiry_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the certificate of --{{ $labels.certificate }} ends within two weeks"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/tls.md#renew-certificates
      - alert: EtcdAdapterReloadFailed
        expr: adapter_trouble{trouble="reload-failed"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: changed certificates cannot be used"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-a-node-or-an-adapter
      - alert: EtcdAdapterBug
        expr: increase(adapter_command_panics_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a command failed because of a bug"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-a-node-or-an-adapter
      - alert: EtcdAdapterAnswersDropped
        expr: increase(adapter_answers_lost_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: clients read too slowly or ask for too much at once"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-an-adapter
  - name: etcd-archive
    rules:
      - alert: ArchiverDown
        expr: up{job=~"etcd-archive(-events|-leases|-pods)?|journal-archive"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "archiver {{ $labels.instance }} does not answer: nothing is archived"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-the-archive
      - alert: ArchiveBehind
        # The time is 0 until this process has archived an entry.
        expr: time() - (archive_last_entry_timestamp_seconds > 0) > 600 or archive_last_entry_timestamp_seconds == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }}: {{ with $value }}the last archived moment is {{ . | humanizeDuration }} old
            {{- else }}nothing was archived since the archiver started{{ end }}
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-the-archive
      - alert: ArchiveFails
        expr: increase(archive_failures_total[1h]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: archiving fails again and again"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-the-archive
      - alert: ArchiveForked
        expr: archive_forked > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: a fork: wipe nothing, and see lost-majority.md"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-the-archive
      - alert: ArchiveRefusesJournal
        expr: archive_refuses_journal > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the journal does not continue the archived cluster"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-the-archive
      - alert: ArchiverRecoveryBlocked
        expr: archive_recovery_blocked > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the journal does not work, and cannot be recovered without a person"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-the-archive
      - alert: ArchiverRecoveryLostWrites
        expr: time() - (archive_recovery_loss_timestamp_seconds > 0) < 3600
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: a recovery has lost acknowledged writes, or may have"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-the-archive
      - alert: ArchiveTrialFailed
        expr: increase(archive_verify_failures_total[2d]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a trial restore of the archive failed"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-the-archive
      - alert: ArchiveGap
        expr: increase(archive_gaps_total[1d]) > 0 or (archive_gaps_total > 0 unless archive_gaps_total offset 1d)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: entries were trimmed before they were archived"
          runbook_url: file:///usr/share/doc/kube-journal/docs/operations/troubles.md#of-the-archive
