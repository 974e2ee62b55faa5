//! The table of SECURITY.md, for members.

use local_cluster::installed::Site;

use super::{ControlPlane, Journey, Programs};
use crate::ports::{Caller, Installation, for_each};

#[tokio::test]
async fn each_port_admits_what_security_md_says() {
    let Some(programs) = Programs::install() else {
        return;
    };
    let Some(site) = Site::new() else { return };
    let journey = Journey::begin(ControlPlane::start(&site, &programs).await).await;
    journey.install().await;
    let operator = journey
        .operator
        .after("export ETCDCTL_DIAL_TIMEOUT=60s ETCDCTL_COMMAND_TIMEOUT=60s");
    let peer = "/etc/kubernetes/pki/etcd/peer";
    let mut installation = Installation {
        name: "drop-in",
        operator: operator.clone(),
        authorities: &["/etc/kubernetes/pki/etcd/ca"],
        certificates: vec![
            ("API server", "/etc/kubernetes/pki/apiserver-etcd-client"),
            ("adapter", "/etc/kubernetes/pki/etcd/server"),
            ("archiver", peer),
            ("node", peer),
            ("administrator", peer),
            (
                "administrator",
                "/etc/kubernetes/pki/etcd/healthcheck-client",
            ),
        ],
        store: "/var/lib/etcd/member/adapter",
    };
    installation
        .enable_users("kube-apiserver-etcd-client kube-etcd-healthcheck-client")
        .await;
    operator
        .run("etcd journal create kubernetes-events --policy free")
        .await
        .unwrap();
    operator
        .until("grep true /var/lib/etcd/member/has-users")
        .await
        .unwrap();

    let tool = |port, command| Caller(port, operator.clone(), for_each(command));
    let more_urls = r#"id=$(etcdctl member list | grep ', cp3, ' | cut -d, -f1)
        etcdctl member update $id --peer-urls "https://10.0.0.13:2380,https://${FALSE//,/,https://}""#;
    // A command takes no certificates from the member for an address of another cluster.
    let status = format!(
        "etcd journal --journal-endpoints $ONE --journal-ca-file /etc/kubernetes/pki/etcd/ca.crt \
         --journal-cert-file {peer}.crt --journal-key-file {peer}.key status"
    );
    let callers = vec![
        Caller(2380, operator.clone(), for_each(&status)),
        // The leader calls the new node.
        tool(2380, "etcd journal members add $ONE"),
        tool(2379, "etcd partitions --endpoints $ONE"),
        tool(2379, "etcd usage --endpoints $ONE"),
        // The other members look for a standby adapter at each peer URL.
        Caller(2380, operator.clone(), more_urls.into()),
    ];
    installation.walk(&[&operator], callers).await;
}
