//! One server of etcd's API: its settings, its files, its processes, and a client of it.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use journal_client::tls::{CertificateRole, TlsIdentity};
use journal_client::transport::{Channel, ChannelOptions, channel};
use journal_client::{TcpConnector, TlsFiles};
use parking_lot::{Mutex, MutexGuard};
use proto::etcd::kv_client::KvClient;
use proto::etcd::{PutRequest, RangeRequest};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::eventually::{Attempt, PATIENCE, eventually};
use crate::http::{Page, get};
use crate::ports::local;
use crate::process::{ProcessSlot, Signal, remove_variables, sibling_program};
use crate::procfs;
use crate::slow_syncs::holds_syncs;
use crate::timers::Timers;
use crate::tls::{CLIENT, CertificateFiles, certificate_files};

/// How many lines of a log are shown when a test fails.
const LOG_LINES: usize = 40;
/// How many characters of each of those lines are shown. etcd logs its whole configuration in one
/// line.
const LOG_COLUMNS: usize = 400;

/// A handle of one adapter, or of one member. Its clones control the same server.
/// [`crate::members`] adds the calls that only members have.
#[derive(Debug, Clone)]
pub struct Server(Arc<Inner>);

/// A server that runs the program `etcd-adapter`.
pub type Adapter = Server;

#[derive(Debug)]
struct Inner {
    name: String,
    home: PathBuf,
    log: PathBuf,
    /// The address for clients. As in kubeadm's layout, the next two ports are for peers, and for
    /// health and metrics.
    endpoint: SocketAddr,
    settings: Mutex<Settings>,
    process: ProcessSlot,
}

#[derive(Debug, Default)]
pub(crate) struct Settings {
    pub program: PathBuf,
    /// A program with its first arguments, which runs `program` in its own process.
    pub launcher: Vec<PathBuf>,
    /// The stock etcd that a member can run instead of our program.
    pub stock: Option<PathBuf>,
    /// The timers of the server's deployment, if it belongs to one.
    pub timers: Option<Timers>,
    /// A client's certificate, if the server uses TLS.
    pub tls: Option<CertificateFiles>,
    /// The peer URL with a host name, if the server has one.
    advertised_peer_url: Option<String>,
    flags: BTreeMap<String, String>,
    variables: BTreeMap<String, String>,
}

impl Server {
    fn new(name: &str, home: PathBuf, log: PathBuf, endpoint: SocketAddr) -> Server {
        let settings = Default::default();
        let process = Default::default();
        Server(Arc::new(Inner {
            name: name.into(),
            home,
            log,
            endpoint,
            settings,
            process,
        }))
    }

    /// A server that a service of an installed machine runs.
    pub(crate) fn installed(
        name: &str,
        endpoint: SocketAddr,
        log: PathBuf,
        client: CertificateFiles,
    ) -> Server {
        let server = Server::new(name, PathBuf::new(), log, endpoint);
        server.settings().tls = Some(client);
        server
    }

    /// Creates the directory `name` in `parent`, and sets the flags that all servers have in
    /// common.
    pub(crate) fn prepare(name: &str, parent: &Path, port: u16) -> anyhow::Result<Server> {
        let home = parent.join(name);
        std::fs::create_dir_all(&home)
            .with_context(|| format!("cannot create {}", home.display()))?;
        let server = Server::new(name, home.clone(), home.join("log"), local(port));
        server.set_flag("name", server.name());
        server.set_flag("data-dir", &server.home().join("data").to_string_lossy());
        server.set_flag(
            "listen-metrics-urls",
            &format!("http://{}", server.metrics_endpoint()),
        );
        server.set_urls();
        Ok(server)
    }

    /// Prepares an adapter of these journal nodes, without starting it. Without nodes, it runs with
    /// `--ephemeral`.
    pub fn adapter(
        name: &str,
        parent: &Path,
        port: u16,
        nodes: &[String],
    ) -> anyhow::Result<Adapter> {
        let adapter = Server::prepare(name, parent, port)?;
        adapter.set_program(sibling_program("etcd-adapter")?);
        adapter.set_flag("log-format", "console");
        if nodes.is_empty() {
            adapter.set_flag("ephemeral", "true");
        } else {
            adapter.set_flag("journal-endpoints", &nodes.join(","));
        }
        Ok(adapter)
    }

    /// Sets up TLS as kubeadm does, with the certificate of the server's name in `dir`.
    pub(crate) fn use_tls(&self, dir: &Path) {
        self.settings().tls = Some(certificate_files(dir, CLIENT));
        self.set_urls();
        let CertificateFiles { ca, cert, key } = certificate_files(dir, self.name());
        for side in ["", "peer-"] {
            self.set_flag(&format!("{side}client-cert-auth"), "true");
            for (flag, file) in [
                ("trusted-ca-file", &ca),
                ("cert-file", &cert),
                ("key-file", &key),
            ] {
                self.set_flag(&format!("{side}{flag}"), &file.to_string_lossy());
            }
        }
    }

    /// Makes this the adapter of a kind. As on an installed machine, its flags name the ports of the
    /// main adapter, from which it derives its own.
    pub(crate) fn serve_kind(&self, kind: &str, main: &Server) {
        self.set_flag("kind", kind);
        for flag in [
            "listen-client-urls",
            "advertise-client-urls",
            "listen-peer-urls",
            "initial-advertise-peer-urls",
            "listen-metrics-urls",
        ] {
            let urls = main.settings().flags.get(flag).cloned();
            self.set_flag(flag, &urls.unwrap_or_default());
        }
    }

    fn set_urls(&self) {
        self.set_flag("listen-client-urls", &self.client_url());
        self.set_flag("advertise-client-urls", &self.client_url());
        self.set_flag("listen-peer-urls", &self.peer_url());
        self.set_flag("initial-advertise-peer-urls", &self.peer_url());
    }

    pub(crate) fn settings(&self) -> MutexGuard<'_, Settings> {
        self.0.settings.lock()
    }

    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// The server's working directory. It contains the file `log`, and by default the data
    /// directory.
    pub fn home(&self) -> &Path {
        &self.0.home
    }

    pub fn data_dir(&self) -> PathBuf {
        let flags = &self.settings().flags;
        let main = &flags["data-dir"];
        match flags.get("kind") {
            Some(kind) => self.home().join(format!("{main}-{kind}")),
            None => self.home().join(main),
        }
    }

    pub fn endpoint(&self) -> SocketAddr {
        self.0.endpoint
    }

    pub fn peer_endpoint(&self) -> SocketAddr {
        SocketAddr::new(self.0.endpoint.ip(), self.0.endpoint.port() + 1)
    }

    /// The address of the health and metrics pages, which never uses TLS.
    pub fn metrics_endpoint(&self) -> SocketAddr {
        SocketAddr::new(self.0.endpoint.ip(), self.0.endpoint.port() + 2)
    }

    pub fn client_url(&self) -> String {
        self.url(self.endpoint())
    }

    pub fn peer_url(&self) -> String {
        self.url(self.peer_endpoint())
    }

    /// The peer URL that the other servers know.
    pub(crate) fn advertised_peer_url(&self) -> String {
        let advertised = self.settings().advertised_peer_url.clone();
        advertised.unwrap_or_else(|| self.peer_url())
    }

    /// Lets the other servers call this one by its name.
    pub(crate) fn use_host_name(&self) {
        let url = self.url(format!("{}:{}", self.name(), self.peer_endpoint().port()));
        self.set_flag("initial-advertise-peer-urls", &url);
        self.settings().advertised_peer_url = Some(url);
    }

    fn url(&self, address: impl Display) -> String {
        format!(
            "{}://{address}",
            if self.settings().tls.is_some() {
                "https"
            } else {
                "http"
            }
        )
    }

    /// A client's certificate, if the server uses TLS.
    pub fn client_certificate(&self) -> Option<CertificateFiles> {
        self.settings().tls.clone()
    }

    /// A channel for etcd's gRPC clients. It connects at the first call, and reconnects when
    /// necessary.
    pub fn channel(&self) -> Channel {
        let tls = self
            .client_certificate()
            .map(|CertificateFiles { ca, cert, key }| TlsFiles {
                ca,
                identity: Some(TlsIdentity { cert, key }),
                server_name: None,
            });
        // etcd closes a connection that sends pings often, and a switch lets new connections wait.
        let options = ChannelOptions {
            keep_alive_interval: Duration::from_secs(3600),
            connect_timeout: PATIENCE,
            retries_unseen: true,
            ..ChannelOptions::default()
        };
        let connector = TcpConnector::to(CertificateRole::Adapter, tls, false)
            .expect("the deployment has issued these certificates");
        channel(&self.endpoint().to_string(), Arc::new(connector), &options)
            .expect("a socket address is valid")
    }

    /// A client with a connection of its own.
    pub fn client(&self) -> Client {
        let channel = self.channel();
        Client {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX),
            channel,
        }
    }

    /// Replaces the program, from the next start on.
    pub fn set_program(&self, program: PathBuf) {
        self.settings().program = program;
    }

    /// Sets or replaces a flag, from the next start on. The name may be given with or without its
    /// dashes.
    pub fn set_flag(&self, name: &str, value: &str) {
        self.settings()
            .flags
            .insert(name.trim_start_matches('-').into(), value.into());
    }

    /// Like `set_flag`, for flags in the form `--name=value` or `--name`.
    pub fn set_flags(&self, flags: impl IntoIterator<Item = impl AsRef<str>>) {
        for flag in flags {
            let (name, value) = flag
                .as_ref()
                .split_once('=')
                .unwrap_or((flag.as_ref(), "true"));
            self.set_flag(name, value);
        }
    }

    pub fn remove_flag(&self, name: &str) {
        self.settings().flags.remove(name.trim_start_matches('-'));
    }

    /// Sets or replaces an environment variable, from the next start on.
    pub fn set_variable(&self, name: &str, value: &str) {
        self.settings().variables.insert(name.into(), value.into());
    }

    /// Starts the process. The server is not ready yet when this returns.
    pub fn start(&self) -> anyhow::Result<()> {
        let settings = self.settings();
        let mut command = Command::new(settings.launcher.first().unwrap_or(&settings.program));
        command.args(settings.launcher.iter().chain([&settings.program]).skip(1));
        // Environment variables of the user's shell must not configure the server.
        remove_variables(&mut command, "ETCD_");
        remove_variables(&mut command, "JOURNAL_");
        command.args(
            settings
                .flags
                .iter()
                .map(|(name, value)| format!("--{name}={value}")),
        );
        command.envs(settings.timers.into_iter().flat_map(Timers::variables));
        command.envs(&settings.variables).current_dir(self.home());
        self.0.process.start(self.name(), command, &self.log())?;
        if settings.timers.is_some_and(Timers::tolerate_freezes) {
            self.0.process.allow_freezes();
        }
        Ok(())
    }

    /// Stops the server if it runs, starts it, and waits until it is ready.
    pub async fn restart(&self) -> anyhow::Result<()> {
        self.stop().await?;
        self.start()?;
        self.wait_ready().await
    }

    /// Sends SIGTERM, and waits until the process has ended. Returns its status, or `None` if none
    /// was started. Fails if the process has to be killed.
    pub async fn stop(&self) -> anyhow::Result<Option<ExitStatus>> {
        self.stop_within(PATIENCE).await
    }

    /// Like `stop`, with `grace` as the time limit.
    pub async fn stop_within(&self, grace: Duration) -> anyhow::Result<Option<ExitStatus>> {
        self.send(Signal::Continue);
        self.send(Signal::Terminate);
        let status = self.0.process.wait_end(grace).await;
        let runs = self.runs();
        self.kill9();
        ensure!(
            !runs,
            "{} did not stop in time, and was killed",
            self.name()
        );
        Ok(status)
    }

    /// Kills all processes of the server at once, and waits until they are gone.
    pub fn kill9(&self) {
        self.send(Signal::Stop);
        let children = self.children();
        children
            .iter()
            .for_each(|child| Signal::Stop.send_to(*child));
        self.0.process.kill9();
        children
            .iter()
            .for_each(|child| Signal::Kill.send_to(*child));
        wait_gone(&children);
    }

    /// Kills only the process that `start` spawned. Returns whether its children then ended by
    /// themselves.
    pub fn kill_supervisor(&self) -> bool {
        let children = self.children();
        self.pid()
            .into_iter()
            .for_each(|pid| Signal::Kill.send_to(pid));
        let are_gone = wait_gone(&children);
        self.0.process.kill9();
        are_gone
    }

    /// Kills the child that [`Server::child`] finds, and waits until it is gone.
    pub fn kill_child(&self, word: &str) -> anyhow::Result<()> {
        let child = self
            .child(word)
            .with_context(|| format!("{} has no child `{word}`", self.name()))?;
        Signal::Kill.send_to(child);
        wait_gone(&[child]);
        Ok(())
    }

    /// The child of the supervisor whose first argument contains `word`. The word `child` finds the
    /// adapter process, which serves the clients. In a member, `node` finds the journal node, and
    /// `stock` finds stock etcd.
    pub fn child(&self, word: &str) -> Option<u32> {
        self.children().into_iter().find(|child| {
            let line =
                std::fs::read_to_string(format!("/proc/{child}/cmdline")).unwrap_or_default();
            let mut words = line.split('\0');
            let is_stock = words
                .next()
                .is_some_and(|program| program.ends_with("etcd.stock"));
            if is_stock {
                word == "stock"
            } else {
                words.next().is_some_and(|first| first.contains(word))
            }
        })
    }

    pub fn children(&self) -> Vec<u32> {
        self.pid()
            .filter(|_| self.runs())
            .map(procfs::children)
            .unwrap_or_default()
    }

    /// Kills the server, and deletes its data directory.
    pub fn wipe(&self) -> anyhow::Result<()> {
        self.kill9();
        std::fs::remove_dir_all(self.data_dir())
            .with_context(|| format!("cannot wipe {}", self.name()))
    }

    /// `Terminate` and `HangUp` reach the process that `start` spawned. The other signals reach its
    /// whole group.
    pub fn send(&self, signal: Signal) {
        self.0.process.send(signal);
    }

    /// The pid of the process that `start` spawned. `None` after `stop`, after `wait_end`, and
    /// after a kill.
    pub fn pid(&self) -> Option<u32> {
        self.0.process.pid()
    }

    /// The pids of the spawned process and of its children. The child that delays their syncs is
    /// left out, because it stands for the disk.
    pub fn pids(&self) -> Vec<u32> {
        let mut children = self.children();
        children.retain(|child| !holds_syncs(*child));
        self.pid().into_iter().chain(children).collect()
    }

    /// Whether the process is alive. A paused process counts as alive.
    pub fn runs(&self) -> bool {
        self.0.process.runs()
    }

    /// Waits until the process exits by itself.
    pub async fn wait_end(&self) -> anyhow::Result<ExitStatus> {
        let status = self
            .0
            .process
            .wait_end(PATIENCE)
            .await
            .with_context(|| format!("{} does not exit", self.name()))?;
        self.0.process.kill9();
        Ok(status)
    }

    /// A page of the metrics port.
    pub async fn page(&self, path: &str) -> std::io::Result<Page> {
        get(self.metrics_endpoint(), path, Duration::from_secs(10)).await
    }

    pub async fn is_ready(&self) -> bool {
        self.page("/readyz")
            .await
            .is_ok_and(|page| page.status == 200)
    }

    pub async fn wait_ready(&self) -> anyhow::Result<()> {
        self.wait_until("ready", async || self.is_ready().await)
            .await
    }

    /// Like `wait_ready` with a limit of the caller, for a start that loads much data.
    pub async fn wait_ready_within(&self, max_wait: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + max_wait;
        while !self.is_ready().await {
            let is_coming = self.0.process.end().is_none() && Instant::now() < deadline;
            ensure!(
                is_coming,
                "{} does not become ready; {}",
                self.name(),
                self.state().await
            );
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Waits until the log contains `text`. The log also holds what earlier processes of this
    /// server wrote.
    pub async fn wait_log(&self, text: &str) -> anyhow::Result<()> {
        self.wait_until(&format!("logging `{text}`"), async || {
            self.log_text().contains(text)
        })
        .await
    }

    /// [`eventually`], for something that this server must do. Fails at once if an attempt fails
    /// after the process has ended. The error includes the end of the log.
    pub async fn wait_until<A: Attempt>(
        &self,
        what: &str,
        mut attempt: impl AsyncFnMut() -> A,
    ) -> anyhow::Result<A::Found> {
        let found_or_ended = async || {
            let end = self.0.process.end();
            match (attempt().await.found(), end) {
                (Ok(found), _) => Ok(Ok(found)),
                (Err(_), Some(status)) => Ok(Err(anyhow!(
                    "{} ended ({status}) instead of being {what}",
                    self.name()
                ))),
                (Err(why), None) => Err(why),
            }
        };
        match eventually(&format!("{} is {what}", self.name()), found_or_ended).await {
            Ok(Ok(found)) => Ok(found),
            Ok(Err(error)) | Err(error) => Err(anyhow!("{error}; {}", self.state().await)),
        }
    }

    /// Describes the server, for an error message.
    async fn state(&self) -> String {
        format!(
            "its /readyz: {:?}; {}",
            self.page("/readyz?verbose").await,
            self.log_end()
        )
    }

    pub fn log(&self) -> PathBuf {
        self.0.log.clone()
    }

    /// The whole log. A running server writes a line some time after the event, so a test that
    /// expects the line uses [`Server::wait_log`].
    pub fn log_text(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.log()).unwrap_or_default()).into_owned()
    }

    /// The end of the log, without stock etcd's many lines of level `info` and about slow requests.
    pub fn log_end(&self) -> String {
        let text = self.log_text();
        let noise = [r#""level":"info""#, "took too long", "request stats"];
        let is_noise =
            |line: &str| line.contains(".go:") && noise.iter().any(|text| line.contains(text));
        let lines: Vec<_> = text.lines().filter(|line| !is_noise(line)).collect();
        let last = lines[lines.len().saturating_sub(LOG_LINES)..].iter();
        let last: Vec<String> = last
            .map(|line| line.chars().take(LOG_COLUMNS).collect())
            .collect();
        format!(
            "the end of {}:\n    {}",
            self.log().display(),
            last.join("\n    ")
        )
    }
}

/// A client that reconnects when necessary, and repeats no request.
#[derive(Clone)]
pub struct Client {
    pub channel: Channel,
    pub kv: KvClient<Channel>,
}

impl Client {
    /// Writes a value, and returns its revision.
    pub async fn put(&mut self, key: &str, value: impl Into<Bytes>) -> Result<i64, Status> {
        let request = PutRequest {
            key: Bytes::from(key.to_owned()),
            value: value.into(),
            ..Default::default()
        };
        Ok(self
            .kv
            .put(request)
            .await?
            .into_inner()
            .header
            .map_or(0, |header| header.revision))
    }

    /// Linearizable read. Returns the value and its mod revision.
    pub async fn get(&mut self, key: &str) -> Result<Option<(Bytes, i64)>, Status> {
        let request = RangeRequest {
            key: Bytes::from(key.to_owned()),
            ..Default::default()
        };
        let response = self.kv.range(request).await?.into_inner();
        Ok(response
            .kvs
            .into_iter()
            .next()
            .map(|kv| (kv.value, kv.mod_revision)))
    }
}

/// Waits until these processes have closed their files and ports. Returns `false` if one still runs
/// after `PATIENCE`.
pub(crate) fn wait_gone(pids: &[u32]) -> bool {
    // The first thread of a process becomes a zombie before the others have ended.
    let runs = |pid: &u32| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
        status
            .is_ok_and(|status| !(status.contains("State:\tZ") && status.contains("Threads:\t1\n")))
    };
    let deadline = std::time::Instant::now() + PATIENCE;
    while pids.iter().any(runs) {
        if std::time::Instant::now() > deadline {
            return false;
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    true
}
