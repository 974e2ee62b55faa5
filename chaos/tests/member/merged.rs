//! A cluster with a journal for pods leaves for stock etcd.

use std::process::Command;

use local_cluster::members::{Program, stock};
use local_cluster::{Deployment, eventually, run};

const KEYS: [&str; 3] = [
    "/registry/secrets/default/kept",
    "/registry/pods/default/old",
    "/registry/pods/default/new",
];

/// The snapshot is merged from the two archives.
#[tokio::test]
async fn etcd_takes_a_merged_snapshot_and_refuses_a_part() {
    let Some(stock) = stock("3.6") else { return };
    let setup = Deployment::standalone(1).kinds(&["pods"]);
    let deployment = setup.start().await.unwrap();
    let pods = deployment.kind("pods");
    for key in &KEYS[..2] {
        deployment.client(0).put(key, "x").await.unwrap();
    }
    deployment.split_all().await.unwrap();
    let last = pods.client(0).put(KEYS[2], "x").await.unwrap();

    let _main_archiver = deployment.archiver(&[]).unwrap();
    let _pods_archiver = deployment.archiver(&["--kind=pods"]).unwrap();
    let whole = deployment.path("whole.db");
    let merges = |from: &str| {
        drop(std::fs::remove_file(&whole));
        let mut restore = deployment.tool("etcd-adapter", &["restore", "--merge", "--from", from]);
        let printed = run(restore.args(["--file", &whole]))?;
        if printed.contains("Merging 2 keys of pods") {
            Ok(())
        } else {
            Err(printed)
        }
    };
    let archive = deployment.archive();
    merges("journal:kubernetes").unwrap();
    eventually("both archives have all keys", async || merges(&archive))
        .await
        .unwrap();

    let part = deployment.path("part.db");
    let endpoint = deployment[0].client_url();
    let Some(etcdctl) = local_cluster::peer("etcdctl") else {
        return;
    };
    let mut save = Command::new(etcdctl);
    save.args(["--endpoints", &endpoint, "--dial-timeout=60s"]);
    let refused = run(save.args(["snapshot", "save", &part])).unwrap_err();
    assert!(refused.contains("--merge --file"), "{refused}");
    let save = ["restore", "--from", &endpoint, "--file", &part];
    run(&mut deployment.tool("etcd-adapter", &save)).unwrap();

    let members = Deployment::drop_in(1).stock(stock.clone());
    let members = members.prepare().await.unwrap();
    let etcd = &members[0];
    let restore = |file: &str, dir: &std::path::Path| {
        let mut restore = Command::new(&stock.etcdutl);
        restore.args(["snapshot", "restore", file, "--name", etcd.name()]);
        restore.args(["--initial-cluster", &members.initial_cluster()]);
        restore.args(["--initial-advertise-peer-urls", &etcd.peer_url()]);
        run(restore.arg("--data-dir").arg(dir))
    };
    let refused = restore(&part, &members.dir().join("refused")).unwrap_err();
    assert!(refused.contains("expected sha256"), "{refused}");
    restore(&whole, &etcd.data_dir()).unwrap();
    etcd.start_as(Program::Stock).unwrap();
    etcd.wait_ready().await.unwrap();
    for key in KEYS {
        assert!(etcd.client().get(key).await.unwrap().is_some(), "{key}");
    }
    assert!(etcd.client().put("later", "x").await.unwrap() > last);

    // This program still reads the part.
    let mut again = deployment.tool("etcd-adapter", &["restore", "--from", &part]);
    run(again.args(["--file", &deployment.path("again.db")])).unwrap();
}
