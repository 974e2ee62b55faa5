//! Helpers for the tests of adapters.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};

use local_cluster::{
    Adapter, CertificateFiles, Deployment, Node, Options, PATIENCE, eventually, get, peer,
};

/// A cluster of one node, for tests that need no majority. Its segments are small, because a
/// restart reads them to their end.
pub fn one_node() -> Options {
    let flags = vec!["--segment-size=4MiB".into(), "--entry-max=2MiB".into()];
    Options {
        nodes: Some(1),
        flags,
        ..Options::default()
    }
}

/// Makes an adapter require certificates of its clients, and present the certificate in `files`.
pub fn require_certificates(adapter: &Adapter, files: &CertificateFiles) {
    adapter.set_flags([
        format!("--listen-client-urls=https://{}", adapter.endpoint()),
        format!("--advertise-client-urls=https://{}", adapter.endpoint()),
        format!("--cert-file={}", files.cert.display()),
        format!("--key-file={}", files.key.display()),
        format!("--trusted-ca-file={}", files.ca.display()),
        "--client-cert-auth".into(),
    ]);
}

/// The value of a metric on the page at this address, if it can be read.
pub async fn metric_at(address: SocketAddr, metric: &str) -> Option<u64> {
    let page = get(address, "/metrics", PATIENCE).await.ok()?;
    page.body
        .lines()
        .find_map(|line| line.strip_prefix(metric)?.strip_prefix(' ')?.parse().ok())
}

/// The value of an adapter's metric, or 0 if the metric cannot be read.
pub async fn metric_value(adapter: &Adapter, metric: &str) -> u64 {
    metric_at(adapter.metrics_endpoint(), metric)
        .await
        .unwrap_or_default()
}

pub async fn wait_archiver_metric(
    deployment: &Deployment,
    metric: &str,
    holds: impl Fn(u64) -> bool,
) {
    eventually(metric, async || {
        metric_at(deployment.archiver_metrics(), metric)
            .await
            .is_some_and(&holds)
    })
    .await
    .unwrap();
}

/// A value that takes its full size in the journal, unless one entry holds it more than once.
pub fn noise(bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    rand::fill(&mut value[..]);
    value
}

/// A value of 10 KB, which is so long and repetitive that an adapter compresses its entry.
pub fn compressible() -> String {
    "0123456789".repeat(1000)
}

/// Puts a key through an adapter, which may be restarting. Returns the revision.
pub async fn put(adapter: &Adapter, key: &str) -> i64 {
    eventually(&format!("{key} is put"), async || {
        adapter.client().put(key, "x").await
    })
    .await
    .unwrap()
}

/// Waits until linearizable reads find the keys `present`, and not the keys `absent`.
pub async fn serves(adapter: &Adapter, present: &[&str], absent: &[&str]) {
    for (key, expected) in present
        .iter()
        .map(|key| (key, true))
        .chain(absent.iter().map(|key| (key, false)))
    {
        let what = format!("{} has {key}: {expected}", adapter.name());
        eventually(&what, async || {
            adapter
                .client()
                .get(key)
                .await
                .is_ok_and(|it| it.is_some() == expected)
        })
        .await
        .unwrap();
    }
}

/// Restores a source into a file that is deleted at once. Returns what the command has printed.
pub fn read_source(deployment: &Deployment, from: &str, flags: &[&str]) -> Result<String, String> {
    let dir = tempfile::tempdir_in(deployment.dir()).unwrap();
    let mut restore = deployment.tool("etcd-adapter", &["restore", "--from", from]);
    restore.arg("--work-dir").arg(dir.path());
    restore.arg("--file").arg(dir.path().join("read.db"));
    local_cluster::run(restore.args(flags))
}

/// Kills these nodes at the same moment, and starts each again after `change`.
pub fn restart_nodes(nodes: &[Node], change: impl Fn(&Node)) {
    nodes.iter().for_each(Node::kill9);
    for node in nodes {
        change(node);
        node.start().unwrap();
    }
}

pub fn lose_disks(nodes: &[Node]) {
    restart_nodes(nodes, |node| node.wipe().unwrap());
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
        let endpoints: Vec<_> = adapters
            .iter()
            .map(|adapter| adapter.endpoint().to_string())
            .collect();
        Etcdctl::at(endpoints.join(","))
    }

    /// Like `of`, for any server at these endpoints.
    pub fn at(endpoints: String) -> Option<Etcdctl> {
        Some(Etcdctl {
            program: peer("etcdctl")?,
            endpoints,
            certificate_files: None,
        })
    }

    /// A copy of this client that presents a client certificate.
    pub fn with_certificate(&self, files: CertificateFiles) -> Etcdctl {
        Etcdctl {
            certificate_files: Some(files),
            ..self.clone()
        }
    }

    pub fn endpoints(&self) -> &str {
        &self.endpoints
    }

    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        // etcdctl allows 2 s for its connection and login, which a busy machine exceeds.
        command.args([
            "--endpoints",
            &self.endpoints,
            "--command-timeout",
            "10s",
            "--dial-timeout",
            "10s",
        ]);
        if let Some(CertificateFiles { ca, cert, key }) = &self.certificate_files {
            command
                .arg("--cacert")
                .arg(ca)
                .arg("--cert")
                .arg(cert)
                .arg("--key")
                .arg(key);
        }
        command
            .args(args)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Runs a command that must succeed, and returns its output.
    pub fn stdout(&self, args: &[&str]) -> String {
        let output = self.command(args).output().unwrap();
        assert!(
            output.status.success(),
            "etcdctl {args:?}: {}",
            error_text(&output)
        );
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command that must fail, and returns its error message.
    pub fn fails(&self, args: &[&str]) -> String {
        let output = self.command(args).output().unwrap();
        assert!(!output.status.success(), "etcdctl {args:?} succeeded");
        error_text(&output)
    }

    /// Adds the user `root`, and the user `alice`, who may read and write the prefix `app/`. If
    /// `password` is `None`, the users have no password, and can authenticate only with client
    /// certificates.
    pub fn add_users(&self, password: Option<&str>) {
        for name in ["root", "alice"] {
            match password {
                Some(password) => self.stdout(&["user", "add", &format!("{name}:{password}")]),
                None => self.stdout(&["user", "add", name, "--no-password"]),
            };
        }
        self.stdout(&["user", "grant-role", "root", "root"]);
        self.stdout(&["role", "add", "app"]);
        self.stdout(&[
            "role",
            "grant-permission",
            "app",
            "readwrite",
            "app/",
            "--prefix",
        ]);
        self.stdout(&["user", "grant-role", "alice", "app"]);
    }

    /// Like [`Etcdctl::stdout`], with standard input.
    pub fn stdout_with_input(&self, args: &[&str], input: &str) -> String {
        let output = self.outcome(args, input);
        assert!(
            output.status.success(),
            "etcdctl {args:?}: {}",
            error_text(&output)
        );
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
        (0..count)
            .map(|_| self.lines.recv_timeout(PATIENCE).expect("one more line"))
            .collect()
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

/// Waits until `/readyz` fails with this trouble and this advice.
pub async fn wait_unready(adapter: &Adapter, trouble: &str, advice: &str) {
    eventually(
        &format!("{} reports {trouble} and {advice}", adapter.name()),
        async || {
            let page = adapter.page("/readyz").await;
            let page = page.map(|page| page.body).unwrap_or_default();
            assert!(adapter.runs(), "{}", adapter.log_end());
            page.contains(&format!("failed: {trouble}: ")) && page.contains(advice)
        },
    )
    .await
    .unwrap();
}
