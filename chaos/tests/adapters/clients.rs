//! Tests adapters with etcd's own Go client and the packages built on it: mutexes, elections, transactional memory,
//! ordering, namespaces, leasing, mirrors. Also tests them with clients in Java, Python and Node.js.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::support::Deployment;

#[tokio::test]
async fn etcds_client_packages_work_on_an_ephemeral_adapter() {
    try_all(Deployment::ephemeral().await).await;
}

#[tokio::test]
async fn etcds_client_packages_work_on_a_real_journal() {
    try_all(Deployment::on_a_journal(1).await).await;
}

async fn try_all(deployment: Deployment) {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let Some(program) = local_cluster::etcd::clients(repository).unwrap() else {
        local_cluster::skipped("the Go client cannot be built");
        return;
    };
    let endpoints: Vec<_> = deployment.adapters.iter().map(|adapter| adapter.endpoint().to_string()).collect();
    let mut command = Command::new(program);
    command.args(["--endpoints", &endpoints.join(",")]);
    let status = tokio::task::spawn_blocking(move || command.status()).await.unwrap().unwrap();
    assert!(status.success(), "{status}");
    deployment.stop().await;
}

/// Tests jetcd, and OkHttp's HTTP/2 client, which has its own flow control.
#[tokio::test]
async fn java_clients_work_on_a_real_journal() {
    try_peer("java", |classes| {
        let mut java = Command::new("java");
        java.args(["-cp", &classes, "Clients"]);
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

/// Builds a program of `chaos/peers`, and runs it with the address of an adapter. The program's build script prints the
/// path of what it built, and `command` turns that path into a command line.
async fn try_peer(peer: &str, command: impl Fn(String) -> Command) {
    let build = Path::new(env!("CARGO_MANIFEST_DIR")).join("peers").join(peer).join("build");
    let built = Command::new(build).stderr(Stdio::inherit()).output().unwrap();
    let printed = String::from_utf8(built.stdout).unwrap().trim().to_owned();
    if printed.is_empty() {
        return local_cluster::skipped(&format!("the clients of chaos/peers/{peer} cannot be installed"));
    }
    let deployment = Deployment::on_a_journal(1).await;
    let mut command = command(printed);
    command.arg(deployment.adapters[0].endpoint().to_string());
    let status = tokio::task::spawn_blocking(move || command.status()).await.unwrap().unwrap();
    assert!(status.success(), "{status}");
    deployment.stop().await;
}
