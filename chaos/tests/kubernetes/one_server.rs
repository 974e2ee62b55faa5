//! One API server on one adapter.

use local_cluster::kubernetes::Intervals;

use crate::support::Stack;

#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn an_api_server_works_on_an_adapter() {
    let stack = Stack::start(1).await;
    let server = stack
        .plane
        .api_server(0, &stack.storage(0), &Intervals::default())
        .unwrap();
    let ready = stack.plane.ready(&server).await.unwrap();
    println!("ready after {:.2} s", ready.as_secs_f64());
    stack.drive(&[&server], "smoke", &[]).await;
    stack.drive(&[&server], "compacted", &[]).await;
    // After all of the above, the API server's watch caches must not differ from the storage.
    stack.drive(&[&server], "caches", &[]).await;
    stack.stop(vec![server]).await;
}
