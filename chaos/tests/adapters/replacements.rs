//! An adapter follows only a journal that was published as the replacement of its own, and never
//! goes back to an older one.

use std::path::Path;
use std::process::Command;

use etcd_replica::directory::{StoreDirectory, read_stopped};
use etcd_replica::env::DataDirectory;
use local_cluster::{Adapter, Deployment, eventually, run};

use crate::support::{metric_value, one_node, wait_unready};

const VALUE: &str = "a value that only one store still holds";

/// The nodes return on their volumes from before a restore, and a reboot has emptied the adapter's
/// data directory.
#[tokio::test]
async fn an_adapter_without_its_store_refuses_an_older_journal() {
    let deployment = Deployment::standalone(1)
        .nodes(one_node())
        .prepare()
        .await
        .unwrap();
    let adapter = &deployment[0];
    let node = deployment.cluster().node(0);
    adapter.set_flag(
        "record-dir",
        deployment.dir().join("record").to_str().unwrap(),
    );
    deployment.start().await.unwrap();
    deployment.client(0).put("key", VALUE).await.unwrap();
    let [old, new] = ["old", "new"].map(|name| deployment.dir().join(name));
    let change_volume = |keep_as: &Path, next: Option<&Path>| {
        node.kill9();
        std::fs::rename(node.dir(), keep_as).unwrap();
        next.into_iter()
            .for_each(|next| std::fs::rename(next, node.dir()).unwrap());
        node.start().unwrap();
    };
    change_volume(&old, None);
    deployment.cluster().wait_ready().await.unwrap();
    let mut restore = Command::new(local_cluster::sibling_program("etcd-adapter").unwrap());
    restore.args([
        "restore",
        "--replace",
        "--yes",
        "--from",
        &adapter.client_url(),
    ]);
    assert!(
        restore
            .env("JOURNAL_ENDPOINTS", node.endpoint().to_string())
            .status()
            .unwrap()
            .success()
    );
    eventually("the adapter has followed", async || {
        adapter.client().put("key", "new").await.is_ok()
    })
    .await
    .unwrap();
    let kept = StoreDirectory::below(&adapter.data_dir()).kept();
    let mark = Path::new(&kept[0]).join("redundant");
    assert!(mark.exists(), "the new journal has the store's content");

    adapter.wipe().unwrap();
    change_volume(&new, Some(&old));
    adapter.start().unwrap();
    wait_unready(adapter, "cannot-continue", "is older than").await;
    change_volume(&old, Some(&new));
    adapter.wait_ready().await.unwrap();
}

fn restore(snapshot: &str, onto: &Deployment) {
    run(&mut onto.tool(
        "etcd-adapter",
        &[
            "restore",
            "--replace",
            "--yes",
            "--from",
            snapshot,
            "--work-dir",
            &onto.path(""),
        ],
    ))
    .unwrap();
}

/// Waits until the adapter accepts a write with a revision above `above`. Returns that revision.
async fn wait_raised(adapter: &Adapter, above: i64) -> i64 {
    let is_raised = async || {
        adapter
            .client()
            .put("probe", "x")
            .await
            .ok()
            .filter(|revision| *revision > above)
    };
    eventually(
        &format!("{} serves the replacement", adapter.name()),
        is_raised,
    )
    .await
    .unwrap()
}

#[tokio::test]
async fn adapters_follow_a_replacement_and_never_go_back() {
    let replacement = Deployment::standalone(0)
        .nodes(one_node())
        .prepare()
        .await
        .unwrap();
    let deployment = Deployment::standalone(2)
        .nodes(one_node())
        .prepare()
        .await
        .unwrap();
    let old = deployment.cluster();
    let new = replacement.cluster();
    let [running, forgotten] = [0, 1].map(|number| deployment[number].clone());
    let both = [old.endpoints(), new.endpoints()].concat().join(",");
    deployment
        .iter()
        .for_each(|adapter| adapter.set_flag("journal-endpoints", &both));
    deployment.start().await.unwrap();
    running.client().put("early", "x").await.unwrap();
    let snapshot = deployment.path("snapshot.db");
    run(&mut deployment.tool(
        "etcd-adapter",
        &[
            "restore",
            "--from",
            &running.client_url(),
            "--file",
            &snapshot,
        ],
    ))
    .unwrap();
    eventually("the adapter writes again", async || {
        running.client().put("late", VALUE).await.is_ok()
    })
    .await
    .unwrap();
    let (_, late) = running.client().get("late").await.unwrap().unwrap();
    let in_use = read_stopped(&running.data_dir()).map(drop).unwrap_err();
    assert!(
        format!("{in_use:#}").contains("an adapter runs"),
        "{in_use:#}"
    );
    eventually("the other adapter reads", async || {
        forgotten.client().get("late").await.is_ok()
    })
    .await
    .unwrap();
    forgotten.stop().await.unwrap();
    old.node(0).kill9();

    replacement.start().await.unwrap();
    restore(&snapshot, &replacement);
    let process = running.child("child");
    forgotten.start().unwrap();
    for adapter in [&running, &forgotten] {
        wait_raised(adapter, 1_000_000_000).await;
        let mut client = adapter.client();
        assert!(
            client.get("early").await.unwrap().is_some()
                && client.get("late").await.unwrap().is_none()
        );
        assert_eq!(metric_value(adapter, "adapter_kept_stores").await, 1);
        let kept = StoreDirectory::below(&adapter.data_dir()).kept();
        assert_eq!(
            read_stopped(Path::new(&kept[0])).unwrap().2.revision(),
            late
        );
    }
    assert_eq!(
        running.child("child"),
        process,
        "the adapter followed within its process"
    );

    // The old node returns while the new one is away.
    forgotten.stop().await.unwrap();
    new.node(0).kill9();
    old.node(0).start().unwrap();
    running.stop().await.unwrap();
    running.start().unwrap();
    wait_unready(&running, "cannot-continue", "older than").await;
    new.node(0).start().unwrap();
    let revision = wait_raised(&running, 1_000_000_000).await;

    // A replacement on the same node closes the journal under the running adapter.
    restore(&snapshot, &replacement);
    wait_raised(&running, revision + 100).await;
}
