//! `make demo`: tells the project's story on a real API server. It is a test, so it fails if a
//! claim is false.

#![expect(
    clippy::disallowed_methods,
    reason = "the demo paces its load, and prints how long its steps take"
)]

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::time::Duration;

use futures::future::join_all;
use local_cluster::kubernetes::{Component, ControlPlane, Programs, Storage};
use local_cluster::members::{Engine, Member, Program, Stock};
use local_cluster::{Deployment, Running, eventually, repository};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::api::{Api, NODE_LEASES, Refusal, Store, is_full, pod, version_of};
use crate::support::Stack;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const NAMESPACES: &str = "/api/v1/namespaces";
const CONTROLLERS: &str = "--controllers=namespace-controller,garbage-collector-controller,\
    deployment-controller,replicaset-controller";
/// The kubelets that the load imitates. Each renews its lease once a second, ten times as often as
/// a real one.
const KUBELETS: u32 = 30;
const FLOOD_LASTS: Duration = Duration::from_secs(10);

#[tokio::test]
#[ignore = "make demo"]
async fn demo() {
    let stock = Stock::build(repository(), "3.6")
        .unwrap()
        .expect("the demo needs Go, to build etcd");
    let programs = Programs::prebuilt(repository())
        .unwrap()
        .unwrap_or_else(|| Programs::built(repository()).unwrap());
    tokio::select! {
        () = Box::pin(run(stock, programs)) => {}
        // This drops the cluster, which ends its processes and deletes its files.
        _ = tokio::signal::ctrl_c() => println!("\nThe demo was interrupted."),
    }
}

async fn run(stock: Stock, programs: Programs) {
    let began = Instant::now();
    heading(
        "Starting three members of stock etcd 3.6, with TLS as kubeadm sets it up, and kube-apiserver",
    );
    let setup = Deployment::drop_in(3)
        .stock(stock)
        .tls()
        .flags(["--watch-progress-notify-interval=5s"]);
    let setup = setup.product_defaults().below(&std::env::temp_dir());
    let deployment = setup.start_as(Program::Stock).await.unwrap();
    deployment.set_variable("ETCD_SWITCH_AFTER", "3s");
    let endpoints = deployment
        .iter()
        .map(|member| member.client_url())
        .collect();
    let storage = Storage {
        endpoints,
        certificate_files: deployment[0].client_certificate(),
    };
    let stack = Stack {
        plane: ControlPlane::prepare(programs).unwrap(),
        deployment,
    };
    let (server, api) = Api::start_on(&stack, 0, &storage, &[]).await;
    let calls = Default::default();
    let under_way = Default::default();
    let created = Default::default();
    let demo = Demo {
        server,
        api,
        stack,
        calls,
        under_way,
        created,
    };
    say(
        "Until the end, one client creates ConfigMaps, one watches them, and imitated kubelets renew their leases.",
    );
    say("No client repeats a request. Every result below is measured now, on this machine.");

    let is_over = Cell::new(false);
    let watched = RefCell::new(BTreeMap::new());
    let from = version_of(&demo.api.get(MAPS).await.unwrap());
    let watch = demo.api.watch(MAPS, from, |event| {
        let name = event["object"]["metadata"]["name"]
            .as_str()
            .unwrap_or_else(|| panic!("{event}"));
        watched
            .borrow_mut()
            .insert(name.to_owned(), version_of(&event["object"]));
    });
    let story = async {
        say(demo.take_calls().await);
        demo.switch().await;
        demo.kill_the_leader().await;
        demo.flood().await;
        demo.undelete().await;
        demo.go_back().await;
        is_over.set(true);
    };
    let lacks_nothing = |found: &BTreeMap<String, i64>| {
        demo.created
            .borrow()
            .iter()
            .all(|(name, it)| found.get(name) == Some(it))
    };
    let work = async {
        let kubelets = join_all((0..KUBELETS).map(|number| demo.renew_lease(number, &is_over)));
        tokio::join!(story, kubelets, demo.create_maps(&is_over));
        eventually("the watch has every ConfigMap", async || {
            lacks_nothing(&watched.borrow())
        })
        .await
        .unwrap();
    };
    tokio::select! {
        () = Box::pin(work) => {}
        () = watch => panic!("the watch has ended; {}", demo.server.log_end()),
    }
    let stored = Store::of(&demo.stack.deployment[0])
        .versions("/registry/configmaps/default/")
        .await;
    assert!(
        lacks_nothing(&stored.into_iter().collect()),
        "an acknowledged write is lost"
    );
    heading(&format!(
        "Done after {:.0} s",
        began.elapsed().as_secs_f64()
    ));
    say(format!(
        "Stock etcd holds all {} ConfigMaps that were acknowledged.",
        demo.created.borrow().len()
    ));
    say("The API server was never restarted, and the one watch has seen every ConfigMap.");
    say("To do this to a cluster of your own, read docs/guides/migrate.md.");
}

fn heading(text: &str) {
    println!("\n==> {text}");
}

fn say(text: impl std::fmt::Display) {
    println!("    {text}");
}

/// Shows what a command has printed.
fn show(printed: &str) {
    printed.lines().for_each(|line| say(format!("  {line}")));
}

struct Demo {
    server: Component,
    api: Api,
    stack: Stack,
    /// The calls of the load that have ended since [`Demo::take_calls`].
    calls: RefCell<Vec<Call>>,
    /// When each unanswered call of the load began.
    under_way: RefCell<Vec<Instant>>,
    /// The name and the version of each acknowledged ConfigMap.
    created: RefCell<BTreeMap<String, i64>>,
}

struct Call {
    is_lease: bool,
    took: Duration,
    has_failed: bool,
}

struct Calls(Vec<Call>);

impl Calls {
    fn of_leases(self) -> Calls {
        Calls(self.0.into_iter().filter(|call| call.is_lease).collect())
    }

    fn failed(&self) -> usize {
        self.0.iter().filter(|call| call.has_failed).count()
    }
}

impl std::fmt::Display for Calls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let slowest = self
            .0
            .iter()
            .map(|call| call.took.as_millis())
            .max()
            .unwrap_or_default();
        write!(
            f,
            "Of {} requests, {} failed. The slowest took {slowest} ms.",
            self.0.len(),
            self.failed()
        )
    }
}

/// The five steps.
impl Demo {
    async fn switch(&self) {
        heading("1. The cluster switches to the journal");
        say(
            "Each member in turn restarts as our program `etcd`, with ETCD_ENGINE=journal and the same flags and data.",
        );
        let members = &self.stack.deployment;
        members.set_variable("ETCD_ENGINE", "journal");
        self.replace_all(Program::Ours).await;
        // `take_calls` would wait until the switch has begun.
        say(format!(
            "During these restarts: {}",
            Calls(self.calls.take())
        ));
        say(
            "A real cluster now waits until it has been healthy for five minutes. This one waits for 3 s.",
        );
        say(
            "Then the members copy etcd's data while it serves, stop it together, move the last writes, and commit.",
        );
        say(
            "Clients see one pause. As at every restart of etcd, the requests that it has under way can fail.",
        );
        members.wait_engine(Engine::Journal).await.unwrap();
        say(format!("During the switch: {}", self.take_calls().await));
    }

    async fn kill_the_leader(&self) {
        heading("2. The leader is killed");
        eventually("the cluster would survive a failure", async || {
            self.status().await["verdict"]["writes"] == "work"
        })
        .await
        .unwrap();
        self.take_calls().await;
        let old = self.leader().await;
        say(format!(
            "Each member runs one node of the journal. The node of {} leads, and gets kill -9.",
            old.name()
        ));
        old.kill_child("node").unwrap();
        let calls = self.take_calls().await;
        let new = self.leader().await.name();
        say(format!(
            "The node of {new} leads now. The members send it any write that was under way."
        ));
        say(&calls);
        assert_eq!(calls.failed(), 0);
    }

    async fn flood(&self) {
        heading("3. A flood of events leaves the kubelets' leases alone");
        say(
            "Events have a quota of their own. It is lowered here, so that it fills within seconds:",
        );
        self.command("partitions put events 16MiB")
            .finish()
            .await
            .unwrap();
        say(format!(
            "Leases before the flood: {}",
            self.take_calls().await.of_leases()
        ));
        let stored = Cell::new(0);
        let refused = Cell::new(0);
        let began = Instant::now();
        let flood = async || {
            while began.elapsed() < FLOOD_LASTS || refused.get() == 0 {
                let count = if is_full(self.api.event("default", 64 << 10).await) {
                    &refused
                } else {
                    &stored
                };
                count.update(|count| count + 1);
            }
        };
        tokio::join!(flood(), flood(), flood(), flood());
        say(format!(
            "{} large events were stored, and then {} were refused.",
            stored.get(),
            refused.get()
        ));
        let calls = self.take_calls().await;
        assert_eq!(calls.failed(), 0);
        say(format!("Leases during the flood: {}", calls.of_leases()));
        say(
            "etcd has one quota for all keys. When it is full, leases fail too, and nodes become NotReady.",
        );
    }

    async fn undelete(&self) {
        heading("4. A deleted namespace comes back");
        let start_controllers = || {
            let flags = [CONTROLLERS, "--kube-api-qps=200"];
            let plane = &self.stack.plane;
            plane.controller_manager_with(&self.server, &flags).unwrap()
        };
        let controllers = start_controllers();
        // The objects of another namespace show `undelete` that the API server can still decode
        // these kinds.
        self.furnish("blog").await;
        self.furnish("shop").await;
        let before = self.objects("shop").await;
        say("The namespace `shop` has a Deployment with two Pods, a Service and a Secret.");
        self.kubectl("delete namespace shop").await;
        let dry_run = self.command("undelete --namespace shop");
        let plan = dry_run.finish().await.unwrap_err();
        show(&plan);
        let advice = plan
            .lines()
            .find_map(|line| line.strip_prefix("To carry this out: etcd "));
        let began = Instant::now();
        let undelete = self.command(advice.unwrap());
        undelete.wait_printed("Waiting for").await.unwrap();
        let asked = undelete.printed();
        let restart = asked.lines().find_map(|line| line.strip_prefix("kubectl "));
        self.kubectl(restart.unwrap()).await;
        eventually("the leader exits", async || controllers.end().is_some())
            .await
            .unwrap();
        // A kubelet would do this.
        let _controllers = start_controllers();
        undelete.wait_printed("The final check").await.unwrap();
        let took = began.elapsed().as_secs_f64();
        self.wait_for_pods("shop").await;
        show(&undelete.finish().await.unwrap());
        self.kubectl("get deployments,services,secrets --namespace shop --output name")
            .await;
        assert_eq!(self.objects("shop").await, before);
        say(format!(
            "After {took:.0} s the objects were back, with the same UIDs. The Deployment has made new Pods."
        ));
        say(self.take_calls().await);
    }

    async fn go_back(&self) {
        heading("5. The cluster goes back to etcd");
        say(
            "Each member in turn restarts with ETCD_ENGINE=etcd. Then they write etcd's files, and switch back.",
        );
        let members = &self.stack.deployment;
        members.set_variable("ETCD_ENGINE", "etcd");
        self.replace_all(Program::Ours).await;
        members.wait_engine(Engine::Etcd).await.unwrap();
        say("Each member in turn restarts as stock etcd.");
        self.replace_all(Program::Stock).await;
        say(self.take_calls().await);
    }
}

/// The load, and the tools of the steps.
impl Demo {
    async fn create_maps(&self, is_over: &Cell<bool>) {
        for number in (0..u64::MAX).take_while(|_| !is_over.get()) {
            let name = format!("load-{number}");
            if let Some(map) = self
                .call(
                    false,
                    self.api
                        .create(MAPS, json!({ "metadata": { "name": name } })),
                )
                .await
            {
                self.created.borrow_mut().insert(name, version_of(&map));
            }
            sleep(Duration::from_millis(30)).await;
        }
    }

    async fn renew_lease(&self, kubelet: u32, is_over: &Cell<bool>) {
        let name = format!("node-{kubelet}");
        self.api
            .create(NODE_LEASES, json!({ "metadata": { "name": name } }))
            .await
            .unwrap();
        sleep(Duration::from_secs(1) * kubelet / KUBELETS).await;
        for renewal in (0..u32::MAX).take_while(|_| !is_over.get()) {
            let patch = json!({ "spec": { "leaseTransitions": renewal } });
            self.call(
                true,
                self.api.patch(&format!("{NODE_LEASES}/{name}"), patch),
            )
            .await;
            sleep(Duration::from_secs(1)).await;
        }
    }

    async fn call(
        &self,
        is_lease: bool,
        call: impl Future<Output = Result<Value, Refusal>>,
    ) -> Option<Value> {
        let began = Instant::now();
        self.under_way.borrow_mut().push(began);
        let answer = call.await.ok();
        let mut under_way = self.under_way.borrow_mut();
        let own = under_way.iter().position(|it| *it == began).unwrap();
        under_way.swap_remove(own);
        self.calls.borrow_mut().push(Call {
            is_lease,
            took: began.elapsed(),
            has_failed: answer.is_none(),
        });
        answer
    }

    /// Lets the load run for some seconds, and returns its calls since the last time. Also waits
    /// for the calls that are under way now, so that a slow failure counts for the step that has
    /// caused it.
    async fn take_calls(&self) -> Calls {
        let now = Instant::now();
        sleep(Duration::from_secs(3)).await;
        eventually("all calls are answered", async || {
            self.under_way.borrow().iter().all(|began| *began > now)
        })
        .await
        .unwrap();
        Calls(self.calls.take())
    }

    async fn replace_all(&self, program: Program) {
        for member in self.stack.deployment.iter() {
            let began = Instant::now();
            member.replace(program).await.unwrap();
            say(format!(
                "  {} is ready again after {:.1} s.",
                member.name(),
                began.elapsed().as_secs_f64()
            ));
        }
    }

    async fn status(&self) -> Value {
        let page = self.stack.deployment[0].page("/status.json").await;
        page.ok()
            .and_then(|page| serde_json::from_str(&page.body).ok())
            .unwrap_or_default()
    }

    /// The member whose node leads the journal.
    async fn leader(&self) -> &Member {
        let mut leader = None;
        eventually("a node leads", async || {
            let status = self.status().await;
            let journal = status["journals"]
                .as_array()
                .into_iter()
                .flatten()
                .find(|it| it["name"] == status["journal"]);
            let leads = |member: &&Member| journal.is_some_and(|it| it["leader"] == member.name());
            leader = self.stack.deployment.iter().find(leads);
            leader.is_some()
        })
        .await
        .unwrap();
        leader.unwrap()
    }

    /// Shows and starts a command, in a shell that is set up as guides/migrate.md says.
    fn command(&self, line: &str) -> Running {
        say(format!("  $ etcd {line}"));
        let members = &self.stack.deployment;
        let mut command = members.tool("etcd-adapter", &line.split(' ').collect::<Vec<_>>());
        let files = members[0].client_certificate().unwrap();
        command
            .env("ETCDCTL_CACERT", files.ca)
            .env("ETCDCTL_CERT", files.cert)
            .env("ETCDCTL_KEY", files.key);
        command.env("ETCDCTL_ENDPOINTS", members[0].endpoint().to_string());
        command.arg0("etcd");
        members.spawn(command).unwrap()
    }

    /// Shows and runs a command of kubectl.
    async fn kubectl(&self, line: &str) {
        say(format!("  $ kubectl {line}"));
        let line = format!("kubectl {line}");
        show(&self.stack.kubectl(&self.server, &line).await);
    }

    async fn furnish(&self, namespace: &str) {
        self.api
            .create(NAMESPACES, json!({ "metadata": { "name": namespace } }))
            .await
            .unwrap();
        let labels = json!({ "app": "web" });
        let template = json!({ "metadata": { "labels": labels }, "spec": pod("web")["spec"] });
        let contents = [
            json!({ "spec": { "replicas": 2, "selector": { "matchLabels": labels }, "template": template } }),
            json!({ "spec": { "selector": labels, "ports": [{ "port": 80 }] } }),
            json!({ "stringData": { "password": namespace } }),
        ];
        for (path, mut object) in collections(namespace).into_iter().zip(contents) {
            object["metadata"] = json!({ "name": "web" });
            self.api.create(&path, object).await.unwrap();
        }
        self.wait_for_pods(namespace).await;
    }

    async fn wait_for_pods(&self, namespace: &str) {
        let pods = format!("{NAMESPACES}/{namespace}/pods");
        eventually("there are two Pods", async || {
            self.api.get(&pods).await.unwrap()["items"][1].is_object()
        })
        .await
        .unwrap();
    }

    /// The UID and the content of each object that [`Demo::furnish`] has created.
    async fn objects(&self, namespace: &str) -> Vec<Value> {
        let read = async |path: String| {
            let object = self.api.get(&format!("{path}/web")).await.unwrap();
            json!([object["metadata"]["uid"], object["spec"], object["data"]])
        };
        join_all(collections(namespace).map(read)).await
    }
}

fn collections(namespace: &str) -> [String; 3] {
    [
        ("apis/apps", "deployments"),
        ("api", "services"),
        ("api", "secrets"),
    ]
    .map(|(group, kind)| format!("/{group}/v1/namespaces/{namespace}/{kind}"))
}
