//! A released kube-apiserver finds a way out of a full partition.

use std::process::Command;

use local_cluster::kubernetes::{ControlPlane, Programs, Storage};
use local_cluster::{
    CertificateFiles, Options, eventually, peer, repository, run, sibling_program,
};
use serde_json::json;

use crate::api::{Api, CRDS, PODS, Store, is_full, pod, widgets};
use crate::support::{Stack, adapters};
use crate::usage::usage_names_the_culprit;

fn plane() -> Option<ControlPlane> {
    let programs = Programs::prebuilt(repository()).unwrap();
    if programs.is_none() {
        local_cluster::skipped("there is no kube-apiserver");
    }
    programs.map(|programs| ControlPlane::prepare(programs).unwrap())
}

/// The tenant is set up with the commands and flags of guides/quotas.md. Only its quota and the
/// retention are smaller.
#[tokio::test]
async fn a_tenant_of_the_page_is_not_root_and_is_compacted() {
    const MAPS: &str = "/api/v1/namespaces/default/configmaps";
    let (Some(plane), Some(etcdctl)) = (plane(), peer("etcdctl")) else {
        return;
    };
    let page = std::fs::read_to_string(repository().join("docs/guides/quotas.md")).unwrap();
    let section = page
        .split("\n## ")
        .find(|section| section.starts_with("Tenants"))
        .unwrap();
    let flag = |name: &str| {
        section
            .split('`')
            .find(|word| word.starts_with(name))
            .unwrap()
            .to_owned()
    };
    let commands = section
        .split("```")
        .find_map(|block| block.strip_prefix("sh\n"))
        .unwrap();

    let nodes = Options {
        extra_clients: vec!["root".into(), "acme".into()],
        ..Options::default()
    };
    let stack = Stack::start_under(plane, adapters(1).tls().nodes(nodes)).await;
    let adapter = &stack.deployment[0];
    let certificate = |user| stack.deployment.cluster().certificate_files(user);
    let shell = |user, commands: &str| {
        let CertificateFiles { ca, cert, key } = certificate(user).unwrap();
        let programs = r#"
            etcdctl() { "$CONTROL" --endpoints "$URL" --dial-timeout 60s --command-timeout 60s "$@"; }
            etcd-adapter() { "$ADAPTER" "$@" --endpoints "${URL#*//}"; }"#;
        let mut shell = Command::new("bash");
        shell
            .args(["-ec", &format!("{programs}\n{commands}")])
            .env("URL", adapter.client_url());
        shell
            .env("CONTROL", &etcdctl)
            .env("ADAPTER", sibling_program("etcd-adapter").unwrap());
        run(shell
            .env("ETCDCTL_CACERT", ca)
            .env("ETCDCTL_CERT", cert)
            .env("ETCDCTL_KEY", key))
    };
    shell("root", "etcdctl user add root --no-password; etcdctl user grant-role root root; etcdctl auth enable")
        .unwrap();
    let commands = commands.replace("etcd partitions", "etcd-adapter partitions");
    shell("root", &commands.replace("1GiB", "4MiB")).unwrap();
    for command in [
        "etcdctl get /other/key",
        "etcdctl compact 2",
        "etcdctl del /etcd-adapter/partitions",
    ] {
        assert!(
            shell("acme", command)
                .unwrap_err()
                .contains("permission denied"),
            "{command}"
        );
    }

    let storage = Storage {
        endpoints: vec![adapter.client_url()],
        certificate_files: certificate("acme"),
    };
    let flags = ["--etcd-prefix=", "--etcd-compaction-interval="].map(flag);
    let (server, api) = Api::start_on(&stack, 0, &storage, &flags).await;
    api.create(MAPS, json!({ "metadata": { "name": "hot" } }))
        .await
        .unwrap();
    let mut number = 100;
    let mut update = async || {
        number += 1;
        api.patch(
            &format!("{MAPS}/hot"),
            json!({ "data": { "text": format!("{number:06}").repeat(70_000) } }),
        )
        .await
    };
    eventually("the partition is full", async || is_full(update().await))
        .await
        .unwrap();
    adapter
        .wait_log("a partition is full of history")
        .await
        .unwrap();
    assert!(
        shell("root", "etcd-adapter partitions")
            .unwrap()
            .contains("acme FULL of history")
    );

    adapter.set_flags([flag("--auto-compaction-retention=").replace("5m", "1s")]);
    adapter.restart().await.unwrap();
    eventually("the tenant can write again", async || {
        update().await.is_ok()
    })
    .await
    .unwrap();
    drop(server);
    stack.stop(Vec::new()).await;
}

/// No table is set, and nothing compacts. So the partition stays beyond the limit for updates
/// throughout.
#[tokio::test]
async fn custom_resources_at_their_limit_stop_no_deletion() {
    let Some(plane) = plane() else { return };
    let stack =
        Stack::start_under(plane, adapters(1).flags(["--quota-backend-bytes=4194304"])).await;
    let (server, api) = Api::start(&stack, 0, &["--etcd-compaction-interval=0".into()]).await;
    let manager = stack
        .plane
        .controller_manager_with(&server, &["--controllers=namespace-controller"])
        .unwrap();
    let all = |namespace: &str| format!("/apis/example.com/v1/namespaces/{namespace}/widgets");
    let create = async |namespace: &str, name: &str, finalizers: &[&str], bytes: usize| {
        let metadata = json!({ "name": name, "finalizers": finalizers });
        let text = "x".repeat(bytes);
        let widget = json!({ "apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata, "text": text });
        api.create(&all(namespace), widget).await
    };
    api.create(CRDS, widgets("example.com")).await.unwrap();
    api.create(
        "/api/v1/namespaces",
        json!({ "metadata": { "name": "shop" } }),
    )
    .await
    .unwrap();
    eventually("widgets are served", async || {
        api.get(&format!("{}?resourceVersion=0", all("shop")))
            .await
            .is_ok()
    })
    .await
    .unwrap();
    let page = stack.deployment[0].page("/metrics").await.unwrap().body;
    assert!(
        page.contains("adapter_partition_bytes{partition=\"custom\"} 0\n"),
        "Kubernetes' own keys are in `custom`"
    );

    let held = [
        ("default", "object"),
        ("shop", "of-namespace"),
        ("default", "of-crd"),
    ];
    for (namespace, name) in held {
        create(
            namespace,
            name,
            &["example.com/one", "example.com/two"],
            50 << 10,
        )
        .await
        .unwrap();
    }
    for number in 0..20 {
        create("default", &format!("small-{number}"), &[], 0)
            .await
            .unwrap();
    }
    usage_names_the_culprit(&stack, &api).await;
    let mut large = 0;
    while !is_full(create("default", &format!("large-{large}"), &[], 200 << 10).await) {
        large += 1;
    }
    // Small objects grow until not even a few KiB fit. They leave hardly any history.
    let mut small = 0;
    for bytes in [200 << 10, 40 << 10, 8 << 10] {
        let grown = json!({ "text": "x".repeat(bytes) });
        while !is_full(
            api.patch(&format!("{}/small-{small}", all("default")), grown.clone())
                .await,
        ) {
            small += 1;
        }
    }
    let [object, of_namespace, of_crd] =
        held.map(|(namespace, name)| format!("{}/{name}", all(namespace)));
    let label = json!({ "metadata": { "labels": { "a": "b" } } });
    assert!(is_full(api.patch(&object, label.clone()).await));

    let named =
        |name: &str| json!({ "metadata": { "name": name }, "spec": { "ports": [{ "port": 80 }] } });
    api.create("/api/v1/namespaces/default/secrets", named("secret"))
        .await
        .unwrap();
    api.create("/api/v1/namespaces/default/services", named("service"))
        .await
        .unwrap();
    api.create(CRDS, widgets("example.org")).await.unwrap();

    let crd = format!("{CRDS}/widgets.example.com");
    for (deleted, held) in [
        (&*object, &object),
        ("/api/v1/namespaces/shop", &of_namespace),
        (&crd, &of_crd),
    ] {
        api.delete(deleted).await.unwrap();
        let is_marked =
            async || api.get(held).await.unwrap()["metadata"]["deletionTimestamp"].is_string();
        eventually(&format!("{held} is marked"), is_marked)
            .await
            .unwrap();
        for finalizers in [json!(["example.com/two"]), json!(null)] {
            api.patch(held, json!({ "metadata": { "finalizers": finalizers } }))
                .await
                .unwrap();
        }
        eventually(&format!("{deleted} is gone"), async || {
            api.is_gone(deleted).await
        })
        .await
        .unwrap();
    }

    // Kubernetes' own objects carry their mark in protobuf.
    let store = Store::of(&stack.deployment[0]);
    let mut bound = pod("bound");
    let path = format!("{PODS}/bound");
    bound["spec"]["nodeName"] = json!("node");
    api.create(PODS, bound).await.unwrap();
    store
        .put("/ballast/pods", vec![7; 1350 << 10])
        .await
        .unwrap();
    store.set_table("pods 1MiB /registry/pods/ /ballast/").await;
    eventually("pods are full", async || {
        store.put("/ballast/probe", Vec::new()).await.is_err()
    })
    .await
    .unwrap();
    assert!(is_full(api.patch(&path, label).await));
    assert!(api.delete(&path).await.unwrap()["metadata"]["deletionTimestamp"].is_string());
    api.delete(&format!("{path}?gracePeriodSeconds=0"))
        .await
        .unwrap();
    assert!(api.is_gone(&path).await && !store.has_alarm().await);
    drop((manager, server));
    stack.stop(Vec::new()).await;
}
