//! Real etcd-adapter processes on this machine, with or without a journal.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context, bail};
use tokio::time::{Instant, sleep};

use super::http;
use super::ports::local;
use super::process::{ProcessSlot, Signal, log_end, remove_variables, sibling_program};
use crate::procfs;

/// The configuration of an adapter.
#[derive(Debug, Clone)]
pub struct AdapterOptions {
    pub name: String,
    /// The adapter's directory. It contains the file `log`. If `store` is `None`, it also contains the store, in
    /// `data/`.
    pub home: PathBuf,
    pub store: Option<PathBuf>,
    /// The port for clients. As in kubeadm's layout, this port + 1 is for other adapters, and this port + 2 is for
    /// health and metrics.
    pub client_port: u16,
    /// Addresses of journal nodes. If empty, the adapter keeps its journal in memory (`--ephemeral`).
    pub journal: Vec<String>,
    /// The adapter's binary. If `None`, the `etcd-adapter` in this program's directory is used.
    pub program: Option<PathBuf>,
    /// Additional flags, which follow the flags that every adapter gets.
    pub flags: Vec<String>,
}

/// One adapter: its directory, and its process while it runs.
#[derive(Debug)]
pub struct Adapter {
    options: AdapterOptions,
    program: PathBuf,
    process: ProcessSlot,
}

const TIMEOUT: Duration = Duration::from_secs(2);
/// A directory in memory (tmpfs) for adapters' stores. Memory is enough, because a store is never synced and need not
/// survive a restart of the machine.
const MEMORY_DIR: &str = "/dev/shm";
/// `MEMORY_DIR` is used only if it has at least this many free bytes. A container's /dev/shm often has only 64 MiB,
/// which is too small for a store.
const MEMORY_MIN: u64 = 1 << 30;

/// Creates a temporary directory in memory for adapters' stores, or returns `None` if there is not enough space. The
/// directory is removed when it is dropped.
pub fn tempdir_in_memory() -> Option<tempfile::TempDir> {
    let space = rustix::fs::statvfs(MEMORY_DIR).ok()?;
    if space.f_bavail * space.f_frsize < MEMORY_MIN {
        return None;
    }
    tempfile::Builder::new().prefix("etcd-adapter-").tempdir_in(MEMORY_DIR).ok()
}

impl Adapter {
    /// Creates the directories of the adapter, without starting it.
    pub fn prepare(options: AdapterOptions) -> anyhow::Result<Adapter> {
        let program = match &options.program {
            Some(program) => program.clone(),
            None => sibling_program("etcd-adapter")?,
        };
        std::fs::create_dir_all(&options.home).with_context(|| format!("cannot create {}", options.home.display()))?;
        Ok(Adapter { options, program, process: ProcessSlot::default() })
    }

    pub fn name(&self) -> &str {
        &self.options.name
    }

    pub fn endpoint(&self) -> SocketAddr {
        local(self.options.client_port)
    }

    /// The address of the adapter's health and metrics pages.
    pub fn metrics_endpoint(&self) -> SocketAddr {
        local(self.options.client_port + 2)
    }

    pub fn log(&self) -> PathBuf {
        self.options.home.join("log")
    }

    pub fn dir(&self) -> PathBuf {
        self.options.store.clone().unwrap_or_else(|| self.options.home.join("data"))
    }

    /// The pid of the process that `start` spawned. If the adapter runs with a supervisor, this is the supervisor.
    pub fn pid(&self) -> Option<u32> {
        self.process.pid()
    }

    /// The pid of the supervisor's child, which is the process that serves clients. `None` if there is no such child.
    pub fn child(&self) -> Option<u32> {
        self.pid().and_then(|pid| procfs::children(pid).first().copied())
    }

    /// The pids of the spawned process and of its children.
    pub fn pids(&self) -> Vec<u32> {
        let with_children = |pid| std::iter::once(pid).chain(procfs::children(pid));
        self.pid().into_iter().flat_map(with_children).collect()
    }

    /// Replaces the additional flags, from the next start on.
    pub fn set_flags(&mut self, flags: Vec<String>) {
        self.options.flags = flags;
    }

    /// Starts the process. The adapter is not ready yet when this returns.
    pub fn start(&self) -> anyhow::Result<()> {
        let (client, metrics) = (self.endpoint(), self.metrics_endpoint());
        let peer = local(self.options.client_port + 1);
        let mut command = Command::new(&self.program);
        command
            .arg(format!("--name={}", self.name()))
            .arg(format!("--data-dir={}", self.dir().display()))
            .arg(format!("--listen-client-urls=http://{client}"))
            .arg(format!("--advertise-client-urls=http://{client}"))
            .arg(format!("--listen-peer-urls=http://{peer}"))
            .arg(format!("--initial-advertise-peer-urls=http://{peer}"))
            .arg(format!("--listen-metrics-urls=http://{metrics}"))
            .arg("--log-format=console");
        if self.options.journal.is_empty() {
            command.arg("--ephemeral");
        } else {
            command.arg(format!("--journal-endpoints={}", self.options.journal.join(",")));
        }
        command.args(&self.options.flags);
        // Environment variables of the user's shell must not configure the adapter.
        remove_variables(&mut command, "ETCD_");
        remove_variables(&mut command, "JOURNAL_");
        self.process.start(self.name(), command, &self.log())
    }

    /// Waits until the adapter's `/readyz` succeeds.
    pub async fn wait_ready(&self, max_wait: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + max_wait;
        loop {
            if let Some(status) = self.end() {
                bail!("{} ended during startup ({status}); {}", self.name(), self.log_end());
            }
            match http::get(self.metrics_endpoint(), "/readyz", TIMEOUT).await {
                Ok(page) if page.status == 200 => return Ok(()),
                _ if Instant::now() > deadline => {
                    bail!("{} is not ready after {} s; {}", self.name(), max_wait.as_secs(), self.log_end())
                }
                _ => sleep(Duration::from_millis(10)).await,
            }
        }
    }

    /// Whether the process is alive. A paused process counts as alive.
    pub fn runs(&self) -> bool {
        self.process.runs()
    }

    /// The exit status of the last process, if it has exited.
    pub fn end(&self) -> Option<ExitStatus> {
        self.process.end()
    }

    /// Waits up to `max_wait` for the process to exit.
    pub async fn wait_end(&self, max_wait: Duration) -> Option<ExitStatus> {
        self.process.wait_end(max_wait).await
    }

    /// Kills the adapter with SIGKILL, to simulate a crash.
    pub fn kill9(&self) {
        self.process.kill9();
    }

    pub fn send(&self, signal: Signal) {
        self.process.send(signal);
    }

    /// Sends SIGTERM, and kills the adapter if it still runs after `grace`. Returns whether it had to be killed.
    pub async fn stop(&self, grace: Duration) -> bool {
        self.send(Signal::Continue);
        self.send(Signal::Terminate);
        let killed = self.wait_end(grace).await.is_none() && self.runs();
        if killed {
            self.kill9();
        }
        killed
    }

    /// The end of its log, for error messages.
    pub fn log_end(&self) -> String {
        log_end(&self.log())
    }
}
