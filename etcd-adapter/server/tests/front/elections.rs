//! etcd's Election service, as its observers see it.

use std::time::Duration;

use local_cluster::PATIENCE;
use proto::v3electionpb::election_client::ElectionClient;
use proto::v3electionpb::*;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::world::{World, bytes};

/// Counts how often an adapter asks the journal for its tail in one second without client calls.
async fn tail_checks_in_a_second(world: &World) -> u64 {
    let count = async || {
        let metrics = crate::transport::ask_http1(&world.adapter.addresses[0], "/metrics").await;
        let value = metrics
            .lines()
            .find_map(|line| line.strip_prefix("adapter_tail_questions_total "));
        value.unwrap().parse::<u64>().unwrap()
    };
    let before = count().await;
    #[expect(
        clippy::disallowed_methods,
        reason = "counts what happens in a time without calls"
    )]
    tokio::time::sleep(Duration::from_secs(1)).await;
    count().await - before
}

async fn next_value(observed: &mut Streaming<LeaderResponse>) -> bytes::Bytes {
    let next = tokio::time::timeout(PATIENCE, observed.message()).await;
    next.expect("one more leader")
        .unwrap()
        .expect("the stream must stay open")
        .kv
        .unwrap()
        .value
}

async fn campaign(election: &mut ElectionClient<Channel>, value: &str) -> LeaderKey {
    let request = CampaignRequest {
        name: bytes("e"),
        lease: 0,
        value: bytes(value),
    };
    election
        .campaign(request)
        .await
        .unwrap()
        .into_inner()
        .leader
        .unwrap()
}

#[tokio::test]
async fn observe_reports_every_leader_without_journal_reads() {
    let world = World::new().await;
    let mut election = ElectionClient::new(world.channel.clone());
    let mut observed = election
        .observe(LeaderRequest { name: bytes("e") })
        .await
        .unwrap()
        .into_inner();
    // A few checks are allowed, because an adapter checks the tail once a second even without
    // observers.
    let tail_checks = tail_checks_in_a_second(&world).await;
    assert!(tail_checks < 10, "{tail_checks}");
    let leader = campaign(&mut election, "one").await;
    assert_eq!(next_value(&mut observed).await, "one");
    election
        .resign(ResignRequest {
            leader: Some(leader),
        })
        .await
        .unwrap();
    let tail_checks = tail_checks_in_a_second(&world).await;
    assert!(tail_checks < 10, "{tail_checks}");
    campaign(&mut election, "other").await;
    assert_eq!(next_value(&mut observed).await, "other");
}
