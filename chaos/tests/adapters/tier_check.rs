//! `etcd-adapter tier check`, with a hundredth of the smallest tier.

use std::path::Path;
use std::process::Stdio;

use local_cluster::{Cluster, sibling_program};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::support::{Deployment, TIMEOUT};

fn check(cluster: &Cluster, dir: &Path) -> Command {
    let mut command = Command::new(sibling_program("etcd-adapter").unwrap());
    command.args(["tier", "check", "small", "--divide-by=100", "--duration=1s", "--data-dir"]).arg(dir);
    command.arg(format!("--journal-endpoints={}", cluster.endpoints().join(","))).kill_on_drop(true);
    command
}

/// Starts a check, and returns once its load runs.
async fn under_load(cluster: &Cluster, dir: &Path) -> Child {
    let mut child = check(cluster, dir).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.as_mut().unwrap()).lines();
    while !lines.next_line().await.unwrap().expect("the check has ended early").starts_with("Compacting") {}
    child
}

async fn journals(cluster: &Cluster) -> Vec<String> {
    cluster.client().unwrap().admin().list().await.unwrap().into_iter().map(|journal| journal.name).collect()
}

#[tokio::test]
#[ignore = "run by `make soak`"]
async fn a_check_passes_after_a_killed_one_and_leaves_nothing() {
    let deployment = Deployment::on_a_journal(0).await;
    let (cluster, dir) = (deployment.cluster.as_ref().unwrap(), tempfile::tempdir().unwrap());
    cluster.create_adapters_journal().await.unwrap();
    let before = journals(cluster).await;
    under_load(cluster, dir.path()).await.kill().await.unwrap();
    assert_ne!(journals(cluster).await, before);

    let output = check(cluster, dir.path()).output().await.unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    assert!(printed.ends_with("This hardware holds 1/100 of the tier small.\n"), "{printed}");
    assert_eq!(journals(cluster).await, before);
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    deployment.stop().await;
}

#[tokio::test]
async fn a_check_refuses_a_cluster_in_use_and_cleans_up_if_stopped() {
    let deployment = Deployment::on_a_journal(1).await;
    let (cluster, dir) = (deployment.cluster.as_ref().unwrap(), tempfile::tempdir().unwrap());
    let before = journals(cluster).await;
    let refused = check(cluster, dir.path()).output().await.unwrap();
    let why = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && why.contains("the cluster is in use"), "{why}");

    assert!(!deployment.adapters[0].stop(TIMEOUT).await);
    let mut child = under_load(cluster, dir.path()).await;
    assert!(Command::new("kill").args(["-INT", &child.id().unwrap().to_string()]).status().await.unwrap().success());
    assert_eq!(child.wait().await.unwrap().code(), Some(1));
    assert_eq!(journals(cluster).await, before);
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    deployment.stop().await;
}
