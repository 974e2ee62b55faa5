//! etcd's Lock and Election services, as waiting clients see them.

use local_cluster::eventually;
use proto::etcd::{LeaseGrantRequest, RangeRequest};
use proto::v3electionpb::election_client::ElectionClient;
use proto::v3electionpb::{CampaignRequest, ResignRequest};
use proto::v3lockpb::lock_client::LockClient;
use proto::v3lockpb::{LockRequest, UnlockRequest};
use tonic::Code;

use crate::world::{World, bytes};

/// An adapter with two leases. Lease 1 outlasts the test. Lease 2 expires soon, because no client
/// renews it.
async fn world() -> World {
    let mut world = World::simulated(&[]).await;
    for (id, ttl) in [(1, 600), (2, 2)] {
        world
            .lease
            .lease_grant(LeaseGrantRequest { id, ttl })
            .await
            .unwrap();
    }
    world
}

/// Waits until the key exists, and then until it is deleted.
async fn until_created_and_deleted(world: &mut World, key: &str) {
    let read = RangeRequest {
        key: bytes(key),
        ..Default::default()
    };
    for count in [1, 0] {
        let has_count = async || world.range(read.clone()).await.unwrap().count == count;
        eventually(&format!("the count of {key} is {count}"), has_count)
            .await
            .unwrap();
    }
}

/// As in etcd, the waiting client learns that its lease has expired only when its turn comes.
#[tokio::test(start_paused = true)]
async fn a_lock_waiter_whose_lease_ends_gets_an_error() {
    let mut world = world().await;
    let mut lock = LockClient::new(world.channel.clone());
    let request = |lease: i64| LockRequest {
        name: bytes("l"),
        lease,
    };
    let held = lock.lock(request(1)).await.unwrap().into_inner();
    let mut other = lock.clone();
    let waits = tokio::spawn(async move { other.lock(request(2)).await });
    until_created_and_deleted(&mut world, "l/2").await;
    assert!(!waits.is_finished(), "the second client must still wait");
    lock.unlock(UnlockRequest { key: held.key }).await.unwrap();
    let refused = waits.await.unwrap().unwrap_err();
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::Unknown, "mutex: session is expired")
    );
}

/// As in etcd, the campaign succeeds without a check of the lease. The client learns that its lease
/// has expired only from its first request as the leader.
#[tokio::test(start_paused = true)]
async fn a_campaign_whose_lease_ends_gets_etcds_answer() {
    let mut world = world().await;
    let mut election = ElectionClient::new(world.channel.clone());
    let request = |lease: i64| CampaignRequest {
        name: bytes("e"),
        lease,
        value: bytes("v"),
    };
    let leader = election
        .campaign(request(1))
        .await
        .unwrap()
        .into_inner()
        .leader;
    let mut other = election.clone();
    let waits = tokio::spawn(async move { other.campaign(request(2)).await });
    until_created_and_deleted(&mut world, "e/2").await;
    assert!(!waits.is_finished(), "the second client must still wait");
    election.resign(ResignRequest { leader }).await.unwrap();
    let leader = waits.await.unwrap().unwrap().into_inner().leader.unwrap();
    assert_eq!(leader.key, "e/2");
}
