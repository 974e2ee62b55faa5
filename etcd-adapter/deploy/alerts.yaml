# Alert rules for Prometheus. docs/reference/alerts.md says what each alert means and what to do.
# They expect the scrape jobs `etcd-adapter` (--listen-metrics-urls) and, if there is an archive, `etcd-archive`
# (--metrics-listen). With kube-prometheus-stack, these jobs are called `kube-etcd` and `journal-archive`.
# A kind with a journal of its own has the jobs `etcd-adapter-KIND` and `etcd-archive-KIND`. Each aggregation keeps the
# label `job`, so that one journal cannot hide an outage of another. An outage of events alone does not page.
#
# Each aggregation keeps the label `cluster`, so that one Prometheus can watch several clusters.
# docs/guides/monitoring.md says how to load these rules.
#
# `severity: critical` pages, and is only for outages and data at risk. `severity: warning` opens a ticket.
#
# An alert's runbook is that of the trouble which ends its name (proto/src/trouble.rs), or its lines that begin with #>.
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
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdrequestsfailing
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
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdalladaptersstale
      - alert: EtcdAdapterDown
        expr: up{job=~"etcd-adapter(-events|-leases|-pods)?|kube-etcd"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "adapter {{ $labels.instance }} does not answer"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterdown
      - alert: EtcdNoAdapter
        expr: sum by (cluster, job) (up{job=~"etcd-adapter(-leases|-pods)?|kube-etcd"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "no adapter answers: clients can neither read nor write"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdnoadapter
      - alert: EtcdAdapterNoJournal
        # Uses the adapter's own metric, because `etcd_server_has_leader` is 0 for other reasons, too.
        expr: adapter_trouble{trouble="no-journal"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the journal does not answer"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapternojournal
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
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdwrongport
      - alert: EtcdAdapterForked
        expr: adapter_trouble{trouble="forked"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: a fork: wipe nothing"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterforked
      - alert: EtcdAdapterCannotContinue
        expr: adapter_trouble{trouble="cannot-continue"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: cannot continue its cluster, and may hold the last copy"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadaptercannotcontinue
      - alert: EtcdAdapterOldStoreCannotContinue
        expr: adapter_kept_stores > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: keeps an old store, which may hold writes that the journal lacks"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapteroldstorecannotcontinue
          #> An adapter still keeps its store from before a recovery or a restore. That store takes
          #> space, and may hold writes that the new journal lacks. Before you delete it, see
          #> [Kept stores](../troubleshooting/index.md#kept-stores).
      - alert: EtcdAdapterStale
        expr: adapter_view_age_seconds > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: serializable reads are {{ $value | humanizeDuration }} old"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterstale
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
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterquota
      - alert: EtcdAdapterDiskFilling
        # One standalone adapter whose free space falls below its reserve stops the writes of all.
        expr: adapter_store_free_bytes < 2 * adapter_store_reserve_bytes
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the store's file system has only {{ $value | humanize1024 }}B free"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterdiskfilling
      - alert: EtcdAdapterPartitionFull
        expr: adapter_partition_bytes >= adapter_partition_quota_bytes
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the partition {{ $labels.partition }} refuses new keys"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterpartitionfull
      - alert: EtcdAdapterPartitionTable
        expr: adapter_trouble{trouble="partition-table"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the partition table is invalid, and is ignored"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterpartitiontable
      - alert: EtcdAdapterTierUsage
        expr: adapter_tier_usage_ratio >= 0.7
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: 70 % of the tier {{ $labels.tier }} is used: {{ $labels.dimension }}"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadaptertierusage
      - alert: EtcdAdapterNoStandby
        # Silent while the journal is unreachable: then no adapter can be a standby, and EtcdAdapterNoJournal fires.
        expr: adapter_standby_adapters == 0 and etcd_server_has_leader == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: no other adapter could take over its clients"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapternostandby
      - alert: EtcdAdapterSupervisorHangs
        expr: adapter_trouble{trouble="supervisor-hangs"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the supervisor hangs, so nothing would restart the adapter"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadaptersupervisorhangs
      - alert: EtcdAdapterRestarts
        expr: increase(adapter_unplanned_restarts_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the adapter process failed, and was restarted"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterrestarts
      - alert: EtcdAdapterEndsAtOnePosition
        expr: adapter_ends_at_one_position > 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the adapter process ended {{ $value }} times at one position"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterendsatoneposition
      - alert: EtcdAdapterDisagrees
        expr: adapter_disagrees == 1 or increase(adapter_replays_total[1d]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: its state differs from another adapter's"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterdisagrees
      - alert: EtcdAdapterUpgradeNeeded
        expr: adapter_trouble{trouble="upgrade-needed"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: an entry needs a newer release"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterupgradeneeded
      - alert: EtcdAdapterCertificateExpires
        expr: adapter_tls_certificate_expiry_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the certificate of --{{ $labels.certificate }} ends within two weeks"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadaptercertificateexpires
      - alert: EtcdAdapterReloadFailed
        expr: adapter_trouble{trouble="reload-failed"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: changed certificates cannot be used"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterreloadfailed
      - alert: EtcdAdapterBug
        expr: increase(adapter_command_panics_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a command failed because of a bug"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterbug
      - alert: EtcdAdapterAnswersDropped
        expr: increase(adapter_answers_lost_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: clients read too slowly or ask for too much at once"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapteranswersdropped
  - name: etcd-archive
    rules:
      - alert: ArchiverDown
        expr: up{job=~"etcd-archive(-events|-leases|-pods)?|journal-archive"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "archiver {{ $labels.instance }} does not answer: nothing is archived"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archiverdown
          #> An archiver does not answer, so the backup may fall behind. Read its log, which on a
          #> member is the member's log, and start it. Each kind that was split off needs an
          #> archiver of its own.
      - alert: ArchiveBehind
        # The time is 0 while nothing can be restored, and until this process has listed the archive.
        expr: time() - (archive_last_entry_timestamp_seconds > 0) > 600 or archive_last_entry_timestamp_seconds == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.instance }}: {{ with $value }}the last restorable moment is {{ . | humanizeDuration }} old
            {{- else }}no moment is known to be restorable{{ end }}
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archivebehind
          #> The writes of the last ten minutes cannot be restored from the archive. The archiver's
          #> log names the reason.
      - alert: ArchiveFails
        expr: increase(archive_failures_total[1h]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: archiving fails again and again"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archivefails
          #> Requests to the journal or to the object storage fail. The archiver's log names the
          #> reason.
      - alert: ArchiveForked
        expr: archive_forked > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: a fork: wipe nothing"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archiveforked
          #> The archive holds another branch than the journal. `archive list` says so if another
          #> cluster writes to the same place, as in
          #> [a drill](../guides/backup-restore.md#if-a-drill-has-written-to-the-archive). Otherwise
          #> nothing is archived, and the archive may hold the only copy of acknowledged writes.
          #> **Delete nothing** then, and follow [Quorum loss](../troubleshooting/quorum-loss.md).
      - alert: ArchiveRefusesJournal
        expr: archive_refuses_journal > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the journal does not continue the archived cluster"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archiverefusesjournal
          #> The journal does not continue the archived cluster, so nothing is archived or deleted.
          #> If the cluster was lost, recover it with the archive: see
          #> [Quorum loss](../troubleshooting/quorum-loss.md). If the new cluster is intended,
          #> archive it to another place.
      - alert: ArchiverRecoveryBlocked
        expr: archive_recovery_blocked > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: the journal does not work, and cannot be recovered without a person"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archiverrecoveryblocked
          #> The journal is lost and the archiver cannot recover it, or two stores take one kind.
          #> The archiver's log says what is missing. See
          #> [Recovery](../standalone/recovery.md#quorum-loss).
      - alert: ArchiverRecoveryLostWrites
        expr: time() - (archive_recovery_loss_timestamp_seconds > 0) < 3600
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: a recovery has lost acknowledged writes, or may have"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archiverrecoverylostwrites
          #> A recovery in the last hour has lost writes, or may have. Read its report in the
          #> archiver's log before you delete any old disk or store.
      - alert: ArchiveTrialFailed
        expr: increase(archive_verify_failures_total[2d]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a trial restore of the archive failed"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archivetrialfailed
          #> Some points in time cannot be restored, or are restored with the wrong state. Take a
          #> [snapshot](../guides/backup-restore.md#snapshots) now, so that you have a backup that
          #> does not depend on the archive. The archiver's log names the reason.
      - alert: ArchiveGap
        expr: increase(archive_gaps_total[1d]) > 0 or (archive_gaps_total > 0 unless archive_gaps_total offset 1d)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the archive has lost objects, or never got some entries"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archivegap
          #> The storage has lost objects, or entries were trimmed before they were archived. The
          #> archiver makes the newest moment restorable again, but earlier ones may not be
          #> restored. `archive list` shows which. Check [the bucket's rules](../guides/backup-restore.md#a-buckets-rules),
          #> and whether the archiver was stopped or stalled.
