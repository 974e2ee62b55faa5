//! The leader of a journal, or an adapter, is killed during writes, and starts again.

use std::time::Duration;

use local_cluster::{Deployment, Recorder, Workload};

use crate::nodes::ClusterTest;

#[tokio::test]
async fn a_killed_leader_loses_no_acknowledged_entry() {
    let mut test = ClusterTest::begin().await;
    for _ in 0..2 {
        let leader = test.cluster.node(test.leader().await);
        leader.kill9();
        test.wait_for_appends().await;
        leader.start().unwrap();
        test.cluster.wait_ready().await.unwrap();
    }
    test.end().await;
    for number in 0..3 {
        test.assert_same_entries_on(number).await;
    }
}

#[tokio::test]
async fn a_killed_adapter_loses_no_acknowledged_write() {
    let deployment = Deployment::standalone(1).start().await.unwrap();
    let adapter = &deployment[0];
    for _ in 0..3 {
        let recorder = Recorder::start(
            &deployment,
            Workload {
                clients: 8,
                pause: Duration::ZERO,
                ..Workload::default()
            },
        );
        recorder.wait_for_write(adapter).await.unwrap();
        adapter
            .wait_until("under load", async || recorder.acknowledged() >= 80)
            .await
            .unwrap();
        adapter.kill9();
        let written = recorder.end().await;
        adapter.restart().await.unwrap();
        written.check(adapter).await.unwrap();
    }
    deployment.stop().await.unwrap();
}
