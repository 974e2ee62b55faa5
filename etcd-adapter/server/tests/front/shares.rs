//! Each partition has its own share of the write path, so a flood in one partition delays no other.
//!
//! Most tests withhold the journal's entries from the adapter. Whatever is then in the journal is
//! in flight.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use etcd_replica::partitions::{COMPACTOR_KEY, KUBERNETES_KEY, TABLE_KEY, WriteOp, writes};
use etcd_server::adapter::Adapter;
use etcd_server::auth::Credentials;
use etcd_state::command::decode;
use futures::StreamExt;
use journal_client::{MemoryJournal, ReadJournal};
use local_cluster::eventually;
use proto::Position;
use proto::authpb::Permission;
use proto::authpb::permission::Type;
use proto::etcd::*;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::faulty_journal::FaultyJournal;
use crate::users::{CHEAP_BCRYPT, Client, connect};
use crate::world::{bytes, config};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const NODE_LEASE: &str = "/registry/leases/kube-node-lease/node-1";
const EVENT: &str = "/registry/events/shop/event";

/// An adapter with the built-in table.
struct Partitioned {
    adapter: Adapter,
    journal: MemoryJournal,
    faulty: FaultyJournal,
    client: Client,
}

impl Partitioned {
    /// With the least memory for clients that an adapter gives itself.
    async fn start() -> Partitioned {
        Partitioned::with_memory("--max-client-memory-bytes=128MiB").await
    }

    async fn with_memory(memory: &str) -> Partitioned {
        let store = Partitioned::without_table(memory).await;
        assert_eq!(store.client.put(KUBERNETES_KEY).await, "");
        eventually("the table is in force", async || {
            store.partition_of(EVENT).is_some()
        })
        .await
        .unwrap();
        store
    }

    async fn without_table(memory: &str) -> Partitioned {
        let journal = MemoryJournal::new("shares");
        let faulty = FaultyJournal::wrap(&journal);
        // The election timeout makes the request timeout longer than any test.
        let flags = [CHEAP_BCRYPT, memory, "--election-timeout=50000"];
        let config = config(&flags, "http://127.0.0.1:0");
        let adapter = Adapter::start_on(config, Some(Arc::new(faulty.clone())))
            .await
            .unwrap();
        Partitioned {
            client: connect(&adapter),
            adapter,
            journal,
            faulty,
        }
    }

    fn partition_of(&self, key: &str) -> Option<String> {
        Some(
            self.adapter
                .shared
                .replica
                .partitions
                .in_force()?
                .of_key(key.as_bytes())
                .name
                .to_string(),
        )
    }

    /// Withholds all entries from the adapter, and returns the position of the first one.
    async fn pause(&self) -> Position {
        self.faulty.pause_tails(true);
        self.journal.check_tail().await.unwrap().tail
    }

    /// The bytes of all values that the entries from this position on put under the key.
    async fn appended(&self, from: Position, key: &str) -> usize {
        let end = self.journal.check_tail().await.unwrap().tail;
        let mut runs = self.journal.tail(from).await.unwrap();
        let mut next = from;
        let mut bytes = 0;
        while next < end {
            let run = runs.next().await.unwrap().unwrap();
            next = run.to;
            for command in run
                .entries
                .into_iter()
                .flat_map(|entry| decode(entry.payload).unwrap().commands)
            {
                writes(&command, &mut |write| match write {
                    WriteOp::Put(put) if put.key == key => bytes += put.value.len(),
                    _ => {}
                });
            }
        }
        bytes
    }

    /// Floods one key through `client`'s connection with 12 MiB, twice its share of the least
    /// memory. A renewal and the compactor's put on the same connection must still reach the
    /// journal, behind at most a mebibyte.
    async fn flood_and_renew(&self, client: &Client, key: &'static str) {
        let from = self.pause().await;
        let mut flood = JoinSet::new();
        for _ in 0..50 {
            for _ in 0..32 {
                let client = client.clone();
                flood.spawn(async move { client.error_of("KV/Put", put(key, 8 * KIB)).await });
            }
            // Let these arrive, because messages that are half received take memory before their
            // key is known.
            let read = RangeRequest {
                key: bytes(key),
                serializable: true,
                ..Default::default()
            };
            assert_eq!(client.error_of("KV/Range", read).await, "", "{key}");
        }
        let mut essential = JoinSet::new();
        for essential_key in [NODE_LEASE, COMPACTOR_KEY] {
            let client = client.clone();
            essential
                .spawn(async move { client.error_of("KV/Put", put(essential_key, 600)).await });
            eventually("the put is in flight", async || {
                self.appended(from, essential_key).await > 0
            })
            .await
            .unwrap();
        }
        let ahead = self.appended(from, key).await;
        assert!(
            (MIB / 2..=MIB).contains(&ahead),
            "{key}: {ahead} bytes are in flight"
        );

        self.faulty.pause_tails(false);
        assert_eq!(essential.join_all().await, ["", ""], "{key}");
        let mut errors = flood.join_all().await;
        let in_force = self.adapter.shared.replica.partitions.in_force().unwrap();
        let refused = errors.iter().filter(|error| !error.is_empty()).count();
        assert_eq!(
            in_force.of_key(key.as_bytes()).overloads(),
            refused as u64,
            "{key}: {:?}",
            errors.last()
        );
        errors.sort();
        errors.dedup();
        assert_eq!(errors, ["", "etcdserver: too many requests"], "{key}");
    }
}

fn put(key: &str, value_bytes: usize) -> PutRequest {
    PutRequest {
        key: bytes(key),
        value: vec![7; value_bytes].into(),
        ..Default::default()
    }
}

/// A Txn whose comparison fails, so that it stores nothing and uses no quota.
fn failing(put: PutRequest) -> TxnRequest {
    let compare = Compare {
        target: compare::CompareTarget::Mod.into(),
        key: put.key.clone(),
        target_union: Some(compare::TargetUnion::ModRevision(1)),
        ..Default::default()
    };
    let success = vec![RequestOp {
        request: Some(request_op::Request::RequestPut(put)),
    }];
    TxnRequest {
        compare: vec![compare],
        success,
        failure: Vec::new(),
    }
}

#[tokio::test]
async fn node_leases_and_compaction_pass_a_flood() {
    let store = Partitioned::start().await;
    for key in ["/registry/minions/node-1", "/registry/leases/tenant/lock"] {
        store.flood_and_renew(&store.client, key).await;
    }
    let compaction = CompactionRequest {
        revision: store.adapter.shared.replica.view.revision(),
        physical: false,
    };
    assert_eq!(store.client.error_of("KV/Compact", compaction).await, "");
}

#[tokio::test]
async fn without_partitions_a_lease_renewal_passes_a_flood() {
    let store = Partitioned::without_table("--max-client-memory-bytes=128MiB").await;
    let shared = &store.adapter.shared;
    let client = Credentials::default();
    shared.grant(&client, 7, 60).await.unwrap();
    let before = shared.replica.view.revision();
    store.pause().await;
    let mut flood = Vec::new();
    for _ in 0..100 {
        let call = shared.put(&client, put("flood", 100 * KIB));
        let mut call = Box::pin(tokio::task::unconstrained(call));
        assert!(futures::poll!(&mut call).is_pending());
        flood.push(call);
    }
    let mut renewal = Box::pin(tokio::task::unconstrained(shared.keep_alive(&client, 7)));
    assert!(futures::poll!(&mut renewal).is_pending());
    store.faulty.pause_tails(false);
    let ahead = renewal.await.unwrap().header.unwrap().revision - before;
    assert!(ahead <= 10, "{ahead} puts came first");
    let answers = futures::future::join_all(flood).await;
    assert!(answers.iter().all(Result::is_ok), "a burst only waits");
}

/// An API server with a user of its own sends its events and its node leases as the same user.
#[tokio::test]
async fn a_users_flood_does_not_hold_up_its_node_leases() {
    // With less memory, the partition's queue is full before the user has reached its limit.
    let store = Partitioned::with_memory("--max-client-memory-bytes=512MiB").await;
    let (root, alice) = store.client.enable_auth().await;
    let perm = Some(Permission {
        perm_type: Type::Readwrite.into(),
        key: bytes("/r"),
        range_end: bytes("z"),
    });
    let grant = AuthRoleGrantPermissionRequest {
        name: "a".into(),
        perm,
    };
    assert_eq!(root.error_of("Auth/RoleGrantPermission", grant).await, "");
    store.flood_and_renew(&alice, EVENT).await;
}

#[tokio::test]
async fn canceled_and_failing_writes_count_until_they_are_applied() {
    let store = Partitioned::start().await;
    let shared = &store.adapter.shared;
    let client = Credentials::default();
    for is_failing in [false, true] {
        let from = store.pause().await;
        let write = async || {
            let put = put(EVENT, 100 * KIB);
            if is_failing {
                shared.txn(&client, failing(put)).await.is_ok()
            } else {
                shared.put(&client, put).await.is_ok()
            }
        };
        let cancel = async || assert!(timeout(Duration::from_millis(2), write()).await.is_err());
        eventually("the share is in flight", async || {
            cancel().await;
            store.appended(from, EVENT).await > MIB / 2
        })
        .await
        .unwrap();
        for _ in 0..50 {
            cancel().await;
        }
        let in_flight = store.appended(from, EVENT).await;
        assert!(in_flight <= MIB, "{in_flight} bytes are in flight");
        store.faulty.pause_tails(false);
        // A put of this size is admitted only once every other permit of its partition has come
        // back.
        assert_eq!(
            store.client.error_of("KV/Put", put(EVENT, MIB + KIB)).await,
            ""
        );
    }
}

/// A connection polls no calls while its client does not read.
#[tokio::test]
async fn callers_that_are_not_polled_keep_no_share() {
    let store = Partitioned::start().await;
    let client = Credentials::default();
    store.pause().await;
    let mut stalled = Vec::new();
    for _ in 0..20 {
        let mut call = Box::pin(tokio::task::unconstrained(
            store.adapter.shared.put(&client, put(EVENT, 100 * KIB)),
        ));
        assert!(futures::poll!(&mut call).is_pending());
        stalled.push(call);
    }
    store.faulty.pause_tails(false);
    eventually("no command waits", async || {
        store.adapter.shared.replica.proposer.depth().1 == 0
    })
    .await
    .unwrap();
    assert_eq!(
        store.client.error_of("KV/Put", put(EVENT, MIB + KIB)).await,
        ""
    );
}

#[tokio::test]
async fn a_new_table_loses_no_waiting_write_and_no_permit() {
    let store = Partitioned::start().await;
    let is_done = AtomicBool::new(false);
    // The third of these writers always waits in its partition's queue.
    let flood = async || {
        while !is_done.load(Ordering::Relaxed) {
            store
                .adapter
                .shared
                .txn(&Credentials::default(), failing(put(EVENT, 400 * KIB)))
                .await
                .unwrap();
            #[expect(
                clippy::disallowed_methods,
                reason = "limits the bytes that the flood adds to the journal"
            )]
            sleep(Duration::from_millis(5)).await;
        }
    };
    let change = async {
        for (table, partition) in [
            ("moved default /registry/events/", Some("moved")),
            ("events default essential /registry/events/", Some("events")),
            ("", None),
            ("events default /registry/events/", Some("events")),
        ] {
            let table = PutRequest {
                value: bytes(table),
                ..put(TABLE_KEY, 0)
            };
            assert_eq!(store.client.error_of("KV/Put", table).await, "");
            let is_in_force = async || store.partition_of(EVENT).as_deref() == partition;
            eventually("the table is in force", is_in_force)
                .await
                .unwrap();
        }
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(flood(), flood(), flood(), change);
    assert_eq!(
        store.client.error_of("KV/Put", put(EVENT, MIB + KIB)).await,
        ""
    );
}
