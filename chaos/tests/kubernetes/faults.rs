//! Released API servers and a controller manager keep working while nodes and adapters are killed
//! and frozen.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, select_all};
use journal_client::{ClientSettings, Cluster, TcpConnector};
use local_cluster::{Deployment, Setup, Signal, Timers, eventually, let_pass};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use crate::api::{Api, Refusal, prebuilt_plane, version_of};
use crate::support::{Stack, adapters};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const LEASE: &str =
    "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager";
/// The number of nodes, of adapters, and of API servers. Each API server knows only its own
/// adapter.
const MACHINES: usize = 3;
/// The clients of each API server, and their pause between two calls.
const CLIENTS: usize = 2;
const PAUSE: Duration = Duration::from_millis(50);
/// The time between two faults of nodes, and the length of each.
const FAULT_EVERY: Duration = Duration::from_secs(15);
const FAULT_LASTS: Duration = Duration::from_secs(5);

#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn standalone_nodes_and_adapters_fail_under_load() {
    faults_under_load(adapters(MACHINES)).await;
}

#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn the_nodes_and_adapters_of_members_fail_under_load() {
    faults_under_load(Deployment::drop_in(MACHINES).flags(["--watch-progress-notify-interval=5s"]))
        .await;
}

/// The number of faults of nodes: ten minutes of them, unless `FAULTS_SECONDS` says otherwise.
fn rounds() -> usize {
    let seconds = std::env::var("FAULTS_SECONDS").map_or(600, |seconds| seconds.parse().unwrap());
    MACHINES.max((seconds / FAULT_EVERY.as_secs()) as usize)
}

/// No call may fail, unless it was in flight to a frozen adapter. No watch may end or miss a write,
/// and the controller manager must keep its lease.
async fn faults_under_load(setup: Setup) {
    let stack = Stack::start_under(prebuilt_plane(), setup.timers(Timers::Production)).await;
    let mut components = Vec::new();
    let mut apis = Vec::new();
    for number in 0..MACHINES {
        let (server, api) = Api::start(&stack, number, &[]).await;
        components.push(server);
        apis.push(api);
    }
    let manager = stack.plane.controller_manager(&components[0]).unwrap();
    eventually("the controller manager has its lease", async || {
        apis[0].get(LEASE).await.is_ok()
    })
    .await
    .unwrap();
    let lease = apis[0].get(LEASE).await.unwrap()["spec"].take();

    let load = Load::default();
    let watched = [(); MACHINES].map(|()| RefCell::new(Vec::new()));
    let from = version_of(&apis[0].get(MAPS).await.unwrap());
    let watches = apis.iter().zip(&watched).map(|(api, versions)| {
        Box::pin(api.watch(MAPS, from, move |event| {
            assert_ne!(event["type"], "ERROR", "a watch has ended: {event}");
            versions.borrow_mut().push(version_of(&event["object"]));
        }))
    });
    let work = async {
        let clients =
            (0..MACHINES * CLIENTS).map(|client| load.client(client, &apis[client % MACHINES]));
        let faults = async {
            let freezes = inject_faults(&stack.deployment).await;
            load.is_over.set(true);
            freezes
        };
        let (freezes, _) = tokio::join!(faults, join_all(clients));
        let last = load.written.borrow().iter().max().copied();
        eventually("the watches have caught up", async || {
            watched.iter().all(|it| it.borrow().last().copied() >= last)
        })
        .await
        .unwrap();
        freezes
    };
    let freezes = tokio::select! {
        freezes = work => freezes,
        ((), server, _) = select_all(watches) => panic!("a watch has ended; {}", components[server].log_end()),
        status = manager.wait_end() => panic!("the controller manager has exited ({status}); {}", manager.log_end()),
    };

    let calls = load.calls.take();
    let written = load.written.take();
    let (of_adapters, others): (Vec<_>, Vec<_>) = calls
        .iter()
        .partition(|call| call.overlaps(&freezes[call.server]));
    let summary = |calls: &[&Call]| {
        let slowest = calls
            .iter()
            .map(|call| call.time.end - call.time.start)
            .max()
            .unwrap_or_default();
        let failed = calls.iter().filter(|call| call.refusal.is_some()).count();
        format!(
            "{} calls, {failed} failed, the slowest took {slowest:.2?}",
            calls.len()
        )
    };
    println!(
        "{} faults of nodes: {}; {MACHINES} frozen adapters: {}; {} writes, no watch ended",
        rounds(),
        summary(&others),
        summary(&of_adapters),
        written.len()
    );
    let failed: Vec<_> = others
        .iter()
        .filter(|call| call.refusal.is_some())
        .collect();
    assert!(failed.is_empty(), "{failed:#?}");
    for versions in watched.map(RefCell::into_inner) {
        assert!(
            versions.is_sorted_by(|earlier, later| earlier < later),
            "a watch went back"
        );
        assert_eq!(
            written
                .iter()
                .find(|version| versions.binary_search(version).is_err()),
            None,
            "a watch skipped"
        );
    }
    let last = apis[0].get(LEASE).await.unwrap()["spec"].take();
    for field in ["holderIdentity", "acquireTime", "leaseTransitions"] {
        assert!(
            !lease[field].is_null() && last[field] == lease[field],
            "the lease was {lease}, and is {last}"
        );
    }
    assert_ne!(last["renewTime"], lease["renewTime"]);
    for adapter in stack.deployment.iter() {
        let log = adapter.log_text();
        let kills: Vec<_> = log
            .lines()
            .filter(|line| line.contains("the adapter is killed"))
            .collect();
        assert!(
            matches!(kills[..], [kill] if kill.contains("it is frozen")),
            "{}: {kills:?}",
            adapter.name()
        );
    }
    components.push(manager);
    stack.stop(components).await;
}

/// Kills and freezes nodes in turn: four times the leader, then a follower. Freezes each adapter
/// once, between two of those faults. Returns for each adapter the time from its freeze to the
/// start of its next process.
async fn inject_faults(deployment: &Deployment) -> Vec<Range<Instant>> {
    let began = Instant::now();
    let mut freezes = Vec::new();
    for round in 0..rounds() {
        let node = (leader(deployment).await + usize::from(round % 5 == 4)) % MACHINES;
        fail_node(deployment, node, round % 2 == 0).await;
        if round == rounds() * (2 * freezes.len() + 1) / (2 * MACHINES) {
            let adapter = &deployment[freezes.len()];
            let child = adapter.child("child").unwrap();
            let frozen = Instant::now();
            Signal::Stop.send_to(child);
            let is_replaced = async || adapter.child("child").is_some_and(|next| next != child);
            adapter
                .wait_until("replacing its frozen process", is_replaced)
                .await
                .unwrap();
            freezes.push(frozen..Instant::now());
        }
        sleep_until(began + FAULT_EVERY * (round as u32 + 1)).await;
    }
    freezes
}

/// Kills or freezes a node. Returns once it is ready again.
async fn fail_node(deployment: &Deployment, number: usize, kills: bool) {
    // The supervisor of a member restarts its node by itself.
    let standalone = deployment
        .has_nodes()
        .then(|| deployment.cluster().node(number));
    let process = standalone
        .map_or_else(|| deployment[number].child("node"), |node| node.pid())
        .unwrap();
    let signal = if kills { Signal::Kill } else { Signal::Stop };
    signal.send_to(process);
    let_pass(FAULT_LASTS, "the length of the fault").await;
    if !kills {
        Signal::Continue.send_to(process);
    } else if let Some(node) = standalone {
        node.kill9();
        node.start().unwrap();
    }
    match standalone {
        Some(_) => deployment.cluster().wait_ready().await.unwrap(),
        None => deployment[number].wait_ready().await.unwrap(),
    }
}

/// The number of the node that leads the adapters' journal.
async fn leader(deployment: &Deployment) -> usize {
    let nodes = deployment.journal_endpoints();
    let connector = Arc::new(TcpConnector::new(None, false).unwrap());
    let admin = Cluster::new(nodes.clone(), connector, ClientSettings::default())
        .unwrap()
        .admin();
    let mut leader = None;
    eventually("the journal has a leader", async || {
        for (number, node) in nodes.iter().enumerate() {
            let groups = admin
                .status(node)
                .await
                .map(|status| status.groups)
                .unwrap_or_default();
            let own = groups.iter().find(|group| {
                group
                    .journal
                    .as_ref()
                    .is_some_and(|it| it.name == "kubernetes")
            });
            leader = leader.max(
                own.filter(|group| group.leads())
                    .map(|group| (group.term, number)),
            );
        }
        leader.is_some()
    })
    .await
    .unwrap();
    leader.unwrap().1
}

/// Clients of the API servers, and what they were answered.
#[derive(Default)]
struct Load {
    calls: RefCell<Vec<Call>>,
    /// The versions of the acknowledged creations and changes.
    written: RefCell<Vec<i64>>,
    is_over: Cell<bool>,
}

#[derive(Debug)]
struct Call {
    server: usize,
    time: Range<Instant>,
    refusal: Option<Refusal>,
}

impl Call {
    fn overlaps(&self, time: &Range<Instant>) -> bool {
        self.time.start < time.end && time.start < self.time.end
    }
}

impl Load {
    /// Creates, changes, reads, lists and deletes one object after the other. After a failed call,
    /// which may have had an effect, it goes on with the next object.
    async fn client(&self, client: usize, api: &Api) {
        let server = client % MACHINES;
        let life = async |name: String| {
            let path = format!("{MAPS}/{name}");
            let change = json!({ "data": { "text": "x".repeat(1000) } });
            let created = self
                .call(
                    server,
                    api.create(MAPS, json!({ "metadata": { "name": name } })),
                )
                .await?;
            let changed = self.call(server, api.patch(&path, change)).await?;
            self.written
                .borrow_mut()
                .extend([version_of(&created), version_of(&changed)]);
            assert_eq!(self.call(server, api.get(&path)).await?, changed);
            let listed = self.call(server, api.get(MAPS)).await?;
            assert!(
                listed["items"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .any(|item| item["metadata"] == changed["metadata"])
            );
            self.call(server, api.delete(&path)).await
        };
        for number in (0..u64::MAX).take_while(|_| !self.is_over.get()) {
            life(format!("load-{client}-{number}")).await;
        }
    }

    async fn call(
        &self,
        server: usize,
        call: impl Future<Output = Result<Value, Refusal>>,
    ) -> Option<Value> {
        let_pass(PAUSE, "the pace of the load").await;
        let began = Instant::now();
        let answer = call.await;
        let refusal = answer.as_ref().err().cloned();
        self.calls.borrow_mut().push(Call {
            server,
            time: began..Instant::now(),
            refusal,
        });
        answer.ok()
    }
}
