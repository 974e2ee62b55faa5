//! The table of SECURITY.md, for a standalone cluster.

use super::Journey;
use crate::ports::{Caller, Installation, for_each};

#[tokio::test]
async fn each_port_admits_what_security_md_says() {
    let Some(journey) = Journey::begin().await else {
        return;
    };
    journey.install().await;
    let operator = journey
        .operator_on(0)
        .after("unset ETCDCTL_USER; export ETCDCTL_ENDPOINTS=https://127.0.0.1:2379");
    let mut installation = Installation {
        name: "standalone",
        operator: operator.clone(),
        authorities: &["pki/etcd/authority/ca", "pki/authority/ca"],
        certificates: vec![
            ("API server", "/etc/kubernetes/pki/etcd-adapter/tls"),
            ("adapter", "/etc/etcd-adapter/tls"),
            ("adapter", "/etc/etcd-adapter/etcd/tls"),
            ("archiver", "/root/pki/archiver/tls"),
            ("archiver", "/root/pki/etcd/archiver/tls"),
            ("node", "/root/pki/node-a/tls"),
            ("administrator", "/root/pki/admin/tls"),
            ("administrator", "/root/pki/etcd/admin/tls"),
        ],
        store: "/run/etcd-adapter",
    };
    installation
        .enable_users("kube-apiserver-etcd-client etcd-admin etcd-archiver")
        .await;
    journey.back_up().await;
    operator
        .run("journal create kubernetes-events --policy free")
        .await
        .unwrap();

    let host = &journey.hosts[0];
    let own = journey.own.shell();
    let tool = |port, command| Caller(port, operator.clone(), for_each(command));
    let restart = |port, shell: &super::Shell, setting: &str, file: &str, service: &str| {
        Caller(
            port,
            shell.clone(),
            format!("echo {setting} >>{file}; systemctl restart --no-block {service}"),
        )
    };
    let peers = "ETCD_INITIAL_CLUSTER=x=https://${FALSE//,/,x=https://}";
    let callers = vec![
        tool(7400, "journal --journal-endpoints $ONE status"),
        // The leader calls the new node.
        tool(7400, "journal members add $ONE"),
        tool(2379, "etcd-adapter partitions --endpoints $ONE"),
        tool(2379, "etcd-adapter usage --endpoints $ONE"),
        restart(
            7400,
            &own,
            "JOURNAL_ENDPOINTS=$FALSE",
            "/etc/etcd-archiver/environment",
            "etcd-archiver",
        ),
        restart(
            7400,
            host,
            "JOURNAL_ENDPOINTS=$FALSE",
            "/etc/default/journal",
            "etcd-adapter",
        ),
        // The adapter has no journal any more, so it knows only these peers.
        restart(2380, host, peers, "/etc/default/journal", "etcd-adapter"),
    ];
    installation.walk(&[host, &own], callers).await;
}
