# What vmagent scrapes. Set your addresses, and keep the names of the jobs, because the alert rules use them.
# Give each cluster its own label `cluster`.
global:
  scrape_interval: 15s
scrape_configs:
  - job_name: journal            # metrics-listen of each journal-server
    static_configs: [{targets: ["10.0.0.1:7401", "10.0.0.2:7401", "10.0.0.3:7401"], labels: {cluster: prod}}]
  - job_name: etcd-adapter       # --listen-metrics-urls of each adapter
    static_configs: [{targets: ["10.0.0.11:2381", "10.0.0.12:2381", "10.0.0.13:2381"], labels: {cluster: prod}}]
  - job_name: etcd-archive       # --metrics-listen of the archiver, if there is one
    static_configs: [{targets: ["10.0.0.21:2384"], labels: {cluster: prod}}]
  # A kind with a journal of its own needs jobs of its own, such as etcd-adapter-pods: see docs/operations/alerts.md.
