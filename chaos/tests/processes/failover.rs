//! A client that knows one address is served by another adapter while its own cannot serve.

use local_cluster::{Deployment, Options, Signal, eventually, sibling_program};
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::{DefragmentRequest, HashKvRequest, StatusRequest};
use tonic::Code;

use crate::support::metric_value;

#[tokio::test]
async fn the_clients_of_a_dead_adapter_are_served_by_the_other() {
    let deployment = Deployment::standalone(2).prepare().await.unwrap();
    let first = &deployment[0];
    let program = deployment.dir().join("etcd-adapter");
    let install =
        || std::os::unix::fs::symlink(sibling_program("etcd-adapter").unwrap(), &program).unwrap();
    install();
    first.set_program(program.clone());
    deployment.start().await.unwrap();
    let has_standby = async || metric_value(first, "adapter_standby_adapters").await == 1;
    eventually("the other adapter is available as a standby", has_standby)
        .await
        .unwrap();
    let mut client = first.client();
    let before = client.put("key", "before").await.unwrap();

    // Without its program, the adapter process cannot start again.
    std::fs::remove_file(&program).unwrap();
    first.kill_child("child").unwrap();
    eventually("the same address answers again", async || {
        client.get("key").await.is_ok()
    })
    .await
    .unwrap();
    assert_eq!(
        client.get("key").await.unwrap(),
        Some(("before".into(), before))
    );
    let mut maintenance = MaintenanceClient::new(client.channel.clone());
    for refused in [
        maintenance.status(StatusRequest {}).await.map(drop),
        maintenance
            .hash_kv(HashKvRequest::default())
            .await
            .map(drop),
        maintenance.defragment(DefragmentRequest {}).await.map(drop),
    ] {
        assert_eq!(
            refused.map_err(|status| status.code()),
            Err(Code::Unavailable),
            "the other adapter has answered"
        );
    }
    let during = client.put("key", "during").await.unwrap();

    install();
    first.wait_ready().await.unwrap();
    assert_eq!(
        first.client().get("key").await.unwrap(),
        Some(("during".into(), during))
    );
    eventually("the supervisor reports the forwarded client", async || {
        metric_value(first, "adapter_clients_forwarded_total").await > 0
    })
    .await
    .unwrap();
    deployment.stop().await.unwrap();
}

/// The supervisor is frozen while its next adapter process starts, so it cannot order that process
/// to accept clients.
#[tokio::test]
async fn an_adapter_is_ready_only_once_it_accepts_its_clients() {
    let options = Options {
        nodes: Some(1),
        ..Options::default()
    };
    let deployment = Deployment::standalone(1)
        .nodes(options)
        .start()
        .await
        .unwrap();
    let adapter = &deployment[0];
    let node = deployment.cluster().node(0);
    let supervisor = adapter.pid().unwrap();
    let says = async |text: &str| {
        adapter
            .page("/readyz")
            .await
            .is_ok_and(|it| it.status == 503 && it.body.contains(text))
    };
    node.kill9();
    adapter.kill_child("child").unwrap();
    adapter
        .wait_until("waiting for its journal", async || {
            says("waiting for the journal").await
        })
        .await
        .unwrap();

    Signal::Stop.send_to(supervisor);
    node.start().unwrap();
    adapter
        .wait_until("waiting for the order", async || {
            says("does not accept its clients yet").await
        })
        .await
        .unwrap();
    Signal::Continue.send_to(supervisor);
    adapter.wait_ready().await.unwrap();
    MaintenanceClient::new(adapter.channel())
        .status(StatusRequest {})
        .await
        .unwrap();
}
