//! A released control plane keeps running while its etcd cluster switches to the journal and back.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use chaos_bench::seed;
use local_cluster::kubernetes::{Component, ControlPlane, Intervals, Programs, Storage};
use local_cluster::members::{Engine, Program, Stock};
use local_cluster::{Deployment, Timers, eventually, let_pass, repository};

/// Lists the config maps from the watch cache.
const CACHED: &str = "get --raw=/api/v1/namespaces/shop/configmaps?resourceVersion=0";
/// The objects that the load changes again and again.
const BUSY: usize = 20;
/// The size of the large database in MB, unless the variable `SWITCH_MB` sets another.
const LARGE_MB: u64 = 1000;
/// How long a leader may fail to renew its lease before it exits, with some seconds to spare.
const RENEW_DEADLINE: Duration = Duration::from_secs(15);

struct Server<'a> {
    plane: &'a ControlPlane,
    process: Component,
}

impl Server<'_> {
    async fn start<'a>(plane: &'a ControlPlane, number: usize, members: &Deployment) -> Server<'a> {
        Server::start_with(plane, number, members, &Intervals::default()).await
    }

    async fn start_with<'a>(
        plane: &'a ControlPlane,
        number: usize,
        members: &Deployment,
        intervals: &Intervals,
    ) -> Server<'a> {
        let endpoints = members.iter().map(|member| member.client_url()).collect();
        let storage = Storage {
            endpoints,
            certificate_files: members[0].client_certificate(),
        };
        let server = Server {
            plane,
            process: plane.api_server(number, &storage, intervals).unwrap(),
        };
        server.retry("get --raw=/readyz").await;
        server
    }

    fn kubectl(&self, line: &str) -> anyhow::Result<String> {
        self.plane
            .kubectl(&self.process, &line.split(' ').collect::<Vec<_>>())
    }

    async fn retry(&self, line: &str) -> String {
        let output = eventually(line, async || self.kubectl(line)).await;
        output.unwrap_or_else(|error| panic!("{error:#}; {}", self.process.log_end()))
    }

    async fn cached(&self) -> Vec<serde_json::Value> {
        let mut list: serde_json::Value = serde_json::from_str(&self.retry(CACHED).await).unwrap();
        let mut items: Vec<serde_json::Value> =
            serde_json::from_value(list["items"].take()).unwrap();
        items.sort_by_key(|item| item["metadata"]["name"].to_string());
        items
    }

    /// A field of the lease with which a component holds its leadership. Waits for that lease.
    async fn lease(&self, component: &str, field: &str) -> String {
        let get = format!("get lease {component} -n kube-system -o jsonpath={{.spec.{field}}}");
        self.retry(&get).await
    }

    /// One line for each resource, with the number of times that its watch cache has listed it.
    async fn cache_lists(&self) -> Vec<String> {
        let metrics = self.retry("get --raw=/metrics").await;
        let counts = |line: &&str| line.starts_with("apiserver_watch_cache_initializations_total");
        metrics.lines().filter(counts).map(str::to_owned).collect()
    }

    /// Creates and changes objects until `is_over`. Returns the name and resource version of each
    /// creation that was acknowledged, and counts them in `created`.
    fn load(&self, created: &AtomicUsize, is_over: &AtomicBool) -> Vec<(String, u64)> {
        let mut acknowledged = Vec::new();
        for round in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
            let create = format!(
                "create configmap new-{round} -n shop -o jsonpath={{.metadata.resourceVersion}}"
            );
            if let Ok(version) = self.kubectl(&create) {
                acknowledged.push((format!("new-{round}"), version.parse().unwrap()));
                created.fetch_add(1, Ordering::Relaxed);
            }
            // Requests may fail during a pause.
            let _ = self.kubectl(&format!(
                "label configmaps -n shop -l busy --overwrite busy={round}"
            ));
        }
        acknowledged
    }
}

/// Ends the load also if the test fails.
struct EndsLoad<'a>(&'a AtomicBool);

impl Drop for EndsLoad<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Three members with kubeadm's TLS are changed one after the other, switch, switch back, and
/// become stock etcd again.
#[test]
#[ignore = "make test-kubernetes"]
fn an_api_server_under_load_goes_through_the_switch_and_back() {
    let (Some(programs), Some(stock)) = (
        Programs::prebuilt(repository()).unwrap(),
        Stock::build(repository(), "3.6").unwrap(),
    ) else {
        return local_cluster::skipped("there is no kube-apiserver or no etcd");
    };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let flags = ["--watch-progress-notify-interval=5s"];
    let members = runtime
        .block_on(
            Deployment::drop_in(3)
                .stock(stock)
                .tls()
                .flags(flags)
                .start_as(Program::Stock),
        )
        .unwrap();
    members.set_variable("ETCD_SWITCH_AFTER", "3s");
    let plane = ControlPlane::prepare(programs).unwrap();
    let server = runtime.block_on(Server::start(&plane, 0, &members));
    let version = runtime
        .block_on(server.retry("create namespace shop -o jsonpath={.metadata.resourceVersion}"));
    for number in 0..BUSY {
        server
            .kubectl(&format!("create configmap busy-{number} -n shop"))
            .unwrap();
    }
    server
        .kubectl("label configmaps -n shop --all busy=0")
        .unwrap();

    let created = AtomicUsize::new(0);
    let is_over = AtomicBool::new(false);
    // Waits for writes of the load, and leaves a secret as a mark of this stage.
    let mark = async |stage: &str| {
        let before = created.load(Ordering::Relaxed);
        members[0]
            .wait_until("under load", async || {
                created.load(Ordering::Relaxed) > before + 3
            })
            .await
            .unwrap();
        server
            .kubectl(&format!("create secret generic {stage} -n shop"))
            .unwrap();
    };
    let acknowledged = std::thread::scope(|scope| {
        let load = scope.spawn(|| server.load(&created, &is_over));
        let ends_load = EndsLoad(&is_over);
        runtime.block_on(async {
            mark("before").await;
            members.set_variable("ETCD_ENGINE", "journal");
            members.replace_all(Program::Ours).await.unwrap();
            members.wait_engine(Engine::Journal).await.unwrap();
            mark("journal").await;
            members.set_variable("ETCD_ENGINE", "etcd");
            members.replace_all(Program::Ours).await.unwrap();
            members.wait_engine(Engine::Etcd).await.unwrap();
            mark("back").await;
            members.replace_all(Program::Stock).await.unwrap();
            mark("stock").await;
        });
        drop(ends_load);
        load.join().unwrap()
    });

    // A watch cache that had to list again would refuse a watch from before the switch as too old.
    let watch = format!(
        "get --raw=/api/v1/namespaces/shop/secrets?watch&timeoutSeconds=2&resourceVersion={version}"
    );
    let events = server.kubectl(&watch).unwrap();
    let name = |event| {
        serde_json::from_str::<serde_json::Value>(event).unwrap()["object"]["metadata"]["name"]
            .take()
    };
    assert_eq!(
        events.lines().map(name).collect::<Vec<_>>(),
        ["before", "journal", "back", "stock"],
        "{events}"
    );
    // The second server fills its caches now, so it shows what the storage holds.
    let stored =
        runtime.block_on(async { Server::start(&plane, 1, &members).await.cached().await });
    assert_eq!(runtime.block_on(server.cached()), stored);
    assert!(
        acknowledged.is_sorted_by(|earlier, later| earlier.1 < later.1),
        "{acknowledged:?}"
    );
    for (name, version) in &acknowledged {
        let item = stored.iter().find(|item| item["metadata"]["name"] == *name);
        let found =
            item.and_then(|item| item["metadata"]["resourceVersion"].as_str()?.parse().ok());
        assert_eq!(found, Some(*version), "{name}");
    }
    assert!(
        server.process.end().is_none(),
        "{}",
        server.process.log_end()
    );
    println!(
        "{} acknowledged creations, {} objects compared",
        acknowledged.len(),
        stored.len()
    );
}

/// The controller manager and the scheduler have their default settings, so each exits after ten
/// seconds without a renewal of its lease. The test thereby asserts a time, and needs the optimised
/// programs and a machine that does nothing else.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "make test-kubernetes"]
async fn a_large_switch_keeps_the_leaders_and_the_watch_caches() {
    let (Some(programs), Some(stock)) = (
        Programs::prebuilt(repository()).unwrap(),
        Stock::build(repository(), "3.6").unwrap(),
    ) else {
        return local_cluster::skipped("there is no kube-apiserver or no etcd");
    };
    let megabytes = std::env::var("SWITCH_MB").map_or(LARGE_MB, |text| text.parse().unwrap());
    let members = Deployment::drop_in(3)
        .stock(stock)
        .tls()
        .timers(Timers::Production)
        .below(&std::env::temp_dir())
        .flags(["--watch-progress-notify-interval=5s", seed::QUOTA])
        .variable("ETCD_ENGINE", "journal")
        .variable("ETCD_SWITCH_AFTER", "3s")
        .prepare()
        .await
        .unwrap();
    let bytes = 1_000_000 * megabytes;
    seed::restore(&members, bytes).await.unwrap();
    // The switch waits for the last member, which changes its program only under Kubernetes.
    members[2].install(Program::Stock).unwrap();
    members.start().await.unwrap();

    let plane = ControlPlane::prepare(programs).unwrap();
    let intervals = Intervals {
        // Kubernetes' default, because a compaction during the import ends the attempt.
        compaction: Duration::from_secs(300),
        comparison: Duration::from_secs(30),
    };
    let server = Server::start_with(&plane, 0, &members, &intervals).await;
    let leaders = [
        (
            "kube-controller-manager",
            plane.controller_manager(&server.process).unwrap(),
        ),
        ("kube-scheduler", plane.scheduler(&server.process).unwrap()),
    ];
    let mut holders = Vec::new();
    for (name, _) in &leaders {
        holders.push(server.lease(name, "holderIdentity").await);
    }
    server.retry("get serviceaccount default -n default").await;
    let lists = server.cache_lists().await;
    assert!(!lists.is_empty(), "the API server counts no lists");

    members[2].replace(Program::Ours).await.unwrap();
    members.wait_switch(Engine::Journal).await.unwrap();
    let_pass(RENEW_DEADLINE, "a leader that lost its lease would exit").await;

    for ((name, process), holder) in leaders.iter().zip(&holders) {
        assert!(process.end().is_none(), "{}", process.log_end());
        assert_eq!(server.lease(name, "holderIdentity").await, *holder);
        let renewed = server.lease(name, "renewTime").await;
        let renews = async || server.lease(name, "renewTime").await != renewed;
        eventually("the leader renews", renews).await.unwrap();
    }
    // The controller manager creates this account only if its watch of the namespaces still works.
    server.kubectl("create namespace shop").unwrap();
    server.retry("get serviceaccount default -n shop").await;
    let later = server.cache_lists().await;
    let is_changed = |line: &&String| !later.contains(line);
    let changed: Vec<_> = lists.iter().filter(is_changed).collect();
    assert!(changed.is_empty(), "these have listed anew: {changed:?}");
}
