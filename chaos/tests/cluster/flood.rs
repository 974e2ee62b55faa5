//! A client that keeps thousands of requests in flight, each of which costs the node CPU time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use journal_client::transport::{ChannelOptions, channel};
use local_cluster::{Cluster, NodeThreads, Options, let_pass};
use tonic::body::Body;
use tower::ServiceExt;

use crate::support::{FromAnotherAddress, append};

const CONNECTIONS: usize = 100;
const REQUESTS_PER_CONNECTION: usize = 200;
const LENGTH: Duration = Duration::from_secs(6);

/// Requests the metrics of a node again and again for [`LENGTH`]. Returns the number of answers.
#[tokio::main(flavor = "current_thread")]
async fn flood(address: String) -> usize {
    let answers = Arc::new(AtomicUsize::new(0));
    for _ in 0..CONNECTIONS {
        let channel = channel(
            &address,
            Arc::new(FromAnotherAddress),
            &ChannelOptions::default(),
        )
        .unwrap();
        for _ in 0..REQUESTS_PER_CONNECTION {
            let channel = channel.clone();
            let answers = answers.clone();
            tokio::spawn(async move {
                loop {
                    let request = http::Request::get("/metrics").body(Body::empty()).unwrap();
                    let answer = channel.clone().oneshot(request).await;
                    answers.fetch_add(
                        answer.is_ok_and(|it| it.status().is_success()).into(),
                        Ordering::Relaxed,
                    );
                }
            });
        }
    }
    let_pass(LENGTH, "the length of the flood").await;
    answers.load(Ordering::Relaxed)
}

#[tokio::test]
async fn a_flood_of_requests_at_the_leader_stops_no_append() {
    appends_go_on_beside_a_flood(NodeThreads::Serving).await;
}

#[tokio::test]
async fn a_flood_at_a_leader_with_one_thread_stops_no_append() {
    appends_go_on_beside_a_flood(NodeThreads::Single).await;
}

async fn appends_go_on_beside_a_flood(threads: NodeThreads) {
    let options = Options {
        threads,
        ..Options::default()
    };
    let cluster = Cluster::start(options).await.unwrap();
    let journal = cluster.journal("flooded").await.unwrap();
    append(&journal, "before").await.unwrap();
    let leader = cluster.leader_of(journal.id()).await.unwrap();

    let address = cluster.node(leader).endpoint().to_string();
    let flooding = std::thread::spawn(|| flood(address));
    while !flooding.is_finished() {
        append(&journal, "meanwhile").await.unwrap();
    }
    let answers = flooding.join().unwrap();
    println!("    {answers} requests of the flood were answered");
    assert!(answers > 0, "the node did not serve the flood");
    assert_eq!(
        cluster.leader_of(journal.id()).await.unwrap(),
        leader,
        "the followers missed heartbeats"
    );
}
