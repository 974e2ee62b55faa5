//! Stock etcd as a child of this process. It serves while the member's directory is etcd's: before
//! the switch, and after the rollback. To the other members and to clients, this member is then an
//! ordinary etcd.
//!
//! This process keeps the ports, so that clients wait instead of failing when the engine changes,
//! and so that the peer port can also carry the node's connections. etcd listens on Unix sockets in
//! a directory that only this user can enter, because its peer socket checks no certificates.

mod ask;
mod command;
mod handle;
mod pages;

use std::ffi::OsString;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use etcd_recovery::work::WorkDir;
use etcd_server::config::{SocketAddress, program};
use journal_client::exit::ExitCode;
use journal_client::transport::check_address;
use rustix::process::{
    Pid, Signal, getpid, getppid, kill_process, set_parent_process_death_signal,
};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

pub use ask::{EtcdMinorRelease, StockMemberListEntry, StockMemberStatus, get};
pub use handle::StockHandle;
pub use pages::StockMetricsPageServer;

use super::children::ASSIGNMENT;
use super::context::MemberContext;
use super::settings::{MemberSettings, ServingEngine};
use handle::StockStartReason;

/// The file name of stock etcd, beside this program.
pub const PROGRAM: &str = "etcd.stock";
/// The commands of etcd that need no data directory. Stock etcd runs them.
pub const COMMANDS: [&str; 2] = ["gateway", "grpc-proxy"];
/// The name of the rewritten configuration file.
const FILE: &str = "etcd.yaml";
/// How long etcd may take to stop before it is killed. With its default timeouts it needs at most 7
/// s to hand over leadership, and 7 s for each of its servers to end the calls in progress.
const STOP_MAX: Duration = Duration::from_secs(28);
/// Interval between checks whether etcd has begun to serve.
const READY_CHECK_EVERY: Duration = Duration::from_millis(100);
/// Interval between two looks for new sockets of peers.
const LINK_EVERY: Duration = Duration::from_millis(250);
/// How long etcd may take to serve in a trial. It first reads its whole database.
const TRIAL_MAX: Duration = Duration::from_secs(300);
/// The settings that a trial leaves out, because with them it would write to the member's own
/// files.
const NOT_IN_TRIAL: [&str; 3] = ["wal-dir", "log-outputs", "enable-log-rotation"];
/// How much of etcd's last log line is shown after a failed trial.
const WHY_CHARS_MAX: usize = 400;

/// The file of this name in the directory of this program. If the program was started through a
/// link, the link's directory comes first.
pub fn beside(name: &str) -> Option<PathBuf> {
    let started = std::env::args_os()
        .next()
        .and_then(|started| program(started.as_ref()).ok());
    let places = [started, std::env::current_exe().ok()]
        .into_iter()
        .flatten();
    places
        .map(|program| program.with_file_name(name))
        .find(|path| path.is_file())
}

/// Replaces this process by stock etcd, with these arguments. Returns only if that fails.
pub fn exec(args: &[OsString]) -> anyhow::Error {
    let Some(program) = beside(PROGRAM) else {
        return anyhow!(
            "only stock etcd has this command: put it beside this program, as {PROGRAM}"
        );
    };
    anyhow!(std::process::Command::new(&program).args(args).exec())
        .context(format!("cannot start {}", program.display()))
}

/// Stock etcd has exited by itself.
#[derive(Debug)]
pub struct StockExited(pub ExitStatus);

impl std::fmt::Display for StockExited {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "stock etcd ended ({}): see its log above", self.0)
    }
}

impl StockExited {
    /// Ends this process by etcd's signal, or returns etcd's exit code, because a service manager
    /// decides by them whether to restart the member. For example, `Restart=on-abnormal` restarts
    /// only after a signal.
    #[expect(
        unsafe_code,
        reason = "the standard library cannot reset a signal's handler"
    )]
    pub fn pass_on(&self) -> ExitCode {
        if let Some(signal) = self.0.signal() {
            journal_service::stderr::flush();
            // SAFETY: neither call takes a pointer, and the default action runs no code of this
            // process.
            unsafe {
                libc::signal(signal, libc::SIG_DFL);
                libc::raise(signal);
            }
        }
        // The first process of a container survives its own signals. It reports them as a shell
        // does.
        let code = self.0.code().or(self.0.signal().map(|signal| 128 + signal));
        code.and_then(|code| u8::try_from(code).ok())
            .map_or(ExitCode::FAILURE, ExitCode::from)
    }
}

/// Fails unless stock etcd serves from `data_dir` with the member's settings. That directory must
/// be a scratch copy that lists no other member. Call this only in a job, see [`die_if_killed`].
pub async fn try_out(
    program: &Path,
    settings: &MemberSettings,
    data_dir: &Path,
) -> anyhow::Result<()> {
    let sockets = WorkDir::below(data_dir)?;
    let settings = MemberSettings {
        data_dir: data_dir.to_owned(),
        ..settings.clone()
    };
    let handle = StockHandle::new(sockets.path(), StockStartReason::Ordinary)?;
    let log = sockets.path().join("log");
    let mut command = command(program, &settings, sockets.path(), &NOT_IN_TRIAL)?;
    let process = command
        .stdout(Stdio::null())
        .stderr(std::fs::File::create(&log)?)
        .spawn();
    let mut process = process.with_context(|| format!("cannot start {}", program.display()))?;
    tokio::select! {
        biased;
        status = process.wait() => {
            let status = status?;
            die_if_killed(status);
            let log = std::fs::read_to_string(log).unwrap_or_default();
            let why: String = log.lines().last().unwrap_or_default().chars().take(WHY_CHARS_MAX).collect();
            bail!("stock etcd would not start ({status}): {why}")
        }
        served = timeout(TRIAL_MAX, until_ready(&handle)) => served.context("stock etcd would not serve")?,
    }
    Ok(process.kill().await?)
}

/// A process of stock etcd. It is killed on drop.
pub struct StockProcess {
    process: Child,
    handle: StockHandle,
    /// The tasks that accept clients, and the one that reports readiness.
    tasks: JoinSet<()>,
    peers: JoinSet<()>,
    _pages: StockMetricsPageServer,
    _sockets: WorkDir,
}

impl StockProcess {
    /// Starts etcd, and passes it the member's clients and peers.
    ///
    /// Must be called by a thread that lives as long as this process, because the kernel kills etcd
    /// when that thread ends. So a killed supervisor never leaves an etcd behind that still votes.
    pub fn start(member: &MemberContext) -> anyhow::Result<StockProcess> {
        let MemberContext {
            settings, ports, ..
        } = member;
        let program = beside(PROGRAM).with_context(|| {
            format!(
                "this member must run stock etcd: put it at {}. A single member can instead import its data at \
                 once, with ETCD_ENGINE=journal",
                member.program.with_file_name(PROGRAM).display()
            )
        })?;
        // A container may have no temporary directory that it can write to.
        let sockets =
            WorkDir::below(&std::env::temp_dir()).or_else(|_| WorkDir::below(&settings.data_dir));
        let sockets = sockets
            .context("cannot create a directory for the sockets of stock etcd: set TMPDIR")?;
        // A process that has served starts etcd only at the end of a pause.
        let start = if member.was_ready.is_cancelled() {
            StockStartReason::AfterPause
        } else {
            StockStartReason::Ordinary
        };
        let handle = StockHandle::new(sockets.path(), start)?;
        member.set_engine(ServingEngine::Etcd);
        let process = command(&program, settings, sockets.path(), &[])?.spawn();
        let process = process.with_context(|| format!("cannot start {}", program.display()))?;
        let mut tasks = JoinSet::new();
        let mut peers = JoinSet::new();
        if matches!(settings.peer_url.place, SocketAddress::Unix(_)) {
            peers.spawn(link_peer_sockets(
                std::env::current_dir()?,
                sockets.path().to_owned(),
            ));
        }
        for listener in &ports.clients {
            let socket = command::client_socket(&settings.config, &listener.url);
            tasks.spawn(handle.clone().accept_clients(listener.clone(), socket));
        }
        tasks.spawn(report_ready(handle.clone(), member.was_ready.clone()));
        peers.spawn(handle.clone().accept_peers(ports.etcd_peers()));
        Ok(StockProcess {
            process,
            tasks,
            peers,
            _pages: StockMetricsPageServer::of(member, Some(handle.clone()))?,
            handle,
            _sockets: sockets,
        })
    }

    pub fn handle(&self) -> StockHandle {
        self.handle.clone()
    }

    /// Returns when etcd has exited by itself. The member must then exit too, as etcd would have:
    /// its service manager knows whether to restart it, and a removed member must stay down.
    /// Cancel-safe.
    pub async fn ended(&mut self) -> anyhow::Result<StockExited> {
        let status = self.process.wait().await;
        status
            .map(StockExited)
            .context("cannot wait for stock etcd")
    }

    /// Ends all connections of clients and peers, and accepts no more. New clients wait in the
    /// accept queue.
    pub fn close(&mut self) {
        self.tasks.abort_all();
        self.peers.abort_all();
        self.handle.close();
    }

    /// Stops etcd for a switch. Fails unless the stop was clean, which means that etcd's database
    /// holds every entry that it has applied. A leader stops at once only if its followers have
    /// stopped before.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        self.close();
        if let Some(status) = self.process.try_wait()? {
            bail!("stock etcd had ended before ({status})");
        }
        let had_socket = self.handle.has_file_of(command::PEERS);
        let status = self.terminate().await?;
        ensure!(
            had_socket,
            "another program has deleted the sockets of stock etcd, so its stop cannot be checked"
        );
        // After a clean stop etcd ends itself with the signal. The signal also ends an etcd that
        // has not installed its handler yet, but only a clean stop deletes the peer socket, which
        // it does after closing the database.
        let is_clean = status.success() || status.signal() == Some(Signal::TERM.as_raw());
        ensure!(
            is_clean && !self.handle.has_file_of(command::PEERS),
            "stock etcd did not stop cleanly ({status})"
        );
        Ok(())
    }

    /// Stops etcd because the member stops. The connections stay open, so that calls finish, and a
    /// leader hands over.
    pub async fn shut_down(mut self) {
        self.tasks.abort_all();
        if let Err(error) = self.terminate().await {
            tracing::warn!("stock etcd is killed: {error:#}");
        }
    }

    async fn terminate(&mut self) -> anyhow::Result<ExitStatus> {
        // The process has an id only until it has been reaped, so the id cannot belong to another
        // process.
        if let Some(pid) = self
            .process
            .id()
            .and_then(|id| Pid::from_raw(id.try_into().ok()?))
        {
            kill_process(pid, Signal::TERM)?;
        }
        if let Ok(status) = timeout(STOP_MAX, self.process.wait()).await {
            return Ok(status?);
        }
        self.process.kill().await?;
        bail!("it did not stop within {STOP_MAX:?}")
    }
}

impl Drop for StockProcess {
    fn drop(&mut self) {
        self.handle.close();
    }
}

fn command(
    program: &Path,
    settings: &MemberSettings,
    sockets: &Path,
    omitted: &[&str],
) -> anyhow::Result<Command> {
    let mut command = Command::new(std::path::absolute(program)?);
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"ETCD_"))
    {
        // etcd reads this variable itself, and has no flag for it.
        if name != "ETCD_UNSUPPORTED_ARCH" {
            command.env_remove(name);
        }
    }
    let rewrite = command::SettingsRewriter {
        settings,
        current_dir: &std::env::current_dir()?,
        omitted,
    };
    if let Some(text) = settings.given.file() {
        std::fs::write(sockets.join(FILE), rewrite.file(text)?)
            .context("cannot write stock etcd's configuration")?;
        command.args(["--config-file", FILE]);
    } else {
        command.envs(rewrite.variables());
    }
    command
        .env("NOTIFY_SOCKET", command::NOTIFY)
        .env_remove(ASSIGNMENT)
        .current_dir(sockets)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    die_with_parent(&mut command);
    Ok(command)
}

/// Lets the kernel kill the command's process when the thread ends that has started it.
#[allow(unsafe_code)]
pub fn die_with_parent(command: &mut Command) {
    let parent = getpid();
    // SAFETY: between fork and exec, this closure only makes two system calls, and allocates
    // nothing.
    unsafe {
        command.pre_exec(move || {
            set_parent_process_death_signal(Some(Signal::KILL))?;
            // If the parent died before that call, the kernel will never send the signal.
            if getppid() == Some(parent) {
                Ok(())
            } else {
                Err(rustix::io::Errno::SRCH.into())
            }
        });
    }
}

/// Kills this job's process if its child was killed, so that the member does not repeat the work.
/// The kernel's count of kills misses those of an operator, or of a daemon such as earlyoom.
pub fn die_if_killed(child: ExitStatus) {
    if child.signal() == Some(libc::SIGKILL) {
        // A process may always signal itself.
        let _ = kill_process(getpid(), Signal::KILL);
    }
}

/// With `unix://host:port` as a peer URL, etcd connects to the file `host:port` in its working
/// directory. So this links such files of the operator's directory into the private one, whose own
/// sockets have the port 0.
async fn link_peer_sockets(outside: PathBuf, private: PathBuf) {
    loop {
        for file in std::fs::read_dir(&outside).into_iter().flatten().flatten() {
            if file
                .file_name()
                .to_str()
                .is_some_and(|name| check_address(name).is_ok() && !name.ends_with(":0"))
            {
                // The usual error is that the link exists.
                let _ = std::os::unix::fs::symlink(file.path(), private.join(file.file_name()));
            }
        }
        sleep(LINK_EVERY).await;
    }
}

/// Waits until etcd serves. etcd cannot tell the service manager itself, because it is not the
/// unit's main process.
async fn report_ready(handle: StockHandle, was_ready: CancellationToken) {
    until_ready(&handle).await;
    was_ready.cancel();
}

/// Waits until etcd has a leader, and answers a linearizable read.
pub async fn until_ready(handle: &StockHandle) {
    while handle
        .page("/health?exclude=NOSPACE&exclude=CORRUPT")
        .await
        .and_then(ask::body_of)
        .is_err()
    {
        sleep(READY_CHECK_EVERY).await;
    }
}
