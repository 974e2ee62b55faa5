//! Backup and restore, with the programs that operators run. The tests create new journals from a snapshot file, from a
//! point in time in an archive, and from a running journal.

use std::cmp::Ordering;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Instant, UNIX_EPOCH};

use local_cluster::{Cluster, Options, Process, Signal, get, sibling_program};
use serde_json::Value;

use crate::certificates::flags_of;
use crate::support::{Deployment, Etcdctl, TIMEOUT, wait_until};

const RULES: &str = r#"
    [[rule]]
    who = ["operator"]
    may = ["append", "read", "trim", "administer"]
    journals = ["*", "system"]

    [[rule]]
    who = ["archiver"]
    may = ["read"]
    journals = ["kubernetes"]

    [[rule]]
    who = ["creator"]
    may = ["administer"]
    journals = ["*"]
"#;

#[tokio::test]
async fn mt_11_a_snapshot_and_an_archived_moment_become_journals() {
    let dir = tempfile::tempdir().unwrap();
    let [rules, snapshot, past_file, archive] =
        ["rules.toml", "backup.db", "then.db", "archive"].map(|name| dir.path().join(name).display().to_string());
    std::fs::write(&rules, RULES).unwrap();
    let options = Options {
        tls: true,
        extra_clients: vec!["archiver".into(), "creator".into()],
        flags: vec![format!("--rules={rules}")],
        ..Options::default()
    };
    let mut deployment = Deployment::on(options, 1, |cluster| flags_of(cluster, "operator")).await;
    let Some(ctl) = Etcdctl::of(&deployment.adapters) else { return };
    let granted = ctl.stdout(&["lease", "grant", "600"]);
    let lease = granted.split_whitespace().nth(1).unwrap();
    ctl.stdout(&["put", "session", "x", "--lease", lease]);
    for value in ["1", "2", "3"] {
        ctl.stdout(&["put", "counter", value]);
    }
    ctl.add_users(Some("secret"));
    let (revision, content) = served(&ctl, lease);
    let since = Instant::now();
    ctl.stdout(&["snapshot", "save", &snapshot]);

    let cluster = deployment.cluster.as_ref().unwrap();
    // Borrow a free port from an adapter that this test does not start.
    let address = SocketAddr::from(([127, 0, 0, 1], cluster.adapter_port(9, 0)));
    let mut command = Command::new(sibling_program("etcd-adapter").unwrap());
    command.args(["archive", "run", "--to", &archive, "--every=100ms"]);
    command.arg(format!("--metrics-listen={address}")).args(journal_flags(cluster, "archiver", "kubernetes"));
    let mut archiver = Process::spawn(command, &dir.path().join("archiver.log")).unwrap();
    let metric = async |name: &str| -> u64 {
        let page = get(address, "/metrics", TIMEOUT).await.map(|page| page.body).unwrap_or_default();
        page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap_or_default()
    };
    // The archiver verifies the archive with a trial restore. It does so right after its start, and then once a day.
    wait_until("the archive is verified", async || metric("archive_last_verified_timestamp_seconds").await > 0).await;
    let listed = run(&["archive", "list", "--from", &archive], &[]).unwrap();
    assert!(listed.contains("kubernetes"), "{listed}");
    let rehearsed = run(&["rehearse", "--from", &archive], &[]).unwrap();
    assert!(rehearsed.contains("of which 0 differ"), "{rehearsed}");
    run(&["rehearse", "--from=journal:kubernetes"], &journal_flags(cluster, "archiver", "kubernetes")).unwrap();

    // `restore` must refuse an existing output file before it reads the archive, because reading may take long.
    let exists = run(&["restore", "--from=/nowhere", "--file", &snapshot], &[]).unwrap_err();
    assert!(exists.contains("backup.db exists already"), "{exists}");
    let timeless = run(&["restore", "--from", &snapshot, "--at=5"], &[]).unwrap_err();
    assert!(timeless.contains("need an archive or a journal"), "a snapshot has only one moment: {timeless}");

    let fill = |command: &[&str], who: &str, name: &str| {
        run(&[command, &[&snapshot]].concat(), &journal_flags(cluster, who, name))
    };
    for (command, name) in [(&["import"][..], "imported"), (&["restore", "--from"], "restored")] {
        let filled = fill(command, "operator", name).unwrap();
        assert!(filled.contains("2 keys, 1 leases and 2 users"), "{filled}");
    }
    let exists = fill(&["import"], "operator", "imported").unwrap_err();
    assert!(exists.contains("the journal `imported` exists already"), "{exists}");
    // `RULES` allows the user `creator` to create a journal, but not to fill it.
    let refused = fill(&["import"], "creator", "half").unwrap_err();
    assert!(refused.contains("the journal `half` could not be filled, and nothing was changed"), "{refused}");
    let journals = cluster.client().unwrap().admin().list().await.unwrap();
    assert_eq!(
        journals.iter().map(|journal| &journal.name).collect::<Vec<_>>(),
        ["imported", "kubernetes", "restored"]
    );

    ctl.stdout(&["del", "", "--prefix"]);
    let deleted = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let archived = async || metric("archive_last_entry_timestamp_seconds").await > deleted;
    wait_until("the deletion is archived", archived).await;
    let moment = || format!("--at={}ms ago", since.elapsed().as_millis());
    let restore = ["restore", "--from", &archive, &moment()];
    let restored = run(&restore, &journal_flags(cluster, "operator", "moment")).unwrap();
    assert!(restored.contains("with the journal `kubernetes` as it was at "), "{restored}");

    run(&["restore", "--from", &archive, &moment(), "--file", &past_file], &[]).unwrap();
    assert_eq!(snapshot_status(&past_file)["revision"], revision);
    run(&["import", &past_file], &journal_flags(cluster, "operator", "file")).unwrap();

    let (url, log) = (format!("http://127.0.0.1:{}", cluster.adapter_port(8, 0)), dir.path().join("serve.log"));
    let mut command = Command::new(sibling_program("etcd-adapter").unwrap());
    command.args(["archive", "serve", "--from", &archive, &moment()]);
    command.args(["--", "--listen-client-urls", &url, "--advertise-client-urls", &url]);
    let mut past = Process::spawn(command, &log).unwrap();
    let is_serving = async || {
        let printed = std::fs::read_to_string(&log).unwrap();
        assert!(past.ended().is_none(), "{printed}");
        printed.contains("Serving the cluster as it was at ")
    };
    wait_until("`serve` serves the earlier state", is_serving).await;
    assert_eq!(served(&Etcdctl::at(url).unwrap(), lease), (revision, content.clone()));
    assert_eq!(ctl.stdout(&["get", "", "--prefix"]), "", "the running cluster stays as it is");
    past.signal(Signal::Terminate);
    wait_until("`serve` stops", async || past.ended().is_some()).await;
    assert!(past.ended().unwrap().success());

    // A restore raises the revision, and an import keeps it.
    for (name, expected_order) in [
        ("imported", Ordering::Equal),
        ("restored", Ordering::Greater),
        ("moment", Ordering::Greater),
        ("file", Ordering::Equal),
    ] {
        let flags = [flags_of(cluster, "operator"), vec![format!("--journal={name}")]].concat();
        let adapter = deployment.another(flags);
        adapter.wait_ready(TIMEOUT).await.unwrap();
        let ctl = Etcdctl::at(adapter.endpoint().to_string()).unwrap();
        let (served_revision, served_content) = served(&ctl, lease);
        assert_eq!((served_revision.cmp(&revision), &served_content), (expected_order, &content), "{name}");
        ctl.stdout(&["auth", "enable"]);
        assert_eq!(ctl.stdout(&["put", "app/a", "1", "--user", "alice:secret"]), "OK\n", "{name}");
        assert!(ctl.fails(&["get", "counter", "--user", "alice:secret"]).contains("permission denied"), "{name}");
        deployment.adapters.push(adapter);
    }
    archiver.signal(Signal::Terminate);
    wait_until("the archiver stops", async || archiver.ended().is_some()).await;
    deployment.stop().await;
}

#[tokio::test]
async fn a_running_journal_is_restored_into_another_cluster() {
    let (old, mut new) = tokio::join!(Deployment::on_a_journal(1), Deployment::on_a_journal(0));
    let revision = old.client(0).put("key", "kept").await.unwrap();
    let [from, to] = [&old, &new].map(|deployment| deployment.cluster.as_ref().unwrap().endpoints().join(","));
    let endpoints = [format!("--from-journal-endpoints={from}"), format!("--journal-endpoints={to}")];
    run(&["restore", "--from=journal:kubernetes", "--journal=restored"], &endpoints).unwrap();
    old.stop().await;

    let adapter = new.another(vec!["--journal=restored".into()]);
    adapter.wait_ready(TIMEOUT).await.unwrap();
    new.adapters.push(adapter);
    assert_eq!(new.client(0).get("key").await.unwrap(), Some(("kept".into(), revision)));
    new.stop().await;
}

/// Returns the current revision, and the data that must survive a backup. That data has two parts: all keys, with their
/// revisions and lease ids; and the granted TTL and the attached keys of `lease`.
fn served(ctl: &Etcdctl, lease: &str) -> (i64, (Value, Vec<String>)) {
    let mut all: Value = serde_json::from_str(&ctl.stdout(&["get", "", "--prefix", "-w", "json"])).unwrap();
    let lease = ctl.stdout(&["lease", "timetolive", lease, "--keys"]);
    let lease = lease.split(", ").filter(|part| !part.starts_with("remaining(")).map(str::to_owned).collect();
    (all["header"]["revision"].as_i64().unwrap(), (all["kvs"].take(), lease))
}

/// The status of a snapshot file according to `etcdutl`, which checks all of its pages.
fn snapshot_status(file: &str) -> Value {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let etcdutl = local_cluster::etcd::etcdutl(repository).unwrap().expect("etcdutl can be built if etcdctl can");
    let output = Command::new(etcdutl).args(["snapshot", "status", file, "-w", "json"]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// The flags to access the journal `name` with the certificate of `who`.
fn journal_flags(cluster: &Cluster, who: &str, name: &str) -> Vec<String> {
    let endpoints = cluster.endpoints().join(",");
    [flags_of(cluster, who), vec![format!("--journal={name}"), format!("--journal-endpoints={endpoints}")]].concat()
}

/// Runs `etcd-adapter` until it exits. Returns its output, as `Err` if it failed.
fn run(args: &[&str], journal_flags: &[String]) -> Result<String, String> {
    let output =
        Command::new(sibling_program("etcd-adapter").unwrap()).args(args).args(journal_flags).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() { Ok(text) } else { Err(text) }
}
