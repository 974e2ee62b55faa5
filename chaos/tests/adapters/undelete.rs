//! `etcd-adapter history` and `etcd-adapter undelete` on plain keys. The rules for Kubernetes'
//! objects are tested in `etcd-adapter/recovery/src/undelete/tests.rs`, and with Kubernetes itself
//! in `kubernetes/undelete.rs`.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, SystemTime};

use local_cluster::{Deployment, eventually, let_pass, run};
use serde_json::{Value, json};

use crate::support::{Etcdctl, compressible};

fn command(deployment: &Deployment, line: &str) -> Command {
    let mut command = deployment.tool("etcd-adapter", &line.split(' ').collect::<Vec<_>>());
    if !line.starts_with("history") && !line.starts_with("restore") && !line.contains("--endpoints")
    {
        command.arg(format!("--endpoints={}", deployment[0].endpoint()));
    }
    command
}

/// Runs a command that must end with this exit code and print this text. Returns all that it has
/// printed.
#[track_caller]
fn expect(deployment: &Deployment, line: &str, code: i32, text: &str) -> String {
    let output = command(deployment, line).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(
        output.status.code() == Some(code) && printed.contains(text),
        "{line}: {}: {printed}",
        output.status
    );
    printed
}

fn proposed(printed: &str) -> &str {
    printed
        .rsplit_once("--at ")
        .unwrap()
        .1
        .split_whitespace()
        .next()
        .unwrap()
}

#[tokio::test]
async fn deleted_keys_come_back_and_live_keys_stay() {
    let deployment = Deployment::standalone(1)
        .flags(["--max-txn-ops=64"])
        .start()
        .await
        .unwrap();
    let Some(ctl) = Etcdctl::of(&deployment) else {
        return;
    };
    let expect = |line: &str, code, text: &str| expect(&deployment, line, code, text);
    let recorder = deployment.record();
    let mut client = deployment.client(0);
    // A tool creates a deleted key anew. The end of this test goes on from here.
    client.put("/shop/password", "original").await.unwrap();
    ctl.stdout(&["del", "/shop/password"]);
    client.put("/shop/password", "regenerated").await.unwrap();
    let pause = tokio::spawn(let_pass(
        Duration::from_secs(31),
        "the pause that ends a group of deletions",
    ));
    // `history` and `undelete` must read this value from compressed entries.
    let old = compressible();
    for number in 0..100 {
        client
            .put(&format!("/app/{number}"), old.clone())
            .await
            .unwrap();
    }
    let granted = ctl.stdout(&["lease", "grant", "600"]);
    let lease = granted.split_whitespace().nth(1).unwrap();
    ctl.stdout(&["put", "/app/session", "x", "--lease", lease]);
    expect(
        "undelete /app/",
        1,
        "nothing that can come back was deleted",
    );
    expect("undelete /app/", 1, "shorten it with --since");
    ctl.stdout(&["del", "--prefix", "/app/"]);
    client.put("/app/7", "new").await.unwrap();

    let values = deployment.path("values");
    let history = expect(
        &format!("history /app/7 --json --values {values}"),
        0,
        "The journal holds 20",
    );
    let changes: Vec<Value> = history
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect();
    let file = |change: &Value| change["file"].as_str().unwrap().to_owned();
    let seen = changes.iter().map(|it| {
        format!(
            "{} {}",
            it["change"],
            std::fs::read_to_string(file(it)).unwrap()
        )
    });
    assert_eq!(
        seen.collect::<Vec<_>>(),
        [
            format!(r#""created" {old}"#),
            format!(r#""deleted" {old}"#),
            r#""created" new"#.to_owned()
        ]
    );
    assert_eq!(
        std::fs::metadata(file(&changes[0]))
            .unwrap()
            .permissions()
            .mode()
            & 0o077,
        0
    );
    let at = proposed(&history);
    assert_eq!(at, changes[1]["position"].to_string());
    assert_eq!(
        proposed(&expect(
            "undelete /app/",
            3,
            "99 to create, 0 existing, 2 skipped"
        )),
        at
    );

    for (flags, code, text) in [
        ("--at=5", 2, "the selection is empty"),
        ("/ --at=5", 2, "belong to the store as a whole"),
        ("/app/ --yes", 2, "--yes needs --at"),
        (
            &format!("/app/ /typo/ --at={at} --yes"),
            1,
            "no keys at that moment for /typo/",
        ),
        ("/app/ --exact", 2, "--exact needs --at"),
        ("/app --exact --at=5", 2, "ends with a slash"),
        (
            "/app/ --at=99999999 --yes",
            1,
            "not recorded yet. The journal holds",
        ),
        (
            "/app/ --at=2999-01-01T00:00:00Z --yes",
            1,
            "not recorded yet. The journal holds",
        ),
        (
            &format!("/recorder/ --exact --at={at} --yes"),
            1,
            "no keys at that moment",
        ),
    ] {
        expect(&format!("undelete {flags}"), code, text);
    }
    let other = Deployment::ephemeral().start().await.unwrap();
    let undelete = format!("undelete /app/ --at={at} --yes --check-after");
    expect(
        &format!("{undelete}=0s --endpoints={}", other[0].endpoint()),
        1,
        "neither the source's journal",
    );
    assert_eq!(client.get("/app/1").await.unwrap(), None);

    // The second run checks what the first has written.
    let first = deployment
        .spawn(command(&deployment, &format!("{undelete}=1h")))
        .unwrap();
    first.wait_printed("Wrote 99 keys").await.unwrap();
    drop(first);
    let second = deployment
        .spawn(command(&deployment, &format!("{undelete}=5s")))
        .unwrap();
    second.wait_printed("Wrote 0 keys").await.unwrap();
    ctl.stdout(&["del", "/app/1"]);
    assert!(
        second
            .finish()
            .await
            .unwrap_err()
            .contains("/app/1: it was deleted again")
    );
    // The old value of one key cannot come back, so the result is partial.
    assert!(
        expect(
            &format!("{undelete}=0s"),
            1,
            "not back   /app/7: the key was created anew"
        )
        .contains("1 key did not come back")
    );
    assert_eq!(client.get("/app/1").await.unwrap().unwrap().0, old);
    assert_eq!(client.get("/app/7").await.unwrap().unwrap().0, "new");

    client.put("/app/later", "x").await.unwrap();
    ctl.stdout(&["put", "/app/masterleases/10.0.0.1", "x", "--lease", lease]);
    expect(
        &format!("{undelete}=0s --exact"),
        1,
        "an API server still uses /app/",
    );
    ctl.stdout(&["lease", "revoke", lease]);
    // An API server without an endpoint reconciler shows only in the renewals of its identity.
    let mut renewer = deployment.client(0);
    let identity = "/app/leases/kube-system/apiserver-1";
    renewer.put(identity, "x").await.unwrap();
    let refused = deployment
        .spawn(command(&deployment, &format!("{undelete}=0s --exact")))
        .unwrap();
    while refused.runs() {
        renewer.put(identity, "x").await.unwrap();
        let_pass(Duration::from_millis(500), "the pace of the renewals").await;
    }
    assert!(
        refused
            .finish()
            .await
            .unwrap_err()
            .contains("because it renews")
    );
    ctl.stdout(&["del", identity]);
    expect(
        &format!("{undelete}=0s --exact"),
        0,
        "0 to create, 1 to overwrite, 1 to delete",
    );
    assert_eq!(client.get("/app/7").await.unwrap().unwrap().0, old);
    assert_eq!(client.get("/app/later").await.unwrap(), None);

    // The final check also covers keys that were never deleted.
    let keys = ["/kept/a", "/kept/b"];
    for key in keys {
        client.put(key, "x").await.unwrap();
    }
    ctl.stdout(&["del", keys[0]]);
    let at = proposed(&expect("undelete /kept/", 3, "1 to create, 1 existing")).to_owned();
    let line = format!("undelete /kept/ --at={at} --yes --check-after=5s");
    let third = deployment.spawn(command(&deployment, &line)).unwrap();
    third.wait_printed("Wrote 1 key").await.unwrap();
    ctl.stdout(&["del", keys[1]]);
    assert!(
        third
            .finish()
            .await
            .unwrap_err()
            .contains("/kept/b: it was deleted meanwhile")
    );

    // After the operator has deleted the new key, only the advised command has a plan.
    pause.await.unwrap();
    let advice = expect("undelete /shop/", 1, "the key was created anew");
    let flags = format!("--at {}", advice.rsplit_once("--at ").unwrap().1.trim());
    ctl.stdout(&["del", "/shop/password"]);
    let listed = expect("undelete /shop/", 3, "choose a group of deletions");
    assert!(
        listed.contains(&flags) && !listed.contains("To carry this out"),
        "{listed}"
    );
    let line = format!("undelete /shop/ {flags} --yes --check-after=0s");
    expect(&line, 0, "Wrote 1 key");
    let password = client.get("/shop/password").await.unwrap();
    assert_eq!(password.unwrap().0, "original");

    // The printed command does not undo what is deleted just after its plan.
    for key in ["/prune/mistake", "/prune/revoked"] {
        client.put(key, "x").await.unwrap();
    }
    ctl.stdout(&["del", "/prune/mistake"]);
    let plan = expect("undelete /prune/", 3, "To carry this out: ");
    let flags = plan.rsplit_once("--at ").unwrap().1.lines().next().unwrap();
    ctl.stdout(&["del", "/prune/revoked"]);
    let line = format!("undelete /prune/ --at {flags} --check-after=0s");
    expect(&line, 0, "1 other key of that moment will stay deleted");
    assert!(client.get("/prune/mistake").await.unwrap().is_some());
    assert_eq!(client.get("/prune/revoked").await.unwrap(), None);
    recorder.check(&deployment).await.unwrap();
}

#[tokio::test]
async fn keys_come_back_from_a_snapshot_of_this_cluster() {
    let deployment = Deployment::standalone(1).start().await.unwrap();
    let Some(ctl) = Etcdctl::of(&deployment) else {
        return;
    };
    let expect = |line: &str, code, text: &str| expect(&deployment, line, code, text);
    let mut client = deployment.client(0);
    let file = deployment.path("nightly.db");
    client.put("/app/a", "old").await.unwrap();
    ctl.stdout(&["snapshot", "save", &file]);
    ctl.stdout(&["del", "/app/a"]);

    let empty = deployment.path("empty");
    std::fs::create_dir(&empty).unwrap();
    let typo = deployment.path("typo");
    expect(
        &format!("undelete /app/ --from={typo}"),
        1,
        "does not exist",
    );
    expect(
        &format!("history /app/ --from={empty}"),
        1,
        "holds no archive",
    );
    expect(
        &format!("history /app/ --from={file}"),
        2,
        "holds no changes",
    );
    let undelete = format!("undelete /app/ --from={file}");
    expect(&format!("{undelete} --at=5"), 2, "has one moment");
    expect(&undelete, 3, "also if it was deleted on purpose");
    expect(
        &format!("{undelete} --yes --check-after=0s"),
        0,
        "Done: restored ",
    );
    assert_eq!(client.get("/app/a").await.unwrap().unwrap().0, "old");

    // A file of etcd names no journal, so Kubernetes' own identity decides.
    let system = "/registry/namespaces/kube-system";
    let with_uid = |uid: &str| {
        format!(r#"{{"apiVersion":"v1","kind":"Namespace","metadata":{{"uid":"{uid}"}}}}"#)
    };
    let file = deployment.path("kubernetes.db");
    let undelete = format!("undelete /app/ --from={file}");
    client.put(system, with_uid("one")).await.unwrap();
    ctl.stdout(&["snapshot", "save", &file]);
    expect(&undelete, 0, "There is nothing to write");
    client.put(system, with_uid("other")).await.unwrap();
    expect(&undelete, 1, "another Kubernetes cluster");
}

#[tokio::test]
async fn an_undelete_says_what_has_stopped_it() {
    let deployment = Deployment::standalone(1).start().await.unwrap();
    let Some(ctl) = Etcdctl::of(&deployment) else {
        return;
    };
    let expect = |line: &str, code, text: &str| expect(&deployment, line, code, text);
    let mut client = deployment.client(0);
    for (key, bytes) in [("app/a", 600_000), ("app/b", 600_000), ("app/c", 1_200_000)] {
        client.put(key, vec![b'v'; bytes]).await.unwrap();
    }
    ctl.stdout(&["del", "--prefix", "app/"]);
    let at = proposed(&expect(
        "history app/ --deleted",
        0,
        "To bring these back: ",
    ))
    .to_owned();

    // After a restore, only the closed journal has the moment.
    let restored = expect(
        "restore --from journal:kubernetes --replace --yes",
        0,
        "is published",
    );
    let closed = restored
        .split('`')
        .find(|word| word.starts_with("kubernetes.closed-"))
        .unwrap();
    deployment[0].set_flag("max-request-bytes", "1000000");
    deployment[0].restart().await.unwrap();
    let expired = expect(&format!("undelete app/ --at={at}"), 1, "is too old");
    assert!(expired.contains("If you have a snapshot file"), "{expired}");
    let undelete =
        format!("undelete app/ --from=journal:{closed} --at={at} --yes --check-after=0s");

    let set_quota = async |quota: u64| {
        run(&mut command(
            &deployment,
            &format!("partitions put app {quota} app/b"),
        ))
        .unwrap();
        let metric = format!("adapter_partition_quota_bytes{{partition=\"app\"}} {quota}\n");
        let is_in_force = async || {
            deployment[0]
                .page("/metrics")
                .await
                .unwrap()
                .body
                .contains(&metric)
        };
        eventually("the quota is in force", is_in_force)
            .await
            .unwrap();
    };
    client
        .put("app/b-fills-its-partition", vec![0; 600_000])
        .await
        .unwrap();
    set_quota(1 << 19).await;
    assert!(expect(&undelete, 1, "stopped after 1 of 3 keys").contains("database space exceeded"));
    set_quota(1 << 30).await;
    expect(&undelete, 1, "app/c: it is too large");
    assert!(client.get("app/b").await.unwrap().is_some());

    ctl.add_users(Some("secret"));
    ctl.stdout(&[
        "role",
        "grant-permission",
        "app",
        "readwrite",
        "",
        "--prefix",
    ]);
    ctl.stdout(&["auth", "enable"]);
    expect(
        &format!("{undelete} --user=alice:secret"),
        1,
        "permission denied (pass --user root:PASSWORD)",
    );
    ctl.stdout(&["del", "app/a", "--user=alice:secret"]);
    expect("history app/a --deleted", 0, " alice ");
    assert!(!expect("undelete app/a --user=root:secret", 3, "1 to create").contains("secret"));
}

/// The selection is one key, and does not show that it has a dependent. `kubernetes/undelete.rs` has
/// a real controller manager.
#[tokio::test]
async fn an_owner_is_written_only_after_a_restart_of_the_collector() {
    const LEASE: &str = "/registry/leases/kube-system/kube-controller-manager";
    const OWNER: &str = "/registry/things/owner";
    for kinds in [&[][..], &["leases"]] {
        let deployment = Deployment::standalone(1)
            .kinds(kinds)
            .start()
            .await
            .unwrap();
        let Some(ctl) = Etcdctl::of(&deployment) else {
            return;
        };
        let put_thing = async |name: &str, owners: Value| {
            let metadata = json!({ "name": name, "uid": name, "ownerReferences": owners });
            let thing = json!({ "apiVersion": "v1", "kind": "Thing", "metadata": metadata });
            let key = format!("/registry/things/{name}");
            let mut client = deployment.client(0);
            client.put(&key, thing.to_string()).await.unwrap();
        };
        let owner = json!([{ "kind": "Thing", "name": "owner", "uid": "owner" }]);
        put_thing("dependent", owner).await;
        deployment.split_all().await.unwrap();
        put_thing("owner", Value::Null).await;
        let leases = kinds.first().map_or(&deployment, |it| deployment.kind(it));
        let put_lease = async |holder: &str, acquired: SystemTime| {
            let acquired = humantime::format_rfc3339_micros(acquired).to_string();
            let spec = json!({ "holderIdentity": holder, "acquireTime": acquired });
            let lease =
                json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "spec": spec });
            let mut client = leases.client(0);
            client.put(LEASE, lease.to_string()).await.unwrap();
        };
        let delete = || ctl.stdout(&["del", OWNER]);
        let is_back = async || deployment.client(0).get(OWNER).await.unwrap().is_some();

        delete();
        let selection = format!("undelete {OWNER} --check-after=0s");
        let plan = expect(&deployment, &selection, 3, "must restart first");
        let line = format!("{selection} --at {} --yes", proposed(&plan));
        expect(&deployment, &line, 3, "cannot read the Lease");
        assert!(!is_back().await);
        expect(&deployment, &format!("{line} --restarted"), 0, "Done");

        // This collector is younger than the deletion, but meets the dependent without its owner.
        delete();
        let acquired = SystemTime::now();
        put_lease("first", acquired).await;
        let waiting = deployment.spawn(command(&deployment, &line)).unwrap();
        waiting.wait_printed("names `first`").await.unwrap();
        put_lease("undelete", acquired).await;
        waiting.wait_printed("names `undelete`").await.unwrap();
        assert!(!is_back().await);
        put_lease("second", SystemTime::now()).await;
        waiting.finish().await.unwrap();
        assert!(is_back().await);
    }
}
