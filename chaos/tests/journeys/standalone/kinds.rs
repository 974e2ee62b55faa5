//! standalone/sharding.md: pods get a journal of their own, lose their quorum, and are merged back.

use local_cluster::installed::Shell;

use super::lost_majority::KILL;
use super::{Journey, assert_has, page};

const PODS: &str = "/registry/pods/default/";

impl Journey {
    /// The API servers are stopped, and the archiver runs.
    pub async fn split_pods_off_and_merge_them(&self) {
        let kinds = page("standalone/sharding");
        let operator = self.operator_on(0).after("unset ETCDCTL_USER");
        let put = |port: u16, name: &str| {
            format!("etcdctl --endpoints https://127.0.0.1:{port} put {PODS}{name} x")
        };
        // A split needs a store without authentication.
        let disable = "etcdctl --endpoints https://127.0.0.1:2379 auth disable";
        self.operator_on(0).run(disable).await.unwrap();
        operator.run(&put(2379, "old")).await.unwrap();

        self.on_all(&kinds.block("Split a kind off", "systemctl enable"))
            .await;
        self.wait_ready(2381).await;
        let roll_out = self.operate.block("With a canary", "roll-out");
        let refused = operator.run(&roll_out).await.unwrap_err();
        assert_has(&refused.to_string(), "127.0.0.1:2681 is not ready");
        let split = kinds.block("Split a kind off", "etcd-adapter split");
        let printed = operator.run(&split).await.unwrap();
        let flag = kinds.block("Split a kind off", "--etcd-servers-overrides");
        assert_has(&printed, flag.trim());
        self.on_all(&kinds.block("Split a kind off", "readyz"))
            .await;
        self.all_have_pods(2679, "old").await;
        let wrong = put(2379, "wrong");
        let refused = format!("({wrong} || true) 2>&1 | grep 'pods have moved to port 2679'");
        operator.until(&refused).await.unwrap();
        self.wait_ready(2381).await;
        self.on_all(
            "mountpoint /run/etcd-adapter-pods; test -s /var/lib/etcd-adapter-pods/record.json",
        )
        .await;

        // A restart of the main unit, as in an upgrade, also restarts the instance.
        let host = &self.hosts[2];
        let before = start_time(host).await;
        host.run("systemctl restart etcd-adapter").await.unwrap();
        assert_ne!(start_time(host).await, before);
        self.wait_ready(2681).await;

        let archiver = self.own.shell();
        let enable = kinds.block("Back up a kind", "systemctl enable");
        archiver.run(&enable).await.unwrap();
        let verified = "curl -fsS http://127.0.0.1:2684/metrics | grep '^archive_last_verified_timestamp_seconds [1-9]'";
        archiver.until(verified).await.unwrap();
        let list = kinds.block("Back up a kind", "archive list");
        assert_has(&operator.run(&list).await.unwrap(), "kubernetes-pods");
        let whole = kinds.block("Back up a kind", "whole.db");
        assert_has(&operator.run(&whole).await.unwrap(), "Merging 1 key");
        operator
            .run("etcdutl snapshot status whole.db")
            .await
            .unwrap();

        // Only the adapters and the lost disks have this pod.
        self.hosts[2].run(KILL).await.unwrap();
        operator.until(&put(2679, "recovered")).await.unwrap();
        self.lose_two_disks('f').await;
        self.recover_on_cp1().await;
        self.nothing_is_lost("abdef").await;
        self.all_have_pods(2679, "old recovered").await;

        let merge = kinds.block("Merge the kinds back", "--merge --replace");
        operator.run(&merge).await.unwrap();
        self.on_all(&kinds.block("Merge the kinds back", "etcd-adapter@pods"))
            .await;
        let disable = kinds.block("Merge the kinds back", "etcd-archiver@pods");
        archiver.run(&disable).await.unwrap();
        self.all_have_pods(2379, "old recovered").await;
        self.nothing_is_lost("abdef").await;

        let enable = "etcdctl --endpoints https://127.0.0.1:2379 auth enable";
        operator.run(enable).await.unwrap();
        assert_eq!(kinds.unused(), []);
    }

    /// Waits until the server at this port of each machine has exactly these pods.
    pub async fn all_have_pods(&self, port: u16, names: &str) {
        for server in &self.servers {
            let address = server.endpoint().ip();
            let list = format!(
                "etcdctl --endpoints https://{address}:{port} get --prefix {PODS} --keys-only"
            );
            let script = format!(
                "found=$({list} | sed 's,{PODS},,' | xargs); echo $found; [ \"$found\" = '{names}' ]"
            );
            self.operator.until(&script).await.unwrap();
        }
    }
}

/// When the process that serves pods on this machine has started.
async fn start_time(host: &Shell) -> String {
    let metric = "curl -fsS http://127.0.0.1:2681/metrics | grep '^process_start_time_seconds'";
    host.until(metric).await.unwrap()
}
