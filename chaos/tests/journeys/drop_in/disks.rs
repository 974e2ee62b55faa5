//! Members on root disks of 20 GiB, which they share with the machines' images and logs.

use local_cluster::installed::Site;

use super::{ControlPlane, Journey, Programs, page};
use crate::purge::OldSecret;

/// Gives a machine its root disk. The image is sparse, and stays so when `fallocate` fills it.
const MOUNT: &str = "truncate -s 20G /var/disk
mkfs.ext4 -q -N 20000 -J size=16 /var/disk
mount -o loop,noinit_itable /var/disk /var/lib
touch /var/lib/images";
const POD: &str = "/registry/pods/default/web";

/// Both stories share one install, which takes most of the time.
#[tokio::test]
async fn members_outlast_full_disks_and_purge_old_secrets() {
    let Some(programs) = Programs::install() else {
        return;
    };
    let Some(site) = Site::new() else { return };
    let cluster = ControlPlane::start_after(MOUNT, &site, &programs).await;
    let journey = Journey::begin(cluster).await;
    let secret = OldSecret::store(&journey.operator, &journey.cluster.hosts).await;
    journey.install().await;

    journey.share_the_disks_with_a_neighbour().await;

    let backup = page("guides/backup-restore");
    secret.encrypt_and_restore(&backup).await;
    secret
        .delete_copies(&backup, "/var/lib/etcd/member/adapter")
        .await;
    journey.cluster.assert_no_container_failed();
}

impl Journey {
    /// No operator acts. The disks are nearly full before they are at 95 %, so that the later writes
    /// cannot pass merely because the members have not measured yet.
    async fn share_the_disks_with_a_neighbour(&self) {
        let cluster = &self.cluster;
        let writer = cluster.record().await;
        self.fill_the_disks_to(99).await;
        for server in &cluster.servers {
            server.wait_log("below the reserve").await.unwrap();
        }
        let is_refused = format!("(! etcdctl put {POD} x 2>&1) | grep 'database space exceeded'");
        self.operator.until(&is_refused).await.unwrap();

        for percent in [95, 50] {
            self.fill_the_disks_to(percent).await;
            for (host, server) in cluster.hosts.iter().zip(&cluster.servers) {
                host.until("curl -fsS http://127.0.0.1:2381/readyz")
                    .await
                    .unwrap();
                writer.wait_for_write(server).await.unwrap();
            }
            self.operator
                .until(&format!("etcdctl put {POD} x"))
                .await
                .unwrap();
        }
        for server in &cluster.servers {
            assert!(!server.log_text().contains("alarm NOSPACE raised"));
        }
        writer.check(&cluster.servers).await.unwrap();
        // A later search of the disks would read this file for minutes.
        cluster.on_all("rm /var/lib/images").await;
    }

    /// Lets the neighbour's file grow or shrink on each machine.
    async fn fill_the_disks_to(&self, percent: u8) {
        let script = format!(
            "read -r total free < <(df -B1 --output=size,avail /var/lib | tail -n 1)
            size=$(($(stat -c %s /var/lib/images) + free - total * (100 - {percent}) / 100))
            truncate -s $size /var/lib/images
            fallocate -l $size /var/lib/images"
        );
        self.cluster.on_all(&script).await;
    }
}
