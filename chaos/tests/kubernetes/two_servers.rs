//! Two API servers, each on its own adapter, with one journal.

use std::time::Duration;

use journal_client::ReadJournal;
use local_cluster::kubernetes::Intervals;
use local_cluster::{Adapter, Signal, let_pass};
use proto::Position;

use crate::support::{Stack, adapters, plane};

#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn two_api_servers_survive_killed_adapters() {
    // Write checkpoints as often as possible. With the default, the load is too short to cause a
    // checkpoint.
    let stack = Stack::start_under(
        plane(),
        adapters(2).flags(["--checkpoint-tail-bytes=100000"]),
    )
    .await;
    let first = stack
        .plane
        .api_server(0, &stack.storage(0), &Intervals::default())
        .unwrap();
    stack.plane.ready(&first).await.unwrap();
    let second = stack
        .plane
        .api_server(1, &stack.storage(1), &Intervals::default())
        .unwrap();
    stack.plane.ready(&second).await.unwrap();
    let both = [&first, &second];

    let load = stack
        .plane
        .driver(&both, "load", &["--for=70s", "--within=5m"])
        .unwrap();
    load.wait_for("loading").await.unwrap();
    // An adapter must be able to start with an empty directory even if the journal no longer has
    // its first entries. So wait until the journal is trimmed, and then restart an adapter without
    // its directory.
    let journal = stack
        .deployment
        .cluster()
        .journal("kubernetes")
        .await
        .unwrap();
    let is_trimmed = async || {
        journal
            .describe()
            .await
            .is_ok_and(|description| description.start > Position(1))
    };
    stack.deployment[0]
        .wait_until("trimming the journal", is_trimmed)
        .await
        .unwrap();
    stack.deployment[0].wipe().unwrap();
    kill_and_restart(&stack.deployment[0], Duration::ZERO).await;
    let_pass(
        Duration::from_secs(6),
        "the load runs before the next fault",
    )
    .await;
    kill_and_restart(&stack.deployment[0], Duration::from_secs(2)).await;
    let_pass(
        Duration::from_secs(6),
        "the load runs before the next fault",
    )
    .await;
    kill_and_restart(&stack.deployment[1], Duration::ZERO).await;
    match load.finish().await {
        Ok(output) => print!("{output}"),
        Err(error) => stack.panic_with_logs(&both, error),
    }
    stack.drive(&both, "caches", &[]).await;
    stack.stop(vec![first, second]).await;
}

/// The test kills each adapter process, but not its supervisor. The supervisor keeps the client
/// connections open and forwards the clients to the other adapter, so no read of an API server may
/// fail.
#[tokio::test]
#[ignore = "make test-kubernetes"]
async fn an_api_server_fails_over_to_the_other_adapter() {
    let stack = Stack::start(2).await;
    let first = stack
        .plane
        .api_server(0, &stack.storage(0), &Intervals::default())
        .unwrap();
    stack.plane.ready(&first).await.unwrap();
    let second = stack
        .plane
        .api_server(1, &stack.storage(1), &Intervals::default())
        .unwrap();
    stack.plane.ready(&second).await.unwrap();
    let both = [&first, &second];

    let load = stack
        .plane
        .driver(&both, "load", &["--for=50s", "--within=4m", "--all-reads"])
        .unwrap();
    load.wait_for("loading").await.unwrap();
    for adapter in stack.deployment.iter() {
        let_pass(
            Duration::from_secs(5),
            "the load runs before the next fault",
        )
        .await;
        adapter.kill_child("child").unwrap();
        let_pass(
            Duration::from_secs(5),
            "the load runs before the next fault",
        )
        .await;
        // Restart the adapter as for an upgrade: its clients fail over, and return.
        adapter.send(Signal::HangUp);
        let_pass(
            Duration::from_secs(14),
            "the load runs before the next fault",
        )
        .await;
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
    let_pass(pause, "the length of the outage").await;
    adapter.start().unwrap();
    adapter.wait_ready().await.unwrap();
}
