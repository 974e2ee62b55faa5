//! The history of the nodes: a deletion can be undone although the journal is trimmed past it.
//! The simulation's scenario `history` adds faults, and an archiver that starts late.

use std::sync::Arc;

use journal_client::{Cluster, ReadJournal, TcpConnector};
use local_cluster::{Deployment, Setup, Timers, eventually, run};
use proto::etcd::DeleteRangeRequest;

use crate::support::noise;

/// Runs `etcd-adapter`, and returns its exit code and all that it has printed.
fn tool(deployment: &Deployment, args: &[&str]) -> (Option<i32>, String) {
    let output = deployment.tool("etcd-adapter", args).output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code(), printed)
}

/// Deletes a key, waits until the journal is trimmed past that, and reads the moment before it.
/// Returns the arguments of a restore of that moment.
async fn read_a_trimmed_moment(setup: Setup) -> (Deployment, [String; 4]) {
    let setup = setup.variable("ETCD_CHECKPOINT_TAIL_BYTES", "20000");
    let deployment = setup.start().await.unwrap();
    let connector = Arc::new(TcpConnector::new(None, false).unwrap());
    let settings = Timers::Calm.client_settings();
    let nodes = Cluster::new(deployment.journal_endpoints(), connector, settings).unwrap();
    let journal = nodes.journal(&"kubernetes".parse().unwrap()).await.unwrap();
    let mut client = deployment.client(0);
    client.put("victim", "precious").await.unwrap();
    let before = journal.check_tail().await.unwrap().tail;
    let delete = DeleteRangeRequest {
        key: "victim".into(),
        ..DeleteRangeRequest::default()
    };
    client.kv.delete_range(delete).await.unwrap();
    let after = journal.check_tail().await.unwrap().tail;
    // The filler is always the same, so that it makes the entries grow, but not the checkpoints.
    let filler = noise(8 << 10);
    eventually("the journal is trimmed past the deletion", async || {
        client.put("filler", filler.clone()).await.unwrap();
        journal.describe().await.unwrap().start > after
    })
    .await
    .unwrap();

    let endpoints = format!("--endpoints={}", deployment[0].endpoint());
    let (code, plan) = tool(&deployment, &["undelete", "victim", &endpoints]);
    assert!(code == Some(3) && plan.contains("1 to create"), "{plan}");
    let restore = [
        "restore".to_owned(),
        "--from=journal:kubernetes".to_owned(),
        format!("--at={before}"),
        format!("--file={}", deployment.path("before.db")),
    ];
    run(deployment.tool("etcd-adapter", &[]).args(&restore)).unwrap();
    let file = std::fs::read(deployment.path("before.db")).unwrap();
    assert!(file.windows(8).any(|bytes| bytes == b"precious"));
    std::fs::remove_file(deployment.path("before.db")).unwrap();

    eventually("the status shows the reach", async || {
        let (_, status) = tool(&deployment, &["status", &endpoints]);
        status.contains("The history of kubernetes reaches back ")
    })
    .await
    .unwrap();
    (deployment, restore)
}

#[tokio::test]
async fn standalone_nodes_keep_a_trimmed_deletion() {
    read_a_trimmed_moment(Deployment::standalone(1)).await;
}

#[tokio::test]
async fn members_keep_a_trimmed_deletion_unless_told_not_to() {
    let (deployment, restore) = read_a_trimmed_moment(Deployment::drop_in(1)).await;
    deployment.set_variable("JOURNAL_HISTORY", "0");
    deployment[0].restart().await.unwrap();
    run(deployment.tool("etcd-adapter", &[]).args(&restore)).unwrap_err();
}
