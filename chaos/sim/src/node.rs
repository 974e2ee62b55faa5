//! One node of the simulated cluster: a machine with a disk, and the server processes that run on
//! it one after the other.
//!
//! The server is the production code. A process stops cleanly, exits with a fatal error, or is
//! killed. A killed process loses its disk handle and its network at the same moment, so that its
//! remaining tasks can have no effect. Those tasks are then shut down, and `SimNode::supervise`
//! starts the next process.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use journal_log::disk::fault::{FaultDisk, PowerCutLoss};
use journal_server::config::{Config, InitialCluster, StartMode};
use journal_server::process::env::{BlockingMode, NodeEnv, Rng, SimulatedDiskPace, WallClock};
use journal_server::process::fatal::{ExitReason, FatalError};
use journal_server::server::NodeServer;
use journal_server::state::LEVEL;
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng};
use tokio::time::{Instant, sleep};

use super::decay::Decay;
use super::flip;
use super::foundings::Foundings;
use super::invariants::Invariants;
use super::log_delays::LogDelays;
use super::planted_bugs::{self, PlantedBug};
use super::profile::{DISK_BYTES, DiskSpeed, Sizes};
use super::trace::Trace;
use super::wire::{EndOf, Host, Wire};

/// How long all members must support a feature level before it rises. It stands for the day of
/// production.
pub const LEVEL_WAIT: std::time::Duration = std::time::Duration::from_secs(20);

/// How a process is ended from outside.
#[derive(Debug, Clone, Copy)]
pub enum End {
    /// `kill -9`: unsynced writes stay in the page cache.
    Kill,
    /// The power fails. An arbitrary part of the unsynced writes is lost.
    Power,
    /// The power fails. All unsynced writes are lost.
    PowerAll,
}

pub struct SimNode {
    pub name: String,
    pub host: Host,
    pub decay: Decay,
    disk: Mutex<FaultDisk>,
    config: Mutex<Config>,
    disk_bytes: u64,
    has_right_clock: bool,
    clock_error_ms: Arc<Mutex<Option<i64>>>,
    bug: Option<PlantedBug>,
    wire: Wire,
    trace: Trace,
    speed: Arc<Mutex<(StdRng, DiskSpeed)>>,
    /// No write to the disk ends before this time.
    stalled_until: Arc<Mutex<Instant>>,
    log_delays: Arc<Mutex<LogDelays>>,
    foundings: Foundings,
    state: Mutex<State>,
}

struct State {
    rng: StdRng,
    starts: u32,
    running: Option<Arc<NodeServer>>,
    /// How to end the process when the simulated disk stops in the middle of an operation. Set by
    /// `stop_within`.
    stopping: Option<End>,
    /// Whether `supervise` starts a server process whenever none is running.
    enabled: bool,
    /// A start is in progress.
    starting: bool,
    /// A clean stop is in progress.
    ending: bool,
    /// The disk is replaced before the next start.
    wipe_due: bool,
    last_exit: Option<ExitReason>,
    /// The newest feature level that the node's next process supports.
    level: u32,
}

/// A process that exited by itself is started again after this time.
const RESTART: Duration = Duration::from_millis(200);
pub const DATA_DIR: &str = "/data";
/// The directory that holds one subdirectory for each journal.
pub const GROUPS_DIR: &str = "/data/groups";

/// The parameters of a node.
#[derive(Debug, Clone, Copy)]
pub struct Machine {
    pub host: Host,
    pub sizes: Sizes,
    pub speed: DiskSpeed,
    /// Whether the wall clock is right. Otherwise it gets a random offset of up to an hour at each
    /// start.
    pub has_right_clock: bool,
    pub bug: Option<PlantedBug>,
}

impl SimNode {
    /// `members` lists the cluster's initial members, by name and host. A node that is not among
    /// them joins later.
    pub fn new(
        seed: u64,
        machine: Machine,
        members: &[(String, Host)],
        wire: &Wire,
        trace: &Trace,
        invariants: &Invariants,
    ) -> Arc<SimNode> {
        let Machine {
            host,
            sizes,
            speed,
            has_right_clock,
            bug,
        } = machine;
        let name = format!("n{}", host.0);
        let seed = seed ^ (u64::from(host.0) << 56);
        let mut rng = StdRng::seed_from_u64(seed);
        let config = Mutex::new(config(&name, host, members, sizes));
        let disk = FaultDisk::new(rng.next_u64());
        disk.set_capacity(sizes.disk_bytes);
        Arc::new(SimNode {
            decay: Decay::new(name.clone(), trace.clone(), StdRng::seed_from_u64(!seed)),
            disk: Mutex::new(disk),
            disk_bytes: sizes.disk_bytes,
            speed: Arc::new(Mutex::new((StdRng::seed_from_u64(rng.next_u64()), speed))),
            stalled_until: Arc::new(Mutex::new(Instant::now())),
            log_delays: Arc::default(),
            foundings: Foundings::new(name.clone(), invariants.clone()),
            name,
            host,
            config,
            has_right_clock,
            clock_error_ms: Arc::default(),
            bug,
            wire: wire.clone(),
            trace: trace.clone(),
            state: Mutex::new(State {
                rng,
                starts: 0,
                running: None,
                stopping: None,
                enabled: false,
                starting: false,
                ending: false,
                wipe_due: false,
                last_exit: None,
                level: LEVEL,
            }),
        })
    }

    /// The server, while it runs.
    pub fn server(&self) -> Option<Arc<NodeServer>> {
        self.state.lock().running.clone()
    }

    /// Whether a clean stop is in progress. The server then still works, but [`SimNode::server`]
    /// does not return it.
    pub fn is_stopping(&self) -> bool {
        self.state.lock().ending
    }

    pub fn config(&self) -> Config {
        self.config.lock().clone()
    }

    /// Changes the settings for the next start.
    pub fn configure(&self, config: Config) {
        *self.config.lock() = config;
    }

    /// The disk in the machine.
    pub fn disk(&self) -> FaultDisk {
        self.disk.lock().clone()
    }

    /// The files of the node's history.
    pub fn history_files(&self) -> Vec<PathBuf> {
        self.disk().files(&Path::new(DATA_DIR).join("history"))
    }

    /// Restores the initial capacity of the disk.
    pub fn restore_disk_capacity(&self) {
        self.disk().set_capacity(self.disk_bytes);
    }

    /// Kills the process and puts another disk into its machine, as restoring a backup does.
    pub fn put_disk(&self, disk: FaultDisk) {
        self.end(End::Kill, "its disk is replaced");
        *self.disk.lock() = disk;
        self.foundings.forget();
    }

    pub fn starts(&self) -> u32 {
        self.state.lock().starts
    }

    /// Why the process last exited by itself.
    pub fn last_exit(&self) -> Option<ExitReason> {
        self.state.lock().last_exit
    }

    pub fn set_speed(&self, speed: DiskSpeed) {
        self.speed.lock().1 = speed;
    }

    /// The disk finishes no further write for this time.
    pub fn stall_disk(&self, time: Duration) {
        *self.stalled_until.lock() = Instant::now() + time;
    }

    pub fn log_delays(&self) -> MutexGuard<'_, LogDelays> {
        self.log_delays.lock()
    }

    /// From now on, the wall clock is ahead of the right time by this much.
    pub fn set_clock_error(&self, error_ms: i64) {
        *self.clock_error_ms.lock() = Some(error_ms);
    }

    /// From its next start on, the node supports one feature level more.
    pub fn upgrade(&self) {
        self.state.lock().level += 1;
    }

    /// From its next start on, the node supports one feature level less.
    pub fn downgrade(&self) {
        self.state.lock().level -= 1;
    }

    /// Sets whether the server should run. If so, it is restarted whenever it exits.
    pub fn set_enabled(&self, enabled: bool) {
        self.state.lock().enabled = enabled;
    }

    /// Runs for ever: starts the server process while the node is enabled, and cleans up when the
    /// process ends. Looks at the process at intervals of `every`.
    pub async fn supervise(self: Arc<Self>, every: Duration) {
        let mut had_met_fork = false;
        loop {
            sleep(every).await;
            let (running, enabled, wipe) = {
                let mut state = self.state.lock();
                if state.ending {
                    continue;
                }
                let wipe = state.running.is_none() && std::mem::take(&mut state.wipe_due);
                (state.running.clone(), state.enabled, wipe)
            };
            if wipe {
                self.trace
                    .event(format_args!("{} has a new disk", self.name));
                self.disk().wipe();
            }
            match running {
                Some(server) => {
                    let has_met_fork = server
                        .groups()
                        .is_some_and(|it| !it.shared().peers.forks().met().is_empty());
                    if !std::mem::replace(&mut had_met_fork, has_met_fork) && has_met_fork {
                        self.trace.counted("fork", &self.name);
                    }
                    if self.disk().is_stopped() {
                        let end = self.state.lock().stopping.take().unwrap_or(End::Power);
                        self.end(end, "stopped during a disk operation");
                        sleep(self.boot_time(end)).await;
                    } else if let Some(failure) = server.fatal_error().failure() {
                        // The process exits by itself.
                        self.trace
                            .event(format_args!("{} exits: {}", self.name, failure.why));
                        self.state.lock().last_exit = Some(failure.exit);
                        if failure.exit == ExitReason::Retired {
                            self.trace.counted("retirement", &self.name);
                        }
                        self.end(End::Kill, "exited");
                        sleep(RESTART).await;
                    }
                }
                None if enabled => {
                    self.state.lock().starting = true;
                    self.start().await;
                    self.state.lock().starting = false;
                }
                None => {}
            }
        }
    }

    /// The random delay before the next start. It tends to be longer after a power failure than
    /// after a kill.
    fn boot_time(&self, end: End) -> Duration {
        let up_to = if matches!(end, End::Kill) { 20 } else { 400 };
        Duration::from_millis(self.state.lock().rng.random_range(0..up_to))
    }

    /// Tries once to start the server.
    async fn start(&self) {
        let (seed, starts, level) = {
            let mut state = self.state.lock();
            state.starts += 1;
            (state.rng.next_u64(), state.starts, state.level)
        };
        let net = self.wire.boot(self.host);
        let speed = self.speed.clone();
        let stalled_until = self.stalled_until.clone();
        let log_delays = self.log_delays.clone();
        let fs = self.decay.mount(self.disk(), Path::new(DATA_DIR));
        let env = NodeEnv {
            fs: self.foundings.watch(planted_bugs::fs(self.bug, fs)),
            net: Arc::new(net.clone()),
            rng: Rng::from_seed(seed),
            blocking_mode: BlockingMode::Tasks,
            pace: SimulatedDiskPace::new(move |group| {
                let stall = stalled_until.lock().duration_since(Instant::now());
                speed.lock().next().max(stall) + log_delays.lock().of(group)
            }),
            wall_clock: WallClock::new({
                let wrong = 1_800_000_000_000 + seed % 3_600_000;
                let started = Instant::now();
                let at = if self.has_right_clock {
                    self.trace.wall_clock_ms()
                } else {
                    wrong
                };
                let error_ms = self.clock_error_ms.clone();
                let trace = self.trace.clone();
                move || match *error_ms.lock() {
                    Some(error_ms) => trace.wall_clock_ms().saturating_add_signed(error_ms),
                    None => at + started.elapsed().as_millis() as u64,
                }
            }),
            level,
            level_wait: LEVEL_WAIT,
        };
        let fatal_error = FatalError::default();
        let started =
            NodeServer::start(self.config(), env, Arc::new(net), fatal_error.clone()).await;
        match started {
            Ok(server) => {
                self.trace.event(format_args!(
                    "{} starts as {} (start {starts})",
                    self.name, server.node_id
                ));
                self.state.lock().running = Some(Arc::new(server));
            }
            Err(failure) => {
                self.trace
                    .event(format_args!("{} cannot start: {}", self.name, failure.why));
                // The remaining tasks of this failed start must not write to the disk during the
                // next start.
                self.wire.end(self.host, EndOf::Process);
                fatal_error.fail(ExitReason::Start, failure.why);
                let stopping = self.state.lock().stopping.take();
                self.end_disk(stopping.unwrap_or(End::Kill));
                sleep(RESTART).await;
            }
        }
    }

    /// Ends the process now.
    pub fn end(&self, end: End, why: &str) {
        let server = {
            let mut state = self.state.lock();
            state.stopping = None;
            state.running.take()
        };
        let Some(server) = server else { return };
        self.trace
            .event(format_args!("{} {end:?}: {why}", self.name));
        self.wire.end(
            self.host,
            if matches!(end, End::Kill) {
                EndOf::Process
            } else {
                EndOf::Power
            },
        );
        self.end_disk(end);
        server
            .fatal_error()
            .fail(ExitReason::FailedDisk, "ended from outside");
        tokio::spawn(take_down(server));
    }

    /// Ends the process, and starts no other. Waits for a start that is in progress.
    pub async fn halt(&self, end: End, why: &str) {
        self.set_enabled(false);
        while self.state.lock().starting {
            sleep(Duration::from_millis(1)).await;
        }
        self.end(end, why);
    }

    fn end_disk(&self, end: End) {
        let mut rng = StdRng::seed_from_u64(self.state.lock().rng.next_u64());
        match end {
            End::Kill => self.disk().kill(),
            End::Power => self.disk().crash(&mut rng),
            End::PowerAll => self.disk().crash_with(PowerCutLoss::ALL, &mut rng),
        }
        self.disk().heal();
    }

    /// Lets `steps` more disk operations finish, and stops the machine during the next one. The
    /// process then ends in the way that `end` specifies.
    pub fn stop_within(&self, steps: u64, end: End) {
        self.state.lock().stopping = Some(end);
        self.disk().stop_after(steps);
    }

    /// A clean stop, as on SIGTERM.
    pub async fn stop(&self) {
        let server = {
            let mut state = self.state.lock();
            let Some(server) = state.running.take() else {
                return;
            };
            state.ending = true;
            server
        };
        self.trace.event(format_args!("{} gets SIGTERM", self.name));
        match Arc::try_unwrap(server) {
            Ok(server) => drop(server.shutdown().await),
            Err(server) => take_down(server).await,
        }
        self.trace.event(format_args!("{} has stopped", self.name));
        self.wire.end(self.host, EndOf::Process);
        self.disk().kill();
        self.state.lock().ending = false;
    }

    /// Begins a clean stop and cuts the power after `steps` disk operations. If the stop needs
    /// fewer operations, the power is cut as soon as the stop has finished.
    pub async fn stop_and_power_off(&self, steps: u64, end: End) {
        let server = {
            let mut state = self.state.lock();
            let Some(server) = state.running.take() else {
                return;
            };
            state.stopping = None;
            state.ending = true;
            server
        };
        self.trace.event(format_args!(
            "{} gets SIGTERM, then its power fails",
            self.name
        ));
        self.disk().stop_after(steps);
        let fatal_error = server.fatal_error().clone();
        let stopped = tokio::spawn(async move {
            match Arc::try_unwrap(server) {
                Ok(server) => drop(server.shutdown().await),
                Err(server) => take_down(server).await,
            }
        });
        // Wait until the clean stop has finished or the disk has reached its last operation,
        // whichever comes first. The power fails at that moment.
        while !stopped.is_finished() && !self.disk().is_stopped() {
            sleep(Duration::from_millis(1)).await;
        }
        self.trace
            .event(format_args!("{} {end:?}: during a clean stop", self.name));
        self.wire.end(self.host, EndOf::Power);
        self.end_disk(end);
        fatal_error.fail(ExitReason::FailedDisk, "ended from outside");
        self.state.lock().ending = false;
    }

    /// Flips a random bit in the node file or in a group's log. Call only while no process uses the
    /// disk.
    pub fn flip(&self) {
        self.foundings.forget();
        let mut rng = StdRng::seed_from_u64(self.state.lock().rng.next_u64());
        if let Some((path, at)) = flip::anywhere(&self.disk(), Path::new(DATA_DIR), &mut rng) {
            self.trace.event(format_args!(
                "{}: a bit flips at {at} of {}",
                self.name,
                path.display()
            ));
        }
    }

    /// Flips one bit in a group's last write, and returns whether anything on the disk proves that
    /// the write was synced. Call only while no process uses the disk.
    pub fn flip_last(&self, group: u64) -> anyhow::Result<bool> {
        let mut rng = StdRng::seed_from_u64(self.state.lock().rng.next_u64());
        let proven = flip::last(&self.disk(), Path::new(DATA_DIR), group, &mut rng)?;
        self.trace.event(format_args!(
            "{}: a bit at the end of group {group} flips, proven: {proven}",
            self.name
        ));
        Ok(proven)
    }

    /// Damages an entry and then, as an operator would by hand, cuts the log before that entry.
    /// Call only while no process uses the disk.
    pub fn damage_and_cut(&self, group: u64, payload: &[u8]) -> anyhow::Result<()> {
        flip::damage_and_cut(&self.disk(), Path::new(DATA_DIR), group, payload)?;
        self.trace.event(format_args!(
            "{}: the end of group {group} is cut by hand",
            self.name
        ));
        Ok(())
    }

    /// Restores the machine's power, without starting a process.
    pub fn power(&self) {
        self.wire.power(self.host);
    }

    /// Replaces the disk with an empty one once the current process, if any, has ended.
    pub fn wipe_when_ended(&self) {
        self.state.lock().wipe_due = true;
    }
}

trait Draw {
    fn next(&mut self) -> Duration;
}

impl Draw for (StdRng, DiskSpeed) {
    fn next(&mut self) -> Duration {
        let (rng, speed) = self;
        speed.draw(rng)
    }
}

/// Shuts down the remaining tasks of an ended process, whose disk and network no longer work.
async fn take_down(server: Arc<NodeServer>) {
    if let Some(groups) = server.groups() {
        let _ = tokio::time::timeout(Duration::from_secs(5), groups.close()).await;
    }
    if let Ok(server) = Arc::try_unwrap(server) {
        server.shutdown().await;
    }
}

fn config(name: &str, host: Host, members: &[(String, Host)], sizes: Sizes) -> Config {
    let address = host.address();
    let flags = [
        "journal-server",
        "--name",
        name,
        "--data-dir",
        DATA_DIR,
        "--listen",
        &address,
    ];
    let mut flags: Vec<String> = flags.iter().map(|flag| flag.to_string()).collect();
    flags.extend([
        "--allow-plaintext=true".to_owned(),
        format!("--entry-max={}", sizes.entry_bytes_max),
    ]);
    flags.push(format!("--segment-size={}", sizes.segment_bytes));
    flags.push(format!("--ring-size={}", sizes.ring_bytes));
    flags.push("--join=true".to_owned());
    if sizes.disk_bytes < DISK_BYTES {
        // The default thresholds of the space levels exceed the size of a small simulated disk, so
        // give them as percentages of the disk.
        flags.push("--space-low=24%".to_owned());
    }
    let config = Config::load(flags, Default::default());
    let mut config =
        config.unwrap_or_else(|error| panic!("the simulation's configuration is wrong: {error}"));
    config.history = sizes.history;
    if members.iter().any(|(member, _)| member == name) {
        let members = members
            .iter()
            .map(|(name, host)| (name.clone(), host.address()))
            .collect();
        config.start = StartMode::Form(InitialCluster {
            members,
            token: "simulation".to_owned(),
        });
    }
    config
}
