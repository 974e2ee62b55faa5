//! An API server's storage is replaced while the API server and its clients keep running. The tests migrate from etcd
//! to adapters and back, and restore an earlier state.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use journal_client::ReadJournal;
use local_cluster::etcd::{self, Etcd};
use local_cluster::kubernetes::{Component, Intervals, Storage};
use local_cluster::{Process, sibling_program};
use serde_json::Value;
use tokio::time::sleep;

use crate::support::{Stack, TIMEOUT, repository};

/// Builds one of etcd's programs if necessary, and returns its path.
fn built(program: fn(&Path) -> anyhow::Result<Option<PathBuf>>) -> PathBuf {
    program(repository()).unwrap().expect("etcd can be built if Kubernetes can")
}

/// Runs a program that must succeed, and returns its output.
fn run(program: &Path, args: &[&str]) -> Vec<u8> {
    let output = Command::new(program).args(args).stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "{} {args:?}", program.display());
    output.stdout
}

/// The API server keeps its flags throughout, so each new storage (an adapter, then etcd again) listens at the address
/// of the storage that it replaces. The load fails if an acknowledged write is lost, or if a watch skips a resource
/// version.
#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn an_api_server_moves_from_etcd_to_adapters_and_back() {
    let [program, etcdctl, etcdutl] = [etcd::program, etcd::etcdctl, etcd::etcdutl].map(built);
    let dir = tempfile::tempdir().unwrap();
    let [old, saved, new] = ["old", "saved.db", "new"].map(|name| dir.path().join(name).display().to_string());
    let etcd = Etcd::alone(&program, old.as_ref()).await.unwrap();
    let address = etcd.endpoints();
    let mut stack = Stack::start(0).await;
    let server = stack.plane.api_server(0, &Storage::at(&address), &Intervals::default()).unwrap();
    stack.plane.ready(&server).await.unwrap();
    let load = stack.plane.driver(&[&server], "load", &["--for=40s", "--within=4m"]).unwrap();
    load.wait_for("loading", TIMEOUT).await.unwrap();
    sleep(Duration::from_secs(5)).await;

    let ports = etcd.kill();
    let journal = format!("--journal-endpoints={}", stack.cluster.endpoints().join(","));
    run(&sibling_program("etcd-adapter").unwrap(), &["import", &format!("{old}/m0/data"), &journal]);
    stack.add("a1", ports.of(0, 0), &[]).await;
    stack.add("a2", stack.cluster.adapter_port(1, 0), &[]).await;
    stack.drive(&[&server], "caches", &[]).await;

    // Kill the adapter that the API server uses, so that the writes stop. Then save a snapshot from the other adapter.
    // Before that, `etcdctl get` does a linearizable read there, which waits until that adapter has applied all writes,
    // so that the snapshot contains them.
    drop(stack.adapters.remove(0));
    let other = stack.adapters[0].endpoint().to_string();
    run(&etcdctl, &["--endpoints", &other, "get", "any"]);
    run(&etcdctl, &["--endpoints", &other, "snapshot", "save", &saved]);
    let url = format!("http://127.0.0.1:{}", ports.of(0, 1));
    let member = ["--name", "m0", "--initial-cluster", &format!("m0={url}"), "--initial-advertise-peer-urls", &url];
    let restore = ["snapshot", "restore", &saved, "--data-dir", &format!("{new}/m0/data")];
    run(&etcdutl, &[&restore[..], &member].concat());
    let etcd = Etcd::alone_at(ports, &program, new.as_ref()).await.unwrap();
    match load.finish().await {
        Ok(output) => print!("{output}"),
        Err(error) => stack.panic_with_logs(&[&server], error),
    }
    stack.stop(vec![server]).await;
    etcd.stop().await;
}

/// After a restore, the caches of API servers and their clients hold resource versions that the restored state lacks.
/// So servers and clients must list again.
#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn api_servers_and_their_clients_list_anew_after_a_restore() {
    let etcdctl = built(etcd::etcdctl);
    let mut stack = Stack::start(1).await;
    let address = stack.adapters[0].endpoint();
    let objects = |namespace: &str| -> Value {
        let prefix = format!("/registry/configmaps/{namespace}/");
        let found = run(&etcdctl, &["--endpoints", &address.to_string(), "get", "--prefix", &prefix, "-w", "json"]);
        serde_json::from_slice::<Value>(&found).unwrap()["kvs"].take()
    };
    let server = stack.plane.api_server(0, &stack.storage(0), &Intervals::default()).unwrap();
    stack.plane.ready(&server).await.unwrap();
    stack.drive(&[&server], "load", &["--for=4s", "--namespace=kept"]).await;
    let client = stack.plane.driver(&[&server], "follow", &["--last=later/zzz-end", "--within=4m"]).unwrap();
    client.wait_for("following", TIMEOUT).await.unwrap();
    let kept = objects("kept");
    let moment = stack.cluster.journal("kubernetes").await.unwrap().check_tail().await.unwrap().tail.to_string();

    stack.drive(&[&server], "load", &["--for=4s", "--namespace=lost"]).await;
    run(&etcdctl, &["--endpoints", &address.to_string(), "del", "--prefix", "/registry/configmaps/kept/"]);
    let journal = format!("--journal-endpoints={}", stack.cluster.endpoints().join(","));
    let restore = ["restore", "--from=journal:kubernetes", "--at", &moment, "--journal=restored", &journal];
    run(&sibling_program("etcd-adapter").unwrap(), &restore);
    drop(stack.adapters.remove(0));
    stack.add("restored", address.port(), &["--journal=restored"]).await;
    assert_eq!((objects("kept"), objects("lost")), (kept, Value::Null));

    stack.plane.ready(&server).await.unwrap();
    stack.drive(&[&server], "load", &["--for=4s", "--namespace=later"]).await;
    match client.finish().await {
        Ok(output) => print!("{output}"),
        Err(error) => stack.panic_with_logs(&[&server], error),
    }
    stack.drive(&[&server], "caches", &[]).await;
    stack.stop(vec![server]).await;
}

/// `etcd-adapter archive serve` serves an earlier state of the journal. A second API server shows that state, while the
/// cluster's own API server keeps showing the present.
#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn kubectl_shows_an_earlier_moment_beside_the_present() {
    let stack = Stack::start(1).await;
    let namespaces = |server: &Component| {
        let all = stack.plane.kubectl(server, &["get", "namespaces", "--output=name"]).unwrap();
        ["kept", "later"].map(|name| all.contains(&format!("namespace/{name}\n")))
    };
    let present = stack.plane.api_server(0, &stack.storage(0), &Intervals::default()).unwrap();
    stack.plane.ready(&present).await.unwrap();
    stack.plane.kubectl(&present, &["create", "namespace", "kept"]).unwrap();
    let moment = stack.cluster.journal("kubernetes").await.unwrap().check_tail().await.unwrap().tail.to_string();
    stack.plane.kubectl(&present, &["create", "namespace", "later"]).unwrap();

    let address = format!("127.0.0.1:{}", stack.cluster.adapter_port(1, 0));
    let (url, endpoints) = (format!("http://{address}"), stack.cluster.endpoints().join(","));
    let mut command = Command::new(sibling_program("etcd-adapter").unwrap());
    command.args(["archive", "serve", "--from=journal:kubernetes", "--at", &moment, "--journal-endpoints", &endpoints]);
    command.args(["--", "--listen-client-urls", &url, "--advertise-client-urls", &url]);
    let _serving = Process::spawn(command, &stack.home(0).join("serve.log")).unwrap();
    let past = stack.plane.api_server(1, &Storage::at(address), &Intervals::default()).unwrap();
    stack.plane.ready(&past).await.unwrap();
    assert_eq!((namespaces(&past), namespaces(&present)), ([true, false], [true, true]));
    stack.stop(vec![present, past]).await;
}
