//! A node whose connections have threads of their own.

use local_cluster::{MainThreadHangs, Options, serving_threads};

use crate::support::ClusterTest;

#[tokio::test]
async fn a_leader_whose_raft_thread_hangs_is_replaced() {
    let hangs = MainThreadHangs::build().unwrap();
    let mut test = ClusterTest::begin_with(Options {
        environment: hangs.variables().into(),
        ..Options::default()
    })
    .await;
    let old = test.leader().await;
    let pid = test.cluster.node(old).pid().unwrap();
    assert_eq!(serving_threads(pid), 2);

    hangs.hang(pid).unwrap();
    test.wait_for_other_leader(old).await;
    test.wait_for_appends().await;
    hangs.release(pid).unwrap();
    test.cluster.wait_ready().await.unwrap();
    test.end().await;
    test.assert_same_entries_on(old).await;
}
