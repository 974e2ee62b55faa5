//! An API server's storage is replaced while the API server and its clients keep running. The tests
//! migrate from etcd to adapters and back, and restore an earlier state.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use journal_client::ReadJournal;
use local_cluster::kubernetes::{Component, Intervals, Storage};
use local_cluster::members::{Program, stock};
use local_cluster::{Deployment, let_pass, peer};
use serde_json::Value;

use crate::support::Stack;

const BUILT: &str = "etcd can be built if Kubernetes can";

/// Runs a program that must succeed, and returns its output.
fn run(program: &Path, args: &[&str]) -> Vec<u8> {
    let output = Command::new(program)
        .args(args)
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    assert!(output.status.success(), "{} {args:?}", program.display());
    output.stdout
}

/// The API server keeps its flags throughout, so each new storage (an adapter, then etcd again)
/// listens at the address of the storage that it replaces. The load fails if an acknowledged write
/// is lost, or if a watch skips a resource version.
#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn an_api_server_moves_from_etcd_to_adapters_and_back() {
    let stock = stock("3.7").expect(BUILT);
    let etcdctl = peer("etcdctl").expect(BUILT);
    let members = Deployment::drop_in(1)
        .stock(stock.clone())
        .start_as(Program::Stock)
        .await
        .unwrap();
    let etcd = &members[0];
    let saved = members.path("saved.db");
    let data = members[0].data_dir().display().to_string();
    let mut stack = Stack::start(0).await;
    let server = stack
        .plane
        .api_server(0, &Storage::at(etcd.endpoint()), &Intervals::default())
        .unwrap();
    stack.plane.ready(&server).await.unwrap();
    let load = stack
        .plane
        .driver(&[&server], "load", &["--for=40s", "--within=4m"])
        .unwrap();
    load.wait_for("loading").await.unwrap();
    let_pass(
        Duration::from_secs(5),
        "the load runs before the next fault",
    )
    .await;

    etcd.kill9();
    local_cluster::run(&mut stack.deployment.tool("etcd-adapter", &["import", &data])).unwrap();
    let [first, second] = [(); 2].map(|()| stack.deployment.add().unwrap());
    ["listen-client-urls", "advertise-client-urls"]
        .iter()
        .for_each(|flag| first.set_flag(flag, &etcd.client_url()));
    first.restart().await.unwrap();
    second.restart().await.unwrap();
    stack.drive(&[&server], "caches", &[]).await;

    // Kill the adapter that the API server uses, so that the writes stop. Then save a snapshot from
    // the other adapter. Before that, `etcdctl get` does a linearizable read there, which waits
    // until that adapter has applied all writes, so that the snapshot contains them.
    first.kill9();
    let other = second.endpoint().to_string();
    run(&etcdctl, &["--endpoints", &other, "get", "any"]);
    run(
        &etcdctl,
        &["--endpoints", &other, "snapshot", "save", &saved],
    );
    etcd.wipe().unwrap();
    let cluster = members.initial_cluster();
    let url = etcd.peer_url();
    let member = [
        "--name",
        etcd.name(),
        "--initial-cluster",
        &cluster,
        "--initial-advertise-peer-urls",
        &url,
    ];
    run(
        &stock.etcdutl,
        &[
            &["snapshot", "restore", &saved, "--data-dir", &data][..],
            &member,
        ]
        .concat(),
    );
    etcd.restart().await.unwrap();
    match load.finish().await {
        Ok(output) => print!("{output}"),
        Err(error) => stack.panic_with_logs(&[&server], error),
    }
    stack.stop(vec![server]).await;
}

/// After a restore, the caches of API servers and their clients hold resource versions that the
/// restored state lacks. So servers and clients must list again.
#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn api_servers_and_their_clients_list_anew_after_a_restore() {
    let etcdctl = peer("etcdctl").expect(BUILT);
    let stack = Stack::start(1).await;
    let address = stack.deployment[0].endpoint();
    let objects = |namespace: &str| -> Value {
        let prefix = format!("/registry/configmaps/{namespace}/");
        let found = run(
            &etcdctl,
            &[
                "--endpoints",
                &address.to_string(),
                "get",
                "--prefix",
                &prefix,
                "-w",
                "json",
            ],
        );
        serde_json::from_slice::<Value>(&found).unwrap()["kvs"].take()
    };
    let server = stack
        .plane
        .api_server(0, &stack.storage(0), &Intervals::default())
        .unwrap();
    stack.plane.ready(&server).await.unwrap();
    stack
        .drive(&[&server], "load", &["--for=4s", "--namespace=kept"])
        .await;
    let client = stack
        .plane
        .driver(
            &[&server],
            "follow",
            &["--last=later/zzz-end", "--within=4m"],
        )
        .unwrap();
    client.wait_for("following").await.unwrap();
    let kept = objects("kept");
    let moment = stack
        .deployment
        .cluster()
        .journal("kubernetes")
        .await
        .unwrap()
        .check_tail()
        .await
        .unwrap()
        .tail
        .to_string();

    stack
        .drive(&[&server], "load", &["--for=4s", "--namespace=lost"])
        .await;
    // Only one object, because the API server's checker of its cache panics if a revision has two.
    let endpoints = format!("--endpoints={address}");
    let prefix = "/registry/configmaps/kept/";
    let first = [
        &endpoints,
        "get",
        "--prefix",
        prefix,
        "--keys-only",
        "--limit=1",
    ];
    let key = String::from_utf8(run(&etcdctl, &first)).unwrap();
    assert_eq!(run(&etcdctl, &[&endpoints, "del", key.trim()]), b"1\n");
    let restore = [
        "restore",
        "--from=journal:kubernetes",
        "--at",
        &moment,
        "--journal=restored",
    ];
    local_cluster::run(&mut stack.deployment.tool("etcd-adapter", &restore)).unwrap();
    stack.deployment[0].wipe().unwrap();
    stack.deployment[0].set_flags(["--name=restored", "--journal=restored"]);
    stack.deployment[0].restart().await.unwrap();
    assert_eq!((objects("kept"), objects("lost")), (kept, Value::Null));

    stack.plane.ready(&server).await.unwrap();
    stack
        .drive(&[&server], "load", &["--for=4s", "--namespace=later"])
        .await;
    match client.finish().await {
        Ok(output) => print!("{output}"),
        Err(error) => stack.panic_with_logs(&[&server], error),
    }
    stack.drive(&[&server], "caches", &[]).await;
    stack.stop(vec![server]).await;
}

/// `etcd-adapter archive serve` serves an earlier state of the journal. A second API server shows
/// that state, while the cluster's own API server keeps showing the present.
#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn kubectl_shows_an_earlier_moment_beside_the_present() {
    let stack = Stack::start(1).await;
    let namespaces = |server: &Component| {
        let all = stack
            .plane
            .kubectl(server, &["get", "namespaces", "--output=name"])
            .unwrap();
        ["kept", "later"].map(|name| all.contains(&format!("namespace/{name}\n")))
    };
    let present = stack
        .plane
        .api_server(0, &stack.storage(0), &Intervals::default())
        .unwrap();
    stack.plane.ready(&present).await.unwrap();
    stack
        .plane
        .kubectl(&present, &["create", "namespace", "kept"])
        .unwrap();
    let moment = stack
        .deployment
        .cluster()
        .journal("kubernetes")
        .await
        .unwrap()
        .check_tail()
        .await
        .unwrap()
        .tail
        .to_string();
    stack
        .plane
        .kubectl(&present, &["create", "namespace", "later"])
        .unwrap();

    let address = stack.deployment.free_address();
    let url = format!("http://{address}");
    let mut command = stack.deployment.tool(
        "etcd-adapter",
        &[
            "archive",
            "serve",
            "--from=journal:kubernetes",
            "--at",
            &moment,
        ],
    );
    command.args([
        "--",
        "--listen-client-urls",
        &url,
        "--advertise-client-urls",
        &url,
    ]);
    let _serving = stack.deployment.spawn(command).unwrap();
    let past = stack
        .plane
        .api_server(1, &Storage::at(address), &Intervals::default())
        .unwrap();
    stack.plane.ready(&past).await.unwrap();
    assert_eq!(
        (namespaces(&past), namespaces(&present)),
        ([true, false], [true, true])
    );
    stack.stop(vec![present, past]).await;
}
