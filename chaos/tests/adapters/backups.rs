//! Backup and restore, with the programs that operators run. The tests create new journals from a
//! snapshot file, from a point in time in an archive, and from a running journal.

use std::cmp::Ordering;
use std::process::Command;
use std::time::{Instant, UNIX_EPOCH};

use local_cluster::{Cluster, Deployment, Options, peer, sibling_program};
use serde_json::Value;

use crate::support::{Etcdctl, compressible, wait_archiver_metric};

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
    journals = ["*", "system"]
"#;

#[tokio::test]
async fn mt_11_a_snapshot_and_an_archived_moment_become_journals() {
    let dir = tempfile::tempdir().unwrap();
    let [rules, snapshot, past_file] = ["rules.toml", "backup.db", "then.db"]
        .map(|name| dir.path().join(name).display().to_string());
    std::fs::write(&rules, RULES).unwrap();
    let options = Options {
        tls: true,
        extra_clients: vec!["archiver".into(), "creator".into()],
        flags: vec![format!("--rules={rules}")],
        ..Options::default()
    };
    let mut deployment = Deployment::standalone(1)
        .nodes(options)
        .start()
        .await
        .unwrap();
    let Some(ctl) = Etcdctl::of(&deployment) else {
        return;
    };
    let granted = ctl.stdout(&["lease", "grant", "600"]);
    let lease = granted.split_whitespace().nth(1).unwrap();
    ctl.stdout(&["put", "session", "x", "--lease", lease]);
    // The archive holds the last value in a compressed entry.
    let long = compressible();
    for value in ["1", "2", long.as_str()] {
        ctl.stdout(&["put", "counter", value]);
    }
    ctl.add_users(Some("secret"));
    let (revision, content) = served(&ctl, lease);
    let since = Instant::now();
    ctl.stdout(&["snapshot", "save", &snapshot]);

    let cluster = deployment.cluster();
    let archive = deployment.archive();
    let as_archiver = cluster
        .certificate_files("archiver")
        .unwrap()
        .journal_flags();
    let archiver = deployment.archiver(
        &[
            &["--every=100ms"][..],
            &as_archiver.each_ref().map(String::as_str),
        ]
        .concat(),
    );
    let archiver = archiver.unwrap();
    // The archiver verifies the archive with a trial restore. It does so right after its start, and
    // then once a day.
    wait_archiver_metric(
        &deployment,
        "archive_last_verified_timestamp_seconds",
        |time| time > 0,
    )
    .await;
    let listed = run(&["archive", "list", "--from", &archive], &[]).unwrap();
    assert!(listed.contains("kubernetes"), "{listed}");
    let rehearsed = run(&["rehearse", "--from", &archive], &[]).unwrap();
    assert!(rehearsed.contains("of which 0 differ"), "{rehearsed}");
    run(
        &["rehearse", "--from=journal:kubernetes"],
        &journal_flags(cluster, "archiver", "kubernetes"),
    )
    .unwrap();

    // `restore` must refuse an existing output file before it reads the archive, because reading
    // may take long.
    let exists = run(&["restore", "--from=/nowhere", "--file", &snapshot], &[]).unwrap_err();
    assert!(exists.contains("backup.db exists already"), "{exists}");
    let timeless = run(&["restore", "--from", &snapshot, "--at=5"], &[]).unwrap_err();
    assert!(
        timeless.contains("need an archive or a journal"),
        "a snapshot has only one moment: {timeless}"
    );

    let fill = |command: &[&str], who: &str, name: &str| {
        run(
            &[command, &[&snapshot]].concat(),
            &journal_flags(cluster, who, name),
        )
    };
    for (command, name) in [
        (&["import"][..], "imported"),
        (&["restore", "--from"], "restored"),
    ] {
        let filled = fill(command, "operator", name).unwrap();
        assert!(filled.contains("2 keys, 1 lease and 2 users"), "{filled}");
    }
    let exists = fill(&["import"], "operator", "imported").unwrap_err();
    assert!(
        exists.contains("the journal `imported` exists already"),
        "{exists}"
    );
    // `RULES` allows the user `creator` to create a journal, but not to fill it.
    let refused = fill(&["import"], "creator", "half").unwrap_err();
    assert!(
        refused.contains("the journal `half` could not be filled, and nothing was changed"),
        "{refused}"
    );
    let journals = cluster.client().unwrap().admin().list().await.unwrap();
    assert_eq!(
        journals
            .iter()
            .map(|journal| &journal.name)
            .collect::<Vec<_>>(),
        ["imported", "kubernetes", "restored"]
    );

    ctl.stdout(&["del", "", "--prefix"]);
    let deleted = UNIX_EPOCH.elapsed().unwrap().as_secs();
    wait_archiver_metric(
        &deployment,
        "archive_last_entry_timestamp_seconds",
        |time| time > deleted,
    )
    .await;
    #[expect(
        clippy::disallowed_methods,
        reason = "the time is an argument of the commands"
    )]
    let moment = || format!("--at={}ms ago", since.elapsed().as_millis());
    let restore = ["restore", "--from", &archive, &moment()];
    let restored = run(&restore, &journal_flags(cluster, "operator", "moment")).unwrap();
    assert!(
        restored.contains("with the journal `kubernetes` as it was at "),
        "{restored}"
    );

    run(
        &[
            "restore",
            "--from",
            &archive,
            &moment(),
            "--file",
            &past_file,
        ],
        &[],
    )
    .unwrap();
    assert_eq!(snapshot_status(&past_file)["revision"], revision);
    run(
        &["import", &past_file],
        &journal_flags(cluster, "operator", "file"),
    )
    .unwrap();

    let url = format!("http://{}", deployment.free_address());
    let mut command = deployment.tool(
        "etcd-adapter",
        &["archive", "serve", "--from", &archive, &moment()],
    );
    command.args([
        "--",
        "--listen-client-urls",
        &url,
        "--advertise-client-urls",
        &url,
    ]);
    let past = deployment.spawn(command).unwrap();
    past.wait_printed("Serving the cluster as it was at ")
        .await
        .unwrap();
    assert_eq!(
        served(&Etcdctl::at(url).unwrap(), lease),
        (revision, content.clone())
    );
    assert_eq!(
        ctl.stdout(&["get", "", "--prefix"]),
        "",
        "the running cluster stays as it is"
    );
    past.stop().await.unwrap();

    // A restore raises the revision, and an import keeps it.
    for (name, expected_order) in [
        ("imported", Ordering::Equal),
        ("restored", Ordering::Greater),
        ("moment", Ordering::Greater),
        ("file", Ordering::Equal),
    ] {
        let adapter = deployment.add().unwrap();
        adapter.set_flag("journal", name);
        adapter.restart().await.unwrap();
        let ctl = Etcdctl::at(adapter.endpoint().to_string()).unwrap();
        let (served_revision, served_content) = served(&ctl, lease);
        assert_eq!(
            (served_revision.cmp(&revision), &served_content),
            (expected_order, &content),
            "{name}"
        );
        ctl.stdout(&["auth", "enable"]);
        assert_eq!(
            ctl.stdout(&["put", "app/a", "1", "--user", "alice:secret"]),
            "OK\n",
            "{name}"
        );
        assert!(
            ctl.fails(&["get", "counter", "--user", "alice:secret"])
                .contains("permission denied"),
            "{name}"
        );
    }
    archiver.stop().await.unwrap();
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn a_running_journal_is_restored_into_another_cluster() {
    let (old, mut new) = tokio::try_join!(
        Deployment::standalone(1).start(),
        Deployment::standalone(0).start()
    )
    .unwrap();
    let revision = old.client(0).put("key", compressible()).await.unwrap();
    let from = format!(
        "--from-journal-endpoints={}",
        old.journal_endpoints().join(",")
    );
    let restore = [
        "restore",
        "--from=journal:kubernetes",
        "--journal=restored",
        &from,
    ];
    local_cluster::run(&mut new.tool("etcd-adapter", &restore)).unwrap();
    old.stop().await.unwrap();

    new.add().unwrap().set_flag("journal", "restored");
    new[0].restart().await.unwrap();
    assert_eq!(
        new.client(0).get("key").await.unwrap(),
        Some((compressible().into(), revision))
    );
    new.stop().await.unwrap();
}

/// Returns the current revision, and the data that must survive a backup. That data has two parts:
/// all keys, with their revisions and lease ids; and the granted TTL and the attached keys of
/// `lease`.
fn served(ctl: &Etcdctl, lease: &str) -> (i64, (Value, Vec<String>)) {
    let mut all: Value =
        serde_json::from_str(&ctl.stdout(&["get", "", "--prefix", "-w", "json"])).unwrap();
    let lease = ctl.stdout(&["lease", "timetolive", lease, "--keys"]);
    let lease = lease
        .split(", ")
        .filter(|part| !part.starts_with("remaining("))
        .map(str::to_owned)
        .collect();
    (
        all["header"]["revision"].as_i64().unwrap(),
        (all["kvs"].take(), lease),
    )
}

/// The status of a snapshot file according to `etcdutl`, which checks all of its pages.
fn snapshot_status(file: &str) -> Value {
    let etcdutl = peer("etcdutl").expect("etcdutl can be built if etcdctl can");
    let output = Command::new(etcdutl)
        .args(["snapshot", "status", file, "-w", "json"])
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout).unwrap()
}

/// The flags to access the journal `name` with the certificate of `who`.
fn journal_flags(cluster: &Cluster, who: &str, name: &str) -> Vec<String> {
    let endpoints = cluster.endpoints().join(",");
    let place = [
        format!("--journal={name}"),
        format!("--journal-endpoints={endpoints}"),
    ];
    [
        &cluster.certificate_files(who).unwrap().journal_flags()[..],
        &place,
    ]
    .concat()
}

/// Runs `etcd-adapter` until it exits. Returns its output, as `Err` if it failed.
fn run(args: &[&str], journal_flags: &[String]) -> Result<String, String> {
    local_cluster::run(
        Command::new(sibling_program("etcd-adapter").unwrap())
            .args(args)
            .args(journal_flags),
    )
}
