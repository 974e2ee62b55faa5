//! A local user and a tenant pose as the member, while root runs the script `journal-kubeadm`.

use local_cluster::installed::RELEASE;

use super::Journey;
use super::control_plane::page;

/// Defines `pose`, which starts a program of the user `nobody` with the member's command line. With
/// the namespace and the uid of a pod, the container runtime lists it as that pod's container `etcd`.
const POSE: &str = r#"cd /tmp
nobody='setpriv --reuid=nobody --regid=nogroup --clear-groups'
trap 'kill $(jobs -p); wait; rm -f /run/containers/0*' EXIT
pose() {
    $nobody bash -c "exec -a etcd bash -c 'while :; do sleep 1; done' --data-dir=/var/lib/etcd" &
    if [ $# = 2 ]; then echo "$1 etcd $2 $!" >/run/containers/00000000$!; fi
}
"#;
const STATIC_UID: &str = "5d41402abc4b2a76b9719d911017c592";
const OTHER_UID: &str = "0b7f6c1e-8d52-4c0e-9f0a-3a1d2b4c5e6f";

impl Journey {
    /// The false members are older than the real one once that has restarted. Leaves the second
    /// member with our image, on stock etcd's data.
    pub(super) async fn ignore_false_members(&self) {
        let step = page("guides/migrate").block("Try the image first", "image");
        let script = format!(
            "pose
            pose tenant {OTHER_UID}
            pose kube-system {OTHER_UID}
            {step}cmp /usr/local/bin/etcd {RELEASE}/drop-in/etcd"
        );
        let host = self.cluster.hosts[1].after(POSE);
        host.run(&script).await.unwrap();
    }

    /// The member's container has just started, and is about to exit, because a user has its
    /// metrics port. The kubelet pauses meanwhile, so that this moment lasts.
    pub(super) async fn ignore_a_false_metrics_port(&self) {
        let stop = page("guides/members").block("Replace a member", "while pgrep");
        let script = format!(
            "{stop}pkill -STOP -x kubelet
            mv /etc/kubernetes/etcd.yaml /etc/kubernetes/manifests/
            pose kube-system {STATIC_UID}
            install -D -m 644 /dev/null false/readyz
            $nobody python3 -Im http.server --bind 127.0.0.1 --directory false 2381 2>asked &
            until curl -fs http://127.0.0.1:2381/readyz; do sleep 0.1; done
            journal-kubeadm edit cat &
            until [ $(grep -c 'GET /readyz ' asked) -ge 4 ]; do kill -0 $!; sleep 0.1; done"
        );
        let host = &self.cluster.hosts[1];
        host.after(POSE).run(&script).await.unwrap();
        host.run("pkill -CONT -x kubelet").await.unwrap();
        host.until("journal-kubeadm edit cat").await.unwrap();
    }
}
