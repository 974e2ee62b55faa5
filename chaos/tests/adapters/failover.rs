//! Failover of an adapter's clients to a standby adapter. The tests use etcd's own client, and give
//! it only one address.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use local_cluster::{
    Adapter, Deployment, Options, PATIENCE, Setup, Signal, eventually, get, let_pass, peer,
};
use serde_json::Value;

use crate::support::{Etcdctl, metric_value};

/// Number of writers in a `SteadyLoad`. Each has one write in flight, so a crash may fail at most
/// this many writes.
const WRITERS: u64 = 4;

/// Clients of the first adapter. For a fixed time they read, write, watch, and keep a lease alive.
struct SteadyLoad(Child, BufReader<std::process::ChildStdout>);

impl SteadyLoad {
    fn begin(deployment: &Deployment, duration: Duration, flags: &[&str]) -> Option<SteadyLoad> {
        let mut command = Command::new(peer("clients")?);
        command.arg(format!("--endpoints={}", deployment[0].endpoint()));
        command
            .arg(format!("--steady={}s", duration.as_secs()))
            .args(flags);
        let mut clients = command
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut stdout_reader = BufReader::new(clients.stdout.take().unwrap());
        let mut line = String::new();
        stdout_reader.read_line(&mut line).unwrap();
        assert_eq!(line, "steady\n");
        Some(SteadyLoad(clients, stdout_reader))
    }

    /// Waits until the clients finish, and returns their report. The clients themselves check that
    /// nothing was lost, repeated, missing or out of order. This function also asserts that all
    /// reads succeeded.
    async fn end(mut self) -> Value {
        let ended = tokio::task::spawn_blocking(move || {
            let mut line = String::new();
            self.1.read_line(&mut line).unwrap();
            assert!(self.0.wait().unwrap().success(), "{line}");
            serde_json::from_str::<Value>(&line).unwrap()
        });
        let report = ended.await.unwrap();
        println!("    {report}");
        assert_eq!(report["failed_reads"], 0, "{report}");
        assert!(report["reads"].as_u64().unwrap() > 0, "no reads: {report}");
        report
    }
}

/// A crash may fail the writes in flight, but an upgrade must not fail any request.
#[tokio::test]
async fn a_crash_fails_only_writes_in_flight_an_upgrade_fails_none() {
    let deployment = Deployment::standalone(2).start().await.unwrap();
    let first = &deployment[0];
    eventually("the other adapter is available as a standby", async || {
        metric_value(first, "adapter_standby_adapters").await == 1
    })
    .await
    .unwrap();
    let Some(steady) = SteadyLoad::begin(&deployment, Duration::from_secs(24), &[]) else {
        return;
    };
    let_pass(
        Duration::from_secs(2),
        "the load runs before the next fault",
    )
    .await;
    first.kill_child("child").unwrap();
    first.wait_ready().await.unwrap();
    let forwarded_before = metric_value(first, "adapter_clients_forwarded_total").await;
    // SIGHUP restarts the adapter process gracefully, as for an upgrade. Its clients fail over and
    // then return.
    first.send(Signal::HangUp);
    eventually(
        "it is not ready, because it will be restarted",
        async || {
            first
                .page("/readyz")
                .await
                .is_ok_and(|page| page.status == 503 && page.body.contains("failed: stopping"))
        },
    )
    .await
    .unwrap();
    eventually("its clients are forwarded", async || {
        metric_value(first, "adapter_clients_forwarded").await > 0
    })
    .await
    .unwrap();
    let report = steady.end().await;
    assert!(
        report["failed_writes"].as_u64().unwrap() <= WRITERS,
        "{report}"
    );
    assert!(metric_value(first, "adapter_clients_forwarded_total").await > forwarded_before);
    assert_eq!(metric_value(first, "adapter_starts_total").await, 3);
    assert_eq!(
        metric_value(first, "adapter_unplanned_restarts_total").await,
        1,
        "only the crash counts"
    );
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn without_a_standby_clients_wait_for_the_restart() {
    let deployment = Deployment::standalone(1).start().await.unwrap();
    let Some(steady) = SteadyLoad::begin(&deployment, Duration::from_secs(6), &[]) else {
        return;
    };
    let_pass(
        Duration::from_secs(2),
        "the load runs before the next fault",
    )
    .await;
    deployment[0].kill_child("child").unwrap();
    let report = steady.end().await;
    assert!(
        report["failed_writes"].as_u64().unwrap() <= WRITERS,
        "{report}"
    );
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn each_frozen_adapter_is_killed_and_its_clients_fail_over() {
    let deployment = Deployment::standalone(2).start().await.unwrap();
    let first = &deployment[0];
    let Some(steady) = SteadyLoad::begin(&deployment, Duration::from_secs(12), &[]) else {
        return;
    };
    let child = first
        .child("child")
        .expect("the adapter process is running");
    // A supervisor that was paused, with its child or alone, has heard nothing for longer than a
    // frozen child gets.
    let supervisor = first.pid().expect("the supervisor is running");
    for paused in [&[supervisor, child][..], &[supervisor]] {
        paused.iter().for_each(|pid| Signal::Stop.send_to(*pid));
        let_pass(Duration::from_secs(2), "the length of the pause").await;
        first.send(Signal::Continue);
        let_pass(
            Duration::from_secs(1),
            "the supervisor must not kill its child meanwhile",
        )
        .await;
        assert_eq!(first.child("child"), Some(child), "{}", first.log_end());
    }
    Signal::Stop.send_to(child);
    let report = steady.end().await;
    assert!(
        report["failed_writes"].as_u64().unwrap() <= WRITERS,
        "{report}"
    );
    assert_ne!(first.child("child"), Some(child));

    first.wait_ready().await.unwrap();
    let next = first.child("child").expect("the next process is running");
    Signal::Stop.send_to(next);
    let is_served = async || first.client().put("again", "served").await.is_ok();
    eventually("a client is served again", is_served)
        .await
        .unwrap();
    let early = "the adapter is killed: it is frozen, and a standby adapter is ready";
    let has_both = async || first.log_text().matches(early).count() >= 2;
    first
        .wait_until("logging two early kills", has_both)
        .await
        .unwrap();
    deployment.stop().await.unwrap();
    assert_eq!(first.log_text().matches(early).count(), 2);
}

/// Nothing restarts a frozen supervisor. Its adapter process keeps serving, so the freeze would go
/// unnoticed until a failover needs the supervisor. The adapter process must therefore report the
/// freeze to the operator.
#[tokio::test]
async fn a_frozen_supervisor_is_reported_while_its_adapter_serves() {
    let deployment = Deployment::standalone(1).start().await.unwrap();
    let first = &deployment[0];
    let supervisor = first.pid().expect("the supervisor is running");
    Signal::Stop.send_to(supervisor);
    eventually("the adapter reports the frozen supervisor", async || {
        metric_value(first, "adapter_trouble{trouble=\"supervisor-hangs\"}").await == 1
    })
    .await
    .unwrap();
    deployment
        .client(0)
        .put("meanwhile", "served")
        .await
        .unwrap();
    deployment.stop().await.unwrap();
}

/// Writes access rules that allow everything to all users except `excluded`.
fn write_rules(path: &Path, excluded: Option<&str>) {
    let users = ["a1", "a2", "operator"]
        .into_iter()
        .filter(|who| Some(*who) != excluded);
    let who: Vec<_> = users.map(|who| format!("{who:?}")).collect();
    let may = r#"may = ["append", "read", "trim", "administer"]"#;
    let text = format!(
        "[[rule]]\nwho = [{}]\n{may}\njournals = [\"*\", \"system\"]\n",
        who.join(", ")
    );
    let next = path.with_extension("next");
    std::fs::write(&next, text).unwrap();
    std::fs::rename(next, path).unwrap();
}

/// Two adapters with TLS everywhere, on nodes with these access rules. `users` get certificates,
/// too.
fn with_rules(rules: &Path, users: &[&str]) -> Setup {
    let extra_clients = users.iter().map(|name| (*name).to_owned()).collect();
    let flags = vec![
        format!("--rules={}", rules.display()),
        "--reload-interval=1s".into(),
    ];
    Deployment::standalone(2).tls().nodes(Options {
        extra_clients,
        flags,
        ..Options::default()
    })
}

#[tokio::test]
async fn clients_of_a_cut_off_adapter_fail_over_and_return() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("rules.toml");
    write_rules(&path, None);
    let deployment = with_rules(&path, &[]).prepare().await.unwrap();
    // Only the connections to other machines use TLS.
    for adapter in deployment.iter() {
        let url = format!("http://{}", adapter.endpoint());
        ["listen-client-urls", "advertise-client-urls"]
            .iter()
            .for_each(|flag| adapter.set_flag(flag, &url));
        [
            "cert-file",
            "key-file",
            "trusted-ca-file",
            "client-cert-auth",
        ]
        .iter()
        .for_each(|flag| adapter.remove_flag(flag));
    }
    deployment.start().await.unwrap();
    let first = &deployment[0];
    let second = &deployment[1];
    eventually("the other adapter is available as a standby", async || {
        metric_value(first, "adapter_standby_adapters").await == 1
    })
    .await
    .unwrap();
    let Some(steady) = SteadyLoad::begin(&deployment, Duration::from_secs(30), &[]) else {
        return;
    };
    let_pass(
        Duration::from_secs(1),
        "the load runs before the next fault",
    )
    .await;
    let child = first.child("child");

    write_rules(&path, Some("a1"));
    eventually("its clients are forwarded", async || {
        metric_value(first, "adapter_clients_forwarded").await > 0
    })
    .await
    .unwrap();
    let ctl = Etcdctl::of(&deployment[..1]).expect("the Go client is available");
    let member = |adapter: &Adapter| {
        let ctl = Etcdctl::at(adapter.endpoint().to_string()).expect("the Go client is available");
        let status: Value =
            serde_json::from_str(&ctl.stdout(&["endpoint", "status", "-w", "json"])).unwrap();
        status[0]["Status"]["header"]["member_id"].clone()
    };
    assert!(ctl.fails(&["endpoint", "status"]).contains("failed-over"));
    ctl.stdout(&["put", "away", "from home"]);
    let probed = get(first.endpoint(), "/readyz", PATIENCE).await.unwrap();
    assert!(
        probed.status == 503 && probed.body.contains("its clients are served by a2"),
        "{probed:?}"
    );

    write_rules(&path, None);
    eventually("its clients have returned", async || {
        metric_value(first, "adapter_clients_forwarded").await == 0
    })
    .await
    .unwrap();
    assert_ne!(member(first), member(second));
    steady.end().await;
    assert_eq!(
        first.child("child"),
        child,
        "an outage of the journal must not restart the adapter"
    );
    deployment.stop().await.unwrap();
}

/// A client's TLS session terminates at the adapter that the client connected to, so a standby
/// adapter never sees the client's certificate. When the first adapter forwards the client, it must
/// therefore pass on the user name from that certificate.
#[tokio::test]
async fn au_12_a_forwarded_client_is_the_user_of_its_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("rules.toml");
    write_rules(&path, None);
    let deployment = with_rules(&path, &["root", "alice"]).start().await.unwrap();
    let first = &deployment[0];
    let cluster = deployment.cluster();
    let Some(ctl) = Etcdctl::at(first.client_url()) else {
        return;
    };
    let [root, alice] = ["root", "alice"]
        .map(|name| ctl.with_certificate(cluster.certificate_files(name).unwrap()));
    root.add_users(None);
    root.stdout(&["auth", "enable"]);
    eventually("the other adapter is available as a standby", async || {
        metric_value(first, "adapter_standby_adapters").await == 1
    })
    .await
    .unwrap();

    write_rules(&path, Some("a1"));
    eventually("its clients are forwarded", async || {
        let is_served = alice.outcome(&["get", "app/a"], "").status.success();
        is_served && metric_value(first, "adapter_clients_forwarded_total").await > 0
    })
    .await
    .unwrap();
    assert_eq!(alice.stdout(&["put", "app/a", "1"]), "OK\n");
    assert!(
        alice
            .fails(&["put", "other", "1"])
            .contains("permission denied")
    );
    write_rules(&path, None);
    first.wait_ready().await.unwrap();
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn srv_7_an_adapter_whose_name_is_in_use_exits_for_good() {
    let mut deployment = Deployment::standalone(1).start().await.unwrap();
    let other = deployment.add().unwrap();
    let first = &deployment[0];
    let child = first.child("child");
    other.set_flag("name", first.name());
    other.start().unwrap();
    assert_eq!(
        other.wait_end().await.unwrap().code(),
        Some(3),
        "{}",
        other.log_end()
    );
    first.wait_ready().await.unwrap();
    assert_eq!(first.child("child"), child);
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn sighup_reloads_valid_configuration_only() {
    let deployment = Deployment::standalone(1).prepare().await.unwrap();
    let first = &deployment[0];
    let path = deployment.path("adapter.yaml");
    let data = deployment.path("data");
    let journal = deployment.journal_endpoints().join(",");
    let name = first.name();
    let client = first.client_url();
    let metrics = first.metrics_endpoint();
    let good = format!(
        "name: {name}\ndata-dir: {data}\njournal-endpoints: {journal}\nlisten-client-urls: {client}\n\
         advertise-client-urls: {client}\nlisten-metrics-urls: http://{metrics}\nlog-format: console\n"
    );
    std::fs::write(&path, &good).unwrap();
    first.set_flag("config-file", &path);
    deployment.start().await.unwrap();
    let child = first.child("child");
    let bad = [
        (good.clone() + "max-txn-ops: many\n", "write a number"),
        (
            good.replace("/data\n", "/elsewhere\n"),
            "restart the service to change these settings: data-dir",
        ),
    ];
    for (text, error_text) in bad {
        std::fs::write(&path, text).unwrap();
        first.send(Signal::HangUp);
        first.wait_log(error_text).await.unwrap();
    }
    // If the adapter process crashes while the file is still invalid, the next process must use the
    // old configuration.
    first.kill_child("child").unwrap();
    eventually("the next process is ready", async || {
        first.child("child") != child && first.wait_ready().await.is_ok()
    })
    .await
    .unwrap();
    std::fs::write(&path, good + "max-txn-ops: 1\n").unwrap();
    first.send(Signal::HangUp);
    let Some(ctl) = Etcdctl::of(&deployment) else {
        return;
    };
    let two = "\nput a 1\nput b 1\n\n\n";
    eventually("the new limit is in force", async || {
        !ctl.outcome(&["txn"], two).status.success()
    })
    .await
    .unwrap();
    assert_eq!(
        ctl.stdout_with_input(&["txn"], "\nput a 1\n\n\n").trim(),
        "SUCCESS\n\nOK"
    );
    deployment.stop().await.unwrap();
}
