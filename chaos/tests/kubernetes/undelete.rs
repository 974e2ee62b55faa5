//! `etcd-adapter undelete` under a released API server and controller manager, while another
//! namespace is written to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::{StreamExt, stream};
use journal_client::ReadJournal;
use local_cluster::kubernetes::{Component, ControlPlane, Programs};
use local_cluster::{Running, eventually, let_pass, repository};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::api::{Api, CRDS, Store, version_of, widgets};
use crate::support::{Stack, adapters};

const CONTROLLERS: &str = "--controllers=namespace-controller,garbage-collector-controller,deployment-controller,\
    replicaset-controller,serviceaccount-controller,root-ca-certificate-publisher-controller,endpoints-controller,\
    endpointslice-controller,persistentvolume-binder-controller,persistentvolumeclaim-protection-controller,\
    persistentvolume-protection-controller";
const ENCRYPTION: &str = "
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources: [{resources: [secrets], providers: [{aescbc: {keys: [{name: one, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}]}]";
const NAMESPACES: &str = "/api/v1/namespaces";
const BUSY: &str = "/api/v1/namespaces/default/configmaps";

#[tokio::test]
async fn a_deleted_namespace_comes_back() {
    delete_namespaces(1).await;
}

#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn ten_namespaces_come_back_in_a_row() {
    delete_namespaces(10).await;
}

/// The final check of each round runs beside the next rounds.
async fn delete_namespaces(rounds: usize) {
    let Some(mut cluster) = Cluster::start().await else {
        return;
    };
    // Its objects show that the encodings still work.
    cluster.furnish("other").await;
    let mut checks = Vec::new();
    for round in 0..rounds {
        let shop = format!("shop-{round}");
        cluster.furnish(&shop).await;
        let before = cluster.objects(&shop).await;
        cluster.delete(&format!("{NAMESPACES}/{shop}")).await;
        let history = cluster
            .tool(&format!("history -n {shop}"))
            .finish()
            .await
            .unwrap();
        assert!(
            history.contains(" deleting ") && history.contains(" kube-controller-manager "),
            "{history}"
        );
        let (plan, command) = cluster.plan(&format!("-n {shop}")).await;
        assert!(plan.contains("reserve a node port"), "{plan}");
        assert!(
            plan.contains("kube-controller-manager must restart") && plan.contains("pods (2)"),
            "{plan}"
        );
        let flags = history.rsplit_once("--at ").unwrap().1.trim();
        assert!(
            command.ends_with(&format!("--at {flags} --yes")),
            "{command}"
        );
        let undelete = cluster.undelete(&command).await;
        cluster.wait_for_collector().await;
        cluster.wait_for_pods(&shop).await;
        checks.push((shop, before, undelete));
    }
    for (shop, before, undelete) in checks {
        println!("{}", undelete.finish().await.unwrap());
        assert_eq!(cluster.objects(&shop).await, before);
    }
    cluster.stop().await;
}

#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn a_crd_comes_back_even_if_runs_are_killed() {
    let Some(mut cluster) = Cluster::start().await else {
        return;
    };
    let api = &cluster.api;
    let all = path("widgets", "default");
    let create = async |number| {
        drop(
            api.create(&all, widget(&format!("w{number}"), None))
                .await
                .unwrap(),
        )
    };
    stream::iter(0..1000).for_each_concurrent(16, create).await;
    let before = cluster.objects("default").await;
    let store = Store::of(&cluster.stack.deployment[0]);
    let count = async || {
        let crds = store.versions("/registry/apiextensions.k8s.io/").await;
        crds.len() + store.versions("/registry/example.com/").await.len()
    };
    for is_killed in [false, true] {
        let flags = format!("--crd widgets.example.com --at {}", cluster.now().await);
        cluster.delete(&format!("{CRDS}/widgets.example.com")).await;
        // There is no other CRD.
        let refused = cluster
            .tool(&format!("undelete {flags}"))
            .finish()
            .await
            .unwrap_err();
        assert!(refused.contains("add --unverified"), "{refused}");
        let (plan, command) = cluster.plan(&format!("{flags} --unverified")).await;
        assert!(plan.contains("1001 to create"), "{plan}");
        cluster.start_controllers();
        let command = format!("{command} --restarted");
        if is_killed {
            cluster.tool(&command).wait_printed("Source").await.unwrap();
        }
        while is_killed && let reached @ ..1001 = count().await {
            let undelete = cluster.tool(&command);
            while count().await < (reached + 128).min(1001) {
                assert!(undelete.runs(), "{}", undelete.printed());
            }
            println!("killed a run that began with {reached} keys");
        }
        cluster
            .tool(&format!("{command} --check-after=10s"))
            .finish()
            .await
            .unwrap();
        assert_eq!(cluster.objects("default").await, before);
    }
    cluster.stop().await;
}

#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn a_claim_is_bound_to_its_retained_volume_again() {
    const VOLUME: &str = "/api/v1/persistentvolumes/disk";
    let Some(mut cluster) = Cluster::start().await else {
        return;
    };
    let api = cluster.api.clone();
    let claims = path("persistentvolumeclaims", "default");
    let modes = json!(["ReadWriteOnce"]);
    let size = json!({ "storage": "1Gi" });
    let claim = format!("{claims}/data");
    let spec = json!({
        "accessModes": modes, "capacity": size, "hostPath": { "path": "/data" },
        "persistentVolumeReclaimPolicy": "Retain",
    });
    api.create(
        "/api/v1/persistentvolumes",
        json!({ "metadata": { "name": "disk" }, "spec": spec }),
    )
    .await
    .unwrap();
    let spec = json!({ "accessModes": modes, "resources": { "requests": size } });
    let created = api
        .create(
            &claims,
            json!({ "metadata": { "name": "data" }, "spec": spec }),
        )
        .await
        .unwrap();
    let reaches = async |path: &str, phase: &str| {
        eventually(phase, async || {
            api.get(path)
                .await
                .is_ok_and(|it| it["status"]["phase"] == phase)
        })
        .await
        .unwrap();
    };
    reaches(&claim, "Bound").await;
    cluster.delete(&claim).await;
    reaches(VOLUME, "Released").await;
    let (plan, command) = cluster
        .plan("/registry/persistentvolumeclaims/default/data --unverified")
        .await;
    assert!(!plan.contains("is gone"), "{plan}");
    cluster.undelete(&command).await.finish().await.unwrap();
    reaches(VOLUME, "Bound").await;
    reaches(&claim, "Bound").await;
    assert_eq!(
        api.get(VOLUME).await.unwrap()["spec"]["claimRef"]["uid"],
        created["metadata"]["uid"]
    );

    let at = cluster.now().await;
    cluster.delete(&claim).await;
    cluster.delete(VOLUME).await;
    let (plan, _) = cluster
        .plan(&format!(
            "/registry/persistentvolumeclaims/default/data --unverified --at {at}"
        ))
        .await;
    assert!(plan.contains("is gone, and so is its data"), "{plan}");
    cluster.stop().await;
}

/// The collector examines a new dependent if its reference names another version of the owner than
/// the one that the collector watches. It then asks its cache of absent owners, and not the API
/// server.
#[tokio::test]
async fn an_undelete_waits_until_the_collector_has_forgotten_the_owner() {
    let Some(mut cluster) = Cluster::start().await else {
        return;
    };
    cluster.wait_for_collector().await;
    let api = cluster.api.clone();
    let all = path("widgets", "default");
    let mut owner = api.create(&all, widget("owner", None)).await.unwrap();
    api.create(&all, widget("usual", Some(&owner)))
        .await
        .unwrap();
    owner["apiVersion"] = "example.com/v1beta1".into();
    api.create(&all, widget("examined", Some(&owner)))
        .await
        .unwrap();
    let before = cluster.objects("default").await;
    cluster.delete(&format!("{all}/owner")).await;
    eventually("the dependents are gone", async || {
        api.get(&all).await.unwrap()["items"] == json!([])
    })
    .await
    .unwrap();

    let (_, command) = cluster.plan("/registry/example.com/widgets/default/").await;
    let command = format!("{command} --check-after=15s");
    // A false confirmation shows what happens without the wait.
    let unguarded = cluster.tool(&format!("{command} --restarted"));
    let failed = unguarded.finish().await.unwrap_err();
    assert!(
        failed.contains("examined: it was deleted again")
            && failed.contains("1 key did not come back"),
        "{failed}"
    );

    let undelete = cluster.tool(&command);
    undelete.wait_printed("Waiting for").await.unwrap();
    let printed = undelete.printed();
    let step = printed.lines().find(|line| line.starts_with("kubectl "));
    let stack = &cluster.stack;
    stack.kubectl(&cluster.server, step.unwrap()).await;
    let old = cluster.controllers.as_ref().unwrap();
    eventually("the leader exits", async || old.end().is_some())
        .await
        .unwrap();
    assert!(!undelete.printed().contains("The final check"));
    cluster.start_controllers();
    undelete.finish().await.unwrap();
    cluster.wait_for_collector().await;
    assert_eq!(cluster.objects("default").await, before);
    cluster.stop().await;
}

#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn one_tenant_goes_back_while_the_other_watches() {
    let Some(cluster) = Cluster::start().await else {
        return;
    };
    let stack = &cluster.stack;
    let events = Arc::new(AtomicUsize::new(0));
    let start =
        async || Api::start_on(stack, 1, &stack.storage(0), &["--etcd-prefix=/acme".into()]).await;
    let (server, acme) = start().await;
    let api = cluster.api.clone();
    let seen = events.clone();
    let version = version_of(&cluster.api.get(BUSY).await.unwrap());
    let watch = tokio::spawn(async move {
        api.watch(BUSY, version, |_| _ = seen.fetch_add(1, Ordering::Relaxed))
            .await
    });
    let map = |name: &str| json!({ "metadata": { "name": name }, "data": { "color": "red" } });
    let maps = async |api: &Api| {
        let items = api.get(BUSY).await.unwrap()["items"].take();
        items
            .as_array()
            .unwrap()
            .iter()
            .map(|it| json!([it["metadata"]["uid"], it["data"]]))
            .collect::<Vec<_>>()
    };
    for name in ["changed", "deleted"] {
        acme.create(BUSY, map(name)).await.unwrap();
    }
    let before = maps(&acme).await;
    let command = format!("undelete --exact /acme/ --at {} --yes", cluster.now().await);
    acme.patch(
        &format!("{BUSY}/changed"),
        json!({ "data": { "color": "blue" } }),
    )
    .await
    .unwrap();
    acme.delete(&format!("{BUSY}/deleted")).await.unwrap();
    acme.create(BUSY, map("new")).await.unwrap();

    let store = Store::of(&stack.deployment[0]);
    eventually("the tenant's server has its lease", async || {
        !store.versions("/acme/masterleases/").await.is_empty()
    })
    .await
    .unwrap();
    assert!(
        cluster
            .tool(&command)
            .finish()
            .await
            .unwrap_err()
            .contains("an API server still uses /acme/")
    );
    drop(server);
    eventually("that lease has expired", async || {
        store.versions("/acme/masterleases/").await.is_empty()
    })
    .await
    .unwrap();
    println!(
        "{}",
        cluster
            .tool(&format!("{command} --check-after=1s"))
            .finish()
            .await
            .unwrap()
    );
    let (server, acme) = start().await;
    assert_eq!(maps(&acme).await, before);
    let so_far = events.load(Ordering::Relaxed);
    eventually("the watch goes on", async || {
        events.load(Ordering::Relaxed) > so_far
    })
    .await
    .unwrap();
    assert!(!watch.is_finished());
    watch.abort();
    drop(server);
    cluster.stop().await;
}

struct Cluster {
    /// Writes to the namespace `default`, and ends at its first failure.
    writer: JoinHandle<()>,
    controllers: Option<Component>,
    server: Component,
    api: Api,
    stack: Stack,
}

impl Cluster {
    async fn start() -> Option<Cluster> {
        let Some(programs) = Programs::prebuilt(repository()).unwrap() else {
            local_cluster::skipped("there is no kube-apiserver");
            return None;
        };
        let stack = Stack::start_under(ControlPlane::prepare(programs).unwrap(), adapters(1)).await;
        let encryption = stack.deployment.path("encryption.yaml");
        std::fs::write(&encryption, ENCRYPTION).unwrap();
        let (server, api) = Api::start(
            &stack,
            0,
            &[format!("--encryption-provider-config={encryption}")],
        )
        .await;
        let mut crd = widgets("example.com");
        let versions = crd["spec"]["versions"].as_array_mut().unwrap();
        versions.push(json!({ "name": "v1beta1", "served": true, "storage": false, "schema": versions[0]["schema"] }));
        api.create(CRDS, crd).await.unwrap();
        eventually("widgets are served", async || {
            api.get(&path("widgets", "default")).await.is_ok()
        })
        .await
        .unwrap();
        eventually("a write works", async || {
            api.create(BUSY, json!({ "metadata": { "name": "busy" } }))
                .await
                .is_ok()
        })
        .await
        .unwrap();
        let client = api.clone();
        let writer = tokio::spawn(async move {
            for number in 0u64..=u64::MAX {
                let patch =
                    json!({ "metadata": { "annotations": { "number": number.to_string() } } });
                client.patch(&format!("{BUSY}/busy"), patch).await.unwrap();
                let_pass(Duration::from_millis(100), "the pace of the load").await;
            }
        });
        let mut cluster = Cluster {
            writer,
            controllers: None,
            server,
            api,
            stack,
        };
        cluster.start_controllers();
        Some(cluster)
    }

    fn start_controllers(&mut self) {
        self.controllers = None;
        let flags = [CONTROLLERS, "--kube-api-qps=200"];
        self.controllers = Some(
            self.stack
                .plane
                .controller_manager_with(&self.server, &flags)
                .unwrap(),
        );
    }

    /// Starts an undelete, restarts the controller manager for it, and waits until it has written.
    async fn undelete(&mut self, command: &str) -> Running {
        let undelete = self.tool(command);
        undelete.wait_printed("Waiting for").await.unwrap();
        self.start_controllers();
        undelete.wait_printed("The final check").await.unwrap();
        undelete
    }

    /// Returns once the garbage collector watches widgets.
    async fn wait_for_collector(&self) {
        let absent = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "none", "uid": "none" } });
        let all = path("widgets", "kube-system");
        self.api
            .create(&all, widget("garbage", Some(&absent)))
            .await
            .unwrap();
        eventually("garbage is collected", async || {
            self.api.is_gone(&format!("{all}/garbage")).await
        })
        .await
        .unwrap();
    }

    /// Creates a namespace with a Deployment, a Service, an encrypted Secret, and two widgets that
    /// own each other.
    async fn furnish(&self, namespace: &str) {
        let create = async |kind: &str, object| {
            self.api
                .create(&path(kind, namespace), object)
                .await
                .unwrap()
        };
        self.api
            .create(NAMESPACES, json!({ "metadata": { "name": namespace } }))
            .await
            .unwrap();
        let metadata = json!({ "name": "web" });
        let labels = json!({ "app": "web" });
        let pod =
            json!({ "metadata": { "labels": labels }, "spec": crate::api::pod("web")["spec"] });
        let spec = json!({ "replicas": 2, "selector": { "matchLabels": labels }, "template": pod });
        create("deployments", json!({ "metadata": metadata, "spec": spec })).await;
        let spec = json!({ "type": "NodePort", "selector": labels, "ports": [{ "port": 80 }] });
        create("services", json!({ "metadata": metadata, "spec": spec })).await;
        create(
            "secrets",
            json!({ "metadata": metadata, "stringData": { "password": namespace } }),
        )
        .await;
        let hen = create("widgets", widget("hen", None)).await;
        let egg = create("widgets", widget("egg", Some(&hen))).await;
        self.api
            .patch(
                &format!("{}/hen", path("widgets", namespace)),
                widget("hen", Some(&egg)),
            )
            .await
            .unwrap();
        self.wait_for_pods(namespace).await;
        for (kind, name) in [
            ("serviceaccounts", "default"),
            ("configmaps", "kube-root-ca.crt"),
        ] {
            eventually(name, async || {
                self.api
                    .get(&format!("{}/{name}", path(kind, namespace)))
                    .await
                    .is_ok()
            })
            .await
            .unwrap();
        }
    }

    async fn wait_for_pods(&self, namespace: &str) {
        let pods = path("pods", namespace);
        eventually("there are two Pods", async || {
            self.api.get(&pods).await.unwrap()["items"][1].is_object()
        })
        .await
        .unwrap();
    }

    /// The UID, the owners and the content of each object.
    async fn objects(&self, namespace: &str) -> BTreeMap<String, Value> {
        let mut objects = BTreeMap::new();
        let kinds = [
            "widgets",
            "deployments",
            "replicasets",
            "services",
            "secrets",
            "serviceaccounts",
            "configmaps",
        ];
        // The namespace `default` also has objects that appear by themselves.
        for kind in &kinds[..if namespace == "default" {
            1
        } else {
            kinds.len()
        }] {
            for it in self.api.get(&path(kind, namespace)).await.unwrap()["items"]
                .as_array()
                .unwrap()
            {
                let content = json!([
                    it["metadata"]["uid"],
                    it["metadata"]["ownerReferences"],
                    it["spec"],
                    it["data"]
                ]);
                objects.insert(format!("{kind} {}", it["metadata"]["name"]), content);
            }
        }
        objects
    }

    async fn delete(&self, path: &str) {
        self.api.delete(path).await.unwrap();
        eventually("the object is gone", async || self.api.is_gone(path).await)
            .await
            .unwrap();
    }

    /// The position of the present moment, for `--at`.
    async fn now(&self) -> u64 {
        let deployment = &self.stack.deployment;
        let journal = deployment.cluster().journal("kubernetes").await.unwrap();
        journal.check_tail().await.unwrap().tail.0
    }

    fn tool(&self, line: &str) -> Running {
        let deployment = &self.stack.deployment;
        let mut command = deployment.tool("etcd-adapter", &line.split(' ').collect::<Vec<_>>());
        if line.starts_with("undelete") && !line.contains("--endpoints") {
            command.arg(format!("--endpoints={}", deployment[0].endpoint()));
        }
        deployment.spawn(command).unwrap()
    }

    /// Returns the output of a dry run, and the arguments of the command that it has printed.
    async fn plan(&self, selection: &str) -> (String, String) {
        let plan = self
            .tool(&format!("undelete {selection}"))
            .finish()
            .await
            .unwrap_err();
        let command = plan
            .lines()
            .find(|line| line.starts_with("To carry this out: "));
        let command = command
            .and_then(|line| line.split_once(" undelete "))
            .unwrap_or_else(|| panic!("{plan}"))
            .1;
        (plan.clone(), format!("undelete {command}"))
    }

    async fn stop(self) {
        self.writer.abort();
        assert!(
            self.writer.await.unwrap_err().is_cancelled(),
            "a write of the other client has failed"
        );
        assert!(self.server.end().is_none(), "{}", self.server.log_end());
        drop((self.controllers, self.server));
        self.stack.stop(Vec::new()).await;
    }
}

fn path(kind: &str, namespace: &str) -> String {
    let group = match kind {
        "widgets" => "apis/example.com",
        "deployments" | "replicasets" => "apis/apps",
        _ => "api",
    };
    format!("/{group}/v1/namespaces/{namespace}/{kind}")
}

fn widget(name: &str, owner: Option<&Value>) -> Value {
    let reference = |it: &Value| {
        let name = &it["metadata"]["name"];
        let uid = &it["metadata"]["uid"];
        json!([{ "apiVersion": it["apiVersion"], "kind": it["kind"], "name": name, "uid": uid }])
    };
    let metadata = json!({ "name": name, "ownerReferences": owner.map(reference) });
    json!({ "apiVersion": "example.com/v1", "kind": "Widget", "metadata": metadata, "spec": { "name": name } })
}
