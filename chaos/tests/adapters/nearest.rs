//! Adapters in three zones read from their zone's node, too, while nodes stop and start.

use std::time::Duration;

use local_cluster::{Adapter, Deployment, Options, eventually};

#[tokio::test]
async fn reads_through_the_nearest_node_are_never_stale() {
    let deployment = in_zones(3).await;
    eventually("two adapters have a follower in their zone", async || {
        near_readers(&deployment) >= 2
    })
    .await
    .unwrap();
    read_while_nodes_restart(&deployment).await;
    deployment.stop().await.unwrap();
}

#[tokio::test]
async fn among_five_voters_adapters_read_from_the_leader_alone() {
    let deployment = in_zones(5).await;
    read_while_nodes_restart(&deployment).await;
    // For a moment, an adapter may take a node that was just elected for a near follower.
    eventually("no adapter reads from a follower", async || {
        near_readers(&deployment) == 0
    })
    .await
    .unwrap();
    deployment.stop().await.unwrap();
}

/// Each node has a zone of its own, and the first three zones have an adapter.
async fn in_zones(nodes: usize) -> Deployment {
    let options = Options {
        nodes: Some(nodes),
        ..Options::default()
    };
    Deployment::standalone(3)
        .nodes(options)
        .zones(Duration::from_millis(10))
        .start()
        .await
        .unwrap()
}

/// How many adapters read from a follower now.
fn near_readers(deployment: &Deployment) -> usize {
    let reads_near = |adapter: &&Adapter| {
        let log = adapter.log_text();
        log.rfind("a near follower") > log.rfind("the leader alone")
    };
    deployment.iter().filter(reads_near).count()
}

/// Kills and starts each node in turn. Every put must be visible in the next zone at once.
async fn read_while_nodes_restart(deployment: &Deployment) {
    let cluster = deployment.cluster();
    let mut clients = [0, 1, 2].map(|number| deployment.client(number));
    let mut written = 0;
    for node in cluster.nodes() {
        for gone in [true, false] {
            if gone {
                node.kill9();
            } else {
                node.start().unwrap();
                cluster.wait_ready().await.unwrap();
            }
            for _ in 0..30 {
                written += 1;
                let revision = clients[written % 3]
                    .put("nearest", written.to_string())
                    .await
                    .unwrap();
                let (value, found) = clients[(written + 1) % 3]
                    .get("nearest")
                    .await
                    .unwrap()
                    .unwrap();
                assert_eq!(
                    (&value[..], found),
                    (written.to_string().as_bytes(), revision)
                );
            }
        }
    }
}
