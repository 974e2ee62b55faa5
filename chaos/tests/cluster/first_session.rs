//! The commands that a new user runs first: `local-cluster`, and the command-line tool `journal`.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Output, Stdio};

use local_cluster::{
    Cluster, Options, PATIENCE, Ports, SlowDiskLibrary, eventually, get, sibling_program,
};
use serde_json::Value;

/// Runs the command-line tool `journal` against the endpoints of a cluster.
pub struct Tool {
    pub endpoints: String,
}

impl Tool {
    fn begin(&self, args: &[&str]) -> Child {
        Command::new(sibling_program("journal").unwrap())
            .env("JOURNAL_ENDPOINTS", &self.endpoints)
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    }

    pub fn run(&self, args: &[&str], input: &str) -> Output {
        let mut child = self.begin(args);
        // The command may have ended without reading its input.
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        child.wait_with_output().unwrap()
    }

    /// Runs a command that must succeed, and returns its output.
    pub fn stdout(&self, args: &[&str]) -> String {
        self.stdout_with_input(args, "")
    }

    fn stdout_with_input(&self, args: &[&str], input: &str) -> String {
        let output = self.run(args, input);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success(),
            "journal {args:?}: {:?} {error}",
            output.status
        );
        text
    }

    pub fn code(&self, args: &[&str]) -> i32 {
        self.run(args, "").status.code().unwrap()
    }
}

#[tokio::test]
async fn the_commands_of_the_tool_match_their_help() {
    let cluster = Cluster::start(Options {
        extra_nodes: 1,
        ..Options::default()
    })
    .await
    .unwrap();
    let tool = Tool {
        endpoints: cluster.endpoints().join(","),
    };

    assert!(
        tool.stdout(&["create", "audit"])
            .starts_with("created audit")
    );
    assert!(
        tool.stdout(&["create", "audit"])
            .starts_with("exists audit")
    );
    assert_eq!(tool.code(&["create", "audit", "--new"]), 1);
    assert_eq!(tool.code(&["create", "NOT A NAME"]), 2);
    assert_eq!(tool.code(&["tail", "nothing-of-that-name"]), 1);

    let first: u64 = tool
        .stdout(&["append", "audit", "hello"])
        .trim()
        .parse()
        .unwrap();
    let lines: String = (0..1000).map(|number| format!("line {number}\n")).collect();
    let positions = tool.stdout_with_input(&["append", "audit"], &lines);
    let positions: Vec<u64> = positions
        .lines()
        .map(|line| line.parse().unwrap())
        .collect();
    assert_eq!(positions.len(), 1000);
    assert!(positions.is_sorted() && positions[0] > first);

    let read = tool.stdout(&["tail", "audit", "--raw"]);
    assert_eq!(
        read,
        format!("hello\n{lines}"),
        "entries must be read as written, in order"
    );
    let two = tool.stdout(&[
        "tail",
        "audit",
        "--from",
        &positions[10].to_string(),
        "--limit",
        "2",
    ]);
    assert_eq!(
        two,
        format!("{}\tline 10\n{}\tline 11\n", positions[10], positions[11])
    );

    tool.stdout(&["trim", "audit", &positions[500].to_string(), "--yes"]);
    let rest = tool.stdout(&["tail", "audit", "--raw"]);
    assert!(
        rest.starts_with("line 500\n"),
        "{}",
        rest.lines().next().unwrap_or("nothing")
    );
    assert_eq!(
        tool.code(&["tail", "audit", "--from", &first.to_string()]),
        1,
        "reading trimmed entries must fail"
    );

    // `append` must append all entries even if its standard output is closed.
    let mut unread = tool.begin(&["append", "audit"]);
    drop(unread.stdout.take());
    unread
        .stdin
        .take()
        .unwrap()
        .write_all(lines.as_bytes())
        .unwrap();
    assert!(unread.wait().unwrap().success());
    assert_eq!(tool.stdout(&["tail", "audit", "--raw"]), rest + &lines);

    let last = tool.stdout(&["append", "audit", "now"]);
    let mut following = tool.begin(&[
        "tail",
        "audit",
        "--from",
        last.trim(),
        "--follow",
        "--limit",
        "2",
        "--raw",
    ]);
    let mut lines = BufReader::new(following.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "now");
    tool.stdout(&["append", "audit", "later"]);
    assert_eq!(lines.next().unwrap().unwrap(), "later");
    assert!(following.wait().unwrap().success());

    append_with_conditions(&tool);

    let status: Value = serde_json::from_str(&tool.stdout(&["status", "--json"])).unwrap();
    assert_eq!(status["nodes"].as_array().unwrap().len(), 3);
    assert_eq!(
        status["nodes"][0]["disk"]["path"],
        cluster.node(0).dir().display().to_string()
    );
    assert!(
        status["journals"]
            .as_array()
            .unwrap()
            .iter()
            .any(|journal| journal["name"] == "audit")
    );
    eventually("the status has no problem", async || {
        tool.code(&["status", "--check"]) == 0
    })
    .await
    .unwrap();
    tool.stdout(&["quota", "audit", "1GiB"]);
    assert!(tool.stdout(&["quota", "audit"]).contains("1.0 GiB"));
    tool.stdout(&["transfer-leader", "audit"]);
    // The new leader refuses until n2 has acknowledged an entry, and asks another node if n2 is
    // slow to take over.
    eventually("the tool reports that n2 leads", async || {
        tool.run(&["transfer-leader", "audit", "--to", "n2"], "")
            .stdout
            .starts_with(b"audit is led by n2 ")
    })
    .await
    .unwrap();
    assert_eq!(
        tool.stdout(&["transfer-leader", "audit", "--to", "n2"]),
        "audit is led by n2 already\n"
    );
    let moved = tool.stdout(&["transfer-leader", "system"]);
    assert!(
        moved.starts_with("system is led by n") && moved.ends_with(" now\n"),
        "{moved}"
    );
    assert_eq!(tool.code(&["transfer-leader", "nothing-of-that-name"]), 1);

    // A refused change is reported as refused, not as an unknown outcome.
    let refused = tool.run(&["members", "promote", "n1"], "");
    let error = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.status.code(), Some(1), "{error}");
    assert!(
        error.contains("votes already") && !error.contains("confirmed"),
        "{error}"
    );
    assert_eq!(
        tool.code(&["members", "remove", "n1"]),
        2,
        "remove requires --yes"
    );
    add_and_remove_a_node(&cluster, &tool).await;
    assert!(tool.stdout(&["list", "--json"]).contains("audit"));
    assert_eq!(tool.code(&["delete", "audit"]), 2, "delete requires --yes");
    tool.stdout(&["delete", "audit", "--yes", "--force"]);
    assert!(!tool.stdout(&["list"]).contains("audit"));
    assert!(tool.stdout(&["completions", "bash"]).contains("journal"));

    cluster.stop().await;
    assert_eq!(tool.code(&["--timeout", "1s", "list"]), 3);
}

/// A node is added, becomes a voter, gets another address, and is removed.
async fn add_and_remove_a_node(cluster: &Cluster, tool: &Tool) {
    let node = cluster.node(3);
    node.start().unwrap();
    eventually("the node is listening", async || {
        cluster.status(3).await.is_ok()
    })
    .await
    .unwrap();
    tool.stdout(&["members", "add", &node.endpoint().to_string(), "--wait"]);
    tool.stdout(&["members", "promote", node.name(), "--wait"]);
    let elsewhere = format!("localhost:{}", node.endpoint().port());
    tool.stdout(&["members", "set-address", node.name(), &elsewhere]);
    let list = || tool.stdout(&["members", "list"]);
    let moved = |list: &str| list.contains(&elsewhere) && !list.contains("in progress");
    eventually("the node has its new address", async || moved(&list()))
        .await
        .unwrap();
    tool.stdout(&["members", "remove", node.name(), "--wait", "--yes"]);
    eventually("the node is removed", async || {
        !list().contains(node.name())
    })
    .await
    .unwrap();
}

/// When the leader dies, the outcome of the entries in flight is unknown. `--resend` sends them
/// again, and gives each entry an id, so that a reader can drop duplicates.
#[tokio::test]
async fn resent_entries_survive_a_killed_leader_and_have_ids() {
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let tool = Tool {
        endpoints: cluster.endpoints().join(","),
    };
    tool.stdout(&["create", "audit"]);
    let journal = cluster.journal("audit").await.unwrap();
    let mut appending = tool.begin(&["append", "audit", "--resend", "--quiet"]);
    let mut input = appending.stdin.take().unwrap();
    let lines: Vec<String> = (0..3000).map(|number| format!("line {number}")).collect();
    for (number, line) in lines.iter().enumerate() {
        writeln!(input, "{line}").unwrap();
        if number == 1500 {
            cluster
                .node(cluster.leader_of(journal.id()).await.unwrap())
                .kill9();
        }
    }
    drop(input);
    assert!(appending.wait().unwrap().success());
    let read = tool.stdout(&["tail", "audit", "--raw"]);
    let mut seen = std::collections::HashSet::new();
    let entries = read.lines().map(|line| line.split_once('\t').unwrap());
    let unique: Vec<&str> = entries
        .filter(|(id, _)| seen.insert(*id))
        .map(|(_, text)| text)
        .collect();
    assert_eq!(unique, lines);
}

#[tokio::test]
async fn a_missing_client_certificate_is_suggested_as_the_reason() {
    let cluster = Cluster::start(Options {
        tls: true,
        ..Options::default()
    })
    .await
    .unwrap();
    let tool = Tool {
        endpoints: cluster.endpoints().join(","),
    };
    let ca = cluster
        .certificate_files("operator")
        .unwrap()
        .ca
        .display()
        .to_string();
    let refused = tool.run(&["--timeout", "1s", "--journal-ca-file", &ca, "list"], "");
    let error = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.status.code(), Some(3), "{error}");
    assert!(error.contains("--journal-cert-file"), "{error}");
}

#[tokio::test]
async fn an_unconfirmed_change_has_its_own_exit_code() {
    let mut options = Options::default();
    let Some(disks) = SlowDiskLibrary::preload(&mut options).unwrap() else {
        return crate::support::skipped("no C compiler to build the slow disk");
    };
    let cluster = Cluster::start(options).await.unwrap();
    let tool = Tool {
        endpoints: cluster.endpoints().join(","),
    };
    // The leader takes the request, but no disk can commit the change.
    for node in cluster.nodes() {
        disks.slow_down(node, PATIENCE).unwrap();
    }
    let unknown = tool.run(&["members", "promote", "n3"], "");
    let error = String::from_utf8_lossy(&unknown.stderr).into_owned();
    assert_eq!(unknown.status.code(), Some(4), "{error}");
    assert!(
        error.contains("not confirmed") && error.contains("journal status"),
        "{error}"
    );
}

#[tokio::test]
async fn a_local_cluster_stops_on_ctrl_c_and_restarts_with_its_data() {
    let dir = tempfile::tempdir().unwrap();
    let ports = Ports::claim().unwrap();
    let [base, port] = [0, 9].map(|node| ports.of(node, 0).to_string());
    let flags = ["--adapters", "1", "--client-port", &port];
    let (mut launcher, ready) = start(dir.path(), &[&flags[..], &["--base-port", &base]].concat());
    let endpoints = endpoints(&ready);
    let adapter = format!("127.0.0.1:{port}");
    assert_eq!(ready["adapters"][0]["endpoint"], adapter);
    let page = get(adapter.parse().unwrap(), "/readyz?verbose", PATIENCE)
        .await
        .unwrap();
    assert_eq!(page.status, 200, "{}", page.body);
    let tool = Tool {
        endpoints: endpoints.clone(),
    };
    tool.stdout(&["create", "kept"]);
    tool.stdout(&["append", "kept", "over a restart"]);
    run_the_examples(&endpoints);
    signal(launcher.id(), "INT");
    assert!(launcher.wait().unwrap().success());
    assert!(
        pids(&ready).iter().all(|pid| !alive(*pid)),
        "a process outlived its cluster"
    );

    let (mut launcher, mut output) = begin(dir.path(), &flags);
    let mut text = String::new();
    while !text.contains("Ctrl-C stops it") {
        assert!(
            output.read_line(&mut text).unwrap() > 0,
            "the program ended before it was ready: {text}"
        );
    }
    // The cluster uses the same ports as before.
    assert!(
        text.contains(&format!("export JOURNAL_ENDPOINTS={endpoints}\n")),
        "{text}"
    );
    let example: Vec<_> = text
        .lines()
        .filter(|line| line.starts_with("    "))
        .collect();
    for _ in 0..2 {
        let printed =
            local_cluster::run(Command::new("sh").arg("-ec").arg(example.join("\n"))).unwrap();
        assert!(
            printed.contains("Done: restored 1 key.") && printed.contains("aGVsbG8="),
            "{printed}"
        );
    }
    assert_eq!(tool.stdout(&["tail", "kept", "--raw"]), "over a restart\n");
    signal(launcher.id(), "TERM");
    assert!(launcher.wait().unwrap().success());
}

#[tokio::test]
async fn nodes_end_with_the_program_that_started_them() {
    let dir = tempfile::tempdir().unwrap();
    let ports = Ports::claim().unwrap();
    let (mut launcher, ready) = start(dir.path(), &["--base-port", &ports.first().to_string()]);
    signal(launcher.id(), "KILL");
    launcher.wait().unwrap();
    eventually("all nodes have ended", async || {
        pids(&ready).iter().all(|pid| !alive(*pid))
    })
    .await
    .unwrap();
}

fn append_with_conditions(tool: &Tool) {
    tool.stdout(&["create", "orders"]);
    let positions = tool.stdout(&["append", "orders", "--at", "0", "ordered", "paid"]);
    let last: u64 = positions.lines().last().unwrap().parse().unwrap();
    let stale = tool.run(
        &["append", "orders", "--at", &last.to_string(), "cancelled"],
        "",
    );
    let error = String::from_utf8_lossy(&stale.stderr);
    assert_eq!(stale.status.code(), Some(5), "{error}");
    assert!(
        error.contains(&format!("read from position {last}")),
        "{error}"
    );
    assert_eq!(
        tool.code(&["append", "orders", "--at", "1000000", "mistyped"]),
        1
    );
    assert_eq!(
        tool.code(&["append", "orders", "--at", "1", "--resend", "both"]),
        2
    );
    tool.stdout(&["append", "orders", "--at", &(last + 1).to_string(), "sent"]);
    assert_eq!(
        tool.stdout(&["tail", "orders", "--raw"]),
        "ordered\npaid\nsent\n"
    );
}

/// Runs the programs in `journal-client/examples`.
fn run_the_examples(endpoints: &str) {
    let run = |program: &str, args: &[&str]| {
        let mut command = Command::new(sibling_program(&format!("examples/{program}")).unwrap());
        let mut child = command
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap())
            .lines()
            .map(Result::unwrap);
        (child, lines)
    };
    let (mut hello, mut lines) = run("hello", &Vec::from_iter(endpoints.split(',')));
    assert_eq!(lines.next().unwrap(), r#"b"world""#);
    assert!(hello.wait().unwrap().success());

    let (mut writer, _output) = run("audit_log", &["record", endpoints, "a guest came"]);
    assert!(writer.wait().unwrap().success());
    // The reading command never exits by itself, so read one line and then kill it.
    let dir = tempfile::tempdir().unwrap();
    let (mut reader, mut lines) = run(
        "audit_log",
        &[
            "follow",
            endpoints,
            dir.path().join("state").to_str().unwrap(),
        ],
    );
    let line = lines.next().unwrap();
    reader.kill().unwrap();
    reader.wait().unwrap();
    assert!(line.contains("a guest came"), "{line}");

    let deposit =
        |writer: &Child, amount: u64| writeln!(writer.stdin.as_ref().unwrap(), "{amount}").unwrap();
    let (mut old, mut old_lines) = run("single_writer", &[endpoints, "old"]);
    deposit(&old, 5);
    assert_eq!(
        [old_lines.next().unwrap(), old_lines.next().unwrap()],
        ["old writes; the balance is 0", "5"]
    );
    let (mut new, mut new_lines) = run("single_writer", &[endpoints, "new"]);
    assert_eq!(new_lines.next().unwrap(), "new writes; the balance is 5");
    deposit(&old, 100);
    assert_eq!(
        old.wait().unwrap().code(),
        Some(1),
        "the old writer must be kept out"
    );
    deposit(&new, 2);
    assert_eq!(new_lines.next().unwrap(), "7");
    assert!(new.wait().unwrap().success());
    let ledger = Tool {
        endpoints: endpoints.to_owned(),
    }
    .stdout(&["tail", "ledger", "--raw"]);
    assert_eq!(
        ledger,
        "old takes over\nbalance 5\nnew takes over\nbalance 7\n"
    );
}

/// Starts `local-cluster`, and returns the JSON that it prints when it is ready.
fn start(dir: &Path, flags: &[&str]) -> (Child, Value) {
    let (child, mut output) = begin(dir, &[flags, &["--json"]].concat());
    let mut line = String::new();
    output.read_line(&mut line).unwrap();
    assert!(!line.is_empty(), "the program ended before it was ready");
    (child, serde_json::from_str(&line).unwrap())
}

fn begin(dir: &Path, flags: &[&str]) -> (Child, BufReader<ChildStdout>) {
    let mut command = Command::new(sibling_program("local-cluster").unwrap());
    command
        .arg("--dir")
        .arg(dir)
        .args(flags)
        .stdout(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let output = BufReader::new(child.stdout.take().unwrap());
    (child, output)
}

fn endpoints(ready: &Value) -> String {
    let endpoints = ready["endpoints"].as_array().unwrap().iter();
    endpoints
        .map(|endpoint| endpoint.as_str().unwrap())
        .collect::<Vec<_>>()
        .join(",")
}

fn pids(ready: &Value) -> Vec<u64> {
    let all = ["nodes", "adapters"]
        .into_iter()
        .flat_map(|kind| ready[kind].as_array().unwrap());
    all.map(|process| process["pid"].as_u64().unwrap())
        .collect()
}

fn signal(pid: u32, name: &str) {
    assert!(
        Command::new("kill")
            .args([&format!("-{name}"), &pid.to_string()])
            .status()
            .unwrap()
            .success()
    );
}

/// Whether the process exists and is not a zombie.
fn alive(pid: u64) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ")
        .is_some_and(|(_, rest)| !rest.starts_with('Z'))
}
