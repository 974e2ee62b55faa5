//! An operator mistypes, interrupts and repeats the script `journal-kubeadm`.

use local_cluster::installed::{RELEASE, Shell};

use super::Journey;
use super::control_plane::page;

const IMAGE: &str = "REGISTRY/etcd:3.6.18-0.1.0";
const MANIFEST: &str = "/etc/kubernetes/manifests/etcd.yaml";

impl Journey {
    /// Leaves the first member with our image, on stock etcd's data.
    pub(super) async fn err_before_the_switch(&self) {
        let [first, second, _] = &self.cluster.hosts[..] else {
            unreachable!("the cluster has three machines");
        };
        refused(
            first,
            "image REGISTRY/etcd:3.6.18-0.0.9",
            "cannot be pulled",
        )
        .await;
        refused(first, "image REGISTRY/etcd:3.7.5-0.1.0", "for etcd 3.6").await;
        refused(first, "switch", "run the command image first").await;
        refused(first, "edit head -n 1", "no valid Pod").await;
        let without_runtime = "if RUNTIME_IS_DOWN=1 journal-kubeadm edit cat; then exit 1; fi";
        let printed = first.run(without_runtime).await.unwrap();
        assert!(printed.contains("runtime: connection refused"), "{printed}");

        let stop = page("guides/members").block("Replace a member", "while pgrep");
        second.run(&stop).await.unwrap();
        let lacks = refused(first, "check etcd", "MISSING  every member is ready").await;
        assert!(lacks.contains("MISSING  an image with a name"), "{lacks}");
        let edit = "edit sed s/snapshot-count=10000/snapshot-count=9999/";
        // The other two members may have to elect a leader first.
        self.operator.until("etcdctl member list").await.unwrap();
        refused(first, edit, "Not ready: cp2").await;
        let start = "mv /etc/kubernetes/etcd.yaml /etc/kubernetes/manifests/";
        second.run(start).await.unwrap();
        first.until("journal-kubeadm check").await.unwrap();

        // The script is killed as soon as it has replaced the manifest. What the edit leaves behind
        // must not keep the migration from saving its snapshot.
        let interrupted = format!(
            "old=$(pgrep -ox etcd)
            journal-kubeadm {edit} &
            until grep -q snapshot-count=9999 {MANIFEST}; do sleep 0.02; done
            kill -9 $!
            while kill -0 $old; do sleep 0.1; done"
        );
        first.run(&interrupted).await.unwrap();
        first.until("journal-kubeadm check").await.unwrap();
        let step = page("guides/migrate").block("Try the image first", "image");
        let interrupted = format!(
            "old=$(pgrep -ox etcd)
            flock /etc/kubernetes/tmp/journal-kubeadm true
            journal-kubeadm image {IMAGE} &
            until grep -q {IMAGE} {MANIFEST}; do sleep 0.02; done
            kill -9 $!
            flock /etc/kubernetes/tmp/journal-kubeadm true
            {step}[ $(pgrep -ox etcd) != $old ]"
        );
        let printed = first.run(&interrupted).await.unwrap();
        let undo = format!("image {}", self.cluster.stock_image);
        assert!(printed.contains(&undo), "{printed}");
        let has_snapshot = "etcdutl snapshot status /etc/kubernetes/tmp/journal-kubeadm/before.db";
        first.run(has_snapshot).await.unwrap();
    }

    pub(super) async fn err_after_the_switch(&self) {
        let host = &self.cluster.hosts[0];
        let stock = format!("image {}", self.cluster.stock_image);
        refused(host, &stock, "switch-back").await;
        let again = format!(
            "old=$(pgrep -ox etcd)
            journal-kubeadm failover
            journal-kubeadm switch {IMAGE}
            [ $(pgrep -ox etcd) = $old ]
            [ $(grep -c '127.0.0.1 storage.internal' /etc/hosts) = 1 ]"
        );
        host.run(&again).await.unwrap();
    }

    /// `etcdctl member list` does not show a small node, but a restart needs its vote.
    pub(super) async fn restart_beside_a_dead_small_node(&self) {
        let host = &self.cluster.hosts[0];
        let pki = "/etc/kubernetes/pki/etcd";
        let start = format!(
            "exec {RELEASE}/bin/journal-server --name small --join --lead last --data-dir /var/lib/small \
             --listen 10.0.0.11:7400 --ca-file {pki}/ca.crt --cert-file {pki}/peer.crt --key-file {pki}/peer.key \
             --tls-peer-names cp1,cp2,cp3"
        );
        let _small = host.spawn(&start).unwrap();
        let guide = page("guides/members");
        let add = guide.block("A small third member", "members add");
        let beside = host.replacing("10.0.0.3:", "10.0.0.11:");
        beside.until(&add).await.unwrap();

        let kill = "pkill -9 -x journal-server; while pgrep -x journal-server; do sleep 0.1; done";
        host.run(kill).await.unwrap();
        let edit = "edit sed s/snapshot-count=9999/snapshot-count=9998/";
        refused(host, edit, "Not ready: small").await;

        let remove = guide.block("A small third member", "members remove");
        host.until(&remove).await.unwrap();
        host.run("rm -r /var/lib/small").await.unwrap();
    }
}

/// The command must fail with this text, and leave the manifest as it is.
async fn refused(host: &Shell, command: &str, text: &str) -> String {
    let script = format!(
        "cp {MANIFEST} /tmp/manifest
        if journal-kubeadm {command}; then exit 1; fi
        cmp {MANIFEST} /tmp/manifest"
    );
    let printed = host.run(&script).await.unwrap();
    assert!(printed.contains(text), "{printed}");
    printed
}
