//! etcd's own command-line client, command by command.

use std::time::Duration;

use local_cluster::{Deployment, certificate_files, eventually, issue};
use serde_json::Value;

use crate::support::{Etcdctl, RunningCommand, require_certificates};

#[tokio::test]
async fn etcdctl_works_on_an_ephemeral_adapter() {
    let deployment = Deployment::ephemeral().start().await.unwrap();
    let Some(ctl) = Etcdctl::of(&deployment) else {
        return;
    };
    try_every_command(&ctl).await;
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn etcdctl_works_on_a_real_journal() {
    let deployment = Deployment::standalone(1).start().await.unwrap();
    let Some(ctl) = Etcdctl::of(&deployment) else {
        return;
    };
    try_every_command(&ctl).await;
    deployment.stop().await.unwrap();
}

/// Users have no passwords here: the common name in a client's certificate is the user name.
#[tokio::test]
async fn etcdctl_works_with_certificates_as_users() {
    let dir = tempfile::tempdir().unwrap();
    issue(dir.path(), &["adapter", "root", "alice"]).unwrap();
    let files = |name| certificate_files(dir.path(), name);
    let deployment = Deployment::ephemeral().prepare().await.unwrap();
    require_certificates(&deployment[0], &files("adapter"));
    deployment.start().await.unwrap();
    let Some(ctl) = Etcdctl::at(format!("https://{}", deployment[0].endpoint())) else {
        return;
    };
    let [root, alice] = ["root", "alice"].map(|name| ctl.with_certificate(files(name)));

    root.add_users(None);
    assert_eq!(root.stdout(&["auth", "enable"]), "Authentication Enabled\n");

    assert_eq!(alice.stdout(&["put", "app/a", "1"]), "OK\n");
    assert_eq!(alice.stdout(&["get", "app/", "--prefix"]), "app/a\n1\n");
    assert_eq!(root.stdout(&["put", "other", "2"]), "OK\n");
    for forbidden in [
        &["get", "other"][..],
        &["put", "other", "3"],
        &["get", "", "--prefix"],
        &["user", "list"],
    ] {
        assert!(
            alice.fails(forbidden).contains("permission denied"),
            "{forbidden:?}"
        );
    }
    assert_eq!(
        root.stdout(&["get", "", "--prefix", "--keys-only"]),
        "app/a\n\nother\n\n"
    );
    deployment.stop().await.unwrap();
}

#[tokio::test]
#[ignore = "a minute of load: part of `make soak`"]
async fn etcdctl_check_perf_passes_its_throughput() {
    let deployment = Deployment::standalone(1).start().await.unwrap();
    let Some(ctl) = Etcdctl::of(&deployment) else {
        return;
    };
    let output = ctl.outcome(
        &[
            "check",
            "perf",
            "--load",
            "s",
            "--auto-compact",
            "--auto-defrag",
        ],
        "",
    );
    let printed = String::from_utf8_lossy(&output.stdout);
    // Check only etcdctl's verdict on throughput. etcdctl also judges the slowest request, but that
    // verdict depends more on the machine than on the adapter.
    assert!(printed.contains("PASS: Throughput is"), "{printed}");
    deployment.stop().await.unwrap();
}

async fn try_every_command(ctl: &Etcdctl) {
    keys(ctl);
    transactions(ctl);
    watches(ctl);
    leases(ctl).await;
    locks_and_elections(ctl);
    maintenance(ctl);
    users(ctl);
    snapshot(ctl);
}

fn revision(ctl: &Etcdctl) -> i64 {
    let printed: Value =
        serde_json::from_str(&ctl.stdout(&["get", "nothing", "-w", "json"])).unwrap();
    printed["header"]["revision"].as_i64().unwrap()
}

fn keys(ctl: &Etcdctl) {
    assert_eq!(ctl.stdout(&["put", "greeting", "hello"]), "OK\n");
    assert_eq!(ctl.stdout(&["get", "greeting"]), "greeting\nhello\n");
    assert_eq!(
        ctl.stdout(&["put", "greeting", "hello again", "--prev-kv"]),
        "OK\ngreeting\nhello\n"
    );
    assert_eq!(
        ctl.stdout(&["get", "greeting", "--print-value-only"]),
        "hello again\n"
    );
    assert_eq!(
        ctl.stdout(&["get", "greeting", "--consistency", "s"]),
        "greeting\nhello again\n"
    );

    for (key, value) in [("k/b", "2"), ("k/a", "3"), ("k/c", "1")] {
        ctl.stdout(&["put", key, value]);
    }
    assert_eq!(
        ctl.stdout(&["get", "k/", "--prefix", "--keys-only"]),
        "k/a\n\nk/b\n\nk/c\n\n"
    );
    let by_value = [
        "get",
        "k/",
        "--prefix",
        "--sort-by",
        "VALUE",
        "--order",
        "DESCEND",
        "--print-value-only",
    ];
    assert_eq!(ctl.stdout(&by_value), "3\n2\n1\n");
    assert_eq!(
        ctl.stdout(&["get", "k/a", "k/c", "--print-value-only"]),
        "3\n2\n"
    );
    assert_eq!(
        ctl.stdout(&["get", "k/b", "--from-key", "--limit", "1"]),
        "k/b\n2\n"
    );
    let counted: Value =
        serde_json::from_str(&ctl.stdout(&["get", "k/", "--prefix", "--limit", "2", "-w", "json"]))
            .unwrap();
    assert_eq!(
        (counted["count"].as_i64(), counted["more"].as_bool()),
        (Some(3), Some(true))
    );
    let before = revision(ctl);
    assert_eq!(ctl.stdout(&["del", "k/a", "--prev-kv"]), "1\nk/a\n3\n");
    assert_eq!(ctl.stdout(&["del", "k/a"]), "0\n");
    assert_eq!(
        revision(ctl),
        before + 1,
        "deleting nothing must not create a revision"
    );
    assert_eq!(ctl.stdout(&["del", "k/", "--prefix"]), "2\n");
    let past = (before).to_string();
    assert_eq!(
        ctl.stdout(&["get", "k/a", "--rev", &past, "--print-value-only"]),
        "3\n"
    );
    let future = (before + 1000).to_string();
    assert!(
        ctl.fails(&["get", "k/a", "--rev", &future])
            .contains("mvcc: required revision is a future revision")
    );
    assert!(ctl.fails(&["get", ""]).contains("key is not provided"));
}

fn transactions(ctl: &Etcdctl) {
    ctl.stdout(&["put", "t", "1"]);
    let input = "value(\"t\") = \"1\"\n\nput t 2\nput u 9\n\nget t\n\n";
    assert_eq!(
        ctl.stdout_with_input(&["txn"], input),
        "SUCCESS\n\nOK\n\nOK\n"
    );
    assert_eq!(ctl.stdout_with_input(&["txn"], input), "FAILURE\n\nt\n2\n");
    assert_eq!(
        ctl.stdout_with_input(
            &["txn"],
            "mod(\"t\") > \"0\"\nver(\"none\") = \"0\"\n\nget u\n\n\n"
        ),
        "SUCCESS\n\nu\n9\n"
    );
}

fn watches(ctl: &Etcdctl) {
    let begun = revision(ctl);
    let from = (begun + 1).to_string();
    ctl.stdout(&["put", "w/1", "a"]);
    let watch = RunningCommand::begin(
        ctl,
        &["watch", "w/", "--prefix", "--rev", &from, "--prev-kv"],
    );
    assert_eq!(watch.next(3), ["PUT", "w/1", "a"]);
    ctl.stdout(&["put", "w/1", "b"]);
    assert_eq!(watch.next(5), ["PUT", "w/1", "a", "w/1", "b"]);
    ctl.stdout(&["put", "elsewhere", "x"]);
    ctl.stdout(&["del", "w/1"]);
    assert_eq!(watch.next(5), ["DELETE", "w/1", "b", "w/1", ""]);
    drop(watch);
    let past = RunningCommand::begin(ctl, &["watch", "w/", "--prefix", "--rev", &from]);
    assert_eq!(
        past.next(9),
        ["PUT", "w/1", "a", "PUT", "w/1", "b", "DELETE", "w/1", ""]
    );
}

async fn leases(ctl: &Etcdctl) {
    let granted = ctl.stdout(&["lease", "grant", "60"]);
    let id = granted.split_whitespace().nth(1).unwrap().to_owned();
    assert!(granted.ends_with("granted with TTL(60s)\n"), "{granted}");
    ctl.stdout(&["put", "leased", "x", "--lease", &id]);
    let left = ctl.stdout(&["lease", "timetolive", &id, "--keys"]);
    assert!(
        left.contains("granted with TTL(60s)") && left.contains("attached keys([leased])"),
        "{left}"
    );
    assert!(ctl.stdout(&["lease", "list"]).contains(&id));
    assert!(
        ctl.stdout(&["lease", "keep-alive", "--once", &id])
            .contains("keepalived with TTL(60)")
    );
    assert!(ctl.stdout(&["lease", "revoke", &id]).contains("revoked"));
    assert_eq!(ctl.stdout(&["get", "leased"]), "");
    assert!(
        ctl.fails(&["lease", "revoke", &id])
            .contains("requested lease not found")
    );
    assert!(
        ctl.fails(&["put", "leased", "x", "--lease", &id])
            .contains("requested lease not found")
    );
    assert!(
        ctl.stdout(&["lease", "timetolive", &id])
            .contains("already expired")
    );

    let earliest_end = std::time::Instant::now() + Duration::from_millis(3500);
    let short = ctl.stdout(&["lease", "grant", "4"]);
    let id = short.split_whitespace().nth(1).unwrap().to_owned();
    ctl.stdout(&["put", "short", "x", "--lease", &id]);
    eventually("the lease has expired", async || {
        ctl.stdout(&["get", "short"]).is_empty()
    })
    .await
    .unwrap();
    assert!(
        std::time::Instant::now() > earliest_end,
        "the lease expired early"
    );
}

fn locks_and_elections(ctl: &Etcdctl) {
    assert_eq!(ctl.stdout(&["lock", "a-lock", "echo", "held"]), "held\n");
    let holder = RunningCommand::begin(ctl, &["lock", "a-lock"]);
    assert!(holder.next(1)[0].starts_with("a-lock/"));
    let waiter = RunningCommand::begin(ctl, &["lock", "a-lock"]);
    assert!(
        waiter
            .lines
            .recv_timeout(Duration::from_millis(500))
            .is_err(),
        "two clients hold the same lock"
    );
    // etcdctl releases the lock when it is interrupted.
    interrupt(&holder);
    assert!(waiter.next(1)[0].starts_with("a-lock/"));
    interrupt(&waiter);

    let leader = RunningCommand::begin(ctl, &["elect", "an-election", "me"]);
    assert_eq!(leader.next(2)[1], "me");
    let observer = RunningCommand::begin(ctl, &["elect", "-l", "an-election"]);
    assert_eq!(observer.next(2)[1], "me");
    interrupt(&leader);
}

fn interrupt(running: &RunningCommand) {
    let killed = std::process::Command::new("kill")
        .args(["-INT", &running.child.id().to_string()])
        .status()
        .unwrap();
    assert!(killed.success());
}

fn maintenance(ctl: &Etcdctl) {
    assert!(ctl.stdout(&["member", "list"]).contains("started"));
    let health: Value =
        serde_json::from_str(&ctl.stdout(&["endpoint", "health", "-w", "json"])).unwrap();
    assert_eq!(health[0]["health"], true);
    let status: Value =
        serde_json::from_str(&ctl.stdout(&["endpoint", "status", "-w", "json"])).unwrap();
    let status = &status[0]["Status"];
    assert_eq!(status["version"], "3.7.3");
    assert_eq!(status["leader"], status["header"]["member_id"]);
    assert!(ctl.stdout(&["endpoint", "hashkv"]).contains(','));
    assert!(ctl.stdout(&["defrag"]).contains("Finished defragmenting"));
    assert_eq!(ctl.stdout(&["alarm", "list"]), "");
    assert_eq!(ctl.stdout(&["alarm", "disarm"]), "");

    let compacted = revision(ctl).to_string();
    assert_eq!(
        ctl.stdout(&["compact", &compacted]),
        format!("compacted revision {compacted}\n")
    );
    assert!(
        ctl.fails(&["compact", &compacted])
            .contains("required revision has been compacted")
    );
    assert!(
        ctl.fails(&["get", "greeting", "--rev", "2"])
            .contains("required revision has been compacted")
    );
    assert_eq!(
        ctl.stdout(&["get", "greeting", "--rev", &compacted, "--print-value-only"]),
        "hello again\n"
    );
    let late = ctl.fails(&["watch", "greeting", "--rev", "1"]);
    assert!(late.contains("canceled"), "{late}");
}

fn users(ctl: &Etcdctl) {
    for name in ["root", "alice"] {
        assert_eq!(
            ctl.stdout(&["user", "add", &format!("{name}:secret")]),
            format!("User {name} created\n")
        );
    }
    ctl.stdout(&["user", "grant-role", "root", "root"]);
    ctl.stdout(&["role", "add", "reader"]);
    ctl.stdout(&[
        "role",
        "grant-permission",
        "reader",
        "read",
        "k/",
        "--prefix",
    ]);
    ctl.stdout(&["user", "grant-role", "alice", "reader"]);
    assert_eq!(ctl.stdout(&["auth", "enable"]), "Authentication Enabled\n");
    assert!(ctl.fails(&["get", "k/b"]).contains("user name is empty"));
    assert!(
        ctl.fails(&["get", "k/b", "--user", "alice:wrong"])
            .contains("invalid user ID or password")
    );
    assert_eq!(
        ctl.stdout(&["get", "k/", "--prefix", "--user", "alice:secret"]),
        ""
    );
    assert!(
        ctl.fails(&["put", "k/b", "1", "--user", "alice:secret"])
            .contains("permission denied")
    );
    assert_eq!(
        ctl.stdout(&["put", "k/b", "1", "--user", "root:secret"]),
        "OK\n"
    );
    assert_eq!(
        ctl.stdout(&["auth", "disable", "--user", "root:secret"]),
        "Authentication Disabled\n"
    );
    assert_eq!(ctl.stdout(&["get", "k/b", "--print-value-only"]), "1\n");
}

fn snapshot(ctl: &Etcdctl) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("snapshot");
    ctl.stdout(&["snapshot", "save", file.to_str().unwrap()]);
    // The file consists of whole 4 KiB pages, followed by a SHA-256 hash of 32 bytes.
    assert_eq!(std::fs::metadata(&file).unwrap().len() % 4096, 32);
}
