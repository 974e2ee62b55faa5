//! partitions.md: pods move to a second cluster of members.

use super::Journey;
use super::control_plane::page;

impl Journey {
    /// Removes the second cluster afterwards, so that the other pages find one member a machine.
    pub async fn move_pods_to_a_second_cluster(&self) {
        let kinds = page("partitions");
        let block = |text| kinds.block("A second cluster of members", text);
        let operator = &self.operator;
        operator
            .run("for kind in pods podtemplates nodes; do etcdctl put /registry/$kind/a x; done")
            .await
            .unwrap();
        let pod = "get /registry/pods/a --write-out json | grep -o '\"kvs\":.*'";
        let before = operator.run(&format!("etcdctl {pod}")).await.unwrap();

        operator.run(&block("snapshot save")).await.unwrap();
        let mut kubelets = Vec::new();
        for host in &self.cluster.hosts {
            let machine = host.machine();
            let host = host
                .replacing("--name cp1", &format!("--name {}", machine.name()))
                .replacing(
                    "-urls https://10.0.0.11",
                    &format!("-urls https://{}", machine.address()),
                );
            host.run(&block("snapshot restore")).await.unwrap();
            kubelets.push(host.spawn("exec kubelet etcd-pods").unwrap());
        }
        // The test's members switch after two seconds, and a call may fail at that moment.
        let serves = r#"page=$(curl -fsS 'http://127.0.0.1:2681/readyz?verbose'); echo "$page"
            [[ $page = *'engine journal'* ]]"#;
        for host in &self.cluster.hosts {
            host.until(serves).await.unwrap();
        }
        operator.run(&block("/registry/pods0")).await.unwrap();
        operator.run(&block("del --prefix")).await.unwrap();

        let second = "etcdctl --endpoints https://127.0.0.1:2679";
        let after = operator.run(&format!("{second} {pod}")).await.unwrap();
        assert_eq!(after, before);
        for (etcdctl, keys) in [
            ("etcdctl", "/registry/nodes/a /registry/podtemplates/a\n"),
            (second, "/registry/pods/a\n"),
        ] {
            let list = format!("{etcdctl} get --prefix /registry/ --keys-only | xargs");
            assert_eq!(operator.run(&list).await.unwrap(), keys);
        }

        let remove = "rm /etc/kubernetes/manifests/etcd-pods.yaml";
        self.cluster.on_all(remove).await;
        for (host, kubelet) in self.cluster.hosts.iter().zip(kubelets) {
            host.until("! pgrep -f '[d]ata-dir=/var/lib/etcd-pods'")
                .await
                .unwrap();
            assert_eq!(kubelet.printed(), "");
        }
        operator
            .run("etcdctl del --prefix /registry/")
            .await
            .unwrap();
    }
}
