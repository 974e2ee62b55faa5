//! One adapter of the simulation: a machine that keeps the store in memory, and the adapter
//! processes that run on the machine one after the other.
//!
//! The adapter is the production code. A process stops cleanly, exits by itself, or is killed. A
//! killed process loses its network at once. Its remaining tasks may still write, but only to a
//! copy of the store that no later process opens.

use std::sync::Arc;
use std::time::Duration;

use etcd_replica::apply::SharedApplyStatus;
use etcd_replica::end::AdapterEndReason;
use etcd_replica::env::{
    AdapterEnv, BlockingMode, DataDirectory, InMemoryDirectory, RandomSource, WallClock,
};
use etcd_replica::store::Store;
use etcd_server::adapter::Adapter;
use etcd_server::config::kind::journal_of;
use etcd_server::config::{Config, JournalSource, OwnNodeConfig, Url};
use etcd_server::front::listen::ClientListener;
use etcd_state::kind::ObjectKind;
use etcd_state::mvcc::VersionId;
use journal_client::Journal;
use journal_client::transport::Io;
use journal_server::process::env::Net;
use parking_lot::Mutex;
use proto::JournalName;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep};

use super::history::CallHistory;
use super::probe::JournalProbe;
use super::uploads::Uploads;
use crate::planted_bugs::PlantedBug;
use crate::trace::Trace;
use crate::wire::{EndOf, Host, HostNet, Wire};

/// The wall clock of a machine when an adapter starts, in milliseconds since 1970. Each restart
/// resets the clock to this value.
pub const WALL_CLOCK_MS: u64 = 1_700_000_000_000;

/// How a process is ended from outside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// `kill -9`: the store survives up to its last flush.
    Kill,
    /// Like `Kill`, but the store is lost.
    KillEmpty,
    /// The power fails: connections are not reset, and the store is lost.
    Power,
    /// As on SIGTERM.
    Stop,
}

pub struct Machine {
    pub name: String,
    pub host: Host,
    clock: Option<WallClock>,
    wire: Wire,
    trace: Trace,
    history: CallHistory,
    bug: Option<PlantedBug>,
    uploads: Uploads,
    state: Mutex<State>,
    changed: Notify,
}

/// A process that began to serve.
#[derive(Clone)]
pub struct Serving {
    /// The number of the process.
    pub start: u32,
    /// How often the machine had lost its data directory before.
    pub wipes: u32,
    /// The key of its journal.
    pub journal: u64,
    pub apply_status: SharedApplyStatus,
}

struct State {
    config: Config,
    rng: StdRng,
    wipes: u32,
    served: Vec<Serving>,
    starts: u32,
    enabled: bool,
    end_request: Option<End>,
    /// The adapter's store. It is kept here so that it survives a restart of the process.
    store: Arc<InMemoryDirectory>,
    apply_status: Option<SharedApplyStatus>,
    /// Why processes exited by themselves.
    exits: Vec<String>,
}

/// The parameters of a machine.
pub struct MachineOptions {
    pub name: String,
    pub host: Host,
    pub endpoints: Vec<String>,
    pub bug: Option<PlantedBug>,
    pub uploads: Uploads,
    /// The wall clock. `None` for one that each restart resets.
    pub clock: Option<WallClock>,
    pub seed: u64,
}

/// A process that exited by itself is started again after this time.
const RESTART: Duration = Duration::from_millis(200);

impl Machine {
    pub fn new(
        options: MachineOptions,
        wire: &Wire,
        trace: &Trace,
        history: &CallHistory,
    ) -> Arc<Machine> {
        let state = State {
            config: config(&options.name, options.host, &options.endpoints),
            rng: StdRng::seed_from_u64(options.seed),
            wipes: 0,
            served: Vec::new(),
            starts: 0,
            enabled: false,
            end_request: None,
            store: Arc::default(),
            apply_status: None,
            exits: Vec::new(),
        };
        let machine = Arc::new(Machine {
            clock: options.clock,
            name: options.name,
            host: options.host,
            wire: wire.clone(),
            trace: trace.clone(),
            history: history.clone(),
            bug: options.bug,
            uploads: options.uploads,
            state: Mutex::new(state),
            changed: Notify::new(),
        });
        tokio::spawn(machine.clone().supervise());
        machine
    }

    /// Sets whether the adapter should run. An enabled adapter is restarted whenever it exits.
    pub fn set_enabled(&self, enabled: bool) {
        self.state.lock().enabled = enabled;
        self.changed.notify_one();
    }

    /// Changes the flags for the next start: the nodes' addresses, and
    /// `--initial-cluster-state=existing`.
    pub fn configure(&self, endpoints: &[String], joins_existing: bool) {
        self.state.lock().config = Config {
            joins_existing,
            ..config(&self.name, self.host, endpoints)
        };
    }

    /// Lets this adapter take stopped ones off the member list after a second instead of a day.
    pub fn forget_soon(&self) {
        self.state.lock().config.absence = Duration::from_secs(1);
    }

    /// Sets `--journal` for the next start, until [`Machine::configure`] is called.
    pub fn set_journal(&self, name: JournalName) {
        if let JournalSource::Cluster(journal) = &mut self.state.lock().config.source {
            journal.name = name;
        }
    }

    /// Like [`Machine::set_journal`], for `--kind`. The ports stay, because each simulated machine
    /// has only one.
    pub fn set_kind(&self, kind: ObjectKind) {
        if let JournalSource::Cluster(journal) = &mut self.state.lock().config.source {
            journal.name = journal_of(&journal.main_name, kind).expect("a valid name");
            journal.kind = Some(kind);
        }
    }

    /// Replaces the data directory, which counts as losing it. No process may run.
    pub fn put_directory(&self, directory: InMemoryDirectory) {
        let mut state = self.state.lock();
        state.store = Arc::new(directory);
        state.wipes += 1;
    }

    /// The data directory, and how often the machine has lost it.
    pub fn directory(&self) -> (Arc<InMemoryDirectory>, u32) {
        let state = self.state.lock();
        (state.store.clone(), state.wipes)
    }

    /// All processes that began to serve, oldest first.
    pub fn served(&self) -> Vec<Serving> {
        self.state.lock().served.clone()
    }

    /// Ends the process, if one runs.
    pub fn end(&self, end: End) {
        self.state.lock().end_request = Some(end);
        self.changed.notify_one();
    }

    /// Removes a row from the store, to simulate data loss.
    pub fn lose(&self, at: VersionId) {
        self.state.lock().store.memory().lose(at);
    }

    /// Simulates a flush of the storage engine: everything that was written so far will survive a
    /// kill of the process.
    pub fn flush(&self) {
        let store = self.state.lock().store.memory();
        Store::memory(store)
            .flush()
            .expect("the ordered map cannot fail");
    }

    pub fn is_enabled(&self) -> bool {
        self.state.lock().enabled
    }

    pub fn starts(&self) -> u32 {
        self.state.lock().starts
    }

    /// The state of the adapter's apply loop, while the adapter runs.
    pub fn apply_status(&self) -> Option<SharedApplyStatus> {
        self.state.lock().apply_status.clone()
    }

    pub fn exits(&self) -> Vec<String> {
        self.state.lock().exits.clone()
    }

    async fn supervise(self: Arc<Self>) {
        loop {
            let enabled = {
                let mut state = self.state.lock();
                // No process is running, so there is nothing to end. But `KillEmpty` and `Power`
                // still lose the store.
                if let Some(end) = state.end_request.take()
                    && matches!(end, End::KillEmpty | End::Power)
                {
                    state.store = Arc::default();
                    state.wipes += 1;
                }
                state.enabled
            };
            if enabled {
                self.run_process().await;
            } else {
                self.changed.notified().await;
            }
        }
    }

    async fn end_requested(&self) -> End {
        loop {
            if let Some(end) = self.state.lock().end_request.take() {
                return end;
            }
            self.changed.notified().await;
        }
    }

    async fn run_process(&self) {
        let net = self.wire.boot(self.host);
        let (seed, starts) = {
            let mut state = self.state.lock();
            state.starts += 1;
            if self.bug == Some(PlantedBug::PastForgotten) {
                state.store = Arc::default();
            }
            (state.rng.next_u64(), state.starts)
        };
        self.trace
            .event(format_args!("{} starts (start {starts})", self.name));
        let started = tokio::select! {
            biased;
            end = self.end_requested() => return self.end_process(end, None).await,
            started = self.start(net, seed, starts) => started,
        };
        let mut adapter = match started {
            Ok(adapter) => adapter,
            // While the adapter was starting, the journal was trimmed past the checkpoint that the
            // adapter loaded. The next start loads a newer checkpoint.
            Err(error @ AdapterEndReason::Gap { .. }) => {
                self.trace
                    .event(format_args!("{} starts again: {error:#}", self.name));
                self.end_process(End::Kill, None).await;
                return sleep(RESTART).await;
            }
            Err(error) => return self.exited(format!("{error:#}"), None).await,
        };
        self.trace
            .event(format_args!("{} serves (start {starts})", self.name));
        self.record_serving(&adapter, starts);
        let failed = tokio::select! {
            biased;
            end = self.end_requested() => Err(end),
            failed = adapter.failed() => Ok(failed),
        };
        match failed {
            Err(end) => self.end_process(end, Some(adapter)).await,
            Ok(error) => self.failed(error, adapter).await,
        }
    }

    fn record_serving(&self, adapter: &Adapter, start: u32) {
        let mut state = self.state.lock();
        let wipes = state.wipes;
        let journal = adapter.shared.replica.journal_key;
        state.apply_status = Some(adapter.apply_status());
        state.served.push(Serving {
            start,
            wipes,
            journal,
            apply_status: adapter.apply_status(),
        });
        if self.bug == Some(PlantedBug::KeptDeleted) {
            state
                .store
                .kept()
                .iter()
                .for_each(|place| drop(state.store.delete_kept(place)));
        }
    }

    /// Handles a failure of the adapter as the real program does. If the adapter's journal was
    /// replaced or has forked, or its store has diverged or is so old that the next entries were
    /// trimmed (a gap), the program restarts with a new store. After any other failure, it exits.
    async fn failed(&self, end: AdapterEndReason, adapter: Adapter) {
        let reason = format!("{end:#}");
        match end {
            AdapterEndReason::Replaced { .. }
            | AdapterEndReason::Shorter { .. }
            | AdapterEndReason::Forked(_) => {
                if matches!(end, AdapterEndReason::Forked(_)) {
                    self.trace.counted("fork", &self.name);
                }
                self.trace
                    .event(format_args!("{} restarts: {reason}", self.name));
                let config = self.state.lock().config.clone();
                return match adapter.replace_store(&config, end).await {
                    Ok(()) => self.end_process(End::Kill, None).await,
                    Err(end) => self.exited(format!("{end:#}"), None).await,
                };
            }
            AdapterEndReason::Gap { .. } => self
                .trace
                .event(format_args!("{} restarts after a gap: {reason}", self.name)),
            AdapterEndReason::Diverged { .. } => {
                self.trace
                    .event(format_args!("{} drops its store: {reason}", self.name));
                self.history.exited(&self.name, &reason);
                let mut state = self.state.lock();
                state.exits.push(reason);
                state.store.discard().expect("memory can be discarded");
            }
            AdapterEndReason::CannotContinue(_)
            | AdapterEndReason::Removed
            | AdapterEndReason::NoMember(_)
            | AdapterEndReason::NameInUse(_)
            | AdapterEndReason::NameTaken
            | AdapterEndReason::Emptied
            | AdapterEndReason::Failed(_) => return self.exited(reason, Some(adapter)).await,
        }
        self.end_process(End::Kill, Some(adapter)).await;
    }

    /// Handles a process that exited by itself.
    async fn exited(&self, reason: String, adapter: Option<Adapter>) {
        self.trace
            .event(format_args!("{} exits: {reason}", self.name));
        self.history.exited(&self.name, &reason);
        self.state.lock().exits.push(reason);
        self.end_process(End::Kill, adapter).await;
        sleep(RESTART).await;
    }

    async fn end_process(&self, end: End, adapter: Option<Adapter>) {
        self.trace
            .event(format_args!("{} ends: {end:?}", self.name));
        if end == End::Stop
            && let Some(adapter) = adapter
        {
            adapter.shutdown().await;
            self.cut_off(end);
            return;
        }
        self.cut_off(end);
        if let Some(adapter) = adapter {
            tokio::spawn(adapter.abandon());
        }
    }

    /// Disconnects the old process from the network and from the store, so that its remaining tasks
    /// have no effect.
    fn cut_off(&self, end: End) {
        self.wire.end(
            self.host,
            if end == End::Power {
                EndOf::Power
            } else {
                EndOf::Process
            },
        );
        let mut state = self.state.lock();
        state.apply_status = None;
        state.wipes += u32::from(matches!(end, End::KillEmpty | End::Power));
        let left = match end {
            End::KillEmpty | End::Power => InMemoryDirectory::default(),
            End::Kill | End::Stop => state.store.killed(),
        };
        state.store = Arc::new(left);
    }

    async fn start(
        &self,
        net: HostNet,
        seed: u64,
        starts: u32,
    ) -> Result<Adapter, AdapterEndReason> {
        let mut listener = Net::listen(&net, ([10, 0, 0, self.host.0], 7400).into()).await?;
        let (accepted, connections) = mpsc::channel::<Box<dyn Io>>(64);
        tokio::spawn(async move {
            loop {
                let connection = tokio::select! {
                    biased;
                    () = accepted.closed() => break,
                    connection = listener.accept() => connection,
                };
                let Ok(connection) = connection else { break };
                if accepted.send(Box::new(connection.io)).await.is_err() {
                    break;
                }
            }
        });
        let config = self.state.lock().config.clone();
        let url: Url = config.listen_client[0].clone();
        let listeners = vec![ClientListener::given(connections, url)];
        let rng = Mutex::new(StdRng::seed_from_u64(seed));
        let name = format!("{}/{starts}", self.name);
        let history = self.history.clone();
        let bug = self.bug;
        let uploads = self.uploads.clone();
        let began = Instant::now();
        let env = AdapterEnv {
            connector: Some(Arc::new(net)),
            wrap_journal: Some(Arc::new(
                move |journal: Arc<dyn Journal>| -> Arc<dyn Journal> {
                    Arc::new(JournalProbe::new(
                        journal,
                        name.clone(),
                        history.clone(),
                        bug,
                        uploads.clone(),
                    ))
                },
            )),
            data_directory: Some(self.state.lock().store.clone()),
            random: RandomSource::new(move || rng.lock().next_u64()),
            wall_clock: self.clock.clone().unwrap_or_else(|| {
                WallClock::new(move || WALL_CLOCK_MS + began.elapsed().as_millis() as u64)
            }),
            blocking_mode: BlockingMode::Tasks,
            ..AdapterEnv::default()
        };
        Adapter::start_in(config, env, None, Some(listeners)).await
    }
}

fn config(name: &str, host: Host, endpoints: &[String]) -> Config {
    let url = format!("http://{}", host.address());
    let flags = [
        "etcd-adapter".to_owned(),
        format!("--name={name}"),
        format!("--listen-client-urls={url}"),
        format!("--advertise-client-urls={url}"),
        format!("--initial-advertise-peer-urls=http://{name}.peer:2380"),
        format!("--journal-endpoints={}", endpoints.join(",")),
        "--journal-allow-plaintext=true".to_owned(),
        "--max-request-bytes=131072".to_owned(),
        "--serving-threads=0".to_owned(),
        "--watch-progress-notify-interval=700ms".to_owned(),
        // A small threshold gives several checkpoints per simulation, so that adapters start from
        // them and the journal is trimmed.
        "--checkpoint-tail-bytes=20000".to_owned(),
    ];
    let config = Config::load(flags, Default::default())
        .unwrap_or_else(|error| panic!("the simulation's flags are invalid: {error}"));
    // Another adapter takes over an upload that has been idle for `checkpoint_idle`. Keep that time
    // short, so that the takeover happens while faults are still being injected.
    Config {
        forget_after: Duration::from_secs(1),
        checkpoint_every: Duration::from_secs(1),
        checkpoint_idle: Duration::from_secs(10),
        // The third adapter is a member of the program `etcd` after the growth into a standalone
        // cluster. Its `Hello` names a node, which has left.
        node: (name == "a3").then_some(OwnNodeConfig {
            id: proto::NodeId(host.0.into()),
            is_retiring: true,
        }),
        ..config
    }
}
