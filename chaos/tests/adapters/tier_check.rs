//! `chaos tier-check`, with a hundredth of the smallest tier.

use std::path::Path;
use std::process::Stdio;

use local_cluster::{Cluster, Deployment};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

fn check(deployment: &Deployment, dir: &Path, duration: &str) -> Command {
    let args = [
        "tier-check",
        "small",
        "--divide-by=100",
        "--duration",
        duration,
        "--data-dir",
    ];
    let mut command = Command::from(deployment.tool("chaos", &args));
    command.arg(dir).kill_on_drop(true);
    command
}

/// Starts a check, and returns once its load runs. The load lasts long enough that a signal always
/// meets it.
async fn under_load(deployment: &Deployment, dir: &Path) -> Child {
    let mut child = check(deployment, dir, "1m")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
    while !lines
        .next_line()
        .await
        .unwrap()
        .expect("the check has ended early")
        .starts_with("Compacting")
    {}
    child
}

async fn journals(cluster: &Cluster) -> Vec<String> {
    cluster
        .client()
        .unwrap()
        .admin()
        .list()
        .await
        .unwrap()
        .into_iter()
        .map(|journal| journal.name)
        .collect()
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn a_check_passes_after_a_killed_one_and_leaves_nothing() {
    let deployment = Deployment::standalone(0).start().await.unwrap();
    let cluster = deployment.cluster();
    let dir = tempfile::tempdir().unwrap();
    cluster.create_adapters_journal().await.unwrap();
    let before = journals(cluster).await;
    under_load(&deployment, dir.path())
        .await
        .kill()
        .await
        .unwrap();
    assert_ne!(journals(cluster).await, before);

    let output = check(&deployment, dir.path(), "1s").output().await.unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "{printed}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(
        printed.ends_with("This hardware holds 1/100 of the tier small.\n"),
        "{printed}"
    );
    assert_eq!(journals(cluster).await, before);
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn a_check_refuses_a_cluster_in_use_and_cleans_up_if_stopped() {
    let deployment = Deployment::standalone(1).start().await.unwrap();
    let cluster = deployment.cluster();
    let dir = tempfile::tempdir().unwrap();
    let before = journals(cluster).await;
    let refused = check(&deployment, dir.path(), "1s").output().await.unwrap();
    let why = String::from_utf8_lossy(&refused.stderr);
    assert!(
        !refused.status.success() && why.contains("the cluster is in use"),
        "{why}"
    );

    deployment[0].stop().await.unwrap();
    let mut child = under_load(&deployment, dir.path()).await;
    assert!(
        Command::new("kill")
            .args(["-INT", &child.id().unwrap().to_string()])
            .status()
            .await
            .unwrap()
            .success()
    );
    assert_eq!(child.wait().await.unwrap().code(), Some(1));
    assert_eq!(journals(cluster).await, before);
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    deployment.stop().await.unwrap();
}
