//! Tests of the rules of etcd's Lease service.

use std::sync::Arc;
use std::time::Duration;

use etcd_replica::proposal::WriteShareId;
use etcd_server::adapter::Adapter;
use etcd_state::command::Command;
use journal_client::{MemoryJournal, ReadJournal};
use local_cluster::eventually;
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::*;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::transport::Endpoint;

use crate::faulty_journal::FaultyJournal;
use crate::transport::ask_http1;
use crate::world::{World, bytes, config};

async fn grant(world: &mut World, id: i64, ttl: i64) -> LeaseGrantResponse {
    world
        .lease
        .lease_grant(LeaseGrantRequest { id, ttl })
        .await
        .unwrap()
        .into_inner()
}

#[tokio::test(start_paused = true)]
async fn ls_1_grants_are_bounded_and_ids_unique() {
    let mut world = World::simulated(&[]).await;
    assert_eq!(
        grant(&mut world, 7, 0).await.ttl,
        2,
        "the least TTL is derived from the election timeout"
    );
    assert!(grant(&mut world, 0, 100).await.id > 0);
    assert_eq!(grant(&mut world, -5, 100).await.id, -5);
    let taken = world
        .lease
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 9 })
        .await
        .unwrap_err();
    assert_eq!(
        (taken.code(), taken.message()),
        (Code::FailedPrecondition, "etcdserver: lease already exists")
    );
    let long = world
        .lease
        .lease_grant(LeaseGrantRequest {
            id: 0,
            ttl: 9_000_000_001,
        })
        .await
        .unwrap_err();
    assert_eq!(
        (long.code(), long.message()),
        (Code::OutOfRange, "etcdserver: too large lease TTL")
    );
}

#[tokio::test]
async fn ls_3_an_unknown_lease_gets_ttl_zero_on_an_open_stream() {
    let mut world = World::new().await;
    grant(&mut world, 7, 60).await;
    let (requests, stream) = tokio::sync::mpsc::channel(8);
    for id in [99, 7, 98] {
        requests.send(LeaseKeepAliveRequest { id }).await.unwrap();
    }
    let mut answers = world
        .lease
        .lease_keep_alive(ReceiverStream::new(stream))
        .await
        .unwrap()
        .into_inner();
    for expected in [(99, 0), (7, 60), (98, 0)] {
        let answer = answers.message().await.unwrap().unwrap();
        assert_eq!((answer.id, answer.ttl), expected);
    }
}

/// A client with many leases sends all their renewals on one stream, and repeats a renewal if the
/// answer takes more than half a second. So the adapter must batch the renewals into few entries,
/// instead of waiting for the journal once for each renewal.
#[tokio::test]
async fn renewals_of_one_stream_are_batched_and_keep_their_order() {
    let journal = MemoryJournal::new("leases");
    let faulty = FaultyJournal::wrap(&journal);
    let config = config(&[], "http://127.0.0.1:0");
    let adapter = Adapter::start_on(config, Some(Arc::new(faulty.clone())))
        .await
        .unwrap();
    let channel = Endpoint::from_shared(format!("http://{}", adapter.addresses[0]))
        .unwrap()
        .connect_lazy();
    let mut lease = LeaseClient::new(channel);
    lease
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 60 })
        .await
        .unwrap();
    let (requests, stream) = tokio::sync::mpsc::channel(100);
    let mut answers = lease
        .lease_keep_alive(ReceiverStream::new(stream))
        .await
        .unwrap()
        .into_inner();
    let before = journal.check_tail().await.unwrap().tail;
    faulty.hold(true);
    for id in 1..=100 {
        requests.send(LeaseKeepAliveRequest { id }).await.unwrap();
    }
    let has_all = async || {
        let page = ask_http1(&adapter.addresses[0], "/metrics").await;
        let metric = "grpc_server_msg_received_total{grpc_method=\"LeaseKeepAlive\"";
        page.lines()
            .any(|line| line.starts_with(metric) && line.ends_with(" 100"))
    };
    eventually("the adapter has read all renewals", has_all)
        .await
        .unwrap();
    faulty.hold(false);
    for id in 1..=100 {
        let answer = answers.message().await.unwrap().unwrap();
        assert_eq!((answer.id, answer.ttl), (id, if id == 7 { 60 } else { 0 }));
    }
    let entries = journal.check_tail().await.unwrap().tail.0 - before.0;
    assert!(entries < 20, "{entries} entries for 100 renewals");
}

/// etcd's client gives up a lease if a renewal fails with any code other than `Unavailable`.
#[tokio::test]
async fn a_renewal_refused_by_backpressure_gets_unavailable() {
    let faulty = FaultyJournal::wrap(&MemoryJournal::new("leases"));
    // The election timeout makes the request timeout longer than the test.
    let flags = [
        "--max-client-memory-bytes=128MiB",
        "--election-timeout=50000",
    ];
    let config = config(&flags, "http://127.0.0.1:0");
    let adapter = Adapter::start_on(config, Some(Arc::new(faulty.clone())))
        .await
        .unwrap();
    let channel = Endpoint::from_shared(format!("http://{}", adapter.addresses[0]))
        .unwrap()
        .connect_lazy();
    let mut lease = LeaseClient::new(channel);
    lease
        .lease_grant(LeaseGrantRequest { id: 7, ttl: 60 })
        .await
        .unwrap();
    faulty.hold(true);
    // Cause backpressure: renewals fill their share, and then its queue.
    let proposer = &adapter.shared.replica.proposer;
    let mut waiting = Vec::new();
    loop {
        let renewal = Command::KeepAlive { id: 7 };
        let renewal = proposer.propose_for(renewal, None, false, WriteShareId::Renewals);
        let mut renewal = Box::pin(tokio::task::unconstrained(renewal));
        if futures::poll!(&mut renewal).is_ready() {
            break;
        }
        waiting.push(renewal);
    }
    let once = tokio_stream::iter([LeaseKeepAliveRequest { id: 7 }]);
    let refused = lease
        .lease_keep_alive(once)
        .await
        .unwrap()
        .into_inner()
        .message()
        .await
        .unwrap_err();
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::Unavailable, "etcdserver: too many renewals wait")
    );
}

#[tokio::test(start_paused = true)]
async fn ls_5_time_to_live_of_an_existing_and_a_missing_lease() {
    let mut world = World::simulated(&[]).await;
    grant(&mut world, 7, 60).await;
    let put = PutRequest {
        key: bytes("leased"),
        lease: 7,
        ..Default::default()
    };
    world.kv.put(put).await.unwrap();
    // The time that is left is rounded down.
    tokio::time::advance(Duration::from_millis(500)).await;
    let ask = |id, keys| LeaseTimeToLiveRequest { id, keys };
    let left = world
        .lease
        .lease_time_to_live(ask(7, true))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((left.granted_ttl, left.keys), (60, vec![bytes("leased")]));
    assert!((57..60).contains(&left.ttl), "{}", left.ttl);
    let none = world
        .lease
        .lease_time_to_live(ask(8, true))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((none.ttl, none.granted_ttl, none.id), (-1, 0, 8));
}

#[tokio::test(start_paused = true)]
#[expect(clippy::disallowed_methods, reason = "the clock is paused")]
async fn ls_7_8_keys_end_with_their_lease_in_one_revision() {
    let mut world = World::simulated(&[]).await;
    grant(&mut world, 7, 2).await;
    let mut watching = world.watch().await;
    watching.create(crate::world::from("l/", 0)).await;
    for key in ["l/b", "l/a"] {
        world
            .kv
            .put(PutRequest {
                key: bytes(key),
                lease: 7,
                ..Default::default()
            })
            .await
            .unwrap();
    }
    watching.events(2).await;
    let keep = async {
        let mut sent = Instant::now();
        for _ in 0..7 {
            tokio::time::sleep(Duration::from_millis(300)).await;
            sent = Instant::now();
            let once = tokio_stream::iter([LeaseKeepAliveRequest { id: 7 }]);
            let mut answers = world
                .lease
                .lease_keep_alive(once)
                .await
                .unwrap()
                .into_inner();
            assert_eq!(answers.message().await.unwrap().unwrap().ttl, 2);
        }
        sent
    };
    let renewed = keep.await;
    let deleted = watching.next().await;
    assert!(
        renewed.elapsed() > Duration::from_millis(1900),
        "expired {:?} after a renewal",
        renewed.elapsed()
    );
    let keys: Vec<_> = deleted
        .events
        .iter()
        .map(|event| event.kv.clone().unwrap().key)
        .collect();
    assert_eq!(keys, ["l/a", "l/b"]);
}
