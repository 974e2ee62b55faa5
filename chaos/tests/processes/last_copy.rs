//! An adapter's store may be the last copy of the data. The adapter never replaces it by an empty
//! state, and hands it out as a snapshot.

use local_cluster::{Adapter, Deployment, PATIENCE, eventually};
use proto::etcd::auth_client::AuthClient;
use proto::etcd::cluster_client::ClusterClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::*;
use tonic::{Code, Request, Status};

use crate::support::{metric_value, one_node, wait_unready};

const VALUE: &str = "a value that only one store still holds";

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
    let deployment = Deployment::standalone(1)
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
        let page = adapter.page("/metrics").await;
        page.is_ok_and(|page| page.body.contains("\"no-journal\""))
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
    let mut deployment = Deployment::standalone(0)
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

/// `kubeadm reset` removes the member, and the next `kubeadm join` needs an empty directory.
#[tokio::test]
async fn a_removed_member_leaves_its_data_directory_empty() {
    let deployment = Deployment::standalone(2)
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
