//! The long run (a soak test): a stock control plane replaces large pods for hours, while one fault
//! after the other hits the three machines of its storage. The servers have TLS and their default
//! settings. The API server finds them by their shared name, as the manual advises.
//!
//! A run with [trials](Faults::Trials) measures the same faults one by one, without pods.
//!
//! A run fails if an acknowledged put is lost, if a read is stale, if the servers or a watch cache
//! disagree, if the cluster does not heal, if a server crashes, or if a resource does not level off.

mod api;
mod chart;
mod faults;
mod machine;
mod noticed;
mod report;
mod requests;
mod resources;

use std::cell::RefCell;
use std::fmt;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use local_cluster::kubernetes::{Component, ControlPlane, Programs};
use local_cluster::members::Stock;
use local_cluster::{
    Deployment, Fault, Recorder, Server, Timers, Workload, build_peer, eventually,
};
use proto::etcd::RangeRequest;
use proto::mvccpb::KeyValue;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until};

use crate::figures::{Kubernetes, Side, Size};
use api::Api;
use faults::{MACHINES, PlannedFault, SPARED};
pub use faults::{Row, Site};
use machine::Machine;
use report::Report;
use requests::Audit;
use resources::{Role, Sample};

/// The cluster has 400 pods. It has few nodes, so that the processor time goes to pods, not leases.
const SIZE: Size = Size {
    nodes: 10,
    replicas: 10,
};
/// Ten pods are replaced at this interval, which lets two runs share two cores.
const CHURN_EVERY: Duration = Duration::from_secs(5);
/// The pause between two puts through one server. Two hours make at most 54,000 puts.
const PUT_EVERY: Duration = Duration::from_millis(400);
/// Nearly all of these keys exist after half an hour, so later growth is not that of the data.
const KEYS: usize = 3000;
const READ_EVERY: Duration = Duration::from_secs(1);
/// A put's timeout. It equals the API server's, and is longer than any fault.
const PUT_MAX: Duration = Duration::from_secs(60);
/// The interval at which exited servers are restarted, which is `RestartSec` of our units.
const RESTART_EVERY: Duration = Duration::from_secs(2);
const SAMPLE_EVERY: Duration = Duration::from_secs(10);
/// How long healing may take. It only ends a run that hangs, and covers an admission's backoff.
const HEAL_MAX: Duration = Duration::from_secs(600);
const PROBE_EVERY: Duration = Duration::from_millis(250);
/// The servers are compared after this many faults.
const CHECK_EVERY: usize = 6;
/// The time in which a kubelet notices that a static pod has stopped.
const KUBELET_DELAY: Duration = Duration::from_secs(2);
/// The load of a trial runs for this long before the fault, and after the cluster has healed.
const CALM: Duration = Duration::from_secs(2);
/// A trial waits this long for the API server's connections to return, twice what the manual says.
const RETURN_MAX: Duration = Duration::from_secs(240);

/// The components of the control plane whose logs are kept.
const COMPONENTS: [&str; 5] = [
    "apiserver-0",
    "controller-manager",
    "scheduler",
    "kwok",
    "delete-pods",
];
/// What our programs log at a crash, and the API server if a watch cache differs from the storage.
const DEFECTS: [&str; 6] = [
    "panicked at",
    "SIGABRT",
    "SIGBUS",
    "SIGILL",
    "SIGSEGV",
    "Cache consistency check failed",
];

pub enum Faults {
    /// Random faults on any machine. The run takes longer if the cluster heals too slowly for them.
    Drawn {
        length: Duration,
        seed: u64,
        every: Duration,
    },
    /// Each of these rows is tried this often, under a steady load of requests. The fault hits the
    /// leader, on the API server's machine unless the row says otherwise.
    Trials { rows: Vec<Row>, count: usize },
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Faults::Drawn { seed, .. } => write!(f, "seed {seed}"),
            Faults::Trials { count, .. } => write!(f, "{count} trials of each fault"),
        }
    }
}

pub struct Plan {
    pub site: Site,
    pub faults: Faults,
    /// An absolute path for data, logs and results. It must not exist.
    pub dir: PathBuf,
    pub repository: PathBuf,
}

impl Plan {
    fn has_pods(&self) -> bool {
        matches!(self.faults, Faults::Drawn { .. })
    }

    fn logs(&self) -> PathBuf {
        self.dir.join("logs")
    }

    fn log(&self, name: &str) -> PathBuf {
        self.logs().join(format!("{name}.log"))
    }
}

/// Needs a runtime with one thread, because only the calling thread sees the machines' disks.
pub async fn run(plan: &Plan) -> anyhow::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    // A signal drops the run instead of ending the process, so that its data is removed.
    tokio::select! {
        outcome = start_and_run(plan) => return outcome,
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Err(anyhow!("stopped by a signal"))
}

async fn start_and_run(plan: &Plan) -> anyhow::Result<()> {
    let dir = plan.dir.display();
    ensure!(!plan.dir.exists(), "{dir} exists: delete it, or set --dir");
    fs::create_dir_all(plan.logs())?;
    let kwok = build_peer(&plan.repository, "kwok")?.context("KWOK could not be built here")?;
    eprintln!("==> starting the servers and the control plane in {dir}");
    let servers = prepare_servers(plan).await?;
    let machines = prepare_machines(plan, &servers)?;
    servers.start().await?;
    let mut kubernetes = start_kubernetes(plan, &servers, &kwok).await?;
    let workload = Workload {
        pause: PUT_EVERY,
        timeout: PUT_MAX,
        keys: Some(KEYS),
        ..Workload::default()
    };
    let with_reads = Workload {
        pause: READ_EVERY,
        keys: Some(MACHINES),
        readers: servers.to_vec(),
        ..Workload::default()
    };
    let run = Run {
        plan,
        api: Api::new(&kubernetes)?,
        servers: &servers,
        machines: &machines,
        report: RefCell::new(Report::begin(plan)?),
        recorder: Recorder::start(&servers, workload).comparing_status(&servers),
        reader: Recorder::start(&servers, with_reads),
    };
    let outcome = tokio::select! {
        outcome = run.inject_faults() => outcome,
        failure = run.churn(&mut kubernetes, &kwok) => failure,
        failure = run.send_requests() => failure,
        failure = run.supervise() => failure,
        failure = run.sample() => failure,
    };
    run.finish(outcome)
}

async fn prepare_servers(plan: &Plan) -> anyhow::Result<Deployment> {
    let side = plan.site.side;
    let mut setup = match side {
        Side::DropIn => Deployment::drop_in(MACHINES),
        Side::Standalone => Deployment::standalone(MACHINES),
        Side::Etcd => {
            let stock = Stock::build(&plan.repository, "3.7")?;
            Deployment::drop_in(MACHINES).stock(stock.context("etcd could not be built here")?)
        }
    };
    if plan.site.has_tmpfs {
        setup = setup.stores_in_memory();
    }
    // The zones add no delay. Their borders cut the links.
    let setup = setup
        .tls()
        .timers(Timers::Production)
        .zones(Duration::ZERO)
        .below(&plan.dir);
    let mut servers = side.prepare(setup).await?;
    servers.add_disks()?;
    servers.add_shared_name()?;
    Ok(servers)
}

/// The logs are links, so that they outlast both a full disk and the deployment.
fn prepare_machines<'a>(plan: &Plan, servers: &'a Deployment) -> anyhow::Result<Vec<Machine<'a>>> {
    let mut machines = Vec::new();
    for number in 0..MACHINES {
        let machine = Machine::prepare(servers, number);
        symlink(plan.log(&format!("server-{number}")), machine.server.log())?;
        if let Some(node) = machine.node {
            symlink(plan.log(&format!("node-{number}")), node.log())?;
        }
        machines.push(machine);
    }
    Ok(machines)
}

async fn start_kubernetes<'a>(
    plan: &Plan,
    servers: &'a Deployment,
    kwok: &Path,
) -> anyhow::Result<Kubernetes<'a>> {
    let programs = match Programs::prebuilt(&plan.repository)? {
        Some(programs) => programs,
        None => Programs::built(&plan.repository)?,
    };
    let plane = ControlPlane::prepare(programs)?;
    for name in COMPONENTS {
        symlink(plan.log(name), plane.log(name))?;
    }
    let flags = Audit::prepare(&plan.logs())?;
    let endpoint = if plan.site.uses_name {
        plane.set_hosts(&servers.hosts_file())?;
        servers.shared_url()
    } else {
        servers[SPARED].client_url()
    };
    let mut kubernetes = Kubernetes::start_with(plane, servers, vec![endpoint], flags)?;
    kubernetes.start_controllers(kwok).await?;
    kubernetes.add_nodes(SIZE).await?;
    if plan.has_pods() {
        kubernetes.add_pods(SIZE).await?;
    }
    Ok(kubernetes)
}

/// What the activities of a run share.
struct Run<'a> {
    plan: &'a Plan,
    api: Api,
    servers: &'a Deployment,
    machines: &'a [Machine<'a>],
    report: RefCell<Report<'a>>,
    recorder: Recorder,
    /// It looks for stale reads. Its clients wait for any server, so they count in no share.
    reader: Recorder,
}

impl Run<'_> {
    fn progress(&self, text: &str) -> anyhow::Result<()> {
        Ok(self.report.borrow().progress(text)?)
    }

    async fn inject_faults(&self) -> anyhow::Result<()> {
        let site = self.plan.site;
        self.wait_for_work().await?;
        self.count_lists().await?;
        match self.plan.faults {
            Faults::Drawn {
                length,
                seed,
                every,
            } => {
                let count = (length.as_secs() / every.as_secs()) as usize;
                let began = self.report.borrow().began;
                for (number, fault) in (1..=count).zip(faults::of_seed(seed, site)) {
                    self.inject(number, &fault).await?;
                    sleep_until(began + every * number as u32).await;
                    self.conclude(number).await?;
                }
            }
            Faults::Trials { ref rows, count } => {
                let trials = (1..=count).flat_map(|round| rows.iter().map(move |row| (round, row)));
                for (number, (round, row)) in (1..).zip(trials) {
                    // Stock etcd sends no client home. Ours takes a minute, which is measured once.
                    let awaits_return = round == count && site.side != Side::Etcd;
                    let fault = row.trial(site);
                    self.run_trial(number, &fault, awaits_return).await?;
                }
            }
        }
        self.wait_for_work().await?;
        self.check().await
    }

    async fn run_trial(
        &self,
        number: usize,
        fault: &PlannedFault,
        awaits_return: bool,
    ) -> anyhow::Result<()> {
        self.servers.move_leader_to(fault.machines[0]).await?;
        sleep(CALM).await;
        let ((), injected) = tokio::join!(self.api.write_burst(), async {
            sleep(api::BURST / 3).await;
            self.inject(number, fault).await
        });
        injected?;
        sleep(CALM).await;
        self.wait_for_return(awaits_return).await?;
        self.conclude(number).await?;
        self.restart_hosts_of_guests().await
    }

    /// Waits until the supervisor forwards no connection. With `of_guests`, also waits for those
    /// that the shared name has led to another machine.
    async fn wait_for_return(&self, of_guests: bool) -> anyhow::Result<()> {
        let healed = self.report.borrow().last_healed();
        while self.is_forwarding().await? || of_guests && self.servers.guest_connections()? > 0 {
            ensure!(healed.elapsed() < RETURN_MAX, "connections stay remote");
            sleep(4 * PROBE_EVERY).await;
        }
        if of_guests {
            let mut report = self.report.borrow_mut();
            report.noticed.note_return(healed.elapsed());
        }
        Ok(())
    }

    async fn is_forwarding(&self) -> anyhow::Result<bool> {
        let metrics = self.servers[SPARED].page("/metrics").await?.body;
        let mut counts = metrics
            .lines()
            .filter_map(|line| line.strip_prefix("adapter_clients_forwarded "));
        Ok(counts.any(|count| count != "0"))
    }

    /// Makes all connections local, so that the next trial hits them.
    async fn restart_hosts_of_guests(&self) -> anyhow::Result<()> {
        let hosts = self.machines.iter().filter(|it| it.number != SPARED);
        for machine in hosts {
            if self.servers.guest_connections()? > 0 {
                self.servers.move_leader_to(SPARED).await?;
                machine.inject(Fault::Stop, async {}).await?;
                self.wait_ready().await?;
                self.wait_for_work().await?;
            }
        }
        Ok(())
    }

    /// Returns when the cluster has healed.
    async fn inject(&self, number: usize, fault: &PlannedFault) -> anyhow::Result<()> {
        let what = format!("fault {number:03}: {fault}");
        self.progress(&what)?;
        self.report.borrow_mut().begin_fault(fault);
        for &machine in &fault.machines {
            self.report.borrow_mut().begin_outage(what.clone(), machine);
            let meanwhile = async {
                sleep(fault.length).await;
                if fault.row == Row::PodUpgrade {
                    self.act_as_kubelet(machine).await;
                }
            };
            let injected = self.machines[machine].inject(fault.kind, meanwhile);
            injected.await.context(what.clone())?;
            let ended = Instant::now();
            self.wait_ready().await.context(what.clone())?;
            self.report.borrow_mut().end_outage();
            let took = ended.elapsed();
            self.progress(&format!(
                "all are ready {took:.1?} after machine {machine} has returned"
            ))?;
        }
        self.wait_for_work().await.context(what)
    }

    /// Before a kubelet starts a changed static pod, it deletes the old mirror pod through the API
    /// server on its own machine.
    async fn act_as_kubelet(&self, machine: usize) {
        sleep(KUBELET_DELAY).await;
        if machine == SPARED {
            self.api.delete_mirror_pod().await;
        }
    }

    /// Ends the time that belongs to fault `number`.
    async fn conclude(&self, number: usize) -> anyhow::Result<()> {
        self.count_lists().await?;
        self.count_requests()?;
        let noticed = self.report.borrow_mut().end_fault();
        self.progress(&noticed)?;
        self.progress(&self.report.borrow().totals().join("; "))?;
        self.report.borrow().write("The run has not ended.")?;
        if number.is_multiple_of(CHECK_EVERY) {
            self.check().await?;
        }
        Ok(())
    }

    async fn count_lists(&self) -> anyhow::Result<()> {
        let read = async || self.api.watch_cache_lists().await;
        let total = eventually("the API server shows its metrics", read).await?;
        self.report.borrow_mut().noticed.count_lists(total);
        Ok(())
    }

    async fn wait_ready(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + HEAL_MAX;
        for machine in self.machines {
            while let Err(why) = machine.ready().await {
                ensure!(
                    Instant::now() < deadline,
                    "machine {} does not heal: {why:#}",
                    machine.number
                );
                sleep(PROBE_EVERY).await;
            }
        }
        Ok(())
    }

    /// Waits until every server has acknowledged a new put, both controllers have renewed their
    /// leadership, and a new pod is scheduled.
    async fn wait_for_work(&self) -> anyhow::Result<()> {
        for server in self.servers.iter() {
            let write = async || self.recorder.wait_for_write(server).await;
            // The inner wait fails at an exit, after which the server is restarted.
            eventually(&format!("{} takes a put", server.name()), write).await?;
        }
        self.count_requests()?;
        let before = self.report.borrow().renewals.clone();
        for controller in ["controller-manager", "scheduler"] {
            let renews = async || {
                let report = self.report.borrow();
                report.renewals.get(controller) > before.get(controller)
            };
            eventually(&format!("the {controller} leads"), renews).await?;
        }
        if !self.plan.has_pods() {
            return Ok(());
        }
        let scheduled = || self.report.borrow().scheduled_pods;
        let before = scheduled();
        eventually("a pod is scheduled", async || scheduled() > before).await
    }

    /// Checks that every server has all acknowledged puts, and the same objects of Kubernetes.
    async fn check(&self) -> anyhow::Result<()> {
        self.reader.check_so_far(self.servers).await?;
        let puts = self.recorder.acknowledged();
        let revision = self.recorder.check_so_far(self.servers).await?;
        let expected = objects(&self.servers[0], revision).await?;
        for server in &self.servers[1..] {
            let is_same = objects(server, revision).await? == expected;
            ensure!(
                is_same,
                "{} has other objects at revision {revision}",
                server.name()
            );
        }
        let count = expected.len();
        self.progress(&format!(
            "every server has all {puts} acknowledged puts, and the same {count} objects"
        ))
    }

    /// Deletes pods at a fixed rate, and keeps the control plane running. Returns only an error.
    async fn churn(&self, kubernetes: &mut Kubernetes<'_>, kwok: &Path) -> anyhow::Result<()> {
        let mut deletions: Vec<Component> = Vec::new();
        let mut turn = 0;
        loop {
            let exits = kubernetes.restart_exited(kwok)?;
            self.report.borrow_mut().noticed.count_exits(exits.len());
            self.report.borrow_mut().count_exits(exits)?;
            deletions.retain(|kubectl| kubectl.end().is_none());
            if self.plan.has_pods() {
                deletions.push(kubernetes.delete_pods(turn)?);
            }
            turn += 1;
            sleep(CHURN_EVERY).await;
        }
    }

    /// Sends the load of the trials. Never returns.
    async fn send_requests(&self) -> anyhow::Result<()> {
        if !self.plan.has_pods() {
            self.api.send_steady_load().await;
        }
        std::future::pending().await
    }

    /// Keeps the servers running, and the counts current. Returns only an error.
    async fn supervise(&self) -> anyhow::Result<()> {
        loop {
            for machine in self.machines {
                let exits = machine.restart_exited().await?;
                let mut report = self.report.borrow_mut();
                if !exits.is_empty() {
                    report.judge_exit(machine.number);
                }
                report.count_exits(exits)?;
            }
            self.count_requests()?;
            sleep(RESTART_EVERY).await;
        }
    }

    fn count_requests(&self) -> anyhow::Result<()> {
        let mut report = self.report.borrow_mut();
        report.count_requests(&self.recorder, self.servers)
    }

    /// Samples the resources. Returns only an error.
    async fn sample(&self) -> anyhow::Result<()> {
        loop {
            for machine in self.machines {
                self.sample_machine(machine)?;
            }
            sleep(SAMPLE_EVERY).await;
        }
    }

    fn sample_machine(&self, machine: &Machine<'_>) -> std::io::Result<()> {
        let mut report = self.report.borrow_mut();
        let at = report.began.elapsed();
        let mut add = |role, pids, dir: PathBuf| {
            report.add_sample(role, machine.number, Sample::take(at, role, pids, &dir))
        };
        let server = machine.server;
        match machine.node {
            Some(node) => {
                add(Role::Node, Vec::from_iter(node.pid()), node.dir())?;
                add(Role::Adapter, server.pids(), server.data_dir())
            }
            None => add(Role::Member, server.pids(), server.data_dir()),
        }
    }

    /// Adds the last verdicts, and writes the results. A failed run keeps the images of its disks.
    fn finish(&self, outcome: anyhow::Result<()>) -> anyhow::Result<()> {
        let outcome = outcome.and(self.count_requests());
        self.servers.kill_all();
        let outcome = outcome.and_then(|()| self.judge());
        let sentence = match &outcome {
            Ok(()) => "The run has passed, and no acknowledged put is lost.".to_owned(),
            Err(error) => format!("The run has FAILED: {error:#}"),
        };
        self.progress(&sentence)?;
        self.report.borrow().write(&sentence)?;
        if outcome.is_err() {
            for machine in self.machines {
                let kept = self.plan.dir.join(format!("disk-{}.img", machine.number));
                fs::rename(self.servers.disk(machine.number).image(), kept)?;
            }
        }
        outcome
    }

    fn judge(&self) -> anyhow::Result<()> {
        let mut logs = self.servers.logs();
        logs.push(self.plan.log(COMPONENTS[0]));
        for log in logs {
            let log = log.canonicalize()?;
            let bytes = fs::read(&log)?;
            let text = String::from_utf8_lossy(&bytes);
            for defect in DEFECTS {
                ensure!(
                    !text.contains(defect),
                    "{} contains `{defect}`",
                    log.display()
                );
            }
        }
        ensure!(
            !self.report.borrow().has_unexplained_exit,
            "a server has exited without a fault on its machine: see progress.log"
        );
        let trends = self.report.borrow().trends();
        // Trials restart the spared machine.
        let fails = self.plan.has_pods() && trends.iter().any(|trend| trend.verdict.fails());
        ensure!(!fails, "not every resource levels off: see summary.txt");
        Ok(())
    }
}

/// All objects of Kubernetes, as this server has them at this revision.
async fn objects(server: &Server, revision: i64) -> anyhow::Result<Vec<KeyValue>> {
    let request = RangeRequest {
        key: "/registry/".into(),
        range_end: "/registry0".into(),
        revision,
        ..RangeRequest::default()
    };
    let mut client = server.client();
    let read = async || client.kv.range(request.clone()).await;
    let response = eventually(&format!("{} returns all objects", server.name()), read).await?;
    Ok(response.into_inner().kvs)
}
