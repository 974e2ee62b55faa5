//! A node refuses calls that are meant for another cluster. Such calls arrive if the node's address
//! used to belong to a node of the other cluster.

use std::sync::Arc;

use journal_client::transport::{ChannelOptions, channel};
use journal_client::{ReadJournal, Refusal, RefusalReason, TcpConnector};
use local_cluster::{Cluster, Options};
use proto::journal as wire;
use proto::journal::journal_client::JournalClient;

#[tokio::test]
async fn calls_for_another_cluster_are_refused() {
    let cluster = Cluster::start(Options {
        nodes: Some(1),
        ..Options::default()
    })
    .await
    .unwrap();
    let journal = cluster.journal("ours").await.unwrap();
    // This waits until the new leader serves, because the calls below are not repeated.
    journal.check_tail().await.unwrap();
    let ours = journal.describe().await.unwrap().cluster_id;
    let connector = Arc::new(TcpConnector::new(None, false).unwrap());
    let address = cluster.node(0).endpoint().to_string();
    let mut client =
        JournalClient::new(channel(&address, connector, &ChannelOptions::default()).unwrap());
    let mut ask = async |expected: Option<&str>| {
        let mut request = tonic::Request::new(wire::CheckTailRequest {
            journal_id: journal.id().0,
            ..Default::default()
        });
        if let Some(expected) = expected {
            request
                .metadata_mut()
                .insert(proto::CLUSTER_METADATA, expected.parse().unwrap());
        }
        client
            .check_tail(request)
            .await
            .map_err(|status| Refusal::of_status(&status).unwrap().reason)
    };
    for expected in [None, Some(ours.as_str())] {
        ask(expected).await.unwrap();
    }
    for expected in ["00000000000000000000000000000007", "nonsense"] {
        assert_eq!(
            ask(Some(expected)).await.unwrap_err(),
            RefusalReason::WrongCluster,
            "{expected}"
        );
    }
}
