//! A client that knows one address is served by another adapter while its own cannot serve.

use local_cluster::{Deployment, sibling_program};
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{DefragmentRequest, HashKvRequest, StatusRequest};
use tonic::Code;

use crate::support::{metric_value, wait_until};

#[tokio::test]
async fn the_clients_of_a_dead_adapter_are_served_by_the_other() {
    let deployment = Deployment::separate(2).prepare().await.unwrap();
    let (first, program) = (&deployment[0], deployment.dir().join("etcd-adapter"));
    let install = || std::os::unix::fs::symlink(sibling_program("etcd-adapter").unwrap(), &program).unwrap();
    install();
    first.set_program(program.clone());
    deployment.start().await.unwrap();
    let has_standby = async || metric_value(first, "adapter_standby_adapters").await == 1;
    wait_until("the other adapter is available as a standby", has_standby).await;
    let mut client = first.client();
    let before = client.put("key", "before").await.unwrap();

    // Without its program, the adapter process cannot start again.
    std::fs::remove_file(&program).unwrap();
    first.kill_child("child").unwrap();
    wait_until("the same address answers again", async || client.get("key").await.is_ok()).await;
    assert_eq!(client.get("key").await.unwrap(), Some(("before".into(), before)));
    let mut maintenance = MaintenanceClient::new(client.channel.clone());
    for refused in [
        maintenance.status(StatusRequest {}).await.map(drop),
        maintenance.hash_kv(HashKvRequest::default()).await.map(drop),
        maintenance.defragment(DefragmentRequest {}).await.map(drop),
    ] {
        assert_eq!(refused.map_err(|status| status.code()), Err(Code::Unavailable), "the other adapter has answered");
    }
    let during = client.put("key", "during").await.unwrap();

    install();
    first.wait_ready().await.unwrap();
    assert_eq!(first.client().get("key").await.unwrap(), Some(("during".into(), during)));
    wait_until("the supervisor reports the forwarded client", async || {
        metric_value(first, "adapter_clients_forwarded_total").await > 0
    })
    .await;
    deployment.stop().await.unwrap();
}
