//! One node: its directory, and its process while it runs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context, ensure};
use parking_lot::Mutex;

use super::eventually::eventually;
use super::http::{self, Page};
use super::layout::NodeLayout;
use super::ports::local;
use super::process::{ProcessSlot, Signal, log_end, remove_variables};
use super::timers::Timers;

/// A node of a [`Cluster`](super::Cluster). Any task may start, stop, pause or kill it at any time.
#[derive(Debug)]
pub struct Node {
    node: NodeLayout,
    /// The node's directory, which contains `data/` and the file `log`.
    home: PathBuf,
    program: Mutex<PathBuf>,
    flags: Vec<String>,
    timers: Timers,
    overrides: Mutex<Overrides>,
    process: ProcessSlot,
}

/// Flags and environment variables of this node only.
#[derive(Debug, Default)]
struct Overrides {
    flags: Vec<String>,
    environment: BTreeMap<String, String>,
    /// A program that runs the node in its own process, and that program's first arguments.
    launcher: Vec<PathBuf>,
}

/// Timeout for fetching a health page.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The most characters of the `/readyz` page that `Node::ready` returns. The limit leaves room for
/// a page that lists several reasons why the node is not ready.
const PAGE_CHARS: usize = 2000;

impl Node {
    pub(super) fn new(
        node: NodeLayout,
        home: PathBuf,
        server: PathBuf,
        flags: Vec<String>,
        timers: Timers,
        environment: BTreeMap<String, String>,
    ) -> anyhow::Result<Node> {
        std::fs::create_dir_all(&home)
            .with_context(|| format!("cannot create {}", home.display()))?;
        let overrides = Mutex::new(Overrides {
            flags: Vec::new(),
            environment,
            launcher: Vec::new(),
        });
        Ok(Node {
            node,
            home,
            program: Mutex::new(server),
            flags,
            timers,
            overrides,
            process: ProcessSlot::default(),
        })
    }

    pub fn name(&self) -> &str {
        &self.node.name
    }

    /// Whether it is an initial member of the cluster.
    pub fn is_initial_member(&self) -> bool {
        self.node.is_initial
    }

    /// The address that clients dial. Other nodes dial it too, unless the cluster has proxies
    /// (`Options::links`).
    pub fn endpoint(&self) -> SocketAddr {
        self.node.address()
    }

    pub(crate) fn advertised(&self) -> String {
        self.node.advertised()
    }

    /// The address of its health and metrics pages, which are always plaintext.
    pub fn metrics_endpoint(&self) -> SocketAddr {
        local(self.node.metrics_port)
    }

    /// Its data directory.
    pub fn dir(&self) -> PathBuf {
        self.home.join("data")
    }

    pub fn log(&self) -> PathBuf {
        self.home.join("log")
    }

    /// The pid of the last process that was started, or `None` after `kill9`.
    pub fn pid(&self) -> Option<u32> {
        self.process.pid()
    }

    /// Sets additional flags, which take effect at the next start. They replace the flags of an
    /// earlier call, and the cluster's flags of the same name.
    pub fn set_flags<S: Into<String>>(&self, flags: impl IntoIterator<Item = S>) {
        self.overrides.lock().flags = flags.into_iter().map(Into::into).collect();
    }

    /// Gives this address as the node's own, from the next start on.
    pub(crate) fn advertise(&self, address: &str) {
        let has_address =
            |flag: &str| flag.starts_with("--advertise=") || flag.starts_with("--initial-cluster=");
        let moved = self.flags.iter().filter(|flag| has_address(flag));
        let flags = &mut self.overrides.lock().flags;
        flags.retain(|flag| !has_address(flag));
        flags.extend(moved.map(|flag| flag.replace(&self.advertised(), address)));
    }

    /// Sets an environment variable, from the next start on.
    pub fn set_variable(&self, name: &str, value: impl Into<String>) {
        self.overrides
            .lock()
            .environment
            .insert(name.to_owned(), value.into());
    }

    /// Replaces the program, from the next start on.
    pub(crate) fn set_program(&self, program: PathBuf) {
        *self.program.lock() = program;
    }

    pub(crate) fn set_launcher(&self, launcher: Vec<PathBuf>) {
        self.overrides.lock().launcher = launcher;
    }

    /// Starts the process. The node is not ready yet when this returns.
    pub fn start(&self) -> anyhow::Result<()> {
        let overrides = self.overrides.lock();
        let program = self.program.lock().clone();
        let mut command = Command::new(overrides.launcher.first().unwrap_or(&program));
        command.args(overrides.launcher.iter().chain([&program]).skip(1));
        let is_kept = |flag: &&String| {
            !overrides
                .flags
                .iter()
                .any(|own| own.split('=').next() == flag.split('=').next())
        };
        command
            .arg(format!("--data-dir={}", self.dir().display()))
            .args(self.flags.iter().filter(is_kept));
        // Environment variables of the user's shell must not configure the nodes.
        remove_variables(&mut command, "JOURNAL_");
        command
            .env("JOURNAL_LOG_FORMAT", "console")
            .envs(self.timers.variables());
        command.args(&overrides.flags).envs(&overrides.environment);
        self.process.start(self.name(), command, &self.log())?;
        if self.timers.tolerate_freezes() {
            self.process.allow_freezes();
        }
        Ok(())
    }

    /// Whether the process is alive. A paused process counts as alive.
    pub fn runs(&self) -> bool {
        self.process.runs()
    }

    /// The exit status of the last process, if it has exited.
    pub fn end(&self) -> Option<ExitStatus> {
        self.process.end()
    }

    /// Waits until the process exits. Returns `None` if it does not.
    pub async fn wait_end(&self) -> Option<ExitStatus> {
        self.wait_end_within(crate::PATIENCE).await
    }

    pub(super) async fn wait_end_within(&self, max_wait: Duration) -> Option<ExitStatus> {
        self.process.wait_end(max_wait).await
    }

    /// Kills the node with SIGKILL, to simulate a crash: nothing is flushed, and no other node is
    /// notified.
    pub fn kill9(&self) {
        self.process.kill9();
    }

    /// Sends SIGTERM, which asks the node to stop cleanly.
    pub fn terminate(&self) {
        self.process.send(Signal::Terminate);
    }

    /// Suspends the process: its sockets stay open, but nothing answers.
    pub fn pause(&self) {
        self.process.send(Signal::Stop);
    }

    pub fn resume(&self) {
        self.process.send(Signal::Continue);
    }

    pub(crate) fn send(&self, signal: Signal) {
        self.process.send(signal);
    }

    /// Deletes its data directory, as if its disk was replaced. The node must be stopped.
    pub fn wipe(&self) -> anyhow::Result<()> {
        ensure!(
            !self.runs(),
            "{} is running: stop it before wiping its disk",
            self.name()
        );
        match std::fs::remove_dir_all(self.dir()) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            done => done.with_context(|| format!("cannot empty {}", self.dir().display())),
        }
    }

    /// Fetches a page from the node's health and metrics listener.
    pub async fn page(&self, path: &str) -> std::io::Result<Page> {
        http::get(self.metrics_endpoint(), path, TIMEOUT).await
    }

    /// Returns `Ok` if the node is ready, and otherwise the reason why it is not.
    pub async fn ready(&self) -> Result<(), String> {
        match self.page("/readyz").await {
            Ok(page) if page.status == 200 => Ok(()),
            Ok(page) => Err(one_line(&page.body)),
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
                Err("not listening yet".into())
            }
            Err(error) => Err(error.to_string()),
        }
    }

    /// The whole log. A running node writes a line some time after the event, so a test that
    /// expects the line uses [`Node::wait_log`].
    pub fn log_text(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.log()).unwrap_or_default()).into_owned()
    }

    /// Waits until the log contains `text`. The log also holds what earlier processes of this node
    /// wrote.
    pub async fn wait_log(&self, text: &str) -> anyhow::Result<()> {
        let what = format!("{} logs `{text}`", self.name());
        let found = eventually(&what, async || self.log_text().contains(text)).await;
        found.with_context(|| self.log_end())
    }

    /// The end of its log, for error messages.
    pub fn log_end(&self) -> String {
        log_end(&self.log())
    }

    /// Its directory, with data and log.
    pub fn home(&self) -> &Path {
        &self.home
    }
}

fn one_line(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    match line.char_indices().nth(PAGE_CHARS) {
        Some((end, _)) => format!("{}...", &line[..end]),
        None => line,
    }
}
