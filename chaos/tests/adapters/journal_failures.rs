//! Failures of the journal's nodes: every write of the adapters still happens exactly once.

use std::time::Duration;

use local_cluster::{Deployment, NodeThreads, Recorder, Workload, eventually, let_pass};

/// Four clients for each adapter write as fast as they can. They wait longer than an adapter's
/// request timeout.
fn record(deployment: &Deployment) -> Recorder {
    let workload = Workload {
        clients: 4,
        pause: Duration::ZERO,
        timeout: Duration::from_secs(60),
        ..Workload::default()
    };
    Recorder::start(deployment, workload).comparing_status(deployment)
}

/// Waits until the clients have 200 more acknowledgements.
async fn wait_for_writes(recorder: &Recorder) {
    let enough = recorder.acknowledged() + 200;
    eventually("the clients write", async || {
        recorder.acknowledged() >= enough
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn killing_the_journals_leader_fails_and_repeats_no_write() {
    let setup = Deployment::standalone(2).threads(NodeThreads::ByCores);
    let deployment = setup.start().await.unwrap();
    let cluster = deployment.cluster();
    let journal = cluster
        .client()
        .unwrap()
        .journal(&"kubernetes".parse().unwrap())
        .await
        .unwrap()
        .id();
    let recorder = record(&deployment);
    for _ in 0..2 {
        wait_for_writes(&recorder).await;
        let leader = cluster.leader_of(journal).await.unwrap();
        cluster.node(leader).kill9();
        wait_for_writes(&recorder).await;
        cluster.node(leader).start().unwrap();
        cluster.wait_ready().await.unwrap();
    }
    let written = recorder.check(&deployment).await.unwrap();
    let longest = written.longest_call();
    println!("    {written}; the longest took {longest:?}");
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn an_outage_of_the_journal_loses_and_repeats_no_write() {
    let deployment = Deployment::standalone(1).start().await.unwrap();
    let cluster = deployment.cluster();
    let recorder = record(&deployment);
    wait_for_writes(&recorder).await;
    cluster.node(0).kill9();
    cluster.node(1).kill9();
    let_pass(
        Duration::from_secs(10),
        "the outage outlasts the request timeout",
    )
    .await;
    cluster.node(0).start().unwrap();
    cluster.node(1).start().unwrap();
    deployment.wait_ready().await.unwrap();
    let written = recorder.check(&deployment).await.unwrap();
    let longest = written.longest_call();
    println!("    {written}; the longest took {longest:?}");
    assert!(
        written.failed() > 0,
        "the requests have outwaited their timeout: {written}"
    );
    deployment.stop().await.unwrap();
}
