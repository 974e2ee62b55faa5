//! A client that knows one address is served by another adapter while its own cannot serve.

use crate::support::{Deployment, TIMEOUT, kill_child, metric_value, wait_until};

#[tokio::test]
async fn the_clients_of_a_dead_adapter_are_served_by_the_other() {
    let deployment = Deployment::on_a_journal(2).await;
    let first = &deployment.adapters[0];
    let has_standby = async || metric_value(first, "adapter_standby_adapters").await == 1;
    wait_until("the other adapter is available as a standby", has_standby).await;
    let mut client = deployment.client(0);
    let before = client.put("key", "before").await.unwrap();

    // A file in the place of the data directory keeps the adapter process from starting again.
    let aside = first.dir().with_extension("aside");
    std::fs::rename(first.dir(), &aside).unwrap();
    std::fs::write(first.dir(), "").unwrap();
    kill_child(first);
    wait_until("the same address answers again", async || client.get("key").await.is_ok()).await;
    assert_eq!(client.get("key").await.unwrap(), Some(("before".into(), before)));
    let during = client.put("key", "during").await.unwrap();

    std::fs::remove_file(first.dir()).unwrap();
    std::fs::rename(&aside, first.dir()).unwrap();
    first.wait_ready(TIMEOUT).await.unwrap();
    assert_eq!(deployment.client(0).get("key").await.unwrap(), Some(("during".into(), during)));
    wait_until("the supervisor reports the forwarded client", async || {
        metric_value(first, "adapter_clients_forwarded_total").await > 0
    })
    .await;
    drop(client);
    deployment.stop().await;
}
