//! One member: its settings, its files and its processes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use journal_client::tls::Identity;
pub use journal_client::transport::Channel;
use journal_client::transport::{ChannelOptions, channel};
use journal_client::{TcpConnector, Tls};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{MemberOptions, Stock, TIMEOUT};
use crate::ports::local;
use crate::process::{ProcessSlot, remove_variables};
use crate::tls::CLIENT;
use crate::{CertificateFiles, Page, Ports, Signal, certificate_files, get, procfs};

/// How many lines of a log are shown when a test fails.
const LOG_LINES: usize = 40;
/// How many characters of each of those lines are shown. etcd logs its whole configuration in one line.
const LOG_COLUMNS: usize = 400;

/// The program that the operator has installed as `etcd`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    Stock,
    Ours,
}

/// What serves the clients. Our program can run either.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Engine {
    Etcd,
    Journal,
}

/// A handle of one member. Its clones control the same member.
#[derive(Debug, Clone)]
pub struct Member(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    name: String,
    home: PathBuf,
    /// The port for clients. As in kubeadm's layout, the next two are for peers, and for health and metrics.
    port: u16,
    /// The directory of the certificates, if the cluster uses TLS.
    tls: Option<PathBuf>,
    stock: Option<Stock>,
    settings: Mutex<Settings>,
    process: ProcessSlot,
}

#[derive(Debug, Default)]
struct Settings {
    flags: BTreeMap<String, String>,
    variables: BTreeMap<String, String>,
    last_started: Option<Program>,
}

impl Member {
    pub(super) fn prepare(
        number: usize,
        dir: &Path,
        ports: &Ports,
        ours: &Path,
        options: &MemberOptions,
    ) -> anyhow::Result<Member> {
        let name = format!("m{number}");
        let member = Member(Arc::new(Inner {
            home: dir.join(&name),
            name,
            port: ports.of(number, 0),
            tls: options.tls.then(|| dir.join("tls")),
            stock: options.stock.clone(),
            settings: Mutex::default(),
            process: ProcessSlot::default(),
        }));
        std::fs::create_dir_all(member.bin())?;
        symlink(ours, member.bin().join("etcd"))?;
        if let Some(stock) = &options.stock {
            symlink(&stock.etcd, member.bin().join("etcd.stock"))?;
            symlink(&stock.etcdutl, member.bin().join("etcdutl"))?;
        }
        member.set_flag("name", member.name());
        member.set_flag("data-dir", &member.data_dir().to_string_lossy());
        member.set_flag("listen-client-urls", &member.client_url());
        member.set_flag("advertise-client-urls", &member.client_url());
        member.set_flag("listen-peer-urls", &member.peer_url());
        member.set_flag("initial-advertise-peer-urls", &member.peer_url());
        member.set_flag("listen-metrics-urls", &format!("http://{}", member.metrics_endpoint()));
        if let Some(dir) = &member.0.tls {
            let CertificateFiles { ca, cert, key } = certificate_files(dir, member.name());
            for side in ["", "peer-"] {
                member.set_flag(&format!("{side}client-cert-auth"), "true");
                for (flag, file) in [("trusted-ca-file", &ca), ("cert-file", &cert), ("key-file", &key)] {
                    member.set_flag(&format!("{side}{flag}"), &file.to_string_lossy());
                }
            }
        }
        for flag in &options.flags {
            let (name, value) = flag.split_once('=').unwrap_or((flag, "true"));
            member.set_flag(name, value);
        }
        options.variables.iter().for_each(|(name, value)| member.set_variable(name, value));
        Ok(member)
    }

    pub fn name(&self) -> &str {
        &self.0.name
    }

    pub fn data_dir(&self) -> PathBuf {
        self.0.home.join("data")
    }

    /// The directory of the links `etcd` (our program), `etcd.stock` and `etcdutl`.
    pub fn bin(&self) -> PathBuf {
        self.0.home.join("bin")
    }

    pub fn endpoint(&self) -> SocketAddr {
        local(self.0.port)
    }

    pub fn peer_endpoint(&self) -> SocketAddr {
        local(self.0.port + 1)
    }

    /// The address of the health and metrics pages, which never uses TLS.
    pub fn metrics_endpoint(&self) -> SocketAddr {
        local(self.0.port + 2)
    }

    pub fn client_url(&self) -> String {
        self.url(self.endpoint())
    }

    pub fn peer_url(&self) -> String {
        self.url(self.peer_endpoint())
    }

    fn url(&self, address: SocketAddr) -> String {
        format!("{}://{address}", if self.0.tls.is_some() { "https" } else { "http" })
    }

    /// A client's certificate, if the cluster uses TLS.
    pub fn client_certificate(&self) -> Option<CertificateFiles> {
        self.0.tls.as_ref().map(|dir| certificate_files(dir, CLIENT))
    }

    /// A channel for etcd's gRPC clients. It connects at the first call, and reconnects when necessary.
    pub fn channel(&self) -> anyhow::Result<Channel> {
        let tls = self.client_certificate().map(|CertificateFiles { ca, cert, key }| Tls {
            ca,
            identity: Some(Identity { cert, key }),
            server_name: None,
        });
        // etcd closes a connection that sends pings often, and a switch lets new connections wait.
        let options = ChannelOptions {
            keep_alive_interval: Duration::from_secs(3600),
            connect_timeout: TIMEOUT,
            ..ChannelOptions::default()
        };
        Ok(channel(&self.endpoint().to_string(), Arc::new(TcpConnector::new(tls, false)?), &options)?)
    }

    /// Sets or replaces a flag, from the next start on. The name may be given with or without its dashes.
    pub fn set_flag(&self, name: &str, value: &str) {
        self.0.settings.lock().flags.insert(name.trim_start_matches('-').into(), value.into());
    }

    pub fn remove_flag(&self, name: &str) {
        self.0.settings.lock().flags.remove(name.trim_start_matches('-'));
    }

    /// Sets or replaces an environment variable, from the next start on.
    pub fn set_variable(&self, name: &str, value: &str) {
        self.0.settings.lock().variables.insert(name.into(), value.into());
    }

    pub fn remove_variable(&self, name: &str) {
        self.0.settings.lock().variables.remove(name);
    }

    /// Starts the process. The member is not ready yet when this returns.
    pub fn start(&self, program: Program) -> anyhow::Result<()> {
        let mut command = Command::new(match program {
            Program::Stock => self.0.stock.as_ref().context("the cluster has no stock etcd")?.etcd.clone(),
            Program::Ours => self.bin().join("etcd"),
        });
        // Environment variables of the user's shell must not configure the member.
        remove_variables(&mut command, "ETCD_");
        remove_variables(&mut command, "JOURNAL_");
        let mut settings = self.0.settings.lock();
        command.args(settings.flags.iter().map(|(name, value)| format!("--{name}={value}")));
        command.envs(&settings.variables).current_dir(&self.0.home);
        settings.last_started = Some(program);
        self.0.process.start(self.name(), command, &self.log())
    }

    /// Stops the member, starts it as `program`, and waits until it is ready.
    pub async fn replace(&self, program: Program) -> anyhow::Result<()> {
        self.stop().await?;
        self.start(program)?;
        self.wait_ready().await
    }

    /// Sends SIGTERM, and waits until the process has ended. Returns its status, or `None` if none was started.
    pub async fn stop(&self) -> anyhow::Result<Option<ExitStatus>> {
        self.send(Signal::Continue);
        self.send(Signal::Terminate);
        let status = self.0.process.wait_end(TIMEOUT).await;
        ensure!(!self.runs(), "{} does not stop", self.name());
        self.0.process.kill9();
        Ok(status)
    }

    /// Kills all processes of the member at once, and waits until they are gone.
    pub fn kill9(&self) {
        let children = self.children();
        children.iter().for_each(|child| signal(*child, rustix::process::Signal::STOP));
        self.0.process.kill9();
        children.iter().for_each(|child| signal(*child, rustix::process::Signal::KILL));
        wait_gone(&children);
    }

    /// Kills only the process that `start` spawned. Returns whether its children then ended by themselves.
    pub fn kill_supervisor(&self) -> bool {
        let children = self.children();
        self.pid().into_iter().for_each(|pid| signal(pid, rustix::process::Signal::KILL));
        let are_gone = wait_gone(&children);
        self.0.process.kill9();
        are_gone
    }

    /// Kills the child that [`Member::child`] finds, and waits until it is gone.
    pub fn kill_child(&self, word: &str) -> anyhow::Result<()> {
        let child = self.child(word).with_context(|| format!("{} has no child `{word}`", self.name()))?;
        signal(child, rustix::process::Signal::KILL);
        wait_gone(&[child]);
        Ok(())
    }

    /// The child of the supervisor whose first argument contains `word`. The word `stock` finds stock etcd.
    pub fn child(&self, word: &str) -> Option<u32> {
        self.children().into_iter().find(|child| {
            let line = std::fs::read_to_string(format!("/proc/{child}/cmdline")).unwrap_or_default();
            let mut words = line.split('\0');
            let is_stock = words.next().is_some_and(|program| program.ends_with("etcd.stock"));
            if is_stock { word == "stock" } else { words.next().is_some_and(|first| first.contains(word)) }
        })
    }

    pub fn children(&self) -> Vec<u32> {
        self.pid().filter(|_| self.runs()).map(procfs::children).unwrap_or_default()
    }

    /// Kills the member, and deletes its data directory.
    pub fn wipe(&self) -> anyhow::Result<()> {
        self.kill9();
        std::fs::remove_dir_all(self.data_dir()).with_context(|| format!("cannot wipe {}", self.name()))
    }

    /// `Terminate` and `HangUp` reach the process that `start` spawned. The other signals reach its whole group.
    pub fn send(&self, signal: Signal) {
        self.0.process.send(signal);
    }

    /// The pid of the process that `start` spawned. `None` after `stop` and after a kill.
    pub fn pid(&self) -> Option<u32> {
        self.0.process.pid()
    }

    pub fn runs(&self) -> bool {
        self.0.process.runs()
    }

    /// Waits until the process exits by itself.
    pub async fn wait_end(&self) -> anyhow::Result<ExitStatus> {
        let status =
            self.0.process.wait_end(TIMEOUT).await.with_context(|| format!("{} does not exit", self.name()))?;
        self.0.process.kill9();
        Ok(status)
    }

    /// A page of the metrics port.
    pub async fn page(&self, path: &str) -> std::io::Result<Page> {
        get(self.metrics_endpoint(), path, Duration::from_secs(5)).await
    }

    /// The engine that serves, or `None` if the member is not ready.
    pub async fn engine(&self) -> Option<Engine> {
        let page = self.page("/readyz?verbose").await.ok().filter(|page| page.status == 200)?;
        let is_stock = self.0.settings.lock().last_started == Some(Program::Stock);
        Some(if is_stock || page.body.contains("[+]engine etcd") { Engine::Etcd } else { Engine::Journal })
    }

    pub async fn wait_ready(&self) -> anyhow::Result<()> {
        self.wait_until("ready", async || self.engine().await.is_some()).await
    }

    pub async fn wait_engine(&self, engine: Engine) -> anyhow::Result<()> {
        self.wait_until(&format!("ready on {engine:?}"), async || self.engine().await == Some(engine)).await
    }

    /// Waits until the log contains `text`. The log also holds what earlier processes of this member wrote.
    pub async fn wait_log(&self, text: &str) -> anyhow::Result<()> {
        self.wait_until(&format!("logging `{text}`"), async || self.log_text().contains(text)).await
    }

    /// Waits until the condition holds. Fails at once if the process has ended and the condition does not hold.
    pub async fn wait_until(&self, what: &str, mut condition: impl AsyncFnMut() -> bool) -> anyhow::Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let end = self.0.process.end();
            if condition().await {
                return Ok(());
            }
            if let Some(status) = end {
                bail!("{} ended ({status}) instead of being {what}", self.name());
            }
            if Instant::now() > deadline {
                let page = self.page("/readyz?verbose").await;
                bail!("{} is not {what} after {TIMEOUT:?}; its /readyz: {page:?}", self.name());
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    pub fn log(&self) -> PathBuf {
        self.0.home.join("log")
    }

    pub fn log_text(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.log()).unwrap_or_default()).into_owned()
    }

    /// The end of the log, without stock etcd's many lines of level `info` and about slow requests.
    pub fn log_end(&self) -> String {
        let text = self.log_text();
        let noise = [r#""level":"info""#, "took too long", "request stats"];
        let is_noise = |line: &str| line.contains(".go:") && noise.iter().any(|text| line.contains(text));
        let lines: Vec<_> = text.lines().filter(|line| !is_noise(line)).collect();
        let last = lines[lines.len().saturating_sub(LOG_LINES)..].iter();
        let last: Vec<String> = last.map(|line| line.chars().take(LOG_COLUMNS).collect()).collect();
        format!("the end of {}:\n    {}", self.log().display(), last.join("\n    "))
    }
}

fn signal(pid: u32, signal: rustix::process::Signal) {
    if let Some(pid) = rustix::process::Pid::from_raw(pid as i32) {
        // The process may have ended since it was listed.
        let _ = rustix::process::kill_process(pid, signal);
    }
}

/// Waits until these processes have closed their files and ports. Returns `false` if one still runs after `TIMEOUT`.
fn wait_gone(pids: &[u32]) -> bool {
    // The first thread of a process becomes a zombie before the others have ended.
    let runs = |pid: &u32| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
        status.is_ok_and(|status| !(status.contains("State:\tZ") && status.contains("Threads:\t1\n")))
    };
    let deadline = std::time::Instant::now() + TIMEOUT;
    while pids.iter().any(runs) {
        if std::time::Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    true
}
