//! Tests adapters with etcd's own Go client and the packages built on it: mutexes, elections,
//! transactional memory, ordering, namespaces, leasing, mirrors. Also tests them with clients in
//! Java, Python and Node.js.

use std::path::PathBuf;
use std::process::Command;

use local_cluster::{Deployment, peer};

#[tokio::test]
async fn etcds_client_packages_work_on_an_ephemeral_adapter() {
    try_all(Deployment::ephemeral().start().await.unwrap()).await;
}

#[tokio::test]
async fn etcds_client_packages_work_on_a_real_journal() {
    try_all(Deployment::standalone(1).start().await.unwrap()).await;
}

async fn try_all(deployment: Deployment) {
    let Some(program) = peer("clients") else {
        return;
    };
    let mut command = Command::new(program);
    command.args(["--endpoints", &deployment.endpoints().join(",")]);
    let status = tokio::task::spawn_blocking(move || command.status())
        .await
        .unwrap()
        .unwrap();
    assert!(status.success(), "{status}");
    deployment.stop().await.unwrap();
}

/// Tests jetcd, and OkHttp's HTTP/2 client, which has its own flow control.
#[tokio::test]
async fn java_clients_work_on_a_real_journal() {
    try_peer("java", |classes| {
        let mut java = Command::new("java");
        java.arg("-cp").arg(classes).arg("Clients");
        java
    })
    .await;
}

/// Tests the Python clients aetcd (gRPC) and etcd3gw (JSON).
#[tokio::test]
async fn python_clients_work_on_a_real_journal() {
    try_peer("python", Command::new).await;
}

/// Tests the Node.js clients etcd3 (gRPC) and `fetch` (JSON).
#[tokio::test]
async fn node_clients_work_on_a_real_journal() {
    try_peer("node", Command::new).await;
}

/// Builds a program of `chaos/peers`, and runs it with the address of an adapter. The program's
/// build script prints the path of what it built, and `command` turns that path into a command
/// line.
async fn try_peer(name: &str, command: impl Fn(PathBuf) -> Command) {
    let Some(printed) = peer(name) else { return };
    let deployment = Deployment::standalone(1).start().await.unwrap();
    let mut command = command(printed);
    command.arg(deployment[0].endpoint().to_string());
    let status = tokio::task::spawn_blocking(move || command.status())
        .await
        .unwrap()
        .unwrap();
    assert!(status.success(), "{status}");
    deployment.stop().await.unwrap();
}
