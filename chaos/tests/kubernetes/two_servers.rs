//! Two API servers, each on its own adapter, with one journal.

use std::time::Duration;

use journal_client::ReadJournal;
use local_cluster::kubernetes::Intervals;
use local_cluster::{Adapter, Signal};
use proto::Position;
use tokio::time::{Instant, sleep};

use crate::support::{Stack, TIMEOUT, adapters, plane};

#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn two_api_servers_survive_killed_adapters() {
    // Write checkpoints as often as possible. With the default, the load is too short to cause a checkpoint.
    let stack = Stack::start_under(plane(), adapters(2).flags(["--checkpoint-tail-bytes=100000"])).await;
    let first = stack.plane.api_server(0, &stack.storage(0), &Intervals::default()).unwrap();
    stack.plane.ready(&first).await.unwrap();
    let second = stack.plane.api_server(1, &stack.storage(1), &Intervals::default()).unwrap();
    stack.plane.ready(&second).await.unwrap();
    let both = [&first, &second];

    let load = stack.plane.driver(&both, "load", &["--for=70s", "--within=5m"]).unwrap();
    load.wait_for("loading", TIMEOUT).await.unwrap();
    // An adapter must be able to start with an empty directory even if the journal no longer has its first entries. So
    // wait until the journal is trimmed, and then restart an adapter without its directory.
    let journal = stack.deployment.cluster().journal("kubernetes").await.unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while !journal.describe().await.is_ok_and(|description| description.start > Position(1)) {
        assert!(Instant::now() < deadline, "the journal is not trimmed; {}", stack.deployment[0].log_end());
        sleep(Duration::from_millis(100)).await;
    }
    stack.deployment[0].wipe().unwrap();
    kill_and_restart(&stack.deployment[0], Duration::ZERO).await;
    sleep(Duration::from_secs(6)).await;
    kill_and_restart(&stack.deployment[0], Duration::from_secs(2)).await;
    sleep(Duration::from_secs(6)).await;
    kill_and_restart(&stack.deployment[1], Duration::ZERO).await;
    match load.finish().await {
        Ok(output) => print!("{output}"),
        Err(error) => stack.panic_with_logs(&both, error),
    }
    stack.drive(&both, "caches", &[]).await;
    stack.drive(&both, "smoke", &["--only=watch"]).await;
    stack.stop(vec![first, second]).await;
}

/// The test kills each adapter process, but not its supervisor. The supervisor keeps the client connections open and
/// forwards the clients to the other adapter, so no read of an API server may fail.
#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn an_api_server_fails_over_to_the_other_adapter() {
    let stack = Stack::start(2).await;
    let first = stack.plane.api_server(0, &stack.storage(0), &Intervals::default()).unwrap();
    stack.plane.ready(&first).await.unwrap();
    let second = stack.plane.api_server(1, &stack.storage(1), &Intervals::default()).unwrap();
    stack.plane.ready(&second).await.unwrap();
    let both = [&first, &second];

    let load = stack.plane.driver(&both, "load", &["--for=50s", "--within=4m", "--all-reads"]).unwrap();
    load.wait_for("loading", TIMEOUT).await.unwrap();
    for adapter in stack.deployment.iter() {
        sleep(Duration::from_secs(5)).await;
        adapter.kill_child("child").unwrap();
        sleep(Duration::from_secs(5)).await;
        // Restart the adapter as for an upgrade: its clients fail over, and return.
        adapter.send(Signal::HangUp);
        sleep(Duration::from_secs(14)).await;
    }
    match load.finish().await {
        Ok(output) => print!("{output}"),
        Err(error) => stack.panic_with_logs(&both, error),
    }
    stack.drive(&both, "caches", &[]).await;
    stack.stop(vec![first, second]).await;
}

async fn kill_and_restart(adapter: &Adapter, pause: Duration) {
    adapter.kill9();
    sleep(pause).await;
    let begun = Instant::now();
    adapter.start().unwrap();
    adapter.wait_ready().await.unwrap();
    println!("{} was killed, and ready again {:.2} s after its start", adapter.name(), begun.elapsed().as_secs_f64());
}
