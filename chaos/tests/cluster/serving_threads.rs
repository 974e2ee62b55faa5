//! A node whose connections have threads of their own.

use std::sync::Arc;
use std::time::Duration;

use journal_client::transport::{ChannelOptions, channel};
use local_cluster::{MainThreadHangs, Options, eventually, serving_threads};
use tonic::body::Body;
use tower::ServiceExt;

use crate::support::ClusterTest;

/// Every detector must see a frozen node. So an open connection must not even answer pings.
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
    let pinging = ChannelOptions {
        keep_alive_interval: Duration::from_millis(100),
        keep_alive_timeout: Duration::from_secs(1),
        ..ChannelOptions::default()
    };
    let address = test.cluster.node(old).endpoint().to_string();
    let connector = Arc::new(test.cluster.connector().unwrap());
    let channel = channel(&address, connector, &pinging).unwrap();
    let is_answered = async || {
        let request = http::Request::get("/livez").body(Body::empty()).unwrap();
        channel.clone().oneshot(request).await.is_ok()
    };
    eventually("the connection is open", is_answered)
        .await
        .unwrap();

    hangs.hang(pid).unwrap();
    // The call has no deadline of its own, so only an unanswered ping can end it.
    let has_failed = async || !is_answered().await;
    eventually("a call fails", has_failed).await.unwrap();
    test.wait_for_other_leader(old).await;
    test.wait_for_appends().await;
    hangs.release(pid).unwrap();
    test.cluster.wait_ready().await.unwrap();
    test.end().await;
    test.assert_same_entries_on(old).await;
}
