//! One API server in each deployment.

use local_cluster::Deployment;
use local_cluster::kubernetes::Intervals;

use crate::support::{Stack, plane};

#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn an_api_server_works_on_an_adapter() {
    check_api_server(Stack::start(1).await).await;
}

#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn an_api_server_works_on_members() {
    let members = Deployment::drop_in(3).flags(["--watch-progress-notify-interval=5s"]);
    check_api_server(Stack::start_under(plane(), members).await).await;
}

async fn check_api_server(stack: Stack) {
    let server = stack
        .plane
        .api_server(0, &stack.storage(0), &Intervals::default())
        .unwrap();
    let ready = stack.plane.ready(&server).await.unwrap();
    println!("ready after {:.2} s", ready.as_secs_f64());
    stack.drive(&[&server], "load", &["--for=4s"]).await;
    stack.drive(&[&server], "waits", &["--count=100"]).await;
    stack.drive(&[&server], "compacted", &[]).await;
    // After all of the above, the API server's watch caches must not differ from the storage.
    stack.drive(&[&server], "caches", &[]).await;
    stack.stop(vec![server]).await;
}
