//! Measures how long a consistent list takes right after a write. The list must include that write.

use std::time::Duration;

use local_cluster::Deployment;
use local_cluster::kubernetes::{Intervals, Storage};
use local_cluster::members::{Member, Program, stock};

use crate::support::{Stack, plane};

/// Long intervals for the API server's periodic work, so that this work does not compete with the
/// measurement for CPU.
fn quiet() -> Intervals {
    Intervals {
        compaction: Duration::from_secs(300),
        comparison: Duration::from_secs(300),
    }
}

#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn a_consistent_list_after_a_write_is_fast() {
    let stack = Stack::start(1).await;
    let server = stack
        .plane
        .api_server(0, &stack.storage(0), &quiet())
        .unwrap();
    stack.plane.ready(&server).await.unwrap();
    println!("an adapter on three journal nodes:");
    // A consistent list waits until a progress notification shows that the API server's watch cache
    // is up to date. The API server requests such a notification only every 100 ms. The p99 limit
    // can still be 50 ms, because an adapter sends the notification without being asked.
    stack.drive(&[&server], "lists", &["--p99=50ms"]).await;
    stack.stop(vec![server]).await;
}

/// Asserts nothing about our code. It prints the same measurement for etcd, as the baseline for the
/// test above.
#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn the_same_list_on_etcd_for_comparison() {
    let stock = stock("3.7").expect("etcd can be built if Kubernetes can");
    let etcd = Deployment::members(3)
        .stock(stock)
        .start_as(Program::Stock)
        .await
        .unwrap();
    let plane = plane();
    let storage = Storage {
        endpoints: etcd.iter().map(Member::client_url).collect(),
        certificate_files: None,
    };
    let server = plane.api_server(0, &storage, &quiet()).unwrap();
    let ready = plane.ready(&server).await.unwrap();
    println!(
        "three members of etcd: ready after {:.2} s",
        ready.as_secs_f64()
    );
    print!(
        "{}",
        plane
            .drive(&[&server], "lists", &["--count=100"])
            .await
            .unwrap()
    );
    server.stop(Duration::from_secs(20)).await;
}
