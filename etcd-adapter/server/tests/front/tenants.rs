//! One client cannot starve another, or interfere with its leases: logins, writes and watches are
//! served in turn.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use etcd_memory::MemoryPool;
use etcd_replica::watch::{
    CatchUpReader, WatchHub, WatchOptions, WatchQueueItem, WatchSession, WatchedKeys,
};
use etcd_server::adapter::Adapter;
use etcd_server::auth::Credentials;
use etcd_server::config::Config;
use etcd_state::mvcc::{Row, VersionId};
use journal_client::MemoryJournal;
use proto::etcd::request_op::Request;
use proto::etcd::*;
use tokio::task::JoinSet;
use tonic::transport::Endpoint;

use crate::faulty_journal::FaultyJournal;
use crate::space::NO_SPACE;
use crate::transport::{Authority, start_secured};
use crate::users::{ANONYMOUS, CHEAP_BCRYPT, Client, DENIED, certified, connect};
use crate::world::{Watching, World, bytes, config, from};

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

fn put_of(key: &str) -> PutRequest {
    PutRequest {
        key: bytes(key),
        ..Default::default()
    }
}

/// A Txn of empty Txns names no key, so no permission on keys refuses it.
#[tokio::test]
async fn only_users_can_append_to_the_journal() {
    let empty = TxnRequest {
        success: vec![op(Request::RequestTxn(TxnRequest::default()))],
        ..Default::default()
    };
    let world = World::with(&[CHEAP_BCRYPT]).await;
    let anonymous = connect(&world.adapter);
    let (_, alice) = anonymous.enable_auth().await;
    assert_eq!(anonymous.error_of("KV/Txn", empty.clone()).await, ANONYMOUS);
    assert_eq!(alice.error_of("KV/Txn", empty.clone()).await, "");

    let authority = Authority::new();
    for file in ["server", "root", "nobody"] {
        authority.issue(file, file);
    }
    let adapter = start_secured(&authority, &["--client-cert-auth", CHEAP_BCRYPT]).await;
    certified(&adapter, &authority, "root")
        .await
        .enable_auth()
        .await;
    let nobody = certified(&adapter, &authority, "nobody").await;
    assert_eq!(nobody.error_of("KV/Txn", empty).await, DENIED);
    assert_eq!(
        nobody
            .error_of("Lease/LeaseGrant", LeaseGrantRequest { id: 0, ttl: 9 })
            .await,
        DENIED
    );
}

/// An adapter with little memory, and clients of `root` and of the tenants `alice` and `bob`, each
/// with a connection.
async fn with_tenants(flags: &[&str]) -> (World, [Client; 3]) {
    let config = config(&[&[CHEAP_BCRYPT], flags].concat(), "http://127.0.0.1:0");
    let world = World::of(Config {
        memory_bytes: 32 << 20,
        ..config
    })
    .await;
    let (root, _) = connect(&world.adapter).enable_auth().await;
    root.add_user("bob", "a").await;
    let log_in = async |name| connect(&world.adapter).log_in(name, name).await.unwrap();
    let clients = [root, log_in("alice").await, log_in("bob").await];
    (world, clients)
}

/// The quota holds a thousand leases. The store has no partitions, so all writes would stop if the
/// leases filled it.
#[tokio::test]
async fn the_leases_of_a_tenant_leave_some_for_the_others() {
    let (world, [root, alice, bob]) = with_tenants(&["--quota-backend-bytes=320000"]).await;
    let grant = async |client: &Client, id| {
        client
            .error_of("Lease/LeaseGrant", LeaseGrantRequest { id, ttl: 600 })
            .await
    };
    for id in 1..=100 {
        assert_eq!(grant(&alice, id).await, "");
    }
    assert_eq!(
        [
            grant(&alice, 0).await,
            grant(&bob, 0).await,
            grant(&root, 0).await
        ],
        [NO_SPACE, "", ""]
    );
    assert_eq!(world.adapter.shared.replica.view.logical_bytes(), 102 * 320);
    for id in 1..=2 {
        assert_eq!(
            alice
                .error_of("Lease/LeaseRevoke", LeaseRevokeRequest { id })
                .await,
            ""
        );
    }
    assert_eq!(grant(&alice, 0).await, "");
}

#[tokio::test]
async fn the_streams_of_a_tenant_leave_memory_for_those_of_others() {
    let (world, [_, alice, bob]) = with_tenants(&[]).await;
    let mut streams = Vec::new();
    while !world.adapter.shared.memory.connections.is_full() {
        let alice = Client {
            channel: connect(&world.adapter).channel,
            ..alice.clone()
        };
        assert_eq!(alice.put("a/1").await, "");
        while let Ok(stream) = Watching::with_token(&alice.channel, alice.token.as_deref()).await {
            streams.push(stream);
        }
    }
    assert_eq!(bob.put("a/1").await, "");
    // Any connection may open ten.
    for _ in 0..20 {
        streams.push(
            Watching::with_token(&bob.channel, bob.token.as_deref())
                .await
                .unwrap(),
        );
    }
}

/// All calls share root's connection, as they do behind a proxy.
#[tokio::test]
async fn only_the_streams_of_root_count_as_trusted() {
    let (world, [root, alice, _]) = with_tenants(&[]).await;
    assert_eq!(root.put("a/1").await, "");
    for (token, is_trusted) in [
        (None, false),
        (Some("forged.1"), false),
        (alice.token.as_deref(), false),
        (root.token.as_deref(), true),
    ] {
        let _stream = Watching::with_token(&root.channel, token).await.unwrap();
        let held = world.adapter.shared.memory.streams.held();
        assert_eq!(held > 0, is_trusted, "{token:?}");
    }
}

/// The events exceed the tenant's limit several times.
#[tokio::test]
async fn a_tenant_at_its_limit_for_events_misses_none() {
    const KEYS: usize = 100;
    const WATCHERS: usize = 500;
    let (world, [_, alice, _]) = with_tenants(&[]).await;
    let success = (0..KEYS)
        .map(|number| op(Request::RequestPut(put_of(&format!("a/{number}")))))
        .collect();
    assert_eq!(
        alice
            .error_of(
                "KV/Txn",
                TxnRequest {
                    success,
                    ..Default::default()
                }
            )
            .await,
        ""
    );
    let mut watching = Watching::with_token(&alice.channel, alice.token.as_deref())
        .await
        .unwrap();
    for _ in 0..WATCHERS {
        assert!(!watching.create(from("a/", 0)).await.canceled);
    }
    let delete = DeleteRangeRequest {
        key: bytes("a/"),
        range_end: bytes("a0"),
        prev_kv: false,
    };
    assert_eq!(alice.error_of("KV/DeleteRange", delete).await, "");
    let mut served = std::collections::BTreeSet::new();
    while served.len() < WATCHERS {
        let response = watching.next().await;
        assert!(response.events.len() == KEYS && served.insert(response.watch_id));
    }
    assert_eq!(world.adapter.shared.replica.hub.counts(), (WATCHERS, 0));
}

#[tokio::test]
async fn the_watchers_of_a_tenant_leave_memory_for_those_of_others() {
    let (_world, [root, alice, bob]) = with_tenants(&[]).await;
    let long = from(&format!("a/{}", "x".repeat(50 << 10)), 0);
    let mut streams = Vec::new();
    // Creates watchers on a new stream until one is refused, and returns how many it got.
    let mut fill = async |client: &Client| {
        let mut watching = Watching::with_token(&client.channel, client.token.as_deref())
            .await
            .unwrap();
        let mut count = 0;
        while !watching.create(long.clone()).await.canceled {
            count += 1;
        }
        streams.push(watching);
        count
    };
    for _ in 0..20 {
        fill(&alice).await;
    }
    assert!(fill(&bob).await >= 3);
    // Many tenants together take it all, but not from root.
    for name in (0..20).map(|number| format!("tenant-{number}")) {
        root.add_user(&name, "a").await;
        fill(&bob.log_in(&name, &name).await.unwrap()).await;
    }
    assert!(fill(&root).await >= 3);
}

#[tokio::test]
async fn only_root_may_send_a_txn_that_keeps_apply_busy() {
    let world = World::with(&[CHEAP_BCRYPT]).await;
    let (root, alice) = connect(&world.adapter).enable_auth().await;
    let put = PutRequest {
        value: vec![7; 1 << 20].into(),
        ..put_of("a/large")
    };
    assert_eq!(alice.error_of("KV/Put", put).await, "");
    // Comparing this value costs as much as visiting 65,536 keys.
    let compare = Compare {
        target: compare::CompareTarget::Value.into(),
        key: bytes("a/large"),
        target_union: Some(compare::TargetUnion::Value(bytes("x"))),
        ..Default::default()
    };
    let txn = |compares| TxnRequest {
        compare: vec![compare.clone(); compares],
        failure: vec![op(Request::RequestPut(put_of("a/1")))],
        ..Default::default()
    };
    assert_eq!(alice.error_of("KV/Txn", txn(15)).await, "");
    assert_eq!(
        alice.error_of("KV/Txn", txn(16)).await,
        "etcdserver: too many keys in the ranges of txn request"
    );
    assert_eq!(root.error_of("KV/Txn", txn(128)).await, "");
}

/// A put with `ignore_value` needs an entry of its own, so a queue of them takes long.
#[tokio::test]
async fn a_write_does_not_wait_behind_another_users_queue() {
    const QUEUED: i64 = 200;
    let world = World::with(&[CHEAP_BCRYPT]).await;
    let (root, alice) = connect(&world.adapter).enable_auth().await;
    let [root, alice] = [root, alice].map(|client| Credentials {
        token: client.token.map(Into::into),
        ..Default::default()
    });
    let put = async |client: &Credentials, request: PutRequest| {
        world
            .adapter
            .shared
            .put(client, request)
            .await
            .unwrap()
            .message
            .header
            .unwrap()
            .revision
    };
    let before = put(&alice, put_of("a/1")).await;
    let again = PutRequest {
        ignore_value: true,
        ..put_of("a/1")
    };
    let mut waiting = Vec::new();
    for _ in 0..QUEUED {
        let mut one = Box::pin(tokio::task::unconstrained(put(&alice, again.clone())));
        if futures::poll!(&mut one).is_pending() {
            waiting.push(one);
        }
    }
    let ahead = put(&root, put_of("b")).await - before - 1;
    assert!(
        ahead < QUEUED / 2,
        "{ahead} puts of the other user came first"
    );
    futures::future::join_all(waiting).await;
}

/// If canceling a call freed its place, a user could have any number of commands under way.
#[tokio::test]
async fn a_canceled_write_counts_until_it_is_applied() {
    let faulty = FaultyJournal::wrap(&MemoryJournal::new("tenants"));
    let config = config(&[CHEAP_BCRYPT], "http://127.0.0.1:0");
    let adapter = Adapter::start_on(config, Some(Arc::new(faulty.clone())))
        .await
        .unwrap();
    let (_, alice) = connect(&adapter).enable_auth().await;
    let alice = Credentials {
        token: alice.token.map(Into::into),
        ..Default::default()
    };
    let put = async |request: PutRequest| {
        adapter
            .shared
            .put(&alice, request)
            .await
            .unwrap()
            .message
            .header
            .unwrap()
    };
    let before = put(put_of("a/1")).await.revision;
    faulty.pause_tails(true);
    for _ in 0..20 {
        let canceled = put(PutRequest {
            ignore_value: true,
            ..put_of("a/1")
        });
        let _ = tokio::time::timeout(Duration::from_millis(10), canceled).await;
    }
    faulty.pause_tails(false);
    let applied = put(put_of("a/1")).await.revision - before - 1;
    assert!(applied < 10, "{applied} canceled puts were under way");
}

/// A client whose connections come from this address.
fn connect_from(adapter: &Adapter, address: &str) -> Client {
    let endpoint = Endpoint::from_shared(format!("http://{}", adapter.addresses[0])).unwrap();
    Client {
        channel: endpoint.local_address(address.parse().ok()).connect_lazy(),
        token: None,
    }
}

#[tokio::test]
async fn wrong_logins_do_not_delay_other_addresses_or_users() {
    let count = 100 * std::thread::available_parallelism().unwrap().get();
    let world = World::with(&["--bcrypt-cost=8"]).await;
    let attacker = connect_from(&world.adapter, "127.0.0.1");
    attacker.enable_auth().await;
    let mut logins = JoinSet::new();
    let ended = Arc::new(AtomicUsize::new(0));
    for _ in 0..count {
        let attacker = attacker.clone();
        let ended = ended.clone();
        logins.spawn(async move {
            assert!(attacker.log_in("root", "wrong").await.is_err());
            ended.fetch_add(1, Ordering::Relaxed);
        });
    }
    // By the time that a few passwords are compared, the other logins have arrived.
    for _ in 0..5 {
        logins.join_next().await.unwrap().unwrap();
    }
    connect_from(&world.adapter, "127.0.0.2")
        .log_in("root", "root")
        .await
        .unwrap();
    connect_from(&world.adapter, "127.0.0.1")
        .log_in("alice", "alice")
        .await
        .unwrap();
    let ended = ended.load(Ordering::Relaxed);
    assert!(
        ended < count / 2,
        "{ended} of {count} wrong logins came first"
    );
}

/// A user that knows the id of another's new lease can attach a key to it. The owner then loses the
/// lease, because using a lease needs write permission on all its keys.
#[tokio::test]
async fn ls_1_a_user_cannot_find_out_the_id_of_anothers_lease() {
    let world = World::with(&[CHEAP_BCRYPT]).await;
    let (root, alice) = connect(&world.adapter).enable_auth().await;
    let grant = async |client: &Client| {
        client
            .ask::<LeaseGrantResponse>("Lease/LeaseGrant", LeaseGrantRequest { id: 0, ttl: 600 })
            .await
            .unwrap()
            .id
    };
    let own = grant(&alice).await;
    let other = grant(&root).await;
    assert!(
        own > 0 && other > 0 && own.abs_diff(other) > 1 << 20,
        "{own} and {other}"
    );

    // The ids that the state machine would derive, from numbers that every user can see.
    let status: StatusResponse = alice
        .ask("Maintenance/Status", StatusRequest {})
        .await
        .unwrap();
    let ResponseHeader {
        cluster_id,
        revision,
        ..
    } = status.header.unwrap();
    let mut derived = (0..=status.raft_index + 1).map(|position| {
        let from = [cluster_id, revision as u64, position, 0, 0]
            .map(u64::to_le_bytes)
            .concat();
        xxhash_rust::xxh3::xxh3_64(&from) as i64 & i64::MAX
    });
    assert!(derived.all(|id| id != other), "the id can be computed");

    assert_eq!(
        alice
            .error_of(
                "KV/Put",
                PutRequest {
                    lease: own,
                    ..put_of("a/1")
                }
            )
            .await,
        ""
    );
    let listed = async |client: &Client| -> Vec<i64> {
        let answer: LeaseLeasesResponse = client
            .ask("Lease/LeaseLeases", LeaseLeasesRequest {})
            .await
            .unwrap();
        answer.leases.iter().map(|lease| lease.id).collect()
    };
    assert_eq!(listed(&alice).await, [own]);
    assert_eq!(listed(&root).await.len(), 2);
}

fn key(name: &str) -> WatchedKeys {
    WatchedKeys::of_request(bytes(name), Bytes::new()).unwrap()
}

/// A stream with a watcher of one key, from a past revision.
fn watch(hub: &WatchHub, name: &str, from: i64) -> WatchSession {
    let mut session = WatchSession::open(hub);
    session.create(
        0,
        WatchOptions {
            from,
            ..WatchOptions::plain(key(name))
        },
    );
    session
}

/// Whether the stream gets events within a few turns of the catch-up reader. `disturb` runs before
/// each turn.
fn is_served(hub: &WatchHub, stream: &WatchSession, mut disturb: impl FnMut()) -> bool {
    let mut reader = CatchUpReader::new(hub.clone());
    (0..8).any(|_| {
        disturb();
        reader.run_round().unwrap();
        stream
            .take_items()
            .iter()
            .any(|item| matches!(item, WatchQueueItem::Events { .. }))
    })
}

#[tokio::test]
async fn new_watchers_of_old_revisions_starve_no_other_stream() {
    let mut world = World::new().await;
    // The catch-up reader needs several pieces for this much history.
    for _ in 0..8 {
        world.put("other", &"x".repeat(600_000)).await;
    }
    let revision = world.put("b", "").await;
    // The ring of a new hub is empty, so all events come from the store.
    let hub = WatchHub::new(
        world.adapter.shared.replica.view.clone(),
        MemoryPool::new(4 << 20),
    );
    let stream = watch(&hub, "b", revision);
    let mut others = Vec::new();
    assert!(is_served(&hub, &stream, || others.push(watch(&hub, "a", 2))));

    // A user gets no more turns by opening more streams.
    others.extend((0..100).map(|_| watch(&hub, "a", 2)));
    let stream = watch(&hub, "b", revision);
    stream.set_user("bob".into());
    let renew = || {
        for other in &mut others {
            other.create(
                0,
                WatchOptions {
                    from: 2,
                    ..WatchOptions::plain(key("a"))
                },
            );
        }
    };
    assert!(is_served(&hub, &stream, renew));
}

/// The reader serves at most 1,000 watchers at a time.
#[tokio::test]
async fn many_watchers_of_recent_revisions_starve_no_other_stream() {
    let world = World::new().await;
    let hub = WatchHub::new(
        world.adapter.shared.replica.view.clone(),
        MemoryPool::new(usize::MAX),
    );
    let row = Row {
        at: VersionId::start_of(2),
        key: b"b"[..].into(),
        value: Bytes::new(),
        create: 2,
        version: 1,
        lease: 0,
    };
    hub.publish(vec![row], 2).unwrap();
    let mut other = WatchSession::open(&hub);
    let stream = watch(&hub, "b", 2);
    assert!(is_served(&hub, &stream, || {
        for _ in 0..1000 {
            other.create(
                0,
                WatchOptions {
                    from: 2,
                    ..WatchOptions::plain(key("a"))
                },
            );
        }
    }));
}
