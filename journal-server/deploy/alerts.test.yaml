# Tests of the rules in alerts.yaml, with metrics as they are during such faults:
#
#     promtool test rules alerts.test.yaml
#
# Every alert has a case in which it fires, and one in which it does not. `1x10` is a value and ten repetitions, 30 s apart.
rule_files: [alerts.yaml]
evaluation_interval: 30s
tests:
  - name: a follower is down from 5m on
    interval: 30s
    input_series:
      - {series: 'up{job="journal",instance="n1:7401"}', values: 1x40}
      - {series: 'up{job="journal",instance="n2:7401"}', values: 1x40}
      - {series: 'up{job="journal",instance="n3:7401"}', values: 1x9 0x30}
      - {series: 'journal_leads{job="journal",instance="n1:7401",journal="3"}', values: 1x40}
      - {series: 'journal_leads{job="journal",instance="n2:7401",journal="3"}', values: 0x40}
      - {series: 'journal_leads{job="journal",instance="n3:7401",journal="3"}', values: 0x9 stale}
      - {series: 'journal_start_position{job="journal",instance="n1:7401",journal="3"}', values: 1x40}
      - {series: 'journal_start_position{job="journal",instance="n2:7401",journal="3"}', values: 1x40}
      - {series: 'journal_start_position{job="journal",instance="n3:7401",journal="3"}', values: 1x9 stale}
      - {series: 'journal_peer_lag_positions{job="journal",instance="n1:7401",journal="3",peer="n2"}', values: 0 1 0 2 1 0x35}
      - {series: 'journal_peer_lag_positions{job="journal",instance="n1:7401",journal="3",peer="n3"}', values: 0x9 0+1500x30}
      - {series: 'journal_info{job="journal",instance="n1:7401",journal="3",name="kubernetes"}', values: 1x40}
      - {series: 'journal_info{job="journal",instance="n1:7401",journal="3",name="kubernetes.filling-3"}', values: 0x40}
    alert_rule_test:
      - {eval_time: 6m30s, alertname: JournalNodeDown, exp_alerts: []}
      - {eval_time: 7m, alertname: JournalNodeDown, exp_alerts: [
          {exp_labels: {job: journal, instance: "n3:7401", severity: warning},
           exp_annotations: {summary: "journal node n3:7401 does not answer",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalnodedown"}}]}
      - {eval_time: 20m, alertname: JournalNoLeader, exp_alerts: []}
      - {eval_time: 13m, alertname: JournalFollowerBehind, exp_alerts: []}
      - {eval_time: 15m, alertname: JournalFollowerBehind, exp_alerts: [
          {exp_labels: {job: journal, instance: "n1:7401", journal: "3", name: kubernetes, peer: n3, severity: warning},
           exp_annotations: {summary: "n3 is 30000 positions behind in journal kubernetes",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalfollowerbehind"}}]}

  - name: a majority is down from 5m on, and the last node from 15m on
    interval: 30s
    input_series:
      - {series: 'up{job="journal",instance="n1:7401"}', values: 1x9 0x40}
      - {series: 'up{job="journal",instance="n2:7401"}', values: 1x29 0x20}
      - {series: 'up{job="journal",instance="n3:7401"}', values: 1x9 0x40}
      - {series: 'journal_leads{job="journal",instance="n1:7401",journal="3"}', values: 1x9 stale}
      - {series: 'journal_leads{job="journal",instance="n2:7401",journal="3"}', values: 0x29 stale}
      - {series: 'journal_leads{job="journal",instance="n3:7401",journal="3"}', values: 0x9 stale}
      - {series: 'journal_start_position{job="journal",instance="n1:7401",journal="3"}', values: 1x9 stale}
      - {series: 'journal_start_position{job="journal",instance="n2:7401",journal="3"}', values: 1x29 stale}
      - {series: 'journal_start_position{job="journal",instance="n3:7401",journal="3"}', values: 1x9 stale}
      - {series: 'journal_info{job="journal",instance="n1:7401",journal="3",name="kubernetes"}', values: 1x9 stale}
      - {series: 'journal_info{job="journal",instance="n2:7401",journal="3",name="kubernetes"}', values: 1x29 stale}
    alert_rule_test:
      - {eval_time: 5m30s, alertname: JournalNoLeader, exp_alerts: []}
      - {eval_time: 6m, alertname: JournalNoLeader, exp_alerts: [
          {exp_labels: {job: journal, journal: "3", name: kubernetes, severity: warning},
           exp_annotations: {summary: "journal kubernetes has no leader: its writes wait",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalnoleader"}}]}
      - {eval_time: 16m, alertname: JournalNoLeader, exp_alerts: [
          {exp_labels: {job: journal, severity: warning},
           exp_annotations: {summary: "the journal has no leader: its writes wait",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalnoleader"}}]}

  - name: a journal was deleted at 5m, and the nodes still export it
    interval: 30s
    input_series:
      - {series: 'journal_leads{job="journal",instance="n1:7401",journal="5"}', values: 1x9 0x20}
      - {series: 'journal_leads{job="journal",instance="n2:7401",journal="5"}', values: 0x30}
      - {series: 'journal_start_position{job="journal",instance="n1:7401",journal="5"}', values: 1x9 0x20}
      - {series: 'journal_start_position{job="journal",instance="n2:7401",journal="5"}', values: 1x9 0x20}
      - {series: 'journal_info{job="journal",instance="n1:7401",journal="5",name="audit"}', values: 1x9 0x20}
    alert_rule_test:
      - {eval_time: 10m, alertname: JournalNoLeader, exp_alerts: []}

  - name: a disk of 96 MiB fills up from 5m on, and is emptied at 25m
    interval: 30s
    input_series:
      - {series: 'journal_disk_total_bytes{job="journal",instance="n3:7401"}', values: 100663296x60}
      - {series: 'journal_disk_free_bytes{job="journal",instance="n3:7401"}', values: 97030144x9 30208000x19 13058048x19 94298112x10}
      - {series: 'journal_space_level{job="journal",instance="n3:7401"}', values: 0x29 2x19 0x10}
    alert_rule_test:
      - {eval_time: 14m30s, alertname: JournalDiskFilling, exp_alerts: []}
      - {eval_time: 15m, alertname: JournalDiskFilling, exp_alerts: [
          {exp_labels: {job: journal, instance: "n3:7401", severity: warning},
           exp_annotations: {summary: "n3:7401: under a third of the disk, or hardly an inode, is free",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journaldiskfilling"}}]}
      - {eval_time: 14m30s, alertname: JournalDiskLow, exp_alerts: []}
      - {eval_time: 15m, alertname: JournalDiskLow, exp_alerts: [
          {exp_labels: {job: journal, instance: "n3:7401", severity: warning},
           exp_annotations: {summary: "n3:7401: disk space low, entries are refused there",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journaldisklow"}}]}
      - {eval_time: 26m, alertname: JournalDiskFilling, exp_alerts: []}
      - {eval_time: 26m, alertname: JournalDiskLow, exp_alerts: []}

  - name: syncs take 1.5 s from 5m to 10m, and for one moment at 2m
    interval: 30s
    input_series:
      - {series: 'journal_disk_health{job="journal",instance="n3:7401"}', values: 0x3 2 1 0x3 2x9 1 0x10}
    alert_rule_test:
      - {eval_time: 2m30s, alertname: JournalDiskSlow, exp_alerts: []}
      - {eval_time: 6m, alertname: JournalDiskSlow, exp_alerts: [
          {exp_labels: {job: journal, instance: "n3:7401", severity: warning},
           exp_annotations: {summary: "n3:7401: syncs take over a second",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journaldiskslow"}}]}
      - {eval_time: 10m, alertname: JournalDiskSlow, exp_alerts: []}

  - name: an entry is damaged, and repaired when the other nodes are back
    interval: 30s
    input_series:
      - {series: 'journal_segment_damaged_frames_found_total{job="journal",instance="n3:7401",journal="3"}', values: 0x9 1x20}
      - {series: 'journal_segment_damaged_segments{job="journal",instance="n3:7401",journal="3"}', values: 0x9 1x9 0x20}
    alert_rule_test:
      - {eval_time: 4m, alertname: JournalDiskLosesData, exp_alerts: []}
      - {eval_time: 5m, alertname: JournalDiskLosesData, exp_alerts: [
          {exp_labels: {job: journal, instance: "n3:7401", journal: "3", severity: warning},
           exp_annotations: {summary: "n3:7401: the disk lost synced data",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journaldisklosesdata"}}]}
      - {eval_time: 5m30s, alertname: JournalDamaged, exp_alerts: []}
      - {eval_time: 6m, alertname: JournalDamaged, exp_alerts: [
          {exp_labels: {job: journal, instance: "n3:7401", journal: "3", severity: critical},
           exp_annotations: {summary: "n3:7401: damaged entries are not repaired",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journaldamaged"}}]}
      - {eval_time: 10m, alertname: JournalDamaged, exp_alerts: []}

  - name: a node was down for days, and finds damage when it starts at 3m
    interval: 30s
    input_series:
      - {series: 'journal_segment_damaged_frames_found_total{job="journal",instance="n3:7401",journal="3"}', values: _x6 1x20}
    alert_rule_test:
      - {eval_time: 4m, alertname: JournalDiskLosesData, exp_alerts: [
          {exp_labels: {job: journal, instance: "n3:7401", journal: "3", severity: warning},
           exp_annotations: {summary: "n3:7401: the disk lost synced data",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journaldisklosesdata"}}]}

  - name: no adapter finishes a checkpoint, while one node lacks the last one
    interval: 1m
    input_series:
      - {series: 'journal_checkpoint_bytes{job="journal",instance="n1:7401",journal="3"}', values: 20000000x60}
      - {series: 'journal_checkpoint_tail_bytes{job="journal",instance="n1:7401",journal="3"}', values: 0+60000000x60}
      - {series: 'journal_checkpoint_trim_waits{job="journal",instance="n1:7401",journal="3"}', values: 0x4 1x55}
      - {series: 'journal_info{job="journal",instance="n1:7401",journal="3",name="kubernetes"}', values: 1x60}
    alert_rule_test:
      - {eval_time: 24m, alertname: JournalNoCheckpoint, exp_alerts: []}
      - {eval_time: 26m, alertname: JournalNoCheckpoint, exp_alerts: [
          {exp_labels: {job: journal, instance: "n1:7401", journal: "3", name: kubernetes, severity: warning},
           exp_annotations: {summary: "journal kubernetes: no checkpoint covers the last 1.453GiB of entries",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalnocheckpoint"}}]}
      - {eval_time: 34m, alertname: JournalTrimWaits, exp_alerts: []}
      - {eval_time: 35m, alertname: JournalTrimWaits, exp_alerts: [
          {exp_labels: {job: journal, instance: "n1:7401", journal: "3", name: kubernetes, severity: warning},
           exp_annotations: {summary: "journal kubernetes is not trimmed: a node lacks its checkpoint",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journaltrimwaits"}}]}

  - name: all nodes are restarted one after the other, and later one of them again and again
    interval: 30s
    input_series:
      - {series: 'journal_leader_changes_total{job="journal",instance="n1:7401",journal="3"}', values: 1x9 2 2 3 3 4x60 5 5 6 6 7 7 8x40}
      - {series: 'journal_leader_changes_total{job="journal",instance="n1:7401",journal="checkpoints"}', values: 0+1x120}
      - {series: 'journal_info{job="journal",instance="n1:7401",journal="3",name="kubernetes"}', values: 1x120}
    alert_rule_test:
      - {eval_time: 10m, alertname: JournalLeaderChanges, exp_alerts: []}
      - {eval_time: 42m, alertname: JournalLeaderChanges, exp_alerts: [
          {exp_labels: {job: journal, instance: "n1:7401", journal: "3", name: kubernetes, severity: warning},
           exp_annotations: {summary: "journal kubernetes changes its leader again and again",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalleaderchanges"}}]}

  - name: a certificate ends in two weeks and 10 minutes, and its successors, which came at 15m and 40m, cannot be used
    interval: 1m
    input_series:
      - {series: 'journal_tls_certificate_expiry_seconds{job="journal",instance="n1:7401"}', values: 1210200x80}
      - {series: 'journal_reload_failures_total{job="journal",instance="n1:7401"}', values: _x15 1x24 2x40}
    alert_rule_test:
      - {eval_time: 9m, alertname: JournalCertificateExpires, exp_alerts: []}
      - {eval_time: 11m, alertname: JournalCertificateExpires, exp_alerts: [
          {exp_labels: {job: journal, instance: "n1:7401", severity: warning},
           exp_annotations: {summary: "n1:7401: the certificate ends within two weeks",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalcertificateexpires"}}]}
      - {eval_time: 14m, alertname: JournalReloadFailed, exp_alerts: []}
      - {eval_time: 15m, alertname: JournalReloadFailed, exp_alerts: [
          {exp_labels: {job: journal, instance: "n1:7401", severity: warning},
           exp_annotations: {summary: "n1:7401: changed certificates or rules cannot be used",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalreloadfailed"}}]}
      - {eval_time: 35m, alertname: JournalReloadFailed, exp_alerts: []}
      - {eval_time: 41m, alertname: JournalReloadFailed, exp_alerts: [
          {exp_labels: {job: journal, instance: "n1:7401", severity: warning},
           exp_annotations: {summary: "n1:7401: changed certificates or rules cannot be used",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalreloadfailed"}}]}
      - {eval_time: 1h, alertname: JournalReloadFailed, exp_alerts: []}

  - name: calls panic on a node at 5m and at 90m, and the counter does not exist before the first panic
    interval: 1m
    input_series:
      - {series: 'journal_request_panics_total{job="journal",instance="n1:7401"}', values: _x5 1x84 2x80}
    alert_rule_test:
      - {eval_time: 4m, alertname: JournalBug, exp_alerts: []}
      - {eval_time: 5m, alertname: JournalBug, exp_alerts: [
          {exp_labels: {job: journal, instance: "n1:7401", severity: warning},
           exp_annotations: {summary: "n1:7401: a client's call failed because of a bug",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalbug"}}]}
      - {eval_time: 70m, alertname: JournalBug, exp_alerts: []}
      - {eval_time: 91m, alertname: JournalBug, exp_alerts: [
          {exp_labels: {job: journal, instance: "n1:7401", severity: warning},
           exp_annotations: {summary: "n1:7401: a client's call failed because of a bug",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalbug"}}]}
      - {eval_time: 155m, alertname: JournalBug, exp_alerts: []}

  - name: the disks of one node, then of a majority are nearly full
    interval: 30s
    input_series:
      - {series: 'journal_space_level{job="journal",instance="n1:7401"}', values: 0x40}
      - {series: 'journal_space_level{job="journal",instance="n2:7401"}', values: 0x19 1x20}
      - {series: 'journal_space_level{job="journal",instance="n3:7401"}', values: 0x9 1x30}
      - {series: 'up{job="journal",instance="n1:7401"}', values: 1x40}
      - {series: 'up{job="journal",instance="n2:7401"}', values: 1x40}
      - {series: 'up{job="journal",instance="n3:7401"}', values: 1x40}
    alert_rule_test:
      - {eval_time: 9m, alertname: JournalWritesRefused, exp_alerts: []}
      - {eval_time: 11m, alertname: JournalWritesRefused, exp_alerts: [
          {exp_labels: {job: journal, severity: warning},
           exp_annotations: {summary: "too few nodes have free disk space: writes are refused",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalwritesrefused"}}]}

  - name: two nodes of five are down, then the disk of a third is nearly full
    interval: 30s
    input_series:
      - {series: 'journal_space_level{job="journal",instance="n1:7401"}', values: 0x40}
      - {series: 'journal_space_level{job="journal",instance="n2:7401"}', values: 0x40}
      - {series: 'journal_space_level{job="journal",instance="n3:7401"}', values: 0x19 1x20}
      - {series: 'up{job="journal",instance="n1:7401"}', values: 1x40}
      - {series: 'up{job="journal",instance="n2:7401"}', values: 1x40}
      - {series: 'up{job="journal",instance="n3:7401"}', values: 1x40}
      - {series: 'up{job="journal",instance="n4:7401"}', values: 0x40}
      - {series: 'up{job="journal",instance="n5:7401"}', values: 0x40}
    alert_rule_test:
      - {eval_time: 9m, alertname: JournalWritesRefused, exp_alerts: []}
      - {eval_time: 11m, alertname: JournalWritesRefused, exp_alerts: [
          {exp_labels: {job: journal, severity: warning},
           exp_annotations: {summary: "too few nodes have free disk space: writes are refused",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalwritesrefused"}}]}

  - name: a spare takes the vote of a failed node
    interval: 1m
    input_series:
      - {series: 'journal_exchange_step_seconds{job="journal",instance="n1:7401"}', values: 0x9 600x70}
      - {series: 'journal_exchange_step_seconds{job="journal",instance="n2:7401"}', values: 0x9 600x70}
    alert_rule_test:
      - {eval_time: 9m, alertname: JournalNodeReplaced, exp_alerts: []}
      - {eval_time: 11m, alertname: JournalNodeReplaced, exp_alerts: [
          {exp_labels: {job: journal, severity: warning},
           exp_annotations: {summary: "a journal node is replaced automatically: see journal status",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalnodereplaced"}}]}
      - {eval_time: 71m, alertname: JournalNodeReplaced, exp_alerts: []}

  - name: a node meets a fork at 5m, which ends at 10m
    interval: 1m
    input_series:
      - {series: 'journal_trouble{job="journal",instance="n1:7401",trouble="forked"}', values: 0x4 1x4 0x5}
    alert_rule_test:
      - {eval_time: 4m, alertname: JournalForked, exp_alerts: []}
      - {eval_time: 5m, alertname: JournalForked, exp_alerts: [
          {exp_labels: {job: journal, instance: "n1:7401", trouble: forked, severity: critical},
           exp_annotations: {summary: "n1:7401: a fork: wipe nothing",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalforked"}}]}
      - {eval_time: 11m, alertname: JournalForked, exp_alerts: []}

  - name: a node lost acknowledged entries, and another one needs a newer release
    interval: 30s
    input_series:
      - {series: 'journal_trouble{job="journal",instance="n2:7401",trouble="node-quarantined"}', values: _x9 1x30}
      - {series: 'journal_trouble{job="journal",instance="n3:7401",trouble="upgrade-needed"}', values: _x9 1x20 0x10}
    alert_rule_test:
      - {eval_time: 4m, alertname: JournalNodeQuarantined, exp_alerts: []}
      - {eval_time: 5m, alertname: JournalNodeQuarantined, exp_alerts: [
          {exp_labels: {job: journal, instance: "n2:7401", trouble: node-quarantined, severity: warning},
           exp_annotations: {summary: "n2:7401: the node lost acknowledged entries, and has no vote",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalnodequarantined"}}]}
      - {eval_time: 6m, alertname: JournalUpgradeNeeded, exp_alerts: [
          {exp_labels: {job: journal, instance: "n3:7401", trouble: upgrade-needed, severity: warning},
           exp_annotations: {summary: "n3:7401: an entry needs a newer release",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalupgradeneeded"}}]}
      - {eval_time: 16m, alertname: JournalUpgradeNeeded, exp_alerts: []}

  - name: of three clusters, the healthy one hides no fault of the others
    interval: 1m
    input_series:
      - {series: 'up{job="journal",cluster="good",instance="n1"}', values: 1x10}
      - {series: 'up{job="journal",cluster="good",instance="n2"}', values: 1x10}
      - {series: 'up{job="journal",cluster="good",instance="n3"}', values: 1x10}
      - {series: 'journal_space_level{job="journal",cluster="good",instance="n1"}', values: 0x10}
      - {series: 'journal_space_level{job="journal",cluster="good",instance="n2"}', values: 0x10}
      - {series: 'journal_space_level{job="journal",cluster="good",instance="n3"}', values: 0x10}
      - {series: 'journal_leads{job="journal",cluster="good",instance="n1",journal="3"}', values: 1x10}
      - {series: 'journal_start_position{job="journal",cluster="good",instance="n1",journal="3"}', values: 1x10}
      - {series: 'journal_info{job="journal",cluster="good",instance="n1",journal="3",name="audit"}', values: 1x10}
      - {series: 'up{job="journal",cluster="bad",instance="n1"}', values: 1x10}
      - {series: 'journal_space_level{job="journal",cluster="bad",instance="n1"}', values: 1x10}
      - {series: 'journal_leads{job="journal",cluster="bad",instance="n1",journal="3"}', values: 0x10}
      - {series: 'journal_start_position{job="journal",cluster="bad",instance="n1",journal="3"}', values: 1x10}
      - {series: 'journal_info{job="journal",cluster="bad",instance="n1",journal="3",name="events"}', values: 1x10}
      - {series: 'journal_exchange_step_seconds{job="journal",cluster="bad",instance="n1"}', values: 60x10}
      - {series: 'up{job="journal",cluster="dead",instance="n1"}', values: 0x10}
    alert_rule_test:
      - {eval_time: 5m, alertname: JournalNoLeader, exp_alerts: [
          {exp_labels: {job: journal, cluster: bad, journal: "3", name: events, severity: warning},
           exp_annotations: {summary: "journal events has no leader: its writes wait",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalnoleader"}},
          {exp_labels: {job: journal, cluster: dead, severity: warning},
           exp_annotations: {summary: "the journal has no leader: its writes wait",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalnoleader"}}]}
      - {eval_time: 5m, alertname: JournalWritesRefused, exp_alerts: [
          {exp_labels: {job: journal, cluster: bad, severity: warning},
           exp_annotations: {summary: "too few nodes have free disk space: writes are refused",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalwritesrefused"}}]}
      - {eval_time: 5m, alertname: JournalNodeReplaced, exp_alerts: [
          {exp_labels: {job: journal, cluster: bad, severity: warning},
           exp_annotations: {summary: "a journal node is replaced automatically: see journal status",
             runbook_url: "file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalnodereplaced"}}]}
