//! An adapter's store may be the last copy of the data. The adapter never replaces it by an empty
//! or an older state, hands it out as a snapshot, and follows only a journal that was published as
//! the replacement of its own.

use std::path::Path;
use std::process::Command;

use etcd_replica::directory::{StoreDirectory, read_stopped};
use etcd_replica::env::DataDirectory;
use local_cluster::{Adapter, Deployment, Options, PATIENCE, eventually, run};
use proto::etcd::auth_client::AuthClient;
use proto::etcd::cluster_client::ClusterClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::*;
use tonic::{Code, Request, Status};

use crate::support::metric_value;

const VALUE: &str = "a value that only one store still holds";

/// One node is enough, because these tests lose all nodes at once. Its segments are small, because
/// a restart reads them to their end.
fn one_node() -> Options {
    let flags = vec!["--segment-size=4MiB".into(), "--entry-max=2MiB".into()];
    Options {
        nodes: Some(1),
        flags,
        ..Options::default()
    }
}

async fn page(adapter: &Adapter, path: &str) -> String {
    adapter
        .page(path)
        .await
        .map(|page| page.body)
        .unwrap_or_default()
}

/// Waits until `/readyz` fails with this trouble and this advice.
async fn wait_unready(adapter: &Adapter, trouble: &str, advice: &str) {
    eventually(
        &format!("{} reports {trouble} and {advice}", adapter.name()),
        async || {
            let page = page(adapter, "/readyz").await;
            assert!(adapter.runs(), "{}", adapter.log_end());
            page.contains(&format!("failed: {trouble}: ")) && page.contains(advice)
        },
    )
    .await
    .unwrap();
}

fn with_token<T>(message: T, token: &str) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("token", token.parse().unwrap());
    request
}

async fn log_in(adapter: &Adapter, password: &str) -> Result<String, Status> {
    let request = AuthenticateRequest {
        name: "root".into(),
        password: password.into(),
    };
    let mut auth = AuthClient::new(adapter.client().channel);
    let answer = tokio::time::timeout(PATIENCE, auth.authenticate(request))
        .await
        .expect("the adapter must answer");
    Ok(answer?.into_inner().token)
}

/// Does what `etcdctl --user root snapshot save` does, and checks what else the token permits.
async fn assert_snapshot_for_root_only(adapter: &Adapter) {
    assert_eq!(
        log_in(adapter, "wrong").await.unwrap_err().code(),
        Code::InvalidArgument
    );
    let token = log_in(adapter, "secret").await.unwrap();
    let mut client = adapter.client();
    let mut maintenance = MaintenanceClient::new(client.channel.clone());
    let mut pieces = maintenance
        .snapshot(with_token(SnapshotRequest {}, &token))
        .await
        .unwrap()
        .into_inner();
    let mut file = Vec::new();
    while let Some(piece) = pieces.message().await.unwrap() {
        file.extend_from_slice(&piece.blob);
    }
    assert!(
        file.windows(VALUE.len())
            .any(|bytes| bytes == VALUE.as_bytes())
    );
    let status = maintenance
        .status(with_token(StatusRequest {}, &token))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((status.header.unwrap().revision, status.leader), (2, 0));

    maintenance
        .snapshot(SnapshotRequest {})
        .await
        .expect_err("a snapshot needs a token");
    maintenance
        .snapshot(with_token(SnapshotRequest {}, &format!("{token}0")))
        .await
        .expect_err("a forged token");
    let read = RangeRequest {
        key: "key".into(),
        serializable: true,
        ..Default::default()
    };
    client
        .kv
        .range(with_token(read, &token))
        .await
        .expect_err("the token is good for nothing else");
}

#[tokio::test]
async fn the_last_copy_is_kept_and_handed_out_after_all_disks_are_lost() {
    let deployment = Deployment::separate(1)
        .nodes(one_node())
        .flags(["--bcrypt-cost=4"])
        .start()
        .await
        .unwrap();
    let adapter = &deployment[0];
    let cluster = deployment.cluster();
    let mut client = deployment.client(0);
    client.put("key", VALUE).await.unwrap();
    let mut auth = AuthClient::new(client.channel.clone());
    let root = || "root".to_owned();
    auth.user_add(AuthUserAddRequest {
        name: root(),
        password: "secret".into(),
        ..Default::default()
    })
    .await
    .unwrap();
    auth.user_grant_role(AuthUserGrantRoleRequest {
        user: root(),
        role: root(),
    })
    .await
    .unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();

    cluster.node(0).kill9();
    eventually("the adapter has no journal", async || {
        page(adapter, "/metrics").await.contains("\"no-journal\"")
    })
    .await
    .unwrap();
    assert_snapshot_for_root_only(adapter).await;
    eventually("the store is flushed", async || {
        let applied = metric_value(adapter, "adapter_applied_position").await;
        applied > 1 && metric_value(adapter, "adapter_flushed_position").await >= applied
    })
    .await
    .unwrap();

    adapter.kill9();
    cluster.node(0).wipe().unwrap();
    cluster.node(0).start().unwrap();
    adapter.start().unwrap();
    wait_unready(adapter, "cannot-continue", "etcd-adapter recover").await;
    assert_snapshot_for_root_only(adapter).await;
    let endpoints = format!("--endpoints={}", adapter.endpoint());
    let shows_hash = |flags: &[&str]| {
        let mut status = deployment.tool("etcd-adapter", &["status", &endpoints]);
        let output = status.args(flags).output().unwrap();
        String::from_utf8_lossy(&output.stdout).contains("STATE HASH")
    };
    assert!(shows_hash(&["--user=root:secret"]));
    assert!(!shows_hash(&[]));

    cluster.create_adapters_journal().await.unwrap();
    wait_unready(adapter, "cannot-continue", "is not a replacement").await;
    assert_snapshot_for_root_only(adapter).await;
}

#[tokio::test]
async fn no_empty_cluster_begins_where_one_has_existed() {
    let mut deployment = Deployment::separate(0)
        .nodes(one_node())
        .start()
        .await
        .unwrap();
    let [fresh, in_place_of_etcd, joining] = [(); 3].map(|()| deployment.add().unwrap());
    joining.set_flag("initial-cluster-state", "existing");
    std::fs::create_dir_all(in_place_of_etcd.data_dir().join("member/snap")).unwrap();
    deployment
        .iter()
        .for_each(|adapter| adapter.start().unwrap());
    wait_unready(
        &fresh,
        "no-journal",
        "journal create kubernetes --policy checkpointed",
    )
    .await;
    wait_unready(&in_place_of_etcd, "cannot-continue", "etcd-adapter import").await;
    fresh.stop().await.unwrap();

    deployment
        .cluster()
        .create_adapters_journal()
        .await
        .unwrap();
    wait_unready(&in_place_of_etcd, "cannot-continue", "is empty").await;
    wait_unready(&joining, "cannot-continue", "is empty").await;
    in_place_of_etcd.stop().await.unwrap();

    fresh.start().unwrap();
    joining.wait_ready().await.unwrap();
}

/// The nodes return on their volumes from before a restore, and a reboot has emptied the adapter's
/// data directory.
#[tokio::test]
async fn an_adapter_without_its_store_refuses_an_older_journal() {
    let deployment = Deployment::separate(1)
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
    let replacement = Deployment::separate(0)
        .nodes(one_node())
        .prepare()
        .await
        .unwrap();
    let deployment = Deployment::separate(2)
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

/// `kubeadm reset` removes the member, and the next `kubeadm join` needs an empty directory.
#[tokio::test]
async fn a_removed_member_leaves_its_data_directory_empty() {
    let deployment = Deployment::separate(2)
        .nodes(one_node())
        .start()
        .await
        .unwrap();
    let removed = &deployment[1];
    let status = MaintenanceClient::new(removed.channel())
        .status(StatusRequest {})
        .await
        .unwrap();
    let id = status.into_inner().header.unwrap().member_id;
    ClusterClient::new(deployment.client(0).channel)
        .member_remove(MemberRemoveRequest { id })
        .await
        .unwrap();
    for is_restarted in [false, true] {
        if is_restarted {
            removed.start().unwrap();
        }
        assert_eq!(
            removed.wait_end().await.unwrap().code(),
            Some(3),
            "{}",
            removed.log_end()
        );
        let left: Vec<_> = std::fs::read_dir(removed.data_dir())
            .unwrap()
            .map(|file| file.unwrap().file_name())
            .collect();
        assert!(left.is_empty(), "{left:?}");
    }
}
