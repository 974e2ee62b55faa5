//! Adapters in three zones read from their zone's node, too, while nodes stop and start.

use std::time::Duration;

use local_cluster::{Adapter, Options};

use crate::support::{Deployment, TIMEOUT};

#[tokio::test]
async fn reads_through_the_nearest_node_are_never_stale() {
    let options = Options { zones: Some(Duration::from_millis(10)), ..Options::default() };
    let deployment = Deployment::on(options, 3, |_| Vec::new()).await;
    let cluster = deployment.cluster.as_ref().unwrap();
    let reads_near = |adapter: &&Adapter| std::fs::read_to_string(adapter.log()).unwrap().contains("a near follower");
    let found = async {
        while deployment.adapters.iter().filter(reads_near).count() < 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, found).await.expect("two adapters have a follower in their zone");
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
                let revision = clients[written % 3].put("nearest", written.to_string()).await.unwrap();
                let (value, found) = clients[(written + 1) % 3].get("nearest").await.unwrap().unwrap();
                assert_eq!((&value[..], found), (written.to_string().as_bytes(), revision));
            }
        }
    }
    deployment.stop().await;
}
