//! Adapters read entries from the node that answers first, while nodes stop and start.

use local_cluster::Options;

use crate::support::Deployment;

#[tokio::test]
async fn reads_through_the_nearest_node_are_never_stale() {
    let deployment = Deployment::on(Options::default(), 2, |_| vec!["--tail-from=nearest".to_owned()]).await;
    let cluster = deployment.cluster.as_ref().unwrap();
    let (mut writer, mut reader) = (deployment.client(0), deployment.client(1));
    let mut written = 0;
    for node in cluster.nodes() {
        for gone in [true, false] {
            if gone {
                node.kill9();
            } else {
                node.start().unwrap();
                cluster.wait_ready().await.unwrap();
            }
            for _ in 0..50 {
                written += 1;
                let revision = writer.put("nearest", written.to_string()).await.unwrap();
                let (value, found) = reader.get("nearest").await.unwrap().unwrap();
                assert_eq!((&value[..], found), (written.to_string().as_bytes(), revision));
            }
        }
    }
    deployment.stop().await;
}
