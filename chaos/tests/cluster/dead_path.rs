//! Faults of the path between a client and a node, with real TCP.

use std::sync::Arc;

use journal_client::TcpConnector;
use journal_client::refusal::{error_of_status, never_sent};
use journal_client::transport::{ChannelOptions, channel};
use local_cluster::proxy::Proxy;
use local_cluster::{Cluster, Options, eventually};
use proto::journal::ListRequest;
use proto::journal::catalogue_client::CatalogueClient;

/// A connection that outlived a long partition would return only with its next retransmission,
/// whose pauses double.
#[tokio::test]
async fn the_kernel_ends_a_dead_connection_and_the_next_call_opens_another() {
    let options = Options {
        nodes: Some(1),
        ..Options::default()
    };
    let cluster = Cluster::start(options).await.unwrap();
    let proxy = Proxy::start(cluster.node(0).endpoint()).await.unwrap();
    let connector = Arc::new(TcpConnector::new(None, false).unwrap());
    let address = proxy.address().to_string();
    let channel = channel(&address, connector, &ChannelOptions::default()).unwrap();
    let call = async || {
        CatalogueClient::new(channel.clone())
            .list(ListRequest::default())
            .await
    };
    let returns = || eventually("the node answers", async || call().await.is_ok());
    returns().await.unwrap();

    proxy.cut();
    eventually("the connection is dropped", async || call().await.is_err())
        .await
        .unwrap();
    proxy.heal();
    returns().await.unwrap();

    proxy.set(|link| link.black_hole = true);
    let lost = loop {
        if let Err(status) = call().await {
            break error_of_status(&status).to_string();
        }
    };
    // This is the kernel's error. An unanswered ping has another text.
    assert!(lost.ends_with("transport error: timed out"), "{lost}");
    eventually("a connect fails", async || {
        call().await.is_err_and(|status| never_sent(&status))
    })
    .await
    .unwrap();
    proxy.heal();
    returns().await.unwrap();
}
