//! A client that knows one address is served by another adapter while its own cannot serve.

use local_cluster::{Adapter, AdapterOptions, sibling_program};

use crate::support::{Client, Deployment, TIMEOUT, kill_child, metric_value, wait_until};

#[tokio::test]
async fn the_clients_of_a_dead_adapter_are_served_by_the_other() {
    let deployment = Deployment::on_a_journal(1).await;
    let (cluster, dir) = (deployment.cluster.as_ref().unwrap(), tempfile::tempdir().unwrap());
    let program = dir.path().join("etcd-adapter");
    let install = || std::os::unix::fs::symlink(sibling_program("etcd-adapter").unwrap(), &program).unwrap();
    install();
    let first = &Adapter::prepare(AdapterOptions {
        name: "first".into(),
        home: dir.path().to_owned(),
        store: None,
        client_port: cluster.adapter_port(1, 0),
        journal: cluster.endpoints(),
        program: Some(program.clone()),
        flags: Vec::new(),
    })
    .unwrap();
    first.start().unwrap();
    let has_standby = async || metric_value(first, "adapter_standby_adapters").await == 1;
    wait_until("the other adapter is available as a standby", has_standby).await;
    let mut client = Client::of(first);
    let before = client.put("key", "before").await.unwrap();

    // Without its program, the adapter process cannot start again.
    std::fs::remove_file(&program).unwrap();
    kill_child(first);
    wait_until("the same address answers again", async || client.get("key").await.is_ok()).await;
    assert_eq!(client.get("key").await.unwrap(), Some(("before".into(), before)));
    let during = client.put("key", "during").await.unwrap();

    install();
    first.wait_ready(TIMEOUT).await.unwrap();
    assert_eq!(Client::of(first).get("key").await.unwrap(), Some(("during".into(), during)));
    wait_until("the supervisor reports the forwarded client", async || {
        metric_value(first, "adapter_clients_forwarded_total").await > 0
    })
    .await;
    deployment.stop().await;
}
