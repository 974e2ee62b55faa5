//! Requests during a drain. These tests check which responses clients get when they must move to
//! another adapter, and that no write happens twice.

use std::sync::Arc;

use etcd_server::adapter::Adapter;
use journal_client::MemoryJournal;
use local_cluster::eventually;
use proto::etcd::kv_client::KvClient;
use proto::etcd::{LeaseGrantRequest, PutRequest, RangeRequest};
use proto::v3lockpb::LockRequest;
use proto::v3lockpb::lock_client::LockClient;
use tokio::net::UnixStream;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::faulty_journal::FaultyJournal;
use crate::transport::ask;
use crate::world::{World, bytes, calm, config, from, until_started};

fn connect(adapter: &Adapter) -> Channel {
    Endpoint::from_shared(format!("http://{}", adapter.addresses[0]))
        .unwrap()
        .connect_lazy()
}

fn read(key: &str) -> RangeRequest {
    RangeRequest {
        key: bytes(key),
        ..Default::default()
    }
}

/// Whether the stream was refused (REFUSED_STREAM). Clients retry such requests by themselves.
fn is_refused(status: &Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error
            .downcast_ref::<h2::Error>()
            .and_then(h2::Error::reason)
            == Some(h2::Reason::REFUSED_STREAM)
        {
            return true;
        }
        source = error.source();
    }
    false
}

#[tokio::test]
async fn a_failover_refuses_unsent_requests_and_answers_sent_ones() {
    let faulty = FaultyJournal::wrap(&MemoryJournal::new("away"));
    let dir = tempfile::tempdir().unwrap();
    let args = [
        "etcd-adapter",
        "--journal-endpoints=127.0.0.1:1",
        "--listen-client-urls=http://127.0.0.1:0",
    ];
    let data = [
        "--advertise-client-urls=http://127.0.0.1:0",
        "--data-dir",
        dir.path().to_str().unwrap(),
    ];
    let config = calm(args.into_iter().chain(data));
    let mut adapter = Adapter::start_on(config, Some(Arc::new(faulty.clone())))
        .await
        .unwrap();
    let kv = KvClient::new(connect(&adapter));
    let put = |key: &str| {
        let mut kv = kv.clone();
        let key = bytes(key);
        tokio::spawn(async move {
            kv.put(PutRequest {
                key,
                ..Default::default()
            })
            .await
        })
    };
    put("before").await.unwrap().unwrap();
    faulty.hold_at_put();
    let sent = put("sent");
    eventually("the put is sent", async || faulty.is_held())
        .await
        .unwrap();
    let not_begun = put("not begun");
    eventually("the next put waits", async || {
        adapter.shared.replica.proposer.depth().1 > 0
    })
    .await
    .unwrap();
    let mut reader = kv.clone();
    let not_read = tokio::spawn(async move { reader.range(read("before")).await });
    until_started(&adapter, "Range", 1).await;
    adapter.begin_failover();
    for refused in [
        not_begun.await.unwrap().map(drop),
        not_read.await.unwrap().map(drop),
    ] {
        let status = refused.unwrap_err();
        assert!(is_refused(&status), "{status:?}");
    }
    assert!(
        !sent.is_finished(),
        "a put that was sent to the journal must wait for its outcome"
    );
    faulty.hold(false);
    sent.await.unwrap().unwrap();

    adapter.accept();
    let mut again = KvClient::new(connect(&adapter));
    for (key, count) in [("sent", 1), ("not begun", 0)] {
        assert_eq!(
            again.range(read(key)).await.unwrap().into_inner().count,
            count,
            "{key}"
        );
    }
}

/// After a failover, the clients stay on the standby adapter for as long as their own adapter lags
/// behind the journal. `take_back` tries to end the failover, and its argument says whether a
/// standby adapter serves the clients.
#[tokio::test]
async fn clients_return_only_to_an_adapter_that_caught_up() {
    let journal = MemoryJournal::new("away");
    let faulty = FaultyJournal::wrap(&journal);
    let config = |name: &str| config(&[&format!("--name={name}")], "http://127.0.0.1:0");
    let mut own = Adapter::start_on(config("own"), Some(Arc::new(faulty.clone())))
        .await
        .unwrap();
    let standby = Adapter::start_on(
        config("standby"),
        Some(Arc::new(FaultyJournal::wrap(&journal))),
    )
    .await
    .unwrap();
    own.begin_failover();
    faulty.pause_tails(true);
    KvClient::new(connect(&standby))
        .put(PutRequest {
            key: bytes("seen"),
            ..Default::default()
        })
        .await
        .unwrap();
    assert!(
        !own.take_back(true).await,
        "clients would see an older state"
    );
    faulty.pause_tails(false);
    eventually("the clients return", async || own.take_back(true).await)
        .await
        .unwrap();
    let seen = RangeRequest {
        serializable: true,
        ..read("seen")
    };
    assert_eq!(
        KvClient::new(connect(&own))
            .range(seen)
            .await
            .unwrap()
            .into_inner()
            .count,
        1
    );

    own.begin_failover();
    faulty.pause_tails(true);
    assert!(
        own.take_back(false).await,
        "without a standby, clients return even to a stale adapter"
    );
}

#[tokio::test]
async fn readyz_names_the_trouble_that_keeps_reads_waiting() {
    let faulty = FaultyJournal::wrap(&MemoryJournal::new("waiting"));
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("metrics");
    let config = config(
        &[&format!(
            "--listen-metrics-urls=unix://{}",
            socket.display()
        )],
        "http://127.0.0.1:0",
    );
    let adapter = Adapter::start_on(config, Some(Arc::new(faulty.clone())))
        .await
        .unwrap();
    let until_reported = async |trouble: &str| {
        let line = format!("[-]linearizable_read failed: {trouble}\n");
        let reported = async || {
            ask(UnixStream::connect(&socket).await.unwrap(), "/readyz")
                .await
                .contains(&line)
        };
        eventually(&format!("/readyz has {line}"), reported)
            .await
            .unwrap();
    };
    faulty.hold(true);
    until_reported("no-journal: the journal does not answer").await;
    faulty.hold(false);
    faulty.pause_tails(true);
    until_reported("stale: entries that the journal has are not applied yet").await;
    adapter.begin_failover();
    until_reported("failed-over: another adapter serves the clients").await;
}

#[tokio::test]
async fn a_failover_ends_lock_waiters_and_watches_cleanly() {
    let mut world = World::new().await;
    for id in [1, 2] {
        world
            .lease
            .lease_grant(LeaseGrantRequest { id, ttl: 600 })
            .await
            .unwrap();
    }
    let mut lock = LockClient::new(world.channel.clone());
    lock.lock(LockRequest {
        name: bytes("l"),
        lease: 1,
    })
    .await
    .unwrap();
    let waits = tokio::spawn(async move {
        lock.lock(LockRequest {
            name: bytes("l"),
            lease: 2,
        })
        .await
    });
    eventually("the second client waits", async || {
        world.range(read("l/2")).await.unwrap().count == 1
    })
    .await
    .unwrap();
    // Watch a key that never changes. The failover deletes the waiter's key `l/2`, so a watch on
    // that key might or might not deliver an event before the stream ends.
    let mut watching = world.watch().await;
    watching.create(from("quiet", 0)).await;
    world.adapter.begin_failover();
    let status = waits.await.unwrap().unwrap_err();
    assert!(
        status.message() == "etcdserver: server stopped" && !is_refused(&status),
        "{status:?}"
    );
    let ended = watching.end().await;
    assert_eq!(
        (ended.code(), ended.message()),
        (tonic::Code::Unavailable, "etcdserver: server stopped")
    );
    world.adapter.accept();
    let mut again = KvClient::new(connect(&world.adapter));
    for (key, count) in [("l/1", 1), ("l/2", 0)] {
        assert_eq!(
            again.range(read(key)).await.unwrap().into_inner().count,
            count,
            "{key}"
        );
    }
}
