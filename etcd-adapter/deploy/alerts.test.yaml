# Tests of the rules in alerts.yaml, with metrics as they are during such faults:
#
#     promtool test rules alerts.test.yaml
#
# Every alert has a case in which it fires, and one in which it does not. `1x10` is a value and ten repetitions, 30 s apart.
rule_files: [alerts.yaml]
evaluation_interval: 30s
tests:
  - name: one of two adapters fails all its calls from 60m to 70m
    interval: 1m
    input_series:
      - {series: 'grpc_server_started_total{job="etcd-adapter",instance="a1:2381",grpc_service="etcdserverpb.KV",grpc_type="unary"}', values: 0+6000x80}
      - {series: 'grpc_server_started_total{job="etcd-adapter",instance="a2:2381",grpc_service="etcdserverpb.KV",grpc_type="unary"}', values: 0+6000x80}
      - {series: 'adapter_kv_calls_failed_total{job="etcd-adapter",instance="a1:2381"}', values: 0x80}
      - {series: 'adapter_kv_calls_failed_total{job="etcd-adapter",instance="a2:2381"}', values: 0x59 0+6000x10 60000x9}
    alert_rule_test:
      - {eval_time: 62m, alertname: EtcdRequestsFailing, exp_alerts: []}
      - {eval_time: 66m, alertname: EtcdRequestsFailing, exp_alerts: [
          {exp_labels: {job: etcd-adapter, severity: critical},
           exp_annotations: {summary: "50% of reads and writes fail",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdrequestsfailing"}}]}
      - {eval_time: 76m, alertname: EtcdRequestsFailing, exp_alerts: []}

  - name: all calls fail for ten seconds at 60m, and events are refused from 70m on
    interval: 1m
    input_series:
      - {series: 'grpc_server_started_total{job="etcd-adapter",instance="a1:2381",grpc_service="etcdserverpb.KV",grpc_type="unary"}', values: 0+6000x90}
      - {series: 'adapter_kv_calls_failed_total{job="etcd-adapter",instance="a1:2381"}', values: 0x59 1000x9 1000+3000x20}
      - {series: 'adapter_partition_refusals_total{job="etcd-adapter",instance="a1:2381",partition="events"}', values: 0x69 0+3000x20}
    alert_rule_test:
      - {eval_time: 63m, alertname: EtcdRequestsFailing, exp_alerts: []}
      - {eval_time: 90m, alertname: EtcdRequestsFailing, exp_alerts: []}

  - name: two calls fail at 10m in a cluster that gets one call a minute
    interval: 1m
    input_series:
      - {series: 'grpc_server_started_total{job="etcd-adapter",instance="a1:2381",grpc_service="etcdserverpb.KV",grpc_type="unary"}', values: 0+1x15}
      - {series: 'adapter_kv_calls_failed_total{job="etcd-adapter",instance="a1:2381"}', values: 0x9 1 2x4}
    alert_rule_test:
      - {eval_time: 13m, alertname: EtcdRequestsFailing, exp_alerts: []}

  - name: one adapter is stale from 5m on; the other one starts anew from 10m to 15m
    interval: 30s
    input_series:
      - {series: 'adapter_build_info{job="etcd-adapter",instance="a1:2381"}', values: 1x40}
      - {series: 'adapter_build_info{job="etcd-adapter",instance="a2:2381"}', values: 1x40}
      - {series: 'adapter_view_age_seconds{job="etcd-adapter",instance="a1:2381"}', values: 0.9x9 28.6+30x30}
      - {series: 'adapter_view_age_seconds{job="etcd-adapter",instance="a2:2381"}', values: 0.9x19 stale _x9 0.9x10}
    alert_rule_test:
      - {eval_time: 10m30s, alertname: EtcdAllAdaptersStale, exp_alerts: []}
      - {eval_time: 11m, alertname: EtcdAllAdaptersStale, exp_alerts: [
          {exp_labels: {job: etcd-adapter, severity: critical},
           exp_annotations: {summary: "no adapter keeps up with the journal: writes and linearizable reads wait",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdalladaptersstale"}}]}
      - {eval_time: 16m, alertname: EtcdAllAdaptersStale, exp_alerts: []}

  - name: the journal has no majority from 5m on
    interval: 30s
    input_series:
      - {series: 'etcd_server_has_leader{job="etcd-adapter",instance="a1:2381"}', values: 1x9 0x40}
      - {series: 'adapter_trouble{job="etcd-adapter",instance="a1:2381",trouble="no-journal"}', values: _x10 1x40}
      - {series: 'adapter_view_age_seconds{job="etcd-adapter",instance="a1:2381"}', values: 0.9x9 28.6+30x40}
      - {series: 'adapter_standby_adapters{job="etcd-adapter",instance="a1:2381"}', values: 1x9 0x40}
    alert_rule_test:
      - {eval_time: 5m30s, alertname: EtcdAdapterNoJournal, exp_alerts: []}
      - {eval_time: 6m, alertname: EtcdAdapterNoJournal, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", trouble: no-journal, severity: warning},
           exp_annotations: {summary: "a1:2381: the journal does not answer",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapternojournal"}}]}
      - {eval_time: 5m30s, alertname: EtcdAdapterStale, exp_alerts: []}
      - {eval_time: 6m, alertname: EtcdAdapterStale, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", severity: warning},
           exp_annotations: {summary: "a1:2381: serializable reads are 1m 28s old",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterstale"}}]}
      - {eval_time: 20m, alertname: EtcdAdapterNoStandby, exp_alerts: []}

  - name: the nodes are back with empty disks from 5m on
    interval: 30s
    input_series:
      - {series: 'adapter_trouble{job="etcd-adapter",instance="a1:2381",trouble="cannot-continue"}', values: _x10 1x40}
    alert_rule_test:
      - {eval_time: 5m30s, alertname: EtcdAdapterCannotContinue, exp_alerts: []}
      - {eval_time: 6m, alertname: EtcdAdapterCannotContinue, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", trouble: cannot-continue, severity: critical},
           exp_annotations: {summary: "a1:2381: cannot continue its cluster, and may hold the last copy",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadaptercannotcontinue"}}]}

  - name: the first of two adapters is down from 5m on, and the second from 15m on; the archiver is no adapter
    interval: 30s
    input_series:
      - {series: 'up{job="etcd-archive",instance="backup:2384"}', values: 1x50}
      - {series: 'up{job="etcd-adapter",instance="a1:2381"}', values: 1x9 0x40}
      - {series: 'up{job="etcd-adapter",instance="a2:2381"}', values: 1x29 0x20}
      - {series: 'adapter_standby_adapters{job="etcd-adapter",instance="a1:2381"}', values: 1x9 stale}
      - {series: 'adapter_standby_adapters{job="etcd-adapter",instance="a2:2381"}', values: 1x9 0x19 stale}
      - {series: 'etcd_server_has_leader{job="etcd-adapter",instance="a1:2381"}', values: 1x9 stale}
      - {series: 'etcd_server_has_leader{job="etcd-adapter",instance="a2:2381"}', values: 1x29 stale}
    alert_rule_test:
      - {eval_time: 6m30s, alertname: EtcdAdapterDown, exp_alerts: []}
      - {eval_time: 7m, alertname: EtcdAdapterDown, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", severity: warning},
           exp_annotations: {summary: "adapter a1:2381 does not answer",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterdown"}}]}
      - {eval_time: 9m30s, alertname: EtcdAdapterNoStandby, exp_alerts: []}
      - {eval_time: 10m, alertname: EtcdAdapterNoStandby, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a2:2381", severity: warning},
           exp_annotations: {summary: "a2:2381: no other adapter could take over its clients",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapternostandby"}}]}
      # One adapter of two is enough, whereas etcd would have lost its quorum.
      - {eval_time: 15m30s, alertname: EtcdNoAdapter, exp_alerts: []}
      - {eval_time: 16m, alertname: EtcdNoAdapter, exp_alerts: [
          {exp_labels: {job: etcd-adapter, severity: critical},
           exp_annotations: {summary: "no adapter answers: clients can neither read nor write",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdnoadapter"}}]}

  - name: events are full from 5m on, and pods from 20m on
    interval: 30s
    input_series:
      - {series: 'adapter_partition_bytes{job="etcd-adapter",instance="a1:2381",partition="events"}', values: 10x9 1000x50}
      - {series: 'adapter_partition_quota_bytes{job="etcd-adapter",instance="a1:2381",partition="events"}', values: 1000x60}
      - {series: 'adapter_partition_bytes{job="etcd-adapter",instance="a1:2381",partition="pods"}', values: 10x39 1100x20}
      - {series: 'adapter_partition_quota_bytes{job="etcd-adapter",instance="a1:2381",partition="pods"}', values: 1000x60}
    alert_rule_test:
      - {eval_time: 5m30s, alertname: EtcdAdapterPartitionFull, exp_alerts: []}
      - {eval_time: 6m, alertname: EtcdAdapterPartitionFull, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", partition: events, severity: warning},
           exp_annotations: {summary: "a1:2381: the partition events refuses new keys",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterpartitionfull"}}]}
      - {eval_time: 21m, alertname: EtcdAdapterPartitionFull, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", partition: events, severity: warning},
           exp_annotations: {summary: "a1:2381: the partition events refuses new keys",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterpartitionfull"}},
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", partition: pods, severity: warning},
           exp_annotations: {summary: "a1:2381: the partition pods refuses new keys",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterpartitionfull"}}]}
      - {eval_time: 15m, alertname: EtcdAdapterQuota, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", partition: events, severity: warning},
           exp_annotations: {summary: "a1:2381: 80 % of the quota of events is used",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterquota"}}]}

  - name: from 5m on, the writes are near the limit of the tier, and the table is invalid
    interval: 30s
    input_series:
      - {series: 'adapter_tier_usage_ratio{job="etcd-adapter",instance="a1:2381",tier="small",dimension="writes"}', values: 0.2x9 0.75x40}
      - {series: 'adapter_tier_usage_ratio{job="etcd-adapter",instance="a1:2381",tier="small",dimension="bytes"}', values: 0.69x50}
      - {series: 'adapter_trouble{job="etcd-adapter",instance="a1:2381",trouble="partition-table"}', values: _x10 1x40}
    alert_rule_test:
      - {eval_time: 19m30s, alertname: EtcdAdapterTierUsage, exp_alerts: []}
      - {eval_time: 20m, alertname: EtcdAdapterTierUsage, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", tier: small, dimension: writes, severity: warning},
           exp_annotations: {summary: "a1:2381: 70 % of the tier small is used: writes",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadaptertierusage"}}]}
      - {eval_time: 4m, alertname: EtcdAdapterPartitionTable, exp_alerts: []}
      - {eval_time: 6m, alertname: EtcdAdapterPartitionTable, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", trouble: partition-table, severity: warning},
           exp_annotations: {summary: "a1:2381: the partition table is invalid, and is ignored",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterpartitiontable"}}]}

  - name: the quota of 2 MiB fills up from 5m on; the second adapter has none
    interval: 30s
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd-adapter",instance="a1:2381"}', values: 46112x9 1946234x40 13953x10}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd-adapter",instance="a1:2381"}', values: 2097152x60}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd-adapter",instance="a2:2381"}', values: 1946234x60}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd-adapter",instance="a2:2381"}', values: -1x60}
    alert_rule_test:
      - {eval_time: 14m30s, alertname: EtcdAdapterQuota, exp_alerts: []}
      - {eval_time: 15m, alertname: EtcdAdapterQuota, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", severity: warning},
           exp_annotations: {summary: "a1:2381: 80 % of the quota is used",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterquota"}}]}
      - {eval_time: 26m, alertname: EtcdAdapterQuota, exp_alerts: []}

  - name: a partition is at 90 %, and so is the quota that etcd's metrics show
    interval: 1m
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="etcd-adapter",instance="a1:2381"}', values: 1800x15}
      - {series: 'etcd_server_quota_backend_bytes{job="etcd-adapter",instance="a1:2381"}', values: 2000x15}
      - {series: 'adapter_partition_bytes{job="etcd-adapter",instance="a1:2381",partition="pods"}', values: 900x15}
      - {series: 'adapter_partition_quota_bytes{job="etcd-adapter",instance="a1:2381",partition="pods"}', values: 1000x15}
    alert_rule_test:
      - {eval_time: 15m, alertname: EtcdAdapterQuota, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", partition: pods, severity: warning},
           exp_annotations: {summary: "a1:2381: 80 % of the quota of pods is used",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterquota"}}]}

  - name: a store's tmpfs of 3 GiB fills up from 5m on, and is enlarged at 15m; writes would stop at 461 MiB
    interval: 30s
    input_series:
      - {series: 'adapter_store_free_bytes{job="etcd-adapter",instance="a1:2381"}', values: 1073741824x9 838860800x19 4060086272x9}
      - {series: 'adapter_store_reserve_bytes{job="etcd-adapter",instance="a1:2381"}', values: 483183810x29 966367635x9}
    alert_rule_test:
      - {eval_time: 5m30s, alertname: EtcdAdapterDiskFilling, exp_alerts: []}
      - {eval_time: 6m, alertname: EtcdAdapterDiskFilling, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", severity: warning},
           exp_annotations: {summary: "a1:2381: the store's file system has only 800MiB free",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterdiskfilling"}}]}
      - {eval_time: 15m, alertname: EtcdAdapterDiskFilling, exp_alerts: []}

  - name: an adapter process ends at one entry again and again, until it gets past it at 7m
    interval: 30s
    input_series:
      - {series: 'adapter_unplanned_restarts_total{job="etcd-adapter",instance="a1:2381"}', values: 0x9 1 2 3 4x200}
      - {series: 'adapter_ends_at_one_position{job="etcd-adapter",instance="a1:2381"}', values: 0x9 1 2 3 3 0x200}
    alert_rule_test:
      - {eval_time: 4m30s, alertname: EtcdAdapterRestarts, exp_alerts: []}
      - {eval_time: 5m, alertname: EtcdAdapterRestarts, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", severity: warning},
           exp_annotations: {summary: "a1:2381: the adapter process failed, and was restarted",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterrestarts"}}]}
      - {eval_time: 1h10m, alertname: EtcdAdapterRestarts, exp_alerts: []}
      - {eval_time: 5m, alertname: EtcdAdapterEndsAtOnePosition, exp_alerts: []}
      - {eval_time: 6m, alertname: EtcdAdapterEndsAtOnePosition, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", severity: warning},
           exp_annotations: {summary: "a1:2381: the adapter process ended 3 times at one position",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterendsatoneposition"}}]}
      - {eval_time: 8m, alertname: EtcdAdapterEndsAtOnePosition, exp_alerts: []}

  - name: an adapter differs from the others from 5m on, and rebuilds its store
    interval: 1m
    input_series:
      - {series: 'adapter_disagrees{job="etcd-adapter",instance="a1:2381"}', values: 0x4 1 0x60}
      - {series: 'adapter_replays_total{job="etcd-adapter",instance="a1:2381"}', values: 0x5 1x60}
    alert_rule_test:
      - {eval_time: 4m, alertname: EtcdAdapterDisagrees, exp_alerts: []}
      - {eval_time: 5m, alertname: EtcdAdapterDisagrees, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", severity: critical},
           exp_annotations: {summary: "a1:2381: its state differs from another adapter's",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterdisagrees"}}]}
      - {eval_time: 1h, alertname: EtcdAdapterDisagrees, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", severity: critical},
           exp_annotations: {summary: "a1:2381: its state differs from another adapter's",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterdisagrees"}}]}

  - name: an adapter's certificate for the journal ends in two weeks and 10 minutes, and its successor cannot be used
    interval: 1m
    input_series:
      - {series: 'adapter_tls_certificate_expiry_seconds{job="etcd-adapter",instance="a1:2381",certificate="journal-cert-file"}', values: 1210200x40}
      - {series: 'adapter_trouble{job="etcd-adapter",instance="a1:2381",trouble="reload-failed"}', values: _x15 1x9 stale}
    alert_rule_test:
      - {eval_time: 9m, alertname: EtcdAdapterCertificateExpires, exp_alerts: []}
      - {eval_time: 11m, alertname: EtcdAdapterCertificateExpires, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", certificate: journal-cert-file, severity: warning},
           exp_annotations: {summary: "a1:2381: the certificate of --journal-cert-file ends within two weeks",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadaptercertificateexpires"}}]}
      - {eval_time: 14m, alertname: EtcdAdapterReloadFailed, exp_alerts: []}
      - {eval_time: 15m, alertname: EtcdAdapterReloadFailed, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", trouble: reload-failed, severity: warning},
           exp_annotations: {summary: "a1:2381: changed certificates cannot be used",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterreloadfailed"}}]}
      - {eval_time: 26m, alertname: EtcdAdapterReloadFailed, exp_alerts: []}

  - name: the supervisor of an adapter hangs, and another adapter needs a newer release
    interval: 30s
    input_series:
      - {series: 'adapter_trouble{job="etcd-adapter",instance="a1:2381",trouble="supervisor-hangs"}', values: _x9 1x20 stale}
      - {series: 'adapter_trouble{job="etcd-adapter",instance="a2:2381",trouble="upgrade-needed"}', values: _x9 1x20 stale}
    alert_rule_test:
      - {eval_time: 5m, alertname: EtcdAdapterSupervisorHangs, exp_alerts: []}
      - {eval_time: 6m, alertname: EtcdAdapterSupervisorHangs, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", trouble: supervisor-hangs, severity: warning},
           exp_annotations: {summary: "a1:2381: the supervisor hangs, so nothing would restart the adapter",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadaptersupervisorhangs"}}]}
      - {eval_time: 6m, alertname: EtcdAdapterUpgradeNeeded, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a2:2381", trouble: upgrade-needed, severity: warning},
           exp_annotations: {summary: "a2:2381: an entry needs a newer release",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterupgradeneeded"}}]}
      - {eval_time: 16m, alertname: EtcdAdapterUpgradeNeeded, exp_alerts: []}

  - name: a command fails because of a bug, and an answer is dropped
    interval: 30s
    input_series:
      - {series: 'adapter_command_panics_total{job="etcd-adapter",instance="a1:2381"}', values: 0x9 1x200}
      - {series: 'adapter_answers_lost_total{job="etcd-adapter",instance="a1:2381"}', values: 0x9 1x200}
    alert_rule_test:
      - {eval_time: 4m, alertname: EtcdAdapterBug, exp_alerts: []}
      - {eval_time: 5m, alertname: EtcdAdapterBug, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", severity: warning},
           exp_annotations: {summary: "a1:2381: a command failed because of a bug",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterbug"}}]}
      - {eval_time: 5m, alertname: EtcdAdapterAnswersDropped, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", severity: warning},
           exp_annotations: {summary: "a1:2381: clients read too slowly or ask for too much at once",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapteranswersdropped"}}]}
      - {eval_time: 16m, alertname: EtcdAdapterAnswersDropped, exp_alerts: []}

  - name: the archiver cannot write from 10m on, and is down from 40m on
    interval: 1m
    input_series:
      - {series: 'up{job="etcd-archive",instance="backup:2384"}', values: 1x39 0x30}
      - {series: 'archive_last_entry_timestamp_seconds{job="etcd-archive",instance="backup:2384"}', values: 0+60x10 600x28 stale}
      - {series: 'archive_failures_total{job="etcd-archive",instance="backup:2384"}', values: 0x9 0+1x29 stale}
    alert_rule_test:
      - {eval_time: 24m, alertname: ArchiveBehind, exp_alerts: []}
      - {eval_time: 26m, alertname: ArchiveBehind, exp_alerts: [
          {exp_labels: {job: etcd-archive, instance: "backup:2384", severity: warning},
           exp_annotations: {summary: "backup:2384: the last restorable moment is 16m 0s old",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archivebehind"}}]}
      - {eval_time: 11m, alertname: ArchiveFails, exp_alerts: []}
      - {eval_time: 20m, alertname: ArchiveFails, exp_alerts: [
          {exp_labels: {job: etcd-archive, instance: "backup:2384", severity: warning},
           exp_annotations: {summary: "backup:2384: archiving fails again and again",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archivefails"}}]}
      - {eval_time: 44m, alertname: ArchiverDown, exp_alerts: []}
      - {eval_time: 45m, alertname: ArchiverDown, exp_alerts: [
          {exp_labels: {job: etcd-archive, instance: "backup:2384", severity: warning},
           exp_annotations: {summary: "archiver backup:2384 does not answer: nothing is archived",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archiverdown"}}]}

  - name: an adapter meets a fork at 5m, which ends at 10m
    interval: 1m
    input_series:
      - {series: 'adapter_trouble{job="etcd-adapter",instance="a1:2381",trouble="forked"}', values: 0x4 1x4 0x5}
    alert_rule_test:
      - {eval_time: 4m, alertname: EtcdAdapterForked, exp_alerts: []}
      - {eval_time: 5m, alertname: EtcdAdapterForked, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "a1:2381", trouble: forked, severity: critical},
           exp_annotations: {summary: "a1:2381: a fork: wipe nothing",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterforked"}}]}
      - {eval_time: 11m, alertname: EtcdAdapterForked, exp_alerts: []}

  - name: the archiver meets a fork at 5m, which ends at 10m
    interval: 1m
    input_series:
      - {series: 'archive_forked{job="etcd-archive",instance="backup:2384"}', values: 0x4 1x4 0x5}
    alert_rule_test:
      - {eval_time: 4m, alertname: ArchiveForked, exp_alerts: []}
      - {eval_time: 5m, alertname: ArchiveForked, exp_alerts: [
          {exp_labels: {job: etcd-archive, instance: "backup:2384", severity: critical},
           exp_annotations: {summary: "backup:2384: a fork: wipe nothing",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archiveforked"}}]}
      - {eval_time: 11m, alertname: ArchiveForked, exp_alerts: []}

  - name: the journal is created anew at 5m, and replaced by a restore at 10m
    interval: 1m
    input_series:
      - {series: 'archive_refuses_journal{job="etcd-archive",instance="backup:2384"}', values: 0x4 1x4 0x5}
    alert_rule_test:
      - {eval_time: 4m, alertname: ArchiveRefusesJournal, exp_alerts: []}
      - {eval_time: 6m, alertname: ArchiveRefusesJournal, exp_alerts: [
          {exp_labels: {job: etcd-archive, instance: "backup:2384", severity: warning},
           exp_annotations: {summary: "backup:2384: the journal does not continue the archived cluster",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archiverefusesjournal"}}]}
      - {eval_time: 11m, alertname: ArchiveRefusesJournal, exp_alerts: []}

  - name: a recovery is blocked for a moment at 2m and from 5m on, and at 10m loses writes that an adapter then brings
    interval: 1m
    input_series:
      - {series: 'archive_recovery_blocked{job="etcd-archive",instance="backup:2384"}', values: 0 0 1 0 0 1x4 0x70}
      - {series: 'archive_recovery_loss_timestamp_seconds{job="etcd-archive",instance="backup:2384"}', values: 0x9 600x70}
      - {series: 'adapter_kept_stores{job="etcd-adapter",instance="cp1:2381"}', values: 0x19 1x60}
    alert_rule_test:
      - {eval_time: 3m, alertname: ArchiverRecoveryBlocked, exp_alerts: []}
      - {eval_time: 7m, alertname: ArchiverRecoveryBlocked, exp_alerts: [
          {exp_labels: {job: etcd-archive, instance: "backup:2384", severity: critical},
           exp_annotations: {summary: "backup:2384: the journal does not work, and cannot be recovered without a person",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archiverrecoveryblocked"}}]}
      - {eval_time: 9m, alertname: ArchiverRecoveryLostWrites, exp_alerts: []}
      - {eval_time: 10m, alertname: ArchiverRecoveryLostWrites, exp_alerts: [
          {exp_labels: {job: etcd-archive, instance: "backup:2384", severity: critical},
           exp_annotations: {summary: "backup:2384: a recovery has lost acknowledged writes, or may have",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archiverrecoverylostwrites"}}]}
      - {eval_time: 71m, alertname: ArchiverRecoveryLostWrites, exp_alerts: []}
      - {eval_time: 30m, alertname: EtcdAdapterOldStoreCannotContinue, exp_alerts: []}
      - {eval_time: 35m, alertname: EtcdAdapterOldStoreCannotContinue, exp_alerts: [
          {exp_labels: {job: etcd-adapter, instance: "cp1:2381", severity: warning},
           exp_annotations: {summary: "cp1:2381: keeps an old store, which may hold writes that the journal lacks",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapteroldstorecannotcontinue"}}]}

  - name: the first trial restore of an archive, a day after the start, fails
    interval: 1h
    input_series:
      - {series: 'archive_verify_failures_total{job="etcd-archive",instance="backup:2384"}', values: 0x23 1x5}
    alert_rule_test:
      - {eval_time: 23h, alertname: ArchiveTrialFailed, exp_alerts: []}
      - {eval_time: 25h, alertname: ArchiveTrialFailed, exp_alerts: [
          {exp_labels: {job: etcd-archive, instance: "backup:2384", severity: warning},
           exp_annotations: {summary: "backup:2384: a trial restore of the archive failed",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archivetrialfailed"}}]}

  - name: an archiver was down for days, starts at 3m, and finds that entries were trimmed meanwhile
    interval: 30s
    input_series:
      - {series: 'archive_gaps_total{job="etcd-archive",instance="backup:2384"}', values: _x6 1x20}
    alert_rule_test:
      - {eval_time: 2m, alertname: ArchiveGap, exp_alerts: []}
      - {eval_time: 4m, alertname: ArchiveGap, exp_alerts: [
          {exp_labels: {job: etcd-archive, instance: "backup:2384", severity: warning},
           exp_annotations: {summary: "backup:2384: the archive has lost objects, or never got some entries",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archivegap"}}]}

  - name: an adapter is reloaded at 5m
    interval: 1m
    input_series:
      - {series: 'adapter_starts_total{job="etcd-adapter",instance="a1:2381"}', values: 1x4 2x5}
      - {series: 'adapter_unplanned_restarts_total{job="etcd-adapter",instance="a1:2381"}', values: 0x10}
    alert_rule_test:
      - {eval_time: 7m, alertname: EtcdAdapterRestarts, exp_alerts: []}

  - name: an archiver has archived nothing since its start
    interval: 1m
    input_series:
      - {series: 'archive_last_entry_timestamp_seconds{job="etcd-archive",instance="backup:2384"}', values: 0x10}
    alert_rule_test:
      - {eval_time: 4m, alertname: ArchiveBehind, exp_alerts: []}
      - {eval_time: 6m, alertname: ArchiveBehind, exp_alerts: [
          {exp_labels: {job: etcd-archive, instance: "backup:2384", severity: warning},
           exp_annotations: {summary: "backup:2384: no moment is known to be restorable",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archivebehind"}}]}

  - name: neither a healthy cluster nor healthy adapters for events hide an outage
    interval: 1m
    input_series:
      - {series: 'up{job="etcd-adapter",cluster="good",instance="a1"}', values: 1x10}
      - {series: 'adapter_build_info{job="etcd-adapter",cluster="good",instance="a1"}', values: 1x10}
      - {series: 'adapter_view_age_seconds{job="etcd-adapter",cluster="good",instance="a1"}', values: 1x10}
      - {series: 'grpc_server_started_total{job="etcd-adapter",cluster="good",instance="a1",grpc_service="etcdserverpb.KV",grpc_type="unary"}', values: 0+600000x10}
      - {series: 'adapter_kv_calls_failed_total{job="etcd-adapter",cluster="good",instance="a1"}', values: 0+60x10}
      - {series: 'adapter_partition_refusals_total{job="etcd-adapter",cluster="good",instance="a1",partition="events"}', values: 0+60x10}
      - {series: 'up{job="etcd-adapter",cluster="bad",instance="a1"}', values: 1x10}
      - {series: 'adapter_build_info{job="etcd-adapter",cluster="bad",instance="a1"}', values: 1x10}
      - {series: 'adapter_view_age_seconds{job="etcd-adapter",cluster="bad",instance="a1"}', values: 30x10}
      - {series: 'adapter_view_age_seconds{job="etcd-adapter-events",cluster="bad",instance="a1"}', values: 1x10}
      - {series: 'grpc_server_started_total{job="etcd-adapter",cluster="bad",instance="a1",grpc_service="etcdserverpb.KV",grpc_type="unary"}', values: 0+60x10}
      - {series: 'adapter_kv_calls_failed_total{job="etcd-adapter",cluster="bad",instance="a1"}', values: 0+60x10}
      - {series: 'up{job="etcd-adapter",cluster="dead",instance="a1"}', values: 0x10}
    alert_rule_test:
      - {eval_time: 8m, alertname: EtcdRequestsFailing, exp_alerts: [
          {exp_labels: {job: etcd-adapter, cluster: bad, severity: critical},
           exp_annotations: {summary: "100% of reads and writes fail",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdrequestsfailing"}}]}
      - {eval_time: 8m, alertname: EtcdAllAdaptersStale, exp_alerts: [
          {exp_labels: {job: etcd-adapter, cluster: bad, severity: critical},
           exp_annotations: {summary: "no adapter keeps up with the journal: writes and linearizable reads wait",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdalladaptersstale"}}]}
      - {eval_time: 8m, alertname: EtcdNoAdapter, exp_alerts: [
          {exp_labels: {job: etcd-adapter, cluster: dead, severity: critical},
           exp_annotations: {summary: "no adapter answers: clients can neither read nor write",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdnoadapter"}}]}

  - name: under kube-prometheus-stack, one cluster is stale, one is down, and one still runs stock etcd
    interval: 1m
    input_series:
      - {series: 'up{job="kube-etcd",cluster="bad",instance="m1"}', values: 1x10}
      - {series: 'adapter_build_info{job="kube-etcd",cluster="bad",instance="m1"}', values: 1x10}
      - {series: 'adapter_view_age_seconds{job="kube-etcd",cluster="bad",instance="m1"}', values: 30x10}
      - {series: 'grpc_server_started_total{job="kube-etcd",cluster="bad",instance="m1",grpc_service="etcdserverpb.KV",grpc_type="unary"}', values: 0+60x10}
      - {series: 'adapter_kv_calls_failed_total{job="kube-etcd",cluster="bad",instance="m1"}', values: 0+60x10}
      - {series: 'up{job="kube-etcd",cluster="dead",instance="m1"}', values: 0x10}
      - {series: 'up{job="journal-archive",cluster="dead",instance="m1"}', values: 0x10}
      - {series: 'up{job="kube-etcd",cluster="stock",instance="m1"}', values: 1x10}
    alert_rule_test:
      - {eval_time: 8m, alertname: EtcdRequestsFailing, exp_alerts: [
          {exp_labels: {job: kube-etcd, cluster: bad, severity: critical},
           exp_annotations: {summary: "100% of reads and writes fail",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdrequestsfailing"}}]}
      - {eval_time: 8m, alertname: EtcdAllAdaptersStale, exp_alerts: [
          {exp_labels: {job: kube-etcd, cluster: bad, severity: critical},
           exp_annotations: {summary: "no adapter keeps up with the journal: writes and linearizable reads wait",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdalladaptersstale"}}]}
      - {eval_time: 8m, alertname: EtcdNoAdapter, exp_alerts: [
          {exp_labels: {job: kube-etcd, cluster: dead, severity: critical},
           exp_annotations: {summary: "no adapter answers: clients can neither read nor write",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdnoadapter"}}]}
      - {eval_time: 8m, alertname: EtcdAdapterDown, exp_alerts: [
          {exp_labels: {job: kube-etcd, cluster: dead, instance: m1, severity: warning},
           exp_annotations: {summary: "adapter m1 does not answer",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdadapterdown"}}]}
      - {eval_time: 8m, alertname: ArchiverDown, exp_alerts: [
          {exp_labels: {job: journal-archive, cluster: dead, instance: m1, severity: warning},
           exp_annotations: {summary: "archiver m1 does not answer: nothing is archived",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archiverdown"}}]}

  - name: healthy main adapters hide no outage of pods or leases, and an outage of events does not page
    interval: 1m
    input_series:
      - {series: 'up{job="etcd-adapter",instance="a1"}', values: 1x10}
      - {series: 'adapter_build_info{job="etcd-adapter",instance="a1"}', values: 1x10}
      - {series: 'adapter_view_age_seconds{job="etcd-adapter",instance="a1"}', values: 1x10}
      - {series: 'grpc_server_started_total{job="etcd-adapter",instance="a1",grpc_service="etcdserverpb.KV",grpc_type="unary"}', values: 0+600000x10}
      - {series: 'adapter_kv_calls_failed_total{job="etcd-adapter",instance="a1"}', values: 0x10}
      - {series: 'up{job="etcd-adapter-pods",instance="a1"}', values: 0x10}
      - {series: 'up{job="etcd-adapter-events",instance="a1"}', values: 0x10}
      - {series: 'adapter_build_info{job="etcd-adapter-leases",instance="a1"}', values: 1x10}
      - {series: 'adapter_view_age_seconds{job="etcd-adapter-leases",instance="a1"}', values: 30x10}
      - {series: 'grpc_server_started_total{job="etcd-adapter-leases",instance="a1",grpc_service="etcdserverpb.KV",grpc_type="unary"}', values: 0+600x10}
      - {series: 'adapter_kv_calls_failed_total{job="etcd-adapter-leases",instance="a1"}', values: 0+600x10}
      - {series: 'up{job="etcd-archive",instance="b1"}', values: 1x10}
      - {series: 'up{job="etcd-archive-pods",instance="b1"}', values: 0x10}
    alert_rule_test:
      - {eval_time: 8m, alertname: EtcdNoAdapter, exp_alerts: [
          {exp_labels: {job: etcd-adapter-pods, severity: critical},
           exp_annotations: {summary: "no adapter answers: clients can neither read nor write",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdnoadapter"}}]}
      - {eval_time: 8m, alertname: EtcdAllAdaptersStale, exp_alerts: [
          {exp_labels: {job: etcd-adapter-leases, severity: critical},
           exp_annotations: {summary: "no adapter keeps up with the journal: writes and linearizable reads wait",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdalladaptersstale"}}]}
      - {eval_time: 8m, alertname: EtcdRequestsFailing, exp_alerts: [
          {exp_labels: {job: etcd-adapter-leases, severity: critical},
           exp_annotations: {summary: "100% of reads and writes fail",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdrequestsfailing"}}]}
      - {eval_time: 8m, alertname: ArchiverDown, exp_alerts: [
          {exp_labels: {job: etcd-archive-pods, instance: b1, severity: warning},
           exp_annotations: {summary: "archiver b1 does not answer: nothing is archived",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#archiverdown"}}]}

  - name: in a split cluster, an API server uses the wrong port of a1, and a tool uses that of a2 once
    interval: 30s
    input_series:
      - {series: 'up{job="etcd-adapter-pods",cluster="split",instance="a1"}', values: 1x20}
      - {series: 'grpc_server_handled_total{job="etcd-adapter",cluster="split",instance="a1",grpc_service="etcdserverpb.KV",grpc_code="FailedPrecondition"}', values: 0+1x20}
      - {series: 'grpc_server_handled_total{job="etcd-adapter",cluster="split",instance="a2",grpc_service="etcdserverpb.KV",grpc_code="FailedPrecondition"}', values: 0 100x19}
      - {series: 'grpc_server_handled_total{job="etcd-adapter",cluster="whole",instance="a1",grpc_service="etcdserverpb.KV",grpc_code="FailedPrecondition"}', values: 0+1x20}
    alert_rule_test:
      - {eval_time: 4m, alertname: EtcdWrongPort, exp_alerts: []}
      - {eval_time: 6m, alertname: EtcdWrongPort, exp_alerts: [
          {exp_labels: {job: etcd-adapter, cluster: split, instance: a1, severity: warning},
           exp_annotations: {summary: "a1: a client asks for keys of another journal: check --etcd-servers-overrides",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#etcdwrongport"}}]}
