//! The program as people start it: its subcommands, its readiness, and its notifications to
//! systemd.

use std::io::{BufRead, BufReader};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use local_cluster::{PATIENCE, eventually};
use proto::etcd::PutRequest;
use proto::etcd::kv_client::KvClient;
use tokio::net::{TcpStream, UnixStream};

use crate::transport::{Authority, ask, ask_http1, start_secured};
use crate::world::{CALM, World, bytes};

fn program() -> std::path::PathBuf {
    local_cluster::sibling_program("etcd-adapter").unwrap()
}

async fn usage(args: Vec<String>) -> Output {
    let run = move || {
        Command::new(program())
            .args(["usage", "--endpoints"])
            .args(args)
            .output()
            .unwrap()
    };
    tokio::task::spawn_blocking(run).await.unwrap()
}

#[tokio::test]
async fn a_command_asks_with_and_without_certificates() {
    let plain = World::with(&["--listen-metrics-urls=http://127.0.0.1:0"]).await;
    let refused = usage(vec![plain.adapter.metrics_addresses[0].clone()]).await;
    assert!(
        !refused.status.success()
            && String::from_utf8_lossy(&refused.stderr).contains("only health and metrics")
    );
    let address = plain.adapter.addresses[0].clone();

    let authority = Authority::new();
    authority.issue("server", "127.0.0.1");
    authority.issue("client", "client.example");
    let adapter = start_secured(&authority, &["--client-cert-auth"]).await;
    let tls_address = adapter.addresses[0].clone();
    let flag = |name: &str, file: &str| {
        [
            format!("--{name}"),
            authority.path(file).display().to_string(),
        ]
    };
    let cert_flags = [flag("cert", "client.pem"), flag("key", "client.key")].concat();
    let with_ca = [vec![tls_address.clone()], flag("cacert", "ca.pem").into()].concat();
    // The three run at once, because each samples for some seconds.
    let accepted = [
        vec![format!("http://{address}")],
        vec![address],
        [with_ca.clone(), cert_flags.clone()].concat(),
    ];
    for output in futures::future::join_all(accepted.map(usage)).await {
        assert!(output.status.success(), "{output:?}");
    }

    assert!(
        !usage(with_ca).await.status.success(),
        "the adapter requires a client certificate"
    );
    assert!(
        !usage(vec![tls_address.clone()]).await.status.success(),
        "the adapter requires TLS"
    );
    let unknown = usage(vec![format!("https://{tls_address}")]).await;
    assert!(
        !unknown.status.success() && String::from_utf8_lossy(&unknown.stderr).contains("--cacert")
    );
    let without_ca = usage([vec![tls_address], cert_flags].concat()).await;
    assert_eq!(
        without_ca.status.code(),
        Some(2),
        "--cert without --cacert is a usage error"
    );
}

#[tokio::test]
async fn usage_shows_what_is_stored_and_which_clients_write() {
    let mut world = World::new().await;
    world.put("/registry/nodes/n", "value").await;
    let address = world.adapter.addresses[0].clone();
    let ask = move || {
        Command::new(program())
            .args(["usage", "--endpoints", &address])
            .output()
            .unwrap()
    };
    let usage = tokio::task::spawn_blocking(ask);
    eventually("the command ends", async || {
        world.put("/registry/pods/default/web", "value").await;
        usage.is_finished()
    })
    .await
    .unwrap();
    let text = String::from_utf8(usage.await.unwrap().stdout).unwrap();
    let numbers = |name: &str| -> Vec<f64> {
        let line = text
            .lines()
            .find(|line| line.ends_with(name))
            .unwrap_or_else(|| panic!("{name} is not in {text}"));
        line.split_whitespace()
            .map_while(|number| number.parse().ok())
            .collect()
    };
    // Bytes of all versions, bytes of the newest values, keys, versions, and changes a second.
    assert_eq!(
        numbers("/registry/nodes/"),
        [64.0 + 17.0 + 5.0, 5.0, 1.0, 1.0, 0.0]
    );
    let pods = numbers("/registry/pods/");
    assert!(
        pods[1..3] == [5.0, 1.0] && pods[3] > 1.0 && pods[4] > 0.0,
        "{text}"
    );
    // Bytes of all versions, versions, puts, and changes a second.
    assert_eq!(
        numbers("/registry/pods/default/web"),
        [pods[0], pods[3], pods[3], pods[4]]
    );
    let client = numbers(" 127.0.0.1");
    assert!(
        client[0] > client[1] && client[1] > 1.0 && client[2] > 0.0,
        "{text}"
    );
}

/// A process that is killed when the test ends.
pub struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts the program with these environment variables. Waits for the log line that says it is
/// ready, and returns the process and its address. Later log lines are not read.
pub fn start(variables: &[(&str, &str)]) -> (Process, String) {
    let listen = [
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:0",
    ];
    let mut command = Command::new(program());
    command
        .args(["--ephemeral", CALM])
        .args(listen)
        .envs(variables.iter().copied());
    start_as(command)
}

fn start_as(mut command: Command) -> (Process, String) {
    let mut process = Process(command.stderr(Stdio::piped()).spawn().unwrap());
    for line in BufReader::new(process.0.stderr.take().unwrap()).lines() {
        let entry: serde_json::Value = serde_json::from_str(&line.unwrap()).unwrap();
        if entry["msg"] == "ready to serve client requests" {
            return (process, entry["addresses"].as_str().unwrap().to_owned());
        }
    }
    panic!("the adapter exited before it was ready");
}

#[tokio::test]
async fn the_log_names_failed_logins_and_who_changed_users() {
    const WRONG_LOGINS: usize = 30;
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let secret = dir.path().join("secret");
    std::fs::write(&secret, "short").unwrap();
    let outputs = format!("stderr,{}", log.display());
    let tokens = format!("jwt,sign-method=HS256,priv-key={}", secret.display());
    let run = move || {
        start(&[
            ("ETCD_LOG_OUTPUTS", &outputs[..]),
            ("ETCD_AUTH_TOKEN", &tokens[..]),
            ("ETCD_BCRYPT_COST", "4"),
        ])
    };
    let (_process, address) = tokio::task::spawn_blocking(run).await.unwrap();
    let channel = tonic::transport::Endpoint::from_shared(format!("http://{address}"))
        .unwrap()
        .connect_lazy();
    let anonymous = crate::users::Client {
        channel,
        token: None,
    };
    let (root, _) = anonymous.enable_auth().await;
    assert_eq!(
        root.error_of(
            "Auth/RoleAdd",
            proto::etcd::AuthRoleAddRequest { name: "new".into() }
        )
        .await,
        ""
    );
    let began = Instant::now();
    for _ in 0..WRONG_LOGINS {
        assert!(anonymous.log_in("alice", "guessed").await.is_err());
    }
    #[expect(
        clippy::disallowed_methods,
        reason = "the log may have one more line for each second"
    )]
    let seconds = began.elapsed().as_secs() as usize;
    let log = std::fs::read_to_string(log).unwrap();
    let lines = |message: &str| -> Vec<serde_json::Value> {
        log.lines()
            .filter(|line| line.contains(message))
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    };
    assert!(
        log.lines()
            .next()
            .unwrap()
            .contains(journal_service::command_line::RELEASE),
        "{log}"
    );
    let failed = lines("a login failed");
    let changed = lines("users or roles were changed");
    assert!(
        (1..=1 + seconds).contains(&failed.len()),
        "at most one line a second: {log}"
    );
    assert_eq!(
        [&failed[0]["user"], &failed[0]["address"]],
        ["alice", "127.0.0.1"]
    );
    let changed = changed.last().unwrap();
    assert_eq!([&changed["by"], &changed["address"]], ["root", "127.0.0.1"]);
    assert_eq!(lines("the secret of signed tokens is short").len(), 1);
    assert!(!log.contains("guessed"), "{log}");
}

#[tokio::test]
async fn an_ephemeral_adapter_is_ready_once_its_log_says_so() {
    let (_process, address) = tokio::task::spawn_blocking(|| start(&[])).await.unwrap();
    let answer = ask_http1(&address, "/readyz").await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

/// If connections used up all file descriptors, the store could not open another file, and the
/// adapter would exit.
#[tokio::test]
async fn connections_leave_open_files_for_the_store_and_health_checks() {
    const FILES_MAX: usize = 160;
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("metrics");
    let mut command = Command::new("sh");
    command
        .args([
            "-c",
            &format!("ulimit -n {FILES_MAX} && exec \"$0\" \"$@\""),
        ])
        .arg(program());
    command.args([
        "--ephemeral",
        "--serving-threads=1",
        "--listen-client-urls=http://127.0.0.1:0",
    ]);
    command.arg("--advertise-client-urls=http://127.0.0.1:0");
    command.arg(format!("--listen-metrics-urls=unix://{}", socket.display()));
    let (_process, address) = tokio::task::spawn_blocking(|| start_as(command))
        .await
        .unwrap();
    // Idle connections to the metrics listener must neither take all file descriptors nor keep
    // health checks out.
    let mut clients = Vec::new();
    let mut idle = Vec::new();
    for _ in 0..FILES_MAX {
        idle.push(UnixStream::connect(&socket).await.unwrap());
        #[expect(
            clippy::disallowed_methods,
            reason = "lets the adapter accept the connections one by one"
        )]
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    for _ in 0..FILES_MAX {
        clients.push(TcpStream::connect(&address).await.unwrap());
    }
    let checked = async {
        let mut open = 0;
        while open < FILES_MAX / 4 * 3 {
            let page = ask(UnixStream::connect(&socket).await.unwrap(), "/metrics").await;
            open = page
                .lines()
                .find_map(|line| line.strip_prefix("process_open_fds ")?.parse().ok())
                .unwrap();
        }
        for _ in 0..10 {
            let answer = ask(UnixStream::connect(&socket).await.unwrap(), "/health").await;
            assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        }
        // The first client connected before the adapter reached its limit on connections, so it is
        // served. Once the clients have closed their connections, the adapter has file descriptors
        // for a new client.
        assert!(
            ask(clients.remove(0), "/health")
                .await
                .starts_with("HTTP/1.1 200")
        );
        drop((clients, idle));
        assert!(
            ask_http1(&address, "/health")
                .await
                .starts_with("HTTP/1.1 200")
        );
    };
    tokio::time::timeout(PATIENCE, checked)
        .await
        .expect("health checks must still be answered");
}

/// controller-runtime's envtest and Kubernetes' integration tests start a program called `etcd`,
/// and choose its flags themselves. So a user cannot pass `--ephemeral` to run the adapter without
/// a journal, and must set `ETCD_EPHEMERAL` instead.
#[tokio::test]
async fn srv_6_tests_of_kubernetes_may_start_it_as_their_etcd() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().display();
    let socket = dir.path().join("etcd.sock");
    let program = dir.path().join("etcd");
    std::os::unix::fs::symlink(self::program(), &program).unwrap();
    let etcd = |flags: &str| {
        let mut command = Command::new(&program);
        command.args(flags.split(' ')).env("ETCD_EPHEMERAL", "true");
        command
    };
    let envtest = etcd(&format!(
        "--advertise-client-urls=http://127.0.0.1:0 --data-dir={data} --listen-client-urls=http://127.0.0.1:0 \
         --listen-peer-urls=http://127.0.0.1:0 --unsafe-no-fsync=true"
    ));
    let (_envtest, address) = tokio::task::spawn_blocking(|| start_as(envtest))
        .await
        .unwrap();
    let to_envtest = ask_http1(&address, "/health").await;

    let mut kubernetes = etcd(&format!(
        "--data-dir {data} --listen-client-urls unix://{} --advertise-client-urls http://127.0.0.111:0 \
         --listen-peer-urls http://127.0.0.1:0 -log-level warn --quota-backend-bytes 8589934592",
        socket.display()
    ));
    let _kubernetes = Process(kubernetes.spawn().unwrap());
    let stream = eventually("the adapter listens", async || {
        UnixStream::connect(&socket).await
    })
    .await
    .unwrap();
    for answer in [to_envtest, ask(stream, "/health").await] {
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    }
}

#[test]
fn an_ephemeral_adapter_refuses_the_directory_of_a_member() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("member")).unwrap();
    // No machine has this address, so an adapter that does not refuse ends with another error.
    let urls =
        ["listen", "advertise"].map(|flag| format!("--{flag}-client-urls=http://192.0.2.1:1"));
    let mut command = Command::new(program());
    let output = command
        .args(urls)
        .arg("--data-dir")
        .arg(dir.path())
        .env("ETCD_EPHEMERAL", "true")
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains("holds a cluster"),
        "{error}"
    );
}

/// Installers parse the output of the program `etcd`.
#[test]
fn the_version_has_etcds_lines_first_and_then_the_product() {
    for (name, flag) in [("etcd-adapter", "--version"), ("etcd", "-version")] {
        let output = Command::new(program())
            .arg0(name)
            .arg(flag)
            .env("ETCD_EPHEMERAL", "true")
            .output()
            .unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let fields: Vec<_> = text
            .lines()
            .map(|line| line.split_once(": ").unwrap())
            .collect();
        let names: Vec<_> = fields.iter().map(|(name, _)| *name).collect();
        assert_eq!(
            names,
            [
                "etcd Version",
                "Git SHA",
                "Go Version",
                "Go OS/Arch",
                "kube-journal Version"
            ]
        );
        assert!(
            output.status.success() && fields[0].1 == etcd_server::config::VERSION,
            "{text}"
        );
    }
}

#[tokio::test]
async fn log_outputs_and_slow_request_warnings_are_configurable() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    std::fs::write(&path, "of yesterday\n").unwrap();
    let outputs = format!("{},default", path.display());
    let variables = [
        ("ETCD_LOG_OUTPUTS", outputs),
        ("ETCD_WARNING_UNARY_REQUEST_DURATION", "1ns".to_owned()),
    ];
    let started = move || {
        start(
            &variables
                .each_ref()
                .map(|(name, value)| (*name, value.as_str())),
        )
    };
    let (_process, address) = tokio::task::spawn_blocking(started).await.unwrap();
    let mut kv = KvClient::connect(format!("http://{address}"))
        .await
        .unwrap();
    kv.put(PutRequest {
        key: bytes("k"),
        ..Default::default()
    })
    .await
    .unwrap();
    let log = std::fs::read_to_string(&path).unwrap();
    for line in [
        "of yesterday",
        "ready to serve client requests",
        "a request took too long",
    ] {
        assert!(log.contains(line), "{line}: {log}");
    }
}

/// systemd waits for the notification `READY=1` if the unit has `Type=notify`. The notification
/// socket may have a path or an abstract name.
#[test]
fn systemd_is_notified_of_readiness_and_stop() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify").display().to_string();
    let name = format!("etcd-adapter-{}", std::process::id());
    let at_path = UnixDatagram::bind(&path).unwrap();
    let at_name = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
    for (manager, socket) in [(at_path, path), (at_name, format!("@{name}"))] {
        manager.set_read_timeout(Some(PATIENCE)).unwrap();
        let expect = |message: &str| {
            let mut buffer = [0; 64];
            let length = manager.recv(&mut buffer).unwrap();
            assert_eq!(String::from_utf8_lossy(&buffer[..length]), message);
        };
        let (process, _) = start(&[("NOTIFY_SOCKET", &socket)]);
        expect("READY=1");
        assert!(
            Command::new("sh")
                .args(["-c", &format!("kill {}", process.0.id())])
                .status()
                .unwrap()
                .success()
        );
        expect("STOPPING=1");
    }
}
