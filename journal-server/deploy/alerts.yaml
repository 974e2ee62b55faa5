# Alert rules for Prometheus. docs/reference/alerts.md says what each alert means and what to do.
# They expect the scrape job `journal` (metrics-listen of journal-server).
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
  - name: journal
    rules:
      - alert: JournalNodeDown
        expr: up{job="journal"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "journal node {{ $labels.instance }} does not answer"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalnodedown
      - alert: JournalNoLeader
        # A deleted journal keeps its metrics, all 0, until the nodes restart. Without any node there are no metrics at all.
        expr: >-
          max by (cluster, job, journal, name) (journal_info == 1)
            and on (cluster, job, journal) sum by (cluster, job, journal) (journal_leads and journal_start_position > 0) == 0
          or sum by (cluster, job) (up{job="journal"}) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ with $labels.name }}journal {{ . }}{{ else }}the journal{{ end }} has no leader: its writes wait"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalnoleader
      - alert: JournalDiskFilling
        expr: >-
          journal_disk_free_bytes / journal_disk_total_bytes < 0.33
          or ignoring (trouble) journal_trouble{trouble="disk-filling"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: under a third of the disk, or hardly an inode, is free"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journaldiskfilling
      - alert: JournalDiskLow
        expr: journal_space_level > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: disk space low, entries are refused there"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journaldisklow
      - alert: JournalWritesRefused
        # Fires when a node is short of space, and the nodes that are up and have space are no majority.
        expr: >-
          sum by (cluster, job) (journal_space_level > bool 0) > 0
          and sum by (cluster, job) (journal_space_level == bool 0) * 2 <= count by (cluster, job) (up{job="journal"})
        labels: {severity: warning}
        annotations:
          summary: "too few nodes have free disk space: writes are refused"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalwritesrefused
      - alert: JournalDiskSlow
        expr: journal_disk_health > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: syncs take over a second"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journaldiskslow
      - alert: JournalDamaged
        expr: journal_segment_damaged_segments > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: damaged entries are not repaired"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journaldamaged
      - alert: JournalDiskLosesData
        expr: >-
          increase(journal_segment_damaged_frames_found_total[1d]) > 0
          or (journal_segment_damaged_frames_found_total > 0 unless journal_segment_damaged_frames_found_total offset 1d)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the disk lost synced data"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journaldisklosesdata
      - alert: JournalForked
        expr: journal_trouble{trouble="forked"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: a fork: wipe nothing"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalforked
      - alert: JournalNodeQuarantined
        expr: journal_trouble{trouble="node-quarantined"} > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the node lost acknowledged entries, and has no vote"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalnodequarantined
      - alert: JournalNodeReplaced
        expr: time() - max by (cluster, job) (journal_exchange_step_seconds > 0) < 3600
        labels: {severity: warning}
        annotations:
          summary: "a journal node is replaced automatically: see journal status"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalnodereplaced
      - alert: JournalUpgradeNeeded
        expr: journal_trouble{trouble="upgrade-needed"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: an entry needs a newer release"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalupgradeneeded
      - alert: JournalFollowerBehind
        expr: >-
          (journal_peer_lag_positions > 10000)
          * on (cluster, job, instance, journal) group_left (name) (journal_info == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} is {{ $value }} positions behind in journal {{ $labels.name }}"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalfollowerbehind
      - alert: JournalNoCheckpoint
        expr: >-
          (journal_checkpoint_tail_bytes > 5 * journal_checkpoint_bytes + 512 * 1024 * 1024)
          * on (cluster, job, instance, journal) group_left (name) (journal_info == 1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "journal {{ $labels.name }}: no checkpoint covers the last {{ $value | humanize1024 }}B of entries"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalnocheckpoint
      - alert: JournalTrimWaits
        expr: >-
          (journal_checkpoint_trim_waits > 0)
          * on (cluster, job, instance, journal) group_left (name) (journal_info == 1)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "journal {{ $labels.name }} is not trimmed: a node lacks its checkpoint"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journaltrimwaits
      - alert: JournalLeaderChanges
        # A restart of all nodes, one after the other, changes the leader up to three times, and increase() extrapolates
        # that to a little more than 3. Every new checkpoint elects a leader once.
        expr: >-
          (increase(journal_leader_changes_total{journal!="checkpoints"}[15m]) > 3.5)
          * on (cluster, job, instance, journal) group_left (name)
          topk by (cluster, job, instance, journal) (1, last_over_time(journal_info[15m]) == 1)
        labels: {severity: warning}
        annotations:
          summary: "journal {{ $labels.name }} changes its leader again and again"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalleaderchanges
      - alert: JournalCertificateExpires
        expr: journal_tls_certificate_expiry_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the certificate ends within two weeks"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalcertificateexpires
      - alert: JournalReloadFailed
        expr: >-
          increase(journal_reload_failures_total[10m]) > 0
          or (journal_reload_failures_total > 0 unless journal_reload_failures_total offset 10m)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: changed certificates or rules cannot be used"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalreloadfailed
      - alert: JournalBug
        # A node exports this counter only after its first panic.
        expr: >-
          increase(journal_request_panics_total[1h]) > 0
          or (journal_request_panics_total > 0 unless journal_request_panics_total offset 1h)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: a client's call failed because of a bug"
          runbook_url: file:///usr/share/doc/kube-journal/docs/reference/alerts.md#journalbug
