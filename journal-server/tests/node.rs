//! The server as a process of its own, without a cluster.

#![allow(clippy::unwrap_used)]
#![warn(clippy::disallowed_methods)]

use std::fs::OpenOptions;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixDatagram;
use std::process::{Child, ChildStderr, Command, Stdio};
use std::time::{Duration, SystemTime};

use journal_log::disk::real::RealFs;
use journal_server::identity::NodeFile;
use journal_server::process::fatal::ExitReason;
use local_cluster::PATIENCE;
use proto::{JournalId, NodeId};
use rcgen::{CertificateParams, KeyPair};

const FLAGS: [&str; 3] = ["--name=lonely", "--join", "--listen=127.0.0.1:0"];

/// A node that waits to be added to a cluster. Ends with the test.
struct Node {
    process: Child,
    log: Option<BufReader<ChildStderr>>,
    address: String,
    _dir: tempfile::TempDir,
}

impl Node {
    /// Starts the node from a shell, as operators do. The shell first runs the command `limits`,
    /// which can set resource limits or environment variables.
    fn start(limits: &str) -> Node {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args([
            "-c",
            &format!("{limits}; exec \"$0\" \"$@\""),
            env!("CARGO_BIN_EXE_journal-server"),
        ]);
        command.arg(format!("--data-dir={}", dir.path().display()));
        command.args(FLAGS);
        command.envs(local_cluster::NodeThreads::Serving.variable());
        let mut process = command.stderr(Stdio::piped()).spawn().unwrap();
        let mut log = BufReader::new(process.stderr.take().unwrap());
        let mut next = |text| {
            serde_json::from_str::<serde_json::Value>(&next_line_with(text, &mut log)).unwrap()
        };
        // A node logs as an adapter does, and its first line has the version.
        let first = next("\n");
        assert_eq!(
            [&first["level"], &first["version"]],
            ["info", journal_service::command_line::RELEASE],
            "{first}"
        );
        let address = next("listening")["address"].as_str().unwrap().to_owned();
        Node {
            process,
            log: Some(log),
            address,
            _dir: dir,
        }
    }
}

fn next_line_with(text: &str, log: &mut impl BufRead) -> String {
    let mut line = String::new();
    while !line.contains(text) {
        line.clear();
        assert_ne!(
            log.read_line(&mut line).unwrap(),
            0,
            "the log ends without `{text}`"
        );
    }
    line
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A log collector that dies or restarts must not end the nodes.
#[test]
fn a_closed_log_pipe_does_not_crash_the_node() {
    let mut node = Node::start("true");
    drop(node.log.take());
    // On the signal, the node writes a log line to the closed pipe, and then shuts down gracefully.
    assert!(
        Command::new("sh")
            .args(["-c", &format!("kill {}", node.process.id())])
            .status()
            .unwrap()
            .success()
    );
    let end = node.process.wait().unwrap();
    assert!(end.success(), "{end}");
}

/// The log is stuck because the test keeps the node's stderr pipe open, but stops reading from it.
#[test]
fn a_node_answers_while_its_log_is_stuck() {
    let node = Node::start("export JOURNAL_LOG_LEVEL=debug");
    let log = format!("/proc/{}/fd/2", node.process.id());
    let mut log = OpenOptions::new()
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(log)
        .unwrap();
    while log.write_all(&[b'\n'; 4096]).is_ok() {}
    let ask = |request: &str| {
        let mut connection = TcpStream::connect(&node.address).unwrap();
        connection.set_read_timeout(Some(PATIENCE)).unwrap();
        connection.write_all(request.as_bytes()).unwrap();
        let mut answer = String::new();
        connection.read_to_string(&mut answer).map(|_| answer)
    };
    // Make the node write to its stuck log: it logs that this connection ended badly.
    let _ = ask("nonsense\r\n\r\n");
    let answer = ask("GET /livez HTTP/1.1\r\nConnection: close\r\n\r\n").unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
}

/// A node must not start if a log that its node file lists is missing. With its old id and an empty
/// log, the node would vote as if it had never voted before.
#[test]
fn a_node_with_an_incomplete_directory_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node");
    let groups = dir.path().join("groups");
    let does_not_start = || {
        let mut command = Command::new("timeout");
        command.arg(PATIENCE.as_secs().to_string());
        command
            .arg(env!("CARGO_BIN_EXE_journal-server"))
            .args(FLAGS);
        let ended = command
            .arg(format!("--data-dir={}", dir.path().display()))
            .output()
            .unwrap();
        assert_eq!(
            ended.status.code(),
            Some(ExitReason::DataDir as i32),
            "{ended:?}"
        );
    };

    let mut node = NodeFile::new(NodeId(5));
    node.groups.insert(JournalId(7), Vec::new());
    node.store(&RealFs, &file).unwrap();
    does_not_start();
    assert_eq!(std::fs::read(&file).unwrap(), node.encode());
    assert!(!groups.exists());

    // Other files and directories do not count as a log.
    std::fs::create_dir_all(groups.join("7/lost+found")).unwrap();
    std::fs::write(groups.join("7/next.tmp"), "").unwrap();
    does_not_start();
    assert!(groups.join("7/next.tmp").exists());

    std::fs::remove_file(&file).unwrap();
    does_not_start();
    assert!(!file.exists());
}

#[test]
fn a_node_may_open_as_many_files_as_the_system_lets_it() {
    let node = Node::start("ulimit -Sn 64");
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", node.process.id())).unwrap();
    let files = limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"))
        .unwrap();
    let [soft, hard] = [0, 1].map(|column| files.split_whitespace().nth(column).unwrap());
    assert_eq!(soft, hard);
}

#[test]
fn a_silent_connection_is_closed() {
    let node = Node::start("true");
    let mut silent = TcpStream::connect(&node.address).unwrap();
    silent.set_read_timeout(Some(PATIENCE)).unwrap();
    assert_eq!(silent.read(&mut [0]).unwrap(), 0);
}

/// A node must log its own TLS problems. Otherwise its operator finds the reason only in the logs
/// of other machines, if at all.
#[test]
fn refused_connections_and_expired_certificates_are_in_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    let key = KeyPair::generate().unwrap();
    let write = |until: SystemTime| {
        let mut params = CertificateParams::new(vec!["lonely".to_owned()]).unwrap();
        params.not_after = until.into();
        std::fs::write(at("new"), params.self_signed(&key).unwrap().pem()).unwrap();
        std::fs::rename(at("new"), at("cert")).unwrap();
    };
    write(SystemTime::now() + Duration::from_secs(3600));
    std::fs::write(at("key"), key.serialize_pem()).unwrap();
    let files = format!(
        "JOURNAL_CA_FILE={0}/cert JOURNAL_CERT_FILE={0}/cert JOURNAL_KEY_FILE={0}/key",
        at("").display()
    );
    let mut node = Node::start(&format!(
        "export {files} JOURNAL_TLS_PEER_NAMES=lonely JOURNAL_RELOAD_INTERVAL=100ms"
    ));
    let mut log = node.log.take().unwrap();

    let mut client = TcpStream::connect(&node.address).unwrap();
    client.write_all(b"GET /readyz HTTP/1.1\r\n\r\n").unwrap();
    let line = next_line_with("TLS connection refused", &mut log);
    assert!(line.contains("127.0.0.1"), "{line}");

    // The node must notice an expired certificate even though no client connects.
    write(SystemTime::now() - Duration::from_secs(3600));
    let line = next_line_with("keeping the old ones", &mut log);
    assert!(line.contains("and not now"), "{line}");
}

#[test]
fn systemd_is_notified_before_there_is_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let systemd = UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(PATIENCE)).unwrap();
    let _node = Node::start(&format!("export NOTIFY_SOCKET={}", path.display()));
    let mut message = [0; 64];
    let length = systemd.recv(&mut message).unwrap();
    assert_eq!(&message[..length], b"READY=1");
}
