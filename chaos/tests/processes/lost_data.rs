//! Data comes back: a store from a checkpoint, a deleted key from the history, and a whole cluster
//! from its backup.

use local_cluster::{Deployment, eventually, run};
use proto::etcd::DeleteRangeRequest;

use crate::support::{lose_disks, noise, one_node, put, read_source, serves};

#[tokio::test]
async fn an_adapter_that_has_lost_its_store_starts_from_a_checkpoint() {
    let setup = Deployment::standalone(1).nodes(one_node());
    let setup = setup.flags(["--checkpoint-tail-bytes=20000"]);
    let deployment = setup.start().await.unwrap();
    let adapter = &deployment[0];
    let mut client = adapter.client();
    let early = client.put("early", "before the checkpoint").await.unwrap();
    // A node's measure of its log may leave out one entry and a further 16 KiB.
    for _ in 0..4 {
        client.put("filler", noise(20_000)).await.unwrap();
    }
    adapter.wait_log("checkpoint registered").await.unwrap();
    let late = client.put("late", "after the checkpoint").await.unwrap();

    adapter.wipe().unwrap();
    adapter.restart().await.unwrap();
    adapter.wait_log("the checkpoint is loaded").await.unwrap();
    for (key, revision) in [("early", early), ("late", late)] {
        let (_, found) = adapter.client().get(key).await.unwrap().unwrap();
        assert_eq!(found, revision, "{key}");
    }
}

#[tokio::test]
async fn an_undelete_brings_back_a_deleted_key_and_undoes_no_later_write() {
    let setup = Deployment::standalone(1).nodes(one_node());
    let deployment = setup.start().await.unwrap();
    let mut client = deployment.client(0);
    client.put("/shop/deleted", "precious").await.unwrap();
    client.put("/shop/kept", "old").await.unwrap();
    let delete = DeleteRangeRequest {
        key: "/shop/deleted".into(),
        ..DeleteRangeRequest::default()
    };
    client.kv.delete_range(delete).await.unwrap();
    client.put("/shop/kept", "new").await.unwrap();

    let endpoints = format!("--endpoints={}", deployment[0].endpoint());
    let undelete = || deployment.tool("etcd-adapter", &["undelete", "/shop/", &endpoints]);
    let plan = run(&mut undelete()).unwrap_err();
    assert!(plan.contains("1 to create"), "{plan}");
    assert_eq!(client.get("/shop/deleted").await.unwrap(), None);

    let (_, moment) = plan.rsplit_once("--at ").unwrap();
    let moment = moment.split_whitespace().next().unwrap();
    run(undelete().args(["--at", moment, "--yes", "--check-after=0s"])).unwrap();
    for (key, value) in [("/shop/deleted", "precious"), ("/shop/kept", "new")] {
        assert_eq!(client.get(key).await.unwrap().unwrap().0, value);
    }
}

#[tokio::test]
async fn the_archive_restores_a_cluster_that_has_lost_every_disk() {
    let setup = Deployment::standalone(1).nodes(one_node());
    let deployment = setup.start().await.unwrap();
    let adapter = &deployment[0];
    let archive = deployment.archive();
    let archiver = deployment.archiver(&["--every=100ms", "--verify-every=0s"]);
    let archiver = archiver.unwrap();
    put(adapter, "first").await;
    let before = put(adapter, "second").await;
    let has_both =
        async || read_source(&deployment, &archive, &[]).is_ok_and(|it| it.contains(" 2 keys"));
    eventually("the archive has both keys", has_both)
        .await
        .unwrap();

    archiver.kill9();
    adapter.wipe().unwrap();
    lose_disks(deployment.nodes());
    deployment.cluster().wait_ready().await.unwrap();
    let restore = ["restore", "--replace", "--yes", "--from", &archive];
    let mut restore = deployment.tool("etcd-adapter", &restore);
    run(restore.arg("--work-dir").arg(deployment.dir())).unwrap();
    adapter.restart().await.unwrap();
    serves(adapter, &["first", "second"], &[]).await;
    assert!(put(adapter, "third").await > before);
}
