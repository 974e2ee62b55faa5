//! The journey of members: the program `etcd` takes over a kubeadm cluster's etcd, and gives it
//! back.

mod addresses;
mod control_plane;
mod disks;
mod local_users;
mod lost_machines;
mod mistakes;
mod ports;

use control_plane::{ControlPlane, Programs, page};
use local_cluster::Written;
use local_cluster::installed::{RELEASE, Shell, Site};

use crate::undelete::Undeletes;

#[tokio::test]
async fn members_work_as_their_pages_say() {
    let Some(programs) = Programs::install() else {
        return;
    };
    let Some(site) = Site::new() else { return };
    let mut journey = Journey::begin(ControlPlane::start(&site, &programs).await).await;

    let writer = journey.cluster.record().await;
    journey.err_before_the_switch().await;
    journey.ignore_false_members().await;
    journey.ignore_a_false_metrics_port().await;
    journey.install().await;
    journey.err_after_the_switch().await;
    journey.restart_beside_a_dead_small_node().await;
    journey.replace_the_machines(&site).await;
    let early = writer.check(&journey.cluster.servers).await.unwrap();
    // This comes before the archive, which would hold an uncertain part of the writes that the
    // survivor lacks.
    journey.lose_the_majority(&site).await;
    journey.assert_kept(&early).await;
    journey.change_addresses().await;

    let cluster = &journey.cluster;
    let writer = cluster.record().await;
    journey.archive().await;
    cluster
        .on_all(&page("guides/monitoring").block("Prometheus", "listen-metrics-urls"))
        .await;
    let undeletes = Undeletes::begin(&journey.operator).await;
    journey.scrape_the_metrics().await;
    undeletes.finish().await;
    journey.upgrade().await;
    let before = writer.check(&cluster.servers).await.unwrap();

    journey.restore(&before).await;

    let writer = cluster.record().await;
    journey.leave_for_etcd().await;
    writer.check(&cluster.servers).await.unwrap();
    journey.assert_kept(&before).await;
    cluster.assert_no_container_failed();
}

struct Journey {
    cluster: ControlPlane,
    /// The shell for commands, on the first machine.
    operator: Shell,
    /// What `etcdctl member list` has printed on stock etcd, or after the last change of the
    /// members.
    members: String,
}

impl Journey {
    async fn begin(cluster: ControlPlane) -> Journey {
        let operator = with_certificates(&cluster.hosts[0]);
        Journey {
            members: operator.run("etcdctl member list").await.unwrap(),
            cluster,
            operator,
        }
    }

    async fn install(&self) {
        let guide = page("guides/migrate");
        for (heading, command) in [
            ("2. Check the prerequisites", "check"),
            ("3. Let the API servers fail over", "failover"),
            ("4. Start the switch", "switch"),
        ] {
            self.cluster.on_all(&guide.block(heading, command)).await;
        }
        self.wait_for_engine("journal").await;
        self.assert_same_members().await;
        self.operator
            .until(&guide.block("Check the result", "etcd status"))
            .await
            .unwrap();
        self.the_name_outlasts_a_renewal_and_its_member().await;
    }

    async fn the_name_outlasts_a_renewal_and_its_member(&self) {
        let renew = "kubeadm certs renew etcd-server --config /tmp/kubeadm.yaml";
        self.cluster.on_all(renew).await;
        let stop = page("guides/members").block("Replace a member", "while pgrep");
        let read = "etcdctl --endpoints https://storage.internal:2379 --command-timeout 60s get a";
        let start = "mv /etc/kubernetes/etcd.yaml /etc/kubernetes/manifests/";
        let host = with_certificates(&self.cluster.hosts[1]);
        for step in [&stop, read, start] {
            host.run(step).await.unwrap();
        }
        let is_ready = "curl -fsS http://127.0.0.1:2381/readyz";
        host.until(is_ready).await.unwrap();
    }

    /// All three members write to one directory.
    async fn archive(&self) {
        self.operator.run("mkdir /mnt/backup").await.unwrap();
        let guide = page("guides/backup-restore");
        self.operator
            .run(&guide.block("Continuous backup", "urandom"))
            .await
            .unwrap();
        self.cluster
            .on_all(&guide.block("Continuous backup", "install "))
            .await;
        self.cluster
            .on_all(&guide.block("Continuous backup", "ETCD_ARCHIVE"))
            .await;
    }

    /// A real Prometheus gets the page's jobs and the shipped rules.
    async fn scrape_the_metrics(&self) {
        let operator = &self.operator;
        let jobs = page("guides/monitoring").block("Prometheus", "scrape_configs");
        let prometheus = format!(
            "cat >prometheus.yaml <<END
global: {{scrape_interval: 2s, evaluation_interval: 1s}}
rule_files: [{RELEASE}/deploy/*.alerts.yaml]
{jobs}END
exec prometheus --config.file prometheus.yaml --storage.tsdb.path /tmp/prometheus"
        );
        let _prometheus = operator.spawn(&prometheus).unwrap();
        let has_result = async |query: &str| {
            let ask = format!(
                "curl -fsS http://127.0.0.1:9090/api/v1/query --data-urlencode 'query={query}'"
            );
            operator
                .until(&format!("{ask} | tee /dev/stderr | grep -q value"))
                .await
                .unwrap();
        };
        has_result(r#"count(etcd_server_has_leader{job="kube-etcd"} == 1) == 3"#).await;
        has_result(r#"count(journal_info{job="journal", name="kubernetes"} == 1) == 3"#).await;
        has_result(
            r#"count(archive_last_verified_timestamp_seconds{job="journal-archive"} > 0) == 3"#,
        )
        .await;
        let dashboard = include_str!(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../etcd-adapter/deploy/dashboard.json"
        ));
        let dashboard: serde_json::Value = serde_json::from_str(dashboard).unwrap();
        for panel in dashboard["panels"].as_array().unwrap() {
            let query = panel["targets"][0]["expr"]
                .as_str()
                .unwrap_or_default()
                .replace("$cluster", "prod");
            if query.contains("archive_") {
                has_result(&query).await;
            }
        }
        // The excepted alerts depend on the host's disk and load.
        let unexpected = r#"ALERTS{alertname=~"Journal.*|Archive.*", alertname!~"JournalDisk.*|JournalLeaderChanges"}"#;
        has_result(&format!("absent({unexpected})")).await;

        let frozen = &self.cluster.hosts[2];
        let children = "$(pgrep -x 'etcd-node|etcd-archiver')";
        frozen.run(&format!("kill -STOP {children}")).await.unwrap();
        has_result(r#"count(ALERTS{alertname=~"JournalNodeDown|ArchiverDown", instance="10.0.0.13:2381"}) == 2"#).await;
        frozen.run(&format!("kill -CONT {children}")).await.unwrap();
        frozen
            .until("curl -fsS http://127.0.0.1:2381/readyz")
            .await
            .unwrap();
    }

    async fn upgrade(&self) {
        let guide = page("guides/upgrade");
        let rehearsed = self
            .operator
            .replacing("/path/to/kube-journal-0.1.1-linux-amd64", RELEASE)
            .run(&guide.block("Upgrade kube-journal", "rehearse"))
            .await
            .unwrap();
        assert!(rehearsed.contains("Yes: "), "{rehearsed}");
        self.cluster
            .on_all(&guide.block("Upgrade kube-journal", "image "))
            .await;
    }

    /// Goes back to a moment, and then to a snapshot. `before` are the writes that both have.
    async fn restore(&self, before: &Written) {
        let guide = page("guides/backup-restore");
        self.operator
            .run(&guide.block("Snapshots", "snapshot save"))
            .await
            .unwrap();
        let after_snapshot = self.cluster.record().await.end().await;
        let moment = self.operator.run("date -u '+%F %T.%3N'").await.unwrap();
        let after_moment = self.cluster.record().await.end().await;

        let operator = self.operator.after(&format!("MOMENT='{}'", moment.trim()));
        let archived = r"(etcd restore --from /mnt/backup --replace || true) | grep -oP 'It has revision \K\d+'";
        operator
            .until(&format!(
                "[ $({archived}) -ge {} ]",
                after_moment.revision()
            ))
            .await
            .unwrap();
        let plan = guide.block("Restore to a point in time", "--replace\n");
        let dry_run = operator
            .run(&format!("{} || [ $? = 3 ]", plan.trim_end()))
            .await
            .unwrap();
        assert!(
            dry_run.contains("These members keep their ids"),
            "{dry_run}"
        );
        let restored = operator
            .run(&guide.block("Restore to a point in time", "--replace --yes"))
            .await
            .unwrap();
        self.assert_lost(after_moment).await;
        self.assert_kept(&after_snapshot).await;
        self.assert_same_members().await;
        // The archivers follow the restored journal.
        let list = guide.block("Verify the backup", "archive list");
        operator
            .until(&format!(
                "{} | grep -c kubernetes | grep -x 2",
                list.trim_end()
            ))
            .await
            .unwrap();

        operator
            .run(&guide.block("Restore to a point in time", "--from backup.db"))
            .await
            .unwrap();
        self.assert_lost(after_snapshot).await;
        self.assert_kept(before).await;
        self.assert_same_members().await;

        let closed = restored
            .split('`')
            .find(|name| name.starts_with("kubernetes.closed-"))
            .unwrap();
        let operator = operator.replacing("kubernetes.closed-3", closed);
        operator
            .until(&guide.block("Restore to a point in time", "etcd journal delete"))
            .await
            .unwrap();
        self.cluster
            .on_all(&guide.block("Restore to a point in time", "kept-"))
            .await;
    }

    async fn leave_for_etcd(&self) {
        let guide = page("guides/rollback");
        self.cluster
            .on_all(&guide.block("1. Switch back", "switch-back"))
            .await;
        self.wait_for_engine("etcd").await;
        for host in &self.cluster.hosts {
            host.until("! pgrep -x etcd-archiver").await.unwrap();
            let keeps =
                "curl -sS 'http://127.0.0.1:2381/readyz?verbose' | grep 'keeps the journal'";
            host.until(&format!("! {keeps}")).await.unwrap();
            let host = host.replacing("STOCK_IMAGE", &self.cluster.stock_image);
            host.run(&guide.block("2. Put stock etcd back", "image "))
                .await
                .unwrap();
            host.run("[ /proc/$(pgrep -x etcd)/exe -ef /opt/programs/etcd ]")
                .await
                .unwrap();
        }
    }

    async fn wait_for_engine(&self, engine: &str) {
        let watch = page("guides/rollback")
            .block("1. Switch back", "curl")
            .replace("curl", "curl -sS");
        let serves =
            format!("page=$({watch}); echo \"$page\"; [[ $page = *'engine {engine}'*$'\\nok' ]]");
        for host in &self.cluster.hosts {
            host.until(&serves).await.unwrap();
        }
    }

    async fn assert_same_members(&self) {
        assert_eq!(
            self.operator
                .until("etcdctl member list 2>/dev/null")
                .await
                .unwrap(),
            self.members
        );
    }

    async fn assert_kept(&self, written: &Written) {
        for server in &self.cluster.servers {
            written.check(server).await.unwrap();
        }
    }

    async fn assert_lost(&self, written: Written) {
        let acknowledged = written.acknowledged();
        assert_eq!(
            written.lost(&self.cluster.servers[0]).await.unwrap(),
            acknowledged
        );
    }
}

/// A shell in which `etcdctl` has its certificates.
fn with_certificates(host: &Shell) -> Shell {
    host.after(&page("guides/migrate").block("Set up your shell", "export "))
}
