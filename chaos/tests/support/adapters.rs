//! Helpers for the tests of adapters.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use bytes::Bytes;
use local_cluster::{Adapter, AdapterOptions, CertificateFiles, Cluster, Options, Ports, get};
use proto::etcd::kv_client::KvClient;
use proto::etcd::{PutRequest, RangeRequest};
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic::transport::Channel;

pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Adapters, and the cluster of their journal if they have one.
pub struct Deployment {
    pub adapters: Vec<Adapter>,
    pub cluster: Option<Cluster>,
    _ports: Option<Ports>,
    dir: tempfile::TempDir,
}

impl Deployment {
    /// One adapter with `--ephemeral`, which keeps all data in its own process.
    pub async fn ephemeral() -> Deployment {
        Deployment::ephemeral_with(|_| Vec::new()).await
    }

    /// Like `ephemeral`, with more flags. `flags` receives the adapter's client port.
    pub async fn ephemeral_with(flags: impl Fn(u16) -> Vec<String>) -> Deployment {
        let ports = Ports::claim().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let port = ports.of(0, 0);
        let adapters = vec![start(&dir, 0, port, Vec::new(), flags(port))];
        adapters[0].wait_ready(TIMEOUT).await.unwrap();
        Deployment { adapters, cluster: None, _ports: Some(ports), dir }
    }

    /// Starts three journal nodes and the given number of adapters.
    pub async fn on_a_journal(adapters: usize) -> Deployment {
        Deployment::on(Options::default(), adapters, |_| Vec::new()).await
    }

    /// Like `on_a_journal`, with these options for the cluster, and more flags for the adapters.
    pub async fn on(options: Options, adapters: usize, flags: impl Fn(&Cluster) -> Vec<String>) -> Deployment {
        Deployment::on_each(options, adapters, |cluster, _, _| flags(cluster)).await
    }

    /// Like `on`, with separate flags for each adapter. `flags` receives the adapter's name and client port. The next
    /// two ports are the adapter's peer port and metrics port.
    pub async fn on_each(
        options: Options,
        adapters: usize,
        flags: impl Fn(&Cluster, &str, u16) -> Vec<String>,
    ) -> Deployment {
        let cluster = Cluster::start(options).await.unwrap();
        // Without adapters the cluster stays empty, so that the test can import or restore into it.
        if adapters > 0 {
            cluster.create_adapters_journal().await.unwrap();
        }
        let dir = tempfile::tempdir().unwrap();
        let adapters: Vec<_> = (0..adapters)
            .map(|number| {
                let port = cluster.adapter_port(number, 0);
                let adapter = start(&dir, number, port, cluster.endpoints(), flags(&cluster, &name_of(number), port));
                cluster.admit(number, &adapter);
                adapter
            })
            .collect();
        for adapter in &adapters {
            adapter.wait_ready(TIMEOUT).await.unwrap();
        }
        Deployment { adapters, cluster: Some(cluster), _ports: None, dir }
    }

    /// Starts one more adapter on the same cluster. It gets `flags`, but not the flags that the other adapters were
    /// given. Does not wait until the adapter is ready.
    pub fn another(&self, flags: Vec<String>) -> Adapter {
        let cluster = self.cluster.as_ref().unwrap();
        let number = self.adapters.len();
        start(&self.dir, number, cluster.adapter_port(number, 0), cluster.endpoints(), flags)
    }

    pub fn client(&self, number: usize) -> Client {
        Client::of(&self.adapters[number])
    }

    /// Stops everything cleanly. Fails if a process has to be killed.
    pub async fn stop(self) {
        for adapter in &self.adapters {
            if adapter.runs() {
                assert!(!adapter.stop(Duration::from_secs(15)).await, "{} had to be killed", adapter.name());
                let end = adapter.end().unwrap();
                assert!(end.success(), "{}: {end}; {}", adapter.name(), adapter.log_end());
            }
        }
        if let Some(cluster) = self.cluster {
            let killed = cluster.stop().await;
            assert!(killed.is_empty(), "had to be killed: {killed:?}");
        }
    }
}

fn name_of(number: usize) -> String {
    format!("a{}", number + 1)
}

fn start(dir: &tempfile::TempDir, number: usize, client: u16, journal: Vec<String>, flags: Vec<String>) -> Adapter {
    let name = name_of(number);
    let adapter = Adapter::prepare(AdapterOptions {
        home: dir.path().join(&name),
        name,
        store: None,
        client_port: client,
        journal,
        program: None,
        flags,
    });
    let adapter = adapter.unwrap();
    adapter.start().unwrap();
    adapter
}

/// The flags of an adapter that requires client certificates, and presents the certificate in `files`.
pub fn with_certificate_auth(port: u16, files: &CertificateFiles) -> Vec<String> {
    vec![
        format!("--listen-client-urls=https://127.0.0.1:{port}"),
        format!("--advertise-client-urls=https://127.0.0.1:{port}"),
        format!("--cert-file={}", files.cert.display()),
        format!("--key-file={}", files.key.display()),
        format!("--trusted-ca-file={}", files.ca.display()),
        "--client-cert-auth".into(),
    ]
}

/// The value of an adapter's metric, or 0 if the metric cannot be read.
pub async fn metric_value(adapter: &Adapter, metric: &str) -> u64 {
    let Ok(page) = get(adapter.metrics_endpoint(), "/metrics", TIMEOUT).await else { return 0 };
    let line = page.body.lines().find_map(|line| line.strip_prefix(metric)?.strip_prefix(' '));
    line.and_then(|value| value.parse().ok()).unwrap_or_default()
}

/// Kills the adapter process, but not its supervisor.
pub fn kill_child(adapter: &Adapter) {
    let child = adapter.child().expect("the adapter process is running");
    assert!(Command::new("kill").args(["-9", &child.to_string()]).status().unwrap().success());
}

/// Returns once the condition holds.
pub async fn wait_until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        sleep(Duration::from_millis(50)).await;
    }
}

/// A client that reconnects when necessary, and repeats no request.
#[derive(Clone)]
pub struct Client {
    pub channel: Channel,
    pub kv: KvClient<Channel>,
}

impl Client {
    pub fn of(adapter: &Adapter) -> Client {
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{}", adapter.endpoint())).unwrap();
        let channel = endpoint.tcp_nodelay(true).connect_lazy();
        Client { kv: KvClient::new(channel.clone()), channel }
    }

    /// Writes a value, and returns its revision.
    pub async fn put(&mut self, key: &str, value: impl Into<Bytes>) -> Result<i64, Status> {
        let request = PutRequest { key: Bytes::from(key.to_owned()), value: value.into(), ..Default::default() };
        let response = self.kv.put(request).await?.into_inner();
        Ok(response.header.unwrap().revision)
    }

    /// Linearizable read. Returns the value and its mod revision.
    pub async fn get(&mut self, key: &str) -> Result<Option<(Bytes, i64)>, Status> {
        let request = RangeRequest { key: Bytes::from(key.to_owned()), ..Default::default() };
        let response = self.kv.range(request).await?.into_inner();
        Ok(response.kvs.into_iter().next().map(|kv| (kv.value, kv.mod_revision)))
    }
}

/// etcd's command-line client, with the endpoints of adapters.
#[derive(Clone)]
pub struct Etcdctl {
    program: PathBuf,
    endpoints: String,
    certificate_files: Option<CertificateFiles>,
}

impl Etcdctl {
    /// Returns `None`, and reports a skipped test, if etcdctl cannot be built.
    pub fn of(adapters: &[Adapter]) -> Option<Etcdctl> {
        let endpoints: Vec<_> = adapters.iter().map(|adapter| adapter.endpoint().to_string()).collect();
        Etcdctl::at(endpoints.join(","))
    }

    /// Like `of`, for any server at these endpoints.
    pub fn at(endpoints: String) -> Option<Etcdctl> {
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let Some(program) = local_cluster::etcd::etcdctl(repository).unwrap() else {
            local_cluster::skipped("etcdctl cannot be built");
            return None;
        };
        Some(Etcdctl { program, endpoints, certificate_files: None })
    }

    /// A copy of this client that presents a client certificate.
    pub fn with_certificate(&self, files: CertificateFiles) -> Etcdctl {
        Etcdctl { certificate_files: Some(files), ..self.clone() }
    }

    pub fn endpoints(&self) -> &str {
        &self.endpoints
    }

    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(["--endpoints", &self.endpoints, "--command-timeout", "10s"]);
        if let Some(CertificateFiles { ca, cert, key }) = &self.certificate_files {
            command.arg("--cacert").arg(ca).arg("--cert").arg(cert).arg("--key").arg(key);
        }
        command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Runs a command that must succeed, and returns its output.
    pub fn stdout(&self, args: &[&str]) -> String {
        let output = self.command(args).output().unwrap();
        assert!(output.status.success(), "etcdctl {args:?}: {}", error_text(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command that must fail, and returns its error message.
    pub fn fails(&self, args: &[&str]) -> String {
        let output = self.command(args).output().unwrap();
        assert!(!output.status.success(), "etcdctl {args:?} succeeded");
        error_text(&output)
    }

    /// Adds the user `root`, and the user `alice`, who may read and write the prefix `app/`. If `password` is `None`,
    /// the users have no password, and can authenticate only with client certificates.
    pub fn add_users(&self, password: Option<&str>) {
        for name in ["root", "alice"] {
            match password {
                Some(password) => self.stdout(&["user", "add", &format!("{name}:{password}")]),
                None => self.stdout(&["user", "add", name, "--no-password"]),
            };
        }
        self.stdout(&["user", "grant-role", "root", "root"]);
        self.stdout(&["role", "add", "app"]);
        self.stdout(&["role", "grant-permission", "app", "readwrite", "app/", "--prefix"]);
        self.stdout(&["user", "grant-role", "alice", "app"]);
    }

    /// Like [`Etcdctl::stdout`], with standard input.
    pub fn stdout_with_input(&self, args: &[&str], input: &str) -> String {
        let output = self.outcome(args, input);
        assert!(output.status.success(), "etcdctl {args:?}: {}", error_text(&output));
        String::from_utf8(output.stdout).unwrap()
    }
}

impl Etcdctl {
    /// Runs a command that may succeed or fail.
    pub fn outcome(&self, args: &[&str], input: &str) -> Output {
        use std::io::Write;
        let mut child = self.command(args).stdin(Stdio::piped()).spawn().unwrap();
        // The command may have ended without reading its input.
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        child.wait_with_output().unwrap()
    }
}

/// A long-running command, whose output is read line by line.
pub struct RunningCommand {
    pub child: Child,
    pub lines: std::sync::mpsc::Receiver<String>,
}

impl RunningCommand {
    pub fn begin(ctl: &Etcdctl, args: &[&str]) -> RunningCommand {
        let mut child = ctl.command(args).spawn().unwrap();
        let out = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for line in out.lines().map_while(Result::ok) {
                let _ = sender.send(line);
            }
        });
        RunningCommand { child, lines }
    }

    pub fn next(&self, count: usize) -> Vec<String> {
        (0..count).map(|_| self.lines.recv_timeout(Duration::from_secs(10)).expect("one more line")).collect()
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn error_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}
