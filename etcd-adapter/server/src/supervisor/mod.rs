//! The supervisor: the process that an operator starts. It owns the sockets that clients connect
//! to, and runs the adapter as a child process on the same sockets. While the adapter process is
//! healthy, there is no proxy between it and its clients.
//!
//! Only one of the two processes accepts clients at a time, except during the handover. The adapter
//! process accepts them while it is ready. While the adapter process is starting, dead, or cut off
//! from the journal, the supervisor accepts the clients and forwards them to a standby adapter on
//! another machine. This is the failover; see [`tunnel`](crate::tunnel). If no
//! standby adapter is ready, clients wait in the sockets' accept queues, with one exception: an
//! adapter process that is merely cut off from the journal then keeps its clients, and serves the
//! requests that work without the journal. `policy` makes these decisions.
//!
//! The adapter process is killed only if it makes no progress: it is silent, a thread is stuck, or
//! apply is stuck although entries are waiting. It is not killed for a journal outage or for an
//! entry that takes long ([`liveness`](etcd_replica::process::liveness)).

pub(crate) mod failover;
mod forwarded;
mod link;
pub(crate) mod peers;
mod policy;
pub(crate) mod process;
pub mod restart;

use std::io;
use std::pin::pin;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use etcd_replica::failover::served;
use etcd_replica::failover::supervisor_stats::SupervisorStats;
use etcd_replica::process::store_space::describe_disk_fault;
use futures::future::{join, join_all};
use journal_client::Backoff;
use proto::{Position, Trouble};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;

pub use crate::supervisor::process::{CHILD, LaunchCommand, MemberLaunch};
pub use link::{
    DataSize, LongEntryProgress, ReportToSupervisor, SupervisorLink, SupervisorOrder, inherited,
    receive_listeners,
};

use crate::config::Config;
use crate::front::listen::{ClientListener, ListenerRole};
use crate::front::self_signed;
use crate::supervisor::failover::{Failover, FailoverForwardingGuard};
use crate::supervisor::peers::StandbyAdapters;
use crate::supervisor::process::AdapterChildProcess;
use journal_service::service_manager::{STARTING_EVERY, ServiceManager};
use policy::{RestartCounter, SupervisionPolicy, SupervisorAction};
use restart::{RestartDecision, SupervisedChild, keep_running};

/// Time between two checks of a silent adapter process, and between two messages with the
/// supervisor's statistics.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// How long the adapter process may take to stop before it is killed. This is longer than the time
/// that the process gives its calls in progress to finish.
const STOP_MAX: Duration = Duration::from_secs(15);
/// How long forwarded clients may take to finish their calls when the supervisor stops.
const FORWARDED_MAX: Duration = Duration::from_secs(5);
const FORWARDED_CHECK_EVERY: Duration = Duration::from_millis(20);
/// Time between two log lines about the same entry that takes long, in seconds.
const LONG_LOG_EVERY: u64 = 10;

/// Exit code of an adapter process that must not be restarted, because another adapter has taken
/// its place or its member was removed.
pub const FOR_GOOD: u8 = 3;
/// Like [`FOR_GOOD`], for the adapter of a removed member of the program `etcd`.
pub const REMOVED: u8 = 4;

/// Why an adapter process is gone, or why the supervisor exits.
#[derive(Debug, thiserror::Error)]
pub enum SupervisorError {
    /// The adapter process has exited, and has logged the reason.
    #[error("the adapter ended ({0})")]
    AdapterExited(ExitStatus),
    #[error(transparent)]
    Failed(#[from] anyhow::Error),
}

/// Runs adapter processes until a signal stops the supervisor, or until a restart would be useless.
pub async fn run(config: Config, launch: LaunchCommand) -> Result<(), SupervisorError> {
    let listeners: Vec<_> = ClientListener::open_all(&config.listen_client)
        .await?
        .into_iter()
        .map(Arc::new)
        .collect();
    self_signed::ensure(&config)?;
    let signals = Signals::new().context("cannot handle signals")?;
    run_on(config, launch, listeners, signals, None).await
}

/// What a member of the program `etcd` exchanges with the supervisor of its adapter.
pub struct MemberSupervisorChannels {
    /// Lines for `/readyz?verbose`.
    pub notes: watch::Receiver<String>,
    /// Set once an adapter process accepts clients, or leaves them to a standby adapter for lack of
    /// space.
    pub is_ready: watch::Sender<bool>,
    /// Whether authentication is enabled.
    pub has_users: watch::Sender<bool>,
    pub data_size: watch::Sender<Option<DataSize>>,
    /// Cancelled when the member begins to stop, which may be some time before its adapter does.
    pub stopping: CancellationToken,
}

/// Like [`run`], for a member, which owns the listeners and handles the signals itself. A message
/// on `stops` acts like SIGTERM.
pub async fn run_in_member(
    config: Config,
    launch: LaunchCommand,
    listeners: Vec<Arc<ClientListener>>,
    stops: mpsc::Receiver<()>,
    hooks: MemberSupervisorChannels,
) -> Result<(), SupervisorError> {
    run_on(
        config,
        launch,
        listeners,
        Signals::OfMember(stops),
        Some(hooks),
    )
    .await
}

async fn run_on(
    config: Config,
    launch: LaunchCommand,
    listeners: Vec<Arc<ClientListener>>,
    signals: Signals,
    member: Option<MemberSupervisorChannels>,
) -> Result<(), SupervisorError> {
    let standby_adapters = Arc::new(StandbyAdapters::new(&config).map_err(anyhow::Error::from)?);
    let _probing = standby_adapters.start_probing();
    let restarts = RestartCounter::new(reached(&config));
    let for_clients = listeners
        .iter()
        .filter(|listener| listener.role == ListenerRole::Clients)
        .cloned()
        .collect();
    let supervisor = Supervisor {
        failover: Failover::new(&config, for_clients, standby_adapters)?,
        manager: ServiceManager(config.notify_socket.clone()),
        config,
        launch,
        listeners,
        forwarding: None,
        was_ready: false,
        children: 0,
        restarts,
        disk_fault: None,
        inside: None,
        member,
    };
    let policy = SupervisionPolicy::begin(Instant::now());
    keep_running(
        "adapter",
        Backoff::RESTART,
        AdapterProcesses {
            supervisor,
            policy,
            signals,
        },
    )
    .await
}

enum Signals {
    OfSystem {
        terminate: Signal,
        interrupt: Signal,
        hang_up: Signal,
    },
    OfMember(mpsc::Receiver<()>),
}

/// The action that a signal requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SignalRequest {
    Stop,
    /// A planned restart of the adapter process, with the program and the configuration file that
    /// are on disk now.
    Renew,
}

impl Signals {
    fn new() -> io::Result<Signals> {
        Ok(Signals::OfSystem {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    async fn next(&mut self) -> SignalRequest {
        match self {
            Signals::OfSystem {
                terminate,
                interrupt,
                hang_up,
            } => tokio::select! {
                biased;
                _ = terminate.recv() => SignalRequest::Stop,
                _ = interrupt.recv() => SignalRequest::Stop,
                _ = hang_up.recv() => SignalRequest::Renew,
            },
            Signals::OfMember(stops) => {
                stops.recv().await;
                SignalRequest::Stop
            }
        }
    }

    async fn stop(&mut self) {
        while self.next().await != SignalRequest::Stop {}
    }
}

struct Supervisor {
    config: Config,
    launch: LaunchCommand,
    listeners: Vec<Arc<ClientListener>>,
    failover: Arc<Failover>,
    /// Set while the supervisor accepts clients.
    forwarding: Option<FailoverForwardingGuard>,
    manager: ServiceManager,
    /// An adapter process has been ready since the supervisor started.
    was_ready: bool,
    /// How often the supervisor has tried to start an adapter process.
    children: u64,
    restarts: RestartCounter,
    /// What was wrong with the disk when the last adapter process ended.
    disk_fault: Option<String>,
    /// The entry that is taking long to apply, with its progress at the time of the last log line
    /// about it.
    inside: Option<LongEntryProgress>,
    member: Option<MemberSupervisorChannels>,
}

/// How far this adapter has got in the journal: the highest served position that any of its
/// processes has recorded.
fn reached(config: &Config) -> Position {
    served::read(&config.data_dir).map_or(Position::NONE, |(_, position)| position)
}

/// The adapter processes of one supervisor, for the restart loop.
struct AdapterProcesses {
    supervisor: Supervisor,
    policy: SupervisionPolicy,
    signals: Signals,
}

impl SupervisedChild for AdapterProcesses {
    type Error = SupervisorError;

    async fn run_process(&mut self) -> Result<RestartDecision<String>, SupervisorError> {
        let AdapterProcesses {
            supervisor,
            policy,
            signals,
        } = self;
        supervisor.forward();
        *policy = policy.next(Instant::now());
        supervisor.children += 1;
        let next = match AdapterChildProcess::start(&mut supervisor.launch, &supervisor.listeners) {
            Ok(mut child) => supervisor.supervise(&mut child, policy, signals).await?,
            Err(error) => RestartDecision::After(
                anyhow::Error::new(error)
                    .context("it cannot be started")
                    .into(),
            ),
        };
        if matches!(next, RestartDecision::After(_)) {
            supervisor.check_disk();
        }
        match next {
            RestartDecision::Stop => Ok(RestartDecision::Stop),
            RestartDecision::AtOnce => Ok(RestartDecision::AtOnce),
            RestartDecision::After(why) if may_restart(&why, supervisor.was_ready) => {
                Ok(RestartDecision::After(format!("{why:#}")))
            }
            RestartDecision::After(why) => Err(why),
        }
    }

    fn next_pause(&mut self, backoff: &mut Backoff, lived: Duration) -> Duration {
        if self.supervisor.disk_fault.is_some() {
            return self.supervisor.restarts.died_of_disk(backoff);
        }
        let reached = reached(&self.supervisor.config);
        let pause = self.supervisor.restarts.died(backoff, reached, lived);
        let at_one_place = self.supervisor.restarts.at_one_place;
        if at_one_place > 1 {
            tracing::error!(
                trouble = %Trouble::ENDS_AT_ONE_POSITION,
                %reached,
                at_one_place,
                "the adapter exits repeatedly at the same position of the journal"
            );
        }
        pause
    }

    async fn pause(&mut self, pause: Duration) -> bool {
        self.supervisor.forward();
        let goes_on = self.supervisor.pause(pause, &mut self.signals).await;
        if !goes_on {
            self.supervisor.stop(None, &mut self.signals).await;
        }
        goes_on
    }
}

/// Answers every request with the fault of the disk, because no adapter process can serve the health
/// pages. Never returns.
async fn answer_probes(listener: &ClientListener, fault: &str) {
    let body = format!("[-]disk failed: {}: {fault}\n", Trouble::DISK_LOW);
    let page = format!(
        "HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    loop {
        let mut stream = listener.next().await.bare();
        let answer = async {
            // Closing a socket with an unread request would reset the connection.
            let _request_bytes = stream.read(&mut [0; 4096]).await?;
            stream.write_all(page.as_bytes()).await
        };
        // An error means that the client has left.
        let _ = timeout(CHECK_EVERY, answer).await;
    }
}

/// Whether the adapter process is started again. While no process has been ready yet, an exit code
/// or a failed start ends the supervisor, because an operator has to correct the logged problem
/// first.
fn may_restart(why: &SupervisorError, was_ready: bool) -> bool {
    match why {
        SupervisorError::AdapterExited(status) => match status.code() {
            Some(code) => was_ready && code != i32::from(FOR_GOOD) && code != i32::from(REMOVED),
            // A signal has killed the process.
            None => true,
        },
        SupervisorError::Failed(_) => was_ready,
    }
}

impl Supervisor {
    /// Looks whether the disk explains the end of an adapter process, and logs it if so.
    fn check_disk(&mut self) {
        self.disk_fault = describe_disk_fault(&self.config.name, &self.config.dirs());
        if let Some(fault) = &self.disk_fault {
            tracing::error!(trouble = %Trouble::DISK_LOW, "the adapter has ended, and {fault}");
        }
    }

    /// Waits before the next start. A signal for a planned restart ends the pause, because the
    /// operator may have fixed the cause of the last exit. Returns false if the supervisor must
    /// stop.
    async fn pause(&mut self, pause: Duration, signals: &mut Signals) -> bool {
        let listeners = self.listeners.clone();
        let fault = self.disk_fault.clone();
        let mut over = pin!(async {
            let answers = fault.iter().flat_map(|fault| {
                let for_probes = listeners
                    .iter()
                    .filter(|it| it.role == ListenerRole::Metrics && !it.url.tls);
                for_probes.map(|listener| answer_probes(listener, fault))
            });
            let answering = timeout(pause, join_all(Vec::from_iter(answers)));
            join(sleep(pause), answering).await
        });
        loop {
            tokio::select! {
                biased;
                request = signals.next() => match request {
                    SignalRequest::Stop => return false,
                    SignalRequest::Renew => {
                        if self.reload() {
                            return true;
                        }
                    }
                },
                _ = &mut over => return true,
            }
        }
    }

    /// Supervises one adapter process until it ends.
    async fn supervise(
        &mut self,
        child: &mut AdapterChildProcess,
        policy: &mut SupervisionPolicy,
        signals: &mut Signals,
    ) -> anyhow::Result<RestartDecision<SupervisorError>> {
        let mut silence = interval(CHECK_EVERY);
        let mut stats = interval(CHECK_EVERY);
        silence.set_missed_tick_behavior(MissedTickBehavior::Delay);
        stats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut starting = interval(STARTING_EVERY);
        loop {
            tokio::select! {
                biased;
                request = signals.next() => match request {
                    SignalRequest::Stop => {
                        self.stop(Some(child), signals).await;
                        return Ok(RestartDecision::Stop);
                    }
                    SignalRequest::Renew => {
                        if self.reload() {
                            policy.renew(Instant::now());
                            stats.reset_immediately();
                        }
                    }
                },
                report = child.link.receive() => match report {
                    Ok(report) => {
                        if report.accepts {
                            self.accepted(child, policy);
                        } else if report.lacks_space {
                            // Its clients may stay at a standby adapter for as long as the disk is
                            // full.
                            self.started();
                        }
                        if let Some(has_users) = report.has_users {
                            self.failover.standby_adapters.set_has_users(has_users);
                            if let Some(member) = &self.member {
                                member.has_users.send_if_modified(|had| std::mem::replace(had, has_users) != has_users);
                            }
                        }
                        if let (Some(member), Some(size)) = (&self.member, report.data_size) {
                            member.data_size.send_replace(Some(size));
                        }
                        if let Some(urls) = &report.others {
                            self.failover.standby_adapters.learn(urls.clone());
                        }
                        self.log_long_entry(report.inside);
                        policy.receive(report, Instant::now());
                        silence.reset();
                    }
                    // The link is closed: the adapter process has ended, or is about to.
                    Err(_) => {
                        self.forward();
                        let Some(status) = self.wait(child, signals).await? else { return Ok(RestartDecision::Stop) };
                        return Ok(RestartDecision::After(SupervisorError::AdapterExited(status)));
                    }
                },
                _ = silence.tick() => {
                    policy.on_silence(Instant::now(), child.has_run(), self.failover.standby_adapters.last_caught_up());
                }
                _ = stats.tick() => {
                    if self.restarts.at_one_place > 1 {
                        self.restarts.advanced(reached(&self.config));
                    }
                    child.send(SupervisorOrder::Stats(self.stats(policy)));
                    if let Some(member) = &self.member {
                        child.send(SupervisorOrder::Notes(member.notes.borrow().clone()));
                    }
                }
                _ = starting.tick(), if !self.was_ready => self.manager.starting(),
            }
            self.failover.standby_adapters.need(policy.needs_others());
            let step = policy.decide(Instant::now(), self.failover.standby_adapters.last_ready());
            let is_killed = matches!(step, SupervisorAction::Kill(_));
            let ends = is_killed || step == SupervisorAction::End;
            match step {
                SupervisorAction::Nothing => {}
                SupervisorAction::Forward => self.forward(),
                // The supervisor keeps accepting clients until the adapter process reports that it
                // accepts them.
                SupervisorAction::Accept => {
                    self.failover.served.set_shared(true);
                    child.send(SupervisorOrder::Accept {
                        served_elsewhere: self.failover.clients().0 > 0,
                    });
                }
                SupervisorAction::SendAway => {
                    tracing::warn!(trouble = %Trouble::FAILED_OVER, "clients are sent to another adapter");
                    child.send(SupervisorOrder::SendAway);
                }
                SupervisorAction::End => child.send(SupervisorOrder::Stop),
                SupervisorAction::Kill(why) => {
                    child.kill();
                    tracing::error!(trouble = %Trouble::RESTARTS, "the adapter is killed: {why}");
                }
            }
            if ends {
                self.forward();
                return Ok(match self.wait(child, signals).await? {
                    None => RestartDecision::Stop,
                    Some(status) if is_killed => {
                        RestartDecision::After(SupervisorError::AdapterExited(status))
                    }
                    Some(_) => RestartDecision::AtOnce,
                });
            }
        }
    }

    /// Logs that an entry takes long. The process is not killed, because the next process would
    /// have to apply the same entry.
    fn log_long_entry(&mut self, inside: Option<LongEntryProgress>) {
        let Some(LongEntryProgress {
            position,
            keys,
            seconds,
        }) = inside
        else {
            self.inside = None;
            return;
        };
        let logged = self
            .inside
            .filter(|logged| logged.position == position)
            .map_or(0, |logged| logged.seconds);
        if seconds >= logged + LONG_LOG_EVERY {
            tracing::warn!(position, keys, seconds, "applying one entry takes long");
            self.inside = inside;
        }
    }

    /// Waits for an adapter process that is about to end, and kills it when [`STOP_MAX`] has
    /// passed. Returns `None` if the supervisor is to stop, too.
    async fn wait(
        &mut self,
        child: &mut AdapterChildProcess,
        signals: &mut Signals,
    ) -> io::Result<Option<ExitStatus>> {
        let mut overdue = pin!(sleep(STOP_MAX));
        let mut killed = false;
        let mut stopping = false;
        loop {
            tokio::select! {
                biased;
                request = signals.next(), if !stopping => match request {
                    SignalRequest::Stop => stopping = true,
                    // This process is ending anyway, so only read the configuration for the next
                    // one.
                    SignalRequest::Renew => {
                        self.reload();
                    }
                },
                status = child.ended() => return status.map(|status| (!stopping).then_some(status)),
                () = &mut overdue, if !killed => {
                    child.kill();
                    killed = true;
                }
            }
            // If the supervisor is to stop, do not wait for the killed process, because a process
            // that hangs in the kernel may never end.
            if stopping && killed {
                return Ok(None);
            }
        }
    }

    /// Stops gracefully: this adapter and the standby adapters finish the calls in progress. A
    /// second signal stops the supervisor at once.
    async fn stop(&mut self, mut child: Option<&mut AdapterChildProcess>, signals: &mut Signals) {
        tracing::info!("stop requested, shutting down");
        self.manager.stopping();
        self.forwarding = None;
        // A refused client goes on to its next address at once. In the accept queue, it would wait
        // for this process to end, and then back off. A member closes its ports itself, because it
        // may go on with another engine.
        if self.member.is_none() {
            let for_clients = self
                .listeners
                .iter()
                .filter(|it| it.role == ListenerRole::Clients);
            for_clients.for_each(|listener| listener.refuse());
        }
        let here = async {
            if let Some(child) = &mut child {
                child.send(SupervisorOrder::Stop);
                if timeout(STOP_MAX, child.ended()).await.is_err() {
                    tracing::warn!("the adapter does not end within {STOP_MAX:?}, and is killed");
                }
            }
        };
        let elsewhere = async {
            while self.failover.clients().0 > 0 {
                sleep(FORWARDED_CHECK_EVERY).await;
            }
        };
        tokio::select! {
            biased;
            () = signals.stop() => {}
            _ = join(here, timeout(FORWARDED_MAX, elsewhere)) => {}
        }
    }

    /// Reads the configuration for the next adapter process. If the configuration is unusable, logs
    /// the reason and returns false.
    fn reload(&mut self) -> bool {
        match self.reread() {
            Ok(()) => true,
            Err(error) => {
                tracing::error!(trouble = %Trouble::RELOAD_FAILED, "cannot reload the adapter: {error:#}");
                false
            }
        }
    }

    /// Rereads the configuration for the next adapter process only. The supervisor keeps its own
    /// configuration.
    fn reread(&mut self) -> anyhow::Result<()> {
        let next = Config::from_process(self.launch.command_line())?;
        let before = &self.config;
        let changed = [
            (
                "listen-client-urls",
                next.listen_client != before.listen_client,
            ),
            ("data-dir", next.data_dir != before.data_dir),
            ("name", next.name != before.name),
            ("TLS towards clients", next.tls != before.tls),
            ("the peer settings", next.peers != before.peers),
        ];
        let changed: Vec<_> = changed
            .iter()
            .filter(|(_, changed)| *changed)
            .map(|(what, _)| *what)
            .collect();
        ensure!(
            changed.is_empty(),
            "restart the service to change these settings: {}",
            changed.join(", ")
        );
        Ok(self.launch.keep(next.file.as_deref())?)
    }

    fn stats(&self, policy: &SupervisionPolicy) -> SupervisorStats {
        let (forwarded, forwarded_total) = self.failover.clients();
        SupervisorStats {
            children: self.children,
            unplanned_restarts: self.restarts.unplanned,
            at_one_place: self.restarts.at_one_place,
            standby_adapters: if *self.failover.is_forked.borrow() {
                0
            } else {
                self.failover.standby_adapters.count() as u64
            },
            forwarded,
            forwarded_total,
            is_stopping: policy.is_renewing()
                || self
                    .member
                    .as_ref()
                    .is_some_and(|it| it.stopping.is_cancelled()),
            is_forwarding: self.forwarding.is_some(),
        }
    }

    /// Called when the adapter process accepts clients. Stops forwarding, and recalls the forwarded
    /// clients from the standby adapters.
    fn accepted(&mut self, child: &mut AdapterChildProcess, policy: &SupervisionPolicy) {
        let was_forked = self.failover.is_forked.send_if_modified(std::mem::take);
        if self.forwarding.take().is_some() || was_forked {
            // `/readyz` passes only after this message, so it is sent before the service manager is
            // notified.
            child.send(SupervisorOrder::Stats(self.stats(policy)));
            self.announce();
        }
        self.started();
    }

    /// Logs etcd's line, for which installers and tests wait. The adapter process cannot log it,
    /// because a client that connects right afterwards might still be forwarded.
    fn announce(&self) {
        let for_clients = self
            .listeners
            .iter()
            .filter(|it| it.role == ListenerRole::Clients);
        let addresses: Vec<String> = for_clients.map(|it| it.address()).collect();
        let addresses = addresses.join(",");
        let name = &self.config.name;
        tracing::info!(name, addresses, "ready to serve client requests");
    }

    /// Reports the end of the first start.
    fn started(&mut self) {
        if !std::mem::replace(&mut self.was_ready, true) {
            self.manager.ready();
            if let Some(member) = &self.member {
                member.is_ready.send_replace(true);
            }
        }
    }

    /// From now on the supervisor accepts clients.
    fn forward(&mut self) {
        self.failover.served.set_shared(false);
        let is_forked = etcd_replica::boot::is_forked(&self.config.data_dir);
        self.failover
            .is_forked
            .send_if_modified(|was| std::mem::replace(was, is_forked) != is_forked);
        if is_forked {
            self.forwarding = None;
        } else {
            self.forwarding.get_or_insert_with(|| self.failover.begin());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;
    use std::os::unix::process::ExitStatusExt;

    use rustix::process::{Signal as SentSignal, getpid, kill_process};

    use super::*;

    #[test]
    fn the_exit_status_decides_whether_the_adapter_restarts() {
        let exited =
            |code: u8| SupervisorError::AdapterExited(ExitStatus::from_raw(i32::from(code) << 8));
        let killed =
            SupervisorError::AdapterExited(ExitStatus::from_raw(SentSignal::KILL.as_raw()));
        let not_started = SupervisorError::Failed(anyhow::anyhow!("no such file"));
        for (why, before_ready, after_ready) in [
            (killed, true, true),
            (exited(1), false, true),
            (not_started, false, true),
            (exited(FOR_GOOD), false, false),
            (exited(REMOVED), false, false),
        ] {
            assert_eq!(
                [may_restart(&why, false), may_restart(&why, true)],
                [before_ready, after_ready],
                "{why}"
            );
        }
    }

    /// The pause before a restart may take five minutes. An operator who has installed another
    /// program or corrected the configuration file should not have to wait that long.
    #[tokio::test]
    async fn a_reload_ends_the_pause_before_a_restart() {
        let listen = "--listen-client-urls=http://127.0.0.1:0";
        let advertise = "--advertise-client-urls=http://127.0.0.1:0";
        let args = [
            "etcd-adapter",
            "--journal-endpoints=127.0.0.1:1",
            listen,
            advertise,
        ]
        .map(OsString::from);
        let config = Config::from_process(args.clone()).unwrap();
        let standby_adapters = Arc::new(StandbyAdapters::new(&config).unwrap());
        let mut supervisor = Supervisor {
            failover: Failover::new(&config, Vec::new(), standby_adapters).unwrap(),
            manager: ServiceManager(None),
            launch: LaunchCommand::again(args.to_vec(), &config).unwrap(),
            config,
            listeners: Vec::new(),
            forwarding: None,
            was_ready: true,
            children: 1,
            restarts: RestartCounter::new(Position::NONE),
            disk_fault: None,
            inside: None,
            member: None,
        };
        let mut signals = Signals::new().unwrap();
        kill_process(getpid(), SentSignal::HUP).unwrap();
        let paused = timeout(
            local_cluster::PATIENCE,
            supervisor.pause(Duration::from_secs(300), &mut signals),
        )
        .await;
        assert_eq!(paused, Ok(true));
    }
}
