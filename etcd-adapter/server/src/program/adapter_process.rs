//! The adapter process. It inherits the listening sockets from its supervisor, accepts clients when
//! the supervisor orders it to, and reports its status five times a second.
//!
//! The link to the supervisor has its own thread, so that reports are sent even while the rest of
//! the process is busy.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use crate::adapter::Adapter;
use crate::api::SharedApiState;
use crate::config::{Config, Url};
use crate::front::listen::ClientListener;
use crate::front::listen::{ListenerRole, OpenListeners};
use crate::supervisor::{
    self, DataSize, LongEntryProgress, ReportToSupervisor, SupervisorLink, SupervisorOrder,
};
use anyhow::Context;
use etcd_replica::boot;
use etcd_replica::end::AdapterEndReason;
use etcd_replica::env::AdapterEnv;
use etcd_replica::failover::supervisor_stats::NOTES;
use etcd_replica::process::liveness::{self, ProcessLivenessMonitor};
use parking_lot::Mutex;
use proto::Trouble;
use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, MissedTickBehavior, interval};

/// Longest interval between two reports. It is well below the half second after which the
/// supervisor counts this process as silent.
const REPORT_EVERY: Duration = Duration::from_millis(200);
/// Capacity of the queue of pending orders. It can be small, because the supervisor waits until one
/// order has been executed before it sends the next. Only the order to stop may come earlier.
const ORDERS_MAX: usize = 4;
/// Once one entry has been applying for longer than this, status reports tell the supervisor how
/// far apply has got with that entry.
const LONG_APPLY: Duration = Duration::from_secs(1);

/// Runs the adapter until the supervisor stops it.
pub async fn run(config: Config, env: AdapterEnv) -> Result<(), AdapterEndReason> {
    // The kernel kills this process when the supervisor dies, even if this process hangs. If the
    // supervisor died before this call, this process finds the link to the supervisor closed
    // instead.
    set_parent_process_death_signal(Some(Signal::KILL))?;
    // A terminal or systemd sends signals to all processes of the group, but only the supervisor
    // should act on them. So install handlers that are never read, which makes this process ignore
    // the signals.
    let _signals = [
        signal(SignalKind::terminate())?,
        signal(SignalKind::interrupt())?,
        signal(SignalKind::hangup())?,
    ];
    let stream = supervisor::inherited()?;
    let sockets = supervisor::receive_listeners(&stream)?;
    let status = Arc::new(Status::default());
    tokio::spawn(status.liveness.clone().watch("main".into()));
    let env = AdapterEnv {
        liveness: status.liveness.clone(),
        ..env
    };
    let mut process = AdapterProcess {
        orders: start_link(stream, status.clone())?,
        status,
        env,
    };
    while process.run_adapter(&config, &sockets).await? {}
    Ok(())
}

/// The status of this process, for the thread that reports it.
#[derive(Default)]
struct Status {
    state: Mutex<State>,
    /// Wakes the reporting thread after a change.
    changed: Notify,
    liveness: ProcessLivenessMonitor,
}

#[derive(Clone, Default)]
struct State {
    /// Number of `Accept` and `SendAway` orders executed so far.
    orders: u64,
    accepts: bool,
    adapter: Option<Arc<SharedApiState>>,
}

impl Status {
    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.changed.notify_one();
    }

    fn report(&self, stuck: Option<String>) -> ReportToSupervisor {
        let State {
            orders,
            accepts,
            adapter,
        } = self.state.lock().clone();
        let is_apply_stuck = adapter
            .as_ref()
            .is_some_and(|adapter| adapter.replica.stuck_for().is_some());
        let progress = self
            .liveness
            .work
            .progress()
            .filter(|progress| progress.since.elapsed() > LONG_APPLY);
        ReportToSupervisor {
            orders,
            accepts,
            ready: adapter
                .as_ref()
                .is_some_and(|adapter| adapter.replica.is_ready()),
            lacks_space: adapter
                .as_ref()
                .is_some_and(|it| it.replica.is_below_reserve()),
            stuck: stuck.or_else(|| is_apply_stuck.then(|| "apply".into())),
            inside: progress.map(|progress| LongEntryProgress {
                position: progress.position.0,
                keys: progress.keys,
                seconds: progress.since.elapsed().as_secs(),
            }),
            has_users: adapter.as_ref().and_then(|adapter| adapter.has_users()),
            data_size: adapter.as_ref().and_then(|adapter| {
                adapter.replica.view.try_with_state(|state| DataSize {
                    bytes: state.logical_bytes(),
                    versions: state.index().versions(),
                })
            }),
            others: adapter.and_then(|adapter| adapter.others()),
        }
    }
}

/// Starts the thread that talks to the supervisor. Returns the channel on which the supervisor's
/// orders arrive.
fn start_link(
    stream: UnixStream,
    status: Arc<Status>,
) -> io::Result<mpsc::Receiver<SupervisorOrder>> {
    let (orders, arriving) = mpsc::channel(ORDERS_MAX);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    std::thread::Builder::new()
        .name("supervisor".into())
        .spawn(move || {
            // `run_link` drops the sender `orders` when it returns. The main thread then finds the
            // channel closed, and ends the process.
            if let Err(error) = runtime.block_on(run_link(stream, status, orders)) {
                tracing::error!("the supervisor is gone: {error}");
            }
        })?;
    Ok(arriving)
}

async fn run_link(
    stream: UnixStream,
    status: Arc<Status>,
    orders: mpsc::Sender<SupervisorOrder>,
) -> io::Result<()> {
    let mut link: SupervisorLink<SupervisorOrder> = SupervisorLink::new(stream)?;
    let mut ticks = interval(REPORT_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_check = Instant::now();
    // Every report repeats the result of the last check, because the supervisor counts them.
    let mut stuck = None;
    loop {
        tokio::select! {
            biased;
            order = link.receive() => {
                match order? {
                    SupervisorOrder::Stats(stats) => stats.keep(),
                    SupervisorOrder::Notes(notes) => *NOTES.lock() = notes,
                    // Sending fails only if the receiver is gone, so this process is about to end.
                    order => if orders.send(order).await.is_err() { return Ok(()) },
                }
                continue;
            }
            () = status.changed.notified() => {}
            _ = ticks.tick() => {}
        }
        if last_check.elapsed() >= liveness::EVERY {
            stuck = status.liveness.find_stuck();
            last_check = Instant::now();
        }
        let report = status.report(stuck.clone());
        match link.send(&report) {
            // The supervisor is not reading. Drop this report, because a later one replaces it.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            result => result?,
        }
    }
}

struct AdapterProcess {
    status: Arc<Status>,
    orders: mpsc::Receiver<SupervisorOrder>,
    /// All adapters of this process share it, so its count of replays survives their restarts.
    env: AdapterEnv,
}

impl AdapterProcess {
    /// Runs one adapter. Returns true if the adapter's store must be rebuilt. This process must
    /// then start a new adapter, which replays the journal. Returns false if the supervisor stopped
    /// the adapter.
    async fn run_adapter(
        &mut self,
        config: &Config,
        sockets: &[(OwnedFd, Url, ListenerRole)],
    ) -> Result<bool, AdapterEndReason> {
        let listeners: io::Result<OpenListeners> = sockets
            .iter()
            .map(|(socket, url, role)| {
                ClientListener::inherited(socket.try_clone()?, url.clone(), *role)
            })
            .collect();
        let env = self.env.clone();
        let Some(mut adapter) = self
            .begin(Adapter::prepare(
                config.clone(),
                env,
                None,
                Some(listeners?),
            ))
            .await?
        else {
            return Ok(false);
        };
        self.status
            .change(|state| state.adapter = Some(adapter.shared.clone()));
        loop {
            let order = tokio::select! {
                biased;
                order = self.orders.recv() => order.context("the supervisor is gone")?,
                end = adapter.failed() => {
                    // The supervisor forwards the clients after the next report, unless it finds
                    // the fork in the record by then.
                    if let AdapterEndReason::Forked(fork) = &end {
                        boot::record_fork(&config.replica(), &self.env, fork);
                    }
                    self.status.change(|state| {
                        state.accepts = false;
                        state.adapter = None;
                    });
                    adapter.replace_store(config, end).await?;
                    return Ok(true);
                }
            };
            let accepts = match order {
                SupervisorOrder::Accept { served_elsewhere } => {
                    let accepts = adapter.take_back(served_elsewhere).await;
                    if !accepts {
                        tracing::warn!(
                            trouble = %Trouble::FAILED_OVER,
                            "not accepting clients yet, because they have seen a newer state on a standby adapter"
                        )
                    }
                    accepts
                }
                SupervisorOrder::SendAway => {
                    tracing::info!("failover: draining this adapter's clients");
                    adapter.begin_failover();
                    false
                }
                SupervisorOrder::Stats(_) | SupervisorOrder::Notes(_) => continue,
                SupervisorOrder::Stop => {
                    adapter.shutdown().await;
                    return Ok(false);
                }
            };
            self.status.change(|state| {
                state.accepts = accepts;
                state.orders += 1;
            });
        }
    }

    /// Waits until the adapter can serve clients. Returns `None` if the supervisor stops the
    /// process first.
    async fn begin(
        &mut self,
        starting: impl Future<Output = Result<Adapter, AdapterEndReason>>,
    ) -> Result<Option<Adapter>, AdapterEndReason> {
        let mut starting = pin!(starting);
        loop {
            tokio::select! {
                biased;
                order = self.orders.recv() => match order.context("the supervisor is gone")? {
                    SupervisorOrder::Stop => return Ok(None),
                    SupervisorOrder::Stats(_) | SupervisorOrder::Notes(_) => {}
                    // This order was meant for the previous adapter of this process, and the new
                    // adapter cannot execute it yet. Count it as executed anyway, because the
                    // supervisor waits for that count. The next report tells the supervisor that
                    // clients are not accepted.
                    SupervisorOrder::Accept { .. } | SupervisorOrder::SendAway => self.status.change(|state| state.orders += 1),
                },
                started = &mut starting => return started.map(Some),
            }
        }
    }
}
