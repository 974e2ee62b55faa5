//! Each machine in turn returns with empty disks, and the operator waits only for readiness.

use super::Journey;

impl Journey {
    pub async fn replace_the_machines(&self) {
        let replace = self.operate.block("Replace a node", "systemctl stop");
        for host in &self.hosts {
            let stores = "/run/etcd-adapter /var/lib/etcd-adapter";
            host.run(&format!(
                "systemctl stop etcd-adapter; find {stores} -mindepth 1 -delete"
            ))
            .await
            .unwrap();
            host.run("systemctl start --no-block etcd-adapter")
                .await
                .unwrap();
            host.run(&replace).await.unwrap();
            host.until("curl -sS --fail-with-body http://127.0.0.1:2381/readyz")
                .await
                .unwrap();
            host.run("test -s /var/lib/etcd-adapter/record.json; rm -r /var/lib/journal/old")
                .await
                .unwrap();
        }
        self.nothing_is_lost("a").await;
    }
}
