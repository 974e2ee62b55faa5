//! Which callers learn the names of keys from `etcd-adapter usage`.

use std::process::Command;

use local_cluster::{Deployment, Options, PATIENCE, get, run};
use proto::authpb::Permission;
use proto::authpb::permission::Type;
use proto::etcd::auth_client::AuthClient;
use proto::etcd::kv_client::KvClient;
use proto::etcd::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, AuthenticateRequest, PutRequest,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The tenant `alice` may use the keys below `/alice/`.
async fn only_root_learns_keys(deployment: Deployment) {
    let server = &deployment[0];
    let channel = deployment.client(0).channel;
    let mut auth = AuthClient::new(channel.clone());
    auth.role_add(AuthRoleAddRequest {
        name: "alice".into(),
    })
    .await
    .unwrap();
    let perm = Permission {
        perm_type: Type::Readwrite.into(),
        key: "/alice/".into(),
        range_end: "/alice0".into(),
    };
    auth.role_grant_permission(AuthRoleGrantPermissionRequest {
        name: "alice".into(),
        perm: Some(perm),
    })
    .await
    .unwrap();

    // This request is admitted, because authentication is still disabled. It reads the keys five
    // seconds later.
    let mut early = TcpStream::connect(server.endpoint()).await.unwrap();
    early
        .write_all(b"GET /adapter/usage?rates HTTP/1.0\r\n\r\n")
        .await
        .unwrap();
    for name in ["root", "alice"] {
        let user = AuthUserAddRequest {
            name: name.into(),
            password: "secret".into(),
            ..Default::default()
        };
        auth.user_add(user).await.unwrap();
        auth.user_grant_role(AuthUserGrantRoleRequest {
            user: name.into(),
            role: name.into(),
        })
        .await
        .unwrap();
    }
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let login = auth
        .authenticate(AuthenticateRequest {
            name: "root".into(),
            password: "secret".into(),
        })
        .await;
    let mut put = tonic::Request::new(PutRequest {
        key: "/payroll/\x1b[2Jbob".into(),
        ..Default::default()
    });
    put.metadata_mut()
        .insert("token", login.unwrap().into_inner().token.parse().unwrap());
    KvClient::new(channel).put(put).await.unwrap();

    let endpoints = format!("--endpoints={}", server.endpoint());
    let usage = |args: &[&str]| {
        let mut command = if deployment.has_nodes() {
            deployment.tool("etcd-adapter", &[])
        } else {
            Command::new(server.bin().join("etcd"))
        };
        run(command
            .args(["usage", &endpoints])
            .args(args)
            .env_remove("ETCDCTL_USER"))
    };
    let shown = usage(&["/", "--user=root:secret"]).unwrap();
    assert!(shown.contains(r"  /payroll/\x1b[2Jbob"), "{shown}");
    for args in [
        &["/"][..],
        &["/", "--user=alice:secret"],
        &["/alice/", "--user=alice:secret"],
    ] {
        let refusal = usage(args).unwrap_err();
        assert!(
            refusal.contains("role root") && !refusal.contains("payroll"),
            "{refusal}"
        );
    }
    let mut answer = String::new();
    early.read_to_string(&mut answer).await.unwrap();
    assert!(
        answer.starts_with("HTTP/") && !answer.contains("payroll"),
        "{answer}"
    );
    assert_eq!(server.page("/adapter/usage").await.unwrap().status, 404);
    for port in [server.endpoint(), server.metrics_endpoint()] {
        assert!(
            !get(port, "/metrics", PATIENCE)
                .await
                .unwrap()
                .body
                .contains("payroll")
        );
    }
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn an_adapter_names_keys_only_to_root() {
    let setup = Deployment::standalone(1).nodes(Options {
        nodes: Some(1),
        ..Options::default()
    });
    only_root_learns_keys(setup.flags(["--bcrypt-cost=4"]).start().await.unwrap()).await;
}

#[tokio::test]
async fn a_member_names_keys_only_to_root() {
    only_root_learns_keys(
        Deployment::drop_in(1)
            .flags(["--bcrypt-cost=4"])
            .start()
            .await
            .unwrap(),
    )
    .await;
}
